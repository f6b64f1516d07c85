//! Repairs blocks that fail their checksums or cannot be read, with the peer's copy.
//!
//! ```text
//!   lock ─▶ check ─ suspect ─▶ unlock, DATA_REQUEST ─▶ reply ─▶ lock like a peer write ─▶ rewrite ─▶ next block
//! ```
//!
//! No lock is held while the peer is asked, so two nodes that repair the same block cannot deadlock. The reply is in order with the peer's
//! writes. A local write or a state change in the meantime restarts the block.

use std::ops::Range;

use block::{Bufs, IoError, IoErrorKind, Op, Request};
use checksums::{Access, PeerCopy, is_mismatch};
use replicator_wire::packet::BlockRequest;
use replicator_wire::{BlockId, ConnectionState as Conn, DataPacket, DiskState, DpFlags, Extent, Role};

use super::sizes::is_plinth_peer;
use super::submit::{make_block_id, split_block_id};
use super::{BLOCK_BYTES, BLOCK_SECTORS, ReplicatedVolume, VolumeContext, VolumeOperation, extent};
use crate::api::{DiskToken, EngineAction};
use crate::range_locks::RangeLockKind;

/// Set in the key of a repair's request ID. A Plinth peer then also offers stale data. Other peers treat it as an ordinary read.
const REPAIR_KEY: usize = 1 << 31;
/// The disk has failed if this many attempts to rewrite a block do.
const DISK_ERRORS_MAX: u8 = 3;

pub(crate) fn is_repair_id(id: BlockId) -> bool {
    split_block_id(id).1 & REPAIR_KEY != 0
}

#[derive(Debug)]
enum RepairStage {
    /// An ordinary read, because nothing is known to be wrong yet.
    Verifying,
    Checking,
    Requested(BlockId),
    Received(PeerCopy, Bufs),
    Writing,
}

/// The repair of some blocks, one at a time.
#[derive(Debug)]
pub(super) struct BlockRepair {
    blocks: Range<u64>,
    stage: RepairStage,
    /// The peer's reply may be out of date.
    is_overtaken: bool,
    disk_errors: u8,
    has_failed: bool,
    /// The application request that waits for it.
    waiter: Option<usize>,
}

impl BlockRepair {
    fn sectors(&self) -> Range<u64> {
        self.blocks.start * BLOCK_SECTORS..(self.blocks.start + 1) * BLOCK_SECTORS
    }

    pub(super) fn waits_for_peer(&self) -> bool {
        matches!(self.stage, RepairStage::Requested(_))
    }
}

impl ReplicatedVolume {
    pub(super) fn has_checksums(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.superblock.checksum_stamp != 0)
    }

    /// Whether a failed read concerns only its blocks, and is no reason to detach the disk.
    pub(super) fn is_repairable(&self, error: &IoError) -> bool {
        is_mismatch(error) || error.kind == IoErrorKind::Medium && self.has_checksums()
    }

    /// Whether the peer's blocks are meant to be the same as the local ones.
    pub(super) fn has_identical_peer(&self) -> bool {
        self.has_data()
            && self.state.peer_disk == DiskState::UpToDate
            && matches!(self.state.connection, Conn::Connected | Conn::VerifyS | Conn::VerifyT)
    }

    /// Such a request bypasses divergence snapshots, so it must not write new data.
    pub(super) fn submit_checked(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        access: Access,
        request: Request,
    ) {
        if !self.has_checksums() {
            return self.submit_disk_request(env, key, request);
        }
        self.disk_lifecycle.io_submitted();
        env.actions.push_back(EngineAction::CheckedDisk {
            volume: self.config.number,
            token: DiskToken(key as u64),
            access,
            request,
        });
    }

    pub fn repairs_in_flight(&self) -> usize {
        let is_background = |key: &&usize| matches!(&self.operations[**key], VolumeOperation::Repair(repair) if repair.waiter.is_none());
        self.repairs.iter().filter(is_background).count()
    }

    /// Starts to repair the suspect blocks in a byte range.
    pub fn repair(&mut self, env: &mut VolumeContext<'_, '_>, bytes: Range<u64>, waiter: Option<usize>) {
        let blocks = bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES);
        self.add_repair(env, blocks, RepairStage::Checking, waiter);
    }

    /// Verifies a block, and repairs it if necessary, before a write changes a part of it on either node. Afterwards, the peer's copy
    /// would no longer match the checksum.
    pub(super) fn verify_edge(&mut self, env: &mut VolumeContext<'_, '_>, block: u64, write: usize) {
        self.add_repair(env, block..block + 1, RepairStage::Verifying, Some(write));
    }

    fn add_repair(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        blocks: Range<u64>,
        stage: RepairStage,
        waiter: Option<usize>,
    ) {
        let repair =
            BlockRepair { blocks, stage, is_overtaken: false, disk_errors: 0, has_failed: false, waiter };
        let key = self.operations.insert(VolumeOperation::Repair(repair));
        self.repairs.push(key);
        self.start_block_repair(env, key);
    }

    fn repair_mut(&mut self, key: usize) -> Option<&mut BlockRepair> {
        if let Some(VolumeOperation::Repair(repair)) = self.operations.get_mut(key) {
            Some(repair)
        } else {
            None
        }
    }

    fn start_block_repair(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let is_possible = self.has_disk() && self.has_checksums();
        let Some(repair) = self.repair_mut(key) else { return };
        if repair.blocks.is_empty() || !is_possible {
            let (waiter, has_failed) = (repair.waiter, repair.has_failed);
            self.operations.remove(key);
            self.repairs.retain(|other| *other != key);
            return waiter.into_iter().for_each(|waiter| match self.operations.get(waiter) {
                Some(VolumeOperation::Write(_)) if has_failed => self.refuse_write(env, waiter),
                Some(VolumeOperation::Write(_)) => self.begin_write(env, waiter),
                _ => self.retry_read(env, waiter, has_failed),
            });
        }
        if !matches!(repair.stage, RepairStage::Verifying) {
            repair.stage = RepairStage::Checking;
        }
        let sectors = repair.sectors();
        if self.lock_range_or_queue(key, sectors, RangeLockKind::Read) {
            self.submit_repair(env, key);
        }
    }

    fn finish_block_repair(&mut self, env: &mut VolumeContext<'_, '_>, key: usize, is_intact: bool) {
        let Some(repair) = self.repair_mut(key) else { return };
        (repair.blocks.start, repair.disk_errors) = (repair.blocks.start + 1, 0);
        repair.has_failed |= !is_intact;
        self.start_block_repair(env, key);
    }

    /// Checks or rewrites the current block, whose range is locked.
    pub(super) fn submit_repair(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        let (is_possible, device_sectors) = (self.has_disk() && self.has_checksums(), self.sizes.device());
        let Some(repair) = self.repair_mut(key) else { return };
        let (offset, sectors) = (repair.blocks.start * BLOCK_BYTES, repair.sectors());
        match std::mem::replace(&mut repair.stage, RepairStage::Checking) {
            RepairStage::Verifying if is_possible => {
                repair.stage = RepairStage::Verifying;
                let bufs = Bufs::from_iter([env.cx.pool.get(BLOCK_BYTES as usize)]);
                self.submit_checked(env, key, Access::Normal, Request::read(offset, bufs));
            }
            RepairStage::Checking if is_possible => {
                // A disk that is larger than the peer's holds no data in the rest.
                let access = if (1..=sectors.start).contains(&device_sectors) {
                    Access::Accept
                } else {
                    Access::Check
                };
                self.submit_checked(env, key, access, Request::new(Op::Map, offset, BLOCK_BYTES));
            }
            RepairStage::Received(copy, data) if is_possible && !repair.is_overtaken => {
                repair.stage = RepairStage::Writing;
                self.submit_checked(env, key, Access::Repair(copy), Request::write(offset, data, false));
            }
            _ => {
                self.release_range(key, &sectors);
                self.start_block_repair(env, key);
            }
        }
    }

    pub(super) fn repair_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        let Some(sectors) = self.repair_mut(key).map(|repair| repair.sectors()) else { return };
        self.release_range(key, &sectors);
        let needed = if is_plinth_peer(env) { DiskState::Inconsistent } else { DiskState::UpToDate };
        let can_ask = self.state.connection >= Conn::Connected
            && self.state.peer_disk >= needed
            && sectors.end <= self.sizes.device();
        let id = make_block_id(self.ids.next_serial(), key | REPAIR_KEY);
        let Some(repair) = self.repair_mut(key) else { return };
        match (result, &repair.stage, env.link.as_mut().zip(extent(&sectors))) {
            (Err(_), RepairStage::Verifying, _) => {
                repair.stage = RepairStage::Checking;
                self.start_block_repair(env, key);
            }
            (Err(error), ..) if !is_mismatch(&error) => {
                repair.disk_errors += 1;
                if repair.disk_errors == DISK_ERRORS_MAX {
                    (repair.blocks.start, repair.has_failed) = (repair.blocks.end, true);
                    self.handle_data_io_error(env);
                }
                self.start_block_repair(env, key);
            }
            (Err(_), RepairStage::Checking, Some((link, extent))) if can_ask => {
                (repair.stage, repair.is_overtaken) = (RepairStage::Requested(id), false);
                link.last_progress_at.get_or_insert(env.cx.now);
                self.send(env, DataPacket::DataRequest(BlockRequest { extent, id }));
            }
            _ => self.finish_block_repair(env, key, result.is_ok()),
        }
    }

    /// Handles the peer's copy of a block, or its refusal.
    pub fn handle_repair_reply(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        at: Extent,
        id: BlockId,
        reply: Option<(DpFlags, Bufs)>,
    ) {
        let (key, is_current) = (split_block_id(id).1 & !REPAIR_KEY, self.has_identical_peer());
        let follows_peer = (self.state.role, self.state.peer) == (Role::Secondary, Role::Primary);
        let is_awaited = |repair: &&mut BlockRepair| {
            matches!(repair.stage, RepairStage::Requested(own) if own == id)
                && extent(&repair.sectors()) == Some(at)
        };
        let Some(repair) = self.repair_mut(key).filter(is_awaited) else {
            return self.abort_on_protocol_error(
                env,
                format!("received a read reply that matches no request: {at:?}"),
            );
        };
        if repair.is_overtaken {
            return self.start_block_repair(env, key);
        }
        let Some((flags, data)) = reply else { return self.finish_block_repair(env, key, false) };
        // DRBD does not initialize the flags of a reply.
        let has = |flag| is_plinth_peer(env) && flags.has(flag);
        let copy = match (is_current && !has(DpFlags::STALE), has(DpFlags::VERIFIED)) {
            (false, _) => PeerCopy::Stale,
            (true, false) => PeerCopy::Unverified,
            (true, true) if follows_peer => PeerCopy::Authoritative,
            (true, true) => PeerCopy::Verified,
        };
        repair.stage = RepairStage::Received(copy, data);
        let sectors = repair.sectors();
        if self.lock_range_or_queue(key, sectors, RangeLockKind::Repair) {
            self.submit_repair(env, key);
        }
    }

    /// Invalidates what the peer has been asked for within `sectors`.
    pub(super) fn overtake_repairs(&mut self, sectors: &Range<u64>) {
        for key in &self.repairs {
            if let Some(VolumeOperation::Repair(repair)) = self.operations.get_mut(*key) {
                repair.is_overtaken |=
                    repair.sectors().start < sectors.end && sectors.start < repair.sectors().end;
            }
        }
    }

    /// Continues the repairs that were waiting for a lost peer.
    pub(super) fn fail_requested_repairs(&mut self, env: &mut VolumeContext<'_, '_>) {
        for key in self.repairs.clone() {
            if self.repair_mut(key).is_some_and(|repair| repair.waits_for_peer()) {
                self.finish_block_repair(env, key, false);
            }
        }
    }
}
