//! Routes the outputs of the node's components.

use std::collections::BTreeSet;

use base::cluster::{MemberStanding, View};
use base::{Incarnation, NodeId};

use super::{CONFIGURATION_GROUP, FENCE_GROUP, LeaveStage, Node, fence_cx};
use crate::fence::DeviceAction;
use crate::link::LinkEvent;
use crate::membership::MembershipOutput;
use crate::node::configuration;
use crate::node::{Cx, FenceRun, LastPeerState, NodeEvent, NodeOutput, device_lease, log_lines};

impl Node {
    pub(super) fn handle_link_event(&mut self, cx: &mut Cx<'_>, event: LinkEvent) {
        match event {
            LinkEvent::Up { peer, incarnation } => {
                self.counter_tracker.record_link_up(peer);

                let deadtime = self.network.links().iter().find(|l| l.id == peer).and_then(|l| l.deadtime);
                if let Some(longer) = deadtime.filter(|&time| time > self.timing.timers.deadtime) {
                    self.out.log(log_lines::longer_deadtime(&self.conf.node_name(peer), longer));
                }

                self.with_membership(cx, |m, cx| m.peer_up(cx, peer, incarnation));
                self.configuration.handle_link_up(peer);
            }
            LinkEvent::Down { peer, reason } => {
                self.out.log(format!("[TOTEM] lost the link to {}: {reason}", self.conf.node_name(peer)));
                self.counter_tracker.record_link_down(cx.now, peer, self.timing.timers.deadtime);
                self.with_membership(cx, |m, cx| m.peer_down(cx, peer));
                self.configuration.handle_link_down(cx.now, peer);
            }
            LinkEvent::Message { peer, bytes } if configuration::is_conf_message(&bytes) => {
                self.configuration.handle_peer_message(cx.now, peer, &bytes);
            }
            LinkEvent::Message { peer, bytes } => {
                self.with_membership(cx, |m, cx| m.handle_message(cx, peer, &bytes));
            }
            LinkEvent::Refused { peer, incarnation, latest } => {
                self.out.log(log_lines::peer_rejected(&self.conf.node_name(peer), incarnation, latest));
            }
            LinkEvent::Outdated { peer, latest } => {
                if self.is_new {
                    self.out.store_startup_record(self.startup.record_used_incarnation(latest));
                }
                if self.network.record_refusal(peer) {
                    self.out.log(format!(
                        "[TOTEM] {}",
                        log_lines::rejected_by_peer(&self.conf.node_name(peer), self.is_new)
                    ));
                }
            }
            LinkEvent::HeartbeatLate { peer, silence } => {
                self.counter_tracker.record_late_heartbeat(cx.now, peer, silence);
                self.out.log(log_lines::late_heartbeat(&self.conf.node_name(peer), silence));
            }
            LinkEvent::Path { peer, path, is_up } => {
                let state = if is_up { "up" } else { "down" };
                self.out.log(format!("[TOTEM] ring {path} to {} is {state}", self.conf.node_name(peer)));
            }
        }
    }

    pub(super) fn handle_membership_output(&mut self, cx: &mut Cx<'_>, output: MembershipOutput) {
        self.counter_tracker.counts.messages += u64::from(matches!(output, MembershipOutput::Deliver { .. }));
        match output {
            MembershipOutput::Send { to, bytes } => self.network.send(cx, &mut self.out, to, &bytes),
            MembershipOutput::Persist { number, stored } => {
                if self.device_lease.until.is_some() {
                    if self.arbiter.view_relies_on_device() {
                        // The other members wait `persist_timeout` for this write. Release the device while they are still waiting.
                        self.device_lease.await_device_write(cx.now, self.timing.persist_timeout / 2, number);
                    }

                    let memory = device_lease::encode_device_record(stored.clone());
                    self.out.push(NodeOutput::StoreRecord { number, memory });
                }
                self.out.push(NodeOutput::Persist { number, stored });
            }
            MembershipOutput::Interrupted => {
                self.fence.interrupted(fence_cx(cx));
                self.out.emit_event(NodeEvent::Interrupted);
            }
            MembershipOutput::View { view, position, fresh } => self.handle_view(cx, view, position, &fresh),
            MembershipOutput::Deliver { group, from, bytes, position } if group == FENCE_GROUP => {
                if !self.evicted {
                    self.fence.delivered(fence_cx(cx), from, &bytes);

                    // Update the groups immediately, so that all their members see the fencing change at the same position in the
                    // total order.
                    self.groups.handle_fencing_change(&self.fence, position);
                    self.out.emit_group_events(&mut self.groups);
                }
            }
            MembershipOutput::Deliver { group, from, bytes, .. } if group == CONFIGURATION_GROUP => {
                if !self.evicted {
                    self.configuration.delivered(cx.now, from, &bytes);
                }
            }
            MembershipOutput::Group { group, members, .. } if group == CONFIGURATION_GROUP => {
                self.configuration.set_group_members(&members);
            }
            MembershipOutput::Group { group, members, joined, .. } if group == FENCE_GROUP => {
                for node in joined {
                    self.out.log(format!("[CPG] got joinlist message from node {node}"));
                }
                self.fence.group(fence_cx(cx), &members);
            }
            MembershipOutput::Deliver { group, from, bytes, .. } => {
                if !self.evicted {
                    let version = bytes.first().copied().unwrap_or_default();
                    if !self.groups.delivered(&group, from, bytes) {
                        self.out.log(log_lines::unknown_group_format(
                            &group,
                            &self.conf.node_name(from),
                            version,
                        ));
                    }

                    self.out.emit_group_events(&mut self.groups);
                }
            }
            MembershipOutput::Group { group, members, joined, left, position } => {
                if !self.evicted {
                    self.groups.handle_membership_change(
                        &self.fence,
                        position,
                        &group,
                        &members,
                        (&joined, &left),
                    );
                    self.out.emit_group_events(&mut self.groups);
                }
            }
            MembershipOutput::Log(text) => self.out.log(text),
        }
    }

    pub(super) fn handle_view(
        &mut self,
        cx: &mut Cx<'_>,
        view: View,
        position: u64,
        fresh: &BTreeSet<NodeId>,
    ) {
        self.counter_tracker.record_view(cx.now, &view);
        self.out.log_view(self.network.addresses(), &view);

        let standing = view.member(self.me).map_or(MemberStanding::Stale, |m| m.standing);
        let must_discard_state = standing == MemberStanding::Stale || self.arbiter.loser() == Some(self.me);
        let quorate = view.quorate && !must_discard_state;

        self.out.log(log_lines::primary_component(quorate).into());
        for &(id, incarnation) in &view.left {
            // A node can be left out of the view even though its heartbeats arrive, if it does not reply or its partition has too few
            // votes. Such a node may still hold a lease.
            if let Some(until) = self.network.dead_at(id, incarnation) {
                self.fence.record_peer_lease(id, until);
            }
        }

        let fence_view = self.arbiter.view_for_fencing(&view);
        if self.arbiter.is_in_race() {
            let lone_start =
                self.arbiter.is_starting().then(|| self.startup.lone_start_policy(self.me, &self.conf));
            self.fence.race(fence_cx(cx), fence_view, lone_start);
        } else {
            self.fence.view(fence_cx(cx), fence_view);
        }

        if quorate {
            self.fence.record_fresh_members(fresh);
            self.groups.handle_fencing_change(&self.fence, position);
            self.out.emit_group_events(&mut self.groups);
        }

        let has_lost_peer = self.arbiter.is_in_race() && !self.arbiter.is_starting();
        let peer_state =
            LastPeerState::of(&view, self.me, quorate, has_lost_peer).filter(|_| self.conf.cman.two_node);
        self.out.store_startup_record(self.startup.record_view(&view));
        self.out.store_startup_record(self.startup.record_peer_state(peer_state));

        self.configuration.highest_version = self.arbiter.highest_version;
        self.pending_persist = None;
        self.configuration.handle_view(cx.now, quorate.then(|| self.arbiter.to_quorate_view(&view)));
        self.last_man_standing.record_view(cx.now, quorate, self.arbiter.quorum.absent_nodes());
        self.out.emit_event(NodeEvent::View(view));

        let reason = if must_discard_state {
            log_lines::discard_reason(standing).into()
        } else {
            self.arbiter.quorum.status().reason
        };

        self.out.report_quorum(quorate, reason);
        if must_discard_state {
            self.evict(log_lines::discard_reason(standing));
        }

        match self.leave_stage {
            LeaveStage::Requested(_) if !quorate => self.announce_departure(cx),
            // The view was proposed by a node that does not know about the resignation.
            LeaveStage::Resigning(_) if quorate && self.arbiter.quorum.counts(self.me) => {
                self.with_membership(cx, |m, cx| m.force_view_proposal(cx));
            }
            LeaveStage::Resigning(_) => self.leave(cx),
            _ => {}
        }
    }

    /// Stops expecting the votes of the nodes in `absent`. All members do this, and the first one requests a new view.
    pub(super) fn stop_expecting(&mut self, cx: &Cx<'_>, absent: &BTreeSet<NodeId>) {
        let first = self.view().and_then(|v| v.active().next());
        if self.arbiter.quorum.stop_expecting(absent) && first == Some(self.me) {
            let names: Vec<String> = absent.iter().map(|&id| self.conf.node_name(id)).collect();
            self.out.log(format!(
                "[CMAN] last_man_standing: no longer expecting votes from {}",
                names.join(", ")
            ));

            self.with_membership(cx, |m, cx| m.reevaluate_quorum(cx));
        }
    }

    pub(super) fn evict(&mut self, reason: &str) {
        if !self.evicted {
            self.evicted = true;
            self.is_discard_pending = true;
            self.configuration.discard_cluster_state();
            self.out.log(format!("[CMAN] {reason}"));
            self.groups.evict(reason);
            self.out.emit_group_events(&mut self.groups);
            self.out.emit_event(NodeEvent::Evicted { reason: reason.into() });
        }
    }

    pub(super) fn handle_fence_output(&mut self, cx: &mut Cx<'_>, output: crate::fence::FenceOutput) {
        match output {
            crate::fence::FenceOutput::Run {
                id,
                device,
                parameters,
                verb,
                node,
                epoch,
                incarnation,
                power,
                limit,
            } => {
                if matches!(verb, DeviceAction::Off | DeviceAction::Reboot) {
                    self.arbiter.record_fence_request(node);
                }

                let by = self.incarnation();
                let other_keys = self.conf.other_reservation_keys(node);
                let registrations = self.fence.registrations(node, &ha_conf::reserved_disks(&parameters));

                let run = FenceRun {
                    id,
                    device,
                    parameters,
                    verb,
                    node,
                    epoch,
                    incarnation,
                    power,
                    by,
                    limit,
                    cluster_id: self.conf.cluster_id(),
                    has_seen_all: self.conf.nodes.iter().all(|node| self.fence.has_been_member(node.id)),
                    other_keys,
                    registrations,
                };

                self.counter_tracker.record_device_request(&run);
                self.out.push(NodeOutput::Run(run));
            }
            crate::fence::FenceOutput::Broadcast(bytes) => {
                self.queued_broadcasts.push_back((FENCE_GROUP, bytes));
            }
            crate::fence::FenceOutput::Fenced { node, incarnation, epoch } => {
                // One member requests the new view on behalf of all.
                let first = self.view().and_then(|v| v.active().next());

                // Fencing an earlier incarnation proves nothing about the one that was lost.
                let is_later =
                    |l: &(NodeId, Incarnation)| l.0 == node && incarnation.is_some_and(|i| l.1 > i);
                let lost_later_incarnation = self.view().is_some_and(|v| v.left.iter().any(is_later));
                if !lost_later_incarnation && self.arbiter.fenced(node) && first == Some(self.me) {
                    self.with_membership(cx, |m, cx| m.reevaluate_quorum(cx));
                }

                self.out.store_startup_record(self.startup.record_fenced(node));
                self.out.emit_event(NodeEvent::Fenced { node, incarnation, epoch });
            }
            crate::fence::FenceOutput::Unfenced { node, incarnation, epoch } => {
                self.out.emit_event(NodeEvent::Unfenced { node, incarnation, epoch });
            }
            crate::fence::FenceOutput::Evicted => self.evict("this node was fenced; discarding its state"),
            crate::fence::FenceOutput::Released => self.announce_departure(cx),
            crate::fence::FenceOutput::DrillFinished(checks) => {
                self.out.emit_event(NodeEvent::DrillFinished(checks));
            }
            crate::fence::FenceOutput::Log(text) => self.out.push(NodeOutput::FenceLog(text)),
        }
    }
}
