//! The replicated state: a small versioned key-value store that is the same on all nodes of a cluster. This crate is sans-IO, and
//! knows nothing about the contents. `ha_engine::state` runs it in the daemon, and `ha_api::state` serves commands.
//!
//! ```text
//!   members change ─▶ every member reports ─┬─ a holder exists ───────────────────▶ it sends the state ─▶ all are holders ─▶ commits
//!                                           └─ none: `election` picks a stored state ─▶ ┘
//! ```
//!
//! A *holder* is a member of the group that has the current state. A node admits logins only while it is a holder and has a lease.
//!
//! Invariants (tests/simulation checks them, and breaks each on purpose):
//! 1. A commit is acknowledged only after every member of the cluster's view has stored and enforces it, and every lost node is
//!    fenced. A holder therefore has every acknowledged commit.
//! 2. A node receives the state only after every holder has stored that node's name. A stored state therefore names the nodes that
//!    may have a newer one.
//! 3. A stored state is elected only if no newer one can exist, or if an operator accepts it.

mod audit;
mod election;
mod errors;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod machine;
mod state;
mod stored;
mod transaction;
mod version;
mod wire;

pub use audit::{AUDIT_RECORD_BYTES_MAX, AUDIT_RECORDS_MAX, AuditEntry, AuditRecord};
pub use election::Consent;
pub use errors::{CommitError, NotCurrent};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use machine::{ClusterInfo, CommitId, GROUP, Standing, StateMachine, Write};
pub use state::{ENTRIES_MAX, Entry, STATE_BYTES_MAX, State, StateImage};
pub use stored::{Change, Header, Journal, POOL_KEYS_SECTION, StoredState};
pub use transaction::{Condition, Key, NAME_BYTES_MAX, Transaction, VALUE_BYTES_MAX};
pub use version::Version;
