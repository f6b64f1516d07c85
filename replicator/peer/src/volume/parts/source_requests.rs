//! Accounts for the peer's resync and verify requests, and limits the data that is read for them. Each request is identified by its
//! key in the volume's operation table.

use std::collections::{BTreeMap, VecDeque};

use replicator_wire::Extent;

use super::resync_pacing::CompetingIo;

/// Maximum number of outstanding requests from the peer. Beyond it, the peer's packets are not read.
const SOURCE_REQUESTS_MAX: usize = 20_000;
/// The limit on data that was read for the peer and not yet acknowledged, while the device is idle.
const IDLE_BYTES_MAX: u64 = 32 << 20;
/// The same limit during application I/O. The peer does the flow control, but it cannot see application reads on this node.
const BUSY_BYTES_MAX: u64 = 1 << 20;

/// All outstanding block requests from the peer.
#[derive(Debug, Default)]
pub struct SourceRequests {
    count: usize,
    bytes: u64,
    /// Requests that hold their range but are waiting for buffer credit.
    waiting: VecDeque<usize>,
    /// Started requests, by first sector. They never overlap.
    started: BTreeMap<u64, usize>,
    /// Requests whose data is durable on the peer.
    acked: Vec<usize>,
    /// A write has failed on this disk during the resync. It may have changed the peer's blocks after the peer computed their digest.
    has_stale_digests: bool,
}

impl SourceRequests {
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Whether the peer has too many outstanding requests.
    pub fn is_full(&self) -> bool {
        self.count > SOURCE_REQUESTS_MAX
    }

    /// Counts a request that has arrived.
    pub fn add(&mut self) {
        self.count += 1;
    }

    /// Whether a read of `bytes` may start. One read is always allowed.
    pub fn has_credit(&self, bytes: u64, competing: CompetingIo) -> bool {
        let bytes_max = if competing == CompetingIo::None { IDLE_BYTES_MAX } else { BUSY_BYTES_MAX };
        self.bytes == 0 || self.bytes + bytes <= bytes_max
    }

    /// Starts a request, or queues it and returns false if there is no buffer credit.
    pub fn start_or_queue(&mut self, key: usize, extent: Extent, competing: CompetingIo) -> bool {
        let bytes = u64::from(extent.bytes());
        if !self.has_credit(bytes, competing) {
            self.waiting.push_back(key);
            return false;
        }
        self.bytes += bytes;
        self.started.insert(extent.sector().get(), key);
        true
    }

    /// Accounts for a request that has finished or was dropped.
    pub fn remove(&mut self, extent: Extent, was_started: bool) {
        self.count -= 1;
        if was_started {
            self.bytes -= u64::from(extent.bytes());
            self.started.remove(&extent.sector().get());
        }
    }

    pub fn first_waiting(&self) -> Option<usize> {
        self.waiting.front().copied()
    }

    pub fn pop_waiting(&mut self) {
        self.waiting.pop_front();
    }

    pub fn clear_waiting(&mut self) {
        self.waiting.clear();
    }

    /// Finds the started request that begins at the same sector as `reply`.
    pub fn find(&self, reply: Extent) -> Option<usize> {
        self.started.get(&reply.sector().get()).copied()
    }

    /// Queues a request whose bits can be cleared.
    pub fn acknowledge(&mut self, key: usize) {
        self.acked.push(key);
    }

    pub fn is_acknowledged(&self, key: usize) -> bool {
        self.acked.contains(&key)
    }

    pub fn take_acknowledged(&mut self) -> Vec<usize> {
        std::mem::take(&mut self.acked)
    }

    pub fn set_stale_digests(&mut self, are_stale: bool) {
        self.has_stale_digests = are_stale;
    }

    pub fn has_stale_digests(&self) -> bool {
        self.has_stale_digests
    }

    /// Empties the queues. Each request still counts until it is removed.
    pub fn stop(&mut self) {
        self.waiting.clear();
        self.acked.clear();
    }
}
