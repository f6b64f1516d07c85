//! Combines the kernel's disks for a LUN with the host's multipathd. Plinth's user-space initiator does that itself.

use tonic::Status;

use crate::CsiResult;
use crate::address::LunId;
use crate::mounts::Mount;
use crate::programs::HostCommand;
use crate::sysfs::Disk;

/// The exit code of `multipath -w` for an unknown WWID, and of `multipathd add path` for a disk that udev has yet to process.
const EXIT_FAILURE: i32 = 1;

/// `scsi_id` puts 3 before an NAA identifier.
const WWID_PREFIX: &str = "3";
const FENCED_NAME_PREFIX: &str = "plinth-detached-";

fn wwid(wwn: &str) -> String {
    format!("{WWID_PREFIX}{wwn}")
}

/// The WWN of the LUNs that a disk combines, if it is a map.
pub fn map_wwn(disk: &Disk) -> Option<String> {
    Some(disk.mapper_uuid()?.strip_prefix("mpath-")?.strip_prefix(WWID_PREFIX)?.to_owned())
}

pub fn find_map(wwn: &str) -> CsiResult<Option<Disk>> {
    Ok(Disk::all()?.into_iter().find(|disk| map_wwn(disk).as_deref() == Some(wwn)))
}

/// See [`Multipath::fence`].
pub fn is_fenced(disk: &Disk) -> bool {
    disk.mapper_name().is_ok_and(|name| name.starts_with(FENCED_NAME_PREFIX))
}

fn check_unmounted(disk: &Disk) -> CsiResult<()> {
    let Some(mount) = Mount::of_disk(disk)? else { return Ok(()) };
    Err(Status::failed_precondition(format!(
        "{} from an earlier attachment of the volume is still mounted at {}; delete all pods that use it on this node",
        disk.path(),
        mount.entry.at.display()
    )))
}

pub struct Multipath {
    /// Runs a program on the host.
    pub host: HostCommand,
}

impl Multipath {
    /// Must precede the scan. multipathd knows only the WWID, so it would add the new paths to the map of an earlier attachment. That
    /// would revive a mount whose cache is out of date.
    pub fn prepare(&self, id: &LunId) -> CsiResult<()> {
        if let Some(map) = find_map(&id.wwn)? {
            let paths = map.paths()?;
            if paths.is_empty() || !paths.iter().all(|path| path.is_lun(id)) {
                check_unmounted(&map)?;
                self.flush(&map)?;
            }
        }

        for disk in Disk::all()?.iter().filter(|disk| disk.has_wwn(&id.wwn) && !disk.is_lun(id)) {
            check_unmounted(disk)?;
            disk.remove()?;
        }

        // With a listed WWID, multipathd creates a map regardless of `find_multipaths`, and even for a single path.
        self.host.run(&["multipath", "-a", &wwid(&id.wwn)])
    }

    /// Offers multipathd the paths that it has not taken by itself.
    pub fn add_paths(&self, id: &LunId) -> CsiResult<()> {
        for path in Disk::of_lun(id)? {
            if path.holders()?.is_empty() {
                self.host.run_tolerating(&["multipathd", "add", "path", &path.name()], Some(EXIT_FAILURE))?;
            }
        }
        Ok(())
    }

    /// All paths fail during a failover, and by default, a map then fails I/O after five seconds.
    pub fn check_queueing(&self, map: &Disk) -> CsiResult<()> {
        let name = map.mapper_name()?;
        if self.host.output(&["dmsetup", "table", &name])?.contains("queue_if_no_path") {
            return Ok(());
        }

        Err(Status::failed_precondition(format!(
            "multipath device {name} would fail I/O during a failover; set no_path_retry in this node's multipath.conf"
        )))
    }

    pub fn resize(&self, map: &Disk) -> CsiResult<()> {
        self.host.run(&["multipathd", "resize", "map", &map.mapper_name()?])
    }

    /// Makes a map fail all I/O for good, including what it has queued. It keeps its device number, to which a container may still refer.
    pub fn fence(&self, wwn: &str) -> CsiResult<()> {
        let Some(map) = find_map(wwn)? else { return Ok(()) };
        let name = map.mapper_name()?;
        self.host.run(&["dmsetup", "wipe_table", "--noflush", "--nolockfs", &name])?;

        // multipathd reloads a map by its name, and ignores one that has no multipath table.
        self.host.run(&["dmsetup", "rename", &name, &format!("{FENCED_NAME_PREFIX}{wwn}")])
    }

    /// Both commands retry, because udev opens the device briefly after an unmount.
    fn flush(&self, map: &Disk) -> CsiResult<()> {
        let name = map.mapper_name()?;
        if is_fenced(map) {
            self.host.run(&["dmsetup", "remove", "--retry", &name])
        } else {
            self.host.run(&["multipath", "-R", "5", "-f", &name])
        }
    }

    /// Removes a volume's map, if it has one.
    pub fn remove(&self, wwn: &str) -> CsiResult<()> {
        self.host.run_tolerating(&["multipath", "-w", &wwid(wwn)], Some(EXIT_FAILURE))?;
        find_map(wwn)?.map_or(Ok(()), |map| self.flush(&map))
    }
}
