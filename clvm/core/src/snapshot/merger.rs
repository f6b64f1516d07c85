//! Merges a store's exceptions into the origin. Like the kernel, the merger starts with the last exception, so Plinth and the
//! kernel can resume each other's merges.
//!
//! ```text
//!   block writes to the chunks ─▶ copy to origin ─▶ flush ─▶ write the area without them (FUA) ─▶ drop them ─▶ resume writes
//! ```
//!
//! One step takes all exceptions of the last area, wherever their chunks are, because its cost is the flush and the FUA write.
//! After a crash, the remaining exceptions are copied again. That is safe because nothing has written to their chunks on the
//! origin.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{
    Buf, Bufs, Channel, ChannelContext, ChannelNotifier, CompletionHandler, IoError, IoErrorKind, Notifiable,
    Op, Pool, Request,
};

use crate::snapshot::exception_table::CopyRun;
use crate::snapshot::merge_lock::MergeRangeLock;
use crate::snapshot::merging_origin::MergingOrigin;
use crate::snapshot::store::CowStore;

/// The maximum number of bytes merged in one step. A step always merges at least one chunk.
const STEP_BYTES: u64 = 4 << 20;

/// A running merge. Dropping it stops the merge.
pub struct Merger(Rc<Inner>);

type MergeCallback = Box<dyn Fn(Result<(), IoError>)>;

struct Inner {
    me: Weak<Inner>,
    store: Arc<CowStore>,
    range_lock: Arc<MergeRangeLock>,
    origin: Rc<dyn Channel>,
    device: Rc<dyn Channel>,
    pool: Pool,
    notifier: ChannelNotifier,
    /// The exceptions of the current step.
    runs: RefCell<Vec<CopyRun>>,
    step: Cell<MergeStep>,
    in_flight: Cell<usize>,
    /// The first error, which ends the merge once nothing is in flight.
    error: Cell<Option<IoError>>,
    is_stopped: Cell<bool>,
    on_done: RefCell<Option<MergeCallback>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MergeStep {
    /// Reading the area that holds the last exceptions.
    ReadArea,
    /// Waiting for the in-flight writes that overlap the next exceptions, or for a paused merge to be resumed.
    DrainWrites,
    Copy,
    Flush,
    Commit,
}

impl MergingOrigin {
    /// Runs the merge on the thread of `context`, until the merge is complete or the returned handle is dropped. A later call resumes
    /// a stopped merge. Until then, writes to the chunks that were being merged are blocked. Only one thread may merge at a time.
    ///
    /// # Errors
    /// A device cannot be opened.
    pub fn start(
        &self,
        context: &ChannelContext,
        callback: impl Fn(Result<(), IoError>) + 'static,
    ) -> Result<Merger, IoError> {
        let origin = self.origin.open(context)?;
        let device = self.store.device.open(context)?;
        let inner = Rc::new_cyclic(|me| Inner {
            me: Weak::clone(me),
            store: Arc::clone(&self.store),
            range_lock: Arc::clone(&self.range_lock),
            origin,
            device,
            pool: context.pool.clone(),
            notifier: context.notifications.notifier(),
            runs: RefCell::default(),
            step: Cell::new(MergeStep::ReadArea),
            in_flight: Cell::new(0),
            error: Cell::new(None),
            is_stopped: Cell::new(false),
            on_done: RefCell::new(Some(Box::new(callback))),
        });

        let notifiable = Rc::downgrade(&inner);
        context.notifications.add(notifiable);
        inner.select_exceptions();

        Ok(Merger(inner))
    }
}

impl Drop for Merger {
    fn drop(&mut self) {
        self.0.is_stopped.set(true);
        self.0.on_done.take();
    }
}

impl Inner {
    /// Submits a request of the current step. `token` is the index of the run that it copies, if any.
    fn send(&self, to: &Rc<dyn Channel>, token: usize, mut request: Request) {
        if let Some(me) = self.me.upgrade() {
            self.in_flight.update(|count| count + 1);
            request.push_frame(me, token as u64);
            to.submit(request);
        }
    }

    /// Starts a step that consists of one request.
    fn begin(&self, step: MergeStep, to: &Rc<dyn Channel>, request: Request) {
        self.step.set(step);
        self.send(to, 0, request);
    }

    fn finish(&self, result: Result<(), IoError>) {
        if let Some(callback) = self.on_done.take() {
            callback(result);
        }
    }

    /// Selects the next exceptions, and starts merging them.
    fn select_exceptions(&self) {
        let chunk_bytes = self.store.chunk_bytes;
        if let Some(at) = self.store.with_table(|table| table.last_area()) {
            let area = Bufs::from_iter([self.pool.get(chunk_bytes as usize)]);
            return self.begin(MergeStep::ReadArea, &self.device, Request::read(at, area));
        }

        let max_chunks = (STEP_BYTES / chunk_bytes).max(1);
        let exceptions = self.store.with_table(|table| table.last_exceptions(max_chunks));
        if exceptions.is_empty() {
            self.range_lock.unlock_ranges();
            return self.finish(Ok(()));
        }

        self.runs.replace(CopyRun::combine(&exceptions, chunk_bytes));
        self.lock_and_read();
    }

    fn bytes(&self, run: CopyRun) -> Range<u64> {
        let chunk_bytes = self.store.chunk_bytes;
        let volume_bytes = self.store.size_bytes;
        (run.origin_chunk.saturating_mul(chunk_bytes)).min(volume_bytes)
            ..(run.origin_chunk + run.chunks).saturating_mul(chunk_bytes).min(volume_bytes)
    }

    fn exception_count(&self) -> u64 {
        self.runs.borrow().iter().map(|run| run.chunks).sum()
    }

    fn lock_and_read(&self) {
        self.step.set(MergeStep::DrainWrites);
        let ranges = self.runs.borrow().iter().map(|run| self.bytes(*run)).collect();
        if !self.range_lock.lock_ranges(ranges, &self.notifier) {
            return;
        }

        self.step.set(MergeStep::Copy);
        for (index, run) in self.runs.borrow().iter().enumerate() {
            let bytes = self.bytes(*run);

            // Exceptions may be beyond the end of a volume that has shrunk.
            if !bytes.is_empty() {
                let content = Bufs::from_iter([self.pool.get((bytes.end - bytes.start) as usize)]);
                let read = Request::read(run.store_chunk * self.store.chunk_bytes, content);
                self.send(&self.device, index, read);
            }
        }

        if self.in_flight.get() == 0 {
            self.commit();
        }
    }

    fn commit(&self) {
        let (at, area) = self.store.with_table(|table| table.area_without_last(self.exception_count()));
        let area = Bufs::from_iter([Buf::copy_of(&area)]);
        self.begin(MergeStep::Commit, &self.device, Request::write(at, area, true));
    }

    /// Continues after `request`, which was the last one of a step that has succeeded.
    fn end_step(&self, request: &Request) {
        match self.step.get() {
            MergeStep::Commit => {
                self.store.with_table(|table| table.remove_last(self.exception_count()));
                self.range_lock.unlock_ranges();

                if !self.is_stopped.get() {
                    self.select_exceptions();
                }
            }
            _ if self.is_stopped.get() => {}
            MergeStep::ReadArea => {
                let area = request.bufs.first().map_or(&[][..], |buf| buf);
                if !self.store.with_table(|table| table.load_last_area(area)) {
                    return self.finish(Err(IoErrorKind::Medium.into()));
                }

                self.select_exceptions();
            }
            MergeStep::Copy => self.begin(MergeStep::Flush, &self.origin, Request::flush()),
            MergeStep::Flush => self.commit(),
            MergeStep::DrainWrites => self.finish(Err(IoErrorKind::Other.into())),
        }
    }
}

impl CompletionHandler for Inner {
    fn complete(&self, token: u64, request: Request) {
        self.in_flight.update(|count| count - 1);
        self.error.update(|first| first.or(request.result.err()));

        let may_continue = self.error.get().is_none() && !self.is_stopped.get();
        if may_continue && self.step.get() == MergeStep::Copy && request.op == Op::Read {
            let offset = self.bytes(self.runs.borrow()[token as usize]).start;
            return self.send(&self.origin, token as usize, Request::write(offset, request.bufs, false));
        }

        // The flush must follow every write. After an error, a late write could undo what a resumed merge has allowed.
        if self.in_flight.get() > 0 {
            return;
        }

        match self.error.get() {
            Some(error) => self.finish(Err(error)),
            None => self.end_step(&request),
        }
    }
}

impl Notifiable for Inner {
    fn on_notify(self: Rc<Self>) {
        if self.step.get() == MergeStep::DrainWrites && !self.is_stopped.get() {
            self.lock_and_read();
        }
    }
}
