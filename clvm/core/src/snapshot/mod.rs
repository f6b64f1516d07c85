//! Copy-on-write snapshots in the kernel's format: an origin that saves data before overwriting it, and a volume that shows the
//! earlier contents.
//!
//! ```text
//!   users ─▶ OriginDevice ─ write ─▶ its chunks are in every snapshot's store, on stable storage ─▶ underlying volume
//!                └─── read ───────────────────────────────────────────────────────────────────────▶ underlying volume
//!   users ─▶ SnapshotDevice ─▶ chunks with an exception: the store; all others: the underlying volume
//!   users ─▶ MergingOrigin ──▶ the same, while a Merger copies exceptions back to the underlying volume
//! ```
//!
//! # How an engine uses this
//! 1. Open a [`CowStore`] for each snapshot with [`CowStore::open`]: it reads the volume that holds the exceptions, or initializes it
//!    if it starts with zeroes. All threads share the one object. It does blocking I/O through a function such as
//!    `|request| match request { StoreRequest::Read(at, len) => blocking.read(at, len),
//!    StoreRequest::Write(at, bytes) => blocking.write(at, bytes, true).map(|()| Buf::zeroed(0)) }`.
//! 2. Call [`OriginDevice::new`] with the underlying volume and all stores. Call [`SnapshotDevice::new`] with the underlying volume (not the
//!    origin) and the snapshot's own store.
//! 3. A new snapshot needs a new [`OriginDevice`], and no write may be in flight in the old one. Freeze its gate, wait until it has
//!    drained, open the store, swap the devices, and resume.
//! 4. To merge, replace the origin with [`MergingOrigin::new`] on top of an [`OriginDevice`] for the other snapshots, and call
//!    [`MergingOrigin::start`]. Once it reports success, put the origin back and remove the store. A merge must run on a reactor thread
//!    that stays alive.
//! 5. [`CowStore::usage`] reports how full a store is and whether it is still valid. Stores and origins may grow at any time.
//!
//! Invariants, which the tests check against disks that lose and tear writes:
//! 1. A chunk is overwritten only after the store has its old contents and its exception on stable storage. The contents are persisted
//!    first. In a torn area, the exceptions before the first missing one are valid, and the rest are ignored.
//! 2. If a store cannot save a chunk, the store is marked invalid on stable storage before the chunk is overwritten. Writes to the
//!    origin wait for that mark, but do not fail.
//! 3. Only one thread copies into a store at a time, and notifies the others when it has finished. A request that needs no copy
//!    takes one shared lock per store.

pub mod clustered;
mod copier;
mod cow_gate;
mod devices;
mod exception_table;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod header;
mod merge_lock;
mod merger;
mod merging_origin;
mod remap;
mod store;
#[cfg(test)]
mod tests;

pub use devices::{OriginDevice, SnapshotDevice};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use header::{CowHeader, CowStoreError, HEADER_BYTES};
pub use merger::Merger;
pub use merging_origin::MergingOrigin;
pub use store::{CowStore, CowUsage, StoreValidity};

/// The size of a sector, the unit of volume sizes.
pub const SECTOR_BYTES: u64 = 512;
/// The smallest chunk size, 4 KiB.
pub const CHUNK_SECTORS_MIN: u32 = 8;
/// The largest chunk size, 512 KiB.
pub const CHUNK_SECTORS_MAX: u32 = 1024;

/// A blocking I/O request to a store's device.
#[derive(Clone, Copy, Debug)]
pub enum StoreRequest<'a> {
    /// Read at this offset, with this length.
    Read(u64, usize),
    /// Write these bytes durably at this offset.
    Write(u64, &'a [u8]),
}

/// Performs a request and waits for it. A write returns an empty buffer.
pub type StoreIoFn<'a> = dyn FnMut(StoreRequest<'_>) -> Result<block::Buf, block::IoError> + 'a;
