//! The pool object that all threads share.

use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::time::Duration;

use base::lock;
use block::{BlockDevice, ChannelNotifier, Geometry, IoError, IoErrorKind, ResizeWatcher};

use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes};
use crate::thin::layout::{BLOCKS_MAX, BlockKind};
use crate::thin::mapping::MappingView;
use crate::thin::partial::{Piece, Pieces};
use crate::thin::state::{PoolState, PoolStatus, ReadOnlyCause};
use crate::thin::step::{StepResult, WaitReason};

/// The options of a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolOptions {
    /// The data block size in sectors, for a new pool.
    pub chunk_sectors: u32,
    /// Zero a new block if the first write covers only part of it.
    pub zero_new_blocks: bool,
    /// A discard unmaps the blocks that it covers, which frees them.
    pub discard: bool,
    /// Freed blocks are also discarded on the data device.
    pub discard_passdown: bool,
    /// How long writes wait for space before they fail. Zero makes them fail immediately.
    pub out_of_space_timeout: Duration,
    /// A failed commit sets `needs_check`, as in the kernel. Otherwise, the pool can be reopened at its last commit.
    pub flag_failed_commits: bool,
}

impl Default for PoolOptions {
    fn default() -> Self {
        PoolOptions {
            chunk_sectors: 128,
            zero_new_blocks: true,
            discard: true,
            discard_passdown: true,
            out_of_space_timeout: Duration::from_secs(60),
            flag_failed_commits: true,
        }
    }
}

/// The number of a channel's requests in flight on the data device, with one counter for each of two phases. A request is counted in
/// the phase in which it started. A commit that frees blocks switches to the other phase, and then waits for the requests of the old
/// phase.
#[derive(Debug, Default)]
pub(crate) struct InFlightCounts([AtomicUsize; 2]);

impl InFlightCounts {
    /// Counts a new request, and returns its phase. The pool's state must be locked.
    pub fn begin(&self, phase: usize) -> usize {
        self.0[phase & 1].fetch_add(1, Ordering::Relaxed);
        phase
    }

    /// Counts a finished request. Returns whether it was the last of its phase.
    pub fn end(&self, phase: usize) -> bool {
        self.0[phase & 1].fetch_sub(1, Ordering::SeqCst) == 1
    }

    fn is_phase_drained(&self, phase: usize) -> bool {
        self.0[phase & 1].load(Ordering::SeqCst) == 0
    }
}

/// The result of looking up a block for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BlockLookup {
    /// The block is at this offset on the data device, and the request is counted in this phase.
    At(u64, usize),
    /// A read has these pieces, and each that has data is counted in this phase.
    Pieces(Pieces, usize),
    /// A write changes subblocks that are invalid, or valid only through the log.
    Partial,
    /// The block is unmapped, and reads as zeroes.
    Unmapped,
    /// The block is shared, so a write needs a new data block first.
    Shared,
    /// Only the log has the block's mapping, so a write must be logged too.
    Logged,
    /// The block's contents are lost, so it can only be replaced as a whole.
    Lost,
}

/// A thin pool.
pub struct Pool {
    pub(crate) metadata: Arc<dyn BlockDevice>,
    pub(crate) data: Arc<dyn BlockDevice>,
    /// The write log, once volumes may use it.
    pub(crate) log: OnceLock<Arc<dyn BlockDevice>>,
    pub(crate) options: PoolOptions,
    pub(crate) chunk_bytes: u64,
    state: RwLock<PoolState>,
    /// Threads with requests that wait for another thread, or for space.
    waiting: Mutex<Vec<ChannelNotifier>>,
    /// A commit is waiting for requests to drain.
    is_draining: AtomicBool,
    in_flight_counts: Mutex<Vec<(u32, Weak<InFlightCounts>)>>,
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({:?})", self.status())
    }
}

pub(crate) fn metadata_blocks(device: &dyn BlockDevice) -> u64 {
    (device.geometry().size_bytes / BLOCK_BYTES as u64).min(BLOCKS_MAX)
}

impl Pool {
    pub(crate) fn new(
        (metadata, data): (Arc<dyn BlockDevice>, Arc<dyn BlockDevice>),
        options: PoolOptions,
        mut state: PoolState,
    ) -> Pool {
        state.error_if_no_space = options.out_of_space_timeout.is_zero();
        Pool {
            metadata,
            data,
            log: OnceLock::new(),
            options,
            chunk_bytes: u64::from(state.blocks.superblock.chunk_sectors) * 512,
            state: RwLock::new(state),
            waiting: Mutex::default(),
            is_draining: AtomicBool::new(false),
            in_flight_counts: Mutex::default(),
        }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, PoolState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, PoolState> {
        let state = self.state.write().unwrap_or_else(PoisonError::into_inner);

        debug_assert_eq!(state.check_invariants(), Ok(()));
        state
    }

    /// Returns the pool's usage and status.
    pub fn status(&self) -> PoolStatus {
        self.read().status()
    }

    /// Declares whether a flush of the metadata device also covers the data device, because both are on one disk. Commits then flush
    /// only once. Withdraw it before the data device grows onto another disk.
    pub fn set_shares_flushes(&self, shares_flushes: bool) {
        self.write().shares_flushes = shares_flushes;
    }

    /// Declares whether the caller will soon enlarge the metadata device if it is full. Requests then wait for that instead of failing,
    /// so withdraw it before waiting for any request.
    pub fn set_expects_metadata_growth(&self, expects_growth: bool) {
        self.write().expects_metadata_growth = expects_growth;
        self.notify_all_waiters();
    }

    /// The same for a caller that will soon free data blocks if there are none.
    pub fn set_expects_free_space(&self, expects_space: bool) {
        self.write().expects_free_space = expects_space;
        self.notify_all_waiters();
    }

    /// Whether the caller should leave out its periodic [`Pool::commit`] this time, because the write log covers a steady stream of writes.
    pub fn skip_periodic_commit(&self) -> bool {
        self.write().skip_commit()
    }

    /// Refuses the rest of each [`block::Op::Share`] whose source was looked up before, because its user may have lost access to that.
    pub fn interrupt_sharing(&self) {
        let epoch = &mut self.write().sharing_epoch;

        *epoch = epoch.wrapping_add(1);
    }

    /// The number of freed ranges that wait for [`Pool::discard_freed`].
    pub fn pending_discards(&self) -> usize {
        self.read().discards.len()
    }

    /// Registers `notifier` for a wakeup at the next change.
    pub(crate) fn add_waiter(&self, notifier: &ChannelNotifier) {
        lock(&self.waiting).push(notifier.clone());
    }

    /// Wakes all waiting threads.
    pub(crate) fn notify_all_waiters(&self) {
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        for notifier in &waiting {
            notifier.notify();
        }
    }

    /// Creates and registers the in-flight counters of a channel to `volume`.
    pub(crate) fn register_channel(&self, volume: u32) -> Arc<InFlightCounts> {
        let in_flight_counts: Arc<InFlightCounts> = Arc::default();
        let mut all = lock(&self.in_flight_counts);
        all.retain(|(_, in_flight_counts)| in_flight_counts.strong_count() > 0);
        all.push((volume, Arc::downgrade(&in_flight_counts)));

        in_flight_counts
    }

    /// Whether a volume has requests in flight. The state must be locked.
    pub(crate) fn is_busy(&self, volume: u32) -> bool {
        let in_flight_counts = lock(&self.in_flight_counts);
        let mut counters = in_flight_counts
            .iter()
            .filter(|(owner, _)| *owner == volume)
            .filter_map(|(_, in_flight_counts)| in_flight_counts.upgrade());

        counters.any(|in_flight_counts| {
            !(in_flight_counts.is_phase_drained(0) && in_flight_counts.is_phase_drained(1))
        })
    }

    /// Records that a request of this phase has finished.
    pub(crate) fn complete_in_flight(&self, in_flight_counts: &InFlightCounts, phase: usize) {
        if in_flight_counts.end(phase) && self.is_draining.load(Ordering::SeqCst) {
            self.notify_all_waiters();
        }
    }

    /// Whether all requests of this phase have finished. If they have not, the completion of the last one wakes the waiting threads.
    pub(crate) fn is_phase_drained(&self, phase: usize) -> bool {
        self.is_draining.store(true, Ordering::SeqCst);
        let is_drained = lock(&self.in_flight_counts)
            .iter()
            .filter_map(|(_, in_flight_counts)| in_flight_counts.upgrade())
            .all(|in_flight_counts| in_flight_counts.is_phase_drained(phase));

        self.is_draining.store(!is_drained, Ordering::SeqCst);
        is_drained
    }

    /// Grows the pool to the current sizes of its devices. Returns whether a device has grown.
    pub(crate) fn apply_size_update(&self) -> StepResult<bool> {
        let data = self.data.geometry().size_bytes / self.chunk_bytes;
        self.write().grow(data, metadata_blocks(&*self.metadata))
    }

    /// The fast path: counts a request as in flight, and returns its offset on the data device and its phase. Returns `None` unless
    /// the request's range is mapped contiguously. A write also requires unshared blocks, and with `needs_commit`, the blocks'
    /// mappings must be committed.
    pub(crate) fn route(
        &self,
        volume: u32,
        bytes: Range<u64>,
        (is_write, needs_commit): (bool, bool),
        in_flight_counts: &InFlightCounts,
    ) -> Option<(u64, usize)> {
        let state = self.read();
        let view = MappingView::new(&state.blocks, volume).ok()?.filter(|_| !state.lost.has_lost_batch)?;
        let first = bytes.start / self.chunk_bytes;

        let mut target = None;
        for block in first..bytes.end.div_ceil(self.chunk_bytes) {
            let mapped = view.find(block).ok()??;
            let block_start = block * self.chunk_bytes;
            let part = bytes.start.saturating_sub(block_start)..self.chunk_bytes.min(bytes.end - block_start);

            let data = if is_write {
                let is_in_place =
                    !mapped.is_shared && !state.needs_plan(volume, block, mapped.data, part).ok()?;
                is_in_place.then_some(mapped.data)?
            } else {
                let [Piece { data, .. }] = state.pieces(mapped.data, &part).ok()?[..] else { return None };
                data?
            };

            let is_contiguous = data.checked_sub(*target.get_or_insert(data)) == Some(block - first);
            if !is_contiguous || state.lost.blocks.contains(&mapped.data) {
                return None;
            }
        }

        let blocks = first..bytes.end.div_ceil(self.chunk_bytes);
        if is_write && state.has_logged(volume, blocks.clone()) {
            return None;
        }
        if needs_commit && !state.are_committed(volume, blocks) {
            return None;
        }

        let target = target?;
        in_flight_counts.begin(state.phase);
        Some((target * self.chunk_bytes + bytes.start % self.chunk_bytes, state.phase))
    }

    /// Looks up these bytes of one block. If they can be read or written in place, also counts a request as in flight and returns its phase.
    pub(crate) fn locate(
        &self,
        volume: u32,
        block: u64,
        bytes: Range<u64>,
        is_write: bool,
        in_flight_counts: &InFlightCounts,
    ) -> StepResult<BlockLookup> {
        let state = self.read();
        if state.lost.has_lost_batch {
            return Err(WaitReason::Failed(IoErrorKind::Medium));
        }

        Ok(match state.find(volume, block)? {
            Some(mapped) if state.lost.blocks.contains(&mapped.data) => BlockLookup::Lost,
            Some(mapped) if !is_write => {
                let pieces = state.pieces(mapped.data, &bytes)?;
                for _ in pieces.iter().filter(|piece| piece.data.is_some()) {
                    in_flight_counts.begin(state.phase);
                }
                BlockLookup::Pieces(pieces, state.phase)
            }
            Some(_) if state.has_logged(volume, block..block + 1) => BlockLookup::Logged,
            Some(mapped) if mapped.is_shared => BlockLookup::Shared,
            Some(mapped) if state.needs_plan(volume, block, mapped.data, bytes)? => BlockLookup::Partial,
            Some(mapped) => {
                BlockLookup::At(mapped.data * self.chunk_bytes, in_flight_counts.begin(state.phase))
            }
            None => BlockLookup::Unmapped,
        })
    }

    /// Runs a step that may take a free data block. If there is none, checks whether the devices have grown, and tries once more.
    pub(crate) fn allocate<T>(&self, step: impl Fn(&mut PoolState) -> StepResult<T>) -> StepResult<T> {
        let mut is_retry = false;
        loop {
            let mut state = self.write();

            // Full metadata would refuse only the mapping, which cannot look for new space.
            let is_full = state.read_only == Some(ReadOnlyCause::Full);
            match if is_full && !is_retry { Err(WaitReason::Wakeup) } else { step(&mut state) } {
                Err(WaitReason::Wakeup | WaitReason::Failed(IoErrorKind::NoSpace)) if !is_retry => {}
                result => return result,
            }

            // The devices may have grown. Release the lock first, because the size update takes it again.
            drop(state);
            self.apply_size_update()?;
            is_retry = true;
        }
    }

    /// Caches a metadata block that was read when the pool was at `generation`.
    pub(crate) fn load(
        &self,
        at: u64,
        kind: BlockKind,
        bytes: Arc<BlockBytes>,
        generation: u64,
    ) -> Result<(), IoError> {
        let mut state = self.write();
        if state.generation != generation {
            // A commit has happened since, so the block may have been reused.
            return Ok(());
        }

        state.blocks.load(at, kind, bytes).map_err(|corruption| {
            state.read_only = Some(ReadOnlyCause::Corrupt(corruption));
            IoErrorKind::Medium.into()
        })
    }

    /// Ends the commit in progress, and wakes the threads that wait for it.
    pub(crate) fn end_commit(&self, result: Result<(), IoError>) {
        let discards = self.options.discard_passdown && self.data.features().discard;

        self.write().end_commit(result, discards);
        self.notify_all_waiters();
    }
}

impl ResizeWatcher for Pool {
    /// Wakes the writes that are waiting for space. They grow the pool when they retry.
    fn resized(&self, _: Geometry) {
        self.notify_all_waiters();
    }
}
