//! The ID under which the kernel knows a file.

use gfs2_formats::ondisk::Inum;

use crate::fs::Glock;

/// Identifies a file on all nodes and across mounts: its dinode's block, and 16 bits of its formal number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u64);

impl FileId {
    /// The ID of an inode.
    pub fn of(inum: Inum) -> FileId {
        FileId(inum.addr << 16 | inum.formal & 0xffff)
    }

    /// The block of the file's dinode.
    pub fn block(self) -> u64 {
        self.0 >> 16
    }

    /// The glock of the file's inode.
    pub fn glock(self) -> Glock {
        Glock::Inode(self.block())
    }
}
