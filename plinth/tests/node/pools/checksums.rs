//! Tests the checksums of a pool on one host.

use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};

use serde_json::{Value, json};
use testkit::wait::wait_for_value;

use super::{Pool, words};

impl Pool {
    /// Waits for the pool, which the daemon opens in the background.
    fn wait_until_online(&self) {
        wait_for_value("the pool", || self.run("status")["more"]["Pools"].is_array().then_some(()));
    }

    /// Changes the second byte of the disk's last block that is filled with `value`. The write log has an earlier one.
    fn corrupt(&self, value: u8) {
        let block = std::fs::read(&self.disk).unwrap().chunks(4096).rposition(|block| block == [value; 4096]);
        let disk = File::options().write(true).open(&self.disk).unwrap();
        disk.write_all_at(&[!value], block.unwrap() as u64 * 4096 + 1).unwrap();
    }
}

#[test]
fn corrupt_block_is_reported_and_unreadable_until_it_is_accepted() {
    let mut pool = Pool::with_format(&[], 1);
    pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 7));

    pool.rig.stop_with_signal("TERM");
    pool.corrupt(7);
    pool.rig.start(&[]);

    let scrub = pool.rig.try_run(&words("pool scrub tank --wait --json"));
    let status: Value = serde_json::from_slice(&scrub.stdout).unwrap();
    assert_eq!(scrub.status.code(), Some(3));
    assert_eq!(status["affected"], json!([{ "volume": "db", "offset": 0, "bytes": 4096 }]));
    assert_eq!(pool.rig.try_run(&["status"]).status.code(), Some(3));
    assert_eq!(pool.rig.try_run(&words("pool show tank --wait --timeout 1")).status.code(), Some(3));
    assert_eq!(pool.run("pool show tank")["state"], "degraded");
    assert!(!pool.rig.try_run(&words("backup tank/db -")).status.success());

    pool.refuses("pool export tank --yes", "corrupt blocks");
    let sector = pool.rig.root.write_file("/sector", [1; 512]);
    assert!(!pool.iscsi("b", 1, "write", sector.to_str().unwrap()).status.success());

    pool.crash();
    pool.wait_until_online();
    assert_eq!(pool.read("b", 1), None);

    pool.refuses("pool integrity accept tank", "not confirmed");
    pool.run("pool integrity accept tank --yes");
    assert_eq!(pool.read("b", 1), Some(7));
}

#[test]
fn offline_pool_with_known_damage_is_exported_only_without_checksums() {
    let mut pool = Pool::with_format(&[], 1);
    pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 7));

    pool.corrupt(7);
    assert_eq!(pool.read("b", 1), None);

    pool.rig.stop_with_signal("TERM");
    std::fs::remove_file(&pool.disk).unwrap();
    pool.rig.start(&[]);
    pool.refuses("pool export tank --yes", "offline and has corrupt blocks");
    pool.refuses("pool integrity disable tank --yes", "checksums are now off, but");
    pool.run("pool export tank --yes");
}

#[test]
fn export_finds_damage_before_it_leaves_the_checksums_behind() {
    let pool = Pool::with_format(&[], 1);
    pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 7));

    pool.corrupt(7);
    pool.refuses("pool export tank --yes", "corrupt blocks");
}

#[test]
fn redirected_backup_and_mirror_key_are_private() {
    let pool = Pool::new(&[]);
    pool.run("volume create tank/db --size 1G --host b");

    for line in ["backup tank/db -", "mirror accept tank/copy --listen 127.0.0.1:1"] {
        let output = File::create(pool.rig.path("/output")).unwrap();
        output.set_permissions(Permissions::from_mode(0o644)).unwrap();
        pool.rig.command(&words(line)).stdout(output.try_clone().unwrap()).output().unwrap();

        let metadata = output.metadata().unwrap();
        assert_eq!((metadata.permissions().mode() & 0o777, metadata.len() > 0), (0o600, true), "{line}");
    }
}

#[test]
fn outdated_checksums_raise_no_alarm() {
    let mut pool = Pool::with_format(&[], 1);
    let file = pool.rig.path("/var/lib/plinth/checksums/pool-tank.crc");
    let copy = pool.rig.path("/copy");
    let is_intact = |pool: &Pool, value| {
        pool.run("pool scrub tank --wait")["local"]["bad_blocks"] == 0 && pool.read("b", 1) == Some(value)
    };
    pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 1) && is_intact(&pool, 1) && pool.write("b", 1, 2));
    pool.crash();
    assert!(is_intact(&pool, 2));

    pool.run("pool integrity disable tank --yes");
    assert!(pool.write("b", 1, 3) && !file.exists());
    pool.run("pool integrity enable tank --yes");
    assert!(is_intact(&pool, 3));

    pool.rig.stop_with_signal("TERM");
    std::fs::copy(&file, &copy).unwrap();
    pool.rig.start(&[]);
    pool.wait_until_online();
    assert!(pool.write("b", 1, 4));
    pool.rig.stop_with_signal("TERM");
    std::fs::rename(&copy, &file).unwrap();
    pool.rig.start(&[]);
    assert!(is_intact(&pool, 4));
}

#[test]
fn import_keeps_the_checksums_and_corrupt_metadata_cannot_be_accepted() {
    let pool = Pool::with_format(&[], 1);
    pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 7));
    pool.run("pool export tank --yes");
    pool.corrupt(7);
    pool.run(&format!("pool import tank --disk {} --yes", pool.disk));
    assert_eq!(pool.read("b", 1), None);
    pool.refuses("pool export tank --yes", "corrupt blocks");

    pool.refuses("pool scrub tank --wait", "tank/db");
    File::options().write(true).open(&pool.disk).unwrap().write_all_at(b"label", 512).unwrap();
    pool.refuses("pool scrub tank --wait", "before any restart");
    pool.refuses("pool integrity accept tank --yes", "cannot be accepted");
}

#[test]
fn upgraded_pool_carries_its_checksums_and_repairs_its_label() {
    let mut pool = Pool::with_format(&[], 1);
    pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 7));
    pool.run("pool scrub tank --wait");
    pool.corrupt(7);
    assert_eq!(pool.run("pool upgrade tank")["format"], 3);
    assert!(!pool.rig.path("/var/lib/plinth/checksums/pool-tank.crc").exists());

    pool.run("pool export tank --yes");
    File::options().write(true).open(&pool.disk).unwrap().write_all_at(b"label", 512).unwrap();
    assert_eq!(pool.run(&format!("pool import --disk {}", pool.disk))[0]["copy"], "only");
    pool.run(&format!("pool import tank --disk {} --yes", pool.disk));
    assert_eq!(pool.read("b", 1), None);

    assert!(pool.write("b", 1, 8));
    pool.crash();
    wait_for_value("a clean scrub", || {
        pool.rig.try_run(&words("pool scrub tank --wait")).status.success().then_some(())
    });
    assert_eq!(pool.read("b", 1), Some(8));
    assert_eq!(std::fs::read(&pool.disk).unwrap()[512..520], *b"LABELONE");
}

#[test]
fn known_damage_survives_a_copy_of_the_checksum_file() {
    let mut pool = Pool::with_format(&[], 1);
    pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 7));
    pool.corrupt(7);
    assert_eq!(pool.read("b", 1), None);

    pool.rig.stop_with_signal("TERM");
    let file = pool.rig.path("/var/lib/plinth/checksums/pool-tank.crc");
    std::fs::copy(&file, pool.rig.path("/copy")).unwrap();
    std::fs::rename(pool.rig.path("/copy"), file).unwrap();
    pool.rig.start(&[]);

    pool.refuses("pool scrub tank --wait", "tank/db");
    assert_eq!(pool.read("b", 1), None);
}

#[test]
fn incremental_restore_needs_an_intact_base() {
    let pool = Pool::new(&[]);
    pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 7));
    pool.run("snapshot create tank/db@sunday");
    let [full, changes] = ["/full", "/changes"].map(|name| pool.rig.path(name).display().to_string());
    pool.run(&format!("backup tank/db@sunday {full}"));
    pool.run(&format!("backup tank/db {changes} --since sunday"));

    pool.corrupt(7);
    pool.refuses("pool scrub tank --wait", "tank/db");
    pool.run("volume unmap tank/db --host b --yes");
    pool.refuses(&format!("restore {changes} tank/db --yes"), "corrupt blocks");

    for file in [full, changes] {
        pool.run(&format!("restore {file} tank/db --yes"));
    }
    pool.run(&format!("backup tank/db {}", pool.rig.path("/again").display()));
}
