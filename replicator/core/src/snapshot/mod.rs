//! Copy-on-write snapshots, which preserve a point-in-time image of a disk while it is written to.
//!
//! ```text
//!   replicator ─▶ CowChannel ─ write ─▶ the old data and its map entry are on the store's stable storage ─▶ disk
//!                    └──── read ──────────────────────────────────────────────────────────────────────────▶ disk
//!   snapshot reader ─▶ SnapshotDevice ─▶ copied chunks: from the store; all others: from the disk
//! ```
//!
//! Each [`Snapshot`] has its own store, normally a sparse file. It holds a header, a map with two bits per chunk of the disk, and
//! the copied chunks at the same relative offsets as on the disk. A chunk is copied once, before it is first overwritten, and the
//! copy never changes afterwards.
//!
//! Invariants, which the tests check against disks that lose and tear writes:
//!
//! 1. Before a chunk is overwritten, its old content and its map entry must reach the store's stable storage, in that order. The map
//!    is correct after any crash, even with a torn page: if a chunk's entry is in doubt, the store and the disk have the same data for
//!    that chunk.
//! 2. Data that could not be copied reads as an error, never as newer data. Writes to the disk wait for their copies, but a failed
//!    copy never fails a write.
//! 3. Only the newest snapshot of a disk receives copies. If a chunk was overwritten after a newer snapshot started, an older snapshot
//!    reads that chunk from the newer snapshots. The newer snapshots must therefore outlive the older one.
//!
//! # Design decisions
//!
//! - **A snapshot covers the whole disk,** because only a point-in-time image can be mounted. Until the snapshot is dropped, the
//!   first write to each 64 KiB costs a read, a write and two flushes, which concurrent writes share. Other I/O costs nothing. Only
//!   the newest snapshot copies blocks, and older snapshots read through it.
//! - **A resync never prompts or stops for a snapshot,** because policies run unattended and the data has no redundancy until the
//!   resync ends. Copying leaves 10% of the file system or 1 GiB free, whichever is less. Chunks that do not fit are durably marked
//!   as missing, and reading them returns an error.
//! - **Snapshots never expire.** Device paths can change, so snapshots are tied to their disk by an ID, in a metadata field that
//!   DRBD leaves empty. If the disk is attached without its snapshots, or by kernel DRBD, the ID is cleared. The cleared ID shows
//!   that the snapshots have missed writes.

mod chunk_map;
mod copy_batch;
mod copy_on_write;
mod header;
mod reader;
mod shared_state;
#[cfg(test)]
mod tests;
mod weak_context;

pub use chunk_map::{ChunkMap, MAP_PAGE_BYTES};
pub use copy_on_write::{CowChannel, SnapshotEvent};
pub use header::{HEADER_BYTES, SnapshotOrigin, StoreHeader, StoreHeaderError, StoreLayout};
pub use reader::SnapshotDevice;
pub use shared_state::{Snapshot, SnapshotStatistics};
