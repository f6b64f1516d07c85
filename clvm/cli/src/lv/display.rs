//! `lvdisplay`

use clvm_formats::metadata::vg::{Allocation, Flags, SegmentArea, SegmentKind};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};

use crate::error::CommandResult;
use crate::inventory::{VgView, type_name};
use crate::operands::{ResolvedOperands, resolve_lvs};
use crate::report::fields::find;
use crate::report::{self, ReportKind};
use crate::report_row::ReportRow;
use crate::session::CommandSession;

/// `lvdisplay`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if session.args.has("columns") {
        return report::run(
            session,
            if session.args.has("segments") { ReportKind::Segs } else { ReportKind::Lvs },
        );
    }

    let inventory = session.scan_inventory()?;
    let views: Vec<VgView<'_>> = session.visible_vgs(&inventory);
    let include_hidden = session.args.has("all");
    let ResolvedOperands { found, result } = resolve_lvs(session, &views, include_hidden);
    for (view, lvs) in found {
        session.warn_missing_pvs(view.group);
        let row = ReportRow::of(&inventory, Some(view));
        let rows = lvs.into_iter().map(|lv| ReportRow { lv: Some(lv), ..row }).collect();
        for row in report::select_rows(session, ReportKind::Lvs, rows)? {
            if session.args.has("colon") {
                print_colon_format(session, &row);
            } else {
                print_full_format(session, &row);
            }
        }
    }

    result
}

fn print_colon_format(session: &mut CommandSession<'_, '_>, row: &ReportRow<'_>) {
    let (Some(view), Some(lv)) = (row.view, row.lv()) else { return };
    let is_open = row.inventory.states.is_open(view.group, lv);
    let access = 1 + 2 * i32::from(lv.flags.has(&Flags::WRITE));
    let status = i32::from(row.inventory.states.active(lv).is_some());
    let sectors = view.sectors(lv.extents().into());
    let extents = lv.extents();

    let open = i32::from(is_open);
    let read_ahead = lv.read_ahead.unwrap_or(-1);
    session.print_message(&format!(
        "/dev/{0}/{1}:{0}:{access}:{status}:-1:{open}:{sectors}:{extents}:-1:0:{read_ahead}:-1:-1",
        view.group.name, lv.name
    ));
}

/// Prints the full description of an LV. `vgdisplay -v` uses it too.
pub fn print_full_format(session: &mut CommandSession<'_, '_>, row: &ReportRow<'_>) {
    let (Some(view), Some(lv)) = (row.view, row.lv()) else { return };
    let style = session.style();
    let field =
        |name: &str| find(name, "lv_").map(|field| (field.value)(row).show(&style)).unwrap_or_default();
    let access = if lv.flags.has(&Flags::WRITE) { "read/write" } else { "read only" };
    let host = field("lv_host");

    let time = field("lv_time");
    let mut lines = vec!["--- Logical volume ---".to_owned()];

    if !field("lv_path").is_empty() {
        lines.push(format!("LV Path                {}", field("lv_path")));
    }

    lines.extend([
        format!("LV Name                {}", lv.name),
        format!("VG Name                {}", view.group.name),
        format!("LV UUID                {}", lv.uuid),
        format!("LV Write Access        {access}"),
        format!("LV Creation host, time {host}, {time}"),
    ]);

    match lv.kind() {
        Some(SegmentKind::ThinPool(pool)) => lines.extend([
            format!("LV Pool metadata       {}", pool.metadata),
            format!("LV Pool data           {}", pool.data),
        ]),
        Some(SegmentKind::Thin(thin)) => {
            lines.push(format!("LV Pool name           {}", thin.pool));
            lines.extend(thin.origin.iter().map(|origin| format!("LV Thin origin name    {origin}")));
            lines.extend(
                thin.external_origin.iter().map(|origin| format!("LV External origin name {origin}")),
            );
        }
        _ => {}
    }

    if !matches!(row.inventory.states.daemon, crate::daemon::DaemonState::NotQueried) {
        let is_active = row.inventory.states.is_active(view.group, lv);
        lines.push(format!(
            "LV Status              {}",
            if is_active { "available" } else { "NOT available" }
        ));

        if let Some(active) = row.inventory.states.active(lv) {
            lines.push(format!("# open                 {}", active.users.len()));
        }
    }

    let snapshots =
        clvm_formats::volume::snapshot::all(view.group).filter(|snapshot| snapshot.origin == lv.name);
    let stores: Vec<&str> = snapshots.map(|snapshot| snapshot.store.as_str()).collect();
    if !stores.is_empty() {
        lines.push(format!("LV snapshot status     source of {}", stores.join(", ")));
    } else if let Some(snapshot) = clvm_formats::volume::snapshot::snapshot_of_cow_store(view.group, &lv.name)
    {
        lines.push(format!("LV snapshot status     of {}", snapshot.origin));
    }

    let size = session.units.long(view.sectors(lv.extents().into()));
    lines.extend([
        format!("LV Size                {size}"),
        format!("Current LE             {}", lv.extents()),
        format!("Segments               {}", lv.segments.len()),
        format!("Allocation             {}", lv.allocation.unwrap_or(Allocation::Inherit)),
        format!(
            "Read ahead sectors     {}",
            lv.read_ahead.map_or_else(|| "auto".to_owned(), |n| n.max(0).to_string())
        ),
        " ".to_owned(),
    ]);

    session.print_message(&crate::escaping::lines(&lines));
    if session.args.has("maps") {
        print_segment_maps(session, view.group, lv);
    }
}

fn print_segment_maps(session: &mut CommandSession<'_, '_>, group: &VolumeGroup, lv: &LogicalVolume) {
    let mut lines = vec!["--- Segments ---".to_owned()];
    for segment in &lv.segments {
        let end = segment.start_extent + segment.extent_count - 1;
        lines.push(format!("Logical extents {} to {end}:", segment.start_extent));
        lines.push(format!("  Type\t\t{}", type_name(segment)));

        let area_lines = |area: &SegmentArea, indent: &str| {
            let count = segment.area_extents();
            match area {
                SegmentArea::Pv { pv, extent } => vec![
                    format!(
                        "{indent}Physical volume\t{}",
                        group.pvs.get(*pv).map_or("[unknown]", |pv| &pv.device)
                    ),
                    format!("{indent}Physical extents\t{extent} to {}", extent + count - 1),
                ],
                SegmentArea::Lv { name, extent } => vec![
                    format!("{indent}Logical volume\t{name}"),
                    format!("{indent}Logical extents\t{extent} to {}", extent + count - 1),
                ],
            }
        };

        match segment.areas() {
            [one] => lines.extend(area_lines(one, "  ")),
            areas => {
                if let SegmentKind::Striped(striped) = &segment.kind {
                    lines.push(format!("  Stripes\t\t{}", areas.len()));
                    lines
                        .push(format!("  Stripe size\t\t{}", session.units.long(striped.stripe_size.into())));
                }
                for (number, area) in areas.iter().enumerate() {
                    lines.push(format!("  Stripe {number}:"));
                    lines.extend(area_lines(area, "    "));
                }
            }
        }

        lines.push(" ".to_owned());
    }

    lines.push(" ".to_owned());
    session.print_message(&crate::escaping::lines(&lines));
}
