//! Tests task management, NOPs, asynchronous messages, and session termination.

use iscsi::pdu::TmfFunction as F;
use iscsi::pdu::TmfResponse as R;
use iscsi::pdu::*;
use iscsi::serial::Serial;
use target_core::session::{
    AsyncEvent, CloseMode, MachineConfig, MachineContext, TargetAction, TaskId, TmfFunction, TmfResponse,
};

use crate::common::*;

fn take_aborts(w: &mut Harness) -> Vec<TaskId> {
    let mut tasks = vec![];
    while let Some(TargetAction::AbortTask { task }) =
        w.action(|a| matches!(a, TargetAction::AbortTask { .. }))
    {
        tasks.push(task);
    }
    tasks
}

fn take_tmf(w: &mut Harness) -> (target_core::session::TmfId, u64, TmfFunction) {
    match w.action(|a| matches!(a, TargetAction::Manage { .. })) {
        Some(TargetAction::Manage { tmf, lun, function, .. }) => (tmf, lun, function),
        _ => panic!("no task management function is pending"),
    }
}

#[test]
fn abort_task_aborts_running_and_not_yet_received_commands() {
    let (mut w, mut i, s) = logged_in(&[("ImmediateData", "No")]);
    let read = i.read10(512);
    let itt = i.start(&mut w, read);
    let (task, ..) = w.take_command();
    let tmf = i.tmf(&mut w, F::AbortTask, itt, read.cmd_sn.0);

    assert!(i.has_received_nothing(&w), "the task still runs");
    assert_eq!(take_aborts(&mut w), [task]);

    w.machine.task_aborted(cx!(w), task);
    w.run_until_idle();
    assert_eq!(i.recv_tmf(&mut w), (tmf, R::Complete));
    assert!(i.has_received_nothing(&w), "no response for the aborted command");

    // A task that is still receiving data is aborted immediately, and its data is dropped.
    let write = i.write10(512);
    i.start(&mut w, write);

    let r = i.recv_r2t(&mut w);
    i.tmf(&mut w, F::AbortTask, write.itt, write.cmd_sn.0);
    assert_eq!(i.recv_tmf(&mut w).1, R::Complete);

    i.data_out(&mut w, write.itt, r.ttt, 0, 0, &pattern(512), true);
    assert!(i.has_received_nothing(&w) && w.pending_commands() == 0);

    // Abort a task that completes meanwhile, a task that never existed, and a task that has not arrived yet.
    let read = i.read10(512);
    i.start(&mut w, read);

    let (task, ..) = w.take_command();
    i.tmf(&mut w, F::AbortTask, read.itt, read.cmd_sn.0);
    w.complete_good(task, &pattern(512), 512);
    assert_eq!(i.recv_tmf(&mut w).1, R::Complete, "the command's reply must be discarded");

    i.tmf(&mut w, F::AbortTask, Tag(4711), read.cmd_sn.0);
    assert_eq!(i.recv_tmf(&mut w).1, R::NoTask);

    let lost = i.read10(512);
    i.tmf(&mut w, F::AbortTask, lost.itt, lost.cmd_sn.0);
    assert_eq!(i.recv_tmf(&mut w).1, R::Complete);

    i.start(&mut w, lost);
    assert_eq!(w.pending_commands(), 0, "the command was aborted before it arrived");

    let read = i.read10(512);
    i.start(&mut w, read);
    assert_eq!(w.pending_commands(), 1, "the aborted command's CmdSN must be consumed");
    assert_eq!(w.machine.session(s).unwrap().tasks, 1);
    assert_eq!(i.max_cmd_sn.wrapping_sub(i.exp_cmd_sn), 127);
}

#[test]
fn forced_session_close_waits_for_tasks_but_not_for_peer() {
    let (mut w, mut i, s) = logged_in(&[("ImmediateData", "No")]);
    let read = i.read10(512);
    i.start(&mut w, read);

    let (task, ..) = w.take_command();
    let write = i.write10(512);
    i.start(&mut w, write);

    // The peer stops reading.
    w.tx_chunk = 0;
    w.machine.close_session(cx!(w), s, CloseMode::Drop);
    w.run_until_idle();
    assert!(w.closed(i.conn) && !w.session_down(), "the engine still runs a task");
    assert_eq!(take_aborts(&mut w), [task]);

    w.machine.task_aborted(cx!(w), task);
    w.run_until_idle();
    assert!(w.session_down());

    w.assert_empty();
}

#[test]
fn task_set_functions_and_resets_abort_tasks_before_completing() {
    for (f, function, all) in [
        (F::AbortTaskSet, TmfFunction::AbortTaskSet, false),
        (F::ClearTaskSet, TmfFunction::ClearTaskSet, false),
        (F::LogicalUnitReset, TmfFunction::LogicalUnitReset, false),
        (F::TargetWarmReset, TmfFunction::TargetWarmReset, true),
        (F::TargetColdReset, TmfFunction::TargetColdReset, true),
    ] {
        let (mut w, mut i, _) = logged_in(&[("ImmediateData", "No")]);
        let read = i.read10(512);
        i.start(&mut w, read);

        let (running, ..) = w.take_command();
        let mut elsewhere = i.read10(512);
        elsewhere.lun = 2 << 48;
        i.start(&mut w, elsewhere);

        let (other, ..) = w.take_command();
        let write = i.write10(512);
        i.start(&mut w, write);
        i.recv_r2t(&mut w);
        i.tmf(&mut w, f, Tag::RESERVED, 0);

        let aborted = take_aborts(&mut w);
        assert_eq!(aborted, if all { vec![running, other] } else { vec![running] });

        let (tmf, lun, requested) = take_tmf(&mut w);
        assert_eq!((lun, requested), (if all { 0 } else { 1 << 48 }, function));

        for task in aborted {
            assert!(i.has_received_nothing(&w));
            w.machine.task_aborted(cx!(w), task);
        }

        w.run_until_idle();
        assert!(i.has_received_nothing(&w), "the engine is not done");

        w.machine.tmf_done(cx!(w), tmf, TmfResponse::Complete);
        w.run_until_idle();
        assert_eq!(i.recv_tmf(&mut w).1, R::Complete);
        assert_eq!(w.closed(i.conn), f == F::TargetColdReset);
        assert_eq!(w.session_down(), f == F::TargetColdReset);
    }
}

#[test]
fn unsupported_and_excess_task_management_functions_are_rejected() {
    let (mut w, mut i, _) = logged_in(&[]);
    for f in [F::ClearAca, F::QueryTask, F::Other(99)] {
        i.tmf(&mut w, f, Tag::RESERVED, 0);
        assert_eq!(i.recv_tmf(&mut w).1, R::NotSupported);
    }

    i.tmf(&mut w, F::TaskReassign, Tag(1), 0);
    assert_eq!(i.recv_tmf(&mut w).1, R::ReassignNotSupported);

    i.tmf(&mut w, F::LogicalUnitReset, Tag::RESERVED, 0);
    let (tmf, ..) = take_tmf(&mut w);
    w.machine.tmf_done(cx!(w), tmf, TmfResponse::LunDoesNotExist);
    w.run_until_idle();
    assert_eq!(i.recv_tmf(&mut w).1, R::NoLun);

    // The number of pending task management functions is limited.
    for _ in 0..16 {
        i.tmf(&mut w, F::LogicalUnitReset, Tag::RESERVED, 0);
    }

    assert!(i.has_received_nothing(&w));
    i.tmf(&mut w, F::LogicalUnitReset, Tag::RESERVED, 0);

    let ResponsePdu::Reject(p) = i.recv(&mut w).0 else { panic!() };
    assert_eq!(p.reason, RejectReason::ImmediateCommandReject);
}

#[test]
fn a_reset_waits_for_commands_that_were_sent_before_it() {
    let (mut w, mut i, _) = logged_in(&[("MaxConnections", "2")]);
    let mut j = TestInitiator::new(&mut w);
    j.tsih = i.tsih;
    j.cid = 1;
    j.cmd_sn = i.cmd_sn;
    j.login(&mut w, &[]);

    let late = i.read10(512);
    j.cmd_sn = i.cmd_sn;
    j.tmf(&mut w, F::LogicalUnitReset, Tag::RESERVED, 0);
    assert!(!w.actions.iter().any(|a| matches!(a, TargetAction::Manage { .. })));

    i.start(&mut w, late);
    let (task, ..) = w.take_command();
    assert_eq!(take_aborts(&mut w), [task]);

    let (tmf, ..) = take_tmf(&mut w);
    w.machine.tmf_done(cx!(w), tmf, TmfResponse::Complete);
    w.machine.task_aborted(cx!(w), task);
    w.run_until_idle();
    assert_eq!(j.recv_tmf(&mut w).1, R::Complete);
}

#[test]
fn abort_on_behalf_of_another_nexus_reports_completion() {
    let (mut w, mut i, s) = logged_in(&[("ImmediateData", "No"), ("TaskReporting", "FastAbort")]);
    let read = i.read10(512);
    i.start(&mut w, read);

    let (task, ..) = w.take_command();
    let own = i.read10(512);
    i.start(&mut w, own);

    let (requester, ..) = w.take_command();
    let write = i.write10(512);
    i.start(&mut w, write);
    i.recv_r2t(&mut w);
    assert_eq!(w.machine.abort_tasks(cx!(w), s, Some(1 << 48), Some(requester), 5), 2);

    w.run_until_idle();
    assert_eq!(take_aborts(&mut w), [task]);

    let take_tasks_aborted =
        |w: &mut Harness| w.action(|a| matches!(a, TargetAction::TasksAborted { token: 5 })).is_some();
    assert!(!take_tasks_aborted(&mut w));

    w.machine.task_aborted(cx!(w), task);
    w.run_until_idle();
    assert!(take_tasks_aborted(&mut w) && w.machine.session(s).unwrap().tasks == 1);
    assert_eq!(w.machine.abort_tasks(cx!(w), s, Some(7 << 48), None, 5), 0);

    w.run_until_idle();
    assert!(take_tasks_aborted(&mut w));
    assert_eq!(w.machine.abort_tasks(cx!(w), target_core::session::SessionId(99), None, None, 5), 0);

    w.run_until_idle();
    assert!(take_tasks_aborted(&mut w));
}

#[test]
fn pings_are_echoed_and_unanswered_pings_close_connection() {
    let mut w = Harness::new();
    w.dir.0.borrow_mut().nop = (5, 2);

    let mut i = TestInitiator::new(&mut w);
    i.login(&mut w, &[]);

    let mut ping = i.nop(9);
    ping.immediate = false;
    i.cmd_sn += 1;
    i.send(&mut w, &RequestPdu::NopOut(ping), b"are you there");

    let (ResponsePdu::NopIn(p), data) = i.recv(&mut w) else { panic!() };
    assert_eq!((p.itt, p.ttt, &data[..]), (Tag(9), Tag::RESERVED, &b"are you there"[..]));
    assert_eq!(i.exp_cmd_sn, i.cmd_sn);

    // The target pings after 5 seconds of silence, and replies keep the connection open.
    for _ in 0..3 {
        w.wait(5);
        let (ResponsePdu::NopIn(p), _) = i.recv(&mut w) else { panic!() };
        assert!(p.itt.is_reserved() && !p.ttt.is_reserved());

        let mut response = i.nop(Tag::RESERVED.0);
        response.ttt = p.ttt;
        i.send(&mut w, &RequestPdu::NopOut(response), &[]);
        assert!(i.has_received_nothing(&w));
    }

    w.wait(5);
    w.wait(5);
    assert!(!w.closed(i.conn));

    w.wait(5);
    assert!(w.closed(i.conn) && w.session_down());

    w.assert_empty();

    // Without an interval an idle connection needs no timer.
    let (w, ..) = logged_in(&[]);
    assert!(
        w.machine.next_deadline() < w.now + std::time::Duration::from_secs(60),
        "only the login timer may remain"
    );
}

#[test]
fn management_can_request_logout_or_drop_connections() {
    let (mut w, mut i, s) = logged_in(&[]);
    w.machine.close_session(cx!(w), s, CloseMode::AsyncLogout { seconds: 10 });
    w.run_until_idle();

    let ResponsePdu::Async(p) = i.recv(&mut w).0 else { panic!() };
    assert_eq!((p.event, p.parameter3), (iscsi::pdu::AsyncEvent::LogoutRequest, 10));

    w.wait(9);
    assert!(!w.closed(i.conn));

    w.wait(2);
    assert!(w.closed(i.conn) && w.session_down());

    let (mut w, mut i, s) = logged_in(&[]);
    let read = i.read10(512);
    i.start(&mut w, read);

    let (task, ..) = w.take_command();
    w.machine.close_session(cx!(w), s, CloseMode::DropNow);
    w.run_until_idle();

    let ResponsePdu::Async(p) = i.recv(&mut w).0 else { panic!() };
    assert_eq!(p.event, iscsi::pdu::AsyncEvent::SessionDrop);
    assert!(w.closed(i.conn) && !w.session_down(), "its task still runs");
    assert_eq!(take_aborts(&mut w), [task]);

    w.machine.task_aborted(cx!(w), task);
    w.run_until_idle();
    assert!(w.session_down());

    w.assert_empty();
    let (mut w, mut i, _) = logged_in(&[]);
    w.machine.drop_connection(cx!(w), i.conn);
    w.run_until_idle();

    let ResponsePdu::Async(p) = i.recv(&mut w).0 else { panic!() };
    assert_eq!(p.event, iscsi::pdu::AsyncEvent::ConnectionDrop);
    assert!(w.closed(i.conn) && w.session_down());
}

#[test]
fn scsi_events_are_sent_as_async_messages() {
    let (mut w, mut i, s) = logged_in(&[]);
    w.machine.send_async(cx!(w), s, AsyncEvent::Scsi { lun: 1 << 48, sense: vec![0x70; 18] });
    w.run_until_idle();

    let (ResponsePdu::Async(p), data) = i.recv(&mut w) else { panic!() };
    assert_eq!((p.lun, &data[..2], data.len()), (1 << 48, &[0, 18][..], 20));
}

#[test]
fn logout_waits_for_running_tasks() {
    let (mut w, mut i, _) = logged_in(&[]);
    let read = i.read10(512);
    i.start(&mut w, read);

    let (task, ..) = w.take_command();
    i.logout(&mut w, LogoutReason::CloseSession, 0);
    assert!(i.has_received_nothing(&w));

    w.machine.task_aborted(cx!(w), task);
    w.run_until_idle();

    let ResponsePdu::Logout(p) = i.recv(&mut w).0 else { panic!() };
    assert_eq!(p.response, LogoutResponse::Success);
    assert!(w.session_down() && w.closed(i.conn));

    w.assert_empty();
}

#[test]
fn unknown_and_malformed_pdus_are_rejected() {
    let (mut w, mut i, s) = logged_in(&[]);
    let mut bytes = [0u8; 48];
    bytes[0] = 0x1c;
    w.send(i.conn, &bytes);

    let (ResponsePdu::Reject(p), header) = i.recv(&mut w) else { panic!() };
    assert_eq!((p.reason, &header[..]), (RejectReason::CommandNotSupported, &bytes[..]));
    assert_eq!(w.machine.session(s).unwrap().stats.format_errors, 1);

    // A PDU in the wrong direction, a login, a SNACK at level 0, and a format error.
    for bytes in [[0x21, 0x80], [0x43, 0x87], [0x10, 0x80], [0x01, 0x87]] {
        let (mut w, mut i, _) = logged_in(&[]);
        let mut bhs = [0u8; 48];
        bhs[..2].copy_from_slice(&bytes);
        w.send(i.conn, &bhs);
        assert!(matches!(i.recv(&mut w).0, ResponsePdu::Reject(_)));
        assert!(w.closed(i.conn) && w.session_down());

        w.assert_empty();
    }

    // A data segment that exceeds the target's declared MaxRecvDataSegmentLength.
    let (mut w, mut i, _) = logged_in(&[]);
    let mut ping = i.nop(1);
    ping.cmd_sn = Serial(i.cmd_sn);
    i.send(&mut w, &RequestPdu::NopOut(ping), &pattern(300_000));
    assert!(w.closed(i.conn));
}

#[test]
fn idle_connections_hold_little_memory() {
    let mut w = Harness::with(MockDirectory::new(), MachineConfig::default());
    let mut all = vec![];

    for n in 0..50u8 {
        let mut i = TestInitiator::new(&mut w);
        i.isid[5] = n;
        i.login(&mut w, &[]);

        // A burst of large writes, followed by idleness.
        for _ in 0..4 {
            let write = i.write10(200_000);
            i.send(&mut w, &RequestPdu::ScsiCommand(write), &pattern(60_000));

            let r = i.recv_r2t(&mut w);
            i.data_out(&mut w, write.itt, r.ttt, 0, 60_000, &pattern(140_000), true);

            let (task, ..) = w.take_command();
            w.complete_good(task, &[], 200_000);
            i.recv_scsi(&mut w);
        }

        for _ in 0..5 {
            let ping = i.nop(Tag::RESERVED.0);
            i.send(&mut w, &RequestPdu::NopOut(ping), &[]);
        }

        all.push(i);
    }

    for i in &all {
        let batch = w.machine.take_rx(cx!(w), i.conn).unwrap();
        assert_eq!(batch.staging.capacity(), 4096);
        w.machine.rx_done(cx!(w), i.conn, batch, 0);
    }

    w.run_until_idle();
    w.assert_empty();
}

#[test]
fn task_aborted_by_another_nexus_gets_task_aborted_status() {
    let (mut w, mut i, s) = logged_in(&[("ImmediateData", "No")]);
    let read = i.read10(512);
    let own = i.read10(512);
    let write = i.write10(512);

    i.start(&mut w, read);
    let (task, ..) = w.take_command();
    i.start(&mut w, own);

    let (self_aborted, ..) = w.take_command();
    i.start(&mut w, write);

    let r2t = i.recv_r2t(&mut w);
    let tmf = i.tmf(&mut w, F::AbortTask, own.itt, own.cmd_sn.0);
    w.machine.abort_tasks(cx!(w), s, Some(1 << 48), None, 5);
    w.run_until_idle();

    let response = i.recv_scsi(&mut w).0;
    assert_eq!((response.itt, response.status), (write.itt, 0x40));

    i.data_out(&mut w, write.itt, r2t.ttt, 0, 0, &pattern(512), true);
    assert!(i.has_received_nothing(&w), "the read still runs");

    w.machine.task_aborted(cx!(w), task);
    w.machine.task_aborted(cx!(w), self_aborted);
    w.run_until_idle();

    let response = i.recv_scsi(&mut w).0;
    assert_eq!((response.itt, response.status), (read.itt, 0x40));
    assert_eq!(i.recv_tmf(&mut w), (tmf, R::Complete));
    assert!(i.has_received_nothing(&w), "a task that its own initiator aborted must get no status");
}

#[test]
fn abort_matches_lun_in_any_addressing_method() {
    for function in [Some(F::AbortTask), Some(F::LogicalUnitReset), None] {
        let (mut w, mut i, session) = logged_in(&[]);
        let flat = ScsiCommand { lun: 0x4001 << 48, ..i.read10(512) };
        let other = ScsiCommand { lun: 0x4002 << 48, ..i.read10(512) };
        i.start(&mut w, flat);
        i.start(&mut w, other);

        let (task, ..) = w.take_command();
        match function {
            Some(function) => drop(i.tmf(&mut w, function, flat.itt, flat.cmd_sn.0)),
            None => drop(w.machine.abort_tasks(cx!(w), session, Some(1 << 48), None, 7)),
        }

        w.run_until_idle();
        assert_eq!(take_aborts(&mut w), [task], "{function:?}");
    }
}
