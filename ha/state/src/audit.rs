//! The audit log: the latest records in commit order. It is stored in shared blocks, so that a copy of the state is cheap.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The number of records that the log retains. Older ones are dropped in blocks.
pub const AUDIT_RECORDS_MAX: usize = 10_000;
/// The maximum size of a record as JSON.
pub const AUDIT_RECORD_BYTES_MAX: usize = 4096;
const BLOCK_RECORDS: usize = 100;

/// Who did what. A record must not contain secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The Unix time in seconds, on the clock of the node that wrote the record.
    pub time: u64,
    /// The user or token that acted.
    pub actor: String,
    /// What was done, for people.
    pub action: String,
    /// Further fields, which the writer defines.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub details: Value,
}

/// A record with its position in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// The position, which starts at 1 and has no gaps.
    pub number: u64,
    /// The record.
    pub record: AuditRecord,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AuditLog {
    blocks: VecDeque<Arc<Vec<AuditEntry>>>,
}

impl AuditLog {
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &AuditEntry> {
        self.blocks.iter().flat_map(|block| block.iter())
    }

    pub fn append(&mut self, record: AuditRecord) {
        let number = self.entries().next_back().map_or(1, |last| last.number.saturating_add(1));
        self.push(AuditEntry { number, record });
    }

    pub fn push(&mut self, entry: AuditEntry) {
        match self.blocks.back_mut() {
            Some(block) if block.len() < BLOCK_RECORDS => Arc::make_mut(block).push(entry),
            _ => self.blocks.push_back(Arc::new(vec![entry])),
        }

        // The last block may be almost empty, so it does not count.
        if self.blocks.len() > AUDIT_RECORDS_MAX / BLOCK_RECORDS + 1 {
            self.blocks.pop_front();
        }
    }
}
