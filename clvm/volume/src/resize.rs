//! LVs that grow and shrink.

use clvm_metadata::vg::{Allocation, SegmentKind};
use clvm_metadata::{LogicalVolume, VolumeGroup};

use crate::choice::Choice;
use crate::create::{ERROR, Grow, ZERO, append, metadata_extents, round};
use crate::occasion::{done, next};
use crate::relocate::is_moving;
use crate::{Amount, Change, Occasion, Refusal, display_size};

/// What `lvextend` is asked for.
#[derive(Clone, Debug)]
pub struct Extend<'a> {
    /// Which LV.
    pub name: &'a str,
    /// Its new size, or how much is added.
    pub size: Amount,
    /// `+`
    pub is_added: bool,
    /// `-i` and `-I`, in sectors; `None`: as the last extents are.
    pub stripes: Option<(usize, u32)>,
    /// Where.
    pub choice: Choice,
    /// `None`: as the LV has it.
    pub allocation: Option<Allocation>,
}

/// The LV that has the extents: of a thin pool that is its data, of all others themselves.
fn with_extents<'g>(group: &'g VolumeGroup, name: &str) -> Result<&'g LogicalVolume, Refusal> {
    let no_lv = || Refusal::NoLv(name.to_owned(), group.name.clone());
    let at = group.lvs.iter().position(|lv| lv.name == name).ok_or_else(no_lv)?;
    let lv = &group.lvs[at];
    if is_moving(group, name) {
        return Err(Refusal::Locked("resize", name.to_owned()));
    }
    crate::unsupported::check(group, name, "resize")?;
    match lv.segments.first().map(|segment| &segment.kind) {
        Some(SegmentKind::ThinPool(pool)) => group.lv(&pool.data).ok_or_else(no_lv),
        _ if !group.visible()[at] && !name.ends_with("_tmeta") => Err(Refusal::Hidden(name.to_owned())),
        _ => Ok(lv),
    }
}

/// Whether an LV has no extents on any PV for its size.
fn is_virtual(kind: &SegmentKind) -> bool {
    match kind {
        SegmentKind::Thin(_) => true,
        SegmentKind::Other(name) => [ZERO, ERROR].contains(&name.as_str()),
        _ => false,
    }
}

/// Extents of PVs that an LV has: a share of the group counts those of all images, and of their metadata.
fn taken(group: &VolumeGroup, lv: &LogicalVolume) -> u32 {
    let Some(SegmentKind::Raid(raid)) = lv.segments.first().map(|segment| &segment.kind) else {
        return lv.extents();
    };
    let parts = raid.legs.iter().flat_map(|leg| leg.metadata.iter().chain([&leg.image]));
    parts.filter_map(|name| group.lv(name)).map(LogicalVolume::extents).sum()
}

/// `lvextend`
///
/// # Errors
/// There is no room, or the LV is not smaller than that.
pub fn extend(group: &VolumeGroup, wish: &Extend<'_>, occasion: &mut Occasion<'_>) -> Change {
    let mut next = next(group)?;
    let lv = with_extents(group, wish.name)?;
    let (old, asked) = (lv.extents(), wish.size.new_extents(group, &wish.choice, occasion)?);
    let more = match wish.is_added {
        true => asked,
        false if wish.size.is_at_most() => asked.saturating_sub(taken(group, lv)),
        false => asked.saturating_sub(old),
    };
    if more == 0 {
        let asked = match lv.segments.first().map(|segment| &segment.kind) {
            // A share is that of all images.
            Some(SegmentKind::Raid(raid)) if wish.size.is_at_most() => {
                (asked / raid.legs.len().max(1) as u32).min(old)
            }
            _ => whole_stripes(lv, asked),
        };
        return Err(if asked == old {
            Refusal::SameSize(asked, old)
        } else {
            Refusal::NotLarger(asked, old)
        });
    }
    if old.checked_add(more).is_none_or(|new| new == u32::MAX) {
        return Err(Refusal::TooLarge(format!("{more} more extents"), old.to_string(), u32::MAX.to_string()));
    }
    let more = limit_store(group, lv, more, occasion)?;
    let name = lv.name.clone();
    let mut lv = lv.clone();
    lv.allocation = wish.allocation.or(lv.allocation);
    let is_striped = matches!(lv.segments.last().map(|segment| &segment.kind), Some(SegmentKind::Striped(_)));
    if !is_striped && wish.stripes.is_some_and(|(stripes, _)| stripes > 1) {
        let kind = lv.segments.last().map_or("", |segment| segment.type_name());
        return Err(Refusal::Kind(name, format!("{kind} with --stripes")));
    }
    match lv.segments.last().map(|segment| segment.kind.clone()) {
        Some(kind) if is_virtual(&kind) => {
            if let Some(last) = lv.segments.last_mut() {
                last.extent_count += more;
            }
        }
        Some(SegmentKind::Raid(raid)) if raid.level == "raid1" => {
            let region_size = raid.region_size.unwrap_or(1);
            let needed = |extents| metadata_extents(group, extents, region_size);
            if needed(old + more) > needed(old) {
                return Err(Refusal::Kind(name, "raid1 whose metadata would have to grow".to_owned()));
            }
            let is_at_most = wish.size.is_at_most();
            // All of the free extents are those of all images.
            let more = if is_at_most { more / raid.legs.len() as u32 } else { more };
            let grow = Grow { lv: &lv, extents: more, legs: raid.legs.len(), is_striped: false, is_at_most };
            let given = grow.allocate(&next, &wish.choice)?;
            for (leg, raid_leg) in raid.legs.iter().enumerate() {
                let Some(image) = next.lv_mut(&raid_leg.image) else { continue };
                let of_leg = given
                    .iter()
                    .map(|part| crate::allocate::Given { count: part.count, at: vec![part.at[leg]] });
                append(image, of_leg.collect(), 0);
            }
            if let Some(last) = lv.segments.last_mut() {
                last.extent_count += given.iter().map(|part| part.count).sum::<u32>();
            }
        }
        Some(SegmentKind::Striped(striped)) => {
            let (stripes, stripe_size) = wish.stripes.unwrap_or((striped.stripes.len(), striped.stripe_size));
            if stripes > 1 && (stripe_size == 0 || !stripe_size.is_power_of_two()) {
                return Err(Refusal::StripeSize(display_size(stripe_size.into())));
            }
            let more = round(group, more, stripes, occasion)?;
            let is_at_most = wish.size.is_at_most();
            let grow = Grow { lv: &lv, extents: more, legs: stripes.max(1), is_striped: true, is_at_most };
            let given = grow.allocate(&next, &wish.choice)?;
            append(&mut lv, given, stripe_size);
        }
        other => {
            let kind = other.map_or_else(String::new, |kind| {
                format!("{kind:?}").split('(').next().unwrap_or("").to_owned()
            });
            return Err(Refusal::Kind(name, kind));
        }
    }
    let old_policy = group.lv(&name).and_then(|lv| lv.allocation);
    replace(next, &LogicalVolume { allocation: old_policy, ..lv })
}

/// A store of differences needs no more than all blocks of its origin.
fn limit_store(
    group: &VolumeGroup,
    lv: &LogicalVolume,
    more: u32,
    occasion: &mut Occasion<'_>,
) -> Result<u32, Refusal> {
    let Some(snapshot) = crate::snapshot::of_store(group, &lv.name) else { return Ok(more) };
    let origin = group.lv(&snapshot.origin).map_or(0, LogicalVolume::extents);
    let most = crate::snapshot::store_extents_max(group, origin, snapshot.chunk_size);
    let old = lv.extents();
    if old + more <= most {
        return Ok(more);
    }
    let size = display_size(u64::from(most) * u64::from(group.extent_size));
    occasion.say(format!("Reached maximum COW size {size} ({most} extents)."));
    if most > old { Ok(most - old) } else { Err(Refusal::LargestStore(old)) }
}

/// `lvreduce` to so many extents. What is beyond them is lost, and nobody here knows whether it is in use: of a store of differences,
/// `store_used` is how many sectors of it are.
///
/// # Errors
/// The LV is not larger than that, or it has to stay as it is.
pub fn reduce(group: &VolumeGroup, name: &str, extents: u32, store_used: Option<u64>) -> Change {
    let mut next = next(group)?;
    let lv = with_extents(group, name)?;
    let old = lv.extents();
    if lv.name != name {
        return Err(Refusal::ReducePool(name.to_owned()));
    }
    if name.ends_with("_tmeta") {
        return Err(Refusal::ReduceMetadata(format!("{}/{name}", group.name)));
    }
    match extents {
        0 => return Err(Refusal::SizeZero),
        _ if extents == old => return Err(Refusal::SameSize(extents, old)),
        _ if extents > old => {
            let stripes =
                lv.segments.last().map_or(1, |segment| segment.extent_count / segment.part_extents().max(1));
            let more = (extents - old).checked_next_multiple_of(stripes.max(1)).unwrap_or(0);
            return Err(Refusal::NotSmaller(old.saturating_add(more), old));
        }
        _ => {}
    }
    if crate::snapshot::has_snapshots(group, name) {
        return Err(Refusal::ReduceOrigin);
    }
    let size = |extents: u32| u64::from(extents) * u64::from(group.extent_size);
    if crate::snapshot::of_store(group, name).is_some() {
        // An unknown number could be all of it.
        let used = store_used.unwrap_or(size(old));
        if used > size(extents) {
            let least = used.div_ceil(group.extent_size.into()) * u64::from(group.extent_size);
            return Err(Refusal::ReduceStore(name.to_owned(), display_size(used), display_size(least)));
        }
    }
    let mut lv = lv.clone();
    let images = match lv.segments.first().map(|segment| &segment.kind) {
        Some(SegmentKind::Raid(raid)) if raid.level == "raid1" => {
            raid.legs.iter().map(|leg| leg.image.clone()).collect()
        }
        Some(SegmentKind::Striped(_)) => Vec::new(),
        Some(kind) if is_virtual(kind) => Vec::new(),
        other => return Err(Refusal::Kind(name.to_owned(), other.map_or("", |_| "of that kind").to_owned())),
    };
    for image in images {
        if let Some(image) = next.lv_mut(&image) {
            cut(image, extents);
        }
    }
    cut(&mut lv, extents);
    if lv.extents() == old {
        return Err(Refusal::SameSize(old, old));
    }
    replace(next, &lv)
}

/// Leaves the first extents of an LV; of stripes, as many as all of them have.
fn cut(lv: &mut LogicalVolume, extents: u32) {
    let extents = whole_stripes(lv, extents);
    lv.segments.retain(|segment| segment.start_extent < extents);
    if let Some(last) = lv.segments.last_mut() {
        last.extent_count = last.extent_count.min(extents - last.start_extent);
    }
}

/// The size that an LV gets when so many of its extents are to be left.
fn whole_stripes(lv: &LogicalVolume, extents: u32) -> u32 {
    let Some(last) = lv.segments.iter().rfind(|segment| segment.start_extent < extents) else {
        return extents;
    };
    let stripes = match &last.kind {
        SegmentKind::Striped(striped) => striped.stripes.len().max(1) as u32,
        _ => 1,
    };
    last.start_extent + (extents - last.start_extent).next_multiple_of(stripes)
}

/// Puts a changed LV to its place, and has those that lie on all of it follow.
fn replace(mut group: VolumeGroup, lv: &LogicalVolume) -> Change {
    let extents = lv.extents();
    for other in &mut group.lvs {
        for segment in &mut other.segments {
            if matches!(&segment.kind, SegmentKind::ThinPool(pool) if pool.data == lv.name) {
                segment.extent_count = extents;
            }
        }
        if other.name == lv.name {
            other.clone_from(lv);
        }
    }
    done(group)
}
