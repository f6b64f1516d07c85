//! What a volume knows about its local disk across attaches and detaches.

/// The progress of a detach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DetachStage {
    #[default]
    None,
    /// No new requests go to the disk.
    Draining,
    Flushing,
    Flushed,
    Failed,
}

/// Tracks the disk's requests in flight, the progress of a detach, and whether the next attached disk is outdated.
#[derive(Debug, Default)]
pub struct DiskLifecycle {
    stage: DetachStage,
    /// Disk requests in flight, including those for metadata.
    in_flight: usize,
    /// Data was written while this node was diskless, so the next disk is outdated regardless of its metadata.
    has_missed_writes: bool,
    /// The failed disk held the only copy of the data that applications have seen.
    has_lost_only_copy: bool,
}

impl DiskLifecycle {
    pub fn io_submitted(&mut self) {
        self.in_flight += 1;
    }

    pub fn io_completed(&mut self) {
        self.in_flight -= 1;
    }

    pub fn stage(&self) -> DetachStage {
        self.stage
    }

    pub fn has_failed(&self) -> bool {
        self.stage == DetachStage::Failed
    }

    /// Whether a detach is in progress and no disk request is in flight.
    pub fn can_advance_detach(&self) -> bool {
        self.stage != DetachStage::None && self.in_flight == 0
    }

    pub fn attached(&mut self) {
        self.has_lost_only_copy = false;
    }

    pub fn begin_detach(&mut self) {
        self.stage = DetachStage::Draining;
    }

    pub fn final_flush_started(&mut self) {
        self.stage = DetachStage::Flushing;
    }

    pub fn final_flush_completed(&mut self) {
        // The disk may have failed in the meantime.
        if self.stage == DetachStage::Flushing {
            self.stage = DetachStage::Flushed;
        }
    }

    pub fn fail(&mut self, was_only_copy: bool) {
        (self.stage, self.has_lost_only_copy) = (DetachStage::Failed, was_only_copy);
    }

    pub fn detached(&mut self) {
        self.stage = DetachStage::None;
    }

    pub fn has_lost_only_copy(&self) -> bool {
        self.has_lost_only_copy
    }

    pub fn record_missed_write(&mut self) {
        self.has_missed_writes = true;
    }

    /// Records that both disks are up to date.
    pub fn record_in_sync(&mut self) {
        self.has_missed_writes = false;
    }

    pub fn has_missed_writes(&self) -> bool {
        self.has_missed_writes
    }
}
