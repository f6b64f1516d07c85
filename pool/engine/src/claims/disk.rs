//! The disks whose claims can be examined.

use std::sync::Arc;

use block::{BlockDevice, Buf, IoError, IoErrorKind, Op};
use linux::disks::RawDisk;
use pool_store::DiskIo;

/// The number of disk bytes that one byte of DRBD's bitmap covers.
const BYTES_PER_BITMAP_BYTE: u64 = 8 * 4096;
/// Allows for the rest of a replica's metadata.
const RESERVED_BYTES: u64 = 1 << 20;

/// The part of a physical disk that a pool may use. The end stays free for a replica's metadata, or for the records of an owner.
pub fn usable_bytes(disk_bytes: u64) -> u64 {
    disk_bytes.saturating_sub(disk_bytes / BYTES_PER_BITMAP_BYTE + RESERVED_BYTES) >> 20 << 20
}

/// A disk that may hold a pool.
pub trait OwnedDisk: DiskIo {
    /// The end of the part that the pool may use.
    fn pool_end(&self) -> u64;
}

/// A disk on which this host has no pool open.
pub struct UnusedDisk(pub RawDisk);

impl OwnedDisk for UnusedDisk {
    fn pool_end(&self) -> u64 {
        usable_bytes(self.0.size_bytes())
    }
}

impl DiskIo for UnusedDisk {
    fn read(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        self.0.io().read(offset, len)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), IoError> {
        self.0.io().write(offset, bytes, false)
    }

    fn flush(&self) -> Result<(), IoError> {
        self.0.io().flush()
    }

    fn discard(&self, ranges: &[(u64, u64)]) -> Result<(), IoError> {
        self.0.io().discard_all(ranges)
    }

    fn zero(&self, offset: u64, len: u64) -> Result<(), IoError> {
        self.0.io().apply(Op::WriteZeroes { unmap: true }, offset, len).map(drop)
    }

    fn open(&self, device: Arc<dyn BlockDevice>) -> Result<Box<dyn DiskIo>, IoError> {
        let disk = RawDisk::of(device)
            .map_err(|error| IoError { errno: error.raw_os_error(), ..IoErrorKind::Other.into() })?;

        Ok(Box::new(UnusedDisk(disk)))
    }

    fn pause(&self) {
        std::thread::yield_now();
    }
}
