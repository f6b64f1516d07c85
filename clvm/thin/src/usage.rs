//! Which blocks of the two devices are in use, for rebuilds and scrubs.
use std::ops::Range;

use block::IoErrorKind;

use crate::admin::{PoolDevice, PoolIoFn, PoolMessageError};
use crate::block_manager::{BlockSource, MetadataResult};
use crate::data_space_map::{self, bits};
use crate::layout::{BITMAP_ENTRIES, BlockKind, Superblock};
use crate::pool::Pool;
use crate::state::{PoolState, WaitReason};

/// The number of blocks that one step maps.
const CLAIM_STEP_BLOCKS: u64 = 256;
const NODE_VALUE_SIZE_OFFSET: usize = 24;

/// Whether a metadata block matches its own checksum and address.
pub fn is_intact(at: u64, block: &[u8]) -> bool {
    block.first_chunk().is_some_and(|bytes| match at {
        0 => matches!(Superblock::decode(bytes), Ok(Some(_))),
        _ => [BlockKind::Node(bytes[NODE_VALUE_SIZE_OFFSET]), BlockKind::Bitmap, BlockKind::Index]
            .iter()
            .any(|kind| kind.check(at, bytes).is_ok()),
    })
}

fn runs(blocks: impl Iterator<Item = u64>) -> Vec<Range<u64>> {
    let mut runs: Vec<Range<u64>> = Vec::new();
    for at in blocks {
        match runs.last_mut() {
            Some(last) if last.end == at => last.end += 1,
            _ => runs.push(at..at + 1),
        }
    }
    runs
}

/// `blocks` is within one bitmap.
fn used_data(state: &PoolState, blocks: &Range<u64>) -> MetadataResult<Vec<Range<u64>>> {
    let map = &state.blocks.superblock.data;
    let unsettled = state.unsettled_blocks().map(|run| run.start.max(blocks.start)..run.end.min(blocks.end));
    let mut used = Vec::from_iter(unsettled.filter(|run| !run.is_empty()));

    if blocks.start < map.blocks {
        let entry = data_space_map::entry(&state.blocks, map, blocks.start / BITMAP_ENTRIES)?;
        if !entry.is_unused() {
            let bitmap = state.blocks.block(entry.block, BlockKind::Bitmap)?;
            used.extend(runs(blocks.clone().filter(|at| bits(bitmap, at % BITMAP_ENTRIES) > 0)));
        }
    }

    used.sort_unstable_by_key(|run| run.start);
    Ok(used)
}

impl Pool {
    /// Lists the blocks of a device that the last commit or a later change uses, within a first part of `blocks`. Also returns where
    /// that part ends.
    ///
    /// # Errors
    /// The metadata cannot be read.
    pub fn used_blocks(
        &self,
        device: PoolDevice,
        blocks: Range<u64>,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(Vec<Range<u64>>, u64), PoolMessageError> {
        let part = blocks.start..blocks.end.min((blocks.start + 1).next_multiple_of(BITMAP_ENTRIES));
        let used = self.until_done(io, |pool| {
            let state = pool.read();
            match device {
                PoolDevice::Metadata => Ok(runs(part.clone().filter(|at| state.blocks.is_used(*at)))),
                PoolDevice::Data => state.read_step_result(used_data(&state, &part)),
            }
        })?;

        Ok((used, part.end))
    }

    /// Maps free data blocks into a volume under their own numbers, without writing them. No host may ever see that volume.
    ///
    /// # Errors
    /// One of the blocks is in use, or the metadata cannot be changed.
    pub fn claim_blocks(
        &self,
        volume: u32,
        blocks: Range<u64>,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolMessageError> {
        let mut next = blocks.start;

        while next < blocks.end {
            let part = next..blocks
                .end
                .min(next + CLAIM_STEP_BLOCKS)
                .min((next + 1).next_multiple_of(BITMAP_ENTRIES));
            self.until_done(io, |pool| {
                let mut state = pool.write();
                if !state.read_step_result(used_data(&state, &part))?.is_empty() {
                    return Err(WaitReason::Failed(IoErrorKind::NoSpace));
                }

                state.update_metadata(|update| {
                    part.clone().try_for_each(|at| update.map(volume, at, at).map(drop))
                })
            })?;
            next = part.end;
        }
        self.commit(io)
    }
}
