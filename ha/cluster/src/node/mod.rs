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
//! [`Node`] is sans-IO, so tests/sim can run whole clusters from one seed. ha/engine/src/cluster runs it on a real host.

pub mod api;
mod arbiter;
mod configuration;
mod counters;
mod device_lease;
mod explain;
pub mod group;
mod group_lease;
mod log_lines;
mod network;
mod offer_check;
mod outbox;
mod report;
mod startup;
mod state_machine;
mod timing;
mod types;
mod version;

pub use arbiter::{ARBITER_STATE_FORMAT, is_valid_arbiter_state};
#[cfg(feature = "fuzzing")]
pub use configuration::fuzz_configuration;
pub use configuration::{
    Addresses, Ballot, ConfChange, ConfJobKind, ConfRecord as ConfigurationRecord, ConfRejection,
    ConfVersion, ConfigurationJob, PreparedConf, StoredConf,
};
pub use counters::NodeCounters;
pub use explain::explain;
pub use network::Network;
pub use report::StatusReporter;
pub use startup::{LastPeerState, StartupRecord};
pub use state_machine::Node;
pub use timing::{Timing, TimingBudget};
pub use types::*;
pub use version::{ClusterVersion, Release};
