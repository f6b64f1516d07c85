//! The stamp: 4 KiB in the unused area before the superblock, which a node overwrites to show which device it uses.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::sync::Arc;

use base::Entropy;
use block::{BlockDevice, Buf};
use reactor::{BlockingDevice, SystemEntropy};

const STAMP_AT: u64 = 56 << 10;
const STAMP_BYTES: usize = 4096;
/// The start of a stamp, including its version. It is followed by the challenge's nonce and by random bytes, so that no two stamps
/// are equal.
const MAGIC: &[u8; 16] = b"plinth stamp v1\0";

/// Access to the stamp that bypasses the page cache of block devices, and takes no file lock.
pub enum StampDevice {
    Registry(Arc<dyn BlockDevice>),
    Path(File),
}

impl StampDevice {
    pub fn open(path: &str, is_read_only: bool) -> io::Result<StampDevice> {
        let is_block = std::fs::metadata(path)?.file_type().is_block_device();
        let flags = libc::O_DSYNC | if is_block { libc::O_DIRECT } else { 0 };
        File::options().read(true).write(!is_read_only).custom_flags(flags).open(path).map(StampDevice::Path)
    }

    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        match self {
            StampDevice::Registry(device) => {
                let read = BlockingDevice::open(Arc::clone(device))?.read(STAMP_AT, STAMP_BYTES);
                Ok(read.map_err(io::Error::other)?.to_vec())
            }
            StampDevice::Path(file) => {
                let mut bytes = Buf::zeroed(STAMP_BYTES);
                file.read_exact_at(&mut bytes, STAMP_AT).map(|()| bytes.to_vec())
            }
        }
    }

    pub(super) fn write(&self, nonce: u64) -> io::Result<()> {
        let mut bytes = Buf::zeroed(STAMP_BYTES);
        bytes[..16].copy_from_slice(MAGIC);
        bytes[16..24].copy_from_slice(&nonce.to_be_bytes());
        SystemEntropy.fill(&mut bytes[24..40]);

        match self {
            StampDevice::Registry(device) => BlockingDevice::open(Arc::clone(device))?
                .write(STAMP_AT, &bytes, true)
                .map_err(io::Error::other),
            StampDevice::Path(file) => file.write_all_at(&bytes, STAMP_AT),
        }
    }
}

/// Whether the node that replied to the challenge `nonce` wrote its stamp to this device. `before` and `after` are the stamp as
/// read before and after the challenge. Returns `None` if the stamp of an earlier challenge arrived late, in which case the
/// challenge must be repeated.
pub(super) fn is_same_device(before: &[u8], after: &[u8], nonce: u64) -> Option<bool> {
    if before == after {
        return Some(false);
    }
    after.strip_prefix(MAGIC)?.starts_with(&nonce.to_be_bytes()).then_some(true)
}

#[cfg(test)]
mod tests {
    use block::MemoryDevice;

    use super::*;

    #[test]
    fn only_a_fresh_stamp_identifies_the_device() {
        let device = StampDevice::Registry(Arc::new(MemoryDevice::new(1 << 20, 4096)));
        device.write(1).unwrap();

        let before = device.read().unwrap();
        assert_eq!(is_same_device(&before, &before, 1), Some(false), "a copy has the old stamp");

        device.write(2).unwrap();
        assert_eq!(is_same_device(&before, &device.read().unwrap(), 2), Some(true));

        device.write(1).unwrap();
        assert_eq!(is_same_device(&before, &device.read().unwrap(), 2), None);
    }
}
