//! Logical volumes as block devices: tables of parts that lie on other devices, and are exchanged while users read and write.
//!
//! ```text
//!   user ─▶ Volume: gate ─▶ Table ─▶ linear, striped ─▶ devices that the caller gives: PVs, other volumes
//!            ▲ suspend, exchange, resume    └────────▶ Copies ─▶ images with the same data: a raid1, or extents that move
//! ```
//!
//! | part | what it is |
//! |---|---|
//! | [`Table`] | what a volume is made of, and where its bytes are |
//! | [`Volume`] | the device; its table is another one from one moment to the next |
//!
//! Requests that lie in one part go on as they are. Others are split, and joined when all of their pieces are done.
//!
//! Invariants: a request sees one table, the old one or the new one, and none of the old one's is under way when the new one counts; a
//! flush reaches each device that a write of this volume went to since that one was flushed last.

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
