//! The counters of a mount.

use base::Histogram;

/// Statistics since the file system was mounted.
#[derive(Clone, Debug, Default)]
pub struct NodeStatistics {
    /// The number of metadata blocks read because of cache misses.
    pub blocks_read: u64,
    /// The number of committed transactions.
    pub commits: u64,
    /// The number of checkpoints.
    pub checkpoints: u64,
    /// The number of requests to the lock manager.
    pub requests: u64,
    /// How often a glock was released.
    pub releases: u64,
    /// The number of journals replayed.
    pub replays: u64,
    /// How long operations waited for glocks.
    pub wait_times: Histogram,
    /// The first corruption that did not withdraw the mount.
    pub corruption: Option<String>,
}
