//! Builds the rows of a report, before filtering and sorting.

use super::expand::{expand, vg_rows};
use super::fields::ObjectType;
use super::kind::ReportKind;
use crate::error::CommandResult;
use crate::inventory::{Inventory, VgView};
use crate::operands::{ResolvedOperands, resolve_lvs, resolve_pvs, resolve_vgs};
use crate::report_row::ReportRow;
use crate::session::CommandSession;

/// The rows of a report, and whether all operands were found.
pub struct ReportRows<'v> {
    /// The rows, in the order in which they were found.
    pub rows: Vec<ReportRow<'v>>,
    /// An error if an operand was not found. The error has already been printed.
    pub result: CommandResult,
}

/// Resolves a report's operands, and returns one row for each object of type `object_type`.
pub fn build<'v>(
    session: &mut CommandSession<'_, '_>,
    inventory: &'v Inventory,
    views: &'v [VgView<'v>],
    kind: ReportKind,
    object_type: ObjectType,
) -> ReportRows<'v> {
    let has_all = session.args.has("all");
    let mut rows = Vec::new();

    for view in views.iter() {
        crate::findings::warn(session, inventory, view.group);
    }

    let result = match kind {
        ReportKind::Vgs => {
            let ResolvedOperands { found, result } = resolve_vgs(session, views);
            for view in found {
                session.warn_missing_pvs(view.group);
                rows.extend(expand(ReportRow::of(inventory, Some(view)), kind, object_type));
            }
            result
        }
        ReportKind::Lvs | ReportKind::Segs => {
            let ResolvedOperands { found, result } = resolve_lvs(session, views, has_all);
            for (view, lvs) in found {
                session.warn_missing_pvs(view.group);
                rows.extend(vg_rows(inventory, view, object_type, lvs));
            }
            result
        }
        ReportKind::Pvs | ReportKind::Pvsegs => {
            let ResolvedOperands { found, result } = resolve_pvs(session, inventory, views, has_all);
            for row in found {
                if let Some(group) = row.group() {
                    session.warn_missing_pvs(group);
                }
                rows.extend(expand(row, kind, object_type));
            }

            result
        }
    };

    ReportRows { rows, result }
}
