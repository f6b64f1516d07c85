//! The UUIDs that permanently identify PVs, VGs and LVs.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use base::Entropy;
use thiserror::Error;

/// The number of characters in a UUID.
pub const UUID_BYTES: usize = 32;

/// The valid characters. Random UUIDs do not use the last two.
const ALPHABET: &[u8; 64] = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ!#";
/// The lengths of the dash-separated groups in the text form.
const GROUP_LENGTHS: [usize; 7] = [6, 4, 4, 4, 4, 4, 6];
const FORMATTED_BYTES: usize = UUID_BYTES + GROUP_LENGTHS.len() - 1;

/// An LVM2 UUID: 32 characters from an alphabet of 64.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uuid([u8; UUID_BYTES]);

/// Why a UUID is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum UuidError {
    /// It is too short or too long.
    #[error("a UUID must have 32 letters and digits, found {0}")]
    Length(usize),
    /// It contains an invalid character.
    #[error("invalid character {0:?} in UUID: expected letters, digits, ! or #")]
    InvalidCharacter(char),
}

impl Default for Uuid {
    fn default() -> Uuid {
        Uuid::NONE
    }
}

impl Uuid {
    /// A placeholder for a UUID that has not been assigned yet.
    pub const NONE: Uuid = Uuid([b'0'; UUID_BYTES]);

    /// Generates a random UUID.
    pub fn random(entropy: &mut (impl Entropy + ?Sized)) -> Uuid {
        let alphabet_size = ALPHABET.len() as u64 - 2;
        Uuid(std::array::from_fn(|_| ALPHABET[entropy.below(alphabet_size) as usize]))
    }

    /// Validates the bytes from an on-disk header.
    pub fn from_bytes(bytes: [u8; UUID_BYTES]) -> Result<Uuid, UuidError> {
        // Avoid a branch per byte, because such branches are unpredictable.
        if bytes.iter().fold(true, |all, byte| all & is_uuid_char(*byte)) {
            return Ok(Uuid(bytes));
        }
        Err(UuidError::InvalidCharacter(
            bytes.into_iter().find(|byte| !is_uuid_char(*byte)).unwrap_or_default().into(),
        ))
    }

    /// Returns the bytes as stored in an on-disk header.
    pub fn as_bytes(&self) -> &[u8; UUID_BYTES] {
        &self.0
    }

    /// Appends the 38-character text form with dashes.
    pub(crate) fn push_to(&self, out: &mut String) {
        let mut formatted = [b'-'; FORMATTED_BYTES];
        for (plain, dashed) in groups() {
            formatted[dashed].copy_from_slice(&self.0[plain]);
        }

        out.push_str(str::from_utf8(&formatted).unwrap_or_default());
    }
}

/// Returns two ranges for each group of characters: its position in a UUID without dashes, and its position in a UUID with dashes.
#[inline(always)]
fn groups() -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
    (0..GROUP_LENGTHS.len()).map(|dashes| {
        let start: usize = GROUP_LENGTHS[..dashes].iter().sum();
        let end = start + GROUP_LENGTHS[dashes];
        (start..end, start + dashes..end + dashes)
    })
}

fn is_uuid_char(byte: u8) -> bool {
    byte.is_ascii_digit() | (byte | 0x20).is_ascii_lowercase() | (byte == b'!') | (byte == b'#')
}

impl FromStr for Uuid {
    type Err = UuidError;

    /// As in lvm2, dashes may appear anywhere.
    fn from_str(text: &str) -> Result<Uuid, UuidError> {
        let mut bytes = [0; UUID_BYTES];
        let mut count = 0;

        if let Ok(formatted) = <&[u8; FORMATTED_BYTES]>::try_from(text.as_bytes()) {
            for (plain, dashed) in groups() {
                bytes[plain].copy_from_slice(&formatted[dashed]);
            }

            let has_dashes = groups().skip(1).all(|(_, dashed)| formatted[dashed.start - 1] == b'-');
            if let (true, Ok(uuid)) = (has_dashes, Uuid::from_bytes(bytes)) {
                return Ok(uuid);
            }
        }

        for part in text.as_bytes().split(|&byte| byte == b'-') {
            if let Some(target) = bytes.get_mut(count..count + part.len()) {
                target.copy_from_slice(part);
            }
            count += part.len();
        }

        if count != UUID_BYTES {
            return Err(UuidError::Length(count));
        }

        Uuid::from_bytes(bytes)
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::with_capacity(FORMATTED_BYTES);
        self.push_to(&mut text);
        f.pad(&text)
    }
}

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use base::random::SeededRandom;

    use super::*;

    #[test]
    fn uuid_formats_and_parses() {
        let text = "nYeGDO-kCQE-auLP-Jzms-HEWe-JuPi-GUp0xU";
        let uuid: Uuid = text.parse().unwrap();
        assert_eq!(uuid.to_string(), text);
        assert_eq!(uuid.as_bytes(), b"nYeGDOkCQEauLPJzmsHEWeJuPiGUp0xU");
        assert_eq!("nYeGDO".parse::<Uuid>(), Err(UuidError::Length(6)));
        assert_eq!(text.replace('n', "_").parse::<Uuid>(), Err(UuidError::InvalidCharacter('_')));
        assert_eq!(text.replace("O-k", "-Ok").parse(), Ok(uuid));
        assert_eq!(text.replace("O-k", "Oxk").parse::<Uuid>(), Err(UuidError::Length(33)));
        assert!((0..=255).all(|byte| is_uuid_char(byte) == ALPHABET.contains(&byte)));
        assert_eq!(Uuid::from_bytes([0; 32]), Err(UuidError::InvalidCharacter('\0')));
    }

    #[test]
    fn random_uuids_differ_and_round_trip() {
        let mut random = SeededRandom::new(1);
        let one = Uuid::random(&mut random);
        let two = Uuid::random(&mut random);
        assert_ne!(one, two);
        assert_eq!(one.to_string().parse(), Ok(one));
        assert!(!one.to_string().contains(['!', '#']));
    }
}
