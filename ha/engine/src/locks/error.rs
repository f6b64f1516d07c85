//! The errors of the lock manager's interface.

use std::io;
use std::net::SocketAddr;

use base::NodeId;
use ha_locks::{LockRefusal, LockspaceJoinError};
use runtime::control::Failure;
use rustix::io::Errno;

use crate::locks::api;
use crate::locks::cluster::ClusterError;

/// The reason why the lock manager did not start.
#[derive(Debug, thiserror::Error)]
pub enum LockManagerStartError {
    /// The node is not a member of a cluster.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// None of this node's names resolves to an address.
    #[error("cannot resolve an address for this node ({0})")]
    NoAddress(NodeId),
    /// No listening socket could be bound. This is the last address that was tried.
    #[error("{0}: {1}")]
    Bind(SocketAddr, io::Error),
    /// A thread could not be started.
    #[error(transparent)]
    Thread(#[from] io::Error),
}

/// The reason why a lock request or a query failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockManagerError {
    /// Others hold the lock, and did not release it in time.
    #[error("{0} is in use")]
    Busy(String),
    /// The request was chosen as a deadlock victim.
    #[error(
        "deadlock: the request for {0} was chosen as the victim; run `plinth dlm explain` to see the processes involved"
    )]
    Deadlock(String),
    /// The state machine refused the request.
    #[error(transparent)]
    Refused(#[from] LockRefusal),
    /// This node has lost the lockspace in the meantime, with all of its locks there.
    #[error("{0}: this node has lost the lockspace")]
    Lost(String),
    /// Any other failure. The request may still take effect.
    #[error(transparent)]
    Failed(#[from] LockFailure),
}

/// A failure that says nothing about the state of the lock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockFailure {
    /// The lock manager's thread did not reply in time, or has ended.
    #[error("the lock manager is not responding")]
    NoReply,
    /// The master of this resource did not reply in time.
    #[error("{0}: the resource's master is not responding")]
    MasterTimeout(String),
    /// The master did not reply in time to a polled request.
    #[error("the master of this lock is not responding")]
    PolledMasterTimeout,
    /// The master of this resource has reached its lock limit.
    #[error("{0}: the resource's master has reached its limit of locks")]
    MasterFull(String),
    /// This node has reached its session limit.
    #[error("this node has reached the limit of {0} lock sessions")]
    TooManySessions(usize),
    /// The lockspace's group could not be joined.
    #[error(transparent)]
    Cluster(ClusterError),
    /// The state machine refused to add the lockspace.
    #[error(transparent)]
    JoinRefused(LockspaceJoinError),
    /// This lockspace did not become usable in time.
    #[error(
        "timed out joining lockspace {0}: the cluster has no quorum, or the members have not reported their locks"
    )]
    JoinTimeout(String),
    /// The node left this lockspace while it was joining.
    #[error("lockspace {0}: this node is no longer a member")]
    JoinAborted(String),
    /// The node has not joined this lockspace.
    #[error("this node is not a member of lockspace {0}")]
    NotJoined(String),
    /// No reachable node has joined this lockspace.
    #[error("no reachable node is a member of lockspace {0}")]
    NoReachableMember(String),
    /// The node cannot leave this lockspace, because it still has the given number of locks there.
    #[error("cannot leave lockspace {0}: processes on this node hold {1} locks in it")]
    LockspaceInUse(String, usize),
    /// A lockspace's thread could not be started.
    #[error("{0}")]
    GroupThread(Errno),
    /// The thread that connects to the given node could not be started.
    #[error("cannot start a thread to query node {0}: {1}")]
    ConnectThread(NodeId, Errno),
    /// The given process could not be opened, or the thread that waits for its exit could not be started.
    #[error("cannot watch process {0}: {1}")]
    WatchThread(u32, Errno),
    /// A command's descriptor at the given path could not be opened.
    #[error("{0}: {1}")]
    OpenPipe(String, Errno),
    /// A command's descriptor at the given path is not a pipe.
    #[error("{0} is not a pipe")]
    NotAPipe(String),
}

/// The error number of a failure to start a thread. Unlike `io::Error`, it can be cloned and compared.
pub(crate) fn spawn_errno(error: &io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::AGAIN)
}

impl From<LockManagerError> for Failure {
    fn from(error: LockManagerError) -> Failure {
        let kind = match error {
            LockManagerError::Busy(_) => Failure::BUSY,
            LockManagerError::Deadlock(_) => api::DEADLOCK,
            LockManagerError::Lost(_)
            | LockManagerError::Refused(LockRefusal::NoQuorum | LockRefusal::NoMember) => api::SUSPENDED,
            _ => api::LOCK_FAILED,
        };
        Failure::new(kind, error)
    }
}
