//! Tests the rules for volume groups one at a time.

use super::{apply, group, refusal};
use crate::metadata::VolumeGroup;
use crate::metadata::vg::{Allocation, Discards, Flags, SegmentKind, ThinMessage, ThinPool};
use crate::volume::convert::{
    add_image, incomplete_images, mark_image_rebuilt, merge_snapshot, remove_image, repair, snapshot_merged,
    with_current_images,
};
use crate::volume::create::{CreateLv, LvLayout, create};
use crate::volume::group::{extend_group, partial, reduce_group, remove_missing, resize_pv};
use crate::volume::mapping::{LvSnapshotRole, pvs, volume};
use crate::volume::pv_selection::PvSelection;
use crate::volume::remove::{dependents, remove};
use crate::volume::rename::rename;
use crate::volume::resize::{ExtendLv, extend, reduce};
use crate::volume::snapshot::{CreateSnapshot, create_snapshot};
use crate::volume::thin::{
    CreatePool, CreateThin, ThinSource, clear_pool_messages, create_pool, create_thin, replace_origin,
};
use crate::volume::{ChangeContext, SizeSpec};

fn linear(group: &VolumeGroup, name: &str, extents: u32, on: &[&str]) -> VolumeGroup {
    let choice = PvSelection::parse(group, on).unwrap();
    let request =
        CreateLv { name: Some(name), choice, ..CreateLv::linear(group, SizeSpec::Extents(extents)) };
    apply(group, |group, context| create(group, &request, context)).unwrap()
}

fn snapshot(group: &VolumeGroup, name: &str, origin: &str, extents: u32) -> crate::volume::ChangeResult {
    let size = SizeSpec::Extents(extents);
    let choice = PvSelection::all(group);
    let request =
        CreateSnapshot { name: Some(name), origin, size, chunk_size: 8, choice, is_read_only: false };

    apply(group, |group, context| create_snapshot(group, &request, context))
}

fn pool(group: &VolumeGroup) -> &ThinPool {
    let SegmentKind::ThinPool(pool) = &group.lv("pool").unwrap().segments[0].kind else { panic!("a pool") };
    pool
}

fn with_pool() -> VolumeGroup {
    let group = group(&[40]);
    let request = CreatePool {
        name: Some("pool"),
        size: SizeSpec::Extents(20),
        metadata_size: None,
        chunk_size: 128,
        discards: Discards::Passdown,
        zero_new_blocks: true,
        choice: PvSelection::all(&group),
    };

    apply(&group, |group, context| create_pool(group, &request, context)).unwrap()
}

fn thin(group: &VolumeGroup, name: &str, content: ThinSource<'_>) -> VolumeGroup {
    let request = CreateThin { name: Some(name), pool: "pool", content };
    apply(group, |group, context| create_thin(group, &request, context)).unwrap()
}

#[test]
fn removing_missing_pv_deletes_no_lv_without_force() {
    let group = linear(&group(&[10, 10, 10]), "here", 5, &["/dev/a"]);
    let mut group = linear(&group, "there", 5, &["/dev/b"]);
    group.pvs[1].flags.set(&Flags::MISSING, true);
    assert_eq!(partial(&group).iter().map(|lv| &*lv.name).collect::<Vec<_>>(), ["there"]);

    let refused = refusal(remove_missing(&group, false));
    assert!(
        refused.contains("There are still partial LVs in VG vg") && refused.ends_with("there"),
        "{refused}"
    );
    assert!(
        refusal(apply(&group, |g, context| create(g, &CreateLv::linear(g, SizeSpec::Extents(1)), context)))
            .starts_with("Cannot change VG vg while PVs are missing")
    );
    assert_eq!(pvs(&group, "here"), [group.pvs[0].uuid], "the LV does not need the missing PV");

    let forced = remove_missing(&group, true).unwrap();
    assert_eq!((forced.pvs.len(), forced.lvs.len(), forced.lvs[0].name.as_str()), (2, 1, "here"));

    // An unused missing PV is removed without force, and the LVs keep their extents.
    group.pvs[1].flags.set(&Flags::MISSING, false);
    group.pvs[0].flags.set(&Flags::MISSING, false);
    group.pvs[2].flags.set(&Flags::MISSING, true);
    assert_eq!(remove_missing(&group, false).unwrap().lvs, group.lvs);
}

#[test]
fn raid_survives_removal_of_missing_pv() {
    let group = group(&[10, 10, 10]);
    let layout = LvLayout::Raid1 { images: 2, region_size: None, is_synced: false };
    let request = CreateLv { name: Some("r"), layout, ..CreateLv::linear(&group, SizeSpec::Extents(6)) };
    let mut group = apply(&group, |group, context| create(group, &request, context)).unwrap();

    group.pvs[0].flags.set(&Flags::MISSING, true);
    assert!(remove_missing(&group, false).is_err());

    let forced = remove_missing(&group, true).unwrap();
    assert_eq!(forced.lv("r_rimage_0").unwrap().segments[0].type_name(), "error");
    assert_eq!((forced.lv("r").unwrap().extents(), forced.lv("r_rimage_1").unwrap().extents()), (6, 6));
    assert_eq!(pvs(&forced, "r_rimage_1"), [group.pvs[1].uuid]);
}

#[test]
fn raid_images_can_be_added_and_removed() {
    let before = linear(&group(&[10, 10, 10]), "lv", 6, &["/dev/b"]);
    let choice = PvSelection::all(&before);
    let two = apply(&before, |group, context| add_image(group, "lv", &choice, None, context)).unwrap();
    assert_eq!(two.lvs.len(), 5);
    assert!(two.lv("lv_rimage_1").unwrap().flags.has(&Flags::REBUILD));
    assert_eq!(pvs(&two, "lv_rimage_0"), [two.pvs[1].uuid], "the original extents must not move");

    let three = apply(&two, |group, context| add_image(group, "lv", &choice, None, context)).unwrap();
    assert_eq!(pvs(&three, "lv").len(), 3);
    assert!(apply(&three, |group, context| add_image(group, "lv", &choice, None, context)).is_err());

    let again = remove_image(&remove_image(&three, "lv", &[0]).unwrap(), "lv", &[2]).unwrap();
    assert_eq!(again.lvs, before.lvs);

    // Only the original image has all data so far. If no image is named, an incomplete one is removed.
    assert_eq!(incomplete_images(&two, "lv"), [1]);
    assert!(matches!(remove_image(&two, "lv", &[1]), Err(crate::volume::VgChangeError::LastImage(_))));

    let full = mark_image_rebuilt(&two, "lv_rimage_1").unwrap();
    assert_eq!(with_current_images(&two, "lv", &[0, 1]).lvs, full.lvs);
    assert_eq!(pvs(&remove_image(&full, "lv", &[1]).unwrap(), "lv"), [full.pvs[0].uuid]);

    let mut lost = full.clone();
    lost.pvs[1].flags.set(&Flags::MISSING, true);
    assert_eq!(
        pvs(&remove_image(&lost, "lv", &[]).unwrap(), "lv"),
        [full.pvs[0].uuid],
        "the missing image must be removed"
    );
}

#[test]
fn raid_is_repaired_onto_another_pv() {
    let before = linear(&group(&[10, 10, 10]), "lv", 6, &["/dev/b"]);
    let choice = PvSelection::all(&before);
    let two = apply(&before, |group, context| add_image(group, "lv", &choice, None, context)).unwrap();
    let mut lost = mark_image_rebuilt(&two, "lv_rimage_1").unwrap();

    lost.pvs[1].flags.set(&Flags::MISSING, true);
    let mut count = 0;
    let repaired = apply(&lost, |group, context| {
        let (next, replaced) = repair(group, "lv", &PvSelection::all(group), context)?;
        count = replaced;
        Ok(next)
    })
    .unwrap();

    assert_eq!((count, incomplete_images(&repaired, "lv")), (1, vec![1]));
    assert!(!pvs(&repaired, "lv").contains(&lost.pvs[1].uuid));

    lost.pvs[0].flags.set(&Flags::MISSING, true);
    let none = apply(&lost, |group, context| repair(group, "lv", &choice, context).map(|(next, _)| next));
    assert!(matches!(none, Err(crate::volume::VgChangeError::LastImage(_))), "{none:?}");
}

#[test]
fn snapshot_limits_and_dependencies_are_enforced() {
    let group = linear(&group(&[60]), "org", 20, &[]);
    let two = snapshot(&group, "snap", "org", 10).unwrap();
    assert_eq!(two.visible(), [true, true, false]);
    assert!(matches!(volume(&two, "org").unwrap().role, LvSnapshotRole::Origin(of) if of.len() == 1));
    assert!(matches!(volume(&two, "snap").unwrap().role, LvSnapshotRole::Store(_)));
    assert_eq!(refusal(snapshot(&two, "x", "snap", 10)), "Snapshots of snapshots are not supported.");
    assert_eq!(
        refusal(reduce(&two, "org", 5, None)),
        "Snapshot origin volumes cannot be reduced in size yet."
    );

    // Slightly more than 5 MiB is in use.
    let refused = refusal(reduce(&two, "snap", 5, Some(5 * 2048 + 1)));
    assert_eq!(refused, "Snapshot snap holds 5.00 MiB and cannot be reduced below 6.00 MiB.");
    assert!(reduce(&two, "snap", 6, Some(5 * 2048 + 1)).is_ok() && reduce(&two, "snap", 6, None).is_err());

    // The store grows no larger than is needed for all blocks of the origin.
    let size = SizeSpec::Extents(30);
    let choice = PvSelection::all(&two);
    let request = ExtendLv { name: "snap", size, is_added: true, stripes: None, choice, allocation: None };
    let mut random = base::random::SeededRandom::new(1);
    let mut context = ChangeContext::new(&mut random, 1, "node1");

    assert_eq!(extend(&two, &request, &mut context).unwrap().lv("snap").unwrap().extents(), 21);
    assert_eq!(context.notices, ["Reached maximum COW size 21.00 MiB (21 extents)."]);

    // The origin of a sparse volume is hidden.
    let mut sparse = two.clone();
    sparse.lv_mut("org").unwrap().flags.set(&Flags::VISIBLE, false);
    assert_eq!(refusal(merge_snapshot(&sparse, "snap")), "\"snap\" is not a mergeable logical volume.");

    let merging = merge_snapshot(&two, "snap").unwrap();
    assert_eq!(merging.visible(), [true, false, false]);
    assert_eq!(snapshot_merged(&merging, "snap").unwrap().lvs, group.lvs);
    assert_eq!(dependents(&two, "org"), ["snap"]);
    assert!(remove(&two, "org").unwrap().lvs.is_empty());
}

#[test]
fn thin_pool_lags_by_at_most_one_transaction() {
    let empty = with_pool();
    assert_eq!((pool(&empty).transaction_id, empty.lvs.len()), (0, 4));

    let pending = thin(&empty, "one", ThinSource::New(SizeSpec::Extents(100)));
    assert_eq!(pool(&pending).transaction_id, 1);
    assert_eq!(pool(&pending).messages, [ThinMessage::Create("one".to_owned())]);

    let done = clear_pool_messages(&pending, "pool").unwrap();
    let two = clear_pool_messages(&thin(&done, "two", ThinSource::Snapshot("one")), "pool").unwrap();
    assert_eq!(two.lv("two").unwrap().extents(), 100);

    let less = remove(&two, "one").unwrap();
    assert_eq!((pool(&less).transaction_id, &pool(&less).messages[..]), (3, &[ThinMessage::Delete(1)][..]));

    let SegmentKind::Thin(left) = &less.lv("two").unwrap().segments[0].kind else { panic!("thin") };
    assert_eq!((left.device_id, &left.origin), (2, &None));

    // A snapshot that the pool has not created yet still needs its origin.
    let pending = thin(&done, "two", ThinSource::Snapshot("one"));
    assert!(remove(&pending, "one").is_err() && replace_origin(&pending, "two").is_err());
    assert!(remove(&pending, "pool").unwrap().lvs.is_empty());

    let three = clear_pool_messages(&thin(&two, "three", ThinSource::Snapshot("two")), "pool").unwrap();
    let merged = replace_origin(&three, "two").unwrap();
    assert_eq!(pool(&merged).messages, [ThinMessage::Delete(1)]);

    let lv = merged.lv("one").unwrap();
    let SegmentKind::Thin(one) = &lv.segments[0].kind else { panic!("thin") };
    assert_eq!((lv.uuid, one.device_id, &one.origin), (two.lv("one").unwrap().uuid, 2, &None));

    let SegmentKind::Thin(three) = &merged.lv("three").unwrap().segments[0].kind else { panic!("thin") };
    assert_eq!((merged.lv("two"), three.origin.as_deref()), (None, Some("one")));

    // The device ID of a volume whose deletion is pending is not reused.
    let next = thin(&less, "n", ThinSource::New(SizeSpec::Extents(1)));
    let SegmentKind::Thin(next) = &next.lv("n").unwrap().segments[0].kind else { panic!("thin") };
    assert_eq!(next.device_id, 3);
    assert_eq!(
        refusal(reduce(&two, "pool", 5, None)),
        "Thin pool volumes pool cannot be reduced in size yet."
    );
    assert!(remove(&two, "pool").unwrap().lvs.is_empty(), "the spare must be removed with the last pool");
}

#[test]
fn rename_also_renames_sub_lvs() {
    let group =
        rename(&thin(&with_pool(), "one", ThinSource::New(SizeSpec::Extents(9))), "pool", "p2").unwrap();
    let mut names: Vec<&str> = group.lvs.iter().map(|lv| lv.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["lvol0_pmspare", "one", "p2", "p2_tdata", "p2_tmeta"]);

    for (new, refused) in [
        ("snapshot1", "Names starting \"snapshot\" are reserved. Please choose a different LV name."),
        ("a_tmeta", "Names including \"_tmeta\" are reserved. Please choose a different LV name."),
        ("p2", "Logical Volume \"p2\" already exists in volume group \"vg\""),
        ("a/b", "Logical volume name \"a/b\" is invalid."),
    ] {
        assert_eq!(refusal(rename(&group, "one", new)), refused);
    }

    assert!(refusal(rename(&group, "p2_tdata", "x")).contains("hidden"));
}

#[test]
fn pv_add_remove_and_resize_are_validated() {
    let group = linear(&group(&[10, 10, 10]), "lv", 5, &["/dev/c"]);
    assert_eq!(refusal(reduce_group(&group, "/dev/c")), "Physical volume \"/dev/c\" still in use");

    let less = reduce_group(&group, "/dev/a").unwrap();
    assert_eq!((pvs(&less, "lv"), less.pvs.len()), (vec![group.pvs[2].uuid], 2));
    assert!(
        refusal(resize_pv(&less, "/dev/c", 2048 * 4, 2048 * 4)).ends_with("to 3 extents as 5 are allocated.")
    );

    let pv = crate::volume::group::NewPv {
        uuid: group.pvs[1].uuid,
        device: "/dev/new".to_owned(),
        dev_size: 1 << 20,
        start: 2048,
        end: 1 << 20,
    };

    assert!(refusal(extend_group(&less, std::slice::from_ref(&pv))).ends_with("already in the VG."));
}

#[test]
fn extension_honors_allocation_policy() {
    let group = linear(&group(&[10, 10]), "lv", 4, &["/dev/a"]);
    let group = linear(&group, "next", 2, &["/dev/a"]);
    let grow = |allocation| {
        let size = SizeSpec::Extents(5);
        let choice = PvSelection::all(&group);
        let request = ExtendLv {
            name: "lv",
            size,
            is_added: true,
            stripes: None,
            choice,
            allocation: Some(allocation),
        };

        apply(&group, |group, context| extend(group, &request, context))
    };

    let expected =
        "Insufficient suitable contiguous allocatable extents for logical volume lv: 5 more required";
    assert_eq!(refusal(grow(Allocation::Contiguous)), expected);
    assert!(refusal(grow(Allocation::Cling)).ends_with("logical volume lv: 1 more required"));
    assert_eq!(pvs(&grow(Allocation::Normal).unwrap(), "lv").len(), 2);
}

#[test]
fn extension_beyond_extent_limit_reports_extent_size() {
    let group = linear(&group(&[10]), "lv", 4, &[]);
    let size = SizeSpec::Extents(u32::MAX - 1);
    let choice = PvSelection::all(&group);
    let request = ExtendLv { name: "lv", size, is_added: true, stripes: None, choice, allocation: None };
    let refused = refusal(apply(&group, |group, context| extend(group, &request, context)));

    assert!(refused.starts_with("Volume too large (4.00 PiB) for extent size 1.00 MiB."), "{refused}");
}
