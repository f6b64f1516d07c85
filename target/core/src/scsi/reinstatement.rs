//! Orders a session after the one that it has replaced (RFC 7143 6.3.5), for each LUN separately.
//!
//! A request on a hung disk cannot be cancelled. If the login waited for it, the initiator would lose all LUNs of the target. The
//! replaced nexus therefore stays attached only to the LUNs on which it has commands, and the new nexus waits only there. Because the
//! replaced nexus is still attached, resets and PREEMPT AND ABORT wait for its commands too.

use std::sync::Arc;
use std::time::Duration;

use crate::scsi::logical_unit::{LogicalUnitState, NexusEntry};
use crate::scsi::nexus::{AttachedNexus, ItNexusLun};
use crate::scsi::{LogicalUnit, Nexus, NexusId, StepContext, TaskStep};

/// How often a delayed command checks whether the replaced nexus is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// TEST UNIT READY, INQUIRY and REPORT LUNS. Initiators need them to scan a target, and no earlier command can change their result.
const UNDELAYED_OPCODES: [u8; 3] = [0x00, 0x12, 0xa0];

impl LogicalUnit {
    /// Records that a new session has replaced `nexus`. Until `nexus` is detached, later nexuses of the same ports wait.
    pub fn mark_replaced(&self, nexus: &Nexus) {
        if let Some(entry) = self.lock().nexuses.get_mut(&nexus.id) {
            entry.replaced_at = Some(Arc::clone(&nexus.target));
        }
    }
}

impl LogicalUnitState {
    /// The oldest replaced nexus with the ports of `nexus`. Any later one has waited for it, so it has no requests on the disk.
    pub(crate) fn predecessor_of(&self, nexus: &Nexus) -> Option<(NexusId, &NexusEntry)> {
        let entries = self.nexuses.iter().map(|(id, entry)| (*id, entry));
        let replaced = entries.filter(|(_, entry)| {
            entry.port == nexus.initiator && entry.replaced_at.as_ref() == Some(&nexus.target)
        });

        replaced.min_by_key(|(id, _)| id.0)
    }
}

impl AttachedNexus {
    fn pending_predecessor(&self) -> Option<NexusId> {
        self.predecessor.filter(|id| self.unit.lock().nexuses.contains_key(id))
    }

    /// Returns the wait step for a command that must not start yet.
    #[inline]
    pub(crate) fn await_predecessor(&self, cx: &StepContext<'_>, cdb: &[u8]) -> Option<TaskStep> {
        self.pending_predecessor()?;

        let is_delayed = cdb.first().is_none_or(|opcode| !UNDELAYED_OPCODES.contains(opcode));
        is_delayed.then(|| TaskStep::Pause(cx.now + POLL_INTERVAL))
    }
}

impl ItNexusLun {
    /// The replaced nexus that this one is waiting for.
    pub fn pending_predecessor(&self) -> Option<NexusId> {
        self.attached.pending_predecessor()
    }
}
