//! Runs the replicated state ([`ha_state`]) in the daemon. Consumers use a [`StateHandle`].
//!
//! A consumer that reads the state for each login calls [`StateHandle::admission`] and then [`StateHandle::read`], in that order.
//! One that keeps a derived copy registers an [`Enforcer`], and calls [`Enforcer::admission`] before it reads that copy.

mod driver;
mod enforcer;
pub mod export;
mod handle;
pub mod mirror;
mod session;
mod shared;

pub use driver::ClusterSource;
pub use enforcer::Enforcer;
pub use ha_state::{
    AuditEntry, AuditRecord, CommitError, Condition, Consent, Entry, Key, NotCurrent, POOL_KEYS_SECTION,
    State, Transaction, Version,
};
pub use handle::{SectionRules, StateHandle};

/// A consumer's own error, which the state only reports.
pub type ConsumerError = Box<dyn std::error::Error + Send + Sync>;
