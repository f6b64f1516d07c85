//! One node's mount of a GFS2 file system that other nodes may share. It performs no I/O itself (sans-IO).
//!
//! ```text
//!   users ─▶ Node::lookup, write, ... ─▶ gfs2_core ─ needs a block ─▶ block::Channel
//!                    ▲                       └────── needs a glock ─▶ Host::ask ─▶ Node::hear
//!                    └─ Host::forget_pages ◀─ another node wants a glock: stop users, clear it from the journal, drop caches
//! ```
//!
//! Every activity is a future. [`Node::run`] polls all of them on one thread, in an order that depends only on the node's inputs.
//! An operation of gfs2/core runs without interruption once everything that it needs is available. No operation therefore holds a
//! glock while it waits for another, and nodes cannot deadlock.
//!
//! Each invariant has a [`rules::Rule`] that the simulations break on purpose:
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

mod access;
mod admin;
mod append;
mod attempt;
mod attributes;
mod content;
mod disk;
mod files;
mod glocks;
mod host;
mod journal;
mod kernel;
mod known;
mod lower;
mod mappings;
mod mount;
mod names;
mod node;
mod orphans;
mod ranges;
mod recovery;
mod rights;
mod rules;
mod size;
mod status;
mod sums;
mod tasks;
#[cfg(test)]
mod tests;
mod write;

pub use access::Access;
pub use append::{Placement, WriteCall};
pub use content::Chunk;
pub use files::Changes;
pub use gfs2_core::{Glock, Mode, Quotas, Refused, Time};
pub use host::{Host, Job, Level, Told, Value, Wish};
pub use known::{FileId, Found};
pub use mappings::PageFault;
pub use names::{Listed, Making};
pub use node::{Atime, Error, Node, Settings};
#[cfg(feature = "fuzzing")]
pub use ranges::fuzz;
pub use ranges::{Holder, Range};
pub use rights::{Caller, Capability, Root};
pub use status::{Counts, GlockView, Status};
pub use write::Writing;
