//! Tests targets that violate the protocol. Each violation drops the session with a message that names it, and has no other
//! effect.

use initiator_core::scsi::{CommandData, CommandOutcome};
use initiator_core::session::{LoginFailure, SessionAction, SessionEndReason};
use iscsi::pdu::*;
use iscsi::serial::Serial;
use proptest::prelude::*;

use crate::common::{ScriptedTarget, config, data_in, data_out, encode_pdu, read_buffer};

/// Feeds the invalid bytes from `make_bytes` while an 8192-byte read and a 300 KiB write are in flight. Returns why the
/// session was lost.
fn provoke_violation(make_bytes: impl FnOnce(&mut ScriptedTarget, Tag, Tag) -> Vec<u8>) -> String {
    let mut c = config();
    c.settings.session.initial_r2t = true;

    let mut target = ScriptedTarget::up(c);
    let read = target.command(1, read_buffer(8192));
    let write = target.command(2, data_out(300 * 1024));
    let bytes = make_bytes(&mut target, read, write);

    target.feed(&bytes);
    let reason = target.down_reason();
    assert!(target.closed);

    let mut done: Vec<_> = target.done.iter().map(|(token, c)| (*token, c.outcome.clone())).collect();
    done.sort_by_key(|d| d.0);
    assert_eq!(
        done,
        [
            (1, CommandOutcome::ConnectionLost { sent: true }),
            (2, CommandOutcome::ConnectionLost { sent: true })
        ],
        "{reason}"
    );

    // The session reconnects.
    target.wait(std::time::Duration::from_secs(1));
    assert!(matches!(target.actions.pop(), Some(SessionAction::Connect { .. })));
    reason
}

#[track_caller]
fn assert_violation(expected: &str, make_bytes: impl FnOnce(&mut ScriptedTarget, Tag, Tag) -> Vec<u8>) {
    let reason = provoke_violation(make_bytes);
    assert!(reason.contains(expected), "{reason:?} does not contain {expected:?}");
}

fn r2t(target: &ScriptedTarget, itt: Tag, n: u32, offset: u32, desired_len: u32) -> R2t {
    R2t {
        lun: 0,
        itt,
        ttt: Tag(5),
        sn: target.sequence_numbers(target.stat_sn),
        r2t_sn: Serial(n),
        offset,
        desired_len,
    }
}

fn scsi_response(sn: TargetSequenceNumbers, itt: Tag) -> ScsiResponse {
    ScsiResponse {
        response: ScsiResponseCode::Completed,
        status: 0,
        itt,
        snack_tag: 0,
        sn,
        exp_data_sn: Serial(0),
        bidi_residual: Residual::None,
        residual: Residual::None,
        data_len: 0,
    }
}

#[test]
fn invalid_data_in_is_a_protocol_error() {
    let make_pdu = |data_sn, offset, len: usize| {
        move |target: &mut ScriptedTarget, read: Tag, _: Tag| {
            let pdu = data_in(read, target.sequence_numbers(0), data_sn, offset, None);
            encode_pdu(&ResponsePdu::DataIn(pdu), &vec![1; len])
        }
    };

    assert_violation("Data-In with DataSN 1, expected 0", make_pdu(1, 0, 512));
    assert_violation("512 bytes at offset 7936 exceeds the transfer length of 8192", make_pdu(0, 7936, 512));
    assert_violation("at offset 4294967295 exceeds the transfer length", make_pdu(0, u32::MAX, 512));
    assert_violation("Data-In at offset 512, expected 0", make_pdu(0, 512, 512));
    assert_violation("reads no data", |target, _, write| {
        encode_pdu(&ResponsePdu::DataIn(data_in(write, target.sequence_numbers(0), 0, 0, None)), &[1; 512])
    });
    assert_violation("not in flight on this connection", |target, read, _| {
        encode_pdu(
            &ResponsePdu::DataIn(data_in(Tag(read.0 ^ 0x10000), target.sequence_numbers(0), 0, 0, None)),
            &[1; 512],
        )
    });
    assert_violation("exceeds the MaxRecvDataSegmentLength of 262144", |target, read, _| {
        encode_pdu(
            &ResponsePdu::DataIn(data_in(read, target.sequence_numbers(0), 0, 0, None)),
            &vec![1; 262_145],
        )
    });
}

#[test]
fn invalid_r2t_is_a_protocol_error() {
    let make_pdu = |n, offset, len| {
        move |target: &mut ScriptedTarget, _: Tag, write: Tag| {
            encode_pdu(&ResponsePdu::R2t(r2t(target, write, n, offset, len)), &[])
        }
    };

    assert_violation("an R2T with R2TSN 3, expected 0", make_pdu(3, 262_144, 512));
    assert_violation("at offset 306688 exceeds the transfer length of 307200", make_pdu(0, 306_688, 513));
    assert_violation("offset 0, but data up to offset 8192", make_pdu(0, 0, 512));
    assert_violation("Desired Data Transfer Length must not be 0", make_pdu(0, 262_144, 0));
    assert_violation("writes no data", |target, read, _| {
        encode_pdu(&ResponsePdu::R2t(r2t(target, read, 0, 0, 512)), &[])
    });
    assert_violation("more outstanding R2Ts than the negotiated limit", |target, _, write| {
        (0..100)
            .flat_map(|n| encode_pdu(&ResponsePdu::R2t(r2t(target, write, n, 262_144 + n * 4, 4)), &[]))
            .collect()
    });
}

#[test]
fn invalid_sequence_numbers_are_protocol_errors() {
    assert_violation("received StatSN 9, expected", |target, read, _| {
        encode_pdu(&ResponsePdu::Scsi(scsi_response(target.sequence_numbers(9), read)), &[])
    });
    assert_violation("ExpCmdSN 1000 is ahead of the next CmdSN 3", |target, read, _| {
        let sn = TargetSequenceNumbers { exp_cmd_sn: Serial(1000), max_cmd_sn: Serial(1100), ..target.sn() };
        let mut bytes = encode_pdu(&ResponsePdu::DataIn(data_in(read, sn, 0, 0, None)), &[1; 512]);
        bytes.truncate(48 + 512);
        bytes
    });
}

#[test]
fn unsolicited_or_malformed_responses_are_protocol_errors() {
    assert_violation("a SCSI Response for task 0x00400000", |target, _, _| {
        encode_pdu(&ResponsePdu::Scsi(scsi_response(target.sn(), Tag(0x40_0000))), &[])
    });
    assert_violation("a SCSI Response with a one-byte data segment", |target, read, _| {
        encode_pdu(&ResponsePdu::Scsi(scsi_response(target.sn(), read)), &[0])
    });
    assert_violation("300 bytes of sense data in a data segment of 20", |target, read, _| {
        let mut data = [0; 20];
        data[..2].copy_from_slice(&300u16.to_be_bytes());
        encode_pdu(&ResponsePdu::Scsi(scsi_response(target.sn(), read)), &data)
    });
    assert_violation("a Task Management Response that matches no request", |target, read, _| {
        encode_pdu(
            &ResponsePdu::Tmf(TmfResponsePdu { response: TmfResponse::Complete, itt: read, sn: target.sn() }),
            &[],
        )
    });
    assert_violation("a NOP-In that matches no request", |target, read, _| {
        let sn = target.sn();
        let ttt = Tag::RESERVED;
        encode_pdu(&ResponsePdu::NopIn(NopIn { lun: 0, itt: read, ttt, sn, data_len: 0 }), &[])
    });
    assert_violation("a Logout Response that matches no request", |target, read, _| {
        let sn = target.sn();
        let response = LogoutResponse::Success;
        encode_pdu(
            &ResponsePdu::Logout(LogoutResponsePdu { response, itt: read, sn, time2wait: 0, time2retain: 0 }),
            &[],
        )
    });
    assert_violation("a Text Response that matches no request", |target, read, _| {
        let sn = target.sn();
        let ttt = Tag::RESERVED;
        let pdu = TextResponse { final_: true, continues: false, lun: 0, itt: read, ttt, sn, data_len: 0 };
        encode_pdu(&ResponsePdu::Text(pdu), &[])
    });
    assert_violation("a Login Response after the login had finished", |target, _, _| {
        let mut bytes = vec![0; 48];
        (bytes[0], bytes[1]) = (0x23, 0x87);
        bytes[24..28].copy_from_slice(&target.stat_sn.to_be_bytes());
        bytes
    });
}

#[test]
fn malformed_headers_are_protocol_errors() {
    assert_violation("opcode 0x1f", |_, _, _| vec![0x1f; 48]);
    assert_violation("sent in the wrong direction", |_, _, _| vec![1; 48]);
    assert_violation("TotalAHSLength must be 0", |target, read, _| {
        let mut bytes = encode_pdu(&ResponsePdu::Scsi(scsi_response(target.sn(), read)), &[]);
        bytes[4] = 1;
        bytes.extend([0; 4]);
        bytes
    });
    assert_violation("bit 7 of byte 1", |target, read, _| {
        let mut bytes = encode_pdu(&ResponsePdu::Scsi(scsi_response(target.sn(), read)), &[]);
        bytes[1] = 0;
        bytes
    });
}

#[test]
fn rejects_async_drops_and_ping_floods_close_the_connection() {
    assert_violation("rejected ScsiCommand: reason 0x09 (InvalidPduField)", |target, read, _| {
        let mut bhs = [0; 48];
        bhs[0] = 1;
        bhs[16..20].copy_from_slice(&read.0.to_be_bytes());

        let reason = RejectReason::InvalidPduField;
        let sn = target.sn();
        encode_pdu(&ResponsePdu::Reject(Reject { reason, sn, data_sn: Serial(0), data_len: 0 }), &bhs)
    });
    assert_violation("without the header of the rejected PDU", |target, _, _| {
        let reason = RejectReason::InvalidPduField;
        let sn = target.sn();
        encode_pdu(&ResponsePdu::Reject(Reject { reason, sn, data_sn: Serial(0), data_len: 0 }), &[])
    });

    let message = |event| {
        move |target: &mut ScriptedTarget, _: Tag, _: Tag| {
            let lun = 0;
            let sn = target.sn();
            let pdu = AsyncMessage {
                event,
                vendor_code: 0,
                lun,
                sn,
                parameter1: 0,
                parameter2: 0,
                parameter3: 0,
                data_len: 0,
            };

            encode_pdu(&ResponsePdu::Async(pdu), &[])
        }
    };

    assert_violation("a SCSI event without sense data", message(AsyncEvent::Scsi));
    assert_violation(
        "FastAbort task termination, which was not negotiated",
        message(AsyncEvent::TasksTerminated),
    );
    assert_violation("is dropping the connection", message(AsyncEvent::ConnectionDrop));
    assert_violation("keeps sending pings", |target, _, _| {
        let ping = NopIn {
            lun: 0,
            itt: Tag::RESERVED,
            ttt: Tag(1),
            sn: target.sequence_numbers(target.stat_sn),
            data_len: 0,
        };
        (0..1000).flat_map(|_| encode_pdu(&ResponsePdu::NopIn(ping), &[])).collect()
    });
}

#[test]
fn digest_error_closes_the_connection() {
    use iscsi::params::DigestKind;
    for (header, data) in [(true, false), (false, true)] {
        let mut c = config();
        let kind = |is_enabled| vec![if is_enabled { DigestKind::Crc32c } else { DigestKind::None }];
        c.settings.header_digest = kind(header);
        c.settings.data_digest = kind(data);

        let mut target = ScriptedTarget::up(c);
        target.submit(1, read_buffer(4096));

        let sent = target.sent();
        let itt = Tag(u32::from_be_bytes(*sent[16..].first_chunk().unwrap()));
        let sn = target.sequence_numbers(0);
        let mut bytes = encode_pdu(&ResponsePdu::DataIn(data_in(itt, sn, 0, 0, None)), &[1; 4096]);

        bytes.extend([0; 4]);
        target.feed(&bytes);
        assert_eq!(target.down_reason(), if header { "header digest error" } else { "data digest error" });
        assert_eq!(target.session.info().stats.digest_errors, 1);
        assert_eq!(target.done.len(), 1);
    }
}

#[test]
fn login_protocol_violations_are_reported_with_a_reason() {
    let base = |target: &mut ScriptedTarget| {
        let [(RequestPdu::Login(request), _)] = &target.requests()[..] else { panic!() };
        LoginResponse {
            continues: false,
            stage: request.stage,
            transit: request.transit,
            version_max: 0,
            version_active: 0,
            isid: request.isid,
            tsih: 1,
            itt: request.itt,
            sn: TargetSequenceNumbers::default(),
            status: LoginStatus::Success,
            data_len: 0,
        }
    };

    let check = |expected: &str, change: &dyn Fn(&mut LoginResponse), text: &[u8]| {
        let mut target = ScriptedTarget::connected(config());
        let mut response = base(&mut target);
        change(&mut response);
        target.send_pdu(&ResponsePdu::Login(response), text);

        let Some(SessionAction::Ended(SessionEndReason::Failed(LoginFailure::Protocol(reason)))) =
            target.actions.pop()
        else {
            panic!("{expected}: {:?}", target.actions)
        };

        assert!(reason.contains(expected), "{reason:?} does not contain {expected:?}");
        assert!(target.closed);
    };

    let ok = b"AuthMethod=None\0";
    check("a Login Response for unknown task", &|r| r.itt = Tag(1), ok);
    check("from stage Operational", &|r| (r.stage, r.transit) = (LoginStage::Operational, None), ok);
    check("to Some(FullFeature)", &|r| r.transit = Some(LoginStage::FullFeature), ok);
    check("version 3", &|r| r.version_active = 3, ok);
    check("does not end with a zero byte", &|_| {}, b"AuthMethod=None");
    check("HeaderDigest is not allowed in", &|_| {}, b"AuthMethod=None\0HeaderDigest=None\0");
    check("without a TargetAddress", &|r| r.status = LoginStatus::MovedTemporarily, b"");
    check("TargetAddress=a b", &|r| r.status = LoginStatus::MovedTemporarily, b"TargetAddress=a b\0");
    check("a data segment of 9000 bytes", &|_| {}, &[0; 9000]);

    let mut target = ScriptedTarget::connected(config());
    target.feed(&[0x25; 48]);
    assert!(matches!(
        target.actions.pop(),
        Some(SessionAction::Ended(SessionEndReason::Failed(LoginFailure::Protocol(_))))
    ));
}

#[test]
fn endless_login_negotiation_is_aborted() {
    let mut target = ScriptedTarget::connected(config());
    for _ in 0..100 {
        if target.closed {
            break;
        }

        let requests = target.requests();
        let [(RequestPdu::Login(request), _)] = &requests[..] else { panic!() };
        let response = LoginResponse {
            continues: true,
            stage: request.stage,
            transit: None,
            version_max: 0,
            version_active: 0,
            isid: request.isid,
            tsih: 0,
            itt: request.itt,
            sn: TargetSequenceNumbers::default(),
            status: LoginStatus::Success,
            data_len: 0,
        };

        target.send_pdu(&ResponsePdu::Login(response), b"X-a=b");
    }

    assert!(matches!(
        target.actions.pop(),
        Some(SessionAction::Ended(SessionEndReason::Failed(LoginFailure::Protocol(_))))
    ));
}

/// Generates nearly valid PDUs, in which each field is randomly either plausible or arbitrary.
fn nearly_valid_pdu() -> impl Strategy<Value = Vec<u8>> {
    let opcode =
        prop::sample::select(vec![0x20u8, 0x21, 0x22, 0x24, 0x25, 0x25, 0x25, 0x26, 0x31, 0x31, 0x32, 0x3f]);
    let number = || prop_oneof![4 => 0u32..6, 1 => any::<u32>()];
    let tag = prop_oneof![4 => 0u32..4, 1 => Just(u32::MAX), 1 => 0x8000u32..0x8005, 1 => any::<u32>()];
    let flags = prop_oneof![3 => Just(0x80u8), 1 => Just(0), 1 => Just(0x81), 1 => any::<u8>()];

    (
        opcode,
        flags,
        tag,
        number(),
        number(),
        number(),
        prop_oneof![0usize..20, Just(512), Just(4096)],
        any::<bool>(),
    )
        .prop_map(|(opcode, flags, itt, stat_sn, at36, at40, len, reserved)| {
            let mut bytes = vec![0; 48 + len.next_multiple_of(4)];
            (bytes[0], bytes[1]) = (opcode, flags);
            bytes[5..8].copy_from_slice(&(len as u32).to_be_bytes()[1..]);
            bytes[16..20].copy_from_slice(&itt.to_be_bytes());
            bytes[20..24].copy_from_slice(&if reserved { u32::MAX } else { 9 }.to_be_bytes());
            bytes[24..28].copy_from_slice(&(102 + stat_sn).to_be_bytes());
            bytes[28..32].copy_from_slice(&1u32.to_be_bytes());
            bytes[32..36].copy_from_slice(&64u32.to_be_bytes());
            bytes[36..40].copy_from_slice(&at36.to_be_bytes());
            bytes[40..44].copy_from_slice(&at40.to_be_bytes());
            bytes[44..48].copy_from_slice(&at36.to_be_bytes());
            bytes
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    /// Whatever the target sends, every command completes exactly once with its buffers, and the session ends on logout.
    #[test]
    fn commands_complete_exactly_once_under_arbitrary_pdus(pdus in prop::collection::vec(nearly_valid_pdu(), 1..30), piece in 1usize..5000, in_login: bool) {
        let mut target = if in_login { ScriptedTarget::connected(config()) } else { ScriptedTarget::up(config()) };
        target.max_receive_bytes = piece;
        let mut submitted = 0;
        for pdu in pdus {
            for data in [read_buffer(8192), data_out(8192), CommandData::None] {
                target.submit(submitted, data);
                submitted += 1;
            }
            target.sent();
            target.feed(&pdu);
            if target.closed {
                break;
            }
        }
        call_session!(target, logout);
        target.wait(std::time::Duration::from_secs(60));
        prop_assert!(matches!(target.actions.last(), Some(SessionAction::Ended(_))), "{:?}", target.actions);
        let mut tokens: Vec<u64> = target.done.iter().map(|d| d.0).collect();
        tokens.sort_unstable();
        prop_assert_eq!(tokens, (0..submitted).collect::<Vec<_>>());
        for (token, completed) in &target.done {
            let len: usize = completed.bufs.iter().map(|b| b.len()).sum();
            prop_assert_eq!(len, if token % 3 == 2 { 0 } else { 8192 });
        }
    }
}
