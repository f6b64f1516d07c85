//! Inodes, and the leaves of hashed directories.

use crate::ondisk::fault::BlockFaults;
use crate::ondisk::geometry::{Geometry, HEIGHT_MAX};
use crate::ondisk::header::MetaType;
use crate::ondisk::record::{Inum, record};

record! {
    /// An on-disk inode. The rest of its block holds the data if it is stuffed, and pointers otherwise.
    Dinode, 232 {
        /// The inode's formal number and block.
        inum: Inum = 24 "di_num";
        /// Type and permissions, as `st_mode`.
        mode: u32 = 40 "di_mode";
        /// The owner's user ID.
        uid: u32 = 44 "di_uid";
        /// The group ID.
        gid: u32 = 48 "di_gid";
        /// The link count.
        links: u32 = 52 "di_nlink";
        /// The size in bytes.
        size: u64 = 56 "di_size";
        /// The number of allocated blocks, including the dinode and its attribute blocks.
        blocks: u64 = 64 "di_blocks";
        /// The access time in seconds.
        atime: i64 = 72 "di_atime";
        /// The modification time in seconds.
        mtime: i64 = 80 "di_mtime";
        /// The change time in seconds.
        ctime: i64 = 88 "di_ctime";
        /// The major number of a device.
        major: u32 = 96 "di_major";
        /// The minor number of a device.
        minor: u32 = 100 "di_minor";
        /// The block at which the search for the next metadata block starts.
        goal_meta: u64 = 104 "di_goal_meta";
        /// The block at which the search for the next data block starts.
        goal_data: u64 = 112 "di_goal_data";
        /// Distinguishes successive inodes in the same block. The resource group assigns it.
        generation: u64 = 120 "di_generation";
        /// A set of [`DinodeFlags`].
        flags: u32 = 128 "di_flags";
        /// The format of the inode's content.
        payload_format: u32 = 132 "di_payload_format";
        /// The height of the pointer tree, or 0 if the inode is stuffed.
        height: u16 = 138 "di_height";
        /// For a hashed directory, the number of hash bits that index its table.
        depth: u16 = 146 "di_depth";
        /// For a directory, the number of entries.
        entries: u32 = 148 "di_entries";
        /// The block that holds either the extended attributes or pointers to the blocks that hold them.
        attributes: u64 = 168 "di_eattr";
        /// Nanoseconds of `atime`.
        atime_ns: u32 = 176 "di_atime_nsec";
        /// Nanoseconds of `mtime`.
        mtime_ns: u32 = 180 "di_mtime_nsec";
        /// Nanoseconds of `ctime`.
        ctime_ns: u32 = 184 "di_ctime_nsec";
    }
}

/// Bits of `di_flags`.
#[derive(Clone, Copy, Debug)]
pub struct DinodeFlags;

impl DinodeFlags {
    /// The inode's data goes through the journal.
    pub const JDATA: u32 = 1;
    /// The directory has a hash table and leaves.
    pub const EXHASH: u32 = 2;
    /// `di_eattr` points to an indirect block.
    pub const EA_INDIRECT: u32 = 8;
    /// The inode cannot be changed.
    pub const IMMUTABLE: u32 = 0x20;
    /// The file can only be appended to.
    pub const APPEND_ONLY: u32 = 0x40;
    /// The access time is not updated.
    pub const NO_ATIME: u32 = 0x80;
    /// Writes complete only when they are on stable storage.
    pub const SYNC: u32 = 0x100;
    /// The inode is a system file.
    pub const SYSTEM: u32 = 0x200;
    /// The directory's subdirectories are unrelated, so they are spread over the disk.
    pub const TOP_DIRECTORY: u32 = 0x400;
    /// A truncation is in progress, and blocks past the end have yet to be freed.
    pub const TRUNCATING: u32 = 0x2000_0000;
    /// New files in the directory get [`DinodeFlags::JDATA`].
    pub const INHERIT_JDATA: u32 = 0x8000_0000;
    /// All known flags.
    pub const KNOWN: u32 = 0xe000_07fb;
}

/// The file type of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum InodeType {
    /// A named pipe.
    Fifo = 1,
    /// A character device.
    Character = 2,
    /// A directory.
    Directory = 4,
    /// A block device.
    Block = 6,
    /// A regular file.
    File = 8,
    /// A symbolic link.
    Link = 10,
    /// A socket.
    Socket = 12,
}

impl InodeType {
    /// All file types.
    pub const ALL: [InodeType; 7] = [
        InodeType::Fifo,
        InodeType::Character,
        InodeType::Directory,
        InodeType::Block,
        InodeType::File,
        InodeType::Link,
        InodeType::Socket,
    ];

    /// The file type in `mode`.
    pub fn of(mode: u32) -> Option<InodeType> {
        InodeType::ALL.into_iter().find(|kind| *kind as u32 == mode >> 12)
    }
}

impl Dinode {
    /// The inode's file type.
    pub fn kind(&self) -> Option<InodeType> {
        InodeType::of(self.mode)
    }

    /// Whether the inode is a directory.
    pub fn is_directory(&self) -> bool {
        self.kind() == Some(InodeType::Directory)
    }

    /// Whether any of these flags is set.
    pub fn has(&self, flags: u32) -> bool {
        self.flags & flags != 0
    }

    /// Whether the inode's data is stored in the dinode's block.
    pub fn is_stuffed(&self) -> bool {
        self.height == 0
    }

    /// Checks for faults that make the inode unusable. `block` is the content of block `at`.
    pub fn check_structure(&self, at: u64, block: &[u8], geometry: Geometry) -> BlockFaults {
        let mut faults = BlockFaults::of(at);
        if !MetaType::Dinode.is(block) {
            return MetaType::Dinode.check(at, block);
        }

        faults.expect_equal("di_num.no_addr", self.inum.addr, at);
        faults.rule("di_mode", self.mode, self.kind().is_some(), || {
            "must specify a regular file, directory, symbolic link or special file".into()
        });
        faults.expect_in_range("di_height", self.height, 0..=HEIGHT_MAX.into());
        faults.expect_in_range("di_size", self.size, 0..=i64::MAX as u64);

        if self.is_directory() && self.has(DinodeFlags::EXHASH) {
            faults.expect_in_range("di_depth", self.depth, 1..=17);
            faults.expect_equal("di_size", self.size, 8u64 << self.depth.min(17));
        }

        if self.height == 0 && (self.kind() != Some(InodeType::File) || !self.has(DinodeFlags::TRUNCATING)) {
            faults.expect_in_range("di_size", self.size, 0..=geometry.stuffed_bytes());
        }
        faults
    }

    /// Performs all checks that need no other block. `blocks` is the size of the device in blocks.
    pub fn check(&self, at: u64, block: &[u8], geometry: Geometry, blocks: u64) -> BlockFaults {
        let mut faults = MetaType::Dinode.check(at, block);
        if faults.clone().first().is_err() {
            return faults;
        }

        faults.join(self.check_structure(at, block, geometry));
        faults.rule("di_num.no_formal_ino", self.inum.formal, self.inum.formal > 0, || {
            "must be greater than 0".into()
        });
        faults.rule("di_flags", self.flags, self.flags & !DinodeFlags::KNOWN == 0, || {
            format!("must not have bits set outside {:#x}", DinodeFlags::KNOWN)
        });

        for (field, nanoseconds) in [
            ("di_atime_nsec", self.atime_ns),
            ("di_mtime_nsec", self.mtime_ns),
            ("di_ctime_nsec", self.ctime_ns),
        ] {
            faults.expect_in_range(field, nanoseconds, 0..=999_999_999);
        }

        faults.expect_in_range("di_blocks", self.blocks, 1..=blocks);
        faults.expect_in_range("di_eattr", self.attributes, 0..=blocks.saturating_sub(1));

        let is_device = matches!(self.kind(), Some(InodeType::Character | InodeType::Block));
        if !is_device {
            faults.expect_equal("di_major", self.major, 0u32);
            faults.expect_equal("di_minor", self.minor, 0u32);
        }

        if self.is_directory() {
            if !self.has(DinodeFlags::EXHASH) {
                faults.expect_equal("di_payload_format", self.payload_format, 1200u32);
                faults.expect_equal("di_size", self.size, geometry.stuffed_bytes());
                faults.expect_equal("di_depth", self.depth, 0u32);
                faults.expect_equal("di_height", self.height, 0u32);
            }
        } else {
            faults.expect_equal("di_entries", self.entries, 0u32);
            faults.expect_equal("di_depth", self.depth, 0u32);
            faults.rule("di_flags", self.flags, !self.has(DinodeFlags::EXHASH), || {
                "must not have the hashed directory flag (2) set on a non-directory".into()
            });
        }

        faults
    }
}

/// The smallest tree height that covers `bytes` of data, if each block holds `bytes_per_block` bytes.
pub fn height_for(geometry: Geometry, bytes: u64, bytes_per_block: u64) -> u16 {
    if bytes <= geometry.stuffed_bytes() {
        return 0;
    }

    let blocks = bytes.div_ceil(bytes_per_block);
    (1..HEIGHT_MAX).find(|height| geometry.blocks_at_height(*height) >= blocks).unwrap_or(HEIGHT_MAX)
}

record! {
    /// The header of a leaf, which is a block with entries of a hashed directory.
    Leaf, 104 {
        /// The number of leading hash bits that the leaf's entries share.
        depth: u16 = 24 "lf_depth";
        /// The number of entries.
        entries: u16 = 26 "lf_entries";
        /// The format of the entries.
        dirent_format: u32 = 28 "lf_dirent_format";
        /// The next leaf in the chain, or 0 for none.
        next: u64 = 32 "lf_next";
        /// The block of the directory's dinode, or 0 if an older kernel created the leaf.
        inode: u64 = 40 "lf_inode";
        /// The leaf's position in its chain.
        distance: u32 = 48 "lf_dist";
        /// Nanoseconds of the last change.
        changed_ns: u32 = 52 "lf_nsec";
        /// Seconds of the last change.
        changed: i64 = 56 "lf_sec";
    }
}

impl Leaf {
    /// Checks a leaf of a directory whose table uses `depth` bits. `blocks` is the size of the device in blocks.
    pub fn check(&self, at: u64, block: &[u8], depth: u16, blocks: u64) -> BlockFaults {
        let mut faults = MetaType::Leaf.check(at, block);
        faults.expect_in_range("lf_depth", self.depth, 0..=depth.into());
        faults.expect_equal("lf_dirent_format", self.dirent_format, 1200u32);
        faults.expect_in_range("lf_next", self.next, 0..=blocks.saturating_sub(1));
        faults.expect_in_range("lf_nsec", self.changed_ns, 0..=999_999_999);
        faults
    }
}

impl Geometry {
    /// The number of data bytes that fit in a dinode.
    pub fn stuffed_bytes(self) -> u64 {
        (self.block_bytes - Dinode::BYTES) as u64
    }

    /// The number of pointers that fit in a dinode.
    pub fn dinode_pointers(self) -> usize {
        (self.block_bytes - Dinode::BYTES) / 8
    }

    /// The number of data blocks that a tree of this height covers. Saturates at `u64::MAX`.
    pub fn blocks_at_height(self, height: u16) -> u64 {
        match height {
            0 => 0,
            _ => (1..height).fold(self.dinode_pointers() as u64, |blocks, _| {
                blocks.saturating_mul(self.pointers() as u64)
            }),
        }
    }
}
