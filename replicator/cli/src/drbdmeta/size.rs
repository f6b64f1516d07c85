//! Sizes on the command line and in messages.

use tool::ExitError;

use super::code;

/// Parses a number with the suffix `s` (sectors), `k`, `m`, `g` or `t`. Without a suffix, the number is in units of `unit` bytes.
pub fn parse(text: &str, unit: u64) -> Result<u64, ExitError> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = match &text[digits.len()..] {
        "" => Some(unit),
        "s" | "S" => Some(512),
        "k" | "K" => Some(1 << 10),
        "m" | "M" => Some(1 << 20),
        "g" | "G" => Some(1 << 30),
        "t" | "T" => Some(1 << 40),
        _ => None,
    };

    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    let bytes =
        digits.parse::<u64>().ok().filter(|_| is_number).zip(unit).and_then(|(n, unit)| n.checked_mul(unit));
    bytes.ok_or_else(|| {
        ExitError::new(code::USAGE, format!("invalid size '{text}': expected a size such as 64, 64k or 1M"))
    })
}

/// Formats a number of KiB as DRBD does.
pub fn text(mut kib: u64) -> String {
    let mut units = ["KB", "MB", "GB", "TB"].into_iter();
    let mut unit = units.next().unwrap_or_default();

    while kib >= 10000
        && let Some(larger) = units.next()
    {
        kib = (kib + 512) / 1024;
        unit = larger;
    }

    format!("{kib} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_and_formatted_with_units() {
        let parsed = |text| parse(text, 1024).ok();
        assert_eq!(
            ["64", "64k", "1M", "8s"].map(parsed),
            [Some(65536), Some(65536), Some(1 << 20), Some(4096)]
        );
        assert_eq!(
            ["", "k", "4kk", "-1", "0x10", "+1", "99999999999999999999", "20000000t"].map(parsed),
            [None; 8]
        );
        assert_eq!(
            [4, 4096, 9999, 12288, 65492, 32 << 20].map(text),
            ["4 KB", "4096 KB", "9999 KB", "12 MB", "64 MB", "32 GB"]
        );
    }
}
