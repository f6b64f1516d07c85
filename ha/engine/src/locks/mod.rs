//! A node's lock manager ([`ha_dlm`]), with its threads and connections.
//!
//! ```text
//!   callers ── LockManager ──▶ ┌ "locks": one thread ┐ ◀── GroupEvent ── a thread for each lockspace's group
//!                              │  ha_locks::Dlm        │
//!   TCP, encrypted ──────────▶ └─────────────────────┘ ──▶ a writer for each member
//! ```
//!
//! Each pair of members has one connection, encrypted with the cluster key ([`ha_stream`]). The node with the lower ID opens it. If
//! the connection breaks, the state machine reports its locks to the peer again. A node also opens a connection to query a lockspace
//! that it has not joined.
//!
//! Locks belong to a process ([`LockManager::lock`]), or to a command and everything that it has started ([`LockManager::claim`]).
//! They are released when their owner exits, however it exits. If this node loses a lockspace, it loses all of its locks there, and
//! their holders are notified ([`LockManager::wait_for_loss`]). Other nodes can get those locks once their users on this node have
//! exited. If a part of the daemon has many locks and must not block, it uses a [`session`].

mod cluster;
mod driver;
mod error;
mod event_log;
mod health_probes;
mod links;
mod manager;
mod peer_queries;
pub mod process_tree;
mod processes;
mod reports;
pub mod session;
pub mod waiter;

pub use cluster::{Cluster, ClusterError, GroupMember};
pub use error::{LockFailure, LockManagerError, LockManagerStartError};
pub use ha_api::locks as api;
pub use ha_locks::LockRefusal;
pub use links::PORT;
pub use manager::{HandoverGuard, LockManager};
