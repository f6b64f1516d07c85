//! Volume groups that several cluster nodes share: the messages between the nodes, and the locks that control access.
//!
//! ```text
//!   volumes ── PeerNodes ──▶ ┌ "volumes-cluster" ┐ ◀─ GroupEvent, ─▶ messages: the process group "volumes"
//!      ▲                     │  Broadcaster      │
//!      │                     └───────────────────┘ ─ other nodes' tasks ─▶ two threads: one suspends volumes, one does the rest
//!      └─────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Two worker threads are needed to avoid a deadlock. A local change may wait for other nodes to suspend their volumes, while a
//! change on one of those nodes waits for this node to suspend its volumes.

mod driver;
mod host;
mod link;
mod locks;
mod peers;

pub use driver::{SharedVolumes, start};
pub use host::{ClusterHost, ClusterMembership};
