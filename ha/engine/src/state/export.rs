//! Exports the registered sections, and plans how to apply an export.

use ha_api::state::{ChangeKind, ConfigChange, ConfigFile};
use ha_state::{CommitError, Key, State, Transaction};

use super::handle::SectionRules;

/// Returns the registered sections of `state`.
pub fn export(state: &State, sections: &[SectionRules]) -> ConfigFile {
    let entries = |section| {
        state.section(section).map(|(name, entry)| (name.to_owned(), entry.value.clone())).collect()
    };
    let sections = sections.iter().map(|rules| (rules.section.to_owned(), entries(rules.section))).collect();
    ConfigFile { version: ConfigFile::VERSION, sections }
}

/// Returns the transaction that makes each section in `file` equal to it, and what that changes. Other sections stay as they are.
pub fn plan_apply(
    state: &State,
    sections: &[SectionRules],
    file: &ConfigFile,
) -> Result<(Transaction, Vec<ConfigChange>), CommitError> {
    if file.version != ConfigFile::VERSION {
        let message = format!(
            "the file has version {}, but this release reads only version {}",
            file.version,
            ConfigFile::VERSION
        );
        return Err(CommitError::Invalid(message));
    }

    let mut transaction = Transaction::default();
    let mut changes = Vec::new();
    for (section, entries) in &file.sections {
        if sections.iter().all(|rules| rules.section != section) {
            let known = sections.iter().map(|rules| rules.section).collect::<Vec<_>>().join(", ");
            return Err(CommitError::Invalid(format!(
                "unknown section {section:?}; the sections are {known}"
            )));
        }

        for (name, value) in entries {
            let kind = match state.get(section, name) {
                Some(entry) if entry.value == *value => continue,
                Some(_) => ChangeKind::Change,
                None => ChangeKind::Add,
            };
            transaction = transaction.put(Key::new(section, name), value.clone());
            changes.push(ConfigChange { kind, key: Key::new(section, name) });
        }

        for (name, _) in state.section(section).filter(|(name, _)| !entries.contains_key(*name)) {
            transaction = transaction.delete(Key::new(section, name));
            changes.push(ConfigChange { kind: ChangeKind::Delete, key: Key::new(section, name) });
        }
    }

    // An entry may refer to any other, so all of them are checked. One that was invalid before does not block other changes.
    let next = state.with(&transaction)?;
    for rules in sections {
        transaction = transaction.require_section(rules.section, state.section_version(rules.section));
        for (name, entry) in next.section(rules.section) {
            let Err(error) = (rules.validate)(name, &entry.value, &next) else { continue };
            if entry.version == next.version() || (rules.validate)(name, &entry.value, state).is_ok() {
                return Err(CommitError::Invalid(format!("{}/{name}: {error}", rules.section)));
            }
        }
    }
    Ok((transaction, changes))
}
