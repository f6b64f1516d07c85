//! The cluster thread, which owns and drives the node's state machine.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::time::Duration;
use std::{io, mem};

use base::{Mono, NodeIncarnation};
use ha_api::local::node_addresses::{AddressProblem, NodeAddresses};
use ha_cluster::node::group::GroupEvent;
use ha_cluster::node::{
    ConfChange, ConfRejection, ConfigurationJob, Cx, DrillCheck, FenceRun, Node, NodeConfig, NodeEvent,
    NodeOutput, StatusReporter, Timing,
};
use ha_cluster::quorum::disk::LocalPartition;
use ha_conf::Quorumd;
use reactor::SystemEntropy;
use runtime::task;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use super::conf_files::ConfJobError;
use super::debug_log::{self, DebugLog};
use super::fence_monitor::{CheckKind, FenceMonitor};
use super::group_queues::GroupMemberships;
use super::liveness::{HEARTBEAT_INTERVAL, Liveness};
use super::qdisk::QuorumDiskThread;
use super::quorum_device::{DeviceCall, QuorumDeviceContext, QuorumDeviceHandle};
use super::scsi_program::ClaimedDisks;
use super::setup::Setup;
use super::sockets::{SocketInput, Sockets};
use super::store::StoreWriter;
use super::witness::vote::WitnessThread;
use super::{
    BuiltInFencer, DaemonServices, DiskIds, EventWatcher, FenceAgentError, PeerRestarts, SetupError,
    fence_agents, rejoin,
};

/// The retry interval for host names that do not resolve, and for starting the thread that looks them up.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long the cluster thread sleeps if the inbox is locked. The thread that holds the lock has normal priority, and may need the CPU
/// to release it.
const INBOX_LOCK_BACKOFF: Duration = Duration::from_millis(1);

/// A closure to run on the cluster thread.
type DriverTask = Box<dyn FnOnce(&mut Driver, &mut Cx<'_>) + Send>;

/// The queue of work from other threads.
pub(super) struct Inbox {
    /// `None` once the inbox is closed.
    tasks: Mutex<Option<Vec<DriverTask>>>,
    wake_fd: OwnedFd,
}

impl Inbox {
    pub fn new() -> io::Result<Inbox> {
        let wake_fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Inbox { tasks: Mutex::new(Some(Vec::new())), wake_fd })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Vec<DriverTask>>> {
        base::lock(&self.tasks)
    }

    /// Queues work. If the inbox is closed, the work is dropped, together with any reply channel that it holds.
    pub fn push(&self, work: DriverTask) {
        if let Some(tasks) = &mut *self.lock() {
            tasks.push(work);
            // The write fails only if the counter is full, in which case the thread wakes anyway.
            let _ = rustix::io::write(&self.wake_fd, &1u64.to_ne_bytes());
        }
    }

    pub fn is_closed(&self) -> bool {
        self.lock().is_none()
    }

    /// Takes the queued work. If another thread holds the lock, sleeps briefly and returns nothing; the work that is still queued
    /// then wakes the thread again.
    fn take_all(&self) -> Vec<DriverTask> {
        let mut tasks = match self.tasks.try_lock() {
            Ok(tasks) => tasks,
            Err(TryLockError::Poisoned(tasks)) => tasks.into_inner(),
            Err(TryLockError::WouldBlock) => {
                std::thread::sleep(INBOX_LOCK_BACKOFF);
                return Vec::new();
            }
        };

        // An empty counter is not an error.
        let _ = rustix::io::read(&self.wake_fd, &mut [0; 8]);
        tasks.as_mut().map(mem::take).unwrap_or_default()
    }
}

/// Closes the inbox when dropped, even if the thread panics.
pub(super) struct InboxCloser(pub Arc<Inbox>);

impl Drop for InboxCloser {
    fn drop(&mut self) {
        // Drop the pending work outside the lock.
        let pending = self.0.lock().take();
        drop(pending);
    }
}

/// Connects the node's state machine to sockets, stable storage, fence agents and the quorum device.
pub(super) struct Driver {
    pub node: Node,
    pub report: StatusReporter,
    /// The callers that wait for a fence drill to finish.
    pub drills: Vec<SyncSender<Result<Vec<DrillCheck>, ha_cluster::fence::FenceRefusal>>>,
    /// The callers that wait for all nodes to adopt a new cluster.conf, by ticket.
    pub conf_waiters: BTreeMap<u64, SyncSender<Result<ConfChange, ConfRejection>>>,
    /// The event queues of this node's groups.
    pub groups: GroupMemberships,
    /// The callers that wait for this node to leave the cluster.
    pub pending_leaves: Vec<SyncSender<()>>,
    fence_monitors: [FenceMonitor; 2],
    sockets: Sockets,
    store: StoreWriter,
    conf_jobs: SyncSender<ConfigurationJob>,
    inbox: Arc<Inbox>,
    watcher: EventWatcher,
    agent: BuiltInFencer,
    claimed_disks: Arc<ClaimedDisks>,
    uses_iscsi: Arc<dyn Fn() -> bool + Send + Sync>,
    disk_ids: DiskIds,
    peer_restarts: PeerRestarts,
    /// The epoch of the incarnation that is being announced to the storage servers.
    announced_epoch: rejoin::AnnouncedEpoch,
    pub device_context: QuorumDeviceContext,
    device: Option<Box<dyn QuorumDeviceHandle>>,
    /// The settings that `device` was started with.
    device_settings: Option<Quorumd>,
    /// Whether the previous quorum device is still stopping.
    is_device_stopping: bool,
    /// The problems that the last lookup of the node names found.
    address_problems: Vec<AddressProblem>,
    /// The earliest time to start a thread that retries unresolved names. It is `Mono::NEVER` while such a thread runs.
    next_resolver_start: Mono,
    /// The partition and incarnation that were last reported to the device.
    last_reported: Option<(LocalPartition, NodeIncarnation)>,
    debug_logger: DebugLog,
    has_left: bool,
}

fn with_cx<T>(f: impl FnOnce(&mut Cx<'_>) -> T) -> T {
    let unix = reactor::clock::unix_time().as_secs();
    f(&mut Cx { now: reactor::clock::now(), unix, entropy: &mut SystemEntropy })
}

impl Driver {
    pub fn new(setup: Setup, inbox: Arc<Inbox>, services: DaemonServices) -> Result<Driver, SetupError> {
        let Setup { root, config, sockets, store, files, problems } = setup;
        let reply_inbox = Arc::clone(&inbox);
        let on_persisted = move |number| {
            reply_inbox.push(Box::new(move |driver: &mut Driver, cx: &mut Cx<'_>| {
                driver.node.persisted(cx, number);
            }));
        };

        let store = store.start(on_persisted).map_err(SetupError::Thread)?;
        let reply_inbox = Arc::clone(&inbox);
        let on_configured = move |number, result: Result<_, ConfJobError>| {
            let result = result.map_err(|error| error.to_string());
            reply_inbox.push(Box::new(move |driver: &mut Driver, cx: &mut Cx<'_>| {
                driver.node.configured(cx, number, result);
            }));
        };

        let NodeConfig { me, incarnation, key, .. } = &config;
        let DaemonServices {
            watcher,
            agent,
            registry,
            attached_as,
            node_problem,
            uses_iscsi,
            disk_ids,
            check_proposal,
            peer_restarts,
            predecessor,
        } = services;
        let conf_jobs = files.start(check_proposal, on_configured).map_err(SetupError::Thread)?;
        let liveness = Arc::new(Liveness::new(Timing::of(&config.conf).timers.deadtime, node_problem));

        let device_inbox = Arc::clone(&inbox);
        let queue_device_call = move |call: DeviceCall| {
            device_inbox.push(Box::new(|driver, cx| {
                call((!driver.is_device_stopping).then_some(&mut driver.node), cx);
            }));
        };

        let device_context = QuorumDeviceContext {
            root,
            key: Arc::new(key.clone().into()),
            registry,
            attached_as,
            liveness,
            cluster_thread: Arc::new(queue_device_call),
        };

        tracing::info!(cluster = %config.conf.name, node = %me, incarnation = incarnation.0, "starting the cluster node");
        let mut node = with_cx(|cx| Node::new(cx, config));
        if let Some(announcer) = predecessor {
            node.succeed(announcer);
        }

        let drills = Vec::new();
        let pending_leaves = Vec::new();
        let conf_waiters = BTreeMap::new();
        let sockets = Sockets::new(sockets);

        let report = StatusReporter::default();
        Ok(Driver {
            node,
            report,
            drills,
            conf_waiters,
            claimed_disks: Arc::default(),
            groups: GroupMemberships::default(),
            pending_leaves,
            fence_monitors: [CheckKind::Frequent, CheckKind::External].map(FenceMonitor::new),
            sockets,
            store,
            conf_jobs,
            inbox,
            watcher,
            agent,
            uses_iscsi,
            disk_ids,
            peer_restarts,
            announced_epoch: rejoin::AnnouncedEpoch::default(),
            device_context,
            device: None,
            device_settings: None,
            is_device_stopping: false,
            address_problems: problems,
            next_resolver_start: Mono::ZERO,
            last_reported: None,
            debug_logger: DebugLog::default(),
            has_left: false,
        })
    }

    pub fn run(mut self) {
        while !self.has_left {
            self.device_context.liveness.record_progress();
            self.sockets.update_peers(self.node.me(), self.node.network().addresses());
            self.retry_unresolved_names();
            with_cx(|cx| self.execute_output(cx));

            if self.has_left {
                break;
            }

            if let Err(e) = self.sleep() {
                tracing::error!(error = %e, "the cluster thread is exiting because poll failed");
                return;
            }

            with_cx(|cx| self.handle_wakeup(cx));
        }

        self.device_context.liveness.finish();
        rejoin::stop_announcing(&self.announced_epoch);

        if let Some(device) = self.device.take() {
            device.stop();
        }

        tracing::info!("this node has left the cluster");
    }

    /// Sleeps until there is input or the node's next deadline.
    fn sleep(&self) -> io::Result<()> {
        let remaining = self.node.next_deadline().since(reactor::clock::now()).min(HEARTBEAT_INTERVAL);
        let timeout = Timespec {
            tv_sec: remaining.as_secs().try_into().unwrap_or(i64::MAX),
            tv_nsec: remaining.subsec_nanos().into(),
        };

        let wake = PollFd::from_borrowed_fd(self.inbox.wake_fd.as_fd(), PollFlags::IN);
        let mut poll_fds: Vec<PollFd<'_>> = self.sockets.poll_fds().chain([wake]).collect();
        match poll(&mut poll_fds, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    fn handle_wakeup(&mut self, cx: &mut Cx<'_>) {
        let node = &mut self.node;
        self.sockets.receive(|path, from, input| match input {
            SocketInput::Datagram(bytes) => node.handle_datagram(cx, path, from, bytes),
            SocketInput::Refusal => node.port_unreachable(cx, path, from),
        });

        let tasks = self.inbox.take_all();

        // Give the node its disk IDs before the tasks run, because a task may report the result of registering with those disks.
        if let Some(disks) = (self.disk_ids)() {
            self.node.set_disks(cx, disks);
        }

        for work in tasks {
            work(self, cx);
        }

        if self.node.next_deadline() <= cx.now {
            self.node.tick(cx);
        }

        self.debug_logger.log_links(cx.now, &self.node);

        for (index, monitor) in self.fence_monitors.iter_mut().enumerate() {
            let inbox = Arc::clone(&self.inbox);
            monitor.poll(cx.now, &self.device_context.root, &self.node, &self.agent, move |check| {
                inbox.push(Box::new(move |driver, cx| {
                    driver.fence_monitors[index].finish_check(cx.now, check);
                }));
            });
        }
    }

    /// Executes the state machine's pending outputs.
    fn execute_output(&mut self, cx: &mut Cx<'_>) {
        self.peer_restarts.update(&self.node);

        while let Some(output) = self.node.poll_output() {
            self.report.record_output(self.node.me(), cx.unix, &output);
            debug_log::log_output(&output);

            match output {
                NodeOutput::Persist { number, stored } => self.store.enqueue(number, stored),
                NodeOutput::Mark(record) => self.store.enqueue_startup_record(record),
                NodeOutput::StoreRecord { number, memory } => {
                    if let Some(device) = &self.device {
                        device.store_record(number, memory);
                    }
                }
                NodeOutput::Run(run) => self.start_fence_agent(run),
                NodeOutput::Configure(job) => {
                    let number = job.number;
                    if self.conf_jobs.try_send(job).is_err() {
                        self.node.configured(
                            cx,
                            number,
                            Err("too many configuration writes are queued".into()),
                        );
                    }
                }
                NodeOutput::ProposalResult { ticket, result } => self.send_conf_result(ticket, result),
                NodeOutput::Event(event) => self.handle_event(cx, event),
                NodeOutput::Log(line) => tracing::info!("{line}"),
                NodeOutput::FenceLog(line) => tracing::info!("fenced: {line}"),
            }
        }

        // Handling an output may have given the node more input.
        self.peer_restarts.update(&self.node);
        while let Some(datagram) = self.node.poll_datagram(cx) {
            self.sockets.send(datagram.path, datagram.to, &datagram.bytes);
        }

        self.update_quorum_device(cx);
        self.groups.set_cluster_version(self.node.cluster_version());
        self.groups.renew(self.node.lease_expiry());
    }

    /// See [`QuorumDeviceHandle::hand_over_master`].
    pub fn hand_over_master(&self, done: SyncSender<()>) {
        if let Some(device) = &self.device {
            device.hand_over_master(done);
        }
    }

    /// Replaces the quorum device if its configuration has changed, and reports this node's partition to it.
    fn update_quorum_device(&mut self, cx: &mut Cx<'_>) {
        if self.node.conf().quorumd != self.device_settings {
            if let Some(device) = self.device.take() {
                self.node.set_device(cx, None);
                self.stop_device(device);
            }

            if self.is_device_stopping {
                return;
            }

            self.device_settings = self.node.conf().quorumd.clone();
            self.device = self.device_settings.as_ref().map(|settings| self.start_device(settings));
            self.last_reported = None;
        }

        let Some(device) = &self.device else { return };
        let current = (self.node.local_partition(), self.node.incarnation());
        if self.last_reported.as_ref() != Some(&current) {
            device.set_partition(current.0.clone(), current.1.clone());
            self.last_reported = Some(current);
        }
    }

    fn start_device(&self, settings: &Quorumd) -> Box<dyn QuorumDeviceHandle> {
        let (node, context) = (&self.node, &self.device_context);
        match &settings.witness {
            Some(server) => {
                Box::new(WitnessThread::start(server, &settings.witness_alternatives, node, context))
            }
            None => Box::new(QuorumDiskThread::start(settings, node, context)),
        }
    }

    /// Stops a device in the background, because that may take a while. The next device starts afterwards.
    fn stop_device(&mut self, device: Box<dyn QuorumDeviceHandle>) {
        let inbox = Arc::clone(&self.inbox);
        let body = move || {
            device.stop();
            inbox.push(Box::new(|driver, _| driver.is_device_stopping = false));
        };

        // If the thread cannot start, the old device may keep running. The flag then stays set, so that its renewals are ignored.
        self.is_device_stopping = true;
        if let Err(error) = task::detach("qdevice-stop", body) {
            tracing::error!(%error, "cannot stop the quorum device; this node counts no quorum device until plinthd is restarted");
        }

        // Trigger the next loop iteration immediately, to handle the outputs that the loss of the device has caused.
        self.inbox.push(Box::new(|_, _| {}));
    }

    /// Retries the lookup of names that did not resolve.
    fn retry_unresolved_names(&mut self) {
        let has_unresolved_names =
            !self.address_problems.is_empty() || self.node.network().addresses().values().any(Vec::is_empty);
        if !has_unresolved_names || reactor::clock::now() < self.next_resolver_start {
            return;
        }

        self.next_resolver_start = Mono::NEVER;
        let conf = self.node.conf().clone();
        let me = self.node.me();
        let inbox = Arc::clone(&self.inbox);

        let body = move || {
            std::thread::sleep(RESOLVE_RETRY_INTERVAL);
            let found = NodeAddresses::find(&conf, Some(me));
            inbox.push(Box::new(move |driver, cx| {
                driver.next_resolver_start = Mono::ZERO;
                if driver.node.conf().version == conf.version {
                    driver.address_problems = found.problems;
                    driver.node.update_addresses(cx, found.addresses);
                }
            }));
        };

        if let Err(e) = task::detach("cluster-names", body) {
            tracing::error!(error = %e, "cannot start a thread to retry unresolved node names");
            self.next_resolver_start = reactor::clock::now() + RESOLVE_RETRY_INTERVAL;
        }
    }

    /// Updates the quorum device's status and the list of problems in `report`, before a caller reads them.
    pub fn refresh_report(&mut self) {
        self.report.device = self.device.as_ref().map(|device| device.status());
        let store_problem = self
            .store
            .last_error()
            .map(|error| format!("{error}; this node cannot agree to a new view until the write succeeds"));

        let absent = self.device.iter().flat_map(|device| device.absent_members());
        let absent = absent.filter_map(|id| self.node.conf().node(id)).map(|node| {
            let name = &node.name;
            format!("{name} is not writing to the quorum disk and cannot use its votes; run `plinth cluster status` on {name}")
        });

        let mut problems: Vec<String> =
            store_problem.into_iter().chain(absent).chain(self.node.problems()).collect();
        problems.extend(self.address_problems.iter().map(ToString::to_string));
        problems.extend(self.fence_monitors.iter().flat_map(FenceMonitor::problems).cloned());
        self.report.problems = problems;
    }

    fn send_conf_result(&mut self, ticket: u64, result: Result<ConfChange, ConfRejection>) {
        if let Some(waiter) = self.conf_waiters.remove(&ticket) {
            // The caller may have timed out.
            let _ = waiter.send(result);
        }
    }

    fn handle_event(&mut self, cx: &mut Cx<'_>, event: NodeEvent) {
        (self.watcher)(&mut self.node, cx, &event);
        match event {
            NodeEvent::Fenced { node, incarnation, .. } => {
                if let Some(device) =
                    self.device.as_ref().filter(|_| self.node.has_incarnation_ended(node, incarnation))
                {
                    device.fenced(node, incarnation);
                }
            }
            NodeEvent::DrillFinished(checks) => {
                for drill in self.drills.drain(..) {
                    // The caller may have timed out.
                    let _ = drill.send(Ok(checks.clone()));
                }
            }
            NodeEvent::Unfenced { node, .. } if node == self.node.me() => {
                rejoin::announce(&self.node, &self.agent, &self.announced_epoch);
            }
            NodeEvent::Left => self.has_left = true,
            NodeEvent::Group { group, event: group_event } => {
                // A reader that sees a new member must also see that member's release.
                if matches!(group_event, GroupEvent::Members(_)) {
                    self.groups.set_cluster_version(self.node.cluster_version());
                }

                self.groups.deliver(&group, group_event);
            }
            _ => {}
        }
    }

    /// Runs a fence agent on its own thread.
    fn start_fence_agent(&mut self, mut run: FenceRun) {
        let conf = self.node.conf();
        crate::cluster::witness::add_witness_addresses(&mut run, conf);

        let name = conf.node(run.node).map_or_else(|| run.node.to_string(), |n| n.name.clone());
        let declared = conf.node(run.node).and_then(|node| conf.declared_kind(node, &run.device));
        let claimed = Arc::clone(&self.claimed_disks);
        let id = run.id;
        let by = run.by.clone();
        let inbox = Arc::clone(&self.inbox);

        let uses_iscsi = Arc::clone(&self.uses_iscsi);
        let report_result = move |result: Result<(), FenceAgentError>| {
            let is_unused_storage = matches!(result, Err(FenceAgentError::Unreachable(_))) && !uses_iscsi();
            inbox.push(Box::new(move |driver: &mut Driver, cx: &mut Cx<'_>| {
                tracing::debug!(request = id, succeeded = result.is_ok(), "fenced: request finished");
                let is_refused = matches!(result, Err(FenceAgentError::Refused(_)));

                match result.map_err(|error| error.to_string()) {
                    Err(error) if is_unused_storage => driver.node.unused_storage_unreachable(cx, id, error),
                    result => driver.node.device_done(cx, id, result),
                }

                // The node may have rejoined since it made the request.
                if is_refused && driver.node.incarnation().is_covered_by(&by) {
                    driver.node.refused(cx);
                }
            }));
        };

        let report_spawn_failure = report_result.clone();
        let built_in = Arc::clone(&self.agent);
        let root = self.device_context.root.clone();

        let body = move || {
            let agent = |run: &FenceRun| {
                built_in(run, &name).unwrap_or_else(|| {
                    fence_agents::run(run, &name, declared, &claimed).map_err(FenceAgentError::failed)
                })
            };
            report_result(crate::cluster::shared_disks::with_current_names(&root, &run, agent));
        };

        if let Err(e) = task::detach("fence-agent", body) {
            report_spawn_failure(Err(FenceAgentError::Failed(format!(
                "cannot start a thread for the fence agent: {e}"
            ))));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::time::Instant;

    use base::{NodeId, Root};
    use ha_conf::qdisk::{Header, Layout, StatusBlock};
    use testkit::ports::reserve_port;
    use testkit::wait::wait_for;

    use super::*;
    use crate::cluster::setup::NodeSettings;
    use crate::cluster::{CONF_PATH, KEY_PATH, NODE_NAME_PATH};

    /// Creates the driver of the first of two nodes, with a quorum disk in `dir`.
    fn driver_with_quorum_disk(dir: &Path) -> Driver {
        let disk = dir.join("disk");
        let layout = Layout::new(512).unwrap();
        let file = File::create(&disk).unwrap();
        file.set_len(1 << 20).unwrap();

        let header = Header { label: "votes".into(), host: "web1".into(), created_s: 7, sector: Some(512) };
        file.write_all_at(&header.encode(layout), layout.header()).unwrap();

        for node in (1..=16).map(NodeId) {
            file.write_all_at(&StatusBlock::unused(node, 7).encode(layout), layout.slot(node).unwrap())
                .unwrap();
        }

        let conf = format!(
            "<cluster name='c' config_version='1'><cman port='{}'/><totem token='500'/>\
             <quorumd device='{}' votes='1' interval='1' tko='3'/><clusternodes>\
             <clusternode name='127.0.0.1' nodeid='1'/><clusternode name='127.0.0.2' nodeid='2'/></clusternodes></cluster>",
            reserve_port(),
            disk.display()
        );

        let root = Root::new(dir.join("n1"));
        std::fs::create_dir_all(root.join("/etc/cluster")).unwrap();
        std::fs::write(root.join(CONF_PATH), conf).unwrap();
        std::fs::write(root.join(KEY_PATH), [9; 32]).unwrap();
        std::fs::write(root.join(NODE_NAME_PATH), "127.0.0.1\n").unwrap();

        let mut settings = NodeSettings::read(&root).unwrap();
        settings.begin_incarnation().unwrap();

        let inbox = Arc::new(Inbox::new().unwrap());
        Driver::new(settings.complete().unwrap(), inbox, DaemonServices::default()).unwrap()
    }

    #[test]
    fn queued_renewal_does_not_restore_votes_of_replaced_quorum_disk() {
        let dir = tempfile::tempdir().unwrap();
        let mut driver = driver_with_quorum_disk(dir.path());
        let deadline = Instant::now() + Duration::from_secs(60);

        while driver.node.quorum().total < 2 {
            assert!(Instant::now() < deadline, "the node did not get the disk's vote");
            with_cx(|cx| driver.execute_output(cx));
            driver.sleep().unwrap();
            with_cx(|cx| driver.handle_wakeup(cx));
        }

        wait_for("queued renewals", || driver.inbox.lock().as_ref().is_some_and(|tasks| tasks.len() >= 3));

        // This makes the driver treat `<quorumd>` as changed.
        driver.device_settings = None;
        let tasks = driver.inbox.lock().as_mut().map(mem::take).unwrap();
        with_cx(|cx| {
            driver.update_quorum_device(cx);
            for work in tasks {
                work(&mut driver, cx);
            }

            while driver.node.poll_output().is_some() {}

            // If a renewal has restored the lease, it expires now.
            cx.now = cx.now + Duration::from_secs(10);
            driver.node.set_device(cx, None);
        });

        let has_expired = std::iter::from_fn(|| driver.node.poll_output())
            .any(|output| matches!(output, NodeOutput::Log(line) if line.contains("lost contact with quorum device")));
        assert!(!has_expired, "the node held the disk again after it had withdrawn the votes");
    }
}
