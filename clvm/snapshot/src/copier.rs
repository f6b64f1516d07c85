//! One thread's copy-on-write operations into one store, and the order of their I/O.
//!
//! ```text
//!   read the origin ─▶ write the store, and areas not yet reachable ─▶ flush ─▶ write the committing area (FUA) ─▶ settled
//!                └───────────── an error, or the store is full ─▶ write valid = 0 (FUA) ──────────────────────────────▲
//! ```

use std::cell::RefCell;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{
    Buf, Bufs, Channel, ChannelNotifier, CompletionHandler, IoError, IoErrorKind, Op, Pool, Request,
};

use crate::exception_table::ExceptionPlan;
use crate::store::{CopyAdmission, CowStore};

/// The maximum size of one request.
const REQUEST_BYTES_MAX: u64 = 1 << 20;
/// The completion token of requests that do not carry chunk data.
const NON_DATA_TOKEN: u64 = u64::MAX;

/// The owner of the requests that wait for copies.
pub(crate) trait CopyListener {
    /// A copy has finished, so some requests may proceed.
    fn copied(&self);
    /// A chunk could not be copied. The snapshot is still valid.
    fn failed(&self, chunk: u64, error: IoError);
}

/// The reason for a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyCause {
    /// A write to the origin. It must proceed, even if that invalidates the snapshot.
    Origin,
    /// A write to the snapshot itself.
    Snapshot,
}

/// The outcome of starting a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyStart {
    /// A copy is in progress, and the owner will be notified.
    InProgress,
    /// Another thread has already copied the chunks.
    AlreadyCopied,
    /// The copy is impossible, and the owner has been told why.
    Failed,
}

/// The state machine that copies origin chunks into one store, on one thread.
pub(crate) struct Copier {
    me: Weak<Copier>,
    pub store: Arc<CowStore>,
    cause: CopyCause,
    origin: Rc<dyn Channel>,
    device: Rc<dyn Channel>,
    pool: Pool,
    notifier: ChannelNotifier,
    owner: Weak<dyn CopyListener>,
    job: RefCell<Option<CopyJob>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyStep {
    Copy,
    Flush,
    Commit,
    Invalidate(IoError),
}

/// A run of chunks that is contiguous both on the origin and in the store.
struct CopyRun {
    origin_chunk: u64,
    new: u64,
    chunks: u64,
}

struct CopyJob {
    plan: Option<ExceptionPlan>,
    runs: Vec<CopyRun>,
    step: CopyStep,
    open: usize,
    /// The chunk that could not be read from the origin, and the error.
    read_error: Option<(u64, IoError)>,
    /// The error from the store, if it failed.
    store_error: Option<IoError>,
}

/// What follows the end of a step.
enum StepOutcome {
    Send(Vec<(u64, Request)>),
    Done,
    Failed(u64, IoError),
}

/// The per-thread resources that a copier needs.
pub(crate) struct CopierResources {
    pub origin: Rc<dyn Channel>,
    pub device: Rc<dyn Channel>,
    pub pool: Pool,
    pub notifier: ChannelNotifier,
}

impl Copier {
    pub fn new(
        store: Arc<CowStore>,
        cause: CopyCause,
        resources: CopierResources,
        owner: Weak<dyn CopyListener>,
    ) -> Rc<Copier> {
        let CopierResources { origin, device, pool, notifier: caller } = resources;
        let work = RefCell::default();
        Rc::new_cyclic(|me| Copier {
            me: Weak::clone(me),
            store,
            cause,
            origin,
            device,
            pool,
            notifier: caller,
            owner,
            job: work,
        })
    }

    /// Starts copying some of these chunks, unless a copy is already in progress.
    pub fn start(&self, wanted: impl Iterator<Item = Range<u64>> + Clone) -> CopyStart {
        if self.job.borrow().is_some() {
            return CopyStart::InProgress;
        }
        match self.store.begin_copy(wanted.clone(), &self.notifier) {
            CopyAdmission::Wait => CopyStart::InProgress,
            CopyAdmission::AlreadyCopied => CopyStart::AlreadyCopied,
            CopyAdmission::Copy(plan) => {
                let (work, sends) = self.copy(plan);
                *self.job.borrow_mut() = Some(work);
                self.send(sends);
                CopyStart::InProgress
            }
            CopyAdmission::Full if self.cause == CopyCause::Snapshot => {
                self.store.end_copy(None);
                let first = wanted.into_iter().find_map(|range| self.store.missing(range.start, range.end));
                self.fail(first.unwrap_or(0), IoErrorKind::NoSpace.into());
                CopyStart::Failed
            }
            CopyAdmission::Full => {
                let (plan, parts, unread, broken) = (None, Vec::new(), None, None);
                let mut work = CopyJob {
                    plan,
                    runs: parts,
                    step: CopyStep::Copy,
                    open: 0,
                    read_error: unread,
                    store_error: broken,
                };
                let sends = self.invalidate(&mut work, IoErrorKind::NoSpace.into());
                *self.job.borrow_mut() = Some(work);
                self.send(sends);
                CopyStart::InProgress
            }
        }
    }

    fn copy(&self, mut plan: ExceptionPlan) -> (CopyJob, Vec<(u64, Request)>) {
        let chunk = self.store.chunk_bytes;
        let most = (REQUEST_BYTES_MAX / chunk).max(1);
        let mut parts: Vec<CopyRun> = Vec::new();
        for &(old, new) in &plan.pairs {
            match parts.last_mut() {
                Some(last)
                    if (last.origin_chunk + last.chunks, last.new + last.chunks) == (old, new)
                        && last.chunks < most =>
                {
                    last.chunks += 1;
                }
                _ => parts.push(CopyRun { origin_chunk: old, new, chunks: 1 }),
            }
        }
        let later = std::mem::take(&mut plan.unlinked_areas);
        let areas = later.iter().map(|(at, bytes)| (NON_DATA_TOKEN, write(*at, bytes, false)));
        let reads = parts.iter().enumerate().map(|(index, part)| {
            let start = part.origin_chunk * chunk;
            let len = (part.chunks * chunk).min(self.store.size_bytes - start);
            (index as u64, Request::read(start, Bufs::from_iter([self.pool.get(len as usize)])))
        });
        let sends: Vec<_> = areas.chain(reads).collect();
        plan.unlinked_areas = later;
        let (open, unread, broken) = (sends.len(), None, None);
        (
            CopyJob {
                plan: Some(plan),
                runs: parts,
                step: CopyStep::Copy,
                open,
                read_error: unread,
                store_error: broken,
            },
            sends,
        )
    }

    fn send(&self, sends: Vec<(u64, Request)>) {
        for (token, mut request) in sends {
            if let Some(me) = self.me.upgrade() {
                request.push_frame(me, token);
            }
            if request.op == Op::Read { self.origin.submit(request) } else { self.device.submit(request) }
        }
    }

    fn fail(&self, chunk: u64, error: IoError) {
        if let Some(owner) = self.owner.upgrade() {
            owner.failed(chunk, error);
        }
    }

    fn invalidate(&self, work: &mut CopyJob, error: IoError) -> Vec<(u64, Request)> {
        (work.step, work.open) = (CopyStep::Invalidate(error), 1);
        vec![(NON_DATA_TOKEN, write(0, &self.store.invalid_header(), true))]
    }

    fn next(&self, work: &mut CopyJob, result: Result<(), IoError>) -> StepOutcome {
        if let CopyStep::Invalidate(error) = work.step {
            self.store.invalidate(error, result.is_ok());
            return StepOutcome::Done;
        }
        match (work.store_error, work.read_error) {
            (Some(error), _) => return StepOutcome::Send(self.invalidate(work, error)),
            (None, Some((chunk, error))) if self.cause == CopyCause::Snapshot => {
                self.store.end_copy(None);
                return StepOutcome::Failed(chunk, error);
            }
            (None, Some((_, error))) => return StepOutcome::Send(self.invalidate(work, error)),
            (None, None) => {}
        }
        let Some(plan) = &work.plan else { return StepOutcome::Done };
        work.open = 1;
        match work.step {
            CopyStep::Copy => {
                work.step = CopyStep::Flush;
                StepOutcome::Send(vec![(NON_DATA_TOKEN, Request::flush())])
            }
            CopyStep::Flush => {
                work.step = CopyStep::Commit;
                StepOutcome::Send(vec![(NON_DATA_TOKEN, write(plan.now.0, &plan.now.1, true))])
            }
            CopyStep::Commit | CopyStep::Invalidate(_) => {
                self.store.end_copy(work.plan.take());
                StepOutcome::Done
            }
        }
    }
}

fn write(offset: u64, bytes: &[u8], fua: bool) -> Request {
    Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), fua)
}

impl CompletionHandler for Copier {
    fn complete(&self, token: u64, request: Request) {
        let mut slot = self.job.borrow_mut();
        let Some(work) = &mut *slot else { return };
        let (result, part) = (request.result, work.runs.get(token as usize));
        match (result, part) {
            (Ok(()), Some(part)) if request.op == Op::Read => {
                let content = Request::write(part.new * self.store.chunk_bytes, request.bufs, false);
                drop(slot);
                return self.send(vec![(token, content)]);
            }
            (Err(error), Some(part)) if request.op == Op::Read => {
                work.read_error = Some((part.origin_chunk, error));
            }
            (Err(error), _) => work.store_error = Some(error),
            (Ok(()), _) => {}
        }
        work.open -= 1;
        if work.open > 0 {
            return;
        }
        match self.next(work, result) {
            StepOutcome::Send(sends) => {
                drop(slot);
                return self.send(sends);
            }
            StepOutcome::Done => *slot = None,
            StepOutcome::Failed(chunk, error) => {
                *slot = None;
                drop(slot);
                return self.fail(chunk, error);
            }
        }
        drop(slot);
        if let Some(owner) = self.owner.upgrade() {
            owner.copied();
        }
    }
}

impl Drop for Copier {
    fn drop(&mut self) {
        if self.job.take().is_some() {
            self.store.abort_on_thread_exit();
        }
    }
}
