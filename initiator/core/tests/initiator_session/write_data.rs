//! Tests write data: what is sent unsolicited, what waits for an R2T, and the order of PDUs.

use iscsi::pdu::*;
use iscsi::serial::Serial;

use crate::common::{ScriptedTarget, config, data_out, read_buffer};

/// Returns the F bit of a write command of `len` bytes, and the lengths of its immediate and unsolicited data segments.
fn unsolicited(initial_r2t: bool, immediate: bool, len: usize) -> (bool, Vec<usize>) {
    let mut c = config();
    c.settings.session.initial_r2t = initial_r2t;
    c.settings.session.immediate_data = immediate;
    c.settings.session.first_burst_len = 20_000;

    let mut target = ScriptedTarget::up(c);
    target.submit(1, data_out(len));

    let sent = target.requests();
    let RequestPdu::ScsiCommand(command) = sent[0].0 else { panic!() };
    assert!(command.write && !command.read && command.expected_len as usize == len);

    let mut at = sent[0].1.len();
    for (i, (pdu, data)) in sent[1..].iter().enumerate() {
        let RequestPdu::DataOut(d) = pdu else { panic!("{pdu:?}") };
        assert_eq!((d.offset as usize, d.data_sn, d.ttt), (at, Serial(i as u32), Tag::RESERVED));
        assert_eq!(d.final_, i + 2 == sent.len());
        at += data.len();
    }

    (command.final_, sent.iter().map(|(_, data)| data.len()).collect())
}

#[test]
fn unsolicited_data_follows_negotiated_parameters() {
    // The target accepts 8192 bytes per segment.
    assert_eq!(unsolicited(true, true, 30_000), (true, vec![8192]));
    assert_eq!(unsolicited(true, false, 30_000), (true, vec![0]));
    assert_eq!(unsolicited(false, true, 30_000), (false, vec![8192, 8192, 3616]));
    assert_eq!(unsolicited(false, false, 30_000), (false, vec![0, 8192, 8192, 3616]));
    assert_eq!(unsolicited(false, true, 8192), (true, vec![8192]));
    assert_eq!(unsolicited(false, false, 512), (false, vec![0, 512]));
}

fn send_r2t(target: &mut ScriptedTarget, itt: Tag, n: u32, ttt: u32, offset: u32, len: u32) {
    let sn = target.sequence_numbers(target.stat_sn);
    let pdu = R2t { lun: 0, itt, ttt: Tag(ttt), sn, r2t_sn: Serial(n), offset, desired_len: len };
    target.send_pdu(&ResponsePdu::R2t(pdu), &[]);
}

#[test]
fn a_small_command_does_not_wait_for_a_large_write() {
    let mut target = ScriptedTarget::up(config());
    let write = target.command(1, data_out(4 << 20));
    send_r2t(&mut target, write, 0, 9, 262_144, 2 << 20);

    for token in 2..5 {
        target.submit(token, read_buffer(512));
    }

    let kinds: Vec<_> =
        target.requests().into_iter().map(|(pdu, _)| matches!(pdu, RequestPdu::DataOut(_))).collect();
    assert_eq!(kinds[..7], [false, true, false, true, false, true, true]);
    assert_eq!(kinds.len(), 3 + (2 << 20) / 8192);
}

#[test]
fn outstanding_r2ts_are_served_in_order() {
    let mut target = ScriptedTarget::up(config());
    assert_eq!(target.session.info().params.max_outstanding_r2t, 8);

    let write = target.command(1, data_out(1 << 20));
    for n in 0..8 {
        send_r2t(&mut target, write, n, 100 + n, 262_144 + n * 10_000, 10_000);
    }

    let sent = target.requests();
    let all: Vec<_> = sent
        .iter()
        .map(|(pdu, data)| match pdu {
            RequestPdu::DataOut(d) => (d.ttt.0, d.offset, d.data_sn.0, data.len(), d.final_),
            other => panic!("{other:?}"),
        })
        .collect();

    let expected: Vec<_> = (0..8)
        .flat_map(|n| {
            let at = 262_144 + n * 10_000;
            [(100 + n, at, 0, 8192, false), (100 + n, at + 8192, 1, 1808, true)]
        })
        .collect();

    assert_eq!(all, expected);

    // All eight R2Ts have been served, so the target may send new ones.
    send_r2t(&mut target, write, 8, 200, 400_000, 512);
    assert_eq!(target.requests().len(), 1);
    assert!(!target.closed);
}
