//! Peer writes that a local write supersedes, so that they are never performed here.
//!
//! The peer's application considers such a write complete, and its flushes cover only the writes that the peer counts. The write
//! is therefore acknowledged only once the superseding write is durable on this disk. This cannot deadlock, because that write
//! has already been submitted to the disk.

use block::{IoError, Request};
use replicator_wire::MetaPacket;

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};

#[derive(Debug)]
struct SupersededWrite {
    /// The peer's write. `own` is the local write that covers it.
    peers: usize,
    own: usize,
}

/// Superseded peer writes that have not been acknowledged yet.
#[derive(Debug, Default)]
pub(super) struct SupersededWrites {
    waiting: Vec<SupersededWrite>,
    /// The peer writes that the flush in flight covers. `flush` is its key.
    flushed: Vec<usize>,
    flush: Option<usize>,
}

impl ReplicatedVolume {
    /// Records that a local write supersedes a peer write.
    pub(super) fn replace(&mut self, peers: usize, own: usize) {
        self.replaced.waiting.push(SupersededWrite { peers, own });
    }

    /// Flushes the superseding writes. Returns whether there was progress.
    pub(super) fn flush_superseding_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.replaced.waiting.is_empty() || self.replaced.flush.is_some() {
            return false;
        }
        let works = &self.works;
        let is_written = |pair: &SupersededWrite| !matches!(works.get(pair.own), Some(VolumeOperation::Write(write)) if write.is_on_its_way());
        let (written, waiting) = std::mem::take(&mut self.replaced.waiting).into_iter().partition(is_written);
        self.replaced.waiting = waiting;
        let written: Vec<SupersededWrite> = written;
        if written.is_empty() {
            return false;
        }
        self.replaced.flushed = written.iter().map(|pair| pair.peers).collect();
        let key = self.works.insert(VolumeOperation::ReplacedFlush);
        self.replaced.flush = Some(key);
        if self.has_disk() {
            self.submit_disk_request(env, key, Request::flush());
        } else {
            self.handle_superseding_flush(env, key, Ok(()));
        }
        true
    }

    pub(super) fn handle_superseding_flush(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        self.works.try_remove(key);
        if result.is_err() {
            self.fail_disk(env);
        }
        if self.replaced.flush != Some(key) {
            return;
        }
        self.replaced.flush = None;
        for peers in std::mem::take(&mut self.replaced.flushed) {
            self.reject_peer_write(env, peers, MetaPacket::Superseded);
        }
        // This may have finished an epoch that has no other writes.
        self.start_peer_writes(env);
    }

    /// Drops the pending acknowledgements after a disconnect.
    pub(super) fn drop_superseded_acks(&mut self) {
        self.replaced = SupersededWrites::default();
    }
}
