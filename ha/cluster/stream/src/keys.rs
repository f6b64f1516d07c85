//! The encryption state for one direction of a stream. Each record gets a sequence number, and the key is replaced before the numbers
//! can run out.

use aes_gcm::Aes256Gcm;
use aes_gcm::aead::inout::InOutBuf;
use aes_gcm::aead::{AeadInOut, KeyInit};
use chacha20poly1305::ChaCha20Poly1305;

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
    /// Returns the cipher's code in the handshake.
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

enum CipherKey {
    ChaCha(Box<ChaCha20Poly1305>),
    Aes(Box<Aes256Gcm>),
}

/// The cipher state for one direction.
pub(crate) struct DirectionKeys {
    cipher_key: CipherKey,
    /// The sequence number of the next record.
    number: u64,
}

impl std::fmt::Debug for DirectionKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DirectionKeys(***, {})", self.number)
    }
}

fn nonce(number: u64) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&number.to_be_bytes());
    nonce
}

impl DirectionKeys {
    pub fn new(cipher: Cipher, key: &[u8; 32]) -> DirectionKeys {
        let cipher_key = match cipher {
            Cipher::ChaCha20Poly1305 => CipherKey::ChaCha(Box::new(ChaCha20Poly1305::new(key.into()))),
            Cipher::Aes256Gcm => CipherKey::Aes(Box::new(Aes256Gcm::new(key.into()))),
        };
        DirectionKeys { cipher_key, number: 0 }
    }

    fn encrypt_with_sequence(
        &self,
        number: u64,
        head: &[u8],
        bytes: &mut [u8],
    ) -> Option<[u8; AUTH_TAG_BYTES]> {
        let nonce = nonce(number);
        let tag = match &self.cipher_key {
            CipherKey::ChaCha(c) => c.encrypt_inout_detached(&nonce.into(), head, bytes.into()),
            CipherKey::Aes(c) => c.encrypt_inout_detached(&nonce.into(), head, bytes.into()),
        };
        tag.ok().map(Into::into)
    }

    /// Returns the next sequence number. When the current key's numbers are used up, first derives a new key. The old key cannot be
    /// computed from the new key (The Noise Protocol Framework, 4.2, REKEY).
    fn next_sequence_number(&mut self) -> Option<u64> {
        if self.number == KEY_RECORDS_MAX {
            let mut key = [0; 32];
            self.encrypt_with_sequence(u64::MAX, &[], &mut key)?;
            let cipher = match self.cipher_key {
                CipherKey::ChaCha(_) => Cipher::ChaCha20Poly1305,
                CipherKey::Aes(_) => Cipher::Aes256Gcm,
            };
            *self = DirectionKeys::new(cipher, &key);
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

    /// Decrypts the next record, in place or into another buffer. Returns false if the record was modified or is out of sequence.
    pub fn open(&mut self, head: &[u8], bytes: InOutBuf<'_, '_, u8>, tag: &[u8; AUTH_TAG_BYTES]) -> bool {
        let Some(number) = self.next_sequence_number() else { return false };
        let nonce = nonce(number);
        let opened = match &self.cipher_key {
            CipherKey::ChaCha(c) => c.decrypt_inout_detached(&nonce.into(), head, bytes, tag.into()),
            CipherKey::Aes(c) => c.decrypt_inout_detached(&nonce.into(), head, bytes, tag.into()),
        };
        opened.is_ok()
    }
}
