//! Which free extents are taken.
//!
//! The policies are tried from the strictest one on up to the one that was asked for, each for what the ones before left:
//!
//! | policy | where extents go |
//! |---|---|
//! | contiguous | behind the last ones; of a new LV, to the place that fits best |
//! | cling | to the PVs that the LV begins on, or that it got just now |
//! | cling_by_tags | to PVs of the same sites ([`Choice::with_sites`]); the legs of a new LV go to different sites where each has room in one piece |
//! | normal | to one place on each PV, those with the most room first; no two legs on one PV |
//! | anywhere | to any place, also two legs on one PV |
//!
//! lvm2 does the same, and where this module makes a choice that looks odd, it is lvm2's: the places of a PV are looked at from the
//! largest on, one that is taken for a look goes behind those that are larger than what would be left of it, and looking goes on
//! from there. Programs and people know where extents go, and the two can be compared move by move.

use std::ops::Range;

use clvm_metadata::VolumeGroup;
use clvm_metadata::vg::{Allocation, LogicalVolume, Part, SegmentKind};

use crate::Refusal;
use crate::choice::Choice;
use crate::space::Space;

/// What is wanted.
#[derive(Clone, Debug)]
pub(crate) struct Wanted<'g> {
    /// The LV, for messages.
    pub name: &'g str,
    /// Parts that lie beside each other: stripes, or images.
    pub legs: usize,
    /// Extents of the LV for each one of a leg: the number of stripes, or 1.
    pub multiple: u32,
    /// Of the LV.
    pub extents: u32,
    /// See the module; not [`Allocation::Inherit`].
    pub policy: Allocation,
    /// Where the LV that grows is, if it has as many legs.
    pub before: Option<Vec<Trail>>,
    /// Less will do.
    pub is_at_most: bool,
}

/// A leg that is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trail {
    /// The PV of its first extent.
    pub first: usize,
    /// The PV of its last one, and the extent after that.
    pub end: (usize, u32),
}

/// Extents that each leg gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Given {
    /// So many.
    pub count: u32,
    /// The PV and the first extent, for each leg.
    pub at: Vec<(usize, u32)>,
}

/// A free place.
#[derive(Clone, Copy, Debug)]
struct Free {
    id: usize,
    start: u32,
    count: u32,
    /// What this look leaves of it.
    left: u32,
}

/// A place that was looked at, and how much of it would be taken.
#[derive(Clone, Copy, Debug)]
struct Seen {
    pv: usize,
    id: usize,
    count: u32,
}

struct Allocator<'w> {
    wanted: &'w Wanted<'w>,
    /// Whether two PVs are at one site; none: no sites are named.
    is_same_site: Option<&'w dyn Fn(usize, usize) -> bool>,
    /// Of each PV, the largest place first.
    pvs: Vec<(usize, Vec<Free>)>,
    given: Vec<Given>,
    /// Extents of the LV that are still missing.
    missing: u32,
}

/// Finds extents for what is wanted.
pub(crate) fn allocate(
    group: &VolumeGroup,
    choice: &Choice,
    wanted: &Wanted<'_>,
) -> Result<Vec<Given>, Refusal> {
    let space = Space::of(group);
    let mut ids = 0..;
    let mut places = |pv: usize, ranges: &[Range<u32>]| {
        let free = ranges.iter().flat_map(|range| space.free(pv, range.clone()));
        let mut places: Vec<Free> = free
            .zip(&mut ids)
            .map(|(free, id)| {
                let count = free.end - free.start;
                Free { id, start: free.start, count, left: count }
            })
            .collect();
        places.sort_by_key(|place| std::cmp::Reverse(place.count));
        places
    };
    let pvs = choice.pvs.iter().map(|(pv, ranges)| (*pv, places(*pv, ranges))).collect();
    let same_site = |one, other| choice.is_same_site(group, one, other);
    let is_same_site = (!choice.sites.is_empty()).then_some(&same_site as &dyn Fn(usize, usize) -> bool);
    let mut allocator = Allocator { wanted, is_same_site, pvs, given: Vec::new(), missing: wanted.extents };
    allocator.run()?;
    Ok(allocator.given)
}

/// Puts a place before the first one that is smaller than `size`, and says where that is.
fn insert(places: &mut Vec<Free>, place: Free, size: u32) -> usize {
    let at = places.iter().position(|other| size > other.count).unwrap_or(places.len());
    places.insert(at, place);
    at
}

impl Allocator<'_> {
    fn run(&mut self) -> Result<(), Refusal> {
        let policy = self.wanted.policy;
        for turn in Allocation::ALL {
            if turn > policy || self.missing == 0 {
                break;
            }
            let free: u64 = self.pvs.iter().flat_map(|(_, places)| places).map(|p| u64::from(p.count)).sum();
            let needed = u64::from(self.missing) * self.wanted.legs as u64 / u64::from(self.wanted.multiple);
            if needed > free && !self.wanted.is_at_most {
                return Err(Refusal::NotEnough(needed, free));
            }
            match turn {
                Allocation::Contiguous => drop(self.contiguous()),
                Allocation::Cling => self.cling(),
                Allocation::ClingByTags => self.cling_by_tags(),
                Allocation::Normal => self.normal(),
                _ => while self.missing > 0 && self.anywhere() {},
            }
        }
        let name = self.wanted.name.to_owned();
        let kind = if policy == Allocation::Contiguous { "contiguous " } else { "" };
        match self.missing {
            0 => Ok(()),
            _ if self.wanted.is_at_most && !self.given.is_empty() => Ok(()),
            _ if self.wanted.is_at_most => Err(Refusal::NoneSuitable(kind, name)),
            missing => {
                let more = u64::from(missing) * self.wanted.legs as u64 / u64::from(self.wanted.multiple);
                Err(Refusal::Unsuitable(kind, name, more))
            }
        }
    }

    /// What one leg still needs.
    fn needed(&self) -> u32 {
        self.missing / self.wanted.multiple
    }

    fn contiguous(&mut self) -> bool {
        let wanted = self.wanted;
        let seen = match &wanted.before {
            Some(_) => self.positional(None),
            None => self.one_of_each_pv(None, wanted.policy == Allocation::Contiguous, self.is_same_site),
        };
        self.take(seen)
    }

    /// The largest place on the PV of each leg; where there is none for each of them, what is near any of them.
    fn cling(&mut self) {
        let wanted = self.wanted;
        let mut is_by_leg = true;
        while self.missing > 0 {
            let seen = if is_by_leg {
                let given = self.given.clone();
                let is_near = |leg: usize, pv: usize| match &wanted.before {
                    Some(before) => before[leg].first == pv,
                    None => given.iter().any(|given| given.at[leg].0 == pv),
                };
                self.positional(Some(&is_near))
            } else {
                self.one_of_each_pv(Some(&first_pvs(wanted)), false, None)
            };
            if !self.take(seen) {
                if !is_by_leg || wanted.before.is_none() {
                    return;
                }
                is_by_leg = false;
            }
        }
    }

    /// The largest place of a PV at the site of each leg.
    fn cling_by_tags(&mut self) {
        let (Some(is_same_site), Some(before)) = (self.is_same_site, &self.wanted.before) else { return };
        while self.missing > 0 {
            let seen = self.positional(Some(&|leg: usize, pv: usize| is_same_site(before[leg].first, pv)));
            if !self.take(seen) {
                return;
            }
        }
    }

    /// PVs that were used before come first, as long as they have places.
    fn normal(&mut self) {
        let mut is_near = true;
        while self.missing > 0 {
            let near: Option<Vec<usize>> = is_near.then(|| {
                let given = self.given.iter().flat_map(|given| given.at.iter().map(|(pv, _)| *pv));
                first_pvs(self.wanted).into_iter().chain(given).collect()
            });
            let seen = self.one_of_each_pv(near.as_deref(), false, None);
            let was_taken = self.take(seen);
            if !was_taken && !is_near {
                return;
            }
            is_near = was_taken;
        }
    }

    /// For each leg the place behind its end, or else the largest one of a PV that is near; each PV serves one leg. All legs, or none.
    fn positional(&mut self, is_near: Option<&dyn Fn(usize, usize) -> bool>) -> Vec<Seen> {
        self.forget_looks();
        let before = self.wanted.before.as_deref().unwrap_or_default();
        let mut legs: Vec<Option<Seen>> = vec![None; self.wanted.legs];
        for (pv, places) in &self.pvs {
            let most = if is_near.is_some() { 1 } else { places.len() };
            let found = places.iter().take(most).find_map(|place| {
                let free = || (0..legs.len()).filter(|&leg| legs[leg].is_none());
                let behind = free().find(|&leg| before.get(leg).is_some_and(|b| b.end == (*pv, place.start)));
                let leg =
                    behind.or_else(|| free().find(|&leg| is_near.is_some_and(|is_near| is_near(leg, *pv))));
                Some((leg?, place))
            });
            if let Some((leg, place)) = found {
                legs[leg] = Some(Seen { pv: *pv, id: place.id, count: place.count });
            }
        }
        legs.into_iter().collect::<Option<_>>().unwrap_or_default()
    }

    /// A place of each PV, the largest ones first: the smallest that is enough, or the largest. Where only what is `near` counts, that
    /// is the smallest place of these PVs, or one right behind the LV. With `is_same_site`, one of each site.
    fn one_of_each_pv(
        &mut self,
        near: Option<&[usize]>,
        is_whole: bool,
        is_same_site: Option<&dyn Fn(usize, usize) -> bool>,
    ) -> Vec<Seen> {
        self.forget_looks();
        let (needed, missing, multiple) = (self.needed(), self.missing, self.wanted.multiple);
        let before = self.wanted.before.as_deref().unwrap_or_default();
        let mut seen = Vec::new();
        for (pv, places) in &mut self.pvs {
            let (mut best, mut at) = (None, 0);
            while let Some(place) = places.get(at) {
                if place.left == 0 {
                    at += 1;
                    continue;
                }
                let is_enough = u64::from(place.left) * u64::from(multiple) >= u64::from(missing);
                let is_suitable = match near {
                    Some(near) => {
                        near.contains(pv) || before.iter().any(|trail| trail.end == (*pv, place.start))
                    }
                    None => is_enough || (!is_whole && best.is_none()),
                };
                if !is_suitable {
                    break;
                }
                best = Some(Seen { pv: *pv, id: place.id, count: place.left.min(needed) });
                at = look(places, at, needed);
            }
            seen.extend(best);
        }
        seen.sort_by_key(|seen| std::cmp::Reverse(seen.count));
        if let Some(is_same_site) = is_same_site {
            for one in std::mem::take(&mut seen) {
                if !seen.iter().any(|other| is_same_site(other.pv, one.pv)) {
                    seen.push(one);
                }
            }
        }
        if seen.len() < self.wanted.legs {
            return Vec::new();
        }
        seen.truncate(self.wanted.legs);
        seen
    }

    /// Places until there are enough for all legs; one may serve several.
    fn anywhere(&mut self) -> bool {
        self.forget_looks();
        let (needed, legs) = (self.needed(), self.wanted.legs);
        let mut seen = Vec::new();
        loop {
            let before = seen.len();
            for (pv, places) in &mut self.pvs {
                let mut at = 0;
                while let Some(place) = places.get(at) {
                    if place.left == 0 {
                        at += 1;
                        continue;
                    }
                    // Those beyond the legs are looked at, and not taken.
                    let wanted = if seen.len() < legs { needed } else { 0 };
                    seen.push(Seen { pv: *pv, id: place.id, count: place.left.min(wanted) });
                    at = look(places, at, wanted);
                }
                if seen.len() >= legs {
                    break;
                }
            }
            if seen.len() >= legs || seen.len() == before {
                break;
            }
        }
        if seen.len() < legs {
            return false;
        }
        seen.sort_by_key(|seen| std::cmp::Reverse(seen.count));
        seen.truncate(legs);
        self.take(seen)
    }

    /// All places are whole again, in the order that looks have left.
    fn forget_looks(&mut self) {
        for (_, places) in &mut self.pvs {
            let mut at = 0;
            while let Some(&place) = places.get(at) {
                if place.left == place.count {
                    at += 1;
                    continue;
                }
                places.remove(at);
                at = 1 + insert(places, Free { left: place.count, ..place }, place.count);
            }
        }
    }

    /// Gives each leg as much as the smallest of the places has, and says whether that is anything.
    fn take(&mut self, seen: Vec<Seen>) -> bool {
        let count = seen.iter().map(|seen| seen.count).min().unwrap_or(0).min(self.needed());
        if count == 0 {
            return false;
        }
        let mut at = Vec::with_capacity(seen.len());
        for Seen { pv, id, .. } in seen {
            let Some((_, places)) = self.pvs.iter_mut().find(|(of, _)| *of == pv) else { continue };
            let Some(index) = places.iter().position(|place| place.id == id) else { continue };
            let place = places.remove(index);
            at.push((pv, place.start));
            let left = place.count.saturating_sub(count);
            if left > 0 {
                insert(places, Free { start: place.start + count, count: left, left, ..place }, left);
            }
        }
        self.missing -= count * self.wanted.multiple;
        self.given.push(Given { count, at });
        true
    }
}

/// The PVs that an LV begins on.
fn first_pvs(wanted: &Wanted<'_>) -> Vec<usize> {
    wanted.before.iter().flatten().map(|trail| trail.first).collect()
}

/// Takes `needed` of a place for a look, and gives the one to look at next.
fn look(places: &mut Vec<Free>, at: usize, needed: u32) -> usize {
    let place = &mut places[at];
    place.left -= place.left.min(needed);
    if place.left == 0 {
        return at + 1;
    }
    let place = places.remove(at);
    1 + insert(places, place, place.left)
}

/// Where the legs of an LV are.
pub(crate) fn trails(group: &VolumeGroup, lv: &LogicalVolume) -> Option<Vec<Trail>> {
    let (first, last) = (lv.segments.first()?, lv.segments.last()?);
    if let SegmentKind::Raid(raid) = &last.kind {
        let of_image = |name: &str| trails(group, group.lv(name)?)?.first().copied();
        return raid.legs.iter().map(|leg| of_image(&leg.image)).collect();
    }
    let pv = |part: &Part| if let Part::Pv { pv, extent } = part { Some((*pv, *extent)) } else { None };
    let count = last.part_extents();
    let (first, last) = (first.parts(), last.parts());
    let trail = |(leg, part): (usize, &Part)| {
        let (pv_of_end, extent) = pv(part)?;
        // Where the LV began with fewer legs, there is no PV for the others to cling to.
        let first = first.get(leg).map_or(Some(usize::MAX), |part| pv(part).map(|(pv, _)| pv))?;
        Some(Trail { first, end: (pv_of_end, extent + count) })
    };
    let trails: Vec<Trail> = last.iter().enumerate().map(trail).collect::<Option<_>>()?;
    if trails.is_empty() { None } else { Some(trails) }
}
