//! Resumes the requests that were queued behind a displaced write (see [`super::parts::DisplacedWrites`]).

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::range_locks::RangeLockKind;

impl ReplicatedVolume {
    /// Resumes requests that were queued behind a write that is no longer displaced. Returns whether there were any.
    pub(super) fn advance_displaced(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let Some(behind) = self.displaced.take_unblocked() else { return false };
        let made_progress = !behind.is_empty();
        for key in behind {
            match self.operations.get(key) {
                Some(VolumeOperation::Write(_)) => self.begin_write(env, key),
                Some(VolumeOperation::Read(read)) => {
                    let sectors = read.sectors();
                    if self.lock_range_or_queue(key, sectors, RangeLockKind::Read) {
                        self.start_read(env, key);
                    }
                }
                _ => {}
            }
        }
        made_progress
    }
}
