//! The errors of the `fence_scsi` agent.

use base::NodeId;
use ha_engine::ScsiKeyError;
use initiator_engine::api::InitiatorError;
use initiator_scsi::{Sense, Status};

/// Why the agent did not perform its action.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScsiFenceError {
    #[error(transparent)]
    Lun(#[from] LunError),
    #[error(transparent)]
    Key(#[from] ScsiKeyError),
    #[error(transparent)]
    Initiator(#[from] InitiatorError),
    #[error("only the node itself can register with its disks: its <unfence> is to name the device")]
    UnfenceOtherNode,
    #[error("a node does not fence itself")]
    FenceSelf,
    #[error("fence_scsi knows on, off and status")]
    UnsupportedAction,
    #[error("this node has logged in to no disk")]
    NoDisks,
    #[error("{}: this node has no such disk", .0.join(", "))]
    MissingDisks(Vec<String>),
    /// A node without `devices` must not register before startup fencing has finished if it may lack a disk.
    #[error(
        "a target in `iscsiadm -m node` has no session or a LUN that did not respond, so this node may be missing a disk; log in \
         or rescan, list the disks in \
         `devices`, or turn the missing nodes off and run `fence_ack_manual`"
    )]
    Incomplete,
    #[error("no disk of this node knows persistent reservations")]
    NoReservationSupport,
    #[error("a member has not registered with its disks yet; `plinth status` on that node says why")]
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
    #[error("it knows no persistent reservations")]
    Unsupported,
    /// This node has been fenced from the LUN.
    #[error("this node's key {0:#x} was taken away")]
    Fenced(u64),
    /// Like `Fenced`, but found by a status request, which must not evict this node.
    #[error("this node's key {0:#x} was taken away; restart plinthd on this node to register again")]
    KeyLost(u64),
    #[error("{0}")]
    CheckCondition(Sense),
    #[error("{0:?}")]
    Status(Status),
    #[error("an answer without content")]
    ShortResponse,
    #[error("it has more registrations than can be read")]
    TooManyKeys,
    #[error("key {key:#x} holds a reservation of type {kind}, where 5 is right")]
    ReservationType { key: u64, kind: u8 },
    #[error("this node is not registered with it; its <unfence> is to name the device")]
    NotRegistered,
    #[error(
        "only {registered} of {paths} paths are registered; restart plinthd on this node to register the others"
    )]
    UnregisteredPaths { registered: usize, paths: usize },
    #[error("nobody has reserved it, so that everybody can write")]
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
    #[error("no path works")]
    NoPath,
    #[error(transparent)]
    Transport(InitiatorError),
    #[error("reservation conflict")]
    ReservationConflict,
    #[error("{status:?}, {sense}, {attempts} times")]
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
