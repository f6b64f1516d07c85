//! Tests what becomes of unflushed writes if the LUN loses its cache, or another host overwrites them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::Mono;
use block::write_journal::HeapMemory;
use block::{Buf, Bufs, IoErrorKind, Op, Request};
use target_core::scsi::{ContinuitySource, ResetKind};
use world::FaultConfig;
use world::disk::{CrashPolicy, InFlightPolicy};

use super::basics::{Rig, config};
use super::mock_target::{LUN, MockTarget};
use crate::disk::DiskConfig;
use crate::scsi::{Command, CommandData, cdb};

const WRITE_10: u8 = 0x2a;

#[derive(Debug, Default)]
struct TargetHistory {
    intact_since: Mono,
    /// The time that has passed at the target while the initiator's clock stood still.
    pause: Duration,
}

#[derive(Clone, Debug, Default)]
struct SharedHistory(Arc<Mutex<TargetHistory>>);

impl ContinuitySource for SharedHistory {
    fn intact_since(&self) -> Mono {
        self.0.lock().unwrap().intact_since
    }

    fn wall_clock(&self, now: Mono) -> Duration {
        now.since(Mono::ZERO) + self.0.lock().unwrap().pause
    }
}

/// Returns a disk with an unflushed write of ones to block 0. With `history`, the LUN has a cache continuity page.
fn rig_with_unflushed_write(history: Option<&SharedHistory>) -> Rig {
    journaled_rig_with_unflushed_write(history).0
}

fn journaled_rig_with_unflushed_write(history: Option<&SharedHistory>) -> (Rig, HeapMemory) {
    let target = MockTarget::new(config(), FaultConfig::reliable(8 << 20, 512));
    if let Some(history) = history {
        target.unit.report_continuity(Box::new(history.clone()));
    }

    let mut rig = Rig::on(target, DiskConfig::default(), 1);
    let memory = HeapMemory::new(4096);
    rig.restart(&memory);

    rig.wait(Duration::from_secs(10));
    rig.write(0, 512, 1).unwrap();
    rig.wait(Duration::from_millis(100));
    (rig, memory)
}

fn write_twos_from_another_host(rig: &mut Rig) {
    let session = rig.target.login(9);

    // The first attempt gets the new session's unit attention.
    for _ in 0..2 {
        let data = CommandData::Out(Bufs::from_iter([Buf::copy_of(&[2; 512])]));
        let write = Command { lun: LUN, cdb: cdb::write(0, 1, true), data, timeout: Duration::from_secs(1) };
        rig.target.command(session, 0, &write);
        rig.target.advance(rig.now);
        rig.target.replies.clear();
    }
}

fn lose_cache(rig: &mut Rig) {
    rig.target.device.crash_with(CrashPolicy::LoseAll, InFlightPolicy::Fail);
}

fn reconnect(rig: &mut Rig) {
    rig.opcodes();
    rig.down(0);
    rig.up(0);
    assert!(!rig.opcodes().contains(&WRITE_10), "a completed write was sent again");
}

fn flush(rig: &mut Rig) -> Result<(), IoErrorKind> {
    rig.run_request(Request::flush()).1.map_err(|error| error.kind)
}

#[test]
fn reconnect_without_a_loss_fails_no_flush() {
    let mut rig = rig_with_unflushed_write(None);
    reconnect(&mut rig);

    assert_eq!(flush(&mut rig), Ok(()));
}

#[test]
fn lost_write_fails_one_flush() {
    let mut rig = rig_with_unflushed_write(None);
    lose_cache(&mut rig);
    reconnect(&mut rig);

    // The automatic flush must not consume the error.
    rig.wait(Duration::from_secs(60));
    assert_eq!(rig.events, ["writes lost"]);
    assert_eq!([flush(&mut rig), flush(&mut rig)], [Err(IoErrorKind::Medium), Ok(())]);
}

#[test]
fn lost_zeroes_are_found_in_any_part_of_a_large_range() {
    let mut rig = rig_with_unflushed_write(None);
    rig.write(3 << 20, 512, 1).unwrap();
    flush(&mut rig).unwrap();

    rig.run_request(Request::new(Op::WriteZeroes { unmap: false }, 4096, 4 << 20)).1.unwrap();
    lose_cache(&mut rig);
    reconnect(&mut rig);
    assert_eq!(flush(&mut rig), Err(IoErrorKind::Medium));
}

#[test]
fn overwritten_write_counts_as_lost_without_a_continuity_page() {
    let mut rig = rig_with_unflushed_write(None);
    write_twos_from_another_host(&mut rig);
    reconnect(&mut rig);

    assert_eq!(flush(&mut rig), Err(IoErrorKind::Medium));
    assert_eq!(rig.read(0, 512), [2; 512]);
}

#[test]
fn overwritten_write_fails_no_flush_on_an_intact_lun() {
    let mut rig = rig_with_unflushed_write(Some(&SharedHistory::default()));
    write_twos_from_another_host(&mut rig);
    reconnect(&mut rig);
    rig.target.unit.reset(ResetKind::LogicalUnit);

    assert_eq!(flush(&mut rig), Ok(()));
    assert_eq!(rig.read(0, 512), [2; 512]);
}

#[test]
fn write_from_before_the_intact_period_is_compared() {
    for (is_lost, expected) in [(false, Ok(())), (true, Err(IoErrorKind::Medium))] {
        let history = SharedHistory::default();
        let mut rig = rig_with_unflushed_write(Some(&history));
        history.0.lock().unwrap().intact_since = rig.now;
        if is_lost {
            lose_cache(&mut rig);
        }

        reconnect(&mut rig);
        assert_eq!(flush(&mut rig), expected);
    }
}

#[test]
fn loss_is_found_after_this_host_was_paused() {
    let history = SharedHistory::default();
    let mut rig = rig_with_unflushed_write(Some(&history));

    // The target lost power during the pause, and has been running again for ten seconds.
    history.0.lock().unwrap().pause = Duration::from_secs(3600);
    lose_cache(&mut rig);
    reconnect(&mut rig);

    assert_eq!(flush(&mut rig), Err(IoErrorKind::Medium));
}

#[test]
fn outage_beyond_the_replacement_timeout_fails_a_flush_only_after_a_loss() {
    for (is_lost, expected) in [(false, Ok(())), (true, Err(IoErrorKind::Medium))] {
        let mut rig = rig_with_unflushed_write(None);
        rig.down(0);
        rig.fail(0);
        rig.wait(Duration::from_secs(300));
        if is_lost {
            lose_cache(&mut rig);
        }

        rig.up(0);
        assert_eq!(flush(&mut rig), expected);
    }
}

#[test]
fn restarted_process_fails_a_flush_only_after_a_loss() {
    for (is_lost, expected) in [(false, Ok(())), (true, Err(IoErrorKind::Medium))] {
        let (mut rig, memory) = journaled_rig_with_unflushed_write(None);
        rig.restart(&memory);
        if is_lost {
            lose_cache(&mut rig);
        }

        rig.restart(&memory);
        assert_eq!(flush(&mut rig), expected);
    }
}

#[test]
fn loss_that_only_the_automatic_flush_has_passed_survives_a_restart() {
    let (mut rig, memory) = journaled_rig_with_unflushed_write(None);
    lose_cache(&mut rig);
    reconnect(&mut rig);
    rig.wait(Duration::from_secs(60));

    rig.restart(&memory);
    assert_eq!(flush(&mut rig), Err(IoErrorKind::Medium));

    rig.disk.forget_loss();
    rig.restart(&memory);
    assert_eq!(flush(&mut rig), Ok(()));
}

#[test]
fn write_in_flight_at_a_restart_is_not_mistaken_for_a_loss() {
    for fua in [false, true] {
        let (mut rig, memory) = journaled_rig_with_unflushed_write(None);
        rig.hold_replies = true;
        rig.submit(Request::write(0, Bufs::from_iter([Buf::copy_of(&[3; 512])]), fua));

        rig.restart(&memory);
        assert_eq!((flush(&mut rig), rig.read(0, 512)), (Ok(()), vec![3; 512]));
    }
}

#[test]
fn flushed_write_is_not_compared_after_a_restart() {
    let (mut rig, memory) = journaled_rig_with_unflushed_write(None);
    flush(&mut rig).unwrap();
    write_twos_from_another_host(&mut rig);

    rig.restart(&memory);
    assert_eq!(flush(&mut rig), Ok(()));
}

#[test]
fn restarted_process_trusts_the_continuity_page_unless_the_host_was_paused() {
    for (pause, expected) in [(0, Ok(())), (3600, Err(IoErrorKind::Medium))] {
        let history = SharedHistory::default();
        let (mut rig, memory) = journaled_rig_with_unflushed_write(Some(&history));
        write_twos_from_another_host(&mut rig);
        history.0.lock().unwrap().pause = Duration::from_secs(pause);

        rig.restart(&memory);
        assert_eq!(flush(&mut rig), expected);
    }
}
