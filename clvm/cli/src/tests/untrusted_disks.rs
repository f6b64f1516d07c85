//! Disks whose metadata is hostile, or that belong to a replica.

use std::os::unix::fs::FileExt;

use super::TestHost;

#[test]
fn control_characters_in_metadata_are_escaped() {
    let host = TestHost::new(1);
    host.run_ok("vgcreate vg %0");
    assert_eq!(host.run_with_input("lvcreate -an -Zn -l1 -n lv vg", "").0, 0);

    let file = host.test_dir.path("backup");
    host.run_ok(&format!("vgcfgbackup -f {} vg", file.display()));
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("creation_host = \"", "creation_host = \"\u{1b}[2J\u{9b}\nforged"))
        .unwrap();
    host.run_ok(&format!("vgcfgrestore -f {} vg", file.display()));

    for command in
        ["lvs -o lv_host", "lvs -o lv_host --nameprefixes", "lvs -o lv_host --reportformat json", "lvdisplay"]
    {
        let out = host.run_ok(command);
        assert!(out.contains("\\nforged") && !out.contains(['\u{1b}', '\u{9b}']), "{command}: {out:?}");
    }
}

#[test]
fn disk_of_a_replica_that_is_down_is_not_scanned() {
    const MAGIC_OFFSET: u64 = (64 << 20) - 4096 + 60;

    let host = TestHost::new(1);
    let disk = host.disk(0);
    host.run_ok("vgcreate vg %0");
    host.test_dir.write_file(
        "/etc/drbd.conf",
        format!("resource r0 {{ device minor 0; disk {disk}; meta-disk internal; floating 127.0.0.1:7789; floating 192.0.2.1:7789; }}"),
    );
    assert_eq!(host.run_ok("vgs --noheadings -o vg_name").trim(), "vg", "the replica has no metadata yet");

    let file = std::fs::File::options().write(true).open(disk).unwrap();
    file.write_all_at(&0x8374_026b_u32.to_be_bytes(), MAGIC_OFFSET).unwrap();

    assert_eq!(host.run_ok("vgs --noheadings -o vg_name"), "");
    let (code, _, err) = host.run_with_input("pvcreate -ffy %0", "");
    assert_eq!((code, err.contains("backing disk of replica r0")), (5, true), "{err}");
}
