//! The errors of the [`LedgerStore`](crate::ledger_driver::LedgerStore).

use std::io;

use target_config::cluster::LedgerError;

/// Why the node cannot use its cluster, as reported by a [`LedgerCluster`](crate::ledger_driver::LedgerCluster).
pub type ClusterUnavailable = Box<dyn std::error::Error + Send + Sync>;

/// Why a request about the cluster's LUNs or fences failed.
#[derive(Debug, thiserror::Error)]
pub enum LedgerStoreError {
    /// The node is not configured for a cluster, or has never joined it.
    #[error("this node is not in a cluster")]
    NoCluster,
    /// The node cannot join the group yet.
    #[error("{0}")]
    Cluster(ClusterUnavailable),
    /// A thread cannot be started.
    #[error("cannot start a thread for clustered LUNs: {0}")]
    Spawn(io::Error),
    /// This node does not have the cluster's state. The text is from [`target_config::cluster::LedgerReport::unknown`].
    #[error("{0}")]
    StateUnknown(String),
    /// There is no state file to accept. If the state is nevertheless unknown, contains the reason.
    #[error("there is nothing to accept: {}", .0.as_deref().unwrap_or("this node already has the cluster's LUN state"))]
    NothingToAccept(Option<String>),
    /// The accepted state has not taken effect in time. Contains the reason why the state is still unknown.
    #[error("the accepted state has not taken effect yet: {0}")]
    AcceptPending(String),
    /// The cluster refused to delete the state of the named LUN.
    #[error("{0}: {1}")]
    DeleteRefused(String, LedgerError),
    /// The cluster has not confirmed the deletion of the named LUN in time.
    #[error("{0}: the other nodes have not confirmed the deletion yet; it may still complete")]
    DeletePending(String),
    /// Another local LUN, named here, already uses the cluster-wide name.
    #[error("this name is already used by {0}")]
    NameInUse(String),
    /// The cluster refused to let this node serve the LUN.
    #[error("{0}")]
    OpenRefused(LedgerError),
    /// Not every member has enforced a change of the fences.
    #[error("the other nodes of this target's cluster do not enforce the fence yet: {0}")]
    FenceUnconfirmed(UnconfirmedReason),
}

/// Why the other members have not confirmed a change of the fences.
#[derive(Debug, thiserror::Error)]
pub enum UnconfirmedReason {
    /// The cluster refused the change.
    #[error("{0}")]
    Refused(LedgerError),
    /// See [`LedgerStoreError::StateUnknown`].
    #[error("{0}")]
    StateUnknown(String),
    /// These nodes have not replied.
    #[error(
        "nodes {0:?} have not confirmed it; run `plinth status` on them, and upgrade them if they run an older release"
    )]
    Members(Vec<u32>),
    /// The group is not making progress.
    #[error("they have no quorum, or one of them has failed and is not fenced yet; run `plinth status`")]
    NoQuorum,
}
