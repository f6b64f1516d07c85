//! Tests against a target that sends arbitrary replies. Nothing may panic or hang, and every request must complete exactly once.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{Buf, Bufs, CompletionHandler, Op, Pool, Request};

use super::basics::{config, scan};
use super::mock_target::MockTarget;
use crate::disk::*;
use crate::scsi::{Command, CommandOutcome, CompletedCommand, Status};

#[derive(Default)]
struct PendingRequests(RefCell<BTreeSet<u64>>);

impl CompletionHandler for PendingRequests {
    fn complete(&self, token: u64, request: Request) {
        assert!(self.0.borrow_mut().remove(&token), "{request:?} completed twice");
        assert!(request.bufs.iter().all(|b| b.len() == 4096), "buffers changed");
    }
}

/// Returns a reply to `command` that is only sometimes correct.
fn arbitrary_reply(
    random: &mut SeededRandom,
    command: Command,
    target: &mut MockTarget,
    session: u64,
) -> CompletedCommand {
    let fidelity = random.below(8);
    let mut sense = smallvec::SmallVec::new();
    let mut status = [0, 0, 0, 2, 2, 2, 2, 8, 0x18, 0x28, 0x30, 0x40, 0x77][random.below(13) as usize];
    let mut received = command.data.len() as u32;
    let mut data = vec![0; received as usize];

    random.fill(&mut data);
    if fidelity > 2 {
        target.command(session, 0, &command);
        while target.replies.is_empty() {
            target.advance(target.device.next_due().unwrap_or(target.now));
        }

        let real = target.replies.pop().unwrap();
        if let CommandOutcome::Completed { status: s, sense: se, received: r } = real.outcome {
            status = if s == Status::Good { 0 } else { 2 };
            sense = se;
            received = r;
        }

        data[..real.data.len()].copy_from_slice(&real.data);
        if fidelity == 3 && !data.is_empty() {
            let at = random.below(data.len().min(64) as u64) as usize;
            data[at] = random.next_u64() as u8;
        }
    } else if status == 2 {
        let code = [0x70, 0x71, 0x72, 0x73, 0x7f][random.below(5) as usize];
        let key = random.below(16) as u8;
        let asc = [0x04, 0x29, 0x2a, 0x3f, 0x20, 0x25][random.below(6) as usize];
        let ascq = random.below(16) as u8;
        let mut b = [0; 18];

        random.fill(&mut b);
        b[0] = code;

        if code < 0x72 {
            (b[2], b[7], b[12], b[13]) = (key, 10, asc, ascq);
        } else {
            (b[1], b[2], b[3]) = (key, asc, ascq);
        }

        sense.extend_from_slice(&b[..random.below(19) as usize]);
    }

    let outcome = match random.below(60) {
        0 => CommandOutcome::TimedOut,
        1 => CommandOutcome::ConnectionLost { sent: random.below(2) == 0 },
        _ => CommandOutcome::Completed { status: Status::from_code(status), sense, received },
    };

    let mut bufs = command.data.into_bufs();
    super::mock_target::fill(&mut bufs, &data);
    CompletedCommand { outcome, bufs }
}

fn run_seed(seed: u64) {
    let mut random = SeededRandom::new(seed);
    let mut target = MockTarget::new(config(), world::FaultConfig::reliable(1 << 20, 512));
    let session = target.login(1);
    let info = scan(&mut target, session).unwrap().luns.remove(0);
    let pool = Pool::default();
    let mut cx = DiskContext { now: Mono::from_nanos(1), pool: &pool };

    let mut disk = Disk::new(info.clone(), DiskConfig::default());

    for path in 0..2 {
        disk.add_path(&mut cx, PathId(path), info.clone());
    }

    let pending = Rc::new(PendingRequests::default());
    for n in 0..2000 {
        if n < 60 {
            let offset = random.below(200) * 4096;
            let bufs = Bufs::from_iter([Buf::zeroed(4096)]);
            let mut request = match random.below(7) {
                0 => Request::flush(),
                1 => Request::new(Op::Discard, offset, 4096),
                2 => Request::new(Op::WriteZeroes { unmap: true }, offset, 4096),
                3 => Request::new(Op::Map, offset, 4096),
                4 => Request::write(offset, bufs, random.below(2) == 0),
                5 => Request::write(offset, bufs, false),
                _ => Request::read(offset, bufs),
            };

            pending.0.borrow_mut().insert(n);
            request.push_frame(Rc::clone(&pending) as Rc<dyn CompletionHandler>, n);
            disk.submit(&mut cx, request);
        }

        for _ in 0..200 {
            match disk.poll_action() {
                None => break,
                Some(DiskAction::Issue { token, command, .. }) => {
                    let completed = arbitrary_reply(&mut random, command, &mut target, session);
                    disk.completed(&mut cx, token, completed);
                }
                Some(DiskAction::Finish { request, result }) => request.complete(result),
                Some(DiskAction::Reset { token, .. }) => {
                    let outcome = [ResetOutcome::Done, ResetOutcome::Refused, ResetOutcome::NoResponse]
                        [random.below(3) as usize];
                    disk.reset_done(&mut cx, token, outcome);
                }
                Some(
                    DiskAction::Changed
                    | DiskAction::WritesLost
                    | DiskAction::Rescan(_)
                    | DiskAction::Abort { .. },
                ) => {}
            }
        }

        let next = disk.next_deadline().min(cx.now + Duration::from_secs(1));
        cx.now = cx.now.max(next) + Duration::from_micros(10);
        disk.tick(&mut cx);

        match random.below(100) {
            0 => disk.path_down(&mut cx, PathId(0)),
            1 => disk.path_up(&mut cx, PathId(0)),
            2 => disk.refresh(&mut cx),
            _ => {}
        }
    }

    // Whatever the state, all requests must complete once the paths have failed.
    for path in 0..2 {
        disk.path_failed(&mut cx, PathId(path));
    }

    while let Some(action) = disk.poll_action() {
        match action {
            DiskAction::Issue { token, command, .. } => {
                let outcome = CommandOutcome::ConnectionLost { sent: false };
                disk.completed(&mut cx, token, CompletedCommand { outcome, bufs: command.data.into_bufs() });
            }
            DiskAction::Finish { request, result } => request.complete(result),
            _ => {}
        }
    }

    assert!(
        pending.0.borrow().is_empty(),
        "seed {seed}: {:?} did not complete: {disk:#?}",
        pending.0.borrow()
    );
}

#[test]
fn disk_tolerates_arbitrary_replies() {
    (0..150).for_each(run_seed);
}

#[test]
fn lun_scan_terminates_on_arbitrary_replies() {
    for seed in 0..2000 {
        let mut random = SeededRandom::new(seed);
        let mut target = MockTarget::new(config(), world::FaultConfig::reliable(1 << 20, 512));
        let session = target.login(1);
        let pool = Pool::default();
        let mut cx = DiskContext { now: Mono::from_nanos(1), pool: &pool };
        let mut scan = LunScan::new();

        let result = (0..100_000).find_map(|_| {
            if let Some(command) = scan.poll_command(&mut cx) {
                let completed = arbitrary_reply(&mut random, command, &mut target, session);
                scan.completed(&mut cx, completed);
            }

            cx.now = cx.now.max(scan.next_deadline().min(cx.now + Duration::from_secs(1)));
            scan.finish()
        });

        assert!(result.is_some(), "seed {seed}: {scan:?}");
    }
}
