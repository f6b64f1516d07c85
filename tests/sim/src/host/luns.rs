//! Merges the LUNs that scans find into disks by designator, and passes commands between disks and sessions.

use std::time::Duration;

use base::{Entropy, Mono};
use block::{Buf, IoError, IoErrorKind, Op, Request};
use initiator_core::disk::{
    Disk, DiskAction, DiskContext, LunScan, PathId, PathView, ResetOutcome, ScanError, ScanResult, UnitInfo,
};
use initiator_core::scsi::{CommandOutcome, CompletedCommand, Status};
use iscsi::pdu::{TmfFunction, TmfResponse};
use world::Trace;

use super::{CommandIssuer, Host, Mutation, session};
use crate::target::sense_key;
use crate::{Failure, fail};

impl Host {
    /// Returns the designators of all disks.
    pub fn disks(&self) -> impl Iterator<Item = &str> {
        self.disks.keys().map(String::as_str)
    }

    /// A disk's paths.
    pub fn paths(&self, disk: &str) -> Vec<PathView> {
        self.disks.get(disk).map_or_else(Vec::new, Disk::paths)
    }

    /// Submits a request to a disk. [`Host::finished`] returns it with `token`.
    pub fn submit(&mut self, now: Mono, disk: &str, token: u64, mut request: Request) {
        self.now = now;
        let finished = std::rc::Rc::clone(&self.finished);
        request.push_frame(finished, token);

        match self.disks.get_mut(disk) {
            Some(d) => d.submit(&mut DiskContext { now, pool: &self.pool }, request),
            None => request.complete(Err(IoErrorKind::Gone.into())),
        }
    }

    /// The disk behind a session's LUN field.
    pub(super) fn disk_at(&mut self, at: usize, lun: u64) -> Option<(&mut Disk, DiskContext<'_>)> {
        let path = self.sessions[at].paths.get(&lun)?;
        let (_, _, disk) = self.paths.get(path)?;
        Some((self.disks.get_mut(disk)?, DiskContext { now: self.now, pool: &self.pool }))
    }

    /// Notifies the disks of all of a session's paths.
    pub(super) fn notify_paths(&mut self, at: usize, notify: fn(&mut Disk, &mut DiskContext<'_>, PathId)) {
        let mut cx = DiskContext { now: self.now, pool: &self.pool };
        for path in self.sessions[at].paths.values() {
            let disk = self.paths.get(path).and_then(|p| self.disks.get_mut(&p.2));
            if let Some(disk) = disk {
                notify(disk, &mut cx, *path);
            }
        }
    }

    /// Runs one step of a session's scan, if a scan is due or in progress.
    pub(super) fn scan(&mut self, at: usize, trace: &mut Trace) -> Result<bool, Failure> {
        let now = self.now;
        let c = &mut self.sessions[at];
        if c.scan.is_none() {
            if !c.up || c.scan_at > now {
                return Ok(false);
            }

            c.scan = Some(LunScan::new());
            c.scan_at = Mono::NEVER;
        }

        if c.scanning {
            return Ok(false);
        }

        let Some(scan) = &mut c.scan else { return Ok(false) };
        if let Some(command) = scan.poll_command(&mut DiskContext { now, pool: &self.pool }) {
            c.scanning = true;
            self.send(at, CommandIssuer::Scan, command, trace)?;
            return Ok(true);
        }

        let Some(result) = scan.finish() else {
            if scan.next_deadline() <= now {
                fail!(
                    "session {at}: the scan is stuck: it has no command to send, no future deadline and no result"
                );
            }
            return Ok(false);
        };

        c.scan = None;
        self.scanned(at, result, trace)?;
        Ok(true)
    }

    fn scanned(
        &mut self,
        at: usize,
        result: Result<ScanResult, ScanError>,
        trace: &mut Trace,
    ) -> Result<(), Failure> {
        let found = result.as_ref().map_or(0, |r| r.luns.len());
        trace.record(self.now, "scanned", &[at as u64, found as u64]);

        let again = match &result {
            Ok(scanned) => !scanned.failed.is_empty() || scanned.luns.is_empty(),
            Err(_) => true,
        };
        if again {
            let pause = Duration::from_millis(10 + self.random.below(1000));
            self.sessions[at].scan_at = self.now + pause;
        }

        let Ok(scanned) = result else { return Ok(()) };
        for unit in scanned.luns {
            if self.sessions[at].paths.contains_key(&unit.lun) {
                continue;
            }

            if unit.device_type != 0 || unit.designator.is_empty() {
                fail!("session {at}: a LUN is not a disk or has no designator: {unit:?}");
            }

            self.add_path(at, unit);
        }

        Ok(())
    }

    fn add_path(&mut self, at: usize, unit: UnitInfo) {
        let mut name = unit.designator.clone();
        if self.config.mutation == Some(Mutation::JoinAll) {
            name = self.disks.keys().next().cloned().unwrap_or(name);
        }

        self.next += 1;
        let path = PathId(self.next as u32);
        self.sessions[at].paths.insert(unit.lun, path);
        self.paths.insert(path, (at, unit.lun, name.clone()));

        let config = self.config.disk;
        let disk = self.disks.entry(name).or_insert_with(|| Disk::new(unit.clone(), config));
        disk.add_path(&mut DiskContext { now: self.now, pool: &self.pool }, path, unit);
    }

    /// Runs the actions of all disks.
    pub(super) fn run_disks(&mut self, trace: &mut Trace) -> Result<bool, Failure> {
        let mut any = false;
        let names: Vec<String> = self.disks.keys().cloned().collect();
        for name in names {
            while let Some(action) = self.disks.get_mut(&name).and_then(Disk::poll_action) {
                any = true;
                match action {
                    DiskAction::Issue { path, token, command } => {
                        let Some(&(at, lun, _)) = self.paths.get(&path) else {
                            fail!("disk {name} sent a command on an unknown path");
                        };

                        if command.lun != lun {
                            fail!(
                                "disk {name} sent a command for LUN {:#x} on the path to LUN {lun:#x}",
                                command.lun
                            );
                        }

                        self.send(at, CommandIssuer::Disk { disk: name.clone(), token }, command, trace)?;
                    }
                    DiskAction::Finish { request, result } => self.finish(&name, request, result),
                    DiskAction::Reset { path, lun, token } => {
                        let Some(&(at, ..)) = self.paths.get(&path) else {
                            fail!("disk {name} requested a reset on an unknown path");
                        };

                        self.next += 1;
                        let number = self.next;
                        trace.record(self.now, "reset requested", &[at as u64, number, lun]);
                        self.resets.insert((at, number), CommandIssuer::Disk { disk: name.clone(), token });

                        if session!(self, at, manage, number, TmfFunction::LogicalUnitReset, lun).is_none() {
                            self.managed(at, number, None, trace)?;
                        }
                    }
                    DiskAction::Abort { path, lun } => {
                        let Some(&(at, ..)) = self.paths.get(&path) else {
                            fail!("disk {name} requested an abort on an unknown path");
                        };

                        self.next += 1;

                        // No disk waits for the response.
                        self.resets.insert((at, self.next), CommandIssuer::Scan);
                        let number = self.next;
                        if session!(self, at, manage, number, TmfFunction::AbortTaskSet, lun).is_none() {
                            self.managed(at, number, None, trace)?;
                        }
                    }
                    DiskAction::Changed => trace.record(self.now, "changed", &[]),
                    DiskAction::WritesLost => trace.record(self.now, "writes lost", &[]),
                    DiskAction::Rescan(path) => {
                        if let Some((at, ..)) = self.paths.get(&path) {
                            self.sessions[*at].scan_at = self.now;
                        }
                    }
                }
            }
        }

        Ok(any)
    }

    /// Completes a request that a disk has finished.
    fn finish(&mut self, disk: &str, request: Request, mut result: Result<(), IoError>) {
        match (self.config.mutation, request.op) {
            (Some(Mutation::HideErrors), _) | (Some(Mutation::HideLostWrites), Op::Flush) => result = Ok(()),
            (Some(Mutation::ResendUnflushed), Op::Flush) => self.unflushed.retain(|write| write.0 != disk),
            (Some(Mutation::ResendUnflushed), Op::Write { fua: false }) => {
                let data = request.bufs.iter().flat_map(|b| b.iter().copied()).collect();
                self.unflushed.retain(|write| (write.0.as_str(), write.1) != (disk, request.offset));
                self.unflushed.push((disk.to_owned(), request.offset, data));
            }
            _ => {}
        }

        request.complete(result);
    }

    /// Implements [`Mutation::ResendUnflushed`].
    pub(super) fn resend_unflushed(&mut self) {
        for (name, offset, data) in std::mem::take(&mut self.unflushed) {
            let mut request = Request::write(offset, std::iter::once(Buf::copy_of(&data)).collect(), false);
            request.push_frame(std::rc::Rc::new(super::CompletionQueue::default()), 0);

            if let Some(disk) = self.disks.get_mut(&name) {
                disk.submit(&mut DiskContext { now: self.now, pool: &self.pool }, request);
            }
        }
    }

    /// Passes the response to a reset to the disk that requested it.
    pub(super) fn managed(
        &mut self,
        at: usize,
        number: u64,
        response: Option<TmfResponse>,
        trace: &mut Trace,
    ) -> Result<(), Failure> {
        let Some(owner) = self.resets.remove(&(at, number)) else {
            fail!("session {at}: task management function {number} completed, but was not outstanding");
        };

        let end = match response {
            Some(TmfResponse::Complete) => ResetOutcome::Done,
            Some(_) => ResetOutcome::Refused,
            None => ResetOutcome::NoResponse,
        };

        trace.record(self.now, "reset completed", &[at as u64, number, u64::from(end == ResetOutcome::Done)]);
        if let CommandIssuer::Disk { disk, token } = owner
            && let Some(disk) = self.disks.get_mut(&disk)
        {
            disk.reset_done(&mut DiskContext { now: self.now, pool: &self.pool }, token, end);
        }
        Ok(())
    }

    /// Passes a command's completion to its issuer.
    pub(super) fn completed(
        &mut self,
        at: usize,
        token: u64,
        mut completed: CompletedCommand,
        trace: &mut Trace,
    ) -> Result<(), Failure> {
        let Some(owner) = self.commands.remove(&(at, token)) else {
            fail!("session {at}: command {token} completed, but was not outstanding");
        };

        trace.record(self.now, "completed", &[at as u64, token, outcome_number(&completed.outcome)]);
        if let CommandOutcome::Completed { status, sense, .. } = &mut completed.outcome
            && *status == Status::CheckCondition
            && sense_key(sense) == Some(6)
            && self.config.mutation == Some(Mutation::HideLoss)
        {
            *status = Status::Busy;
            sense.clear();
        }

        let mut cx = DiskContext { now: self.now, pool: &self.pool };
        match owner {
            CommandIssuer::Scan => {
                self.sessions[at].scanning = false;
                if let Some(scan) = &mut self.sessions[at].scan {
                    scan.completed(&mut cx, completed);
                    if let Some(lun) = scan.take_reset()
                        && let Some((disk, mut cx)) = self.disk_at(at, lun)
                    {
                        disk.on_lun_reset(&mut cx);
                    }
                }
            }
            CommandIssuer::Disk { disk, token } => {
                if self.config.mutation == Some(Mutation::LoseCompletion) && self.random.below(100) == 0 {
                    return Ok(());
                }
                if let Some(disk) = self.disks.get_mut(&disk) {
                    disk.completed(&mut cx, token, completed);
                }
            }
        }

        Ok(())
    }
}

/// Returns the LBA and block count of a 10- or 16-byte read or write CDB, for the trace.
pub(super) fn extent(cdb: &[u8; 16]) -> (u64, u64) {
    let number = |at: std::ops::Range<usize>| cdb[at].iter().fold(0, |n, &b| n << 8 | u64::from(b));
    match cdb[0] {
        0x28 | 0x2a | 0x41 => (number(2..6), number(7..9)),
        0x88 | 0x8a | 0x93 => (number(2..10), number(10..14)),
        _ => (0, 0),
    }
}

/// Encodes an outcome as a number for the trace.
fn outcome_number(outcome: &CommandOutcome) -> u64 {
    match outcome {
        CommandOutcome::Completed { status: Status::Good, .. } => 0,
        CommandOutcome::Completed { status: Status::CheckCondition, sense, .. } => {
            let code = |at: usize| sense.get(at).copied().map_or(0, u64::from);
            0x1_0000 | code(12) << 8 | code(13)
        }
        CommandOutcome::Completed { .. } => 1,
        CommandOutcome::ConnectionLost { sent } => 2 + u64::from(*sent),
        CommandOutcome::TimedOut => 4,
        CommandOutcome::Aborted => 5,
    }
}
