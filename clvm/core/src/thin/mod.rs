//! Thin pools in the kernel's format: blocks are allocated on first write, and snapshots share them.
//!
//! ```text
//!   users ─▶ ThinVolume ─ mapped and not shared ───────────────────────────────────────▶ data device
//!              └── write the data to a free block, then map the block into the volume ─▶ data device
//!   flush ─▶ data and new metadata blocks on stable storage ─▶ write the superblock, which commits them
//! ```
//!
//! With [`Pool::open_with_log`], a write log makes new mappings durable between commits (see the module `log`). After
//! [`Pool::enable_partial_blocks`], a small write neither copies nor zeroes its block (see `partial`), and the kernel refuses the pool.
//!
//! # How an engine uses this
//! 1. Call [`Pool::open`] with the metadata and data devices. Metadata that starts with a block of zeroes becomes a new pool. The
//!    pool does blocking I/O through a function that performs a [`PoolIoRequest`]: a metadata read or write, a flush, a data discard, or a
//!    one-millisecond pause while another thread is working.
//! 2. Call [`ThinVolume::new`] for each volume, with its device ID in the pool and its size from the VG. Unmapped blocks read as
//!    zeroes, unless the volume has an [`ExternalOrigin`].
//! 3. Call [`Pool::execute_message`] for each message in the VG metadata. A message is either on stable storage when the call returns, or
//!    has had no effect. Before [`PoolMessage::CreateSnap`], freeze the origin's gate and let it drain, because the message is
//!    refused while requests are in flight.
//! 4. Call [`Pool::tick`] every second, which times out writes that are waiting for space. Call [`Pool::commit`] and then
//!    [`Pool::discard_freed`] periodically, so that a crash loses only the last few seconds of unflushed writes and the data device
//!    gets its space back. With partial blocks, also call [`Pool::merge_step`].
//!    Before releasing the devices, commit once more, and call [`Pool::finish_discards`].
//! 5. The devices may grow at any time. The pool picks up the new space when it needs it, or at [`Pool::grow`]. [`Pool::status`]
//!    reports how full both devices are, and why the metadata has become read-only.
//!
//! Invariants, which the tests check against disks that lose and tear writes:
//! 1. Nothing that the last commit uses is overwritten before the next commit is on stable storage. The disk therefore always
//!    holds the metadata of one commit, with correct reference counts. Changes during a commit belong to the next one.
//! 2. A freed data block is not reused until the release is committed and all requests that could still refer to its old owner
//!    have finished. It is not reused while it is being discarded, and not discarded once it has been reused.
//! 3. A volume reads only those parts of a data block that have been written for it, so no volume can read another's old data.
//! 4. A metadata step is applied completely or not at all, and never blocks while it holds the lock. A request that needs no new
//!    block takes one shared lock and allocates nothing.
//! 5. Full metadata fails only the requests that need more of it. Commits, replay and deletions have a reserve (metadata_reserve.rs).

mod admin;
mod allocator;
mod block_bytes;
mod block_manager;
mod btree;
mod btree_node;
mod channel;
mod data_space_map;
mod delta;
mod discards;
mod evacuation;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod hydration;
mod inspection;
mod layout;
mod log;
mod lost_writes;
mod mapping;
mod merge;
mod metadata_space_map;
mod partial;
mod pool;
mod replay;
mod state;
mod step;
mod subblocks;
#[cfg(test)]
mod tests;
mod usage;
mod vacated;
mod volume;
mod zeroed;

pub use admin::{PoolDevice, PoolIoFn, PoolIoRequest, PoolMessage, PoolMessageError};
pub use allocator::Reservation;
pub use block_bytes::BLOCK_BYTES;
pub use channel::ExternalOrigin;
pub use delta::Delta;
pub use inspection::{Inspection, MappingItem, UsedBlocks};
pub use layout::{PoolCorruption, PoolOpenError};
pub use log::{
    CommittedBlock, DataIo, LOST_BATCH_DEVICE, LOST_BLOCKS_DEVICE, LostWrites, RecoveredBlock, Recovery,
    ReplayIo,
};
pub use mapping::{DeviceDetails, MessageRefusal};
pub use partial::{PartialBlock, Piece, Pieces};
pub use pool::{Pool, PoolOptions};
pub use replay::{Replay, WriteLog};
pub use state::{PoolStatus, ReadOnlyCause};
pub use subblocks::{SUBBLOCK_BYTES, Subblocks};
pub use usage::{ExclusiveBlocks, is_intact};
pub use volume::ThinVolume;
#[cfg(feature = "fuzzing")]
pub use {fuzz::fuzz, log::fuzz::fuzz_log};
