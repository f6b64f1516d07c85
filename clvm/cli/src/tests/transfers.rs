//! Tests `vgsplit`, `vgmerge`, `vgimportclone` and the commands that change UUIDs. clvm/kit tests their crash safety.

use std::os::unix::fs::FileExt;

use super::*;

impl TestHost {
    /// Opens a disk, and returns it with the offset of the first extent of an LV in a VG with 1 MiB extents.
    pub(super) fn start_of(&self, lv: &str) -> (std::fs::File, u64) {
        let devices = self.report(&format!("lvs -a -o devices {lv}"));
        let (disk, extent) = devices.trim_start_matches("/disks/").split_once('(').unwrap();
        let extent: u64 = extent.split(')').next().unwrap().parse().unwrap();
        let file = std::fs::File::options().read(true).write(true).open(self.disk(disk.parse().unwrap()));

        (file.unwrap(), (1 + extent) << 20)
    }

    pub(super) fn write_start(&self, lv: &str, bytes: &[u8]) {
        let (file, offset) = self.start_of(lv);
        file.write_all_at(bytes, offset).unwrap();
    }

    pub(super) fn read_start(&self, lv: &str, len: usize) -> Vec<u8> {
        let (file, offset) = self.start_of(lv);
        let mut bytes = vec![0; len];
        file.read_exact_at(&mut bytes, offset).unwrap();
        bytes
    }
}

#[test]
fn split_and_merge_move_linked_volumes_without_touching_their_data() {
    let host = TestHost::with_vg(
        5,
        &[
            "lvcreate -an -l4 -V1m -n thin -T vg/pool %3 %4",
            "lvcreate -an -l2 -n lin vg %0",
            "lvcreate -an -l1 -s -n snap vg/lin %1",
            "lvcreate -an -l2 -n home vg %2",
            "lvcreate -an -l1 -s -n before vg/home %2",
        ],
    );

    for lv in ["vg/pool_tmeta", "vg/snap"] {
        host.write_start(lv, b"precious");
    }

    let layout = "lvs -a -O lv_name -o lv_name,lv_uuid,devices -S lv_name!~pmspare";
    let before = host.report(layout);
    host.assert_refused("vgsplit vg new %0", "Can't split Logical Volume snap between two Volume Groups");
    host.assert_refused("vgsplit vg new %3", "Can't split Logical Volume pool_tmeta");
    assert_eq!(
        host.succeeds("vgsplit -n home vg new"),
        "  New volume group \"new\" successfully split from \"vg\"\n"
    );
    assert!(host.succeeds("vgsplit vg new %3 %4").contains("Existing volume group"));
    assert_eq!(host.report("vgs -o vg_name,pv_count,vg_attr,vg_tags"), "new 3 wz--n- vg 2 wz--n-");
    assert_eq!(host.report("lvs -a -o vg_name -S lv_name=~pmspare"), "new");
    assert_eq!(host.report(layout), before);

    host.succeeds("vgmerge new vg");
    assert_eq!(host.report("vgs -o vg_name,pv_count,snap_count"), "new 5 2");
    assert_eq!(host.report(layout), before);

    for lv in ["new/pool_tmeta", "new/snap"] {
        assert_eq!(host.read_start(lv, 8), b"precious", "{lv}");
    }

    host.succeeds("vgck");
}

#[test]
fn incompatible_active_or_shared_groups_are_not_combined() {
    let host = TestHost::with_vg(2, &["vgreduce vg %1", "lvcreate -an -l1 -n home vg", "vgcreate other %1"]);
    host.assert_refused("vgmerge vg other", "Extent sizes differ: 2048 (vg) and 8192 (other)");
    host.succeeds("vgchange -s 1m other");
    host.succeeds("lvcreate -an -l1 -n home other");
    host.assert_refused("vgmerge vg other", "Duplicate logical volume name \"home\" in \"vg\" and \"other\"");
    host.succeeds("lvrename other home work");

    let server = host.daemon(vec![host.active("other", "work")]);
    host.assert_refused("vgmerge vg other", "Logical volumes in \"other\" must be inactive");
    host.assert_refused("vgchange -u other", "has active logical volumes");
    host.assert_refused("pvchange -u %1", "has active logical volumes");
    host.assert_refused("vgimportclone %1", "has active LVs");
    drop(server);
    host.succeeds("vgchange -cy other");

    for line in ["vgmerge vg other", "vgmerge other vg", "vgsplit other new %1", "vgchange -u other"] {
        host.assert_refused(&format!("{line} --nolocking"), "Volume group other is shared");
    }
}

#[test]
fn new_uuids_keep_the_volumes() {
    let host = TestHost::with_vg(3, &["vgreduce vg %2", "lvcreate -an -l2 -i2 -n home vg"]);
    let uuids = || host.report("pvs -o pv_uuid") + " " + &host.report("vgs -o vg_uuid");
    let old = uuids();
    host.succeeds("pvchange -u --all");
    host.succeeds("vgchange -u vg");
    assert_eq!(uuids().split(' ').filter(|uuid| !old.contains(uuid)).count(), 4);
    assert_eq!(host.report("lvs -o vg_name,vg_tags,lv_name,devices"), "vg home /disks/0(0),/disks/1(0)");
    assert_eq!(host.report("pvs -o pv_tags"), "");

    host.succeeds("vgck");
}

#[test]
fn imported_clone_is_independent_of_its_original() {
    let host = TestHost::with_vg(4, &["vgreduce vg %2 %3", "lvcreate -an -l2 -i2 -n home vg"]);
    let originals = || [0, 1].map(|disk| std::fs::read(host.disk(disk)).unwrap());
    let before = originals();

    for (line, name) in [("vgimportclone %2 %3", "vg1"), ("vgimportclone -n copy %3 %2", "copy")] {
        for disk in [0, 1] {
            std::fs::copy(host.disk(disk), host.disk(disk + 2)).unwrap();
        }

        host.assert_refused("vgimportclone %2", "must be imported together");
        host.succeeds(line);
        assert_eq!(host.report(&format!("lvs -o lv_name,devices {name}")), "home /disks/2(0),/disks/3(0)");

        let uuids = host.run_ok("lvs --noheadings --separator ' ' -o lv_uuid,vg_uuid")
            + &host.run_ok("pvs --noheadings -o pv_uuid");
        assert_eq!(uuids.split_whitespace().collect::<std::collections::BTreeSet<_>>().len(), 8);
    }

    assert!(originals() == before, "the original was written");
}
