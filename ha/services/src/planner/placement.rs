//! Placements, which say on which nodes each resource's instances are. A node is identified by its index among the configured
//! hosts.

use base::NODES_MAX;
use ha_conf::rm::{Colocation, Role};

use crate::planner::reasons::PlacementReason;

/// A set of nodes as a bitmask.
pub(crate) type NodeMask = u32;
pub(crate) const ALL_NODES: NodeMask = (1 << NODES_MAX) - 1;

pub(crate) fn only(node: usize) -> NodeMask {
    1 << node
}

pub(crate) fn has(nodes: NodeMask, node: usize) -> bool {
    nodes & only(node) != 0
}

/// The instances of each resource, sorted by node and number.
pub(crate) type Placement = Vec<Vec<PlacedInstance>>;

/// An instance on a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlacedInstance {
    pub node: usize,
    pub number: usize,
    pub role: Role,
    pub fault: Option<InstanceFault>,
    /// For an existing instance: why it must not be touched.
    pub blocked_reason: Option<PlacementReason>,
    /// For a desired instance: the highest role that it already has and keeps throughout the plan.
    pub retained_role: Option<Role>,
    /// For a desired instance that already exists: why it is not kept as it is.
    pub replacement_reason: Option<PlacementReason>,
}

/// What is wrong with an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InstanceFault {
    /// The instance must be demoted.
    Role,
    /// The instance must be stopped.
    Failed,
    /// The instance must be stopped, and an attempt to demote it has failed.
    DemoteFailed,
    /// The instance has not failed, but must be restarted.
    Outdated,
    /// The instance is also running on another node.
    MultipleActive,
    /// The instance has failed and is left alone.
    Blocked,
    /// The instance ends when its node is fenced.
    AwaitingFence,
}

impl PlacedInstance {
    pub fn new(node: usize, number: usize) -> PlacedInstance {
        PlacedInstance {
            node,
            number,
            role: Role::Started,
            fault: None,
            blocked_reason: None,
            retained_role: None,
            replacement_reason: None,
        }
    }

    pub fn location(&self) -> (usize, usize) {
        (self.node, self.number)
    }

    pub fn retains_role(&self, role: Role) -> bool {
        self.retained_role >= Some(role)
    }

    /// Whether the instance makes its resource prefer the current node.
    pub fn counts_for_stickiness(&self) -> bool {
        !matches!(self.fault, Some(InstanceFault::AwaitingFence | InstanceFault::MultipleActive))
    }
}

/// Returns the entry in `instances` that has the same node and number as `instance`.
pub(crate) fn find_same_instance<'a>(
    instances: &'a [PlacedInstance],
    instance: &PlacedInstance,
) -> Option<&'a PlacedInstance> {
    instances.iter().find(|other| other.location() == instance.location())
}

/// Returns the nodes of the `instances` that have `role` and satisfy `counts`.
pub(crate) fn nodes(
    instances: &[PlacedInstance],
    role: Role,
    counts: impl Fn(&PlacedInstance) -> bool,
) -> NodeMask {
    instances
        .iter()
        .filter(|instance| instance.role >= role && counts(instance))
        .fold(0, |all, instance| all | only(instance.node))
}

/// Returns the nodes on which the primary of `colocation` has the role that the colocation names.
pub(crate) fn primary_nodes(placement: &Placement, colocation: &Colocation) -> NodeMask {
    let counts = |instance: &PlacedInstance| !colocation.with_unpromoted || instance.role == Role::Started;
    nodes(&placement[colocation.with], colocation.with_role, counts)
}

/// Whether both placements have the same instances with the same nodes, roles and faults.
pub(crate) fn has_same_instances(a: &Placement, b: &Placement) -> bool {
    let key = |instance: &PlacedInstance| (instance.location(), instance.role, instance.fault);
    a.iter().zip(b).all(|(a, b)| a.iter().map(key).eq(b.iter().map(key)))
}
