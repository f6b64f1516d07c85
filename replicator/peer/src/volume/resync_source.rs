//! Serves the blocks that the peer requests, for a resync from this node or for a verify that the peer started.
//!
//! Local writes to these blocks wait from the read until the peer's acknowledgement.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use block::{Bufs, IoError, IoErrorKind, Request};
use replicator_ondisk::Bitmap;
use replicator_ondisk::bitmap::BitmapError;
use replicator_wire::packet::{BlockAck, BlockRequest, DataHead, OvResult};
use replicator_wire::{
    Algorithm, BlockId, ConnectionState as Conn, DataPacket, Digest, DiskState, DpFlags, Extent, MetaPacket,
    ReplicaState, Seq,
};

use super::resync_pacing::CompetingIo;
use super::{ReplicatedVolume, VolumeContext, VolumeOperation, blocks, sectors, whole_blocks};
use crate::api::VolumeEvent;
use crate::buffer_copy;
use crate::range_locks::RangeLockKind;

/// Maximum number of outstanding requests from the peer. Beyond it, the peer's packets are not read.
const SOURCE_REQUESTS_MAX: usize = 20_000;
/// Limits on data that was read for the peer and not yet acknowledged, while the device is idle and while it is in use. The peer
/// does the flow control, but it cannot see applications that only read on this node.
const IDLE_BYTES_MAX: u64 = 32 << 20;
const BUSY_BYTES_MAX: u64 = 1 << 20;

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
    wants: SourceRequestKind,
    /// The request counts toward the bytes being served. `is_out` is set while the disk is reading it.
    is_started: bool,
    is_out: bool,
    /// False once the connection is gone.
    is_wanted: bool,
    /// The number of bitmap pages that are pinned in order to clear its bits.
    held: u32,
}

/// All outstanding block requests from the peer.
#[derive(Debug, Default)]
pub(super) struct SourceRequests {
    count: usize,
    bytes: u64,
    /// Requests that hold their range but are waiting for buffer credit.
    waiting: VecDeque<usize>,
    /// Started requests, by first sector. They never overlap.
    started: BTreeMap<u64, usize>,
    /// Requests whose data is durable on the peer.
    acked: Vec<usize>,
}

impl SourceRequests {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl ReplicatedVolume {
    /// Starts the resync from this node after the bitmap exchange, once the target's new generation is on stable storage here.
    /// Otherwise, after a power failure only the target would know that generation, and the nodes would consider their data
    /// unrelated. Returns whether the resync has started.
    pub(super) fn start_sync_source(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let Some(uuid) = self.bitmaps.sync_uuid else {
            self.bitmaps.sync_uuid = Some(self.record_source_sync_start(env));
            return false;
        };
        if self.is_superblock_pending() {
            return false;
        }
        self.bitmaps.sync_uuid = None;
        let peer_disk = DiskState::Inconsistent;
        self.change(env, ReplicaState { connection: Conn::SyncSource, peer_disk, ..self.state });
        self.send(env, DataPacket::SyncUuid(uuid));
        let blocks = self.out_of_sync().unwrap_or_default();
        self.tell(env, VolumeEvent::ResyncBegins { blocks });
        true
    }

    /// Whether the peer has too many outstanding requests.
    pub(super) fn is_serve_queue_full(&self) -> bool {
        self.serving.count > SOURCE_REQUESTS_MAX
    }

    /// Handles a block request from the peer.
    pub fn serve(&mut self, env: &mut VolumeContext<'_, '_>, asked: BlockRequest, wants: SourceRequestKind) {
        let range = sectors(asked.extent);
        if range.is_empty() || range.end > self.met.size_sectors() {
            return self.abort_on_protocol_error(
                env,
                format!("blocks beyond the end of the device are wanted: {:?}", asked.extent),
            );
        }
        if matches!(wants, SourceRequestKind::Digest) {
            self.track_verify_progress(&range);
        }
        if self.state.connection == Conn::Ahead {
            return self.send_cancellation(env, asked.extent, asked.id);
        }
        let serve = SourceRequest {
            extent: asked.extent,
            id: asked.id,
            wants,
            is_started: false,
            is_out: false,
            is_wanted: true,
            held: 0,
        };
        let key = self.works.insert(VolumeOperation::Serve(serve));
        self.serving.count += 1;
        if self.lock_range_or_queue(key, range, RangeLockKind::Resync) {
            self.start_serving(env, key);
        }
        self.advance(env);
    }

    pub(super) fn start_serving(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let bytes_max = self.served_bytes_max(env);
        let Some(VolumeOperation::Serve(serve)) = self.works.get_mut(key) else { return };
        let (offset, len) = (serve.extent.sector().byte(), serve.extent.bytes() as usize);
        if self.serving.bytes > 0 && self.serving.bytes + len as u64 > bytes_max {
            return self.serving.waiting.push_back(key);
        }
        self.serving.bytes += len as u64;
        self.serving.started.insert(serve.extent.sector().get(), key);
        (serve.is_started, serve.is_out) = (true, true);
        let request = Request::read(offset, Bufs::from_iter([env.cx.pool.get(len)]));
        if self.has_disk() {
            return self.submit_disk_request(env, key, request);
        }
        self.serve_read(env, key, request, Err(IoErrorKind::Gone.into()));
    }

    fn served_bytes_max(&self, env: &VolumeContext<'_, '_>) -> u64 {
        if self.others(env.cx.now) == CompetingIo::Nobody { IDLE_BYTES_MAX } else { BUSY_BYTES_MAX }
    }

    /// Finishes a request and starts the next waiting ones.
    fn served(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        self.remove_served_request(key);
        let bytes_max = self.served_bytes_max(env);
        while let Some(&next) = self.serving.waiting.front() {
            let bytes = match self.works.get(next) {
                Some(VolumeOperation::Serve(serve)) => u64::from(serve.extent.bytes()),
                _ => 0,
            };
            if self.serving.bytes > 0 && self.serving.bytes + bytes > bytes_max {
                return;
            }
            self.serving.waiting.pop_front();
            self.start_serving(env, next);
        }
    }

    fn remove_served_request(&mut self, key: usize) {
        let Some(VolumeOperation::Serve(serve)) = self.works.try_remove(key) else { return };
        self.serving.count -= 1;
        if serve.is_started {
            self.serving.bytes -= u64::from(serve.extent.bytes());
            self.serving.started.remove(&serve.extent.sector().get());
        }
        self.give_back(key, &sectors(serve.extent));
    }

    pub(super) fn serve_read(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        request: Request,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::Serve(serve)) = self.works.get_mut(key) else { return };
        serve.is_out = false;
        let (extent, id, wants) = (serve.extent, serve.id, serve.wants);
        if !serve.is_wanted {
            return self.remove_served_request(key);
        }
        if self.state.connection == Conn::Ahead {
            self.remove_served_request(key);
            return self.send_cancellation(env, extent, id);
        }
        if result.is_err() {
            self.served(env, key);
            let seq = self.next_seq();
            self.answer(env, MetaPacket::NegRsDreply(BlockAck { extent, id, seq }));
            return self.handle_sync_read_error(env);
        }
        let agreed = env.line.as_ref().map(|line| line.agreed);
        let digest = |algorithm: Option<Algorithm>| algorithm.map(|a| buffer_copy::digest(a, &request.bufs));
        match wants {
            SourceRequestKind::ThinData if buffer_copy::is_zero(&request.bufs) => {
                return self.send(env, DataPacket::RsDeallocated(extent));
            }
            SourceRequestKind::Newer(other) if digest(agreed.and_then(|a| a.csums)) == Some(other) => {
                let seq = self.next_seq();
                self.answer(env, MetaPacket::RsIsInSync(BlockAck { extent, id, seq }));
                // No acknowledgement follows. The peer keeps its own bit until the block is durable there.
                self.serving.acked.push(key);
                return self.advance(env);
            }
            SourceRequestKind::Digest => {
                let Some(digest) = digest(agreed.and_then(|a| a.verify)) else {
                    return self.abort_on_protocol_error(env, "a verify without a verify-alg".to_owned());
                };
                let mut payload = env.cx.pool.get(digest.len());
                payload.copy_from_slice(&digest);
                let asked = BlockRequest { extent, id };
                return self.send_with_payload(env, DataPacket::OvReply(asked), Bufs::from_iter([payload]));
            }
            SourceRequestKind::Data | SourceRequestKind::ThinData | SourceRequestKind::Newer(_) => {}
        }
        let head = DataHead { extent, id, seq: Seq(0), flags: DpFlags::NONE };
        self.send_with_payload(env, DataPacket::RsDataReply(head), request.bufs);
    }

    /// Finds the served request to which a reply belongs.
    fn find_served_request(&self, extent: Extent, is_it: impl Fn(&SourceRequest) -> bool) -> Option<usize> {
        let key = *self.serving.started.get(&extent.sector().get())?;
        match self.works.get(key) {
            Some(VolumeOperation::Serve(s)) if s.extent == extent && !s.is_out && is_it(s) => Some(key),
            _ => None,
        }
    }

    /// Handles the acknowledgement that resync blocks are durable on the peer.
    pub fn resync_acked(&mut self, env: &mut VolumeContext<'_, '_>, ack: &BlockAck) {
        let is_it = |s: &SourceRequest| s.id == ack.id && !matches!(s.wants, SourceRequestKind::Digest);
        match self.find_served_request(ack.extent, is_it).filter(|key| !self.serving.acked.contains(key)) {
            Some(key) => self.serving.acked.push(key),
            None => return self.is_late(env, format!("an answer to no resync: {ack:?}")),
        }
        self.advance(env);
    }

    /// Handles the result of the peer's digest comparison.
    pub fn handle_verify_result(&mut self, env: &mut VolumeContext<'_, '_>, result: &OvResult) {
        match self.find_served_request(result.extent, |s| matches!(s.wants, SourceRequestKind::Digest)) {
            Some(key) => self.served(env, key),
            None => return self.is_late(env, format!("an answer to no verify: {result:?}")),
        }
        self.compared(env, blocks(&sectors(result.extent)), result.equal);
        self.advance(env);
    }

    /// Clears the bits of acknowledged blocks, once their pages are loaded.
    pub(super) fn clear_served(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let size = self.met.size_sectors();
        let mut moved = false;
        for key in std::mem::take(&mut self.serving.acked) {
            let (Some(VolumeOperation::Serve(serve)), Some(disk)) = (self.works.get_mut(key), &mut self.disk)
            else {
                continue;
            };
            let (extent, pages) = (serve.extent, pages(serve.extent));
            let bitmap = disk.metadata.bitmap();
            while pages.start + serve.held < pages.end {
                match bitmap.hold(pages.start + serve.held) {
                    Ok(_) => serve.held += 1,
                    Err(BitmapError::NoRoom) => break,
                    // The disk is failing, which ends all served requests.
                    Err(_) => return moved,
                }
            }
            if pages.start + serve.held < pages.end || !pages.clone().all(|page| bitmap.is_ready(page)) {
                self.serving.acked.push(key);
                continue;
            }
            let _ = bitmap.clear(whole_blocks(&sectors(extent), size));
            pages.for_each(|page| bitmap.release(page));
            self.served(env, key);
            moved = true;
        }
        if !(moved || self.is_resync_end_reported)
            || self.state.connection != Conn::SyncSource
            || self.serving.count > 0
        {
            return moved;
        }
        match self.out_of_sync() {
            Some(0) => self.end_resync(env),
            Some(_) if std::mem::take(&mut self.is_resync_end_reported) => {
                // The peer does not know of all blocks, so exchange the bitmaps again.
                self.bitmaps.restart();
                self.send_uuids(env);
                self.change(env, ReplicaState { connection: Conn::WFBitMapS, ..self.state });
            }
            _ => return moved,
        }
        true
    }

    /// Cancels the requests that have not started, because this node is going Ahead.
    pub(super) fn cancel_served(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.serving.waiting.clear();
        let unread = |(key, work): (usize, &VolumeOperation)| match work {
            VolumeOperation::Serve(serve) if !serve.is_started => Some((key, serve.extent, serve.id)),
            _ => None,
        };
        let unread: Vec<_> = self.works.iter().filter_map(unread).collect();
        for (key, extent, id) in unread {
            self.remove_served_request(key);
            self.send_cancellation(env, extent, id);
        }
    }

    /// Drops the peer's requests after a disconnect.
    pub(super) fn stop_serving(&mut self) {
        self.serving.waiting.clear();
        self.serving.acked.clear();
        let keys: Vec<usize> = self.works.iter().map(|(key, _)| key).collect();
        for key in keys {
            let Some(VolumeOperation::Serve(serve)) = self.works.get_mut(key) else { continue };
            let (first, held, out) = (pages(serve.extent).start, serve.held, serve.is_out);
            (serve.is_wanted, serve.held) = (false, 0);
            if let Some(disk) = &mut self.disk {
                (first..first + held).for_each(|page| disk.metadata.bitmap().release(page));
            }
            if !out {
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
