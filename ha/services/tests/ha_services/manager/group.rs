//! A model of the cluster layer that the managers run on. It provides totally ordered messages and power fencing. When a node rejoins,
//! that proves that its previous incarnation has ended.

use std::collections::{BTreeMap, BTreeSet};

use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use ha_cluster::node::group::{GroupEvent, GroupMembers};
use ha_services::manager::NodeCondition;

use crate::manager::world::{Mutation, SimEvent, World, id, ms};

/// How long an unreachable node's lease stays valid. The node is declared dead slightly later.
pub const LEASE_MS: u64 = 400;
pub const DECLARED_DEAD_MS: u64 = 500;
/// The maximum duration of fencing while no faults are injected.
pub const FENCE_MS: u64 = 1000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberState {
    #[default]
    Offline,
    /// A member of the cluster, but not of the group.
    Outside,
    In,
    Victim,
}

#[derive(Default)]
pub struct Group {
    sequence: u64,
    /// Nodes that startup fencing powered off and that have not returned.
    fenced_at_start: BTreeSet<usize>,
}

fn incarnation_of(node: usize) -> NodeIncarnation {
    NodeIncarnation { cluster: "c".into(), node: id(node), incarnation: Incarnation(1), epoch: Epoch(1) }
}

impl World {
    pub fn nodes_in_state(&self, state: MemberState) -> Vec<usize> {
        (0..self.hosts.len()).filter(|&node| self.hosts[node].member_state == state).collect()
    }

    pub fn node_conditions(&self) -> BTreeMap<NodeId, NodeCondition> {
        let condition = |state| match state {
            MemberState::Offline => None,
            MemberState::Outside if self.mutation == Some(Mutation::HideRestartedNode) => None,
            MemberState::Victim if self.mutation == Some(Mutation::ReportFenceEarly) => None,
            MemberState::Outside | MemberState::In => Some(NodeCondition::Member),
            MemberState::Victim => Some(NodeCondition::Victim),
        };
        self.hosts
            .iter()
            .enumerate()
            .filter_map(|(node, host)| {
                let off = self.group.fenced_at_start.contains(&node).then_some(NodeCondition::PoweredOff);
                Some((id(node), condition(host.member_state).or(off)?))
            })
            .collect()
    }

    fn notify(&mut self, node: usize, event: GroupEvent) {
        if let Some(daemon) = &mut self.hosts[node].daemon {
            daemon.inbox.push_back(event);
            self.schedule(node, (0, 3), SimEvent::DeliverGroupEvent);
        }
    }

    fn notify_each(&mut self, event: &GroupEvent) {
        for node in self.nodes_in_state(MemberState::In) {
            self.notify(node, event.clone());
        }
    }

    fn change_membership(&mut self, joined: Option<usize>, left: Option<usize>) {
        self.group.sequence += 1;
        let members = GroupMembers {
            position: self.group.sequence,
            all: self.nodes_in_state(MemberState::In).into_iter().map(id).collect(),
            joined: joined.map(incarnation_of).into_iter().collect(),
            left: left.map(id).into_iter().collect(),
            awaiting_fence: self
                .nodes_in_state(MemberState::Victim)
                .into_iter()
                .map(incarnation_of)
                .collect(),
        };

        // Quorum is suspended during the view change.
        self.notify_each(&GroupEvent::Suspended);
        self.notify_each(&GroupEvent::Members(members));
        self.notify_each(&GroupEvent::Active { incarnation: incarnation_of(0), epoch: Epoch(1) });
    }

    /// Wakes all daemons after a change in node status.
    fn wake_all(&mut self) {
        for node in 0..self.hosts.len() {
            self.schedule(node, (0, 3), SimEvent::DeliverGroupEvent);
        }
    }

    pub fn deliver(&mut self, node: usize) {
        let now = self.now(node);
        let host = &mut self.hosts[node];
        let Some(daemon) = host.daemon.as_mut().filter(|_| host.unreachable_since.is_none()) else { return };
        let Some(event) = daemon.inbox.pop_front() else { return };
        match event {
            GroupEvent::Active { .. } if host.member_state == MemberState::In => {
                daemon.lease = Mono::NEVER;
                daemon.lease_regained_at = now.mono;
            }
            GroupEvent::Suspended | GroupEvent::Evicted { .. } => daemon.lease = Mono::ZERO,
            _ => {}
        }

        daemon.manager.on_group_event(now, &event);
    }

    pub fn sequence_message(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        let daemon = host.daemon.as_mut().filter(|_| host.unreachable_since.is_none());
        match (daemon.and_then(|daemon| daemon.outbox.pop_front()), host.member_state) {
            (Some(Some(bytes)), MemberState::In) => {
                self.notify_each(&GroupEvent::Message { from: id(node), bytes: bytes.into() });
            }
            (Some(None), _) => {
                self.log_event(node, "has released its resources");
                self.rejoin_cluster(node);
            }
            _ => {}
        }
    }

    /// Adds the node to the cluster without state, which proves that its previous incarnation has ended.
    pub fn rejoin_cluster(&mut self, node: usize) {
        if matches!(self.hosts[node].member_state, MemberState::In | MemberState::Outside) {
            self.declare_dead(node);
        }

        let is_first = self.nodes_in_state(MemberState::In).is_empty()
            && self.nodes_in_state(MemberState::Outside).is_empty();
        let is_late = !is_first && self.group.sequence > 0;
        let was_active =
            |other: &usize| is_late && *other != node && !self.group.fenced_at_start.contains(other);

        self.hosts[node].predecessors = (0..self.hosts.len()).filter(was_active).map(id).collect();
        if self.startup_fencing && is_first {
            for other in self.nodes_in_state(MemberState::Offline).into_iter().filter(|&other| other != node)
            {
                self.hosts[other].actual.clear();
                self.hosts[other].ledger = Default::default();
                self.group.fenced_at_start.insert(other);
            }
        }

        self.group.fenced_at_start.remove(&node);
        if std::mem::replace(&mut self.hosts[node].member_state, MemberState::Outside) == MemberState::Victim
        {
            self.notify_each(&GroupEvent::Fenced(incarnation_of(node)));
        }

        self.wake_all();
        self.schedule(node, (0, 1), SimEvent::Configured);
        self.schedule(node, (1, 300), SimEvent::Join);
    }

    pub fn join(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        if host.member_state == MemberState::Outside
            && host.unreachable_since.is_none()
            && host.daemon.is_some()
        {
            host.member_state = MemberState::In;
            self.change_membership(Some(node), None);
        }
    }

    fn declare_dead(&mut self, node: usize) {
        self.log_event(node, "is declared dead");
        self.last_disruption = Some(self.time.now());

        if std::mem::replace(&mut self.hosts[node].member_state, MemberState::Victim) == MemberState::In {
            self.change_membership(None, Some(node));
        }

        if self.mutation == Some(Mutation::ReportFenceEarly) {
            self.notify_each(&GroupEvent::Fenced(incarnation_of(node)));
        }

        self.wake_all();
    }

    /// Makes the node unreachable.
    pub fn make_unreachable(&mut self, node: usize) {
        let now = self.time.now();
        let host = &mut self.hosts[node];
        host.unreachable_since = Some(now);

        for daemon in host.daemon.iter_mut() {
            daemon.lease = daemon.lease.min(now + ms(LEASE_MS));
        }

        self.schedule(node, (LEASE_MS, LEASE_MS + 1), SimEvent::Suspended);
        self.schedule(node, (DECLARED_DEAD_MS, DECLARED_DEAD_MS + 1), SimEvent::HeartbeatTimeout);
    }

    pub fn suspend(&mut self, node: usize) {
        let now = self.now(node);
        if self.hosts[node].unreachable_since.is_some()
            && let Some(manager) = self.manager(node)
        {
            manager.on_group_event(now, &GroupEvent::Suspended);
        }
    }

    pub fn on_heartbeat_timeout(&mut self, node: usize) {
        if self.hosts[node]
            .unreachable_since
            .is_some_and(|since| since + ms(DECLARED_DEAD_MS) <= self.time.now())
        {
            self.expel(node);
        }
    }

    /// Removes the node from the cluster and fences it.
    pub fn expel(&mut self, node: usize) {
        if self.hosts[node].member_state == MemberState::In
            && self.hosts[node].unreachable_since.is_none()
            && self.random_below(2) == 0
        {
            self.log_event(node, "is powered off before it is declared dead");
            self.power_off(node);
            self.hosts[node].member_state = MemberState::Offline;
            self.change_membership(None, Some(node));
            self.notify_each(&GroupEvent::Fenced(incarnation_of(node)));

            if self.is_injecting_faults {
                self.schedule(node, (1000, 30_000), SimEvent::Boot);
            }

            return;
        }

        if matches!(self.hosts[node].member_state, MemberState::In | MemberState::Outside) {
            self.declare_dead(node);
            if self.hosts[node].unreachable_since.is_none() {
                self.evict(node);
            }
        }

        if self.hosts[node].member_state == MemberState::Victim {
            let bound = if self.is_injecting_faults && self.random_below(3) == 0 { 60_000 } else { FENCE_MS };
            self.schedule(node, (10, bound), SimEvent::Fenced);
        }
    }

    fn evict(&mut self, node: usize) {
        if let Some(daemon) = &mut self.hosts[node].daemon {
            daemon.lease = Mono::ZERO;
        }
        self.notify(node, GroupEvent::Evicted { reason: "declared dead by the other nodes".into() });
    }

    pub fn complete_fence(&mut self, node: usize) {
        if self.hosts[node].member_state == MemberState::Victim {
            self.log_event(node, if self.storage_fences.is_some() { "is cut off" } else { "is powered off" });
            for host in self.hosts.iter_mut() {
                _ = host.predecessors.remove(&id(node));
            }

            match &mut self.storage_fences {
                Some(fences) => drop(fences.insert(id(node), self.time.now())),
                None => self.power_off(node),
            }

            self.hosts[node].member_state = MemberState::Offline;
            self.notify_each(&GroupEvent::Fenced(incarnation_of(node)));
            self.wake_all();

            if self.is_injecting_faults {
                self.schedule(node, (1000, 30_000), SimEvent::Boot);
            }
        }
    }

    pub fn heal(&mut self, node: usize) {
        self.log_event(node, "is reachable again");
        self.last_disruption = Some(self.time.now());

        let host = &mut self.hosts[node];
        let Some(daemon) = &mut host.daemon else { return };
        host.unreachable_since = None;
        daemon.is_paused = false;

        let deferred = std::mem::take(&mut daemon.deferred_events);
        let incoming = daemon.inbox.len();
        let outgoing = daemon.outbox.len();

        match host.member_state {
            MemberState::In => {
                self.notify(node, GroupEvent::Active { incarnation: incarnation_of(node), epoch: Epoch(1) });
            }
            MemberState::Outside => self.schedule(node, (1, 300), SimEvent::Join),
            MemberState::Victim | MemberState::Offline => self.evict(node),
        }

        for _ in 0..incoming {
            self.schedule(node, (0, 3), SimEvent::DeliverGroupEvent);
        }

        for _ in 0..outgoing {
            self.schedule(node, (0, 3), SimEvent::SequenceMessage);
        }

        self.schedule(node, (0, 1), SimEvent::Configured);
        for event in deferred {
            self.schedule(node, (0, 3), event);
        }
    }

    /// Stops the daemon after its manager has left the group.
    pub fn stop_after_leave(&mut self, node: usize) {
        self.log_event(node, "exits");
        let state = self.hosts[node].member_state;
        let is_reachable = self.hosts[node].unreachable_since.is_none();
        let outgoing = self.hosts[node].daemon.as_mut().map(|daemon| std::mem::take(&mut daemon.outbox));

        self.kill_daemon(node);
        if state == MemberState::In && is_reachable {
            for bytes in outgoing.into_iter().flatten().flatten() {
                self.notify_each(&GroupEvent::Message { from: id(node), bytes: bytes.into() });
            }

            self.hosts[node].member_state = MemberState::Offline;
            self.change_membership(None, Some(node));
            self.notify_each(&GroupEvent::Fenced(incarnation_of(node)));
        } else {
            self.make_unreachable(node);
        }

        if self.is_injecting_faults {
            self.schedule(node, (100, 20_000), SimEvent::Boot);
        }
    }
}
