//! The state of one nexus on one logical unit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::flush_errors::ReportedFlushErrors;
use crate::page_loans::InitiatorHostId;
use crate::{LogicalUnit, Nexus};

/// A nexus attached to a LUN, shared by the nexus's tasks.
#[derive(Debug)]
pub(crate) struct AttachedNexus {
    pub(crate) unit: Arc<LogicalUnit>,
    pub(crate) nexus: Nexus,
    /// The LUN epochs at which reads and writes of this nexus last passed every check. 0 means never.
    clear: [AtomicU64; 2],
    /// The flush failures that were reported to the nexus.
    pub(crate) told: Arc<ReportedFlushErrors>,
    pub(crate) host: InitiatorHostId,
}

impl AttachedNexus {
    pub(crate) fn new(unit: Arc<LogicalUnit>, nexus: Nexus, told: Arc<ReportedFlushErrors>) -> Self {
        let clear = [AtomicU64::new(0), AtomicU64::new(0)];
        let host = InitiatorHostId::of(&nexus.initiator.name);
        AttachedNexus { unit, nexus, clear, told, host }
    }

    /// Whether a command of this class passed every check at `epoch`.
    #[inline]
    pub(crate) fn is_clear(&self, write: bool, epoch: u64) -> bool {
        self.clear[usize::from(write)].load(Ordering::Relaxed) == epoch
    }

    /// Records that a command of this class passed every check at `epoch`.
    pub(crate) fn set_clear(&self, write: bool, epoch: u64) {
        self.clear[usize::from(write)].store(epoch, Ordering::Relaxed);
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

    /// The nexus.
    pub fn nexus(&self) -> &Nexus {
        &self.attached.nexus
    }
}
