//! The engine's implementation of the control plane's backend.

mod nvme;
mod publish;
mod services;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use block::{BlockDevice, Features, Geometry, NullDevice};
use linux::disks;
use reactor::{BlockingDevice, FileDevice, FileError, FileOptions, TAKEOVER_TIMEOUT, net};
use runtime::service;
use runtime::task::{ReplySender, reply_channel};
use rustix::io::Errno;
use target_config::backend::{
    Backend, DeviceType, LunChange, LunHandle, LunInfo, LunSpec, NexusStats, SessionView, Snapshot,
    StoreType, Tid, ZERO_COPY,
};
use target_config::error::{MgmtError, TgtError};
use target_core::scsi::LogicalUnit;

use super::admission::Admission;
use super::closing::{CloseSeries, PendingCloses};
use super::convert;
use super::counters::EndedSessionTotals;
use super::executor::ExecutorMessage;
use super::lun_disks;
use super::mailboxes::send_blocking;
use super::message::{Protocol, WorkerMessage};
use super::sector_emulation::{SectorEmulation, device_number};
use super::shared::EngineShared;
use super::throttle::Throttle;
use super::units::{BackedUnit, BackingFile, ResizeForwarder};
use super::worker_replies::{WORKER_REPLY_TIMEOUT, WorkerReplies};

/// The size of tgt's null store, in bytes.
const NULL_BYTES: u64 = 1 << 40;

/// The delay between attempts to bind an address that is in use.
const BIND_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Performs the control plane's operations on the engine's workers and LUNs.
pub struct EngineBackend {
    started: Instant,
    shared: Arc<EngineShared>,
    listening: Vec<SocketAddr>,
    /// The addresses that the daemon listens on only for cluster services.
    service_only_portals: Vec<SocketAddr>,
    nvme_listeners: Vec<SocketAddr>,
    /// The addresses of the most recently opened portal that could not be bound, because another program is using them.
    busy_portals: Vec<SocketAddr>,
    /// The volumes that a pool is adding, by path. They are not in the registry, so that nothing else on this node can open them.
    pub(crate) pool_devices: HashMap<String, Arc<dyn BlockDevice>>,
    sector_emulation: SectorEmulation,
    resize_forwarders: HashMap<LunHandle, Arc<ResizeForwarder>>,
    close_series: CloseSeries,
    /// The current request's closes. The mutex only keeps the backend `Sync`.
    pending_closes: Mutex<PendingCloses>,
    /// The LUNs that any request has closed, but not yet released.
    closing_units: HashMap<LunHandle, Arc<BackedUnit>>,
}

impl EngineBackend {
    pub(super) fn new(shared: Arc<EngineShared>) -> Self {
        let close_series = CloseSeries::default();
        EngineBackend {
            started: Instant::now(),
            shared,
            listening: Vec::new(),
            service_only_portals: Vec::new(),
            nvme_listeners: Vec::new(),
            busy_portals: Vec::new(),
            pool_devices: HashMap::new(),
            sector_emulation: SectorEmulation::default(),
            resize_forwarders: HashMap::new(),
            pending_closes: Mutex::new(PendingCloses::new(close_series.clone())),
            close_series,
            closing_units: HashMap::new(),
        }
    }

    /// The snapshot that currently decides logins.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.shared.snapshot()
    }

    /// A handle for fencing nodes.
    pub fn admission(&self) -> Admission {
        Admission::new(&self.shared)
    }

    /// Each LUN's statistics by session, with ended sessions summed as session 0. Unused LUNs are omitted.
    pub(crate) fn all_stats(&self) -> HashMap<LunHandle, Vec<NexusStats>> {
        let mut all: HashMap<LunHandle, Vec<NexusStats>> = HashMap::new();

        // The totals are read first, so that a session that ends meanwhile is not counted twice.
        for unit in self.shared.units.all() {
            for stats in unit.ended_session_totals.view() {
                all.entry(unit.handle).or_default().push(stats);
            }
        }

        let active =
            self.query_workers(|reply| ExecutorMessage::AllStats { reply }.into()).into_iter().flatten();
        for (unit, stats) in active {
            all.entry(unit).or_default().push(stats);
        }

        all
    }

    /// Asks the sessions with these (local, peer) connections to log out. Returns the number of sessions.
    pub fn request_logout(&self, connections: &[(SocketAddr, SocketAddr)]) -> usize {
        let connections: Arc<BTreeSet<_>> = Arc::new(connections.iter().copied().collect());
        self.query_workers(|reply| WorkerMessage::RequestLogout {
            connections: Arc::clone(&connections),
            reply,
        })
        .into_iter()
        .sum()
    }

    /// Sends a request to every worker and collects the replies.
    fn query_workers<T: 'static>(&self, make_request: impl Fn(ReplySender<T>) -> WorkerMessage) -> Vec<T> {
        self.send_to_workers(make_request).wait().unwrap_or_else(|received| received)
    }

    fn send_to_workers<T: 'static>(
        &self,
        make_request: impl Fn(ReplySender<T>) -> WorkerMessage,
    ) -> WorkerReplies<T> {
        let mailboxes = self.shared.mailboxes.all();
        let (reply, reply_rx) = reply_channel(mailboxes.len().max(1));
        let broadcast_guard = self.shared.mailboxes.broadcast_lock();

        for mailbox in mailboxes {
            send_blocking(mailbox, make_request(reply.clone()));
        }

        drop((reply, broadcast_guard));
        WorkerReplies { receiver: reply_rx, count: mailboxes.len() }
    }

    /// Takes the closes that the current request has begun. The caller releases the control plane's lock, waits for them, and then
    /// calls [`EngineBackend::release`].
    pub(crate) fn take_pending_closes(&mut self) -> PendingCloses {
        std::mem::replace(
            &mut *base::lock(&self.pending_closes),
            PendingCloses::new(self.close_series.clone()),
        )
    }

    /// Frees the identities and disks of closed LUNs.
    pub(crate) fn release(&mut self, closes: &PendingCloses) {
        for (unit, _) in &closes.units {
            self.shared.units.remove_from_index(unit);
            self.shared.units.remove(unit.handle);
            self.closing_units.remove(&unit.handle);
            self.resize_forwarders.remove(&unit.handle);
            unit.release_binding();

            let is_replaced =
                || self.shared.units.all().iter().any(|new| new.target == unit.target && new.lun == unit.lun);
            if base::lock(&unit.backing_file).is_some() && !unit.is_service && !is_replaced() {
                lun_disks::release(&self.shared.config.root, &unit.target, unit.lun);
            }
        }
    }

    /// Finishes the current request's closes under the lock, because the request then opens a backing store that they may hold.
    /// Those of hung LUNs stay pending.
    fn finish_closes_early(&mut self) {
        let mut closes = base::lock(&self.pending_closes).take_responsive();

        closes.wait();
        self.release(&closes);
    }

    /// Refuses a backing store whose previous LUN in `target` still has its state file, and may still write.
    fn check_not_closing(&self, target: &str, spec: &LunSpec) -> Result<(), MgmtError> {
        let Some(path) = spec.medium() else { return Ok(()) };

        match self
            .closing_units
            .values()
            .find(|unit| unit.target == target && self.shared.units.is_on(unit, &path))
        {
            Some(unit) => Err(MgmtError::invalid(format!(
                "{path} still has commands of the deleted {} in flight; try again when it responds",
                unit.name()
            ))),
            None => Ok(()),
        }
    }

    fn luns_backed_by(&self, name: &str) -> Vec<Arc<BackedUnit>> {
        self.shared.units.all().into_iter().filter(|unit| self.shared.units.is_on(unit, name)).collect()
    }

    /// Whether a LUN has a regular file open.
    pub fn is_on_file(&self, lun: LunHandle) -> bool {
        self.shared
            .units
            .get(lun)
            .is_some_and(|unit| base::lock(&unit.backing_file).as_ref().is_some_and(BackingFile::is_regular))
    }

    /// Whether a LUN has `device` open.
    pub fn has_open(&self, lun: LunHandle, device: &Arc<dyn BlockDevice>) -> bool {
        self.shared
            .units
            .get(lun)
            .and_then(|unit| unit.device())
            .is_some_and(|open| Arc::ptr_eq(&open, device))
    }

    /// If a LUN's device has left the registry, drops the sessions of its target, and opens the device that now has the same name.
    pub fn replace_removed_device(
        &mut self,
        tid: Tid,
        lun: LunHandle,
        spec: &LunSpec,
    ) -> Result<(), MgmtError> {
        let unit = self.shared.units.get(lun).ok_or(TgtError::NoLun)?;
        let registry = &self.shared.config.registry;
        let is_open = |name: &str| registry.get(name).is_some_and(|device| self.has_open(lun, &device));
        let is_file = base::lock(&unit.backing_file).is_some();
        if is_file
            || spec.medium().is_some_and(|name| is_open(&name))
            || registry.names().iter().any(|name| is_open(name))
        {
            return Ok(());
        }

        self.drop_sessions_and_wait(tid);
        self.replace_medium(&unit, spec)?;
        unit.lu.device_reopened();
        Ok(())
    }

    /// Drops a target's sessions, and waits for their tasks without releasing the control plane's lock.
    pub fn drop_sessions_and_wait(&self, tid: Tid) {
        self.query_workers(|reply| WorkerMessage::DropSessions { tid, sid: None, reply });
    }

    /// Updates all LUNs on the device called `name` to match the device's state.
    pub fn sync_with_device(&self, name: &str) {
        for unit in self.luns_backed_by(name) {
            if let Some(device) = unit.device() {
                sync_lun_with_device(&unit, &*device);
            }
        }
    }

    /// Makes all LUNs on the device called `name` reopen it.
    pub fn reopen(&self, name: &str) {
        self.sync_with_device(name);
        for unit in self.luns_backed_by(name) {
            unit.restart_continuity();
            self.query_workers(|reply| ExecutorMessage::ReopenUnit { unit: unit.handle, reply }.into());
            unit.lu.device_reopened();
        }
    }

    /// Opens a LUN's backing store.
    fn open_device(&self, spec: &LunSpec) -> Result<Option<Arc<dyn BlockDevice>>, MgmtError> {
        if spec.device_type == DeviceType::Controller {
            return Ok(None);
        }

        self.shared.check_cache(spec)?;
        for problem in spec.unknown_bsopts_warnings() {
            tracing::warn!(
                lun = spec.lun,
                reason = %problem,
                "ignoring a backing store option"
            );
        }

        if spec.store == StoreType::Null {
            return Ok(Some(Arc::new(NullDevice::new(NULL_BYTES, spec.block_size))));
        }

        let Some(medium) = spec.medium() else { return Ok(None) };
        let path = &*medium;
        lun_disks::check_unreplicated(&self.shared.config.root, &self.shared.config.registry, spec, path)?;

        let registered = match remote::is_name(path) {
            true => Some(
                remote::open(path).map_err(|error| MgmtError::new(TgtError::Unknown, error.to_string()))?
                    as Arc<dyn BlockDevice>,
            ),
            false => self.pool_devices.get(path).cloned().or_else(|| self.shared.config.registry.get(path)),
        };

        if let Some(device) = registered {
            return self.sector_emulation.adapt(device, None, spec).map(Some);
        }

        let allow_in_use = spec.lun_bsopts().any(|option| option == target_config::config::ALLOW_IN_USE);
        let options = FileOptions {
            direct: spec.flags.direct || spec.store == StoreType::Aio,
            sync: spec.flags.sync,
            // `readonly` can be cleared at runtime, so open the file for writing and let the LUN refuse writes.
            read_only: false,
            block_bytes: spec.block_size,
            exclusive: !allow_in_use,
            zero_copy: spec.lun_bsopts().any(|option| option == ZERO_COPY),
            sole_writer: false,
        };

        let kernel_number = device_number(Path::new(path));
        let open =
            |options: FileOptions| match FileDevice::open_at_startup(Path::new(path), &options, self.started)
            {
                Err(FileError::BlockSize { bytes, device_block_bytes, .. })
                    if kernel_number.is_some() && bytes < device_block_bytes =>
                {
                    FileDevice::open(
                        Path::new(path),
                        FileOptions { block_bytes: device_block_bytes, ..options },
                    )
                }
                opened => opened,
            };

        let opened = open(options.clone()).or_else(|e| {
            // As in tgt, an unwritable backing store is served read-only, which every MODE SENSE reports.
            let read_only = matches!(&e, FileError::Open { source, .. } if matches!(
                source.kind(),
                std::io::ErrorKind::ReadOnlyFilesystem | std::io::ErrorKind::PermissionDenied
            ));
            if !read_only {
                return Err(e);
            }

            tracing::warn!(%path, error = %e, "backing store is not writable; serving the LUN read-only");
            open(FileOptions { read_only: true, ..options.clone() })
        });

        // aio uses O_DIRECT only if the file system supports it. If a flag asks for O_DIRECT, there is no fallback.
        let opened = opened.or_else(|e| {
            let is_unsupported = matches!(&e, FileError::BlockSize { .. })
                || matches!(&e, FileError::Open { source, .. } if source.kind() == std::io::ErrorKind::InvalidInput);
            if spec.flags.direct || spec.store != StoreType::Aio || !is_unsupported {
                return Err(e);
            }

            tracing::warn!(%path, error = %e, "direct I/O is not available for this LUN; using the page cache");
            open(FileOptions { direct: false, ..options.clone() })
        });

        match opened {
            Ok(device) => {
                if options.zero_copy && !device.is_zero_copy() {
                    tracing::warn!(
                        %path,
                        "zero-copy has no effect: it requires a disk, or a file on ext4 or tmpfs, that this user owns, and does not \
                         work with direct I/O, aio, or loop, nbd or ublk devices"
                    );
                }
                self.sector_emulation.adapt(Arc::new(device), kernel_number, spec).map(Some)
            }
            Err(e) => Err(MgmtError::invalid(format!("{e}{}", disks::describe_holders(path)))),
        }
    }

    fn watch_path(&self, unit: &BackedUnit, spec: &LunSpec) {
        let is_local = |path: &str| {
            spec.store != StoreType::Null
                && !remote::is_name(path)
                && !self.pool_devices.contains_key(path)
                && self.shared.config.registry.get(path).is_none()
        };

        let path = spec.medium().filter(|path| is_local(path));
        *base::lock(&unit.backing_file) = path.and_then(|path| BackingFile::opened(unit, Path::new(&*path)));
    }

    fn watch_size(&mut self, unit: &BackedUnit, device: &dyn BlockDevice) {
        let forwarder = Arc::new(ResizeForwarder(Arc::downgrade(&unit.lu)));
        let watcher: Weak<dyn block::ResizeWatcher> = Arc::downgrade(&forwarder) as _;
        device.watch_size(watcher);
        self.resize_forwarders.insert(unit.handle, forwarder);
    }

    /// Reopens or replaces the backing store of an offline LUN. The old one is closed first, because a file can have only one
    /// writer.
    fn replace_medium(&mut self, unit: &BackedUnit, configured: &LunSpec) -> Result<(), MgmtError> {
        let spec = &*lun_disks::resolve(&self.shared.config.root, &unit.target, configured)?;
        let set = |device| std::mem::replace(&mut *base::lock(&unit.device), device);
        let old = set(None);

        *base::lock(&unit.backing_file) = None;
        self.query_workers(|reply| ExecutorMessage::ReopenUnit { unit: unit.handle, reply }.into());

        for old in old.iter() {
            self.close_series.flush(&**old);
        }

        drop(old);
        let device = self.open_device(spec).inspect_err(|reason| {
            tracing::error!(
                lun = spec.lun,
                error = %reason.detail,
                "cannot open the backing store"
            );
        })?;

        if let Some(device) = &device {
            self.shared.units.identify(unit, spec)?;
            lun_disks::bind(&self.shared.config.root, &unit.target, configured, spec);
            self.watch_path(unit, spec);
            unit.lu.resized(device.geometry());
            sync_lun_with_device(unit, &**device);
            self.watch_size(unit, &**device);
        }

        unit.restart_continuity();
        set(device);

        // The LUN is still offline. Fail the commands that a rate limit has delayed in the meantime, because they were not meant
        // for the new medium.
        self.query_workers(|reply| ExecutorMessage::ReopenUnit { unit: unit.handle, reply }.into());
        Ok(())
    }
}

/// Updates a LUN to match its device's state.
fn sync_lun_with_device(unit: &BackedUnit, device: &dyn BlockDevice) {
    let mut change = convert::device_settings(device);
    if unit.is_service && change.is_shared == Some(false) {
        // Only one node serves the LUN at a time, so its port belongs to the service.
        change.node_index = Some(0);
    }

    if let Err(e) = unit.lu.update(&change) {
        tracing::error!(lun = %unit.name(), error = %e, "cannot update the LUN to match its device");
    }
}

/// Flushes the data that was written while the write cache was on.
fn flush(unit: &BackedUnit) -> Result<(), MgmtError> {
    let Some(device) = unit.device() else { return Ok(()) };
    let failed = |e: &dyn std::fmt::Display| {
        MgmtError::invalid(format!("the write cache is now off, but its contents could not be flushed: {e}"))
    };
    let device = BlockingDevice::open(device).map_err(|e| failed(&e))?;

    device.flush().map_err(|e| failed(&e))
}

impl Backend for EngineBackend {
    /// librados uses /etc/ceph regardless of this daemon's root.
    fn has_ceph(&self) -> bool {
        std::path::Path::new("/etc/ceph").is_dir()
    }

    fn open_lun(&mut self, _: Tid, target: &str, configured: &LunSpec) -> Result<LunHandle, MgmtError> {
        let spec = &*lun_disks::resolve(&self.shared.config.root, target, configured)?;
        let config = convert::lu_config(spec);
        config.check().map_err(|e| MgmtError::invalid(e.to_string()))?;

        self.finish_closes_early();
        self.check_not_closing(target, spec)?;

        let device = self.open_device(spec)?;
        let empty_geometry = Geometry {
            size_bytes: 0,
            logical_block_bytes: spec.block_size,
            physical_block_bytes: spec.block_size,
            optimal_io_bytes: 0,
            discard_granularity_bytes: 0,
        };

        let (geometry, features) =
            device.as_ref().map_or((empty_geometry, Features::default()), |d| (d.geometry(), d.features()));
        let same_disk =
            spec.medium().filter(|_| device.is_some()).and_then(|p| self.shared.units.on_disk(&p));
        let lu = match same_disk {
            Some(other) => LogicalUnit::on_same_device(&other, config, geometry, features),
            None => LogicalUnit::new(config, geometry, features),
        };

        let unit = BackedUnit {
            handle: self.shared.units.new_handle(),
            lun: spec.lun,
            lu,
            device: Mutex::new(device.clone()),
            backing_file: Mutex::default(),
            throttle: Throttle::default(),
            ended_session_totals: EndedSessionTotals::default(),
            identity: Mutex::default(),
            target: target.to_owned(),
            registration: Mutex::default(),
            is_service: spec.is_service,
            is_pool_volume: spec.is_pool_volume,
            taken_over_until: 0.into(),
            opened_at: reactor::clock::now().as_nanos().into(),
        };

        self.shared.attach_to_cluster(&unit, configured)?;
        unit.throttle.set(spec.limits.iops, spec.limits.bytes_per_second);

        if let Some(device) = &device {
            self.shared.units.identify(&unit, spec)?;
            lun_disks::bind(&self.shared.config.root, target, configured, spec);
            self.watch_path(&unit, spec);
            sync_lun_with_device(&unit, &**device);
            self.watch_size(&unit, &**device);
        }

        let handle = unit.handle;
        let unit = Arc::new(unit);
        if spec.device_type == DeviceType::Disk {
            unit.report_continuity();
        }

        self.shared.units.add(unit);
        Ok(handle)
    }

    fn update_lun(&mut self, handle: LunHandle, change: &LunChange, spec: &LunSpec) -> Result<(), MgmtError> {
        let unit = self.shared.units.get(handle).ok_or(TgtError::NoLun)?;

        // Bringing a LUN online reopens its device if the device is missing or has lost writes.
        let needs_reopen = || unit.device().is_none_or(|device| device.write_loss().is_some());
        if matches!(change, LunChange::Path(_)) || (*change == LunChange::Online(true) && needs_reopen()) {
            self.replace_medium(&unit, spec)?;
        }

        if matches!(change, LunChange::Online(false)) && unit.lu.removal_prevented() {
            return Err(TgtError::PreventRemoval.into());
        }

        if matches!(change, LunChange::ScsiId(_) | LunChange::ScsiSn(_)) {
            self.shared
                .units
                .identify(&unit, &*lun_disks::resolve(&self.shared.config.root, &unit.target, spec)?)?;
        }

        if let Some(change) = convert::lu_change(change, spec) {
            unit.lu.update(&change).map_err(|e| MgmtError::invalid(e.to_string()))?;
            if change.write_cache == Some(false) {
                flush(&unit)?;
            }
        }

        if unit.lu.is_standby() != spec.is_standby {
            let change =
                target_core::scsi::LuChange { is_standby: Some(spec.is_standby), ..Default::default() };
            unit.lu.update(&change).map_err(|e| MgmtError::invalid(e.to_string()))?;
        }

        unit.throttle.set(spec.limits.iops, spec.limits.bytes_per_second);

        // Any update also checks whether the backing store has grown.
        if let Some(Err(e)) = unit.device().map(|d| d.refresh()) {
            tracing::warn!(
                target = %unit.target,
                lun = unit.lun,
                error = %e,
                "cannot check the size of the backing store"
            );
        }

        Ok(())
    }

    fn common_name(&self, path: &str) -> Option<String> {
        self.shared.config.registry.get(path)?.common().map(|common| common.name)
    }

    fn accept_loss(&mut self, handle: LunHandle) {
        let Some(unit) = self.shared.units.get(handle) else { return };
        let Some(device) = unit.device().filter(|device| device.write_loss().is_some()) else { return };
        let others = self.shared.units.all().into_iter().filter(|other| other.handle != handle);
        for other in others.filter(|other| other.shares_backing_disk(&unit)) {
            other.lu.record_unreported_loss();
        }

        device.accept_loss();
    }

    fn is_busy(&self, handle: LunHandle) -> bool {
        self.query_workers(|reply| ExecutorMessage::CountTasks { unit: handle, reply }.into())
            .iter()
            .any(|&n| n > 0)
    }

    fn close_lun(&mut self, handle: LunHandle) -> Result<(), MgmtError> {
        let unit = self.shared.units.get(handle).ok_or(TgtError::NoLun)?;
        if self.closing_units.insert(handle, Arc::clone(&unit)).is_some() {
            return Err(TgtError::NoLun.into());
        }

        let replies = self.send_to_workers(|reply| ExecutorMessage::CloseUnit { unit: handle, reply }.into());
        base::lock(&self.pending_closes).units.push((unit, replies));
        Ok(())
    }

    fn lun_info(&self, handle: LunHandle) -> LunInfo {
        let Some(unit) = self.shared.units.get(handle) else { return LunInfo::default() };
        let config = unit.lu.config();
        LunInfo {
            size: unit.device().map_or(0, |d| d.geometry().size_bytes),
            online: config.online && unit.lu.medium_present(),
            prevent_removal: unit.lu.removal_prevented(),
            readonly: config.read_only || unit.device().is_some_and(|d| d.features().read_only),
            swp: config.swp,
        }
    }

    fn lun_stats(&self, handle: LunHandle) -> Vec<NexusStats> {
        let mut all: Vec<NexusStats> = self
            .query_workers(|reply| ExecutorMessage::UnitStats { unit: handle, reply }.into())
            .into_iter()
            .flatten()
            .collect();

        all.extend(self.shared.units.get(handle).iter().flat_map(|unit| unit.ended_session_totals.view()));
        all.sort_by_key(|s| s.sid);
        all
    }

    fn publish(&mut self, snapshot: Arc<Snapshot>) {
        self.distribute_snapshot(&snapshot);
    }

    fn sessions(&self, tid: Tid) -> Vec<SessionView> {
        let mut all: Vec<SessionView> = self
            .query_workers(|reply| WorkerMessage::Sessions { tid, reply })
            .into_iter()
            .flatten()
            .collect();

        all.sort_by_key(|s| std::cmp::Reverse(s.sid));
        all
    }

    fn session_counts(&self) -> BTreeMap<String, usize> {
        let mut counts = self.shared.sessions().counts();
        for target in self.shared.nvme.targets_of_controllers() {
            *counts.entry(target).or_default() += 1;
        }

        counts
    }

    fn drop_connection(&mut self, tid: Tid, sid: u64, cid: u32) -> Result<(), MgmtError> {
        let replies = self.query_workers(|reply| WorkerMessage::DropConnection { tid, sid, cid, reply });
        match replies.iter().find(|(session, _)| *session) {
            None => Err(TgtError::NoSession.into()),
            Some((_, false)) => Err(TgtError::NoConnection.into()),
            Some(_) => Ok(()),
        }
    }

    fn drop_sessions(&mut self, tid: Tid, sid: Option<u64>) {
        let replies = self.send_to_workers(|reply| WorkerMessage::DropSessions { tid, sid, reply });
        base::lock(&self.pending_closes).sessions.push(replies);
    }

    fn open_portal(&mut self, host: Option<&str>, port: u16, tag: u16) -> Result<Vec<SocketAddr>, MgmtError> {
        let wanted: Vec<SocketAddr> = match host {
            None => vec![
                SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port),
                SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port),
            ],
            Some(name) => {
                let bare = name.trim_start_matches('[').trim_end_matches(']');
                let found = (bare, port).to_socket_addrs();
                found.map_err(|e| MgmtError::invalid(format!("cannot resolve portal {name}: {e}")))?.collect()
            }
        };

        let mut opened = Vec::new();
        let mut in_use = Vec::new();
        let mut reason = String::from("the portal has no address");

        for address in wanted {
            match self.listen(address).and_then(|socket| Ok((net::local(&socket)?, socket))) {
                Ok((at, socket)) => {
                    self.listen_on_first_worker(socket, at, Protocol::Iscsi(tag));
                    opened.push(at);
                }
                Err(e) => {
                    reason = format!("cannot listen on portal {address}: {e}");
                    in_use.extend(is_address_in_use(&e).then(|| (address, reason.clone())));
                }
            }
        }

        if opened.is_empty() {
            return Err(MgmtError::invalid(reason));
        }

        self.busy_portals = in_use.iter().map(|(address, _)| *address).collect();
        for (_, reason) in in_use {
            tracing::error!(
                error = %reason,
                listening = ?opened,
                "another program is using one of the portal's addresses; listening only on the others"
            );
        }

        self.listening.extend(&opened);
        Ok(opened)
    }

    fn busy_portals(&self) -> &[SocketAddr] {
        &self.busy_portals
    }

    fn close_portal(&mut self, address: SocketAddr) -> Result<(), MgmtError> {
        let at = self.listening.iter().position(|&a| a == address).ok_or(TgtError::InvalidRequest)?;
        self.listening.remove(at);
        self.query_workers(|reply| WorkerMessage::Unlisten { address, reply });
        Ok(())
    }

    fn set_debug(&mut self, on: bool) {
        service::logging::set_debug(on);
    }
}

/// Whether a listen error means that the address is in use, rather than that this host lacks IPv6 or the address.
fn is_address_in_use(e: &std::io::Error) -> bool {
    let absent = [Errno::AFNOSUPPORT, Errno::ADDRNOTAVAIL].map(Errno::raw_os_error);
    !e.raw_os_error().is_some_and(|code| absent.contains(&code))
}

impl EngineBackend {
    /// Listens on `address`. Shortly after startup, retries if the address is in use, because the rings of a killed daemon keep its
    /// listening sockets open for a while.
    fn listen(&self, address: SocketAddr) -> std::io::Result<std::os::fd::OwnedFd> {
        loop {
            match net::listen(address, false) {
                Err(e)
                    if e.kind() == std::io::ErrorKind::AddrInUse
                        && self.started.elapsed() < TAKEOVER_TIMEOUT =>
                {
                    std::thread::sleep(BIND_RETRY_DELAY);
                }
                done => return done,
            }
        }
    }

    /// Passes a listening socket to the first worker, which accepts all connections and assigns each to the worker with the
    /// fewest connections.
    fn listen_on_first_worker(&self, socket: std::os::fd::OwnedFd, address: SocketAddr, protocol: Protocol) {
        let Some(mailbox) = self.shared.mailboxes.all().first() else { return };
        let (reply, done) = reply_channel(1);
        send_blocking(mailbox, WorkerMessage::Listen { socket, address, protocol, reply });

        if done.recv_timeout(WORKER_REPLY_TIMEOUT).is_err() {
            tracing::error!(%address, "the reactor did not start listening");
        }
    }
}
