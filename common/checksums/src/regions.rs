//! The map of dirty regions and page versions.
//!
//! The replica's activity log cannot serve as this map, because a secondary and a single-machine pool have none.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use base::invariant::{Checked, ensure};
use block::{Buf, IoError};
use zerocopy::{FromZeros, IntoBytes};

use crate::format::{
    BLOCK_BYTES, DECLARED, DIRTY, GROUP_REGIONS, Map, PAGE_BLOCKS, Page, REGION_PAGES, UNRESOLVED,
    VERSION_LOST, VERSION_UNWRITTEN, map_offsets, page_offset, region_count, seal, unseal,
};

const REGION_BLOCKS: u64 = PAGE_BLOCKS * REGION_PAGES;

#[derive(Clone, Copy, Default)]
struct Region {
    versions: [u8; REGION_PAGES as usize],
    /// The pages that were dirty at a crash, and have not been written since.
    crashed: u16,
    /// Those pages do not tell which of their blocks may have been written.
    was_coarse: bool,
}

impl Region {
    /// Whether a stored page may lack a change that it does not declare.
    fn has_coarse_pages(&self) -> bool {
        self.crashed != 0 && self.was_coarse || self.versions.contains(&VERSION_LOST)
    }
}

/// How writes to a dirty region are recorded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tracking {
    /// They declare their blocks in the pages.
    Declared,
    /// They do, but the map says so only once a checkpoint has covered the earlier writes.
    Resuming,
    /// Any block may be written, because one request covers the region or its pages are unreliable.
    Coarse,
}

/// A region that is dirty because of this process.
struct ActiveRegion {
    writers: u32,
    is_touched: bool,
    tracking: Tracking,
    /// The first version of the group's map that shows it as dirty, and as coarse if it is.
    dirty_since: u64,
}

#[derive(Clone, Copy, Default)]
struct Group {
    current: u64,
    saved: u64,
    is_saving: bool,
}

#[derive(Default)]
pub(crate) struct RegionMap {
    regions: Vec<Region>,
    groups: Vec<Group>,
    active: BTreeMap<u64, ActiveRegion>,
    /// For each region, the pages that may have blocks that are damaged or in doubt.
    unresolved: BTreeMap<u64, u16>,
}

fn page_bit(page: u64) -> u16 {
    1 << (page % REGION_PAGES)
}

pub(crate) fn regions_of(blocks: &Range<u64>) -> Range<u64> {
    blocks.start / REGION_BLOCKS..region_count(blocks.end)
}

impl RegionMap {
    pub fn extend(&mut self, blocks: u64) {
        let groups = region_count(blocks).div_ceil(GROUP_REGIONS);
        self.groups.resize(groups as usize, Group::default());
        self.regions.resize((groups * GROUP_REGIONS) as usize, Region::default());
    }

    pub fn load(blocks: u64, mut read: impl FnMut(u64) -> Result<Buf, IoError>) -> RegionMap {
        let mut all = RegionMap::default();
        all.extend(blocks);

        for (group, state) in (0..).zip(&mut all.groups) {
            let copies = map_offsets(group).map(|offset| (offset, read(offset).ok()));
            if copies.iter().all(|(_, block)| block.as_deref().is_some_and(base::bytes::is_zero)) {
                continue;
            }

            let maps = copies.iter().filter_map(|(offset, block)| unseal::<Map>(*offset, block.as_ref()?));
            let newest = maps.filter(|map| map.sequence < u64::MAX / 2).max_by_key(|map| map.sequence);
            let map = newest.unwrap_or(Map { flags: [DIRTY; _], ..Map::new_zeroed() });
            state.current = map.sequence.get();
            state.saved = map.sequence.get();

            for ((region, flags), versions) in (group * GROUP_REGIONS..).zip(map.flags).zip(map.versions) {
                let count =
                    blocks.div_ceil(PAGE_BLOCKS).saturating_sub(region * REGION_PAGES).min(REGION_PAGES);
                let pages = ((1_u32 << count) - 1) as u16;
                all.regions[region as usize] = Region {
                    versions,
                    crashed: if flags & DIRTY == 0 { 0 } else { pages },
                    was_coarse: flags & DECLARED == 0,
                };

                if flags != 0 && pages != 0 {
                    all.unresolved.insert(region, pages);
                }
            }
        }

        all
    }

    fn encode(&self, group: u64) -> Map {
        let mut map = Map { sequence: self.groups[group as usize].current.into(), ..Map::new_zeroed() };
        for ((index, flags), versions) in (group * GROUP_REGIONS..).zip(&mut map.flags).zip(&mut map.versions)
        {
            let region = self.regions[index as usize];
            let active = self.active.get(&index);
            let is_dirty = region.crashed != 0 || active.is_some();
            let is_declared = is_dirty
                && !region.has_coarse_pages()
                && active.is_none_or(|active| active.tracking == Tracking::Declared);

            *versions = region.versions;
            *flags = DIRTY * u8::from(is_dirty)
                + DECLARED * u8::from(is_declared)
                + UNRESOLVED * u8::from(self.unresolved.contains_key(&index));
        }

        map
    }

    /// The version that a stored page must have, or `None` if a crash has made it uncertain.
    pub fn version(&self, page: u64) -> Option<u8> {
        let region = &self.regions[(page / REGION_PAGES) as usize];
        (region.crashed & page_bit(page) == 0).then_some(region.versions[(page % REGION_PAGES) as usize])
    }

    pub fn last_version(&self, page: u64) -> u8 {
        self.regions[(page / REGION_PAGES) as usize].versions[(page % REGION_PAGES) as usize]
    }

    pub fn set_version(&mut self, page: u64, version: u8) {
        let region = &mut self.regions[(page / REGION_PAGES) as usize];
        region.versions[(page % REGION_PAGES) as usize] = version;
        region.crashed &= !page_bit(page);
    }

    pub fn set_unresolved(&mut self, page: u64, is_unresolved: bool) {
        let others = self.unresolved.remove(&(page / REGION_PAGES)).unwrap_or(0) & !page_bit(page);
        if is_unresolved || others != 0 {
            self.unresolved.insert(page / REGION_PAGES, others | (page_bit(page) * u16::from(is_unresolved)));
        }
    }

    pub fn next_unresolved(&self, from: u64) -> Option<u64> {
        self.unresolved.range(from / REGION_PAGES..).find_map(|(region, pages)| {
            (from.max(region * REGION_PAGES)..(region + 1) * REGION_PAGES)
                .find(|page| pages & page_bit(*page) != 0)
        })
    }

    /// Returns whether the stored map already shows all of the regions as dirty.
    pub fn add_writer(&mut self, blocks: &Range<u64>) -> bool {
        let mut is_saved = true;
        for region in regions_of(blocks) {
            let is_covered =
                blocks.start <= region * REGION_BLOCKS && (region + 1) * REGION_BLOCKS <= blocks.end;
            if is_covered {
                self.make_coarse(region);
            }

            let group = &mut self.groups[(region / GROUP_REGIONS) as usize];
            let active = self.active.entry(region).or_insert_with(|| {
                let is_coarse = is_covered || self.regions[region as usize].has_coarse_pages();
                let tracking = if is_coarse { Tracking::Coarse } else { Tracking::Declared };

                group.current += 1;
                ActiveRegion { writers: 0, is_touched: true, tracking, dirty_since: group.current }
            });

            active.writers += 1;
            active.is_touched = true;
            is_saved &= group.saved >= active.dirty_since;
        }

        is_saved
    }

    pub fn remove_writer(&mut self, blocks: &Range<u64>) {
        for (_, active) in self.active.range_mut(regions_of(blocks)) {
            active.writers -= 1;
        }
    }

    pub fn group_count(&self) -> u64 {
        self.groups.len() as u64
    }

    /// Makes the next save of a group's map write it, even if it has not changed.
    pub fn touch_group(&mut self, group: u64) {
        self.groups[group as usize].current += 1;
    }

    /// The current version of a group's map.
    pub fn sequence(&self, group: u64) -> u64 {
        self.groups[group as usize].current
    }

    pub fn is_saved(&self, group: u64, sequence: u64) -> bool {
        self.groups[group as usize].saved >= sequence
    }

    /// Returns the map to write, unless another request is writing it.
    pub fn begin_save(&mut self, group: u64) -> Option<Box<Map>> {
        (!std::mem::replace(&mut self.groups[group as usize].is_saving, true))
            .then(|| Box::new(self.encode(group)))
    }

    /// `saved` is the version that is now durable, unless the write has failed.
    pub fn end_save(&mut self, group: u64, saved: Option<u64>) {
        let group = &mut self.groups[group as usize];
        group.is_saving = false;
        group.saved = saved.unwrap_or(group.saved);
    }

    /// Lets writes to an active region go undeclared, once the map is saved.
    pub fn make_coarse(&mut self, region: u64) {
        if let Some(active) =
            self.active.get_mut(&region).filter(|active| active.tracking != Tracking::Coarse)
        {
            let group = &mut self.groups[(region / GROUP_REGIONS) as usize];

            group.current += 1;
            active.dirty_since = group.current;
            active.tracking = Tracking::Coarse;
        }
    }

    pub fn is_coarse(&self, page: u64) -> bool {
        self.active.get(&(page / REGION_PAGES)).is_some_and(|active| active.tracking == Tracking::Coarse)
    }

    /// Whether a crash could leave a map that relies on a page's declared blocks.
    pub fn needs_intents(&self, page: u64) -> bool {
        let region = page / REGION_PAGES;
        let saved = self.groups[(region / GROUP_REGIONS) as usize].saved;

        self.active
            .get(&region)
            .is_some_and(|active| active.tracking != Tracking::Coarse || saved < active.dirty_since)
    }

    pub fn was_coarse_at_crash(&self, page: u64) -> bool {
        self.regions[(page / REGION_PAGES) as usize].was_coarse
    }

    /// Makes writes to the coarse regions declare their blocks again, and returns the regions that wait for a checkpoint.
    pub fn resume_declaring(&mut self) -> Vec<u64> {
        let mut resuming = Vec::new();

        for (index, active) in &mut self.active {
            let has_trusted_pages = !self.regions[*index as usize].has_coarse_pages();

            if active.tracking != Tracking::Declared && has_trusted_pages {
                active.tracking = Tracking::Resuming;
                resuming.push(*index);
            }
        }

        resuming
    }

    /// Whether this process has made a page's region dirty.
    pub fn is_active(&self, page: u64) -> bool {
        self.active.contains_key(&(page / REGION_PAGES))
    }

    pub fn check_invariants(&self) -> Checked {
        for (region, active) in &self.active {
            let group = self.groups[(region / GROUP_REGIONS) as usize];

            ensure(active.dirty_since <= group.current, "a dirty region is in the current map")?;
            ensure(group.saved <= group.current, "the stored map is not newer than the current one")?;
        }

        Ok(())
    }

    fn is_idle(&self, region: u64) -> bool {
        self.active.get(&region).is_some_and(|active| active.writers == 0 && !active.is_touched)
    }

    /// Returns the regions that have been idle since the previous checkpoint.
    pub fn begin_checkpoint(&mut self) -> Vec<u64> {
        let idle = self.active.keys().copied().filter(|region| self.is_idle(*region)).collect();
        for active in self.active.values_mut() {
            active.is_touched = false;
        }

        idle
    }

    /// Marks the regions that are still idle as clean, and those that are still resuming as declared. Returns their groups.
    pub fn end_checkpoint(&mut self, mut regions: Vec<u64>, resuming: Vec<u64>) -> BTreeSet<u64> {
        regions.retain(|region| self.is_idle(*region) && self.active.remove(region).is_some());

        for region in resuming {
            if let Some(active) =
                self.active.get_mut(&region).filter(|active| active.tracking == Tracking::Resuming)
            {
                active.tracking = Tracking::Declared;
                regions.push(region);
            }
        }

        let groups: BTreeSet<u64> = regions.iter().map(|region| region / GROUP_REGIONS).collect();
        for group in groups.iter() {
            self.groups[*group as usize].current += 1;
        }
        groups
    }
}

/// Returns the writes that put all checksums of a store in doubt, because it may have missed writes. Known damage stays known.
pub fn distrust(
    data_bytes: u64,
    read: impl FnMut(u64) -> Result<Buf, IoError>,
) -> impl Iterator<Item = (u64, Buf)> {
    let mut all = RegionMap::load(data_bytes / BLOCK_BYTES, read);
    for region in &mut all.regions {
        region.was_coarse = true;
        if region.versions != [VERSION_UNWRITTEN; _] {
            region.crashed = u16::MAX;
        }
    }

    (0..all.groups.len() as u64).flat_map(move |group| {
        map_offsets(group).map(|offset| (offset, seal(offset, all.encode(group).as_bytes())))
    })
}

/// Finds the salt of a store whose headers are corrupt. Returns `None` if the store was deleted, or has no checksums.
pub fn recover_salt(mut read: impl FnMut(u64) -> Result<Buf, IoError>) -> Option<u32> {
    let map: Map = map_offsets(0).into_iter().find_map(|offset| unseal(offset, &read(offset).ok()?))?;
    let written =
        (0..).zip(map.versions.as_flattened()).filter(|(_, version)| **version != VERSION_UNWRITTEN);

    written
        .map(|(page, _)| page_offset(page))
        .find_map(|offset| Some(unseal::<Page>(offset, &read(offset).ok()?)?.salt.get()))
}
