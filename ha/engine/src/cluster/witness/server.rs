//! The witness server: one non-blocking thread, and a worker thread for each request that may be slow.
//!
//! ```text
//!   clients ◀─TCP─▶ ┌ "witness" thread ┐ ──fence, write──▶ a thread per request
//!                   │ ServerLoop       │ ◀───result────────┘
//!                   └──────────────────┘
//! ```
//!
//! A client without a key can keep a connection for only a few seconds, and gets no further than the handshake. The number of
//! unauthenticated connections is limited. At the limit, the server finds the address with the most such connections and closes the
//! oldest of them, so that one host cannot lock out others. Authenticated connections have a separate limit.
//!
//! A server that may have missed a revocation admits no new host. A host that is connected keeps its vote, and can open further
//! connections to fence, so that one failure does not stop two clusters that are each other's witness.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use base::{Mono, NodeId, lock};
use ha_cluster::witness::channel::{ChannelError, ClusterKeys};
use ha_cluster::witness::{WitnessReply, WitnessRequest};
use reactor::clock;
use runtime::{health, task};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use super::connection::{ClientConnection, PollOutcome};
use super::handler::{Admission, AdmissionError, HandlerResult, RequestHandler};
use crate::cluster::enable_realtime;
use crate::cluster::liveness::thread_probe;

/// The maximum number of unauthenticated connections.
const UNAUTHENTICATED_MAX: usize = 128;
/// The maximum number of authenticated connections: a few for each node of several clusters.
const AUTHENTICATED_MAX: usize = 512;
/// The maximum number of concurrent worker threads.
const JOBS_MAX: usize = 64;
/// How long to stop accepting connections after accept(2) has failed.
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);
/// The maximum number of connections accepted in one loop iteration.
const ACCEPT_BATCH: usize = 16;
/// The minimum interval between log messages about refused clients.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum interval between the key reloads that refused clients trigger.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The server thread never blocks, so it is stuck if one iteration takes longer.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the current keys. May block.
type KeySource = Arc<dyn Fn() -> ClusterKeys + Send + Sync>;

/// The status of a witness server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WitnessServerStatus {
    /// The clusters that are served, each with the node that holds its vote.
    pub clusters: BTreeMap<String, Option<NodeId>>,
    /// The number of requests answered.
    pub requests: u64,
    /// The number of connections that were closed because of an invalid handshake or request.
    pub refused: u64,
}

/// Why a client with a key gets no reply from the handler.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("cluster {0} is no longer served by this host: its key was removed")]
    KeyRemoved(String),
    #[error(
        "the server is a node of another cluster, and admits no new client because it may have missed a change of keys. On that server: {0}"
    )]
    NotCurrent(AdmissionError),
}

struct ServerShared {
    admission: Arc<dyn Admission>,
    handler: RequestHandler,
    keys: Mutex<Arc<ClusterKeys>>,
    key_source: OnceLock<KeySource>,
    /// Replies from worker threads, by connection number.
    worker_replies: Mutex<Vec<(u64, WitnessReply)>>,
    wake_fd: OwnedFd,
    is_shutting_down: AtomicBool,
    requests: AtomicU64,
    refused: AtomicU64,
}

impl ServerShared {
    /// Replaces the keys of clusters that are already served. Use [`Server::set_keys`] to add or remove a cluster.
    fn replace_keys(&self, current: ClusterKeys) {
        let mut served = lock(&self.keys);
        for (name, key) in current {
            if served.get(&name).is_some_and(|old| *old != key) {
                tracing::info!(cluster = %name, "witness: the cluster's key has changed; using the new one");
                Arc::make_mut(&mut served).insert(name, key);
            }
        }
    }

    fn wake(&self) {
        // The write fails only if the counter is full, in which case the thread wakes anyway.
        let _ = rustix::io::write(&self.wake_fd, &1u64.to_ne_bytes());
    }
}

/// A running witness server, which stops when dropped.
pub struct Server {
    shared: Arc<ServerShared>,
    thread: Option<task::Task>,
    address: SocketAddr,
}

impl Server {
    /// Serves the clusters in `keys` at `address`. State that must survive a restart is persisted in the directory `state_dir`.
    pub fn start(
        address: SocketAddr,
        keys: ClusterKeys,
        admission: Arc<dyn Admission>,
        state_dir: PathBuf,
    ) -> io::Result<Server> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;

        let address = listener.local_addr()?;
        let handler = RequestHandler::new(Arc::clone(&admission), state_dir);
        handler.load_clusters(clock::now(), keys.keys());

        let shared = Arc::new(ServerShared {
            admission,
            handler,
            keys: Mutex::new(Arc::new(keys)),
            key_source: OnceLock::new(),
            worker_replies: Mutex::default(),
            wake_fd: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            is_shutting_down: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        });

        let server_loop = ServerLoop {
            shared: Arc::clone(&shared),
            listener,
            connections: BTreeMap::new(),
            last_connection_number: 0,
            jobs_in_flight: 0,
            last_warning_at: None,
            key_reload: None,
            accept_retry_at: None,
        };

        let thread = task::spawn("witness", move || server_loop.run())?;
        Ok(Server { shared, thread: Some(thread), address })
    }

    /// Sets the function that rereads the keys after a client was refused, so that a replaced key works without a reload. Only the
    /// first call has an effect.
    pub fn set_key_source(&self, source: impl Fn() -> ClusterKeys + Send + Sync + 'static) {
        self.shared.key_source.get_or_init(|| Arc::new(source));
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the set of served clusters. Existing connections continue as long as their key is accepted.
    pub fn set_keys(&self, keys: ClusterKeys) {
        self.shared.handler.load_clusters(clock::now(), keys.keys());
        *lock(&self.shared.keys) = Arc::new(keys);
    }

    /// Returns the server's status.
    pub fn status(&self) -> WitnessServerStatus {
        let served = Arc::clone(&lock(&self.shared.keys));
        let mut clusters = self.shared.handler.holders(clock::now());
        clusters.retain(|name, _| served.contains_key(name));

        let count = |n: &AtomicU64| n.load(Ordering::Relaxed);
        WitnessServerStatus {
            clusters,
            requests: count(&self.shared.requests),
            refused: count(&self.shared.refused),
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.is_shutting_down.store(true, Ordering::Release);
        self.shared.wake();
        // Any panic in the thread has been logged.
        self.thread.take().and_then(task::Task::join);
    }
}

/// The state of the server thread.
struct ServerLoop {
    shared: Arc<ServerShared>,
    listener: TcpListener,
    connections: BTreeMap<u64, ClientConnection>,
    /// The number given to the most recent connection.
    last_connection_number: u64,
    jobs_in_flight: usize,
    last_warning_at: Option<Mono>,
    /// The most recent key reload thread, and when it started.
    key_reload: Option<(task::Task, Mono)>,
    /// After the system has run out of descriptors, the time at which to try accepting again.
    accept_retry_at: Option<Mono>,
}

impl ServerLoop {
    fn run(mut self) {
        enable_realtime();
        let probe = thread_probe("the witness service", health::FailureScope::Report, STALL_TIMEOUT);

        while !self.shared.is_shutting_down.load(Ordering::Acquire) {
            let ready = match self.sleep() {
                Ok(ready) => ready,
                Err(e) => {
                    tracing::error!(error = %e, "the witness service is exiting because poll failed");
                    return;
                }
            };

            let _busy = probe.track_request();
            let keys = Arc::clone(&lock(&self.shared.keys));
            let now = clock::now();
            self.send_worker_replies(now);

            for (number, hung_up) in ready {
                let Some(connection) = self.connections.get_mut(&number) else { continue };

                // The client has hung up and no longer waits for its reply.
                let hung_up = hung_up && !connection.wants_to_read();
                let outcome =
                    if hung_up { PollOutcome::Closed(None) } else { connection.handle_readiness(&keys) };
                self.handle_outcome(now, number, outcome);
            }

            self.connections.retain(|_, connection| connection.deadline > now);
            self.accept(now);
        }
    }

    /// Sleeps until there is an event. Returns the ready connections, and whether each has hung up.
    fn sleep(&self) -> io::Result<Vec<(u64, bool)>> {
        let mut numbers = Vec::with_capacity(self.connections.len());
        let mut poll_fds = vec![
            PollFd::from_borrowed_fd(self.shared.wake_fd.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(
                self.listener.as_fd(),
                if self.accept_retry_at.is_some() { PollFlags::empty() } else { PollFlags::IN },
            ),
        ];

        for (&number, connection) in &self.connections {
            let mut events = PollFlags::empty();
            events.set(PollFlags::IN, connection.wants_to_read());
            events.set(PollFlags::OUT, connection.wants_to_write());
            poll_fds.push(PollFd::from_borrowed_fd(connection.socket.as_fd(), events));
            numbers.push(number);
        }

        let due = self
            .connections
            .values()
            .map(|c| c.deadline)
            .chain(self.accept_retry_at)
            .min()
            .unwrap_or(Mono::NEVER);

        let remaining = due.since(clock::now());
        let timeout = Timespec {
            tv_sec: remaining.as_secs().try_into().unwrap_or(i64::MAX),
            tv_nsec: remaining.subsec_nanos().into(),
        };

        match poll(&mut poll_fds, (due != Mono::NEVER).then_some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }

        let hung_up = PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL;
        let ready = poll_fds.iter().skip(2).zip(numbers).filter(|(fd, _)| !fd.revents().is_empty());
        Ok(ready.map(|(fd, number)| (number, fd.revents().intersects(hung_up))).collect())
    }

    /// Sends the replies that worker threads have produced.
    fn send_worker_replies(&mut self, now: Mono) {
        // An empty counter is not an error.
        let _ = rustix::io::read(&self.shared.wake_fd, &mut [0; 8]);
        let replies = std::mem::take(&mut *lock(&self.shared.worker_replies));
        for (number, reply) in replies {
            self.jobs_in_flight -= 1;
            self.send_reply(now, number, &reply);
        }
    }

    fn send_reply(&mut self, now: Mono, number: u64, reply: &WitnessReply) {
        self.shared.requests.fetch_add(1, Ordering::Relaxed);
        if let Some(connection) = self.connections.get_mut(&number) {
            let outcome = connection.send_reply(now, reply);
            self.handle_outcome(now, number, outcome);
        }
    }

    fn handle_outcome(&mut self, now: Mono, number: u64, outcome: PollOutcome) {
        match outcome {
            PollOutcome::Pending => {}
            PollOutcome::RequestReceived(cluster, request) => self.serve(now, number, &cluster, request),
            PollOutcome::Closed(error) => {
                let connection = self.connections.remove(&number);
                if let (Some(connection), Some(error)) = (connection, error) {
                    self.log_refusal(now, connection.from, &error);
                    self.reload_keys(now);
                }
            }
        }
    }

    fn admit(&mut self, number: u64, cluster: &str) -> Result<(), Refusal> {
        let verdict = self.shared.admission.check_key(cluster);

        // The keys are read after the verdict, so they have every revocation that it covers.
        let keys = Arc::clone(&lock(&self.shared.keys));
        let client = self.connections.get(&number).filter(|client| client.has_key(cluster, &keys));
        let from = client.ok_or_else(|| Refusal::KeyRemoved(cluster.to_owned()))?.from;

        let is_same_host = |other: &ClientConnection| {
            other.is_admitted && other.from == from && other.has_key(cluster, &keys)
        };
        if let Err(cause) = verdict
            && !self.connections.values().any(is_same_host)
        {
            return Err(Refusal::NotCurrent(cause));
        }

        self.connections.entry(number).and_modify(|client| client.is_admitted = true);
        Ok(())
    }

    fn serve(&mut self, now: Mono, number: u64, cluster: &str, request: WitnessRequest) {
        if let Err(refusal) = self.admit(number, cluster) {
            return self.send_reply(now, number, &WitnessReply::Failed(refusal.to_string()));
        }

        match self.shared.handler.handle(now, cluster, request) {
            HandlerResult::Immediate(reply) => self.send_reply(now, number, &reply),
            HandlerResult::Deferred(_) if self.jobs_in_flight >= JOBS_MAX => {
                let reply = WitnessReply::Failed(format!(
                    "the server is busy: {JOBS_MAX} requests are already in progress"
                ));
                self.send_reply(now, number, &reply);
            }
            HandlerResult::Deferred(work) => {
                let shared = Arc::clone(&self.shared);
                let body = move || {
                    let reply = work();
                    lock(&shared.worker_replies).push((number, reply));
                    shared.wake();
                };

                match task::detach("witness-job", body) {
                    Ok(()) => self.jobs_in_flight += 1,
                    Err(e) => {
                        self.send_reply(
                            now,
                            number,
                            &WitnessReply::Failed(format!("cannot start a thread for the request: {e}")),
                        );
                    }
                }
            }
        }
    }

    fn reload_keys(&mut self, now: Mono) {
        let is_recent =
            |(thread, at): &(task::Task, Mono)| !thread.is_finished() || now < *at + KEY_RELOAD_INTERVAL;
        let source =
            self.shared.key_source.get().filter(|_| !self.key_reload.as_ref().is_some_and(is_recent));
        let Some(source) = source.cloned() else { return };
        let shared = Arc::clone(&self.shared);

        match task::spawn("witness-keys", move || shared.replace_keys(source())) {
            Ok(thread) => self.key_reload = Some((thread, now)),
            Err(e) => tracing::debug!(error = %e, "witness: cannot start a thread to reload the keys"),
        }
    }

    fn log_refusal(&mut self, now: Mono, from: IpAddr, error: &ChannelError) {
        let refused = self.shared.refused.fetch_add(1, Ordering::Relaxed) + 1;
        if self.last_warning_at.is_none_or(|last| last + REFUSAL_LOG_INTERVAL <= now) {
            self.last_warning_at = Some(now);
            tracing::warn!(client = %from, error = %error, refused_total = refused, "witness: refused a client");
        }
    }

    fn accept(&mut self, now: Mono) {
        if self.accept_retry_at.is_some_and(|until| until > now) {
            return;
        }

        self.accept_retry_at = None;
        for _ in 0..ACCEPT_BATCH {
            let (socket, from) = match self.listener.accept() {
                Ok(new) => new,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return,
                // The client has already disconnected.
                Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(e) => {
                    tracing::error!(error = %e, retry_in = ?ACCEPT_BACKOFF, "witness: cannot accept connections");
                    self.accept_retry_at = Some(now + ACCEPT_BACKOFF);
                    return;
                }
            };

            self.enforce_connection_limits();
            if let Ok(connection) = ClientConnection::new(socket, from.ip(), now) {
                self.last_connection_number += 1;
                self.connections.insert(self.last_connection_number, connection);
            }
        }
    }

    /// Closes connections as needed, so that accepting one more does not exceed the limits.
    fn enforce_connection_limits(&mut self) {
        let mut unauthenticated: BTreeMap<IpAddr, Vec<u64>> = BTreeMap::new();
        for (&number, connection) in self.connections.iter().filter(|(_, c)| !c.is_authenticated) {
            unauthenticated.entry(connection.from).or_default().push(number);
        }

        if unauthenticated.values().map(Vec::len).sum::<usize>() >= UNAUTHENTICATED_MAX {
            let oldest = unauthenticated
                .values()
                .max_by_key(|numbers| numbers.len())
                .and_then(|numbers| numbers.first());
            oldest.map(|number| self.connections.remove(number));
        }

        let authenticated = || self.connections.iter().filter(|(_, c)| c.is_authenticated);
        if authenticated().count() >= AUTHENTICATED_MAX {
            let idle =
                authenticated().filter(|(_, c)| !c.busy).min_by_key(|(_, c)| c.deadline).map(|(&n, _)| n);
            idle.map(|number| self.connections.remove(&number));
        }
    }
}
