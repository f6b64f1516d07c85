//! `pvmove`: moves extents to other PVs while their LVs are in use.
//!
//! ```text
//!   begin:  lv ─▶ pv0            becomes  lv ─▶ pvmove0 ─▶ { pv0, pv1 }, mirrors that copy
//!   moved:                                a piece is fully copied, and its destination is now authoritative
//!   finish:                               lv ─▶ pv1         once all pieces have moved
//!   abort:                                lv ─▶ pv1 where a piece was moved, pv0 elsewhere
//! ```
//!
//! Each step is one commit. A piece is one stripe or image of a segment on the source PV. Between commits, a mirror writes to both the
//! source and the destination, so that no write is lost whether the move is later finished or aborted. After a crash, the metadata
//! shows which moves were in progress ([`active_moves`]), and copying restarts at the first piece that was not moved. lvm2 can
//! continue a move that Plinth started, and vice versa.

use std::ops::Range;

use crate::metadata::vg::{Allocation, Flags, Mirror, Segment, SegmentArea, SegmentKind};
use crate::metadata::{LogicalVolume, Uuid, VolumeGroup};
use crate::volume::allocate::{AllocationRequest, allocate};
use crate::volume::change_context::{begin_change, begin_change_allowing_missing_pvs, finish_change};
use crate::volume::growth::merge;
use crate::volume::names::next_numbered_name;
use crate::volume::pv_selection::PvSelection;
use crate::volume::{ChangeContext, ChangeResult, VgChangeError};

/// The region size of a move in sectors, unless the extents are smaller.
const REGION_SIZE_MAX: u32 = 4096;

/// The tag on the LV of an atomic move. None of its pieces is marked as moved, so an abort leaves all extents on the source.
pub const ATOMIC_TAG: &str = "plinth.atomic.v1";

/// Whether the move `name` is atomic.
pub fn is_atomic(group: &VolumeGroup, name: &str) -> bool {
    group.lv(name).is_some_and(|lv| lv.tags.iter().any(|tag| tag == ATOMIC_TAG))
}

/// A `pvmove` request.
#[derive(Clone, Debug)]
pub struct PvMoveRequest<'a> {
    /// The index of the source PV, and the extents to move.
    pub from: (usize, Vec<Range<u32>>),
    /// `-n`: move only the extents of this LV and its sub-LVs.
    pub lv: Option<&'a str>,
    /// The destinations. The source PV is a valid destination only with the policy `anywhere`.
    pub choice: PvSelection,
    /// The allocation policy, or `None` to use the VG's.
    pub allocation: Option<Allocation>,
}

/// A move in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveMove {
    /// The name of the move's LV, such as `pvmove0`.
    pub name: String,
    /// The source PV.
    pub from: Uuid,
    /// The destination PVs.
    pub to: Vec<Uuid>,
    /// The total number of extents to move.
    pub extents: u32,
    /// The number of extents that have been moved.
    pub moved_extents: u32,
}

/// Returns the moves in progress.
pub fn active_moves(group: &VolumeGroup) -> Vec<ActiveMove> {
    let describe_move = |lv: &LogicalVolume| {
        let image = |number: usize| {
            let areas = lv.segments.iter().filter_map(move |segment| segment.areas().get(number));
            let uuid = |area: &SegmentArea| {
                if let SegmentArea::Pv { pv, .. } = area { Some(group.pvs[*pv].uuid) } else { None }
            };

            areas.filter_map(uuid).collect::<Vec<Uuid>>()
        };

        let mut to = image(1);
        to.sort_unstable();
        to.dedup();

        let moved =
            lv.segments.iter().filter(|segment| is_moved(segment)).map(|segment| segment.extent_count).sum();
        Some(ActiveMove {
            name: lv.name.clone(),
            from: *image(0).first()?,
            to,
            extents: lv.extents(),
            moved_extents: moved,
        })
    };
    group.lvs.iter().filter(|lv| lv.flags.has(&Flags::PVMOVE)).filter_map(describe_move).collect()
}

/// Returns the name of a leftover pvmove LV. lvm2 leaves such an LV behind if it is interrupted between the two commits that end a
/// move. The LV is hidden and has no extents, and no other LV refers to it.
pub fn leftover_pvmove_lv(group: &VolumeGroup) -> Option<&str> {
    let is_error = |segment: &Segment| matches!(&segment.kind, SegmentKind::Other(kind) if kind == "error");
    let is_used = |name: &str| {
        let mut is_used = false;
        let segments = group.lvs.iter().flat_map(|lv| &lv.segments);
        for segment in segments {
            segment.for_each_underlying_lv(|below| is_used |= below == name);
        }
        is_used
    };

    let is_leftover = |lv: &&LogicalVolume| {
        lv.name.strip_prefix("pvmove").is_some_and(|number| number.parse::<u32>().is_ok())
            && !lv.flags.has(&Flags::VISIBLE)
            && lv.segments.iter().all(is_error)
            && !is_used(&lv.name)
    };

    group.lvs.iter().find(is_leftover).map(|lv| lv.name.as_str())
}

/// Removes the VG's [`leftover_pvmove_lv`].
///
/// # Errors
/// The VG cannot be changed.
pub fn remove_leftover_lv(group: &VolumeGroup) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    next.lvs.retain(|lv| Some(lv.name.as_str()) != leftover_pvmove_lv(group));
    finish_change(next)
}

/// Whether extents of an LV or of its sub-LVs are being moved. The LV cannot be changed until the move has finished.
pub fn is_moving(group: &VolumeGroup, name: &str) -> bool {
    let is_locked = |name: &String| group.lv(name).is_some_and(|lv| lv.flags.has(&Flags::LOCKED));
    lv_with_sub_lvs(group, name).iter().any(is_locked)
}

/// One stripe or image of a segment that is to be moved.
struct MovedArea {
    lv: usize,
    segment: usize,
    area_index: usize,
    extent: u32,
    count: u32,
}

/// Starts a move.
///
/// # Errors
/// There is nothing to move, or not enough free space.
pub fn start_move(
    group: &VolumeGroup,
    request: &PvMoveRequest<'_>,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let mut next = begin_change(group)?;
    let (from, ranges) = &request.from;
    let only: Option<Vec<String>> = match request.lv {
        None => None,
        Some(name) if group.lv(name).is_none() => {
            return Err(VgChangeError::NoLv(name.to_owned(), group.name.clone()));
        }
        Some(name) => match group.lv(name).and_then(|lv| lv.kind()) {
            // The extents of a thin volume are those of its pool.
            Some(SegmentKind::Thin(thin)) => Some(lv_with_sub_lvs(group, &thin.pool)),
            _ => Some(lv_with_sub_lvs(group, name)),
        },
    };

    let is_selected = |lv: &LogicalVolume| only.as_ref().is_none_or(|only| only.contains(&lv.name));
    for range in ranges.iter() {
        split_at_range_boundaries(&mut next, *from, range);
    }

    let policy = request.allocation.or(group.allocation).unwrap_or(Allocation::Normal);
    let choice = request.choice.clone().without(&sibling_image_pvs(group, *from));
    let choice = match policy {
        Allocation::Anywhere => choice.without_extents(*from, ranges),
        _ => choice.without(&[*from]),
    };

    let name = next_numbered_name(group, "pvmove");
    let allocated = loop {
        let pieces = pieces(&next, *from, ranges, is_selected);
        let extents = pieces.iter().map(|piece| piece.count).sum();
        if extents == 0 {
            return Err(VgChangeError::NothingToMove(group.name.clone()));
        }

        let allocation_request = AllocationRequest {
            name: &name,
            legs: 1,
            multiple: 1,
            extents,
            policy,
            existing_legs: None,
            allows_fewer: false,
        };

        let allocated = allocate(&next, &choice, &allocation_request)?;
        if !split_at_destination_boundaries(
            &mut next,
            &pieces,
            allocated.iter().map(|allocated| allocated.count),
        ) {
            break allocated;
        }
    };

    let mut free = allocated.iter().map(|allocated| (allocated.at[0], allocated.count));
    let mut destination = free.next();
    let region_size = REGION_SIZE_MAX.min(1 << group.extent_size.trailing_zeros());
    let mut pvmove_lv = context
        .new_lv(name.clone(), Flags::READ.with(&Flags::WRITE).with(&Flags::PVMOVE).with(&Flags::LOCKED));

    pvmove_lv.allocation = Some(Allocation::Contiguous);
    let mut start = 0;

    for piece in pieces(&next, *from, ranges, is_selected) {
        let Some(((pv, extent), remaining)) = destination else { break };
        let images =
            vec![SegmentArea::Pv { pv: *from, extent: piece.extent }, SegmentArea::Pv { pv, extent }];
        let mirror = Mirror { extents_moved: Some(0), log: None, region_size: Some(region_size), images };

        pvmove_lv.segments.push(Segment::new(start, piece.count, SegmentKind::Mirror(mirror)));
        let lv = &mut next.lvs[piece.lv];
        lv.flags.set(&Flags::LOCKED, true);
        lv.segments[piece.segment].areas_mut()[piece.area_index] =
            SegmentArea::Lv { name: name.clone(), extent: start };
        start += piece.count;

        destination = if remaining > piece.count {
            Some(((pv, extent + piece.count), remaining - piece.count))
        } else {
            free.next()
        };
    }

    next.lvs.push(pvmove_lv);
    finish_change(next)
}

/// Returns an LV and all its sub-LVs.
fn lv_with_sub_lvs(group: &VolumeGroup, name: &str) -> Vec<String> {
    let mut all = vec![name.to_owned()];
    let mut at = 0;
    while let Some(lv) = all.get(at).and_then(|name| group.lv(name)) {
        at += 1;
        for segment in lv.segments.iter().filter(|segment| segment.descriptor().owns_underlying_lvs) {
            segment.for_each_underlying_lv(|below| {
                if !all.iter().any(|known| known == below) {
                    all.push(below.to_owned());
                }
            });
        }
    }

    all
}

/// For each raid that has an image on `from`, returns the PVs of its other images. These PVs are excluded as destinations, because two
/// images on one PV would fail together.
fn sibling_image_pvs(group: &VolumeGroup, from: usize) -> Vec<usize> {
    let pvs_of = |name: &str| {
        let mut pvs = Vec::new();
        let segments = group.lv(name).into_iter().flat_map(|lv| &lv.segments);
        for segment in segments {
            crate::volume::extent_map::for_each_pv(segment, |pv, _, _| pvs.push(pv));
        }
        pvs
    };

    let mut sibling_pvs = Vec::new();
    for segment in group.lvs.iter().flat_map(|lv| &lv.segments) {
        let images: Vec<Vec<usize>> = match &segment.kind {
            SegmentKind::Raid(raid) => raid.legs.iter().map(|leg| pvs_of(&leg.image)).collect(),
            SegmentKind::Mirror(mirror) => {
                let names = mirror.images.iter().filter_map(|area| match area {
                    SegmentArea::Lv { name, .. } => Some(pvs_of(name)),
                    SegmentArea::Pv { .. } => None,
                });
                names.collect()
            }
            _ => continue,
        };
        if images.iter().any(|image| image.contains(&from)) {
            sibling_pvs.extend(images.into_iter().filter(|image| !image.contains(&from)).flatten());
        }
    }

    sibling_pvs
}

/// Returns the pieces to move, in LV and segment order. LVs that are part of another move are skipped.
fn pieces(
    group: &VolumeGroup,
    from: usize,
    ranges: &[Range<u32>],
    is_selected: impl Fn(&LogicalVolume) -> bool,
) -> Vec<MovedArea> {
    let mut pieces = Vec::new();
    for (at, lv) in
        group.lvs.iter().enumerate().filter(|(_, lv)| !lv.flags.has(&Flags::LOCKED) && is_selected(lv))
    {
        for (segment_at, segment) in lv.segments.iter().enumerate() {
            for (area_index, area) in segment.areas().iter().enumerate() {
                if let SegmentArea::Pv { pv, extent } = area
                    && *pv == from
                    && ranges.iter().any(|range| range.contains(extent))
                {
                    let extent = *extent;
                    let count = segment.area_extents();
                    pieces.push(MovedArea { lv: at, segment: segment_at, area_index, extent, count });
                }
            }
        }
    }

    pieces
}

/// Splits a segment so that the first half has `count` extents in each stripe.
fn split(lv: &mut LogicalVolume, at: usize, count: u32) {
    let segment = &lv.segments[at];
    let whole = segment.area_extents();
    if count == 0 || count >= whole {
        return;
    }

    let mut first = segment.clone();
    let mut second = segment.clone();
    first.extent_count = segment.extent_count / whole * count;
    second.start_extent += first.extent_count;
    second.extent_count -= first.extent_count;

    for area in second.areas_mut() {
        let (SegmentArea::Pv { extent, .. } | SegmentArea::Lv { extent, .. }) = area;
        *extent += count;
    }

    lv.segments.splice(at..=at, [first, second]);
}

/// Splits the segments on a PV at the boundaries of `range`.
fn split_at_range_boundaries(group: &mut VolumeGroup, from: usize, range: &Range<u32>) {
    for lv in group.lvs.iter_mut().filter(|lv| !lv.flags.has(&Flags::LOCKED)) {
        let mut at = 0;
        while let Some(segment) = lv.segments.get(at) {
            let count = segment.area_extents();
            let inside = segment.areas().iter().find_map(|area| {
                let SegmentArea::Pv { pv, extent } = area else { return None };
                let bound = [range.start, range.end].into_iter().find(|b| extent < b && *b < extent + count);
                bound.filter(|_| *pv == from).map(|bound| bound - extent)
            });

            // Recheck the first half, which may contain another boundary.
            match inside {
                Some(count) => split(lv, at, count),
                None => at += 1,
            }
        }
    }
}

/// Splits the segments whose pieces would span two destination areas. Returns whether any segment was split.
fn split_at_destination_boundaries(
    group: &mut VolumeGroup,
    pieces: &[MovedArea],
    counts: impl Iterator<Item = u32>,
) -> bool {
    let bounds: Vec<u32> = counts
        .scan(0, |end, count| {
            *end += count;
            Some(*end)
        })
        .collect();

    let mut start = 0;
    let mut splits = Vec::new();

    for piece in pieces {
        let end = start + piece.count;
        if let Some(bound) = bounds.iter().find(|bound| start < **bound && **bound < end) {
            splits.push((piece.lv, piece.segment, bound - start));
        }

        start = end;
    }

    // Split each segment once, last first, so that the other indices stay valid.
    splits.dedup_by_key(|(lv, segment, _)| (*lv, *segment));
    for (lv, segment, count) in splits.iter().rev() {
        split(&mut group.lvs[*lv], *segment, *count);
    }

    !splits.is_empty()
}

/// Whether a piece has been moved, so that its destination is authoritative.
pub(crate) fn is_moved(segment: &Segment) -> bool {
    matches!(&segment.kind, SegmentKind::Mirror(mirror) if mirror.extents_moved == Some(segment.extent_count))
}

/// Records that a piece has been copied. `piece` is the index of its segment in the move's LV.
///
/// # Errors
/// The move or the piece does not exist.
pub fn mark_segment_moved(group: &VolumeGroup, name: &str, piece: usize) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    let no_lv = || VgChangeError::NoLv(name.to_owned(), group.name.clone());
    let segment = next.lv_mut(name).and_then(|lv| lv.segments.get_mut(piece)).ok_or_else(no_lv)?;
    match &mut segment.kind {
        SegmentKind::Mirror(mirror) if mirror.extents_moved.is_some() => {
            mirror.extents_moved = Some(segment.extent_count);
        }
        _ => return Err(no_lv()),
    }

    finish_change(next)
}

/// Completes a move whose data has all been copied. The LVs use the new extents, and the old ones are freed.
///
/// # Errors
/// The move does not exist.
pub fn finish(group: &VolumeGroup, name: &str) -> ChangeResult {
    finish_move(group, name, |_| 1)
}

/// Aborts a move, at any time. Pieces that have not been moved stay on the source.
///
/// # Errors
/// The move does not exist.
pub fn abort(group: &VolumeGroup, name: &str) -> ChangeResult {
    finish_move(group, name, |segment| usize::from(is_moved(segment)))
}

/// Aborts every move that includes extents of the LV `name` or of its sub-LVs. The VG is unchanged if there is none.
///
/// # Errors
/// The VG cannot be changed.
pub fn abort_moves_of(group: &VolumeGroup, name: &str) -> ChangeResult {
    let mut underlying = Vec::new();
    for lv in lv_with_sub_lvs(group, name).iter().filter_map(|name| group.lv(name)) {
        for segment in lv.segments.iter() {
            segment.for_each_underlying_lv(|below| underlying.push(below));
        }
    }

    let mut moves =
        active_moves(group).into_iter().filter(|active| underlying.contains(&active.name.as_str()));
    moves.try_fold(group.clone(), |next, active| abort(&next, &active.name))
}

fn finish_move(group: &VolumeGroup, name: &str, image: impl Fn(&Segment) -> usize) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    let at = next.lvs.iter().position(|lv| lv.name == name && lv.flags.has(&Flags::PVMOVE));
    let pvmove_lv =
        next.lvs.remove(at.ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?);

    for lv in &mut next.lvs {
        let mut was_moving = false;
        for area in lv.segments.iter_mut().flat_map(Segment::areas_mut) {
            let SegmentArea::Lv { name: underlying, extent } = area else { continue };
            if underlying != name {
                continue;
            }

            was_moving = true;
            let segment = pvmove_lv.segments.iter().rfind(|segment| segment.start_extent <= *extent);
            let Some(segment) = segment else { continue };

            // In older VGs, lvm2 leaves linear pieces, which have only one area.
            let destination = segment.areas().get(image(segment)).or(segment.areas().first());
            if let Some(SegmentArea::Pv { pv, extent: first }) = destination {
                *area = SegmentArea::Pv { pv: *pv, extent: first + (*extent - segment.start_extent) };
            }
        }

        if was_moving {
            lv.flags.set(&Flags::LOCKED, false);
            merge(lv);
        }
    }

    finish_change(next)
}
