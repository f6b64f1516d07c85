//! Builds the rows of a report, before filtering and sorting.

use clvm_metadata::survey::Fault;

use super::Kind;
use super::fields::About;
use super::row::Row;
use crate::chosen::{Chosen, groups, lvs, pvs};
use crate::session::{Done, Session};
use crate::world::{View, World};

/// The rows of a report, and whether all operands were found.
pub struct Rows<'v> {
    /// The rows, in the order in which they were found.
    pub lines: Vec<Row<'v>>,
    /// An error if an operand was not found. The error has already been printed.
    pub done: Done,
}

/// Resolves a report's operands, and returns one row for each object of type `about`.
pub fn rows<'v>(
    session: &mut Session<'_, '_>,
    world: &'v World,
    views: &'v [View<'v>],
    kind: Kind,
    about: About,
) -> Rows<'v> {
    let has_all = session.given.has("all");
    let mut lines = Vec::new();
    views.iter().for_each(|view| warn_of_corruption(session, world, view));
    let done = match kind {
        Kind::Vgs => {
            let Chosen { found, done } = groups(session, views);
            for view in found {
                session.tell_missing(view.group);
                lines.extend(expand(Row::of(world, Some(view)), kind, about));
            }
            done
        }
        Kind::Lvs | Kind::Segs => {
            let Chosen { found, done } = lvs(session, views, has_all);
            for (view, lvs) in found {
                session.tell_missing(view.group);
                lines.extend(of_group(world, view, about, lvs));
            }
            done
        }
        Kind::Pvs | Kind::Pvsegs => {
            let Chosen { found, done } = pvs(session, world, views, has_all);
            for row in found {
                row.group().into_iter().for_each(|group| session.tell_missing(group));
                lines.extend(expand(row, kind, about));
            }
            done
        }
    };
    Rows { lines, done }
}

/// Warns about disks with a corrupt copy of a VG's metadata, while another copy is still intact.
fn warn_of_corruption(session: &mut Session<'_, '_>, world: &World, view: &View<'_>) {
    let name = &view.group.name;
    for finding in world.looked.group(view.group.uuid).iter().flat_map(|found| &found.findings) {
        if matches!(finding.what, Fault::Damaged(_) | Fault::Senseless(_)) {
            let device = world.looked.devices[finding.at.device].name();
            session.warn(&format!(
                "WARNING: The metadata of VG {name} on {device} is corrupt: {}. To repair it, run: vgck --updatemetadata {name}",
                finding.what
            ));
        }
    }
}

/// Expands one VG, LV or PV (according to `kind`) into one row for each object of type `about`.
pub fn expand(row: Row<'_>, kind: Kind, about: About) -> Vec<Row<'_>> {
    match (kind, row.view) {
        (Kind::Vgs, Some(view)) => {
            let lvs = (0..view.group.lvs.len()).filter(|at| view.visible[*at]).collect();
            of_group(row.world, view, about, view.in_order(lvs))
        }
        (Kind::Lvs | Kind::Segs, Some(view)) => {
            of_group(row.world, view, about, row.lv.into_iter().collect())
        }
        _ if about == About::PvSegment => segments(row),
        _ => vec![row],
    }
}

/// Returns the rows of a VG.
fn of_group<'v>(world: &'v World, view: &'v View<'v>, about: About, lvs: Vec<usize>) -> Vec<Row<'v>> {
    let row = Row::of(world, Some(view));
    let of_lv = lvs.into_iter().map(|lv| Row { lv: Some(lv), ..row });
    match about {
        About::Vg => vec![row],
        About::Lv => of_lv.collect(),
        About::Segment => {
            let segments = |row: Row<'v>| {
                let count = row.lv().map_or(0, |lv| lv.segments.len());
                (0..count).map(move |segment| Row { segment: Some(segment), ..row })
            };
            of_lv.flat_map(segments).collect()
        }
        About::Pv | About::PvSegment => {
            let of_pv = |(at, pv): (usize, &clvm_metadata::vg::PhysicalVolume)| Row {
                pv: Some(at),
                device: world.looked.place(pv.uuid),
                ..row
            };
            let pvs = view.group.pvs.iter().enumerate().map(of_pv);
            if about == About::Pv { pvs.collect() } else { pvs.flat_map(segments).collect() }
        }
    }
}

/// Returns a row for each extent range of a PV: the ranges of each LV, and the free ranges between them.
pub fn segments(row: Row<'_>) -> Vec<Row<'_>> {
    let Some((view, pv)) = row.view.zip(row.pv) else {
        return vec![Row { extents: Some((0, 0)), ..row }];
    };
    let used = view.space.used(pv).iter().map(|used| Row {
        extents: Some((used.start, used.count)),
        lv: Some(used.lv),
        segment: Some(used.segment),
        ..row
    });
    let free = view.space.free(pv, 0..u32::MAX).into_iter();
    let free = free.map(|free| Row { extents: Some((free.start, free.end - free.start)), ..row });
    let mut all: Vec<Row<'_>> = used.chain(free).collect();
    all.sort_by_key(|row| row.extents);
    all
}
