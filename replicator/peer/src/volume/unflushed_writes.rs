//! Unflushed writes. A completed write can still be lost if one node loses power, so its extents stay in the activity log.
//!
//! A write is durable on the local disk after a flush, and on the peer's disk once its epoch's barrier is acknowledged. The local disk
//! is flushed on request, when writes are waiting for activity log slots, and when the list of unflushed writes grows long.

use block::{IoError, Request};

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::link::LinkState;

impl ReplicatedVolume {
    /// Removes durable writes, and flushes if something is waiting. Returns whether there was progress.
    pub(super) fn advance_unflushed_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut made_progress = false;
        while let Some(blocks) = self.unflushed.pop_durable(env.link.as_ref()) {
            if let Some(disk) = &mut self.disk {
                disk.metadata.end_write(&blocks);
                made_progress = true;
            }
        }
        if let Some(flush) = self.unflushed.begin_flush(self.waiters.has_log_waiters(), self.has_disk()) {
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
