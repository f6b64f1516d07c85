//! Commands that are atomic with respect to all other commands (SBC-3 5.2 COMPARE AND WRITE, 5.10 ORWRITE; SBC-4 5.48 WRITE ATOMIC).
//! They lock their range exclusively. A read that detects a concurrent atomic command is repeated (see [`crate::scsi::transfer`]).

use block::{Buf, Bufs, Pool};

use super::inquiry::atomic_granularity;
use crate::scsi::buffers::total;
use crate::scsi::cdb::{be16, be64, u8_at};
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{CommandEntry, CommandHandler, CommandJob, HandlerOutcome, MediumAccess, WRITES};
use crate::scsi::limits::ATOMIC_BLOCKS_MAX;
use crate::scsi::logical_unit::AtomicWriteGuard;
use crate::scsi::logical_unit::cluster::{ClusterRangeLock, ClusterVerdict};
use crate::scsi::range_lock::{ByteRange, RangeAccess};
use crate::scsi::sense::{Asc, CommandError, Sense, SenseKey};
use crate::scsi::step::retry_later;
use crate::scsi::transfer::{LbaRange, check_no_protection, has_fua_bit, take_exactly, transfer_span};
use crate::scsi::{IoOp, TaskInput, TaskStep};

const fn entry(name: &'static str, usage: &'static [u8], handler: CommandHandler) -> CommandEntry {
    CommandEntry {
        service_action: None,
        name,
        usage,
        access: MediumAccess::Write,
        needs: WRITES,
        timeout_seconds: 30,
        handler,
    }
}

pub(crate) const COMMANDS: &[CommandEntry] = &[
    entry(
        "COMPARE AND WRITE",
        &[0x89, 0xfa, 255, 255, 255, 255, 255, 255, 255, 255, 0, 0, 0, 255, 0x3f, 0x04],
        compare_and_write,
    ),
    entry(
        "ORWRITE(16)",
        &[0x8b, 0xfa, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 0x3f, 0x04],
        or_write,
    ),
    entry(
        "WRITE ATOMIC(16)",
        &[0x9c, 0xf8, 255, 255, 255, 255, 255, 255, 255, 255, 0, 0, 255, 255, 0x3f, 0x04],
        write_atomic,
    ),
];

/// SBC-3 5.2.
fn compare_and_write(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    check_no_protection(cdb)?;

    let fua = has_fua_bit(cdb);
    let span = LbaRange { lba: be64(cdb, 2), blocks: u64::from(u8_at(cdb, 13)) };
    span.check(call.unit())?;

    let range = span.bytes(call.unit());
    let len = range.end - range.start;

    // The initiator sent more data than the CDB's block count allows, so the count is wrong. For example, the one-byte field cannot
    // express 256 blocks.
    if total(&call.command.data_out) > 2 * len {
        call.transfer_len = Some(2 * len);
        return Err(Sense::field(13).into());
    }

    let data = take_exactly(call, 2 * len)?;
    if len == 0 {
        return Ok(HandlerOutcome::Good);
    }

    let (compare, write) = split(data, len, call.cx.pool);
    Ok(AtomicJob::job(range, fua, AtomicStep::Compare { compare, write }))
}

/// SBC-3 5.10.
fn or_write(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    check_no_protection(call.cdb())?;
    let fua = has_fua_bit(call.cdb());
    let range = transfer_span(call)?.bytes(call.unit());
    let data = take_exactly(call, range.end - range.start)?;
    if data.is_empty() {
        return Ok(HandlerOutcome::Good);
    }

    Ok(AtomicJob::job(range, fua, AtomicStep::Or(data)))
}

/// SBC-4 5.48. The ATOMIC BOUNDARY field must be zero, because this LUN has no boundaries.
fn write_atomic(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    check_no_protection(cdb)?;

    let fua = has_fua_bit(cdb);
    let span = LbaRange { lba: be64(cdb, 2), blocks: u64::from(be16(cdb, 12)) };
    span.check(call.unit())?;

    if span.blocks > u64::from(ATOMIC_BLOCKS_MAX) {
        return Err(Sense::field(12).into());
    }

    let multiple = u64::from(atomic_granularity(call.unit(), &call.unit().lock()).max(1));
    if !span.lba.is_multiple_of(multiple) {
        return Err(Sense::field(2).into());
    }
    if !span.blocks.is_multiple_of(multiple) {
        return Err(Sense::field(12).into());
    }

    let range = span.bytes(call.unit());
    let data = take_exactly(call, range.end - range.start)?;
    if data.is_empty() {
        return Ok(HandlerOutcome::Good);
    }

    Ok(AtomicJob::job(range, fua, AtomicStep::Write(data)))
}

/// Splits `bufs` after `len` bytes. A buffer that spans the split is divided by copying.
fn split(bufs: Bufs, len: u64, pool: &Pool) -> (Bufs, Bufs) {
    let mut head = Bufs::new();
    let mut tail = Bufs::new();
    let mut left = len as usize;

    for mut b in bufs {
        if left == 0 {
            tail.push(b);
        } else if b.len() <= left {
            left -= b.len();
            head.push(b);
        } else {
            let mut rest = pool.get(b.len() - left);
            rest.copy_from_slice(&b[left..]);
            b.truncate(left);
            left = 0;
            head.push(b);
            tail.push(rest);
        }
    }

    (head, tail)
}

/// The offset of the first difference between `a` and `b`, which have the same length.
pub(crate) fn first_difference(a: &[Buf], b: &[Buf]) -> Option<u64> {
    let mut i = 0;
    let mut j = 0;
    let mut at_a = 0;
    let mut at_b = 0;
    let mut done = 0u64;

    while i < a.len() && j < b.len() {
        let n = (a[i].len() - at_a).min(b[j].len() - at_b);
        let x = &a[i][at_a..at_a + n];
        let y = &b[j][at_b..at_b + n];
        if x != y {
            return x.iter().zip(y).position(|(p, q)| p != q).map(|p| done + p as u64);
        }

        done += n as u64;
        at_a += n;
        at_b += n;

        if at_a == a[i].len() {
            i += 1;
            at_a = 0;
        }

        if at_b == b[j].len() {
            j += 1;
            at_b = 0;
        }
    }

    None
}

/// ORs `from` into `into`. Both have the same length.
fn or_into(into: &mut [Buf], from: &[Buf]) {
    let mut source = from.iter().flat_map(|b| b.iter());
    for (target, bits) in into.iter_mut().flat_map(|b| b.iter_mut()).zip(&mut source) {
        *target |= bits;
    }
}

enum AtomicStep {
    Compare {
        compare: Bufs,
        write: Bufs,
    },
    Or(Bufs),
    Write(Bufs),
    /// The write is in flight.
    Finish,
}

/// Locks the range, reads it if necessary, and writes it once.
struct AtomicJob {
    range: ByteRange,
    fua: bool,
    next_step: AtomicStep,
    in_flight: Option<AtomicWriteGuard>,
    /// The cluster-wide lock that replaces the local range lock if other nodes also write.
    lock: Option<ClusterRangeLock>,
}

impl AtomicJob {
    fn job(range: ByteRange, fua: bool, next_step: AtomicStep) -> HandlerOutcome {
        HandlerOutcome::Job(Box::new(AtomicJob { range, fua, next_step, in_flight: None, lock: None }))
    }

    fn acquire(&mut self, call: &mut CommandContext<'_>) -> TaskStep {
        if let Some(loans_expire_at) = call.unit().lending().end(call.cx.now) {
            return TaskStep::Pause(loans_expire_at);
        }

        if call.unit().is_shared() {
            self.lock =
                ClusterRangeLock::request(call.unit(), self.range.start..self.range.end, (call.cx.waker)());
        }

        if self.lock.is_none() && call.lock_range(self.range, RangeAccess::Exclusive) {
            self.start_io(call)
        } else {
            TaskStep::Wait
        }
    }

    fn handle_wakeup(&mut self, call: &mut CommandContext<'_>) -> TaskStep {
        match self.lock.as_ref().map(|lock| lock.pending_verdict.verdict()) {
            Some(Some(ClusterVerdict::Committed)) => self.start_io(call),
            Some(Some(ClusterVerdict::Retry | ClusterVerdict::Full)) => {
                self.lock = None;
                retry_later(call.cx)
            }
            None if call.range_lock.is_none() => self.acquire(call),
            None if call.is_range_locked() => self.start_io(call),
            None | Some(None) => TaskStep::Wait,
        }
    }

    fn start_io(&mut self, call: &CommandContext<'_>) -> TaskStep {
        match std::mem::replace(&mut self.next_step, AtomicStep::Finish) {
            AtomicStep::Write(data) => self.write(call, data),
            next_step => {
                self.next_step = next_step;
                let len = (self.range.end - self.range.start) as u32;
                TaskStep::Io { on: None, op: IoOp::Read { offset: self.range.start, len } }
            }
        }
    }

    fn write(&mut self, call: &CommandContext<'_>, bufs: Bufs) -> TaskStep {
        self.in_flight = Some(call.unit().atomic_write());
        let fua = self.fua || call.unit().write_through();
        TaskStep::Io { on: None, op: IoOp::Write { offset: self.range.start, bufs, fua } }
    }
}

impl CommandJob for AtomicJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        let shift = call.unit().shift;
        match input {
            TaskInput::Start => Ok(self.acquire(call)),
            TaskInput::Io { result, mut bufs, .. } => {
                match std::mem::replace(&mut self.next_step, AtomicStep::Finish) {
                    AtomicStep::Finish => {
                        self.in_flight = None;
                        result.map_err(|e| Sense::from_io(&e, true, shift))?;
                        Ok(TaskStep::Done(call.good_reply()))
                    }
                    AtomicStep::Compare { compare, write } => {
                        result.map_err(|e| Sense::from_io(&e, false, shift))?;
                        if let Some(offset) = first_difference(&compare, &bufs) {
                            let miscompare = Sense::new(SenseKey::Miscompare, Asc::MISCOMPARE_DURING_VERIFY);
                            return Err(miscompare.at(offset).into());
                        }

                        Ok(self.write(call, write))
                    }
                    AtomicStep::Or(data) => {
                        result.map_err(|e| Sense::from_io(&e, false, shift))?;
                        debug_assert_eq!(total(&bufs), total(&data));
                        or_into(&mut bufs, &data);
                        Ok(self.write(call, bufs))
                    }
                    AtomicStep::Write(data) => Ok(self.write(call, data)),
                }
            }
            _ => Ok(self.handle_wakeup(call)),
        }
    }
}
