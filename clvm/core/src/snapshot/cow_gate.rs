//! The I/O gate that holds back writes until the data that they overwrite has been copied.
//!
//! ```text
//!   write ─▶ are its chunks in all stores? ── yes ──▶ underlying volume
//!                   └── no ─▶ wait ─▶ one copier per store ──┘
//! ```

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{Channel, ChannelContext, CompletionQueue, IoError, IoErrorKind, Notifiable, Request};

use crate::snapshot::copier::{Copier, CopierResources, CopyCause, CopyListener, CopyStart};
use crate::snapshot::store::CowStore;

/// One thread's copy-on-write gate.
pub(crate) struct CowGate {
    copiers: Vec<Rc<Copier>>,
    lower: Rc<dyn Channel>,
    completions: CompletionQueue,
    waiting: RefCell<VecDeque<WaitingWrite>>,
}

/// A write that is waiting for copies. Its chunks before byte offset `next` have already been copied to all stores.
struct WaitingWrite {
    request: Request,
    next: u64,
    end: u64,
}

fn chunks(store: &CowStore, bytes: Range<u64>) -> Range<u64> {
    bytes.start / store.chunk_bytes..bytes.end.div_ceil(store.chunk_bytes)
}

impl CowGate {
    /// Creates a gate in front of `lower`. Chunks to copy are read from `origin`.
    pub fn new(
        stores: &[Arc<CowStore>],
        cause: CopyCause,
        (origin, lower): (&Rc<dyn Channel>, Rc<dyn Channel>),
        context: &ChannelContext,
    ) -> Result<Rc<CowGate>, IoError> {
        let devices: Result<Vec<_>, _> = stores.iter().map(|store| store.device.open(context)).collect();
        let devices = devices?;
        let gate = Rc::new_cyclic(|me: &Weak<CowGate>| {
            let copier = |(store, device): (&Arc<CowStore>, Rc<dyn Channel>)| {
                let pool = context.pool.clone();
                let notifier = context.notifications.notifier();
                let resources = CopierResources { origin: Rc::clone(origin), device, pool, notifier };
                let owner: Weak<CowGate> = Weak::clone(me);

                Copier::new(Arc::clone(store), cause, resources, owner)
            };
            CowGate {
                copiers: stores.iter().zip(devices).map(copier).collect(),
                lower,
                completions: context.completions.clone(),
                waiting: RefCell::default(),
            }
        });

        let notifiable = Rc::downgrade(&gate);
        context.notifications.add(notifiable);
        Ok(gate)
    }

    /// Returns the offset of the first chunk in the range that some store does not have yet.
    fn missing(&self, start: u64, end: u64) -> Option<u64> {
        let missing = |copier: &Rc<Copier>| {
            let Range { start, end } = chunks(&copier.store, start..end);
            copier.store.missing(start, end).map(|chunk| chunk * copier.store.chunk_bytes)
        };
        self.copiers.iter().filter_map(missing).min()
    }

    /// Submits the writes that may proceed, and starts copies for the others.
    fn advance(&self) {
        loop {
            let mut ready = Vec::new();
            let mut waiting = self.waiting.borrow_mut();
            for mut write in std::mem::take(&mut *waiting) {
                match self.missing(write.next, write.end) {
                    Some(next) => {
                        write.next = next.max(write.next);
                        waiting.push_back(write);
                    }
                    None => ready.push(write.request),
                }
            }

            let wanted: Vec<Range<u64>> = waiting.iter().map(|write| write.next..write.end).collect();
            drop(waiting);

            for request in ready {
                self.lower.submit(request);
            }

            if wanted.is_empty() {
                return;
            }

            let start = |copier: &Rc<Copier>| {
                copier.start(wanted.iter().map(|bytes| chunks(&copier.store, bytes.clone())))
            };
            let started: Vec<CopyStart> = self.copiers.iter().map(start).collect();
            let missing = |write: &WaitingWrite| self.missing(write.next, write.end).is_some();
            if !started.contains(&CopyStart::Failed) && self.waiting.borrow().iter().all(missing) {
                return;
            }
        }
    }
}

impl Channel for CowGate {
    fn submit(&self, request: Request) {
        let (start, Some(end)) = (request.offset, request.end()) else {
            return self.completions.push(request, Err(IoErrorKind::OutOfRange.into()));
        };

        let Some(next) = self.missing(start, end) else { return self.lower.submit(request) };
        self.waiting.borrow_mut().push_back(WaitingWrite { request, next: next.max(start), end });
        self.advance();
    }
}

impl CopyListener for CowGate {
    fn copied(&self) {
        self.advance();
    }

    fn failed(&self, chunk: u64, error: IoError) {
        let mut waiting = self.waiting.borrow_mut();
        for write in std::mem::take(&mut *waiting) {
            if self.copiers.iter().any(|copier| chunks(&copier.store, write.next..write.end).contains(&chunk))
            {
                self.completions.push(write.request, Err(IoError { offset: Some(write.next), ..error }));
            } else {
                waiting.push_back(write);
            }
        }
    }
}

impl Notifiable for CowGate {
    fn on_notify(self: Rc<Self>) {
        if !self.waiting.borrow().is_empty() {
            self.advance();
        }
    }
}

impl Drop for CowGate {
    fn drop(&mut self) {
        for write in self.waiting.take() {
            self.completions.push(write.request, Err(IoErrorKind::Gone.into()));
        }
    }
}
