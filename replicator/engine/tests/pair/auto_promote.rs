//! The promoting devices of `auto-promote`. The tests take the daemon's part.

use reactor::BlockingDevice;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use testkit::wait::wait_for;

use crate::node::TestNode;

/// Returns two secondaries with `auto-promote` and no timeout. The first block contains ones.
fn two_secondaries(dir: &std::path::Path) -> (TestNode, TestNode) {
    let (a, b, _) = TestNode::two(dir);
    a.open().write(0, &[1; 4096], true).unwrap();
    a.device(DeviceAction::Secondary);
    b.wait_for("the peer is secondary", |status| status.contains("peer role:Secondary"));

    for node in [&a, &b] {
        node.call_ok(&ReplicatorRequest::AutoPromote { resource: "r0".into(), timeout_tenths: Some(0) });
    }
    (a, b)
}

fn open(node: &TestNode) -> BlockingDevice {
    let mut status = node.replicator.role_status("r0").unwrap();
    BlockingDevice::open(status.volumes.remove(0).promoting_device.unwrap().0).unwrap()
}

fn wait_for_promotion_request(node: &TestNode) {
    wait_for("a write requests a promotion", || node.replicator.role_status("r0").unwrap().wants_promotion);
}

#[test]
fn device_that_has_served_data_is_fenced_when_the_peer_is_promoted() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = two_secondaries(dir.path());
    let stale = open(&b);
    assert_eq!(stale.read(0, 4096).unwrap()[..], [1; 4096]);
    assert!(b.open().read(0, 4096).is_err(), "the device in the registry must stay unreadable");

    a.device(DeviceAction::Primary { force: false });
    a.open().write(0, &[2; 4096], true).unwrap();

    let unused = open(&b);
    assert!(unused.read(0, 4096).is_err(), "a secondary must not be read while its peer is primary");

    a.device(DeviceAction::Secondary);
    wait_for("the new device serves the peer's data", || unused.read(0, 4096).is_ok_and(|data| data[0] == 2));
    b.device(DeviceAction::Primary { force: false });
    assert!(stale.read(0, 4096).is_err() && stale.write(0, &[3; 4096], true).is_err());
    assert_eq!(a.bytes(0, 4096), [2; 4096]);
}

#[test]
fn write_waits_for_its_promotion_and_prevents_a_demotion() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = two_secondaries(dir.path());
    let write = |byte: u8, is_promoted: bool| {
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| open(&a).write(0, &[byte; 4096], true));
            wait_for_promotion_request(&a);

            if is_promoted {
                a.device(DeviceAction::Primary { force: false });
            }

            assert_eq!(b.bytes(0, 1), [1], "the write must wait for the daemon's confirmation");
            a.replicator.finish_auto_promotion("r0", is_promoted);
            writer.join().unwrap()
        })
    };
    let refused = open(&a);
    assert!(write(2, false).is_err());
    assert!(refused.read(0, 4096).is_err(), "a device that has lost a write must be fenced");
    write(3, true).unwrap();
    assert_eq!(b.bytes(0, 1), [3]);

    let device = open(&a);
    let writes = || a.replicator.role_status("r0").unwrap().writes.unwrap();
    let demote =
        |writes| a.replicator.demote_if_unwritten("r0", writes, || a.device(DeviceAction::Secondary));
    let before = writes();
    device.write(0, &[4; 4096], true).unwrap();
    assert_eq!(demote(before), None);
    assert!(demote(writes()).is_some());
    assert_eq!(device.read(0, 4096).unwrap()[..], [4; 4096], "the device must survive an automatic demotion");
}
