//! Copy-on-write snapshots in the kernel's format: an origin that keeps what is overwritten, and the volume of an earlier moment.
//!
//! ```text
//!   users ─▶ Origin ─ a write ─▶ its chunks are in the store of each snapshot, and on the medium ─▶ the volume below
//!                └─── a read ─────────────────────────────────────────────────────────────────────▶ the volume below
//!   users ─▶ Snapshot ─▶ what has an exception: in the store; all else: the volume below
//!   users ─▶ Merging ──▶ the same, while a Merger brings exceptions back to the volume below
//! ```
//!
//! # How an engine uses this
//! 1. A [`Store`] for each snapshot, by [`Store::open`]: it reads the volume that has the exceptions, or begins a new one where that begins
//!    with zeroes. It is the same object for everybody. What it needs of a thread that may wait is a function, such as
//!    `|ask| match ask { Ask::Read(at, len) => blocking.read(at, len), Ask::Write(at, bytes) => blocking.write(at, bytes, true).map(|()| Buf::zeroed(0)) }`.
//! 2. [`Origin::new`] with the volume below and all stores; [`Snapshot::new`] with the volume below (not the origin) and its own one.
//! 3. A new snapshot begins with a new [`Origin`]. No write may be under way in the old one: freeze its gate, wait until that has
//!    settled, open the store, exchange the devices, and go on.
//! 4. A merge: [`Merging::new`] with an [`Origin`] of the other snapshots takes the origin's place, and [`Merging::start`] does the work.
//!    Once it has told of success, the origin itself takes its place again, and the store can go. A merge is a resident of a thread that always
//!    runs.
//! 5. [`Store::figures`] says how full a store is and whether it can still be read. Stores and origins may grow at any time.
//!
//! Invariants, which the tests hold against disks that forget and tear:
//! 1. A chunk is overwritten once its old content is on the medium of the store, and after that the exception. Of an area that was torn,
//!    what comes before the first missing exception is right, and nothing else counts.
//! 2. A store that cannot keep a chunk says on its medium that it is invalid before the chunk is overwritten. The origin's users wait for that, and
//!    get no error for it.
//! 3. One thread copies into a store at a time; the others are called when it is done. Who has nothing to wait for takes one shared lock for each store.

mod copier;
mod devices;
mod door;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod header;
mod holds;
mod merger;
mod merging;
mod pieces;
pub mod shared;
mod store;
mod table;
#[cfg(test)]
mod tests;

pub use devices::{Origin, Snapshot};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use header::{HEADER_BYTES, Header, Unusable};
pub use merger::Merger;
pub use merging::Merging;
pub use store::{Figures, Health, Store};

/// The size of a sector, the unit of volume sizes.
pub const SECTOR_BYTES: u64 = 512;
/// The smallest chunk size, 4 KiB.
pub const CHUNK_SECTORS_MIN: u32 = 8;
/// The largest chunk size, 512 KiB.
pub const CHUNK_SECTORS_MAX: u32 = 1024;

/// A blocking I/O request to a store's device.
#[derive(Clone, Copy, Debug)]
pub enum Ask<'a> {
    /// Read at this offset, with this length.
    Read(u64, usize),
    /// Write these bytes durably at this offset.
    Write(u64, &'a [u8]),
}

/// Performs a request and waits for it. A write returns an empty buffer.
pub type Io<'a> = dyn FnMut(Ask<'_>) -> Result<block::Buf, block::IoError> + 'a;
