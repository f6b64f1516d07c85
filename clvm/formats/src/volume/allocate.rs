//! The extent allocator.
//!
//! The policies are tried from the strictest up to the requested one. Each policy allocates the extents that the stricter ones
//! could not:
//!
//! | policy | where extents go |
//! |---|---|
//! | contiguous | directly after the existing extents; for a new LV, in the best-fitting free area |
//! | cling | on the PVs on which the LV starts, or which this allocation has just used |
//! | cling_by_tags | on PVs of the same sites ([`PvSelection::with_sites`]); the legs of a new LV go to different sites if each fits in one area |
//! | normal | in one area on each PV, largest first; never two legs on one PV |
//! | anywhere | in any area, even with two legs on one PV |
//!
//! The algorithm follows lvm2's, including its oddities, so that users can predict where extents go and the two allocators can be
//! compared step by step. A PV's free areas are examined from largest to smallest. When part of an area is tentatively reserved,
//! the area moves to the position in that list that matches its remaining size, and the search continues from there.

use std::ops::Range;

use base::SharedSort;

use crate::metadata::VolumeGroup;
use crate::metadata::vg::{Allocation, LogicalVolume, SegmentArea, SegmentKind};
use crate::volume::VgChangeError;
use crate::volume::extent_map::ExtentMap;
use crate::volume::pv_selection::PvSelection;

#[derive(Clone, Debug)]
pub(crate) struct AllocationRequest<'g> {
    /// The LV's name, for messages.
    pub name: &'g str,
    /// The number of parallel areas: stripes or images.
    pub legs: usize,
    /// The number of LV extents per extent of one leg: the number of stripes, or 1.
    pub multiple: u32,
    /// The number of LV extents to allocate.
    pub extents: u32,
    /// The allocation policy. It must not be [`Allocation::Inherit`].
    pub policy: Allocation,
    /// The existing legs of an LV that is being extended, if their number equals `legs`.
    pub existing_legs: Option<Vec<LegLocation>>,
    /// Allocating fewer extents is acceptable.
    pub allows_fewer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LegLocation {
    /// The PV of its first extent.
    pub first: usize,
    /// The PV of the leg's last extent, and the number of the next extent on that PV.
    pub end: (usize, u32),
}

/// One allocated area for each leg.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AllocatedAreas {
    /// The number of extents per leg.
    pub count: u32,
    /// The PV and the first extent, for each leg.
    pub at: Vec<(usize, u32)>,
}

#[derive(Clone, Copy, Debug)]
struct FreeArea {
    id: usize,
    start: u32,
    count: u32,
    /// The extents that remain after tentative reservations.
    remaining: u32,
}

/// A candidate area, and how many extents would be taken from it.
#[derive(Clone, Copy, Debug)]
struct CandidateArea {
    pv: usize,
    id: usize,
    count: u32,
}

struct Allocator<'w> {
    request: &'w AllocationRequest<'w>,
    /// Tells whether two PVs are at the same site. `None` if no sites are configured.
    is_same_site: Option<&'w dyn Fn(usize, usize) -> bool>,
    /// The free areas of each PV, largest first.
    pvs: Vec<(usize, Vec<FreeArea>)>,
    allocated_areas: Vec<AllocatedAreas>,
    /// The number of LV extents that remain to be allocated.
    missing: u32,
}

pub(crate) fn allocate(
    group: &VolumeGroup,
    choice: &PvSelection,
    request: &AllocationRequest<'_>,
) -> Result<Vec<AllocatedAreas>, VgChangeError> {
    let extent_map = ExtentMap::of(group);
    let mut ids = 0..;
    let mut areas = |pv: usize, ranges: &[Range<u32>]| {
        let free = ranges.iter().flat_map(|range| extent_map.free(pv, range.clone()));
        let mut areas: Vec<FreeArea> = free
            .zip(&mut ids)
            .map(|(free, id)| {
                let count = free.end - free.start;
                FreeArea { id, start: free.start, count, remaining: count }
            })
            .collect();

        areas.shared_sort_by_key(|area| std::cmp::Reverse(area.count));
        areas
    };

    let pvs = choice.pvs.iter().map(|(pv, ranges)| (*pv, areas(*pv, ranges))).collect();
    let same_site = |one, other| choice.is_same_site(group, one, other);
    let is_same_site = (!choice.sites.is_empty()).then_some(&same_site as &dyn Fn(usize, usize) -> bool);
    let mut allocator =
        Allocator { request, is_same_site, pvs, allocated_areas: Vec::new(), missing: request.extents };

    allocator.run()?;
    Ok(allocator.allocated_areas)
}

/// Inserts an area before the first one that is smaller than `size`, and returns its index.
fn insert(areas: &mut Vec<FreeArea>, area: FreeArea, size: u32) -> usize {
    let at = areas.iter().position(|other| size > other.count).unwrap_or(areas.len());
    areas.insert(at, area);
    at
}

impl Allocator<'_> {
    fn run(&mut self) -> Result<(), VgChangeError> {
        let policy = self.request.policy;
        for current_policy in Allocation::ALL {
            if current_policy > policy || self.missing == 0 {
                break;
            }

            let free: u64 = self.pvs.iter().flat_map(|(_, areas)| areas).map(|p| u64::from(p.count)).sum();
            let needed =
                u64::from(self.missing) * self.request.legs as u64 / u64::from(self.request.multiple);
            if needed > free && !self.request.allows_fewer {
                return Err(VgChangeError::NotEnoughExtents(needed, free));
            }

            match current_policy {
                Allocation::Contiguous => drop(self.contiguous()),
                Allocation::Cling => self.cling(),
                Allocation::ClingByTags => self.cling_by_tags(),
                Allocation::Normal => self.allocate_normal(),
                _ => while self.missing > 0 && self.allocate_anywhere() {},
            }
        }

        let name = self.request.name.to_owned();
        let kind = if policy == Allocation::Contiguous { "contiguous " } else { "" };

        match self.missing {
            0 => Ok(()),
            _ if self.request.allows_fewer && !self.allocated_areas.is_empty() => Ok(()),
            _ if self.request.allows_fewer => Err(VgChangeError::NoSuitableExtents(kind, name)),
            missing => {
                let shortfall =
                    u64::from(missing) * self.request.legs as u64 / u64::from(self.request.multiple);
                Err(VgChangeError::Unsuitable(kind, name, shortfall))
            }
        }
    }

    /// Returns the number of extents that each leg still needs.
    fn needed(&self) -> u32 {
        self.missing / self.request.multiple
    }

    fn contiguous(&mut self) -> bool {
        let request = self.request;
        let candidates = match &request.existing_legs {
            Some(_) => self.select_area_per_leg(None),
            None => {
                self.select_area_per_pv(None, request.policy == Allocation::Contiguous, self.is_same_site)
            }
        };

        self.allocate_from(candidates)
    }

    /// Allocates the largest free area on each leg's own PV. If one of those PVs has no free area, falls back to the PVs of any leg.
    fn cling(&mut self) {
        let request = self.request;
        let mut is_by_leg = true;

        while self.missing > 0 {
            let candidates = if is_by_leg {
                let allocated = self.allocated_areas.clone();
                let is_preferred = |leg: usize, pv: usize| match &request.existing_legs {
                    Some(existing_legs) => existing_legs[leg].first == pv,
                    None => allocated.iter().any(|allocated| allocated.at[leg].0 == pv),
                };

                self.select_area_per_leg(Some(&is_preferred))
            } else {
                self.select_area_per_pv(Some(&first_pvs(request)), false, None)
            };
            if !self.allocate_from(candidates) {
                if !is_by_leg || request.existing_legs.is_none() {
                    return;
                }
                is_by_leg = false;
            }
        }
    }

    /// Allocates the largest area on a PV at each leg's site.
    fn cling_by_tags(&mut self) {
        let (Some(is_same_site), Some(existing_legs)) = (self.is_same_site, &self.request.existing_legs)
        else {
            return;
        };
        while self.missing > 0 {
            let candidates = self.select_area_per_leg(Some(&|leg: usize, pv: usize| {
                is_same_site(existing_legs[leg].first, pv)
            }));
            if !self.allocate_from(candidates) {
                return;
            }
        }
    }

    /// Allocates on any PVs, preferring those already used as long as they have free areas.
    fn allocate_normal(&mut self) {
        let mut is_preferred = true;
        while self.missing > 0 {
            let preferred_pvs: Option<Vec<usize>> = is_preferred.then(|| {
                let allocated =
                    self.allocated_areas.iter().flat_map(|allocated| allocated.at.iter().map(|(pv, _)| *pv));
                first_pvs(self.request).into_iter().chain(allocated).collect()
            });

            let candidates = self.select_area_per_pv(preferred_pvs.as_deref(), false, None);
            let has_allocated = self.allocate_from(candidates);
            if !has_allocated && !is_preferred {
                return;
            }

            is_preferred = has_allocated;
        }
    }

    /// Selects one area for each leg. An area qualifies if it directly follows the leg's end, or if it is the largest area on a PV
    /// that `is_preferred` accepts for the leg. Each PV serves at most one leg. Returns an empty list unless every leg gets an area.
    fn select_area_per_leg(
        &mut self,
        is_preferred: Option<&dyn Fn(usize, usize) -> bool>,
    ) -> Vec<CandidateArea> {
        self.clear_tentative_areas();
        let existing_legs = self.request.existing_legs.as_deref().unwrap_or_default();
        let mut legs: Vec<Option<CandidateArea>> = vec![None; self.request.legs];

        for (pv, areas) in &self.pvs {
            let max_areas = if is_preferred.is_some() { 1 } else { areas.len() };
            let found = areas.iter().take(max_areas).find_map(|area| {
                let free = || (0..legs.len()).filter(|&leg| legs[leg].is_none());
                let adjacent_leg =
                    free().find(|&leg| existing_legs.get(leg).is_some_and(|b| b.end == (*pv, area.start)));
                let leg = adjacent_leg.or_else(|| {
                    free().find(|&leg| is_preferred.is_some_and(|is_preferred| is_preferred(leg, *pv)))
                });

                Some((leg?, area))
            });

            if let Some((leg, area)) = found {
                legs[leg] = Some(CandidateArea { pv: *pv, id: area.id, count: area.count });
            }
        }

        legs.into_iter().collect::<Option<_>>().unwrap_or_default()
    }

    /// Selects one candidate area on each PV, and returns the largest candidates, one for each leg. A PV's candidate is its smallest
    /// area that is large enough, or else its largest area. With `preferred_pvs`, the candidates are instead the smallest area on each
    /// of those PVs, or an area that directly follows the LV. With `is_same_site`, each site keeps only one candidate.
    fn select_area_per_pv(
        &mut self,
        preferred_pvs: Option<&[usize]>,
        must_fit_whole: bool,
        is_same_site: Option<&dyn Fn(usize, usize) -> bool>,
    ) -> Vec<CandidateArea> {
        self.clear_tentative_areas();
        let needed = self.needed();
        let missing = self.missing;
        let multiple = self.request.multiple;
        let existing_legs = self.request.existing_legs.as_deref().unwrap_or_default();
        let mut candidates = Vec::new();

        for (pv, areas) in &mut self.pvs {
            let mut best = None;
            let mut at = 0;
            while let Some(area) = areas.get(at) {
                if area.remaining == 0 {
                    at += 1;
                    continue;
                }

                let is_large_enough = u64::from(area.remaining) * u64::from(multiple) >= u64::from(missing);
                let is_suitable = match preferred_pvs {
                    Some(preferred_pvs) => {
                        preferred_pvs.contains(pv)
                            || existing_legs.iter().any(|location| location.end == (*pv, area.start))
                    }
                    None => is_large_enough || (!must_fit_whole && best.is_none()),
                };

                if !is_suitable {
                    break;
                }

                best = Some(CandidateArea { pv: *pv, id: area.id, count: area.remaining.min(needed) });
                at = reserve_tentatively(areas, at, needed);
            }

            candidates.extend(best);
        }

        candidates.shared_sort_by_key(|candidate| std::cmp::Reverse(candidate.count));
        if let Some(is_same_site) = is_same_site {
            for one in std::mem::take(&mut candidates) {
                if !candidates.iter().any(|other| is_same_site(other.pv, one.pv)) {
                    candidates.push(one);
                }
            }
        }

        if candidates.len() < self.request.legs {
            return Vec::new();
        }

        candidates.truncate(self.request.legs);
        candidates
    }

    /// Collects areas until there are enough for all legs. One area may serve several legs.
    fn allocate_anywhere(&mut self) -> bool {
        self.clear_tentative_areas();
        let needed = self.needed();
        let legs = self.request.legs;
        let mut candidates = Vec::new();

        loop {
            let previous_len = candidates.len();
            for (pv, areas) in &mut self.pvs {
                let mut at = 0;
                while let Some(area) = areas.get(at) {
                    if area.remaining == 0 {
                        at += 1;
                        continue;
                    }

                    // Once there is a candidate for each leg, further areas are examined, but not reserved.
                    let reserved = if candidates.len() < legs { needed } else { 0 };
                    candidates.push(CandidateArea {
                        pv: *pv,
                        id: area.id,
                        count: area.remaining.min(reserved),
                    });

                    at = reserve_tentatively(areas, at, reserved);
                }

                if candidates.len() >= legs {
                    break;
                }
            }

            if candidates.len() >= legs || candidates.len() == previous_len {
                break;
            }
        }

        if candidates.len() < legs {
            return false;
        }

        candidates.shared_sort_by_key(|candidate| std::cmp::Reverse(candidate.count));
        candidates.truncate(legs);
        self.allocate_from(candidates)
    }

    /// Cancels all tentative reservations. Areas of equal size do not return to their original order.
    fn clear_tentative_areas(&mut self) {
        for (_, areas) in &mut self.pvs {
            let mut at = 0;
            while let Some(&area) = areas.get(at) {
                if area.remaining == area.count {
                    at += 1;
                    continue;
                }

                areas.remove(at);
                at = 1 + insert(areas, FreeArea { remaining: area.count, ..area }, area.count);
            }
        }
    }

    /// Allocates the same number of extents to each leg, limited by the smallest candidate. Returns whether anything was
    /// allocated.
    fn allocate_from(&mut self, candidates: Vec<CandidateArea>) -> bool {
        let count = candidates.iter().map(|candidate| candidate.count).min().unwrap_or(0).min(self.needed());
        if count == 0 {
            return false;
        }

        let mut at = Vec::with_capacity(candidates.len());
        for CandidateArea { pv, id, .. } in candidates {
            let Some((_, areas)) = self.pvs.iter_mut().find(|(index, _)| *index == pv) else { continue };
            let Some(index) = areas.iter().position(|area| area.id == id) else { continue };
            let area = areas.remove(index);
            at.push((pv, area.start));

            let left = area.count.saturating_sub(count);
            if left > 0 {
                insert(
                    areas,
                    FreeArea { start: area.start + count, count: left, remaining: left, ..area },
                    left,
                );
            }
        }

        self.missing -= count * self.request.multiple;
        self.allocated_areas.push(AllocatedAreas { count, at });
        true
    }
}

/// Returns the PVs on which an LV's legs start.
fn first_pvs(request: &AllocationRequest<'_>) -> Vec<usize> {
    request.existing_legs.iter().flatten().map(|location| location.first).collect()
}

/// Tentatively reserves `needed` extents of an area, and returns the index of the next area to examine.
fn reserve_tentatively(areas: &mut Vec<FreeArea>, at: usize, needed: u32) -> usize {
    let area = &mut areas[at];
    area.remaining -= area.remaining.min(needed);

    if area.remaining == 0 {
        return at + 1;
    }

    let area = areas.remove(at);
    1 + insert(areas, area, area.remaining)
}

pub(crate) fn leg_locations(group: &VolumeGroup, lv: &LogicalVolume) -> Option<Vec<LegLocation>> {
    let first = lv.segments.first()?;
    let last = lv.segments.last()?;
    if let Some(parts) = crate::volume::mirror_parts::MirrorParts::of(group, lv) {
        let images = parts.images.iter().map(|image| leg_locations(group, image));
        return images.collect::<Option<Vec<_>>>().map(|images| images.concat());
    }

    if let SegmentKind::Raid(raid) = &last.kind {
        let of_image = |name: &str| leg_locations(group, group.lv(name)?)?.first().copied();
        return raid.legs.iter().map(|leg| of_image(&leg.image)).collect();
    }

    let pv = |area: &SegmentArea| {
        if let SegmentArea::Pv { pv, extent } = area { Some((*pv, *extent)) } else { None }
    };
    let count = last.area_extents();
    let first = first.areas();
    let last = last.areas();

    let location = |(leg, area): (usize, &SegmentArea)| {
        let (pv_of_end, extent) = pv(area)?;
        // If the first segment has fewer legs than the last one, the additional legs have no PV to cling to.
        let first = first.get(leg).map_or(Some(usize::MAX), |area| pv(area).map(|(pv, _)| pv))?;
        Some(LegLocation { first, end: (pv_of_end, extent + count) })
    };

    let leg_locations: Vec<LegLocation> = last.iter().enumerate().map(location).collect::<Option<_>>()?;
    if leg_locations.is_empty() { None } else { Some(leg_locations) }
}
