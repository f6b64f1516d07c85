//! The replicated state, for commands: its control operations, and functions that send them. All operations need root.

use std::time::Duration;

use base::Root;
pub use ha_state::{
    AuditEntry, AuditRecord, CommitError, Condition, Entry, Key, NotCurrent, State, Transaction, Version,
};
use runtime::control::{self, CallError, ControlClient};
use serde::{Deserialize, Serialize};

/// How long a commit waits for the node to become current, and for the members' confirmations.
pub const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a control request, which outlasts the daemon's own.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

control::operations! {
    /// Returns the named sections.
    ReadState = "state.read": Vec<String> => StateView;
    /// Returns records of the audit log, newest first.
    ReadAudit = "state.audit": AuditQuery => Vec<AuditEntry>;
    /// Commits a transaction.
    CommitState = "state.commit": Transaction => Result<Version, CommitError>;
}

/// Sections of the state as one node has them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateView {
    /// The requested sections.
    pub state: State,
    /// False while a node of release 0.4 may be in the cluster.
    pub is_active: bool,
    /// Why the sections may be outdated.
    pub not_current: Option<NotCurrent>,
}

/// Selects records of the audit log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AuditQuery {
    /// Selects only records with a lower number.
    pub before: Option<u64>,
    /// The maximum number of records. The daemon returns at most 1,000.
    pub limit: usize,
}

/// Why a command cannot read or change the state.
#[derive(Debug, thiserror::Error)]
pub enum StateRequestError {
    /// The daemon is unreachable.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The transaction failed.
    #[error(transparent)]
    Commit(#[from] CommitError),
}

/// Reads sections. If the daemon is stopped, this reads its files.
pub fn read(root: &Root, sections: &[&str]) -> Result<StateView, StateRequestError> {
    let sections = sections.iter().map(|&section| section.to_owned()).collect();
    Ok(ControlClient::connect(root)?.request::<ReadState>(&sections, REQUEST_TIMEOUT)?)
}

/// Commits a transaction. If the daemon of a host without a cluster is stopped, this changes its files.
pub fn commit(root: &Root, transaction: &Transaction) -> Result<Version, StateRequestError> {
    Ok(ControlClient::connect(root)?.request::<CommitState>(transaction, REQUEST_TIMEOUT)??)
}
