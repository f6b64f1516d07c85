//! The end of a local write: the replies of both disks, conflicts, the loss of the peer, and the result.

use std::ops::Range;

use base::invariant::{Checked, ensure, require};
use block::{IoError, IoErrorKind, Request};
use replicator_formats::wire::packet::BlockAck;
use replicator_formats::wire::{DiskState, Role, Seq, UuidFlags};

use super::ApplicationIo;
use super::wait_queues::WaitReason;
use super::writes::{Conflict, Write, WriteStatus};
use crate::peer::effect::{ApplicationStep, Effect, Waiter};
use crate::peer::operation::{Key, WriteKey};
use crate::peer::range_locks::RangeLockKind;
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::generations;
use crate::peer::shared::reports;
use crate::peer::units::{SECTOR_BYTES, blocks, extent};

/// Given that a write has failed on the peer, whether the peer has yet to report which disk stays up to date.
fn is_peer_error_unreported(cx: &Context<'_>) -> bool {
    cx.has_data() && cx.has_up_to_date_peer() && cx.peer().ordered_disk_errors
}

impl Write {
    fn error(&self) -> IoError {
        IoError::at(IoErrorKind::Medium, self.sectors.start * SECTOR_BYTES)
    }

    fn mark_out_of_sync(&self, cx: &mut Context<'_>) -> Checked {
        let is_marked = cx.disk.mark_written_blocks(blocks(&self.sectors));

        ensure(
            is_marked || !self.in_log || !cx.disk.can_fail(),
            "the bitmap page of an extent in the log is in memory",
        )
    }

    /// Whether the peer has asked for the write again, and therefore does not have it.
    fn is_rejected(&self) -> bool {
        self.conflict.is_some_and(|conflict| conflict.needs_retry)
    }

    fn is_on_peer(&self) -> bool {
        self.peer == WriteStatus::Done && !self.is_rejected()
    }

    /// Records the loss of the peer. `peer_was_primary` means that the peer's applications may have seen the write already.
    fn record_peer_loss(&mut self, peer_was_primary: bool) {
        let may_be_on_peer = peer_was_primary && !self.is_rejected();
        if self.peer != WriteStatus::PeerLost {
            self.acked_before_peer_loss = may_be_on_peer.then_some(self.peer == WriteStatus::Done);
        }

        // Under protocols A and B, even a completed write may not be on the peer's disk.
        self.peer = WriteStatus::PeerLost;
        self.epoch = None;
        self.conflict = None;
    }
}

impl ApplicationIo {
    // Events.

    pub fn write_done(&mut self, cx: &mut Context<'_>, key: WriteKey, mut request: Request) -> Checked {
        let write = self.writes.get_mut(key)?;
        let is_ok = request.result.is_ok();
        self.disk_timing.record(write.sent_at, cx.now);

        request.op = write.op;
        write.request = Some(request);
        write.disk = if is_ok { WriteStatus::Done } else { WriteStatus::Failed };

        if is_ok {
            return self.settle_write(cx, key);
        }

        cx.emit(Effect::DataError);
        cx.emit(ApplicationStep::SettleWrite(key));
        Ok(())
    }

    /// Finds the write to which a reply belongs. If there is none, the peer has broken the protocol.
    fn match_reply(&self, cx: &mut Context<'_>, ack: &BlockAck, reply: &str) -> Option<WriteKey> {
        let key = WriteKey::from_block_id(ack.id);
        let is_awaited =
            |write: &Write| write.peer == WriteStatus::InFlight && extent(&write.sectors) == Some(ack.extent);

        if self.writes.find(key).is_some_and(is_awaited) {
            return Some(key);
        }

        cx.protocol_error(format!("received {reply} that matches no write: {ack:?}"));
        None
    }

    /// Handles the peer's positive or negative acknowledgement.
    pub fn write_acked(&mut self, cx: &mut Context<'_>, ack: &BlockAck, is_ok: bool) -> Checked {
        let Some(key) = self.match_reply(cx, ack, "an acknowledgement") else { return Ok(()) };
        let write = self.writes.get_mut(key)?;
        self.peer_timing.record(write.sent_at, cx.now);

        write.peer = if is_ok { WriteStatus::Done } else { WriteStatus::Failed };
        if !is_ok {
            write.mark_out_of_sync(cx)?;
        }

        self.settle_write(cx, key)
    }

    /// Handles a conflict reply: the peer gave precedence to its own write to the same blocks.
    pub fn write_superseded(&mut self, cx: &mut Context<'_>, ack: &BlockAck, needs_retry: bool) -> Checked {
        let Some(key) = self.match_reply(cx, ack, "a conflict reply") else { return Ok(()) };
        let write = self.writes.get_mut(key)?;

        write.peer = WriteStatus::Done;
        write.copy_hint = None;
        write.conflict = Some(Conflict { needs_retry, seq: ack.seq });

        if let Some(epoch) = write.epoch.take()
            && let Some(link) = cx.link.as_deref_mut()
        {
            link.sent.remove_rejected_write(epoch, !link.capabilities.empty_epoch_acks);
        }

        self.settle_write(cx, key)
    }

    /// Returns whether the lost peer may lack a write.
    pub(super) fn record_peer_loss_in_writes(&mut self, cx: &mut Context<'_>) -> bool {
        let peer_was_primary = cx.state().peer == Role::Primary;
        let mut has_marked = false;

        for write in self.writes.values_mut().filter(|write| write.peer != WriteStatus::Unused) {
            write.record_peer_loss(peer_was_primary);
            if write.in_log {
                has_marked |= cx.disk.mark_written_blocks(blocks(&write.sectors));
            }
        }

        has_marked
    }

    /// Marks the writes in flight as out of sync, because the peer has lost the disk to which they were sent.
    pub fn peer_disk_lost(&self, cx: &mut Context<'_>) -> Checked {
        for write in self.writes.values() {
            let was_sent = write.in_log && matches!(write.peer, WriteStatus::InFlight | WriteStatus::Done);
            if was_sent {
                write.mark_out_of_sync(cx)?;
            }
        }

        Ok(())
    }

    // What a write waits for after both replies.

    /// Finishes a write if both sides have replied and nothing else must happen first.
    pub(super) fn settle_write(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        let write = self.writes.get(key)?;
        if write.disk == WriteStatus::InFlight || write.peer == WriteStatus::InFlight {
            return Ok(());
        }

        // The error reply can overtake the packet that says whether the peer has detached its disk or has become a resync source.
        // A peer that was the source already may send no such packet, so the write fails without waiting.
        let expects_peer_state = !write.overlaps_resync || cx.facts().has_granted_detach;
        if write.has_failed_only_on_peer() && is_peer_error_unreported(cx) && expects_peer_state {
            // The peer's writes precede that packet, so they must not wait for this one.
            cx.ranges.change(key, &write.sectors, RangeLockKind::Yielding);
            return self.wait(WaitReason::PeerState, key);
        }

        // If the peer has lost its disk, only the order of writes on the local disk matters.
        if write.conflict.is_some() && cx.state().peer_disk >= DiskState::Inconsistent {
            cx.emit(Effect::ResolveConflict(key));
            return Ok(());
        }

        if write.is_peer_lost() { self.settle_after_peer_loss(cx, key) } else { self.finish_write(cx, key) }
    }

    /// Continues a write that has lost a conflict. `is_applied` says whether all peer writes to some sectors before a sequence number have
    /// completed.
    pub fn resolve_conflict(
        &mut self,
        cx: &mut Context<'_>,
        key: WriteKey,
        is_applied: impl Fn(&Range<u64>, Seq) -> bool,
    ) -> Checked {
        let write = self.writes.get(key)?;
        let conflict = require(write.conflict, "a write that resolves a conflict has one")?;

        // Yield the range lock only now: while this write was in flight on the disk, it could have overwritten the peer's write.
        if !is_applied(&write.sectors, conflict.seq) {
            cx.ranges.change(key, &write.sectors, RangeLockKind::Yielding);
            return self.wait(WaitReason::PeerWrite, key);
        }

        if conflict.needs_retry {
            cx.ranges.change(key, &write.sectors, RangeLockKind::Write);
            return self.send_write(cx, key);
        }

        self.finish_write(cx, key)
    }

    /// Finishes the writes that failed on the peer, once it is known which disk stays up to date. Returns whether there were any.
    pub fn resume_failures_on_peer(&mut self, cx: &mut Context<'_>) -> bool {
        let is_due = self.waiters.has_any(WaitReason::PeerState) && !is_peer_error_unreported(cx);
        if !is_due {
            return false;
        }

        while let Some(Waiter::Write(key)) = self.waiters.pop(WaitReason::PeerState) {
            cx.emit(ApplicationStep::FinishWrite(key));
        }
        true
    }

    fn settle_after_peer_loss(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        // The peer may still continue on its own.
        if cx.is_frozen() {
            return self.wait(WaitReason::Resume, key);
        }

        let write = self.writes.get_mut(key)?;
        let local_disk_decides = cx.state().disk == DiskState::UpToDate && write.disk != WriteStatus::Unused;
        if local_disk_decides {
            if !generations::ensure_recorded(cx) {
                return self.wait(WaitReason::Superblock, key);
            }
            return self.finish_write(cx, key);
        }

        // Either the next resync would undo the write on the local disk, or there was no local disk. Only the peer's copy counts.
        if let Some(was_acked) = write.acked_before_peer_loss {
            // The peer's applications may have read its data and written newer data, which a second attempt would overwrite.
            let has_crashed =
                cx.reports.peer_uuids().is_none_or(|uuids| uuids.flags.has(UuidFlags::CRASHED_PRIMARY));
            let is_on_peer = was_acked && cx.state().peer_disk == DiskState::UpToDate && !has_crashed;

            write.disk = WriteStatus::Unused;
            write.peer = if is_on_peer { WriteStatus::Done } else { WriteStatus::Failed };
            return self.finish_write(cx, key);
        }

        // A write that has yielded its range must lock it again, for conflicts to be detected.
        let is_range_yielded =
            cx.ranges.holders(&write.sectors).any(|(_, _, kind)| kind == RangeLockKind::Yielding);
        if is_range_yielded {
            self.restart_write(cx, key)?;
            return self.begin_write(cx, key);
        }

        self.send_write(cx, key)
    }

    // The result.

    pub(super) fn finish_write(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        let write = self.writes.get(key)?;
        cx.ranges.release(key, &write.sectors);
        self.displaced.remove(key);

        // The disk stayed attached as the only up-to-date one, but the peer's resync has ended since the error.
        let is_only_on_peer = write.disk == WriteStatus::Failed && write.is_on_peer();
        if is_only_on_peer && cx.has_data() && cx.has_up_to_date_peer() {
            cx.emit(Effect::FailDisk);
            cx.emit(ApplicationStep::CompleteWrite(key));
            return Ok(());
        }

        self.complete_write(cx, key)
    }

    pub(super) fn complete_write(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        let write = self.writes.get(key)?;

        // The only up-to-date disk stays attached despite errors, and serves later reads. What reached only the peer then does not count.
        let has_failed_on_kept_disk = write.disk == WriteStatus::Failed && cx.has_data();
        if has_failed_on_kept_disk {
            write.mark_out_of_sync(cx)?;
            reports::report_failed_write(cx, &write.sectors);
        }

        // What reached only the local disk does not count if the peer's data may still replace it. With `on-io-error pass_on`, a DRBD
        // resync source stays up to date after an error too.
        let peer_may_stay_up_to_date =
            is_peer_error_unreported(cx) || (write.overlaps_resync && cx.has_up_to_date_peer());
        let may_be_overwritten =
            write.peer == WriteStatus::Failed && (!cx.has_data() || peer_may_stay_up_to_date);

        let counts_on_disk = write.disk == WriteStatus::Done && !may_be_overwritten;
        let counts_on_peer = write.is_on_peer() && !has_failed_on_kept_disk;
        let result = if counts_on_disk || counts_on_peer { Ok(()) } else { Err(write.error()) };

        if write.in_log {
            cx.disk.leave_log_when_durable(blocks(&write.sectors), write.epoch);
        }

        // The application's next write may depend on this one, so the barrier precedes the completion.
        let batches_epochs = cx.batches_epochs();
        if let Some((epoch, link)) = write.epoch.zip(cx.link.as_deref_mut()) {
            let has_extended_batch = batches_epochs && link.sent.extend_batch(epoch, cx.now);
            if !has_extended_batch {
                let barrier = link.sent.record_completion(epoch);
                cx.send_barrier(barrier);
            }
        }

        self.remove_write(cx, key, result)
    }

    /// Fails a write that holds no lock and no activity log extent yet.
    pub(super) fn refuse_write(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        let error = self.writes.get(key)?.error();

        self.remove_write(cx, key, Err(error))
    }

    fn remove_write(&mut self, cx: &mut Context<'_>, key: WriteKey, result: Result<(), IoError>) -> Checked {
        let write = self.writes.remove(key)?;
        let request = require(write.request, "a write completes after its disk request")?;

        match write.parent {
            Some(parent) => self.part_done(cx, parent, result)?,
            None => cx.finish(request, result),
        }
        Ok(())
    }
}
