//! Serves the blocks that the peer requests, for a resync from this node or for a verify that the peer started.
//!
//! Local writes to these blocks wait from the read until the peer's acknowledgement.

use std::ops::Range;

use block::{Bufs, IoError, IoErrorKind, Request};
use replicator_ondisk::Bitmap;
use replicator_ondisk::bitmap::BitmapError;
use replicator_wire::packet::{BlockAck, BlockRequest, DataHead, OvResult};
use replicator_wire::{
    Algorithm, BlockId, ConnectionState as Conn, DataPacket, Digest, DiskState, DpFlags, Extent, MetaPacket,
    ReplicaState, Seq,
};

use super::sizes::is_plinth_peer;
use super::{BLOCK_BYTES, ReplicatedVolume, VolumeContext, VolumeOperation, blocks, sectors, whole_blocks};
use crate::api::VolumeEvent;
use crate::buffer_copy;
use crate::range_locks::RangeLockKind;

/// What the peer requests for a range of blocks.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SourceRequestKind {
    Data,
    /// The data, or a short reply if it is all zeroes.
    ThinData,
    /// The data, unless it has this digest.
    Newer(Digest),
    /// The digest.
    Digest,
}

/// A block request from the peer.
#[derive(Debug)]
pub(super) struct SourceRequest {
    extent: Extent,
    id: BlockId,
    kind: SourceRequestKind,
    /// The request counts toward the bytes being served.
    is_started: bool,
    /// The disk is reading the blocks.
    is_submitted: bool,
    /// The blocks differ from their checksums, but a crash may explain that.
    is_in_doubt: bool,
    /// False once the connection is gone.
    is_connected: bool,
    /// The number of bitmap pages that are pinned so that this request's bits can be cleared.
    pinned_pages: u32,
}

impl ReplicatedVolume {
    /// Starts the resync from this node after the bitmap exchange, once the target's new generation is on stable storage here.
    /// Otherwise, after a power failure only the target would know that generation, and the nodes would consider their data
    /// unrelated. Returns whether the resync has started.
    pub(super) fn start_sync_source(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let Some(uuid) = self.exchange.unsent_sync_uuid() else {
            let uuid = self.record_source_sync_start(env);
            self.exchange.set_unsent_sync_uuid(Some(uuid));
            return false;
        };
        if self.is_superblock_pending() {
            return false;
        }
        self.exchange.set_unsent_sync_uuid(None);
        self.resync_end.discard_target_report();
        self.source_requests.set_stale_digests(false);
        let peer_disk = DiskState::Inconsistent;
        self.change_state(env, ReplicaState { connection: Conn::SyncSource, peer_disk, ..self.state });
        self.send(env, DataPacket::SyncUuid(uuid));
        let blocks = self.out_of_sync().unwrap_or_default();
        self.notify(env, VolumeEvent::ResyncStarted { blocks });
        true
    }

    /// Tells the resync target that a write failed on this disk. It would otherwise finish with data that this disk does not have.
    pub(super) fn report_failed_write(&mut self, env: &mut VolumeContext<'_, '_>, sectors: &Range<u64>) {
        self.source_requests.set_stale_digests(true);
        if matches!(self.state.connection, Conn::SyncSource | Conn::PausedSyncS)
            && env.link.as_ref().is_some_and(|link| link.parameters.dialect.has_out_of_sync())
            && let Some(extent) = super::extent(sectors)
        {
            self.send(env, DataPacket::OutOfSync(extent));
        }
    }

    /// Handles a block request from the peer.
    pub fn handle_source_request(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        block_request: BlockRequest,
        kind: SourceRequestKind,
    ) {
        let range = sectors(block_request.extent);
        if range.is_empty() || range.end > self.sizes.device() {
            return self.abort_on_protocol_error(
                env,
                format!("the peer requested blocks beyond the end of the device: {:?}", block_request.extent),
            );
        }
        if matches!(kind, SourceRequestKind::Digest)
            && let Some(verify) = &mut self.verify
        {
            verify.track_peer_request(&blocks(&range));
        }
        if self.state.connection == Conn::Ahead {
            return self.send_resync_cancel(env, block_request.extent, block_request.id);
        }
        let source_request = SourceRequest {
            extent: block_request.extent,
            id: block_request.id,
            kind,
            is_started: false,
            is_submitted: false,
            is_in_doubt: false,
            is_connected: true,
            pinned_pages: 0,
        };
        let key = self.operations.insert(VolumeOperation::Serve(source_request));
        self.source_requests.add();
        if self.lock_range_or_queue(key, range, RangeLockKind::Resync) {
            self.start_serving(env, key);
        }
        self.advance(env);
    }

    pub(super) fn start_serving(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let competing = self.competing_io(env.cx.now);
        let Some(VolumeOperation::Serve(source_request)) = self.operations.get_mut(key) else { return };
        let (offset, len) = (source_request.extent.sector().byte(), source_request.extent.bytes() as usize);
        if !self.source_requests.start_or_queue(key, source_request.extent, competing) {
            return;
        }
        (source_request.is_started, source_request.is_submitted) = (true, true);
        let request = Request::read(offset, Bufs::from_iter([env.cx.pool.get(len)]));
        let is_copied = !matches!(source_request.kind, SourceRequestKind::Digest);
        if is_copied && self.has_disk() && is_plinth_peer(env) && (len as u64).is_multiple_of(BLOCK_BYTES) {
            return self.submit_checked(env, key, checksums::Access::Strict, request);
        }
        if self.has_disk() {
            return self.submit_disk_request(env, key, request);
        }
        self.source_read_done(env, key, request, Err(IoErrorKind::Gone.into()));
    }

    /// Finishes a request and starts the next waiting ones.
    fn finish_serving(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        self.remove_served_request(key);
        let competing = self.competing_io(env.cx.now);
        while let Some(next) = self.source_requests.first_waiting() {
            let bytes = match self.operations.get(next) {
                Some(VolumeOperation::Serve(source_request)) => u64::from(source_request.extent.bytes()),
                _ => 0,
            };
            if !self.source_requests.has_credit(bytes, competing) {
                return;
            }
            self.source_requests.pop_waiting();
            self.start_serving(env, next);
        }
    }

    fn remove_served_request(&mut self, key: usize) {
        let Some(VolumeOperation::Serve(source_request)) = self.operations.try_remove(key) else { return };
        self.source_requests.remove(source_request.extent, source_request.is_started);
        self.release_range(key, &sectors(source_request.extent));
    }

    pub(super) fn source_read_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        request: Request,
        result: Result<(), IoError>,
    ) {
        let may_be_in_doubt =
            self.has_disk() && is_plinth_peer(env) && result.as_ref().is_err_and(checksums::is_mismatch);
        let Some(VolumeOperation::Serve(source_request)) = self.operations.get_mut(key) else { return };
        if may_be_in_doubt && !std::mem::replace(&mut source_request.is_in_doubt, true) {
            return self.submit_disk_request(env, key, request);
        }
        let is_in_doubt = source_request.is_in_doubt;
        source_request.is_submitted = false;
        let (extent, id, kind) = (source_request.extent, source_request.id, source_request.kind);
        if !source_request.is_connected {
            return self.remove_served_request(key);
        }
        if self.state.connection == Conn::Ahead {
            self.remove_served_request(key);
            return self.send_resync_cancel(env, extent, id);
        }
        if let Err(error) = result {
            self.finish_serving(env, key);
            let seq = self.ids.next_seq();
            self.send_meta(env, MetaPacket::NegRsDreply(BlockAck { extent, id, seq }));
            // The scrubber repairs damaged blocks, and a resync asks for them again.
            if !self.is_repairable(&error) {
                self.handle_sync_read_error(env);
            }
            return;
        }
        let parameters = env.link.as_ref().map(|link| link.parameters);
        let digest = |algorithm: Option<Algorithm>| algorithm.map(|a| buffer_copy::digest(a, &request.bufs));
        match kind {
            SourceRequestKind::ThinData if !is_in_doubt && buffer_copy::is_zero(&request.bufs) => {
                return self.send(env, DataPacket::RsDeallocated(extent));
            }
            SourceRequestKind::Newer(other)
                if !self.source_requests.has_stale_digests()
                    && digest(parameters.and_then(|a| a.csums)) == Some(other) =>
            {
                let seq = self.ids.next_seq();
                self.send_meta(env, MetaPacket::RsIsInSync(BlockAck { extent, id, seq }));
                // No acknowledgement follows. The peer keeps its own bit until the block is durable there.
                self.source_requests.acknowledge(key);
                return self.advance(env);
            }
            SourceRequestKind::Digest => {
                let Some(digest) = digest(parameters.and_then(|a| a.verify)) else {
                    return self.abort_on_protocol_error(
                        env,
                        "the peer requested a verify, but no verify-alg is configured".to_owned(),
                    );
                };
                let mut payload = env.cx.pool.get(digest.len());
                payload.copy_from_slice(&digest);
                let block_request = BlockRequest { extent, id };
                return self.send_with_payload(
                    env,
                    DataPacket::OvReply(block_request),
                    Bufs::from_iter([payload]),
                );
            }
            SourceRequestKind::Data | SourceRequestKind::ThinData | SourceRequestKind::Newer(_) => {}
        }
        let head =
            DataHead { extent, id, seq: Seq(0), flags: DpFlags::NONE.with(DpFlags::IN_DOUBT, is_in_doubt) };
        self.send_with_payload(env, DataPacket::RsDataReply(head), request.bufs);
    }

    /// Finds the served request to which a reply belongs.
    fn find_served_request(
        &self,
        extent: Extent,
        matches_reply: impl Fn(&SourceRequest) -> bool,
    ) -> Option<usize> {
        let key = self.source_requests.find(extent)?;
        match self.operations.get(key) {
            Some(VolumeOperation::Serve(s)) if s.extent == extent && !s.is_submitted && matches_reply(s) => {
                Some(key)
            }
            _ => None,
        }
    }

    /// Handles the acknowledgement that resync blocks are durable on the peer.
    pub fn resync_acked(&mut self, env: &mut VolumeContext<'_, '_>, ack: &BlockAck) {
        let matches_reply =
            |s: &SourceRequest| s.id == ack.id && !matches!(s.kind, SourceRequestKind::Digest);
        match self
            .find_served_request(ack.extent, matches_reply)
            .filter(|key| !self.source_requests.is_acknowledged(*key))
        {
            Some(key) => self.source_requests.acknowledge(key),
            None => {
                return self.handle_unexpected_reply(
                    env,
                    format!("received RS_WRITE_ACK that matches no resync request: {ack:?}"),
                );
            }
        }
        self.advance(env);
    }

    /// Handles the result of the peer's digest comparison.
    pub fn handle_verify_result(&mut self, env: &mut VolumeContext<'_, '_>, result: &OvResult) {
        match self.find_served_request(result.extent, |s| matches!(s.kind, SourceRequestKind::Digest)) {
            Some(key) => self.finish_serving(env, key),
            None => {
                return self.handle_unexpected_reply(
                    env,
                    format!("received OV_RESULT that matches no verify request: {result:?}"),
                );
            }
        }
        self.record_comparison(env, blocks(&sectors(result.extent)), result.equal);
        self.advance(env);
    }

    /// Clears the bits of acknowledged blocks, once their pages are loaded.
    pub(super) fn clear_acked_source_blocks(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let size = self.sizes.device();
        let mut made_progress = false;
        for key in self.source_requests.take_acknowledged() {
            let (Some(VolumeOperation::Serve(source_request)), Some(disk)) =
                (self.operations.get_mut(key), &mut self.disk)
            else {
                continue;
            };
            let (extent, pages) = (source_request.extent, pages(source_request.extent));
            let bitmap = disk.metadata.bitmap();
            while pages.start + source_request.pinned_pages < pages.end {
                match bitmap.pin(pages.start + source_request.pinned_pages) {
                    Ok(_) => source_request.pinned_pages += 1,
                    Err(BitmapError::CacheFull) => break,
                    // The disk is failing, which ends all served requests.
                    Err(_) => return made_progress,
                }
            }
            if pages.start + source_request.pinned_pages < pages.end
                || !pages.clone().all(|page| bitmap.is_ready(page))
            {
                self.source_requests.acknowledge(key);
                continue;
            }
            let _ = bitmap.clear(whole_blocks(&sectors(extent), size));
            pages.for_each(|page| bitmap.release(page));
            self.finish_serving(env, key);
            made_progress = true;
        }
        if !(made_progress || self.resync_end.has_target_report())
            || self.state.connection != Conn::SyncSource
            || !self.source_requests.is_empty()
            || !self.marks.is_empty()
            || !self.unused.is_idle()
        {
            return made_progress;
        }
        match self.out_of_sync() {
            // This node could otherwise give up its own disk for one that still counts as inconsistent.
            Some(0) if super::sizes::is_plinth_peer(env) && !self.resync_end.has_target_report() => {}
            Some(0) => self.end_resync(env),
            Some(_) if self.resync_end.has_target_report() => {
                // The peer does not know of all out-of-sync blocks, so exchange the bitmaps again.
                self.exchange.restart();
                self.send_uuids(env);
                self.change_state(env, ReplicaState { connection: Conn::WFBitMapS, ..self.state });
            }
            _ => return made_progress,
        }
        true
    }

    /// Cancels the requests that have not started, because this node is going Ahead.
    pub(super) fn cancel_unstarted_source_requests(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.source_requests.clear_waiting();
        let unstarted = |(key, operation): (usize, &VolumeOperation)| match operation {
            VolumeOperation::Serve(source_request) if !source_request.is_started => {
                Some((key, source_request.extent, source_request.id))
            }
            _ => None,
        };
        let unstarted: Vec<_> = self.operations.iter().filter_map(unstarted).collect();
        for (key, extent, id) in unstarted {
            self.remove_served_request(key);
            self.send_resync_cancel(env, extent, id);
        }
    }

    /// Drops the peer's requests after a disconnect.
    pub(super) fn stop_serving(&mut self) {
        self.source_requests.stop();
        let keys: Vec<usize> = self.operations.iter().map(|(key, _)| key).collect();
        for key in keys {
            let Some(VolumeOperation::Serve(source_request)) = self.operations.get_mut(key) else { continue };
            let (first, pinned, is_submitted) = (
                pages(source_request.extent).start,
                source_request.pinned_pages,
                source_request.is_submitted,
            );
            (source_request.is_connected, source_request.pinned_pages) = (false, 0);
            if let Some(disk) = &mut self.disk {
                (first..first + pinned).for_each(|page| disk.metadata.bitmap().release(page));
            }
            if !is_submitted {
                self.remove_served_request(key);
            }
        }
    }
}

/// The bitmap pages that contain an extent's bits.
fn pages(extent: Extent) -> Range<u32> {
    let range = blocks(&sectors(extent));
    Bitmap::page_of(range.start)..Bitmap::page_of(range.end - 1) + 1
}
