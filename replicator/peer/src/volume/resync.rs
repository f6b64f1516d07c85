//! Resync. The node with the older data requests blocks, and the other node sends them.
//!
//! ```text
//!   target: request ─▶ data ─▶ written ─▶ durable ─▶ bits cleared ─▶ RS_WRITE_ACK
//!   source:            read ─▶ sent ───────────────────────────────▶ bits cleared
//! ```
//!
//! Once the source reads a block, no application on either node writes to that block until the acknowledgement. Older data therefore
//! never overwrites newer data. A bit is cleared only when the data can no longer be lost.

use std::ops::Range;

use base::Mono;
use block::{Bufs, IoError, Request};
use replicator_ondisk::{Bitmap, SuperblockFlags};
use replicator_wire::packet::{BlockAck, BlockRequest, DataHead};
use replicator_wire::{
    BlockId, ConnectionState as Conn, DataPacket, DiskState, DpFlags, Extent, Features, MetaPacket,
    ReplicaState, Uuid,
};

use super::parts::{FetchLimits, Resync};
use super::submit::{make_block_id, packet_bytes};
use super::{
    BLOCK_BYTES, BLOCK_SECTORS, ReplicatedVolume, SECTOR_BYTES, VolumeContext, VolumeOperation, extent,
    sectors, sparse,
};
use crate::api::VolumeEvent;
use crate::buffer_copy;
use crate::generation::ComparisonRules;
use crate::range_locks::{RangeLockKind, RangeLockToken};

impl ResyncFetch {
    pub(super) fn has_id(&self, id: BlockId) -> bool {
        self.id == id
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchStage {
    /// Waiting for its range lock.
    Locking,
    /// Reading the local blocks, so that the source sends only what differs.
    Reading,
    Requested,
    /// The data has arrived but must wait for another request to the same blocks.
    Received,
    Writing,
    Written,
}

/// A request for resync blocks from the peer.
#[derive(Debug)]
pub(super) struct ResyncFetch {
    /// The serial number of the resync to which this fetch belongs.
    serial: u32,
    /// The request's ID. The key does not identify a request, because keys are reused.
    id: BlockId,
    blocks: Range<u64>,
    sectors: Range<u64>,
    stage: FetchStage,
    /// A copy of data that the source cannot verify. The local blocks are preserved before it replaces them.
    in_doubt_data: Option<Bufs>,
    /// The writes to submit.
    requests: Vec<Request>,
    /// The number of disk requests in flight.
    in_flight: usize,
    requested_at: Mono,
    /// The source has the same data, so nothing is written.
    is_same: bool,
}

impl ReplicatedVolume {
    // The target.

    /// Handles SYNC_UUID, with which the source names the target's generation during the resync.
    pub fn handle_sync_uuid(&mut self, env: &mut VolumeContext<'_, '_>, uuid: Uuid) {
        // The packet may overtake the reply to the state change request that caused it.
        let is_sync_requested = self.admin.pending_change().is_some_and(|a| a.is_for(Conn::StartingSyncT));
        if is_sync_requested || self.state.connection == Conn::StartingSyncT {
            return self.exchange.defer_peer_uuid(uuid);
        }
        if !matches!(self.state.connection, Conn::WFSyncUUID | Conn::WFBitMapT | Conn::Behind) {
            return self.handle_unexpected_reply(
                env,
                format!("unexpected SYNC_UUID in state {}", self.state.connection),
            );
        }
        if !self.may_resync(env) {
            return self.exchange.defer_peer_uuid(uuid);
        }
        self.fallback.save_uuids(self.uuids());
        self.record_target_sync_start(env, uuid);
        let blocks = self.out_of_sync().unwrap_or_default();
        self.new_resync();
        // Reset this even if the resync is paused before its first block.
        self.resync_end.target_started();
        self.change_state(
            env,
            ReplicaState { connection: Conn::SyncTarget, disk: DiskState::Inconsistent, ..self.state },
        );
        // The disk must be recorded as Inconsistent before anything is written to it.
        self.update_superblock(env, |_| ());
        self.notify(env, VolumeEvent::ResyncStarted { blocks });
        self.advance(env);
    }

    /// Whether the `BeforeResync` notification has been answered. Sends it if necessary.
    pub(super) fn may_resync(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if !self.config.waits_for_resync_handler || self.exchange.is_notification_acknowledged() {
            return true;
        }
        if self.exchange.begin_notification() {
            self.notify(env, VolumeEvent::BeforeResync);
        }
        false
    }

    /// Handles the answer to the `BeforeResync` notification.
    pub fn allow_resync_start(&mut self, env: &mut VolumeContext<'_, '_>) {
        if !self.exchange.acknowledge_notification() {
            return;
        }
        if let Some(uuid) = self.exchange.take_deferred_peer_uuid() {
            self.handle_sync_uuid(env, uuid);
        }
        self.advance(env);
    }

    /// Runs the due timers. A throttled resync may continue, and a wait for the peer may expire.
    pub fn tick(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.primary_return.tick(env.cx.now);
        self.waiters.wake_if(self.io_policy.tick(env.cx.now));
        if let Some(resync) = &mut self.resync {
            resync.tick(env.cx.now);
        }
        if let Some(verify) = &mut self.verify {
            verify.tick();
        }
        self.advance(env);
    }

    /// When to call [`ReplicatedVolume::tick`].
    pub fn next_deadline(&self) -> Option<Mono> {
        let resync = self.resync.as_ref().and_then(Resync::next_deadline);
        let verify = self.verify.as_ref().and_then(|verify| verify.next_deadline());
        [
            resync,
            verify,
            self.ahead.next_deadline(),
            self.primary_return.deadline(),
            self.io_policy.grace_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Starts a pass at the first block. Requests from an earlier resync on this connection stay in flight.
    fn new_resync(&mut self) {
        self.unused.start_pass();
        match (&mut self.resync, &mut self.disk) {
            (Some(resync), Some(disk)) => resync.restart(disk.metadata.bitmap()),
            _ => self.resync = Some(Resync::new(self.ids.next_serial())),
        }
    }

    /// Requests more blocks and finishes completed ones. Returns whether there was progress.
    pub(super) fn advance_resync(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut made_progress = self.clear_acked_source_blocks(env);
        if self.resync.is_none() || !matches!(self.state.connection, Conn::SyncTarget | Conn::Behind) {
            return made_progress;
        }
        made_progress |= self.submit_waiting_fetches(env);
        let is_running = |v: &ReplicatedVolume| {
            v.state.connection == Conn::SyncTarget && v.resync.as_ref().is_some_and(|r| !r.is_cancelled())
        };
        while is_running(self)
            && let Some(blocks) = self.next_fetch(env)
        {
            made_progress = true;
            self.new_fetch(env, blocks);
        }
        self.flush_resync_writes(env);
        if !is_running(self) {
            return made_progress;
        }
        let Some(resync) = &self.resync else { return made_progress };
        let is_pass_finished = resync.is_pass_finished() && self.are_bitmaps_idle();
        if is_pass_finished && !self.is_superblock_pending() {
            let unreadable = resync.unreadable_blocks();
            match self.out_of_sync() {
                Some(0) => self.end_resync(env),
                _ if unreadable > 0 => self.handle_unreadable_blocks(env, unreadable),
                // Blocks were marked behind the cursor.
                _ => self.new_resync(),
            }
            return true;
        }
        made_progress
    }

    /// The next blocks to request, if the window and the rate limit allow that.
    fn next_fetch(&mut self, env: &mut VolumeContext<'_, '_>) -> Option<Range<u64>> {
        let limits = FetchLimits {
            end_block: self.unused.fetch_limit(),
            competing: self.competing_io(env.cx.now),
            packet_bytes: packet_bytes(env),
            bytes_per_second: self.config.resync_bytes_per_second,
        };
        let (resync, disk) = (self.resync.as_mut()?, self.disk.as_mut()?);
        resync
            .next_fetch(env.cx.now, &limits, disk.metadata.bitmap())
            .inspect_err(|_| self.fail_disk(env))
            .ok()?
    }

    fn new_fetch(&mut self, env: &mut VolumeContext<'_, '_>, blocks: Range<u64>) {
        let end = (blocks.end * BLOCK_SECTORS).min(self.sizes.device());
        let sectors = blocks.start * BLOCK_SECTORS..end;
        let serial = self.resync.as_ref().map_or(0, Resync::serial);
        let fetch = ResyncFetch {
            serial,
            id: BlockId::SYNCER,
            blocks,
            sectors: sectors.clone(),
            stage: FetchStage::Locking,
            in_doubt_data: None,
            requests: Vec::new(),
            in_flight: 0,
            requested_at: env.cx.now,
            is_same: false,
        };
        let key = self.operations.insert(VolumeOperation::Fetch(fetch));
        if self.lock_range_or_queue(key, sectors, RangeLockKind::Fetching) {
            self.request_blocks(env, key);
        }
    }

    /// Requests blocks. If digests are compared, first reads the local blocks.
    pub(super) fn request_blocks(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let parameters = env.link.as_ref().map(|link| link.parameters);
        let uses_checksums = self.handshake.follows_crash() || !self.config.csums_after_crash_only;
        let Some(VolumeOperation::Fetch(fetch)) = self.operations.get_mut(key) else { return };
        fetch.requested_at = env.cx.now;
        if uses_checksums && parameters.is_some_and(|a| a.csums.is_some()) {
            (fetch.stage, fetch.in_flight) = (FetchStage::Reading, 1);
            let (start, len) =
                (fetch.sectors.start, (fetch.sectors.end - fetch.sectors.start) * SECTOR_BYTES);
            let buf = env.cx.pool.get(len as usize);
            return self.submit_disk_request(
                env,
                key,
                Request::read(start * SECTOR_BYTES, Bufs::from_iter([buf])),
            );
        }
        let thin = parameters.is_some_and(|a| a.dialect.features.has(Features::THIN_RESYNC));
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
        let Some(VolumeOperation::Fetch(fetch)) = self.operations.get_mut(key) else { return };
        (fetch.stage, fetch.id) = (FetchStage::Requested, id);
        self.block_requests.insert(fetch.sectors.start, key);
        if let Some(extent) = extent(&fetch.sectors) {
            self.send_with_payload(env, packet(BlockRequest { extent, id }), payload);
        }
    }

    /// Sends the digest of the local blocks to the source.
    fn send_checksum_request(&mut self, env: &mut VolumeContext<'_, '_>, key: usize, data: &Bufs) {
        let Some(algorithm) = env.link.as_ref().and_then(|link| link.parameters.csums) else {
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
            return self.handle_unexpected_reply(
                env,
                format!("received RS_IS_IN_SYNC for blocks that were not requested: {at:?}"),
            );
        };
        if let Some(VolumeOperation::Fetch(fetch)) = self.operations.get_mut(key) {
            // The local data still needs a flush, because it may be only in the disk's cache.
            (fetch.stage, fetch.is_same) = (FetchStage::Written, true);
        }
        self.record_fetch_written(env, key);
        self.advance(env);
    }

    /// Handles the reply that the source cannot read some blocks.
    pub fn handle_source_read_error(&mut self, env: &mut VolumeContext<'_, '_>, at: Extent) {
        if self.handle_verify_read_error(env, at) {
            return;
        }
        let Some(key) = self.find_block_request(at) else {
            return self.handle_unexpected_reply(
                env,
                format!("received NEG_RS_DREPLY for blocks that were not requested: {at:?}"),
            );
        };
        self.drop_fetch(key);
        if let Some(resync) = &mut self.resync {
            resync.add_unreadable_blocks(u64::from(at.bytes() / 4096).max(1));
        }
        self.advance(env);
    }

    /// The ID for a block request. DRBD accepts only one fixed ID in the final acknowledgement. Between two Plinth nodes, each request
    /// has its own ID, so that a late reply is never matched to another request.
    pub(super) fn block_request_id(&mut self, env: &VolumeContext<'_, '_>, key: usize) -> BlockId {
        let rules = env.link.as_ref().map(|link| link.parameters.policies.rules);
        if !matches!(rules, Some(ComparisonRules::Plinth { .. })) {
            return BlockId::SYNCER;
        }
        make_block_id(self.ids.next_serial(), key)
    }

    pub(super) fn find_block_request(&self, at: Extent) -> Option<usize> {
        let key = self.block_requests.find(at)?;
        match self.operations.get(key) {
            Some(VolumeOperation::Fetch(f))
                if f.stage == FetchStage::Requested && f.sectors == sectors(at) =>
            {
                Some(key)
            }
            _ => None,
        }
    }

    /// Handles the reply that the requested blocks are all zeroes.
    pub fn handle_zero_blocks(&mut self, env: &mut VolumeContext<'_, '_>, at: Extent) {
        match self.find_block_request(at) {
            Some(key) => self.queue_resync_write(env, key, at, None),
            None => self.handle_unexpected_reply(
                env,
                format!("received RS_DEALLOCATED for blocks that were not requested: {at:?}"),
            ),
        }
    }

    /// Handles the data of requested blocks.
    pub fn handle_resync_data(&mut self, env: &mut VolumeContext<'_, '_>, head: &DataHead, data: Bufs) {
        let DataHead { extent: at, id, flags, .. } = *head;
        let preserves = flags.has(DpFlags::IN_DOUBT) && super::sizes::is_plinth_peer(env);
        let matches_reply =
            |key: &usize| matches!(self.operations.get(*key), Some(VolumeOperation::Fetch(f)) if f.id == id);
        match self.find_block_request(at).filter(matches_reply) {
            Some(key) => {
                if let Some(VolumeOperation::Fetch(fetch)) =
                    self.operations.get_mut(key).filter(|_| preserves)
                {
                    fetch.in_doubt_data = Some(buffer_copy::copy(env.cx.pool, &data, 0, at.bytes().into()));
                }
                self.queue_resync_write(env, key, at, Some(data));
            }
            None => self.handle_unexpected_reply(
                env,
                format!("received resync data for blocks that were not requested: {at:?}"),
            ),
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
        let Some(VolumeOperation::Fetch(fetch)) = self.operations.get_mut(key) else { return };
        fetch.stage = FetchStage::Received;
        fetch.requests = match data {
            Some(data) if discards => sparse::write_requests(env.cx.pool, at.sector().byte(), data),
            Some(data) => vec![Request::write(at.sector().byte(), data, false)],
            None => vec![sparse::hole_request(at.sector().byte(), at.bytes().into())],
        };
        if !self.write_fetched_blocks(env, key)
            && let Some(resync) = &mut self.resync
        {
            resync.block_fetch(key);
        }
        self.advance(env);
    }

    /// Writes the received blocks once all earlier peer writes to them have completed. Returns false if the fetch must keep
    /// waiting.
    fn write_fetched_blocks(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) -> bool {
        let Some(VolumeOperation::Fetch(fetch)) = self.operations.get(key) else { return true };
        let sectors = fetch.sectors.clone();
        if self.awaits_peer_write(&sectors) || self.is_superblock_pending() {
            return false;
        }
        self.ranges.change(RangeLockToken(key as u64), sectors.start, RangeLockKind::Resync);
        self.submit_fetched_blocks(env, key);
        true
    }

    fn submit_fetched_blocks(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let has_checksums = self.has_checksums();
        let Some(VolumeOperation::Fetch(fetch)) = self.operations.get_mut(key) else { return };
        if let Some(data) = fetch.in_doubt_data.take().filter(|_| has_checksums) {
            (fetch.stage, fetch.in_flight) = (FetchStage::Writing, 1);
            let request = Request::write(fetch.sectors.start * SECTOR_BYTES, data, false);
            return self.submit_checked(env, key, checksums::Access::Preserve, request);
        }
        let requests = std::mem::take(&mut fetch.requests);
        (fetch.stage, fetch.in_flight) = (FetchStage::Writing, requests.len());
        requests.into_iter().for_each(|request| self.submit_disk_request(env, key, request));
    }

    /// Whether an earlier peer write to these sectors has not reached the local disk yet.
    pub(super) fn awaits_peer_write(&self, sectors: &Range<u64>) -> bool {
        self.ranges.holders(sectors).any(|(_, _, kind)| kind == RangeLockKind::PeerWrite)
            || self.ranges.awaits(sectors, RangeLockKind::PeerWrite)
    }

    fn submit_waiting_fetches(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let Some(resync) = &mut self.resync else { return false };
        let waiting = resync.take_blocked_fetches();
        let before = waiting.len();
        let still_blocked: Vec<usize> =
            waiting.into_iter().filter(|&key| !self.write_fetched_blocks(env, key)).collect();
        let made_progress = still_blocked.len() < before;
        if let Some(resync) = &mut self.resync {
            resync.restore_blocked_fetches(still_blocked);
        }
        made_progress
    }

    /// Completes a disk read or write of resync blocks.
    pub(super) fn fetch_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        request: &Request,
        result: Result<(), IoError>,
    ) {
        if result.is_err_and(|error| request.op != block::Op::Read || !self.is_repairable(&error)) {
            self.fail_disk(env);
        }
        let has_disk = self.has_disk();
        let Some(VolumeOperation::Fetch(fetch)) = self.operations.get_mut(key) else { return };
        fetch.in_flight -= 1;
        if fetch.in_flight > 0 {
            return;
        }
        // If the fetch belongs to an earlier connection, the source does not know that the data arrived.
        let is_current = self.resync.as_ref().is_some_and(|resync| resync.serial() == fetch.serial);
        if !is_current || !has_disk {
            return self.drop_fetch(key);
        }
        if fetch.stage == FetchStage::Reading && result.is_err() {
            return self.send_block_request(env, key, DataPacket::RsDataRequest, Bufs::new());
        }
        if fetch.stage == FetchStage::Reading {
            return self.send_checksum_request(env, key, &request.bufs);
        }
        if !fetch.requests.is_empty() {
            return self.submit_fetched_blocks(env, key);
        }
        fetch.stage = FetchStage::Written;
        self.record_fetch_written(env, key);
    }

    fn record_fetch_written(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let (now, competing) = (env.cx.now, self.competing_io(env.cx.now));
        if let (Some(resync), Some(VolumeOperation::Fetch(fetch))) =
            (&mut self.resync, self.operations.get(key))
        {
            let bytes = (fetch.blocks.end - fetch.blocks.start) * BLOCK_BYTES;
            let took = now.since(fetch.requested_at);
            resync.record_fetch_written(key, now, competing, bytes, took, self.config.resync_window_bytes);
        }
        if self.disk.as_ref().is_some_and(|d| !d.attachment.volatile_cache) {
            self.ack_durable_fetches(env, usize::MAX);
        }
    }

    /// Issues one flush for everything written since the last one.
    fn flush_resync_writes(&mut self, env: &mut VolumeContext<'_, '_>) {
        let Some(flush) = self.resync.as_mut().and_then(|resync| resync.begin_flush(env.cx.now)) else {
            return;
        };
        let key = self.operations.insert(VolumeOperation::ResyncFlush(flush));
        self.submit_disk_request(env, key, Request::flush());
    }

    pub(super) fn handle_resync_flushed(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::ResyncFlush(flush)) = self.operations.try_remove(key) else { return };
        if result.is_err() {
            return self.fail_disk(env);
        }
        if let Some(count) = self.resync.as_mut().and_then(|resync| resync.end_flush(&flush, env.cx.now)) {
            self.ack_durable_fetches(env, count);
        }
    }

    fn ack_durable_fetches(&mut self, env: &mut VolumeContext<'_, '_>, count: usize) {
        let Some(resync) = &mut self.resync else { return };
        for key in resync.take_written(count) {
            let Some(VolumeOperation::Fetch(fetch)) = self.operations.get(key) else { continue };
            let (blocks, extent) = (fetch.blocks.clone(), extent(&fetch.sectors).filter(|_| !fetch.is_same));
            let id = fetch.id;
            if let Some(disk) = &mut self.disk {
                // Cannot fail: the page has been pinned since the blocks were requested.
                let _ = disk.metadata.clear(blocks);
            }
            self.drop_fetch(key);
            if let Some(extent) = extent {
                let seq = self.ids.next_seq();
                self.send_meta(env, MetaPacket::RsWriteAck(BlockAck { extent, id, seq }));
            }
        }
    }

    pub(super) fn drop_fetch(&mut self, key: usize) {
        let Some(VolumeOperation::Fetch(fetch)) = self.operations.try_remove(key) else { return };
        self.block_requests.remove(fetch.sectors.start);
        self.release_range(key, &fetch.sectors);
        if let Some(disk) = &mut self.disk {
            disk.metadata.bitmap().release(Bitmap::page_of(fetch.blocks.start));
        }
        if let Some(resync) = &mut self.resync {
            resync.fetch_ended(fetch.serial, &fetch.blocks);
        }
    }

    /// Handles blocks that the source could not read. This disk stays inconsistent without them. With a Plinth source, the blocks are
    /// retried, because many disk errors are transient. With a DRBD source, the resync ends, because DRBD considers it finished.
    fn handle_unreadable_blocks(&mut self, env: &mut VolumeContext<'_, '_>, blocks: u64) {
        let rules = env.link.as_ref().map(|link| link.parameters.policies.rules);
        if matches!(rules, Some(ComparisonRules::Plinth { .. })) {
            self.new_resync();
            let retry_delay = self.resync.as_mut().map(|resync| resync.schedule_retry(env.cx.now));
            return self.notify(env, VolumeEvent::ResyncFailed { blocks, retry_delay });
        }
        self.resync = None;
        self.notify(env, VolumeEvent::ResyncFailed { blocks, retry_delay: None });
        self.change_state(env, ReplicaState { connection: Conn::Connected, ..self.state });
        self.send_replica_state(env);
    }

    /// Confirms the end of the resync to the target. Returns whether it sent anything.
    pub(super) fn confirm_resync_end(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.is_superblock_pending() || !self.resync_end.take_due_confirmation() {
            return false;
        }
        self.send_replica_state(env);
        true
    }

    /// Ends a resync because all blocks are in sync. This node reports its new state, from which the peer infers the end.
    pub(super) fn end_resync(&mut self, env: &mut VolumeContext<'_, '_>) {
        let as_target = self.state.connection == Conn::SyncTarget;
        let is_drbd =
            env.link.as_ref().is_some_and(|link| link.parameters.policies.rules == ComparisonRules::Drbd);
        self.resync = None;
        self.resync_end.discard_target_report();
        self.fallback.discard();
        if let Some(disk) = &mut self.disk {
            disk.superblock.flags = disk.superblock.flags.with(SuperblockFlags::VERIFY_MISMATCH, false);
        }
        if as_target {
            self.record_writes_during_resync();
            self.record_target_sync_end(env);
            self.change_state(
                env,
                ReplicaState { connection: Conn::Connected, disk: DiskState::UpToDate, ..self.state },
            );
            self.resync_end.target_finished(is_drbd);
            if is_drbd && let Some(link) = env.link.as_mut() {
                // A DRBD source notices the end only if it has processed all acknowledgements first, and those travel on the
                // other socket.
                env.actions.push_back(link.ping());
                self.resync_end.repeat_state_after(link.unanswered_pings);
            }
        } else {
            self.record_source_sync_end(env);
            self.change_state(
                env,
                ReplicaState { connection: Conn::Connected, peer_disk: DiskState::UpToDate, ..self.state },
            );
            // The target may continue alone once it has the confirmation, so the end must be persisted on this disk first.
            self.resync_end.source_finished(is_drbd);
        }
        self.record_shared_generations();
        if let Some(disk) = &mut self.disk {
            // Persist the cleared bits, or everything would be copied again after a crash.
            disk.metadata.start_flush();
        }
        self.notify(env, VolumeEvent::ResyncFinished { as_target });
    }

    /// Handles a ping reply, which shows that the peer has processed everything sent on the meta socket before the ping.
    pub fn handle_ping_ack(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.resync_end.take_state_repeat() {
            self.send_replica_state(env);
            self.advance(env);
        }
    }

    /// Stops the resync after a disconnect.
    pub(super) fn stop_resync(&mut self) {
        self.resync_end.discard_target_report();
        let is_idle = |(key, operation): (usize, &VolumeOperation)| match operation {
            // Skip the fetches that have a disk request in flight.
            VolumeOperation::Fetch(fetch)
                if !matches!(fetch.stage, FetchStage::Writing | FetchStage::Reading) =>
            {
                Some(key)
            }
            _ => None,
        };
        let idle: Vec<usize> = self.operations.iter().filter_map(is_idle).collect();
        idle.into_iter().for_each(|key| self.drop_fetch(key));
        if let (Some(disk), Some(resync)) = (&mut self.disk, self.resync.take()) {
            resync.close(disk.metadata.bitmap());
        }
    }
}
