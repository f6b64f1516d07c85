//! Finds the disks of a btrfs file system. The mount table names one of them, and sysfs lists the others with it.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags, major, minor, statx};

/// The sysfs directories of the disks under `path`, if it is on btrfs. `system` has the directories `sys` and `proc`.
pub(crate) fn disks_of(path: &Path, system: &Path) -> Vec<PathBuf> {
    let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    let Some(disk) = mount_source(path, system).and_then(|source| kernel_name(&source, system)) else {
        return Vec::new();
    };

    entries(system.join("sys/fs/btrfs"))
        .map(|file_system| file_system.path().join("devices"))
        .filter(|devices| devices.join(&disk).exists())
        .flat_map(entries)
        .map(|device| device.path())
        .collect()
}

pub(crate) fn mount_id(path: &Path) -> Option<u64> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;

    statx(CWD, path, flags, StatxFlags::MNT_ID).ok().map(|status| status.stx_mnt_id)
}

/// The device from which the btrfs file system at `path` was mounted.
fn mount_source(path: &Path, system: &Path) -> Option<PathBuf> {
    let prefix = format!("{} ", mount_id(path)?);
    let table = fs::read(system.join("proc/self/mountinfo")).ok()?;
    let table = String::from_utf8_lossy(&table);

    let (_, rest) = table.lines().find(|line| line.starts_with(&prefix))?.split_once(" - btrfs ")?;
    rest.split(' ').next().map(PathBuf::from)
}

/// The kernel's name for a device such as `/dev/mapper/data`. In a container, the device may have no node.
fn kernel_name(device: &Path, system: &Path) -> Option<OsString> {
    let node = device.metadata().ok().filter(|metadata| metadata.file_type().is_block_device());
    let in_sysfs = node.and_then(|node| {
        let number = format!("{}:{}", major(node.rdev()), minor(node.rdev()));
        system.join("sys/dev/block").join(number).read_link().ok()
    });

    in_sysfs.as_deref().unwrap_or(device).file_name().map(OsString::from)
}
