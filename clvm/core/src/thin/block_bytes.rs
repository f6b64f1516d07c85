//! The raw bytes of a metadata or log block.

/// The size of a metadata block.
pub const BLOCK_BYTES: usize = 4096;

pub(crate) type BlockBytes = [u8; BLOCK_BYTES];

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    base::bytes::le32(bytes, at).unwrap_or(0)
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    base::bytes::le64(bytes, at).unwrap_or(0)
}
