//! Builds the rows of a report, before filtering and sorting.

use clvm_metadata::assemble::AreaFault;

use super::expand::{expand, of_group};
use super::fields::ObjectType;
use super::kind::ReportKind;
use super::row::ReportRow;
use crate::inventory::{Inventory, VgView};
use crate::operands::{ResolvedOperands, groups, lvs, pvs};
use crate::session::{CommandResult, CommandSession};

/// The rows of a report, and whether all operands were found.
pub struct ReportRows<'v> {
    /// The rows, in the order in which they were found.
    pub lines: Vec<ReportRow<'v>>,
    /// An error if an operand was not found. The error has already been printed.
    pub done: CommandResult,
}

/// Resolves a report's operands, and returns one row for each object of type `about`.
pub fn rows<'v>(
    session: &mut CommandSession<'_, '_>,
    inventory: &'v Inventory,
    views: &'v [VgView<'v>],
    kind: ReportKind,
    about: ObjectType,
) -> ReportRows<'v> {
    let has_all = session.args.has("all");
    let mut lines = Vec::new();
    views.iter().for_each(|view| warn_of_corruption(session, inventory, view));
    let done = match kind {
        ReportKind::Vgs => {
            let ResolvedOperands { found, done } = groups(session, views);
            for view in found {
                session.warn_missing_pvs(view.group);
                lines.extend(expand(ReportRow::of(inventory, Some(view)), kind, about));
            }
            done
        }
        ReportKind::Lvs | ReportKind::Segs => {
            let ResolvedOperands { found, done } = lvs(session, views, has_all);
            for (view, lvs) in found {
                session.warn_missing_pvs(view.group);
                lines.extend(of_group(inventory, view, about, lvs));
            }
            done
        }
        ReportKind::Pvs | ReportKind::Pvsegs => {
            let ResolvedOperands { found, done } = pvs(session, inventory, views, has_all);
            for row in found {
                row.group().into_iter().for_each(|group| session.warn_missing_pvs(group));
                lines.extend(expand(row, kind, about));
            }
            done
        }
    };
    ReportRows { lines, done }
}

/// Warns about disks with a corrupt copy of a VG's metadata, while another copy is still intact.
fn warn_of_corruption(session: &mut CommandSession<'_, '_>, inventory: &Inventory, view: &VgView<'_>) {
    let name = &view.group.name;
    for finding in inventory.scan.group(view.group.uuid).iter().flat_map(|found| &found.findings) {
        if matches!(finding.fault, AreaFault::Corrupt(_) | AreaFault::InvalidText(_)) {
            let device = inventory.scan.devices[finding.at.device].name();
            session.warn(&format!(
                "WARNING: The metadata of VG {name} on {device} is corrupt: {}. To repair it, run: vgck --updatemetadata {name}",
                finding.fault
            ));
        }
    }
}
