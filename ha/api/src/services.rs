//! The `services.*` operations of the control socket. [`ha_services::manager::api`] has the requests and replies.

use std::collections::BTreeMap;

use ha_services::manager::agent::{AgentCall, AgentOutcome};
use ha_services::manager::api::{
    AdminRefusal, AdminRequest, AttributeRequest, DebugReply, DebugRequest, DetachRequest, ExplainReply,
    ExplainRequest, LeaseStatus, ManagerStatus, PreviewRequest, PromotionScore, WaitRequest,
};
use runtime::control::{self, Done, FailureKind, Operation};

control::operations! {
    /// Returns the status of all services.
    GetStatus = "services.status": () => ManagerStatus;
    /// Returns the text of the cluster.conf that the node uses.
    GetConfiguration = "services.configuration": () => String;
    /// Returns the text of cluster.conf without any values that could be secrets (`ha_conf::draft::Draft::outline`).
    GetOutline = "services.outline": () => String;
    /// Replies once all resulting actions have finished or failed. Until then, it reports [`ManagerStatus`] as progress.
    Administer = "services.wish": AdminRequest => ManagerStatus;
    /// Replies once the cluster has settled or the timeout expires. Until then, it reports [`ManagerStatus`] as progress.
    WaitUntilSettled = "services.wait": WaitRequest => ManagerStatus;
    /// Explains the placement of a service.
    Explain = "services.explain": ExplainRequest => ExplainReply;
    /// Returns the steps that a new configuration or a request would cause. The steps in one inner list run concurrently.
    Preview = "services.preview": PreviewRequest => Vec<Vec<String>>;
    /// Runs a resource's agent on this node. After a start or a stop, replies once the cluster has acted on the new state.
    DebugRun = "services.debug": DebugRequest => DebugReply;
    /// Reads or sets a promotion score. Returns the current value.
    Score = "services.score": PromotionScore => PromotionScore;
    /// Reads or changes a transient node attribute. A query returns the values by node name.
    Attribute = "services.attribute": AttributeRequest => BTreeMap<String, String>;
    /// Returns the node's lease.
    GetLease = "services.lease": () => LeaseStatus;
    /// Stops a LUN for the guard, which cannot do so from its own process. It works without quorum.
    StopLun = "services.stop_lun": AgentCall => AgentOutcome;
    /// Sets whether this node's services keep running when the daemon stops.
    Detach = "services.detach": DetachRequest => Done;
    /// Stops or starts the service manager on this node, which stays a member. `None` only queries. Returns whether it is stopped.
    Suspend = "services.suspend": Option<bool> => bool;
}

/// The common prefix of the operations' names.
pub const PREFIX: &str = "services.";
/// The operations that read-only clients may send.
pub const READ_ONLY: &[&str] = &[GetStatus::NAME, GetOutline::NAME, Explain::NAME];

/// The failure kind of a refusal.
pub const fn failure_kind(refusal: AdminRefusal) -> FailureKind {
    FailureKind::new(refusal.kind())
}
