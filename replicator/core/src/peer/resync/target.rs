//! The target's requests for blocks.
//!
//! ```text
//!   Locking ─▶ Reading (only with checksums) ─▶ Requested ─▶ Received ─▶ Writing ─▶ Written ─▶ flush ─▶ bits cleared, RS_WRITE_ACK
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use base::Mono;
use base::invariant::{Checked, ensure, require};
use block::{Bufs, Op, Request};
use replicator_formats::ondisk::Bitmap;
use replicator_formats::wire::packet::{BlockAck, BlockRequest, DataHead};
use replicator_formats::wire::{BlockId, ConnectionState as Conn, DataPacket, DpFlags, Extent, MetaPacket};

use super::pass::{FetchLimits, ResyncRun};
use super::sparse;
use crate::peer::buffer_copy;
use crate::peer::effect::{Effect, ResyncStep};
use crate::peer::operation::{FetchKey, InternalFlush, Key, Table};
use crate::peer::range_locks::RangeLockKind;
use crate::peer::shared::context::Context;
use crate::peer::units::{BLOCK_BYTES, SECTOR_BYTES, extent, sectors};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchStage {
    Locking,
    /// Reading the local blocks, so that the source sends only what differs.
    Reading,
    Requested,
    /// The data has arrived but must wait for another request to the same blocks.
    Received,
    /// This many disk requests are in flight.
    Writing(usize),
    Written,
}

/// A request for blocks from the source.
#[derive(Debug)]
struct Fetch {
    /// The serial number of the resync to which this fetch belongs.
    resync: u32,
    id: BlockId,
    blocks: Range<u64>,
    sectors: Range<u64>,
    stage: FetchStage,
    /// A copy of data that the source cannot verify. The local blocks are preserved before it replaces them.
    in_doubt_data: Option<Bufs>,
    /// The writes to submit.
    requests: Vec<Request>,
    requested_at: Mono,
    /// The source has the same data, so nothing is written.
    is_same: bool,
}

/// The resync to this node, and its fetches. Those at the disk can outlast it.
#[derive(Debug, Default)]
pub struct Target {
    run: Option<ResyncRun>,
    last_serial: u32,
    fetches: Table<FetchKey, Fetch>,
    /// The fetches that were sent to the source, by their first sector.
    requested: BTreeMap<u64, FetchKey>,
}

impl Target {
    // The passes over the bitmap.

    pub(super) fn start_pass(&mut self, cx: &mut Context<'_>) {
        if let Some((run, bitmap)) = self.run.as_mut().zip(cx.disk.bitmap()) {
            return run.restart(bitmap);
        }

        self.last_serial = self.last_serial.wrapping_add(1);
        self.run = Some(ResyncRun::new(self.last_serial));
    }

    pub(super) fn run(&mut self) -> Option<&mut ResyncRun> {
        self.run.as_mut()
    }

    /// Whether all blocks of this pass were requested and have arrived.
    pub(super) fn is_pass_finished(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.is_pass_finished() && !run.is_cancelled())
    }

    pub(super) fn unreadable_blocks(&self) -> u64 {
        self.run.as_ref().map_or(0, ResyncRun::unreadable_blocks)
    }

    /// Delays a pass that retries unreadable blocks. Returns the delay.
    pub(super) fn delay_pass(&mut self, now: Mono) -> Option<Duration> {
        self.run.as_mut().map(|run| run.schedule_retry(now))
    }

    /// Ends the resync after a finished pass.
    pub(super) fn finish(&mut self) {
        self.run = None;
    }

    pub(super) fn stop(&mut self, cx: &mut Context<'_>) -> Checked {
        for key in self
            .fetches
            .keys_where(|fetch| !matches!(fetch.stage, FetchStage::Reading | FetchStage::Writing(_)))
        {
            self.remove(cx, key)?;
        }

        if let Some((run, bitmap)) = self.run.take().zip(cx.disk.bitmap()) {
            run.close(bitmap);
        }
        Ok(())
    }

    pub(super) fn fetches_in_flight(&self) -> usize {
        self.fetches.len()
    }

    pub(super) fn next_deadline(&self) -> Option<Mono> {
        self.run.as_ref()?.next_deadline()
    }

    pub fn tick(&mut self, now: Mono) {
        if let Some(run) = &mut self.run {
            run.tick(now);
        }
    }

    /// Writes what has arrived, and requests more blocks before `end_block`. Returns whether there was progress.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>, end_block: u64) -> Checked<bool> {
        let mut made_progress = false;

        for key in self.run.as_mut().map(ResyncRun::take_blocked_fetches).unwrap_or_default() {
            made_progress |= self.write_or_block(cx, key)?;
        }

        let limits = FetchLimits {
            end_block,
            competing: cx.competing_io(cx.now),
            packet_bytes: cx.peer().packet_bytes,
            bytes_per_second: cx.config.resync_bytes_per_second,
        };
        while cx.state().connection == Conn::SyncTarget
            && let Some(run) = self.run.as_mut().filter(|run| !run.is_cancelled())
            && let Some(bitmap) = cx.shared.disk.bitmap()
        {
            let resync = run.serial();

            match run.next_fetch(cx.now, &limits, bitmap) {
                Ok(Some(blocks)) => self.new_fetch(cx, resync, blocks)?,
                Ok(None) => break,
                Err(_) => {
                    cx.emit(Effect::FailDisk);
                    return Ok(made_progress);
                }
            }
            made_progress = true;
        }

        // One flush covers everything that was written since the last one.
        if let Some(run) = &mut self.run
            && run.begin_flush(cx.now)
        {
            cx.flush(InternalFlush::Resync { resync: run.serial() });
        }
        Ok(made_progress)
    }

    // Requests.

    fn new_fetch(&mut self, cx: &mut Context<'_>, resync: u32, blocks: Range<u64>) -> Checked {
        let sectors = cx.size.sectors_of(&blocks);
        let key = self.fetches.insert(Fetch {
            resync,
            id: BlockId::SYNCER,
            blocks,
            sectors: sectors.clone(),
            stage: FetchStage::Locking,
            in_doubt_data: None,
            requests: Vec::new(),
            requested_at: cx.now,
            is_same: false,
        });

        if cx.ranges.acquire(key, &sectors, RangeLockKind::Fetching) {
            self.request_blocks(cx, key)
        } else {
            Ok(())
        }
    }

    /// Requests the blocks of a fetch that holds its range. If digests are compared, first reads the local blocks.
    pub fn request_blocks(&mut self, cx: &mut Context<'_>, key: FetchKey) -> Checked {
        let fetch = self.fetches.get_mut(key)?;
        fetch.requested_at = cx.now;

        let has_algorithm = cx.parameters().is_some_and(|parameters| parameters.csums.is_some());
        if has_algorithm && (cx.reports.follows_crash() || !cx.config.csums_after_crash_only) {
            fetch.stage = FetchStage::Reading;
            cx.submit(key, cx.read_request(&fetch.sectors));
            return Ok(());
        }

        let is_thin = cx.peer().thin_resync && cx.disk.supports_discards();
        self.send_request(
            cx,
            key,
            if is_thin { DataPacket::RsThinReq } else { DataPacket::RsDataRequest },
            Bufs::new(),
        )
    }

    fn send_request(
        &mut self,
        cx: &mut Context<'_>,
        key: FetchKey,
        packet: fn(BlockRequest) -> DataPacket,
        payload: Bufs,
    ) -> Checked {
        let fetch = self.fetches.get_mut(key)?;
        let extent = require(extent(&fetch.sectors), "a fetch fits in one packet")?;

        // With its own ID, a late reply is never matched to another request.
        fetch.id = if cx.peer().request_ids { key.block_id() } else { BlockId::SYNCER };
        fetch.stage = FetchStage::Requested;
        self.requested.insert(fetch.sectors.start, key);

        cx.send_with_payload(packet(BlockRequest { extent, id: fetch.id }), payload);
        Ok(())
    }

    // Replies.

    /// Finds the fetch to which a reply belongs, and reports a reply that has none. Some replies repeat the request's ID.
    fn match_reply(
        &self,
        cx: &mut Context<'_>,
        reply: &str,
        at: Extent,
        id: Option<BlockId>,
    ) -> Option<FetchKey> {
        let is_awaited = |fetch: &Fetch| {
            fetch.stage == FetchStage::Requested
                && fetch.sectors == sectors(at)
                && id.is_none_or(|id| id == fetch.id)
        };
        let key = self
            .requested
            .get(&at.sector().get())
            .filter(|key| self.fetches.find(**key).is_some_and(is_awaited));

        if key.is_none() {
            cx.unexpected_reply(format!("received {reply} for blocks that were not requested: {at:?}"));
        }
        key.copied()
    }

    pub fn data_received(&mut self, cx: &mut Context<'_>, head: &DataHead, data: Bufs) -> Checked {
        let Some(key) = self.match_reply(cx, "resync data", head.extent, Some(head.id)) else {
            return Ok(());
        };
        let fetch = self.fetches.get_mut(key)?;
        let offset = head.extent.sector().byte();

        if head.flags.has(DpFlags::IN_DOUBT) && cx.peer().read_flags {
            fetch.in_doubt_data = Some(buffer_copy::copy(cx.pool, &data, 0, head.extent.bytes().into()));
        }
        fetch.requests = if cx.disk.supports_discards() {
            sparse::write_requests(cx.pool, offset, data)
        } else {
            vec![Request::write(offset, data, false)]
        };

        self.write_or_block(cx, key).map(drop)
    }

    /// Handles the reply that the blocks are all zeroes.
    pub fn zeroes_received(&mut self, cx: &mut Context<'_>, at: Extent) -> Checked {
        let Some(key) = self.match_reply(cx, "RS_DEALLOCATED", at, None) else { return Ok(()) };
        self.fetches.get_mut(key)?.requests =
            vec![sparse::hole_request(at.sector().byte(), at.bytes().into())];

        self.write_or_block(cx, key).map(drop)
    }

    /// Handles the reply that the source has the same data. The local data still needs a flush, because it may be only in the disk's cache.
    pub fn blocks_are_equal(&mut self, cx: &mut Context<'_>, at: Extent) -> Checked {
        let Some(key) = self.match_reply(cx, "RS_IS_IN_SYNC", at, None) else { return Ok(()) };
        self.fetches.get_mut(key)?.is_same = true;

        self.record_written(cx, key)
    }

    /// Handles the reply that the source cannot read the blocks.
    pub fn blocks_are_unreadable(&mut self, cx: &mut Context<'_>, at: Extent) -> Checked {
        let Some(key) = self.match_reply(cx, "NEG_RS_DREPLY", at, None) else { return Ok(()) };

        self.current_run()?.add_unreadable_blocks((u64::from(at.bytes()) / BLOCK_BYTES).max(1));
        self.remove(cx, key).map(drop)
    }

    /// Handles the reply that the source has gone Ahead.
    pub fn request_cancelled(&mut self, cx: &mut Context<'_>, ack: &BlockAck) -> Checked {
        let Some(key) = self.match_reply(cx, "RS_CANCEL", ack.extent, Some(ack.id)) else { return Ok(()) };

        self.current_run()?.cancel();
        self.remove(cx, key).map(drop)
    }

    #[track_caller]
    fn current_run(&mut self) -> Checked<&mut ResyncRun> {
        require(self.run.as_mut(), "only a fetch at the disk outlasts its resync")
    }

    // The disk.

    /// Writes the received blocks, unless earlier peer writes to them or the superblock must go first. Returns whether it did.
    fn write_or_block(&mut self, cx: &mut Context<'_>, key: FetchKey) -> Checked<bool> {
        let fetch = self.fetches.get_mut(key)?;
        fetch.stage = FetchStage::Received;

        if cx.ranges.has_peer_write(&fetch.sectors) || cx.disk.is_superblock_pending() {
            self.current_run()?.block_fetch(key);
            return Ok(false);
        }

        cx.ranges.change(key, &fetch.sectors, RangeLockKind::Resync);
        submit_writes(cx, key, fetch);
        Ok(true)
    }

    /// Completes a read or write of a fetch.
    pub fn disk_done(&mut self, cx: &mut Context<'_>, key: FetchKey, request: &Request) -> Checked {
        match request.result {
            Ok(()) => self.continue_fetch(cx, key, Some(&request.bufs)),
            Err(error) if request.op == Op::Read && cx.is_repairable(&error) => {
                self.continue_fetch(cx, key, None)
            }
            Err(_) => {
                cx.emit(Effect::FailDisk);
                cx.emit(ResyncStep::FetchFailed(key));
                Ok(())
            }
        }
    }

    pub(super) fn fetch_failed(&mut self, cx: &mut Context<'_>, key: FetchKey) -> Checked {
        ensure(!cx.has_disk(), "a disk on which a resync has failed is detached")?;

        self.continue_fetch(cx, key, None)
    }

    /// `data` is what the disk request has read, unless it failed.
    fn continue_fetch(&mut self, cx: &mut Context<'_>, key: FetchKey, data: Option<&Bufs>) -> Checked {
        let fetch = self.fetches.get_mut(key)?;
        if let FetchStage::Writing(in_flight @ 2..) = fetch.stage {
            fetch.stage = FetchStage::Writing(in_flight - 1);
            return Ok(());
        }

        // If the fetch belongs to an earlier connection, the source does not know that the data arrived.
        let is_current = self.run.as_ref().is_some_and(|run| run.serial() == fetch.resync);
        if !is_current || !cx.has_disk() {
            return self.remove(cx, key).map(drop);
        }

        match (fetch.stage, data, cx.parameters().and_then(|parameters| parameters.csums)) {
            (FetchStage::Reading, Some(data), Some(algorithm)) => {
                let digest = cx.payload(&buffer_copy::digest(algorithm, data));
                self.send_request(cx, key, DataPacket::CsumRsRequest, digest)
            }
            (FetchStage::Reading, ..) => self.send_request(cx, key, DataPacket::RsDataRequest, Bufs::new()),
            _ if fetch.requests.is_empty() => self.record_written(cx, key),
            _ => {
                submit_writes(cx, key, fetch);
                Ok(())
            }
        }
    }

    fn record_written(&mut self, cx: &mut Context<'_>, key: FetchKey) -> Checked {
        let fetch = self.fetches.get_mut(key)?;
        fetch.stage = FetchStage::Written;

        let bytes = (fetch.blocks.end - fetch.blocks.start) * BLOCK_BYTES;
        let latency = cx.now.since(fetch.requested_at);
        let run = self.current_run()?;
        run.record_fetch_written(
            key,
            cx.now,
            cx.competing_io(cx.now),
            bytes,
            latency,
            cx.config.resync_window_bytes,
        );

        if cx.disk.has_volatile_cache() {
            return Ok(());
        }
        let durable = run.take_written();
        self.acknowledge(cx, durable)
    }

    /// Records a successful flush, unless it belongs to an earlier resync.
    pub fn flush_done(&mut self, cx: &mut Context<'_>, resync: u32) -> Checked {
        let Some(run) = self.run.as_mut().filter(|run| run.serial() == resync) else { return Ok(()) };
        let durable = run.end_flush(cx.now);

        self.acknowledge(cx, durable)
    }

    /// Clears the bits of fetches that are durable, and lets the source clear its own.
    fn acknowledge(&mut self, cx: &mut Context<'_>, durable: Vec<FetchKey>) -> Checked {
        for key in durable {
            cx.disk.clear_pinned_blocks(self.fetches.get(key)?.blocks.clone())?;
            let fetch = self.remove(cx, key)?;

            if let Some(extent) = extent(&fetch.sectors).filter(|_| !fetch.is_same) {
                cx.send_ack(MetaPacket::RsWriteAck, extent, fetch.id);
            }
        }

        Ok(())
    }

    fn remove(&mut self, cx: &mut Context<'_>, key: FetchKey) -> Checked<Fetch> {
        let fetch = self.fetches.remove(key)?;
        self.requested.remove(&fetch.sectors.start);
        cx.ranges.release(key, &fetch.sectors);

        if let Some(bitmap) = cx.disk.bitmap() {
            bitmap.release(Bitmap::page_of(fetch.blocks.start));
        }
        if let Some(run) = &mut self.run {
            run.fetch_ended(fetch.resync, &fetch.blocks);
        }
        Ok(fetch)
    }

    pub(super) fn check_invariants(&self) -> Checked {
        let serial = self.run.as_ref().map(ResyncRun::serial);
        let mut blocks = 0;

        for fetch in self.fetches.values() {
            let is_current = Some(fetch.resync) == serial;
            let is_at_disk = matches!(fetch.stage, FetchStage::Reading | FetchStage::Writing(_));

            ensure(is_current || is_at_disk, "only a fetch at the disk outlasts its resync")?;
            blocks += if is_current { fetch.blocks.end - fetch.blocks.start } else { 0 };
        }

        ensure(self.requested.values().all(|key| self.fetches.contains(*key)), "a requested fetch exists")?;
        ensure(
            self.run.as_ref().map_or(0, ResyncRun::blocks_in_flight) == blocks,
            "the window counts the blocks of all fetches",
        )
    }
}

/// Submits the writes of a fetch, or first the request that preserves the local blocks.
fn submit_writes(cx: &mut Context<'_>, key: FetchKey, fetch: &mut Fetch) {
    if let Some(data) = fetch.in_doubt_data.take().filter(|_| cx.disk.has_checksums()) {
        fetch.stage = FetchStage::Writing(1);
        let request = Request::write(fetch.sectors.start * SECTOR_BYTES, data, false);
        return cx.submit_checked(key, checksums::Access::Preserve, request);
    }

    fetch.stage = FetchStage::Writing(fetch.requests.len());
    for request in fetch.requests.drain(..) {
        cx.submit(key, request);
    }
}
