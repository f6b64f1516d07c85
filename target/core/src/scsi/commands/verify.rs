//! VERIFY and WRITE AND VERIFY (SBC-3 5.29 to 5.31, 5.40 to 5.42).

use block::Bufs;

use super::atomic::first_difference;
use crate::scsi::buffers::total;
use crate::scsi::cdb::u8_at;
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{CommandEntry, CommandJob, HandlerOutcome, MediumAccess, READS, WRITES};
use crate::scsi::range_lock::{ByteRange, RangeAccess};
use crate::scsi::sense::{Asc, CommandError, Sense, SenseKey};
use crate::scsi::transfer::{LbaRange, check_no_protection, take_blocks, take_exactly, transfer_span};
use crate::scsi::{IoOp, TaskInput, TaskStep};

const fn verify_entry(name: &'static str, usage: &'static [u8]) -> CommandEntry {
    CommandEntry {
        service_action: None,
        name,
        usage,
        access: MediumAccess::Read,
        needs: READS,
        timeout_seconds: 60,
        handler: verify,
    }
}

const fn write_entry(name: &'static str, usage: &'static [u8]) -> CommandEntry {
    CommandEntry {
        service_action: None,
        name,
        usage,
        access: MediumAccess::Write,
        needs: WRITES,
        timeout_seconds: 60,
        handler: write_and_verify,
    }
}

/// This module's commands. Byte 1 has VRPROTECT or WRPROTECT, DPO and BYTCHK.
pub(crate) const COMMANDS: &[CommandEntry] = &[
    write_entry("WRITE AND VERIFY(10)", &[0x2e, 0xf6, 255, 255, 255, 255, 0x1f, 255, 255, 0x04]),
    verify_entry("VERIFY(10)", &[0x2f, 0xf6, 255, 255, 255, 255, 0x1f, 255, 255, 0x04]),
    write_entry(
        "WRITE AND VERIFY(16)",
        &[0x8e, 0xf6, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 0x3f, 0x04],
    ),
    verify_entry(
        "VERIFY(16)",
        &[0x8f, 0xf6, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 0x3f, 0x04],
    ),
    write_entry("WRITE AND VERIFY(12)", &[0xae, 0xf6, 255, 255, 255, 255, 255, 255, 255, 255, 0x1f, 0x04]),
    verify_entry("VERIFY(12)", &[0xaf, 0xf6, 255, 255, 255, 255, 255, 255, 255, 255, 0x1f, 0x04]),
];

/// The number of bytes read per operation.
const CHUNK_BYTES: u64 = 1 << 20;

fn byte_check(cdb: &[u8]) -> u8 {
    (u8_at(cdb, 1) >> 1) & 3
}

fn verify(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    check_no_protection(call.cdb())?;
    let (span, compare_mode) = match byte_check(call.cdb()) {
        // No data is transferred, so only the LUN's size limits the length.
        0 => {
            let span = LbaRange::of(call.cdb());
            span.check(call.unit())?;
            call.transfer_len = Some(0);
            (span, CompareMode::ReadOnly)
        }
        1 => {
            let span = transfer_span(call)?;
            (span, CompareMode::Data(take_exactly(call, span.blocks << call.unit().shift)?))
        }
        3 => {
            let span = LbaRange::of(call.cdb());
            span.check(call.unit())?;
            let len = if span.blocks == 0 { 0 } else { 1 << call.unit().shift };
            (span, CompareMode::Block(take_exactly(call, len)?))
        }
        _ => return Err(Sense::field_bit(1, 2).into()),
    };

    if span.blocks == 0 {
        return Ok(HandlerOutcome::Good);
    }

    let range = span.bytes(call.unit());
    let lock = (!matches!(compare_mode, CompareMode::ReadOnly)).then_some(RangeAccess::Read(call.nexus_id()));
    Ok(HandlerOutcome::Job(Box::new(VerifyJob {
        range,
        at: range.start,
        compare_mode,
        write: WriteState::No,
        lock,
    })))
}

fn write_and_verify(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    check_no_protection(call.cdb())?;
    let check = byte_check(call.cdb());
    if check > 1 {
        return Err(Sense::field_bit(1, 2).into());
    }

    let mut range = transfer_span(call)?.bytes(call.unit());
    let data = take_blocks(call, range.end - range.start)?;
    if data.is_empty() {
        return Ok(HandlerOutcome::Good);
    }

    range.end = range.start + total(&data);
    let compare_mode = CompareMode::ReadOnly;
    let lock = Some(RangeAccess::Write(call.nexus_id()));
    let write = WriteState::Pending { data, compare: check == 1 };

    Ok(HandlerOutcome::Job(Box::new(VerifyJob { range, at: range.start, compare_mode, write, lock })))
}

enum CompareMode {
    /// The range only needs to be readable.
    ReadOnly,
    /// The data that has not been compared yet.
    Data(Bufs),
    /// Every block must equal this one.
    Block(Bufs),
}

enum WriteState {
    No,
    Pending { data: Bufs, compare: bool },
    InFlight { compare: bool },
}

/// Writes the data with FUA if there is any, and then reads and compares the range piece by piece.
struct VerifyJob {
    range: ByteRange,
    at: u64,
    compare_mode: CompareMode,
    write: WriteState,
    lock: Option<RangeAccess>,
}

impl CommandJob for VerifyJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        let shift = call.unit().shift;
        match input {
            TaskInput::Start if self.lock.is_some_and(|access| !call.lock_range(self.range, access)) => {
                Ok(TaskStep::Wait)
            }
            TaskInput::Woken if !call.is_range_locked() => Ok(TaskStep::Wait),
            TaskInput::Io { result, bufs, .. } => {
                if let WriteState::InFlight { compare } = self.write {
                    result.map_err(|e| Sense::from_io(&e, true, shift))?;
                    self.write = WriteState::No;

                    if compare {
                        self.compare_mode = CompareMode::Data(bufs);
                    }

                    return Ok(self.read());
                }

                result.map_err(|e| Sense::from_io(&e, false, shift))?;
                self.at += total(&bufs);
                self.compare(&bufs, call)?;

                if self.at < self.range.end { Ok(self.read()) } else { Ok(TaskStep::Done(call.good_reply())) }
            }
            _ => Ok(self.start_io()),
        }
    }
}

impl VerifyJob {
    fn start_io(&mut self) -> TaskStep {
        match std::mem::replace(&mut self.write, WriteState::No) {
            WriteState::Pending { data, compare } => {
                self.write = WriteState::InFlight { compare };
                TaskStep::Io { on: None, op: IoOp::Write { offset: self.range.start, bufs: data, fua: true } }
            }
            _ => self.read(),
        }
    }

    fn read(&self) -> TaskStep {
        let len = (self.range.end - self.at).min(CHUNK_BYTES) as u32;
        TaskStep::Io { on: None, op: IoOp::Read { offset: self.at, len } }
    }

    fn compare(&mut self, read: &Bufs, call: &CommandContext<'_>) -> Result<(), Sense> {
        let miscompare = Err(Sense::new(SenseKey::Miscompare, Asc::MISCOMPARE_DURING_VERIFY));
        match &mut self.compare_mode {
            CompareMode::ReadOnly => Ok(()),
            CompareMode::Data(data) => {
                if first_difference(data, read).is_some() {
                    return miscompare;
                }

                drop_front(data, total(read));
                Ok(())
            }
            CompareMode::Block(data) => {
                let block: Vec<u8> = data.iter().flat_map(|b| b.iter().copied()).collect();
                let equal = read.iter().all(|b| b.chunks(1 << call.unit().shift).all(|c| c == block));
                if equal { Ok(()) } else { miscompare }
            }
        }
    }
}

/// Drops the first `len` bytes.
fn drop_front(bufs: &mut Bufs, len: u64) {
    let mut left = len as usize;
    bufs.retain(|b| {
        let n = left.min(b.len());
        b.advance(n);
        left -= n;
        !b.is_empty()
    });
}
