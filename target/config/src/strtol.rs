//! Parses numbers as the C library does. tgt accepts whatever strtol and atoi accept, and scripts rely on that.

/// Emulates `strtol(text, NULL, 0)`: whitespace, a sign, 0x for hexadecimal or 0 for octal, and digits up to the first other
/// character.
pub fn strtol(text: &str) -> i64 {
    let (negative, digits) = split_sign(text);

    let (radix, digits) = radix(digits);
    let value = accumulate(digits, radix).map_or(i64::MAX, |v| i64::try_from(v).unwrap_or(i64::MAX));
    if negative { -value } else { value }
}

/// Emulates `atoi(text)`, which is decimal only.
pub fn atoi(text: &str) -> i32 {
    let (negative, digits) = split_sign(text);

    let value = accumulate(digits, 10).map_or(i64::MAX, |v| i64::try_from(v).unwrap_or(i64::MAX));
    let value = if negative { -value } else { value };
    i32::try_from(value).unwrap_or(if negative { i32::MIN } else { i32::MAX })
}

/// Skips whitespace and a sign. Returns whether the number is negative, and the rest.
fn split_sign(text: &str) -> (bool, &str) {
    let text = text.trim_start_matches([' ', '\t', '\n', '\x0b', '\x0c', '\r']);
    (text.starts_with('-'), text.strip_prefix(['-', '+']).unwrap_or(text))
}

/// Detects the radix as C does for base 0, and returns it with the digits after the prefix. A bare `0x` is zero.
pub fn radix(digits: &str) -> (u32, &str) {
    match digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
        Some(hex) if hex.starts_with(|c: char| c.is_ascii_hexdigit()) => (16, hex),
        _ if digits.starts_with('0') => (8, digits),
        _ => (10, digits),
    }
}

/// Parses the leading digits. Returns `None` on overflow.
pub fn accumulate(digits: &str, radix: u32) -> Option<u64> {
    digits
        .chars()
        .map_while(|c| c.to_digit(radix))
        .try_fold(0u64, |n, d| n.checked_mul(u64::from(radix))?.checked_add(u64::from(d)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strtol_and_atoi_match_c() {
        let cases =
            [("12", 12), (" -3x", -3), ("0x1fg", 31), ("010", 8), ("0x", 0), ("", 0), ("abc", 0), ("+7", 7)];
        for (text, value) in cases {
            assert_eq!(strtol(text), value, "{text}");
        }

        assert_eq!(strtol("99999999999999999999"), i64::MAX);
        for (text, value) in [("12", 12), ("010", 10), ("0x10", 0), ("-5 ", -5), ("99999999999", i32::MAX)] {
            assert_eq!(atoi(text), value, "{text}");
        }
    }
}
