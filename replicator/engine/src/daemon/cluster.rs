//! Connects replicated devices to the cluster. It runs the group through which the nodes decide which replica continues, and forwards
//! device events to the devices' users.
//!
//! ```text
//!   cluster ─ GroupEvent ─▶ ┌ "replica-cluster" ┐ ─ ClusterVerdict ─▶ replicator ─▶ the device's I/O gate
//!                           │  ReplicaArbiter   │ ◀─ ReplicaEvent ────────┘
//!                           └───────────────────┘ ─▶ "replica-users": the target and attachments
//! ```

use std::net::IpAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::Duration;

use base::{NodeId, NodeIncarnation, lock};
use ha_cluster::node::group::GroupEvent;
use ha_engine::cluster::{Group, PeerRestarts};
use reactor::clock;
use replicator_core::cluster::{ArbiterAction, ReplicaArbiter};
use replicator_formats::conf::HostAddress;
use runtime::task::{self, Task};

use crate::Replicator;
use crate::cluster::{ClusterError, ClusterInterface, EncryptionMode, ReplicaEvent};
use crate::daemon::dedup_worker::DedupWorker;
use crate::daemon::host::DaemonServices;
use crate::daemon::notify::{DeviceEvent, UserNotifier};
use crate::daemon::peers::{PeerError, PeerResolver};
use crate::daemon::role_worker::RoleWorkers;
use crate::daemon::service_config;

/// The group of all nodes with a replicator.
const GROUP: &str = "replicas";
/// The retry delay while this node is not in its cluster yet.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for passing a message to the cluster thread.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

enum WorkerInput {
    Group(GroupEvent),
    Replica(ReplicaEvent),
    PeerFound(String, NodeId),
    Claim(String),
    Stop,
}

/// The replicator's interface to this node's cluster.
pub struct ReplicaClusterLink {
    host: Weak<dyn DaemonServices>,
    peers: PeerResolver,
    peer_restarts: PeerRestarts,
    group: RwLock<Option<Arc<Group>>>,
    inbox: Mutex<Sender<WorkerInput>>,
}

impl ReplicaClusterLink {
    fn send(&self, input: WorkerInput) {
        // Without a cluster, there is no receiver.
        let _ = lock(&self.inbox).send(input);
    }

    pub fn is_cluster_peer(&self, resource: &str, peer: &HostAddress) -> Result<bool, PeerError> {
        Ok(self.peers.is_known_peer(resource, peer) || self.find(resource, peer)?.is_some())
    }

    /// Looks up the node that is a resource's peer, and registers it with the arbiter if it is new.
    fn find(&self, resource: &str, peer: &HostAddress) -> Result<Option<NodeId>, PeerError> {
        let Some((node, is_new)) = self.peers.find(resource, peer)? else { return Ok(None) };
        if is_new {
            self.send(WorkerInput::PeerFound(resource.to_owned(), node));
        }

        Ok(Some(node))
    }

    pub fn claim(&self, resource: &str) {
        self.send(WorkerInput::Claim(resource.to_owned()));
    }

    pub fn is_peer_member(&self, resource: &str) -> bool {
        self.peers.is_peer_member(resource)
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
        // Ignore errors here. The lookup is repeated before each connection attempt, and errors are reported then.
        let node = self.peers.find(resource, peer).ok().flatten().map(|(node, _)| node);
        if let Some(node) = node {
            self.send(WorkerInput::PeerFound(resource.to_owned(), node));
        }

        node.is_some()
    }

    fn is_cluster_peer(&self, resource: &str, peer: &HostAddress) -> bool {
        ReplicaClusterLink::is_cluster_peer(self, resource, peer).unwrap_or_else(|error| {
            tracing::error!(%resource, %error, "the cluster may not guard this resource");
            false
        })
    }

    fn is_service(&self, resource: &str) -> bool {
        self.host.upgrade().is_some_and(|host| service_config::find(&*host, resource).is_some())
    }

    fn alternate_paths(&self, local: &HostAddress, peer: &HostAddress) -> Vec<(IpAddr, IpAddr)> {
        self.peers.alternate_paths(local, peer).unwrap_or_default()
    }

    fn encryption_mode(
        &self,
        resource: &str,
        local: &HostAddress,
        peer: &HostAddress,
    ) -> Result<EncryptionMode, ClusterError> {
        let Some(node) = self.find(resource, peer)? else { return Ok(EncryptionMode::Unencrypted) };
        let params = self.peers.handshake_params(resource, local, node)?;
        let allowed = self.peers.allows_plaintext(&params.peer.1);
        Ok(if allowed {
            EncryptionMode::PlainUntilPeerEncrypts(params)
        } else {
            EncryptionMode::Encrypted(params)
        })
    }

    fn ended(&self, node: NodeId) -> Option<NodeIncarnation> {
        self.peers.ended(node)
    }

    fn has_lease(&self) -> bool {
        let group = self.group.read().unwrap_or_else(PoisonError::into_inner);
        group.as_ref().is_some_and(|group| group.has_lease())
    }

    fn is_resuming(&self) -> bool {
        self.host.upgrade().is_some_and(|host| host.is_resuming())
    }

    fn is_peer_restarting(&self, resource: &str) -> bool {
        self.peer_restarts.node().is_some_and(|node| self.peers.known_node(resource) == Some(node))
    }

    fn report_event(&self, event: ReplicaEvent) {
        self.send(WorkerInput::Replica(event));
    }
}

/// The worker thread and its input queue.
pub struct ClusterWorkerHandle {
    pub link: Arc<ReplicaClusterLink>,
    inputs: Option<Receiver<WorkerInput>>,
    thread: Option<Task>,
}

impl ClusterWorkerHandle {
    /// Creates the handle and its link, which is needed to start the replicator. Does not start the thread.
    pub fn new(host: &Arc<dyn DaemonServices>) -> ClusterWorkerHandle {
        let (inbox, inputs) = channel();
        let peers = PeerResolver::new(host.root(), host.incarnation_source());
        let link = ReplicaClusterLink {
            host: Arc::downgrade(host),
            peers,
            peer_restarts: host.peer_restarts(),
            group: RwLock::default(),
            inbox: Mutex::new(inbox),
        };

        ClusterWorkerHandle { link: Arc::new(link), inputs: Some(inputs), thread: None }
    }

    /// Starts the thread unless it is already running.
    pub fn start(
        &mut self,
        host: &Arc<dyn DaemonServices>,
        replicator: &Arc<Replicator>,
        notifier: &UserNotifier,
    ) -> std::io::Result<()> {
        let Some(inputs) = self.inputs.take() else { return Ok(()) };
        let users = notifier.clone().start(Arc::downgrade(host), Arc::clone(replicator))?;
        let weak_host = Arc::downgrade(host);
        let slot = Arc::clone(&notifier.slot);

        let config_saver = DedupWorker::start("replica-saver", move |()| {
            if let Some(host) = weak_host.upgrade() {
                slot.save(host.root());
            }
        })?;

        let worker = ClusterWorker {
            host: Arc::downgrade(host),
            link: Arc::clone(&self.link),
            replicator: Arc::clone(replicator),
            arbiter: ReplicaArbiter::default(),
            users,
            role_workers: Arc::clone(&notifier.role_workers),
            config_saver,
        };

        let body = move || worker.run(&inputs);
        self.thread = Some(task::spawn("replica-cluster", body)?);
        Ok(())
    }

    /// Demotes the devices and then leaves the group, so that the other nodes continue immediately.
    pub fn stop(self) {
        self.link.send(WorkerInput::Stop);
        self.thread.and_then(Task::join);
    }
}

struct ClusterWorker {
    host: Weak<dyn DaemonServices>,
    link: Arc<ReplicaClusterLink>,
    replicator: Arc<Replicator>,
    arbiter: ReplicaArbiter,
    users: DedupWorker<DeviceEvent>,
    role_workers: Arc<RoleWorkers>,
    /// Saves the replicator's configuration on another thread, because this thread must not wait for the manager's lock or a disk.
    config_saver: DedupWorker<()>,
}

impl ClusterWorker {
    fn run(mut self, inputs: &Receiver<WorkerInput>) {
        let mut group: Option<Arc<Group>> = None;
        loop {
            // Most nodes have no clustered resource, and need not join the group.
            let needed = self.arbiter.has_resources();
            if group.is_none() && needed {
                group = self.join();
            }

            let retry_delay = if needed && group.is_none() { JOIN_RETRY_DELAY } else { Duration::MAX };
            let input =
                inputs.recv_timeout(retry_delay.min(self.arbiter.next_deadline().since(clock::now())));
            let now = clock::now();

            let actions = match input {
                Ok(WorkerInput::Group(event)) => {
                    self.link.peers.handle_group_event(&event);
                    if event == GroupEvent::Suspended {
                        self.arbiter.set_two_node(self.link.peers.is_two_node());
                    }

                    let actions = self.arbiter.on_group_event(now, &event);
                    if matches!(event, GroupEvent::Ended { .. }) {
                        self.execute(group.as_deref(), actions);
                        self.link.set_group(None);
                        group = None;
                        continue;
                    }

                    actions
                }
                Ok(WorkerInput::Replica(event)) => self.handle_replica_event(event),
                Ok(WorkerInput::Claim(resource)) => self.arbiter.report_peer_lost(now, &resource),
                Ok(WorkerInput::PeerFound(resource, peer)) => {
                    self.arbiter.register_resource(now, &resource, peer)
                }
                Err(RecvTimeoutError::Timeout) if self.arbiter.next_deadline() <= now => {
                    self.arbiter.tick(now, |resource| self.replicator.awaits_cluster_verdict(resource))
                }
                Err(RecvTimeoutError::Timeout) => Vec::new(),
                Ok(WorkerInput::Stop) | Err(RecvTimeoutError::Disconnected) => {
                    let actions = self.arbiter.demote_all("the daemon is stopping");
                    self.execute(group.as_deref(), actions);
                    return self.link.set_group(None);
                }
            };

            self.execute(group.as_deref(), actions);
        }
    }

    /// Joins the group. Returns `None` if this node is not in its cluster yet.
    fn join(&mut self) -> Option<Arc<Group>> {
        let host = self.host.upgrade()?;
        let group = Arc::new(host.join_group(GROUP)?);
        let reader = Arc::clone(&group);
        let link = Arc::clone(&self.link);

        let body = move || {
            while let Some(event) = reader.next(Duration::MAX) {
                link.send(WorkerInput::Group(event));
            }
        };

        task::detach("replica-group", body).ok()?;
        self.link.set_group(Some(Arc::clone(&group)));
        Some(group)
    }

    fn execute(&self, group: Option<&Group>, actions: Vec<ArbiterAction>) {
        for action in actions {
            match (action, group) {
                (ArbiterAction::DeliverVerdict(resource, verdict), _) => {
                    self.replicator.apply_verdict(&resource, &verdict);
                }
                (ArbiterAction::Broadcast(message), Some(group)) => {
                    if let Err(e) = group.send(&message, SEND_TIMEOUT) {
                        tracing::warn!(error = %e, "cannot send a replica arbitration message to the cluster; retrying");
                    }
                }
                (ArbiterAction::Release, Some(group)) => group.released(),
                (ArbiterAction::Broadcast(_) | ArbiterAction::Release, None) => {}
            }
        }
    }

    fn handle_replica_event(&mut self, event: ReplicaEvent) -> Vec<ArbiterAction> {
        match event {
            ReplicaEvent::Encrypted { peer } => self.link.peers.revoke_plaintext(peer),
            ReplicaEvent::AutoPromote { resource } => self.role_workers.wake(&resource),
            ReplicaEvent::PeerLost { resource } => {
                if self.replicator.awaits_cluster_verdict(&resource) {
                    return self.arbiter.report_peer_lost(clock::now(), &resource);
                }
            }
            ReplicaEvent::DiskFailed { minor } => {
                self.replicator.remove_persisted_disk(minor);
                self.config_saver.push(());
            }
            ReplicaEvent::DeviceReady { minor } => self.users.push(DeviceEvent::Appeared { minor }),
            ReplicaEvent::StaleUsers { minor } => self.users.push(DeviceEvent::StaleUsers { minor }),
            ReplicaEvent::Changed { device } => self.users.push(DeviceEvent::Changed(device)),
            ReplicaEvent::Opened { device } => self.users.push(DeviceEvent::Opened(device)),
            ReplicaEvent::Closed { device } => self.users.push(DeviceEvent::Closed(device)),
        }
        Vec::new()
    }
}
