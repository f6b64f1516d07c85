//! Thin volumes with an external origin, and the read-only activation of components.

use std::path::Path;
use std::sync::Arc;

use clvm_engine::api::{ActivateRequest, DeactivateRequest};
use clvm_formats::metadata::vg::{Discards, Flags};
use clvm_formats::volume::create::{CreateLv, create};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::thin::{CreatePool, create_pool};
use clvm_formats::volume::{SizeSpec, external_origin};

use crate::node::{MIB, TestNode};
use crate::ownership::LUN;

/// Returns a node with an inactive pool and an inactive linear volume `home`.
fn node_with_pool() -> TestNode {
    let mut node = TestNode::new(&[32]);
    let size = SizeSpec::Extents(2);
    node.create("vgx");

    node.change("vgx", |group, context| {
        let request = CreatePool {
            name: Some("pool"),
            size,
            metadata_size: None,
            chunk_size: 128,
            discards: Discards::Passdown,
            zero_new_blocks: false,
            choice: PvSelection::all(group),
        };
        create_pool(group, &request, context)
    });

    node.change("vgx", |group, context| {
        create(group, &CreateLv { name: Some("home"), ..CreateLv::linear(group, size) }, context)
    });
    node
}

fn convert(node: &mut TestNode) {
    node.change("vgx", |group, context| {
        external_origin::convert(group, "home", ("pool", Some("base")), context)
    });
}

fn deactivate(node: &TestNode, name: &str) {
    let group = "vgx".to_owned();
    let volumes = vec![name.to_owned()];
    node.volumes.deactivate(&DeactivateRequest { group, volumes, ..DeactivateRequest::default() }).unwrap();
}

#[test]
fn open_volume_becomes_thin_and_never_writes_to_its_origin() {
    let mut node = node_with_pool();
    node.activate("vgx", &["home"]).unwrap();

    let user = node.open("/dev/vgx/home");
    let old: Vec<u8> = (0..MIB).map(|at| (at % 251) as u8).collect();
    user.write(0, &old, false).unwrap();
    convert(&mut node);
    user.write(4096, &[7; 512], true).unwrap();

    let mut new = old.clone();
    new[4096..4608].fill(7);
    node.activate("vgx", &["base"]).unwrap();

    let origin = node.open("/dev/vgx/base");
    assert!(origin.read(0, old.len()).unwrap()[..] == old[..]);
    assert!(origin.write(0, &[1; 512], false).is_err());

    drop(origin);
    deactivate(&node, "base");
    assert!(user.read(0, new.len()).unwrap()[..] == new[..]);

    drop(user);
    node.restart();
    assert!(node.open("/dev/vgx/home").read(0, new.len()).unwrap()[..] == new[..]);
}

#[test]
fn thin_volume_with_writable_origin_is_not_activated() {
    let mut node = node_with_pool();
    convert(&mut node);
    node.change("vgx", |group, _| {
        let mut next = clvm_formats::volume::group::tag_group(group, &[], &[])?;
        next.lv_mut("base").unwrap().flags.set(&Flags::WRITE, true);
        Ok(next)
    });

    let error = node.activate("vgx", &["home"]).unwrap_err();
    assert!(error.message.contains("must be read-only"), "{error}");
}

#[test]
fn origin_or_owner_in_use_by_another_node_is_refused() {
    let mut node = node_with_pool();
    convert(&mut node);

    let group = node.group("vgx");
    let disk = reactor::FileDevice::open(Path::new(&node.disks[0]), reactor::FileOptions::default()).unwrap();
    node.registry.insert(LUN, Arc::new(disk)).unwrap();

    for (name, held) in [("home", "base"), ("pool_tmeta", "pool")] {
        *node.host.held_by_peer.lock().unwrap() =
            Some(group.lv(held).unwrap().uuid.to_string().replace('-', ""));

        let request = ActivateRequest {
            group: "vgx".to_owned(),
            volumes: vec![name.to_owned()],
            devices: [(group.pvs[0].uuid.to_string(), LUN.to_owned())].into(),
            ..ActivateRequest::default()
        };

        let error = node.volumes.activate(&request).unwrap_err();
        assert_eq!(error.message, format!("Logical volume vgx/{held} is in use on node 2"));
    }
}

#[test]
fn component_is_read_only_and_excludes_its_owner() {
    let mut node = node_with_pool();
    convert(&mut node);
    node.activate("vgx", &["home"]).unwrap();
    node.open("/dev/vgx/home").write(0, &[9; 512], true).unwrap();
    assert!(node.activate("vgx", &["pool_tdata"]).unwrap_err().is_busy);

    node.deactivate("vgx").unwrap();
    node.activate("vgx", &["pool_tdata"]).unwrap();
    node.change("vgx", |group, _| clvm_formats::volume::group::tag_group(group, &["unrelated"], &[]));
    node.restart();

    let data = node.open("/dev/vgx/pool_tdata");
    assert_eq!(data.read(0, 512).unwrap()[..], [9; 512]);
    assert!(data.write(0, &[1; 512], false).is_err());

    drop(data);
    assert!(node.activate("vgx", &["home"]).unwrap_err().is_busy);

    deactivate(&node, "pool");
    node.activate("vgx", &["home"]).unwrap();
}
