//! The device or file that has the metadata.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::{BlockDevice, IoError, Op};
use reactor::{Blocking, FileDevice, FileError, FileOptions, TAKEOVER_WAIT};
use replicator_ondisk::BLOCK_BYTES;
use replicator_ondisk::change::Step;
use tool::Stop;

use super::code;

/// The sectors of most devices.
const SECTOR: u32 = 512;
/// Threads that read a disk which was detached just now close it once it has answered them.
const LETTING_GO: Duration = Duration::from_millis(500);

pub struct Device {
    pub path: String,
    pub bytes: u64,
    blocks: Blocking,
    _closed: Closed,
}

/// After `blocks`: whoever opens a remote disk next finds it given back.
struct Closed;

impl Drop for Closed {
    fn drop(&mut self) {
        remote::wait_closed(remote::CLOSE_WAIT);
    }
}

impl Device {
    /// Opens it for this command alone: what is mounted, or a daemon's, is refused.
    pub fn open(path: &str, write: bool) -> Result<Device, Stop> {
        Device::open_as(path, write, true)
    }

    /// Opens it to be read beside whoever uses it.
    pub fn look_at(path: &str) -> Result<Device, Stop> {
        Device::open_as(path, false, false)
    }

    fn open_as(path: &str, write: bool, exclusive: bool) -> Result<Device, Stop> {
        let failed = |why: String| Stop::new(code::USAGE, why);
        if remote::is_name(path) {
            return Device::of(path, remote::open(path).map_err(failed)?);
        }
        let file = Path::new(path);
        let is_file = std::fs::metadata(file).map_err(|e| failed(format!("{path}: {e}")))?.is_file();
        let options = |block_bytes| FileOptions {
            direct: !is_file,
            sync: false,
            read_only: !write,
            block_bytes,
            exclusive,
            lends: false,
        };
        let since =
            Instant::now().checked_sub(TAKEOVER_WAIT.saturating_sub(LETTING_GO)).unwrap_or_else(Instant::now);
        let device = match FileDevice::take_over(file, &options(SECTOR), since) {
            Err(FileError::BlockSize { own, .. }) => FileDevice::take_over(file, &options(own), since),
            opened => opened,
        };
        Device::of(path, Arc::new(device.map_err(|e| failed(e.to_string()))?))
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

    /// Does the steps; gives how many bits they set that were not.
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
