//! Peer writes that a local write supersedes, so that they are never performed here.
//!
//! The peer's application considers such a write complete, but the peer's flushes do not cover it, because a rejected write is
//! removed from its epoch. The write is therefore acknowledged only once the superseding write is durable on this disk. This cannot
//! deadlock, because the superseding write has already been submitted to the disk.

use block::{IoError, Request};
use replicator_wire::MetaPacket;

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};

impl ReplicatedVolume {
    /// Flushes the superseding writes. Returns whether there was progress.
    pub(super) fn flush_superseding_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let is_at_disk = |key| matches!(self.operations.get(key), Some(VolumeOperation::Write(write)) if write.is_at_disk());
        if !self.superseded.prepare_flush(is_at_disk) {
            return false;
        }
        let key = self.operations.insert(VolumeOperation::SupersedingFlush);
        self.superseded.flush_started(key);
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
        self.operations.try_remove(key);
        if result.is_err() {
            self.fail_disk(env);
        }
        let Some(covered) = self.superseded.flush_completed(key) else { return };
        for peer_write in covered {
            self.reject_peer_write(env, peer_write, MetaPacket::Superseded);
        }
        // This may have finished an epoch that has no other writes.
        self.start_peer_writes(env);
    }
}
