//! Conversions between bytes, sectors, blocks and extents.

use std::ops::Range;

use replicator_formats::wire::Extent;

/// Sectors per block. Each block has one bit in the bitmap.
pub const BLOCK_SECTORS: u64 = 8;
pub const SECTOR_BYTES: u64 = 512;
pub const BLOCK_BYTES: u64 = BLOCK_SECTORS * SECTOR_BYTES;

/// The sectors of an extent.
pub fn sectors(extent: Extent) -> Range<u64> {
    extent.sector().get()..extent.end().get()
}

/// The blocks that contain these sectors.
pub fn blocks(sectors: &Range<u64>) -> Range<u64> {
    sectors.start / BLOCK_SECTORS..sectors.end.div_ceil(BLOCK_SECTORS)
}

/// The blocks that these sectors cover completely. The last block of a device may be shorter.
pub fn whole_blocks(sectors: &Range<u64>, device_sectors: u64) -> Range<u64> {
    let end = if sectors.end == device_sectors {
        sectors.end.div_ceil(BLOCK_SECTORS)
    } else {
        sectors.end / BLOCK_SECTORS
    };

    let start = sectors.start.div_ceil(BLOCK_SECTORS);
    start..end.max(start)
}

pub fn extent(sectors: &Range<u64>) -> Option<Extent> {
    Extent::new(sectors.start, u32::try_from((sectors.end - sectors.start) * SECTOR_BYTES).ok()?)
}
