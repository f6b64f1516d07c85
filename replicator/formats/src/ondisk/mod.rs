//! DRBD 8.4 metadata (version 08): the superblock, the activity log and the bitmap, and the changes that drbdmeta makes to them.
//!
//! ```text
//!   internal:            data ... | bitmap | activity log | superblock |  (end of the device)
//!   external:  superblock | activity log | bitmap ...
//! ```
//!
//! | part | contents |
//! |---|---|
//! | [`MetadataLayout`] | the offsets of the parts on a device |
//! | [`Superblock`] | sizes, data generations and flags |
//! | [`activity_log`] | the log's block format, its replay after a crash, and [`ActivityLog`], the state machine for an attached device |
//! | [`bitmap`] | one bit for each 4 KiB block that may differ from the peer's; [`Bitmap`] caches its pages |
//! | [`AttachedMetadata`] | an attached device's log and bitmap combined, which a write must wait for |
//! | [`change`] | creating, recovering and moving metadata, as steps that may be interrupted at any point |
//! | [`v09`] | the conversion of DRBD 9's metadata |
//! | [`dump`] | the text format of `drbdmeta dump-md` |
//!
//! The two disks can be made identical after a crash because of one invariant: a block that may differ from the peer's either has its
//! bit set on stable storage, or is in an extent that the on-disk log lists.

pub mod activity_log;
pub mod bitmap;
pub mod change;
pub mod dump;
mod fields;
mod generation;
mod intent;
mod layout;
mod metadata;
mod metadata_io;
mod metadata_move;
mod superblock;
#[cfg(test)]
mod tests;
pub mod v09;

pub use activity_log::ActivityLog;
pub use bitmap::Bitmap;
pub use generation::GenerationError;
pub use layout::{
    BLOCK_BYTES, DEVICE_BYTES_MAX, LayoutError, LogStripes, MetadataLayout, MetadataLocation, SECTOR_BYTES,
};
pub use metadata::{AttachedMetadata, MetadataIo, MetadataIoId};
pub use metadata_io::MetadataIoKind;
pub use superblock::{DiskState, MetadataBlock, Superblock, SuperblockError, SuperblockFlags};
