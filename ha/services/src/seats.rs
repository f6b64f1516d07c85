//! Placements: which instances of each resource are on which nodes. A node is its index among the configuration's hosts.

use base::NODES_MAX;
use ha_conf::rm::Role;

use crate::why::Why;

/// A set of nodes, a bit for each.
pub(crate) type Nodes = u32;
pub(crate) const ALL: Nodes = (1 << NODES_MAX) - 1;

pub(crate) fn only(node: usize) -> Nodes {
    1 << node
}

pub(crate) fn has(nodes: Nodes, node: usize) -> bool {
    nodes & only(node) != 0
}

/// The seats of each resource, by node and number.
pub(crate) type Placement = Vec<Vec<Seat>>;

/// An instance on a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seat {
    pub node: usize,
    pub number: usize,
    pub role: Role,
    pub fault: Option<Fault>,
    /// Of one that is there: why it must not be touched.
    pub held: Option<Why>,
    /// Of one that is wanted: up to which role it is there already, and stays so all the way.
    pub kept: Option<Role>,
    /// Of one that is wanted and there: why it is not kept.
    pub redone: Option<Why>,
}

/// What is wrong with an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// It has to be demoted.
    Role,
    /// It has to be stopped.
    Failed,
    /// The same, and demoting it was tried in vain.
    Stuck,
    /// It has to be started anew, and has not failed.
    Outdated,
    /// It runs on another node too.
    Twice,
    /// It failed, and is left alone.
    Blocked,
    /// It ends with the fencing of its node.
    Lost,
}

impl Seat {
    pub fn new(node: usize, number: usize) -> Seat {
        Seat { node, number, role: Role::Started, fault: None, held: None, kept: None, redone: None }
    }

    pub fn place(&self) -> (usize, usize) {
        (self.node, self.number)
    }

    pub fn is_kept(&self, role: Role) -> bool {
        self.kept >= Some(role)
    }

    /// Whether it is a reason to stay on its node.
    pub fn is_at_home(&self) -> bool {
        !matches!(self.fault, Some(Fault::Lost | Fault::Twice))
    }
}

/// The one of `seats` that is in the same place as `seat`.
pub(crate) fn beside<'a>(seats: &'a [Seat], seat: &Seat) -> Option<&'a Seat> {
    seats.iter().find(|other| other.place() == seat.place())
}

/// The nodes of those `seats` that have `role`, and for which `counts` holds.
pub(crate) fn nodes(seats: &[Seat], role: Role, counts: impl Fn(&Seat) -> bool) -> Nodes {
    seats.iter().filter(|seat| seat.role >= role && counts(seat)).fold(0, |all, seat| all | only(seat.node))
}

/// Whether the same instances are in the same places, roles and health.
pub(crate) fn are_alike(a: &Placement, b: &Placement) -> bool {
    let told = |seat: &Seat| (seat.place(), seat.role, seat.fault);
    a.iter().zip(b).all(|(a, b)| a.iter().map(told).eq(b.iter().map(told)))
}
