//! Detached FUSE mounts. The mount is only a descriptor (fsmount(2), Linux 5.2), so it has no mount point, no name, and nothing
//! that a crash could leave behind. The file system is unmounted when its last user closes it, unless the mount is moved to a
//! directory.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string,
    fsmount, fsopen,
};

/// The two descriptors of a mounted file system: one for its server, and one for its users.
#[derive(Clone, Debug)]
pub struct DetachedMount {
    /// The `/dev/fuse` descriptor that the server reads.
    pub fuse: Arc<OwnedFd>,
    /// An O_PATH descriptor of the root.
    pub root: Arc<OwnedFd>,
}

/// An error while mounting.
#[derive(Debug, thiserror::Error)]
#[error("cannot {step}: {source}")]
pub struct MountError {
    /// The step that failed.
    pub step: &'static str,
    /// The underlying error.
    pub source: io::Error,
}

/// Creates a file system named `source`. The server can then read the kernel's first request from its descriptor. `root_mode` is the
/// root's permissions and type (`libc::S_IFDIR`, or `S_IFREG` for a single-file file system). `options` are flags such as
/// `default_permissions`, or `NAME=VALUE` pairs.
pub fn mount(source: &str, root_mode: u32, options: &[&str]) -> Result<DetachedMount, MountError> {
    let attributes = MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    mount_as((source, None), root_mode, options, attributes)
}

/// Like `mount`, for a file system that will be moved to a directory. Also sets the mount attributes, and the subtype that the
/// kernel shows after `fuse.`.
pub fn mount_as(
    (source, subtype): (&str, Option<&str>),
    root_mode: u32,
    options: &[&str],
    attributes: MountAttrFlags,
) -> Result<DetachedMount, MountError> {
    create(("fuse", source, subtype), root_mode, options, attributes)
}

/// Creates a `fuseblk` file system, which claims the block device `device`.
pub(crate) fn mount_block_device(device: &str) -> Result<DetachedMount, MountError> {
    create(("fuseblk", device, None), libc::S_IFDIR, &[], MountAttrFlags::empty())
}

fn create(
    (kind, source, subtype): (&str, &str, Option<&str>),
    root_mode: u32,
    options: &[&str],
    attributes: MountAttrFlags,
) -> Result<DetachedMount, MountError> {
    let failed = |step| move |source| MountError { step, source };
    let fuse = open().map_err(failed("open /dev/fuse (is the fuse module loaded?)"))?;
    let create_mount = || -> io::Result<OwnedFd> {
        let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&context, "source", source)?;
        subtype.map_or(Ok(()), |subtype| fsconfig_set_string(&context, "subtype", subtype))?;
        fsconfig_set_string(&context, "fd", fuse.as_raw_fd().to_string())?;
        fsconfig_set_string(&context, "rootmode", format!("{root_mode:o}"))?;
        fsconfig_set_string(&context, "user_id", rustix::process::getuid().as_raw().to_string())?;
        fsconfig_set_string(&context, "group_id", rustix::process::getgid().as_raw().to_string())?;
        options.iter().try_for_each(|option| set_option(&context, option))?;
        fsconfig_create(&context)?;

        Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
    };

    let root = create_mount().map_err(failed("mount a FUSE file system (requires root)"))?;
    Ok(DetachedMount { fuse: Arc::new(fuse), root: Arc::new(root) })
}

fn set_option(context: &OwnedFd, option: &str) -> rustix::io::Result<()> {
    match option.split_once('=') {
        Some((name, value)) => fsconfig_set_string(context, name, value),
        None => fsconfig_set_flag(context, option),
    }
}

/// Creates another detached mount of the file system that `fuse` already serves, and returns an O_PATH descriptor of its root. The
/// file system stays alive while this mount is in use, but its other mounts can be unmounted. Requires Linux 5.15.
pub fn mount_again(fuse: impl AsFd, options: &[String]) -> io::Result<OwnedFd> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "fd", fuse.as_fd().as_raw_fd().to_string())?;
    options.iter().try_for_each(|option| set_option(&context, option))?;
    fsconfig_create(&context)?;

    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}

/// Opens `/dev/fuse` in non-blocking mode.
pub fn open() -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
    Ok(rustix::fs::open("/dev/fuse", flags, Mode::empty())?)
}

impl DetachedMount {
    /// Aborts the file system immediately. All of its requests fail, including those that await a reply. Success means that the
    /// connection has ended.
    pub fn abort(&self) -> io::Result<()> {
        if has_ended(&self.fuse)? {
            return Ok(());
        }

        let device = self.device()?;
        abort(device)?;

        if has_ended(&self.fuse)? {
            Ok(())
        } else {
            Err(io::Error::other(format!("FUSE connection {device:?} is still active after the abort")))
        }
    }

    /// Whether any request is queued or awaits its reply.
    pub fn has_requests(&self) -> io::Result<bool> {
        let file = open_control_file(self.device()?, "waiting", OFlags::RDONLY)?;
        Ok(io::read_to_string(std::fs::File::from(file))?.trim() != "0")
    }

    /// Returns the major and minor device number of the file system.
    pub fn device(&self) -> io::Result<(u32, u32)> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let stat = rustix::fs::statx(&self.root, "", flags, StatxFlags::INO)?;
        Ok((stat.stx_dev_major, stat.stx_dev_minor))
    }
}

/// Whether the kernel has ended the connection, which it signals on the server's descriptor.
pub fn has_ended(fuse: impl AsFd) -> io::Result<bool> {
    let mut poll_fds = [PollFd::new(&fuse, PollFlags::empty())];
    poll(&mut poll_fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
    Ok(poll_fds[0].revents().contains(PollFlags::ERR))
}

/// Aborts the file system with the given [`DetachedMount::device`] number.
pub fn abort(device: (u32, u32)) -> io::Result<()> {
    rustix::io::write(open_control_file(device, "abort", OFlags::WRONLY)?, b"1")?;
    Ok(())
}

fn open_control_file((major, minor): (u32, u32), name: &str, access: OFlags) -> io::Result<OwnedFd> {
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;

    let control = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    let path = format!("{}/{name}", connection_id(major, minor));
    let file = rustix::fs::openat(control.as_fd(), &path, access | OFlags::CLOEXEC, Mode::empty());
    file.map_err(|e| io::Error::other(format!("cannot open the FUSE control file {path}: {e}")))
}

/// Returns the kernel's name for a connection: the device number in the kernel's internal encoding (MKDEV in
/// include/linux/kdev_t.h). From minor 256 on, it differs from the encoding that programs see.
fn connection_id(major: u32, minor: u32) -> u32 {
    major << 20 | minor
}
