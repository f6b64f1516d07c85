//! Encodings of values (RFC 7143 6.1).

use std::fmt;

use base64ct::Encoding;

/// The answer to a key that the responder does not know (RFC 7143 6.2).
pub const NOT_UNDERSTOOD: &str = "NotUnderstood";
/// The answer to a proposal that is not admissible.
pub const REJECT: &str = "Reject";
/// The answer to a proposal that is meaningless given what is already agreed.
pub const IRRELEVANT: &str = "Irrelevant";
/// The list element that selects no option.
pub const NONE: &str = "None";
/// Boolean true.
pub const YES: &str = "Yes";
/// Boolean false.
pub const NO: &str = "No";

/// A boolean value.
pub fn boolean(value: &str) -> Option<bool> {
    match value {
        YES => Some(true),
        NO => Some(false),
        _ => None,
    }
}

/// `Yes` or `No`.
pub const fn boolean_text(value: bool) -> &'static str {
    if value { YES } else { NO }
}

/// A numerical value: decimal without leading zeroes, or hexadecimal after `0x`.
pub fn number(value: &str) -> Option<u64> {
    if let Some(digits) = strip_hex(value) {
        let plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_hexdigit());
        return if plain { u64::from_str_radix(digits, 16).ok() } else { None };
    }

    let plain = value == "0" || (!value.starts_with('0') && value.bytes().all(|b| b.is_ascii_digit()));
    if plain { value.parse().ok() } else { None }
}

/// The elements of a list. `None` if any of them is empty.
pub fn list(value: &str) -> Option<impl Iterator<Item = &str> + Clone> {
    let elements = value.split(',');
    elements.clone().all(|element| !element.is_empty()).then_some(elements)
}

/// Parses a binary value of at most `max` bytes: hexadecimal after `0x` (an odd number of digits implies a leading zero), or
/// base64 after `0b`.
pub fn binary(value: &str, max: usize) -> Option<Vec<u8>> {
    if let Some(digits) = strip_hex(value) {
        return hex(digits.as_bytes(), max);
    }

    let digits = value.strip_prefix("0b").or_else(|| value.strip_prefix("0B"))?;
    base64(digits.as_bytes(), max)
}

fn strip_hex(value: &str) -> Option<&str> {
    value.strip_prefix("0x").or_else(|| value.strip_prefix("0X"))
}

fn hex(digits: &[u8], max: usize) -> Option<Vec<u8>> {
    if digits.is_empty() || digits.len().div_ceil(2) > max {
        return None;
    }

    let nibble = |b: u8| char::from(b).to_digit(16).map(|n| n as u8);
    let mut out = Vec::with_capacity(digits.len().div_ceil(2));
    let (odd, pairs) = digits.split_at(digits.len() % 2);
    if let [first] = odd {
        out.push(nibble(*first)?);
    }

    for pair in pairs.chunks_exact(2) {
        out.push(nibble(pair[0])? << 4 | nibble(pair[1])?);
    }
    Some(out)
}

/// Decodes padded base64 (RFC 4648 4).
fn base64(digits: &[u8], max: usize) -> Option<Vec<u8>> {
    if digits.is_empty() || !digits.len().is_multiple_of(4) || digits.len() / 4 * 3 > max + 2 {
        return None;
    }

    let mut out = vec![0; digits.len() / 4 * 3];

    // The decoder rejects nonzero bits before the padding, so no two texts stand for the same bytes.
    let len = base64ct::Base64::decode(digits, &mut out).ok()?.len();
    out.truncate(len);
    (out.len() <= max).then_some(out)
}

/// Bytes that are written as a hexadecimal binary value.
pub struct Hex<'a>(pub &'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("0x")?;
        self.0.iter().try_for_each(|b| write!(f, "{b:02x}"))
    }
}

/// Bytes that are written as a base64 binary value.
pub struct Base64<'a>(pub &'a [u8]);

impl fmt::Display for Base64<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0b{}", base64ct::Base64::encode_string(self.0))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn numbers_and_ranges_are_parsed_strictly() {
        for (text, n) in
            [("0", 0), ("8192", 8192), ("0x2000", 8192), ("0XfF", 255), ("0x0", 0), ("0x00ff", 255)]
        {
            assert_eq!(number(text), Some(n), "{text}");
        }

        assert_eq!(number("18446744073709551615"), Some(u64::MAX));
        for text in
            ["", "00", "01", "+1", "-1", "1 ", " 1", "0x", "0x+1", "0xg", "1.0", "18446744073709551616"]
        {
            assert_eq!(number(text), None, "{text:?}");
        }
    }

    #[test]
    fn lists_and_booleans_are_parsed_strictly() {
        assert_eq!(list("CRC32C,None").unwrap().collect::<Vec<_>>(), ["CRC32C", "None"]);
        assert!(list("").is_none() && list("a,").is_none() && list(",").is_none());
        assert_eq!(
            [boolean("Yes"), boolean("No"), boolean("yes"), boolean("")],
            [Some(true), Some(false), None, None]
        );
    }

    #[test]
    fn hex_and_base64_values_are_parsed_strictly() {
        assert_eq!(binary("0xabc", 8), Some(vec![0x0a, 0xbc]));
        assert_eq!(binary("0X00Ff", 8), Some(vec![0, 255]));

        for (text, bytes) in [("0bZg==", "f"), ("0bZm8=", "fo"), ("0BZm9v", "foo"), ("0bZm9vYmFy", "foobar")]
        {
            assert_eq!(binary(text, 6), Some(bytes.as_bytes().to_vec()), "{text}");
        }

        for text in [
            "",
            "0x",
            "0b",
            "0xfg",
            "0b=",
            "0b====",
            "0bZg=",
            "0bZ===",
            "0bZh==",
            "0bZm9=",
            "0bZg==Zg==",
            "0bZm 9",
            "12",
            "0b Zg==",
        ] {
            assert_eq!(binary(text, 100), None, "{text:?}");
        }

        assert_eq!(binary("0x010203", 2), None);
        assert_eq!(binary("0bZm9v", 2), None);
    }

    proptest! {
        #[test]
        fn binary_round_trips(bytes in proptest::collection::vec(any::<u8>(), 1..300)) {
            prop_assert_eq!(binary(&Hex(&bytes).to_string(), bytes.len()), Some(bytes.clone()));
            prop_assert_eq!(binary(&Base64(&bytes).to_string(), bytes.len()), Some(bytes.clone()));
            prop_assert_eq!(binary(&Base64(&bytes).to_string(), bytes.len() - 1), None);
            prop_assert_eq!(binary(&Hex(&bytes).to_string(), bytes.len() - 1), None);
        }

        #[test]
        fn value_parsers_never_panic(text in any::<String>(), max in 0usize..64) {
            let _ = (number(&text),  boolean(&text), list(&text).map(Iterator::count));
            for prefix in ["", "0x", "0b"] {
                if let Some(bytes) = binary(&format!("{prefix}{text}"), max) {
                    prop_assert!(bytes.len() <= max);
                }
            }
        }
    }
}
