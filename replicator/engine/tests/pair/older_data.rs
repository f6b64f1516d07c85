//! What protects a node's data from a peer whose data is older or unverifiable.

use std::path::Path;
use std::sync::Arc;

use block::{BlockDevice, MemoryDevice};
use checksums::Access;
use reactor::BlockingDevice;
use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::options::DiskOptions;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use testkit::wait::wait_for_value;

use crate::node::{TestNode, synced};
use crate::returning_primary::{PROMOTE, confirm_revocation, connect_pair, restart, restore};

fn start_with_markers(dir: &Path) -> TestNode {
    let node = TestNode::without_resources(dir, 0);
    node.replicator.set_revision_dir(dir.join("var/revisions")).unwrap();
    node
}

/// Returns a primary that has lost its peer, and a function that restarts the peer.
fn lone_primary(dir: &Path) -> (TestNode, impl Fn() -> TestNode) {
    let (a, b) = connect_pair(
        [start_with_markers(dir).attached(DiskOptions::default()), TestNode::start(dir, 1)],
        false,
    );

    let config = b.replicator.persisted_config();
    b.stop();
    a.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));

    (a, move || restore(dir, 1, &config))
}

#[test]
fn diskless_promotion_on_older_data_needs_force_after_a_reboot() {
    let dir = tempfile::tempdir().unwrap();
    let (a, restart_peer) = lone_primary(dir.path());
    a.open().write(0, &[7; 4096], true).unwrap();

    let marker = dir.path().join("var/revisions/r0-0.stale-peer-v1");
    assert!(marker.exists());

    a.device(DeviceAction::Secondary);
    a.call_ok(&ReplicatorRequest::Detach { minor: 0, force: false });

    let config = a.replicator.persisted_config();
    a.stop();
    std::fs::remove_dir_all(dir.path().join("run")).unwrap();

    let a = start_with_markers(dir.path());
    let b = restart_peer();
    assert_eq!(a.replicator.restore(&config), []);

    a.wait_for("the connection", |s| s.contains("peer-disk:UpToDate"));
    let reply = a.call(&ReplicatorRequest::Device { minor: 0, action: PROMOTE });
    let problems = a.replicator.stale_peer_problems();
    assert!(
        reply.code == 17 && reply.stderr.contains(&problems[0]) && problems[0].contains("--force"),
        "{reply:?}"
    );

    a.device(DeviceAction::Primary { force: true });
    wait_for_value("the marker is gone", || (!marker.exists()).then_some(()));
    a.stop();
    b.stop();
}

#[test]
fn write_without_the_peer_waits_for_the_marker_or_the_administrator() {
    for is_repaired in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("missing", dir.path().join("var")).unwrap();

        let (a, _) = lone_primary(dir.path());
        std::thread::scope(|scope| {
            let write = scope.spawn(|| a.open().write(0, &[7; 4096], true).unwrap());
            wait_for_value("the problem", || {
                a.replicator.stale_peer_problems().pop().filter(|text| text.contains("resume-io minor-0"))
            });
            assert!(!write.is_finished() && a.bytes(0, 1) == [0]);

            if is_repaired {
                std::fs::create_dir(dir.path().join("missing")).unwrap();
            } else {
                a.device(DeviceAction::ResumeIo);
            }
        });
        assert_eq!(a.replicator.stale_peer_problems().is_empty(), is_repaired);

        a.stop();
    }
}

#[test]
fn primary_that_restarts_without_the_only_copy_returns_only_with_that_disk() {
    for is_replaced in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (a, restart_peer) = lone_primary(dir.path());
        a.open().write(0, &[7; 4096], false).and_then(|()| a.open().flush()).unwrap();
        a.call_ok(&ReplicatorRequest::Detach { minor: 0, force: true });
        a.wait_for("the detach", |s| s.contains("disk:Diskless"));

        let a = restart(dir.path(), a);
        let b = restart_peer();
        a.wait_for("the connection", |s| s.contains("peer-disk:UpToDate"));
        assert_eq!(a.device(DeviceAction::Role), "Secondary/Secondary\n");

        if is_replaced {
            std::fs::copy(&b.disk, &a.disk).unwrap();
        }

        let disk = a.disk.display().to_string();
        let options = DiskOptions::default();
        a.call_ok(&ReplicatorRequest::Attach { minor: 0, disk, meta_disk: MetaDisk::Internal, options });
        a.wait_for("the resync", synced);

        if is_replaced {
            confirm_revocation(&a, 0);
        } else {
            assert_eq!(a.open().read(0, 4096).unwrap()[..], [7; 4096]);
        }

        a.stop();
        b.stop();
    }
}

#[test]
fn preserving_blocks_succeeds_only_if_they_are_in_the_archive() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn BlockDevice> = Arc::new(MemoryDevice::new(1 << 20, 512));
    let store = scrub::ChecksumFiles::of_replica(dir.path(), "r0", 0)
        .open(&scrub::CheckedDisk { device: disk, uncached: None, bytes: 1 << 20 }, 0)
        .unwrap();
    let [normal, preserving] = [Access::Normal, Access::Preserve]
        .map(|access| BlockingDevice::open(store.device.with_access(access)).unwrap());

    let old = [[1; 4096], [2; 4096]].concat();
    normal.write(5 * 4096, &old, true).unwrap();

    let archive = dir.path().join("replica-r0-0.overwritten");
    std::fs::write(&archive, "").unwrap();
    assert!(preserving.write(5 * 4096, &[9; 4096], false).is_err());

    std::fs::remove_file(&archive).unwrap();
    for block in 4..8 {
        preserving.write(block * 4096, &[9; 4096], false).unwrap();
    }

    let path = std::fs::read_dir(&archive).unwrap().next().unwrap().unwrap().path();
    assert_eq!(std::fs::read_to_string(path.with_extension("index-v1")).unwrap(), "5 0\n6 1\n");
    assert_eq!(std::fs::read(path.with_extension("blocks")).unwrap(), old);
}
