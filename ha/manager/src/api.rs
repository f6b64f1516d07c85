//! What plinthd is asked about services over the control socket (common/control), and what it answers.
//!
//! | operation | question | answer |
//! |---|---|---|
//! | `services.status` | `{}` | [`Status`] |
//! | `services.configuration` | `{}` | `String`: the text of the cluster.conf that the node goes by |
//! | `services.outline` | `{}` | `String`: the same without all that may be a secret ([`ha_conf::draft::Draft::outline`]) |
//! | `services.wish` | [`Wish`] | [`Status`], once all that follows from it is done or has failed; before it [`Status`] as progress |
//! | `services.wait` | [`Wait`] | [`Status`], once it is settled or the time is over; the same progress |
//! | `services.explain` | [`About`] | [`Explained`] |
//! | `services.preview` | [`Preview`] | `[[String]]`: the steps that would follow, those of one list at once |
//! | `services.score` | [`Fitness`] | [`Fitness`]: what holds now |
//! | `services.detach` | [`Detach`] | `{}` |
//!
//! The configuration changes by `cluster.configure`. A node whose cluster.conf has no services answers with a [`Status`] that has none.
//! Refusals have the kinds of [`Refusal`], or `not_joined`.

use base::NodeId;
use ha_conf::rm::{Operation, Rm, Role, Score};
use serde::{Deserialize, Serialize};

use crate::agent::Code;

#[allow(missing_docs)]
pub mod op {
    pub const STATUS: &str = "services.status";
    pub const CONFIGURATION: &str = "services.configuration";
    pub const OUTLINE: &str = "services.outline";
    pub const WISH: &str = "services.wish";
    pub const WAIT: &str = "services.wait";
    pub const EXPLAIN: &str = "services.explain";
    pub const PREVIEW: &str = "services.preview";
    pub const SCORE: &str = "services.score";
    pub const DETACH: &str = "services.detach";
}

/// What an admin asks for, beside the configuration. Services and resources have any name that [`ha_conf::rm::Rm::named`] knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum Wish {
    /// It runs, whatever `autostart` says and however it has failed; on `node` if it can.
    Enable {
        service: String,
        node: Option<String>,
    },
    /// It does not run until it is enabled.
    Disable {
        service: String,
    },
    /// It does not run until it is enabled, or a node comes or goes.
    Stop {
        service: String,
    },
    /// It goes to `node`, or to any other one; of a promotable clone, the promoted role does. No constraint is left: one of
    /// rgmanager's stays until a node comes or goes, one of pacemaker's is placed by its scores again as soon as it has arrived.
    Move {
        service: String,
        node: Option<String>,
    },
    /// It is stopped and started in its place.
    Restart {
        resource: String,
    },
    /// It is neither touched nor taken over.
    Freeze {
        service: String,
    },
    Unfreeze {
        service: String,
    },
    /// Failures are forgotten, and what runs is looked up again: of all resources and on all nodes, where none is named.
    Cleanup {
        resource: Option<String>,
        node: Option<String>,
    },
    /// Nothing starts anywhere.
    Lock,
    Unlock,
    /// All members stop their services in order, and take none until they join anew: before all of them leave.
    Halt,
    /// That is taken back.
    Resume,
    /// A node that was detached is switched off, on an admin's word: its services may be taken over.
    Release {
        node: String,
    },
}

/// Why a wish is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Refusal {
    NoQuorum,
    UnknownService,
    /// Not in cluster.conf, or not there.
    UnknownNode,
    /// It runs, or runs there, already.
    Running,
    NotRunning,
    Frozen,
    Locked,
    /// No node that was asked for can take it.
    Impossible,
    /// A node is not fenced yet, or this one has not heard yet what runs.
    Pending,
}

impl Refusal {
    /// The kind of the control socket's failure.
    pub fn kind(self) -> &'static str {
        match self {
            Refusal::NoQuorum => "no_quorum",
            Refusal::UnknownService => "unknown_service",
            Refusal::UnknownNode => "unknown_node",
            Refusal::Running => "running",
            Refusal::NotRunning => "not_running",
            Refusal::Frozen => "frozen",
            Refusal::Locked => "locked",
            Refusal::Impossible => "impossible",
            Refusal::Pending => "pending",
        }
    }
}

/// What is said of a name that no service has.
pub fn no_service(rm: &Rm, name: &str) -> String {
    let known = rm.names.keys().map(|name| name.split_once(':').map_or(name.as_str(), |(_, own)| own));
    let hint = base::nearest(name, known).map_or(String::new(), |near| format!("; is it {near}?"));
    format!("there is no service {name:?}{hint}")
}

/// And of one that no node has.
pub fn no_node(rm: &Rm, name: &str) -> String {
    let all: Vec<&str> = rm.hosts.iter().map(|host| host.name.as_str()).collect();
    format!("there is no node {name:?}; there are {}", all.join(", "))
}

/// `services.wait`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Wait {
    /// What is settled for an earlier cluster.conf does not count.
    pub config_version: u64,
    /// How long at most.
    pub limit_ms: u64,
}

/// `services.explain`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct About {
    /// A service, or a resource of it.
    pub service: String,
    /// As if these nodes had just died.
    pub without: Vec<String>,
}

/// Why a service is where it is, in the cluster as it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explained {
    /// The decision.
    pub explanation: ha_services::Explanation,
    /// For each node that it is to run on: the decision after that one's death.
    pub deaths: Vec<(String, ha_services::Explanation)>,
    /// How long the slowest of these takeovers would take; none where nothing would be taken over.
    pub budget: Option<Budget>,
}

/// The steps of a takeover, in milliseconds. What users of the service then need to come back is their own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budget {
    /// Until the node counts as dead, at most.
    pub detect_ms: u64,
    /// Until the others agree on that, at most.
    pub agree_ms: u64,
    /// `post_fail_delay`
    pub delay_ms: u64,
    /// What the last fence by a device took; none where there was none.
    pub fence_ms: Option<u64>,
    /// What the agents took the last time, one after the other as the plan has them.
    pub start_ms: u64,
}

/// `services.preview`: nothing is changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Preview {
    /// The whole text of another cluster.conf.
    pub text: Option<String>,
    /// A wish.
    pub wish: Option<Wish>,
}

/// `services.score`: how fit this node's instance of a promotable clone is, by its agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fitness {
    /// The clone, or its primitive.
    pub resource: String,
    /// [`Score::NEVER`] takes it back. None in a question: it is only asked for; in an answer: there is none.
    pub score: Option<Score>,
}

/// `services.detach`: when this daemon ends next, its services go on running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detach {
    /// False takes it back.
    pub wanted: bool,
}

/// Services as this node sees them. What the configuration says of them is not repeated here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Of the cluster.conf that this node goes by.
    pub config_version: u64,
    /// When that came, seconds since 1970.
    pub configured_unix: u64,
    /// Whether this side has quorum.
    pub quorate: bool,
    /// The node that makes the plans.
    pub coordinator: Option<String>,
    /// Nothing is under way or left to do.
    pub settled: bool,
    /// [`Wish::Lock`].
    pub locked: bool,
    /// All of cluster.conf, by id.
    pub nodes: Vec<NodeStatus>,
    /// In the order of the file.
    pub services: Vec<ServiceStatus>,
    /// What runs, or is being started; also what the configuration has no more.
    pub instances: Vec<InstanceStatus>,
    /// The oldest first.
    pub failures: Vec<FailureStatus>,
    /// What an admin should know first, a sentence each: what everything waits for, what is frozen, mistakes of `rm`.
    pub notices: Vec<String>,
    /// Services that are down or have lost a node to a failure: one sentence each, with the command to type.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// A node as a place for services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// `@nodeid`.
    pub id: NodeId,
    /// `@name`.
    pub name: String,
    /// How it takes part.
    pub state: NodeState,
}

/// How a node takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// It is not there, and runs nothing.
    Offline,
    /// It has not said yet what runs on it.
    Pending,
    /// It takes services, unless the configuration has it in standby or maintenance.
    Online,
    /// It gives its services up, to leave.
    Leaving,
    /// Its daemon is away for a restart, and its services run.
    Detached,
    /// It is gone and not fenced.
    Unclean,
}

/// What is placed as one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// [`ha_conf::rm::Service::name`].
    pub name: String,
    /// As a whole.
    pub state: ServiceState,
    /// Where any of it runs.
    pub owners: Vec<String>,
    /// Where it ran before.
    pub last_owner: Option<String>,
    /// [`Wish::Freeze`].
    pub frozen: bool,
    /// Failures on its present node.
    pub restarts: usize,
    /// When it was last started or stopped, seconds since 1970; 0: never.
    pub changed_unix: u64,
}

/// rgmanager's states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceState {
    /// Nothing of it runs, and it is not disabled.
    Stopped,
    /// On its way up.
    Starting,
    /// It runs; a member that may not run is not counted.
    Started,
    /// On its way down.
    Stopping,
    /// A stop has failed.
    Failed,
    /// Its node is lost.
    Recoverable,
    /// Something of it has failed, and it is being restarted.
    Recovering,
    /// By a wish, `autostart`, `target-role` or `recovery`.
    Disabled,
}

impl ServiceState {
    /// As rgmanager says it.
    pub fn word(self) -> &'static str {
        ["stopped", "starting", "started", "stopping", "failed", "recoverable", "recovering", "disabled"]
            [self as usize]
    }
}

/// A resource on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceStatus {
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// Of a `globally-unique` clone; otherwise 0.
    pub number: usize,
    /// The node's name.
    pub node: String,
    /// None while it is being started.
    pub role: Option<Role>,
    /// What its agent is doing, other than a monitor.
    pub under_way: Option<Operation>,
    /// What has failed, and is not recovered yet.
    pub failed: Option<Operation>,
    /// How long its last start, promotion or demotion took.
    pub took_ms: u64,
}

/// Something that went wrong, and is not forgotten yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureStatus {
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// The node's name.
    pub node: String,
    /// How often it has failed there; all else is of the last time.
    pub count: usize,
    /// What.
    pub operation: Operation,
    /// Of a monitor.
    pub interval_ms: u64,
    /// What the agent said.
    pub code: Code,
    /// In its words.
    pub reason: String,
    /// When, seconds since 1970.
    pub unix: u64,
    /// How long it ran.
    pub took_ms: u64,
}
