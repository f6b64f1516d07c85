//! The device of a mount: one of the node's registry or a path; and as a disk for jobs.

use std::fs::File;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use block::{BlockDevice, IoError, IoErrorKind};
use gfs2_ondisk::Disk;
use reactor::{Blocking, FileDevice, FileOptions};
use rustix::fs::FlockOperation;

/// Between two looks whether a job may write again.
const SUSPENDED: Duration = Duration::from_millis(20);
/// Bytes of one request of a job.
const PIECE_BYTES: usize = 1 << 20;

/// Who else uses a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Others {
    /// Whoever; this only looks.
    Unknown,
    /// Nobody.
    None,
    /// Other nodes.
    Nodes,
}

/// What sysfs says of a block device.
fn about(path: &Path, name: &str) -> Option<String> {
    let device = std::fs::metadata(path).ok().filter(|known| known.file_type().is_block_device())?.rdev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    Some(
        std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{name}"))
            .ok()?
            .trim_end_matches('\n')
            .to_owned(),
    )
}

/// The file that a loop device shows from its first byte on.
fn file_of(path: &Path) -> Option<PathBuf> {
    let file = PathBuf::from(
        about(path, "loop/backing_file").filter(|_| about(path, "loop/offset").as_deref() == Some("0"))?,
    );
    Some(file).filter(|file| file.is_file())
}

/// The file of a loop device that mount(8) has made for it, and that goes with its last user: the file itself is mounted.
pub fn lent_file(path: &Path) -> Option<PathBuf> {
    let is_lent = about(path, "loop/autoclear")? == "1" && about(path, "loop/sizelimit")? == "0";
    file_of(path).filter(|_| is_lent)
}

/// Whether nothing can be written there.
pub fn is_protected(path: &str) -> bool {
    let is_fixed = || rustix::fs::access(path, rustix::fs::Access::WRITE_OK) == Err(rustix::io::Errno::ROFS);
    about(Path::new(path), "ro").map_or_else(is_fixed, |is_protected| is_protected == "1")
}

/// Opens a file or a block device of the kernel. What comes with it keeps mkfs.gfs2 and fsck.gfs2 away.
pub fn open(
    path: &str,
    others: Others,
    is_read_only: bool,
) -> Result<(Arc<dyn BlockDevice>, Option<File>), String> {
    let failed = |e: &dyn std::fmt::Display| format!("{path}: {e}");
    let known = std::fs::metadata(path)
        .map_err(|e| format!("{}; `plinth devices` lists the node's own", failed(&e)))?;
    let is_block = known.file_type().is_block_device();
    if !is_block && !known.is_file() {
        return Err(failed(&"it is neither a block device nor a file"));
    }
    let file = File::open(path).map_err(|e| failed(&e))?;
    let sector = if is_block { rustix::fs::ioctl_blksszget(&file).map_err(|e| failed(&e))? } else { 512 };
    // Whoever else uses a loop device's file locks that.
    let below = file_of(Path::new(path))
        .filter(|_| others != Others::Unknown)
        .map(File::open)
        .transpose()
        .map_err(|e| failed(&e))?;
    let locked = below.or(Some(file).filter(|_| others == Others::Nodes));
    let how = match others {
        Others::None if !is_read_only => FlockOperation::NonBlockingLockExclusive,
        _ => FlockOperation::NonBlockingLockShared,
    };
    if locked.as_ref().is_some_and(|file| rustix::fs::flock(file, how).is_err()) {
        return Err(failed(&"it is mounted already, or another program uses it"));
    }
    let options = FileOptions {
        // What other nodes write does not come through this machine's page cache.
        direct: is_block && others != Others::None,
        read_only: is_read_only,
        block_bytes: sector,
        exclusive: others == Others::None,
        ..FileOptions::default()
    };
    let device = FileDevice::open(Path::new(path), options).map_err(|e| e.to_string())?;
    Ok((Arc::new(device), locked))
}

/// A device for work that waits. `may_write` says whether it may now; none: never again.
pub struct Waiting<F> {
    device: Blocking,
    may_write: F,
}

impl<F: Fn() -> Option<bool>> Waiting<F> {
    pub fn open(device: Arc<dyn BlockDevice>, may_write: F) -> std::io::Result<Self> {
        Ok(Waiting { device: Blocking::open(device)?, may_write })
    }

    fn sector(&self) -> u64 {
        self.device.geometry().logical_block_bytes.into()
    }
}

impl<F: Fn() -> Option<bool>> Disk for Waiting<F> {
    fn size_bytes(&self) -> u64 {
        self.device.geometry().size_bytes
    }

    fn read(&mut self, mut at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        for piece in bytes.chunks_mut(PIECE_BYTES) {
            let skip = (at % self.sector()) as usize;
            let read = self
                .device
                .read(at - skip as u64, (skip + piece.len()).next_multiple_of(self.sector() as usize))?;
            piece.copy_from_slice(&read[skip..skip + piece.len()]);
            at += piece.len() as u64;
        }
        Ok(())
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
        while !(self.may_write)().ok_or(IoError::at(IoErrorKind::Fenced, at))? {
            std::thread::sleep(SUSPENDED);
        }
        self.device.write(at, bytes, false)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.device.flush()
    }
}
