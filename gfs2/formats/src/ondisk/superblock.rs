//! The superblock.

use crate::ondisk::fault::BlockFaults;
use crate::ondisk::geometry::Geometry;
use crate::ondisk::header::MetaType;
use crate::ondisk::record::{Inum, record};

/// The superblock's byte offset, for any block size.
pub const SUPERBLOCK_OFFSET: u64 = 65536;
/// The older format.
pub const FORMAT_OLD: u32 = 1801;
/// The format that supports `trusted.` attributes.
pub const FORMAT_XATTR: u32 = 1802;
/// `GFS2_FORMAT_MULTI`.
pub const MULTIHOST_FORMAT: u32 = 1900;
/// The valid lock protocols. While a check runs, or after it was interrupted, the name starts with `fsck_` instead.
pub const LOCK_PROTOCOLS: [&str; 2] = ["lock_nolock", "lock_dlm"];

record! {
    /// The superblock, which describes the file system as a whole.
    Superblock, 352 {
        /// [`FORMAT_OLD`] or [`FORMAT_XATTR`].
        format: u32 = 24 "sb_fs_format";
        /// Must be [`MULTIHOST_FORMAT`].
        multihost_format: u32 = 28 "sb_multihost_format";
        /// The block size in bytes.
        block_bytes: u32 = 36 "sb_bsize";
        /// The base-2 logarithm of the block size.
        block_shift: u32 = 40 "sb_bsize_shift";
        /// The master directory, which holds the system files.
        master: Inum = 48 "sb_master_dir";
        /// The root directory that users see.
        root: Inum = 80 "sb_root_dir";
        /// The lock protocol. Decode it with [`text`].
        lock_protocol: [u8; 64] = 96 "sb_lockproto";
        /// The names of the cluster and of the file system. Decode it with [`text`].
        lock_table: [u8; 64] = 160 "sb_locktable";
        /// The file system's UUID.
        uuid: [u8; 16] = 256 "sb_uuid";
    }
}

/// Decodes a NUL-terminated text field.
pub fn text(field: &[u8; 64]) -> String {
    let end = field.iter().position(|byte| *byte == 0).unwrap_or(field.len());
    String::from_utf8_lossy(&field[..end]).into_owned()
}

/// Whether a field contains printable text followed only by zeroes.
fn is_text(field: &[u8; 64]) -> bool {
    let end = field.iter().position(|byte| *byte == 0).unwrap_or(field.len());
    let is_printable = field[..end].iter().all(|byte| (0x20..0x7f).contains(byte));
    end < field.len() && is_printable && field[end..].iter().all(|byte| *byte == 0)
}

impl Superblock {
    /// The geometry, or `None` if the block size is invalid.
    pub fn geometry(&self) -> Option<Geometry> {
        Geometry::new(self.block_bytes)
    }

    /// The block that contains the superblock.
    pub fn block(&self) -> u64 {
        SUPERBLOCK_OFFSET / u64::from(self.block_bytes.max(1))
    }

    /// Checks the superblock that was read from `bytes`. `blocks` is the size of the device in blocks.
    pub fn check(&self, bytes: &[u8], blocks: u64) -> BlockFaults {
        let at = self.block();
        let mut faults = MetaType::Superblock.check(at, bytes);
        faults.expect_in_range("sb_fs_format", self.format, FORMAT_OLD.into()..=FORMAT_XATTR.into());
        faults.expect_equal("sb_multihost_format", self.multihost_format, MULTIHOST_FORMAT);
        faults.rule("sb_bsize", self.block_bytes, self.geometry().is_some(), || {
            "must be a power of two from 512 to 65536".into()
        });

        if self.geometry().is_some() {
            faults.expect_equal("sb_bsize_shift", self.block_shift, self.block_bytes.trailing_zeros());
        }

        for (field, inum) in [("sb_master_dir", self.master), ("sb_root_dir", self.root)] {
            faults.rule(field, inum.addr, inum.addr > at && inum.addr < blocks && inum.formal > 0, || {
                format!("must point to an inode between blocks {} and {}", at + 1, blocks.saturating_sub(1))
            });
        }

        let protocol = text(&self.lock_protocol);
        let is_known = LOCK_PROTOCOLS.contains(&protocol.as_str()) && is_text(&self.lock_protocol);
        faults.rule("sb_lockproto", self.lock_protocol[0], is_known, || {
            let found = protocol.escape_debug();
            match protocol.strip_prefix("fsck_") {
                Some(_) => {
                    format!("reads {found:?}, so a check was interrupted; run fsck.gfs2 to completion")
                }
                None => format!("reads {found:?}, but must be lock_nolock or lock_dlm"),
            }
        });

        faults.rule("sb_locktable", self.lock_table[0], is_text(&self.lock_table), || {
            "must be printable text followed only by NUL bytes".into()
        });
        faults
    }
}
