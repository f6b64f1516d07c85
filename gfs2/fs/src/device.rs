//! The device of a mount: one of the node's registry or a path; and as a disk for jobs.

use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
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
    if others == Others::Nodes && rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared).is_err() {
        return Err(failed(&"in use by another process"));
    }
    let options = FileOptions {
        // What other nodes write does not come through this machine's page cache.
        direct: is_block && others != Others::None,
        read_only: is_read_only,
        block_bytes: sector,
        exclusive: others == Others::None,
        sync: false,
    };
    let device = FileDevice::open(Path::new(path), options).map_err(|e| e.to_string())?;
    Ok((Arc::new(device), Some(file).filter(|_| others == Others::Nodes)))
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
