//! A cluster node, which combines links, membership, quorum and fencing.
//!
//! ```text
//!   datagrams ─▶ Links ─▶ Membership ◀─verdict─ Quorum
//!                              │ views, broadcasts   ▲ proof of fencing
//!                              ▼                     │
//!                            Fence ──runs devices────┘
//! ```
//!
//! [`group`] is the interface for the lock manager, services and replicas. `configuration` keeps cluster.conf the same on all
//! running nodes.
//!
//! [`Node`] is sans-IO, so tests/sim can run whole clusters from one seed. ha/engine runs it on a real host.

pub mod api;
mod arbiter;
mod configuration;
mod explain;
pub mod group;
mod hold;
mod node;
mod report;
mod start;
mod tally;
mod timing;
mod types;
mod words;

pub use arbiter::{KNOWLEDGE_FORMAT, is_knowledge};
#[cfg(feature = "fuzzing")]
pub use configuration::fuzz_configuration;
pub use configuration::{
    Addresses, Ballot, Change, ConfigurationJob, File, Objection, Prepared, Record as ConfigurationRecord,
    Version, Work,
};
pub use explain::explain;
pub use node::Node;
pub use report::Report;
pub use start::{Last, Mark};
pub use tally::Counts;
pub use timing::{Budget, Timing};
pub use types::*;
