//! Detects disks that hang.
//!
//! Once a second, the engine finds each disk's oldest request and reports its age to the disk's health probe. Each such check is a
//! round. After `disk-timeout`, the disk is detached if the peer is up to date. As with any detach, the peer must agree, so the two
//! nodes never both lose their disks. Ages are counted in rounds instead of clock time, so a pause of the process is not mistaken for
//! a stalled disk.

use std::time::{Duration, Instant};

use base::shell_command;
use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState};
use runtime::health::{self, FailureScope, Probe, ProbeSubject};

pub(super) const DISK_WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// A disk is reported when a request has waited this many rounds.
const STALL_ROUNDS: u64 = 10;
/// The timeout that applies if `disk-timeout` is 0.
pub(super) const DEFAULT_TIMEOUT_ROUNDS: u64 = 30;
/// How many rounds a detach request stays pending without the peer's agreement.
const AGREEMENT_ROUNDS: u64 = 10;
/// After a disk is modified, its superblock gets a new revision within this many rounds.
const REVISION_ROUNDS: u64 = 60;

/// What the engine knows about a disk in one round.
pub(crate) struct DiskObservation {
    pub minor: u32,
    pub state: ReplicaState,
    pub round: u64,
    /// Full rounds that the engine's oldest request has waited.
    pub rounds_waited: u64,
    /// A read on the fast path has been in flight since the previous round.
    pub has_old_reads: bool,
    pub timeout_rounds: u64,
}

/// What a round requires for a disk.
pub(crate) enum DiskRemedy {
    RewriteSuperblock,
    /// Ask the peer to agree to a detach.
    Detach,
    /// Fail the requests in flight.
    Abandon,
}

/// The progress of one attached disk.
pub(super) struct DiskProgress {
    probe: Probe,
    /// Full rounds that its oldest request has waited.
    rounds_waited: u64,
    /// Full rounds that the oldest read on the fast path has waited.
    read_wait_rounds: u64,
    /// The round in which the peer was asked to agree to a detach.
    timed_out_round: Option<u64>,
    /// The round of the first write since the last revision.
    pub first_write_round: Option<u64>,
}

impl DiskProgress {
    pub fn new(resource: &str, minor: u32, path: &str) -> DiskProgress {
        let probe = Probe::new(ProbeSubject {
            name: format!("the disk {path} of replica {resource}"),
            scope: FailureScope::Device(format!("/dev/drbd{minor}")),
            stall_timeout: DISK_WATCH_INTERVAL * STALL_ROUNDS as u32,
            remedy: format!(
                "check the disk and its connection; run `{}` to see how to continue without it",
                shell_command!("plinth replica explain {}", resource)
            ),
        })
        .about(health::StorageId::Device(path.to_owned()));
        DiskProgress {
            probe,
            rounds_waited: 0,
            read_wait_rounds: 0,
            timed_out_round: None,
            first_write_round: None,
        }
    }

    /// How long the disk has been stalled, if it is.
    pub fn stalled_seconds(&self) -> Option<u64> {
        Some(self.rounds_waited).filter(|waited| *waited >= STALL_ROUNDS)
    }

    pub fn has_timed_out(&self) -> bool {
        self.timed_out_round.is_some()
    }

    /// Reports the age of the oldest request to the probe, and decides what to do about the disk at `path`.
    pub fn check(
        &mut self,
        observed: &DiskObservation,
        path: &str,
        is_truncated: bool,
    ) -> Option<DiskRemedy> {
        let &DiskObservation { minor, state, round, .. } = observed;
        self.read_wait_rounds = if observed.has_old_reads { self.read_wait_rounds + 1 } else { 0 };
        self.rounds_waited = observed.rounds_waited.max(self.read_wait_rounds);
        self.timed_out_round.take_if(|requested_round| round - *requested_round > AGREEMENT_ROUNDS);

        let age = Some(Duration::from_secs(self.rounds_waited)).filter(|age| !age.is_zero());
        self.probe.set_oldest(age.and_then(|age| Instant::now().checked_sub(age)));

        if self.rounds_waited < observed.timeout_rounds {
            let is_revision_due =
                self.first_write_round.is_some_and(|since| round - since >= REVISION_ROUNDS);
            // The superblock write of a truncated disk fails, which detaches the disk.
            return (is_truncated || is_revision_due).then_some(DiskRemedy::RewriteSuperblock);
        }

        let peer_has_data =
            state.connection >= ConnectionState::Connected && state.peer_disk == DiskState::UpToDate;
        if state.disk == DiskState::Diskless || state.disk == DiskState::Failed && peer_has_data {
            return Some(DiskRemedy::Abandon);
        }

        if peer_has_data && self.timed_out_round.replace(round).is_none() {
            tracing::error!(
                minor, disk = %path, waited_seconds = self.rounds_waited,
                "disk-timeout expired; detaching the unresponsive disk, because the peer is up to date"
            );
        }

        peer_has_data.then_some(DiskRemedy::Detach)
    }
}
