//! Tests of administrative operations on a mounted file system, and of node failures.

use std::fs::{self, File};
use std::io::Write;

use anyhow::{Context, Result, ensure};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};
use testkit::command::TestCommand;

use super::file_locks::BlockingCall;
use super::fixture::{
    Gfs2Cluster, LONG_TOKEN_MS, MIB, SHORT_TOKEN_MS, fails, open, pattern, refuses, wait_until,
};
use super::workload::Writer;
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::ClusterSpec;
use crate::cluster::quorum_disk::KILL_ORDER;
use crate::cluster::storage_server::LABEL;

const ALL_NODES: [u8; 3] = [1, 2, 3];

/// Syncs the nodes' usage statistics, then returns the file system's total and free bytes.
fn space(shared: &Gfs2Cluster<'_>, ids: &[u8]) -> Result<(u64, u64)> {
    ids.iter().try_for_each(|id| shared.ok(*id, "gfs2_tool sync").map(drop))?;
    let all = rustix::fs::statvfs(shared.at(ids[0]))?;
    Ok((all.f_blocks * all.f_frsize, all.f_bfree * all.f_frsize))
}

/// Adds a third node to a full file system with two journals. Each refusal must name the next step.
fn grows(shared: &Gfs2Cluster<'_>) -> Result<()> {
    refuses(&shared.run(3, &format!("mount.gfs2 {}", shared.device))?, "gfs2_jadd")?;
    let (mut file, chunk) = (File::create(shared.at(2).join("fill"))?, pattern(1, MIB as usize));
    fails(
        "writing more than the free space",
        (0..48).try_for_each(|_| file.write_all(&chunk)),
        libc::ENOSPC,
    )?;
    let (before, free) = space(shared, &[1, 2])?;
    ensure!(free < MIB / 4, "ENOSPC with {free} bytes still free");
    refuses(&shared.run(1, "gfs2_jadd -j1")?, "gfs2_grow")?;
    refuses(&shared.run(1, "gfs2_grow")?, "extend /dev/vg/data")?;
    shared.on(3).ok("lvextend -L 96M vg/data")?;
    shared.ok(1, "gfs2_grow")?;
    (0..4).try_for_each(|_| file.write_all(&chunk)).context("the other node cannot use the new space")?;
    shared.ok(2, "gfs2_jadd -j1")?;
    shared.mount(&[3], "rw")?;
    let (after, _) = space(shared, &[3, 2, 1])?;
    ensure!(after > before + 46 * MIB, "the file system grew only from {before} to {after} bytes");
    ensure!(
        fs::read(shared.at(3).join("fill"))?.ends_with(&chunk.repeat(4)),
        "data in the new space is corrupt"
    );
    ensure!(
        shared.ok(1, "gfs2_tool journals")?.contains("3 journal(s) found."),
        "the new journal is not listed"
    );
    Ok(())
}

fn frozen(shared: &Gfs2Cluster<'_>, writers: &mut [Writer]) -> Result<()> {
    shared.ok(1, "gfs2_tool freeze")?;
    let (path, device) = (shared.at(2).join("thawed"), fs::read(&shared.image.0)?);
    let waiter = BlockingCall::start(move || fs::create_dir(path))?;
    shared.is_replayed()?;
    refuses(&shared.run(2, "gfs2_tool unfreeze")?, "unfreeze it on the node that froze it")?;
    ensure!(fs::read(&shared.image.0)? == device, "the device was written to");
    waiter.assert_blocked()?;
    shared.ok(1, "gfs2_tool unfreeze")?;
    waiter.join()??;
    writers.iter_mut().try_for_each(|writer| writer.wait_for_rounds(2))
}

pub fn grow_freeze_and_withdraw(world: &ClusterEnv) -> Result<()> {
    let mut shared =
        Gfs2Cluster::on_volume(world, ClusterSpec { dead_ms: LONG_TOKEN_MS, ..ClusterSpec::nodes(3) }, 2)?;
    shared.mount(&[1, 2], "rw")?;
    grows(&shared).context("growing the file system")?;
    refuses(&shared.on(2).run("cman_tool leave")?, "unmount it first")?;
    let mut writers = Writer::start(&shared, &ALL_NODES, "load")?;
    world.story.mark("web1 freezes");
    frozen(&shared, &mut writers).context("a freeze")?;

    world.story.mark("web2 withdraws");
    shared.ok(2, "gfs2_tool withdraw")?;
    fails("on a withdrawn mount", fs::write(shared.at(2).join("late"), "late"), libc::EIO)?;
    ensure!(
        shared.on(2).ok("plinth gfs2 status")?.contains("withdrawn"),
        "the status does not report the withdrawal"
    );
    writers[1].stop_and_verify(&shared.at(1), true)?;
    writers[0].wait_for_rounds(2)?;
    shared.unmount(&[2])?;
    shared.mount(&[2], "rw")?;

    world.story.mark("web3 is stopped");
    fs::write(shared.at(3).join("unsynced"), "unsynced")?;
    shared.cluster.member_mut(3).node.stop()?;
    ensure!(
        fs::read(shared.at(2).join("unsynced"))? == b"unsynced",
        "the stopped node's unsynced data was lost"
    );
    writers[2].stop_and_verify(&shared.at(2), true)?;
    shared.restart_daemons(&[3])?;
    shared.mount(&[3], "rw")?;
    writers[0].wait_for_rounds(2)?;
    writers[0].stop_and_verify(&shared.at(3), false)?;
    shared.unmount_and_check(&ALL_NODES)
}

/// Node 1 dies under load while it holds a lock and has an unlinked file open.
fn node_dies_under_load(shared: &mut Gfs2Cluster<'_>) -> Result<()> {
    let mut large = open(&shared.at(1).join("large"))?;
    large.write_all(&pattern(1, 8 * MIB as usize))?;
    let (held, wanted) = (open(&shared.at(1).join("lock"))?, open(&shared.at(2).join("lock"))?);
    flock(&held, FlockOperation::LockExclusive)?;
    fs::remove_file(shared.at(2).join("large"))?;
    let waiter = BlockingCall::start(move || Ok(flock(&wanted, FlockOperation::LockExclusive)?))?;
    let (_, before) = space(shared, &ALL_NODES)?;
    let mut writers = Writer::start(shared, &ALL_NODES, "first")?;
    waiter.assert_blocked()?;
    let since = shared.cluster.kill(1)?.at;
    waiter.join()??;
    shared.on(2).wait_for_log(since, &["fence \"web1\" success"])?;
    for (writer, id) in writers.iter_mut().zip(ALL_NODES).rev() {
        if id != 1 {
            writer.wait_for_rounds(2)?;
        }
        writer.stop_and_verify(&shared.at(2), id == 1)?;
    }
    wait_until("the unlinked file's space is freed", || Ok(space(shared, &[2, 3])?.1 > before + 6 * MIB))
}

pub fn synced_data_survives_kills(world: &ClusterEnv) -> Result<()> {
    let mut shared =
        Gfs2Cluster::on_volume(world, ClusterSpec { dead_ms: SHORT_TOKEN_MS, ..ClusterSpec::nodes(3) }, 3)?;
    shared.mount(&ALL_NODES, "rw")?;
    node_dies_under_load(&mut shared)?;
    shared.restart_daemons(&[1])?;
    for run in 0..world.options.runs {
        shared.mount(if run == 0 { &[1] } else { &[1, 3] }, "rw")?;
        let mut writers = Writer::start(&shared, &ALL_NODES, &format!("run{run}-"))?;
        ALL_NODES.into_iter().try_for_each(|id| shared.cluster.kill(id).map(drop))?;
        writers.iter_mut().try_for_each(|writer| writer.stop().map(drop))?;
        shared.restart_daemons(&ALL_NODES)?;
        shared.mount(&[2], "rw")?;
        writers.iter_mut().try_for_each(|writer| writer.stop_and_verify(&shared.at(2), true))?;
        shared.unmount(&[2])?;
        shared.is_replayed()?;
        shared.mount(&[2], "rw")?;
    }
    for mut writer in Writer::start(&shared, &[2], "last")? {
        writer.wait_for_rounds(20)?;
        writer.stop_and_verify(&shared.at(2), false)?;
    }
    shared.unmount_and_check(&[2])
}

pub fn unfenced(world: &ClusterEnv) -> Result<()> {
    let mut shared = Gfs2Cluster::on_file(world, 3, SHORT_TOKEN_MS)?;
    shared.mount(&ALL_NODES, "rw")?;
    for id in [1, 2] {
        fs::create_dir(shared.at(id).join(format!("of{id}")))?;
    }
    for id in [1, 2] {
        let mut file = File::create(shared.at(id).join(format!("of{id}/file")))?;
        file.write_all(&pattern(id.into(), 9000))?;
        file.sync_all()?;
    }
    shared.cluster.set_fence_device_works(false)?;
    let since = shared.cluster.kill(1)?.at;
    let dead_nodes_file = shared.at(2).join("of1/file");
    let mut reader = TestCommand::new("cat").arg(&dead_nodes_file).background(&shared.dir.join("cat.log"))?;
    shared.on(2).wait_for_log(since, &["fence \"web1\" failed"])?;
    ensure!(reader.is_running(), "cat did not block");
    kill_process(Pid::from_child(&reader.0), Signal::TERM)?;
    wait_until("a signal terminates cat", || Ok(!reader.is_running()))?;
    let waiter = BlockingCall::start(move || fs::read(dead_nodes_file))?;
    waiter.assert_blocked_after_signal()?;
    let mut own = File::options().append(true).open(shared.at(2).join("of2/file"))?;
    own.write_all(&pattern(3, 9000))?;
    own.sync_all()?;
    fs::rename(shared.at(2).join("of2/file"), shared.at(2).join("of2/renamed"))?;
    let explanation =
        shared.cluster.show(2, &format!("gfs2_tool glock holders {}/of1/file", shared.at(2).display()))?;
    ensure!(
        ["has been waiting for mode SH", "fenc", "node 1"]
            .iter()
            .all(|expected| explanation.contains(expected)),
        "{explanation}"
    );
    waiter.assert_blocked()?;
    shared.cluster.set_fence_device_works(true)?;
    ensure!(waiter.join()?? == pattern(1, 9000), "the dead node's file has the wrong contents");
    drop(own);
    shared.unmount_and_check(&[2, 3])
}

pub fn last_node_writes(world: &ClusterEnv) -> Result<()> {
    let more = format!("<quorumd interval=\"1\" tko=\"3\" votes=\"2\" label=\"{LABEL}\"/>");
    let mut shared = Gfs2Cluster::on_volume(
        world,
        ClusterSpec { dead_ms: SHORT_TOKEN_MS, extra_config: more, ..ClusterSpec::nodes(4) },
        4,
    )?;
    let mut left = shared.cluster.ids();
    shared.mount(&left, "rw")?;
    let mut writers = Writer::start(&shared, &left, "load")?;
    for victim in KILL_ORDER {
        for &id in &left {
            wait_until("the quorum disk's votes count", || {
                Ok(shared.on(id).ok("cman_tool status")?.contains("Quorum device votes: 2"))
            })?;
        }
        left.retain(|id| *id != victim);
        shared.cluster.kill(victim)?;
        shared.cluster.settles(&left)?;
        writers[usize::from(victim) - 1].stop_and_verify(&shared.at(left[0]), true)?;
        left.iter().try_for_each(|id| writers[usize::from(*id) - 1].wait_for_rounds(3))?;
    }
    writers[usize::from(left[0]) - 1].stop_and_verify(&shared.at(left[0]), false)?;
    shared.unmount_and_check(&left)
}
