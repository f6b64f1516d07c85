//! The state machine of one multipath disk.
//!
//! ```text
//!            ┌─ overlaps an earlier write, or no space to retain it ─▶ blocked ─┐
//!  submit ───┤                                                                  ├─▶ ready ─▶ in flight on a path ─▶ finished
//!            └──────────────────────────────────────────────────────────────────┘     ▲                │
//!                                                                                     └── retry ◀──────┘  path lost, busy,
//!                                                                                                         unit attention
//! ```
//!
//! Invariants:
//!
//! 1. A request is finished exactly once. A path's error does not fail a request while there is another path, or a session that
//!    may recover.
//! 2. Overlapping writes reach the LUN in submission order, including stale writes from lost paths ([`write_order`], [`stale_writes`]).
//! 3. A flush succeeds only if every write that was acknowledged before its submission is on stable storage. With a volatile
//!    cache, writes are retained until a flush covers them ([`retained_writes`]), and verified if the cache may have been lost
//!    ([`verification`]). If one of them may be lost, the next flush fails. That includes an earlier process's writes ([`journal`]).
//! 4. An acknowledged write is never sent again, because another host may have overwritten it.
//!
//! The state machine assumes that a LUN reports a unit attention on a path before it completes a later command on that path
//! (SAM-5 5.14), and that a session delivers responses in order. With several connections or paths, flushes may complete in any order.
//! A successful flush therefore takes effect only after all flushes sent before it have completed ([`completion`]).

mod auto_flush;
mod byte_span;
mod command_kind;
mod completion;
mod continuity;
mod disposition;
mod job;
mod journal;
mod loss_report;
mod lun_reset;
mod path;
mod path_events;
mod retained_writes;
mod stale_writes;
mod unsupported;
mod verification;
mod write_order;

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use auto_flush::AutoFlush;
use base::Mono;
use block::write_journal::WriteJournal;
use block::{ExtentState, IoError, IoErrorKind, Op, Request, check};
use command_kind::CommandKind;
use continuity::TargetClock;
use job::{JobOrigin, RequestJob};
use loss_report::LossReport;
use path::{DiskPath, PathState, select_path};
use retained_writes::RetainedWriteLog;
use slab::Slab;
use unsupported::UnsupportedFeatures;
use verification::RecoveryPhase;
use write_order::WriteOrder;

use crate::disk::safety_rules::{SafetyRule, is_enforced};
use crate::disk::{DiskAction, DiskConfig, DiskContext, PathView, UnitInfo};
use crate::scsi::Command;

/// How long requests wait for a LUN that is reachable but not serving: not ready, busy, or without an active path.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(60);

/// A sans-IO multipath disk, which turns block requests into SCSI commands on the paths to one LUN.
pub struct Disk {
    info: UnitInfo,
    config: DiskConfig,
    actions: VecDeque<DiskAction>,
    paths: Vec<DiskPath>,
    jobs: Slab<RequestJob>,
    /// The jobs that are waiting for a queue slot on a path.
    ready: VecDeque<usize>,
    /// The writes that are waiting for earlier writes, or for memory to retain them.
    blocked_writes: VecDeque<usize>,
    /// The successful flushes that are waiting for the completion of flushes that were sent before them.
    overtaking_flushes: Vec<usize>,
    order: WriteOrder,
    unsupported_features: UnsupportedFeatures,
    /// The index of the most recently selected path.
    last_path_index: usize,
    /// The serial number of the latest command, which is part of its token.
    serial: u32,
    /// The total number of commands sent for jobs. Probe commands are not counted.
    commands_sent: u64,
    /// The number of job commands in flight, excluding those that a reset has aborted.
    commands_in_flight: usize,
    /// The time since which requests have been waiting without a usable path.
    starved_since: Option<Mono>,
    /// The time at which a session last recovered. Waiting before that time does not count toward `NOT_READY_TIMEOUT`.
    last_recovered_at: Mono,
    retained: RetainedWriteLog,
    journal: WriteJournal,
    recovery_phase: RecoveryPhase,
    /// The extents that remain to be read back.
    unverified_extents: Vec<retained_writes::RetainedExtent>,
    /// The verification's jobs that have not been sent yet.
    verifications: VecDeque<usize>,
    target_clock: TargetClock,
    /// The number of times that the LUN's cache was, or may have been, lost.
    epoch: u64,
    /// The number of verifications that a further cache loss has undone. The count restarts when a request succeeds.
    repeated_verifications: u32,
    /// Whether anything was verified since the last cache loss.
    has_verified_since_loss: bool,
    /// The index of the newest resolved write in `retained`. Every write up to this index is either on stable storage, or was
    /// discarded and recorded in `loss`.
    resolved_index: u64,
    loss: LossReport,
    auto_flush: AutoFlush,
}

impl Disk {
    /// Creates the disk that `info` describes, without any paths.
    pub fn new(info: UnitInfo, config: DiskConfig) -> Self {
        Disk {
            info,
            config,
            actions: VecDeque::new(),
            paths: Vec::new(),
            jobs: Slab::new(),
            ready: VecDeque::new(),
            blocked_writes: VecDeque::new(),
            overtaking_flushes: Vec::new(),
            order: WriteOrder::default(),
            unsupported_features: UnsupportedFeatures::default(),
            last_path_index: 0,
            serial: 0,
            commands_sent: 0,
            commands_in_flight: 0,
            starved_since: None,
            last_recovered_at: Mono::ZERO,
            retained: RetainedWriteLog::default(),
            journal: WriteJournal::default(),
            recovery_phase: RecoveryPhase::default(),
            unverified_extents: Vec::new(),
            verifications: VecDeque::new(),
            target_clock: TargetClock::default(),
            epoch: 0,
            repeated_verifications: 0,
            has_verified_since_loss: false,
            resolved_index: 0,
            loss: LossReport::default(),
            auto_flush: AutoFlush::default(),
        }
    }

    /// Submits a request, which is returned through [`DiskAction::Finish`].
    pub fn submit(&mut self, cx: &mut DiskContext<'_>, mut request: Request) {
        if let Err(e) = check(&request, &self.info.geometry, self.info.features) {
            return self.actions.push_back(DiskAction::Finish { request, result: Err(e) });
        }
        if self.is_trivial(&mut request) {
            return self.actions.push_back(DiskAction::Finish { request, result: Ok(()) });
        }
        if let Some(kind) = self.unreachable_error() {
            return self.actions.push_back(DiskAction::Finish { request, result: Err(kind.into()) });
        }

        self.start_job(request, JobOrigin::User);
        self.pump(cx);
    }

    /// Whether the request can be completed without sending a command. If such a request is a Map, this fills in its extents.
    fn is_trivial(&self, request: &mut Request) -> bool {
        match request.op {
            // A flush is trivial if every acknowledged write is already on stable storage.
            Op::Flush => {
                !self.info.features.volatile_cache
                    && self.resolved_index == self.retained.newest()
                    && !self.loss.is_pending()
            }
            _ if request.len == 0 => true,
            Op::Discard => !self.info.features.discard,
            Op::Map if !self.info.features.maps => {
                let extent =
                    block::Extent { offset: request.offset, len: request.len, state: ExtentState::Mapped };
                request.extents = vec![extent];
                true
            }
            _ => false,
        }
    }

    /// Creates and queues the job for a request.
    fn start_job(&mut self, request: Request, origin: JobOrigin) {
        let is_write = matches!(request.op, Op::Write { .. } | Op::Discard | Op::WriteZeroes { .. });
        let number = if is_write { self.order.next_number() } else { 0 };
        let job = RequestJob::new(request, origin, number);
        let span = job.span();
        let key = self.jobs.insert(job);

        if is_write {
            let must_wait = self.order.must_wait(number, &span);
            self.order.begin_write(number, key, span);

            if must_wait {
                return self.blocked_writes.push_back(key);
            }
        }

        self.ready.push_back(key);
    }

    /// Sends everything that can be sent.
    fn pump(&mut self, cx: &mut DiskContext<'_>) {
        loop {
            self.send_ready(cx);
            if self.order.stale.is_empty() || !self.expire_stale_writes(cx.now) {
                return;
            }
        }
    }

    fn send_ready(&mut self, cx: &mut DiskContext<'_>) {
        self.finish_overtaking_flushes(cx.now);
        loop {
            let queue = match self.recovery_phase {
                RecoveryPhase::Serving => &self.ready,
                RecoveryPhase::Draining if self.commands_in_flight > 0 && is_enforced(SafetyRule::Drain) => {
                    return;
                }
                // Wait for the reset to finish. Otherwise, it would abort the verification, and the LUN would then report the reset as
                // another cache loss.
                RecoveryPhase::Draining if self.order.stale.is_resetting() => return,
                RecoveryPhase::Draining => {
                    self.start_verification();
                    continue;
                }
                RecoveryPhase::Verifying => {
                    if self.fill_verification(cx.pool) {
                        continue;
                    }
                    &self.verifications
                }
            };

            let Some(&key) = queue.front() else { break };
            if !self.send(cx, key) {
                break;
            }
        }

        self.fail_unreachable(cx);
    }

    /// Sends the next chunk of the first job in the queue. Returns false if no path accepts it.
    fn send(&mut self, cx: &mut DiskContext<'_>, key: usize) -> bool {
        let job = &mut self.jobs[key];
        job.plan(&self.info, self.unsupported_features);

        let command_kind = job.command_kind;
        let chunk_bytes = job.chunk_bytes;
        let number = job.number;
        let span = job.chunk_span();
        let is_verification = job.origin.is_verification();
        let chosen =
            select_path(&self.paths, cx.now, self.config.selector, chunk_bytes, &mut self.last_path_index);
        let Some(chosen) = chosen else { return false };

        // A write may have gone stale since this one was queued.
        let is_behind_stale_write =
            || command_kind != CommandKind::Sync && self.order.stale.blocks(number, &span);
        if number != 0 && (is_behind_stale_write() || !self.reserve_retention_memory(cx.pool, key)) {
            self.ready.pop_front();
            self.blocked_writes.push_back(key);
            return true;
        }

        self.queue().pop_front();
        let path = &mut self.paths[chosen];
        let job = &mut self.jobs[key];
        self.serial = self.serial % path_events::SERIAL_MAX + 1;
        job.serial = self.serial;
        job.path = path.id;
        self.commands_sent += 1;
        job.send_sequence = self.commands_sent;
        job.session = path.session_count;
        job.sent_at = cx.now;
        job.queued_bytes = path.on_command_sent(cx.now, chunk_bytes);
        job.epoch = self.epoch;

        if job.bytes_done == 0 {
            job.first_chunk_epoch = self.epoch;
        }

        job.covered_index = self.retained.newest();
        self.commands_in_flight += 1;
        self.has_verified_since_loss |= is_verification;
        self.starved_since = None;

        let (cdb, data) = job.command(&self.info, cx.pool);
        let (path, lun) = (path.id, path.lun);
        self.journal_chunk(cx.now, key, &data);

        let command = Command { lun, cdb, data, timeout: self.config.command };
        let token = u64::from(self.serial) << 32 | key as u64;
        self.actions.push_back(DiskAction::Issue { path, token, command });
        true
    }

    fn queue(&mut self) -> &mut VecDeque<usize> {
        if self.recovery_phase == RecoveryPhase::Serving { &mut self.ready } else { &mut self.verifications }
    }

    /// Moves the blocked writes that no longer have to wait for an earlier write to the ready queue.
    fn recheck_blocked_writes(&mut self) {
        for _ in 0..self.blocked_writes.len() {
            let Some(key) = self.blocked_writes.pop_front() else { return };
            let job = &self.jobs[key];
            if self.order.must_wait(job.number, &job.span()) {
                self.blocked_writes.push_back(key);
            } else {
                self.ready.push_back(key);
            }
        }
    }

    /// Removes a job and completes its request.
    fn finish(&mut self, key: usize, result: Result<(), IoError>) {
        let job = self.jobs.remove(key);
        if job.number != 0 {
            self.order.end_write(key);
            if !self.blocked_writes.is_empty() {
                self.recheck_blocked_writes();
            }
        }

        match job.origin {
            JobOrigin::User => self.actions.push_back(DiskAction::Finish { request: job.request, result }),
            JobOrigin::Flush => self.auto_flush.on_finished(),
            // The verification will restart, or already has.
            _ if !self.is_current_verification(&job) => {}
            JobOrigin::ContinuityQuery if job.is_cache_intact => {}
            JobOrigin::ContinuityQuery => self.read_back_retained_writes(),
            JobOrigin::ReadBack(extent) => self.on_read_back(extent, &job.request, result),
        }
    }

    /// Returns the error with which requests fail if every path has failed or has lost the LUN.
    fn unreachable_error(&self) -> Option<IoErrorKind> {
        if self.paths.iter().all(|p| p.state == PathState::LunGone) {
            return Some(IoErrorKind::Gone);
        }

        let is_lost = |p: &DiskPath| matches!(p.state, PathState::Failed | PathState::LunGone);
        self.paths.iter().all(is_lost).then_some(IoErrorKind::TimedOut)
    }

    /// Fails the waiting requests if no path can be expected to serve them.
    fn fail_unreachable(&mut self, cx: &mut DiskContext<'_>) {
        if self.paths.iter().any(DiskPath::is_usable) {
            self.starved_since = None;
            return;
        }

        if self.ready.is_empty() && self.blocked_writes.is_empty() {
            self.starved_since = None;
            return;
        }

        let since = *self.starved_since.get_or_insert(cx.now);
        let kind = self.unreachable_error().or_else(|| {
            // A lost session has its own timeout, which the engine manages.
            let may_recover = self.paths.iter().any(|p| p.state == PathState::Down);
            (!may_recover && cx.now.since(since.max(self.last_recovered_at)) >= NOT_READY_TIMEOUT)
                .then_some(IoErrorKind::TimedOut)
        });

        if let Some(kind) = kind {
            self.fail_waiting_requests(kind);
        }
    }

    /// Fails all requests that are not in flight. The retained writes stay, and are verified when a path returns.
    fn fail_waiting_requests(&mut self, kind: IoErrorKind) {
        let mut is_loss_reported = false;

        for key in std::mem::take(&mut self.ready).into_iter().chain(std::mem::take(&mut self.blocked_writes))
        {
            is_loss_reported |=
                self.jobs[key].request.op == Op::Flush && self.jobs[key].origin == JobOrigin::User;
            self.finish(key, Err(kind.into()));
        }

        // If a user's flush has just failed, the loss has been reported.
        if is_loss_reported {
            self.loss.clear();
        }
        self.starved_since = None;
    }

    /// Takes the next action for the engine.
    pub fn poll_action(&mut self) -> Option<DiskAction> {
        self.actions.pop_front()
    }

    /// Returns the LUN's identity and capabilities.
    pub fn info(&self) -> &UnitInfo {
        &self.info
    }

    /// Returns the status of each path.
    pub fn paths(&self) -> Vec<PathView> {
        self.paths.iter().map(DiskPath::view).collect()
    }

    /// Returns how long requests have been waiting for a usable path, or zero if none is waiting.
    pub fn waiting(&self, now: Mono) -> Duration {
        self.starved_since.map_or(Duration::ZERO, |since| now.since(since))
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk")
            .field("designator", &self.info.designator)
            .field("recovery_phase", &self.recovery_phase)
            .field("paths", &self.paths)
            .field("commands_in_flight", &self.commands_in_flight)
            .field("ready", &self.ready.len())
            .field("blocked_writes", &self.blocked_writes.len())
            .field("stale", &self.order.stale)
            .field("retained", &(self.retained.newest() - self.resolved_index))
            .finish_non_exhaustive()
    }
}

impl Drop for Disk {
    /// A stopping thread drops its requests without completing them.
    fn drop(&mut self) {
        for job in self.jobs.drain() {
            job.request.abandon();
        }
        for action in self.actions.drain(..) {
            if let DiskAction::Finish { request, .. } = action {
                request.abandon();
            }
        }
    }
}
