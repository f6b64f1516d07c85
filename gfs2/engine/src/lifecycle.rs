//! The life cycle of one mount, controlled from any thread.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use block::BlockDevice;
use gfs2_api::{DeviceNumber, MountRequest};
use gfs2_core::fs::FileSystem;
use gfs2_core::node::{Atime, FileId, Node, NodeError, NodeEvent, NodeOptions};
use gfs2_formats::ondisk::text;
use ha_engine::cluster::PeerRestarts;
use linux::fuse;
use reactor::{HandlerRef, ReactorThread};
use runtime::{health, task};

use crate::claim::{Claim, LossHandler};
use crate::convert::AttrConverter;
use crate::device::BlockingDisk;
use crate::dispatch::{Dispatcher, FuseAdapter};
use crate::dlm_locks::MASTER_IGNORED_DIGITS;
use crate::helper_client::Invalidator;
use crate::host::{Inbox, KernelHandles, NodeMessage, ReactorHost};
use crate::host_sync::{HostSync, SyncTarget};
use crate::keeper::Keeper;
use crate::lockspace::{Lockspace, LockspaceUser};
use crate::mount_error::{MountSetupError, NodeCallError};
use crate::node_runner::NodeRunner;
use crate::probes::{self, DeviceCheck, MountProbes};
use crate::sync_sentinel::{SyncSentinel, UNDETECTED_SYNC_EFFECTS};

/// The timeout for work on the mount's thread that needs no disk I/O.
const REACTOR_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between progress reports to a waiting caller.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a status request waits for the number of free blocks, which needs a glock.
const STATFS_TIMEOUT: Duration = Duration::from_millis(50);
/// The interval between two scans of all glocks, counted in health checks.
const GLOCK_SCAN_PERIOD: u64 = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum MountPhase {
    #[default]
    Mounting,
    Mounted,
    Unmounting,
    /// Closed, with the error from closing, if any.
    Closed(Option<NodeCallError>),
}

#[derive(Default)]
pub struct LifecycleState {
    pub phase: MountPhase,
    pub number: Option<DeviceNumber>,
    /// Counts freezes and their confirmations.
    pub freezes: u64,
    /// Set by a remount.
    pub access_times: Option<gfs2_api::AccessTimes>,
    /// Whether a restart has paused the mount.
    pub is_paused: bool,
    /// The previous daemon's helper, which must notice if this daemon exits.
    pub keeper: Option<Arc<Keeper>>,
    fuse: Option<(Arc<OwnedFd>, HandlerRef<fuse::FuseServer>)>,
    /// The device, and what keeps other programs from using it.
    device: Option<(Arc<dyn BlockDevice>, Box<dyn Send>)>,
    claim: Option<Claim>,
    lockspace_user: Option<LockspaceUser>,
    host_sync: Option<Arc<HostSync>>,
    /// The last known number of free blocks, and the request for a newer one.
    free_blocks: (Option<u64>, Option<Receiver<Option<u64>>>),
}

impl LifecycleState {
    /// Whether the mount must stop writing if this node leaves the cluster. This can be true even for a mount without glocks.
    pub fn has_mandatory_claim(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.is_mandatory)
    }
}

pub struct MountHandle {
    /// The mount options, with the effective lock protocol and lock table.
    pub options: MountRequest,
    /// The lock manager and the mount's lockspace.
    pub lockspace: Option<Lockspace>,
    /// The device's current name. `options` has the name under which it was mounted.
    pub device_name: Mutex<String>,
    runner: HandlerRef<NodeRunner>,
    state: Mutex<LifecycleState>,
    closed: Condvar,
}

pub fn quotas(quotas: gfs2_api::QuotaOption) -> gfs2_core::node::QuotaMode {
    match quotas {
        gfs2_api::QuotaOption::Off => gfs2_core::node::QuotaMode::Off,
        gfs2_api::QuotaOption::Account => gfs2_core::node::QuotaMode::Account,
        gfs2_api::QuotaOption::On => gfs2_core::node::QuotaMode::On,
    }
}

pub fn atime(noatime: bool, strictatime: bool) -> Atime {
    match (noatime, strictatime) {
        (true, _) => Atime::Never,
        (_, true) => Atime::Always,
        _ => Atime::Relative,
    }
}

fn settings(options: &MountRequest, node: Option<base::NodeId>) -> NodeOptions {
    // This pattern has no `..`, so that a new option does not compile until it is handled here. The first five options have already
    // been used to select the device and the locking mode.
    let MountRequest {
        device: _,
        path: _,
        lockproto: _,
        locktable: _,
        localflocks: _,
        localdirflocks: _,
        // The kernel applies the SELinux labels.
        selinux: _,
        // Checked before the mount starts.
        pid_namespace: _,
        jid,
        ro,
        spectator,
        acl,
        suiddir,
        sync,
        dirsync,
        discard,
        pagecache,
        noatime,
        strictatime,
        nodiratime,
        quota,
        commit,
        statfs_quantum,
        quota_quantum,
        cache_mb,
    } = *options;

    let defaults = NodeOptions::default();
    let seconds = |configured: Option<u32>, default| {
        configured.map_or(default, |configured| Duration::from_secs(configured.into()))
    };

    NodeOptions {
        node,
        jid,
        is_read_only: ro || spectator,
        is_spectator: spectator,
        has_acls: acl,
        is_suiddir: suiddir,
        is_dirsync: dirsync || sync,
        is_sync: sync,
        discards: discard,
        uses_page_cache: pagecache,
        quotas: quotas(quota),
        atime: atime(noatime, strictatime),
        skips_directory_atime: nodiratime,
        commit: seconds(commit.filter(|seconds| *seconds > 0), defaults.commit),
        statfs_quantum: seconds(statfs_quantum, defaults.statfs_quantum),
        quota_quantum: seconds(quota_quantum, defaults.quota_quantum),
        cached_bytes: cache_mb.map_or(defaults.cached_bytes, |mib| (mib as usize) << 20),
        glocks: cache_mb
            .map_or(defaults.glocks, |mib| defaults.glocks * mib as usize / (defaults.cached_bytes >> 20)),
    }
}

/// Starts `work` as a task of the node, and sends its result to `sender`.
fn start_task<T: Send + 'static>(
    runner: &NodeRunner,
    work: impl AsyncFnOnce(&Node) -> T + Send + 'static,
    sender: SyncSender<T>,
) {
    let node = Rc::clone(&runner.node);
    // The caller may have stopped waiting.
    runner.node.spawn(async move { _ = sender.try_send(work(&node).await) });
}

impl MountHandle {
    /// Starts the mount's thread and joins its lockspace.
    pub fn start(
        options: MountRequest,
        (device, lock): (Arc<dyn BlockDevice>, Box<dyn Send>),
        (lockspace, lockspace_user): (Option<Lockspace>, Option<LockspaceUser>),
        (claim, is_same_device): (Claim, DeviceCheck),
        peer_restarts: PeerRestarts,
    ) -> Result<Arc<MountHandle>, MountSetupError> {
        let mut disk = BlockingDisk::open(Arc::clone(&device), || None)?;
        let system = FileSystem::find(&mut disk)?;
        let sector = device.geometry().logical_block_bytes;
        let block_bytes = system.superblock.block_bytes;
        if sector > block_bytes {
            return Err(MountSetupError::SectorSize { block_bytes, sector_bytes: sector });
        }

        let reactor_thread = ReactorThread::start("gfs2").map_err(MountSetupError::Thread)?;
        let inbox = Inbox::new(reactor_thread.clone());
        let channel_device = Arc::clone(&device);

        let open = |Lockspace { locks, name }: &Lockspace| {
            let inbox = inbox.clone();
            locks
                .open(name, MASTER_IGNORED_DIGITS, move |events, _| inbox.push_lock_events(events))
                .map_err(|e| MountSetupError::Lockspace(name.clone(), e))
        };

        let session = lockspace.as_ref().map(open).transpose().inspect_err(|_| reactor_thread.stop())?;
        let mut settings = settings(&options, lockspace.as_ref().map(|lockspace| lockspace.locks.me()));
        let can_discard = device.features().discard;
        let table = options.locktable.as_deref().filter(|table| !table.is_empty());
        let name = format!("GFS2: fsid={}", table.unwrap_or(&options.device));

        if settings.discards && !can_discard {
            tracing::warn!("{name}: ignoring the discard option because the device does not support discard");
            settings.discards = false;
        }

        let has_cluster_locks = session.is_some() && !options.localflocks;
        let has_directory_locks = has_cluster_locks && !options.localdirflocks;
        let probes = MountProbes::new(&options);
        let disk_probe = probes.disk.clone();
        let device_name = options.device.clone();

        let runner = reactor_thread.install(REACTOR_CALL_TIMEOUT, move |context, _| {
            let attr_converter = AttrConverter { root: FileId::of(system.superblock.root), block_bytes };
            let channel = channel_device.open(&context.ring().channel_context()).map_err(io::Error::other)?;
            let channel: Rc<dyn block::Channel> = Rc::new(health::ProbedChannel(channel, disk_probe));
            let host = Rc::new(ReactorHost::new(
                name,
                device_name,
                channel_device,
                attr_converter,
                inbox,
                session,
                peer_restarts,
            ));
            let node =
                Node::new(host.clone(), (channel, context.ring().pool().clone(), sector), system, settings);

            let (handles, latencies, current_request, waiting, offer, parking) = Default::default();
            let dispatcher = Rc::new(Dispatcher {
                node: Rc::clone(&node),
                host: Rc::clone(&host),
                sentinel: Rc::new(SyncSentinel::new(Rc::clone(&node), Rc::clone(&host))),
                attr_converter,
                has_cluster_locks,
                has_directory_locks,
                can_discard,
                handles,
                latencies,
                current_request,
                waiting,
                offer,
                parking,
            });

            Ok(NodeRunner { node, host, dispatcher })
        });

        let runner = runner.inspect_err(|_| reactor_thread.stop())?;
        let state = Mutex::new(LifecycleState {
            device: Some((device, lock)),
            lockspace_user,
            ..LifecycleState::default()
        });

        let device_name = Mutex::new(options.device.clone());
        let mount =
            Arc::new(MountHandle { options, lockspace, device_name, runner, state, closed: Condvar::new() });
        if let Err(e) = mount.supervise(claim, probes, is_same_device) {
            mount.close();
            mount.wait_until_closed(REACTOR_CALL_TIMEOUT);
            return Err(e.into());
        }

        Ok(mount)
    }

    /// Makes the mount withdraw if its claim is lost, releases the claim after a withdraw, and starts the health checks.
    fn supervise(
        self: &Arc<Self>,
        claim: Claim,
        probes: MountProbes,
        is_same_device: DeviceCheck,
    ) -> io::Result<()> {
        let weak = Arc::downgrade(self);
        let on_loss: LossHandler = Arc::new(move || {
            let withdraw = async |node: &Node| {
                node.withdraw("this node was evicted from its cluster, so other nodes may use the device");
                node.wait_until_left().await;
            };
            // If the mount's thread has exited, it cannot write either.
            let _ = weak.upgrade().map(|mount| mount.spawn_unbounded(withdraw).recv());
        });

        // A mount with glocks needs no handler, because its own lock manager session reports the loss.
        if self.lockspace.is_none() {
            claim.on_loss(&on_loss).map_err(io::Error::other)?;
        }

        self.state().claim = Some(claim);

        // Release the claim after a withdraw. The mount may no longer be able to reply to challenges, which would keep all other
        // nodes from mounting.
        let this = Arc::clone(self);
        let left = self.spawn_unbounded(async |node| node.wait_until_left().await);
        task::detach("gfs2-release", move || {
            let has_left = left.recv().is_ok();
            let mut state = this.state();
            let claim = (has_left && state.phase == MountPhase::Mounted).then(|| state.claim.take());
            drop(state);
            drop(claim);
        })?;

        let this = Arc::clone(self);
        let body = move || {
            for round in (0..).take_while(|_| this.wait_until_closed(PROGRESS_INTERVAL).is_none()) {
                this.check_health(&probes, &is_same_device, round % GLOCK_SCAN_PERIOD == 0);
            }
        };

        task::detach("gfs2-health", body)
    }

    fn check_health(&self, probes: &MountProbes, is_same_device: &DeviceCheck, scans_glocks: bool) {
        if self.state().phase != MountPhase::Mounted {
            probes.mount.set_failure(None);
            return probes.glocks.set_oldest(None);
        }

        let check = async move |node: &Node| {
            (node.withdrawn(), scans_glocks.then(|| node.glocks.longest_glock_wait()))
        };
        let pending_request = probes.mount.track_request();

        let Ok((withdrawn, longest_wait)) = self.spawn(check).recv() else {
            let is_mounted = self.state().phase == MountPhase::Mounted;
            let failure =
                is_mounted.then(|| probes::withdrawn(&self.options, "the mount's thread has exited"));
            return probes.mount.set_failure(failure);
        };

        drop(pending_request);
        if let Some(wait) = longest_wait {
            probes.glocks.set_oldest(wait.and_then(|wait| Instant::now().checked_sub(wait)));
        }

        let withdrawn = withdrawn.map(|reason| probes::withdrawn(&self.options, &reason));
        probes.mount.set_failure(
            withdrawn.or_else(|| (!is_same_device()).then(|| probes::device_replaced_message(&self.options))),
        );
    }

    /// Makes the kernel write back the dirty pages of shared mappings. Returns false if that does not finish within `limit`.
    pub fn write_back_mappings(&self, limit: Duration) -> bool {
        let write_back = async |node: &Node| {
            node.admin.thaw();
            node.cache.write_back_mappings().await
        };
        self.state().phase != MountPhase::Mounted || self.spawn(write_back).recv_timeout(limit).is_ok()
    }

    fn free_blocks(&self) -> Option<u64> {
        let mut state = self.state();
        if state.phase != MountPhase::Mounted {
            return None;
        }

        let pending = state.free_blocks.1.take();
        drop(state);

        let request = pending.unwrap_or_else(|| {
            self.spawn(async |node| node.statfs().await.ok().map(|totals| totals.free.max(0) as u64))
        });
        let result = request.recv_timeout(STATFS_TIMEOUT);
        let cached = &mut self.state().free_blocks;

        match result {
            Ok(free) => cached.0 = free,
            Err(RecvTimeoutError::Timeout) => cached.1 = Some(request),
            Err(RecvTimeoutError::Disconnected) => {}
        }
        cached.0
    }

    pub fn state(&self) -> MutexGuard<'_, LifecycleState> {
        base::lock(&self.state)
    }

    /// Whether the device currently has one of these names.
    pub fn is_on(&self, names: &[String]) -> bool {
        names.contains(&base::lock(&self.device_name))
    }

    pub fn device(&self) -> Option<Arc<dyn BlockDevice>> {
        self.state().device.as_ref().map(|(device, _)| Arc::clone(device))
    }

    /// Runs `work` as a task of the node. Returns the channel that receives the result.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Node) -> T + Send + 'static,
    ) -> Receiver<T> {
        let (sender, receiver) = sync_channel(1);
        // If the mount's thread has exited or its mailbox is full, the sender is dropped, which the receiver sees.
        let _ = self.runner.post(move |runner| start_task(runner, work, sender));
        receiver
    }

    /// Like `spawn`, but queues `work` even if the mailbox is full, so a closed channel means that the node has stopped.
    pub fn spawn_unbounded<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Node) -> T + Send + 'static,
    ) -> Receiver<T> {
        let (sender, receiver) = sync_channel(1);
        self.runner.post_unbounded(move |runner| start_task(runner, work, sender));
        receiver
    }

    /// Like `spawn_unbounded`, for work on the mount's requests or its sentinel.
    pub fn spawn_on_dispatcher<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Dispatcher) -> T + Send + 'static,
    ) -> Receiver<T> {
        let (sender, receiver) = sync_channel(1);
        self.runner.post_unbounded(move |runner| {
            let dispatcher = Rc::clone(&runner.dispatcher);

            // The caller may have stopped waiting.
            runner.node.spawn(async move { _ = sender.try_send(work(&dispatcher).await) });
        });
        receiver
    }

    /// Closes the sentinel, which may be all that keeps an unmounted file system open. Calls `report_progress` periodically while it
    /// waits, and stops waiting if that returns false.
    pub fn release_sentinel(&self, mut report_progress: impl FnMut() -> bool) {
        let released = self.spawn_on_dispatcher(async |dispatcher| dispatcher.sentinel.release().await);
        while released.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) && report_progress()
        {
        }
    }

    /// Like `spawn`, but waits for the result. Calls `report_progress` periodically while it waits.
    pub fn run<T: Send + 'static>(
        &self,
        report_progress: &mut dyn FnMut(),
        work: impl AsyncFnOnce(&Node) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeCallError> {
        let receiver = self.spawn(work);
        loop {
            match receiver.recv_timeout(PROGRESS_INTERVAL) {
                Ok(done) => return Ok(done?),
                Err(RecvTimeoutError::Timeout) => report_progress(),
                Err(RecvTimeoutError::Disconnected) => return Err(NodeCallError::Unmounted),
            }
        }
    }

    /// Runs `inspect` on the node's thread, and returns its result.
    pub fn with_node<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Result<T, NodeCallError> {
        self.with_dispatcher(move |dispatcher| inspect(&dispatcher.node))
    }

    /// Like `with_node`, for the state of the mount's requests.
    pub fn with_dispatcher<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&Rc<Dispatcher>) -> T + Send + 'static,
    ) -> Result<T, NodeCallError> {
        self.runner
            .call(REACTOR_CALL_TIMEOUT, move |runner| inspect(&runner.dispatcher))
            .map_err(NodeCallError::Reactor)
    }

    /// The mount options after all remounts, except for those about access times.
    pub fn current_options(&self) -> Result<MountRequest, NodeCallError> {
        let current = self.with_dispatcher(|dispatcher| node_status(&dispatcher.node, dispatcher).options)?;
        Ok(MountRequest { quota: current.quota, ro: self.options.ro && current.ro, ..self.options.clone() })
    }

    /// Serves FUSE requests until the kernel ends the connection. `prepare` runs on the mount's thread before the first request.
    pub fn serve(
        self: &Arc<Self>,
        fuse: OwnedFd,
        number: DeviceNumber,
        prepare: impl FnOnce(&Dispatcher) + Send + 'static,
    ) -> io::Result<()> {
        let fuse = Arc::new(fuse);
        let this = Arc::clone(self);
        let inbox = self
            .runner
            .call(REACTOR_CALL_TIMEOUT, |runner| runner.host.inbox.clone())
            .map_err(io::Error::other)?;

        let on_reply = move |event: Option<NodeEvent>| {
            let helper_exited = || {
                NodeMessage::Withdraw("the helper process that invalidates cached pages has exited".into())
            };
            inbox.push([event.map_or_else(helper_exited, NodeMessage::Event)]);
        };

        let (invalidator, guards) = Invalidator::start(&fuse, number, &self.options.selinux, on_reply)?;
        let server = self
            .runner
            .reactor()
            .install(REACTOR_CALL_TIMEOUT, |context, tokens| Ok(fuse::FuseServer::new(context, tokens)))?;

        let host_sync = HostSync::register(Arc::<Self>::downgrade(self)).inspect_err(|e| {
            tracing::warn!(path = %self.options.path, "GFS2: cannot watch for sync: {e}; {UNDETECTED_SYNC_EFFECTS}");
        });
        let receives_sync = host_sync.is_ok();

        let mut state = self.state();
        state.host_sync = host_sync.ok().flatten();
        state.phase = MountPhase::Mounted;
        state.number = Some(number);
        state.fuse = Some((Arc::clone(&fuse), server.clone()));
        drop(state);

        let add = move |runner: &mut NodeRunner| {
            runner.host.kernel.replace(Some(KernelHandles { fuse: Arc::clone(&fuse), invalidator, guards }));
            runner.dispatcher.sentinel.receives_sync.set(receives_sync);
            prepare(&runner.dispatcher);
            PENDING_ADAPTER
                .set(Some(FuseAdapter(Rc::clone(&runner.dispatcher), Some(Box::new(move || this.close())))));

            server.post(move |server| {
                if let Some(adapter) = PENDING_ADAPTER.take() {
                    let Ok(()) = server.add::<std::convert::Infallible>(Arc::clone(&fuse), false, |_, _| {
                        Ok(Rc::new(adapter))
                    });
                    server.unpark(&fuse);
                }
            })
        };

        let is_added = self.runner.call(REACTOR_CALL_TIMEOUT, add).map_err(io::Error::other)?;
        if is_added { Ok(()) } else { Err(io::Error::other("the mount's thread is not responding")) }
    }

    /// Ends a pause, and serves the requests that have been parked.
    pub fn unpause(&self) {
        let mut state = self.state();
        if let (true, Some((fuse, server))) = (std::mem::take(&mut state.is_paused), state.fuse.clone()) {
            server.post_unbounded(move |server| server.unpark(&fuse));
        }
    }

    /// Stops reading requests without closing the file system. [`MountHandle::release`] must follow.
    pub fn stop_serving(&self) -> Result<(), NodeCallError> {
        let mut state = self.state();
        let (fuse, server) = state.fuse.take().ok_or(NodeCallError::Unmounted)?;
        state.phase = MountPhase::Unmounting;
        drop(state);

        server.call(REACTOR_CALL_TIMEOUT, move |server| server.retire(&fuse)).map_err(NodeCallError::Reactor)
    }

    /// Closes the file system on a separate thread. Remaining users of the mount get errors from now on.
    pub fn close(self: &Arc<Self>) {
        let mut state = self.state();
        if matches!(state.phase, MountPhase::Unmounting | MountPhase::Closed(_)) {
            return;
        }

        state.phase = MountPhase::Unmounting;
        let fuse = state.fuse.take();
        let this = Arc::clone(self);
        drop(state);

        if let Err(e) = task::detach("gfs2-unmount", move || this.tear_down(fuse)) {
            tracing::error!(device = %self.options.device, error = %e, "GFS2: cannot start a thread to close the file system");
        }
    }

    fn tear_down(&self, fuse: Option<(Arc<OwnedFd>, HandlerRef<fuse::FuseServer>)>) {
        if let Some((fuse, server)) = fuse {
            // If the mount's thread has exited, it no longer reads requests anyway.
            let _ = server.call(REACTOR_CALL_TIMEOUT, move |server| server.retire(&fuse));
        }

        let was_withdrawn = self.with_node(|node| node.status().withdrawn.is_some()).unwrap_or(true);
        let closed = self.run(&mut || (), async |node| node.close().await);
        tracing::info!(device = %self.options.device, "GFS2: unmounted");
        self.release(closed.err().filter(|_| !was_withdrawn));
    }

    /// Ends the thread of a node that has left, and releases the device. `error` is the result of closing the file system.
    pub fn release(&self, error: Option<NodeCallError>) {
        self.runner.reactor().stop();
        self.runner.reactor().join();

        let mut state = self.state();
        let registrations = (state.claim.take(), state.lockspace_user.take(), state.host_sync.take());
        drop(state);
        drop(registrations);

        let device = self.state().device.take();
        drop(device);
        reactor::memory::trim_heap();
        self.state().phase = MountPhase::Closed(error);
        self.closed.notify_all();
    }

    /// Waits until the file system is closed, and returns the result of closing it. Returns `None` if `limit` expires first.
    pub fn wait_until_closed(&self, limit: Duration) -> Option<Result<(), NodeCallError>> {
        let is_open = |state: &mut LifecycleState| !matches!(state.phase, MountPhase::Closed(_));
        let (state, _) = self
            .closed
            .wait_timeout_while(self.state(), limit, is_open)
            .unwrap_or_else(PoisonError::into_inner);

        let MountPhase::Closed(error) = &state.phase else { return None };
        Some(error.clone().map_or(Ok(()), Err))
    }

    pub fn status(&self) -> gfs2_api::MountStatus {
        let reported =
            self.runner.call(REACTOR_CALL_TIMEOUT, |runner| node_status(&runner.node, &runner.dispatcher));
        let has_reported = reported.is_ok();
        let free_blocks = self.free_blocks();
        let state = self.state();
        let mut status = gfs2_api::MountStatus { free_blocks, ..reported.unwrap_or_default() };

        let size = state.device.as_ref().map_or(0, |(device, _)| device.geometry().size_bytes);
        status.device_blocks = size / u64::from(status.superblock.block_bytes.max(1));

        let ro = self.options.ro && (status.options.ro || !has_reported);
        status.options = MountRequest { quota: status.options.quota, ro, ..self.options.clone() };
        status.number = state.number;

        if let Some(gfs2_api::AccessTimes { noatime, strictatime, nodiratime }) = state.access_times {
            status.options = MountRequest { noatime, strictatime, nodiratime, ..status.options };
        }

        match state.phase {
            MountPhase::Mounting => status.state = gfs2_api::MountState::Mounting.name().into(),
            MountPhase::Mounted => {}
            _ => status.state = gfs2_api::MountState::Unmounting.name().into(),
        }
        status
    }
}

thread_local! {
    /// Passes the file system from the node's handler to the FUSE server's handler on the same reactor thread.
    static PENDING_ADAPTER: std::cell::RefCell<Option<FuseAdapter>> = const { std::cell::RefCell::new(None) };
}

fn node_status(node: &Node, dispatcher: &Dispatcher) -> gfs2_api::MountStatus {
    let status = node.status();
    let latencies = dispatcher.latencies.borrow();
    let node_counts = &status.counts;
    let percentiles = |latencies: &base::Histogram| (latencies.quantile_us(0.5), latencies.quantile_us(0.99));

    let counts = gfs2_api::MountStatistics {
        requests: latencies.count(),
        request_us: percentiles(&latencies),
        blocks_read: node_counts.blocks_read,
        commits: node_counts.commits,
        checkpoints: node_counts.checkpoints,
        lock_requests: node_counts.requests,
        lock_waits: node_counts.wait_times.count(),
        lock_wait_us: percentiles(&node_counts.wait_times),
        lock_releases: node_counts.releases,
        replays: node_counts.replays,
    };

    let state = match (&status.withdrawn, status.is_frozen) {
        (Some(_), _) => gfs2_api::MountState::Withdrawn,
        (_, true) => gfs2_api::MountState::Frozen,
        _ => gfs2_api::MountState::Mounted,
    };

    let quota = [gfs2_api::QuotaOption::Account, gfs2_api::QuotaOption::On]
        .into_iter()
        .find(|quota| quotas(*quota) == status.quotas);
    node.system(|system| gfs2_api::MountStatus {
        options: MountRequest {
            quota: quota.unwrap_or_default(),
            ro: node.is_read_only(),
            ..MountRequest::default()
        },
        state: state.name().into(),
        withdraw_reason: status.withdrawn.clone(),
        blocked_by: status.blocked_by.clone(),
        corruption: node_counts.corruption.clone(),
        superblock: gfs2_api::SuperblockInfo {
            lockproto: text(&system.superblock.lock_protocol),
            locktable: text(&system.superblock.lock_table),
            format: system.superblock.format,
            block_bytes: system.superblock.block_bytes,
        },
        jid: status.jid,
        journals: system.journals.len(),
        groups: system.groups.len(),
        end: system.groups.last().map_or(0, |last| last.end()),
        journal_blocks: status.journal,
        glocks: status.glocks,
        cached_blocks: status.cached,
        inodes: status.files.0,
        open_files: status.files.1,
        counts,
        ..gfs2_api::MountStatus::default()
    })
}

impl SyncTarget for MountHandle {
    fn start_sync(&self) -> Receiver<Result<(), NodeError>> {
        self.spawn_on_dispatcher(async |dispatcher| dispatcher.sentinel.sync().await)
    }
}
