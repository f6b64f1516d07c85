//! Logical volumes as block devices. A table maps a volume's segments to other devices, and can be swapped while users read and
//! write.
//!
//! ```text
//!   user ─▶ Volume: gate ─▶ Table ─▶ linear, striped ─▶ devices that the caller supplies: PVs, other volumes
//!            ▲ suspend, swap, resume    └────────▶ Copies ─▶ mirror images: a raid1, or extents being moved
//! ```
//!
//! | type | purpose |
//! |---|---|
//! | [`Table`] | a volume's segments, and where their bytes are stored |
//! | [`Volume`] | the device, whose table can be swapped atomically |
//!
//! A request within one segment is passed on as it is. Other requests are split, and complete when all their pieces have
//! finished.
//!
//! Invariants:
//! - A request sees exactly one table, and no request on the old table is in flight when the new one takes effect.
//! - A flush reaches every device that this volume has written to since that device's last flush.

mod anchored;
mod channel;
pub mod copies;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod guard;
mod join;
mod marks;
mod pieces;
mod table;
#[cfg(test)]
mod tests;
mod volume;

pub use anchored::Anchored;
pub use copies::{Copies, Keeper};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use guard::Guard;
pub use table::{At, Kind, PARTS_MAX, Part, STRIPES_MAX, Sizes, Table, TableError, is_same};
pub use volume::{Misfit, Volume};
