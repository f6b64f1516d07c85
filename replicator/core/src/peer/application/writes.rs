//! A local write on its way to both disks: `begin_write`, `lock_write`, `send_write`, `transmit_write` and `submit_write`.
//! [`super::write_completion`] continues from there.

use std::ops::Range;

use base::Mono;
use base::invariant::{Checked, ensure, require};
use block::{Bufs, CopyHint, Op, Request};
use replicator_formats::wire::packet::DataHead;
use replicator_formats::wire::{ConnectionState as Conn, DataPacket, DiskState, DpFlags, Protocol, Seq};

use super::wait_queues::WaitReason;
use super::{ApplicationIo, refuses_unacked_write};
use crate::peer::api::DisconnectReason;
use crate::peer::effect::{ApplicationStep, Effect, Requester, ResyncStep, Waiter};
use crate::peer::epochs::WriteEpoch;
use crate::peer::link::LinkState;
use crate::peer::operation::{Key, SplitKey, WriteKey};
use crate::peer::range_locks::RangeLockKind;
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::generations;
use crate::peer::shared::disk::log::Admission;
use crate::peer::shared::{SharedState, reports};
use crate::peer::units::{BLOCK_BYTES, BLOCK_SECTORS, SECTOR_BYTES, blocks, extent};
use crate::peer::{buffer_copy, copies, resync};

/// The status of a write on the local disk or on the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteStatus {
    /// This side is not involved.
    Unused,
    InFlight,
    Done,
    Failed,
    /// The peer was lost before it acknowledged the write.
    PeerLost,
}

/// The outcome for a write that lost a conflict with a peer write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub needs_retry: bool,
    /// The sequence number of the conflict reply. The peer's conflicting write has a lower sequence number.
    pub seq: Seq,
}

/// A write, or a part of one.
#[derive(Debug)]
pub struct Write {
    /// `None` while the request is in flight on the local disk.
    pub(super) request: Option<Request>,
    pub(super) op: Op,
    pub(super) sectors: Range<u64>,
    /// The larger request that this write is part of.
    pub(super) parent: Option<SplitKey>,
    pub(super) disk: WriteStatus,
    pub(super) peer: WriteStatus,
    pub(super) epoch: Option<WriteEpoch>,
    pub(super) conflict: Option<Conflict>,
    /// Set if the peer was lost and the peer's applications may have overwritten these blocks since. The value says whether the peer
    /// had acknowledged this write.
    pub(super) acked_before_peer_loss: Option<bool>,
    /// The write was in flight during a resync to this node, or before the source had confirmed it.
    pub(super) overlaps_resync: bool,
    pub(super) in_log: bool,
    /// `None` once the peer has asked for a retry, which needs the whole data.
    pub(super) copy_hint: Option<CopyHint>,
    /// When the write was last sent to the disk and the peer.
    pub(super) sent_at: Mono,
    /// The blocks of which it changes only a part, until their checksums have been verified.
    unchecked_edges: [Option<u64>; 2],
}

impl Write {
    pub fn is_part(&self) -> bool {
        self.parent.is_some()
    }

    pub fn has_begun(&self) -> bool {
        self.disk != WriteStatus::Unused || self.peer != WriteStatus::Unused
    }

    pub fn has_failed_only_on_peer(&self) -> bool {
        self.disk == WriteStatus::Done && self.peer == WriteStatus::Failed
    }

    pub fn waits_for_peer(&self) -> bool {
        self.peer == WriteStatus::InFlight || self.has_failed_only_on_peer()
    }

    /// Whether the peer was lost before it was known to have the write.
    pub fn is_peer_lost(&self) -> bool {
        self.peer == WriteStatus::PeerLost
    }

    pub fn check_invariants(&self, key: WriteKey, shared: &SharedState) -> Checked {
        let is_at_disk = self.disk == WriteStatus::InFlight;
        let holds_range = shared.ranges.is_held(key, &self.sectors);

        ensure(self.request.is_none() == is_at_disk, "a write has its request unless it is at the disk")?;
        ensure(self.in_log || !is_at_disk, "a write at the disk is in the activity log")?;
        ensure(holds_range || !self.has_begun(), "a write that has begun holds its range")
    }
}

/// Whether writes that cannot be acknowledged must wait for the source to notice the end of the resync, which takes one round trip.
fn must_wait_for_resync_end(cx: &Context<'_>) -> bool {
    cx.facts().is_resync_end_unnoticed && cx.lacks_write_acks()
}

/// Whether the peer has received this node's bitmap or is receiving it, and must be told of each block that is marked later.
fn is_before_resync(cx: &Context<'_>) -> bool {
    cx.state().connection == Conn::WFBitMapS
}

/// Whether a write must wait for the link.
fn must_delay_write(cx: &Context<'_>) -> bool {
    // Such a peer would not learn which blocks the write has changed.
    let would_miss_marks = is_before_resync(cx) && !cx.peer().out_of_sync;
    if would_miss_marks || must_wait_for_resync_end(cx) {
        return true;
    }

    // Protocols B and C need no limit, because each write waits for the peer. With pull-ahead, the node goes Ahead before the limit.
    let ahead_bytes = cx.config.congestion.map_or(0, |policy| policy.bytes);
    let bytes_max = cx.config.unacked_write_bytes_max.max(2 * ahead_bytes);
    let is_full =
        |link: &LinkState| link.parameters.protocol == Protocol::A && link.sent.bytes() >= bytes_max;

    cx.link.as_deref().is_some_and(is_full) && cx.replicates_to_peer()
}

/// Sends a write to the peer. Returns its status there, and its epoch.
fn send_to_peer(cx: &mut Context<'_>, key: WriteKey, write: &Write) -> Checked<(WriteStatus, WriteEpoch)> {
    let request = require(write.request.as_ref(), "a write is sent to the peer before the disk")?;
    let extent = require(extent(&write.sectors), "a write fits in one packet")?;
    let id = key.block_id();
    let seq = cx.reports.next_seq();
    let has_data = matches!(write.op, Op::Write { .. });

    cx.expect_reply();
    let relies_on_peer = cx.relies_on_peer_disk();
    let link = require(cx.link.as_deref_mut(), "a write is replicated only while the peer is connected")?;
    let epoch = link.sent.write(if has_data { request.len } else { 0 });

    // Protocols A and B rely on the local disk. Without it, an error on the peer must fail the write.
    let protocol = if relies_on_peer { Protocol::C } else { link.parameters.protocol };
    let (ack_flag, status) = match protocol {
        Protocol::A => (DpFlags::NONE, WriteStatus::Done),
        Protocol::B => (DpFlags::SEND_RECEIVE_ACK, WriteStatus::InFlight),
        Protocol::C => (DpFlags::SEND_WRITE_ACK, WriteStatus::InFlight),
    };
    let flags = ack_flag.with(DpFlags::SYNC, !cx.batches_epochs());

    match write.op {
        Op::Discard => {
            cx.send(DataPacket::Trim(DataHead { extent, id, seq, flags: flags | DpFlags::DISCARD }));
        }
        Op::WriteZeroes { unmap } if cx.peer().zeroes => {
            let flags = (flags | DpFlags::ZEROES).with(DpFlags::DISCARD, unmap);
            cx.send(DataPacket::Zeroes(DataHead { extent, id, seq, flags }));
        }
        op => {
            let flags = flags.with(DpFlags::FUA, op == Op::Write { fua: true });
            let head = DataHead { extent, id, seq, flags };

            // Only protocol C waits for the reply that may ask for the whole data.
            let can_copy = has_data
                && protocol == Protocol::C
                && cx.peer().copies
                && cx.has_up_to_date_peer()
                && !cx.allows_two_primaries();
            let copy = write
                .copy_hint
                .filter(|_| can_copy)
                .and_then(|hint| copies::encode(cx, head, hint, &request.bufs));
            if let Some((copy, patch)) = copy {
                cx.send_with_payload(DataPacket::Copy(copy), patch);
                return Ok((status, epoch));
            }

            let payload = if has_data {
                buffer_copy::copy(cx.pool, &request.bufs, 0, request.len)
            } else {
                Bufs::from_iter([cx.pool.get_zeroed(request.len as usize)])
            };
            cx.send_with_payload(DataPacket::Data(head), payload);
        }
    }

    Ok((status, epoch))
}

impl ApplicationIo {
    pub(super) fn new_write(
        &mut self,
        cx: &mut Context<'_>,
        request: Request,
        parent: Option<SplitKey>,
    ) -> Checked {
        let start = request.offset / SECTOR_BYTES;
        let end = start + request.len / SECTOR_BYTES;
        let edge = |sector: u64| (!sector.is_multiple_of(BLOCK_SECTORS)).then_some(sector / BLOCK_SECTORS);
        let first_edge = edge(start);
        let last_edge = edge(end).filter(|last| Some(*last) != first_edge);

        let key = self.writes.insert(Write {
            op: request.op,
            copy_hint: request.copy_hint,
            request: Some(request),
            sectors: start..end,
            parent,
            disk: WriteStatus::Unused,
            peer: WriteStatus::Unused,
            epoch: None,
            conflict: None,
            acked_before_peer_loss: None,
            overlaps_resync: false,
            in_log: false,
            sent_at: cx.now,
            unchecked_edges: [first_edge, last_edge],
        });

        self.begin_write(cx, key)
    }

    pub(super) fn wait(&mut self, reason: WaitReason, key: WriteKey) -> Checked {
        self.waiters.push(reason, Waiter::Write(key));
        Ok(())
    }

    /// Takes a write as far as the activity log. After each wait, it starts here again.
    pub(super) fn begin_write(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        if cx.is_frozen() {
            return self.wait(WaitReason::Resume, key);
        }

        // After the write, the peer's copy of a partly written block would no longer match the old checksum.
        let write = self.writes.get_mut(key)?;
        while let Some(block) = write.unchecked_edges.iter_mut().find_map(Option::take) {
            let can_verify =
                cx.disk.has_checksums() && cx.has_data() && block < cx.size.sectors() / BLOCK_SECTORS;
            if can_verify {
                let bytes = block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES;
                cx.emit(Effect::StartRepair(bytes, Requester::Write(key)));
                return Ok(());
            }
        }

        if must_delay_write(cx) {
            return self.wait(WaitReason::Link, key);
        }

        generations::schedule_if_alone(cx);
        if !generations::ensure_recorded(cx) {
            return self.wait(WaitReason::Superblock, key);
        }

        let waits_for_older_write = self.displaced.queue_behind(Waiter::Write(key), &write.sectors);
        if waits_for_older_write {
            return self.release_log_extents(cx, key);
        }

        if !write.in_log && cx.has_disk() {
            let uses_intent = cx.config.uses_write_intent && cx.replicates_to_peer();

            match cx.disk.enter_log(key, &blocks(&write.sectors), uses_intent) {
                Admission::Granted => write.in_log = true,
                Admission::Queued => return Ok(()),
                Admission::Failed => {
                    cx.emit(Effect::FailDisk);
                    cx.emit(ApplicationStep::LockWrite(key));
                    return Ok(());
                }
            }
        }

        self.lock_write(cx, key)
    }

    /// Resumes the writes for which the activity log has an answer. Those of a failed disk continue without a log. Returns whether there
    /// were any.
    pub fn resume_admitted_writes(&mut self, cx: &mut Context<'_>) -> Checked<bool> {
        let Some((key, is_granted)) = cx.disk.next_admission() else { return Ok(false) };

        if is_granted {
            self.writes.get_mut(key)?.in_log = true;
        } else {
            cx.emit(Effect::FailDisk);
        }

        cx.emit(ApplicationStep::LockWrite(key));
        cx.emit(ApplicationStep::ResumeAdmitted);
        Ok(true)
    }

    /// Resumes the writes that were waiting for the link. Returns whether there were any.
    pub fn resume_delayed_writes(&mut self, cx: &mut Context<'_>) -> bool {
        if self.waiters.has_any(WaitReason::Link)
            && !must_delay_write(cx)
            && let Some(waiter) = self.waiters.pop(WaitReason::Link)
        {
            cx.emit(ApplicationStep::Resume(waiter));
            cx.emit(ApplicationStep::ResumeDelayed);
            return true;
        }

        false
    }

    pub(super) fn lock_write(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        let is_locked = cx.ranges.acquire(key, &self.writes.get(key)?.sectors, RangeLockKind::Write);

        if is_locked { self.send_write(cx, key) } else { Ok(()) }
    }

    /// Continues a write that holds its range. It may have waited for that, so everything that `begin_write` has checked may have changed.
    pub fn send_write(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        let write = self.writes.get_mut(key)?;

        let waits_for_older_write = self.displaced.queue_behind(Waiter::Write(key), &write.sectors);
        if waits_for_older_write {
            self.restart_write(cx, key)?;
            return self.release_log_extents(cx, key);
        }

        // A write that waits here keeps its activity log extents.
        let waits_for_link =
            (must_delay_write(cx) && !cx.replicates_to_peer()) || must_wait_for_resync_end(cx);
        if cx.is_frozen() || waits_for_link {
            self.restart_write(cx, key)?;
            let reason = if cx.is_frozen() { WaitReason::Resume } else { WaitReason::Link };
            return self.wait(reason, key);
        }

        generations::schedule_if_alone(cx);
        if !generations::ensure_recorded(cx) {
            self.restart_write(cx, key)?;
            return self.wait(WaitReason::Superblock, key);
        }

        // When the write started, this node had no disk or a different one.
        if !write.in_log && cx.has_disk() {
            self.restart_write(cx, key)?;
            return self.begin_write(cx, key);
        }

        self.displaced.remove(key);

        let request = require(write.request.as_ref(), "a write is not sent while it is at the disk")?;
        let has_lost_buffers = matches!(write.op, Op::Write { .. }) && request.bufs.is_empty();
        if has_lost_buffers {
            // An abandoned disk still holds the write's buffers.
            write.disk = WriteStatus::Failed;
            return self.finish_write(cx, key);
        }

        cx.emit(Effect::OvertakeRepairs(write.sectors.clone()));

        match resync::congestion(cx) {
            Some(policy) if policy.disconnects => cx.disconnect(DisconnectReason::Congested),
            Some(_) => {
                cx.emit(ResyncStep::GoAhead);
                cx.emit(ApplicationStep::TransmitWrite(key));
                return Ok(());
            }
            None => {}
        }

        self.transmit_write(cx, key)
    }

    /// Sends a write to the peer, or marks its blocks as out of sync.
    pub(super) fn transmit_write(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        let write = self.writes.get_mut(key)?;
        let state = cx.state();
        let is_replicated = cx.replicates_to_peer() && cx.link.is_some();

        // Without an up-to-date disk, the coming resync could overwrite this write.
        let has_up_to_date_disk =
            state.disk == DiskState::UpToDate || (is_replicated && state.peer_disk == DiskState::UpToDate);
        if !has_up_to_date_disk || refuses_unacked_write(cx) {
            write.disk = WriteStatus::Failed;
            return self.finish_write(cx, key);
        }

        // Send to the peer first, because the packet's payload is copied from the request, which the disk then takes.
        if is_replicated {
            let sent = send_to_peer(cx, key, write)?;
            return self.submit_write(cx, key, Some(sent));
        }

        let is_marked = cx.disk.mark_written_blocks(blocks(&write.sectors));
        if !is_marked {
            cx.emit(Effect::FailDisk);
            cx.emit(ApplicationStep::SubmitWriteLocally(key));
            return Ok(());
        }

        let peer_needs_marks = is_before_resync(cx) || state.connection == Conn::Ahead;
        if peer_needs_marks {
            reports::send_out_of_sync(cx, &write.sectors);
        }

        self.submit_write(cx, key, None)
    }

    /// Passes a write to the local disk. `sent` is its status and epoch on the peer.
    pub(super) fn submit_write(
        &mut self,
        cx: &mut Context<'_>,
        key: WriteKey,
        sent: Option<(WriteStatus, WriteEpoch)>,
    ) -> Checked {
        let write = self.writes.get_mut(key)?;
        write.peer = sent.map_or(WriteStatus::Unused, |(status, _)| status);
        write.epoch = sent.map(|(_, epoch)| epoch);
        write.conflict = None;
        write.sent_at = cx.now;
        write.overlaps_resync = cx.relies_on_peer_disk();

        if !cx.has_disk() {
            if sent.is_some() {
                cx.disk.record_missed_write();
            }
            write.disk = WriteStatus::Unused;
            return self.settle_write(cx, key);
        }

        let mut request = require(write.request.take(), "a write is at the disk only once")?;

        // Discarded blocks could read differently on the two nodes, and would never compare equal.
        if request.op == Op::Discard {
            request.op = Op::WriteZeroes { unmap: true };
        }

        write.disk = WriteStatus::InFlight;
        cx.submit(key, request);
        Ok(())
    }

    /// Releases a write's range lock and resets its progress. Until it has the lock again, it must not be sent to the disk or to the peer.
    pub(super) fn restart_write(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        let write = self.writes.get_mut(key)?;
        if write.has_begun() {
            self.displaced.add(key, &write.sectors);
        }

        write.disk = WriteStatus::Unused;
        write.peer = WriteStatus::Unused;
        cx.ranges.release(key, &write.sectors);
        Ok(())
    }

    /// Releases the activity log extents of a write that waits for an older write, because the older write may need the log slots.
    fn release_log_extents(&mut self, cx: &mut Context<'_>, key: WriteKey) -> Checked {
        let write = self.writes.get_mut(key)?;

        if std::mem::take(&mut write.in_log) {
            cx.disk.leave_log(&blocks(&write.sectors));
        }
        Ok(())
    }

    /// The activity log is gone with its disk. The next disk's log has no record of the writes in flight.
    pub fn forget_log(&mut self) {
        for write in self.writes.values_mut() {
            write.in_log = false;
        }
    }

    /// The writes in flight may have reached the peer while it was the resync source.
    pub fn record_resync_end(&mut self) {
        for write in self.writes.values_mut() {
            write.overlaps_resync = true;
        }
    }

    /// Whether a write was sent to the peer and has not been acknowledged.
    pub fn is_write_unacked(&self, key: WriteKey) -> bool {
        self.writes.find(key).is_some_and(|write| write.peer == WriteStatus::InFlight)
    }

    pub fn is_write_at_disk(&self, key: WriteKey) -> bool {
        self.writes.find(key).is_some_and(|write| write.disk == WriteStatus::InFlight)
    }

    pub fn has_begun_writes(&self) -> bool {
        self.writes.values().any(Write::has_begun)
    }
}
