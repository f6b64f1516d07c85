//! Tests that commands either do what was requested, or fail without changing anything.

use runtime::control;

use super::*;

impl TestHost {
    /// Creates a host with the group `vg` on all of its disks, and runs `lines` on it.
    pub(super) fn with_vg(disks: usize, lines: &[&str]) -> TestHost {
        let host = TestHost::new(disks);
        let pvs: Vec<String> = (0..disks).map(|number| format!("%{number}")).collect();
        host.succeeds(&format!("vgcreate -s 1m vg {}", pvs.join(" ")));

        for line in lines.iter() {
            _ = host.succeeds(line);
        }
        host
    }

    pub(super) fn succeeds(&self, line: &str) -> String {
        let (code, out, err) = self.run_with_input(line, "");
        assert_eq!(code, 0, "{line}: {out}{err}");
        out
    }

    /// Runs a report, and returns its values, separated by spaces.
    pub(super) fn report(&self, line: &str) -> String {
        let out = self.succeeds(&format!("{line} --noheadings --nosuffix --units m"));
        out.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Asserts that the command fails with `message`, and changes no group.
    pub(super) fn assert_refused(&self, line: &str, message: &str) {
        let before = self.report("vgs -o vg_name,vg_seqno");
        let (code, out, err) = self.run_with_input(line, "");
        assert!(code != 0 && err.contains(message), "{line}: {code}: {out}{err}");
        assert_eq!(self.report("vgs -o vg_name,vg_seqno"), before, "{line}");
    }

    /// What a daemon would report for an active volume.
    pub(super) fn active(&self, group: &str, name: &str) -> ActiveVolume {
        let uuid = self.report(&format!("lvs -o lv_uuid {group}/{name}"));
        let group_uuid = self.report(&format!("vgs -o vg_uuid {group}"));
        ActiveVolume {
            group: group.to_owned(),
            group_uuid,
            name: name.to_owned(),
            uuid,
            ..ActiveVolume::default()
        }
    }

    pub(super) fn daemon(&self, active: Vec<ActiveVolume>) -> ControlServer {
        let root = self.test_dir.root().clone();
        let daemon =
            MockDaemon { root: root.clone(), active: Mutex::new(active), requests: Mutex::default() };
        ControlServer::bind(&root.join(control::SOCKET), Arc::new(daemon)).unwrap()
    }

    /// Edits the metadata of `vg`, for example to add a segment type that only lvm2 can create.
    fn edit(&self, change: impl Fn(String) -> String) {
        let file = self.test_dir.path("text").to_string_lossy().into_owned();
        self.succeeds(&format!("vgcfgbackup -f {file} vg"));
        std::fs::write(&file, change(std::fs::read_to_string(&file).unwrap())).unwrap();
        self.succeeds(&format!("vgcfgrestore --force -f {file} vg"));
    }
}

#[test]
fn options_that_would_be_ignored_are_rejected() {
    let host = TestHost::with_vg(3, &["lvcreate -an -l2 -n data vg"]);
    for (line, message) in [
        ("lvcreate -an -l2 --type raid1 -i2 vg", "does not accept option: --stripes 2"),
        ("lvcreate -an -l2 -m2 -i2 vg", "a raid10 has two copies"),
        ("lvcreate -an -l2 --type raid5 -i2 vg", "Cannot create volumes of type raid5"),
        ("lvconvert -y -T -m1 --thinpool vg/pool vg/data", "--mirrors"),
        ("lvcreate -an -l2 -T -m1 vg/pool", "does not accept option: --mirrors 1"),
        ("lvcreate -an -l2 -m1 --raidintegrity y vg", "--raidintegrity y is not supported"),
        ("lvcreate -an -l2 --vdo -V8m vg/pool", "--vdo is not supported"),
        ("lvcreate -an -l2 -s -V8m vg/data", "either an origin or a virtual size"),
        ("lvcreate -an -l2 --type linear -i2 vg", "one stripe"),
        ("lvcreate -an -l2 -Zy vg", "Cannot zero"),
        ("lvcreate -an -l2 -l3 vg", "may not be repeated"),
        ("lvcreate -an -l2 --minor 4 vg", "requires --persistent"),
        ("lvcreate -an -l2 -m1 --config activation/raid_fault_policy=\"allocate\" vg", "raid_fault_policy"),
        ("lvchange --metadataprofile grows vg/data", "Failed to apply metadata profile grows"),
        ("lvchange --addtag a --errorwhenfull y vg/data", "not a thin pool"),
        ("lvconvert -y -m1 --type mirror --mirrorlog mirrored vg/data", "not supported"),
        ("lvconvert -y -m1 --splitmirrors 1 vg/data", "does not accept option: --mirrors"),
        ("lvextend -l+1 -m1 vg/data", "Cannot vary number of mirrors"),
        ("lvextend -l+1 --type raid1 vg/data", "has a different type"),
        ("lvreduce -l-1 --fs shrink vg/data", "Invalid argument for --fs"),
        ("lvrename -S lv_name=other vg data new", "--select"),
        ("vgchange --addtag a -an vg", "--activate"),
        ("vgreduce -a vg %2", "does not accept argument"),
        ("vgreduce --mirrorsonly vg %2", "--mirrorsonly"),
        ("pvmove %0:x-1", "parsing error"),
    ] {
        host.assert_refused(line, message);
    }
}

#[test]
fn lvcreate_honors_layout_options_and_their_defaults() {
    let host = TestHost::with_vg(
        2,
        &[
            "lvcreate -an -l2 -m0 -n plain vg",
            "lvcreate -an -l4 -i2 -V1m -n thin --errorwhenfull y --poolmetadataspare n -T vg/pool",
            "lvcreate -an -l2 -i2 -n wide --config metadata/stripesize=16 vg",
        ],
    );

    assert_eq!(host.report("lvs -o segtype,stripes vg/plain vg/pool_tdata"), "linear 1 striped 2");
    assert_eq!(host.report("lvs -o lv_when_full vg/pool"), "error");
    assert_eq!(host.report("lvs -o lv_name -S stripe_size=16k"), "wide");
    assert!(!host.report("lvs -a -o lv_name").contains("pmspare"));

    let _server = host.daemon(Vec::new());
    let (code, _, err) = host.run_with_input("lvcreate -pr -l1 -n base vg", "");
    assert_eq!((code, err.contains("not zeroed")), (0, true), "{err}");
}

#[test]
fn lvreduce_refuses_to_truncate_file_system() {
    let host = TestHost::with_vg(2, &["lvcreate -an -l16 -i2 -I4 -n data vg"]);

    // An ext4 superblock for 12,288 blocks of 1 KiB. The first stripe begins at 1 MiB.
    let disk = open(host.disk(0).as_ref()).unwrap();
    disk.write((1 << 20) + 1028, &12_288_u32.to_le_bytes()).unwrap();
    disk.write((1 << 20) + 1080, b"\x53\xef").unwrap();

    for line in
        ["lvreduce -f -l8 vg/data", "lvresize -y -l8 vg/data", "lvreduce -y --fs checksize -l8 vg/data"]
    {
        host.assert_refused(line, "File system reduce is required");
    }

    host.assert_refused("lvreduce -y --fs resize -l8 vg/data", "must be activated");
    host.succeeds("lvreduce -l12 vg/data");
    host.succeeds("lvreduce --fs ignore -l8 vg/data");
}

#[test]
fn lvreduce_detects_xfs_growth_recorded_only_in_log() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l16 -n data vg"]);

    // Superblocks of two allocation groups of 1,024 blocks of 4 KiB. The volume begins at 1 MiB.
    let disk = open(host.disk(0).as_ref()).unwrap();
    for (offset, blocks) in [(1 << 20, 2048_u64), (5 << 20, 4096)] {
        disk.write(offset, &[b"XFSB", &4096_u32.to_be_bytes()[..], &blocks.to_be_bytes()].concat()).unwrap();
        disk.write(offset + 84, &1024_u32.to_be_bytes()).unwrap();
    }

    host.assert_refused("lvreduce -f -l12 vg/data", "File system size (16.00 MiB)");
}

#[test]
fn pool_data_and_metadata_grow_together_and_never_shrink() {
    let host = TestHost::with_vg(1, &["lvcreate -an -T -L8m --poolmetadatasize 4m -V4m -n thin vg/pool"]);
    host.assert_refused("lvresize --poolmetadatasize 2m vg/pool", "cannot be reduced");
    host.assert_refused("lvreduce -L2m vg/pool_tmeta", "cannot be reduced");
    host.assert_refused("lvreduce -f -L2m vg/thin", "must be active");
    host.succeeds("lvextend -L+8m --poolmetadatasize +2m vg/pool");
    assert_eq!(host.report("lvs -o lv_size,lv_metadata_size vg/pool"), "16.00 6.00");
}

#[test]
fn lvconvert_drops_the_named_images_and_never_the_last_current_one() {
    let host =
        TestHost::with_vg(3, &["lvcreate -an -l1 -m2 -n three vg", "lvcreate -an -l1 -m1 -n two vg %0 %1"]);
    let synced = |name: &str| ActiveVolume { sync: Some(10_000), ..host.active("vg", name) };

    let healthy = ActiveVolume { current_images: Some(vec![0, 1, 2]), ..synced("three") };
    let degraded = ActiveVolume {
        current_images: Some(vec![1]),
        problem: Some("image 0 failed".into()),
        ..synced("two")
    };

    let _server = host.daemon(vec![healthy, degraded]);
    host.assert_refused("lvconvert -y -m0 vg/two %2", "has no image on");
    host.assert_refused("lvconvert -y -m0 vg/three %0", "enough images");
    host.assert_refused("lvconvert -y -m0 vg/two %1", "last in-sync image");
    host.succeeds("lvconvert -y --type raid1 vg/three");
    host.succeeds("lvconvert -y -m0 vg/three %0 %1");
    host.succeeds("lvconvert -y -m0 vg/two");
    assert_eq!(host.report("lvs -o devices vg/three vg/two"), "/disks/2(1) /disks/1(3)");
}

#[test]
fn repair_keeps_rebuilt_image_not_yet_marked_in_metadata() {
    let host = TestHost::with_vg(3, &["lvcreate -an -l1 -n data vg %0", "lvconvert -y -m1 vg/data %1"]);
    std::fs::remove_file(host.disk(0)).unwrap();

    let _server =
        host.daemon(vec![ActiveVolume { current_images: Some(vec![1]), ..host.active("vg", "data") }]);
    host.succeeds("lvconvert -y --repair vg/data");
}

#[test]
fn removing_a_missing_pv_keeps_everything_that_is_mirrored() {
    let host = TestHost::with_vg(
        2,
        &[
            "lvcreate -an -T -l4 -V4m -n thin vg/pool %1",
            "lvconvert -y -m1 vg/pool_tdata",
            "lvconvert -y -m1 vg/pool_tmeta",
            "lvcreate -an -l1 -m1 -n home vg",
            "lvcreate -an -l1 -s -n snap vg/home %1",
            "lvcreate -an -l1 -n lost vg %0",
        ],
    );

    std::fs::remove_file(host.disk(0)).unwrap();
    host.assert_refused("vgreduce --removemissing --mirrorsonly --force vg", "Non-mirror-image LV lost");
    assert!(host.succeeds("vgreduce --removemissing --force vg").contains("\"lost\" successfully removed"));
    assert_eq!(host.report("lvs -o lv_name"), "home pool snap thin");
}

#[test]
fn removing_group_with_missing_pv_requires_force() {
    let host = TestHost::with_vg(2, &["lvcreate -an -l100 -n data vg"]);
    std::fs::remove_file(host.disk(1)).unwrap();
    host.assert_refused("vgremove -y vg", "PVs are missing");
    host.succeeds("vgremove -ff vg");
    assert_eq!(host.report("vgs"), "");
}

#[test]
fn components_of_unsupported_segment_types_are_left_alone() {
    let host = TestHost::with_vg(
        3,
        &[
            "lvcreate -an -l2 -n slow vg %0",
            "lvcreate -an -l2 -n fast vg %1",
            "lvcreate -an -l2 --type zero -n cached vg",
            "lvcreate -an -l2 -n other vg %2",
        ],
    );

    host.edit(|text| {
        text.replace("type = \"zero\"", "type = \"writecache\"\norigin = \"slow\"\nwritecache = \"fast\"")
    });
    host.assert_refused("lvremove vg/fast", "unknown segments");

    let server = host.daemon(Vec::new());
    for line in ["lvextend -l+1 vg/slow", "lvreduce -l-1 vg/cached", "lvconvert -y -m1 vg/fast", "pvmove %0"]
    {
        host.assert_refused(line, "segment type writecache is not supported");
    }

    drop(server);
    host.succeeds("lvextend -l+1 vg/other");
    std::fs::remove_file(host.disk(1)).unwrap();
    host.assert_refused("vgreduce --removemissing --force vg", "segment type writecache is not supported");
}

#[test]
fn selections_match_related_objects_and_reject_invalid_values() {
    let host = TestHost::new(2);
    for line in [
        "vgcreate keep %0",
        "vgcreate shop %1",
        "lvcreate -an -l1 -n db keep",
        "lvcreate -an -l1 -n www shop",
    ] {
        host.succeeds(line);
    }

    for (selection, message) in [
        ("lv_size!=big", "Failed to parse"),
        ("!(lv_name>db)", "Only ="),
        ("lv_skip_activation!=maybe", "Failed to parse"),
        ("cache_mode!=writeback", "not supported"),
        ("pv_name!=x", "Can't report LV and PV fields"),
        (" ", "empty"),
    ] {
        host.assert_refused(&format!("lvremove -f -S '{selection}'"), message);
    }

    assert!(!host.succeeds("lvdisplay -S lv_name=db").contains("www"));
    host.succeeds("pvchange --addtag a -S lv_name=db");
    assert_eq!(host.report("pvs -o vg_name -S pv_tags=a"), "keep");

    host.succeeds("vgremove -f -S lv_name!=db");
    assert_eq!(host.report("vgs -o vg_name"), "keep");
}

#[test]
fn extents_move_within_one_pv_only_with_alloc_anywhere() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l2 -n end vg %0:48-49"]);
    host.assert_refused("pvmove %0:48-49 %0:0-15", "");
    host.assert_refused("pvmove --alloc anywhere %0", "");
    host.succeeds("pvmove --alloc anywhere %0:48-49 %0:0-15");
    assert_eq!(host.report("lvs -o devices"), "/disks/0(0)");
}

#[test]
fn reports_name_a_disk_with_corrupt_metadata() {
    let host = TestHost::with_vg(2, &[]);
    let bytes = std::fs::read(host.disk(1)).unwrap();
    let offset = bytes[..1 << 20].windows(11).rposition(|window| window == b"extent_size").unwrap();
    open(host.disk(1).as_ref()).unwrap().write(offset as u64, b"junk").unwrap();
    assert!(host.run_with_input("vgs", "").2.contains("/disks/1 is corrupt"));

    host.succeeds("vgck --updatemetadata vg");
    host.run_ok("vgs");
}

#[test]
fn malformed_selections_remove_nothing() {
    let host = TestHost::with_vg(1, &["lvcreate -an -Zn -L4m -n db --addtag a vg"]);
    host.assert_refused("lvremove -f -S lv_name!={db,www}", "A list cannot be used");
    host.assert_refused("lvremove -f -S lv_name=~", "Regular expression expected");
    host.assert_refused("lvremove -f -S lv_tags={a,b||c}", "Only one type of logical operator");

    for selection in ["lv_size!=-1", "lv_size!=auto", "lv_size!=\"\""] {
        host.assert_refused(&format!("lvremove -f -S {selection}"), "Failed to parse");
    }

    host.assert_refused("lvremove -f -S vg_permissions!=writable", "Unknown value");
    for selection in [
        "lv_tags={}",
        "data_percent!=0",
        "lv_minor<5",
        "lv_read_ahead<1m",
        "vg_permissions!=rw",
        "lv_active!=0",
    ] {
        assert_eq!(host.report(&format!("lvs -o lv_name -S {selection}")), "", "{selection}");
    }
}

#[test]
fn selection_is_rechecked_under_lock() {
    for line in [
        "lvremove -f @old",
        "lvremove -f -S lv_tags=old",
        "vgremove -f -S lv_tags=old",
        "pvchange -xn @old",
        "pvchange -xn -S pv_tags=old",
    ] {
        let host = TestHost::with_vg(
            1,
            &["lvcreate -an -Zn -L4m -n db --addtag old vg", "pvchange --addtag old %0"],
        );

        let tagged = host.test_dir.path("tagged");
        std::fs::copy(host.disk(0), &tagged).unwrap();
        host.succeeds("lvchange --deltag old vg/db");
        host.succeeds("pvchange --deltag old %0");

        // The first scan still sees the tag.
        let first = Mutex::new(Some(tagged));
        let open_stale_once =
            move |path: &std::path::Path| open(first.lock().unwrap().take().as_deref().unwrap_or(path));
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let (code, _, err) =
            Terminal::capture(host.test_dir.root(), "", |t| crate::run_on(&open_stale_once, &args, t));

        assert!(code == 5 && err.contains("no longer matches the selection"), "{line}: {err}");
        assert_eq!(host.report("lvs -o lv_name"), "db");
        assert_eq!(host.report("pvs -o pv_allocatable"), "allocatable");
    }
}

#[test]
fn pvmove_rejects_a_volume_of_another_group() {
    let host = TestHost::with_vg(2, &["lvcreate -an -Zn -L4m -n db vg %0"]);
    host.assert_refused("pvmove -n other/db %0", "must be in the same VG");
    host.succeeds("pvmove -n /dev/vg/db %0");
}

#[test]
fn test_mode_writes_no_backup_and_disabled_events_activate_nothing() {
    let host = TestHost::with_vg(1, &["lvcreate -an -Zn -L4m -n db vg"]);
    let file = host.test_dir.path("backup");
    host.succeeds(&format!("vgcfgbackup --test -f {} vg", file.display()));
    assert!(!file.exists());

    for line in ["pvscan --cache -aay", "vgchange -aay --autoactivation event"] {
        host.assert_refused(line, "Cannot activate");
        host.succeeds(&format!("{line} --config global/event_activation=0"));
    }
}

#[test]
fn removing_inactive_origin_with_snapshots_requires_confirmation() {
    let host = TestHost::with_vg(1, &["lvcreate -an -Zn -L4m -n db vg", "lvcreate -an -l1 -s -n snap vg/db"]);
    host.assert_refused("lvremove vg/db", "with 1 snapshot(s)");
    host.succeeds("lvremove -y vg/db");
}

#[test]
fn relative_reduction_is_rounded_down() {
    let host = TestHost::with_vg(1, &["lvcreate -an -Zn -L8m -n db vg", "lvreduce -f -L-1500k vg/db"]);
    assert_eq!(host.report("lvs -o lv_size vg/db"), "7.00");
    host.succeeds("lvreduce -f -l-20%LV vg/db");
    assert_eq!(host.report("lvs -o lv_size vg/db"), "6.00");
}

#[test]
fn lvrename_stays_within_one_group() {
    let host = TestHost::with_vg(1, &["lvcreate -an -Zn -L4m -n db vg"]);
    host.assert_refused("lvrename vg/db other/www", "is not in volume group");
}

#[test]
fn vgremove_refuses_ambiguous_group_name() {
    let host = TestHost::with_vg(1, &[]);
    let other = TestHost::with_vg(1, &[]);
    std::fs::copy(other.disk(0), host.disk(1)).unwrap();
    host.assert_refused("vgremove -f vg", "Multiple VGs found with the same name");
}

#[test]
fn force_does_not_wipe_a_partition_table() {
    use std::os::unix::fs::FileExt;
    let host = TestHost::new(1);
    std::fs::File::options().write(true).open(host.disk(0)).unwrap().write_all_at(b"EFI PART", 512).unwrap();
    host.assert_refused("pvcreate -f %0", "Aborted wiping of gpt");
}

#[test]
fn pvcreate_rejects_restore_file_whose_pe_start_overlaps_the_label() {
    let host = TestHost::with_vg(1, &[]);
    let uuid = host.report("pvs -o pv_uuid %0");
    let file = host.test_dir.path("backup").to_string_lossy().into_owned();
    host.succeeds(&format!("vgcfgbackup -f {file} vg"));

    let text = std::fs::read_to_string(&file).unwrap();
    assert!(text.contains("pe_start = 2048"), "{text}");

    std::fs::write(&file, text.replace("pe_start = 2048", "pe_start = 7")).unwrap();
    host.assert_refused(
        &format!("pvcreate -ff -y --uuid {uuid} --restorefile {file} %0"),
        "Invalid pe_start 7",
    );
}

#[test]
fn pvcreate_keeps_the_extents_of_a_restore_file_free_of_metadata() {
    let host = TestHost::new(1);
    host.succeeds("vgcreate -s 1m vg %0");

    let uuid = host.report("pvs -o pv_uuid %0");
    let file = host.test_dir.path("backup").to_string_lossy().into_owned();
    host.succeeds(&format!("vgcfgbackup -f {file} vg"));

    let restore = format!("pvcreate -ff -y --uuid {uuid} --restorefile {file}");
    for options in ["--pvmetadatacopies 2", "--setphysicalvolumesize 32m"] {
        host.assert_refused(&format!("{restore} {options} %0"), "the restore file has extents");
    }

    for options in ["-t --pvmetadatacopies 0", "-t --bootloaderareasize 512k", "--pvmetadatacopies 1"] {
        host.succeeds(&format!("{restore} {options} %0"));
    }
}

#[test]
fn shared_activation_is_not_reported_as_exclusive() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l1 -n one vg", "lvcreate -an -l1 -n all vg"]);
    let shared = ActiveVolume { is_shared: true, ..host.active("vg", "all") };
    let _server = host.daemon(vec![host.active("vg", "one"), shared]);
    assert_eq!(host.report("lvs -o lv_name,lv_active_exclusively vg"), "all one active exclusively");
}

/// Returns a host whose first disk has the metadata of `vg`, although it was removed from that group while it was missing.
fn with_outdated_pv(while_missing: &[&str]) -> TestHost {
    let host = TestHost::with_vg(2, &["lvcreate -an -l2 -n old vg %1"]);
    let hidden = host.test_dir.path("hidden");
    std::fs::rename(host.disk(0), &hidden).unwrap();

    for line in ["vgreduce --removemissing vg"].iter().chain(while_missing) {
        _ = host.succeeds(line);
    }

    std::fs::rename(hidden, host.disk(0)).unwrap();
    host
}

#[test]
fn removed_group_does_not_return_from_an_outdated_pv() {
    let host = with_outdated_pv(&[]);
    host.succeeds("vgremove -f vg");
    assert_eq!(host.report("vgs -o vg_name"), "");
}

#[test]
fn group_on_a_returning_disk_cannot_use_a_pv_of_another_group() {
    let host = with_outdated_pv(&["vgremove -f vg", "vgcreate new %1"]);
    let daemon = host.daemon(Vec::new());

    for line in ["vgremove -ff vg", "lvcreate -an -l1 vg", "vgchange -ay vg"] {
        host.assert_refused(line, "VG vg (other disks: /disks/0) and VG new (other disks: none) both list");
    }

    drop(daemon);
    host.succeeds("lvcreate -an -l1 new");
    host.succeeds("pvremove -ff -y %0");
    assert_eq!(host.report("lvs -o vg_name,lv_name"), "new lvol0");
}

#[test]
fn pool_cannot_get_a_persistent_number_and_an_offline_snapshot_warns() {
    let host = TestHost::with_vg(1, &["lvcreate -an -T -L8 -V8 -n thin vg/pool"]);
    host.assert_refused("lvchange -My --major 253 --minor 9 vg/pool", "not supported for the thin pool");
    assert!(host.run_with_input("lvcreate -s vg/thin", "").2.contains("Do not activate the pool with lvm2"));
}

#[test]
fn event_activation_waits_for_a_missing_pv() {
    let host = TestHost::with_vg(2, &["lvcreate -an -l1 -m1 vg"]);
    host.test_dir.write_file("/run/lvm/pvs_online/other", "");
    std::fs::remove_file(host.disk(1)).unwrap();
    assert_eq!(host.succeeds("vgchange -aay --autoactivation event vg"), "  VG vg incomplete.\n");
}

#[test]
fn segment_with_an_unknown_flag_is_not_mapped() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l2 -n data vg"]);
    host.edit(|text| text.replace("\"striped\"", "\"striped+NEW\""));
    host.assert_refused("lvreduce -y -l1 vg/data", "striped+NEW");
}
