//! Write intent for whole bitmap pages, which relieves the activity log if writes are spread over more extents than it holds.
//!
//! Such a page is stored with all of its bits set, while its copy in memory stays exact. Writes to its 128 MiB then need no log
//! transaction. The price is that a crash resyncs all of them, and any DRBD does so.
//!
//! Time is divided into periods. A page gets intent if it misses the log twice in a period in which the log has turned over, and loses
//! it after a period without writes.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::ondisk::Bitmap;
use crate::ondisk::activity_log::{EXTENT_BLOCKS, ExtentRange};
use crate::ondisk::bitmap::{BitmapVersion, PAGE_BITS};

/// The maximum number of pages with intent, which cover 8 TiB.
const PAGES_MAX: usize = 64 << 10;

/// The bitmap page that contains an extent's bits.
pub(crate) fn page_of(extent: u32) -> u32 {
    extent / (PAGE_BITS / EXTENT_BLOCKS) as u32
}

#[derive(Debug)]
struct PageIntent {
    /// The first version of the page that has all bits set.
    version: BitmapVersion,
    writers: u32,
    /// The page was written to in this period.
    is_touched: bool,
}

#[derive(Debug, Default)]
pub(crate) struct WriteIntent {
    pages: BTreeMap<u32, PageIntent>,
    /// The number of writes that rely on intent instead of the log, by extent.
    writers: HashMap<u32, u32>,
    /// The number of writes that have missed the log in this period, and their pages.
    misses: usize,
    missed_pages: HashSet<u32>,
}

impl WriteIntent {
    /// Admits a write if stable storage has the intent of all of its pages.
    pub fn begin(&mut self, extents: ExtentRange, bitmap: &Bitmap) -> bool {
        let is_stored = |extent: u32| {
            let number = page_of(extent);
            self.pages.get(&number).is_some_and(|page| bitmap.is_saved(number, page.version))
        };
        if self.pages.is_empty() || !extents.iter().all(is_stored) {
            return false;
        }

        for extent in extents.iter() {
            *self.writers.entry(extent).or_default() += 1;
            self.pages.entry(page_of(extent)).and_modify(|page| {
                page.writers += 1;
                page.is_touched = true;
            });
        }
        true
    }

    /// Ends a write's use of an extent. Returns false if no write there relies on intent. A write in the log may end in place of one
    /// that relies on intent, because the log then covers the latter.
    pub fn end(&mut self, extent: u32) -> bool {
        let Some(writers) = self.writers.get_mut(&extent) else { return false };
        *writers -= 1;
        if *writers == 0 {
            self.writers.remove(&extent);
        }

        self.pages.entry(page_of(extent)).and_modify(|page| page.writers -= 1);
        true
    }

    /// Records that a write had to wait for a log of `slots` extents.
    pub fn record_miss(&mut self, extents: ExtentRange, slots: usize, bitmap: &mut Bitmap) {
        self.misses += 1;

        for number in extents.iter().map(page_of) {
            let is_repeated = self.missed_pages.contains(&number);
            if self.missed_pages.len() < PAGES_MAX {
                self.missed_pages.insert(number);
            }

            let is_wanted = is_repeated && self.misses > slots && self.pages.len() < PAGES_MAX;
            if is_wanted
                && !self.pages.contains_key(&number)
                && let Some(version) = bitmap.store_as_full(number)
            {
                self.pages.insert(number, PageIntent { version, writers: 0, is_touched: true });
            }
        }
    }

    /// Whether the end of a period would change anything.
    pub fn is_active(&self) -> bool {
        self.misses > 0 || !self.pages.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub fn end_period(&mut self, bitmap: &mut Bitmap) {
        self.misses = 0;
        self.missed_pages = HashSet::new();
        self.withdraw(bitmap, |page| !std::mem::take(&mut page.is_touched));
    }

    /// Withdraws the intent of all pages that no write relies on.
    pub fn withdraw_all(&mut self, bitmap: &mut Bitmap) {
        self.withdraw(bitmap, |_| true);
    }

    fn withdraw(&mut self, bitmap: &mut Bitmap, is_due: impl Fn(&mut PageIntent) -> bool) {
        self.pages.retain(|number, page| {
            let is_withdrawn = is_due(page) && page.writers == 0;
            if is_withdrawn {
                bitmap.store_exactly(*number);
            }

            !is_withdrawn
        });
    }
}
