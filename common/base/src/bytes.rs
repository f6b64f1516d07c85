//! Inspects byte slices. Each function that reads at an offset returns `None` if the slice is too short.

/// The `N` bytes at offset `at`.
#[inline]
pub fn array_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Whether all bytes are zero.
pub fn is_zero(bytes: &[u8]) -> bool {
    // Compare the buffer with a shifted copy of itself, because memcmp is faster than a loop.
    let (head, rest) = bytes.split_at(bytes.len().min(16));
    head.iter().all(|b| *b == 0) && bytes.starts_with(rest)
}

macro_rules! readers {
    ($order:literal, $from:ident: $($name:ident -> $type:ty),+) => {$(
        #[doc = concat!("The ", $order, " `", stringify!($type), "` at offset `at`.")]
        #[inline]
        pub fn $name(bytes: &[u8], at: usize) -> Option<$type> {
            array_at(bytes, at).map(<$type>::$from)
        }
    )+};
}

readers!("big-endian", from_be_bytes: be16 -> u16, be32 -> u32, be64 -> u64);
readers!("little-endian", from_le_bytes: le32 -> u32, le64 -> u64);
readers!("native-endian", from_ne_bytes: ne32 -> u32);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_read_only_within_bounds() {
        let bytes = [1, 2, 3, 4, 5];
        assert_eq!(be32(&bytes, 1), Some(0x0203_0405));
        assert_eq!(le32(&bytes, 0), Some(0x0403_0201));
        assert_eq!(be32(&bytes, 2), None);
        assert_eq!(be16(&bytes, usize::MAX), None);
    }
}
