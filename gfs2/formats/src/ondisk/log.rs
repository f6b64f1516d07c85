//! The structures of a journal, which is a sequence of transactions that each end with a header.
//!
//! ```text
//!   │ descriptor, copies of blocks │ descriptor, copies │ revokes │ header │ next transaction ...
//! ```

use base::crc32::crc32;

use crate::ondisk::fault::BlockFaults;
use crate::ondisk::geometry::Geometry;
use crate::ondisk::header::{HEADER_BYTES, MetaType};
use crate::ondisk::record::{FieldCodec, record};

record! {
    /// The header that commits a transaction. Everything before it has been written.
    LogHeader, 120 {
        /// The transaction's sequence number.
        sequence: u64 = 24 "lh_sequence";
        /// Why the header was written: [`CLEAN`] and other flags.
        flags: u32 = 32 "lh_flags";
        /// The position in the journal at which a replay starts.
        tail: u32 = 36 "lh_tail";
        /// This header's position in the journal.
        blkno: u32 = 40 "lh_blkno";
        /// The CRC-32 of the header up to and including this field, computed with this field set to 0.
        hash: u32 = 44 "lh_hash";
        /// The CRC-32C of the rest of the block, without the final inversion. 0 if an older kernel wrote the header.
        crc: u32 = 48 "lh_crc";
        /// The nanoseconds of the time of writing.
        nanoseconds: u32 = 52 "lh_nsec";
        /// The seconds of the time of writing.
        seconds: i64 = 56 "lh_sec";
        /// This header's block number in the file system.
        addr: u64 = 64 "lh_addr";
        /// The block of the journal's inode.
        journal: u64 = 72 "lh_jinode";
        /// The block of the node's `statfs_change` inode.
        statfs: u64 = 80 "lh_statfs_addr";
        /// The block of the node's `quota_change` inode.
        quota: u64 = 88 "lh_quota_addr";
        /// The node's unmerged change to the total block count.
        local_total: i64 = 96 "lh_local_total";
        /// The node's unmerged change to the free block count.
        local_free: i64 = 104 "lh_local_free";
        /// The node's unmerged change to the inode count.
        local_dinodes: i64 = 112 "lh_local_dinodes";
    }
}

/// `GFS2_LOG_HEAD_UNMOUNT`: there is nothing to replay.
pub const CLEAN: u32 = 1;
/// `GFS2_LOG_HEAD_FLUSH_NORMAL`.
pub const NORMAL: u32 = 2;
/// `GFS2_LOG_HEAD_FLUSH_SYNC`.
pub const SYNC: u32 = 4;
/// `GFS2_LOG_HEAD_FLUSH_SHUTDOWN`.
pub const SHUTDOWN: u32 = 8;
/// `GFS2_LOG_HEAD_RECOVERY`: the header was written by a replay.
pub const RECOVERY: u32 = 0x20;
/// `GFS2_LOG_HEAD_USERSPACE`: the header was not written by a kernel.
pub const USERSPACE: u32 = 0x8000_0000;

impl LogHeader {
    fn checksums(block: &[u8]) -> (u32, u32) {
        let mut first: [u8; 48] = FieldCodec::read(block, 0);
        0u32.write(&mut first, 44);
        (crc32(&first), !crc32c::crc32c(block.get(52..).unwrap_or_default()))
    }

    /// Overwrites all of `block` with this header and its checksums.
    pub fn write_with_checksums(&self, block: &mut [u8]) {
        block.fill(0);
        MetaType::LogHeader.write_header(block);
        self.write(block);

        let (hash, crc) = LogHeader::checksums(block);
        hash.write(block, 44);
        crc.write(block, 48);
    }

    /// Checks the header in `block`, which is block `at` of the file system and position `blkno` in a journal of `blocks` blocks.
    pub fn check(&self, at: u64, block: &[u8], blkno: u32, blocks: u32) -> BlockFaults {
        let mut faults = MetaType::LogHeader.check(at, block);
        let (hash, crc) = LogHeader::checksums(block);
        faults.expect_equal("lh_blkno", self.blkno, blkno);
        faults.expect_equal("lh_hash", self.hash, hash);

        if self.crc != 0 {
            faults.expect_equal("lh_crc", self.crc, crc);
        }

        faults.expect_in_range("lh_tail", self.tail, 0..=u64::from(blocks.saturating_sub(1)));
        faults
    }
}

record! {
    /// Describes the blocks that follow it in the journal.
    Descriptor, 72 {
        /// One of [`METADATA`], [`REVOKES`] and [`JDATA`].
        kind: u32 = 24 "ld_type";
        /// The number of blocks up to the next descriptor or header, including this one.
        length: u32 = 28 "ld_length";
        /// The number of entries.
        count: u32 = 32 "ld_data1";
    }
}

/// Copies of metadata blocks. Each entry is a copy's target address.
pub const METADATA: u32 = 300;
/// Blocks whose older copies must not be replayed.
pub const REVOKES: u32 = 301;
/// Copies of data blocks. Each entry is a target address and an escape flag. The flag is set if the block starts with the magic
/// number, which is then omitted from the copy.
pub const JDATA: u32 = 302;

impl Descriptor {
    /// The number of entries that fit in a descriptor block of this kind.
    pub fn entries_max(kind: u32, geometry: Geometry) -> usize {
        (geometry.block_bytes - Descriptor::BYTES) / if kind == JDATA { 16 } else { 8 }
    }

    /// The number of revokes that fit in each continuation block.
    pub fn revokes_per_continuation(geometry: Geometry) -> usize {
        (geometry.block_bytes - HEADER_BYTES) / 8
    }

    /// Entry `index` in the descriptor's block.
    pub fn entry(&self, block: &[u8], index: usize) -> u64 {
        FieldCodec::read(block, Descriptor::BYTES + index * if self.kind == JDATA { 16 } else { 8 })
    }

    /// Whether the first word of copy `index` was the magic number.
    pub fn is_escaped(&self, block: &[u8], index: usize) -> bool {
        self.kind == JDATA && u64::read(block, Descriptor::BYTES + index * 16 + 8) != 0
    }
}
