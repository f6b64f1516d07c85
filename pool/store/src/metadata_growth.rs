//! Enlarges the thin metadata with space that it borrows from the data area.
//!
//! ```text
//!   a hidden device maps free chunks ─▶ the labels add them to the metadata and its copy ─▶ the thin pool uses them
//! ```
//!
//! The labels decide. Opening a pool makes the hidden device match them before any volume can allocate a chunk. That undoes an
//! interrupted growth, and completes one that had to precede the replay of the write log.

use std::collections::BTreeSet;
use std::ops::Range;

use clvm_thin::{LOST_BATCH_DEVICE, ReadOnlyCause};
use pool_catalog::PoolResult;

use crate::label::{AreaRanges, BORROWED_METADATA};
use crate::labels::Labels;
use crate::layout::Layout;
use crate::open_pool::OpenPool;
use crate::ranges::{locate, merged, total_bytes, translate};
use crate::thin_devices::ThinDevices;

/// The thin device that maps the borrowed chunks, under their own numbers.
pub(crate) const BORROWED_DEVICE: u32 = LOST_BATCH_DEVICE - 1;
/// From this usage on, the metadata grows. That is before the pool reports a problem.
const GROWTH_PERCENT: u64 = 75;
/// A search reads the whole space map, so one that has failed is repeated only after this time.
const SEARCH_INTERVAL_SECONDS: u64 = 10;

#[derive(Default)]
pub(crate) struct MetadataGrowth {
    is_allowed: bool,
    /// When the last search for free chunks failed.
    failed_search: Option<u64>,
}

/// The sorted runs of chunks that hold borrowed metadata or its copy.
fn borrowed_chunks(areas: &AreaRanges, chunk_bytes: u64) -> Vec<Range<u64>> {
    let mut runs = Vec::new();

    for first in areas.borrowed_metadata() {
        let position = locate(&areas.metadata, first.start).into_iter();
        let bytes = first.end - first.start;
        let copies = position.flat_map(|part| translate(&areas.metadata_copy, part.start, bytes));

        for range in copies.chain([first]) {
            let start = locate(&areas.data, range.start).map(|part| part.start / chunk_bytes);
            runs.extend(start.map(|start| start..start + (range.end - range.start) / chunk_bytes));
        }
    }

    runs.sort_unstable_by_key(|run| run.start);
    merged(runs)
}

impl ThinDevices {
    /// Keeps the volumes from allocating the chunks that these areas have borrowed, and frees any others.
    pub fn claim_borrowed_chunks(&self, areas: &AreaRanges) -> PoolResult {
        let runs = borrowed_chunks(areas, self.chunk_bytes);

        self.run(|pool, io| {
            let has_never_grown = runs.is_empty() && pool.mapped_blocks(BORROWED_DEVICE, io)?.is_none();
            if has_never_grown { Ok(()) } else { pool.claim_exactly(BORROWED_DEVICE, &runs, io) }
        })
    }
}

impl Layout {
    /// This layout with more metadata, from at most `bytes_max` of the `free` chunks. It is `None` if they are of no use.
    pub fn with_more_metadata(&self, free: &Range<u64>, bytes_max: u64) -> PoolResult<Option<Layout>> {
        let labels = self.labels.as_ref().and_then(|labels| labels.with_more_metadata(free, bytes_max));

        labels.map(Layout::of_labels).transpose()
    }
}

impl OpenPool {
    /// Whether the metadata has borrowed data space already.
    pub fn has_grown_metadata(&self) -> bool {
        self.labels().iter().any(|label| label.features.contains(BORROWED_METADATA))
    }

    /// Lets [`OpenPool::tick`] enlarge the metadata. Release 0.4 cannot open the pool afterwards.
    pub fn allow_metadata_growth(&mut self) {
        self.growth.is_allowed = true;
    }

    /// Ends that. Writes wait for the next tick if the metadata is full, so call this before waiting for a volume's requests.
    pub fn suspend_metadata_growth(&mut self) {
        self.growth.is_allowed = false;
        self.thin.pool.set_expects_metadata_growth(false);
    }

    /// Runs work that may wait for a volume's requests. The metadata grows first, because it cannot during the work.
    pub(crate) fn without_metadata_growth<T>(&mut self, now: u64, work: impl FnOnce(&mut Self) -> T) -> T {
        if !self.growth.is_allowed {
            return work(self);
        }

        // The work may be a deletion, which must not depend on this. The next tick reports an error that persists.
        let may_grow_again = self.grow_metadata(now).unwrap_or(false);
        self.suspend_metadata_growth();
        let result = work(self);

        self.allow_metadata_growth();
        self.thin.pool.set_expects_metadata_growth(may_grow_again && self.check().is_ok());
        result
    }

    /// Enlarges the metadata until enough of it is free. Returns whether that is so, in which case writes wait for the next growth.
    pub(crate) fn grow_metadata(&mut self, now: u64) -> PoolResult<bool> {
        let mut has_space = Ok(self.growth.is_allowed && self.has_format_2());
        while has_space == Ok(true) && self.needs_more_metadata() {
            has_space = self.borrow_metadata(now);
        }

        self.thin.pool.set_expects_metadata_growth(has_space == Ok(true));
        has_space
    }

    fn needs_more_metadata(&self) -> bool {
        let status = self.thin.status();
        let (used, total) = status.metadata;

        used * 100 >= total * GROWTH_PERCENT || status.read_only == Some(ReadOnlyCause::Full)
    }

    /// Adds one extent to the metadata. Returns false if there is no space for one.
    fn borrow_metadata(&mut self, now: u64) -> PoolResult<bool> {
        self.check()?;
        if self.growth.failed_search.is_some_and(|time| now.abs_diff(time) < SEARCH_INTERVAL_SECONDS) {
            return Ok(false);
        }

        // More metadata is useless without chunks to map, so half of them remain.
        let (used, total) = self.thin.status().data;
        let bytes_max = total.saturating_sub(used + self.reserved_chunks()) / 2 * self.thin.chunk_bytes;
        if bytes_max < Labels::BORROWED_BYTES_MIN {
            return Ok(false);
        }

        let free = self.thin.run(|pool, io| pool.longest_free_run(&BTreeSet::new(), io))?;
        let Some(layout) = self.layout.with_more_metadata(&free, bytes_max)? else {
            self.growth.failed_search = Some(now);
            return Ok(false);
        };

        // A volume may have taken one of the chunks since the search.
        let areas = layout.areas()?;
        if let Err(error) = self.thin.claim_borrowed_chunks(&areas) {
            return self.thin.claim_borrowed_chunks(&self.thin.areas).and(Err(error));
        }

        let bytes = total_bytes(&areas.metadata);
        self.layout = layout;
        self.write_labels(Labels::write)?;
        self.thin.grow(areas).map_err(|error| self.fail(error))?;

        tracing::info!(pool = %self.layout.name(), bytes, "enlarged the metadata");
        Ok(true)
    }
}
