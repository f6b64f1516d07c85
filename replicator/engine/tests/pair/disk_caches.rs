//! Disks with and without a volatile write cache.

use std::path::Path;

use replicator_formats::conf::options::DiskOptions;
use replicator_formats::conf::request::DeviceAction;
use testkit::loop_device::LoopDevice;

use super::node::{TestNode, create, ports, synced};

fn disk_with_cache(image: &Path, mode: &str) -> LoopDevice {
    create(image);

    let mut disk = LoopDevice::attach(image, &[]).unwrap();
    disk.set_queue_attribute("write_cache", mode).unwrap();
    disk
}

#[test]
fn replica_lacks_a_cache_only_if_both_disks_do_needs_root_needs_losetup() {
    for peer_mode in ["write through", "write back"] {
        let dir = tempfile::tempdir().unwrap();
        let disks = [("a", "write through"), ("b", peer_mode)]
            .map(|(name, mode)| disk_with_cache(&dir.path().join(name), mode));
        let [a, b] = [0, 1].map(|minor| {
            TestNode::without_resources(dir.path(), minor)
                .attached_to(disks[minor as usize].path().to_owned(), DiskOptions::default())
        });
        let lacks_caches = |node: &TestNode| node.replicator.view().unwrap()[0].volumes[0].lacks_disk_caches;
        assert!(!lacks_caches(&a), "the peer's disk is unknown");

        let [one, two] = ports();
        a.connect([one, two], false);
        b.connect([two, one], false);
        a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
        a.device(DeviceAction::Primary { force: true });
        a.wait_for("the initial sync", synced);

        let device = a.open();
        device.write(1 << 20, &[7; 8192], false).unwrap();
        device.flush().unwrap();
        assert_eq!([&a, &b].map(lacks_caches), [peer_mode == "write through"; 2]);

        for name in ["a", "b"] {
            assert_eq!(std::fs::read(dir.path().join(name)).unwrap()[1 << 20..][..8192], [7; 8192]);
        }

        drop(device);
        a.stop();
        b.stop();
    }
}
