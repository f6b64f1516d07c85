//! One thread's copy-on-write operations into one store, and the order of their I/O.
//!
//! ```text
//!   read the origin ─▶ write the store, and areas not yet reachable ─▶ flush ─▶ write the committing area (FUA) ─▶ done
//!                └───────────── an error, or the store is full ─▶ write valid = 0 (FUA) ──────────────────────────────▲
//! ```

use std::cell::RefCell;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{
    Buf, Bufs, Channel, ChannelNotifier, CompletionHandler, IoError, IoErrorKind, Op, Pool, Request,
};

use crate::snapshot::exception_table::{CopyRun, ExceptionPlan};
use crate::snapshot::store::{CopyAdmission, CowStore};

/// The completion token of requests that do not carry chunk data.
const NON_DATA_TOKEN: u64 = u64::MAX;

/// The owner of the requests that wait for copies.
pub(crate) trait CopyListener {
    /// A copy has finished, so some requests may proceed.
    fn copied(&self);
    /// A chunk could not be copied. The snapshot is still valid.
    fn failed(&self, chunk: u64, error: IoError);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyCause {
    /// A write to the origin. It must proceed, even if that invalidates the snapshot.
    Origin,
    /// A write to the snapshot itself.
    Snapshot,
}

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

struct CopyJob {
    plan: Option<ExceptionPlan>,
    runs: Vec<CopyRun>,
    step: CopyStep,
    in_flight: usize,
    /// The chunk that could not be read from the origin, and the error.
    read_error: Option<(u64, IoError)>,
    /// The error from the store, if it failed.
    store_error: Option<IoError>,
}

/// The action to take when a step has finished.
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
        let CopierResources { origin, device, pool, notifier } = resources;
        let job = RefCell::default();
        Rc::new_cyclic(|me| Copier {
            me: Weak::clone(me),
            store,
            cause,
            origin,
            device,
            pool,
            notifier,
            owner,
            job,
        })
    }

    /// Starts copying one batch of the `wanted` chunks, unless a copy is already in progress.
    pub fn start(&self, wanted: impl Iterator<Item = Range<u64>> + Clone) -> CopyStart {
        if self.job.borrow().is_some() {
            return CopyStart::InProgress;
        }
        match self.store.begin_copy(wanted.clone(), &self.notifier) {
            CopyAdmission::Wait => CopyStart::InProgress,
            CopyAdmission::AlreadyCopied => CopyStart::AlreadyCopied,
            CopyAdmission::Copy(plan) => {
                let (job, requests) = self.create_job(plan);
                *self.job.borrow_mut() = Some(job);
                self.send(requests);
                CopyStart::InProgress
            }
            CopyAdmission::Full if self.cause == CopyCause::Snapshot => {
                self.store.end_copy(None);
                let first = wanted.into_iter().find_map(|range| self.store.missing(range.start, range.end));
                self.fail(first.unwrap_or(0), IoErrorKind::NoSpace.into());
                CopyStart::Failed
            }
            CopyAdmission::Full => {
                let plan = None;
                let runs = Vec::new();
                let read_error = None;
                let store_error = None;
                let mut job =
                    CopyJob { plan, runs, step: CopyStep::Copy, in_flight: 0, read_error, store_error };
                let requests = self.invalidate(&mut job, IoErrorKind::NoSpace.into());

                *self.job.borrow_mut() = Some(job);
                self.send(requests);
                CopyStart::InProgress
            }
        }
    }

    fn create_job(&self, mut plan: ExceptionPlan) -> (CopyJob, Vec<(u64, Request)>) {
        let chunk = self.store.chunk_bytes;
        let runs = CopyRun::combine(&plan.pairs, chunk);

        let unlinked_areas = std::mem::take(&mut plan.unlinked_areas);
        let areas = unlinked_areas
            .iter()
            .chain(&plan.cleared_area)
            .map(|(at, bytes)| (NON_DATA_TOKEN, write(*at, bytes, false)));

        let reads = runs.iter().enumerate().map(|(index, run)| {
            let start = run.origin_chunk * chunk;
            let len = (run.chunks * chunk).min(self.store.size_bytes - start);
            (index as u64, Request::read(start, Bufs::from_iter([self.pool.get(len as usize)])))
        });

        let requests: Vec<_> = areas.chain(reads).collect();
        plan.unlinked_areas = unlinked_areas;

        let in_flight = requests.len();
        let read_error = None;
        let store_error = None;
        (
            CopyJob { plan: Some(plan), runs, step: CopyStep::Copy, in_flight, read_error, store_error },
            requests,
        )
    }

    fn send(&self, requests: Vec<(u64, Request)>) {
        for (token, mut request) in requests {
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

    fn invalidate(&self, job: &mut CopyJob, error: IoError) -> Vec<(u64, Request)> {
        job.step = CopyStep::Invalidate(error);
        job.in_flight = 1;
        vec![(NON_DATA_TOKEN, write(0, &self.store.invalid_header(), true))]
    }

    fn next_step(&self, job: &mut CopyJob, result: Result<(), IoError>) -> StepOutcome {
        if let CopyStep::Invalidate(error) = job.step {
            self.store.invalidate(error, result.is_ok());
            return StepOutcome::Done;
        }

        match (job.store_error, job.read_error) {
            (Some(error), _) => return StepOutcome::Send(self.invalidate(job, error)),
            (None, Some((chunk, error))) if self.cause == CopyCause::Snapshot => {
                self.store.end_copy(None);
                return StepOutcome::Failed(chunk, error);
            }
            (None, Some((_, error))) => return StepOutcome::Send(self.invalidate(job, error)),
            (None, None) => {}
        }

        let Some(plan) = &job.plan else { return StepOutcome::Done };
        job.in_flight = 1;

        match job.step {
            CopyStep::Copy => {
                job.step = CopyStep::Flush;
                StepOutcome::Send(vec![(NON_DATA_TOKEN, Request::flush())])
            }
            CopyStep::Flush => {
                job.step = CopyStep::Commit;
                StepOutcome::Send(vec![(
                    NON_DATA_TOKEN,
                    write(plan.commit_area.0, &plan.commit_area.1, true),
                )])
            }
            CopyStep::Commit | CopyStep::Invalidate(_) => {
                self.store.end_copy(job.plan.take());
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
        let Some(job) = &mut *slot else { return };
        let result = request.result;
        let run = job.runs.get(token as usize);
        match (result, run) {
            (Ok(()), Some(run)) if request.op == Op::Read => {
                let content = Request::write(run.store_chunk * self.store.chunk_bytes, request.bufs, false);
                drop(slot);
                return self.send(vec![(token, content)]);
            }
            (Err(error), Some(run)) if request.op == Op::Read => {
                job.read_error = Some((run.origin_chunk, error));
            }
            (Err(error), _) => job.store_error = Some(error),
            (Ok(()), _) => {}
        }

        job.in_flight -= 1;
        if job.in_flight > 0 {
            return;
        }

        match self.next_step(job, result) {
            StepOutcome::Send(requests) => {
                drop(slot);
                return self.send(requests);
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
