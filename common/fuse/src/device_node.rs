//! Creates the nodes of loop devices, because the kernel does not populate a container's /dev. The sticky bit marks such a node for
//! removal.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode, fstat, makedev, mknodat};

/// Creates `/dev/NAME` for the kernel's block device `name`, unless it exists.
pub fn ensure(name: &str) -> io::Result<()> {
    let path = Path::new("/dev").join(name);
    if path.exists() {
        return Ok(());
    }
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
    std::fs::remove_file(path).or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}
