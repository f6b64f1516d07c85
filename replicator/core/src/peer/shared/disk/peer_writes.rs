//! Tracks the peer's writes, which a flush on this node must cover on both disks.

#[derive(Debug, Default)]
pub struct SharedFlushes {
    /// The number of the peer's writes that have completed here, over all connections.
    peer_writes: u64,
    durable_here: u64,
    durable_on_peer: u64,
}

impl SharedFlushes {
    pub fn record_peer_write(&mut self, volatile_cache: bool) {
        self.peer_writes += 1;
        if !volatile_cache {
            self.durable_here = self.peer_writes;
        }
    }

    pub fn peer_writes(&self) -> u64 {
        self.peer_writes
    }

    pub fn record_local_flush(&mut self, covers: u64) {
        self.durable_here = self.durable_here.max(covers);
    }

    pub fn has_volatile_peer_writes(&self) -> bool {
        self.durable_here < self.peer_writes
    }

    pub fn record_peer_flush(&mut self, covers: u64) {
        self.durable_on_peer = self.durable_on_peer.max(covers);
    }

    /// Whether the peer's disk could still lose some of the peer's own writes.
    pub fn needs_peer_flush(&self) -> bool {
        self.durable_on_peer < self.peer_writes
    }
}
