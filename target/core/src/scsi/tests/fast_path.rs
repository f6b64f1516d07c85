//! Tests that the fast path handles only commands for which a task would have returned GOOD.

use std::cell::Cell;
use std::time::Duration;

use base::Entropy;
use base::random::SeededRandom;
use block::{FastRead, PageLoan};

use super::*;

/// A channel that completes everything immediately, and lends pages if allowed. `during_read` simulates another thread during a
/// read.
struct ImmediateChannel<'a> {
    at: Cell<Option<u64>>,
    during_read: &'a dyn Fn(),
}

fn immediate_channel() -> ImmediateChannel<'static> {
    ImmediateChannel { at: Cell::new(None), during_read: &|| {} }
}

impl Channel for ImmediateChannel<'_> {
    fn submit(&self, request: Request) {
        panic!("{request:?}");
    }

    fn read_now(&self, offset: u64, _: u32, lend: bool) -> Option<FastRead> {
        self.at.set(Some(offset));
        (self.during_read)();
        Some(if lend { FastRead::ZeroCopy(PageLoan::new(())) } else { FastRead::Zeroes })
    }

    fn write_now(&self, offset: u64, _: &[u8]) -> bool {
        self.at.set(Some(offset));
        true
    }
}

fn padded_cdb(mut cdb: Vec<u8>) -> [u8; 16] {
    cdb.resize(16, 0);
    cdb.try_into().unwrap()
}

fn read(at: &ItNexusLun, device: &ImmediateChannel<'_>, lend: bool) -> Option<FastRead> {
    at.try_fast_read(Mono::from_nanos(1), device, &padded_cdb(cdb10(0x28, 0, 8, 1)), 512, lend)
}

fn try_write(at: &ItNexusLun) -> bool {
    at.try_fast_write(&immediate_channel(), &padded_cdb(cdb10(0x2a, 0, 8, 1)), &[1; 512], || true)
}

fn task_reads(rig: &Rig, at: &mut ItNexusLun) -> TestReply {
    rig.run(at, &cdb10(0x28, 0, 8, 1), b"", 512)
}

fn task_writes(rig: &Rig, at: &mut ItNexusLun) {
    rig.run(at, &cdb10(0x2a, 0, 8, 1), &[1; 512], 0).expect_good();
}

fn compare_and_write(rig: &Rig, at: &mut ItNexusLun) -> Task {
    rig.task(at, &cdb16(0x89, 0, 8, 1), &[1; 1024], 0)
}

#[test]
fn fast_path_takes_exactly_the_plain_reads_and_writes() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    let mut random = SeededRandom::new(1);
    let mut done = 0;

    task_reads(&rig, &mut at).expect_good();
    task_writes(&rig, &mut at);

    for _ in 0..20_000 {
        let write = random.below(2) == 1;
        let opcode = if write { 0x2a } else { 0x28 };
        let lba = 16_370 + random.below(20) as u32;

        let mut cdb = match random.below(3) {
            0 => cdb10(opcode, 0, lba, 2),
            1 => [&[opcode + 0x80, 0][..], &lba.to_be_bytes(), &[0, 0, 0, 2, 0, 0]].concat(),
            _ => cdb16(opcode + 0x60, 0, lba.into(), 2),
        };

        for _ in 0..random.below(3) {
            let byte = 1 + random.below(cdb.len() as u64 - 1) as usize;
            cdb[byte] ^= 1 << random.below(8);
        }

        let device = immediate_channel();
        let data = [5; 1024];
        let is_done = match write {
            true => at.try_fast_write(&device, &padded_cdb(cdb.clone()), &data, || true),
            false => at.try_fast_read(Mono::ZERO, &device, &padded_cdb(cdb.clone()), 1024, false).is_some(),
        };

        rig.take_log();
        let reply = rig.run(&mut at, &cdb, if write { &data } else { b"" }, if write { 0 } else { 1024 });
        let log = rig.take_log();
        let is_plain =
            reply.status == Status::Good && reply.transfer_len == 1024 && !log[0].contains("fua=true");

        assert_eq!(is_done, is_plain, "{cdb:02x?}: {reply:?}");
        assert!(device.at.get().is_none_or(|offset| log[0].contains(&format!(" {offset}"))), "{log:?}");

        done += usize::from(is_done);
    }

    assert!(done > 5000, "{done}");
}

#[test]
fn lun_change_sends_next_command_to_slow_path() {
    let changes: [fn(&Rig, &mut ItNexusLun); 4] = [
        |rig, _| rig.unit.reset(ResetKind::LogicalUnit),
        |rig, other| drop(rig.run(other, &[0x16, 0, 0, 0, 0, 0], b"", 0).expect_good()),
        |rig, _| rig.unit.update(&LuChange { online: Some(false), ..LuChange::default() }).unwrap(),
        |rig, _| rig.unit.set_nexus_write_protect(NexusId(1), true),
    ];

    for (number, change) in changes.into_iter().enumerate() {
        let rig = Rig::with_defaults();
        let mut at = rig.attach(1);
        let mut other = rig.attach(2);
        assert!(
            read(&at, &immediate_channel(), false).is_none() && !try_write(&at),
            "before any task has passed"
        );

        task_reads(&rig, &mut at).expect_good();
        assert!(!try_write(&at), "a read must not enable the fast path for writes");

        task_writes(&rig, &mut at);
        assert!(read(&at, &immediate_channel(), false).is_some() && try_write(&at));

        change(&rig, &mut other);
        assert!(read(&at, &immediate_channel(), false).is_none() && !try_write(&at), "{number}");
    }

    let rig = Rig::new(LuConfig { write_cache: false, ..LuConfig::default() });
    let mut at = rig.attach(1);
    task_writes(&rig, &mut at);
    assert!(
        !try_write(&at) && rig.unit.ranges.is_free(),
        "a write-through LUN needs FUA, so it must use the slow path"
    );
}

#[test]
fn fast_path_neither_tears_nor_overtakes_atomic_write() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    let other = RefCell::new(rig.attach(2));
    task_reads(&rig, &mut at).expect_good();
    task_writes(&rig, &mut at);

    let during_read =
        || drop(rig.finish(&mut compare_and_write(&rig, &mut other.borrow_mut())).expect_good());
    assert!(
        read(&at, &ImmediateChannel { during_read: &during_read, ..immediate_channel() }, false).is_none()
    );

    let mut comparing = compare_and_write(&rig, &mut other.borrow_mut());
    assert!(matches!(rig.step(&mut comparing, TaskInput::Start), TaskStep::Io { .. }) && !try_write(&at));

    drop(comparing);
    assert!(try_write(&at) && read(&at, &immediate_channel(), false).is_some());
}

#[test]
fn zero_copy_reads_are_limited_to_the_only_writing_host() {
    let rig = Rig::with_defaults();
    let mut one = rig.attach(1);
    let mut two = rig.attach(2);
    let mut path = rig.unit.attach(&Nexus { id: NexusId(3), ..nexus(1) });

    task_reads(&rig, &mut path).expect_sense(6, 0x2900);
    let lent = |at: &mut ItNexusLun| {
        task_reads(&rig, at).expect_good();
        matches!(read(at, &immediate_channel(), true).unwrap(), FastRead::ZeroCopy(_))
    };

    assert!(lent(&mut one) && lent(&mut two));
    task_writes(&rig, &mut one);
    assert!(lent(&mut one) && lent(&mut path) && !lent(&mut two));

    task_writes(&rig, &mut two);
    assert!(!lent(&mut one) && !lent(&mut two));
}

#[test]
fn first_atomic_write_waits_for_zero_copy_reads_and_disables_them() {
    let rig = Rig::with_defaults();
    let mut at = rig.attach(1);
    task_reads(&rig, &mut at).expect_good();
    assert!(matches!(read(&at, &immediate_channel(), true), Some(FastRead::ZeroCopy(_))));

    let mut atomic = compare_and_write(&rig, &mut at);
    let TaskStep::Pause(now) = rig.step(&mut atomic, TaskInput::Start) else {
        panic!("the atomic write did not wait")
    };

    assert_eq!(now.since(Mono::from_nanos(1)), Duration::from_secs(1));
    assert!(matches!(read(&at, &immediate_channel(), true), Some(FastRead::Zeroes)));

    let cx = StepContext { now, pool: &Pool::default(), waker: &|| Box::new(|| {}) };
    assert!(matches!(atomic.step(&cx, TaskInput::Woken), TaskStep::Io { .. }));
}

#[test]
fn fast_path_does_not_overtake_another_nexus_or_write_for_a_silent_one() {
    let rig = Rig::with_defaults();
    let try_unconfirmed_write = |at: &ItNexusLun| {
        at.try_fast_write(&immediate_channel(), &padded_cdb(cdb10(0x2a, 0, 8, 1)), &[1; 512], || false)
    };
    let mut one = rig.attach(1);

    task_writes(&rig, &mut one);
    assert!(try_unconfirmed_write(&one), "the only nexus needs no liveness check");

    let mut two = rig.attach(2);
    for at in [&mut one, &mut two] {
        task_writes(&rig, at);
        task_reads(&rig, at).expect_good();
    }

    assert!(!try_unconfirmed_write(&one) && try_write(&one));
    let mut stalled = rig.task(&mut one, &cdb10(0x2a, 0, 8, 1), &[1; 512], 0);
    assert!(matches!(rig.step(&mut stalled, TaskInput::Start), TaskStep::Io { .. }));
    assert!(!try_write(&two) && read(&two, &immediate_channel(), false).is_none());

    drop(stalled);
    assert!(try_write(&two) && read(&two, &immediate_channel(), false).is_some());
}

#[test]
fn read_only_host_cannot_reserve_the_lun() {
    let rig = Rig::with_defaults();
    let (mut writer, mut reader) = (rig.attach(1), rig.attach(2));
    rig.unit.set_nexus_write_protect(NexusId(2), true);
    rig.run(&mut reader, &[0; 6], b"", 0);

    for reserve in [&[0x16, 0, 0, 0, 0, 0][..], &[0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0]] {
        rig.run(&mut reader, reserve, b"", 0).expect_sense(7, 0x2700);
    }

    task_writes(&rig, &mut writer);
}
