//! LVM2's metadata: the on-disk format of a volume group, and crash-safe changes to it.
//!
//! ```text
//!   device:  | label | metadata area: header, ring of texts | extents ...            | second metadata area |
//!               │                  │           │
//!               ▼                  ▼           ▼
//!             Label ──────────▶ AreaHeader ─▶ text ─▶ VolumeGroup: PVs, LVs, segments
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`label`] | the sector that makes a device a PV |
//! | [`area`] | a metadata area: its header, and the locations of its texts |
//! | [`text`] | the text format, parsed without loss |
//! | [`vg`] | the contents of a text, as types |
//! | [`scan`] | reads all of these from a device |
//! | [`assemble`] | assembles VGs from several devices: which copy is current, and which are stale or corrupt |
//! | [`commit`] | the writes that bring a new text to all areas of a VG |
//! | [`transfer`] | markers that make a change to two VGs, or to a PV's UUID, atomic |
//!
//! This module does no I/O. The caller asks [`scan::DeviceScan`] what to read and [`commit::MetadataCommit`] what to write. Every PV holds the
//! same text, so one surviving PV describes the whole VG. The format is compatible with lvm2 in both directions, so the two can
//! take turns changing a VG.

pub mod area;
pub mod assemble;
mod bytes;
pub mod commit;
mod crc;
#[cfg(feature = "fuzzing")]
mod fuzz;
pub mod label;
pub mod scan;
#[cfg(test)]
mod tests;
pub mod text;
pub mod transfer;
mod uuid;
pub mod vg;

pub use crc::checksum;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use uuid::{UUID_BYTES, Uuid, UuidError};
pub use vg::{LogicalVolume, VolumeGroup};

/// The size of a sector, which is the unit of all sizes in the text.
pub const SECTOR_BYTES: u64 = 512;

/// A sector.
pub type Sector = [u8; SECTOR_BYTES as usize];
