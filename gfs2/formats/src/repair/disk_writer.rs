//! Directs writes to the disk or to memory, and enforces their order.

use std::ops::Range;

use block::{IoError, IoErrorKind};

use crate::ondisk::{Disk, Geometry, Overlay, SUPERBLOCK_OFFSET};
use crate::repair::OVERLAY_BYTES_MAX;

/// The offset of the lock protocol in the superblock.
const PROTOCOL_AT: usize = 96;
pub const LOCK_PREFIX: &[u8] = b"lock_";
pub const FSCK_PREFIX: &[u8] = b"fsck_";

pub struct RepairDisk<'a> {
    disk: Overlay<&'a mut dyn Disk>,
    pub geometry: Geometry,
    /// Writes stay in memory.
    pub is_dry_run: bool,
    /// Some new blocks may not be on stable storage yet.
    has_unflushed_new_blocks: bool,
    /// The disk has new blocks that no bitmap records yet.
    pub has_unrecorded_blocks: bool,
    /// The real disk has writes that are not flushed yet.
    is_unflushed: bool,
}

impl<'a> RepairDisk<'a> {
    pub fn new(disk: &'a mut dyn Disk, geometry: Geometry, is_dry_run: bool) -> Self {
        RepairDisk {
            disk: Overlay::new(disk),
            geometry,
            is_dry_run,
            has_unflushed_new_blocks: false,
            has_unrecorded_blocks: false,
            is_unflushed: false,
        }
    }

    pub fn is_overlay_full(&self) -> bool {
        self.disk.buffered_bytes() > OVERLAY_BYTES_MAX
    }

    pub fn zeroed_block(&self) -> Vec<u8> {
        vec![0; self.geometry.block_bytes]
    }

    pub fn block(&mut self, at: u64) -> Result<Vec<u8>, IoError> {
        let mut block = self.zeroed_block();
        self.read(at.saturating_mul(self.geometry.bytes()), &mut block)?;
        Ok(block)
    }

    pub fn prefetch_blocks(&mut self, blocks: Range<u64>) {
        let bytes = self.geometry.bytes();
        self.disk.inner_mut().prefetch(blocks.start * bytes..blocks.end * bytes);
    }

    /// Writes blocks that nothing on the disk points to yet.
    pub fn write_new_blocks(&mut self, at: u64, blocks: &[u8]) -> Result<(), IoError> {
        self.has_unflushed_new_blocks = true;
        self.has_unrecorded_blocks |= !self.is_dry_run;
        self.write(at * self.geometry.bytes(), blocks)
    }

    /// Writes a block that is in use. Flushes new blocks first, because this block may point to them.
    pub fn write_block(&mut self, at: u64, block: &[u8]) -> Result<(), IoError> {
        if self.has_unflushed_new_blocks {
            self.flush()?;
        }
        self.write(at * self.geometry.bytes(), block)
    }

    /// Replaces the lock protocol's prefix `from` with `to`, always on the real disk.
    pub fn replace_protocol_prefix(&mut self, from: &[u8], to: &[u8]) -> Result<(), IoError> {
        let mut sector = [0; 512];
        self.disk.inner_mut().read(SUPERBLOCK_OFFSET, &mut sector)?;

        if sector[PROTOCOL_AT..].starts_with(from) {
            sector[PROTOCOL_AT..PROTOCOL_AT + to.len()].copy_from_slice(to);
            self.flush()?;
            self.disk.inner_mut().write(SUPERBLOCK_OFFSET, &sector)?;
            self.disk.inner_mut().flush()?;
        }
        Ok(())
    }
}

impl Disk for RepairDisk<'_> {
    fn size_bytes(&self) -> u64 {
        self.disk.size_bytes()
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        self.disk.read(at, bytes)
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
        match self.is_dry_run {
            true if self.is_overlay_full() => Err(IoError::at(IoErrorKind::NoSpace, at)),
            true => self.disk.write(at, bytes),
            false => {
                self.is_unflushed = true;
                self.disk.inner_mut().write(at, bytes)
            }
        }
    }

    fn flush(&mut self) -> Result<(), IoError> {
        if self.is_unflushed {
            self.disk.inner_mut().flush()?;
        }

        self.has_unflushed_new_blocks = false;
        self.is_unflushed = false;
        Ok(())
    }
}
