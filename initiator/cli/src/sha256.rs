//! SHA-256 whose state can be saved and restored. The saved state is the intermediate hash value of FIPS 180-4 (6.2.2), which is
//! independent of the implementation.

use base::hex;
use sha2::block_api::compress256;

const BLOCK: usize = 64;
/// The initial hash value (FIPS 180-4, 5.3.3).
const INITIAL_HASH: [u32; 8] =
    [0x6a09_e667, 0xbb67_ae85, 0x3c6e_f372, 0xa54f_f53a, 0x510e_527f, 0x9b05_688c, 0x1f83_d9ab, 0x5be0_cd19];

/// The hash state for the data so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sha256 {
    state: [u32; 8],
    len: u64,
    /// The data after the last complete block, in the first `len % BLOCK` bytes.
    pending: [u8; BLOCK],
}

impl Default for Sha256 {
    fn default() -> Self {
        Sha256 { state: INITIAL_HASH, len: 0, pending: [0; BLOCK] }
    }
}

impl Sha256 {
    fn partial_block_len(&self) -> usize {
        (self.len % BLOCK as u64) as usize
    }

    /// Adds `bytes` to the hash.
    pub fn update(&mut self, mut bytes: &[u8]) {
        let filled = self.partial_block_len();
        self.len += bytes.len() as u64;

        if filled > 0 {
            let (first, others) = bytes.split_at(bytes.len().min(BLOCK - filled));
            self.pending[filled..filled + first.len()].copy_from_slice(first);

            if filled + first.len() < BLOCK {
                return;
            }

            compress256(&mut self.state, &[self.pending]);
            bytes = others;
        }

        let (blocks, rest) = bytes.as_chunks::<BLOCK>();
        compress256(&mut self.state, blocks);
        self.pending[..rest.len()].copy_from_slice(rest);
    }

    /// Returns the digest as hex digits.
    pub fn finish(mut self) -> String {
        let bits = self.len * 8;
        let filled = self.partial_block_len();
        let zeroes = (2 * BLOCK - 9 - filled) % BLOCK;
        self.update(&[0x80]);
        self.update(&[0; BLOCK][..zeroes]);
        self.update(&bits.to_be_bytes());

        hex::encode(&self.state.map(u32::to_be_bytes).concat())
    }

    /// Serializes the intermediate hash value and the bytes after the last complete block. The caller must save the length
    /// separately.
    pub fn serialize_hash_state(&self) -> String {
        let words = self.state.map(u32::to_be_bytes).concat();
        hex::encode(&[&words, &self.pending[..self.partial_block_len()]].concat())
    }

    /// Restores the state after `len` bytes. Returns `None` if `saved` is not a valid state for that length.
    pub fn restore_hash_state(saved: &str, len: u64) -> Option<Sha256> {
        let bytes = hex::decode(saved)?;
        let (words, after) = bytes.split_at_checked(32)?;
        Sha256::from_state_parts(words, len, after, u32::from_be_bytes)
    }

    /// Restores a state that release 0.1 saved, in the internal format of its SHA-256 library. That format has the hash words
    /// and the block count (little-endian), the length of the partial block, and the partial block padded with zeroes.
    pub fn migrate_hash_state(saved: &str, len: u64) -> Option<Sha256> {
        let bytes = hex::decode(saved).filter(|bytes| bytes.len() == 32 + 8 + BLOCK)?;
        let (words, bytes) = bytes.split_at(32);
        let (blocks, rest) = bytes.split_first_chunk()?;
        let after = rest.get(1..1 + usize::from(rest[0]))?;
        let is_count_valid = u64::from_le_bytes(*blocks) == len / BLOCK as u64;

        Sha256::from_state_parts(words, len, after, u32::from_le_bytes).filter(|_| is_count_valid)
    }

    fn from_state_parts(words: &[u8], len: u64, after: &[u8], word: fn([u8; 4]) -> u32) -> Option<Sha256> {
        let mut hash = Sha256 { len, ..Sha256::default() };
        hash.pending.get_mut(..after.len())?.copy_from_slice(after);

        let (chunks, []) = words.as_chunks() else { return None };
        for (to, from) in hash.state.iter_mut().zip(chunks) {
            *to = word(*from);
        }

        (after.len() == hash.partial_block_len()).then_some(hash)
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest;
    use sha2::digest::common::hazmat::SerializableState;

    use super::*;

    #[test]
    fn digest_is_unchanged_by_chunking_and_state_restore() {
        let data: Vec<u8> = (0..300u32).map(|i| (i * i / 7) as u8).collect();
        for len in 0..data.len() {
            let expected = hex::encode(&sha2::Sha256::digest(&data[..len]));
            for cut in [0, len / 3, len / 2, len] {
                let mut hash = Sha256::default();
                hash.update(&data[..cut]);

                let legacy_state = sha2::Sha256::new().chain_update(&data[..cut]).serialize();
                let earlier = Sha256::migrate_hash_state(&hex::encode(&legacy_state), cut as u64).unwrap();
                assert_eq!(earlier.serialize_hash_state(), hash.serialize_hash_state());

                let mut hash = Sha256::restore_hash_state(&hash.serialize_hash_state(), cut as u64).unwrap();
                hash.update(&data[cut..len]);
                assert_eq!(hash.finish(), expected, "{cut} of {len}");
            }
        }
    }

    #[test]
    fn invalid_saved_state_is_rejected() {
        let mut hash = Sha256::default();
        hash.update(&[7; 70]);

        let saved = hash.serialize_hash_state();
        assert_eq!(saved.len(), 64 + 12);
        assert!(Sha256::restore_hash_state(&saved, 70).is_some());

        for (text, len) in
            [(&*saved, 64), (&saved[..64], 70), (&saved[..10], 70), ("", 0), ("é", 0), (&saved[1..], 70)]
        {
            assert!(Sha256::restore_hash_state(text, len).is_none(), "{text} {len}");
            assert!(Sha256::migrate_hash_state(text, len).is_none(), "{text} {len}");
        }
    }
}
