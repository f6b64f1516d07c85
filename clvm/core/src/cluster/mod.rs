//! Coordinates volume groups that several nodes use concurrently. A metadata change reaches all nodes before I/O resumes on any
//! of them.
//!
//! ```text
//!   node that changes a VG        all nodes, including the requester
//!   broadcast(Suspend) ─────────▶ suspend I/O to the volumes whose tables change ─▶ done
//!   writes the VG's new metadata
//!   broadcast(Reload) ──────────▶ load the tables from disk, resume I/O ──────────▶ done
//! ```
//!
//! All messages go through a cluster process group ([`ha_cluster::node::group`]), so all nodes receive them in the same order. Invariants:
//! 1. While metadata is being written, no node that can still write uses a table that the new metadata changes. A request
//!    therefore waits for a failed node until that node is fenced.
//! 2. If the requester fails, the volumes that it suspended resume with the on-disk metadata. This happens only after the
//!    requester is fenced, because it may write until then.
//! 3. Each request completes exactly once.
//!
//! This module does not prevent two nodes from changing a VG concurrently, or a node from activating a volume during a change. The VG
//! lock prevents both.

mod broadcast;
mod error;
mod message;
#[cfg(test)]
mod tests;

pub use broadcast::{BroadcastAction, BroadcastId, Broadcaster};
pub use error::{BroadcastError, PENDING_REQUESTS_MAX};
pub use message::{BackupStep, VERSION, VolumeFeature, VolumeTask};

/// The name of the process group that all nodes with volumes join.
pub const PROCESS_GROUP: &str = "volumes";
