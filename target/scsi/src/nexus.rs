//! The state of one nexus on one logical unit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::forcing::Telling;
use crate::lending::Host;
use crate::{LogicalUnit, Nexus};

/// A nexus attached to a LUN, shared by the nexus's tasks.
#[derive(Debug)]
pub(crate) struct Attached {
    pub(crate) unit: Arc<LogicalUnit>,
    pub(crate) nexus: Nexus,
    /// The LUN epochs at which reads and writes of this nexus last passed every check. 0 means never.
    clear: [AtomicU64; 2],
    /// The flush failures that were reported to the nexus.
    pub(crate) told: Arc<Telling>,
    pub(crate) host: Host,
}

impl Attached {
    pub(crate) fn new(unit: Arc<LogicalUnit>, nexus: Nexus, told: Arc<Telling>) -> Self {
        let clear = [AtomicU64::new(0), AtomicU64::new(0)];
        let host = Host::of(&nexus.initiator.name);
        Attached { unit, nexus, clear, told, host }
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
    pub(crate) attached: Arc<Attached>,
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
