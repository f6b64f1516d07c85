//! Converts pages between the store and the cache, with what the map and the intents say about them.

use super::{Mutation, State};
use crate::cache::Durability;
use crate::format::{BlockSet, LOST, Page, UNKNOWN, VERSION_LOST, VERSION_UNWRITTEN, page_offset, unseal};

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

    /// Claims a page for a write, and returns it with its declared blocks. Returns `None` if no write is needed.
    pub fn begin_page_write(&mut self, index: u64, durability: Durability) -> Option<(&Page, BlockSet)> {
        let needs_write = match durability {
            Durability::Declaring(blocks) => {
                !self.intents.is_declared(index, blocks) && !self.regions.is_coarse(index)
            }
            Durability::Cached | Durability::Durable => self.cache.is_modified(index),
        };
        if !needs_write {
            return None;
        }

        let page = self.cache.begin_write(index)?;
        page.version = page.version % (VERSION_LOST - 1) + 1;

        Some((page, self.intents.declared(index)))
    }

    pub fn install(&mut self, index: u64, stored: Option<&[u8]>) {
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

        self.cache.end_load(index, page);
        self.wake();
    }
}
