//! The node's state machine: its inputs, and the routing of events between its components.

mod configure;
mod dispatch;
mod groups;
mod queries;
mod quorum_device;
mod restarts;

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::{Incarnation, Mono, NodeId};
use ha_conf::ClusterConf;

use crate::fence::{Fence, FenceRefusal, SlowStartReason};
use crate::membership::{BroadcastError, Membership, MembershipConfig};
use crate::node::arbiter::{Arbiter, quorum_rules};
use crate::node::configuration::Configuration;
use crate::node::counters::CounterTracker;
use crate::node::device_lease::QuorumDeviceLease;
use crate::node::group::Groups;
use crate::node::group_lease::GroupLease;
use crate::node::network::Network;
use crate::node::outbox::Outbox;
use crate::node::startup::StartupState;
use crate::node::{Cx, Datagram, NodeConfig, NodeEvent, NodeOutput, Timing, log_lines};
use crate::quorum::{ExpectedVotesError, LastManStanding};

/// The group for agreement on fencing.
const FENCE_GROUP: &str = "fence";
/// The group for agreement on cluster.conf.
const CONFIGURATION_GROUP: &str = "configuration";
/// How long a leaving node waits for the others to agree, and then again for its messages to arrive.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaveStage {
    /// The node is not leaving.
    Staying,
    /// The node waits for the users of its groups to release their resources and leave.
    LeavingGroups,
    /// The node waits for the others to agree that its votes no longer count.
    Resigning(Mono),
    /// The node waits for the others to agree that it need not be fenced.
    Requested(Mono),
    /// The node has announced that it is leaving, and waits for that message to arrive.
    Announcing(Mono),
    /// The node has left.
    Left,
}

/// The sans-IO state machine of a cluster node.
pub struct Node {
    me: NodeId,
    incarnation: Incarnation,
    conf: ClusterConf,
    timing: Timing,
    network: Network,
    membership: Membership,
    arbiter: Arbiter,
    device_lease: QuorumDeviceLease,
    last_man_standing: LastManStanding,
    startup: StartupState,
    fence: Fence,
    configuration: Configuration,
    /// The write that must complete before this node may vote for the offered cluster.conf.
    pending_persist: Option<u64>,
    /// The broadcasts for the node's internal groups that the membership layer has not accepted yet.
    queued_broadcasts: VecDeque<(&'static str, Vec<u8>)>,
    /// Whether the node must discard its state. It stays inactive until it has done so.
    evicted: bool,
    /// Whether the driver has yet to confirm that the state was discarded.
    is_discard_pending: bool,
    groups: Groups,
    lease: GroupLease,
    leave_stage: LeaveStage,
    /// Whether the node had never seen a quorate view before this start.
    is_new: bool,
    counter_tracker: CounterTracker,
    out: Outbox,
}

fn fence_cx(cx: &Cx<'_>) -> crate::fence::Cx {
    crate::fence::Cx { now: cx.now, unix: cx.unix }
}

/// Whether `group` is one of the node's internal groups.
fn is_internal_group(group: &str) -> bool {
    group == FENCE_GROUP || group == CONFIGURATION_GROUP
}

/// Configures `last_man_standing`. Its default window is 10 s (votequorum(5)).
fn last_man_standing(conf: &ClusterConf) -> LastManStanding {
    let ms = conf.cman.last_man_standing_window.unwrap_or(10_000);
    LastManStanding::new(conf.cman.last_man_standing.then(|| Duration::from_millis(ms.into())))
}

impl Node {
    /// Creates a node that has just started. Nothing of its earlier incarnations may still be running.
    pub fn new(cx: &mut Cx<'_>, config: NodeConfig) -> Self {
        let timing = Timing::of(&config.conf);
        let network = Network::new(cx, &config, &timing);
        let NodeConfig { me, incarnation, conf, stored, mark, file, .. } = config;

        let membership_config = MembershipConfig {
            me,
            incarnation,
            votes: conf.node(me).map_or(0, |n| n.votes),
            stored: stored.clone(),
            consensus: timing.consensus,
            persist_timeout: timing.persist_timeout,
            settle_delay: timing.settle_delay,
            detection_skew: timing.timers.keepalive,
            silence: timing.timers.deadtime,
            join: timing.join,
            nodes: conf.nodes.len(),
        };

        let configuration = Configuration::new(me, &conf, file);
        let mut arbiter = Arbiter::new(me, quorum_rules(&conf), &stored.quorum_state);
        arbiter.record_versions(&configuration);

        let mut membership_cx = crate::membership::Cx { now: cx.now, judge: &mut arbiter };
        let mut membership = Membership::new(&mut membership_cx, membership_config);
        membership.join(&mut membership_cx, FENCE_GROUP);
        membership.join(&mut membership_cx, CONFIGURATION_GROUP);

        let mut fence = Fence::new(fence_cx(cx), me, &conf);
        for node in mark.separated_cleanly.iter() {
            fence.expect(*node, SlowStartReason::Stopped);
        }

        let mut node = Node {
            me,
            incarnation,
            timing,
            network,
            membership,
            arbiter,
            device_lease: QuorumDeviceLease::default(),
            last_man_standing: last_man_standing(&conf),
            startup: StartupState::new(mark),
            fence,
            configuration,
            pending_persist: None,
            conf,
            queued_broadcasts: VecDeque::new(),
            evicted: false,
            is_discard_pending: false,
            groups: Groups::new(me),
            lease: GroupLease::new(me),
            leave_stage: LeaveStage::Staying,
            is_new: stored.is_new(),
            counter_tracker: CounterTracker::default(),
            out: Outbox::default(),
        };

        node.out.log(timing.budget().to_string());
        if let Some(reason) = node.conf.timers.keepalive_warning() {
            node.out.log(format!("heartbeat: WARN: {reason}"));
        }

        node.process_outputs(cx);
        node
    }

    /// Handles an untrusted datagram that arrived at the local address with index `path`.
    pub fn handle_datagram(&mut self, cx: &mut Cx<'_>, path: usize, from: SocketAddr, bytes: &[u8]) {
        self.check_leases(cx);
        self.network.handle_datagram(cx, path, from, bytes);
        self.process_outputs(cx);
    }

    /// Reports that the host at `to` refuses datagrams from the local address `path` because nothing listens there.
    pub fn port_unreachable(&mut self, cx: &mut Cx<'_>, path: usize, to: SocketAddr) {
        self.check_leases(cx);
        if let Some(node) = self.network.port_unreachable(cx, path, to) {
            self.fence.expect(node, SlowStartReason::HostReachable);
        }

        self.process_outputs(cx);
    }

    /// Reports that a [`NodeOutput::Persist`] is durable.
    pub fn persisted(&mut self, cx: &mut Cx<'_>, number: u64) {
        self.check_leases(cx);
        let number = self.device_lease.mark_stored_locally(number);
        self.complete_persist(cx, number);
        self.process_outputs(cx);
    }

    fn complete_persist(&mut self, cx: &Cx<'_>, number: Option<u64>) {
        if let Some(number) = number {
            self.with_membership(cx, |m, cx| m.persisted(cx, number));
        }
        if self.pending_persist.take_if(|number| self.device_lease.is_durable(*number)).is_some() {
            self.configuration.conf_offer_checked(None);
        }
    }

    /// Reports the result of a [`NodeOutput::Run`]. Pass `Ok` only if the device reported success.
    pub fn device_done(&mut self, cx: &mut Cx<'_>, id: u64, result: Result<(), String>) {
        self.counter_tracker.record_device_result(id, result.is_ok());
        self.check_leases(cx);
        self.fence.device_done(fence_cx(cx), id, result);
        self.process_outputs(cx);
    }

    /// Sets the IDs of the disks that this node has logged in to.
    pub fn set_disks(&mut self, cx: &mut Cx<'_>, disks: Arc<BTreeSet<u64>>) {
        if self.fence.set_disks(disks) {
            self.check_leases(cx);
            self.fence.tick(fence_cx(cx));
            self.process_outputs(cx);
        }
    }

    /// Reports that a [`NodeOutput::Run`] could not reach its storage server, and that this node uses no iSCSI disk.
    pub fn unused_storage_unreachable(&mut self, cx: &mut Cx<'_>, id: u64, reason: String) {
        self.counter_tracker.record_device_result(id, false);
        self.check_leases(cx);
        self.fence.unused_storage_unreachable(fence_cx(cx), id, reason);
        self.process_outputs(cx);
    }

    /// Handles expired timers.
    pub fn tick(&mut self, cx: &mut Cx<'_>) {
        self.check_leases(cx);
        if self.network.next_deadline() <= cx.now {
            self.network.tick(cx);
            // Process lost links before the membership timers.
            self.process_outputs(cx);
        }

        if self.membership.next_deadline() <= cx.now {
            self.with_membership(cx, |m, cx| m.tick(cx));
        }

        if self.fence.next_deadline() <= cx.now {
            self.fence.tick(fence_cx(cx));
        }

        if self.configuration.next_deadline() <= cx.now {
            self.configuration.tick(cx.now);
        }

        if let Some(absent) = self.last_man_standing.no_longer_expected(cx.now) {
            self.stop_expecting(cx, &absent);
        }

        self.process_outputs(cx);
    }

    /// Returns the latest time at which [`Node::tick`] must be called.
    pub fn next_deadline(&self) -> Mono {
        let leave_deadline = match self.leave_stage {
            LeaveStage::Resigning(until) | LeaveStage::Requested(until) | LeaveStage::Announcing(until) => {
                until
            }
            LeaveStage::Staying | LeaveStage::LeavingGroups | LeaveStage::Left => Mono::NEVER,
        };

        if self.leave_stage == LeaveStage::Left {
            return self.network.next_deadline();
        }

        let earliest = self.membership.next_deadline().min(self.fence.next_deadline());
        let earliest =
            earliest.min(self.configuration.next_deadline()).min(self.last_man_standing.next_deadline());
        let renew = self.lease.next_deadline();
        let earliest = earliest.min(self.device_lease.expiry()).min(renew);

        leave_deadline.min(earliest).min(self.network.next_deadline())
    }

    /// Returns the next datagram to send. After any other call, call this until it returns `None`.
    pub fn poll_datagram(&mut self, cx: &mut Cx<'_>) -> Option<Datagram> {
        self.network.poll_datagram(cx)
    }

    /// Returns the next action to perform. After any other call, call this until it returns `None`.
    pub fn poll_output(&mut self) -> Option<NodeOutput> {
        self.out.pop()
    }

    /// Reports that the storage rejects this node. The node has therefore been fenced, possibly without being told.
    pub fn refused(&mut self, cx: &mut Cx<'_>) {
        self.check_leases(cx);
        self.evict("the storage rejects this node, so it has been fenced; discarding its state");
        self.process_outputs(cx);
    }

    /// Confirms that all state from before [`NodeEvent::Evicted`] has been discarded. The node rejoins without it once the users of
    /// its groups have confirmed the same.
    pub fn confirm_state_discarded(&mut self, cx: &mut Cx<'_>) {
        self.check_leases(cx);
        if std::mem::take(&mut self.is_discard_pending) {
            self.rejoin(cx);
        }

        self.process_outputs(cx);
    }

    /// Leaves the cluster. All users of the cluster must have stopped, except for group members, which receive
    /// [`crate::node::group::GroupEvent::Ended`]. Once the group members have released their resources and left their groups, the other
    /// nodes learn that this node need not be fenced. [`NodeEvent::Left`] follows.
    pub fn leave(&mut self, cx: &mut Cx<'_>) {
        self.check_leases(cx);
        if !matches!(self.leave_stage, LeaveStage::Staying | LeaveStage::Resigning(_)) {
            return;
        }

        self.leave_stage = LeaveStage::LeavingGroups;
        self.groups.end_all("this node is leaving the cluster");

        let groups_in_use: Vec<&str> = self.groups.in_use().collect();
        if !groups_in_use.is_empty() {
            self.out.log(format!(
                "[CPG] waiting to leave these groups before leaving the cluster: {}",
                groups_in_use.join(", ")
            ));
        }

        self.process_outputs(cx);
    }

    /// Requests a clean leave, now that this node holds no resources.
    fn request_clean_leave(&mut self, cx: &mut Cx<'_>) {
        let can_broadcast = self.membership.is_operational() && !self.evicted;
        self.leave_stage = LeaveStage::Requested(cx.now + LEAVE_TIMEOUT);

        if can_broadcast {
            self.fence.leave(fence_cx(cx));
        } else {
            self.announce_departure(cx);
        }
    }

    /// Leaves the cluster permanently, so that the others no longer expect this node's votes. The last remaining node thus stays
    /// quorate.
    pub fn resign(&mut self, cx: &mut Cx<'_>) {
        self.check_leases(cx);
        if self.is_active() && self.arbiter.quorum.resign(self.me) {
            self.leave_stage = LeaveStage::Resigning(cx.now + LEAVE_TIMEOUT);
            self.with_membership(cx, |m, cx| m.force_view_proposal(cx));
            self.process_outputs(cx);
        } else {
            self.leave(cx);
        }
    }

    /// Announces the departure, so that no node waits for this one any more.
    fn announce_departure(&mut self, cx: &mut Cx<'_>) {
        if matches!(self.leave_stage, LeaveStage::Requested(_)) {
            self.out.log(format!("[CMAN] {} is leaving the cluster", self.conf.node_name(self.me)));
            self.leave_stage = LeaveStage::Announcing(cx.now + LEAVE_TIMEOUT);
            self.with_membership(cx, |m, cx| m.shut_down(cx));
        }
    }

    /// Implements `cman_tool expected`: overrides the expected votes until a node joins or leaves.
    pub fn set_expected(&mut self, cx: &mut Cx<'_>, expected: u32) -> Result<(), ExpectedVotesError> {
        self.check_leases(cx);
        if self.arbiter.quorum.set_expected(expected)? {
            self.membership.supersede_missed_views();
        }

        self.with_membership(cx, |m, cx| m.reevaluate_quorum(cx));
        self.process_outputs(cx);
        Ok(())
    }

    /// Implements `fence_node`. Like [`Node::fence`], but also runs the devices of a node that is not a member.
    pub fn fence_by_operator(&mut self, cx: &mut Cx<'_>, node: NodeId) -> Result<(), FenceRefusal> {
        self.check_leases(cx);
        let result = self.fence.request_by_operator(fence_cx(cx), node);
        self.process_outputs(cx);
        result
    }

    /// Fences a member now, whatever its state.
    pub fn fence(&mut self, cx: &mut Cx<'_>, node: NodeId) -> Result<(), FenceRefusal> {
        self.check_leases(cx);
        let result = self.fence.request(fence_cx(cx), node);
        self.process_outputs(cx);
        result
    }

    /// Implements `fence_ack_manual`: an operator confirms that the node is off.
    pub fn acknowledge(&mut self, cx: &mut Cx<'_>, node: NodeId) -> Result<(), FenceRefusal> {
        self.check_leases(cx);
        let result = self.fence.acknowledge(fence_cx(cx), node);
        self.process_outputs(cx);
        result
    }

    fn with_membership<T>(
        &mut self,
        cx: &Cx<'_>,
        f: impl FnOnce(&mut Membership, &mut crate::membership::Cx<'_>) -> T,
    ) -> T {
        self.arbiter.record_versions(&self.configuration);
        f(&mut self.membership, &mut crate::membership::Cx { now: cx.now, judge: &mut self.arbiter })
    }

    /// Routes outputs between the components until none has any left.
    fn process_outputs(&mut self, cx: &mut Cx<'_>) {
        while self.leave_stage != LeaveStage::Left {
            if let Some(event) = self.network.poll_event(cx, &mut self.out) {
                self.handle_link_event(cx, event);
            } else if let Some(output) = self.configuration.poll_output() {
                // Drain the configuration's outputs before the next view, because they refer to the members of the current view.
                self.handle_conf_output(cx, output);
            } else if self.fence.set_conf_agreed(fence_cx(cx), self.configuration.has_agreed_fencing()) {
                // This check must come after the configuration's outputs are drained, because those outputs pass the new file to
                // `fence`.
            } else if let Some(output) = self.membership.poll_output() {
                self.handle_membership_output(cx, output);
            } else if let Some(output) = self.fence.poll_output() {
                self.handle_fence_output(cx, output);
            } else if !self.send_queued_broadcast(cx)
                && !self.submit_next_group_op(cx)
                && !self.advance_leave_stage(cx)
            {
                break;
            }
        }

        if self.membership.is_storage_stalled() {
            self.out.report_quorum(false, log_lines::STORAGE_HUNG_REASON.into());
        }

        self.renew_group_lease(cx.now);
    }

    /// Advances a leaving node to its next stage, if possible. Returns whether anything changed.
    fn advance_leave_stage(&mut self, cx: &mut Cx<'_>) -> bool {
        let is_flushed =
            self.groups.has_no_pending_ops() || self.evicted || !self.membership.is_operational();
        match self.leave_stage {
            LeaveStage::LeavingGroups if self.groups.in_use().next().is_none() && is_flushed => {
                self.request_clean_leave(cx);
                true
            }
            LeaveStage::Resigning(until) if until <= cx.now => {
                self.out.log(
                    "[CMAN] timed out waiting for the other members to agree; they may still expect this node's votes"
                        .into(),
                );

                self.leave(cx);
                true
            }
            LeaveStage::Requested(until) if until <= cx.now => {
                self.out.log(
                    "[CMAN] timed out waiting for the other members; leaving without their acknowledgement"
                        .into(),
                );

                self.announce_departure(cx);
                true
            }
            LeaveStage::Announcing(until) if until <= cx.now || self.network.is_flushed() => {
                self.network.close(cx);
                self.leave_stage = LeaveStage::Left;

                let others = self.out.reported_members().filter(|id| *id != self.me);
                let record = self.startup.record_clean_leave(others);
                self.out.store_startup_record(record);
                self.out.emit_event(NodeEvent::Left);
                true
            }
            _ => false,
        }
    }

    /// Passes the next queued broadcast to its group. In a fence race, fencing messages go only to this node.
    fn send_queued_broadcast(&mut self, cx: &mut Cx<'_>) -> bool {
        let Some((group, bytes)) = self.queued_broadcasts.pop_front() else { return false };
        if group == FENCE_GROUP && self.arbiter.is_in_race() {
            self.fence.deliver_own_broadcast(fence_cx(cx), &bytes);
            return true;
        }

        match self.with_membership(cx, |m, cx| m.broadcast(cx, group, bytes.clone())) {
            Ok(()) => true,
            Err(BroadcastError::Full) => {
                self.queued_broadcasts.push_front((group, bytes));
                false
            }
            Err(reason) => {
                self.out.log(format!("{group}: dropped a message: {reason}"));
                true
            }
        }
    }

    /// Checks that every fence device works. [`NodeEvent::DrillFinished`] follows.
    pub fn drill(&mut self, cx: &mut Cx<'_>) -> Result<(), FenceRefusal> {
        self.check_leases(cx);
        let result = self.fence.drill(fence_cx(cx));
        self.process_outputs(cx);
        result
    }
}
