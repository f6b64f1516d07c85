//! `lvm fullreport`: five reports on each VG, all from one scan.

use super::columns::parse_report_spec;
use super::expand::{expand, vg_rows};
use super::fields::ObjectType;
use super::kind::ReportKind;
use super::print::json_document;
use super::select::SelectExpr;
use crate::error::{CommandError, CommandResult};
use crate::inventory::VgView;
use crate::operands::{ResolvedOperands, resolve_pvs, resolve_vgs};
use crate::report_row::ReportRow;
use crate::session::CommandSession;

/// The subreports, in lvm2's order.
const SUBREPORTS: [ReportKind; 5] =
    [ReportKind::Vgs, ReportKind::Pvs, ReportKind::Lvs, ReportKind::Pvsegs, ReportKind::Segs];

/// `lvm fullreport`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let mut specs = Vec::new();
    for kind in SUBREPORTS {
        let subreport_args = session.args.for_subreport(kind.key());
        let args = std::mem::replace(&mut session.args, subreport_args);
        let spec = parse_report_spec(session, kind);
        session.args = args;

        let Some(spec) = spec? else { return Ok(()) };
        let mut fields = spec.fields.iter().copied().chain(spec.select.iter().flat_map(SelectExpr::fields));
        if let Some(field) = fields.find(|field| !has_fields_of(kind, field.object_type)) {
            return Err(CommandError::failed(format!(
                "Field {} is not allowed in the {} subreport. See --configreport.",
                field.name,
                kind.key()
            )));
        }

        specs.push((kind, spec));
    }

    let inventory = session.scan_inventory()?;
    let views: Vec<VgView<'_>> = session.visible_vgs(&inventory);
    let ResolvedOperands { found, result } = resolve_vgs(session, &views);

    let mut orphans = if session.args.operands.is_empty() {
        resolve_pvs(session, &inventory, &views, false).found
    } else {
        Vec::new()
    };

    orphans.retain(|row| row.view.is_none());
    let mut reports = Vec::new();

    for view in found.into_iter().map(Some).chain((!orphans.is_empty()).then_some(None)) {
        for view in view.iter() {
            session.warn_missing_pvs(view.group);
        }

        let mut sections = Vec::new();
        for (kind, spec) in &specs {
            let rows: Vec<ReportRow<'_>> = match (view, kind) {
                (Some(view), _) => {
                    vg_rows(&inventory, view, kind.object_type(), shown_lvs(view, session.args.has("all")))
                }
                (None, ReportKind::Pvs | ReportKind::Pvsegs) => {
                    orphans.iter().flat_map(|row| expand(*row, *kind, kind.object_type())).collect()
                }
                (None, _) => Vec::new(),
            };

            spec.select.iter().try_for_each(|select| select.check(&rows))?;
            sections.push(super::format_table(session, spec, *kind, rows));
        }

        reports.push(sections);
    }

    let text = if super::output_format(session).starts_with("json") {
        json_document(&reports)
    } else {
        reports.concat().concat()
    };

    session.t.print(&text);
    result
}

/// Whether each row of a subreport belongs to at most one object of this type.
fn has_fields_of(kind: ReportKind, object_type: ObjectType) -> bool {
    object_type == ObjectType::Vg
        || object_type == kind.object_type()
        || kind == ReportKind::Pvsegs
        || (kind, object_type) == (ReportKind::Segs, ObjectType::Lv)
}

fn shown_lvs(view: &VgView<'_>, includes_hidden: bool) -> Vec<usize> {
    let is_real = |index: usize| {
        view.group.lvs[index].segments.first().is_none_or(|segment| !segment.descriptor().is_link)
    };
    (0..view.visible.len())
        .filter(|index| view.visible[*index] || includes_hidden && is_real(*index))
        .collect()
}
