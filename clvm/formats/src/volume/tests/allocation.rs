//! Checks that extents are allocated where lvm2 2.03.16 allocated them for the same commands, on a kernel with device-mapper.

use super::{apply, group};
use crate::metadata::VolumeGroup;
use crate::metadata::vg::{Discards, SegmentArea};
use crate::volume::convert::add_image;
use crate::volume::create::{CreateLv, LvLayout, create};
use crate::volume::pv_selection::PvSelection;
use crate::volume::pvmove::{PvMoveRequest, start_move};
use crate::volume::resize::{ExtendLv, extend};
use crate::volume::snapshot::{CreateSnapshot, create_snapshot};
use crate::volume::thin::{CreatePool, create_pool};
use crate::volume::{ChangeContext, ChangeResult, SizeSpec};

/// The ranges that `lvs -o seg_pe_ranges` reported.
const LVS_OUTPUT: &str = "
lin_rimage_0 a:0-7
lin_rimage_1 b:20-27
lin_rmeta_0 a:44-44
lin_rmeta_1 b:19-19
lvol0_pmspare a:18-19
pool_tdata a:20-31
pool_tmeta c:0-1
pvmove0 a:33-38 c:2-7 a:32-32 c:8-8
r1_rimage_0 a:12-17 a:39-43
r1_rimage_1 b:1-6 b:14-18
r1_rmeta_0 a:11-11
r1_rmeta_1 b:0-0
r2_rimage_1 b:8-13
r2_rmeta_1 b:7-7
snap a:8-10
";

fn step(group: &mut VolumeGroup, change: impl FnOnce(&VolumeGroup, &mut ChangeContext<'_>) -> ChangeResult) {
    *group = apply(group, change).unwrap();
}

fn raid(name: &'static str) -> impl Fn(&VolumeGroup, &mut ChangeContext<'_>) -> ChangeResult {
    move |group, context| {
        let layout = LvLayout::Raid1 { images: 2, region_size: None, is_synced: false };
        let request = CreateLv { name: Some(name), layout, ..CreateLv::linear(group, SizeSpec::Extents(6)) };
        create(group, &request, context)
    }
}

#[test]
fn extent_allocation_matches_lvm2() {
    let mut group = group(&[63, 63, 63]);
    let choice = PvSelection::all(&group);
    step(&mut group, |group, context| {
        create(
            group,
            &CreateLv { name: Some("lin"), ..CreateLv::linear(group, SizeSpec::Extents(8)) },
            context,
        )
    });

    let snap = CreateSnapshot {
        name: Some("snap"),
        origin: "lin",
        size: SizeSpec::Extents(3),
        chunk_size: 8,
        choice: choice.clone(),
        is_read_only: false,
    };

    step(&mut group, |group, context| create_snapshot(group, &snap, context));
    step(&mut group, raid("r1"));

    let pool = CreatePool {
        name: Some("pool"),
        size: SizeSpec::Extents(12),
        metadata_size: None,
        chunk_size: 128,
        discards: Discards::Passdown,
        zero_new_blocks: true,
        choice: choice.clone(),
    };

    step(&mut group, |group, context| create_pool(group, &pool, context));
    step(&mut group, raid("r2"));

    let extend_request = ExtendLv {
        name: "r1",
        size: SizeSpec::Extents(5),
        is_added: true,
        stripes: None,
        choice: choice.clone(),
        allocation: None,
    };

    step(&mut group, |group, context| extend(group, &extend_request, context));
    step(&mut group, |group, context| add_image(group, "lin", &choice, None, context));

    let from = (0, std::iter::once(0..63).collect());
    let move_request = PvMoveRequest { from, lv: Some("r2"), choice: choice.clone(), allocation: None };
    step(&mut group, |group, context| start_move(group, &move_request, context));

    let mut listed: Vec<String> = group.lvs.iter().map(|lv| format!("{}{}", lv.name, ranges(lv))).collect();
    listed.retain(|line| line.contains(' '));
    listed.sort();
    assert_eq!(listed, LVS_OUTPUT.trim().lines().collect::<Vec<_>>());
}

fn ranges(lv: &crate::metadata::LogicalVolume) -> String {
    let areas = lv
        .segments
        .iter()
        .flat_map(|segment| segment.areas().iter().map(|area| (area, segment.area_extents())));

    let range = |(area, count): (&SegmentArea, u32)| match area {
        SegmentArea::Pv { pv, extent } => {
            format!(" {}:{extent}-{}", ["a", "b", "c"][*pv], extent + count - 1)
        }
        SegmentArea::Lv { .. } => String::new(),
    };

    areas.map(range).collect()
}
