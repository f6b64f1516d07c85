//! Metadata changes, as ordered steps.
//!
//! A change may be interrupted at any point, because the new state is on stable storage before the old one becomes invalid. The
//! caller executes the steps sequentially. It does not matter which of them reach stable storage before the next [`Step::Flush`]
//! completes.

mod create;
mod recover;
mod relocate;

pub use create::{begin, create, finish, wipe};
pub use recover::{LostLog, Recovery, recover};
pub use relocate::{NoRoom, relocate};

use crate::BLOCK_BYTES;
use crate::log::blank;
use crate::superblock::Block;
use crate::{Layout, Superblock};

/// Maximum size of one copy step.
const COPY_BYTES_MAX: u64 = 1 << 20;

/// One step of a change. Offsets refer to the device that holds the metadata.
#[derive(Clone, PartialEq, Eq)]
pub enum Step {
    /// Write the block.
    Write {
        /// The destination.
        offset: u64,
        /// The contents.
        block: Box<Block>,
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

impl std::fmt::Debug for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Step::Write { offset, .. } => write!(f, "Write({offset})"),
            Step::Zero { offset, len } => write!(f, "Zero({offset}, {len})"),
            Step::Copy { from, to, len } => write!(f, "Copy({from} to {to}, {len})"),
            Step::Fill { offset, len } => write!(f, "Fill({offset}, {len})"),
            Step::Flush => f.write_str("Flush"),
        }
    }
}

fn superblock(superblock: &Superblock, layout: &Layout) -> Step {
    Step::Write { offset: layout.superblock, block: Box::new(superblock.encode(layout)) }
}

fn blank_log(layout: &Layout) -> impl Iterator<Item = Step> + use<> {
    let (log, end) = (layout.log, layout.log + layout.log_bytes());
    let block = Box::new(blank());
    (log..end).step_by(BLOCK_BYTES as usize).map(move |offset| Step::Write { offset, block: block.clone() })
}
