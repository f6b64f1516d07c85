//! LVM2's checksum: CRC-32 from a start of its own, and without the last inversion.

const START: u32 = 0xf597_a6cf;

/// The checksum of `bytes`.
pub fn checksum(bytes: &[u8]) -> u32 {
    // The library inverts what it begins with, and what it gives.
    let mut sum = crc32fast::Hasher::new_with_initial(!START);
    sum.update(bytes);
    !sum.finalize()
}
