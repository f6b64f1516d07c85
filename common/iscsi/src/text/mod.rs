//! Text in login and text PDUs: `key=value` pairs, each terminated by a zero byte (RFC 7143 6.1).
//!
//! ```text
//!   data segment (C=1) ──┐
//!   data segment (C=1) ──┼─▶ TextAccumulator ─▶ Text ─▶ negotiate, chap
//!   data segment (C=0) ──┘   bounded            checked pairs
//!
//!   TextWriter ─▶ OutgoingText ─▶ data segments within the peer's size limit, C=1 in all but the last
//! ```
//!
//! A peer's text is limited in bytes and in keys before it is interpreted. A key or value that is longer than the RFC allows is
//! refused. [`value`] has the value encodings.

pub mod value;

use std::ops::Range;

use base::limits::{TEXT_BYTES_MAX, TEXT_KEYS_MAX};

/// Maximum length of a key name, in bytes (RFC 7143 6.1).
pub const KEY_BYTES_MAX: usize = 63;
/// Maximum length of a simple value, in bytes (RFC 7143 6.1).
pub const VALUE_BYTES_MAX: usize = 255;
/// Maximum text length of a list or a large binary value. A 1024-byte value needs 2050 characters in hexadecimal, and a list is
/// limited to the text size that every implementation must accept (RFC 7143 6.1).
pub const LONG_VALUE_BYTES_MAX: usize = 8192;

/// Limits on received text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TextLimits {
    /// Maximum number of bytes in a whole sequence.
    pub bytes: usize,
    /// Maximum number of pairs in a whole sequence.
    pub max_keys: usize,
}

impl TextLimits {
    /// For logins, and for text requests.
    pub const NEGOTIATION: TextLimits = TextLimits { bytes: TEXT_BYTES_MAX, max_keys: TEXT_KEYS_MAX };
    /// For an initiator that reads a SendTargets response, which may list thousands of targets with several portals each.
    pub const DISCOVERY: TextLimits = TextLimits { bytes: 16 * 1024 * 1024, max_keys: 128 * 1024 };
}

/// Whether a key may appear more than once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DuplicateKeyPolicy {
    /// No key may repeat (RFC 7143 6.2: a key is negotiated once).
    Refused,
    /// TargetName and TargetAddress may repeat, as in a SendTargets response and in redirections (RFC 7143 13.8, C).
    TargetRecords,
}

/// Why bytes are not valid text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// Too many bytes in a sequence.
    #[error("the text exceeds {0} bytes")]
    TooLong(usize),
    /// Too many pairs in a sequence.
    #[error("the text has more than {0} keys")]
    TooManyKeys(usize),
    /// The last pair is not complete.
    #[error("the text does not end with a zero byte")]
    Unterminated,
    /// Not `key=value`.
    #[error("{0:?} is not a key=value pair")]
    NoEqualsSign(String),
    /// An invalid key name.
    #[error(
        "invalid key name {0:?}: expected 1 to {KEY_BYTES_MAX} letters, digits or any of . - + @ _ #, starting with a letter"
    )]
    InvalidKey(String),
    /// A value is too long.
    #[error("the value of {key} is too long: {len} bytes (limit {max})")]
    ValueTooLong {
        /// The key.
        key: String,
        /// The value's length in bytes.
        len: usize,
        /// The maximum length.
        max: usize,
    },
    /// Not UTF-8.
    #[error("the value of {0} is not valid UTF-8")]
    NotUtf8(String),
    /// A key appears twice.
    #[error("duplicate key {0}")]
    Repeated(String),
}

/// The validated text of a whole sequence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Text {
    bytes: String,
    pairs: Vec<(Range<usize>, Range<usize>)>,
}

impl Text {
    /// Parses `bytes`. Zero bytes after the last pair are ignored, because some senders include the padding in the length.
    pub fn parse(bytes: Vec<u8>, limits: TextLimits, repeats: DuplicateKeyPolicy) -> Result<Text, TextError> {
        if bytes.len() > limits.bytes {
            return Err(TextError::TooLong(limits.bytes));
        }
        if bytes.last().is_some_and(|&b| b != 0) {
            return Err(TextError::Unterminated);
        }

        let end = bytes.iter().rposition(|&b| b != 0).map_or(0, |last| last + 1);
        let mut pairs = Vec::new();
        let mut at = 0;
        while at < end {
            if pairs.len() == limits.max_keys {
                return Err(TextError::TooManyKeys(limits.max_keys));
            }

            let len = bytes[at..].iter().position(|&b| b == 0).unwrap_or(bytes.len() - at);
            let (key, value) = split_pair(&bytes[at..at + len])?;
            pairs.push((at..at + key, at + value..at + len));
            at += len + 1;
        }

        let bytes = String::from_utf8(bytes).map_err(|e| {
            let bad = e.utf8_error().valid_up_to();
            let key =
                pairs.iter().find(|(_, value)| value.contains(&bad)).map_or(0..0, |(key, _)| key.clone());
            TextError::NotUtf8(String::from_utf8_lossy(&e.as_bytes()[key]).into_owned())
        })?;

        let text = Text { bytes, pairs };
        text.check_repeats(repeats)?;
        Ok(text)
    }

    fn check_repeats(&self, repeats: DuplicateKeyPolicy) -> Result<(), TextError> {
        let mut keys: Vec<&str> = self.iter().map(|(key, _)| key).collect();
        keys.sort_unstable();

        for pair in keys.windows(2) {
            let record = matches!(pair[0], "TargetName" | "TargetAddress");
            if pair[0] == pair[1] && !(record && repeats == DuplicateKeyPolicy::TargetRecords) {
                return Err(TextError::Repeated(pair[0].to_owned()));
            }
        }
        Ok(())
    }

    /// The pairs in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.pairs.iter().map(|(key, value)| (&self.bytes[key.clone()], &self.bytes[value.clone()]))
    }

    /// The first value of `key`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter().find(|&(k, _)| k == key).map(|(_, value)| value)
    }

    /// How many pairs there are.
    pub fn len(&self) -> usize {
        self.pairs.len()
    }

    /// Whether there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }
}

/// Where the key ends and where the value begins.
fn split_pair(pair: &[u8]) -> Result<(usize, usize), TextError> {
    let lossy = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(KEY_BYTES_MAX)]).into_owned();
    let key_len = pair.iter().position(|&b| b == b'=').ok_or_else(|| TextError::NoEqualsSign(lossy(pair)))?;

    let key = &pair[..key_len];
    let value = &pair[key_len + 1..];
    if !is_key(key) {
        return Err(TextError::InvalidKey(lossy(key)));
    }

    let long_element = value.split(|&b| b == b',').any(|element| element.len() > VALUE_BYTES_MAX);
    let (len, max) = match long_element && !is_large_binary(value) {
        true => (value.len(), VALUE_BYTES_MAX),
        false => (value.len(), LONG_VALUE_BYTES_MAX),
    };
    if len > max {
        return Err(TextError::ValueTooLong { key: lossy(key), len, max });
    }

    Ok((key_len, key_len + 1))
}

/// Whether `key` is a valid key name (RFC 7143 6.1). `#` occurs in the X#, Y# and Z# extensions. The RFC requires an initial
/// capital, but iSCSIProtocolLevel lacks one.
fn is_key(key: &[u8]) -> bool {
    let is_key_byte = |&b: &u8| b.is_ascii_alphanumeric() || b".-+@_#".contains(&b);
    key.len() <= KEY_BYTES_MAX
        && key.first().is_some_and(u8::is_ascii_alphabetic)
        && key.iter().all(is_key_byte)
}

fn is_large_binary(value: &[u8]) -> bool {
    matches!(value, [b'0', b'x' | b'X' | b'b' | b'B', ..])
}

/// Gathers the data segments of a sequence that is joined by the C bit.
#[derive(Debug)]
pub struct TextAccumulator {
    bytes: Vec<u8>,
    limits: TextLimits,
}

impl TextAccumulator {
    /// Creates an empty accumulator.
    pub fn new(limits: TextLimits) -> Self {
        TextAccumulator { bytes: Vec::new(), limits }
    }

    /// Adds a data segment. Returns `None` if `continues` (C) is set, and otherwise the whole text. After returning a text or an
    /// error, the accumulator is empty again.
    pub fn push(
        &mut self,
        segment: &[u8],
        continues: bool,
        repeats: DuplicateKeyPolicy,
    ) -> Result<Option<Text>, TextError> {
        if segment.len() > self.limits.bytes - self.bytes.len() {
            self.clear();
            return Err(TextError::TooLong(self.limits.bytes));
        }

        self.bytes.extend_from_slice(segment);
        if continues {
            return Ok(None);
        }

        Text::parse(std::mem::take(&mut self.bytes), self.limits, repeats).map(Some)
    }

    /// Whether no bytes of a sequence have been accumulated.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Discards the accumulated bytes.
    pub fn clear(&mut self) {
        self.bytes = Vec::new();
    }
}

/// Writes pairs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TextWriter {
    bytes: Vec<u8>,
}

impl TextWriter {
    /// Creates an empty writer.
    pub fn new() -> Self {
        TextWriter::default()
    }

    /// Adds a pair. A value is truncated at its first zero byte, which would terminate it. Configured values are validated when
    /// they are set.
    pub fn pair(&mut self, key: &str, value: impl std::fmt::Display) {
        use std::io::Write;

        debug_assert!(is_key(key.as_bytes()), "{key}");
        let start = self.bytes.len();

        // Writing to memory cannot fail. If a Display impl fails, keep what it has written.
        let _ = write!(self.bytes, "{key}={value}");
        if let Some(zero) = self.bytes[start..].iter().position(|&b| b == 0) {
            self.bytes.truncate(start + zero);
        }

        self.bytes.push(0);
    }

    /// The bytes so far.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Finishes the text, so that it can be sent in segments.
    pub fn finish(self) -> OutgoingText {
        OutgoingText { bytes: self.bytes, sent: 0 }
    }
}

/// Outgoing text, split into data segments of limited size.
#[derive(Clone, Debug, Default)]
pub struct OutgoingText {
    bytes: Vec<u8>,
    sent: usize,
}

impl OutgoingText {
    /// The next data segment, of at most `max` bytes, and whether more follow (C).
    pub fn next_segment(&mut self, max: u32) -> (&[u8], bool) {
        let start = self.sent;
        self.sent = self.bytes.len().min(start.saturating_add(max.max(1) as usize));
        (&self.bytes[start..self.sent], self.sent < self.bytes.len())
    }

    /// Whether all segments have been taken.
    pub fn is_done(&self) -> bool {
        self.sent == self.bytes.len()
    }
}

#[cfg(test)]
mod tests;
