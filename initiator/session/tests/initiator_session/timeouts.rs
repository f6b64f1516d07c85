//! Tests timeouts: pings, commands that never complete, and unanswered task management functions.

use std::time::Duration;

use crate::common::{ScriptedTarget, config, data_in, data_out, read_buffer, wire};
use initiator_scsi::{CommandOutcome, Status};
use initiator_session::{InitiatorSessionState, SessionAction, SessionEndReason};
use iscsi::pdu::*;
use iscsi::serial::Serial;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn ping_timeout_fires_even_while_commands_are_sent() {
    let mut p = ScriptedTarget::up(config());
    for second in 1..=10 {
        assert!(!p.closed, "{second}");
        p.submit(second, data_out(512));
        p.sent();
        p.wait(SECOND);
    }
    assert_eq!(p.down_reason(), "no reply to a ping (NOP-Out) within 5s");
}

#[test]
fn ping_reply_keeps_connection_and_zero_interval_disables_pings() {
    let mut p = ScriptedTarget::up(config());
    for _ in 0..20 {
        p.wait(5 * SECOND);
        let requests = p.requests();
        let [(RequestPdu::NopOut(ping), _)] = &requests[..] else { panic!("{requests:?}") };
        assert!(ping.immediate && !ping.itt.is_reserved() && ping.ttt.is_reserved());
        assert_eq!(ping.exp_stat_sn.0, p.stat_sn);
        let (sn, itt) = (p.sn(), ping.itt);
        p.send_pdu(&ResponsePdu::NopIn(NopIn { lun: 0, itt, ttt: Tag::RESERVED, sn, data_len: 0 }), &[]);
    }
    assert!(!p.closed);
    let mut c = config();
    c.timeouts.ping_interval = Duration::ZERO;
    let mut p = ScriptedTarget::up(c);
    p.wait(3600 * SECOND);
    assert!(p.sent().is_empty() && !p.closed);
}

/// Returns the one task management request that is sent now. Any other PDUs are pings.
fn function(p: &mut ScriptedTarget) -> TmfRequest {
    let requests = p.requests();
    let mut functions = requests.iter().filter_map(|(r, _)| match r {
        RequestPdu::Tmf(f) => Some(*f),
        _ => None,
    });
    let one = functions.next().unwrap_or_else(|| panic!("{requests:?}"));
    assert!(functions.next().is_none() && one.immediate);
    one
}

fn respond(p: &mut ScriptedTarget, itt: Tag, response: TmfResponse) {
    let sn = p.sn();
    p.send_pdu(&ResponsePdu::Tmf(TmfResponsePdu { response, itt, sn }), &[]);
}

fn config_without_pings() -> initiator_session::SessionConfig {
    let mut c = config();
    c.timeouts.ping_interval = Duration::ZERO;
    c
}

#[test]
fn failed_task_management_escalates_to_a_stronger_function() {
    for refuse in [false, true] {
        let mut p = ScriptedTarget::up(config_without_pings());
        let late = p.command(1, read_buffer(512));
        p.wait(30 * SECOND);
        let times = [15 * SECOND, 30 * SECOND, 30 * SECOND];
        let functions = [TmfFunction::AbortTask, TmfFunction::LogicalUnitReset, TmfFunction::TargetWarmReset];
        for (expected, time) in functions.into_iter().zip(times) {
            assert!(p.done.is_empty());
            let f = function(&mut p);
            assert_eq!(f.function, expected);
            if expected == TmfFunction::AbortTask {
                assert_eq!((f.ref_itt, f.ref_cmd_sn), (late, Serial(1)));
            }
            if refuse {
                respond(&mut p, f.itt, TmfResponse::NotSupported);
            } else {
                p.wait(time - SECOND);
                assert!(p.sent().is_empty());
                p.wait(SECOND);
            }
        }
        assert!(p.down_reason().contains("neither an abort nor a reset terminated it"));
        assert_eq!(p.done[0].1.outcome, CommandOutcome::ConnectionLost { sent: true });
    }
}

#[test]
fn lun_reset_ends_only_commands_sent_before_it() {
    let mut p = ScriptedTarget::up(config_without_pings());
    p.command(1, read_buffer(512));
    p.wait(20 * SECOND);
    p.command(2, read_buffer(512));
    p.wait(10 * SECOND);
    let abort = function(&mut p);
    respond(&mut p, abort.itt, TmfResponse::NotSupported);
    let reset = function(&mut p);
    let after = p.command(3, read_buffer(512));
    respond(&mut p, reset.itt, TmfResponse::Complete);
    let ended: Vec<_> = p.done.iter().map(|(token, c)| (*token, c.outcome.clone())).collect();
    assert_eq!(ended, [(1, CommandOutcome::TimedOut), (2, CommandOutcome::Aborted)]);
    // A late response to a finished task management function is ignored.
    respond(&mut p, abort.itt, TmfResponse::Complete);
    let sn = p.sn();
    p.send_pdu(&ResponsePdu::DataIn(data_in(after, sn, 0, 0, Some(0))), &[9; 512]);
    let CommandOutcome::Completed { status: Status::Good, received: 512, .. } = p.done[2].1.outcome else {
        panic!()
    };
}

#[test]
fn command_completing_during_abort_keeps_its_response() {
    let mut p = ScriptedTarget::up(config_without_pings());
    let late = p.command(1, read_buffer(512));
    p.wait(30 * SECOND);
    let abort = function(&mut p);
    let sn = p.sn();
    p.send_pdu(&ResponsePdu::DataIn(data_in(late, sn, 0, 0, Some(0))), &[9; 512]);
    respond(&mut p, abort.itt, TmfResponse::NoTask);
    assert!(matches!(p.done[..], [(1, ref c)] if matches!(c.outcome, CommandOutcome::Completed { .. })));
    assert!(!p.closed);
}

#[test]
fn command_outside_the_cmdsn_window_times_out_unsent() {
    let mut p = ScriptedTarget::connected(config_without_pings());
    p.window = 1;
    p.login();
    p.command(1, read_buffer(512));
    p.submit(2, data_out(512));
    assert!(p.sent().is_empty());
    p.wait(30 * SECOND);
    assert!(matches!(p.done[..], [(2, ref c)] if c.outcome == CommandOutcome::TimedOut));
    assert_eq!(function(&mut p).function, TmfFunction::AbortTask);
}

#[test]
fn command_timeout_during_logout_sends_no_abort() {
    let mut c = config_without_pings();
    c.timeouts.logout = 60 * SECOND;
    let mut p = ScriptedTarget::up(c);
    p.command(1, read_buffer(512));
    p.wait(20 * SECOND);
    near!(p, logout);
    p.sent();
    p.wait(59 * SECOND);
    assert!(p.sent().is_empty() && p.done.is_empty());
    p.wait(SECOND);
    assert!(matches!(p.actions.last(), Some(SessionAction::Ended(SessionEndReason::LogoutTimedOut))));
    assert_eq!(p.done[0].1.outcome, CommandOutcome::ConnectionLost { sent: true });
}

#[test]
fn command_completion_waits_for_the_kernel_to_return_its_buffer() {
    let mut p = ScriptedTarget::up(config_without_pings());
    p.submit(1, data_out(4096));
    let batch = near!(p, take_tx, p.conn, 64, 1 << 20).unwrap();
    near!(p, conn_failed, p.conn, "reset");
    p.poll();
    assert!(p.closed && p.done.is_empty());
    near!(p, logout);
    p.poll();
    assert_eq!(p.s.info().state, InitiatorSessionState::Ended);
    assert!(!p.actions.iter().any(|a| matches!(a, SessionAction::Ended(_))), "a command is still pending");
    near!(p, tx_done, p.conn, batch, 0);
    p.poll();
    assert_eq!(p.done[0].1.outcome, CommandOutcome::ConnectionLost { sent: true });
    assert_eq!(p.done[0].1.bufs[0][..], [7; 4096]);
    assert!(matches!(p.actions.last(), Some(SessionAction::Ended(_))));
}

#[test]
fn large_read_uses_its_buffer_directly_and_returns_it_on_failure() {
    let mut p = ScriptedTarget::up(config_without_pings());
    let read = p.command(1, read_buffer(65536));
    let sn = p.sn();
    let bytes = wire(&ResponsePdu::DataIn(data_in(read, sn, 0, 0, Some(0))), &vec![3; 65536]);
    p.feed(&bytes[..1000]);
    let batch = near!(p, take_rx, p.conn).unwrap();
    assert_eq!(batch.direct.as_ref().map(|b| b.len()), Some(65536 - 952));
    near!(p, conn_failed, p.conn, "reset");
    p.poll();
    assert!(p.done.is_empty());
    near!(p, rx_done, p.conn, batch, 0);
    p.poll();
    assert_eq!(
        (p.done[0].1.outcome.clone(), p.done[0].1.bufs[0].len()),
        (CommandOutcome::ConnectionLost { sent: true }, 65536)
    );
}
