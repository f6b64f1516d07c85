//! CRC-32 with the reflected IEEE 802.3 polynomial: zlib's `crc32`, and a building block for other variants.
//!
//! Some inputs are megabytes long, so this processes eight bytes at a time, with one table per byte position.

const POLYNOMIAL: u32 = 0xedb8_8320;

static TABLES: [[u32; 256]; 8] = tables();

const fn tables() -> [[u32; 256]; 8] {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let (mut value, mut bit) = (byte as u32, 0);
        while bit < 8 {
            value = if value & 1 == 1 { (value >> 1) ^ POLYNOMIAL } else { value >> 1 };
            bit += 1;
        }
        tables[0][byte] = value;
        byte += 1;
    }
    let mut place = 1;
    while place < 8 {
        let mut byte = 0;
        while byte < 256 {
            let before: u32 = tables[place - 1][byte];
            tables[place][byte] = (before >> 8) ^ tables[0][(before & 0xff) as usize];
            byte += 1;
        }
        place += 1;
    }
    tables
}

/// Updates `sum`, which may have any initial value, with `bytes`. Neither the input nor the result is inverted.
pub fn extend(sum: u32, bytes: &[u8]) -> u32 {
    let (eights, rest) = bytes.as_chunks::<8>();
    let sum = eights.iter().fold(sum, |sum, eight| {
        let word = u64::from_le_bytes(*eight) ^ u64::from(sum);
        let parts = word.to_le_bytes();
        (0..8).fold(0, |sum, place| sum ^ TABLES[7 - place][usize::from(parts[place])])
    });
    rest.iter().fold(sum, |sum, byte| (sum >> 8) ^ TABLES[0][usize::from(sum as u8 ^ byte)])
}

/// zlib's `crc32`.
pub fn crc32(bytes: &[u8]) -> u32 {
    !extend(u32::MAX, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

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
