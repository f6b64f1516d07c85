//! Error recovery levels 1 and 2.

use iscsi::pdu::TmfResponse as R;
use iscsi::pdu::*;
use iscsi::serial::Serial;
use target_core::session::*;

use crate::common::*;

fn at_level(level: &str) -> (Harness, TestInitiator, SessionId) {
    let mut w = Harness::new();
    w.dir.0.borrow_mut().params.session.error_recovery_level = 2;

    let mut i = TestInitiator::new(&mut w);
    let extra = [
        ("ErrorRecoveryLevel", level),
        ("MaxConnections", "4"),
        ("DataDigest", "CRC32C"),
        ("ImmediateData", "No"),
        ("DefaultTime2Retain", "20"),
        ("DefaultTime2Wait", "2"),
        ("MaxBurstLength", "16384"),
    ];

    i.login(&mut w, &extra);
    let s = w.session_up();
    assert_eq!(w.machine.session(s).unwrap().params.error_recovery_level.to_string(), level);
    (w, i, s)
}

fn snack(i: &TestInitiator, kind: SnackType, itt: Tag, begin: u32, run_len: u32) -> RequestPdu {
    RequestPdu::Snack(Snack {
        kind,
        lun: 0,
        itt,
        ttt: Tag::RESERVED,
        exp_stat_sn: Serial(i.exp_stat_sn),
        beg_run: Serial(begin),
        run_len,
    })
}

fn read_done(w: &mut Harness, i: &mut TestInitiator, len: usize) -> (ScsiCommand, Vec<u8>, DataIn) {
    let read = i.read10(len as u32);
    i.start(w, read);

    let (task, ..) = w.take_command();
    w.complete_good(task, &pattern(len), len as u64);

    let mut last = None;
    let mut all = vec![];

    while let Some((ResponsePdu::DataIn(p), data)) = i.try_recv(w) {
        all.extend(data);
        last = Some(p);
    }

    (read, all, last.unwrap())
}

#[test]
fn snack_retransmits_data_and_status() {
    let (mut w, mut i, _) = at_level("1");
    let before = i.exp_stat_sn;
    let (read, all, last) = read_done(&mut w, &mut i, 50_000);
    assert!(all == pattern(50_000));
    assert_eq!(last.sn.stat_sn.0, before);

    let seen = i.exp_stat_sn;

    // Leave the status unacknowledged by not advancing ExpStatSN.
    i.exp_stat_sn = before;
    let request = snack(&i, SnackType::DataOrR2t, read.itt, 2, 3);
    i.send(&mut w, &request, &[]);

    for n in 2..5u32 {
        let (ResponsePdu::DataIn(p), data) = i.recv(&mut w) else { panic!() };
        // Bursts of 16384 in segments of 8192.
        assert_eq!((p.data_sn.0, p.offset, p.status), (n, n * 8192, None));
        assert!(data == pattern(50_000)[p.offset as usize..][..data.len()]);
    }

    let request = snack(&i, SnackType::Status, Tag::RESERVED, 0, 0);
    i.send(&mut w, &request, &[]);

    let (ResponsePdu::DataIn(p), data) = i.recv(&mut w) else { panic!() };
    assert_eq!((p.data_sn, p.status, p.sn.stat_sn.0), (last.data_sn, Some(0), before));
    assert!(data == pattern(50_000)[p.offset as usize..]);

    // SNACKs for sequence numbers that were never sent.
    for request in [
        snack(&i, SnackType::Status, Tag::RESERVED, seen + 5, 1),
        snack(&i, SnackType::DataOrR2t, read.itt, 0, 100),
        snack(&i, SnackType::DataOrR2t, Tag(4711), 0, 1),
        snack(&i, SnackType::RData, read.itt, 0, 0),
    ] {
        i.exp_stat_sn = 0;
        let mut request = request;
        if let RequestPdu::Snack(p) = &mut request {
            p.exp_stat_sn = Serial(before);
        }

        i.send(&mut w, &request, &[]);
        let ResponsePdu::Reject(p) = i.recv(&mut w).0 else { panic!() };
        assert_eq!(p.reason, RejectReason::SnackReject);
    }

    // Acknowledged data can no longer be requested.
    i.exp_stat_sn = seen;
    let mut ping = i.nop(Tag::RESERVED.0);
    ping.exp_stat_sn = Serial(seen);
    i.send(&mut w, &RequestPdu::NopOut(ping), &[]);
    i.exp_stat_sn = 0;

    let request = RequestPdu::Snack(Snack {
        kind: SnackType::DataOrR2t,
        lun: 0,
        itt: read.itt,
        ttt: Tag::RESERVED,
        exp_stat_sn: Serial(seen),
        beg_run: Serial(0),
        run_len: 1,
    });

    i.send(&mut w, &request, &[]);
    assert!(matches!(i.recv(&mut w).0, ResponsePdu::Reject(_)));
}

#[test]
fn corrupt_data_is_requested_again_with_r2t() {
    let (mut w, mut i, s) = at_level("1");
    let data = pattern(12_000);
    let write = i.write10(12_000);
    i.start(&mut w, write);

    let r = i.recv_r2t(&mut w);
    i.data_out(&mut w, write.itt, r.ttt, 0, 0, &data[..4000], false);

    let corrupted = RequestPdu::DataOut(DataOut {
        final_: true,
        lun: 1 << 48,
        itt: write.itt,
        ttt: r.ttt,
        exp_stat_sn: Serial(i.exp_stat_sn),
        data_sn: Serial(1),
        offset: 4000,
        data_len: 0,
    });

    let mut bytes = wire(&corrupted, &[], &data[4000..], false, true);
    bytes[100] ^= 1;
    w.send(i.conn, &bytes);

    let (ResponsePdu::Reject(p), header) = i.recv(&mut w) else { panic!() };
    assert_eq!((p.reason, &header[..]), (RejectReason::DataDigestError, &bytes[..48]));

    let r = i.recv_r2t(&mut w);
    assert_eq!((r.r2t_sn.0, r.offset, r.desired_len), (1, 4000, 8000));

    // A lost R2T is resent on request, and missing data is requested again after a timeout.
    let request = snack(&i, SnackType::DataOrR2t, write.itt, 1, 1);
    i.send(&mut w, &request, &[]);
    assert_eq!(i.recv_r2t(&mut w), r);

    i.data_out(&mut w, write.itt, r.ttt, 0, 4000, &data[4000..6000], false);
    w.wait(6);

    let r = i.recv_r2t(&mut w);
    assert_eq!((r.offset, r.desired_len), (6000, 6000));

    i.data_out(&mut w, write.itt, r.ttt, 0, 6000, &data[6000..], true);
    let (_, _, command) = w.take_command();
    assert!(bytes_of(&command) == data);
    assert_eq!(w.machine.session(s).unwrap().stats.digest_errors, 1);
}

#[test]
fn corrupt_data_fails_command_at_recovery_level_0() {
    let (mut w, mut i, _) = logged_in(&[("DataDigest", "CRC32C"), ("ImmediateData", "No")]);
    let write = i.write10(512);
    i.start(&mut w, write);

    let r = i.recv_r2t(&mut w);
    let pdu = RequestPdu::DataOut(DataOut {
        final_: true,
        lun: 1 << 48,
        itt: write.itt,
        ttt: r.ttt,
        exp_stat_sn: Serial(i.exp_stat_sn),
        data_sn: Serial(0),
        offset: 0,
        data_len: 0,
    });

    let mut bytes = wire(&pdu, &[], &pattern(512), false, true);
    bytes[60] ^= 0x80;
    w.send(i.conn, &bytes);
    assert!(matches!(i.recv(&mut w).0, ResponsePdu::Reject(_)));

    let (p, data) = i.recv_scsi(&mut w);
    assert_eq!((p.status, data[14], data[15]), (2, 0x47, 0x05));
}

fn second_connection(w: &mut Harness, i: &TestInitiator, cid: u16) -> TestInitiator {
    let mut j = TestInitiator::new(w);
    j.tsih = i.tsih;
    j.cid = cid;
    j.cmd_sn = i.cmd_sn;
    j.itt = i.itt;
    j.login(w, &[]);
    j
}

#[test]
fn tasks_can_be_reassigned_to_another_connection() {
    let (mut w, mut i, s) = at_level("2");

    // Start three tasks: one is running, one has an unacknowledged reply, and one is receiving data.
    let running = i.read10(512);
    i.start(&mut w, running);

    let (task, ..) = w.take_command();
    let exp = i.exp_stat_sn;
    let (read, ..) = read_done(&mut w, &mut i, 20_000);
    i.exp_stat_sn = exp;

    let data = pattern(5000);
    let write = i.write10(5000);
    i.start(&mut w, write);
    i.recv_r2t(&mut w);
    w.machine.conn_failed(cx!(w), i.conn);
    w.run_until_idle();
    assert!(w.closed(i.conn) && !w.session_down(), "the session must be retained for recovery");

    // The running task completes while there is no connection.
    w.complete_good(task, &pattern(512), 512);
    let mut j = second_connection(&mut w, &i, 1);
    j.logout(&mut w, LogoutReason::RemoveForRecovery, 0);

    let ResponsePdu::Logout(p) = j.recv(&mut w).0 else { panic!() };
    assert_eq!(p.response, LogoutResponse::Success);

    let reassign = |j: &mut TestInitiator, w: &mut Harness, itt| {
        j.tmf(w, iscsi::pdu::TmfFunction::TaskReassign, itt, 0);
        j.recv_tmf(w).1
    };

    assert_eq!(reassign(&mut j, &mut w, running.itt), R::Complete);
    assert!(j.recv_data(&mut w).0 == pattern(512));
    assert_eq!(reassign(&mut j, &mut w, read.itt), R::Complete);
    assert!(j.recv_data(&mut w).0 == pattern(20_000));
    assert_eq!(reassign(&mut j, &mut w, write.itt), R::Complete);

    let r = j.recv_r2t(&mut w);
    j.data_out(&mut w, write.itt, r.ttt, 0, 0, &data, true);

    let (task, _, command) = w.take_command();
    assert!(bytes_of(&command) == data);
    assert_eq!(reassign(&mut j, &mut w, write.itt), R::StillAllegiant);

    w.complete_good(task, &[], 5000);
    j.recv_scsi(&mut w);
    assert_eq!(reassign(&mut j, &mut w, Tag(4711)), R::NoTask);
    assert_eq!(w.machine.session(s).unwrap().tasks, 0);
}

#[test]
fn failed_session_is_retained_until_timeout() {
    let (mut w, mut i, _) = at_level("2");
    let read = i.read10(512);
    i.start(&mut w, read);

    let (task, ..) = w.take_command();
    w.machine.conn_failed(cx!(w), i.conn);
    w.run_until_idle();
    w.wait(21);
    assert!(!w.session_down());

    w.wait(2);
    assert!(w.action(|a| matches!(a, TargetAction::AbortTask { .. })).is_some());

    w.machine.task_aborted(cx!(w), task);
    w.run_until_idle();
    assert!(w.session_down());

    w.assert_empty();
}

#[test]
fn data_retained_for_recovery_is_bounded() {
    let (mut w, mut i, s) = at_level("2");
    let exp = i.exp_stat_sn;

    for _ in 0..1500 {
        // Never acknowledged.
        i.exp_stat_sn = exp;
        let read = i.read10(16_384);
        i.start(&mut w, read);

        let (task, ..) = w.take_command();
        w.complete_good(task, &pattern(16_384), 16_384);
        w.wires.get_mut(&i.conn).unwrap().inbox.clear();
    }

    assert_eq!(w.machine.session(s).unwrap().stats.commands, 1500);
    assert!(w.machine.held_bytes() < 10 << 20, "{} bytes held", w.machine.held_bytes());
}
