//! Runs a copy: segment by segment, piece by piece, one operation at a time.
//!
//! ```text
//!   next ──────────────────────────▶ lock source (shared) ──▶ read ──▶ unlock source
//!     ▲                                                                      │
//!     │                                                                      ▼
//!     └── wrote ◀── write ◀── partial block: read, merge the piece ◀── lock destination (exclusive for a partial block,
//!                                                                                        otherwise shared)
//! ```
//!
//! A copy waits for a lock only while it holds none, so two copies in opposite directions cannot deadlock. If a segment's source
//! and destination overlap within one LUN, it is copied backward when that is needed to preserve the data.
//!
//! Between thin LUNs, a large aligned piece is first offered to the device, which may share its storage. That replaces the read and the write.

use std::ops::Range;
use std::sync::Arc;

use block::{Buf, Bufs, IoErrorKind};

use super::SEGMENT_BYTES_MAX;
use crate::scsi::context::CommandContext;
use crate::scsi::copy_parameters::{CopyParameterList, SegmentDescriptor, SegmentLength, THIS_UNIT, is_disk};
use crate::scsi::copy_results::CopyRecordId;
use crate::scsi::handler::CommandJob;
use crate::scsi::logical_unit::AtomicWriteGuard;
use crate::scsi::nexus::AttachedNexus;
use crate::scsi::range_lock::{ByteRange, RangeAccess, RangeLockTicket};
use crate::scsi::sense::{Asc, CommandError, Sense, SenseKey};
use crate::scsi::{IoOp, LogicalUnit, TaskInput, TaskStep};

/// The size of one operation in bytes, a multiple of every block size.
const CHUNK_BYTES: u64 = 1 << 20;

/// Sharing waits for a commit, so copying less than this is faster.
const SHARED_BYTES_MIN: u64 = 1 << 20;

const UNREACHABLE_COPY_TARGET: Asc = Asc(0x0804);
const THIRD_PARTY_DEVICE_FAILURE: Asc = Asc(0x0d01);
const COPY_TARGET_NOT_REACHABLE: Asc = Asc(0x0d02);
const INCORRECT_COPY_TARGET_TYPE: Asc = Asc(0x0d03);
const UNEXPECTED_INEXACT_SEGMENT: Asc = Asc(0x260a);

/// The error for a LUN that a copy cannot use.
pub(crate) fn not_reachable() -> Sense {
    copy_aborted(COPY_TARGET_NOT_REACHABLE)
}

fn copy_aborted(asc: Asc) -> Sense {
    Sense::new(SenseKey::CopyAborted, asc)
}

/// A range lock, granted or pending. It is released when dropped.
struct CopyRangeGuard {
    unit: Arc<LogicalUnit>,
    ticket: RangeLockTicket,
    /// Set for an exclusive lock, so that concurrent reads wait for it.
    _atomic: Option<AtomicWriteGuard>,
}

impl Drop for CopyRangeGuard {
    fn drop(&mut self) {
        self.unit.ranges.release(self.ticket);
    }
}

/// A segment with its LUNs resolved, in bytes.
struct ResolvedSegment {
    source: Arc<LogicalUnit>,
    destination: Arc<LogicalUnit>,
    from: u64,
    to: u64,
    len: u64,
    backward: bool,
    /// The part of the segment for which sharing is worth trying.
    shareable: Range<u64>,
}

/// The whole allocation units of a segment, if both LUNs have them at the same places.
fn shareable_part(
    source: &LogicalUnit,
    destination: &LogicalUnit,
    from: u64,
    to: u64,
    len: u64,
) -> Option<Range<u64>> {
    let allocation_unit = |unit: &LogicalUnit| {
        let state = unit.lock();
        Some(u64::from(state.geometry.discard_granularity_bytes))
            .filter(|bytes| state.config.thin && *bytes > 0)
    };
    let unit = allocation_unit(source)?.max(1 << source.shift).max(1 << destination.shift);
    let start = to.next_multiple_of(unit) - to;
    let bytes = len.checked_sub(start)? / unit * unit;

    let overlaps = std::ptr::eq(source, destination) && from.abs_diff(to) < len;
    let is_aligned = allocation_unit(destination).is_some() && from % unit == to % unit;
    (is_aligned && !overlaps && bytes >= SHARED_BYTES_MIN).then_some(start..start + bytes)
}

impl ResolvedSegment {
    fn shares(&self, offset: u64) -> bool {
        self.shareable.contains(&offset)
    }

    /// Returns the offset within the segment and the length of the next piece, given that `done` bytes have been copied. The piece
    /// covers whole destination blocks if possible, and otherwise part of one block.
    fn next_chunk(&self, done: u64) -> (u64, u64) {
        let block = 1u64 << self.destination.shift;
        if self.shares(done) {
            return (done, self.shareable.end - done);
        }

        let left = if done < self.shareable.start { self.shareable.start } else { self.len } - done;
        if self.backward {
            let into = (self.to + left) % block;
            if into != 0 {
                let n = into.min(left);
                return (left - n, n);
            }

            let n = left.min(CHUNK_BYTES);
            let over = (self.to + left - n) % block;
            let n = if over != 0 && n > block - over { n - (block - over) } else { n };
            return (left - n, n);
        }

        let into = (self.to + done) % block;
        let n = match into {
            0 if left >= block => left.min(CHUNK_BYTES) / block * block,
            0 => left,
            _ => left.min(block - into),
        };

        (done, n)
    }
}

/// The progress of the current piece.
enum CopyPhase {
    Next,
    /// Waiting for the source's range lock.
    Source,
    Read,
    /// Waiting for the destination's range lock, with the data that was read.
    Destination(Bufs),
    /// Reading a partly overwritten destination block, to merge the data into it.
    ReadPartialBlock(Bufs),
    Write,
    Share,
}

/// A running EXTENDED COPY.
pub(super) struct CopyJob {
    copy_manager: Arc<LogicalUnit>,
    list: CopyParameterList,
    record: CopyRecordId,
    segment_index: usize,
    plan: Option<ResolvedSegment>,
    /// Bytes copied in the current segment.
    done: u64,
    /// Bytes copied in all segments.
    total: u64,
    chunk: (u64, u64),
    range_guard: Option<CopyRangeGuard>,
    /// While storage is being shared, the lock on the destination. `range_guard` is then the source's.
    destination_guard: Option<CopyRangeGuard>,
    phase: CopyPhase,
    ended: bool,
}

impl Drop for CopyJob {
    fn drop(&mut self) {
        if !self.ended {
            self.copy_manager.lock().copies.remove(self.record);
        }
    }
}

impl CommandJob for CopyJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        match self.advance(call, input) {
            Ok(step) => {
                if matches!(step, TaskStep::Done(_)) {
                    self.record_end(None);
                }
                Ok(step)
            }
            Err(sense) => {
                // The segment number goes into the third and fourth bytes (SPC-4 5.16.7.4).
                let segment = u32::try_from(self.segment_index).unwrap_or(u32::MAX) & 0xffff;
                let sense = Sense { command_specific: Some(segment), ..sense };
                self.unlock();
                self.record_end(Some(sense));

                Err(sense.into())
            }
        }
    }

    fn names(&self, unit: &LogicalUnit) -> bool {
        self.list.units().any(|named| std::ptr::eq(&**named, unit))
    }
}

impl CopyJob {
    pub(super) fn new(unit: &Arc<LogicalUnit>, list: CopyParameterList, record: CopyRecordId) -> CopyJob {
        CopyJob {
            copy_manager: Arc::clone(unit),
            list,
            record,
            segment_index: 0,
            plan: None,
            done: 0,
            total: 0,
            chunk: (0, 0),
            range_guard: None,
            destination_guard: None,
            phase: CopyPhase::Next,
            ended: false,
        }
    }

    fn record_end(&mut self, failed: Option<Sense>) {
        self.ended = true;
        let mut state = self.copy_manager.lock();
        state.copies.progress(self.record, self.segment_index, self.total);
        state.copies.end(self.record, failed);
    }

    fn advance(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, Sense> {
        match std::mem::replace(&mut self.phase, CopyPhase::Next) {
            CopyPhase::Next => self.next(call),
            CopyPhase::Source => self.read(call),
            CopyPhase::Read => {
                let bufs = completed_buffers(input)?;
                self.range_guard = None;
                let bufs = self.trim(call, bufs)?;
                self.lock_destination(call, bufs)
            }
            CopyPhase::Destination(bufs) => self.write(call, bufs),
            CopyPhase::ReadPartialBlock(bufs) => {
                let block = completed_buffers(input)?;
                self.overlay(call, &bufs, &block)
            }
            CopyPhase::Share if is_unsupported(&input) => self.copy_instead(call),
            CopyPhase::Write | CopyPhase::Share => {
                completed_buffers(input)?;
                self.unlock();
                self.done += self.chunk.1;
                self.total += self.chunk.1;
                self.copy_manager.lock().copies.progress(self.record, self.segment_index, self.total);

                self.next(call)
            }
        }
    }

    /// Starts the next piece, of this segment or a later one.
    fn next(&mut self, call: &mut CommandContext<'_>) -> Result<TaskStep, Sense> {
        loop {
            let Some(segment) = self.list.segments.get(self.segment_index).copied() else {
                return Ok(TaskStep::Done(call.good_reply()));
            };

            let plan = match self.plan.take() {
                Some(plan) => plan,
                None => self.plan(call, segment)?,
            };
            if self.done < plan.len {
                check_access(call, &plan.source, false)?;
                check_access(call, &plan.destination, true)?;
                self.chunk = plan.next_chunk(self.done);

                if plan.shares(self.done) {
                    self.plan = Some(plan);
                    return self.lock_destination(call, Bufs::new());
                }

                let range = covering_blocks(&plan.source, plan.from + self.chunk.0, self.chunk.1);
                let unit = Arc::clone(&plan.source);
                self.plan = Some(plan);

                return if self.lock_range(call, unit, range, RangeAccess::Read(call.nexus_id())) {
                    self.read(call)
                } else {
                    self.wait(CopyPhase::Source)
                };
            }

            self.segment_index += 1;
            self.done = 0;
        }
    }

    fn wait(&mut self, phase: CopyPhase) -> Result<TaskStep, Sense> {
        self.phase = phase;
        Ok(TaskStep::Wait)
    }

    fn lock_range(
        &mut self,
        call: &CommandContext<'_>,
        unit: Arc<LogicalUnit>,
        range: ByteRange,
        access: RangeAccess,
    ) -> bool {
        let (ticket, held) = unit.ranges.acquire(range, access, call.cx.waker);
        let _atomic = (access == RangeAccess::Exclusive).then(|| unit.atomic_write());
        self.range_guard = Some(CopyRangeGuard { unit, ticket, _atomic });
        held
    }

    fn unlock(&mut self) {
        self.range_guard = None;
        self.destination_guard = None;
    }

    fn granted(&self) -> bool {
        self.range_guard.as_ref().is_some_and(|h| h.unit.ranges.granted(h.ticket))
    }

    fn current(&self) -> Result<&ResolvedSegment, Sense> {
        // Cannot fail: this is called only in phases after `next`, which sets the plan.
        self.plan.as_ref().ok_or(Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE))
    }

    fn read(&mut self, call: &CommandContext<'_>) -> Result<TaskStep, Sense> {
        if !self.granted() {
            return self.wait(CopyPhase::Source);
        }

        let plan = self.current()?;
        let range = covering_blocks(&plan.source, plan.from + self.chunk.0, self.chunk.1);
        let op = IoOp::Read { offset: range.start, len: (range.end - range.start) as u32 };
        let on = unless_own_unit(call.attached, &plan.source);

        self.phase = CopyPhase::Read;
        Ok(TaskStep::Io { on, op })
    }

    /// Extracts the piece from the whole blocks that were read.
    fn trim(&self, call: &CommandContext<'_>, bufs: Bufs) -> Result<Bufs, Sense> {
        let plan = self.current()?;
        let (offset, len) = self.chunk;
        let skip = (plan.from + offset) % (1u64 << plan.source.shift);
        let have: u64 = bufs.iter().map(|b| b.len() as u64).sum();
        if have < skip + len {
            return Err(copy_aborted(THIRD_PARTY_DEVICE_FAILURE));
        }
        if skip == 0 && have == len {
            return Ok(bufs);
        }

        // Copy into a new buffer, because devices need aligned memory.
        let mut out = call.cx.pool.get(len as usize);
        let bytes = bufs.iter().flat_map(|b| b.iter()).skip(skip as usize);
        for (to, from) in out.iter_mut().zip(bytes) {
            *to = *from;
        }

        Ok(std::iter::once(out).collect())
    }

    /// The range of the destination that the piece changes, and whether it changes a block only in part.
    fn destination_range(&self) -> Result<(ByteRange, bool), Sense> {
        let plan = self.current()?;
        let start = plan.to + self.chunk.0;
        let len = self.chunk.1;
        let range = covering_blocks(&plan.destination, start, len);

        Ok((range, range.end - range.start != len))
    }

    fn lock_destination(&mut self, call: &mut CommandContext<'_>, bufs: Bufs) -> Result<TaskStep, Sense> {
        let (range, is_partial_block) = self.destination_range()?;
        let unit = Arc::clone(&self.current()?.destination);
        let access =
            if is_partial_block { RangeAccess::Exclusive } else { RangeAccess::Write(call.nexus_id()) };
        if self.lock_range(call, unit, range, access) {
            self.write(call, bufs)
        } else {
            self.wait(CopyPhase::Destination(bufs))
        }
    }

    fn write(&mut self, call: &mut CommandContext<'_>, bufs: Bufs) -> Result<TaskStep, Sense> {
        if !self.granted() {
            return self.wait(CopyPhase::Destination(bufs));
        }

        let (range, is_partial_block) = self.destination_range()?;
        if self.current()?.shares(self.chunk.0) {
            return self.share(call);
        }

        if is_partial_block {
            let on = unless_own_unit(call.attached, &self.current()?.destination);
            self.phase = CopyPhase::ReadPartialBlock(bufs);
            let op = IoOp::Read { offset: range.start, len: (range.end - range.start) as u32 };
            return Ok(TaskStep::Io { on, op });
        }

        self.write_to(call, range.start, bufs)
    }

    /// Shares the piece, whose destination is locked. Waiting for the source too could deadlock, so a busy one is copied.
    fn share(&mut self, call: &mut CommandContext<'_>) -> Result<TaskStep, Sense> {
        let plan = self.current()?;
        let (start, len) = self.chunk;
        let (source, source_offset) = (Arc::clone(&plan.source), plan.from + start);
        let on = unless_own_unit(call.attached, &plan.destination);
        let op = IoOp::Share { offset: plan.to + start, len, source: Arc::clone(&source), source_offset };

        self.destination_guard = self.range_guard.take();
        let range = covering_blocks(&source, source_offset, len);
        if !self.lock_range(call, source, range, RangeAccess::Read(call.nexus_id())) {
            return self.copy_instead(call);
        }

        self.phase = CopyPhase::Share;
        Ok(TaskStep::Io { on, op })
    }

    /// Continues the segment without sharing.
    fn copy_instead(&mut self, call: &mut CommandContext<'_>) -> Result<TaskStep, Sense> {
        self.unlock();
        self.plan = self.plan.take().map(|plan| ResolvedSegment { shareable: 0..0, ..plan });

        self.next(call)
    }

    fn write_to(&mut self, call: &CommandContext<'_>, offset: u64, bufs: Bufs) -> Result<TaskStep, Sense> {
        let destination = &self.current()?.destination;
        let fua = destination.write_through();

        // Unallocated space reads as zeros, and its copy must not be allocated either.
        let is_hole =
            !fua && bufs.iter().all(|buf| base::bytes::is_zero(buf)) && destination.lock().config.thin;
        let op = if is_hole {
            IoOp::WriteZeroes { offset, len: crate::scsi::buffers::total(&bufs), unmap: true }
        } else {
            IoOp::Write { offset, bufs, fua }
        };

        let on = unless_own_unit(call.attached, destination);
        self.phase = CopyPhase::Write;

        Ok(TaskStep::Io { on, op })
    }

    /// Merges the piece into the block that was read for it.
    fn overlay(&mut self, call: &CommandContext<'_>, bufs: &Bufs, block: &Bufs) -> Result<TaskStep, Sense> {
        let (range, _) = self.destination_range()?;
        let skip = (self.current()?.to + self.chunk.0 - range.start) as usize;
        let mut out: Buf = call.cx.pool.get((range.end - range.start) as usize);
        let old = block.iter().flat_map(|b| b.iter());
        for (to, from) in out.iter_mut().zip(old) {
            *to = *from;
        }

        let new = bufs.iter().flat_map(|b| b.iter());
        for (to, from) in out.iter_mut().skip(skip).zip(new) {
            *to = *from;
        }

        self.write_to(call, range.start, std::iter::once(out).collect())
    }

    /// Checks a segment against its LUNs. A failure here ends the copy after the preceding segments (SPC-4 5.16.7.4).
    fn plan(&self, call: &CommandContext<'_>, s: SegmentDescriptor) -> Result<ResolvedSegment, Sense> {
        let source = self.resolve_cscd(call, s.source)?;
        let destination = self.resolve_cscd(call, s.destination)?;
        let from_block = 1u64 << source.shift;
        let to_block = 1u64 << destination.shift;

        let (from_offset, to_offset, len) = match s.amount {
            SegmentLength::Blocks { count, of_destination } => {
                let block = if of_destination { to_block } else { from_block };
                let len = u64::from(count) * block;
                if !len.is_multiple_of(from_block) || !len.is_multiple_of(to_block) {
                    return Err(copy_aborted(UNEXPECTED_INEXACT_SEGMENT));
                }

                (0, 0, len)
            }
            SegmentLength::Bytes { count, source_offset, destination_offset } => {
                (u64::from(source_offset), u64::from(destination_offset), u64::from(count))
            }
        };

        if len > u64::from(SEGMENT_BYTES_MAX) || from_offset >= from_block || to_offset >= to_block {
            return Err(copy_aborted(Asc::INVALID_FIELD_IN_PARAMETER_LIST));
        }

        let from = segment_offset(&source, s.source_lba, from_offset, len)?;
        let to = segment_offset(&destination, s.destination_lba, to_offset, len)?;
        let backward = Arc::ptr_eq(&source, &destination) && from < to && to < from + len;
        let shareable = shareable_part(&source, &destination, from, to, len).unwrap_or(0..0);

        Ok(ResolvedSegment { source, destination, from, to, len, backward, shareable })
    }

    /// The LUN that a CSCD ID names.
    fn resolve_cscd(&self, call: &CommandContext<'_>, id: u16) -> Result<Arc<LogicalUnit>, Sense> {
        if id == THIS_UNIT {
            return Ok(Arc::clone(call.unit()));
        }

        let cscd = self.list.cscds.get(usize::from(id)).ok_or(copy_aborted(UNREACHABLE_COPY_TARGET))?;
        if cscd.device_type != 0 {
            return Err(copy_aborted(INCORRECT_COPY_TARGET_TYPE));
        }

        let unit = cscd.unit.as_ref().filter(|u| is_disk(u)).ok_or_else(not_reachable)?;
        if cscd.block_bytes != 1 << unit.shift {
            return Err(copy_aborted(Asc::INVALID_FIELD_IN_PARAMETER_LIST));
        }

        Ok(Arc::clone(unit))
    }
}

fn is_unsupported(input: &TaskInput) -> bool {
    matches!(input, TaskInput::Io { result: Err(error), .. } if error.kind == IoErrorKind::Unsupported)
}

/// The buffers of a successful operation. A failure ends the copy, with the device's sense code and the key COPY ABORTED.
fn completed_buffers(input: TaskInput) -> Result<Bufs, Sense> {
    match input {
        TaskInput::Io { result: Ok(()), bufs, .. } => Ok(bufs),
        TaskInput::Io { result: Err(error), .. } if error.kind == IoErrorKind::Gone => Err(not_reachable()),
        TaskInput::Io { result: Err(error), .. } => {
            let sense = Sense::from_io(&error, false, 0);
            let medium = sense.asc == Asc::UNRECOVERED_READ_ERROR;
            Err(copy_aborted(if medium { THIRD_PARTY_DEVICE_FAILURE } else { sense.asc }))
        }
        _ => Err(Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE)),
    }
}

/// The blocks that `len` bytes at `start` touch.
fn covering_blocks(unit: &LogicalUnit, start: u64, len: u64) -> ByteRange {
    let block = 1u64 << unit.shift;
    ByteRange { start: start / block * block, end: (start + len).next_multiple_of(block) }
}

/// The byte offset of a segment on a LUN. The whole segment must lie within the LUN.
fn segment_offset(unit: &LogicalUnit, lba: u64, offset: u64, len: u64) -> Result<u64, Sense> {
    let size = unit.blocks();
    let outside = copy_aborted(Asc::NONE).at(lba);
    if lba > size {
        return Err(outside);
    }

    let start = (lba << unit.shift) + offset;
    if start + len > size << unit.shift { Err(outside) } else { Ok(start) }
}

/// Returns `unit`, or `None` if it is the task's own LUN.
fn unless_own_unit(attached: &AttachedNexus, unit: &Arc<LogicalUnit>) -> Option<Arc<LogicalUnit>> {
    (!Arc::ptr_eq(unit, &attached.unit)).then(|| Arc::clone(unit))
}

/// Checks that the nexus may still read or write the LUN.
fn check_access(call: &CommandContext<'_>, unit: &LogicalUnit, write: bool) -> Result<(), Sense> {
    let nexus = &call.attached.nexus;
    let state = unit.lock();

    // Apply the checks of a READ(10) or WRITE(10): any condition that would fail that command also fails the copy.
    let as_command = [if write { 0x2a } else { 0x28 }];
    if state.reservations.lock().view(nexus).conflicts(&as_command) {
        return Err(copy_aborted(THIRD_PARTY_DEVICE_FAILURE));
    }

    let as_copy = |s: Sense| Sense { key: SenseKey::CopyAborted, ..s };
    state.alua.state(nexus.target.portal_group).admit(&as_command).map_err(as_copy)?;
    state.ready().map_err(as_copy)?;

    if write {
        state.writable(nexus.id).map_err(as_copy)?;
        unit.lending().record_writer(call.attached.host);
    }
    Ok(())
}
