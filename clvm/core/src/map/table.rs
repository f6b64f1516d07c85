//! The mapping table of a volume.

use std::sync::Arc;

use block::{BlockDevice, Features, Geometry};
use thiserror::Error;

use crate::map::flush_tracker::FlushTracker;

/// The maximum number of segments in a table.
pub const SEGMENTS_MAX: usize = 1 << 16;
/// The maximum number of stripes in a segment.
pub const STRIPES_MAX: usize = 128;

/// A position on a device.
#[derive(Clone, Debug)]
pub struct DeviceOffset {
    /// The device.
    pub device: Arc<dyn BlockDevice>,
    /// The byte offset on the device.
    pub offset: u64,
}

/// How a segment is mapped.
#[derive(Clone, Debug)]
pub enum SegmentTarget {
    /// Contiguously on one device.
    Linear(DeviceOffset),
    /// Striped over several devices.
    Striped {
        /// The stripe size.
        chunk_bytes: u64,
        /// The start of each stripe, in order.
        stripes: Vec<DeviceOffset>,
    },
    /// Reads and writes fail.
    Error,
    /// Reads return zeroes, and writes are discarded.
    Zero,
}

/// A segment: a range of a volume with one mapping.
#[derive(Clone, Debug)]
pub struct TableSegment {
    /// The length.
    pub bytes: u64,
    /// The mapping.
    pub kind: SegmentTarget,
}

/// Why a table is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TableError {
    /// There are more than [`SEGMENTS_MAX`] segments or [`STRIPES_MAX`] stripes, or the size overflows.
    #[error("the mapping table exceeds the limits of a volume")]
    TooLarge,
    /// A segment extends beyond the end of its device.
    #[error("a segment needs {needed} bytes of a device that has only {device_bytes} bytes")]
    Short {
        /// The end of the segment on the device.
        needed: u64,
        /// The device's size.
        device_bytes: u64,
    },
    /// A segment is empty, has no stripes, or is not a whole number of chunks or blocks.
    #[error(
        "the segment of {bytes} bytes at offset {start} is not aligned to its stripe size or to its devices' block size"
    )]
    Misaligned {
        /// The segment's offset.
        start: u64,
        /// The segment's length.
        bytes: u64,
    },
}

/// A segment's mapping, with devices identified by their index in the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum IndexedTarget {
    Linear { target_index: usize, offset: u64 },
    Striped { chunk: u64, stripes: Box<[(usize, u64)]> },
    Error,
    Zero,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexedSegment {
    pub start: u64,
    pub bytes: u64,
    pub target: IndexedTarget,
}

/// A device of a table.
#[derive(Clone, Debug)]
pub(crate) struct TargetDevice {
    pub device: Arc<dyn BlockDevice>,
    /// Tracks the device's unflushed writes.
    pub flush_tracker: Arc<FlushTracker>,
}

/// A volume's mapping table. Its segments follow each other without gaps.
#[derive(Clone, Debug)]
pub struct MappingTable {
    pub(crate) segments: Vec<IndexedSegment>,
    pub(crate) targets: Vec<TargetDevice>,
    pub(crate) geometry: Geometry,
    pub(crate) read_only: bool,
}

/// Returns the current or pending size of a device.
pub type DeviceSizeFn<'a> = dyn Fn(&Arc<dyn BlockDevice>) -> u64 + 'a;

/// Whether two references point to the same device.
pub fn is_same(one: &Arc<dyn BlockDevice>, other: &Arc<dyn BlockDevice>) -> bool {
    std::ptr::addr_eq(Arc::as_ptr(one), Arc::as_ptr(other))
}

impl MappingTable {
    /// Creates a table of `segments`, in order. `read_only` refuses writes even if the underlying devices are writable.
    ///
    /// # Errors
    /// A segment does not fit its devices.
    pub fn new(segments: &[TableSegment], read_only: bool) -> Result<MappingTable, TableError> {
        MappingTable::with_sizes(segments, read_only, &|device| device.geometry().size_bytes)
    }

    /// Creates a table for devices whose sizes are about to change.
    ///
    /// # Errors
    /// As in [`MappingTable::new`].
    pub fn with_sizes(
        segments: &[TableSegment],
        read_only: bool,
        sizes: &DeviceSizeFn<'_>,
    ) -> Result<MappingTable, TableError> {
        if segments.len() > SEGMENTS_MAX {
            return Err(TableError::TooLarge);
        }

        let mut table =
            MappingTable { segments: Vec::new(), targets: Vec::new(), geometry: EMPTY_GEOMETRY, read_only };
        let mut start = 0u64;

        for segment in segments {
            let target = table.index_target(start, segment, sizes)?;
            table.segments.push(IndexedSegment { start, bytes: segment.bytes, target });
            start = start.checked_add(segment.bytes).ok_or(TableError::TooLarge)?;
        }

        table.geometry = table.geometry_of(start);
        let block = u64::from(table.geometry.logical_block_bytes);
        match table
            .segments
            .iter()
            .find(|segment| !segment.bytes.is_multiple_of(block) || !segment.is_block_aligned(block))
        {
            Some(segment) => Err(TableError::Misaligned { start: segment.start, bytes: segment.bytes }),
            None => Ok(table),
        }
    }

    fn index_target(
        &mut self,
        start: u64,
        segment: &TableSegment,
        sizes: &DeviceSizeFn<'_>,
    ) -> Result<IndexedTarget, TableError> {
        let misaligned = TableError::Misaligned { start, bytes: segment.bytes };
        if segment.bytes == 0 {
            return Err(misaligned);
        }

        Ok(match &segment.kind {
            SegmentTarget::Error => IndexedTarget::Error,
            SegmentTarget::Zero => IndexedTarget::Zero,
            SegmentTarget::Linear(at) => IndexedTarget::Linear {
                target_index: self.target_index(at, segment.bytes, sizes)?,
                offset: at.offset,
            },
            SegmentTarget::Striped { chunk_bytes, stripes } => {
                if stripes.len() > STRIPES_MAX {
                    return Err(TableError::TooLarge);
                }

                let full_stripe_bytes =
                    chunk_bytes.checked_mul(stripes.len() as u64).ok_or(TableError::TooLarge)?;
                if full_stripe_bytes == 0 || !segment.bytes.is_multiple_of(full_stripe_bytes) {
                    return Err(misaligned);
                }

                let stripe_bytes = segment.bytes / stripes.len() as u64;
                let placed =
                    stripes.iter().map(|at| Ok((self.target_index(at, stripe_bytes, sizes)?, at.offset)));
                IndexedTarget::Striped { chunk: *chunk_bytes, stripes: placed.collect::<Result<_, _>>()? }
            }
        })
    }

    /// Returns the index of the device in `at`. Also checks that `bytes` bytes, starting at `at.offset`, fit on the device.
    fn target_index(
        &mut self,
        at: &DeviceOffset,
        bytes: u64,
        sizes: &DeviceSizeFn<'_>,
    ) -> Result<usize, TableError> {
        let needed = at.offset.checked_add(bytes).ok_or(TableError::TooLarge)?;
        let size = sizes(&at.device);
        if needed > size {
            return Err(TableError::Short { needed, device_bytes: size });
        }
        if let Some(index) = self.targets.iter().position(|target| is_same(&target.device, &at.device)) {
            return Ok(index);
        }

        self.targets.push(TargetDevice { device: Arc::clone(&at.device), flush_tracker: Arc::default() });
        Ok(self.targets.len() - 1)
    }

    fn geometry_of(&self, size_bytes: u64) -> Geometry {
        let all = || self.targets.iter().map(|target| target.device.geometry());
        let logical = all().map(|g| g.logical_block_bytes).max().unwrap_or(BLOCK_BYTES);
        Geometry {
            size_bytes,
            logical_block_bytes: logical,
            physical_block_bytes: all().map(|g| g.physical_block_bytes).max().unwrap_or(logical).max(logical),
            optimal_io_bytes: all().map(|g| g.optimal_io_bytes).max().unwrap_or(0),
            discard_granularity_bytes: all().map(|g| g.discard_granularity_bytes).max().unwrap_or(0),
        }
    }

    /// Returns the features that the underlying devices currently support.
    pub(crate) fn features(&self) -> Features {
        let all: Vec<Features> = self.targets.iter().map(|target| target.device.features()).collect();
        let any = |has: fn(&Features) -> bool| all.iter().any(has);
        Features {
            read_only: self.read_only || any(|f| f.read_only),
            discard: any(|f| f.discard),
            discard_zeroes: !any(|f| !f.discard_zeroes),
            zero_holes: !any(|f| !f.unmapped_reads_zeroes()),
            volatile_cache: any(|f| f.volatile_cache),
            maps: any(|f| f.maps),
            rotational: any(|f| f.rotational),
        }
    }

    /// The device that has all of the volume at the same offsets, if there is one.
    pub(crate) fn sole_device(&self) -> Option<&Arc<dyn BlockDevice>> {
        match self.segments[..] {
            [IndexedSegment { target: IndexedTarget::Linear { target_index, offset: 0 }, .. }] => {
                Some(&self.targets[target_index].device)
            }
            _ => None,
        }
    }

    /// Whether both tables map all requests identically.
    pub fn is_same(&self, other: &MappingTable) -> bool {
        let devices = |table: &MappingTable| table.targets.len();
        let mut pairs = self.targets.iter().zip(&other.targets);
        self.segments == other.segments
            && (self.read_only, self.geometry, devices(self))
                == (other.read_only, other.geometry, devices(other))
            && pairs.all(|(one, other)| is_same(&one.device, &other.device))
    }

    /// Returns the volume's size.
    pub fn size_bytes(&self) -> u64 {
        self.geometry.size_bytes
    }

    /// Returns the underlying devices.
    pub fn devices(&self) -> impl Iterator<Item = &Arc<dyn BlockDevice>> {
        self.targets.iter().map(|target| &target.device)
    }
}

const BLOCK_BYTES: u32 = 512;
const EMPTY_GEOMETRY: Geometry = Geometry {
    size_bytes: 0,
    logical_block_bytes: BLOCK_BYTES,
    physical_block_bytes: BLOCK_BYTES,
    optimal_io_bytes: 0,
    discard_granularity_bytes: 0,
};

impl IndexedSegment {
    fn is_block_aligned(&self, block: u64) -> bool {
        match &self.target {
            IndexedTarget::Linear { offset, .. } => offset.is_multiple_of(block),
            IndexedTarget::Striped { chunk, stripes } => {
                chunk.is_multiple_of(block) && stripes.iter().all(|(_, offset)| offset.is_multiple_of(block))
            }
            IndexedTarget::Error | IndexedTarget::Zero => true,
        }
    }
}
