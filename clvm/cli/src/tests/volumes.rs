//! Tests snapshots, thin pools, degraded raids, mixed segment types and report columns.

use clvm_engine::api::ActivePoolStatus;

use super::*;

#[test]
fn snapshot_is_not_merged_into_a_read_only_origin() {
    let host =
        TestHost::with_vg(1, &["lvcreate -an -l2 -pr -n lin vg", "lvcreate -an -l1 -s -n snap vg/lin"]);
    host.assert_refused("lvconvert --merge vg/snap", "read-only origin vg/lin");
    host.succeeds("lvchange -prw vg/lin");
    host.succeeds("lvconvert --merge vg/snap");
}

#[test]
fn merged_thin_snapshot_passes_its_thick_snapshot_to_the_origin() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l4 -V4m -T vg/pool -n thin"]);
    let pool = ActivePoolStatus { transaction_id: 1, device_ids: vec![1], ..ActivePoolStatus::default() };
    let server = host.daemon(vec![ActiveVolume { pool: Some(pool), ..host.active("vg", "pool") }]);
    host.succeeds("lvcreate -T -n snap vg/thin");
    drop(server);

    let pool = ActivePoolStatus { transaction_id: 2, device_ids: vec![1, 2], ..ActivePoolStatus::default() };
    let _server = host.daemon(vec![ActiveVolume { pool: Some(pool), ..host.active("vg", "pool") }]);

    // This also removes the processed message that created `snap`.
    host.succeeds("lvcreate -an -V1m -n other vg/pool");
    assert_eq!(host.report("lvs -o transaction_id vg/pool"), "3");

    host.succeeds("lvcreate -an -l1 -s -n thick vg/snap");
    let device = open(std::path::Path::new(&host.disk(0))).unwrap();
    let scan = scan_selected(vec![device], scanner::DEVICE_SCAN_TIMEOUT);
    let deferred = clvm_formats::volume::thin::defer_merge(&scan.assembled.groups[0].group, "snap");

    assert!(matches!(deferred, Err(clvm_formats::volume::VgChangeError::Kind(..))), "{deferred:?}");
    host.succeeds("lvconvert --merge vg/snap");
    assert_eq!(host.report("lvs -o origin vg/thick"), "thin");
    assert_eq!(host.report("lvs -o thin_id vg/thin"), "2");
}

#[test]
fn thin_volume_is_not_created_if_the_pool_differs_from_the_metadata() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l4 -V4m -T vg/pool -n thin"]);
    for (transaction_id, message) in [(3, "transaction_id is 3, while expected 1"), (1, "a device with ID 2")]
    {
        let pool = ActivePoolStatus { transaction_id, device_ids: vec![1, 2], discards: "nopassdown".into() };
        let _server = host.daemon(vec![ActiveVolume { pool: Some(pool), ..host.active("vg", "pool") }]);
        host.assert_refused("lvcreate -s vg/thin", message);
        assert_eq!(host.report("lvs -o discards,kernel_discards vg/pool"), "passdown nopassdown");
    }
}

#[test]
fn existing_volume_becomes_a_zeroed_snapshot_store() {
    let host = TestHost::with_vg(2, &["lvcreate -an -l2 -m1 -n raid vg", "lvcreate -an -l1 -n cow vg"]);
    host.write_start("vg/cow", b"SnAp");
    host.assert_refused("lvconvert -y -s vg/cow vg/raid", "does not accept LV type raid1");
    host.assert_refused("lvconvert -y -s vg/cow vg/raid_rimage_0", "it is hidden");
    host.assert_refused("lvconvert -y -s vg/cow vg/cow", "also the origin");
    host.assert_refused("lvconvert -y -s -Zn vg/raid vg/cow", "--zero n");
    host.assert_refused("lvconvert -s vg/raid vg/cow", "Conversion aborted");
    assert_eq!(host.read_start("vg/cow", 4), b"SnAp");

    host.succeeds("lvconvert -y --type snapshot -c 16k vg/raid cow");
    assert_eq!(host.report("lvs -o origin,chunk_size vg/cow"), "raid 0.02");
    assert_eq!(host.read_start("vg/cow", 4), [0; 4]);
}

#[test]
fn raid_is_degraded_after_its_pv_is_removed_by_force() {
    let host = TestHost::with_vg(3, &["lvcreate -an -l2 -m1 -n raid vg %0 %1"]);
    std::fs::remove_file(host.disk(0)).unwrap();
    host.succeeds("vgreduce --removemissing --force vg");
    assert_eq!(host.report("lvs -o lv_health_status vg/raid"), "refresh needed");
    assert_eq!(host.report("lvs -a -O lv_name -o lv_attr -S lv_name=~rimage"), "Iwi---r-r- Iwi---r---");

    host.assert_refused("lvconvert -y -m1 vg/raid", "degraded");
    host.succeeds("lvconvert -y --repair vg/raid");
    assert_eq!(host.report("lvs -o lv_health_status vg/raid"), "");
}

#[test]
fn repair_may_use_the_remaining_pv_of_a_lost_image() {
    let host = TestHost::with_vg(4, &["lvcreate -an -l3 -m1 -n raid vg %0:0-1 %1:0-1 %2:0-1 %3:0-1"]);
    std::fs::remove_file(host.disk(0)).unwrap();
    host.succeeds("lvconvert -y --repair vg/raid");
    assert_eq!(host.report("lvs -o lv_health_status vg/raid"), "");
}

#[test]
fn pool_is_not_repaired_from_images_that_differ() {
    let host = TestHost::with_vg(2, &["lvcreate -an -l4 -n pool vg", "lvcreate -an -l2 -m1 -n meta vg"]);
    host.succeeds("lvconvert -y --thinpool vg/pool --poolmetadata vg/meta");
    host.write_start("vg/pool_tmeta_rimage_1", b"newer");
    host.assert_refused("lvconvert --repair vg/pool", "images of pool_tmeta differ");
}

#[test]
fn spare_grows_with_the_pool_metadata() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l4 -T vg/pool"]);
    host.succeeds("lvextend --poolmetadatasize +1 vg/pool_tmeta");
    assert_eq!(host.report("lvs -o lv_size vg/pool_tmeta vg/lvol0_pmspare"), "3.00 3.00");
}

#[test]
fn only_zero_and_error_volumes_mix_segment_types() {
    let host =
        TestHost::with_vg(1, &["lvcreate -an -l1 --type zero -n mix vg", "lvcreate -an -l1 -n lin vg"]);
    assert_eq!(host.report("lvs -o lv_modules vg/mix"), "zero");

    for options in ["-i2", "--type error", "--type linear", "--type striped", "--type zero"] {
        host.succeeds(&format!("lvextend -l+1 {options} vg/mix"));
    }

    assert_eq!(host.report("lvs --segments -o segtype,seg_size_pe vg/mix"), "zero 2 error 1 linear 2 zero 1");
    host.assert_refused("lvextend -l+1 --type zero vg/lin", "different type");
}

#[test]
fn column_options_apply_in_order() {
    let host = TestHost::with_vg(1, &["lvcreate -an -l4 -T vg/pool"]);
    for (options, headings) in [
        ("-o name -o-size -o+size", "VG VSize"),
        ("-o+tags -o name -o size", "VG VSize"),
        ("-o name,tags,systemid -o#tags", "VG System ID"),
        ("-o name,tags,systemid --config report/compact_output_cols=\"systemid\"", "VG VG Tags"),
    ] {
        let out = host.succeeds(&format!("vgs {options}"));
        assert_eq!(out.lines().next().unwrap().split_whitespace().collect::<Vec<_>>().join(" "), headings);
    }

    assert_eq!(host.report("lvs -o data_lv --config report/mark_hidden_devices=0"), "pool_tdata");
}

#[test]
fn undefined_selects_unset_numbers_and_blank_text() {
    let host =
        TestHost::with_vg(1, &["lvcreate -an -l1 -n any vg", "lvcreate -an -l1 -My --minor 7 -n fixed vg"]);
    assert_eq!(host.report("lvs -o name -S lv_minor=undefined"), "any");
    assert_eq!(host.report("lvs -o name -S lv_minor!=unknown"), "fixed");
    assert_eq!(host.report("lvs -o name -S seg_monitor=undefined"), "any fixed");

    host.assert_refused("lvremove -S seg_monitor!=monitored", "Unknown value");
}
