//! Creates and wipes metadata.

use super::{MetadataStep, blank_log, superblock};
use crate::ondisk::{BLOCK_BYTES, MetadataLayout, Superblock};

/// Creates metadata with an empty bitmap for a device of `sectors` sectors. If the size is not known yet, as with external
/// metadata, the node that attaches the disk initializes the rest of the bitmap.
pub fn create(new: &Superblock, layout: &MetadataLayout, sectors: u64) -> Vec<MetadataStep> {
    let mut steps = initial_steps(layout);
    steps.push(MetadataStep::Zero { offset: layout.bitmap, len: layout.bitmap_bytes_of(sectors) });
    steps.extend(finish(new, layout));
    steps
}

/// The steps before a new bitmap is written. Existing metadata is invalidated first, because its bitmap would otherwise be mixed
/// with the new one.
pub fn initial_steps(layout: &MetadataLayout) -> Vec<MetadataStep> {
    let mut steps = wipe(layout);
    steps.extend(blank_log(layout));
    steps
}

/// The steps after a new bitmap has been written.
pub fn finish(new: &Superblock, layout: &MetadataLayout) -> [MetadataStep; 3] {
    [MetadataStep::Flush, superblock(new, layout), MetadataStep::Flush]
}

/// Removes the metadata from a device.
pub fn wipe(layout: &MetadataLayout) -> Vec<MetadataStep> {
    vec![MetadataStep::Zero { offset: layout.superblock, len: BLOCK_BYTES }, MetadataStep::Flush]
}
