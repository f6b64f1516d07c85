//! Unflushed writes. A completed write can still be lost if one node loses power, so its extents stay in the activity log.
//!
//! A write is durable on the local disk after a flush, and on the peer's disk once its epoch's barrier is acknowledged. The local disk
//! is flushed on request, when the activity log runs short of slots, and when the list of unflushed writes grows long.

use block::{IoError, Request};
use replicator_wire::{Protocol, Role};

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::api::EngineAction;
use crate::link::LinkState;

impl ReplicatedVolume {
    /// Whether epochs may be batched. They are not with two primaries.
    pub(super) fn batches_epochs(&self, env: &VolumeContext<'_, '_>) -> bool {
        let is_suitable = |link: &LinkState| {
            link.parameters.protocol == Protocol::C
                && !link.parameters.two_primaries
                && !link.is_disconnecting
        };
        env.link.as_ref().is_some_and(is_suitable)
            && super::sizes::is_plinth_peer(env)
            && self.state.role == Role::Primary
            && self.has_data()
            && !self.is_frozen()
    }

    /// Removes durable writes, and flushes if something is waiting. Returns whether there was progress.
    pub(super) fn advance_unflushed_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut made_progress = false;
        while let Some(blocks) = self.unflushed.pop_durable(env.link.as_ref()) {
            if let Some(disk) = &mut self.disk {
                disk.metadata.end_write(&blocks);
                made_progress = true;
            }
        }
        let needs_slots = self.waiters.has_log_waiters()
            && (!self.batches_epochs(env)
                || self.disk.as_ref().is_some_and(|disk| disk.metadata.log().is_half_used()));
        if let Some(epoch) = self.unflushed.oldest_epoch()
            && (needs_slots || !self.batches_epochs(env))
            && let Some(link) = env.link.as_mut()
        {
            env.actions.extend(link.sent.record_completion(epoch).map(EngineAction::barrier));
        }
        if self.has_disk()
            && let Some(flush) = self.unflushed.begin_flush(needs_slots, env.link.as_ref())
        {
            let key = self.operations.insert(VolumeOperation::InternalFlush(flush));
            self.submit_disk_request(env, key, Request::flush());
        }
        made_progress
    }

    pub(super) fn handle_internal_flush(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        let Some(VolumeOperation::InternalFlush(flush)) = self.operations.try_remove(key) else { return };
        self.unflushed.end_flush(&flush, result.is_ok());
        if result.is_err() {
            self.fail_disk(env);
        }
    }

    /// Marks the writes that were not durable on the lost peer as out of sync. Returns whether there were any.
    pub(super) fn mark_unflushed_out_of_sync(&mut self, link: &LinkState) -> bool {
        self.disk.as_mut().is_some_and(|disk| self.unflushed.mark_out_of_sync(link, &mut disk.metadata))
    }
}
