//! The requests and replies of the `services.*` operations, which `ha_runner::operations` declares.
//!
//! Configuration changes use `cluster.configure`. A node whose cluster.conf has no services replies with a [`ManagerStatus`] that
//! lists none. The failure kind of a refused request is an [`AdminRefusal`] or `not_joined`.

use std::collections::BTreeMap;

use base::NodeId;
use ha_conf::rm::{Operation, Rm, Role, Score};
use serde::{Deserialize, Serialize};

use crate::manager::agent::{AgentCall, AgentOutcome, OcfCode};

/// An administrative request that does not change the configuration. Services and resources can be given by any name that
/// [`ha_conf::rm::Rm::resources_by_name`] accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum AdminRequest {
    /// Run the service regardless of `autostart` and past failures, on `node` if possible.
    Enable {
        service: String,
        node: Option<String>,
    },
    /// Stop the service until it is enabled.
    Disable {
        service: String,
    },
    /// Stop the service until it is enabled, or a node joins or leaves.
    Stop {
        service: String,
    },
    /// Move the service to `node`, or to any other node if `node` is omitted. For a promotable clone, move the promoted role. The move
    /// leaves no constraint behind. An rgmanager service stays on its new node until a node joins or leaves. A Pacemaker-style service
    /// is placed by its scores again as soon as the move has finished.
    Move {
        service: String,
        node: Option<String>,
    },
    /// Stop and start the resource on its current node.
    Restart {
        resource: String,
    },
    /// Suspend the management and failover of the service.
    Freeze {
        service: String,
    },
    Unfreeze {
        service: String,
    },
    /// Clear failures and probe again. An omitted resource or node means all of them.
    Cleanup {
        resource: Option<String>,
        node: Option<String>,
    },
    /// Prevent services from starting on any node.
    Lock,
    Unlock,
    /// Stop all services in order, so that all members can then leave. A halted member accepts no services until it rejoins.
    Halt,
    /// Undo `Halt`.
    Resume,
    /// An administrator confirms that a detached node is powered off, so that its services may be taken over.
    Release {
        node: String,
    },
}

/// Why an administrative request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum AdminRefusal {
    NoQuorum,
    UnknownService,
    /// The node is not in cluster.conf, or is not a member.
    UnknownNode,
    /// The service is already running, or already running on that node.
    Running,
    NotRunning,
    Frozen,
    Locked,
    /// None of the requested nodes can run the service.
    Impossible,
    /// A node has not been fenced yet, or this node does not know yet what is running.
    Pending,
}

impl AdminRefusal {
    /// Returns the name of the failure kind on the control socket.
    pub const fn kind(self) -> &'static str {
        match self {
            AdminRefusal::NoQuorum => "no_quorum",
            AdminRefusal::UnknownService => "unknown_service",
            AdminRefusal::UnknownNode => "unknown_node",
            AdminRefusal::Running => "running",
            AdminRefusal::NotRunning => "not_running",
            AdminRefusal::Frozen => "frozen",
            AdminRefusal::Locked => "locked",
            AdminRefusal::Impossible => "impossible",
            AdminRefusal::Pending => "pending",
        }
    }
}

/// Formats the error message for an unknown service.
pub fn unknown_service_message(rm: &Rm, name: &str) -> String {
    let known =
        rm.names.keys().map(|name| name.split_once(':').map_or(name.as_str(), |(_, short_name)| short_name));
    let hint = base::nearest(name, known).map_or(String::new(), |near| format!("; did you mean {near}?"));
    format!("unknown service {name:?}{hint}")
}

/// Formats the error message for an unknown node.
pub fn unknown_node_message(rm: &Rm, name: &str) -> String {
    let all: Vec<&str> = rm.hosts.iter().map(|host| host.name.as_str()).collect();
    format!("unknown node {name:?}; the configured nodes are {}", all.join(", "))
}

/// The request for `services.wait`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WaitRequest {
    /// The minimum `config_version`. A cluster that has settled with an earlier cluster.conf does not end the wait.
    pub config_version: u64,
    /// The timeout in milliseconds.
    pub limit_ms: u64,
}

/// The request for `services.explain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExplainRequest {
    /// A service, or one of its resources.
    pub service: String,
    /// Explain the placement as if these nodes had just failed.
    pub without: Vec<String>,
}

/// The explanation of a service's placement in the running cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainReply {
    /// The placement decision.
    pub explanation: crate::planner::Explanation,
    /// For each node that the service is planned to run on, the decision if that node fails.
    #[serde(rename = "deaths")]
    pub failover_plans: Vec<(String, crate::planner::Explanation)>,
    /// The estimated duration of the slowest of these failovers, or `None` if nothing would be taken over.
    pub budget: Option<FailoverPhases>,
}

/// The phases of a failover, in milliseconds. The time that the service's clients need to reconnect is not included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverPhases {
    /// The maximum time until the node is declared dead.
    pub detect_ms: u64,
    /// The maximum time until the other nodes agree that the node is dead.
    pub agree_ms: u64,
    /// The `post_fail_delay`.
    pub delay_ms: u64,
    /// The duration of the last fence by a device, if there has been one.
    pub fence_ms: Option<u64>,
    /// The agents' most recent durations, added up in the order of the plan.
    pub start_ms: u64,
    /// Whether the service is planned to run on a node that has no fence device. Failover from such a node waits for
    /// `fence_ack_manual`.
    #[serde(default)]
    pub needs_manual_fencing: bool,
}

/// The request for `services.preview`, which changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreviewRequest {
    /// The complete text of a cluster.conf to preview.
    pub text: Option<String>,
    /// An administrative request to preview.
    #[serde(rename = "wish")]
    pub request: Option<AdminRequest>,
}

/// The request for `services.debug`, which runs a resource's agent on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DebugRequest {
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// A start, a stop or a monitor.
    pub operation: Operation,
}

/// The reply to `services.debug`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DebugReply {
    /// How the agent was called.
    pub call: AgentCall,
    /// The agent's result.
    pub outcome: AgentOutcome,
}

/// The request and reply for `services.score`: the promotion score that an agent sets for this node's instance of a promotable
/// clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotionScore {
    /// The clone, or its primitive.
    pub resource: String,
    /// The score. [`Score::NEVER`] clears it. In a request, `None` only queries it. In a reply, `None` means that it is not set.
    pub score: Option<Score>,
}

/// The request for `services.attribute`, which reads or changes a transient node attribute. `master-RESOURCE` is a promotion score.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AttributeRequest {
    /// The attribute's name.
    pub name: String,
    /// The node that has the attribute, or `None` for this node.
    pub node: Option<String>,
    /// Whether the reply lists the values on all nodes.
    pub all_nodes: bool,
    /// The change, or `None` for a query.
    pub change: Option<AttributeChange>,
}

/// A change of a transient node attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttributeChange {
    /// Sets the value.
    Set {
        /// The new value.
        value: String,
        /// How long rules keep seeing the previous value after a change. `None` keeps the attribute's delay.
        delay_ms: Option<u64>,
        /// Whether the attribute is hidden from rules and from the status.
        is_private: bool,
    },
    /// Changes only the delay.
    Delay {
        /// The new delay.
        delay_ms: u64,
    },
    /// Deletes the attribute.
    Delete,
}

/// The request for `services.detach`, which keeps the services running the next time that this daemon stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetachRequest {
    /// False cancels an earlier request.
    #[serde(rename = "wanted")]
    pub detach: bool,
}

/// The state of the services as this node sees it. It does not include their configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ManagerStatus {
    /// The version of the cluster.conf that this node uses.
    pub config_version: u64,
    /// When that version arrived, in seconds since 1970.
    pub configured_unix: u64,
    /// Whether this partition has quorum.
    pub quorate: bool,
    /// The node that makes the plans.
    pub coordinator: Option<String>,
    /// Whether no action is in flight or pending.
    pub settled: bool,
    /// Whether [`AdminRequest::Lock`] is in effect.
    pub locked: bool,
    /// All nodes in cluster.conf, sorted by ID.
    pub nodes: Vec<NodeStatus>,
    /// The services in file order.
    pub services: Vec<ServiceStatus>,
    /// The instances that are running or starting, including those that are no longer in the configuration.
    pub instances: Vec<InstanceStatus>,
    /// The failures, oldest first.
    pub failures: Vec<FailureStatus>,
    /// The most important notices for an administrator, one sentence each: what everything is waiting for, what is frozen, and
    /// mistakes in `rm`.
    pub notices: Vec<String>,
    /// The services that are down or banned from a node after a failure. Each entry is one sentence with the command to run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// For each entry of `problems` whose service uses devices, the paths of those devices.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub problem_devices: BTreeMap<String, Vec<String>>,
    /// The transient attributes that rules see, and the promotion scores, by node name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, BTreeMap<String, String>>,
}

/// A node's status in the service manager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// `@nodeid`.
    pub id: NodeId,
    /// `@name`.
    pub name: String,
    /// The node's state.
    pub state: NodeState,
}

/// A node's state in the service manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The node is absent and runs nothing.
    Offline,
    /// The node has not reported yet what runs on it.
    Pending,
    /// The node accepts services, unless the configuration puts it in standby or maintenance.
    Online,
    /// The node is releasing its services in order to leave.
    Leaving,
    /// The node's daemon has stopped for a restart, and its services are still running.
    Detached,
    /// The node has failed and has not been fenced yet.
    Unclean,
}

/// The status of a service, the unit of placement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// [`ha_conf::rm::Service::name`].
    pub name: String,
    /// The overall state.
    pub state: ServiceState,
    /// The nodes on which any part of the service runs.
    pub owners: Vec<String>,
    /// The node on which the service ran before.
    pub last_owner: Option<String>,
    /// Whether [`AdminRequest::Freeze`] is in effect.
    pub frozen: bool,
    /// The number of failures on the current node.
    pub restarts: usize,
    /// When the service last started or stopped, in seconds since 1970. 0 means never.
    pub changed_unix: u64,
}

/// The service states of rgmanager.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceState {
    /// No part of the service is running, and it is not disabled.
    Stopped,
    /// The service is starting.
    Starting,
    /// The service is running, apart from any members that are not allowed to run.
    Started,
    /// The service is stopping.
    Stopping,
    /// A stop has failed.
    Failed,
    /// The service's node has failed.
    Recoverable,
    /// Part of the service has failed, and is being restarted.
    Recovering,
    /// The service is disabled by an administrator, `autostart`, `target-role` or `recovery`.
    Disabled,
}

impl ServiceState {
    /// Returns rgmanager's name for the state.
    pub fn as_str(self) -> &'static str {
        ["stopped", "starting", "started", "stopping", "failed", "recoverable", "recovering", "disabled"]
            [self as usize]
    }
}

/// The status of a resource on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceStatus {
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// The instance number in a `globally-unique` clone, or else 0.
    pub number: usize,
    /// The node's name.
    pub node: String,
    /// The role, or `None` while the instance is starting.
    pub role: Option<Role>,
    /// The operation in flight, other than a monitor.
    #[serde(rename = "under_way")]
    pub in_flight: Option<Operation>,
    /// The operation that failed, if the instance has not recovered yet.
    pub failed: Option<Operation>,
    /// The duration of the last start, promotion or demotion.
    pub took_ms: u64,
}

/// A failure that has not been cleared and has not expired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureStatus {
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// The node's name.
    pub node: String,
    /// The number of failures on this node. The other fields describe the last one.
    pub count: usize,
    /// The operation that failed.
    pub operation: Operation,
    /// The interval, if the operation was a monitor.
    pub interval_ms: u64,
    /// The agent's result code.
    pub code: OcfCode,
    /// The agent's explanation.
    pub reason: String,
    /// The time of the failure, in seconds since 1970.
    pub unix: u64,
    /// How long the agent ran.
    pub took_ms: u64,
}

/// How long a command under a cluster lock keeps running after the node's lease has expired. It is killed a second later.
pub const LOCK_LEASE_TOLERANCE: std::time::Duration = std::time::Duration::from_millis(3500);
/// How long after a storage fence no command starts under a cluster lock, because the fenced node's commands may still be running.
pub const LOCK_TAKEOVER_DELAY: std::time::Duration = std::time::Duration::from_secs(6);

/// The node's lease, for processes that no storage fence stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStatus {
    /// Differs after each restart of the daemon.
    pub daemon: u64,
    /// The remaining time of the lease, or 0 if the node has none.
    pub lease_ms: u64,
    /// How much longer commands may be running under the locks of fenced nodes.
    pub takeover_delay_ms: u64,
}
