//! Plans and completes the writes to subblocks that are invalid, or valid only through the log.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use bytes::Bytes;

use super::metadata_reserve::Purpose;
use super::{LogMode, PendingMapping, PoolState};
use crate::thin::log::format::PATCH_BYTES_MAX;
use crate::thin::log::{LoggedSubblocks, Mutation};
use crate::thin::mapping::{BlockMapping, is_sole_owner};
use crate::thin::partial::{self, PartialBlock, Piece, Pieces};
use crate::thin::step::{StepResult, WaitReason};
use crate::thin::subblocks::{SUBBLOCK_BYTES, Subblocks};

/// The subblocks of a volume block that one write has to itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub volume: u32,
    pub block: u64,
    pub data: u64,
    pub subblocks: Subblocks,
}

/// The partial blocks that are changing.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    /// By data block, the union of the writes' claims.
    writes: HashMap<u64, Claim>,
    /// The data blocks whose merge is not committed yet. Nothing else writes or allocates them.
    pub merges: HashSet<u64>,
}

impl Claims {
    fn check_free(&self, data: u64, subblocks: Subblocks) -> StepResult<()> {
        let is_claimed = self.writes.get(&data).is_some_and(|claim| claim.subblocks.overlaps(subblocks));

        if (is_claimed && !Mutation::ShareSubblocks.is_active()) || self.is_merging(data) {
            return Err(WaitReason::Wakeup);
        }
        Ok(())
    }

    fn insert(&mut self, claim: Claim) {
        let all = self.writes.entry(claim.data).or_insert(claim);

        all.subblocks = all.subblocks | claim.subblocks;
    }

    pub fn release(&mut self, claim: &Claim) {
        let Some(all) = self.writes.get_mut(&claim.data) else { return };

        all.subblocks = all.subblocks - claim.subblocks;
        if all.subblocks.is_empty() {
            self.writes.remove(&claim.data);
        }
    }

    pub fn has_write(&self, data: u64) -> bool {
        self.writes.contains_key(&data)
    }

    pub fn has_writes(&self, volume: u32, blocks: &Range<u64>) -> bool {
        self.writes.values().any(|claim| claim.volume == volume && blocks.contains(&claim.block))
    }

    pub fn is_merging(&self, data: u64) -> bool {
        self.merges.contains(&data) && !Mutation::WriteDuringMerge.is_active()
    }

    pub fn data_blocks(&self) -> impl Iterator<Item = u64> {
        self.writes.keys().chain(&self.merges).copied()
    }
}

/// A write to a part of a block, as its channel requests it.
#[derive(Clone, Debug)]
pub(crate) struct PartialRequest {
    pub volume: u32,
    pub block: u64,
    pub bytes: Range<u64>,
    pub has_log: bool,
    pub is_fua: bool,
}

/// How a write makes its subblocks durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Logging {
    /// It waits for a commit, if its volume needs that.
    None,
    /// Its records have only checksums.
    InPlace,
    /// Likewise, but its subblocks are in their batch's parity group.
    Grouped,
    Patches,
    /// It overwrites these in-place subblocks. Their previous contents and its patches are on stable storage before its data is written.
    PatchesFirst(Subblocks),
}

/// A write that has claimed its subblocks.
#[derive(Clone, Debug)]
pub(crate) struct PartialPlan {
    pub claim: Claim,
    /// The reservation of its data block, if that is new.
    pub new_block: Option<PendingMapping>,
    pub base: Option<u64>,
    /// The subblocks that it makes valid.
    pub added: Subblocks,
    /// The subblocks that it overwrites, and that are valid only through the log.
    pub overwritten: Subblocks,
    /// The bytes of the data block that it writes.
    pub bytes: Range<u64>,
    pub logging: Logging,
}

impl PartialPlan {
    /// The subblocks that need a record, and whose whole contents must therefore be known.
    pub fn recorded(&self) -> Subblocks {
        self.added | self.overwritten
    }

    /// The subblocks whose previous contents it logs.
    pub fn replaced_in_place(&self) -> Subblocks {
        if let Logging::PatchesFirst(subblocks) = self.logging { subblocks } else { Subblocks::default() }
    }
}

/// Extends bytes over the rest of their first and last subblock, if those are invalid. Other writes may be in flight to a valid one.
fn widened(bytes: &Range<u64>, invalid: Subblocks) -> Range<u64> {
    let is_invalid = |offset: u64| invalid.overlaps(Subblocks::at(offset));
    let start =
        if is_invalid(bytes.start) { bytes.start / SUBBLOCK_BYTES * SUBBLOCK_BYTES } else { bytes.start };
    let end = if is_invalid(bytes.end - 1) { bytes.end.next_multiple_of(SUBBLOCK_BYTES) } else { bytes.end };

    start..end
}

impl PoolState {
    pub fn partial(&self, data: u64) -> StepResult<Option<PartialBlock>> {
        self.read_step_result(partial::find(&self.blocks, &self.blocks.superblock, data))
    }

    /// Where these bytes of a data block are.
    pub fn pieces(&self, data: u64, bytes: &Range<u64>) -> StepResult<Pieces> {
        let find = |data| partial::find(&self.blocks, &self.blocks.superblock, data);

        self.read_step_result(partial::resolve(data, bytes, find))
    }

    fn logged_subblocks(&self, volume: u32, block: u64) -> Option<LoggedSubblocks> {
        if let LogMode::Open(log) = &self.log { log.subblocks.find(volume, block) } else { None }
    }

    /// Whether a write to these bytes of an unshared block needs a [`PartialPlan`].
    pub fn needs_plan(&self, volume: u32, block: u64, data: u64, bytes: Range<u64>) -> StepResult<bool> {
        if !self.blocks.has_partial_blocks() {
            return Ok(false);
        }

        let touched = Subblocks::touching(bytes);
        let is_logged =
            self.logged_subblocks(volume, block).is_some_and(|logged| logged.all.overlaps(touched));

        Ok(self.partial(data)?.is_some_and(|partial| !(touched - partial.valid).is_empty())
            || (is_logged && !Mutation::SkipSubblockOverwriteRecord.is_active())
            || self.claims.is_merging(data))
    }

    /// Makes a block writable in place if its snapshots are gone. Returns false if it is really shared.
    fn take_over_unshared(&mut self, volume: u32, block: u64, data: u64) -> StepResult<bool> {
        if !self.read_step_result(is_sole_owner(&self.blocks, volume, block, data))? {
            return Ok(false);
        }

        // A crash would bring the other user back, and its reads may still be in flight.
        let was_shared = self.current.may_have_unshared(data) || self.committing.may_have_unshared(data);
        if was_shared && !Mutation::TakeOverBeforeCommit.is_active() {
            return Err(WaitReason::Commit);
        }

        self.update_metadata(Purpose::Write(volume), |update| update.renew_timestamp(volume, block, data))
            .map_err(|reason| self.wait_for_growth(reason))?;
        Ok(true)
    }

    /// Claims the subblocks of a write. Also returns what it must read to complete them. Returns `None` if the caller must look up the
    /// block again. [`Self::finish_partial_write`] or [`Self::fail_partial_write`] must follow.
    pub fn begin_partial_write(
        &mut self,
        request: &PartialRequest,
    ) -> StepResult<Option<(PartialPlan, Pieces)>> {
        let PartialRequest { volume, block, .. } = *request;
        self.check_writable()?;
        if self.provisioning.contains(&(volume, block)) {
            return Err(WaitReason::Wakeup);
        }

        let mapping = self.find(volume, block)?;
        let old = mapping.map(|mapping| mapping.data);
        let all_bytes = 0..self.blocks.superblock.chunk_bytes();

        // Nothing may fail once the plan has taken a block. A first write of whole subblocks reads nothing, unless it copies the block.
        let may_be_partial = self.may_add_partial_block(mapping)?;
        let is_aligned =
            Subblocks::within(request.bytes.clone()) == Subblocks::touching(request.bytes.clone());
        let old_pieces = match old {
            Some(old) if !is_aligned || !may_be_partial || self.logged_subblocks(volume, block).is_some() => {
                self.pieces(old, &all_bytes)?
            }
            _ => Pieces::new(),
        };

        let plan = match mapping {
            Some(BlockMapping { data, .. }) if self.lost.blocks.contains(&data) => None,
            Some(BlockMapping { data, is_shared: false }) => self.plan_in_own_block(request, data)?,
            Some(BlockMapping { data, .. }) if self.take_over_unshared(volume, block, data)? => None,
            _ => self.plan_in_new_block(request, may_be_partial)?,
        };
        let Some(plan) = plan else { return Ok(None) };

        let unknown = (plan.recorded() - Subblocks::within(request.bytes.clone())) | plan.replaced_in_place();
        let reads = old_pieces.into_iter().filter(|piece| piece.data.is_some()).flat_map(|piece| {
            (Subblocks::touching(piece.bytes) & unknown)
                .runs()
                .map(move |bytes| Piece { bytes, data: piece.data })
        });

        self.claims.insert(plan.claim);
        Ok(Some((plan, reads.collect())))
    }

    /// The reservations of metadata space do not cover partial blocks.
    fn may_add_partial_block(&self, mapping: Option<BlockMapping>) -> StepResult<bool> {
        let can_be_base = match mapping {
            Some(BlockMapping { is_shared: false, .. }) => return Ok(true),
            Some(old) => {
                self.read_step_result(partial::can_be_base(&self.blocks, &self.blocks.superblock, old.data))?
            }
            None => true,
        };

        Ok(can_be_base && self.has_space_for(Purpose::Ordinary, self.unpaid_records() + 1))
    }

    fn first_write_logging(&self, request: &PartialRequest, recorded: Subblocks) -> Logging {
        match &self.log {
            LogMode::Open(log) if request.has_log && recorded.bytes() <= PATCH_BYTES_MAX => {
                if request.is_fua || log.subblocks.is_flushing(request.volume) {
                    Logging::Grouped
                } else {
                    Logging::InPlace
                }
            }
            _ => Logging::None,
        }
    }

    fn plan_in_new_block(
        &mut self,
        request: &PartialRequest,
        is_partial: bool,
    ) -> StepResult<Option<PartialPlan>> {
        let PartialRequest { volume, block, .. } = *request;
        let Some(mapping) = self.reserve(volume, block, false)? else { return Ok(None) };

        let bytes = if is_partial { request.bytes.clone() } else { 0..self.blocks.superblock.chunk_bytes() };
        let added = Subblocks::touching(bytes.clone());

        // Replay would make an interrupted copy partial.
        let is_logged = mapping.may_be_logged && (is_partial || Mutation::LogCopy.is_active());

        Ok(Some(PartialPlan {
            claim: Claim { volume, block, data: mapping.data, subblocks: added },
            new_block: Some(mapping),
            base: mapping.old_block,
            added,
            overwritten: Subblocks::default(),
            bytes: widened(&bytes, added),
            logging: if is_logged { self.first_write_logging(request, added) } else { Logging::None },
        }))
    }

    fn plan_in_own_block(&self, request: &PartialRequest, data: u64) -> StepResult<Option<PartialPlan>> {
        let PartialRequest { volume, block, .. } = *request;
        let touched = Subblocks::touching(request.bytes.clone());
        self.claims.check_free(data, touched)?;

        let partial = self.partial(data)?;
        let logged = self.logged_subblocks(volume, block);
        let added = partial.map(|partial| touched - partial.valid).unwrap_or_default();
        let overwritten = logged.map(|logged| logged.all & touched).unwrap_or_default();
        if (added | overwritten).is_empty() {
            return Ok(None);
        }

        let in_place = logged.map(|logged| logged.in_place & touched).unwrap_or_default();
        let logging = if overwritten.is_empty() {
            self.first_write_logging(request, added)
        } else if !request.has_log || (added | overwritten).bytes() + in_place.bytes() > PATCH_BYTES_MAX {
            return Err(WaitReason::Commit);
        } else if in_place.is_empty() || Mutation::OverwriteBeforePatch.is_active() {
            Logging::Patches
        } else {
            Logging::PatchesFirst(in_place)
        };

        Ok(Some(PartialPlan {
            claim: Claim { volume, block, data, subblocks: touched },
            new_block: None,
            base: logged.map_or(partial.and_then(|partial| partial.base), |logged| logged.base),
            added,
            overwritten,
            bytes: widened(&request.bytes, added),
            logging,
        }))
    }

    /// Whether a volume has subblocks that only a patch or a commit can make durable.
    pub fn needs_patches(&self, volume: u32) -> bool {
        matches!(&self.log, LogMode::Open(log) if log.subblocks.retained(volume).next().is_some())
    }

    /// Claims those subblocks for a flush. Each plan writes nothing, and logs the contents that come with it.
    pub fn begin_patches(&mut self, volume: u32) -> StepResult<Vec<(PartialPlan, Bytes)>> {
        let LogMode::Open(log) = &self.log else { return Ok(Vec::new()) };
        let mut plans = Vec::new();

        for (block, offset, logged, contents) in log.subblocks.retained(volume) {
            let subblocks = Subblocks::at(offset);
            self.claims.check_free(logged.data, subblocks)?;

            let plan = PartialPlan {
                claim: Claim { volume, block, data: logged.data, subblocks },
                new_block: None,
                base: logged.base,
                added: Subblocks::default(),
                overwritten: subblocks,
                bytes: offset..offset,
                logging: Logging::Patches,
            };
            plans.push((plan, contents.clone()));
        }

        for (plan, _) in &plans {
            self.claims.insert(plan.claim);
        }
        if !plans.is_empty() {
            self.log_mut().subblocks.mark_flushing(volume);
        }
        Ok(plans)
    }

    /// Makes the subblocks valid, once their data and their records are written. `contents` returns those at an offset.
    pub fn finish_partial_write(
        &mut self,
        plan: &PartialPlan,
        contents: impl Fn(u64) -> Bytes,
    ) -> StepResult<()> {
        let Claim { volume, block, data, .. } = plan.claim;

        if let Some(mapping) = &plan.new_block {
            let partial = PartialBlock { base: plan.base, valid: plan.added };
            self.map_with(mapping, |update| update.map_partial(volume, block, data, partial))?;
        } else if !plan.added.is_empty() {
            self.update_metadata(Purpose::Write(volume), |update| update.add_subblocks(data, plan.added))
                .map_err(|reason| self.wait_for_growth(reason))?;
        }

        if plan.logging == Logging::None {
            self.current.add_unlogged(volume, block);
        } else {
            self.log_subblocks(plan, contents);
        }

        self.claims.release(&plan.claim);
        Ok(())
    }

    fn log_subblocks(&mut self, plan: &PartialPlan, contents: impl Fn(u64) -> Bytes) {
        let PartialPlan {
            claim: Claim { volume, block, data, .. }, base, added, overwritten, logging, ..
        } = *plan;
        let log = self.log_mut();
        log.subblocks.mark_patched(volume, block, overwritten);
        log.has_overwrites |= !overwritten.is_empty() && !plan.bytes.is_empty();

        if !added.is_empty() {
            let in_place = if matches!(logging, Logging::InPlace | Logging::Grouped) {
                added
            } else {
                Subblocks::default()
            };
            log.subblocks.insert(volume, block, LoggedSubblocks { data, base, all: added, in_place });
        }

        for offset in added.offsets().filter(|_| logging == Logging::InPlace) {
            log.retain_subblock(volume, block, offset, || contents(offset));
        }
    }

    /// Ends a write that has failed. Its records may be valid, so later writes to the block wait for the commit that retires them.
    pub fn fail_partial_write(&mut self, plan: &PartialPlan) {
        if let Some(mapping) = &plan.new_block {
            self.release_reserved(mapping);
        }

        self.current.add_unlogged(plan.claim.volume, plan.claim.block);
        self.claims.release(&plan.claim);
    }
}
