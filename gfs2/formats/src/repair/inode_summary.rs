//! What a repair run remembers about each inode.

use crate::ondisk::InodeType;

/// What is known about an inode. All values except `links` are already corrected.
#[derive(Clone, Copy, Debug)]
pub struct InodeSummary {
    pub formal: u64,
    pub generation: u64,
    pub kind: InodeType,
    pub height: u16,
    pub is_system: bool,
    pub owner: (u32, u32),
    pub blocks: u64,
    /// How many of the inode's blocks hold extended attributes.
    pub attribute_blocks: u32,
    /// The link count on disk.
    pub links: u32,
    /// The number of trustworthy directory entries that the reference scan found for it.
    pub trusted_links: u32,
    /// The number of directory entries for it that the repair keeps, excluding `.` and `..`.
    pub kept_links: u32,
    /// For a directory: its parent, and the hash of its name there.
    pub parent: (u64, u32),
    /// For a directory: the target of its `..` entry.
    pub dotdot: u64,
}
