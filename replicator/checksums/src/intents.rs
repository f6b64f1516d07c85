//! Write intents: the blocks of a dirty region that may differ from their stored checksums.
//!
//! ```text
//!   write ─▶ declare its blocks ─▶ the stored page has them in doubt ─▶ disk ─▶ flush ─▶ settle: store the page without that mark
//! ```
//!
//! Each copy of a page that a crash can leave has a written block either in doubt or without a checksum. All of its other checksums
//! therefore still hold after the crash. A write declares only its own blocks, whatever the load. Writes that wait for the same page share
//! one write to the store, and different pages are written concurrently.

use std::collections::BTreeMap;
use std::ops::Range;

use block::{IoError, Request};

use crate::cache::Durability;
use crate::executor::Io;
use crate::format::{BlockSet, Page, REGION_PAGES, by_page};
use crate::state::{Mutation, State};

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
    /// A request is running [`Io::release_intents`].
    is_releasing: bool,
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

    fn has_written_blocks(&self) -> bool {
        self.pages.values().any(|intent| !intent.written.is_empty())
    }
}

/// What a write waits for.
enum Declaration {
    Durable,
    Load,
    Page,
    Map,
}

impl State {
    fn declare(&mut self, index: u64, blocks: &Range<u64>) -> Declaration {
        if self.regions.is_coarse(index) {
            return if self.regions.needs_intents(index) { Declaration::Map } else { Declaration::Durable };
        }

        let Some(page) = self.cache.get(index) else { return Declaration::Load };
        let intent = self.intents.pages.entry(index).or_insert_with(|| Intent::new(page));
        let own = BlockSet::from_iter(blocks.clone());
        intent.written = intent.written | own;
        for (_, unchanged) in &mut intent.settling {
            *unchanged = *unchanged - own;
        }

        if (own - intent.durable).is_empty() {
            return Declaration::Durable;
        }

        intent.declared = intent.declared | own;
        Declaration::Page
    }

    /// Whether these blocks of a page may be written.
    pub fn is_declared(&self, index: u64, blocks: BlockSet) -> bool {
        self.intents.pages.get(&index).is_some_and(|intent| (blocks - intent.durable).is_empty())
    }

    /// Whether a flush should store the checksums of what it makes durable.
    pub fn settles_on_flush(&self) -> bool {
        self.intents.len() <= self.budget.spare_pages() && self.intents.has_written_blocks()
    }

    /// Notes the blocks that a flush makes durable if it begins now. [`State::end_settlement`] must follow.
    pub fn begin_settlement(&mut self, settles: Settles) -> SettlementId {
        self.intents.settlements += 1;
        let id = SettlementId(self.intents.settlements);

        for (index, intent) in &mut self.intents.pages {
            if settles == Settles::Written && intent.written.is_empty() {
                continue;
            }

            let page = self.cache.get(*index).unwrap_or_else(|| unreachable!("an intent pins its page"));
            let untrusted = page.unchecked() | page.in_doubt;
            let locked = self.locks.exclusive_blocks(*index);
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
    pub fn end_settlement(&mut self, id: SettlementId, is_flushed: bool) -> Vec<u64> {
        let mut changed = Vec::new();

        for (index, intent) in &mut self.intents.pages {
            let Some(position) = intent.settling.iter().position(|(other, _)| *other == id) else { continue };
            let (_, blocks) = intent.settling.swap_remove(position);

            if is_flushed && intent.settle(blocks) {
                self.cache.mark_modified(*index);
                changed.push(*index);
            }
        }

        changed
    }

    /// Forgets the intents that add nothing to their pages. Their regions stay dirty until a checkpoint has stored those pages.
    pub fn drop_empty_intents(&mut self) {
        self.intents.pages.retain(|index, intent| {
            let is_in_use = !intent.written.is_empty() || !intent.settling.is_empty();
            let adds_blocks = |page: &Page| !(intent.declared - page.unchecked() - page.in_doubt).is_empty();

            is_in_use || self.cache.get(*index).is_some_and(adds_blocks)
        });
    }
}

impl Io {
    /// Makes it durable that these blocks may be written. The caller has locked them, and called [`Io::begin_change`].
    pub async fn declare(&self, blocks: &Range<u64>) -> Result<(), IoError> {
        {
            let mut state = self.state();
            state.budget.count_write();
            if state.is_mutated(Mutation::SkipIntent) || state.is_mutated(Mutation::SkipDirtyMap) {
                return Ok(());
            }
        }

        for (index, part) in by_page(blocks) {
            loop {
                let declaration = self.state().declare(index, &part);

                match declaration {
                    Declaration::Durable => break,
                    Declaration::Load => Box::pin(self.inspect(index, |_| ())).await,
                    Declaration::Page => {
                        let durability = Durability::Declaring(BlockSet::from_iter(part.clone()));
                        Box::pin(self.write_page(index, durability)).await;
                        self.report_change();
                    }
                    Declaration::Map => {
                        Box::pin(self.save_region(index / REGION_PAGES)).await?;
                        self.report_change();
                    }
                }
            }
        }

        Ok(())
    }

    /// Settles all written blocks with one flush, so that their pages can leave the cache. Concurrent callers share it.
    pub async fn release_intents(&self, wanted: &Range<u64>) -> Result<(), IoError> {
        let claim = self.wait_for(|state| {
            if state.intents.has_capacity(wanted) {
                return Some(None);
            }

            let is_first = !std::mem::replace(&mut state.intents.is_releasing, true);
            is_first.then(|| Some(state.begin_settlement(Settles::All)))
        });
        let Some(id) = claim.await else { return Ok(()) };
        let result = self.submit(&self.disk, Request::flush()).await.result;

        let mut state = self.state();
        state.end_settlement(id, result.is_ok());
        state.drop_empty_intents();
        state.intents.is_releasing = false;
        state.wake();
        result
    }

    /// Flushes the disk. A crash then no longer puts the flushed blocks in doubt.
    pub async fn flush_and_settle(&self, request: &mut Request) -> Result<(), IoError> {
        let id = self.state().begin_settlement(Settles::Written);
        let result = self.forward(request).await;
        let pages = self.state().end_settlement(id, result.is_ok());

        self.store_settled(&pages).await;
        result
    }

    /// Settles whole blocks that a write has made durable, unless the disk is busy. The caller still has them locked.
    pub async fn settle_durable(&self, blocks: &Range<u64>) {
        let mut pages = Vec::new();

        for (index, part) in by_page(blocks) {
            let state = &mut *self.state();
            if pages.len() < state.budget.spare_pages()
                && let Some(intent) = state.intents.pages.get_mut(&index)
                && intent.settle(BlockSet::from_iter(part))
            {
                state.cache.mark_modified(index);
                pages.push(index);
            }
        }

        Box::pin(self.store_settled(&pages)).await;
    }

    /// The data is durable whatever happens here. After a failure, which the counters report, a crash only leaves it in doubt.
    async fn store_settled(&self, pages: &[u64]) {
        for index in pages {
            self.write_page(*index, Durability::Durable).await;
        }
    }
}
