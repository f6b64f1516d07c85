//! A model of the cluster below the managers: totally ordered messages, power fencing, and nodes whose rejoin proves that their
//! previous incarnation has ended.

use std::collections::{BTreeMap, BTreeSet};

use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use ha_node::group::{GroupEvent, GroupMembers};
use plinth_ha_manager::NodeCondition;

use crate::world::{Mutation, SimEvent, World, id, ms};

/// The lease of a silent node. The node is declared dead slightly later.
pub const LEASE_MS: u64 = 400;
pub const DECLARED_DEAD_MS: u64 = 500;
/// The maximum duration of fencing while no faults are injected.
pub const FENCE_MS: u64 = 1000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberState {
    #[default]
    Away,
    /// A member of the cluster, but not of the group.
    Outside,
    In,
    Victim,
}

#[derive(Default)]
pub struct Group {
    place: u64,
    /// Nodes that startup fencing powered off and that have not returned.
    fenced_at_start: BTreeSet<usize>,
}

fn incarnation_of(node: usize) -> NodeIncarnation {
    NodeIncarnation { cluster: "c".into(), node: id(node), incarnation: Incarnation(1), epoch: Epoch(1) }
}

impl World {
    pub fn those(&self, state: MemberState) -> Vec<usize> {
        (0..self.machines.len()).filter(|&node| self.machines[node].standing == state).collect()
    }

    pub fn signs(&self) -> BTreeMap<NodeId, NodeCondition> {
        let sign = |state| match state {
            MemberState::Away => None,
            MemberState::Outside if self.lie == Some(Mutation::RestartIsNotSeen) => None,
            MemberState::Victim if self.lie == Some(Mutation::FencedBeforeItIs) => None,
            MemberState::Outside | MemberState::In => Some(NodeCondition::Member),
            MemberState::Victim => Some(NodeCondition::Victim),
        };
        self.machines
            .iter()
            .enumerate()
            .filter_map(|(node, host)| {
                let off = self.group.fenced_at_start.contains(&node).then_some(NodeCondition::PoweredOff);
                Some((id(node), sign(host.standing).or(off)?))
            })
            .collect()
    }

    fn notify(&mut self, node: usize, event: GroupEvent) {
        if let Some(daemon) = &mut self.machines[node].daemon {
            daemon.inbox.push_back(event);
            self.soon(node, (0, 3), SimEvent::News);
        }
    }

    fn notify_each(&mut self, event: &GroupEvent) {
        self.those(MemberState::In).into_iter().for_each(|node| self.notify(node, event.clone()));
    }

    fn regroup(&mut self, joined: Option<usize>, left: Option<usize>) {
        self.group.place += 1;
        let members = GroupMembers {
            place: self.group.place,
            all: self.those(MemberState::In).into_iter().map(id).collect(),
            joined: joined.map(incarnation_of).into_iter().collect(),
            left: left.map(id).into_iter().collect(),
            feared: self.those(MemberState::Victim).into_iter().map(incarnation_of).collect(),
        };
        // Quorum is suspended during the view change.
        self.notify_each(&GroupEvent::Suspended);
        self.notify_each(&GroupEvent::Members(members));
        self.notify_each(&GroupEvent::Active { life: incarnation_of(0), epoch: Epoch(1) });
    }

    /// Wakes all daemons after a change in node status.
    fn wake_all(&mut self) {
        (0..self.machines.len()).for_each(|node| self.soon(node, (0, 3), SimEvent::News));
    }

    pub fn deliver(&mut self, node: usize) {
        let (now, host) = (self.now(node), &mut self.machines[node]);
        let Some(daemon) = host.daemon.as_mut().filter(|_| host.cut.is_none()) else { return };
        let Some(event) = daemon.inbox.pop_front() else { return };
        match event {
            GroupEvent::Active { .. } if host.standing == MemberState::In => {
                (daemon.lease, daemon.healed) = (Mono::NEVER, now.mono);
            }
            GroupEvent::Suspended | GroupEvent::Evicted { .. } => daemon.lease = Mono::ZERO,
            _ => {}
        }
        daemon.manager.hear(now, &event);
    }

    pub fn order(&mut self, node: usize) {
        let host = &mut self.machines[node];
        let daemon = host.daemon.as_mut().filter(|_| host.cut.is_none());
        match (daemon.and_then(|daemon| daemon.outbox.pop_front()), host.standing) {
            (Some(Some(bytes)), MemberState::In) => {
                self.notify_each(&GroupEvent::Message { from: id(node), bytes: bytes.into() });
            }
            (Some(None), _) => {
                self.note(node, "has released its resources");
                self.comes_back(node);
            }
            _ => {}
        }
    }

    /// Adds the node to the cluster without state, which proves that its previous incarnation has ended.
    pub fn comes_back(&mut self, node: usize) {
        if matches!(self.machines[node].standing, MemberState::In | MemberState::Outside) {
            self.lose(node);
        }
        if self.fences_at_start
            && self.those(MemberState::In).is_empty()
            && self.those(MemberState::Outside).is_empty()
        {
            for other in self.those(MemberState::Away).into_iter().filter(|&other| other != node) {
                self.machines[other].real.clear();
                self.machines[other].ledger = Default::default();
                self.group.fenced_at_start.insert(other);
            }
        }
        self.group.fenced_at_start.remove(&node);
        if std::mem::replace(&mut self.machines[node].standing, MemberState::Outside) == MemberState::Victim {
            self.notify_each(&GroupEvent::Harmless(incarnation_of(node)));
        }
        self.wake_all();
        self.soon(node, (0, 1), SimEvent::Configured);
        self.soon(node, (1, 300), SimEvent::Joins);
    }

    pub fn join(&mut self, node: usize) {
        let host = &mut self.machines[node];
        if host.standing == MemberState::Outside && host.cut.is_none() && host.daemon.is_some() {
            host.standing = MemberState::In;
            self.regroup(Some(node), None);
        }
    }

    fn lose(&mut self, node: usize) {
        self.note(node, "is declared dead");
        self.upset = Some(self.time.now());
        if std::mem::replace(&mut self.machines[node].standing, MemberState::Victim) == MemberState::In {
            self.regroup(None, Some(node));
        }
        if self.lie == Some(Mutation::FencedBeforeItIs) {
            self.notify_each(&GroupEvent::Harmless(incarnation_of(node)));
        }
        self.wake_all();
    }

    /// Makes the node unreachable.
    pub fn silence(&mut self, node: usize) {
        let (now, host) = (self.time.now(), &mut self.machines[node]);
        host.cut = Some(now);
        host.daemon.iter_mut().for_each(|daemon| daemon.lease = daemon.lease.min(now + ms(LEASE_MS)));
        self.soon(node, (LEASE_MS, LEASE_MS + 1), SimEvent::Suspended);
        self.soon(node, (DECLARED_DEAD_MS, DECLARED_DEAD_MS + 1), SimEvent::Missed);
    }

    pub fn suspend(&mut self, node: usize) {
        let now = self.now(node);
        if self.machines[node].cut.is_some() {
            self.manager(node).into_iter().for_each(|manager| manager.hear(now, &GroupEvent::Suspended));
        }
    }

    pub fn missed(&mut self, node: usize) {
        if self.machines[node].cut.is_some_and(|since| since + ms(DECLARED_DEAD_MS) <= self.time.now()) {
            self.expel(node);
        }
    }

    /// Removes the node from the cluster and fences it.
    pub fn expel(&mut self, node: usize) {
        if self.machines[node].standing == MemberState::In
            && self.machines[node].cut.is_none()
            && self.below(2) == 0
        {
            self.note(node, "is powered off before it is declared dead");
            self.power_off(node);
            self.machines[node].standing = MemberState::Away;
            self.regroup(None, Some(node));
            self.notify_each(&GroupEvent::Harmless(incarnation_of(node)));
            if self.is_storm {
                self.soon(node, (1000, 30_000), SimEvent::Boots);
            }
            return;
        }
        if matches!(self.machines[node].standing, MemberState::In | MemberState::Outside) {
            self.lose(node);
            if self.machines[node].cut.is_none() {
                self.evict(node);
            }
        }
        if self.machines[node].standing == MemberState::Victim {
            let bound = if self.is_storm && self.below(3) == 0 { 60_000 } else { FENCE_MS };
            self.soon(node, (10, bound), SimEvent::Fenced);
        }
    }

    fn evict(&mut self, node: usize) {
        if let Some(daemon) = &mut self.machines[node].daemon {
            daemon.lease = Mono::ZERO;
        }
        self.notify(node, GroupEvent::Evicted { why: "declared dead by the other nodes".into() });
    }

    pub fn fenced(&mut self, node: usize) {
        if self.machines[node].standing == MemberState::Victim {
            self.note(node, "is powered off");
            self.power_off(node);
            self.machines[node].standing = MemberState::Away;
            self.notify_each(&GroupEvent::Harmless(incarnation_of(node)));
            self.wake_all();
            if self.is_storm {
                self.soon(node, (1000, 30_000), SimEvent::Boots);
            }
        }
    }

    pub fn heal(&mut self, node: usize) {
        self.note(node, "is reachable again");
        self.upset = Some(self.time.now());
        let host = &mut self.machines[node];
        let Some(daemon) = &mut host.daemon else { return };
        (host.cut, daemon.is_paused) = (None, false);
        let (held, event, outgoing) =
            (std::mem::take(&mut daemon.held), daemon.inbox.len(), daemon.outbox.len());
        match host.standing {
            MemberState::In => {
                self.notify(node, GroupEvent::Active { life: incarnation_of(node), epoch: Epoch(1) });
            }
            MemberState::Outside => self.soon(node, (1, 300), SimEvent::Joins),
            MemberState::Victim | MemberState::Away => self.evict(node),
        }
        (0..event).for_each(|_| self.soon(node, (0, 3), SimEvent::News));
        (0..outgoing).for_each(|_| self.soon(node, (0, 3), SimEvent::Said));
        self.soon(node, (0, 1), SimEvent::Configured);
        held.into_iter().for_each(|what| self.soon(node, (0, 3), what));
    }

    /// Stops the daemon after its manager has left the group.
    pub fn part(&mut self, node: usize) {
        self.note(node, "exits");
        let (state, is_reachable) = (self.machines[node].standing, self.machines[node].cut.is_none());
        let outgoing = self.machines[node].daemon.as_mut().map(|daemon| std::mem::take(&mut daemon.outbox));
        self.end_daemon(node);
        if state == MemberState::In && is_reachable {
            for bytes in outgoing.into_iter().flatten().flatten() {
                self.notify_each(&GroupEvent::Message { from: id(node), bytes: bytes.into() });
            }
            self.machines[node].standing = MemberState::Away;
            self.regroup(None, Some(node));
            self.notify_each(&GroupEvent::Harmless(incarnation_of(node)));
        } else {
            self.silence(node);
        }
        if self.is_storm {
            self.soon(node, (100, 20_000), SimEvent::Boots);
        }
    }
}
