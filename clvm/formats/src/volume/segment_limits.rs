//! The limits, default sizes and type names of segments.

use crate::metadata::VolumeGroup;

/// The maximum number of stripes of an LV.
pub const STRIPES_MAX: usize = 128;

/// The maximum number of images of a raid1.
pub const IMAGES_MAX: usize = 10;

/// The minimum stripe size, in sectors.
pub(crate) const STRIPE_SIZE_MIN: u32 = 8;

/// The default region size of a raid's write-intent bitmap, in sectors.
pub(crate) const REGION_SIZE: u32 = 4096;

/// The maximum number of regions in the bitmap.
const REGIONS_MAX: u64 = 1 << 21;

/// The segment type without storage whose reads return zeroes.
pub const ZERO_SEGMENT_TYPE: &str = "zero";

/// The segment type without storage whose reads fail.
pub const ERROR_SEGMENT_TYPE: &str = "error";

/// Adjusts a region size so that it does not exceed the LV, and the bitmap has a bit for every region.
pub(crate) fn region_size_for(group: &VolumeGroup, extents: u32, requested: u32) -> u32 {
    let sectors = u64::from(extents) * u64::from(group.extent_size);
    let mut region = u64::from(requested.max(1));
    if region > sectors {
        region = 1 << sectors.max(1).ilog2();
    }

    while region < sectors / REGIONS_MAX {
        region *= 2;
    }

    u32::try_from(region).unwrap_or(1 << 31)
}

/// Returns the number of extents that an image's superblock and bitmap need.
pub(crate) fn metadata_extents(group: &VolumeGroup, extents: u32, region_size: u32) -> u32 {
    let regions = u64::from(extents) * u64::from(group.extent_size) / u64::from(region_size.max(1));
    let sectors = (2 * 4096 + regions.div_ceil(8)).div_ceil(512);
    u32::try_from(sectors.div_ceil(group.extent_size.into())).unwrap_or(u32::MAX)
}
