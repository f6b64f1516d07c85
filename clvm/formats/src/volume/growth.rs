//! Allocates more extents for an LV, and appends them to its segments.

use crate::metadata::vg::{Allocation, Segment, SegmentArea, SegmentKind, Striped};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::allocate::{AllocatedAreas, AllocationRequest, allocate, leg_locations};
use crate::volume::pv_selection::PvSelection;
use crate::volume::segment_limits::{STRIPE_SIZE_MIN, STRIPES_MAX};
use crate::volume::{ChangeContext, VgChangeError, display_size};

/// A request to allocate extents for an LV.
pub(crate) struct GrowRequest<'l> {
    pub lv: &'l LogicalVolume,
    /// The number of LV extents to add.
    pub extents: u32,
    pub legs: usize,
    /// Whether the legs are stripes, which each hold a part of the extents. Otherwise they are images, which each hold all extents.
    pub is_striped: bool,
    pub allows_fewer: bool,
}

impl GrowRequest<'_> {
    pub fn allocate(
        &self,
        group: &VolumeGroup,
        choice: &PvSelection,
    ) -> Result<Vec<AllocatedAreas>, VgChangeError> {
        let free: u64 = PvSelection::all(group).free(&crate::volume::extent_map::ExtentMap::of(group));
        if self.lv.segments.is_empty() && free < self.extents.into() && !self.allows_fewer {
            return Err(VgChangeError::GroupFull(group.name.clone(), free, self.extents.into()));
        }

        let policy = self.lv.allocation.or(group.allocation).unwrap_or(Allocation::Normal);
        let request = AllocationRequest {
            name: &self.lv.name,
            legs: self.legs,
            multiple: if self.is_striped { u32::try_from(self.legs).unwrap_or(1) } else { 1 },
            extents: self.extents,
            policy: if policy == Allocation::Inherit { Allocation::Normal } else { policy },
            existing_legs: leg_locations(group, self.lv)
                .filter(|leg_locations| leg_locations.len() == self.legs),
            allows_fewer: self.allows_fewer,
        };

        allocate(group, choice, &request)
    }
}

/// Appends striped segments to an LV, and merges those that are contiguous on disk.
pub(crate) fn append(lv: &mut LogicalVolume, allocated: Vec<AllocatedAreas>, stripe_size: u32) {
    for AllocatedAreas { count, at } in allocated {
        let extents = count * u32::try_from(at.len()).unwrap_or(1);
        let stripes: Vec<SegmentArea> =
            at.into_iter().map(|(pv, extent)| SegmentArea::Pv { pv, extent }).collect();
        let stripe_size = if stripes.len() > 1 { stripe_size } else { 0 };
        let kind = SegmentKind::Striped(Striped { stripe_size, stripes });

        lv.segments.push(Segment::new(lv.extents(), extents, kind));
    }
    merge(lv);
}

/// Merges adjacent striped segments that are contiguous on disk.
pub(crate) fn merge(lv: &mut LogicalVolume) {
    let mut merged: Vec<Segment> = Vec::with_capacity(lv.segments.len());
    for segment in lv.segments.drain(..) {
        match merged.last_mut() {
            Some(last) if is_contiguous_with(last, &segment) => last.extent_count += segment.extent_count,
            _ => merged.push(segment),
        }
    }

    lv.segments = merged;
}

fn is_contiguous_with(first: &Segment, second: &Segment) -> bool {
    let (SegmentKind::Striped(one), SegmentKind::Striped(other)) = (&first.kind, &second.kind) else {
        return false;
    };

    let count = first.area_extents();
    let is_next = |(one, other): (&SegmentArea, &SegmentArea)| match (one, other) {
        (SegmentArea::Pv { pv, extent }, SegmentArea::Pv { pv: next, extent: at }) => {
            pv == next && extent + count == *at
        }
        _ => false,
    };

    (one.stripes.len(), one.stripe_size, &first.tags)
        == (other.stripes.len(), other.stripe_size, &second.tags)
        && first.unknown.is_empty()
        && second.unknown.is_empty()
        && one.stripes.iter().zip(&other.stripes).all(is_next)
}

/// Validates the stripe options, and returns the stripe size, limited to one extent.
pub(crate) fn check_stripes(
    group: &VolumeGroup,
    choice: &PvSelection,
    policy: Option<Allocation>,
    stripes: usize,
    stripe_size: u32,
) -> Result<u32, VgChangeError> {
    let is_anywhere = policy == Some(Allocation::Anywhere);
    if !(1..=STRIPES_MAX).contains(&stripes) || (stripes > choice.pvs.len() && !is_anywhere) {
        return Err(VgChangeError::Stripes(stripes, choice.pvs.len()));
    }
    if stripes == 1 {
        return Ok(0);
    }
    if stripe_size < STRIPE_SIZE_MIN || !stripe_size.is_power_of_two() {
        return Err(VgChangeError::StripeSize(display_size(stripe_size.into())));
    }

    Ok(stripe_size.min(group.extent_size))
}

/// Rounds the size up, so that each stripe has the same number of extents.
pub(crate) fn round_to_stripe_boundary(
    group: &VolumeGroup,
    extents: u32,
    stripes: usize,
    context: &mut ChangeContext<'_>,
) -> Result<u32, VgChangeError> {
    let stripes = u32::try_from(stripes).unwrap_or(1).max(1);
    if extents.is_multiple_of(stripes) {
        return Ok(extents);
    }

    let display_extents = |extents: u32| display_size(u64::from(extents) * u64::from(group.extent_size));
    let rounded = extents.checked_next_multiple_of(stripes).ok_or_else(|| {
        VgChangeError::TooLarge(
            display_extents(extents),
            display_size(group.extent_size.into()),
            display_extents(u32::MAX),
        )
    })?;

    context.add_notice(format!(
        "Rounding size {} ({extents} extents) up to stripe boundary size {} ({rounded} extents).",
        display_extents(extents),
        display_extents(rounded)
    ));
    Ok(rounded)
}
