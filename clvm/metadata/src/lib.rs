//! LVM2's metadata: what is on the disks of a volume group, and the changes of it that survive a power cut.
//!
//! ```text
//!   device:  | label | metadata area: header, ring of texts | extents ...            | second metadata area |
//!               │                  │           │
//!               ▼                  ▼           ▼
//!             Label ──────────▶ AreaHeader ─▶ text ─▶ VolumeGroup: PVs, LVs, segments
//! ```
//!
//! | part | what it is |
//! |---|---|
//! | [`label`] | the sector that makes a device a PV |
//! | [`area`] | a metadata area: its header, and where texts are |
//! | [`text`] | the format of the texts, with all that is in them |
//! | [`vg`] | what a text says, as types |
//! | [`scan`] | reads all of that from a device |
//! | [`survey`] | the groups that several devices tell of: which text counts, and which are stale or damaged |
//! | [`commit`] | the writes that bring a new text to all areas of a group |
//!
//! Nothing here reads or writes a device: who does asks [`scan::Scan`] for what to read and [`commit::Commit`] for what to write.
//! Every PV has the same text, so that one that is left tells of all. lvm2 reads what is written here and writes what is read here,
//! also in turns.

pub mod area;
mod bytes;
pub mod commit;
mod crc;
#[cfg(feature = "fuzzing")]
mod fuzz;
pub mod label;
pub mod scan;
pub mod survey;
#[cfg(test)]
mod tests;
pub mod text;
mod uuid;
pub mod vg;

pub use crc::checksum;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use uuid::{UUID_BYTES, Uuid, UuidError};
pub use vg::{LogicalVolume, VolumeGroup};

/// Bytes of a sector, in which all sizes of the text are.
pub const SECTOR_BYTES: u64 = 512;

/// A sector.
pub type Sector = [u8; SECTOR_BYTES as usize];
