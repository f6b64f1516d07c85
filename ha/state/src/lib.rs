//! The replicated state: a small versioned key-value store that is the same on all nodes of a cluster. This crate is sans-IO, and
//! knows nothing about the contents. `ha_engine::state` runs it in the daemon, and `ha_api::state` serves commands.

mod audit;
mod errors;
mod state;
mod transaction;
mod version;

pub use audit::{AUDIT_RECORD_BYTES_MAX, AUDIT_RECORDS_MAX, AuditEntry, AuditRecord};
pub use errors::{CommitError, NotCurrent};
pub use state::{ENTRIES_MAX, Entry, STATE_BYTES_MAX, State, StateImage};
pub use transaction::{Condition, Key, NAME_BYTES_MAX, Transaction, VALUE_BYTES_MAX};
pub use version::Version;
