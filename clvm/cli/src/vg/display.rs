//! `vgdisplay`

use clvm_formats::metadata::vg::Flags;

use crate::error::CommandResult;
use crate::inventory::VgView;
use crate::operands::{ResolvedOperands, resolve_vgs};
use crate::report::fields::find;
use crate::report::{self, ReportKind};
use crate::report_row::ReportRow;
use crate::session::CommandSession;

/// `vgdisplay`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if session.args.has("columns") {
        return report::run(session, ReportKind::Vgs);
    }

    let inventory = session.scan_inventory()?;
    let views: Vec<VgView<'_>> = session.visible_vgs(&inventory);
    let ResolvedOperands { found, result } = resolve_vgs(session, &views);
    let rows = found.into_iter().map(|view| ReportRow::of(&inventory, Some(view))).collect();
    for row in report::select_rows(session, ReportKind::Vgs, rows)? {
        let Some(view) = row.view else { continue };
        session.warn_missing_pvs(view.group);

        let active = view.group.lvs.iter().filter(|lv| inventory.states.active(lv).is_some()).count();
        if session.args.has("activevolumegroups") && active == 0 {
            continue;
        }

        if session.args.has("colon") {
            print_colon_format(session, view);
        } else if session.args.has("short") {
            let long = |extents: u64| session.units.long(view.sectors(extents));
            let total = view.extents();
            let free = view.free();
            let line = format!(
                "\"{}\" {} [{:<9} used / {} free]",
                view.group.name,
                long(total),
                long(total - free),
                long(free)
            );

            session.print_message(&line);
        } else {
            print_full_format(session, &row);
        }
    }

    result
}

fn print_colon_format(session: &mut CommandSession<'_, '_>, view: &VgView<'_>) {
    let group = view.group;
    let access = if group.flags.has(&Flags::WRITE) { "r/w" } else { "r" };
    let lvs = view.visible.iter().filter(|v| **v).count();
    let pvs = group.pvs.len();
    let present = group.pvs.iter().filter(|pv| !pv.flags.has(&Flags::MISSING)).count();
    let total = view.extents();

    let free = view.free();
    session.print_message(&format!(
        "{}:{access}:772:-1:{}:{lvs}:0:-1:{}:{pvs}:{present}:{}:{}:{total}:{}:{free}:{}",
        group.name,
        group.max_lv,
        group.max_pv,
        view.sectors(total) / 2,
        group.extent_size / 2,
        total - free,
        group.uuid
    ));
}

fn print_full_format(session: &mut CommandSession<'_, '_>, row: &ReportRow<'_>) {
    let Some(view) = row.view else { return };
    let group = view.group;
    let field = |name: &str| {
        find(name, "vg_").map(|field| (field.value)(row).show(&session.style())).unwrap_or_default()
    };
    let long = |extents: u64| session.units.long(view.sectors(extents));

    let flag_text = |flag: &Flags, yes: &str, no: &str| {
        if group.flags.has(flag) { yes.to_owned() } else { no.to_owned() }
    };
    let open = group.lvs.iter().filter(|lv| row.inventory.states.is_open(group, lv)).count();
    let missing = group.pvs.iter().filter(|pv| pv.flags.has(&Flags::MISSING)).count();
    let total = view.extents();

    let free = view.free();
    let exported = if group.flags.has(&Flags::EXPORTED) { "exported/" } else { "" };
    let mut lines = vec![
        "--- Volume group ---".to_owned(),
        format!("VG Name               {}", group.name),
        format!("System ID             {}", group.system_id.as_deref().unwrap_or_default()),
        "Format                lvm2".to_owned(),
        format!("Metadata Areas        {}", field("vg_mda_count")),
        format!("Metadata Sequence No  {}", group.seqno),
        format!("VG Access             {}", flag_text(&Flags::WRITE, "read/write", "read")),
        format!(
            "VG Status             {exported}{}",
            flag_text(&Flags::RESIZEABLE, "resizable", "NOT resizable")
        ),
    ];

    if group.flags.has(&Flags::CLUSTERED) {
        lines.extend(["Clustered             yes".to_owned(), "Shared                no".to_owned()]);
    }

    lines.extend([
        format!("MAX LV                {}", group.max_lv),
        format!("Cur LV                {}", field("lv_count")),
        format!("Open LV               {open}"),
        format!("Max PV                {}", group.max_pv),
        format!("Cur PV                {}", group.pvs.len()),
        format!("Act PV                {}", group.pvs.len() - missing),
        format!("VG Size               {}", long(total)),
        format!("PE Size               {}", session.units.long(group.extent_size.into())),
        format!("Total PE              {total}"),
        format!("Alloc PE / Size       {} / {}", total - free, long(total - free)),
        format!("Free  PE / Size       {free} / {}", long(free)),
        format!("VG UUID               {}", group.uuid),
        " ".to_owned(),
    ]);

    session.print_message(&crate::escaping::lines(&lines));
    if !session.args.has("verbose") {
        return;
    }

    for lv in view.sort_in_lvm2_order((0..group.lvs.len()).filter(|lv| view.visible[*lv]).collect()) {
        crate::lv::display::print_full_format(session, &ReportRow { lv: Some(lv), ..*row });
    }

    let mut lines = vec!["--- Physical volumes ---".to_owned()];
    for (index, pv) in group.pvs.iter().enumerate() {
        let state = if pv.flags.has(&Flags::ALLOCATABLE) { "allocatable" } else { "NOT allocatable" };
        lines.extend([
            format!("PV Name               {:<15}", pv.device),
            format!("PV UUID               {}", pv.uuid),
            format!("PV Status             {state}"),
            format!("Total PE / Free PE    {} / {}", pv.pe_count, view.space.free_count(index)),
            " ".to_owned(),
        ]);
    }

    session.print_message(&crate::escaping::lines(&lines));
}
