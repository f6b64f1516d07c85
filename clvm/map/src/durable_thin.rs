//! A wrapper for a thin-provisioned volume whose users outlive this process.
//!
//! If a thin volume keeps new mappings in memory until a flush, the death of the process loses those mappings and the data in their
//! chunks. A mounted file system would continue with the next process and silently lose that data. Therefore, if a chunk's mapping may
//! not be persisted yet, a write to the chunk completes only after a flush. One flush serves all waiting writes, and later writes to
//! the chunk have no extra cost.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak as RcWeak};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, CompletionHandler, CompletionQueue, Features, Geometry, IoError,
    IoErrorKind, Op, Request, ResizeWatcher,
};

use crate::mirror::RegionBitmap;

/// A thin-provisioned device whose writes complete only once their mappings are persisted.
#[derive(Debug)]
pub struct DurableThin {
    lower: Arc<dyn BlockDevice>,
    persisted: Arc<PersistedChunks>,
}

#[derive(Debug)]
struct PersistedChunks {
    chunk_bytes: u64,
    chunks: u32,
    /// Incremented whenever chunks may lose their mappings.
    unmap_generation: Arc<AtomicU64>,
    /// The chunks with persisted mappings, and the value of `unmap_generation` for which that bitmap is valid.
    persisted_bitmap: Mutex<(u64, RegionBitmap)>,
}

impl DurableThin {
    /// Wraps `lower`, which allocates chunks of `chunk_bytes`. Any code that invalidates the mappings of `lower`, for example by
    /// sharing them with a snapshot, must increment `unmap_generation` before and after doing so.
    pub fn new(
        lower: Arc<dyn BlockDevice>,
        chunk_bytes: u64,
        unmap_generation: Arc<AtomicU64>,
    ) -> DurableThin {
        let chunks = lower.geometry().size_bytes.div_ceil(chunk_bytes.max(1));
        // Chunks beyond `CHUNKS_MAX` are not tracked, so every write to them needs a flush.
        let chunks = u32::try_from(chunks).unwrap_or(u32::MAX).min(CHUNKS_MAX);
        let persisted =
            Mutex::new((unmap_generation.load(Ordering::SeqCst), RegionBitmap::new(chunks, false)));
        DurableThin {
            lower,
            persisted: Arc::new(PersistedChunks {
                chunk_bytes: chunk_bytes.max(1),
                chunks,
                unmap_generation,
                persisted_bitmap: persisted,
            }),
        }
    }
}

/// The maximum number of tracked chunks. Their bitmap takes 32 MiB.
const CHUNKS_MAX: u32 = 1 << 28;

impl PersistedChunks {
    fn persisted_bitmap(&self) -> MutexGuard<'_, (u64, RegionBitmap)> {
        let mut persisted = self.persisted_bitmap.lock().unwrap_or_else(PoisonError::into_inner);
        let unmap_generation = self.unmap_generation.load(Ordering::SeqCst);
        if persisted.0 != unmap_generation {
            *persisted = (unmap_generation, RegionBitmap::new(self.chunks, false));
        }
        persisted
    }

    fn chunks(&self, request: &Request) -> std::ops::Range<u64> {
        request.offset / self.chunk_bytes..(request.offset + request.len).div_ceil(self.chunk_bytes)
    }

    fn is_mapping_durable(&self, request: &Request) -> bool {
        let persisted = self.persisted_bitmap();
        self.chunks(request).all(|chunk| u32::try_from(chunk).is_ok_and(|chunk| persisted.1.get(chunk)))
    }

    /// Marks a request's chunks as persisted, unless chunks may have been unmapped since `unmap_generation` was read.
    fn mark_persisted(&self, request: &Request, unmap_generation: u64) {
        let mut persisted = self.persisted_bitmap();
        if persisted.0 == unmap_generation {
            let chunks = self.chunks(request).filter_map(|chunk| u32::try_from(chunk).ok());
            chunks.for_each(|chunk| _ = persisted.1.set(chunk, true));
        }
    }
}

impl BlockDevice for DurableThin {
    fn geometry(&self) -> Geometry {
        self.lower.geometry()
    }

    fn features(&self) -> Features {
        self.lower.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let lower = self.lower.open(context)?;
        Ok(Rc::new(DurableThinChannel(Rc::new_cyclic(|me| Inner {
            me: RcWeak::clone(me),
            lower,
            persisted: Arc::clone(&self.persisted),
            completions: context.completions.clone(),
            waiting: RefCell::default(),
            flushing_writes: RefCell::default(),
            is_flushing: Cell::default(),
        }))))
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.lower.watch_size(watcher);
    }
}

struct DurableThinChannel(Rc<Inner>);

struct Inner {
    me: RcWeak<Inner>,
    lower: Rc<dyn Channel>,
    persisted: Arc<PersistedChunks>,
    completions: CompletionQueue,
    /// Finished writes that wait for the next flush, each with the value of `unmap_generation` at its submission.
    waiting: RefCell<Vec<(u64, Request)>>,
    /// The writes that complete when the current flush finishes.
    flushing_writes: RefCell<Vec<(u64, Request)>>,
    is_flushing: Cell<bool>,
}

/// The completion token of a flush. A write's token is the value of `unmap_generation` at its submission.
const FLUSH_TOKEN: u64 = u64::MAX;
/// The completion token of a write-zeroes request.
const ZEROES_TOKEN: u64 = u64::MAX - 1;
/// The completion token of a discard.
const DISCARD_TOKEN: u64 = u64::MAX - 2;

impl Channel for DurableThinChannel {
    fn submit(&self, mut request: Request) {
        match request.op {
            Op::Write { .. } => {
                let unmap_generation = self.0.persisted.unmap_generation.load(Ordering::SeqCst);
                request.push_frame(Rc::clone(&self.0) as Rc<dyn CompletionHandler>, unmap_generation);
            }
            // Zeroing may unmap chunks, and the old data must not reappear.
            Op::WriteZeroes { .. } => {
                self.0.persisted.unmap_generation.fetch_add(1, Ordering::SeqCst);
                request.push_frame(Rc::clone(&self.0) as Rc<dyn CompletionHandler>, ZEROES_TOKEN);
            }
            // A discard unmaps its chunks.
            Op::Discard => {
                self.0.persisted.unmap_generation.fetch_add(1, Ordering::SeqCst);
                request.push_frame(Rc::clone(&self.0) as Rc<dyn CompletionHandler>, DISCARD_TOKEN);
            }
            Op::Read | Op::Flush | Op::Map => {}
        }
        self.0.lower.submit(request);
    }
}

impl Inner {
    fn flush(&self) {
        let Some(me) = self.me.upgrade() else { return };
        if self.waiting.borrow().is_empty() || self.is_flushing.replace(true) {
            return;
        }
        self.flushing_writes.swap(&self.waiting);
        let mut flush = Request::flush();
        flush.push_frame(me, FLUSH_TOKEN);
        self.lower.submit(flush);
    }
}

impl CompletionHandler for Inner {
    fn complete(&self, token: u64, request: Request) {
        if token == FLUSH_TOKEN {
            for (unmap_generation, write) in self.flushing_writes.take() {
                if request.result.is_ok() {
                    self.persisted.mark_persisted(&write, unmap_generation);
                }
                self.completions.push(write, request.result);
            }
            self.is_flushing.set(false);
            return self.flush();
        }
        if matches!(token, ZEROES_TOKEN | DISCARD_TOKEN) {
            // A concurrent write may have marked a chunk as persisted just before this request unmapped it.
            self.persisted.unmap_generation.fetch_add(1, Ordering::SeqCst);
        }
        let result = request.result;
        let is_durable = request.op == (Op::Write { fua: true });
        if result.is_err()
            || is_durable
            || token == DISCARD_TOKEN
            || (token != ZEROES_TOKEN && self.persisted.is_mapping_durable(&request))
        {
            return request.complete(result);
        }
        self.waiting.borrow_mut().push((token, request));
        self.flush();
    }
}

impl Drop for DurableThinChannel {
    fn drop(&mut self) {
        for (_, request) in self.0.waiting.take() {
            self.0.completions.push(request, Err(IoErrorKind::Gone.into()));
        }
    }
}

impl Drop for Inner {
    /// Abandons the waiting requests, because their thread is exiting and nothing is left to notify.
    fn drop(&mut self) {
        self.waiting
            .take()
            .into_iter()
            .chain(self.flushing_writes.take())
            .for_each(|(_, request)| request.abandon());
    }
}
