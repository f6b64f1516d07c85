//! The device of a mount, from the node's registry or from a path, and a blocking disk interface for jobs.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use block::{BlockDevice, IoError, IoErrorKind};
use gfs2_formats::ondisk::Disk;
use reactor::{BlockingDevice, FileDevice, FileError, FileOptions};
use rustix::fs::FlockOperation;

/// How often a suspended job checks whether it may write again.
const SUSPEND_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum size of one read request of a job.
const READ_CHUNK_BYTES: usize = 1 << 20;

/// A device path cannot be opened. The message begins with the path.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error("{0}: {1}; run `plinth devices` to list this node's devices")]
    Missing(String, io::Error),
    #[error("{0}: not a block device or a regular file")]
    WrongType(String),
    #[error("{0}: already mounted, or in use by another program")]
    Locked(String),
    #[error("{0}: {1}")]
    Io(String, io::Error),
    #[error("{1}")]
    File(String, FileError),
}

impl DeviceError {
    pub fn path(&self) -> &str {
        let (DeviceError::Missing(path, _)
        | DeviceError::WrongType(path)
        | DeviceError::Locked(path)
        | DeviceError::Io(path, _)
        | DeviceError::File(path, _)) = self;
        path
    }
}

/// Who else may use a device path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceSharing {
    /// Any other user, because the caller only inspects the device.
    Unknown,
    /// No other user.
    Exclusive,
    /// Other nodes.
    Nodes,
}

/// Reads a sysfs attribute of a block device.
fn sysfs_attribute(path: &Path, name: &str) -> Option<String> {
    let device =
        std::fs::metadata(path).ok().filter(|metadata| metadata.file_type().is_block_device())?.rdev();
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);

    Some(
        std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{name}"))
            .ok()?
            .trim_end_matches('\n')
            .to_owned(),
    )
}

/// The backing file of a loop device whose offset is 0.
fn loop_backing_file(path: &Path) -> Option<PathBuf> {
    let file = PathBuf::from(
        sysfs_attribute(path, "loop/backing_file")
            .filter(|_| sysfs_attribute(path, "loop/offset").as_deref() == Some("0"))?,
    );
    Some(file).filter(|file| file.is_file())
}

/// The backing file of an autoclear loop device, such as mount(8) creates for a file. The file itself is mounted instead.
pub fn autoclear_backing_file(path: &Path) -> Option<PathBuf> {
    let is_autoclear =
        sysfs_attribute(path, "loop/autoclear")? == "1" && sysfs_attribute(path, "loop/sizelimit")? == "0";
    loop_backing_file(path).filter(|_| is_autoclear)
}

pub fn is_write_protected(path: &str) -> bool {
    let is_on_read_only_fs =
        || rustix::fs::access(path, rustix::fs::Access::WRITE_OK) == Err(rustix::io::Errno::ROFS);
    sysfs_attribute(Path::new(path), "ro").map_or_else(is_on_read_only_fs, |value| value == "1")
}

/// Opens a file or a kernel block device. The returned `File` holds a lock that keeps out mkfs.gfs2 and fsck.gfs2.
pub fn open(
    path: &str,
    sharing: DeviceSharing,
    is_read_only: bool,
) -> Result<(Arc<dyn BlockDevice>, Option<File>), DeviceError> {
    let io_error = |e| DeviceError::Io(path.to_owned(), e);
    let metadata = std::fs::metadata(path).map_err(|e| DeviceError::Missing(path.to_owned(), e))?;
    let is_block = metadata.file_type().is_block_device();
    if !is_block && !metadata.is_file() {
        return Err(DeviceError::WrongType(path.to_owned()));
    }

    let file = File::open(path).map_err(io_error)?;
    let sector =
        if is_block { rustix::fs::ioctl_blksszget(&file).map_err(|e| io_error(e.into()))? } else { 512 };

    // For a loop device, lock its backing file, because other users of that file lock the file itself.
    let backing_file = loop_backing_file(Path::new(path))
        .filter(|_| sharing != DeviceSharing::Unknown)
        .map(File::open)
        .transpose()
        .map_err(io_error)?;

    let locked = backing_file.or(Some(file).filter(|_| sharing == DeviceSharing::Nodes));
    let operation = match sharing {
        DeviceSharing::Exclusive if !is_read_only => FlockOperation::NonBlockingLockExclusive,
        _ => FlockOperation::NonBlockingLockShared,
    };
    if locked.as_ref().is_some_and(|file| rustix::fs::flock(file, operation).is_err()) {
        return Err(DeviceError::Locked(path.to_owned()));
    }

    let options = FileOptions {
        // Writes by other nodes do not update this host's page cache.
        direct: is_block && sharing != DeviceSharing::Exclusive,
        read_only: is_read_only,
        block_bytes: sector,
        exclusive: sharing == DeviceSharing::Exclusive,
        ..FileOptions::default()
    };

    let device =
        FileDevice::open(Path::new(path), options).map_err(|e| DeviceError::File(path.to_owned(), e))?;
    Ok((Arc::new(device), locked))
}

/// A blocking disk for jobs. `may_write` returns `Some(true)` if a write is allowed now, `Some(false)` if it must wait, and `None`
/// if writes will never be allowed again.
pub struct BlockingDisk<F> {
    device: BlockingDevice,
    may_write: F,
}

impl<F: Fn() -> Option<bool>> BlockingDisk<F> {
    pub fn open(device: Arc<dyn BlockDevice>, may_write: F) -> io::Result<Self> {
        Ok(BlockingDisk { device: BlockingDevice::open(device)?, may_write })
    }

    fn sector(&self) -> u64 {
        self.device.geometry().logical_block_bytes.into()
    }
}

impl<F: Fn() -> Option<bool>> Disk for BlockingDisk<F> {
    fn size_bytes(&self) -> u64 {
        self.device.geometry().size_bytes
    }

    fn read(&mut self, mut offset: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        for chunk in bytes.chunks_mut(READ_CHUNK_BYTES) {
            let skip = (offset % self.sector()) as usize;
            let read = self
                .device
                .read(offset - skip as u64, (skip + chunk.len()).next_multiple_of(self.sector() as usize))?;

            chunk.copy_from_slice(&read[skip..skip + chunk.len()]);
            offset += chunk.len() as u64;
        }
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), IoError> {
        while !(self.may_write)().ok_or(IoError::at(IoErrorKind::Fenced, offset))? {
            std::thread::sleep(SUSPEND_POLL_INTERVAL);
        }
        self.device.write(offset, bytes, false)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.device.flush()
    }
}
