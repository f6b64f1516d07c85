//! Records the initiators' commands and checks their results.
//!
//! Data is checked by one [`Oracle`] per LUN. LUN 0's persistent reservations are checked against a model that is updated as commands
//! complete. Only one command changes the reservations at a time. If its outcome is unknown, the reservations are read back before the
//! next change. While the model is known to be accurate, the target must refuse every write that the reservation forbids and accept
//! every write that it allows.

use std::collections::BTreeMap;
use std::ops::Range;

use base::Entropy;
use base::random::SeededRandom;
use initiator_core::scsi::cdb;
use world::disk::{FlushToken, Oracle, ReadToken, WriteToken};

use crate::initiator::{CommandEnd, CommandRequest};
use crate::target::sense_key;
use crate::{Failure, fail};

/// The logical block size in bytes.
pub const BLOCK: u64 = 512;
/// The LUN that has reservations.
const RESERVED_LUN: u32 = 0;

/// A change of reservations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReservationChange {
    Register,
    Unregister,
    Reserve(u8),
    Release(u8),
    Clear,
    Preempt { victim: usize, kind: u8, abort: bool },
}

enum CommandKind {
    Read(ReadToken),
    Write { token: WriteToken, permission: Option<(u64, bool)> },
    Flush(FlushToken),
    Ready,
    Change(ReservationChange),
    ReadKeys,
    ReadReservation,
}

struct TrackedCommand {
    initiator: usize,
    lun: u32,
    kind: CommandKind,
}

/// The expected persistent reservations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Reservations {
    registered: Vec<bool>,
    holder: Option<(usize, u8)>,
}

impl Reservations {
    fn may_write(&self, initiator: usize) -> bool {
        match self.holder {
            None => true,
            // Write Exclusive, or Write Exclusive - Registrants Only (SPC-4 5.13.1).
            Some((holder, kind)) => holder == initiator || (kind == 5 && self.registered[initiator]),
        }
    }

    fn apply(&mut self, initiator: usize, change: ReservationChange) {
        match change {
            ReservationChange::Register => self.registered[initiator] = true,
            ReservationChange::Unregister => {
                self.registered[initiator] = false;
                if self.holder.is_some_and(|h| h.0 == initiator) {
                    self.holder = None;
                }
            }
            ReservationChange::Reserve(kind) => self.holder = Some((initiator, kind)),
            ReservationChange::Release(_) => self.holder = None,
            ReservationChange::Clear => {
                self.holder = None;
                self.registered.fill(false);
            }
            ReservationChange::Preempt { victim, kind, .. } => {
                self.registered[victim] = false;
                if self.holder.is_some_and(|h| h.0 == victim) {
                    self.holder = Some((initiator, kind));
                }
            }
        }
    }
}

/// What the simulation needs to know about a command's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing that concerns the simulation.
    Fine,
    /// A TEST UNIT READY completed with GOOD.
    Ready,
    /// The outcome of a TEST UNIT READY is unknown.
    Unknown,
    /// A TEST UNIT READY reported a unit attention with this additional sense code.
    Attention(u8),
}

/// The model of the LUNs' data and reservations, and the outstanding commands.
pub struct CommandChecker {
    oracles: Vec<Oracle>,
    outstanding: BTreeMap<u64, TrackedCommand>,
    next: u64,
    reservations: Reservations,
    /// The model is known to match the LUN.
    is_model_certain: bool,
    /// Incremented whenever the reservations may change.
    version: u64,
    /// A reservation command is in flight.
    is_reservation_busy: bool,
    /// The initiator that read the keys, and the keys.
    keys_read: Option<(usize, Vec<u64>)>,
    /// The reservation is being read.
    is_reading_reservation: bool,
    /// The disks may fail.
    pub errors_expected: bool,
    /// The number of commands with each outcome: GOOD, refused, failed and resolved.
    pub outcome_counts: [u64; 4],
}

impl CommandChecker {
    /// Creates a model for the given numbers of LUNs and initiators.
    pub fn new(lun_count: usize, initiators: usize) -> Self {
        CommandChecker {
            oracles: (0..lun_count).map(|_| Oracle::new(BLOCK as usize).strict()).collect(),
            outstanding: BTreeMap::new(),
            next: 0,
            reservations: Reservations { registered: vec![false; initiators], holder: None },
            is_model_certain: true,
            version: 0,
            is_reservation_busy: false,
            keys_read: None,
            is_reading_reservation: false,
            errors_expected: false,
            outcome_counts: [0; 4],
        }
    }

    fn track(&mut self, initiator: usize, lun: u32, kind: CommandKind) -> u64 {
        self.next += 1;
        self.outstanding.insert(self.next, TrackedCommand { initiator, lun, kind });
        self.next
    }

    fn command_request(
        &mut self,
        initiator: usize,
        lun: u32,
        kind: CommandKind,
        cdb: [u8; 16],
        read: u32,
        data: Vec<u8>,
    ) -> CommandRequest {
        CommandRequest { token: self.track(initiator, lun, kind), lun, cdb, read, data }
    }

    /// READ(16).
    pub fn read(&mut self, initiator: usize, lun: u32, blocks: Range<u64>) -> CommandRequest {
        let token = self.oracles[lun as usize].read(blocks.clone());
        let read = ((blocks.end - blocks.start) * BLOCK) as u32;
        self.command_request(
            initiator,
            lun,
            CommandKind::Read(token),
            transfer_cdb(0x88, 0, &blocks),
            read,
            Vec::new(),
        )
    }

    /// WRITE(16), with or without FUA.
    pub fn write(&mut self, initiator: usize, lun: u32, blocks: Range<u64>, fua: bool) -> CommandRequest {
        let (token, data) = self.oracles[lun as usize].write(blocks.clone(), fua);
        let kind = CommandKind::Write { token, permission: self.write_permission(initiator, lun) };
        self.command_request(
            initiator,
            lun,
            kind,
            transfer_cdb(0x8a, if fua { 0x08 } else { 0 }, &blocks),
            0,
            data,
        )
    }

    /// WRITE SAME(16) of a block of zeroes.
    pub fn zero(&mut self, initiator: usize, lun: u32, blocks: Range<u64>) -> CommandRequest {
        let token = self.oracles[lun as usize].zero(blocks.clone());
        let kind = CommandKind::Write { token, permission: self.write_permission(initiator, lun) };
        let cdb = cdb::write_same(blocks.start, (blocks.end - blocks.start) as u32, false);
        self.command_request(initiator, lun, kind, cdb, 0, vec![0; BLOCK as usize])
    }

    /// SYNCHRONIZE CACHE(10) of the whole LUN.
    pub fn flush(&mut self, initiator: usize, lun: u32) -> CommandRequest {
        let token = self.oracles[lun as usize].flush();
        self.command_request(
            initiator,
            lun,
            CommandKind::Flush(token),
            cdb::synchronize_cache(),
            0,
            Vec::new(),
        )
    }

    /// TEST UNIT READY.
    pub fn test_unit_ready(&mut self, initiator: usize, lun: u32) -> CommandRequest {
        self.command_request(initiator, lun, CommandKind::Ready, cdb::test_unit_ready(), 0, Vec::new())
    }

    fn write_permission(&self, initiator: usize, lun: u32) -> Option<(u64, bool)> {
        (lun == RESERVED_LUN && self.is_model_certain && !self.is_reservation_busy)
            .then(|| (self.version, self.reservations.may_write(initiator)))
    }

    /// Returns the next reservation command for `initiator`, unless one is in flight.
    pub fn reservation(&mut self, initiator: usize, random: &mut SeededRandom) -> Option<CommandRequest> {
        if self.is_reservation_busy {
            return None;
        }

        self.is_reservation_busy = true;
        if !self.is_model_certain || random.below(3) == 0 {
            return Some(self.read_keys(initiator));
        }

        let kind = if random.below(2) == 0 { 1 } else { 5 };
        let change = match (self.reservations.registered[initiator], self.reservations.holder) {
            (false, _) => ReservationChange::Register,
            (true, None) if random.below(4) == 0 => ReservationChange::Unregister,
            (true, None) => ReservationChange::Reserve(kind),
            (true, Some((holder, _))) if holder != initiator => {
                ReservationChange::Preempt { victim: holder, kind, abort: random.below(2) == 0 }
            }
            (true, Some((_, kind))) => match random.below(8) {
                0 => ReservationChange::Clear,
                1 => ReservationChange::Unregister,
                2 | 3 => ReservationChange::Release(kind),
                _ => {
                    return Some(self.read_keys(initiator));
                }
            },
        };

        self.version += 1;
        let (action, kind, own, other) = match change {
            ReservationChange::Register => (6, 0, 0, key(initiator)),
            ReservationChange::Unregister => (6, 0, key(initiator), 0),
            ReservationChange::Reserve(kind) => (1, kind, key(initiator), 0),
            ReservationChange::Release(kind) => (2, kind, key(initiator), 0),
            ReservationChange::Clear => (3, 0, key(initiator), 0),
            ReservationChange::Preempt { victim, kind, abort } => {
                (4 + u8::from(abort), kind, key(initiator), key(victim))
            }
        };

        let mut cdb = [0; 16];
        (cdb[0], cdb[1], cdb[2], cdb[8]) = (0x5f, action, kind, 24);

        // APTPL: registrations survive a power loss (SPC-4 5.13.5).
        let data = cdb::reserve_list(own, other, action == 6).to_vec();
        Some(self.command_request(initiator, RESERVED_LUN, CommandKind::Change(change), cdb, 0, data))
    }

    fn read_keys(&mut self, initiator: usize) -> CommandRequest {
        self.command_request(
            initiator,
            RESERVED_LUN,
            CommandKind::ReadKeys,
            cdb::read_keys(512),
            512,
            Vec::new(),
        )
    }

    /// Returns the READ RESERVATION that follows READ KEYS when the reservations are read back.
    pub fn read_reservation(&mut self, initiator: usize) -> Option<CommandRequest> {
        if std::mem::replace(&mut self.is_reading_reservation, true) {
            return None;
        }
        Some(self.command_request(
            initiator,
            RESERVED_LUN,
            CommandKind::ReadReservation,
            cdb::read_reservation(64),
            64,
            Vec::new(),
        ))
    }

    /// Returns the initiator that has read the keys and must read the reservation next.
    pub fn reader(&self) -> Option<usize> {
        self.keys_read.as_ref().map(|k| k.0).filter(|_| !self.is_reading_reservation)
    }

    /// Checks the result of a command.
    pub fn check_completion(&mut self, token: u64, end: &CommandEnd) -> Result<Verdict, Failure> {
        let Some(command) = self.outstanding.remove(&token) else { fail!("command {token} completed twice") };
        let TrackedCommand { initiator, lun, kind } = command;
        let key = match end {
            CommandEnd::Status { status: 0x02, sense, .. } => sense_key(sense),
            _ => None,
        };

        let outcome = match end {
            CommandEnd::Resolved => Outcome::Resolved,
            CommandEnd::Status { status: 0, .. } => Outcome::Good,
            // After RESERVATION CONFLICT, BUSY, TASK SET FULL or a unit attention, the command had no effect.
            CommandEnd::Status { status: 0x18 | 0x08 | 0x28, .. } => Outcome::Refused,
            CommandEnd::Status { status: 0x40, .. } => Outcome::Resolved,
            CommandEnd::Status { status: 0x02, .. } if key == Some(6) => Outcome::Refused,
            CommandEnd::Status { status: 0x02, .. } if self.errors_expected && key != Some(5) => {
                Outcome::Failed
            }
            CommandEnd::Status { status, sense, .. } => {
                fail!(
                    "initiator {initiator}, LUN {lun}: unexpected status {status:#04x}, sense {sense:02x?} for {}",
                    kind.name()
                )
            }
        };

        self.outcome_counts[outcome as usize] += 1;
        let conflict = matches!(end, CommandEnd::Status { status: 0x18, .. });

        match kind {
            CommandKind::Read(t) => self.check_read_completion(initiator, lun, t, outcome, end)?,
            CommandKind::Write { token, permission } => {
                self.check_write_completion((initiator, lun), token, permission, outcome, conflict)?;
            }
            CommandKind::Flush(t) => {
                let oracle = &mut self.oracles[lun as usize];
                match outcome {
                    Outcome::Good => oracle.flush_done(t, true),
                    Outcome::Failed => oracle.flush_done(t, false),
                    Outcome::Refused | Outcome::Resolved => oracle.flush_lost(t),
                }
            }
            CommandKind::Ready => {
                return Ok(match (end, outcome) {
                    (_, Outcome::Good) => Verdict::Ready,
                    (CommandEnd::Status { sense, .. }, Outcome::Refused) if key == Some(6) => {
                        Verdict::Attention(additional_sense_code(sense))
                    }
                    _ => Verdict::Unknown,
                });
            }
            CommandKind::Change(change) => {
                self.check_reservation_change(initiator, change, outcome, conflict)?;
            }
            CommandKind::ReadKeys => match (outcome, end) {
                (Outcome::Good, CommandEnd::Status { data, .. }) => {
                    self.keys_read = Some((initiator, parse_keys(data)?));
                }
                _ => self.is_reservation_busy = false,
            },
            CommandKind::ReadReservation => {
                let (_, keys) = self.keys_read.take().unwrap_or_default();
                self.is_reading_reservation = false;
                self.is_reservation_busy = false;

                if let (Outcome::Good, CommandEnd::Status { data, .. }) = (outcome, end) {
                    self.check_reservation_state(&keys, data)?;
                }
            }
        }

        Ok(Verdict::Fine)
    }

    fn check_write_completion(
        &mut self,
        (initiator, lun): (usize, u32),
        token: WriteToken,
        permission: Option<(u64, bool)>,
        outcome: Outcome,
        conflict: bool,
    ) -> Result<(), Failure> {
        if let Some((_, is_allowed)) = permission.filter(|v| v.0 == self.version && !self.is_reservation_busy)
        {
            if is_allowed && conflict {
                fail!("initiator {initiator}: a permitted write was refused; {:?}", self.reservations);
            }
            if !is_allowed && outcome == Outcome::Good {
                fail!("initiator {initiator} wrote despite {:?}", self.reservations);
            }
        }

        let oracle = &mut self.oracles[lun as usize];
        match outcome {
            Outcome::Refused => oracle.write_rejected(token),
            o => oracle.write_done(token, o == Outcome::Good),
        }
        Ok(())
    }

    fn check_read_completion(
        &mut self,
        initiator: usize,
        lun: u32,
        token: ReadToken,
        outcome: Outcome,
        end: &CommandEnd,
    ) -> Result<(), Failure> {
        let oracle = &mut self.oracles[lun as usize];
        match (outcome, end) {
            (Outcome::Good, CommandEnd::Status { data, .. }) => oracle
                .read_done(token, data)
                .map_err(|v| Failure(format!("initiator {initiator}, LUN {lun}: {v}"))),
            _ => {
                oracle.read_failed(token);
                Ok(())
            }
        }
    }

    fn check_reservation_change(
        &mut self,
        initiator: usize,
        change: ReservationChange,
        outcome: Outcome,
        conflict: bool,
    ) -> Result<(), Failure> {
        self.is_reservation_busy = false;
        self.version += 1;

        match outcome {
            Outcome::Good => self.reservations.apply(initiator, change),
            Outcome::Refused if conflict => {
                fail!("initiator {initiator}: {change:?} was refused in state {:?}", self.reservations);
            }
            Outcome::Refused => {}
            Outcome::Failed | Outcome::Resolved => self.is_model_certain = false,
        }

        Ok(())
    }

    fn check_reservation_state(&mut self, keys: &[u64], data: &[u8]) -> Result<(), Failure> {
        let mut found =
            Reservations { registered: vec![false; self.reservations.registered.len()], holder: None };

        for &k in keys {
            let Some(initiator) = (0..found.registered.len()).find(|&i| key(i) == k) else {
                fail!("READ KEYS returned key {k:#x}, which no initiator registered");
            };
            found.registered[initiator] = true;
        }

        if data.len() >= 24 && u32::from_be_bytes([data[4], data[5], data[6], data[7]]) == 16 {
            let k = data[8..16].iter().fold(0, |k, &b| k << 8 | u64::from(b));
            let Some(initiator) = (0..found.registered.len()).find(|&i| key(i) == k) else {
                fail!("the reservation's key {k:#x} belongs to no initiator");
            };

            found.holder = Some((initiator, data[21] & 0x0f));
        }

        if self.is_model_certain && found != self.reservations {
            fail!("reservations are {found:?}, expected {:?}", self.reservations);
        }

        self.reservations = found;
        self.is_model_certain = true;
        self.version += 1;
        Ok(())
    }

    /// Checks a LUN's disk after a power loss. `medium` reads a block from stable storage.
    pub fn check_after_power_loss(
        &mut self,
        lun: usize,
        blocks: u64,
        medium: impl Fn(u64, &mut [u8]),
    ) -> Result<(), Failure> {
        let mut bytes = vec![0; BLOCK as usize];
        for b in 0..blocks {
            medium(b, &mut bytes);
            if let Err(v) = self.oracles[lun].check_after_crash(b, &bytes) {
                fail!("LUN {lun} after the crash: {v}");
            }
        }

        self.oracles[lun].crashed();
        Ok(())
    }

    /// Records that the target was killed, and so no longer remembers its failed flushes. The power-on unit attention replaces those
    /// errors: it tells every initiator that volatile caches may have lost their contents (SPC-4 5.8).
    pub fn record_target_killed(&mut self) {
        if self.errors_expected {
            self.oracles.iter_mut().for_each(Oracle::mark_all_in_doubt);
        }
    }

    /// Returns the number of outstanding commands.
    pub fn outstanding_count(&self) -> usize {
        self.outstanding.len()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Good,
    Refused,
    Failed,
    Resolved,
}

impl CommandKind {
    fn name(&self) -> &'static str {
        match self {
            CommandKind::Read(_) => "a read",
            CommandKind::Write { .. } => "a write",
            CommandKind::Flush(_) => "a flush",
            CommandKind::Ready => "TEST UNIT READY",
            CommandKind::Change(_) => "PERSISTENT RESERVE OUT",
            CommandKind::ReadKeys | CommandKind::ReadReservation => "PERSISTENT RESERVE IN",
        }
    }
}

fn key(initiator: usize) -> u64 {
    0x504c_494e_0000_0001 + initiator as u64
}

fn parse_keys(data: &[u8]) -> Result<Vec<u64>, Failure> {
    let Some(len) = data.get(4..8).map(|l| l.iter().fold(0, |n, &b| n << 8 | usize::from(b))) else {
        fail!("READ KEYS returned only {} bytes", data.len());
    };
    let Some(list) = data.get(8..8 + len) else {
        fail!("READ KEYS reports {len} bytes of keys in a response of {} bytes", data.len())
    };

    Ok(list.chunks_exact(8).map(|k| k.iter().fold(0, |n, &b| n << 8 | u64::from(b))).collect())
}

/// The additional sense code, of either format.
fn additional_sense_code(sense: &[u8]) -> u8 {
    let at = if sense.first().is_some_and(|b| b & 0x7f >= 0x72) { 2 } else { 12 };
    sense.get(at).copied().unwrap_or(0)
}

fn transfer_cdb(opcode: u8, flags: u8, blocks: &Range<u64>) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (opcode, flags);
    cdb[2..10].copy_from_slice(&blocks.start.to_be_bytes());
    cdb[10..14].copy_from_slice(&((blocks.end - blocks.start) as u32).to_be_bytes());
    cdb
}
