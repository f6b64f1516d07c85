//! Tests of failures after login: cut connections, silence, commands that never complete, and multiple connections.

use std::time::Duration;

use initiator_core::scsi::CommandOutcome;
use initiator_core::session::{SessionAction, SessionEndReason};
use target_core::session::{AsyncEvent, CloseMode};

use super::fixture::{PairFixture, call_initiator, config};
use super::pattern;
use super::target_end::{TargetEnd, call_target};

/// Writes and reads back, retrying whatever is lost, and then logs out.
fn write_and_read_back(cut_after: Option<u64>) -> u64 {
    let mut c = config();
    c.settings.session.max_burst_len = 1024;
    c.settings.session.first_burst_len = 512;
    c.settings.session.initial_r2t = false;
    c.settings.header_digest = vec![iscsi::params::DigestKind::Crc32c];

    let mut r = PairFixture::new(c);
    r.cut_after = cut_after;
    r.run_until_idle();

    let data = [pattern(1, 512), pattern(2, 2560)];
    for _ in 0..20 {
        r.wait(Duration::from_secs(1));
        let writes = [r.write(0, &data[0]), r.write(100, &data[1])];
        let reads = [r.read(0, 512), r.read(100, 2560)];
        r.run_until_idle();

        let good = |r: &PairFixture, t: &u64| matches!(&r.done[t].outcome, CommandOutcome::Completed { status, .. } if *status == initiator_core::scsi::Status::Good);
        if writes.iter().all(|t| good(&r, t)) {
            for (token, data) in reads.iter().zip(&data) {
                if good(&r, token) {
                    assert!(r.expect_good(*token) == *data, "wrong data after a cut at {cut_after:?}");
                }
            }
            if reads.iter().all(|t| good(&r, t)) {
                let cuts = usize::from(cut_after.is_some() && r.cut_after.is_none());
                let downs = r.actions.iter().filter(|a| matches!(a, SessionAction::Down { .. })).count();
                assert!(downs <= cuts && r.login_count() == downs + 1);

                let moved = r.bytes_transferred;
                r.finish();
                return moved;
            }
        }
    }

    panic!("the session did not recover after a cut at {cut_after:?}: {:?}", r.actions);
}

#[test]
fn connection_loss_at_any_byte_loses_no_acknowledged_data_long_running() {
    let total_bytes = write_and_read_back(None);
    assert!(total_bytes > 8000, "{total_bytes}");

    for at in 1..total_bytes {
        write_and_read_back(Some(at));
    }
}

#[test]
fn several_connections_carry_one_session() {
    let mut c = config();
    c.connections = 4;

    let mut far = TargetEnd::new(2);
    far.dir.params.session.max_connections = 3;

    let mut r = PairFixture::with(c, far, 5);
    r.chunk_bytes_max = 4000;
    r.up();
    assert_eq!(r.s.info().connections.len(), 3);
    assert_eq!(r.target.m.sessions().count(), 1);

    for round in 0..40 {
        let all: Vec<_> = (0..8u64)
            .map(|i| {
                let data = pattern(round * 8 + i, 1024 * (1 + i as usize * 9));
                (r.write(i * 512, &data), data)
            })
            .collect();
        for (i, (token, data)) in all.into_iter().enumerate() {
            r.expect_good(token);
            let token = r.read(i as u64 * 512, data.len());
            assert!(r.expect_good(token) == data);
        }
    }

    assert!(r.target.m.sessions().next().unwrap().connections.len() == 3);
    let last = r.s.info().connections[2].0;
    let token = r.read(0, 4096);
    r.cut(last);
    r.wait(Duration::from_secs(1));
    assert!(r.done.contains_key(&token));
    assert_eq!(r.login_count(), 2);
    assert_eq!(r.s.info().connections.len(), 3);

    r.clear_unit_attentions();
    r.finish();
}

#[test]
fn commands_beyond_the_window_are_queued() {
    let mut far = TargetEnd::new(2);
    far.dir.queue = 4;

    let mut r = PairFixture::with(config(), far, 1);
    r.up();
    r.target.holds_commands = true;

    let tokens: Vec<_> = (0..300).map(|i| r.read(i, 512)).collect();
    r.run_until_idle();
    assert!(r.target.held.len() <= 5, "{}", r.target.held.len());

    let mut rng = base::random::SeededRandom::new(4);
    let now = r.now;
    r.target.release(now, |n| base::Entropy::below(&mut rng, n as u64) as usize);

    for t in tokens {
        drop(r.expect_good(t));
    }

    r.finish();
}

#[test]
fn timed_out_command_is_aborted_while_others_continue() {
    let mut r = PairFixture::new(config());
    r.up();
    r.target.holds_commands = true;

    let stuck = r.read(0, 512);
    r.run_until_idle();
    r.target.holds_commands = false;

    let fine = r.read(0, 512);
    r.expect_good(fine);
    r.wait(Duration::from_secs(31));
    assert_eq!(r.outcome(stuck).outcome, CommandOutcome::TimedOut);
    assert_eq!((r.login_count(), r.s.info().stats.tmf_cmd_pdus), (1, 1));

    let fine = r.read(0, 512);
    r.expect_good(fine);
    r.finish();
}

#[test]
fn lun_reset_aborts_only_commands_of_that_lun() {
    use iscsi::pdu::{TmfFunction, TmfResponse};

    let mut r = PairFixture::new(config());
    r.up();
    r.target.holds_commands = true;

    let stuck = r.read(0, 512);
    let elsewhere = r.submit(1, [0; 16], initiator_core::scsi::CommandData::None);
    r.run_until_idle();
    call_initiator!(r, manage, 7, TmfFunction::LogicalUnitReset, 0);
    r.run_until_idle();

    let answered = r
        .actions
        .iter()
        .any(|a| matches!(a, SessionAction::Managed { token: 7, response: Some(TmfResponse::Complete) }));

    assert!(answered, "{:?}", r.actions);
    assert_eq!(r.outcome(stuck).outcome, CommandOutcome::Aborted);
    assert!(!r.done.contains_key(&elsewhere));

    let now = r.now;
    r.target.release(now, |_| 0);
    r.outcome(elsewhere);
    r.finish();
}

#[test]
fn silent_target_times_out_and_session_recovers() {
    let mut r = PairFixture::new(config());
    r.up();

    let before = r.s.info().stats.noop_rx_pdus;
    r.wait(Duration::from_secs(60));
    assert_eq!(r.login_count(), 1);
    assert!(r.s.info().stats.noop_rx_pdus >= before + 11);

    r.stalled = true;
    let token = r.write(0, &pattern(1, 4096));
    r.wait(Duration::from_secs(11));
    assert!(
        matches!(r.actions.last(), Some(SessionAction::Down { reason }) if reason.contains("no reply to a ping"))
    );
    assert!(matches!(r.done[&token].outcome, CommandOutcome::ConnectionLost { .. }));

    r.wait(Duration::from_secs(130));
    let timed_out = r.actions.iter().filter(|a| matches!(a, SessionAction::ReplacementTimedOut)).count();
    assert_eq!(timed_out, 1);

    r.stalled = false;
    r.wait(Duration::from_secs(21));
    assert_eq!((r.login_count(), r.s.info().stats.recoveries), (2, 1));

    r.clear_unit_attentions();
    r.finish();
}

#[test]
fn pings_of_the_target_are_answered() {
    let mut far = TargetEnd::new(2);
    far.dir.nop = (3, 2);

    let mut c = config();
    c.timeouts.ping_interval = Duration::ZERO;

    let mut r = PairFixture::with(c, far, 1);
    r.up();
    r.wait(Duration::from_secs(60));
    assert_eq!(r.login_count(), 1);
    assert!(r.s.info().stats.noop_rx_pdus >= 15);

    r.finish();
}

#[test]
fn initiator_logs_in_again_after_target_closes_session() {
    for how in [CloseMode::AsyncLogout { seconds: 10 }, CloseMode::DropNow] {
        let mut r = PairFixture::new(config());
        r.up();
        r.target.holds_commands = true;

        let token = r.read(0, 512);
        r.run_until_idle();

        let id = r.target.m.sessions().next().unwrap().id;
        call_target!(r.target, r.now, close_session, id, how);

        let waits = r.read(0, 512);
        r.run_until_idle();

        let now = r.now;
        r.target.release(now, |_| 0);
        r.wait(Duration::from_secs(8));
        assert_eq!(r.login_count(), 2, "{how:?} {:?}", r.actions);

        if matches!(how, CloseMode::AsyncLogout { .. }) {
            // The command in flight had time to complete.
            r.expect_good(token);
            assert_eq!(r.s.info().stats.logout_rsp_pdus, 1);
        }

        assert!(r.done.contains_key(&waits));
        r.clear_unit_attentions();

        // The session must not keep retrying if the target was removed after it closed the session.
        let id = r.target.m.sessions().next().unwrap().id;
        call_target!(r.target, r.now, close_session, id, how);
        r.target.dir.refusal = Some(target_core::session::LoginRefusal::Removed);
        r.wait(Duration::from_secs(30));
        assert_eq!(r.ended, Some(SessionEndReason::Dropped));

        r.finish();
    }
}

#[test]
fn async_lun_events_are_forwarded() {
    let mut r = PairFixture::new(config());
    r.up();

    let id = r.target.m.sessions().next().unwrap().id;
    let sense = vec![0x70, 0, 6, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x2a, 9, 0, 0, 0, 0];
    call_target!(r.target, r.now, send_async, id, AsyncEvent::Scsi { lun: 1 << 48, sense: sense.clone() });
    r.run_until_idle();

    let Some(SessionAction::LunEvent { lun, sense: got }) = r.actions.last() else {
        panic!("{:?}", r.actions)
    };

    assert_eq!((*lun, got), (1 << 48, &sense));
    r.finish();
}
