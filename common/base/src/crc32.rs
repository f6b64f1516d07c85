//! CRC-32 with the reflected IEEE 802.3 polynomial: zlib's `crc32`, and a building block for other variants.

/// Updates `sum`, which may have any initial value, with `bytes`. Neither the input nor the result is inverted.
pub fn extend(sum: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(!sum);
    hasher.update(bytes);
    !hasher.finalize()
}

/// zlib's `crc32`.
pub fn crc32(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLYNOMIAL: u32 = 0xedb8_8320;

    #[test]
    fn crc_matches_standard_check_value() {
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
        assert_eq!(crc32(&[]), 0);
    }

    #[test]
    fn crc_matches_bitwise_reference() {
        let bytes: Vec<u8> = (0..1000u32).map(|i| (i * i) as u8).collect();
        for (len, start) in [(0, 0), (1, 7), (7, u32::MAX), (8, 5), (9, 0), (508, 1), (1000, u32::MAX)] {
            let slow = bytes[..len].iter().fold(start, |crc, &byte| {
                (0..8).fold(crc ^ u32::from(byte), |crc, _| (crc >> 1) ^ (POLYNOMIAL * (crc & 1)))
            });
            assert_eq!(extend(start, &bytes[..len]), slow, "{len} bytes");
        }
    }
}
