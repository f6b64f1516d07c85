//! DH-HMAC-CHAP secrets (NVMe Base 2.0, 8.13.5), whose text is `DHHC-1:TRANSFORMATION:BASE64:`.

use std::fmt;

use base64ct::{Base64, Encoding};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Sha256, Sha384, Sha512};

const PREFIX: &str = "DHHC-1:";

/// A hash function, with its number in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Hash {
    /// SHA-256.
    Sha256 = 1,
    /// SHA-384.
    Sha384 = 2,
    /// SHA-512.
    Sha512 = 3,
}

impl Hash {
    /// The function with this number.
    pub fn from_id(id: u8) -> Option<Hash> {
        [Hash::Sha256, Hash::Sha384, Hash::Sha512].into_iter().find(|hash| *hash as u8 == id)
    }

    /// The length of its output.
    pub fn bytes(self) -> usize {
        16 + 16 * self as usize
    }

    /// The HMAC of the concatenated `parts`.
    pub fn hmac(self, key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
        fn compute<M: Mac + KeyInit>(key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
            let mac = M::new_from_slice(key).expect("HMAC accepts keys of any length");

            parts.iter().fold(mac, |mac, part| mac.chain_update(part)).finalize().into_bytes().to_vec()
        }

        match self {
            Hash::Sha256 => compute::<Hmac<Sha256>>(key, parts),
            Hash::Sha384 => compute::<Hmac<Sha384>>(key, parts),
            Hash::Sha512 => compute::<Hmac<Sha512>>(key, parts),
        }
    }
}

/// Why a text is not a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// It has another form.
    #[error("expected DHHC-1:00:BASE64:, as `nvme gen-dhchap-key` prints it")]
    Syntax,
    /// Its key has this many bytes.
    #[error("expected a key of 32, 48 or 64 bytes, not {0}")]
    Length(usize),
    /// It was copied incorrectly.
    #[error("its checksum is wrong, so it was not copied exactly")]
    Checksum,
}

/// A host's secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    /// Binds the key to a host's name before it is used.
    transformation: Option<Hash>,
    bytes: Vec<u8>,
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

impl Key {
    /// Makes a secret of random bytes.
    pub fn new(bytes: [u8; 32]) -> Key {
        Key { transformation: None, bytes: bytes.to_vec() }
    }

    /// Parses a secret's text.
    pub fn parse(text: &str) -> Result<Key, SecretError> {
        let fields = text.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix(':')?.split_once(':'));
        let (transformation, encoded) = fields.ok_or(SecretError::Syntax)?;
        let transformation = match transformation.as_bytes() {
            b"00" => None,
            [b'0', digit] => Some(Hash::from_id(digit.wrapping_sub(b'0')).ok_or(SecretError::Syntax)?),
            _ => return Err(SecretError::Syntax),
        };

        let decoded = Base64::decode_vec(encoded).map_err(|_| SecretError::Syntax)?;
        let (bytes, checksum) = decoded.split_last_chunk::<4>().ok_or(SecretError::Syntax)?;
        if ![32, 48, 64].contains(&bytes.len()) {
            return Err(SecretError::Length(bytes.len()));
        }
        if crc32fast::hash(bytes).to_le_bytes() != *checksum {
            return Err(SecretError::Checksum);
        }

        Ok(Key { transformation, bytes: bytes.to_vec() })
    }

    /// Its text.
    pub fn reveal(&self) -> String {
        let encoded =
            Base64::encode_string(&[&self.bytes[..], &crc32fast::hash(&self.bytes).to_le_bytes()].concat());

        format!("{PREFIX}{:02}:{encoded}:", self.transformation.map_or(0, |hash| hash as u8))
    }

    /// The key with which the host called `host` answers challenges.
    pub fn for_host(&self, host: &str) -> Vec<u8> {
        match self.transformation {
            None => self.bytes.clone(),
            Some(hash) => hash.hmac(&self.bytes, &[host.as_bytes(), b"NVMe-over-Fabrics"]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_survives_its_text_and_damage_is_named() {
        let text = Key::new([7; 32]).reveal();
        assert_eq!(text, "DHHC-1:00:BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwfLJNij:");
        assert_eq!(Key::parse(&text), Ok(Key::new([7; 32])));

        assert_eq!(Key::parse(&text.replacen("BwcH", "BwcI", 1)), Err(SecretError::Checksum));
        assert_eq!(Key::parse(&text.replacen("BwcH", "", 1)), Err(SecretError::Length(29)));
        for other in
            ["a CHAP secret", text.trim_end_matches(':'), &text.replace(":00:", ":04:"), "DHHC-1:00::"]
        {
            assert_eq!(Key::parse(other), Err(SecretError::Syntax), "{other}");
        }
    }

    #[test]
    fn transformed_key_depends_on_the_host() {
        let text = Key::new([7; 32]).reveal().replace(":00:", ":02:");
        let key = Key::parse(&text).unwrap();

        assert_eq!((key.reveal(), key.for_host("nqn.a").len()), (text, 48));
        assert_ne!(key.for_host("nqn.a"), key.for_host("nqn.b"));
    }
}
