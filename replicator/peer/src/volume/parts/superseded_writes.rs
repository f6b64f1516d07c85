//! Superseded peer writes, which wait until the local writes that cover them are durable.

#[derive(Debug)]
struct SupersededWrite {
    peer_write: usize,
    local_write: usize,
}

/// Superseded peer writes that have not been acknowledged yet.
#[derive(Debug, Default)]
pub struct SupersededWrites {
    waiting: Vec<SupersededWrite>,
    /// The peer writes that the flush in flight covers.
    covered: Vec<usize>,
    /// The key of the flush in flight.
    flush: Option<usize>,
}

impl SupersededWrites {
    /// Records that a local write supersedes a peer write.
    pub fn add(&mut self, peer_write: usize, local_write: usize) {
        self.waiting.push(SupersededWrite { peer_write, local_write });
    }

    /// Selects the peer writes whose local writes have returned from the disk. Returns whether the caller must start a flush.
    pub fn prepare_flush(&mut self, is_at_disk: impl Fn(usize) -> bool) -> bool {
        if self.waiting.is_empty() || self.flush.is_some() {
            return false;
        }
        let written = self.waiting.extract_if(.., |write| !is_at_disk(write.local_write));
        self.covered = written.map(|write| write.peer_write).collect();
        !self.covered.is_empty()
    }

    pub fn flush_started(&mut self, key: usize) {
        self.flush = Some(key);
    }

    /// The peer writes to acknowledge after a flush. `None` if the flush belongs to an earlier connection.
    pub fn flush_completed(&mut self, key: usize) -> Option<Vec<usize>> {
        self.flush.take_if(|flush| *flush == key).map(|_| std::mem::take(&mut self.covered))
    }

    /// Drops the pending acknowledgements.
    pub fn connection_lost(&mut self) {
        *self = SupersededWrites::default();
    }
}
