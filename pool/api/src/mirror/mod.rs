//! Moves a stream of snapshots between two pools, or between a pool and a file. The caller supplies blocking I/O.
//!
//! ```text
//!   sender ◀─ Offer, Read, Confirm ─ replicate ─ Status, Begin, Write, Commit ─▶ receiver
//! ```
//!
//! Either end may be behind a [`Link`]. The pools keep all durable state, so a transfer is resumed by starting it again.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod driver;
mod endpoint;
mod file;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod link;
pub mod mover;
mod pipeline;
mod salvage;
#[cfg(test)]
mod tests;
mod verification;

pub use driver::{check_new_volumes, confirm_encryption, replicate, status};
pub use endpoint::{Endpoint, LocalEndpoint, unexpected_reply};
pub use file::{MAGIC as STREAM_MAGIC, StreamReader, StreamWriter};
pub(crate) use file::{frame, read_frame};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use link::{KeyId, Link, key_id};
pub use pipeline::{Pipeline, Requester, serve};
pub use salvage::SalvageReader;
pub use verification::Verification;

/// The maximum size of an encoded message or record. It allows for a batch that does not compress.
const MESSAGE_BYTES_MAX: usize = 2 * pool_catalog::stream::BATCH_BYTES_MAX;
