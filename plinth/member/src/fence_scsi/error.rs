//! The errors of the `fence_scsi` agent.

use base::NodeId;
use ha_engine::cluster::ScsiKeyError;
use initiator_core::scsi::{Sense, Status};
use initiator_engine::api::InitiatorError;

/// Why the agent did not perform its action.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScsiFenceError {
    #[error(transparent)]
    Lun(#[from] LunError),
    #[error(transparent)]
    Key(#[from] ScsiKeyError),
    #[error(transparent)]
    Initiator(#[from] InitiatorError),
    #[error(
        "a node can only register itself with its disks; list the device in that node's <unfence> section"
    )]
    UnfenceOtherNode,
    #[error("a node cannot fence itself")]
    FenceSelf,
    #[error("fence_scsi supports only the actions on, off and status")]
    UnsupportedAction,
    #[error("this node is not logged in to any disk")]
    NoDisks,
    #[error("this node has sessions on the kernel data path, so list the shared disks in `devices`")]
    KernelSessions,
    #[error("{}: no such disk on this node", .0.join(", "))]
    MissingDisks(Vec<String>),
    /// The node may be missing a disk. Unless `devices` lists the disks, the node must not register until startup fencing has
    /// finished.
    #[error(
        "a target in `iscsiadm -m node` has no session or a LUN that did not respond, so this node may be missing a disk; log in \
         or rescan, list the disks in \
         `devices`, or turn the missing nodes off and run `fence_ack_manual`"
    )]
    Incomplete,
    #[error("none of this node's disks supports persistent reservations")]
    NoReservationSupport,
    #[error(
        "a member has not registered with its disks yet; run `plinth status` on that node for the reason"
    )]
    AwaitsMember,
    #[error(
        "node {0} has a disk that this node lacks, or that has no persistent reservations; compare `plinth devices` on both \
         nodes, and list the shared disks in `devices`"
    )]
    NotCovered(NodeId),
}

/// A failed operation on a LUN.
#[derive(Debug, thiserror::Error)]
#[error("{lun}: {fault}")]
pub(super) struct LunError {
    /// The name of the disk, and of the path if one was used.
    pub lun: String,
    pub fault: LunFault,
}

/// Why an operation on a LUN failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum LunFault {
    /// Another path may work.
    #[error(transparent)]
    Path(PathFault),
    #[error("persistent reservations are not supported")]
    Unsupported,
    /// This node has been fenced from the LUN.
    #[error("this node's key {0:#x} was removed")]
    Fenced(u64),
    /// Like `Fenced`, but found by a status request, which must not evict this node.
    #[error("this node's key {0:#x} was removed; restart plinthd on this node to register again")]
    KeyLost(u64),
    #[error("{0}")]
    CheckCondition(Sense),
    #[error("{0:?}")]
    Status(Status),
    #[error("the response is too short")]
    ShortResponse,
    #[error("too many registrations to read")]
    TooManyKeys,
    #[error("key {key:#x} holds a reservation of type {kind}; expected type 5")]
    ReservationType { key: u64, kind: u8 },
    #[error(
        "this node is not registered with the disk; list the fence device in this node's <unfence> section"
    )]
    NotRegistered,
    #[error(
        "only {registered} of {paths} paths are registered; restart plinthd on this node to register the others"
    )]
    UnregisteredPaths { registered: usize, paths: usize },
    #[error("the disk is not reserved, so any node can write to it")]
    NotReserved,
    #[error(transparent)]
    Key(ScsiKeyError),
    #[error("timed out")]
    TimedOut,
    #[error("key {0:#x} is still registered")]
    StillRegistered(u64),
}

/// Why a path to a LUN cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum PathFault {
    #[error("no working path")]
    NoPath,
    #[error(transparent)]
    Transport(InitiatorError),
    #[error("reservation conflict")]
    ReservationConflict,
    #[error("{status:?}, {sense}, after {attempts} attempts")]
    Retries { status: Status, sense: Sense, attempts: u32 },
}

impl LunError {
    /// The error for a disk without any path.
    pub fn no_path(device: &str) -> LunError {
        LunError { lun: device.to_owned(), fault: LunFault::Path(PathFault::NoPath) }
    }

    /// Whether only the path failed, so that another path may work.
    pub fn is_path_failure(&self) -> bool {
        matches!(self.fault, LunFault::Path(_))
    }
}
