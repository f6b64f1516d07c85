//! The sizes that derive from the block size.

use crate::dinode::Dinode;
use crate::header::HEADER_BYTES;

/// The smallest block size.
pub const BLOCK_BYTES_MIN: u32 = 512;
/// The largest block size, which is the largest page size of any architecture.
pub const BLOCK_BYTES_MAX: u32 = 65536;
/// The maximum height of a pointer tree (`GFS2_MAX_META_HEIGHT`).
pub const HEIGHT_MAX: u16 = 10;

/// The block size and the sizes derived from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// The block size in bytes: a power of two from [`BLOCK_BYTES_MIN`] to [`BLOCK_BYTES_MAX`].
    pub block_bytes: usize,
}

impl Geometry {
    /// Returns `None` if the block size is invalid.
    pub fn new(block_bytes: u32) -> Option<Self> {
        let is_valid =
            block_bytes.is_power_of_two() && (BLOCK_BYTES_MIN..=BLOCK_BYTES_MAX).contains(&block_bytes);
        is_valid.then_some(Geometry { block_bytes: block_bytes as usize })
    }

    /// The block size in bytes.
    pub fn bytes(self) -> u64 {
        self.block_bytes as u64
    }

    /// The number of data bytes that fit in a dinode.
    pub fn stuffed_bytes(self) -> u64 {
        (self.block_bytes - Dinode::BYTES) as u64
    }

    /// The number of pointers that fit in a dinode.
    pub fn dinode_pointers(self) -> usize {
        (self.block_bytes - Dinode::BYTES) / 8
    }

    /// The number of pointers in an indirect block.
    pub fn pointers(self) -> usize {
        (self.block_bytes - HEADER_BYTES) / 8
    }

    /// The number of data bytes in a block with a header, as used for hash tables and attribute values.
    pub fn bytes_after_header(self) -> u64 {
        (self.block_bytes - HEADER_BYTES) as u64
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

    /// The number of pointers in a new hash table. Such a table fills half a block.
    pub fn table_pointers(self) -> usize {
        self.block_bytes / 16
    }

    /// The number of blocks whose state fits in one bitmap block. A group's first block holds fewer states, because its header is
    /// larger.
    pub fn bitmap_blocks(self, is_first: bool) -> u32 {
        let header = if is_first { crate::resource_group::Group::BYTES } else { HEADER_BYTES };
        ((self.block_bytes - header) * 4) as u32
    }
}
