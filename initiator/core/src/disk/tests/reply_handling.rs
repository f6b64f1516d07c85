//! Tests how each possible reply from a LUN affects the request.

use std::time::Duration;

use block::{Buf, Bufs, IoError, IoErrorKind, Op, Pool, Request};
use target_core::scsi::alua::AccessState;
use target_core::scsi::{self, LuChange, LuConfig};

use super::basics::{Rig, check_condition, config, with_status};
use crate::disk::*;
use crate::scsi::{CommandOutcome, CompletedCommand, Status};

fn rig(paths: u32) -> Rig {
    Rig::new(config(), DiskConfig::default(), paths)
}

fn read(offset: u64) -> Request {
    Request::read(offset, Bufs::from_iter([Buf::zeroed(512)]))
}

fn write(offset: u64, fill: u8) -> Request {
    Request::write(offset, Bufs::from_iter([Buf::copy_of(&[fill; 512])]), false)
}

/// Returns the result of the only submitted request.
#[track_caller]
fn only_result(rig: &mut Rig) -> Result<(), IoErrorKind> {
    assert_eq!(rig.finished.len(), 1, "{:?}", rig.disk);
    rig.finished.pop().unwrap().1.map_err(|e| e.kind)
}

#[test]
fn sense_data_and_status_map_to_io_errors() {
    let cases = [
        (check_condition(0x3, 0x1100), Err(IoErrorKind::Medium)),
        (check_condition(0x7, 0x2707), Err(IoErrorKind::NoSpace)),
        (check_condition(0x7, 0x2700), Err(IoErrorKind::ReadOnly)),
        (check_condition(0x5, 0x2100), Err(IoErrorKind::OutOfRange)),
        (with_status(Status::ReservationConflict), Err(IoErrorKind::ReservationConflict)),
        (check_condition(0x1, 0x1700), Ok(())),
    ];
    for (reply, want) in cases {
        let mut rig = rig(1);
        rig.script.push_back(reply.clone());
        rig.submit(write(0, 1));
        assert_eq!(only_result(&mut rig), want, "{reply:?}");
    }
}

#[test]
fn not_ready_or_write_protected_path_is_retried_on_another() {
    let other = IoErrorKind::Other;
    let replies = [
        (0x2, 0x3a00, other),
        (0x2, 0x0412, other),
        (0x2, 0x0403, other),
        (0x7, 0x2700, IoErrorKind::ReadOnly),
    ];

    for (key, asc, kind) in replies {
        for (paths, failing_paths, want) in [(1, 1, Err(kind)), (2, 1, Ok(())), (2, 2, Err(kind))] {
            let mut rig = rig(paths);
            for _ in 0..failing_paths {
                rig.script.push_back(check_condition(key, asc));
            }

            rig.submit(write(0, 1));
            assert_eq!(only_result(&mut rig), want, "{asc:x} from {failing_paths} of {paths} paths");
        }
    }
}

/// Models two nodes, one of which has restarted, so that its replicated device is briefly read-only.
#[test]
fn write_succeeds_if_only_one_path_is_write_protected() {
    let mut rig = rig(2);
    rig.down(0);

    let protect = |read_only| LuChange { read_only: Some(read_only), ..LuChange::default() };
    rig.target.unit.update(&protect(true)).unwrap();
    rig.up(0);
    rig.target.unit.update(&protect(false)).unwrap();
    assert_eq!(rig.write(0, 512, 1), Ok(()));

    // If the LUN is write-protected on all paths, the write fails.
    rig.target.unit.update(&protect(true)).unwrap();
    for path in 0..2 {
        rig.down(path);
        rig.up(path);
    }

    assert_eq!(rig.write(0, 512, 1).unwrap_err().kind, IoErrorKind::ReadOnly);
}

#[test]
fn refresh_finds_the_write_protection_of_a_disk_with_several_paths() {
    let mut rig = rig(2);

    for read_only in [true, false, true] {
        rig.target.unit.update(&LuChange { read_only: Some(read_only), ..LuChange::default() }).unwrap();
        rig.refresh();
        assert_eq!(rig.disk.info().features.read_only, read_only);
    }
}

#[test]
fn busy_path_still_counts_as_an_alternative_path() {
    let mut rig = rig(2);
    rig.script.extend([with_status(Status::Busy), check_condition(0x2, 0x3a00)]);
    rig.submit(write(0, 1));
    rig.wait(Duration::from_secs(5));
    assert_eq!(only_result(&mut rig), Ok(()));
}

#[test]
fn request_survives_a_reset_by_each_cluster_node() {
    let mut rig = rig(1);
    rig.script.extend(
        (0..base::NODES_MAX).flat_map(|_| [with_status(Status::TaskAborted), check_condition(0x6, 0x2903)]),
    );
    rig.submit(write(0, 1));
    rig.wait(Duration::from_secs(20));
    assert_eq!(only_result(&mut rig), Ok(()));
}

#[test]
fn transient_errors_are_retried() {
    for reply in [
        with_status(Status::Busy),
        with_status(Status::TaskSetFull),
        with_status(Status::TaskAborted),
        check_condition(0x2, 0x0401),
        check_condition(0xb, 0x4700),
        check_condition(0x6, 0x2900),
        check_condition(0x6, 0x2f00),
        check_condition(0x4, 0x4400),
        Some(CommandOutcome::TimedOut),
        Some(CommandOutcome::Aborted),
        Some(CommandOutcome::ConnectionLost { sent: true }),
    ] {
        let mut rig = rig(1);
        rig.script.push_back(reply.clone());
        rig.submit(write(0, 1));
        rig.wait(Duration::from_millis(1100));
        assert_eq!(only_result(&mut rig), Ok(()), "{reply:?}");
        assert_eq!(rig.read(0, 512), [1; 512]);
    }
}

#[test]
fn retries_are_bounded() {
    // Retries are limited by count or by time. Each case names the error that the caller then gets.
    for (reply, kind) in [
        (with_status(Status::Busy), IoErrorKind::TimedOut),
        (check_condition(0x2, 0x0401), IoErrorKind::TimedOut),
        (check_condition(0xb, 0x4700), IoErrorKind::Other),
        (check_condition(0x6, 0x2f00), IoErrorKind::Other),
        (check_condition(0x4, 0x4400), IoErrorKind::Medium),
        (Some(CommandOutcome::TimedOut), IoErrorKind::TimedOut),
    ] {
        let mut rig = rig(1);
        rig.script.extend(std::iter::repeat_n(reply.clone(), 100_000));
        rig.submit(read(0));
        rig.wait(Duration::from_secs(61));
        assert_eq!(only_result(&mut rig), Err(kind), "{reply:?}");

        rig.script.clear();
        assert_eq!(rig.read(0, 512), [0; 512]);
    }
}

#[test]
fn command_on_a_lost_path_is_retried_on_another() {
    let mut rig = rig(2);
    rig.script.push_back(Some(CommandOutcome::ConnectionLost { sent: true }));
    rig.submit(read(0));
    rig.wait(Duration::from_millis(1));
    assert_eq!(only_result(&mut rig), Ok(()));
    assert_eq!(rig.paths_used.len(), 2);
    assert_ne!(rig.paths_used[0], rig.paths_used[1]);

    rig.write(0, 512, 1).unwrap();
    let failed = rig.paths_used[0];
    rig.down(failed);
    rig.paths_used.clear();

    for _ in 0..10 {
        assert_eq!(rig.read(0, 512), [1; 512]);
    }

    assert!(rig.paths_used.iter().all(|&p| p != failed));
    rig.up(failed);
    rig.paths_used.clear();

    for _ in 0..10 {
        assert_eq!(rig.read(0, 512), [1; 512]);
    }

    assert!(
        rig.paths_used.contains(&0) && rig.paths_used.contains(&1),
        "both paths must be used again: {:?}",
        rig.paths_used
    );
}

/// The target may still execute commands that it received on the lost session.
#[test]
fn lost_write_is_retried_only_after_lun_reset() {
    let mut rig = rig(1);
    rig.script.push_back(Some(CommandOutcome::ConnectionLost { sent: true }));
    rig.submit(write(0, 1));
    rig.submit(write(512, 2));
    rig.wait(Duration::from_millis(100));
    assert_eq!(only_result(&mut rig), Ok(()), "writes to other blocks must not wait");

    rig.submit(write(0, 3));
    assert!(rig.finished.is_empty() && rig.events.is_empty());

    rig.down(0);
    rig.up(0);
    assert_eq!(rig.events, ["reset 0"], "the old connection is closed, so the reset needs no delay");
    assert_eq!(rig.finished.drain(..).map(|f| f.1).collect::<Vec<_>>(), [Ok(()), Ok(())]);
    assert_eq!(rig.read(0, 512), [3; 512]);
    assert!(!rig.disk.has_stale_writes());
}

#[test]
fn lost_write_is_retried_on_another_path_after_delay_and_reset() {
    let mut rig = rig(2);
    rig.script.push_back(Some(CommandOutcome::ConnectionLost { sent: true }));
    rig.submit(write(0, 1));

    let lost = rig.paths_used[0];
    let other = 1 - rig.paths_used[0];
    rig.down(lost);
    rig.wait(Duration::from_millis(990));
    assert!(rig.finished.is_empty() && rig.events.is_empty());

    rig.wait(Duration::from_millis(20));
    assert_eq!(rig.events, [format!("reset {other}")]);
    assert_eq!(only_result(&mut rig), Ok(()));
}

#[test]
fn lost_write_is_retried_after_a_minute_if_resets_are_refused() {
    let mut rig = rig(1);
    rig.reset_outcome = ResetOutcome::Refused;
    rig.script.push_back(Some(CommandOutcome::ConnectionLost { sent: true }));
    rig.submit(write(0, 1));
    rig.wait(Duration::from_secs(59));
    assert!(rig.finished.is_empty() && rig.events.len() == 6, "{:?}", rig.events);

    rig.wait(Duration::from_secs(2));
    assert_eq!(only_result(&mut rig), Ok(()));
}

#[test]
fn stale_writes_trigger_a_reset_before_the_first_write() {
    let mut rig = rig(1);
    rig.expect_stale_writes(0);
    rig.read(0, 512);
    assert!(rig.events.is_empty());

    rig.write(0, 512, 1).unwrap();
    rig.write(512, 512, 1).unwrap();
    assert_eq!(rig.events, ["reset 0"]);
}

#[test]
fn lun_reset_aborts_pending_commands_on_other_paths() {
    let mut rig = rig(3);
    rig.hold_replies = true;

    for i in 0..3 {
        rig.submit(read(i * 512));
    }

    let mut paths_used = std::mem::take(&mut rig.paths_used);
    paths_used.sort_unstable();
    assert_eq!(paths_used, [0, 1, 2]);

    rig.expect_stale_writes(0);
    rig.hold_replies = false;
    rig.submit(write(0, 1));
    assert!(rig.events.is_empty(), "pending commands must get time to complete");

    rig.wait(Duration::from_millis(600));
    assert_eq!(rig.events, ["reset 0", "abort 1", "abort 2"]);

    rig.release_replies();
    rig.run();
    assert_eq!(rig.finished.drain(..).filter(|f| f.1.is_ok()).count(), 4);
}

#[test]
fn path_selection_follows_alua_access_states() {
    let mut rig = rig(2);
    rig.target.unit.set_access_state(1, AccessState::ActiveNonOptimized, false);

    // The first command receives the unit attention for the change.
    rig.read(0, 512);
    rig.paths_used.clear();

    for _ in 0..10 {
        drop(rig.read(0, 512));
    }

    assert_eq!(rig.paths_used, [1; 10]);
    rig.target.unit.set_access_state(2, AccessState::Standby, false);

    for _ in 0..10 {
        drop(rig.read(0, 512));
    }

    assert_eq!(rig.paths_used.last(), Some(&0));
    rig.target.unit.set_access_state(1, AccessState::Unavailable, false);
    rig.submit(read(0));
    assert!(rig.finished.is_empty(), "the read must wait for a usable path");

    rig.target.unit.set_access_state(2, AccessState::ActiveOptimized, false);
    rig.wait(Duration::from_secs(10));
    assert_eq!(only_result(&mut rig), Ok(()));

    rig.target.unit.set_access_state(2, AccessState::Unavailable, false);
    rig.submit(read(0));
    rig.wait(Duration::from_secs(59));
    assert!(rig.finished.is_empty() && !rig.disk.waiting(rig.now).is_zero());

    rig.wait(Duration::from_secs(3));
    assert_eq!(only_result(&mut rig), Err(IoErrorKind::TimedOut));
}

#[test]
fn capacity_change_is_detected() {
    let mut rig = rig(1);
    rig.target.device.resize(16 << 20);
    rig.target.unit.resized(block::BlockDevice::geometry(&rig.target.device));
    rig.read(0, 512);
    assert_eq!(rig.events, ["changed"]);
    assert_eq!(rig.disk.info().geometry.size_bytes, 16 << 20);

    rig.write((16 << 20) - 512, 512, 1).unwrap();
    rig.target.unit.luns_changed();
    rig.read(0, 512);
    assert_eq!(rig.events, ["changed", "rescan 0"]);
}

#[test]
fn replaced_lun_is_not_written_to() {
    let mut rig = rig(1);
    rig.write(0, 512, 1).unwrap();
    rig.down(0);
    rig.submit(write(0, 2));

    let before = rig.target.unit.config().naa;
    let mut naa = before;
    naa[15] += 1;
    rig.target.unit.update(&LuChange { naa: Some(naa), ..LuChange::default() }).unwrap();
    rig.opcodes();
    rig.up(0);
    assert_eq!(only_result(&mut rig), Err(IoErrorKind::Gone));
    assert_eq!(rig.events, ["rescan 0"]);
    assert!(!rig.opcodes().contains(&0x2a));

    rig.target.unit.update(&LuChange { naa: Some(before), ..LuChange::default() }).unwrap();
    rig.wait(Duration::from_secs(6));
    rig.submit(write(0, 2));
    assert_eq!(only_result(&mut rig), Ok(()));
}

#[test]
fn session_outage_does_not_count_toward_the_retry_timeout() {
    let mut rig = rig(1);
    rig.down(0);
    rig.submit(write(0, 1));
    rig.wait(Duration::from_secs(100));
    assert!(rig.finished.is_empty());

    rig.up(0);
    rig.wait(Duration::from_secs(1));
    assert_eq!(only_result(&mut rig), Ok(()));
}

#[test]
fn automatic_flush_that_finds_no_space_fails_the_next_flush() {
    let mut rig = rig(1);
    rig.write(0, 512, 1).unwrap();

    // The LUN may have dropped the data, and report success for the next flush.
    rig.script.push_back(check_condition(0x7, 0x2707));
    rig.wait(Duration::from_secs(3));
    assert_eq!(rig.run_request(Request::flush()).1.map_err(|e| e.kind), Err(IoErrorKind::Medium));

    rig.run_request(Request::flush()).1.unwrap();
}

#[test]
fn retained_writes_are_flushed_by_size_and_idle_time() {
    let mut rig = rig(1);
    let buf = Buf::zeroed(1 << 20);
    let mut request = Request::write(0, Bufs::from_iter([buf]), false);

    for _ in 0..100 {
        request = rig.run_request(request).0;
    }

    let flushes = rig.opcodes().iter().filter(|&&c| c == 0x35).count();
    assert_eq!(flushes, 3, "expected one flush per 32 MiB");

    rig.wait(Duration::from_secs(3));
    assert_eq!(rig.opcodes(), [0x35], "an idle disk must flush its retained writes");

    rig.wait(Duration::from_secs(100));
    assert!(rig.opcodes().is_empty());
}

#[test]
fn advertised_but_rejected_unmap_and_write_same_fall_back() {
    // The LUN rejects UNMAP, and then WRITE SAME.
    let mut rig = rig(1);
    rig.script.extend([check_condition(0x5, 0x2000), None]);
    assert_eq!(rig.run_request(Request::new(Op::Discard, 0, 4096)).1, Ok(()));
    assert!(!rig.disk.info().features.discard);
    assert_eq!(rig.events, ["changed"]);

    rig.write(0, 4096, 5).unwrap();
    rig.opcodes();
    rig.script.extend([check_condition(0x5, 0x2400), check_condition(0x5, 0x2000), None]);
    assert_eq!(rig.run_request(Request::new(Op::WriteZeroes { unmap: true }, 0, 4096)).1, Ok(()));
    assert_eq!(rig.read(0, 4096), [0; 4096]);
    assert_eq!(rig.opcodes(), [0x2a, 0x28]);
}

#[test]
fn without_a_volatile_cache_nothing_is_flushed() {
    let lu = LuConfig { write_cache: false, ..config() };
    let mut rig = Rig::new(lu, DiskConfig::default(), 1);
    rig.write(0, 4096, 5).unwrap();
    rig.run_request(Request::flush()).1.unwrap();
    assert_eq!(rig.opcodes(), [0x2a]);

    rig.down(0);
    rig.up(0);
    assert!(!rig.opcodes().contains(&0x2a));
}

#[test]
fn removing_the_last_path_fails_pending_requests() {
    let mut rig = rig(1);
    rig.down(0);
    rig.submit(read(0));
    rig.remove(0);
    assert_eq!(only_result(&mut rig), Err(IoErrorKind::Gone));
    assert_eq!(rig.run_request(read(0)).1, Err(IoError::new(IoErrorKind::Gone)));
}

#[test]
fn reset_recovery_does_not_wait_for_aborted_commands() {
    let mut rig = rig(2);
    rig.write(0, 512, 1).unwrap();

    // Two commands that get no reply, one on each path.
    rig.script.extend([Some(CommandOutcome::TimedOut), Some(CommandOutcome::TimedOut)]);
    rig.hold_replies = true;
    rig.submit(read(0));
    rig.submit(read(512));
    rig.target.unit.reset(scsi::ResetKind::TargetCold);
    rig.hold_replies = false;
    rig.submit(read(1024));
    rig.wait(Duration::from_millis(10));
    assert_eq!(only_result(&mut rig), Ok(()), "the read must not wait for the aborted commands");
    let transfers = Vec::from_iter(rig.opcodes().into_iter().filter(|c| [0x28, 0x2a].contains(c)));
    assert_eq!(
        transfers,
        [0x2a, 0x28, 0x28, 0x28],
        "expected the write, the refused read, the read-back and the retry"
    );

    rig.release_replies();
    rig.wait(Duration::from_millis(10));
    assert_eq!(rig.finished.len(), 2);

    rig.finished.clear();
}

#[test]
fn reset_reported_to_an_unfinished_probe_is_verified_before_a_flush() {
    let mut rig = rig(1);
    rig.write(0, 512, 1).unwrap();
    rig.opcodes();

    // INQUIRY succeeds, TEST UNIT READY reports the reset, and BUSY then pauses the probe.
    rig.script.extend([None, check_condition(0x6, 0x2900), with_status(Status::Busy)]);
    rig.refresh();
    assert_eq!(rig.run_request(Request::flush()).1, Ok(()));
    assert_eq!(rig.opcodes(), [0x12, 0x28, 0x35], "the retained write must be read back before the flush");

    rig.write(512, 512, 2).unwrap();
    rig.opcodes();
    rig.wait(Duration::from_secs(1));
    assert!(!rig.opcodes().contains(&0x28), "the end of the probe must not report the reset again");
}

#[test]
fn power_on_reported_to_a_new_session_causes_one_verification() {
    let mut rig = rig(2);
    rig.write(0, 512, 1).unwrap();
    rig.down(0);
    rig.opcodes();
    rig.script.extend([None, check_condition(0x6, 0x2900)]);
    rig.up(0);
    assert_eq!(rig.run_request(Request::flush()).1, Ok(()));
    assert_eq!(rig.opcodes().iter().filter(|&&c| c == 0x28).count(), 1);
}

#[test]
fn scan_reports_a_reset_before_it_finishes() {
    let pool = Pool::default();
    let mut cx = DiskContext { now: base::Mono::ZERO, pool: &pool };
    let mut scan = LunScan::new();

    // REPORT LUNS reports a reset and is then rejected, so the scan probes LUN 0. The probe receives two unit attentions.
    for (key, asc, want) in
        [(0x6, 0x2900, Some(0)), (0x5, 0x2000, None), (0x6, 0x2903, Some(0)), (0x6, 0x2a09, None)]
    {
        let bufs = scan.poll_command(&mut cx).unwrap().data.into_bufs();
        scan.completed(&mut cx, CompletedCommand { outcome: check_condition(key, asc).unwrap(), bufs });
        assert_eq!(scan.take_reset(), want, "{asc:x}");
        assert_eq!(scan.finish(), None);
    }
}

/// A LUN whose disk hangs is reset repeatedly, and every path reports each reset.
#[test]
fn repeated_path_loss_before_verification_keeps_retained_writes() {
    let mut rig = rig(2);
    rig.write(0, 512, 1).unwrap();
    rig.paths_used.clear();
    rig.hold_replies = true;
    rig.submit(read(0));
    rig.hold_replies = false;

    let other = 1 - rig.paths_used[0];
    for _ in 0..50 {
        rig.down(other);
        rig.up(other);
    }

    assert!(rig.finished.is_empty());
    rig.release_replies();
    rig.run();
    assert_eq!(only_result(&mut rig), Ok(()));

    rig.opcodes();
    assert_eq!(rig.run_request(Request::flush()).1, Ok(()));
}
