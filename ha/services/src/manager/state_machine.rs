//! One node's service manager. Its inputs are group events, agent results and time, and its outputs are [`ManagerAction`]s.

mod auto_repair;
mod debug_runs;
mod extensions;
mod requests;
mod self_fencing;
mod service_log;
mod storage_links;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_cluster::node::group::{GroupEvent, GroupMembers};

use crate::manager::actions::{ManagerAction, ManagerOutbox, Ticket};
use crate::manager::agent::AgentOutcome;
use crate::manager::catalog::Catalog;
use crate::manager::coordinator::Coordinator;
use crate::manager::coverage::ReachedDisks;
use crate::manager::event::{Level, ManagerEvent};
use crate::manager::extension::Extension;
use crate::manager::instance_key::InstanceKey;
use crate::manager::local_stop::{LocalStop, LocalStopReason};
use crate::manager::persisted::{AdminSettings, Ledger};
use crate::manager::planner_input::{ClockReadings, NodeCondition, NodeConditions, PlanSnapshot};
use crate::manager::replicated_state::ReplicatedState;
use crate::manager::state_transfer::{StateTransfer, state_chunks};
use crate::manager::takeover::Takeovers;
use crate::manager::unguarded::UnguardedNodes;
use crate::manager::wire::{self, AdminChange, ManagerMessage};
use crate::manager::worker::{PendingOrder, Worker, WorkerContext};
use crate::planner::Action;

/// How long a new daemon that finds services running waits for its cluster before it applies `no-quorum-policy`.
const START_GRACE: Duration = Duration::from_secs(60);
/// How long a leaving node waits without progress before it stops its services without the coordinator.
const LEAVE_STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a leaving node waits without quorum before it stops its services without the coordinator.
const LEAVE_GRACE: Duration = Duration::from_secs(1);

/// The current time and lease state.
#[derive(Clone, Copy, Debug)]
pub struct TimeAndLease {
    /// The monotonic time.
    pub mono: Mono,
    /// The wall-clock time in milliseconds since 1970.
    pub unix_ms: u64,
    /// Whether the node holds a valid lease (the group's `has_lease`).
    pub has_lease: bool,
}

/// The initial state of a manager.
#[derive(Debug)]
pub struct ManagerSetup {
    /// The local node.
    pub me: NodeId,
    /// The cluster's configuration.
    pub catalog: Catalog,
    /// The value of the last [`ManagerAction::PersistSettings`].
    pub settings: AdminSettings,
    /// The value of the last [`ManagerAction::SaveLedger`] since the host booted.
    pub ledger: Ledger,
    /// The value of the last [`ManagerAction::PersistUnguarded`].
    pub unguarded: UnguardedNodes,
}

enum JoinState {
    NotJoined,
    Joining(StateTransfer),
    Joined(Box<ReplicatedState>),
    Evicted,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ShutdownState {
    Serving,
    /// The node is leaving, and the others take over its services. Holds the time of the last progress.
    HandingOver(Mono),
    /// The node stops its services on its own.
    ShuttingDown,
    /// The node leaves and its services keep running.
    Detaching,
    /// The node leaves although its services cannot be stopped.
    Abandoning,
    Left,
}

/// One node's service manager. `crate::manager` documentation lists its invariants.
pub struct Manager {
    me: NodeId,
    catalog: Catalog,
    persisted_settings: AdminSettings,
    join_state: JoinState,
    /// The nodes that failed before this node first received the replicated state. `None` once this node has received it.
    lost_before_join: Option<BTreeSet<NodeId>>,
    predecessors: BTreeSet<NodeId>,
    restarting_node: Option<NodeId>,
    shutdown_state: ShutdownState,
    /// `None` while the node is active, or else the end of the grace period.
    inactive_grace_end: Option<Mono>,
    /// The cluster time, and the local time at which it was observed.
    clock: Option<(u64, Mono)>,
    node_conditions: NodeConditions,
    takeovers: Takeovers,
    reached_disks: ReachedDisks,
    worker: Worker,
    coordinator: Coordinator,
    local_stop_state: LocalStop,
    /// The configuration version and cleanup count for which this node has reported that probing is complete.
    probed: Option<(u64, u64)>,
    /// The requests that callers are waiting for. Each entry holds the affected service, and whether the group has delivered the
    /// request.
    pending_requests: BTreeMap<Ticket, (Option<String>, bool)>,
    last_request_ticket: u64,
    /// The services that a request of this node has frozen, and that were not frozen before it.
    own_freezes: BTreeSet<String>,
    service_log: service_log::ServiceLog,
    auto_repair: auto_repair::AutoRepair,
    attribute_work: extensions::AttributeWork,
    deadline: Mono,
    outbox: ManagerOutbox,
}

impl Manager {
    /// Creates a manager, which starts probing at the first [`Manager::poll`].
    pub fn new(now: TimeAndLease, setup: ManagerSetup) -> Manager {
        let ManagerSetup { me, catalog, settings, ledger, unguarded } = setup;
        let grace = catalog.grace;
        let mut worker = Worker::new(me, ledger);
        worker.configure(&catalog);

        let mut manager = Manager {
            me,
            catalog,
            persisted_settings: settings,
            join_state: JoinState::NotJoined,
            lost_before_join: Some(BTreeSet::new()),
            predecessors: BTreeSet::new(),
            restarting_node: None,
            shutdown_state: ShutdownState::Serving,
            inactive_grace_end: Some(now.mono + START_GRACE.max(grace)),
            clock: None,
            node_conditions: NodeConditions::default(),
            takeovers: Takeovers::new(unguarded),
            reached_disks: ReachedDisks::new(),
            worker,
            coordinator: Coordinator::default(),
            local_stop_state: LocalStop::default(),
            probed: None,
            pending_requests: BTreeMap::new(),
            // An earlier daemon's requests may still be in flight, so do not reuse their tickets.
            last_request_ticket: now.unix_ms << 16,
            own_freezes: BTreeSet::new(),
            service_log: service_log::ServiceLog::default(),
            auto_repair: auto_repair::AutoRepair::default(),
            attribute_work: extensions::AttributeWork::default(),
            deadline: now.mono,
            outbox: ManagerOutbox::default(),
        };

        manager.log_config_error();
        manager
    }

    /// Applies a new cluster.conf.
    pub fn configure(&mut self, catalog: Catalog) {
        self.catalog = catalog;
        self.worker.configure(&self.catalog);
        self.coordinator.invalidate_plan();
        self.announce_probing();
        self.log_config_error();
    }

    /// Updates the cluster's view of its nodes, and returns whether it has changed. After each group event, the caller must query
    /// the cluster again and pass the result here before [`Manager::poll`].
    pub fn update_node_conditions(
        &mut self,
        now: TimeAndLease,
        conditions: &BTreeMap<NodeId, NodeCondition>,
    ) -> bool {
        let has_changed = self.node_conditions.set(now.mono, conditions);
        if has_changed {
            self.coordinator.invalidate_plan();
        }
        has_changed
    }

    /// Sets the predecessors that [`ha_cluster::node::Node::fencing`] reports. The caller must do this whenever it updates the node conditions.
    pub fn set_predecessors(&mut self, nodes: BTreeSet<NodeId>) {
        self.predecessors = nodes;
    }

    /// Sets the node that the cluster waits for during a planned restart. This changes only the status.
    pub fn set_restarting_node(&mut self, node: Option<NodeId>) {
        self.restarting_node = node;
    }

    /// Returns the configuration version if this node has the replicated state, so that its persisted settings list the detached nodes.
    pub fn version_with_known_absences(&self) -> Option<u64> {
        matches!(self.join_state, JoinState::Joined(_)).then_some(self.catalog.version)
    }

    /// Reports an agent's result. `is_overloaded` means that the host is so overloaded that anything may time out.
    pub fn on_agent_result(
        &mut self,
        now: TimeAndLease,
        ticket: Ticket,
        outcome: &AgentOutcome,
        is_overloaded: bool,
    ) {
        let context = WorkerContext {
            now: now.mono,
            has_lease: now.has_lease,
            frozen: &self.persisted_settings.frozen,
            catalog: &self.catalog,
        };

        self.worker.on_agent_result(ticket, outcome, is_overloaded, &context, &mut self.outbox);
        if self.outbox.messages.iter().any(|message| matches!(message, ManagerMessage::Probing)) {
            self.probed = None;
        }
    }

    /// Begins the daemon's shutdown. [`ManagerAction::LeaveGroup`] follows once this node's services have stopped. With `detach`, it
    /// follows as soon as no agent is changing a resource.
    pub fn begin_shutdown(&mut self, now: TimeAndLease, detach: bool) {
        if self.shutdown_state == ShutdownState::Serving {
            self.shutdown_state =
                if detach { ShutdownState::Detaching } else { ShutdownState::HandingOver(now.mono) };
            self.outbox.messages.extend((!detach).then_some(ManagerMessage::Leaving));
        }
    }

    /// Leaves immediately, even if resources are still running. The other nodes do not take over those resources.
    pub fn abandon(&mut self) {
        if self.shutdown_state != ShutdownState::Left {
            self.shutdown_state = ShutdownState::Abandoning;
        }
    }

    /// Handles a group event.
    pub fn on_group_event(&mut self, now: TimeAndLease, event: &GroupEvent) {
        if let GroupEvent::Message { from, bytes } = event
            && let Some(reached) = wire::decode_reach(bytes)
        {
            return self.on_disk_reach(*from, reached);
        }

        match event {
            GroupEvent::Members(members) => {
                self.track_takeovers(now.mono, members);
                self.on_membership_change(members);
            }
            GroupEvent::Message { from, bytes } => match wire::decode(bytes) {
                Ok((at_ms, message)) => self.on_message(now, *from, at_ms, message),
                Err(reason) => self.log_line(
                    Level::Error,
                    format!("cannot decode a message from {}: {reason}", self.catalog.node_name(*from)),
                ),
            },
            GroupEvent::Fenced(incarnation) => match &mut self.join_state {
                JoinState::Joined(replicated) => replicated.on_node_fenced(incarnation.node),
                JoinState::Joining(transfer) => transfer.on_node_fenced(incarnation.node),
                JoinState::NotJoined | JoinState::Evicted => {}
            },
            GroupEvent::Active { .. } => {
                self.inactive_grace_end = None;
                self.outbox.actions.push(ManagerAction::Announce);
            }
            GroupEvent::Suspended => {
                self.inactive_grace_end = self.inactive_grace_end.or(Some(now.mono + self.catalog.grace));
            }
            GroupEvent::Evicted { reason } => {
                self.log_line(
                    Level::Warning,
                    format!("this node was evicted ({reason}); stopping its services"),
                );

                self.join_state = JoinState::Evicted;
                self.inactive_grace_end = Some(now.mono);
                self.probed = None;
                self.coordinator = Coordinator::default();
                self.pending_requests.clear();
            }
            GroupEvent::Ended { .. }
                if matches!(self.shutdown_state, ShutdownState::Serving | ShutdownState::HandingOver(_)) =>
            {
                self.shutdown_state = ShutdownState::ShuttingDown;
            }
            GroupEvent::Ended { .. } => {}
        }
    }

    fn on_membership_change(&mut self, members: &GroupMembers) {
        let joined: Vec<NodeId> = members.joined.iter().map(|incarnation| incarnation.node).collect();
        for (nodes, is_member) in [(&members.left, false), (&joined, true)] {
            for &id in nodes.iter() {
                self.outbox.log_event(ManagerEvent::Node { id, name: self.catalog.node_name(id), is_member });
            }
        }

        self.outbox.actions.push(ManagerAction::Announce);
        let lost = members
            .awaiting_fence
            .iter()
            .map(|incarnation| incarnation.node)
            .filter(|node| !members.all.contains(node));

        for node in lost.clone().filter(|node| members.left.contains(node)) {
            self.node_conditions.reset(node);
        }

        for nodes in self.lost_before_join.iter_mut() {
            nodes.extend(lost.clone());
        }

        match &mut self.join_state {
            JoinState::Joined(replicated) => {
                replicated.on_membership_change(members, &joined);
                if replicated.coordinator() == Some(self.me)
                    && replicated.members.iter().any(|member| !member.has_state)
                {
                    self.outbox.messages.extend(state_chunks(replicated));
                }
            }
            JoinState::Evicted => {}
            JoinState::NotJoined | JoinState::Joining(_) => {
                self.join_state = JoinState::Joining(StateTransfer::new(members));
                self.outbox.broadcast(ManagerMessage::NoState { sequence: members.position });
            }
        }
    }

    fn on_message(&mut self, now: TimeAndLease, from: NodeId, at_ms: u64, message: ManagerMessage) {
        let replicated = match &mut self.join_state {
            JoinState::Joined(replicated) => replicated,
            JoinState::Joining(transfer) => {
                match transfer.on_message(from, at_ms, message) {
                    Ok(Some(replicated)) => {
                        let is_new_group = transfer.is_new_group();
                        self.complete_group_join(now, replicated, is_new_group);
                    }
                    Ok(None) => {}
                    Err(reason) => {
                        self.join_state = JoinState::NotJoined;
                        self.log_line(
                            Level::Error,
                            format!("cannot receive the service state from the other nodes: {reason}"),
                        );
                    }
                }
                return;
            }
            JoinState::NotJoined | JoinState::Evicted => return,
        };

        debug_runs::track_freeze(&mut self.own_freezes, replicated, from == self.me, &message);

        let is_applied = replicated.apply_message(from, at_ms, &message);
        if matches!(message, ManagerMessage::StateChunk { sequence, is_last: true, .. } if sequence == replicated.sequence)
        {
            replicated.mark_state_transferred();
        }

        let now_ms = replicated.state.now_ms;
        if now_ms > self.clock_readings(now).cluster_time_ms {
            self.clock = Some((now_ms, now.mono));
        }

        if let ShutdownState::HandingOver(last) = &mut self.shutdown_state
            && matches!(
                message,
                ManagerMessage::Orders { .. }
                    | ManagerMessage::Done { .. }
                    | ManagerMessage::Extension(Extension::Notified(_))
            )
        {
            *last = now.mono;
        }

        if is_applied
            && let ManagerMessage::AdminCommand { change: AdminChange::Release(node), .. } = &message
        {
            self.takeovers.clear(*node, now.mono);
        }

        self.on_message_delivered(from, &message, is_applied);
    }

    fn on_message_delivered(&mut self, from: NodeId, message: &ManagerMessage, is_applied: bool) {
        use ManagerMessage::{MoveFinished, Orders, Purge, Vacant};

        if from == self.me
            && matches!(message, Orders { .. } | MoveFinished { .. } | Vacant { .. } | Purge { .. })
        {
            self.coordinator.own_message_delivered(is_applied);
        }

        match message {
            Orders { version, orders, .. } if is_applied => {
                for (operation, instance) in orders.iter().filter(|(_, instance)| instance.node == self.me) {
                    let order = PendingOrder { operation: *operation, version: Some(*version) };
                    // Actions that the node has started on its own may invalidate the plan's assumptions.
                    match self.probed {
                        Some(_) => self.worker.order(InstanceKey::of(instance), order, &mut self.outbox),
                        None => self.outbox.broadcast(ManagerMessage::Declined(InstanceKey::of(instance))),
                    }
                }
            }
            ManagerMessage::Done { key, .. } if is_applied => {
                self.coordinator.on_order_done(&key.on(from), &self.catalog);
            }
            ManagerMessage::Extension(extension) => self.on_extension_delivered(from, extension, is_applied),
            ManagerMessage::InstanceProbed { key, probe_result: Some(_) } if is_applied => {
                self.log_if_multiple_active(key);
            }
            ManagerMessage::AdminCommand { ticket, change } if is_applied => {
                if from == self.me {
                    self.pending_requests
                        .entry(Ticket(*ticket))
                        .and_modify(|(_, is_delivered)| *is_delivered = true);
                }
                self.request_reprobe(change);
            }
            ManagerMessage::Unguarded(_) if is_applied => self.coordinator.invalidate_plan(),
            ManagerMessage::Departed { .. } if is_applied => self.node_conditions.stop_awaiting(from),
            ManagerMessage::Leaving if is_applied => {
                self.log_line(Level::Info, format!("Member {} shutting down", self.catalog.node_name(from)));
            }
            _ => {}
        }
    }

    /// Schedules new probes after `change`. Only the resources that an administrator may have touched are probed, because every probe
    /// delays all services.
    fn request_reprobe(&mut self, change: &AdminChange) {
        let catalog = &self.catalog;
        match change {
            AdminChange::Cleanup { resources, node } => self.worker.schedule_reprobe(|resource| {
                node.is_none_or(|node| node == self.me)
                    && resources.as_ref().is_none_or(|all| all.contains(resource))
            }),
            AdminChange::Freeze { service, is_frozen: false } => self.worker.schedule_reprobe(|resource| {
                catalog.resource(resource).is_some_and(|at| catalog.rm.service_of(at).name == *service)
            }),
            _ => return,
        }

        self.probed = None;
    }

    fn complete_group_join(&mut self, now: TimeAndLease, replicated: ReplicatedState, is_new_group: bool) {
        self.clock = Some((replicated.state.now_ms, now.mono));
        let members: Vec<NodeId> = replicated.members.iter().map(|member| member.node).collect();
        self.join_state = JoinState::Joined(Box::new(replicated));
        self.probed = None;

        // Messages that were queued before the node had the state are obsolete.
        self.outbox.messages.retain(|message| matches!(message, ManagerMessage::NoState { .. }));
        let lost = self.lost_before_join.take().unwrap_or_default();

        // The state was lost if its last holder failed, or left as this node joined. Any other node may then have detached with its
        // services running. Such a node left voluntarily, so it is never fenced.
        let may_be_detached = |id: &NodeId| {
            is_new_group
                && !members.contains(id)
                && !lost.contains(id)
                && (!lost.is_empty()
                    || self.predecessors.contains(id)
                    || self.persisted_settings.detached.contains(id))
        };

        let unknown: Vec<NodeId> =
            self.catalog.rm.hosts.iter().map(|host| host.id).filter(may_be_detached).collect();
        if !unknown.is_empty() {
            self.outbox.broadcast(ManagerMessage::MaybeDetached(unknown));
        }

        if !self.takeovers.persisted.nodes.is_empty() {
            self.outbox.broadcast(ManagerMessage::Unguarded(self.takeovers.persisted.clone()));
        }

        self.outbox.broadcast(ManagerMessage::Hello(self.persisted_settings.clone()));
        self.worker.report(&mut self.outbox);
        self.outbox.messages.extend(
            matches!(self.shutdown_state, ShutdownState::HandingOver(_)).then_some(ManagerMessage::Leaving),
        );
    }

    /// Persists the group's settings if they are newer, and the nodes that may be detached. Those nodes do not raise the serial, because
    /// this node's settings may be older than theirs.
    fn persist_settings(&mut self) {
        let JoinState::Joined(replicated) = &self.join_state else { return };
        let persisted = &mut self.persisted_settings;
        let mut detached = &replicated.settings.detached | &replicated.detached_nodes().collect();

        // Until this node has reported, the group may not have received its list.
        if !replicated.member(self.me).is_some_and(|me| me.has_reported) {
            detached.extend(&persisted.detached);
        }

        if replicated.settings.serial > persisted.serial {
            *persisted = replicated.settings.clone();
        } else if detached == persisted.detached {
            return;
        }

        persisted.detached = detached;
        self.outbox.actions.push(ManagerAction::PersistSettings(persisted.clone()));
    }

    fn clock_readings(&self, now: TimeAndLease) -> ClockReadings {
        let since = |(ms, mono): (u64, Mono)| ms.saturating_add(now.mono.since(mono).as_millis() as u64);
        ClockReadings {
            mono: now.mono,
            unix_ms: now.unix_ms,
            cluster_time_ms: self.clock.map_or(now.unix_ms, since),
        }
    }

    fn announce_probing(&mut self) {
        if self.probed.take().is_some() {
            self.outbox.broadcast(ManagerMessage::Probing);
        }
    }

    /// Returns the time at which [`Manager::poll`] is due if nothing else happens.
    pub fn deadline(&self) -> Mono {
        self.deadline
    }

    /// Returns the actions that result from all inputs so far.
    pub fn poll(&mut self, now: TimeAndLease) -> Vec<ManagerAction> {
        if self.shutdown_state == ShutdownState::Left {
            self.outbox = ManagerOutbox::default();
            return Vec::new();
        }

        self.deadline = Mono::NEVER;
        self.persist_settings();
        self.persist_unguarded();
        self.process_finished_orders(now);

        let reason = self.local_stop_reason(now);
        self.review_migrations(now, reason);
        self.expire_attribute_delays(now);

        let has_stopped = self.stop_locally(now, reason);
        if self.shutdown_state == ShutdownState::Detaching {
            self.worker.decline(&mut self.outbox);
        }

        let frozen: &BTreeSet<String> = &self.persisted_settings.frozen;
        let context =
            WorkerContext { now: now.mono, has_lease: now.has_lease, frozen, catalog: &self.catalog };
        self.worker.start_ready_agents(&context, &mut self.outbox);
        self.deadline = self.deadline.min(self.worker.deadline);
        self.log_started_operations();

        if reason.is_none() {
            self.report_probes_and_coordinate(now);
        }

        let end = self.final_actions(now, has_stopped);
        let at_ms = self.clock_readings(now).cluster_time_ms;
        let is_joined = matches!(self.join_state, JoinState::Joined(_));
        let may_send = |message: &ManagerMessage| {
            is_joined || matches!(message, ManagerMessage::NoState { .. } | ManagerMessage::Departed { .. })
        };
        let sends = self
            .outbox
            .messages
            .drain(..)
            .filter(may_send)
            .map(|message| ManagerAction::Broadcast(wire::encode(at_ms, &message)));

        self.outbox.actions.drain(..).chain(sends).chain(end).collect()
    }

    fn review_migrations(&mut self, now: TimeAndLease, reason: Option<LocalStopReason>) {
        let is_cut_off = reason.is_some() || self.inactive_grace_end.is_some_and(|until| until <= now.mono);
        let replicated = match &self.join_state {
            JoinState::Joined(replicated) if !is_cut_off => Some(&**replicated),
            _ => None,
        };

        self.worker.review_migrations(replicated, (now.mono, &self.catalog), &mut self.outbox);
    }

    fn process_finished_orders(&mut self, now: TimeAndLease) {
        for (key, order, is_success) in std::mem::take(&mut self.worker.finished_orders) {
            if order.version.is_none() {
                self.local_stop_state.on_step_finished(&key, self.me, is_success, now.mono);
            }
            if is_success {
                self.log_finished_operation(&key, order.operation);
                self.retry_dependents(&key, order.operation);
            }
        }
    }

    fn local_stop_reason(&mut self, now: TimeAndLease) -> Option<LocalStopReason> {
        let has_lost_quorum = self.inactive_grace_end.is_some_and(|until| until <= now.mono);
        self.deadline =
            self.deadline.min(self.inactive_grace_end.filter(|_| !has_lost_quorum).unwrap_or(Mono::NEVER));

        if let ShutdownState::HandingOver(last) = self.shutdown_state {
            let is_waiting =
                matches!(&self.join_state, JoinState::Joined(replicated) if replicated.is_busy());
            let is_stalled = last + LEAVE_STALL_TIMEOUT <= now.mono;
            let is_grace_expired = self
                .inactive_grace_end
                .is_some_and(|until| until.since(now.mono) + LEAVE_GRACE <= self.catalog.grace);

            if self.inactive_grace_end.is_some() {
                self.deadline = self.deadline.min(now.mono + LEAVE_GRACE / 4);
            }

            if is_grace_expired
                || matches!(self.join_state, JoinState::NotJoined)
                || is_stalled && !is_waiting
            {
                self.shutdown_state = ShutdownState::ShuttingDown;
            } else if !is_stalled {
                self.deadline = self.deadline.min(last + LEAVE_STALL_TIMEOUT);
            }
        }

        match self.shutdown_state {
            _ if matches!(self.join_state, JoinState::Evicted) => Some(LocalStopReason::Evicted),
            ShutdownState::ShuttingDown => Some(LocalStopReason::ShuttingDown),
            ShutdownState::Detaching | ShutdownState::Abandoning => None,
            _ => has_lost_quorum.then_some(LocalStopReason::NoQuorum),
        }
    }

    /// Stops this node's services without the coordinator if `reason` is set. Returns true once they have stopped.
    fn stop_locally(&mut self, now: TimeAndLease, reason: Option<LocalStopReason>) -> bool {
        let Some(reason) = reason else {
            self.local_stop_state.cancel();
            self.service_log.is_stopping_locally = false;
            return false;
        };

        self.announce_probing();
        let config = (&self.catalog, &self.persisted_settings.frozen);
        let is_finished = self.local_stop_state.step(
            reason,
            (self.me, now.mono),
            config,
            &mut self.worker,
            &mut self.outbox,
        );

        if reason == LocalStopReason::NoQuorum
            && !is_finished
            && !std::mem::replace(&mut self.service_log.is_stopping_locally, true)
        {
            self.log_line(Level::Warning, "#1: Quorum Dissolved: releasing this node's services".into());
        }

        if self.local_stop_state.backoff_until > now.mono {
            self.deadline = self.deadline.min(self.local_stop_state.backoff_until);
        }

        is_finished && self.worker.is_fully_probed()
    }

    fn report_probes_and_coordinate(&mut self, now: TimeAndLease) {
        if !self.worker.is_fully_probed() {
            self.announce_probing();
        }

        self.release_powered_off();
        self.retry_storage_starts(now.mono);

        let at = self.clock_readings(now);
        let JoinState::Joined(replicated) = &self.join_state else { return };

        if self.probed.is_none() && self.worker.is_fully_probed() && !self.worker.has_local_orders() {
            self.worker.assign_shared_resources(&mut self.outbox);
            let (version, cleanups) = *self.probed.insert((self.catalog.version, replicated.cleanups));
            self.outbox.broadcast(ManagerMessage::Probed { version, cleanups });
        }

        if self.inactive_grace_end.is_none() && replicated.coordinator() == Some(self.me) {
            let absent = (&self.node_conditions, &self.takeovers);
            self.coordinator.step(replicated, &self.catalog, absent, at, &mut self.outbox);
            self.deadline = self.deadline.min(self.coordinator.deadline());
        }
    }

    /// Returns the final actions of this group membership, if they are due.
    fn final_actions(&mut self, now: TimeAndLease, has_stopped: bool) -> Vec<ManagerAction> {
        let mut actions = Vec::new();
        if matches!(self.join_state, JoinState::Evicted) && has_stopped {
            self.join_state = JoinState::NotJoined;
            self.outbox.messages.clear();
            self.worker.clear_attributes();
            actions.push(ManagerAction::Release);
        }

        let runs_nothing = self.worker.entries().next().is_none();
        let is_steady_state = self.worker.is_idle() && self.worker.is_fully_probed();
        let is_ready = match self.shutdown_state {
            ShutdownState::Serving | ShutdownState::Left => false,
            ShutdownState::ShuttingDown => has_stopped,
            ShutdownState::Abandoning => true,
            ShutdownState::Detaching => is_steady_state && !matches!(self.join_state, JoinState::Evicted),
            ShutdownState::HandingOver(_) => {
                is_steady_state && (runs_nothing || self.is_handover_complete(now))
            }
        };

        if !is_ready {
            return actions;
        }

        let detaches = !runs_nothing || self.shutdown_state == ShutdownState::Detaching;
        if let JoinState::Joined(replicated) = &self.join_state
            && (detaches
                || !replicated.settings.detached.is_empty()
                || replicated.coordinator() == Some(self.me))
        {
            // Wait until a newly joined node has the state, because it may become the only node that knows which nodes are detached.
            if let Some(until) = self.node_conditions.join_deadline(replicated, now.mono).filter(|_| {
                !matches!(self.shutdown_state, ShutdownState::ShuttingDown | ShutdownState::Abandoning)
            }) {
                self.deadline = self.deadline.min(until);
                return actions;
            }
        }

        if let JoinState::Joined(replicated) = &self.join_state
            && detaches
        {
            // Record every member with running resources as detached. This node will not learn which of them detach later, and it may
            // be the first to return.
            let nodes = replicated.members.iter().map(|member| member.node);
            self.persisted_settings
                .detached
                .extend(nodes.filter(|&node| replicated.has_running_instances(node)));
            self.persisted_settings.serial = self.persisted_settings.serial.saturating_add(1);
            self.outbox.actions.push(ManagerAction::PersistSettings(self.persisted_settings.clone()));
        }

        if !runs_nothing {
            self.log_services_left_running();
        }

        self.outbox.broadcast(ManagerMessage::Departed { runs_nothing });
        self.shutdown_state = ShutdownState::Left;
        self.deadline = Mono::NEVER;
        actions.push(ManagerAction::LeaveGroup);
        actions
    }

    /// Whether the group knows that this node is leaving, and has nothing more for it to stop.
    fn is_handover_complete(&self, now: TimeAndLease) -> bool {
        let JoinState::Joined(replicated) = &self.join_state else { return false };
        if !replicated.member(self.me).is_some_and(|me| me.is_leaving) || replicated.is_busy() {
            return false;
        }

        let snapshot =
            PlanSnapshot::of(replicated, &self.catalog, &self.node_conditions, self.clock_readings(now));
        let is_known =
            self.worker.entries().all(|(key, _)| replicated.state.running.contains_key(&key.on(self.me)));

        is_known
            && snapshot.plan.steps.iter().all(|step| match &step.action {
                Action::Agent(_, instance) | Action::Migrate(instance, _) => instance.node != self.me,
                Action::Fence(node) | Action::Probe(node) => *node != self.me,
                Action::Barrier => true,
            })
    }
}
