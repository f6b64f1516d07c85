//! What the scrubber needs from the replica or the pool that has the disk.
use std::ops::Range;

use checksums::WindowSums;
use serde::{Deserialize, Serialize};

/// Which parts of a disk are in use, from some offset on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// The ranges in use, in ascending order. Everything else is written before it is read.
    pub used: Vec<Range<u64>>,
    /// Where this description ends.
    pub end: u64,
    /// About how much of the whole disk is in use.
    pub total_bytes: u64,
}

impl Allocation {
    /// The maximum length of `used`, which keeps a message within one packet.
    pub const RANGES_MAX: usize = 64;

    /// The description of a disk that is fully used.
    pub fn full(from: u64) -> Allocation {
        Allocation { used: Vec::from_iter(Some(from..u64::MAX)), end: u64::MAX, total_bytes: u64::MAX }
    }

    fn bounds(&self, from: u64) -> Vec<u64> {
        [from]
            .into_iter()
            .chain(self.used.iter().flat_map(|range| [range.start, range.end]))
            .chain([self.end])
            .collect()
    }

    /// Whether this is a valid description that starts at `from`.
    pub fn is_valid(&self, from: u64) -> bool {
        from < self.end && self.bounds(from).is_sorted()
    }

    /// The free ranges.
    pub fn unused(&self, from: u64) -> Vec<Range<u64>> {
        self.bounds(from)
            .as_chunks()
            .0
            .iter()
            .map(|[start, end]| *start..*end)
            .filter(|range| !range.is_empty())
            .collect()
    }
}

/// The user of a disk. Its methods may block.
pub trait DiskOwner: Send {
    /// `None` if the disk holds a pool that cannot answer now.
    fn allocation(&self, from: u64) -> Option<Allocation>;

    /// The replica, unless the disk is the only copy.
    fn replica(&self) -> Option<&dyn Replica>;
}

/// The replica that a disk belongs to.
pub trait Replica {
    /// Tries to repair byte ranges from the peer, and waits for that or for `is_stopping`.
    fn repair(&self, ranges: Vec<Range<u64>>, is_stopping: &dyn Fn() -> bool);

    /// The peer's checksums for the window at an offset, if both disks should be identical.
    fn peer_sums(&self, offset: u64) -> Option<WindowSums>;

    /// The size of the part that both disks have.
    fn size_bytes(&self) -> u64;

    /// Whether the peer has checksums that were not recomputed after a loss.
    fn has_trusted_peer(&self) -> bool;

    /// Whether the disk is being rebuilt, after which the replica starts a scrub itself.
    fn defers_scrub(&self) -> bool;

    /// Whether the peer's data may replace this node's when an administrator accepts their differences.
    fn yields_to_peer(&self) -> bool;

    /// Sends the disk's status to the peer now, instead of with the next periodic report.
    fn report_status(&self);

    /// Writes a new stamp to the replica's metadata.
    fn set_stamp(&self, stamp: u64);
}
