//! All mounts of a node.

mod requests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{Root, lock};
use block::BlockDevice;
use gfs2_api::{AdminRequest, MountProgress, MountRequest};
use gfs2_core::fs::{FileSystem, MountError};
use gfs2_formats::ondisk::{Disk, MetaType, SUPERBLOCK_OFFSET, Superblock, text};
use serde_json::Value;

use crate::admin::{self, AdminError};
use crate::claim::{Claim, ClaimUsage, StampDevice};
use crate::device::{self, BlockingDisk, DeviceSharing};
use crate::handover::HandoverReceiver;
use crate::lifecycle::{MountHandle, MountPhase};
use crate::lockspace::Lockspace;
use crate::mount_error::{MOUNTS_MAX, MountSetupError};
use crate::mount_host::{ClusterState, MountHost};

/// How long mount.gfs2 may take to create the kernel mount.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new mount waits for the previous mount of its device to close.
pub(crate) const UNMOUNT_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The table of this node's mounts, which serves the daemon's GFS2 requests.
#[derive(Default)]
pub struct MountManager {
    all: Mutex<Vec<Arc<MountHandle>>>,
    /// The devices and lock tables of mounts that are starting and are not yet in `all`.
    starting: Mutex<Vec<String>>,
    next_socket_id: AtomicU64,
}

/// The lockspace of a lock table.
fn lockspace(host: &dyn MountHost, table: &str) -> Result<Lockspace, MountSetupError> {
    let (cluster, name) = table
        .split_once(':')
        .filter(|(_, name)| !name.is_empty())
        .ok_or_else(|| MountSetupError::InvalidLockTable(table.to_owned()))?;

    let (locks, local_cluster) = host.locks().map_err(MountSetupError::NoLockManager)?;
    if local_cluster != cluster {
        return Err(MountSetupError::ForeignCluster {
            cluster: cluster.to_owned(),
            local_cluster,
            name: name.to_owned(),
        });
    }

    Ok(Lockspace { locks, name: name.to_owned() })
}

fn superblock(disk: &mut dyn Disk) -> Result<Superblock, MountSetupError> {
    let mut bytes = [0; 512];
    if disk.read(SUPERBLOCK_OFFSET, &mut bytes).is_ok() && !MetaType::Superblock.is(&bytes) {
        return Err(MountSetupError::NoSuperblock);
    }

    FileSystem::find(disk).map(|system| system.superblock).map_err(|e| match e {
        MountError::Read(_) => MountSetupError::Unreadable(e),
        e => e.into(),
    })
}

fn stamp_device(
    registered: Option<&Arc<dyn BlockDevice>>,
    path: &str,
    is_read_only: bool,
) -> std::io::Result<StampDevice> {
    registered.map_or_else(
        || StampDevice::open(path, is_read_only),
        |device| Ok(StampDevice::Registry(Arc::clone(device))),
    )
}

/// Opens the device unless it is already `registered`, claims it in the cluster, and starts the mount's thread.
fn open_and_start(
    host: &dyn MountHost,
    (options, superblock): (MountRequest, &Superblock),
    registered: Option<&Arc<dyn BlockDevice>>,
    lockspace: Option<Lockspace>,
    report: &mut dyn FnMut(MountProgress),
) -> Result<Arc<MountHandle>, MountSetupError> {
    let sharing = if lockspace.is_some() { DeviceSharing::Nodes } else { DeviceSharing::Exclusive };
    let (device, is_same_device) = match registered {
        Some(device) => {
            let hold = host.hold_block_device(&options.device);
            ((Arc::clone(device), hold), host.check_registered(&options.device, device))
        }
        None => {
            let (device, lock) = device::open(&options.device, sharing, options.spectator)?;
            ((device, Box::new(lock) as Box<dyn Send>), crate::probes::check_path(&options.device))
        }
    };

    let user = lockspace.as_ref().map(Lockspace::add_user);
    let usage = match (lockspace.clone(), options.spectator) {
        (Some(lockspace), false) => Some(ClaimUsage::Shared(lockspace)),
        (Some(lockspace), true) => Some(ClaimUsage::Spectator(lockspace)),
        (None, false) => Some(ClaimUsage::Exclusive),
        // A spectator without a lockspace neither writes nor takes locks.
        (None, true) => None,
    };

    let open = || stamp_device(registered, &options.device, options.spectator);
    let progress = &mut |reason| report(MountProgress::Waiting(Some(reason)));
    let claim = usage.map(|usage| Claim::acquire(host, superblock, &usage, &open, progress));
    let claim = claim.transpose()?.unwrap_or_default();

    MountHandle::start(options, device, (lockspace, user), (claim, is_same_device), host.peer_restarts())
}

impl MountManager {
    /// All mounts that have not finished closing.
    pub(crate) fn all(&self) -> Vec<Arc<MountHandle>> {
        lock(&self.all)
            .iter()
            .filter(|mount| !matches!(mount.state().phase, MountPhase::Closed(_)))
            .cloned()
            .collect()
    }

    /// The current status of all mounts.
    pub fn list(&self) -> Vec<gfs2_api::MountStatus> {
        self.all().iter().map(|mount| mount.status()).collect()
    }

    /// Describes the mounts whose device has one of these names.
    pub fn users(&self, names: &[String]) -> Vec<String> {
        let matching = self.all().into_iter().filter(|mount| mount.is_on(names));
        matching.map(|mount| format!("the GFS2 mount at {}", mount.options.path)).collect()
    }

    /// Records that a device was renamed, so that its mount is found under the new name.
    pub fn device_renamed(&self, old: &str, new: &str) {
        for mount in self.all() {
            let mut name = lock(&mount.device_name);
            if *name == old {
                new.clone_into(&mut name);
            }
        }
    }

    /// The mount points of the cluster's file systems.
    pub fn shared(&self) -> Vec<String> {
        let is_shared =
            |mount: &&Arc<MountHandle>| mount.lockspace.is_some() || mount.state().has_mandatory_claim();
        self.all().iter().filter(is_shared).map(|mount| mount.options.path.clone()).collect()
    }

    /// The devices of the cluster mounts that may write.
    pub fn shared_devices(&self) -> Vec<String> {
        let may_write = |mount: &&Arc<MountHandle>| mount.lockspace.is_some() && !mount.options.spectator;
        self.all().iter().filter(may_write).map(|mount| mount.options.device.clone()).collect()
    }

    /// Mounts a file system. The client receives progress through `report`, and hands over the FUSE connection.
    fn mount(
        &self,
        host: &dyn MountHost,
        mut options: MountRequest,
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<(), MountSetupError> {
        if options
            .pid_namespace
            .take()
            .zip(gfs2_api::pid_namespace())
            .is_some_and(|(client_namespace, daemon_namespace)| client_namespace != daemon_namespace)
        {
            return Err(MountSetupError::PidNamespace);
        }

        let handle = self.start(host, options, report)?;
        let served = self.serve(host, &handle, report);
        if served.is_err() {
            handle.close();
            handle.wait_until_closed(UNMOUNT_WAIT_TIMEOUT);
        }
        served
    }

    pub(crate) fn start(
        &self,
        host: &dyn MountHost,
        mut options: MountRequest,
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<Arc<MountHandle>, MountSetupError> {
        let registered = host.device(&options.device);
        let read_only_device = match &registered {
            Some((_, device)) => Arc::clone(device),
            None => device::open(&options.device, DeviceSharing::Unknown, true)?.0,
        };

        let canonical_path = || Some(std::fs::canonicalize(&options.device).ok()?.to_str()?.to_owned());
        options.device = registered
            .as_ref()
            .map(|(name, _)| name.clone())
            .or_else(canonical_path)
            .unwrap_or(options.device);

        let registered = registered.map(|(_, device)| device);
        let mut disk = BlockingDisk::open(read_only_device, || None)?;
        let superblock = superblock(&mut disk)?;
        drop(disk);

        if registered
            .as_ref()
            .map_or_else(|| device::is_write_protected(&options.device), |device| device.features().read_only)
        {
            if !options.ro && !options.spectator {
                return Err(MountSetupError::ReadOnly);
            }
            options.spectator = true;
        }

        let protocol = options.lockproto.get_or_insert_with(|| text(&superblock.lock_protocol)).clone();
        let table = options.locktable.get_or_insert_with(|| text(&superblock.lock_table)).clone();
        let lockspace = match &*protocol {
            "lock_nolock" => None,
            "lock_dlm" => {
                remote::check_shared(&options.device)
                    .map_err(|error| MountSetupError::NotShareable(error.into()))?;
                crate::syscall_inspect::check_access()?;
                let lockspace = lockspace(host, &table)?;

                if !options.spectator {
                    host.check_fencing(&options.device).map_err(MountSetupError::Unfenceable)?;
                }

                Some(lockspace)
            }
            other => return Err(MountSetupError::UnknownProtocol(other.to_owned())),
        };

        let names: Vec<String> =
            [options.device.clone()].into_iter().chain(lockspace.as_ref().map(|_| table)).collect();
        self.reserve(&names, report)?;

        let handle = open_and_start(host, (options, &superblock), registered.as_ref(), lockspace, report);
        let mut all = lock(&self.all);
        all.retain(|mount| !matches!(mount.state().phase, MountPhase::Closed(_)));
        all.extend(handle.iter().cloned());
        drop(all);
        lock(&self.starting).retain(|name| !names.contains(name));
        handle
    }

    /// Claims a device for a tool; see [`gfs2_api::ClaimDevice`].
    fn claim(
        &self,
        host: &dyn MountHost,
        device: &str,
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<bool, MountSetupError> {
        if matches!(host.cluster(), ClusterState::Outside) {
            return Ok(false);
        }

        let registered = host.device(device).map(|(_, device)| device);
        let read_only_device = registered
            .clone()
            .map_or_else(|| device::open(device, DeviceSharing::Unknown, true).map(|opened| opened.0), Ok)?;
        let mut bytes = [0; 512];
        let mut disk = BlockingDisk::open(read_only_device, || None)?;

        disk.read(SUPERBLOCK_OFFSET, &mut bytes)?;
        drop(disk);

        let open = || stamp_device(registered.as_ref(), device, false);
        let progress = &mut |reason| report(MountProgress::Waiting(Some(reason)));
        let claim = Claim::acquire(host, &Superblock::read(&bytes), &ClaimUsage::Exclusive, &open, progress)?;
        if !claim.is_empty() {
            let socket =
                host.socket_directory().join(self.next_socket_id.fetch_add(1, Ordering::Relaxed).to_string());
            let held = crate::claim::tools::hold_for_tool(claim, &socket, || {
                report(MountProgress::Claimed(socket.clone()));
            });

            held.map_err(|e| MountSetupError::ClaimHandover(socket, e))?;
        }

        Ok(true)
    }

    /// Describes the dead and withdrawn mounts, as pairs of a device and a message. For a withdrawn mount, the message is the same as
    /// its health probe's, but the probe may lag by up to a second.
    ///
    /// `inherited` are the mounts that wait to be resumed.
    pub fn failures(
        &self,
        root: &Root,
        mounts: &[gfs2_api::MountStatus],
        inherited: &[gfs2_api::DeviceNumber],
    ) -> Vec<(Option<String>, String)> {
        let withdrawn = mounts.iter().filter_map(|mount| {
            let failure = crate::probes::withdrawn(&mount.options, mount.withdraw_reason.as_ref()?);
            let problem = format!("{}: {failure}", crate::probes::subject(&mount.options));
            Some((Some(mount.options.device.clone()), problem))
        });

        let number = |handle: &Arc<MountHandle>| {
            Some(handle.state()).filter(|state| state.phase == MountPhase::Mounted)?.number
        };
        withdrawn
            .chain(crate::probes::dead_mounts(root, &|| {
                self.all().iter().filter_map(number).chain(inherited.iter().copied()).collect()
            }))
            .collect()
    }

    /// Reserves a device and a lock table, each of which can be mounted only once per node.
    fn reserve(
        &self,
        names: &[String],
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<(), MountSetupError> {
        let conflicts = |mount: &Arc<MountHandle>| {
            let table = mount.options.locktable.as_ref().filter(|_| mount.lockspace.is_some());
            mount.is_on(names) || table.is_some_and(|table| names.contains(table))
        };
        for mount in self.all().iter().filter(|mount| conflicts(mount)) {
            let started_at = Instant::now();
            mount.release_sentinel(|| started_at.elapsed() < UNMOUNT_WAIT_TIMEOUT);

            // The kernel ends the FUSE connection before umount returns, but the mount's thread may not have noticed yet.
            if mount.wait_until_closed(Duration::from_millis(200)).is_none()
                && mount.state().phase == MountPhase::Unmounting
            {
                mount.wait_until_closed(UNMOUNT_WAIT_TIMEOUT);
            }
        }

        let same_device = self.all().into_iter().find(|mount| mount.is_on(names));
        if let Some(number) = same_device.and_then(|mount| mount.state().number) {
            report(MountProgress::AlreadyMounted(number));
        }

        let mut starting = lock(&self.starting);
        let all = self.all();
        match all.iter().find(|mount| conflicts(mount)) {
            Some(other) if other.is_on(names) => {
                Err(MountSetupError::AlreadyMounted(other.options.path.clone()))
            }
            Some(other) => Err(MountSetupError::LockTableInUse {
                device: other.options.device.clone(),
                path: other.options.path.clone(),
            }),
            None if names.iter().any(|name| starting.contains(name)) => Err(MountSetupError::MountInProgress),
            None if all.len() >= MOUNTS_MAX => Err(MountSetupError::TooManyMounts),
            None => {
                starting.extend_from_slice(names);
                Ok(())
            }
        }
    }

    fn serve(
        &self,
        host: &dyn MountHost,
        handle: &Arc<MountHandle>,
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<(), MountSetupError> {
        let mut report_progress = || {
            report(MountProgress::Waiting(handle.with_node(|node| node.glocks.blocked_by()).ok().flatten()));
        };
        handle.run(&mut report_progress, async |node| node.mount().await)?;

        let handover = HandoverReceiver::bind(
            &host.socket_directory(),
            self.next_socket_id.fetch_add(1, Ordering::Relaxed),
        )
        .and_then(|receiver| {
            report(MountProgress::Ready {
                socket: receiver.path.clone(),
                device: handle.options.device.clone(),
            });

            let (fuse, number) = receiver.receive(HANDOVER_TIMEOUT)?;
            handle.serve(fuse, number, |_| ())
        });

        handover.map_err(MountSetupError::FuseHandover)?;
        tracing::info!(device = %handle.options.device, path = %handle.options.path, "GFS2: mounted");
        Ok(())
    }

    /// Runs an administrative request on a mount. `report` receives progress reports.
    fn administer(&self, request: AdminRequest, report: &mut dyn FnMut(u64)) -> Result<Value, AdminError> {
        // Take the newest match, because the kernel reuses the device number of a mount that has ended.
        let handle =
            lock(&self.all).iter().rfind(|mount| mount.state().number == Some(request.number)).cloned();
        admin::run(handle.as_ref().ok_or(AdminError::UnknownMount)?, request.order, report)
    }

    /// Closes all mounts, within about `limit`.
    pub fn close(&self, limit: Duration) {
        let all = self.all();
        let started_at = Instant::now();

        // Close in reverse order, because a mount's device may be a file on an earlier mount.
        let is_closed = |mount: &Arc<MountHandle>| {
            if !mount.write_back_mappings(limit.saturating_sub(started_at.elapsed()) * 2 / 3) {
                tracing::error!(device = %mount.options.device, "GFS2: timed out writing back mapped files; changes since their last msync may be lost");
            }

            mount.close();
            mount.wait_until_closed(limit.saturating_sub(started_at.elapsed())).is_some()
        };

        for mount in all.iter().rev().filter(|mount| !is_closed(mount)) {
            tracing::error!(device = %mount.options.device, "GFS2: timed out closing the file system; its journal will be replayed");
            // Withdraw, because the glocks must not be released before the last write has finished.
            if let Err(e) = mount.with_node(|node| node.withdraw("the node daemon is stopping")) {
                tracing::warn!(device = %mount.options.device, error = %e, "GFS2: cannot withdraw the mount");
            }
        }
    }
}
