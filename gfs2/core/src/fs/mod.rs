//! The operations of a mounted GFS2 file system, without I/O (sans-IO).
//!
//! ```text
//!   user ─▶ operation ─▶ ReadOnlyView: reads cached blocks ─▶ result, and the disk location of file data
//!                     └▶ FsChange: new blocks overlay the old ones ─▶ applied atomically, or not at all
//!                                           │ if a block or its glock is missing, it is fetched and the operation restarts
//!                                           ▼
//!   FileSystem::commit ─▶ journal ─▶ FileSystem::checkpoint ─▶ in-place writes
//! ```
//!
//! # Usage
//! 1. [`BlockingMount::open`] finds the file system, replays its journals and takes one of them. [`BlockingMount`] performs the steps below
//!    synchronously on one [`Disk`]. gfs2/core/src/node performs the same steps with a [`FileSystem`].
//! 2. [`FileSystem::with_view`] and [`FileSystem::change`] run an operation: a function from [`file_data`], [`namespace`], [`directory`] or
//!    [`xattr`]. If the operation cannot finish, [`OpError`] says what must happen before it is retried.
//! 3. A change returns its data writes ([`DataWrite`]). They must complete before the next commit starts, and before those blocks are
//!    read.
//! 4. [`FileSystem::commit`] returns the journal writes: the blocks, a flush, the header and another flush. All pending fsync
//!    calls wait for the next commit.
//! 5. [`FileSystem::checkpoint`] returns the in-place writes that free space in the journal.
//!
//! The tests check these invariants on disks that lose unflushed writes:
//! 1. A journaled block is written in place only after its transaction has been committed completely.
//! 2. A freed block is not reused until the journal records it as free, because a crash would return the block to its old owner.
//! 3. When a metadata block is freed, the journal keeps a revoke record for it for as long as the journal holds a copy of the block.
//! 4. File data reaches the disk before the transaction that references its blocks, so stale data is never exposed.
//!
//! [`Disk`]: gfs2_formats::ondisk::Disk

mod accounting;
pub mod acl;
mod allocator;
mod block_cache;
mod block_map;
mod block_map_update;
mod blocking;
mod change;
pub mod directory;
mod directory_growth;
mod error;
pub mod file_data;
mod glock;
pub mod grow;
mod mount;
pub mod namespace;
pub mod orphans;
pub mod quota;
mod quota_record;
mod resource_groups;
#[cfg(test)]
mod tests;
mod timestamp;
mod view;
pub mod xattr;

pub use accounting::QuotaMode;
pub use blocking::{BlockingMount, BlockingOpError};
pub use change::{DataWrite, FsChange, WriteSource};
pub use error::{OpError, OpResult, UserError};
pub use glock::{Glock, GlockMode, IntMap};
pub use mount::journal_log::{BlockWrite, CommitReason, JournalCommit};
pub use mount::{FileSystem, FsOptions, MountError, Replays};
pub use timestamp::Timestamp;
pub use view::{BlockView, ReadOnlyView, SharedModeView};
