//! Creates the nodes of loop devices, because the kernel does not populate a container's /dev. The sticky bit marks such a node for
//! removal.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use runtime::state;
use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, makedev, mknodat};

/// Opens the kernel's block device `name` without leaving a new node. Another container may claim a free loop device first, and a node
/// would expose its disk to this container's scans.
pub fn open(name: &str, flags: OFlags) -> io::Result<OwnedFd> {
    open_in(Path::new("/dev"), name, flags)
}

fn open_in(dir: &Path, name: &str, flags: OFlags) -> io::Result<OwnedFd> {
    let open = |path: &Path| rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::empty());
    match open(&dir.join(name)) {
        Err(rustix::io::Errno::NOENT) => {
            let temporary = dir.join(format!(".{name}.{}", std::process::id()));
            create(&temporary, name)?;

            let device = open(&temporary);
            std::fs::remove_file(temporary)?;
            Ok(device?)
        }
        device => Ok(device?),
    }
}

/// Creates `/dev/NAME` for the kernel's block device `name`, unless it exists.
pub fn ensure(name: &str) -> io::Result<()> {
    let path = Path::new("/dev").join(name);
    if path.exists() { Ok(()) } else { create(&path, name) }
}

fn create(path: &Path, name: &str) -> io::Result<()> {
    let number = std::fs::read_to_string(format!("/sys/class/block/{name}/dev"))?;
    let number = number.trim_end().split_once(':');
    let number = number.and_then(|(major, minor)| Some(makedev(major.parse().ok()?, minor.parse().ok()?)));
    let mode = Mode::SVTX | Mode::RUSR | Mode::WUSR;
    match mknodat(CWD, path, FileType::BlockDevice, mode, number.ok_or(io::ErrorKind::InvalidData)?) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Removes the node `path` of the open `device`, if [`ensure`] created it.
pub fn remove_own(path: &str, device: impl AsFd) -> io::Result<()> {
    if !Mode::from_raw_mode(fstat(device)?.st_mode).contains(Mode::SVTX) {
        return Ok(());
    }
    state::remove_if_exists(Path::new(path))
}

#[test]
fn opening_a_free_loop_device_leaves_no_node_needs_root() {
    let control = std::fs::File::open("/dev/loop-control").unwrap();
    let name = format!("loop{}", crate::fuse::sys::free_loop_device(control.as_fd()).unwrap());
    let dir = world::TestDir::new();
    let device = open_in(dir.dir(), &name, OFlags::PATH).unwrap();

    assert_eq!(FileType::from_raw_mode(fstat(device).unwrap().st_mode), FileType::BlockDevice);
    assert_eq!(dir.dir().read_dir().unwrap().count(), 0);
}
