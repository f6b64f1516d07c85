//! Parses and validates option arguments, with lvm2's error messages.

use clvm_formats::metadata::vg::Allocation;

use super::argument_type::ArgumentType;

const SIZE_SECTORS_MAX: f64 = (1_u64 << 55) as f64;

/// Whether a value is absolute or relative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueSign {
    /// An absolute value.
    Absolute,
    /// `+`
    Plus,
    /// `-`
    Minus,
}

/// The argument of `-l`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtentsArg {
    /// Whether the amount is an increase, a decrease or a total.
    pub sign: ValueSign,
    /// The number of extents, or the percentage.
    pub number: u32,
    /// What the percentage refers to: `FREE`, `VG`, `PVS`, `LV` or `ORIGIN`.
    pub percent_of: Option<&'static str>,
}

/// Validates an option's argument. The error holds the lines that explain why it is invalid.
pub fn check(argument_type: ArgumentType, text: &str) -> Result<(), Vec<String>> {
    let require = |is_valid: bool| if is_valid { Ok(()) } else { Err(Vec::new()) };
    match argument_type {
        // Units are validated later.
        ArgumentType::NoArgument | ArgumentType::Text | ArgumentType::Units => Ok(()),
        ArgumentType::OneOf(choices) if choices.contains(&text) => Ok(()),
        ArgumentType::OneOf(choices) => Err(vec![format!("Expected one of: {}.", choices.join(", "))]),
        ArgumentType::Copies => require(["all", "unmanaged"].contains(&text) || text.parse::<u32>().is_ok()),
        ArgumentType::YesNo => require(["y", "n", "0", "1"].contains(&text)),
        ArgumentType::Number => require(text.parse::<u32>().is_ok()),
        ArgumentType::SignedNumber => require(number(text).is_some()),
        ArgumentType::Size(unit) => match size(text, unit) {
            Ok((ValueSign::Minus, _)) => Err(vec!["Size may not be negative.".to_owned()]),
            Ok(_) => Ok(()),
            Err(reason) => Err(vec![reason.to_string()]),
        },
        ArgumentType::SignedSize => size(text, 'm').map(|_| ()).map_err(|reason| vec![reason.to_string()]),
        ArgumentType::Extents => extents(text).map(|_| ()).map_err(|reason| reason.into_iter().collect()),
        ArgumentType::Tag => {
            let is_tag_char = |byte: u8| byte.is_ascii_alphanumeric() || b"_+.-/=!:&#".contains(&byte);
            let tag = text.strip_prefix('@').unwrap_or(text);
            require(!tag.is_empty() && tag.bytes().all(is_tag_char) && !tag.starts_with('-'))
        }
        ArgumentType::Policy => match text.parse::<Allocation>() {
            Ok(_) => Ok(()),
            Err(()) => Err(vec![format!("Unrecognised allocation policy {text}")]),
        },
        ArgumentType::Permission => require(["r", "rw"].contains(&text)),
        ArgumentType::Activation => require(
            ["y", "n", "ay", "e", "ey", "en", "s", "sy", "sn", "l", "ly", "ln", "0", "1"].contains(&text),
        ),
    }
}

fn split_sign(text: &str) -> (ValueSign, &str) {
    match text.strip_prefix(['+', '-']) {
        Some(rest) if text.starts_with('+') => (ValueSign::Plus, rest),
        Some(rest) => (ValueSign::Minus, rest),
        None => (ValueSign::Absolute, text),
    }
}

/// Parses a number with an optional sign.
pub fn number(text: &str) -> Option<(ValueSign, u32)> {
    let (sign, digits) = split_sign(text);
    Some((sign, digits.parse().ok()?))
}

/// Why a size is invalid. The messages are lvm2's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    #[error("Size requires number argument.")]
    NoNumber,
    #[error("Can't parse size argument.")]
    InvalidUnit,
    #[error("Size is not a multiple of 512.")]
    PartialSector,
    #[error("Size is too big (>=16EiB).")]
    TooBig,
}

/// Parses a size such as `1.5g`, `8192s` or `4` into sectors. A number without a unit is in `default_unit`.
///
/// # Errors
/// The size is invalid.
pub fn size(text: &str, default_unit: char) -> Result<(ValueSign, u64), SizeError> {
    let (sign, rest) = split_sign(text);
    let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
    let Ok(number) = rest[..end].parse::<f64>() else {
        return Err(SizeError::NoNumber);
    };

    let unit = match rest[end..].to_ascii_lowercase().as_str() {
        "" => default_unit,
        "b" => 'b',
        unit => {
            let mut letters = unit.chars();
            let letter = letters.next().unwrap_or_default();

            match letters.as_str() {
                "" | "b" | "ib" if "skmgtpe".contains(letter) => letter,
                _ => return Err(SizeError::InvalidUnit),
            }
        }
    };

    let sectors = match unit {
        'b' if number % 512.0 != 0.0 => return Err(SizeError::PartialSector),
        'b' => number / 512.0,
        's' => number,
        other => {
            number
                * f64::from(1 << (10 * "kmgtpe".find(other).unwrap_or(0).min(2)))
                * 2.0
                * 1024_f64.powi("kmgtpe".find(other).unwrap_or(0).saturating_sub(2) as i32)
        }
    };

    if sectors >= SIZE_SECTORS_MAX {
        return Err(SizeError::TooBig);
    }

    Ok((sign, sectors.ceil() as u64))
}

/// Parses the argument of `-l`.
///
/// # Errors
/// The argument is invalid. The error holds lvm2's message, if it has one.
pub fn extents(text: &str) -> Result<ExtentsArg, Option<String>> {
    let (sign, rest) = split_sign(text);
    let (digits, base_name) = match rest.split_once('%') {
        Some((digits, base_name)) => (digits, Some(base_name)),
        None => (rest, None),
    };

    let number = digits.parse().map_err(|_| None)?;
    let percent_of = match base_name {
        None => None,
        Some(base_name) => {
            let known = [("V", "VG"), ("L", "LV"), ("P", "PVS"), ("F", "FREE"), ("O", "ORIGIN")];
            let prefix = base_name.to_ascii_uppercase();
            let found = known.into_iter().map(|(_, name)| name);
            let mut found = found.filter(|name| !prefix.is_empty() && name.starts_with(&prefix));

            Some(found.next().ok_or_else(|| Some(format!("Specified %{base_name} is unknown.")))?)
        }
    };

    Ok(ExtentsArg { sign, number, percent_of })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_with_units_and_signs() {
        for (text, sectors) in [
            ("4", 8192),
            ("4M", 8192),
            ("4MiB", 8192),
            ("4mb", 8192),
            ("4.5m", 9216),
            ("1g", 2_097_152),
            ("2T", 4_294_967_296),
            ("8388608b", 16384),
            ("8193s", 8193),
            ("250k", 500),
            ("0", 0),
        ] {
            assert_eq!(size(text, 'm'), Ok((ValueSign::Absolute, sectors)), "{text}");
        }

        assert_eq!(size("-4", 'k'), Ok((ValueSign::Minus, 8)));
        assert_eq!(size("+4", 'k'), Ok((ValueSign::Plus, 8)));

        for (text, reason) in [
            ("x", "Size requires"),
            ("4x", "Can't parse"),
            ("99999999999g", "Size is too big"),
            ("5b", "Size is not"),
        ] {
            assert!(size(text, 'm').unwrap_err().to_string().starts_with(reason), "{text}");
        }
    }

    #[test]
    fn extent_counts_and_percentages_parse() {
        let read = |text| extents(text).map(|e| (e.sign, e.number, e.percent_of));
        assert_eq!(read("12"), Ok((ValueSign::Absolute, 12, None)));
        assert_eq!(read("+100%FREE"), Ok((ValueSign::Plus, 100, Some("FREE"))));
        assert_eq!(read("50%vg"), Ok((ValueSign::Absolute, 50, Some("VG"))));
        assert_eq!(read("5%X"), Err(Some("Specified %X is unknown.".to_owned())));
        assert_eq!(read("x"), Err(None));
    }
}
