//! A cluster of an earlier release and its storage become one of this release, machine by machine, while all nodes write.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use interop::command::until;
use interop::target::Programs;

use super::World;
use super::log::now;
use super::rig::{Cluster, Member, PATIENCE, Plan};
use super::storage::{DATA, DATA_BYTES, LABEL, QUORUM, Storage};
use crate::initiator::load::Load;

const NODES: [u8; 3] = [1, 2, 3];
/// Each node writes to so many MiB of the one LUN.
const PART_MIB: u64 = 8;

/// A machine.
#[derive(Clone, Copy)]
enum Machine {
    Storage,
    Node(u8),
}

/// In both orders: the oldest node leads the others, and the storage judges them.
pub fn rolling(world: &World) -> Result<()> {
    use Machine::{Node, Storage};
    let old = release(world)?;
    roll(world, &old, "storage-first", [Storage, Node(1), Node(2), Node(3)]).context("the storage first")?;
    roll(world, &old, "storage-last", [Node(3), Node(2), Node(1), Storage]).context("the storage last")
}

/// Nodes of two releases fence each other, and share one configuration.
pub fn mixed(world: &World) -> Result<()> {
    let (_storage, mut cluster) = start(world, &release(world)?, "mixed")?;
    upgrade(world, &mut cluster, 2)?;
    let watch = cluster.watch();
    for (version, id) in [(2, 1), (3, 2)] {
        configure(&cluster, id, version)?;
    }
    for (victim, survivors) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
        let since = cluster.kill(victim)?.at;
        cluster.settles(&survivors)?;
        let fenced = format!("fence \"web{victim}\" success");
        until(PATIENCE, &fenced, || {
            let logs = [cluster.member(survivors[0]).log()?, cluster.member(survivors[1]).log()?];
            Ok(logs.iter().flatten().any(|l| l.at >= since && l.text.contains(&fenced)).then_some(()))
        })?;
        cluster.launch(victim)?;
        cluster.settles(&NODES)?;
    }
    cluster.one_side(watch)
}

fn release(world: &World) -> Result<Programs> {
    let revision = world.options.release.as_deref().context("no --release")?;
    Programs::of(&interop::release::binary(revision)?, &world.scratch.at().join("release"))
}

fn start<'a>(world: &'a World, old: &Programs, name: &str) -> Result<(Storage, Cluster<'a>)> {
    let dir = |name: &str| world.scratch.at().join(name);
    let storage = Storage::start(&world.star, old, &dir(&format!("san-{name}")), DATA_BYTES)?;
    let more = format!("<quorumd interval=\"1\" tko=\"5\" votes=\"2\" label=\"{LABEL}\"/>");
    let dead_ms = world.options.token.into();
    let plan = Plan { device: Storage::fences(), more, dead_ms, ..Plan::nodes(3) };
    let cluster = Cluster::start((&world.star, &world.story), old, &dir(name), &plan)?;
    cluster.settles(&NODES)?;
    for member in &cluster.members {
        Storage::import(member, QUORUM, false)?;
    }
    has_all_votes(&cluster)?;
    Ok((storage, cluster))
}

fn has_all_votes(cluster: &Cluster<'_>) -> Result<()> {
    cluster.members.iter().try_for_each(|member| {
        until(PATIENCE, &format!("{} counts the quorum disk", member.name()), || {
            Ok(member.run("cman_tool status")?.stdout.contains("Total votes: 5").then_some(()))
        })
    })
}

fn upgrade(world: &World, cluster: &mut Cluster<'_>, id: u8) -> Result<()> {
    cluster.mark(format!("web{id} is upgraded"))?;
    cluster.member_mut(id).node.upgrade(&world.programs)?;
    cluster.settles(&NODES)?;
    has_all_votes(cluster)
}

fn roll(world: &World, old: &Programs, name: &str, order: [Machine; 4]) -> Result<()> {
    let (mut storage, mut cluster) = start(world, old, name)?;
    let mut loads = cluster.members.iter().map(load).collect::<Result<Vec<_>>>()?;
    let (since, watch) = (now(), cluster.watch());
    all_write(&storage.data, &mut loads)?;
    for machine in order {
        match machine {
            Machine::Node(id) => upgrade(world, &mut cluster, id)?,
            Machine::Storage => {
                cluster.mark("the storage is upgraded")?;
                storage.node.upgrade(&world.programs)?;
                has_all_votes(&cluster)?;
            }
        }
        all_write(&storage.data, &mut loads)?;
    }
    for (id, load) in NODES.into_iter().zip(loads) {
        let stall = load.end()?;
        cluster.story.mark(format!("web{id}: no error, nothing differs, the longest request took {} ms", stall.as_millis()));
        let log = cluster.member(id).log()?;
        let fenced = log.iter().find(|l| l.at >= since && l.text.contains("fencing node"));
        ensure!(fenced.is_none(), "an upgrade got a node fenced: {fenced:?}");
    }
    for id in NODES {
        cluster.show(id, "plinth lock upgraded true")?;
    }
    cluster.one_side(watch)
}

fn load(member: &Member) -> Result<Load> {
    let disk = Storage::import(member, DATA, true)?.context("the disk is not attached")?;
    let first = u64::from(member.id) * PART_MIB;
    Load::steady(&disk.device, first..first + PART_MIB, member.node.root())
}

/// Waits until something new has come from each node to the file behind the LUN.
fn all_write(data: &Path, loads: &mut [Load]) -> Result<()> {
    let before = std::fs::read(data)?;
    until(PATIENCE, "each node writes", || {
        loads.iter_mut().try_for_each(Load::goes_on)?;
        let now = std::fs::read(data)?;
        let size = (PART_MIB << 20) as usize;
        let mut parts = before.chunks(size).zip(now.chunks(size)).skip(1);
        Ok(parts.all(|(before, now)| before != now).then_some(()))
    })
}

/// A node gives all the next cluster.conf.
fn configure(cluster: &Cluster<'_>, id: u8, version: u32) -> Result<()> {
    let file = |member: &Member| member.node.root().join("etc/cluster/cluster.conf");
    let word = |version: u32| format!("config_version=\"{version}\"");
    let next = std::fs::read_to_string(file(cluster.member(id)))?.replace(&word(version - 1), &word(version));
    let draft = cluster.member(id).node.root().join("next.conf");
    std::fs::write(&draft, &next)?;
    cluster.show(id, &format!("ccs_tool update {}", draft.display()))?;
    cluster.members.iter().try_for_each(|member| {
        until(PATIENCE, &format!("{} has version {version}", member.name()), || {
            Ok((std::fs::read_to_string(file(member))? == next).then_some(()))
        })
    })
}
