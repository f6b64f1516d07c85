//! Delays the start of resources that may still be running on a fenced node ([`crate::manager::coverage`]).
//!
//! The delays are not replicated. Each node measures them on its own clock, from the moment at which it learns of the fence, so a new
//! coordinator never waits too briefly. What no delay ends, [`UnguardedNodes`], is replicated and stored.

use std::collections::BTreeMap;

use base::{Mono, NodeId};
use ha_conf::rm::Operation;

use crate::manager::catalog::Catalog;
use crate::manager::coverage::{Coverage, ReachedDisks};
use crate::manager::replicated_state::{ReplicatedState, StopCause};
use crate::manager::unguarded::UnguardedNodes;
use crate::planner::Action;

#[derive(Default)]
pub(crate) struct Takeovers {
    /// When this node learned of each node's latest fence, unless an operator confirmed that the node is off.
    pub fenced_at: BTreeMap<NodeId, Mono>,
    /// When each node last rejoined or was released, which ends the delays of earlier fences.
    cleared_at: BTreeMap<NodeId, Mono>,
    /// The value of the last [`crate::manager::ManagerAction::PersistUnguarded`].
    pub persisted: UnguardedNodes,
    /// Each node's last report.
    pub reached: BTreeMap<NodeId, ReachedDisks>,
}

impl Takeovers {
    pub fn new(persisted: UnguardedNodes) -> Takeovers {
        Takeovers { persisted, ..Takeovers::default() }
    }

    /// Records that nothing runs on `node` without the group's knowledge.
    pub fn clear(&mut self, node: NodeId, now: Mono) {
        self.cleared_at.insert(node, now);
    }

    /// Returns the fenced nodes that may still be running, each with the time of its fence.
    pub fn running_nodes(&self, replicated: &ReplicatedState, catalog: &Catalog) -> BTreeMap<NodeId, Mono> {
        let may_be_running = |(node, fenced_at): &(NodeId, Mono)| {
            catalog.self_fencing.nodes.contains(node)
                && replicated.member(*node).is_none()
                && self.cleared_at.get(node).is_none_or(|cleared_at| cleared_at < fenced_at)
        };

        self.fenced_at.iter().map(|(node, at)| (*node, *at)).filter(may_be_running).collect()
    }

    /// Returns the time before which `action` must not begin, and the node that is the reason.
    pub fn delay(
        &self,
        replicated: &ReplicatedState,
        catalog: &Catalog,
        action: &Action,
        now: Mono,
    ) -> Option<(Mono, NodeId)> {
        let Action::Agent(Operation::Start | Operation::Promote, instance) = action else { return None };
        let resource = &catalog.rm.resources[catalog.resource(&instance.resource)?];

        // A resource that has been stopped in the regular way since it last ran is on no fenced node.
        let last_stop = replicated.last_transitions.get(&resource.name).and_then(|last| last.before);
        if catalog.rm.services[resource.service].clone.is_none()
            && matches!(last_stop, Some((_, StopCause::Stopped)))
        {
            return None;
        }

        let unknown = ReachedDisks::new();
        let end = |(node, fenced_at): (NodeId, Mono)| {
            let delay = catalog.takeover_delay(resource, self.reached.get(&node).unwrap_or(&unknown))?;
            let never_stops = replicated.unguarded.contains(node, &resource.name)
                && catalog.coverage(resource) != Coverage::LeasedAddress;

            Some((if never_stops { Mono::NEVER } else { fenced_at + delay }, node))
        };

        self.running_nodes(replicated, catalog)
            .into_iter()
            .filter_map(end)
            .max()
            .filter(|(end, _)| *end > now)
    }
}
