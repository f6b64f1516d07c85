//! The cache of checksum pages. A page that cannot be read or written is in doubt, and fails no request.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;

use crate::format::{BlockSet, Page};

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

    /// The page, for a change.
    pub fn modify(&mut self, index: u64) -> Option<&mut Page> {
        let cached = self.pages.get_mut(&index)?;
        cached.is_referenced = true;
        cached.is_modified = true;

        Some(&mut cached.page)
    }

    pub fn is_modified(&self, index: u64) -> bool {
        self.pages.get(&index).is_some_and(|cached| cached.is_modified)
    }

    /// Claims a page for a read from the store. Returns false if it is cached, and `None` while another request has it.
    pub fn begin_load(&mut self, index: u64) -> Option<bool> {
        if self.pages.contains_key(&index) { Some(false) } else { self.busy.insert(index).then_some(true) }
    }

    pub fn end_load(&mut self, index: u64, page: Page) {
        self.pages
            .insert(index, CachedPage { page: Box::new(page), is_modified: false, is_referenced: true });
        self.clock.push_back(index);
        self.busy.remove(&index);
    }

    pub fn is_being_written(&self, index: u64) -> bool {
        self.busy.contains(&index) && self.pages.contains_key(&index)
    }

    /// Claims a page for a write that picks up its changes.
    pub fn begin_write(&mut self, index: u64) -> Option<&mut Page> {
        let cached = self.pages.get_mut(&index)?;
        cached.is_modified = false;
        self.busy.insert(index);

        Some(&mut cached.page)
    }

    pub fn end_write(&mut self, index: u64) {
        self.busy.remove(&index);
    }

    /// The pages that are being read or written.
    pub fn busy(&self) -> &HashSet<u64> {
        &self.busy
    }

    /// Makes a page that [`PageCache::evict`] has returned the next candidate again.
    pub fn requeue(&mut self, index: u64) {
        self.clock.push_front(index);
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
    /// The `pinned` pages, which `has_intent` identifies, stay in addition to the capacity.
    pub fn evict(&mut self, pinned: usize, has_intent: impl Fn(u64) -> bool) -> Option<u64> {
        for _ in 0..2 * self.clock.len() {
            let index = *self.clock.front().filter(|_| self.pages.len() >= self.capacity + pinned)?;
            let cached = self.pages.get_mut(&index)?;
            let is_pinned = self.busy.contains(&index) || has_intent(index);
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
