//! What a pool did during one interval.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base::SharedSort;
use pool_catalog::api::{PoolActivity, VolumeActivity};
use runtime::state;
use serde::{Deserialize, Serialize};

/// A frame keeps this many of the busiest volumes. It exceeds a pool's limit, because volumes come and go during an interval.
const VOLUMES_MAX: usize = 2 * pool_catalog::VOLUMES_MAX;

/// A resolution, and how much history has it.
#[derive(Clone, Copy)]
pub struct Tier {
    pub step_s: u64,
    pub span_s: u64,
}

/// From fine to coarse. Each step is a multiple of the previous one.
pub const TIERS: [Tier; 3] = [
    Tier { step_s: 30, span_s: 3600 },
    Tier { step_s: 600, span_s: 86_400 },
    Tier { step_s: 3600, span_s: 7 * 86_400 },
];

impl Tier {
    pub fn key(self, at_s: u64) -> FrameKey {
        FrameKey { step_s: self.step_s, start_s: at_s - at_s % self.step_s }
    }

    pub fn frames_max(self) -> usize {
        (self.span_s / self.step_s) as usize + 2
    }
}

/// An interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FrameKey {
    pub step_s: u64,
    pub start_s: u64,
}

impl FrameKey {
    pub fn end_s(self) -> u64 {
        self.start_s.saturating_add(self.step_s)
    }

    /// Whether the interval belongs to a tier, and lies within its span.
    pub fn is_retained(self, now_s: u64) -> bool {
        TIERS.iter().any(|tier| tier.key(self.start_s) == self && now_s.abs_diff(self.end_s()) <= tier.span_s)
    }
}

/// The bytes, the commands and their total nanoseconds, each first for reads and then for writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoCounters(pub [u64; 6]);

impl IoCounters {
    fn of(VolumeActivity { reads, writes, bytes, read_bytes, .. }: &VolumeActivity) -> IoCounters {
        let write_bytes = bytes.saturating_sub(*read_bytes);
        IoCounters([
            *read_bytes,
            write_bytes,
            reads.count,
            writes.count,
            reads.nanoseconds,
            writes.nanoseconds,
        ])
    }

    /// A counter that has decreased was reset, because its volume was mapped again.
    fn since(self, before: IoCounters) -> IoCounters {
        let was_reset = self.0.iter().zip(before.0).any(|(now, before)| *now < before);
        if was_reset {
            self
        } else {
            IoCounters(std::array::from_fn(|index| self.0[index] - before.0[index]))
        }
    }

    fn add(&mut self, other: IoCounters) {
        for (sum, value) in self.0.iter_mut().zip(other.0) {
            *sum = sum.saturating_add(value);
        }
    }
}

/// The part of a frame that concerns the whole pool.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PoolTotals {
    /// Distinguishes the pool from a deleted one with the same name.
    pub uuid: String,
    /// How much of the interval was observed. Of two frames for one interval, the one that covers more is kept.
    pub covered_ms: u64,
    pub used_bytes: u64,
    pub size_bytes: u64,
    pub io: IoCounters,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Frame {
    pub pool: PoolTotals,
    /// By WWN, which a rename does not change. Idle volumes are omitted.
    pub volumes: BTreeMap<String, IoCounters>,
}

impl state::Stored for Frame {
    const VERSION: u32 = 1;
}

impl Frame {
    /// Adds the I/O between two readings of a pool's counters.
    pub fn add_activity(&mut self, before: &PoolActivity, now: &PoolActivity) {
        let before: BTreeMap<&String, IoCounters> =
            before.volumes.values().map(|volume| (&volume.wwn, IoCounters::of(volume))).collect();

        for volume in now.volumes.values() {
            let io = IoCounters::of(volume).since(before.get(&volume.wwn).copied().unwrap_or_default());
            if io != IoCounters::default() {
                self.pool.io.add(io);
                self.volumes.entry(volume.wwn.clone()).or_default().add(io);
            }
        }
    }

    /// Extends the frame with a later one.
    pub fn append(&mut self, later: Frame) {
        let mut io = self.pool.io;
        io.add(later.pool.io);
        let covered_ms = self.pool.covered_ms.saturating_add(later.pool.covered_ms);
        self.pool = PoolTotals { covered_ms, io, ..later.pool };

        for (wwn, io) in later.volumes {
            self.volumes.entry(wwn).or_default().add(io);
        }

        if self.volumes.len() > VOLUMES_MAX {
            let mut volumes = Vec::from_iter(std::mem::take(&mut self.volumes));
            volumes.shared_sort_by_key(|(_, IoCounters([_, _, reads, writes, ..]))| {
                Reverse(reads.saturating_add(*writes))
            });
            self.volumes = volumes.into_iter().take(VOLUMES_MAX).collect();
        }
    }
}
