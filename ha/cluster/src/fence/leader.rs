//! The broadcasts that one member makes on behalf of all: it reports lost nodes, claims victims, and ends the wait at startup. Every
//! member keeps the facts for that, because it may become the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Incarnation, Mono, NodeId};
use ha_conf::FenceDaemon;

use crate::fence::agreement::Agreement;
use crate::fence::context::Context;
use crate::fence::outbox::Outbox;
use crate::fence::state::{FenceBroadcast, MemberIncarnation};
use crate::fence::{FenceRecord, MemberStanding, View};

#[derive(Debug, Default)]
pub(crate) struct Leader {
    /// The members that announced a clean leave.
    clean_leavers: BTreeSet<(NodeId, MemberIncarnation)>,
    /// The last fenced incarnation of each node, for use in a fence race.
    last_fenced: BTreeMap<NodeId, Incarnation>,
    /// Nodes that an operator confirmed to be off while the starting cluster still waited for them.
    confirmed_off: BTreeMap<NodeId, FenceRecord>,
}

impl Leader {
    /// Records the members that have left cleanly before the quorate `view`.
    pub fn record_clean_leavers(&mut self, agreement: &Agreement, view: &View) {
        let members = agreement.shared().into_iter().flat_map(|shared| &shared.members);
        let left = members.filter(|(id, _)| view.left_cleanly.contains(id));

        self.clean_leavers.extend(left.map(|(&id, member)| (id, member.member_incarnation)));
    }

    pub fn record_confirmed_off(&mut self, record: &FenceRecord) {
        self.confirmed_off.insert(record.node, record.clone());
    }

    pub fn record_fenced(&mut self, node: NodeId, incarnation: Option<Incarnation>) {
        self.confirmed_off.remove(&node);
        self.last_fenced.extend(incarnation.map(|incarnation| (node, incarnation)));
    }

    pub fn begin_race(&mut self) {
        self.last_fenced.clear();
    }

    pub fn discard_state(&mut self) {
        self.confirmed_off.clear();
        self.clean_leavers.clear();
    }

    /// If this node is the eligible member with the lowest ID, sends the broadcasts that it makes on behalf of all members.
    pub fn send_broadcasts(&self, cx: &mut Context<'_>) {
        let (Some(shared), Some(view)) = (cx.agreement.shared(), cx.agreement.view()) else { return };
        let eligible_executors = shared.eligible_executors(view);
        if eligible_executors.first() != Some(&cx.me) {
            return;
        }

        let mut broadcasts = Vec::new();
        let is_present = |id: NodeId, incarnation| {
            let member = view.member(id).filter(|m| m.standing != MemberStanding::Stale);
            member.is_some_and(|m| m.incarnation == incarnation)
        };

        let is_reported = |id: NodeId, member_incarnation| {
            cx.out.is_in_flight(
                |pending| matches!(pending, FenceBroadcast::Lost { incarnations, .. } if incarnations.iter().any(|lost| (lost.0, lost.1) == (id, member_incarnation))),
            )
        };

        let departed = shared.members.iter().filter(|(id, entry)| {
            !is_present(**id, entry.member_incarnation.incarnation)
                && !is_reported(**id, entry.member_incarnation)
        });

        let mut incarnations: Vec<_> = departed
            .map(|(&id, entry)| {
                (id, entry.member_incarnation, self.clean_leavers.contains(&(id, entry.member_incarnation)))
            })
            .collect();

        incarnations.extend(self.lost_before_hello(cx));
        if !incarnations.is_empty() {
            broadcasts.push(FenceBroadcast::Lost {
                epoch: view.id.epoch,
                incarnations,
                race: cx.agreement.is_in_race(),
            });
        }

        let unassigned = shared.victims.iter().filter(|(id, v)| {
            (**id != cx.me || v.has_rejoined)
                && !v.executor.is_some_and(|executor| eligible_executors.contains(&executor))
                && !cx.out.is_proof_in_flight(**id)
        });

        broadcasts.extend(
            unassigned
                .map(|(&node, v)| FenceBroadcast::Claim { node, member_incarnation: v.member_incarnation }),
        );

        let powered_off = shared
            .powered_off
            .iter()
            .filter(|(_, powered_off_node)| !eligible_executors.contains(&powered_off_node.executor));

        broadcasts.extend(powered_off.map(|(&node, _)| FenceBroadcast::PowerOn(node)));
        let unseen = shared
            .victims
            .iter()
            .filter(|(_, victim)| victim.member_incarnation.is_none() && !victim.has_rejoined);

        let confirmed = unseen.filter_map(|(node, _)| self.confirmed_off.get(node).cloned());
        broadcasts.extend(confirmed.map(|record| FenceBroadcast::Done {
            member_incarnation: None,
            record,
            power_on: None,
        }));

        if !shared.is_startup_checked && cx.now >= self.startup_deadline(cx.agreement) {
            let missing = cx.conf.nodes.iter().map(|n| n.id).filter(|id| !shared.ever_joined.contains(id));
            let missing =
                missing.filter(|_| !cx.conf.fence_daemon.clean_start || cx.agreement.lone_start().is_some());
            broadcasts.push(FenceBroadcast::NeverJoined(missing.collect()));
        }

        for broadcast in broadcasts {
            cx.out.send_broadcast(broadcast);
        }
    }

    /// In a fence race, returns the nodes that were lost before they had sent their hello.
    fn lost_before_hello(&self, cx: &Context<'_>) -> Vec<(NodeId, MemberIncarnation, bool)> {
        let (Some(since), Some(shared), Some(view)) =
            (cx.agreement.race_since(), cx.agreement.shared(), cx.agreement.view())
        else {
            return Vec::new();
        };

        let left = view.left.iter().filter(|(id, incarnation)| {
            let as_member = shared.members.get(id).map(|member| member.member_incarnation.incarnation);
            let as_victim =
                shared.victims.get(id).and_then(|v| v.member_incarnation).map(|fenced| fenced.incarnation);
            let latest = as_member.max(as_victim).max(self.last_fenced.get(id).copied());

            latest < Some(*incarnation) && !view.left_cleanly.contains(id)
        });

        left.map(|&(id, incarnation)| (id, MemberIncarnation { incarnation, since }, false)).collect()
    }

    /// Returns the deadline for nodes that were absent at cluster startup to join.
    fn startup_deadline(&self, agreement: &Agreement) -> Mono {
        let conf = agreement.conf();
        let is_seen = |id| agreement.shared().is_some_and(|s| s.ever_joined.contains(id));
        let all_accounted_for =
            conf.nodes.iter().all(|n| is_seen(&n.id) || self.confirmed_off.contains_key(&n.id));
        let delay = conf.fence_daemon.post_join_delay;

        // An operator may want to confirm that a node is off, even though no member will fence it.
        let waits_forever = agreement.lone_start().is_some() && delay == FenceDaemon::FOREVER;
        if all_accounted_for || conf.fence_daemon.clean_start || waits_forever {
            return agreement.synced_at();
        }

        agreement.synced_at() + Duration::from_secs(delay.into())
    }

    /// Returns when this node must report the nodes that were absent at startup.
    pub fn next_deadline(&self, agreement: &Agreement, out: &Outbox) -> Mono {
        let (Some(shared), Some(view)) = (agreement.shared(), agreement.view()) else { return Mono::NEVER };
        let must_check_startup = agreement.is_operational()
            && !shared.is_startup_checked
            && !out.is_in_flight(|pending| matches!(pending, FenceBroadcast::NeverJoined(_)))
            && shared.eligible_executors(view).first() == Some(&agreement.me());

        if must_check_startup { self.startup_deadline(agreement) } else { Mono::NEVER }
    }
}
