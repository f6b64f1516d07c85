//! Tests that every nexus learns of a failed flush or FUA write.

use block::IoErrorKind;

use super::*;

const SYNC: [u8; 10] = [0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0];

#[test]
fn failed_flush_is_reported_once_to_every_nexus() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    *rig.fail.borrow_mut() = Some(IoErrorKind::Medium.into());
    rig.run(&mut a, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    rig.run(&mut a, &SYNC, b"", 0).expect_good();
    rig.run(&mut b, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    rig.run(&mut b, &SYNC, b"", 0).expect_good();

    // A nexus that attaches after the failure has lost nothing.
    rig.run(&mut rig.attach(3), &SYNC, b"", 0).expect_good();
}

#[test]
fn flush_concurrent_with_failed_flush_also_fails() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    let mut slow = rig.task(&mut b, &SYNC, b"", 0);
    let TaskStep::Io { op, .. } = rig.step(&mut slow, TaskInput::Start) else { panic!("no flush") };

    *rig.fail.borrow_mut() = Some(IoErrorKind::NoSpace.into());
    assert_eq!(rig.run(&mut a, &SYNC, b"", 0).status, Status::CheckCondition);

    let input = rig.io(op);
    assert!(matches!(rig.step(&mut slow, input), TaskStep::Done(r) if r.status == Status::CheckCondition));
}

#[test]
fn all_concurrent_flushes_of_a_nexus_fail_if_one_fails() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut slow: Vec<_> = (0..2).map(|_| rig.task(&mut a, &SYNC, b"", 0)).collect();
    for task in &mut slow {
        assert!(matches!(rig.step(task, TaskInput::Start), TaskStep::Io { .. }));
    }

    *rig.fail.borrow_mut() = Some(IoErrorKind::Medium.into());
    rig.run(&mut a, &SYNC, b"", 0).expect_sense(3, 0x0c00);

    for task in &mut slow {
        let input = rig.io(IoOp::Flush);
        assert!(matches!(rig.step(task, input), TaskStep::Done(r) if r.status == Status::CheckCondition));
    }

    rig.run(&mut a, &SYNC, b"", 0).expect_good();
}

#[test]
fn failure_of_aborted_flush_is_still_reported() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    let mut aborted = rig.task(&mut a, &SYNC, b"", 0);

    assert!(matches!(rig.step(&mut aborted, TaskInput::Start), TaskStep::Io { .. }));
    aborted.aborted_io_completed(Err(IoErrorKind::Medium.into()));
    drop(aborted);
    rig.run(&mut a, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    rig.run(&mut b, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    rig.run(&mut b, &SYNC, b"", 0).expect_good();
}

#[test]
fn flush_that_is_canceled_at_a_frozen_gate_fails_no_later_flush() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut aborted = rig.task(&mut a, &SYNC, b"", 0);

    assert!(matches!(rig.step(&mut aborted, TaskInput::Start), TaskStep::Io { .. }));
    aborted.aborted_io_completed(Err(IoErrorKind::Frozen.into()));
    drop(aborted);

    rig.run(&mut a, &SYNC, b"", 0).expect_good();
}

#[test]
fn failed_fua_write_is_reported_to_reconnecting_nexus() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    rig.run(&mut b, &SYNC, b"", 0).expect_good();
    rig.unit.detach(NexusId(2));
    *rig.fail.borrow_mut() = Some(IoErrorKind::Medium.into());

    let write = [0x2a, 0x08, 0, 0, 0, 0, 0, 0, 1, 0];
    rig.run(&mut a, &write, &[1; 512], 0).expect_sense(3, 0x0c00);

    let mut b = rig.attach(2);
    rig.run(&mut b, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    rig.run(&mut b, &SYNC, b"", 0).expect_good();

    // A failed write without FUA does not affect other nexuses.
    *rig.fail.borrow_mut() = Some(IoErrorKind::Medium.into());
    rig.run(&mut a, &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0], &[1; 512], 0).expect_sense(3, 0x0c00);
    rig.run(&mut b, &SYNC, b"", 0).expect_good();
}

#[test]
fn flush_error_is_reported_again_if_reply_may_be_lost() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    *rig.fail.borrow_mut() = Some(IoErrorKind::Medium.into());
    rig.run(&mut a, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    rig.unit.detach(NexusId(1));

    let mut a = rig.attach(1);
    rig.run(&mut a, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    rig.run(&mut a, &SYNC, b"", 0).expect_good();
    rig.unit.detach(NexusId(1));

    // The second reply may not have arrived either.
    let mut a = rig.attach(1);
    rig.run(&mut a, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    rig.unit.logged_out(NexusId(1));
    rig.unit.detach(NexusId(1));
    rig.run(&mut rig.attach(1), &SYNC, b"", 0).expect_good();
}

#[test]
fn flush_error_counts_as_delivered_after_a_full_command_window() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    *rig.fail.borrow_mut() = Some(IoErrorKind::Medium.into());
    rig.run(&mut a, &SYNC, b"", 0).expect_sense(3, 0x0c00);

    // More commands than fit into a session's window.
    for _ in 0..150 {
        drop(rig.run(&mut a, &SYNC, b"", 0).expect_good());
    }

    rig.unit.detach(NexusId(1));
    rig.run(&mut rig.attach(1), &SYNC, b"", 0).expect_good();
}

#[test]
fn failed_fua_write_does_not_consume_earlier_flush_error() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    *rig.fail.borrow_mut() = Some(IoErrorKind::NoSpace.into());
    assert_eq!(rig.run(&mut a, &SYNC, b"", 0).status, Status::CheckCondition);

    *rig.fail.borrow_mut() = Some(IoErrorKind::Medium.into());
    rig.run(&mut b, &[0x2a, 0x08, 0, 0, 0, 0, 0, 0, 1, 0], &[1; 512], 0).expect_sense(3, 0x0c00);
    rig.run(&mut b, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    rig.run(&mut b, &SYNC, b"", 0).expect_good();
}

#[test]
fn write_that_a_full_pool_refuses_fails_no_flush() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);

    *rig.fail.borrow_mut() = Some(IoErrorKind::NoSpace.into());
    rig.run(&mut a, &[0x2a, 0x08, 0, 0, 0, 0, 0, 0, 1, 0], &[1; 512], 0).expect_sense(7, 0x2707);

    rig.run(&mut b, &SYNC, b"", 0).expect_good();
}

#[test]
fn refused_flush_is_no_loss_for_an_initiator_that_verifies_its_writes() {
    #[derive(Debug)]
    struct Unknown;

    impl crate::scsi::ContinuitySource for Unknown {
        fn intact_since(&self) -> base::Mono {
            base::Mono::NEVER
        }

        fn wall_clock(&self, _: base::Mono) -> std::time::Duration {
            std::time::Duration::ZERO
        }
    }

    let rig = Rig::with_defaults();
    rig.unit.report_continuity(Box::new(Unknown));
    let [mut failing, mut verifying, mut other] = [1, 2, 3].map(|number| rig.attach(number));
    rig.run(&mut verifying, &[0x12, 1, 0xe7, 0, 64, 0], b"", 64).expect_good();

    for (error, status) in
        [(IoErrorKind::Fenced, Status::Good), (IoErrorKind::Medium, Status::CheckCondition)]
    {
        *rig.fail.borrow_mut() = Some(error.into());
        assert_eq!(rig.run(&mut failing, &SYNC, b"", 0).status, Status::CheckCondition);

        assert_eq!(rig.run(&mut verifying, &SYNC, b"", 0).status, status);
        rig.run(&mut other, &SYNC, b"", 0).expect_sense(3, 0x0c00);
    }
}
