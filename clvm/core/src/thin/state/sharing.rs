//! Copies whole blocks between volumes by mapping their data blocks a second time.

use block::IoErrorKind;

use super::metadata_reserve::Purpose;
use super::{LogMode, PoolState};
use crate::thin::log::Mutation;
use crate::thin::mapping::can_share;
use crate::thin::step::{StepResult, WaitReason};

/// The maximum number of blocks in one step.
const STEP_BLOCKS: u64 = 64;
/// A step usually takes less metadata than this many scattered mappings.
const STEP_COST_MAPPINGS: u64 = 8;
const REFUSED: WaitReason = WaitReason::Failed(IoErrorKind::Unsupported);

/// The first block of a range: its volume, and its number there.
type VolumeBlock = (u32, u64);

/// A volume as the source of a request. The request passes only its destination's gate, so it ends with the pool's sharing epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShareSource {
    pub volume: u32,
    pub epoch: u8,
}

impl ShareSource {
    /// Returns the [`block::ShareId::volume`]. A device ID has 24 bits.
    pub fn pack(self) -> u32 {
        self.volume << 8 | u32::from(self.epoch)
    }

    pub fn unpack(number: u32) -> ShareSource {
        ShareSource { volume: number >> 8, epoch: number as u8 }
    }
}

/// The blocks that are yet to be shared.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedRange {
    pub source: VolumeBlock,
    pub destination: VolumeBlock,
    pub blocks: u64,
    pub epoch: u8,
}

impl SharedRange {
    fn after(self, done: u64) -> SharedRange {
        let advance = |(volume, block): VolumeBlock| (volume, block + done);

        SharedRange {
            source: advance(self.source),
            destination: advance(self.destination),
            blocks: self.blocks - done,
            ..self
        }
    }
}

impl PoolState {
    /// See rule 22 of the log.
    pub fn has_uncommitted_sharing(&self, data: u64) -> bool {
        (self.current.shared.contains(data) || self.committing.shared.contains(data))
            && !Mutation::WriteBeforeSharingCommit.is_active()
    }

    /// The caller copies the data instead if this is false.
    fn may_share(&self, SharedRange { source, destination, blocks, epoch }: SharedRange) -> StepResult<bool> {
        if epoch != self.sharing_epoch {
            return Ok(false);
        }

        for (volume, _) in [source, destination] {
            // A reservation counts on its volume owning the blocks that it has written.
            let has_reservation = self.allocator.reservations.contains_key(&volume);
            if has_reservation || !self.read_step_result(can_share(&self.blocks, volume))? {
                return Ok(false);
            }
        }

        let overlaps = source.0 == destination.0 && source.1.abs_diff(destination.1) < blocks;
        let has_space = self.has_space_for(Purpose::Ordinary, self.unpaid_records() + STEP_COST_MAPPINGS);

        Ok(self.blocks.has_partial_blocks() && !self.lost.has_lost_batch && !overlaps && has_space)
    }

    /// Shares a first part of the range, and returns the rest.
    pub fn share(&mut self, range: SharedRange) -> StepResult<SharedRange> {
        if !self.may_share(range)? {
            return Err(REFUSED);
        }

        let count = range.blocks.min(STEP_BLOCKS);
        let is_changing = |(volume, block): VolumeBlock| {
            let blocks = block..block + count;
            self.is_provisioning(volume, &blocks) || self.claims.has_writes(volume, &blocks)
        };
        if [range.source, range.destination].into_iter().any(is_changing)
            && !Mutation::ShareChangingBlock.is_active()
        {
            return Err(WaitReason::Wakeup);
        }

        let (source, first_source) = range.source;
        let mappings = (first_source..first_source + count).map(|block| self.find(source, block));
        let mappings = mappings.collect::<Result<Vec<_>, _>>()?;
        if mappings.iter().flatten().any(|mapping| self.lost.blocks.contains(&mapping.data)) {
            return Err(REFUSED);
        }

        let (volume, first) = range.destination;
        self.update_metadata(Purpose::Ordinary, |update| {
            update.share(range.source, range.destination, &mappings)
        })
        .map_err(|reason| {
            if reason == WaitReason::Failed(IoErrorKind::NoSpace) { REFUSED } else { reason }
        })?;

        self.current.changed.insert(volume);
        if let LogMode::Open(log) = &mut self.log {
            log.remove(volume, &(first..first + count));
        }
        for (block, mapping) in (first..).zip(&mappings) {
            if let Some(mapping) = mapping {
                self.current.add_unlogged(volume, block);
                self.current.shared.insert(mapping.data);
            }
        }

        Ok(range.after(count))
    }
}
