//! The lock manager ([`ha_locks`]) as a part of the node daemon: its link to the cluster engine, its control socket operations, and
//! the exclusive locks on volumes.
//!
//! The lock manager starts when the first lockspace is requested, and leaves all lockspaces before the node leaves the cluster.

mod cluster_link;
mod exclusive;
mod host;
mod requests;
mod service;

pub use exclusive::ExclusiveLockError;
pub use ha_locks::Mode;
pub use host::{LockHost, QuorumState};
pub use service::LockService;
