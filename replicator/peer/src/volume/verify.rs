//! Online verify: compares the blocks of both disks by their digests while the device is in use.
//!
//! ```text
//!   started by this node:  requested ─▶ digest ─▶ read ─▶ compared ─▶ OV_RESULT
//!   started by the peer:                read ─▶ OV_REPLY ─────────▶ range released
//! ```
//!
//! Writes to these blocks are delayed from the first read until the result is known, so a reported difference is never transient.
//! Whole chunks are compared first. If a chunk differs, its blocks are compared individually.

use std::ops::Range;

use base::Mono;
use block::{Bufs, IoError, Request};
use replicator_wire::packet::{BlockRequest, OvResult};
use replicator_wire::{
    BlockId, ConnectionState as Conn, DataPacket, Digest, DiskState, Extent, MetaPacket, ReplicaState,
};

use super::parts::OnlineVerify;
use super::{BLOCK_SECTORS, ReplicatedVolume, SECTOR_BYTES, VolumeContext, VolumeOperation, extent, sectors};
use crate::api::VolumeEvent;
use crate::buffer_copy;
use crate::generation::ComparisonRules;
use crate::range_locks::{RangeLockKind, RangeLockToken};

/// The number of blocks that one digest covers in the first comparison.
const VERIFY_CHUNK_BLOCKS: u64 = 32;

#[derive(Clone, Copy, Debug)]
enum VerifyStage {
    Locking,
    Requested,
    /// The peer's digest has arrived. Earlier peer writes to these blocks must complete first.
    DigestReceived(Digest),
}

/// Blocks that are being compared.
#[derive(Debug)]
pub(super) struct VerifyRequest {
    id: BlockId,
    blocks: Range<u64>,
    sectors: Range<u64>,
    stage: VerifyStage,
    requested_at: Mono,
    /// The disk is reading the blocks.
    is_submitted: bool,
    /// False once the connection is gone.
    is_connected: bool,
}

impl ReplicatedVolume {
    /// The number of blocks that remain to be compared.
    pub fn unverified(&self) -> Option<u64> {
        self.verify.as_ref().map(OnlineVerify::unverified)
    }

    /// Starts a verify that both nodes have agreed on.
    pub(super) fn begin_verify(&mut self, range: Range<u64>, by_peer: bool) {
        let end = self.sizes.device().div_ceil(BLOCK_SECTORS);
        self.verify = Some(OnlineVerify::new(&range, end, by_peer));
    }

    /// Starts more comparisons and finishes completed ones. Returns whether there was progress.
    pub(super) fn advance_verify(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.state.connection == Conn::VerifyT {
            let is_finished = self.source_requests.is_empty()
                && self.verify.as_ref().is_some_and(OnlineVerify::is_peer_done);
            if is_finished {
                self.end_verify(env);
                self.change_state(env, ReplicaState { connection: Conn::Connected, ..self.state });
            }
            return is_finished;
        }
        if self.state.connection != Conn::VerifyS {
            return false;
        }
        let mut made_progress = false;
        // DRBD counts each result as one block.
        let is_drbd_peer =
            env.link.as_ref().is_some_and(|link| link.parameters.policies.rules == ComparisonRules::Drbd);
        let chunk_blocks = if is_drbd_peer { 1 } else { VERIFY_CHUNK_BLOCKS };
        while let Some(blocks) = self.next_verify_blocks(env.cx.now, chunk_blocks) {
            made_progress = true;
            let end = (blocks.end * BLOCK_SECTORS).min(self.sizes.device());
            let sectors = blocks.start * BLOCK_SECTORS..end;
            let pending = VerifyRequest {
                id: BlockId::SYNCER,
                blocks,
                sectors: sectors.clone(),
                stage: VerifyStage::Locking,
                requested_at: env.cx.now,
                is_submitted: false,
                is_connected: true,
            };
            let key = self.operations.insert(VolumeOperation::Verify(pending));
            if self.lock_range_or_queue(key, sectors, RangeLockKind::Fetching) {
                self.send_verify_request(env, key);
            }
        }
        made_progress |= self.read_blocks_to_verify(env);
        let is_finished = self.verify.as_ref().is_none_or(OnlineVerify::is_finished);
        if is_finished {
            self.end_verify(env);
            self.change_state(env, ReplicaState { connection: Conn::Connected, ..self.state });
            self.send_replica_state(env);
        }
        made_progress || is_finished
    }

    /// The next blocks to compare, at most `chunk_blocks` of them.
    fn next_verify_blocks(&mut self, now: Mono, chunk_blocks: u64) -> Option<Range<u64>> {
        let competing = self.competing_io(now);
        self.verify.as_mut()?.next_blocks(now, competing, chunk_blocks, self.config.resync_window_bytes)
    }

    pub(super) fn send_verify_request(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let id = self.block_request_id(env, key);
        let Some(VolumeOperation::Verify(pending)) = self.operations.get_mut(key) else { return };
        (pending.stage, pending.id, pending.requested_at) = (VerifyStage::Requested, id, env.cx.now);
        self.block_requests.insert(pending.sectors.start, key);
        if let Some(extent) = extent(&pending.sectors) {
            self.send(env, DataPacket::OvRequest(BlockRequest { extent, id }));
        }
    }

    /// Handles the peer's digest of some blocks.
    pub fn handle_verify_digest(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        request: BlockRequest,
        digest: &Bufs,
    ) {
        let digest = digest.first().and_then(|bytes| Digest::new(bytes));
        let key = self.block_requests.find(request.extent).unwrap_or(usize::MAX);
        let pending = match self.operations.get_mut(key) {
            Some(VolumeOperation::Verify(c))
                if c.id == request.id
                    && matches!(c.stage, VerifyStage::Requested)
                    && c.sectors == sectors(request.extent) =>
            {
                c
            }
            _ => {
                return self.handle_unexpected_reply(
                    env,
                    format!(
                        "received a verify digest for blocks that were not requested: {:?}",
                        request.extent
                    ),
                );
            }
        };
        let Some(digest) = digest else { return };
        pending.stage = VerifyStage::DigestReceived(digest);
        if let Some(verify) = &mut self.verify {
            verify.digest_received(&pending.blocks);
        }
        self.block_requests.remove(request.extent.sector().get());
        self.block_requests.queue_read(key);
        self.advance(env);
    }

    /// Handles blocks that the peer could not read for a verify. They count as differing. Returns whether `at` belongs to a verify.
    pub(super) fn handle_verify_read_error(&mut self, env: &mut VolumeContext<'_, '_>, at: Extent) -> bool {
        let Some(key) = self.block_requests.find(at) else { return false };
        if !matches!(self.operations.get(key), Some(VolumeOperation::Verify(c)) if c.sectors == sectors(at)) {
            return false;
        }
        let Some(VolumeOperation::Verify(pending)) = self.operations.try_remove(key) else { return false };
        self.block_requests.remove(pending.sectors.start);
        self.release_range(key, &pending.sectors);
        if let Some(verify) = &mut self.verify {
            verify.peer_read_failed(&pending.blocks);
        }
        self.record_comparison(env, pending.blocks, false);
        true
    }

    /// Reads the blocks for which the peer has sent a digest.
    fn read_blocks_to_verify(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut made_progress = false;
        for key in self.block_requests.take_unread() {
            let Some(VolumeOperation::Verify(pending)) = self.operations.get(key) else {
                made_progress = true;
                continue;
            };
            let range = pending.sectors.clone();
            if self.awaits_peer_write(&range) {
                self.block_requests.queue_read(key);
                continue;
            }
            made_progress = true;
            self.ranges.change(RangeLockToken(key as u64), range.start, RangeLockKind::Resync);
            if let Some(VolumeOperation::Verify(pending)) = self.operations.get_mut(key) {
                pending.is_submitted = true;
            }
            let buf = env.cx.pool.get(((range.end - range.start) * SECTOR_BYTES) as usize);
            self.submit_disk_request(
                env,
                key,
                Request::read(range.start * SECTOR_BYTES, Bufs::from_iter([buf])),
            );
        }
        made_progress
    }

    pub(super) fn verify_read_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        request: &Request,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::Verify(pending)) = self.operations.try_remove(key) else { return };
        self.release_range(key, &pending.sectors);
        if result.is_err_and(|error| !self.is_repairable(&error)) {
            return self.fail_disk(env);
        }
        let algorithm = env.link.as_ref().and_then(|link| link.parameters.verify);
        let (VerifyStage::DigestReceived(digest), Some(algorithm), Some(extent)) =
            (pending.stage, algorithm, extent(&pending.sectors))
        else {
            return;
        };
        if !pending.is_connected {
            return;
        }
        let count = pending.blocks.end - pending.blocks.start;
        let (now, competing) = (env.cx.now, self.competing_io(env.cx.now));
        if let Some(verify) = &mut self.verify {
            verify.blocks_read(
                now,
                competing,
                count,
                now.since(pending.requested_at),
                self.config.resync_window_bytes,
            );
        }
        let equal = result.is_ok() && buffer_copy::digest(algorithm, &request.bufs) == digest;
        let mut reported_equal = equal;
        if !equal && count > 1 {
            // This result only ends the request. The differing blocks are reported individually later.
            reported_equal = true;
            if let Some(verify) = &mut self.verify {
                verify.recheck_individually(pending.blocks);
            }
        } else {
            self.record_comparison(env, pending.blocks, equal);
        }
        let seq = self.ids.next_seq();
        self.send_meta(env, MetaPacket::OvResult(OvResult { extent, equal: reported_equal, seq }));
    }

    /// Records the result of a comparison by either node.
    pub(super) fn record_comparison(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        blocks: Range<u64>,
        equal: bool,
    ) {
        if equal {
            return;
        }
        self.marks.set(blocks.clone());
        self.record_blocks_differ(env);
        if let Some(run) = self.verify.as_mut().and_then(|verify| verify.record_difference(blocks)) {
            self.report_differing_blocks(env, &run);
        }
    }

    fn report_differing_blocks(&self, env: &mut VolumeContext<'_, '_>, run: &Range<u64>) {
        if !run.is_empty() {
            let sectors = run.start * BLOCK_SECTORS..(run.end * BLOCK_SECTORS).min(self.sizes.device());
            self.notify(env, VolumeEvent::Differs { sectors });
        }
    }

    /// Ends a completed verify, on either node.
    pub(super) fn end_verify(&mut self, env: &mut VolumeContext<'_, '_>) {
        let Some(verify) = self.verify.take() else { return };
        self.report_differing_blocks(env, verify.last_run());
        if verify.covers_device(self.sizes.device().div_ceil(BLOCK_SECTORS)) {
            self.record_full_comparison(env);
        }
        self.notify(env, VolumeEvent::VerifyFinished { differing: verify.differing() });
    }

    /// Checks whether a state from the peer ends the verify that the peer started. If so, records that and returns true.
    pub(super) fn handle_peer_verify_done(&mut self, peer: &ReplicaState) -> bool {
        let is_finished = self.state.connection == Conn::VerifyT
            && peer.connection == Conn::Connected
            && peer.disk == DiskState::UpToDate;
        if let Some(verify) = self.verify.as_mut().filter(|_| is_finished) {
            verify.peer_finished();
        }
        is_finished
    }

    /// Aborts the verify after a disconnect.
    pub(super) fn stop_verify(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.block_requests.take_unread();
        let keys: Vec<usize> = self.operations.iter().map(|(key, _)| key).collect();
        for key in keys {
            let Some(VolumeOperation::Verify(pending)) = self.operations.get_mut(key) else { continue };
            pending.is_connected = false;
            if !pending.is_submitted {
                let sectors = pending.sectors.clone();
                self.block_requests.remove(sectors.start);
                self.operations.remove(key);
                self.release_range(key, &sectors);
            }
        }
        if let Some(verify) = self.verify.take() {
            self.report_differing_blocks(env, verify.last_run());
            self.notify(env, VolumeEvent::VerifyAborted { unverified: verify.unverified() });
        }
    }
}
