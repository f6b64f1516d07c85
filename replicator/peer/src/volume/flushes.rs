//! Application flushes, which make all completed writes durable on both nodes.
//!
//! An initiator may write through one primary and flush through the other. A peer flushes its whole disk for a barrier, but only if the
//! epoch has a write. The flush therefore adds an empty write, if the peer accepts one.

use block::{IoError, IoErrorKind, Request};
use replicator_wire::packet::DataHead;
use replicator_wire::{BlockId, DataPacket, DpFlags, Extent, Protocol, Role};

use super::submit::finish;
use super::{ReplicatedVolume, VolumeContext, VolumeOperation, WaitReason};
use crate::api::EngineAction;
use crate::epochs::WriteEpoch;

/// No operation has this key.
pub(crate) const EMPTY_WRITE_ID: BlockId = BlockId::from_u64(1 << 30);

/// DRBD disconnects on an empty write before 8.3.14 (protocol version 97), and before 8.4.2 (version 101).
fn accepts_empty_writes(env: &VolumeContext<'_, '_>) -> bool {
    super::sizes::is_plinth_peer(env)
        || env
            .link
            .as_ref()
            .is_some_and(|link| matches!(link.parameters.dialect.version.get(), 97..=99 | 101..))
}

/// Why a flush does not cover the peer's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerFailure {
    ConnectionLost,
    DiskError,
}

/// An application's flush.
#[derive(Debug)]
pub(super) struct ApplicationFlush {
    request: Option<Request>,
    /// The number of completed writes that the flush covers.
    covers: u64,
    /// The epoch that must be durable on the peer.
    epoch: Option<WriteEpoch>,
    /// The protocol lets the flush complete without the peer, provided that the local disk stays up to date.
    skips_peer: bool,
    peer_failure: Option<PeerFailure>,
    /// The peer may have received the flush as a resync source, whose disk can stay up to date after an error.
    overlaps_resync: bool,
    /// The number of the peer's writes that the flush covers here.
    peer_writes: u64,
    /// `epoch` covers all of those on the peer's disk too. On a primary, some may still have been in flight.
    covers_peer_disk: bool,
}

impl ApplicationFlush {
    pub(super) fn into_request(self) -> Option<Request> {
        self.request
    }

    /// Records that the peer was lost and may lack some writes.
    pub(super) fn record_peer_loss(&mut self) {
        if self.epoch.take().is_some() {
            self.peer_failure.get_or_insert(PeerFailure::ConnectionLost);
        }
    }
}

impl ReplicatedVolume {
    pub(super) fn new_flush(&mut self, env: &mut VolumeContext<'_, '_>, request: Request) {
        // Protocols A and B wait for the peer's disk only if the peer may consider it the only valid copy.
        let skips_peer = !self.relies_on_peer_disk()
            && env.link.as_ref().is_some_and(|link| link.parameters.protocol != Protocol::C);
        let is_peer_primary = self.state.peer == Role::Primary;
        // No barrier covers the peer's own writes, or what a node without data wrote on an earlier connection.
        let needs_barrier =
            (is_peer_primary || self.relies_on_peer_disk() || self.shared_flushes.needs_peer_flush())
                && env.link.is_some()
                && !skips_peer
                && self.replicates_to_peer();
        let forces_barrier = needs_barrier && accepts_empty_writes(env);
        if forces_barrier {
            self.send_empty_write(env);
        } else if needs_barrier
            && !self.has_data()
            && (is_peer_primary || env.link.as_ref().is_some_and(|link| link.sent.is_unused()))
        {
            // The peer's writes, or those of an earlier connection, may not be durable on any up-to-date disk.
            return finish(env, request, Err(IoErrorKind::Medium.into()));
        }
        let epoch = env.link.as_ref().filter(|_| !skips_peer).and_then(|l| l.sent.newest());
        env.actions.extend(env.link.as_mut().and_then(|l| l.sent.close()).map(EngineAction::barrier));
        let flush = ApplicationFlush {
            request: None,
            covers: self.unflushed.completed_count(),
            epoch,
            skips_peer,
            peer_failure: None,
            overlaps_resync: self.relies_on_peer_disk(),
            peer_writes: self.shared_flushes.peer_writes(),
            covers_peer_disk: forces_barrier && !is_peer_primary,
        };
        let key = self.operations.insert(VolumeOperation::Flush(flush));
        if self.has_disk() {
            return self.submit_disk_request(env, key, request);
        }
        self.flush_done(env, key, request, Ok(()));
    }

    fn send_empty_write(&mut self, env: &mut VolumeContext<'_, '_>) {
        let (Some(link), Some(extent)) = (env.link.as_mut(), Extent::new(0, 0)) else { return };
        link.last_progress_at.get_or_insert(env.cx.now);
        link.sent.empty_write();
        let (seq, flags) = (self.ids.next_seq(), DpFlags::FLUSH | DpFlags::SYNC | DpFlags::SEND_WRITE_ACK);
        self.send(env, DataPacket::Data(DataHead { extent, id: EMPTY_WRITE_ID, seq, flags }));
    }

    pub(super) fn flush_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        request: Request,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::Flush(flush)) = self.operations.get_mut(key) else {
            return request.abandon();
        };
        flush.request = Some(request);
        match result {
            Ok(()) => {
                self.unflushed.record_flush(flush.covers);
                self.shared_flushes.record_local_flush(flush.peer_writes);
            }
            Err(_) => self.fail_disk(env),
        }
        self.try_complete_flush(env, key);
    }

    /// DRBD acknowledges the barrier even if its disk has failed. Plinth delays that until this node knows the new state.
    pub fn handle_empty_write_failure(&mut self, env: &VolumeContext<'_, '_>) {
        if super::sizes::is_plinth_peer(env) {
            return;
        }
        for (_, operation) in &mut self.operations {
            if let VolumeOperation::Flush(flush) = operation {
                flush.peer_failure = Some(PeerFailure::DiskError);
            }
        }
    }

    /// Rechecks the waiting flushes after the peer has acknowledged more epochs.
    pub(super) fn recheck_flushes(&mut self, env: &mut VolumeContext<'_, '_>) {
        for key in self.waiters.take(WaitReason::PeerEpoch) {
            self.try_complete_flush(env, key);
        }
    }

    pub(super) fn try_complete_flush(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let Some(VolumeOperation::Flush(flush)) = self.operations.get(key) else { return };
        if flush.request.is_none() {
            return;
        }
        let durable = |epoch| env.link.as_ref().is_some_and(|l| l.sent.is_durable(epoch));
        if flush.epoch.is_some_and(|epoch| !durable(epoch)) {
            return self.waiters.push(WaitReason::PeerEpoch, key);
        }
        if flush.covers_peer_disk && flush.peer_failure.is_none() {
            self.shared_flushes.record_peer_flush(flush.peer_writes);
        }
        // If the valid data is elsewhere, the next resync overwrites this node's copy, even if it was flushed.
        let has_valid_copy = if flush.peer_failure == Some(PeerFailure::DiskError) {
            self.has_data() && !(flush.overlaps_resync && self.has_up_to_date_peer())
        } else {
            self.has_data() || self.replicates_to_peer() && !self.refuses_unacked_write(env)
        };
        let must_repeat = (flush.skips_peer || flush.peer_failure.is_some())
            && self.relies_on_peer_disk()
            && has_valid_copy;
        if flush.peer_failure.is_some() || !self.replicates_to_peer() {
            // The data is durable only on this disk, so the disk must record a new generation before the flush completes.
            if self.is_frozen() {
                return self.waiters.push(WaitReason::Resume, key);
            }
            if self.state.role == Role::Primary && self.shared_flushes.needs_peer_flush() {
                self.schedule_new_generation();
            }
            if !self.ensure_new_generation(env) {
                return self.waiters.push(WaitReason::Superblock, key);
            }
        }
        if let Some(VolumeOperation::Flush(ApplicationFlush { request: Some(request), .. })) =
            self.operations.try_remove(key)
        {
            if must_repeat {
                // The peer has the only valid copy, and has not confirmed the flush.
                return self.new_flush(env, request);
            }
            finish(env, request, if has_valid_copy { Ok(()) } else { Err(IoErrorKind::Medium.into()) });
        }
    }

    /// Handles an epoch that has become durable on the peer.
    pub fn handle_peer_epoch_durable(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.recheck_flushes(env);
        self.advance(env);
    }
}
