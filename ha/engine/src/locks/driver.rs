//! The thread that runs the lock manager's state machine.

mod command_locks;
mod lockspaces;
mod sessions;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use base::{Mono, NodeId};
use command_locks::CommandLocks;
use ha_cluster::node::group::GroupEvent;
use ha_locks::{Completion, Dlm, LockEvent, group_name};
use lockspaces::LockspaceEntry;
pub(crate) use lockspaces::LossWatcher;
use reactor::clock;
use runtime::task;
use sessions::Sessions;
pub use sessions::{LockSessionEvent, LockSessionRequest, TOKEN_MAX};

use crate::locks::cluster::Cluster;
use crate::locks::event_log::{self, LockEventLog};
use crate::locks::health_probes::HealthProbes;
use crate::locks::links::{self, EstablishedLink, Link, MessageKind};
use crate::locks::processes;

/// How often the node's lease is reread.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The delay before reconnecting to an unreachable member.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// The number of inputs that are processed before their outputs are sent as one batch.
const BATCH: usize = 256;
/// The maximum number of bytes queued for a disconnected member. Beyond this limit, the frames are dropped, and the locks are
/// reported again later.
const UNSENT_BYTES_MAX: usize = 16 << 20;

pub(crate) type DriverCall = Box<dyn FnOnce(&mut Driver, Mono) + Send>;

pub(crate) enum DriverInput {
    Call(DriverCall),
    GroupEvent(String, GroupEvent),
    /// A group no longer accepts messages, or has ended.
    GroupEnded(String, String),
    Connected(EstablishedLink),
    ConnectFailed(NodeId, String),
    Received {
        peer: NodeId,
        number: u64,
        kind: MessageKind,
        body: Vec<u8>,
    },
    Ended {
        peer: NodeId,
        number: u64,
        reason: String,
    },
    Exit(u32),
    /// All users of the lock with this ticket have gone.
    LockUsersExited(u64),
}

pub(crate) struct Driver {
    pub me: NodeId,
    pub dlm: Dlm,
    pub spaces: BTreeMap<String, LockspaceEntry>,
    pub inbox: SyncSender<DriverInput>,
    cluster: Arc<dyn Cluster>,
    links: BTreeMap<NodeId, Link>,
    pub unsent: BTreeMap<NodeId, (VecDeque<Vec<u8>>, usize)>,
    connecting: BTreeMap<NodeId, String>,
    last_number: u64,
    /// The callers that wait for a completion, by the token of their request.
    pub waiting: HashMap<u64, SyncSender<Completion>>,
    /// The callers that wait for the loss of a lock.
    pub watchers: Vec<LossWatcher>,
    pub watched_pids: BTreeSet<u32>,
    /// The commands' claims, by ticket.
    pub claims: CommandLocks,
    /// References that stay alive for as long as a part of this daemon relies on locks.
    pub lock_dependents: Vec<Weak<AtomicBool>>,
    pub pending_replies: HashMap<u64, SyncSender<Vec<u8>>>,
    pub sessions: Sessions,
    pub log: LockEventLog,
    probes: HealthProbes,
}

impl Driver {
    pub fn new(me: NodeId, cluster: Arc<dyn Cluster>, inbox: SyncSender<DriverInput>) -> Driver {
        Driver {
            me,
            dlm: Dlm::new(me),
            spaces: BTreeMap::new(),
            inbox,
            cluster,
            links: BTreeMap::new(),
            unsent: BTreeMap::new(),
            connecting: BTreeMap::new(),
            last_number: 0,
            waiting: HashMap::new(),
            watchers: Vec::new(),
            watched_pids: BTreeSet::new(),
            claims: CommandLocks::new(),
            lock_dependents: Vec::new(),
            pending_replies: HashMap::new(),
            sessions: Sessions::default(),
            log: LockEventLog::default(),
            probes: HealthProbes::new(),
        }
    }

    pub fn run(mut self, inputs: &Receiver<DriverInput>) {
        loop {
            let now = clock::now();
            let next_poll = if self.spaces.is_empty() { Mono::NEVER } else { now + LEASE_POLL_INTERVAL };
            let next_poll = if self.sessions.has_callback_requests() { now } else { next_poll };

            // A thread with lockspaces wakes regularly, so a long wait is a stall too.
            self.probes.thread.set_oldest((next_poll != Mono::NEVER).then(Instant::now));
            let received = inputs.recv_timeout(self.dlm.next_deadline().min(next_poll).since(now));
            self.probes.thread.set_oldest(Some(Instant::now()));

            match received {
                Ok(first) => {
                    self.refresh_lease(clock::now());
                    self.handle_input(first);

                    for input in inputs.try_iter().take(BATCH) {
                        self.handle_input(input);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }

            let now = clock::now();
            self.refresh_lease(now);
            self.detect_quorum_loss(now);

            if self.dlm.next_deadline() <= now {
                self.dlm.tick(now);
            }

            self.submit_callback_requests(now);
            self.flush_output(now);

            if self.probes.is_due(now) {
                let members = self.dlm.list().into_iter().flat_map(|(.., change)| change.members);
                let members = members.filter(|node| *node != self.me && !self.links.contains_key(node));
                self.probes.set_disconnected(now, &members.collect());
            }
        }
    }

    /// A new number for a request, ticket or connection.
    pub fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn refresh_lease(&mut self, now: Mono) {
        if let Some(until) = self.spaces.values().map(|space| space.member.lease_expiry()).max() {
            self.dlm.handle_lease(now, until);
        }
    }

    fn handle_input(&mut self, input: DriverInput) {
        let now = clock::now();
        match input {
            DriverInput::Call(call) => call(self, now),
            DriverInput::GroupEvent(name, event) => {
                match event {
                    GroupEvent::Active { .. } => {
                        // A request in the same batch needs the new lease.
                        self.refresh_lease(now);
                        self.set_suspended(&name, None);
                    }
                    GroupEvent::Suspended => self.set_suspended(&name, Some(now)),
                    _ => {}
                }

                self.log_group_event(now, &name, &event);
                self.notify_sessions(&name, &event);
                self.dlm.handle_group_event(now, &group_name(&name), &event);
                self.connect_to_members();
            }
            DriverInput::GroupEnded(name, reason) => {
                if self.spaces.contains_key(&name) {
                    tracing::error!(lockspace = %name, %reason, "left the lockspace's group; this node has lost its locks in it");
                    self.remove_lockspace(&name);
                }
            }
            DriverInput::Connected(established) => self.add_link(now, established),
            DriverInput::ConnectFailed(peer, reason) => {
                let previous = self.connecting.remove(&peer);
                if previous.is_some_and(|previous| previous != reason) {
                    tracing::warn!(node = %peer, error = %reason, "cannot reach the node's lock manager");
                }

                self.schedule_reconnect(peer, reason);
            }
            DriverInput::Received { peer, number, kind, body } => {
                if self.links.get(&peer).is_some_and(|link| link.number == number) {
                    self.handle_peer_message(now, peer, kind, &body);
                }
            }
            DriverInput::Ended { peer, number, reason } => {
                if self.links.get(&peer).is_some_and(|link| link.number == number) {
                    self.close_connection(now, peer, &reason);
                }
            }
            DriverInput::LockUsersExited(ticket) => self.release_claim(now, ticket),
            DriverInput::Exit(pid) => {
                self.watched_pids.remove(&pid);
                for name in self.spaces.keys() {
                    if let Some(space) = self.dlm.lockspace(name) {
                        space.exit(now, pid);
                    }
                }
            }
        }
    }

    /// Sends the state machine's frames and group messages, and delivers its events.
    fn flush_output(&mut self, now: Mono) {
        while let Some((to, frame)) = self.dlm.poll_frame() {
            self.send(now, to, frame);
        }

        while let Some((group, broadcast)) = self.dlm.poll_broadcast() {
            let space = self.spaces.iter().find(|(name, _)| group_name(name) == group);
            let name = space.map(|(name, _)| name.clone()).unwrap_or_default();

            if space.is_some_and(|(_, space)| space.broadcasts.try_send(broadcast).is_err()) {
                self.handle_input(DriverInput::GroupEnded(
                    name,
                    "cannot broadcast to the lockspace's members".into(),
                ));
            }
        }

        self.dispatch_events();
        self.log_finished_recoveries(clock::now());
        self.sessions.run_session_callbacks();
    }

    pub fn dispatch_events(&mut self) {
        while let Some((name, event)) = self.dlm.poll_event() {
            if let Some(event) = self.sessions.route_event(event) {
                let name = name.to_owned();
                self.handle_lock_event(&name, event);
            }
        }
    }

    pub fn handle_lock_event(&mut self, name: &str, event: LockEvent) {
        match event {
            LockEvent::Done(done) => {
                if let Some(waiter) = self.waiting.remove(&done.token) {
                    // If the caller has timed out, the lock is released when its process exits.
                    let _ = waiter.try_send(done);
                } else {
                    self.claim_done(done);
                }
            }
            // Processes keep their locks until they are done with them.
            LockEvent::Blocks { .. } => {}
            LockEvent::Deadlock(cycle) => {
                let text = event_log::describe_deadlock(&cycle);
                tracing::warn!(lockspace = %name, "{text}");
                self.log.record_deadlock(name, text);
            }
            LockEvent::Joined => {
                self.log.record(name, "joined".into());
                if let Some(space) = self.spaces.get_mut(name) {
                    space.is_joined = true;
                    space.complete_joins();
                }
            }
            LockEvent::Lost { reason } => {
                tracing::error!(lockspace = %name, %reason, "this node has lost all of its locks in the lockspace");
                self.log.record(name, format!("this node has lost all of its locks: {reason}"));
                self.handle_lockspace_lost(name);
            }
            LockEvent::Retired => self.forget_lockspace(name),
        }
    }

    /// Watches a process, so that its locks are released when it exits.
    pub fn watch_process(&mut self, pid: u32) -> std::io::Result<()> {
        if !self.watched_pids.contains(&pid) {
            let inbox = self.inbox.clone();
            processes::watch_process_exit(pid, move || drop(inbox.send(DriverInput::Exit(pid))))?;
            self.watched_pids.insert(pid);
        }
        Ok(())
    }

    // Connections to other members.

    /// Connects to members with a higher node ID. The node with the lower ID always opens the connection.
    fn connect_to_members(&mut self) {
        let members = self.dlm.list().into_iter().flat_map(|(.., change)| change.members);
        let peers: BTreeSet<NodeId> = members.filter(|node| *node > self.me).collect();
        for peer in peers {
            if !self.links.contains_key(&peer) && !self.connecting.contains_key(&peer) {
                self.connect_after(peer, String::new(), Duration::ZERO);
            }
        }
    }

    fn schedule_reconnect(&mut self, peer: NodeId, reason: String) {
        let is_member = self.dlm.list().iter().any(|(.., change)| change.members.contains(&peer));
        if is_member && !self.links.contains_key(&peer) {
            self.connect_after(peer, reason, RECONNECT_DELAY);
        }
    }

    /// Connects to `peer` after `delay`. `reason` is the previous error, which is not logged again.
    fn connect_after(&mut self, peer: NodeId, reason: String, delay: Duration) {
        let cluster = Arc::clone(&self.cluster);
        let inbox = self.inbox.clone();
        let body = move || {
            std::thread::sleep(delay);
            let established = links::connect(&*cluster, peer);
            let _ = inbox.send(established.map_or_else(
                |reason| DriverInput::ConnectFailed(peer, reason.to_string()),
                DriverInput::Connected,
            ));
        };

        if task::detach("lock-call", body).is_ok() {
            self.connecting.insert(peer, reason);
        }
    }

    fn add_link(&mut self, now: Mono, established: EstablishedLink) {
        let peer = established.peer;
        self.connecting.remove(&peer);

        if self.links.contains_key(&peer) {
            self.close_connection(now, peer, "replaced by a newer connection");
        }

        let number = self.next_number();
        let message_inbox = self.inbox.clone();
        let close_inbox = self.inbox.clone();
        let on_message =
            move |kind, body| message_inbox.send(DriverInput::Received { peer, number, kind, body }).is_ok();
        let on_close = move |reason| drop(close_inbox.send(DriverInput::Ended { peer, number, reason }));

        match established.start(number, on_message, on_close) {
            Ok(link) => {
                tracing::info!(node = %peer, "connected to the node's lock manager");
                self.log.record("", format!("connected to node {peer}"));
                self.links.insert(peer, link);

                let (unsent, _) = self.unsent.remove(&peer).unwrap_or_default();
                for frame in unsent {
                    self.send(now, peer, frame);
                }
            }
            Err(e) => self.schedule_reconnect(peer, e.to_string()),
        }
    }

    fn handle_peer_message(&mut self, now: Mono, peer: NodeId, kind: MessageKind, body: &[u8]) {
        match kind {
            MessageKind::Hello => {}
            MessageKind::Frame => {
                // A peer that learned of a view first is briefly ahead of this node. Its frames are buffered, up to a limit.
                if let Err(reason) = self.dlm.handle_frame(now, peer, body) {
                    self.close_connection(now, peer, &reason.to_string());
                }
            }
            MessageKind::Query => {
                let Some((number, query)) = body.split_first_chunk::<8>() else { return };

                // Ignore queries that only a later version knows.
                let Ok(query) = serde_json::from_slice(query) else { return };
                let reply = serde_json::to_vec(&self.handle_query(now, query));
                let reply = [&number[..], &reply.unwrap_or_default()].concat();
                if reply.len() < ha_locks::wire::FRAME_BYTES_MAX {
                    self.send_to_peer(now, peer, MessageKind::Reply, &reply);
                }
            }
            MessageKind::Reply => {
                let Some((number, reply)) = body.split_first_chunk::<8>() else { return };
                if let Some(waiter) = self.pending_replies.remove(&u64::from_be_bytes(*number)) {
                    let _ = waiter.try_send(reply.to_vec());
                }
            }
        }
    }

    /// Sends a message to a node. Returns false if there is no connection to it.
    pub fn send_to_peer(&mut self, now: Mono, to: NodeId, kind: MessageKind, body: &[u8]) -> bool {
        let Some(link) = self.links.get(&to) else { return false };
        if !link.send(kind, body) {
            self.close_connection(now, to, "the peer is no longer accepting data");
            return false;
        }

        true
    }

    fn send(&mut self, now: Mono, to: NodeId, frame: Vec<u8>) {
        if self.links.contains_key(&to) {
            self.send_to_peer(now, to, MessageKind::Frame, &frame);
            return;
        }

        let (frames, bytes) = self.unsent.entry(to).or_default();
        *bytes += frame.len();
        frames.push_back(frame);

        if *bytes > UNSENT_BYTES_MAX {
            self.unsent.remove(&to);
            self.dlm.handle_connection_closed(now, to);
        }
    }

    fn close_connection(&mut self, now: Mono, peer: NodeId, reason: &str) {
        tracing::info!(node = %peer, %reason, "the connection to the node's lock manager ended");
        self.log.record("", format!("the connection to node {peer} ended: {reason}"));
        self.links.remove(&peer);
        self.unsent.remove(&peer);
        self.dlm.handle_connection_closed(now, peer);

        if peer > self.me {
            self.schedule_reconnect(peer, String::new());
        }
    }

    /// Whether `node` is another node that has no connection to this one and shares no lockspace with it.
    pub fn is_unknown_peer(&self, node: NodeId) -> bool {
        let is_member = self.dlm.list().iter().any(|(.., change)| change.members.contains(&node));
        node != self.me && !is_member && !self.links.contains_key(&node)
    }

    /// The members that are not connected, each with the reason.
    pub fn unreachable_members(&self) -> Vec<(NodeId, String)> {
        self.connecting
            .iter()
            .filter(|(_, reason)| !reason.is_empty())
            .map(|(id, reason)| (*id, reason.clone()))
            .collect()
    }
}
