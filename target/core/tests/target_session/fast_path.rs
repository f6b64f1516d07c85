//! Tests that the fast path sends the same replies as the slow path, and overtakes commands only when allowed. Also tests moving
//! sessions.

use block::{Buf, FastRead, PageLoan};
use iscsi::pdu::*;
use iscsi::serial::Serial;
use target_core::session::*;

use crate::common::*;

/// LUN 1 returns a pattern, LUN 2 returns zeroes, and LUN 3 lends pages if allowed. All other LUNs decline the fast path.
#[derive(Default)]
struct FastPathLuns {
    written: Vec<Vec<u8>>,
    reads: usize,
}

impl FastPathUnits for FastPathLuns {
    fn read(&mut self, _: SessionId, lun: u64, _: &[u8; 16], len: u32, lend: bool) -> Option<FastRead> {
        let found = match lun >> 48 {
            2 => FastRead::Zeroes,
            3 if lend => FastRead::ZeroCopy(PageLoan::new(())),
            1 | 3 => FastRead::Bytes(Buf::copy_of(&pattern(len as usize))),
            _ => return None,
        };

        self.reads += 1;
        Some(found)
    }

    fn write(&mut self, _: SessionId, lun: u64, _: &[u8; 16], data: &[u8]) -> bool {
        self.written.extend((lun >> 48 == 1).then(|| data.to_vec()));
        lun >> 48 == 1
    }
}

/// Receives `bytes` in pieces without sending anything. Returns true if it stopped because of `bytes_max`.
fn receive(
    w: &mut Harness,
    conn: ConnId,
    units: &mut FastPathLuns,
    mut bytes: &[u8],
    bytes_max: usize,
) -> bool {
    while !bytes.is_empty() {
        let mut batch = w.machine.take_rx(cx!(w), conn).unwrap();
        let space = batch.direct.as_mut().unwrap_or(&mut batch.staging);
        let n = bytes.len().min(space.len()).min(w.rx_chunk);
        space[..n].copy_from_slice(&bytes[..n]);
        bytes = &bytes[n..];
        w.machine.rx_store(cx!(w), conn, batch, n);

        if w.machine.pump_fast_path(cx!(w), conn, units, bytes_max) {
            return true;
        }
    }
    false
}

fn send_fast(w: &mut Harness, i: &TestInitiator, units: &mut FastPathLuns, bytes: &[u8]) {
    assert!(!receive(w, i.conn, units, bytes, usize::MAX));
    w.run_until_idle();
}

fn bytes(i: &TestInitiator, pdu: ScsiCommand, data: &[u8]) -> Vec<u8> {
    wire(&RequestPdu::ScsiCommand(pdu), &[], data, i.header_digest, i.data_digest)
}

#[test]
fn fast_and_slow_path_produce_same_bytes_and_statistics() {
    let settings: [&[(&str, &str)]; 4] = [
        &[],
        &[("HeaderDigest", "CRC32C")],
        &[("HeaderDigest", "CRC32C"), ("DataDigest", "CRC32C")],
        &[("MaxBurstLength", "65536"), ("MaxRecvDataSegmentLength", "20001")],
    ];
    for (keys, chunk) in settings.iter().flat_map(|keys| [1, 47, 5000, usize::MAX].map(|chunk| (keys, chunk)))
    {
        let (mut slow, _, session) = logged_in(keys);
        let (mut w, mut i, _) = logged_in(keys);
        w.rx_chunk = chunk;
        w.tx_chunk = chunk.max(777);

        let mut units = FastPathLuns::default();
        for (lun, len, write) in
            [(1, 512, false), (2, 200_192, false), (1, 4096, true), (1, 300_032, false), (1, 16384, true)]
        {
            let pdu = ScsiCommand { lun: lun << 48, ..if write { i.write10(len) } else { i.read10(len) } };
            let data = if lun == 2 { vec![0; len as usize] } else { pattern(len as usize) };
            let (sent, read) = if write { (&data[..], &[][..]) } else { (&[][..], &data[..]) };
            slow.send(i.conn, &bytes(&i, pdu, sent));

            let (task, ..) = slow.take_command();
            slow.complete_good(task, read, len.into());
            send_fast(&mut w, &i, &mut units, &bytes(&i, pdu, sent));

            if write && i.data_digest {
                let (task, ..) = w.take_command();
                w.complete_good(task, &[], len.into());
            } else if write {
                assert!(units.written.pop() == Some(data));
            }

            assert_eq!(w.pending_commands(), 0);
        }

        assert!(w.wires[&i.conn].inbox == slow.wires[&i.conn].inbox, "{keys:?} in pieces of {chunk}");
        assert_eq!(w.machine.session(session).unwrap().stats, slow.machine.session(session).unwrap().stats);
    }
}

#[test]
fn fast_path_overtakes_only_plain_reads_and_writes() {
    type Make = fn(&mut TestInitiator) -> ScsiCommand;

    let firsts: [(Make, usize); 6] = [
        (|i| ScsiCommand { lun: 9 << 48, ..i.read10(512) }, 1),
        (|i| i.command(&[0x2a, 0, 0, 0, 0, 8, 0, 0, 1, 0], false, true, 512), 1),
        (|i| i.command(&[0x2a, 0, 0, 0, 0, 7, 0, 0, 1, 0], false, true, 512), 0),
        (|i| ScsiCommand { attribute: TaskAttribute::Ordered, ..i.read10(512) }, 0),
        (|i| i.command(&[0x1b, 0, 0, 0, 2, 0], false, false, 0), 0),
        // This command waits for a missing CmdSN.
        (|i| ScsiCommand { cmd_sn: Serial(i.cmd_sn + 2), ..i.read10(512) }, 0),
    ];

    for (number, (first, fast_reads)) in firsts.into_iter().enumerate() {
        let (mut w, mut i, _) = logged_in(&[]);
        let first = first(&mut i);
        let second = i.read10(512);
        let mut units = FastPathLuns::default();

        send_fast(&mut w, &i, &mut units, &[bytes(&i, first, &[]), bytes(&i, second, &[])].concat());
        assert_eq!(units.reads, fast_reads, "{number}");
    }
}

#[test]
fn a_read_waits_for_an_ordered_command_of_an_earlier_receive() {
    let (mut w, mut i, _) = logged_in(&[]);
    let first = ScsiCommand { attribute: TaskAttribute::Ordered, ..i.read10(512) };
    let mut units = FastPathLuns::default();
    i.start(&mut w, first);
    w.wait(0);

    let second = i.read10(512);
    send_fast(&mut w, &i, &mut units, &bytes(&i, second, &[]));
    w.wait(0);
    assert_eq!((w.pending_commands(), units.reads), (1, 0));
}

#[test]
fn writes_keep_their_order() {
    let (mut w, mut i, _) = logged_in(&[]);
    let first = ScsiCommand { lun: 9 << 48, ..i.write10(512) };
    let second = i.write10(512);
    let mut units = FastPathLuns::default();

    send_fast(&mut w, &i, &mut units, &[bytes(&i, first, &[1; 512]), bytes(&i, second, &[2; 512])].concat());
    assert_eq!((w.pending_commands(), units.written.len()), (2, 0));
}

#[test]
fn invalid_commands_fall_back_to_slow_path() {
    let (mut w, mut i, _) = logged_in(&[("HeaderDigest", "CRC32C")]);
    let mut units = FastPathLuns::default();
    let running = ScsiCommand { lun: 9 << 48, ..i.read10(512) };
    send_fast(&mut w, &i, &mut units, &bytes(&i, running, &[]));

    let same_tag = ScsiCommand { itt: running.itt, ..i.read10(512) };
    send_fast(&mut w, &i, &mut units, &bytes(&i, same_tag, &[]));
    assert!(matches!(i.recv(&mut w).0, ResponsePdu::Reject(_)));

    send_fast(&mut w, &i, &mut units, &bytes(&i, ScsiCommand { itt: Tag(77), ..running }, &[]));
    assert!(i.has_received_nothing(&w), "a duplicate CmdSN must be ignored");

    let pdu = i.read10(512);
    let mut corrupted = bytes(&i, pdu, &[]);
    corrupted[50] ^= 1;
    send_fast(&mut w, &i, &mut units, &corrupted);
    assert!(w.closed(i.conn) && units.reads == 0);
}

#[test]
fn fast_path_is_off_during_task_management_and_at_recovery_level_1() {
    let (mut w, mut i, _) = logged_in(&[]);
    i.tmf(&mut w, iscsi::pdu::TmfFunction::LogicalUnitReset, Tag::RESERVED, 0);

    let read = i.read10(512);
    let mut units = FastPathLuns::default();
    send_fast(&mut w, &i, &mut units, &bytes(&i, read, &[]));

    let mut w = Harness::new();
    w.dir.0.borrow_mut().params.session.error_recovery_level = 1;

    let mut i = TestInitiator::new(&mut w);
    i.login(&mut w, &[("ErrorRecoveryLevel", "1")]);

    let read = i.read10(512);
    send_fast(&mut w, &i, &mut units, &bytes(&i, read, &[]));
    assert_eq!((units.reads, w.pending_commands()), (0, 1));
}

#[test]
fn fast_path_stops_at_send_limit_and_slow_path_continues() {
    let (mut w, mut i, _) = logged_in(&[]);
    let reads: Vec<ScsiCommand> = (0..10).map(|_| i.read10(4096)).collect();
    let all: Vec<u8> = reads.iter().flat_map(|&pdu| bytes(&i, pdu, &[])).collect();
    let mut units = FastPathLuns::default();

    assert!(receive(&mut w, i.conn, &mut units, &all, 20_000));
    w.machine.pump(cx!(w), i.conn);
    w.run_until_idle();
    assert_eq!((units.reads, w.pending_commands()), (5, 5));
}

#[test]
fn zero_copy_read_requires_no_data_digest_and_uses_one_send() {
    let large = ("MaxRecvDataSegmentLength", "65536");
    for (keys, lent) in [(&[large][..], 16), (&[large, ("DataDigest", "CRC32C")], 0), (&[], 0)] {
        let (mut w, mut i, _) = logged_in(keys);
        let read = ScsiCommand { lun: 3 << 48, ..i.read10(1 << 20) };
        receive(&mut w, i.conn, &mut FastPathLuns::default(), &bytes(&i, read, &[]), usize::MAX);

        let batch = w.machine.take_tx(cx!(w), i.conn, 128, 100_000).unwrap();
        let pieces =
            batch.segments.iter().filter(|&&piece| piece == Segment::ZeroCopy { index: 0, len: 65536 });
        assert_eq!((pieces.count(), batch.loans.len()), (lent, lent.min(1)), "{keys:?}");
    }
}

#[test]
fn session_migrates_in_the_middle_of_a_pdu() {
    let (mut w, mut i, session) =
        logged_in(&[("HeaderDigest", "CRC32C"), ("MaxRecvDataSegmentLength", "1024")]);
    let read = i.read10(512);
    let write = i.write10(8192);
    let mut units = FastPathLuns::default();
    i.start(&mut w, read);
    assert_eq!(w.machine.leaving(session), MigrationReadiness::AfterDrain);
    assert!(w.machine.migrate_out(session).is_none());
    let (task, ..) = w.take_command();
    w.complete_good(task, &[7; 512], 512);
    i.recv_data(&mut w);
    let write = bytes(&i, write, &pattern(8192));
    send_fast(&mut w, &i, &mut units, &write[..7000]);
    let moved = w.machine.migrate_out(session).unwrap();
    assert_eq!((w.machine.sessions().count(), w.machine.held_bytes(), w.session_down()), (0, 0, false));

    let mut w = Harness::with(w.dir.clone(), MachineConfig::default());
    let early = TestInitiator::new(&mut w);
    early.send_login(&mut w, LoginStage::Operational, None, &text(&NAMES));
    assert!(
        w.action(|a| matches!(a, TargetAction::Handover { thread: 0, .. })).is_some(),
        "the login must be handed over to its session's thread"
    );
    assert!(w.machine.extract(early.conn).is_some() && w.wires.remove(&early.conn).is_some());
    let (session, conn) = w.machine.migrate_in(cx!(w), moved);
    w.wires.insert(conn, SimulatedLink::default());
    i.conn = conn;
    send_fast(&mut w, &i, &mut units, &write[7000..]);
    assert_eq!((i.recv_scsi(&mut w).0.status, i.max_cmd_sn - i.exp_cmd_sn), (0, 127));
    assert!(units.written == [pattern(8192)]);
    let read = i.read10(4096);
    send_fast(&mut w, &i, &mut units, &bytes(&i, read, &[]));
    assert_eq!(i.recv_data(&mut w).1.data_sn, Serial(3));
    let info = w.machine.session(session).unwrap();
    assert_eq!((info.stats.commands, info.connections[0].id), (3, conn));
    i.logout(&mut w, LogoutReason::CloseSession, 0);
    assert!(w.session_down());
    w.assert_empty();
}

#[test]
fn session_does_not_migrate_while_awaiting_initiator_or_closing() {
    let blockers: [fn(&mut Harness, &mut TestInitiator, SessionId); 5] = [
        |w, i, _| {
            let write = i.write10(4096);
            i.start(w, write);
        },
        |w, i, _| drop(w.machine.take_rx(cx!(w), i.conn)),
        |w, _, session| w.machine.close_session(cx!(w), session, CloseMode::AsyncLogout { seconds: 5 }),
        |w, i, _| _ = i.tmf(w, iscsi::pdu::TmfFunction::LogicalUnitReset, Tag::RESERVED, 0),
        // A login that is about to replace the session.
        |w, _, _| TestInitiator::new(w).send_login(w, LoginStage::Operational, None, &text(&NAMES)),
    ];
    for (number, block) in blockers.into_iter().enumerate() {
        let (mut w, mut i, session) = logged_in(&[]);
        assert_eq!(w.machine.leaving(session), MigrationReadiness::Now);
        block(&mut w, &mut i, session);
        assert_eq!(w.machine.leaving(session), MigrationReadiness::No, "{number}");
    }
}
