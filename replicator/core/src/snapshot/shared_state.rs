//! The state of a snapshot that all threads share: its map, its store, and the newer snapshot on which it depends.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use block::BlockDevice;

use crate::snapshot::chunk_map::{ChunkLocation, ChunkMap};
use crate::snapshot::header::{StoreHeader, StoreLayout};

/// Returns the free space that copies may still use.
type FreeSpaceFn = dyn Fn() -> u64 + Send + Sync;

/// A point-in-time image of a disk.
pub struct Snapshot {
    /// The store's header.
    pub header: StoreHeader,
    /// The store's layout.
    pub layout: StoreLayout,
    /// The device that holds the store.
    pub store: Arc<dyn BlockDevice>,
    free_space_fn: Box<FreeSpaceFn>,
    state: Mutex<SnapshotState>,
}

struct SnapshotState {
    map: ChunkMap,
    /// The disk was written to without copying, so anything that is not in the store is unknown.
    is_invalidated: bool,
    newer: Option<Arc<Snapshot>>,
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Snapshot({:?}, {:?})", self.header, self.stats())
    }
}

/// A snapshot's statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotStatistics {
    /// Bytes in the store.
    pub stored_bytes: u64,
    /// Bytes that were overwritten without a copy.
    pub lost_bytes: u64,
    /// The disk was written to without copying, so anything that is not in the store is unknown.
    pub is_invalidated: bool,
}

impl SnapshotStatistics {
    /// Whether everything can be read.
    pub fn is_intact(&self) -> bool {
        self.lost_bytes == 0 && !self.is_invalidated
    }
}

/// Where a chunk is read from.
#[derive(Clone, Debug)]
pub(crate) enum ChunkSource {
    Disk,
    Store(Arc<Snapshot>),
    Zeroes,
    Lost,
}

impl Snapshot {
    /// Creates a snapshot from a new or loaded store. Set `is_invalidated` if the block at [`StoreLayout::invalidation_marker`] is
    /// not zero.
    pub fn new(
        header: StoreHeader,
        (map, is_invalidated): (ChunkMap, bool),
        store: Arc<dyn BlockDevice>,
        free_space: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Arc<Snapshot> {
        let layout = header.layout();
        let state = Mutex::new(SnapshotState { map, is_invalidated, newer: None });
        Arc::new(Snapshot { header, layout, store, free_space_fn: Box::new(free_space), state })
    }

    fn state(&self) -> MutexGuard<'_, SnapshotState> {
        base::lock(&self.state)
    }

    pub(crate) fn free_space(&self) -> u64 {
        (self.free_space_fn)()
    }

    /// The current statistics.
    pub fn stats(&self) -> SnapshotStatistics {
        let state = self.state();
        SnapshotStatistics {
            stored_bytes: state.map.stored() * self.header.chunk_bytes,
            lost_bytes: state.map.lost_chunks() * self.header.chunk_bytes,
            is_invalidated: state.is_invalidated,
        }
    }

    /// Whether nothing has been overwritten, so that the snapshot equals the disk.
    pub fn is_untouched(&self) -> bool {
        let state = self.state();
        !state.is_invalidated && state.newer.is_none() && state.map.is_empty()
    }

    /// Makes this snapshot depend on `newer`, a later snapshot of the same disk. From now on, `newer` receives all copies.
    pub fn chain_to_newer(&self, newer: &Arc<Snapshot>) {
        let mut state = self.state();
        // After a reattach, the newer snapshot may be this one, which must not be chained to itself.
        if !state.is_invalidated && !std::ptr::eq(self, Arc::as_ptr(newer)) {
            state.newer = Some(Arc::clone(newer));
        }
    }

    /// Stops copying. Anything that is not in the store then reads as an error. The caller must persist this by writing a
    /// non-zero block to [`StoreLayout::invalidation_marker`].
    pub fn invalidate(&self) {
        self.state().is_invalidated = true;
    }

    /// Whether a chunk may be overwritten.
    pub(crate) fn can_overwrite(&self, chunk: u64) -> bool {
        self.state().map.location(chunk) != ChunkLocation::Disk
    }

    /// Records the new locations of chunks. Returns the changed map pages with their offsets in the store.
    pub(crate) fn record_locations(&self, locations: &[(u64, ChunkLocation)]) -> Vec<(u64, Vec<u8>)> {
        let mut state = self.state();
        for &(chunk, location) in locations.iter() {
            state.map.set_location(chunk, location);
        }

        let mut pages: Vec<u32> = locations.iter().map(|&(chunk, _)| ChunkMap::page_of(chunk)).collect();
        pages.sort_unstable();
        pages.dedup();

        let offset = |page: u32| self.layout.map + u64::from(page) * crate::snapshot::MAP_PAGE_BYTES;
        pages.into_iter().map(|page| (offset(page), state.map.page(page).to_vec())).collect()
    }

    /// The current source of the chunk that contains `offset`, and the chunk's end.
    pub(crate) fn find(self: &Arc<Self>, offset: u64) -> (ChunkSource, u64) {
        let mut end = self.header.size_bytes;
        let mut snapshot = Arc::clone(self);

        loop {
            let size = snapshot.header.chunk_bytes;
            let chunk = offset / size;
            end = end.min((chunk + 1) * size);

            let state = snapshot.state();
            let source = match state.map.location(chunk) {
                ChunkLocation::Store => ChunkSource::Store(Arc::clone(&snapshot)),
                ChunkLocation::Zeroes => ChunkSource::Zeroes,
                ChunkLocation::Lost => ChunkSource::Lost,
                ChunkLocation::Disk if state.is_invalidated => ChunkSource::Lost,
                ChunkLocation::Disk => match &state.newer {
                    None => ChunkSource::Disk,
                    Some(newer) => {
                        let newer = Arc::clone(newer);
                        drop(state);
                        snapshot = newer;
                        continue;
                    }
                },
            };

            return (source, end);
        }
    }
}
