//! The key that encrypts sectors, and the keys that protect it or a backup.

use std::fmt;
use std::str::FromStr;

use aes_kw::KwAes256;
use base::{Entropy, hex};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::sys::{Direction, Xts};

/// The unit of encryption.
pub const SECTOR_BYTES: usize = 512;
const KEY_BYTES: usize = 32;
const ID_BYTES: usize = 8;
/// The number of digits between the dashes of a printed key.
const GROUP_DIGITS: usize = 8;
/// RFC 3394 adds a check value of this size.
const WRAPPING_BYTES: usize = 8;

/// Why a key cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The text is not a key.
    #[error("invalid key: expected 64 hexadecimal digits, with or without dashes")]
    Malformed,
    /// A credential could be guessed.
    #[error("it has {0} bytes, but a key needs at least {KEY_BYTES} random ones")]
    Short(usize),
}

/// A key of 256 bits.
#[derive(Clone)]
pub struct Key(Zeroizing<[u8; KEY_BYTES]>);

impl Key {
    /// Creates a random key.
    pub fn generate(entropy: &mut dyn Entropy) -> Key {
        let mut key = Key(Zeroizing::default());
        entropy.fill(&mut *key.0);

        key
    }

    /// The key that a credential stands for. White space at its end does not count, because editors add that.
    pub fn from_credential(contents: &[u8]) -> Result<Key, KeyError> {
        if contents.len() < KEY_BYTES {
            return Err(KeyError::Short(contents.len()));
        }

        Ok(Key(Zeroizing::new(Sha256::digest(contents.trim_ascii_end()).into())))
    }

    pub(crate) fn derive(&self, purpose: &[u8]) -> Key {
        let mac = Hmac::<Sha256>::new_from_slice(&*self.0).expect("HMAC accepts keys of any length");

        Key(Zeroizing::new(mac.chain_update(purpose).finalize().into_bytes().into()))
    }

    pub(crate) fn bytes(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }

    /// Names the key without revealing it.
    pub fn id(&self) -> String {
        hex::encode(&self.derive(b"plinth key ID 1").0[..ID_BYTES])
    }

    /// The key that encrypts the backups of a pool with this recovery key.
    pub fn backup_key(&self) -> Key {
        self.derive(b"plinth backup key 1")
    }

    /// The key as people write it down.
    pub fn reveal(&self) -> String {
        Vec::from_iter(self.0.chunks(GROUP_DIGITS / 2).map(hex::encode)).join("-")
    }
}

impl FromStr for Key {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Key, KeyError> {
        let digits = Zeroizing::new(text.replace(|c: char| c == '-' || c.is_whitespace(), "").to_lowercase());
        let bytes = Zeroizing::new(hex::decode(&digits).ok_or(KeyError::Malformed)?);

        Ok(Key(Zeroizing::new(bytes[..].try_into().map_err(|_| KeyError::Malformed)?)))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

/// The key of dm-crypt's `aes-xts-plain64`, with 512 bits.
pub struct DataKey(Zeroizing<[u8; 2 * KEY_BYTES]>);

impl DataKey {
    /// Creates a random key.
    pub fn generate(entropy: &mut dyn Entropy) -> DataKey {
        let mut key = DataKey(Zeroizing::new([0; 2 * KEY_BYTES]));
        entropy.fill(&mut *key.0);

        key
    }

    pub(crate) fn wrap(&self, key: &Key) -> Vec<u8> {
        let mut wrapped = vec![0; self.0.len() + WRAPPING_BYTES];
        KwAes256::new(key.bytes().into()).wrap_key(&*self.0, &mut wrapped).expect("the sizes are fixed");

        wrapped
    }

    pub(crate) fn unwrap(wrapped: &[u8], key: &Key) -> Option<DataKey> {
        let mut data_key = DataKey(Zeroizing::new([0; 2 * KEY_BYTES]));
        let len = KwAes256::new(key.bytes().into()).unwrap_key(wrapped, &mut *data_key.0).ok()?.len();

        let (first, second) = data_key.0.split_at(KEY_BYTES);
        (len == data_key.0.len() && first != second).then_some(data_key)
    }

    /// Expands the key, for use on one thread.
    pub fn cipher(&self) -> SectorCipher {
        SectorCipher {
            encryption: Xts::new(&self.0, Direction::Encrypt),
            decryption: Xts::new(&self.0, Direction::Decrypt),
        }
    }
}

/// Transforms the data that belongs at a byte position. Each method panics unless that consists of whole sectors.
pub struct SectorCipher {
    encryption: Xts,
    decryption: Xts,
}

fn sectors(position: u64, data: &mut [u8]) -> impl Iterator<Item = (u64, &mut [u8])> {
    assert!(position.is_multiple_of(SECTOR_BYTES as u64) && data.len().is_multiple_of(SECTOR_BYTES));

    (position / SECTOR_BYTES as u64..).zip(data.chunks_exact_mut(SECTOR_BYTES))
}

impl SectorCipher {
    /// Encrypts in place.
    pub fn encrypt(&mut self, position: u64, data: &mut [u8]) {
        for (number, sector) in sectors(position, data) {
            self.encryption.apply(number, None, sector);
        }
    }

    /// Encrypts `plain` into `output`, which has the same length.
    pub fn encrypt_into(&mut self, position: u64, plain: &[u8], output: &mut [u8]) {
        assert_eq!(plain.len(), output.len());

        for ((number, sector), source) in sectors(position, output).zip(plain.chunks_exact(SECTOR_BYTES)) {
            self.encryption.apply(number, Some(source), sector);
        }
    }

    /// Decrypts in place.
    pub fn decrypt(&mut self, position: u64, data: &mut [u8]) {
        for (number, sector) in sectors(position, data) {
            self.decryption.apply(number, None, sector);
        }
    }
}

impl fmt::Debug for SectorCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SectorCipher(..)")
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use base::random::SeededRandom;

    use super::*;

    /// The expected digest comes from OpenSSL, with each sector's number as a little-endian tweak.
    #[test]
    fn sectors_are_encrypted_like_aes_xts_plain64() {
        let key = DataKey(Zeroizing::new(std::array::from_fn(|index| index as u8)));
        let plain = Vec::from_iter((0..2 * SECTOR_BYTES).map(|index| index as u8));
        let position = (1 << 60) + 3 * SECTOR_BYTES as u64;

        let mut data = plain.clone();
        let mut copy = vec![0; plain.len()];
        key.cipher().encrypt(position, &mut data);
        key.cipher().encrypt_into(position, &plain, &mut copy);
        assert_eq!(copy, data);
        assert_eq!(
            hex::encode(&Sha256::digest(&data)),
            "e9d8d09434a30f725a254207d487057a1e0c899cd06c2b1674a782f42bfce556"
        );

        key.cipher().decrypt(position, &mut data);
        assert_eq!(data, plain);
    }

    #[test]
    fn printed_key_is_read_as_people_copy_it() {
        let key = Key::generate(&mut SeededRandom::new(1));
        let text = key.reveal();

        for copy in [format!(" {text}\r\n"), text.to_uppercase(), text.replace('-', " ")] {
            assert_eq!(copy.parse::<Key>().unwrap().id(), key.id());
        }
        for wrong in ["", &text[1..], &text[2..], &text.replace('-', "x")] {
            assert_eq!(wrong.parse::<Key>().unwrap_err(), KeyError::Malformed);
        }
    }

    #[test]
    fn credential_needs_enough_bytes_and_ignores_its_line_end() {
        let id = |contents: &str| Key::from_credential(contents.as_bytes()).map(|key| key.id());

        assert_eq!(id("short"), Err(KeyError::Short(5)));
        assert_eq!(id(&"k".repeat(32)), id(&("k".repeat(32) + "\r\n")));
        assert_ne!(id(&"k".repeat(32)), id(&"k".repeat(33)));
    }
}
