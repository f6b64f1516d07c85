//! A store on the disk that it protects, and the label that leads to it.
//!
//! The store is inside the replicated address space, so DRBD's metadata stays where it is. Each node has its own contents there:
//! through the device, the extents read as zeroes and refuse data.
use std::ops::Range;

use block::Buf;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::format::{BLOCK_BYTES, seal, store_bytes, unseal};

/// The two copies of a pool disk's label.
pub const LABEL_OFFSETS: [u64; 2] = [(12 << 20) - BLOCK_BYTES, (20 << 20) - BLOCK_BYTES];
/// The unit in which a label lists the pool's areas.
pub const LABEL_UNIT_BYTES: u64 = 64 << 10;
const LABEL_MAGIC: &[u8] = b"PLINTH LABEL 1 ";
const LABEL_BYTES: usize = BLOCK_BYTES as usize - 4;
const ZONE_ALIGNMENT: u64 = 1 << 20;

/// Encodes the label at `offset`. Returns `None` if it is too large.
pub fn encode_label(offset: u64, label: &impl Serialize) -> Option<Buf> {
    let contents = [LABEL_MAGIC, &serde_json::to_vec(label).ok()?].concat();

    (contents.len() <= LABEL_BYTES).then(|| seal(offset, &contents))
}

/// Decodes the fields of the label at `offset` that `T` has.
pub fn decode_label<T: DeserializeOwned>(offset: u64, block: &[u8]) -> Option<T> {
    let contents: [u8; LABEL_BYTES] = unseal(offset, block)?;

    serde_json::from_slice(contents.strip_prefix(LABEL_MAGIC)?.split(|byte| *byte == 0).next()?).ok()
}

/// The generations in a pool's label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct LabelGenerations {
    /// Increases with each write of the labels.
    pub generation: u64,
    /// The last generation that both disks of the pair are known to have had.
    pub paired_generation: u64,
}

/// Where a disk keeps its own checksums.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// A random number that the store's header repeats.
    pub id: u64,
    /// The size of the disk when the store was created.
    pub base_bytes: u64,
    /// The store for that part of the disk, in ascending order.
    pub extents: Vec<Range<u64>>,
}

impl Placement {
    /// The maximum length of `extents`.
    pub const EXTENTS_MAX: usize = 32;
    /// The maximum size of a disk.
    pub const DISK_BYTES_MAX: u64 = 1 << 50;

    /// The placement in the label at `offset`, if that is intact.
    pub fn of_label(offset: u64, block: &[u8]) -> Option<Placement> {
        #[derive(Deserialize)]
        struct Label {
            checksums: Placement,
        }

        decode_label::<Label>(offset, block).map(|label| label.checksums).filter(Placement::is_valid)
    }

    /// Where the halves of the pool's write log are on this disk, if the label at `offset` is intact and belongs to this store.
    pub fn write_log(&self, offset: u64, block: &[u8]) -> Option<Vec<Range<u64>>> {
        #[derive(Deserialize)]
        struct Label {
            checksums: Placement,
            areas: Areas,
        }

        #[derive(Deserialize)]
        struct Areas {
            #[serde(default)]
            log: Vec<[u64; 3]>,
        }

        let label = decode_label::<Label>(offset, block).filter(|label| label.checksums == *self)?;
        let bytes = |units: u64| units.saturating_mul(LABEL_UNIT_BYTES);

        // The log's halves are used independently.
        let size = label
            .areas
            .log
            .iter()
            .map(|[_, start, end]| end.saturating_sub(*start))
            .fold(0, u64::saturating_add);
        let halves = |[position, start, end]: [u64; 3]| {
            let middle = bytes(start)
                .saturating_add((bytes(size) / 2).saturating_sub(bytes(position)))
                .min(bytes(end));
            [bytes(start)..middle, middle..bytes(end)]
        };

        Some(label.areas.log.into_iter().flat_map(halves).filter(|range| !range.is_empty()).collect())
    }

    /// Whether a placement from a disk or a peer is usable.
    pub fn is_valid(&self) -> bool {
        let bounds = self.extents.iter().flat_map(|extent| [extent.start, extent.end]);
        let bounds = Vec::from_iter(
            [LABEL_OFFSETS[1] + BLOCK_BYTES]
                .into_iter()
                .chain(bounds)
                .chain([self.base_bytes, Self::DISK_BYTES_MAX]),
        );

        self.extents.len() <= Self::EXTENTS_MAX
            && bounds.is_sorted()
            && bounds.iter().all(|bound| bound.is_multiple_of(BLOCK_BYTES))
            && self.extents.iter().map(|extent| extent.end - extent.start).sum::<u64>()
                >= store_bytes(self.base_bytes)
    }

    /// The extents for space that a disk gains: one at each doubling of its size. Both nodes can thus grow without agreeing on anything.
    pub fn growth_extents(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        let starts = std::iter::successors(Some(self.base_bytes), |start| Some(2 * start))
            .take_while(|start| (1..Self::DISK_BYTES_MAX).contains(start));

        starts.map(|start| {
            start..start + (store_bytes(2 * start) - store_bytes(start) + 1).next_multiple_of(ZONE_ALIGNMENT)
        })
    }

    pub(crate) fn all_extents(&self) -> impl Iterator<Item = Range<u64>> {
        self.extents.iter().cloned().chain(self.growth_extents())
    }

    /// How much of a disk of this size can have checksums.
    pub fn covered_bytes(&self, disk_bytes: u64) -> u64 {
        self.growth_extents()
            .find(|extent| extent.contains(&disk_bytes))
            .map_or(disk_bytes.min(Self::DISK_BYTES_MAX), |extent| extent.start)
    }

    /// The disk offset of the store's block at `offset`. Beyond the store, the result is beyond any disk.
    pub fn locate(&self, mut offset: u64) -> u64 {
        for extent in self.all_extents() {
            match offset.checked_sub(extent.end - extent.start) {
                Some(rest) => offset = rest,
                None => return extent.start + offset,
            }
        }
        1 << 62
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_log_is_split_at_its_half_and_belongs_to_its_store() {
        let placement = Placement { id: 1, base_bytes: 1 << 30, extents: Vec::new() };
        let label =
            serde_json::json!({ "checksums": placement, "areas": { "log": [[0, 400, 404], [4, 500, 512]] } });
        let block = encode_label(0, &label).unwrap();

        let halves = [400..404, 500..504, 504..512].map(|units| units.start << 16..units.end << 16);
        assert_eq!(placement.write_log(0, &block), Some(halves.to_vec()));
        assert_eq!(Placement { id: 2, ..placement }.write_log(0, &block), None);
    }
}
