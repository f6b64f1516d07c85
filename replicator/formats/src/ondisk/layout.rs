//! The layout of the metadata on a device.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

/// The unit of on-disk sizes and offsets.
pub const SECTOR_BYTES: u64 = 512;
/// The amount of data that one bitmap bit covers, and the unit of all metadata I/O.
pub const BLOCK_BYTES: u64 = 4096;
/// Maximum device size.
pub const DEVICE_BYTES_MAX: u64 = 1 << 50;

/// The amount of data that one bitmap block covers.
const BITMAP_BLOCK_COVERS: u64 = BLOCK_BYTES * 8 * BLOCK_BYTES;
/// The size of one slot of indexed metadata.
const INDEXED_BYTES: u64 = 128 << 20;
/// Minimum size of a device with metadata.
const DEVICE_BYTES_MIN: u64 = 68 << 10;
/// The maximum size of flexible external metadata.
const FLEXIBLE_SECTORS_MAX: u64 = 1 << 31;
/// The minimum and default number of activity log blocks.
const LOG_BLOCKS_MIN: u32 = 8;
/// The maximum number of activity log blocks.
const LOG_BLOCKS_MAX: u32 = 8192;

/// The location of the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetadataLocation {
    /// At the end of the data device.
    Internal,
    /// On the whole of a dedicated device.
    Flexible,
    /// In a numbered 128 MiB slot of a dedicated device.
    Indexed(u32),
}

impl fmt::Display for MetadataLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MetadataLocation::Internal => f.write_str("internal"),
            MetadataLocation::Flexible => f.write_str("flex-external"),
            MetadataLocation::Indexed(index) => write!(f, "{index}"),
        }
    }
}

impl MetadataLocation {
    /// The bytes of a shared metadata disk that belong to this index; `None` if the disk is not shared.
    pub fn region(self) -> Option<std::ops::Range<u64>> {
        let MetadataLocation::Indexed(index) = self else { return None };
        let start = u64::from(index) * INDEXED_BYTES;
        Some(start..start + INDEXED_BYTES)
    }
}

impl FromStr for MetadataLocation {
    type Err = LayoutError;

    fn from_str(text: &str) -> Result<MetadataLocation, LayoutError> {
        match text {
            "internal" | "flex-internal" => Ok(MetadataLocation::Internal),
            "flex-external" => Ok(MetadataLocation::Flexible),
            _ => text.parse().map(MetadataLocation::Indexed).map_err(|_| LayoutError::Index(text.to_owned())),
        }
    }
}

/// How the activity log is striped over the underlying disks. Transactions rotate through the stripes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogStripes {
    count: u32,
    blocks: u32,
}

impl Default for LogStripes {
    fn default() -> LogStripes {
        LogStripes { count: 1, blocks: LOG_BLOCKS_MIN }
    }
}

impl LogStripes {
    /// `count` stripes, each with `blocks` blocks of 4 KiB.
    pub fn new(count: u32, blocks: u32) -> Result<LogStripes, LayoutError> {
        match count.checked_mul(blocks) {
            Some(all) if all < LOG_BLOCKS_MIN => Err(LayoutError::LogTooSmall),
            Some(all) if all <= LOG_BLOCKS_MAX => Ok(LogStripes { count, blocks }),
            _ => Err(LayoutError::LogTooLarge),
        }
    }

    /// The number of stripes.
    pub fn count(self) -> u32 {
        self.count
    }

    /// Blocks per stripe.
    pub fn blocks(self) -> u32 {
        self.blocks
    }

    /// The total number of blocks in the log.
    pub fn log_blocks(self) -> u32 {
        self.count * self.blocks
    }

    fn log_bytes(self) -> u64 {
        u64::from(self.log_blocks()) * BLOCK_BYTES
    }
}

/// Why a metadata layout is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LayoutError {
    /// The name of the location is unknown.
    #[error("invalid metadata location '{0}': expected 'internal', 'flex-external' or an index number")]
    Index(String),
    /// The device is too small.
    #[error("device is too small for metadata at this location: it has {bytes} bytes and needs {needed}")]
    TooSmall {
        /// The device's size.
        bytes: u64,
        /// The required size.
        needed: u64,
    },
    /// The device is larger than DRBD 8.4 supports.
    #[error("device is too large: it has {0} bytes, and v08 metadata supports at most {DEVICE_BYTES_MAX}")]
    TooLarge(u64),
    /// Less than 32 KiB of stripes.
    #[error("activity log stripes are too small: they must total at least 32 KiB")]
    LogTooSmall,
    /// More than 32 MiB of stripes.
    #[error("activity log stripes are too large: they must total at most 32 MiB")]
    LogTooLarge,
}

/// The byte offsets of the metadata's parts on the device that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataLayout {
    /// The location of the metadata.
    pub location: MetadataLocation,
    /// The stripes of the activity log.
    pub stripes: LogStripes,
    /// The superblock, which is one block long.
    pub superblock: u64,
    /// The activity log.
    pub log: u64,
    /// The bitmap.
    pub bitmap: u64,
    /// The space reserved for the bitmap, a multiple of the block size.
    pub bitmap_bytes: u64,
    /// The total size of the metadata, as recorded in the superblock.
    pub(crate) area_sectors: u32,
}

impl MetadataLayout {
    /// Computes the layout for a device of `device_bytes`.
    pub fn new(
        location: MetadataLocation,
        device_bytes: u64,
        stripes: LogStripes,
    ) -> Result<MetadataLayout, LayoutError> {
        if device_bytes > DEVICE_BYTES_MAX {
            return Err(LayoutError::TooLarge(device_bytes));
        }
        match location {
            MetadataLocation::Internal => MetadataLayout::internal(device_bytes, stripes),
            MetadataLocation::Flexible => {
                let area_sectors = (device_bytes / SECTOR_BYTES).min(FLEXIBLE_SECTORS_MAX);
                MetadataLayout::external(location, area_sectors, device_bytes, stripes)
            }
            MetadataLocation::Indexed(_) => {
                MetadataLayout::external(location, INDEXED_BYTES / SECTOR_BYTES, device_bytes, stripes)
            }
        }
    }

    fn internal(device_bytes: u64, stripes: LogStripes) -> Result<MetadataLayout, LayoutError> {
        let bitmap_bytes = device_bytes.div_ceil(BITMAP_BLOCK_COVERS) * BLOCK_BYTES;
        let all = BLOCK_BYTES + stripes.log_bytes() + bitmap_bytes;
        let needed = (all + BLOCK_BYTES).max(DEVICE_BYTES_MIN);
        if device_bytes < needed {
            return Err(LayoutError::TooSmall { bytes: device_bytes, needed });
        }

        let superblock = device_bytes / BLOCK_BYTES * BLOCK_BYTES - BLOCK_BYTES;
        let log = superblock - stripes.log_bytes();
        Ok(MetadataLayout {
            location: MetadataLocation::Internal,
            stripes,
            superblock,
            log,
            bitmap: log - bitmap_bytes,
            bitmap_bytes,
            area_sectors: u32::try_from(all / SECTOR_BYTES).unwrap_or(u32::MAX),
        })
    }

    /// An external layout of `area_sectors` from the start of `location`, clipped to the device.
    pub(crate) fn external(
        location: MetadataLocation,
        area_sectors: u64,
        device_bytes: u64,
        stripes: LogStripes,
    ) -> Result<MetadataLayout, LayoutError> {
        let begin = if let MetadataLocation::Indexed(index) = location {
            u64::from(index) * INDEXED_BYTES
        } else {
            0
        };

        let end = device_bytes.min(begin + area_sectors * SECTOR_BYTES);
        let bitmap = begin + BLOCK_BYTES + stripes.log_bytes();
        let needed = (bitmap + BLOCK_BYTES).max(DEVICE_BYTES_MIN);
        if end < needed {
            return Err(LayoutError::TooSmall { bytes: device_bytes, needed });
        }

        Ok(MetadataLayout {
            location,
            stripes,
            superblock: begin,
            log: begin + BLOCK_BYTES,
            bitmap,
            bitmap_bytes: (end - bitmap) / BLOCK_BYTES * BLOCK_BYTES,
            area_sectors: u32::try_from(area_sectors).unwrap_or(u32::MAX),
        })
    }

    /// The maximum size of the replicated data.
    pub fn data_sectors_max(&self) -> u64 {
        let covered = (self.bitmap_bytes * 8 * BLOCK_BYTES).min(DEVICE_BYTES_MAX) / SECTOR_BYTES;
        if self.location == MetadataLocation::Internal { self.bitmap / SECTOR_BYTES } else { covered }
    }

    /// The offset of an activity log transaction's block.
    pub fn log_block(&self, transaction: u32) -> u64 {
        let LogStripes { count, blocks } = self.stripes;
        let ring_index = transaction % self.stripes.log_blocks();
        self.log + u64::from(ring_index % count * blocks + ring_index / count) * BLOCK_BYTES
    }

    /// The size of the activity log.
    pub fn log_bytes(&self) -> u64 {
        self.stripes.log_bytes()
    }

    /// The size of the bitmap for a device of `sectors` sectors, rounded up to blocks and limited to the reserved space.
    pub fn bitmap_bytes_of(&self, sectors: u64) -> u64 {
        sectors
            .saturating_mul(SECTOR_BYTES)
            .div_ceil(BITMAP_BLOCK_COVERS)
            .saturating_mul(BLOCK_BYTES)
            .min(self.bitmap_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout_offsets(location: MetadataLocation, bytes: u64) -> (u64, u64, u64, u32) {
        let l = MetadataLayout::new(location, bytes, LogStripes::default()).unwrap();
        (l.superblock, l.log, l.bitmap, l.area_sectors)
    }

    #[test]
    fn internal_metadata_ends_at_last_whole_block() {
        let mib = 1 << 20;
        assert_eq!(layout_offsets(MetadataLocation::Internal, 64 * mib), (67104768, 67072000, 67067904, 80));
        assert_eq!(
            layout_offsets(MetadataLocation::Internal, 4 * mib + 3584),
            (4190208, 4157440, 4153344, 80)
        );
        assert_eq!(
            layout_offsets(MetadataLocation::Internal, 128 * mib),
            (134213632, 134180864, 134176768, 80)
        );
        assert_eq!(
            layout_offsets(MetadataLocation::Internal, 128 * mib + 512),
            (134213632, 134180864, 134172672, 88)
        );
        assert_eq!(
            layout_offsets(MetadataLocation::Internal, 1 << 40),
            (1099511623680, 1099511590912, 1099478036480, 65608)
        );
        assert_eq!(layout_offsets(MetadataLocation::Internal, 69632), (65536, 32768, 28672, 80));

        let small = MetadataLayout::new(MetadataLocation::Internal, 69120, LogStripes::default());
        assert_eq!(small, Err(LayoutError::TooSmall { bytes: 69120, needed: 69632 }));
        assert!(
            MetadataLayout::new(MetadataLocation::Internal, DEVICE_BYTES_MAX + 512, LogStripes::default())
                .is_err()
        );
    }

    #[test]
    fn external_metadata_starts_with_superblock() {
        assert_eq!(layout_offsets(MetadataLocation::Flexible, 1 << 20), (0, 4096, 36864, 2048));
        assert_eq!(layout_offsets(MetadataLocation::Flexible, 3 << 40), (0, 4096, 36864, 1 << 31));
        assert_eq!(
            layout_offsets(MetadataLocation::Indexed(1), 400 << 20),
            (134217728, 134221824, 134254592, 262144)
        );
        assert!(
            MetadataLayout::new(MetadataLocation::Indexed(1), (128 << 20) + 512, LogStripes::default())
                .is_err()
        );

        let whole =
            MetadataLayout::new(MetadataLocation::Indexed(0), 128 << 20, LogStripes::default()).unwrap();
        assert_eq!(whole.data_sectors_max(), ((128 << 20) - 36864) * 64);
    }

    #[test]
    fn log_stripes_are_validated_and_used_round_robin() {
        for (count, blocks, is_valid) in [
            (1, 8, true),
            (1, 7, false),
            (0, 8, false),
            (1, 8192, true),
            (1, 8193, false),
            (1 << 16, 1 << 16, false),
        ] {
            assert_eq!(LogStripes::new(count, blocks).is_ok(), is_valid, "{count} {blocks}");
        }

        let layout =
            MetadataLayout::new(MetadataLocation::Internal, 1 << 30, LogStripes::new(4, 16).unwrap())
                .unwrap();
        let block = |n| (layout.log_block(n) - layout.log) / BLOCK_BYTES;

        assert_eq!([0, 1, 2, 3, 4, 63, 64].map(block), [0, 16, 32, 48, 1, 63, 0]);
    }

    #[test]
    fn metadata_location_round_trips_through_text() {
        for (text, location) in [
            ("internal", MetadataLocation::Internal),
            ("flex-external", MetadataLocation::Flexible),
            ("7", MetadataLocation::Indexed(7)),
        ] {
            assert_eq!((text.parse(), location.to_string().as_str()), (Ok(location), text));
        }
        assert_eq!("flexible".parse::<MetadataLocation>(), Err(LayoutError::Index("flexible".into())));
    }
}
