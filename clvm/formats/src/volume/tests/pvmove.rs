//! Tests of extent moves (pvmove).

use super::{apply, group, refusal};
use crate::metadata::VolumeGroup;
use crate::metadata::vg::{Flags, SegmentKind};
use crate::volume::SizeSpec;
use crate::volume::create::{CreateLv, LvLayout, create};
use crate::volume::extent_map::ExtentMap;
use crate::volume::mapping::{AreaStart, MappingTarget, pvs, volume};
use crate::volume::pv_selection::PvSelection;
use crate::volume::pvmove::{
    PvMoveRequest, abort, active_moves, finish, leftover_pvmove_lv, mark_segment_moved, remove_leftover_lv,
    start_move,
};
use crate::volume::remove::remove;

fn move_whole_pv(group: &VolumeGroup, pv: usize) -> PvMoveRequest<'static> {
    let whole = std::iter::once(0..group.pvs[pv].pe_count).collect();
    PvMoveRequest { from: (pv, whole), lv: None, choice: PvSelection::all(group), allocation: None }
}

/// Two linear LVs on the first PV, and a striped one on the first two.
fn group_with_three_lvs(extents: &[u64]) -> VolumeGroup {
    let mut group = group(extents);
    for (name, layout) in [
        ("one", LvLayout::LINEAR),
        ("two", LvLayout::LINEAR),
        ("str", LvLayout::Striped { stripes: 2, stripe_size: 128 }),
    ] {
        let request = CreateLv { name: Some(name), layout, ..CreateLv::linear(&group, SizeSpec::Extents(6)) };
        group = apply(&group, |group, context| create(group, &request, context)).unwrap();
    }

    group
}

#[test]
fn leftover_pvmove_volume_from_lvm2_is_removed() {
    let group = group_with_three_lvs(&[20, 40]);
    let in_progress =
        apply(&group, |group, context| start_move(group, &move_whole_pv(group, 0), context)).unwrap();
    let finished = finish(&in_progress, "pvmove0").unwrap();
    let mut empty = in_progress.lv("pvmove0").unwrap().clone();

    empty.flags = Flags::READ.with(&Flags::WRITE);
    for segment in empty.segments.iter_mut() {
        segment.kind = SegmentKind::Other("error".into());
    }

    let mut with_leftover = finished.clone();
    let mut used = in_progress.clone();
    with_leftover.lvs.push(empty.clone());
    *used.lv_mut("pvmove0").unwrap() = empty;
    assert_eq!(
        [&with_leftover, &used, &in_progress, &finished].map(leftover_pvmove_lv),
        [Some("pvmove0"), None, None, None]
    );
    assert_eq!(remove_leftover_lv(&with_leftover).unwrap().lvs, finished.lvs);
}

#[test]
fn pvmove_can_be_finished_or_aborted() {
    // No other PV can hold all extents of the first PV, so the move must split them.
    let group = group_with_three_lvs(&[20, 10, 8, 8]);
    let in_progress =
        apply(&group, |group, context| start_move(group, &move_whole_pv(group, 0), context)).unwrap();
    let [active_move] = &active_moves(&in_progress)[..] else { panic!("one move") };

    assert_eq!(
        (active_move.name.as_str(), active_move.from, active_move.extents),
        ("pvmove0", group.pvs[0].uuid, 15)
    );
    assert!(["one", "two", "str"].iter().all(|name| in_progress.lv(name).unwrap().flags.has(&Flags::LOCKED)));
    assert!(refusal(remove(&in_progress, "one")).starts_with("Can't remove locked"));

    // Each segment of an LV maps to exactly one segment of the mirror, as lvm2 requires.
    let mirrored = volume(&in_progress, "pvmove0").unwrap().table;
    let names = ["one", "two", "str"];
    for mapped in names.iter().flat_map(|name| volume(&in_progress, name).unwrap().table) {
        let (on, sectors) = match mapped.target {
            MappingTarget::Linear(on) => (vec![on], mapped.sectors),
            MappingTarget::Striped(_, on) => (on, mapped.sectors / 2),
            other => panic!("{other:?}"),
        };
        for on in on {
            if let AreaStart::Lv { sector, .. } = on {
                assert!(
                    mirrored.iter().any(|m| (m.start, m.sectors) == (sector, sectors)),
                    "{sector} {sectors}"
                );
            }
        }
    }

    let aborted = abort(&in_progress, "pvmove0").unwrap();
    assert_eq!(VolumeGroup { seqno: group.seqno, ..aborted }, group);

    // An abort does not undo a segment that has already moved.
    let partly_moved = mark_segment_moved(&in_progress, "pvmove0", 0).unwrap();
    assert_eq!(
        (active_moves(&partly_moved)[0].moved_extents, active_moves(&in_progress)[0].moved_extents),
        (6, 0)
    );
    assert!(matches!(volume(&partly_moved, "pvmove0").unwrap().table[0].target, MappingTarget::Linear(_)));

    let partly_aborted = abort(&partly_moved, "pvmove0").unwrap();
    assert_eq!((partly_aborted.lv("two"), partly_aborted.lv("str")), (group.lv("two"), group.lv("str")));
    assert!(!pvs(&partly_aborted, "one").contains(&group.pvs[0].uuid));

    let finished = finish(&in_progress, "pvmove0").unwrap();
    assert_eq!((ExtentMap::of(&finished).used_count(0), finished.lvs.len()), (0, 3));
    assert!(
        active_moves(&finished).is_empty()
            && refusal(abort(&finished, "pvmove0")).starts_with("Failed to find")
    );
}

#[test]
fn pvmove_of_range_spanning_two_lvs_moves_only_that_range() {
    let group = group_with_three_lvs(&[20, 10, 20]);
    let from = (0, std::iter::once(4..8).collect());
    let request = PvMoveRequest { from, ..move_whole_pv(&group, 0) };
    let in_progress = apply(&group, |group, context| start_move(group, &request, context)).unwrap();
    let finished = finish(&in_progress, "pvmove0").unwrap();

    assert!(ExtentMap::of(&finished).free(0, 0..15).into_iter().eq(std::iter::once(4..8)));
    assert_eq!(finished.lv("one").unwrap().segments.len(), 2);

    let only = PvMoveRequest { lv: Some("two"), ..request.clone() };
    let in_progress = apply(&group, |group, context| start_move(group, &only, context)).unwrap();
    assert!(!in_progress.lv("one").unwrap().flags.has(&Flags::LOCKED));

    let nothing = PvMoveRequest { from: (2, std::iter::once(0..20).collect()), ..request };
    assert_eq!(
        refusal(apply(&group, |group, context| start_move(group, &nothing, context))),
        "No data to move for vg."
    );
}

#[test]
fn raid_images_never_share_a_pv() {
    let group = group(&[10, 10, 10]);
    let layout = LvLayout::Raid1 { images: 2, region_size: None, is_synced: false };
    let request = CreateLv { name: Some("r"), layout, ..CreateLv::linear(&group, SizeSpec::Extents(6)) };
    let group = apply(&group, |group, context| create(group, &request, context)).unwrap();

    assert_eq!((pvs(&group, "r_rimage_0").len(), pvs(&group, "r").len()), (1, 2));
    let in_progress =
        apply(&group, |group, context| start_move(group, &move_whole_pv(group, 0), context)).unwrap();
    assert!(refusal(remove(&in_progress, "r")).contains("locked"), "one of its images is being moved");

    let finished = finish(&in_progress, "pvmove0").unwrap();
    assert_eq!(pvs(&finished, "r_rimage_0"), [finished.pvs[2].uuid]);
    assert_eq!(pvs(&finished, "r_rmeta_0"), [finished.pvs[2].uuid]);

    let only_sibling = PvMoveRequest {
        choice: PvSelection::parse(&group, &["/dev/b"]).unwrap(),
        ..move_whole_pv(&group, 0)
    };

    let refused = apply(&group, |group, context| start_move(group, &only_sibling, context));
    assert_eq!(refusal(refused), "Insufficient free space: 7 extents needed, but only 0 available");
    assert!(matches!(finished.lv("r").unwrap().segments[0].kind, SegmentKind::Raid(_)));
}
