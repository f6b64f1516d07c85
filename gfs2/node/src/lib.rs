//! One node's mount of a GFS2 file system that other nodes may share. It performs no I/O itself (sans-IO).
//!
//! ```text
//!   users ─▶ Node::lookup, write, ... ─▶ gfs2_core ─ needs a block ─▶ block::Channel
//!                    ▲                       └────── needs a glock ─▶ NodeHost::request_glock ─▶ Node::handle_event
//!                    └─ NodeHost::invalidate_pages ◀─ another node wants a glock: stop users, clear it from the journal, drop caches
//! ```
//!
//! Every activity is a future. [`Node::run`] polls all of them on one thread, in an order that depends only on the node's inputs.
//! An operation of gfs2/core runs without interruption once everything that it needs is available. No operation therefore holds a
//! glock while it waits for another, and nodes cannot deadlock.
//!
//! Each invariant has a [`safety_rules::SafetyRule`] that the simulations break on purpose:
//! 1. A block is live in at most one journal. A glock is released only when no replay of this node's journal would touch its
//!    blocks.
//! 2. Nothing is cached without its glock, in the node or in the kernel.
//! 3. A glock that is granted after a node has gone is not used until all unowned journals are replayed.
//! 4. A transaction is written after the file data that it references.
//! 5. Nothing is written without a valid lease.
//! 6. An inode is freed once, and not while any node has it open.
//! 7. No node writes between the reply to a freeze and the thaw.
//! 8. No request acts on a size or a mode that the kernel kept because it discarded a reply.
//! 9. No other node writes between two requests of one append.
//! 10. A node that has a directory open either holds its flock glock, or keeps local processes from locking it.

mod access_recheck;
mod accounting;
mod admin;
mod append;
mod data_io;
mod demote;
mod directory_locks;
mod disk;
mod executor;
mod file_locks;
mod files;
mod glocks;
mod host;
mod inode_table;
mod invalidate;
mod journal;
mod kernel_size;
mod mmap;
mod mount;
mod namespace;
mod node;
mod orphans;
mod permissions;
mod recovery;
mod retry;
mod safety_rules;
mod size_watch;
mod status;
#[cfg(test)]
mod tests;
mod write;
mod write_behind;
mod xattr;

pub use access_recheck::AccessMask;
pub use append::{Placement, WriteCall};
pub use data_io::ReadChunk;
#[cfg(feature = "fuzzing")]
pub use file_locks::fuzz;
pub use file_locks::{FileLockHolder, RangeLock};
pub use files::SetattrRequest;
pub use gfs2_core::{Glock, GlockMode, QuotaMode, Timestamp, UserError};
pub use host::{DiskJob, GlockRequest, GlockValue, GuardEvent, LogLevel, NodeEvent, NodeHost};
pub use inode_table::{FileId, LookupResult};
pub use mmap::PageFault;
pub use namespace::{CreateRequest, ReaddirEntry};
pub use node::{Atime, Node, NodeError, NodeOptions};
pub use permissions::{Caller, Capability, Root};
pub use status::{GlockView, NodeStatistics, NodeStatus};
pub use write::WriteOptions;
