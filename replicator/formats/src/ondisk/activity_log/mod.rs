//! The activity log, which records the 4 MiB extents that may have been written recently.
//!
//! Its blocks form a ring of transactions. A transaction assigns extents to slots and repeats the previous contents of some other
//! slots (the context), so that the latest blocks together describe all slots.

mod admission;
mod lru;
mod replay;
mod transaction;

pub use admission::{ActivityLog, BeginResult, ExtentRange, LogError, TransactionStep, WriteGrant};
pub use replay::{LogReplay, replay};
pub use transaction::{
    ActivityLogBlock, CONTEXT_SLOTS, LogBlockError, LogTransaction, NO_EXTENT, UPDATES_MAX, blank,
};

use crate::ondisk::BLOCK_BYTES;

/// The size of an extent.
pub const EXTENT_BYTES: u64 = 4 << 20;
/// Blocks per extent. Each has one bit in the bitmap.
pub const EXTENT_BLOCKS: u64 = EXTENT_BYTES / BLOCK_BYTES;
/// The minimum number of slots in a log.
pub const SLOTS_MIN: u16 = 7;
/// The maximum number of slots in a log.
pub const SLOTS_MAX: u16 = 65534;
