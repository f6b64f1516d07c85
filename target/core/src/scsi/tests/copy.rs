//! EXTENDED COPY and RECEIVE COPY RESULTS.

use block::{BlockDevice, IoErrorKind};
use proptest::prelude::*;

use super::*;

fn naa(n: u8) -> [u8; 16] {
    let mut naa = [n; 16];
    naa[0] = 0x60;
    naa
}

fn rig(n: u8, block_bytes: u32) -> Rig {
    Rig::sized(LuConfig { naa: naa(n), block_bytes, ..LuConfig::default() }, 8 << 20)
}

fn cscd(n: u8, block_bytes: u32) -> Vec<u8> {
    let mut d = vec![0xe4, 0, 0, 0, 1, 3, 0, 16];
    d.extend(naa(n));
    d.resize(28, 0);
    d.extend(block_bytes.to_be_bytes());
    d
}

fn blocks(source: u16, destination: u16, count: u16, from: u64, to: u64) -> Vec<u8> {
    let mut d = vec![2, 0, 0, 0x18];
    d.extend(source.to_be_bytes());
    d.extend(destination.to_be_bytes());
    d.extend([0, 0]);
    d.extend(count.to_be_bytes());
    d.extend(from.to_be_bytes());
    d.extend(to.to_be_bytes());
    d
}

/// Builds a segment descriptor that copies bytes from one (LBA, offset) to another.
fn bytes(source: u16, destination: u16, count: u32, from: (u64, u16), to: (u64, u16)) -> Vec<u8> {
    let mut d = vec![0x0a, 0, 0, 0x1c];
    d.extend(source.to_be_bytes());
    d.extend(destination.to_be_bytes());
    d.extend(count.to_be_bytes());
    d.extend(from.0.to_be_bytes());
    d.extend(to.0.to_be_bytes());
    d.extend(from.1.to_be_bytes());
    d.extend(to.1.to_be_bytes());
    d
}

fn list(id: u8, usage: u8, cscds: &[Vec<u8>], segments: &[Vec<u8>]) -> Vec<u8> {
    let c = cscds.concat();
    let s = segments.concat();
    let mut v = vec![id, usage << 3];
    v.extend((c.len() as u16).to_be_bytes());
    v.extend([0; 4]);
    v.extend((s.len() as u32).to_be_bytes());
    v.extend([0; 4]);
    v.extend(c);
    v.extend(s);
    v
}

fn cdb(len: usize) -> Vec<u8> {
    let mut c = vec![0x83, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    c.extend((len as u32).to_be_bytes());
    c.extend([0, 0]);
    c
}

fn results(action: u8, id: u8) -> Vec<u8> {
    vec![0x84, action, id, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0]
}

fn copy(rig: &Rig, at: &mut ItNexusLun, list: &[u8]) -> TestReply {
    rig.run(at, &cdb(list.len()), list, 0)
}

/// Runs a copy, and sends each operation to the rig of the LUN that it names. The first rig owns the task.
fn run_copy_across(rigs: &[&Rig], at: &mut ItNexusLun, list: &[u8]) -> TestReply {
    let mut task = rigs[0].task(at, &cdb(list.len()), list, 0);
    let mut input = TaskInput::Start;

    loop {
        input = match rigs[0].step(&mut task, input) {
            TaskStep::Io { on, op } => {
                let on = on.unwrap_or_else(|| Arc::clone(&rigs[0].unit));
                rigs.iter()
                    .find(|r| Arc::ptr_eq(&r.unit, &on))
                    .expect("the operation names an unknown LUN")
                    .io(op)
            }
            TaskStep::Done(reply) => return reply.into(),
            other => panic!("unexpected step {other:?}"),
        };
    }
}

fn fill(rig: &Rig, offset: u64, data: &[u8]) {
    let bufs = std::iter::once(Buf::copy_of(data)).collect();
    let TaskInput::Io { result, .. } = rig.io(IoOp::Write { offset, bufs, fua: false }) else {
        unreachable!()
    };

    result.unwrap();
}

fn noise(len: usize) -> Vec<u8> {
    (0..len).map(|n| (n.wrapping_mul(31) ^ n >> 8) as u8).collect()
}

#[test]
fn copies_blocks_within_a_unit() {
    let rig = rig(1, 512);
    let mut at = rig.attach(1);
    let data = noise(2 << 20);
    fill(&rig, 0, &data);

    let l = list(
        1,
        2,
        &[cscd(1, 512)],
        &[blocks(0, 0, 2048, 0, 8192), blocks(0, 0xffff, 2048, 2048, 8192 + 2048)],
    );

    let reply = copy(&rig, &mut at, &l);
    assert_eq!(reply.transfer_len, l.len() as u64);

    reply.expect_good();
    assert_eq!(rig.peek(8192 * 512, 2 << 20), data);

    // Empty lists succeed.
    copy(&rig, &mut at, &[]).expect_good();
    copy(&rig, &mut at, &list(0, 3, &[], &[])).expect_good();
    copy(&rig, &mut at, &list(0, 3, &[cscd(9, 512)], &[])).expect_good();
}

#[test]
fn large_copy_between_thin_luns_is_offered_for_sharing_and_copied_if_refused() {
    let rig = Rig::sized(LuConfig { naa: naa(1), thin: true, ..LuConfig::default() }, 8 << 20);
    let mut at = rig.attach(1);
    let data = noise(2 << 20);
    fill(&rig, 512, &data);

    let mut offered = |count, from, to| {
        rig.log.take();
        copy(&rig, &mut at, &list(0, 3, &[cscd(1, 512)], &[blocks(0, 0, count, from, to)])).expect_good();

        let ranges = rig.log.take().into_iter().filter(|line| line.starts_with("Share"));
        Vec::from_iter(ranges.map(|line| line.split(", source").next().unwrap().to_owned()))
    };

    assert_eq!(offered(4096, 1, 8193), ["Share { offset: 4198400, len: 2093056"]);
    assert_eq!(rig.peek(8193 * 512, 2 << 20), data);

    // Small, misaligned, and overlapping.
    for (count, from, to) in [(1024, 0, 8192), (4096, 1, 8192), (4096, 0, 2048)] {
        assert!(offered(count, from, to).is_empty());
    }
}

#[test]
fn copies_between_luns_with_different_block_sizes() {
    let one = rig(1, 512);
    let mut two = rig(2, 4096);
    two.inventory.1.push(Arc::clone(&one.unit));

    let mut at = two.attach(1);
    let data = noise(64 << 10);
    fill(&one, 512 * 7, &data);

    let cscds = [cscd(1, 512), cscd(2, 4096)];
    run_copy_across(&[&two, &one], &mut at, &list(3, 0, &cscds, &[blocks(0, 1, 128, 7, 5)])).expect_good();
    assert_eq!(two.peek(5 * 4096, 64 << 10), data);

    // With DC set, the count refers to the destination's blocks.
    let mut counted = blocks(0, 1, 2, 7, 100);
    counted[1] = 0x02;
    run_copy_across(&[&two, &one], &mut at, &list(3, 0, &cscds, &[counted])).expect_good();
    assert_eq!(two.peek(100 * 4096, 12288), [&data[..8192], &[0; 4096]].concat());

    let inexact = run_copy_across(&[&two, &one], &mut at, &list(3, 0, &cscds, &[blocks(0, 1, 9, 0, 0)]));
    inexact.expect_sense(0xa, 0x260a);
}

#[test]
fn results_are_kept_by_list_identifier_and_nexus() {
    let rig = rig(1, 512);
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    rig.run(&mut a, &results(0, 5), b"", 1024).expect_sense(5, 0x2400);
    copy(&rig, &mut a, &list(5, 0, &[cscd(1, 512)], &[blocks(0, 0, 16, 0, 100)])).expect_good();
    assert_eq!(
        rig.run(&mut a, &results(0, 5), b"", 1024).expect_good(),
        [0, 0, 0, 8, 1, 0, 1, 0, 0, 0, 0x20, 0]
    );
    assert_eq!(rig.run(&mut a, &results(1, 5), b"", 1024).expect_good(), [0; 4]);
    assert_eq!(rig.run(&mut a, &results(4, 5), b"", 1024).expect_good(), [0; 4]);

    rig.run(&mut b, &results(0, 5), b"", 1024).expect_sense(5, 0x2400);

    // The second of three segments fails.
    let l = list(
        5,
        0,
        &[cscd(1, 512)],
        &[blocks(0, 0, 1, 0, 9), blocks(0, 0, 2, 0, 16383), blocks(0, 0, 1, 0, 9)],
    );

    let failed = copy(&rig, &mut a, &l);
    failed.expect_sense(0xa, 0x0000);
    assert_eq!(failed.sense[8..12], [0, 0, 0, 1], "index of the failed segment");
    assert_eq!(
        rig.run(&mut a, &results(0, 5), b"", 1024).expect_good(),
        [0, 0, 0, 8, 2, 0, 1, 0, 0, 0, 2, 0]
    );

    let details = rig.run(&mut a, &results(4, 5), b"", 1024).expect_good();
    assert_eq!(details[..4], (details.len() as u32 - 4).to_be_bytes());
    assert_eq!((details[56], &details[58..60], &details[60..]), (2, &[0, 18][..], &failed.sense[..]));

    rig.unit.detach(NexusId(1));
    let mut a = rig.attach(1);
    rig.run(&mut a, &results(0, 5), b"", 1024).expect_sense(5, 0x2400);
    rig.run(&mut a, &results(2, 5), b"", 1024).expect_sense(5, 0x2400);
}

#[test]
fn list_identifier_cannot_be_reused_while_active() {
    let rig = rig(1, 512);
    let mut a = rig.attach(1);
    let mut b = rig.attach(2);
    let l = list(7, 0, &[cscd(1, 512)], &[blocks(0, 0, 1, 0, 9)]);
    let mut task = rig.task(&mut a, &cdb(l.len()), &l, 0);
    let TaskStep::Io { .. } = rig.step(&mut task, TaskInput::Start) else { panic!("must read") };

    copy(&rig, &mut a, &l).expect_sense(5, 0x0016);
    copy(&rig, &mut b, &l).expect_good();
    assert_eq!(rig.run(&mut a, &results(0, 7), b"", 1024).expect_good()[4..7], [0, 0, 0]);

    rig.run(&mut a, &results(1, 7), b"", 1024).expect_sense(5, 0x2400);

    // Aborting the copy removes its result, and releases its range.
    drop(task);
    rig.run(&mut a, &results(0, 7), b"", 1024).expect_sense(5, 0x2400);
    copy(&rig, &mut a, &l).expect_good();
}

#[test]
fn malformed_lists_are_refused_as_a_whole() {
    let rig = rig(1, 512);
    let mut at = rig.attach(1);
    fill(&rig, 0, &[7; 512]);

    let c = cscd(1, 512);
    let s = blocks(0, 0, 1, 0, 9);
    let good = list(1, 0, std::slice::from_ref(&c), std::slice::from_ref(&s));
    for n in 1..good.len() {
        copy(&rig, &mut at, &good[..n]).expect_sense(5, 0x1a00);
    }

    rig.run(&mut at, &cdb(good.len() + 1), &good, 0).expect_sense(5, 0x1a00);
    let with = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut l = good.clone();
        change(&mut l);
        l
    };

    let cases: Vec<(&str, Vec<u8>, u16)> = vec![
        ("too many CSCDs", list(1, 0, &vec![c.clone(); 17], std::slice::from_ref(&s)), 0x2606),
        ("too many segments", list(1, 0, std::slice::from_ref(&c), &vec![s.clone(); 65]), 0x2608),
        ("too many bytes", list(1, 0, &vec![c.clone(); 17], &vec![s.clone(); 130]), 0x1a00),
        ("other CSCD type", with(&|l| l[16] = 0xe0), 0x2607),
        ("other segment type", with(&|l| l[48] = 3), 0x2609),
        ("segment length", with(&|l| l[51] = 0x1c), 0x2600),
        ("designator length", with(&|l| l[23] = 21), 0x2600),
        ("association", with(&|l| l[21] = 0x13), 0x2600),
        ("inline data", with(&|l| l[15] = 1), 0x260b),
        ("LIST ID USAGE 01b", with(&|l| l[1] = 0x08), 0x2600),
        ("an identifier with LIST ID USAGE 11b", with(&|l| l[1] = 0x18), 0x2600),
    ];

    for (case, l, asc) in cases {
        let reply = copy(&rig, &mut at, &l);
        assert_eq!(reply.fixed_sense(), (5, asc), "{case}");
    }

    assert_eq!(rig.peek(9 * 512, 512), [0; 512]);

    // LU ID TYPE and NUL are obsolete.
    copy(&rig, &mut at, &with(&|l| l[17] = 0xe0)).expect_good();
    assert_eq!(rig.peek(9 * 512, 512), [7; 512]);
}

#[test]
fn invalid_or_unreachable_segment_aborts_the_copy() {
    let rig = rig(1, 512);
    let mut at = rig.attach(1);
    let size = 16384;
    let mut tape = cscd(1, 512);

    tape[1] = 1;
    let cases = [
        ("index", cscd(1, 512), blocks(0, 1, 1, 0, 9), 0x0804),
        ("unknown designator", cscd(5, 512), blocks(0, 0, 1, 0, 9), 0x0d02),
        ("type", tape, blocks(0, 0, 1, 0, 9), 0x0d03),
        ("block length", cscd(1, 4096), blocks(0, 0, 1, 0, 9), 0x2600),
        ("source end", cscd(1, 512), blocks(0, 0, 2, size - 1, 9), 0),
        ("destination end", cscd(1, 512), blocks(0, 0, 2, 0, size - 1), 0),
        ("LBA overflow", cscd(1, 512), blocks(0, 0, 2, u64::MAX, 0), 0),
        ("offset", cscd(1, 512), bytes(0, 0, 1, (0, 512), (9, 0)), 0x2600),
        ("too long", cscd(1, 512), bytes(0, 0, u32::MAX, (0, 0), (9, 0)), 0x2600),
    ];

    for (case, c, s, asc) in cases {
        assert_eq!(copy(&rig, &mut at, &list(1, 0, &[c], &[s])).fixed_sense(), (0xa, asc), "{case}");
    }

    *rig.fail.borrow_mut() = Some(IoError::new(IoErrorKind::Medium));
    let l = list(1, 0, &[cscd(1, 512)], &[blocks(0, 0, 1, 0, 9)]);
    copy(&rig, &mut at, &l).expect_sense(0xa, 0x0d01);

    // The failed copy has released everything that it held.
    copy(&rig, &mut at, &l).expect_good();
}

#[test]
fn copy_is_subject_to_access_rights_of_its_nexus() {
    let one = rig(1, 512);
    let mut two = rig(2, 512);
    two.inventory.1.push(Arc::clone(&one.unit));

    let mut at = two.attach(1);
    let mut other = one.attach(2);
    let cscds = [cscd(1, 512), cscd(2, 512)];
    let pull = list(1, 0, &cscds, &[blocks(0, 1, 1, 0, 9)]);
    let push = list(1, 0, &cscds, &[blocks(1, 0, 1, 0, 9)]);
    let run_copy = |at: &mut ItNexusLun, l: &[u8]| run_copy_across(&[&two, &one], at, l);

    let register = [&[0; 8][..], &7u64.to_be_bytes(), &[0; 8]].concat();
    let hold = [&7u64.to_be_bytes()[..], &[0; 16]].concat();
    one.run(&mut other, &[0x5f, 6, 0, 0, 0, 0, 0, 0, 24, 0], &register, 0).expect_good();
    one.run(&mut other, &[0x5f, 1, 1, 0, 0, 0, 0, 0, 24, 0], &hold, 0).expect_good();
    run_copy(&mut at, &pull).expect_good();
    run_copy(&mut at, &push).expect_sense(0xa, 0x0d01);
    one.run(&mut other, &[0x5f, 3, 0, 0, 0, 0, 0, 0, 24, 0], &hold, 0).expect_good();
    run_copy(&mut at, &push).expect_good();
    one.unit.update(&LuChange { read_only: Some(true), ..LuChange::default() }).unwrap();
    run_copy(&mut at, &push).expect_sense(0xa, 0x2700);
    run_copy(&mut at, &pull).expect_good();
    one.unit.set_access_state(1, crate::scsi::alua::AccessState::Standby, false);
    run_copy(&mut at, &pull).expect_sense(0xa, 0x040b);
    one.unit.set_access_state(1, crate::scsi::alua::AccessState::ActiveOptimized, false);
}

#[test]
fn copy_waits_for_atomic_command_on_its_range() {
    let rig = rig(1, 512);
    let mut at = rig.attach(1);
    let waker = || -> Waker { Box::new(|| {}) };
    let range = |start: u64, end: u64| crate::scsi::range_lock::ByteRange { start, end };
    let l = list(1, 0, &[cscd(1, 512)], &[blocks(0, 0, 1, 0, 9)]);
    let (source, _) =
        rig.unit.ranges.acquire(range(0, 512), crate::scsi::range_lock::RangeAccess::Exclusive, &waker);

    let (destination, _) = rig.unit.ranges.acquire(
        range(9 * 512, 10 * 512),
        crate::scsi::range_lock::RangeAccess::Exclusive,
        &waker,
    );
    let mut task = rig.task(&mut at, &cdb(l.len()), &l, 0);
    assert!(matches!(rig.step(&mut task, TaskInput::Start), TaskStep::Wait));
    assert!(
        matches!(rig.step(&mut task, TaskInput::Woken), TaskStep::Wait),
        "a spurious wakeup must not start the copy"
    );

    rig.unit.ranges.release(source);
    let TaskStep::Io { op, .. } = rig.step(&mut task, TaskInput::Woken) else { panic!("must read") };
    let read = rig.io(op);
    assert!(matches!(rig.step(&mut task, read), TaskStep::Wait));

    let (free, held) =
        rig.unit.ranges.acquire(range(0, 512), crate::scsi::range_lock::RangeAccess::Exclusive, &waker);
    assert!(held, "the source range must be released");

    rig.unit.ranges.release(free);
    rig.unit.ranges.release(destination);

    let TaskStep::Io { op: IoOp::Write { .. }, .. } = rig.step(&mut task, TaskInput::Woken) else {
        panic!("must write")
    };
}

#[test]
fn copy_capabilities_and_limits_are_reported() {
    let rig = rig(1, 512);
    let mut at = rig.attach(1);
    let parameters = rig.run(&mut at, &results(3, 0), b"", 1024).expect_good();
    assert_eq!(parameters.len(), 47);
    assert_eq!(parameters[..4], [0, 0, 0, 43]);
    assert_eq!(parameters[8..16], [0, 16, 0, 64, 0, 0, 16, 0]);
    assert_eq!(parameters[43..], [3, 0x02, 0x0a, 0xe4]);
    assert_eq!(rig.run(&mut at, &[0x12, 0, 0, 0, 96, 0], b"", 96).expect_good()[5] & 0x08, 0x08, "3PC");

    let page = rig.run(&mut at, &[0x12, 1, 0x8f, 4, 0, 0], b"", 1024).expect_good();
    assert_eq!(usize::from(u16::from_be_bytes([page[2], page[3]])), page.len() - 4);

    let mut kinds = Vec::new();
    let mut position = 4;
    while position < page.len() {
        let len = usize::from(u16::from_be_bytes([page[position + 2], page[position + 3]]));
        assert_eq!(len % 4, 0);
        kinds.push(u16::from_be_bytes([page[position], page[position + 1]]));
        position += 4 + len;
    }

    assert_eq!((position, kinds), (page.len(), vec![0x0001, 0x0004, 0x0008, 0x000c, 0x8001]));
    assert_eq!(page[8..18], [9, 0x83, 1, 0, 0x84, 4, 0, 1, 3, 4]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// Any byte copy, overlapping or not, behaves like memmove and changes nothing else.
    #[test]
    fn byte_copy_behaves_like_memmove_long_running(
        len in 0..40_000u32,
        far in proptest::bool::weighted(0.1),
        from in (0..150u64, 0..512u16),
        to in (0..150u64, 0..512u16),
    ) {
        let rig = rig(1, 512);
        let mut at = rig.attach(1);
        let len = if far { len + (1 << 20) } else { len };
        let mut model = noise(2 << 20);
        fill(&rig, 0, &model);
        let l = list(1, 0, &[cscd(1, 512)], &[bytes(0, 0, len, from, to)]);
        copy(&rig, &mut at, &l).expect_good();
        let position = |(lba, offset): (u64, u16)| lba as usize * 512 + usize::from(offset);
        model.copy_within(position(from)..position(from) + len as usize, position(to));
        prop_assert!(rig.peek(0, 2 << 20) == model);
        prop_assert_eq!(rig.device.geometry().size_bytes, 8 << 20);
    }

    #[test]
    fn arbitrary_lists_never_panic(mut l in proptest::collection::vec(any::<u8>(), 0..200), valid: bool) {
        let rig = rig(1, 512);
        let mut at = rig.attach(1);
        if valid && l.len() >= 80 {
            let header = list(1, 0, &[cscd(1, 512)], &[blocks(0, 0, 1, 0, 9)]);
            l[..16].copy_from_slice(&header[..16]);
            l[16] = 0xe4;
            l[48..52].copy_from_slice(&header[48..52]);
        }
        let _ = copy(&rig, &mut at, &l);
    }
}

#[test]
fn copy_counts_as_write_by_its_host_for_zero_copy_reads() {
    let rig = rig(1, 512);
    let mut copier = rig.attach(1);
    let reader = rig.attach(2);
    copy(&rig, &mut copier, &list(0, 3, &[cscd(1, 512)], &[blocks(0, 0, 8, 0, 100)])).expect_good();

    let can_borrow = |at: &ItNexusLun| rig.unit.lending().can_lend_to(at.attached.host);
    assert!(can_borrow(&copier) && !can_borrow(&reader));
}

#[test]
fn copy_of_zeros_stays_thin() {
    let rig = Rig::sized(LuConfig { naa: naa(1), thin: true, ..LuConfig::default() }, 8 << 20);
    let mut at = rig.attach(1);
    fill(&rig, 4 << 20, &noise(1 << 20));
    rig.take_log();

    copy(&rig, &mut at, &list(1, 2, &[cscd(1, 512)], &[blocks(0, 0, 2048, 0, 8192)])).expect_good();

    assert!(rig.take_log().iter().all(|op| !op.starts_with("write ")));
    assert_eq!(rig.peek(4 << 20, 1 << 20), vec![0; 1 << 20]);
}
