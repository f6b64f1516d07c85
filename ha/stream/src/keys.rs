//! The encryption state for one direction of a stream. Each record gets a sequence number, and the key is replaced before the numbers
//! can run out.

use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};

/// The size of a record's authentication tag.
pub(crate) const AUTH_TAG_BYTES: usize = 16;
/// The number of records per key. They hold at most 2 GiB, well below the 64 GiB that AES-GCM tolerates.
pub(crate) const KEY_RECORDS_MAX: u64 = if cfg!(test) { 5 } else { 1 << 17 };

/// The cipher that encrypts records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cipher {
    /// ChaCha20-Poly1305 (RFC 8439), which is equally fast on every CPU.
    ChaCha20Poly1305,
    /// AES-256-GCM (NIST SP 800-38D), which is faster if the CPU has instructions for it, and slow otherwise.
    Aes256Gcm,
}

impl Cipher {
    pub(crate) fn code(self) -> u8 {
        match self {
            Cipher::ChaCha20Poly1305 => 1,
            Cipher::Aes256Gcm => 2,
        }
    }

    pub(crate) fn from_code(code: u8) -> Option<Cipher> {
        [Cipher::ChaCha20Poly1305, Cipher::Aes256Gcm].into_iter().find(|cipher| cipher.code() == code)
    }

    /// Returns the ciphers that are fast on this host, fastest first.
    pub fn preferred_on_this_host() -> &'static [Cipher] {
        #[cfg(target_arch = "x86_64")]
        let has_aes_instructions =
            std::is_x86_feature_detected!("aes") && std::is_x86_feature_detected!("pclmulqdq");
        #[cfg(target_arch = "aarch64")]
        let has_aes_instructions = std::arch::is_aarch64_feature_detected!("aes");
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        let has_aes_instructions = false;

        if has_aes_instructions {
            &[Cipher::Aes256Gcm, Cipher::ChaCha20Poly1305]
        } else {
            &[Cipher::ChaCha20Poly1305]
        }
    }
}

impl std::fmt::Display for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Cipher::ChaCha20Poly1305 => "ChaCha20-Poly1305",
            Cipher::Aes256Gcm => "AES-256-GCM",
        })
    }
}

/// The cipher state for one direction.
pub(crate) struct DirectionKeys {
    cipher: Cipher,
    /// Always present, because both ciphers accept any key of 32 bytes.
    key: Option<Box<LessSafeKey>>,
    /// The sequence number of the next record.
    number: u64,
}

impl std::fmt::Debug for DirectionKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DirectionKeys(***, {})", self.number)
    }
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

impl DirectionKeys {
    pub fn new(cipher: Cipher, key: &[u8; 32]) -> DirectionKeys {
        let algorithm = match cipher {
            Cipher::ChaCha20Poly1305 => &CHACHA20_POLY1305,
            Cipher::Aes256Gcm => &AES_256_GCM,
        };

        let key = UnboundKey::new(algorithm, key).ok().map(|key| Box::new(LessSafeKey::new(key)));
        DirectionKeys { cipher, key, number: 0 }
    }

    fn encrypt_with_sequence(
        &self,
        number: u64,
        head: &[u8],
        bytes: &mut [u8],
    ) -> Option<[u8; AUTH_TAG_BYTES]> {
        let tag =
            self.key.as_ref()?.seal_in_place_separate_tag(nonce(number), Aad::from(head), bytes).ok()?;
        tag.as_ref().try_into().ok()
    }

    /// Returns the next sequence number. When the current key's numbers are used up, first derives a new key. The old key cannot be
    /// computed from the new key (The Noise Protocol Framework, 4.2, REKEY).
    fn next_sequence_number(&mut self) -> Option<u64> {
        if self.number == KEY_RECORDS_MAX {
            let mut key = [0; 32];
            self.encrypt_with_sequence(u64::MAX, &[], &mut key)?;
            *self = DirectionKeys::new(self.cipher, &key);
        }

        self.number += 1;
        Some(self.number - 1)
    }

    /// Encrypts the next record in place, and returns its tag. Returns `None` only if the cipher rejects the input, which cannot
    /// happen for a record.
    pub fn seal(&mut self, head: &[u8], bytes: &mut [u8]) -> Option<[u8; AUTH_TAG_BYTES]> {
        let number = self.next_sequence_number()?;
        self.encrypt_with_sequence(number, head, bytes)
    }

    /// Decrypts the next record in place. Returns false if the record was modified or is out of sequence.
    pub fn open(&mut self, head: &[u8], bytes: &mut [u8], tag: &[u8; AUTH_TAG_BYTES]) -> bool {
        self.next_sequence_number().zip(self.key.as_ref()).is_some_and(|(number, key)| {
            key.open_in_place_separate_tag(nonce(number), Aad::from(head), (*tag).into(), bytes, 0..).is_ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use aes_gcm::aead::{AeadInOut, KeyInit};

    use super::*;

    fn compare<A: AeadInOut + KeyInit>(cipher: Cipher) {
        let mut keys = DirectionKeys::new(cipher, &[7; 32]);
        let other = A::new_from_slice(&[7; 32]).unwrap();

        for (number, len) in [(0, 0), (1, 33), (2, 5000)] {
            let mut sealed = vec![1; len];
            let mut expected = vec![1; len];
            let mut nonce = aes_gcm::aead::Nonce::<A>::default();
            nonce[11] = number;

            let tag = other.encrypt_inout_detached(&nonce, b"head", (&mut expected[..]).into()).unwrap();
            assert!(keys.seal(b"head", &mut sealed).unwrap() == tag[..] && sealed == expected);
        }
    }

    #[test]
    fn records_match_those_of_an_independent_implementation() {
        compare::<aes_gcm::Aes256Gcm>(Cipher::Aes256Gcm);
        compare::<chacha20poly1305::ChaCha20Poly1305>(Cipher::ChaCha20Poly1305);
    }
}
