//! Local application writes. Each goes to the local disk and to the peer, and completes once both have it.

use std::ops::Range;

use block::{Bufs, IoError, IoErrorKind, Op, Request};
use replicator_ondisk::activity_log::BeginResult;
use replicator_wire::packet::{BlockAck, DataHead, RangeWrite};
use replicator_wire::{
    BlockId, ConnectionState as Conn, DataPacket, DiskState, DpFlags, Features, Protocol, Seq, UuidFlags,
};

use super::submit::{finish, make_block_id, split_block_id};
use super::{
    BLOCK_SECTORS, ReplicatedVolume, SECTOR_BYTES, VolumeContext, VolumeOperation, WaitReason, blocks, extent,
};
use crate::api::EngineAction;
use crate::buffer_copy;
use crate::epochs::WriteEpoch;
use crate::generation::ComparisonRules;
use crate::range_locks::{RangeLockKind, RangeLockToken};

/// The status of a write on the local disk or on the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteStatus {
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
struct ConflictOutcome {
    /// The write must be retried.
    needs_retry: bool,
    /// The sequence number of the conflict reply. The peer's conflicting write has a lower sequence number.
    seq: Seq,
}

/// A write, or a part of one.
#[derive(Debug)]
pub(super) struct ApplicationWrite {
    /// `None` while the request is in flight on the local disk.
    request: Option<Request>,
    op: Op,
    sectors: Range<u64>,
    /// The larger request that this write is part of.
    parent: Option<usize>,
    serial: u32,
    disk: WriteStatus,
    peer: WriteStatus,
    epoch: Option<WriteEpoch>,
    conflict: Option<ConflictOutcome>,
    /// Set if the peer was lost and the peer's applications may have overwritten these blocks since. The value says whether the peer
    /// had acknowledged this write.
    acked_before_peer_loss: Option<bool>,
    /// The write was in flight during a resync to this node, or before the source had confirmed it.
    overlaps_resync: bool,
    in_log: bool,
    /// The blocks of which it changes only a part, until their checksums have been verified.
    unchecked_edges: [Option<u64>; 2],
    /// When the write was last sent to the disk and the peer.
    sent_at: base::Mono,
}

impl ApplicationWrite {
    pub(super) fn into_request(self) -> Option<Request> {
        self.request
    }

    /// Whether this is part of a larger request.
    pub(super) fn is_part(&self) -> bool {
        self.parent.is_some()
    }

    pub(super) fn waits_for_peer(&self) -> bool {
        self.peer == WriteStatus::InFlight || self.has_failed_only_on_peer()
    }

    fn has_failed_only_on_peer(&self) -> bool {
        (self.disk, self.peer) == (WriteStatus::Done, WriteStatus::Failed)
    }

    /// Whether the write is in flight on the local disk.
    pub(super) fn is_at_disk(&self) -> bool {
        self.disk == WriteStatus::InFlight
    }

    pub(super) fn has_begun(&self) -> bool {
        self.disk != WriteStatus::Unused || self.peer != WriteStatus::Unused
    }

    /// The write's blocks, if it was sent to the peer.
    pub(super) fn blocks_sent_to_peer(&self) -> Option<Range<u64>> {
        (self.in_log && matches!(self.peer, WriteStatus::InFlight | WriteStatus::Done))
            .then(|| blocks(&self.sectors))
    }

    /// Whether the peer was lost before it was known to have the write.
    pub(super) fn is_peer_lost(&self) -> bool {
        self.peer == WriteStatus::PeerLost
    }

    /// Records the loss of the peer. If the write was sent to the peer, returns the blocks that the peer may lack. `peer_was_primary`
    /// means that the peer's applications may have seen the write already.
    pub(super) fn record_peer_loss(&mut self, peer_was_primary: bool) -> Option<Range<u64>> {
        if self.peer == WriteStatus::Unused {
            return None;
        }
        // A write that the peer rejected is not on its disk.
        let may_be_on_peer = peer_was_primary && !self.conflict.is_some_and(|conflict| conflict.needs_retry);
        if self.peer != WriteStatus::PeerLost {
            self.acked_before_peer_loss = may_be_on_peer.then_some(self.peer == WriteStatus::Done);
        }
        // Under protocols A and B, even a completed write may not be on the peer's disk.
        (self.peer, self.epoch, self.conflict) = (WriteStatus::PeerLost, None, None);
        self.in_log.then(|| blocks(&self.sectors))
    }
}

impl ReplicatedVolume {
    pub(super) fn new_write(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        request: Request,
        parent: Option<usize>,
    ) {
        let (op, start) = (request.op, request.offset / SECTOR_BYTES);
        let sectors = start..start + request.len / SECTOR_BYTES;
        let edge = |sector: u64| (!sector.is_multiple_of(BLOCK_SECTORS)).then_some(sector / BLOCK_SECTORS);
        let write = ApplicationWrite {
            unchecked_edges: [edge(start), edge(sectors.end).filter(|last| Some(*last) != edge(start))],
            request: Some(request),
            op,
            sectors,
            parent,
            serial: self.ids.next_serial(),
            disk: WriteStatus::Unused,
            peer: WriteStatus::Unused,
            epoch: None,
            conflict: None,
            acked_before_peer_loss: None,
            overlaps_resync: false,
            in_log: false,
            sent_at: env.cx.now,
        };
        let key = self.operations.insert(VolumeOperation::Write(write));
        self.begin_write(env, key);
    }

    /// Starts a write, or resumes it after it waited for a new generation.
    pub(super) fn begin_write(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        if self.is_frozen() {
            return self.waiters.push(WaitReason::Resume, key);
        }
        while let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key)
            && let Some(block) = write.unchecked_edges.iter_mut().find_map(Option::take)
        {
            if self.has_checksums() && self.has_data() && block < self.sizes.device() / BLOCK_SECTORS {
                return self.verify_edge(env, block, key);
            }
        }
        if self.must_delay_write(env) {
            return self.waiters.push(WaitReason::Link, key);
        }
        self.schedule_new_generation();
        if !self.ensure_new_generation(env) {
            return self.waiters.push(WaitReason::Superblock, key);
        }
        let Some(VolumeOperation::Write(write)) = self.operations.get(key) else { return };
        let (blocks, sectors, in_log) = (blocks(&write.sectors), write.sectors.clone(), write.in_log);
        if self.displaced.queue_behind(key, &sectors) {
            return self.release_log_extents(key);
        }
        let uses_disk = self.has_disk();
        if let Some(disk) = self.disk.as_mut().filter(|_| !in_log && uses_disk) {
            match disk.metadata.begin_write(key as u64, &blocks) {
                Ok(BeginResult::Proceed) => self.record_in_log(key),
                Ok(BeginResult::Wait) => return self.waiters.add_log_waiter(),
                Err(_) => self.fail_disk(env),
            }
        }
        if self.lock_range_or_queue(key, sectors, RangeLockKind::Write) {
            self.send_write(env, key);
        }
    }

    /// Fails a write that holds no lock and no activity log extent yet.
    pub(super) fn refuse_write(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let Some(VolumeOperation::Write(write)) = self.operations.try_remove(key) else { return };
        let error = IoError::at(IoErrorKind::Medium, write.sectors.start * SECTOR_BYTES);
        self.complete_write(env, write, Err(error));
    }

    fn record_in_log(&mut self, key: usize) {
        if let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) {
            write.in_log = true;
        }
    }

    /// Detaches all writes from the activity log, which was removed with its disk. The next disk's log has no record of these writes.
    pub(super) fn detach_writes_from_log(&mut self) {
        for (_, operation) in &mut self.operations {
            if let VolumeOperation::Write(write) = operation {
                write.in_log = false;
            }
        }
    }

    /// Records that the writes in flight may have reached the peer while it was the resync source.
    pub(super) fn record_writes_during_resync(&mut self) {
        for (_, operation) in &mut self.operations {
            if let VolumeOperation::Write(write) = operation {
                write.overlaps_resync = true;
            }
        }
    }

    /// Whether a write was sent to the peer and has not been acknowledged.
    pub(super) fn is_write_unacked(&self, key: usize) -> bool {
        matches!(self.operations.get(key), Some(VolumeOperation::Write(write)) if write.peer == WriteStatus::InFlight)
    }

    /// Resumes the writes whose extents are now in the activity log. Returns whether there were any.
    pub(super) fn resume_granted_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut made_progress = false;
        while let Some(granted) = self.disk.as_mut().and_then(|d| d.metadata.next_granted()) {
            self.waiters.remove_log_waiter();
            made_progress = true;
            let key = granted.id as usize;
            if granted.result.is_err() {
                self.fail_disk(env);
            }
            if granted.result.is_ok() {
                self.record_in_log(key);
            }
            let Some(VolumeOperation::Write(write)) = self.operations.get(key) else { continue };
            let sectors = write.sectors.clone();
            if self.lock_range_or_queue(key, sectors, RangeLockKind::Write) {
                self.send_write(env, key);
            }
        }
        made_progress
    }

    /// Resumes the writes that were waiting for the activity log of a failed disk. They continue without a log.
    pub(super) fn resume_writes_without_log(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.unflushed.discard();
        while self.resume_granted_writes(env) {}
    }

    /// Submits a write to the local disk and to the peer. The write must hold its range lock.
    pub(super) fn send_write(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let frozen = self.is_frozen();
        let waits =
            self.must_delay_write(env) && !self.replicates_to_peer() || self.must_wait_for_resync_end(env);
        let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) else { return };
        let sectors = write.sectors.clone();
        if self.displaced.queue_behind(key, &sectors) {
            self.requeue_write(key, &sectors);
            return self.release_log_extents(key);
        }
        if frozen || waits {
            // The write keeps its activity log extents and is retried later.
            self.requeue_write(key, &sectors);
            return self.waiters.push(if frozen { WaitReason::Resume } else { WaitReason::Link }, key);
        }
        // The peer may have been lost since the write started.
        self.schedule_new_generation();
        if !self.ensure_new_generation(env) {
            self.requeue_write(key, &sectors);
            return self.waiters.push(WaitReason::Superblock, key);
        }
        let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) else { return };
        if !write.in_log && self.has_disk() {
            // When the write started, this node had no disk or a different one.
            self.requeue_write(key, &sectors);
            return self.begin_write(env, key);
        }
        self.displaced.remove(key);
        let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) else { return };
        let Some(request) = write.request.take() else { return };
        if matches!(write.op, Op::Write { .. }) && request.bufs.is_empty() {
            // The abandoned disk still holds the write's buffers.
            (write.request, write.disk) = (Some(request), WriteStatus::Failed);
            return self.finish_write(env, key);
        }
        let (op, serial) = (write.op, write.serial);
        self.overtake_repairs(&sectors);
        self.check_congestion(env);
        let replicates_to_peer = self.replicates_to_peer() && env.link.is_some();
        let is_peer_up_to_date = replicates_to_peer && self.state.peer_disk == DiskState::UpToDate;
        if self.state.disk != DiskState::UpToDate && !is_peer_up_to_date || self.refuses_unacked_write(env) {
            // The local disk is still waiting for its resync, which could overwrite this write.
            if let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) {
                (write.request, write.disk) = (Some(request), WriteStatus::Failed);
            }
            return self.finish_write(env, key);
        }
        let (mut peer, mut epoch) = (WriteStatus::Unused, None);
        if replicates_to_peer {
            (peer, epoch) = self.send_write_to_peer(env, &request, make_block_id(serial, key), op);
        } else {
            self.mark_unreplicated_write(env, &sectors);
        }
        let disk = if self.has_disk() { WriteStatus::InFlight } else { WriteStatus::Unused };
        if disk == WriteStatus::Unused && peer != WriteStatus::Unused {
            self.disk_lifecycle.record_missed_write();
        }
        let overlaps_resync = self.relies_on_peer_disk();
        let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) else { return };
        (write.disk, write.peer, write.epoch, write.conflict) = (disk, peer, epoch, None);
        (write.sent_at, write.overlaps_resync) = (env.cx.now, overlaps_resync);
        if disk == WriteStatus::InFlight {
            self.submit_disk_request(env, key, discard_to_zeroes(request));
        } else {
            write.request = Some(request);
            self.try_finish(env, key);
        }
    }

    /// Releases a write's range lock and resets its progress, so that it restarts later. Until it has the lock again, it must not
    /// be sent to the disk or to the peer.
    fn requeue_write(&mut self, key: usize, sectors: &Range<u64>) {
        if let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) {
            if write.has_begun() {
                self.displaced.add(key, sectors);
            }
            (write.disk, write.peer) = (WriteStatus::Unused, WriteStatus::Unused);
        }
        self.release_range(key, sectors);
    }

    /// Releases the activity log extents of a write that waits for an older write, because the older write may need the log slots.
    fn release_log_extents(&mut self, key: usize) {
        let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) else { return };
        if std::mem::take(&mut write.in_log)
            && let Some(disk) = &mut self.disk
        {
            disk.metadata.end_write(&blocks(&write.sectors));
        }
    }

    /// Sends a write to the peer.
    fn send_write_to_peer(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        request: &Request,
        id: BlockId,
        op: Op,
    ) -> (WriteStatus, Option<WriteEpoch>) {
        let start = request.offset / SECTOR_BYTES;
        let sectors = start..start + request.len / SECTOR_BYTES;
        let (seq, Some(extent)) = (self.ids.next_seq(), extent(&sectors)) else {
            return (WriteStatus::Failed, None);
        };
        let Some(link) = env.link.as_mut() else { return (WriteStatus::PeerLost, None) };
        link.last_progress_at.get_or_insert(env.cx.now);
        let data_bytes = if matches!(op, Op::Write { .. }) { request.len } else { 0 };
        let epoch = link.sent.write(data_bytes);
        let protocol = if self.relies_on_peer_disk() { Protocol::C } else { link.parameters.protocol };
        let (ack_flag, peer_status) = match protocol {
            Protocol::A => (DpFlags::NONE, WriteStatus::Done),
            Protocol::B => (DpFlags::SEND_RECEIVE_ACK, WriteStatus::InFlight),
            Protocol::C => (DpFlags::SEND_WRITE_ACK, WriteStatus::InFlight),
        };
        let has_zeroes = link.parameters.dialect.features.has(Features::WZEROES);
        let flags = ack_flag.with(DpFlags::SYNC, !self.batches_epochs(env));
        let range_write = |flags| RangeWrite { extent, id, seq, flags };
        match op {
            Op::Discard => self.send(env, DataPacket::Trim(range_write(flags | DpFlags::DISCARD))),
            Op::WriteZeroes { unmap } if has_zeroes => {
                let flags = (flags | DpFlags::ZEROES).with(DpFlags::DISCARD, unmap);
                self.send(env, DataPacket::Zeroes(range_write(flags)));
            }
            _ => {
                let payload = match op {
                    Op::Write { .. } => buffer_copy::copy(env.cx.pool, &request.bufs, 0, request.len),
                    _ => Bufs::from_iter([env.cx.pool.get_zeroed(request.len as usize)]),
                };
                let flags = flags.with(DpFlags::FUA, op == Op::Write { fua: true });
                self.send_with_payload(env, DataPacket::Data(DataHead { extent, id, seq, flags }), payload);
            }
        }
        (peer_status, Some(epoch))
    }

    /// Marks the blocks of a write that is not replicated as out of sync.
    fn mark_unreplicated_write(&mut self, env: &mut VolumeContext<'_, '_>, sectors: &Range<u64>) {
        if !self.has_disk() {
            return;
        }
        let set = self.disk.as_mut().map(|disk| disk.metadata.set(blocks(sectors)));
        if set.is_some_and(|result| result.is_err()) {
            self.fail_disk(env);
        }
        // The peer has already received this node's bitmap, or is receiving it. The resync after a resize exchanges no bitmaps.
        let is_starting = self.state.connection == Conn::StartingSyncS && super::sizes::is_plinth_peer(env);
        if (is_starting || matches!(self.state.connection, Conn::WFBitMapS | Conn::Ahead))
            && let Some(extent) = extent(sectors)
        {
            self.send(env, DataPacket::OutOfSync(extent));
        }
    }

    pub(super) fn write_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        mut request: Request,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) else {
            return request.abandon();
        };
        self.disk_timing.record(write.sent_at, env.cx.now);
        request.op = write.op;
        write.request = Some(request);
        write.disk = if result.is_ok() { WriteStatus::Done } else { WriteStatus::Failed };
        if result.is_err() {
            self.handle_data_io_error(env);
        }
        self.try_finish(env, key);
    }

    /// Finds the write to which an acknowledgement belongs.
    fn find_acked_write(&mut self, ack: &BlockAck) -> Option<(usize, &mut ApplicationWrite)> {
        let (serial, key) = split_block_id(ack.id);
        let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) else { return None };
        let is_match = write.serial == serial
            && write.peer == WriteStatus::InFlight
            && extent(&write.sectors) == Some(ack.extent);
        is_match.then_some((key, write))
    }

    /// Handles the peer's positive or negative acknowledgement of a write.
    pub fn write_acked(&mut self, env: &mut VolumeContext<'_, '_>, ack: &BlockAck, ok: bool) {
        let Some((key, write)) = self.find_acked_write(ack) else {
            return self.abort_on_protocol_error(
                env,
                format!("received an acknowledgement that matches no write: {ack:?}"),
            );
        };
        write.peer = if ok { WriteStatus::Done } else { WriteStatus::Failed };
        let (blocks, in_log, sent_at) = (blocks(&write.sectors), write.in_log, write.sent_at);
        self.peer_timing.record(sent_at, env.cx.now);
        if !ok && let Some(disk) = &mut self.disk {
            // The page is in memory if the activity log has the extent.
            let marked = disk.metadata.set(blocks);
            debug_assert!(marked.is_ok() || !in_log, "cannot mark a write as out of sync: {marked:?}");
        }
        self.try_finish(env, key);
    }

    /// Handles a conflict reply: the peer gave precedence to its own write to the same blocks.
    pub fn handle_write_superseded(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        ack: &BlockAck,
        needs_retry: bool,
    ) {
        let Some((key, write)) = self.find_acked_write(ack) else {
            return self.abort_on_protocol_error(
                env,
                format!("received a conflict reply that matches no write: {ack:?}"),
            );
        };
        write.peer = WriteStatus::Done;
        write.conflict = Some(ConflictOutcome { needs_retry, seq: ack.seq });
        if let (Some(epoch), Some(link)) = (write.epoch.take(), env.link.as_mut()) {
            link.sent.remove_rejected_write(epoch, link.parameters.policies.rules == ComparisonRules::Drbd);
        }
        self.try_finish(env, key);
    }

    /// Rechecks the writes that lost a conflict and are waiting for the peer's write to complete.
    pub(super) fn recheck_yielded_writes(&mut self, env: &mut VolumeContext<'_, '_>) {
        for key in self.waiters.take(WaitReason::PeerWrite) {
            self.try_finish(env, key);
        }
    }

    /// Whether the peer's write that won the conflict with `write` has completed locally.
    fn is_superseding_write_done(&self, write: &ApplicationWrite, conflict: ConflictOutcome) -> bool {
        let overlaps = |operation: &VolumeOperation| matches!(operation, VolumeOperation::PeerWrite(peer_write) if peer_write.overlaps(&write.sectors));
        self.peer_sequences.has_all_before(conflict.seq)
            && !self.operations.iter().any(|(_, operation)| overlaps(operation))
    }

    /// Given that a write failed on a Plinth peer, whether both disks still count as up to date.
    fn is_peer_error_unreported(&self, env: &VolumeContext<'_, '_>) -> bool {
        self.has_data() && self.has_up_to_date_peer() && super::sizes::is_plinth_peer(env)
    }

    /// Finishes the writes that failed on the peer, once it is known which disk stays up to date. Returns whether there were any.
    pub(super) fn resume_writes_failed_on_peer(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.is_peer_error_unreported(env) {
            return false;
        }
        let mut made_progress = false;
        for key in self.waiters.take(WaitReason::PeerState) {
            // After a connection loss, `continue_standalone` handles the write.
            if matches!(self.operations.get(key), Some(VolumeOperation::Write(write)) if write.has_failed_only_on_peer())
            {
                self.finish_write(env, key);
                made_progress = true;
            }
        }
        made_progress
    }

    pub(super) fn try_finish(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let Some(VolumeOperation::Write(write)) = self.operations.get(key) else { return };
        if write.disk == WriteStatus::InFlight || write.peer == WriteStatus::InFlight {
            return;
        }
        // The error reply can overtake the packet that says whether the peer has detached its disk or has become a resync source.
        // A peer that was the source already may send no such packet, so the write fails without waiting.
        if write.has_failed_only_on_peer()
            && self.is_peer_error_unreported(env)
            && (!write.overlaps_resync || self.admin.unreported_grants().detach)
        {
            // The peer's writes precede that packet, so they must not wait for this one.
            self.ranges.change(RangeLockToken(key as u64), write.sectors.start, RangeLockKind::Yielding);
            return self.waiters.push(WaitReason::PeerState, key);
        }
        // If the peer has lost its disk, only the order of writes on the local disk matters.
        let peer_has_disk = self.state.peer_disk >= DiskState::Inconsistent;
        if let Some(conflict) = write.conflict.filter(|_| peer_has_disk) {
            let start = write.sectors.start;
            if !self.is_superseding_write_done(write, conflict) {
                // Yield the range lock only now: while this write was in flight on the disk, it could have overwritten the peer's
                // write.
                self.ranges.change(RangeLockToken(key as u64), start, RangeLockKind::Yielding);
                return self.waiters.push(WaitReason::PeerWrite, key);
            }
            if conflict.needs_retry {
                self.ranges.change(RangeLockToken(key as u64), start, RangeLockKind::Write);
                return self.send_write(env, key);
            }
        }
        if write.peer == WriteStatus::PeerLost {
            if self.is_frozen() {
                return self.waiters.push(WaitReason::Resume, key);
            }
            if self.state.disk != DiskState::UpToDate || write.disk == WriteStatus::Unused {
                // Either the next resync would undo the write on the local disk, or there was no local disk. Send the write to the
                // node that has up-to-date data, or fail it.
                return match write.acked_before_peer_loss {
                    None => self.resend_write(env, key, &write.sectors.clone()),
                    Some(was_acked) => self.finish_without_resend(env, key, was_acked),
                };
            }
            if !self.ensure_new_generation(env) {
                return self.waiters.push(WaitReason::Superblock, key);
            }
        }
        self.finish_write(env, key);
    }

    /// Sends a write again after a connection loss. If it has yielded its range, it must lock that again for conflicts to be detected.
    fn resend_write(&mut self, env: &mut VolumeContext<'_, '_>, key: usize, sectors: &Range<u64>) {
        if self.ranges.holders(sectors).any(|(_, _, kind)| kind == RangeLockKind::Yielding) {
            self.requeue_write(key, sectors);
            return self.begin_write(env, key);
        }
        self.send_write(env, key);
    }

    /// Finishes a write that must not be resent. The peer's applications may have read its data and written newer data, which a resend
    /// would overwrite.
    fn finish_without_resend(&mut self, env: &mut VolumeContext<'_, '_>, key: usize, was_acked: bool) {
        let is_crashed_primary =
            self.handshake.peer_uuids().is_none_or(|uuids| uuids.flags.has(UuidFlags::CRASHED_PRIMARY));
        let is_on_peer = was_acked && self.state.peer_disk == DiskState::UpToDate && !is_crashed_primary;
        if let Some(VolumeOperation::Write(write)) = self.operations.get_mut(key) {
            (write.disk, write.peer) =
                (WriteStatus::Unused, if is_on_peer { WriteStatus::Done } else { WriteStatus::Failed });
        }
        self.finish_write(env, key);
    }

    fn finish_write(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let Some(VolumeOperation::Write(write)) = self.operations.try_remove(key) else { return };
        self.release_range(key, &write.sectors);
        self.displaced.remove(key);
        if (write.disk, write.peer) == (WriteStatus::Failed, WriteStatus::Done)
            && self.has_data()
            && self.has_up_to_date_peer()
        {
            // The peer's resync has ended since the error.
            self.fail_disk(env);
        }
        // If the local disk is the only up-to-date one, it stays attached despite errors and serves later reads. A write that reached
        // only the peer then counts as failed.
        let failed_disk_stays_attached = write.disk == WriteStatus::Failed && self.has_data();
        if failed_disk_stays_attached && let Some(disk) = &mut self.disk {
            // The page is in memory if the activity log has the extent.
            let marked = disk.metadata.set(blocks(&write.sectors));
            debug_assert!(marked.is_ok() || !write.in_log, "cannot mark a write as out of sync: {marked:?}");
            self.report_failed_write(env, &write.sectors);
        }
        // With `on-io-error pass_on`, a DRBD resync source stays up to date after an error too.
        let peer_may_stay_up_to_date =
            self.is_peer_error_unreported(env) || write.overlaps_resync && self.has_up_to_date_peer();
        // A write that reached only the local disk also counts as failed if the peer's data may still replace it.
        let may_be_overwritten =
            write.peer == WriteStatus::Failed && (!self.has_data() || peer_may_stay_up_to_date);
        let ok = write.disk == WriteStatus::Done && !may_be_overwritten
            || write.peer == WriteStatus::Done && !failed_disk_stays_attached;
        let result = if ok {
            Ok(())
        } else {
            Err(IoError::at(IoErrorKind::Medium, write.sectors.start * SECTOR_BYTES))
        };
        if write.in_log
            && let Some(disk) = &self.disk
        {
            self.unflushed.push(blocks(&write.sectors), write.epoch, disk.attachment.volatile_cache);
        }
        let batches = self.batches_epochs(env);
        if let (Some(epoch), Some(link)) = (write.epoch, env.link.as_mut())
            && !(batches && link.sent.extend_batch(epoch, env.cx.now))
        {
            env.actions.extend(link.sent.record_completion(epoch).map(EngineAction::barrier));
        }
        self.complete_write(env, write, result);
    }

    fn complete_write(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        write: ApplicationWrite,
        result: Result<(), IoError>,
    ) {
        let Some(request) = write.request else { return };
        match write.parent {
            None => finish(env, request, result),
            Some(parent) => {
                self.part_done(env, parent, result);
            }
        }
    }
}

/// Turns a discard into zeroing, because blocks that read differently on the two nodes would never compare equal.
fn discard_to_zeroes(mut request: Request) -> Request {
    if request.op == Op::Discard {
        request.op = Op::WriteZeroes { unmap: true };
    }
    request
}
