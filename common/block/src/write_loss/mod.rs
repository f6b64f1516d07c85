//! Tracks data that a device accepted but failed to write to stable storage.
//!
//! The kernel reports a failed writeback only once per open file, to the first caller, and does not retry the write. If several
//! flushes and FUA writes run concurrently, only one of them fails. The next flush then succeeds, although the data is lost.
//! [`WriteLossTracker`] remembers the failure. For all channels of a device and for any error, it guarantees:
//!
//! * A flush or FUA write fails if a loss was detected while it was in flight.
//! * Flushes fail until all lost data has been rewritten or discarded.
//!
//! The kernel does not report what was lost either, so everything written since the last successful flush counts as lost. If
//! there were few writes, they are tracked individually ([`unflushed`]). Otherwise the loss spans from the lowest to the highest byte
//! written. If every write is FUA, there are no unflushed writes, and each writer receives its own error.
//!
//! ```text
//!   write ─▶ device ─▶ record as unflushed ─▶ epoch unchanged? ─ yes ─▶ complete       no ─▶ the write may have been lost
//!   flush ─▶ device ─▶ writeback error? ─▶ epoch unchanged, nothing lost? ─ yes ─▶ earlier writes are durable
//! ```
//!
//! A write records itself as unflushed before it reads the loss epoch. The code that handles a loss increments the epoch before it
//! reads those records. At least one of the two therefore sees the other's update, provided that all of these accesses are
//! sequentially consistent.

mod guard;
mod ranges;
#[cfg(test)]
mod tests;
mod unflushed;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard};

pub use guard::WritebackErrorCheck;
use ranges::ByteRangeSet;
use unflushed::UnflushedLog;

use crate::{IoError, IoErrorKind};

/// Tracks a device's unflushed and lost writes across all of its channels.
#[derive(Debug, Default)]
pub struct WriteLossTracker {
    /// The loss epoch, which is the number of losses detected so far.
    epoch: AtomicU64,
    /// A counter whose parity selects the log in `unflushed` that records new writes. A flush increments the counter, and then
    /// makes the writes in the previous log durable.
    flush_generation: AtomicU64,
    unflushed: [UnflushedLog; 2],
    /// Whether any data is lost. If so, each write checks whether it replaces lost data.
    has_lost_data: AtomicBool,
    state: Mutex<LossState>,
}

#[derive(Debug, Default)]
struct LossState {
    lost_ranges: ByteRangeSet,
    error: Option<IoError>,
    /// Whether the flush that incremented `flush_generation` is in flight.
    flushing: bool,
}

/// The state at the start of a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FlushStart {
    epoch: u64,
    /// Whether no lost data was pending when the flush started.
    clean: bool,
    /// Whether this flush incremented `flush_generation`.
    advanced_generation: bool,
}

impl FlushStart {
    fn token(self) -> u64 {
        self.epoch << 2 | u64::from(self.clean) << 1 | u64::from(self.advanced_generation)
    }

    fn of(token: u64) -> Self {
        FlushStart { epoch: token >> 2, clean: token & 2 != 0, advanced_generation: token & 1 != 0 }
    }
}

impl WriteLossTracker {
    /// Returns the error with which flushes fail, if lost data has not been rewritten yet.
    pub fn pending(&self) -> Option<IoError> {
        let state = self.lock();
        state.error.filter(|_| !state.lost_ranges.is_empty())
    }

    /// Acknowledges the loss and accepts the current data, so that flushes succeed again.
    pub fn accept(&self) {
        let mut state = self.lock();
        state.lost_ranges = ByteRangeSet::default();
        self.has_lost_data.store(false, SeqCst);
    }

    /// Whether there has been no write without FUA since the last flush.
    pub fn is_flushed(&self) -> bool {
        self.unflushed.iter().all(UnflushedLog::is_empty)
    }

    /// Performs a flush that does not go through a channel. For `writeback_error`, see [`WriteLossTracker::guard`].
    pub fn flush(
        &self,
        flush: impl FnOnce() -> Result<(), IoError>,
        writeback_error: impl FnOnce() -> Option<IoError>,
    ) -> Result<(), IoError> {
        let flush_start = self.on_flush_submitted();
        let result = flush();
        self.on_flush_completed(flush_start, result, writeback_error)
    }

    fn lock(&self) -> MutexGuard<'_, LossState> {
        base::lock(&self.state)
    }

    fn epoch(&self) -> u64 {
        self.epoch.load(SeqCst)
    }

    /// Records that a write that started at `epoch` has reached the device's cache.
    fn record_write(&self, epoch: u64, offset: u64, len: u64) {
        self.unflushed[(self.flush_generation.load(SeqCst) & 1) as usize].record(offset, len);
        if self.epoch() != epoch || self.has_lost_data.load(SeqCst) {
            self.record_overwrite(epoch, offset, len, true);
        }
    }

    /// Records a discard, after which the range's old data no longer matters.
    fn record_discard(&self, epoch: u64, offset: u64, len: u64) {
        if self.has_lost_data.load(SeqCst) {
            self.record_overwrite(epoch, offset, len, false);
        }
    }

    /// Records that a range was overwritten or discarded. If a loss was detected while a write was in flight, that write counts
    /// as lost too.
    #[cold]
    fn record_overwrite(&self, epoch: u64, offset: u64, len: u64, unflushed: bool) {
        let mut state = self.lock();
        if self.epoch() == epoch {
            state.lost_ranges.remove(offset, len);
        } else if unflushed {
            state.lost_ranges.add(offset, len);
        }

        self.has_lost_data.store(!state.lost_ranges.is_empty(), SeqCst);
    }

    /// Handles the completion of a FUA write. `writeback_error` checks whether a writeback has failed.
    fn on_fua_completed(
        &self,
        epoch: u64,
        (offset, len): (u64, u64),
        result: Result<(), IoError>,
        writeback_error: impl FnOnce() -> Option<IoError>,
    ) -> Result<(), IoError> {
        let mut state = self.lock();
        self.record_writeback_error(&mut state, writeback_error());
        result?;

        if self.epoch() != epoch {
            return Err(state.loss_error());
        }

        state.lost_ranges.remove(offset, len);
        self.has_lost_data.store(!state.lost_ranges.is_empty(), SeqCst);
        Ok(())
    }

    fn on_flush_submitted(&self) -> FlushStart {
        let mut state = self.lock();
        let advanced_generation = !std::mem::replace(&mut state.flushing, true);
        if advanced_generation {
            self.flush_generation.fetch_add(1, SeqCst);
        }

        FlushStart { epoch: self.epoch(), clean: state.lost_ranges.is_empty(), advanced_generation }
    }

    fn on_flush_completed(
        &self,
        flush_start: FlushStart,
        result: Result<(), IoError>,
        writeback_error: impl FnOnce() -> Option<IoError>,
    ) -> Result<(), IoError> {
        let mut state = self.lock();
        if flush_start.advanced_generation {
            state.flushing = false;
        }

        self.record_writeback_error(&mut state, writeback_error());
        result?;

        if self.epoch() != flush_start.epoch {
            return Err(state.loss_error());
        }

        if flush_start.advanced_generation {
            self.unflushed[(self.flush_generation.load(SeqCst) & 1 ^ 1) as usize].clear();
        }

        if flush_start.clean { Ok(()) } else { Err(state.loss_error()) }
    }

    /// Abandons a flush whose result will never be known.
    fn on_flush_abandoned(&self) {
        self.lock().flushing = false;
    }

    /// If `writeback_error` reports a writeback error, marks all unflushed writes as lost.
    fn record_writeback_error(&self, state: &mut LossState, writeback_error: Option<IoError>) {
        let Some(error) = writeback_error else { return };
        self.epoch.fetch_add(1, SeqCst);

        for unflushed in &self.unflushed {
            unflushed.for_each(|offset, len| state.lost_ranges.add(offset, len));
            unflushed.clear();
        }

        self.has_lost_data.store(!state.lost_ranges.is_empty(), SeqCst);
        state.error = Some(IoError { offset: None, ..error });
    }
}

impl LossState {
    fn loss_error(&self) -> IoError {
        self.error.unwrap_or(IoError::new(IoErrorKind::Medium))
    }
}
