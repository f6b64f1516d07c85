//! Drives the quorum disk for a running node.
//!
//! ```text
//!  "cluster" thread ──partition, stored state──▶ "qdisk" thread: ha_cluster::quorum::disk ──requests──▶ "qdisk-io" ──▶ the disk
//!         ▲                                         │   ▲ scores
//!         └── lease expiry time, release ───────────┘   └── a thread for each heuristic
//! ```
//!
//! Only the I/O thread waits for the disk. If the disk hangs, the state machine still notices when its lease expires.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{Incarnation, Mono, NodeId, NodeIncarnation};
use ha_cluster::node::api::QuorumDeviceStatus;
use ha_cluster::node::{Cx, Node};
use ha_cluster::quorum::disk::{Cx as DiskCx, DiskConfig, Heuristics, LocalPartition, Qdisk, QdiskOutput};
use ha_conf::Quorumd;
use reactor::clock;
use runtime::{health, task};

use super::enable_realtime;
use super::heuristics::{self, HeuristicThreads};
use super::liveness::{Liveness, thread_probe};
use super::qdisk_io::{self, QdiskIoRequest, QdiskIoResult};
use super::quorum_device::{CallQueue, QuorumDeviceContext, QuorumDeviceHandle};

/// The capacity of the thread's message queue. The thread itself never blocks on other work.
const QUEUE_CAPACITY: usize = 1024;
/// The delay before searching again for a missing disk.
const SEARCH_RETRY_DELAY: Duration = Duration::from_secs(2);
/// A disk that fails for this long is searched for again, because its name may have changed.
const DISK_LOST_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for recording on the disk that this node has stopped.
const SHUTDOWN_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum sleep time, so that the published status stays current.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// The thread never waits for the disk, so it is stuck if an iteration takes this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

enum QdiskMessage {
    PartitionChanged(LocalPartition),
    StoreRecord(u64, Vec<u8>),
    Fenced(NodeId, Option<Incarnation>),
    /// A heuristic has finished: its index, and the number of failed attempts.
    Heuristic(usize, u32),
    IoDone(QdiskIoResult),
    /// The node no longer relies on the disk's votes.
    VoteReleased,
    HandOverMaster(SyncSender<()>),
    Stop(SyncSender<()>),
}

/// The cluster thread's handle to the quorum disk thread.
pub(super) struct QuorumDiskThread {
    queue: SyncSender<QdiskMessage>,
    status: Arc<Mutex<QuorumDeviceStatus>>,
    absent: Arc<Mutex<Vec<NodeId>>>,
    is_stopping: Arc<AtomicBool>,
}

impl QuorumDiskThread {
    pub fn start(settings: &Quorumd, node: &Node, context: &QuorumDeviceContext) -> QuorumDiskThread {
        let device = settings.label.clone().or_else(|| settings.device.clone()).unwrap_or_default();
        let state = "searching for the disk".to_owned();
        let status =
            Arc::new(Mutex::new(QuorumDeviceStatus { device, state, ..QuorumDeviceStatus::default() }));
        let (queue, receiver) = sync_channel(QUEUE_CAPACITY);

        let handle = QuorumDiskThread {
            queue: queue.clone(),
            status: Arc::clone(&status),
            absent: Arc::default(),
            is_stopping: Arc::default(),
        };

        if let Err(e) = start_threads(settings, node, context, (queue, receiver), status, &handle) {
            tracing::error!(error = %e, "qdiskd: cannot start the quorum disk thread");
            base::lock(&handle.status).state = format!("cannot start the quorum disk thread: {e}");
        }
        handle
    }

    fn send(&self, message: QdiskMessage) {
        // The thread drains its queue promptly unless it has exited.
        if self.queue.try_send(message).is_err() {
            tracing::error!("qdiskd: the quorum disk thread is not accepting messages");
        }
    }
}

impl QuorumDeviceHandle for QuorumDiskThread {
    fn set_partition(&self, partition: LocalPartition, _: NodeIncarnation) {
        self.send(QdiskMessage::PartitionChanged(partition));
    }

    fn store_record(&self, number: u64, record: Vec<u8>) {
        self.send(QdiskMessage::StoreRecord(number, record));
    }

    fn fenced(&self, node: NodeId, incarnation: Option<Incarnation>) {
        self.send(QdiskMessage::Fenced(node, incarnation));
    }

    fn status(&self) -> QuorumDeviceStatus {
        base::lock(&self.status).clone()
    }

    fn absent_members(&self) -> Vec<NodeId> {
        base::lock(&self.absent).clone()
    }

    fn hand_over_master(&self, done: SyncSender<()>) {
        self.send(QdiskMessage::HandOverMaster(done));
    }

    fn stop(self: Box<Self>) {
        self.is_stopping.store(true, Ordering::Release);
        let (done_tx, done_rx) = sync_channel(1);
        self.send(QdiskMessage::Stop(done_tx));

        // If the disk hangs, nothing is written, and the lease expires instead.
        let _ = done_rx.recv_timeout(SHUTDOWN_WRITE_TIMEOUT);
    }
}

fn start_threads(
    settings: &Quorumd,
    node: &Node,
    context: &QuorumDeviceContext,
    (queue, receiver): (SyncSender<QdiskMessage>, Receiver<QdiskMessage>),
    status: Arc<Mutex<QuorumDeviceStatus>>,
    handle: &QuorumDiskThread,
) -> std::io::Result<()> {
    let sender = queue.clone();
    let on_done = move |result| {
        // The receiver is gone during shutdown.
        let _ = sender.send(QdiskMessage::IoDone(result));
    };

    let io = qdisk_io::start(context, settings, on_done)?;
    let sender = queue.clone();
    let heuristic_threads = heuristics::start(&settings.heuristics, move |index, failures| {
        let _ = sender.send(QdiskMessage::Heuristic(index, failures));
    });
    let identity = node.incarnation();

    let mut worker = QdiskWorker {
        settings: settings.clone(),
        me: identity.node,
        incarnation: identity.incarnation,
        handover: node.timing().handover(),
        disk: None,
        next_search_at: Some(clock::now()),
        last_search_error: None,
        failing_since: None,
        heuristics: Heuristics::new(&settings.heuristics),
        partition: LocalPartition::default(),
        holds_disk: false,
        is_handing_over: false,
        next_master_waiter: None,
        stop_waiter: None,
        is_stopping: Arc::clone(&handle.is_stopping),
        io,
        queue,
        cluster_thread: Arc::clone(&context.cluster_thread),
        status,
        absent: Arc::clone(&handle.absent),
        absent_since: BTreeMap::new(),
        liveness: Arc::clone(&context.liveness),
        _heuristic_threads: heuristic_threads,
    };

    let body = move || {
        enable_realtime();
        let probe = thread_probe("the quorum disk's thread", health::FailureScope::Node, STALL_TIMEOUT);

        while worker.run_once(&receiver) {
            probe.set_oldest(Some(Instant::now()));
        }
    };

    task::detach("qdisk", body)
}

/// The state of the quorum disk thread.
struct QdiskWorker {
    settings: Quorumd,
    me: NodeId,
    incarnation: Incarnation,
    handover: Duration,
    /// `None` until the disk has been found.
    disk: Option<Qdisk>,
    /// When to search for the disk next. `None` while a search is in progress.
    next_search_at: Option<Mono>,
    /// The last logged reason why the disk was not found.
    last_search_error: Option<String>,
    /// The time since which all I/O has failed.
    failing_since: Option<Mono>,
    heuristics: Heuristics,
    partition: LocalPartition,
    /// Whether the node has been told that it holds the disk.
    holds_disk: bool,
    /// Whether the node is about to leave, in which case it reports a score of 0.
    is_handing_over: bool,
    /// The channel of the caller that waits for the next master. Dropping it wakes that caller.
    next_master_waiter: Option<SyncSender<()>>,
    stop_waiter: Option<SyncSender<()>>,
    /// Whether `stop` has been called. The node has withdrawn the disk's votes by then.
    is_stopping: Arc<AtomicBool>,
    io: SyncSender<QdiskIoRequest>,
    queue: SyncSender<QdiskMessage>,
    cluster_thread: CallQueue,
    status: Arc<Mutex<QuorumDeviceStatus>>,
    /// The members that have been missing from the disk for longer than the grace period.
    absent: Arc<Mutex<Vec<NodeId>>>,
    /// When each member that is missing from the disk was first found missing.
    absent_since: BTreeMap<NodeId, Mono>,
    liveness: Arc<Liveness>,
    _heuristic_threads: HeuristicThreads,
}

fn cx() -> DiskCx {
    let unix = reactor::clock::unix_time().as_secs();
    DiskCx { now: clock::now(), unix }
}

impl QdiskWorker {
    /// Handles one message or timeout. Returns false when the thread should exit.
    fn run_once(&mut self, receiver: &Receiver<QdiskMessage>) -> bool {
        let now = clock::now();
        let due = self.disk.as_ref().map_or(Mono::NEVER, Qdisk::next_deadline);
        let due = due.min(self.next_search_at.filter(|_| self.disk.is_none()).unwrap_or(Mono::NEVER));
        match receiver.recv_timeout(due.since(now).min(SLEEP_MAX)) {
            Ok(message) => self.handle_message(message),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return false,
        }

        let now = clock::now();
        if self.disk.is_none() && self.next_search_at.is_some_and(|at| at <= now) {
            self.next_search_at = None;
            self.submit_io(QdiskIoRequest::Find);
        }

        self.with_state_machine(|disk, cx| {
            if disk.next_deadline() <= cx.now {
                disk.tick(cx);
            }
        });

        self.publish_status();
        self.find_absent_members();

        let is_electing = |disk: &Qdisk| disk.has_candidate() && disk.status(cx()).master.is_none();
        self.next_master_waiter.take_if(|_| !self.disk.as_ref().is_some_and(is_electing));
        !self.has_stopped()
    }

    fn update_score(&mut self) {
        let score = if self.is_handing_over { 0 } else { self.heuristics.score() };
        self.with_state_machine(|disk, cx| disk.set_heuristic_score(cx, score));
    }

    /// Whether a stop was requested and is complete: the stop is recorded on the disk, or there is no disk. If so, notifies the
    /// caller.
    fn has_stopped(&mut self) -> bool {
        let has_stopped = self.stop_waiter.is_some() && self.disk.is_none();
        if let Some(done_tx) = self.stop_waiter.take_if(|_| has_stopped) {
            // The caller may have timed out.
            let _ = done_tx.send(());
        }
        has_stopped
    }

    fn handle_message(&mut self, message: QdiskMessage) {
        match message {
            QdiskMessage::PartitionChanged(partition) => {
                self.partition = partition.clone();
                self.with_state_machine(|disk, cx| disk.set_partition(cx, partition));
            }
            QdiskMessage::StoreRecord(number, record) => {
                self.with_state_machine(|disk, cx| disk.store_record(cx, number, record));
            }
            QdiskMessage::Fenced(node, incarnation) => {
                self.with_state_machine(|disk, cx| disk.fenced(cx, node, incarnation));
            }
            QdiskMessage::Heuristic(index, failures) => {
                let results = std::iter::repeat_n(failures == 0, failures.max(1) as usize);
                for line in results.filter_map(|ok| self.heuristics.ended(index, ok)) {
                    tracing::info!("qdiskd: {line}");
                }

                self.update_score();
            }
            QdiskMessage::IoDone(result) => self.handle_io_result(result),
            QdiskMessage::VoteReleased => self.with_state_machine(Qdisk::confirm_release),
            // Hand over only if another node is a candidate. The last node keeps the disk's votes, because it needs them to leave.
            QdiskMessage::HandOverMaster(done) if self.disk.as_ref().is_some_and(Qdisk::has_candidate) => {
                if self.disk.as_ref().is_some_and(Qdisk::claims) {
                    tracing::info!("qdiskd: this node is about to leave; handing over the master role");
                }

                self.is_handing_over = true;
                self.next_master_waiter = Some(done);
                self.update_score();
            }
            QdiskMessage::HandOverMaster(_) => {}
            QdiskMessage::Stop(done_tx) => {
                self.stop_waiter = Some(done_tx);
                self.with_state_machine(Qdisk::shut_down);
            }
        }
    }

    fn handle_io_result(&mut self, io_result: QdiskIoResult) {
        match io_result {
            QdiskIoResult::Found { name, layout, disk_created_s } => {
                tracing::info!(device = %name, "qdiskd: found the quorum disk");
                self.last_search_error = None;
                self.failing_since = None;
                base::lock(&self.status).device = name;

                let config = DiskConfig {
                    me: self.me,
                    incarnation: self.incarnation,
                    layout,
                    disk_created_s,
                    settings: self.settings.clone(),
                    handover: self.handover,
                };

                self.disk = Some(Qdisk::new(cx(), config));
                self.update_score();

                let partition = self.partition.clone();
                self.with_state_machine(|disk, cx| disk.set_partition(cx, partition));
            }
            QdiskIoResult::Missing(error) => {
                let reason = error.to_string();
                if self.last_search_error.as_ref() != Some(&reason) {
                    tracing::warn!(error = %reason, "qdiskd: cannot find the quorum disk; retrying");
                }

                self.last_search_error = Some(reason);
                self.next_search_at = Some(clock::now() + SEARCH_RETRY_DELAY);
            }
            QdiskIoResult::Read(result) => {
                self.record_io_outcome(result.is_ok());
                self.with_state_machine(|disk, cx| {
                    disk.read_done(cx, result.map_err(|error| error.to_string()));
                });
            }
            QdiskIoResult::Written(result) => {
                self.record_io_outcome(result.is_ok());
                self.with_state_machine(|disk, cx| {
                    disk.write_done(cx, result.map_err(|error| error.to_string()));
                });
            }
        }
    }

    /// Tracks I/O failures, and restarts the search if the disk has been failing for [`DISK_LOST_TIMEOUT`].
    fn record_io_outcome(&mut self, succeeded: bool) {
        let now = clock::now();
        let since = *self.failing_since.get_or_insert(now);

        if succeeded {
            self.failing_since = None;
        } else if now >= since + DISK_LOST_TIMEOUT && self.disk.as_ref().is_some_and(|d| !d.claims()) {
            self.disk = None;
            self.next_search_at = Some(now);
            self.failing_since = None;
        }
    }

    fn submit_io(&mut self, request: QdiskIoRequest) {
        // Only one request is in flight at a time, so the queue is never full.
        if self.io.try_send(request).is_err() {
            tracing::error!("qdiskd: the quorum disk I/O thread has exited");
        }
    }

    /// Calls `f` on the state machine, then executes its outputs.
    fn with_state_machine(&mut self, f: impl FnOnce(&mut Qdisk, DiskCx)) {
        if let Some(disk) = &mut self.disk {
            f(disk, cx());
        }
        while let Some(output) = self.disk.as_mut().and_then(Qdisk::poll_output) {
            self.execute_output(output);
        }
    }

    /// Runs `work` on the cluster thread, unless the node has stopped using this disk by then.
    fn queue_on_cluster_thread(&self, work: impl FnOnce(&mut Node, &mut Cx<'_>) + Send + 'static) {
        let is_stopping = Arc::clone(&self.is_stopping);
        (self.cluster_thread)(Box::new(move |node, cx| {
            // Check both. The driver withholds the node before another thread calls `stop`. This thread's flag remains set after
            // `stop` has returned, when the node may be using another device.
            if let Some(node) = node
                && !is_stopping.load(Ordering::Acquire)
            {
                work(node, cx);
            }
        }));
    }

    fn execute_output(&mut self, output: QdiskOutput) {
        match output {
            // To the other nodes, an unhealthy node looks like one that has lost the disk.
            QdiskOutput::Read { offset, bytes } => match self.heartbeat_suspend_reason() {
                Some(reason) => self.with_state_machine(|disk, cx| disk.read_done(cx, Err(reason))),
                None => self.submit_io(QdiskIoRequest::Read { offset, bytes }),
            },
            QdiskOutput::Write { offset, data } => match self.heartbeat_suspend_reason() {
                Some(reason) => self.with_state_machine(|disk, cx| disk.write_done(cx, Err(reason))),
                None => self.submit_io(QdiskIoRequest::Write { offset, data }),
            },
            QdiskOutput::VoteHeld { until, memory: record } => {
                let record = (!std::mem::replace(&mut self.holds_disk, true)).then_some(record);
                self.queue_on_cluster_thread(move |node, cx| {
                    if let Some(record) = record {
                        node.adopt_device_record(cx, &record);
                    }
                    node.set_device(cx, Some(until));
                });
            }
            QdiskOutput::ReleaseVote { reason } => {
                self.holds_disk = false;
                tracing::warn!(%reason, "qdiskd: releasing the quorum disk");

                if self.stop_waiter.is_some() {
                    // The caller that stops this thread has already withdrawn the votes.
                    self.with_state_machine(Qdisk::confirm_release);
                    return;
                }

                let queue = self.queue.clone();
                self.queue_on_cluster_thread(|node, cx| node.set_device(cx, None));

                // Confirm even if that call is skipped, because the driver has then withdrawn the votes itself.
                (self.cluster_thread)(Box::new(move |_, _| {
                    // If the queue is full, the lease expires instead.
                    let _ = queue.try_send(QdiskMessage::VoteReleased);
                }));
            }
            QdiskOutput::RecordStored(number) => {
                self.queue_on_cluster_thread(move |node, cx| node.record_stored(cx, number));
            }
            QdiskOutput::Kill(victim) => self.queue_on_cluster_thread(move |node, cx| {
                if let Err(reason) = node.fence(cx, victim) {
                    tracing::warn!(node = %victim, error = %reason, "qdiskd: cannot evict the node");
                }
            }),
            QdiskOutput::Log(text) => tracing::info!("qdiskd: {text}"),
            QdiskOutput::Ended => self.disk = None,
        }
    }

    /// Returns the reason why this node must not write its heartbeat, if there is one.
    fn heartbeat_suspend_reason(&self) -> Option<String> {
        self.liveness.problem().map(|problem| format!("this node has suspended its heartbeat: {problem}"))
    }

    fn find_absent_members(&mut self) {
        let now = clock::now();
        let status = self.disk.as_ref().map(|disk| disk.status(cx())).filter(|status| status.online);
        let is_absent_from_disk =
            |id: &NodeId| status.as_ref().is_some_and(|status| !status.nodes.contains(id));
        let since = |id: NodeId| (id, self.absent_since.get(&id).copied().unwrap_or(now));

        self.absent_since =
            self.partition.members.keys().copied().filter(is_absent_from_disk).map(since).collect();

        // Allow a grace period, because a new member has to find the disk and write `tko_up` times before it counts as present.
        let Quorumd { interval, tko, tko_up, .. } = self.settings;
        let grace = Duration::from_secs(interval.max(1).into()) * tko.max(tko_up).saturating_add(2);
        let overdue = self.absent_since.iter().filter(|(_, since)| now >= **since + grace);
        *base::lock(&self.absent) = overdue.map(|(id, _)| *id).collect();
    }

    fn publish_status(&self) {
        let mut status = base::lock(&self.status);
        let Some(disk) = &self.disk else {
            status.online = false;
            status.master = None;
            status.state = self.last_search_error.clone().unwrap_or_else(|| "searching for the disk".into());
            return;
        };

        let current = disk.status(cx());
        status.online = current.online;
        status.master = current.master;

        status.state = format!(
            "{}; score {}/{}, minimum {}",
            current.reason, current.score, current.score_max, current.score_needed
        );
    }
}
