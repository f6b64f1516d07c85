//! Starts and stops this node's cluster engine, and queries its state.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base::{NodeId, Root, lock, shell_command};
use ha_cluster::node::api::{LeaveRequest, NodeStanding};
use ha_cluster::node::group::GroupJoinError;
use ha_cluster::node::{Cx, Node, NodeEvent, StatusReporter};
use ha_engine::cluster::operations::{JOINED, NOT_JOINED, REFUSED};
use ha_engine::cluster::{DaemonServices, Engine, EventWatcher, Group, SetupError};
use runtime::control::Failure;

use crate::{ClusterMetrics, Membership};

/// How long [`ClusterMember::outages`] waits for the cluster thread.
const OUTAGES_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request may wait for the cluster thread.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for leaving. The other nodes must agree first, and must do so twice if the node leaves permanently.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a leaving node waits for the quorum disk to get a new master.
const MASTER_HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
enum EngineState {
    /// The engine has not been started.
    #[default]
    NotStarted,
    Running(Arc<Engine>),
    /// The node was told to leave. Only `cluster.join` brings it back.
    Left,
}

/// A node's membership status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStatus {
    /// The node is not in a cluster.
    Out,
    /// The node's partition has no quorum. The explanation starts with "no quorum".
    NoQuorum(String),
    /// The cluster has quorum, but has not admitted the node yet, because a fence or the node's own unfencing is pending.
    AwaitingAdmission,
    /// The node is a member of a quorate view.
    In,
}

/// What a [`ClusterMember`] needs from the daemon's other subsystems.
pub trait MemberHost {
    /// The configuration root.
    fn root(&self) -> &Root;
    /// The tracker of the node's incarnation.
    fn membership(&self) -> Arc<Membership>;
    /// Returns the services for a new engine, which must include `watcher`.
    fn daemon_services(&self, watcher: EventWatcher) -> DaemonServices;
    /// Moves this node's services to other nodes, and then runs `leave`.
    fn without_services(&self, leave: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure>;
    /// The mount points of the cluster's file systems.
    fn shared_mounts(&self) -> Vec<String>;
    /// Checks a proposed cluster.conf against the services and the shared disks. Returns a remark for the administrator, if there is one.
    fn check_configuration(&self, text: &str) -> Result<Option<String>, Failure>;
}

/// Why this node could not join a group.
#[derive(Debug, thiserror::Error)]
pub enum JoinGroupError {
    /// The node is not in a cluster, or its cluster thread does not respond.
    #[error(transparent)]
    Unavailable(#[from] Failure),
    /// The node refused the request.
    #[error(transparent)]
    Refused(#[from] GroupJoinError),
}

/// The owner of this node's cluster engine.
#[derive(Default)]
pub struct ClusterMember(Mutex<EngineState>);

/// Returns a watcher that forwards eviction, unfencing and leave events to `membership`.
fn watcher(membership: Arc<Membership>) -> EventWatcher {
    Box::new(move |node: &mut Node, _: &mut Cx<'_>, event: &NodeEvent| match event {
        NodeEvent::Evicted { reason } => membership.end_incarnation(node.incarnation(), reason),
        NodeEvent::Unfenced { node: unfenced, .. } => {
            if *unfenced == node.me() {
                membership.begin_incarnation(&node.incarnation());
            }

            membership.announce_member();
        }
        NodeEvent::Left => membership.leave(),
        _ => {}
    })
}

impl ClusterMember {
    fn state(&self) -> MutexGuard<'_, EngineState> {
        lock(&self.0)
    }

    /// Whether the engine is running.
    pub fn is_running(&self) -> bool {
        matches!(&*self.state(), EngineState::Running(engine) if engine.is_running())
    }

    /// Whether the node was told to leave.
    pub fn has_left(&self) -> bool {
        matches!(&*self.state(), EngineState::Left)
    }

    /// Starts the engine, unless it is running or the node was told to leave.
    pub fn start(&self, host: &impl MemberHost) -> Result<(), SetupError> {
        let mut state = self.state();
        let should_start = match &*state {
            EngineState::NotStarted => true,
            EngineState::Running(engine) => !engine.is_running(),
            EngineState::Left => false,
        };

        if should_start {
            let membership = host.membership();
            let engine = Engine::start(host.root(), host.daemon_services(watcher(Arc::clone(&membership))))?;

            // Set the incarnation before any session logs in, because the quorum disk may be reached through one of the first
            // sessions.
            match engine.incarnation() {
                Some(incarnation) => membership.begin_incarnation(&incarnation),
                None => tracing::error!(
                    "this node has not been identified yet, so sessions that are created now cannot be fenced"
                ),
            }

            *state = EngineState::Running(Arc::new(engine));
        }

        Ok(())
    }

    /// Problems that keep this node or others out of the cluster, and that must be fixed on this node.
    pub fn problems(&self) -> Vec<String> {
        self.engine().map(|engine| engine.problems()).unwrap_or_default()
    }

    /// Describes the conditions that keep the cluster from granting locks and failing over, now or at the next failure. The
    /// message for an offline quorum disk is paired with the name of that disk.
    pub fn outages(&self) -> Vec<(Option<String>, String)> {
        let outages = |node: &mut Node, report: &StatusReporter, cx: &mut Cx<'_>| {
            let cluster = report.cluster(node);
            let fencing = report.fencing(cx, node);
            let mut lines = Vec::new();

            for member in cluster.nodes.iter().filter(|node| {
                node.standing == ha_cluster::node::api::NodeStanding::Member && node.paths.len() > 1
            }) {
                for path in member.paths.iter().filter(|path| !path.is_up) {
                    lines.push(format!("{} is unreachable at {}; check that network's cables, switch and firewalls (`plinth doctor`)", member.name, path.address));
                }
            }

            if !cluster.quorum.quorate {
                let reason = &cluster.quorum.reason;
                lines.push(format!("this node has no quorum: {reason}; start or reconnect the other nodes (`plinth cluster status`)"));
            }

            lines.extend(fencing.victims.iter().map(|victim| {
                let name = node
                    .conf()
                    .node(victim.node)
                    .map_or_else(|| victim.node.to_string(), |node| node.name.clone());
                format!(
                    "locks and failovers are blocked until {name} is fenced ({}). Run `{}` only if you are sure \
                     that it is off", victim.state, shell_command!("fence_ack_manual {}", name))
            }));

            let is_disk = node.conf().quorumd.as_ref().is_some_and(|quorumd| quorumd.witness.is_none());
            let offline = cluster.disk.iter().filter(|disk| !disk.online).map(|disk| {
                let problem = format!(
                    "the quorum device {} is offline: {}; repair it (`plinth cluster status`)",
                    disk.device, disk.state
                );
                (is_disk.then(|| disk.device.clone()), problem)
            });

            lines.into_iter().map(|line| (None, line)).chain(offline).collect::<Vec<_>>()
        };
        // `problems` reports an unresponsive cluster thread.
        self.engine().ok().and_then(|engine| engine.call(OUTAGES_TIMEOUT, outages).ok()).unwrap_or_default()
    }

    /// Tells the cluster that a target rejects this node, which means that it was fenced.
    pub fn report_refusal(&self) {
        if let Err(e) = self.query(|node, _, cx| node.refused(cx)) {
            tracing::error!(error = %e, "cannot report to the cluster that the storage refuses this node");
        }
    }

    /// Tells the cluster that this node has released everything that it held before its eviction.
    pub(crate) fn report_release(&self) {
        if let Err(e) = self.query(|node, _, cx| node.confirm_state_discarded(cx)) {
            tracing::error!(error = %e, "this node cannot rejoin its cluster");
        }
    }

    /// Tells the other nodes that they need no longer wait for this node's restart, if they do.
    pub fn end_restart(&self) {
        if self.is_running()
            && let Err(e) = self.query(|node, _, cx| node.end_restart(cx))
        {
            tracing::error!(error = %e, "cannot end the restart; the other nodes may fence this node");
        }
    }

    /// Returns the engine, or an error if this node is not in a cluster.
    pub fn engine(&self) -> Result<Arc<Engine>, Failure> {
        match &*self.state() {
            EngineState::Running(engine) => Ok(Arc::clone(engine)),
            EngineState::NotStarted | EngineState::Left => {
                Err(Failure::new(NOT_JOINED, "this node is not in a cluster; run `cman_tool join` to join"))
            }
        }
    }

    /// Makes the node a member of a group.
    pub fn join_group(&self, group: &str) -> Result<Group, JoinGroupError> {
        Ok(self.engine()?.join(group, REQUEST_TIMEOUT).map_err(Failure::from)??)
    }

    /// The node's current [`MembershipStatus`].
    pub fn status(&self) -> MembershipStatus {
        match self.query(|node, report, _| report.cluster(node)) {
            Err(failure) if failure.kind == NOT_JOINED => MembershipStatus::Out,
            Err(failure) => MembershipStatus::NoQuorum(format!(
                "no quorum as far as this node knows: {}",
                failure.message
            )),
            Ok(cluster) if !cluster.quorum.quorate => {
                MembershipStatus::NoQuorum(format!("no quorum: {}", cluster.quorum.reason))
            }
            Ok(cluster) if cluster.nodes.iter().any(|node| node.id == cluster.me && node.usable) => {
                MembershipStatus::In
            }
            Ok(_) => MembershipStatus::AwaitingAdmission,
        }
    }

    /// The text of the active cluster.conf.
    pub fn configuration(&self) -> Option<String> {
        self.query(|node, _, _| node.text().to_owned()).ok()
    }

    /// The members of the current view.
    pub fn members(&self) -> Vec<NodeId> {
        let nodes = self.query(|node, report, _| report.cluster(node).nodes).unwrap_or_else(|failure| {
            if failure.kind != NOT_JOINED {
                tracing::warn!(error = %failure.message, "cannot list the cluster's members");
            }
            Vec::new()
        });
        nodes.iter().filter(|node| node.standing == NodeStanding::Member).map(|node| node.id).collect()
    }

    pub(crate) fn join(&self, host: &impl MemberHost) -> Result<(), Failure> {
        if self.is_running() {
            return Err(Failure::new(JOINED, "this node is already in its cluster"));
        }

        *self.state() = EngineState::NotStarted;
        self.start(host).map_err(|error| Failure::new(REFUSED, error))
    }

    /// Leaves the cluster after moving the node's services to other nodes. With `force`, the services are not moved, but are stopped
    /// while the node leaves.
    pub(crate) fn leave(&self, host: &impl MemberHost, request: LeaveRequest) -> Result<(), Failure> {
        if request.force {
            self.leave_now(host, request)
        } else {
            host.without_services(|| self.leave_now(host, request))
        }
    }

    fn leave_now(&self, host: &impl MemberHost, request: LeaveRequest) -> Result<(), Failure> {
        let engine = self.engine()?;
        let mounted = host.shared_mounts();
        if !mounted.is_empty() && !request.force {
            let message = format!(
                "a GFS2 file system of the cluster is mounted at {}; unmount it first",
                mounted.join(", ")
            );
            return Err(Failure::new(Failure::BUSY, message));
        }

        self.hand_over_quorum_disk(MASTER_HANDOVER_TIMEOUT);
        if request.remove { engine.resign(LEAVE_TIMEOUT) } else { engine.leave(LEAVE_TIMEOUT) }?;
        *self.state() = EngineState::Left;
        Ok(())
    }

    /// Hands over the role of quorum disk master; see [`Engine::hand_over_master`].
    pub fn hand_over_quorum_disk(&self, timeout: Duration) {
        if self.engine().is_ok_and(|engine| !engine.hand_over_master(timeout)) {
            tracing::warn!(
                "qdiskd: no new master yet; nodes that need the quorum disk's votes must wait for one"
            );
        }
    }

    /// Leaves the cluster when the daemon shuts down.
    pub fn stop(&self, timeout: Duration) {
        if let Ok(engine) = self.engine()
            && let Err(e) = engine.leave(timeout)
        {
            tracing::error!(error = %e, "cannot leave the cluster; the other nodes will fence this node");
        }
    }

    /// Runs `f` on the cluster thread.
    pub fn query<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Node, &StatusReporter, &mut Cx<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        Ok(self.engine()?.call(REQUEST_TIMEOUT, f)?)
    }

    /// A snapshot for the metrics, or `None` if this node is not in a cluster.
    pub fn metrics(&self) -> Option<ClusterMetrics> {
        self.query(ClusterMetrics::of).ok()
    }
}
