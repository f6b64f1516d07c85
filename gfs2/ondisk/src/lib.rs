//! GFS2's disk format, versions 1801 and 1802: bytes to types and back, and what is right in each field.
//!
//! ```text
//!   64 KiB      superblock ─▶ master directory, root directory
//!               resource groups: header, bitmap (2 bits a block) │ blocks: dinodes, pointers, data
//!   master/     jindex/journalN   per_node/{inum_range,statfs_change,quota_change}N   inum   statfs   rindex   quota
//! ```
//!
//! | part | what it is |
//! |---|---|
//! | [`Geometry`] | what follows from the size of a block |
//! | [`Kind`] | the header that each block of metadata begins with |
//! | [`Superblock`], [`Dinode`], [`Leaf`], ... | structures with numbers: [`Field`] names and places each of them |
//! | [`group`] | resource groups and their bitmaps |
//! | [`dirents`], [`attributes`] | chains of names in a block |
//! | [`log`] | what a journal is made of |
//! | [`Disk`] | how whoever works with blocks gets at them |
//!
//! Writing a structure leaves alone what none of its fields has: what a later version keeps there stays. Reading takes any bytes;
//! `check` says which fields cannot be right, and what would be.

pub mod attributes;
mod dinode;
pub mod dirents;
mod disk;
mod fault;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod geometry;
pub mod group;
mod header;
pub mod log;
mod record;
mod superblock;
mod system;
#[cfg(test)]
mod tests;

pub use dinode::{Dinode, Flags, Leaf, Type, height_for};
pub use disk::{Disk, Overlay};
pub use fault::{Fault, Faults};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use geometry::{BLOCK_BYTES_MAX, BLOCK_BYTES_MIN, Geometry, HEIGHT_MAX};
pub use header::{HEADER_BYTES, Kind, MAGIC};
pub use record::{Field, Inum};
pub use superblock::{
    FORMAT_OLD, FORMAT_XATTR, LOCK_PROTOCOLS, MULTIHOST_FORMAT, SUPERBLOCK_AT, Superblock, text,
};
pub use system::{InumRange, Owner, Quota, QuotaChange, StatfsChange};
