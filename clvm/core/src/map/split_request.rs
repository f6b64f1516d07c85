//! Splits a request that spans several targets into pieces, and completes it once all pieces have finished.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use block::{Bufs, ChannelContext, CompletionHandler, Extent, ExtentState, IoError, Op, Request};

use crate::map::range_mapping::{RangeTarget, TargetRange};
use crate::map::table_view::{TableView, serve_zero_or_error};

/// The maximum number of bytes that a split [`Op::Map`] request examines. The rest of its range is reported as mapped.
const MAP_BYTES_MAX: u64 = 64 << 20;

/// A split request that is waiting for its pieces.
pub(crate) struct SplitRequest {
    parent: RefCell<Option<Request>>,
    pieces: Vec<TargetRange>,
    remaining: Cell<usize>,
    result: Cell<Result<(), IoError>>,
}

impl SplitRequest {
    fn new(parent: Request, pieces: Vec<TargetRange>, remaining: usize) -> Rc<SplitRequest> {
        let parent = RefCell::new(Some(parent));
        let remaining = Cell::new(remaining);
        Rc::new(SplitRequest { parent, pieces, remaining, result: Cell::new(Ok(())) })
    }

    /// Splits a request and submits its pieces.
    pub fn split(view: &TableView, context: &ChannelContext, parent: Request) {
        let op = parent.op;
        let offset = parent.offset;
        let len = if op == Op::Map { parent.len.min(MAP_BYTES_MAX) } else { parent.len };
        let pieces = view.table.pieces(offset, len);
        let split = SplitRequest::new(parent, pieces.clone(), pieces.len());

        for (number, piece) in pieces.into_iter().enumerate() {
            let mut request = Request::new(op, piece.target_offset, piece.len);
            match op {
                Op::Read => request.bufs = Bufs::from_iter([context.pool.get(piece.len as usize)]),
                Op::Write { .. } => {
                    let mut buf = context.pool.get(piece.len as usize);
                    if let Some(parent) = &*split.parent.borrow() {
                        for_each_slice(&parent.bufs, piece, |user_slice, piece_range| {
                            buf[piece_range].copy_from_slice(user_slice);
                        });
                    }

                    request.bufs = Bufs::from_iter([buf]);
                }
                _ => {}
            }

            request.push_frame(Rc::clone(&split) as Rc<dyn CompletionHandler>, number as u64);
            let result = match piece.to {
                RangeTarget::Device(target) => match view.target_channel(target, context) {
                    Ok(target) => {
                        target.submit(request, piece.target_offset);
                        continue;
                    }
                    Err(e) => Err(e),
                },
                to => serve_zero_or_error(to, &mut request),
            };

            context.completions.push(request, result);
        }
    }

    /// Flushes each device, even if this node has not written to it. An initiator may have written through another node.
    pub fn flush(view: &TableView, context: &ChannelContext, parent: Request) {
        let completions = &context.completions;
        match view.table.targets.len() {
            0 => completions.push(parent, Ok(())),
            1 => match view.target_channel(0, context) {
                Ok(target) => target.flush(parent),
                Err(e) => completions.push(parent, Err(e)),
            },
            count => {
                let split = SplitRequest::new(parent, Vec::new(), count);
                for target in 0..count {
                    let mut request = Request::flush();
                    request.push_frame(Rc::clone(&split) as Rc<dyn CompletionHandler>, 0);

                    match view.target_channel(target, context) {
                        Ok(target) => target.flush(request),
                        Err(e) => completions.push(request, Err(e)),
                    }
                }
            }
        }
    }

    /// Copies a piece's data or extents into the whole request.
    fn merge_piece(&self, piece: TargetRange, part: &mut Request) {
        let mut parent = self.parent.borrow_mut();
        let Some(parent) = &mut *parent else { return };

        match part.op {
            Op::Read => {
                let Some(buf) = part.bufs.first() else { return };
                for_each_buf_range_mut(&mut parent.bufs, piece, |user_slice, piece_range| {
                    user_slice.copy_from_slice(&buf[piece_range]);
                });
            }
            Op::Map => {
                let start = parent.offset;
                parent
                    .extents
                    .extend(translate_extents(piece, part).map(|e| Extent { offset: start + e.offset, ..e }));
            }
            _ => {}
        }
    }
}

impl CompletionHandler for SplitRequest {
    fn complete(&self, token: u64, mut part: Request) {
        match (part.result, self.pieces.get(token as usize)) {
            (Ok(()), Some(piece)) => self.merge_piece(*piece, &mut part),
            (Ok(()), None) => {}
            (Err(e), piece) => {
                let start = self.parent.borrow().as_ref().map(|parent| parent.offset);
                let at = piece.zip(start).and_then(|(piece, start)| Some(start + piece.runs().next()?.at));

                if self.result.get().is_ok() {
                    self.result.set(Err(IoError { offset: at, ..e }));
                }
            }
        }

        self.remaining.set(self.remaining.get() - 1);
        if self.remaining.get() > 0 {
            return;
        }

        let Some(mut parent) = self.parent.take() else { return };
        if parent.op == Op::Map {
            complete_map(&mut parent);
        }

        parent.complete(self.result.get());
    }
}

impl Drop for SplitRequest {
    /// Abandons the request, because its thread is exiting and nothing is left to notify.
    fn drop(&mut self) {
        if let Some(parent) = self.parent.take() {
            parent.abandon();
        }
    }
}

/// Calls `each` for every slice of the whole request's buffers that belongs to `piece`, with the slice's range within the piece.
fn for_each_slice(bufs: &Bufs, piece: TargetRange, mut each: impl FnMut(&[u8], std::ops::Range<usize>)) {
    let mut number = 0;
    let mut start = 0;

    for run in piece.runs() {
        let mut at = run.at as usize;
        let mut within = run.piece_offset as usize;
        let end = (run.at + run.len) as usize;
        while at < end {
            let Some(buf) = bufs.get(number) else { return };
            if at >= start + buf.len() {
                number += 1;
                start += buf.len();
                continue;
            }

            let len = (end - at).min(start + buf.len() - at);
            each(&buf[at - start..at - start + len], within..within + len);
            at += len;
            within += len;
        }
    }
}

fn for_each_buf_range_mut(
    bufs: &mut Bufs,
    piece: TargetRange,
    mut each: impl FnMut(&mut [u8], std::ops::Range<usize>),
) {
    let mut number = 0;
    let mut start = 0;

    for run in piece.runs() {
        let mut at = run.at as usize;
        let mut within = run.piece_offset as usize;
        let end = (run.at + run.len) as usize;
        while at < end {
            let Some(buf) = bufs.get_mut(number) else { return };
            if at >= start + buf.len() {
                number += 1;
                start += buf.len();
                continue;
            }

            let len = (end - at).min(start + buf.len() - at);
            each(&mut buf[at - start..at - start + len], within..within + len);
            at += len;
            within += len;
        }
    }
}

/// Converts the extents that a piece returned from target offsets to offsets within the whole request.
fn translate_extents(piece: TargetRange, part: &Request) -> impl Iterator<Item = Extent> {
    let mut extents = part.extents.iter().peekable();
    let mut all = Vec::new();

    for run in piece.runs() {
        let first = piece.target_offset + run.piece_offset;
        let end = piece.target_offset + run.piece_offset + run.len;

        while let Some(extent) = extents.peek() {
            let from = extent.offset.max(first);
            let to = (extent.offset + extent.len).min(end);
            if from < to {
                all.push(Extent { offset: run.at + (from - first), len: to - from, state: extent.state });
            }

            if extent.offset + extent.len > end {
                break;
            }

            extents.next();
        }
    }

    all.into_iter()
}

/// Sorts and merges the extents. Gaps are reported as mapped, because they may hold data.
fn complete_map(parent: &mut Request) {
    let mut found = std::mem::take(&mut parent.extents);
    found.sort_unstable_by_key(|extent| extent.offset);

    let mut at = parent.offset;
    let mut add = |offset: u64, len: u64, state: ExtentState| match parent.extents.last_mut() {
        _ if len == 0 => {}
        Some(last) if last.state == state => last.len += len,
        _ => parent.extents.push(Extent { offset, len, state }),
    };

    for extent in found {
        add(at, extent.offset.saturating_sub(at), ExtentState::Mapped);
        add(extent.offset, extent.len, extent.state);
        at = extent.offset + extent.len;
    }

    add(at, (parent.offset + parent.len).saturating_sub(at), ExtentState::Mapped);
}
