//! All mounts of a node.

pub(crate) mod claim;
pub(crate) mod lockspace;
pub(crate) mod probes;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{Root, lock};
use block::BlockDevice;
use gfs2_core::{FileSystem, MountError};
use gfs2_ondisk::{Disk, MetaType, SUPERBLOCK_AT, Superblock, text};
use ha_locks::LockManager;
use serde_json::Value;

use self::claim::{Claim, ClaimUsage, StampDevice};
use self::lockspace::Lockspace;
use self::probes::DeviceCheck;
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
    fn locks(&self) -> Result<(Arc<LockManager>, String), String>;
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
    coming: Mutex<Vec<String>>,
    count: AtomicU64,
}

/// The lockspace of a lock table.
fn lockspace(around: &dyn MountHost, table: &str) -> Result<Lockspace, String> {
    let (cluster, name) = table.split_once(':').filter(|(_, name)| !name.is_empty()).ok_or_else(|| {
        format!(
            "its lock table is {table:?}, and has to be CLUSTER:NAME; `tunegfs2 -o locktable=` changes it"
        )
    })?;
    let alone = "on one node alone, `-o lockproto=lock_nolock` mounts it without a cluster";
    let (locks, own) = around.locks().map_err(|why| format!("it is a cluster's, and {why}; {alone}"))?;
    if own != cluster {
        return Err(format!(
            "it is of the cluster {cluster:?}, and this node is in {own:?}; `tunegfs2 -o locktable={own}:{name}` changes that"
        ));
    }
    Ok(Lockspace { locks, name: name.to_owned() })
}

fn superblock(disk: &mut dyn Disk) -> Result<Superblock, String> {
    let mut bytes = [0; 512];
    if disk.read(SUPERBLOCK_AT, &mut bytes).is_ok() && !MetaType::Superblock.is(&bytes) {
        return Err(format!(
            "there is no GFS2 on it: no superblock at byte {SUPERBLOCK_AT}; if there was one, fsck.gfs2 can rebuild it"
        ));
    }
    FileSystem::find(disk).map(|system| system.superblock).map_err(|e| match e {
        MountError::Trouble(e) => format!(
            "it cannot be read, is damaged, or is larger than its device, which `fsck.gfs2 -n` tells: {e}"
        ),
        e => e.to_string(),
    })
}

fn medium(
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
    around: &dyn MountHost,
    (wish, superblock): (MountRequest, &Superblock),
    known: Option<&Arc<dyn BlockDevice>>,
    lockspace: Option<Lockspace>,
    tell: &mut dyn FnMut(MountProgress),
) -> Result<Arc<MountHandle>, String> {
    let others = if lockspace.is_some() { DeviceSharing::Nodes } else { DeviceSharing::None };
    let (device, is_same_device) = match known {
        Some(device) => ((Arc::clone(device), None), around.check_registered(&wish.device, device)),
        None => (device::open(&wish.device, others, wish.spectator)?, probes::check_path(&wish.device)),
    };
    let user = lockspace.as_ref().map(Lockspace::add_user);
    let usage = match (lockspace.clone(), wish.spectator) {
        (Some(lockspace), false) => Some(ClaimUsage::Shared(lockspace)),
        (Some(lockspace), true) => Some(ClaimUsage::Spectator(lockspace)),
        (None, false) => Some(ClaimUsage::Exclusive),
        // A spectator without a lockspace neither writes nor takes locks.
        (None, true) => None,
    };
    let open = || medium(known, &wish.device, wish.spectator);
    let progress = &mut |what| tell(MountProgress::Waits(Some(what)));
    let claim = usage.map(|usage| Claim::acquire(around, superblock, &usage, &open, progress));
    let claim = claim.transpose().map_err(|e| e.to_string())?.unwrap_or_default();
    MountHandle::start(wish, device, (lockspace, user), (claim, is_same_device))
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
        let on_it = self.all().into_iter().filter(|one| names.contains(&one.wish.device));
        on_it.map(|one| format!("the GFS2 at {}", one.wish.path)).collect()
    }

    /// The mount points of the cluster's file systems.
    pub fn shared(&self) -> Vec<String> {
        let is_shared =
            |one: &&Arc<MountHandle>| one.lockspace.is_some() || one.state().has_mandatory_claim();
        self.all().iter().filter(is_shared).map(|one| one.wish.path.clone()).collect()
    }

    /// Mounts a file system. The client that receives the progress steps hands over the FUSE connection.
    pub fn mount(
        &self,
        around: &dyn MountHost,
        mut wish: MountRequest,
        tell: &mut dyn FnMut(MountProgress),
    ) -> Result<(), String> {
        if wish.pid_namespace.take().zip(api::pid_namespace()).is_some_and(|(theirs, ours)| theirs != ours) {
            let text = "mount.gfs2 runs in another PID namespace than plinthd; mount it on the host, and bind-mount it into the container";
            return Err(text.into());
        }
        let mounted = self.start(around, wish, tell)?;
        let served = self.serve(around, &mounted, tell);
        if served.is_err() {
            mounted.close();
            mounted.wait_until_closed(UNMOUNT_WAIT_TIMEOUT);
        }
        served
    }

    fn start(
        &self,
        around: &dyn MountHost,
        mut wish: MountRequest,
        tell: &mut dyn FnMut(MountProgress),
    ) -> Result<Arc<MountHandle>, String> {
        let known = around.device(&wish.device);
        let seen = match &known {
            Some((_, device)) => Arc::clone(device),
            None => device::open(&wish.device, DeviceSharing::Unknown, true)?.0,
        };
        let real = || Some(std::fs::canonicalize(&wish.device).ok()?.to_str()?.to_owned());
        wish.device = known.as_ref().map(|(name, _)| name.clone()).or_else(real).unwrap_or(wish.device);
        let known = known.map(|(_, device)| device);
        let mut disk = BlockingDisk::open(seen, || None).map_err(|e| e.to_string())?;
        let superblock = superblock(&mut disk)?;
        drop(disk);
        if known
            .as_ref()
            .map_or_else(|| device::is_protected(&wish.device), |device| device.features().read_only)
        {
            if !wish.ro && !wish.spectator {
                return Err("the device is read-only on this node, as a replica in the secondary role is; mount it with `-o ro`".into());
            }
            wish.spectator = true;
        }
        let protocol = wish.lockproto.get_or_insert_with(|| text(&superblock.lock_protocol)).clone();
        let table = wish.locktable.get_or_insert_with(|| text(&superblock.lock_table)).clone();
        let lockspace = match &*protocol {
            "lock_nolock" => None,
            "lock_dlm" => {
                remote::check_shared(&wish.device).map_err(|why| {
                    format!("{why}; `-o lockproto=lock_nolock` mounts it on this node alone")
                })?;
                crate::syscall_inspect::check_access()?;
                Some(lockspace(around, &table)?)
            }
            other => {
                return Err(format!(
                    "there is no lock protocol {other:?}; there are lock_dlm and lock_nolock"
                ));
            }
        };
        let names: Vec<String> =
            [wish.device.clone()].into_iter().chain(lockspace.as_ref().map(|_| table)).collect();
        self.reserve(&names, tell)?;
        let mounted = open_and_start(around, (wish, &superblock), known.as_ref(), lockspace, tell);
        let mut all = lock(&self.all);
        all.retain(|one| !matches!(one.state().phase, MountPhase::Over(_)));
        all.extend(mounted.iter().cloned());
        drop(all);
        lock(&self.coming).retain(|name| !names.contains(name));
        mounted
    }

    /// Claims a device for a tool; see [`api::CLAIM`].
    pub fn claim(
        &self,
        around: &dyn MountHost,
        device: &str,
        tell: &mut dyn FnMut(MountProgress),
    ) -> Result<bool, String> {
        if matches!(around.cluster(), ClusterState::Outside) {
            return Ok(false);
        }
        let known = around.device(device).map(|(_, device)| device);
        let seen = known
            .clone()
            .map_or_else(|| device::open(device, DeviceSharing::Unknown, true).map(|opened| opened.0), Ok)?;
        let mut bytes = [0; 512];
        let mut disk = BlockingDisk::open(seen, || None).map_err(|e| e.to_string())?;
        disk.read(SUPERBLOCK_AT, &mut bytes).map_err(|e| e.to_string())?;
        drop(disk);
        let open = || medium(known.as_ref(), device, false);
        let progress = &mut |what| tell(MountProgress::Waits(Some(what)));
        let claim =
            Claim::acquire(around, &Superblock::read(&bytes), &ClaimUsage::Exclusive, &open, progress);
        let claim = claim.map_err(|e| e.to_string())?;
        if !claim.is_empty() {
            let socket = around.folder().join(self.count.fetch_add(1, Ordering::Relaxed).to_string());
            let held = claim::tools::hold(claim, &socket, || tell(MountProgress::Claimed(socket.clone())));
            held.map_err(|e| format!("cannot hand over the claim at {}: {e}", socket.display()))?;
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
    fn reserve(&self, names: &[String], tell: &mut dyn FnMut(MountProgress)) -> Result<(), String> {
        let is_in_the_way = |one: &Arc<MountHandle>| {
            let table = one.wish.locktable.as_ref().filter(|_| one.lockspace.is_some());
            names.contains(&one.wish.device) || table.is_some_and(|table| names.contains(table))
        };
        for one in self.all().iter().filter(|one| is_in_the_way(one)) {
            // The kernel has ended the connection before umount returns; the mount's thread may not have seen that yet.
            if one.wait_until_closed(Duration::from_millis(200)).is_none()
                && one.state().phase == MountPhase::Unmounting
            {
                one.wait_until_closed(UNMOUNT_WAIT_TIMEOUT);
            }
        }
        let same_device = self.all().into_iter().find(|one| names.contains(&one.wish.device));
        if let Some(number) = same_device.and_then(|one| one.state().number) {
            tell(MountProgress::AlreadyMounted(number));
        }
        let (mut coming, all) = (lock(&self.coming), self.all());
        match all.iter().find(|one| is_in_the_way(one)).map(|one| &one.wish) {
            Some(other) if names.contains(&other.device) => Err(format!(
                "it is mounted at {} already, possibly in another mount namespace, or is still in use after `umount -l`",
                other.path
            )),
            Some(other) => {
                Err(format!("{} has the same lock table, and is mounted at {}", other.device, other.path))
            }
            None if names.iter().any(|name| coming.contains(name)) => {
                Err("it is being mounted already".into())
            }
            None if all.len() >= MOUNTS_MAX => {
                Err(format!("this node has {MOUNTS_MAX} file systems mounted already"))
            }
            None => {
                coming.extend_from_slice(names);
                Ok(())
            }
        }
    }

    fn serve(
        &self,
        around: &dyn MountHost,
        mounted: &Arc<MountHandle>,
        tell: &mut dyn FnMut(MountProgress),
    ) -> Result<(), String> {
        let mut beat = || tell(MountProgress::Waits(mounted.look(gfs2_node::Node::waits_for).ok().flatten()));
        mounted.run(&mut beat, async |node| node.mount().await)?;
        let handed = HandoverReceiver::bind(&around.folder(), self.count.fetch_add(1, Ordering::Relaxed))
            .and_then(|receiver| {
                tell(MountProgress::Ready {
                    socket: receiver.path.clone(),
                    device: mounted.wish.device.clone(),
                });
                let (fuse, number) = receiver.receive(HANDOVER_TIMEOUT)?;
                mounted.serve(fuse, number)
            });
        handed.map_err(|e| format!("the kernel's connection did not come: {e}"))?;
        tracing::info!("GFS2: {} is mounted at {}", mounted.wish.device, mounted.wish.path);
        Ok(())
    }

    /// Runs an administrative request on a mount. `tell` receives progress reports.
    pub fn order(&self, ordered: AdminRequest, tell: &mut dyn FnMut(u64)) -> Result<Value, String> {
        // Take the newest match, because the kernel reuses the device number of a mount that has ended.
        let mounted = lock(&self.all).iter().rfind(|one| one.state().number == Some(ordered.number)).cloned();
        let gone = "the node daemon does not know this mount: it was restarted since; unmount it, and mount it again";
        crate::admin::carry_out(mounted.as_ref().ok_or(gone)?, ordered.order, tell)
    }

    /// Closes all mounts, within about `limit`.
    pub fn close(&self, limit: Duration) {
        let (all, began) = (self.all(), Instant::now());
        // Close in reverse order, because a mount's device may be a file on an earlier mount.
        let is_closed = |one: &Arc<MountHandle>| {
            if !one.write_back_mappings(limit.saturating_sub(began.elapsed()) * 2 / 3) {
                tracing::error!(
                    "GFS2: {}: timed out writing back mapped files; changes since their last msync may be lost",
                    one.wish.device
                );
            }
            one.close();
            one.wait_until_closed(limit.saturating_sub(began.elapsed())).is_some()
        };
        for one in all.iter().rev().filter(|one| !is_closed(one)) {
            tracing::error!("GFS2: {} is not closed in time; its journal will be replayed", one.wish.device);
            // Withdraw, because the glocks must not be released before the last write has finished.
            let _ = one.look(|node| node.withdraw("the node daemon ends"));
        }
    }
}
