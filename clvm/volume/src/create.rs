//! New LVs with extents of their own: linear, striped, and raid1.

use clvm_metadata::vg::{Allocation, Flags, Part, Raid, RaidLeg, Segment, SegmentKind, Striped};
use clvm_metadata::{LogicalVolume, VolumeGroup};

use crate::allocate::{Given, Wanted, allocate, trails};
use crate::choice::Choice;
use crate::names::{check_tag, name_for};
use crate::occasion::{done, next};
use crate::{Amount, Change, Occasion, Refusal, display_size};

/// Stripes of an LV.
pub const STRIPES_MAX: usize = 128;
/// Images of a raid1.
pub const IMAGES_MAX: usize = 10;
/// Sectors of a stripe, at least.
const STRIPE_SIZE_MIN: u32 = 8;
/// Of the write-intent bitmap of a raid, in sectors, where nobody says something else.
pub(crate) const REGION_SIZE: u32 = 4096;
/// Regions that the bitmap can have.
const REGIONS_MAX: u64 = 1 << 21;

/// A type without anything below it: reads give zeroes.
pub const ZERO: &str = "zero";
/// The same: reads fail.
pub const ERROR: &str = "error";

/// How an LV is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// Over several places, each with its share.
    Striped {
        /// So many; 1: linear.
        stripes: usize,
        /// In sectors.
        stripe_size: u32,
    },
    /// The same on several PVs.
    Raid1 {
        /// So many, the first one too.
        images: usize,
        /// In sectors; `None`: the usual one.
        region_size: Option<u32>,
        /// The images are the same already, or nobody cares.
        is_synced: bool,
    },
    /// Of no PV: [`ZERO`] or [`ERROR`].
    Virtual(&'static str),
}

impl Layout {
    /// One place after the other.
    pub const LINEAR: Layout = Layout::Striped { stripes: 1, stripe_size: 0 };
}

/// What `lvcreate` is asked for.
#[derive(Clone, Debug)]
pub struct Create<'a> {
    /// `None`: lvol and a number.
    pub name: Option<&'a str>,
    /// Its size.
    pub size: Amount,
    /// How it is made.
    pub layout: Layout,
    /// Where.
    pub choice: Choice,
    /// `None`: as the group has it.
    pub allocation: Option<Allocation>,
    /// In their order.
    pub tags: Vec<String>,
    /// `-pr`
    pub is_read_only: bool,
}

impl Create<'_> {
    /// A linear one of that size, anywhere in `group`.
    pub fn linear(group: &VolumeGroup, size: Amount) -> Create<'static> {
        let (layout, choice) = (Layout::LINEAR, Choice::all(group));
        Create { name: None, size, layout, choice, allocation: None, tags: Vec::new(), is_read_only: false }
    }
}

/// Makes an LV.
///
/// # Errors
/// There is no room, or the wish is none that can be granted.
pub fn create(group: &VolumeGroup, wish: &Create<'_>, occasion: &mut Occasion<'_>) -> Change {
    let mut next = next(group)?;
    let name = new_name(group, wish.name)?;
    wish.tags.iter().try_for_each(|tag| check_tag(tag))?;
    let extents = wish.size.extents(group, &wish.choice, occasion)?;
    let mut flags = Flags::READ.with(&Flags::VISIBLE);
    flags.set(&Flags::WRITE, !wish.is_read_only);
    let mut lv = occasion.new_lv(name, flags);
    lv.allocation = wish.allocation.filter(|policy| *policy != Allocation::Inherit);
    lv.tags.clone_from(&wish.tags);
    match wish.layout {
        Layout::Virtual(kind) => {
            // As lvm2 has it, although it takes none of them.
            let free =
                u32::try_from(Choice::all(group).free(&crate::space::Space::of(group))).unwrap_or(u32::MAX);
            let extents = if wish.size.is_at_most() && free > 0 { extents.min(free) } else { extents };
            lv.segments = vec![Segment::new(0, extents, SegmentKind::Other(kind.to_owned()))];
            next.lvs.push(lv);
        }
        Layout::Striped { stripes, stripe_size } => {
            let stripe_size = check_stripes(group, &wish.choice, lv.allocation, stripes, stripe_size)?;
            let extents = round(group, extents, stripes, occasion)?;
            let grow = Grow {
                lv: &lv,
                extents,
                legs: stripes,
                is_striped: true,
                is_at_most: wish.size.is_at_most(),
            };
            let given = grow.allocate(&next, &wish.choice)?;
            append(&mut lv, given, stripe_size);
            next.lvs.push(lv);
        }
        Layout::Raid1 { images, region_size, is_synced } => {
            if !(2..=IMAGES_MAX).contains(&images) {
                return Err(Refusal::Images(lv.name, images));
            }
            lv.flags.set(&Flags::NOTSYNCED, is_synced);
            let region_size = region_size_for(group, extents, region_size.unwrap_or(REGION_SIZE));
            let is_at_most = wish.size.is_at_most();
            // All of the free extents are those of all images.
            let extents = if is_at_most { extents / images as u32 } else { extents };
            raid1(&mut next, lv, extents, images, region_size, &wish.choice, is_at_most, occasion)?;
        }
    }
    done(next)
}

/// A name for a new LV, if the group takes another one.
pub(crate) fn new_name(group: &VolumeGroup, wanted: Option<&str>) -> Result<String, Refusal> {
    let name = name_for(group, wanted)?;
    let visible = group.visible().into_iter().filter(|is_visible| *is_visible).count();
    if group.max_lv > 0 && visible >= group.max_lv as usize {
        return Err(Refusal::MaxLv(group.max_lv, group.name.clone()));
    }
    Ok(name)
}

/// The stripe size, which is an extent at most.
pub(crate) fn check_stripes(
    group: &VolumeGroup,
    choice: &Choice,
    policy: Option<Allocation>,
    stripes: usize,
    stripe_size: u32,
) -> Result<u32, Refusal> {
    let is_anywhere = policy == Some(Allocation::Anywhere);
    if !(1..=STRIPES_MAX).contains(&stripes) || (stripes > choice.pvs.len() && !is_anywhere) {
        return Err(Refusal::Stripes(stripes, choice.pvs.len()));
    }
    if stripes == 1 {
        return Ok(0);
    }
    if stripe_size < STRIPE_SIZE_MIN || !stripe_size.is_power_of_two() {
        return Err(Refusal::StripeSize(display_size(stripe_size.into())));
    }
    Ok(stripe_size.min(group.extent_size))
}

/// Each stripe has the same number of extents.
pub(crate) fn round(
    group: &VolumeGroup,
    extents: u32,
    stripes: usize,
    occasion: &mut Occasion<'_>,
) -> Result<u32, Refusal> {
    let stripes = u32::try_from(stripes).unwrap_or(1).max(1);
    if extents.is_multiple_of(stripes) {
        return Ok(extents);
    }
    let shown = |extents: u32| display_size(u64::from(extents) * u64::from(group.extent_size));
    let rounded = extents.checked_next_multiple_of(stripes).ok_or_else(|| {
        Refusal::TooLarge(shown(extents), display_size(group.extent_size.into()), shown(u32::MAX))
    })?;
    occasion.say(format!(
        "Rounding size {} ({extents} extents) up to stripe boundary size {} ({rounded} extents).",
        shown(extents),
        shown(rounded)
    ));
    Ok(rounded)
}

/// Extents that an LV is to get.
pub(crate) struct Grow<'l> {
    pub lv: &'l LogicalVolume,
    /// Of the LV.
    pub extents: u32,
    pub legs: usize,
    /// Each leg has its share, and not all.
    pub is_striped: bool,
    pub is_at_most: bool,
}

impl Grow<'_> {
    pub fn allocate(&self, group: &VolumeGroup, choice: &Choice) -> Result<Vec<Given>, Refusal> {
        let free: u64 = Choice::all(group).free(&crate::space::Space::of(group));
        if self.lv.segments.is_empty() && free < self.extents.into() && !self.is_at_most {
            return Err(Refusal::GroupFull(group.name.clone(), free, self.extents.into()));
        }
        let policy = self.lv.allocation.or(group.allocation).unwrap_or(Allocation::Normal);
        let wanted = Wanted {
            name: &self.lv.name,
            legs: self.legs,
            multiple: if self.is_striped { u32::try_from(self.legs).unwrap_or(1) } else { 1 },
            extents: self.extents,
            policy: if policy == Allocation::Inherit { Allocation::Normal } else { policy },
            before: trails(group, self.lv).filter(|trails| trails.len() == self.legs),
            is_at_most: self.is_at_most,
        };
        allocate(group, choice, &wanted)
    }
}

/// Adds striped segments to the end of an LV, and joins those that follow each other on the disks.
pub(crate) fn append(lv: &mut LogicalVolume, given: Vec<Given>, stripe_size: u32) {
    for Given { count, at } in given {
        let extents = count * u32::try_from(at.len()).unwrap_or(1);
        let stripes: Vec<Part> = at.into_iter().map(|(pv, extent)| Part::Pv { pv, extent }).collect();
        let stripe_size = if stripes.len() > 1 { stripe_size } else { 0 };
        let kind = SegmentKind::Striped(Striped { stripe_size, stripes });
        lv.segments.push(Segment::new(lv.extents(), extents, kind));
    }
    merge(lv);
}

/// Joins striped segments of which the second one goes on where the first one ends.
pub(crate) fn merge(lv: &mut LogicalVolume) {
    let mut merged: Vec<Segment> = Vec::with_capacity(lv.segments.len());
    for segment in lv.segments.drain(..) {
        match merged.last_mut() {
            Some(last) if goes_on(last, &segment) => last.extent_count += segment.extent_count,
            _ => merged.push(segment),
        }
    }
    lv.segments = merged;
}

fn goes_on(first: &Segment, second: &Segment) -> bool {
    let (SegmentKind::Striped(one), SegmentKind::Striped(other)) = (&first.kind, &second.kind) else {
        return false;
    };
    let count = first.part_extents();
    let is_next = |(one, other): (&Part, &Part)| match (one, other) {
        (Part::Pv { pv, extent }, Part::Pv { pv: next, extent: at }) => pv == next && extent + count == *at,
        _ => false,
    };
    (one.stripes.len(), one.stripe_size, &first.tags)
        == (other.stripes.len(), other.stripe_size, &second.tags)
        && first.unknown.is_empty()
        && second.unknown.is_empty()
        && one.stripes.iter().zip(&other.stripes).all(is_next)
}

/// No larger than the LV, and with no more regions than the bitmap has bits.
pub(crate) fn region_size_for(group: &VolumeGroup, extents: u32, wanted: u32) -> u32 {
    let sectors = u64::from(extents) * u64::from(group.extent_size);
    let mut region = u64::from(wanted.max(1));
    if region > sectors {
        region = 1 << sectors.max(1).ilog2();
    }
    while region < sectors / REGIONS_MAX {
        region *= 2;
    }
    u32::try_from(region).unwrap_or(1 << 31)
}

/// Extents that the state and the bitmap of an image need.
pub(crate) fn metadata_extents(group: &VolumeGroup, extents: u32, region_size: u32) -> u32 {
    let regions = u64::from(extents) * u64::from(group.extent_size) / u64::from(region_size.max(1));
    let sectors = (2 * 4096 + regions.div_ceil(8)).div_ceil(512);
    u32::try_from(sectors.div_ceil(group.extent_size.into())).unwrap_or(u32::MAX)
}

/// Adds a raid1 with its images, each behind its metadata.
#[expect(clippy::too_many_arguments, reason = "all of them are of one wish")]
fn raid1(
    group: &mut VolumeGroup,
    mut lv: LogicalVolume,
    extents: u32,
    images: usize,
    region_size: u32,
    choice: &Choice,
    is_at_most: bool,
    occasion: &mut Occasion<'_>,
) -> Result<(), Refusal> {
    let metadata = metadata_extents(group, extents, region_size);
    let extents = if is_at_most { extents } else { extents.saturating_add(metadata) };
    let grow = Grow { lv: &lv, extents, legs: images, is_striped: false, is_at_most };
    let given = grow.allocate(group, choice)?;
    let mut legs = Vec::with_capacity(images);
    let mut parts = Vec::with_capacity(2 * images);
    for leg in 0..images {
        let mut image = occasion.new_lv(format!("{}_rimage_{leg}", lv.name), Flags::READ.with(&Flags::WRITE));
        let mut state = occasion.new_lv(format!("{}_rmeta_{leg}", lv.name), Flags::READ.with(&Flags::WRITE));
        (image.allocation, state.allocation) = (lv.allocation, lv.allocation);
        let mut before = metadata;
        for part in &given {
            let (pv, extent) = part.at[leg];
            let first = before.min(part.count);
            before -= first;
            let place = |count, extent| vec![Given { count, at: vec![(pv, extent)] }];
            if first > 0 {
                append(&mut state, place(first, extent), 0);
            }
            if part.count > first {
                append(&mut image, place(part.count - first, extent + first), 0);
            }
        }
        if image.segments.is_empty() {
            return Err(Refusal::Unsuitable("", lv.name, 1));
        }
        legs.push(RaidLeg { metadata: Some(state.name.clone()), image: image.name.clone() });
        parts.extend([image, state]);
    }
    let raid = Raid { level: "raid1".to_owned(), region_size: Some(region_size), legs, ..Raid::default() };
    lv.segments = vec![Segment::new(0, parts[0].extents(), SegmentKind::Raid(raid))];
    group.lvs.push(lv);
    group.lvs.extend(parts);
    Ok(())
}
