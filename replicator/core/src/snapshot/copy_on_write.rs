//! The copy-on-write layer in front of the disk. It copies old data before a write overwrites it.
//!
//! ```text
//!   write ─▶ are its chunks copied? ─── yes ─────────────────────────────────────────────────▶ disk
//!                  └── no ─▶ wait ─▶ batch: read, store, flush, map, flush ─▶ copied ──────┘
//! ```
//!
//! Only one batch is in flight at a time. Writes that arrive meanwhile share the next batch, so a resync needs only two flushes for
//! several megabytes. A snapshot starts once all earlier writes have completed. [`CowChannel::suspend_writes`] holds all later writes
//! until then.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Deref;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{Channel, ChannelContext, CompletionHandler, IoError, IoErrorKind, Op, Request};

use crate::snapshot::copy_batch::{BatchRequests, CopyBatch, IoTarget};
use crate::snapshot::shared_state::Snapshot;
use crate::snapshot::weak_context::WeakContext;

/// The token of writes passed to the disk. Batch requests have smaller tokens.
const PASSTHROUGH_TOKEN: u64 = u64::MAX;

/// An event to report to the administrator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotEvent {
    /// Reported for the first chunk that could not be copied, because free space ran out or the disk or the store failed.
    CopyFailed(IoError),
    /// Copying has stopped, because the store cannot even record which chunks are missing.
    Invalidated {
        /// What went wrong.
        error: IoError,
        /// Whether the store has recorded that copying stopped. If not, the caller must record the invalidation elsewhere, or the
        /// snapshot would later look complete.
        is_recorded: bool,
    },
}

/// The copy-on-write channel. Clones share the same state.
#[derive(Clone)]
pub struct CowChannel(Rc<CowHandle>);

/// Dropping the last clone shuts the layer down. Requests in flight keep `CowInner` alive.
struct CowHandle(Rc<CowInner>);

impl Deref for CowHandle {
    type Target = CowInner;

    fn deref(&self) -> &CowInner {
        &self.0
    }
}

type EventCallback = Box<dyn Fn(SnapshotEvent)>;

struct CowInner {
    this: Weak<CowInner>,
    lower: Rc<dyn Channel>,
    thread: WeakContext,
    /// The number of writes that were forwarded to the disk and have not completed.
    writes_in_flight: Cell<usize>,
    state: RefCell<CowState>,
}

#[derive(Default)]
struct CowState {
    active: Option<ActiveSnapshot>,
    waiting: VecDeque<WaitingWrite>,
    /// Writes that arrived while a snapshot is about to start.
    suspended_writes: Option<VecDeque<Request>>,
    /// The snapshot to activate once earlier writes have drained. `Some(None)` means that it was deleted before it started.
    next: Option<Option<ActiveSnapshot>>,
    batch: Option<CopyBatch>,
    /// The current batch's serial number. A completion with another number belongs to an abandoned batch, and is ignored.
    serial: u32,
}

struct ActiveSnapshot {
    snapshot: Arc<Snapshot>,
    store: Rc<dyn Channel>,
    event_callback: EventCallback,
    has_lost_chunks: bool,
}

/// A write that waits for the chunks in `next..end` to be copied.
struct WaitingWrite {
    request: Request,
    next: u64,
    end: u64,
}

impl CowChannel {
    /// Creates a layer in front of `lower`, which initially passes everything through.
    pub fn new(lower: Rc<dyn Channel>, context: &ChannelContext) -> CowChannel {
        let inner = Rc::new_cyclic(|this| CowInner {
            this: Weak::clone(this),
            lower,
            thread: WeakContext::new(context),
            writes_in_flight: Cell::default(),
            state: RefCell::default(),
        });
        CowChannel(Rc::new(CowHandle(inner)))
    }

    /// Holds all writes while a snapshot is created, until [`CowChannel::start_snapshot`] or [`CowChannel::resume_writes`].
    pub fn suspend_writes(&self) {
        self.0.state.borrow_mut().suspended_writes.get_or_insert_default();
    }

    /// Starts copying to `snapshot`. It preserves the disk's contents as of the preceding [`CowChannel::suspend_writes`], or as of
    /// now if writes are not suspended. The previously active snapshot then depends on this one.
    ///
    /// # Errors
    /// The store cannot be opened. Writes resume in that case.
    pub fn start_snapshot(
        &self,
        snapshot: &Arc<Snapshot>,
        event_callback: impl Fn(SnapshotEvent) + 'static,
    ) -> Result<(), IoError> {
        let store = self.0.thread.open(&*snapshot.store).inspect_err(|_| self.resume_writes())?;
        self.suspend_writes();

        let snapshot = Arc::clone(snapshot);
        let event_callback = Box::new(event_callback);
        self.0.state.borrow_mut().next =
            Some(Some(ActiveSnapshot { snapshot, store, event_callback, has_lost_chunks: false }));
        self.0.advance();
        Ok(())
    }

    /// Resumes writes after [`CowChannel::suspend_writes`] without a new snapshot.
    pub fn resume_writes(&self) {
        let held = self.0.state.borrow_mut().suspended_writes.take();
        for request in held.into_iter().flatten() {
            self.0.submit_or_queue(request);
        }
    }

    /// Stops copying for a deleted `snapshot`.
    pub fn remove_snapshot(&self, snapshot: &Arc<Snapshot>) {
        // Readers that still have the snapshot open must get errors, never newer data.
        snapshot.invalidate();
        let mut state = self.0.state.borrow_mut();
        let is_deleted = |active: &ActiveSnapshot| Arc::ptr_eq(&active.snapshot, snapshot);
        if state.next.as_ref().is_some_and(|next| next.as_ref().is_some_and(is_deleted)) {
            state.next = Some(None);
        }

        if state.active.as_ref().is_some_and(is_deleted) {
            // Abandon the batch in flight.
            state.active = None;
            state.batch = None;
        }

        drop(state);
        self.0.advance();
    }
}

impl Channel for CowChannel {
    fn submit(&self, request: Request) {
        if matches!(request.op, Op::Read | Op::Flush | Op::Map) {
            return self.0.lower.submit(request);
        }
        self.0.submit_or_queue(request);
    }
}

impl WaitingWrite {
    fn new(request: Request, snapshot: &Snapshot) -> WaitingWrite {
        let size = snapshot.header.chunk_bytes;
        let all = snapshot.header.chunks();
        let end = request.end().map_or(all, |end| end.div_ceil(size).min(all));
        WaitingWrite { next: request.offset / size, end, request }
    }

    fn is_unblocked(&mut self, snapshot: &Snapshot) -> bool {
        while self.next < self.end && snapshot.can_overwrite(self.next) {
            self.next += 1;
        }
        self.next >= self.end
    }
}

impl CowState {
    /// Removes and returns the writes that no longer need to wait.
    fn take_unblocked_writes(&mut self) -> Vec<Request> {
        let mut unblocked = Vec::new();
        for mut waiting in std::mem::take(&mut self.waiting) {
            if self.active.as_ref().is_none_or(|active| waiting.is_unblocked(&active.snapshot)) {
                unblocked.push(waiting.request);
            } else {
                self.waiting.push_back(waiting);
            }
        }

        unblocked
    }

    /// Starts a batch for the writes that have waited longest.
    fn begin_batch(&mut self, context: &ChannelContext) -> BatchRequests {
        let Some(active) = &self.active else { return BatchRequests::new() };
        let max_chunks = CopyBatch::chunks_max(&active.snapshot);
        let mut chunks = BTreeSet::new();

        for waiting in &self.waiting {
            let missing = (waiting.next..waiting.end).filter(|chunk| !active.snapshot.can_overwrite(*chunk));
            for chunk in missing {
                if chunks.len() >= max_chunks {
                    break;
                }
                chunks.insert(chunk);
            }
        }

        self.serial = self.serial.wrapping_add(1);
        let (batch, requests) = CopyBatch::begin(chunks, &active.snapshot, &context.pool);
        self.batch = Some(batch);
        requests
    }
}

impl CowInner {
    /// Passes a write on, or queues it.
    fn submit_or_queue(&self, request: Request) {
        let mut state = self.state.borrow_mut();
        if let Some(held) = &mut state.suspended_writes {
            return held.push_back(request);
        }

        let Some(active) = &state.active else {
            drop(state);
            return self.forward_write(request);
        };

        let mut waiting = WaitingWrite::new(request, &active.snapshot);

        // For chunks of the current batch, the in-memory map may be ahead of stable storage.
        let is_in_batch =
            state.batch.as_ref().is_some_and(|batch| batch.contains_any(waiting.next..waiting.end));
        if !is_in_batch && waiting.is_unblocked(&active.snapshot) {
            drop(state);
            return self.forward_write(waiting.request);
        }

        state.waiting.push_back(waiting);
        drop(state);
        self.advance();
    }

    fn forward_write(&self, mut request: Request) {
        self.writes_in_flight.set(self.writes_in_flight.get() + 1);
        self.push_completion(&mut request, PASSTHROUGH_TOKEN);
        self.lower.submit(request);
    }

    fn push_completion(&self, request: &mut Request, token: u64) {
        // The upgrade succeeds, because the caller holds a reference to the layer.
        if let Some(this) = self.this.upgrade() {
            request.push_frame(this, token);
        }
    }

    fn submit_batch_requests(&self, requests: BatchRequests) {
        let (serial, store) = {
            let state = self.state.borrow();
            (state.serial, state.active.as_ref().map(|active| Rc::clone(&active.store)))
        };

        let Some(store) = store else { return };
        for (index, to, mut request) in requests {
            self.push_completion(&mut request, u64::from(serial) << 32 | index as u64);
            match to {
                IoTarget::Disk => self.lower.submit(request),
                IoTarget::Store => store.submit(request),
            }
        }
    }

    /// Makes all progress that has become possible.
    fn advance(&self) {
        loop {
            let mut state = self.state.borrow_mut();
            if state.batch.is_some() {
                return;
            }

            let unblocked = state.take_unblocked_writes();
            if !unblocked.is_empty() {
                drop(state);
                for request in unblocked {
                    self.forward_write(request);
                }

                continue;
            }

            if !state.waiting.is_empty() {
                let requests = state.begin_batch(&self.thread.context);
                drop(state);
                return self.submit_batch_requests(requests);
            }

            if self.writes_in_flight.get() > 0 {
                return;
            }

            let Some(next) = state.next.take() else { return };
            if let Some(next) = next {
                if let Some(before) = &state.active {
                    before.snapshot.chain_to_newer(&next.snapshot);
                }
                state.active = Some(next);
            }

            let held = state.suspended_writes.take();
            drop(state);

            for request in held.into_iter().flatten() {
                self.submit_or_queue(request);
            }
        }
    }

    /// Completes a request of the batch.
    fn complete_batch_request(&self, token: u64, request: Request) {
        let mut state = self.state.borrow_mut();
        let CowState { batch, active, serial, .. } = &mut *state;
        let (Some(current_batch), Some(active_snapshot)) = (&mut *batch, &mut *active) else { return };

        if u64::from(*serial) != token >> 32 {
            return;
        }

        let requests = current_batch.complete_request(
            (token & u64::from(u32::MAX)) as usize,
            request,
            &active_snapshot.snapshot,
        );

        if !current_batch.is_done() {
            drop(state);
            return self.submit_batch_requests(requests);
        }

        let copy_error = current_batch.copy_error;
        let invalidation_error = current_batch.invalidation_error;
        let is_recorded = current_batch.is_recorded;
        *batch = None;

        if let Some(error) = copy_error
            .filter(|_| !std::mem::replace(&mut active_snapshot.has_lost_chunks, copy_error.is_some()))
        {
            (active_snapshot.event_callback)(SnapshotEvent::CopyFailed(error));
        }

        if let Some(error) = invalidation_error {
            (active_snapshot.event_callback)(SnapshotEvent::Invalidated { error, is_recorded });
            *active = None;
        }

        drop(state);
        self.advance();
    }
}

impl CompletionHandler for CowInner {
    fn complete(&self, token: u64, request: Request) {
        if token != PASSTHROUGH_TOKEN {
            return self.complete_batch_request(token, request);
        }

        self.writes_in_flight.set(self.writes_in_flight.get() - 1);
        let result = request.result;
        request.complete(result);

        if self.writes_in_flight.get() == 0 {
            self.advance();
        }
    }
}

impl Drop for CowHandle {
    /// Stops copying and fails all waiting writes.
    fn drop(&mut self) {
        let CowState { waiting, suspended_writes, .. } = self.state.take();
        let waiting = waiting.into_iter().map(|waiting| waiting.request);
        for request in waiting.chain(suspended_writes.into_iter().flatten()) {
            self.thread.context.completions.push(request, Err(IoErrorKind::Gone.into()));
        }
    }
}
