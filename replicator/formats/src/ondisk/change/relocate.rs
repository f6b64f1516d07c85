//! Moves internal metadata to the new end of a device that has grown.

use thiserror::Error;

use super::{COPY_BYTES_MAX, MetadataStep, blank_log, superblock};
use crate::ondisk::{
    BLOCK_BYTES, LayoutError, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags,
};

/// Why metadata cannot be moved to the new end.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RelocateError {
    /// The data would be truncated.
    #[error(
        "cannot move the metadata: a device of {device_bytes} bytes holds only {max_sectors} data sectors in addition to its metadata, but \
         the data needs {sectors}"
    )]
    Data {
        /// The new size.
        device_bytes: u64,
        /// The number of data sectors that would fit.
        max_sectors: u64,
        /// The current number of data sectors.
        sectors: u64,
    },
    /// The move would discard the record of the writes that a crash has interrupted.
    #[error("cannot move the metadata: its activity log has not been applied")]
    LogNotApplied,
    /// The device is too small or too large for metadata.
    #[error(transparent)]
    Layout(#[from] LayoutError),
}

/// Moves internal metadata to the end of a device that now has `device_bytes`. The activity log must have been applied. Returns
/// the new layout and the steps.
///
/// If the old and new locations overlap, there is a moment when neither has the whole bitmap. The move therefore starts with a
/// superblock write that marks all blocks as out of sync. A crash then causes a full resync, but loses no data.
pub fn relocate(
    found: &Superblock,
    old: &MetadataLayout,
    device_bytes: u64,
) -> Result<(MetadataLayout, Vec<MetadataStep>), RelocateError> {
    let new = grown_layout(found, old, device_bytes)?;
    if new == *old {
        return Ok((new, Vec::new()));
    }
    if found.needs_recovery() {
        return Err(RelocateError::LogNotApplied);
    }

    Ok((new, move_steps(found, old, &new, blank_log(&new))))
}

/// Like [`relocate`], for a device that is in use. `log` has the contents of the activity log, which moves too.
pub(crate) fn relocate_with_log(
    found: &Superblock,
    old: &MetadataLayout,
    log: &[u8],
    device_bytes: u64,
) -> Result<(MetadataLayout, Vec<MetadataStep>), RelocateError> {
    let new = grown_layout(found, old, device_bytes)?;
    if new == *old {
        return Ok((new, Vec::new()));
    }

    let blocks = (new.log..).step_by(BLOCK_BYTES as usize).zip(log.as_chunks().0);
    let log = blocks.map(|(offset, block)| MetadataStep::Write { offset, block: Box::new(*block) });
    Ok((new, move_steps(found, old, &new, log)))
}

fn grown_layout(
    found: &Superblock,
    old: &MetadataLayout,
    device_bytes: u64,
) -> Result<MetadataLayout, RelocateError> {
    let new = MetadataLayout::new(MetadataLocation::Internal, device_bytes, old.stripes)?;
    let max_sectors = new.data_sectors_max();
    if new.superblock < old.superblock || max_sectors < found.size_sectors {
        return Err(RelocateError::Data { device_bytes, max_sectors, sectors: found.size_sectors });
    }

    Ok(new)
}

/// `log` writes the new activity log.
fn move_steps(
    found: &Superblock,
    old: &MetadataLayout,
    new: &MetadataLayout,
    mut log: impl Iterator<Item = MetadataStep>,
) -> Vec<MetadataStep> {
    let mut steps = Vec::new();
    let is_disjoint = new.bitmap > old.superblock;
    if !is_disjoint {
        let full_sync = Superblock { flags: found.flags.with(SuperblockFlags::FULL_SYNC, true), ..*found };
        steps.extend([superblock(&full_sync, old), MetadataStep::Flush]);

        let covers_old = |step: &MetadataStep| matches!(step, MetadataStep::Write { offset, .. } if *offset == old.superblock);
        let (last, first): (Vec<MetadataStep>, Vec<MetadataStep>) = log.by_ref().partition(covers_old);
        steps.extend(first);
        steps.extend([MetadataStep::Flush, superblock(&full_sync, new), MetadataStep::Flush]);
        steps.extend(last);
    }

    let len = old.bitmap_bytes.min(new.bitmap_bytes);
    steps.extend(copy(old.bitmap, new.bitmap, len));
    steps.push(MetadataStep::Zero { offset: new.bitmap + len, len: new.bitmap_bytes - len });

    if is_disjoint {
        steps.extend(log);
    }

    steps.extend([MetadataStep::Flush, superblock(found, new), MetadataStep::Flush]);
    if is_disjoint {
        steps.extend([MetadataStep::Zero { offset: old.superblock, len: BLOCK_BYTES }, MetadataStep::Flush]);
    }

    steps
}

/// Copies in an order that never overwrites a part before it has been read.
fn copy(from: u64, to: u64, len: u64) -> Vec<MetadataStep> {
    let part =
        |at: u64| MetadataStep::Copy { from: from + at, to: to + at, len: COPY_BYTES_MAX.min(len - at) };
    let mut parts: Vec<MetadataStep> = (0..len).step_by(COPY_BYTES_MAX as usize).map(part).collect();

    if to > from {
        parts.reverse();
    }
    parts
}
