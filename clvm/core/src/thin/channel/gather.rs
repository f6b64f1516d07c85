//! Reads of blocks that are scattered over partial data blocks and their bases.
//!
//! A request for each piece would cost more than the data. Pieces that lie in the same order on the data device therefore share one
//! request, which also reads the short gaps between them. The gaps may be damaged, so a failed read is repeated piece by piece.

use std::ops::Range;

use block::{Bufs, IoErrorKind, Request};

use super::{ChannelState, IoPurpose, RequestPart};
use crate::thin::partial::Piece;
use crate::thin::state::PoolState;
use crate::thin::step::{StepResult, WaitReason};

/// Reading this much takes about as long as one more request. It is less than a block, so no read touches an unrelated one.
const GAP_BYTES_MAX: u64 = 32 << 10;

/// Pieces that one request reads.
struct Span {
    /// What is added to an offset in the volume, with wrapping, to get that on the data device.
    shift: u64,
    /// The bytes of the volume that it covers, and those that it supplies.
    bytes: Range<u64>,
    pieces: Vec<Range<u64>>,
    /// What has been read, unless that went into the user's buffers.
    data: Bufs,
}

/// A user's read with spans in flight.
pub(crate) struct Gather {
    part: RequestPart,
    spans: Vec<Span>,
    /// The span that covers the whole request. It is read into the user's buffers, and the others are copied over its gaps.
    direct: Option<usize>,
    holes: Vec<Range<u64>>,
    pub phase: usize,
    pending_ops: usize,
    has_failed: bool,
}

impl Gather {
    /// Returns `None` if a block is lost.
    fn plan(state: &PoolState, volume: u32, part: RequestPart) -> StepResult<Option<Gather>> {
        let chunk = state.blocks.superblock.chunk_bytes();
        let end = part.at + part.len;
        let mut pieces = Vec::new();
        let mut holes = Vec::new();

        for block in part.at / chunk..end.div_ceil(chunk) {
            let start = block * chunk;
            let bytes = part.at.saturating_sub(start)..chunk.min(end - start);
            let Some(mapping) = state.find(volume, block)? else {
                holes.push(start + bytes.start..start + bytes.end);
                continue;
            };
            if state.lost.blocks.contains(&mapping.data) {
                return Ok(None);
            }

            for Piece { bytes, data } in state.pieces(mapping.data, &bytes)? {
                let bytes = start + bytes.start..start + bytes.end;
                match data {
                    Some(data) => pieces.push(((data * chunk).wrapping_sub(start), bytes)),
                    None => holes.push(bytes),
                }
            }
        }

        pieces.sort_by_key(|(shift, bytes)| (*shift, bytes.start));
        let is_close = |(shift, one): &(u64, Range<u64>), (next_shift, next): &(u64, Range<u64>)| {
            shift == next_shift && next.start - one.end <= GAP_BYTES_MAX
        };
        let span = |run: &[(u64, Range<u64>)]| Span {
            shift: run[0].0,
            bytes: run[0].1.start..run[run.len() - 1].1.end,
            pieces: run.iter().map(|(_, bytes)| bytes.clone()).collect(),
            data: Bufs::new(),
        };
        let mut spans = Vec::from_iter(pieces.chunk_by(is_close).map(span));

        // The edges of the request must be in the span's own data blocks.
        let is_near =
            |one: u64, other: u64| one / chunk == other / chunk && one.abs_diff(other) <= GAP_BYTES_MAX;
        let direct = spans
            .iter()
            .position(|span| is_near(span.bytes.start, part.at) && is_near(span.bytes.end - 1, end - 1));
        if let Some(index) = direct {
            spans[index].bytes = part.at..end;
        }

        Ok(Some(Gather {
            part,
            pending_ops: 1 + spans.len(),
            spans,
            direct,
            holes,
            phase: state.phase,
            has_failed: false,
        }))
    }
}

impl ChannelState {
    /// Starts the read of a whole request.
    pub fn gather(&self, part: RequestPart) -> StepResult<()> {
        let state = self.pool.read();
        if state.lost.has_lost_batch {
            return Err(WaitReason::Failed(IoErrorKind::Medium));
        }

        let Some(gather) = Gather::plan(&state, self.volume, part)? else {
            drop(state);
            self.read_piece_by_piece(part);
            return Ok(());
        };
        self.in_flight_counts.begin(gather.phase);
        drop(state);

        let read = |(index, span): (usize, &Span)| {
            let bufs = if gather.direct == Some(index) {
                std::mem::take(&mut self.splits.borrow_mut()[part.split].request.bufs)
            } else {
                Bufs::from_iter([self.buffers.get((span.bytes.end - span.bytes.start) as usize)])
            };

            Request::read(span.bytes.start.wrapping_add(span.shift), bufs)
        };
        let reads = Vec::from_iter(gather.spans.iter().enumerate().map(read));
        let key = self.gathers.borrow_mut().insert(gather);

        for (span, read) in reads.into_iter().enumerate() {
            self.send(&self.data, IoPurpose::Span { key, span }, read);
        }
        self.end_gather_op(key);
        Ok(())
    }

    fn read_piece_by_piece(&self, part: RequestPart) {
        self.queue_parts(part.split, part.at..part.at + part.len);
        self.part_done(part.split, Ok(()));
    }

    pub fn on_span_completion(&self, key: usize, span: usize, request: Request) {
        let mut gathers = self.gathers.borrow_mut();
        let gather = &mut gathers[key];
        gather.has_failed |= request.result.is_err();

        if gather.direct == Some(span) {
            self.splits.borrow_mut()[gather.part.split].request.bufs = request.bufs;
        } else {
            gather.spans[span].data = request.bufs;
        }
        drop(gathers);

        self.end_gather_op(key);
    }

    fn end_gather_op(&self, key: usize) {
        let mut gathers = self.gathers.borrow_mut();
        gathers[key].pending_ops -= 1;
        if gathers[key].pending_ops > 0 {
            return;
        }

        let Gather { part, spans, holes, phase, has_failed, .. } = gathers.remove(key);
        drop(gathers);
        self.pool.complete_in_flight(&self.in_flight_counts, phase);
        if has_failed {
            return self.read_piece_by_piece(part);
        }

        for mut span in spans {
            let Some(data) = span.data.first_mut() else { continue };

            for piece in span.pieces {
                let read = &mut data
                    [(piece.start - span.bytes.start) as usize..(piece.end - span.bytes.start) as usize];
                self.copy(part.split, piece.start, read, |user_buf, read| user_buf.copy_from_slice(read));
            }
        }

        for hole in holes {
            self.zero_part(RequestPart { at: hole.start, len: hole.end - hole.start, ..part });
        }
        self.part_done(part.split, Ok(()));
    }
}
