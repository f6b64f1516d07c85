//! `pvdisplay`

use clvm_formats::metadata::vg::Flags;

use crate::error::CommandResult;
use crate::inventory::VgView;
use crate::operands::{ResolvedOperands, resolve_pvs};
use crate::report::expand::segments;
use crate::report::{self, ReportKind};
use crate::report_row::ReportRow;
use crate::session::CommandSession;

/// `pvdisplay`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if session.args.has("columns") {
        return report::run(session, ReportKind::Pvs);
    }

    let inventory = session.scan_inventory()?;
    let views: Vec<VgView<'_>> = session.visible_vgs(&inventory);
    for view in views.iter() {
        session.warn_missing_pvs(view.group);
    }

    let ResolvedOperands { found, result } = resolve_pvs(session, &inventory, &views, false);
    for row in report::select_rows(session, ReportKind::Pvs, found)? {
        match (row.view, row.pv) {
            (Some(view), Some(index)) => display_pv_in_vg(session, &row, view, index),
            _ => display_orphan_pv(session, &row),
        }
    }

    result
}

fn display_pv_in_vg(
    session: &mut CommandSession<'_, '_>,
    row: &ReportRow<'_>,
    view: &VgView<'_>,
    index: usize,
) {
    let pv = &view.group.pvs[index];
    let name = &pv.device;
    let group = &view.group.name;
    let count = pv.pe_count;
    let free = view.space.free_count(index);
    let size = view.group.extent_size;

    if session.args.has("short") {
        let line =
            format!("Device \"{name}\" has a capacity of {}", session.units.long(view.sectors(free.into())));
        return session.print_message(&line);
    }

    if session.args.has("colon") {
        return session.print_message(&format!(
            "{name}:{group}:{}:-1:8:8:-1:{}:{count}:{free}:{}:{}",
            pv.dev_size,
            size / 2,
            count - free,
            pv.uuid
        ));
    }

    let remainder = pv.dev_size.saturating_sub(view.sectors(count.into()));

    // Report no unusable space if the only remainder is the space before the first extent.
    let unusable = if remainder > pv.pe_start { remainder } else { 0 };
    let long = |sectors: u64| session.units.long(sectors);
    let device = if remainder > 0 {
        format!("{} / not usable {}", long(pv.dev_size), long(unusable))
    } else {
        long(pv.dev_size)
    };

    let allocatable = match (pv.flags.has(&Flags::ALLOCATABLE), free) {
        (false, _) => "NO",
        (true, 0) => "yes (but full)",
        (true, _) => "yes ",
    };

    let exported = if pv.flags.has(&Flags::EXPORTED) { " (exported)" } else { "" };
    let lines = [
        "--- Physical volume ---".to_owned(),
        format!("PV Name               {name}"),
        format!("VG Name               {group}{exported}"),
        format!("PV Size               {device}"),
        format!("Allocatable           {allocatable}"),
        format!("PE Size               {}", long(size.into())),
        format!("Total PE              {count}"),
        format!("Free PE               {free}"),
        format!("Allocated PE          {}", count - free),
        format!("PV UUID               {}", pv.uuid),
        " ".to_owned(),
    ];

    session.print_message(&crate::escaping::lines(&lines));
    if session.args.has("maps") {
        let mut lines = vec!["--- Physical Segments ---".to_owned()];
        for row in segments(*row) {
            let (start, count) = row.extents.unwrap_or_default();
            lines.push(format!("Physical extent {start} to {}:", (start + count).saturating_sub(1)));

            match row.lv().zip(row.segment()) {
                Some((lv, segment)) => lines.extend([
                    format!("  Logical volume\t/dev/{group}/{}", lv.name),
                    format!(
                        "  Logical extents\t{} to {}",
                        segment.start_extent,
                        segment.start_extent + segment.extent_count - 1
                    ),
                ]),
                None => lines.push("  FREE".to_owned()),
            }
        }

        lines.push(" ".to_owned());
        session.print_message(&crate::escaping::lines(&lines));
    }
}

fn display_orphan_pv(session: &mut CommandSession<'_, '_>, row: &ReportRow<'_>) {
    let Some((index, found)) = row.device.zip(row.scanned_pv()) else { return };
    let name = row.inventory.scan.devices[index].name();
    let sectors = found.label.device_bytes / 512;
    let size = session.units.long(sectors);

    if session.args.has("short") {
        return session.print_message(&format!("Device \"{name}\" has a capacity of {size}"));
    }

    session.print_message(&format!("\"{name}\" is a new physical volume of \"{size}\""));
    if session.args.has("colon") {
        return session.print_message(&format!("{name}::{sectors}:-1:0:0:-1:0:0:0:0:{}", found.label.uuid));
    }

    let lines = [
        "--- NEW Physical volume ---".to_owned(),
        format!("PV Name               {name}"),
        "VG Name               ".to_owned(),
        format!("PV Size               {size}"),
        "Allocatable           NO".to_owned(),
        "PE Size               0   ".to_owned(),
        "Total PE              0".to_owned(),
        "Free PE               0".to_owned(),
        "Allocated PE          0".to_owned(),
        format!("PV UUID               {}", found.label.uuid),
        " ".to_owned(),
    ];

    session.print_message(&crate::escaping::lines(&lines));
    if session.args.has("maps") {
        session.print_message(" ");
    }
}
