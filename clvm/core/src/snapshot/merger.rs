//! Merges a store's exceptions into the origin. Like the kernel, the merger starts with the last exception, so Plinth and the
//! kernel can resume each other's merges.
//!
//! ```text
//!   block writes to the chunks ─▶ copy to origin ─▶ flush ─▶ write the area without them (FUA) ─▶ drop them ─▶ resume writes
//! ```
//!
//! After a crash, the remaining exceptions are copied again. That is safe because nothing has written to their chunks on the
//! origin.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{
    Buf, Bufs, Channel, ChannelContext, ChannelNotifier, CompletionHandler, IoError, IoErrorKind, Notifiable,
    Pool, Request,
};

use crate::snapshot::merge_lock::MergeRangeLock;
use crate::snapshot::merging_origin::MergingOrigin;
use crate::snapshot::store::CowStore;

/// The maximum number of bytes merged in one step. A step always merges at least one chunk.
const STEP_BYTES: u64 = 1 << 20;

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
    run: Cell<Option<ExceptionRun>>,
    step: Cell<MergeStep>,
    is_stopped: Cell<bool>,
    on_done: RefCell<Option<MergeCallback>>,
}

/// A run of exceptions that is contiguous both on the origin and in the store.
#[derive(Clone, Copy)]
struct ExceptionRun {
    origin_chunk: u64,
    store_chunk: u64,
    chunks: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MergeStep {
    /// Reading the area that holds the last exceptions.
    ReadArea,
    /// Waiting for the in-flight writes that overlap the next run of exceptions, or for a paused merge to be resumed.
    DrainWrites,
    Read,
    Write,
    Flush,
    Commit,
}

impl MergingOrigin {
    /// Runs the merge on the thread of `context`, until the merge is complete or the returned handle is dropped. A later call resumes
    /// a stopped merge. Until then, writes to the range that was being merged are blocked. Only one thread may merge at a time.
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
            run: Cell::default(),
            step: Cell::new(MergeStep::ReadArea),
            is_stopped: Cell::new(false),
            on_done: RefCell::new(Some(Box::new(callback))),
        });

        let notifiable = Rc::downgrade(&inner);
        context.notifications.add(notifiable);
        inner.start_next_run();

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
    fn send(&self, step: MergeStep, to: &Rc<dyn Channel>, mut request: Request) {
        self.step.set(step);
        if let Some(me) = self.me.upgrade() {
            request.push_frame(me, 0);
            to.submit(request);
        }
    }

    fn finish(&self, result: Result<(), IoError>) {
        if let Some(callback) = self.on_done.take() {
            callback(result);
        }
    }

    /// Selects the next run of exceptions, and starts merging it.
    fn start_next_run(&self) {
        let chunk_bytes = self.store.chunk_bytes;
        if let Some(at) = self.store.with_table(|table| table.last_area()) {
            let area = Bufs::from_iter([self.pool.get(chunk_bytes as usize)]);
            return self.send(MergeStep::ReadArea, &self.device, Request::read(at, area));
        }

        let max_chunks = (STEP_BYTES / chunk_bytes).max(1);
        let run = self.store.with_table(|table| table.last_run(max_chunks));
        let run =
            run.map(|(origin_chunk, store_chunk, chunks)| ExceptionRun { origin_chunk, store_chunk, chunks });

        self.run.set(run);
        match run {
            Some(run) => self.lock_and_read(run),
            None => {
                self.range_lock.unlock_range();
                self.finish(Ok(()));
            }
        }
    }

    fn bytes(&self, run: ExceptionRun) -> Range<u64> {
        let chunk_bytes = self.store.chunk_bytes;
        let volume_bytes = self.store.size_bytes;
        (run.origin_chunk.saturating_mul(chunk_bytes)).min(volume_bytes)
            ..(run.origin_chunk + run.chunks).saturating_mul(chunk_bytes).min(volume_bytes)
    }

    fn lock_and_read(&self, run: ExceptionRun) {
        self.step.set(MergeStep::DrainWrites);
        let bytes = self.bytes(run);
        if !self.range_lock.lock_range(&bytes, &self.notifier) {
            return;
        }

        let len = bytes.end - bytes.start;
        if len == 0 {
            // The exceptions are beyond the end of a volume that has shrunk.
            return self.commit(run);
        }

        let content = Bufs::from_iter([self.pool.get(len as usize)]);
        self.send(
            MergeStep::Read,
            &self.device,
            Request::read(run.store_chunk * self.store.chunk_bytes, content),
        );
    }

    fn commit(&self, run: ExceptionRun) {
        let (at, area) = self.store.with_table(|table| table.area_without_last(run.chunks));
        let area = Bufs::from_iter([Buf::copy_of(&area)]);
        self.send(MergeStep::Commit, &self.device, Request::write(at, area, true));
    }
}

impl CompletionHandler for Inner {
    fn complete(&self, _: u64, request: Request) {
        if let Err(error) = request.result {
            return self.finish(Err(error));
        }
        if self.is_stopped.get() && self.step.get() != MergeStep::Commit {
            return;
        }

        let Some(run) = self.run.get().filter(|_| self.step.get() != MergeStep::ReadArea) else {
            let area = request.bufs.first().map_or(&[][..], |buf| buf);
            if !self.store.with_table(|table| table.load_last_area(area)) {
                return self.finish(Err(IoErrorKind::Medium.into()));
            }

            return self.start_next_run();
        };

        match self.step.get() {
            MergeStep::Read => {
                let write = Request::write(self.bytes(run).start, request.bufs, false);
                self.send(MergeStep::Write, &self.origin, write);
            }
            MergeStep::Write => self.send(MergeStep::Flush, &self.origin, Request::flush()),
            MergeStep::Flush => self.commit(run),
            MergeStep::Commit => {
                self.store.with_table(|table| table.remove_last(run.chunks));
                self.range_lock.unlock_range();

                if !self.is_stopped.get() {
                    self.start_next_run();
                }
            }
            MergeStep::ReadArea | MergeStep::DrainWrites => self.finish(Err(IoErrorKind::Other.into())),
        }
    }
}

impl Notifiable for Inner {
    fn on_notify(self: Rc<Self>) {
        if let (MergeStep::DrainWrites, Some(run), false) =
            (self.step.get(), self.run.get(), self.is_stopped.get())
        {
            self.lock_and_read(run);
        }
    }
}
