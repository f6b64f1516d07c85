//! Read-only activation of the components of an inactive raid, mirror or thin pool.
//!
//! A component and the volume that owns it are never active together, because the component's device would show data that is changing.

use std::collections::BTreeMap;

use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::{VgChangeError, component};

use crate::error::VolumeError;
use crate::group::ActivationMode;
use crate::spec::build_specs;

type RequestedLvs = BTreeMap<Uuid, ActivationMode>;

/// Returns the UUID of an LV that may be activated, and whether it is a component. `visible` is the result of [`VolumeGroup::visible`].
///
/// # Errors
/// The LV does not exist, or is hidden and cannot have a device.
pub(crate) fn find_activatable(
    vg: &VolumeGroup,
    visible: &[bool],
    name: &str,
) -> Result<(Uuid, bool), VolumeError> {
    let index = vg.lvs.iter().position(|lv| lv.name == name);
    let index = index.ok_or_else(|| VgChangeError::NoLv(name.to_owned(), vg.name.clone()))?;
    let lv = &vg.lvs[index];
    let is_hidden = visible.get(index) != Some(&true);

    // The cluster lock of a component would not exclude its owner on other nodes.
    if is_hidden && (vg.is_shared() || component::owner(vg, lv).is_none()) {
        let message = format!("{}/{name} is part of another volume; activate that volume instead", vg.name);
        return Err(VolumeError::new(message));
    }

    Ok((lv.uuid, is_hidden))
}

/// Drops the LVs that lose their device when `before` becomes `next`, because they are removed or become hidden.
pub(crate) fn retain_activatable(requested: &mut RequestedLvs, before: &VolumeGroup, next: &VolumeGroup) {
    let visible = next.visible();
    let is_component = |vg: &VolumeGroup, uuid: Uuid| {
        !vg.is_shared() && vg.lvs.iter().any(|lv| lv.uuid == uuid && component::owner(vg, lv).is_some())
    };

    requested.retain(|uuid, _| {
        next.lvs.iter().zip(&visible).any(|(lv, is_visible)| lv.uuid == *uuid && *is_visible)
            || is_component(before, *uuid) && is_component(next, *uuid)
    });
}

/// Refuses to have a component active together with a volume that is stacked on it.
///
/// # Errors
/// Both are among the `requested` LVs.
pub(crate) fn check_owners_inactive(vg: &VolumeGroup, requested: &RequestedLvs) -> Result<(), VolumeError> {
    let hidden = vg
        .lvs
        .iter()
        .zip(vg.visible())
        .filter(|(lv, is_visible)| !is_visible && requested.contains_key(&lv.uuid));

    for (lv, owner) in hidden.filter_map(|(lv, _)| Some((lv, component::owner(vg, lv)?))) {
        let others: Vec<Uuid> = requested.keys().copied().filter(|uuid| *uuid != lv.uuid).collect();
        if build_specs(vg, &others, &|_| true)?.iter().any(|spec| spec.uuid == lv.uuid) {
            return Err(VolumeError::busy(format!(
                "{0}/{1} and its component {0}/{2} cannot be active at the same time. Deactivate the other one first.",
                vg.name, owner.name, lv.name
            )));
        }
    }

    Ok(())
}
