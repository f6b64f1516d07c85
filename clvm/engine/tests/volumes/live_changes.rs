//! Tests of changes to a volume group while its volumes are in use.

use clvm_engine::ReplicatedDevice;
use clvm_engine::api::ActivateRequest;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::scan::FoundPv;
use clvm_formats::metadata::vg::SegmentArea;
use clvm_formats::volume::create::{CreateLv, LvLayout, create};
use clvm_formats::volume::group::tag_group;
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::pvmove::{
    PvMoveRequest, abort, active_moves, finish, mark_segment_moved, start_move,
};
use clvm_formats::volume::resize::{ExtendLv, extend};
use clvm_formats::volume::{ChangeContext, SizeSpec, remove, rename};

use crate::node::{MIB, TestNode};
use crate::writer::{BackgroundWriter, assert_filled_with};

#[test]
fn volume_can_be_created_used_and_removed() {
    let mut node = TestNode::new(&[24, 24]);
    let group = node.create("vgx");
    assert_eq!(node.commit(0, &group).unwrap_err().message.matches("seqno 1").count(), 1);

    node.change("vgx", |group, context| {
        let layout = LvLayout::Striped { stripes: 2, stripe_size: 128 };
        create(
            group,
            &CreateLv { name: Some("str"), layout, ..CreateLv::linear(group, SizeSpec::Extents(4)) },
            context,
        )
    });
    assert!(node.activate("vgx", &["none"]).unwrap_err().message.contains("Failed to find logical volume"));

    node.activate("vgx", &["str"]).unwrap();
    let user = node.open("/dev/vgx/str");
    user.write(65536 - 512, &[7; 1024], true).unwrap();
    assert_eq!(node.active("str").users, Vec::<String>::new());

    // An open volume cannot be deactivated or removed.
    let refused = node.deactivate("vgx").unwrap_err();
    assert!(refused.is_busy && refused.message.contains("is used by an open handle"), "{refused}");
    assert_eq!(user.read(65536 - 512, 1024).unwrap()[..], [7; 1024]);

    drop(user);
    node.host.users.lock().unwrap().push(("/dev/vgx/str".into(), "iqn.x LUN 1".into()));
    assert!(node.deactivate("vgx").unwrap_err().message.contains("iqn.x LUN 1"));

    let group = node.group("vgx");
    let without_lv = remove::remove(&group, "str").unwrap();
    assert!(node.commit(group.seqno, &without_lv).unwrap_err().is_busy);
    assert_eq!(node.group("vgx").seqno, group.seqno, "the refused change was written");

    node.host.users.lock().unwrap().clear();
    node.commit(group.seqno, &without_lv).unwrap();
    assert!(node.registry.names().is_empty() && node.volumes.list().is_empty());
    assert_eq!(*node.host.events.lock().unwrap(), ["+/dev/vgx/str", "-/dev/vgx/str"]);
}

#[test]
fn backing_disk_of_replicated_device_is_not_a_pv() {
    let mut node = TestNode::new(&[16, 16]);
    let group = node.create("vgx");

    // The replicated device refers to the PV by a different name.
    let link = node.test_dir.path("link");
    std::os::unix::fs::symlink(&node.disks[0], &link).unwrap();

    let backing_devices = vec![link.to_str().unwrap().to_owned()];
    *node.host.stacked.lock().unwrap() = vec![ReplicatedDevice {
        name: "/dev/drbd0".into(),
        backing_devices: backing_devices.clone(),
        skip_reason: None,
    }];

    let listed = node.volumes.devices();
    assert_eq!((listed.len(), &listed[0].name, listed[0].is_underlying), (1, &backing_devices[0], true));

    let next = tag_group(&group, &["x"], &[]).unwrap();
    node.commit(group.seqno, &next).unwrap();

    let seqno = |pv: Option<FoundPv>| {
        let text = pv.unwrap().areas[0].committed.clone().unwrap().unwrap().text;
        VolumeGroup::parse(&text).unwrap().0.seqno
    };

    // The commit skips the backing disk, because the replication peer would not receive writes made directly to it.
    assert_eq!(node.scan().pvs.into_iter().map(seqno).collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn pv_in_use_is_locked() {
    let mut node = TestNode::new(&[16]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        create(group, &CreateLv::linear(group, SizeSpec::Extents(1)), context)
    });
    node.activate("vgx", &["lvol0"]).unwrap();

    let open =
        || reactor::FileDevice::open(node.disks[0].as_ref(), reactor::FileOptions::default()).map(drop);
    assert!(matches!(open(), Err(reactor::FileError::InUse { .. })));

    node.deactivate("vgx").unwrap();
    node.wait_until("the PV is free", |_| open().is_ok());
}

#[test]
fn io_continues_while_volume_is_extended_and_moved() {
    let mut node = TestNode::new(&[40, 40]);
    node.create("vgx");

    let choice = |group: &_, pv| PvSelection::all(group).only(&[pv]);
    node.change("vgx", |group, context| {
        let request = CreateLv::linear(group, SizeSpec::Extents(2));
        create(group, &CreateLv { name: Some("lin"), choice: choice(group, 0), ..request }, context)
    });

    node.activate("vgx", &["lin"]).unwrap();
    let writer = BackgroundWriter::start(&node, "/dev/vgx/lin");
    node.change("vgx", |group, context| {
        let size = SizeSpec::Extents(2);
        let choice = choice(group, 1);
        let request = ExtendLv { name: "lin", size, is_added: true, stripes: None, choice, allocation: None };
        extend(group, &request, context)
    });
    assert_eq!(node.registry.get("/dev/vgx/lin").unwrap().geometry().size_bytes, 16 * MIB);

    node.change("vgx", |group, context| {
        let from = (0, std::iter::once(0..100).collect());
        start_move(
            group,
            &PvMoveRequest { from, lv: None, choice: PvSelection::all(group), allocation: None },
            context,
        )
    });
    assert!(node.active("pvmove0").sync.is_some());

    // Start the background worker only now, because it ends the move as soon as the copy has finished.
    node.start_background_worker();
    node.wait_until("the move has finished", |node| node.group("vgx").lv("pvmove0").is_none());

    let group = node.change("vgx", |group, _| rename::rename(group, "lin", "other"));
    let round = writer.stop();
    let is_on_first_pv = |lv: &clvm_formats::metadata::LogicalVolume| {
        lv.segments
            .iter()
            .flat_map(|segment| segment.areas())
            .any(|part| matches!(part, SegmentArea::Pv { pv: 0, .. }))
    };

    assert!(!group.lvs.iter().any(is_on_first_pv), "some extents are still on the first PV");
    assert_eq!(node.registry.names(), ["/dev/vgx/other"]);
    assert_filled_with(&node, "/dev/vgx/other", 8 * MIB, round);

    // The old PV is no longer needed.
    let path = std::path::PathBuf::from(&node.disks[0]);
    node.deactivate("vgx").unwrap();
    std::fs::write(&path, vec![0; (40 * MIB) as usize]).unwrap();
    node.activate("vgx", &["other"]).unwrap();
    assert_filled_with(&node, "/dev/vgx/other", 8 * MIB, round);
}

#[test]
fn move_does_not_finish_while_destination_is_missing() {
    // Each destination holds one of the two extents.
    let mut node = TestNode::new(&[16, 8, 8]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        let request = CreateLv::linear(group, SizeSpec::Extents(2));
        let choice = PvSelection::all(group).only(&[0]);
        create(group, &CreateLv { name: Some("lin"), choice, ..request }, context)
    });

    node.activate("vgx", &["lin"]).unwrap();
    for offset in [0, 4 * MIB] {
        node.open("/dev/vgx/lin").write(offset, &[5; 4096], true).unwrap();
    }

    node.deactivate("vgx").unwrap();
    node.change("vgx", |group, context| {
        let from = (0, std::iter::once(0..100).collect());
        start_move(
            group,
            &PvMoveRequest { from, lv: None, choice: PvSelection::all(group), allocation: None },
            context,
        )
    });

    std::fs::remove_file(&node.disks[2]).unwrap();
    let request = ActivateRequest {
        group: "vgx".into(),
        volumes: vec!["lin".into()],
        devices: node.devices(),
        partial: true,
        ..ActivateRequest::default()
    };

    node.volumes.activate(&request).unwrap();
    let seqno = node.group("vgx").seqno;
    node.start_background_worker();
    node.wait_until("the copied extent is committed", |node| node.group("vgx").seqno > seqno);

    let moves = active_moves(&node.group("vgx"));
    assert!(moves.len() == 1 && moves[0].moved_extents == 1, "{moves:?}");

    for offset in [0, 4 * MIB] {
        assert_eq!(node.open("/dev/vgx/lin").read(offset, 4096).unwrap()[..], [5; 4096]);
    }
}

#[test]
fn commit_refuses_switch_to_destination_that_is_not_in_sync() {
    // Each destination holds one of the two extents.
    let mut node = TestNode::new(&[16, 8, 8]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        let request = CreateLv::linear(group, SizeSpec::Extents(2));
        let choice = PvSelection::all(group).only(&[0]);
        create(group, &CreateLv { name: Some("lin"), choice, ..request }, context)
    });

    node.activate("vgx", &["lin"]).unwrap();
    node.open("/dev/vgx/lin").write(4 * MIB, &[5; 4096], true).unwrap();

    // Without the background worker, only the first segment is copied.
    let moving = node.change("vgx", |group, context| {
        let from = (0, std::iter::once(0..100).collect());
        start_move(
            group,
            &PvMoveRequest { from, lv: None, choice: PvSelection::all(group), allocation: None },
            context,
        )
    });

    for next in [finish(&moving, "pvmove0"), mark_segment_moved(&moving, "pvmove0", 1)] {
        let error = node.commit(moving.seqno, &next.unwrap()).unwrap_err();
        assert!(error.message.contains("not in sync"), "{error}");
        assert_eq!(node.group("vgx").seqno, moving.seqno);
    }

    node.change("vgx", |group, _| abort(group, "pvmove0"));
    assert_eq!(node.open("/dev/vgx/lin").read(4 * MIB, 4096).unwrap()[..], [5; 4096]);
}

#[test]
fn failed_commit_leaves_volume_unchanged() {
    let mut node = TestNode::new(&[16, 16]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        create(
            group,
            &CreateLv { name: Some("lin"), ..CreateLv::linear(group, SizeSpec::Extents(1)) },
            context,
        )
    });

    node.activate("vgx", &["lin"]).unwrap();
    node.open("/dev/vgx/lin").write(0, &[5; 4096], true).unwrap();

    let group = node.group("vgx");
    let mut next = extended(&group);

    // The seqno has not been incremented.
    next.seqno = group.seqno;
    assert!(node.commit(group.seqno, &next).is_err());

    let next = extended(&group);
    assert!(node.commit(group.seqno - 1, &next).unwrap_err().message.contains("reread the metadata"));
    assert_eq!(node.registry.get("/dev/vgx/lin").unwrap().geometry().size_bytes, 4 * MIB);

    node.open("/dev/vgx/lin").write(4096, &[6; 4096], true).unwrap();
    node.commit(group.seqno, &next).unwrap();
    assert_eq!(node.open("/dev/vgx/lin").read(0, 4096).unwrap()[..], [5; 4096]);
    assert_eq!(node.registry.get("/dev/vgx/lin").unwrap().geometry().size_bytes, 8 * MIB);
}

fn extended(group: &VolumeGroup) -> VolumeGroup {
    let mut random = base::random::SeededRandom::new(1);
    let mut context = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let size = SizeSpec::Extents(1);
    let choice = PvSelection::all(group);
    let request = ExtendLv { name: "lin", size, is_added: true, stripes: None, choice, allocation: None };

    extend(group, &request, &mut context).unwrap()
}

#[test]
fn volumes_reactivate_after_restart_once_their_pvs_appear() {
    let mut node = TestNode::new(&[16, 16]);
    node.create("vgx");

    for (pv, name) in ["one", "two"].into_iter().enumerate() {
        node.change("vgx", |group, context| {
            let choice = PvSelection::all(group).only(&[pv]);
            create(
                group,
                &CreateLv { name: Some(name), choice, ..CreateLv::linear(group, SizeSpec::Extents(1)) },
                context,
            )
        });
    }

    node.activate("vgx", &["one", "two"]).unwrap();
    node.open("/dev/vgx/two").write(0, &[2; 512], true).unwrap();
    node.restart();
    assert_eq!(node.registry.names(), ["/dev/vgx/one", "/dev/vgx/two"]);

    let path = node.disks[1].clone();
    let hidden_path = format!("{}.away", node.disks[1]);
    std::fs::rename(&path, &hidden_path).unwrap();
    node.restart();
    assert_eq!(node.registry.names(), ["/dev/vgx/one"], "a volume needs only its own PVs");

    let pending = node.volumes.awaiting_reactivation();
    assert!(pending.len() == 1 && pending[0].0 == "/dev/vgx/two", "{pending:?}");

    node.restart();
    std::fs::rename(&hidden_path, &path).unwrap();
    node.start_background_worker();
    node.wait_until("the second volume is active again", |node| node.registry.get("/dev/vgx/two").is_some());
    assert_eq!(node.open("/dev/vgx/two").read(0, 512).unwrap()[..], [2; 512]);

    node.deactivate("vgx").unwrap();
    node.restart();
    assert!(node.registry.names().is_empty());
}
