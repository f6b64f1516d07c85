//! How the replicator and `drbdmeta` open a block device or an image file.
//!
//! A block device is opened for direct I/O with its own sector size. An image file goes through the page cache, except for a verify.

use std::path::Path;
use std::time::{Duration, Instant};

use block::{BlockDevice, IoError};
use reactor::{BlockingDevice, FileDevice, FileError, FileOptions};
use replicator_formats::ondisk::{BLOCK_BYTES, MetadataLocation};
use runtime::own_devices;

/// The pause between two attempts to open a disk that is in use.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The access mode of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskAccess {
    /// Reading and writing, with no other user.
    Write,
    /// Reading, with no writer.
    Read,
    /// Reading, regardless of other users.
    Inspect,
}

/// Opens a disk, and waits up to `timeout` for its previous user to close it. With an indexed `location`, only that index is locked.
///
/// # Errors
/// The disk cannot be opened, or is still in use.
pub fn open(
    path: &Path,
    location: MetadataLocation,
    access: DiskAccess,
    timeout: Duration,
) -> Result<FileDevice, FileError> {
    let options = FileOptions {
        direct: own_devices::check(path).is_err() || !path.is_file(),
        read_only: access != DiskAccess::Write,
        exclusive: access != DiskAccess::Inspect,
        sole_writer: access == DiskAccess::Write,
        ..FileOptions::default()
    };
    let mut options = options.matching_disk_cache(path);

    let region = location.region().filter(|_| options.exclusive);
    let deadline = Instant::now() + timeout;

    loop {
        let opened = match &region {
            Some(bytes) => FileDevice::open_region(path, &options, bytes),
            None => FileDevice::open(path, options.clone()),
        };
        match opened {
            Err(FileError::BlockSize { device_block_bytes, .. })
                if device_block_bytes > options.block_bytes =>
            {
                options.block_bytes = device_block_bytes;
            }
            Err(FileError::InUse { .. }) if Instant::now() < deadline => std::thread::sleep(RETRY_DELAY),
            result => return result,
        }
    }
}

/// Opens an image file a second time, for reads of whole 4 KiB blocks that bypass the page cache. Returns `None` if the file system
/// does not support direct I/O, or if `path` is a block device, which already uses direct I/O.
pub(crate) fn open_uncached(path: &Path) -> Option<FileDevice> {
    let options = FileOptions {
        direct: true,
        read_only: true,
        exclusive: false,
        block_bytes: BLOCK_BYTES as u32,
        ..FileOptions::default()
    };
    path.is_file().then(|| FileDevice::open(path, options).ok())?
}

/// Clears an error state that an earlier use of the disk left behind. In that state, every flush fails. The replicator need not
/// remember the lost writes, because the activity log or the peer's bitmap covers them. `blocking` is a channel to `device`, and
/// `file` is the same device if it is local.
///
/// # Errors
/// The disk still fails.
pub fn reset_errors(
    device: &dyn BlockDevice,
    file: Option<&FileDevice>,
    blocking: &BlockingDevice,
) -> Result<(), IoError> {
    if blocking.flush().is_ok() {
        return Ok(());
    }

    device.accept_loss();
    if let Some(Err(error)) = file.map(FileDevice::drop_cache) {
        return Err(IoError { errno: error.raw_os_error(), ..block::IoErrorKind::Other.into() });
    }

    blocking.flush()
}
