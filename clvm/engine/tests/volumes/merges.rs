//! Merges that wait for the next activation of their origin.

use clvm_engine::ReplicatedDevice;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::Discards;
use clvm_formats::volume::convert::merge_snapshot;
use clvm_formats::volume::create::{CreateLv, create};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::snapshot::{CreateSnapshot, create_snapshot};
use clvm_formats::volume::thin::{CreatePool, CreateThin, ThinSource, create_pool, create_thin, defer_merge};
use clvm_formats::volume::{ChangeResult, SizeSpec};

use crate::node::TestNode;

fn contents(node: &TestNode) -> u8 {
    node.open("/dev/vgx/home").read(0, 512).unwrap()[0]
}

fn write(node: &TestNode, byte: u8) {
    node.open("/dev/vgx/home").write(0, &[byte; 4096], true).unwrap();
}

fn assert_merge_is_refused_if_users_can_fail_over(node: &TestNode, next: &VolumeGroup) {
    let seqno = node.group("vgx").seqno;
    let assert_refused = || {
        let error = node.commit_deferring(seqno, next, true).unwrap_err();
        assert!(error.is_busy && error.message.contains("cannot be deferred"), "{error}");
        assert_eq!(node.group("vgx").seqno, seqno);
    };

    node.host.users.lock().unwrap().push(("/dev/vgx/home".to_owned(), "LUN 1".to_owned()));
    assert_refused();

    node.host.users.lock().unwrap().clear();
    let replica = ReplicatedDevice { name: node.disks[0].clone(), ..ReplicatedDevice::default() };
    node.host.stacked.lock().unwrap().push(replica);
    assert_refused();

    node.host.stacked.lock().unwrap().clear();
}

/// Requests the merge of `snap`, which holds 1, while `home` is open.
fn assert_merge_waits_for_activation(mut node: TestNode, merge: fn(&VolumeGroup, &str) -> ChangeResult) {
    write(&node, 2);
    let user = node.open("/dev/vgx/home");
    let group = node.group("vgx");
    let next = merge(&group, "snap").unwrap();

    assert_merge_is_refused_if_users_can_fail_over(&node, &next);
    node.commit_deferring(group.seqno, &next, true).unwrap();
    assert!(node.active("home").is_merge_deferred);
    assert_eq!(user.read(0, 512).unwrap()[0], 2);

    drop(user);

    // Users outlive the daemon, so a restart is not an activation.
    node.restart();
    node.activate("vgx", &["home"]).unwrap();
    assert_eq!(contents(&node), 2);

    write(&node, 3);
    node.deactivate("vgx").unwrap();
    node.activate("vgx", &["home"]).unwrap();
    assert_eq!(contents(&node), 1);

    write(&node, 4);
    node.start_background_worker();
    node.wait_until("the snapshot is gone", |node| node.group("vgx").lv("snap").is_none());
    node.restart();
    assert_eq!(contents(&node), 4);
}

#[test]
fn snapshot_merge_into_open_origin_starts_at_next_activation() {
    let mut node = TestNode::new(&[32]);
    node.create("vgx");

    let size = SizeSpec::Extents(1);
    node.change("vgx", |group, context| {
        create(group, &CreateLv { name: Some("home"), ..CreateLv::linear(group, size) }, context)
    });
    node.activate("vgx", &["home"]).unwrap();
    write(&node, 1);

    node.change("vgx", |group, context| {
        let choice = PvSelection::all(group);
        create_snapshot(
            group,
            &CreateSnapshot {
                name: Some("snap"),
                origin: "home",
                size,
                chunk_size: 8,
                choice,
                is_read_only: false,
            },
            context,
        )
    });
    assert_merge_waits_for_activation(node, merge_snapshot);
}

#[test]
fn thin_merge_into_open_origin_happens_at_next_activation() {
    let mut node = TestNode::new(&[32]);
    node.create("vgx");

    let size = SizeSpec::Extents(1);
    node.change("vgx", |group, context| {
        let choice = PvSelection::all(group);
        let discards = Discards::Passdown;
        create_pool(
            group,
            &CreatePool {
                name: Some("pool"),
                size,
                metadata_size: None,
                chunk_size: 128,
                discards,
                zero_new_blocks: true,
                choice,
            },
            context,
        )
    });

    let add_thin = |node: &mut TestNode, name, content| {
        node.change("vgx", |group, context| {
            create_thin(group, &CreateThin { name: Some(name), pool: "pool", content }, context)
        });
        node.activate("vgx", &["home"]).unwrap();
        node.change("vgx", |group, _| clvm_formats::volume::thin::clear_pool_messages(group, "pool"));
    };

    add_thin(&mut node, "home", ThinSource::New(size));
    write(&node, 1);
    add_thin(&mut node, "snap", ThinSource::Snapshot("home"));
    assert_merge_waits_for_activation(node, defer_merge);
}
