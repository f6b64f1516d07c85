//! The device or file that holds the metadata.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use block::{BlockDevice, IoError, Op};
use reactor::Blocking;
use replicator_engine::local_disk::{self, Access};
use replicator_ondisk::change::Step;
use replicator_ondisk::{BLOCK_BYTES, Place};
use tool::Stop;

use super::code;

/// How long to wait for a just-detached disk to be released. Reader threads close it only after their requests complete.
const LETTING_GO: Duration = Duration::from_millis(500);

pub struct Device {
    pub path: String,
    pub bytes: u64,
    blocks: Blocking,
    _closed: Closed,
}

/// Dropped after `blocks`. Waits until a remote disk is closed, so that the next user can open it.
struct Closed;

impl Drop for Closed {
    fn drop(&mut self) {
        remote::wait_closed(remote::CLOSE_WAIT);
    }
}

impl Device {
    /// Opens the device, or its slot `place`, exclusively. Fails if it is mounted or in use by a daemon.
    pub fn open(path: &str, place: Place, write: bool) -> Result<Device, Stop> {
        Device::open_as(path, place, if write { Access::Write } else { Access::Read })
    }

    /// Opens the device for reading, even if it is in use.
    pub fn look_at(path: &str) -> Result<Device, Stop> {
        Device::open_as(path, Place::Internal, Access::Inspect)
    }

    fn open_as(path: &str, place: Place, access: Access) -> Result<Device, Stop> {
        let failed = |why: String| Stop::new(code::USAGE, why);
        let (device, file): (Arc<dyn BlockDevice>, _) = if remote::is_name(path) {
            (remote::open(path).map_err(failed)?, None)
        } else {
            let file = local_disk::open(Path::new(path), place, access, LETTING_GO)
                .map_err(|e| failed(e.to_string()))?;
            (Arc::new(file.clone()), Some(file))
        };
        let opened = Device::of(path, Arc::clone(&device))?;
        if access == Access::Write {
            // This may run in the daemon's process, which remembers earlier failures of the disk.
            local_disk::reset_errors(&*device, file.as_ref(), &opened.blocks)
                .map_err(|e| opened.failed("flush", 0, &e))?;
        }
        Ok(opened)
    }

    fn of(path: &str, device: Arc<dyn BlockDevice>) -> Result<Device, Stop> {
        let blocks = Blocking::open(device).map_err(|e| Stop::new(code::USAGE, format!("{path}: {e}")))?;
        Ok(Device { path: path.to_owned(), bytes: blocks.geometry().size_bytes, blocks, _closed: Closed })
    }

    fn failed(&self, what: &str, offset: u64, error: &IoError) -> Stop {
        Stop::new(code::USAGE, format!("{}: {what} at byte {offset}: {error}", self.path))
    }

    pub fn read(&self, offset: u64, bytes: u64) -> Result<Vec<u8>, Stop> {
        let read = self.blocks.read(offset, bytes as usize).map_err(|e| self.failed("read", offset, &e))?;
        Ok(read.to_vec())
    }

    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Stop> {
        self.blocks.write(offset, bytes, false).map_err(|e| self.failed("write", offset, &e))
    }

    pub fn flush(&self) -> Result<(), Stop> {
        self.blocks.flush().map_err(|e| self.failed("flush", 0, &e))
    }

    /// Executes the steps and returns the number of newly set bits.
    pub fn change(&self, steps: &[Step]) -> Result<u64, Stop> {
        let mut set = 0;
        for step in steps {
            match step {
                Step::Write { offset, block } => self.write(*offset, &block[..])?,
                Step::Zero { len: 0, .. } => {}
                Step::Zero { offset, len } => {
                    let zeroes = Op::WriteZeroes { unmap: false };
                    self.blocks
                        .apply(zeroes, *offset, *len)
                        .map_err(|e| self.failed("write", *offset, &e))?;
                }
                Step::Copy { from, to, len } => self.write(*to, &self.read(*from, *len)?)?,
                Step::Fill { offset, len } => {
                    let (block, within) = (offset - offset % BLOCK_BYTES, (offset % BLOCK_BYTES) as usize);
                    let mut bytes = self.read(block, BLOCK_BYTES)?;
                    for byte in bytes.iter_mut().skip(within).take(*len as usize) {
                        set += u64::from(byte.count_zeros());
                        *byte = 0xff;
                    }
                    self.write(block, &bytes)?;
                }
                Step::Flush => self.flush()?,
            }
        }
        Ok(set)
    }
}
