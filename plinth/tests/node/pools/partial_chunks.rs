//! Tests that every way to read a pool finds the blocks of its partial chunks.

use std::process::Command;

use super::*;

const CHUNK: usize = 64 << 10;

impl Pool {
    /// Writes bytes of one value to LUN 1, and to its model.
    fn write_at(&self, model: &mut [u8], offset: usize, len: usize, value: u8) {
        model[offset..][..len].fill(value);

        let file = self.rig.root.write_file("/block", &model[offset..][..len]);
        let output = self.iscsi("b", 1, "write", &format!("--offset {offset} {}", file.display()));
        assert!(output.status.success(), "{}", text(&output));
    }

    /// A volume with three generations of small writes, of which snapshots hold the first two.
    fn with_partial_chunks(pool: Pool) -> (Pool, Vec<u8>) {
        let mut model = vec![0; 4 << 20];
        pool.run("volume create tank/db --size 4M --host b");
        pool.write_at(&mut model, 0, 2 * CHUNK, 1);

        for (generation, snapshot) in [(2, "first"), (3, "second")] {
            pool.run(&format!("snapshot create tank/db@{snapshot}"));
            for chunk in [0, 8] {
                pool.write_at(&mut model, chunk * CHUNK + generation * 4608, 5120, generation as u8);
            }
        }

        (pool, model)
    }

    fn read_all(&self, lun: u64) -> Vec<u8> {
        self.iscsi("b", lun, "read", "--length 4194304").stdout
    }

    fn read_without_plinth(&self, arguments: &[&str]) -> Output {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/rescue/read-pool");

        Command::new(script).arg(&self.disk).args(arguments).output().unwrap()
    }
}

#[test]
fn deleting_snapshots_frees_the_chunks_that_small_writes_have_left_behind() {
    let (pool, model) = Pool::with_partial_chunks(Pool::new(&[]));
    let used_chunks = || pool.run("pool show tank")["usage"]["used_bytes"].as_u64().unwrap() / CHUNK as u64;
    assert_eq!(used_chunks(), 6);

    pool.run("snapshot delete tank/db@first --purge --yes");
    pool.run("snapshot delete tank/db@second --purge --yes");
    testkit::wait::wait_for_state("three chunks are used", used_chunks, |chunks| *chunks == 3);
    assert!(pool.read_all(1) == model);
}

#[test]
fn stopped_pool_is_read_with_and_without_plinth_needs_python3() {
    let (mut pool, model) = Pool::with_partial_chunks(Pool::new(&[]));
    pool.run("pool show tank");
    pool.rig.stop_with_signal("TERM");

    let [image, salvage] = ["image", "salvage"].map(|name| pool.rig.path(name).display().to_string());
    let copy = ["--volume", "db", "--output", &image];
    let output = pool.read_without_plinth(&copy);
    assert!(output.status.success(), "{}", text(&output));
    assert!(std::fs::read(&image).unwrap() == model);

    assert_eq!(text(&pool.read_without_plinth(&[])).trim(), "db 4194304");
    assert!(text(&pool.read_without_plinth(&copy)).contains("File exists"));

    pool.rig.run(&["pool", "check", "tank", "--disk", &pool.disk, "--salvage", &salvage, "--volume", "db"]);
    assert!(std::fs::read(format!("{salvage}/db.img")).unwrap() == model);
}

#[test]
fn pool_that_lost_its_first_disk_is_read_without_plinth_needs_python3() {
    let (mut pool, model) = Pool::with_partial_chunks(Pool::new(&[]));
    let second = pool.rig.image("second", 64);
    pool.rig.run(&["pool", "add-disk", "tank", "--disk", &second]);
    pool.rig.run(&["pool", "remove-disk", "tank", "--disk", &pool.disk, "--yes"]);
    pool.disk = second;
    pool.rig.stop_with_signal("TERM");

    let image = pool.rig.path("image").display().to_string();
    let output = pool.read_without_plinth(&["--volume", "db", "--output", &image]);
    assert!(output.status.success(), "{}", text(&output));
    assert!(std::fs::read(&image).unwrap() == model);
}

#[test]
fn encrypted_pool_is_read_only_with_its_recovery_key_needs_python3_cryptography() {
    let mut rig = Rig::new();
    rig.start(&[]);
    let disk = rig.image("disk", 64);
    let created = rig.json(&["pool", "create", "tank", "--disk", &disk, "--encrypt"]);
    rig.run(&words("host create b --no-chap --initiator iqn.2001-04.com.example:b"));

    let target = created["target"].as_str().unwrap().to_owned();
    let (mut pool, model) = Pool::with_partial_chunks(Pool { rig, disk, target, secret: String::new() });
    pool.rig.stop_with_signal("TERM");

    let [key, wrong, image] = ["key", "wrong", "image"].map(|name| pool.rig.path(name).display().to_string());
    std::fs::write(&key, created.to_string()).unwrap();
    std::fs::write(&wrong, "0".repeat(64)).unwrap();

    assert!(text(&pool.read_without_plinth(&[])).contains("add --recovery-key-file"));
    let refused = pool.read_without_plinth(&["--recovery-key-file", &wrong]);
    assert!(text(&refused).contains("not the current recovery key"), "{}", text(&refused));

    let copy = ["--recovery-key-file", &key, "--volume", "db", "--output", &image];
    let output = pool.read_without_plinth(&copy);
    assert!(output.status.success(), "{}", text(&output));
    assert!(std::fs::read(&image).unwrap() == model);

    let table = text(&pool.read_without_plinth(&["--recovery-key-file", &key, "--dm-crypt-table"]));
    assert!(table.starts_with("0 ") && table.contains(" crypt aes-xts-plain64 "), "{table}");
}

#[test]
fn crashed_pool_is_not_read_under_outdated_names_needs_python3() {
    let mut pool = Pool::new(&[]);
    pool.run("volume create tank/db --size 4M");
    pool.rig.stop_with_signal("TERM");
    pool.rig.start(&[]);

    // The LVM metadata does not follow a snapshot, so it stays behind the catalog however late the crash is.
    pool.run("volume list tank");
    pool.run("snapshot create tank/db@first");
    pool.rig.stop_with_signal("KILL");

    let refused = pool.read_without_plinth(&[]);
    assert!(!refused.status.success() && text(&refused).contains("--after-crash"), "{}", text(&refused));
    assert_eq!(text(&pool.read_without_plinth(&["--after-crash"])).trim(), "db 4194304");
}
