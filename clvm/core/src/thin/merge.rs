//! Frees the bases that only partial blocks still use, by copying what those lack.
//!
//! ```text
//!   claim the partial blocks ─▶ copy their base's subblocks ─▶ refer to the base's base ─▶ commit ─▶ end the claims
//! ```
//!
//! A merge changes no volume's contents, so it also works on shared blocks. It has no record in the log. Writes to its blocks therefore
//! wait until it is committed.

use std::ops::Range;

use block::IoErrorKind;

use crate::thin::admin::{PoolIoFn, PoolMessageError};
use crate::thin::log::DataIo;
use crate::thin::partial::{self, PartialBlock, Pieces};
use crate::thin::pool::Pool;
use crate::thin::state::PoolState;
use crate::thin::state::metadata_reserve::Purpose;
use crate::thin::step::StepResult;
use crate::thin::subblocks::{PARTIAL_BLOCK_BYTES_MAX, Subblocks};

/// One step ends after it has found this much to copy, or has read this many leaves.
const STEP_BYTES: u64 = 4 << 20;
const STEP_LEAVES: usize = 64;

/// The merge of one base into one partial block.
#[derive(Clone, Copy, Debug)]
struct Merge {
    data: u64,
    partial: PartialBlock,
    base: u64,
    /// The base's own state, if it is partial too.
    base_partial: Option<PartialBlock>,
    copied: Subblocks,
}

impl Merge {
    /// The bytes that it copies, as offsets on the data device within the block `data`.
    fn ranges(&self, data: u64, chunk_bytes: u64) -> impl Iterator<Item = Range<u64>> {
        self.copied.runs().map(move |run| data * chunk_bytes + run.start..data * chunk_bytes + run.end)
    }
}

/// Counts the bases of the next leaf. Returns false if all are counted.
fn count_leaf(state: &mut PoolState) -> StepResult<bool> {
    let Some(from) = state.bases.next_to_count() else { return Ok(false) };
    let (mut blocks, end) =
        state.read_step_result(partial::list(&state.blocks, &state.blocks.superblock, from))?;
    blocks.retain(|(data, _)| !state.blocks.vacated.contains(*data));

    state.bases.count_blocks(&blocks, end);
    Ok(true)
}

/// Continues the search within one leaf, and claims what it finds. It stops once that has `bytes_max`.
fn claim_merges(state: &mut PoolState, bytes_max: u64) -> StepResult<Vec<Merge>> {
    let Some(from) = state.bases.search_position() else { return Ok(Vec::new()) };
    let (blocks, mut next) =
        state.read_step_result(partial::list(&state.blocks, &state.blocks.superblock, from))?;
    let mut merges = Vec::new();
    let mut bytes = 0;

    for (data, partial) in blocks {
        if bytes >= bytes_max {
            next = data;
            break;
        }

        let Some(base) = partial.base else { continue };
        if state.blocks.vacated.contains(data) || !state.is_unused_base(base)? {
            continue;
        }
        if state.claims.has_write(data) {
            state.bases.request_search();
            continue;
        }

        let base_partial = state.partial(base)?;
        let all = Subblocks::touching(0..state.blocks.superblock.chunk_bytes());
        let copied = base_partial.map_or(all, |base| base.valid & all) - partial.valid;
        bytes += copied.bytes();
        merges.push(Merge { data, partial, base, base_partial, copied });
    }

    state.bases.advance_search(next);
    state.claims.merges.extend(merges.iter().map(|merge| merge.data));
    Ok(merges)
}

fn apply_merge(state: &mut PoolState, merge: &Merge) -> StepResult<()> {
    // A discard may have freed the block, or another merge may have changed its base.
    if state.partial(merge.data)? != Some(merge.partial) || state.partial(merge.base)? != merge.base_partial {
        state.bases.request_search();
        return Ok(());
    }

    let merged = PartialBlock {
        base: merge.base_partial.and_then(|base| base.base),
        valid: merge.partial.valid | merge.copied,
    };
    state
        .update_metadata(Purpose::Deletion, |update| update.change_partial(merge.data, merge.partial, merged))
}

impl Pool {
    /// Lets small writes create partial blocks from now on. Other programs refuse the pool afterwards.
    ///
    /// # Errors
    /// The blocks are too large, or the metadata cannot be changed.
    pub fn enable_partial_blocks(&self, io: &mut PoolIoFn<'_>) -> Result<(), PoolMessageError> {
        if self.chunk_bytes > PARTIAL_BLOCK_BYTES_MAX || !self.options.zero_new_blocks {
            return Err(PoolMessageError::Io(IoErrorKind::Unsupported.into()));
        }

        // Earlier transactions have not recorded which references they dropped, so this one waits for all requests like a deletion.
        self.until_done(io, |pool| {
            pool.write().update_metadata(Purpose::Deletion, |update| {
                if update.superblock.partial_blocks.is_none() {
                    update.superblock.partial_blocks =
                        Some(partial::tree(&update.superblock).create(update)?);
                    update.pass_shared_time();
                }
                Ok(())
            })
        })?;
        self.commit(io)
    }

    /// Whether [`Pool::enable_partial_blocks`] was ever called.
    pub fn has_partial_blocks(&self) -> bool {
        self.read().blocks.has_partial_blocks()
    }

    /// Where the contents of a data block are.
    ///
    /// # Errors
    /// The metadata cannot be read.
    pub fn pieces(&self, data: u64, io: &mut PoolIoFn<'_>) -> Result<Pieces, PoolMessageError> {
        self.until_done(io, |pool| pool.read().pieces(data, &(0..pool.chunk_bytes)))
    }

    /// Whether [`Pool::exclusive_blocks`] may still miss bases, because [`Pool::merge_step`] has not counted them all.
    pub fn is_counting_bases(&self) -> bool {
        self.read().bases.next_to_count().is_some()
    }

    /// Whether [`Pool::merge_step`] may free space.
    pub fn has_pending_merges(&self) -> bool {
        self.read().bases.is_searching()
    }

    /// Does a bounded part of the merges. Returns whether more may remain. Only one thread may call it.
    ///
    /// # Errors
    /// A device failed, or the metadata is read-only.
    pub fn merge_step(&self, data_io: &dyn DataIo, io: &mut PoolIoFn<'_>) -> Result<bool, PoolMessageError> {
        let mut merges = Vec::new();
        let result = self.find_merges(&mut merges, io).and_then(|()| self.merge(&merges, data_io, io));

        if result.is_err() {
            self.write().bases.request_search();
        }

        // Some merges may have been applied in spite of an error. If the commit fails, their claims stay.
        if !self.read().claims.merges.is_empty() {
            self.commit(io)?;
            self.write().claims.merges.clear();
            self.notify_all_waiters();
        }

        result.map(|()| self.has_pending_merges() || self.is_counting_bases())
    }

    fn find_merges(&self, merges: &mut Vec<Merge>, io: &mut PoolIoFn<'_>) -> Result<(), PoolMessageError> {
        for _ in 0..STEP_LEAVES {
            if self.until_done(io, |pool| count_leaf(&mut pool.write()))? {
                continue;
            }

            let bytes: u64 = merges.iter().map(|merge| merge.copied.bytes()).sum();
            merges.extend(self.until_done(io, |pool| claim_merges(&mut pool.write(), STEP_BYTES - bytes))?);

            // A second search would find the same blocks.
            let is_enough = merges.iter().map(|merge| merge.copied.bytes()).sum::<u64>() >= STEP_BYTES;
            if is_enough || !self.read().bases.is_within_search() {
                break;
            }
        }

        Ok(())
    }

    fn merge(
        &self,
        merges: &[Merge],
        data_io: &dyn DataIo,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolMessageError> {
        if merges.is_empty() {
            return Ok(());
        }

        let sources =
            Vec::from_iter(merges.iter().flat_map(|merge| merge.ranges(merge.base, self.chunk_bytes)));
        let mut reads = data_io.read_data(&sources).into_iter();
        let mut readable = Vec::new();

        for merge in merges {
            let own = Vec::from_iter(reads.by_ref().take(merge.copied.runs().count()));

            match own.into_iter().collect::<Result<Vec<_>, _>>() {
                Ok(contents) => readable.push((merge, contents)),
                // The damaged base stays, so that reads of it keep failing.
                Err(error) if error.kind == IoErrorKind::Medium => {}
                Err(error) => return Err(error.into()),
            }
        }

        let writes = readable.iter().flat_map(|(merge, contents)| {
            merge
                .ranges(merge.data, self.chunk_bytes)
                .zip(contents)
                .map(|(range, bytes)| (range.start, &bytes[..]))
        });
        data_io.write_data(&Vec::from_iter(writes))?;

        for (merge, _) in &readable {
            self.until_done(io, |pool| apply_merge(&mut pool.write(), merge))?;
        }
        Ok(())
    }
}
