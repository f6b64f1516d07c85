//! The state of one nexus on one logical unit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::scsi::flush_errors::ReportedFlushErrors;
use crate::scsi::page_loans::InitiatorHostId;
use crate::scsi::range_lock::ByteRange;
use crate::scsi::{LogicalUnit, Nexus, NexusId};

/// A nexus attached to a LUN, shared by the nexus's tasks.
#[derive(Debug)]
pub(crate) struct AttachedNexus {
    pub(crate) unit: Arc<LogicalUnit>,
    pub(crate) nexus: Nexus,
    /// The LUN epochs at which reads and writes of this nexus last passed every check. 0 means never.
    passed_epochs: [AtomicU64; 2],
    /// The flush failures that were reported to the nexus.
    pub(crate) reported_failures: Arc<ReportedFlushErrors>,
    pub(crate) host: InitiatorHostId,
    /// The value of the disk's [`NexusCount`](crate::scsi::logical_unit::NexusCount) just after this nexus attached. `None` if the disk had other nexuses at that time.
    count_if_sole: Option<u64>,
    /// The nexus that this one has replaced, if that still had commands on the LUN.
    pub(crate) predecessor: Option<NexusId>,
}

impl Drop for AttachedNexus {
    fn drop(&mut self) {
        self.unit.nexus_count().detach();
    }
}

impl AttachedNexus {
    pub(crate) fn new(
        unit: Arc<LogicalUnit>,
        nexus: Nexus,
        reported: Arc<ReportedFlushErrors>,
        predecessor: Option<NexusId>,
    ) -> Self {
        let passed_epochs = [AtomicU64::new(0), AtomicU64::new(0)];
        let host = InitiatorHostId::of(&nexus.initiator.name);
        let count_if_sole = unit.nexus_count().attach();

        AttachedNexus {
            unit,
            nexus,
            passed_epochs,
            reported_failures: reported,
            host,
            count_if_sole,
            predecessor,
        }
    }

    #[inline]
    fn is_sole_nexus(&self) -> bool {
        self.count_if_sole.is_some_and(|count| count == self.unit.nexus_count().value())
    }

    /// Whether a read of `range` has to wait for a write by another nexus.
    #[inline]
    pub(crate) fn delays_read(&self, range: ByteRange) -> bool {
        !self.is_sole_nexus() && self.unit.ranges.delays_read(range, self.nexus.id)
    }

    /// Whether a write (or a read, if `write` is false) passed every check at `epoch`.
    #[inline]
    pub(crate) fn checks_passed_at(&self, write: bool, epoch: u64) -> bool {
        self.passed_epochs[usize::from(write)].load(Ordering::Relaxed) == epoch
    }

    /// Records that a write (or a read, if `write` is false) passed every check at `epoch`.
    pub(crate) fn mark_checks_passed(&self, write: bool, epoch: u64) {
        self.passed_epochs[usize::from(write)].store(epoch, Ordering::Relaxed);
    }
}

/// A session's handle to a logical unit, owned by the session's thread. The nexus stays attached until [`LogicalUnit::detach`].
#[derive(Debug)]
pub struct ItNexusLun {
    pub(crate) attached: Arc<AttachedNexus>,
}

impl ItNexusLun {
    /// The logical unit.
    pub fn unit(&self) -> &Arc<LogicalUnit> {
        &self.attached.unit
    }

    /// Whether no other nexus has had access to the disk since this one attached, so that no takeover can have happened.
    #[inline]
    pub fn is_sole_nexus(&self) -> bool {
        self.attached.is_sole_nexus() && !self.unit().is_shared()
    }

    /// The nexus.
    pub fn nexus(&self) -> &Nexus {
        &self.attached.nexus
    }
}
