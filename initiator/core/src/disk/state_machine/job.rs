//! A request in progress, and the choice of the command for its next chunk.
//!
//! A job has one command in flight at a time. A request that exceeds the transfer limit is split into sequential chunks, each on
//! the best path at that moment. Buffers move into the command and back without being copied.

use std::ops::Range;

use base::Mono;
use base::bytes::is_zero;
use block::write_journal::JournalTicket;
use block::{Buf, Bufs, Extent, ExtentState, Op, Pool, Request};

use super::byte_span::ByteSpan;
use super::command_kind::CommandKind;
use super::retained_writes::RetainedExtent;
use super::unsupported::UnsupportedFeatures;
use crate::disk::{PathId, UnitInfo};
use crate::scsi::cdb::{self, Cdb};
use crate::scsi::{CommandData, parameter_data, vpd};

/// The maximum READ or WRITE size if the LUN reports no limit. Other initiators send no larger commands by default.
const TRANSFER_DEFAULT: u64 = 1 << 20;
/// The maximum READ or WRITE size, so that one request cannot fill a session or the memory for retained writes.
const TRANSFER_MAX: u64 = 4 << 20;
/// The maximum size of a command that unmaps, so that it finishes within its timeout.
const UNMAP_MAX: u64 = 1 << 30;
/// The maximum size of a command that writes zeroes, so that it finishes within its timeout.
const ZERO_MAX: u64 = 32 << 20;
/// The allocation length of GET LBA STATUS.
const STATUS_BYTES: usize = 4096;
/// The maximum number of extents per Map request. The rest of the range needs another request.
const EXTENTS_MAX: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobOrigin {
    /// A user's request.
    User,
    /// An internal flush, which frees the memory of retained writes.
    Flush,
    /// Asks the LUN whether it has lost any of the retained writes.
    ContinuityQuery,
    /// Reads a part of a retained write, to compare it.
    ReadBack(RetainedExtent),
}

impl JobOrigin {
    pub(super) fn is_verification(self) -> bool {
        matches!(self, JobOrigin::ContinuityQuery | JobOrigin::ReadBack(_))
    }
}

/// Records how a request's buffers were narrowed for a chunk.
#[derive(Debug, Default)]
struct BufferWindow {
    /// The index of the chunk's first buffer.
    at: usize,
    /// The original views of the chunk's first and last buffer.
    views: Option<(Range<usize>, Range<usize>)>,
}

#[derive(Debug)]
pub(super) struct RequestJob {
    pub(super) request: Request,
    pub(super) origin: JobOrigin,
    /// The job's sequence number among the writes, or 0 if it is not a write.
    pub(super) number: u64,
    /// The number of bytes completed so far.
    pub(super) bytes_done: u64,
    /// Whether the data is written and now needs a flush to become durable.
    pub(super) needs_flush: bool,
    /// The kind of the current or most recent command.
    pub(super) command_kind: CommandKind,
    pub(super) chunk_bytes: u64,
    /// Identifies the command in flight, or 0 if there is none.
    pub(super) serial: u32,
    pub(super) path: PathId,
    /// The command's position in the order of sending.
    pub(super) send_sequence: u64,
    /// Whether a reset aborted the command. No response will arrive, so the session completes the command only after a timeout.
    pub(super) aborted: bool,
    /// The path's `session_count` when the command was sent.
    pub(super) session: u32,
    pub(super) sent_at: Mono,
    /// The bytes in flight on the path when the command was sent, including its own.
    pub(super) queued_bytes: u64,
    /// The disk's `epoch` (its number of cache losses) when the command was sent.
    pub(super) epoch: u64,
    /// The disk's `epoch` when the first chunk was sent.
    pub(super) first_chunk_epoch: u64,
    /// For a flush, the index of the newest retained write that it covers.
    pub(super) covered_index: u64,
    /// The memory reserved for retaining the chunk.
    pub(super) reserved: usize,
    /// The part of the retry budget that failed attempts have used.
    pub(super) retry_budget_used: u32,
    /// The time since which the LUN has been busy or not ready for this job.
    pub(super) busy_since: Option<Mono>,
    /// Whether this flush must fail, because writes that it covers were lost.
    pub(super) must_fail: bool,
    /// For a continuity query, whether the LUN has vouched for all retained writes.
    pub(super) is_cache_intact: bool,
    /// The journal's record of the chunk in flight.
    pub(super) ticket: JournalTicket,
    window: BufferWindow,
}

impl RequestJob {
    pub(super) fn new(request: Request, origin: JobOrigin, number: u64) -> RequestJob {
        RequestJob {
            request,
            origin,
            number,
            bytes_done: 0,
            needs_flush: false,
            command_kind: CommandKind::Read,
            chunk_bytes: 0,
            serial: 0,
            path: PathId(0),
            send_sequence: 0,
            aborted: false,
            session: 0,
            sent_at: Mono::ZERO,
            queued_bytes: 0,
            epoch: 0,
            first_chunk_epoch: 0,
            covered_index: 0,
            reserved: 0,
            retry_budget_used: 0,
            busy_since: None,
            must_fail: false,
            is_cache_intact: false,
            ticket: JournalTicket::NONE,
            window: BufferWindow::default(),
        }
    }

    /// Returns the byte range of the whole request.
    pub(super) fn span(&self) -> ByteSpan {
        ByteSpan { start: self.request.offset, end: self.request.offset + self.request.len }
    }

    /// Returns the byte range of the current chunk.
    pub(super) fn chunk_span(&self) -> ByteSpan {
        let start = self.request.offset + self.bytes_done;
        ByteSpan { start, end: start + self.chunk_bytes }
    }

    /// Whether the current chunk is on stable storage once its command has completed.
    pub(super) fn is_chunk_durable(&self, info: &UnitInfo) -> bool {
        !info.features.volatile_cache || self.command_kind == CommandKind::Write { fua: true }
    }

    /// Whether the request writes exactly `data` to the block at device offset `at`.
    pub(super) fn writes_block(&self, at: u64, data: &[u8]) -> bool {
        if at < self.request.offset || at >= self.request.offset + self.request.len {
            return false;
        }

        let Op::Write { .. } = self.request.op else { return is_zero(data) };
        let mut bytes =
            self.request.bufs.iter().flat_map(|b| b.iter()).skip((at - self.request.offset) as usize);
        data.iter().all(|b| bytes.next() == Some(b))
    }

    /// Selects the next command and the size of its chunk.
    pub(super) fn plan(&mut self, info: &UnitInfo, unsupported_features: UnsupportedFeatures) {
        let left = self.request.len - self.bytes_done;
        let transfer = match info.transfer_bytes_max {
            0 => TRANSFER_DEFAULT,
            n => n.min(TRANSFER_MAX),
        };

        let write_same_limit = |limit: u64| match info.write_same_bytes_max {
            0 => limit,
            n => n.min(limit),
        };

        let (command_kind, limit) = match self.request.op {
            _ if self.origin == JobOrigin::ContinuityQuery => (CommandKind::Continuity, 0),
            _ if self.needs_flush => (CommandKind::Sync, 0),
            Op::Flush => (CommandKind::Sync, 0),
            Op::Read => (CommandKind::Read, transfer),
            Op::Write { fua } => {
                (CommandKind::Write { fua: fua && info.fua && info.features.volatile_cache }, transfer)
            }
            Op::Discard if info.unmap_bytes_max > 0 => {
                (CommandKind::Unmap, info.unmap_bytes_max.min(UNMAP_MAX))
            }
            Op::Discard => (CommandKind::WriteSame { unmap: true }, write_same_limit(UNMAP_MAX)),
            Op::WriteZeroes { .. } if unsupported_features.write_same => {
                (CommandKind::Zeroes, transfer.min(TRANSFER_DEFAULT))
            }
            Op::WriteZeroes { unmap } if unmap && info.write_same_unmaps => {
                (CommandKind::WriteSame { unmap }, write_same_limit(UNMAP_MAX))
            }
            Op::WriteZeroes { .. } => (CommandKind::WriteSame { unmap: false }, write_same_limit(ZERO_MAX)),
            Op::Map => (CommandKind::Status, u64::MAX),
            Op::Share { .. } => unreachable!("`check` refuses it"),
        };

        let block = u64::from(info.geometry.logical_block_bytes);
        self.command_kind = command_kind;
        self.chunk_bytes = left.min((limit - limit % block).max(if limit == 0 { 0 } else { block }));
    }

    /// Builds the planned command.
    pub(super) fn command(&mut self, info: &UnitInfo, pool: &Pool) -> (Cdb, CommandData) {
        let block = info.geometry.logical_block_bytes;
        let lba = (self.request.offset + self.bytes_done) / u64::from(block);
        let blocks = u32::try_from(self.chunk_bytes / u64::from(block)).unwrap_or(u32::MAX);
        let data_out = |b: Buf| CommandData::Out(std::iter::once(b).collect());

        match self.command_kind {
            CommandKind::Read => (cdb::read(lba, blocks), CommandData::In(self.take_bufs())),
            CommandKind::Write { fua } => (cdb::write(lba, blocks, fua), CommandData::Out(self.take_bufs())),
            CommandKind::Sync => (cdb::synchronize_cache(), CommandData::None),
            CommandKind::Unmap => {
                let mut list = pool.get(cdb::UNMAP_LIST_BYTES);
                list.copy_from_slice(&cdb::unmap_list(lba, blocks));
                (cdb::unmap(), data_out(list))
            }
            CommandKind::WriteSame { unmap } => {
                (cdb::write_same(lba, blocks, unmap), data_out(pool.get_zeroed(block as usize)))
            }
            CommandKind::Zeroes => {
                (cdb::write(lba, blocks, false), data_out(pool.get_zeroed(self.chunk_bytes as usize)))
            }
            CommandKind::Status => {
                let buf = std::iter::once(pool.get(STATUS_BYTES)).collect();
                (cdb::get_lba_status(lba, STATUS_BYTES as u32), CommandData::In(buf))
            }
            CommandKind::Continuity => {
                let buf = std::iter::once(pool.get(usize::from(vpd::CONTINUITY_BYTES))).collect();
                (cdb::inquiry(Some(vpd::CONTINUITY_PAGE), vpd::CONTINUITY_BYTES), CommandData::In(buf))
            }
        }
    }

    /// Takes the buffers for the current chunk: either all of them, or the narrowed buffers that contain it.
    fn take_bufs(&mut self) -> Bufs {
        self.window.views = None;
        if self.chunk_bytes == self.request.len {
            return std::mem::take(&mut self.request.bufs);
        }

        let from = self.bytes_done;
        let to = self.bytes_done + self.chunk_bytes;
        let mut chunk_bufs = Bufs::new();
        let mut end = 0;

        for (i, slot) in self.request.bufs.iter_mut().enumerate() {
            let start = end;
            end += slot.len() as u64;

            if end <= from {
                continue;
            }
            if start >= to {
                break;
            }

            let mut b = std::mem::replace(slot, Buf::zeroed(0));
            let view = b.view();

            match &mut self.window.views {
                Some(views) => views.1 = view,
                none => {
                    self.window.at = i;
                    *none = Some((view.clone(), view));
                }
            }

            b.narrow(from.saturating_sub(start) as usize..(to.min(end) - start) as usize);
            chunk_bufs.push(b);
        }

        chunk_bufs
    }

    /// Returns a command's buffers to the request, and restores their views.
    pub(super) fn restore_bufs(&mut self, bufs: Bufs) {
        if !matches!(self.command_kind, CommandKind::Read | CommandKind::Write { .. }) {
            return;
        }

        let Some((first, last)) = self.window.views.take() else {
            self.request.bufs = bufs;
            return;
        };

        let n = bufs.len();
        for (i, mut b) in bufs.into_iter().enumerate() {
            let view = if i == 0 {
                first.clone()
            } else if i + 1 == n {
                last.clone()
            } else {
                b.view()
            };

            b.widen();
            b.narrow(view);

            if let Some(slot) = self.request.bufs.get_mut(self.window.at + i) {
                *slot = b;
            }
        }
    }

    /// Records the extents from a GET LBA STATUS response, and how much of the request they cover.
    pub(super) fn record_lba_status(&mut self, response: &[u8], block: u64) {
        let end = self.request.offset + self.request.len;
        let from = self.request.offset + self.bytes_done;
        let mut at = from;

        for s in parameter_data::block_statuses(response) {
            let start = s.lba.saturating_mul(block);
            let stop = start.saturating_add(u64::from(s.blocks) * block).min(end);

            // Trust the descriptors only while they are in order and without gaps.
            if start > at || stop <= at {
                break;
            }

            self.push_extent(at, stop, if s.mapped { ExtentState::Mapped } else { ExtentState::Hole });
            at = stop;
        }

        if at == from {
            self.push_extent(from, end, ExtentState::Mapped);
            at = end;
        }

        self.chunk_bytes = if self.request.extents.len() >= EXTENTS_MAX { end - from } else { at - from };
    }

    /// Appends an extent to the result.
    pub(super) fn push_extent(&mut self, start: u64, end: u64, state: ExtentState) {
        match self.request.extents.last_mut() {
            Some(last) if last.state == state => last.len = end - last.offset,
            _ => self.request.extents.push(Extent { offset: start, len: end - start, state }),
        }
    }
}
