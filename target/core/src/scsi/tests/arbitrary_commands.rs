//! Sends arbitrary commands. Nothing may panic, every command must complete, and no reply may exceed the expected length.

use block::IoErrorKind;
use proptest::prelude::*;

use super::*;

/// Generates a CDB from the command table with random values, mostly in defined fields, or entirely random bytes.
fn cdb() -> impl Strategy<Value = Vec<u8>> {
    let listed = (any::<prop::sample::Index>(), prop::collection::vec(any::<u8>(), 16), 0..10u8).prop_map(
        |(index, noise, mode)| {
            let table: Vec<_> = crate::scsi::commands::table().collect();
            let usage = table[index.index(table.len())].usage;
            let mut c: Vec<u8> = usage
                .iter()
                .zip(&noise)
                .enumerate()
                .map(|(at, (u, n))| match (at, mode) {
                    (0, _) => *u,
                    // Small addresses and lengths, so that they are in range.
                    (2..=8, 0..=5) if usage.len() == 16 => 0,
                    (2..=4, 0..=5) => 0,
                    (_, 9) => *n,
                    _ => u & n,
                })
                .collect();

            if let Some(action) = table[index.index(table.len())].service_action {
                c[1] = (c[1] & 0xe0) | action as u8;
            }

            if mode != 9
                && let Some(control) = c.last_mut()
            {
                *control = 0;
            }
            c
        },
    );
    prop_oneof![8 => listed, 1 => prop::collection::vec(any::<u8>(), 0..40)]
}

/// Write data: nothing, whole blocks, or random bytes, some with a plausible header.
fn data() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        Just(Vec::new()),
        (0..8usize, any::<u8>()).prop_map(|(n, b)| vec![b; n * 512]),
        prop::collection::vec(any::<u8>(), 0..300),
        prop::collection::vec(0..20u8, 0..64),
    ]
}

#[derive(Clone, Debug)]
struct RandomCommand {
    cdb: Vec<u8>,
    out: Vec<u8>,
    expected_in: u32,
    fails: bool,
    uses_second_nexus: bool,
}

fn random_command() -> impl Strategy<Value = RandomCommand> {
    let expected_in = prop_oneof![Just(0), 1..600u32, Just(65536), Just(u32::MAX)];
    (cdb(), data(), expected_in, prop::bool::weighted(0.05), any::<bool>()).prop_map(
        |(cdb, out, expected_in, fails, second)| RandomCommand {
            cdb,
            out,
            expected_in,
            fails,
            uses_second_nexus: second,
        },
    )
}

fn rig(kind: u8) -> Rig {
    let base = LuConfig::default();
    Rig::sized(
        match kind {
            0 => base,
            1 => LuConfig { thin: true, ..base },
            2 => LuConfig { removable: true, descriptor_sense: true, ..base },
            3 => LuConfig { read_only: true, write_cache: false, ..base },
            _ => LuConfig { block_bytes: 4096, thin: true, ..base },
        },
        1 << 20,
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_commands_get_valid_replies_and_leave_lun_usable(kind in 0..5u8, commands in prop::collection::vec(random_command(), 1..60)) {
        let rig = rig(kind);
        let mut nexuses = [rig.attach_maybe_not_ready(1), rig.attach_maybe_not_ready(2)];
        for command in commands {
            if command.fails {
                *rig.fail.borrow_mut() = Some(IoErrorKind::Medium.into());
            }
            let at = &mut nexuses[usize::from(command.uses_second_nexus)];
            let reply = rig.run(at, &command.cdb, &command.out, command.expected_in);
            *rig.fail.borrow_mut() = None;
            prop_assert!(reply.data.len() as u64 <= reply.transfer_len, "{:02x?}", command);
            prop_assert_eq!(reply.status == Status::CheckCondition, !reply.sense.is_empty(), "{:02x?}", command);
            prop_assert!(reply.sense.len() <= 252);
            rig.take_log();
        }
        // INQUIRY must succeed after any reservation, ejection or failure.
        let inquiry = rig.run(&mut nexuses[0], &[0x12, 0, 0, 0, 96, 0], b"", 96);
        prop_assert_eq!(inquiry.expect_good().len(), 96);
    }

    #[test]
    fn arbitrary_command_to_missing_lun_gets_a_reply(cdb in cdb(), expected_in in 0..300u32) {
        let inventory = TestInventory(vec![0, 1 << 48], Vec::new());
        let reply = TestReply::from(no_such_lun(&Rig::command(&cdb, b"", expected_in), &inventory));
        prop_assert!(reply.data.len() <= expected_in as usize);
    }

    /// A task may be dropped between any two steps: its range is free afterwards.
    #[test]
    fn dropped_task_releases_its_range_lock(command in random_command(), steps in 0..6usize) {
        let rig = rig(1);
        let mut at = rig.attach(1);
        let mut task = rig.task(&mut at, &command.cdb, &command.out, command.expected_in);
        let mut input = TaskInput::Start;
        for _ in 0..steps {
            input = match rig.step(&mut task, input) {
                TaskStep::Io { op, .. } => rig.io(op),
                TaskStep::Persist => TaskInput::Persisted(Ok(())),
                TaskStep::Abort(_) => TaskInput::Aborted,
                TaskStep::Reply(_) => TaskInput::Replied,
                TaskStep::Pause(_) | TaskStep::Confirm => TaskInput::Woken,
                TaskStep::Wait | TaskStep::Done(_) | TaskStep::Finished => break,
            };
        }
        drop(task);
        prop_assert!(rig.unit.ranges.is_free());
        prop_assert_eq!(rig.unit.atomic_begun(), rig.unit.atomic_ended());
    }
}
