//! An NVMe host keeps its two controllers through moves of a replicated pool, and the surviving one through a power failure.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base::random::SeededRandom;
use serde_json::Value;
use testkit::nvme::{Command, Controller, Host, number};
use testkit::wait::until;

use super::fixture::{Fault, NODES, OverlapFixture, WITNESS};
use super::target_stack::ADDRESS;
use crate::cluster::tutorials::hosts::name;
use crate::cluster::{Case, ClusterEnv};

pub const CASES: &[Case] = &[("e2e::nvme::host_keeps_its_controllers_through_failovers", 2, run)];

const TIMEOUT: Duration = Duration::from_secs(120);
/// Keeps a loaded host from getting a node fenced.
const TOKEN_MS_MIN: u32 = 5000;
const SLOTS: u64 = 64;
const NOT_READY: u16 = 0x82;
const INACCESSIBLE: u16 = 0x302;

fn block(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(512)
}

/// Writes numbered blocks as a multipath host does, until `stop`. Returns the longest pause.
fn write(paths: &mut [Controller], written: &AtomicU64, stop: &AtomicBool) -> Result<Duration> {
    let (mut last, mut pause, mut path) = (Instant::now(), Duration::ZERO, 0);

    while !stop.load(Ordering::Relaxed) {
        let number = written.load(Ordering::Relaxed) + 1;
        let completion =
            paths[path].run(Command::write(1, number % SLOTS * 8, &block(number)).dword(12, 7 | 1 << 30))?;

        if completion.status == 0 {
            written.store(number, Ordering::Relaxed);
            pause = pause.max(std::mem::replace(&mut last, Instant::now()).elapsed());
        } else {
            ensure!(completion.status >> 8 == 3 && completion.may_retry, "write {number}: {completion:?}");
            path = (path + 1) % paths.len();
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    Ok(pause)
}

fn verify(controller: &mut Controller, written: u64) -> Result<()> {
    (written + 1 - SLOTS..=written).try_for_each(|number| {
        let found = controller.run(Command::read(1, number % SLOTS * 8, 4096))?.ok()?.data;
        ensure!(found == block(number), "write {number} was lost");
        Ok(())
    })
}

/// Moves the pool to the second node and back, under load. Returns the number of the last write.
fn move_twice(fixture: &OverlapFixture<'_>, paths: &mut [Controller]) -> Result<u64> {
    let (written, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let wait_for_writes = || {
        let goal = written.load(Ordering::Relaxed) + SLOTS;
        until(TIMEOUT, "writes", || Ok((written.load(Ordering::Relaxed) >= goal).then_some(())))
    };

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(paths, &written, &stop));
        let moved = [NODES[1], NODES[0]].into_iter().try_for_each(|node| {
            wait_for_writes()?;
            fixture
                .hosts
                .ok(node, &format!("clusvcadm -r tank -m {}; plinth pool show tank --wait", name(node)))?;
            wait_for_writes()
        });

        stop.store(true, Ordering::Relaxed);
        println!(
            "the longest pause of a move was {:?}",
            writer.join().ok().context("the writer has panicked")??
        );
        moved.map(|()| written.load(Ordering::Relaxed))
    })
}

fn run(env: &ClusterEnv) -> Result<()> {
    let fixture = OverlapFixture::with_disks(env, &[("srv/disk", 96 << 20)])?;
    for host in NODES.into_iter().chain([WITNESS]) {
        fixture.hosts.ok(host, "systemctl enable --now plinthd")?;
    }

    let [first, second, witness] = [NODES[0], NODES[1], WITNESS].map(name);
    let token = env.options.token.max(TOKEN_MS_MIN);
    let create = format!(
        "set -e
        plinth pool create tank --disk /srv/disk --peer {second} --witness {witness} --address {ADDRESS} --prefer {first} --token {token}
        plinth pool show tank --wait"
    );
    fixture.hosts.ok(NODES[0], &create)?;

    let json = |line: &str| {
        anyhow::Ok(serde_json::from_str::<Value>(
            &fixture.hosts.ok(NODES[0], &format!("plinth {line} --json"))?,
        )?)
    };
    let secret = json("host create app --nqn nqn.2001-04.com.example:app")?["secret"].take();
    json("host create other --nqn nqn.2001-04.com.example:other --no-chap")?;
    let view = json("volume create tank/db --size 16M --host app --host other")?["nvme"].take();
    fixture.sync()?;

    let portals = NODES.map(|node| SocketAddr::from((node.address(), 4420)));
    ensure!(view["portals"] == serde_json::json!(portals), "{view}");

    let subsystem = view["subsystem"].as_str().context("no subsystem")?;
    let app =
        |node: usize| Host::new(portals[node], subsystem, "nqn.2001-04.com.example:app", secret.as_str());
    let connect = |host: Host| {
        env.star.run_in_namespace(WITNESS, || until(TIMEOUT, "a controller", || Ok(host.connect(1).ok())))
    };

    let discovery = Host { address: SocketAddr::new(ADDRESS.to_string().parse()?, 8009), ..app(0) };
    let listed = env.star.run_in_namespace(WITNESS, || discovery.discover())?;
    ensure!(listed == portals.map(|portal| (subsystem.to_owned(), portal.to_string())), "{listed:?}");

    let mut paths = [connect(app(0))?, connect(app(1))?];
    let mut other = connect(Host { name: "nqn.2001-04.com.example:other".into(), secret: None, ..app(1) })?;
    until(TIMEOUT, "the standby's namespace", || Ok((paths[1].namespaces()? == [1]).then_some(())))?;
    ensure!(paths[0].id != paths[1].id && paths[0].is_accessible()? && !paths[1].is_accessible()?);
    ensure!(paths[1].run(Command::read(1, 0, 512))?.status == INACCESSIBLE);

    // A host that rescans both paths after a resize must not get the old size from the standby.
    for mebibytes in [20, 24] {
        json(&format!("volume resize tank/db --size {mebibytes}M"))?;
        let namespace = paths[1].admin.run(Command::identify(0, 1))?;
        ensure!(
            namespace.may_retry && namespace.status == NOT_READY
                || number(&namespace.data, 0, 8) == mebibytes << 11
        );
    }

    // Register, and acquire a Write Exclusive reservation.
    paths[0].run(Command::reservation(0x0d, 1, 0, &[0, 7]))?.ok()?;
    paths[0].run(Command::reservation(0x11, 1, 1 << 8, &[7, 0]))?.ok()?;

    let written = move_twice(&fixture, &mut paths)?;
    verify(&mut paths[0], written)?;

    let [_, survivor] = &mut paths;
    survivor.admin.run(Command::log(0x04, 4096))?.ok()?;
    ensure!(!survivor.is_accessible()? && survivor.namespaces()? == [1]);

    let fault = Fault::PowerLoss(NODES[0]);
    let start = Instant::now();
    fixture.inject_fault(fault, &[fault], &mut SeededRandom::new(1))?;
    ensure!(survivor.next_notice()? == 0x0c && survivor.is_accessible()?);
    println!(
        "the standby has taken over {:?} after the power failure, with a token of {token} ms",
        start.elapsed()
    );

    verify(survivor, written)?;
    survivor.run(Command::write(1, 0, &block(0)))?.ok()?;
    ensure!(other.run(Command::write(1, 0, &block(1)))?.status == 0x83, "the reservation was lost");

    // The first node must not show an empty subsystem while it starts.
    fixture.clear_fault(fault, &[])?;
    ensure!(connect(app(0))?.namespaces()? == [1]);
    Ok(())
}
