//! Mounts a file system with a chosen device number, because file servers such as NFS put the device number into their file
//! handles.
//!
//! The kernel gives the lowest free number to each file system that has no block device. This module therefore occupies all lower
//! numbers with empty tmpfs mounts until the real mount exists.

use std::io;
use std::os::fd::OwnedFd;

use linux::fuse;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The highest minor number that can be requested. Occupying each lower number takes one file descriptor.
pub const MINOR_MAX: u32 = 4000;
/// The maximum number of mount attempts. An attempt can get the wrong number if another process mounts or unmounts something at the
/// same time.
const MOUNT_ATTEMPTS_MAX: u32 = 8;

fn mount_empty_tmpfs() -> io::Result<(OwnedFd, u32)> {
    let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;

    let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    let minor = rustix::fs::minor(rustix::fs::fstat(&root)?.st_dev);
    Ok((root, minor))
}

/// Calls `mount` so that the new file system gets the device number 0:`minor`.
pub fn mount_with(
    minor: u32,
    mount: impl Fn() -> io::Result<fuse::DetachedMount>,
) -> io::Result<fuse::DetachedMount> {
    let file_limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: file_limit.maximum, ..file_limit })?;

    let mut placeholders = Vec::new();
    for _ in 0..MOUNT_ATTEMPTS_MAX {
        while let Some((root, _)) = Some(mount_empty_tmpfs()?).filter(|(_, assigned)| *assigned < minor) {
            placeholders.push(root);
        }

        let mounted = mount()?;
        if mounted.device()? == (0, minor) {
            return Ok(mounted);
        }
    }

    Err(io::Error::other(format!(
        "minor={minor}: device number 0:{minor} is in use by another file system (see `findmnt -o MAJ:MIN,TARGET`); use a higher \
         number on all nodes"
    )))
}
