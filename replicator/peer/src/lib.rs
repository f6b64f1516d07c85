//! The state machine of a replicated device: the protocol between two nodes, and its effects on their disks.

mod api;
mod buffer_copy;
mod dispatch;
mod epoch_batch;
pub mod epochs;
pub mod generation;
mod graceful_disconnect;
pub mod handshake;
mod link;
mod range_locks;
mod resource;
mod sequence;
pub mod state_rules;
pub mod sync_decision;
mod volume;

pub use api::*;
pub use resource::ReplicatedResource;
pub use volume::unused_blocks::{SkipProgress, SkipRequest, SkipTicket};
pub use volume::{AdminAction, OutOfSyncBatch};
