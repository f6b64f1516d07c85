//! The state machine of a replicated device: the protocol between two nodes, and its effects on their disks.
//!
//! ```text
//!   engine ─▶ ReplicatedResource ─▶ volume::Router ─▶ part ─▶ EngineAction
//!             connection, epochs         ▲              │
//!                                        └── Effect ────┘
//! ```
//!
//! | part | decides |
//! |---|---|
//! | [`application`] | how this node's reads, writes and flushes reach both disks |
//! | [`peer_io`] | when the peer's reads and writes reach this disk, and who wins a conflict |
//! | [`negotiation`] | which requested state changes happen, also if both nodes ask at once |
//! | [`comparison`] | what follows from the peer's state and generations |
//! | [`resync`] | how differing blocks are copied, from the bitmap exchange to the end |
//! | [`verify`], [`repair`] | how both disks are compared, and how a damaged block is replaced |
//! | [`primary`] | whether a primary's applications may continue after a restart or a lost disk |
//! | [`shared::disk`], [`shared::sizes`] | the local disk from attach to detach, its metadata, and the device's size |
//!
//! A part cannot reach another part. It works on its own state and on a [`shared::context::Context`], and leaves the rest to effects, so
//! a test can run it without a volume.
//! [`capabilities`] lists what differs between peers.
//!
//! Invariants, each checked by a simulation and broken by a mutation:
//!
//! 1. A block that may differ from the peer's has its bit set, or is in an extent of the activity log. A write keeps its extent
//!    until it is durable on both nodes. A bit is cleared only when the block is durable on both.
//! 2. A write completes when both nodes have it, or when the peer is lost *and* a new generation records that the data changed
//!    without it. Nothing completes while the peer may still continue on its own.
//! 3. Writes to the same blocks reach both disks in the same order, whichever node they come from.
//!
//! # Differences from DRBD, between two Plinth nodes
//!
//! - After a crash, the survivor is the resync source, because it has every completed write. DRBD copies from the crashed node,
//!   including writes that never completed.
//! - A read waits for overlapping writes to complete. Otherwise, the read could return data that would be lost in a failover.
//! - The source flushes before a resync. Otherwise, a power failure could leave data from the source's cache only on the target,
//!   with no bitmap bit set.
//! - After a daemon restart, a former primary suspends I/O until it has consulted its peer, and stays secondary if the peer may
//!   have written. It then removes the block devices on top, in an order that survives another crash
//!   (replicator/engine/src/revocation.rs).
//! - With protocol C and one primary, an epoch lasts until a flush is needed (epochs/batch.rs). DRBD ends it at the first completed
//!   write.
//! - A failing disk is detached only if the peer has the data.
//! - Outdated data stays Outdated when the node connects to a diskless peer. DRBD marks it UpToDate and serves stale data.
//! - With fencing, a node that crashed as the source of a resync does not trust its record that the peer is outdated. The resync
//!   may have ended.
//! - A resync target continues alone only after the source has acknowledged the end of the resync. Otherwise, both could continue,
//!   because the source considers the target stale.
//! - A node that started a new generation but wrote nothing accepts its peer's data. DRBD reports a split brain.

mod admin;
mod api;
mod application;
mod buffer_copy;
mod capabilities;
mod comparison;
mod copies;
mod effect;
pub mod epochs;
pub mod generation;
pub mod handshake;
#[cfg(test)]
mod harness;
mod link;
mod negotiation;
mod operation;
mod pacing;
mod peer_io;
mod primary;
mod range_locks;
mod repair;
mod resource;
mod resync;
mod sequence;
mod shared;
pub mod state_rules;
pub mod sync_decision;
mod units;
mod verify;
mod volume;

pub use admin::AdminAction;
pub use api::*;
pub use resource::{ReplicatedResource, VolumeSet};
pub use resync::{SkipProgress, SkipRequest, SkipTicket};
pub use shared::disk::OutOfSyncBatch;
