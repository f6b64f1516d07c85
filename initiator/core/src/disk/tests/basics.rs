//! Tests one feature at a time, on a LUN that completes everything immediately.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use block::write_journal::{HeapMemory, WriteJournal};
use block::{Buf, Bufs, IoError, IoErrorKind, Op, Pool, Request};
use target_core::scsi::LuConfig;
use world::FaultConfig;

use super::mock_target::{LUN, MockTarget, fill};
use crate::disk::*;
use crate::scsi::{CommandOutcome, CompletedCommand, Status};

/// A disk, its target, and sessions that reply immediately.
pub(crate) struct Rig {
    pub(crate) target: MockTarget,
    pub(crate) disk: Disk,
    pub(crate) now: Mono,
    pool: Pool,
    /// For each path that is up, its session on the target.
    sessions: Vec<Option<u64>>,
    pub(crate) finished: Vec<(Request, Result<(), IoError>)>,
    pub(crate) events: Vec<String>,
    /// Replies that replace those of the LUN for the next commands. `None` passes a command through to the LUN.
    pub(crate) script: VecDeque<Option<CommandOutcome>>,
    /// While this is set, replies are held back.
    pub(crate) hold_replies: bool,
    held_replies: Vec<(u64, CompletedCommand)>,
    /// The path that each command took.
    pub(crate) paths_used: Vec<u32>,
    /// The outcome of every reset.
    pub(crate) reset_outcome: ResetOutcome,
}

/// CHECK CONDITION with fixed sense data.
pub(crate) fn check_condition(key: u8, asc: u16) -> Option<CommandOutcome> {
    let [code, qualifier] = asc.to_be_bytes();
    let sense = [0x70, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, code, qualifier, 0, 0, 0, 0].into_iter().collect();
    Some(CommandOutcome::Completed { status: Status::CheckCondition, sense, received: 0 })
}

/// A status without sense data.
pub(crate) fn with_status(status: Status) -> Option<CommandOutcome> {
    Some(CommandOutcome::Completed { status, sense: Default::default(), received: 0 })
}

macro_rules! cx {
    ($self:ident) => {
        &mut DiskContext { now: $self.now, pool: &$self.pool.clone() }
    };
}

pub(crate) fn config() -> LuConfig {
    let naa = [0x60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7];
    LuConfig { naa, serial: "serial-1".into(), thin: true, ..LuConfig::default() }
}

pub(crate) fn scan(target: &mut MockTarget, session: u64) -> Result<ScanResult, crate::disk::ScanError> {
    let pool = Pool::default();
    let mut scan = LunScan::new();
    let mut now = target.now;

    for _ in 0..10_000 {
        if let Some(result) = scan.finish() {
            return result;
        }

        now = now.max(scan.next_deadline().min(now + Duration::from_secs(1)));
        let mut cx = DiskContext { now, pool: &pool };
        let Some(command) = scan.poll_command(&mut cx) else { continue };
        target.command(session, 0, &command);

        while target.replies.is_empty() {
            now = now.max(target.device.next_due().unwrap_or(now));
            target.advance(now);
        }

        let reply = target.replies.pop().expect("the target must reply immediately");
        let mut bufs = command.data.into_bufs();
        fill(&mut bufs, &reply.data);
        scan.completed(&mut cx, CompletedCommand { outcome: reply.outcome, bufs });
    }

    panic!("the scan did not finish: {scan:?}");
}

impl Rig {
    pub(crate) fn new(lu: LuConfig, disk: DiskConfig, paths: u32) -> Rig {
        Rig::on(MockTarget::new(lu, FaultConfig::reliable(8 << 20, 512)), disk, paths)
    }

    pub(crate) fn on(mut target: MockTarget, disk: DiskConfig, paths: u32) -> Rig {
        let mut sessions = Vec::new();
        let mut created_disk = None;
        let pool = Pool::default();

        for i in 0..paths {
            let session = target.login(1 + i as u16);
            let found = scan(&mut target, session).unwrap();
            let [info] = <[UnitInfo; 1]>::try_from(found.luns).unwrap();
            assert_eq!(info.lun, LUN);

            let d = created_disk.get_or_insert_with(|| Disk::new(info.clone(), disk));
            d.add_path(&mut DiskContext { now: Mono::ZERO, pool: &pool }, PathId(i), info);
            sessions.push(Some(session));
        }

        target.log.clear();
        let disk = created_disk.unwrap();
        Rig {
            target,
            disk,
            now: Mono::from_nanos(1),
            pool,
            sessions,
            finished: Vec::new(),
            events: Vec::new(),
            script: VecDeque::new(),
            hold_replies: false,
            held_replies: Vec::new(),
            paths_used: Vec::new(),
            reset_outcome: ResetOutcome::Done,
        }
    }

    pub(crate) fn run(&mut self) {
        while let Some(action) = self.disk.poll_action() {
            match action {
                DiskAction::Issue { path, token, command } => {
                    self.paths_used.push(path.0);
                    let (outcome, data) = match self.sessions[path.0 as usize] {
                        Some(_) if matches!(self.script.front(), Some(Some(_))) => {
                            (self.script.pop_front().flatten().unwrap(), Vec::new())
                        }
                        None => (CommandOutcome::ConnectionLost { sent: false }, Vec::new()),
                        Some(session) => {
                            self.script.pop_front();
                            self.target.command(session, token, &command);
                            self.target.advance(self.now);

                            let reply = self.target.replies.pop().expect("the target must reply immediately");
                            (reply.outcome, reply.data)
                        }
                    };

                    let mut bufs = command.data.into_bufs();
                    fill(&mut bufs, &data);

                    let completed = CompletedCommand { outcome, bufs };
                    if self.hold_replies {
                        self.held_replies.push((token, completed));
                    } else {
                        self.disk.completed(cx!(self), token, completed);
                    }
                }
                DiskAction::Finish { request, result } => self.finished.push((request, result)),
                DiskAction::Reset { path, token, .. } => {
                    self.events.push(format!("reset {}", path.0));
                    self.disk.reset_done(cx!(self), token, self.reset_outcome);
                }
                DiskAction::Abort { path, .. } => self.events.push(format!("abort {}", path.0)),
                DiskAction::Changed => self.events.push("changed".into()),
                DiskAction::WritesLost => self.events.push("writes lost".into()),
                DiskAction::Rescan(path) => self.events.push(format!("rescan {}", path.0)),
            }
        }
    }

    pub(crate) fn submit(&mut self, request: Request) {
        self.disk.submit(cx!(self), request);
        self.run();
    }

    pub(crate) fn run_request(&mut self, request: Request) -> (Request, Result<(), IoError>) {
        self.submit(request);
        assert_eq!(self.finished.len(), 1, "the request must finish exactly once");
        self.finished.pop().unwrap()
    }

    pub(crate) fn write(&mut self, offset: u64, len: usize, fill: u8) -> Result<(), IoError> {
        let mut b = Buf::zeroed(len);
        b.fill(fill);
        self.run_request(Request::write(offset, Bufs::from_iter([b]), false)).1
    }

    pub(crate) fn read(&mut self, offset: u64, len: usize) -> Vec<u8> {
        let (request, result) = self.run_request(Request::read(offset, Bufs::from_iter([Buf::zeroed(len)])));
        result.unwrap();
        request.bufs.iter().map(|b| &b[..]).collect::<Vec<_>>().concat()
    }

    pub(crate) fn down(&mut self, path: u32) {
        if let Some(session) = self.sessions[path as usize].take() {
            self.target.logout(session);
        }

        self.disk.path_down(cx!(self), PathId(path));
        self.run();
    }

    pub(crate) fn up(&mut self, path: u32) {
        self.sessions[path as usize] = Some(self.target.login(1 + path as u16));
        self.disk.path_up(cx!(self), PathId(path));
        self.run();
    }

    /// Tells the disk that an earlier disk may have left writes on the path's session.
    pub(crate) fn expect_stale_writes(&mut self, path: u32) {
        self.disk.expect_stale_writes(cx!(self), PathId(path));
    }

    /// Replaces the disk with that of a new process, which finds the journal in `memory`. The disk must have one path.
    pub(crate) fn restart(&mut self, memory: &HeapMemory) {
        self.down(0);
        self.held_replies.clear();
        self.hold_replies = false;

        let session = self.target.login(1);
        let info = scan(&mut self.target, session).unwrap().luns.remove(0);
        self.sessions[0] = Some(session);

        self.disk = Disk::new(info.clone(), DiskConfig::default());
        self.disk.use_journal(WriteJournal::open(Box::new(memory.clone())));
        self.disk.add_path(cx!(self), PathId(0), info);
        self.run();
    }

    pub(crate) fn refresh(&mut self) {
        self.disk.refresh(cx!(self));
        self.run();
    }

    pub(crate) fn remove(&mut self, path: u32) {
        self.disk.remove_path(cx!(self), PathId(path));
        self.run();
    }

    pub(crate) fn fail(&mut self, path: u32) {
        self.disk.path_failed(cx!(self), PathId(path));
        self.run();
    }

    /// Delivers the replies that were held back.
    pub(crate) fn release_replies(&mut self) {
        for (token, completed) in std::mem::take(&mut self.held_replies) {
            self.disk.completed(cx!(self), token, completed);
        }
    }

    /// Advances time, and runs the timers that become due.
    pub(crate) fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            self.run();
            let next = self.disk.next_deadline();
            if next > until {
                self.now = until;
                return;
            }

            self.now = self.now.max(next);
            self.disk.tick(cx!(self));
        }
    }

    pub(crate) fn opcodes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.target.log).iter().map(|c| c[0]).collect()
    }
}

#[test]
fn disk_info_matches_the_lun() {
    let rig = Rig::new(config(), DiskConfig::default(), 1);
    let info = rig.disk.info();
    assert_eq!(info.designator, "360000000000000000000000000000007");
    assert_eq!((&*info.vendor, &*info.product, &*info.serial), ("IET", "VIRTUAL-DISK", "serial-1"));
    assert_eq!((info.geometry.size_bytes, info.geometry.logical_block_bytes), (8 << 20, 512));
    assert_eq!(info.geometry.physical_block_bytes, 4096);
    assert!(info.features.discard && info.features.volatile_cache && info.features.maps && info.fua);
    assert!(!info.features.read_only && info.write_same_unmaps && info.unmap_bytes_max > 0);
}

#[test]
fn read_returns_written_data() {
    let mut rig = Rig::new(config(), DiskConfig::default(), 1);
    rig.write(4096, 8192, 7).unwrap();
    assert_eq!(rig.read(8192, 8192), [[7; 4096], [0; 4096]].concat());
    assert_eq!(rig.opcodes(), [0x2a, 0x28]);

    rig.run_request(Request::new(Op::WriteZeroes { unmap: true }, 4096, 512)).1.unwrap();
    assert_eq!(rig.read(4096, 1024), [[0; 512], [7; 512]].concat());

    rig.run_request(Request::new(Op::Discard, 0, 64 << 10)).1.unwrap();
    rig.run_request(Request::flush()).1.unwrap();
    assert_eq!(rig.opcodes(), [0x93, 0x28, 0x42, 0x35]);

    let (request, result) = rig.run_request(Request::new(Op::Map, 0, 8 << 20));
    result.unwrap();
    assert!(request.extents.iter().all(|e| e.state == block::ExtentState::Hole), "{:?}", request.extents);
}

#[test]
fn large_request_is_split_and_its_buffers_are_returned_unchanged() {
    let mut rig = Rig::new(config(), DiskConfig::default(), 1);
    let mut first = Buf::zeroed(3 << 20);
    first.fill(1);
    first.narrow(512..(3 << 20) - 512);

    let mut second = Buf::zeroed(3 << 20);
    second.fill(2);

    let (request, result) = rig.run_request(Request::write(0, Bufs::from_iter([first, second]), false));
    result.unwrap();
    assert_eq!(rig.opcodes(), [0x2a, 0x2a]);
    assert_eq!(request.bufs[0].view(), 512..(3 << 20) - 512);
    assert_eq!(request.bufs[1].view(), 0..3 << 20);
    assert!(request.bufs[0].iter().all(|&b| b == 1));

    let all = rig.read(0, 6 << 20);
    let boundary = (3 << 20) - 1024;
    assert!(
        all[..boundary].iter().all(|&b| b == 1)
            && all[boundary..boundary + (3 << 20)].iter().all(|&b| b == 2)
    );
}

#[test]
fn errors_map_to_io_error_kinds() {
    let mut rig = Rig::new(config(), DiskConfig::default(), 1);
    assert_eq!(rig.write(8 << 20, 512, 1).unwrap_err().kind, IoErrorKind::OutOfRange);
    assert_eq!(rig.write(100, 512, 1).unwrap_err().kind, IoErrorKind::Misaligned);

    let broken = world::disk::Fault::whole_device(
        world::disk::FaultScope::Reads,
        world::disk::FaultEffect::Fail(IoErrorKind::Medium),
    );

    let id = rig.target.device.inject(broken.within(1024..1536));
    let request = Request::read(0, Bufs::from_iter([Buf::zeroed(4096)]));
    assert_eq!(rig.run_request(request).1, Err(IoError::at(IoErrorKind::Medium, 1024)));

    rig.target.device.clear(id);
    rig.target
        .unit
        .update(&target_core::scsi::LuChange { read_only: Some(true), ..Default::default() })
        .unwrap();
    assert_eq!(rig.write(0, 512, 1).unwrap_err().kind, IoErrorKind::ReadOnly);

    // A unit attention reported that the mode parameters changed.
    assert!(rig.disk.info().features.read_only);
    assert_eq!(rig.events, ["changed"]);
}

#[test]
fn io_resumes_after_a_lost_path_recovers() {
    let mut rig = Rig::new(config(), DiskConfig::default(), 1);
    rig.down(0);
    rig.submit(Request::write(0, Bufs::from_iter([Buf::copy_of(&[9; 512])]), false));
    assert!(rig.finished.is_empty());

    rig.up(0);
    assert_eq!(rig.finished.pop().unwrap().1, Ok(()));
    assert_eq!(rig.read(0, 512), [9; 512]);

    rig.down(0);
    rig.submit(Request::flush());
    rig.fail(0);
    assert_eq!(rig.finished.pop().unwrap().1.unwrap_err().kind, IoErrorKind::TimedOut);
    assert_eq!(rig.run_request(Request::flush()).1.unwrap_err().kind, IoErrorKind::TimedOut);

    rig.up(0);
    assert_eq!(rig.read(0, 512), [9; 512]);

    rig.run_request(Request::flush()).1.unwrap();
}
