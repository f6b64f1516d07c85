//! The device or file that holds the metadata.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use block::{BlockDevice, IoError, Op};
use linux::disks;
use reactor::BlockingDevice;
use replicator_formats::ondisk::change::MetadataStep;
use replicator_formats::ondisk::{BLOCK_BYTES, MetadataLocation};
use tool::ExitError;

use crate::local_disk::{self, DiskAccess};

/// drbdmeta's exit code for an unusable device.
const EXIT_UNUSABLE: i32 = 20;
/// How long to wait for a just-detached disk to be released. Reader threads close it only after their requests complete.
const DISK_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// An open device, with blocking I/O.
pub struct MetadataDevice {
    /// The name by which it was opened.
    pub path: String,
    /// Its size.
    pub bytes: u64,
    blocks: BlockingDevice,
    _closed: CloseGuard,
}

/// Waits on drop until a remote disk is closed, so that the next user can open it. It is dropped after `MetadataDevice::blocks`.
struct CloseGuard;

impl Drop for CloseGuard {
    fn drop(&mut self) {
        remote::wait_closed(remote::CLOSE_TIMEOUT);
    }
}

impl MetadataDevice {
    /// Opens the device exclusively. If `location` is a slot index, locks only that slot. Fails if the device is mounted or in use by
    /// a daemon.
    pub fn open(path: &str, location: MetadataLocation, write: bool) -> Result<MetadataDevice, ExitError> {
        MetadataDevice::open_as(path, location, if write { DiskAccess::Write } else { DiskAccess::Read })
    }

    /// Opens the device for reading, even if it is in use.
    pub fn open_read_only(path: &str) -> Result<MetadataDevice, ExitError> {
        MetadataDevice::open_as(path, MetadataLocation::Internal, DiskAccess::Inspect)
    }

    fn open_as(
        path: &str,
        location: MetadataLocation,
        access: DiskAccess,
    ) -> Result<MetadataDevice, ExitError> {
        let failed = |reason: String| ExitError::new(EXIT_UNUSABLE, reason);
        let (device, file): (Arc<dyn BlockDevice>, _) = if remote::is_name(path) {
            (remote::open(path).map_err(|e| failed(e.to_string()))?, None)
        } else {
            let file = local_disk::open(Path::new(path), location, access, DISK_RELEASE_TIMEOUT)
                .map_err(|e| failed(format!("{e}{}", disks::describe_holders(path))))?;
            (Arc::new(file.clone()), Some(file))
        };

        let opened = MetadataDevice::of(path, Arc::clone(&device))?;
        if access == DiskAccess::Write {
            // This may run in the daemon's process, which remembers earlier failures of the disk.
            local_disk::reset_errors(&*device, file.as_ref(), &opened.blocks)
                .map_err(|e| opened.failed("flush", 0, &e))?;
        }
        Ok(opened)
    }

    fn of(path: &str, device: Arc<dyn BlockDevice>) -> Result<MetadataDevice, ExitError> {
        let blocks = BlockingDevice::open(device)
            .map_err(|e| ExitError::new(EXIT_UNUSABLE, format!("{path}: {e}")))?;
        Ok(MetadataDevice {
            path: path.to_owned(),
            bytes: blocks.geometry().size_bytes,
            blocks,
            _closed: CloseGuard,
        })
    }

    fn failed(&self, operation: &str, offset: u64, error: &IoError) -> ExitError {
        ExitError::new(EXIT_UNUSABLE, format!("{}: {operation} failed at byte {offset}: {error}", self.path))
    }

    /// Reads a range.
    pub fn read(&self, offset: u64, bytes: u64) -> Result<Vec<u8>, ExitError> {
        let read = self.blocks.read(offset, bytes as usize).map_err(|e| self.failed("read", offset, &e))?;
        Ok(read.to_vec())
    }

    /// Writes a range without flushing it.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), ExitError> {
        self.blocks.write(offset, bytes, false).map_err(|e| self.failed("write", offset, &e))
    }

    /// Makes earlier writes durable.
    pub fn flush(&self) -> Result<(), ExitError> {
        self.blocks.flush().map_err(|e| self.failed("flush", 0, &e))
    }

    /// Executes the steps and returns the number of bitmap bits that they newly set.
    pub fn change(&self, steps: &[MetadataStep]) -> Result<u64, ExitError> {
        let mut set = 0;
        for step in steps {
            match step {
                MetadataStep::Write { offset, block } => self.write(*offset, &block[..])?,
                MetadataStep::Zero { len: 0, .. } => {}
                MetadataStep::Zero { offset, len } => {
                    let zeroes = Op::WriteZeroes { unmap: false };
                    self.blocks
                        .apply(zeroes, *offset, *len)
                        .map_err(|e| self.failed("write", *offset, &e))?;
                }
                MetadataStep::Copy { from, to, len } => self.write(*to, &self.read(*from, *len)?)?,
                MetadataStep::Fill { offset, len } => {
                    let block = offset - offset % BLOCK_BYTES;
                    let within = (offset % BLOCK_BYTES) as usize;
                    let mut bytes = self.read(block, BLOCK_BYTES)?;
                    for byte in bytes.iter_mut().skip(within).take(*len as usize) {
                        set += u64::from(byte.count_zeros());
                        *byte = 0xff;
                    }

                    self.write(block, &bytes)?;
                }
                MetadataStep::Flush => self.flush()?,
            }
        }

        Ok(set)
    }
}

/// Returns the block that would hold the superblock for `location` on the disk `path`, and the disk's size. The disk may be in use.
///
/// # Errors
/// The disk cannot be read, or is too small.
pub fn superblock_at(
    path: &str,
    location: replicator_formats::ondisk::MetadataLocation,
) -> anyhow::Result<(Vec<u8>, u64)> {
    let device = MetadataDevice::open_read_only(path)?;
    let layout = replicator_formats::ondisk::MetadataLayout::new(
        location,
        device.bytes,
        replicator_formats::ondisk::LogStripes::default(),
    );

    let at = layout.map_err(|e| anyhow!("{path}: {e}"))?.superblock;
    Ok((device.read(at, replicator_formats::ondisk::BLOCK_BYTES)?, device.bytes))
}
