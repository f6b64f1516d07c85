//! Tests timeouts: pings, commands that never complete, and unanswered task management functions.

use std::time::Duration;

use initiator_core::scsi::{CommandOutcome, Status};
use initiator_core::session::{InitiatorSessionState, SessionAction, SessionEndReason};
use iscsi::pdu::*;
use iscsi::serial::Serial;

use crate::common::{ScriptedTarget, config, data_in, data_out, encode_pdu, read_buffer};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn ping_timeout_fires_even_while_commands_are_sent() {
    let mut target = ScriptedTarget::up(config());
    for second in 1..=10 {
        assert!(!target.closed, "{second}");
        target.submit(second, data_out(512));
        target.sent();
        target.wait(SECOND);
    }

    assert_eq!(target.down_reason(), "no reply to a ping (NOP-Out) within 5s");
}

#[test]
fn ping_reply_keeps_connection_and_zero_interval_disables_pings() {
    let mut target = ScriptedTarget::up(config());
    for _ in 0..20 {
        target.wait(5 * SECOND);
        let requests = target.requests();
        let [(RequestPdu::NopOut(ping), _)] = &requests[..] else { panic!("{requests:?}") };
        assert!(ping.immediate && !ping.itt.is_reserved() && ping.ttt.is_reserved());
        assert_eq!(ping.exp_stat_sn.0, target.stat_sn);

        let sn = target.sn();
        let itt = ping.itt;
        target.send_pdu(&ResponsePdu::NopIn(NopIn { lun: 0, itt, ttt: Tag::RESERVED, sn, data_len: 0 }), &[]);
    }

    assert!(!target.closed);
    let mut c = config();
    c.timeouts.ping_interval = Duration::ZERO;

    let mut target = ScriptedTarget::up(c);
    target.wait(3600 * SECOND);
    assert!(target.sent().is_empty() && !target.closed);
}

/// Returns the one task management request that is sent now. Any other PDUs are pings.
fn sent_tmf(target: &mut ScriptedTarget) -> TmfRequest {
    let requests = target.requests();
    let mut functions = requests.iter().filter_map(|(r, _)| match r {
        RequestPdu::Tmf(f) => Some(*f),
        _ => None,
    });

    let request = functions.next().unwrap_or_else(|| panic!("{requests:?}"));
    assert!(functions.next().is_none() && request.immediate);
    request
}

fn respond(target: &mut ScriptedTarget, itt: Tag, response: TmfResponse) {
    let sn = target.sn();
    target.send_pdu(&ResponsePdu::Tmf(TmfResponsePdu { response, itt, sn }), &[]);
}

fn config_without_pings() -> initiator_core::session::SessionConfig {
    let mut c = config();
    c.timeouts.ping_interval = Duration::ZERO;
    c
}

#[test]
fn failed_task_management_escalates_to_a_stronger_function() {
    for refuse in [false, true] {
        let mut target = ScriptedTarget::up(config_without_pings());
        let overdue = target.command(1, read_buffer(512));
        target.wait(30 * SECOND);

        let times = [15 * SECOND, 30 * SECOND, 30 * SECOND];
        let functions = [TmfFunction::AbortTask, TmfFunction::LogicalUnitReset, TmfFunction::TargetWarmReset];
        for (expected, time) in functions.into_iter().zip(times) {
            assert!(target.done.is_empty());
            let f = sent_tmf(&mut target);
            assert_eq!(f.function, expected);

            if expected == TmfFunction::AbortTask {
                assert_eq!((f.ref_itt, f.ref_cmd_sn), (overdue, Serial(1)));
            }

            if refuse {
                respond(&mut target, f.itt, TmfResponse::NotSupported);
            } else {
                target.wait(time - SECOND);
                assert!(target.sent().is_empty());
                target.wait(SECOND);
            }
        }

        assert!(target.down_reason().contains("neither an abort nor a reset terminated it"));
        assert_eq!(target.done[0].1.outcome, CommandOutcome::ConnectionLost { sent: true });
    }
}

#[test]
fn lun_reset_ends_only_commands_sent_before_it() {
    let mut target = ScriptedTarget::up(config_without_pings());
    target.command(1, read_buffer(512));
    target.wait(20 * SECOND);
    target.command(2, read_buffer(512));
    target.wait(10 * SECOND);

    let abort = sent_tmf(&mut target);
    respond(&mut target, abort.itt, TmfResponse::NotSupported);

    let reset = sent_tmf(&mut target);
    let after = target.command(3, read_buffer(512));
    respond(&mut target, reset.itt, TmfResponse::Complete);

    let ended: Vec<_> = target.done.iter().map(|(token, c)| (*token, c.outcome.clone())).collect();
    assert_eq!(ended, [(1, CommandOutcome::TimedOut), (2, CommandOutcome::Aborted)]);

    // A late response to a finished task management function is ignored.
    respond(&mut target, abort.itt, TmfResponse::Complete);
    let sn = target.sn();
    target.send_pdu(&ResponsePdu::DataIn(data_in(after, sn, 0, 0, Some(0))), &[9; 512]);

    let CommandOutcome::Completed { status: Status::Good, received: 512, .. } = target.done[2].1.outcome
    else {
        panic!()
    };
}

#[test]
fn command_completing_during_abort_keeps_its_response() {
    let mut target = ScriptedTarget::up(config_without_pings());
    let overdue = target.command(1, read_buffer(512));
    target.wait(30 * SECOND);

    let abort = sent_tmf(&mut target);
    let sn = target.sn();
    target.send_pdu(&ResponsePdu::DataIn(data_in(overdue, sn, 0, 0, Some(0))), &[9; 512]);
    respond(&mut target, abort.itt, TmfResponse::NoTask);
    assert!(matches!(target.done[..], [(1, ref c)] if matches!(c.outcome, CommandOutcome::Completed { .. })));
    assert!(!target.closed);
}

#[test]
fn command_outside_the_cmdsn_window_times_out_unsent() {
    let mut target = ScriptedTarget::connected(config_without_pings());
    target.window = 1;
    target.login();
    target.command(1, read_buffer(512));
    target.submit(2, data_out(512));
    assert!(target.sent().is_empty());

    target.wait(30 * SECOND);
    assert!(matches!(target.done[..], [(2, ref c)] if c.outcome == CommandOutcome::TimedOut));
    assert_eq!(sent_tmf(&mut target).function, TmfFunction::AbortTask);
}

#[test]
fn command_timeout_during_logout_sends_no_abort() {
    let mut c = config_without_pings();
    c.timeouts.logout = 60 * SECOND;

    let mut target = ScriptedTarget::up(c);
    target.command(1, read_buffer(512));
    target.wait(20 * SECOND);
    call_session!(target, logout);
    target.sent();
    target.wait(59 * SECOND);
    assert!(target.sent().is_empty() && target.done.is_empty());

    target.wait(SECOND);
    assert!(matches!(target.actions.last(), Some(SessionAction::Ended(SessionEndReason::LogoutTimedOut))));
    assert_eq!(target.done[0].1.outcome, CommandOutcome::ConnectionLost { sent: true });
}

#[test]
fn command_completion_waits_for_the_kernel_to_return_its_buffer() {
    let mut target = ScriptedTarget::up(config_without_pings());
    target.submit(1, data_out(4096));

    let batch = call_session!(target, take_tx, target.conn, 64, 1 << 20).unwrap();
    call_session!(target, conn_failed, target.conn, "reset");
    target.poll();
    assert!(target.closed && target.done.is_empty());

    call_session!(target, logout);
    target.poll();
    assert_eq!(target.session.info().state, InitiatorSessionState::Ended);
    assert!(
        !target.actions.iter().any(|a| matches!(a, SessionAction::Ended(_))),
        "a command is still pending"
    );

    call_session!(target, tx_done, target.conn, batch, 0);
    target.poll();
    assert_eq!(target.done[0].1.outcome, CommandOutcome::ConnectionLost { sent: true });
    assert_eq!(target.done[0].1.bufs[0][..], [7; 4096]);
    assert!(matches!(target.actions.last(), Some(SessionAction::Ended(_))));
}

#[test]
fn large_read_uses_its_buffer_directly_and_returns_it_on_failure() {
    let mut target = ScriptedTarget::up(config_without_pings());
    let read = target.command(1, read_buffer(65536));
    let sn = target.sn();
    let bytes = encode_pdu(&ResponsePdu::DataIn(data_in(read, sn, 0, 0, Some(0))), &vec![3; 65536]);

    target.feed(&bytes[..1000]);
    let batch = call_session!(target, take_rx, target.conn).unwrap();
    assert_eq!(batch.direct.as_ref().map(|b| b.len()), Some(65536 - 952));

    call_session!(target, conn_failed, target.conn, "reset");
    target.poll();
    assert!(target.done.is_empty());

    call_session!(target, rx_done, target.conn, batch, 0);
    target.poll();
    assert_eq!(
        (target.done[0].1.outcome.clone(), target.done[0].1.bufs[0].len()),
        (CommandOutcome::ConnectionLost { sent: true }, 65536)
    );
}
