//! READ, WRITE, INQUIRY, READ CAPACITY, REPORT LUNS, MODE SENSE and SELECT, unit attentions.

use block::{BlockDevice, IoErrorKind};

use super::*;

#[test]
fn write_and_read_round_trip_with_every_cdb_size() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    let data: Vec<u8> = (0..1024).map(|n| n as u8).collect();
    let mut w6 = vec![0x0a, 0, 0, 8, 2, 0];

    rig.run(&mut at, &w6, &data, 0).expect_good();
    w6[0] = 0x08;
    assert_eq!(rig.run(&mut at, &w6, b"", 1024).expect_good(), data);

    rig.run(&mut at, &cdb10(0x2a, 0, 100, 2), &data, 0).expect_good();
    assert_eq!(rig.run(&mut at, &cdb10(0x28, 0, 100, 2), b"", 1024).expect_good(), data);

    rig.run(&mut at, &cdb16(0x8a, 0, 200, 2), &data, 0).expect_good();
    assert_eq!(rig.run(&mut at, &cdb16(0x88, 0, 200, 2), b"", 1024).expect_good(), data);

    let c12 = |op: u8| vec![op, 0, 0, 0, 1, 0x2c, 0, 0, 0, 2, 0, 0];
    rig.run(&mut at, &c12(0xaa), &data, 0).expect_good();
    assert_eq!(rig.run(&mut at, &c12(0xa8), b"", 1024).expect_good(), data);
    assert_eq!(rig.peek(300 * 512, 1024), data);
}

#[test]
fn fua_and_write_through_reach_the_device() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    rig.run(&mut at, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_good();
    rig.run(&mut at, &cdb10(0x2a, 0x08, 0, 1), &[1; 512], 0).expect_good();
    rig.unit.update(&LuChange { write_cache: Some(false), ..LuChange::default() }).unwrap();
    rig.run(&mut at, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_sense(6, 0x2a01);
    rig.run(&mut at, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_good();
    assert_eq!(rig.take_log(), ["write 0+512 fua=false", "write 0+512 fua=true", "write 0+512 fua=true"]);
}

#[test]
fn out_of_range_oversized_and_invalid_commands_are_rejected() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    let blocks = 8 << 20 >> 9;
    for (lba, n) in [(blocks, 0), (blocks, 1), (blocks - 1, 2), (u64::MAX, 1), (1 << 63, 0)] {
        let a = rig.run(&mut at, &cdb16(0x88, 0, lba, n), b"", 4096);
        a.expect_sense(5, 0x2100);
    }

    rig.run(&mut at, &cdb16(0x88, 0, blocks - 1, 1), b"", 512).expect_good();
    rig.run(&mut at, &cdb16(0x88, 0, 0, 0), b"", 0).expect_good();

    let a = rig.run(&mut at, &cdb16(0x88, 0x20, 0, 1), b"", 512);
    a.expect_sense(5, 0x2400);
    assert_eq!(&a.sense[15..18], [0xcf, 0, 1], "bit 7 of byte 1 of the CDB");

    let big = Rig::sized(LuConfig::default(), 64 << 20);
    let mut at = big.attach(1);
    big.run(&mut at, &cdb16(0x88, 0, 0, 32769), b"", u32::MAX).expect_sense(5, 0x2400);
    assert_eq!(big.run(&mut at, &cdb16(0x88, 0, 0, 32768), b"", u32::MAX).expect_good().len(), 16 << 20);

    // NACA, a reserved bit, an unknown operation code, and a CDB that is too short.
    let mut naca = cdb10(0x28, 0, 0, 1);
    naca[9] = 0x04;
    big.run(&mut at, &naca, b"", 512).expect_sense(5, 0x2400);

    let mut reserved = cdb10(0x28, 0, 0, 1);
    reserved[6] = 0x80;
    big.run(&mut at, &reserved, b"", 512).expect_sense(5, 0x2400);
    big.run(&mut at, &[0xc1, 0, 0, 0, 0, 0], b"", 0).expect_sense(5, 0x2000);
    big.run(&mut at, &[0x28, 0, 0, 0, 0, 0], b"", 0).expect_sense(5, 0x2400);
}

#[test]
fn scsi2_lun_bits_in_cdb_are_ignored() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);

    for lun in 1..8 {
        let byte = lun << 5;
        assert_eq!(rig.run(&mut at, &[0x12, byte, 0, 0, 36, 0], b"", 36).expect_good().len(), 36);

        rig.run(&mut at, &[0x12, byte | 0x01, 0x80, 0, 36, 0], b"", 36).expect_good();
        rig.run(&mut at, &[0x00, byte, 0, 0, 0, 0], b"", 0).expect_good();
        assert_eq!(rig.run(&mut at, &[0x25, byte, 0, 0, 0, 0, 0, 0, 0, 0], b"", 8).expect_good().len(), 8);

        rig.run(&mut at, &[0x00, byte | 0x10, 0, 0, 0, 0], b"", 0).expect_sense(5, 0x2400);
    }
}

#[test]
fn transfer_length_mismatch_produces_residuals() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);

    for (expected, got) in [(0, 0), (200, 200), (512, 512), (10_000, 1024)] {
        let a = rig.run(&mut at, &cdb10(0x28, 0, 0, 2), b"", expected);
        assert_eq!((a.transfer_len, a.data.len()), (1024, got));
        a.expect_good();
    }

    // If the data ends in a partial block, nothing is written. If the initiator sends too few or too many blocks, the target writes
    // the blocks that were both requested and sent.
    let a = rig.run(&mut at, &cdb10(0x2a, 0, 0, 2), &[9; 700], 0);
    a.expect_sense(5, 0x0e03);
    assert_eq!(a.transfer_len, 1024);
    assert_eq!(rig.peek(0, 1024), vec![0; 1024]);

    let a = rig.run(&mut at, &cdb10(0x2a, 0, 4, 2), &[8; 512], 0);
    assert_eq!(a.transfer_len, 1024);

    a.expect_good();
    assert_eq!(rig.peek(4 * 512, 1024), [vec![8; 512], vec![0; 512]].concat());

    let a = rig.run(&mut at, &cdb10(0x2a, 0, 0, 2), b"", 0);
    assert_eq!(a.transfer_len, 1024);

    a.expect_good();
    let a = rig.run(&mut at, &cdb10(0x2a, 0, 0, 1), &[9; 1000], 0);
    assert_eq!(a.transfer_len, 512);

    a.expect_good();
    assert_eq!(rig.peek(0, 1024), [vec![9; 512], vec![0; 512]].concat());
}

#[test]
fn device_errors_produce_sense_with_lba() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    *rig.fail.borrow_mut() = Some(IoError::at(IoErrorKind::Medium, 10 * 512));

    let a = rig.run(&mut at, &cdb10(0x28, 0, 10, 1), b"", 512);
    a.expect_sense(3, 0x1100);
    assert_eq!(&a.sense[3..7], [0, 0, 0, 10]);

    *rig.fail.borrow_mut() = Some(IoError::new(IoErrorKind::NoSpace));
    rig.run(&mut at, &cdb10(0x2a, 0, 10, 1), &[0; 512], 0).expect_sense(7, 0x2707);
}

#[test]
fn inquiry_returns_standard_data_and_vpd_pages() {
    let mut naa = [0; 16];
    naa[0] = 0x60;
    naa[15] = 7;

    let rig =
        Rig::new(LuConfig { serial: "abc123".into(), scsi_id: "id".into(), naa, ..LuConfig::default() });
    let mut at = rig.attach(1);
    let std = rig.run(&mut at, &[0x12, 0, 0, 1, 0, 0], b"", 256).expect_good();

    assert_eq!((std.len(), usize::from(std[4]) + 5), (96, 96));
    assert_eq!(&std[8..36], b"IET     VIRTUAL-DISK    0001");

    let page = |at: &mut ItNexusLun, p: u8| rig.run(at, &[0x12, 1, p, 1, 0, 0], b"", 256);
    let list = page(&mut at, 0).expect_good();
    for p in list[4..].iter().copied() {
        let d = page(&mut at, p).expect_good();
        assert_eq!((d[1], usize::from(u16::from_be_bytes([d[2], d[3]])) + 4), (p, d.len()));
    }

    assert_eq!(&page(&mut at, 0x80).expect_good()[4..], b"abc123");
    assert_eq!(page(&mut at, 0xb0).expect_good().len(), 64);

    page(&mut at, 0xc0).expect_sense(5, 0x2400);
    rig.run(&mut at, &[0x12, 0, 1, 1, 0, 0], b"", 256).expect_sense(5, 0x2400);
    assert_eq!(
        rig.run(&mut at, &[0x12, 0, 0, 0, 5, 0], b"", 256).expect_good().len(),
        5,
        "allocation length"
    );

    // The designators are complete and fit the page, and the LUN recognizes its own.
    let ids = page(&mut at, 0x83).expect_good();
    let mut p = 4;
    let mut naa_seen = false;

    while p < ids.len() {
        let n = usize::from(ids[p + 3]);
        if ids[p + 1] & 0x3f == 3 {
            naa_seen = rig.unit.has_designator(3, &ids[p + 4..p + 4 + n]);
        }

        p += 4 + n;
    }

    assert_eq!((p, naa_seen), (ids.len(), true));
}

#[test]
fn read_capacity_reports_size_before_and_after_resize() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    let c10 = rig.run(&mut at, &cdb10(0x25, 0, 0, 0), b"", 8).expect_good();
    assert_eq!(c10, [0, 0, 0x3f, 0xff, 0, 0, 2, 0]);

    let c16 = rig.run(&mut at, &cdb16(0x9e, 0x10, 0, 32), b"", 32).expect_good();
    assert_eq!(
        (c16.len(), &c16[6..14]),
        (32, &[0x3f, 0xff, 0, 0, 2, 0, 0, 3][..]),
        "8 logical blocks per physical block"
    );

    rig.device.resize(16 << 20);
    rig.unit.resized(rig.device.geometry());
    rig.run(&mut at, &[0; 6], b"", 0).expect_sense(6, 0x2a09);
    rig.run(&mut at, &[0; 6], b"", 0).expect_good();
    assert_eq!(rig.run(&mut at, &cdb10(0x25, 0, 0, 0), b"", 8).expect_good()[..4], [0, 0, 0x7f, 0xff]);

    rig.run(&mut at, &cdb10(0x25, 0, 1, 0), b"", 8).expect_sense(5, 0x2400);
}

#[test]
fn luns_are_reported() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    let mut cdb = vec![0xa0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0];
    let all = rig.run(&mut at, &cdb, b"", 512).expect_good();

    assert_eq!(all, [0, 0, 0, 16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    cdb[2] = 1;
    assert_eq!(rig.run(&mut at, &cdb, b"", 512).expect_good(), [0; 8]);

    cdb[2] = 9;
    rig.run(&mut at, &cdb, b"", 512).expect_sense(5, 0x2400);

    let missing_lun = |cdb: &[u8]| TestReply::from(no_such_lun(&Rig::command(cdb, b"", 512), &rig.inventory));
    assert_eq!(missing_lun(&[0xa0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0]).expect_good(), all);
    assert_eq!(missing_lun(&[0x12, 0, 0, 0, 96, 0]).expect_good()[0], 0x7f);

    missing_lun(&[0, 0, 0, 0, 0, 0]).expect_sense(5, 0x2500);
}

#[test]
fn mode_pages_are_sensed_and_selected() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    let mut other = rig.attach(2);
    let all = rig.run(&mut at, &[0x1a, 0, 0x3f, 0xff, 255, 0], b"", 255).expect_good();

    assert_eq!((usize::from(all[0]) + 1, all[2], all[3]), (all.len(), 0x10, 8));
    let caching = rig.run(&mut at, &[0x1a, 8, 8, 0, 255, 0], b"", 255).expect_good();
    assert_eq!((caching.len(), caching[6]), (4 + 20, 4), "WCE");

    let mut new = caching.clone();
    (new[0], new[2], new[6]) = (0, 0, 0);
    rig.run(&mut at, &[0x15, 0x10, 0, 0, 24, 0], &new, 0).expect_good();
    assert_eq!(rig.take_log(), ["Flush"], "disabling the write cache must flush it");

    rig.run(&mut other, &[0; 6], b"", 0).expect_sense(6, 0x2a01);
    rig.run(&mut at, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_good();
    assert_eq!(rig.take_log(), ["write 0+512 fua=true"]);

    // A bit that is not changeable, an unknown page, and a wrong page length.
    let mut bad = new.clone();
    bad[7] = 1;
    rig.run(&mut at, &[0x15, 0x10, 0, 0, 24, 0], &bad, 0).expect_sense(5, 0x2600);
    rig.run(&mut at, &[0x15, 0x10, 0, 0, 6, 0], &[0, 0, 0, 0, 0x30, 0], 0).expect_sense(5, 0x2600);
    rig.run(&mut at, &[0x15, 0x10, 0, 0, 5, 0], &[0, 0, 0, 0, 0x08], 0).expect_sense(5, 0x1a00);
    rig.run(&mut at, &[0x15, 0x11, 0, 0, 24, 0], &new, 0).expect_sense(5, 0x2400);

    // SWP write-protects the LUN, and D_SENSE changes the sense data format.
    let mut control = rig.run(&mut at, &[0x5a, 8, 0x0a, 0, 0, 0, 0, 0, 255, 0], b"", 255).expect_good();
    control[..8].fill(0);
    control[8 + 4] |= 0x08;
    rig.run(&mut at, &[0x55, 0x10, 0, 0, 0, 0, 0, 0, 20, 0], &control, 0).expect_good();
    rig.run(&mut at, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_sense(7, 0x2702);
    rig.run(&mut at, &cdb10(0x28, 0, 0, 1), b"", 512).expect_good();
    control[8 + 2] |= 0x04;
    control[8 + 4] &= !0x08;
    rig.run(&mut at, &[0x55, 0x10, 0, 0, 0, 0, 0, 0, 20, 0], &control, 0).expect_good();
    assert_eq!(rig.run(&mut at, &cdb10(0x28, 0, u32::MAX, 1), b"", 512).sense[0], 0x72);

    rig.run(&mut at, &[0x1a, 0, 0xca, 0, 255, 0], b"", 255);
}

#[test]
fn attentions_are_reported_once_and_not_to_inquiry() {
    let rig = Rig::with_defaults();
    let mut at = rig.unit.attach(&nexus(1));
    rig.run(&mut at, &[0x12, 0, 0, 0, 96, 0], b"", 96).expect_good();
    rig.run(&mut at, &[0xc1, 0, 0, 0, 0, 0], b"", 0).expect_sense(6, 0x2900);
    rig.run(&mut at, &[0; 6], b"", 0).expect_good();
    rig.unit.reset(ResetKind::LogicalUnit);

    let sense = rig.run(&mut at, &[3, 0, 0, 0, 18, 0], b"", 18).expect_good();
    assert_eq!((sense[2], &sense[12..14]), (6, &[0x29, 3][..]));
    assert_eq!(rig.run(&mut at, &[3, 0, 0, 0, 18, 0], b"", 18).expect_good()[2], 0);

    rig.unit.update(&LuChange { vendor: Some("ACME".into()), ..LuChange::default() }).unwrap();
    let std = rig.run(&mut at, &[0x12, 0, 0, 0, 96, 0], b"", 96).expect_good();
    assert_eq!(&std[8..16], b"ACME    ");

    rig.run(&mut at, &[0; 6], b"", 0).expect_good();
    assert!(
        rig.unit.update(&LuChange { vendor: Some("too long a name".into()), ..LuChange::default() }).is_err()
    );
}

#[test]
fn read_only_lun_rejects_writes_and_offline_lun_rejects_reads() {
    let rig = Rig::new(LuConfig { read_only: true, ..LuConfig::default() });
    let mut at = rig.attach(1);
    rig.run(&mut at, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_sense(7, 0x2700);
    rig.run(&mut at, &cdb10(0x28, 0, 0, 1), b"", 512).expect_good();
    assert_eq!(rig.run(&mut at, &[0x1a, 8, 8, 0, 255, 0], b"", 255).expect_good()[2], 0x90);

    // The device may be temporarily write-protected, regardless of the administrator's setting.
    let change = |change| rig.unit.update(&change).unwrap();
    change(LuChange { read_only: Some(false), is_protected: Some(true), ..LuChange::default() });
    rig.run(&mut at, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_sense(7, 0x2700);
    change(LuChange { is_protected: Some(false), ..LuChange::default() });
    rig.run(&mut at, &[0; 6], b"", 0).expect_sense(6, 0x2a01);
    rig.run(&mut at, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_good();
    rig.unit.update(&LuChange { online: Some(false), ..LuChange::default() }).unwrap();
    rig.run(&mut at, &cdb10(0x28, 0, 0, 1), b"", 512).expect_sense(2, 0x0412);
}

#[test]
fn a_controller_has_no_medium() {
    let rig = Rig::with_defaults();
    let controller = LogicalUnit::controller(LuConfig::default());
    let mut at = controller.attach(&nexus(1));
    assert_eq!(rig.run(&mut at, &[0x12, 0, 0, 0, 96, 0], b"", 96).expect_good()[0], 0x0c);

    rig.run(&mut at, &[0; 6], b"", 0).expect_sense(6, 0x2900);
    rig.run(&mut at, &[0; 6], b"", 0).expect_good();
    rig.run(&mut at, &cdb10(0x28, 0, 0, 1), b"", 512).expect_sense(5, 0x2000);
    rig.run(&mut at, &[0x1a, 0, 0x3f, 0, 255, 0], b"", 255).expect_good();
}
