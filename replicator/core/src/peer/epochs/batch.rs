//! Limits for batched epochs.
//!
//! Under protocol C, an application's flush waits for the peer. The peer's disk may therefore reorder writes between flushes, as the
//! local disk does, and an epoch can stay open after its writes have completed. The limits bound how much the peer has to write back
//! at the next flush or failover.

use std::time::Duration;

use base::Mono;

use super::WriteEpoch;

/// An epoch closes if none of its writes has completed for this long.
const IDLE_TIMEOUT: Duration = Duration::from_millis(20);
const AGE_MAX: Duration = Duration::from_secs(1);
/// An epoch's size limit doubles if the peer flushes it in half of this time, and halves if the peer takes twice as long.
const FLUSH_TIME_TARGET: Duration = Duration::from_millis(250);
const COST_MIN: u64 = 64;
const DOUBLINGS_MAX: u32 = 8;

/// Estimates the work of flushing writes. The unit is one small write.
pub(crate) fn flush_cost(writes: u32, bytes: u64) -> u64 {
    u64::from(writes) + bytes / (64 << 10)
}

#[derive(Debug, Default)]
pub(crate) struct EpochBatch {
    /// When the first and the latest write of the open epoch completed.
    completions: Option<(Mono, Mono)>,
    doublings: u32,
    /// A full epoch that the peer is flushing, and when it was closed.
    timed: Option<(WriteEpoch, Mono)>,
}

impl EpochBatch {
    /// Records a completed write of the open epoch. Returns false if the epoch is full.
    pub fn extend(&mut self, epoch: WriteEpoch, cost: u64, now: Mono) -> bool {
        let (first, latest) = self.completions.get_or_insert((now, now));
        *latest = now;

        let is_full = cost >= COST_MIN << self.doublings || now >= *first + AGE_MAX;
        if is_full {
            self.timed.get_or_insert((epoch, now));
        }
        !is_full
    }

    /// When the open epoch must be closed.
    pub fn deadline(&self) -> Option<Mono> {
        self.completions.map(|(_, latest)| latest + IDLE_TIMEOUT)
    }

    pub fn closed(&mut self) {
        self.completions = None;
    }

    /// Records that all epochs before `oldest` are durable on the peer.
    pub fn adapt(&mut self, oldest: WriteEpoch, now: Mono) {
        match self.timed.take_if(|(epoch, _)| *epoch < oldest).map(|(_, closed_at)| now.since(closed_at)) {
            Some(time) if time < FLUSH_TIME_TARGET / 2 => {
                self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
            }
            Some(time) if time > FLUSH_TIME_TARGET * 2 => self.doublings = self.doublings.saturating_sub(1),
            _ => {}
        }
    }
}
