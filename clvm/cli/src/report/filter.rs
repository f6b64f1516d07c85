//! `--select` for commands that are not reports.

use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::PhysicalVolume;

use super::expand::expand;
use super::kind::{ReportKind, row_object_type};
use super::select::SelectExpr;
use crate::error::{CommandError, CommandResult};
use crate::inventory::{Inventory, VgView};
use crate::operands::split;
use crate::report_row::ReportRow;
use crate::session::{CommandSession, SelectedObjects};

/// Applies `--select` to rows of one kind, for commands other than reports.
pub fn select_rows<'v>(
    session: &CommandSession<'_, '_>,
    kind: ReportKind,
    rows: Vec<ReportRow<'v>>,
) -> CommandResult<Vec<ReportRow<'v>>> {
    let Some(text) = session.args.value("select") else { return Ok(rows) };
    if text.trim().is_empty() {
        return Err(session.usage_error("The selection is empty, and would match everything."));
    }

    let select = SelectExpr::parse(text, kind.field_prefix(), session.local)
        .map_err(|lines| CommandError { code: 5, lines })?;
    let object_type = row_object_type(kind, select.fields().into_iter())?;
    let mut matching = Vec::new();

    for row in rows {
        // As in a report, an object matches if one of its volumes, PVs or segments does.
        let parts = expand(row, kind, object_type);
        select.check(&parts)?;
        matching.extend(parts.iter().any(|part| select.matches(part)).then_some(row));
    }
    Ok(matching)
}

/// Checks that the tags and `--select` still match, now that the VG is locked.
///
/// # Errors
/// Another command has changed an object so that it no longer matches.
pub fn confirm_selection(
    selected: &SelectedObjects,
    session: &CommandSession<'_, '_>,
    inventory: &Inventory,
) -> CommandResult {
    let operands = &session.args.operands;
    let tags: Vec<&str> = operands.iter().filter_map(|operand| operand.strip_prefix('@')).collect();
    if tags.is_empty() && !session.args.has("select") {
        return Ok(());
    }

    let (SelectedObjects::Group(name) | SelectedObjects::Lvs(name, _) | SelectedObjects::Pv(name, _)) =
        selected;
    let is_selected = |group: &VolumeGroup| session.target_vg_uuid.is_none_or(|uuid| uuid == group.uuid);

    // The caller reports objects that no longer exist.
    let Some(found) = inventory.scan.groups_named(name).find(|found| is_selected(&found.group)) else {
        return Ok(());
    };

    let group = &found.group;
    let view = VgView::of(&found.group);
    let vg_row = ReportRow::of(inventory, Some(&view));

    let (kind, rows) = match selected {
        SelectedObjects::Group(_) => (ReportKind::Vgs, vec![vg_row]),
        SelectedObjects::Lvs(_, lvs) => {
            let named = (0..group.lvs.len()).filter(|index| lvs.contains(&group.lvs[*index].name));
            (ReportKind::Lvs, named.map(|index| ReportRow { lv: Some(index), ..vg_row }).collect())
        }
        SelectedObjects::Pv(_, uuid) => {
            let named = group.pvs.iter().enumerate().filter(|(_, pv)| pv.uuid == *uuid);
            let row = |(index, pv): (usize, &PhysicalVolume)| ReportRow {
                pv: Some(index),
                device: inventory.scan.device_index(pv.uuid),
                ..vg_row
            };

            (ReportKind::Pvs, named.map(row).collect())
        }
    };

    let is_named = |row: &ReportRow<'_>| {
        if let Some(pv) = row.pv() {
            return tags.is_empty()
                || pv.tags.iter().any(|tag| tags.contains(&tag.as_str()))
                || operands.iter().any(|operand| *operand == pv.device || *operand == pv.uuid.to_string());
        }

        let row_tags = group.tags.iter().chain(row.lv().into_iter().flat_map(|lv| &lv.tags));
        let names_row = |(vg, lv): (String, Option<String>)| {
            (vg == *name || vg == group.uuid.to_string())
                && lv.is_none_or(|lv| row.lv().is_some_and(|row_lv| row_lv.name == lv))
        };

        tags.is_empty()
            || row_tags.into_iter().any(|tag| tags.contains(&tag.as_str()))
            || operands.iter().filter_map(|operand| split(operand).ok()).any(names_row)
    };

    let count = rows.len();
    if select_rows(session, kind, rows.into_iter().filter(is_named).collect())?.len() == count {
        return Ok(());
    }

    Err(CommandError::failed(format!(
        "VG {name} changed while this command waited for its lock, and no longer matches the selection. Run the command again."
    )))
}
