//! Handles command completions: retries, errors and flush ordering.

use std::time::Duration;

use base::Mono;
use block::{Bufs, IoError, IoErrorKind, Op};

use super::command_kind::CommandKind;
use super::disposition::{Disposition, evaluate_outcome};
use super::job::JobOrigin;
use super::path::{DiskPath, PathState, ProbeNeeded};
use super::path_events::{LOST_COMMAND_DELAY, PROBE_TOKEN_BIT};
use super::retained_writes::WriteId;
use super::stale_writes::StaleWrite;
use super::{Disk, NOT_READY_TIMEOUT};
use crate::disk::safety_rules::{SafetyRule, is_enforced};
use crate::disk::{DiskAction, DiskContext, PathId};
use crate::scsi::CompletedCommand;

/// A request's retry budget. Each failed attempt subtracts one of the costs below. The budget therefore allows 60 lost paths or
/// resets, 30 unit attentions, 5 aborted or timed-out commands, or 3 hardware errors.
const RETRY_BUDGET: u32 = 60;
const LOST_RETRY_COST: u32 = 1;
const ATTENTION_RETRY_COST: u32 = 2;
const ABORTED_RETRY_COST: u32 = 12;
const HARDWARE_RETRY_COST: u32 = 20;
/// How long a path is paused after a reservation conflict.
const CONFLICT_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a path is paused after the LUN reports on that path that it has no medium.
const NO_MEDIUM_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Disk {
    /// Handles a command's completion.
    pub fn completed(&mut self, cx: &mut DiskContext<'_>, token: u64, completed: CompletedCommand) {
        if token & PROBE_TOKEN_BIT != 0 {
            return self.probe_completed(cx, token, &completed);
        }

        let key = (token & u64::from(u32::MAX)) as usize;
        let serial = (token >> 32) as u32;
        let block = self.info.geometry.logical_block_bytes;
        let Some(job) = self.jobs.get_mut(key).filter(|j| j.serial == serial) else { return };

        job.serial = 0;
        let mut disposition = evaluate_outcome(
            &completed.outcome,
            job.command_kind,
            job.chunk_span().start,
            job.chunk_bytes,
            block,
        );

        if !std::mem::take(&mut job.aborted) {
            self.commands_in_flight -= 1;
        } else if disposition == Disposition::Done {
            // The command was executed before the reset and the verification, so it must be repeated.
            disposition = Disposition::Attention(0);
        }

        if let Some(path) = self.paths.iter_mut().find(|p| p.id == job.path) {
            path.on_command_done(cx.now, job.chunk_bytes);
            if disposition == Disposition::Done {
                path.record_success(cx.now.since(job.sent_at), job.queued_bytes, self.config.queue_depth);
            } else {
                path.failed += 1;
            }
        }

        if disposition == Disposition::Done && job.command_kind == CommandKind::Status {
            job.record_lba_status(&completed.received(), u64::from(block));
        }

        let is_continuity_page =
            disposition == Disposition::Done && job.command_kind == CommandKind::Continuity;
        let reserved = std::mem::take(&mut job.reserved);
        let failed_flush = (job.command_kind == CommandKind::Sync && disposition != Disposition::Done)
            .then_some(job.send_sequence);
        self.retained.release(reserved);

        let newest_before = self.retained.newest();
        if is_continuity_page {
            if let Some(oldest) = self.retained.oldest_sent_at()
                && self.is_current_verification(&self.jobs[key])
            {
                self.jobs[key].is_cache_intact |= self.target_clock.on_continuity_page(
                    cx.now,
                    &completed.received(),
                    oldest,
                    &mut self.journal,
                );
            }
        } else if disposition == Disposition::Done {
            self.retain_write(cx, key, &completed.bufs);
        }

        self.journal_completion(key, self.retained.newest() != newest_before);
        self.jobs[key].restore_bufs(completed.bufs);
        self.apply_disposition(cx, key, disposition);

        if let Some(send_sequence) = failed_flush {
            self.retry_overtaking_flushes(send_sequence);
        }

        self.pump(cx);
    }

    /// Retains a written chunk if the target could lose it with its cache.
    fn retain_write(&mut self, cx: &DiskContext<'_>, key: usize, bufs: &Bufs) {
        let job = &self.jobs[key];

        // While older writes are retained, a durable write must be retained too. Otherwise, it would look like the loss of
        // an older one.
        let volatile = !job.is_chunk_durable(&self.info);

        if job.number == 0
            || job.origin != JobOrigin::User
            || job.command_kind == CommandKind::Sync
            || !is_enforced(SafetyRule::RetainWrites)
        {
            return;
        }

        if volatile || (!self.retained.is_empty() && is_enforced(SafetyRule::RetainDurable)) {
            if self.retained.is_empty() {
                self.auto_flush.restart_timer(cx.now);
            }

            let id = WriteId { number: job.number, sent_at: job.sent_at };
            self.retained.push(cx.pool, id, job.chunk_span(), job.request.op, bufs);
            if self.retained.is_half_full(cx.pool) {
                self.start_internal_flush();
            }
        }
    }

    /// Requeues a job at the front of its queue.
    fn requeue(&mut self, key: usize) {
        let job = &self.jobs[key];
        if !job.origin.is_verification() {
            self.ready.push_front(key);
        } else if self.is_current_verification(job) {
            self.verifications.push_front(key);
        } else {
            // The verification will restart, or already has.
            self.jobs.remove(key);
        }
    }

    /// Retries a job, or fails it with `error` if its retry budget is used up.
    fn retry(&mut self, key: usize, cost: u32, error: IoError) {
        let job = &mut self.jobs[key];
        job.retry_budget_used += cost;
        if job.retry_budget_used >= RETRY_BUDGET { self.fail(key, error) } else { self.requeue(key) }
    }

    /// Retries a job, unless the LUN has been busy or not ready for too long.
    fn retry_later(&mut self, cx: &DiskContext<'_>, key: usize) {
        let since = *self.jobs[key].busy_since.get_or_insert(cx.now);
        if cx.now.since(since) >= NOT_READY_TIMEOUT {
            self.fail(key, IoErrorKind::TimedOut.into());
        } else {
            self.requeue(key);
        }
    }

    fn fail(&mut self, key: usize, error: IoError) {
        let may_drop_data = matches!(error.kind, IoErrorKind::Medium | IoErrorKind::NoSpace);
        if self.jobs[key].command_kind == CommandKind::Sync
            && may_drop_data
            && is_enforced(SafetyRule::LossByFlushError)
        {
            // The LUN may have dropped the data that it could not write, and may report success for the next flush.
            self.discard_retained_writes();

            // Only a user's flush reports the loss. A FUA write's error applies to that write alone, and an internal flush has no
            // caller to report to.
            if self.jobs[key].request.op == Op::Flush && self.jobs[key].origin == JobOrigin::User {
                self.fail_pending_flushes();
            }
        }

        self.finish(key, Err(error));
    }

    fn apply_disposition(&mut self, cx: &mut DiskContext<'_>, key: usize, disposition: Disposition) {
        let job = &self.jobs[key];
        let path = job.path;
        let command_kind = job.command_kind;
        let send_sequence = job.send_sequence;

        match disposition {
            Disposition::Done => self.on_chunk_done(cx.now, key),
            Disposition::SessionLost { sent } => {
                self.on_command_lost(cx, key, sent);
                self.jobs[key].busy_since = None;
                self.retry(key, if sent { LOST_RETRY_COST } else { 0 }, IoErrorKind::TimedOut.into());
            }
            Disposition::Terminated => self.retry(key, LOST_RETRY_COST, IoErrorKind::TimedOut.into()),
            Disposition::TimedOut => {
                self.back_off_path(cx, path);
                self.retry(key, ABORTED_RETRY_COST, IoErrorKind::TimedOut.into());
            }
            Disposition::RetryLater => {
                self.back_off_path(cx, path);
                self.retry_later(cx, key);
            }
            Disposition::TaskSetFull => {
                if let Some(p) = self.paths.iter_mut().find(|p| p.id == path) {
                    p.on_task_set_full(cx.now);
                }
                self.retry_later(cx, key);
            }
            Disposition::Attention(asc) => {
                self.on_unit_attention(cx, path, send_sequence, asc);
                self.retry(key, ATTENTION_RETRY_COST, IoErrorKind::Other.into());
            }
            Disposition::Access(access) => {
                self.on_access_refused(cx, path, access);
                self.retry_later(cx, key);
            }
            Disposition::Reserved(e) | Disposition::Unavailable(e) => {
                let delay = if matches!(disposition, Disposition::Unavailable(_)) {
                    NO_MEDIUM_RETRY_DELAY
                } else {
                    CONFLICT_RETRY_DELAY
                };

                // Another path counts as an alternative even while it is paused, because the target node that takes over may be busy.
                // If the LUN is unavailable on this path, a path that may still recover counts as an alternative too.
                let is_absent = matches!(disposition, Disposition::Unavailable(_));
                let may_recover =
                    |p: &DiskPath| is_absent && matches!(p.state, PathState::Probing | PathState::Down);
                let is_alternative =
                    |p: &DiskPath| (p.is_usable() || may_recover(p)) && p.excluded_until <= cx.now;
                let has_alternative = self.paths.iter().any(|p| p.id != path && is_alternative(p));

                match self.paths.iter_mut().find(|p| p.id == path).filter(|_| has_alternative) {
                    // Each path registers separately for a reservation, so pause this path and let the registered paths carry the I/O.
                    Some(p) => {
                        p.paused_until = p.paused_until.max(cx.now + delay);
                        p.excluded_until = cx.now + delay;
                        self.retry(key, ATTENTION_RETRY_COST, e);
                    }
                    None => self.fail(key, e),
                }
            }
            Disposition::LunGone => {
                self.on_lun_missing(cx, path);
                self.requeue(key);
            }
            Disposition::Deferred => {
                self.record_loss();
                self.retry(key, ABORTED_RETRY_COST, IoErrorKind::Medium.into());
            }
            Disposition::Cleared => self.retry(key, LOST_RETRY_COST, IoErrorKind::Other.into()),
            Disposition::Aborted => self.retry(key, ABORTED_RETRY_COST, IoErrorKind::Other.into()),
            Disposition::Unsupported(asc) => self.on_unsupported_command(cx.now, key, asc),
            // A repeated flush could succeed without the data.
            Disposition::HardwareFailure(e) if command_kind == CommandKind::Sync => self.fail(key, e),
            Disposition::HardwareFailure(e) => self.retry(key, HARDWARE_RETRY_COST, e),
            Disposition::Refused(e) => self.fail(key, e),
        }

        self.drive_probes(cx);
    }

    /// Handles a successful chunk: sends the next piece or a flush, or finishes the request.
    fn on_chunk_done(&mut self, now: Mono, key: usize) {
        let job = &mut self.jobs[key];
        job.retry_budget_used = 0;
        job.busy_since = None;

        let stale = job.epoch != self.epoch;
        if job.command_kind == CommandKind::Sync {
            if is_enforced(SafetyRule::FlushInOrder) && self.overtook_earlier_flush(key) {
                return self.overtaking_flushes.push(key);
            }
            return self.on_flush_done(now, key, stale);
        }

        job.bytes_done += job.chunk_bytes;
        if job.bytes_done < job.request.len {
            return self.requeue(key);
        }

        let durable = job.is_chunk_durable(&self.info);
        if job.request.op == (Op::Write { fua: true }) && !durable && is_enforced(SafetyRule::SyncForFua) {
            job.needs_flush = true;
            return self.requeue(key);
        }

        if job.origin == JobOrigin::User && !stale {
            self.repeated_verifications = 0;
        }

        self.finish(key, Ok(()));
    }

    /// Whether a flush that was sent before this one is still in flight.
    fn overtook_earlier_flush(&self, key: usize) -> bool {
        let send_sequence = self.jobs[key].send_sequence;
        self.jobs.iter().any(|(_, j)| {
            j.command_kind == CommandKind::Sync
                && j.serial != 0
                && !j.aborted
                && j.send_sequence < send_sequence
        })
    }

    /// Repeats the flushes that overtook the failed flush at position `send_sequence`. Their success cannot be trusted: a LUN reports
    /// a failure only once, and then has nothing left to write.
    fn retry_overtaking_flushes(&mut self, send_sequence: u64) {
        for key in std::mem::take(&mut self.overtaking_flushes) {
            if self.jobs[key].send_sequence > send_sequence {
                self.requeue(key);
            } else {
                self.overtaking_flushes.push(key);
            }
        }
    }

    /// Finishes the successful flushes for which no earlier flush is still in flight.
    pub(super) fn finish_overtaking_flushes(&mut self, now: Mono) {
        for key in std::mem::take(&mut self.overtaking_flushes) {
            if self.overtook_earlier_flush(key) {
                self.overtaking_flushes.push(key);
            } else {
                self.on_flush_done(now, key, self.jobs[key].epoch != self.epoch);
            }
        }
    }

    /// Handles a successful SYNCHRONIZE CACHE.
    fn on_flush_done(&mut self, now: Mono, key: usize, stale: bool) {
        let job = &mut self.jobs[key];
        if job.needs_flush && job.first_chunk_epoch != self.epoch {
            // The cache may have been lost since this FUA write began. It has not been acknowledged yet, so restart it.
            job.bytes_done = 0;
            job.needs_flush = false;
            return self.requeue(key);
        }

        if stale && is_enforced(SafetyRule::DropStaleFlush) {
            return self.requeue(key);
        }

        let covered_index = if is_enforced(SafetyRule::CoverAcknowledged) {
            job.covered_index
        } else {
            self.retained.newest()
        };

        let must_fail = job.must_fail;
        let is_user_flush = job.origin == JobOrigin::User && !job.needs_flush;
        self.retained.discard_flushed(covered_index);
        self.journal.discard_flushed(covered_index);
        self.auto_flush.restart_timer(now);
        self.repeated_verifications = 0;
        self.resolved_index = self.resolved_index.max(covered_index);

        let lost =
            is_user_flush && (must_fail || self.loss.is_pending()) && is_enforced(SafetyRule::FailInDoubt);

        if is_user_flush && self.loss.is_pending() {
            self.fail_pending_flushes();
        }

        self.finish(key, if lost { Err(IoErrorKind::Medium.into()) } else { Ok(()) });
        self.recheck_blocked_writes();
    }

    /// Handles a command that the LUN does not support, by falling back to another method if there is one.
    fn on_unsupported_command(&mut self, now: Mono, key: usize, asc: u16) {
        let job = &self.jobs[key];
        let is_discard = job.request.op == Op::Discard;
        let error = IoError::at(IoErrorKind::Unsupported, job.request.offset);

        if !self.unsupported_features.record_rejection(job.command_kind, is_discard, asc) {
            return self.retry(key, HARDWARE_RETRY_COST, error);
        }

        let features = self.info.features;
        self.unsupported_features.apply(&mut self.info);

        if features != self.info.features {
            self.actions.push_back(DiskAction::Changed);
        }

        let job = &mut self.jobs[key];
        match job.command_kind {
            CommandKind::Status => {
                let start = job.request.offset + job.bytes_done;
                let end = job.request.offset + job.request.len;
                job.push_extent(start, end, block::ExtentState::Mapped);
                self.finish(key, Ok(()));
            }
            // A LUN without SYNCHRONIZE CACHE has no volatile cache.
            CommandKind::Sync => self.on_flush_done(now, key, false),
            _ if is_discard => self.finish(key, Ok(())),
            _ => self.requeue(key),
        }
    }

    fn back_off_path(&mut self, cx: &DiskContext<'_>, path: PathId) {
        if let Some(p) = self.paths.iter_mut().find(|p| p.id == path) {
            p.back_off(cx.now);
        }
    }

    /// Handles a command that was lost on its path.
    fn on_command_lost(&mut self, cx: &DiskContext<'_>, key: usize, sent: bool) {
        let job = &self.jobs[key];
        let Some(path) = self.paths.iter_mut().find(|p| p.id == job.path) else { return };
        if path.state == PathState::Up {
            // Either the session was lost and `path_down` is about to follow, or the LUN was reset.
            path.paused_until = path.paused_until.max(cx.now + LOST_COMMAND_DELAY);
        }

        if sent && job.number != 0 && job.command_kind != CommandKind::Sync {
            let number = job.number;
            let span = job.chunk_span();
            let stale = StaleWrite { number, span, path: path.id, session: job.session, since: cx.now };
            self.order.stale.add(stale);
        }
    }

    /// Handles a unit attention: the LUN's state has changed, and the command was not executed.
    fn on_unit_attention(&mut self, cx: &DiskContext<'_>, path: PathId, send_sequence: u64, asc: u16) {
        match asc {
            0x2900..=0x29ff => {
                self.on_reset_reported();
                self.mark_aborted_by_reset(path, send_sequence);
            }
            // The ALUA access states changed, or a transition failed.
            0x2a06 | 0x2a07 => {
                for p in self.paths.iter_mut() {
                    p.schedule_probe(cx.now, ProbeNeeded::Access);
                }
            }
            // The mode parameters, capacity, medium, INQUIRY data or identity changed.
            0x2a01 | 0x2a09 | 0x2800..=0x28ff | 0x3f03 | 0x3f05 => {
                if let Some(p) = self.paths.iter_mut().find(|p| p.id == path) {
                    p.schedule_probe(cx.now, ProbeNeeded::All);
                }
            }
            0x3f0e => self.actions.push_back(DiskAction::Rescan(path)),
            _ => {}
        }
    }

    /// Handles the LUN's report of a power-on or reset (SPC-4 annex F, 29h).
    pub(super) fn on_reset_reported(&mut self) {
        if is_enforced(SafetyRule::LossByReset) {
            self.on_cache_lost();
        }
    }
}
