//! Runs the [`StateMachine`] for one run of the cluster engine.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Entropy;
use ha_api::state::StateFiles;
use ha_cluster::node::group::{GroupEvent, GroupSendError};
use ha_cluster::node::{Node, Release};
use ha_state::{
    ClusterInfo, CommitError, CommitId, Consent, GROUP, NotCurrent, Standing, StateMachine, StoredState,
    Transaction, Version,
};
use runtime::task::{ReplySender, Worker};

use super::shared::{ENFORCE_TIMEOUT, Shared, Verdict};
use crate::cluster::{Engine, Group, NodeUnavailable};

const ENGINE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the cluster node is queried for changes that cause no event, and failed writes are retried.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// How often the forwarding thread checks whether the session has ended.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(50);

pub(super) type Reply = ReplySender<Result<Version, CommitError>>;

pub(super) struct PendingCommit {
    pub transaction: Transaction,
    pub deadline: Instant,
    pub reply: Reply,
}

pub(super) struct Session {
    engine: Arc<Engine>,
    group: Arc<Group>,
    machine: StateMachine,
    shared: Arc<Shared>,
    commits: BTreeMap<CommitId, (Instant, Reply)>,
    refreshed: Instant,
    logged: Option<Standing>,
    must_release: bool,
    has_ended: bool,
    _forwarder: Worker,
}

fn cluster_info(node: &Node) -> ClusterInfo {
    ClusterInfo {
        cluster: node.conf().name.clone(),
        me: node.me(),
        incarnation: node.incarnation().incarnation,
        nodes: node.conf().nodes.iter().map(|node| (node.id, node.name.clone())).collect(),
        view_epoch: node.view().map(|view| view.id.epoch).unwrap_or_default(),
        view_members: node.view().into_iter().flat_map(|view| view.active()).collect(),
        has_old_member: node.cluster_version().members < Release::V0_5,
        holds_device: node.device_holder() == Some(node.me()),
        history: node.view_history().clone(),
    }
}

impl Session {
    /// Joins the group. Returns `None` if the engine is not ready or is leaving.
    pub fn start(
        engine: Arc<Engine>,
        stored: StoredState,
        shared: &Arc<Shared>,
        forward: impl Fn(GroupEvent) -> bool + Send + 'static,
    ) -> Option<Session> {
        let info = engine.call(ENGINE_TIMEOUT, |node, _, _| cluster_info(node)).ok()?;
        let group = Arc::new(engine.join(GROUP, ENGINE_TIMEOUT).ok()?.ok()?);

        let events = Arc::clone(&group);
        let forwarder = Worker::start("state-events", move |stop| {
            while !stop.is_stopped() {
                let Some(event) = events.next(FORWARD_TIMEOUT) else { continue };
                let is_last = matches!(event, GroupEvent::Ended { .. });
                if !forward(event) || is_last {
                    return;
                }
            }
        });

        let mut origin = [0; 8];
        reactor::SystemEntropy.fill(&mut origin);
        Some(Session {
            _forwarder: forwarder
                .inspect_err(|error| tracing::error!(%error, "cannot follow the cluster's state"))
                .ok()?,
            machine: StateMachine::new(stored, info, u64::from_le_bytes(origin)),
            engine,
            group,
            shared: Arc::clone(shared),
            commits: BTreeMap::new(),
            refreshed: Instant::now(),
            logged: None,
            must_release: false,
            has_ended: false,
        })
    }

    pub fn accept(&mut self, consent: Consent) {
        self.machine.accept(consent);
    }

    pub fn submit(&mut self, files: &StateFiles, commit: PendingCommit) {
        let PendingCommit { transaction, deadline, reply } = commit;
        match files.check_space(&transaction) {
            Ok(()) => drop(self.commits.insert(self.machine.submit(transaction), (deadline, reply))),
            Err(error) => reply.send(Err(CommitError::Storage(error.to_string()))),
        }
    }

    pub fn handle(&mut self, event: GroupEvent) {
        if matches!(event, GroupEvent::Members(_) | GroupEvent::Active { .. }) {
            self.refresh();
        }

        self.must_release |= matches!(event, GroupEvent::Evicted { .. });
        self.has_ended |= matches!(event, GroupEvent::Ended { .. });
        self.machine.handle(event);
    }

    /// Waits for the cluster thread, because the state machine must not act on older information than its events.
    fn refresh(&mut self) {
        self.refreshed = Instant::now();
        loop {
            match self.engine.call(ENGINE_TIMEOUT, |node, _, _| cluster_info(node)) {
                Ok(info) => return self.machine.set_info(info),
                Err(NodeUnavailable::TimedOut) => {}
                Err(_) => return self.has_ended = true,
            }
        }
    }

    /// Performs the state machine's outputs in the order that it requires. Returns `Break` once the session has ended.
    pub fn step(&mut self, files: &mut StateFiles) -> ControlFlow<()> {
        if self.refreshed.elapsed() >= REFRESH_INTERVAL {
            self.refresh();
            self.machine.retry_writes();
        }

        while let Some(write) = self.machine.next_write() {
            let result = files.write(&write).map_err(|error| error.to_string());
            self.machine.finish_write(write, result);
        }

        self.publish();
        if std::mem::take(&mut self.must_release) {
            self.group.released();
        }

        if !self.has_ended {
            self.machine.advance();
            self.send_frames();
        }

        self.reply();
        if self.has_ended { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn publish(&mut self) {
        let standing =
            if self.has_ended { Standing::Waiting(NotCurrent::NoQuorum) } else { self.machine.standing() };
        self.shared.set_storage_error(self.machine.storage_error());
        self.shared.publish(self.machine.state(), standing == Standing::Holder);

        match &standing {
            Standing::Holder => self.shared.enforce(ENFORCE_TIMEOUT),
            Standing::Inactive => self.shared.set_active(false),
            Standing::Waiting(_) => {}
        }

        self.shared.set_verdict(match &standing {
            Standing::Waiting(cause) => Verdict::Refuse(cause.clone()),
            Standing::Holder | Standing::Inactive => Verdict::WithLease(Arc::clone(&self.group)),
        });

        if self.logged.as_ref() != Some(&standing) {
            match &standing {
                Standing::Holder => {
                    tracing::info!(version = %self.machine.state().version(), "this node has the cluster's configuration");
                }
                Standing::Inactive => {
                    tracing::info!("the cluster's configuration is not shared until all nodes are upgraded");
                }
                Standing::Waiting(cause) if cause.is_transient() => tracing::debug!("{cause}"),
                Standing::Waiting(cause) => tracing::warn!("{cause}"),
            }
            self.logged = Some(standing);
        }
    }

    fn send_frames(&mut self) {
        let frames = self.machine.frames();
        while let Some(frame) = frames.front() {
            match self.group.send(frame, ENGINE_TIMEOUT) {
                Ok(()) => drop(frames.pop_front()),
                // The members ignore a frame that arrives twice. An eviction clears the frames.
                Err(GroupSendError::Full | GroupSendError::TimedOut | GroupSendError::NoMember) => return,
                Err(error @ GroupSendError::TooLong(_)) => {
                    debug_assert!(false, "a frame fits in a message");
                    return tracing::error!(%error, "internal error: cannot send the state");
                }
            }
        }
    }

    fn reply(&mut self) {
        for (id, result) in self.machine.take_results() {
            self.commits.remove(&id).into_iter().for_each(|(_, reply)| reply.send(result.clone()));
        }

        let now = Instant::now();
        self.commits.retain(|id, (deadline, reply)| {
            let is_expired = self.has_ended || *deadline <= now;
            if is_expired {
                reply.send(Err(self.machine.cancel(*id)));
            }
            !is_expired
        });
    }
}
