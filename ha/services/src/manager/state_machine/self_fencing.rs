//! Both sides of a takeover after a storage fence ([`crate::manager::coverage`]): what this node's guard stops, and what this node waits for.

use std::collections::BTreeMap;

use base::{Mono, NodeId, SharedSort};
use ha_cluster::node::group::GroupMembers;
use ha_conf::rm::{Operation, Resource, Role};

use super::{JoinState, Manager};
use crate::manager::actions::ManagerAction;
use crate::manager::coverage::{Coverage, GuardPlan, ReachedDisks, StopSequence};
use crate::manager::replicated_state::{Absence, ReplicatedState};
use crate::manager::unguarded::Unguarded;
use crate::manager::wire;
use crate::planner::Plan;

impl Manager {
    /// Sets when this node learned of each node's latest fence. Fences that an operator confirmed must be left out. The caller must do
    /// this whenever it updates the node conditions. Returns whether anything has changed.
    pub fn set_fence_times(&mut self, fenced_at: BTreeMap<NodeId, Mono>) -> bool {
        let has_changed = self.takeovers.fenced_at != fenced_at;
        if has_changed {
            self.takeovers.fenced_at = fenced_at;
            self.coordinator.invalidate_plan();
        }

        has_changed
    }

    /// Whether the caller should find out if this node's fence devices reach the resource's disks.
    pub fn depends_on_disk_reach(&self, resource: &str) -> bool {
        let catalog = &self.catalog;

        catalog.self_fencing.nodes.contains(&self.me)
            && catalog
                .resource(resource)
                .is_some_and(|at| catalog.coverage(&catalog.rm.resources[at]) == Coverage::Disk)
    }

    /// Records whether each of this node's fence methods stops its writes to the disks of a running resource. If so, the resource
    /// needs no guard, and other nodes take it over without a delay.
    pub fn set_disk_reach(&mut self, resource: &str, is_reached: bool) {
        let entry = self.worker.entries().find(|(key, _)| key.resource == resource);
        let digest = entry.map(|(_, entry)| entry.spec.digest).filter(|_| is_reached);
        if self.reached_disks.get(resource).copied() == digest {
            return;
        }

        self.reached_disks.retain(|name, _| name != resource && self.catalog.resource(name).is_some());
        self.reached_disks.extend(digest.map(|digest| (resource.to_owned(), digest)));
        self.publish_disk_reach();
    }

    fn publish_disk_reach(&mut self) {
        self.outbox.actions.push(ManagerAction::Broadcast(wire::encode_reach(&self.reached_disks)));
    }

    pub(super) fn on_disk_reach(&mut self, from: NodeId, reached: ReachedDisks) {
        self.takeovers.reached.insert(from, reached);
    }

    /// Updates the takeovers. It must run before the replicated state changes, which then no longer shows who was detached.
    pub(super) fn track_takeovers(&mut self, now: Mono, members: &GroupMembers) {
        for node in members.awaiting_fence.iter().map(|incarnation| incarnation.node) {
            let unguarded = self.unguarded_on(node).filter(|_| !members.all.contains(&node));

            if let (JoinState::Joined(replicated), Some(unguarded)) = (&mut self.join_state, unguarded) {
                replicated.unguarded.add(node, unguarded);
            }
        }

        for node in members.joined.iter().map(|incarnation| incarnation.node) {
            self.takeovers.clear(node, now);
            self.takeovers.reached.remove(&node);
        }

        if !members.joined.is_empty() && !self.reached_disks.is_empty() {
            self.publish_disk_reach();
        }
    }

    /// Returns what no guard stops on a node that has just failed. Later changes of the settings do not reach its guard.
    fn unguarded_on(&self, node: NodeId) -> Option<Unguarded> {
        let JoinState::Joined(replicated) = &self.join_state else { return None };
        let catalog = &self.catalog;

        match replicated.absent.get(&node) {
            _ if !catalog.self_fencing.nodes.contains(&node) => None,
            Some(Absence::Detached { .. }) => Some(Unguarded::Everything),
            Some(Absence::AwaitingFence | Absence::Fenced) => None,
            None => {
                let running = replicated.state.running.keys().filter(|instance| instance.node == node);
                let resources = running.filter_map(|instance| catalog.resource(&instance.resource));
                let left_alone =
                    resources.map(|at| &catalog.rm.resources[at]).filter(|one| self.is_left_alone(one));

                Some(Unguarded::Resources(left_alone.map(|one| one.name.clone()).collect()))
            }
        }
    }

    /// Stores the unguarded nodes, because this node may be the only one to return after a restart.
    pub(super) fn persist_unguarded(&mut self) {
        let JoinState::Joined(replicated) = &self.join_state else { return };

        // Until this node has reported, the group may not have received its list.
        if !replicated.member(self.me).is_some_and(|me| me.has_reported) {
            return;
        }

        // The next group will not know that an operator or a power switch has proved a node to be off.
        let may_be_running = |node: &NodeId| {
            self.inactive_grace_end.is_some()
                || self.takeovers.fenced_at.contains_key(node)
                || replicated.absent.get(node) == Some(&Absence::AwaitingFence)
        };

        let mut unguarded = replicated.unguarded.clone();
        unguarded.nodes.retain(|node, _| may_be_running(node));

        if unguarded != self.takeovers.persisted {
            self.takeovers.persisted = unguarded.clone();
            self.outbox.actions.push(ManagerAction::PersistUnguarded(unguarded));
        }
    }

    /// Whether the cluster leaves a resource to its administrators, so that no guard stops it.
    fn is_left_alone(&self, resource: &Resource) -> bool {
        let rm = &self.catalog.rm;

        rm.policy.maintenance
            || resource.meta.unmanaged
            || self.persisted_settings.frozen.contains(&rm.services[resource.service].name)
    }

    /// Returns what the guard must stop. The caller must pass it on before it performs the actions of [`Manager::poll`].
    pub fn guard_plan(&self) -> GuardPlan {
        let catalog = &self.catalog;
        if !catalog.self_fencing.nodes.contains(&self.me) {
            return GuardPlan::default();
        }

        let mut entries: Vec<_> = self.worker.entries().collect();
        entries.shared_sort_by_key(|(_, entry)| std::cmp::Reverse(entry.serial));

        let mut by_group: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (key, entry) in entries {
            let Some(resource) = catalog.resource(&key.resource).map(|at| &catalog.rm.resources[at]) else {
                continue;
            };

            if !self.is_left_alone(resource) && catalog.is_guarded(resource, &self.reached_disks) {
                let demote = (entry.role == Role::Promoted).then_some(Operation::Demote);
                let calls = demote.into_iter().chain([Operation::Stop]);

                by_group
                    .entry(catalog.constraint_group(resource.service))
                    .or_default()
                    .extend(calls.map(|operation| entry.spec.build_call(key, operation, 0, catalog)));
            }
        }

        let sequences = by_group.into_iter().map(|(group, calls)| StopSequence {
            limit_ms: catalog.stop_time(group, &self.reached_disks).as_millis() as u64,
            calls,
        });

        GuardPlan {
            tolerance_ms: catalog.self_fencing.tolerance.as_millis() as u64,
            sequences: sequences.collect(),
        }
    }

    /// Probes all resources again, because the guard has stopped some of them.
    pub fn on_guard_acted(&mut self) {
        self.worker.schedule_reprobe(|_| true);
        self.announce_probing();
    }

    /// Returns a notice for each fenced node that a step of `plan` waits for.
    pub(super) fn takeover_notices(
        &self,
        replicated: &ReplicatedState,
        plan: &Plan,
        now: Mono,
    ) -> Vec<String> {
        let mut waiting: BTreeMap<NodeId, Vec<&str>> = BTreeMap::new();
        for step in &plan.steps {
            if let Some(((_, node), instance)) =
                self.takeovers.delay(replicated, &self.catalog, &step.action, now).zip(step.action.instance())
            {
                waiting.entry(node).or_default().push(&instance.resource);
            }
        }

        let notice = |(node, resources): (NodeId, Vec<&str>)| {
            let name = self.catalog.node_name(node);
            let until = if replicated.unguarded.nodes.get(&node) == Some(&Unguarded::Everything) {
                "it rejoins, because it was detached"
            } else if resources.iter().any(|resource| replicated.unguarded.contains(node, resource)) {
                "it rejoins, because the cluster did not manage them when it failed"
            } else {
                "it has had time to stop them"
            };

            format!(
                "{name} is fenced but may still run {}, which will not start until {until}; if it is powered off, run `{}`",
                resources.join(", "),
                base::shell_command!("plinth service release {}", name)
            )
        };

        waiting.into_iter().map(notice).collect()
    }
}
