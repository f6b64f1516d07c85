//! Renames VGs and LVs.

use crate::metadata::VolumeGroup;
use crate::metadata::text::{Entry, Item, Value};
use crate::metadata::vg::{Flags, check_name};
use crate::volume::change_context::{
    begin_change_allowing_exported, begin_change_allowing_missing_pvs, finish_change,
};
use crate::volume::names::check_lv_name;
use crate::volume::remove::has_known_segment_types;
use crate::volume::{ChangeResult, VgChangeError};

/// `vgrename`: renames a VG.
///
/// # Errors
/// The name is invalid.
pub fn rename_group(group: &VolumeGroup, name: &str) -> ChangeResult {
    if name == group.name {
        return Err(VgChangeError::SameGroupName);
    }

    check_name(name).map_err(|_| VgChangeError::GroupName(name.to_owned()))?;
    let mut next = begin_change_allowing_exported(group)?;
    name.clone_into(&mut next.name);
    Ok(next)
}

/// `lvrename`: renames an LV and its sub-LVs.
///
/// # Errors
/// The LV does not exist, or the name is taken or reserved.
pub fn rename(group: &VolumeGroup, old: &str, new: &str) -> ChangeResult {
    check_lv_name(new)?;
    if old == new {
        return Err(VgChangeError::SameName);
    }

    let mut next = begin_change_allowing_missing_pvs(group)?;
    let at = group.lvs.iter().position(|lv| lv.name == old);
    let at = at.ok_or_else(|| VgChangeError::NoLv(old.to_owned(), group.name.clone()))?;
    if !group.visible()[at] {
        return Err(VgChangeError::Hidden(old.to_owned()));
    }
    if group.lv(new).is_some() {
        return Err(VgChangeError::Exists(new.to_owned(), group.name.clone()));
    }
    if group.lvs[at].flags.has(&Flags::LOCKED) {
        return Err(VgChangeError::Locked("rename", old.to_owned()));
    }
    if !has_known_segment_types(&group.lvs[at]) {
        return Err(VgChangeError::Unknown(group.name.clone()));
    }

    rename_with_sub_lvs(&mut next, old, new)?;
    finish_change(next)
}

/// Renames an LV, its sub-LVs and all references to them. The name may be a reserved one.
pub(crate) fn rename_with_sub_lvs(next: &mut VolumeGroup, old: &str, new: &str) -> Result<(), VgChangeError> {
    let mut names = vec![(old.to_owned(), new.to_owned())];
    names.extend(prefixed_sub_lvs(next, old).into_iter().map(|sub_lv| {
        let renamed = format!("{new}{}", &sub_lv[old.len()..]);
        (sub_lv, renamed)
    }));

    let renamed = |name: &str| names.iter().find(|(old, _)| old == name).map(|(_, new)| new.clone());
    let rename = |name: &mut String| {
        if let Some(new) = renamed(name) {
            *name = new;
        }
    };

    let mut is_safe = true;
    for lv in &mut next.lvs {
        for segment in &mut lv.segments {
            segment.for_each_lv_mut(rename);
            is_safe &= segment.unknown.iter_mut().all(|unknown| rename_in(&mut unknown.entry, &renamed));
        }
        rename(&mut lv.name);
    }

    is_safe &= next.unknown.iter_mut().all(|unknown| rename_in(&mut unknown.entry, &renamed));
    if is_safe { Ok(()) } else { Err(VgChangeError::Unknown(next.name.clone())) }
}

/// Returns the sub-LVs whose names start with the LV's own, such as `r1_rimage_0` for `r1`.
fn prefixed_sub_lvs(group: &VolumeGroup, name: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = vec![name.to_owned()];
    let origin = crate::volume::snapshot::virtual_origin(group, name);
    let has_prefix = |sub_lv: &str| sub_lv.strip_prefix(name).is_some_and(|rest| rest.starts_with('_'));

    found.extend(origin.filter(|origin| has_prefix(origin)).map(str::to_owned));
    while let Some(upper) = rest.pop() {
        let Some(lv) = group.lv(&upper) else { continue };
        // A thin volume's pool and external origin are not its sub-LVs.
        for segment in lv.segments.iter().filter(|segment| segment.descriptor().owns_underlying_lvs) {
            segment.for_each_underlying_lv(|below| {
                if has_prefix(below) && !found.iter().any(|known| known == below) {
                    found.push(below.to_owned());
                    rest.push(below.to_owned());
                }
            });
        }
    }

    found
}

/// The fields of unrecognized segment types that are known to hold LV names.
const LV_NAME_FIELDS: [&str; 9] = [
    "data",
    "metadata",
    "cache_pool",
    "origin",
    "raid0_lvs",
    "raids",
    "descendants",
    "vdo_pool",
    "writecache",
];

/// Renames LVs within an unrecognized entry. Returns whether every replaced string is known to be an LV name.
fn rename_in(entry: &mut Entry<'static>, renamed: &impl Fn(&str) -> Option<String>) -> bool {
    let is_name = LV_NAME_FIELDS.contains(&&*entry.key);
    let value = |value: &mut Value<'static>| {
        let Value::Text(text) = value else { return true };
        let Some(new) = renamed(text) else { return true };
        *text = new.into();
        is_name
    };

    match &mut entry.item {
        Item::Value(one) => value(one),
        Item::List { values, .. } => values.iter_mut().all(value),
        Item::Section(section) => section.entries.iter_mut().all(|entry| rename_in(entry, renamed)),
    }
}
