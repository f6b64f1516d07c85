//! Tests the commands that edit the devices file.

use super::*;

const FILE: &str = "/etc/lvm/devices/system.devices";

fn enable(host: &TestHost) {
    let conf = host.test_dir.text("/etc/lvm/lvm.conf");
    host.test_dir.write_file("/etc/lvm/lvm.conf", format!("{conf}devices {{ use_devicesfile = 1 }}\n"));
}

#[test]
fn commands_keep_the_devices_file_current() {
    let host = TestHost::new(4);
    enable(&host);

    let pvs = || host.report("pvs -o pv_name");
    host.succeeds("vgcreate vg %0");
    host.succeeds("vgcreate --devicesfile= hidden %3");
    host.succeeds("vgextend vg %1");
    host.succeeds("pvcreate %2");
    host.succeeds("pvchange -u %1");
    assert_eq!(pvs(), "/disks/0 /disks/1 /disks/2");

    host.succeeds("lvmdevices --check");
    host.assert_refused("pvcreate %3", "of volume group \"hidden\" without -ff");
    assert_eq!(host.succeeds("vgimportdevices hidden"), "  Added 1 devices to devices file.\n");

    let uuid = host.report("pvs -o pv_uuid %3");
    for (remove, add) in [
        ("--deldev %3".to_owned(), format!("--addpvid {uuid}")),
        (format!("--delpvid {uuid}"), "--adddev %3".to_owned()),
    ] {
        host.succeeds(&format!("lvmdevices {remove}"));
        assert_eq!(pvs(), "/disks/0 /disks/1 /disks/2");

        host.succeeds(&format!("lvmdevices {add}"));
        host.succeeds(&format!("lvmdevices {add}"));
        assert_eq!(host.succeeds("lvmdevices").matches(&uuid.replace('-', "")).count(), 1);
    }

    std::fs::rename(host.disk(3), host.disk(4)).unwrap();
    host.assert_refused("lvmdevices --check", "Updates needed for devices file.");
    assert!(host.succeeds("lvmdevices --update").contains("Updated devices file to version 1.1."));
    assert!(host.test_dir.text(FILE).contains(&format!("IDNAME={0} DEVNAME={0} ", host.disk(4))));

    host.succeeds("lvmdevices --check");
}

#[test]
fn devices_file_is_not_created_if_it_would_hide_a_group() {
    let host = TestHost::new(2);
    host.succeeds("vgcreate old %0");
    assert!(host.succeeds("lvmdevices --adddev %1").contains("No devices file is in use"));

    host.assert_refused(
        "lvmdevices --adddev %1 --config devices/use_devicesfile=0",
        "Devices file not enabled.",
    );

    enable(&host);
    host.succeeds("vgcreate new %1");
    assert!(!host.test_dir.path(FILE).exists());
}

#[test]
fn edit_preserves_foreign_entries_and_headers() {
    let host = TestHost::new(1);
    let entry =
        "IDTYPE=sys_wwid IDNAME=naa.6001 DEVNAME=/dev/sdq2 PVID=aqCc6FbuGgB8Au0jfWjA8Nd0UJCEsHjP PART=2\n";
    host.test_dir.write_file(FILE, format!("SYSTEMID=node1\nVERSION=1.1.7\n{entry}"));
    host.succeeds("lvmdevices --adddev %0");

    let added = format!("IDTYPE=devname IDNAME={0} DEVNAME={0} PVID=.\n", host.disk(0));
    assert!(host.test_dir.text(FILE).ends_with(&format!("SYSTEMID=node1\nVERSION=1.1.8\n{entry}{added}")));
}
