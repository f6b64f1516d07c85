//! The queue and the state through which other threads reach a pool's thread.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base::lock;
use pool_api::operations::{COMMAND_TIMEOUT, PoolDefinition, PoolRequest};
use pool_catalog::api::PoolDetails;
use pool_catalog::api::typed::Reply;
use pool_catalog::stream::{TransferReply, TransferRequest, TransferSession};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use runtime::health::{FailureScope, Probe, ProbeSubject, Verdict};
use target_engine::{Keeper, KeptCallback, KeptState};

use crate::config::PoolConfig;
use crate::in_doubt::InDoubtWrites;

const QUEUED_COMMANDS_MAX: usize = 256;
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(10);
const ALLOCATION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval of schedules' checks and of health updates.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) type ReplyFn = Box<dyn FnOnce(PoolResult<Reply>) + Send>;

/// A request, and where its result goes.
pub(crate) enum Work {
    Command(PoolRequest, ReplyFn),
    /// Asks which space of a disk is in use from this offset on.
    Allocation(Arc<AtomicUsize>, u64, SyncSender<scrub::Allocation>),
    Transfer(Arc<Mutex<TransferSession>>, TransferRequest, SyncSender<PoolResult<TransferReply>>),
    /// Stores the pool's reservations and fences on its disk, and stops the pool.
    HandOver(SyncSender<PoolResult>),
    /// Stores a change of them.
    Keep(KeptState, KeptCallback),
}

impl Work {
    pub fn fail(self, error: PoolError) {
        match self {
            Work::Command(_, reply) => reply(Err(error)),
            Work::Allocation(..) => {}
            Work::Keep(_, done) => done(Err(block::IoErrorKind::Gone.into())),
            // The caller may have timed out.
            Work::Transfer(.., reply) => drop(reply.send(Err(error))),
            Work::HandOver(reply) => drop(reply.send(Err(error))),
        }
    }
}

pub(crate) struct Job {
    pub deadline: Instant,
    pub work: Work,
}

#[derive(Clone, Debug)]
pub(crate) enum WorkerState {
    /// The pool has not been open since this time, for this reason.
    Offline(Instant, PoolError),
    Online(Box<PoolDetails>),
    /// The pool is closed, but no other node may open its disk yet, for this reason.
    Draining(PoolError),
    /// The disk is released.
    Stopped,
}

pub(crate) struct PoolWorker {
    name: String,
    /// Only the disks of a local pool change.
    config: Mutex<PoolConfig>,
    /// `None` only wakes the thread.
    queue: SyncSender<Option<Job>>,
    is_stopping: AtomicBool,
    /// A volume has had I/O recently.
    has_clients: AtomicBool,
    /// The pool is being imported, and has not been opened yet.
    pub is_foreign: AtomicBool,
    /// It is set before the pool performs any job.
    pub is_encrypted: AtomicBool,
    state: Mutex<WorkerState>,
    state_changed: Condvar,
    /// These outlast each attempt to open the pool.
    pub in_doubt: Arc<InDoubtWrites>,
    /// The progress of the pool's thread.
    pub probe: Probe,
}

impl PoolWorker {
    pub fn new(config: PoolConfig) -> (Arc<PoolWorker>, Receiver<Option<Job>>) {
        let (queue, jobs) = sync_channel(QUEUED_COMMANDS_MAX);
        let state =
            Mutex::new(WorkerState::Offline(Instant::now(), ErrorKind::Unavailable.error("it is starting")));
        let probe = Probe::new(ProbeSubject {
            name: format!("pool {}", config.definition.name),
            scope: FailureScope::Report,
            stall_timeout: COMMAND_TIMEOUT,
            remedy: format!(
                "check {} with `plinth explain` or in `dmesg`",
                Vec::from_iter(config.definition.devices().cloned()).join(", ")
            ),
        });

        let worker = PoolWorker {
            name: config.definition.name.clone(),
            is_foreign: config.is_imported.into(),
            is_encrypted: false.into(),
            config: config.into(),
            queue,
            is_stopping: false.into(),
            has_clients: false.into(),
            state,
            state_changed: Condvar::new(),
            in_doubt: Arc::default(),
            probe,
        };

        (Arc::new(worker), jobs)
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn config(&self) -> PoolConfig {
        lock(&self.config).clone()
    }

    pub fn set_definition(&self, definition: PoolDefinition) {
        lock(&self.config).definition = definition;
    }

    pub fn state(&self) -> WorkerState {
        lock(&self.state).clone()
    }

    pub fn record_progress(&self) {
        self.probe.set_oldest(Some(Instant::now()));
    }

    /// Fails if the pool's thread has been waiting for longer than a command would.
    fn check_progress(&self) -> PoolResult {
        let reading = self.probe.read(Instant::now());

        // A thread that is draining says why.
        if reading.is_healthy() || matches!(*lock(&self.state), WorkerState::Draining(_)) {
            return Ok(());
        }

        Err(ErrorKind::Unavailable
            .error(format!("pool {} does not respond; {}", self.name, reading.subject.remedy)))
    }

    /// Describes a hung disk of the open pool.
    pub fn stall(&self, verdict: &Verdict, details: &PoolDetails) -> Option<String> {
        crate::stalls::problem(verdict, &lock(&self.config).definition.target, details)
    }

    /// The pool's recent state. Fails unless the pool is open and completes requests. Never waits.
    pub fn serving_state(&self, verdict: &Verdict) -> PoolResult<PoolDetails> {
        self.check_progress()?;
        let details = self.wait_until_online(Duration::ZERO)?;

        match self.stall(verdict, &details) {
            Some(stall) => Err(ErrorKind::Unavailable.error(format!("pool {}: {stall}", self.name))),
            None => Ok(details),
        }
    }

    pub fn set_state(&self, state: WorkerState) {
        *lock(&self.state) = state;
        self.state_changed.notify_all();
    }

    fn wait_while(&self, timeout: Duration, is_pending: impl Fn(&WorkerState) -> bool) -> WorkerState {
        let state =
            self.state_changed.wait_timeout_while(lock(&self.state), timeout, |state| is_pending(state));
        state.unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    /// Waits until the pool is open, or has failed for a reason that waiting does not fix.
    pub fn wait_until_online(&self, timeout: Duration) -> PoolResult<PoolDetails> {
        let may_recover = |state: &WorkerState| match state {
            WorkerState::Offline(_, error) => error.kind == ErrorKind::Unavailable,
            _ => false,
        };

        match self.wait_while(timeout, may_recover) {
            WorkerState::Online(details) => Ok(*details),
            WorkerState::Offline(_, error) | WorkerState::Draining(error) => Err(self.offline(&error)),
            WorkerState::Stopped => Err(self.stopping()),
        }
    }

    pub fn offline(&self, cause: &PoolError) -> PoolError {
        let kind = if cause.kind == ErrorKind::Unavailable { cause.kind } else { ErrorKind::Storage };
        kind.error(format!("pool {} is offline: {cause}", self.name()))
    }

    pub fn stopping(&self) -> PoolError {
        ErrorKind::Unavailable.error(format!("pool {} is stopping on this node", self.name()))
    }

    pub fn request_stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
        // If the queue is full, the thread is awake anyway.
        drop(self.queue.try_send(None));
    }

    /// See [`Work::Keep`].
    pub fn keeper(self: &Arc<Self>) -> Keeper {
        let worker = Arc::clone(self);
        Arc::new(move |state, done| worker.enqueue(Work::Keep(state, done)))
    }

    /// See [`Work::HandOver`].
    pub fn hand_over(&self) -> PoolResult {
        let (reply, replies) = sync_channel(1);
        self.enqueue(Work::HandOver(reply));

        wait_for_reply(self.name(), &replies)
    }

    /// Closes the pool, and waits until its disk is released.
    pub fn stop(&self, timeout: Duration) -> PoolResult {
        self.request_stop();

        match self
            .wait_while(timeout, |state| !matches!(state, WorkerState::Stopped | WorkerState::Draining(_)))
        {
            WorkerState::Stopped => Ok(()),
            WorkerState::Draining(error) => {
                Err(error.kind.error(format!("pool {} cannot stop, because {error}", self.name())))
            }
            _ => Err(ErrorKind::Unavailable
                .error(format!("pool {} cannot stop, because its disk does not complete I/O", self.name()))),
        }
    }

    pub fn submit(&self, request: PoolRequest, reply: ReplyFn) {
        self.enqueue(Work::Command(request, reply));
    }

    pub fn set_has_clients(&self, has_clients: bool) {
        self.has_clients.store(has_clients, Ordering::Relaxed);
    }

    pub fn has_clients(&self) -> bool {
        self.has_clients.load(Ordering::Relaxed)
    }

    /// Queues a step of a transfer, and returns where its reply arrives.
    pub fn start_transfer_step(
        &self,
        session: &Arc<Mutex<TransferSession>>,
        request: TransferRequest,
    ) -> Receiver<PoolResult<TransferReply>> {
        let (reply, replies) = sync_channel(1);
        self.enqueue(Work::Transfer(Arc::clone(session), request, reply));

        replies
    }

    /// Asks which space is in use. Gives up once `is_open` is false, because a closing pool waits for its scrubber.
    pub fn allocation(
        &self,
        index: &Arc<AtomicUsize>,
        from: u64,
        is_open: &AtomicBool,
    ) -> Option<scrub::Allocation> {
        let (reply, replies) = sync_channel(1);
        self.enqueue(Work::Allocation(Arc::clone(index), from, reply));

        let started = Instant::now();
        while is_open.load(Ordering::Acquire) && started.elapsed() < ALLOCATION_TIMEOUT {
            match replies.recv_timeout(ALLOCATION_POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                result => return result.ok(),
            }
        }
        None
    }

    fn enqueue(&self, work: Work) {
        // Commands that visit all pools must not wait for this one.
        if let Err(error) = self.check_progress() {
            return work.fail(error);
        }

        match self.queue.try_send(Some(Job { deadline: Instant::now() + COMMAND_TIMEOUT, work })) {
            Err(TrySendError::Full(Some(job))) => {
                job.work.fail(ErrorKind::Unavailable.error("the pool has too many queued requests"));
            }
            Err(TrySendError::Disconnected(Some(job))) => job.work.fail(self.stopping()),
            _ => {}
        }
    }
}

pub(crate) fn released(pool: &str) -> PoolError {
    ErrorKind::Unavailable.error(format!(
        "pool {pool} is waiting for its peer; if `plinth pool add-peer` was interrupted, run it again"
    ))
}

pub(crate) fn wait_for_reply<T>(pool: &str, replies: &Receiver<PoolResult<T>>) -> PoolResult<T> {
    replies.recv_timeout(COMMAND_TIMEOUT).map_err(|error| {
        let cause =
            if error == RecvTimeoutError::Timeout { "did not reply in time" } else { "was interrupted" };
        ErrorKind::Unavailable
            .error(format!("pool {pool} {cause}; the request may have taken effect, and is safe to repeat"))
    })?
}
