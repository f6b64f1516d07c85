//! Option value types and their parsing.

use std::fmt;

/// The unit of a number that has no suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionUnit {
    /// A plain count, with the unit's name if it has one.
    Count(&'static str),
    /// KiB per second.
    KibPerSecond,
    /// Sectors of 512 bytes.
    Sectors,
}

impl OptionUnit {
    /// Bytes (or items) per unit.
    fn size(self) -> u64 {
        match self {
            OptionUnit::Count(_) => 1,
            OptionUnit::KibPerSecond => 1024,
            OptionUnit::Sectors => 512,
        }
    }

    /// The name to display.
    pub fn name(self) -> &'static str {
        match self {
            OptionUnit::Count(name) => name,
            OptionUnit::KibPerSecond => "KiB/s",
            OptionUnit::Sectors => "sectors",
        }
    }
}

/// The type of an option's value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum OptionKind {
    /// A boolean: `yes`, `no`, or no value, which means `yes`.
    Boolean {
        /// The value if the option is not set.
        default: bool,
    },
    /// An integer, optionally with the suffix k, M, G or s (sectors).
    Number {
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
        /// The value if the option is not set.
        default: u64,
        /// The unit.
        unit: OptionUnit,
    },
    /// One of these words; the first is the default.
    Choice(&'static [&'static str]),
    /// A string of at most this many bytes.
    Text(usize),
    /// Another volume, `RESOURCE` or `RESOURCE/VOLUME`.
    Volume,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OptionValue<'t> {
    Boolean(bool),
    Number(u64),
    Text(&'t str),
}

/// An invalid value. The message gives the value and what was expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidOptionValue(pub(crate) String);

impl OptionKind {
    pub(crate) fn read(self, text: &str) -> Result<OptionValue<'_>, InvalidOptionValue> {
        let invalid = || {
            InvalidOptionValue(format!(
                "expected {self}, found {}",
                crate::conf::diagnostics::quote_for_display(text)
            ))
        };
        match self {
            OptionKind::Boolean { .. } => match text {
                "yes" => Ok(OptionValue::Boolean(true)),
                "no" => Ok(OptionValue::Boolean(false)),
                _ => Err(invalid()),
            },
            OptionKind::Number { min, max, unit, .. } => {
                let number = number(text, unit).filter(|n| (min..=max).contains(n));
                number.map(OptionValue::Number).ok_or_else(invalid)
            }
            OptionKind::Choice(choices) => {
                let word = choices.iter().find(|w| w.eq_ignore_ascii_case(text));
                word.map(|word| OptionValue::Text(word)).ok_or_else(|| {
                    let near = base::nearest(text, choices.iter().copied());
                    let hint = near.map_or(String::new(), |near| format!("; did you mean {near}?"));
                    InvalidOptionValue(format!("{}{hint}", invalid().0))
                })
            }
            OptionKind::Text(max) if text.len() > max => {
                Err(InvalidOptionValue(format!("expected at most {max} bytes, found {} bytes", text.len())))
            }
            OptionKind::Text(_) | OptionKind::Volume => Ok(OptionValue::Text(text)),
        }
    }

    /// Checks that `text` is a valid value of this type.
    ///
    /// # Errors
    /// The error gives the value and what was expected.
    pub fn check(self, text: &str) -> Result<(), InvalidOptionValue> {
        self.read(text).map(drop)
    }

    /// The value if the option is not set.
    pub(crate) fn default(self) -> OptionValue<'static> {
        match self {
            OptionKind::Boolean { default } => OptionValue::Boolean(default),
            OptionKind::Number { default, .. } => OptionValue::Number(default),
            OptionKind::Choice(choices) => OptionValue::Text(choices.first().copied().unwrap_or_default()),
            OptionKind::Text(_) | OptionKind::Volume => OptionValue::Text(""),
        }
    }
}

/// Describes the valid values.
impl fmt::Display for OptionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OptionKind::Boolean { .. } => f.write_str("yes or no"),
            OptionKind::Number { min, max, unit, .. } => {
                write!(f, "a number from {min} to {max}")?;
                let name = unit.name();
                if name.is_empty() { Ok(()) } else { write!(f, " ({name})") }
            }
            OptionKind::Choice(choices) => {
                for (at, word) in choices.iter().enumerate() {
                    f.write_str(match at {
                        0 => "",
                        _ if at + 1 == choices.len() => " or ",
                        _ => ", ",
                    })?;
                    f.write_str(word)?;
                }
                Ok(())
            }
            OptionKind::Text(max) => write!(f, "a string of at most {max} bytes"),
            OptionKind::Volume => f.write_str("RESOURCE or RESOURCE/VOLUME"),
        }
    }
}

/// Parses digits with the suffix k, M, G or s and converts them to `unit`. A number without a suffix is already in `unit`.
pub fn number(text: &str, unit: OptionUnit) -> Option<u64> {
    let (digits, factor) = match text.char_indices().last()? {
        (at, 's') => (text.get(..at)?, 512),
        (at, 'k' | 'K') => (text.get(..at)?, 1 << 10),
        (at, 'm' | 'M') => (text.get(..at)?, 1 << 20),
        (at, 'g' | 'G') => (text.get(..at)?, 1 << 30),
        _ => (text, 0),
    };
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }

    let number: u64 = digits.parse().ok()?;
    match factor {
        0 => Some(number),
        factor => Some(number.checked_mul(factor)? / unit.size()),
    }
}
