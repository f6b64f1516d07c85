//! The peer's writes.
//!
//! If both nodes are primary, writes to the same blocks may cross in transit. One node, the resolver, settles the conflict for both.
//! The resolver's own write proceeds, and the resolver rejects the peer's write. It replies with SUPERSEDED if its own write covers
//! the whole range, and with RETRY_WRITE otherwise. The other node delays the resolver's write until it has received the reply to its
//! own write.

use std::ops::Range;

use base::invariant::{Checked, require};
use block::{Bufs, Op, Request};
use replicator_formats::wire::packet::{BlockAck, CopyWrite, DataHead};
use replicator_formats::wire::{ConnectionState as Conn, DiskState, DpFlags, MetaPacket, Role, Seq};

use super::PeerIo;
use crate::peer::copies::PendingCopy;
use crate::peer::effect::{ApplicationStep, Effect, PeerIoStep};
use crate::peer::epochs::WriteEpoch;
use crate::peer::operation::{OperationId, PeerWriteKey, WriteKey};
use crate::peer::range_locks::{RangeLockKind, overlap};
use crate::peer::shared::context::Context;
use crate::peer::shared::reports;
use crate::peer::units::{blocks, sectors};

/// The operation of a peer write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerWriteOp {
    Write,
    Copy(CopyWrite),
    Discard,
    Zeroes,
}

#[derive(Debug)]
pub struct PeerWrite {
    /// `None` once the request has been submitted to the disk.
    request: Option<Request>,
    /// Set while `request` is the read of a copy's source.
    copy: Option<PendingCopy>,
    head: DataHead,
    /// `None` once the connection on which it arrived is gone.
    epoch: Option<WriteEpoch>,
    data_bytes: u64,
    /// The peer was diskless when it sent the write, and the on-disk bitmap does not mark the blocks yet.
    is_unmarked: bool,
}

impl PeerWrite {
    fn sectors(&self) -> Range<u64> {
        sectors(self.head.extent)
    }

    pub fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    pub fn is_at_disk(&self) -> bool {
        self.request.is_none()
    }

    pub fn is_stale(&self) -> bool {
        self.epoch.is_none()
    }

    /// Whether the epochs before this write have finished, as far as it must wait for them.
    fn can_start(&self, cx: &Context<'_>) -> bool {
        let Some((epoch, link)) = self.epoch.zip(cx.link.as_deref()) else { return true };

        let is_batched = !self.head.flags.has(DpFlags::SYNC) && link.capabilities.epoch_batches;
        if is_batched {
            link.received.can_start_batched_write(epoch)
        } else {
            link.received.can_start_write(epoch, cx.config.ordering)
        }
    }
}

/// How a peer write overlaps a local write that the peer has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Conflict {
    CoveredBy(WriteKey),
    Partial,
}

fn find_conflict(
    cx: &Context<'_>,
    range: &Range<u64>,
    is_unacked: impl Fn(WriteKey) -> bool,
) -> Option<Conflict> {
    let mut conflict = None;

    for holder in cx.ranges.holders(range) {
        if let (OperationId::Write(key), local, RangeLockKind::Write) = holder
            && is_unacked(key)
        {
            let covers_range = local.start <= range.start && range.end <= local.end;
            if covers_range {
                return Some(Conflict::CoveredBy(key));
            }
            conflict = Some(Conflict::Partial);
        }
    }

    conflict
}

impl PeerIo {
    /// Queues a write from the peer, with its data if it has any.
    pub fn write_received(&mut self, cx: &mut Context<'_>, head: DataHead, op: PeerWriteOp, data: Bufs) {
        if !cx.size.contains(head.extent) {
            return cx
                .protocol_error(format!("received a write beyond the end of the device: {:?}", head.extent));
        }

        let now = cx.now;
        cx.load.record_request(now);

        let epoch = cx.link.as_mut().map(|link| link.received.write());
        if !self.record_sequence(cx, head.seq) {
            return;
        }

        let offset = head.extent.sector().byte();
        let len = u64::from(head.extent.bytes());
        let mut copy = None;
        let request = match op {
            PeerWriteOp::Copy(packet) => {
                let pending = copy.insert(PendingCopy::new(packet, data));
                if !pending.source().is_some_and(|source| cx.size.contains(source)) {
                    return cx.protocol_error(format!(
                        "received a copy from beyond the end of the device: {packet:?}"
                    ));
                }

                pending.read_request(cx.pool)
            }
            PeerWriteOp::Write => Request::write(offset, data, head.flags.has(DpFlags::FUA)),
            PeerWriteOp::Discard => Request::new(Op::WriteZeroes { unmap: true }, offset, len),
            PeerWriteOp::Zeroes => {
                Request::new(Op::WriteZeroes { unmap: head.flags.has(DpFlags::DISCARD) }, offset, len)
            }
        };

        // Mark a diskless peer's blocks immediately, so that the next bitmap sent includes them.
        let is_unmarked = len > 0 && cx.state().peer_disk < DiskState::Inconsistent;
        if is_unmarked {
            cx.disk.marks.set(blocks(&sectors(head.extent)));
        }

        let data_bytes = if matches!(op, PeerWriteOp::Write | PeerWriteOp::Copy(_)) { len } else { 0 };
        let key = self.writes.insert(PeerWrite {
            request: Some(request),
            copy,
            head,
            epoch,
            data_bytes,
            is_unmarked,
        });
        self.queues.add(key, data_bytes);
    }

    /// Records the sequence number of a write or an acknowledgement. Returns false if the peer has broken the protocol.
    pub fn record_sequence(&mut self, cx: &mut Context<'_>, seq: Seq) -> bool {
        if let Err(error) = self.sequences.record(seq) {
            cx.protocol_error(error.to_string());
            return false;
        }

        true
    }

    /// Whether the peer's writes to these sectors before a sequence number have all arrived and completed.
    pub fn has_applied(&self, range: &Range<u64>, seq: Seq) -> bool {
        self.sequences.has_all_before(seq)
            && !self.writes.values().any(|write| overlap(&write.sectors(), range))
    }

    /// Accepts or rejects the oldest write, if its order is known. `is_unacked` says whether the peer has yet to acknowledge a local write.
    /// Returns whether there was progress.
    pub fn sequence_next_write(
        &mut self,
        cx: &mut Context<'_>,
        is_unacked: impl Fn(WriteKey) -> bool,
    ) -> Checked<bool> {
        let Some(key) = self.queues.first_unsequenced() else { return Ok(false) };
        let head = self.writes.get(key)?.head;
        let range = sectors(head.extent);
        let conflict = find_conflict(cx, &range, is_unacked);

        // A forced demotion leaves writes in flight, which can still conflict.
        let are_both_primary = cx.state().role == Role::Primary && cx.state().peer == Role::Primary;
        let is_resolver = cx.resolves_conflicts()
            && (are_both_primary || (cx.allows_two_primaries() && conflict.is_some()));

        // A local write that the peer acknowledged before it sent this one is no conflict, but the acknowledgement may arrive later.
        if is_resolver && !self.sequences.has_all_before(head.seq) {
            return Ok(false);
        }

        self.queues.pop_unsequenced();
        match conflict {
            Some(Conflict::CoveredBy(local)) if is_resolver => self.superseded.add(key, local),
            Some(Conflict::Partial) if is_resolver => self.reject_write(cx, key, MetaPacket::RetryWrite)?,
            _ => {
                if head.flags.has(DpFlags::SEND_RECEIVE_ACK) {
                    cx.send_ack(MetaPacket::RecvAck, head.extent, head.id);
                }

                let is_locked = cx.ranges.acquire(key, &range, RangeLockKind::PeerWrite);
                if is_locked {
                    self.advance_write(cx, key)?;
                }
            }
        }

        Ok(true)
    }

    /// Rejects a write without performing it.
    pub(super) fn reject_write(
        &mut self,
        cx: &mut Context<'_>,
        key: PeerWriteKey,
        reply: fn(BlockAck) -> MetaPacket,
    ) -> Checked {
        let write = self.remove_write(key)?;

        if let Some((epoch, link)) = write.epoch.zip(cx.link.as_deref_mut()) {
            link.received.record_write_done(epoch, false);
        }

        cx.send_ack(reply, write.head.extent, write.head.id);
        Ok(())
    }

    /// Submits a write that holds its range, or queues it for what must come first.
    pub fn advance_write(&mut self, cx: &mut Context<'_>, key: PeerWriteKey) -> Checked {
        let write = self.writes.get_mut(key)?;

        if cx.disk.is_superblock_pending() {
            self.queues.wait_for_superblock(key);
        } else if !write.can_start(cx) {
            self.queues.wait_for_epoch(key);
        } else if write.head.extent.bytes() == 0 {
            self.write_done(cx, key, true)?;
        } else if !cx.has_disk() {
            cx.disk.record_missed_write();
            self.write_done(cx, key, false)?;
        } else if write.is_unmarked {
            cx.disk.marks.set(blocks(&write.sectors()));
            self.queues.wait_for_bitmap(key);
        } else {
            let request = require(write.request.take(), "a peer write is at the disk only once")?;
            cx.submit(key, request);
        }

        Ok(())
    }

    /// Returns whether any writes were waiting for the superblock.
    pub fn resume_after_superblock(&mut self, cx: &mut Context<'_>) -> bool {
        if cx.disk.is_superblock_pending() {
            return false;
        }

        resume(cx, self.queues.take_superblock_waiters())
    }

    /// Resumes the writes that were waiting for the end of an epoch.
    pub fn epoch_ended(&mut self, cx: &mut Context<'_>) {
        resume(cx, self.queues.take_epoch_waiters());
    }

    /// Resumes the writes of a diskless peer once stable storage records that only this node has them. Returns whether there were any.
    ///
    /// These writes bypass the activity log. Otherwise they could deadlock: all log slots may be held by local writes that wait for
    /// the peer, while the peer waits for these writes.
    pub fn resume_marked_writes(&mut self, cx: &mut Context<'_>) -> Checked<bool> {
        let are_bits_set = cx.disk.marks.is_empty();
        if let Some(bitmap) = cx.disk.bitmap() {
            self.queues.save_marks(bitmap, are_bits_set);
        }

        let marked = self.queues.take_marked(cx.has_disk());
        for key in &marked {
            self.writes.get_mut(*key)?.is_unmarked = false;
        }

        Ok(resume(cx, marked))
    }

    /// Handles the completion of a write, or of the read that precedes a copy.
    pub fn disk_done(&mut self, cx: &mut Context<'_>, key: PeerWriteKey, request: Request) -> Checked {
        let write = self.writes.get_mut(key)?;
        let Some(copy) = write.copy.take() else { return self.write_done(cx, key, request.result.is_ok()) };

        if let Some(data) = copy.apply(request).filter(|_| !write.is_stale()) {
            let DataHead { extent, flags, .. } = write.head;
            write.request = Some(Request::write(extent.sector().byte(), data, flags.has(DpFlags::FUA)));
            return self.advance_write(cx, key);
        }

        cx.ranges.release(key, &write.sectors());
        cx.emit(ApplicationStep::RecheckConflicts);
        if write.is_stale() {
            self.remove_write(key).map(drop)
        } else {
            self.reject_write(cx, key, MetaPacket::RetryWrite)
        }
    }

    fn write_done(&mut self, cx: &mut Context<'_>, key: PeerWriteKey, is_ok: bool) -> Checked {
        let write = self.writes.get(key)?;
        cx.ranges.release(key, &write.sectors());

        if write.head.extent.bytes() > 0 {
            let is_volatile = cx.disk.has_volatile_cache();
            cx.disk.peer_writes.record_peer_write(is_volatile);
        }

        // A write that was never submitted, because the disk is being detached, is not a disk error.
        if !is_ok && write.is_at_disk() {
            cx.emit(Effect::DataError);
            cx.emit(PeerIoStep::ReportFailedWrite(key));
            return Ok(());
        }

        self.acknowledge_write(cx, key, is_ok)
    }

    pub(super) fn report_failed_write(&mut self, cx: &mut Context<'_>, key: PeerWriteKey) -> Checked {
        // A resync source keeps its disk, so the target must get this node's version of the blocks.
        let keeps_disk = cx.has_data() && cx.state().connection > Conn::Connected;
        if keeps_disk {
            let range = self.writes.get(key)?.sectors();
            cx.disk.marks.set(blocks(&range));
            reports::report_failed_write(cx, &range);
        }

        self.acknowledge_write(cx, key, false)
    }

    fn acknowledge_write(&mut self, cx: &mut Context<'_>, key: PeerWriteKey, is_ok: bool) -> Checked {
        let PeerWrite { head, epoch, .. } = self.remove_write(key)?;

        if let Some((epoch, link)) = epoch.zip(cx.link.as_deref_mut()) {
            link.received.record_write_done(epoch, true);

            // A write to a disk that is being detached may be lost with it.
            if !is_ok || !cx.has_disk() {
                cx.send_ack(MetaPacket::NegAck, head.extent, head.id);
            } else if head.flags.has(DpFlags::SEND_WRITE_ACK) {
                cx.send_ack(MetaPacket::WriteAck, head.extent, head.id);
            }
        }

        cx.emit(ApplicationStep::RecheckConflicts);
        Ok(())
    }

    fn remove_write(&mut self, key: PeerWriteKey) -> Checked<PeerWrite> {
        let write = self.writes.remove(key)?;

        self.queues.removed(write.data_bytes);
        Ok(write)
    }

    pub(super) fn drop_waiting_writes(&mut self, cx: &mut Context<'_>) -> Checked {
        for key in self.writes.keys_where(|write| !write.is_at_disk()) {
            cx.ranges.release(key, &self.remove_write(key)?.sectors());
        }

        for write in self.writes.values_mut() {
            write.epoch = None;
        }
        Ok(())
    }
}

/// Returns whether there were any.
fn resume(cx: &mut Context<'_>, writes: Vec<PeerWriteKey>) -> bool {
    let has_any = !writes.is_empty();

    for key in writes {
        cx.emit(PeerIoStep::AdvanceWrite(key));
    }
    has_any
}
