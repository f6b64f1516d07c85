//! The activity log, which records the 4 MiB extents that may have been written recently.
//!
//! Its blocks form a ring of transactions. A transaction assigns extents to slots and repeats the previous contents of some other
//! slots (the context), so that the latest blocks together describe all slots.

mod lru;
mod machine;
mod replay;
mod transaction;

pub use machine::{ActivityLog, Begun, Extents, Granted, LogError, Step};
pub use replay::{Replay, replay};
pub use transaction::{CONTEXT_SLOTS, Damage, FREE, Record, Transaction, UPDATES_MAX, blank};

use crate::BLOCK_BYTES;

/// The size of an extent.
pub const EXTENT_BYTES: u64 = 4 << 20;
/// Blocks per extent. Each has one bit in the bitmap.
pub const EXTENT_BLOCKS: u64 = EXTENT_BYTES / BLOCK_BYTES;
/// The minimum number of slots in a log.
pub const SLOTS_MIN: u16 = 7;
/// The maximum number of slots in a log.
pub const SLOTS_MAX: u16 = 65534;
