//! Enlarges the thin metadata with space that it borrows from the data area.
//!
//! ```text
//!   a hidden device maps free chunks ─▶ the labels add them to the metadata and its copy ─▶ the thin pool uses them
//! ```
//!
//! The labels decide. Opening a pool makes the hidden device match them before any volume can allocate a chunk. That undoes an
//! interrupted growth, and completes one that had to precede the replay of the write log.

use std::collections::BTreeSet;

use clvm_core::thin::ReadOnlyCause;
use pool_catalog::PoolResult;

use crate::labels::Labels;
use crate::ranges::total_bytes;
use crate::storage::Storage;
use crate::thin_devices::ThinDevices;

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

fn needs_more_metadata(thin: &ThinDevices) -> bool {
    let status = thin.status();
    let (used, total) = status.metadata;

    used * 100 >= total * GROWTH_PERCENT || status.read_only == Some(ReadOnlyCause::Full)
}

impl MetadataGrowth {
    pub fn allow(&mut self) {
        self.is_allowed = true;
    }

    pub fn suspend(&mut self, thin: &ThinDevices) {
        self.is_allowed = false;
        thin.pool.set_expects_metadata_growth(false);
    }

    /// Runs work that may wait for a volume's requests. The metadata grows first, because it cannot during the work.
    pub fn pause_during<T>(
        &mut self,
        storage: &mut Storage,
        now: u64,
        work: impl FnOnce(&mut Storage) -> T,
    ) -> T {
        if !self.is_allowed {
            return work(storage);
        }

        // The work may be a deletion, which must not depend on this. The next tick reports an error that persists.
        let may_grow_again = self.grow(storage, now).unwrap_or(false);
        storage.thin().pool.set_expects_metadata_growth(false);
        let result = work(storage);

        storage.thin().pool.set_expects_metadata_growth(may_grow_again && storage.check().is_ok());
        result
    }

    /// Enlarges the metadata until enough of it is free. Returns whether that is so, in which case writes wait for the next growth.
    pub fn grow(&mut self, storage: &mut Storage, now: u64) -> PoolResult<bool> {
        let mut has_space = Ok(self.is_allowed && storage.has_format_2());
        while has_space == Ok(true) && needs_more_metadata(storage.thin()) {
            has_space = self.borrow_extent(storage, now);
        }

        storage.thin().pool.set_expects_metadata_growth(has_space == Ok(true));
        has_space
    }

    /// Adds one extent to the metadata. Returns false if there is no space for one.
    fn borrow_extent(&mut self, storage: &mut Storage, now: u64) -> PoolResult<bool> {
        storage.check()?;
        if self.failed_search.is_some_and(|time| now.abs_diff(time) < SEARCH_INTERVAL_SECONDS) {
            return Ok(false);
        }

        // More metadata is useless without chunks to map, so half of them remain.
        let (used, total) = storage.thin().status().data;
        let bytes_max =
            total.saturating_sub(used + storage.thin().reserved_chunks()) / 2 * storage.thin().chunk_bytes;
        if bytes_max < Labels::BORROWED_BYTES_MIN {
            return Ok(false);
        }

        let free = storage.thin().run(|pool, io| pool.longest_free_run(&BTreeSet::new(), io))?;
        let Some(layout) = storage.layout().with_more_metadata(&free, bytes_max)? else {
            self.failed_search = Some(now);
            return Ok(false);
        };

        // A volume may have taken one of the chunks since the search.
        let areas = layout.areas()?;
        if let Err(error) = storage.thin().claim_borrowed_chunks(&areas) {
            return storage.thin().claim_borrowed_chunks(&storage.thin().areas).and(Err(error));
        }

        let bytes = total_bytes(&areas.metadata);
        storage.commit_layout(layout, Labels::write)?;
        storage.thin_mut().grow(areas).map_err(|error| storage.fail(error))?;

        tracing::info!(pool = %storage.layout().name(), bytes, "enlarged the metadata");
        Ok(true)
    }
}
