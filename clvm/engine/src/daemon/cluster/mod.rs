//! Volume groups that several cluster nodes share: the messages between the nodes, and the locks that control access.
//!
//! ```text
//!   volumes ── PeerNodes ──▶ ┌ "volumes-cluster" ┐ ◀─ GroupEvent, ─▶ messages: the process group "volumes"
//!      ▲                     │  Broadcaster      │
//!      │                     └───────────────────┘ ─ other nodes' tasks ─▶ two threads: one suspends volumes, one does the rest
//!      └─────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Two worker threads are needed to avoid a deadlock. A change on this node may wait for another node to suspend volumes, while a
//! change on that node waits for this node to do the same.

mod driver;
mod host;
mod link;
mod locks;
mod peers;

pub use driver::{SharedVolumes, start};
pub use host::{ClusterHost, ClusterMembership};
