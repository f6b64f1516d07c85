//! The common model for rgmanager's and Pacemaker's syntax. Items refer to each other by their index in the lists of [`Rm`].

use std::collections::BTreeMap;
use std::ops::Range;

use base::NodeId;
use serde::{Deserialize, Serialize};

use super::resource_types::ResourceType;
use super::{Expression, Score};

/// The complete content of the `rm` section.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rm {
    /// The cluster's nodes, sorted by name.
    pub hosts: Vec<Host>,
    /// The settings that apply to all services.
    pub policy: Policy,
    /// The `failoverdomain` elements.
    pub domains: Vec<FailoverDomain>,
    /// rgmanager's resource definitions, including unused ones.
    pub definitions: Vec<ResourceDefinition>,
    /// The services in file order.
    pub services: Vec<Service>,
    /// All resources, grouped by service and in start order within each.
    pub resources: Vec<Resource>,
    /// The range of resources that each name in the file refers to.
    pub names: BTreeMap<String, Range<usize>>,
    /// The `location` constraints.
    pub locations: Vec<Location>,
    /// The `rule` children of `location` constraints.
    pub rules: Vec<LocationRule>,
    /// The `colocation` constraints, which contain no cycle among services.
    pub colocations: Vec<Colocation>,
    /// The `order` constraints and `depend` attributes.
    pub orders: Vec<Order>,
    /// The `order` constraints that wait for a stop or a demotion, and are not just the reverse of an entry in `orders`.
    pub stop_orders: Vec<StopOrder>,
    /// The start and promote events of all resources, in dependency order.
    pub events: Vec<(usize, Role)>,
    /// Top-level resources of third-party rgmanager agents, which are not run: the element's name and its line.
    pub third_party_resources: Vec<(String, u32)>,
}

impl Rm {
    /// Returns the resources that `name` refers to. The prefixes `service:` and `vm:` are optional.
    pub fn resources_by_name(&self, name: &str) -> Option<Range<usize>> {
        ["", "service:", "vm:"].iter().find_map(|kind| self.names.get(&format!("{kind}{name}"))).cloned()
    }

    /// Returns the index of the node called `name`.
    pub fn host(&self, name: &str) -> Option<usize> {
        self.hosts.iter().position(|host| base::text::same_name(&host.name, name))
    }

    /// Returns the service that a resource belongs to.
    #[inline]
    pub fn service_of(&self, resource: usize) -> &Service {
        &self.services[self.resources[resource].service]
    }

    /// Whether each instance of `order.then` waits only for the instance of `order.first` on the same node.
    pub fn is_interleaved(&self, order: &Order) -> bool {
        self.are_interleaved(order.first.start, order.then.start)
    }

    /// Like [`Rm::is_interleaved`], for an order between these two resources.
    pub fn are_interleaved(&self, first: usize, then: usize) -> bool {
        self.service_of(first).clone.is_some()
            && self.service_of(then).clone.is_some_and(|clone| clone.interleave)
    }

    /// Whether the instances of `resource` are notified about each other's actions.
    pub fn notifies(&self, resource: usize) -> bool {
        self.service_of(resource).clone.is_some_and(|clone| clone.notify)
            && self.resources[resource].has_external_ocf_agent()
    }

    /// Whether `resource` moves by live migration if possible.
    pub fn migrates(&self, resource: usize) -> bool {
        let configured = &self.resources[resource];
        configured.meta.allow_migrate
            && configured.has_external_ocf_agent()
            && self.service_of(resource).clone.is_none()
    }
}

/// A node on which services can run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// `clusternode/@nodeid`.
    pub id: NodeId,
    /// `clusternode/@name`.
    pub name: String,
    /// Whether the node is in standby, so that nothing may run on it.
    pub standby: bool,
    /// Whether the node is in maintenance, so that nothing is started or stopped on it.
    pub maintenance: bool,
    /// The node's permanent attributes.
    pub attributes: BTreeMap<String, String>,
}

impl Host {
    /// Creates the host for a node that the `rm` section does not mention.
    pub fn of(node: &crate::ClusterNode) -> Host {
        Host {
            id: node.id,
            name: node.name.clone(),
            standby: false,
            maintenance: false,
            attributes: BTreeMap::new(),
        }
    }
}

/// Attributes of `rm`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// `symmetric-cluster="0"`: Pacemaker-style resources run only on nodes that a `location` allows for them.
    pub opt_in: bool,
    /// `maintenance-mode`: nothing is started or stopped.
    pub maintenance: bool,
    /// `start-failure-is-fatal="0"`: a failed start counts like any other failure.
    pub retries_failed_starts: bool,
    /// `no-quorum-policy`.
    pub no_quorum: NoQuorum,
}

/// What a partition does without quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NoQuorum {
    /// Stops everything.
    #[default]
    Stop,
    /// Leaves all resources as they are.
    Freeze,
    /// Continues, but still waits for failed nodes to be fenced.
    Ignore,
    /// Demotes promotable clones, and stops everything else.
    Demote,
    /// Fences its own nodes.
    Suicide,
}

/// `failoverdomain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FailoverDomain {
    /// `@name`.
    pub name: String,
    /// Whether the members' priorities apply.
    pub ordered: bool,
    /// Whether the domain's services may run only on its members.
    pub restricted: bool,
    /// Whether a service that runs on a member stays there when a preferred member joins.
    pub nofailback: bool,
    /// The member hosts and their priorities, from 1 (best) to 100 (worst). Members without a priority rank last.
    #[serde(skip)]
    pub members: Vec<(usize, Option<u32>)>,
}

/// The definition of an rgmanager resource, which may be a `service`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceDefinition {
    /// The element's tag.
    pub element: String,
    /// The resource type.
    pub kind: &'static ResourceType,
    /// The value of its primary attribute.
    pub name: String,
    /// The configured attributes, in the order in which the type lists them.
    pub attributes: Vec<(String, String)>,
    /// The `action` elements.
    pub ops: Vec<Op>,
    /// Whether the resource is defined where it is used instead of in `resources`.
    pub inline: bool,
    /// The number of times that the definition is used.
    pub uses: usize,
}

/// The unit of placement: a `service` or `vm`, a `group`, a standalone `primitive`, or a `clone` of a group or primitive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// `service:NAME`, `vm:NAME`, or the Pacemaker ID.
    pub name: String,
    /// The service's resources. There is at least one, and all others depend on the first.
    pub resources: Range<usize>,
    /// The order in which the resources are started and promoted.
    pub start: Sequence,
    /// The order in which the resources are demoted and stopped.
    pub stop: Sequence,
    /// The service with the highest priority is placed first.
    pub priority: Score,
    /// The clone settings, if the service is a clone.
    pub clone: Option<CloneSettings>,
    /// The rgmanager settings, if the service is an rgmanager tree.
    pub tree: Option<TreeSettings>,
}

/// The order in which resources are acted on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sequence {
    /// A resource.
    Resource(usize),
    /// Sequentially: each item waits for the previous one.
    Sequential(Vec<Sequence>),
    /// Concurrently: no item waits for another.
    Concurrent(Vec<Sequence>),
}

impl Sequence {
    /// Flattens the sequence, for callers that handle one resource at a time.
    pub fn flat(&self) -> Vec<usize> {
        match self {
            Sequence::Resource(resource) => vec![*resource],
            Sequence::Sequential(all) | Sequence::Concurrent(all) => {
                all.iter().flat_map(Sequence::flat).collect()
            }
        }
    }
}

/// Attributes of `clone`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CloneSettings {
    /// `clone-max`.
    pub max: usize,
    /// `clone-node-max`.
    pub node_max: usize,
    /// `globally-unique`: instances are numbered, and each number runs only once.
    pub unique: bool,
    /// If this clone is ordered after another clone: whether each instance waits only for the other clone's instance on the same node.
    pub interleave: bool,
    /// Whether instances start and stop one at a time.
    pub ordered: bool,
    /// Whether instances are notified before and after any of them starts, stops or changes its role.
    pub notify: bool,
    /// `promoted-max`, if the clone is promotable. At most one instance per node is promoted.
    pub promoted_max: Option<usize>,
}

/// Attributes of `service`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeSettings {
    /// The index of the service's failover domain.
    pub domain: Option<usize>,
    /// Whether the service starts without being enabled explicitly.
    pub autostart: bool,
    /// Whether the service may share its node only with clones.
    pub exclusive: bool,
    /// The recovery policy after a failure.
    pub recovery: Recovery,
    /// The limits on restarts on the same node.
    pub restarts: RestartLimit,
}

/// `service/@recovery`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Restart on the same node, and relocate once the [`RestartLimit`] is reached.
    Restart,
    /// Restart on the same node, and disable once the [`RestartLimit`] is reached.
    RestartDisable,
    /// Restart on another node.
    Relocate,
    /// Do not restart.
    Disable,
}

/// `max_restarts` and `restart_expire_time`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestartLimit {
    /// The maximum number of restarts. `None` means unlimited.
    pub max: Option<usize>,
    /// How long a restart counts towards the limit. `None` means forever.
    pub expire_ms: Option<u64>,
}

/// `__independent_subtree`: a failure within the subtree restarts only the subtree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subtree {
    /// Whether the service fails once the subtree's restarts are used up. Otherwise the service continues without the subtree.
    pub critical: bool,
    /// `__max_restarts` and `__restart_expire_time`.
    pub restarts: RestartLimit,
}

/// A resource that one agent starts and stops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    /// The unique name: the Pacemaker ID, or the path through a tree (`service:web/fs:data`).
    pub name: String,
    /// The index of the resource's service.
    pub service: usize,
    /// The agent, such as `ocf:heartbeat:IPaddr2` or `systemd:nginx`. For an rgmanager resource, the element's tag.
    pub agent: String,
    /// The agent's parameters, including inherited values.
    pub parameters: Vec<(String, String)>,
    /// The resource that this one depends on: its parent in a tree, or the previous member of its group. A resource runs only on
    /// the same node as its dependency, and restarts with it.
    pub needs: Option<usize>,
    /// The `op` or `action` elements.
    pub ops: Vec<Op>,
    /// The meta attributes, including those inherited from enclosing elements.
    pub meta: Meta,
    /// The index of the definition, for an rgmanager resource.
    pub definition: Option<usize>,
    /// Set if this resource is the root of an independent subtree.
    pub subtree: Option<Subtree>,
}

impl Resource {
    /// Whether the agent is an OCF program. Other agents have no actions for notifications and migration.
    pub fn has_external_ocf_agent(&self) -> bool {
        self.agent.starts_with("ocf:")
            && !self.agent.starts_with("ocf:plinth:")
            && self.agent != "ocf:linbit:drbd"
    }

    /// Returns the failure policy for `operation` on an instance in `role`.
    pub fn on_fail(&self, operation: Operation, role: Role) -> OnFail {
        let applies =
            |op: &&Op| op.operation == operation && (operation != Operation::Monitor || op.role == role);
        let default_policy = if operation == Operation::Stop { OnFail::Fence } else { OnFail::Restart };
        self.ops.iter().filter(applies).find_map(|op| op.on_fail).unwrap_or(default_policy)
    }
}

/// Pacemaker's meta attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// `resource-stickiness`: the score added to the node on which the resource runs.
    pub stickiness: Score,
    /// `migration-threshold`: the number of failures that bans the resource from a node.
    pub threshold: Option<usize>,
    /// `failure-timeout`: all of the resource's failures on a node expire this long after its last failure there.
    pub failure_timeout_ms: Option<u64>,
    /// `target-role="Stopped"`.
    pub stopped: bool,
    /// `target-role="Unpromoted"`.
    pub unpromoted: bool,
    /// `is-managed="0"` or `maintenance="1"`.
    pub unmanaged: bool,
    /// `allow-migrate`.
    pub allow_migrate: bool,
}

/// `op` or `action`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Op {
    /// `@name`.
    pub operation: Operation,
    /// For a monitor, the role of the instances that it applies to.
    pub role: Role,
    /// `@interval`.
    pub interval_ms: Option<u64>,
    /// `@timeout`.
    pub timeout_ms: Option<u64>,
    /// `@on-fail`.
    pub on_fail: Option<OnFail>,
}

/// An operation that a resource agent performs. Nodes never send each other those after `Demote`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum Operation {
    Start,
    Stop,
    Monitor,
    Promote,
    Demote,
    Notify,
    MigrateTo,
    MigrateFrom,
}

impl Operation {
    /// Returns the action name that is passed to agents.
    pub fn as_str(self) -> &'static str {
        match self {
            Operation::Start => "start",
            Operation::Stop => "stop",
            Operation::Monitor => "monitor",
            Operation::Promote => "promote",
            Operation::Demote => "demote",
            Operation::Notify => "notify",
            Operation::MigrateTo => "migrate_to",
            Operation::MigrateFrom => "migrate_from",
        }
    }
}

/// `on-fail`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFail {
    /// Ignore the failure.
    Ignore,
    /// Leave the resource as it is.
    Block,
    /// Demote the resource. It may be promoted again.
    Demote,
    /// Stop the resource, then start it on any permitted node.
    Restart,
    /// Stop the resource, and keep it stopped.
    Stop,
    /// Move all resources off the node.
    Standby,
    /// Fence the node.
    Fence,
}

/// The role of an instance. A promoted instance is also started.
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
    /// The line number in cluster.conf.
    pub line: u32,
    /// The first resource of `@rsc`.
    pub resource: usize,
    /// `@role`.
    pub role: Role,
    /// `@node`.
    pub host: usize,
    /// `@score`.
    pub score: Score,
    /// `@expires`: the time, in seconds since 1970, from which the constraint no longer applies.
    pub expires_unix: Option<u64>,
}

/// A `rule` of a `location`, which scores the nodes whose attributes match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocationRule {
    /// The line number in cluster.conf.
    pub line: u32,
    /// The first resource of `location/@rsc`.
    pub resource: usize,
    /// `@role`.
    pub role: Role,
    /// The score for each matching node.
    pub score: RuleScore,
    /// `@expression`.
    pub expression: Expression,
}

/// The score that a rule gives to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuleScore {
    /// `@score`.
    Fixed(Score),
    /// `@score-attribute`: the value of this node attribute. A node that lacks the attribute gets `-INFINITY`.
    Attribute(String),
}

/// `colocation`: `with` is placed first, taking the preferences of `resource` into account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Colocation {
    /// The line number in cluster.conf.
    pub line: u32,
    /// The first resource of `@rsc`.
    pub resource: usize,
    /// `@rsc-role`.
    pub role: Role,
    /// The first resource of `@with-rsc`. If the score is `INFINITY`, this is instead the resource that must run for `@with-rsc`
    /// to count as running.
    pub with: usize,
    /// `@with-rsc-role`.
    pub with_role: Role,
    /// Whether `@with-rsc-role` is `Unpromoted`. If so, `with_role` is [`Role::Started`], and promoted instances do not count.
    pub with_unpromoted: bool,
    /// `@score`.
    pub score: Score,
}

/// `order`, or `service/@depend`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The line number in cluster.conf.
    pub line: u32,
    /// `@first`.
    pub first: Range<usize>,
    /// The resource that must run for `first` to count as running.
    pub needed: usize,
    /// The role that results from `@first-action`.
    pub first_role: Role,
    /// `@then`.
    pub then: Range<usize>,
    /// The role that results from `@then-action`.
    pub then_role: Role,
    /// `@kind`.
    pub kind: OrderKind,
    /// Whether the order applies in reverse when stopping or demoting.
    pub symmetrical: bool,
}

/// An `order` that waits for a stop or a demotion. It applies if a plan contains both actions, and never causes an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopOrder {
    /// The line number in cluster.conf.
    pub line: u32,
    /// `@first`.
    pub first: Range<usize>,
    /// The role that `@first-action` ends.
    pub first_role: Role,
    /// `@then`.
    pub then: Range<usize>,
    /// The role that `@then-action` begins or ends.
    pub then_role: Role,
    /// Whether `@then-action` is a start or a promotion.
    pub is_then_upward: bool,
}

/// `order/@kind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderKind {
    /// `then` does not start without `first`. If the order is symmetrical, `then` also stops and restarts with `first`.
    Mandatory,
    /// The order applies only if both resources have pending actions.
    Optional,
    /// Like `Optional`, and a start of one resource never overlaps a stop of the other.
    Serialize,
}
