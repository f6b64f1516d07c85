//! Tests moving volumes between pools, and data between disks.

use pool_catalog::api::{Caller, Credential, DiskChange, typed};
use serde_json::json;
use testkit::wait::wait_for;

use super::{Pool, words};

const MIB: usize = 1 << 20;

impl Pool {
    /// Creates tank/db with random data, and returns that.
    pub(super) fn filled_volume(&self, mib: usize) -> Vec<u8> {
        let contents = self.sparse_image("in", 2 * mib * MIB, &[(MIB, mib * MIB)]);
        self.run(&format!("volume import tank/db --from {}", self.file("in")));

        contents
    }
}

#[test]
fn volume_moves_with_its_snapshots_settings_and_wwn() {
    let mut pool = Pool::new(&[]);
    let mut contents = pool.filled_volume(8);
    let monday = contents.clone();
    pool.run("snapshot create tank/db@monday");
    pool.run("snapshot schedule set tank/nightly --every 1d --keep 3 --volume db");
    pool.run("volume limit tank/db --iops 5000");
    pool.run("volume map tank/db --host a --read-only");
    let before = pool.run("volume map tank/db --host b");
    assert!(pool.write("b", 1, 9));
    contents[..4096].fill(9);

    pool.target = pool.run(&format!("pool create other --disk {}", pool.rig.image("other", 64)))["target"]
        .as_str()
        .unwrap()
        .into();
    pool.run("volume move tank/db --to other --no-wait --yes");
    pool.crash();
    wait_for("the volume has left", || pool.run("volume list tank") == json!([]));

    let after = pool.run("volume show other/db");
    for field in ["wwn", "size_bytes", "limits", "mappings", "snapshots", "sectors", "created", "transfer"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    assert!(pool.exported("other/db") == contents && pool.exported("other/db@monday") == monday);
    assert_eq!((pool.write("a", 1, 3), pool.write("b", 1, 4), pool.read("a", 1)), (false, true, Some(4)));
    assert_eq!(pool.run("snapshot schedule list")[0]["pool"], "other");
    assert_eq!(
        (pool.run("volume moves"), &pool.run("pool show tank --wait")["usage"]["used_bytes"]),
        (json!([]), &json!(0))
    );

    assert_eq!(pool.run("volume move other/db --to tank --yes")["wwn"], before["wwn"]);
}

#[test]
fn move_that_cannot_finish_leaves_the_volume_where_it_was() {
    let pool = Pool::new(&[]);
    pool.run(&format!("pool add-disk tank --disk {}", pool.rig.image("second", 128)));
    pool.run(&format!("pool create other --disk {}", pool.rig.image("other", 64)));
    let contents = pool.filled_volume(24);

    pool.refuses("volume move tank/db --to tank", "already");
    pool.refuses("volume move tank/db --to none", "does not exist");
    pool.run("volume create other/db --size 1M");
    pool.refuses("volume move tank/db --to other", "rename one of them");
    pool.run("volume delete other/db --purge --yes");

    // Only the snapshot makes it too large.
    pool.run("snapshot create tank/db@old");
    pool.run("volume map tank/db --host b");
    let changed = Vec::from_iter(contents[MIB..][..24 * MIB].iter().map(|byte| !byte));
    let file = pool.rig.root.write_file("/new", changed);
    assert!(pool.iscsi("b", 1, "write", &format!("{} --offset {MIB}", file.display())).status.success());
    pool.run("volume unmap tank/db --host b");
    pool.refuses("volume move tank/db --to other", "pool other has too little space");

    assert_eq!([pool.run("volume list other"), pool.run("volume moves")], [json!([]), json!([])]);
    assert_eq!(pool.run("snapshot list").as_array().unwrap().len(), 1);
    assert_eq!(pool.run("pool show other --wait")["usage"]["used_bytes"], 0);
    assert!(pool.exported("tank/db@old") == contents);

    pool.run("volume create other/reserved --size 16M");
    pool.run("volume reserve other/reserved");
    pool.refuses("volume move tank/db --to other", "can receive only");
}

#[test]
fn removed_disks_are_erased_and_can_be_added_again() {
    let mut pool = Pool::new(&[]);
    let [second, third] = ["second", "third"].map(|name| pool.rig.image(name, 64));
    let remove = |disk: &str| format!("pool remove-disk tank --disk {disk} --yes");
    pool.refuses(&remove(&pool.disk), "no other disk");

    for disk in [&second, &third] {
        pool.run(&format!("pool add-disk tank --disk {disk}"));
    }
    let contents = pool.filled_volume(48);
    pool.run("snapshot create tank/db@monday");

    assert_eq!(pool.run(&remove(&pool.disk))["disks"].as_array().unwrap().len(), 2);
    pool.refuses(&remove(&second), "too small");
    pool.crash();

    pool.run(&format!("pool add-disk tank --disk {}", pool.disk));
    pool.run(&remove(&third));
    pool.run("pool export tank --yes");
    assert!(
        pool.rig
            .try_run(&words(&format!("pool check tank --disk {second} --disk {}", pool.disk)))
            .status
            .success()
    );

    pool.run(&format!("pool import tank --disk {} --disk {second} --yes", pool.disk));
    assert!(pool.exported("tank/db") == contents && pool.exported("tank/db@monday") == contents);
}

#[test]
fn pool_opens_without_a_first_disk_that_was_removed_but_not_released() {
    let mut pool = Pool::new(&[]);
    pool.run(&format!("pool add-disk tank --disk {}", pool.rig.image("second", 128)));
    let contents = pool.filled_volume(8);

    // This is the first step of the command.
    let caller = Caller { name: "test".into(), credential: Credential::Role(pool_catalog::Role::Admin) };
    let client = pool_api::PoolClient::new(&base::Root::new(pool.rig.root.dir()), caller);
    client.send("tank", typed::Disks(DiskChange::Remove(pool.disk.clone()))).unwrap();
    wait_for("the data has moved", || {
        client.send("tank", typed::Pool).unwrap().disk_removal.unwrap().index.is_none()
    });

    std::fs::remove_file(&pool.disk).unwrap();
    pool.crash();
    assert!(pool.exported("tank/db") == contents);

    assert!(pool.run(&format!("pool remove-disk tank --disk {} --yes", pool.disk))["disk_removal"].is_null());
    pool.crash();
}
