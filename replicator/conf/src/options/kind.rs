//! Option value types and their parsing.

use std::fmt;

/// The unit of a number that has no suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A plain count, with the unit's name if it has one.
    One(&'static str),
    /// KiB per second.
    KibPerSecond,
    /// Sectors of 512 bytes.
    Sectors,
}

impl Unit {
    /// Bytes (or items) per unit.
    fn size(self) -> u64 {
        match self {
            Unit::One(_) => 1,
            Unit::KibPerSecond => 1024,
            Unit::Sectors => 512,
        }
    }

    /// The name to display.
    pub fn name(self) -> &'static str {
        match self {
            Unit::One(name) => name,
            Unit::KibPerSecond => "KiB/s",
            Unit::Sectors => "sectors",
        }
    }
}

/// The type of an option's value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// A boolean: `yes`, `no`, or no value, which means `yes`.
    Switch {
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
        unit: Unit,
    },
    /// One of these words; the first is the default.
    Choice(&'static [&'static str]),
    /// A string of at most this many bytes.
    Text(usize),
    /// Another volume, `RESOURCE` or `RESOURCE/VOLUME`.
    Volume,
}

/// A parsed value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value<'t> {
    Switch(bool),
    Number(u64),
    Text(&'t str),
}

/// An invalid value. The message gives the value and what was expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WrongValue(pub(crate) String);

impl Kind {
    /// Parses `text`.
    pub(crate) fn read(self, text: &str) -> Result<Value<'_>, WrongValue> {
        let wrong = || WrongValue(format!("{}; {self} is right", crate::problem::shown(text)));
        match self {
            Kind::Switch { .. } => match text {
                "yes" => Ok(Value::Switch(true)),
                "no" => Ok(Value::Switch(false)),
                _ => Err(wrong()),
            },
            Kind::Number { min, max, unit, .. } => {
                let number = number(text, unit).filter(|n| (min..=max).contains(n));
                number.map(Value::Number).ok_or_else(wrong)
            }
            Kind::Choice(words) => {
                let word = words.iter().find(|w| w.eq_ignore_ascii_case(text));
                word.map(|word| Value::Text(word)).ok_or_else(|| {
                    let near = base::nearest(text, words.iter().copied());
                    let hint = near.map_or(String::new(), |near| format!("; is it {near}?"));
                    WrongValue(format!("{}{hint}", wrong().0))
                })
            }
            Kind::Text(max) if text.len() > max => {
                Err(WrongValue(format!("{} bytes long; at most {max} are right", text.len())))
            }
            Kind::Text(_) | Kind::Volume => Ok(Value::Text(text)),
        }
    }

    /// Checks that `text` is a valid value of this type.
    ///
    /// # Errors
    /// The error gives the value and what was expected.
    pub fn check(self, text: &str) -> Result<(), WrongValue> {
        self.read(text).map(drop)
    }

    /// The value if the option is not set.
    pub(crate) fn default(self) -> Value<'static> {
        match self {
            Kind::Switch { default } => Value::Switch(default),
            Kind::Number { default, .. } => Value::Number(default),
            Kind::Choice(words) => Value::Text(words.first().copied().unwrap_or_default()),
            Kind::Text(_) | Kind::Volume => Value::Text(""),
        }
    }
}

/// Describes the valid values.
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kind::Switch { .. } => f.write_str("yes or no"),
            Kind::Number { min, max, unit, .. } => {
                write!(f, "a number from {min} to {max}")?;
                let name = unit.name();
                if name.is_empty() { Ok(()) } else { write!(f, " ({name})") }
            }
            Kind::Choice(words) => {
                for (at, word) in words.iter().enumerate() {
                    f.write_str(match at {
                        0 => "",
                        _ if at + 1 == words.len() => " or ",
                        _ => ", ",
                    })?;
                    f.write_str(word)?;
                }
                Ok(())
            }
            Kind::Text(max) => write!(f, "a text of at most {max} bytes"),
            Kind::Volume => f.write_str("RESOURCE or RESOURCE/VOLUME"),
        }
    }
}

/// Parses digits with the suffix k, M, G or s and converts them to `unit`. A number without a suffix is already in `unit`.
pub fn number(text: &str, unit: Unit) -> Option<u64> {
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
