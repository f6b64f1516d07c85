//! Tests the conversions of `lvconvert`, and the layout of a raid10.

use super::*;

#[test]
fn volumes_become_a_thin_pool_with_wiped_metadata() {
    let host = TestHost::with_vg(
        2,
        &[
            "lvcreate -an -l8 -i2 -n data vg",
            "lvcreate -an -l2 -m1 -n meta vg",
            "lvcreate -an -l1 -n small vg",
        ],
    );

    host.write_start("vg/meta_rimage_1", b"old data");
    host.assert_refused("lvconvert --thinpool vg/data --poolmetadata meta", "Conversion aborted");
    host.assert_refused("lvconvert -y --thinpool vg/data --poolmetadata data", "separate volumes");
    host.assert_refused("lvconvert -y --thinpool vg/data --poolmetadata small", "at least 2 MiB");
    assert_eq!(host.read_start("vg/meta_rimage_1", 8), b"old data");

    let out = host.succeeds("lvconvert -y -c 128k --type thin-pool --poolmetadata vg/meta vg/data");
    assert!(out.ends_with("  Converted vg/data and vg/meta to thin pool.\n"), "{out}");
    assert_eq!(host.read_start("vg/data_tmeta_rimage_1", 8), [0; 8]);
    assert_eq!(
        host.report("lvs -o segtype,lv_size,chunk_size,metadata_lv vg/data"),
        "thin-pool 8.00 0.12 [data_tmeta]"
    );
    assert_eq!(
        host.report("lvs -o segtype vg/data_tdata vg/data_tmeta vg/lvol0_pmspare"),
        "striped raid1 linear"
    );

    host.succeeds("lvconvert -y --thinpool vg/small");
    assert_eq!(host.report("lvs -o lv_size vg/small_tmeta"), "2.00");

    host.assert_refused("lvconvert -y --thinpool vg/small", "only linear, striped and RAID volumes");
}

#[test]
fn swapped_metadata_keeps_the_contents_of_both_volumes() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l4 -T vg/pool", "lvcreate -an -l3 -n other vg"]);
    host.write_start("vg/pool_tmeta", b"old");
    host.write_start("vg/other", b"new");
    host.succeeds("lvconvert -y --swapmetadata --poolmetadata other vg/pool");
    assert_eq!([host.read_start("vg/other", 3), host.read_start("vg/pool_tmeta", 3)], [b"old", b"new"]);
    assert_eq!(host.report("lvs -o lv_name,lv_metadata_size"), "other pool 3.00");
}

#[test]
fn pool_repair_keeps_the_old_metadata_needs_thin_check() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l4 -T vg/pool"]);
    host.write_start("vg/pool_tmeta", b"not metadata");
    host.assert_refused("lvconvert --repair vg/pool", "Manual repair required");

    let xml = r#"<superblock uuid="" time="0" transaction="0" data_block_size="128" nr_data_blocks="64">
        <device dev_id="1" mapped_blocks="1" transaction="0" creation_time="0" snap_time="0">
        <single_mapping origin_block="3" data_block="7" time="0"/></device></superblock>"#;
    let xml = host.test_dir.write_file("xml", xml);
    let image = host.test_dir.write_file("image", vec![0; 2 << 20]);
    let succeeds = |command: &mut std::process::Command| command.output().unwrap().status.success();

    assert!(succeeds(std::process::Command::new("thin_restore").arg("-i").arg(xml).arg("-o").arg(&image)));
    let mut damaged = std::fs::read(&image).unwrap();

    // The superblock's pointer to the index of the metadata space map.
    let index = base::bytes::le64(&damaged, 208).unwrap() as usize;
    damaged[index * 4096] ^= 1;

    let is_valid = |bytes: &[u8]| {
        succeeds(std::process::Command::new("thin_check").arg(host.test_dir.write_file("image", bytes)))
    };
    assert!(!is_valid(&damaged));

    host.write_start("vg/pool_tmeta", &damaged);
    host.succeeds("lvconvert --repair vg/pool");
    assert!(host.read_start("vg/pool_meta0", 2 << 20) == damaged, "the old metadata was changed");
    assert!(is_valid(&host.read_start("vg/pool_tmeta", 2 << 20)));

    let dump = std::process::Command::new("thin_dump").arg(&image).output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&dump).contains(r#"origin_block="3" data_block="7""#));
    assert_eq!(
        host.report("lvs -a -O lv_name -o lv_name"),
        "[lvol0_pmspare] pool pool_meta0 [pool_tdata] [pool_tmeta]"
    );
}

#[test]
fn images_are_split_or_replaced_only_while_another_copy_is_current() {
    let host = TestHost::with_vg(
        6,
        &["lvcreate -an -l2 -m1 -n pair vg %0 %1", "lvcreate -an -l3 -i2 -m1 -n ten vg %0 %1 %2 %3"],
    );

    assert_eq!(host.report("lvs -o segtype,lv_size,stripes,data_copies vg/ten"), "raid10 4.00 4 2");
    host.assert_refused("lvconvert -y --splitmirrors 1 -n copy vg/pair", "must be active");

    let active = |name, sync, current: &[usize]| ActiveVolume {
        sync: Some(sync),
        current_images: Some(current.to_vec()),
        ..host.active("vg", name)
    };

    let server = host.daemon(vec![active("pair", 5_000, &[0]), active("ten", 10_000, &[0, 1, 2, 3])]);
    host.assert_refused("lvconvert -y --splitmirrors 1 -n copy vg/pair", "not in-sync");
    host.assert_refused("lvconvert --replace %0 --replace %1 vg/ten", "last in-sync image");
    host.assert_refused("lvconvert -y -m0 vg/ten", "from type raid10 is not supported");
    host.succeeds("lvconvert --replace %1 --replace %2 vg/ten");

    let images = host.report("lvs -a -O lv_name -o devices -S lv_name=~ten_rimage");
    assert_eq!(images, "/disks/0(4) /disks/4(1) /disks/5(1) /disks/3(1)");

    drop(server);
    host.succeeds("lvextend -l+1 vg/ten");
    assert_eq!(host.report("lvs -o lv_size vg/ten vg/ten_rimage_2"), "6.00 3.00");

    let _server = host.daemon(vec![active("pair", 10_000, &[0, 1])]);
    host.succeeds("lvconvert -y --splitmirrors 1 -n copy vg/pair %0");
    assert_eq!(
        host.report("lvs -o lv_name,segtype,devices vg/copy vg/pair"),
        "copy linear /disks/0(1) pair linear /disks/1(1)"
    );
}

#[test]
fn raid10_counts_as_lost_only_without_both_images_of_a_pair() {
    for (missing, survivors) in [([0, 3], "ten"), ([2, 3], "")] {
        let host = TestHost::with_vg(4, &["lvcreate -an -l2 --type raid10 -n ten vg"]);
        for disk in missing.iter() {
            std::fs::remove_file(host.disk(*disk)).unwrap();
        }

        host.succeeds("vgreduce --removemissing --force vg");
        assert_eq!(host.report("lvs -o lv_name"), survivors);
    }
}

#[test]
fn external_origin_cannot_change_while_thin_volumes_use_it() {
    let host = TestHost::with_vg(2, &["lvcreate -an -l4 -T vg/pool", "lvcreate -an -l2 -n base vg"]);
    let snapshot = "lvcreate -an -s vg/base --thinpool pool -n clone";
    host.assert_refused(snapshot, "must be read-only");
    host.succeeds("lvchange -pr vg/base");
    host.succeeds(snapshot);
    assert_eq!(
        host.report("lvs -o lv_attr,origin,lv_size vg/base vg/clone"),
        "ori------- 2.00 Vwi---tz-- base 2.00"
    );

    for line in [
        "lvchange -prw vg/base",
        "lvextend -l+1 vg/base",
        "lvreduce -f --fs ignore -l-1 vg/base",
        "lvconvert -y --swapmetadata --poolmetadata vg/base vg/pool",
        "lvconvert -y --thinpool vg/base",
        "lvconvert -y -s vg/clone vg/base",
        "lvremove vg/base",
    ] {
        host.assert_refused(line, "");
    }

    let disabled = "--config global/thin_disabled_features=[\"external_origin_extend\"]";
    host.assert_refused(&format!("lvextend -l+1 {disabled} vg/clone"), "external_origin_extend");
    host.succeeds("lvextend -l+1 vg/clone");
    host.succeeds("lvremove -y vg/base");
    assert_eq!(host.report("lvs -o lv_name"), "pool");
}

#[test]
fn volume_keeps_its_identity_when_its_data_becomes_an_external_origin() {
    let host =
        TestHost::with_vg(2, &["lvcreate -an -l4 -n pool vg", "lvcreate -an -l2 -m1 --addtag a -n home vg"]);
    let identity = host.report("lvs -o lv_uuid,lv_tags,lv_size vg/home");
    host.write_start("vg/home_rimage_1", b"data");
    host.assert_refused("lvconvert -y -T --thinpool pool --originname pool vg/home", "already exists");
    host.succeeds("lvconvert -y -T --thinpool pool --originname base vg/home");
    assert_eq!(host.report("lvs -o lv_uuid,lv_tags,lv_size vg/home"), identity);
    assert_eq!(host.report("lvs -o lv_name,segtype,origin"), "base raid1 home thin base pool thin-pool");
    assert_eq!(host.read_start("vg/base_rimage_1", 4), b"data");
}

#[test]
fn hidden_origin_follows_its_sparse_volume() {
    let host = TestHost::with_vg(1, &["lvcreate -an -s -l2 -V1t -n sparse vg"]);
    host.succeeds("lvrename vg sparse big");
    assert_eq!(
        host.report("lvs -a -o lv_name,segtype,lv_size"),
        "big linear 2.00 [big_vorigin] zero 1048576.00"
    );

    host.succeeds("lvremove vg/big");
    assert_eq!(host.report("lvs -a -o lv_name"), "");
}

#[test]
fn pvck_rebuilds_the_start_of_a_pv_from_a_backup() {
    let host = TestHost::new(3);
    host.succeeds("vgcreate -s 1m --pvmetadatacopies 2 vg %0 %1");
    host.succeeds("lvcreate -an -l2 -n data vg %0");
    host.write_start("vg/data", b"data");

    let report = "pvs -o pv_name,pv_uuid,pe_start,pv_mda_count,pv_mda_size,pv_used,vg_seqno";
    let before = host.report(report);
    let uuid = host.report("pvs -o pv_uuid %0");
    let label = || std::fs::read(host.disk(0)).unwrap()[..4096].to_vec();
    let old_label = label();
    let repair = format!("pvck --repair -f {}", host.test_dir.path("/etc/lvm/backup/vg").display());

    host.assert_refused(&format!("{repair} -y --settings pv_uuid={uuid} %2"), "is on /disks/0");
    let disk = std::fs::File::options().write(true).open(host.disk(0)).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&disk, &vec![0; 1 << 20], 0).unwrap();

    for (options, message) in [
        ("%0", "not repaired"),
        ("-y %2", "does not identify this device"),
        ("-y --settings mda_size=2097152 %0", "outside bytes 1048576"),
        ("-y --settings seqno=1 %0", "Invalid setting"),
    ] {
        host.assert_refused(&format!("{repair} {options}"), message);
    }

    let server = host.daemon(vec![host.active("vg", "data")]);
    host.assert_refused(&format!("{repair} -y %0"), "has active volumes");
    drop(server);
    host.succeeds(&format!("{repair} -y %0"));
    host.run_ok("vgck vg");
    assert_eq!((host.report(report), label()), (before, old_label));
    assert_eq!(host.read_start("vg/data", 4), b"data");
}

#[test]
fn mirror_is_created_resized_and_converted() {
    let host = TestHost::with_vg(4, &["lvcreate -an -l2 --type mirror -n m vg"]);
    let parts = || host.report("lvs -a -O lv_name -o lv_name,seg_pe_ranges -S lv_name=~m_");
    assert_eq!(parts(), "[m_mimage_0] /disks/0:0-1 [m_mimage_1] /disks/1:0-1 [m_mlog] /disks/3:0-0");

    host.succeeds("lvextend -l+2 vg/m");
    host.succeeds("lvreduce -f --fs ignore -l-1 vg/m");
    host.write_start("vg/m_mlog", &[0xff; 4096]);
    host.succeeds("lvconvert -m+1 vg/m");
    assert!(host.read_start("vg/m_mlog", 4096) == [0; 4096], "the log does not request a resync");

    host.succeeds("lvconvert --corelog vg/m");
    assert_eq!(parts(), "[m_mimage_0] /disks/0:0-2 [m_mimage_1] /disks/1:0-2 [m_mimage_2] /disks/2:0-2");

    host.assert_refused("lvconvert -m-1 vg/m %0", "remove the primary mirror image");
    host.assert_refused("lvconvert -y --type raid1 vg/m", "inactive or not in-sync");
    host.succeeds("lvconvert -m0 vg/m");
    assert_eq!(host.report("lvs -a -o segtype,devices"), "linear /disks/0(0)");
}

#[test]
fn mirror_repair_never_keeps_only_an_incomplete_image() {
    let host = TestHost::with_vg(
        3,
        &["lvcreate -an -l1 -n m vg %0", "lvconvert -m1 --config global/mirror_segtype_default=mirror vg/m"],
    );

    assert_eq!(host.report("lvs -o segtype,mirror_log"), "mirror [m_mlog]");
    std::fs::remove_file(host.disk(0)).unwrap();
    host.assert_refused("lvconvert -y --repair vg/m", "last in-sync image");
    host.assert_refused("vgreduce --removemissing --force vg", "last in-sync image");
}

#[test]
fn mirror_default_in_lvm_conf_still_creates_raid1() {
    let host = TestHost::with_vg(2, &["lvcreate -an -l1 -n converted vg"]);
    let conf = host.test_dir.text("/etc/lvm/lvm.conf");
    host.test_dir.write_file("/etc/lvm/lvm.conf", conf + "global { mirror_segtype_default = \"mirror\" }\n");
    host.succeeds("lvcreate -an -l1 -m1 -n created vg");
    host.succeeds("lvconvert -y -m1 vg/converted");
    assert_eq!(host.report("lvs -o segtype"), "raid1 raid1");
}

#[test]
fn vg_name_keeps_its_meaning_with_a_default_vg() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l1 -n a vg", "lvcreate -an -l1 -n b vg"]);
    let run = |line: &str| {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let (code, out, err) = tool::Terminal::capture(host.test_dir.root(), "", |t| {
            t.variables.insert("LVM_VG_NAME".to_owned(), "/dev/vg".to_owned());
            crate::run(&args, t)
        });

        (code, (out + &err).split_whitespace().collect::<Vec<_>>().join(" "))
    };

    assert_eq!(run("lvs --noheadings -o lv_name vg"), (0, "a b".to_owned()));
    assert_eq!(run("lvs --noheadings -o lv_name b"), (0, "b".to_owned()));

    let (code, message) = run("lvremove -f vg");
    assert!(code == 5 && message.contains("is ambiguous"), "{message}");
    assert_eq!(run("lvremove -f a").0, 0);
    assert_eq!(host.report("lvs -o lv_name"), "b");
    assert_eq!(run("lvremove -f /dev/vg").0, 0);
    assert_eq!(host.report("lvs -o lv_name"), "");
}

#[test]
fn restore_brings_back_a_removed_mirror_image_only_by_force() {
    let host = TestHost::with_vg(3, &["lvcreate -an -l1 --type mirror -n m vg"]);
    let file = host.test_dir.path("saved").display().to_string();
    host.succeeds(&format!("vgcfgbackup -f {file} vg"));
    host.succeeds(&format!("vgcfgrestore -f {file} vg"));
    host.succeeds("lvconvert -m0 vg/m");
    host.assert_refused(&format!("vgcfgrestore -y -f {file} vg"), "has since been removed");
    host.succeeds(&format!("vgcfgrestore --force -f {file} vg"));
    assert_eq!(host.report("lvs -o segtype"), "mirror");
}
