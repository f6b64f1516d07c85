//! The disks below volumes: too small, grown, left and taken again, or not open yet.

use std::fs::File;

use clvm_metadata::VolumeGroup;
use clvm_volume::choice::Choice;
use clvm_volume::convert::{add_image, remove_image};
use clvm_volume::create::{Create, create};
use clvm_volume::{Amount, Change, Occasion};

use crate::node::{MIB, Node};

fn linear(name: &'static str, extents: u32) -> impl FnOnce(&VolumeGroup, &mut Occasion<'_>) -> Change {
    move |group, occasion| {
        let choice = Choice::all(group).only(&[0]);
        create(
            group,
            &Create { name: Some(name), choice, ..Create::linear(group, Amount::Extents(extents)) },
            occasion,
        )
    }
}

#[test]
fn a_disk_that_is_too_small_is_named_until_it_has_grown() {
    let mut node = Node::new(&[17]);
    node.create("vgx");
    node.change("vgx", linear("first", 2));
    node.change("vgx", linear("last", 2));
    let disk = File::options().write(true).open(&node.disks[0]).unwrap();
    disk.set_len(15 * MIB).unwrap();
    node.activate("vgx", &["first"]).unwrap();
    let refused = node.activate("vgx", &["last"]).unwrap_err().words;
    let words =
        format!("vgx/last ends at byte {} of {}, which has {} bytes", 17 * MIB, node.disks[0], 15 * MIB);
    assert!(refused.contains(&words), "{refused}");
    disk.set_len(17 * MIB).unwrap();
    node.activate("vgx", &["last"]).unwrap();
    node.open("/dev/vgx/last").write(8 * MIB - 512, &[1; 512], true).unwrap();
}

#[test]
fn a_disk_that_a_volume_has_left_can_be_taken_again_while_its_user_is_idle() {
    let mut node = Node::new(&[24, 24]);
    node.create("vgx");
    node.change("vgx", linear("lin", 1));
    node.activate("vgx", &["lin"]).unwrap();
    node.change("vgx", |group, occasion| add_image(group, "lin", &Choice::all(group), occasion));
    let user = node.open("/dev/vgx/lin");
    user.write(0, &[7; 4096], true).unwrap();
    node.change("vgx", |group, _| remove_image(group, "lin", None));
    node.change("vgx", |group, occasion| add_image(group, "lin", &Choice::all(group), occasion));
    assert_eq!(user.read(0, 4096).unwrap()[..], [7; 4096]);
}
