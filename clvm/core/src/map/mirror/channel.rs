//! One thread's channel to a mirrored device and all its images.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base::limits::GATE_WAITING_MAX;
use block::{
    Bufs, Channel, ChannelContext, CompletionHandler, Features, IoError, IoErrorKind, Notifiable, Op,
    Request, check,
};

use super::state::{ImageMask, IoAdmission, WriteCompletion, WriteRange, images};
use super::{SharedMirror, lock};

struct Inner {
    me: Weak<Inner>,
    id: Cell<u64>,
    shared: Arc<SharedMirror>,
    /// The images that this channel reads and writes.
    set: ImageMask,
    context: ChannelContext,
    /// The channel to each image, opened on first use.
    channels: Box<[OnceCell<Rc<dyn Channel>>]>,
    /// Requests that may not start yet.
    waiting: RefCell<VecDeque<Request>>,
    /// Finished requests that complete only once the given version of the log is on disk.
    awaiting_log: RefCell<Vec<(u64, Request)>>,
}

struct MirrorChannel(Rc<Inner>);

pub(super) fn open(
    shared: &Arc<SharedMirror>,
    set: ImageMask,
    context: &ChannelContext,
) -> Result<Rc<dyn Channel>, IoError> {
    let inner = Rc::new_cyclic(|me| Inner {
        me: Weak::clone(me),
        id: Cell::default(),
        shared: Arc::clone(shared),
        set,
        context: context.clone(),
        channels: shared.images.iter().map(|_| OnceCell::new()).collect(),
        waiting: RefCell::default(),
        awaiting_log: RefCell::default(),
    });

    let notifiable = Rc::downgrade(&inner);
    inner.id.set(shared.register_notifier(context, notifiable));
    Ok(Rc::new(MirrorChannel(inner)))
}

impl Drop for MirrorChannel {
    fn drop(&mut self) {
        let inner = &self.0;
        inner.shared.unregister_notifier(inner.id.get());

        let awaiting_log = inner.awaiting_log.take().into_iter().map(|(_, request)| request);
        for request in inner.waiting.take().into_iter().chain(awaiting_log) {
            inner.context.completions.push(request, Err(IoErrorKind::Gone.into()));
        }
    }
}

impl Channel for MirrorChannel {
    fn submit(&self, request: Request) {
        let inner = &self.0;
        let completions = &inner.context.completions;
        inner.shared.record_user_io();

        if let Err(e) = check(&request, &inner.shared.geometry, Features::default()) {
            return completions.push(request, Err(e));
        }

        match request.op {
            _ if request.len == 0 && request.op != Op::Flush => completions.push(request, Ok(())),
            Op::Read | Op::Map => {
                let readable = inner.shared.readable.load(Ordering::Acquire) & inner.set;
                if readable == 0 {
                    inner.admit(request);
                } else {
                    inner.read_from_any_image(request, readable);
                }
            }
            Op::Flush => {
                let live = lock(&inner.shared.state).live() & inner.set;
                inner.write(request, WriteRange { bytes: 0..0, regions: 0..0, set: inner.set }, live);
            }
            Op::Discard if !inner.shared.discards() => completions.push(request, Ok(())),
            Op::Discard | Op::Write { .. } | Op::WriteZeroes { .. } => inner.admit(request),
            Op::Share { .. } => unreachable!("`check` refuses it"),
        }
    }
}

impl Inner {
    fn channel(&self, image: usize) -> Result<&Rc<dyn Channel>, IoError> {
        let devices = self.shared.images[image].as_ref().ok_or(IoErrorKind::Gone)?;
        if let Some(channel) = self.channels[image].get() {
            return Ok(channel);
        }

        let channel = devices.data.open(&self.context)?;
        Ok(self.channels[image].get_or_init(|| channel))
    }

    /// Reads from one of the `readable` images. Nearby offsets are read from the same image.
    fn read_from_any_image(self: &Rc<Self>, request: Request, readable: ImageMask) {
        let index = (request.offset >> 20) as u32 % readable.count_ones().max(1);
        self.read(request, 0, images(readable).nth(index as usize));
    }

    /// Reads from `image`. `tried` holds the images on which this read has failed.
    fn read(self: &Rc<Self>, mut request: Request, tried: ImageMask, image: Option<usize>) {
        let Some(image) = image else {
            return self.context.completions.push(request, Err(IoErrorKind::Gone.into()));
        };

        request.push_frame(Rc::clone(self) as Rc<dyn CompletionHandler>, token(tried, image));
        match self.channel(image) {
            Ok(channel) => channel.submit(request),
            Err(e) => self.context.completions.push(request, Err(e)),
        }
    }

    fn admit(self: &Rc<Self>, request: Request) {
        let range = self.shared.write_range(self.set, request.offset, request.len);
        let is_read = matches!(request.op, Op::Read | Op::Map);
        let admission = self.shared.change(|state| {
            let admission = if is_read { state.begin_read(&range) } else { state.begin_write(&range) };
            (admission, admission == IoAdmission::Mark)
        });

        match admission {
            IoAdmission::Admit(readable) if is_read => self.read_from_any_image(request, readable),
            IoAdmission::Admit(live) => self.write(request, range, live),
            IoAdmission::Refused(error) => self.context.completions.push(request, Err(error)),
            IoAdmission::Mark | IoAdmission::Wait => {
                let mut waiting = self.waiting.borrow_mut();
                if waiting.len() < GATE_WAITING_MAX {
                    return waiting.push_back(request);
                }

                self.context.completions.push(request, Err(IoErrorKind::Frozen.into()));
            }
        }
    }

    /// Submits a write, discard or flush to all `live` images.
    fn write(self: &Rc<Self>, mut request: Request, range: WriteRange, live: ImageMask) {
        let op = request.op;
        let offset = request.offset;
        let len = request.len;
        let mut bufs = std::mem::take(&mut request.bufs);

        let fan_out = Rc::new(FanOut {
            inner: Rc::clone(self),
            parent: RefCell::new(Some(request)),
            range,
            live,
            remaining: Cell::new(live.count_ones()),
            failed: Cell::new(0),
            error: Cell::new(None),
        });

        if live == 0 {
            return fan_out.finish();
        }

        // The last image gets the original buffers, and the others get copies.
        let last = images(live).last();
        for image in images(live) {
            let mut part = Request::new(op, offset, len);
            part.bufs = if Some(image) == last { std::mem::take(&mut bufs) } else { self.copy(&bufs) };
            part.push_frame(Rc::clone(&fan_out) as Rc<dyn CompletionHandler>, image as u64);

            match self.channel(image) {
                Ok(channel) => channel.submit(part),
                Err(e) => self.context.completions.push(part, Err(e)),
            }
        }
    }

    fn copy(&self, bufs: &Bufs) -> Bufs {
        let copy = |buf: &block::Buf| {
            let mut copy = self.context.pool.get(buf.len());
            copy.copy_from_slice(buf);
            copy
        };
        bufs.iter().map(copy).collect()
    }
}

/// Encodes a read's completion token: the images on which the read has failed, and the image being tried.
fn token(tried: ImageMask, image: usize) -> u64 {
    tried | (image as u64) << 32
}

impl CompletionHandler for Inner {
    /// Completes a read, or retries it on another image.
    fn complete(&self, token: u64, request: Request) {
        let (Err(error), Some(me)) = (request.result, self.me.upgrade()) else {
            let result = request.result;
            return request.complete(result);
        };

        let image = (token >> 32) as usize;
        let tried = token & u64::from(u32::MAX) | 1 << image;
        let regions = self.shared.write_range(self.set, request.offset, request.len).regions;
        let is_gone = error.kind == IoErrorKind::Gone;

        let rest = self.shared.change(|state| {
            if is_gone {
                state.fail(image);
            }
            (state.readable(regions) & self.set & !tried, is_gone)
        });
        if rest == 0 {
            return request.complete(Err(error));
        }

        me.read(request, tried, images(rest).next());
    }
}

impl Notifiable for Inner {
    fn on_notify(self: Rc<Self>) {
        let (logged_version, log_error) = {
            let state = lock(&self.shared.state);
            (state.logged_version, state.log_error)
        };

        let awaiting_log = self.awaiting_log.take();
        let is_due = |(version, _): &(u64, Request)| *version <= logged_version || log_error.is_some();
        let (due, rest) = awaiting_log.into_iter().partition(is_due);
        *self.awaiting_log.borrow_mut() = rest;

        let due: Vec<(u64, Request)> = due;
        for (version, request) in due {
            let result = log_error.filter(|_| version > logged_version).map_or(Ok(()), Err);
            self.context.completions.push(request, result);
        }

        let waiting = self.waiting.take();
        for request in waiting {
            self.admit(request);
        }
    }
}

/// A request that is fanned out to all live images.
struct FanOut {
    inner: Rc<Inner>,
    parent: RefCell<Option<Request>>,
    range: WriteRange,
    live: ImageMask,
    remaining: Cell<u32>,
    failed: Cell<ImageMask>,
    error: Cell<Option<IoError>>,
}

impl FanOut {
    fn finish(&self) {
        let Some(parent) = self.parent.take() else { return };
        let failed = self.failed.get();
        let error = self.error.get();
        let shared = &self.inner.shared;
        let completion = shared.change(|state| {
            let completion = state.end_write(&self.range, self.live, failed, error);
            (completion, failed != 0 || state.has_write_waiter())
        });

        match completion {
            WriteCompletion::Immediate(result) => self.inner.context.completions.push(parent, result),
            WriteCompletion::AfterLogWrite(version) => {
                self.inner.awaiting_log.borrow_mut().push((version, parent));
            }
        }
    }
}

impl CompletionHandler for FanOut {
    fn complete(&self, image: u64, mut part: Request) {
        if let Err(error) = part.result {
            self.failed.set(self.failed.get() | 1 << image);
            self.error.set(Some(error));
        }

        if let Some(parent) = &mut *self.parent.borrow_mut()
            && Some(image as usize) == images(self.live).last()
        {
            parent.bufs = std::mem::take(&mut part.bufs);
        }

        self.remaining.set(self.remaining.get() - 1);
        if self.remaining.get() == 0 {
            self.finish();
        }
    }
}

impl Drop for FanOut {
    /// Abandons the request, because its thread is exiting and nothing is left to notify.
    fn drop(&mut self) {
        if let Some(parent) = self.parent.take() {
            parent.abandon();
        }
    }
}
