//! GFS2's disk format, versions 1801 and 1802: encoding, decoding and validation.
//!
//! ```text
//!   64 KiB      superblock ─▶ master directory, root directory
//!               resource groups: header, bitmap (2 bits per block) │ blocks: dinodes, pointers, data
//!   master/     jindex/journalN   per_node/{inum_range,statfs_change,quota_change}N   inum   statfs   rindex   quota
//! ```
//!
//! | item | purpose |
//! |---|---|
//! | [`Geometry`] | the sizes that derive from the block size |
//! | [`MetaType`] | the header at the start of every metadata block |
//! | [`Superblock`], [`Dinode`], [`Leaf`], ... | fixed-layout structures; [`Field`] gives each field's name and offset |
//! | [`resource_group`] | resource groups and their bitmaps |
//! | [`dirents`], [`xattr`] | chains of variable-length records in a block |
//! | [`log`] | the structures of a journal |
//! | [`Disk`] | synchronous access to a disk |
//!
//! Writing a structure preserves the bytes that none of its fields covers, so data that a later version stores there survives.
//! Reading accepts any bytes. `check` reports the invalid fields and their expected values.

mod dinode;
pub mod dirents;
mod disk;
mod fault;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod geometry;
mod header;
pub mod log;
mod record;
pub mod resource_group;
pub mod state_map;
mod superblock;
mod system;
#[cfg(test)]
mod tests;
pub mod xattr;

pub use dinode::{Dinode, DinodeFlags, InodeType, Leaf, height_for};
pub use disk::{Disk, Overlay};
pub use fault::{BlockFaults, FieldFault};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub(crate) use geometry::pointers;
pub use geometry::{BLOCK_BYTES_MAX, BLOCK_BYTES_MIN, Geometry, HEIGHT_MAX};
pub use header::{HEADER_BYTES, MAGIC, MetaType};
pub use record::{Field, Inum};
pub use superblock::{
    FORMAT_OLD, FORMAT_XATTR, LOCK_PROTOCOLS, MULTIHOST_FORMAT, SUPERBLOCK_OFFSET, Superblock, text,
};
pub use system::{InumRange, Owner, Quota, QuotaChange, StatfsChange};
