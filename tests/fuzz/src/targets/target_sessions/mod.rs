//! Fuzzes the target's session state machine with an arbitrary initiator and engine. The state machine must not panic, must close
//! every connection and session exactly once, must return every buffer, and must send only valid PDUs.
//!
//! The input is a program of small operations (see [`operate`]). One operation sends raw bytes. Another sends PDUs with nearly
//! valid sequence numbers, because random bytes would rarely pass the login.

mod environment;

use environment::TargetEnv;
use iscsi::pdu::Opcode;
use target_core::session::{AsyncEvent, CloseMode, TmfResponse};

use crate::FuzzTarget;

/// The first input byte selects the policy and the login. Operations follow.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "target-sessions",
    description: "the target's session state machine: logins, commands, data, task management, recovery and administration",
    input_bytes_max: 8192,
    run,
};

const OPCODES: [Opcode; 8] = [
    Opcode::ScsiCommand,
    Opcode::DataOut,
    Opcode::NopOut,
    Opcode::TmfRequest,
    Opcode::TextRequest,
    Opcode::LoginRequest,
    Opcode::LogoutRequest,
    Opcode::Snack,
];

fn run(input: &[u8]) {
    let Some((&choice, mut rest)) = input.split_first() else { return };
    let mut env = TargetEnv::new(choice);

    while let [op, tail @ ..] = rest {
        rest = operate(&mut env, *op, tail);
        env.run_until_idle();
    }

    env.finish();
}

/// Takes up to `n` bytes.
fn take(rest: &[u8], n: usize) -> (&[u8], &[u8]) {
    rest.split_at(rest.len().min(n))
}

/// Performs one operation and returns the remaining input. The low 4 bits of `op` select the operation, and the high 4 bits the
/// connection or task.
fn operate<'i>(env: &mut TargetEnv, op: u8, rest: &'i [u8]) -> &'i [u8] {
    let which = usize::from(op >> 4);
    match op & 15 {
        // About half of all operations send a PDU. The bytes select its opcode, flags, sequence number offsets, tag, data length
        // and one extra field.
        0..=6 => {
            let ([kind, flags, number, tag, len, extra], rest) = take_array(rest);
            let (data, rest) = take(rest, usize::from(len));
            env.send_pdu(
                which,
                OPCODES[usize::from(kind & 7)],
                kind & 0x40 != 0,
                [flags, number, tag, extra],
                data,
            );
            rest
        }
        7 => {
            let ([len], rest) = take_array(rest);
            let (bytes, rest) = take(rest, usize::from(len));
            env.send(which, bytes);
            rest
        }
        8 | 9 => {
            let ([mode, len], rest) = take_array(rest);
            env.finish_task(which, mode, u32::from(len) * 64);
            rest
        }
        10 => {
            let ([mode], rest) = take_array(rest);
            let response = match mode & 3 {
                0 => TmfResponse::LunDoesNotExist,
                1 => TmfResponse::NotSupported,
                2 => TmfResponse::Rejected,
                _ => TmfResponse::Complete,
            };

            env.finish_tmf(which, response);
            rest
        }
        11 => {
            let ([seconds], rest) = take_array(rest);
            env.wait(u64::from(seconds));
            rest
        }
        12 => {
            env.connect();
            rest
        }
        13 => {
            let ([mode], rest) = take_array(rest);
            env.close_connection(which, mode & 1 != 0);
            rest
        }
        14 => {
            let ([rx, tx], rest) = take_array(rest);
            env.set_chunk_sizes(usize::from(rx) * 16, usize::from(tx) * 16);
            rest
        }
        _ => {
            let ([mode, seconds], rest) = take_array(rest);
            match mode & 7 {
                0 => env.close_session(which, CloseMode::DropNow),
                1 => env.close_session(which, CloseMode::AsyncLogout { seconds: seconds.into() }),
                2 => env.drop_connection(which),
                3 => env.send_async(
                    which,
                    AsyncEvent::Scsi { lun: 1 << 48, sense: vec![0x70; usize::from(seconds)] },
                ),
                4 => env.send_async(which, AsyncEvent::TasksTerminated { lun: 1 << 48 }),
                5 => env.close_session(which, CloseMode::Drop),
                _ => env.abort_tasks(which, (mode & 8 != 0).then_some(u64::from(seconds & 3) << 48)),
            }

            rest
        }
    }
}

/// Takes the next `N` bytes, padded with zeroes at the end of the input.
fn take_array<const N: usize>(rest: &[u8]) -> ([u8; N], &[u8]) {
    let (head, tail) = take(rest, N);
    let mut out = [0; N];
    out[..head.len()].copy_from_slice(head);
    (out, tail)
}
