//! Fuzzes a hostile target's SCSI replies to the initiator. No reply may cause a panic or keep a scan or a disk busy forever.
//! Every request must complete exactly once, with its original buffers.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::Mono;
use block::{Buf, Bufs, CompletionHandler, Op, Pool, Request};
use initiator_core::disk::{
    Disk, DiskAction, DiskConfig, DiskContext, LunScan, PathId, ResetOutcome, ScanResult,
};
use initiator_core::scsi::{Command, CommandOutcome, CompletedCommand, Status};

use crate::FuzzTarget;

/// The first input byte selects options. Each command then consumes one byte. If that byte is below 128, the command gets a healthy
/// LUN's reply. 0xff times the command out, and 0xfe drops the connection. Any other value is followed by the SCSI status, the sense
/// length, the data length, the sense data and the data.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "scsi-replies",
    description: "a target's SCSI replies to the initiator's LUN scan and disk",
    input_bytes_max: 16384,
    run,
};

const STEPS_MAX: u32 = 200_000;
const REQUESTS: u64 = 12;

/// Returns the standard reply of a 16 MiB disk that supports every feature.
fn standard_reply(cdb: &[u8; 16]) -> Vec<u8> {
    match (cdb[0], cdb[1] & 0x1f, cdb[2]) {
        (0xa0, ..) => [&[0, 0, 0, 8, 0, 0, 0, 0][..], &[0; 8]].concat(),
        (0x12, 0, _) => b"\x00\x00\x06\x02\x1f\x10\x00\x02PLINTH  UNIT            0001".to_vec(),
        (0x12, _, 0x00) => vec![0, 0, 0, 7, 0x00, 0x80, 0x83, 0xb0, 0xb1, 0xb2, 0xe7],
        (0x12, _, 0xe7) => [&[0, 0xe7, 0, 24][..], b"PLINTH\0\x01", &[0; 16]].concat(),
        (0x12, _, 0x80) => b"\x00\x80\x00\x04unit".to_vec(),
        (0x12, _, 0x83) => {
            [&[0, 0x83, 0, 20, 0x01, 0x03, 0, 8][..], &[0x51; 8], &[0x51, 0x95, 0, 4, 0, 0, 0, 1]].concat()
        }
        (0x12, _, 0xb0) => {
            let mut b = vec![0; 64];
            (b[1], b[3], b[20], b[27]) = (0xb0, 60, 1, 1);
            b
        }
        (0x12, _, 0xb2) => vec![0, 0xb2, 0, 4, 0, 0xe4, 2, 0],
        (0x9e, 0x10, _) => {
            [&[0, 0, 0, 0, 0, 0, 0x7f, 0xff, 0, 0, 2, 0, 0, 3, 0xc0, 0][..], &[0; 16]].concat()
        }
        (0x9e, ..) => [&[0, 0, 0, 20][..], &[0; 4], &cdb[2..10], &[0, 0, 0x80, 0, 0, 0, 0, 0]].concat(),
        (0x1a, ..) => vec![15, 0, 0x10, 0, 0x08, 10, 0x04, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        (0xa3, ..) => vec![0, 0, 0, 12, 0, 0xcf, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1],
        _ => Vec::new(),
    }
}

struct FuzzedReplies<'a>(&'a [u8]);

impl<'a> FuzzedReplies<'a> {
    fn take(&mut self, n: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(n.min(self.0.len()));
        self.0 = rest;
        taken
    }

    fn byte(&mut self) -> u8 {
        self.take(1).first().copied().unwrap_or(0)
    }

    fn reply_to(&mut self, command: Command) -> CompletedCommand {
        let cdb = command.cdb;
        let len = command.data.len();
        let mut bufs = command.data.into_bufs();
        let mode = self.byte();

        let mut fill = |data: &[u8]| {
            let bytes = bufs.iter_mut().flat_map(|b| b.iter_mut());
            for (to, from) in bytes.zip(data) {
                *to = *from;
            }
        };

        let outcome = match mode {
            0xff => CommandOutcome::TimedOut,
            0xfe => CommandOutcome::ConnectionLost { sent: true },
            0..0x80 => {
                let data = standard_reply(&cdb);
                fill(&data);
                let received = if data.is_empty() { len } else { data.len().min(len) } as u32;
                CommandOutcome::Completed { status: Status::Good, sense: Default::default(), received }
            }
            _ => {
                let status = self.byte();
                let sense_len = self.byte();
                let data_len = self.byte();
                let sense = self.take(usize::from(sense_len)).iter().copied().collect();
                let data = self.take(usize::from(data_len));

                fill(data);
                let received = data.len().min(len) as u32;
                CommandOutcome::Completed { status: Status::from_code(status), sense, received }
            }
        };

        CompletedCommand { outcome, bufs }
    }
}

#[derive(Default)]
struct CompletionCounter(Cell<u64>);

impl CompletionHandler for CompletionCounter {
    fn complete(&self, token: u64, request: Request) {
        assert_eq!(self.0.get() & 1 << token, 0, "{request:?} completed twice");
        self.0.set(self.0.get() | 1 << token);
        assert!(
            request.bufs.iter().all(|b| b.view() == (0..8192)),
            "{request:?} completed with different buffers"
        );
    }
}

fn request(n: u64) -> Request {
    let bufs = || Bufs::from_iter([Buf::zeroed(8192)]);
    let at = n * 4096;

    match n % 7 {
        0 => Request::write(at, bufs(), false),
        1 => Request::read(at, bufs()),
        2 => Request::flush(),
        3 => Request::write(at, bufs(), true),
        4 => Request::new(Op::Discard, at, 1 << 20),
        5 => Request::new(Op::WriteZeroes { unmap: true }, at, 1 << 20),
        _ => Request::new(Op::Map, 0, 16 << 20),
    }
}

fn scan(cx: &mut DiskContext<'_>, replies: &mut FuzzedReplies<'_>) -> ScanResult {
    let mut scan = LunScan::new();
    for _ in 0..STEPS_MAX {
        if let Some(end) = scan.finish() {
            return end.unwrap_or_default();
        }

        if let Some(command) = scan.poll_command(cx) {
            scan.completed(cx, replies.reply_to(command));
        }

        cx.now = cx.now.max(scan.next_deadline().min(cx.now + Duration::from_secs(1)));
    }

    panic!("the scan did not finish: {scan:?}");
}

fn run(input: &[u8]) {
    let mut replies = FuzzedReplies(input);
    let choices = replies.byte();
    let pool = Pool::default();
    let mut cx = DiskContext { now: Mono::from_nanos(1), pool: &pool };
    let mut luns = scan(&mut cx, &mut replies).luns;

    luns.retain(|u| u.device_type == 0);
    let Some(info) = luns.pop() else { return };
    let mut disk = Disk::new(info.clone(), DiskConfig::default());

    for path in 0..1 + u32::from(choices >> 1 & 1) {
        disk.add_path(&mut cx, PathId(path), info.clone());
    }

    let completions = Rc::new(CompletionCounter::default());
    for n in 0..REQUESTS {
        let mut request = request(n);
        request.push_frame(Rc::clone(&completions) as Rc<dyn CompletionHandler>, n);
        disk.submit(&mut cx, request);
    }

    for step in 0..STEPS_MAX {
        match disk.poll_action() {
            Some(DiskAction::Issue { token, command, .. }) => {
                disk.completed(&mut cx, token, replies.reply_to(command));
            }
            Some(DiskAction::Finish { request, result }) => request.complete(result),
            Some(DiskAction::Reset { token, .. }) => {
                let end = if choices & 4 != 0 { ResetOutcome::Done } else { ResetOutcome::Refused };
                disk.reset_done(&mut cx, token, end);
            }
            Some(
                DiskAction::Changed
                | DiskAction::WritesLost
                | DiskAction::Rescan(_)
                | DiskAction::Abort { .. },
            ) => {}
            None if completions.0.get() == (1 << REQUESTS) - 1 => return,
            None => {
                if step % 64 == 63 {
                    disk.path_up(&mut cx, PathId(0));
                }

                cx.now = cx.now.max(disk.next_deadline().min(cx.now + Duration::from_secs(1)));
                disk.tick(&mut cx);
            }
        }
    }

    panic!("the requests did not complete: {:#?}", disk);
}
