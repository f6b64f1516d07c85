//! UNMAP, WRITE SAME and GET LBA STATUS (SBC-3 5.6, 5.28, 5.44, 5.45).
//!
//! If discarded blocks read as zeroes on the device, LBPRZ is 1, and unmapping uses a write-zeroes operation that may free space.
//! Otherwise unmapping uses a plain discard, because writing zeroes would allocate the space that was meant to be freed.

use block::{Bufs, Extent, ExtentState, IoErrorKind};

use crate::scsi::cdb::{ParameterDataBuilder, be16, be32, be64, flag, u8_at};
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{
    CommandEntry, CommandJob, HandlerOutcome, MediumAccess, Preconditions, READS, WRITES,
};
use crate::scsi::limits::{
    LBA_STATUS_DESCRIPTORS_MAX, PARAMETER_BYTES_MAX, UNMAP_BLOCKS_MAX, UNMAP_DESCRIPTORS_MAX,
    WRITE_SAME_BLOCKS_MAX,
};
use crate::scsi::range_lock::{ByteRange, RangeAccess};
use crate::scsi::sense::{Asc, CommandError, Sense};
use crate::scsi::transfer::{LbaRange, check_no_protection, take_exactly};
use crate::scsi::{IoOp, TaskInput, TaskStep};

pub(crate) const COMMANDS: &[CommandEntry] = &[
    CommandEntry {
        service_action: None,
        name: "WRITE SAME(10)",
        usage: &[0x41, 0xf8, 255, 255, 255, 255, 0x1f, 255, 255, 0x04],
        access: MediumAccess::Write,
        needs: WRITES,
        timeout_seconds: 120,
        handler: write_same,
    },
    CommandEntry {
        service_action: None,
        name: "UNMAP",
        usage: &[0x42, 0, 0, 0, 0, 0, 0x1f, 255, 255, 0x04],
        access: MediumAccess::Write,
        needs: Preconditions { thin: true, ..WRITES },
        timeout_seconds: 60,
        handler: unmap,
    },
    CommandEntry {
        service_action: None,
        name: "WRITE SAME(16)",
        usage: &[0x93, 0xf9, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 0x3f, 0x04],
        access: MediumAccess::Write,
        needs: WRITES,
        timeout_seconds: 120,
        handler: write_same,
    },
    CommandEntry {
        service_action: Some(0x12),
        name: "GET LBA STATUS",
        usage: &[0x9e, 0x12, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 0, 0x04],
        access: MediumAccess::Read,
        needs: READS,
        timeout_seconds: 30,
        handler: get_lba_status,
    },
];

/// SBC-3 5.28.
fn unmap(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let declared = usize::from(be16(call.cdb(), 7));
    if declared == 0 {
        return Ok(HandlerOutcome::Good);
    }

    let list = call.parameter_list(declared, PARAMETER_BYTES_MAX)?;
    if list.len() < 8 {
        return Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH).into());
    }

    let described = usize::from(be16(&list, 2));
    let descriptors = list.get(8..8 + described).ok_or(Sense::illegal(Asc::PARAMETER_LIST_LENGTH))?;
    if described / 16 > UNMAP_DESCRIPTORS_MAX as usize {
        return Err(Sense::parameter(2).into());
    }

    let mut ranges = Vec::new();
    let mut sum = 0u64;

    // An incomplete last descriptor is ignored (SBC-3 5.28.2).
    for (i, d) in descriptors.chunks_exact(16).enumerate() {
        let span = LbaRange { lba: be64(d, 0), blocks: u64::from(be32(d, 8)) };
        sum += span.blocks;

        if sum > u64::from(UNMAP_BLOCKS_MAX) {
            return Err(Sense::parameter(8 + i * 16 + 8).into());
        }

        if span.blocks > 0 {
            span.check(call.unit())?;
            ranges.push(span.bytes(call.unit()));
        } else if span.lba > call.unit().blocks() {
            return Err(Sense::out_of_range(span.lba).into());
        }
    }

    if ranges.is_empty() {
        return Ok(HandlerOutcome::Good);
    }

    let fill = if call.unit().features.discard_zeroes {
        FillContent::Zeroes { unmap: true }
    } else {
        FillContent::Discard
    };

    Ok(HandlerOutcome::Job(Box::new(FillJob { ranges, is_locked: false, fill, stage: FillStage::Fill })))
}

/// SBC-3 5.44, 5.45.
fn write_same(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    check_no_protection(cdb)?;

    let anchor = flag(cdb, 1, 4);
    let unmap = flag(cdb, 1, 3);
    let no_data = u8_at(cdb, 0) == 0x93 && flag(cdb, 1, 0);

    // ANC_SUP is 0.
    if anchor {
        return Err(Sense::field_bit(1, 4).into());
    }

    let thin = call.unit().lock().config.thin;
    if unmap && !thin {
        return Err(Sense::field_bit(1, 3).into());
    }

    let mut span = LbaRange::of(cdb);
    span.check(call.unit())?;

    if span.blocks == 0 {
        // A count of 0 means "up to the end of the LUN". Thin LUNs reject it (WSNZ is 1), because an accidental 0 could unmap
        // everything.
        if thin {
            return Err(Sense::field(LbaRange::transfer_length_offset(cdb)).into());
        }
        span.blocks = call.unit().blocks() - span.lba;
    }

    if span.blocks > WRITE_SAME_BLOCKS_MAX {
        return Err(Sense::field(LbaRange::transfer_length_offset(cdb)).into());
    }

    let block = take_exactly(call, if no_data { 0 } else { 1 << call.unit().shift })?;
    let block: Vec<u8> = block.iter().flat_map(|b| b.iter().copied()).collect();
    let range = span.bytes(call.unit());

    // Later reads must return the data that was sent, even if the blocks are unmapped (SBC-3 5.44). The blocks can therefore be
    // unmapped only if the data is all zeroes.
    let fill = if block.iter().all(|&b| b == 0) {
        FillContent::Zeroes { unmap }
    } else {
        FillContent::Pattern(block)
    };

    Ok(HandlerOutcome::Job(Box::new(FillJob {
        ranges: vec![range],
        is_locked: false,
        fill,
        stage: FillStage::Fill,
    })))
}

/// The number of bytes of a pattern written per operation.
const CHUNK_BYTES: u64 = 1 << 20;

enum FillStage {
    Fill,
    Flush,
}

/// What the ranges are filled with.
enum FillContent {
    /// Zeroes, by whatever means the device has.
    Zeroes { unmap: bool },
    /// This block, written as data.
    Pattern(Vec<u8>),
    /// Nothing: the ranges are discarded, and their content no longer matters.
    Discard,
}

/// Fills ranges with the same content.
struct FillJob {
    /// The remaining ranges, processed from last to first.
    ranges: Vec<ByteRange>,
    /// Whether a lock on the last range has been requested. Ranges are locked one at a time, because a single lock that spans all of
    /// them would also delay other nexuses' I/O to the blocks between them.
    is_locked: bool,
    fill: FillContent,
    stage: FillStage,
}

impl CommandJob for FillJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        let shift = call.unit().shift;
        match input {
            TaskInput::Woken if !call.is_range_locked() => Ok(TaskStep::Wait),
            TaskInput::Io { result: Err(e), .. } => {
                match self.fill {
                    // If the device has no write-zeroes operation, write the zeroes as data.
                    FillContent::Zeroes { .. } if e.kind == IoErrorKind::Unsupported => {
                        self.fill = FillContent::Pattern(vec![0; 1 << shift]);
                    }
                    // A device without discard may leave everything unchanged (SBC-3 4.7.3.4).
                    FillContent::Discard if e.kind == IoErrorKind::Unsupported => self.advance(),
                    _ => return Err(Sense::from_io(&e, true, shift).into()),
                }
                Ok(self.next(call, Bufs::new()))
            }
            TaskInput::Io { bufs, .. } => {
                if matches!(self.stage, FillStage::Flush) {
                    return Ok(TaskStep::Done(call.good_reply()));
                }

                self.advance();
                Ok(self.next(call, bufs))
            }
            _ => Ok(self.next(call, Bufs::new())),
        }
    }
}

impl FillJob {
    /// The part of the last range that the next operation covers.
    fn next_chunk(&self) -> Option<ByteRange> {
        let r = *self.ranges.last()?;
        let len = if matches!(self.fill, FillContent::Pattern(_)) { CHUNK_BYTES } else { u64::MAX };
        Some(ByteRange { start: r.start, end: r.end.min(r.start.saturating_add(len)) })
    }

    fn advance(&mut self) {
        let Some(done) = self.next_chunk() else { return };
        if let Some(r) = self.ranges.last_mut() {
            r.start = done.end;
            if r.start >= r.end {
                self.ranges.pop();
                self.is_locked = false;
            }
        }
    }

    fn next(&mut self, call: &mut CommandContext<'_>, mut bufs: Bufs) -> TaskStep {
        if let Some(&range) = self.ranges.last()
            && !std::mem::replace(&mut self.is_locked, true)
            && !call.lock_range(range, RangeAccess::Write(call.nexus_id()))
        {
            return TaskStep::Wait;
        }

        let Some(piece) = self.next_chunk() else {
            if call.unit().write_through() {
                self.stage = FillStage::Flush;
                return TaskStep::Io { on: None, op: IoOp::Flush };
            }
            return TaskStep::Done(call.good_reply());
        };

        let len = piece.end - piece.start;
        let op = match &self.fill {
            FillContent::Discard => IoOp::Discard { offset: piece.start, len },
            FillContent::Zeroes { unmap } => IoOp::WriteZeroes { offset: piece.start, len, unmap: *unmap },
            FillContent::Pattern(pattern) => {
                if crate::scsi::buffers::total(&bufs) < len {
                    bufs.clear();
                    let mut b = call.cx.pool.get(len as usize);
                    for c in b.chunks_mut(pattern.len()) {
                        c.copy_from_slice(&pattern[..c.len()]);
                    }

                    bufs.push(b);
                }

                crate::scsi::buffers::truncate_bufs(&mut bufs, len);
                IoOp::Write { offset: piece.start, bufs, fua: false }
            }
        };

        TaskStep::Io { on: None, op }
    }
}

/// The number of bytes that the first map query covers. The window doubles while few extents are found.
const INITIAL_MAP_BYTES: u64 = 64 << 20;

/// SBC-3 5.6.
fn get_lba_status(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let span = LbaRange { lba: be64(call.cdb(), 2), blocks: 0 };
    span.check(call.unit())?;

    let allocation_len = be32(call.cdb(), 10);
    let capacity = (allocation_len.saturating_sub(8) / 16).max(1) as usize;
    let unit = call.unit();
    let start = span.lba << unit.shift;
    let end = unit.blocks() << unit.shift;

    let status = LbaStatusJob {
        at: start,
        end,
        window: INITIAL_MAP_BYTES,
        requests: 0,
        max: capacity.min(LBA_STATUS_DESCRIPTORS_MAX),
        extents: Vec::new(),
        allocation_len,
    };

    if !unit.lock().config.thin || !unit.features.maps {
        let all = Extent { offset: start, len: end - start, state: ExtentState::Mapped };
        return Ok(status.finish(&[all], unit.shift));
    }

    Ok(HandlerOutcome::Job(Box::new(status)))
}

/// After this many requests to the device, the reply describes only the start of the range.
const MAP_REQUESTS_MAX: u32 = 32;

struct LbaStatusJob {
    at: u64,
    end: u64,
    window: u64,
    requests: u32,
    max: usize,
    extents: Vec<Extent>,
    allocation_len: u32,
}

impl CommandJob for LbaStatusJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        let shift = call.unit().shift;
        if let TaskInput::Io { result, extents, .. } = input {
            result.map_err(|e| Sense::from_io(&e, false, shift))?;
            let few = extents.len() <= 64;
            let covered = extents.iter().map(|e| e.offset.saturating_add(e.len)).max().unwrap_or(0);
            if covered <= self.at {
                // The device has no information about the rest, so report it as mapped.
                self.join(
                    Extent { offset: self.at, len: self.end - self.at, state: ExtentState::Mapped },
                    shift,
                );
                self.at = self.end;
            } else {
                let from = self.at;
                for e in extents.into_iter().filter(|e| e.offset >= from) {
                    self.join(e, shift);
                }

                self.at = covered.min(self.end);
            }

            if few {
                self.window = self.window.saturating_mul(2);
            }
        }

        // Collect one extent more than requested, because the last one may still grow.
        if self.at < self.end && self.extents.len() <= self.max && self.requests < MAP_REQUESTS_MAX {
            self.requests += 1;
            let len = self.window.min(self.end - self.at);
            return Ok(TaskStep::Io { on: None, op: IoOp::Map { offset: self.at, len } });
        }

        let found = std::mem::take(&mut self.extents);
        let reply = match self.finish(&found, shift) {
            HandlerOutcome::Data { bytes, allocation_len } => call.data(bytes, allocation_len),
            _ => call.good_reply(),
        };

        Ok(TaskStep::Done(reply))
    }
}

impl LbaStatusJob {
    /// Adds an extent in whole blocks. A partly mapped block counts as mapped.
    fn join(&mut self, e: Extent, shift: u32) {
        let block = 1u64 << shift;
        let mut start = e.offset;
        let mut end = e.offset.saturating_add(e.len).min(self.end);

        if e.state == ExtentState::Mapped {
            start -= start % block;
            end = end.next_multiple_of(block);
        } else {
            start = start.next_multiple_of(block);
            end -= end % block;
        }

        let from = self.extents.last().map_or(start, |l| l.offset + l.len);
        start = start.max(from);

        if start >= end {
            return;
        }

        match self.extents.last_mut() {
            Some(last) if last.state == e.state => last.len = end - last.offset,
            _ => self.extents.push(Extent { offset: start, len: end - start, state: e.state }),
        }
    }

    fn finish(&self, extents: &[Extent], shift: u32) -> HandlerOutcome {
        let mut b = ParameterDataBuilder::default();
        b.u32(0);
        b.u32(0);

        let mut n = 0;
        for e in extents {
            let mut lba = e.offset >> shift;
            let mut left = e.len >> shift;
            while left > 0 && n < self.max {
                let blocks = left.min(u64::from(u32::MAX));
                b.u64(lba);
                b.u32(blocks as u32);
                b.u8(u8::from(e.state == ExtentState::Hole));
                b.zeroes(3);
                lba += blocks;
                left -= blocks;
                n += 1;
            }
        }

        b.patch_len32(0);
        HandlerOutcome::Data { bytes: b.0, allocation_len: self.allocation_len }
    }
}
