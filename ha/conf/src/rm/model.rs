//! What both vocabularies become. Things name each other by their index in the lists of [`Rm`].

use std::collections::BTreeMap;
use std::ops::Range;

use base::NodeId;
use serde::{Deserialize, Serialize};

use super::Score;
use super::kinds::Kind;

/// All that `rm` says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rm {
    /// The cluster's nodes, by name.
    pub hosts: Vec<Host>,
    /// What holds for all services.
    pub policy: Policy,
    /// `failoverdomain`s.
    pub domains: Vec<Domain>,
    /// rgmanager's resources as they are written, used or not.
    pub definitions: Vec<Definition>,
    /// In the order of the file.
    pub services: Vec<Service>,
    /// Service after service, each in the order of its start.
    pub resources: Vec<Resource>,
    /// The resources that each name of the file stands for.
    pub names: BTreeMap<String, Range<usize>>,
    /// `location`s.
    pub locations: Vec<Location>,
    /// `colocation`s. They lead from no service back to itself.
    pub colocations: Vec<Colocation>,
    /// `order`s, and `depend`.
    pub orders: Vec<Order>,
    /// The start and the promotion of each resource, after all that they have to wait for.
    pub events: Vec<(usize, Role)>,
    /// Top-level resources of third-party rgmanager agents, which are not run: the element's name and its line.
    pub foreign: Vec<(String, u32)>,
}

impl Rm {
    /// The resources that `name` stands for; `service:` and `vm:` may be left out.
    pub fn named(&self, name: &str) -> Option<Range<usize>> {
        ["", "service:", "vm:"].iter().find_map(|kind| self.names.get(&format!("{kind}{name}"))).cloned()
    }

    /// The node of that name.
    pub fn host(&self, name: &str) -> Option<usize> {
        self.hosts.iter().position(|host| base::text::same_name(&host.name, name))
    }

    /// The service that a resource is part of.
    #[inline]
    pub fn service_of(&self, resource: usize) -> &Service {
        &self.services[self.resources[resource].service]
    }

    /// Whether each instance of `order.then` waits for the one on its own node alone.
    pub fn is_interleaved(&self, order: &Order) -> bool {
        self.service_of(order.first.start).clone.is_some()
            && self.service_of(order.then.start).clone.is_some_and(|clone| clone.interleave)
    }
}

/// A node, as a place for services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// `clusternode/@nodeid`.
    pub id: NodeId,
    /// `clusternode/@name`.
    pub name: String,
    /// Nothing may run there.
    pub standby: bool,
    /// Nothing is started or stopped there.
    pub maintenance: bool,
}

/// Attributes of `rm`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// `symmetric-cluster="0"`: pacemaker's resources run only on nodes that a `location` names for them.
    pub opt_in: bool,
    /// `maintenance-mode`: nothing is started or stopped.
    pub maintenance: bool,
    /// `start-failure-is-fatal="0"`: a failed start counts like any other failure.
    pub retries_starts: bool,
    /// `no-quorum-policy`.
    pub no_quorum: NoQuorum,
}

/// What a side without quorum does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NoQuorum {
    /// Stops everything.
    #[default]
    Stop,
    /// Touches nothing.
    Freeze,
    /// Goes on, and still waits for lost nodes to be fenced.
    Ignore,
    /// Demotes promotable clones, and stops all else.
    Demote,
    /// Fences its own nodes.
    Suicide,
}

/// `failoverdomain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Domain {
    /// `@name`.
    pub name: String,
    /// Priorities count.
    pub ordered: bool,
    /// Its services run on no other nodes.
    pub restricted: bool,
    /// A service that runs on a member stays there when a better one comes.
    pub nofailback: bool,
    /// Hosts, each with its priority: 1 is the best, 100 the worst, and none comes after that.
    #[serde(skip)]
    pub members: Vec<(usize, Option<u32>)>,
}

/// One of rgmanager's resources, a `service` among them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    /// The element's name.
    pub element: String,
    /// What is known of such elements.
    pub kind: &'static Kind,
    /// The value of its primary attribute.
    pub name: String,
    /// As they are given, in the order of its kind.
    pub attributes: Vec<(String, String)>,
    /// `action`s.
    pub ops: Vec<Op>,
    /// It is written where it is used, and not in `resources`.
    pub inline: bool,
    /// How often it is used.
    pub uses: usize,
}

/// What is placed as one: a `service` or `vm`, a `group`, a `primitive` by itself, a `clone` of one of these two.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// `service:NAME`, `vm:NAME`, or pacemaker's id.
    pub name: String,
    /// One at least; all need the first.
    pub resources: Range<usize>,
    /// How they start, and are promoted.
    pub start: Sequence,
    /// How they are demoted, and stop.
    pub stop: Sequence,
    /// The highest chooses its node first.
    pub priority: Score,
    /// Where it runs several times.
    pub clone: Option<Instances>,
    /// Where it is rgmanager's.
    pub tree: Option<Tree>,
}

/// Resources in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sequence {
    /// A resource.
    One(usize),
    /// Each waits for the one before.
    InTurn(Vec<Sequence>),
    /// None waits for another one.
    AtOnce(Vec<Sequence>),
}

impl Sequence {
    /// For who does one thing at a time.
    pub fn flat(&self) -> Vec<usize> {
        match self {
            Sequence::One(resource) => vec![*resource],
            Sequence::InTurn(all) | Sequence::AtOnce(all) => all.iter().flat_map(Sequence::flat).collect(),
        }
    }
}

/// Attributes of `clone`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instances {
    /// `clone-max`.
    pub max: usize,
    /// `clone-node-max`.
    pub node_max: usize,
    /// `globally-unique`: instances have numbers, and each number runs once.
    pub unique: bool,
    /// An order after another clone holds node by node.
    pub interleave: bool,
    /// One instance starts or stops at a time.
    pub ordered: bool,
    /// `promoted-max` of a promotable clone; one a node at most.
    pub promoted_max: Option<usize>,
}

/// Attributes of `service`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tree {
    /// Its failover domain.
    pub domain: Option<usize>,
    /// It runs without being enabled.
    pub autostart: bool,
    /// It shares its node with nothing but clones.
    pub exclusive: bool,
    /// What follows a failure.
    pub recovery: Recovery,
    /// How often it is restarted in its place.
    pub restarts: Restarts,
}

/// `service/@recovery`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// In its place, and elsewhere once [`Restarts`] are used up.
    Restart,
    /// In its place, and not at all once they are used up.
    RestartDisable,
    /// Elsewhere.
    Relocate,
    /// Not at all.
    Disable,
}

/// `max_restarts` and `restart_expire_time`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restarts {
    /// Without it, any number.
    pub max: Option<usize>,
    /// For how long a restart counts; without it, for ever.
    pub expire_ms: Option<u64>,
}

/// `__independent_subtree`: a failure in it restarts nothing else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subtree {
    /// Once its restarts are used up, the service has failed. Otherwise it goes on without the subtree.
    pub critical: bool,
    /// `__max_restarts` and `__restart_expire_time`.
    pub restarts: Restarts,
}

/// What one agent starts and stops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    /// No other one has it: pacemaker's id, or the way through a tree (`service:web/fs:data`).
    pub name: String,
    /// What it is part of.
    pub service: usize,
    /// `ocf:heartbeat:IPaddr2`, `systemd:nginx`; for rgmanager's, the element's name.
    pub agent: String,
    /// What the agent is given, inherited values among it.
    pub parameters: Vec<(String, String)>,
    /// It runs only beside this one, and is restarted with it: its parent in a tree, the member before it in a group.
    pub needs: Option<usize>,
    /// `op`s or `action`s.
    pub ops: Vec<Op>,
    /// With what it has from the elements around it.
    pub meta: Meta,
    /// How it is written, where it is rgmanager's.
    pub definition: Option<usize>,
    /// Where an independent subtree begins with it.
    pub subtree: Option<Subtree>,
}

impl Resource {
    /// What follows when `operation` fails for an instance in `role`.
    pub fn on_fail(&self, operation: Operation, role: Role) -> OnFail {
        let fits =
            |op: &&Op| op.operation == operation && (operation != Operation::Monitor || op.role == role);
        let usual = if operation == Operation::Stop { OnFail::Fence } else { OnFail::Restart };
        self.ops.iter().filter(fits).find_map(|op| op.on_fail).unwrap_or(usual)
    }
}

/// pacemaker's meta attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// `resource-stickiness`: what the node gets on which it runs.
    pub stickiness: Score,
    /// `migration-threshold`: so many failures keep it from a node.
    pub threshold: Option<usize>,
    /// `failure-timeout`: so long after the last failure on a node, all of them are forgotten.
    pub failure_timeout_ms: Option<u64>,
    /// `target-role="Stopped"`.
    pub stopped: bool,
    /// `target-role="Unpromoted"`.
    pub unpromoted: bool,
    /// `is-managed="0"` or `maintenance="1"`.
    pub unmanaged: bool,
}

/// `op` or `action`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Op {
    /// `@name`.
    pub operation: Operation,
    /// Of a monitor: which instances it is for.
    pub role: Role,
    /// `@interval`.
    pub interval_ms: Option<u64>,
    /// `@timeout`.
    pub timeout_ms: Option<u64>,
    /// `@on-fail`.
    pub on_fail: Option<OnFail>,
}

/// What an agent is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Operation {
    Start,
    Stop,
    Monitor,
    Promote,
    Demote,
}

impl Operation {
    /// As agents are told.
    pub fn word(self) -> &'static str {
        match self {
            Operation::Start => "start",
            Operation::Stop => "stop",
            Operation::Monitor => "monitor",
            Operation::Promote => "promote",
            Operation::Demote => "demote",
        }
    }
}

/// `on-fail`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFail {
    /// As if it had not failed.
    Ignore,
    /// It is left as it is.
    Block,
    /// It is demoted, and may be promoted again.
    Demote,
    /// It is stopped, and started where it may.
    Restart,
    /// It is stopped, and started nowhere.
    Stop,
    /// Everything leaves its node.
    Standby,
    /// Its node is fenced.
    Fence,
}

/// How far an instance has come. One that is promoted is started, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Role {
    Started,
    Promoted,
}

/// `location`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// Where it is written.
    pub line: u32,
    /// The first one of `@rsc`.
    pub resource: usize,
    /// `@role`.
    pub role: Role,
    /// `@node`.
    pub host: usize,
    /// `@score`.
    pub score: Score,
    /// `@expires`: from then on it does not count, seconds since 1970.
    pub expires_unix: Option<u64>,
}

/// `colocation`: `with` chooses first, and has an ear for what `resource` wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Colocation {
    /// Where it is written.
    pub line: u32,
    /// The first one of `@rsc`.
    pub resource: usize,
    /// `@rsc-role`.
    pub role: Role,
    /// The first one of `@with-rsc`; where the score is `INFINITY`, the one that shows that all of it runs.
    pub with: usize,
    /// `@with-rsc-role`.
    pub with_role: Role,
    /// `@score`.
    pub score: Score,
}

/// `order`, or `service/@depend`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// Where it is written.
    pub line: u32,
    /// `@first`.
    pub first: Range<usize>,
    /// The one of them that shows that all of it runs.
    pub needed: usize,
    /// What `@first-action` leads to.
    pub first_role: Role,
    /// `@then`.
    pub then: Range<usize>,
    /// What `@then-action` leads to.
    pub then_role: Role,
    /// `@kind`.
    pub kind: OrderKind,
    /// On the way down it holds in reverse.
    pub symmetrical: bool,
}

/// `order/@kind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderKind {
    /// The second does not start without the first; where the order is symmetrical, it stops and restarts with it.
    Mandatory,
    /// It holds where both have something to do.
    Optional,
    /// The same, and no start of one overlaps a stop of the other.
    Serialize,
}
