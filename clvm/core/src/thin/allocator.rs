//! Chooses free data blocks: in runs, from each disk in turn, and without touching what is reserved for other volumes.

use std::collections::BTreeMap;
use std::ops::Range;

use block::RangeSet;

use crate::thin::block_manager::{BlockManager, MetadataResult};
use crate::thin::data_space_map::find_free;
use crate::thin::vacated::Vacated;

/// The blocks that are set aside for one new mapping. Most need none, and the first in a clone's leaf needs about this many.
pub(crate) const BLOCKS_PER_MAPPING: u64 = 4;

/// The fewest mappings per metadata block. Nodes are at least a third full, so a leaf has 84 mappings, or 112 counts of shared blocks.
const MAPPINGS_PER_BLOCK_MIN: u64 = 47;
/// Covers the upper levels of a small volume's trees.
const TREE_BLOCKS: u64 = 8;

/// The data blocks of one disk.
#[derive(Debug)]
struct Zone {
    ranges: Vec<Range<u64>>,
    /// Those that are not vacated.
    usable: Vec<Range<u64>>,
    /// Where the search for a free block starts.
    cursor: u64,
    /// The last search found nothing, so the other zones are tried first.
    is_full: bool,
}

impl Zone {
    fn new(ranges: Vec<Range<u64>>) -> Zone {
        Zone { usable: ranges.clone(), ranges, cursor: 0, is_full: false }
    }

    fn find(&self, blocks: &BlockManager, is_taken: &impl Fn(u64) -> bool) -> MetadataResult<Option<u64>> {
        let after = self.usable.iter().map(|range| range.start.max(self.cursor)..range.end);
        let before = self.usable.iter().map(|range| range.start..range.end.min(self.cursor));

        for range in after.chain(before) {
            if let Some(found) = find_free(blocks, &blocks.superblock.data, range, is_taken)? {
                return Ok(Some(found));
            }
        }

        Ok(None)
    }
}

/// The free blocks that only one volume may take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    /// Their number.
    pub blocks: u64,
    /// How many blocks the volume's discards have returned to it so far.
    pub returned: u64,
    /// The volume's size in blocks.
    pub size: u64,
}

impl Reservation {
    /// The metadata blocks that mapping the reserved blocks may need.
    pub fn metadata_blocks(&self) -> u64 {
        (self.blocks * BLOCKS_PER_MAPPING).min(self.size / MAPPINGS_PER_BLOCK_MIN + TREE_BLOCKS)
    }
}

#[derive(Debug)]
pub(crate) struct Allocator {
    zones: Vec<Zone>,
    current: usize,
    /// How many blocks the current zone has supplied in a row.
    run: u64,
    run_max: u64,
    pub reservations: BTreeMap<u32, Reservation>,
}

impl Default for Allocator {
    fn default() -> Allocator {
        let zone = Zone::new(Vec::from_iter(Some(0..u64::MAX)));

        Allocator { zones: vec![zone], current: 0, run: 0, run_max: 1, reservations: BTreeMap::new() }
    }
}

impl Allocator {
    pub fn set_zones(&mut self, zones: Vec<Vec<Range<u64>>>, run_max: u64) {
        debug_assert!(!zones.is_empty(), "a pool has at least one zone");

        self.zones = zones.into_iter().map(Zone::new).collect();
        self.current = 0;
        self.run_max = run_max;
    }

    /// Keeps the search out of the vacated blocks, and lets it use all others.
    pub fn avoid(&mut self, vacated: &Vacated) {
        for zone in &mut self.zones {
            let mut usable = RangeSet::default();
            zone.ranges.iter().for_each(|range| usable.insert_range(range.clone()));
            vacated.ranges().for_each(|range| usable.remove_range(range));

            zone.usable = usable.iter().collect();
            zone.is_full = false;
        }
    }

    /// Finds the next free block, and moves past it.
    pub fn take(
        &mut self,
        blocks: &BlockManager,
        is_taken: impl Fn(u64) -> bool,
    ) -> MetadataResult<Option<u64>> {
        let count = self.zones.len();
        let first = self.current + usize::from(self.run >= self.run_max);
        let mut order = Vec::from_iter((first..first + count).map(|index| index % count));
        order.sort_by_key(|index| self.zones[*index].is_full);

        for index in order {
            let zone = &mut self.zones[index];
            let found = zone.find(blocks, &is_taken)?;
            zone.is_full = found.is_none();

            if let Some(found) = found {
                zone.cursor = found + 1;
                self.run = if index == self.current && self.run < self.run_max { self.run + 1 } else { 1 };
                self.current = index;
                return Ok(Some(found));
            }
        }

        Ok(None)
    }

    /// Like [`Self::take`], but only in the zone that has the block `neighbor`.
    pub fn take_beside(
        &mut self,
        neighbor: u64,
        blocks: &BlockManager,
        is_taken: impl Fn(u64) -> bool,
    ) -> MetadataResult<Option<u64>> {
        let has_neighbor = |zone: &&mut Zone| zone.ranges.iter().any(|range| range.contains(&neighbor));
        let Some(zone) = self.zones.iter_mut().find(has_neighbor).filter(|zone| !zone.is_full) else {
            return Ok(None);
        };

        let found = zone.find(blocks, &is_taken)?;
        zone.is_full = found.is_none();
        zone.cursor = found.map_or(zone.cursor, |found| found + 1);

        Ok(found)
    }

    /// Records that blocks have become free.
    pub fn forget_full_zones(&mut self) {
        for zone in &mut self.zones {
            zone.is_full = false;
        }
    }

    pub fn reserved_blocks(&self) -> u64 {
        self.reservations.values().map(|reservation| reservation.blocks).sum()
    }

    pub fn reserved_metadata_blocks(&self) -> u64 {
        self.reservations.values().map(Reservation::metadata_blocks).sum()
    }

    pub fn has_reservation(&self, volume: u32) -> bool {
        self.reservations.get(&volume).is_some_and(|reservation| reservation.blocks > 0)
    }

    /// Whether `volume` may take one of `free` blocks.
    pub fn admits(&self, volume: u32, free: u64) -> bool {
        self.reservations.is_empty() || self.has_reservation(volume) || free > self.reserved_blocks()
    }

    /// Records that a volume owns one more block.
    pub fn consume(&mut self, volume: u32) {
        if let Some(reservation) = self.reservations.get_mut(&volume) {
            reservation.blocks = reservation.blocks.saturating_sub(1);
        }
    }

    /// Records that a volume has freed blocks.
    pub fn give_back(&mut self, volume: u32, blocks: u64) {
        if let Some(reservation) = self.reservations.get_mut(&volume) {
            reservation.blocks += blocks;
            reservation.returned += blocks;
        }
    }
}
