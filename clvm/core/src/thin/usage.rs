//! Which blocks are in use, which of them belong to only one volume, and which are reserved.
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use block::{IoErrorKind, RangeSet};

use crate::thin::admin::{PoolDevice, PoolIoFn, PoolMessageError};
use crate::thin::allocator::Reservation;
use crate::thin::block_manager::{BlockSource, MetadataResult};
use crate::thin::data_space_map::{self, bits};
use crate::thin::layout::{BITMAP_ENTRIES, BlockKind, Superblock};
use crate::thin::mapping::{MAPPING_TREE, MappingView, unpack};
use crate::thin::partial;
use crate::thin::pool::Pool;
use crate::thin::state::PoolState;
use crate::thin::state::metadata_reserve::Purpose;
use crate::thin::step::WaitReason;
use crate::thin::subblocks::Subblocks;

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

/// The bytes of the data device that are in use, within a first part of `blocks`. Also returns the block at which that part ends.
fn used_bytes(state: &PoolState, blocks: &Range<u64>) -> MetadataResult<(Vec<Range<u64>>, u64)> {
    let chunk = state.blocks.superblock.chunk_bytes();
    let (partial_blocks, leaf_end) = partial::list(&state.blocks, &state.blocks.superblock, blocks.start)?;
    let blocks = blocks.start..blocks.end.min(leaf_end);
    let bytes = |run: Range<u64>| run.start * chunk..run.end * chunk;

    let mut used = RangeSet::default();
    for run in used_data(state, &blocks)? {
        used.insert_range(bytes(run));
    }

    for (data, partial) in partial_blocks.into_iter().filter(|(data, _)| *data < blocks.end) {
        if !state.claims.has_write(data) && !state.claims.merges.contains(&data) {
            for run in (Subblocks::touching(0..chunk) - partial.valid).runs() {
                used.remove_range(data * chunk + run.start..data * chunk + run.end);
            }
        }
    }

    Ok((used.iter().collect(), blocks.end))
}

/// The data blocks that only one volume maps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExclusiveBlocks {
    /// Those that it can write without a new block.
    pub owned: u64,
    /// Those that its deletion would free, which includes the bases of other volumes' partial blocks.
    pub freeable: u64,
}

/// Counts them in one leaf or shared subtree. Returns where that ends, or `None` if the volume does not exist.
fn exclusive(state: &PoolState, volume: u32, from: u64) -> MetadataResult<Option<(ExclusiveBlocks, u64)>> {
    let metadata = &state.blocks;
    let mut count = ExclusiveBlocks::default();
    let Some(view) = MappingView::new(metadata, volume)? else { return Ok(None) };
    let path = MAPPING_TREE.path(metadata, view.root(), from)?;
    if let Some((_, end)) = path.nodes.iter().find(|(node, _)| !metadata.has_one_reference(*node)) {
        return Ok(Some((count, *end)));
    }

    for entry in (0..path.leaf.len()).filter(|entry| path.leaf.key(*entry) >= from) {
        let (data, _) = unpack(path.leaf.value_u64(entry));
        let references = data_space_map::count(metadata, &metadata.superblock.data, data)?;

        count.owned += u64::from(references == 1 && !metadata.vacated.contains(data));
        count.freeable += u64::from(references == 1 + state.bases.count(data));
    }

    Ok(Some((count, path.nodes.last().map_or(u64::MAX, |(_, end)| *end))))
}

impl Pool {
    /// Spreads new blocks over `zones`, which together must cover the blocks that exist. Each supplies `run` blocks in a row.
    pub fn set_zones(&self, zones: Vec<Vec<Range<u64>>>, run: u64) {
        let state = &mut *self.write();

        state.allocator.set_zones(zones, run);
        state.allocator.avoid(&state.blocks.vacated);
    }

    /// The reservations, by volume.
    pub fn reservations(&self) -> BTreeMap<u32, Reservation> {
        self.read().allocator.reservations.clone()
    }

    /// Changes a volume's reservation atomically. Reservations are not stored.
    pub fn update_reservation(
        &self,
        volume: u32,
        update: impl FnOnce(Option<Reservation>) -> Option<Reservation>,
    ) {
        let reservations = &mut self.write().allocator.reservations;

        if let Some(updated) = update(reservations.remove(&volume)) {
            reservations.insert(volume, updated);
        }
    }

    /// A number that changes with each commit.
    pub fn generation(&self) -> u64 {
        self.read().generation
    }

    /// Counts the blocks that only this volume maps, in a range that starts at `from` and takes bounded work. Also returns the
    /// end of that range, which is `u64::MAX` for the last one.
    ///
    /// # Errors
    /// The volume does not exist, or the metadata cannot be read.
    pub fn exclusive_blocks(
        &self,
        volume: u32,
        from: u64,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(ExclusiveBlocks, u64), PoolMessageError> {
        let found = self.until_done(io, |pool| {
            let state = pool.read();
            state.read_step_result(exclusive(&state, volume, from))
        })?;

        found.ok_or(PoolMessageError::Io(IoErrorKind::Gone.into()))
    }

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

    /// Like [`Pool::used_blocks`] for the data device, but lists bytes, and leaves out invalid subblocks.
    ///
    /// # Errors
    /// The metadata cannot be read.
    pub fn used_data_bytes(
        &self,
        blocks: Range<u64>,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(Vec<Range<u64>>, u64), PoolMessageError> {
        let part = blocks.start..blocks.end.min((blocks.start + 1).next_multiple_of(BITMAP_ENTRIES));

        self.until_done(io, |pool| {
            let state = pool.read();
            state.read_step_result(used_bytes(&state, &part))
        })
    }

    /// The longest run of data blocks that are free, and not in `except`.
    ///
    /// # Errors
    /// The metadata cannot be read.
    pub fn longest_free_run(
        &self,
        except: &BTreeSet<u64>,
        io: &mut PoolIoFn<'_>,
    ) -> Result<Range<u64>, PoolMessageError> {
        let total = self.read().blocks.superblock.data.blocks;
        let vacated = Vec::from_iter(self.read().blocks.vacated.ranges());
        let longer = |one, other| std::cmp::max_by_key(one, other, |run: &Range<u64>| run.end - run.start);
        let mut longest = 0..0;
        let mut start = 0;
        let mut next = 0;

        while next < total {
            let (mut used, end) = self.used_blocks(PoolDevice::Data, next..total, io)?;
            used.extend(runs(except.range(next..end).copied()));
            used.extend(
                vacated.iter().map(|run| run.start.max(next)..run.end.min(end)).filter(|run| !run.is_empty()),
            );
            used.sort_unstable_by_key(|run| run.start);

            for run in used {
                longest = longer(longest, start..run.start.max(start));
                start = start.max(run.end);
            }
            next = end;
        }

        Ok(longer(longest, start..total))
    }

    /// Makes a volume map exactly these sorted runs, as [`Pool::claim_blocks`] does. The volume is created if it does not exist.
    ///
    /// # Errors
    /// Another volume uses one of the blocks, or the metadata cannot be changed.
    pub fn claim_exactly(
        &self,
        volume: u32,
        runs: &[Range<u64>],
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolMessageError> {
        // The only possible refusal is that the volume exists.
        self.until_done(io, |pool| {
            pool.write().update_metadata(Purpose::Recovery, |update| update.create_thin(volume).map(drop))
        })?;

        let gap_starts = std::iter::once(0).chain(runs.iter().map(|run| run.end));
        let gap_ends = runs.iter().map(|run| run.start).chain([u64::MAX]);
        for (start, end) in gap_starts.zip(gap_ends) {
            let mut rest = Some(start);
            while let Some(next) = rest.filter(|next| *next < end) {
                rest = self.until_done(io, |pool| {
                    pool.write().update_metadata(Purpose::Deletion, |update| update.unmap(volume, next..end))
                })?;
            }
        }

        for run in runs {
            self.claim_blocks(volume, run.clone(), io)?;
        }
        self.commit(io)
    }

    /// Maps free data blocks into a volume under their own numbers, without writing them. No host may ever see that volume.
    ///
    /// # Errors
    /// Another volume uses one of the blocks, or the metadata cannot be changed.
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
                let mut missing = Vec::new();
                for at in part.clone() {
                    missing.extend(state.find(volume, at)?.is_none().then_some(at));
                }

                let used = state.read_step_result(used_data(&state, &part))?;
                if missing.iter().any(|at| used.iter().any(|run| run.contains(at))) {
                    return Err(WaitReason::Failed(IoErrorKind::NoSpace));
                }

                if state.discards.has_batch() {
                    return Err(WaitReason::Wakeup);
                }

                state.update_metadata(Purpose::Recovery, |update| {
                    missing.iter().try_for_each(|&at| update.map(volume, at, at).map(drop))
                })?;
                for at in missing {
                    state.discards.cancel(at);
                }
                Ok(())
            })?;

            next = part.end;
        }
        self.commit(io)
    }
}
