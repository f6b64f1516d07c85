//! Tests reservations and access states from the initiator's point of view.

use super::*;
use crate::scsi::alua::AccessState;
use crate::scsi::handler::MediumAccess;
use crate::scsi::reservation::{CdbSelector, ConflictRule, RULES};

const TUR: [u8; 6] = [0; 6];

fn prout(action: u8, kind: u8) -> Vec<u8> {
    vec![0x5f, action, kind, 0, 0, 0, 0, 0, 24, 0]
}

fn pr_out_parameters(key: u64, action_key: u64, flags: u8) -> Vec<u8> {
    let mut v = [key.to_be_bytes(), action_key.to_be_bytes()].concat();
    v.extend([0, 0, 0, 0, flags, 0, 0, 0]);
    v
}

#[track_caller]
fn expect_conflict(a: &TestReply) {
    assert_eq!(a.status, Status::ReservationConflict, "{a:02x?}");
    assert!(a.sense.is_empty() && a.data.is_empty());
}

/// Commands such as reservations and atomic writes are rejected, because only one of the two nodes would know about them.
#[test]
fn dual_node_lun_rejects_commands_that_need_shared_state() {
    let rig = Rig::new(LuConfig { is_shared: true, node_index: 1, ..LuConfig::default() });
    let mut at = rig.attach(1);

    for opcode in [0x16, 0x17, 0x56, 0x57, 0x5e, 0x5f, 0x89, 0x8b, 0x9c, 0x04, 0x48, 0x15, 0x55] {
        let mut cdb =
            vec![0; crate::scsi::commands::table().find(|e| e.opcode() == opcode).unwrap().usage.len()];
        cdb[0] = opcode;

        let reply = rig.run(&mut at, &cdb, b"", 0);
        assert_eq!(reply.fixed_sense().0, 5, "{opcode:#x}");
        assert!(matches!(reply.fixed_sense().1, 0x2000 | 0x2400), "{opcode:#x}: {reply:02x?}");

        // REPORT SUPPORTED OPERATION CODES does not list them either.
        let all =
            rig.run(&mut at, &[0xa3, 0x0c, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0, 0], b"", 0xffff).expect_good();
        assert!(all[4..].chunks(8).all(|command| command[0] != opcode), "{opcode:#x}");
    }

    let limits = rig.run(&mut at, &[0x12, 1, 0xb0, 0, 0xff, 0], b"", 255).expect_good();
    assert_eq!((limits[5], &limits[44..]), (0, &[0; 20][..]), "COMPARE AND WRITE, and atomic writes");

    // Each node numbers its first portal group 1, but initiators see two distinct groups.
    rig.unit.set_port_groups(&[1]);
    let groups = rig.run(&mut at, &[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 0xff, 0, 0, 0], b"", 255);
    let groups = if groups.status == Status::Good {
        groups.expect_good()
    } else {
        rig.run(&mut at, &[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 0xff, 0, 0, 0], b"", 255).expect_good()
    };

    assert_eq!(groups[4..8], [0, 0x8f, 0x80, 1], "active/optimized");
}

#[test]
fn the_command_table_and_the_reservation_table_agree() {
    for e in crate::scsi::commands::table() {
        let mut rows: Vec<&ConflictRule> = RULES.iter().filter(|r| r.opcode == e.opcode()).collect();
        if let Some(action) = e.service_action {
            rows.retain(|r| !matches!(r.selector, CdbSelector::Action(a) if u16::from(a) != action));
            rows.truncate(1);
        }

        assert!(!rows.is_empty(), "{} has no row", e.name);
        let columns = |r: &ConflictRule| (r.legacy, r.write_exclusive, r.exclusive_access);

        if let Some(write) = e.class() {
            assert!(rows.iter().all(|r| columns(r) == (false, !write, false)), "{}", e.name);
        }

        let strictest = rows.iter().map(|r| columns(r)).min().unwrap_or_default();
        match e.access {
            MediumAccess::Always => assert!(strictest.1 && strictest.2, "{}", e.name),
            MediumAccess::CheckedByHandler => {
                assert!(rows.len() > 1 || strictest == (true, true, true), "{}", e.name);
            }
            MediumAccess::Read => assert!(strictest <= (false, true, false), "{}", e.name),
            MediumAccess::Write => assert_eq!(strictest, (false, false, false), "{}", e.name),
        }
    }
}

#[test]
fn reservation_and_release_take_effect_immediately_for_others() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    let read = cdb10(0x28, 0, 0, 1);
    let write = cdb10(0x2a, 0, 0, 1);

    // Warm up the fast path for both reads and writes.
    for at in [&mut a, &mut b] {
        rig.run(at, &read, b"", 512).expect_good();
        rig.run(at, &write, &[1; 512], 0).expect_good();
    }

    let registered = rig.run(&mut a, &prout(6, 0), &pr_out_parameters(0, 7, 0), 0);
    assert_eq!(registered.transfer_len, 24);

    registered.expect_good();
    rig.run(&mut a, &prout(1, 1), &pr_out_parameters(7, 0, 0), 0).expect_good();
    expect_conflict(&rig.run(&mut b, &write, &[2; 512], 0));

    for _ in 0..2 {
        rig.run(&mut b, &read, b"", 512).expect_good();
        expect_conflict(&rig.run(&mut b, &write, &[2; 512], 0));
    }

    rig.run(&mut a, &write, &[3; 512], 0).expect_good();
    rig.run(&mut a, &prout(2, 1), &pr_out_parameters(7, 0, 0), 0).expect_good();
    rig.run(&mut a, &prout(1, 3), &pr_out_parameters(7, 0, 0), 0).expect_good();
    expect_conflict(&rig.run(&mut b, &read, b"", 512));
    rig.run(&mut b, &TUR, b"", 0).expect_good();
    rig.run(&mut b, &[0x12, 0, 0, 0, 36, 0], b"", 36).expect_good();
    assert_eq!(rig.peek(0, 512), [3; 512]);

    rig.run(&mut a, &prout(3, 0), &pr_out_parameters(7, 0, 0), 0).expect_good();
    rig.run(&mut b, &write, &[4; 512], 0).expect_good();
}

#[test]
fn unit_attentions_follow_sam_precedence() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    rig.run(&mut a, &prout(6, 0), &pr_out_parameters(0, 7, 0), 0).expect_good();
    rig.run(&mut b, &prout(6, 0), &pr_out_parameters(0, 8, 0), 0).expect_good();
    rig.run(&mut a, &prout(1, 6), &pr_out_parameters(7, 0, 0), 0).expect_good();
    rig.run(&mut a, &prout(4, 1), &pr_out_parameters(7, 7, 0), 0).expect_good();

    // The type change raises a unit attention for `b`, but the reservation conflict takes precedence.
    expect_conflict(&rig.run(&mut b, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0));
    rig.unit.reset(ResetKind::LogicalUnit);
    rig.run(&mut b, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_sense(6, 0x2903);
    expect_conflict(&rig.run(&mut b, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0));
    rig.run(&mut a, &TUR, b"", 0).expect_sense(6, 0x2903);
    rig.run(&mut a, &prout(3, 0), &pr_out_parameters(7, 0, 0), 0).expect_good();
    rig.run(&mut b, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_sense(6, 0x2a03);
    rig.run(&mut b, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_good();
}

#[test]
fn preempt_and_abort_waits_for_aborted_tasks_and_stable_storage() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    rig.run(&mut a, &prout(0, 0), &pr_out_parameters(0, 7, 1), 0).expect_good();
    rig.run(&mut b, &prout(0, 0), &pr_out_parameters(0, 8, 1), 0).expect_good();
    assert_eq!(*rig.persisted.borrow(), 2);
    rig.run(&mut a, &prout(1, 3), &pr_out_parameters(7, 0, 0), 0).expect_good();
    let mut task = rig.task(&mut b, &prout(5, 1), &pr_out_parameters(8, 7, 0), 0);
    assert!(
        matches!(rig.step(&mut task, TaskInput::Start), TaskStep::Persist),
        "the change must be persisted first"
    );
    assert!(task.outlives_abort(), "the change must become durable even if the command is aborted");
    let before = rig.unit.durable_state();
    let mut report = rig.task(&mut b, &[0x5e, 0, 0, 0, 0, 0, 0, 0, 64, 0], b"", 64);
    assert!(
        matches!(rig.step(&mut report, TaskInput::Start), TaskStep::Wait),
        "state that a crash could roll back must not be reported"
    );
    rig.run(&mut a, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_good();
    let step = rig.step(&mut task, TaskInput::Persisted(Ok(())));
    let TaskStep::Abort(victims) = step else { panic!("must abort") };
    assert_eq!(victims, AbortScope::Nexuses(vec![NexusId(1)]));
    let TaskStep::Done(reply) = rig.step(&mut report, TaskInput::Woken) else { panic!("must be done") };
    assert_eq!(TestReply::from(reply).data[4..16], [0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 8]);
    expect_conflict(&rig.run(&mut a, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0));
    let TaskStep::Done(reply) = rig.step(&mut task, TaskInput::Aborted) else { panic!("must be done") };
    TestReply::from(reply).expect_good();
    rig.run(&mut a, &TUR, b"", 0).expect_sense(6, 0x2a05);

    let other = Rig::with_defaults();
    other.unit.restore(&before).unwrap();
    assert_eq!(other.unit.durable_state(), before);
    let mut a = other.attach(1);
    expect_conflict(&other.run(&mut a, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0));
    let mut b = other.attach(2);
    other.run(&mut b, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_good();
}

#[test]
fn reservation_change_that_cannot_be_persisted_is_rolled_back() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let failed = || TaskInput::Persisted(Err(IoError::new(block::IoErrorKind::NoSpace)));
    let mut task = rig.task(&mut a, &prout(0, 0), &pr_out_parameters(0, 7, 1), 0);

    assert!(matches!(rig.step(&mut task, TaskInput::Start), TaskStep::Persist));
    let TaskStep::Done(reply) = rig.step(&mut task, failed()) else { panic!("must be done") };
    TestReply::from(reply).expect_sense(4, 0x4400);
    expect_conflict(&rig.run(&mut a, &prout(2, 1), &pr_out_parameters(7, 0, 0), 0));
    rig.run(&mut a, &prout(0, 0), &pr_out_parameters(0, 7, 1), 0).expect_good();
    rig.run(&mut a, &prout(1, 1), &pr_out_parameters(7, 0, 0), 0).expect_good();

    // A RELEASE that fails to persist never allows others to write, even briefly.
    let mut b = rig.attach(2);
    let mut task = rig.task(&mut a, &prout(2, 1), &pr_out_parameters(7, 0, 0), 0);
    assert!(matches!(rig.step(&mut task, TaskInput::Start), TaskStep::Persist));

    expect_conflict(&rig.run(&mut b, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0));
    let TaskStep::Done(reply) = rig.step(&mut task, failed()) else { panic!("must be done") };
    TestReply::from(reply).expect_sense(4, 0x4400);
    expect_conflict(&rig.run(&mut b, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0));

    // Repeating the RESERVE changes nothing, but persists the state again because stable storage may hold something else.
    assert_eq!(*rig.persisted.borrow(), 2);
    for written in [3, 3] {
        rig.run(&mut a, &prout(1, 1), &pr_out_parameters(7, 0, 0), 0).expect_good();
        assert_eq!(*rig.persisted.borrow(), written);
    }

    rig.run(&mut a, &prout(2, 1), &pr_out_parameters(7, 0, 0), 0).expect_good();
    rig.run(&mut b, &cdb10(0x2a, 0, 0, 1), &[1; 512], 0).expect_good();
}

#[test]
fn corrupt_state_is_rejected_with_reason() {
    let rig = Rig::with_defaults();
    for (bytes, text) in [
        (&b""[..], "invalid LUN state"),
        (b"{}{", "invalid LUN state"),
        (br#"{"persistent_reservations":null,"x":1}"#, "unknown field"),
        (
            br#"{"persistent_reservations":{"version":9,"registrations":[],"reservation":null}}"#,
            "unknown format version 9",
        ),
    ] {
        let error = rig.unit.restore(bytes).unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }

    rig.unit.restore(&rig.unit.durable_state()).unwrap();
}

#[test]
fn scsi2_reservations_end_with_their_nexus_and_with_resets() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    let reserve = [0x16, 0, 0, 0, 0, 0];
    let release = [0x17, 0, 0, 0, 0, 0];

    rig.run(&mut a, &reserve, b"", 0).expect_good();
    expect_conflict(&rig.run(&mut b, &reserve, b"", 0));
    expect_conflict(&rig.run(&mut b, &TUR, b"", 0));
    expect_conflict(&rig.run(&mut b, &[0x1a, 0, 0x3f, 0, 255, 0], b"", 255));
    rig.run(&mut b, &release, b"", 0).expect_good();
    expect_conflict(&rig.run(&mut b, &cdb10(0x28, 0, 0, 1), b"", 512));
    rig.unit.detach(NexusId(1));
    rig.run(&mut b, &[0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0], b"", 0).expect_good();

    let mut a = rig.attach_quietly(1);
    expect_conflict(&rig.run(&mut a, &TUR, b"", 0));
    rig.unit.reset(ResetKind::TargetWarm);
    rig.run(&mut a, &TUR, b"", 0).expect_sense(6, 0x2902);
    rig.run(&mut a, &reserve, b"", 0).expect_good();

    for bad in [0x10, 0x01, 0x0e] {
        rig.run(&mut a, &[0x16, bad, 0, 0, 0, 0], b"", 0).expect_sense(5, 0x2400);
    }
}

#[test]
fn persistent_reserve_in_has_four_service_actions() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);

    for action in 0..32u8 {
        let reply = rig.run(&mut a, &[0x5e, action, 0, 0, 0, 0, 0, 0x40, 0, 0], b"", 0x4000);
        if action < 4 {
            assert!(reply.expect_good().len() >= 8);
        } else {
            reply.expect_sense(5, 0x2400);
        }
    }

    rig.run(&mut a, &prout(8, 0), &pr_out_parameters(0, 0, 0), 0).expect_sense(5, 0x2400);
}

#[test]
fn parameter_lists_of_every_length_are_answered() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);

    for n in 0..40u8 {
        for declared in [n, n + 1] {
            let mut cdb = prout(6, 0);
            cdb[8] = declared;

            let reply = rig.run(&mut a, &cdb, &vec![0; n.into()], 0);
            if (n, declared) == (24, 24) {
                reply.expect_good();
            } else {
                reply.expect_sense(5, 0x1a00);
            }
        }
    }

    let mut huge = prout(7, 0);
    huge[5..9].fill(0xff);
    rig.run(&mut a, &huge, &[0; 24], 0).expect_sense(5, 0x1a00);
}

#[test]
fn alua_states_reject_commands_and_raise_unit_attentions() {
    let rig = Rig::with_defaults();
    let mut a = rig.attach(1);
    rig.unit.set_port_groups(&[1, 2]);

    let read = cdb10(0x28, 0, 0, 1);
    rig.run(&mut a, &read, b"", 512).expect_good();

    for (state, asc) in [
        (AccessState::Standby, 0x040b),
        (AccessState::Unavailable, 0x040c),
        (AccessState::Transitioning, 0x040a),
    ] {
        rig.unit.set_access_state(1, state, false);
        assert_eq!(rig.unit.access_state(1), state);

        rig.run(&mut a, &[0x12, 0, 0, 0, 36, 0], b"", 36).expect_good();
        rig.run(&mut a, &TUR, b"", 0).expect_sense(6, 0x2a06);
        rig.run(&mut a, &TUR, b"", 0).expect_sense(2, asc);
        rig.run(&mut a, &read, b"", 512).expect_sense(2, asc);

        let groups = [0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 0, 64, 0, 0];
        let report = rig.run(&mut a, &groups, b"", 64).expect_good();
        assert_eq!((report.len(), report[4], report[16]), (28, state as u8, 0));
    }

    // If an initiator changes the state back itself, only the other initiators are notified.
    rig.unit.set_access_state(1, AccessState::Standby, true);
    let mut b = rig.attach_quietly(2);
    rig.run(&mut a, &TUR, b"", 0).expect_sense(6, 0x2a06);

    let set = [0xa4, 0x0a, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0];
    rig.run(&mut a, &set, &[0, 0, 0, 0, 1, 0, 0, 1], 0).expect_good();
    rig.run(&mut a, &read, b"", 512).expect_good();
    rig.run(&mut b, &TUR, b"", 0).expect_sense(6, 0x2a06);

    let extended = rig.run(&mut a, &[0xa3, 0x2a, 0, 0, 0, 0, 0, 0, 0, 64, 0, 0], b"", 64).expect_good();
    assert_eq!(
        (extended[4], extended[8], extended[13]),
        (0x10, 0x81, 1),
        "preferred, non-optimized, explicit"
    );

    rig.run(&mut a, &[0xa3, 0x4a, 0, 0, 0, 0, 0, 0, 0, 64, 0, 0], b"", 64).expect_sense(5, 0x2400);
    rig.run(&mut a, &set, &[0, 0, 0, 0, 0xf, 0, 0, 1], 0).expect_sense(5, 0x2600);
}

/// Writes on one thread while another thread reserves and releases. A write must never be admitted if it starts after RESERVE has
/// completed and before RELEASE is sent.
#[test]
fn reservation_blocks_writes_from_another_thread() {
    let rig = Rig::with_defaults();
    let unit = Arc::clone(&rig.unit);
    let rounds = 300;

    // Odd while the reservation is definitely held.
    let phase = AtomicUsize::new(0);
    let is_finished = std::sync::atomic::AtomicBool::new(false);
    let mut holder = rig.attach(1);
    let mut other = rig.attach(2);

    let first_step = |at: &mut ItNexusLun, cdb: &[u8], out: &[u8]| -> TaskStep {
        let inventory = TestInventory(Vec::new(), Vec::new());
        let waker = || -> Waker { Box::new(|| {}) };
        let pool = Pool::default();
        let mut task = Task::new(at, Rig::command(cdb, out, 0), &inventory);

        task.step(&StepContext { now: Mono::ZERO, pool: &pool, waker: &waker }, TaskInput::Start)
    };

    let good = |step: TaskStep| matches!(step, TaskStep::Done(ScsiReply { status: Status::Good, .. }));
    assert!(good(first_step(&mut holder, &prout(6, 0), &pr_out_parameters(0, 7, 0))));

    let (passed, stopped) = std::thread::scope(|threads| {
        threads.spawn(|| {
            for _ in 0..rounds {
                assert!(good(first_step(&mut holder, &prout(1, 3), &pr_out_parameters(7, 0, 0))));
                phase.fetch_add(1, Ordering::SeqCst);
                std::thread::yield_now();
                phase.fetch_add(1, Ordering::SeqCst);
                assert!(good(first_step(&mut holder, &prout(2, 3), &pr_out_parameters(7, 0, 0))));
            }
            is_finished.store(true, Ordering::SeqCst);
        });

        let writer = threads.spawn(|| {
            let mut passed = 0;
            let mut stopped = 0;

            // The loop is bounded in case the other thread fails.
            for _ in 0..20_000_000 {
                // Run at least once, even if the other thread finishes before this one starts.
                if is_finished.load(Ordering::SeqCst) && passed + stopped > 0 {
                    break;
                }

                let before = phase.load(Ordering::SeqCst);
                let step = first_step(&mut other, &cdb10(0x2a, 0, 0, 1), &[1; 512]);
                let after = phase.load(Ordering::SeqCst);

                match step {
                    TaskStep::Io { .. } => {
                        assert!(
                            before != after || before.is_multiple_of(2),
                            "a write passed the reservation"
                        );
                        passed += 1;
                    }
                    TaskStep::Done(reply) => {
                        assert_eq!(reply.status, Status::ReservationConflict);
                        stopped += 1;
                    }
                    step => panic!("unexpected {step:?}"),
                }
            }

            (passed, stopped)
        });

        writer.join().unwrap()
    });

    assert!(passed + stopped > 0, "the writer never ran");
    assert!(unit.lock().reservations.lock().check().is_ok());
}
