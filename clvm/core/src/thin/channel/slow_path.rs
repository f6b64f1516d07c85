//! The slow path: handles the part of a request that falls within one block.

use std::rc::Rc;
use std::sync::Arc;

use block::{
    Bufs, CompletionHandler, CopyHint, Extent, ExtentState, IoError, IoErrorKind, Notifiable, Op, Request,
};

use super::{
    BlockFill, ChannelState, FAST_PATH_FLAG, IoPurpose, LOW_BITS, MetadataJob, PHASE_FLAG, RequestPart,
    ScatteredFill,
};
use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes};
use crate::thin::mapping::MappingView;
use crate::thin::partial::Piece;
use crate::thin::pool::BlockLookup;
use crate::thin::step::WaitReason;

/// The maximum size of one request that fills a block.
const FILL_REQUEST_BYTES_MAX: u64 = 1 << 20;
/// The largest block size of a disk or a checksum.
const FILL_ALIGNMENT: u64 = 4096;
/// The number of chunks that one request for extents looks up. It starts again after each cache miss.
const LOOKUPS_MAX: usize = 1024;

impl ChannelState {
    pub fn op(&self, split: usize) -> Op {
        self.splits.borrow().get(split).map_or(Op::Flush, |split| split.request.op)
    }

    /// Calls `each` once per user buffer, with two slices: the part of the buffer that overlaps `other`, and the matching part of
    /// `other`. `at` is the volume offset at which `other` starts.
    pub fn copy(&self, split: usize, at: u64, mut other: &mut [u8], each: impl Fn(&mut [u8], &mut [u8])) {
        let mut splits = self.splits.borrow_mut();
        let Some(split) = splits.get_mut(split) else { return };
        let mut skip = (at - split.request.offset) as usize;

        for buf in &mut split.request.bufs {
            let from = skip.min(buf.len());
            let n = other.len().min(buf.len() - from);
            let (now, rest) = other.split_at_mut(n);
            each(&mut buf[from..from + n], now);
            other = rest;
            skip -= from;
        }
    }

    /// Calls `each` with the user's data for a part, in order.
    pub fn read_part(&self, part: RequestPart, mut each: impl FnMut(&[u8])) {
        let splits = self.splits.borrow();
        let request = &splits[part.split].request;
        let mut skip = (part.at - request.offset) as usize;
        let mut rest = part.len as usize;

        for buf in &request.bufs {
            let from = skip.min(buf.len());
            let len = rest.min(buf.len() - from);
            each(&buf[from..from + len]);
            skip -= from;
            rest -= len;
        }
    }

    /// Copies the user's data for a part to `out`.
    pub fn copy_part(&self, part: RequestPart, out: &mut [u8]) {
        let mut done = 0;

        self.read_part(part, |bytes| {
            out[done..done + bytes.len()].copy_from_slice(bytes);
            done += bytes.len();
        });
    }

    pub fn step_part(&self, part: RequestPart) -> Result<(), WaitReason> {
        let chunk = self.pool.chunk_bytes;
        let op = self.op(part.split);
        let block = part.at / chunk;
        let offset_in_block = part.at % chunk;

        let bytes = offset_in_block..offset_in_block + part.len;
        let is_whole_write = matches!(op, Op::Write { .. }) && part.len == chunk;

        match self.pool.locate(self.volume, block, bytes, op != Op::Read, &self.in_flight_counts)? {
            BlockLookup::Pieces(pieces, phase) => self.read_pieces(part, &pieces, phase),
            BlockLookup::Partial => self.begin_partial_write(part)?,
            BlockLookup::At(data, phase) => self.submit_part(part, phase, op, data + offset_in_block),
            BlockLookup::Logged => self.overwrite_logged_block(part)?,
            BlockLookup::Unmapped if op == Op::Read => {
                self.zero_part(part);

                if !self.read_origin(IoPurpose::OriginRead(part), part.at, part.len) {
                    self.part_done(part.split, Ok(()));
                }
            }
            // An unmapped block beyond the external origin already reads as zeroes.
            BlockLookup::Unmapped
                if !matches!(op, Op::Write { .. }) && part.at >= self.origin_blocks_end() =>
            {
                self.part_done(part.split, Ok(()));
            }
            BlockLookup::Lost if op == Op::Read || part.len < chunk => {
                self.part_done(part.split, Err(IoError::at(IoErrorKind::Medium, part.at)));
            }
            // A partial block has zeroes where it is not valid, which would hide the external origin.
            BlockLookup::Unmapped if part.at < self.origin_blocks_end() => self.allocate(part)?,
            BlockLookup::Unmapped | BlockLookup::Shared
                if !is_whole_write && self.pool.has_partial_blocks() =>
            {
                self.begin_partial_write(part)?;
            }
            BlockLookup::Unmapped | BlockLookup::Shared | BlockLookup::Lost => self.allocate(part)?,
        }

        Ok(())
    }

    /// Fills the user's buffers for a part with zeroes.
    pub fn zero_part(&self, part: RequestPart) {
        let request = &mut self.splits.borrow_mut()[part.split].request;
        let mut skip = (part.at - request.offset) as usize;
        let mut rest = part.len as usize;

        for buf in &mut request.bufs {
            let from = skip.min(buf.len());
            let len = rest.min(buf.len() - from);
            buf[from..from + len].fill(0);
            skip -= from;
            rest -= len;
        }
    }

    /// Each piece with data is counted in `phase` already.
    fn read_pieces(&self, part: RequestPart, pieces: &[Piece], phase: usize) {
        let chunk = self.pool.chunk_bytes;

        for Piece { bytes, data } in pieces {
            let piece = RequestPart {
                at: part.at / chunk * chunk + bytes.start,
                len: bytes.end - bytes.start,
                ..part
            };

            match data {
                Some(data) => {
                    self.add_pending_op(part.split);
                    self.submit_part(piece, phase, Op::Read, data * chunk + bytes.start);
                }
                None => self.zero_part(piece),
            }
        }

        self.part_done(part.split, Ok(()));
    }

    /// Gives a part's block a new data block, and starts to fill that.
    fn allocate(&self, part: RequestPart) -> Result<(), WaitReason> {
        let chunk = self.pool.chunk_bytes;
        let prefers_zeroed = self.log.is_some() && part.len < chunk;
        let reserved = self.pool.allocate(|state| {
            let mapping = state.reserve(self.volume, part.at / chunk, prefers_zeroed)?;

            // Copying the old contents counts as a request in flight.
            Ok(mapping.map(|mapping| (mapping, self.in_flight_counts.begin(state.phase))))
        })?;

        let Some((mapping, phase)) = reserved else {
            // The block has become writable in place since the lookup.
            self.jobs.borrow_mut().push_back(MetadataJob::Part(part));
            return Ok(());
        };

        self.write_new_block(BlockFill { part, mapping, phase, done: 0, logged_write: None });
        if prefers_zeroed && mapping.old_block.is_none() {
            self.refill_zeroed_blocks(part.split);
        }

        Ok(())
    }

    /// Starts reading the part of a range that lies within the external origin. Returns false if there is no such part.
    fn read_origin(&self, purpose: IoPurpose, at: u64, len: u64) -> bool {
        let Some((origin, bytes)) = self.origin.as_ref().filter(|(_, bytes)| at < *bytes) else {
            return false;
        };

        let buf = self.buffers.get(len.min(bytes - at) as usize);
        self.send(origin, purpose, Request::read(at, Bufs::from_iter([buf])));
        true
    }

    pub fn submit_part(&self, part: RequestPart, phase: usize, op: Op, at: u64) {
        // Without a log, a FUA request ends with a commit anyway.
        let op = if let Op::Write { fua } = op { Op::Write { fua: fua && self.log.is_some() } } else { op };
        let mut request = Request::new(op, at, part.len);

        if let Op::Read | Op::Write { .. } = op {
            let mut buf = self.buffers.get(part.len as usize);
            if op != Op::Read {
                self.copy_part(part, &mut buf);
            }
            request.bufs = Bufs::from_iter([buf]);
        }

        self.send(&self.data, IoPurpose::Part(part, phase), request);
    }

    /// Fills the next piece of a new block, including the user's data.
    pub fn fill(&self, fill: BlockFill) {
        let BlockFill { part, mapping: pending, done: start, .. } = fill;
        let chunk = self.pool.chunk_bytes;
        let end = (start + FILL_REQUEST_BYTES_MAX).min(chunk);
        let offset_in_block = part.at % chunk;
        let has_old_data = pending.old_block.is_some() || part.at < self.origin_blocks_end();

        // A request to zero carries no data, which matters on a replica or a remote disk.
        let offloads_zeroing = self.pool.options.zero_new_blocks && part.len <= chunk / 4;
        if !has_old_data && (pending.is_zeroed || offloads_zeroing || !self.pool.options.zero_new_blocks) {
            return self.fill_around_data(fill);
        }

        let is_fully_overwritten = offset_in_block <= start && offset_in_block + part.len >= end;
        if pending.old_block.is_none() && !is_fully_overwritten {
            let piece_at = part.at - offset_in_block + start;
            let is_reading_origin = self.read_origin(IoPurpose::OriginFill(fill), piece_at, end - start);

            // A commit must not wait for a device outside the pool.
            if is_reading_origin {
                return self.pool.complete_in_flight(&self.in_flight_counts, fill.phase);
            }
        }

        let mut buf = self.buffers.get((end - start) as usize);
        if !is_fully_overwritten {
            if let Some(old) = pending.old_block {
                let read = Request::read(old * chunk + start, Bufs::from_iter([buf]));
                return self.send(&self.data, IoPurpose::Fill(fill), read);
            }
            buf.fill(0);
        }

        self.write_piece(fill, Bufs::from_iter([buf]));
    }

    /// Writes the user's data into a new block. Concurrently zeroes the rest of the block, if the pool zeroes new blocks.
    fn fill_around_data(&self, fill: BlockFill) {
        let BlockFill { part, mapping, .. } = fill;
        let chunk = self.pool.chunk_bytes;
        let zeroes_rest = self.pool.options.zero_new_blocks;
        let base = mapping.data * chunk;
        let offset_in_block = part.at % chunk;

        // Concurrent requests must not share a block of the disk, which each would read, modify and write.
        let unit = if zeroes_rest { FILL_ALIGNMENT } else { 1 };
        let start = offset_in_block / unit * unit;
        let end = (offset_in_block + part.len).next_multiple_of(unit);

        let mut buf = self.buffers.get_zeroed((end - start) as usize);
        let data = &mut buf[(offset_in_block - start) as usize..][..part.len as usize];
        self.copy_part(part, data);

        let has_gaps = zeroes_rest && !mapping.is_zeroed;
        let gaps = [0..start, end..chunk].into_iter().filter(|gap| has_gaps && !gap.is_empty());
        let key = self.scattered_fills.borrow_mut().insert(ScatteredFill {
            fill,
            pending_ops: 1 + gaps.clone().count(),
            result: Ok(()),
        });

        let write = Request::write(base + start, Bufs::from_iter([buf]), false);
        self.send(&self.data, IoPurpose::ScatteredFill(key), write);
        for gap in gaps {
            let zeroes =
                Request::new(Op::WriteZeroes { unmap: false }, base + gap.start, gap.end - gap.start);
            self.send(&self.data, IoPurpose::ScatteredFill(key), zeroes);
        }
    }

    fn on_scattered_fill_completion(&self, key: usize, result: Result<(), IoError>) {
        let mut fills = self.scattered_fills.borrow_mut();
        let scattered = &mut fills[key];
        scattered.pending_ops -= 1;
        scattered.result = scattered.result.and(result);

        // Even after an error, the block is released only when no request can write to it.
        if scattered.pending_ops == 0 {
            let ScatteredFill { fill, result, .. } = fills.remove(key);
            drop(fills);
            self.end_fill(fill, result);
        }
    }

    fn end_fill(&self, fill: BlockFill, result: Result<(), IoError>) {
        self.pool.complete_in_flight(&self.in_flight_counts, fill.phase);

        // Map the block only now that it is filled, because a mapped block can be read.
        match (fill.logged_write, result) {
            (Some(key), _) => self.end_logged_op(key, result),
            (None, Ok(())) => self.jobs.borrow_mut().push_back(MetadataJob::Map(fill)),
            (None, Err(error)) => self.fail(MetadataJob::Map(fill), error),
        }
    }

    /// Writes one piece of a new block: the previous contents in `bufs`, overlaid with the user's data.
    fn write_piece(&self, fill: BlockFill, mut bufs: Bufs) {
        let BlockFill { part, mapping: pending, done: start, .. } = fill;
        let chunk = self.pool.chunk_bytes;
        let len: usize = bufs.iter().map(|buf| buf.len()).sum();
        let offset_in_block = part.at % chunk;

        // The overlap of the piece and the user's part, as offsets in the block.
        let from = offset_in_block.max(start);
        let to = (offset_in_block + part.len).min(start + len as u64);
        if let Some(buf) = bufs.first_mut()
            && from < to
        {
            let part_buf = &mut buf[(from - start) as usize..(to - start) as usize];
            match self.op(part.split) {
                Op::Write { .. } => {
                    let at = part.at - offset_in_block + from;
                    self.copy(part.split, at, part_buf, |user_buf, part_buf| {
                        part_buf.copy_from_slice(user_buf);
                    });
                }
                _ => part_buf.fill(0),
            }
        }

        let mut write = Request::write(pending.data * chunk + start, bufs, false);

        // The casts are safe, because a piece is at most 1 MiB.
        let is_partly_copied = from < to && to - from < len as u64;
        write.copy_hint = pending.old_block.filter(|_| is_partly_copied).map(|old| CopyHint {
            source: old * chunk + start,
            changed_offset: (from - start) as u32,
            changed_len: (to - from) as u32,
        });

        self.send(&self.data, IoPurpose::Fill(fill), write);
    }

    fn on_part_completion(&self, part: RequestPart, mut request: Request) {
        if let (Op::Read, Ok(()), Some(buf)) = (request.op, request.result, request.bufs.first_mut()) {
            self.copy(part.split, part.at, buf, |user_buf, part_buf| user_buf.copy_from_slice(part_buf));
        }
        self.part_done(part.split, with_volume_offset(request.result, part.at));
    }

    fn on_fill_completion(&self, mut fill: BlockFill, request: Request) {
        if request.result.is_err() {
            return self.end_fill(fill, request.result);
        }

        if request.op == Op::Read {
            let piece_bytes = FILL_REQUEST_BYTES_MAX.min(self.pool.chunk_bytes - fill.done) as usize;

            // The external origin may end within the piece.
            if let Some(read) = request.bufs.first().filter(|read| read.len() < piece_bytes) {
                let mut padded = self.buffers.get(piece_bytes);
                let (head, tail) = padded.split_at_mut(read.len());
                head.copy_from_slice(read);
                tail.fill(0);
                return self.write_piece(fill, Bufs::from_iter([padded]));
            }

            return self.write_piece(fill, request.bufs);
        }

        fill.done += request.len;
        if fill.done < self.pool.chunk_bytes { self.fill(fill) } else { self.end_fill(fill, Ok(())) }
    }

    /// Each of them would otherwise wait for the failing origin in turn.
    fn fail_waiting_parts(&self, block: u64, error: IoError) {
        let is_waiting = |job: &MetadataJob| matches!(job, MetadataJob::Part(part) if part.at / self.pool.chunk_bytes == block);
        let (failed, rest) = self.jobs.take().into_iter().partition(is_waiting);

        self.jobs.replace(rest);
        for job in failed {
            self.fail(job, error);
        }
    }

    pub fn step_extents(&self, split: usize, from: u64) -> Result<(), WaitReason> {
        let chunk = self.pool.chunk_bytes;
        let mut next = from;
        let mut splits = self.splits.borrow_mut();
        let Some(Request { offset, len, extents, .. }) =
            splits.get_mut(split).map(|split| &mut split.request)
        else {
            return Ok(());
        };

        let end = *offset + *len;
        extents.clear();

        // The external origin supplies the data of unmapped blocks, so they are not holes.
        next = self.origin_blocks_end().clamp(next, end);
        if next > from {
            extents.push(Extent { offset: from, len: next - from, state: ExtentState::Mapped });
        }

        let state = self.pool.read();
        for _ in 0..LOOKUPS_MAX {
            if next >= end {
                break;
            }

            let found = MappingView::new(&state.blocks, self.volume)
                .and_then(|view| view.map(|view| view.next(next / chunk..end.div_ceil(chunk))).transpose());
            let found = state.read_step_result(found)?.ok_or(WaitReason::Failed(IoErrorKind::Gone))?;
            let start = found.map_or(end, |(block, _)| (block * chunk).max(next));
            let until = found.map_or(end, |(block, _)| ((block + 1) * chunk).min(end));
            for (at, to, state) in [(next, start, ExtentState::Hole), (start, until, ExtentState::Mapped)] {
                match extents.last_mut() {
                    _ if at == to => {}
                    Some(last) if last.state == state => last.len += to - at,
                    _ => extents.push(Extent { offset: at, len: to - at, state }),
                }
            }
            next = until;
        }

        drop((state, splits));
        self.part_done(split, Ok(()));
        Ok(())
    }

    /// Fails all waiting jobs, because the channel is closing.
    pub fn close(&self) {
        let yielded_jobs = self.yielded_jobs.take();
        for job in self.jobs.take().into_iter().chain(yielded_jobs) {
            self.fail(job, IoErrorKind::Gone.into());
        }
    }
}

fn with_volume_offset(result: Result<(), IoError>, offset: u64) -> Result<(), IoError> {
    result.map_err(|error| IoError { offset: Some(offset), ..error })
}

impl CompletionHandler for ChannelState {
    fn complete(&self, token: u64, mut request: Request) {
        if token & FAST_PATH_FLAG != 0 {
            self.pool.complete_in_flight(&self.in_flight_counts, (token & PHASE_FLAG) as usize);
            request.offset = token >> LOW_BITS << LOW_BITS;
            let result = with_volume_offset(request.result, request.offset);
            return request.complete(result);
        }

        let Some(purpose) = self.pending_io.borrow_mut().try_remove((token >> LOW_BITS) as usize) else {
            return;
        };

        match purpose {
            IoPurpose::Part(part, phase) => {
                self.pool.complete_in_flight(&self.in_flight_counts, phase);
                self.on_part_completion(part, request);
            }
            IoPurpose::OriginRead(part) => self.on_part_completion(part, request),
            IoPurpose::Span { key, span } => self.on_span_completion(key, span, request),
            IoPurpose::Fill(fill) => self.on_fill_completion(fill, request),
            IoPurpose::OriginFill(fill) => {
                if let Err(error) = request.result {
                    self.fail_waiting_parts(fill.mapping.block, error);
                }

                let phase = self.in_flight_counts.begin(self.pool.read().phase);
                self.on_fill_completion(BlockFill { phase, ..fill }, request);
            }
            IoPurpose::ScatteredFill(key) => self.on_scattered_fill_completion(key, request.result),
            IoPurpose::Block { at, kind, generation } => {
                self.metadata_reads_in_flight.set(self.metadata_reads_in_flight.get() - 1);
                let bytes: Option<&BlockBytes> =
                    request.bufs.first().and_then(|buf| buf.first_chunk::<BLOCK_BYTES>());
                let loaded = match (request.result, bytes) {
                    (Ok(()), Some(bytes)) => self.pool.load(at, kind, Arc::new(*bytes), generation),
                    (result, _) => result.and(Err(IoErrorKind::Medium.into())),
                };

                if let Err(error) = loaded {
                    self.read_error.set(Some(error));
                }

                if self.metadata_reads_in_flight.get() > 0 {
                    return;
                }
            }
            IoPurpose::Flush { split, log_end } => {
                if let Some(end) = log_end.filter(|_| request.result.is_ok()) {
                    self.pool.write().log_mut().flushed(end);
                }
                self.part_done(split, request.result);
            }
            IoPurpose::LogTransfer(key) => self.on_transfer_completion(key, request),
            IoPurpose::Batch(key) => self.on_batch_completion(key, request.result),
            IoPurpose::PartialRead { key, offset } => self.on_partial_read_completion(key, offset, &request),
            IoPurpose::PartialData { key, batch } => {
                self.end_partial_op(key, request.result);
                if let Some(batch) = batch {
                    self.on_group_data_completion(batch, request.result);
                }
            }
            IoPurpose::AppendDue => self.jobs.borrow_mut().push_back(MetadataJob::Append),
            IoPurpose::Refill { split, start, end } => {
                self.on_refill_completion(split, start..end, request.result);
            }
            IoPurpose::Commit => self.committer.on_completion(self, request.result),
        }

        self.advance();
    }
}

impl Notifiable for ChannelState {
    fn on_notify(self: Rc<Self>) {
        self.is_registered_for_wakeup.set(false);
        let yielded_jobs = self.yielded_jobs.take();
        self.jobs.borrow_mut().extend(yielded_jobs);
        self.committer.check_drained(&self);
        self.advance();
    }
}

impl Drop for ChannelState {
    /// Abandons this channel's unfinished work when its thread exits, so that other threads can continue.
    fn drop(&mut self) {
        let mut fills = Vec::from_iter(self.scattered_fills.take().drain().map(|scattered| scattered.fill));
        for (_, purpose) in self.pending_io.take() {
            match purpose {
                IoPurpose::Fill(fill) => fills.push(fill),
                IoPurpose::OriginFill(fill) => self.pool.write().release_reserved(&fill.mapping),
                IoPurpose::Refill { .. } => self.pool.write().zeroed.abandon_refill(),
                _ => {}
            }
        }

        let mut state = self.pool.write();
        self.writer.abandon(&mut state);
        if let Some(log) = &self.log {
            log.abandon(state.log_mut());
        }

        let phases =
            Vec::from_iter(self.partial_writes.take().drain().filter_map(|write| write.abandon(&mut state)));
        drop(state);
        for phase in phases.into_iter().chain(self.gathers.take().drain().map(|gather| gather.phase)) {
            self.pool.complete_in_flight(&self.in_flight_counts, phase);
        }

        for fill in fills {
            self.pool.complete_in_flight(&self.in_flight_counts, fill.phase);
            self.pool.write().abandon_reserved(&fill.mapping);
        }

        self.committer.abort_on_thread_exit(&self.pool);
        self.pool.notify_all_waiters();

        for split in self.splits.take().drain() {
            split.request.abandon();
        }
    }
}
