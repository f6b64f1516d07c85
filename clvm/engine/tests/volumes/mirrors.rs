//! Volumes of the `mirror` segment type on real files.

use clvm_engine::api::ActivateRequest;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::volume::SizeSpec;
use clvm_formats::volume::create::{CreateLv, LvLayout, create};
use clvm_formats::volume::mirror::{
    LogPlacement, MirrorLayout, MirrorParts, convert_to_raid1, grow, remove_parts,
};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::pvmove::{PvMoveRequest, active_moves, start_move};
use reactor::BlockingDevice;

use crate::node::{MIB, TestNode};
use crate::writer::{BackgroundWriter, assert_filled_with};

const DEVICE: &str = "/dev/vgx/m";

fn layout(images: usize) -> MirrorLayout {
    MirrorLayout { images, region_size: Some(128), log: LogPlacement::SeparateDisk }
}

/// Returns a node with an inactive, synchronized mirror. Its images are on the first two of four disks, and its log is on the last.
fn node_with_mirror() -> TestNode {
    let mut node = TestNode::new(&[24; 4]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        let layout = LvLayout::Mirror { layout: layout(2), stripes: (1, 0), is_synced: true };
        create(
            group,
            &CreateLv { name: Some("m"), layout, ..CreateLv::linear(group, SizeSpec::Extents(2)) },
            context,
        )
    });
    node
}

/// Activates the mirror while a disk is absent, which requires `--partial`. The disk returns afterwards.
fn activate_without(node: &TestNode, disk: usize) {
    let path = &node.disks[disk];
    let hidden_path = format!("{}.away", node.disks[disk]);
    std::fs::rename(path, &hidden_path).unwrap();
    assert!(node.activate("vgx", &["m"]).unwrap_err().message.contains("partial LV vgx/m"));

    let group = "vgx".to_owned();
    let volumes = vec!["m".to_owned()];
    let devices = node.devices();
    node.volumes
        .activate(&ActivateRequest { group, volumes, devices, partial: true, ..ActivateRequest::default() })
        .unwrap();
}

fn return_disk(node: &TestNode, disk: usize) {
    std::fs::rename(format!("{}.away", node.disks[disk]), &node.disks[disk]).unwrap();
}

fn lv_names(node: &TestNode) -> Vec<String> {
    let mut names: Vec<String> = node.group("vgx").lvs.into_iter().map(|lv| lv.name).collect();
    names.sort();
    names
}

#[test]
fn lost_image_or_log_is_removed_before_a_write_is_acknowledged() {
    for (disk, remaining) in [(0, &["m"][..]), (3, &["m", "m_mimage_0", "m_mimage_1"][..])] {
        let mut node = node_with_mirror();
        activate_without(&node, disk);
        node.start_background_worker();
        node.open(DEVICE).read(0, 4096).unwrap();
        assert_eq!(lv_names(&node).len(), 4, "a read changed the mirror");

        node.open(DEVICE).write(MIB, &[99; 4096], true).unwrap();
        assert_eq!(lv_names(&node), remaining);

        node.wait_until("the tables are swapped", |node| node.active("m").problem.is_none());
        return_disk(&node, disk);
        node.restart();
        assert_eq!(node.open(DEVICE).read(MIB, 4096).unwrap()[..], [99; 4096]);
    }
}

#[test]
fn lost_part_is_removed_while_the_mirror_is_being_moved() {
    for (moved, lost, remaining) in [(0, 1, 1), (0, 0, 1), (1, 3, 3)] {
        let mut node = node_with_mirror();
        node.activate("vgx", &["m"]).unwrap();
        node.open(DEVICE).write(0, &[98; 4096], true).unwrap();
        node.deactivate("vgx").unwrap();

        node.change("vgx", |group, context| {
            let choice = PvSelection::all(group).only(&[2]);
            let from = (moved, std::iter::once(0..group.pvs[moved].pe_count).collect());
            start_move(group, &PvMoveRequest { from, lv: None, choice, allocation: None }, context)
        });

        activate_without(&node, lost);
        node.start_background_worker();
        node.open(DEVICE).write(MIB, &[99; 4096], true).unwrap();
        assert!(active_moves(&node.group("vgx")).is_empty());
        assert_eq!(lv_names(&node).len(), remaining);
        assert_eq!(node.open(DEVICE).read(0, 4096).unwrap()[..], [98; 4096]);
        assert_eq!(node.open(DEVICE).read(MIB, 4096).unwrap()[..], [99; 4096]);
    }
}

#[test]
fn change_yields_to_the_removal_that_a_write_waits_for() {
    let mut node = node_with_mirror();
    activate_without(&node, 1);

    let device = node.registry.get(DEVICE).unwrap();
    let writer =
        std::thread::spawn(move || BlockingDevice::open(device).unwrap().write(0, &[99; 4096], true));
    node.wait_until("a change that suspends the mirror is refused", |node| {
        let group = node.group("vgx");
        let mut next = group.clone();
        next.seqno += 1;

        let flags = &mut next.lv_mut("m").unwrap().flags;
        flags.set(&Flags::NOTSYNCED, !flags.has(&Flags::NOTSYNCED));

        let refusal = node.commit(group.seqno, &next).err();
        refusal.inspect(|e| assert!(e.message.contains("being removed from a mirror"), "{e}")).is_some()
    });

    node.start_background_worker();
    writer.join().unwrap().unwrap();
    assert_eq!(lv_names(&node), ["m"]);
}

#[test]
fn unsynchronized_image_serves_no_io_without_the_first_image() {
    let mut node = node_with_mirror();

    // lvm2 starts a conversion with a blank log and no flags.
    node.change("vgx", |group, _| {
        let mut next = group.clone();
        next.seqno += 1;
        next.lv_mut("m").unwrap().flags.set(&Flags::NOTSYNCED, false);
        Ok(next)
    });

    activate_without(&node, 0);
    node.start_background_worker();
    assert!(node.open(DEVICE).read(0, 4096).is_err());
    assert!(node.open(DEVICE).write(0, &[99; 4096], true).is_err());
    assert_eq!(lv_names(&node).len(), 4);
}

#[test]
fn change_cannot_keep_only_an_image_that_is_missing() {
    let node = node_with_mirror();
    let group = node.group("vgx");
    activate_without(&node, 0);
    return_disk(&node, 0);

    let next = remove_parts(&group, "m", &["m_mimage_1".to_owned()]).unwrap();
    assert!(node.commit(group.seqno, &next).unwrap_err().message.contains("is not in sync"));
}

#[test]
fn added_image_gets_all_data_while_the_mirror_is_written() {
    let mut node = node_with_mirror();
    node.activate("vgx", &["m"]).unwrap();
    node.open(DEVICE).write(0, &vec![5; MIB as usize], true).unwrap();

    node.change("vgx", |group, context| {
        let mut group = group.clone();
        group.lv_mut("m").unwrap().flags.set(&Flags::NOTSYNCED, false);
        grow(&group, "m", layout(3), &PvSelection::all(&group), context)
    });

    node.start_background_worker();
    node.wait_until("the new image is in sync", |node| {
        !MirrorParts::named(&node.group("vgx"), "m").unwrap().is_rebuilding()
    });
    node.change("vgx", |group, _| remove_parts(group, "m", &["m_mimage_0".to_owned()]));
    assert_eq!(node.open(DEVICE).read(0, MIB as usize).unwrap()[..], vec![5; MIB as usize]);

    node.wait_until("the mirror is in sync", |node| node.active("m").current_images == Some(vec![0, 1]));
    let writer = BackgroundWriter::start(&node, DEVICE);
    node.change("vgx", |group, context| convert_to_raid1(group, "m", context));

    let round = writer.stop();
    assert_filled_with(&node, DEVICE, 8 * MIB, round);
}
