//! Writes that replay could not recover. Reads of them fail, because they would otherwise return older data.
//!
//! The kernel's format cannot express that, so two hidden devices do. They change in the same commits as the volumes, and a snapshot
//! inherits a lost block like any other. Other programs would see zeroes there, so a flag in the superblock makes them refuse the pool.

use std::collections::BTreeSet;

use crate::thin::block_manager::{MetadataResult, MetadataUpdate};
use crate::thin::data_space_map;
use crate::thin::layout::TIME_MAX;
use crate::thin::partial;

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
    /// Makes a data block stand for a lost one. It is free, or the volume's partial block. Returns false if the volume no longer exists.
    pub fn map_lost(&mut self, volume: u32, block: u64, data: u64) -> MetadataResult<bool> {
        if let Some(partial) = partial::find(self, &self.superblock, data)? {
            self.store_partial(data, Some(partial), None)?;
            self.move_reference(partial.base, None)?;
        } else if !self.map(volume, block, data)? {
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
