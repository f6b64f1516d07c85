//! External origins: read-only LVs outside a pool that supply the unwritten chunks of thin volumes.
//!
//! The thin volumes keep no copy of the origin's data, so the origin's contents and size must never change. [`check_preserved`]
//! enforces that for every change of a VG.

use crate::metadata::vg::{Flags, SegmentKind};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::change_context::finish_change;
use crate::volume::names::new_name;
use crate::volume::pool_convert::thin_pool;
use crate::volume::thin::{CreateThin, ThinSource, create_thin};
use crate::volume::thin_relations::pending_merges;
pub use crate::volume::thin_relations::{is_origin, name_of};
use crate::volume::{ChangeContext, ChangeResult, SizeSpec, VgChangeError, snapshot};

/// Returns an LV, its external origin, that origin's external origin, and so on.
pub fn chain<'g>(group: &'g VolumeGroup, lv: &'g LogicalVolume) -> impl Iterator<Item = &'g LogicalVolume> {
    std::iter::successors(Some(lv), |lv| group.lv(name_of(lv)?)).take(group.lvs.len())
}

/// Returns the reason why an LV cannot supply constant data, apart from its permission.
fn unsuitability(group: &VolumeGroup, lv: &LogicalVolume) -> Option<&'static str> {
    let name = lv.name.as_str();
    let is_merging = snapshot::all(group).any(|snapshot| snapshot.is_merging && snapshot.origin == name)
        || pending_merges(group).any(|(snapshot, origin)| snapshot.name == name || origin.name == name);

    if group.is_shared() {
        Some("the volume group is shared")
    } else if snapshot::snapshot_of_cow_store(group, name).is_some() {
        Some("it is a snapshot")
    } else if thin_pool(group, name).is_some() {
        Some("it is a thin pool")
    } else if is_merging {
        Some("it takes part in a snapshot merge")
    } else if !lv.flags.has(&Flags::VISIBLE) || lv.segments.iter().any(|s| s.descriptor().is_link) {
        Some("it is hidden")
    } else {
        None
    }
}

fn refusal(group: &VolumeGroup, name: &str, reason: &'static str) -> VgChangeError {
    VgChangeError::ExternalOrigin(format!("{}/{name}", group.name), reason)
}

/// Looks up an LV, and checks that thin volumes can use it as their external origin.
///
/// # Errors
/// The LV does not exist, or its contents could change.
pub fn check<'g>(group: &'g VolumeGroup, name: &str) -> Result<&'g LogicalVolume, VgChangeError> {
    let lv = group.lv(name).ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?;
    let writable = lv.flags.has(&Flags::WRITE).then_some("it must be read-only (lvchange -pr)");
    unsuitability(group, lv).or(writable).map_or(Ok(lv), |reason| Err(refusal(group, name, reason)))
}

/// Refuses a change that resizes an external origin, or that allows its contents to change. An origin that was already unusable does
/// not block the change, so that it can be corrected.
///
/// # Errors
/// The change would corrupt a thin volume.
pub fn check_preserved(before: &VolumeGroup, next: &VolumeGroup) -> Result<(), VgChangeError> {
    let mut thins = next.lvs.iter().filter_map(|lv| Some((lv.uuid, name_of(lv)?))).peekable();
    if thins.peek().is_none() {
        return Ok(());
    }

    let old_lvs = before.by_uuid();
    let mut checked = Vec::new();

    for (thin, name) in thins {
        let Some(old_name) = old_lvs.get(&thin).and_then(|lv| name_of(lv)) else { continue };
        if checked.contains(&name) {
            continue;
        }

        checked.push(name);
        let Ok(old) = check(before, old_name) else { continue };
        let reason = match check(next, name) {
            Ok(new) if new.extents() == old.extents() => continue,
            Ok(_) => "its size cannot change",
            Err(_) if next.is_shared() => "its volume group cannot be shared",
            Err(_) => "it must stay a read-only volume with the same contents",
        };

        return Err(VgChangeError::ExternalOriginChanged(format!("{}/{old_name}", before.name), reason));
    }

    Ok(())
}

/// `lvcreate -s ORIGIN --thinpool POOL`: creates a thin volume that starts with the contents of `origin`.
///
/// # Errors
/// The LV cannot be an external origin, or the pool cannot take another volume.
pub fn create_snapshot(
    group: &VolumeGroup,
    name: Option<&str>,
    (pool, origin): (&str, &str),
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let extents = check(group, origin)?.extents();
    check_supported(group, origin)?;

    let name = new_name(group, name)?;
    let request =
        CreateThin { name: Some(&name), pool, content: ThinSource::New(SizeSpec::Extents(extents)) };
    let mut next = create_thin(group, &request, context)?;
    for segment in next.lv_mut(&name).into_iter().flat_map(|lv| &mut lv.segments) {
        if let SegmentKind::Thin(thin) = &mut segment.kind {
            thin.external_origin = Some(origin.to_owned());
        }
    }

    finish_change(next)
}

fn check_supported(group: &VolumeGroup, origin: &str) -> Result<(), VgChangeError> {
    if crate::volume::pvmove::is_moving(group, origin) {
        return Err(refusal(group, origin, "its extents are being moved"));
    }
    crate::volume::unsupported::check(group, origin, "take a thin snapshot of")
}

/// `lvconvert --thin`: moves the extents of the LV `name` to a new read-only LV, and makes `name` a thin volume on that origin. The
/// LV keeps its UUID and its contents, so it may be in use.
///
/// # Errors
/// The LV cannot be an external origin, or the pool cannot take another volume.
pub fn convert(
    group: &VolumeGroup,
    name: &str,
    (pool, origin_name): (&str, Option<&str>),
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let lv = group.lv(name).ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?;
    let has_snapshots = snapshot::has_snapshots(group, name).then_some("it has snapshots");
    if let Some(reason) = unsuitability(group, lv).or(has_snapshots) {
        return Err(refusal(group, name, reason));
    }

    let origin_name = new_name(group, origin_name)?;
    let mut renamed = group.clone();

    // References to the LV follow its data, so that thin volumes on it do not get another layer.
    crate::volume::rename::rename_with_sub_lvs(&mut renamed, name, &origin_name)?;
    let mut flags = Flags::READ.with(&Flags::VISIBLE);
    flags.set(&Flags::NOTSYNCED, lv.flags.has(&Flags::NOTSYNCED));

    let identity = context.new_lv(origin_name.clone(), flags);
    if let Some(origin) = renamed.lv_mut(&origin_name) {
        let segments = std::mem::take(&mut origin.segments);
        *origin = LogicalVolume { segments, allocation: lv.allocation, ..identity };
    }

    let mut next = create_snapshot(&renamed, Some(name), (pool, &origin_name), context)?;
    if let Some(thin) = next.lv_mut(name) {
        *thin = LogicalVolume { segments: std::mem::take(&mut thin.segments), ..lv.clone() };
        thin.flags.set(&Flags::NOTSYNCED, false);
    }

    finish_change(next)
}
