//! Tests of the disks under volumes: disks that are too small, have grown, are released and reused, or are not open yet.

use std::fs::File;

use base::random::SeededRandom;
use clvm_engine::api::{ActivateRequest, ClusterActivation, CommitRequest};
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::text::TextFormat;
use clvm_formats::metadata::vg::CreationInfo;
use clvm_formats::volume::convert::{add_image, remove_image};
use clvm_formats::volume::create::{CreateLv, create};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::{ChangeContext, ChangeResult, SizeSpec};

use crate::node::{MIB, TestNode};

pub fn linear(
    name: &'static str,
    extents: u32,
) -> impl FnOnce(&VolumeGroup, &mut ChangeContext<'_>) -> ChangeResult {
    move |group, context| {
        let choice = PvSelection::all(group).only(&[0]);
        create(
            group,
            &CreateLv { name: Some(name), choice, ..CreateLv::linear(group, SizeSpec::Extents(extents)) },
            context,
        )
    }
}

#[test]
fn activation_reports_undersized_disk_until_it_grows() {
    let mut node = TestNode::new(&[17]);
    node.create("vgx");
    node.change("vgx", linear("first", 2));
    node.change("vgx", linear("last", 2));

    let disk = File::options().write(true).open(&node.disks[0]).unwrap();
    disk.set_len(15 * MIB).unwrap();
    node.activate("vgx", &["first"]).unwrap();

    let refused = node.activate("vgx", &["last"]).unwrap_err().message;
    let expected =
        format!("vgx/last ends at byte {} of {}, which has only {} bytes", 17 * MIB, node.disks[0], 15 * MIB);
    assert!(refused.contains(&expected), "{refused}");

    disk.set_len(17 * MIB).unwrap();
    node.activate("vgx", &["last"]).unwrap();
    node.open("/dev/vgx/last").write(8 * MIB - 512, &[1; 512], true).unwrap();
}

#[test]
fn disk_removed_from_idle_open_volume_can_be_added_again() {
    let mut node = TestNode::new(&[24, 24]);
    node.create("vgx");
    node.change("vgx", linear("lin", 1));
    node.activate("vgx", &["lin"]).unwrap();
    node.change("vgx", |group, context| add_image(group, "lin", &PvSelection::all(group), None, context));

    let user = node.open("/dev/vgx/lin");
    user.write(0, &[7; 4096], true).unwrap();
    node.change("vgx", |group, _| remove_image(group, "lin", &[]));
    node.change("vgx", |group, context| add_image(group, "lin", &PvSelection::all(group), None, context));
    assert_eq!(user.read(0, 4096).unwrap()[..], [7; 4096]);
}

#[test]
fn copy_of_a_disk_never_replaces_the_one_in_use() {
    let mut node = TestNode::new(&[17]);
    node.create("vgx");

    let group = node.change("vgx", linear("home", 1));
    node.activate("vgx", &["home"]).unwrap();

    let copy = node.test_dir.write_file("copy", std::fs::read(&node.disks[0]).unwrap());
    let user = node.open("/dev/vgx/home");
    user.write(0, &[7; 4096], true).unwrap();
    node.disks[0] = copy.to_str().unwrap().to_owned();

    let next = clvm_formats::volume::group::tag_group(&group, &["tag"], &[]).unwrap();
    let refused = node.commit(group.seqno, &next).unwrap_err().message;
    assert!(refused.contains("copy is another disk with that UUID"), "{refused}");

    for cluster_activation in [ClusterActivation::Automatic, ClusterActivation::Same] {
        let group = "vgx".to_owned();
        let volumes = vec!["home".to_owned()];
        let request = ActivateRequest {
            group,
            volumes,
            devices: node.devices(),
            cluster_activation,
            ..ActivateRequest::default()
        };

        node.volumes.activate(&request).unwrap_err();
    }

    assert_eq!(user.read(0, 4096).unwrap()[..], [7; 4096]);

    // A link to the original counts as the same disk.
    let link = node.test_dir.path("link");
    std::os::unix::fs::symlink(node.test_dir.path("disk0"), &link).unwrap();
    node.disks[0] = link.to_str().unwrap().to_owned();
    node.commit(group.seqno, &next).unwrap();
}

#[test]
fn change_that_lost_a_race_zeroes_nothing() {
    let mut node = TestNode::new(&[24, 24]);
    node.create("vgx");

    let planned_from = node.change("vgx", linear("old", 1));
    let mut random = SeededRandom::new(9);
    let mut context = ChangeContext::new(&mut random, 1_800_000_000, "node2");
    let late = add_image(&planned_from, "old", &PvSelection::all(&planned_from), None, &mut context).unwrap();

    // The change that wins the race allocates the extent that `late` planned to use for its first raid log.
    node.change("vgx", linear("new", 1));
    node.activate("vgx", &["new"]).unwrap();

    let user = node.open("/dev/vgx/new");
    user.write(0, &[7; 4096], true).unwrap();

    let group = late.uuid.to_string();
    let text = late.print(&CreationInfo::default(), TextFormat::Disk);
    let commit = CommitRequest {
        group,
        from: planned_from.seqno,
        text,
        devices: node.devices(),
        may_defer_merge: false,
    };

    let zero = clvm_api::store::zeroing::new_metadata_volumes(&planned_from, &late);
    let refused = node.volumes.commit_zeroing(&commit, &zero).unwrap_err().message;
    assert!(refused.contains("reread the metadata"), "{refused}");
    assert_eq!(user.read(0, 4096).unwrap()[..], [7; 4096]);
}

#[test]
fn read_only_volume_list_holds_across_a_restart_until_a_refresh() {
    let mut node = TestNode::new(&[17]);
    node.create("vgx");
    node.change("vgx", linear("listed", 1));
    node.change("vgx", linear("other", 1));
    node.test_dir
        .write_file("/etc/lvm/lvm.conf", "activation { read_only_volume_list = [ \"vgx/listed\" ] }");
    node.activate("vgx", &["listed", "other"]).unwrap();

    let is_writable = |node: &TestNode, name: &str| node.open(name).write(0, &[1; 512], true).is_ok();
    assert!(!is_writable(&node, "/dev/vgx/listed") && is_writable(&node, "/dev/vgx/other"));

    node.test_dir.write_file("/etc/lvm/lvm.conf", "");
    node.restart();
    assert!(!is_writable(&node, "/dev/vgx/listed"));

    let group = "vgx".to_owned();
    let volumes = vec!["listed".to_owned()];
    node.volumes
        .activate(&ActivateRequest {
            group,
            volumes,
            cluster_activation: ClusterActivation::Same,
            ..ActivateRequest::default()
        })
        .unwrap();
    assert!(is_writable(&node, "/dev/vgx/listed"));
}

#[test]
fn volume_that_was_deactivated_without_a_daemon_stays_inactive() {
    let mut node = TestNode::new(&[17]);
    node.create("vgx");
    node.change("vgx", linear("stopped", 1));

    let group = node.change("vgx", linear("running", 1));
    node.activate("vgx", &["stopped", "running"]).unwrap();
    clvm_engine::deactivate_persisted(node.test_dir.root(), &group, &["stopped".to_owned()]).unwrap();
    node.restart();
    assert_eq!(node.registry.names(), ["/dev/vgx/running"]);
}
