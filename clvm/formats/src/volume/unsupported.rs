//! Volumes with segment types that Plinth can read but not operate on: cache, writecache, integrity, VDO, nested mirrors and RAID levels
//! other than 1 and 10.
//!
//! Such a segment depends on the size and layout of the volumes around it. Operations that change a layout therefore call [`check`] first.

use std::collections::BTreeMap;

use crate::metadata::VolumeGroup;
use crate::metadata::text::{Item, Value};
use crate::metadata::vg::{Flags, LogicalVolume, Segment, SegmentKind, SegmentSupport};
use crate::volume::VgChangeError;
use crate::volume::mirror_parts::MirrorParts;

/// The first segment type of `lv` that is not supported.
fn unsupported_type<'g>(group: &VolumeGroup, lv: &'g LogicalVolume) -> Option<&'g str> {
    let is_unsupported = |segment: &&Segment| match segment.descriptor().support {
        SegmentSupport::Full => match &segment.kind {
            SegmentKind::Raid(raid) => !raid.has_supported_layout(),
            SegmentKind::Mirror(_) => !lv.flags.has(&Flags::PVMOVE) && MirrorParts::of(group, lv).is_none(),
            _ => false,
        },
        SegmentSupport::ReportOnly => true,
    };
    lv.segments.iter().find(is_unsupported).map(Segment::type_name)
}

/// Returns the LV names that an opaque segment may refer to. Every string in the segment counts, because the meaning of its fields is
/// unknown.
fn opaque_references(segment: &Segment) -> Vec<&str> {
    if !matches!(segment.kind, SegmentKind::Other(_)) {
        return Vec::new();
    }

    let values = segment.unknown.iter().flat_map(|unknown| match &unknown.entry.item {
        Item::Value(value) => std::slice::from_ref(value),
        Item::List { values, .. } => &values[..],
        Item::Section(_) => &[],
    });

    values.filter_map(|value| if let Value::Text(text) = value { Some(&**text) } else { None }).collect()
}

/// Whether an opaque segment refers to the volume, so that removing it would leave a dangling name.
pub(crate) fn is_referenced(group: &VolumeGroup, name: &str) -> bool {
    group.lvs.iter().flat_map(|lv| &lv.segments).any(|segment| opaque_references(segment).contains(&name))
}

/// Returns the affected volumes, each with the unsupported segment type that affects it. A volume with an unsupported segment is
/// affected. So are its components and the volumes that are stacked on it.
pub fn affected(group: &VolumeGroup) -> BTreeMap<&str, &str> {
    let roots: BTreeMap<&str, &str> =
        group.lvs.iter().filter_map(|lv| Some((lv.name.as_str(), unsupported_type(group, lv)?))).collect();
    if roots.is_empty() {
        return roots;
    }

    let mut upward = Vec::new();
    let mut downward = Vec::new();

    for lv in &group.lvs {
        for segment in &lv.segments {
            let mut lower = opaque_references(segment);
            segment.for_each_underlying_lv(|name| lower.push(name));
            upward.extend(lower.iter().map(|name| (*name, lv.name.as_str())));

            // A pool is not a component of its thin volumes.
            if segment.descriptor().owns_underlying_lvs {
                downward.extend(lower.iter().map(|name| (lv.name.as_str(), *name)));
            }
        }
    }

    let mut affected = reachable(roots.clone(), &upward);
    affected.extend(reachable(roots, &downward));
    affected
}

/// Extends `found` along `edges`, each of which leads from its first name to its second.
fn reachable<'g>(
    mut found: BTreeMap<&'g str, &'g str>,
    edges: &[(&'g str, &'g str)],
) -> BTreeMap<&'g str, &'g str> {
    loop {
        let before = found.len();
        for (from, to) in edges {
            if let Some(kind) = found.get(from).copied() {
                found.entry(to).or_insert(kind);
            }
        }

        if found.len() == before {
            return found;
        }
    }
}

/// Refuses `operation` on a volume that is [`affected`] by an unsupported segment type.
///
/// # Errors
/// The volume is affected.
pub fn check(group: &VolumeGroup, name: &str, operation: &'static str) -> Result<(), VgChangeError> {
    affected(group).get(name).map_or(Ok(()), |kind| Err(refusal(group, name, kind, operation)))
}

pub(crate) fn refusal(group: &VolumeGroup, name: &str, kind: &str, operation: &'static str) -> VgChangeError {
    VgChangeError::Unsupported {
        operation,
        lv: format!("{}/{name}", group.name),
        segment_type: kind.to_owned(),
    }
}
