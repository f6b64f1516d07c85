//! The allocation map of a VG's PVs: which extents belong to which LV, and which are free.

use std::ops::Range;

use crate::metadata::VolumeGroup;
use crate::metadata::text::{Item, Value};
use crate::metadata::vg::{Segment, SegmentArea, SegmentKind};

/// A range of one PV's extents that belongs to an LV.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UsedExtents {
    /// The first extent.
    pub start: u32,
    /// The number of extents.
    pub count: u32,
    /// The LV's index in [`VolumeGroup::lvs`].
    pub lv: usize,
    /// The segment's index in the LV.
    pub segment: usize,
}

/// The extent allocation map of a VG.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtentMap {
    /// The allocated ranges of each PV, by PV index.
    used: Vec<Vec<UsedExtents>>,
    counts: Vec<u32>,
}

impl ExtentMap {
    /// Computes the map of a VG.
    pub fn of(group: &VolumeGroup) -> ExtentMap {
        let mut used = vec![Vec::new(); group.pvs.len()];
        for (lv, volume) in group.lvs.iter().enumerate() {
            for (segment, lv_segment) in volume.segments.iter().enumerate() {
                for_each_pv(lv_segment, |pv, start, count| {
                    if let Some(used) = used.get_mut(pv) {
                        used.push(UsedExtents { start, count, lv, segment });
                    }
                });
            }
        }

        for used in used.iter_mut() {
            used.sort_unstable();
        }

        ExtentMap { used, counts: group.pvs.iter().map(|pv| pv.pe_count).collect() }
    }

    /// Returns the allocated ranges of a PV, in order.
    pub fn used(&self, pv: usize) -> &[UsedExtents] {
        self.used.get(pv).map_or(&[], Vec::as_slice)
    }

    /// Returns the number of allocated extents on a PV.
    pub fn used_count(&self, pv: usize) -> u32 {
        self.used(pv).iter().map(|used| used.count).sum()
    }

    /// Returns the number of free extents on a PV.
    pub fn free_count(&self, pv: usize) -> u32 {
        self.counts.get(pv).map_or(0, |count| count.saturating_sub(self.used_count(pv)))
    }

    /// The free extents of a PV within `range`, in order.
    pub fn free(&self, pv: usize, range: Range<u32>) -> Vec<Range<u32>> {
        let end = range.end.min(self.counts.get(pv).copied().unwrap_or(0));
        let mut free = Vec::new();
        let mut at = range.start;

        for used in self.used(pv) {
            if used.start > at && at < end {
                free.push(at..used.start.min(end));
            }
            at = at.max(used.start.saturating_add(used.count));
        }

        if at < end {
            free.push(at..end);
        }
        free
    }
}

/// Calls `visit` with the PV, the first extent and the extent count of each stripe or image that is on a PV.
pub(crate) fn for_each_pv(segment: &Segment, mut visit: impl FnMut(usize, u32, u32)) {
    for area in segment.areas() {
        if let SegmentArea::Pv { pv, extent } = area {
            visit(*pv, *extent, segment.area_extents());
        }
    }

    // A segment of an unrecognized type can also refer to extents, with a list such as ["pv0", 5]. Assume the worst case: each such
    // reference covers the segment's whole length.
    if !matches!(segment.kind, SegmentKind::Other(_)) {
        return;
    }

    for unknown in &segment.unknown {
        let Item::List { values, .. } = &unknown.entry.item else { continue };
        for pair in values.windows(2) {
            if let [Value::Text(name), Value::Int(extent)] = pair
                && let Some(pv) = name.strip_prefix("pv").and_then(|number| number.parse().ok())
                && let Ok(extent) = u32::try_from(*extent)
            {
                visit(pv, extent, segment.extent_count);
            }
        }
    }
}

/// Returns the PVs of an LV and its sub-LVs.
pub(crate) fn pvs(group: &VolumeGroup, name: &str) -> Vec<usize> {
    let mut pvs = Vec::new();
    let mut to_visit = vec![name];
    while let Some(lv) = to_visit.pop().and_then(|name| group.lv(name)) {
        for segment in &lv.segments {
            for_each_pv(segment, |pv, _, _| pvs.push(pv));
            segment.for_each_underlying_lv(|underlying| to_visit.push(underlying));
        }
    }

    pvs
}
