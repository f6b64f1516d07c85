//! Loads, reports and accepts the writes that replay could not recover.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::thin::admin::{PoolIoFn, PoolMessageError};
use crate::thin::log::lost::{LOST_BATCH_DEVICE, LOST_BLOCKS_DEVICE, LostWrites};
use crate::thin::pool::Pool;
use crate::thin::state::metadata_reserve::Purpose;

impl Pool {
    pub(crate) fn load_lost_writes(&self, io: &mut PoolIoFn<'_>) -> Result<(), PoolMessageError> {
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
