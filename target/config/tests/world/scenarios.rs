//! Tests individual scenarios.

use std::time::Duration;

use target_config::cluster::{LedgerError, LedgerEvent};
use target_core::scsi::cluster::ClusterVerdict;
use target_core::scsi::shared_writes::{BARRIERS_MAX, POLL_VALIDITY, SILENCE_MAX};
use target_core::scsi::{self, Status};

use crate::cdb::{self, Cmd};
use crate::simulation::{Observation, Simulation};

const A: usize = 0;
const B: usize = 1;
const ATTENTION: u8 = 6;

/// A command's result: GOOD with data, RESERVATION CONFLICT, a sense key and code, or no reply.
#[derive(Debug, PartialEq, Eq)]
enum CommandResult {
    Good(Vec<u8>),
    Conflict,
    Sense(u8, u16),
    NoReply,
}

const GOOD: CommandResult = CommandResult::Good(Vec::new());

impl Simulation {
    fn with_nodes(nodes: usize) -> Simulation {
        let mut world = Simulation::new(1, nodes, None);
        for node in 0..nodes {
            world.start(node);
        }

        world.run_until_idle();
        world
    }

    fn serve(&mut self, node: usize, name: &str, is_shared: bool) -> Option<Result<(), LedgerError>> {
        self.open(node, name, is_shared);
        self.run_until_idle();
        *self.lun(node).unwrap().open_result.lock().unwrap()
    }

    fn result_of(&mut self, command: u64) -> CommandResult {
        self.run_until_idle();
        let result = self.observations.drain(..).find_map(|observation| match observation {
            Observation::Reply { id, status, sense, data, .. } if id == command => Some(match status {
                Status::Good => CommandResult::Good(data),
                Status::ReservationConflict => CommandResult::Conflict,
                _ => CommandResult::Sense(sense[2], u16::from_be_bytes([sense[12], sense[13]])),
            }),
            _ => None,
        });

        result.unwrap_or(CommandResult::NoReply)
    }

    /// Runs a command, after clearing the unit attention if the session is new.
    fn execute(&mut self, who: (usize, u8), (cdb, data_out): Cmd) -> CommandResult {
        if !self.has_session(who) {
            self.command(who, &[0; 6], &[]);
            self.run_until_idle();
        }

        let id = self.command(who, &cdb, &data_out).unwrap();
        self.result_of(id)
    }

    #[track_caller]
    fn data(&mut self, who: (usize, u8), command: Cmd) -> Vec<u8> {
        match self.execute(who, command) {
            CommandResult::Good(data) => data,
            other => panic!("{other:?}"),
        }
    }

    fn no_ledger_reason(&mut self, node: usize) -> String {
        self.run_until_idle();
        self.daemon(node).machine.report().unknown.unwrap_or_default()
    }
}

fn write_cache(world: &mut Simulation, node: usize) -> bool {
    world.data((node, 0), cdb::without_data(&[0x1a, 8, 8, 0, 255, 0]))[6] & 4 != 0
}

#[test]
fn failover_preserves_lun_state_set_by_initiators() {
    let mut world = Simulation::with_nodes(2);
    assert_eq!(world.serve(A, "u", false), Some(Ok(())));

    let mut page = world.data((A, 0), cdb::without_data(&[0x1a, 8, 8, 0, 255, 0]));
    (page[0], page[2], page[6]) = (0, 0, page[6] & !4);
    assert_eq!(world.execute((A, 0), (vec![0x15, 0x10, 0, 0, page.len() as u8, 0], page)), GOOD);

    for initiator in [0, 1] {
        assert_eq!(
            world.execute((A, initiator), cdb::pr_out(cdb::REGISTER, 0, 7 + u64::from(initiator))),
            GOOD
        );
    }

    assert_eq!(world.execute((A, 0), cdb::pr_out(cdb::RESERVE, 7, 0)), GOOD);
    let status = world.data((A, 1), cdb::pr_in(3));
    world.crash(A);
    assert_eq!(world.serve(B, "u", false), Some(Ok(())));
    assert_eq!(
        world.execute((B, 1), cdb::pr_in(3)),
        CommandResult::NoReply,
        "the other node may still write"
    );

    world.fence(A);
    world.run_until_idle();
    assert_eq!(world.data((B, 1), cdb::pr_in(3)), status);
    assert_eq!(
        [0, 2].map(|initiator| world.execute((B, initiator), cdb::write(0, 1))),
        [GOOD, CommandResult::Conflict]
    );
    assert!(!write_cache(&mut world, B));

    world.lun(B).unwrap().reset();
    world.run_until_idle();
    world.close(B);
    world.run_until_idle();
    world.serve(B, "u", false);
    assert!(write_cache(&mut world, B), "a reset must revert MODE SELECT changes");
    assert_eq!(world.data((B, 1), cdb::pr_in(3)), status);
}

#[test]
fn report_names_node_that_has_not_persisted_a_change() {
    let mut world = Simulation::with_nodes(2);
    world.serve(A, "u", false);
    assert_eq!(world.execute((A, 0), cdb::six_byte(0)), GOOD);

    world.nodes[B].is_stuck = true;
    let (cdb, data_out) = cdb::pr_out(cdb::REGISTER, 0, 7);
    let command = world.command((A, 0), &cdb, &data_out).unwrap();
    assert_eq!(world.result_of(command), CommandResult::NoReply);
    assert_eq!(world.daemon(A).machine.report().units[0].unpersisted_nodes, [2]);

    world.nodes[B].is_stuck = false;
    assert_eq!(world.result_of(command), GOOD);
    assert!(world.daemon(A).machine.report().units[0].unpersisted_nodes.is_empty());
}

#[test]
fn second_node_is_rejected_unless_both_serve_lun_as_shared() {
    for (first, second) in [(false, false), (false, true), (true, false)] {
        let mut world = Simulation::with_nodes(2);
        world.serve(A, "u", first);
        assert_eq!(world.serve(B, "u", second), Some(Err(LedgerError::AlreadyServed(base::NodeId(1)))));
        assert_eq!(world.execute((B, 0), cdb::read()), CommandResult::NoReply);
        assert!(
            world.daemon(B).machine.report().units[0]
                .wait_reason
                .as_ref()
                .unwrap()
                .starts_with("node 1 already serves this LUN")
        );
    }
}

#[test]
fn after_power_loss_stale_node_waits_for_node_with_newer_state() {
    let mut world = Simulation::with_nodes(2);
    world.crash(A);
    world.fence(A);
    world.serve(B, "u", false);
    assert_eq!(world.execute((B, 0), cdb::pr_out(cdb::REGISTER, 0, 7)), GOOD);

    let keys = world.data((B, 0), cdb::pr_in(0));
    world.power_cut();
    world.start(A);
    world.serve(A, "u", false);
    assert_eq!(world.execute((A, 0), cdb::pr_in(0)), CommandResult::NoReply);
    assert!(world.no_ledger_reason(A).starts_with("waiting for node 2, which may have newer reservations"));

    world.start(B);
    world.run_until_idle();
    assert_eq!(world.data((A, 0), cdb::pr_in(0)), keys);
}

#[test]
fn state_accepted_by_admin_becomes_authoritative() {
    let mut world = Simulation::with_nodes(2);
    world.crash(A);
    world.fence(A);
    world.serve(B, "u", false);

    for key in 1..20 {
        assert_eq!(world.execute((B, 0), cdb::pr_out(cdb::REGISTER, 0, key)), GOOD);
    }

    world.power_cut();
    world.start(A);
    assert!(!world.no_ledger_reason(A).is_empty() && world.daemon(A).machine.report().can_accept);

    world.post(A, LedgerEvent::Accept);
    assert_eq!(world.no_ledger_reason(A), "");

    world.power_cut();

    // Both nodes join the group before either has announced its state.
    world.start(A);
    world.start(B);
    world.join(A);
    world.join(B);
    world.serve(B, "u", false);
    assert_eq!(world.data((B, 0), cdb::pr_in(0)), [0; 8]);
}

#[test]
fn corrupt_ledger_file_is_repaired_only_from_running_peer() {
    let mut world = Simulation::with_nodes(2);
    for after_power_cut in [false, true] {
        if after_power_cut {
            world.power_cut();
        }

        world.crash(A);
        world.fence(A);
        world.nodes[A].file.as_mut().unwrap()[20] ^= 1;
        world.start(A);
        world.start(B);
        assert_eq!(
            world.no_ledger_reason(A).starts_with("the state file on node 1 is corrupt"),
            after_power_cut
        );
    }
}

#[test]
fn joining_node_receives_full_luns_and_forget_propagates() {
    let mut world = Simulation::with_nodes(2);
    world.crash(B);
    world.fence(B);

    for name in ["u", "v"] {
        world.serve(A, name, false);

        // SPEC_I_PT with the longest names.
        let id = |n: usize| {
            let mut id =
                [&[0x45, 0, 0, 244][..], format!("iqn.{n:0219},i,0x000000000001").as_bytes()].concat();
            id.resize(248, 0);
            id
        };

        let ids: Vec<u8> = (1..scsi::cluster::REGISTRATIONS_MAX).flat_map(id).collect();
        let (mut cdb, mut data) = cdb::pr_out(0, 0, u64::MAX);
        data[20] = 0x08;
        data.extend((ids.len() as u32).to_be_bytes().iter().chain(&ids));
        cdb[5..9].copy_from_slice(&(data.len() as u32).to_be_bytes());
        assert_eq!(world.execute((A, 0), (cdb, data)), GOOD);
        assert_eq!(world.execute((A, 1), cdb::pr_out(cdb::REGISTER, 0, 1)), CommandResult::Sense(5, 0x5504));

        world.post(
            A,
            LedgerEvent::DeleteState(
                name.into(),
                Box::new(|result| assert!(matches!(result, Err(LedgerError::InUse(_))))),
            ),
        );

        world.run_until_idle();
        world.close(A);
        world.run_until_idle();
    }

    world.start(B);
    world.run_until_idle();
    world.post(B, LedgerEvent::DeleteState("u".into(), Box::new(|result| result.unwrap())));
    world.run_until_idle();

    for node in [A, B] {
        let units = world.daemon(node).machine.report().units;
        assert_eq!(units.iter().map(|u| (&*u.name, u.keys.len())).collect::<Vec<_>>(), [("v", 512)]);
    }
}

fn shared() -> Simulation {
    let mut world = Simulation::with_nodes(2);
    assert_eq!([A, B].map(|node| world.serve(node, "u", true)), [Some(Ok(())); 2]);
    world
}

#[test]
fn unit_attentions_reach_initiators_on_other_node() {
    let mut world = shared();
    let one = (A, 0);
    let other = (B, 1);
    let tur = || cdb::six_byte(0);

    for (action, key, attention) in
        [(cdb::RELEASE, 0, 0x2a04), (cdb::PREEMPT_AND_ABORT, 8, 0x2a05), (cdb::CLEAR, 0, 0x2a03)]
    {
        assert_eq!(world.execute(one, cdb::pr_out(cdb::REGISTER, 0, 7)), GOOD);
        assert_eq!(world.execute(other, cdb::pr_out(cdb::REGISTER, 0, 8)), GOOD);
        assert_eq!(world.execute(one, cdb::pr_out(cdb::RESERVE, 7, 0)), GOOD);
        assert_eq!(
            world.execute((B, 0), cdb::write(0, 1)),
            CommandResult::Conflict,
            "another target port is another nexus"
        );
        assert_eq!(world.execute(one, cdb::pr_out(action, 7, key)), GOOD);
        assert_eq!(
            [world.execute(other, tur()), world.execute(other, tur())],
            [CommandResult::Sense(ATTENTION, attention), GOOD]
        );
        assert_eq!(world.execute(one, tur()), GOOD);
    }

    let (cdb, mut data) = cdb::pr_out(cdb::REGISTER, 0, 7);
    data[20] = 0x04;
    assert_eq!(world.execute(one, (cdb, data)), GOOD);
    assert_eq!(
        world.execute((B, 0), cdb::pr_out(cdb::RESERVE, 7, 0)),
        GOOD,
        "ALL_TG_PT must include the other node's port"
    );
}

#[test]
fn reserve_6_is_released_by_reset_session_loss_or_fencing() {
    let mut world = shared();
    let one = (A, 0);
    let other = (B, 1);

    for end in 0..3 {
        assert_eq!(world.execute(one, cdb::six_byte(0x16)), GOOD);
        assert_eq!(
            [world.execute(other, cdb::six_byte(0x16)), world.execute(other, cdb::read())],
            [CommandResult::Conflict, CommandResult::Conflict]
        );

        match end {
            0 => {
                let verdict = world.lun(B).unwrap().reset();
                world.run_until_idle();
                assert_eq!(*verdict.lock().unwrap(), Some(ClusterVerdict::Committed));

                for who in [one, other] {
                    assert_eq!(world.execute(who, cdb::six_byte(0)), CommandResult::Sense(ATTENTION, 0x2903));
                }
            }
            1 => world.lun(A).unwrap().end_session(0),
            _ => {
                world.crash(A);
                world.run_until_idle();
                assert_eq!(
                    world.execute(other, cdb::write(0, 1)),
                    CommandResult::Conflict,
                    "the reservation must last until its node is fenced"
                );

                world.fence(A);
                world.run_until_idle();
                assert_eq!(world.execute(other, cdb::six_byte(0)), CommandResult::Sense(ATTENTION, 0x2a06));
            }
        }

        world.run_until_idle();
        assert_eq!(world.execute(other, cdb::write(0, 1)), GOOD);
    }
}

#[test]
fn both_nodes_report_both_port_groups_and_their_states() {
    let mut world = shared();
    let groups = |world: &mut Simulation, node| {
        let data = world.data((node, 0), cdb::without_data(&[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0]));
        data[4..].chunks(12).map(|d| (u16::from_be_bytes([d[2], d[3]]), d[0])).collect::<Vec<_>>()
    };

    for (node, port) in [(A, [0, 1]), (B, [0x80, 1])] {
        assert_eq!(groups(&mut world, node), [(1, 0), (0x8001, 0)]);
        assert_eq!(
            world.data((node, 0), cdb::without_data(&[0x12, 0, 0, 0, 36, 0]))[5] & 0x30,
            0x10,
            "only implicit ALUA must be reported"
        );

        let page = world.data((node, 0), cdb::without_data(&[0x12, 1, 0x83, 1, 0, 0]));
        for kind in [0x94, 0x95] {
            assert!(page.windows(7).any(|w| w == [kind, 0, 4, 0, 0, port[0], port[1]]), "{page:x?}");
        }
    }

    let changed = |world: &mut Simulation| {
        world.run_until_idle();
        assert_eq!(world.execute((B, 0), cdb::six_byte(0)), CommandResult::Sense(ATTENTION, 0x2a06));
        groups(world, B)
    };

    world.crash(A);
    assert_eq!(changed(&mut world), [(1, 3), (0x8001, 0)]);

    world.fence(A);
    world.start(A);
    world.serve(A, "u", true);
    assert_eq!(changed(&mut world), [(1, 0), (0x8001, 0)]);

    let offline = scsi::LuChange { online: Some(false), ..Default::default() };
    world.lun(A).unwrap().unit.update(&offline).unwrap();
    assert_eq!(changed(&mut world), [(1, 3), (0x8001, 0)]);
}

/// Two nodes that serve one LUN, with a write to block 0 in flight on A. B has polled A just before the write would count as
/// stalled, so no barrier is set.
fn write_in_flight() -> (Simulation, scsi::shared_writes::SharedWrite) {
    let mut world = Simulation::with_nodes(2);
    assert_eq!([A, B].map(|node| world.serve(node, "disk", true)), [Some(Ok(())); 2]);

    let received_at = world.elapse(Duration::ZERO);
    let write = world.lun(A).unwrap().unit.track_write(0..512, received_at).unwrap();
    world.elapse(SILENCE_MAX - Duration::from_nanos(1));
    world.data((B, 2), cdb::read());

    (world, write)
}

#[test]
fn write_on_a_paused_node_is_not_overtaken() {
    let (mut world, stalled) = write_in_flight();
    world.nodes[A].is_paused = true;
    world.elapse(POLL_VALIDITY);
    let (cdb, data) = cdb::write(0, 7);
    let write = world.command((B, 2), &cdb, &data).unwrap();
    assert_eq!(world.result_of(write), CommandResult::NoReply);
    assert_eq!(world.execute((B, 2), cdb::six_byte(0)), GOOD, "TEST UNIT READY does not wait");
    world.elapse(Duration::from_secs(5));
    assert_eq!(world.daemon(B).machine.report().units[0].unresponsive, [1]);

    world.nodes[A].is_paused = false;
    assert_eq!(world.result_of(write), CommandResult::NoReply);
    assert_eq!(world.execute((B, 2), cdb::write(1, 8)), GOOD, "other blocks do not wait");
    assert_eq!(world.daemon(B).machine.report().units[0].delay(), None);
    drop(stalled);
    assert_eq!((world.result_of(write), world.first_block()), (GOOD, 7));
}

#[test]
fn write_on_a_failed_node_is_not_overtaken_before_that_node_is_fenced() {
    let (mut world, _stalled) = write_in_flight();
    world.nodes[A].is_paused = true;
    world.evict(A);
    world.elapse(POLL_VALIDITY);
    world.run_until_idle();
    world.execute((B, 2), cdb::six_byte(0));

    let (cdb, data) = cdb::write(0, 7);
    let write = world.command((B, 2), &cdb, &data).unwrap();
    assert_eq!(world.result_of(write), CommandResult::NoReply);

    world.fence(A);
    assert_eq!((world.result_of(write), world.first_block()), (GOOD, 7));
}

#[test]
fn aborted_write_gets_a_barrier_without_a_poll() {
    let (mut world, stalled) = write_in_flight();
    stalled.set_barrier();
    world.run_until_idle();

    let read = world.command((B, 2), &cdb::read().0, &[]).unwrap();
    assert_eq!(world.result_of(read), CommandResult::NoReply);

    drop(stalled);
    assert!(matches!(world.result_of(read), CommandResult::Good(_)));
}

#[test]
fn more_stalled_writes_than_the_ledger_has_locks_do_not_prevent_preemption() {
    let (mut world, first) = write_in_flight();
    drop(first);

    let unit = world.lun(A).unwrap().unit.clone();
    let received_at = world.elapse(Duration::ZERO);
    let mut stalled: Vec<_> = (1..5000).map(|_| unit.track_write(1024..1536, received_at)).collect();
    stalled.push(unit.track_write(0..512, received_at));
    world.elapse(SILENCE_MAX);

    let read = world.command((B, 2), &cdb::read().0, &[]).unwrap();
    assert_eq!(world.result_of(read), CommandResult::NoReply);
    assert_eq!(world.execute((B, 2), cdb::pr_out(cdb::REGISTER, 0, 1)), GOOD);

    stalled.truncate(BARRIERS_MAX);
    assert!(matches!(world.result_of(read), CommandResult::Good(_)));
}
