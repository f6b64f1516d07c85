//! Runs complete commands on files in a directory, both without a node daemon and with a mock one.

mod concurrent_commits;
mod conversions;
mod devices_file;
mod options;
mod profiles;
mod pvmove;
mod refusals;
mod slow_daemon;
mod surviving_images;
mod transfers;
mod untrusted_disks;
mod volumes;

use std::sync::{Arc, Mutex};

use clvm_api::store::commit::{MetadataChange, commit};
use clvm_api::store::{open, scan_selected, scanner};
use clvm_engine::api::{self, ActivateRequest, ActiveVolume, DeactivateRequest, DeviceRange};
use clvm_formats::metadata::assemble::targets;
use clvm_formats::metadata::commit::{CommitPhase, MetadataCommit, text_for};
use clvm_formats::metadata::vg::CreationInfo;
use replicator_engine::PersistedConfig;
use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::options::DiskOptions;
use replicator_formats::conf::request::ReplicatorRequest;
use runtime::control::{self, ControlHandler, ControlServer, Failure, Operation, PeerCredentials};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tool::Terminal;
use world::TestDir;

/// A host with disks of 64 MiB.
struct TestHost {
    test_dir: TestDir,
}

impl TestHost {
    fn new(disks: usize) -> TestHost {
        let test_dir = TestDir::new();
        for number in 0..disks {
            let path = test_dir.write_file(&format!("disks/{number}"), "");
            std::fs::File::options().write(true).open(path).unwrap().set_len(64 << 20).unwrap();
        }

        let dir = test_dir.path("disks");
        test_dir.write_file("/etc/lvm/lvm.conf", format!("devices {{ scan = [ \"{}\" ] }}\n", dir.display()));
        TestHost { test_dir }
    }

    fn disk(&self, number: usize) -> String {
        self.test_dir.path(&format!("disks/{number}")).to_string_lossy().into_owned()
    }

    /// Runs a command, and returns its exit code, stdout and stderr. `%0` stands for the first disk.
    fn run_with_input(&self, line: &str, input: &str) -> (i32, String, String) {
        let mut args: Vec<String> = Vec::new();
        let mut is_quoted = false;

        for part in line.split('\'') {
            if is_quoted {
                args.push(part.to_owned());
            } else {
                args.extend(part.split_whitespace().map(str::to_owned));
            }
            is_quoted = !is_quoted;
        }

        for arg in &mut args {
            for number in 0..9 {
                *arg = arg.replace(&format!("%{number}"), &self.disk(number));
            }
        }

        let (code, out, err) = Terminal::capture(self.test_dir.root(), input, |t| super::run(&args, t));
        let without_test_dir = |text: String| text.replace(&*self.test_dir.dir().to_string_lossy(), "");
        (code, without_test_dir(out), without_test_dir(err))
    }

    /// Runs a command that must succeed without warnings, and returns its stdout.
    fn run_ok(&self, line: &str) -> String {
        let (code, out, err) = self.run_with_input(line, "");
        assert_eq!((code, err.as_str()), (0, ""), "{line}: {out}");
        out
    }
}

#[test]
fn volume_groups_can_be_managed_without_daemon() {
    let host = TestHost::new(3);
    assert_eq!(
        host.run_ok("pvcreate %0 %1"),
        "  Physical volume \"/disks/0\" successfully created.\n  Physical volume \"/disks/1\" successfully created.\n"
    );

    host.run_ok("vgcreate vg %0 %1");
    let (code, _, err) = host.run_with_input("lvcreate -L 8m -n data vg", "");
    assert_eq!(code, 5);
    assert!(err.contains("no node daemon with volume support is running"), "{err}");
    assert_eq!(host.run_ok("lvs vg"), "", "the failed command changed the group");

    let (code, out, err) = host.run_with_input("lvcreate -an -L 8m -n data vg", "");
    assert_eq!(
        (code, out.as_str(), err.as_str()),
        (0, "  Logical volume \"data\" created.\n", "  WARNING: Logical volume vg/data not zeroed.\n")
    );

    let row = "  data -wi------- 8388608 8388608\n";
    assert_eq!(host.run_ok("lvs --noheadings --units b --nosuffix -o lv_name,lv_attr,lv_size,seg_size"), row);

    host.run_ok("vgextend vg %2");
    assert_eq!(
        host.run_ok("vgs --noheadings --separator : -o vg_name,pv_count,lv_count,vg_seqno"),
        "  vg:3:1:3\n"
    );
    assert!(host.run_with_input("lvchange -ay vg/data", "").2.contains("plinthd"));

    for (list, option) in [("volume_list", "-ay"), ("auto_activation_volume_list", "-aay")] {
        let (_, _, err) =
            host.run_with_input(&format!("vgchange {option} --config activation{{{list}=[]}} vg"), "");
        assert!(
            err.contains(&format!("Not activating data in VG vg: excluded by activation/{list}.")),
            "{err}"
        );
    }

    assert_eq!(host.run_ok("vgrename vg other"), "  Volume group \"vg\" successfully renamed to \"other\"\n");
    assert!(
        host.test_dir.text("/etc/lvm/backup/other").contains("Created *after* executing 'vgrename vg other'")
    );
}

#[test]
fn backing_disk_of_replicated_device_is_not_a_pv() {
    let host = TestHost::new(2);
    host.run_ok("vgcreate vg %0");

    let volume = ReplicatorRequest::NewMinor { resource: "r0".to_owned(), minor: 0, volume: 0 };
    let disk = host.disk(0);
    let options = DiskOptions::default();
    let disk = ReplicatorRequest::Attach { minor: 0, disk, meta_disk: MetaDisk::Internal, options };

    // The daemon has exited, and the next daemon will recreate the replicated device.
    PersistedConfig { requests: vec![volume, disk], ..PersistedConfig::default() }
        .save(host.test_dir.root())
        .unwrap();
    assert_eq!(host.run_ok("pvs -a --noheadings -o pv_name"), "  /disks/1\n");

    let (code, _, err) = host.run_with_input("lvcreate -an -l1 -n bad vg", "");
    assert_eq!((code, err.contains("Volume group \"vg\" not found")), (5, true), "{err}");

    let (code, _, err) = host.run_with_input("pvremove -ff -y %0", "");
    assert_eq!((code, err.is_empty()), (5, false));

    PersistedConfig::default().save(host.test_dir.root()).unwrap();
    assert_eq!(host.run_ok("vgs --noheadings -o vg_name,vg_seqno"), "  vg   1\n");
}

#[test]
fn corrupt_replicator_state_does_not_expose_backing_disks() {
    let host = TestHost::new(1);
    host.run_ok("vgcreate vg %0");

    let root = host.test_dir.root();
    PersistedConfig::default().save(root).unwrap();
    std::fs::write(root.join(PersistedConfig::FILE), "{").unwrap();

    let (code, _, err) = host.run_with_input("lvcreate -an -l1 -n bad vg", "");
    assert_eq!((code, err.contains("which disks back replicated devices")), (5, true), "{err}");

    std::fs::remove_file(root.join(PersistedConfig::FILE)).unwrap();
    assert_eq!(host.run_ok("vgs --noheadings -o vg_name,vg_seqno"), "  vg   1\n");
}

#[test]
fn foreign_groups_are_skipped_and_refused_if_named() {
    let host = TestHost::new(2);
    let id =
        |id: &str| format!("--config global{{system_id_source=\"lvmlocal\"}}local{{system_id=\"{id}\"}}");
    let web1 = id("web1");
    let web2 = id("web2");

    assert_eq!(
        host.run_ok(&format!("vgcreate {web1} vg %0")),
        "  Physical volume \"/disks/0\" successfully created.\n  Volume group \"vg\" successfully created with system ID web1\n"
    );

    for report in ["vgs", "lvs", "pvs", "vgscan", "lvscan", "pvscan"] {
        let (code, _, err) = host.run_with_input(&format!("{report} {web2}"), "");
        assert_eq!((code, err.as_str()), (0, ""), "{report}");
    }

    let (code, out, err) = host.run_with_input(&format!("vgs {web2} vg"), "");
    let expected = "  Cannot access VG vg with system ID web1 with local system ID web2.\n";
    assert_eq!((code, out.as_str(), err.as_str()), (5, "", expected));

    host.run_with_input(&format!("lvcreate {web1} -an -l1 -n data vg"), "");
    assert_eq!(host.run_ok(&format!("pvscan {web2} --cache -aay")), "");
    assert!(
        host.run_with_input(&format!("pvscan {web1} --cache -aay"), "").2.contains("Cannot activate vg/data")
    );

    host.run_ok(&format!("vgexport {web1} vg"));
    host.run_ok(&format!("vgimport {web2} vg"));
    assert_eq!(host.run_ok(&format!("vgs {web2} --noheadings -o systemid")).trim(), "web2");

    // A shared group has no system ID.
    host.test_dir.write_file("/etc/cluster/cluster.conf", "<cluster name=\"c\">");
    host.run_ok(&format!("vgcreate {web1} --shared both %1"));

    let fields = "--noheadings --separator : -o vg_name,vg_systemid,vg_lock_type";
    assert_eq!(host.run_ok(&format!("vgs {web2} {fields} both")), "  both::dlm\n");

    let (code, _, err) =
        host.run_with_input(&format!("vgcreate {web1} --shared --systemid web1 other %1"), "");
    assert_eq!(code, 5, "{err}");
}

#[test]
fn attached_volume_stays_in_use_while_daemon_is_down() {
    let host = TestHost::new(2);
    host.run_ok("vgcreate vg %0 %1");
    host.run_with_input("lvcreate -an -L 8m -n data vg", "");

    let record = r#"{"id":"a","name":"/dev/vg/data","backend":"fuse","read_only":false,"block":512,"path":"/dev/loop7","resends":true}"#;
    host.test_dir.write_file("/run/plinth/attach/a.json", record);
    assert_eq!(host.run_ok("lvs --noheadings -o lv_attr vg"), "  -wi-Xo----\n");

    for line in [
        "lvremove -f vg/data",
        "lvreduce -f -L 4m vg/data",
        "vgremove -f vg",
        "lvrename vg data other",
        "lvchange -an vg/data",
        "vgchange -an vg",
    ] {
        let (code, out, err) = host.run_with_input(line, "");
        assert_eq!(
            (code, err.contains("vg/data is attached as /dev/loop7")),
            (5, true),
            "{line}: {out}{err}"
        );
    }

    let args = "dmsetup info -c --noheadings -S vg_name=vg".split(' ').map(str::to_owned).collect::<Vec<_>>();
    let (_, listed, _) =
        Terminal::capture(host.test_dir.root(), "", |t| crate::host_commands::dmsetup::run(&args, t));
    assert!(listed.starts_with("vg-data:"), "{listed}");

    host.run_ok("lvextend -L 12m vg/data");
    std::fs::remove_file(host.test_dir.path("/run/plinth/attach/a.json")).unwrap();
    host.run_ok("lvremove vg/data");
}

#[test]
fn disk_and_metadata_backup_problems_are_reported() {
    let host = TestHost::new(2);
    host.run_ok("vgcreate vg %0 %1");
    std::fs::File::options().write(true).open(host.disk(0)).unwrap().set_len(48 << 20).unwrap();

    let expected = "has size of 98304 sectors which is smaller than corresponding PV size of 131072 sectors. Was device resized?";
    assert!(host.run_with_input("vgs", "").2.contains(&format!("/disks/0 {expected}")));

    // The archive directory cannot be created, and an editor has added a byte order mark to lvm.conf and ends lines in CR.
    let host = TestHost::new(1);
    let conf = host.test_dir.text("/etc/lvm/lvm.conf");
    host.test_dir.write_file("/etc/lvm/lvm.conf", format!("\u{feff}# Edited\r{}", conf.replace('\n', "\r")));
    host.test_dir.write_file("/etc/lvm/archive", "a file");
    host.run_ok("vgcreate vg %0");
    assert!(host.run_with_input("lvcreate -an -l1 -n data vg", "").2.contains("archive failed"));
    assert_eq!(host.run_with_input("lvcreate -An -an -l1 -n data vg", "").0, 0);
}

#[test]
fn pvmove_copies_extents_of_inactive_volume() {
    let host = TestHost::new(2);
    host.run_ok("vgcreate -s 1m vg %0 %1");
    host.run_with_input("lvcreate -an -L 4m -n data vg %0", "");

    // The first extent is at 1 MiB.
    open(host.disk(0).as_ref()).unwrap().write((1 << 20) + 5000, b"what is there").unwrap();
    assert!(host.run_ok("pvmove %0").ends_with("Moved: 100.00%\n"));
    assert_eq!(host.run_ok("lvs --noheadings -o devices vg"), "  /disks/1(0)\n");

    let mut bytes = [0; 13];
    open(host.disk(1).as_ref()).unwrap().read((1 << 20) + 5000, &mut bytes).unwrap();
    assert_eq!(&bytes, b"what is there");
}

#[test]
fn vgck_warns_of_interrupted_commit_but_succeeds() {
    let host = TestHost::new(1);
    host.run_ok("vgcreate vg %0");

    let scan = scan_selected(vec![open(host.disk(0).as_ref()).unwrap()], scanner::DEVICE_SCAN_TIMEOUT);
    let mut next = scan.groups_named("vg").next().unwrap().group.clone();
    next.seqno += 1;

    let areas = targets(&next, &scan.pvs);
    let mut change = MetadataCommit::new(&text_for(&next, &CreationInfo::default(), &areas), areas).unwrap();
    while change.phase() < CommitPhase::Commit {
        for write in change.next_step().iter() {
            scan.devices[write.device].write(write.offset, &write.bytes).unwrap();
        }
    }

    let (code, out, err) = host.run_with_input("vgck vg", "");
    let expected = "  WARNING: VG vg: /disks/0, metadata area 1: the commit of seqno 2 was interrupted and never took effect.\n";
    assert_eq!((code, out.as_str(), err.as_str()), (0, "", expected));

    host.run_ok("vgchange --addtag new vg");
    host.run_ok("vgck vg");
}

#[test]
fn groups_with_same_name_are_distinguished_by_uuid() {
    let host = TestHost::new(2);
    host.run_with_input("vgcreate same %0 --devices %0", "");
    host.run_with_input("vgcreate same %1 --devices %1", "");

    let (code, _, err) = host.run_with_input("lvcreate -an -l1 -n data same", "");
    assert_eq!(code, 5, "{err}");

    let (_, out, _) = host.run_with_input("vgs --noheadings -o vg_uuid,pv_name", "");
    let uuid = out.lines().find(|row| row.contains("disks/1")).unwrap().split_whitespace().next().unwrap();
    let (code, out, err) = host.run_with_input(&format!("vgrename {uuid} other"), "");
    assert_eq!(code, 0, "{out}{err}");
    assert_eq!(host.run_ok("pvs --noheadings -o pv_name,vg_name"), "  /disks/0 same \n  /disks/1 other\n");
}

#[test]
fn vgcfgrestore_restores_recreated_vg_but_not_one_on_other_pvs() {
    let host = TestHost::new(2);
    let file = host.test_dir.path("text").to_string_lossy().into_owned();
    host.run_ok("vgcreate vg %0");
    host.run_with_input("lvcreate -an -L 4m -n data vg", "");
    host.run_ok(&format!("vgcfgbackup -f {file} vg"));
    host.run_ok("vgremove -f vg");
    host.run_ok("vgcreate vg %0 %1");

    let restore = format!("vgcfgrestore -f {file} vg");
    host.run_ok(&restore);
    assert_eq!(host.run_ok("pvs --noheadings -o pv_name,vg_name -S pv_name=~disks/1").trim(), "/disks/1");
    assert_eq!(host.run_ok("lvs --noheadings -o lv_name"), "  data\n");

    host.run_ok("vgremove -f vg");
    host.run_ok("vgcreate vg %1");

    let (code, _, err) = host.run_with_input(&restore, "");
    assert_eq!(code, 5);
    assert!(
        err.contains("Another volume group named vg exists on other PVs") && err.contains("vgrename"),
        "{err}"
    );
    assert_eq!(host.run_ok("pvs --noheadings -o pv_name,vg_name"), "  /disks/0   \n  /disks/1 vg\n");
}

#[test]
fn vgcfgrestore_counts_all_missing_pvs() {
    let host = TestHost::new(3);
    let file = host.test_dir.path("text").to_string_lossy().into_owned();
    host.run_ok("vgcreate vg %0 %1 %2");
    host.run_ok(&format!("vgcfgbackup -f {file} vg"));
    host.run_ok("vgremove -f vg");
    host.run_ok("pvremove %1 %2");

    let (code, _, err) = host.run_with_input(&format!("vgcfgrestore -f {file} vg"), "");
    assert_eq!((code, err.matches("Couldn't find device with uuid").count()), (5, 2), "{err}");
    assert!(err.contains("with 2 PVs marked as missing."), "{err}");
}

#[test]
fn lvmconfig_help_describes_its_own_type_option() {
    let help = TestHost::new(1).run_ok("lvmconfig --help");
    assert!(help.contains("Same as --typeconfig") && !help.contains("Segment type"), "{help}");
}

#[test]
fn new_metadata_volumes_are_zeroed() {
    let host = TestHost::new(2);
    host.run_ok("vgcreate vg %0 %1");
    host.run_with_input("lvcreate -an -L 4m -n data vg", "");

    for line in [
        "lvcreate -an -L 4m -s -n snap vg/data",
        "lvcreate -an -L 8m -T vg/pool",
        "lvcreate -an -L 8m --type raid1 -n two vg",
    ] {
        for number in 0..2 {
            let disk = std::fs::File::options().write(true).open(host.disk(number)).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&disk, &vec![7; 60 << 20], 1 << 20).unwrap();
        }

        let (code, _, err) = host.run_with_input(line, "");
        assert_eq!(code, 0, "{line}: {err}");

        let disks = [0, 1].map(|number| std::fs::read(host.disk(number)).unwrap());
        let zeroes = |disk: &Vec<u8>| {
            disk.chunks(4096)
                .skip(256)
                .take(60 << 8)
                .filter(|page| page.iter().all(|byte| *byte == 0))
                .count()
        };

        let copies = if line.contains("raid1") { 2 } else { 1 };
        assert_eq!(disks.iter().map(zeroes).sum::<usize>(), copies * 16, "{line}");
    }
}

#[test]
fn pvcreate_prompts_before_wiping_file_system() {
    let host = TestHost::new(1);
    open(host.disk(0).as_ref()).unwrap().write(1080, b"\x53\xef").unwrap();

    let (code, _, err) = host.run_with_input("pvcreate %0", "n\n");
    assert_eq!(code, 5);
    assert!(
        err.starts_with("WARNING: ext4 signature detected on /disks/0 at offset 1080. Wipe it? [y/n]: "),
        "{err}"
    );

    let (code, out, _) = host.run_with_input("pvcreate %0", "y\n");
    assert_eq!((code, out.lines().next()), (0, Some("  Wiping ext4 signature on /disks/0.")));
}

#[test]
fn snapshot_resize_is_capped_at_maximum_cow_size() {
    let host = TestHost::new(1);
    host.run_ok("vgcreate -s 1m vg %0");
    host.run_with_input("lvcreate -an -l 2 -n data vg", "");
    host.run_ok("lvcreate -an -s -l 3 -n snap vg/data");

    let text = "  Reached maximum COW size 3.00 MiB (3 extents).\n  Size of logical volume vg/snap unchanged from 3.00 MiB (3 extents).\n  \
                Logical volume vg/snap successfully resized.\n";
    assert_eq!(host.run_ok("lvresize -l 23%VG vg/snap"), text);
    assert_eq!(host.run_ok("lvextend -l +1 vg/snap"), text);
    assert_eq!(host.run_with_input("lvextend -l 3 vg/snap", "").0, 5);
    assert!(host.run_with_input("lvchange --alloc cling vg/data", "").2.contains("lv_is_thick_origin"));
}

#[test]
fn replacement_disk_is_not_mistaken_for_missing_pv() {
    let host = TestHost::new(2);
    host.run_ok("vgcreate vg %0 %1");
    host.run_with_input("lvcreate -an -l 2 --type raid1 -n two vg", "");
    open(host.disk(1).as_ref()).unwrap().write(0, &[0; 8192]).unwrap();

    let pvs = || host.run_with_input("pvs --noheadings --separator : -o pv_name,pv_attr", "");
    let (_, out, err) = pvs();
    assert_eq!(out, "  /disks/0:a--\n  [unknown]:a-m\n");
    assert!(err.contains("(last written to /disks/1)"), "{err}");
    assert!(host.run_with_input("pvs %1", "").2.contains("Failed to find physical volume"));

    // The commands that a node needs to take over the group still work.
    let local_config = "--config global{system_id_source=\"lvmlocal\"}local{system_id=\"web2\"}";
    assert!(
        host.run_with_input(&format!("vgchange {local_config} --systemid web2 vg"), "")
            .2
            .contains("PVs are missing")
    );

    for line in ["vgchange --addtag web2 vg", "lvchange --addtag web2 vg/two", "vgextend vg %1"] {
        let (code, _, err) = host.run_with_input(line, "");
        assert_eq!((code, err.contains("(last written to /disks/1)")), (0, true), "{line}: {err}");
    }

    assert_eq!(host.run_with_input("vgchange -l 5 vg", "").0, 5);
    assert_eq!(pvs().1, "  /disks/0:a--\n  /disks/1:a--\n  [unknown]:a-m\n");

    for line in [
        "vgchange --majoritypvs --systemid web2 vg",
        "lvconvert -y --repair vg/two %1",
        "vgreduce --removemissing vg",
    ] {
        let (code, _, err) = host.run_with_input(&format!("{line} {local_config}"), "");
        assert_eq!(code, 0, "{line}: {err}");
    }

    assert_eq!(
        host.run_ok(&format!("vgs {local_config} --noheadings -o pv_count,systemid")),
        "    2 web2     \n"
    );
}

#[test]
fn host_tags_select_volumes_to_activate() {
    let host = TestHost::new(1);
    host.run_ok("vgcreate --addtag web1 vg %0");
    host.run_with_input("lvcreate -an -l1 -n data vg", "");

    let is_excluded = |settings: &str| {
        let (_, _, err) =
            host.run_with_input(&format!("lvchange --test -ay --config '{settings}' vg/data"), "");
        err.contains("data in VG vg: excluded by activation/volume_list")
    };

    let any = "activation { volume_list = [ \"root\", \"@*\" ] }";
    assert!(is_excluded(any) && is_excluded(&format!("{any} tags {{ web2 {{ }} }}")));
    assert!(!is_excluded(&format!("{any} tags {{ web1 {{ }} }}")));
    assert!(is_excluded("tags { hosttags = 1 }") && !is_excluded("tags { web1 { } }"));
    assert!(is_excluded("tags { other { } web1 { host_list = [ \"elsewhere\" ] } }"));
}

#[test]
fn lvmconf_preserves_non_utf8_comments() {
    let host = TestHost::new(0);
    let path = host.test_dir.write_file("/etc/lvm/lvm.conf", b"# M\xfcller\n");
    host.run_ok("lvmconf --enable-cluster");
    assert!(std::fs::read(path).unwrap().starts_with(b"# M\xfcller\nglobal {"));
    assert_eq!(host.run_ok("lvmconfig global/locking_type"), "locking_type=3\n");
}

#[test]
fn lvmconf_keeps_another_users_ownership_needs_root() {
    use std::os::unix::fs::MetadataExt;

    let host = TestHost::new(0);
    let path = host.test_dir.path("/etc/lvm/lvm.conf");
    std::os::unix::fs::chown(&path, Some(12), Some(34)).unwrap();
    host.run_ok("lvmconf --enable-cluster");
    assert_eq!(host.run_ok("lvmconfig global/locking_type"), "locking_type=3\n");
    assert_eq!(path.metadata().map(|file| (file.uid(), file.gid())).unwrap(), (12, 34));
}

#[test]
fn lvmconf_keeps_ownership_and_skips_needless_writes() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    let host = TestHost::new(0);
    let path = host.test_dir.path("/etc/lvm/lvm.conf");

    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o660)).unwrap();
    let owner = || path.metadata().map(|file| (file.uid(), file.gid(), file.mode())).unwrap();
    let before = owner();
    host.run_ok("lvmconf --enable-cluster --lockinglibdir /usr/lib --lockinglib liblvm2clusterlock.so");
    assert_eq!((owner(), &*host.run_ok("lvmconfig global/locking_type")), (before, "locking_type=3\n"));
    let local = host.test_dir.write_file("/etc/lvm/lvmlocal.conf", "global { locking_type = 3 }\n");
    let (code, _, err) = host.run_with_input("lvmconf --disable-cluster", "");
    assert_eq!(
        (code, err.contains("/etc/lvm/lvmlocal.conf overrides it with locking_type = 3")),
        (5, true),
        "{err}"
    );
    assert!(host.test_dir.text("/etc/lvm/lvm.conf").contains("locking_type = 3"));
    host.run_ok(&format!("lvmconf --disable-cluster --file {}", local.display()));
    assert_eq!(host.run_ok("lvmconfig global/locking_type"), "locking_type=1\n");
    let none = host.test_dir.path("none.conf");
    let (code, _, err) =
        host.run_with_input(&format!("lvmconf --enable-cluster --file {}", none.display()), "");
    assert_eq!((code, err.contains("No such file"), none.exists()), (5, true, false), "{err}");
}

#[test]
fn pvresize_handles_pv_with_two_metadata_areas() {
    let host = TestHost::new(1);
    host.run_ok("pvcreate --metadatacopies 2 %0");
    host.run_ok("vgcreate -s 1m vg %0");

    for (mib, expected) in [(80, "  78;2\n"), (40, "  39;1\n")] {
        std::fs::File::options().write(true).open(host.disk(0)).unwrap().set_len(mib << 20).unwrap();
        let (code, _, err) = host.run_with_input("pvresize %0", "");
        assert_eq!(code, 0, "{err}");
        assert_eq!(host.run_ok("pvs --noheadings --separator ; -o pv_pe_count,pv_mda_count"), expected);
    }
}

#[test]
fn locking_type_is_set_and_honored() {
    let host = TestHost::new(1);
    host.run_ok("vgcreate vg %0");
    host.run_ok("lvmconf --enable-cluster");
    assert_eq!(host.run_ok("lvmconfig global/locking_type"), "locking_type=3\n");

    let change = |settings: &str| {
        host.run_with_input(&format!("vgchange --addtag a --config global{{{settings}}} vg"), "")
    };
    let (code, _, err) = change("");

    assert_eq!((code, err.contains("Falling back to local file-based locking")), (0, true), "{err}");
    for (settings, expected) in
        [("fallback_to_local_locking=0", "not in a cluster"), ("locking_type=4", "read-only")]
    {
        let (code, _, err) = change(settings);
        assert_eq!((code, err.contains(expected)), (5, true), "{err}");
    }

    host.run_ok("lvmconf --disable-cluster");
    host.run_ok("vgchange --deltag a vg");
    assert_eq!(host.run_with_input("lvmconf", "").0, 3);
}

#[test]
fn lvmconfig_validate_lists_only_ineffective_settings() {
    let host = TestHost::new(1);
    let set = "--config 'activation/thin_pool_autoextend_threshold=70 allocation/thin_pool_chunk_size=256 log/verbose=1'";
    assert!(
        host.run_ok(&format!("lvmconfig --validate {set}"))
            .starts_with("  Settings that have no effect in Plinth: log/verbose\n")
    );

    host.run_ok("vgcreate vg %0");
    host.run_ok(&format!("lvcreate -an -T -l 2 {set} vg/pool"));
    assert_eq!(host.run_ok("lvs --noheadings -o chunk_size vg/pool"), "  256.00k\n");
}

#[test]
fn percentage_size_covers_all_raid_images() {
    let host = TestHost::new(2);
    host.run_ok("vgcreate -s 1m vg %0 %1");
    host.run_with_input("lvcreate -an -l 6 --type raid1 -n two vg", "");
    assert!(
        host.run_with_input("lvextend -l 7%VG vg/two", "")
            .2
            .contains("(4 extents) not larger than existing size (6 extents)")
    );
    assert!(host.run_ok("lvresize -f -l 7%VG vg/two").contains("to 4.00 MiB (4 extents)"));
}

/// A minimal mock of the node daemon. It tracks active volumes by name, and stores each volume's data in a file.
struct MockDaemon {
    root: base::Root,
    active: Mutex<Vec<ActiveVolume>>,
    requests: Mutex<Vec<String>>,
}

impl MockDaemon {
    fn path(&self, device: &str) -> std::path::PathBuf {
        // A name that is not an existing file refers to a volume.
        if std::path::Path::new(device).exists() {
            device.into()
        } else {
            self.root.join("volumes").join(device.replace('/', "_"))
        }
    }

    fn handle_request(&self, op: &str, body: Value) -> Result<Value, String> {
        fn read<T: DeserializeOwned>(body: Value) -> Result<T, String> {
            serde_json::from_value(body).map_err(|e| e.to_string())
        }

        let mut active = base::lock(&self.active);
        Ok(match op {
            api::ListVolumes::NAME => json!(*active),
            api::ListDevices::NAME => json!([]),
            api::ReadDevice::NAME => {
                let piece: DeviceRange = read(body)?;
                let mut bytes = vec![0; piece.bytes as usize];
                open(&self.path(&piece.device))
                    .and_then(|d| d.read(piece.offset, &mut bytes))
                    .map_err(|e| e.to_string())?;

                json!(DeviceRange { data: bytes.iter().map(|byte| format!("{byte:02x}")).collect(), ..piece })
            }
            api::WriteDevice::NAME => {
                let piece: DeviceRange = read(body)?;
                let digits = |at: usize| u8::from_str_radix(&piece.data[2 * at..2 * at + 2], 16).unwrap();
                let bytes: Vec<u8> = (0..piece.bytes as usize).map(digits).collect();
                open(&self.path(&piece.device))
                    .and_then(|d| d.write(piece.offset, &bytes))
                    .map_err(|e| e.to_string())?;
                Value::Null
            }
            api::Commit::NAME | api::CommitZeroing::NAME => {
                let request = if op == api::Commit::NAME {
                    read(body)?
                } else {
                    read::<api::ZeroingCommit>(body)?.commit
                };

                let devices = request.devices.values().map(|name| open(&self.path(name)).unwrap()).collect();
                let change = MetadataChange {
                    uuid: request.group.parse().unwrap(),
                    from: request.from,
                    text: &request.text,
                };

                json!(
                    commit(&scan_selected(devices, scanner::DEVICE_SCAN_TIMEOUT), &change)
                        .map_err(|e| e.to_string())?
                )
            }
            api::Activate::NAME => {
                let request: ActivateRequest = read(body)?;
                let devices = request.devices.values().map(|name| open(&self.path(name)).unwrap()).collect();
                let scan = scan_selected(devices, scanner::DEVICE_SCAN_TIMEOUT);
                let group = &scan.groups_named(&request.group).next().ok_or("no such group")?.group;

                for name in request.volumes {
                    let lv = group.lv(&name).ok_or("no such volume")?;
                    active.push(ActiveVolume {
                        group: group.name.clone(),
                        group_uuid: group.uuid.to_string(),
                        uuid: lv.uuid.to_string(),
                        name,
                        ..ActiveVolume::default()
                    });
                }

                Value::Null
            }
            api::Deactivate::NAME => {
                let request: DeactivateRequest = read(body)?;
                let is_selected = |volume: &ActiveVolume| {
                    volume.group == request.group
                        && (request.volumes.is_empty() || request.volumes.contains(&volume.name))
                };

                let (deactivated, remaining): (Vec<_>, Vec<_>) =
                    std::mem::take(&mut *active).into_iter().partition(is_selected);
                *active = remaining;

                json!(deactivated.into_iter().map(|volume| volume.name).collect::<Vec<_>>())
            }
            _ => return Err(format!("unknown operation {op}")),
        })
    }
}

impl ControlHandler for MockDaemon {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        _: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        base::lock(&self.requests).push(op.to_owned());
        self.handle_request(op, body).map_err(|message| Failure::new(api::REFUSED, message))
    }
}

#[test]
fn new_volumes_are_activated_and_wiped_by_the_daemon() {
    let host = TestHost::new(2);
    let root = host.test_dir.root().clone();
    let daemon =
        Arc::new(MockDaemon { root: root.clone(), active: Mutex::default(), requests: Mutex::default() });
    let _server = ControlServer::bind(&root.join(control::SOCKET), daemon.clone()).unwrap();

    host.run_ok("vgcreate vg %0 %1");
    let mut old = vec![7; 8 << 20];
    old[1080..1082].copy_from_slice(b"\x53\xef");
    host.test_dir.write_file("volumes/_dev_vg_data", old);

    let out = host.run_ok("lvcreate -y -L 8m -n data vg");
    assert_eq!(out, "  Wiping ext4 signature on /dev/vg/data.\n  Logical volume \"data\" created.\n");

    let contents = std::fs::read(host.test_dir.path("volumes/_dev_vg_data")).unwrap();
    assert!(contents[..4096].iter().all(|byte| *byte == 0) && contents[4096] == 7);
    assert_eq!(host.run_ok("lvs --noheadings -o lv_attr,lv_active"), "  -wi-a----- active\n");

    let requests = daemon.requests.lock().unwrap().clone();
    let changes: Vec<&String> =
        requests.iter().filter(|op| *op == api::Commit::NAME || *op == api::Activate::NAME).collect();
    assert_eq!(changes, [api::Commit::NAME, api::Commit::NAME, api::Activate::NAME]);

    // Declining to wipe a signature aborts the command, and leaves no volume behind.
    let mut old = vec![0; 8 << 20];
    old[..4].copy_from_slice(b"XFSB");
    host.test_dir.write_file("volumes/_dev_vg_more", old);

    let (code, _, err) = host.run_with_input("lvcreate -L 8m -n more vg", "n\n");
    assert!(code == 5 && err.contains("Aborted wiping of xfs."), "{err}");
    assert_eq!(host.run_ok("lvs --noheadings -o lv_name vg"), "  data\n");

    let (code, _, err) = host.run_with_input("lvremove vg/data", "n\n");
    assert_eq!((code, err.contains("remove active logical volume vg/data? [y/n]: ")), (5, true), "{err}");
    assert_eq!(host.run_ok("vgchange -an vg"), "  0 logical volume(s) in volume group \"vg\" now active\n");
    assert_eq!(host.run_ok("lvremove vg/data"), "  Logical volume \"data\" successfully removed.\n");

    // Active volumes whose metadata is no longer on any disk.
    let lost = |name: &str| ActiveVolume {
        group: "lost".into(),
        uuid: name.into(),
        name: name.into(),
        ..ActiveVolume::default()
    };

    *daemon.active.lock().unwrap() = ["one", "two", "three"].map(lost).into();
    assert_eq!(host.run_ok("lvchange -an lost/one"), "");
    assert_eq!(
        host.run_ok("vgchange -an lost"),
        "  0 logical volume(s) in volume group \"lost\" now active\n"
    );

    let (code, _, err) = host.run_with_input("vgchange -an lost", "");
    assert_eq!((code, err.contains("Volume group \"lost\" not found")), (5, true), "{err}");
}
