//! Volumes that are added while their resource is connected.

use std::path::Path;

use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::options::DiskOptions;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use testkit::wait::wait_for_state;

use crate::node::{SIZE, TestNode, create_with};

fn add_volume(node: &TestNode, dir: &Path, minor: u32, bytes: u64) {
    let disk = dir.join(format!("added{minor}"));
    create_with(&disk, bytes);
    node.call_ok(&ReplicatorRequest::NewMinor { resource: "r0".into(), minor, volume: 1 });

    let disk = disk.display().to_string();
    let options = DiskOptions::default();
    node.call_ok(&ReplicatorRequest::Attach { minor, disk, meta_disk: MetaDisk::Internal, options });
}

#[test]
fn new_minor_does_not_replace_a_volume() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());

    let reply = a.call(&ReplicatorRequest::NewMinor { resource: "r0".into(), minor: 10, volume: 0 });
    assert!(reply.stderr.contains("Minor or volume exists already"), "{reply:?}");

    a.stop();
    b.stop();
}

#[test]
fn added_volume_connects_once_both_nodes_have_it() {
    // The large disk's bitmap is usually still being counted when the peer adds the volume.
    for bytes in [SIZE, 1 << 36] {
        let dir = tempfile::tempdir().unwrap();
        let (a, b, _) = TestNode::two(dir.path());
        let run = |node: &TestNode, minor, action| node.call_ok(&ReplicatorRequest::Device { minor, action });
        add_volume(&a, dir.path(), 10, bytes);
        assert_eq!(run(&a, 10, DeviceAction::ConnectionState), "WFConnection\n");

        add_volume(&b, dir.path(), 11, bytes);
        let wait_for_disks = |expected: &str| {
            for (node, minor) in [(&a, 10), (&b, 11)] {
                wait_for_state(
                    expected,
                    || run(node, minor, DeviceAction::DiskState),
                    |disks| disks.trim() == expected,
                );
            }
        };

        wait_for_disks("Inconsistent/Inconsistent");
        run(&a, 10, DeviceAction::NewCurrentUuid { clear_bitmap: true });
        wait_for_disks("UpToDate/UpToDate");

        let [first, second] = [&a, &b].map(|node| node.replicator.view().unwrap().remove(0));
        assert_eq!(first.volumes[1].size_bytes, second.volumes[1].size_bytes);
        assert_eq!(first.connection.unwrap().last_error, None, "the connection was interrupted");
    }
}
