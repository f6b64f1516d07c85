//! Keys, and the atomic changes of a state.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::audit::AuditRecord;
use crate::version::Version;

/// The maximum length of a section's or an entry's name.
pub const NAME_BYTES_MAX: usize = 512;
/// The maximum size of a value as JSON.
pub const VALUE_BYTES_MAX: usize = 256 << 10;

/// Identifies an entry. Names appear in messages, so they must not be secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    /// The section, which one consumer owns.
    pub section: String,
    /// The name in the section. It is not empty, and has no control characters.
    pub name: String,
}

impl Key {
    /// Creates a key.
    pub fn new(section: impl Into<String>, name: impl Into<String>) -> Key {
        Key { section: section.into(), name: name.into() }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.section, self.name)
    }
}

/// What must be true when a transaction is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The entry has this version. `None` means that it is absent.
    Entry(Key, Option<Version>),
    /// The section was last changed at this version ([`crate::State::section_version`]).
    Section(String, Version),
}

/// An atomic change. If a condition does not hold, nothing changes. Deletes are applied before puts.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[must_use]
pub struct Transaction {
    /// The conditions.
    pub conditions: Vec<Condition>,
    /// The entries to create or replace.
    pub puts: Vec<(Key, Value)>,
    /// The entries to delete. An absent entry is no error, and counts as deleted from then on.
    pub deletes: Vec<Key>,
    /// The records to append to the audit log.
    pub audit: Vec<AuditRecord>,
}

impl Transaction {
    /// Requires that `key` has `version`, or is absent if `version` is `None`.
    pub fn require(mut self, key: Key, version: Option<Version>) -> Self {
        self.conditions.push(Condition::Entry(key, version));
        self
    }

    /// Requires that nothing in `section` has changed since `version` ([`crate::State::section_version`]).
    pub fn require_section(mut self, section: &str, version: Version) -> Self {
        self.conditions.push(Condition::Section(section.to_owned(), version));
        self
    }

    /// Creates or replaces an entry.
    pub fn put(mut self, key: Key, value: Value) -> Self {
        self.puts.push((key, value));
        self
    }

    /// Deletes an entry.
    pub fn delete(mut self, key: Key) -> Self {
        self.deletes.push(key);
        self
    }

    /// Appends a record to the audit log.
    pub fn audit(mut self, record: AuditRecord) -> Self {
        self.audit.push(record);
        self
    }

    /// Whether it would change nothing.
    pub fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.deletes.is_empty() && self.audit.is_empty()
    }
}

/// Omits the values, which may be secret.
impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let puts: Vec<&Key> = self.puts.iter().map(|(key, _)| key).collect();
        f.debug_struct("Transaction")
            .field("puts", &puts)
            .field("deletes", &self.deletes)
            .finish_non_exhaustive()
    }
}
