//! Seeded overlapping failures of whole hosts, under a workload that tracks which writes were acknowledged.
//!
//! Each round starts two to four faults at random times, so that later faults hit the recovery from earlier ones. When all have
//! ended, the cluster must become healthy automatically or through the commands that `plinth status` suggests, and no write may
//! be lost. The seed determines the faults and their times. The processes are real, so a failing seed may not fail again.

mod disks;
mod fixture;
mod full_pools;
mod gfs2_stack;
mod hung_pools;
mod nvme_failover;
mod pool_stack;
mod replaced_disks;
mod replica_service;
mod target_stack;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base::Entropy;
use base::random::SeededRandom;
use disks::DiskCondition;
use fixture::{Fault, NODES, OverlapFixture, REPLICA_PORT, WITNESS};

use crate::CaseRegistry;
use crate::cluster::tutorials::hosts::name;
use crate::cluster::{Case, ClusterEnv};

const LOCK_MANAGER_PORT: u16 = 21064;
/// How long the simulated operator waits for the cluster to recover, both before the first intervention and after each one.
const OPERATOR_DELAY: Duration = Duration::from_secs(15);
/// How many times the operator checks the cluster before the round fails.
const OPERATOR_VISITS_MAX: usize = 10;
/// Prefixes of repair commands. The simulated operator runs such a command if `plinth status` suggests it.
const REPAIR_COMMANDS: &[&str] = &[
    "drbdadm attach",
    "drbdadm adjust",
    "drbdadm connect",
    "drbdadm up",
    "pcs resource cleanup",
    "clusvcadm",
    "cman_tool join",
    "umount",
    "systemctl restart plinthd",
];
/// A repair that precedes one of those.
const REMOVE_STATE: &str = "rm /var/lib/plinth/cluster/state";

const CASES: &[Case] = &[
    ("e2e::overlap::ha_target_loses_no_write", 2, run::<target_stack::TargetStack>),
    ("e2e::overlap::gfs2_loses_no_write", 2, run::<gfs2_stack::Gfs2Stack>),
    ("e2e::overlap::pool_loses_no_write", 2, run::<pool_stack::PoolStack>),
    ("e2e::overlap::pool_pair_keeps_serving_when_full", 2, full_pools::run),
];

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    let options = &registry.options.clusters;
    let timeout =
        crate::LONG_TIMEOUT + OPERATOR_DELAY * 8 * options.runs + Duration::from_secs(options.minutes * 60);

    crate::cluster::add(registry, CASES, timeout);
    crate::cluster::add(registry, hung_pools::CASES, crate::LONG_TIMEOUT);
    crate::cluster::add(registry, nvme_failover::CASES, crate::LONG_TIMEOUT);
    crate::cluster::add(registry, replaced_disks::CASES, crate::LONG_TIMEOUT);
    crate::cluster::add(registry, replica_service::CASES, crate::LONG_TIMEOUT);
}

/// The services on top of the replica, and their load.
trait StackUnderTest: Default + Sync {
    /// The name of the replicated resource.
    const REPLICA: &str = "r0";

    fn start(env: &ClusterEnv) -> Result<OverlapFixture<'_>>;
    fn configure(&self, fixture: &OverlapFixture<'_>) -> Result<()>;
    /// What an operator does just before a round's faults. Called while the cluster is healthy.
    fn operate(&self, _: &OverlapFixture<'_>, _: &mut SeededRandom) -> Result<()> {
        Ok(())
    }
    /// Runs the part of the workload that is in the test process, until `stop` is set.
    fn load(&self, fixture: &OverlapFixture<'_>, stop: &AtomicBool) -> Result<()>;
    /// The number of acknowledged durable writes of each writer.
    fn progress(&self, fixture: &OverlapFixture<'_>) -> Result<Vec<u64>>;
    /// Checks that all acknowledged writes are present. Called while the cluster is healthy.
    fn verify(&self, fixture: &OverlapFixture<'_>) -> Result<()>;
}

fn run<S: StackUnderTest>(env: &ClusterEnv) -> Result<()> {
    let fixture = S::start(env)?;
    let stack = S::default();
    let stop = AtomicBool::new(false);

    stack.configure(&fixture)?;
    fixture.sync()?;
    std::thread::scope(|scope| {
        let load = scope.spawn(|| stack.load(&fixture, &stop));
        let result = rounds(&fixture, &stack);
        stop.store(true, Ordering::Relaxed);
        result.and(load.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn rounds(fixture: &OverlapFixture<'_>, stack: &impl StackUnderTest) -> Result<()> {
    let options = &fixture.hosts.env.options;
    recover(fixture, stack).context("before the first round")?;

    let mut repaired = 0;
    for seed in options.seed..options.seed + u64::from(options.runs) {
        let mut random = SeededRandom::new(seed);
        let schedule = schedule(&mut random, Duration::from_millis(options.token.into()));
        println!("seed {seed}: {schedule:?}");

        let mut round = || {
            stack.operate(fixture, &mut random)?;
            inject(fixture, &schedule, &mut random)?;
            repaired += u32::from(recover(fixture, stack)?);
            stack.verify(fixture)
        };

        round().with_context(|| format!("seed {seed}: {schedule:?}"))?;
    }

    let writes: u64 = stack.progress(fixture)?.iter().sum();
    println!("{} rounds, {repaired} of them with a repair; {writes} durable writes, none lost", options.runs);
    Ok(())
}

/// Faults with their start and end times.
type FaultSchedule = Vec<(Fault, Duration, Duration)>;

fn schedule(random: &mut SeededRandom, token: Duration) -> FaultSchedule {
    let mut begin = Duration::ZERO;
    let faults = (0..2 + random.below(3)).map(|_| {
        let node = NODES[random.below(2) as usize];
        let fault = match random.below(16) {
            0..3 => Fault::PowerLoss(node),
            3 => Fault::PowerLoss(WITNESS),
            4 | 5 => Fault::PowerLossOfAll,
            6 => Fault::Unplugged(node),
            7 => Fault::Partition(NODES[0], NODES[1]),
            8 => Fault::Partition(node, WITNESS),
            9 => Fault::ClosedPort(REPLICA_PORT),
            10 => Fault::ClosedPort(LOCK_MANAGER_PORT),
            11 => Fault::Disk(node, DiskCondition::Failing),
            12 => Fault::Disk(node, DiskCondition::Hung),
            13 | 14 => Fault::DaemonKilled(node),
            _ => Fault::DaemonPaused(node),
        };

        let mut tokens = |most: u64| token * random.below(most * 10) as u32 / 10;
        let entry = (fault, begin, begin + token / 5 + tokens(4));
        begin += tokens(4);
        entry
    });

    faults.collect()
}

fn inject(fixture: &OverlapFixture<'_>, schedule: &FaultSchedule, random: &mut SeededRandom) -> Result<()> {
    let mut events: Vec<_> = schedule
        .iter()
        .flat_map(|&(fault, begin, end)| [(begin, fault, true), (end, fault, false)])
        .collect();

    events.sort_by_key(|(at, ..)| *at);
    let started = Instant::now();
    let mut active = Vec::new();

    for (at, fault, begins) in events {
        std::thread::sleep(at.saturating_sub(started.elapsed()));
        if begins {
            active.push(fault);
            fixture.inject_fault(fault, &active, random)?;
        } else {
            active.remove(
                active.iter().position(|&other| other == fault).context("a fault ends before it begins")?,
            );
            fixture.clear_fault(fault, &active)?;
        }
    }

    Ok(())
}

/// Waits until every writer makes progress and both nodes are healthy and in sync. Returns whether that took a repair.
fn recover<S: StackUnderTest>(fixture: &OverlapFixture<'_>, stack: &S) -> Result<bool> {
    let is_healthy =
        format!(r#"plinth status && [ "$(drbdadm dstate {} | uniq)" = UpToDate/UpToDate ]"#, S::REPLICA);
    let on_nodes = |line: &str| NODES.map(|host| fixture.hosts.shell(host, line)?.output());
    let mut is_repaired = false;

    for _ in 0..OPERATOR_VISITS_MAX {
        let started = Instant::now();
        let mut before = None;

        while started.elapsed() < OPERATOR_DELAY {
            std::thread::sleep(Duration::from_secs(1));
            let progress = stack.progress(fixture)?;
            let advances = before
                .replace(progress.clone())
                .is_some_and(|old| old.iter().zip(&progress).all(|(a, b)| a < b));
            if advances
                && on_nodes(&is_healthy).iter().all(|output| output.as_ref().is_ok_and(|output| output.ok()))
            {
                return Ok(is_repaired);
            }
        }

        is_repaired |= intervene(fixture)?;
    }

    let state = on_nodes("plinth status; drbdadm status; pcs status")
        .map(|output| output.map_or_else(|error| format!("{error:#}"), |output| output.text()));
    bail!(
        "the cluster does not recover, and `plinth status` names no command that helps:\n{}",
        state.join("\n")
    )
}

/// Runs the repair commands that `plinth status` suggests. Returns whether there were any.
fn intervene(fixture: &OverlapFixture<'_>) -> Result<bool> {
    let mut has_run = false;
    for host in NODES {
        let status = fixture.hosts.shell(host, "plinth status --json")?.output()?;
        let status: serde_json::Value = serde_json::from_str(&status.stdout).unwrap_or_default();
        for problem in status["degraded"].as_array().into_iter().flatten().filter_map(|line| line.as_str()) {
            let mut commands = problem.split('`').skip(1).step_by(2);
            if let Some(command) =
                commands.find(|command| REPAIR_COMMANDS.iter().any(|repair| command.starts_with(repair)))
            {
                let command = if problem.contains(REMOVE_STATE) {
                    format!("{REMOVE_STATE}; {command}")
                } else {
                    command.to_owned()
                };

                let output = fixture.hosts.shell(host, &command)?.output()?;
                println!("{}: {problem}\n{}# {command}\n{}", name(host), name(host), output.text());
                has_run = true;
            }
        }
    }

    Ok(has_run)
}
