//! Measures the CPU cost of the session state machine alone: 4 KiB reads and writes at queue depth 32, against prebuilt responses
//! that are copied into the receive buffers, as a socket would do. Run it with `--release`.
#![allow(missing_docs, clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)]

#[path = "../tests/initiator_session/common/mod.rs"]
mod common;

use std::time::Duration;

use block::Buf;
use common::{ScriptedTarget, config, data_in, encode_pdu};
use initiator_core::scsi::{Command, CommandData};
use initiator_core::session::{Session, SessionAction};
use iscsi::pdu::{BHS_LEN, ResponsePdu, Tag};
use rustix::time::{ClockId, clock_gettime};

const DEPTH: u64 = 32;
const BYTES: usize = 4096;
const ROUNDS: u64 = 100_000;

/// Returns this thread's CPU time, which excludes other load on the host.
fn thread_cpu_time() -> Duration {
    let t = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(t.tv_sec as u64, t.tv_nsec as u32)
}

fn main() {
    for write in [false, true] {
        let mut best = Duration::MAX;
        for _ in 0..3 {
            best = best.min(run(write));
        }

        let ns_per_command = best.as_nanos() as f64 / (ROUNDS * DEPTH) as f64;
        println!("{}: {ns_per_command:.0} ns of CPU time per command", if write { "write" } else { "read" });
    }
}

fn run(write: bool) -> Duration {
    let mut target = ScriptedTarget::up(config());
    let payload = vec![5; if write { 0 } else { BYTES }];
    let mut idle: Vec<block::Bufs> =
        (0..DEPTH).map(|_| std::iter::once(Buf::zeroed(BYTES)).collect()).collect();
    let mut stat_sn = target.stat_sn;
    let mut cmd_sn = 1u32;

    let mut response = encode_pdu(
        &ResponsePdu::DataIn(data_in(Tag(0), target.sequence_numbers(0), 0, 0, Some(0))),
        &payload,
    );

    if write {
        // Turn it into a SCSI Response, whose fields are at the same offsets as in Data-In.
        response[0] = 0x21;
        response[1] = 0x80;
    }

    let mut tags = Vec::new();
    let mut bytes = Vec::new();
    let mut excluded = Duration::ZERO;
    let mut start = thread_cpu_time();

    for round in 0..ROUNDS {
        if round == 1000 {
            excluded = Duration::ZERO;
            start = thread_cpu_time();
        }

        for token in 0..DEPTH {
            let bufs = idle.pop().unwrap();
            let data = if write { CommandData::Out(bufs) } else { CommandData::In(bufs) };
            let command = Command { lun: 0, cdb: [0x28; 16], data, timeout: Duration::from_secs(30) };
            call_session!(target, submit, token, command);
        }

        tags.clear();
        while let Some(batch) = call_session!(target, take_tx, target.conn, 1024, 1 << 20) {
            // The headers are contiguous in the batch.
            tags.extend(
                batch.headers.chunks_exact(BHS_LEN).map(|h| u32::from_be_bytes([h[16], h[17], h[18], h[19]])),
            );

            let n = batch.total;
            call_session!(target, tx_done, target.conn, batch, n);
        }

        assert_eq!(tags.len() as u64, DEPTH);
        cmd_sn = cmd_sn.wrapping_add(DEPTH as u32);

        // The target's work is not counted.
        let excluded_from = thread_cpu_time();
        bytes.clear();

        for tag in &tags {
            response[16..20].copy_from_slice(&tag.to_be_bytes());
            response[24..28].copy_from_slice(&stat_sn.to_be_bytes());
            response[28..32].copy_from_slice(&cmd_sn.to_be_bytes());
            response[32..36].copy_from_slice(&cmd_sn.wrapping_add(63).to_be_bytes());
            bytes.extend_from_slice(&response);
            stat_sn = stat_sn.wrapping_add(1);
        }

        excluded += thread_cpu_time() - excluded_from;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let mut batch = call_session!(target, take_rx, target.conn).unwrap();
            let n = rest.len().min(batch.staging.len());
            let excluded_from = thread_cpu_time();
            batch.staging[..n].copy_from_slice(&rest[..n]);
            excluded += thread_cpu_time() - excluded_from;
            rest = &rest[n..];
            call_session!(target, rx_done, target.conn, batch, n);
        }

        drain(&mut target.session, &mut idle);
        assert_eq!(idle.len() as u64, DEPTH);
    }

    thread_cpu_time() - start - excluded
}

fn drain(s: &mut Session, idle: &mut Vec<block::Bufs>) {
    while let Some(action) = s.poll_action() {
        if let SessionAction::Completed { completed, .. } = action {
            idle.push(completed.bufs);
        }
    }
}
