//! The block size, and the sizes that derive from it. Those that depend on a structure are defined with it.

use crate::ondisk::header::HEADER_BYTES;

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

    /// The number of pointers in an indirect block.
    pub fn pointers(self) -> usize {
        (self.block_bytes - HEADER_BYTES) / 8
    }

    /// The number of data bytes in a block with a header, as used for hash tables and attribute values.
    pub fn bytes_after_header(self) -> u64 {
        (self.block_bytes - HEADER_BYTES) as u64
    }

    /// The number of pointers in a new hash table. Such a table fills half a block.
    pub fn table_pointers(self) -> usize {
        self.block_bytes / 16
    }
}

/// The block pointers in the pointer area of a dinode, an indirect block or a hash table.
pub(crate) fn pointers(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks::<8>().0.iter().map(|pointer| u64::from_be_bytes(*pointer))
}
