//! I/O requests: owned objects that carry their buffers and a stack of completion frames.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;

use smallvec::SmallVec;

use crate::{Buf, IoError};

/// The buffers of a request, in the order of the bytes on the device.
pub type Bufs = SmallVec<[Buf; 1]>;

/// The operation of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Fill the buffers from `offset`.
    Read,
    /// Write the buffers at `offset`. With `fua`, the data is on stable storage before completion.
    Write {
        /// Force unit access.
        fua: bool,
    },
    /// Put all previously completed writes on stable storage.
    Flush,
    /// Discard the range. It then reads as zeroes or as the old data, and its space may be freed.
    Discard,
    /// Make the range read as zeroes. With `unmap`, also free its space if the device can.
    WriteZeroes {
        /// Free the space, provided that the range still reads as zeroes.
        unmap: bool,
    },
    /// Report in `extents` which parts are allocated, from `offset` for at most `len` bytes.
    Map,
    /// Give the range the contents of another range, by sharing its storage. The result is on stable storage. A device may refuse with
    /// `Unsupported`, even after it has shared a part.
    Share {
        /// The source's [`crate::ShareId::volume`]. It must be in the same store.
        volume: u32,
        /// The byte offset in the source.
        offset: u64,
    },
}

/// Whether an extent is allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtentState {
    /// The extent contains data.
    Mapped,
    /// Nothing is stored; the bytes read as zeroes.
    Hole,
}

/// A range of bytes with the same allocation state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The offset of the first byte.
    pub offset: u64,
    /// The length in bytes.
    pub len: u64,
    /// The allocation state.
    pub state: ExtentState,
}

/// Says that a write's data equals another range of the same device, except in one part. A replica can then send only that part. The hint
/// may be wrong or ignored, and never changes what is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyHint {
    /// The byte offset of the other range.
    pub source: u64,
    /// Where the part that differs starts, within the write.
    pub changed_offset: u32,
    /// That part's length.
    pub changed_len: u32,
}

/// A completion handler for requests.
pub trait CompletionHandler {
    /// Receives the completed request. `token` is the value that was pushed with the frame, and `request.result` is the outcome.
    fn complete(&self, token: u64, request: Request);
}

struct CompletionFrame {
    handler: Rc<dyn CompletionHandler>,
    token: u64,
}

/// One operation on a device.
pub struct Request {
    /// The operation.
    pub op: Op,
    /// The byte offset on the device.
    pub offset: u64,
    /// The length in bytes. For reads and writes, it is the sum of the buffers' lengths.
    pub len: u64,
    /// The data; untouched by operations without data.
    pub bufs: Bufs,
    /// The outcome, once completed.
    pub result: Result<(), IoError>,
    /// The result of [`Op::Map`].
    pub extents: Vec<Extent>,
    /// For [`Op::Write`]. A layer that changes the offset should translate it.
    pub copy_hint: Option<CopyHint>,
    frames: CompletionStack,
}

/// A request to a pool needs up to this many frames, and should allocate only once.
const DEEP_STACK_FRAMES: usize = 16;

/// The stack of a request's completion handlers. The last one pushed runs first.
#[derive(Default)]
struct CompletionStack(SmallVec<[CompletionFrame; 2]>);

impl Drop for CompletionStack {
    fn drop(&mut self) {
        debug_assert!(
            self.0.is_empty() || std::thread::panicking(),
            "a request was dropped without completion"
        );
    }
}

impl Request {
    /// A request for `op` on `len` bytes at `offset`, without buffers.
    pub fn new(op: Op, offset: u64, len: u64) -> Self {
        Request {
            op,
            offset,
            len,
            bufs: Bufs::new(),
            result: Ok(()),
            extents: Vec::new(),
            copy_hint: None,
            frames: CompletionStack::default(),
        }
    }

    /// A read into `bufs`.
    pub fn read(offset: u64, bufs: Bufs) -> Self {
        let len = bufs.iter().map(|b| b.len() as u64).sum();
        Request { bufs, ..Request::new(Op::Read, offset, len) }
    }

    /// A write of `bufs`.
    pub fn write(offset: u64, bufs: Bufs, fua: bool) -> Self {
        let len = bufs.iter().map(|b| b.len() as u64).sum();
        Request { bufs, ..Request::new(Op::Write { fua }, offset, len) }
    }

    /// A flush.
    pub fn flush() -> Self {
        Request::new(Op::Flush, 0, 0)
    }

    /// Pushes a completion handler, which runs before the existing ones.
    pub fn push_frame(&mut self, handler: Rc<dyn CompletionHandler>, token: u64) {
        let frames = &mut self.frames.0;
        if frames.len() == frames.inline_size() {
            frames.reserve(DEEP_STACK_FRAMES - frames.len());
        }

        frames.push(CompletionFrame { handler, token });
    }

    pub(crate) fn last_token(&self) -> Option<u64> {
        self.frames.0.last().map(|frame| frame.token)
    }

    /// Passes the request to the handler of the last frame. If no frame is left, drops the request.
    pub fn complete(mut self, result: Result<(), IoError>) {
        self.result = result;
        self.run();
    }

    /// Returns the exclusive end offset, or `None` on overflow.
    pub fn end(&self) -> Option<u64> {
        self.offset.checked_add(self.len)
    }

    fn run(mut self) {
        if let Some(CompletionFrame { handler, token }) = self.frames.0.pop() {
            handler.complete(token, self);
        }
    }

    /// Drops the request without running its completion handlers. For a thread that is stopping.
    pub fn abandon(mut self) {
        self.frames.0.clear();
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Request({:?} {}+{}, {:?})", self.op, self.offset, self.len, self.result)
    }
}

/// Completed requests whose handlers have not run yet. Clones are handles to the same queue.
#[derive(Clone, Default)]
pub struct CompletionQueue(Rc<RefCell<VecDeque<Request>>>);

impl CompletionQueue {
    /// Queues `request` as completed with `result`.
    pub fn push(&self, mut request: Request, result: Result<(), IoError>) {
        request.result = result;
        self.0.borrow_mut().push_back(request);
    }

    /// Runs the handlers of all queued requests, including those queued in the meantime. Returns the number of requests.
    pub fn run(&self) -> usize {
        let mut n = 0;
        loop {
            let Some(request) = self.0.borrow_mut().pop_front() else { return n };
            n += 1;
            request.run();
        }
    }

    /// Drops all queued requests without running their handlers. For a simulated thread that was killed.
    pub fn abandon(&self) {
        std::mem::take(&mut *self.0.borrow_mut()).into_iter().for_each(Request::abandon);
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}
