//! The cache of checksum pages. A page that cannot be read or written is in doubt, and fails no request.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;

use block::IoError;

use crate::executor::Io;
use crate::format::{
    BlockSet, LOST, Page, REGION_PAGES, UNKNOWN, VERSION_LOST, VERSION_UNWRITTEN, page_offset, unseal,
};
use crate::intents::Intents;
use crate::state::{Counters, Mutation, State};

/// What a write of a page must achieve.
#[derive(Clone, Copy)]
pub(crate) enum Durability {
    /// The store has the page's changes, and a flush makes them durable.
    Cached,
    /// The changes that it picks up are durable.
    Durable,
    /// These declared blocks may be written.
    Declaring(BlockSet),
}

struct CachedPage {
    page: Box<Page>,
    is_modified: bool,
    is_referenced: bool,
}

#[derive(Default)]
pub(crate) struct PageCache {
    /// Each request that loads a page may exceed this by one. Pages with intents do not count.
    pub capacity: usize,
    pages: HashMap<u64, CachedPage>,
    /// The order in which pages are considered for eviction.
    clock: VecDeque<u64>,
    /// The pages that are being read or written.
    busy: HashSet<u64>,
}

impl PageCache {
    /// Keeps other requests from reading or writing these pages in the store, unless one is doing that.
    pub fn claim(&mut self, pages: &Range<u64>) -> bool {
        let is_idle = pages.clone().all(|page| !self.busy.contains(&page));
        if is_idle {
            self.busy.extend(pages.clone());
        }
        is_idle
    }

    pub fn release(&mut self, pages: &Range<u64>) {
        self.busy.retain(|page| !pages.contains(page));
    }

    pub fn get(&mut self, index: u64) -> Option<&Page> {
        let cached = self.pages.get_mut(&index)?;
        cached.is_referenced = true;
        Some(&cached.page)
    }

    pub fn mark_modified(&mut self, index: u64) {
        if let Some(cached) = self.pages.get_mut(&index) {
            cached.is_modified = true;
        }
    }

    /// The pages with changes that no write to the store has picked up.
    pub fn unwritten_pages(&self) -> impl Iterator<Item = u64> {
        self.pages.iter().filter(|(_, cached)| cached.is_modified).map(|(index, _)| *index)
    }

    /// The pages whose changes may not have reached the store.
    pub fn modified_pages(&self) -> Vec<u64> {
        let mut pages: Vec<u64> = self.unwritten_pages().chain(self.busy.iter().copied()).collect();

        pages.sort_unstable();
        pages
    }

    /// Evicts pages until there is free space, or returns a page that must be written first.
    fn evict(&mut self, intents: &Intents) -> Option<u64> {
        for _ in 0..2 * self.clock.len() {
            let index = *self.clock.front().filter(|_| self.pages.len() >= self.capacity + intents.len())?;
            let cached = self.pages.get_mut(&index)?;
            let is_pinned = self.busy.contains(&index) || intents.has_page(index);
            if std::mem::take(&mut cached.is_referenced) || is_pinned {
                self.clock.rotate_left(1);
            } else if cached.is_modified {
                self.clock.pop_front();
                return Some(index);
            } else {
                self.clock.pop_front();
                self.pages.remove(&index);
            }
        }
        None
    }
}

impl State {
    fn in_doubt_after_crash(&self, index: u64, page: &Page) -> BlockSet {
        let all = BlockSet::from_iter(self.page_blocks(index));

        if self.is_mutated(Mutation::TrustDirtyPages) {
            BlockSet::EMPTY
        } else if self.regions.was_coarse_at_crash(index) || self.is_mutated(Mutation::DoubtWholeRegions) {
            all
        } else {
            // A block without a checksum is written without being declared.
            page.in_doubt | (page.unchecked() & all)
        }
    }

    /// Claims a page for a write, and returns what to write with its declared blocks. Returns `None` if no write is needed.
    fn begin_page_write(&mut self, index: u64, durability: Durability) -> Option<(Page, BlockSet)> {
        let needs_write = match durability {
            Durability::Declaring(blocks) => {
                !self.is_declared(index, blocks) && !self.regions.is_coarse(index)
            }
            Durability::Cached | Durability::Durable => self.cache.pages.get(&index)?.is_modified,
        };
        let cached = self.cache.pages.get_mut(&index).filter(|_| needs_write)?;

        cached.is_modified = false;
        cached.page.version = cached.page.version % (VERSION_LOST - 1) + 1;
        self.cache.busy.insert(index);

        let declared = self.intents.declared(index);
        let mut stored = Page::clone(&cached.page);
        if !declared.is_empty() {
            stored.in_doubt = stored.in_doubt | (declared - stored.unchecked());
        }

        Some((stored, declared))
    }

    fn install(&mut self, index: u64, stored: Option<&[u8]>) {
        let expected = self.regions.version(index);
        let last = self.regions.last_version(index);
        let is_current = |page: &Page| {
            expected.is_none_or(|version| version == page.version)
                || self.is_mutated(Mutation::SkipVersionCheck)
        };

        let (mut page, is_intact) = match stored
            .and_then(|block| unseal::<Page>(page_offset(index), block))
            .filter(|page| page.salt == self.salt)
        {
            Some(page) if is_current(&page) => (page, true),
            None if last == VERSION_UNWRITTEN
                && stored.is_some_and(|block| self.salt != 0 || base::bytes::is_zero(block)) =>
            {
                (Page::filled(UNKNOWN), true)
            }
            None => {
                let salvaged = stored.and_then(|block| Page::salvage(index, block, self.salt));
                (salvaged.unwrap_or_else(|| Page::filled(LOST)), false)
            }
            Some(_) => (Page::filled(LOST), false),
        };

        page.salt = self.salt.into();
        if !is_intact {
            page.version = last;
        }

        // A crash may tear a page. A page that was evicted unchanged has been counted before.
        let is_known = self.regions.next_unresolved(index) == Some(index);
        self.counters.lost_pages += u64::from(!is_intact && expected.is_some() && !is_known);

        if !is_intact {
            page.in_doubt = self.page_blocks(index).collect();
        } else if expected.is_none() {
            page.in_doubt = self.in_doubt_after_crash(index, &page);
        }

        self.index_marks(index, &page.in_doubt, &page.damaged);
        if expected.is_none() {
            // The region stays dirty until a scan has made the page's version certain again.
            self.regions.set_unresolved(index, true);
        }

        self.cache
            .pages
            .insert(index, CachedPage { page: Box::new(page), is_modified: false, is_referenced: true });
        self.cache.clock.push_back(index);
        self.cache.busy.remove(&index);
        self.wake();
    }
}

impl Io {
    pub async fn inspect<T>(&self, index: u64, inspect: impl FnOnce(&Page) -> T) -> T {
        loop {
            if let Some(page) = self.state().cache.get(index) {
                return inspect(page);
            }
            Box::pin(self.load(index)).await;
        }
    }

    /// Modifies a page. The caller must have called [`Io::begin_change`].
    pub async fn update<T>(&self, index: u64, update: impl FnOnce(&mut Page, &mut Counters) -> T) -> T {
        loop {
            {
                let state = &mut *self.state();
                if let Some(cached) = state.cache.pages.get_mut(&index) {
                    cached.is_referenced = true;
                    cached.is_modified = true;
                    if state.regions.needs_intents(index) {
                        state.intents.track(index, &cached.page);
                    }

                    let result = update(&mut cached.page, &mut state.counters);
                    let Page { in_doubt, damaged, .. } = *cached.page;
                    state.index_marks(index, &in_doubt, &damaged);
                    return result;
                }
            }
            Box::pin(self.load(index)).await;
        }
    }

    async fn load(&self, index: u64) {
        let claim = |State { cache, .. }: &mut State| {
            if cache.pages.contains_key(&index) {
                Some(false)
            } else {
                cache.busy.insert(index).then_some(true)
            }
        };
        if !self.wait_for(claim).await {
            return;
        }

        loop {
            let victim = {
                let State { cache, intents, .. } = &mut *self.state();
                cache.evict(intents)
            };
            let Some(victim) = victim else { break };

            self.write_page(victim, Durability::Cached).await;
            self.state().cache.clock.push_front(victim);
        }

        if self.state().regions.version(index) == Some(VERSION_UNWRITTEN) {
            return self.state().install(index, Some(&[]));
        }

        let stored = self.read_store(page_offset(index)).await.ok();
        self.state().install(index, stored.as_deref());
    }

    /// A failure makes the page's region dirty as a whole, because the stored page then declares too little.
    pub async fn write_page(&self, index: u64, durability: Durability) {
        let claim = self.wait_for(|state| {
            let is_being_written =
                state.cache.busy.contains(&index) && state.cache.pages.contains_key(&index);
            if is_being_written {
                return None;
            }

            let begun = state.begin_page_write(index, durability);
            Some(begun.map(|(page, declared)| (page.version, page.encode(index), declared)))
        });

        let Some((version, block, declared)) = claim.await else { return };
        let fua = !matches!(durability, Durability::Cached);
        let clock = self.state().clock;
        let started = clock.map(|now| now());
        let result = self.write_store(&[(page_offset(index), block)], fua).await;

        let mut state = self.state();
        state.regions.set_version(index, result.map_or(VERSION_LOST, |()| version));

        match result {
            Ok(()) if fua => {
                state.intents.stored(index, declared);
                state.budget.spend(clock.zip(started).map(|(now, started)| now().since(started)));
            }
            Ok(()) => {}
            Err(error) => {
                state.counters.lost_pages += 1;
                state.counters.store_error = Some(error);
                state.regions.make_coarse(index / REGION_PAGES);
            }
        }

        state.cache.busy.remove(&index);
        state.wake();
    }

    /// Waits for the reads and writes of pages that are in flight.
    pub async fn wait_for_pages(&self) {
        let mut busy = self.state().cache.busy.clone();

        self.wait_for(|state| {
            busy.retain(|page| state.cache.busy.contains(page));
            busy.is_empty().then_some(())
        })
        .await;
    }

    pub async fn persist_pages(&self, pages: impl IntoIterator<Item = u64>) -> Result<(), IoError> {
        for index in pages {
            self.write_page(index, Durability::Cached).await;
        }
        self.flush_store().await.inspect_err(|error| self.state().counters.store_error = Some(*error))
    }
}
