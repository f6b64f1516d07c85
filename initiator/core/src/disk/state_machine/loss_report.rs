//! Remembers that acknowledged writes may have been lost, until a flush has failed because of it.

use crate::disk::api::DiskAction;

#[derive(Debug, Default)]
pub(super) struct LossReport {
    is_pending: bool,
    /// The index of the newest retained write at the latest loss.
    newest_write: u64,
}

impl LossReport {
    /// Whether the next flush must fail.
    pub(super) fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Records a loss among the writes up to `newest_write`. Returns the action that tells the engine, unless the engine has just
    /// been told about the same writes.
    pub(super) fn record(&mut self, newest_write: u64) -> Option<DiskAction> {
        let has_newer_writes = std::mem::replace(&mut self.newest_write, newest_write) != newest_write;
        let was_pending = std::mem::replace(&mut self.is_pending, true);
        (!was_pending || has_newer_writes).then_some(DiskAction::WritesLost)
    }

    /// Records that the user knows of the loss.
    pub(super) fn clear(&mut self) {
        self.is_pending = false;
    }
}
