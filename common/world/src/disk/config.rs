//! The configuration and faults of a [`super::FaultDevice`].

use std::ops::Range;
use std::time::Duration;

use block::{Geometry, IoErrorKind, Op};

/// Controls when requests complete.
#[derive(Clone, Copy, Debug)]
pub enum Timing {
    /// Inside `submit`, like [`block::MemoryDevice`]. The completion still waits in the thread's queue.
    Immediate,
    /// After a random time, so that requests are reordered.
    Timed(Latency),
    /// When a test releases them, in any order.
    Manual,
}

/// How long a request takes.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// The minimum latency.
    pub min: Duration,
    /// The maximum normal latency. Latencies are uniformly distributed between `min` and `max`.
    pub max: Duration,
    /// One in this many requests is slow. 0 disables slow requests.
    pub slow_one_in: u32,
    /// The additional latency of a slow request.
    pub slow_extra: Duration,
}

impl Default for Latency {
    fn default() -> Self {
        Latency {
            min: Duration::from_micros(20),
            max: Duration::from_micros(400),
            slow_one_in: 100,
            slow_extra: Duration::from_millis(30),
        }
    }
}

/// The granularity at which a crash may tear writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TearGranularity {
    /// Each write is atomic.
    Never,
    /// Each physical block of a write is atomic.
    Physical,
    /// Only each logical block is atomic, as on a disk that violates its physical block guarantee.
    Logical,
}

/// Which unflushed writes survive a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashPolicy {
    /// None of them.
    LoseAll,
    /// All of them, including those still in flight.
    KeepAll,
    /// Writes survive in their original order, up to a random point. The last surviving write may be torn.
    InOrder(TearGranularity),
    /// A random subset, regardless of order.
    AnyOrder(TearGranularity),
    /// A random choice among the other policies, with this tearing.
    Any(TearGranularity),
}

/// The effect of a discard on the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiscardEffect {
    /// The range reads as zeroes.
    Zeroes,
    /// The data is unchanged.
    Unchanged,
    /// A random choice between the two for each physical block.
    Either,
}

/// The properties of a simulated disk.
#[derive(Clone, Copy, Debug)]
pub struct FaultConfig {
    /// The size and block sizes.
    pub geometry: Geometry,
    /// The seed for all of the disk's random choices.
    pub seed: u64,
    /// When requests complete.
    pub timing: Timing,
    /// Completed writes are volatile until a flush.
    pub volatile_cache: bool,
    /// Which unflushed writes survive a crash.
    pub crash: CrashPolicy,
    /// The probability in percent that part of a write is visible before it completes.
    pub early_visibility_percent: u8,
    /// What a discard does.
    pub discard: DiscardEffect,
    /// Whether the data of a failed flush disappears immediately instead of at the next crash, as when a page cache evicts pages
    /// under pressure. A read may then see the loss before anyone has seen the error.
    pub evict_after_flush_error: bool,
}

impl FaultConfig {
    /// A disk for unit tests. It completes requests immediately and in order, and a crash empties its volatile cache.
    pub fn reliable(size_bytes: u64, block_bytes: u32) -> Self {
        FaultConfig {
            geometry: Geometry {
                size_bytes,
                logical_block_bytes: block_bytes,
                physical_block_bytes: block_bytes.max(4096),
                optimal_io_bytes: 0,
                discard_granularity_bytes: block_bytes.max(4096),
            },
            seed: 0,
            timing: Timing::Immediate,
            volatile_cache: true,
            crash: CrashPolicy::LoseAll,
            early_visibility_percent: 0,
            discard: DiscardEffect::Zeroes,
            evict_after_flush_error: false,
        }
    }

    /// A disk for simulations, which shows every behaviour that is permitted for a real disk.
    pub fn harsh(size_bytes: u64, block_bytes: u32, seed: u64) -> Self {
        FaultConfig {
            seed,
            timing: Timing::Timed(Latency::default()),
            crash: CrashPolicy::Any(TearGranularity::Physical),
            early_visibility_percent: 25,
            discard: DiscardEffect::Either,
            ..FaultConfig::reliable(size_bytes, block_bytes)
        }
    }
}

/// The requests that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultScope {
    /// Reads and maps.
    Reads,
    /// Writes, discards and zeroing.
    Writes,
    /// Flushes, and the flush that is part of a FUA write. If a FUA write's flush fails, its data is in doubt, as after any failed
    /// flush.
    Flushes,
    /// Like `Flushes`, but with the semantics of the kernel's page cache: the error is reported once, to any one of the
    /// concurrent flushes and FUA writes.
    WriteBack,
    /// All requests.
    All,
}

/// What happens to a request that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultEffect {
    /// The request fails with this kind of error. A write may have been executed up to the faulty offset.
    Fail(IoErrorKind),
    /// The request waits until the fault is cleared.
    Stall,
    /// The request takes this much longer.
    Delay(Duration),
    /// The request is acknowledged but not executed: a write is lost, a read returns stale data (zeroes), and a flush does
    /// nothing.
    SilentDrop,
    /// The request's data is silently corrupted, by one bit in each logical block within the range.
    Corrupt,
}

/// A fault that can be injected into the disk.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The affected requests.
    pub on: FaultScope,
    /// The affected byte range. A flush is affected regardless of the range.
    pub range: Range<u64>,
    /// The number of affected requests. `None` means all, until the fault is cleared.
    pub times: Option<u32>,
    /// The effect on those requests.
    pub effect: FaultEffect,
}

impl Fault {
    /// Creates a persistent fault that affects the whole device.
    pub fn whole_device(on: FaultScope, effect: FaultEffect) -> Self {
        Fault { on, range: 0..u64::MAX, times: None, effect }
    }

    /// Limits the fault to `n` requests.
    pub fn times(self, n: u32) -> Self {
        Fault { times: Some(n), ..self }
    }

    /// Limits the fault to a byte range.
    pub fn within(self, range: Range<u64>) -> Self {
        Fault { range, ..self }
    }

    /// Whether the fault affects a request.
    pub(super) fn affects(&self, op: Op, offset: u64, len: u64) -> bool {
        let overlaps = offset < self.range.end && self.range.start < offset.saturating_add(len);
        match self.on {
            FaultScope::Reads => matches!(op, Op::Read | Op::Map) && overlaps,
            FaultScope::Writes => {
                matches!(op, Op::Write { .. } | Op::Discard | Op::WriteZeroes { .. }) && overlaps
            }
            FaultScope::Flushes | FaultScope::WriteBack => {
                matches!(op, Op::Flush) || (matches!(op, Op::Write { fua: true }) && overlaps)
            }
            FaultScope::All => matches!(op, Op::Flush) || overlaps,
        }
    }
}

/// Identifies an injected fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FaultId(pub(super) u64);

/// Identifies a request in flight on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub(super) u64);

/// A request that is in flight on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldOp {
    /// The request's ID.
    pub id: OpId,
    /// The operation.
    pub op: Op,
    /// The offset of the first byte.
    pub offset: u64,
    /// The length in bytes.
    pub len: u64,
    /// The channel that submitted the request. Channels are numbered from 0 in the order of opening.
    pub channel: u64,
}

/// What happens to requests in flight during a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InFlightPolicy {
    /// Their submitters lose power too, so the requests are dropped without completion.
    Drop,
    /// Their submitters survive, and the requests fail with [`IoErrorKind::Gone`].
    Fail,
}

/// The effect of a crash, in logical blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CrashReport {
    /// The blocks that had an unflushed version.
    pub unflushed: u64,
    /// The unflushed blocks whose newest version was persisted.
    pub persisted: u64,
    /// The unflushed blocks for which an older unflushed version was persisted.
    pub older: u64,
    /// Writes that were in flight.
    pub in_flight: u64,
}
