//! The thread that owns a pool. It recovers from every failure in the same way as from a crash: by opening the pool again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base::{NodeIncarnation, lock};
use health::{FailureScope, Probe, ProbeSubject};
use pool_catalog::api::{Command, PoolDetails};
use pool_catalog::stream::{TransferReply, TransferRequest, TransferSession};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_client::operations::{COMMAND_TIMEOUT, PoolDefinition, PoolKind, PoolRequest};
use serde_json::Value;
use target_control::backend::Portal;
use target_control::service_targets::ServiceTargetOp;

use crate::PoolHost;
use crate::manager::wait_for_reply;
use crate::mirrors::Listeners;
use crate::served_pool::ServedPool;

const QUEUED_COMMANDS_MAX: usize = 256;
/// The interval of schedules' checks and of health updates.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The delay between steps of a deletion, in which writes can allocate space.
const RECLAIM_DELAY: Duration = Duration::from_millis(10);
const REOPEN_DELAY: Duration = Duration::from_millis(200);

/// Everything that is needed to open a pool.
#[derive(Clone, Debug)]
pub(crate) struct PoolConfig {
    pub definition: PoolDefinition,
    /// The UUID of a local or shared pool, whose path may refer to another disk after a reboot.
    pub uuid: Option<String>,
    /// The target's own portals. Without any, it uses the daemon's.
    pub portals: Vec<Portal>,
    /// Whether it uses the daemon's portals in addition to its own.
    pub accepts_node_addresses: bool,
    /// For a shared disk: the incarnation on which the cluster started the pool. After it has ended, another node may own the disk.
    pub incarnation: Option<NodeIncarnation>,
}

impl PoolConfig {
    /// Fails if another node may have taken over, so that this node's catalog could be stale.
    pub fn check_lease(&self, host: &dyn PoolHost) -> PoolResult {
        if self.definition.kind.is_clustered() && !host.service_targets().has_lease() {
            return Err(
                ErrorKind::Unavailable.error("the pool's node has no quorum; see `plinth cluster explain`")
            );
        }
        self.check_incarnation(host)
    }

    pub fn check_incarnation(&self, host: &dyn PoolHost) -> PoolResult {
        if self.definition.kind == PoolKind::Shared
            && (self.incarnation.is_none() || self.incarnation != host.cluster_incarnation())
        {
            return Err(
                ErrorKind::Unavailable.error("this node has left its cluster since the pool was started")
            );
        }
        Ok(())
    }
}

pub(crate) type ReplyFn = Box<dyn FnOnce(PoolResult<Value>) + Send>;

/// Uses the open pool, or reports why there is none.
type JobFn = Box<dyn FnOnce(PoolResult<&mut ServedPool>) + Send>;

struct Job {
    deadline: Instant,
    run: JobFn,
}

#[derive(Clone, Debug)]
pub(crate) enum WorkerState {
    /// The pool has not been open since this time, for this reason.
    Offline(Instant, PoolError),
    Online(PoolDetails),
    /// The disk is released.
    Stopped,
}

pub(crate) struct PoolWorker {
    pub config: PoolConfig,
    pub listeners: Arc<Listeners>,
    /// `None` only wakes the thread.
    queue: SyncSender<Option<Job>>,
    is_stopping: AtomicBool,
    state: Mutex<WorkerState>,
    state_changed: Condvar,
}

impl PoolWorker {
    pub fn start(
        host: Arc<dyn PoolHost>,
        config: PoolConfig,
        listeners: Arc<Listeners>,
    ) -> PoolResult<Arc<PoolWorker>> {
        let (queue, jobs) = sync_channel(QUEUED_COMMANDS_MAX);
        let state =
            Mutex::new(WorkerState::Offline(Instant::now(), ErrorKind::Unavailable.error("it is starting")));
        let worker = Arc::new(PoolWorker {
            config,
            listeners,
            queue,
            is_stopping: false.into(),
            state,
            state_changed: Condvar::new(),
        });
        let own = Arc::clone(&worker);
        task::detach("pool", move || own.run(&host, &jobs))
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot start the pool's thread: {e}")))?;
        Ok(worker)
    }

    fn name(&self) -> &str {
        &self.config.definition.name
    }

    pub fn state(&self) -> WorkerState {
        lock(&self.state).clone()
    }

    fn set_state(&self, state: WorkerState) {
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
        match self.wait_while(
            timeout,
            |state| matches!(state, WorkerState::Offline(_, error) if error.kind == ErrorKind::Unavailable),
        ) {
            WorkerState::Online(details) => Ok(details),
            WorkerState::Offline(_, error) => Err(self.offline(&error)),
            WorkerState::Stopped => Err(self.stopping()),
        }
    }

    fn offline(&self, cause: &PoolError) -> PoolError {
        let kind = if cause.kind == ErrorKind::Unavailable { cause.kind } else { ErrorKind::Storage };
        kind.error(format!("pool {} is offline: {cause}", self.name()))
    }

    fn stopping(&self) -> PoolError {
        ErrorKind::Unavailable.error(format!("pool {} is stopping on this node", self.name()))
    }

    /// Closes the pool, and waits until its disk is released.
    pub fn stop(&self, timeout: Duration) -> PoolResult {
        self.is_stopping.store(true, Ordering::Release);
        // If the queue is full, the thread is awake anyway.
        drop(self.queue.try_send(None));
        match self.wait_while(timeout, |state| !matches!(state, WorkerState::Stopped)) {
            WorkerState::Stopped => Ok(()),
            _ => Err(ErrorKind::Unavailable
                .error(format!("pool {} cannot stop, because its disk does not complete I/O", self.name()))),
        }
    }

    pub fn submit(self: &Arc<Self>, request: PoolRequest, reply: ReplyFn) {
        let worker = Arc::clone(self);
        let execute = move |served: &mut ServedPool| {
            let value = served.execute(&request)?;

            // The client's next command may read the node's status or metrics before the next tick.
            if matches!(request.command, Command::Edit(_) | Command::Grow | Command::Integrity(_)) {
                worker.publish(served.details());
            }
            Ok(value)
        };

        self.enqueue(Box::new(move |served| reply(served.and_then(execute))));
    }

    /// Performs a step of a transfer, and waits for it.
    pub fn transfer(
        &self,
        session: &mut TransferSession,
        request: TransferRequest,
    ) -> PoolResult<TransferReply> {
        let ((reply, replies), mut own) = (sync_channel(1), session.clone());
        let perform = move |served: &mut ServedPool| {
            served.target.check_lease()?;
            served.pool.transfer(&mut own, request, &mut served.target).map(|reply| (own, reply))
        };
        // The caller may have timed out.
        self.enqueue(Box::new(move |served| drop(reply.send(served.and_then(perform)))));
        let reply;
        (*session, reply) = wait_for_reply(self.name(), &replies)?;
        Ok(reply)
    }

    fn enqueue(&self, run: JobFn) {
        match self.queue.try_send(Some(Job { deadline: Instant::now() + COMMAND_TIMEOUT, run })) {
            Err(TrySendError::Full(Some(job))) => {
                (job.run)(Err(ErrorKind::Unavailable.error("the pool has too many queued requests")));
            }
            Err(TrySendError::Disconnected(Some(job))) => (job.run)(Err(self.stopping())),
            _ => {}
        }
    }

    fn run(self: &Arc<Self>, host: &Arc<dyn PoolHost>, jobs: &Receiver<Option<Job>>) {
        let probe = Probe::new(ProbeSubject {
            name: format!("pool {}", self.name()),
            scope: FailureScope::Report,
            stall_timeout: COMMAND_TIMEOUT,
            remedy: format!("check {} with `plinth explain` or in `dmesg`", self.config.definition.device),
        });
        while !self.is_stopping.load(Ordering::Acquire) {
            probe.set_oldest(Some(Instant::now()));
            let Err(error) = ServedPool::open(host, self).and_then(|mut pool| {
                let result = self.serve(&mut pool, jobs, &probe);
                pool.close();
                result
            }) else {
                break;
            };
            let (since, is_new) = match self.state() {
                WorkerState::Offline(since, previous) => (since, previous != error),
                _ => (Instant::now(), true),
            };
            if is_new {
                tracing::warn!(pool = %self.name(), %error, "the pool is offline; retrying");
            }
            self.set_state(WorkerState::Offline(since, error.clone()));
            let delay = if error.kind == ErrorKind::Unavailable { REOPEN_DELAY } else { REOPEN_DELAY * 10 };
            let retry_at = Instant::now() + delay;
            while let Some(job) = retry_at
                .checked_duration_since(Instant::now())
                .and_then(|rest| jobs.recv_timeout(rest).ok()?)
            {
                (job.run)(Err(self.offline(&error)));
            }
        }
        self.set_state(WorkerState::Stopped);
        jobs.try_iter().flatten().for_each(|job| (job.run)(Err(self.stopping())));
    }

    /// Serves an open pool until it is stopped or has failed.
    fn serve(&self, served: &mut ServedPool, jobs: &Receiver<Option<Job>>, probe: &Probe) -> PoolResult {
        tracing::info!(pool = %self.name(), volumes = served.pool.catalog().volumes.len(), "serving the pool");
        self.set_state(WorkerState::Online(served.details()));
        let (mut last_tick, mut is_reclaiming) = (Instant::now(), false);
        while !self.is_stopping.load(Ordering::Acquire) {
            served.pool.check().and_then(|()| self.config.check_incarnation(&*served.target.host))?;
            probe.set_oldest(Some(Instant::now()));
            match jobs.recv_timeout(if is_reclaiming { RECLAIM_DELAY } else { TICK_INTERVAL }) {
                Ok(None) => continue,
                Ok(Some(job)) if Instant::now() < job.deadline => (job.run)(Ok(served)),
                Ok(Some(_)) => {
                    tracing::warn!(pool = %self.name(), "dropping a request whose client has timed out");
                }
                // The next tick reports an error.
                Err(_) => {
                    is_reclaiming = is_reclaiming
                        && served.target.check_lease().is_ok()
                        && served.pool.reclaim().unwrap_or(false);
                }
            }
            // Without a lease, I/O would block, and so would a request to stop.
            if last_tick.elapsed() >= TICK_INTERVAL && served.target.check_lease().is_ok() {
                served.target.check_open().and_then(|()| served.disk.check_reachable())?;
                let result = served.maintain();
                (is_reclaiming, served.maintenance_error) = (result == Ok(true), result.err());
                self.publish(served.details());
                last_tick = Instant::now();
            }
        }
        // The demotion of a replica flushes it.
        if self.config.definition.kind == PoolKind::Replicated || served.target.check_lease().is_err() {
            Ok(())
        } else {
            served.target.serve(&ServiceTargetOp::Closed).and(served.pool.flush())
        }
    }

    fn publish(&self, details: PoolDetails) {
        if let WorkerState::Online(previous) = self.state() {
            for problem in details.problems.iter().filter(|problem| !previous.problems.contains(problem)) {
                tracing::warn!(pool = %self.name(), %problem, "the pool needs attention");
            }
        }
        self.set_state(WorkerState::Online(details));
    }
}

pub(crate) fn released(pool: &str) -> PoolError {
    ErrorKind::Unavailable.error(format!(
        "pool {pool} is waiting for its peer; if `plinth pool add-peer` was interrupted, run it again"
    ))
}
