//! Resync. The node with the older data requests blocks, and the other node sends them.
//!
//! ```text
//!   target: Asked ─▶ data ─▶ written ─▶ durable ─▶ bits cleared ─▶ RS_WRITE_ACK
//!   source:          read ─▶ sent ───────────────────────────────▶ bits cleared
//! ```
//!
//! From the read on the source until the acknowledgement, no application on either node writes to these blocks, so older data
//! never overwrites newer data. A bit is cleared only when the data can no longer be lost.

use std::ops::Range;
use std::time::Duration;

use base::Mono;
use block::{Bufs, IoError, Request};
use replicator_ondisk::bitmap::{BitmapCursor, CursorResult};
use replicator_ondisk::{Bitmap, SuperblockFlags};
use replicator_wire::packet::{BlockAck, BlockRequest};
use replicator_wire::{
    BlockId, ConnectionState as Conn, DataPacket, DiskState, Extent, Features, MetaPacket, ReplicaState, Uuid,
};

use super::bitmap_exchange::NotificationState;
use super::resync_pacing::ResyncWindow;
use super::submit::{id, packet_bytes};
use super::{
    BLOCK_BYTES, BLOCK_SECTORS, ReplicatedVolume, SECTOR_BYTES, VolumeContext, VolumeOperation, extent,
    sectors, sparse,
};
use crate::api::VolumeEvent;
use crate::buffer_copy;
use crate::generation::ComparisonRules;
use crate::range_locks::{RangeLockKind, RangeLockToken};

/// How many ping replies are followed by a state packet. The first reply may belong to an earlier ping.
const STATE_REPEATS: u8 = 2;
/// The initial and the maximum delay before blocks that the source could not read are retried.
const READ_RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(300));

/// The poll interval of a resync that has exceeded its rate limit.
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A resync to this node.
#[derive(Debug, Default)]
pub(super) struct Resync {
    cursor: BitmapCursor,
    /// The number of blocks in flight.
    open: u64,
    /// The peer has gone Ahead, so no more blocks are requested.
    pub(super) is_resync_cancelled: bool,
    /// The cursor has reached the end. `rest` is the remainder of a run that was too long for one request.
    is_cursor_at_end: bool,
    rest: Range<u64>,
    /// Fetches whose data has arrived but must wait for another request to the same blocks.
    here: Vec<usize>,
    /// Fetches that are written but not yet durable.
    written: Vec<usize>,
    /// Blocks that the source cannot read.
    failed: u64,
    /// How many passes have ended with unreadable blocks. `again` is the time of the next retry.
    failures: u32,
    again: Option<Mono>,
    speed: ResyncRateLimiter,
    window: ResyncWindow,
    is_flushing: bool,
    serial: u32,
}

/// The token bucket that limits the resync rate.
#[derive(Debug, Default)]
struct ResyncRateLimiter {
    /// The remaining budget in bytes, which is negative after a large request.
    left: i64,
    since: Option<Mono>,
    /// When to check the budget again.
    due: Option<Mono>,
}

impl ResyncRateLimiter {
    /// Whether more may be requested under `limit`, in bytes per second.
    fn allows(&mut self, now: Mono, limit: Option<u64>) -> bool {
        let Some(limit) = limit else { return true };
        let passed = now.since(self.since.unwrap_or(now));
        let gained = (passed.as_micros().min(1_000_000) as u64 * limit / 1_000_000) as i64;
        // The budget accumulates for at most a tenth of a second.
        self.left = (self.left + gained).min((limit / 10) as i64);
        self.since = Some(now);
        self.due = (self.left < 0).then(|| now + THROTTLE_POLL_INTERVAL);
        self.left >= 0
    }
}

/// A flush of resync writes.
#[derive(Debug)]
pub(super) struct ResyncFlush {
    covers: usize,
    began: Mono,
    /// The serial number of the resync.
    serial: u32,
}

impl ResyncFetch {
    pub(super) fn is_named(&self, id: BlockId) -> bool {
        self.id == id
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchStage {
    /// Waiting for its range lock.
    Waits,
    /// Reading the local blocks, so that the source sends only what differs.
    Reading,
    Asked,
    /// The data has arrived but must wait for another request to the same blocks.
    Here,
    Writing,
    Written,
}

/// A request for resync blocks from the peer.
#[derive(Debug)]
pub(super) struct ResyncFetch {
    /// The serial number of the resync, and the request's own ID. Both are needed because keys are reused.
    serial: u32,
    id: BlockId,
    blocks: Range<u64>,
    sectors: Range<u64>,
    stage: FetchStage,
    /// The writes to submit. `open` counts those at the disk.
    requests: Vec<Request>,
    open: usize,
    asked: Mono,
    /// The source has the same data, so nothing is written.
    is_same: bool,
}

impl ReplicatedVolume {
    // The target.

    /// Handles SYNC_UUID, with which the source names the target's generation during the resync.
    pub fn handle_sync_uuid(&mut self, env: &mut VolumeContext<'_, '_>, uuid: Uuid) {
        // The packet may overtake the reply to the state change request that caused it.
        let asked = self.asked.as_ref().is_some_and(|a| a.is_for(Conn::StartingSyncT));
        if asked || self.state.connection == Conn::StartingSyncT {
            self.bitmaps.early_uuid = Some(uuid);
            return;
        }
        if !matches!(self.state.connection, Conn::WFSyncUUID | Conn::WFBitMapT | Conn::Behind) {
            return self.is_late(env, format!("SYNC_UUID in state {}", self.state.connection));
        }
        if !self.may_resync(env) {
            self.bitmaps.early_uuid = Some(uuid);
            return;
        }
        self.save_fallback_uuids();
        self.record_target_sync_start(env, uuid);
        let blocks = self.out_of_sync().unwrap_or_default();
        self.new_resync();
        // Reset this even if the resync is paused before its first block.
        self.is_resync_end_confirmed = false;
        self.change(
            env,
            ReplicaState { connection: Conn::SyncTarget, disk: DiskState::Inconsistent, ..self.state },
        );
        // The disk must be recorded as Inconsistent before anything is written to it.
        self.save(env, |_| ());
        self.tell(env, VolumeEvent::ResyncBegins { blocks });
        self.advance(env);
    }

    /// Whether the `BeforeResync` notification has been answered. Sends it if necessary.
    pub(super) fn may_resync(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if !self.config.waits_for_resync_handler || self.bitmaps.asked == NotificationState::Yes {
            return true;
        }
        if self.bitmaps.asked == NotificationState::No {
            self.bitmaps.asked = NotificationState::Open;
            self.tell(env, VolumeEvent::BeforeResync);
        }
        false
    }

    /// Handles the answer to the `BeforeResync` notification.
    pub fn allow_resync_start(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.bitmaps.asked != NotificationState::Open {
            return;
        }
        self.bitmaps.asked = NotificationState::Yes;
        if let Some(uuid) = self.bitmaps.early_uuid.take() {
            self.handle_sync_uuid(env, uuid);
        }
        self.advance(env);
    }

    /// Runs the due timers. A throttled resync may continue, and a wait for the peer may expire.
    pub fn tick(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.check_repromotion_timeout(env.cx.now);
        self.check_grace_timer(env.cx.now);
        if let Some(resync) = &mut self.resync {
            resync.speed.due = None;
            resync.window.is_up();
            resync.again = resync.again.filter(|again| *again > env.cx.now);
        }
        if let Some(verify) = &mut self.verify {
            verify.window.is_up();
        }
        self.advance(env);
    }

    /// When to call [`ReplicatedVolume::tick`].
    pub fn due(&self) -> Option<Mono> {
        let resync =
            self.resync.iter().flat_map(|resync| [resync.speed.due, resync.window.due(), resync.again]);
        let verify = self.verify.iter().map(|verify| verify.window.due());
        let pace = resync.chain(verify).flatten().min();
        [pace, self.ahead.due(), self.repromotion_deadline(), self.peer_grace_deadline]
            .into_iter()
            .flatten()
            .min()
    }

    /// Restarts at the first block, and keeps the requests in flight of an earlier resync on this connection.
    fn new_resync(&mut self) {
        let old = self.resync.take();
        if let (Some(mut old), Some(disk)) = (old, &mut self.disk) {
            disk.metadata.bitmap().close(&mut old.cursor);
            let (cursor, rest) = (BitmapCursor::default(), 0..0);
            self.resync = Some(Resync {
                cursor,
                rest,
                is_cursor_at_end: false,
                is_resync_cancelled: false,
                failed: 0,
                ..old
            });
            return;
        }
        self.serial = self.serial.wrapping_add(1);
        self.resync = Some(Resync { serial: self.serial, ..Resync::default() });
    }

    /// Requests more blocks and finishes completed ones. Returns whether there was progress.
    pub(super) fn advance_resync(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut moved = self.clear_served(env);
        if self.resync.is_none() || !matches!(self.state.connection, Conn::SyncTarget | Conn::Behind) {
            return moved;
        }
        moved |= self.submit_waiting_fetches(env);
        let goes_on = |v: &ReplicatedVolume| {
            v.state.connection == Conn::SyncTarget
                && v.resync.as_ref().is_some_and(|r| !r.is_resync_cancelled)
        };
        while goes_on(self)
            && let Some(blocks) = self.next_fetch(env)
        {
            moved = true;
            self.new_fetch(env, blocks);
        }
        self.flush_resync_writes(env);
        if !goes_on(self) {
            return moved;
        }
        let Some(resync) = &self.resync else { return moved };
        let through =
            resync.is_cursor_at_end && resync.open == 0 && resync.rest.is_empty() && self.bitmaps.is_idle();
        if through && !self.is_superblock_pending() {
            let failed = resync.failed;
            match self.out_of_sync() {
                Some(0) => self.end_resync(env),
                _ if failed > 0 => self.handle_unreadable_blocks(env, failed),
                // Blocks were marked behind the cursor.
                _ => self.new_resync(),
            }
            return true;
        }
        moved
    }

    /// The next blocks to request, if the window and the rate limit allow that.
    fn next_fetch(&mut self, env: &mut VolumeContext<'_, '_>) -> Option<Range<u64>> {
        let (now, others) = (env.cx.now, self.others(env.cx.now));
        let (resync, disk) = (self.resync.as_mut().filter(|r| r.again.is_none())?, self.disk.as_mut()?);
        let request_bytes = resync.window.next(now, others, resync.open * BLOCK_BYTES)?;
        let request_blocks = request_bytes.min(packet_bytes(env)) / BLOCK_BYTES;
        if !resync.speed.allows(now, self.config.resync_bytes_per_second) {
            return None;
        }
        if resync.rest.is_empty() {
            if resync.is_cursor_at_end {
                return None;
            }
            match disk.metadata.bitmap().next_blocks(&mut resync.cursor) {
                Ok(CursorResult::Blocks(blocks)) => resync.rest = blocks,
                Ok(CursorResult::Wait) => return None,
                Ok(CursorResult::End) => {
                    resync.is_cursor_at_end = true;
                    return None;
                }
                Err(_) => {
                    self.fail_disk(env);
                    return None;
                }
            }
        }
        // Align requests to their size, so that both disks see whole megabytes.
        let end = (resync.rest.start / request_blocks + 1) * request_blocks;
        let blocks = resync.rest.start..end.min(resync.rest.end);
        // The cursor pins the page now. The request pins it separately until its bits are cleared.
        if disk.metadata.bitmap().hold(Bitmap::page_of(blocks.start)).is_err() {
            return None;
        }
        resync.rest.start = blocks.end;
        resync.open += blocks.end - blocks.start;
        resync.speed.left -= ((blocks.end - blocks.start) * BLOCK_BYTES) as i64;
        Some(blocks)
    }

    fn new_fetch(&mut self, env: &mut VolumeContext<'_, '_>, blocks: Range<u64>) {
        let end = (blocks.end * BLOCK_SECTORS).min(self.met.size_sectors());
        let sectors = blocks.start * BLOCK_SECTORS..end;
        let serial = self.resync.as_ref().map_or(0, |r| r.serial);
        let fetch = ResyncFetch {
            serial,
            id: BlockId::SYNCER,
            blocks,
            sectors: sectors.clone(),
            stage: FetchStage::Waits,
            requests: Vec::new(),
            open: 0,
            asked: env.cx.now,
            is_same: false,
        };
        let key = self.works.insert(VolumeOperation::Fetch(fetch));
        if self.lock_range_or_queue(key, sectors, RangeLockKind::Asked) {
            self.ask(env, key);
        }
    }

    /// Requests blocks. If digests are compared, first reads the local blocks.
    pub(super) fn ask(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let agreed = env.line.as_ref().map(|line| line.agreed);
        let compares = self.met.after_crash || !self.config.csums_after_crash_only;
        let Some(VolumeOperation::Fetch(fetch)) = self.works.get_mut(key) else { return };
        fetch.asked = env.cx.now;
        if compares && agreed.is_some_and(|a| a.csums.is_some()) {
            (fetch.stage, fetch.open) = (FetchStage::Reading, 1);
            let (start, len) =
                (fetch.sectors.start, (fetch.sectors.end - fetch.sectors.start) * SECTOR_BYTES);
            let buf = env.cx.pool.get(len as usize);
            return self.submit_disk_request(
                env,
                key,
                Request::read(start * SECTOR_BYTES, Bufs::from_iter([buf])),
            );
        }
        let thin = agreed.is_some_and(|a| a.dialect.features.has(Features::THIN_RESYNC));
        let discards = self.disk.as_ref().is_some_and(|d| d.attachment.discards);
        let packet = if thin && discards { DataPacket::RsThinReq } else { DataPacket::RsDataRequest };
        self.send_block_request(env, key, packet, Bufs::new());
    }

    fn send_block_request(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        packet: fn(BlockRequest) -> DataPacket,
        payload: Bufs,
    ) {
        let id = self.block_request_id(env, key);
        let Some(VolumeOperation::Fetch(fetch)) = self.works.get_mut(key) else { return };
        (fetch.stage, fetch.id) = (FetchStage::Asked, id);
        self.pending_block_requests.insert(fetch.sectors.start, key);
        if let Some(extent) = extent(&fetch.sectors) {
            self.send_with_payload(env, packet(BlockRequest { extent, id }), payload);
        }
    }

    /// Sends the digest of the local blocks to the source.
    fn send_checksum_request(&mut self, env: &mut VolumeContext<'_, '_>, key: usize, data: &Bufs) {
        let Some(algorithm) = env.line.as_ref().and_then(|line| line.agreed.csums) else {
            return self.drop_fetch(key);
        };
        let digest = buffer_copy::digest(algorithm, data);
        let mut payload = env.cx.pool.get(digest.len());
        payload.copy_from_slice(&digest);
        self.send_block_request(env, key, DataPacket::CsumRsRequest, Bufs::from_iter([payload]));
    }

    /// Handles the reply that the source has the same data as this node.
    pub fn handle_blocks_in_sync(&mut self, env: &mut VolumeContext<'_, '_>, at: Extent) {
        let Some(key) = self.find_block_request(at) else {
            return self.is_late(env, format!("blocks that nobody asked for are the same: {at:?}"));
        };
        if let Some(VolumeOperation::Fetch(fetch)) = self.works.get_mut(key) {
            // The local data still needs a flush, because it may be only in the disk's cache.
            (fetch.stage, fetch.is_same) = (FetchStage::Written, true);
        }
        self.is_written(env, key);
        self.advance(env);
    }

    /// Handles the reply that the source cannot read some blocks.
    pub fn handle_source_read_error(&mut self, env: &mut VolumeContext<'_, '_>, at: Extent) {
        if self.handle_verify_read_error(env, at) {
            return;
        }
        let Some(key) = self.find_block_request(at) else {
            return self.is_late(env, format!("blocks that nobody asked for cannot be read: {at:?}"));
        };
        self.drop_fetch(key);
        if let Some(resync) = &mut self.resync {
            resync.failed += u64::from(at.bytes() / 4096).max(1);
        }
        self.advance(env);
    }

    /// The ID for a block request. DRBD accepts only one fixed ID in the final acknowledgement. Between two Plinth nodes each
    /// request has its own, so that a late reply is never matched to another request.
    pub(super) fn block_request_id(&mut self, env: &VolumeContext<'_, '_>, key: usize) -> BlockId {
        let rules = env.line.as_ref().map(|line| line.agreed.policies.rules);
        if !matches!(rules, Some(ComparisonRules::Plinth { .. })) {
            return BlockId::SYNCER;
        }
        self.serial = self.serial.wrapping_add(1);
        id(self.serial, key)
    }

    pub(super) fn find_block_request(&self, at: Extent) -> Option<usize> {
        let key = *self.pending_block_requests.get(&at.sector().get())?;
        match self.works.get(key) {
            Some(VolumeOperation::Fetch(f)) if f.stage == FetchStage::Asked && f.sectors == sectors(at) => {
                Some(key)
            }
            _ => None,
        }
    }

    /// Handles the reply that the requested blocks are all zeroes.
    pub fn handle_zero_blocks(&mut self, env: &mut VolumeContext<'_, '_>, at: Extent) {
        match self.find_block_request(at) {
            Some(key) => self.queue_resync_write(env, key, at, None),
            None => self.is_late(env, format!("a hole that nobody asked for: {at:?}")),
        }
    }

    /// Handles the data of requested blocks. `None` means all zeroes.
    pub fn handle_resync_data(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        at: Extent,
        id: BlockId,
        data: Option<Bufs>,
    ) {
        let is_it =
            |key: &usize| matches!(self.works.get(*key), Some(VolumeOperation::Fetch(f)) if f.id == id);
        match self.find_block_request(at).filter(is_it) {
            Some(key) => self.queue_resync_write(env, key, at, data),
            None => self.is_late(env, format!("blocks that nobody asked for: {at:?}")),
        }
    }

    fn queue_resync_write(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        at: Extent,
        data: Option<Bufs>,
    ) {
        let discards = self.disk.as_ref().is_some_and(|d| d.attachment.discards);
        let Some(VolumeOperation::Fetch(fetch)) = self.works.get_mut(key) else { return };
        fetch.stage = FetchStage::Here;
        fetch.requests = match data {
            Some(data) if discards => sparse::requests(env.cx.pool, at.sector().byte(), data),
            Some(data) => vec![Request::write(at.sector().byte(), data, false)],
            None => vec![sparse::hole(at.sector().byte(), at.bytes().into())],
        };
        if !self.land(env, key)
            && let Some(resync) = &mut self.resync
        {
            resync.here.push(key);
        }
        self.advance(env);
    }

    /// Writes received blocks once the peer's writes to them, which are older, have completed. Returns false while they must
    /// wait.
    fn land(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) -> bool {
        let Some(VolumeOperation::Fetch(fetch)) = self.works.get(key) else { return true };
        let sectors = fetch.sectors.clone();
        if self.awaits_peer_write(&sectors) || self.is_superblock_pending() {
            return false;
        }
        self.ranges.change(RangeLockToken(key as u64), sectors.start, RangeLockKind::Resync);
        let Some(VolumeOperation::Fetch(fetch)) = self.works.get_mut(key) else { return true };
        let requests = std::mem::take(&mut fetch.requests);
        (fetch.stage, fetch.open) = (FetchStage::Writing, requests.len());
        requests.into_iter().for_each(|request| self.submit_disk_request(env, key, request));
        true
    }

    /// Whether an earlier peer write to these sectors has not reached the local disk yet.
    pub(super) fn awaits_peer_write(&self, sectors: &Range<u64>) -> bool {
        self.ranges.holders(sectors).any(|(_, _, usage)| usage == RangeLockKind::PeerWrite)
            || self.ranges.awaits(sectors, RangeLockKind::PeerWrite)
    }

    fn submit_waiting_fetches(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let Some(resync) = &mut self.resync else { return false };
        let waiting = std::mem::take(&mut resync.here);
        let before = waiting.len();
        let mut left: Vec<usize> = waiting.into_iter().filter(|&key| !self.land(env, key)).collect();
        let moved = left.len() < before;
        if let Some(resync) = &mut self.resync {
            left.append(&mut resync.here);
            resync.here = left;
        }
        moved
    }

    /// Completes a disk read or write of resync blocks.
    pub(super) fn fetch_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        request: &Request,
        result: Result<(), IoError>,
    ) {
        if result.is_err() {
            self.fail_disk(env);
        }
        let has_disk = self.has_disk();
        let Some(VolumeOperation::Fetch(fetch)) = self.works.get_mut(key) else { return };
        fetch.open -= 1;
        if fetch.open > 0 {
            return;
        }
        // If its connection is gone, the source does not know that the data arrived.
        let is_wanted = self.resync.as_ref().is_some_and(|resync| resync.serial == fetch.serial);
        if !is_wanted || !has_disk {
            return self.drop_fetch(key);
        }
        if fetch.stage == FetchStage::Reading {
            return self.send_checksum_request(env, key, &request.bufs);
        }
        fetch.stage = FetchStage::Written;
        self.is_written(env, key);
    }

    fn is_written(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let (now, others) = (env.cx.now, self.others(env.cx.now));
        if let (Some(resync), Some(VolumeOperation::Fetch(fetch))) = (&mut self.resync, self.works.get(key)) {
            let bytes = (fetch.blocks.end - fetch.blocks.start) * BLOCK_BYTES;
            let took = now.since(fetch.asked);
            resync.window.answered(now, others, bytes, took, self.config.resync_window_bytes);
            resync.written.push(key);
        }
        if self.disk.as_ref().is_some_and(|d| !d.attachment.volatile_cache) {
            self.ack_durable_fetches(env, usize::MAX);
        }
    }

    /// Issues one flush for everything written since the last one.
    fn flush_resync_writes(&mut self, env: &mut VolumeContext<'_, '_>) {
        let Some(resync) = &mut self.resync else { return };
        if resync.written.is_empty() || resync.is_flushing {
            return;
        }
        resync.is_flushing = true;
        let flush = ResyncFlush { covers: resync.written.len(), began: env.cx.now, serial: resync.serial };
        let key = self.works.insert(VolumeOperation::ResyncFlush(flush));
        self.submit_disk_request(env, key, Request::flush());
    }

    pub(super) fn resync_flushed(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::ResyncFlush(flush)) = self.works.try_remove(key) else { return };
        if result.is_err() {
            return self.fail_disk(env);
        }
        if let Some(resync) = self.resync.as_mut().filter(|r| r.serial == flush.serial) {
            resync.is_flushing = false;
            resync.window.flushed(env.cx.now.since(flush.began));
            self.ack_durable_fetches(env, flush.covers);
        }
    }

    fn ack_durable_fetches(&mut self, env: &mut VolumeContext<'_, '_>, count: usize) {
        let Some(resync) = &mut self.resync else { return };
        let count = count.min(resync.written.len());
        let done: Vec<usize> = resync.written.drain(..count).collect();
        for key in done {
            let Some(VolumeOperation::Fetch(fetch)) = self.works.get(key) else { continue };
            let (blocks, extent) = (fetch.blocks.clone(), extent(&fetch.sectors).filter(|_| !fetch.is_same));
            let id = fetch.id;
            if let Some(disk) = &mut self.disk {
                // Cannot fail: the page has been pinned since the blocks were requested.
                let _ = disk.metadata.clear(blocks);
            }
            self.drop_fetch(key);
            if let Some(extent) = extent {
                let seq = self.next_seq();
                self.answer(env, MetaPacket::RsWriteAck(BlockAck { extent, id, seq }));
            }
        }
    }

    pub(super) fn drop_fetch(&mut self, key: usize) {
        let Some(VolumeOperation::Fetch(fetch)) = self.works.try_remove(key) else { return };
        self.pending_block_requests.remove(&fetch.sectors.start);
        self.give_back(key, &fetch.sectors);
        if let Some(disk) = &mut self.disk {
            disk.metadata.bitmap().release(Bitmap::page_of(fetch.blocks.start));
        }
        if let Some(resync) = self.resync.as_mut().filter(|r| r.serial == fetch.serial) {
            resync.open = resync.open.saturating_sub(fetch.blocks.end - fetch.blocks.start);
        }
    }

    /// Handles blocks that the source could not read, without which this disk stays inconsistent. They are retried, because many
    /// disk errors are transient. A DRBD source, however, considers the resync finished.
    fn handle_unreadable_blocks(&mut self, env: &mut VolumeContext<'_, '_>, blocks: u64) {
        let rules = env.line.as_ref().map(|line| line.agreed.policies.rules);
        if matches!(rules, Some(ComparisonRules::Plinth { .. })) {
            self.new_resync();
            let failures = self.resync.as_ref().map_or(0, |resync| resync.failures);
            let pause =
                READ_RETRY_BACKOFF.0.saturating_mul(2_u32.saturating_pow(failures)).min(READ_RETRY_BACKOFF.1);
            if let Some(resync) = &mut self.resync {
                (resync.again, resync.failures) = (Some(env.cx.now + pause), failures + 1);
            }
            return self.tell(env, VolumeEvent::ResyncFails { blocks, again: Some(pause) });
        }
        self.resync = None;
        self.tell(env, VolumeEvent::ResyncFails { blocks, again: None });
        self.change(env, ReplicaState { connection: Conn::Connected, ..self.state });
        self.send_replica_state(env);
    }

    /// Confirms the end of the resync to the target. Returns whether it sent anything.
    pub(super) fn confirm_resync_end(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if !self.must_confirm_resync_end || self.is_superblock_pending() {
            return false;
        }
        self.must_confirm_resync_end = false;
        self.send_replica_state(env);
        true
    }

    /// Ends a resync because all blocks are in sync. This node reports its new state, from which the peer infers the end.
    pub(super) fn end_resync(&mut self, env: &mut VolumeContext<'_, '_>) {
        let as_target = self.state.connection == Conn::SyncTarget;
        let is_drbd =
            env.line.as_ref().is_some_and(|line| line.agreed.policies.rules == ComparisonRules::Drbd);
        (self.resync, self.is_resync_end_reported) = (None, false);
        self.drop_fallback_uuids();
        if let Some(disk) = &mut self.disk {
            disk.superblock.flags = disk.superblock.flags.with(SuperblockFlags::FOUND_DIFFERING, false);
        }
        if as_target {
            self.record_target_sync_end(env);
            self.change(
                env,
                ReplicaState { connection: Conn::Connected, disk: DiskState::UpToDate, ..self.state },
            );
            self.is_resync_end_unconfirmed = !is_drbd && !self.is_resync_end_confirmed;
            if is_drbd {
                // A DRBD source notices the end only if it has processed all acknowledgements first, and those travel on the
                // other socket.
                self.state_repeats = STATE_REPEATS;
                self.answer(env, MetaPacket::Ping);
            }
        } else {
            self.record_source_sync_end(env);
            self.change(
                env,
                ReplicaState { connection: Conn::Connected, peer_disk: DiskState::UpToDate, ..self.state },
            );
            // The target may continue alone once it has the confirmation, so the end must be persisted on this disk first.
            self.must_confirm_resync_end = !is_drbd;
        }
        if let (Some(own), Some(peer)) = (self.uuids(), &mut self.met.uuids) {
            *peer = own;
        }
        if let Some(disk) = &mut self.disk {
            // Persist the cleared bits, or everything would be copied again after a crash.
            disk.metadata.settle();
        }
        self.tell(env, VolumeEvent::ResyncEnds { as_target });
    }

    /// Handles a ping reply, which shows that the peer has processed everything sent on the meta socket before the ping.
    pub fn handle_ping_ack(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.state_repeats > 0 {
            self.state_repeats -= 1;
            self.send_replica_state(env);
        }
    }

    /// Stops the resync after a disconnect.
    pub(super) fn stop_resync(&mut self) {
        let is_idle = |(key, work): (usize, &VolumeOperation)| match work {
            // The other fetches are still at the disk.
            VolumeOperation::Fetch(fetch)
                if !matches!(fetch.stage, FetchStage::Writing | FetchStage::Reading) =>
            {
                Some(key)
            }
            _ => None,
        };
        let idle: Vec<usize> = self.works.iter().filter_map(is_idle).collect();
        idle.into_iter().for_each(|key| self.drop_fetch(key));
        if let (Some(disk), Some(mut resync)) = (&mut self.disk, self.resync.take()) {
            disk.metadata.bitmap().close(&mut resync.cursor);
        }
    }
}
