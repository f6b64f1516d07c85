//! The metadata block manager: the cache of blocks that were read, the blocks that the current transaction created, and all
//! reference counts.
//!
//! A block that the last commit uses is never overwritten before the next commit is on stable storage. A [`MetadataUpdate`] is one
//! step of a transaction. A step keeps its changes separate from the block manager's state until it finishes, so it is applied
//! completely or not at all. If a block is not in memory, the step stops and returns the block's number. The caller then reads the
//! block and retries.
//!
//! The next transaction begins when a commit starts. Until that commit is on stable storage, the one before it must stay intact too.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::thin::block_bytes::BlockBytes;
use crate::thin::layout::{BlockKind, IndexEntry, PoolCorruption, Superblock};

/// The target size of the cache in blocks. An operation that needs more blocks may exceed it.
const CACHED_MAX: usize = 16 << 10;
/// The minimum and maximum number of blocks reserved for commits.
const COMMIT_RESERVE: (u64, u64) = (16, 4096);

/// Why a step cannot complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MetadataError {
    /// These blocks are not in memory.
    Missing(Vec<(u64, BlockKind)>),
    /// No metadata block is free.
    Full,
    Corrupt(PoolCorruption),
}

pub(crate) type MetadataResult<T> = Result<T, MetadataError>;

pub(crate) fn corruption_error<T>(block: u64, problem: &'static str) -> MetadataResult<T> {
    Err(MetadataError::Corrupt(PoolCorruption { block, problem }))
}

pub(crate) trait BlockSource {
    fn block(&self, at: u64, kind: BlockKind) -> MetadataResult<&BlockBytes>;
}

#[derive(Clone, Debug)]
struct MetadataBlock {
    kind: BlockKind,
    bytes: Arc<BlockBytes>,
}

/// A partial data block whose base has changed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BaseChange {
    pub data: u64,
    pub old: Option<u64>,
    pub new: Option<u64>,
}

/// What a step has done to data blocks.
#[derive(Debug, Default)]
pub(crate) struct DataChanges {
    /// Those that are no longer referenced.
    pub freed: Vec<u64>,
    /// Those that have lost a reference, but not their last one.
    pub unshared: Vec<u64>,
    pub bases: Vec<BaseChange>,
}

/// A transaction whose commit has started, but is not on stable storage.
#[derive(Debug)]
struct PendingCommit {
    superblock: Superblock,
    /// Its new blocks, which cannot be read from the disk yet.
    written: BTreeSet<u64>,
    /// The blocks that only the commit before it uses.
    released: BTreeSet<u64>,
}

/// The current in-memory state of the metadata.
#[derive(Debug, Default)]
pub(crate) struct BlockManager {
    pub superblock: Superblock,
    /// The superblock as it is on stable storage.
    committed_superblock: Superblock,
    pending: Option<PendingCommit>,
    /// The cache, indexed by block number. It ends at the highest block that was ever cached.
    cached: Vec<Option<MetadataBlock>>,
    cached_count: usize,
    /// Whether eviction is suspended, because a step needs many blocks in memory at the same time.
    pub is_eviction_suspended: bool,
    /// The blocks that the current transaction has created.
    fresh: BTreeSet<u64>,
    /// The reference count of each block.
    counts: Vec<u32>,
    /// The counts from before the current transaction, for the blocks whose count it has changed.
    committed_counts: BTreeMap<u64, u32>,
    /// The number of blocks that neither the current transaction nor a commit that may be on the disk uses.
    free: u64,
    /// The index entries of the metadata space map's bitmaps.
    pub bitmaps: Vec<IndexEntry>,
    /// Whether the metadata on disk lacks a bitmap.
    has_unwritten_bitmap: bool,
    /// Where the search for a free block starts. All earlier blocks are in use.
    cursor: u64,
    pub vacated: crate::thin::vacated::Vacated,
    /// While the metadata is being copied elsewhere: the blocks that commits have written.
    pub rewritten: Option<block::RangeSet>,
}

impl BlockSource for BlockManager {
    fn block(&self, at: u64, kind: BlockKind) -> MetadataResult<&BlockBytes> {
        match self.cached.get(at as usize) {
            Some(Some(block)) if block.kind == kind => Ok(&block.bytes),
            Some(Some(_)) => corruption_error(at, "referenced as two different block types"),
            _ if (1..self.total()).contains(&at) => Err(MetadataError::Missing(vec![(at, kind)])),
            _ => corruption_error(at, "referenced, but out of range"),
        }
    }
}

impl BlockManager {
    pub fn new(superblock: Superblock, total: u64) -> BlockManager {
        BlockManager {
            committed_superblock: superblock.clone(),
            superblock,
            counts: vec![0; total as usize],
            free: total,
            ..BlockManager::default()
        }
    }

    /// Sets the reference counts, once they have been loaded.
    pub fn set_counts(&mut self, counts: Vec<u32>, bitmaps: Vec<IndexEntry>) {
        let used_parts = counts
            .chunks(crate::thin::layout::BITMAP_ENTRIES as usize)
            .zip(&bitmaps)
            .filter(|(_, entry)| !entry.is_unused());

        self.free =
            (counts.len() - used_parts.flat_map(|(part, _)| part).filter(|count| **count > 0).count()) as u64;
        self.has_unwritten_bitmap = bitmaps.iter().any(|entry| entry.is_unwritten());
        self.counts = counts;
        self.bitmaps = bitmaps;
    }

    /// Validates a block that was read, and adds it to the cache.
    pub fn load(&mut self, at: u64, kind: BlockKind, bytes: Arc<BlockBytes>) -> Result<(), PoolCorruption> {
        kind.check(at, &bytes)?;
        if let Some(slot @ None) = self.slot(at) {
            *slot = Some(MetadataBlock { kind, bytes });
            self.cached_count += 1;
        }

        if self.cached_count > CACHED_MAX * 2 {
            self.evict_cached();
        }
        Ok(())
    }

    fn slot(&mut self, at: u64) -> Option<&mut Option<MetadataBlock>> {
        if (self.cached.len() as u64..self.total()).contains(&at) {
            self.cached.resize(at as usize + 1, None);
        }
        self.cached.get_mut(at as usize)
    }

    /// Whether the current transaction, or a commit that may be on the disk, uses a block.
    pub fn is_used(&self, at: u64) -> bool {
        self.counts.get(at as usize).is_some_and(|count| *count > 0)
            || self.committed_counts.get(&at).is_some_and(|count| *count > 0)
            || self.is_being_released(at)
    }

    fn is_being_released(&self, at: u64) -> bool {
        self.pending.as_ref().is_some_and(|commit| commit.released.contains(&at))
    }

    /// Whether writes may create partial data blocks. Replay needs their tree, so that must be on stable storage.
    pub fn has_partial_blocks(&self) -> bool {
        self.committed_superblock.partial_blocks.is_some()
    }

    pub fn has_one_reference(&self, at: u64) -> bool {
        self.counts.get(at as usize) == Some(&1)
    }

    pub fn total(&self) -> u64 {
        self.counts.len() as u64
    }

    /// The number of blocks that can be allocated before the next commit.
    pub fn free(&self) -> u64 {
        self.free
    }

    /// Returns the number of blocks in use.
    pub fn used(&self) -> u64 {
        self.total() - self.free - self.pending_free_blocks()
    }

    /// The blocks that the current transaction no longer uses, but the one before it does.
    fn released(&self) -> impl Iterator<Item = u64> {
        let is_released = |(at, old_count): &(&u64, &u32)| **old_count > 0 && self.counts[**at as usize] == 0;

        self.committed_counts.iter().filter(is_released).map(|(at, _)| *at)
    }

    /// Returns the number of blocks that commits will free.
    pub fn pending_free_blocks(&self) -> u64 {
        (self.released().count() + self.pending.as_ref().map_or(0, |commit| commit.released.len())) as u64
    }

    /// Whether anything is not on stable storage.
    pub fn is_changed(&self) -> bool {
        self.pending.is_some()
            || !self.committed_counts.is_empty()
            || !self.fresh.is_empty()
            || self.superblock != self.committed_superblock
            || self.has_unwritten_bitmap
    }

    /// Returns the number of blocks reserved for commits. The kernel reserves the same number, and counts them as used.
    pub fn reserve(&self) -> u64 {
        (self.total() / 10).clamp(COMMIT_RESERVE.0, COMMIT_RESERVE.1)
    }

    /// Extends the metadata to `blocks` blocks after its device has grown.
    pub fn grow(&mut self, blocks: u64) {
        let more = blocks.saturating_sub(self.total());
        if more > 0 {
            // Mark the first new block as changed, because it may belong to a bitmap that has been written already.
            self.committed_counts.insert(self.total(), 0);
        }

        self.counts.resize((self.total() + more) as usize, 0);
        self.free += more;
    }

    pub fn begin_update(&mut self) -> MetadataUpdate<'_> {
        MetadataUpdate {
            superblock: self.superblock.clone(),
            bitmaps: None,
            new_blocks_by_number: HashMap::new(),
            counts: BTreeMap::new(),
            data_changes: DataChanges::default(),
            free: self.free,
            cursor: self.cursor,
            reserved: self.commit_blocks(),
            base: self,
        }
    }

    /// Ends the current transaction. Returns the blocks that must be on stable storage before its superblock is written.
    pub fn begin_commit(&mut self) -> Vec<(u64, Arc<BlockBytes>)> {
        debug_assert!(self.pending.is_none(), "one commit runs at a time");

        let blocks = self.unwritten();
        self.pending = Some(PendingCommit {
            superblock: self.superblock.clone(),
            released: self.released().collect(),
            written: std::mem::take(&mut self.fresh),
        });
        self.committed_counts.clear();
        self.has_unwritten_bitmap = false;

        blocks
    }

    fn unwritten(&self) -> Vec<(u64, Arc<BlockBytes>)> {
        let used = self.fresh.iter().filter(|at| self.counts[**at as usize] > 0);
        let block = |at: &u64| {
            let block = self.cached.get(*at as usize)?.as_ref()?;
            let mut bytes = Arc::clone(&block.bytes);
            block.kind.seal(*at, Arc::make_mut(&mut bytes));
            Some((*at, bytes))
        };

        used.filter_map(block).collect()
    }

    /// Returns the last committed superblock with the `needs_check` flag set.
    pub fn needs_check_superblock(&self) -> Box<BlockBytes> {
        Superblock { needs_check: true, ..self.committed_superblock.clone() }.encode()
    }

    /// Records that the pending commit is on stable storage.
    pub fn committed(&mut self) {
        let Some(commit) = self.pending.take() else { return debug_assert!(false, "no commit has started") };

        self.cursor = self.cursor.min(commit.released.first().copied().unwrap_or(u64::MAX));
        self.free += commit.released.len() as u64;
        self.committed_superblock = commit.superblock;
        if let Some(rewritten) = &mut self.rewritten {
            commit.written.iter().for_each(|at| rewritten.insert(*at));
        }
        self.evict_cached();
    }

    /// Evicts blocks that can be read again.
    fn evict_cached(&mut self) {
        if self.cached_count <= CACHED_MAX || self.is_eviction_suspended {
            return;
        }

        let is_unwritten = |at: u64| {
            self.fresh.contains(&at)
                || self.pending.as_ref().is_some_and(|commit| commit.written.contains(&at))
        };
        for (at, slot) in (0..).zip(&mut self.cached) {
            if self.cached_count <= CACHED_MAX / 4 * 3 {
                return;
            }
            if slot.is_some() && !is_unwritten(at) {
                *slot = None;
                self.cached_count -= 1;
            }
        }
    }
}

/// One atomic step of a transaction.
pub(crate) struct MetadataUpdate<'a> {
    base: &'a mut BlockManager,
    pub superblock: Superblock,
    /// The new locations of the bitmaps.
    pub bitmaps: Option<Vec<IndexEntry>>,
    new_blocks_by_number: HashMap<u64, MetadataBlock>,
    counts: BTreeMap<u64, u32>,
    pub data_changes: DataChanges,
    free: u64,
    cursor: u64,
    /// The number of free blocks that this step must leave for commits.
    pub reserved: u64,
}

impl BlockSource for MetadataUpdate<'_> {
    fn block(&self, at: u64, kind: BlockKind) -> MetadataResult<&BlockBytes> {
        match self.new_blocks_by_number.get(&at) {
            Some(block) if block.kind == kind => Ok(&block.bytes),
            Some(_) => corruption_error(at, "referenced as two different block types"),
            None => self.base.block(at, kind),
        }
    }
}

impl MetadataUpdate<'_> {
    pub fn is_vacated(&self, data: u64) -> bool {
        self.base.vacated.contains(data)
    }

    /// Applies the step.
    pub fn finish(self) -> DataChanges {
        let MetadataUpdate {
            base,
            superblock,
            bitmaps,
            new_blocks_by_number,
            counts,
            data_changes,
            free,
            cursor,
            ..
        } = self;

        for (at, count) in counts {
            let old = std::mem::replace(&mut base.counts[at as usize], count);
            base.committed_counts.entry(at).or_insert(old);
        }

        for (at, block) in new_blocks_by_number {
            base.fresh.insert(at);
            let is_new = base.slot(at).is_some_and(|slot| slot.replace(block).is_none());
            base.cached_count += usize::from(is_new);
        }

        base.superblock = superblock;
        base.free = free;
        base.cursor = cursor;

        if let Some(bitmaps) = bitmaps {
            base.bitmaps = bitmaps;
        }
        data_changes
    }

    /// Whether this step increases the number of blocks in use, and leaves fewer than `floor` once commits have freed theirs.
    pub fn grows_beyond(&self, floor: u64) -> bool {
        if self.free >= floor {
            return false;
        }

        let before = self.counts.keys().filter(|at| self.base.counts[**at as usize] > 0).count() as u64;
        let after = self.counts.values().filter(|count| **count > 0).count() as u64;

        after > before && self.base.used() + after - before + floor > self.total()
    }

    /// Whether the blocks that earlier steps have borrowed should be returned first. A commit of many steps needs more than one of few.
    pub fn should_follow_commit(&self) -> bool {
        self.is_low_on_blocks() && self.base.pending_free_blocks() > 0
    }

    /// Whether half of the reserve is in use or borrowed.
    pub fn is_low_on_blocks(&self) -> bool {
        self.free < self.base.reserve() / 2
    }

    /// Returns a block's reference count.
    pub fn count(&self, at: u64) -> MetadataResult<u32> {
        match self.counts.get(&at).or_else(|| self.base.counts.get(at as usize)) {
            Some(count) => Ok(*count),
            None => corruption_error(at, "referenced, but out of range"),
        }
    }

    /// Returns a block's reference count from before the current transaction.
    fn committed_ref_count(&self, at: u64) -> u32 {
        let now = self.base.counts.get(at as usize).copied().unwrap_or(0);
        self.base.committed_counts.get(&at).copied().unwrap_or(now)
    }

    fn set_count(&mut self, at: u64, count: u32) -> MetadataResult<()> {
        let old = self.count(at)?;
        if self.committed_ref_count(at) == 0 {
            if old > 0 && count == 0 {
                self.cursor = self.cursor.min(at);
            }

            self.free += u64::from(old > 0 && count == 0);
            self.free -= u64::from(old == 0 && count > 0);
        }

        self.counts.insert(at, count);
        Ok(())
    }

    /// Increments a block's reference count.
    pub fn add_reference(&mut self, at: u64) -> MetadataResult<()> {
        match self.count(at)? {
            0 => corruption_error(at, "in use, but its reference count is zero"),
            count => self.set_count(at, count.saturating_add(1)),
        }
    }

    /// Decrements a block's reference count, and returns the new count.
    pub fn release(&mut self, at: u64) -> MetadataResult<u32> {
        match self.count(at)? {
            0 => corruption_error(at, "in use, but its reference count is zero"),
            count => self.set_count(at, count - 1).map(|()| count - 1),
        }
    }

    /// Allocates a block with these contents.
    pub fn new_block(&mut self, kind: BlockKind, bytes: Arc<BlockBytes>) -> MetadataResult<u64> {
        let total = self.base.total();
        if self.free <= self.reserved {
            return Err(MetadataError::Full);
        }

        for at in self.cursor.max(1)..total {
            if self.count(at)? == 0 && self.committed_ref_count(at) == 0 && !self.base.is_being_released(at) {
                self.cursor = at + 1;
                self.set_count(at, 1)?;
                self.new_blocks_by_number.insert(at, MetadataBlock { kind, bytes });
                return Ok(at);
            }
        }

        Err(MetadataError::Full)
    }

    /// Whether a block may be modified in place: this transaction created it, and it is not shared.
    pub fn is_shadowed(&self, at: u64) -> MetadataResult<bool> {
        let is_fresh = self.new_blocks_by_number.contains_key(&at) || self.base.fresh.contains(&at);
        Ok(is_fresh && self.count(at)? == 1)
    }

    /// Returns the contents of a block for modification in place. The block must be shadowed ([`Self::is_shadowed`]).
    pub fn edit(&mut self, at: u64, kind: BlockKind) -> MetadataResult<&mut BlockBytes> {
        if !self.new_blocks_by_number.contains_key(&at) {
            let bytes = Arc::new(*self.base.block(at, kind)?);
            self.new_blocks_by_number.insert(at, MetadataBlock { kind, bytes });
        }
        match self.new_blocks_by_number.get_mut(&at) {
            Some(block) if block.kind == kind => Ok(Arc::make_mut(&mut block.bytes)),
            _ => corruption_error(at, "referenced as two different block types"),
        }
    }

    /// Returns the blocks whose count the current transaction has changed, with their old counts.
    pub fn changed_counts(&self) -> BTreeMap<u64, u32> {
        let in_this_step = self.counts.keys().map(|at| (*at, self.committed_ref_count(*at)));
        self.base
            .committed_counts
            .iter()
            .map(|(at, old_count)| (*at, *old_count))
            .chain(in_this_step)
            .collect()
    }

    pub fn total(&self) -> u64 {
        self.base.total()
    }

    /// Marks block 0, the superblock, as used.
    pub fn reserve_superblock(&mut self) -> MetadataResult<()> {
        self.set_count(0, 1)
    }

    /// Returns the current locations of the bitmaps.
    pub fn current_bitmap_locations(&self) -> Vec<IndexEntry> {
        self.base.bitmaps.clone()
    }
}
