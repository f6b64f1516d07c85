//! Endurance tests of the HA target: repeated crashes and moves while an initiator holds a reservation and works on ext4.
//!
//! ```text
//!   Plinth or stock kernel initiator ── registered; fio and files on ext4 ─────────▶ ┌ node 1 ┐
//!   unregistered initiator ── after each fault: sees the same disk, cannot write ──▶ └ node 2 ┘
//! ```

mod kernel_initiator;
mod plinth_initiator;
mod target_service;
mod unregistered_initiator;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use interop::target::tail;
use target_service::{NodeFault, SecondNodeRole, TargetService};
use unregistered_initiator::UnregisteredInitiator;

use super::dual_primary::{assert_disks_identical, disk};
use super::gfs2::unshare_mounts;
use super::{Case, ClusterEnv, ha_target_failover};
use crate::initiator::fixture::check_file_system;

/// The shell functions that both initiators use.
const LOAD_SCRIPT: &str = include_str!("load.sh");
/// The key of the initiator's registrations. One registration holds a Write Exclusive - Registrants Only reservation.
const RESERVATION_KEY: u64 = 0x0c0f_fee0_0c0f_fee0;

pub const CASES: &[Case] = &[
    ("e2e::ha_target::active_active_endurance", 4, |w| {
        run_isolated(w, "ours", SecondNodeRole::Active, plinth_initiator::start, default_faults)
    }),
    ("e2e::ha_target::active_passive_endurance", 4, |w| {
        run_isolated(w, "ours", SecondNodeRole::Passive, plinth_initiator::start, default_faults)
    }),
    ("e2e::ha_target::active_active_survives_rare_faults", 4, |w| {
        run_isolated(w, "more", SecondNodeRole::Active, plinth_initiator::start, |_| NodeFault::RARE.into())
    }),
];

/// The cases that `--kernel` adds.
pub const KERNEL_CASES: &[Case] = &[
    ("e2e::ha_target::qemu_active_active_endurance", 4, |w| {
        run_isolated(w, "kernel", SecondNodeRole::Active, kernel_initiator::start, default_faults)
    }),
    ("e2e::ha_target::qemu_active_passive_endurance", 4, |w| {
        run_isolated(w, "kernel", SecondNodeRole::Passive, kernel_initiator::start, default_faults)
    }),
];

/// An initiator that is logged in to all portals and holds the reservation, with fio running on a new file system.
trait InitiatorUnderTest {
    /// Runs a function of [`LOAD_SCRIPT`] and returns its output.
    fn run(&mut self, line: &str) -> Result<String>;
    /// Waits until the initiator uses a path to each portal.
    fn wait_for_all_paths(&mut self, service: &TargetService<'_>) -> Result<()>;
    /// Waits until fio, which has been told to stop, exits successfully.
    fn wait_for_load_exit(&mut self) -> Result<()>;
    /// Remounts the file system to discard its caches.
    fn remount(&mut self) -> Result<()>;
    /// Unmounts the file system and logs out. Asserts that the kernel logged no errors for the disk.
    fn tear_down(self: Box<Self>, service: &TargetService<'_>) -> Result<()>;
}

/// Starts an initiator that keeps its files in the given directory.
type StartInitiator = fn(&ClusterEnv, &TargetService<'_>, &Path) -> Result<Box<dyn InitiatorUnderTest>>;

/// Returns the faults of one run: a crash and a move.
fn default_faults(run: u32) -> Vec<NodeFault> {
    vec![if run.is_multiple_of(2) { NodeFault::PowerOff } else { NodeFault::Kill }, NodeFault::Move]
}

/// Runs an endurance test in a private mount namespace.
fn run_isolated(
    env: &ClusterEnv,
    label: &str,
    mode: SecondNodeRole,
    start: StartInitiator,
    faults_of_run: fn(u32) -> Vec<NodeFault>,
) -> Result<()> {
    let faults: Vec<NodeFault> = (0..env.options.runs).flat_map(faults_of_run).collect();
    let work = || {
        unshare_mounts()?;
        let (pair, dir) = ha_target_failover::start(env, &format!("endures-{label}-{}", mode.as_str()))?;
        let mut service = TargetService::create(env, pair, mode)?;
        let initiator = start(env, &service, &dir).context("cannot start the initiator")?;

        endure(env, &mut service, initiator, &faults)?;
        assert_disks_identical(&dir, &[])?;
        check_file_system(&disk(&dir, 1))
    };

    std::thread::scope(|scope| scope.spawn(work).join().map_err(|_| anyhow!("the test thread panicked"))?)
}

fn endure(
    env: &ClusterEnv,
    service: &mut TargetService<'_>,
    mut initiator: Box<dyn InitiatorUnderTest>,
    faults: &[NodeFault],
) -> Result<()> {
    let unregistered = UnregisteredInitiator::record_baseline(env, service)?;
    let started = Instant::now();

    for (number, &fault) in faults.iter().enumerate() {
        // This order applies each kind of fault to both nodes.
        let victim = service.victim([1, 2, 2, 1, 2, 1, 1, 2, 1, 1, 2, 2][number % 12])?;
        let mut survives = || {
            initiator.run("begins")?;
            let survivors = service.inject_fault(fault, victim)?;
            initiator.run(&format!("writes {number}"))?;
            unregistered.assert_unchanged(service, &survivors)?;
            service.clear_fault(fault, victim)?;
            initiator.wait_for_all_paths(service)?;

            unregistered.assert_unchanged(service, &[1, 2])
        };

        let result = survives();
        result
            .with_context(|| format!("the initiator's log:\n{}", tail(service.pair.initiator.log(), 20)))
            .with_context(|| format!("fault {number}, {} of node {victim}", service.name(fault)))?;
    }

    let elapsed = started.elapsed();
    initiator.run("ends")?;
    initiator.wait_for_load_exit()?;
    print!("{}", initiator.run("verified")?);

    let stalls: Vec<u32> = initiator.run("stalls")?.lines().map(str::parse).collect::<Result<_, _>>()?;
    ensure!(
        stalls.len() == faults.len(),
        "expected one stall for each of {} faults, got {stalls:?}",
        faults.len()
    );

    initiator.remount()?;
    initiator.run(&format!("has_files {}", faults.len()))?;
    initiator.tear_down(service)?;
    unregistered.assert_unchanged(service, &[1, 2])?;

    println!(
        "    {} faults in {} s, with a token of {} ms",
        faults.len(),
        elapsed.as_secs(),
        env.options.token
    );

    println!("    | fault | runs | longest request, median ms | worst ms |\n    |---|---:|---:|---:|");
    for kind in faults.iter().copied().collect::<BTreeSet<_>>() {
        let mut kind_stalls: Vec<u32> =
            faults.iter().zip(&stalls).filter_map(|(fault, &ms)| (*fault == kind).then_some(ms)).collect();
        kind_stalls.sort_unstable();

        let times = kind_stalls.len();
        let name = service.name(kind);
        println!("    | {name} | {times} | {} | {} |", kind_stalls[times / 2], kind_stalls[times - 1]);
    }

    Ok(())
}
