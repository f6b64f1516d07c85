//! The state that all channels of a device share. Its mutex is never held during I/O or while data is checksummed.

mod archive;
mod pages;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

pub use archive::{ARCHIVE_REQUESTS_MAX, ArchiveFn, ArchiveRequest};
use base::Mono;
use base::invariant::{Checked, Violation, ensure};
use block::{ChannelNotifier, IoError};

use crate::budget::Budget;
use crate::cache::PageCache;
use crate::format::{BLOCK_BYTES, BlockSet, PAGE_BLOCKS};
use crate::intents::{Intents, SettlementId, Settles};
use crate::locks::BlockLocks;
use crate::regions::RegionMap;
use crate::store::{ReservedExtents, StoreLocation};

/// Damage is listed for at most this many pages. All of it is stored and enforced.
const LISTED_PAGES_MAX: usize = 4096;

/// What has happened since a device was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Reads and writes, other than those of scrubs and repairs.
    pub requests: u64,
    /// Blocks that were found to be corrupt or unreadable.
    pub detected: u64,
    /// The offset of the last such block.
    pub last_detected: u64,
    /// Such blocks that were rewritten from another copy.
    pub repaired: u64,
    /// Blocks that were in doubt, and got a new checksum.
    pub resolved: u64,
    /// Reads that the disk has failed.
    pub read_errors: u64,
    /// Pages of checksums that were corrupt or could not be written.
    pub lost_pages: u64,
    /// Why the store last failed, until a checkpoint has written to it again.
    pub store_error: Option<IoError>,
}

/// A mechanism that a simulation can disable, if the feature `mutations` is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Reads are not verified.
    SkipVerification,
    /// Reads on the fast path are not verified.
    TrustUnlockedReads,
    /// Writes do not wait for the dirty map.
    SkipDirtyMap,
    /// Writes do not declare their blocks.
    SkipIntent,
    /// A crash puts all blocks of the dirty regions in doubt.
    DoubtWholeRegions,
    /// The checksums of dirty regions are trusted after a crash.
    TrustDirtyPages,
    /// A checkpoint does not flush the disk.
    SkipDataFlush,
    /// Stale pages are trusted.
    SkipVersionCheck,
    /// A partial write trusts the rest of its block.
    SkipEdgeCheck,
    /// Overlapping requests run concurrently.
    SkipLocks,
    /// A repair accepts any data.
    TrustAnyCopy,
}

#[derive(Default)]
pub(crate) struct State {
    /// The number of blocks that have checksums. The rest of the disk is passed through.
    pub blocks: u64,
    pub regions: RegionMap,
    pub location: StoreLocation,
    pub reserved: ReservedExtents,
    /// See [`crate::ChecksumDevice::set_write_log`].
    pub write_log: Vec<Range<u64>>,
    pub salt: u32,
    /// The disk is the target of a resync, which may copy whatever the source has in the reserved extents.
    pub is_resync_target: bool,
    /// Called after more blocks have become writable.
    pub on_dirty: Option<Arc<dyn Fn() + Send + Sync>>,
    pub cache: PageCache,
    pub intents: Intents,
    pub budget: Budget,
    /// Measures the store's speed for the budget.
    pub clock: Option<fn() -> Mono>,
    pub locks: BlockLocks,
    pub counters: Counters,
    /// Writes that bypass this device are still in flight, so no checksum may be computed from the disk.
    pub has_other_writers: bool,
    /// The threads that wait for another request.
    pub waiters: Vec<ChannelNotifier>,
    /// Incremented whenever `waiters` is emptied.
    pub wakeups: u64,
    /// Set by a checkpoint that finds a bug. Writes then fail, and the dirty regions stay dirty.
    pub violation: Option<Violation>,
    pub mutation: Option<Mutation>,
    pub archive: Option<ArchiveFn>,
    pub archive_requests: usize,
    damaged: BTreeMap<u64, BlockSet>,
}

impl State {
    pub fn is_mutated(&self, mutation: Mutation) -> bool {
        cfg!(any(test, feature = "mutations")) && self.mutation == Some(mutation)
    }

    /// Checks what holds whenever the mutex is free.
    pub fn check_invariants(&self) -> Checked {
        self.violation.map_or(Ok(()), Err)?;
        self.regions.check_invariants()?;

        let is_covered = self.cache.unwritten_pages().all(|page| self.regions.is_active(page));
        ensure(is_covered, "a page changes only while its region is dirty")
    }

    /// Whether a flush should store the checksums of what it makes durable.
    pub fn settles_on_flush(&self) -> bool {
        self.intents.len() <= self.budget.spare_pages() && self.intents.has_written_blocks()
    }

    /// See [`Intents::begin_settlement`].
    pub fn begin_settlement(&mut self, settles: Settles) -> SettlementId {
        self.intents.begin_settlement(settles, &mut self.cache, &self.locks)
    }

    /// See [`Intents::end_settlement`].
    pub fn end_settlement(&mut self, id: SettlementId, is_flushed: bool) -> Vec<u64> {
        self.intents.end_settlement(id, is_flushed, &mut self.cache)
    }

    /// See [`Intents::drop_empty`].
    pub fn drop_empty_intents(&mut self) {
        self.intents.drop_empty(&mut self.cache);
    }

    pub fn wake(&mut self) {
        self.wakeups += 1;
        for waiter in self.waiters.drain(..) {
            waiter.notify();
        }
    }

    /// The blocks with checksums that a request touches.
    pub fn covered(&self, offset: u64, len: u64) -> Range<u64> {
        let end = if len == 0 { 0 } else { (offset + len).div_ceil(BLOCK_BYTES).min(self.blocks) };
        (offset / BLOCK_BYTES).min(end)..end
    }

    pub fn page_blocks(&self, page: u64) -> Range<u64> {
        page * PAGE_BLOCKS..((page + 1) * PAGE_BLOCKS).min(self.blocks)
    }

    /// Updates the lists of damaged and unresolved pages from a page's marks.
    pub fn index_marks(&mut self, page: u64, in_doubt: &BlockSet, damaged: &BlockSet) {
        self.regions.set_unresolved(page, !in_doubt.is_empty() || !damaged.is_empty());
        self.damaged.remove(&page);

        if !damaged.is_empty() && self.damaged.len() < LISTED_PAGES_MAX {
            self.damaged.insert(page, *damaged);
        }
    }

    pub fn damaged_pages(&self) -> BTreeMap<u64, BlockSet> {
        self.damaged.clone()
    }
}
