//! Keeps the daemon from waiting for itself.
//!
//! The block device of an attachment outlives the daemon. Until the next daemon has the device behind it again, the attachment is
//! *waiting*, and every request to it blocks and cannot be interrupted. If that daemon read the block device, it could never finish
//! the start that would answer the read.
//!
//! common/attach records here which block devices are waiting. Whatever opens a disk by its path calls [`check`] first, treats a refusal
//! like a missing disk, and tries again later. A process without attachments is never refused.

mod btrfs;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Mutex;

use base::lock;

/// The maximum number of symbolic links in a path, as in the kernel.
const LINKS_MAX: usize = 40;

static WAITING: Mutex<WaitingDevices> = Mutex::new(WaitingDevices(BTreeMap::new()));

/// A path leads to storage that this daemon does not serve yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it depends on {device}, which is not available yet")]
pub struct DeviceWaiting {
    /// The name of the missing device in the registry.
    pub device: String,
}

impl From<DeviceWaiting> for io::Error {
    fn from(error: DeviceWaiting) -> io::Error {
        io::Error::new(io::ErrorKind::NotFound, error)
    }
}

/// Records that `block_device`, such as `/dev/loop3`, waits for the device called `name`.
pub fn mark_waiting(block_device: &Path, name: &str) {
    lock(&WAITING).0.extend(block_device.file_name().map(|key| (key.to_owned(), name.to_owned())));
}

/// Records that `block_device` is served, or no longer exists.
pub fn clear_waiting(block_device: &Path) {
    if let Some(key) = block_device.file_name() {
        lock(&WAITING).0.remove(key);
    }
}

/// Fails if an access to `path` would reach a waiting block device: directly, as a partition, through device-mapper or md, or through
/// a file system. The check itself does no I/O on that device.
pub fn check(path: impl AsRef<Path>) -> Result<(), DeviceWaiting> {
    let waiting = lock(&WAITING).clone();
    if waiting.0.is_empty() {
        return Ok(());
    }

    let device = waiting.on_path(path.as_ref(), Path::new("/"));
    device.map_or(Ok(()), |device| Err(DeviceWaiting { device: device.clone() }))
}

/// Like [`Path::exists`], but false while [`check`] fails.
pub fn is_present(path: impl AsRef<Path>) -> bool {
    check(&path).is_ok() && path.as_ref().exists()
}

/// The names of the missing devices, by the kernel's names of their block devices.
#[derive(Clone)]
struct WaitingDevices(BTreeMap<OsString, String>);

impl WaitingDevices {
    /// Resolves `path` one component at a time, because even a lookup in a directory may read the directory's disk. The root of a
    /// file system is always cached. `system` has the directories `sys` and `proc`.
    fn on_path(&self, path: &Path, system: &Path) -> Option<&String> {
        let mut resolved = PathBuf::new();
        let mut rest = std::path::absolute(path).ok()?;
        let mut links = 0;

        while links <= LINKS_MAX {
            let mut components = rest.components();
            match components.next()? {
                Component::ParentDir => _ = resolved.pop(),
                component => resolved.push(component),
            }
            rest = components.as_path().to_owned();

            let metadata = resolved.symlink_metadata().ok()?;
            let number =
                if metadata.file_type().is_block_device() { metadata.rdev() } else { metadata.dev() };
            let number = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
            if let Some(device) = self.below(&system.join("sys/dev/block").join(number)) {
                return Some(device);
            }

            // btrfs gives each subvolume an anonymous device number.
            if rustix::fs::major(metadata.dev()) == 0
                && let Some(device) =
                    btrfs::disks_of(&resolved, system).iter().find_map(|disk| self.below(disk))
            {
                return Some(device);
            }

            if metadata.is_symlink() {
                rest = resolved.read_link().ok()?.join(rest);
                resolved.pop();
                links += 1;
            }
        }

        None
    }

    /// Searches the block device that has this directory in sysfs, and the devices that it is made of.
    fn below(&self, directory: &Path) -> Option<&String> {
        let mut disk = directory.canonicalize().ok()?;
        if disk.join("partition").exists() {
            disk.pop();
        }

        let in_lower_devices =
            || fs::read_dir(disk.join("slaves")).ok()?.flatten().find_map(|lower| self.below(&lower.path()));
        self.0.get(disk.file_name()?).or_else(in_lower_devices)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A sysfs with a partition of `loop3`, a mapping on that partition, and an unrelated disk.
    fn create_sysfs(dir: &Path) {
        for device in ["loop3/loop3p1", "dm-0/slaves", "loop30"] {
            fs::create_dir_all(dir.join(device)).unwrap();
        }

        fs::write(dir.join("loop3/loop3p1/partition"), "1").unwrap();
        symlink("../../loop3/loop3p1", dir.join("dm-0/slaves/loop3p1")).unwrap();
    }

    fn waiting() -> WaitingDevices {
        WaitingDevices([("loop3".into(), "imported".to_owned())].into())
    }

    #[test]
    fn partitions_and_mappings_depend_on_their_waiting_disk() {
        let sysfs = tempfile::tempdir().unwrap();
        create_sysfs(sysfs.path());
        let is_waiting = |device| waiting().below(&sysfs.path().join(device)).is_some();

        assert_eq!(["loop3", "loop3/loop3p1", "dm-0"].map(is_waiting), [true; 3]);
        assert_eq!(["loop30", "absent"].map(is_waiting), [false; 2]);
    }

    #[test]
    fn path_is_refused_before_a_lookup_in_a_waiting_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let sysfs = dir.path().join("sys/dev/block");
        create_sysfs(&sysfs);

        // /proc stands for a file system on the mapping.
        let number = fs::metadata("/proc").unwrap().dev();
        let number = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        for (link, to) in [(&*number, "dm-0"), ("mount", "/proc"), ("chain", "mount"), ("cycle", "cycle")] {
            symlink(to, sysfs.join(link)).unwrap();
        }

        let is_waiting = |path| waiting().on_path(&sysfs.join(path), dir.path()).is_some();
        assert_eq!(["/proc/absent/image", "chain/image", "loop30/../mount"].map(is_waiting), [true; 3]);
        assert_eq!(["loop30", "absent", "cycle"].map(is_waiting), [false; 3]);
    }

    #[test]
    fn btrfs_depends_on_each_of_its_disks() {
        let dir = tempfile::tempdir().unwrap();
        let system = dir.path();
        create_sysfs(&system.join("sys/class/block"));
        fs::create_dir_all(system.join("proc/self")).unwrap();
        fs::create_dir(system.join("sys/class/block/sdb")).unwrap();

        for (uuid, disk) in [("waiting", "loop30"), ("waiting", "dm-0"), ("healthy", "sdb")] {
            let devices = system.join("sys/fs/btrfs").join(uuid).join("devices");
            fs::create_dir_all(&devices).unwrap();
            symlink(system.join("sys/class/block").join(disk), devices.join(disk)).unwrap();
        }

        // /proc has an anonymous device number too.
        let id = btrfs::mount_id(Path::new("/proc")).unwrap();
        let is_waiting = |(kind, source)| {
            let line = format!("{id} 1 0:99 / /proc rw shared:5 - {kind} /absent/{source} rw\n");
            fs::write(system.join("proc/self/mountinfo"), line).unwrap();
            waiting().on_path(Path::new("/proc/absent/image"), system).is_some()
        };

        assert_eq!([("btrfs", "dm-0"), ("btrfs", "loop30")].map(is_waiting), [true; 2]);
        assert_eq!([("btrfs", "sdb"), ("tmpfs", "loop30")].map(is_waiting), [false; 2]);
    }
}
