//! Operations that all records share: parsing, writing, showing and updating.

use crate::records::field::{KeyAttribute, RecordField};
use crate::records::key_value::{self, LineError};
use crate::records::value::{RecordValue, ValueError};

/// The open-iscsi version whose record format is used.
pub const VERSION: &str = "2.1.8";

pub const PLINTH_KEY_PREFIX: &str = "node.plinth.";

/// A key with its value.
pub struct RecordEntry<'a> {
    /// The key.
    pub key: &'static str,
    /// How the key is shown, and whether it can be changed.
    pub attribute: KeyAttribute,
    /// The value.
    pub value: &'a dyn RecordValue,
}

impl<'a> RecordEntry<'a> {
    pub(crate) fn of<R>(field: &RecordField<R>, record: &'a R) -> RecordEntry<'a> {
        RecordEntry { key: field.key, attribute: field.attribute, value: (field.get)(record) }
    }
}

/// The reason why a value cannot be changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetError {
    /// There is no such key.
    #[error("Cannot modify {0}. Invalid param name.")]
    Unknown(String),
    /// The key identifies the record.
    #[error("Cannot modify {0}. It is used to look up the record and cannot be changed.")]
    Immutable(String),
    /// The value is invalid for this key.
    #[error("unknown value format '{value}' for parameter name '{key}': expected {expected}")]
    Value {
        /// The key.
        key: String,
        /// The value, which is masked if it is a password.
        value: String,
        /// A description of the valid values.
        expected: ValueError,
    },
}

/// Options for showing a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShowOptions {
    /// Whether to show passwords in clear text.
    pub secrets: bool,
}

/// A record of keys and values in open-iscsi's format.
pub trait Record: Default {
    /// Returns all entries, in file order.
    fn entries(&self) -> Vec<RecordEntry<'_>>;
    /// Returns all entries, in the order in which `iscsiadm` shows them.
    fn display_entries(&self) -> Vec<RecordEntry<'_>> {
        self.entries()
    }
    /// Returns a key's value for modification.
    fn value_mut(&mut self, key: &str) -> Option<(KeyAttribute, &mut dyn RecordValue)>;
    /// Returns the unknown keys and their values.
    fn unknown(&self) -> &[(String, String)];
    /// Returns the unknown keys and their values for modification.
    fn unknown_mut(&mut self) -> &mut Vec<(String, String)>;

    /// Parses the text of a file. Missing keys have their default values.
    fn parse(text: &str) -> Result<Self, LineError> {
        let mut record = Self::default();
        for line in key_value::lines(text, PLINTH_KEY_PREFIX) {
            let line = line?;
            match record.value_mut(line.key) {
                Some((_, value)) => {
                    value
                        .set(line.value)
                        .map_err(|e| line.error(invalid_value_message(line.key, line.value, &e)))?;
                }
                None => record.unknown_mut().push((line.key.to_owned(), line.value.to_owned())),
            }
        }

        Ok(record)
    }

    /// Returns the text of the record's file.
    fn write(&self) -> String {
        let mut text = format!("# BEGIN RECORD {VERSION}\n");
        let line = |text: &mut String, prefix: &str, key: &str, value: &str| {
            if !value.is_empty() {
                text.push_str(&format!("{prefix}{key} = {value}\n"));
            }
        };

        for entry in self
            .entries()
            .iter()
            .filter(|e| !matches!(e.attribute, KeyAttribute::Hidden | KeyAttribute::Extension))
        {
            line(&mut text, "", entry.key, &entry.value.text());
        }

        for (key, value) in self.unknown() {
            line(&mut text, if key.starts_with(PLINTH_KEY_PREFIX) { "# " } else { "" }, key, value);
        }

        // Write these as comments, because open-iscsi rejects the whole database if it finds an unknown key.
        for (key, value) in self.extension_entries() {
            line(&mut text, "# ", key, &value);
        }

        text + "# END RECORD\n"
    }

    /// Returns Plinth's own keys whose values differ from the default.
    fn extension_entries(&self) -> Vec<(&'static str, String)> {
        let default = Self::default();
        let default = default.entries();
        let is_default = |e: &RecordEntry<'_>, text: &str| {
            default.iter().any(|d| d.key == e.key && d.value.text() == text)
        };
        let extensions = self.entries().into_iter().filter(|e| e.attribute == KeyAttribute::Extension);

        extensions
            .map(|e| (e.key, e.value.text(), e))
            .filter(|(_, t, e)| !is_default(e, t))
            .map(|(k, t, _)| (k, t))
            .collect()
    }

    /// The keys and values that `iscsiadm` shows.
    fn show_pairs(&self, show: ShowOptions) -> Vec<(&str, String)> {
        let mut pairs: Vec<(&str, String)> = Vec::new();
        for entry in self
            .display_entries()
            .iter()
            .filter(|e| !matches!(e.attribute, KeyAttribute::Hidden | KeyAttribute::Extension))
        {
            let value = entry.value.text();
            let is_masked = entry.attribute == KeyAttribute::Secret && !show.secrets && !value.is_empty();
            pairs.push((entry.key, if is_masked { "********".to_owned() } else { value }));
        }

        pairs.extend(self.unknown().iter().map(|(key, value)| (key.as_str(), value.clone())));
        pairs.extend(self.extension_entries());
        pairs
    }

    /// Formats the record as `iscsiadm` shows it.
    fn show(&self, show: ShowOptions) -> String {
        let mut text = format!("# BEGIN RECORD {VERSION}\n");
        for (key, value) in self.show_pairs(show) {
            let value = if value.is_empty() { "<empty>" } else { &value };
            text.push_str(&format!("{key} = {value}\n"));
        }

        text + "# END RECORD\n"
    }

    /// Changes a value, with the restrictions of `--op update`.
    fn change(&mut self, key: &str, value: &str) -> Result<(), SetError> {
        let has_key = self.entries().iter().any(|e| e.key == key);
        match self.value_mut(key).filter(|_| has_key) {
            None => Err(SetError::Unknown(key.to_owned())),
            Some((KeyAttribute::Immutable, _)) => Err(SetError::Immutable(key.to_owned())),
            Some((attribute, field)) => field.set(value).map_err(|expected| SetError::Value {
                key: key.to_owned(),
                value: if attribute == KeyAttribute::Secret { "********" } else { value }.to_owned(),
                expected,
            }),
        }
    }
}

pub(crate) fn invalid_value_message(key: &str, value: &str, expected: &ValueError) -> String {
    if key.contains("password") {
        return format!("invalid value for {key}: expected {expected}");
    }
    format!("invalid value {value:?} for {key}: expected {expected}")
}
