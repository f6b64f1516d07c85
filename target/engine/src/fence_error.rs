//! Why a fence is not confirmed.

use std::path::PathBuf;

use base::NodeIncarnation;
use block::IoError;
use runtime::state::StateError;
use target_config::admission::FenceTableError;

use crate::ledger_error::LedgerStoreError;

/// Maximum number of LUNs named in an error.
const REPORTED_LUNS_MAX: usize = 8;

/// Why fencing or unfencing a node failed, or has not finished yet.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// The table of fenced nodes rejected the request.
    #[error(transparent)]
    Table(#[from] FenceTableError),
    /// The other members of the target's cluster do not enforce the fence yet.
    #[error(transparent)]
    Cluster(#[from] LedgerStoreError),
    /// The cluster's replicated fence table cannot be written.
    #[error(transparent)]
    ReplicatedTable(#[from] StateError),
    /// The target has shut down, so it is unknown which commands are still in flight.
    #[error("the target has shut down")]
    ShutDown,
    /// A worker exited without replying.
    #[error("a worker thread of the target has exited")]
    WorkerExited,
    /// The node still has commands in flight on these LUNs.
    #[error("node {} of cluster {} is not fenced yet: it still has commands in flight on {}; its logins are refused", .0.node, .0.cluster, summarize(.1))]
    CommandsInFlight(NodeIncarnation, Vec<String>),
    /// The node sees volumes of these pools, whose disks do not have the fence.
    #[error("node {} of cluster {} is not fenced yet: the fence is not on the disks of pool {}; its logins are refused; see `plinth pool list`", .0.node, .0.cluster, summarize(.1))]
    NotInPools(NodeIncarnation, Vec<String>),
    /// The table's file cannot be written.
    #[error("{}: could not write the table of fenced nodes: {}", .0.display(), .1)]
    WriteFailed(PathBuf, IoError),
    /// The table's file has not reached stable storage in time.
    #[error("{}: the table of fenced nodes has not reached stable storage yet", .0.display())]
    WritePending(PathBuf),
    /// I/O of a killed previous daemon still holds this lock file.
    #[error("the kernel is still processing I/O of a previous target daemon that was killed: {} is locked", .0.display())]
    PredecessorActive(PathBuf),
}

fn summarize(luns: &[String]) -> String {
    let mut luns = luns.to_vec();
    luns.sort();
    luns.dedup();

    let more = luns.len().saturating_sub(REPORTED_LUNS_MAX);
    luns.truncate(REPORTED_LUNS_MAX);

    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    if luns.is_empty() { "sessions".to_owned() } else { luns.join(", ") + &more }
}
