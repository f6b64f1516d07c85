//! Measures the CPU cost of the session state machine alone: 4 KiB reads and writes at queue depth 32, against prebuilt responses
//! that are copied as a socket would. Run it with `--release`.
#![allow(missing_docs, clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)]

#[path = "../tests/initiator_session/common/mod.rs"]
mod common;

use std::time::Duration;

use block::Buf;
use common::{ScriptedTarget, config, data_in, wire};
use initiator_scsi::{Command, CommandData};
use initiator_session::{Session, SessionAction};
use iscsi::pdu::{BHS_LEN, ResponsePdu, Tag};
use rustix::time::{ClockId, clock_gettime};

const DEPTH: u64 = 32;
const BYTES: usize = 4096;
const ROUNDS: u64 = 100_000;

/// Returns this thread's CPU time, which excludes other load on the host.
fn cpu() -> Duration {
    let t = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(t.tv_sec as u64, t.tv_nsec as u32)
}

fn main() {
    for write in [false, true] {
        let mut best = Duration::MAX;
        for _ in 0..3 {
            best = best.min(run(write));
        }
        let per = best.as_nanos() as f64 / (ROUNDS * DEPTH) as f64;
        println!("{}: {per:.0} ns of CPU time per command", if write { "write" } else { "read" });
    }
}

fn run(write: bool) -> Duration {
    let mut p = ScriptedTarget::up(config());
    let payload = vec![5; if write { 0 } else { BYTES }];
    let mut idle: Vec<block::Bufs> =
        (0..DEPTH).map(|_| std::iter::once(Buf::zeroed(BYTES)).collect()).collect();
    let (mut stat_sn, mut cmd_sn) = (p.stat_sn, 1u32);
    let mut response =
        wire(&ResponsePdu::DataIn(data_in(Tag(0), p.sequence_numbers(0), 0, 0, Some(0))), &payload);
    if write {
        // Turn it into a SCSI Response, whose fields are at the same offsets as in Data-In.
        response[0] = 0x21;
        response[1] = 0x80;
    }
    let (mut tags, mut bytes) = (Vec::new(), Vec::new());
    let (mut spent, mut start) = (Duration::ZERO, cpu());
    for round in 0..ROUNDS {
        if round == 1000 {
            (spent, start) = (Duration::ZERO, cpu());
        }
        for token in 0..DEPTH {
            let bufs = idle.pop().unwrap();
            let data = if write { CommandData::Out(bufs) } else { CommandData::In(bufs) };
            let command = Command { lun: 0, cdb: [0x28; 16], data, timeout: Duration::from_secs(30) };
            near!(p, submit, token, command);
        }
        tags.clear();
        while let Some(batch) = near!(p, take_tx, p.conn, 1024, 1 << 20) {
            // The headers are contiguous in the batch.
            tags.extend(
                batch.headers.chunks_exact(BHS_LEN).map(|h| u32::from_be_bytes([h[16], h[17], h[18], h[19]])),
            );
            let n = batch.total;
            near!(p, tx_done, p.conn, batch, n);
        }
        assert_eq!(tags.len() as u64, DEPTH);
        cmd_sn = cmd_sn.wrapping_add(DEPTH as u32);
        // The target's work is not counted.
        let pause = cpu();
        bytes.clear();
        for tag in &tags {
            response[16..20].copy_from_slice(&tag.to_be_bytes());
            response[24..28].copy_from_slice(&stat_sn.to_be_bytes());
            response[28..32].copy_from_slice(&cmd_sn.to_be_bytes());
            response[32..36].copy_from_slice(&cmd_sn.wrapping_add(63).to_be_bytes());
            bytes.extend_from_slice(&response);
            stat_sn = stat_sn.wrapping_add(1);
        }
        spent += cpu() - pause;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let mut batch = near!(p, take_rx, p.conn).unwrap();
            let n = rest.len().min(batch.staging.len());
            let pause = cpu();
            batch.staging[..n].copy_from_slice(&rest[..n]);
            spent += cpu() - pause;
            rest = &rest[n..];
            near!(p, rx_done, p.conn, batch, n);
        }
        drain(&mut p.s, &mut idle);
        assert_eq!(idle.len() as u64, DEPTH);
    }
    cpu() - start - spent
}

fn drain(s: &mut Session, idle: &mut Vec<block::Bufs>) {
    while let Some(action) = s.poll_action() {
        if let SessionAction::Completed { completed, .. } = action {
            idle.push(completed.bufs);
        }
    }
}
