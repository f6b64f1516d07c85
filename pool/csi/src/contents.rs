//! Determines what a volume contains, so that the driver formats only volumes that have no data.
//!
//! An interrupted mkfs also leaves data. To recognize that case, the driver writes a *marker* before mkfs, and erases it before the first
//! mount. The marker is on the volume itself, so it needs no other state and follows a rollback.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use base::bytes::is_zero;

const BLOCK_BYTES: usize = 4096;
const SCAN_BYTES: u64 = 1 << 20;
/// The marker's distance from the end of the volume. mke2fs and mkfs.xfs erase only the last 128 KiB.
const MARKER_DISTANCE_BYTES: u64 = 512 << 10;
const EXT_MAGIC: [u8; 2] = [0x53, 0xef];
const EXT_MAGIC_OFFSET: usize = 1080;
/// `sb_inprogress`, which mkfs.xfs clears last. mke2fs writes the whole superblock last.
const XFS_IN_PROGRESS_OFFSET: usize = 126;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystemKind {
    Ext,
    Xfs,
}

impl FileSystemKind {
    pub fn named(name: &str) -> FileSystemKind {
        if name == "xfs" { FileSystemKind::Xfs } else { FileSystemKind::Ext }
    }
}

/// Each method reopens the device, because the kernel drops its cache at the last close.
pub struct VolumeContents<'a> {
    pub device: &'a str,
    pub wwn: &'a str,
}

impl VolumeContents<'_> {
    fn read_block(&self, offset: u64) -> io::Result<[u8; BLOCK_BYTES]> {
        let mut block = [0; BLOCK_BYTES];
        File::open(self.device)?.read_exact_at(&mut block, offset)?;
        Ok(block)
    }

    fn write_block(&self, offset: u64, block: &[u8]) -> io::Result<()> {
        let file = File::options().write(true).open(self.device)?;
        file.write_all_at(block, offset)?;
        file.sync_all()
    }

    fn size_bytes(&self) -> io::Result<u64> {
        File::open(self.device)?.seek(SeekFrom::End(0))
    }

    /// The file system whose superblock the volume has, unless mkfs has yet to finish it.
    pub fn file_system(&self) -> io::Result<Option<FileSystemKind>> {
        let start = self.read_block(0)?;
        if start.starts_with(b"XFSB") {
            return Ok((start[XFS_IN_PROGRESS_OFFSET] == 0).then_some(FileSystemKind::Xfs));
        }

        Ok(start[EXT_MAGIC_OFFSET..].starts_with(&EXT_MAGIC).then_some(FileSystemKind::Ext))
    }

    pub fn erase_superblock(&self) -> io::Result<()> {
        self.write_block(0, &[0; BLOCK_BYTES])
    }

    /// Whether every byte is zero. Unless `is_unallocated` confirms that, this reads up to the first other byte.
    pub fn is_blank(&self, is_unallocated: impl FnOnce() -> bool) -> io::Result<bool> {
        if !is_zero(&self.read_block(0)?) {
            return Ok(false);
        }

        let size = self.size_bytes()?;
        let end = if is_unallocated() { size.min(SCAN_BYTES) } else { size };
        let file = File::open(self.device)?;
        let mut buffer = vec![0; SCAN_BYTES as usize];

        for offset in (0..end).step_by(SCAN_BYTES as usize) {
            let part = &mut buffer[..SCAN_BYTES.min(end - offset) as usize];
            file.read_exact_at(part, offset)?;
            if !is_zero(part) {
                return Ok(false);
            }
        }

        Ok(true)
    }

    fn marker_offset(&self) -> io::Result<u64> {
        Ok(self.size_bytes()?.saturating_sub(MARKER_DISTANCE_BYTES))
    }

    /// The WWN keeps a stored image of another volume from passing for the marker.
    fn marker(&self) -> Vec<u8> {
        let mut block = format!("plinth-csi v1: formatting {}\n", self.wwn).into_bytes();
        block.resize(BLOCK_BYTES, 0);
        block
    }

    pub fn has_marker(&self) -> io::Result<bool> {
        Ok(self.read_block(self.marker_offset()?)?[..] == self.marker())
    }

    pub fn write_marker(&self) -> io::Result<()> {
        self.write_block(self.marker_offset()?, &self.marker())
    }

    /// Leaves the block alone if a tiny file system has put metadata there.
    pub fn erase_marker(&self) -> io::Result<()> {
        if self.has_marker()? {
            self.write_block(self.marker_offset()?, &[0; BLOCK_BYTES])?;
        }
        Ok(())
    }
}
