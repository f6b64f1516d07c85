//! Finds, grows and removes the disks of volumes, with the kernel's initiator or with Plinth's.

use std::collections::BTreeSet;
use std::fs;
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use base::Root;
use tonic::Status;

use crate::CsiResult;
use crate::address::{LunAddress, LunId};
use crate::login::Logins;
use crate::messages::StringMap;
use crate::mounts::Mount;
use crate::multipath::{Multipath, find_map, map_wwn};
use crate::programs::{HostCommand, wait_for};
use crate::sysfs::{Disk, KernelSession};

const NAME_FILE: &str = "/etc/iscsi/initiatorname.iscsi";
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
/// How long a disk that fails I/O is expected to be replaced. After that, the cause may be another node's reservation.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(6);

/// Whether this may be the disk of an earlier mapping, which Plinth's initiator has yet to replace.
fn may_be_stale(disk: &Disk) -> bool {
    !disk.is_kernel_iscsi() && fs::File::open(disk.path()).and_then(|device| device.sync_all()).is_err()
}

pub fn initiator_name(root: &Root) -> anyhow::Result<String> {
    let advice = || {
        format!(
            "cannot read an InitiatorName from {NAME_FILE}; install and start an iSCSI initiator on this node"
        )
    };

    let text = base::text::file_text(&fs::read(root.join(NAME_FILE)).with_context(advice)?);
    let name = text.lines().rev().find_map(|line| line.trim().strip_prefix("InitiatorName="));

    Ok(name.with_context(advice)?.trim().to_ascii_lowercase())
}

/// Whether a disk may belong to some mapping of the volume with this WWN. Plinth's initiator does not reveal the WWN of an earlier one.
pub fn may_have_wwn(disk: &Disk, wwn: &str) -> bool {
    disk.has_wwn(wwn) || map_wwn(disk).as_deref() == Some(wwn) || may_be_stale(disk)
}

pub struct Initiator {
    root: Root,
    pub logins: Logins,
    pub multipath: Multipath,
    /// Held shared while a request removes devices, and exclusively while maintenance adds or removes any. Mounts, unmounts and checks run without it.
    pub devices: RwLock<()>,
    /// Whether newly staged volumes use all portals. Earlier ones may have been staged with the other setting.
    pub uses_multipath: bool,
}

impl Initiator {
    pub fn new(root: &Root, logins: Logins, host: HostCommand, uses_multipath: bool) -> Initiator {
        Initiator {
            root: root.clone(),
            logins,
            multipath: Multipath { host },
            devices: RwLock::default(),
            uses_multipath,
        }
    }

    pub fn kernel_sessions(&self, target: &str) -> CsiResult<Vec<KernelSession>> {
        KernelSession::to_target(&self.root, target)
    }

    fn scan(&self, address: &LunAddress) -> CsiResult<()> {
        // Plinth's user-space initiator removes the disks of unmapped volumes itself, so it may scan everything.
        let mut sessions = self.kernel_sessions(&address.target)?;
        if sessions.is_empty() {
            return self.logins.rescan(&address.target);
        }

        let paths = Disk::of_lun(&address.id)?;
        paths.iter().try_for_each(Disk::refresh)?;
        sessions.retain(KernelSession::is_logged_in);

        if self.uses_multipath {
            self.multipath.add_paths(&address.id)?;
        } else {
            sessions.truncate(usize::from(paths.is_empty()));
        }

        sessions.iter().try_for_each(|session| session.scan(address.id.lun))
    }

    /// Adds the paths of sessions that were down when a volume was staged.
    pub fn scan_missing_paths(&self, target: &str) -> CsiResult<()> {
        let _devices = self.devices.write().unwrap_or_else(PoisonError::into_inner);
        let disks = Disk::of_target(target)?;
        let mut luns = BTreeSet::new();
        for (lun, disk) in &disks {
            if disk.holders()?.iter().any(|holder| map_wwn(holder).is_some()) {
                luns.insert(*lun);
            }
        }

        for session in self.kernel_sessions(target)?.iter().filter(|session| session.is_logged_in()) {
            let present: BTreeSet<u16> = disks
                .iter()
                .filter(|(_, disk)| disk.session().as_ref() == Some(session))
                .map(|(lun, _)| *lun)
                .collect();
            luns.difference(&present).try_for_each(|lun| session.scan(*lun))?;
        }
        Ok(())
    }

    /// Finds a disk by its links. After a volume has moved to another LUN, its WWN leads to the old disk until that one is idle.
    fn linked_disk(&self, id: &LunId) -> Option<Disk> {
        let by_id = || Disk::at(&self.root.join(format!("/dev/disk/by-id/wwn-0x{}", id.wwn))).ok();
        let disk = by_id().filter(|disk| disk.mapper_uuid().is_none())?;
        let suffix = format!("-lun-{}", id.lun);
        let entries = fs::read_dir(self.root.join("/dev/disk/by-path")).into_iter().flatten().flatten();
        let mut links = Vec::from_iter(entries.map(|entry| entry.path()));

        links.retain(|link| Disk::at(link).is_ok_and(|found| found == disk));

        // A disk has no by-path link if the LUN's previous disk still had that name.
        let is_lun = links.is_empty() || links.iter().any(|link| link.to_string_lossy().ends_with(&suffix));

        // It also has none if it was removed during this search. Its by-id link is removed first.
        by_id().filter(|current| is_lun && *current == disk)
    }

    /// Finds a volume's disk. For the kernel's disks, udev's links are not used, because they can outlive a mapping.
    fn find(&self, id: &LunId) -> CsiResult<Option<Disk>> {
        let disk = match find_map(&id.wwn)? {
            Some(map) if self.is_disk_of(&map, id)? => Some(map),
            _ => Disk::of_lun(id)?.pop(),
        };
        let disk = disk.or_else(|| self.linked_disk(id).filter(|disk| !disk.is_kernel_iscsi()));

        Ok(disk.filter(Disk::is_ready))
    }

    pub fn is_disk_of(&self, disk: &Disk, id: &LunId) -> CsiResult<bool> {
        let paths = disk.paths()?;
        if paths.is_empty() {
            return Ok(self.linked_disk(id).as_ref() == Some(disk));
        }

        Ok(paths.iter().all(|path| path.is_lun(id)))
    }

    pub fn attach(&self, address: &LunAddress, secrets: &StringMap) -> CsiResult<Disk> {
        self.logins.log_in(address, secrets)?;
        let needs_map = self.uses_multipath && !self.kernel_sessions(&address.target)?.is_empty();
        let mut awaited = format!("LUN {} of {}", address.id.lun, address.target);
        if needs_map {
            let _devices = self.devices.read().unwrap_or_else(PoisonError::into_inner);
            self.multipath.prepare(&address.id)?;
            awaited += " as a multipath device; check that multipathd runs, and has no blacklist for it";
        }

        self.scan(address)?;
        let start = Instant::now();
        let mut last_scan = start;

        let disk = wait_for(&awaited, || {
            // A scan skips the LUN while its session recovers, or while the volume's old disk has commands in flight.
            if last_scan.elapsed() >= RESCAN_INTERVAL {
                self.scan(address)?;
                last_scan = Instant::now();
            }

            let disk = self.find(&address.id)?.filter(|disk| !needs_map || disk.mapper_uuid().is_some());
            Ok(disk.filter(|disk| start.elapsed() >= REPLACEMENT_TIMEOUT || !may_be_stale(disk)))
        })?;

        if !disk.holders()?.is_empty() || !needs_map && disk.mapper_uuid().is_some() {
            return Err(Status::failed_precondition(format!(
                "multipathd or LVM has claimed the volume's disk as {}; exclude the pool's disks from it, or run the driver with --multipath",
                disk.path()
            )));
        }

        if needs_map {
            self.multipath.check_queueing(&disk)?;
        }
        Ok(disk)
    }

    /// Removes the kernel's devices for a LUN, unless the volume is also staged elsewhere.
    pub fn detach(&self, id: &LunId) -> CsiResult<()> {
        let _devices = self.devices.read().unwrap_or_else(PoisonError::into_inner);
        let paths = Disk::of_lun(id)?;
        let map = find_map(&id.wwn)?;
        for disk in paths.iter().chain(&map) {
            if let Some(mount) = Mount::of_disk(disk)? {
                tracing::warn!(device = disk.path(), path = %mount.entry.at.display(), "keeping a disk that is still mounted");
                return Ok(());
            }
        }

        if map.is_some() || self.uses_multipath && !paths.is_empty() {
            self.multipath.remove(&id.wwn)?;
        }
        paths.iter().try_for_each(Disk::remove)
    }

    /// Waits until a disk has at least `bytes`, and returns its size.
    pub fn grow(&self, disk: &Disk, bytes: i64) -> CsiResult<i64> {
        let paths = disk.paths()?;
        paths.iter().try_for_each(Disk::refresh)?;

        if disk.mapper_uuid().is_some() {
            for path in &paths {
                path.wait_for_size(bytes)?;
            }
            self.multipath.resize(disk)?;
        } else if paths.is_empty() {
            self.logins.rescan_all()?;
        }

        disk.wait_for_size(bytes)
    }
}
