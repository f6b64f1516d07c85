//! A model of membership: views follow reachability, and broadcasts are totally ordered within a view.

use std::collections::BTreeSet;

use base::{Epoch, Incarnation, NodeId, ViewId};
use ha_cluster::fence::{Member, MemberStanding, View};
use world::RandomExt;

use super::{InboxEntry, MS, Mutation, SimEvent, World};

impl World {
    /// Schedules new views shortly after a node starts or stops, or reachability changes.
    pub fn schedule_view_change(&mut self) {
        let after = self.random.time(20 * MS, 900 * MS);
        self.time.after(after, SimEvent::UpdateViews);
    }

    /// Installs a new view for each partition whose view is out of date.
    pub fn update_views(&mut self) {
        let partition_ids: BTreeSet<u32> = self.running().iter().map(|id| self.nodes[id].partition).collect();
        for partition_id in partition_ids {
            let partition: Vec<NodeId> =
                self.running().into_iter().filter(|id| self.nodes[id].partition == partition_id).collect();
            let incarnations: Vec<_> =
                partition.iter().map(|id| (*id, Incarnation(self.nodes[id].member_incarnation))).collect();

            let has_current_view = |id: &NodeId| {
                let view = self.nodes[id].view.as_ref();
                let is_current = |m: &Member| {
                    m.standing != MemberStanding::Stale || self.nodes[&m.id].state_epoch.is_some()
                };

                view.is_some_and(|v| {
                    v.members.iter().map(|m| (m.id, m.incarnation)).eq(incarnations.iter().copied())
                        && v.members.iter().all(is_current)
                })
            };

            let is_same_epoch = partition.iter().all(|id| {
                let epoch = |id: &NodeId| self.nodes[id].view.as_ref().map(|v| v.id.epoch);
                epoch(id) == epoch(&partition[0])
            });
            if !(is_same_epoch && partition.iter().all(has_current_view)) {
                self.install(&partition);
            }

            // Resend even if the view is unchanged, because broadcasts made while the nodes were disconnected are still pending.
            self.resend(&partition);
        }
    }

    fn resend(&mut self, partition: &[NodeId]) {
        for &id in partition {
            let member_incarnation = self.nodes[&id].member_incarnation;
            for _ in 0..self.nodes[&id].pending.len() {
                self.schedule_within(5 * MS, SimEvent::Order(id, member_incarnation));
            }
        }
    }

    fn install(&mut self, partition: &[NodeId]) {
        self.epoch += 1;
        let latest = partition.iter().filter_map(|id| self.nodes[id].state_epoch).max();
        let member = |&id: &NodeId| {
            let node = &self.nodes[&id];
            let standing = match node.state_epoch {
                None => MemberStanding::Fresh,
                held if held == latest => MemberStanding::Continuing,
                _ => MemberStanding::Stale,
            };

            Member { id, incarnation: Incarnation(node.member_incarnation), standing }
        };

        let members: Vec<Member> = partition.iter().map(member).collect();
        let active: Vec<NodeId> =
            members.iter().filter(|m| m.standing != MemberStanding::Stale).map(|m| m.id).collect();
        let n = self.nodes.len();

        // A node of a two-node cluster may continue alone, but may not start alone (two_node implies wait_for_all).
        let has_continuing_member = members.iter().any(|m| m.standing == MemberStanding::Continuing);
        let quorate = active.len() * 2 > n || (n == 2 && has_continuing_member);
        let before = latest.map(|e| self.quorate[&e].clone());
        let has_left = |m: &&Member| !members.iter().any(|n| (n.id, n.incarnation) == (m.id, m.incarnation));
        let previous_members =
            before.iter().flat_map(|(v, _)| &v.members).filter(|m| m.standing != MemberStanding::Stale);
        let left: Vec<_> = previous_members.filter(has_left).map(|m| (m.id, m.incarnation)).collect();

        let epoch = Epoch(self.epoch);
        let id = ViewId { epoch, proposer: 1 };
        let view = View { id, quorate, members, left, left_cleanly: Vec::new() };
        let continues = |id: &NodeId| {
            view.members.iter().any(|m| m.id == *id && m.standing == MemberStanding::Continuing)
        };
        let group: BTreeSet<NodeId> =
            before.map(|(_, group)| group.into_iter().filter(continues).collect()).unwrap_or_default();

        for &id in partition {
            self.enqueue(id, InboxEntry::Interrupted);
            let mut delivered = view.clone();
            delivered.quorate |= self.mutation == Mutation::EverybodyQuorate;
            self.enqueue(id, InboxEntry::View(delivered));

            if quorate && active.contains(&id) {
                self.node(id).state_epoch = Some(epoch);
                if group.contains(&id) {
                    self.enqueue(id, InboxEntry::Group(group.iter().copied().collect()));
                }
            }

            self.node(id).view = Some(view.clone());
        }

        self.view_installed_at = self.time.now();
        if quorate {
            let has_state = |id: &NodeId| continues(id) && self.nodes[id].admitted_epoch.is_some();

            // Nodes that were left behind and later form a view on their own know nothing of the views that they missed.
            let is_behind = latest != self.quorate.keys().next_back().copied();
            if is_behind || !active.iter().any(has_state) {
                self.state_lost_epoch = epoch;
            }

            self.quorate.insert(epoch, (view, group));
        }
    }

    /// Orders and delivers a node's next broadcast, if its view is still current.
    pub fn order_next_broadcast(&mut self, id: NodeId) {
        let Some(view) = self.nodes[&id].view.clone().filter(|v| v.quorate) else { return };
        let is_in_view = |m: &Member| {
            let node = &self.nodes[&m.id];
            node.state_machine.is_some()
                && Incarnation(node.member_incarnation) == m.incarnation
                && node.partition == self.nodes[&id].partition
                && node.view.as_ref().map(|v| v.id.epoch) == Some(view.id.epoch)
        };

        if self.nodes[&id].state_epoch != Some(view.id.epoch) || !view.members.iter().all(is_in_view) {
            return;
        }

        let Some(next) = self.node(id).pending.pop_front() else { return };
        let (_, group) = self.quorate.get_mut(&view.id.epoch).unwrap();
        let Some(bytes) = next else {
            group.insert(id);
            let members: Vec<NodeId> = group.iter().copied().collect();
            for &to in &members {
                self.enqueue(to, InboxEntry::Group(members.clone()));
            }

            return;
        };

        let members = group.clone();
        self.broadcast_count += 1;

        let number = self.broadcast_count;
        if self.mutation == Mutation::DropsBroadcasts && self.random.one_in(4) {
            return;
        }

        for to in members {
            self.enqueue(to, InboxEntry::Broadcast(number, id, bytes.clone()));
        }
    }
}
