//! Pools on disks without a volatile write cache.

use testkit::loop_device::LoopDevice;

use super::*;

#[test]
fn volume_keeps_reporting_no_cache_after_its_disk_gets_one_needs_root_needs_losetup() {
    let mut rig = Rig::new();
    let mut disk = LoopDevice::attach(rig.image("disk", 64), &[]).unwrap();
    disk.set_queue_attribute("write_cache", "write through").unwrap();
    rig.start(&[]);

    let created = rig.json(&words(&format!("pool create tank --disk {}", disk.path())));
    let target = created["target"].as_str().unwrap().to_owned();
    let mut pool = Pool { rig, disk: disk.path().to_owned(), target, secret: String::new() };
    pool.run("host create b --no-chap --initiator iqn.2001-04.com.example:b");

    assert_eq!(pool.run("volume create tank/first --size 8M --host b")["write_cache"], false);
    assert!(pool.write("b", 1, 7));

    disk.set_queue_attribute("write_cache", "write back").unwrap();
    pool.crash();
    assert_eq!(pool.read("b", 1), Some(7));
    assert_eq!(pool.run("volume show tank/first")["write_cache"], false);
    assert_eq!(pool.run("volume create tank/second --size 8M")["write_cache"], true);
}
