//! Little-endian access to byte slices. Reads tolerate offsets that are out of range.

/// Reads a `u32`, or zero beyond the end.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

/// Reads a `u64`, or zero beyond the end.
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

/// Reads `N` bytes, or zeroes if they are not all in range.
pub(crate) fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    base::bytes::array_at(bytes, at).unwrap_or([0; N])
}

/// Writes `value` at `at`, and returns the offset after it.
pub(crate) fn put_bytes(bytes: &mut [u8], at: usize, value: &[u8]) -> usize {
    let end = at + value.len();
    bytes[at..end].copy_from_slice(value);
    end
}
