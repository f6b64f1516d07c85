//! All mounts of a node.

pub(crate) mod claim;
pub(crate) mod error;
pub(crate) mod lockspace;
pub(crate) mod probes;
mod requests;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{Root, lock};
use block::BlockDevice;
use control::Failure;
use gfs2_core::{FileSystem, MountError};
use gfs2_ondisk::{Disk, MetaType, SUPERBLOCK_AT, Superblock, text};
use ha_locks::LockManager;
use serde_json::Value;

use self::claim::{Claim, ClaimUsage, StampDevice};
use self::error::MountSetupError;
use self::lockspace::Lockspace;
use self::probes::DeviceCheck;
use crate::admin::{self, AdminError};
use crate::api::{self, AdminRequest, MountProgress, MountRequest};
use crate::device::{self, BlockingDisk, DeviceSharing};
use crate::handover::HandoverReceiver;
use crate::lifecycle::{MountHandle, MountPhase};

/// The maximum number of mounts per node. Each needs a thread and a cluster group.
const MOUNTS_MAX: usize = 48;
/// How long mount.gfs2 may take to create the kernel mount.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new mount waits for the previous mount of its device to close.
const UNMOUNT_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether this node can ask other nodes about their mounts.
pub enum ClusterState {
    /// The node is not in a cluster.
    Outside,
    /// The node belongs to a cluster, but is not a member of a quorate view.
    Inquorate {
        /// The cluster's name.
        cluster: String,
        /// The reason.
        why: String,
    },
    /// The node is a member of a quorate view.
    Member {
        /// The lock manager.
        locks: Arc<LockManager>,
        /// The cluster's name.
        cluster: String,
    },
}

/// The services that mounts need from the node daemon.
pub trait MountHost {
    /// Looks up a name or a path in the registry. Returns the device with its registry name.
    fn device(&self, name: &str) -> Option<(String, Arc<dyn BlockDevice>)>;
    /// The lock manager and the cluster's name, or the reason why no lock manager is available.
    fn locks(&self) -> Result<(Arc<LockManager>, String), Failure>;
    /// This node's state in its cluster.
    fn cluster(&self) -> ClusterState;
    /// Checks that `device`, which was opened as `name`, is still in the registry under any name.
    fn check_registered(&self, name: &str, device: &Arc<dyn BlockDevice>) -> DeviceCheck;
    /// A directory for sockets.
    fn folder(&self) -> PathBuf;
}

/// The table of this node's mounts, which serves the daemon's GFS2 requests.
#[derive(Default)]
pub struct MountManager {
    all: Mutex<Vec<Arc<MountHandle>>>,
    /// The devices and lock tables of mounts that are starting and are not yet in `all`.
    starting: Mutex<Vec<String>>,
    count: AtomicU64,
}

/// The lockspace of a lock table.
fn lockspace(host: &dyn MountHost, table: &str) -> Result<Lockspace, MountSetupError> {
    let (cluster, name) = table
        .split_once(':')
        .filter(|(_, name)| !name.is_empty())
        .ok_or_else(|| MountSetupError::InvalidLockTable(table.to_owned()))?;
    let (locks, own) = host.locks().map_err(MountSetupError::NoLockManager)?;
    if own != cluster {
        return Err(MountSetupError::ForeignCluster {
            cluster: cluster.to_owned(),
            own,
            name: name.to_owned(),
        });
    }
    Ok(Lockspace { locks, name: name.to_owned() })
}

fn superblock(disk: &mut dyn Disk) -> Result<Superblock, MountSetupError> {
    let mut bytes = [0; 512];
    if disk.read(SUPERBLOCK_AT, &mut bytes).is_ok() && !MetaType::Superblock.is(&bytes) {
        return Err(MountSetupError::NoSuperblock);
    }
    FileSystem::find(disk).map(|system| system.superblock).map_err(|e| match e {
        MountError::Trouble(_) => MountSetupError::Unreadable(e),
        e => e.into(),
    })
}

fn stamp_device(
    known: Option<&Arc<dyn BlockDevice>>,
    path: &str,
    is_read_only: bool,
) -> std::io::Result<StampDevice> {
    known.map_or_else(
        || StampDevice::open(path, is_read_only),
        |device| Ok(StampDevice::Registry(Arc::clone(device))),
    )
}

/// Opens the device unless it is `known` to the registry, claims it in the cluster, and starts the mount's thread.
fn open_and_start(
    host: &dyn MountHost,
    (options, superblock): (MountRequest, &Superblock),
    known: Option<&Arc<dyn BlockDevice>>,
    lockspace: Option<Lockspace>,
    report: &mut dyn FnMut(MountProgress),
) -> Result<Arc<MountHandle>, MountSetupError> {
    let others = if lockspace.is_some() { DeviceSharing::Nodes } else { DeviceSharing::None };
    let (device, is_same_device) = match known {
        Some(device) => ((Arc::clone(device), None), host.check_registered(&options.device, device)),
        None => {
            (device::open(&options.device, others, options.spectator)?, probes::check_path(&options.device))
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
    let open = || stamp_device(known, &options.device, options.spectator);
    let progress = &mut |what| report(MountProgress::Waits(Some(what)));
    let claim = usage.map(|usage| Claim::acquire(host, superblock, &usage, &open, progress));
    let claim = claim.transpose()?.unwrap_or_default();
    MountHandle::start(options, device, (lockspace, user), (claim, is_same_device))
}

impl MountManager {
    /// All mounts that have not finished closing.
    fn all(&self) -> Vec<Arc<MountHandle>> {
        lock(&self.all)
            .iter()
            .filter(|one| !matches!(one.state().phase, MountPhase::Over(_)))
            .cloned()
            .collect()
    }

    /// The current status of all mounts.
    pub fn list(&self) -> Vec<api::MountStatus> {
        self.all().iter().map(|one| one.view()).collect()
    }

    /// Describes the mounts whose device has one of these names.
    pub fn users(&self, names: &[String]) -> Vec<String> {
        let on_it = self.all().into_iter().filter(|one| names.contains(&one.options.device));
        on_it.map(|one| format!("the GFS2 at {}", one.options.path)).collect()
    }

    /// The mount points of the cluster's file systems.
    pub fn shared(&self) -> Vec<String> {
        let is_shared =
            |one: &&Arc<MountHandle>| one.lockspace.is_some() || one.state().has_mandatory_claim();
        self.all().iter().filter(is_shared).map(|one| one.options.path.clone()).collect()
    }

    /// Mounts a file system. The client that receives the progress steps hands over the FUSE connection.
    fn mount(
        &self,
        host: &dyn MountHost,
        mut options: MountRequest,
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<(), MountSetupError> {
        if options.pid_namespace.take().zip(api::pid_namespace()).is_some_and(|(theirs, ours)| theirs != ours)
        {
            return Err(MountSetupError::PidNamespace);
        }
        let mounted = self.start(host, options, report)?;
        let served = self.serve(host, &mounted, report);
        if served.is_err() {
            mounted.close();
            mounted.wait_until_closed(UNMOUNT_WAIT_TIMEOUT);
        }
        served
    }

    fn start(
        &self,
        host: &dyn MountHost,
        mut options: MountRequest,
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<Arc<MountHandle>, MountSetupError> {
        let known = host.device(&options.device);
        let seen = match &known {
            Some((_, device)) => Arc::clone(device),
            None => device::open(&options.device, DeviceSharing::Unknown, true)?.0,
        };
        let real = || Some(std::fs::canonicalize(&options.device).ok()?.to_str()?.to_owned());
        options.device = known.as_ref().map(|(name, _)| name.clone()).or_else(real).unwrap_or(options.device);
        let known = known.map(|(_, device)| device);
        let mut disk = BlockingDisk::open(seen, || None)?;
        let superblock = superblock(&mut disk)?;
        drop(disk);
        if known
            .as_ref()
            .map_or_else(|| device::is_protected(&options.device), |device| device.features().read_only)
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
                    .map_err(|why| MountSetupError::NotShareable(why.into()))?;
                crate::syscall_inspect::check_access()?;
                Some(lockspace(host, &table)?)
            }
            other => return Err(MountSetupError::UnknownProtocol(other.to_owned())),
        };
        let names: Vec<String> =
            [options.device.clone()].into_iter().chain(lockspace.as_ref().map(|_| table)).collect();
        self.reserve(&names, report)?;
        let mounted = open_and_start(host, (options, &superblock), known.as_ref(), lockspace, report);
        let mut all = lock(&self.all);
        all.retain(|one| !matches!(one.state().phase, MountPhase::Over(_)));
        all.extend(mounted.iter().cloned());
        drop(all);
        lock(&self.starting).retain(|name| !names.contains(name));
        mounted
    }

    /// Claims a device for a tool; see [`api::ClaimDevice`].
    fn claim(
        &self,
        host: &dyn MountHost,
        device: &str,
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<bool, MountSetupError> {
        if matches!(host.cluster(), ClusterState::Outside) {
            return Ok(false);
        }
        let known = host.device(device).map(|(_, device)| device);
        let seen = known
            .clone()
            .map_or_else(|| device::open(device, DeviceSharing::Unknown, true).map(|opened| opened.0), Ok)?;
        let mut bytes = [0; 512];
        let mut disk = BlockingDisk::open(seen, || None)?;
        disk.read(SUPERBLOCK_AT, &mut bytes)?;
        drop(disk);
        let open = || stamp_device(known.as_ref(), device, false);
        let progress = &mut |what| report(MountProgress::Waits(Some(what)));
        let claim = Claim::acquire(host, &Superblock::read(&bytes), &ClaimUsage::Exclusive, &open, progress)?;
        if !claim.is_empty() {
            let socket = host.folder().join(self.count.fetch_add(1, Ordering::Relaxed).to_string());
            let held = claim::tools::hold(claim, &socket, || report(MountProgress::Claimed(socket.clone())));
            held.map_err(|e| MountSetupError::ClaimHandover(socket, e))?;
        }
        Ok(true)
    }

    /// Dead and withdrawn mounts. A withdrawal has the same text as in the health verdict, which follows within a second.
    pub fn failures(&self, root: &Root, mounts: &[api::MountStatus]) -> Vec<String> {
        let withdrawn = mounts.iter().filter_map(|mount| {
            let failure = probes::withdrawn(&mount.options, mount.why.as_ref()?);
            Some(format!("{}: {failure}", probes::subject(&mount.options)))
        });
        let number = |one: &Arc<MountHandle>| {
            Some(one.state()).filter(|state| state.phase == MountPhase::Mounted)?.number
        };
        withdrawn
            .chain(probes::dead_mounts(root, &|| self.all().iter().filter_map(number).collect()))
            .collect()
    }

    /// Reserves a device and a lock table, each of which can be mounted only once per node.
    fn reserve(
        &self,
        names: &[String],
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<(), MountSetupError> {
        let conflicts = |one: &Arc<MountHandle>| {
            let table = one.options.locktable.as_ref().filter(|_| one.lockspace.is_some());
            names.contains(&one.options.device) || table.is_some_and(|table| names.contains(table))
        };
        for one in self.all().iter().filter(|one| conflicts(one)) {
            // The kernel has ended the connection before umount returns; the mount's thread may not have seen that yet.
            if one.wait_until_closed(Duration::from_millis(200)).is_none()
                && one.state().phase == MountPhase::Unmounting
            {
                one.wait_until_closed(UNMOUNT_WAIT_TIMEOUT);
            }
        }
        let same_device = self.all().into_iter().find(|one| names.contains(&one.options.device));
        if let Some(number) = same_device.and_then(|one| one.state().number) {
            report(MountProgress::AlreadyMounted(number));
        }
        let (mut starting, all) = (lock(&self.starting), self.all());
        match all.iter().find(|one| conflicts(one)).map(|one| &one.options) {
            Some(other) if names.contains(&other.device) => {
                Err(MountSetupError::AlreadyMounted(other.path.clone()))
            }
            Some(other) => Err(MountSetupError::LockTableInUse {
                device: other.device.clone(),
                path: other.path.clone(),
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
        mounted: &Arc<MountHandle>,
        report: &mut dyn FnMut(MountProgress),
    ) -> Result<(), MountSetupError> {
        let mut beat =
            || report(MountProgress::Waits(mounted.look(gfs2_node::Node::waits_for).ok().flatten()));
        mounted.run(&mut beat, async |node| node.mount().await)?;
        let handed = HandoverReceiver::bind(&host.folder(), self.count.fetch_add(1, Ordering::Relaxed))
            .and_then(|receiver| {
                report(MountProgress::Ready {
                    socket: receiver.path.clone(),
                    device: mounted.options.device.clone(),
                });
                let (fuse, number) = receiver.receive(HANDOVER_TIMEOUT)?;
                mounted.serve(fuse, number)
            });
        handed.map_err(MountSetupError::FuseHandover)?;
        tracing::info!("GFS2: {} is mounted at {}", mounted.options.device, mounted.options.path);
        Ok(())
    }

    /// Runs an administrative request on a mount. `report` receives progress reports.
    fn administer(&self, request: AdminRequest, report: &mut dyn FnMut(u64)) -> Result<Value, AdminError> {
        // Take the newest match, because the kernel reuses the device number of a mount that has ended.
        let mounted = lock(&self.all).iter().rfind(|one| one.state().number == Some(request.number)).cloned();
        admin::run(mounted.as_ref().ok_or(AdminError::UnknownMount)?, request.order, report)
    }

    /// Closes all mounts, within about `limit`.
    pub fn close(&self, limit: Duration) {
        let (all, began) = (self.all(), Instant::now());
        // Close in reverse order, because a mount's device may be a file on an earlier mount.
        let is_closed = |one: &Arc<MountHandle>| {
            if !one.write_back_mappings(limit.saturating_sub(began.elapsed()) * 2 / 3) {
                tracing::error!(
                    "GFS2: {}: timed out writing back mapped files; changes since their last msync may be lost",
                    one.options.device
                );
            }
            one.close();
            one.wait_until_closed(limit.saturating_sub(began.elapsed())).is_some()
        };
        for one in all.iter().rev().filter(|one| !is_closed(one)) {
            tracing::error!(
                "GFS2: {} is not closed in time; its journal will be replayed",
                one.options.device
            );
            // Withdraw, because the glocks must not be released before the last write has finished.
            if let Err(e) = one.look(|node| node.withdraw("the node daemon ends")) {
                tracing::warn!("GFS2: cannot withdraw {}: {e}", one.options.device);
            }
        }
    }
}
