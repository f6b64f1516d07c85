//! The classic acceptance test of a new four-node cluster with a quorum disk, checking `clustat` and the log at each step.

use std::time::Duration;

use anyhow::{Result, ensure};
use interop::target::sparse_file;
use testkit::command::TestCommand;
use testkit::wait::until;

use super::fixture::{ServiceFixture, domains, service};
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::WAIT_TIMEOUT;
use crate::cluster::log::now;
use crate::cluster::membership::steps;

const STARTING: &str = "Starting stopped service service:web";
const STARTED: &str = "Service service:web started";
const STOPPING: &str = "Stopping service service:web";
const STOPPED: &str = "Service service:web is stopped";

pub fn four(world: &ClusterEnv) -> Result<()> {
    let file = world.scratch.at().join("classic/quorum.img");
    std::fs::create_dir(world.scratch.at().join("classic"))?;
    sparse_file(&file, 1 << 20)?;
    let make = TestCommand::new(world.programs.dir.join("mkqdisk"))
        .env("PLINTH_ROOT", world.scratch.at().join("classic"));
    make.arg("-c").arg(&file).args(["-l", "classic"]).input("y\n").success()?;
    let disk = format!("<quorumd interval=\"1\" tko=\"3\" votes=\"3\" device=\"{}\"/>", file.display());
    let mut site = ServiceFixture::start(world, "classic", 4, &disk)?;
    site.step("the service starts on the best node of its domain", |site| {
        let has_disk =
            |id| Ok(site.cluster.member(id).ok("cman_tool status")?.contains("Quorum device votes: 3"));
        for id in 1..=4 {
            until(WAIT_TIMEOUT, "the quorum disk votes", || {
                has_disk(id).map(|votes: bool| votes.then_some(()))
            })?;
        }
        // Keep web1, the quorum disk's master, alive longest, because each new election would take seconds.
        site.configure(1, &(domains(&[4, 3, 2, 1]) + &service("web", "domain=\"back\"")))?;
        site.did(1, &["up web 4"])?;
        logs(site, 4, Duration::ZERO, &[STARTING, STARTED])?;
        clustat(site, 2, &[], 4)
    })?;
    site.step("a node that owns nothing stops", |site| {
        site.stop(2)?;
        site.cluster.settles(&[1, 3, 4])?;
        clustat(site, 1, &[2], 4)?;
        site.boot(&[2])?;
        site.did(2, &[])
    })?;
    site.step("it crashes", |site| {
        let since = site.cluster.kill(2)?.at;
        site.cluster.settles(&[1, 3, 4])?;
        logs(site, 1, since, &["fencing node \"web2\"", "fence \"web2\" success"])?;
        clustat(site, 1, &[2], 4)?;
        site.boot(&[2])?;
        site.did(2, &["off - 2"])
    })?;
    site.step("the owner stops: the service moves, and moves back", owner_stops)?;
    let since = now();
    for owner in [4, 3, 2] {
        site.step(&format!("web{owner}, the owner, crashes"), |site| owner_crashes(site, owner))?;
    }
    site.cluster.member(1).says(since, &["qdiskd: Node 3 evicted"]).map(drop)
}

fn owner_stops(site: &mut ServiceFixture) -> Result<()> {
    let since = site.stop(4)?;
    site.runs("web", &[3])?;
    site.cluster.settles(&[1, 2, 3])?;
    site.did(3, &["down web 4", "up web 3"])?;
    logs(site, 4, since, &[STOPPING, STOPPED])?;
    logs(site, 3, since, &[STARTING, STARTED])?;
    clustat(site, 3, &[4], 3)?;
    let since = now();
    site.boot(&[4])?;
    site.runs("web", &[4])?;
    site.did(4, &["down web 3", "up web 4"])?;
    logs(site, 3, since, &[STOPPING, STOPPED])?;
    logs(site, 4, since, &[STARTING, STARTED])?;
    clustat(site, 2, &[], 4)
}

fn owner_crashes(site: &mut ServiceFixture, owner: u8) -> Result<()> {
    let (next, since) = (owner - 1, site.cluster.kill(owner)?.at);
    site.runs("web", &[next])?;
    site.cluster.settles(&(1..owner).collect::<Vec<_>>())?;
    site.did(next, &[&format!("off - {owner}"), &format!("up web {next}")])?;
    let taken = format!("Taking over service service:web from down member web{owner}");
    logs(site, next, since, &[&format!("fence \"web{owner}\" success"), &taken, STARTED])?;
    clustat(site, next, &(owner..=4).collect::<Vec<_>>(), next)
}

/// Asserts that a node logs lines that end with `words`, in this order.
fn logs(site: &ServiceFixture, id: u8, since: Duration, words: &[&str]) -> Result<()> {
    let member = site.cluster.member(id);
    member.says(since, &words[words.len() - 1..])?;
    let mut lines = member.log()?;
    for line in &mut lines {
        line.text =
            words.iter().find(|w| line.text.ends_with(**w)).map_or(line.text.clone(), |w| (*w).to_owned());
    }
    steps(&lines, since, words).map(drop)
}

fn clustat(site: &ServiceFixture, at: u8, offline: &[u8], owner: u8) -> Result<()> {
    site.rests(at)?;
    let text = site.cluster.show(at, "clustat")?;
    let has = |words: &str| text.lines().any(|line| line.split_whitespace().eq(words.split(' ')));
    for id in 1..=4 {
        let local = if id == at { " Local," } else { "" };
        let state =
            if offline.contains(&id) { "Offline".into() } else { format!("Online,{local} rgmanager") };
        ensure!(has(&format!("web{id} {id} {state}")), "web{id} is not {state:?}:\n{text}");
    }
    ensure!(
        has("Member Status: Quorate") && has(&format!("service:web web{owner} started")),
        "not on web{owner}:\n{text}"
    );
    Ok(())
}
