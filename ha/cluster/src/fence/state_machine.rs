//! The fencing state machine: its inputs, and the order in which its parts see them.

mod explain;
mod race;
mod restarts;

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{Mono, NodeId};
use ha_conf::ClusterConf;

use crate::fence::agreement::Agreement;
use crate::fence::context::Context;
use crate::fence::disks::DiskReports;
use crate::fence::drill::Drill;
use crate::fence::execute::Executor;
use crate::fence::leader::Leader;
use crate::fence::offline::OfflineFencing;
use crate::fence::outbox::Outbox;
use crate::fence::predecessors::Admission;
use crate::fence::restart_tracker::RestartTracker;
use crate::fence::state::{AgreedFenceState, FenceBroadcast, FenceEffect, MemberIncarnation};
use crate::fence::unfence::has_reservation_methods;
use crate::fence::{Cx, FenceOutput, FenceProof, FenceRefusal, SlowStartReason, View};

/// One node's fencing state machine. See `crate::fence` documentation for its invariants.
#[derive(Debug)]
pub struct Fence {
    agreement: Agreement,
    leader: Leader,
    executor: Executor,
    admission: Admission,
    disks: DiskReports,
    offline: OfflineFencing,
    restarts: RestartTracker,
    drill: Option<Drill>,
    out: Outbox,
}

impl Fence {
    /// Creates the state machine for a node that has just started. By taking part, the node asserts that nothing of its earlier
    /// incarnations remains: no service, no mount and no write in flight.
    pub fn new(_cx: Cx, me: NodeId, conf: &ClusterConf) -> Self {
        Fence {
            agreement: Agreement::new(me, conf.clone()),
            leader: Leader::default(),
            executor: Executor::default(),
            admission: Admission::default(),
            disks: DiskReports::default(),
            offline: OfflineFencing::default(),
            restarts: RestartTracker::default(),
            drill: None,
            out: Outbox::default(),
        }
    }

    /// Reports that the current view is about to be replaced. Running device requests continue, but no new work starts.
    pub fn interrupted(&mut self, _cx: Cx) {
        self.agreement.interrupt();
    }

    /// Reports that this node has resumed after a stall of at least [`crate::fence::STALL_THRESHOLD`].
    pub fn resumed_from_stall(&mut self, cx: Cx) {
        self.executor.delays.resumed_from_stall(cx.now);
    }

    /// Reports that a view has been installed.
    pub fn view(&mut self, cx: Cx, mut view: View) {
        for (from, bytes) in self.agreement.end_race(&mut view) {
            self.handle_broadcast(cx, from, &bytes);
        }

        self.enter_view(cx, view);
    }

    /// Reports the nodes that have joined without state between the previous quorate view and the one that was just installed.
    pub fn record_fresh_members(&mut self, nodes: &BTreeSet<NodeId>) {
        self.agreement.record_fresh_members(nodes);
    }

    fn enter_view(&mut self, cx: Cx, view: View) {
        if !self.agreement.continues_in(&view) {
            self.discard_state(cx);
        }

        // The parts compare the new view with the previous one, so the agreement enters it last.
        let context = &Context::new(cx, &self.agreement, &mut self.out);
        self.executor.delays.track_missing_members(context, &view);

        if view.quorate {
            self.leader.record_clean_leavers(&self.agreement, &view);
        } else {
            self.executor.abandon(context);
        }

        self.agreement.enter_view(view);
        self.run_due_work(cx);
    }

    /// Reports that `node`, which is about to be declared lost, sent a heartbeat recently and holds a lease until `until`. No fence
    /// device is run against the node before then.
    pub fn record_peer_lease(&mut self, node: NodeId, until: Mono) {
        self.executor.delays.record_peer_lease(node, until);
    }

    /// Extends the wait for `node` if it is missing at cluster startup.
    pub fn expect(&mut self, node: NodeId, reason: SlowStartReason) {
        self.executor.delays.expect(node, reason);
    }

    /// Reports a change in the members of the group `fence`.
    pub fn group(&mut self, cx: Cx, members: &[NodeId]) {
        self.agreement.set_group(members);
        self.run_due_work(cx);
    }

    /// Discards this node's state, which is no longer valid.
    fn discard_state(&mut self, cx: Cx) {
        self.agreement.discard_state();
        self.out.retain_in_flight(|_| false);
        self.leader.discard_state();
        self.disks.discard_state();
        self.executor.delays.discard_state();

        // Abandoning the jobs hands their requests to `power`, which must forget those too.
        self.executor.abandon(&Context::new(cx, &self.agreement, &mut self.out));
        self.executor.power.discard_state();
    }

    /// Delivers a broadcast of the group `fence`, in total order.
    pub fn delivered(&mut self, cx: Cx, from: NodeId, bytes: &[u8]) {
        if !self.agreement.defer_during_race(from, bytes) {
            self.handle_broadcast(cx, from, bytes);
            self.run_due_work(cx);
        }
    }

    /// Delivers this node's own broadcast during a fence race, when no other node receives it.
    pub fn deliver_own_broadcast(&mut self, cx: Cx, bytes: &[u8]) {
        self.handle_broadcast(cx, self.agreement.me(), bytes);
        self.run_due_work(cx);
    }

    fn handle_broadcast(&mut self, cx: Cx, from: NodeId, bytes: &[u8]) {
        let (Some(mut broadcast), Some(view)) =
            (FenceBroadcast::decode(bytes), self.agreement.last_quorate_view().cloned())
        else {
            self.out.log(format!(
                "cannot decode a message from {}; it may be running a different version",
                self.agreement.name(from)
            ));
            return;
        };

        if from == self.agreement.me() {
            self.out.retain_in_flight(|pending| *pending != broadcast);
        }

        if let FenceBroadcast::Lost { race, .. } = &mut broadcast {
            // The `race` flag is valid only during the race, when no other node receives the message.
            *race &= self.agreement.is_in_race();
        }

        if self.agreement.shared().is_some() {
            return self.apply(cx, &view, from, broadcast);
        }

        if let Some((shared, backlog)) = self.agreement.handle_while_joining(&view, from, broadcast) {
            self.adopt_state(cx, shared);
            for (from, broadcast) in backlog {
                self.apply(cx, &view, from, broadcast);
            }
        }

        self.agreement.limit_backlog(&mut self.out);
    }

    /// Applies a message to the shared state, and sends that state to joining nodes.
    fn apply(&mut self, cx: Cx, view: &View, from: NodeId, broadcast: FenceBroadcast) {
        match &broadcast {
            FenceBroadcast::Disks { node, disks } => self.disks.record(&self.agreement, from, *node, disks),
            // Forget this node's own disk report, so that it is broadcast again for the joining node.
            FenceBroadcast::Hello { .. } => self.disks.forget(self.agreement.me()),
            _ => {}
        }

        let Some(shared) = self.agreement.shared() else { return };
        self.executor.power.record_powering_on(cx.now, shared.powered_off.keys().copied());

        let requests_state =
            matches!(broadcast, FenceBroadcast::Hello { epoch, .. } if epoch == view.id.epoch);

        match &broadcast {
            FenceBroadcast::Unfenced { member_incarnation, config_version } => {
                self.executor.unfencing.record_report(from, *member_incarnation, *config_version);
            }
            FenceBroadcast::Done { member_incarnation: None, record, .. }
                if record.proof == FenceProof::Acknowledged && !shared.is_startup_checked =>
            {
                self.leader.record_confirmed_off(record);
            }
            _ => {}
        }

        let effects = self.agreement.apply(view, from, broadcast);
        if requests_state && let Some(shared) = self.agreement.state_to_send(view, from) {
            // The disk reports go first, so that the joining node has them when it may start to fence.
            let context = &mut Context::new(cx, &self.agreement, &mut self.out);
            self.disks.report(context);
            self.disks.relay(context);

            let shared = Box::new(shared.clone());
            self.out.send_broadcast(FenceBroadcast::State { epoch: view.id.epoch, to: from, shared });
        }

        for effect in effects {
            self.handle_effect(cx, effect);
        }
    }

    fn adopt_state(&mut self, cx: Cx, shared: AgreedFenceState) {
        for (&node, member) in shared.members.iter().filter(|(_, member)| member.usable) {
            self.out.push(FenceOutput::Unfenced {
                node,
                incarnation: member.member_incarnation.incarnation,
                epoch: member.member_incarnation.since,
            });
        }

        self.executor.delays.adopt_state(cx.now, &shared);
        self.executor.power.adopt_state(cx.now, &shared);
        self.agreement.adopt_state(cx.now, shared);
        self.admission = Admission::begin(&self.agreement);
    }

    fn handle_effect(&mut self, cx: Cx, effect: FenceEffect) {
        match effect {
            FenceEffect::Victim(node) => {
                self.executor.delays.record_victim(cx.now, node);
            }
            FenceEffect::Claimed(node, by) if by != self.agreement.me() => {
                self.out.log(format!(
                    "fencing {:?} deferred to {:?}",
                    self.agreement.name(node),
                    self.agreement.name(by)
                ));
            }
            FenceEffect::Claimed(..) => {}
            FenceEffect::Failed(record) => {
                self.offline.forget_result(record.node);
                let name = self.agreement.name(record.node);
                let reason = record.error.unwrap_or_default();
                self.out.log(format!("fence {name:?} failed: {}: {reason}", record.by));
            }
            FenceEffect::Fenced(member_incarnation, record) => {
                let node = record.node;
                let incarnation = member_incarnation.map(|fenced| fenced.incarnation);
                self.executor.delays.record_fenced(node);
                self.leader.record_fenced(node, incarnation);
                self.admission.record_fenced(node);
                self.offline.forget_result(node);

                if record.proof == FenceProof::Acknowledged {
                    self.executor.drop_job(node);
                    self.executor.power.cancel_power_on(node);
                }

                let name = self.agreement.name(node);
                self.out.log(match record.proof {
                    FenceProof::Devices => format!("fence {name:?} success"),
                    FenceProof::Acknowledged => {
                        format!("fence {name:?} overridden by administrator intervention: {}", record.by)
                    }
                    FenceProof::Returned => format!("averting fence of node {name:?}: {}", record.by),
                });

                let epoch = member_incarnation.map(|fenced| fenced.since);
                self.out.push(FenceOutput::Fenced { node, incarnation, epoch: epoch.unwrap_or_default() });

                let is_member =
                    self.agreement.shared().is_some_and(|s| s.members.contains_key(&self.agreement.me()));
                if node == self.agreement.me() && !is_member {
                    self.out.push(FenceOutput::Evicted);
                }
            }
            FenceEffect::Unfenced(node, MemberIncarnation { incarnation, since: epoch }) => {
                self.out.log(format!("unfence {:?} success", self.agreement.name(node)));
                self.admission.record_admitted(cx.now, &self.agreement, node);
                self.out.push(FenceOutput::Unfenced { node, incarnation, epoch });
            }
            FenceEffect::Released(node) if node == self.agreement.me() => {
                self.out.push(FenceOutput::Released);
            }
            FenceEffect::Released(_) => {}
        }
    }

    /// Implements `fence_ack_manual`: an operator confirms that the node is off.
    pub fn acknowledge(&mut self, cx: Cx, node: NodeId) -> Result<(), FenceRefusal> {
        let shared = self.agreement.shared().ok_or(FenceRefusal::NoQuorateView)?;
        let member_incarnation = match shared.victims.get(&node) {
            Some(victim) => victim.member_incarnation,
            None if !shared.is_startup_checked && !shared.ever_joined.contains(&node) => None,
            None => return Err(FenceRefusal::NoVictim(self.agreement.name(node))),
        };

        let context = Context::new(cx, &self.agreement, &mut self.out);
        let by = format!("fence_ack_manual on {}", context.name(context.me));
        let took_ms = self.executor.delays.waited_ms(&context, node);
        let record = context.success_record(node, FenceProof::Acknowledged, by, took_ms);

        self.out.send_broadcast(FenceBroadcast::Done { member_incarnation, record, power_on: None });
        Ok(())
    }

    /// Implements `fence_node`: fences the node now, whatever its state.
    pub fn request(&mut self, cx: Cx, node: NodeId) -> Result<(), FenceRefusal> {
        let (true, Some(shared), Some(view)) =
            (self.agreement.is_operational(), self.agreement.shared(), self.agreement.view())
        else {
            return Err(FenceRefusal::NoQuorateView);
        };
        if shared.victims.get(&node).is_some_and(|v| !v.has_rejoined) {
            return Ok(());
        }

        // Between its two daemons, a restarting node is not a member, but its host still has state.
        if let Some(restart) =
            shared.restart.filter(|restart| restart.node == node && !shared.members.contains_key(&node))
        {
            self.out.send_broadcast(restart.fail_message());
            return Ok(());
        }

        let member =
            shared.members.get(&node).ok_or_else(|| FenceRefusal::NoMember(self.agreement.name(node)))?;
        if !shared.eligible_executors(view).iter().any(|&id| id != node) {
            return Err(FenceRefusal::NoExecutor(self.agreement.name(node)));
        }

        let member_incarnation = member.member_incarnation;
        self.out.send_broadcast(FenceBroadcast::Request { node, member_incarnation });
        self.run_due_work(cx);
        Ok(())
    }

    /// Announces a clean leave, after this node has released all shared resources. [`FenceOutput::Released`] follows.
    pub fn leave(&mut self, _cx: Cx) {
        let local_incarnation = self
            .agreement
            .shared()
            .and_then(|s| s.members.get(&self.agreement.me()))
            .map(|member| member.member_incarnation);
        match local_incarnation {
            Some(member_incarnation) => self.out.send_broadcast(FenceBroadcast::Leave(member_incarnation)),
            None => self.out.push(FenceOutput::Released),
        }
    }

    /// Applies a new configuration.
    pub fn configure(&mut self, cx: Cx, conf: &ClusterConf) {
        self.executor.unfencing.record_changes(&self.agreement, conf);
        self.agreement.set_conf(conf.clone());
        self.replan(cx);
    }

    /// Sets whether this node's configuration is known to be the cluster's. Returns whether that has changed.
    pub fn set_conf_agreed(&mut self, cx: Cx, is_agreed: bool) -> bool {
        let has_changed = self.executor.unfencing.set_conf_agreed(&self.agreement, is_agreed);
        if has_changed && is_agreed && has_reservation_methods(self.agreement.conf()) {
            self.replan(cx);
        }

        has_changed
    }

    fn replan(&mut self, cx: Cx) {
        self.executor.drop_unstarted_jobs();
        self.run_due_work(cx);
    }

    /// Sets the IDs of this node's disks. Returns whether `disks` is a different `Arc` than before, in which case [`Fence::tick`]
    /// reports the IDs.
    pub fn set_disks(&mut self, disks: Arc<BTreeSet<u64>>) -> bool {
        self.disks.set_local(disks)
    }

    /// Empties [`Fence::predecessors`] until this node rejoins.
    pub fn clear_predecessors(&mut self) {
        self.admission.clear_predecessors();
    }

    /// Like [`Fence::request`], but also runs the devices of a node that has left or was already fenced.
    pub fn request_by_operator(&mut self, cx: Cx, node: NodeId) -> Result<(), FenceRefusal> {
        match self.request(cx, node) {
            Err(FenceRefusal::NoMember(_)) => {}
            result => return result,
        }

        let context = &mut Context::new(cx, &self.agreement, &mut self.out);
        self.offline.request(context, &self.executor.unfencing, node)?;
        self.run_due_work(cx);
        Ok(())
    }

    /// Starts a drill, which ends with [`FenceOutput::DrillFinished`].
    pub fn drill(&mut self, cx: Cx) -> Result<(), FenceRefusal> {
        if self.drill.is_some() {
            return Err(FenceRefusal::DrillRunning);
        }

        self.drill = Some(Drill::new(self.agreement.conf()));
        self.run_due_work(cx);
        Ok(())
    }

    /// Reports that request `id` failed because the storage server is unreachable. If this node uses no iSCSI disk, call this instead
    /// of [`Fence::device_done`] for such a failure.
    ///
    /// If the victim has rejoined, the storage is only asked to discard the victim's old writes that are still in flight. If the
    /// server is only the witness of a two-node cluster, no such write can interfere with a takeover. The victim's return is then
    /// sufficient proof of the fence, as it is with power fencing.
    pub fn unused_storage_unreachable(&mut self, cx: Cx, id: u64, reason: String) {
        self.executor.waive_witness_request(&mut Context::new(cx, &self.agreement, &mut self.out), id);
        self.device_done(cx, id, Err(reason));
    }

    /// Reports the result of a [`FenceOutput::Run`]. Pass `Ok` only if the device reported success. An agent that was killed after
    /// a timeout has failed.
    pub fn device_done(&mut self, cx: Cx, id: u64, result: Result<(), String>) {
        let context = &mut Context::new(cx, &self.agreement, &mut self.out);

        // Each ID belongs to one part, and the others ignore it.
        self.offline.device_done(context, &mut self.executor.power, id, &result);
        if let Some(drill) = &mut self.drill {
            drill.finish_check(context, id, result.clone());
        }
        self.executor.device_done(context, id, result);

        self.run_due_work(cx);
    }

    /// Returns the latest time at which [`Fence::tick`] must be called.
    pub fn next_deadline(&self) -> Mono {
        let drill = self.drill.as_ref().map_or(Mono::NEVER, Drill::next_deadline);
        let jobs = self.executor.next_deadline(self.agreement.is_operational());

        jobs.min(self.leader.next_deadline(&self.agreement, &self.out))
            .min(drill)
            .min(self.offline.next_deadline())
            .min(self.restarts.next_deadline(&self.agreement, &self.out))
    }

    /// Handles expired timers.
    pub fn tick(&mut self, cx: Cx) {
        self.run_due_work(cx);
    }

    /// Returns the next action for the node to perform.
    pub fn poll_output(&mut self) -> Option<FenceOutput> {
        self.out.pop()
    }

    /// Performs all work that is due.
    fn run_due_work(&mut self, cx: Cx) {
        let context = &mut Context::new(cx, &self.agreement, &mut self.out);
        self.executor.expire(context);
        self.drill = self.drill.take().and_then(|drill| drill.advance(context));
        self.offline.advance(context, &mut self.executor.power);
        self.agreement.send_hello(&mut self.out);

        let context = &mut Context::new(cx, &self.agreement, &mut self.out);
        self.restarts.observe(context);
        if self.agreement.is_operational() {
            self.restarts.send_broadcasts(context);
            self.disks.report(context);
            self.leader.send_broadcasts(context);
            self.executor.reconcile(context);
        }

        self.executor.advance_all(context);
    }
}

#[cfg(feature = "fuzzing")]
impl Fence {
    pub(crate) fn agreement(&self) -> &Agreement {
        &self.agreement
    }

    pub(crate) fn job_count(&self) -> usize {
        self.executor.jobs().len()
    }
}
