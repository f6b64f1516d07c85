//! Metadata changes, as ordered steps.
//!
//! A change may be interrupted at any point, because the new state is on stable storage before the old one becomes invalid. The
//! caller executes the steps sequentially. The steps between two [`MetadataStep::Flush`] steps may reach stable storage in any
//! order.

mod create;
mod recover;
mod relocate;

pub use create::{create, finish, initial_steps, wipe};
pub use recover::{LogRecovery, UnreadableLog, recover};
pub(crate) use relocate::relocate_with_log;
pub use relocate::{RelocateError, relocate};

use crate::ondisk::BLOCK_BYTES;
use crate::ondisk::activity_log::blank;
use crate::ondisk::superblock::MetadataBlock;
use crate::ondisk::{MetadataLayout, Superblock};

/// Maximum size of one copy step.
pub(crate) const COPY_BYTES_MAX: u64 = 1 << 20;

/// One step of a change. Offsets refer to the device that holds the metadata.
#[derive(Clone, PartialEq, Eq)]
pub enum MetadataStep {
    /// Write the block.
    Write {
        /// The destination.
        offset: u64,
        /// The contents.
        block: Box<MetadataBlock>,
    },
    /// Write zeroes.
    Zero {
        /// The start of the range.
        offset: u64,
        /// The length in bytes, a multiple of the block size.
        len: u64,
    },
    /// Read a whole range, then write it elsewhere.
    Copy {
        /// The source.
        from: u64,
        /// The destination, which may overlap the source.
        to: u64,
        /// The length in bytes, at most 1 MiB.
        len: u64,
    },
    /// Set all bits of these bytes, and preserve the surrounding bytes.
    Fill {
        /// The start of the range.
        offset: u64,
        /// The length in bytes. The range is within one block.
        len: u64,
    },
    /// Flush all earlier steps to stable storage.
    Flush,
}

impl std::fmt::Debug for MetadataStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MetadataStep::Write { offset, .. } => write!(f, "Write({offset})"),
            MetadataStep::Zero { offset, len } => write!(f, "Zero({offset}, {len})"),
            MetadataStep::Copy { from, to, len } => write!(f, "Copy({from} to {to}, {len})"),
            MetadataStep::Fill { offset, len } => write!(f, "Fill({offset}, {len})"),
            MetadataStep::Flush => f.write_str("Flush"),
        }
    }
}

fn superblock(superblock: &Superblock, layout: &MetadataLayout) -> MetadataStep {
    MetadataStep::Write { offset: layout.superblock, block: Box::new(superblock.encode(layout)) }
}

fn blank_log(layout: &MetadataLayout) -> impl Iterator<Item = MetadataStep> + use<> {
    let log = layout.log;
    let end = layout.log + layout.log_bytes();
    let block = Box::new(blank());
    (log..end)
        .step_by(BLOCK_BYTES as usize)
        .map(move |offset| MetadataStep::Write { offset, block: block.clone() })
}
