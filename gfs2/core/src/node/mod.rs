//! One node's mount of a GFS2 file system that other nodes may share. It performs no I/O itself (sans-IO).
//!
//! ```text
//!   users ─▶ Node::lookup, write, ... ─▶ gfs2_core ─ needs a block ─▶ block::Channel
//!                    ▲                       └────── needs a glock ─▶ NodeHost::request_glock ─▶ Node::handle_event
//!                    └─ NodeHost::invalidate_pages ◀─ another node wants a glock: stop users, clear it from the journal, drop caches
//! ```
//!
//! Every activity is a future. [`Node::run`] polls all of them on one thread, in an order that depends only on the node's inputs.
//! An operation of gfs2/core/src/fs runs without interruption once everything that it needs is available. No operation therefore holds a
//! glock while it waits for another, and nodes cannot deadlock.
//!
//! [`Node`] consists of parts with private state. Each part uses only parts from the rows below its own:
//!
//! ```text
//!   mounted_node                                  users' operations on names and attributes; mounting; events
//!   admin, recovery                               freezing, growing and quotas; the journals of departed nodes
//!   demote                                        gives a glock to another node
//!   file_io, orphans, file_locks, directory_locks, accounting
//!   growth                                        passes the sizes of open files between nodes
//!   read_ahead                                    fetches glocks and inodes in batches
//!   cache                                         what the kernel caches
//!   operations                                    retries an operation until it has its blocks and glocks
//!   glocks, journal
//!   disk
//!   context                                       the host, the tasks, the file system and the state of the mount
//! ```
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
//! 11. A call that extends a file returns only when each kernel that has the file open has the new size.
//! 12. While a node restarts, no other node takes a lock, frees a file or resizes one without it (`mounted_node/restart.rs`).
//!
//! # Differences from the kernel's GFS2
//!
//! - **Kernel caches are not trusted.** FUSE discards a GETATTR reply that an invalidation overtakes, and many kernel code paths
//!   use `i_size` without revalidating it. Cluster mounts therefore bypass the page cache except for mappings. The node pushes file
//!   sizes to the kernel (`kernel_size.rs`, `growth/`), repeats permission and ownership checks (`access_recheck.rs`,
//!   `permissions.rs`), and holds the glock until an append returns (`append.rs`).
//! - **No operation holds a glock while waiting for another glock.** There is no lock order and no deadlock, and a node that waits
//!   for a dead peer still releases glocks.
//! - **Recovery blocks only new grants,** because no other node's journal contains changes under the glocks that a node already
//!   holds. Survivors take turns, under one lock, to replay unowned journals.
//! - **A withdraw acts like a node failure without fencing.** The node stops writing, releases its journal, and makes the other
//!   nodes enter recovery. Only then does it release its glocks.
//! - **Glocks are prefetched in batches** for upcoming inodes, and for files that are about to be visited or removed (`read_ahead.rs`).
//! - **Small writes are collected in memory** until the next commit or sync, or until other I/O touches their sectors
//!   (`write_behind.rs`).
//! - **An open file needs no lock** until its inode's glock leaves the node.
//! - **fcntl and flock locks** are decided locally by the holder of a per-file glock, which broadcasts those locks before the glock
//!   moves to another node.
//! - **flock on a directory** never reaches FUSE. A node that has a directory open therefore holds either an exclusive
//!   per-directory glock, or a local flock that blocks its own processes (`directory_locks/`). There is no shared mode, because a
//!   failed flock conversion drops the old lock.
//! - **A file's number** is its dinode block plus part of its formal inode number, so handles are valid on all nodes. A freed
//!   dinode looks unchanged, so the node that frees it changes the glock's value. The new value makes other nodes check the bitmap.
//!
//! The kernel's cached attributes and pages are invalidated before a glock is released (invalidate.rs). Directory entries cannot be
//! invalidated safely, so they are cached for 25 ms, unless other nodes keep changing the directory (dentries.rs).
//! Page invalidation waits for
//! FUSE requests and cannot be killed, so it runs in `gfs2-helper`, which closes the FUSE connection if the daemon dies.
//!
//! Most kernels do not pass sync(2) and syncfs(2) on to a FUSE mount. gfs2/engine/src/sync_sentinel explains how they reach the node.

mod accounting;
mod admin;
mod cache;
mod caller;
mod context;
mod demote;
mod dentry_leases;
mod directory_locks;
mod disk;
mod error;
mod executor;
mod file_id;
mod file_io;
mod file_locks;
mod glocks;
mod growth;
mod host;
mod journal;
mod mounted_node;
mod operations;
mod options;
mod orphans;
mod peer_restart;
mod permissions;
mod read_ahead;
mod recovery;
mod safety_rules;
mod statistics;
#[cfg(test)]
mod tests;
mod write_options;

pub use accounting::Accounting;
pub use admin::Admin;
pub use cache::access_recheck::AccessMask;
pub use cache::mmap::PageFault;
pub use cache::{KernelCache, LookupResult};
pub use caller::{Caller, Capability, Root};
pub use directory_locks::DirectoryLocks;
pub use disk::data_io::ReadChunk;
pub use error::NodeError;
pub use file_id::FileId;
pub use file_io::FileIo;
pub use file_locks::{FileLockHolder, FileLocks, RangeLock};
pub use glocks::{GlockView, Glocks};
pub use host::{DiskJob, GlockRequest, GlockValue, GuardEvent, LogLevel, NodeEvent, NodeHost};
pub use mounted_node::Node;
#[cfg(feature = "fuzzing")]
pub use mounted_node::fuzz;
pub use mounted_node::namespace::{CreateRequest, ReaddirEntry};
pub use mounted_node::restart::SavedNode;
pub use mounted_node::status::NodeStatus;
pub use options::{Atime, NodeOptions};
pub use permissions::SetattrRequest;
pub use statistics::NodeStatistics;
pub use write_options::{Placement, WriteCall, WriteOptions};

pub use crate::fs::{Glock, GlockMode, QuotaMode, Timestamp, UserError};
