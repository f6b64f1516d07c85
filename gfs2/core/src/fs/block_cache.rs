//! The block cache. It holds current blocks, their committed copies, and freed blocks that await a commit.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::fs::error::{OpError, OpResult, corruption_error};
use crate::fs::glock::{Glock, IntMap};

/// The maximum number of buffers kept for reuse.
const SPARE_BUFFERS_MAX: usize = 64;

/// How a block is logged in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockClass {
    Metadata,
    /// Data of a file with journaled data.
    JournaledData,
}

/// The newest committed copy of a block that has not been written in place yet.
#[derive(Clone, Debug)]
pub struct CommittedBlock {
    pub bytes: Arc<[u8]>,
    pub commit: u64,
}

#[derive(Debug)]
struct CachedBlock {
    bytes: Arc<[u8]>,
    /// The glock under which the block was read or created.
    owner: Glock,
    last_used: Cell<u64>,
}

/// The cached blocks of a mount, and their state in the journal.
#[derive(Debug, Default)]
pub struct BlockCache {
    /// The size of the device in blocks.
    blocks: u64,
    /// Other nodes can change blocks too.
    is_shared: bool,
    /// The maximum number of clean blocks to keep.
    cached_max: usize,
    /// The cache size that triggers the next eviction. It is larger than the size after the last eviction.
    eviction_threshold: usize,
    cached: IntMap<u64, CachedBlock>,
    /// An index of `cached` by glock, for shared mounts only. It omits dinodes, because an inode glock's number is already the
    /// address of its dinode.
    by_glock: BTreeSet<(Glock, u64)>,
    /// Buffers for reuse, because every change copies the blocks that it modifies.
    spare_buffers: Vec<Arc<[u8]>>,
    /// Counts insertions, and serves as the LRU clock.
    clock: u64,
    /// Reads in flight, each with its glock. `None` marks a read whose result is already stale.
    reads_in_flight: IntMap<u64, Option<Glock>>,
    /// Blocks changed since the last commit started.
    pub pending: BTreeMap<u64, BlockClass>,
    /// How many pending blocks hold file data.
    pub pending_data_blocks: usize,
    /// Blocks that were freed since the last commit started and still have a copy in the journal.
    pub revokes: BTreeSet<u64>,
    /// The blocks of the commit in flight.
    pub committing: IntMap<u64, Arc<[u8]>>,
    /// Committed blocks that have not been written in place yet.
    pub live: BTreeMap<u64, CommittedBlock>,
    /// Freed blocks, each with the number of the commit that frees it. The commit may not have started yet.
    pub pending_free: BTreeMap<u64, u64>,
}

impl BlockCache {
    pub fn new(blocks: u64, cached_max: usize, is_shared: bool) -> Self {
        BlockCache { blocks, is_shared, cached_max, eviction_threshold: cached_max, ..BlockCache::default() }
    }

    /// Records that the device has grown.
    pub fn grow(&mut self, blocks: u64) {
        self.blocks = self.blocks.max(blocks);
    }

    /// Whether the block must stay cached because its in-place copy is out of date.
    fn is_pinned(&self, at: u64) -> bool {
        self.pending.contains_key(&at) || self.live.contains_key(&at) || self.committing.contains_key(&at)
    }

    /// Returns a cached block. A copy that was read under another glock belongs to an earlier use of the block, and counts as
    /// missing.
    pub fn block(&self, owner: Glock, at: u64) -> OpResult<&Arc<[u8]>> {
        match self.cached.get(&at) {
            Some(cached) if !self.is_shared || cached.owner == owner || self.is_pinned(at) => {
                cached.last_used.set(self.clock);
                Ok(&cached.bytes)
            }
            _ if at > 0 && at < self.blocks => Err(OpError::Missing(vec![(owner, at)])),
            _ => Err(corruption_error(at, "a pointer", at, "must point to a block within the file system")),
        }
    }

    /// Returns the current content of a modified block.
    pub fn changed(&self, at: u64) -> Option<Arc<[u8]>> {
        self.cached.get(&at).map(|cached| Arc::clone(&cached.bytes))
    }

    fn insert(&mut self, owner: Glock, at: u64, bytes: Arc<[u8]>) {
        self.clock += 1;
        let old = self.cached.insert(at, CachedBlock { bytes, owner, last_used: Cell::new(self.clock) });
        let old = old.map(|old| self.recycle(old));
        if self.is_shared && old != Some(owner) {
            old.map(|old| self.by_glock.remove(&(old, at)));
            if owner != Glock::Inode(at) {
                self.by_glock.insert((owner, at));
            }
        }
    }

    fn remove(&mut self, at: u64) {
        if let Some(old) = self.cached.remove(&at) {
            let owner = self.recycle(old);
            self.by_glock.remove(&(owner, at));
        }
    }

    fn recycle(&mut self, CachedBlock { bytes, owner, .. }: CachedBlock) -> Glock {
        if self.spare_buffers.len() < SPARE_BUFFERS_MAX && Arc::strong_count(&bytes) == 1 {
            self.spare_buffers.push(bytes);
        }
        owner
    }

    pub fn copy(&mut self, owner: Glock, at: u64) -> OpResult<Arc<[u8]>> {
        let mut buffer = self.spare_buffers.pop();
        let block = self.block(owner, at)?;

        if let Some(copy) = buffer.as_mut() {
            Arc::make_mut(copy).copy_from_slice(block);
        }

        Ok(buffer.unwrap_or_else(|| block[..].into()))
    }

    /// Records that a block is about to be read. Returns false if a read of it is already in flight.
    pub fn expect(&mut self, owner: Glock, at: u64) -> bool {
        let is_new = !self.is_read_in_flight(at);
        if is_new {
            self.reads_in_flight.insert(at, Some(owner));
        }
        is_new
    }

    pub fn is_read_in_flight(&self, at: u64) -> bool {
        self.reads_in_flight.contains_key(&at)
    }

    /// Caches a block that was read. `None` means that the read failed.
    pub fn load(&mut self, at: u64, bytes: Option<Arc<[u8]>>) {
        if let (Some(Some(owner)), Some(bytes)) = (self.reads_in_flight.remove(&at), bytes)
            && !(self.cached.contains_key(&at) && self.is_pinned(at))
        {
            self.insert(owner, at, bytes);
        }
    }

    fn mark_read_stale(&mut self, at: u64) {
        self.reads_in_flight.entry(at).and_modify(|owner| *owner = None);
    }

    /// Evicts the least recently used clean blocks if the cache is too large.
    pub fn evict(&mut self) {
        if self.cached.len() <= self.eviction_threshold {
            return;
        }

        let idle = self.cached.iter().filter(|(at, _)| !self.is_pinned(**at));
        let mut idle: Vec<(u64, u64)> = idle.map(|(at, cached)| (cached.last_used.get(), *at)).collect();
        let excess = idle.len().saturating_sub(self.cached_max / 4 * 3);
        if excess < idle.len() {
            idle.select_nth_unstable(excess);
        }

        for (_, at) in idle[..excess].iter() {
            self.remove(*at);
        }

        self.eviction_threshold = self.cached_max.max(self.cached.len() + self.cached_max / 4);
    }

    /// Drops the cached blocks of a glock, because another node may change them.
    pub fn invalidate(&mut self, owner: Glock) {
        let mut all: Vec<u64> =
            self.by_glock.range((owner, 0)..=(owner, u64::MAX)).map(|(_, at)| *at).collect();

        if let Glock::Inode(at) = owner {
            all.extend(self.cached.get(&at).filter(|cached| cached.owner == owner).map(|_| at));
        }

        all.retain(|at| !self.is_pinned(*at));
        for at in all {
            self.remove(at);
        }

        for glock in self.reads_in_flight.values_mut().filter(|glock| **glock == Some(owner)) {
            *glock = None;
        }
    }

    pub fn insert_dirty(&mut self, owner: Glock, at: u64, bytes: Arc<[u8]>, class: BlockClass) {
        self.insert(owner, at, bytes);
        self.mark_read_stale(at);

        let before = self.pending.insert(at, class);
        self.pending_data_blocks += usize::from(class == BlockClass::JournaledData);
        self.pending_data_blocks -= usize::from(before == Some(BlockClass::JournaledData));
    }

    /// Records that commit `number` frees the block.
    pub fn free(&mut self, at: u64, number: u64) {
        self.remove(at);
        self.mark_read_stale(at);

        let before = self.pending.remove(&at);
        self.pending_data_blocks -= usize::from(before == Some(BlockClass::JournaledData));

        if self.live.contains_key(&at) || self.committing.contains_key(&at) {
            self.revokes.insert(at);
        }

        self.pending_free.insert(at, number);
    }

    /// The number of cached blocks.
    pub fn cached(&self) -> usize {
        self.cached.len()
    }
}
