//! Reads and writes of a volume whose data is partly in a store and partly on the origin.
//!
//! A request that maps to one contiguous range is passed on as it is. Other requests are split into parts with their own buffers.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{Bufs, Channel, CompletionHandler, CompletionQueue, IoError, IoErrorKind, Op, Pool, Request};
use slab::Slab;

use crate::snapshot::store::{CowStore, MappedRange};

/// The tag of a request that was sent to the store.
const FROM_STORE: u64 = 0;
/// The tag of a request that was sent to the origin.
const FROM_ORIGIN: u64 = 1;
/// The bits of a completion token that hold the tag. The other bits hold the request's original offset, which is block-aligned.
const TAG_MASK: u64 = 0x1ff;

/// One thread's channel that maps requests to the store and the origin.
pub(crate) struct RemapChannel {
    me: Weak<RemapChannel>,
    store: Arc<CowStore>,
    origin: Rc<dyn Channel>,
    device: Rc<dyn Channel>,
    pool: Pool,
    completions: CompletionQueue,
    /// True for a snapshot, and false for a merge. A snapshot gains exceptions at any time, so a chunk may be overwritten while
    /// it is being read from the origin.
    is_snapshot: bool,
    split: RefCell<Slab<SplitRequest>>,
}

/// A user's request with parts in flight.
struct SplitRequest {
    request: Request,
    in_flight: usize,
    result: Result<(), IoError>,
}

/// The completion handler of one part.
struct PartCompletion {
    remap: Rc<RemapChannel>,
    key: usize,
    piece: MappedRange,
}

impl RemapChannel {
    pub fn new(
        store: &Arc<CowStore>,
        (origin, device): (Rc<dyn Channel>, Rc<dyn Channel>),
        context: &block::ChannelContext,
        is_snapshot: bool,
    ) -> Rc<RemapChannel> {
        Rc::new_cyclic(|me| RemapChannel {
            me: Weak::clone(me),
            store: Arc::clone(store),
            origin,
            device,
            pool: context.pool.clone(),
            completions: context.completions.clone(),
            is_snapshot,
            split: RefCell::default(),
        })
    }

    fn submit_whole(&self, piece: MappedRange, mut request: Request) {
        let Some(me) = self.me.upgrade() else { return };
        let kind = if piece.store_offset.is_some() { FROM_STORE } else { FROM_ORIGIN };
        request.push_frame(me, request.offset | kind);

        if let Some(store_offset) = piece.store_offset {
            request.offset = store_offset;
            return self.device.submit(request);
        }

        self.origin.submit(request);
    }

    fn submit_split(&self, pieces: &[MappedRange], request: Request) {
        // Count one extra part, so that the request cannot complete while parts are still being submitted.
        let key = self.split.borrow_mut().insert(SplitRequest { request, in_flight: 1, result: Ok(()) });
        for piece in pieces.iter() {
            self.submit_part(key, *piece);
        }

        self.part_done(key, Ok(()));
    }

    fn submit_part(&self, key: usize, piece: MappedRange) {
        let Some(remap) = self.me.upgrade() else { return };
        let mut split = self.split.borrow_mut();
        let Some(parent) = split.get_mut(key) else { return };
        parent.in_flight += 1;

        let op = parent.request.op;
        let skip = piece.at - parent.request.offset;
        let offset = piece.store_offset.unwrap_or(piece.at);
        let mut part = Request::new(op, offset, piece.len);

        if matches!(op, Op::Read | Op::Write { .. }) {
            let mut buf = self.pool.get(piece.len as usize);
            if op != Op::Read {
                for_each_slice_pair(&mut parent.request.bufs, skip, &mut buf, |user_buf, part_buf| {
                    part_buf.copy_from_slice(user_buf);
                });
            }

            part.bufs = Bufs::from_iter([buf]);
        }

        drop(split);
        part.push_frame(Rc::new(PartCompletion { remap, key, piece }), 0);

        if piece.store_offset.is_some() { self.device.submit(part) } else { self.origin.submit(part) }
    }

    fn part_done(&self, key: usize, result: Result<(), IoError>) {
        let mut split = self.split.borrow_mut();
        let Some(parent) = split.get_mut(key) else { return };
        parent.in_flight -= 1;
        parent.result = parent.result.and(result);

        if parent.in_flight == 0 {
            let parent = split.remove(key);
            drop(split);
            self.completions.push(parent.request, parent.result);
        }
    }

    /// Whether this range still maps to the origin, as it did when the read started.
    fn still_maps_to_origin(&self, offset: u64, len: u64) -> bool {
        let all_on_origin = |pieces: &[MappedRange]| pieces.iter().all(|piece| piece.store_offset.is_none());
        !self.is_snapshot || self.store.pieces(offset, len).is_ok_and(|pieces| all_on_origin(&pieces))
    }
}

/// Pairs the bytes of `bufs`, from offset `skip` on, with the bytes of `other`. Calls `each` on every pair of corresponding slices.
fn for_each_slice_pair(
    bufs: &mut Bufs,
    skip: u64,
    mut other: &mut [u8],
    each: impl Fn(&mut [u8], &mut [u8]),
) {
    let mut skip = skip as usize;
    for buf in bufs {
        let from = skip.min(buf.len());
        let n = other.len().min(buf.len() - from);
        let (now, rest) = other.split_at_mut(n);
        each(&mut buf[from..from + n], now);
        other = rest;
        skip -= from;
    }
}

/// Replaces the device offset in an error with an offset in the user's volume.
fn to_volume_error(result: Result<(), IoError>, offset: u64) -> Result<(), IoError> {
    result.map_err(|error| IoError { offset: Some(offset), ..error })
}

impl Channel for RemapChannel {
    fn submit(&self, request: Request) {
        match self.store.pieces(request.offset, request.len) {
            Err(error) => self.completions.push(request, Err(error)),
            Ok(pieces) => match pieces[..] {
                [] => self.completions.push(request, Ok(())),
                _ if self.is_snapshot
                    && request.op != Op::Read
                    && pieces.iter().any(|piece| piece.store_offset.is_none()) =>
                {
                    // The caller must have copied these chunks first. A snapshot never writes to the origin.
                    self.completions.push(request, Err(IoErrorKind::Other.into()));
                }
                [piece] => self.submit_whole(piece, request),
                _ => self.submit_split(&pieces, request),
            },
        }
    }
}

impl CompletionHandler for RemapChannel {
    fn complete(&self, token: u64, mut request: Request) {
        request.offset = token & !TAG_MASK;
        if request.op == Op::Read
            && token & TAG_MASK == FROM_ORIGIN
            && !self.still_maps_to_origin(request.offset, request.len)
        {
            return self.submit(request);
        }

        let result = to_volume_error(request.result, request.offset);
        request.complete(result);
    }
}

impl CompletionHandler for PartCompletion {
    fn complete(&self, _: u64, mut request: Request) {
        let PartCompletion { remap, key, piece } = self;
        if request.op == Op::Read {
            if piece.store_offset.is_none() && !remap.still_maps_to_origin(piece.at, piece.len) {
                match remap.store.pieces(piece.at, piece.len) {
                    Ok(again) => {
                        for piece in again.iter() {
                            remap.submit_part(*key, *piece);
                        }
                    }
                    Err(error) => return remap.part_done(*key, Err(error)),
                }
                return remap.part_done(*key, Ok(()));
            }

            let mut split = remap.split.borrow_mut();
            if let (Some(parent), Ok(()), Some(buf)) =
                (split.get_mut(*key), request.result, request.bufs.first_mut())
            {
                let skip = piece.at - parent.request.offset;
                for_each_slice_pair(&mut parent.request.bufs, skip, buf, |user_buf, part_buf| {
                    user_buf.copy_from_slice(part_buf);
                });
            }
        }

        remap.part_done(*key, to_volume_error(request.result, piece.at));
    }
}

impl Drop for RemapChannel {
    /// Abandons the requests, because their thread is exiting and nothing is left to notify.
    fn drop(&mut self) {
        for split in self.split.take().drain() {
            split.request.abandon();
        }
    }
}
