//! The journal of ipvsadm's changes since [`RESTART_STATE_PATH`] was written, so that a change need not rewrite the whole table.
//!
//! Each entry is a zero byte followed by a versioned, checksummed text. An entry that a crash has cut short was never acknowledged,
//! and is skipped. The file lives in /run and has to survive only the daemon, so it is not synced.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;

use base::Root;
use lvs_core::director::ServiceRecord;
use runtime::state::{self, DecodeError, Stored};
use serde::{Deserialize, Serialize};

use crate::state_files::{JOURNAL_PATH, RESTART_STATE_PATH, RestartState, STATE_FILE_MODE};

/// Once the journal has this many entries, the next change rewrites [`RESTART_STATE_PATH`] instead. Normally a reconciliation round
/// rewrites that file much earlier.
pub const ENTRIES_MAX: usize = 16_384;

#[derive(Serialize, Deserialize)]
struct JournalEntry {
    /// The [`RestartState::generation`] that this entry applies to.
    generation: u64,
    services: Vec<ServiceRecord>,
}

impl Stored for JournalEntry {
    const VERSION: u32 = 1;
}

pub fn append(root: &Root, generation: u64, services: Vec<ServiceRecord>) -> io::Result<()> {
    let text = state::to_bytes(&JournalEntry { generation, services })?;
    let mut file =
        OpenOptions::new().append(true).create(true).mode(STATE_FILE_MODE).open(root.join(JOURNAL_PATH))?;
    file.write_all(&[&[0], &text[..]].concat())
}

pub fn remove(root: &Root) -> io::Result<()> {
    state::remove_if_exists(&root.join(JOURNAL_PATH))
}

/// Reads the previous daemon's state and applies its journal. Also returns the number of entries in the journal.
pub fn read(root: &Root) -> io::Result<(RestartState, usize)> {
    let mut restart_state = state::read::<RestartState>(&root.join(RESTART_STATE_PATH))?.unwrap_or_default();
    let bytes = match std::fs::read(root.join(JOURNAL_PATH)) {
        Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.map_err(|e| io::Error::new(e.kind(), format!("cannot read {JOURNAL_PATH}: {e}")))?,
    };

    let parsed = bytes.split(|byte| *byte == 0).skip(1).map(state::from_bytes::<JournalEntry>);
    let entries: Vec<Result<JournalEntry, DecodeError>> = parsed.collect();
    let count = entries.len();
    let generation = restart_state.generation;
    let current = entries.into_iter().flatten().filter(|entry| entry.generation == generation);

    restart_state.director.apply(current.flat_map(|entry| entry.services));
    Ok((restart_state, count))
}
