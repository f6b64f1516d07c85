//! LVM2's checksum: CRC-32 with a custom initial value and without the final inversion.

const INITIAL_CRC: u32 = 0xf597_a6cf;

/// The checksum of `bytes`.
pub fn checksum(bytes: &[u8]) -> u32 {
    base::crc32::extend(INITIAL_CRC, bytes)
}
