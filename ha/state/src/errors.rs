//! Why a node refuses logins, and why a commit failed.

use serde::{Deserialize, Serialize};

/// Why this node may have missed a change, and therefore refuses new logins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum NotCurrent {
    /// The node is not a member of a quorate cluster, or its lease has expired.
    #[error(
        "this node is not in a quorate cluster, or waits for a fence; run `plinth cluster status` for the cause"
    )]
    NoQuorum,
    /// The node is comparing its state with the other members', or is receiving theirs.
    #[error("this node is catching up with the cluster's configuration; try again shortly")]
    CatchingUp,
    /// Absent nodes, whose names are given, may have a newer state.
    #[error(
        "{0} may have a newer cluster configuration than this node; start {0}, or if that is impossible, run `plinth config \
         accept`, which can bring back revoked credentials"
    )]
    MayBeStale(String),
    /// A derived copy lacks a change.
    #[error("{enforcer} has not applied the latest configuration: {reason}")]
    NotEnforced {
        /// The name of the enforcer.
        enforcer: String,
        /// Its last error, or that it is still busy.
        reason: String,
    },
    /// The state's files cannot be read or written.
    #[error("this node cannot store its configuration: {0}")]
    Storage(String),
}

impl NotCurrent {
    /// Whether this usually ends within seconds, so that a login should wait instead of being refused.
    pub fn is_transient(&self) -> bool {
        matches!(self, NotCurrent::NoQuorum | NotCurrent::CatchingUp | NotCurrent::NotEnforced { .. })
    }
}

/// Why a transaction was not acknowledged. Nothing has changed, except possibly after [`CommitError::UnknownOutcome`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum CommitError {
    /// A condition on this entry or section does not hold.
    #[error("{0} was changed by another request; try again")]
    Conflict(String),
    /// The transaction is malformed or exceeds a limit, or a section's owner has rejected a value.
    #[error("{0}")]
    Invalid(String),
    /// This node has no quorum or is catching up.
    #[error("{0}")]
    NotCurrent(NotCurrent),
    /// Another node keeps the cluster from confirming changes, for the given reason.
    #[error("the cluster cannot confirm changes: {0}")]
    Blocked(String),
    /// The state is not active yet.
    #[error(
        "a node is down or still runs release 0.4; upgrade and start all nodes of the cluster once, or if a node is lost for \
         good, run `plinth config accept`"
    )]
    NodesTooOld,
    /// This node cannot store the change, for example because its disk is full.
    #[error("cannot store the change: {0}")]
    Storage(String),
    /// The change was sent, but not all members have confirmed it, for the given reason. It may still take effect.
    #[error("the change is not confirmed, but may still take effect: {0}")]
    UnknownOutcome(String),
}
