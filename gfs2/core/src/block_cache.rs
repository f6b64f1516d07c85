//! The block cache. It holds current blocks, their committed copies, and freed blocks that await a commit.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::error::{OpError, OpResult};
use crate::glock::{Glock, IntMap};
use crate::view::corruption_error;

/// The maximum number of buffers kept for reuse.
const UNUSED_MAX: usize = 64;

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
    used: Cell<u64>,
}

/// The cached blocks of a mount, and their state in the journal.
#[derive(Debug)]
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
    /// An index of `cached` by glock, for shared mounts only. It omits dinodes, because the glock's number already identifies
    /// them.
    owned: BTreeSet<(Glock, u64)>,
    /// Buffers for reuse, because every change copies the blocks that it modifies.
    unused: Vec<Arc<[u8]>>,
    /// Counts insertions, and serves as the LRU clock.
    clock: u64,
    /// Reads in flight, each with its glock. `None` marks a read whose result is already stale.
    expected: IntMap<u64, Option<Glock>>,
    /// Blocks changed since the last commit started.
    pub pending: BTreeMap<u64, BlockClass>,
    /// How many pending blocks hold file data.
    pub pending_data_blocks: usize,
    /// Blocks freed since the last commit started, of which the journal has a copy.
    pub revokes: BTreeSet<u64>,
    /// The blocks of the commit in flight.
    pub committing: IntMap<u64, Arc<[u8]>>,
    pub live: BTreeMap<u64, CommittedBlock>,
    /// Freed blocks, each with the number of the commit that frees it. That commit may not have started yet.
    pub pending_free: BTreeMap<u64, u64>,
}

impl BlockCache {
    pub fn new(blocks: u64, cached_max: usize, is_shared: bool) -> Self {
        BlockCache {
            blocks,
            is_shared,
            cached_max,
            eviction_threshold: cached_max,
            cached: IntMap::default(),
            owned: BTreeSet::new(),
            unused: Vec::new(),
            clock: 0,
            expected: IntMap::default(),
            pending: BTreeMap::new(),
            pending_data_blocks: 0,
            revokes: BTreeSet::new(),
            committing: IntMap::default(),
            live: BTreeMap::new(),
            pending_free: BTreeMap::new(),
        }
    }

    /// Records that the device has grown.
    pub fn grow(&mut self, blocks: u64) {
        self.blocks = self.blocks.max(blocks);
    }

    /// Whether the block must stay cached because its in-place copy is out of date.
    fn is_needed(&self, at: u64) -> bool {
        self.pending.contains_key(&at) || self.live.contains_key(&at) || self.committing.contains_key(&at)
    }

    /// Returns a cached block. A copy that was read under another glock belongs to an earlier use of the block, and counts as
    /// missing.
    pub fn block(&self, owner: Glock, at: u64) -> OpResult<&Arc<[u8]>> {
        match self.cached.get(&at) {
            Some(cached) if !self.is_shared || cached.owner == owner || self.is_needed(at) => {
                cached.used.set(self.clock);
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
        let old = self.cached.insert(at, CachedBlock { bytes, owner, used: Cell::new(self.clock) });
        let old = old.map(|old| self.recycle(old));
        if self.is_shared && old != Some(owner) {
            old.map(|old| self.owned.remove(&(old, at)));
            if owner != Glock::Inode(at) {
                self.owned.insert((owner, at));
            }
        }
    }

    fn remove(&mut self, at: u64) {
        if let Some(old) = self.cached.remove(&at) {
            let owner = self.recycle(old);
            self.owned.remove(&(owner, at));
        }
    }

    fn recycle(&mut self, CachedBlock { bytes, owner, .. }: CachedBlock) -> Glock {
        if self.unused.len() < UNUSED_MAX && Arc::strong_count(&bytes) == 1 {
            self.unused.push(bytes);
        }
        owner
    }

    /// Returns a private copy of a block.
    pub fn copy(&mut self, owner: Glock, at: u64) -> OpResult<Arc<[u8]>> {
        let (mut unused, block) = (self.unused.pop(), self.block(owner, at)?);
        unused.as_mut().into_iter().for_each(|copy| Arc::make_mut(copy).copy_from_slice(block));
        Ok(unused.unwrap_or_else(|| block[..].into()))
    }

    /// Records that a block is about to be read. Returns false if a read of it is already in flight.
    pub fn expect(&mut self, owner: Glock, at: u64) -> bool {
        let is_new = !self.is_read_in_flight(at);
        if is_new {
            self.expected.insert(at, Some(owner));
        }
        is_new
    }

    pub fn is_read_in_flight(&self, at: u64) -> bool {
        self.expected.contains_key(&at)
    }

    /// Caches a block that was read. `None` means that the read failed.
    pub fn load(&mut self, at: u64, bytes: Option<Arc<[u8]>>) {
        if let (Some(Some(owner)), Some(bytes)) = (self.expected.remove(&at), bytes)
            && !(self.cached.contains_key(&at) && self.is_needed(at))
        {
            self.insert(owner, at, bytes);
        }
    }

    fn outdate(&mut self, at: u64) {
        self.expected.entry(at).and_modify(|owner| *owner = None);
    }

    /// Evicts the least recently used clean blocks if the cache is too large.
    pub fn evict(&mut self) {
        if self.cached.len() <= self.eviction_threshold {
            return;
        }
        let idle = self.cached.iter().filter(|(at, _)| !self.is_needed(**at));
        let mut idle: Vec<(u64, u64)> = idle.map(|(at, cached)| (cached.used.get(), *at)).collect();
        let over = idle.len().saturating_sub(self.cached_max / 4 * 3);
        if over < idle.len() {
            idle.select_nth_unstable(over);
        }
        idle[..over].iter().for_each(|(_, at)| self.remove(*at));
        self.eviction_threshold = self.cached_max.max(self.cached.len() + self.cached_max / 4);
    }

    /// Drops the cached blocks of a glock, because another node may change them.
    pub fn invalidate(&mut self, owner: Glock) {
        let mut all: Vec<u64> = self.owned.range((owner, 0)..=(owner, u64::MAX)).map(|(_, at)| *at).collect();
        if let Glock::Inode(at) = owner {
            all.extend(self.cached.get(&at).filter(|cached| cached.owner == owner).map(|_| at));
        }
        all.retain(|at| !self.is_needed(*at));
        all.into_iter().for_each(|at| self.remove(at));
        self.expected.values_mut().filter(|glock| **glock == Some(owner)).for_each(|glock| *glock = None);
    }

    pub fn insert_dirty(&mut self, owner: Glock, at: u64, bytes: Arc<[u8]>, class: BlockClass) {
        self.insert(owner, at, bytes);
        self.outdate(at);
        let before = self.pending.insert(at, class);
        self.pending_data_blocks += usize::from(class == BlockClass::JournaledData);
        self.pending_data_blocks -= usize::from(before == Some(BlockClass::JournaledData));
    }

    /// Records that commit `number` frees the block.
    pub fn free(&mut self, at: u64, number: u64) {
        self.remove(at);
        self.outdate(at);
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
