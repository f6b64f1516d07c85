//! Requests from the peer: its writes, in the order that it requires, and reads for a diskless peer.
//!
//! If both nodes are primary, writes to the same blocks may cross in transit. One node, the resolver, settles the conflict for both.
//! The resolver's own write proceeds, and the resolver rejects the peer's write. It replies with SUPERSEDED if its own write covers
//! the whole range, and with RETRY_WRITE otherwise. The other node delays the resolver's write until it has received the reply to its
//! own write.

use std::ops::Range;

use block::{Bufs, IoError, Op, Request};
use checksums::Access;
use replicator_wire::packet::{BlockAck, BlockRequest, DataHead};
use replicator_wire::{
    BlockId, ConnectionState as Conn, DataPacket, DiskState, DpFlags, Extent, MetaPacket, Role, Seq,
};

use super::{
    DISK_LOSS_PROBE_ID, ReplicatedVolume, SECTOR_BYTES, VolumeContext, VolumeOperation, WaitReason, blocks,
    sectors,
};
use crate::epochs::WriteEpoch;
use crate::range_locks::RangeLockKind;

/// A write from the peer.
#[derive(Debug)]
pub(super) struct PeerWrite {
    /// `None` while the request is at the disk.
    request: Option<Request>,
    extent: Extent,
    id: BlockId,
    seq: Seq,
    flags: DpFlags,
    /// `None` once the connection on which it arrived is gone.
    epoch: Option<WriteEpoch>,
    data_bytes: u64,
    /// The peer was diskless when it sent the write, and the on-disk bitmap does not mark the blocks yet.
    is_unmarked: bool,
}

impl PeerWrite {
    pub(super) fn overlaps(&self, other: &Range<u64>) -> bool {
        let local = sectors(self.extent);
        local.start < other.end && other.start < local.end
    }

    /// Whether the write arrived on a connection that is gone.
    pub(super) fn is_stale(&self) -> bool {
        self.epoch.is_none()
    }
}

/// A read from the peer.
#[derive(Debug)]
pub(super) struct PeerRead {
    extent: Extent,
    id: BlockId,
    /// The read has been submitted to the disk.
    is_submitted: bool,
    needs_reply: bool,
    /// What the reply says about the data, if the read succeeds.
    flags: DpFlags,
}

/// How a peer write overlaps a local write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteOverlap {
    /// The local write with this key covers the peer write completely.
    Covered(usize),
    Partial,
}

/// The operation of a peer write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerWriteOp {
    Write,
    Discard,
    Zeroes,
}

impl ReplicatedVolume {
    /// Handles a write from the peer, with its data if it has any.
    pub fn handle_peer_write(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        head: DataHead,
        op: PeerWriteOp,
        data: Bufs,
    ) {
        let DataHead { extent, id, seq, flags } = head;
        if sectors(extent).end > self.sizes.device() {
            return self.abort_on_protocol_error(
                env,
                format!("received a write beyond the end of the device: {extent:?}"),
            );
        }
        self.load.record_request(env.cx.now);
        let Some(link) = env.link.as_mut() else { return };
        let epoch = link.received.write();
        if let Err(error) = self.peer_sequences.record(seq) {
            return self.abort_on_protocol_error(env, error.to_string());
        }
        let (offset, len) = (extent.sector().byte(), u64::from(extent.bytes()));
        let request = match op {
            PeerWriteOp::Write => Request::write(offset, data, flags.has(DpFlags::FUA)),
            PeerWriteOp::Discard => Request::new(Op::WriteZeroes { unmap: true }, offset, len),
            PeerWriteOp::Zeroes => {
                Request::new(Op::WriteZeroes { unmap: flags.has(DpFlags::DISCARD) }, offset, len)
            }
        };
        let data_bytes = if op == PeerWriteOp::Write { len } else { 0 };
        let (request, epoch) = (Some(request), Some(epoch));
        let is_unmarked = len > 0 && self.state.peer_disk < DiskState::Inconsistent;
        let write = PeerWrite { request, extent, id, seq, flags, epoch, data_bytes, is_unmarked };
        if is_unmarked {
            // Mark the blocks immediately, so that the next bitmap sent includes them.
            self.marks.set(blocks(&sectors(extent)));
        }
        let key = self.operations.insert(VolumeOperation::PeerWrite(write));
        self.peer_writes.add(key, data_bytes);
        self.start_sequenced_writes(env);
        self.recheck_yielded_writes(env);
        self.advance(env);
    }

    /// Starts the writes whose order is known. The node that resolves conflicts must first have received all acknowledgements that
    /// the peer sent before the write.
    fn start_sequenced_writes(&mut self, env: &mut VolumeContext<'_, '_>) {
        while let Some(key) = self.peer_writes.first_unsequenced() {
            let Some(VolumeOperation::PeerWrite(write)) = self.operations.get(key) else {
                self.peer_writes.pop_unsequenced();
                continue;
            };
            let both_primary = self.state.role == Role::Primary && self.state.peer == Role::Primary;
            let range = sectors(write.extent);
            let overlap = self.overlaps_unacked_write(&range);
            // A forced demotion leaves writes in flight, which can still conflict.
            let resolves_conflicts = env.link.as_ref().is_some_and(|link| {
                link.parameters.resolves_conflicts
                    && (both_primary || link.parameters.two_primaries && overlap.is_some())
            });
            if resolves_conflicts && !self.peer_sequences.has_all_before(write.seq) {
                return;
            }
            self.peer_writes.pop_unsequenced();
            match overlap.filter(|_| resolves_conflicts) {
                Some(WriteOverlap::Covered(local)) => self.superseded.add(key, local),
                Some(WriteOverlap::Partial) => self.reject_peer_write(env, key, MetaPacket::RetryWrite),
                None => self.accept_peer_write(env, key, range),
            }
        }
    }

    /// Whether a peer write overlaps a local write that the peer has not acknowledged yet.
    fn overlaps_unacked_write(&self, range: &Range<u64>) -> Option<WriteOverlap> {
        let mut overlap = None;
        for (token, local, kind) in self.ranges.holders(range) {
            let key = token.0 as usize;
            if kind == RangeLockKind::Write && self.is_write_unacked(key) {
                if local.start <= range.start && range.end <= local.end {
                    return Some(WriteOverlap::Covered(key));
                }
                overlap = Some(WriteOverlap::Partial);
            }
        }
        overlap
    }

    fn remove_peer_write(&mut self, key: usize) -> Option<PeerWrite> {
        let Some(VolumeOperation::PeerWrite(write)) = self.operations.try_remove(key) else { return None };
        self.peer_writes.removed(write.data_bytes);
        Some(write)
    }

    /// Rejects a peer write without performing it.
    pub(super) fn reject_peer_write(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        make_reply: fn(BlockAck) -> MetaPacket,
    ) {
        let Some(write) = self.remove_peer_write(key) else { return };
        if let (Some(epoch), Some(link)) = (write.epoch, env.link.as_mut()) {
            link.received.record_write_done(epoch, false);
        }
        let ack = BlockAck { extent: write.extent, id: write.id, seq: self.ids.next_seq() };
        self.send_meta(env, make_reply(ack));
    }

    fn accept_peer_write(&mut self, env: &mut VolumeContext<'_, '_>, key: usize, range: Range<u64>) {
        let Some(VolumeOperation::PeerWrite(write)) = self.operations.get(key) else { return };
        if write.flags.has(DpFlags::SEND_RECEIVE_ACK) {
            let (extent, id) = (write.extent, write.id);
            let seq = self.ids.next_seq();
            self.send_meta(env, MetaPacket::RecvAck(BlockAck { extent, id, seq }));
        }
        if self.lock_range_or_queue(key, range, RangeLockKind::PeerWrite) {
            self.advance_peer_write(env, key);
        }
    }

    /// Whether the epochs before a write have finished.
    fn can_start_peer_write(&self, env: &VolumeContext<'_, '_>, write: &PeerWrite) -> bool {
        let (Some(epoch), Some(link)) = (write.epoch, env.link.as_ref()) else { return true };
        if !write.flags.has(DpFlags::SYNC) && super::sizes::is_plinth_peer(env) {
            return link.received.can_start_batched_write(epoch);
        }
        link.received.can_start_write(epoch, self.config.ordering)
    }

    fn drop_peer_write(&mut self, key: usize) {
        let Some(write) = self.remove_peer_write(key) else { return };
        self.release_range(key, &sectors(write.extent));
    }

    /// Advances a peer write that holds its range as far as possible.
    pub(super) fn advance_peer_write(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        if self.is_superblock_pending() {
            return self.waiters.push(WaitReason::Superblock, key);
        }
        let Some(VolumeOperation::PeerWrite(write)) = self.operations.get(key) else { return };
        if !self.can_start_peer_write(env, write) {
            return self.peer_writes.wait_for_epoch(key);
        }
        if write.extent.bytes() == 0 {
            return self.peer_write_done(env, key, Ok(()));
        }
        if !self.has_disk() {
            self.disk_lifecycle.record_missed_write();
            return self.peer_write_done(env, key, Err(block::IoErrorKind::Gone.into()));
        }
        let Some(VolumeOperation::PeerWrite(write)) = self.operations.get_mut(key) else { return };
        if write.is_unmarked {
            let range = blocks(&sectors(write.extent));
            self.marks.set(range);
            return self.peer_writes.wait_for_bitmap(key);
        }
        if let Some(request) = write.request.take() {
            self.submit_disk_request(env, key, request);
        }
    }

    /// Starts the writes of a diskless peer once stable storage records that only this node has them. Returns whether there was
    /// progress.
    ///
    /// These writes bypass the activity log. Otherwise they could deadlock: all log slots may be held by local writes that wait for
    /// the peer, while the peer waits for these writes.
    pub(super) fn start_diskless_peer_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if let Some(disk) = &mut self.disk {
            self.peer_writes.save_marks(disk.metadata.bitmap(), self.marks.is_empty());
        }
        let Some(marked) = self.peer_writes.take_marked(self.has_disk()) else { return false };
        for key in marked {
            if let Some(VolumeOperation::PeerWrite(write)) = self.operations.get_mut(key) {
                write.is_unmarked = false;
            }
            self.advance_peer_write(env, key);
        }
        true
    }

    /// Starts the writes that were waiting for the end of an epoch.
    pub(super) fn start_peer_writes(&mut self, env: &mut VolumeContext<'_, '_>) {
        for key in self.peer_writes.take_epoch_waiters() {
            self.advance_peer_write(env, key);
        }
    }

    pub(super) fn peer_write_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        let Some(write) = self.remove_peer_write(key) else { return };
        self.release_range(key, &sectors(write.extent));
        if write.extent.bytes() > 0 {
            self.shared_flushes
                .record_peer_write(self.disk.as_ref().is_some_and(|disk| disk.attachment.volatile_cache));
        }
        // A write that was never submitted, because the disk is being detached, is not a disk error.
        if result.is_err() && write.request.is_none() {
            self.handle_data_io_error(env);
            if self.has_data() && self.state.connection > Conn::Connected {
                self.marks.set(blocks(&sectors(write.extent)));
                self.report_failed_write(env, &sectors(write.extent));
            }
        }
        if let (Some(epoch), Some(link)) = (write.epoch, env.link.as_mut()) {
            link.received.record_write_done(epoch, true);
            let (extent, id) = (write.extent, write.id);
            // A write to a disk that is being detached may be lost with it.
            if result.is_err() || !self.has_disk() {
                let seq = self.ids.next_seq();
                self.send_meta(env, MetaPacket::NegAck(BlockAck { extent, id, seq }));
            } else if write.flags.has(DpFlags::SEND_WRITE_ACK) {
                let seq = self.ids.next_seq();
                self.send_meta(env, MetaPacket::WriteAck(BlockAck { extent, id, seq }));
            }
        }
        self.recheck_yielded_writes(env);
    }

    /// Records the sequence number of an acknowledgement from the meta socket.
    pub fn record_ack_seq(&mut self, env: &mut VolumeContext<'_, '_>, seq: Seq) {
        if let Err(error) = self.peer_sequences.record(seq) {
            return self.abort_on_protocol_error(env, error.to_string());
        }
        self.start_sequenced_writes(env);
    }

    /// Flushes this disk for an epoch that the peer has closed.
    pub fn flush_for_peer(&mut self, env: &mut VolumeContext<'_, '_>) {
        let is_deferred = self.defer_epoch_ack(env);
        if let Some(link) = env.link.as_mut().filter(|_| is_deferred) {
            link.flushes += 1;
        }
        let volatile = self.disk.as_ref().is_some_and(|d| d.attachment.volatile_cache);
        if volatile
            && (self.shared_flushes.has_volatile_peer_writes() || self.unflushed.has_volatile_writes())
            && self.has_disk()
            && let Some(link) = env.link.as_mut()
        {
            link.flushes += 1;
            self.submit_epoch_flush(env, false);
        }
    }

    pub(super) fn submit_epoch_flush(&mut self, env: &mut VolumeContext<'_, '_>, is_stale: bool) {
        let (covers, own_writes) = (self.shared_flushes.peer_writes(), self.unflushed.completed_count());
        let key = self.operations.insert(VolumeOperation::EpochFlush { is_stale, covers, own_writes });
        self.submit_disk_request(env, key, Request::flush());
    }

    pub(super) fn handle_epoch_flushed(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        let VolumeOperation::EpochFlush { is_stale, covers, own_writes } = self.operations.remove(key) else {
            return;
        };
        // A stale flush must not complete an epoch of the current connection, because that connection does not count the flush.
        let is_counted = !is_stale;
        match result {
            Ok(()) => {
                self.shared_flushes.record_local_flush(covers);
                self.unflushed.record_flush(own_writes);
            }
            Err(_) => self.fail_disk(env),
        }
        let was_deferred = self.disk_loss.is_holding_epoch();
        let is_deferred = result.is_err() && self.defer_epoch_ack(env);
        let Some(link) = env.link.as_mut() else { return };
        // A held epoch counts as one flush, however many probes it waits for.
        link.flushes =
            link.flushes.saturating_sub(is_counted.into()) + u32::from(is_deferred && !was_deferred);
    }

    // Reads.

    pub fn handle_peer_read(&mut self, env: &mut VolumeContext<'_, '_>, request: BlockRequest) {
        let range = sectors(request.extent);
        if range.end > self.sizes.device() {
            return self.abort_on_protocol_error(
                env,
                format!("received a read request beyond the end of the device: {:?}", request.extent),
            );
        }
        if request.id == DISK_LOSS_PROBE_ID {
            let (extent, id, seq) = (request.extent, request.id, self.ids.next_seq());
            return self.send_meta(env, MetaPacket::NegDreply(BlockAck { extent, id, seq }));
        }
        self.load.record_request(env.cx.now);
        let read = PeerRead {
            extent: request.extent,
            id: request.id,
            is_submitted: false,
            needs_reply: true,
            flags: DpFlags::NONE,
        };
        let key = self.operations.insert(VolumeOperation::PeerRead(read));
        if self.lock_range_or_queue(key, range, RangeLockKind::Read) {
            self.start_peer_read(env, key);
        }
        self.advance(env);
    }

    pub(super) fn start_peer_read(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let (has_data, has_checksums) = (self.has_data(), self.has_checksums());
        let Some(VolumeOperation::PeerRead(read)) = self.operations.get_mut(key) else { return };
        let is_repair = super::is_repair_id(read.id) && super::sizes::is_plinth_peer(env);
        // If the block cannot be verified, a second attempt offers it as unverified.
        let verifies = is_repair && has_checksums && !read.is_submitted;
        read.flags = DpFlags::NONE.with(DpFlags::VERIFIED, verifies).with(DpFlags::STALE, !has_data);
        read.is_submitted = true;
        let range = sectors(read.extent);
        let len = (range.end - range.start) * SECTOR_BYTES;
        let request =
            Request::read(range.start * SECTOR_BYTES, Bufs::from_iter([env.cx.pool.get(len as usize)]));
        if has_data || is_repair && self.has_disk() {
            return self.submit_checked(
                env,
                key,
                if verifies { Access::Verified } else { Access::Normal },
                request,
            );
        }
        self.peer_read_done(env, key, request, Err(block::IoErrorKind::Medium.into()));
    }

    pub(super) fn peer_read_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        request: Request,
        result: Result<(), IoError>,
    ) {
        if let Some(VolumeOperation::PeerRead(read)) = self.operations.get(key)
            && result.is_err()
            && read.needs_reply
            && read.flags.has(DpFlags::VERIFIED)
        {
            return self.start_peer_read(env, key);
        }
        let Some(VolumeOperation::PeerRead(read)) = self.operations.try_remove(key) else { return };
        self.release_range(key, &sectors(read.extent));
        if !read.needs_reply {
            return;
        }
        let (extent, id) = (read.extent, read.id);
        if result.is_ok() {
            let head = DataHead { extent, id, seq: Seq(0), flags: read.flags };
            return self.send_with_payload(env, DataPacket::DataReply(head), request.bufs);
        }
        let seq = self.ids.next_seq();
        self.send_meta(env, MetaPacket::NegDreply(BlockAck { extent, id, seq }));
    }

    /// Drops the peer's unsubmitted requests after a disconnect. Submitted ones finish without an acknowledgement.
    pub(super) fn drop_peer_requests(&mut self) {
        self.peer_writes.connection_lost();
        self.superseded.connection_lost();
        let keys: Vec<usize> = self.operations.iter().map(|(key, _)| key).collect();
        for key in keys {
            match self.operations.get_mut(key) {
                Some(VolumeOperation::PeerWrite(write)) => {
                    write.epoch = None;
                    if write.request.is_some() {
                        self.drop_peer_write(key);
                    }
                }
                Some(VolumeOperation::PeerRead(read)) => {
                    read.needs_reply = false;
                    if !read.is_submitted {
                        let range = sectors(read.extent);
                        self.operations.remove(key);
                        self.release_range(key, &range);
                    }
                }
                Some(VolumeOperation::EpochFlush { is_stale, .. }) => *is_stale = true,
                _ => {}
            }
        }
        self.waiters.retain(WaitReason::Superblock, |key| self.operations.contains(*key));
    }
}
