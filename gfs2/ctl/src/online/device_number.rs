//! Mounts with a chosen device number, because servers put that number into the file handles that they give to clients.
//!
//! The kernel gives a file system without a device the lowest free number. Empty file systems therefore occupy all lower numbers
//! for a moment.

use std::io;
use std::os::fd::OwnedFd;

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The highest minor number. Each lower number costs an open file.
pub const MINOR_MAX: u32 = 4000;
/// Retries are needed because another process may mount or unmount something in between.
const MOUNT_ATTEMPTS_MAX: u32 = 8;

fn empty() -> io::Result<(OwnedFd, u32)> {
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
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let mut lower = Vec::new();
    for _ in 0..MOUNT_ATTEMPTS_MAX {
        while let Some((root, _)) = Some(empty()?).filter(|(_, got)| *got < minor) {
            lower.push(root);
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
