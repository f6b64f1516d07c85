//! Repairs of mirrors and raids whose first image is missing, with the logs that lvm2 and the kernel leave behind.

use clvm_engine::api::ActiveVolume;

use super::TestHost;

const REPAIRS: [&str; 3] =
    ["lvconvert -y -f --repair vg/m", "lvconvert -y -m0 vg/m", "vgreduce --removemissing --force vg"];

/// Returns a host with a mirror of eight regions whose first image is missing. `clean` has one bit for each region.
fn mirror_with_log(clean: u8) -> TestHost {
    let host = TestHost::with_vg(3, &["lvcreate -an -l1 -R 128k --type mirror -n m vg"]);
    let mut log = [0; 4096];
    log[..9].copy_from_slice(b"rRiM\x02\0\0\0\x08");
    log[1024] = clean;
    host.write_start("vg/m_mlog", &log);
    std::fs::remove_file(host.disk(0)).unwrap();
    host
}

fn assert_only_salvageable(host: &TestHost, reason: &str) {
    for line in REPAIRS.iter() {
        host.assert_refused(line, reason);
    }

    let (code, _, err) = host.run_with_input("lvconvert -y -ff -m0 vg/m", "");
    assert!(code == 0 && err.contains("may be incomplete"), "{err}");
    assert_eq!(host.report("lvs -o segtype"), "linear");
}

#[test]
fn mirror_with_a_clean_log_is_repaired() {
    for line in REPAIRS.iter() {
        _ = mirror_with_log(0xff).succeeds(line);
    }
}

#[test]
fn unfinished_mirror_conversion_is_detected_in_the_log() {
    assert_only_salvageable(&mirror_with_log(0b111), "5 of 8 regions");
}

#[test]
fn mirror_without_a_log_is_not_assumed_to_be_complete() {
    let host = mirror_with_log(0xff);
    std::fs::remove_file(host.disk(2)).unwrap();
    assert_only_salvageable(&host, "the log is on a missing PV");

    let host = TestHost::with_vg(2, &["lvcreate -an -l1 --corelog --type mirror -n m vg"]);
    std::fs::remove_file(host.disk(0)).unwrap();
    assert_only_salvageable(&host, "a core log");
}

#[test]
fn state_of_an_active_mirror_overrides_its_log() {
    let host = mirror_with_log(0);
    let daemon =
        |current| host.daemon(vec![ActiveVolume { current_images: Some(current), ..host.active("vg", "m") }]);
    let server = daemon(vec![0]);

    for line in REPAIRS.iter() {
        host.assert_refused(line, "the resync has not finished");
    }

    drop(server);
    let _server = daemon(vec![1]);
    host.succeeds(REPAIRS[0]);
}

#[test]
fn unfinished_raid_rebuild_is_detected_in_the_superblock() {
    let raid = |recovery_offset: u64| {
        let host = TestHost::with_vg(3, &["lvcreate -an -l1 -m1 -n m vg"]);
        let mut superblock = [0; 4096];
        superblock[..4].copy_from_slice(b"DmRd");
        superblock[32..40].copy_from_slice(&recovery_offset.to_le_bytes());
        host.write_start("vg/m_rmeta_1", &superblock);
        std::fs::remove_file(host.disk(0)).unwrap();
        host
    };

    assert_only_salvageable(&raid(1024), "the resync has not finished");
    for line in REPAIRS.iter() {
        _ = raid(u64::MAX).succeeds(line);
    }
}
