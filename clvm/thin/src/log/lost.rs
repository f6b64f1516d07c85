//! Writes that replay could not recover. Reads of them fail, because they would otherwise return older data.
//!
//! The kernel's format cannot express that, so two hidden devices do. They change in the same commits as the volumes, and a snapshot
//! inherits a lost block like any other. Other programs would see zeroes there, so a flag in the superblock makes them refuse the pool.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::admin::{PoolIoFn, PoolMessageError};
use crate::block_manager::{MetadataResult, MetadataUpdate};
use crate::data_space_map;
use crate::mapping::TIME_MAX;
use crate::metadata_reserve::Purpose;
use crate::pool::Pool;

/// The device that maps, under their own numbers, the data blocks that stand for lost ones.
pub const LOST_BLOCKS_DEVICE: u32 = TIME_MAX;
/// The device that exists while it is unknown which blocks are lost.
pub const LOST_BATCH_DEVICE: u32 = TIME_MAX - 1;

/// What a pool has lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostWrites {
    /// The data blocks that stand for lost ones.
    pub blocks: BTreeSet<u64>,
    /// Any block may lack writes, so all requests fail.
    pub has_lost_batch: bool,
}

impl MetadataUpdate<'_> {
    /// Maps a free data block that stands for a lost one. Returns false if the volume no longer exists.
    pub fn map_lost(&mut self, volume: u32, block: u64, data: u64) -> MetadataResult<bool> {
        if !self.map(volume, block, data)? {
            return Ok(false);
        }

        self.ensure_loss_device(LOST_BLOCKS_DEVICE)?;
        data_space_map::add_reference(self, data)?;
        self.insert_mapping(LOST_BLOCKS_DEVICE, data, data)
    }

    /// The only possible refusal is that the device exists.
    pub fn ensure_loss_device(&mut self, device: u32) -> MetadataResult<()> {
        self.superblock.has_lost_writes = true;
        self.create_thin(device).map(drop)
    }
}

impl Pool {
    pub(super) fn load_lost_writes(&self, io: &mut PoolIoFn<'_>) -> Result<(), PoolMessageError> {
        let has_lost_batch = self.mapped_blocks(LOST_BATCH_DEVICE, io)?.is_some();
        let mut blocks = BTreeSet::new();

        let mut next = if self.mapped_blocks(LOST_BLOCKS_DEVICE, io)?.is_some() { 0 } else { u64::MAX };
        while next != u64::MAX {
            let delta = self.delta(LOST_BLOCKS_DEVICE, None, next, io)?;
            blocks.extend(delta.blocks.values().filter_map(|[data, _]| *data));
            next = delta.end;
        }

        self.write().lost = LostWrites { blocks, has_lost_batch };
        Ok(())
    }

    /// Whether one of these data blocks must not be read.
    pub fn is_lost(&self, data: Range<u64>) -> bool {
        let lost = &self.read().lost;

        lost.has_lost_batch || lost.blocks.range(data).next().is_some()
    }

    /// The losses that still affect a volume.
    ///
    /// # Errors
    /// The metadata cannot be read.
    pub fn lost_writes(&self, io: &mut PoolIoFn<'_>) -> Result<LostWrites, PoolMessageError> {
        let mut lost = self.read().lost.clone();

        for data in std::mem::take(&mut lost.blocks) {
            if self.reference_count(data, io)? > 1 {
                lost.blocks.insert(data);
            }
        }

        Ok(lost)
    }

    /// Makes the lost blocks read as zeroes, and the others as they are.
    ///
    /// # Errors
    /// A device failed, or the metadata is read-only.
    pub fn accept_lost_writes(&self, io: &mut PoolIoFn<'_>) -> Result<(), PoolMessageError> {
        self.until_done(io, |pool| {
            let mut state = pool.write();

            // The only possible refusal is that a device does not exist.
            state.update_metadata(Purpose::Deletion, |update| {
                update.superblock.has_lost_writes = false;
                [LOST_BLOCKS_DEVICE, LOST_BATCH_DEVICE]
                    .into_iter()
                    .try_for_each(|id| update.delete(id).map(drop))
            })?;

            // The commit may let other volumes reuse the blocks that no volume maps any more.
            state.lost = LostWrites::default();
            Ok(())
        })?;

        self.commit(io)
    }
}
