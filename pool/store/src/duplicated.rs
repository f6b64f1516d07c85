//! The thin metadata as two copies. Writes go to both at once, and a read uses the second only if the first is bad.
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Buf, Channel, ChannelContext, CompletionHandler, Features, Geometry, IoError, IoErrorKind,
    Op, Request, ResizeWatcher,
};

use crate::disk::BLOCK_BYTES;

/// Whether the other copy must be tried after this result for the block at `offset`.
pub(crate) fn is_bad(offset: u64, result: Result<&[u8], &IoError>) -> bool {
    result.map_or_else(
        |error| error.kind == IoErrorKind::Medium,
        |block| !clvm_thin::is_intact(offset / BLOCK_BYTES, block),
    )
}

/// Both copies are on one disk, so one flush covers them.
#[derive(Debug)]
pub(crate) struct Duplicated(pub [Arc<dyn BlockDevice>; 2]);

struct DuplicatedChannel([Rc<dyn Channel>; 2]);

struct Fallback(Rc<dyn Channel>);

impl CompletionHandler for Fallback {
    fn complete(&self, offset: u64, mut request: Request) {
        let result = request.result;
        if !is_bad(offset, result.as_ref().map(|()| request.bufs.first().map_or(&[][..], |buf| buf))) {
            return request.complete(result);
        }

        request.offset = offset;
        request.result = Ok(());
        self.0.submit(request);
    }
}

/// Holds the first of two writes to complete. The caller's request has the token 0.
#[derive(Default)]
struct BothWrites(RefCell<Option<Request>>);

impl CompletionHandler for BothWrites {
    fn complete(&self, token: u64, request: Request) {
        let Some(first) = self.0.take() else {
            self.0.replace(Some(request));
            return;
        };
        let result = first.result.and(request.result);

        if token == 0 { request.complete(result) } else { first.complete(result) }
    }
}

impl Drop for BothWrites {
    fn drop(&mut self) {
        if let Some(request) = self.0.take() {
            request.abandon();
        }
    }
}

impl Channel for DuplicatedChannel {
    fn submit(&self, mut request: Request) {
        match request.op {
            Op::Flush | Op::Map => {}
            Op::Read => request.push_frame(Rc::new(Fallback(Rc::clone(&self.0[1]))), request.offset),
            Op::Write { .. } | Op::WriteZeroes { .. } | Op::Discard => {
                let both = Rc::<BothWrites>::default();
                let mut second = Request::new(request.op, request.offset, request.len);
                second.bufs.extend(request.bufs.iter().map(|buf| Buf::copy_of(buf)));

                second.push_frame(Rc::clone(&both) as _, 1);
                request.push_frame(both, 0);
                self.0[1].submit(second);
            }
        }
        self.0[0].submit(request);
    }
}

impl BlockDevice for Duplicated {
    fn geometry(&self) -> Geometry {
        self.0[0].geometry()
    }

    fn features(&self) -> Features {
        self.0[0].features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(DuplicatedChannel([self.0[0].open(context)?, self.0[1].open(context)?])))
    }

    /// A pool that grows replaces this device.
    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}
}
