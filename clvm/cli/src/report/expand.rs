//! Expands a VG, LV or PV into one row for each of its parts.

use base::SharedSort;

use super::fields::ObjectType;
use super::kind::ReportKind;
use crate::inventory::{Inventory, VgView};
use crate::report_row::ReportRow;

/// Expands one VG, LV or PV (according to `kind`) into one row for each object of type `object_type`.
pub fn expand(row: ReportRow<'_>, kind: ReportKind, object_type: ObjectType) -> Vec<ReportRow<'_>> {
    match (kind, row.view) {
        (ReportKind::Vgs, Some(view)) => {
            let lvs = (0..view.group.lvs.len()).filter(|index| view.visible[*index]).collect();
            vg_rows(row.inventory, view, object_type, view.sort_in_lvm2_order(lvs))
        }
        (ReportKind::Lvs | ReportKind::Segs, Some(view)) => {
            vg_rows(row.inventory, view, object_type, row.lv.into_iter().collect())
        }
        _ if object_type == ObjectType::PvSegment => segments(row),
        _ => vec![row],
    }
}

/// Returns the rows of a VG.
pub fn vg_rows<'v>(
    inventory: &'v Inventory,
    view: &'v VgView<'v>,
    object_type: ObjectType,
    lvs: Vec<usize>,
) -> Vec<ReportRow<'v>> {
    let row = ReportRow::of(inventory, Some(view));
    let of_lv = lvs.into_iter().map(|lv| ReportRow { lv: Some(lv), ..row });

    match object_type {
        ObjectType::Vg => vec![row],
        ObjectType::Lv => of_lv.collect(),
        ObjectType::Segment => {
            let segments = |row: ReportRow<'v>| {
                let count = row.lv().map_or(0, |lv| lv.segments.len());
                (0..count).map(move |segment| ReportRow { segment: Some(segment), ..row })
            };
            of_lv.flat_map(segments).collect()
        }
        ObjectType::Pv | ObjectType::PvSegment => {
            let of_pv = |(index, pv): (usize, &clvm_formats::metadata::vg::PhysicalVolume)| ReportRow {
                pv: Some(index),
                device: inventory.scan.device_index(pv.uuid),
                ..row
            };

            let pvs = view.group.pvs.iter().enumerate().map(of_pv);
            if object_type == ObjectType::Pv { pvs.collect() } else { pvs.flat_map(segments).collect() }
        }
    }
}

/// Returns a row for each extent range of a PV: the ranges of each LV, and the free ranges between them.
pub fn segments(row: ReportRow<'_>) -> Vec<ReportRow<'_>> {
    let Some((view, pv)) = row.view.zip(row.pv) else {
        return vec![ReportRow { extents: Some((0, 0)), ..row }];
    };

    let used = view.space.used(pv).iter().map(|used| ReportRow {
        extents: Some((used.start, used.count)),
        lv: Some(used.lv),
        segment: Some(used.segment),
        ..row
    });

    let free = view.space.free(pv, 0..u32::MAX).into_iter();
    let free = free.map(|free| ReportRow { extents: Some((free.start, free.end - free.start)), ..row });
    let mut all: Vec<ReportRow<'_>> = used.chain(free).collect();
    all.shared_sort_by_key(|row| row.extents);
    all
}
