//! Blocks in memory: as they are, as the journal has them, and those that are free only once it says so.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::glock::{Glock, Map};
use crate::stop::{Step, Stop};
use crate::view::damaged;

/// Blocks whose memory is kept for the next copies.
const UNUSED_MAX: usize = 64;

/// How the journal has a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    Metadata,
    /// Content of a file whose content goes through the journal.
    Content,
}

/// The newest copy of a block that the journal has, while its place has an older one.
#[derive(Clone, Debug)]
pub struct Live {
    pub bytes: Arc<[u8]>,
    pub commit: u64,
}

#[derive(Debug)]
struct Cached {
    bytes: Arc<[u8]>,
    /// Under which it was read or made.
    owner: Glock,
    used: Cell<u64>,
}

/// See the module.
#[derive(Debug)]
pub struct Store {
    /// Blocks of the device.
    blocks: u64,
    /// Other nodes change blocks, too.
    is_shared: bool,
    /// Those that are kept where nobody needs them.
    cached_max: usize,
    /// How many are a reason to look for such: more than what was left last time.
    tidy_at: usize,
    cached: Map<u64, Cached>,
    /// The same by their owners, where it is shared; without dinodes, which are found by their glocks.
    owned: BTreeSet<(Glock, u64)>,
    /// Memory of blocks that nobody needs any more: each change copies those that it changes.
    unused: Vec<Arc<[u8]>>,
    /// Counts the blocks that came.
    clock: u64,
    /// Those that are being read, and for whom; for nobody where what comes is old by now.
    expected: Map<u64, Option<Glock>>,
    /// Changed since the last commit began.
    pub pending: BTreeMap<u64, Class>,
    /// How many of these are content.
    pub pending_content: usize,
    /// Freed since then, while the journal has a copy.
    pub revokes: BTreeSet<u64>,
    /// What the commit that is under way has.
    pub committing: Map<u64, Arc<[u8]>>,
    pub live: BTreeMap<u64, Live>,
    /// Freed by the commit of that number, which may still be to come.
    pub held: BTreeMap<u64, u64>,
}

impl Store {
    pub fn new(blocks: u64, cached_max: usize, is_shared: bool) -> Self {
        Store {
            blocks,
            is_shared,
            cached_max,
            tidy_at: cached_max,
            cached: Map::default(),
            owned: BTreeSet::new(),
            unused: Vec::new(),
            clock: 0,
            expected: Map::default(),
            pending: BTreeMap::new(),
            pending_content: 0,
            revokes: BTreeSet::new(),
            committing: Map::default(),
            live: BTreeMap::new(),
            held: BTreeMap::new(),
        }
    }

    /// The device has more blocks.
    pub fn grow(&mut self, blocks: u64) {
        self.blocks = self.blocks.max(blocks);
    }

    /// Whether its place has an older copy.
    fn is_needed(&self, at: u64) -> bool {
        self.pending.contains_key(&at) || self.live.contains_key(&at) || self.committing.contains_key(&at)
    }

    /// What was read under another glock is of an earlier use of the block.
    pub fn block(&self, owner: Glock, at: u64) -> Step<&Arc<[u8]>> {
        match self.cached.get(&at) {
            Some(cached) if !self.is_shared || cached.owner == owner || self.is_needed(at) => {
                cached.used.set(self.clock);
                Ok(&cached.bytes)
            }
            _ if at > 0 && at < self.blocks => Err(Stop::Missing(vec![(owner, at)])),
            _ => Err(damaged(at, "a pointer", at, "has to name a block of the file system")),
        }
    }

    /// A block that was changed.
    pub fn changed(&self, at: u64) -> Option<Arc<[u8]>> {
        self.cached.get(&at).map(|cached| Arc::clone(&cached.bytes))
    }

    fn insert(&mut self, owner: Glock, at: u64, bytes: Arc<[u8]>) {
        self.clock += 1;
        let old = self.cached.insert(at, Cached { bytes, owner, used: Cell::new(self.clock) });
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

    fn recycle(&mut self, Cached { bytes, owner, .. }: Cached) -> Glock {
        if self.unused.len() < UNUSED_MAX && Arc::strong_count(&bytes) == 1 {
            self.unused.push(bytes);
        }
        owner
    }

    /// A copy of a block that nobody else has.
    pub fn copy(&mut self, owner: Glock, at: u64) -> Step<Arc<[u8]>> {
        let (mut unused, block) = (self.unused.pop(), self.block(owner, at)?);
        unused.as_mut().into_iter().for_each(|copy| Arc::make_mut(copy).copy_from_slice(block));
        Ok(unused.unwrap_or_else(|| block[..].into()))
    }

    /// A block is about to be read. False: it is already.
    pub fn expect(&mut self, owner: Glock, at: u64) -> bool {
        let is_new = !self.is_expected(at);
        if is_new {
            self.expected.insert(at, Some(owner));
        }
        is_new
    }

    pub fn is_expected(&self, at: u64) -> bool {
        self.expected.contains_key(&at)
    }

    /// Takes a block that was read; none: it could not be.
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

    /// Forgets the blocks that can be read again and were not used for longest, if there are too many.
    pub fn tidy(&mut self) {
        if self.cached.len() <= self.tidy_at {
            return;
        }
        let idle = self.cached.iter().filter(|(at, _)| !self.is_needed(**at));
        let mut idle: Vec<(u64, u64)> = idle.map(|(at, cached)| (cached.used.get(), *at)).collect();
        let over = idle.len().saturating_sub(self.cached_max / 4 * 3);
        if over < idle.len() {
            idle.select_nth_unstable(over);
        }
        idle[..over].iter().for_each(|(_, at)| self.remove(*at));
        self.tidy_at = self.cached_max.max(self.cached.len() + self.cached_max / 4);
    }

    /// Forgets the blocks of a glock: somebody else may change them.
    pub fn forget(&mut self, owner: Glock) {
        let mut all: Vec<u64> = self.owned.range((owner, 0)..=(owner, u64::MAX)).map(|(_, at)| *at).collect();
        if let Glock::Inode(at) = owner {
            all.extend(self.cached.get(&at).filter(|cached| cached.owner == owner).map(|_| at));
        }
        all.retain(|at| !self.is_needed(*at));
        all.into_iter().for_each(|at| self.remove(at));
        self.expected.values_mut().filter(|whose| **whose == Some(owner)).for_each(|whose| *whose = None);
    }

    pub fn put(&mut self, owner: Glock, at: u64, bytes: Arc<[u8]>, class: Class) {
        self.insert(owner, at, bytes);
        self.outdate(at);
        let before = self.pending.insert(at, class);
        self.pending_content += usize::from(class == Class::Content);
        self.pending_content -= usize::from(before == Some(Class::Content));
    }

    /// Nobody has the block any more, from commit `number` on.
    pub fn free(&mut self, at: u64, number: u64) {
        self.remove(at);
        self.outdate(at);
        let before = self.pending.remove(&at);
        self.pending_content -= usize::from(before == Some(Class::Content));
        if self.live.contains_key(&at) || self.committing.contains_key(&at) {
            self.revokes.insert(at);
        }
        self.held.insert(at, number);
    }

    /// Blocks in memory.
    pub fn cached(&self) -> usize {
        self.cached.len()
    }
}
