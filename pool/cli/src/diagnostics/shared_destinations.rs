//! The alert destinations in the replicated state. Each line of the file is an entry, except for comments. The daemon keeps both
//! the same.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use anyhow::{Context as _, Result, ensure};
use base::Root;
use ha_api::state::{self, Key, State, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::destinations::{self, DESTINATIONS_MAX, FILE};

/// The section. An entry's name is [`destinations::Destination::id`].
pub const SECTION: &str = "alerts";
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SharedLine {
    version: u32,
    line: String,
}

fn entry(line: &str) -> (String, Value) {
    (destinations::line_id(line), json!(SharedLine { version: VERSION, line: line.to_owned() }))
}

/// Returns the line in a value. The error does not quote it.
pub fn line(value: &Value) -> Result<String> {
    let shared = SharedLine::deserialize(value).ok().filter(|shared| shared.version == VERSION);
    let line = shared.with_context(|| format!("expected \"version\": {VERSION}, and a \"line\""))?.line;
    ensure!(is_entry(&line) && line.trim() == line && !line.contains('\n'), "expected one line of {FILE}");
    Ok(line)
}

fn is_entry(line: &str) -> bool {
    !line.is_empty() && !line.starts_with('#')
}

/// Checks an entry of an export.
pub fn validate(name: &str, value: &Value, state: &State) -> Result<()> {
    let line = line(value)?;
    if !line.starts_with('/') {
        destinations::check_webhook(&line)?;
    }

    let id = destinations::line_id(&line);
    ensure!(name == id, "the entry for this line must be named {id}");
    ensure!(
        state.section(SECTION).count() <= DESTINATIONS_MAX,
        "too many destinations; the limit is {DESTINATIONS_MAX}"
    );
    Ok(())
}

/// Reads the file's entries.
pub fn read_file(root: &Root) -> Result<BTreeMap<String, Value>> {
    let text = match std::fs::read(root.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        bytes => base::text::file_text(&bytes.with_context(|| format!("cannot read {FILE}"))?),
    };

    // The nodes' lists are merged, so the file can be longer than one list.
    let lines = text.lines().map(str::trim).filter(|line| is_entry(line));
    Ok(lines.take(base::NODES_MAX * DESTINATIONS_MAX).map(entry).collect())
}

/// Adds a line to the file, or removes it.
pub fn write_file(root: &Root, name: &str, value: Option<&Value>) -> Result<()> {
    let line = value.map(line).transpose()?;
    destinations::edit(root, |lines| {
        lines.retain(|line| destinations::line_id(line) != name);
        lines.extend(line);
        Ok(())
    })
}

/// Adds a destination on all nodes, unless they have it.
pub(crate) fn add(root: &Root, line: &str) -> Result<()> {
    state::synchronize_files(root)?;
    let current = state::read(root, &[SECTION])?.state;
    let (name, value) = entry(line);

    let others = current.section(SECTION).filter(|(other, _)| *other != name).count();
    ensure!(others < DESTINATIONS_MAX, "too many destinations; the limit is {DESTINATIONS_MAX}");
    state::commit(root, &Transaction::default().put(Key::new(SECTION, name), value))?;
    Ok(())
}

/// Removes the destination with this ID from all nodes, if they have it.
pub(crate) fn remove(root: &Root, id: &str) -> Result<()> {
    state::synchronize_files(root)?;
    state::commit(root, &Transaction::default().delete(Key::new(SECTION, id)))?;
    Ok(())
}
