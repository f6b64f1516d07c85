//! A FUSE file system that is mounted nowhere: the mount is only a descriptor (fsmount(2), Linux 5.2), with no folder, no name, and
//! nothing that a crash could leave behind. The file system ends with its last user, unless the mount is moved to a folder.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string,
    fsmount, fsopen,
};

/// The two ends of the file system.
#[derive(Clone, Debug)]
pub struct Mounted {
    /// The server's end.
    pub fuse: Arc<OwnedFd>,
    /// The root, by O_PATH.
    pub root: Arc<OwnedFd>,
}

/// Why there is no mount.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {source}")]
pub struct MountError {
    /// What was tried.
    pub what: &'static str,
    /// The system's reason.
    pub source: io::Error,
}

/// Makes a file system that is called `source`. The kernel's first request waits at its server's end. `root_mode` says what its root
/// is (`libc::S_IFDIR`, or `S_IFREG` for a file system of one file) and who may do what with it; `options` are flags such as
/// `default_permissions`, or `NAME=VALUE`.
pub fn mount(source: &str, root_mode: u32, options: &[&str]) -> Result<Mounted, MountError> {
    let attributes = MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    mount_as((source, None), root_mode, options, attributes)
}

/// The same for one that is to be moved to a folder: with its type, which the kernel shows behind `fuse.`, and what the mount allows.
pub fn mount_as(
    (source, kind): (&str, Option<&str>),
    root_mode: u32,
    options: &[&str],
    attributes: MountAttrFlags,
) -> Result<Mounted, MountError> {
    let failed = |what| move |source| MountError { what, source };
    let fuse = open().map_err(failed("open /dev/fuse (is the fuse module there?)"))?;
    let mounted = || -> io::Result<OwnedFd> {
        let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&context, "source", source)?;
        kind.map_or(Ok(()), |kind| fsconfig_set_string(&context, "subtype", kind))?;
        fsconfig_set_string(&context, "fd", fuse.as_raw_fd().to_string())?;
        fsconfig_set_string(&context, "rootmode", format!("{root_mode:o}"))?;
        fsconfig_set_string(&context, "user_id", rustix::process::getuid().as_raw().to_string())?;
        fsconfig_set_string(&context, "group_id", rustix::process::getgid().as_raw().to_string())?;
        options.iter().try_for_each(|option| match option.split_once('=') {
            Some((name, value)) => fsconfig_set_string(&context, name, value),
            None => fsconfig_set_flag(&context, *option),
        })?;
        fsconfig_create(&context)?;
        Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
    };
    let root = mounted().map_err(failed("mount a FUSE file system (this takes root)"))?;
    Ok(Mounted { fuse: Arc::new(fuse), root: Arc::new(root) })
}

/// A new `/dev/fuse`, which never waits.
pub fn open() -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
    Ok(rustix::fs::open("/dev/fuse", flags, Mode::empty())?)
}

impl Mounted {
    /// Ends the file system at once: every request of it fails, those that wait for an answer too. It has ended when this
    /// says so.
    pub fn abort(&self) -> io::Result<()> {
        if self.has_ended()? {
            return Ok(());
        }
        let device = self.device()?;
        abort(device)?;
        if self.has_ended()? {
            Ok(())
        } else {
            Err(io::Error::other(format!("FUSE connection {device:?} goes on")))
        }
    }

    /// The major and minor number that its files have.
    pub fn device(&self) -> io::Result<(u32, u32)> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let stat = rustix::fs::statx(&self.root, "", flags, StatxFlags::INO)?;
        Ok((stat.stx_dev_major, stat.stx_dev_minor))
    }

    /// Whether the kernel sends no more requests: it says so at the server's end.
    fn has_ended(&self) -> io::Result<bool> {
        let mut end = [PollFd::new(&self.fuse, PollFlags::empty())];
        poll(&mut end, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
        Ok(end[0].revents().contains(PollFlags::ERR))
    }
}

/// Ends the file system of that [`Mounted::device`].
pub fn abort((major, minor): (u32, u32)) -> io::Result<()> {
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let control = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    let abort = format!("{}/abort", connection(major, minor));
    let file = rustix::fs::openat(control.as_fd(), &abort, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
    let file = file.map_err(|e| io::Error::other(format!("FUSE connection {abort}: {e}")))?;
    rustix::io::write(file, b"1")?;
    Ok(())
}

/// What the kernel calls a connection: the device number as it has it itself (MKDEV in include/linux/kdev_t.h), which programs see
/// written in another way from minor 256 on.
fn connection(major: u32, minor: u32) -> u32 {
    major << 20 | minor
}
