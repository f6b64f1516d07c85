//! The thread that owns a pool. It recovers from every failure in the same way as from a crash: by opening the pool again.

use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base::{NodeIncarnation, lock};
use health::{FailureScope, Probe, ProbeSubject};
use pool_catalog::api::{Command, Outcome, PoolActivity, PoolDetails, Query};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_client::operations::{COMMAND_TIMEOUT, PoolDefinition, PoolKind, PoolRequest};
use pool_store::layout::{self, DiskContents};
use pool_store::{Frontend, OpenPool, to_reply};
use serde_json::Value;
use target_control::backend::Portal;
use target_control::service_targets::ServiceTargetOp;

use crate::PoolHost;
use crate::disks::PoolDisk;
use crate::frontend::TargetFrontend;

const QUEUED_COMMANDS_MAX: usize = 256;
/// The interval of schedules' checks and of health updates.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The delay between steps of a deletion, in which writes can allocate space.
const RECLAIM_DELAY: Duration = Duration::from_millis(10);
/// The LVM metadata is updated once edits pause for a tick, and otherwise after this time.
const LVM_UPDATE_DELAY_MAX: Duration = Duration::from_secs(10);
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

struct Job {
    request: PoolRequest,
    deadline: Instant,
    reply: ReplyFn,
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
    /// `None` only wakes the thread.
    queue: SyncSender<Option<Job>>,
    is_stopping: AtomicBool,
    state: Mutex<WorkerState>,
    state_changed: Condvar,
}

impl PoolWorker {
    pub fn start(host: Arc<dyn PoolHost>, config: PoolConfig) -> PoolResult<Arc<PoolWorker>> {
        let (queue, jobs) = sync_channel(QUEUED_COMMANDS_MAX);
        let state =
            Mutex::new(WorkerState::Offline(Instant::now(), ErrorKind::Unavailable.error("it is starting")));
        let worker = Arc::new(PoolWorker {
            config,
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

    pub fn submit(&self, request: PoolRequest, reply: ReplyFn) {
        match self.queue.try_send(Some(Job { request, deadline: Instant::now() + COMMAND_TIMEOUT, reply })) {
            Err(TrySendError::Full(Some(job))) => {
                (job.reply)(Err(ErrorKind::Unavailable.error("the pool has too many queued requests")));
            }
            Err(TrySendError::Disconnected(Some(job))) => (job.reply)(Err(self.stopping())),
            _ => {}
        }
    }

    fn run(&self, host: &Arc<dyn PoolHost>, jobs: &Receiver<Option<Job>>) {
        let probe = Probe::new(ProbeSubject {
            name: format!("pool {}", self.name()),
            scope: FailureScope::Report,
            stall_timeout: COMMAND_TIMEOUT,
            remedy: format!("check {} with `plinth explain` or in `dmesg`", self.config.definition.device),
        });
        while !self.is_stopping.load(Ordering::Acquire) {
            probe.set_oldest(Some(Instant::now()));
            let Err(error) = ServedPool::open(host, &self.config).and_then(|mut pool| {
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
                (job.reply)(Err(self.offline(&error)));
            }
        }
        self.set_state(WorkerState::Stopped);
        jobs.try_iter().flatten().for_each(|job| (job.reply)(Err(self.stopping())));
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
                Ok(Some(job)) if Instant::now() < job.deadline => (job.reply)(served.execute(&job.request)),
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

fn node_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

struct ServedPool {
    target: TargetFrontend,
    pool: OpenPool,
    disk: Rc<PoolDisk>,
    last_edit: Instant,
    last_lvm_update: Instant,
    maintenance_error: Option<PoolError>,
}

impl ServedPool {
    fn open(host: &Arc<dyn PoolHost>, config: &PoolConfig) -> PoolResult<ServedPool> {
        let PoolDefinition { name, device, kind, .. } = &config.definition;
        let disk = match kind {
            PoolKind::Local => PoolDisk::open_local(&**host, device),
            PoolKind::Replicated => PoolDisk::open_replica(&**host, device),
            PoolKind::Shared => PoolDisk::open_shared(&**host, device)
                .and_then(|disk| config.check_lease(&**host).map(|()| disk)),
            PoolKind::Released => Err(released(name)),
        }?;
        match layout::probe(&*disk)? {
            DiskContents::Claimed(uuid) if config.uuid.as_ref() == Some(&uuid) => disk.format(name, &uuid)?,
            DiskContents::Pool { is_clustered: true, .. } if !kind.is_clustered() => {
                return Err(ErrorKind::Storage.error(format!("{device} belongs to a cluster")));
            }
            DiskContents::Pool { name: found, uuid, is_clustered }
                if found == *name && config.uuid.as_ref().is_none_or(|own| *own == uuid) =>
            {
                if kind.is_clustered() && !is_clustered {
                    layout::mark_clustered(&*disk, tool::time::now())?;
                }
            }
            _ => return Err(ErrorKind::Storage.error(format!("{device} does not hold this pool"))),
        }
        let mut target = TargetFrontend::create(Arc::clone(host), config.clone())?;
        let pool = OpenPool::open(Arc::clone(&disk.device), Rc::clone(&disk) as _, &mut target)?;
        target.open()?;
        Ok(ServedPool {
            target,
            pool,
            disk,
            last_edit: Instant::now(),
            last_lvm_update: Instant::now(),
            maintenance_error: None,
        })
    }

    fn close(self) {
        drop(self.target);
        self.pool.fence();
    }

    fn details(&self) -> PoolDetails {
        let mut details = self.pool.details();
        details
            .problems
            .extend(self.maintenance_error.iter().map(|error| format!("its background work fails: {error}")));
        details.problems.extend(self.target.pinned_hosts_problem());
        details
    }

    /// Does the periodic work. Returns whether space remains to be reclaimed.
    fn maintain(&mut self) -> PoolResult<bool> {
        self.pool.tick(&mut self.target)?;
        let is_reclaiming = self.pool.reclaim()?;
        if self.last_edit.elapsed() >= TICK_INTERVAL || self.last_lvm_update.elapsed() >= LVM_UPDATE_DELAY_MAX
        {
            self.last_lvm_update = Instant::now();
            if self.pool.update_lvm_metadata(&mut self.target)? {
                self.target.delete_orphaned_reservations(&self.pool);
            }
        }
        Ok(is_reclaiming)
    }

    fn execute(&mut self, PoolRequest { pool: name, caller, command }: &PoolRequest) -> PoolResult<Value> {
        self.target.check_lease().and_then(|()| self.pool.check())?;
        let caller = self.pool.catalog().authorize(caller, command.required_role())?;
        match command {
            Command::Query(Query::Pool) => {
                let mut details =
                    PoolDetails { node: node_name(), portals: self.target.target()?.1, ..self.details() };
                details
                    .problems
                    .extend(self.target.address_problems().chain(self.target.replication_problem()));
                to_reply(details)
            }
            Command::Query(query) => self.pool.query(query, &self.target),
            Command::Check(edit) => {
                to_reply(Outcome { changed: !self.pool.plan(edit, &mut self.target)?.changes.is_empty() })
            }
            Command::Edit(edit) => {
                let changed = self.pool.edit(edit, Some(&caller), &mut self.target)?;
                if changed {
                    tracing::info!(pool = %name, %caller, action = %edit, "changed the pool");
                    self.last_edit = Instant::now();
                }
                to_reply(Outcome { changed })
            }
            Command::Activity => {
                let [disk, peer] = self
                    .target
                    .replica_timing()
                    .unwrap_or_else(|| [self.disk.timer.read(), Default::default()]);
                to_reply(PoolActivity {
                    node: node_name(),
                    disk,
                    peer,
                    volumes: self.target.volume_activity()?,
                })
            }
            Command::CheckUnreserved => self.target.check_unreserved().and_then(to_reply),
            Command::Grow => {
                self.disk
                    .device
                    .refresh()
                    .map_err(|e| ErrorKind::Storage.error(format!("cannot read the disk's size: {e}")))?;
                let changed = self.pool.grow(self.disk.usable_bytes(), &mut self.target)?;
                to_reply(Outcome { changed })
            }
            Command::Disconnect(host) => {
                tracing::info!(pool = %name, %caller, ?host, "disconnecting a host");
                let members = self.pool.catalog().members(host);
                let initiators = members.iter().flat_map(|(_, host)| host.initiators.clone()).collect();
                self.target.serve(&ServiceTargetOp::Disconnect(initiators))?;
                to_reply(Outcome { changed: !members.is_empty() })
            }
        }
    }
}
