//! Thin pools in the kernel's format: blocks that are there once somebody writes them, and snapshots that share them.
//!
//! ```text
//!   users ─▶ Thin ─ mapped, and its own ─────────────────────────────────────▶ data device
//!              └── a free block gets the content, then the volume gets the block ─▶ data device
//!   a flush ─▶ data on the medium ─▶ new blocks of the metadata ─▶ the first block, which makes them true
//! ```
//!
//! # How an engine uses this
//! 1. [`Pool::open`] with the devices of the metadata and the data; metadata that begin with a block of zeroes become a new pool. What it
//!    needs of a thread that may wait is a function that does an [`Ask`]: reads and writes of the metadata, flushes, a discard of data, and
//!    a pause of a millisecond while others are at work.
//! 2. [`Thin::new`] for each volume, by its number in the pool and the size that the volume group gives it.
//! 3. [`Pool::tell`] for what the volume group has as messages; each is on the medium when it returns, or nothing of it is. Before
//!    [`Message::CreateSnap`], the origin's gate is frozen and settled: with requests under way it is refused.
//! 4. [`Pool::tick`] each second: it ends the wait of writes for which there is no space. [`Pool::commit`] now and then, so that a crash does not
//!    cost more than the last seconds of what nobody flushed. Before the devices are let go of, once more.
//! 5. The devices may grow at any time; the pool takes the space when it needs it, or at [`Pool::grow`]. [`Pool::figures`] says how full both
//!    are, and why the metadata stopped to change.
//!
//! Invariants, which the tests hold against disks that forget and tear:
//! 1. Nothing that the last commit uses is written to before the next one is on the medium: at any moment, the medium has the metadata of one commit, and
//!    each count in them is right.
//! 2. A data block that was freed goes to nobody else before that is committed, and before all requests that could still mean its old user have ended.
//! 3. A volume gets a block when all of the block's content is there: nobody reads what somebody else left.
//! 4. A step of the metadata is done as a whole or not at all. It never waits while it has the lock; a request that needs no new block takes one shared
//!    lock and allocates nothing.

mod admin;
mod blocks;
mod channel;
mod commit;
mod committer;
mod data;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod layout;
mod mapping;
mod node;
mod pool;
mod runs;
mod state;
mod steps;
#[cfg(test)]
mod tests;
mod tree;
mod volume;

pub use admin::{Ask, Failure, Io, Message, Part};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use layout::{BLOCK_BYTES, Damage, Unusable};
pub use mapping::{Details, Refused};
pub use pool::{Options, Pool};
pub use state::{Cause, Figures};
pub use volume::Thin;
