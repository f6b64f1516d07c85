//! This node's outstanding resync and verify requests. Each is identified by its key in the volume's operation table.

use std::collections::BTreeMap;

use replicator_wire::Extent;

/// The block requests that were sent to the peer.
#[derive(Debug, Default)]
pub struct BlockRequests {
    /// The sent requests, indexed by their first sector so that replies can be matched to them.
    by_sector: BTreeMap<u64, usize>,
    /// Verify requests for which the peer has sent a digest, and whose blocks this node has not read yet.
    unread: Vec<usize>,
}

impl BlockRequests {
    pub fn insert(&mut self, first_sector: u64, key: usize) {
        self.by_sector.insert(first_sector, key);
    }

    pub fn remove(&mut self, first_sector: u64) {
        self.by_sector.remove(&first_sector);
    }

    /// Finds the request that starts at the same sector as `reply`.
    pub fn find(&self, reply: Extent) -> Option<usize> {
        self.by_sector.get(&reply.sector().get()).copied()
    }

    /// Queues a verify request for its local read.
    pub fn queue_read(&mut self, key: usize) {
        self.unread.push(key);
    }

    pub fn take_unread(&mut self) -> Vec<usize> {
        std::mem::take(&mut self.unread)
    }
}
