//! The threads that send this node's tasks to the other nodes, and run the tasks that other nodes send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use base::{NODES_MAX, NodeId, lock};
use clvm_core::cluster::{
    BroadcastAction, BroadcastId, Broadcaster, PENDING_REQUESTS_MAX, PROCESS_GROUP, VolumeTask,
};
use clvm_formats::metadata::Uuid;
use ha_cluster::node::group::GroupEvent;
use ha_engine::cluster::Group;
use ha_engine::locks::api::HeldLockRef;
use runtime::task;

use super::host::ClusterHost;
use super::link::{DriverInput, NodeErrors, PEER_REPLY_TIMEOUT, RequestError, VolumeClusterLink};
use super::peers::ClusterPeers;
use crate::daemon::ActivatedVolumes;
use crate::daemon::maintenance::Maintenance;
use crate::{BootActivation, JoinError, VolumeEngine, VolumeError};

/// The retry delay after a failure to join the process group.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for sending a message to the process group.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The capacity of the cluster thread's input queue. Senders block while it is full.
const INPUTS_MAX: usize = 1024;
/// The capacity of a worker's queue: the number of tasks that all nodes together may have outstanding.
const JOBS_MAX: usize = NODES_MAX * PENDING_REQUESTS_MAX;

/// The handle of the cluster thread, which stops on drop.
pub struct SharedVolumes {
    link: Arc<VolumeClusterLink>,
    thread: Option<task::Task<()>>,
}

impl SharedVolumes {
    /// How long this node has been suspended, if it is.
    pub fn suspended(&self) -> Option<Duration> {
        lock(&self.link.suspended).map(|since| since.elapsed())
    }

    /// Reports that the node has joined its cluster. The cluster thread joins the process group as soon as the node is admitted.
    pub fn notify_joined(&self) {
        self.link.wake();
    }

    /// Returns a shared handle to the cluster link, which the caller can use without borrowing `self`.
    pub fn link(&self) -> Arc<VolumeClusterLink> {
        Arc::clone(&self.link)
    }
}

impl Drop for SharedVolumes {
    fn drop(&mut self) {
        self.link.send(DriverInput::Stop);
        if let Some(thread) = self.thread.take()
            && thread.join().is_none()
        {
            tracing::error!("the volume manager's cluster thread panicked");
        }
    }
}

/// Starts the threads that connect the node's volumes to its cluster. They wait until the node has joined a cluster.
pub fn start(
    host: Arc<dyn ClusterHost>,
    volumes: &Arc<VolumeEngine>,
    maintenance: &Arc<Maintenance>,
) -> std::io::Result<SharedVolumes> {
    let (inbox, inputs) = sync_channel(INPUTS_MAX);
    let link = Arc::new(VolumeClusterLink {
        host,
        inbox,
        group: RwLock::default(),
        is_connected: AtomicBool::default(),
        epoch: AtomicU64::default(),
        activation_locks: Mutex::default(),
        handover_guard: Mutex::default(),
        suspended: Mutex::new(Some(Instant::now())),
        nodes: Mutex::default(),
    });

    let spawn_worker = |name: &str| -> std::io::Result<SyncSender<WorkerJob>> {
        let (job_sender, job_receiver) = sync_channel::<WorkerJob>(JOBS_MAX);
        let volumes = Arc::clone(volumes);
        let link = Arc::clone(&link);
        let maintenance = Arc::downgrade(maintenance);

        let body = move || {
            while let Ok(WorkerJob { epoch, position, task }) = job_receiver.recv() {
                let Some((requester, task)) = task else {
                    volumes.mark_suspends_processed(position);
                    continue;
                };

                if epoch != link.epoch.load(Ordering::Acquire) {
                    continue;
                }

                let result = run_task(&volumes, position, &task);
                finish_task(&*link.host, &task);

                if let Some(maintenance) = maintenance.upgrade() {
                    maintenance.update(&volumes);
                }

                match requester {
                    Some(requester) => link.send(DriverInput::Done(requester, result)),
                    None => result.unwrap_or_else(|e| tracing::error!("{e}")),
                }
            }
        };

        task::detach(name, body)?;
        Ok(job_sender)
    };

    let (boot_wakeups, wakeups) = sync_channel(1);
    let engine = Arc::clone(volumes);
    let maintenance = Arc::downgrade(maintenance);

    let body = move || {
        let mut boot_activation = BootActivation::default();
        while wakeups.recv().is_ok() {
            if boot_activation.poll(&engine)
                && let Some(maintenance) = maintenance.upgrade()
            {
                maintenance.update(&engine);
            }
        }
    };

    task::detach("volumes-start", body)?;
    let driver = SharedVolumesDriver {
        boot_wakeups,
        link: Arc::clone(&link),
        volumes: Arc::clone(volumes),
        membership: None,
        position: 0,
        outstanding: BTreeMap::new(),
        pending_reloads: BTreeSet::new(),
        suspend_jobs: spawn_worker("volumes-suspend")?,
        change_jobs: spawn_worker("volumes-change")?,
    };

    let thread = task::spawn("volumes-cluster", move || driver.run(&inputs))?;
    Ok(SharedVolumes { link, thread: Some(thread) })
}

/// A job for one of the two worker threads.
struct WorkerJob {
    /// The value of `VolumeClusterLink::epoch` when the job was queued. The job is discarded if that value has changed.
    epoch: u64,
    /// The job's position in the process group's total order.
    position: u64,
    /// The requester and the task. A job with `None` only marks that all suspend tasks before `position` have been processed.
    task: Option<(Option<BroadcastId>, VolumeTask)>,
}

/// Performs a task that another node requested.
fn run_task(volumes: &VolumeEngine, position: u64, task: &VolumeTask) -> Result<(), VolumeError> {
    let uuid =
        |text: &str| text.parse::<Uuid>().map_err(|e| VolumeError::new(format!("invalid UUID {text}: {e}")));
    match task {
        VolumeTask::Suspend { group, volumes: names } => {
            let names = names.iter().map(|name| uuid(name)).collect::<Result<Vec<Uuid>, VolumeError>>()?;
            volumes.suspend_for_peer(uuid(group)?, &names, position)
        }
        VolumeTask::Reload { group } => volumes.reload(uuid(group)?, position),
        VolumeTask::Activate { group, volumes: names } => volumes.activate_for_peer(group, names),
        VolumeTask::Deactivate { group, volumes: names } => volumes.deactivate_for_peer(group, names),
        VolumeTask::Copy { volume, step } => volumes.step(uuid(volume)?, step),
        VolumeTask::CheckSupport(_) => Ok(()),
    }
}

/// Waits for the block devices of a task's volumes, so that they exist on all nodes when the requesting command returns.
fn finish_task(host: &dyn ClusterHost, task: &VolumeTask) {
    match task {
        VolumeTask::Activate { group, volumes } => {
            host.finish_change(Some(ActivatedVolumes { group, volumes }));
        }
        // These tasks remove no block device, and a new one may be unable to read its suspended volume.
        _ if task.bypasses_change_lock() => {}
        _ => host.finish_change(None),
    }
}

/// A request that is waiting for the other nodes' replies.
struct OutstandingRequest {
    task: VolumeTask,
    reply_sender: SyncSender<Result<NodeErrors, RequestError>>,
    deadline: Instant,
}

struct SharedVolumesDriver {
    link: Arc<VolumeClusterLink>,
    volumes: Arc<VolumeEngine>,
    /// Set while this node is in the process group.
    membership: Option<(Broadcaster, Arc<Group>, NodeId)>,
    /// The position of the last task in the process group's total order.
    position: u64,
    /// This node's outstanding requests, by number.
    outstanding: BTreeMap<u64, OutstandingRequest>,
    /// The VGs whose volumes stay suspended on other nodes until this node can send a reload.
    pending_reloads: BTreeSet<String>,
    suspend_jobs: SyncSender<WorkerJob>,
    change_jobs: SyncSender<WorkerJob>,
    /// Wakes the thread that activates the VGs that have not been activated since the host booted.
    boot_wakeups: SyncSender<()>,
}

impl SharedVolumesDriver {
    fn run(mut self, inputs: &Receiver<DriverInput>) {
        loop {
            if self.membership.is_none() {
                self.join();
            }

            let actions = match inputs.recv_timeout(JOIN_RETRY_DELAY) {
                Ok(DriverInput::Event(event)) => self.handle_event(&event),
                Ok(DriverInput::Request(task, reply_sender)) => self.request(&task, reply_sender),
                Ok(DriverInput::Done(requester, result)) => self
                    .membership
                    .as_ref()
                    .and_then(|(broadcaster, ..)| broadcaster.done(requester, result.map_err(|e| e.message)))
                    .into_iter()
                    .collect(),
                Ok(DriverInput::Joined) | Err(RecvTimeoutError::Timeout) => Vec::new(),
                Ok(DriverInput::Stop) | Err(RecvTimeoutError::Disconnected) => break,
            };

            self.perform_actions(actions);
            self.fail_expired_requests();

            let reloads = self.send_pending_reloads();
            self.perform_actions(reloads);

            if self.link.has_lease() {
                // One pending wakeup is enough.
                let _ = self.boot_wakeups.try_send(());
            }
        }
        self.disconnect();
    }

    /// Disconnects the volume engine from the other nodes.
    fn disconnect(&self) {
        self.link.is_connected.store(false, Ordering::Release);
        self.volumes.set_peer_nodes(None);
        self.link.set_group(None);
    }

    /// Joins the process group if this node is in its cluster.
    fn join(&mut self) {
        let Some((member, group)) = self.link.host.join_group(PROCESS_GROUP) else { return };
        let group = Arc::new(group);
        let reader = Arc::clone(&group);
        let link = Arc::clone(&self.link);

        let body = move || {
            while let Some(event) = reader.next(Duration::MAX) {
                link.send(DriverInput::Event(event));
            }
        };
        if let Err(e) = task::detach("volumes-group", body) {
            return tracing::error!(error = %e, "cannot start the process group reader; shared volumes are unavailable");
        }

        let incarnation = member.incarnation.0;
        self.membership = Some((Broadcaster::new(member.node, incarnation), Arc::clone(&group), member.node));
        self.link.set_group(Some(group));
    }

    fn handle_event(&mut self, event: &GroupEvent) -> Vec<BroadcastAction> {
        let Some((broadcaster, group, me)) = &mut self.membership else { return Vec::new() };
        let actions = broadcaster.handle_event(event);

        match event {
            GroupEvent::Members(members) => {
                *lock(&self.link.nodes) = (me.0, members.all.iter().map(|node| node.0).collect());
                self.volumes.members_changed(&match (members.left.first(), members.joined.first()) {
                    (Some(node), _) => format!("node {node} failed or became unreachable"),
                    (None, Some(incarnation)) => format!("node {} has joined the cluster", incarnation.node),
                    (None, None) => "a node has left the cluster".to_owned(),
                });
            }
            GroupEvent::Active { .. } => *lock(&self.link.suspended) = None,
            GroupEvent::Suspended | GroupEvent::Evicted { .. } | GroupEvent::Ended { .. } => {
                _ = lock(&self.link.suspended).get_or_insert_with(Instant::now);
            }
            _ => {}
        }

        match event {
            GroupEvent::Active { .. } => {
                self.link.set_group(Some(Arc::clone(group)));
                self.volumes.set_peer_nodes(Some(Arc::new(ClusterPeers(Arc::clone(&self.link)))));
                self.link.is_connected.store(true, Ordering::Release);
            }
            GroupEvent::Ended { .. } => {
                // Release everything that this node holds before leaving the process group.
                self.perform_actions(actions);
                self.link.set_group(None);
                self.membership = None;
                return Vec::new();
            }
            _ => {}
        }

        actions
    }

    /// Sends the pending reloads, so that other nodes resume the volumes that were left suspended.
    fn send_pending_reloads(&mut self) -> Vec<BroadcastAction> {
        let Some((broadcaster, ..)) = &mut self.membership else { return Vec::new() };
        let mut actions = Vec::new();
        self.pending_reloads.retain(|group| {
            let request = broadcaster.broadcast(&VolumeTask::Reload { group: group.clone() });
            request.map(|(_, action)| actions.push(action)).is_err()
        });
        actions
    }

    fn request(
        &mut self,
        task: &VolumeTask,
        reply_sender: SyncSender<Result<NodeErrors, RequestError>>,
    ) -> Vec<BroadcastAction> {
        let request = match &mut self.membership {
            Some((broadcaster, ..)) => broadcaster.broadcast(task).map_err(RequestError::Rejected),
            None => Err(RequestError::NotJoined(JoinError::NoCluster)),
        };
        match request {
            Ok((number, action)) => {
                if let VolumeTask::Suspend { group, .. } = task {
                    // A deferred reload would resume the volumes during this change, which ends with its own reload.
                    self.pending_reloads.remove(group);
                }

                let deadline = Instant::now() + PEER_REPLY_TIMEOUT;
                self.outstanding
                    .insert(number, OutstandingRequest { task: task.clone(), reply_sender, deadline });
                vec![action]
            }
            Err(reason) => {
                if let (VolumeTask::Reload { group }, true) = (task, self.membership.is_some()) {
                    self.pending_reloads.insert(group.clone());
                }

                // The requester is waiting for this reply.
                let _ = reply_sender.try_send(Err(reason));
                Vec::new()
            }
        }
    }

    fn perform_actions(&mut self, actions: Vec<BroadcastAction>) {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            let Some((broadcaster, group, me)) = &self.membership else { return };
            match action {
                BroadcastAction::Send(message) => {
                    if let Err(e) = group.send(&message, SEND_TIMEOUT) {
                        tracing::error!(error = %e, "cannot send a volume message to the cluster");
                    }
                }
                // The requesting node has already done its own part.
                BroadcastAction::RunTask(Some(requester), _) if requester.node == *me => {
                    actions.extend(broadcaster.done(requester, Ok(())));
                }
                BroadcastAction::RunTask(requester, task) => actions.extend(self.dispatch(requester, task)),
                BroadcastAction::Completed(number, errors) => {
                    if let Some(OutstandingRequest { reply_sender, .. }) = self.outstanding.remove(&number) {
                        // The requester may have stopped waiting.
                        let _ = reply_sender.try_send(Ok(errors));
                    }
                }
                BroadcastAction::ReleaseVolumes(reason) => self.release_volumes(&reason),
            }
        }
    }

    /// Queues a task for its worker thread. If that fails, returns the action that reports the failure.
    fn dispatch(&mut self, requester: Option<BroadcastId>, task: VolumeTask) -> Option<BroadcastAction> {
        self.position += 1;
        let epoch = self.link.epoch.load(Ordering::Acquire);
        let position = self.position;
        let is_reload = matches!(task, VolumeTask::Reload { .. });
        let worker = if task.bypasses_change_lock() { &self.suspend_jobs } else { &self.change_jobs };
        let send_error = worker.try_send(WorkerJob { epoch, position, task: Some((requester, task)) }).err();

        if is_reload {
            // If the queue is full, the marker can be dropped, because any later marker covers this position too.
            let _ = self.suspend_jobs.try_send(WorkerJob { epoch, position, task: None });
        }

        let reason = match send_error? {
            TrySendError::Full(_) => {
                format!("the task queue is full: {JOBS_MAX} tasks from other nodes are already waiting")
            }
            TrySendError::Disconnected(_) => "a volume worker thread has exited".to_owned(),
        };

        tracing::error!(error = %reason, "cannot queue a volume task from another node");
        let (broadcaster, ..) = self.membership.as_ref()?;
        broadcaster.done(requester?, Err(reason))
    }

    /// Stops using the volumes and releases their locks, so that other nodes can use them without this node.
    fn release_volumes(&mut self, reason: &str) {
        let Some((_, group, _)) = &self.membership else { return };
        self.disconnect();
        self.link.epoch.fetch_add(1, Ordering::AcqRel);

        // The other nodes resume their volumes on their own once this node is fenced.
        self.pending_reloads.clear();
        self.volumes.fence_clustered_volumes(reason);

        for held in std::mem::take(&mut *lock(&self.link.activation_locks)).into_values() {
            // If the lockspace is lost, its locks are already gone.
            if let Ok(manager) = self.link.manager() {
                let (lockspace, lock) = held.lock;
                if let Err(e) = manager.unlock(&HeldLockRef { lockspace, lock, value: None }) {
                    tracing::debug!(error = %e, "cannot release a volume lock after eviction");
                }
            }
        }

        *lock(&self.link.handover_guard) = None;
        group.released();
    }

    /// Fails the requests whose deadline has passed, naming the nodes that have not replied.
    fn fail_expired_requests(&mut self) {
        let Some((broadcaster, ..)) = &self.membership else { return };
        let now = Instant::now();
        let expired: Vec<u64> = self
            .outstanding
            .iter()
            .filter(|(_, request)| request.deadline <= now)
            .map(|(number, _)| *number)
            .collect();

        for number in expired {
            let missing = broadcaster.missing(number);
            if let Some(OutstandingRequest { task, reply_sender, .. }) = self.outstanding.remove(&number) {
                // If no node is missing, the request was never delivered.
                if let (VolumeTask::Reload { group }, true) = (task, missing.is_empty()) {
                    self.pending_reloads.insert(group);
                }
                // The requester may have stopped waiting.
                let _ = reply_sender.try_send(Err(RequestError::TimedOut { missing }));
            }
        }
    }
}
