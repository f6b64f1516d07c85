//! Logical volumes as block devices. A table maps a volume's segments to other devices, and can be swapped while users read and
//! write.
//!
//! ```text
//!   user ─▶ MappedVolume: gate ─▶ MappingTable ─▶ linear, striped ─▶ devices that the caller supplies: PVs, other volumes
//!            ▲ suspend, swap, resume    └────────▶ MirrorDevice ─▶ mirror images: a raid1, or extents being moved
//! ```
//!
//! | type | purpose |
//! |---|---|
//! | [`MappingTable`] | a volume's segments, and where their bytes are stored |
//! | [`MappedVolume`] | the device, whose table can be swapped atomically |
//!
//! A request within one segment is passed on as it is. Other requests are split, and complete when all their pieces have
//! finished.
//!
//! Invariants:
//! - A request sees exactly one table, and no request on the old table is in flight when the new one takes effect.
//! - A flush reaches every device of the table.

mod channel;
mod flush_tracker;
#[cfg(feature = "fuzzing")]
mod fuzz;
pub mod mirror;
mod range_mapping;
mod split_request;
mod table;
mod table_view;
#[cfg(test)]
mod tests;
mod volume;
mod write_guard;

#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use mirror::{MirrorDevice, ResyncWorker};
pub use table::{
    DeviceOffset, DeviceSizeFn, MappingTable, SEGMENTS_MAX, STRIPES_MAX, SegmentTarget, TableError,
    TableSegment, is_same,
};
pub use volume::{MappedVolume, TableMismatch};
pub use write_guard::WriteGuard;
