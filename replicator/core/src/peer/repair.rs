//! Repairs blocks that fail their checksums or cannot be read, with the peer's copy.
//!
//! ```text
//!   lock ─▶ check ─ suspect ─▶ unlock, DATA_REQUEST ─▶ reply ─▶ lock like a peer write ─▶ rewrite ─▶ next block
//! ```
//!
//! No lock is held while the peer is asked, so two nodes that repair the same block cannot deadlock. The reply is in order with the peer's
//! writes. A local write or a state change in the meantime restarts the block.

use std::ops::Range;

use base::invariant::{Checked, ensure};
use block::{Bufs, IoError, Op, Request};
use checksums::{Access, PeerCopy, is_mismatch};
use replicator_formats::wire::packet::BlockRequest;
use replicator_formats::wire::{
    BlockId, ConnectionState as Conn, DataPacket, DiskState, DpFlags, Extent, Role,
};

use crate::peer::effect::{ApplicationStep, Effect, RepairStep, Requester};
use crate::peer::operation::{RepairKey, Table};
use crate::peer::range_locks::{RangeLockKind, overlap};
use crate::peer::shared::SharedState;
use crate::peer::shared::context::Context;
use crate::peer::units::{BLOCK_BYTES, BLOCK_SECTORS, extent};

/// Set in a repair's request ID. A Plinth peer then also offers stale data. Other peers treat it as an ordinary read.
const REPAIR_FLAG: u64 = 1 << 31;
/// The disk has failed if this many attempts to rewrite a block do.
const DISK_ERRORS_MAX: u8 = 3;

pub fn is_repair_id(id: BlockId) -> bool {
    id.to_u64() & REPAIR_FLAG != 0
}

#[derive(Debug)]
enum Stage {
    /// An ordinary read, because nothing is known to be wrong yet.
    Verifying,
    Checking,
    Requested,
    Received(PeerCopy, Bufs),
    Writing,
}

/// The repair of some blocks, one at a time.
#[derive(Debug)]
struct BlockRepair {
    blocks: Range<u64>,
    stage: Stage,
    /// The peer's reply may be out of date.
    is_overtaken: bool,
    disk_errors: u8,
    has_failed: bool,
    requester: Requester,
}

impl BlockRepair {
    /// The sectors of the current block.
    fn sectors(&self) -> Range<u64> {
        self.blocks.start * BLOCK_SECTORS..(self.blocks.start + 1) * BLOCK_SECTORS
    }

    fn waits_for_peer(&self) -> bool {
        matches!(self.stage, Stage::Requested)
    }
}

fn is_possible(cx: &Context<'_>) -> bool {
    cx.has_disk() && cx.disk.has_checksums()
}

/// How much the peer's copy of a block is worth.
fn classify(cx: &Context<'_>, flags: DpFlags) -> PeerCopy {
    let has = |flag| cx.peer().read_flags && flags.has(flag);
    let is_current = cx.has_identical_peer() && !has(DpFlags::STALE);
    let follows_peer = cx.state().role == Role::Secondary && cx.state().peer == Role::Primary;

    match (is_current, has(DpFlags::VERIFIED)) {
        (false, _) => PeerCopy::Stale,
        (true, false) => PeerCopy::Unverified,
        (true, true) if follows_peer => PeerCopy::Authoritative,
        (true, true) => PeerCopy::Verified,
    }
}

#[derive(Debug, Default)]
pub struct Repairs(Table<RepairKey, BlockRepair>);

impl Repairs {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn count_for_scrubber(&self) -> usize {
        self.0.values().filter(|repair| repair.requester == Requester::Scrubber).count()
    }

    pub fn waits_for_peer(&self) -> bool {
        self.0.values().any(BlockRepair::waits_for_peer)
    }

    /// Starts to repair the suspect blocks in a byte range. For a write, it first finds out whether they are suspect.
    pub fn start(&mut self, cx: &mut Context<'_>, bytes: &Range<u64>, requester: Requester) -> Checked {
        let key = self.0.insert(BlockRepair {
            blocks: bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES),
            stage: if matches!(requester, Requester::Write(_)) { Stage::Verifying } else { Stage::Checking },
            is_overtaken: false,
            disk_errors: 0,
            has_failed: false,
            requester,
        });

        self.start_block(cx, key)
    }

    pub fn step(&mut self, cx: &mut Context<'_>, step: RepairStep) -> Checked {
        match step {
            RepairStep::StartBlock(key) => self.start_block(cx, key),
            RepairStep::SkipBlock(key) => self.finish_block(cx, key, false),
        }
    }

    fn start_block(&mut self, cx: &mut Context<'_>, key: RepairKey) -> Checked {
        let repair = self.0.get_mut(key)?;
        if repair.blocks.is_empty() || !is_possible(cx) {
            return self.finish(cx, key);
        }

        if !matches!(repair.stage, Stage::Verifying) {
            repair.stage = Stage::Checking;
        }
        if cx.ranges.acquire(key, &repair.sectors(), RangeLockKind::Read) {
            self.submit(cx, key)
        } else {
            Ok(())
        }
    }

    fn finish_block(&mut self, cx: &mut Context<'_>, key: RepairKey, is_intact: bool) -> Checked {
        let repair = self.0.get_mut(key)?;
        repair.blocks.start += 1;
        repair.disk_errors = 0;
        repair.has_failed |= !is_intact;

        self.start_block(cx, key)
    }

    fn finish(&mut self, cx: &mut Context<'_>, key: RepairKey) -> Checked {
        let BlockRepair { requester, has_failed, .. } = self.0.remove(key)?;

        match requester {
            Requester::Scrubber => {}
            Requester::Read(key) => {
                cx.emit(ApplicationStep::RetryRead { key, has_failed_repair: has_failed });
            }
            Requester::Write(key) if has_failed => cx.emit(ApplicationStep::RefuseWrite(key)),
            Requester::Write(key) => cx.emit(ApplicationStep::BeginWrite(key)),
        }
        Ok(())
    }

    /// Checks or rewrites the current block, whose range is locked.
    pub fn submit(&mut self, cx: &mut Context<'_>, key: RepairKey) -> Checked {
        let repair = self.0.get_mut(key)?;
        let offset = repair.blocks.start * BLOCK_BYTES;
        let sectors = repair.sectors();

        match std::mem::replace(&mut repair.stage, Stage::Checking) {
            Stage::Verifying if is_possible(cx) => {
                repair.stage = Stage::Verifying;
                cx.submit_checked(key, Access::Normal, cx.read_request(&sectors));
            }
            Stage::Checking if is_possible(cx) => {
                // A disk that is larger than the peer's holds no data in the rest.
                let is_beyond_device = (1..=sectors.start).contains(&cx.size.sectors());
                let access = if is_beyond_device { Access::Accept } else { Access::Check };
                cx.submit_checked(key, access, Request::new(Op::Map, offset, BLOCK_BYTES));
            }
            Stage::Received(copy, data) if is_possible(cx) && !repair.is_overtaken => {
                repair.stage = Stage::Writing;
                cx.submit_checked(key, Access::Repair(copy), Request::write(offset, data, false));
            }
            _ => {
                cx.ranges.release(key, &sectors);
                return self.start_block(cx, key);
            }
        }

        Ok(())
    }

    pub fn disk_done(
        &mut self,
        cx: &mut Context<'_>,
        key: RepairKey,
        result: Result<(), IoError>,
    ) -> Checked {
        let repair = self.0.get_mut(key)?;
        let sectors = repair.sectors();
        cx.ranges.release(key, &sectors);

        let needed = if cx.peer().read_flags { DiskState::Inconsistent } else { DiskState::UpToDate };
        let can_ask = cx.state().connection >= Conn::Connected
            && cx.state().peer_disk >= needed
            && sectors.end <= cx.size.sectors();

        match (result, &repair.stage, extent(&sectors)) {
            (Err(_), Stage::Verifying, _) => repair.stage = Stage::Checking,
            (Err(error), ..) if !is_mismatch(&error) => {
                repair.disk_errors += 1;
                if repair.disk_errors == DISK_ERRORS_MAX {
                    repair.blocks.start = repair.blocks.end;
                    repair.has_failed = true;
                    cx.emit(Effect::DataError);
                }
            }
            (Err(_), Stage::Checking, Some(extent)) if can_ask => {
                repair.stage = Stage::Requested;
                repair.is_overtaken = false;
                cx.expect_reply();

                cx.send(DataPacket::DataRequest(BlockRequest {
                    extent,
                    id: BlockId::from_u64(u64::from(key) | REPAIR_FLAG),
                }));

                return Ok(());
            }
            _ => return self.finish_block(cx, key, result.is_ok()),
        }

        cx.emit(RepairStep::StartBlock(key));
        Ok(())
    }

    /// Handles the peer's copy of a block, or its refusal.
    pub fn reply_received(
        &mut self,
        cx: &mut Context<'_>,
        at: Extent,
        id: BlockId,
        reply: Option<(DpFlags, Bufs)>,
    ) -> Checked {
        let key = RepairKey::from(id.to_u64() & !REPAIR_FLAG);
        let Some(repair) = self
            .0
            .find_mut(key)
            .filter(|repair| repair.waits_for_peer() && extent(&repair.sectors()) == Some(at))
        else {
            cx.protocol_error(format!("received a read reply that matches no request: {at:?}"));
            return Ok(());
        };

        if repair.is_overtaken {
            return self.start_block(cx, key);
        }
        let Some((flags, data)) = reply else { return self.finish_block(cx, key, false) };

        repair.stage = Stage::Received(classify(cx, flags), data);
        if cx.ranges.acquire(key, &repair.sectors(), RangeLockKind::Repair) {
            self.submit(cx, key)
        } else {
            Ok(())
        }
    }

    /// Invalidates what the peer has been asked for within `sectors`.
    pub fn overtake(&mut self, sectors: &Range<u64>) {
        for repair in self.0.values_mut() {
            repair.is_overtaken |= overlap(&repair.sectors(), sectors);
        }
    }

    /// Continues the repairs that were waiting for the lost peer.
    pub fn connection_lost(&mut self, cx: &mut Context<'_>) {
        for key in self.0.keys_where(BlockRepair::waits_for_peer) {
            cx.emit(RepairStep::SkipBlock(key));
        }
    }

    pub fn check_invariants(&self, shared: &SharedState) -> Checked {
        let is_locked = |key, repair: &BlockRepair| shared.ranges.is_held(key, &repair.sectors());

        ensure(
            !self.0.iter().any(|(key, repair)| repair.waits_for_peer() && is_locked(key, repair)),
            "a repair holds no lock while it asks the peer",
        )
    }
}
