//! Replicated devices in a cluster: the group through which nodes decide which replica continues, and the effects on the devices'
//! users.
//!
//! ```text
//!   cluster ─ News ─▶ ┌ "replica-cluster" ┐ ─ Word ─▶ replicator ─▶ the device's I/O gate
//!                     │  Referee          │ ◀─ Happened ──┘
//!                     └───────────────────┘ ─▶ "replica-users": the target and attachments
//! ```

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use base::{Life, NodeId, Root, lock};
use ha_engine::Group;
use ha_node::group::News;
use reactor::clock;
use replicator_cluster::{Act, Referee};
use replicator_conf::Address;
use replicator_engine::Replicator;
use replicator_engine::cluster::{Cluster, Happened, Manner};

use super::backlog::Backlog;
use super::notify::{self, DeviceEvent};
use super::peers::Peers;
use crate::node::cluster;
use crate::node::context::Context;
use crate::node::membership::Membership;

/// The group of all nodes with a replicator.
const GROUP: &str = "replicas";
/// The retry delay while this node is not in its cluster yet.
const AGAIN: Duration = Duration::from_secs(1);
/// The timeout for passing a message to the cluster thread.
const SEND: Duration = Duration::from_secs(5);

enum Input {
    News(News),
    Happened(Happened),
    Known(String, NodeId),
    Claim(String),
    Stop,
}

/// The replicator's interface to this node's cluster.
pub struct Link {
    peers: Peers,
    group: RwLock<Option<Arc<Group>>>,
    inbox: Mutex<Sender<Input>>,
}

impl Link {
    fn put(&self, input: Input) {
        // Without a cluster, there is no receiver.
        let _ = lock(&self.inbox).send(input);
    }

    pub fn knows(&self, resource: &str, peer: &Address) -> bool {
        self.peers.knows(resource, peer)
    }

    pub fn claim(&self, resource: &str) {
        self.put(Input::Claim(resource.to_owned()));
    }

    fn set_group(&self, group: Option<Arc<Group>>) {
        *self.group.write().unwrap_or_else(PoisonError::into_inner) = group;
    }
}

impl Cluster for Link {
    fn has_peer(&self, resource: &str, peer: &Address) -> bool {
        // Ignore errors. The lookup is repeated before each connection attempt, which reports them.
        let node = self.peers.find(resource, peer).ok().flatten().map(|(node, _)| node);
        if let Some(node) = node {
            self.put(Input::Known(resource.to_owned(), node));
        }
        node.is_some()
    }

    fn manner(&self, resource: &str, local: &Address, peer: &Address) -> Result<Manner, String> {
        let Some((node, is_new)) = self.peers.find(resource, peer)? else { return Ok(Manner::Plain) };
        if is_new {
            self.put(Input::Known(resource.to_owned(), node));
        }
        let terms = self.peers.terms(resource, local, node)?;
        let allowed = self.peers.may_be_plain(&terms.peer.1);
        Ok(if allowed { Manner::PlainUntil(terms) } else { Manner::Encrypted(terms) })
    }

    fn ended(&self, node: NodeId) -> Option<Life> {
        self.peers.ended(node)
    }

    fn may_act(&self) -> bool {
        let group = self.group.read().unwrap_or_else(PoisonError::into_inner);
        group.as_ref().is_some_and(|group| group.may_act())
    }

    fn hear(&self, happened: Happened) {
        self.put(Input::Happened(happened));
    }
}

/// The worker thread and its input queue.
pub struct Watch {
    pub link: Arc<Link>,
    inputs: Option<Receiver<Input>>,
    thread: Option<JoinHandle<()>>,
}

impl Watch {
    /// Creates the link with which the replicator is started. The thread does not run yet.
    pub fn new(root: &Root, membership: Arc<Membership>) -> Watch {
        let (inbox, inputs) = channel();
        let peers = Peers::new(root, membership);
        let link = Link { peers, group: RwLock::default(), inbox: Mutex::new(inbox) };
        Watch { link: Arc::new(link), inputs: Some(inputs), thread: None }
    }

    /// Starts the thread unless it is already running.
    pub fn start(&mut self, context: &Arc<Context>, replicator: &Arc<Replicator>) -> std::io::Result<()> {
        let Some(inputs) = self.inputs.take() else { return Ok(()) };
        let users = notify::start(Arc::downgrade(context), Arc::clone(replicator))?;
        let node = Arc::downgrade(context);
        let saver = Backlog::start("replica-saver", move |()| {
            if let Some(context) = node.upgrade() {
                lock(&context.state::<super::State>()).save(&context.root);
            }
        })?;
        let worker = Worker {
            context: Arc::downgrade(context),
            link: Arc::clone(&self.link),
            replicator: Arc::clone(replicator),
            referee: Referee::default(),
            users,
            saver,
        };
        let body = move || worker.run(&inputs);
        self.thread = Some(std::thread::Builder::new().name("replica-cluster".into()).spawn(body)?);
        Ok(())
    }

    /// Demotes the devices and then leaves the group, so that the other nodes continue immediately.
    pub fn stop(self) {
        self.link.put(Input::Stop);
        // A panic in the thread has already been logged.
        let _ = self.thread.map(JoinHandle::join);
    }
}

struct Worker {
    context: Weak<Context>,
    link: Arc<Link>,
    replicator: Arc<Replicator>,
    referee: Referee,
    users: Backlog<DeviceEvent>,
    /// Writes the replicator's configuration, because this thread must wait neither for the state's lock nor for a disk.
    saver: Backlog<()>,
}

impl Worker {
    fn run(mut self, inputs: &Receiver<Input>) {
        let mut group: Option<Arc<Group>> = None;
        loop {
            // Most nodes have no clustered resource, and need not join the group.
            let needed = self.referee.has_resources();
            if group.is_none() && needed {
                group = self.join();
            }
            let search = if needed && group.is_none() { AGAIN } else { Duration::MAX };
            let input = inputs.recv_timeout(search.min(self.referee.due().since(clock::now())));
            let now = clock::now();
            let acts = match input {
                Ok(Input::News(news)) => {
                    self.link.peers.hear(&news);
                    if news == News::Suspended {
                        self.referee.set_two_node(self.link.peers.is_two_node());
                    }
                    let acts = self.referee.hear(now, &news);
                    if matches!(news, News::Ended { .. }) {
                        self.carry_out(group.as_deref(), acts);
                        self.link.set_group(None);
                        group = None;
                        continue;
                    }
                    acts
                }
                Ok(Input::Happened(happened)) => self.happened(happened),
                Ok(Input::Claim(resource)) => self.referee.is_apart(now, &resource),
                Ok(Input::Known(resource, peer)) => self.referee.know(now, &resource, peer),
                Err(RecvTimeoutError::Timeout) if self.referee.due() <= now => {
                    self.referee.tick(now, |resource| self.replicator.waits_for_word(resource))
                }
                Err(RecvTimeoutError::Timeout) => Vec::new(),
                Ok(Input::Stop) | Err(RecvTimeoutError::Disconnected) => {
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
                link.put(Input::News(news));
            }
        };
        std::thread::Builder::new().name("replica-group".into()).spawn(body).ok()?;
        self.link.set_group(Some(Arc::clone(&group)));
        Some(group)
    }

    fn carry_out(&self, group: Option<&Group>, acts: Vec<Act>) {
        for act in acts {
            match (act, group) {
                (Act::Tell(resource, word), _) => self.replicator.heed(&resource, &word),
                (Act::Say(message), Some(group)) => {
                    if let Err(e) = group.send(&message, SEND) {
                        tracing::warn!("replicated devices: {e}; it is said again");
                    }
                }
                (Act::Release, Some(group)) => group.released(),
                (Act::Say(_) | Act::Release, None) => {}
            }
        }
    }

    fn happened(&mut self, happened: Happened) -> Vec<Act> {
        match happened {
            Happened::Encrypted { peer } => self.link.peers.encrypts(peer),
            Happened::Apart { resource } => {
                if self.replicator.waits_for_word(&resource) {
                    return self.referee.is_apart(clock::now(), &resource);
                }
            }
            Happened::DiskFailed { minor } => {
                self.replicator.forget_disk(minor);
                self.saver.push(());
            }
            Happened::Came { minor } => self.users.push(DeviceEvent::Appeared { minor }),
            Happened::Changed { device } => self.users.push(DeviceEvent::Changed(device)),
            Happened::Opened { device } => self.users.push(DeviceEvent::Opened(device)),
            Happened::Closed { device } => self.users.push(DeviceEvent::Closed(device)),
        }
        Vec::new()
    }
}
