//! Finds the images and the log of a volume of lvm2's `mirror` segment type.

use crate::metadata::vg::{Flags, Segment, SegmentArea, SegmentKind};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::extent_map::pvs;
use crate::volume::segment_limits::REGION_SIZE;

/// The maximum number of images of a mirror.
pub(crate) const IMAGES_MAX: usize = 8;

/// The stripe count of an image, and the stripe size in sectors.
pub(crate) type Stripes = (usize, u32);

/// The sub-LVs of a mirror.
#[derive(Clone, Debug)]
pub struct MirrorParts<'g> {
    /// The images, in order. There are at least two.
    pub images: Vec<&'g LogicalVolume>,
    /// The disk log.
    pub log: Option<&'g LogicalVolume>,
    /// The region size in sectors.
    pub region_size: u32,
}

impl<'g> MirrorParts<'g> {
    /// Returns `None` unless `lv` is a mirror with one segment, whose images and log are linear or striped volumes. That excludes
    /// pvmove's volumes, mirrored logs, and the temporary layer of a conversion that lvm2 has not finished.
    pub fn of(group: &'g VolumeGroup, lv: &LogicalVolume) -> Option<MirrorParts<'g>> {
        let [Segment { kind: SegmentKind::Mirror(mirror), .. }] = &lv.segments[..] else { return None };
        let plain = |name: &String| {
            let is_striped = |segment: &Segment| matches!(segment.kind, SegmentKind::Striped(_));
            group.lv(name).filter(|part| part.segments.iter().all(is_striped))
        };

        let image = |area: &SegmentArea| match area {
            SegmentArea::Lv { name, extent: 0 } => plain(name),
            _ => None,
        };

        let images: Vec<&LogicalVolume> = mirror.images.iter().map(image).collect::<Option<_>>()?;
        let log = match &mirror.log {
            Some(name) => Some(plain(name)?),
            None => None,
        };

        let region_size = mirror.region_size.unwrap_or(REGION_SIZE);
        (images.len() >= 2 && !lv.flags.has(&Flags::PVMOVE)).then_some(MirrorParts {
            images,
            log,
            region_size,
        })
    }

    /// Like [`MirrorParts::of`], for the LV with this name.
    pub fn named(group: &'g VolumeGroup, name: &str) -> Option<MirrorParts<'g>> {
        MirrorParts::of(group, group.lv(name)?)
    }

    /// Returns the images and the log.
    pub fn all(&self) -> impl Iterator<Item = &'g LogicalVolume> {
        self.images.iter().copied().chain(self.log)
    }

    /// Returns the stripe count and stripe size at the end of the first image.
    pub(crate) fn stripes(&self) -> Stripes {
        match self.images[0].segments.last().map(|segment| &segment.kind) {
            Some(SegmentKind::Striped(striped)) => (striped.stripes.len().max(1), striped.stripe_size),
            _ => (1, 0),
        }
    }

    /// Whether an image has the REBUILD flag.
    pub fn is_rebuilding(&self) -> bool {
        self.images.iter().any(|image| image.flags.has(&Flags::REBUILD))
    }

    /// Returns the names of the parts that have extents on missing PVs.
    pub fn lost(&self, group: &VolumeGroup) -> Vec<String> {
        self.all().filter(|part| is_lost(group, part)).map(|part| part.name.clone()).collect()
    }

    /// Whether an image that has the mirror's data remains after the `removed` parts are gone.
    pub fn survives(&self, removed: &[String]) -> bool {
        let mut remaining =
            self.images.iter().enumerate().filter(|(_, image)| !removed.contains(&image.name));
        remaining.next().is_some_and(|(at, image)| at == 0 || !image.flags.has(&Flags::REBUILD))
    }
}

/// Whether an image or log has extents on a PV with the MISSING flag.
pub fn is_lost(group: &VolumeGroup, part: &LogicalVolume) -> bool {
    pvs(group, &part.name).iter().any(|pv| group.pvs[*pv].flags.has(&Flags::MISSING))
}
