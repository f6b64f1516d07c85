//! Tests which disks the commands use, and that a refused command writes nothing.

use std::sync::{Arc, Mutex};

use base::lock;
use clvm_engine::api;
use runtime::control::{self, ControlHandler, ControlServer, Failure, Operation, PeerCredentials};
use serde_json::{Value, json};
use tool::Terminal;
use world::TestDir;

const DISK_BYTES: u64 = 16 << 20;
const MD_MAGIC: &[u8] = b"\xfc\x4e\x2b\xa9";

/// A host with the disks `@/a`, `@/b` and `@/c`.
struct TestHost(TestDir);

impl TestHost {
    fn new() -> TestHost {
        let test_dir = TestDir::new();
        for name in ["a", "b", "c"] {
            let disk =
                std::fs::File::options().write(true).open(test_dir.write_file(&format!("disks/{name}"), ""));
            disk.unwrap().set_len(DISK_BYTES).unwrap();
        }

        test_dir.write_file(
            "/etc/lvm/lvm.conf",
            format!("devices {{ scan = \"{}\" }}", test_dir.path("disks").display()),
        );

        TestHost(test_dir)
    }

    fn path(&self, disk: &str) -> std::path::PathBuf {
        self.0.path(&format!("disks/{disk}"))
    }

    fn write(&self, disk: &str, offset: u64, bytes: &[u8]) {
        clvm_api::store::open(&self.path(disk)).unwrap().write(offset, bytes).unwrap();
    }

    /// Runs a command, and returns its exit code, standard output and standard error. `@` stands for the disk directory.
    fn run(&self, line: &str) -> (i32, String, String) {
        let dir = self.0.path("disks").to_string_lossy().into_owned();
        let args: Vec<String> = line.split_whitespace().map(|arg| arg.replace('@', &dir)).collect();
        let (code, out, err) = Terminal::capture(self.0.root(), "", |t| super::run(&args, t));
        (code, out.replace(&dir, "@"), err.replace(&dir, "@"))
    }

    fn run_ok(&self, line: &str) -> String {
        let (code, out, err) = self.run(line);
        assert_eq!(code, 0, "{line}: {err}");
        out.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Asserts that the command fails with `text`, and changes no disk.
    fn assert_refused(&self, line: &str, text: &str) {
        let disks = || ["a", "b", "c"].map(|disk| std::fs::read(self.path(disk)).ok());
        let before = disks();
        let (code, _, err) = self.run(line);
        assert!(code == 5 && err.contains(text), "{line}: exit code {code}: {err}");
        assert!(disks() == before, "{line} wrote to a disk");
    }
}

/// A mock daemon that records requests, and has no active volumes.
#[derive(Default)]
struct RecordingDaemon(Mutex<Vec<(String, Value)>>);

impl ControlHandler for RecordingDaemon {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        _: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        lock(&self.0).push((op.to_owned(), body));
        if op.starts_with("volumes.") { Ok(json!([])) } else { Err(Failure::new(Failure::UNKNOWN_OP, op)) }
    }
}

#[test]
fn group_with_a_duplicate_pv_is_neither_changed_nor_activated() {
    let host = TestHost::new();
    host.run_ok("vgcreate vg @/b");
    host.run_ok("lvcreate -an -l1 -n home vg");
    std::fs::copy(host.path("b"), host.path("a")).unwrap();
    host.assert_refused("lvcreate -an -l1 vg", "Cannot update VG vg while PVs appear on duplicate devices");
    host.assert_refused("vgextend vg @/c", "duplicate devices");

    for disk in ["@/a", "@/b"] {
        host.assert_refused(&format!("pvcreate {disk}"), "without -ff");
        host.assert_refused(&format!("vgcreate other {disk}"), "with duplicates");
    }

    let server =
        ControlServer::bind(&host.0.root().join(control::SOCKET), Arc::<RecordingDaemon>::default()).unwrap();
    host.assert_refused(
        "vgchange -ay vg",
        "Cannot activate LVs in VG vg while PVs appear on duplicate devices",
    );

    host.run_ok("vgchange -an vg");
    host.run_ok("vgchange -ay --devices @/b vg");
    host.run_ok("pvremove -ff -y @/a");
    host.run_ok("vgchange -ay vg");
    drop(server);
}

#[test]
fn member_of_an_md_array_is_no_pv() {
    for superblock in [DISK_BYTES - 8192, DISK_BYTES - 65536] {
        let host = TestHost::new();
        host.run_ok("pvcreate -y --setphysicalvolumesize 15m @/a");
        host.run_ok("vgcreate vg @/a @/b");
        host.write("a", superblock, MD_MAGIC);

        // Inside a PV, an md superblock is part of a volume's data.
        host.write("b", superblock, MD_MAGIC);
        assert_eq!(host.run_ok("pvs --noheadings -o pv_name"), "@/b [unknown]");

        host.assert_refused("pvcreate @/a", "linux_raid_member signature detected");
        assert_eq!(
            host.run_ok("pvs --noheadings -o pv_name --config devices/md_component_detection=0"),
            "@/a @/b"
        );

        host.run_ok("pvcreate -y @/a");
    }
}

#[test]
fn pv_of_an_invisible_group_is_not_free() {
    let host = TestHost::new();
    host.run_ok("pvcreate --metadatacopies 0 @/b");
    host.run_ok("vgcreate vg @/a @/b");
    host.run_ok("vgcreate other @/c");
    std::fs::remove_file(host.path("a")).unwrap();

    for line in ["vgextend other @/b", "vgcreate third @/b", "pvremove @/b"] {
        host.assert_refused(line, "is used by a VG but its metadata is missing");
    }

    host.run_ok("pvremove -ff -y @/b");
    host.run_ok("vgextend other @/b");
}

#[test]
fn disk_can_be_addressed_by_any_alias() {
    let host = TestHost::new();
    std::os::unix::fs::symlink("a", host.path("wwn-1")).unwrap();
    std::os::unix::fs::symlink("b", host.path("pci-0000:00:1f.2")).unwrap();
    host.run_ok("vgcreate vg @/wwn-1 @/a");
    host.run_ok("vgextend vg @/pci-0000:00:1f.2");
    host.run_ok("lvcreate -an -l1 -n home vg @/pci-0000:00:1f.2:1-2");
    assert_eq!(host.run_ok("lvs --noheadings -o devices"), "@/b(1)");

    host.run_ok("pvmove @/pci-0000:00:1f.2 @/../disks/a");
    host.run_ok("vgreduce vg @/pci-0000:00:1f.2");
    assert_eq!(host.run_ok("pvs --noheadings -o pv_name,vg_name @/wwn-1"), "@/a vg");
}

#[test]
fn devices_file_hides_other_disks_and_follows_a_renamed_one() {
    let host = TestHost::new();
    host.run_ok("vgcreate own @/a");
    host.run_ok("vgcreate guest @/b");

    let uuid = host.run_ok("pvs --noheadings -o pv_uuid @/a").replace('-', "");
    let groups = || host.run_ok("vgs --noheadings -o vg_name --config devices/use_devicesfile=1");
    assert_eq!(groups(), "guest own");

    for name in ["a", "b"] {
        let name = host.path(name).to_string_lossy().into_owned();
        let entry = format!("VERSION=1.1.1\nIDTYPE=devname IDNAME={name} DEVNAME={name} PVID={uuid}\n");
        host.0.write_file("/etc/lvm/devices/system.devices", entry);
        assert_eq!(groups(), "own");
    }

    host.assert_refused("pvremove -ff -y --devicesfile system.devices @/b", "device is not in devices file");
    host.assert_refused("vgs --devicesfile missing.devices", "missing.devices");
}

#[test]
fn refused_command_writes_no_label() {
    let host = TestHost::new();
    host.run_ok("vgcreate -p 1 vg @/a");
    host.write("b", 1080, b"\x53\xef");
    host.assert_refused("vgextend -y missing @/b", "not found");
    host.assert_refused("vgextend -y vg @/b", "vg");
    host.assert_refused("vgcreate -y -s 1g other @/b", "@/b");
    host.assert_refused("pvcreate -y --config global/metadata_read_only=1 @/b", "metadata_read_only");
}

#[test]
fn origin_and_snapshots_are_activated_and_deactivated_together() {
    let host = TestHost::new();
    host.run_ok("vgcreate vg @/a");
    host.run_ok("lvcreate -an -l1 -n home vg");
    host.run_ok("lvcreate -an -s -l1 -n before vg/home");

    let daemon = Arc::<RecordingDaemon>::default();
    let _server = ControlServer::bind(&host.0.root().join(control::SOCKET), daemon.clone()).unwrap();
    host.assert_refused("lvchange -an vg/before", "will also change its origin vg/home");

    for (line, op) in [
        ("lvchange -ay vg/home", api::Activate::NAME),
        ("lvchange -ay vg/before", api::Activate::NAME),
        ("lvchange -an vg/home", api::Deactivate::NAME),
        ("lvchange -y -an vg/before", api::Deactivate::NAME),
    ] {
        host.run_ok(line);
        let (_, body) =
            std::mem::take(&mut *lock(&daemon.0)).into_iter().find(|(name, _)| name == op).unwrap();
        let mut volumes: Vec<String> = serde_json::from_value(body["volumes"].clone()).unwrap();

        volumes.sort();
        assert_eq!(volumes, ["before", "home"], "{line}");
    }
}

#[test]
fn deactivation_fails_if_the_daemon_does_not_answer() {
    let host = TestHost::new();
    host.run_ok("vgcreate vg @/a");
    host.run_ok("lvcreate -an -l1 -n home vg");

    let socket = host.0.root().join(control::SOCKET);
    std::fs::create_dir_all(socket.parent().unwrap()).unwrap();

    let listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
    std::thread::spawn(move || listener.incoming().for_each(drop));

    for line in ["lvchange -an vg/home", "vgchange -an"] {
        host.assert_refused(line, "Cannot deactivate volumes");
    }
}

#[test]
fn label_sector_and_bootloader_area_are_written_and_restored() {
    let host = TestHost::new();
    host.run_ok("pvcreate --labelsector 3 --bootloaderareasize 2m @/a");
    assert!(std::fs::read(host.path("a")).unwrap()[3 * 512..].starts_with(b"LABELONE"));
    assert_eq!(host.run("pvcreate --labelsector 4 @/b").0, 3);

    host.assert_refused("pvcreate --bootloaderareasize 16m @/b", "must not exceed device size");
    host.run_ok("vgcreate vg @/a");

    let file = host.0.path("backup");
    let uuid = host.run_ok("pvs --noheadings -o pv_uuid");
    host.run_ok(&format!("vgcfgbackup -f {} vg", file.display()));
    host.run_ok(&format!("pvcreate -ffy --restorefile {} -u {uuid} @/a", file.display()));
    assert_eq!(host.run_ok("pvs --noheadings -o ba_start,ba_size,pe_start"), "1.00m 2.00m 3.00m");

    host.run_ok("pvremove -f @/b");
}

#[test]
fn metadata_areas_follow_the_requested_number_of_copies() {
    let host = TestHost::new();
    host.run_ok("pvcreate --metadataignore y @/a @/b");

    for (line, used) in [
        ("vgcreate vg @/a @/b", "1 0"),
        ("vgchange --vgmetadatacopies 2 vg", "1 1"),
        ("vgextend vg @/c", "1 1 0"),
        ("vgchange --metadatacopies 1 vg", "1 0 0"),
        ("vgreduce vg @/a", "1 0"),
        ("pvchange --metadataignore n @/c", "1 1"),
    ] {
        host.run_ok(line);
        assert_eq!(host.run_ok("pvs --noheadings -S vg_name=vg -o pv_mda_used_count"), used, "{line}");
        host.run_ok("vgck vg");
    }

    assert_eq!(host.run_ok("vgs --noheadings -o vg_mda_copies --devices @/c"), "2");
}

#[test]
fn name_refers_to_the_only_local_vg_and_unnamed_exported_vgs_are_skipped() {
    let host = TestHost::new();
    host.run_ok("vgcreate --systemid other vg @/a");
    host.run_ok("vgcreate vg @/b --devices @/b");
    host.run_ok("vgrename vg local");
    assert_eq!(host.run_ok("pvs --foreign --noheadings -o vg_name"), "vg local");

    host.run_ok("vgexport local");
    host.run_ok("vgchange --addtag new");
    host.assert_refused("vgchange --addtag new local", "exported");
}

#[test]
fn stale_metadata_is_reported_and_overflowing_times_are_repaired() {
    let host = TestHost::new();
    host.run_ok("vgcreate vg @/a @/b");

    let old = std::fs::read(host.path("b")).unwrap();
    host.run_ok("vgchange --addtag new vg");
    host.write("b", 0, &old[..1 << 20]);
    assert!(host.run("vgscan").2.contains("ignoring metadata seqno 1 on @/b for seqno 2 for VG vg"));

    let text = host.0.text("/etc/lvm/backup/vg").replace("creation_time = ", "creation_time = 9999999999");
    let file = host.0.write_file("backup", text);
    let (code, _, err) = host.run(&format!("vgcfgrestore -f {} vg", file.display()));
    assert!(code == 0 && err.contains("Invalid creation_time"), "{err}");
    assert!(host.run_ok(&format!("vgcfgrestore -l -f {}", file.display())).contains("VG name: vg"));
}

#[test]
fn metadata_is_found_without_a_label_and_duplicates_are_listed() {
    let host = TestHost::new();
    host.run_ok("vgcreate --pvmetadatacopies 2 vg @/a");
    std::fs::copy(host.path("a"), host.path("b")).unwrap();
    assert_eq!(
        host.run_ok("pvs --noheadings -o pv_name,vg_name,pv_duplicate @/a @/b"),
        "@/a vg @/b vg duplicate"
    );

    host.assert_refused("pvchange -u @/b", "Failed to find physical volume");
    host.write("b", 0, &[0; 4096]);

    for settings in ["", "--settings mda_num=2"] {
        assert!(
            host.run_ok(&format!("pvck --dump metadata_search {settings} @/b")).contains("vg vg seqno 1")
        );
    }

    host.assert_refused("pvck --dump metadata_search @/c", "neither a label nor metadata");
}
