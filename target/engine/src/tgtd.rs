//! The target daemon: the control plane on the management socket, and the engine.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result};
use base::Root;
use linux::disks;
use prometheus_client::collector::Collector;
use runtime::service::{ShutdownReason, ShutdownSender};
use runtime::{own_devices, task};
use target_config::backend::Backend as _;
use target_config::backend::Portal;
use target_config::error::{MgmtError, TgtError};
use target_config::mgmt::{MgmtRequest, MgmtResponse, Mode, Op};
use target_config::pool_targets::PoolExports;
use target_config::service_targets::{ServiceTargetOp, ServiceTargetView};
use target_config::summary::TargetSummary;

use crate::engine::{Admission, ServiceTargets};
use crate::engine::{EngineBackend, EngineConfig, PendingCloses, TargetEngine};
use crate::ledger_driver::LedgerStore;
use crate::metrics::UnitCollector;
use crate::mgmt_socket::{self, MgmtSocket, PATH_VARIABLE};
use crate::persist::{self, ConfigManager, ConfigStore};

/// The prefix of the target's metric names.
pub const METRICS_PREFIX: &str = "plinth_target";

/// How often to check whether missing backing stores have appeared.
const MEDIA_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The daemon's startup options.
#[derive(Clone, Debug)]
pub struct TgtdOptions {
    /// The control port, which selects the management socket.
    pub control_port: i16,
    /// The number of reactor threads. 0 starts one per core.
    pub threads: usize,
    /// Where to write the process id.
    pub pid_file: Option<PathBuf>,
    /// A comma-separated list of `portal=host:port`, `nop_interval=N` and `nop_count=N`.
    pub iscsi: String,
    /// Persist the configuration across restarts.
    pub persist: bool,
    /// Commands that take longer than this many milliseconds are logged. 0 disables the logging.
    pub slow_request_ms: u64,
    /// Spin briefly before sleeping.
    pub spin: bool,
    /// Replaces `/` in every path.
    pub root: Root,
    /// Devices that can back a LUN by name.
    pub registry: Arc<block::Registry>,
    /// The reactor that owns those devices, if there is one.
    pub reactor: Option<reactor::ReactorThread>,
    /// The link to the node's cluster, for targets that are cluster services.
    pub services: Arc<ServiceTargets>,
}

/// The control plane, which handles one request at a time.
pub(crate) struct DaemonControl {
    manager: ConfigManager,
    pub backend: EngineBackend,
}

/// The control plane behind its lock.
pub(crate) type SharedControl = Arc<Mutex<DaemonControl>>;

pub(crate) fn lock(plane: &SharedControl) -> MutexGuard<'_, DaemonControl> {
    base::lock(plane)
}

/// A running target daemon. Other programs can embed it.
pub struct TargetDaemon {
    sampler: task::Worker,
    engine: TargetEngine,
    plane: SharedControl,
    pid_file: Option<PathBuf>,
    socket_path: PathBuf,
}

impl TargetDaemon {
    /// Starts the engine, the portals and the management socket. `shutdown` is notified when `tgtadm` stops
    /// the daemon.
    pub fn start(options: TgtdOptions, shutdown: ShutdownSender) -> Result<TargetDaemon> {
        TargetDaemon::start_in(None, options, shutdown)
    }

    /// Like `start`, on a node that may be in a cluster.
    pub fn start_in(
        ledger: Option<Arc<LedgerStore>>,
        options: TgtdOptions,
        shutdown: ShutdownSender,
    ) -> Result<TargetDaemon> {
        let variable = std::env::var(PATH_VARIABLE).ok();
        let socket_path = mgmt_socket::path(&options.root, variable.as_deref(), options.control_port);
        let socket = MgmtSocket::bind(&socket_path).with_context(|| "cannot open the management socket")?;
        let instance = persist::instance_id(&options.root)?;

        let store = if options.persist {
            Some(ConfigStore::new(ConfigStore::default_path(&options.root, options.control_port))?)
        } else {
            None
        };

        let engine = TargetEngine::start(EngineConfig {
            threads: options.threads,
            root: options.root.clone(),
            slow_request_ms: options.slow_request_ms,
            spin: options.spin,
            registry: Arc::clone(&options.registry),
            control_port: options.control_port,
            reactor: options.reactor.clone(),
            ledger_store: ledger,
            services: Arc::clone(&options.services),
        })
        .context("cannot start the target engine")?;

        let mut backend = engine.backend();
        let (manager, warnings) = ConfigManager::start(instance, store, &options.iscsi, &mut backend)?;
        for text in warnings {
            tracing::warn!("{text}");
        }

        let plane = DaemonControl { manager, backend };
        let plane = Arc::new(Mutex::new(plane));
        serve_management(socket, Arc::clone(&plane), shutdown)?;

        if let Some(path) = &options.pid_file {
            std::fs::write(path, format!("{}\n", std::process::id()))
                .with_context(|| path.display().to_string())?;
        }

        tracing::info!(version = env!("CARGO_PKG_VERSION"), reactors = engine.threads(), "tgtd is ready");
        let root = options.root.clone();
        let sampler = task::Worker::start("disk-samples", move |signal| sample_disks(&root, signal))?;
        let daemon = TargetDaemon { engine, plane, pid_file: options.pid_file, socket_path, sampler };
        let handle = daemon.handle();
        let mut attempted_paths = BTreeSet::new();

        let mut known_disks = None;
        let root = options.root;
        task::Worker::every("media", MEDIA_POLL_INTERVAL, move || {
            handle.retry_portals();
            handle.poll_media(&root, &mut attempted_paths, &mut known_disks)
        })?
        .detach();
        Ok(daemon)
    }

    /// The management socket's path.
    pub fn socket_path(&self) -> &Path {
        &self.socket_path
    }

    /// A handle to the control plane. Its calls block while a configuration change is in progress.
    pub fn handle(&self) -> TargetHandle {
        TargetHandle {
            plane: Arc::downgrade(&self.plane),
            admission: self.admission(),
            socket_path: self.socket_path.clone(),
        }
    }

    /// The target's metrics, for a registry called [`METRICS_PREFIX`].
    pub fn metrics(&self) -> Box<dyn Collector> {
        Box::new(UnitCollector(self.engine.backend()))
    }

    /// A read-only view of the sessions and their traffic.
    pub fn activity_monitor(&self) -> crate::ActivityMonitor {
        crate::ActivityMonitor(self.engine.backend())
    }

    /// A handle for fencing cluster nodes, which never waits for a configuration change. It may outlive the daemon.
    pub fn admission(&self) -> Admission {
        self.engine.admission()
    }

    /// Stops the daemon, dropping its sessions and closing its devices.
    pub fn stop(self) {
        lock(&self.plane).manager.finish();
        self.engine.stop();
        self.sampler.stop();

        if let Some(path) = &self.pid_file
            && let Err(e) = std::fs::remove_file(path)
        {
            tracing::warn!(path = %path.display(), error = %e, "cannot remove the PID file");
        }

        tracing::info!("tgtd stopped");
    }
}

/// Renews the samples of disks without serial numbers, and once more after the stop.
fn sample_disks(root: &Root, signal: &task::StopSignal) {
    let mut has_failed = false;

    loop {
        let is_stopped = signal.wait(MEDIA_POLL_INTERVAL);
        let result = disks::renew_samples(root, is_stopped);

        if !has_failed && let Err(error) = &result {
            tracing::warn!(%error, "cannot update the record of the LUNs' disks");
        }
        has_failed = result.is_err();
        if is_stopped {
            return;
        }
    }
}

/// Runs `work` under the control plane's lock. The caller must pass the closes that it has begun to [`finish_closes`].
fn begin_change<T>(plane: &SharedControl, work: impl FnOnce(&mut DaemonControl) -> T) -> (T, PendingCloses) {
    let mut control = lock(plane);
    let result = work(&mut control);

    (result, control.backend.take_pending_closes())
}

/// Waits for closed sessions and LUNs without the lock, so that no other request waits for their disks. Returns false after a timeout.
fn finish_closes(plane: &SharedControl, mut closes: PendingCloses) -> bool {
    if closes.is_empty() {
        return true;
    }

    let is_drained = closes.wait();
    lock(plane).backend.release(&closes);
    is_drained
}

/// Runs `work` under the control plane's lock, and waits for the sessions and LUNs that it closes.
fn change<T>(plane: &SharedControl, work: impl FnOnce(&mut DaemonControl) -> T) -> T {
    let (result, closes) = begin_change(plane, work);
    finish_closes(plane, closes);

    result
}

impl DaemonControl {
    /// Applies a request. Also returns whether the daemon must exit after replying.
    fn apply(&mut self, request: &MgmtRequest) -> (MgmtResponse, bool) {
        let (response, must_exit) = self.manager.apply(request, &mut self.backend);
        if let Err(refusal) = &response
            && !refusal.detail.is_empty()
        {
            tracing::warn!(error = %refusal, "management request refused");
        }

        (response, must_exit)
    }

    /// See [`TargetHandle::serve`].
    fn serve(&mut self, name: &str, operation: &ServiceTargetOp) -> Result<(), MgmtError> {
        let DaemonControl { manager, backend } = self;
        manager.serve(name, operation, backend)?;

        if !matches!(operation, ServiceTargetOp::Target(_) | ServiceTargetOp::NoTarget) {
            return Ok(());
        }

        let listen = |manager: &ConfigManager, backend: &mut EngineBackend| {
            let service_targets = manager.control().service_targets();
            backend.listen_for_services(
                &service_targets
                    .iter()
                    .flat_map(|s| &s.target.portals)
                    .map(|p| p.address)
                    .collect::<Vec<_>>(),
            )
        };

        match (listen(manager, backend), operation) {
            (Err(refusal), ServiceTargetOp::Target(_)) => {
                manager.serve(name, &ServiceTargetOp::NoTarget, backend)?;
                listen(manager, backend).and(Err(refusal))
            }
            // After a removal, a failure to listen concerns another target's portal.
            _ => Ok(()),
        }
    }
}

/// A handle to a daemon's control plane, for callers in the same process. It may outlive the daemon, and keeps none of its
/// resources open.
#[derive(Clone)]
pub struct TargetHandle {
    plane: Weak<Mutex<DaemonControl>>,
    admission: Admission,
    socket_path: PathBuf,
}

impl TargetHandle {
    fn running_plane(&self) -> Result<Arc<Mutex<DaemonControl>>, MgmtError> {
        self.plane.upgrade().ok_or_else(|| MgmtError::new(TgtError::Unknown, "the target has shut down"))
    }

    /// Applies a tgtadm request. A request to stop the daemon takes effect only if it arrives on the management socket, not through
    /// this method.
    pub fn apply(&self, request: &MgmtRequest) -> MgmtResponse {
        let plane = self.running_plane()?;
        change(&plane, |control| control.apply(request).0)
    }

    /// Applies an operation to the target called `name`, which is a cluster service. A close fails with `TargetActive` if a disk
    /// does not complete the commands of the target's sessions. The target is closed all the same.
    pub fn serve(&self, name: &str, operation: &ServiceTargetOp) -> Result<(), MgmtError> {
        let plane = self.running_plane()?;

        let (result, closes) = begin_change(&plane, |control| control.serve(name, operation));
        if !finish_closes(&plane, closes) && matches!(operation, ServiceTargetOp::Closed) {
            let reason = format!("a disk of {name} does not complete its commands");
            return Err(MgmtError::new(TgtError::TargetActive, reason));
        }

        result
    }

    /// Drops the sessions of the target called `name`, and waits for their tasks to end.
    pub fn drop_sessions(&self, name: &str) {
        let Some(plane) = self.plane.upgrade() else { return };

        change(&plane, |DaemonControl { backend, .. }| {
            if let Some(tid) = backend.snapshot().target_by_name(name).map(|target| target.tid) {
                backend.drop_sessions(tid, None);
            }
        });
    }

    /// Asks the sessions with these (local, peer) connections to log out. Returns the number of sessions.
    pub fn request_logout(&self, connections: &[(SocketAddr, SocketAddr)]) -> usize {
        self.plane.upgrade().map_or(0, |plane| lock(&plane).backend.request_logout(connections))
    }

    /// The cluster services' targets that run on this node.
    pub fn service_targets(&self) -> Vec<ServiceTargetView> {
        self.plane.upgrade().map(|plane| lock(&plane).manager.control().service_targets()).unwrap_or_default()
    }

    /// The management socket's path.
    pub fn socket_path(&self) -> &Path {
        &self.socket_path
    }

    /// Whether the cluster service's target called `name` accepts logins.
    pub fn is_service_open(&self, name: &str) -> bool {
        self.plane
            .upgrade()
            .is_some_and(|plane| lock(&plane).manager.control().open_service_target(name).is_some())
    }

    /// The sessions of a cluster service's target. `None` unless the target accepts logins.
    pub fn service_sessions(&self, name: &str) -> Option<Vec<target_config::backend::SessionView>> {
        let plane = self.plane.upgrade()?;
        let plane = lock(&plane);
        Some(plane.backend.sessions(plane.manager.control().open_service_target(name)?))
    }

    /// Sets the contents of a pool's target. `devices` has the backing store of each new LUN, by its path.
    pub fn export_pool(
        &self,
        name: &str,
        exports: PoolExports,
        devices: Vec<(String, Arc<dyn block::BlockDevice>)>,
    ) -> Result<(), MgmtError> {
        let plane = self.running_plane()?;

        change(&plane, |DaemonControl { manager, backend }| {
            backend.pool_devices = devices.into_iter().collect();

            let result = manager.serve(name, &ServiceTargetOp::Export(Box::new(exports)), backend);
            backend.pool_devices.clear();
            result
        })
    }

    /// Sets the NVMe subsystems. Returns the addresses that cannot be opened, which the next call tries again.
    pub fn configure_nvme(&self, config: crate::NvmeConfig) -> Vec<(SocketAddr, io::Error)> {
        self.plane.upgrade().map(|plane| lock(&plane).backend.configure_nvme(config)).unwrap_or_default()
    }

    /// The NVMe controllers that hosts are using, whether or not this node runs their targets.
    pub fn nvme_controllers(&self) -> Vec<target_nvme::ControllerIdentity> {
        self.plane.upgrade().map(|plane| lock(&plane).backend.nvme_controllers()).unwrap_or_default()
    }

    /// The activity of a target's LUNs, by number. `None` if the daemon has stopped.
    pub fn lun_activity(&self, target: &str) -> Option<std::collections::BTreeMap<u64, crate::LunActivity>> {
        self.plane.upgrade().map(|plane| lock(&plane).backend.lun_activity(target))
    }

    /// Writes the reservations of a closed target's LUNs to [`crate::RESERVATIONS_DIR`], including those without APTPL.
    pub fn save_reservations(&self, target: &str) -> Result<(), MgmtError> {
        let plane = self.running_plane()?;

        lock(&plane).backend.save_reservations(target)
    }

    /// The interface for fencing cluster nodes.
    pub fn admission(&self) -> &Admission {
        &self.admission
    }

    /// The daemon's portals that serve every target.
    pub fn portals(&self) -> Vec<target_config::backend::Portal> {
        let snapshot = self.plane.upgrade().map(|plane| lock(&plane).backend.snapshot());

        snapshot.iter().flat_map(|snapshot| snapshot.common_portals()).copied().collect()
    }

    /// The configuration and its current state. `None` if the daemon has stopped.
    pub fn summary(&self) -> Option<TargetSummary> {
        let plane = self.plane.upgrade()?;
        let plane = lock(&plane);
        Some(TargetSummary {
            fenced: self.admission.closed(),
            ..plane.manager.control().summary(&plane.backend)
        })
    }

    /// The LUNs backed by the device called `name`, as target name and LUN.
    pub fn luns_backed_by(&self, name: &str) -> Vec<(String, u64)> {
        let Some(plane) = self.plane.upgrade() else { return Vec::new() };
        let plane = lock(&plane);
        let present = plane.manager.control().luns_backed_by(name).filter(|(.., missing)| !missing);
        present.map(|(target, _, lun, _)| (target.to_owned(), lun)).collect()
    }

    /// The target, number and backing store of each LUN that is on a device, or is waiting for its backing store.
    pub fn device_paths(&self) -> Vec<(String, u64, String)> {
        let Some(plane) = self.plane.upgrade() else { return Vec::new() };
        let plane = lock(&plane);
        let luns =
            plane.manager.control().lun_handles().filter(|(.., handle)| !plane.backend.is_on_file(*handle));

        luns.filter_map(|(target, spec, _)| Some((target.to_owned(), spec.lun, spec.medium()?.to_string())))
            .collect()
    }

    /// Like [`Self::luns_backed_by`], but slower, and independent of the name under which a LUN has opened the device.
    pub fn luns_using(&self, device: &Arc<dyn block::BlockDevice>) -> Vec<(String, u64)> {
        let Some(plane) = self.plane.upgrade() else { return Vec::new() };
        let plane = lock(&plane);
        let luns = plane
            .manager
            .control()
            .lun_handles()
            .filter(|(.., handle)| plane.backend.has_open(*handle, device));

        luns.map(|(target, spec, _)| (target.to_owned(), spec.lun)).collect()
    }

    /// Attaches the files and devices that were missing at startup and have since appeared. Returns `Break` once the daemon has
    /// stopped. A path that fails to open stays in `attempted_paths`, and is retried only after it has disappeared and
    /// reappeared.
    fn poll_media(
        &self,
        root: &Root,
        attempted_paths: &mut BTreeSet<String>,
        known_disks: &mut Option<(Vec<disks::Disk>, Option<disks::Bindings>)>,
    ) -> ControlFlow<()> {
        let Some(plane) = self.plane.upgrade() else { return ControlFlow::Break(()) };
        let missing = lock(&plane).manager.control().missing_backing_stores();
        drop(plane);

        // A disk can return under any name, and `plinth disk forget` admits its replacement.
        let (kernel_names, missing): (BTreeSet<String>, BTreeSet<String>) =
            missing.into_iter().partition(|path| disks::is_kernel_name(path));
        let present =
            (!kernel_names.is_empty()).then(|| (disks::Disk::all(), disks::Bindings::load(root).ok()));
        if present != *known_disks {
            *known_disks = present;
            for path in &kernel_names {
                self.on_device_available(path);
            }
        }

        attempted_paths.retain(|path| {
            missing.contains(path) && (remote::is_name(path) || own_devices::is_present(path))
        });
        for path in missing {
            // Open it here, outside the control plane's lock, so that a slow open blocks no other request.
            let disk =
                (remote::is_name(&path) && !attempted_paths.contains(&path)).then(|| remote::open(&path));
            if (matches!(disk, Some(Ok(_))) || own_devices::is_present(&path))
                && attempted_paths.insert(path.clone())
            {
                self.on_device_available(&path);
            }
        }
        ControlFlow::Continue(())
    }

    /// Opens the portals whose address has appeared, or whose port has become free.
    fn retry_portals(&self) {
        let Some(plane) = self.plane.upgrade() else { return };
        let plane = &mut *lock(&plane);

        for Portal { address, tag, .. } in plane.manager.control().absent_portals() {
            let request = MgmtRequest {
                payload: format!("portal={address},{tag}"),
                ..MgmtRequest::new(Mode::Portal, Op::New)
            };

            if reactor::net::listen(address, false).is_ok()
                && plane.manager.apply(&request, &mut plane.backend).0.is_ok()
            {
                tracing::info!(%address, "the portal is available now");
            }
        }
    }

    /// Updates the LUNs on the device called `name`, after other nodes have changed how they use the device.
    pub fn sync_with_device(&self, name: &str) {
        for plane in self.plane.upgrade().iter() {
            lock(plane).backend.sync_with_device(name);
        }
    }

    /// Reopens the device called `name` for all LUNs on it. Their sessions are dropped, which discards commands that initiators
    /// sent earlier and have since abandoned. The initiators then log in again.
    pub fn renew(&self, name: &str) {
        let Some(plane) = self.plane.upgrade() else { return };
        let mut guard = lock(&plane);
        let plane = &mut *guard;
        let luns = plane.manager.control().luns_backed_by(name).filter(|(.., missing)| !missing);
        let targets: BTreeSet<_> = luns.map(|(_, tid, ..)| tid).collect();

        for tid in targets {
            plane.backend.drop_sessions_and_wait(tid);
        }

        plane.backend.reopen(name);
    }

    /// Like [`Self::renew`], for the LUNs whose device was removed while they were using it, and has been registered again as `name`.
    pub fn replace_removed_device(&self, name: &str) {
        let Some(plane) = self.plane.upgrade() else { return };
        let plane = &mut *lock(&plane);
        let control = plane.manager.control();
        for (_, tid, lun, _) in control.luns_backed_by(name).filter(|(.., missing)| !missing) {
            if let Some((handle, spec)) = control.lun_spec(tid, lun)
                && let Err(e) = plane.backend.replace_removed_device(tid, handle, spec)
            {
                tracing::error!(device = %name, tid, lun, error = %e, "cannot reopen the LUN's device");
            }
        }
    }

    /// Reports that the device called `name` is available again, and attaches it to the LUNs that found it missing.
    pub fn on_device_available(&self, name: &str) {
        let Some(plane) = self.plane.upgrade() else { return };
        let mut guard = lock(&plane);
        let plane = &mut *guard;
        let luns = plane.manager.control().luns_backed_by(name).filter(|(.., missing)| *missing);
        let missing: Vec<_> = luns.map(|(_, tid, lun, _)| (tid, lun)).collect();

        for (tid, lun) in missing {
            let update = MgmtRequest {
                tid,
                lun,
                payload: "online=1".into(),
                ..MgmtRequest::new(Mode::Device, Op::Update)
            };
            match plane.manager.apply(&update, &mut plane.backend).0 {
                Ok(_) => tracing::info!(
                    device = %name,
                    tid,
                    lun,
                    "device is available again; the LUN is online"
                ),
                Err(refusal) => {
                    tracing::warn!(
                        device = %name,
                        tid,
                        lun,
                        error = %refusal,
                        "device is available again, but the LUN stays offline"
                    );
                }
            }
        }
    }
}

/// Serves the next client of the management socket. Returns whether the daemon must exit.
fn serve_client(socket: &MgmtSocket, plane: &SharedControl) -> io::Result<bool> {
    let Some((client, request)) = socket.accept()? else { return Ok(false) };
    let ((response, must_exit), closes) = begin_change(plane, |control| control.apply(&request));
    let is_slow = !closes.is_empty() && !must_exit;

    let plane = Arc::clone(plane);
    let finish = move || {
        finish_closes(&plane, closes);
        client.reply(&response);
    };

    // The next client must not wait for this one's disks.
    if is_slow {
        detach_or_run(finish);
    } else {
        finish();
    }
    Ok(must_exit)
}

/// Runs `work` on a new thread, or on this one if none can be started.
fn detach_or_run(work: impl FnOnce() + Send + 'static) {
    let slot = Arc::new(Mutex::new(Some(work)));
    let run = move || {
        let work = base::lock(&slot).take();
        work.into_iter().for_each(|work| work());
    };

    if let Err(error) = task::detach("lun-close", run.clone()) {
        tracing::warn!(%error, "cannot start a thread; other management requests wait for this one");
        run();
    }
}

fn serve_management(socket: MgmtSocket, plane: SharedControl, shutdown: ShutdownSender) -> io::Result<()> {
    let body = move || {
        let mut failures = 0;
        let reason = loop {
            match serve_client(&socket, &plane) {
                Ok(false) => failures = 0,
                Ok(true) => break ShutdownReason::Request,
                Err(e) => {
                    failures += 1;
                    tracing::error!(error = %e, "cannot accept a client on the management socket");

                    if failures > 100 {
                        break ShutdownReason::Failed(format!("the management socket failed: {e}"));
                    }

                    std::thread::sleep(Duration::from_millis(100));
                }
            }
        };

        // Release the socket's lock first, because the node may restart the target immediately.
        drop(socket);
        shutdown.request_shutdown(reason);
    };
    task::detach("control", body)
}
