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

fn life(node: usize) -> NodeIncarnation {
    NodeIncarnation { cluster: "c".into(), node: id(node), incarnation: Incarnation(1), epoch: Epoch(1) }
}

impl World {
    pub fn those(&self, standing: MemberState) -> Vec<usize> {
        (0..self.machines.len()).filter(|&node| self.machines[node].standing == standing).collect()
    }

    pub fn signs(&self) -> BTreeMap<NodeId, NodeCondition> {
        let sign = |standing| match standing {
            MemberState::Away => None,
            MemberState::Outside if self.lie == Some(Mutation::RestartIsNotSeen) => None,
            MemberState::Victim if self.lie == Some(Mutation::FencedBeforeItIs) => None,
            MemberState::Outside | MemberState::In => Some(NodeCondition::Member),
            MemberState::Victim => Some(NodeCondition::Victim),
        };
        self.machines
            .iter()
            .enumerate()
            .filter_map(|(node, machine)| {
                let off = self.group.fenced_at_start.contains(&node).then_some(NodeCondition::PoweredOff);
                Some((id(node), sign(machine.standing).or(off)?))
            })
            .collect()
    }

    fn tell(&mut self, node: usize, news: GroupEvent) {
        if let Some(daemon) = &mut self.machines[node].daemon {
            daemon.inbox.push_back(news);
            self.soon(node, (0, 3), SimEvent::News);
        }
    }

    fn notify_each(&mut self, news: &GroupEvent) {
        self.those(MemberState::In).into_iter().for_each(|node| self.tell(node, news.clone()));
    }

    fn regroup(&mut self, joined: Option<usize>, left: Option<usize>) {
        self.group.place += 1;
        let members = GroupMembers {
            place: self.group.place,
            all: self.those(MemberState::In).into_iter().map(id).collect(),
            joined: joined.map(life).into_iter().collect(),
            left: left.map(id).into_iter().collect(),
            feared: self.those(MemberState::Victim).into_iter().map(life).collect(),
        };
        // Quorum is suspended during the view change.
        self.notify_each(&GroupEvent::Suspended);
        self.notify_each(&GroupEvent::Members(members));
        self.notify_each(&GroupEvent::Active { life: life(0), epoch: Epoch(1) });
    }

    /// Wakes all daemons after a change in node status.
    fn wake_all(&mut self) {
        (0..self.machines.len()).for_each(|node| self.soon(node, (0, 3), SimEvent::News));
    }

    pub fn deliver(&mut self, node: usize) {
        let (now, machine) = (self.now(node), &mut self.machines[node]);
        let Some(daemon) = machine.daemon.as_mut().filter(|_| machine.cut.is_none()) else { return };
        let Some(news) = daemon.inbox.pop_front() else { return };
        match news {
            GroupEvent::Active { .. } if machine.standing == MemberState::In => {
                (daemon.lease, daemon.healed) = (Mono::NEVER, now.mono);
            }
            GroupEvent::Suspended | GroupEvent::Evicted { .. } => daemon.lease = Mono::ZERO,
            _ => {}
        }
        daemon.manager.hear(now, &news);
    }

    pub fn order(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let daemon = machine.daemon.as_mut().filter(|_| machine.cut.is_none());
        match (daemon.and_then(|daemon| daemon.outbox.pop_front()), machine.standing) {
            (Some(Some(bytes)), MemberState::In) => {
                self.notify_each(&GroupEvent::Message { from: id(node), bytes: bytes.into() });
            }
            (Some(None), _) => {
                self.note(node, "has given up what it had");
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
            self.notify_each(&GroupEvent::Harmless(life(node)));
        }
        self.wake_all();
        self.soon(node, (0, 1), SimEvent::Configured);
        self.soon(node, (1, 300), SimEvent::Joins);
    }

    pub fn join(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.standing == MemberState::Outside && machine.cut.is_none() && machine.daemon.is_some() {
            machine.standing = MemberState::In;
            self.regroup(Some(node), None);
        }
    }

    fn lose(&mut self, node: usize) {
        self.note(node, "is lost");
        self.upset = Some(self.time.now());
        if std::mem::replace(&mut self.machines[node].standing, MemberState::Victim) == MemberState::In {
            self.regroup(None, Some(node));
        }
        if self.lie == Some(Mutation::FencedBeforeItIs) {
            self.notify_each(&GroupEvent::Harmless(life(node)));
        }
        self.wake_all();
    }

    /// Makes the node unreachable.
    pub fn silence(&mut self, node: usize) {
        let (now, machine) = (self.time.now(), &mut self.machines[node]);
        machine.cut = Some(now);
        machine.daemon.iter_mut().for_each(|daemon| daemon.lease = daemon.lease.min(now + ms(LEASE_MS)));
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
            self.note(node, "is switched off before it is missed");
            self.power_off(node);
            self.machines[node].standing = MemberState::Away;
            self.regroup(None, Some(node));
            self.notify_each(&GroupEvent::Harmless(life(node)));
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
        self.tell(node, GroupEvent::Evicted { why: "others went on".into() });
    }

    pub fn fenced(&mut self, node: usize) {
        if self.machines[node].standing == MemberState::Victim {
            self.note(node, "is switched off");
            self.power_off(node);
            self.machines[node].standing = MemberState::Away;
            self.notify_each(&GroupEvent::Harmless(life(node)));
            self.wake_all();
            if self.is_storm {
                self.soon(node, (1000, 30_000), SimEvent::Boots);
            }
        }
    }

    pub fn heal(&mut self, node: usize) {
        self.note(node, "is heard again");
        self.upset = Some(self.time.now());
        let machine = &mut self.machines[node];
        let Some(daemon) = &mut machine.daemon else { return };
        (machine.cut, daemon.is_paused) = (None, false);
        let (held, news, said) = (std::mem::take(&mut daemon.held), daemon.inbox.len(), daemon.outbox.len());
        match machine.standing {
            MemberState::In => self.tell(node, GroupEvent::Active { life: life(node), epoch: Epoch(1) }),
            MemberState::Outside => self.soon(node, (1, 300), SimEvent::Joins),
            MemberState::Victim | MemberState::Away => self.evict(node),
        }
        (0..news).for_each(|_| self.soon(node, (0, 3), SimEvent::News));
        (0..said).for_each(|_| self.soon(node, (0, 3), SimEvent::Said));
        self.soon(node, (0, 1), SimEvent::Configured);
        held.into_iter().for_each(|what| self.soon(node, (0, 3), what));
    }

    /// Stops the daemon after its manager has left the group.
    pub fn part(&mut self, node: usize) {
        self.note(node, "ends");
        let (standing, is_heard) = (self.machines[node].standing, self.machines[node].cut.is_none());
        let said = self.machines[node].daemon.as_mut().map(|daemon| std::mem::take(&mut daemon.outbox));
        self.end_daemon(node);
        if standing == MemberState::In && is_heard {
            for bytes in said.into_iter().flatten().flatten() {
                self.notify_each(&GroupEvent::Message { from: id(node), bytes: bytes.into() });
            }
            self.machines[node].standing = MemberState::Away;
            self.regroup(None, Some(node));
            self.notify_each(&GroupEvent::Harmless(life(node)));
        } else {
            self.silence(node);
        }
        if self.is_storm {
            self.soon(node, (100, 20_000), SimEvent::Boots);
        }
    }
}
