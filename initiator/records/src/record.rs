//! What all records have in common: reading, writing, showing, changing.

use crate::field::{Field, Mark};
use crate::text::{self, LineError};
use crate::value::{Value, ValueError};

/// The version of open-iscsi whose records these are.
pub const VERSION: &str = "2.1.8";

/// Keys of Plinth's own begin so.
pub const OWN: &str = "node.plinth.";

/// A key with its value.
pub struct Entry<'a> {
    /// The key.
    pub key: &'static str,
    /// What may be done with it.
    pub mark: Mark,
    /// The value.
    pub value: &'a dyn Value,
}

impl<'a> Entry<'a> {
    pub(crate) fn of<R>(field: &Field<R>, record: &'a R) -> Entry<'a> {
        Entry { key: field.key, mark: field.mark, value: (field.get)(record) }
    }
}

/// Why a value is not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetError {
    /// There is no such key.
    #[error("Cannot modify {0}. Invalid param name.")]
    Unknown(String),
    /// The record is found by it.
    #[error("Cannot modify {0}. It is used to look up the record and cannot be changed.")]
    Fixed(String),
    /// The key cannot have this value.
    #[error("unknown value format '{value}' for parameter name '{key}': {why} is right")]
    Value {
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// What would be one.
        why: ValueError,
    },
}

/// How a record is shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Show {
    /// Passwords as they are.
    pub secrets: bool,
}

/// A record.
pub trait Record: Default {
    /// Every key that it has, in the order of its file.
    fn entries(&self) -> Vec<Entry<'_>>;
    /// Every key that it has, in the order in which `iscsiadm` shows it.
    fn shown(&self) -> Vec<Entry<'_>> {
        self.entries()
    }
    /// The value of a key.
    fn value_mut(&mut self, key: &str) -> Option<(Mark, &mut dyn Value)>;
    /// Keys that are not known here, with their values.
    fn unknown(&self) -> &[(String, String)];
    /// The same, to be changed.
    fn unknown_mut(&mut self) -> &mut Vec<(String, String)>;

    /// Reads the text of a file. What it does not say is as by default.
    fn parse(text: &str) -> Result<Self, LineError> {
        let mut record = Self::default();
        for line in text::lines(text, OWN) {
            let line = line?;
            match record.value_mut(line.key) {
                Some((_, value)) => {
                    value.set(line.value).map_err(|e| line.error(wrong(line.key, line.value, &e)))?;
                }
                None => record.unknown_mut().push((line.key.to_owned(), line.value.to_owned())),
            }
        }
        Ok(record)
    }

    /// The text of its file.
    fn write(&self) -> String {
        let mut text = format!("# BEGIN RECORD {VERSION}\n");
        let line = |text: &mut String, before: &str, key: &str, value: &str| {
            if !value.is_empty() {
                text.push_str(&format!("{before}{key} = {value}\n"));
            }
        };
        for entry in self.entries().iter().filter(|e| !matches!(e.mark, Mark::Hidden | Mark::Own)) {
            line(&mut text, "", entry.key, &entry.value.text());
        }
        for (key, value) in self.unknown() {
            line(&mut text, if key.starts_with(OWN) { "# " } else { "" }, key, value);
        }
        // As comments: open-iscsi refuses a whole database for one key that it does not know.
        for (key, value) in self.own() {
            line(&mut text, "# ", key, &value);
        }
        text + "# END RECORD\n"
    }

    /// Keys of Plinth's own that are not as by default.
    fn own(&self) -> Vec<(&'static str, String)> {
        let default = Self::default();
        let default = default.entries();
        let is_default =
            |e: &Entry<'_>, text: &str| default.iter().any(|d| d.key == e.key && d.value.text() == text);
        let own = self.entries().into_iter().filter(|e| e.mark == Mark::Own);
        own.map(|e| (e.key, e.value.text(), e))
            .filter(|(_, t, e)| !is_default(e, t))
            .map(|(k, t, _)| (k, t))
            .collect()
    }

    /// The keys and values that `iscsiadm` shows.
    fn show_pairs(&self, show: Show) -> Vec<(&str, String)> {
        let mut pairs: Vec<(&str, String)> = Vec::new();
        for entry in self.shown().iter().filter(|e| !matches!(e.mark, Mark::Hidden | Mark::Own)) {
            let value = entry.value.text();
            let stars = entry.mark == Mark::Secret && !show.secrets && !value.is_empty();
            pairs.push((entry.key, if stars { "********".to_owned() } else { value }));
        }
        pairs.extend(self.unknown().iter().map(|(key, value)| (key.as_str(), value.clone())));
        pairs.extend(self.own());
        pairs
    }

    /// What `iscsiadm` shows.
    fn show(&self, show: Show) -> String {
        let mut text = format!("# BEGIN RECORD {VERSION}\n");
        for (key, value) in self.show_pairs(show) {
            let value = if value.is_empty() { "<empty>" } else { &value };
            text.push_str(&format!("{key} = {value}\n"));
        }
        text + "# END RECORD\n"
    }

    /// Changes a value, as `--op update` may.
    fn change(&mut self, key: &str, value: &str) -> Result<(), SetError> {
        let has = self.entries().iter().any(|e| e.key == key);
        match self.value_mut(key).filter(|_| has) {
            None => Err(SetError::Unknown(key.to_owned())),
            Some((Mark::Fixed, _)) => Err(SetError::Fixed(key.to_owned())),
            Some((_, place)) => place.set(value).map_err(|why| SetError::Value {
                key: key.to_owned(),
                value: value.to_owned(),
                why,
            }),
        }
    }
}

pub(crate) fn wrong(key: &str, value: &str, why: &ValueError) -> String {
    if key.contains("password") {
        return format!("invalid value for {key}: expected {why}");
    }
    format!("{key} cannot be {value:?}: {why} is right")
}
