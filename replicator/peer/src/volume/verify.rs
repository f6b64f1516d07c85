//! Online verify: compares the blocks of both disks by their digests while the device is in use.
//!
//! ```text
//!   started by this node:  requested ─▶ digest ─▶ read ─▶ compared ─▶ OV_RESULT
//!   started by the peer:                read ─▶ OV_REPLY ─────────▶ range released
//! ```
//!
//! Writes to these blocks wait from the read on the other node until the result, so a reported difference is never transient.
//! Large pieces are compared first. If a piece differs, its blocks are compared individually.

use std::collections::VecDeque;
use std::ops::Range;

use base::Mono;
use block::{Bufs, IoError, Request};
use replicator_wire::packet::{BlockRequest, OvResult};
use replicator_wire::{
    BlockId, ConnectionState as Conn, DataPacket, Digest, DiskState, Extent, MetaPacket, ReplicaState,
};

use super::resync_pacing::{CompetingIo, ResyncWindow};
use super::{
    BLOCK_BYTES, BLOCK_SECTORS, ReplicatedVolume, SECTOR_BYTES, VolumeContext, VolumeOperation, extent,
    sectors,
};
use crate::api::VolumeEvent;
use crate::buffer_copy;
use crate::generation::ComparisonRules;
use crate::range_locks::{RangeLockKind, RangeLockToken};

/// Blocks per piece.
const PIECE_BLOCKS: u64 = 32;

/// The state of a running verify.
#[derive(Debug, Default)]
pub(super) struct OnlineVerify {
    /// The blocks that remain to be compared. On the serving node, those that the peer has not requested yet.
    rest: Range<u64>,
    /// Pieces that contain a difference.
    pieces: VecDeque<Range<u64>>,
    open: u64,
    /// How many of the `open` blocks the peer has read and this node has not.
    here: u64,
    pub(super) window: ResyncWindow,
    /// The number of differing blocks. `run` is the latest contiguous range of them.
    differing: u64,
    run: Range<u64>,
    /// The range from the first to the last compared block.
    span: Range<u64>,
    /// The peer has compared everything. Its last results may still be in flight.
    peer_is_done: bool,
}

#[derive(Clone, Copy, Debug)]
enum VerifyStage {
    Waits,
    Asked,
    /// The peer's digest has arrived. Earlier peer writes to these blocks must complete first.
    Answered(Digest),
}

/// Blocks that are being compared.
#[derive(Debug)]
pub(super) struct VerifyRequest {
    id: BlockId,
    blocks: Range<u64>,
    sectors: Range<u64>,
    stage: VerifyStage,
    asked: Mono,
    /// The disk is reading the blocks.
    is_out: bool,
    /// False once the connection is gone.
    is_wanted: bool,
}

impl ReplicatedVolume {
    /// The number of blocks that remain to be compared.
    pub fn unverified(&self) -> Option<u64> {
        self.verify.as_ref().map(|verify| verify.rest.end - verify.rest.start + verify.open)
    }

    /// Starts a verify that both nodes have agreed on.
    pub(super) fn begin_verify(&mut self, range: Range<u64>, by_peer: bool) {
        let end = self.met.size_sectors().div_ceil(BLOCK_SECTORS);
        let range = range.start.min(end)..if range.end == 0 { end } else { range.end.min(end) };
        let rest = range.start..range.end.max(range.start);
        // If the peer drives the verify, the span is learned from its requests.
        let span = if by_peer { end..0 } else { rest.clone() };
        self.verify = Some(OnlineVerify { rest, span, ..OnlineVerify::default() });
    }

    /// Tracks the peer's progress from its digest requests.
    pub(super) fn track_verify_progress(&mut self, sectors: &Range<u64>) {
        if let Some(verify) = &mut self.verify {
            let blocks = sectors.start / BLOCK_SECTORS..sectors.end.div_ceil(BLOCK_SECTORS);
            verify.rest.start = verify.rest.start.max(blocks.start);
            verify.span = verify.span.start.min(blocks.start)..verify.span.end.max(blocks.end);
        }
    }

    /// Starts more comparisons and finishes completed ones. Returns whether there was progress.
    pub(super) fn advance_verify(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.state.connection == Conn::VerifyT {
            let is_over = self.serving.is_empty() && self.verify.as_ref().is_some_and(|v| v.peer_is_done);
            if is_over {
                self.end_verify(env);
                self.change(env, ReplicaState { connection: Conn::Connected, ..self.state });
            }
            return is_over;
        }
        if self.state.connection != Conn::VerifyS {
            return false;
        }
        let mut moved = false;
        // DRBD counts each result as one block.
        let drbd = env.line.as_ref().is_some_and(|line| line.agreed.policies.rules == ComparisonRules::Drbd);
        let piece = if drbd { 1 } else { PIECE_BLOCKS };
        while let Some(blocks) = self.next_check(env.cx.now, piece) {
            moved = true;
            let end = (blocks.end * BLOCK_SECTORS).min(self.met.size_sectors());
            let sectors = blocks.start * BLOCK_SECTORS..end;
            let check = VerifyRequest {
                id: BlockId::SYNCER,
                blocks,
                sectors: sectors.clone(),
                stage: VerifyStage::Waits,
                asked: env.cx.now,
                is_out: false,
                is_wanted: true,
            };
            let key = self.works.insert(VolumeOperation::Check(check));
            if self.lock_range_or_queue(key, sectors, RangeLockKind::Asked) {
                self.send_verify_request(env, key);
            }
        }
        moved |= self.read_blocks_to_verify(env);
        let is_over =
            self.verify.as_ref().is_none_or(|v| v.rest.is_empty() && v.pieces.is_empty() && v.open == 0);
        if is_over {
            self.end_verify(env);
            self.change(env, ReplicaState { connection: Conn::Connected, ..self.state });
            self.send_replica_state(env);
        }
        moved || is_over
    }

    /// The next blocks to compare, at most `piece` of them.
    fn next_check(&mut self, now: Mono, piece: u64) -> Option<Range<u64>> {
        let others = self.others(now);
        let verify = self.verify.as_mut()?;
        // Pipeline: the peer works on the next blocks while this node reads.
        let open = if others == CompetingIo::Nobody { verify.open - verify.here } else { verify.open };
        if verify.here * BLOCK_BYTES >= self.config.resync_window_bytes {
            return None;
        }
        verify.window.next(now, others, open * BLOCK_BYTES)?;
        let blocks = match verify.pieces.front_mut() {
            Some(piece) => {
                let block = piece.start..piece.start + 1;
                piece.start += 1;
                if piece.is_empty() {
                    verify.pieces.pop_front();
                }
                block
            }
            None if verify.rest.is_empty() => return None,
            None => {
                let start = verify.rest.start;
                verify.rest.start = ((start / piece + 1) * piece).min(verify.rest.end);
                start..verify.rest.start
            }
        };
        verify.open += blocks.end - blocks.start;
        Some(blocks)
    }

    pub(super) fn send_verify_request(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let id = self.block_request_id(env, key);
        let Some(VolumeOperation::Check(check)) = self.works.get_mut(key) else { return };
        (check.stage, check.id, check.asked) = (VerifyStage::Asked, id, env.cx.now);
        self.pending_block_requests.insert(check.sectors.start, key);
        if let Some(extent) = extent(&check.sectors) {
            self.send(env, DataPacket::OvRequest(BlockRequest { extent, id }));
        }
    }

    /// Handles the peer's digest of some blocks.
    pub fn handle_verify_digest(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        asked: BlockRequest,
        digest: &Bufs,
    ) {
        let digest = digest.first().and_then(|bytes| Digest::new(bytes));
        let key =
            self.pending_block_requests.get(&asked.extent.sector().get()).copied().unwrap_or(usize::MAX);
        let check = match self.works.get_mut(key) {
            Some(VolumeOperation::Check(c))
                if c.id == asked.id
                    && matches!(c.stage, VerifyStage::Asked)
                    && c.sectors == sectors(asked.extent) =>
            {
                c
            }
            _ => return self.is_late(env, format!("a digest that nobody asked for: {:?}", asked.extent)),
        };
        let Some(digest) = digest else { return };
        check.stage = VerifyStage::Answered(digest);
        if let Some(verify) = &mut self.verify {
            verify.here += check.blocks.end - check.blocks.start;
        }
        self.pending_block_requests.remove(&asked.extent.sector().get());
        self.answered.push(key);
        self.advance(env);
    }

    /// Counts verify blocks that the peer cannot read as differing. Returns whether `at` belongs to a verify.
    pub(super) fn handle_verify_read_error(&mut self, env: &mut VolumeContext<'_, '_>, at: Extent) -> bool {
        let Some(&key) = self.pending_block_requests.get(&at.sector().get()) else { return false };
        if !matches!(self.works.get(key), Some(VolumeOperation::Check(c)) if c.sectors == sectors(at)) {
            return false;
        }
        let Some(VolumeOperation::Check(check)) = self.works.try_remove(key) else { return false };
        self.pending_block_requests.remove(&check.sectors.start);
        self.give_back(key, &check.sectors);
        if let Some(verify) = &mut self.verify {
            verify.open -= check.blocks.end - check.blocks.start;
        }
        self.compared(env, check.blocks, false);
        true
    }

    /// Reads the blocks for which the peer has sent a digest.
    fn read_blocks_to_verify(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let answered = std::mem::take(&mut self.answered);
        let before = answered.len();
        for key in answered {
            let Some(VolumeOperation::Check(check)) = self.works.get(key) else { continue };
            let range = check.sectors.clone();
            if self.awaits_peer_write(&range) {
                self.answered.push(key);
                continue;
            }
            self.ranges.change(RangeLockToken(key as u64), range.start, RangeLockKind::Resync);
            if let Some(VolumeOperation::Check(check)) = self.works.get_mut(key) {
                check.is_out = true;
            }
            let buf = env.cx.pool.get(((range.end - range.start) * SECTOR_BYTES) as usize);
            self.submit_disk_request(
                env,
                key,
                Request::read(range.start * SECTOR_BYTES, Bufs::from_iter([buf])),
            );
        }
        self.answered.len() < before
    }

    pub(super) fn verify_read_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        request: &Request,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::Check(check)) = self.works.try_remove(key) else { return };
        self.give_back(key, &check.sectors);
        if result.is_err() {
            return self.fail_disk(env);
        }
        let algorithm = env.line.as_ref().and_then(|line| line.agreed.verify);
        let (VerifyStage::Answered(digest), Some(algorithm), Some(extent)) =
            (check.stage, algorithm, extent(&check.sectors))
        else {
            return;
        };
        if !check.is_wanted {
            return;
        }
        let count = check.blocks.end - check.blocks.start;
        let (now, others) = (env.cx.now, self.others(env.cx.now));
        if let Some(verify) = &mut self.verify {
            verify.open -= count;
            verify.here -= count;
            let (took, most) = (now.since(check.asked), self.config.resync_window_bytes);
            verify.window.answered(now, others, count * BLOCK_BYTES, took, most);
        }
        let equal = buffer_copy::digest(algorithm, &request.bufs) == digest;
        let mut told = equal;
        if !equal && count > 1 {
            // This result only ends the request. The differing blocks are reported individually later.
            told = true;
            if let Some(verify) = &mut self.verify {
                verify.pieces.push_back(check.blocks);
            }
        } else {
            self.compared(env, check.blocks, equal);
        }
        let seq = self.next_seq();
        self.answer(env, MetaPacket::OvResult(OvResult { extent, equal: told, seq }));
    }

    /// Records the result of a comparison by either node.
    pub(super) fn compared(&mut self, env: &mut VolumeContext<'_, '_>, blocks: Range<u64>, equal: bool) {
        if equal {
            return;
        }
        self.mark(blocks.clone());
        self.record_blocks_differ(env);
        let Some(verify) = &mut self.verify else { return };
        verify.differing += blocks.end - blocks.start;
        if verify.run.end == blocks.start && !verify.run.is_empty() {
            verify.run.end = blocks.end;
            return;
        }
        let run = std::mem::replace(&mut verify.run, blocks);
        self.report_differing_blocks(env, &run);
    }

    fn report_differing_blocks(&self, env: &mut VolumeContext<'_, '_>, run: &Range<u64>) {
        if !run.is_empty() {
            let sectors = run.start * BLOCK_SECTORS..(run.end * BLOCK_SECTORS).min(self.met.size_sectors());
            self.tell(env, VolumeEvent::Differs { sectors });
        }
    }

    /// Ends a completed verify, on either node.
    pub(super) fn end_verify(&mut self, env: &mut VolumeContext<'_, '_>) {
        let Some(verify) = self.verify.take() else { return };
        self.report_differing_blocks(env, &verify.run);
        if verify.span == (0..self.met.size_sectors().div_ceil(BLOCK_SECTORS)) {
            self.record_full_comparison(env);
        }
        self.tell(env, VolumeEvent::VerifyEnds { differing: verify.differing });
    }

    /// Handles a peer state that ends the verify. Returns whether it is one.
    pub(super) fn handle_peer_verify_done(&mut self, peer: &ReplicaState) -> bool {
        let is_over = self.state.connection == Conn::VerifyT
            && peer.connection == Conn::Connected
            && peer.disk == DiskState::UpToDate;
        if let Some(verify) = self.verify.as_mut().filter(|_| is_over) {
            verify.peer_is_done = true;
        }
        is_over
    }

    /// Aborts the verify after a disconnect.
    pub(super) fn stop_verify(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.answered.clear();
        let keys: Vec<usize> = self.works.iter().map(|(key, _)| key).collect();
        for key in keys {
            let Some(VolumeOperation::Check(check)) = self.works.get_mut(key) else { continue };
            check.is_wanted = false;
            if !check.is_out {
                let sectors = check.sectors.clone();
                self.pending_block_requests.remove(&sectors.start);
                self.works.remove(key);
                self.give_back(key, &sectors);
            }
        }
        if let Some(verify) = self.verify.take() {
            self.report_differing_blocks(env, &verify.run);
            self.tell(
                env,
                VolumeEvent::VerifyStops { unverified: verify.rest.end - verify.rest.start + verify.open },
            );
        }
    }
}

/// The blocks to compare for `sectors`.
pub(super) fn whole(sectors: Range<u64>) -> Range<u64> {
    sectors.start / BLOCK_SECTORS..sectors.end.div_ceil(BLOCK_SECTORS)
}
