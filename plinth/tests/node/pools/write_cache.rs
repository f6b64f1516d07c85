//! Pools on disks without a volatile write cache.

use std::path::{Path, PathBuf};

use testkit::command::TestCommand;

use super::*;

struct LoopDisk(String);

impl LoopDisk {
    fn new(image: &str) -> LoopDisk {
        let attached = TestCommand::new("losetup").args(["--find", "--show", image]).success().unwrap();

        LoopDisk(attached.stdout.trim().to_owned())
    }

    fn set_cache(&self, mode: &str) {
        let queue: PathBuf = Path::new("/sys/block").join(self.0.trim_start_matches("/dev/")).join("queue");

        std::fs::write(queue.join("write_cache"), mode).unwrap();
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // The setting would outlive the attachment.
        self.set_cache("write back");
        TestCommand::new("losetup").args(["--detach", &self.0]).success().unwrap();
    }
}

#[test]
fn volume_keeps_reporting_no_cache_after_its_disk_gets_one_needs_root_needs_losetup() {
    let mut rig = Rig::new();
    let disk = LoopDisk::new(&rig.image("disk", 64));
    disk.set_cache("write through");
    rig.start(&[]);

    let created = rig.json(&words(&format!("pool create tank --disk {}", disk.0)));
    let target = created["target"].as_str().unwrap().to_owned();
    let mut pool = Pool { rig, disk: disk.0.clone(), target, secret: String::new() };
    pool.run("host create b --initiator iqn.2001-04.com.example:b");

    assert_eq!(pool.run("volume create tank/first --size 8M --host b")["write_cache"], false);
    assert!(pool.write("b", 1, 7));

    disk.set_cache("write back");
    pool.crash();
    assert_eq!(pool.read("b", 1), Some(7));
    assert_eq!(pool.run("volume show tank/first")["write_cache"], false);
    assert_eq!(pool.run("volume create tank/second --size 8M")["write_cache"], true);
}
