//! The state of a COW store that all threads share.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use block::{BlockDevice, Caller, IoError, IoErrorKind};
use smallvec::SmallVec;

use crate::header::{HEADER_BYTES, Header, Unusable};
use crate::table::{Plan, Table};
use crate::{Ask, Io, SECTOR_BYTES};

/// The amount copied in one batch, unless a chunk is larger.
const BATCH_BYTES: u64 = 4 << 20;

/// The COW store of one snapshot.
pub struct Store {
    pub(crate) device: Arc<dyn BlockDevice>,
    pub(crate) chunk_bytes: u64,
    /// The size of the snapshotted volume.
    pub(crate) size_bytes: u64,
    state: RwLock<State>,
    /// Threads with requests that wait for another thread's copies.
    waiting: Mutex<Vec<Caller>>,
}

struct State {
    table: Table,
    health: Health,
    /// A thread is copying into the store.
    is_at_work: bool,
    /// A thread exited in the middle of a copy, so the on-disk state is unknown.
    is_in_doubt: bool,
}

/// Whether a store holds everything that was overwritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The snapshot is intact.
    Valid,
    /// The snapshot has lost data, and reads fail.
    Invalid {
        /// The cause, or `None` if the store was already invalid when it was opened.
        why: Option<IoError>,
        /// Whether the store's header records this. If not, the caller must record it, or the store would later be treated as
        /// valid.
        is_noted: bool,
    },
}

/// A store's usage, counted as the kernel does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Figures {
    /// Whether the store is valid.
    pub health: Health,
    /// The bytes in use, including metadata.
    pub used_bytes: u64,
    /// The bytes used for metadata. If they equal `used_bytes`, the store is empty and a merge is complete.
    pub metadata_bytes: u64,
    /// The size of the store.
    pub total_bytes: u64,
}

impl Figures {
    /// Returns the usage in hundredths of a percent, as `lvs` shows it.
    pub fn fill(&self) -> u32 {
        if self.health != Health::Valid {
            return 10_000;
        }
        if self.used_bytes == self.metadata_bytes || self.total_bytes == 0 {
            return 0;
        }
        base::share(self.used_bytes, self.total_bytes)
    }
}

/// A range of the volume that maps to one contiguous location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub at: u64,
    pub len: u64,
    /// The offset in the store, or `None` if the range is on the origin.
    pub place: Option<u64>,
}

/// The outcome of a request to copy.
pub(crate) enum Begin {
    Copy(Plan),
    /// Another thread is copying, and will notify the caller when it has finished.
    Wait,
    /// No chunk needs copying any more.
    Settled,
    /// The store has no free space.
    Full,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Store({:?}, {:?})", self.device, self.figures())
    }
}

impl Store {
    /// Reads the store on `device`, or initializes one if the device starts with zeroes. `size_bytes` is the size of the
    /// snapshotted volume, and `chunk_sectors` the chunk size of a new store.
    ///
    /// # Errors
    /// The device holds no valid store, or cannot be read.
    pub fn open(
        device: Arc<dyn BlockDevice>,
        size_bytes: u64,
        chunk_sectors: u32,
        io: &mut Io<'_>,
    ) -> Result<Arc<Store>, Unusable> {
        let total = device.geometry().size_bytes;
        if total < 4 * SECTOR_BYTES * u64::from(crate::CHUNK_SECTORS_MIN) {
            return Err(Unusable::Small(total));
        }
        let found = Header::decode(&io(Ask::Read(0, HEADER_BYTES))?)?;
        let header = found.unwrap_or(Header { is_valid: true, chunk_sectors }).check()?;
        let chunk_bytes = u64::from(header.chunk_sectors) * SECTOR_BYTES;
        let chunks = total / chunk_bytes;
        if chunks < 4 {
            return Err(Unusable::Small(total));
        }
        let mut table = Table::new(chunk_bytes);
        if found.is_none() {
            // Zero the first area before writing the header, so that old data is never taken for exceptions after a power
            // failure.
            io(Ask::Write(chunk_bytes, &vec![0; chunk_bytes as usize]))?;
            io(Ask::Write(0, &header.encode()))?;
        } else if header.is_valid {
            while table.load(&io(Ask::Read(table.next_area(), chunk_bytes as usize))?, chunks)? {}
        }
        let health =
            if header.is_valid { Health::Valid } else { Health::Invalid { why: None, is_noted: true } };
        let state = RwLock::new(State { table, health, is_at_work: false, is_in_doubt: false });
        Ok(Arc::new(Store { device, chunk_bytes, size_bytes, state, waiting: Mutex::default() }))
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the store's usage.
    pub fn figures(&self) -> Figures {
        let total_bytes = self.device.geometry().size_bytes;
        let state = self.read();
        let (used_bytes, metadata_bytes) = state.table.used();
        Figures { health: state.health, used_bytes, metadata_bytes, total_bytes }
    }

    pub(crate) fn health(&self) -> Health {
        self.read().health
    }

    /// Returns the first chunk in `next..end` that still has to be copied, or `None` if the whole range may be overwritten.
    pub(crate) fn missing(&self, next: u64, end: u64) -> Option<u64> {
        let end = end.min(self.size_bytes.div_ceil(self.chunk_bytes));
        let state = self.read();
        if next >= end || state.health != Health::Valid {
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
    pub(crate) fn pieces(&self, offset: u64, len: u64) -> Result<SmallVec<[Piece; 2]>, IoError> {
        let state = self.read();
        if state.health != Health::Valid {
            return Err(IoError::at(IoErrorKind::Medium, offset));
        }
        let end = offset.checked_add(len).ok_or(IoError::at(IoErrorKind::OutOfRange, offset))?;
        let (mut pieces, mut at) = (SmallVec::new(), offset);
        while at < end {
            let chunk = at / self.chunk_bytes;
            let (place, until) = state.table.find(chunk);
            let to = until.saturating_mul(self.chunk_bytes).min(end);
            let place = place.map(|place| place * self.chunk_bytes + at % self.chunk_bytes);
            pieces.push(Piece { at, len: to - at, place });
            at = to;
        }
        Ok(pieces)
    }

    /// Plans the copy of one batch of the `wanted` chunks. After a plan or a full store, the caller must call [`Store::end`] or
    /// [`Store::invalidate`]. If another thread is copying, `caller` is called when it has finished.
    pub(crate) fn begin(&self, wanted: impl Iterator<Item = Range<u64>>, caller: &Caller) -> Begin {
        let total = self.device.geometry().size_bytes / self.chunk_bytes;
        let most = (BATCH_BYTES / self.chunk_bytes).max(1) as usize;
        let mut state = self.write();
        if state.health != Health::Valid {
            return Begin::Settled;
        }
        if state.is_at_work {
            self.waiting().push(caller.clone());
            return Begin::Wait;
        }
        let mut missing = BTreeSet::new();
        let all = self.size_bytes.div_ceil(self.chunk_bytes);
        for Range { start: mut at, end } in wanted {
            let end = end.min(all);
            while at < end && missing.len() < most {
                let (place, until) = state.table.find(at);
                if place.is_none() {
                    missing.insert(at);
                }
                at = if place.is_none() { at + 1 } else { until };
            }
        }
        if missing.is_empty() {
            return Begin::Settled;
        }
        state.is_at_work = true;
        match state.table.plan(missing.into_iter(), total) {
            Some(plan) if !state.is_in_doubt => Begin::Copy(plan),
            _ => Begin::Full,
        }
    }

    /// Ends a copy that has completed, or that was abandoned without changing the on-disk state.
    pub(crate) fn end(&self, done: Option<Plan>) {
        let mut state = self.write();
        if let Some(plan) = done {
            state.table.adopt(plan);
        }
        state.is_at_work = false;
        drop(state);
        self.call_all();
    }

    /// Marks the store as invalid.
    pub(crate) fn invalidate(&self, why: IoError, is_noted: bool) {
        let mut state = self.write();
        if state.health == Health::Valid {
            state.health = Health::Invalid { why: Some(why), is_noted };
        }
        state.is_at_work = false;
        drop(state);
        self.call_all();
    }

    /// Records that the copying thread has exited in the middle of a copy.
    pub(crate) fn desert(&self) {
        self.write().is_in_doubt = true;
        self.end(None);
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<Caller>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn call_all(&self) {
        let waiting = std::mem::take(&mut *self.waiting());
        waiting.iter().for_each(Caller::call);
    }

    /// Gives a merge access to the exception table.
    pub(crate) fn with_table<T>(&self, look: impl FnOnce(&mut Table) -> T) -> T {
        look(&mut self.write().table)
    }

    /// Returns the header that marks this store as invalid.
    pub(crate) fn invalid_header(&self) -> [u8; HEADER_BYTES] {
        // The cast is safe, because a chunk has at most 1024 sectors.
        Header { is_valid: false, chunk_sectors: (self.chunk_bytes / SECTOR_BYTES) as u32 }.encode()
    }
}
