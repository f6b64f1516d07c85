//! Resolves operands (names, paths and tags) to VGs, LVs and PVs. A missing object is reported, and the others are still
//! processed.

use clvm_formats::metadata::vg::{Flags, PhysicalVolume};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};

use crate::error::{CommandError, CommandResult};
use crate::inaccessible_vgs;
use crate::inventory::{Inventory, VgView};
use crate::report_row::{ReportRow, is_duplicate};
use crate::session::CommandSession;

pub struct ResolvedOperands<T> {
    /// The objects, in VG order.
    pub found: Vec<T>,
    /// An error if an operand was not found. The error has already been printed.
    pub result: CommandResult,
}

/// Strips the `/dev/` or `/dev/mapper/` prefix from a name, leaving `VG` or `VG/LV`.
pub fn strip_dev_prefix(name: &str) -> String {
    if let Some(mapped) = name.strip_prefix("/dev/mapper/") {
        // The form is VG-LV, and each dash within a name is doubled.
        let marked = mapped.replace("--", "\0");
        return marked.replacen('-', "/", 1).replace('\0', "-");
    }
    name.strip_prefix("/dev/").unwrap_or(name).to_owned()
}

/// Splits an argument into a VG name and an optional LV name.
///
/// # Errors
/// The argument has more than two components.
pub fn split(argument: &str) -> CommandResult<(String, Option<String>)> {
    let name = strip_dev_prefix(argument);
    let parts: Vec<&str> = name.split('/').collect();
    match parts[..] {
        [group] => Ok((group.to_owned(), None)),
        [group, lv] => Ok((group.to_owned(), Some(lv.to_owned()))),
        _ => Err(CommandError::failed(format!("\"{name}\": Invalid path for Logical Volume."))),
    }
}

/// Reports that a VG does not exist or is foreign.
pub fn vg_not_found(session: &mut CommandSession<'_, '_>, name: &str) -> CommandError {
    if let Some((_, error)) = session.foreign_vgs.iter().find(|(group, _)| group == name) {
        let error = error.clone();
        return session.print_failure(error);
    }

    session.warn(&format!("Volume group \"{name}\" not found\nCannot process volume group {name}"));
    CommandError::already_reported(5)
}

/// Returns the VGs that the operands name, or all VGs if there are no operands.
pub fn resolve_vgs<'v>(
    session: &mut CommandSession<'_, '_>,
    views: &'v [VgView<'v>],
) -> ResolvedOperands<&'v VgView<'v>> {
    let operands = session.args.operands.clone();
    if operands.is_empty() {
        return ResolvedOperands { found: views.iter().collect(), result: Ok(()) };
    }

    let mut found = Vec::<&VgView<'_>>::new();
    let mut result = Ok(());

    for operand in &operands {
        let tag = operand.strip_prefix('@');
        let name = strip_dev_prefix(operand);
        let is_match = |view: &&VgView<'_>| match tag {
            Some(tag) => view.group.tags.iter().any(|other| other == tag),
            None => view.group.name == name || view.group.uuid.to_string() == name,
        };

        let matching: Vec<&VgView<'_>> = views.iter().filter(is_match).collect();
        if matching.is_empty() && tag.is_none() {
            let deactivated = inaccessible_vgs::deactivate(session, &name, None);
            result = deactivated.unwrap_or_else(|| Err(vg_not_found(session, &name))).and(result);
        }

        for view in matching {
            if !found.iter().any(|known| known.group.uuid == view.group.uuid) {
                found.push(view);
            }
        }
    }

    ResolvedOperands { found, result }
}

/// Returns the LVs that the operands name, as indices within each VG, or all visible LVs if there are no operands. Hidden LVs are
/// included if `include_hidden` is set.
pub fn resolve_lvs<'v>(
    session: &mut CommandSession<'_, '_>,
    views: &'v [VgView<'v>],
    include_hidden: bool,
) -> ResolvedOperands<(&'v VgView<'v>, Vec<usize>)> {
    let operands = session.args.operands.clone();

    // The internal LV that links a snapshot to its origin is not a real volume.
    let is_real = |view: &VgView<'_>, index: usize| {
        view.group.lvs[index].segments.first().is_none_or(|segment| !segment.descriptor().is_link)
    };
    let is_shown =
        |view: &VgView<'_>, index: usize| view.visible[index] || (include_hidden && is_real(view, index));
    let all = |view: &VgView<'_>| {
        (0..view.group.lvs.len()).filter(|index| is_shown(view, *index)).collect::<Vec<_>>()
    };

    let mut found: Vec<Vec<usize>> = vec![Vec::new(); views.len()];
    let mut result = Ok(());

    if operands.is_empty() {
        for (view, found) in
            views.iter().zip(&mut found).filter(|(view, _)| !view.group.flags.has(&Flags::EXPORTED))
        {
            *found = all(view);
        }
    }

    for operand in &operands {
        if let Some(tag) = operand.strip_prefix('@') {
            let has_tag = |tags: &[String]| tags.iter().any(|other| other == tag);
            for (view, found) in views.iter().zip(&mut found) {
                let is_selected =
                    |index: &usize| has_tag(&view.group.tags) || has_tag(&view.group.lvs[*index].tags);
                found.extend(all(view).into_iter().filter(is_selected));
            }

            continue;
        }

        let (group, lv) = match split(operand) {
            Ok(names) => names,
            Err(error) => {
                result = Err(session.print_failure(error));
                continue;
            }
        };
        let Some(index) = views.iter().position(|view| view.group.name == group) else {
            let deactivated = inaccessible_vgs::deactivate(session, &group, lv.as_deref());
            result = deactivated.unwrap_or_else(|| Err(vg_not_found(session, &group))).and(result);
            continue;
        };

        let view = &views[index];
        if view.group.flags.has(&Flags::EXPORTED) {
            result =
                Err(session.print_failure(CommandError::failed(format!("Volume group {group} is exported"))));
            continue;
        }

        match lv {
            None => found[index].extend(all(view)),
            Some(lv) => match view.group.lvs.iter().position(|other| other.name == lv) {
                Some(lv) => found[index].push(lv),
                None => {
                    let missing = format!("Failed to find logical volume \"{group}/{lv}\"");
                    let deactivated = inaccessible_vgs::deactivate(session, &group, Some(&lv));
                    result = deactivated
                        .unwrap_or_else(|| Err(session.print_failure(CommandError::failed(missing))))
                        .and(result);
                }
            },
        }
    }

    let found = views.iter().zip(found).map(|(view, lvs)| (view, view.sort_in_lvm2_order(lvs)));
    ResolvedOperands { found: found.filter(|(_, lvs)| !lvs.is_empty()).collect(), result }
}

/// Returns a report row for each PV that the operands name, or for all PVs if there are no operands. Devices that are not PVs are
/// included if `include_non_pvs` is set.
pub fn resolve_pvs<'v>(
    session: &mut CommandSession<'_, '_>,
    inventory: &'v Inventory,
    views: &'v [VgView<'v>],
    include_non_pvs: bool,
) -> ResolvedOperands<ReportRow<'v>> {
    let operands = session.args.operands.clone();
    let mut all = rows_of_pvs(inventory, views, include_non_pvs || !operands.is_empty());

    // Only `pvs` accepts an unused duplicate as a PV, because it changes nothing.
    let shows_duplicates = session.command.name == "pvs";
    if shows_duplicates {
        link_duplicates(&mut all);
    }

    if operands.is_empty() {
        return ResolvedOperands { found: all, result: Ok(()) };
    }

    let mut result = Ok(());
    let mut found: Vec<ReportRow<'v>> = Vec::new();

    for operand in &operands {
        let tag = operand.strip_prefix('@');
        let is_match = |row: &&ReportRow<'_>| match (tag, row.pv()) {
            (Some(tag), pv) => {
                !is_duplicate(row) && pv.is_some_and(|pv| pv.tags.iter().any(|other| other == tag))
            }
            (None, Some(pv)) if !is_duplicate(row) => {
                pv.device == *operand || pv.uuid.to_string() == *operand
            }
            (None, _) => row.device.is_some_and(|index| inventory.scan.devices[index].name() == operand),
        };

        let matching: Vec<ReportRow<'v>> = all.iter().filter(is_match).copied().collect();
        let is_pv = |row: &ReportRow<'_>| {
            row.pv.is_some() || row.scanned_pv().is_some() || shows_duplicates && is_duplicate(row)
        };
        if tag.is_none() && !matching.iter().any(is_pv) {
            let scanned = inventory.scan.device(operand).and_then(|index| inventory.scan.pvs[index].as_ref());
            let owner = scanned.and_then(|found| inventory.scan.owner(found.label.uuid));
            let message = if let Some(owner) = owner {
                format!("Cannot use PV {operand} in foreign VG {}.", owner.name)
            } else if matching.is_empty() {
                format!("Cannot use {operand}: device not found")
            } else {
                format!("Failed to find physical volume \"{operand}\".")
            };

            result = Err(session.print_failure(CommandError::failed(message)));
            continue;
        }

        let is_new =
            |row: &ReportRow<'_>| !found.iter().any(|known| (known.device, known.pv) == (row.device, row.pv));
        let matching: Vec<ReportRow<'v>> = matching.into_iter().filter(is_new).collect();
        found.extend(matching);
    }

    ResolvedOperands { found, result }
}

/// Gives the row of each duplicate the VG and the PV of the device that is used instead.
fn link_duplicates(rows: &mut [ReportRow<'_>]) {
    for index in 0..rows.len() {
        let row = rows[index];
        let label = row.device.filter(|_| is_duplicate(&row)).and_then(|at| row.inventory.scan.label(at));
        let chosen = label
            .and_then(|label| rows.iter().find(|other| other.pv().is_some_and(|pv| pv.uuid == label.uuid)));
        if let Some(&chosen) = chosen {
            rows[index] = ReportRow { device: row.device, ..chosen };
        }
    }
}

/// Replaces each `@tag` among `operands` with the devices of those `pvs` that have the tag. Each device is returned once.
pub fn expand_pv_tags(operands: &[String], pvs: &[&PhysicalVolume]) -> Vec<String> {
    let mut names = Vec::new();
    for operand in operands {
        match operand.strip_prefix('@') {
            Some(tag) => {
                let tagged = pvs.iter().filter(|pv| pv.tags.iter().any(|other| other == tag));
                names.extend(tagged.map(|pv| pv.device.clone()));
            }
            None => names.push(operand.clone()),
        }
    }

    let mut seen = std::collections::HashSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}

fn rows_of_pvs<'v>(
    inventory: &'v Inventory,
    views: &'v [VgView<'v>],
    include_non_pvs: bool,
) -> Vec<ReportRow<'v>> {
    let mut rows = Vec::new();
    for view in views {
        let row = ReportRow::of(inventory, Some(view));
        let of_pv = |(index, pv): (usize, &PhysicalVolume)| ReportRow {
            pv: Some(index),
            device: inventory.scan.device_index(pv.uuid),
            ..row
        };

        rows.extend(view.group.pvs.iter().enumerate().map(of_pv));
    }

    let known: Vec<Option<usize>> = rows.iter().map(|row| row.device).collect();
    for (index, pv) in inventory.scan.pvs.iter().enumerate() {
        // A PV of a foreign VG must not be listed as an orphan.
        let is_owned = pv.as_ref().is_some_and(|pv| inventory.scan.owner(pv.label.uuid).is_some());
        if !known.contains(&Some(index)) && !is_owned && (pv.is_some() || include_non_pvs) {
            rows.push(ReportRow { device: Some(index), ..ReportRow::of(inventory, None) });
        }
    }

    rows
}

/// Looks up an LV by name.
///
/// # Errors
/// The LV does not exist. The message is lvm2's.
pub fn find_lv<'g>(group: &'g VolumeGroup, name: &str) -> CommandResult<&'g LogicalVolume> {
    group.lv(name).ok_or_else(|| {
        CommandError::failed(format!("Failed to find logical volume \"{}/{name}\"", group.name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operands_split_into_vg_and_lv_names() {
        let vg_and_lv = |group: &str, lv: &str| (group.to_owned(), Some(lv.to_owned()));
        assert_eq!(split("vg").unwrap(), ("vg".to_owned(), None));
        assert_eq!(split("vg/lv").unwrap(), vg_and_lv("vg", "lv"));
        assert_eq!(split("/dev/vg/lv").unwrap(), vg_and_lv("vg", "lv"));
        assert_eq!(split("/dev/mapper/my--vg-my--lv").unwrap(), vg_and_lv("my-vg", "my-lv"));
        assert_eq!(split("a/b/c").unwrap_err().lines, ["\"a/b/c\": Invalid path for Logical Volume."]);
    }
}
