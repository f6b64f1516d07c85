//! The life cycle of a SCSI command.
//!
//! ```text
//!   Arriving ──whole PDU──▶ Held (CmdSN not yet due) ──due──▶ ReceivingData ──complete──▶ Executing ──task_done──▶ (free)
//!                  └───────────────due────────────────────────▲                  │
//!      aborted in any of these: (free) immediately                               └─aborted─▶ Aborting ──ended──▶ (free)
//! ```
//!
//! Task attributes may keep a command Dormant before it enters ReceivingData ([`crate::session::task_order`]).

use iscsi::pdu::Tag;
use iscsi::serial::Serial;

use crate::scsi;
use crate::session::api::{ConnId, SessionId, TaskId};
use crate::session::slots::SlotTable;
use crate::session::write_data::WriteData;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TaskState {
    /// The command's PDU is still arriving. The task is only in the task table.
    Arriving,
    /// The CmdSN is not due yet, whether or not the data is complete.
    Held,
    /// Waiting for other commands, whether or not the data is complete.
    Dormant,
    /// Data is still arriving.
    ReceivingData,
    /// Running in the engine.
    Executing,
    /// Running in the engine, which was asked to abort it.
    Aborting,
    /// Finished, but the connection is lost, so the reply waits for a reassignment (recovery level 2).
    Replied,
}

/// The state of one SCSI command.
pub(crate) struct Task {
    pub id: TaskId,
    pub session: SessionId,
    /// The connection that the task is allegiant to.
    pub conn: ConnId,
    pub itt: Tag,
    pub lun: u64,
    pub cmd_sn: Serial,
    pub immediate: bool,
    pub state: TaskState,
    /// Another nexus is aborting the task, so its initiator still expects a status.
    pub owes_status: bool,
    /// Whether later commands wait for this one.
    pub blocks_later_tasks: bool,
    pub command: scsi::Command,
    pub write: WriteData,
    /// Whether the task is in the session's queue for buffer space.
    pub waits_for_buffer: bool,
    /// The number of bytes that count against the session's write buffer limit.
    pub budget: usize,
    /// The bytes of the thread's buffer space reserved for the task.
    pub reserved_bytes: usize,
    /// When the task's data was requested or announced.
    pub since: base::Mono,
    /// The number of bytes that the initiator accepts.
    pub expected_in: u32,
    /// The number of bytes that the initiator sends.
    pub expected_out: u32,
    /// The reply, in [`TaskState::Replied`].
    pub reply: Option<Box<scsi::ScsiReply>>,
    /// When the task's data last made progress.
    pub last_data: base::Mono,
}

/// The tasks of all sessions of a thread.
pub(crate) type Tasks = SlotTable<TaskId, Task>;
