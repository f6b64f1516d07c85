//! Task attributes: which commands wait for which.

use iscsi::pdu::TaskAttribute::{self, HeadOfQueue, Ordered, Simple};
use iscsi::pdu::{RequestPdu, ScsiCommand, Tag, TmfFunction};
use target_core::scsi::{DataIn, ScsiReply, Status};
use target_core::session::{MachineConfig, MachineContext, TargetAction, TaskId};

use crate::common::*;

/// Sends a command that `expect_started` identifies by `mark`.
fn send(w: &mut Harness, i: &mut TestInitiator, mark: u8, attribute: TaskAttribute, lun: u64) -> Tag {
    let pdu = ScsiCommand { attribute, lun: lun << 48, ..i.command(&[0, mark], false, false, 0) };
    i.start(w, pdu)
}

/// Asserts that exactly the commands `marks` have started since the last call, and returns their tasks.
#[track_caller]
fn expect_started<const N: usize>(w: &mut Harness, marks: [u8; N]) -> [TaskId; N] {
    w.wait(0);
    let all: Vec<_> = (0..w.pending_commands()).map(|_| w.take_command()).collect();
    assert_eq!(all.iter().map(|(.., command)| command.cdb[1]).collect::<Vec<_>>(), marks);
    std::array::from_fn(|n| all[n].0)
}

#[test]
fn an_ordered_command_runs_alone_on_its_unit() {
    let (mut w, mut i, _) = logged_in(&[]);
    let all =
        [(Simple, 1), (Simple, 1), (Ordered, 0x4001), (Simple, 1), (Simple, 1), (Ordered, 1), (Simple, 2)];
    for (mark, (attribute, lun)) in (1..).zip(all) {
        send(&mut w, &mut i, mark, attribute, lun);
    }

    let [first, second, _] = expect_started(&mut w, [1, 2, 7]);
    w.complete_good(second, &[], 0);
    expect_started(&mut w, []);
    w.complete_good(first, &[], 0);

    let [ordered] = expect_started(&mut w, [3]);
    w.complete_good(ordered, &[], 0);

    for task in expect_started(&mut w, [4, 5]) {
        w.complete_good(task, &[], 0);
    }

    let [last] = expect_started(&mut w, [6]);
    w.complete_good(last, &[], 0);
    send(&mut w, &mut i, 8, Simple, 1);
    assert_eq!(w.pending_commands(), 1, "the next command must start without a timer");
}

#[test]
fn head_of_queue_command_starts_immediately_and_blocks_later_ones() {
    let (mut w, mut i, _) = logged_in(&[]);
    send(&mut w, &mut i, 1, Ordered, 1);

    let [ordered] = expect_started(&mut w, [1]);
    send(&mut w, &mut i, 2, Simple, 1);
    send(&mut w, &mut i, 3, HeadOfQueue, 1);

    let [head] = expect_started(&mut w, [3]);
    w.complete_good(ordered, &[], 0);
    expect_started(&mut w, []);
    w.complete_good(head, &[], 0);
    expect_started(&mut w, [2]);
}

#[test]
fn ordered_write_waits_for_solicited_write_without_taking_credit() {
    let config = MachineConfig { write_bytes_max: 4096, ..MachineConfig::default() };
    let mut w = Harness::with(MockDirectory::new(), config);
    let mut i = TestInitiator::new(&mut w);
    i.login(&mut w, &[("InitialR2T", "No")]);

    let first = i.write10(4096);
    let second = ScsiCommand { attribute: Ordered, final_: false, ..i.write10(4096) };
    i.start(&mut w, first);
    i.send(&mut w, &RequestPdu::ScsiCommand(second), &[2; 1024]);
    i.data_out(&mut w, second.itt, Tag::RESERVED, 0, 1024, &[2; 1024], true);

    for (pdu, byte, from) in [(first, 1, 0), (second, 2, 2048)] {
        w.wait(0);
        let r2t = i.recv_r2t(&mut w);
        assert_eq!((r2t.itt, r2t.offset, w.pending_commands()), (pdu.itt, from, 0));
        assert!(i.has_received_nothing(&w));

        i.data_out(&mut w, pdu.itt, r2t.ttt, 0, from, &vec![byte; 4096 - from as usize], true);
        let (task, _, command) = w.take_command();
        assert_eq!(bytes_of(&command), [byte; 4096]);

        w.complete_good(task, &[], 4096);
        assert_eq!(i.recv_scsi(&mut w).0.itt, pdu.itt);
    }
}

#[test]
fn aborted_command_unblocks_next_one_and_frees_its_window_slot() {
    let (mut w, mut i, _) = logged_in(&[]);
    let window = i.max_cmd_sn - i.exp_cmd_sn;
    send(&mut w, &mut i, 1, Simple, 1);

    let ordered = send(&mut w, &mut i, 2, Ordered, 1);
    send(&mut w, &mut i, 3, Simple, 1);
    expect_started(&mut w, [1]);
    i.tmf(&mut w, TmfFunction::AbortTask, ordered, 0);
    i.recv_tmf(&mut w);
    assert_eq!(i.max_cmd_sn - i.exp_cmd_sn, window - 2);

    expect_started(&mut w, [3]);
}

#[test]
fn aborting_task_set_does_not_start_its_dormant_commands() {
    for is_lost in [false, true] {
        let (mut w, mut i, _) = logged_in(&[]);
        let without_data = i.write10(4096);
        i.start(&mut w, without_data);

        for mark in 1..30 {
            send(&mut w, &mut i, mark, Ordered, 1);
        }

        if is_lost {
            w.machine.conn_failed(cx!(w), i.conn);
        } else {
            i.tmf(&mut w, TmfFunction::AbortTaskSet, Tag::RESERVED, 0);
        }

        expect_started(&mut w, []);
        assert!(w.action(|action| matches!(action, TargetAction::AbortTask { .. })).is_none());
        assert_eq!((w.session_down(), w.machine.sessions().map(|s| s.tasks).sum::<u32>()), (is_lost, 0));
    }
}

#[test]
fn dormant_commands_do_not_run_after_a_reset_was_reported() {
    let (mut w, mut i, _) = logged_in(&[]);
    for (mark, lun) in [(1, 1), (2, 1), (3, 1), (4, 2), (5, 2)] {
        send(&mut w, &mut i, mark, Ordered, lun);
    }

    let [first, other_unit] = expect_started(&mut w, [1, 4]);
    let sense = Some(vec![0x70, 0, 6, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x29, 3, 0, 0, 0, 0]);
    w.done(
        first,
        ScsiReply { status: Status::CheckCondition, sense, data_in: DataIn::None, transfer_len: 0 },
    );

    expect_started(&mut w, []);
    let mut statuses = [(); 3].map(|()| i.recv_scsi(&mut w).0.status);
    statuses.sort_unstable();
    assert_eq!(statuses, [Status::CheckCondition, Status::TaskAborted, Status::TaskAborted].map(|s| s as u8));

    w.complete_good(other_unit, &[], 0);
    expect_started(&mut w, [5]);
}
