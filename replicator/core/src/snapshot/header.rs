//! A store's header and layout.

use base::stored::{DecodeError, Stored, from_bytes, to_bytes};
use block::Geometry;
use serde::{Deserialize, Serialize};

use crate::snapshot::chunk_map::{MAP_PAGE_BYTES, PAGE_CHUNKS};

/// Maximum size of the header.
pub const HEADER_BYTES: u64 = 16 << 10;
/// The unit of copying on disks of ordinary size. Copying a few extra blocks costs less than another flush.
const CHUNK_BYTES: u64 = 64 << 10;
/// Maximum number of chunks, which gives a map of 64 MiB. Larger disks get larger chunks.
const CHUNKS_MAX: u64 = 1 << 28;
/// Maximum disk size, the same as for DRBD devices.
const DEVICE_BYTES_MAX: u64 = 1 << 50;

/// Describes the origin of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotOrigin {
    /// The snapshot's number on the node.
    pub id: u32,
    /// The resource's name.
    pub resource: String,
    /// The volume's number in the resource.
    pub volume: u16,
    /// The volume's minor number on the node.
    pub minor: u32,
    /// The disk's path.
    pub disk: String,
    /// The device UUID in the disk's metadata.
    pub device_uuid: u64,
    /// The snapshot ID. The disk's metadata retains this ID until data is overwritten without a copy.
    pub snapshot_uuid: u64,
    /// The data generation.
    pub generation: u64,
    /// When the snapshot was taken, in Unix time.
    pub taken_at: u64,
    /// The amount of data that was written only on this node, in bytes.
    #[serde(rename = "own_bytes")]
    pub diverged_bytes: u64,
}

/// A store's header. It is written only once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreHeader {
    /// The origin of the snapshot.
    #[serde(rename = "about")]
    pub origin: SnapshotOrigin,
    /// How much of the disk the snapshot covers.
    pub size_bytes: u64,
    /// The disk's logical block size.
    pub block_bytes: u32,
    /// The unit of copying.
    pub chunk_bytes: u64,
}

impl Stored for StoreHeader {
    const VERSION: u32 = 1;
}

/// Why a store cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreHeaderError {
    /// The header is corrupt.
    #[error("{0}")]
    Corrupt(DecodeError),
    /// The header contains an invalid size.
    #[error("invalid snapshot header: {field} is {found}, expected {expected}")]
    Size {
        /// The field's name.
        field: &'static str,
        /// Its value.
        found: u64,
        /// The valid values.
        expected: String,
    },
    /// The header is too large for its reserved space.
    #[error(
        "the disk's path is too long: the snapshot header would need {0} bytes, but the limit is {HEADER_BYTES}"
    )]
    TooLong(usize),
}

/// The byte offsets of a store's parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLayout {
    /// A block that becomes non-zero once the disk has been written to without copying.
    pub invalidation_marker: u64,
    /// A block that starts with the number of the newer snapshot on which this one depends.
    pub newer: u64,
    /// The first page of the map.
    pub map: u64,
    /// The number of map pages.
    pub map_pages: u32,
    /// The first chunk.
    pub data: u64,
    /// The total size of the store.
    pub bytes: u64,
}

impl StoreHeader {
    /// The header of a new store for a disk of `size_bytes`.
    pub fn new(origin: SnapshotOrigin, size_bytes: u64, block_bytes: u32) -> StoreHeader {
        let mut chunk_bytes = CHUNK_BYTES;
        while size_bytes.div_ceil(chunk_bytes) > CHUNKS_MAX {
            chunk_bytes *= 2;
        }

        StoreHeader { origin, size_bytes, block_bytes, chunk_bytes }
    }

    /// Encodes the header, padded to [`HEADER_BYTES`].
    pub fn encode(&self) -> Result<Vec<u8>, StoreHeaderError> {
        let mut bytes = to_bytes(self).map_err(|e| {
            StoreHeaderError::Corrupt(DecodeError::Content(format!("cannot encode the snapshot header: {e}")))
        })?;
        if bytes.len() > HEADER_BYTES as usize {
            return Err(StoreHeaderError::TooLong(bytes.len()));
        }

        bytes.resize(HEADER_BYTES as usize, 0);
        Ok(bytes)
    }

    /// Reads what [`StoreHeader::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<StoreHeader, StoreHeaderError> {
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let header: StoreHeader = from_bytes(&bytes[..end]).map_err(StoreHeaderError::Corrupt)?;
        let invalid = |field, found, expected: &str| {
            Err(StoreHeaderError::Size { field, found, expected: expected.to_owned() })
        };

        if !(512..=4096).contains(&header.block_bytes) || !header.block_bytes.is_power_of_two() {
            return invalid("block_bytes", header.block_bytes.into(), "a power of two from 512 to 4096");
        }

        if header.size_bytes > DEVICE_BYTES_MAX
            || !header.size_bytes.is_multiple_of(header.block_bytes.into())
        {
            return invalid("size_bytes", header.size_bytes, "a multiple of the block size, at most 1 PiB");
        }

        let fits = (MAP_PAGE_BYTES..=DEVICE_BYTES_MAX / CHUNKS_MAX).contains(&header.chunk_bytes);
        if !fits || !header.chunk_bytes.is_power_of_two() || header.chunks() > CHUNKS_MAX {
            return invalid(
                "chunk_bytes",
                header.chunk_bytes,
                "a power of two, at least 4096, that suits the disk's size",
            );
        }

        Ok(header)
    }

    /// The geometry of the snapshot's device.
    pub fn geometry(&self) -> Geometry {
        Geometry {
            size_bytes: self.size_bytes,
            logical_block_bytes: self.block_bytes,
            physical_block_bytes: self.block_bytes.max(4096),
            optimal_io_bytes: 0,
            discard_granularity_bytes: 0,
        }
    }

    /// The number of chunks in the disk.
    pub fn chunks(&self) -> u64 {
        self.size_bytes.div_ceil(self.chunk_bytes)
    }

    /// The store's layout.
    pub fn layout(&self) -> StoreLayout {
        let newer = HEADER_BYTES + MAP_PAGE_BYTES;
        let map = newer + MAP_PAGE_BYTES;

        // There are 2^28 chunks at most.
        let map_pages = self.chunks().div_ceil(PAGE_CHUNKS) as u32;
        let data = (map + u64::from(map_pages) * MAP_PAGE_BYTES).next_multiple_of(CHUNK_BYTES);
        StoreLayout {
            invalidation_marker: HEADER_BYTES,
            newer,
            map,
            map_pages,
            data,
            bytes: data + self.chunks() * self.chunk_bytes,
        }
    }
}
