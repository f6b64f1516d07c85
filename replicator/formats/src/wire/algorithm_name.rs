//! Algorithm names in packets: short, NUL-terminated strings.

use std::fmt;

/// The maximum size of a name, including its NUL terminator.
pub const NAME_BYTES_MAX: usize = 64;

/// The name of an algorithm, or empty if none is used. A peer may name an algorithm that is unknown here.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct AlgorithmName {
    /// The text, padded with at least one NUL.
    bytes: [u8; NAME_BYTES_MAX],
}

impl AlgorithmName {
    /// No algorithm.
    pub const NONE: AlgorithmName = AlgorithmName { bytes: [0; NAME_BYTES_MAX] };

    /// Wraps `name`. `None` if it is longer than 63 bytes or has unprintable characters.
    pub fn new(name: &str) -> Option<AlgorithmName> {
        let mut bytes = [0; NAME_BYTES_MAX];
        bytes[..NAME_BYTES_MAX - 1].get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        name.bytes().all(|b| b.is_ascii_graphic()).then_some(AlgorithmName { bytes })
    }

    /// Decodes the text up to the first NUL, which is required.
    pub(crate) fn decode(bytes: &[u8]) -> Option<AlgorithmName> {
        let end = bytes.iter().position(|&b| b == 0)?;
        AlgorithmName::new(std::str::from_utf8(&bytes[..end]).ok()?)
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.bytes[..self.text_len()]).unwrap_or_default()
    }

    /// Whether the name is empty.
    pub fn is_none(&self) -> bool {
        self.bytes[0] == 0
    }

    /// All 64 bytes.
    pub(crate) fn field(&self) -> &[u8; NAME_BYTES_MAX] {
        &self.bytes
    }

    /// The text with one NUL terminator.
    pub(crate) fn terminated(&self) -> &[u8] {
        &self.bytes[..=self.text_len()]
    }

    fn text_len(&self) -> usize {
        self.bytes.iter().position(|&b| b == 0).unwrap_or(NAME_BYTES_MAX - 1)
    }
}

impl fmt::Display for AlgorithmName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if self.is_none() { "none" } else { self.as_str() })
    }
}

impl fmt::Debug for AlgorithmName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_must_be_short_printable_and_nul_terminated() {
        let name = AlgorithmName::new("sha256").unwrap();
        assert_eq!((name.as_str(), name.terminated()), ("sha256", &b"sha256\0"[..]));
        assert_eq!(AlgorithmName::decode(b"sha256\0garbage"), Some(name));
        assert_eq!(AlgorithmName::decode(b"\0"), Some(AlgorithmName::NONE));
        assert_eq!(AlgorithmName::NONE.to_string(), "none");

        let long = "x".repeat(63);
        assert_eq!(AlgorithmName::new(&long).unwrap().terminated().len(), 64);
        assert_eq!(AlgorithmName::new(&"x".repeat(64)), None);

        for bytes in [&b""[..], b"md5", b"m\x1bd5\0", b"m\xffd5\0", &[b'x'; 65]] {
            assert_eq!(AlgorithmName::decode(bytes), None, "{bytes:?}");
        }
    }
}
