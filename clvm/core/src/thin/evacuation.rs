//! Empties a part of the data device while the volumes are in use.
//!
//! ```text
//!   before:  volume ─▶ block 7 ████████            after:  volume ─▶ block 7 ░░░░░░░░   a forward
//!          snapshot ─▶ ┘                                 snapshot ─▶ ┘  └─ base 90 ████████
//! ```
//!
//! A block's contents are copied, and the block becomes a *forward*: a partial block without valid subblocks, whose base is the copy. No
//! mapping changes, so this is atomic however many snapshots share the block. Later passes bypass the forwards where that unshares nothing.
//!
//! Invariants:
//! 1. A [vacated](super::vacated) block counts as shared, so nothing writes to it while it is copied.
//! 2. A forward is an ordinary partial block. After a crash or a cancellation, the pool is consistent without knowing of the evacuation.
//! 3. A forward in a vacated range is not counted as a user of its base, so no merge copies that base.

use std::collections::VecDeque;
use std::ops::Range;

use block::IoErrorKind;

use crate::thin::admin::{PoolDevice, PoolIoFn, PoolMessageError};
use crate::thin::block_manager::{BlockSource, MetadataResult};
use crate::thin::data_space_map;
use crate::thin::layout::{BITMAP_ENTRIES, BlockKind, Superblock};
use crate::thin::log::DataIo;
use crate::thin::mapping::{MAPPING_TREE, MappingView, unpack};
use crate::thin::partial::{self, PartialBlock};
use crate::thin::pool::Pool;
use crate::thin::state::PoolState;
use crate::thin::state::metadata_reserve::Purpose;
use crate::thin::step::{StepResult, WaitReason};
use crate::thin::subblocks::Subblocks;

/// The number of blocks that one step examines.
const SEARCH_BLOCKS: usize = 4096;
/// The number of leaves that one step of a bypass reads.
const STEP_LEAVES: usize = 16;

/// The copy of one block.
struct Move {
    from: u64,
    to: u64,
    partial: Option<PartialBlock>,
    valid: Subblocks,
}

impl Move {
    fn ranges(&self, data: u64, chunk_bytes: u64) -> impl Iterator<Item = Range<u64>> {
        self.valid.runs().map(move |run| data * chunk_bytes + run.start..data * chunk_bytes + run.end)
    }
}

fn count_used(state: &PoolState, range: &Range<u64>) -> MetadataResult<u64> {
    let map = &state.blocks.superblock.data;
    let mut used = 0;
    let mut at = range.start;

    while at < range.end.min(map.blocks) {
        let entry = data_space_map::entry(&state.blocks, map, at / BITMAP_ENTRIES)?;
        let end = (at + 1).next_multiple_of(BITMAP_ENTRIES).min(range.end);

        used += if end - at == BITMAP_ENTRIES {
            BITMAP_ENTRIES.saturating_sub(entry.free.into())
        } else {
            let bitmap = state.blocks.block(entry.block, BlockKind::Bitmap)?;
            (at..end).filter(|at| data_space_map::bits(bitmap, at % BITMAP_ENTRIES) > 0).count() as u64
        };
        at = end;
    }

    Ok(used)
}

/// The block to which `data` forwards, if it does.
fn forward_target(
    view: &impl BlockSource,
    superblock: &Superblock,
    data: u64,
) -> MetadataResult<Option<u64>> {
    Ok(partial::find(view, superblock, data)?
        .filter(|partial| partial.valid.is_empty())
        .and_then(|partial| partial.base))
}

impl PoolState {
    fn references(&self, data: u64) -> StepResult<u32> {
        self.read_step_result(data_space_map::count(&self.blocks, &self.blocks.superblock.data, data))
    }

    /// The same for a block that is vacated.
    fn vacated_target(&self, data: u64) -> StepResult<Option<u64>> {
        if !self.blocks.vacated.contains(data) {
            return Ok(None);
        }

        self.read_step_result(forward_target(&self.blocks, &self.blocks.superblock, data))
    }

    fn check_evacuating(&self) -> StepResult<()> {
        if self.blocks.vacated.evacuating.is_empty() {
            Err(WaitReason::Failed(IoErrorKind::NoSpace))
        } else {
            Ok(())
        }
    }

    /// Takes a free block for the contents of `from`, unless that has none.
    fn plan_move(&mut self, from: u64) -> StepResult<Option<Move>> {
        self.check_evacuating()?;
        let partial = self.partial(from)?;
        let valid = partial
            .map_or(Subblocks::touching(0..self.blocks.superblock.chunk_bytes()), |partial| partial.valid);
        if valid.is_empty() || self.references(from)? == 0 {
            return Ok(None);
        }

        Ok(Some(Move { from, to: self.reserve_for_evacuation()?, partial, valid }))
    }

    fn apply_move(&mut self, &Move { from, to, partial, .. }: &Move) -> StepResult<()> {
        self.check_evacuating()?;
        if self.references(from)? == 0 {
            self.release_from_evacuation(to);
            return Ok(());
        }

        // The reference to the old base passes to the copy.
        let forward = PartialBlock { base: Some(to), valid: Subblocks::default() };
        self.update_metadata(Purpose::Ordinary, |update| {
            data_space_map::allocate_block(update, to)?;
            update.store_partial(to, None, partial)?;
            update.store_partial(from, partial, Some(forward))
        })?;

        self.release_from_evacuation(to);
        Ok(())
    }

    /// Gives the partial blocks of one leaf the targets of their bases. Returns where the leaf ends.
    fn bypass_in_chains(&mut self, from: u64) -> StepResult<u64> {
        let (blocks, end) =
            self.read_step_result(partial::list(&self.blocks, &self.blocks.superblock, from))?;

        for (data, old) in blocks {
            // An earlier change may have freed it.
            if self.partial(data)? != Some(old) {
                continue;
            }

            if let Some(target) = old.base.map(|base| self.vacated_target(base)).transpose()?.flatten() {
                let new = PartialBlock { base: Some(target), ..old };
                self.update_metadata(Purpose::Ordinary, |update| update.change_partial(data, old, new))?;
            }
        }

        Ok(end)
    }

    /// Lists a volume's vacated blocks in one leaf that it does not share, and where that leaf or the shared subtree ends.
    fn own_vacated_blocks(&self, volume: u32, from: u64) -> MetadataResult<(Vec<(u64, u64)>, u64)> {
        let Some(view) = MappingView::new(&self.blocks, volume)? else { return Ok((Vec::new(), u64::MAX)) };
        let path = MAPPING_TREE.path(&self.blocks, view.root(), from)?;
        if let Some((_, end)) = path.nodes.iter().find(|(node, _)| !self.blocks.has_one_reference(*node)) {
            return Ok((Vec::new(), *end));
        }

        let mappings = (0..path.leaf.len()).map(|entry| (path.leaf.key(entry), path.leaf.value_u64(entry)));
        let vacated = mappings
            .filter(|(block, value)| *block >= from && self.blocks.vacated.contains(unpack(*value).0));

        Ok((vacated.collect(), path.nodes.last().map_or(u64::MAX, |(_, end)| *end)))
    }

    /// Maps the targets of the forwards that only this volume uses, within one leaf. Writes to them wait for the commit.
    fn bypass_in_volume(&mut self, volume: u32, from: u64) -> StepResult<u64> {
        let (mappings, end) = self.read_step_result(self.own_vacated_blocks(volume, from))?;

        for (block, value) in mappings {
            let (data, time) = unpack(value);
            let Some(target) = self.vacated_target(data)? else { continue };
            let is_exclusive = self.references(data)? == 1 && self.references(target)? == 1;

            if is_exclusive && !self.is_provisioning(volume, &(block..block + 1)) {
                self.update_metadata(Purpose::Ordinary, |update| {
                    update.set_timestamp(volume, block, target, time)?;
                    update.move_reference(Some(data), Some(target))
                })?;
                self.claims.merges.insert(target);
            }
        }

        Ok(end)
    }
}

impl Pool {
    fn vacate(
        &self,
        ranges: &[Range<u64>],
        is_removed: bool,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolMessageError> {
        self.until_done(io, |pool| {
            let mut state = pool.write();
            let used = ranges.iter().map(|range| state.read_step_result(count_used(&state, range)));
            let used = used.collect::<StepResult<Vec<_>>>()?;

            let vacated = &mut state.blocks.vacated;
            let set = if is_removed { &mut vacated.removed } else { &mut vacated.evacuating };
            for (range, used) in ranges.iter().zip(used) {
                set.add(range.clone(), used);
            }

            state.follow_vacated();
            Ok(())
        })
    }

    /// Declares the blocks that earlier evacuations have removed.
    pub(crate) fn declare_removed(
        &self,
        ranges: &[Range<u64>],
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolMessageError> {
        if ranges.is_empty() { Ok(()) } else { self.vacate(ranges, true, io) }
    }

    /// Stops using these blocks. No volume may have a request in flight, and the pool must have partial blocks.
    ///
    /// # Errors
    /// A device failed, or the metadata is read-only.
    pub fn begin_evacuation(
        &self,
        ranges: &[Range<u64>],
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolMessageError> {
        debug_assert!(self.has_partial_blocks() && !self.is_evacuating());

        // No record of the log may name one of the blocks.
        self.commit(io)?;
        self.vacate(ranges, false, io)
    }

    /// Whether an evacuation has begun and not ended. The pool cancels it rather than fail a write for lack of space.
    pub fn is_evacuating(&self) -> bool {
        !self.read().blocks.vacated.evacuating.is_empty()
    }

    /// Runs `work`, which may overwrite evacuated blocks but must not wait for a volume. Returns `None` if the evacuation was cancelled.
    pub fn with_evacuated_blocks<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let mut state = self.write();
        state.check_evacuating().ok()?;
        state.blocks.vacated.is_pinned = true;
        drop(state);

        let result = work();
        self.write().blocks.vacated.is_pinned = false;
        self.notify_all_waiters();
        Some(result)
    }

    /// Uses the blocks again.
    pub fn cancel_evacuation(&self) {
        self.write().cancel_evacuation();
        self.notify_all_waiters();
    }

    /// Records that the evacuated blocks have lost their storage.
    pub fn finish_evacuation(&self) {
        self.write().blocks.vacated.finish_evacuation();
    }

    /// Moves about `bytes_max` from the start of `blocks`, and commits that. Returns the block at which to continue.
    ///
    /// # Errors
    /// A block is damaged, the rest of the pool is full, or the evacuation was cancelled.
    pub fn evacuate_step(
        &self,
        blocks: Range<u64>,
        bytes_max: u64,
        data_io: &dyn DataIo,
        io: &mut PoolIoFn<'_>,
    ) -> Result<u64, PoolMessageError> {
        let mut moves = VecDeque::new();
        let result = self.plan_moves(blocks, bytes_max, &mut moves, io).and_then(|next| {
            self.copy_blocks(moves.make_contiguous(), data_io)?;

            while let Some(planned) = moves.front() {
                self.until_done(io, |pool| pool.write().apply_move(planned))?;
                moves.pop_front();
            }
            Ok(next)
        });

        let mut state = self.write();
        for abandoned in &moves {
            state.release_from_evacuation(abandoned.to);
        }
        drop(state);

        self.notify_all_waiters();
        self.commit(io).and(result)
    }

    fn plan_moves(
        &self,
        blocks: Range<u64>,
        bytes_max: u64,
        moves: &mut VecDeque<Move>,
        io: &mut PoolIoFn<'_>,
    ) -> Result<u64, PoolMessageError> {
        let (used, end) = self.used_blocks(PoolDevice::Data, blocks, io)?;
        let mut used = used.into_iter().flatten();
        let mut bytes = 0;

        for from in used.by_ref().take(SEARCH_BLOCKS) {
            if bytes >= bytes_max {
                return Ok(from);
            }

            // The runs overlap if a block was freed and is still counted.
            let is_planned = moves.back().is_some_and(|last| last.from >= from);
            if !is_planned && let Some(planned) = self.until_done(io, |pool| pool.write().plan_move(from))? {
                bytes += planned.valid.bytes();
                moves.push_back(planned);
            }
        }

        Ok(used.next().unwrap_or(end))
    }

    fn copy_blocks(&self, moves: &[Move], data_io: &dyn DataIo) -> Result<(), PoolMessageError> {
        let sources =
            Vec::from_iter(moves.iter().flat_map(|planned| planned.ranges(planned.from, self.chunk_bytes)));
        let contents = data_io.read_data(&sources).into_iter().collect::<Result<Vec<_>, _>>()?;

        let destinations = moves.iter().flat_map(|planned| planned.ranges(planned.to, self.chunk_bytes));
        let writes = destinations.zip(&contents).map(|(range, bytes)| (range.start, &bytes[..]));
        Ok(data_io.write_data(&Vec::from_iter(writes))?)
    }

    /// Bypasses some forwards: those that a volume maps, or without one, those that are bases. Returns where to continue, or `u64::MAX`.
    /// Only the thread that calls [`Pool::merge_step`] may call it.
    ///
    /// # Errors
    /// A device failed, or the metadata is full or read-only.
    pub fn bypass_step(
        &self,
        volume: Option<u32>,
        from: u64,
        io: &mut PoolIoFn<'_>,
    ) -> Result<u64, PoolMessageError> {
        let mut next = Ok(from);

        for _ in 0..STEP_LEAVES {
            let Some(from) = next.as_ref().ok().copied().filter(|next| *next != u64::MAX) else { break };

            next = self.until_done(io, |pool| match volume {
                Some(volume) => pool.write().bypass_in_volume(volume, from),
                None => pool.write().bypass_in_chains(from),
            });
        }

        // If the commit fails, the claims stay.
        self.commit(io)?;
        self.write().claims.merges.clear();
        self.notify_all_waiters();
        next
    }

    /// Returns the metadata blocks that commits have written since the last call, and keeps recording them if `continues` is set.
    pub fn take_rewritten_metadata(&self, continues: bool) -> block::RangeSet {
        let next = continues.then(block::RangeSet::default);

        std::mem::replace(&mut self.write().blocks.rewritten, next).unwrap_or_default()
    }
}
