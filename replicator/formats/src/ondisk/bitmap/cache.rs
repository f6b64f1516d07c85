//! The bitmap of an attached device, with some of its pages cached in memory.
//!
//! A caller that changes bits must pin their pages, which keeps them in memory. Changed pages are written on request
//! ([`Bitmap::write_back`], [`Bitmap::write_all`]) or to free cache space. Memory use is 4 KiB for each of `pages_max` pages, plus
//! 2 bytes per 128 MiB of the device (1.6 MB for 100 TiB).

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;

use thiserror::Error;

use super::page::{PAGE_BITS, PageBits};
use crate::ondisk::superblock::MetadataBlock;
use crate::ondisk::{BLOCK_BYTES, DEVICE_BYTES_MAX};

/// The maximum number of pages in one read or write.
const IO_PAGES_MAX: u32 = 256;
/// When the cache is full, this many of the oldest unpinned pages are searched for a clean one, and otherwise written together.
const EVICTION_BATCH_PAGES: usize = 64;
/// The bit count of a page that has not been read yet.
const UNKNOWN_BIT_COUNT: u16 = u16::MAX;

/// Why a page cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BitmapError {
    /// All cached pages are pinned or being written. A slot becomes free when a write completes.
    #[error("the bitmap cache is full until a page has been written back")]
    CacheFull,
    /// The page is not pinned, or is still being read.
    #[error("bitmap page {0} is not in memory")]
    NotLoaded(u32),
    /// The block is beyond the end of the device.
    #[error("block {0} is beyond the end of the device")]
    OutOfRange(u64),
    /// The bitmap could not be read or written.
    #[error("the disk has failed: its bitmap could not be read or written")]
    Failed,
}

/// The result of [`Bitmap::pin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinResult {
    /// The page can be used.
    Ready,
    /// The page is being read. Poll [`Bitmap::is_ready`].
    Loading,
}

/// A version of the bitmap. It increases whenever bits are set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BitmapVersion(u64);

/// A read or write to perform. Pages are 4 KiB and numbered from the start of the bitmap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PageIo {
    /// Read the page, then call [`Bitmap::loaded`].
    Load(u32),
    /// Write the pages to stable storage, then call [`Bitmap::saved`] for each.
    Save(Range<u32>, Vec<u8>),
    /// Read the pages, then call [`Bitmap::count_read_done`].
    CountBits(Range<u32>),
}

#[derive(Debug)]
struct CachedPage {
    /// `None` while the page is being read.
    bits: Option<PageBits>,
    pin_count: u32,
    /// When the page was last used, if it is not pinned.
    idle_since: u64,
    version: BitmapVersion,
    /// The version on stable storage.
    saved: BitmapVersion,
    /// The version being written.
    saving: Option<BitmapVersion>,
    /// The page differs from the copy that is on stable storage or being written.
    is_changed: bool,
    /// The page is queued for writing.
    is_queued: bool,
    /// The page is written with all bits set, whatever `bits` has.
    is_stored_as_full: bool,
}

impl CachedPage {
    fn is_page_evictable(&self) -> bool {
        self.bits.is_some() && !self.is_changed && self.saving.is_none()
    }

    /// Returns what to write, unless the page is unchanged or is being written.
    fn begin_save(&mut self) -> Option<Box<MetadataBlock>> {
        let bits = self.bits.as_ref().filter(|_| self.is_changed && self.saving.is_none())?;

        self.is_queued = false;
        self.is_changed = false;
        self.saving = Some(self.version);
        Some(if self.is_stored_as_full { PageBits::full().encode() } else { bits.encode() })
    }
}

/// The page cache and bit counts of an on-disk bitmap.
#[derive(Debug, Default)]
pub struct Bitmap {
    blocks: u64,
    /// The cache's capacity, which grows by each page that is stored as full.
    pages_max: usize,
    pages: HashMap<u32, CachedPage>,
    /// Unpinned pages, by time of last use.
    unpinned: BTreeMap<u64, u32>,
    clock: u64,
    /// The number of set bits in each page.
    counts: Vec<u16>,
    total: u64,
    unknown: u32,
    loads: VecDeque<u32>,
    saves: VecDeque<u32>,
    /// The page up to which counting has progressed; `None` if no count was requested.
    count_position: Option<u32>,
    is_count_read_in_flight: bool,
    /// The pages being read for the count may be outdated.
    is_count_read_stale: bool,
    /// Counts the calls that set new bits.
    version: BitmapVersion,
    set_calls: u64,
    has_failed: bool,
}

impl Bitmap {
    /// Opens the on-disk bitmap of a device with `blocks` blocks.
    pub fn new(blocks: u64, pages_max: usize) -> Bitmap {
        let blocks = blocks.min(DEVICE_BYTES_MAX / BLOCK_BYTES);
        let pages = blocks.div_ceil(PAGE_BITS) as u32;
        Bitmap {
            blocks,
            pages_max: pages_max.max(1),
            counts: vec![UNKNOWN_BIT_COUNT; pages as usize],
            unknown: pages,
            ..Bitmap::default()
        }
    }

    /// The number of blocks in the device.
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    /// The page that contains a block's bit.
    pub fn page_of(block: u64) -> u32 {
        u32::try_from(block / PAGE_BITS).unwrap_or(u32::MAX)
    }

    /// The number of out-of-sync blocks in the pages counted so far, and the number of uncounted pages.
    pub fn total(&self) -> (u64, u32) {
        (self.total, self.unknown)
    }

    /// Starts counting all pages.
    pub fn start_bit_count(&mut self) {
        self.count_position.get_or_insert(0);
    }

    /// Whether a page is known to have no bit set.
    pub fn is_empty(&self, page: u32) -> bool {
        self.counts.get(page as usize) == Some(&0)
    }

    /// Pins a page in memory until it is released.
    pub fn pin(&mut self, number: u32) -> Result<PinResult, BitmapError> {
        if self.has_failed {
            return Err(BitmapError::Failed);
        }
        if number as usize >= self.counts.len() {
            return Err(BitmapError::OutOfRange(u64::from(number) * PAGE_BITS));
        }
        if let Some(page) = self.pages.get_mut(&number) {
            if page.pin_count == 0 {
                self.unpinned.remove(&page.idle_since);
            }

            page.pin_count += 1;
            return Ok(if page.bits.is_some() { PinResult::Ready } else { PinResult::Loading });
        }
        self.ensure_cache_space()?;

        // The count describes a page that is empty or full, so the page need not be read.
        let bits = match u64::from(self.counts[number as usize]) {
            0 => Some(PageBits::zeroed()),
            PAGE_BITS => Some(PageBits::full()),
            _ => None,
        };
        let result = if bits.is_some() { PinResult::Ready } else { PinResult::Loading };
        let page = CachedPage {
            bits,
            pin_count: 1,
            idle_since: 0,
            version: self.version,
            saved: self.version,
            saving: None,
            is_changed: false,
            is_queued: false,
            is_stored_as_full: false,
        };
        self.pages.insert(number, page);
        if result == PinResult::Loading {
            self.loads.push_back(number);
        }

        Ok(result)
    }

    /// Releases one pin on a page.
    pub fn release(&mut self, number: u32) {
        let Some(page) = self.pages.get_mut(&number).filter(|p| p.pin_count > 0) else { return };
        page.pin_count -= 1;

        if page.pin_count == 0 {
            self.clock += 1;
            page.idle_since = self.clock;
            self.unpinned.insert(self.clock, number);
        }
    }

    /// Whether the page is in memory.
    pub fn is_ready(&self, number: u32) -> bool {
        self.pages.get(&number).is_some_and(|p| p.bits.is_some())
    }

    fn ensure_cache_space(&mut self) -> Result<(), BitmapError> {
        while self.pages.len() >= self.pages_max {
            self.evict_page()?;
        }

        Ok(())
    }

    fn evict_page(&mut self) -> Result<(), BitmapError> {
        let free = self
            .unpinned
            .iter()
            .take(EVICTION_BATCH_PAGES)
            .find(|(_, number)| self.pages.get(number).is_some_and(CachedPage::is_page_evictable));
        if let Some((&since, &number)) = free {
            self.unpinned.remove(&since);
            self.pages.remove(&number);
            return Ok(());
        }

        let oldest: Vec<u32> = self.unpinned.values().take(EVICTION_BATCH_PAGES).copied().collect();
        for number in oldest {
            self.queue_page_save(number);
        }

        Err(BitmapError::CacheFull)
    }

    /// Pins an empty page, and writes it with all bits set until [`Bitmap::store_exactly`]. That is on stable storage once
    /// [`Bitmap::is_saved`] returns true for the result.
    pub(crate) fn store_as_full(&mut self, number: u32) -> Option<BitmapVersion> {
        self.pages_max += 1;
        if !self.is_empty(number) || self.pin(number).is_err() {
            self.pages_max -= 1;
            return None;
        }

        self.version.0 += 1;
        let page = self.pages.get_mut(&number)?;
        debug_assert!(page.bits.is_some() && !page.is_stored_as_full, "an empty page is in memory");
        page.version = self.version;
        page.is_changed = true;
        page.is_stored_as_full = true;

        self.queue_page_save(number);
        Some(self.version)
    }

    /// Ends [`Bitmap::store_as_full`].
    pub(crate) fn store_exactly(&mut self, number: u32) {
        if let Some(page) = self.pages.get_mut(&number) {
            page.is_changed = true;
            page.is_stored_as_full = false;
        }

        self.pages_max -= 1;
        self.queue_page_save(number);
        self.release(number);
    }

    /// Marks blocks as out of sync, and returns how many were newly marked. Their pages must be pinned.
    pub fn set(&mut self, blocks: Range<u64>) -> Result<u64, BitmapError> {
        self.set_calls += 1;
        self.change(blocks, true)
    }

    /// How often blocks were marked, including those that were already out of sync.
    pub fn set_calls(&self) -> u64 {
        self.set_calls
    }

    /// Marks blocks as identical on both nodes' stable storage, and returns how many bits were cleared. Their pages must be pinned.
    pub fn clear(&mut self, blocks: Range<u64>) -> Result<u64, BitmapError> {
        self.change(blocks, false)
    }

    fn change(&mut self, blocks: Range<u64>, set: bool) -> Result<u64, BitmapError> {
        self.check(&blocks)?;
        let mut changed = 0;

        for (number, range) in split_by_page(blocks) {
            let page = self.pages.get_mut(&number).ok_or(BitmapError::NotLoaded(number))?;
            let bits = page.bits.as_mut().ok_or(BitmapError::NotLoaded(number))?;
            let count = if set { bits.set(range) } else { bits.clear(range) };
            if count == 0 {
                continue;
            }

            page.is_changed = true;
            if set {
                self.version.0 += 1;
                page.version = self.version;
            }

            changed += count;
            let bits = u64::from(self.counts[number as usize]);
            self.set_bit_count(number, if set { bits + count } else { bits - count });
        }

        Ok(changed)
    }

    /// How many of these blocks are out of sync. Their pages must be pinned.
    pub fn count(&self, blocks: Range<u64>) -> Result<u64, BitmapError> {
        self.check(&blocks)?;
        split_by_page(blocks).map(|(number, range)| self.bits(number).map(|bits| bits.count(range))).sum()
    }

    /// Checks that all pages of a range are in memory, so that a change is never partial.
    fn check(&self, blocks: &Range<u64>) -> Result<(), BitmapError> {
        if blocks.end > self.blocks {
            return Err(BitmapError::OutOfRange(blocks.end));
        }
        split_by_page(blocks.clone()).try_for_each(|(number, _)| self.bits(number).map(drop))
    }

    pub(super) fn bits(&self, number: u32) -> Result<&PageBits, BitmapError> {
        self.pages.get(&number).and_then(|p| p.bits.as_ref()).ok_or(BitmapError::NotLoaded(number))
    }

    fn set_bit_count(&mut self, number: u32, bits: u64) {
        let Some(count) = self.counts.get_mut(number as usize) else { return };
        match std::mem::replace(count, bits as u16) {
            UNKNOWN_BIT_COUNT => self.unknown -= 1,
            before => self.total -= u64::from(before),
        }

        self.total += bits;
    }

    /// Starts writing back the bits that are currently set in a page. The bits are on stable storage once [`Bitmap::is_saved`] returns
    /// true for the returned version.
    pub fn write_back(&mut self, number: u32) -> BitmapVersion {
        let Some(page) = self.pages.get(&number) else { return BitmapVersion::default() };
        let version = page.version;
        if page.saved < version && page.saving.is_none_or(|saving| saving < version) {
            self.queue_page_save(number);
        }
        version
    }

    /// Whether stable storage has all bits of this version of a page. That is always true for an evicted page.
    pub fn is_saved(&self, number: u32, version: BitmapVersion) -> bool {
        self.pages.get(&number).is_none_or(|page| page.saved >= version)
    }

    /// Starts writing every page that has unsaved set bits, and returns the pages with their versions.
    pub fn save_pages_with_set_bits(&mut self) -> Vec<(u32, BitmapVersion)> {
        let has_unsaved_bits = |page: &CachedPage| page.bits.is_some() && page.saved < page.version;
        let unsaved: Vec<u32> =
            self.pages.iter().filter(|(_, p)| has_unsaved_bits(p)).map(|(&n, _)| n).collect();
        unsaved.into_iter().map(|number| (number, self.write_back(number))).collect()
    }

    /// Starts writing all changes. [`Bitmap::is_clean`] reports completion.
    pub fn write_all(&mut self) {
        let mut changed: Vec<u32> =
            self.pages.iter().filter(|(_, p)| p.is_changed).map(|(&n, _)| n).collect();
        changed.sort_unstable();

        for number in changed {
            self.queue_page_save(number);
        }
    }

    /// Whether all changes are on stable storage.
    pub fn is_clean(&self) -> bool {
        self.pages.values().all(|p| !p.is_changed && p.saving.is_none())
    }

    fn queue_page_save(&mut self, number: u32) {
        if let Some(page) = self.pages.get_mut(&number)
            && page.is_changed
            && !page.is_queued
        {
            page.is_queued = true;
            self.saves.push_back(number);
        }
    }

    /// The next read or write to perform. Call this after every other call.
    pub fn next_io(&mut self) -> Option<PageIo> {
        if self.has_failed {
            return None;
        }
        if let Some(number) = self.loads.pop_front() {
            return Some(PageIo::Load(number));
        }

        self.next_save().or_else(|| self.next_count_read())
    }

    /// Writes a queued page together with the changed pages that follow it.
    fn next_save(&mut self) -> Option<PageIo> {
        // Never write a page twice concurrently, because the older version could reach the disk last.
        let first =
            *self.saves.iter().find(|n| self.pages.get(n).is_some_and(|page| page.saving.is_none()))?;
        let mut pages = first..first;
        let mut bytes = Vec::new();

        while pages.len() < IO_PAGES_MAX as usize
            && let Some(page) = self.pages.get_mut(&pages.end).filter(|p| p.is_queued || p.pin_count == 0)
            && let Some(block) = page.begin_save()
        {
            bytes.extend_from_slice(&block[..]);
            pages.end += 1;
        }
        debug_assert!(!pages.is_empty(), "a queued page has changes");

        self.saves.retain(|number| !pages.contains(number));
        Some(PageIo::Save(pages, bytes))
    }

    fn next_count_read(&mut self) -> Option<PageIo> {
        let from = self.count_position.filter(|_| !self.is_count_read_in_flight)?;
        let all = self.counts.len() as u32;
        let unknown = |page: &u32| self.counts.get(*page as usize) == Some(&UNKNOWN_BIT_COUNT);
        let first = (from..all).find(unknown);

        self.count_position = Some(first.unwrap_or(all));
        let first = first?;
        self.is_count_read_in_flight = true;

        Some(PageIo::CountBits(first..all.min(first + IO_PAGES_MAX)))
    }

    /// Completes the read of a page.
    pub fn loaded(&mut self, number: u32, result: Result<&MetadataBlock, BitmapError>) {
        let Ok(block) = result else { return self.fail() };
        let Some(page) = self.pages.get_mut(&number).filter(|p| p.bits.is_none()) else { return };
        let bits = page.bits.insert(decode_clipped(block, number, self.blocks));
        let count = bits.count(0..PAGE_BITS);

        self.set_bit_count(number, count);
    }

    /// Completes the write of a page.
    pub fn saved(&mut self, number: u32, result: Result<(), BitmapError>) {
        if result.is_err() {
            return self.fail();
        }
        if let Some(page) = self.pages.get_mut(&number)
            && let Some(version) = page.saving.take()
        {
            page.saved = version;
        }
    }

    /// Completes a [`PageIo::CountBits`] read that started at the page `first`. Pages whose bit count is already known keep that
    /// count.
    pub fn count_read_done(&mut self, first: u32, result: Result<&[u8], BitmapError>) {
        let Ok(bytes) = result else { return self.fail() };
        self.is_count_read_in_flight = false;

        if std::mem::take(&mut self.is_count_read_stale) {
            return;
        }

        for (number, block) in (first..).zip(bytes.as_chunks().0) {
            if self.counts.get(number as usize) == Some(&UNKNOWN_BIT_COUNT) {
                let count = decode_clipped(block, number, self.blocks).count(0..PAGE_BITS);
                self.set_bit_count(number, count);
            }
        }
    }

    /// Marks the bitmap as failed, so that it is no longer read or written.
    pub fn fail(&mut self) {
        self.has_failed = true;
    }

    /// Resizes the bitmap. The bits of added blocks are taken from the disk.
    pub fn resize(&mut self, blocks: u64) {
        let blocks = blocks.min(DEVICE_BYTES_MAX / BLOCK_BYTES);
        let pages = blocks.div_ceil(PAGE_BITS) as u32;
        let before = std::mem::replace(&mut self.blocks, blocks);
        (self.is_count_read_stale, self.count_position) =
            (self.is_count_read_in_flight, self.count_position.map(|_| 0));

        for number in pages..self.counts.len() as u32 {
            self.invalidate_bit_count(number);
            if let Some(page) = self.pages.remove(&number) {
                self.unpinned.remove(&page.idle_since);
            }
        }

        self.loads.retain(|&n| n < pages);
        self.saves.retain(|&n| n < pages);
        self.unknown += pages.saturating_sub(self.counts.len() as u32);
        self.unknown -= (self.counts.len() as u32).saturating_sub(pages);
        self.counts.resize(pages as usize, UNKNOWN_BIT_COUNT);

        // Recount the page that contains the old or the new end, whichever is lower. Its bits beyond that end were just added or
        // removed.
        let number = Bitmap::page_of(blocks.min(before));
        let end = blocks.min(before) % PAGE_BITS;
        if end == 0 || number >= pages {
            return;
        }

        self.invalidate_bit_count(number);
        if let Some(page) = self.pages.get_mut(&number)
            && let Some(bits) = &mut page.bits
        {
            page.is_changed |= bits.clear(end..PAGE_BITS) > 0;
            let count = bits.count(0..PAGE_BITS);
            self.set_bit_count(number, count);
        }
    }

    fn invalidate_bit_count(&mut self, number: u32) {
        if let Some(count) = self.counts.get_mut(number as usize)
            && *count != UNKNOWN_BIT_COUNT
        {
            self.total -= u64::from(std::mem::replace(count, UNKNOWN_BIT_COUNT));
            self.unknown += 1;
        }
    }
}

/// Decodes a page, and clears the bits beyond the end of the device.
fn decode_clipped(block: &MetadataBlock, number: u32, blocks: u64) -> PageBits {
    let mut bits = PageBits::decode(block);
    let end = blocks.saturating_sub(u64::from(number) * PAGE_BITS);
    if end < PAGE_BITS {
        bits.clear(end..PAGE_BITS);
    }
    bits
}

/// Splits a range by page. Each part is relative to the start of its page.
fn split_by_page(blocks: Range<u64>) -> impl Iterator<Item = (u32, Range<u64>)> {
    let mut at = blocks.start;
    std::iter::from_fn(move || {
        let begin = at;
        let page = begin / PAGE_BITS * PAGE_BITS;
        at = blocks.end.min(page + PAGE_BITS);
        (begin < blocks.end).then(|| (Bitmap::page_of(begin), begin - page..at - page))
    })
}
