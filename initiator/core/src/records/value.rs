//! The types of record values, and their text forms.

use std::fmt;
use std::ops::Deref;

use iscsi::chap::Algorithm;

/// The error for an invalid value. It describes what would be valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ValueError(pub String);

fn invalid_value<T>(text: impl Into<String>) -> Result<T, ValueError> {
    Err(ValueError(text.into()))
}

/// A value of a record.
pub trait RecordValue {
    /// Returns the value as written in a file. If it is empty, the line is omitted.
    fn text(&self) -> String;
    /// Parses and stores `text`. On error, the value is unchanged.
    fn set(&mut self, text: &str) -> Result<(), ValueError>;
}

/// A trimmed, single-line string of at most `MAX` bytes, which is what open-iscsi's record can hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BoundedString<const MAX: usize>(String);

impl<const MAX: usize> BoundedString<MAX> {
    /// Trims and validates `text`.
    pub fn new(text: &str) -> Result<Self, ValueError> {
        let text = text.trim();
        if text.len() > MAX {
            return invalid_value(format!("at most {MAX} bytes, got {}", text.len()));
        }
        if text.chars().any(char::is_control) {
            return invalid_value("text without control characters");
        }

        Ok(BoundedString(text.to_owned()))
    }

    /// Creates a value from a constant that is known to be valid.
    pub(crate) fn literal(text: &'static str) -> Self {
        debug_assert!(BoundedString::<MAX>::new(text).is_ok_and(|t| &*t == text));
        BoundedString(text.to_owned())
    }

    /// Returns the text, or `None` if it is empty.
    pub fn non_empty(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|t| !t.is_empty())
    }
}

impl<const MAX: usize> Deref for BoundedString<MAX> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl<const MAX: usize> fmt::Display for BoundedString<MAX> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<const MAX: usize> RecordValue for BoundedString<MAX> {
    fn text(&self) -> String {
        self.0.clone()
    }

    fn set(&mut self, text: &str) -> Result<(), ValueError> {
        *self = BoundedString::new(text)?;
        Ok(())
    }
}

macro_rules! numbers {
    ($($number:ty),*) => {
        $(impl RecordValue for $number {
            fn text(&self) -> String {
                self.to_string()
            }

            fn set(&mut self, text: &str) -> Result<(), ValueError> {
                match text.trim().parse() {
                    Ok(number) => {
                        *self = number;
                        Ok(())
                    }
                    Err(_) => invalid_value(format!("a number from {} to {}", <$number>::MIN, <$number>::MAX)),
                }
            }
        })*
    };
}

numbers!(i32, u8, u16, u32);

/// Defines an enum whose variants are keywords.
macro_rules! keyword_enum {
    ($(#[$about:meta])* $name:ident { $($(#[$line:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$line])* $variant,)*
        }

        impl $name {
            /// All variants, with their keywords.
            pub const ALL: &'static [($name, &'static str)] = &[$(($name::$variant, $word)),*];

            /// Returns the variant's keyword.
            pub fn word(self) -> &'static str {
                match self {
                    $($name::$variant => $word,)*
                }
            }
        }

        impl RecordValue for $name {
            fn text(&self) -> String {
                self.word().to_owned()
            }

            fn set(&mut self, text: &str) -> Result<(), ValueError> {
                match $name::ALL.iter().find(|(_, word)| word.eq_ignore_ascii_case(text.trim())) {
                    Some((value, _)) => {
                        *self = *value;
                        Ok(())
                    }
                    None => invalid_value(one_of(&[$($word),*])),
                }
            }
        }
    };
}

fn one_of(keywords: &[&str]) -> String {
    match keywords {
        [] => "nothing".to_owned(),
        [one] => (*one).to_owned(),
        [first @ .., last] => format!("{} or {last}", first.join(", ")),
    }
}

keyword_enum! {
    /// A setting that is `Yes` or `No`.
    Switch {
        /// No.
        #[default]
        No = "No",
        /// Yes.
        Yes = "Yes",
    }
}

impl Switch {
    /// Whether the value is `Yes`.
    pub fn on(self) -> bool {
        self == Switch::Yes
    }
}

keyword_enum! {
    /// When a session is started.
    Startup {
        /// Only by `--login`.
        #[default]
        Manual = "manual",
        /// When the daemon starts.
        Automatic = "automatic",
        /// During boot. Such a session is not logged out together with the automatic sessions.
        OnBoot = "onboot",
    }
}

keyword_enum! {
    /// The authentication method.
    AuthMethod {
        /// None.
        #[default]
        None = "None",
        /// CHAP.
        Chap = "CHAP",
    }
}

keyword_enum! {
    /// When a session scans for new LUNs.
    Scan {
        /// Only by `--rescan`.
        Manual = "manual",
        /// At login, and when the target reports a change.
        #[default]
        Auto = "auto",
    }
}

keyword_enum! {
    /// What sends a session's SCSI commands.
    DataPath {
        /// The daemon.
        #[default]
        User = "user",
        /// The kernel's `iscsi_tcp`.
        Kernel = "kernel",
    }
}

keyword_enum! {
    /// Which digests are proposed, in order.
    Digest {
        /// No digest.
        #[default]
        Never = "None",
        /// Only CRC32C.
        Always = "CRC32C",
        /// CRC32C is preferred to no digest.
        PreferOn = "CRC32C,None",
        /// No digest is preferred to CRC32C.
        PreferOff = "None,CRC32C",
    }
}

keyword_enum! {
    /// The origin of a node record, with the keywords that node records use.
    Origin {
        /// A SendTargets discovery.
        SendTargets = "send_targets",
        /// An iSNS server.
        Isns = "isns",
        /// A SendTargets discovery by an adapter.
        Offload = "offload_send_targets",
        /// SLP.
        Slp = "slp",
        /// The record was created manually.
        #[default]
        Static = "static",
        /// The host's firmware.
        Firmware = "fw",
    }
}

keyword_enum! {
    /// The discovery method, with the keywords that discovery records use.
    Method {
        /// SendTargets.
        #[default]
        SendTargets = "sendtargets",
        /// iSNS.
        Isns = "isns",
    }
}

/// CHAP hash algorithms in order of preference, without duplicates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChapAlgorithms(pub Vec<Algorithm>);

impl Default for ChapAlgorithms {
    fn default() -> Self {
        ChapAlgorithms(vec![Algorithm::Md5])
    }
}

impl RecordValue for ChapAlgorithms {
    fn text(&self) -> String {
        self.0.iter().map(|a| a.name()).collect::<Vec<_>>().join(",")
    }

    fn set(&mut self, text: &str) -> Result<(), ValueError> {
        let mut list = Vec::new();
        for word in text.split([',', ' ']).filter(|w| !w.is_empty()) {
            let one = Algorithm::from_name(word).ok_or_else(|| {
                let names = Algorithm::valid_names();
                ValueError(format!("a comma-separated list of {names}, got {word:?}"))
            })?;
            if list.contains(&one) {
                return invalid_value(format!("each algorithm only once, but {word} is listed twice"));
            }

            list.push(one);
        }

        if list.is_empty() {
            return invalid_value("at least one algorithm");
        }

        self.0 = list;
        Ok(())
    }
}

/// A value that open-iscsi derives from others and never writes, such as a password's length. It is accepted and ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DerivedValue;

impl RecordValue for DerivedValue {
    fn text(&self) -> String {
        String::new()
    }

    fn set(&mut self, text: &str) -> Result<(), ValueError> {
        0u32.set(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enum_number_and_string_values_are_validated() {
        let mut startup = Startup::Manual;
        startup.set("onboot").unwrap();
        assert_eq!(startup.text(), "onboot");

        startup.set("OnBoot").unwrap();
        assert_eq!(startup.set("never").unwrap_err().0, "manual, automatic or onboot");
        assert_eq!(startup, Startup::OnBoot);

        let mut number = 5i32;
        number.set(" -1 ").unwrap();
        assert_eq!(number, -1);
        assert!(number.set("4294967295").is_err() && number.set("5x").is_err() && number.set("").is_err());
        assert_eq!(BoundedString::<5>::new(" abc ").unwrap().text(), "abc");
        assert!(BoundedString::<5>::new("abcdef").is_err() && BoundedString::<5>::new("a\nb").is_err());
    }

    #[test]
    fn chap_algorithm_lists_are_validated() {
        let mut list = ChapAlgorithms::default();
        list.set("SHA3-256, SHA256").unwrap();
        assert_eq!(list.text(), "SHA3-256,SHA256");

        for bad in ["", ",", "MD4", "MD5,MD5"] {
            assert!(list.set(bad).is_err(), "{bad}");
        }

        assert_eq!(list.text(), "SHA3-256,SHA256");
    }
}
