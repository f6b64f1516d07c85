//! Creates LVs that have their own extents: linear, striped, raid1, raid10 and mirror.

use crate::metadata::vg::{Allocation, Flags, Raid, RaidLeg, Segment, SegmentKind};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::allocate::AllocatedAreas;
use crate::volume::change_context::{begin_change, finish_change};
use crate::volume::growth::{GrowRequest, append, check_stripes, round_to_stripe_boundary};
use crate::volume::mirror::{MirrorLayout, add_mirror};
use crate::volume::names::{check_tag, new_name};
use crate::volume::pv_selection::PvSelection;
pub use crate::volume::segment_limits::{ERROR_SEGMENT_TYPE, IMAGES_MAX, STRIPES_MAX, ZERO_SEGMENT_TYPE};
use crate::volume::segment_limits::{REGION_SIZE, STRIPE_SIZE_MIN, metadata_extents, region_size_for};
use crate::volume::{ChangeContext, ChangeResult, SizeSpec, VgChangeError, display_size};

/// The maximum number of mirrored pairs of a raid10.
const RAID10_STRIPES_MAX: usize = 16;

/// The layout of a new LV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LvLayout {
    /// Striped over several areas of equal size.
    Striped {
        /// The number of stripes. 1 means linear.
        stripes: usize,
        /// The stripe size in sectors.
        stripe_size: u32,
    },
    /// Mirrored on several PVs.
    Raid1 {
        /// The number of images, including the first.
        images: usize,
        /// The region size in sectors, or `None` for the default.
        region_size: Option<u32>,
        /// Skip the initial sync, because the images are already identical or their contents do not matter.
        is_synced: bool,
    },
    /// Striped over mirrored pairs.
    Raid10 {
        /// The number of pairs.
        stripes: usize,
        /// The stripe size in sectors.
        stripe_size: u32,
        /// The region size in sectors, or `None` for the default.
        region_size: Option<u32>,
        /// Skip the initial sync.
        is_synced: bool,
    },
    /// Mirrored with the `mirror` segment type.
    Mirror {
        /// The images and the log.
        layout: MirrorLayout,
        /// The number of stripes of each image, and their size in sectors.
        stripes: (usize, u32),
        /// Skip the initial sync.
        is_synced: bool,
    },
    /// Without any PV: [`ZERO_SEGMENT_TYPE`] or [`ERROR_SEGMENT_TYPE`].
    Virtual(&'static str),
}

impl LvLayout {
    /// The linear layout.
    pub const LINEAR: LvLayout = LvLayout::Striped { stripes: 1, stripe_size: 0 };
}

/// An `lvcreate` request.
#[derive(Clone, Debug)]
pub struct CreateLv<'a> {
    /// The name. If `None`, it is `lvol` followed by a number.
    pub name: Option<&'a str>,
    /// The size.
    pub size: SizeSpec,
    /// The layout.
    pub layout: LvLayout,
    /// The PVs and extents to allocate from.
    pub choice: PvSelection,
    /// The allocation policy, or `None` to use the VG's.
    pub allocation: Option<Allocation>,
    /// The tags, in order.
    pub tags: Vec<String>,
    /// Create the LV read-only (`-pr`).
    pub is_read_only: bool,
}

impl CreateLv<'_> {
    /// Returns a request for a linear LV of this size, anywhere in `group`.
    pub fn linear(group: &VolumeGroup, size: SizeSpec) -> CreateLv<'static> {
        let layout = LvLayout::LINEAR;
        let choice = PvSelection::all(group);
        CreateLv { name: None, size, layout, choice, allocation: None, tags: Vec::new(), is_read_only: false }
    }
}

/// Creates an LV.
///
/// # Errors
/// There is not enough free space, or the request is invalid.
pub fn create(group: &VolumeGroup, request: &CreateLv<'_>, context: &mut ChangeContext<'_>) -> ChangeResult {
    let mut next = begin_change(group)?;
    let name = new_name(group, request.name)?;
    request.tags.iter().try_for_each(|tag| check_tag(tag))?;

    let extents = request.size.extents(group, &request.choice, context)?;
    let mut flags = Flags::READ.with(&Flags::VISIBLE);
    flags.set(&Flags::WRITE, !request.is_read_only);

    let mut lv = context.new_lv(name, flags);
    lv.allocation = request.allocation.filter(|policy| *policy != Allocation::Inherit);
    lv.tags.clone_from(&request.tags);

    match request.layout {
        LvLayout::Virtual(kind) => {
            // Like lvm2, limit a percentage to the free extents, although the LV uses none.
            let free =
                u32::try_from(PvSelection::all(group).free(&crate::volume::extent_map::ExtentMap::of(group)))
                    .unwrap_or(u32::MAX);
            let extents = if request.size.allows_fewer() && free > 0 { extents.min(free) } else { extents };
            lv.segments = vec![Segment::new(0, extents, SegmentKind::Other(kind.to_owned()))];
            next.lvs.push(lv);
        }
        LvLayout::Striped { stripes, stripe_size } => {
            let stripe_size = check_stripes(group, &request.choice, lv.allocation, stripes, stripe_size)?;
            let extents = round_to_stripe_boundary(group, extents, stripes, context)?;
            let grow = GrowRequest {
                lv: &lv,
                extents,
                legs: stripes,
                is_striped: true,
                allows_fewer: request.size.allows_fewer(),
            };

            let allocated = grow.allocate(&next, &request.choice)?;
            append(&mut lv, allocated, stripe_size);
            next.lvs.push(lv);
        }
        LvLayout::Raid1 { images, region_size, is_synced } => {
            if !(2..=IMAGES_MAX).contains(&images) {
                return Err(VgChangeError::Images(lv.name, images));
            }

            lv.flags.set(&Flags::NOTSYNCED, is_synced);
            let region_size = region_size_for(group, extents, region_size.unwrap_or(REGION_SIZE));
            let allows_fewer = request.size.allows_fewer();

            // A percentage of the free extents covers all images together.
            let extents = if allows_fewer { extents / images as u32 } else { extents };
            let raid = Raid { level: "raid1".to_owned(), region_size: Some(region_size), ..Raid::default() };
            add_raid(&mut next, lv, raid, (images, extents), request, context)?;
        }
        LvLayout::Mirror { layout, stripes: (stripes, stripe_size), is_synced } => {
            let stripes =
                (stripes, check_stripes(group, &request.choice, lv.allocation, stripes, stripe_size)?);
            lv.flags.set(&Flags::NOTSYNCED, is_synced);

            let size = (extents, request.size.allows_fewer());
            next = add_mirror(&next, lv, size, (layout, stripes, &request.choice), context)?;
        }
        LvLayout::Raid10 { stripes, stripe_size, region_size, is_synced } => {
            lv.flags.set(&Flags::NOTSYNCED, is_synced);
            let raid = raid10(group, extents, (stripes, stripe_size), region_size)?;
            let image_extents = if request.size.allows_fewer() {
                extents / (2 * stripes) as u32
            } else {
                round_to_stripe_boundary(group, extents, stripes, context)? / stripes as u32
            };

            add_raid(&mut next, lv, raid, (2 * stripes, image_extents), request, context)?;
        }
    }

    finish_change(next)
}

/// Returns the fields of a new raid10, without its legs.
fn raid10(
    group: &VolumeGroup,
    extents: u32,
    (stripes, stripe_size): (usize, u32),
    region_size: Option<u32>,
) -> Result<Raid, VgChangeError> {
    if !(2..=RAID10_STRIPES_MAX).contains(&stripes) {
        return Err(VgChangeError::Raid10("the number of stripes must be between 2 and 16"));
    }

    let stripe_size = stripe_size.min(group.extent_size);
    if stripe_size < STRIPE_SIZE_MIN
        || !stripe_size.is_power_of_two()
        || !group.extent_size.is_multiple_of(stripe_size)
    {
        return Err(VgChangeError::StripeSize(display_size(stripe_size.into())));
    }

    let region_size = region_size_for(group, extents, region_size.unwrap_or(REGION_SIZE)).max(stripe_size);
    if !region_size.is_power_of_two() {
        return Err(VgChangeError::Raid10("the region size must be a power of 2"));
    }

    Ok(Raid {
        level: "raid10".to_owned(),
        data_copies: Some(2),
        region_size: Some(region_size),
        stripe_size: Some(stripe_size),
        ..Raid::default()
    })
}

/// Adds a raid with `images` images of `extents` extents, each placed directly after its metadata.
fn add_raid(
    group: &mut VolumeGroup,
    mut lv: LogicalVolume,
    raid: Raid,
    (images, extents): (usize, u32),
    request: &CreateLv<'_>,
    context: &mut ChangeContext<'_>,
) -> Result<(), VgChangeError> {
    let choice = &request.choice;
    let allows_fewer = request.size.allows_fewer();
    let stripes = raid.data_copies.map_or(1, |copies| images as u32 / copies);
    let metadata =
        metadata_extents(group, extents.saturating_mul(stripes), raid.region_size.unwrap_or(REGION_SIZE));
    let extents = if allows_fewer { extents } else { extents.saturating_add(metadata) };
    let grow = GrowRequest { lv: &lv, extents, legs: images, is_striped: false, allows_fewer };
    let allocated = grow.allocate(group, choice)?;

    let mut legs = Vec::with_capacity(images);
    let mut sub_lvs = Vec::with_capacity(2 * images);

    for leg in 0..images {
        let mut image = context.new_lv(format!("{}_rimage_{leg}", lv.name), Flags::READ.with(&Flags::WRITE));
        let mut rmeta = context.new_lv(format!("{}_rmeta_{leg}", lv.name), Flags::READ.with(&Flags::WRITE));
        image.allocation = lv.allocation;
        rmeta.allocation = lv.allocation;

        let mut metadata_remaining = metadata;
        for part in &allocated {
            let (pv, extent) = part.at[leg];
            let metadata_count = metadata_remaining.min(part.count);
            metadata_remaining -= metadata_count;

            let area = |count, extent| vec![AllocatedAreas { count, at: vec![(pv, extent)] }];
            if metadata_count > 0 {
                append(&mut rmeta, area(metadata_count, extent), 0);
            }

            if part.count > metadata_count {
                append(&mut image, area(part.count - metadata_count, extent + metadata_count), 0);
            }
        }

        if image.segments.is_empty() {
            return Err(VgChangeError::Unsuitable("", lv.name, 1));
        }

        legs.push(RaidLeg { metadata: Some(rmeta.name.clone()), image: image.name.clone() });
        sub_lvs.extend([image, rmeta]);
    }

    lv.segments =
        vec![Segment::new(0, sub_lvs[0].extents() * stripes, SegmentKind::Raid(Raid { legs, ..raid }))];
    group.lvs.push(lv);
    group.lvs.extend(sub_lvs);
    Ok(())
}
