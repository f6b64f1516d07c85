//! raid1 and snapshots on real files.

use clvm_engine::api::DeactivateRequest;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::{Discards, SegmentKind};
use clvm_formats::volume::convert::{add_image, merge_snapshot, remove_image, split_image};
use clvm_formats::volume::create::{CreateLv, LvLayout, create};
use clvm_formats::volume::pool_convert::{ConvertToPool, PoolMetadata, convert_to_pool};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::resize::{ExtendLv, extend};
use clvm_formats::volume::snapshot::{CreateSnapshot, create_snapshot};
use clvm_formats::volume::thin::{CreatePool, CreateThin, ThinSource, create_pool, create_thin};
use clvm_formats::volume::{SizeSpec, remove};

use crate::node::{MIB, TestNode};
use crate::writer::{BackgroundWriter, assert_filled_with};

fn raid(group: &VolumeGroup) -> CreateLv<'static> {
    let layout = LvLayout::Raid1 { images: 2, region_size: Some(128), is_synced: false };
    CreateLv { name: Some("r1"), layout, ..CreateLv::linear(group, SizeSpec::Extents(2)) }
}

#[test]
fn raid_survives_pv_loss_and_resyncs_on_return() {
    let mut node = TestNode::new(&[24, 24]);
    node.create("vgx");
    node.change("vgx", |group, context| create(group, &raid(group), context));
    node.activate("vgx", &["r1"]).unwrap();
    node.start_background_worker();

    let writer = BackgroundWriter::start(&node, "/dev/vgx/r1");
    node.wait_until("the images are in sync", |node| node.active("r1").sync == Some(10_000));

    // Extend the volume while it is in use.
    node.change("vgx", |group, context| {
        let size = SizeSpec::Extents(1);
        let choice = PvSelection::all(group);
        let request = ExtendLv { name: "r1", size, is_added: true, stripes: None, choice, allocation: None };
        extend(group, &request, context)
    });

    node.wait_until("the new extents are in sync", |node| node.active("r1").sync == Some(10_000));
    let round = writer.stop();
    assert_filled_with(&node, "/dev/vgx/r1", 8 * MIB, round);

    let path = node.disks[0].clone();
    let hidden_path = format!("{}.away", node.disks[0]);
    std::fs::rename(&path, &hidden_path).unwrap();
    node.restart();
    assert_eq!(node.active("r1").problem.as_deref(), Some("image 0 is missing"));
    assert_filled_with(&node, "/dev/vgx/r1", 8 * MIB, round);

    node.open("/dev/vgx/r1").write(3 * MIB, &[99; 4096], true).unwrap();
    std::fs::rename(&hidden_path, &path).unwrap();
    node.start_background_worker();

    node.wait_until("the image is back", |node| {
        let active = node.active("r1");
        active.problem.is_none() && active.sync == Some(10_000)
    });

    node.deactivate("vgx").unwrap();

    // The returned image has the data that was written in its absence.
    std::fs::remove_file(&node.disks[1]).unwrap();
    node.activate("vgx", &["r1"]).unwrap();
    assert_eq!(node.open("/dev/vgx/r1").read(3 * MIB, 4096).unwrap()[..], [99; 4096]);
}

#[test]
fn change_planned_before_an_image_was_lost_cannot_use_that_image() {
    let mut node = TestNode::new(&[24, 24]);
    node.create("vgx");

    let layout = LvLayout::Raid1 { images: 2, region_size: Some(128), is_synced: true };
    let group =
        node.change("vgx", |group, context| create(group, &CreateLv { layout, ..raid(group) }, context));
    node.activate("vgx", &["r1"]).unwrap();

    let path = node.disks[0].clone();
    let hidden_path = format!("{}.away", node.disks[0]);
    std::fs::rename(&path, &hidden_path).unwrap();
    node.restart();
    node.open("/dev/vgx/r1").write(0, &[99; 4096], true).unwrap();
    std::fs::rename(&hidden_path, &path).unwrap();

    let mut plans = vec![remove_image(&group, "r1", &[1]).unwrap()];
    let mut random = base::random::SeededRandom::new(7);
    let context = &mut clvm_formats::volume::ChangeContext::new(&mut random, 1_800_000_000, "node1");
    plans.extend([0, 1].map(|pv| split_image(&group, "r1", "copy", &[pv], context).unwrap()));

    for next in plans {
        let refused = node.commit(group.seqno, &next).unwrap_err();
        assert!(refused.to_string().contains("is not in sync"), "{refused}");
    }

    node.commit(group.seqno, &remove_image(&group, "r1", &[0]).unwrap()).unwrap();
    assert_eq!(node.open("/dev/vgx/r1").read(0, 4096).unwrap()[..], [99; 4096]);
}

#[test]
fn linear_volume_converts_to_raid1_online() {
    let mut node = TestNode::new(&[24, 24]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        create(
            group,
            &CreateLv { name: Some("lin"), ..CreateLv::linear(group, SizeSpec::Extents(2)) },
            context,
        )
    });

    node.activate("vgx", &["lin"]).unwrap();
    node.start_background_worker();

    let writer = BackgroundWriter::start(&node, "/dev/vgx/lin");
    node.change("vgx", |group, context| add_image(group, "lin", &PvSelection::all(group), None, context));

    let is_new = |lv: &clvm_formats::metadata::LogicalVolume| {
        lv.flags.has(&clvm_formats::metadata::vg::Flags::REBUILD)
    };
    node.wait_until("the new image is in sync", |node| !node.group("vgx").lvs.iter().any(is_new));

    let round = writer.stop();
    node.deactivate("vgx").unwrap();
    std::fs::remove_file(&node.disks[0]).unwrap();
    node.activate("vgx", &["lin"]).unwrap();
    assert_filled_with(&node, "/dev/vgx/lin", 8 * MIB, round);
}

#[test]
fn snapshot_preserves_point_in_time_and_merges_into_origin() {
    // The second PV stays unused.
    let mut node = TestNode::new(&[48, 8]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        create(
            group,
            &CreateLv { name: Some("lin"), ..CreateLv::linear(group, SizeSpec::Extents(2)) },
            context,
        )
    });

    node.activate("vgx", &["lin"]).unwrap();
    node.open("/dev/vgx/lin").write(0, &[1; 8192], true).unwrap();
    node.change("vgx", |group, context| {
        let size = SizeSpec::Extents(3);
        let choice = PvSelection::all(group);
        let request = CreateSnapshot {
            name: Some("snap"),
            origin: "lin",
            size,
            chunk_size: 8,
            choice,
            is_read_only: false,
        };

        create_snapshot(group, &request, context)
    });

    node.activate("vgx", &["snap"]).unwrap();
    node.open("/dev/vgx/lin").write(0, &[2; 4096], true).unwrap();
    node.open("/dev/vgx/snap").write(1 << 20, &[3; 4096], true).unwrap();
    assert_eq!(node.open("/dev/vgx/snap").read(0, 8192).unwrap()[..], [1; 8192]);
    assert!(node.active("snap").data.is_some_and(|data| data > 0));

    node.restart();
    assert_eq!(node.open("/dev/vgx/snap").read(0, 8192).unwrap()[..], [1; 8192]);
    assert_eq!(node.open("/dev/vgx/lin").read(0, 8192).unwrap()[..], [[2; 4096], [1; 4096]].concat());

    let user = node.open("/dev/vgx/lin");
    let group = node.group("vgx");
    let refused = node.commit(group.seqno, &merge_snapshot(&group, "snap").unwrap()).unwrap_err();
    assert!(refused.to_string().contains("/dev/vgx/lin is used by"), "{refused}");

    drop(user);
    node.change("vgx", |group, _| merge_snapshot(group, "snap"));
    node.restart();
    assert_eq!(node.open("/dev/vgx/lin").read(0, 8192).unwrap()[..], [1; 8192]);

    node.start_background_worker();
    node.wait_until("the snapshot is merged", |node| node.group("vgx").lvs.len() == 1);
    assert_eq!(node.open("/dev/vgx/lin").read(1 << 20, 4096).unwrap()[..], [3; 4096]);
    assert_eq!(node.registry.names(), ["/dev/vgx/lin"]);

    node.deactivate("vgx").unwrap();
    node.change("vgx", |group, _| remove::remove(group, "lin"));
}

#[test]
fn merge_cannot_be_cancelled_while_origin_is_active() {
    let mut node = TestNode::new(&[64]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        let request = CreateLv::linear(group, SizeSpec::Extents(2));
        create(group, &CreateLv { name: Some("lin"), ..request }, context)
    });

    let mut backup = node.change("vgx", |group, context| {
        let choice = PvSelection::all(group);
        let size = SizeSpec::Extents(2);
        let name = Some("snap");
        let request =
            CreateSnapshot { name, origin: "lin", size, chunk_size: 8, choice, is_read_only: false };

        create_snapshot(group, &request, context)
    });

    node.activate("vgx", &["lin"]).unwrap();

    // The merge cannot finish, because the background worker is not running.
    let merging = node.change("vgx", |group, _| merge_snapshot(group, "snap"));
    backup.seqno = merging.seqno + 1;

    let refused = node.commit(merging.seqno, &backup).unwrap_err();
    assert!(refused.is_busy && refused.message.contains("running merge of snapshot vgx/snap"), "{refused}");
    assert_eq!(node.group("vgx").seqno, merging.seqno, "the refused change was written");

    node.deactivate("vgx").unwrap();
    node.commit(merging.seqno, &backup).unwrap();

    // Removing the origin also ends the merge, and is allowed.
    node.activate("vgx", &["lin"]).unwrap();
    node.change("vgx", |group, _| merge_snapshot(group, "snap"));
    node.change("vgx", |group, _| remove::remove(group, "lin"));
    assert!(node.registry.names().is_empty());
}

#[test]
fn snapshot_cannot_be_reduced_below_used_size() {
    let mut node = TestNode::new(&[64]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        create(
            group,
            &CreateLv { name: Some("lin"), ..CreateLv::linear(group, SizeSpec::Extents(4)) },
            context,
        )
    });

    node.change("vgx", |group, context| {
        let choice = PvSelection::all(group);
        let size = SizeSpec::Extents(4);
        let name = Some("snap");
        let request =
            CreateSnapshot { name, origin: "lin", size, chunk_size: 8, choice, is_read_only: false };

        create_snapshot(group, &request, context)
    });

    node.activate("vgx", &["lin", "snap"]).unwrap();
    let user = node.open("/dev/vgx/lin");

    for at in 0..6 {
        user.write(at * MIB, &vec![5; MIB as usize], true).unwrap();
    }

    let used_bytes = node.active("snap").used_bytes.unwrap();
    assert!((6 * MIB..7 * MIB).contains(&used_bytes), "{used_bytes}");

    // Simulate a command that planned the change while the snapshot's usage was still lower.
    let group = node.group("vgx");
    let reduced = clvm_formats::volume::resize::reduce(&group, "snap", 1, Some(0)).unwrap();
    let refused = node.commit(group.seqno, &reduced).unwrap_err();
    assert!(
        refused.message.contains(&format!("cannot reduce snapshot snap: it holds {used_bytes} bytes")),
        "{refused}"
    );
    assert_eq!(node.group("vgx").seqno, group.seqno, "the refused change was written");

    node.change("vgx", |group, _| {
        clvm_formats::volume::resize::reduce(group, "snap", 2, Some(used_bytes.div_ceil(512)))
    });
    assert_eq!(node.open("/dev/vgx/snap").read(5 * MIB, 512).unwrap()[..], [0; 512]);
}

#[test]
fn thin_volumes_allocate_on_write_and_support_snapshots() {
    let mut node = TestNode::new(&[80]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        let size = SizeSpec::Extents(12);
        let choice = PvSelection::all(group);
        let discards = Discards::Passdown;
        let metadata_size = None;
        let chunk_size = 128;
        let zero_new_blocks = true;

        let name = Some("pool");
        let request = CreatePool { name, size, metadata_size, chunk_size, discards, zero_new_blocks, choice };
        create_pool(group, &request, context)
    });

    let thin = |name, content| CreateThin { name: Some(name), pool: "pool", content };
    node.change("vgx", |group, context| {
        create_thin(group, &thin("one", ThinSource::New(SizeSpec::Extents(4))), context)
    });
    node.activate("vgx", &["one"]).unwrap();
    node.start_background_worker();
    assert_eq!(node.registry.get("/dev/vgx/one").unwrap().geometry().size_bytes, 16 * MIB);

    node.open("/dev/vgx/one").write(10 * MIB, &vec![1; 65536], true).unwrap();
    node.wait_until("the pool's messages are removed from the metadata", |node| {
        clvm_formats::volume::thin::clear_pool_messages(&node.group("vgx"), "pool").unwrap().lvs
            == node.group("vgx").lvs
    });

    let writer = BackgroundWriter::start(&node, "/dev/vgx/one");
    node.change("vgx", |group, context| {
        create_thin(group, &thin("two", ThinSource::Snapshot("one")), context)
    });
    node.activate("vgx", &["two"]).unwrap();

    let snapshot_data = node.open("/dev/vgx/two").read(10 * MIB, 65536).unwrap().to_vec();
    writer.stop();
    assert_eq!(node.open("/dev/vgx/two").read(10 * MIB, 65536).unwrap()[..], snapshot_data);

    node.restart();
    assert_eq!(node.open("/dev/vgx/two").read(10 * MIB, 65536).unwrap()[..], snapshot_data);
    assert!(node.active("pool").data.is_some_and(|data| data > 0) && node.active("pool").metadata.is_some());

    node.volumes
        .deactivate(&DeactivateRequest {
            group: "vgx".into(),
            volumes: vec!["two".into()],
            ..DeactivateRequest::default()
        })
        .unwrap();

    node.change("vgx", |group, _| remove::remove(group, "two"));
    node.start_background_worker();
    node.wait_until("the snapshot is gone", |node| {
        clvm_formats::volume::thin::clear_pool_messages(&node.group("vgx"), "pool").unwrap().lvs
            == node.group("vgx").lvs
    });
}

#[test]
fn pool_with_raid_metadata_activates() {
    let mut node = TestNode::new(&[48, 48]);
    node.create("vgx");

    for name in ["r1", "meta"] {
        node.change("vgx", |group, context| {
            create(group, &CreateLv { name: Some(name), ..raid(group) }, context)
        });
    }

    node.change("vgx", |group, context| {
        let request = ConvertToPool {
            name: "r1",
            metadata: PoolMetadata::Existing("meta"),
            chunk_size: 128,
            discards: Discards::Ignore,
            zero_new_blocks: true,
            choice: PvSelection::all(group),
        };
        convert_to_pool(group, &request, context)
    });

    node.change("vgx", |group, context| {
        let content = ThinSource::New(SizeSpec::Extents(1));
        create_thin(group, &CreateThin { name: Some("thin"), pool: "r1", content }, context)
    });

    node.activate("vgx", &["thin"]).unwrap();
    node.open("/dev/vgx/thin").write(0, &[7; 4096], true).unwrap();
    node.wait_until("the metadata is in sync", |node| node.active("r1_tmeta").sync == Some(10_000));

    let pool = node.active("r1").pool.unwrap();
    assert_eq!((pool.transaction_id, &pool.device_ids[..], &*pool.discards), (1, &[1][..], "ignore"));

    node.restart();
    assert_eq!(node.open("/dev/vgx/thin").read(0, 4096).unwrap()[..], [7; 4096]);
}

#[test]
fn image_of_error_segments_counts_as_missing() {
    let mut node = TestNode::new(&[24, 24]);
    node.create("vgx");
    node.change("vgx", |group, context| create(group, &raid(group), context));
    node.activate("vgx", &["r1"]).unwrap();
    node.wait_until("the images are in sync", |node| node.active("r1").sync == Some(10_000));
    node.open("/dev/vgx/r1").write(0, &[7; 4096], true).unwrap();

    node.change("vgx", |group, _| {
        let mut next = VolumeGroup { seqno: group.seqno + 1, ..group.clone() };
        for part in ["r1_rimage_0", "r1_rmeta_0"] {
            next.lv_mut(part).unwrap().segments[0].kind = SegmentKind::Other("error".to_owned());
        }
        Ok(next)
    });
    assert_eq!(node.active("r1").problem.as_deref(), Some("image 0 is missing"));
    assert_eq!(node.open("/dev/vgx/r1").read(0, 4096).unwrap()[..], [7; 4096]);
}
