//! Volume groups that several cluster nodes share: the messages between the nodes, and the locks that control access.
//!
//! ```text
//!   volumes ── PeerNodes ──▶ ┌ "volumes-cluster" ┐ ◀─ GroupEvent, ─▶ messages: the cluster's group "volumes"
//!      ▲                     │  Broadcaster      │
//!      │                     └───────────────────┘ ─ other nodes' tasks ─▶ two threads: one suspends volumes, one does the rest
//!      └─────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Two worker threads are needed to avoid a deadlock. A local change may wait for other nodes to suspend their volumes, while
//! their change waits for this node to do the same.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::{NODES_MAX, NodeId, lock};
use clvm_cluster::{
    BackupStep, BroadcastAction, BroadcastId, Broadcaster, PENDING_REQUESTS_MAX, PROCESS_GROUP, VolumeTask,
};
use clvm_engine::{BootActivation, PeerNodes, VolumeEngine, VolumeError};
use clvm_metadata::vg::Flags;
use clvm_metadata::{LogicalVolume, Uuid, VolumeGroup};
use ha_dlm::{LockRefusal, Mode};
use ha_engine::Group;
use ha_locks::api::{HeldLockRef, LockParty, TakeLockRequest};
use ha_locks::{HandoverGuard, LockManager, LockManagerError};
use ha_node::group::{GroupEvent, MESSAGE_BYTES_MAX};

use super::cluster::MembershipStatus;
use super::context::NodeContext;
use super::{cluster, locks};

/// The retry delay after a failure to join the group.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for passing a message to the cluster thread.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a change waits for other nodes, including one that is being fenced.
const PEER_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// A node that is suspended for longer than this has lost quorum. Every membership change suspends it briefly.
const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The poll interval during such waits.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of volumes that a suspend task can name, limited by the message size.
const SUSPEND_VOLUMES_MAX: usize = MESSAGE_BYTES_MAX / 64;
/// How long the daemon itself waits for a group's lock.
const GROUP_LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The capacity of the thread's input queue. Senders block while it is full.
const INPUTS_MAX: usize = 1024;
/// The capacity of a worker's queue: the number of tasks that all nodes together may have outstanding.
const JOBS_MAX: usize = NODES_MAX * PENDING_REQUESTS_MAX;

const NOT_ADMITTED: &str =
    "this node is not let in among the others yet; `fence_tool ls` says which fencing that waits for";

type NodeErrors = Vec<(NodeId, String)>;

enum DriverInput {
    News(GroupEvent),
    Ask(VolumeTask, SyncSender<Result<NodeErrors, String>>),
    Done(BroadcastId, Result<(), String>),
    /// The node has joined its cluster.
    Came,
    Stop,
}

/// This node's lock on a volume, and whether it is exclusive.
#[derive(Clone)]
struct VolumeLock {
    lock: (String, u64),
    is_exclusive: bool,
}

/// The volume engine's interface to the cluster.
struct VolumeClusterLink {
    context: Weak<NodeContext>,
    inbox: SyncSender<DriverInput>,
    /// `None` while no other node can be reached through the group.
    group: RwLock<Option<Arc<Group>>>,
    /// Whether the volume engine has been connected to the other nodes.
    is_met: AtomicBool,
    /// Counts this node's memberships in the group. Tasks from an earlier one are discarded.
    stay: AtomicU64,
    claims: Mutex<BTreeMap<(Uuid, Uuid), VolumeLock>>,
    /// Held while there may be claims. It ensures that this node has no I/O in flight when another node takes over their locks.
    relies: Mutex<Option<HandoverGuard>>,
    /// When this node was suspended, if it is not currently allowed to act.
    suspended: Mutex<Option<Instant>>,
    /// This node's ID, and those of all group members.
    nodes: Mutex<(u32, Vec<u32>)>,
}

impl VolumeClusterLink {
    fn put(&self, input: DriverInput) {
        // This fails only if the thread has exited.
        let _ = self.inbox.send(input);
    }

    /// Wakes the thread, so that it joins the group unless it is already a member.
    fn ring(&self) {
        // If the queue is full, the thread is awake and will check anyway.
        let _ = self.inbox.try_send(DriverInput::Came);
    }

    fn is_out(&self) -> bool {
        self.group.read().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    fn set_group(&self, group: Option<Arc<Group>>) {
        *self.group.write().unwrap_or_else(PoisonError::into_inner) = group;
    }

    fn may_act(&self) -> bool {
        let group = self.group.read().unwrap_or_else(PoisonError::into_inner);
        group.as_ref().is_some_and(|group| group.may_act())
    }

    /// Whether the node holds a valid lease, after waiting out a brief suspension.
    fn wait_for_valid_lease(&self) -> bool {
        let began = Instant::now();
        while !self.may_act() {
            if began.elapsed() >= SUSPENSION_TIMEOUT {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }

    /// Runs a task on all nodes, and returns those that failed. It polls instead of blocking, because the thread reads no input
    /// while it is releasing all volumes, and may then be waiting for the very change that called this.
    fn ask(&self, task: VolumeTask) -> Result<NodeErrors, String> {
        self.wait_for_valid_lease();
        let (tell, told) = sync_channel(1);
        let (out, ended) = ("this node is out of its cluster", "the cluster's part of the volumes has ended");
        let mut input = DriverInput::Ask(task, tell);
        while let Err(refused) = self.inbox.try_send(input) {
            let TrySendError::Full(again) = refused else { return Err(ended.into()) };
            if self.is_out() {
                return Err(out.into());
            }
            input = again;
            std::thread::sleep(POLL_INTERVAL);
        }
        loop {
            match told.recv_timeout(POLL_INTERVAL) {
                Ok(answer) => return answer,
                Err(RecvTimeoutError::Disconnected) => return Err(ended.into()),
                Err(RecvTimeoutError::Timeout) if self.is_out() => return Err(out.into()),
                // The thread enforces the timeout, whatever the other nodes do.
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    fn say(&self, task: VolumeTask) -> Vec<String> {
        match self.ask(task) {
            Ok(troubles) => {
                troubles.into_iter().map(|(node, why)| format!("Error on node {node}: {why}")).collect()
            }
            Err(why) => vec![why],
        }
    }

    fn manager(&self) -> Result<Arc<LockManager>, VolumeError> {
        let context = self.context.upgrade().ok_or_else(|| VolumeError::new("the daemon ends"))?;
        locks::manager(&context).map_err(|e| VolumeError::new(e.message))
    }

    /// Requests a lock, and retries until the result is conclusive. Every membership change suspends this node briefly, and a
    /// failed node's locks become free once it is fenced.
    fn acquire_lock_with_retry<T>(
        &self,
        (space, name): &LockName,
        (own, patience): (Option<u64>, Duration),
        ask: impl Fn(&LockManager, Duration) -> Result<T, LockManagerError>,
    ) -> Result<T, VolumeError> {
        let manager = self.manager()?;
        let others = || {
            let me = manager.me().0;
            let mut holders = manager.why(space, name).map(|why| why.holders).unwrap_or_default();
            holders.retain(|party| (party.node, Some(party.lock)) != (me, own));
            holders
        };
        let began = Instant::now();
        let first = loop {
            match ask(&manager, patience) {
                Err(LockManagerError::Refused(LockRefusal::NoQuorum))
                    if began.elapsed() < SUSPENSION_TIMEOUT =>
                {
                    std::thread::sleep(POLL_INTERVAL);
                }
                taken => break taken,
            }
        };
        let taken = match first {
            Err(LockManagerError::Busy(_)) if others().iter().any(|party| party.is_lost) => {
                ask(&manager, PEER_REPLY_TIMEOUT)
            }
            taken => taken,
        };
        taken.map_err(|trouble| match trouble {
            LockManagerError::Busy(_) => {
                VolumeError::busy(format!("in use on {}", LockParty::describe_first_holder(&others())))
            }
            trouble => VolumeError::new(trouble.to_string()),
        })
    }

    /// Checks the lease, because a node that was paused may receive the grant of a lock that others now hold.
    fn check(&self) -> Result<(), VolumeError> {
        let words = "this node may not act: its side of the cluster has no quorum";
        if self.wait_for_valid_lease() { Ok(()) } else { Err(VolumeError::new(words)) }
    }

    fn lock(&self, name: &LockName, mode: Mode, patience: Duration) -> Result<(String, u64), VolumeError> {
        let relies = self.manager()?.handover_guard().map_err(|e| VolumeError::new(e.to_string()))?;
        lock(&self.relies).get_or_insert(relies);
        let held = self.acquire_lock_with_retry(name, (None, patience), |manager, patience| {
            let (lockspace, name) = name.clone();
            let (patience_ms, pid) = (patience.as_millis() as u64, std::process::id());
            manager.lock(&TakeLockRequest { lockspace, name, mode, patience_ms, pid })
        })?;
        let lock = (name.0.clone(), held.lock);
        self.check().inspect_err(|_| self.unlock(lock.clone())).map(|()| lock)
    }

    /// Converts a lock to another mode. If other holders prevent that, the lock keeps its mode. Returns false if the lock was
    /// lost.
    fn convert(&self, name: &LockName, lock: u64, (old, new): (Mode, Mode)) -> Result<bool, VolumeError> {
        let convert = |manager: &LockManager, mode: Mode, patience: Duration| {
            is_held_after(manager.convert((&name.0, lock), &name.1, mode, patience), mode)
        };
        let is_there =
            self.acquire_lock_with_retry(name, (Some(lock), Duration::ZERO), |manager, patience| {
                convert(manager, new, patience)
            })?;
        if new == Mode::Cr {
            // A down-conversion needs no lease, and cannot be undone once another node has the lock.
            return Ok(is_there);
        }
        self.check().inspect_err(|_| {
            let back = self.manager().map(|manager| convert(&manager, old, Duration::ZERO));
            if !matches!(back, Ok(Ok(_))) {
                tracing::warn!("a lock of the volumes excludes others without need until it is given up");
            }
        })?;
        Ok(is_there)
    }

    fn unlock(&self, (lockspace, lock): (String, u64)) {
        let gives = HeldLockRef { lockspace, lock, value: None };
        let unlock = |manager: &LockManager| match manager.unlock(&gives) {
            Err(LockManagerError::Refused(LockRefusal::Busy)) => manager.abandon(&gives),
            result => result,
        };
        if let Err(e) = self.manager().and_then(|m| unlock(&m).map_err(|e| VolumeError::new(e.to_string()))) {
            tracing::warn!("a lock of the volumes is not given up: {e}");
        }
    }
}

/// Interprets the result of a conversion to `mode`. Returns false if the lock was lost.
fn is_held_after(result: Result<(), LockManagerError>, mode: Mode) -> Result<bool, LockManagerError> {
    match result {
        Err(LockManagerError::Refused(LockRefusal::Unknown) | LockManagerError::Lost(_)) => Ok(false),
        // A down-conversion takes effect even if its reply times out, so the lock must no longer count as exclusive.
        Err(LockManagerError::Failed(_)) if mode == Mode::Cr => Ok(true),
        result => result.map(|()| true),
    }
}

/// A lockspace, and a resource name in it.
type LockName = (String, String);

/// A lock that is released on drop.
struct ClusterLockGuard(Arc<VolumeClusterLink>, (String, u64));

impl Drop for ClusterLockGuard {
    fn drop(&mut self) {
        self.0.unlock(std::mem::take(&mut self.1));
    }
}

/// The lockspace and name of a group's lock, or of the lock of one of its LVs. They match those of clvmd or lvmlockd.
fn lock_names(group: &VolumeGroup, volume: Option<&LogicalVolume>) -> LockName {
    let plain = |uuid: Uuid| uuid.to_string().replace('-', "");
    let is_clvmd = group.flags.has(&Flags::CLUSTERED);
    match (is_clvmd, volume) {
        (true, None) => ("clvmd".into(), format!("V_{}", group.name)),
        (true, Some(volume)) => ("clvmd".into(), plain(group.uuid) + &plain(volume.uuid)),
        (false, None) => (format!("lvm_{}", group.name), "VGLK".into()),
        (false, Some(volume)) => (format!("lvm_{}", group.name), volume.uuid.to_string()),
    }
}

/// The `PeerNodes` implementation that the volume engine receives.
struct ClusterPeers(Arc<VolumeClusterLink>);

impl PeerNodes for ClusterPeers {
    fn suspend(&self, group: Uuid, volumes: Vec<Uuid>) -> Result<(), VolumeError> {
        // An empty list means all volumes.
        let named = if volumes.len() > SUSPEND_VOLUMES_MAX { &[][..] } else { &volumes };
        let volumes = named.iter().map(Uuid::to_string).collect();
        match self.0.ask(VolumeTask::Suspend { group: group.to_string(), volumes }) {
            Ok(troubles) if troubles.is_empty() && self.0.wait_for_valid_lease() => Ok(()),
            Ok(troubles) => Err(VolumeError::new(troubles.first().map_or_else(
                || "this node may not act: its side of the cluster has no quorum".to_owned(),
                |(node, why)| format!("node {node} cannot follow the change: {why}"),
            ))),
            Err(why) => Err(VolumeError::new(why)),
        }
    }

    fn reload(&self, group: Uuid) -> Vec<String> {
        self.0.say(VolumeTask::Reload { group: group.to_string() })
    }

    fn activate(&self, group: &str, volumes: &[String]) -> Vec<String> {
        self.0.say(VolumeTask::Activate { group: group.to_owned(), volumes: volumes.to_vec() })
    }

    fn deactivate(&self, group: &str, volumes: &[String]) -> Vec<String> {
        self.0.say(VolumeTask::Deactivate { group: group.to_owned(), volumes: volumes.to_vec() })
    }

    fn step(&self, volume: Uuid, step: BackupStep) -> Vec<String> {
        self.0.say(VolumeTask::Copy { volume: volume.to_string(), step })
    }

    fn nodes(&self) -> (u32, Vec<u32>) {
        lock(&self.0.nodes).clone()
    }

    fn claim(
        &self,
        group: &VolumeGroup,
        volume: &LogicalVolume,
        is_exclusive: bool,
    ) -> Result<Option<bool>, VolumeError> {
        let (key, name) = ((group.uuid, volume.uuid), lock_names(group, Some(volume)));
        let mode = |is_exclusive: bool| if is_exclusive { Mode::Ex } else { Mode::Cr };
        let known = lock(&self.0.claims).get(&key).cloned();
        let before = known.as_ref().map(|known| known.is_exclusive);
        if before == Some(is_exclusive) {
            return Ok(before);
        }
        let converted = known.map_or(Ok(None), |known| {
            let modes = (mode(known.is_exclusive), mode(is_exclusive));
            let is_there = self.0.convert(&name, known.lock.1, modes)?;
            if !is_there {
                lock(&self.0.claims).remove(&key);
            }
            Ok(is_there.then_some(known.lock))
        });
        let taken = converted.and_then(|lock| match lock {
            Some(lock) => Ok(lock),
            None => self.0.lock(&name, mode(is_exclusive), Duration::ZERO),
        });
        let taken = taken.map_err(|e: VolumeError| {
            let words = format!("Logical volume {}/{} is {}", group.name, volume.name, e.words);
            VolumeError { words, ..e }
        })?;
        lock(&self.0.claims).insert(key, VolumeLock { lock: taken, is_exclusive });
        Ok(before)
    }

    fn release(&self, group: Uuid, volume: Uuid) {
        if let Some(claim) = lock(&self.0.claims).remove(&(group, volume)) {
            self.0.unlock(claim.lock);
        }
    }

    fn alone(&self, group: &VolumeGroup) -> Result<Box<dyn Send>, VolumeError> {
        let (lockspace, _) = lock_names(group, None);
        let taken = self.0.lock(&(lockspace, format!("C_{}", group.uuid)), Mode::Ex, PEER_REPLY_TIMEOUT);
        let taken =
            taken.map_err(|e| VolumeError { words: format!("VG {} is {}", group.name, e.words), ..e })?;
        Ok(Box::new(ClusterLockGuard(Arc::clone(&self.0), taken)))
    }

    fn lock(&self, group: &VolumeGroup) -> Result<Box<dyn Send>, VolumeError> {
        let taken = self.0.lock(&lock_names(group, None), Mode::Ex, GROUP_LOCK_TIMEOUT);
        let taken =
            taken.map_err(|e| VolumeError { words: format!("VG {} is {}", group.name, e.words), ..e })?;
        Ok(Box::new(ClusterLockGuard(Arc::clone(&self.0), taken)))
    }
}

/// The handle of the cluster thread, which stops on drop.
pub struct SharedVolumes {
    link: Arc<VolumeClusterLink>,
    thread: Option<JoinHandle<()>>,
}

impl SharedVolumes {
    /// How long this node has been suspended, if it is.
    pub fn suspended(&self) -> Option<Duration> {
        lock(&self.link.suspended).map(|since| since.elapsed())
    }

    /// Reports that the node has joined its cluster. The volumes join the group as soon as the node is admitted.
    pub fn came(&self) {
        self.link.ring();
    }

    /// Returns a closure that implements [`clvm_engine::VolumeHost::meet`]. It can be called after the borrow of `self` has ended.
    pub fn meeting(&self) -> impl FnOnce(&NodeContext, Duration) -> Result<bool, String> + use<> {
        let link = Arc::clone(&self.link);
        move |context, patience| {
            let began = Instant::now();
            while !link.is_met.load(Ordering::Acquire) {
                let is_mapping_durable =
                    lock(&link.suspended).is_some_and(|since| since.elapsed() >= SUSPENSION_TIMEOUT);
                let why = match cluster::seat(context) {
                    MembershipStatus::Out => return Ok(false),
                    MembershipStatus::NoQuorum(why) if is_mapping_durable => {
                        return Err(format!("this node has {why}"));
                    }
                    MembershipStatus::NoQuorum(why) => format!("this node has {why}"),
                    MembershipStatus::Waits | MembershipStatus::In => NOT_ADMITTED.to_owned(),
                };
                link.ring();
                if began.elapsed() >= patience {
                    return Err(why);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            Ok(true)
        }
    }
}

impl Drop for SharedVolumes {
    fn drop(&mut self) {
        self.link.put(DriverInput::Stop);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the cluster's part of the volumes panicked");
        }
    }
}

/// Starts the threads that connect the node's volumes to its cluster as soon as it is in one.
pub fn start(context: &Arc<NodeContext>, volumes: &Arc<VolumeEngine>) -> std::io::Result<SharedVolumes> {
    let (inbox, inputs) = sync_channel(INPUTS_MAX);
    let link = Arc::new(VolumeClusterLink {
        context: Arc::downgrade(context),
        inbox,
        group: RwLock::default(),
        is_met: AtomicBool::default(),
        stay: AtomicU64::default(),
        claims: Mutex::default(),
        relies: Mutex::default(),
        suspended: Mutex::new(Some(Instant::now())),
        nodes: Mutex::default(),
    });
    let worker = |name: &str| -> std::io::Result<SyncSender<WorkerJob>> {
        let (jobs, work) = sync_channel::<WorkerJob>(JOBS_MAX);
        let (volumes, link) = (Arc::clone(volumes), Arc::clone(&link));
        let body = move || {
            while let Ok(WorkerJob { stay, place, what }) = work.recv() {
                let Some((asker, task)) = what else {
                    volumes.mark_holds_returned(place);
                    continue;
                };
                if stay != link.stay.load(Ordering::Acquire) {
                    continue;
                }
                let done = carry_out(&volumes, place, task).map_err(|e| e.words);
                if let Some(context) = link.context.upgrade() {
                    super::volumes::update_background_worker(&context, &volumes);
                }
                match asker {
                    Some(asker) => link.put(DriverInput::Done(asker, done)),
                    None => done.unwrap_or_else(|e| tracing::error!("{e}")),
                }
            }
        };
        std::thread::Builder::new().name(name.into()).spawn(body)?;
        Ok(jobs)
    };
    let (starts, asked) = sync_channel(1);
    let (own, context) = (Arc::clone(volumes), Arc::downgrade(context));
    let body = move || {
        let mut start = BootActivation::default();
        while asked.recv().is_ok() {
            if let Some(context) = own.run_boot_activation(&mut start).then(|| context.upgrade()).flatten() {
                super::volumes::update_background_worker(&context, &own);
            }
        }
    };
    std::thread::Builder::new().name("volumes-start".into()).spawn(body)?;
    let driver = SharedVolumesDriver {
        starts,
        link: Arc::clone(&link),
        volumes: Arc::clone(volumes),
        machine: None,
        place: 0,
        open: BTreeMap::new(),
        owed: BTreeSet::new(),
        holds: worker("volumes-hold")?,
        changes: worker("volumes-change")?,
    };
    let thread =
        std::thread::Builder::new().name("volumes-cluster".into()).spawn(move || driver.run(&inputs))?;
    Ok(SharedVolumes { link, thread: Some(thread) })
}

/// A job for one of the two worker threads.
struct WorkerJob {
    /// The group membership (`VolumeClusterLink::stay`) during which the job was requested.
    stay: u64,
    /// The job's position in the group's total order.
    place: u64,
    /// `None` is a marker, which means that all suspend tasks before `place` have been processed.
    what: Option<(Option<BroadcastId>, VolumeTask)>,
}

/// Performs a task that another node requested.
fn carry_out(volumes: &VolumeEngine, place: u64, task: VolumeTask) -> Result<(), VolumeError> {
    let uuid = |text: &str| text.parse::<Uuid>().map_err(|e| VolumeError::new(format!("{text}: {e}")));
    match task {
        VolumeTask::Suspend { group, volumes: names } => {
            let names = names.iter().map(|name| uuid(name)).collect::<Result<Vec<Uuid>, VolumeError>>()?;
            volumes.hold(uuid(&group)?, &names, place)
        }
        VolumeTask::Reload { group } => volumes.reload(uuid(&group)?, place),
        VolumeTask::Activate { group, volumes: names } => volumes.activate_for_peer(&group, &names),
        VolumeTask::Deactivate { group, volumes: names } => volumes.deactivate_for_peer(&group, &names),
        VolumeTask::Copy { volume, step } => volumes.step(uuid(&volume)?, &step),
    }
}

struct SharedVolumesDriver {
    link: Arc<VolumeClusterLink>,
    volumes: Arc<VolumeEngine>,
    /// Set while this node is in the group.
    machine: Option<(Broadcaster, Arc<Group>, NodeId)>,
    /// The position of the last task in the group's total order.
    place: u64,
    /// This node's outstanding requests, with their deadlines.
    open: BTreeMap<u64, (SyncSender<Result<NodeErrors, String>>, Instant)>,
    /// Groups whose volumes stay suspended on other nodes until this node can send a reload.
    owed: BTreeSet<String>,
    holds: SyncSender<WorkerJob>,
    changes: SyncSender<WorkerJob>,
    /// Wakes the thread that looks for groups which have not been activated since the host booted.
    starts: SyncSender<()>,
}

impl SharedVolumesDriver {
    fn run(mut self, inputs: &Receiver<DriverInput>) {
        loop {
            if self.machine.is_none() {
                self.join();
            }
            let acts = match inputs.recv_timeout(JOIN_RETRY_DELAY) {
                Ok(DriverInput::News(news)) => self.hear(&news),
                Ok(DriverInput::Ask(task, tell)) => self.ask(&task, tell),
                Ok(DriverInput::Done(asker, result)) => self
                    .machine
                    .as_ref()
                    .and_then(|(machine, ..)| machine.done(asker, result))
                    .into_iter()
                    .collect(),
                Ok(DriverInput::Came) | Err(RecvTimeoutError::Timeout) => Vec::new(),
                Ok(DriverInput::Stop) | Err(RecvTimeoutError::Disconnected) => break,
            };
            self.act(acts);
            self.fail_expired_requests();
            if self.link.may_act() {
                // One pending wakeup is enough.
                let _ = self.starts.try_send(());
            }
        }
        self.part();
    }

    /// Disconnects the volume engine from the other nodes.
    fn part(&self) {
        self.link.is_met.store(false, Ordering::Release);
        self.volumes.set_peer_nodes(None);
        self.link.set_group(None);
    }

    /// Joins the group if this node is in its cluster.
    fn join(&mut self) {
        let Some(context) = self.link.context.upgrade() else { return };
        let membership = context.state::<super::membership::Membership>();
        let Ok(Some(life)) = membership.for_session() else { return };
        let Ok(group) = cluster::join(&context, PROCESS_GROUP) else { return };
        let group = Arc::new(group);
        let (reader, link) = (Arc::clone(&group), Arc::clone(&self.link));
        let body = move || {
            while let Some(news) = reader.next(Duration::MAX) {
                link.put(DriverInput::News(news));
            }
        };
        if let Err(e) = std::thread::Builder::new().name("volumes-group".into()).spawn(body) {
            return tracing::error!("volumes of the cluster cannot be used: {e}");
        }
        let start = life.incarnation.0;
        self.machine = Some((Broadcaster::new(life.node, start), Arc::clone(&group), life.node));
        self.link.set_group(Some(group));
    }

    fn hear(&mut self, news: &GroupEvent) -> Vec<BroadcastAction> {
        let Some((machine, group, me)) = &mut self.machine else { return Vec::new() };
        let acts = machine.hear(news);
        match news {
            GroupEvent::Members(members) => {
                *lock(&self.link.nodes) = (me.0, members.all.iter().map(|node| node.0).collect());
                self.volumes.members_changed(&match (members.left.first(), members.joined.first()) {
                    (Some(node), _) => format!("node {node} was lost"),
                    (None, Some(life)) => format!("node {} has joined the cluster", life.node),
                    (None, None) => "a node has left the cluster".to_owned(),
                });
            }
            GroupEvent::Active { .. } => *lock(&self.link.suspended) = None,
            GroupEvent::Suspended | GroupEvent::Evicted { .. } | GroupEvent::Ended { .. } => {
                _ = lock(&self.link.suspended).get_or_insert_with(Instant::now);
            }
            _ => {}
        }
        match news {
            GroupEvent::Active { .. } => {
                self.link.set_group(Some(Arc::clone(group)));
                self.volumes.set_peer_nodes(Some(Arc::new(ClusterPeers(Arc::clone(&self.link)))));
                self.link.is_met.store(true, Ordering::Release);
                return acts.into_iter().chain(self.send_pending_updates()).collect();
            }
            GroupEvent::Ended { .. } => {
                // Release everything that this node holds before dropping the group.
                self.act(acts);
                self.link.set_group(None);
                self.machine = None;
                return Vec::new();
            }
            _ => {}
        }
        acts
    }

    /// Sends the pending reloads, so that other nodes resume the volumes that were left suspended.
    fn send_pending_updates(&mut self) -> Vec<BroadcastAction> {
        let Some((machine, ..)) = &mut self.machine else { return Vec::new() };
        let mut acts = Vec::new();
        self.owed.retain(|group| {
            let asked = machine.ask(&VolumeTask::Reload { group: group.clone() });
            asked.map(|(_, act)| acts.push(act)).is_err()
        });
        acts
    }

    fn ask(
        &mut self,
        task: &VolumeTask,
        tell: SyncSender<Result<NodeErrors, String>>,
    ) -> Vec<BroadcastAction> {
        let asked = match &mut self.machine {
            Some((machine, ..)) => machine.ask(task).map_err(|e| e.to_string()),
            None => Err("this node is in no cluster; `cman_tool join` brings it in".to_owned()),
        };
        match asked {
            Ok((number, act)) => {
                self.open.insert(number, (tell, Instant::now() + PEER_REPLY_TIMEOUT));
                vec![act]
            }
            Err(why) => {
                if let (VolumeTask::Reload { group }, true) = (task, self.machine.is_some()) {
                    self.owed.insert(group.clone());
                }
                // The requester is waiting for this reply.
                let _ = tell.try_send(Err(why));
                Vec::new()
            }
        }
    }

    fn act(&mut self, acts: Vec<BroadcastAction>) {
        let mut acts = VecDeque::from(acts);
        while let Some(act) = acts.pop_front() {
            let Some((machine, group, me)) = &self.machine else { return };
            match act {
                BroadcastAction::Send(message) => {
                    if let Err(e) = group.send(&message, SEND_TIMEOUT) {
                        tracing::error!("volumes of the cluster: {e}");
                    }
                }
                // The requesting node has already done its own part.
                BroadcastAction::Do(Some(asker), _) if asker.node == *me => {
                    acts.extend(machine.done(asker, Ok(())));
                }
                BroadcastAction::Do(asker, task) => acts.extend(self.hand_on(asker, task)),
                BroadcastAction::Answered(number, troubles) => {
                    if let Some((tell, _)) = self.open.remove(&number) {
                        // The requester may have stopped waiting.
                        let _ = tell.try_send(Ok(troubles));
                    }
                }
                BroadcastAction::GiveUp(why) => self.give_up(&why),
            }
        }
    }

    /// Queues a task for its worker thread. If that fails, returns the action that reports the failure.
    fn hand_on(&mut self, asker: Option<BroadcastId>, task: VolumeTask) -> Option<BroadcastAction> {
        self.place += 1;
        let (stay, place) = (self.link.stay.load(Ordering::Acquire), self.place);
        let is_reload = matches!(task, VolumeTask::Reload { .. });
        let worker = if task.bypasses_change_lock() { &self.holds } else { &self.changes };
        let refused = worker.try_send(WorkerJob { stay, place, what: Some((asker, task)) }).err();
        if is_reload {
            // If the queue is full, the next marker covers this one.
            let _ = self.holds.try_send(WorkerJob { stay, place, what: None });
        }
        let why = match refused? {
            TrySendError::Full(_) => format!("{JOBS_MAX} tasks of other nodes wait here already"),
            TrySendError::Disconnected(_) => "a thread of the volumes has ended".to_owned(),
        };
        tracing::error!("volumes of the cluster: {why}");
        let (machine, ..) = self.machine.as_ref()?;
        machine.done(asker?, Err(why))
    }

    /// Stops using the volumes and releases their locks, so that other nodes can use them without this node.
    fn give_up(&mut self, why: &str) {
        let Some((_, group, _)) = &self.machine else { return };
        self.part();
        self.link.stay.fetch_add(1, Ordering::AcqRel);
        // The other nodes resume their volumes on their own once this node is fenced.
        self.owed.clear();
        self.volumes.give_up(why);
        for claim in std::mem::take(&mut *lock(&self.link.claims)).into_values() {
            // If the lockspace is lost, its locks are already gone.
            if let Ok(manager) = self.link.manager() {
                let (lockspace, lock) = claim.lock;
                let _ = manager.unlock(&HeldLockRef { lockspace, lock, value: None });
            }
        }
        *lock(&self.link.relies) = None;
        group.released();
    }

    /// Fails the requests whose deadline has passed, naming the nodes that have not replied.
    fn fail_expired_requests(&mut self) {
        let Some((machine, ..)) = &self.machine else { return };
        let now = Instant::now();
        let late: Vec<u64> =
            self.open.iter().filter(|(_, (_, end))| *end <= now).map(|(number, _)| *number).collect();
        for number in late {
            let missing: Vec<String> = machine.missing(number).iter().map(NodeId::to_string).collect();
            let why = format!(
                "node {} has not answered for {} s: where it is lost, it has to be fenced first (`fence_tool ls`)",
                missing.join(", "),
                PEER_REPLY_TIMEOUT.as_secs()
            );
            if let Some((tell, _)) = self.open.remove(&number) {
                let _ = tell.try_send(Err(why));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unanswered_conversion_never_leaves_a_lock_recorded_as_exclusive() {
        let timeout = || Err(LockManagerError::Failed(ha_locks::LockFailure::NoReply));
        assert_eq!(is_held_after(timeout(), Mode::Cr), Ok(true));
        assert!(is_held_after(timeout(), Mode::Ex).is_err());
    }
}
