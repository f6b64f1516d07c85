//! The cluster's engine of this node, and what the control socket is asked about it (ha_node::api).

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base::{NodeId, lock};
use control::Failure;
use ha_engine::{AttachedAs, Engine, Gone, Group, Surroundings, Watcher};
use ha_node::api::{About, Configured, Leave, NOT_JOINED, NodeVotes, Proposal, Standing, Votes, Whom};
use ha_node::{Cx, Event, Node, Objection, Report, explain};
use serde_json::Value;

use super::agents;
use super::figures::Figures;
use crate::node::context::Context;
use crate::node::membership::Membership;
use crate::node::question::{Question, answer, done};
use crate::node::{attachments, initiator};

/// How long the status waits for the cluster thread.
const OUTAGES_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a question may wait for the cluster's thread.
const ANSWER: Duration = Duration::from_secs(10);
/// How long leaving may take: the others agree first, twice where it is for good.
const LEAVE: Duration = Duration::from_secs(20);
/// How long a node that is asked to leave waits for the next master of the quorum disk.
const GIVE_WAY: Duration = Duration::from_secs(10);
/// How long all members may take to agree on a cluster.conf, and to write it.
const CONFIGURE: Duration = Duration::from_secs(45);
/// A drill asks devices one after the other, each for a minute at most.
const DRILL: Duration = Duration::from_secs(600);

#[derive(Default)]
enum State {
    /// It was not started.
    #[default]
    Never,
    Running(Arc<Engine>),
    /// Somebody wanted it to leave: only `cluster.join` brings it back.
    Left,
}

/// What a node is to its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seat {
    /// It is in none.
    Out,
    /// Its side may not go on, in words that begin with "no quorum".
    NoQuorum(String),
    /// There is quorum, and it is not let in yet: a fencing, or its own unfencing, is not over.
    Waits,
    /// It is a member of a quorate view.
    In,
}

/// See the module.
#[derive(Default)]
pub struct Member(Mutex<State>);

/// Follows what the node is to its cluster.
fn watcher(membership: Arc<Membership>) -> Watcher {
    Box::new(move |node: &mut Node, _: &mut Cx<'_>, event: &Event| match event {
        Event::Evicted { why } => membership.end(node.life(), why),
        Event::Unfenced { node: who, .. } if *who == node.me() => membership.begin(&node.life()),
        Event::Left => membership.leave(),
        _ => {}
    })
}

fn attached_as(context: &Arc<Context>) -> AttachedAs {
    let context = Arc::downgrade(context);
    Arc::new(move |number| {
        let attached = attachments::attached(&*context.upgrade()?)?;
        let has_number = |path: &Path| std::fs::metadata(path).is_ok_and(|m| m.rdev() == number);
        attached.list().into_iter().find(|a| has_number(&a.path)).map(|a| a.name)
    })
}

/// If in doubt, the answer is yes.
fn uses_iscsi(context: &Arc<Context>) -> Arc<dyn Fn() -> bool + Send + Sync> {
    let context = Arc::downgrade(context);
    Arc::new(move || {
        let Some(context) = context.upgrade() else { return true };
        let running = context.state::<initiator::Running>();
        let Ok(engine) = running.engine() else { return false };
        running.is_coming_up() || !engine.sessions().is_ok_and(|sessions| sessions.is_empty())
    })
}

/// By value, as `map_err` gives it.
#[allow(clippy::needless_pass_by_value)]
fn refused(why: impl ToString) -> Failure {
    Failure::new("refused", why.to_string())
}

fn gone(why: Gone) -> Failure {
    match why {
        Gone::Left | Gone::Waits(_) => Failure::new(NOT_JOINED, why.to_string()),
        Gone::Silent => refused(why),
    }
}

impl Member {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Whether it runs.
    pub fn is_running(&self) -> bool {
        matches!(&*self.state(), State::Running(engine) if engine.is_running())
    }

    /// Starts it, unless it runs or somebody wanted it to leave.
    pub fn start(&self, context: &Arc<Context>) -> Result<(), String> {
        let mut state = self.state();
        let idle = match &*state {
            State::Never => true,
            State::Running(engine) => !engine.is_running(),
            State::Left => false,
        };
        if idle {
            let membership = context.state::<Membership>();
            let around = Surroundings {
                watcher: watcher(Arc::clone(&membership)),
                agent: agents::built_in(context),
                registry: Arc::clone(&context.registry),
                attached_as: attached_as(context),
                node_problem: Arc::new(|| health::verdict().node_problem().map(ToString::to_string)),
                uses_iscsi: uses_iscsi(context),
            };
            let engine = Engine::start(&context.root, around).map_err(|e| e.to_string())?;
            // Before any session: the first ones may lead to the quorum disk.
            match engine.life() {
                Some(life) => membership.begin(&life),
                None => tracing::error!(
                    "sessions that are made now cannot be fenced: it is not known yet which node this is"
                ),
            }
            *state = State::Running(Arc::new(engine));
        }
        Ok(())
    }

    /// What keeps this node, or others, out of its cluster, and is to be mended here.
    pub fn problems(&self) -> Vec<String> {
        self.engine().map(|engine| engine.problems()).unwrap_or_default()
    }

    /// What keeps the cluster from granting locks and failing over, now or at the next failure.
    pub fn outages(&self) -> Vec<String> {
        let outages = |node: &mut Node, report: &Report, cx: &mut Cx<'_>| {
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
        // `problems` reports a thread that does not answer.
        self.engine().ok().and_then(|engine| engine.ask(OUTAGES_TIMEOUT, outages).ok()).unwrap_or_default()
    }

    /// A target refuses this node: it was fenced.
    pub fn refused(&self) {
        if let Err(e) = self.ask(|node, _, cx| node.refused(cx)) {
            tracing::error!("the cluster does not hear that the storage refuses this node: {e}");
        }
    }

    /// Nothing is left of what this node had before it was evicted.
    pub fn gave_up(&self) {
        if let Err(e) = self.ask(|node, _, cx| node.gave_up(cx)) {
            tracing::error!("this node does not join its cluster again: {e}");
        }
    }

    /// The engine, while this node is in a cluster.
    pub fn engine(&self) -> Result<Arc<Engine>, Failure> {
        match &*self.state() {
            State::Running(engine) => Ok(Arc::clone(engine)),
            State::Never | State::Left => {
                Err(Failure::new(NOT_JOINED, "this node is in no cluster; `cman_tool join` brings it in"))
            }
        }
    }

    /// Makes the node a member of a group.
    pub fn join_group(&self, group: &str) -> Result<Group, String> {
        let engine = self.engine().map_err(|failure| failure.message)?;
        let joined = engine.join(group, ANSWER).map_err(|gone| gone.to_string())?;
        joined.map_err(|why| why.to_string())
    }

    /// See [`Seat`].
    pub fn seat(&self) -> Seat {
        match self.ask(|node, report, _| report.cluster(node)) {
            Err(failure) if failure.kind == NOT_JOINED => Seat::Out,
            Err(failure) => Seat::NoQuorum(format!("no quorum that it knows of: {}", failure.message)),
            Ok(cluster) if !cluster.quorum.quorate => {
                Seat::NoQuorum(format!("no quorum: {}", cluster.quorum.why))
            }
            Ok(cluster) if cluster.nodes.iter().any(|node| node.id == cluster.me && node.usable) => Seat::In,
            Ok(_) => Seat::Waits,
        }
    }

    /// The text of its cluster.conf.
    pub fn configuration(&self) -> Option<String> {
        self.ask(|node, _, _| node.text().to_owned()).ok()
    }

    /// The nodes of its view.
    pub fn members(&self) -> Vec<NodeId> {
        let nodes = self.ask(|node, report, _| report.cluster(node).nodes).unwrap_or_default();
        nodes.iter().filter(|node| node.standing == Standing::Member).map(|node| node.id).collect()
    }

    fn join(&self, context: &Arc<Context>) -> Result<(), Failure> {
        if self.is_running() {
            return Err(Failure::new("joined", "this node is in its cluster already"));
        }
        *self.state() = State::Never;
        self.start(context).map_err(refused)
    }

    /// Its services move first; with `force` they are stopped as the node goes.
    fn leave(&self, context: &Context, wish: Leave) -> Result<(), Failure> {
        let Some(runner) = context.state::<ha_runner::Slot>().get().filter(|_| !wish.force).cloned() else {
            return self.go(context, wish);
        };
        runner.without_services(|| self.go(context, wish)).map_err(|why| Failure::new(Failure::BUSY, why))?
    }

    fn go(&self, context: &Context, wish: Leave) -> Result<(), Failure> {
        let engine = self.engine()?;
        let mounted = context.state::<gfs2_fs::Mounts>().shared();
        if !mounted.is_empty() && !wish.force {
            let words =
                format!("a GFS2 of the cluster is mounted at {}; unmount it first", mounted.join(", "));
            return Err(Failure::new(Failure::BUSY, words));
        }
        self.give_way(GIVE_WAY);
        if wish.remove { engine.resign(LEAVE) } else { engine.leave(LEAVE) }.map_err(gone)?;
        *self.state() = State::Left;
        Ok(())
    }

    /// See [`Engine::give_way`].
    pub fn give_way(&self, limit: Duration) {
        if self.engine().is_ok_and(|engine| !engine.give_way(limit)) {
            tracing::warn!("qdiskd: no other master yet; nodes that need the disk's votes wait for one");
        }
    }

    /// At the end of the daemon.
    pub fn stop(&self, limit: Duration) {
        if let Ok(engine) = self.engine()
            && let Err(e) = engine.leave(limit)
        {
            tracing::error!("the cluster was not left: {e}; the others will fence this node");
        }
    }

    fn ask<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Node, &Report, &mut Cx<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.engine()?.ask(ANSWER, f).map_err(gone)
    }

    /// For the metrics; nothing while this node is in no cluster.
    pub fn figures(&self) -> Option<Figures> {
        self.ask(Figures::of).ok()
    }

    /// Does something about a node that is named.
    fn about<T: Send + 'static>(
        &self,
        whom: Whom,
        f: impl FnOnce(&mut Node, &mut Cx<'_>, NodeId) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.ask(move |node, _, cx| {
            let id = find(node, &whom.node)?;
            f(node, cx, id)
        })?
    }

    /// Makes all members go by another cluster.conf.
    fn configure(
        &self,
        change: impl FnOnce(&Node) -> Result<String, Objection> + Send + 'static,
    ) -> Result<Configured, Failure> {
        let result = self.engine()?.configure(CONFIGURE, change).map_err(gone)?;
        result.map(Configured::from).map_err(|why| Failure::new(why.kind(), why.to_string()))
    }

    /// Answers `cluster.*` and `fence.*`.
    pub fn answer(&self, context: &Arc<Context>, question: &mut Question<'_>) -> Result<Value, Failure> {
        let ok = |()| done();
        match question.op {
            "cluster.join" => self.join(context).map(ok),
            "cluster.leave" => self.leave(context, question.body()?).map(ok),
            "cluster.status" => answer(self.ask(|node, report, _| report.cluster(node))?),
            "cluster.expected" => {
                let Votes { votes } = question.body()?;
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
                let Proposal { text } = question.body()?;
                let checked = context.state::<ha_runner::Slot>().get().map(|runner| runner.check(&text));
                let remark = checked.transpose().map_err(|why| Failure::new("invalid", why))?;
                let mut configured = self.configure(|_| Ok(text))?;
                configured.later.extend(remark.flatten());
                answer(configured)
            }
            "cluster.votes" => {
                let wish: NodeVotes = question.body()?;
                answer(self.configure(move |node| node.with_votes(wish.node.as_deref(), wish.votes))?)
            }
            "fence.status" => answer(self.ask(|node, report, cx| report.fencing(cx, node))?),
            "fence.log" => answer(self.ask(|_, report, _| report.fence_log())?),
            "fence.drill" => {
                let tell = |now| question.tell(now);
                answer(self.engine()?.drill(DRILL, tell).map_err(gone)?.map_err(refused)?)
            }
            _ => Err(question.unknown()),
        }
    }

    fn explain(&self, About { node: name }: About) -> Result<Vec<String>, Failure> {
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
