//! Serves the blocks that the peer requests, for a resync from this node or for a verify that the peer started.
//!
//! ```text
//!   Waiting (for the range, then for buffer credit) ─▶ Reading ─▶ Sent ─▶ Acknowledged ─▶ bits cleared
//! ```
//!
//! Local writes to these blocks wait from the read until the peer's acknowledgement.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use base::invariant::{Checked, ensure};
use block::{Bufs, IoError, IoErrorKind, Request};
use replicator_formats::ondisk::Bitmap;
use replicator_formats::wire::packet::{BlockAck, BlockRequest, DataHead, OvResult};
use replicator_formats::wire::{
    ConnectionState as Conn, DataPacket, Digest, DiskState, DpFlags, Extent, MetaPacket, Seq,
};

use crate::peer::api::VolumeEvent;
use crate::peer::buffer_copy;
use crate::peer::effect::Effect;
use crate::peer::operation::{SourceKey, Table};
use crate::peer::pacing::CompetingIo;
use crate::peer::range_locks::RangeLockKind;
use crate::peer::shared::context::Context;
use crate::peer::units::{BLOCK_BYTES, blocks, sectors, whole_blocks};

/// The maximum number of outstanding requests. Beyond it, the peer's packets are not read.
const REQUESTS_MAX: usize = 20_000;
/// The limit on data that was read for the peer and not yet acknowledged, while the device is idle.
const IDLE_BYTES_MAX: u64 = 32 << 20;
/// The same limit during application I/O. The peer does the flow control, but it cannot see application reads on this node.
const BUSY_BYTES_MAX: u64 = 1 << 20;

/// What the peer requests for a range of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceRequestKind {
    Data,
    /// The data, or a short reply if it is all zeroes.
    ThinData,
    /// The data, unless it has this digest.
    Newer(Digest),
    /// The digest, for a verify.
    Digest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Waiting,
    Reading,
    /// The disk is still reading, but the connection or the resync is gone.
    Abandoned,
    Sent,
    /// The blocks are durable on the peer. This many bitmap pages are pinned so far, to clear their bits.
    Acknowledged {
        pinned_pages: u32,
    },
}

#[derive(Debug)]
struct SourceRequest {
    request: BlockRequest,
    kind: SourceRequestKind,
    stage: Stage,
    /// The blocks differ from their checksums, but a crash may explain that.
    is_in_doubt: bool,
}

impl SourceRequest {
    fn sectors(&self) -> Range<u64> {
        sectors(self.request.extent)
    }

    fn bytes(&self) -> u64 {
        self.request.extent.bytes().into()
    }

    /// The bitmap pages that contain its bits.
    fn pages(&self) -> Range<u32> {
        let blocks = blocks(&self.sectors());

        Bitmap::page_of(blocks.start)..Bitmap::page_of(blocks.end - 1) + 1
    }
}

/// The peer's outstanding block requests.
#[derive(Debug, Default)]
pub struct Source {
    requests: Table<SourceKey, SourceRequest>,
    /// Requests that hold their range but are waiting for buffer credit.
    queued: VecDeque<SourceKey>,
    /// Started requests, by first sector. They never overlap.
    started: BTreeMap<u64, SourceKey>,
    started_bytes: u64,
    acknowledged: Vec<SourceKey>,
    has_stale_digests: bool,
}

impl Source {
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() > REQUESTS_MAX
    }

    pub(super) fn set_stale_digests(&mut self, are_stale: bool) {
        self.has_stale_digests = are_stale;
    }

    // Reading.

    /// Returns false if the peer has broken the protocol.
    pub fn request_received(
        &mut self,
        cx: &mut Context<'_>,
        request: BlockRequest,
        kind: SourceRequestKind,
    ) -> Checked<bool> {
        let range = sectors(request.extent);
        if range.is_empty() || !cx.size.contains(request.extent) {
            cx.protocol_error(format!(
                "the peer requested blocks beyond the end of the device: {:?}",
                request.extent
            ));
            return Ok(false);
        }

        if cx.state().connection == Conn::Ahead {
            cx.send_ack(MetaPacket::RsCancel, request.extent, request.id);
            return Ok(true);
        }

        let key =
            self.requests.insert(SourceRequest { request, kind, stage: Stage::Waiting, is_in_doubt: false });
        if cx.ranges.acquire(key, &range, RangeLockKind::Resync) {
            self.start_or_queue(cx, key)?;
        }
        Ok(true)
    }

    /// One read is always allowed.
    fn has_credit(&self, cx: &Context<'_>, key: SourceKey) -> Checked<bool> {
        let bytes_max =
            if cx.competing_io(cx.now) == CompetingIo::None { IDLE_BYTES_MAX } else { BUSY_BYTES_MAX };

        Ok(self.started_bytes == 0 || self.started_bytes + self.requests.get(key)?.bytes() <= bytes_max)
    }

    /// Reads the blocks of a request that holds its range, as soon as there is buffer credit.
    pub fn start_or_queue(&mut self, cx: &mut Context<'_>, key: SourceKey) -> Checked {
        if !self.has_credit(cx, key)? {
            self.queued.push_back(key);
            return Ok(());
        }

        let served = self.requests.get_mut(key)?;
        served.stage = Stage::Reading;
        self.started_bytes += served.bytes();
        self.started.insert(served.sectors().start, key);

        if !cx.has_disk() {
            return self.read_failed(cx, key, IoErrorKind::Gone.into());
        }

        let request = cx.read_request(&served.sectors());
        let is_copied = served.kind != SourceRequestKind::Digest;
        if is_copied && cx.peer().read_flags && served.bytes().is_multiple_of(BLOCK_BYTES) {
            cx.submit_checked(key, checksums::Access::Strict, request);
        } else {
            cx.submit(key, request);
        }
        Ok(())
    }

    pub fn read_done(&mut self, cx: &mut Context<'_>, key: SourceKey, request: Request) -> Checked {
        let served = self.requests.get_mut(key)?;

        // An ordinary read accepts blocks that are in doubt, and the reply flags them.
        let may_be_in_doubt = cx.has_disk()
            && cx.peer().read_flags
            && request.result.as_ref().is_err_and(checksums::is_mismatch);
        if may_be_in_doubt && !std::mem::replace(&mut served.is_in_doubt, true) {
            cx.submit(key, request);
            return Ok(());
        }

        if served.stage == Stage::Abandoned {
            return self.finish(cx, key);
        }
        if cx.state().connection == Conn::Ahead {
            return self.cancel(cx, key);
        }

        match request.result {
            Ok(()) => self.reply(cx, key, request.bufs),
            Err(error) => self.read_failed(cx, key, error),
        }
    }

    fn read_failed(&mut self, cx: &mut Context<'_>, key: SourceKey, error: IoError) -> Checked {
        let BlockRequest { extent, id } = self.requests.get(key)?.request;
        self.finish(cx, key)?;
        cx.send_ack(MetaPacket::NegRsDreply, extent, id);

        // The scrubber repairs damaged blocks, and a resync asks for them again.
        if cx.is_repairable(&error) {
            return Ok(());
        }

        // No data is lost, so a disk that is newer than the peer's stays attached, and the block stays out of sync.
        if cx.state().peer_disk == DiskState::UpToDate {
            cx.emit(Effect::FailDisk);
        } else {
            cx.notify(VolumeEvent::DiskIoError);
        }
        Ok(())
    }

    fn reply(&mut self, cx: &mut Context<'_>, key: SourceKey, data: Bufs) -> Checked {
        let served = self.requests.get_mut(key)?;
        let BlockRequest { extent, id } = served.request;
        let csums =
            cx.parameters().and_then(|parameters| parameters.csums).filter(|_| !self.has_stale_digests);
        served.stage = Stage::Sent;

        match served.kind {
            SourceRequestKind::ThinData if !served.is_in_doubt && buffer_copy::is_zero(&data) => {
                cx.send(DataPacket::RsDeallocated(extent));
            }
            SourceRequestKind::Newer(other)
                if csums.is_some_and(|algorithm| buffer_copy::digest(algorithm, &data) == other) =>
            {
                // No acknowledgement follows. The peer keeps its own bit until the block is durable there.
                cx.send_ack(MetaPacket::RsIsInSync, extent, id);
                self.acknowledge(key)?;
            }
            SourceRequestKind::Digest => match cx.parameters().and_then(|parameters| parameters.verify) {
                Some(algorithm) => {
                    let digest = cx.payload(&buffer_copy::digest(algorithm, &data));
                    cx.send_with_payload(DataPacket::OvReply(served.request), digest);
                }
                None => cx.protocol_error("the peer requested a verify, but no verify-alg is configured"),
            },
            SourceRequestKind::Data | SourceRequestKind::ThinData | SourceRequestKind::Newer(_) => {
                let flags = DpFlags::NONE.with(DpFlags::IN_DOUBT, served.is_in_doubt);
                cx.send_with_payload(
                    DataPacket::RsDataReply(DataHead { extent, id, seq: Seq(0), flags }),
                    data,
                );
            }
        }

        Ok(())
    }

    // The peer's answers.

    fn find_sent(&self, extent: Extent, matches: impl Fn(&SourceRequest) -> bool) -> Option<SourceKey> {
        let key = *self.started.get(&extent.sector().get())?;
        let served = self.requests.find(key)?;

        (served.stage == Stage::Sent && served.request.extent == extent && matches(served)).then_some(key)
    }

    /// Handles the acknowledgement that resync blocks are durable on the peer.
    pub fn blocks_acked(&mut self, cx: &mut Context<'_>, ack: &BlockAck) -> Checked {
        match self.find_sent(ack.extent, |served| {
            served.request.id == ack.id && served.kind != SourceRequestKind::Digest
        }) {
            Some(key) => self.acknowledge(key)?,
            None => {
                cx.unexpected_reply(format!("received RS_WRITE_ACK that matches no resync request: {ack:?}"));
            }
        }

        Ok(())
    }

    /// Handles the result of the peer's digest comparison. Returns whether it was expected.
    pub fn digest_compared(&mut self, cx: &mut Context<'_>, result: &OvResult) -> Checked<bool> {
        let key = self.find_sent(result.extent, |served| served.kind == SourceRequestKind::Digest);

        match key {
            Some(key) => self.finish(cx, key)?,
            None => {
                cx.unexpected_reply(format!("received OV_RESULT that matches no verify request: {result:?}"));
            }
        }
        Ok(key.is_some())
    }

    fn acknowledge(&mut self, key: SourceKey) -> Checked {
        self.requests.get_mut(key)?.stage = Stage::Acknowledged { pinned_pages: 0 };
        self.acknowledged.push(key);
        Ok(())
    }

    /// Clears the bits of acknowledged blocks, once their pages are loaded. Returns whether there were any.
    pub(super) fn clear_acknowledged_blocks(&mut self, cx: &mut Context<'_>) -> Checked<bool> {
        let mut has_cleared = false;

        for key in std::mem::take(&mut self.acknowledged) {
            let served = self.requests.get_mut(key)?;
            if !load_pages(cx, served) {
                self.acknowledged.push(key);
                continue;
            }

            let blocks = whole_blocks(&served.sectors(), cx.size.sectors());
            cx.disk.clear_pinned_blocks(blocks)?;
            self.finish(cx, key)?;
            has_cleared = true;
        }

        Ok(has_cleared)
    }

    // The end of a request.

    /// Removes a request, and starts those that were waiting for its buffer credit.
    fn finish(&mut self, cx: &mut Context<'_>, key: SourceKey) -> Checked {
        self.remove(cx, key)?;

        while let Some(&next) = self.queued.front()
            && self.has_credit(cx, next)?
        {
            self.queued.pop_front();
            self.start_or_queue(cx, next)?;
        }
        Ok(())
    }

    fn remove(&mut self, cx: &mut Context<'_>, key: SourceKey) -> Checked<BlockRequest> {
        let served = self.requests.remove(key)?;
        cx.ranges.release(key, &served.sectors());

        if served.stage != Stage::Waiting {
            self.started_bytes -= served.bytes();
            self.started.remove(&served.sectors().start);
        }
        if let (Stage::Acknowledged { pinned_pages }, Some(bitmap)) = (served.stage, cx.disk.bitmap()) {
            for page in served.pages().take(pinned_pages as usize) {
                bitmap.release(page);
            }
        }
        Ok(served.request)
    }

    fn cancel(&mut self, cx: &mut Context<'_>, key: SourceKey) -> Checked {
        let BlockRequest { extent, id } = self.remove(cx, key)?;

        cx.send_ack(MetaPacket::RsCancel, extent, id);
        Ok(())
    }

    /// Cancels the requests that have not started, because this node has gone Ahead.
    pub(super) fn cancel_unstarted(&mut self, cx: &mut Context<'_>) -> Checked {
        self.queued.clear();

        self.requests
            .keys_where(|served| served.stage == Stage::Waiting)
            .into_iter()
            .try_for_each(|key| self.cancel(cx, key))
    }

    pub(super) fn stop(&mut self, cx: &mut Context<'_>) -> Checked {
        self.queued.clear();
        self.acknowledged.clear();

        for key in
            self.requests.keys_where(|served| !matches!(served.stage, Stage::Reading | Stage::Abandoned))
        {
            self.remove(cx, key)?;
        }
        for served in self.requests.values_mut() {
            served.stage = Stage::Abandoned;
        }
        Ok(())
    }

    pub(super) fn check_invariants(&self) -> Checked {
        let started = || self.requests.values().filter(|served| served.stage != Stage::Waiting);

        ensure(started().count() == self.started.len(), "each started request is indexed")?;
        ensure(
            started().map(SourceRequest::bytes).sum::<u64>() == self.started_bytes,
            "the credit counts all started requests",
        )?;
        ensure(
            self.queued.is_empty() || self.started_bytes > 0,
            "a request waits for credit only while another holds some",
        )
    }
}

/// Pins the bitmap pages of an acknowledged request. Returns whether all are in memory.
fn load_pages(cx: &mut Context<'_>, served: &mut SourceRequest) -> bool {
    let mut pages = served.pages();
    let (Stage::Acknowledged { pinned_pages }, Some(bitmap)) = (&mut served.stage, cx.disk.bitmap()) else {
        return false;
    };

    for page in pages.clone().skip(*pinned_pages as usize) {
        // Either the cache is full for now, or the disk is failing, which ends all requests.
        if bitmap.pin(page).is_err() {
            return false;
        }
        *pinned_pages += 1;
    }

    pages.all(|page| bitmap.is_ready(page))
}
