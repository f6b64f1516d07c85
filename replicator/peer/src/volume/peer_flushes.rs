//! Flushes of this node's writes at the peer's request.
//!
//! A barrier covers only its sender's writes, but an initiator may write through one primary and flush through the other. The request is a
//! read with a marked ID, which earlier releases answer without a flush. The reply is on the data socket, so that it follows the STATE
//! packet if the disk fails.

use block::{Bufs, IoError, Request};
use replicator_wire::packet::{BlockRequest, DataHead};
use replicator_wire::{BlockId, DataPacket, DpFlags, Seq};

use super::submit::split_block_id;
use super::{ReplicatedVolume, VolumeContext, VolumeOperation};

/// Set in the key of a flush request's ID.
pub(super) const FLUSH_KEY: usize = 1 << 30;

pub(crate) fn is_flush_id(id: BlockId) -> bool {
    split_block_id(id).1 & FLUSH_KEY != 0
}

#[derive(Debug)]
pub(super) struct PeerFlush {
    /// `None` once the connection on which it arrived is gone.
    pub request: Option<BlockRequest>,
    covers: u64,
}

impl ReplicatedVolume {
    pub(super) fn handle_flush_request(&mut self, env: &mut VolumeContext<'_, '_>, request: BlockRequest) {
        // No barrier covers what a peer without data of its own wrote on an earlier connection.
        let has_peer_writes = !self.has_up_to_date_peer() && self.shared_flushes.has_volatile_peer_writes();
        if !self.has_disk() || !(has_peer_writes || self.unflushed.has_volatile_writes()) {
            return self.send_flush_reply(env, request);
        }
        self.shared_flushes.begin_serving();
        let flush = PeerFlush { request: Some(request), covers: self.unflushed.completed_count() };
        let key = self.operations.insert(VolumeOperation::PeerFlush(flush));
        self.submit_disk_request(env, key, Request::flush());
    }

    pub(super) fn peer_flush_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::PeerFlush(flush)) = self.operations.try_remove(key) else { return };
        self.shared_flushes.end_serving();
        match result {
            Ok(()) => self.unflushed.record_flush(flush.covers),
            Err(_) => self.fail_disk(env),
        }
        if let Some(request) = flush.request {
            self.send_flush_reply(env, request);
        }
    }

    fn send_flush_reply(&self, env: &mut VolumeContext<'_, '_>, BlockRequest { extent, id }: BlockRequest) {
        let zeroes = Bufs::from_iter([env.cx.pool.get_zeroed(extent.bytes() as usize)]);
        let head = DataHead { extent, id, seq: Seq(0), flags: DpFlags::NONE };
        self.send_with_payload(env, DataPacket::DataReply(head), zeroes);
    }
}
