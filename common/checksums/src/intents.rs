//! Write intents: the blocks of a dirty region that may differ from their stored checksums.
//!
//! ```text
//!   write ─▶ declare its blocks ─▶ the stored page has them in doubt ─▶ disk ─▶ flush ─▶ settle: store the page without that mark
//! ```
//!
//! Each copy of a page that a crash can leave has a written block either in doubt or without a checksum. All of its other checksums
//! therefore still hold after the crash. Outside a log, a write declares only its own blocks, whatever the load. Writes that wait for the same page share
//! one write to the store, and different pages are written concurrently.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::cache::PageCache;
use crate::format::{BlockSet, Page, REGION_PAGES, by_page};
use crate::locks::BlockLocks;

/// A page with an intent stays in the cache. The requests in flight may exceed this limit.
pub(crate) const PAGES_MAX: usize = if cfg!(test) { 5 } else { 4096 };

/// Identifies a flush that settles blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SettlementId(u64);

/// Which blocks a flush settles, apart from those that are being written or have no trusted checksum.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settles {
    /// Those that were written since the last checkpoint.
    Written,
    /// The others. A busy disk would declare the written ones again.
    Idle,
    All,
}

struct Intent {
    /// The blocks that each write of the page puts in doubt.
    declared: BlockSet,
    /// Those for which that is on stable storage, so that they may be written.
    durable: BlockSet,
    /// Those that were written since the last checkpoint began.
    written: BlockSet,
    /// For each flush in flight, the blocks that have not changed since it began.
    settling: Vec<(SettlementId, BlockSet)>,
}

impl Intent {
    /// A block that gets its checksum from the disk's cache stays in doubt until the next flush, like a written one.
    fn new(page: &Page) -> Intent {
        let unchecked = page.unchecked();

        Intent {
            declared: unchecked | page.in_doubt,
            durable: unchecked,
            written: BlockSet::EMPTY,
            settling: Vec::new(),
        }
    }

    /// Returns whether the stored page must change.
    fn settle(&mut self, blocks: BlockSet) -> bool {
        let has_changed = !(self.declared & blocks).is_empty();

        self.declared = self.declared - blocks;
        self.durable = self.durable - blocks;
        self.written = self.written - blocks;
        has_changed
    }
}

/// The intents of the pages that are changing.
#[derive(Default)]
pub(crate) struct Intents {
    pages: BTreeMap<u64, Intent>,
    settlements: u64,
    /// A request is settling all intents, because there are too many.
    pub is_releasing: bool,
}

impl Intents {
    pub fn len(&self) -> usize {
        self.pages.len()
    }

    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Whether these blocks can change without exceeding [`PAGES_MAX`].
    pub fn has_capacity(&self, blocks: &Range<u64>) -> bool {
        self.pages.len() < PAGES_MAX || by_page(blocks).all(|(index, _)| self.has_page(index))
    }

    pub fn has_page(&self, index: u64) -> bool {
        self.pages.contains_key(&index)
    }

    pub fn has_region(&self, region: u64) -> bool {
        self.pages.range(region * REGION_PAGES..(region + 1) * REGION_PAGES).next().is_some()
    }

    /// Must precede a change to the page.
    pub fn track(&mut self, index: u64, page: &Page) {
        self.pages.entry(index).or_insert_with(|| Intent::new(page));
    }

    pub fn declared(&self, index: u64) -> BlockSet {
        self.pages.get(&index).map_or(BlockSet::EMPTY, |intent| intent.declared)
    }

    /// Records that a page with these declared blocks is on stable storage.
    pub fn stored(&mut self, index: u64, declared: BlockSet) {
        if let Some(intent) = self.pages.get_mut(&index) {
            intent.durable = declared & intent.declared;
        }
    }

    pub fn has_written_blocks(&self) -> bool {
        self.pages.values().any(|intent| !intent.written.is_empty())
    }

    /// Declares that blocks of a cached page are about to be written. Returns whether that is already durable.
    pub fn declare(&mut self, index: u64, page: &Page, blocks: &Range<u64>) -> bool {
        let intent = self.pages.entry(index).or_insert_with(|| Intent::new(page));
        let own = BlockSet::from_iter(blocks.clone());
        intent.written = intent.written | own;
        for (_, unchanged) in &mut intent.settling {
            *unchanged = *unchanged - own;
        }

        if (own - intent.durable).is_empty() {
            return true;
        }

        intent.declared = intent.declared | own;
        false
    }

    /// Adds blocks to the next declaration of a page that has an intent. They are settled once they are idle.
    pub fn declare_ahead(&mut self, index: u64, blocks: Range<u64>) {
        if let Some(intent) = self.pages.get_mut(&index) {
            intent.declared = intent.declared | BlockSet::from_iter(blocks);
        }
    }

    /// Settles blocks that a write has made durable. Returns whether the stored page must change.
    pub fn settle(&mut self, index: u64, blocks: BlockSet) -> bool {
        self.pages.get_mut(&index).is_some_and(|intent| intent.settle(blocks))
    }

    /// Whether these blocks of a page may be written.
    pub fn is_declared(&self, index: u64, blocks: BlockSet) -> bool {
        self.pages.get(&index).is_some_and(|intent| (blocks - intent.durable).is_empty())
    }

    /// Notes the blocks that a flush makes durable if it begins now. [`Intents::end_settlement`] must follow.
    pub fn begin_settlement(
        &mut self,
        settles: Settles,
        cache: &mut PageCache,
        locks: &BlockLocks,
    ) -> SettlementId {
        self.settlements += 1;
        let id = SettlementId(self.settlements);

        for (index, intent) in &mut self.pages {
            if settles == Settles::Written && intent.written.is_empty() {
                continue;
            }

            let page = cache.get(*index).unwrap_or_else(|| unreachable!("an intent pins its page"));
            let untrusted = page.unchecked() | page.in_doubt;
            let locked = locks.exclusive_blocks(*index);
            let chosen = match settles {
                Settles::Written => intent.written,
                Settles::Idle => intent.declared - intent.written,
                Settles::All => intent.declared,
            };

            intent.declared = intent.declared | untrusted;
            intent.settling.push((id, chosen - untrusted - locked));
            intent.written = match settles {
                Settles::Written => intent.written - (untrusted - locked),
                Settles::Idle | Settles::All => intent.written & locked,
            };
        }

        id
    }

    /// Returns the pages that must be written, so that the settled blocks are no longer in doubt after a crash.
    pub fn end_settlement(&mut self, id: SettlementId, is_flushed: bool, cache: &mut PageCache) -> Vec<u64> {
        let mut changed = Vec::new();

        for (index, intent) in &mut self.pages {
            let Some(position) = intent.settling.iter().position(|(other, _)| *other == id) else { continue };
            let (_, blocks) = intent.settling.swap_remove(position);

            if is_flushed && intent.settle(blocks) {
                cache.mark_modified(*index);
                changed.push(*index);
            }
        }

        changed
    }

    /// Forgets the intents that add nothing to their pages. Their regions stay dirty until a checkpoint has stored those pages.
    pub fn drop_empty(&mut self, cache: &mut PageCache) {
        self.pages.retain(|index, intent| {
            let is_in_use = !intent.written.is_empty() || !intent.settling.is_empty();
            let adds_blocks = |page: &Page| !(intent.declared - page.unchecked() - page.in_doubt).is_empty();

            is_in_use || cache.get(*index).is_some_and(adds_blocks)
        });
    }
}
