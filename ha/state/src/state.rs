//! The content of the state. Copies share the sections that have not changed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::audit::{AUDIT_RECORD_BYTES_MAX, AuditEntry, AuditLog};
use crate::errors::CommitError;
use crate::transaction::{Condition, Key, NAME_BYTES_MAX, Transaction, VALUE_BYTES_MAX};
use crate::version::Version;

/// The maximum number of entries.
pub const ENTRIES_MAX: usize = 50_000;
/// The maximum total size of the entries' names and values, which also limits a transaction.
pub const STATE_BYTES_MAX: usize = 8 << 20;
/// The number of deleted names that a section remembers.
const DELETED_MAX: usize = 10_000;
/// The maximum nesting of a value. It keeps every file and message within the JSON parser's limit.
const VALUE_DEPTH_MAX: usize = 32;

/// A value, and the version of its last change.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The value. Its section's owner defines and versions the format.
    pub value: Value,
    /// The version of the transaction that wrote it.
    pub version: Version,
}

/// Omits the value, which may be secret.
impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Entry({})", self.version)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Section {
    version: Version,
    entries: BTreeMap<String, Arc<Entry>>,
    deleted: BTreeMap<String, Version>,
}

/// The state at one version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "StateImage", from = "StateImage")]
pub struct State {
    version: Version,
    sections: BTreeMap<String, Arc<Section>>,
    audit: AuditLog,
    bytes: usize,
}

impl State {
    /// The version of the last change.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns an entry.
    pub fn get(&self, section: &str, name: &str) -> Option<&Entry> {
        self.sections.get(section)?.entries.get(name).map(Arc::as_ref)
    }

    /// Returns an entry's version, in the form that [`Transaction::require`] takes.
    pub fn version_of(&self, key: &Key) -> Option<Version> {
        self.get(&key.section, &key.name).map(|entry| entry.version)
    }

    /// Returns a section's entries, sorted by name.
    pub fn section<'a>(&'a self, section: &str) -> impl Iterator<Item = (&'a str, &'a Entry)> + use<'a> {
        let entries = self.sections.get(section).into_iter().flat_map(|section| &section.entries);
        entries.map(|(name, entry)| (name.as_str(), entry.as_ref()))
    }

    /// The version of a section's last change, or the default if it has never changed.
    pub fn section_version(&self, section: &str) -> Version {
        self.sections.get(section).map(|section| section.version).unwrap_or_default()
    }

    /// Whether the entry exists or was deleted. A migration must not add such an entry, because that could undo a revocation.
    /// Each section remembers its last 10,000 deletions.
    pub fn has_or_had(&self, section: &str, name: &str) -> bool {
        self.last_change(section, name).is_some()
    }

    /// The version at which the entry was last written or deleted.
    pub fn last_change(&self, section: &str, name: &str) -> Option<Version> {
        let section = self.sections.get(section)?;
        section.entries.get(name).map(|entry| entry.version).or_else(|| section.deleted.get(name).copied())
    }

    /// Returns the audit log, oldest first.
    pub fn audit(&self) -> impl DoubleEndedIterator<Item = &AuditEntry> {
        self.audit.entries()
    }

    /// Whether `section` is the same in both states. This is cheap if one state was derived from the other.
    pub fn has_same_section(&self, other: &State, section: &str) -> bool {
        match (self.sections.get(section), other.sections.get(section)) {
            (Some(mine), Some(theirs)) => Arc::ptr_eq(mine, theirs) || mine == theirs,
            (mine, theirs) => mine.is_none() && theirs.is_none(),
        }
    }

    /// Returns a copy with only these sections, and without the audit log.
    pub fn only(&self, sections: &[String]) -> State {
        let mut copy = State { version: self.version, sections: self.sections.clone(), ..State::default() };
        copy.sections.retain(|name, _| sections.contains(name));
        copy
    }

    /// Returns the state after `transaction`.
    pub fn with(&self, transaction: &Transaction) -> Result<State, CommitError> {
        let mut next = self.clone();
        next.apply(transaction)?;
        Ok(next)
    }

    /// Starts a later era. The entries keep their versions.
    pub(crate) fn enter_era(&mut self, era: u64) {
        self.version.era = self.version.era.max(era);
    }

    /// Returns the transaction that adds those entries of `other` that this state neither has nor had.
    pub(crate) fn merge(&self, other: &State) -> Transaction {
        let mut transaction = Transaction::default();
        for section in other.sections.keys() {
            transaction = transaction.require_section(section, self.section_version(section));
            for (name, entry) in other.section(section).filter(|(name, _)| !self.has_or_had(section, name)) {
                transaction = transaction.put(Key::new(section, name), entry.value.clone());
            }
        }
        transaction
    }

    /// Applies `transaction` in place. After an error, the state must be discarded.
    pub(crate) fn apply(&mut self, transaction: &Transaction) -> Result<(), CommitError> {
        check_limits(transaction)?;
        transaction.conditions.iter().try_for_each(|condition| self.check(condition))?;

        self.version = self.version.next();
        transaction.deletes.iter().for_each(|key| self.write(key, None));
        transaction.puts.iter().for_each(|(key, value)| self.write(key, Some(value)));
        transaction.audit.iter().for_each(|record| self.audit.append(record.clone()));

        let entries: usize = self.sections.values().map(|section| section.entries.len()).sum();
        if entries > ENTRIES_MAX || self.bytes > STATE_BYTES_MAX {
            return Err(CommitError::Invalid(format!(
                "the configuration would exceed its limit of {ENTRIES_MAX} entries or {} MiB; delete unused entries",
                STATE_BYTES_MAX >> 20
            )));
        }
        Ok(())
    }

    fn check(&self, condition: &Condition) -> Result<(), CommitError> {
        match condition {
            Condition::Entry(key, version) if self.version_of(key) != *version => {
                Err(CommitError::Conflict(key.to_string()))
            }
            Condition::Section(section, version) if self.section_version(section) != *version => {
                Err(CommitError::Conflict(section.clone()))
            }
            _ => Ok(()),
        }
    }

    fn write(&mut self, key: &Key, value: Option<&Value>) {
        let version = self.version;
        let section = Arc::make_mut(self.sections.entry(key.section.clone()).or_default());
        section.version = version;

        if let Some(old) = section.entries.remove(&key.name) {
            self.bytes = self.bytes.saturating_sub(entry_bytes(&key.name, &old.value));
        }

        if let Some(value) = value {
            self.bytes += entry_bytes(&key.name, value);
            section.deleted.remove(&key.name);
            section.entries.insert(key.name.clone(), Arc::new(Entry { value: value.clone(), version }));
            return;
        }

        // Dropping the oldest names in batches keeps the average cost of a deletion low.
        section.deleted.insert(key.name.clone(), version);
        if section.deleted.len() > DELETED_MAX + DELETED_MAX / 10 {
            let mut by_age: Vec<_> = std::mem::take(&mut section.deleted).into_iter().collect();
            by_age.sort_by_key(|(_, version)| *version);
            section.deleted = by_age.into_iter().rev().take(DELETED_MAX).collect();
        }
    }
}

fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(usize::MAX, |bytes| bytes.len())
}

fn entry_bytes(name: &str, value: &Value) -> usize {
    name.len() + json_bytes(value)
}

fn is_deeper(value: &Value, depth: usize) -> bool {
    let is_too_deep = |child| depth == 0 || is_deeper(child, depth - 1);
    match value {
        Value::Array(items) => items.iter().any(is_too_deep),
        Value::Object(fields) => fields.values().any(is_too_deep),
        _ => false,
    }
}

fn check_limits(transaction: &Transaction) -> Result<(), CommitError> {
    let invalid = |message| Err(CommitError::Invalid(message));
    let is_name = |name: &str| (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);

    let mut keys = transaction.puts.iter().map(|(key, _)| key).chain(&transaction.deletes);
    if keys.any(|key| !is_name(&key.section) || !is_name(&key.name)) {
        return invalid(format!(
            "a name must be 1 to {NAME_BYTES_MAX} bytes long, without control characters"
        ));
    }

    for (key, value) in &transaction.puts {
        if is_deeper(value, VALUE_DEPTH_MAX) || json_bytes(value) > VALUE_BYTES_MAX {
            return invalid(format!(
                "{key} exceeds {VALUE_BYTES_MAX} bytes or {VALUE_DEPTH_MAX} levels of nesting"
            ));
        }
    }

    for record in &transaction.audit {
        if is_deeper(&record.details, VALUE_DEPTH_MAX) || json_bytes(record) > AUDIT_RECORD_BYTES_MAX {
            return invalid(format!("an audit record exceeds {AUDIT_RECORD_BYTES_MAX} bytes"));
        }
    }

    if json_bytes(transaction) > 2 * STATE_BYTES_MAX {
        return invalid(format!("the change exceeds {} MiB", (2 * STATE_BYTES_MAX) >> 20));
    }
    Ok(())
}

/// The form in which a [`State`] is stored and sent.
#[derive(Debug, Serialize, Deserialize)]
pub struct StateImage {
    version: Version,
    sections: BTreeMap<String, SectionImage>,
    audit: Vec<AuditEntry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SectionImage {
    version: Version,
    entries: BTreeMap<String, Entry>,
    deleted: BTreeMap<String, Version>,
}

impl From<State> for StateImage {
    fn from(state: State) -> StateImage {
        let image = |section: &Section| SectionImage {
            version: section.version,
            entries: section
                .entries
                .iter()
                .map(|(name, entry)| (name.clone(), Entry::clone(entry)))
                .collect(),
            deleted: section.deleted.clone(),
        };

        let sections = state.sections.iter().map(|(name, section)| (name.clone(), image(section))).collect();
        StateImage { version: state.version, sections, audit: state.audit().cloned().collect() }
    }
}

impl From<StateImage> for State {
    fn from(image: StateImage) -> State {
        let mut state = State { version: image.version, ..State::default() };
        image.audit.into_iter().for_each(|entry| state.audit.push(entry));

        for (name, SectionImage { version, entries, deleted }) in image.sections {
            state.bytes += entries.iter().map(|(name, entry)| entry_bytes(name, &entry.value)).sum::<usize>();
            let entries = entries.into_iter().map(|(name, entry)| (name, Arc::new(entry))).collect();
            state.sections.insert(name, Arc::new(Section { version, entries, deleted }));
        }
        state
    }
}
