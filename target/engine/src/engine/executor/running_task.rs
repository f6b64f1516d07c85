//! The executor's state for one SCSI task.

use std::rc::Rc;
use std::sync::Arc;

use base::Mono;
use target_config::backend::LunHandle;
use target_core::scsi::shared_writes::SharedWrite;
use target_core::scsi::{ScsiReply, Task};

use super::Transport;
use super::session::SessionLun;
use crate::engine::counters::IoDirection;
use crate::engine::units::BackedUnit;

/// A running task and its requester.
pub(super) struct RunningTask<T: Transport> {
    /// `None` once the task has replied and continues in the background.
    pub id: Option<T::CommandId>,
    pub session: T::SessionId,
    pub session_lun: Rc<SessionLun>,
    pub task: Task,
    pub serial: u64,
    pub began: Mono,
    /// When the task's outstanding request was submitted to the device.
    pub submitted: Option<Mono>,
    pub direction: IoDirection,
    pub bytes: u64,
    /// The initiator gets no reply. The transport is notified once nothing is running.
    pub aborted: bool,
    /// A request is in the kernel, or state is being written, so the task cannot be dropped yet.
    pub busy: bool,
    /// The backing store of one of the task's LUNs has changed since the task arrived, so its I/O must not be submitted.
    pub is_medium_gone: bool,
    /// The other LUN that a copy is currently reading or writing.
    pub copy_unit: Option<Arc<BackedUnit>>,
    /// Set while the task's request in flight writes to a LUN that other nodes serve too.
    pub shared_write: Option<SharedWrite>,
    /// The reply of a task that has ended, while its pool stores the reservations.
    pub held_reply: Option<Box<ScsiReply>>,
    pub cdb: [u8; 16],
}

impl<T: Transport> RunningTask<T> {
    /// Whether the task was sent to this LUN, or has a request in flight on its device.
    pub fn is_on(&self, unit: LunHandle) -> bool {
        self.session_lun.unit.handle == unit || (self.busy && self.active_unit().handle == unit)
    }

    /// Whether the task is an EXTENDED COPY that was sent to another LUN but refers to this one.
    pub fn names(&self, unit: &BackedUnit) -> bool {
        self.task.names(&unit.lu)
    }

    /// Whether the task is a read, write or copy by this session that involves this LUN. On a pool's volume, every command counts.
    pub fn is_session_io_on(&self, session_lun: &SessionLun) -> bool {
        Rc::ptr_eq(&self.session_lun.owner, &session_lun.owner)
            && (self.direction != IoDirection::Other
                || self.cdb[0] == 0x83
                || session_lun.unit.is_pool_volume)
            && (self.session_lun.unit.handle == session_lun.unit.handle || self.names(&session_lun.unit))
    }

    /// Whether a pool has taken the task's volume away from its initiator.
    pub fn is_unmapped(&self) -> bool {
        self.is_medium_gone && self.session_lun.unit.is_pool_volume
    }

    /// The LUN that the task is currently working on.
    pub fn active_unit(&self) -> &Arc<BackedUnit> {
        self.copy_unit.as_ref().unwrap_or(&self.session_lun.unit)
    }

    /// Whether the task is persisting a change that has already been made, and so must run to completion.
    pub fn settles(&self) -> bool {
        self.task.settles()
    }

    /// Whether no other session, on this node or another, can use the task's LUN.
    pub fn is_sole_nexus(&self) -> bool {
        self.session_lun.itl.borrow().is_sole_nexus()
    }
}

/// A task that a rate limit delays.
#[derive(PartialEq, Eq)]
pub(super) struct ThrottledTask {
    pub at: Mono,
    pub key: usize,
    pub serial: u64,
}

impl PartialOrd for ThrottledTask {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ThrottledTask {
    /// Makes the heap yield the earliest task first, with ties in order of arrival.
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.at, other.serial).cmp(&(self.at, self.serial))
    }
}
