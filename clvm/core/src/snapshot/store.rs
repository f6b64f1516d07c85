//! The state of a COW store that all threads share.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use block::{BlockDevice, ChannelNotifier, IoError, IoErrorKind};
use smallvec::SmallVec;

use crate::snapshot::exception_table::{ExceptionPlan, ExceptionTable};
use crate::snapshot::header::{CowHeader, CowStoreError, HEADER_BYTES};
use crate::snapshot::{SECTOR_BYTES, StoreIoFn, StoreRequest};

/// The maximum number of bytes copied in one batch. A batch always has at least one chunk.
const BATCH_BYTES: u64 = 4 << 20;
/// The smallest store: a header, an exception area, and one chunk of data.
const CHUNKS_MIN: u64 = 3;

/// The COW store of one snapshot.
pub struct CowStore {
    pub(crate) device: Arc<dyn BlockDevice>,
    pub(crate) chunk_bytes: u64,
    /// The size of the snapshotted volume.
    pub(crate) size_bytes: u64,
    state: RwLock<CowStoreState>,
    /// Threads with requests that wait for another thread's copies.
    waiting: Mutex<Vec<ChannelNotifier>>,
}

struct CowStoreState {
    table: ExceptionTable,
    health: StoreValidity,
    /// A thread is copying into the store.
    is_copying: bool,
    /// A thread exited in the middle of a copy, so the on-disk state is unknown.
    is_in_doubt: bool,
}

/// Whether a store holds everything that was overwritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreValidity {
    /// The snapshot is intact.
    Valid,
    /// The snapshot has lost data, and reads fail.
    Invalid {
        /// The cause, or `None` if the store was already invalid when it was opened.
        cause: Option<IoError>,
        /// Whether the store's on-disk header marks it as invalid. If not, the caller must write that mark, or the store would later
        /// be treated as valid.
        is_persisted: bool,
    },
}

/// A store's usage, counted as the kernel does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CowUsage {
    /// Whether the store is valid.
    pub health: StoreValidity,
    /// The bytes in use, including metadata.
    pub used_bytes: u64,
    /// The bytes used for metadata. If they equal `used_bytes`, the store is empty and a merge is complete.
    pub metadata_bytes: u64,
    /// The size of the store.
    pub total_bytes: u64,
}

impl CowUsage {
    /// Returns the usage in hundredths of a percent, as `lvs` shows it.
    pub fn fill(&self) -> u32 {
        if self.health != StoreValidity::Valid {
            return 10_000;
        }
        if self.used_bytes == self.metadata_bytes || self.total_bytes == 0 {
            return 0;
        }

        base::basis_points(self.used_bytes, self.total_bytes)
    }
}

/// A range of the volume that maps to one contiguous location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MappedRange {
    pub at: u64,
    pub len: u64,
    /// The offset in the store, or `None` if the range is on the origin.
    pub store_offset: Option<u64>,
}

/// The outcome of a request to copy.
pub(crate) enum CopyAdmission {
    Copy(ExceptionPlan),
    /// Another thread is copying, and will notify the caller when it has finished.
    Wait,
    /// No chunk needs copying any more.
    AlreadyCopied,
    /// The store has no free space.
    Full,
}

impl fmt::Debug for CowStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Store({:?}, {:?})", self.device, self.usage())
    }
}

impl CowStore {
    /// Reads the store on `device`, or initializes one if the device starts with zeroes. `size_bytes` is the size of the
    /// snapshotted volume, and `chunk_sectors` the chunk size of a new store.
    ///
    /// # Errors
    /// The device holds no valid store, or cannot be read.
    pub fn open(
        device: Arc<dyn BlockDevice>,
        size_bytes: u64,
        chunk_sectors: u32,
        io: &mut StoreIoFn<'_>,
    ) -> Result<Arc<CowStore>, CowStoreError> {
        let total = device.geometry().size_bytes;
        if total < CHUNKS_MIN * SECTOR_BYTES * u64::from(crate::snapshot::CHUNK_SECTORS_MIN) {
            return Err(CowStoreError::Small(total));
        }

        let found = CowHeader::decode(&io(StoreRequest::Read(0, HEADER_BYTES))?)?;
        let header = found.unwrap_or(CowHeader { is_valid: true, chunk_sectors }).check()?;
        let chunk_bytes = u64::from(header.chunk_sectors) * SECTOR_BYTES;
        let chunks = total / chunk_bytes;
        if chunks < CHUNKS_MIN {
            return Err(CowStoreError::Small(total));
        }

        let mut table = ExceptionTable::new(chunk_bytes);
        if found.is_none() {
            // Zero the first area before writing the header, so that old data is never taken for exceptions after a power
            // failure.
            io(StoreRequest::Write(chunk_bytes, &vec![0; chunk_bytes as usize]))?;
            io(StoreRequest::Write(0, &header.encode()))?;
        } else if header.is_valid {
            while table.load(&io(StoreRequest::Read(table.next_area(), chunk_bytes as usize))?, chunks)? {}
        }

        let health = if header.is_valid {
            StoreValidity::Valid
        } else {
            StoreValidity::Invalid { cause: None, is_persisted: true }
        };

        let state = RwLock::new(CowStoreState { table, health, is_copying: false, is_in_doubt: false });
        Ok(Arc::new(CowStore { device, chunk_bytes, size_bytes, state, waiting: Mutex::default() }))
    }

    fn read(&self) -> RwLockReadGuard<'_, CowStoreState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, CowStoreState> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the store's usage.
    pub fn usage(&self) -> CowUsage {
        let total_bytes = self.device.geometry().size_bytes;
        let state = self.read();
        let (used_bytes, metadata_bytes) = state.table.used();
        CowUsage { health: state.health, used_bytes, metadata_bytes, total_bytes }
    }

    pub(crate) fn health(&self) -> StoreValidity {
        self.read().health
    }

    /// Returns the first chunk in `next..end` that still has to be copied, or `None` if the whole range may be overwritten.
    pub(crate) fn missing(&self, next: u64, end: u64) -> Option<u64> {
        let end = end.min(self.size_bytes.div_ceil(self.chunk_bytes));
        let state = self.read();
        if next >= end || state.health != StoreValidity::Valid {
            return None;
        }

        let mut at = next;
        while at < end {
            match state.table.find(at) {
                (None, _) => return Some(at),
                (Some(_), until) => at = until,
            }
        }

        None
    }

    /// Maps a range of the volume to the store and the origin.
    pub(crate) fn pieces(&self, offset: u64, len: u64) -> Result<SmallVec<[MappedRange; 2]>, IoError> {
        let state = self.read();
        if state.health != StoreValidity::Valid {
            return Err(IoError::at(IoErrorKind::Medium, offset));
        }

        let end = offset.checked_add(len).ok_or(IoError::at(IoErrorKind::OutOfRange, offset))?;
        let mut pieces = SmallVec::new();
        let mut at = offset;
        while at < end {
            let chunk = at / self.chunk_bytes;
            let (location, until) = state.table.find(chunk);
            let to = until.saturating_mul(self.chunk_bytes).min(end);
            let location = location.map(|location| location * self.chunk_bytes + at % self.chunk_bytes);

            pieces.push(MappedRange { at, len: to - at, store_offset: location });
            at = to;
        }

        Ok(pieces)
    }

    /// Plans the copy of one batch of the `wanted` chunks. If the result is `Copy` or `Full`, the caller must later call
    /// [`CowStore::end_copy`] or [`CowStore::invalidate`]. If another thread is copying, `notifier` is signaled when that thread
    /// has finished.
    pub(crate) fn begin_copy(
        &self,
        wanted: impl Iterator<Item = Range<u64>>,
        notifier: &ChannelNotifier,
    ) -> CopyAdmission {
        let total = self.device.geometry().size_bytes / self.chunk_bytes;
        let max_chunks = (BATCH_BYTES / self.chunk_bytes).max(1) as usize;
        let mut state = self.write();
        if state.health != StoreValidity::Valid {
            return CopyAdmission::AlreadyCopied;
        }

        if state.is_copying {
            self.waiting().push(notifier.clone());
            return CopyAdmission::Wait;
        }

        let mut missing = BTreeSet::new();
        let volume_chunks = self.size_bytes.div_ceil(self.chunk_bytes);

        for Range { start: mut at, end } in wanted {
            let end = end.min(volume_chunks);
            while at < end && missing.len() < max_chunks {
                let (location, until) = state.table.find(at);
                if location.is_none() {
                    missing.insert(at);
                }

                at = if location.is_none() { at + 1 } else { until };
            }
        }

        if missing.is_empty() {
            return CopyAdmission::AlreadyCopied;
        }

        state.is_copying = true;
        match state.table.plan(missing.into_iter(), total) {
            Some(plan) if !state.is_in_doubt => CopyAdmission::Copy(plan),
            _ => CopyAdmission::Full,
        }
    }

    /// Ends a copy that has completed, or that was abandoned without changing the on-disk state.
    pub(crate) fn end_copy(&self, completed_plan: Option<ExceptionPlan>) {
        let mut state = self.write();
        if let Some(plan) = completed_plan {
            state.table.apply_plan(plan);
        }

        state.is_copying = false;
        drop(state);
        self.notify_all_waiters();
    }

    /// Marks the store as invalid.
    pub(crate) fn invalidate(&self, error: IoError, is_persisted: bool) {
        let mut state = self.write();
        if state.health == StoreValidity::Valid {
            state.health = StoreValidity::Invalid { cause: Some(error), is_persisted };
        }

        state.is_copying = false;
        drop(state);
        self.notify_all_waiters();
    }

    /// Records that the copying thread has exited in the middle of a copy.
    pub(crate) fn abort_on_thread_exit(&self) {
        self.write().is_in_doubt = true;
        self.end_copy(None);
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<ChannelNotifier>> {
        base::lock(&self.waiting)
    }

    fn notify_all_waiters(&self) {
        let waiting = std::mem::take(&mut *self.waiting());
        waiting.iter().for_each(ChannelNotifier::notify);
    }

    /// Gives a merge access to the exception table.
    pub(crate) fn with_table<T>(&self, access: impl FnOnce(&mut ExceptionTable) -> T) -> T {
        access(&mut self.write().table)
    }

    /// Returns the header that marks this store as invalid.
    pub(crate) fn invalid_header(&self) -> [u8; HEADER_BYTES] {
        // The cast is safe, because a chunk has at most 1024 sectors.
        CowHeader { is_valid: false, chunk_sectors: (self.chunk_bytes / SECTOR_BYTES) as u32 }.encode()
    }
}
