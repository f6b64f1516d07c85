//! Application flushes, which make all completed writes durable on both nodes.

use block::{IoError, IoErrorKind, Request};
use replicator_wire::packet::BlockRequest;
use replicator_wire::{BlockId, DataPacket, Extent, Protocol, Role};

use super::peer_flushes::FLUSH_KEY;
use super::submit::{finish, make_block_id, split_block_id};
use super::{ReplicatedVolume, VolumeContext, VolumeOperation, WaitReason};
use crate::api::EngineAction;
use crate::epochs::WriteEpoch;
use crate::link::LinkState;

/// An application's flush.
#[derive(Debug)]
pub(super) struct ApplicationFlush {
    request: Option<Request>,
    /// The number of completed writes that the flush covers.
    covers: u64,
    /// The epoch that must be durable on the peer.
    epoch: Option<WriteEpoch>,
    is_peer_lost: bool,
    /// The number of the peer's writes that the flush covers here.
    peer_writes: u64,
    /// The peer was primary, so some of those writes may not have completed on its own disk.
    was_peer_primary: bool,
    /// The unanswered request for the peer to flush its own writes.
    peer_request: Option<BlockId>,
}

impl ApplicationFlush {
    pub(super) fn into_request(self) -> Option<Request> {
        self.request
    }

    /// Records that the peer was lost and may lack some writes.
    pub(super) fn record_peer_loss(&mut self) {
        self.is_peer_lost |= self.epoch.take().is_some() | self.peer_request.take().is_some();
    }

    pub(super) fn waits_for_peer(&self) -> bool {
        self.peer_request.is_some()
    }
}

impl ReplicatedVolume {
    pub(super) fn new_flush(&mut self, env: &mut VolumeContext<'_, '_>, request: Request) {
        // Protocols A and B do not wait for the peer's disk.
        let waits_for_peer = |link: &&LinkState| link.parameters.protocol == Protocol::C;
        let epoch = env.link.as_ref().filter(waits_for_peer).and_then(|l| l.sent.newest());
        env.actions.extend(env.link.as_mut().and_then(|l| l.sent.close()).map(EngineAction::barrier));
        let was_peer_primary = self.state.peer == Role::Primary;
        let asks_peer = (was_peer_primary || !self.has_data() || self.shared_flushes.needs_peer_flush())
            && env.link.as_ref().filter(waits_for_peer).is_some()
            && super::sizes::is_plinth_peer(env)
            && self.replicates_to_peer();
        let peer_request = Extent::new(0, 4096).filter(|_| asks_peer).map(|extent| {
            let id = make_block_id(self.ids.next_serial(), self.operations.vacant_key() | FLUSH_KEY);
            self.send(env, DataPacket::DataRequest(BlockRequest { extent, id }));
            env.link.as_mut().map(|link| link.last_progress_at.get_or_insert(env.cx.now));
            id
        });
        let flush = ApplicationFlush {
            request: None,
            covers: self.unflushed.completed_count(),
            epoch,
            is_peer_lost: false,
            peer_writes: self.shared_flushes.peer_writes(),
            was_peer_primary,
            peer_request,
        };
        let key = self.operations.insert(VolumeOperation::Flush(flush));
        if self.has_disk() {
            return self.submit_disk_request(env, key, request);
        }
        self.flush_done(env, key, request, Ok(()));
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

    /// Handles the peer's confirmation that its own writes are durable.
    pub fn handle_flush_reply(&mut self, env: &mut VolumeContext<'_, '_>, id: BlockId) {
        let key = split_block_id(id).1 & !FLUSH_KEY;
        match self.operations.get_mut(key) {
            Some(VolumeOperation::Flush(flush)) if flush.peer_request == Some(id) => {
                flush.peer_request = None;
                if !flush.was_peer_primary {
                    self.shared_flushes.record_peer_flush(flush.peer_writes);
                }
                self.try_complete_flush(env, key);
            }
            _ => self.abort_on_protocol_error(
                env,
                "received a reply to a flush that was not requested".to_owned(),
            ),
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
        if flush.request.is_none() || flush.waits_for_peer() {
            return;
        }
        let durable = |epoch| env.link.as_ref().is_some_and(|l| l.sent.is_durable(epoch));
        if !flush.is_peer_lost && flush.epoch.is_some_and(|epoch| !durable(epoch)) {
            return self.waiters.push(WaitReason::PeerEpoch, key);
        }
        // If the valid data is elsewhere, the next resync overwrites this node's copy, even if it was flushed.
        let has_valid_copy = self.has_data() || self.replicates_to_peer();
        let must_repeat = flush.is_peer_lost && !self.has_data() && has_valid_copy;
        if flush.is_peer_lost || !self.replicates_to_peer() {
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
                // The peer has the only valid copy, and has reconnected without confirming the flush.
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
