//! Requests, renews and releases a witness's vote.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::{Incarnation, Mono, NodeId, NodeIncarnation};
use ha_cluster::node::api::QuorumDeviceStatus;
use ha_cluster::node::{ClusterKey, Cx, Node};
use ha_cluster::quorum::disk::LocalPartition;
use ha_cluster::witness::holder::{HolderAction, VoteHolder, VoteOutcome};
use ha_cluster::witness::{IncarnationId, WitnessReply, WitnessRequest};
use reactor::clock;
use runtime::{health, task};

use super::paths::WitnessPaths;
use super::{WitnessClient, WitnessClientError};
use crate::cluster::enable_realtime;
use crate::cluster::liveness::{Liveness, thread_probe};
use crate::cluster::quorum_device::{CallQueue, QuorumDeviceContext, QuorumDeviceHandle};

/// The timeout for connecting and authenticating.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long `stop` waits for the thread. It is short because the caller may be the cluster thread, which must not block for long.
const STOP_TIMEOUT: Duration = Duration::from_millis(100);
/// The timeout for a request that waits for the witness's disk.
const PERSIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The thread counts as stuck if an iteration takes this long, because each of its requests has a shorter timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The cluster thread's requests, and the witness thread's status.
struct VoteState {
    partition: Option<LocalPartition>,
    incarnation: NodeIncarnation,
    pending_record: Option<(u64, Vec<u8>)>,
    is_stopping: bool,
    online: bool,
    state: String,
}

struct VoteShared {
    state: Mutex<VoteState>,
    changed: Condvar,
}

impl VoteShared {
    fn lock_state(&self) -> MutexGuard<'_, VoteState> {
        base::lock(&self.state)
    }
}

/// The cluster thread's handle to the thread that holds the witness's vote.
pub(crate) struct WitnessThread {
    server: String,
    shared: Arc<VoteShared>,
    exited: Receiver<()>,
}

impl WitnessThread {
    pub fn start(
        server: &str,
        alternatives: &[String],
        node: &Node,
        context: &QuorumDeviceContext,
    ) -> WitnessThread {
        let nodes: Vec<NodeId> = node.conf().nodes.iter().map(|n| n.id).collect();
        let deadtime = node.timing().timers.deadtime;
        let state = "not contacted yet".to_owned();

        let vote = VoteState {
            partition: None,
            incarnation: node.incarnation(),
            pending_record: None,
            is_stopping: false,
            online: false,
            state,
        };

        let shared = Arc::new(VoteShared { state: Mutex::new(vote), changed: Condvar::new() });
        let (exit_tx, exited) = sync_channel(1);
        let worker = VoteWorker {
            paths: WitnessPaths::watch(
                context.root.clone(),
                server,
                alternatives,
                node.conf().name.clone(),
                Arc::clone(&context.key),
            ),
            server: server.to_owned(),
            cluster: node.conf().name.clone(),
            key: Arc::clone(&context.key),
            client_key: base::lock(&context.key).clone(),
            holder: VoteHolder::new(node.me(), &nodes, deadtime),
            client: None,
            shared: Arc::clone(&shared),
            cluster_thread: Arc::clone(&context.cluster_thread),
            liveness: Arc::clone(&context.liveness),
            is_withheld: false,
            last_error: None,
        };

        if let Err(e) = task::detach("cluster-witness", move || worker.run(&exit_tx)) {
            let reason = format!("cannot start the thread that requests the vote: {e}");
            tracing::error!(witness = %server, error = %e, "cannot start the thread that requests the witness's vote");
            shared.lock_state().state = reason;
        }

        WitnessThread { server: server.to_owned(), shared, exited }
    }

    fn update_state(&self, f: impl FnOnce(&mut VoteState)) {
        f(&mut self.shared.lock_state());
        self.shared.changed.notify_one();
    }
}

impl QuorumDeviceHandle for WitnessThread {
    fn set_partition(&self, partition: LocalPartition, incarnation: NodeIncarnation) {
        self.update_state(|vote| (vote.partition, vote.incarnation) = (Some(partition), incarnation));
    }

    fn store_record(&self, number: u64, record: Vec<u8>) {
        self.update_state(|vote| vote.pending_record = Some((number, record)));
    }

    /// Does nothing, because the fenced node's lease expires soon enough.
    fn fenced(&self, _: NodeId, _: Option<Incarnation>) {}

    fn status(&self) -> QuorumDeviceStatus {
        let vote = self.shared.lock_state();
        QuorumDeviceStatus {
            device: format!("witness {}", self.server),
            online: vote.online,
            state: vote.state.clone(),
            ..QuorumDeviceStatus::default()
        }
    }

    fn stop(self: Box<Self>) {
        self.update_state(|vote| vote.is_stopping = true);
        // The thread may still be in a request. It then finishes shortly, or the lease expires.
        let _ = self.exited.recv_timeout(STOP_TIMEOUT);
    }
}

/// The state of the thread that requests the vote.
struct VoteWorker {
    paths: WitnessPaths,
    server: String,
    cluster: String,
    key: Arc<Mutex<ClusterKey>>,
    /// The key with which `client` is opened.
    client_key: ClusterKey,
    holder: VoteHolder,
    client: Option<WitnessClient>,
    shared: Arc<VoteShared>,
    cluster_thread: CallQueue,
    liveness: Arc<Liveness>,
    /// Whether renewal of the vote is suspended because this node is unhealthy.
    is_withheld: bool,
    /// The last error that was logged.
    last_error: Option<String>,
}

impl VoteWorker {
    fn run(mut self, exit_tx: &SyncSender<()>) {
        enable_realtime();

        // If this thread stalls, the vote expires and the node continues without it.
        let probe = thread_probe(
            "the thread that renews the witness's vote",
            health::FailureScope::Report,
            STALL_TIMEOUT,
        );

        while self.wait_for_work() {
            let _busy = probe.track_request();
            let key = base::lock(&self.key).clone();
            if key.current != self.client_key.current {
                self.client = None;
                self.client_key = key;
            }

            match self.holder.next(clock::now()) {
                HolderAction::Wait(_) => {}
                HolderAction::Request => self.request_vote(),
                HolderAction::ReleaseVote => self.release_vote("the cluster cannot use it"),
            }

            self.store_record();
        }

        if self.holder.holds_vote(clock::now()) {
            self.send_release();
        }

        // The caller may have timed out.
        let _ = exit_tx.send(());
    }

    /// Waits until there is work. Returns false when the thread should exit.
    fn wait_for_work(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        let mut vote = shared.lock_state();

        loop {
            if vote.is_stopping {
                return false;
            }

            if let Some(partition) = vote.partition.take() {
                self.holder.set_partition(clock::now(), partition);
            }

            let now = clock::now();
            let HolderAction::Wait(until) = self.holder.next(now) else { return true };
            if vote.pending_record.is_some() && self.holder.holds_vote(now) {
                return true;
            }

            vote = if until == Mono::NEVER {
                shared.changed.wait(vote).unwrap_or_else(PoisonError::into_inner)
            } else {
                let waited = shared.changed.wait_timeout(vote, until.since(now));
                waited.unwrap_or_else(PoisonError::into_inner).0
            };
        }
    }

    fn incarnation(&self) -> IncarnationId {
        IncarnationId::from(&self.shared.lock_state().incarnation)
    }

    fn queue_on_cluster_thread(&self, work: impl FnOnce(&mut Node, &mut Cx<'_>) + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        (self.cluster_thread)(Box::new(move |node, cx| {
            // The node may be using another device by now.
            if let Some(node) = node
                && !shared.lock_state().is_stopping
            {
                work(node, cx);
            }
        }));
    }

    /// Runs `work` on the cluster thread and waits for it. If the node has stopped, `work` is skipped. That is safe, because `work`
    /// only restricts the use of the vote, and a stopped node does not use it.
    fn run_on_cluster_thread(&self, work: impl FnOnce(&mut Node, &mut Cx<'_>) + Send + 'static) {
        let (done_tx, done_rx) = sync_channel(1);
        self.queue_on_cluster_thread(move |node, cx| {
            work(node, cx);
            // The receiver waits below.
            let _ = done_tx.send(());
        });

        let _ = done_rx.recv();
    }

    /// Returns the client, connecting if necessary.
    fn connected_client(&mut self) -> Result<&mut WitnessClient, WitnessClientError> {
        self.client.take_if(|client| !self.paths.allows(client));
        if self.client.is_none() {
            self.client = Some(self.paths.connect(&self.cluster, &self.client_key, CONNECT_TIMEOUT)?);
        }

        self.client.as_mut().ok_or_else(|| WitnessClientError::TimedOut(self.server.clone()))
    }

    /// Sends one vote request. Returns whether this node claimed to hold the vote, and the reply.
    fn send_vote_request(&mut self) -> Result<(bool, WitnessReply), WitnessClientError> {
        self.connected_client()?;
        if let Some(until) = self.holder.shorten(clock::now()) {
            self.run_on_cluster_thread(move |node, cx| node.set_device(cx, Some(until)));
        }

        // Build the claim after the handshake, because a restarted witness may trust only a claim that was made after its restart.
        let by = self.incarnation();
        let claim = self.holder.claim(clock::now(), by);
        let timeout = self.holder.reply_timeout();
        Ok((claim.holds_vote, self.connected_client()?.request(&WitnessRequest::Vote(claim), timeout)?))
    }

    /// Lets the vote expire, so that a healthy node can take it.
    fn let_vote_expire(&mut self, problem: &str) {
        let state = format!("this node is not requesting the vote: {problem}");
        if !std::mem::replace(&mut self.is_withheld, true) {
            tracing::error!(witness = %self.server, reason = %problem, "this node has stopped requesting the witness's vote");
        }

        self.holder.failed(clock::now());
        let mut vote = self.shared.lock_state();
        vote.online = false;
        vote.state = state;
    }

    fn request_vote(&mut self) {
        if let Some(problem) = self.liveness.problem() {
            return self.let_vote_expire(&problem);
        }

        self.is_withheld = false;
        let was_connected = self.client.is_some();
        let mut result = self.send_vote_request();
        if was_connected && matches!(result, Err(WitnessClientError::ConnectionLost(..))) {
            // The witness has closed the idle connection, or has restarted.
            self.client = None;
            result = self.send_vote_request();
        }

        let (claimed_to_hold, reply) = match result {
            Ok(response) => response,
            Err(e) => return self.record_failure(&e.to_string()),
        };
        match self.holder.handle_reply(clock::now(), reply) {
            VoteOutcome::Held(until, record) => {
                self.mark_online("this node holds the vote".into());
                self.queue_on_cluster_thread(move |node, cx| {
                    if let Some(record) = record {
                        node.adopt_device_record(cx, &record);
                    }
                    node.set_device(cx, Some(until));
                });
            }
            VoteOutcome::HeldByOther(by) => {
                self.mark_online(match by {
                    Some(by) => format!("node {by} holds the vote"),
                    None => "the witness has just started, and is waiting for any earlier lease on its vote to expire".into(),
                });
                if claimed_to_hold {
                    self.queue_on_cluster_thread(|node, cx| node.set_device(cx, None));
                }
            }
            VoteOutcome::Refused(reason) => {
                self.mark_online(format!("the witness refuses this node: {reason}"));
                self.queue_on_cluster_thread(|node, cx| {
                    node.set_device(cx, None);
                    node.refused(cx);
                });
            }
            VoteOutcome::Failed(reason) => self.record_failure(&reason),
        }
    }

    /// Asks the witness to persist the node's latest record, if this node holds the vote.
    fn store_record(&mut self) {
        if !self.holder.holds_vote(clock::now()) {
            return;
        }

        let Some((number, record)) = self.shared.lock_state().pending_record.take() else { return };
        let request = WitnessRequest::StoreRecord {
            by: self.incarnation(),
            number: clock::now().as_nanos(),
            memory: record,
        };

        match self.connected_client().and_then(|c| c.request(&request, PERSIST_TIMEOUT)) {
            Ok(WitnessReply::Done) => {
                self.queue_on_cluster_thread(move |node, cx| node.record_stored(cx, number));
            }
            // The node repeats the request in the next view that needs it.
            Ok(WitnessReply::HeldByOther { .. }) => {}
            Ok(WitnessReply::Failed(reason)) => self.record_failure(&reason),
            Ok(_) => self.record_failure("the witness sent a reply that does not match the request"),
            Err(e) => self.record_failure(&e.to_string()),
        }
    }

    fn mark_online(&mut self, state: String) {
        if self.last_error.take().is_some() {
            tracing::info!(witness = %self.server, "the witness is responding again");
        }

        let mut vote = self.shared.lock_state();
        if vote.state != state {
            tracing::info!(witness = %self.server, %state, "the witness's vote has changed state");
        }

        vote.online = true;
        vote.state = state;
    }

    fn record_failure(&mut self, reason: &str) {
        self.client = None;
        self.holder.failed(clock::now());

        if self.last_error.as_deref() != Some(reason) {
            tracing::error!(witness = %self.server, error = %reason, "witness request failed");
            self.last_error = Some(reason.to_owned());
        }

        let mut vote = self.shared.lock_state();
        vote.online = false;
        vote.state = reason.to_owned();
    }

    /// Releases the vote. The node stops using it before the witness is told.
    fn release_vote(&mut self, reason: &str) {
        self.run_on_cluster_thread(|node, cx| node.set_device(cx, None));
        tracing::info!(witness = %self.server, %reason, "releasing the witness's vote");
        self.send_release();
        self.holder.release();
        self.shared.lock_state().state =
            "this node released the vote because it would not be enough for quorum".into();
    }

    fn send_release(&mut self) {
        let request = WitnessRequest::ReleaseVote { by: self.incarnation(), number: clock::now().as_nanos() };
        if self.connected_client().and_then(|c| c.request(&request, RELEASE_TIMEOUT)).is_err() {
            // If the witness did not receive the release, the lease expires instead.
            self.client = None;
        }
    }
}
