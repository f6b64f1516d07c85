//! Tracks whether a resync target can safely abandon its resync. If only the target's daemon crashed, both disks have every
//! completed write. The disks then differ only in writes that never completed.

use replicator_formats::wire::Uuids;

/// What a resync target falls back to if it loses its source.
#[derive(Debug, Default)]
pub struct ResyncFallback {
    /// The host and its disk's cache survived the crash.
    has_host_survived: bool,
    /// The disk has every completed write.
    is_complete: bool,
    /// The generations from before the resync.
    uuids: Option<Uuids>,
}

impl ResyncFallback {
    pub fn record_host_survived(&mut self) {
        self.has_host_survived = true;
    }

    /// Decides whether the coming resync has a fallback. Only the first resync after a crash can have one.
    pub fn evaluate(&mut self, differs_only_by_crash: bool) {
        let is_complete = self.has_host_survived && differs_only_by_crash;
        *self = ResyncFallback { is_complete, ..ResyncFallback::default() };
    }

    /// Saves the generations, because the disk gets different ones during the resync.
    pub fn save_uuids(&mut self, uuids: Option<Uuids>) {
        self.uuids = uuids.filter(|_| self.is_complete);
    }

    /// Drops the fallback, because the source has blocks that this disk lacks or the resync has finished.
    pub fn discard(&mut self) {
        self.is_complete = false;
        self.uuids = None;
    }

    /// Resets the state. Returns whether the disk has every completed write, and the generations to restore.
    pub fn take(&mut self) -> (bool, Option<Uuids>) {
        let ResyncFallback { is_complete, uuids, .. } = std::mem::take(self);
        (is_complete, uuids)
    }
}
