//! Finds out whether the LUN has lost completed writes with its volatile cache.
//!
//! ```text
//!            power on, reset (29h), a recovered session, a new path
//!  Serving ──────────────────────────────────▶ Draining ── nothing in flight ──▶ Verifying ── all compared ──▶ Serving
//!                                                  ▲                                 │ another such event
//!                                                  └─────────────────────────────────┘
//! ```
//!
//! A completed write is never sent again, because another host may have written to the same blocks since.
//!
//! Draining waits for the commands in flight. A write among them may have been executed before or after the loss, so it is
//! retained and verified like any other. The result of a flush that was sent before the loss was detected is discarded.
//!
//! Verifying first asks the LUN whether it has lost anything ([`super::continuity`]). If the LUN cannot rule that out, all
//! unflushed data is read back and compared. If it is intact, a flush makes it durable as usual. Data that differs was either lost
//! or overwritten by another host. The two cases look the same, so the next flush fails.

use base::Mono;
use block::{IoError, Op, Pool, Request};

use super::Disk;
use super::byte_span::ByteSpan;
use super::job::{JobOrigin, RequestJob};
use super::path::ProbeNeeded;
use super::retained_writes::{RetainedExtent, RetainedWrite, WriteContent};
use crate::disk::PathId;

/// The maximum number of verification reads in flight.
const READS_MAX: usize = 8;
/// The maximum size of a verification read. Only a write of zeroes can be larger.
const READ_BYTES_MAX: u64 = 1 << 20;
/// The retained writes count as lost if more than this many verifications are repeated before a request succeeds.
const REPEATS_MAX: u32 = 32;

/// The phase of cache loss recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RecoveryPhase {
    #[default]
    Serving,
    Draining,
    Verifying,
}

impl Disk {
    /// Starts recovery, because the LUN may have lost its cache.
    pub(super) fn on_cache_lost(&mut self) {
        self.epoch += 1;
        if self.retained.is_empty() && (self.commands_in_flight == 0 || !self.info.features.volatile_cache) {
            return;
        }

        // Count a cache loss only if something was verified since the previous one. This excludes repeated resets while the LUN's disk
        // hangs, and a single reset that each path reports in turn.
        self.repeated_verifications += u32::from(std::mem::take(&mut self.has_verified_since_loss));
        self.stop_verification();
        self.recovery_phase = RecoveryPhase::Draining;

        if self.repeated_verifications > REPEATS_MAX {
            self.discard_retained_writes();
        }

        // A reset aborts commands without a response. Probe each busy path, because the probe gets a unit attention if a reset
        // happened.
        for p in self.paths.iter_mut().filter(|p| p.commands > 0) {
            p.schedule_probe(Mono::ZERO, ProbeNeeded::Access);
        }
    }

    /// Handles a reset that the LUN reported on `path`. Unanswered commands that were sent on that path before `send_sequence`
    /// will never get a response (SAM-5 6.3). Draining stops waiting for them, because that would last until their timeout.
    pub(super) fn mark_aborted_by_reset(&mut self, path: PathId, send_sequence: u64) {
        if self.recovery_phase != RecoveryPhase::Draining {
            return;
        }
        for (_, job) in &mut self.jobs {
            // Writes must still be waited for, because the data of a write in flight is not available for the comparison.
            let must_wait = job.number != 0;
            if job.serial != 0
                && !job.aborted
                && job.path == path
                && job.send_sequence < send_sequence
                && !must_wait
            {
                job.aborted = true;
                self.commands_in_flight -= 1;
            }
        }
    }

    /// Discards the unflushed writes. If there were any, the next flush fails.
    pub(super) fn discard_retained_writes(&mut self) {
        self.stop_verification();
        if self.resolved_index != self.retained.newest() {
            self.record_loss();
        }

        self.resolved_index = self.retained.newest();
        self.retained.clear();
        self.journal.discard_flushed(self.resolved_index);
        self.recovery_phase = RecoveryPhase::Serving;
    }

    /// Makes the next flush fail.
    pub(super) fn record_loss(&mut self) {
        self.journal.record_loss();
        self.actions.extend(self.loss.record(self.retained.newest()));
    }

    pub(super) fn start_verification(&mut self) {
        self.recovery_phase = RecoveryPhase::Verifying;

        if self.info.continuity_clock.is_some() && !self.retained.is_empty() {
            let query = RequestJob::new(Request::new(Op::Read, 0, 0), JobOrigin::ContinuityQuery, 0);
            self.verifications.push_back(self.jobs.insert(query));
        } else {
            self.read_back_retained_writes();
        }
    }

    pub(super) fn read_back_retained_writes(&mut self) {
        self.unverified_extents = self.retained.newest_extents();
    }

    /// Creates jobs for the next extents. Returns true when the verification has finished.
    pub(super) fn fill_verification(&mut self, pool: &Pool) -> bool {
        while self.verifications.len() + self.commands_in_flight < READS_MAX {
            let Some(mut extent) = self.unverified_extents.pop() else {
                let is_finished = self.verifications.is_empty() && self.commands_in_flight == 0;
                if is_finished {
                    self.recovery_phase = RecoveryPhase::Serving;
                }

                return is_finished;
            };

            if self.retained.get(extent.entry).is_none_or(|entry| entry.content == WriteContent::Discarded) {
                continue;
            }

            let ByteSpan { start, end } = extent.span;
            if end - start > READ_BYTES_MAX {
                extent.span.end = start + READ_BYTES_MAX;
                self.unverified_extents
                    .push(RetainedExtent { span: ByteSpan { start: extent.span.end, end }, ..extent });
            }

            let buf = pool.get((extent.span.end - start) as usize);
            let request = Request::read(start, std::iter::once(buf).collect());
            let key = self.jobs.insert(RequestJob::new(request, JobOrigin::ReadBack(extent), 0));
            self.verifications.push_back(key);
        }
        false
    }

    /// Cancels the verification of the extents that have not been sent.
    fn stop_verification(&mut self) {
        self.unverified_extents.clear();
        for key in std::mem::take(&mut self.verifications) {
            self.jobs.remove(key);
        }
    }

    /// Whether a job belongs to the verification that is running, and not to one that a later cache loss has interrupted.
    pub(super) fn is_current_verification(&self, job: &RequestJob) -> bool {
        self.recovery_phase == RecoveryPhase::Verifying && job.epoch == self.epoch
    }

    /// Handles the result of reading an extent back.
    pub(super) fn on_read_back(
        &mut self,
        extent: RetainedExtent,
        request: &Request,
        result: Result<(), IoError>,
    ) {
        let Some(entry) = self.retained.get(extent.entry) else { return };
        let found = request.bufs.first().map_or(&[][..], |b| b);
        let is_intact = result.is_ok()
            && (self.retained.data(entry, &extent.span) == Some(found)
                || self.matches_expected_data(entry, extent.span.start, found));

        if !is_intact {
            self.record_loss();
            // One difference decides the next flush, so requests need not wait for more reads.
            self.stop_verification();
        }
    }

    /// Whether each block that was read contains either the retained data, or the data of a newer write that was sent but has not
    /// finished. Such a write may already have been executed.
    fn matches_expected_data(&self, entry: &RetainedWrite, start: u64, found: &[u8]) -> bool {
        let block = self.info.geometry.logical_block_bytes as usize;
        let newer = |at, b: &[u8]| {
            let jobs = self.jobs.iter().map(|j| j.1);
            jobs.filter(|j| j.number > entry.number && j.send_sequence > 0).any(|j| j.writes_block(at, b))
        };

        found.chunks(block).enumerate().all(|(i, b)| {
            let at = start + (i * block) as u64;
            self.retained.matches(entry, at, b) || newer(at, b)
        })
    }

    /// Reserves memory for retaining the next chunk of a write. Returns false if the write must wait for a flush.
    pub(super) fn reserve_retention_memory(&mut self, pool: &Pool, key: usize) -> bool {
        if !self.info.features.volatile_cache && self.retained.is_empty() {
            return true;
        }

        let job = &mut self.jobs[key];
        let bytes = super::retained_writes::retention_cost(job.request.op, job.chunk_bytes);
        if job.needs_flush || self.retained.reserve(pool, bytes) {
            job.reserved = if job.needs_flush { 0 } else { bytes };
            return true;
        }

        if !self.retained.is_empty() {
            self.start_internal_flush();
        }
        false
    }

    /// Starts an internal flush, unless one is in progress.
    pub(super) fn start_internal_flush(&mut self) {
        if self.auto_flush.try_start() {
            let key = self.jobs.insert(RequestJob::new(Request::flush(), JobOrigin::Flush, 0));
            self.ready.push_front(key);
        }
    }

    /// Makes all other pending user flushes fail, because they also cover the lost writes.
    pub(super) fn fail_pending_flushes(&mut self) {
        for (_, job) in &mut self.jobs {
            job.must_fail |= job.request.op == Op::Flush && job.origin == JobOrigin::User;
        }
        self.loss.clear();
    }
}
