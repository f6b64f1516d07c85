//! Fuzzes the initiator's session state machine with a hostile target. It must not panic, must complete every command and close
//! every connection exactly once, must return every buffer unchanged, and must shut down on request.
//!
//! The input is a program of small operations (see [`operate`]). Random bytes would rarely pass a login, so the target can answer
//! logins correctly, and its PDUs have nearly valid sequence numbers and tags.

mod environment;

use environment::{InitiatorEnv, PduShape};

use crate::FuzzTarget;

/// The first input byte selects the session's configuration. Operations follow.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "initiator",
    description: "the initiator's session state machine, with a hostile target",
    input_bytes_max: 8192,
    run,
};

fn run(input: &[u8]) {
    let Some((&choice, mut rest)) = input.split_first() else { return };
    let mut env = InitiatorEnv::new(choice);
    env.run_until_idle();

    while let [op, tail @ ..] = rest {
        rest = operate(&mut env, *op, tail);
        env.run_until_idle();
    }

    env.finish();
}

/// Takes the next `N` bytes, padded with zeroes at the end of the input.
fn take_array<const N: usize>(rest: &[u8]) -> ([u8; N], &[u8]) {
    let (head, tail) = rest.split_at(rest.len().min(N));
    let mut out = [0; N];
    out[..head.len()].copy_from_slice(head);
    (out, tail)
}

/// Performs one operation and returns the remaining input. The low 4 bits of `op` select the operation, and the high 4 bits the
/// connection.
fn operate<'i>(env: &mut InitiatorEnv, op: u8, rest: &'i [u8]) -> &'i [u8] {
    let which = usize::from(op >> 4);
    match op & 15 {
        // Half of all operations send a PDU.
        0..=7 => {
            let ([opcode, flags, response, status, tag, number, a, b, c, len], rest) = take_array(rest);
            let (data, rest) = rest.split_at(rest.len().min(len.into()));
            let shape = PduShape { opcode, flags, response, status, tag, number, header_fields: [a, b, c] };
            env.send_pdu(which, &shape, data);
            rest
        }
        8 => {
            let ([len], rest) = take_array(rest);
            let (bytes, rest) = rest.split_at(rest.len().min(len.into()));
            env.feed(which, bytes);
            rest
        }
        9 | 10 => {
            let ([len, seconds], rest) = take_array(rest);
            env.submit(op & 15 == 9, usize::from(len) * 512, seconds.into());
            rest
        }
        11 => {
            let ([seconds], rest) = take_array(rest);
            env.wait(seconds.into());
            rest
        }
        12 => {
            env.fail_connection(which);
            rest
        }
        13 => {
            let ([mode], rest) = take_array(rest);
            env.refuses_connections = mode & 1 != 0;
            env.accepts_logins = mode & 2 != 0;
            rest
        }
        14 => {
            let ([function], rest) = take_array(rest);
            env.manage(function);
            rest
        }
        _ => {
            let ([piece], rest) = take_array(rest);
            env.receive_bytes_max = usize::from(piece).max(1) * 8;
            rest
        }
    }
}
