//! Applies the activity log to the bitmap, after a crash or before another node attaches the device.

use thiserror::Error;

use super::{MetadataStep, blank_log, superblock};
use crate::ondisk::activity_log::{EXTENT_BLOCKS, LogReplay};
use crate::ondisk::{BLOCK_BYTES, MetadataLayout, Superblock, SuperblockFlags};

const EXTENT_BITMAP_BYTES: u64 = EXTENT_BLOCKS / 8;

/// The steps of a recovery, and its results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecovery {
    /// The steps that make the device attachable, with a blank log. Empty if it already is.
    pub steps: Vec<MetadataStep>,
    /// The resulting superblock.
    pub clean: Superblock,
    /// The extents that are marked entirely out of sync.
    pub marked_extents: Vec<u32>,
    /// Logged extents that are beyond the end of the device.
    pub extents_beyond_end: Vec<u32>,
}

/// A primary's activity log is unreadable, so it is unknown which blocks differ from the peer's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("cannot read the activity log of a crashed primary, so the blocks that it wrote last are unknown")]
pub struct UnreadableLog;

/// Applies a log to the bitmap. Only a primary's log matters, because only a primary writes ahead of its peer.
pub fn recover(
    found: &Superblock,
    layout: &MetadataLayout,
    log: &LogReplay,
) -> Result<LogRecovery, UnreadableLog> {
    let was_primary = found.flags.has(SuperblockFlags::PRIMARY);
    if was_primary && found.needs_recovery() && log.has_no_valid_blocks() {
        return Err(UnreadableLog);
    }

    let clean = Superblock {
        flags: found.flags.with(SuperblockFlags::LOG_CLEAN, true),
        is_attached: false,
        ..*found
    };

    let mut recovery =
        LogRecovery { steps: Vec::new(), clean, marked_extents: Vec::new(), extents_beyond_end: Vec::new() };
    if !found.needs_recovery() && log.transactions + log.corrupt_blocks == 0 {
        return Ok(recovery);
    }

    let bitmap_bytes = layout.bitmap_bytes_of(found.size_sectors);
    for &extent in log.extents.iter().filter(|_| was_primary) {
        let begin = u64::from(extent) * EXTENT_BITMAP_BYTES;
        if begin < bitmap_bytes {
            recovery.marked_extents.push(extent);
            recovery
                .steps
                .push(MetadataStep::Fill { offset: layout.bitmap + begin, len: EXTENT_BITMAP_BYTES });
        } else {
            recovery.extents_beyond_end.push(extent);
        }
    }

    const { assert!(BLOCK_BYTES.is_multiple_of(EXTENT_BITMAP_BYTES)) };

    // Once the superblock records that the log was applied, a torn log is harmless.
    recovery.steps.extend([MetadataStep::Flush, superblock(&clean, layout), MetadataStep::Flush]);
    recovery.steps.extend(blank_log(layout));
    recovery.steps.push(MetadataStep::Flush);
    Ok(recovery)
}
