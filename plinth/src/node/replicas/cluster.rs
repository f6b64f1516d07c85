//! Replicated devices in a cluster: the group through which nodes decide which replica continues, and the effects on the devices'
//! users.
//!
//! ```text
//!   cluster ─ GroupEvent ─▶ ┌ "replica-cluster" ┐ ─ ClusterVerdict ─▶ replicator ─▶ the device's I/O gate
//!                           │  ReplicaArbiter   │ ◀─ ReplicaEvent ────────┘
//!                           └───────────────────┘ ─▶ "replica-users": the target and attachments
//! ```

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use base::{NodeId, NodeIncarnation, lock};
use ha_engine::Group;
use ha_node::group::GroupEvent;
use reactor::clock;
use replicator_cluster::{ArbiterAction, ReplicaArbiter};
use replicator_conf::HostAddress;
use replicator_engine::Replicator;
use replicator_engine::cluster::{ClusterInterface, EncryptionMode, ReplicaEvent};

use super::backlog::Backlog;
use super::notify::{self, DeviceEvent};
use super::peers::PeerResolver;
use crate::node::cluster;
use crate::node::context::NodeContext;

/// The group of all nodes with a replicator.
const GROUP: &str = "replicas";
/// The retry delay while this node is not in its cluster yet.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for passing a message to the cluster thread.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

enum WorkerInput {
    News(GroupEvent),
    Happened(ReplicaEvent),
    Known(String, NodeId),
    Claim(String),
    Stop,
}

/// The replicator's interface to this node's cluster.
pub struct ReplicaClusterLink {
    context: Weak<NodeContext>,
    peers: PeerResolver,
    group: RwLock<Option<Arc<Group>>>,
    inbox: Mutex<Sender<WorkerInput>>,
}

impl ReplicaClusterLink {
    fn put(&self, input: WorkerInput) {
        // Without a cluster, there is no receiver.
        let _ = lock(&self.inbox).send(input);
    }

    pub fn is_cluster_peer(&self, resource: &str, peer: &HostAddress) -> Result<bool, String> {
        Ok(self.peers.knows(resource, peer) || self.find(resource, peer)?.is_some())
    }

    /// Looks up the node that is a resource's peer, and registers it with the arbiter if it is new.
    fn find(&self, resource: &str, peer: &HostAddress) -> Result<Option<NodeId>, String> {
        let Some((node, is_new)) = self.peers.find(resource, peer)? else { return Ok(None) };
        if is_new {
            self.put(WorkerInput::Known(resource.to_owned(), node));
        }
        Ok(Some(node))
    }

    pub fn claim(&self, resource: &str) {
        self.put(WorkerInput::Claim(resource.to_owned()));
    }

    pub fn is_in_group(&self) -> bool {
        self.group.read().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    fn set_group(&self, group: Option<Arc<Group>>) {
        *self.group.write().unwrap_or_else(PoisonError::into_inner) = group;
    }
}

impl ClusterInterface for ReplicaClusterLink {
    fn has_peer(&self, resource: &str, peer: &HostAddress) -> bool {
        // Ignore errors. The lookup is repeated before each connection attempt, which reports them.
        let node = self.peers.find(resource, peer).ok().flatten().map(|(node, _)| node);
        if let Some(node) = node {
            self.put(WorkerInput::Known(resource.to_owned(), node));
        }
        node.is_some()
    }

    fn is_service(&self, resource: &str) -> bool {
        self.context.upgrade().is_some_and(|context| super::services::find(&context, resource).is_some())
    }

    fn manner(
        &self,
        resource: &str,
        local: &HostAddress,
        peer: &HostAddress,
    ) -> Result<EncryptionMode, String> {
        let Some(node) = self.find(resource, peer)? else { return Ok(EncryptionMode::Plain) };
        let terms = self.peers.terms(resource, local, node)?;
        let allowed = self.peers.allows_plaintext(&terms.peer.1);
        Ok(if allowed { EncryptionMode::PlainUntil(terms) } else { EncryptionMode::Encrypted(terms) })
    }

    fn ended(&self, node: NodeId) -> Option<NodeIncarnation> {
        self.peers.ended(node)
    }

    fn may_act(&self) -> bool {
        let group = self.group.read().unwrap_or_else(PoisonError::into_inner);
        group.as_ref().is_some_and(|group| group.may_act())
    }

    fn hear(&self, happened: ReplicaEvent) {
        self.put(WorkerInput::Happened(happened));
    }
}

/// The worker thread and its input queue.
pub struct ClusterWorkerHandle {
    pub link: Arc<ReplicaClusterLink>,
    inputs: Option<Receiver<WorkerInput>>,
    thread: Option<JoinHandle<()>>,
}

impl ClusterWorkerHandle {
    /// Creates the link with which the replicator is started. The thread does not run yet.
    pub fn new(context: &Arc<NodeContext>) -> ClusterWorkerHandle {
        let (inbox, inputs) = channel();
        let peers = PeerResolver::new(&context.root, context.state());
        let link = ReplicaClusterLink {
            context: Arc::downgrade(context),
            peers,
            group: RwLock::default(),
            inbox: Mutex::new(inbox),
        };
        ClusterWorkerHandle { link: Arc::new(link), inputs: Some(inputs), thread: None }
    }

    /// Starts the thread unless it is already running.
    pub fn start(&mut self, context: &Arc<NodeContext>, replicator: &Arc<Replicator>) -> std::io::Result<()> {
        let Some(inputs) = self.inputs.take() else { return Ok(()) };
        let users = notify::start(Arc::downgrade(context), Arc::clone(replicator))?;
        let node = Arc::downgrade(context);
        let config_saver = Backlog::start("replica-saver", move |()| {
            if let Some(context) = node.upgrade() {
                lock(&context.state::<super::ReplicasState>()).save(&context.root);
            }
        })?;
        let worker = ClusterWorker {
            context: Arc::downgrade(context),
            link: Arc::clone(&self.link),
            replicator: Arc::clone(replicator),
            referee: ReplicaArbiter::default(),
            users,
            config_saver,
        };
        let body = move || worker.run(&inputs);
        self.thread = Some(std::thread::Builder::new().name("replica-cluster".into()).spawn(body)?);
        Ok(())
    }

    /// Demotes the devices and then leaves the group, so that the other nodes continue immediately.
    pub fn stop(self) {
        self.link.put(WorkerInput::Stop);
        // A panic in the thread has already been logged.
        let _ = self.thread.map(JoinHandle::join);
    }
}

struct ClusterWorker {
    context: Weak<NodeContext>,
    link: Arc<ReplicaClusterLink>,
    replicator: Arc<Replicator>,
    referee: ReplicaArbiter,
    users: Backlog<DeviceEvent>,
    /// Writes the replicator's configuration, because this thread must wait neither for the state's lock nor for a disk.
    config_saver: Backlog<()>,
}

impl ClusterWorker {
    fn run(mut self, inputs: &Receiver<WorkerInput>) {
        let mut group: Option<Arc<Group>> = None;
        loop {
            // Most nodes have no clustered resource, and need not join the group.
            let needed = self.referee.has_resources();
            if group.is_none() && needed {
                group = self.join();
            }
            let search = if needed && group.is_none() { JOIN_RETRY_DELAY } else { Duration::MAX };
            let input = inputs.recv_timeout(search.min(self.referee.due().since(clock::now())));
            let now = clock::now();
            let acts = match input {
                Ok(WorkerInput::News(news)) => {
                    self.link.peers.hear(&news);
                    if news == GroupEvent::Suspended {
                        self.referee.set_two_node(self.link.peers.is_two_node());
                    }
                    let acts = self.referee.hear(now, &news);
                    if matches!(news, GroupEvent::Ended { .. }) {
                        self.carry_out(group.as_deref(), acts);
                        self.link.set_group(None);
                        group = None;
                        continue;
                    }
                    acts
                }
                Ok(WorkerInput::Happened(happened)) => self.happened(happened),
                Ok(WorkerInput::Claim(resource)) => self.referee.report_peer_lost(now, &resource),
                Ok(WorkerInput::Known(resource, peer)) => self.referee.know(now, &resource, peer),
                Err(RecvTimeoutError::Timeout) if self.referee.due() <= now => {
                    self.referee.tick(now, |resource| self.replicator.awaits_cluster_verdict(resource))
                }
                Err(RecvTimeoutError::Timeout) => Vec::new(),
                Ok(WorkerInput::Stop) | Err(RecvTimeoutError::Disconnected) => {
                    let acts = self.referee.give_up("the daemon ends");
                    self.carry_out(group.as_deref(), acts);
                    return self.link.set_group(None);
                }
            };
            self.carry_out(group.as_deref(), acts);
        }
    }

    /// Joins the group. Returns `None` if this node is not in its cluster yet.
    fn join(&mut self) -> Option<Arc<Group>> {
        let context = self.context.upgrade()?;
        let group = Arc::new(cluster::join(&context, GROUP).ok()?);
        let (reader, link) = (Arc::clone(&group), Arc::clone(&self.link));
        let body = move || {
            while let Some(news) = reader.next(Duration::MAX) {
                link.put(WorkerInput::News(news));
            }
        };
        std::thread::Builder::new().name("replica-group".into()).spawn(body).ok()?;
        self.link.set_group(Some(Arc::clone(&group)));
        Some(group)
    }

    fn carry_out(&self, group: Option<&Group>, acts: Vec<ArbiterAction>) {
        for act in acts {
            match (act, group) {
                (ArbiterAction::Tell(resource, word), _) => self.replicator.heed(&resource, &word),
                (ArbiterAction::Say(message), Some(group)) => {
                    if let Err(e) = group.send(&message, SEND_TIMEOUT) {
                        tracing::warn!("replicated devices: {e}; it is said again");
                    }
                }
                (ArbiterAction::Release, Some(group)) => group.released(),
                (ArbiterAction::Say(_) | ArbiterAction::Release, None) => {}
            }
        }
    }

    fn happened(&mut self, happened: ReplicaEvent) -> Vec<ArbiterAction> {
        match happened {
            ReplicaEvent::Encrypted { peer } => self.link.peers.encrypts(peer),
            ReplicaEvent::Apart { resource } => {
                if self.replicator.awaits_cluster_verdict(&resource) {
                    return self.referee.report_peer_lost(clock::now(), &resource);
                }
            }
            ReplicaEvent::DiskFailed { minor } => {
                self.replicator.forget_disk(minor);
                self.config_saver.push(());
            }
            ReplicaEvent::Came { minor } => self.users.push(DeviceEvent::Appeared { minor }),
            ReplicaEvent::Changed { device } => self.users.push(DeviceEvent::Changed(device)),
            ReplicaEvent::Opened { device } => self.users.push(DeviceEvent::Opened(device)),
            ReplicaEvent::Closed { device } => self.users.push(DeviceEvent::Closed(device)),
        }
        Vec::new()
    }
}
