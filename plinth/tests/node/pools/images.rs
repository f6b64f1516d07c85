//! Tests imports and exports.

use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::process::Command;

use base::Entropy;
use base::random::SeededRandom;
use serde_json::json;
use testkit::loop_device::LoopDevice;
use testkit::wait::wait_for;

use super::{Pool, words};

const MIB: usize = 1 << 20;

impl Pool {
    pub(super) fn file(&self, name: &str) -> String {
        self.rig.path(name).display().to_string()
    }

    /// Writes a sparse image with random data at these offsets, and returns its contents.
    pub(super) fn sparse_image(&self, name: &str, bytes: usize, pieces: &[(usize, usize)]) -> Vec<u8> {
        let file = std::fs::File::create(self.file(name)).unwrap();
        let mut random = SeededRandom::new(1);

        file.set_len(bytes as u64).unwrap();
        for &(offset, len) in pieces {
            let data = Vec::from_iter((0..len / 8).flat_map(|_| random.next_u64().to_le_bytes()));
            file.write_all_at(&data, offset as u64).unwrap();
        }
        std::fs::read(self.file(name)).unwrap()
    }

    pub(super) fn exported(&self, volume: &str) -> Vec<u8> {
        let output = self.rig.try_run(&["volume", "export", volume, "--to", "-"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        output.stdout
    }

    fn assert_nothing_remains(&self) {
        assert_eq!([self.run("volume list"), self.run("volume imports")], [json!([]), json!([])]);
        assert_eq!(self.run("pool show tank --wait")["usage"]["used_bytes"], 0);
    }
}

#[test]
fn raw_image_goes_in_and_out_without_its_holes() {
    let pool = Pool::new(&["--web", "0"]);
    let mut contents =
        pool.sparse_image("in", 20 * MIB + 512, &[(512, 512), (5 * MIB - 512, 1024), (20 * MIB, 512)]);
    contents.resize(21 * MIB, 0);

    let volume =
        pool.run(&format!("volume import tank/db --from {} {}", pool.file("in"), pool.superuser_options()));
    assert_eq!((&volume["size_bytes"], &volume["used_bytes"]), (&json!(21 * MIB), &json!(4 << 16)));
    pool.refuses(&format!("volume import tank/db --from {}", pool.file("in")), "already exists");

    let export = format!("volume export tank/db --to {}", pool.file("out"));
    pool.run(&export);
    pool.refuses(&export, "--force");
    assert!(std::fs::read(pool.file("out")).unwrap() == contents && pool.exported("tank/db") == contents);
    assert!(std::fs::metadata(pool.file("out")).unwrap().blocks() * 512 < MIB as u64);
    assert_eq!([pool.run("snapshot list"), pool.run("trash list")], [json!([]), json!([])]);
}

#[test]
fn full_pool_and_unusable_sources_leave_no_volume() {
    let pool = Pool::new(&[]);
    let import = |name: &str| format!("volume import tank/db --from {}", pool.file(name));
    pool.sparse_image("large", 48 * MIB, &[(0, 48 * MIB)]);
    pool.sparse_image("odd", MIB + 1, &[]);
    pool.rig.root.write_file("/packed", b"\x1f\x8b\x08\0");

    // A partition table for 2 MiB.
    let table = [&[0; 512][..], b"EFI PART", &[0; 24], &4095_u64.to_le_bytes(), &[0; 472]].concat();
    pool.rig.root.write_file("/short", table);

    for (name, reason) in [
        ("large", "too little space"),
        ("odd", "512"),
        ("packed", "gzip"),
        ("short", "truncated"),
        ("none", "No such file"),
    ] {
        pool.refuses(&import(name), reason);
    }
    pool.assert_nothing_remains();
}

#[test]
fn lun_keeps_its_identity_and_the_import_waits_for_its_source_across_a_crash() {
    let [mut source, mut pool] = [Pool::new(&[]), Pool::new(&[])];
    let old = source.run("volume create tank/old --size 16M --host a");
    let contents = source.sparse_image("in", 16 * MIB, &[(MIB, 12 * MIB)]);
    assert!(source.iscsi("a", 1, "write", &source.file("in")).status.success());

    // The limit keeps the import running until the crash.
    source.run("volume limit tank/old --bandwidth 1M");
    let url = format!("iscsi://a%{}@127.0.0.1:{}/{}/1", source.secret, source.rig.port, source.target);
    let import = |name: &str| {
        format!(
            "volume import tank/{name} --from {url} --initiator iqn.2001-04.com.example:a --keep-identity"
        )
    };
    pool.run(&(import("db") + " --no-wait"));
    pool.refuses(&import("twin"), "has the WWN");
    pool.run(&format!("pool create other --disk {}", pool.rig.image("other", 64)));
    pool.refuses(&import("twin").replace("tank/", "other/"), "has the WWN");

    pool.rig.stop_with_signal("KILL");
    source.run("volume limit tank/old --bandwidth 0");
    source.rig.stop_with_signal("TERM");
    pool.rig.start(&[]);
    wait_for("the import waits", || pool.rig.try_run(&words("volume imports")).status.code() == Some(3));
    assert_eq!(pool.run("volume list"), json!([]));

    source.rig.start(&[]);
    wait_for("the volume exists", || pool.run("volume list") != json!([]));
    assert_eq!(pool.run("volume map tank/db --host b")["wwn"], old["wwn"]);
    assert!(pool.exported("tank/db") == contents);
    assert!(!(pool.rig.log() + &pool.run("pool audit tank").to_string()).contains(&source.secret));

    // What the target reports, as a further import sees it.
    let again = format!(
        "iscsi://127.0.0.1:{}/{}/1 --initiator iqn.2001-04.com.example:b",
        pool.rig.port, pool.target
    );
    source.refuses(
        &format!("volume import tank/again --from {again} --keep-identity"),
        old["wwn"].as_str().unwrap(),
    );
}

#[test]
fn imported_wwn_stays_unique_across_pools_and_the_trash() {
    let [source, pool] = [Pool::new(&[]), Pool::new(&[])];
    source.run("volume create tank/old --size 1M --host b");
    pool.run(&format!("pool create other --disk {}", pool.rig.image("other", 64)));

    let url = format!("iscsi://127.0.0.1:{}/{}/1", source.rig.port, source.target);
    let import = |path: &str| {
        format!("volume import {path} --from {url} --initiator iqn.2001-04.com.example:b --keep-identity")
    };
    pool.run(&import("tank/db"));
    pool.refuses(&import("other/db"), "pool tank has the WWN");

    pool.run("volume delete tank/db --yes");
    pool.run(&import("other/db"));
    pool.refuses("volume undelete tank/db", "pool other has the WWN");
}

#[test]
fn qcow2_image_is_read_unless_it_is_truncated_or_names_another_file_needs_qemu_img() {
    let pool = Pool::new(&[]);
    let contents = pool.sparse_image("raw", 8 * MIB, &[(4096, 4096), (6 * MIB, MIB)]);
    let [raw, image, overlay, cut] = ["raw", "image", "overlay", "cut"].map(|name| pool.file(name));
    for line in [
        format!("convert -f raw -O qcow2 {raw} {image}"),
        format!("create -q -f qcow2 -F raw -b {raw} {overlay}"),
    ] {
        assert!(Command::new("qemu-img").args(words(&line)).status().unwrap().success());
    }

    let bytes = std::fs::read(&image).unwrap();
    for missing in [4096, MIB / 2] {
        std::fs::write(&cut, &bytes[..bytes.len() - missing]).unwrap();
        pool.refuses(&format!("volume import tank/db --from {cut}"), "truncated");
    }
    pool.refuses(&format!("volume import tank/db --from {overlay}"), "refers to other files");
    pool.assert_nothing_remains();

    pool.run(&format!("volume import tank/db --from {image}"));
    pool.run(&format!("volume import tank/overlay --from {overlay} --format qcow2"));
    assert!(pool.exported("tank/db") == contents && pool.exported("tank/overlay") == contents);
}

#[test]
fn block_device_keeps_its_sector_size_and_is_refused_while_in_use_needs_root_needs_losetup() {
    let pool = Pool::new(&[]);
    let contents = pool.sparse_image("in", 4 * MIB, &[(MIB + 4096, 8192)]);
    let disk = LoopDevice::attach(pool.file("in"), &["--sector-size", "4096"]).unwrap();
    let import = format!("volume import tank/db --from {}", disk.path());

    let exclusive = rustix::fs::OFlags::EXCL.bits().cast_signed();
    let holder = std::fs::File::options().read(true).custom_flags(exclusive).open(disk.path()).unwrap();
    pool.refuses(&import, "in use");
    drop(holder);

    assert_eq!(pool.run(&import)["sectors"]["logical_bytes"], 4096);
    assert!(pool.exported("tank/db") == contents);
}

#[test]
fn live_import_serves_the_volume_at_once_and_never_writes_its_source() {
    let [mut source, mut pool] = [Pool::new(&[]), Pool::new(&[])];
    source.run("volume create tank/old --size 16M --host b");
    let original = source.sparse_image("in", 16 * MIB, &[(0, 2 * MIB), (4 * MIB, 12 * MIB)]);
    assert!(source.iscsi("b", 1, "write", &source.file("in")).status.success());
    source.run("volume limit tank/old --bandwidth 1M");

    let url = format!("iscsi://127.0.0.1:{}/{}/1", source.rig.port, source.target);
    let import = format!("volume import tank/db --from {url} --initiator iqn.2001-04.com.example:b");
    assert_eq!(pool.run(&format!("{import} --live"))["transfer"], "importing");
    pool.run("volume map tank/db --host b");
    pool.refuses("snapshot create tank/db@early", "being imported");
    pool.refuses("volume cancel-import tank/db", "--purge");

    let mut contents = original.clone();
    let sector = pool.rig.root.write_file("/sector", [7; 512]);
    let offset = 15 * MIB + 1024;
    contents[offset..][..512].fill(7);
    assert!(pool.iscsi("b", 1, "write", &format!("{} --offset {offset}", sector.display())).status.success());

    pool.crash();
    let read = pool.iscsi("b", 1, "read", &format!("--offset {} --length 131072", 15 * MIB));
    assert!(read.stdout == contents[15 * MIB..][..128 << 10]);

    // The source comes back under another address.
    source.rig.stop_with_signal("KILL");
    pool.crash();
    wait_for("the import waits", || pool.rig.try_run(&words("volume imports")).status.code() == Some(3));
    pool.sparse_image("other", 16 * MIB, &[]);
    pool.refuses(
        &format!("volume import tank/db --from {} --replace-source", pool.file("other")),
        "two disks",
    );
    pool.run(&format!("volume import tank/db --from {} --replace-source", source.file("in")));

    wait_for("the import has ended", || pool.run("volume show tank/db")["transfer"].is_null());
    assert_eq!(pool.run("volume imports"), json!([]));
    assert!(pool.exported("tank/db") == contents);

    source.rig.start(&[]);
    assert!(source.exported("tank/old") == original);
}
