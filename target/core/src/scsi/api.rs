//! The interface between a task and the engine that runs it.

use std::sync::Arc;

use base::Mono;
use block::{Bufs, Extent, IoError, Pool};
use smallvec::SmallVec;

/// The ID of an I_T nexus, unique for the lifetime of the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NexusId(pub u64);

/// The initiator's port (RFC 7143 4.4.1: name and ISID).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InitiatorPort {
    /// iSCSI name.
    pub name: String,
    /// Initiator session id.
    pub isid: [u8; 6],
}

/// The target's port (name and target portal group).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TargetPort {
    /// iSCSI name.
    pub name: String,
    /// Target portal group tag; also the relative target port identifier and the ALUA target port group.
    pub portal_group: u16,
}

/// An I_T nexus: an initiator port and a target port.
#[derive(Clone, Debug)]
pub struct Nexus {
    /// The nexus's ID.
    pub id: NexusId,
    /// The initiator's side.
    pub initiator: Arc<InitiatorPort>,
    /// The target's side.
    pub target: Arc<TargetPort>,
}

/// Task attribute (SAM-5 8.6).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Attribute {
    /// No attribute was given.
    Untagged,
    /// SIMPLE.
    #[default]
    Simple,
    /// ORDERED.
    Ordered,
    /// HEAD OF QUEUE.
    HeadOfQueue,
    /// ACA.
    Aca,
}

/// A command with all of its write data.
#[derive(Debug, Default)]
pub struct Command {
    /// The CDB, at its real length (6 to 260 bytes).
    pub cdb: SmallVec<[u8; 16]>,
    /// Task attribute.
    pub attribute: Attribute,
    /// The maximum number of bytes that the initiator accepts.
    pub expected_in: u32,
    /// The number of bytes that the initiator announced it would send.
    pub expected_out: u32,
    /// The data that the initiator sent.
    pub data_out: Bufs,
}

/// Whose tasks to abort.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AbortScope {
    /// Every task of the LUN except the requesting one.
    All,
    /// The tasks of these nexuses.
    Nexuses(Vec<NexusId>),
}

/// What a task is resumed with.
#[derive(Debug)]
pub enum TaskInput {
    /// The first call.
    Start,
    /// The operation ended.
    Io {
        /// The operation's result.
        result: Result<(), IoError>,
        /// The operation's buffers.
        bufs: Bufs,
        /// What [`IoOp::Map`] found.
        extents: Vec<Extent>,
    },
    /// The aborted tasks have ended.
    Aborted,
    /// The result of persisting the state.
    Persisted(Result<(), IoError>),
    /// The waker was called.
    Woken,
    /// The reply has been queued.
    Replied,
}

/// Called once, from any thread, to resume a task that waits.
pub type Waker = Box<dyn FnOnce() + Send>;

/// The resources that the engine provides to each step of a task.
pub struct StepContext<'a> {
    /// The current time.
    pub now: Mono,
    /// The thread's buffer pool.
    pub pool: &'a Pool,
    /// Creates a waker for the task being stepped.
    pub waker: &'a dyn Fn() -> Waker,
}

/// SAM status (SAM-5 5.3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Status {
    /// GOOD
    Good = 0x00,
    /// CHECK CONDITION
    CheckCondition = 0x02,
    /// CONDITION MET
    ConditionMet = 0x04,
    /// BUSY
    Busy = 0x08,
    /// RESERVATION CONFLICT
    ReservationConflict = 0x18,
    /// TASK SET FULL
    TaskSetFull = 0x28,
    /// ACA ACTIVE
    AcaActive = 0x30,
    /// TASK ABORTED
    TaskAborted = 0x40,
}

/// Data for the initiator.
#[derive(Debug, Default)]
pub enum DataIn {
    /// None.
    #[default]
    None,
    /// Parameter data.
    Bytes(Vec<u8>),
    /// Buffers from the medium, in order.
    Bufs(Bufs),
}

/// The result of a command.
#[derive(Debug)]
pub struct ScsiReply {
    /// Status.
    pub status: Status,
    /// Sense data for CHECK CONDITION, in the LUN's format.
    pub sense: Option<Vec<u8>>,
    /// Data for the initiator, not more than `expected_in`.
    pub data_in: DataIn,
    /// The number of bytes that the command would transfer if nothing limited it. Residuals are computed from this (RFC 7143
    /// 11.4.5.1).
    pub transfer_len: u64,
}
