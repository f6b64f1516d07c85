//! Replication between two nodes of one cluster. If the nodes lose contact, the cluster decides which one continues.
//!
//! ```text
//!   cluster group ─ GroupEvent ─▶ ReplicaArbiter ─ ClusterVerdict ─▶ ResourceGuard ─ GuardStep ─▶ the device's state machine,
//!                                    ▲                                                            connection and users
//!                                    └────────────── "the peer is unreachable" ────────────────────────┘
//! ```
//!
//! Each node has one [`ReplicaArbiter`], and the arbiters of both nodes reach the same decision. Each resource has one
//! [`ResourceGuard`].

mod arbiter;
mod guard;
mod rules;

pub use arbiter::ReplicaArbiter;
pub use guard::{GuardStep, ResourceGuard, awaits_cluster_verdict};
pub use rules::ArbiterAction;

/// The cluster's verdict for a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterVerdict {
    /// The peer is a member, so the nodes may connect.
    PeerIsMember,
    /// The nodes must not connect, because the peer is not a member or it is still undecided which node continues.
    StayDisconnected,
    /// The peer no longer uses its data, so this node continues without it.
    Fenced,
    /// This node must demote, because others may continue without it. Carries the reason.
    Demote(String),
    /// This node must demote because it lacks quorum. No other node has continued without it, unless [`ClusterVerdict::Demote`] follows.
    Withdraw(String),
}
