//! Detects a local disk that another program has made smaller while it is attached.
//!
//! A truncated image file reports no error, because a write beyond its end extends it with zeroes. The size is therefore checked once
//! a second, and before each write that would restore the original size.

use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;

use replicator_core::peer::DiskAttachment;
use replicator_formats::ondisk::{BLOCK_BYTES, MetadataLocation, SECTOR_BYTES};
use rustix::fs::{AtFlags, StatxFlags};

/// A descriptor of a local disk, used only to query its size.
#[derive(Clone, Debug)]
pub(crate) struct SizeProbe {
    file: Arc<File>,
    is_block_device: bool,
}

impl SizeProbe {
    /// Opens the disk. May block.
    pub fn open(path: &Path) -> std::io::Result<SizeProbe> {
        let file = File::open(path)?;
        Ok(SizeProbe {
            is_block_device: file.metadata()?.file_type().is_block_device(),
            file: Arc::new(file),
        })
    }

    /// The current size. Does not block, because it uses only what the kernel has cached.
    fn bytes(&self) -> std::io::Result<u64> {
        if self.is_block_device {
            return reactor::file_size(&*self.file);
        }

        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        Ok(rustix::fs::statx(&*self.file, "", flags, StatxFlags::SIZE)?.stx_size)
    }
}

/// Tracks whether an attached disk has lost a part that is in use.
#[derive(Debug)]
pub(crate) struct TruncationWatch {
    probe: Option<SizeProbe>,
    /// The end of the data, or of the internal metadata.
    used_bytes: u64,
    is_truncated: bool,
}

impl TruncationWatch {
    /// Starts to watch a disk. A disk without a probe is not local, and reports its own errors.
    pub fn new(probe: Option<SizeProbe>, attachment: &DiskAttachment) -> TruncationWatch {
        let used_bytes = match attachment.layout.location {
            MetadataLocation::Internal => attachment.layout.superblock + BLOCK_BYTES,
            _ => attachment.superblock.size_sectors.min(attachment.data_sectors) * SECTOR_BYTES,
        };
        TruncationWatch { probe, used_bytes, is_truncated: false }
    }

    /// Records that the data now extends to at least `bytes`.
    pub fn extend(&mut self, bytes: u64) {
        self.used_bytes = self.used_bytes.max(bytes);
    }

    /// Whether a write that ends at `end` would hide a truncation.
    pub fn is_hidden_by(&self, end: u64) -> bool {
        end >= self.used_bytes
    }

    /// Queries the size, and returns whether the disk has ever been too small. `path` names the disk in the log.
    pub fn check(&mut self, path: &str) -> bool {
        // If the size cannot be queried, the disk's I/O fails too.
        let bytes = self.probe.as_ref().and_then(|probe| probe.bytes().ok());
        if let Some(bytes) = bytes.filter(|bytes| *bytes < self.used_bytes && !self.is_truncated) {
            self.is_truncated = true;
            tracing::error!(
                disk = %path, bytes, used_bytes = self.used_bytes,
                "the disk was made smaller while it was attached, and its data is no longer valid; restore its size, then run \
                 `drbdadm create-md` and `drbdadm attach` to resync it from the peer"
            );
        }

        self.is_truncated
    }
}
