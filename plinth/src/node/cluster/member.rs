//! Runs this node's cluster engine, and serves its control socket requests (ha_node::api).

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base::{NodeId, lock};
use control::Failure;
use ha_engine::{AttachedAs, DaemonServices, DiskIds, Engine, EventWatcher, Group, NodeUnavailable};
use ha_node::api::{
    ClusterQuery, ConfigureReply, ConfigureRequest, ExpectedVotesRequest, LeaveRequest, NOT_JOINED,
    NodeRequest, NodeStanding, NodeVotesRequest,
};
use ha_node::{ConfRejection, Cx, Node, NodeEvent, StatusReporter, explain};
use serde_json::Value;

use super::fence_agents;
use super::metrics::ClusterMetrics;
use crate::node::context::NodeContext;
use crate::node::control_request::{ControlRequest, answer, done};
use crate::node::membership::Membership;
use crate::node::{attachments, initiator};

/// How long the status waits for the cluster thread.
const OUTAGES_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request may wait for the cluster thread.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for leaving. The other nodes must agree first, and must do so twice if the node leaves permanently.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a leaving node waits for the quorum disk to get a new master.
const MASTER_HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for all members to agree on a cluster.conf and write it.
const CONFIGURE_TIMEOUT: Duration = Duration::from_secs(45);
/// The timeout for a fence drill, which tests the devices one at a time, each for up to a minute.
const DRILL_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Default)]
enum EngineState {
    /// The engine has not been started.
    #[default]
    Never,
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
    /// The cluster has quorum, but has not admitted the node yet, because a fencing or its own unfencing is pending.
    Waits,
    /// The node is a member of a quorate view.
    In,
}

/// The owner of this node's cluster engine.
#[derive(Default)]
pub struct ClusterMember(Mutex<EngineState>);

/// Returns a watcher that forwards eviction, unfencing and leave events to `membership`.
fn watcher(membership: Arc<Membership>) -> EventWatcher {
    Box::new(move |node: &mut Node, _: &mut Cx<'_>, event: &NodeEvent| match event {
        NodeEvent::Evicted { why } => membership.end(node.life(), why),
        NodeEvent::Unfenced { node: who, .. } if *who == node.me() => membership.begin(&node.life()),
        NodeEvent::Left => membership.leave(),
        _ => {}
    })
}

fn attached_as(context: &Arc<NodeContext>) -> AttachedAs {
    let context = Arc::downgrade(context);
    Arc::new(move |number| {
        let attached = attachments::attached(&*context.upgrade()?)?;
        let has_number = |path: &Path| std::fs::metadata(path).is_ok_and(|m| m.rdev() == number);
        attached.list().into_iter().find(|a| has_number(&a.path)).map(|a| a.name)
    })
}

/// Returns a check for whether this node has iSCSI sessions. If in doubt, it returns true.
fn uses_iscsi(context: &Arc<NodeContext>) -> Arc<dyn Fn() -> bool + Send + Sync> {
    let context = Arc::downgrade(context);
    Arc::new(move || {
        let Some(context) = context.upgrade() else { return true };
        let running = context.state::<initiator::RunningInitiator>();
        let Ok(engine) = running.engine() else { return false };
        running.is_first_login_pending() || !engine.sessions().is_ok_and(|sessions| sessions.is_empty())
    })
}

fn disk_ids(context: &NodeContext) -> DiskIds {
    let running = context.state::<initiator::RunningInitiator>();
    Box::new(move || running.engine().ok().map(initiator_engine::Initiator::disk_ids))
}

/// Takes its argument by value, so that it can be passed to `map_err`.
#[allow(clippy::needless_pass_by_value)]
fn refused(why: impl ToString) -> Failure {
    Failure::new("refused", why.to_string())
}

fn gone(why: NodeUnavailable) -> Failure {
    match why {
        NodeUnavailable::Left | NodeUnavailable::Waits(_) => Failure::new(NOT_JOINED, why.to_string()),
        NodeUnavailable::Silent => refused(why),
    }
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
    pub fn start(&self, context: &Arc<NodeContext>) -> Result<(), String> {
        let mut state = self.state();
        let idle = match &*state {
            EngineState::Never => true,
            EngineState::Running(engine) => !engine.is_running(),
            EngineState::Left => false,
        };
        if idle {
            let membership = context.state::<Membership>();
            let around = DaemonServices {
                watcher: watcher(Arc::clone(&membership)),
                agent: fence_agents::built_in(context),
                registry: Arc::clone(&context.registry),
                attached_as: attached_as(context),
                node_problem: Arc::new(|| health::verdict().node_problem().map(ToString::to_string)),
                uses_iscsi: uses_iscsi(context),
                disk_ids: disk_ids(context),
            };
            let engine = Engine::start(&context.root, around).map_err(|e| e.to_string())?;
            // Set the incarnation before any session logs in, because the first sessions may lead to the quorum disk.
            match engine.life() {
                Some(life) => membership.begin(&life),
                None => tracing::error!(
                    "sessions that are made now cannot be fenced: it is not known yet which node this is"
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

    /// What keeps the cluster from granting locks and failing over, now or at the next failure.
    pub fn outages(&self) -> Vec<String> {
        let outages = |node: &mut Node, report: &StatusReporter, cx: &mut Cx<'_>| {
            let (cluster, fencing) = (report.cluster(node), report.fencing(cx, node));
            let mut lines = Vec::new();
            if !cluster.quorum.quorate {
                let why = &cluster.quorum.why;
                lines.push(format!("this node has no quorum: {why}; start or reconnect the other nodes (`plinth cluster status`)"));
            }
            lines.extend(fencing.victims.iter().map(|victim| {
                let name = node.conf().node(victim.node).map_or_else(|| victim.node.to_string(), |node| node.name.clone());
                format!(
                    "locks and failovers wait until {name} is fenced: {}; if you are sure that it is off, run `fence_ack_manual {name}`",
                    victim.state
                )
            }));
            lines.extend(cluster.disk.iter().filter(|disk| !disk.online).map(|disk| {
                format!(
                    "the quorum device {} is offline: {}; repair it (`plinth cluster status`)",
                    disk.device, disk.state
                )
            }));
            lines
        };
        // `problems` reports an unresponsive cluster thread.
        self.engine().ok().and_then(|engine| engine.ask(OUTAGES_TIMEOUT, outages).ok()).unwrap_or_default()
    }

    /// Tells the cluster that a target rejects this node, which means that it was fenced.
    pub fn refused(&self) {
        if let Err(e) = self.ask(|node, _, cx| node.refused(cx)) {
            tracing::error!("the cluster does not hear that the storage refuses this node: {e}");
        }
    }

    /// Tells the cluster that this node has released everything that it held before its eviction.
    pub fn gave_up(&self) {
        if let Err(e) = self.ask(|node, _, cx| node.gave_up(cx)) {
            tracing::error!("this node does not join its cluster again: {e}");
        }
    }

    /// Returns the engine, or an error if this node is not in a cluster.
    pub fn engine(&self) -> Result<Arc<Engine>, Failure> {
        match &*self.state() {
            EngineState::Running(engine) => Ok(Arc::clone(engine)),
            EngineState::Never | EngineState::Left => {
                Err(Failure::new(NOT_JOINED, "this node is in no cluster; `cman_tool join` brings it in"))
            }
        }
    }

    /// Makes the node a member of a group.
    pub fn join_group(&self, group: &str) -> Result<Group, String> {
        let engine = self.engine().map_err(|failure| failure.message)?;
        let joined = engine.join(group, REQUEST_TIMEOUT).map_err(|gone| gone.to_string())?;
        joined.map_err(|why| why.to_string())
    }

    /// The node's current [`MembershipStatus`].
    pub fn seat(&self) -> MembershipStatus {
        match self.ask(|node, report, _| report.cluster(node)) {
            Err(failure) if failure.kind == NOT_JOINED => MembershipStatus::Out,
            Err(failure) => {
                MembershipStatus::NoQuorum(format!("no quorum that it knows of: {}", failure.message))
            }
            Ok(cluster) if !cluster.quorum.quorate => {
                MembershipStatus::NoQuorum(format!("no quorum: {}", cluster.quorum.why))
            }
            Ok(cluster) if cluster.nodes.iter().any(|node| node.id == cluster.me && node.usable) => {
                MembershipStatus::In
            }
            Ok(_) => MembershipStatus::Waits,
        }
    }

    /// The text of the active cluster.conf.
    pub fn configuration(&self) -> Option<String> {
        self.ask(|node, _, _| node.text().to_owned()).ok()
    }

    /// The members of the current view.
    pub fn members(&self) -> Vec<NodeId> {
        let nodes = self.ask(|node, report, _| report.cluster(node).nodes).unwrap_or_default();
        nodes.iter().filter(|node| node.standing == NodeStanding::Member).map(|node| node.id).collect()
    }

    fn join(&self, context: &Arc<NodeContext>) -> Result<(), Failure> {
        if self.is_running() {
            return Err(Failure::new("joined", "this node is in its cluster already"));
        }
        *self.state() = EngineState::Never;
        self.start(context).map_err(refused)
    }

    /// Leaves the cluster after moving the node's services away. With `force`, they are stopped as the node leaves.
    fn leave(&self, context: &NodeContext, wish: LeaveRequest) -> Result<(), Failure> {
        let Some(runner) = context.state::<ha_runner::RunnerCell>().get().filter(|_| !wish.force).cloned()
        else {
            return self.go(context, wish);
        };
        runner.without_services(|| self.go(context, wish)).map_err(|why| Failure::new(Failure::BUSY, why))?
    }

    fn go(&self, context: &NodeContext, wish: LeaveRequest) -> Result<(), Failure> {
        let engine = self.engine()?;
        let mounted = context.state::<gfs2_fs::MountManager>().shared();
        if !mounted.is_empty() && !wish.force {
            let words =
                format!("a GFS2 of the cluster is mounted at {}; unmount it first", mounted.join(", "));
            return Err(Failure::new(Failure::BUSY, words));
        }
        self.give_way(MASTER_HANDOVER_TIMEOUT);
        if wish.remove { engine.resign(LEAVE_TIMEOUT) } else { engine.leave(LEAVE_TIMEOUT) }.map_err(gone)?;
        *self.state() = EngineState::Left;
        Ok(())
    }

    /// Hands over the role of quorum disk master; see [`Engine::give_way`].
    pub fn give_way(&self, limit: Duration) {
        if self.engine().is_ok_and(|engine| !engine.give_way(limit)) {
            tracing::warn!("qdiskd: no other master yet; nodes that need the disk's votes wait for one");
        }
    }

    /// Leaves the cluster when the daemon shuts down.
    pub fn stop(&self, limit: Duration) {
        if let Ok(engine) = self.engine()
            && let Err(e) = engine.leave(limit)
        {
            tracing::error!("the cluster was not left: {e}; the others will fence this node");
        }
    }

    fn ask<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Node, &StatusReporter, &mut Cx<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.engine()?.ask(REQUEST_TIMEOUT, f).map_err(gone)
    }

    /// A snapshot for the metrics, or `None` if this node is not in a cluster.
    pub fn figures(&self) -> Option<ClusterMetrics> {
        self.ask(ClusterMetrics::of).ok()
    }

    /// Looks up the named node, and runs `f` for it on the cluster thread.
    fn about<T: Send + 'static>(
        &self,
        whom: NodeRequest,
        f: impl FnOnce(&mut Node, &mut Cx<'_>, NodeId) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.ask(move |node, _, cx| {
            let id = find(node, &whom.node)?;
            f(node, cx, id)
        })?
    }

    /// Switches all members to a new cluster.conf.
    fn configure(
        &self,
        change: impl FnOnce(&Node) -> Result<String, ConfRejection> + Send + 'static,
    ) -> Result<ConfigureReply, Failure> {
        let result = self.engine()?.configure(CONFIGURE_TIMEOUT, change).map_err(gone)?;
        result.map(ConfigureReply::from).map_err(|why| Failure {
            current_version: why.current_version(),
            ..Failure::new(why.kind(), why.to_string())
        })
    }

    /// Handles `cluster.*` and `fence.*` requests.
    pub fn answer(
        &self,
        context: &Arc<NodeContext>,
        question: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let ok = |()| done();
        match question.op {
            "cluster.join" => self.join(context).map(ok),
            "cluster.leave" => self.leave(context, question.body()?).map(ok),
            "cluster.status" => answer(self.ask(|node, report, _| report.cluster(node))?),
            "cluster.expected" => {
                let ExpectedVotesRequest { votes } = question.body()?;
                self.ask(move |node, _, cx| node.set_expected(cx, votes).map_err(refused))?.map(ok)
            }
            "cluster.explain" => answer(self.explain(question.body()?)?),
            "cluster.kill" => {
                self.about(question.body()?, |n, cx, id| n.fence(cx, id).map_err(refused)).map(ok)
            }
            "fence.node" => {
                self.about(question.body()?, |n, cx, id| n.fence_by_operator(cx, id).map_err(refused)).map(ok)
            }
            "fence.acknowledge" => {
                self.about(question.body()?, |n, cx, id| n.acknowledge(cx, id).map_err(refused)).map(ok)
            }
            "cluster.configure" => {
                let ConfigureRequest { text } = question.body()?;
                let checked =
                    context.state::<ha_runner::RunnerCell>().get().map(|runner| runner.check(&text));
                let remark = checked.transpose().map_err(|why| Failure::new("invalid", why))?;
                let mut configured = self.configure(|_| Ok(text))?;
                configured.later.extend(remark.flatten());
                answer(configured)
            }
            "cluster.votes" => {
                let wish: NodeVotesRequest = question.body()?;
                answer(self.configure(move |node| node.with_votes(wish.node.as_deref(), wish.votes))?)
            }
            "fence.status" => answer(self.ask(|node, report, cx| report.fencing(cx, node))?),
            "fence.log" => answer(self.ask(|_, report, _| report.fence_log())?),
            "fence.drill" => {
                let tell = |now| question.tell(now);
                answer(self.engine()?.drill(DRILL_TIMEOUT, tell).map_err(gone)?.map_err(refused)?)
            }
            _ => Err(question.unknown()),
        }
    }

    fn explain(&self, ClusterQuery { node: name }: ClusterQuery) -> Result<Vec<String>, Failure> {
        self.ask(move |node, report, cx| {
            let about = name.map(|name| find(node, &name)).transpose()?;
            let mut said = explain(cx, node, about);
            said.extend(report.explain_device().filter(|_| about.is_none()));
            Ok(said)
        })?
    }
}

fn find(node: &Node, name: &str) -> Result<NodeId, Failure> {
    let known = node.conf().node_named(name).map(|n| n.id);
    known.ok_or_else(|| Failure::new("unknown_node", format!("cluster.conf has no node {name}")))
}
