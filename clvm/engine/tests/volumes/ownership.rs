//! Tests of groups that other hosts take over or use concurrently, and of pools that grow automatically.

use std::path::Path;
use std::sync::Arc;

use clvm_api::store::commit::{MetadataChange, commit};
use clvm_engine::api::{ActivateRequest, CommitRequest, DeactivateRequest};
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::text::TextFormat;
use clvm_formats::metadata::vg::{CreationInfo, Discards};
use clvm_formats::volume::create::{CreateLv, create};
use clvm_formats::volume::group::{set_system_id, tag_group};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::thin::{CreatePool, CreateThin, ThinSource, create_pool, create_thin};
use clvm_formats::volume::{SizeSpec, remove};

use crate::node::{MIB, TestNode};

pub const LUN: &str = "/dev/disk/by-id/scsi-3600";

/// Creates a node with a linear volume for each of `names`.
fn node_with_volumes(names: &[&str]) -> TestNode {
    let mut node = TestNode::new(&[40]);
    node.create("vgx");

    for name in names {
        node.change("vgx", |group, context| {
            create(
                group,
                &CreateLv { name: Some(name), ..CreateLv::linear(group, SizeSpec::Extents(1)) },
                context,
            )
        });
    }

    node
}

/// Commits `next` as another host would, bypassing the node daemon.
pub fn commit_from_other_host(node: &TestNode, next: &VolumeGroup) {
    let scan = node.scan();
    let text = next.print(&CreationInfo::default(), TextFormat::Disk);
    commit(&scan, &MetadataChange { uuid: next.uuid, from: next.seqno - 1, text: &text }).unwrap();
}

fn deactivate_inaccessible_vg(node: &TestNode) -> Vec<String> {
    let request =
        DeactivateRequest { group: "vgx".into(), is_vg_inaccessible: true, ..DeactivateRequest::default() };
    node.volumes.deactivate(&request).unwrap()
}

#[test]
fn writes_stop_after_another_host_takes_over_group() {
    let mut node = node_with_volumes(&["one"]);
    let owned = |group: &VolumeGroup, id| set_system_id(group, Some(id)).unwrap();
    node.change("vgx", |group, _| Ok(owned(group, "web1")));
    node.activate("vgx", &["one"]).unwrap();
    node.start_background_worker();

    let user = node.open("/dev/vgx/one");
    user.write(0, &[7; 4096], true).unwrap();
    commit_from_other_host(&node, &owned(&node.group("vgx"), "web2"));
    node.wait_until("the takeover is detected", |node| !node.volumes.awaiting_reactivation().is_empty());
    assert!(user.write(0, &[8; 4096], true).is_err());
    assert!(node.volumes.list().is_empty() && node.registry.names().is_empty());
    assert!(
        node.volumes.awaiting_reactivation()[0].1.contains("its system ID is web2"),
        "{:?}",
        node.volumes.awaiting_reactivation()
    );

    drop(user);

    // The next daemon does not activate the volume either.
    node.restart();
    assert!(node.registry.names().is_empty() && node.volumes.awaiting_reactivation().len() == 1);

    commit_from_other_host(&node, &owned(&node.group("vgx"), "web1"));
    node.start_background_worker();
    node.wait_until("the group is back", |node| !node.registry.names().is_empty());
    assert_eq!(node.open("/dev/vgx/one").read(0, 4096).unwrap()[..], [7; 4096]);
}

#[test]
fn takeover_is_noticed_if_the_group_was_returned_or_the_new_owner_is_an_extra_id() {
    for owners in [&["web2", "web1"][..], &["web2"]] {
        let mut node = node_with_volumes(&["one"]);
        let conf = r#"global { system_id_source = "lvmlocal" } local { system_id = "web1" extra_system_ids = ["web2"] }"#;
        node.test_dir.write_file("/etc/lvm/lvmlocal.conf", conf);
        node.change("vgx", |group, _| set_system_id(group, Some("web1")));
        node.activate("vgx", &["one"]).unwrap();

        let user = node.open("/dev/vgx/one");
        for owner in owners {
            commit_from_other_host(&node, &set_system_id(&node.group("vgx"), Some(owner)).unwrap());
        }

        // The change comes before the next periodic check.
        node.change("vgx", |group, _| tag_group(group, &["later"], &[]));
        assert!(user.write(0, &[8; 4096], true).is_err(), "{owners:?}");
    }
}

#[test]
fn volume_can_be_deactivated_after_its_pv_is_wiped() {
    let mut node = node_with_volumes(&["one"]);
    node.activate("vgx", &["one"]).unwrap();

    // Another host has reinitialized the disk for its own use.
    let before = std::fs::read(&node.disks[0]).unwrap();
    let disk = clvm_api::store::open(Path::new(&node.disks[0])).unwrap();
    clvm_api::store::pv::remove(&*disk).unwrap();
    assert_eq!(deactivate_inaccessible_vg(&node), ["/dev/vgx/one"]);
    assert!(node.registry.names().is_empty() && deactivate_inaccessible_vg(&node).is_empty());

    std::fs::write(&node.disks[0], before).unwrap();
    node.activate("vgx", &["one"]).unwrap();

    // If the command cannot find the group but the daemon can, the volume is deactivated normally.
    assert_eq!(deactivate_inaccessible_vg(&node), ["/dev/vgx/one"]);

    // A volume that is awaiting reactivation can be deactivated too.
    node.activate("vgx", &["one"]).unwrap();
    clvm_api::store::pv::remove(&*disk).unwrap();
    node.restart();
    assert!(
        node.volumes.awaiting_reactivation()[0].1.contains("no longer on its disks"),
        "{:?}",
        node.volumes.awaiting_reactivation()
    );
    assert_eq!(deactivate_inaccessible_vg(&node), ["/dev/vgx/one"]);
    assert!(node.volumes.awaiting_reactivation().is_empty());
}

#[test]
fn volume_in_use_by_another_node_on_shared_disk_is_refused() {
    let node = node_with_volumes(&["one", "two"]);
    let group = node.group("vgx");
    let disk = reactor::FileDevice::open(Path::new(&node.disks[0]), reactor::FileOptions::default()).unwrap();
    node.registry.insert(LUN, Arc::new(disk)).unwrap();

    let devices = [(group.pvs[0].uuid.to_string(), LUN.to_owned())];
    let activate = |name: &str| {
        let group = "vgx".to_owned();
        let volumes = vec![name.to_owned()];
        node.volumes.activate(&ActivateRequest {
            group,
            volumes,
            devices: devices.clone().into(),
            ..ActivateRequest::default()
        })
    };

    let lock_name = |lv: usize| group.lvs[lv].uuid.to_string().replace('-', "");
    *node.host.held_by_peer.lock().unwrap() = Some(lock_name(1));
    activate("one").unwrap();

    let refused = activate("two").unwrap_err();
    assert!(refused.is_busy && refused.message == "Logical volume vgx/two is in use on node 2", "{refused}");

    let locks = || node.host.locks.lock().unwrap().iter().cloned().collect::<Vec<_>>();
    assert!(locks().len() == 1 && locks()[0].starts_with(&lock_name(0)), "{:?}", locks());

    let without_lv = remove::remove(&group, "two").unwrap();
    let commit = || {
        let (group, from, text) = (
            without_lv.uuid.to_string(),
            group.seqno,
            without_lv.print(&CreationInfo::default(), TextFormat::Disk),
        );
        node.volumes.commit(&CommitRequest {
            group,
            from,
            text,
            devices: devices.clone().into(),
            may_defer_merge: false,
        })
    };

    assert!(commit().unwrap_err().message.contains("in use on node 2"));
    assert_eq!(node.group("vgx").seqno, group.seqno, "the refused change was written");

    *node.host.held_by_peer.lock().unwrap() = None;
    commit().unwrap();
    assert_eq!(locks().len(), 1, "only an active volume needs a lock");

    node.deactivate("vgx").unwrap();
    assert!(locks().is_empty());
}

#[test]
fn concurrent_changes_on_shared_disk_lose_no_update() {
    let node = node_with_volumes(&["one"]);
    let group = node.group("vgx");
    let disk = reactor::FileDevice::open(Path::new(&node.disks[0]), reactor::FileOptions::default()).unwrap();
    node.registry.insert(LUN, Arc::new(disk)).unwrap();

    let tagged = |from: &VolumeGroup, tag| {
        tag_group(from, &[tag], &[]).unwrap().print(&CreationInfo::default(), TextFormat::Disk)
    };

    let change = |from: &VolumeGroup| {
        let devices = [(from.pvs[0].uuid.to_string(), LUN.to_owned())].into();
        let group = from.uuid.to_string();
        let text = tagged(from, "here");
        node.volumes.commit(&CommitRequest { group, from: from.seqno, text, devices, may_defer_merge: false })
    };

    // The other node gets the lock first.
    let scan = node.scan();
    let text = tagged(&group, "there");
    let uuid = group.uuid;
    let from = group.seqno;
    let writes = move || drop(commit(&scan, &MetadataChange { uuid, from, text: &text }).unwrap());

    *node.host.wait_hook.lock().unwrap() = Some(Box::new(writes));
    assert!(change(&group).unwrap_err().message.ends_with("reread the metadata"));
    assert_eq!(node.group("vgx").tags, ["there"]);

    *node.host.held_by_peer.lock().unwrap() = Some(uuid.to_string());
    assert_eq!(change(&node.group("vgx")).unwrap_err().message, "VG vgx is in use on node 2");

    *node.host.held_by_peer.lock().unwrap() = None;
    change(&node.group("vgx")).unwrap();
    assert_eq!(node.group("vgx").tags.len(), 2);
    assert!(node.host.locks.lock().unwrap().is_empty());
}

#[test]
fn thin_pool_autoextends_before_it_is_full() {
    let mut node = TestNode::new(&[32, 100]);
    let policy = "activation { thin_pool_autoextend_threshold=70 thin_pool_autoextend_percent=50 }\n";
    node.test_dir.write_file("/etc/lvm/lvm.conf", policy);
    node.create("vgx");

    node.change("vgx", |group, context| {
        let request = CreatePool {
            name: Some("pool"),
            size: SizeSpec::Extents(4),
            metadata_size: None,
            chunk_size: 128,
            discards: Discards::Passdown,
            zero_new_blocks: true,
            choice: PvSelection::all(group).only(&[0]),
        };
        create_pool(group, &request, context)
    });

    node.change("vgx", |group, context| {
        let content = ThinSource::New(SizeSpec::Extents(20));
        create_thin(group, &CreateThin { name: Some("thin"), pool: "pool", content }, context)
    });

    node.activate("vgx", &["thin"]).unwrap();
    node.start_background_worker();

    let user = node.open("/dev/vgx/thin");
    for mib in 0..14 {
        user.write(mib * MIB, &vec![7; MIB as usize], false).unwrap();
    }

    let extents = |node: &TestNode| node.group("vgx").lv("pool").unwrap().extents();
    node.wait_until("the pool has grown", |node| extents(node) == 6);
    assert!(
        node.active("pool").autoextend_summary.unwrap().contains("autoextends by 50% when it is 70% full")
    );

    // The worker's metadata reaches one disk before the other. Activate the volume again, because an activation waits until the
    // worker's change has finished.
    node.activate("vgx", &["thin"]).unwrap();
    commit_from_other_host(&node, &tag_group(&node.group("vgx"), &["elsewhere"], &[]).unwrap());

    // A write that exceeds the pool's capacity waits until the pool has grown.
    for mib in 14..40 {
        user.write(mib * MIB, &vec![7; MIB as usize], false).unwrap();
    }

    node.wait_until("the pool has grown again", |node| extents(node) >= 13);

    // The pool grew onto a disk that was not open before.
    assert_eq!(user.read(39 * MIB, 512).unwrap()[..], [7; 512]);
    drop(user);
    node.deactivate("vgx").unwrap();
    node.restart();
    assert_eq!(node.scan().assembled.groups[0].findings, []);
}
