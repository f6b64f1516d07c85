//! One thread's channel to a thin volume.
//!
//! ```text
//!   request ─▶ are its blocks mapped and contiguous? ── yes ─────────────────────────────────────▶ data device
//!                    └── no ─▶ split into one part per block ─▶ mapped ──────────────────────────▶ data device
//!                                         └── unmapped or shared ─▶ fill a free block ─▶ map it ─▶ done
//! ```
//!
//! The metadata is accessed in steps that never block. A step that cannot run yet is queued as a [`MetadataJob`]. It is retried once
//! metadata blocks have been read, another thread has finished, or space is available.

mod appender;
mod committer;
mod gather;
mod log_writer;
mod partial_write;
mod slow_path;
mod zeroing;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{
    BlockDevice, Bufs, Channel, ChannelContext, ChannelNotifier, CompletionQueue, IoError, Op,
    Pool as Buffers, Request,
};
use slab::Slab;

use self::appender::Appender;
use self::committer::Committer;
use self::gather::Gather;
use self::log_writer::LogWriter;
use self::partial_write::PartialWrite;
use crate::thin::block_bytes::BLOCK_BYTES;
use crate::thin::layout::BlockKind;
use crate::thin::log::Mutation;
use crate::thin::pool::{InFlightCounts, Pool};
use crate::thin::state::PendingMapping;
use crate::thin::state::sharing::{ShareSource, SharedRange};
use crate::thin::step::WaitReason;

/// A device outside the pool that supplies the contents of a volume's unmapped blocks. It is never written, and must not change.
#[derive(Clone, Debug)]
pub struct ExternalOrigin {
    /// The device.
    pub device: Arc<dyn BlockDevice>,
    /// Its size. Unmapped blocks beyond it read as zeroes.
    pub size_bytes: u64,
}

/// Marks the completion token of a fast-path request. Such a token holds the request's offset in the volume, with flags in the lowest
/// `LOW_BITS` bits.
pub(crate) const FAST_PATH_FLAG: u64 = 2;
/// The bit of a fast-path token that holds the request's phase.
pub(crate) const PHASE_FLAG: u64 = 1;
/// The number of token bits for flags. They are zero in every offset, because a logical block has at least 512 bytes.
pub(crate) const LOW_BITS: u32 = 9;
/// The maximum number of blocks that one request overwrites with zeroes concurrently. Each of them needs a buffer.
const ZEROING_PARTS_MAX: usize = 16;

/// The state of one thread's channel to a thin volume.
pub(crate) struct ChannelState {
    me: Weak<ChannelState>,
    pub pool: Arc<Pool>,
    pub volume: u32,
    has_durable_mappings: bool,
    pub in_flight_counts: Arc<InFlightCounts>,
    pub data: Rc<dyn Channel>,
    pub metadata: Rc<dyn Channel>,
    /// The write log, if the pool has one and this volume needs durable mappings.
    pub log: Option<Appender>,
    pub writer: LogWriter,
    pub partial_writes: RefCell<Slab<PartialWrite>>,
    /// The external origin, and its size in bytes.
    pub origin: Option<(Rc<dyn Channel>, u64)>,
    pub buffers: Buffers,
    pub notifier: ChannelNotifier,
    pub completions: CompletionQueue,
    pub splits: RefCell<Slab<SplitRequest>>,
    pub pending_io: RefCell<Slab<IoPurpose>>,
    pub scattered_fills: RefCell<Slab<ScatteredFill>>,
    pub gathers: RefCell<Slab<Gather>>,
    pub jobs: RefCell<VecDeque<MetadataJob>>,
    /// Jobs that continue in the thread's next loop iteration.
    pub yielded_jobs: RefCell<Vec<MetadataJob>>,
    pub committer: Committer,
    /// The number of metadata block reads in flight.
    pub metadata_reads_in_flight: Cell<usize>,
    pub read_error: Cell<Option<IoError>>,
    pub is_registered_for_wakeup: Cell<bool>,
}

/// A user's request with parts in flight.
pub(crate) struct SplitRequest {
    pub request: Request,
    pending_ops: usize,
    result: Result<(), IoError>,
    /// The request has FUA, so it ends with a commit.
    is_fua: bool,
    /// The request completes only once its mappings are committed.
    awaits_mappings: bool,
    /// The range that has yet to be overwritten with zeroes, because unmapping it would expose the external origin.
    zeroing: Range<u64>,
}

/// The part of a request that falls within one block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestPart {
    pub split: usize,
    pub at: u64,
    pub len: u64,
}

/// The progress of writing the initial contents of a newly allocated data block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockFill {
    pub part: RequestPart,
    pub mapping: PendingMapping,
    pub phase: usize,
    /// The number of bytes of the block that have been filled.
    pub done: u64,
    /// The logged write that waits for this block, and maps it.
    pub logged_write: Option<usize>,
}

/// A new data block that concurrent requests fill.
pub(crate) struct ScatteredFill {
    pub fill: BlockFill,
    pub pending_ops: usize,
    pub result: Result<(), IoError>,
}

/// Work that needs the metadata, and may have to wait for it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MetadataJob {
    Part(RequestPart),
    /// Reads a whole request, which may cover several blocks.
    Gather(RequestPart),
    Map(BlockFill),
    MapLogged {
        split: usize,
        key: usize,
    },
    MapPartial {
        split: usize,
        key: usize,
    },
    /// Submits the queued records to the log.
    Append,
    Unmap {
        split: usize,
        next: u64,
        end: u64,
    },
    Share {
        split: usize,
        rest: SharedRange,
    },
    Extents {
        split: usize,
        next: u64,
    },
    /// Makes the volume's mappings and its completed writes durable. They are from this generation of the metadata on.
    Commit {
        split: usize,
        generation: u64,
    },
    /// Makes the volume's mappings durable. They are from this generation of the metadata on.
    AwaitCommit {
        split: usize,
        generation: u64,
    },
}

/// The purpose of an internal request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IoPurpose {
    Part(RequestPart, usize),
    OriginRead(RequestPart),
    Span {
        key: usize,
        span: usize,
    },
    Fill(BlockFill),
    /// A fill reads the external origin. It does not count as in flight meanwhile.
    OriginFill(BlockFill),
    ScatteredFill(usize),
    Block {
        at: u64,
        kind: BlockKind,
        generation: u64,
    },
    Flush {
        split: usize,
        /// Up to where it makes the log durable.
        log_end: Option<crate::thin::log::Slot>,
    },
    Commit,
    LogTransfer(usize),
    Batch(usize),
    /// A partial write reads the previous contents at this offset in its block.
    PartialRead {
        key: usize,
        offset: u64,
    },
    /// The data of a partial write, and the batch whose parity group it is in.
    PartialData {
        key: usize,
        batch: Option<usize>,
    },
    /// The thread has submitted the requests that it has received, so their records can form a batch.
    AppendDue,
    Refill {
        split: usize,
        start: u64,
        end: u64,
    },
}

impl ChannelState {
    pub fn open(
        pool: &Arc<Pool>,
        volume: u32,
        origin: Option<&ExternalOrigin>,
        has_durable_mappings: bool,
        context: &ChannelContext,
    ) -> Result<Rc<ChannelState>, IoError> {
        let data = pool.data.open(context)?;
        let metadata = pool.metadata.open(context)?;
        let origin = match origin {
            Some(origin) => Some((origin.device.open(context)?, origin.size_bytes)),
            None => None,
        };

        // Replay could not read the external origin.
        let log = pool.log.get().filter(|_| has_durable_mappings && origin.is_none());
        let log = log.map(|device| device.open(context)).transpose()?.map(Appender::new);

        let inner = Rc::new_cyclic(|me| ChannelState {
            me: Weak::clone(me),
            pool: Arc::clone(pool),
            volume,
            has_durable_mappings,
            in_flight_counts: pool.register_channel(volume),
            data,
            metadata,
            log,
            writer: LogWriter::default(),
            partial_writes: RefCell::default(),
            origin,
            buffers: context.pool.clone(),
            notifier: context.notifications.notifier(),
            completions: context.completions.clone(),
            splits: RefCell::default(),
            pending_io: RefCell::default(),
            scattered_fills: RefCell::default(),
            gathers: RefCell::default(),
            jobs: RefCell::default(),
            yielded_jobs: RefCell::default(),
            committer: Committer::default(),
            metadata_reads_in_flight: Cell::new(0),
            read_error: Cell::new(None),
            is_registered_for_wakeup: Cell::new(false),
        });

        let notifiable = Rc::downgrade(&inner);
        context.notifications.add(notifiable);
        Ok(inner)
    }

    /// Returns the end of the blocks that hold data of the external origin while they are unmapped.
    pub fn origin_blocks_end(&self) -> u64 {
        self.origin.as_ref().map_or(0, |(_, bytes)| bytes.next_multiple_of(self.pool.chunk_bytes))
    }

    /// Handles a read or write, on the fast path if possible.
    pub fn dispatch(&self, mut request: Request) {
        let is_write = request.op != Op::Read;
        let needs_commit = is_write && (self.has_durable_mappings || request.op == Op::Write { fua: true });
        let range = request.offset..request.offset + request.len;
        let route = self.pool.route(self.volume, range, (is_write, needs_commit), &self.in_flight_counts);

        match (route, self.me.upgrade()) {
            (Some((at, phase)), Some(me)) => {
                request.push_frame(me, request.offset | FAST_PATH_FLAG | phase as u64);
                request.offset = at;
                self.data.submit(request);
            }
            _ => self.split(request),
        }
    }

    /// Handles a request on the slow path, in parts.
    pub fn split(&self, request: Request) {
        let op = request.op;
        let start = request.offset;
        let end = request.offset + request.len;
        let chunk = self.pool.chunk_bytes;

        // With a log, each part of a FUA write makes itself durable.
        let is_fua = match op {
            Op::Write { fua } => fua && self.log.is_none(),
            // The commit drains the source's writes only after its own flush.
            Op::Share { .. } => {
                !Mutation::AcknowledgeVolatileSharing.is_active() && !Mutation::ShareWithoutFlush.is_active()
            }
            _ => false,
        };
        let changes_data = match op {
            Op::Write { .. } => true,
            Op::WriteZeroes { .. } => !Mutation::AcknowledgeVolatileZeroes.is_active(),
            _ => false,
        };
        let awaits_mappings = self.has_durable_mappings && !is_fua && changes_data;

        // `part_done` queues the parts of this range, a few at a time. The rest of the request is queued below.
        let zeroing = match op {
            Op::WriteZeroes { .. } => start..self.origin_blocks_end().clamp(start, end),
            _ => start..start,
        };
        let start = zeroing.end;

        // Count one extra part, so that the request cannot complete while parts are still being created.
        let split = self.splits.borrow_mut().insert(SplitRequest {
            request,
            pending_ops: 1,
            result: Ok(()),
            is_fua,
            awaits_mappings,
            zeroing,
        });

        let queue_parts = |from: u64, to: u64| self.queue_parts(split, from..to);

        // The blocks that the request covers completely.
        let first = start.next_multiple_of(chunk);
        let last = end / chunk * chunk;
        let covers_whole_block = first < last;
        let unmap = MetadataJob::Unmap { split, next: first / chunk, end: last / chunk };

        match op {
            Op::Read if self.origin.is_none() && self.pool.has_partial_blocks() => {
                self.queue_job(
                    split,
                    MetadataJob::Gather(RequestPart { split, at: start, len: end - start }),
                );
            }
            Op::Read | Op::Write { .. } => queue_parts(start, end),
            Op::WriteZeroes { .. } if covers_whole_block => {
                queue_parts(start, first);
                queue_parts(last, end);
                self.queue_job(split, unmap);
            }
            Op::WriteZeroes { .. } => queue_parts(start, end),
            Op::Discard if covers_whole_block => self.queue_job(split, unmap),
            Op::Discard => {}
            Op::Share { volume, offset } => {
                let ShareSource { volume, epoch } = ShareSource::unpack(volume);
                let rest = SharedRange {
                    epoch,
                    source: (volume, offset / chunk),
                    destination: (self.volume, start / chunk),
                    blocks: (end - start) / chunk,
                };
                self.queue_job(split, MetadataJob::Share { split, rest });
            }
            Op::Map => self.queue_job(split, MetadataJob::Extents { split, next: start }),
            Op::Flush => self.queue_job(split, self.commit_job(split)),
        }

        // Release the extra part.
        self.part_done(split, Ok(()));
        self.advance();
    }

    /// Queues one job for each block that these bytes touch.
    fn queue_parts(&self, split: usize, Range { start: mut at, end }: Range<u64>) {
        let chunk = self.pool.chunk_bytes;

        while at < end {
            let len = (chunk - at % chunk).min(end - at);
            self.queue_job(split, MetadataJob::Part(RequestPart { split, at, len }));
            at += len;
        }
    }

    fn commit_job(&self, split: usize) -> MetadataJob {
        MetadataJob::Commit { split, generation: self.pool.read().next_generation() }
    }

    /// Keeps a request from completing until the volume's current mappings are committed.
    pub fn await_commit(&self, split: usize) {
        let generation = self.pool.read().generation_of_mappings(self.volume);

        self.queue_job(split, MetadataJob::AwaitCommit { split, generation });
    }

    fn queue_job(&self, split: usize, job: MetadataJob) {
        self.add_pending_op(split);
        self.jobs.borrow_mut().push_back(job);
    }

    /// Yields, because the thread has other users to serve.
    fn continue_later(&self, job: MetadataJob) {
        self.yielded_jobs.borrow_mut().push(job);
        self.notifier.notify();
    }

    /// Adds one more operation that must finish before the request completes.
    pub fn add_pending_op(&self, split: usize) {
        if let Some(split) = self.splits.borrow_mut().get_mut(split) {
            split.pending_ops += 1;
        }
    }

    /// Ends one operation of a request. After the last one, waits for a commit if the request needs one, and then completes it.
    pub fn part_done(&self, key: usize, result: Result<(), IoError>) {
        let mut splits = self.splits.borrow_mut();
        let Some(split) = splits.get_mut(key) else { return };
        split.pending_ops -= 1;
        split.result = split.result.and(result);

        while split.result.is_ok() && !split.zeroing.is_empty() && split.pending_ops < ZEROING_PARTS_MAX {
            let at = split.zeroing.start;
            let chunk = self.pool.chunk_bytes;
            let len = (chunk - at % chunk).min(split.zeroing.end - at);
            split.zeroing.start += len;
            split.pending_ops += 1;
            self.jobs.borrow_mut().push_back(MetadataJob::Part(RequestPart { split: key, at, len }));
        }

        if split.pending_ops > 0 {
            return;
        }

        // The parts were written without FUA, so the commit must follow all of them.
        if split.is_fua && split.result.is_ok() {
            split.is_fua = false;
            split.pending_ops = 1;
            self.jobs.borrow_mut().push_back(self.commit_job(key));
            return;
        }

        let awaits_mappings = std::mem::take(&mut split.awaits_mappings);
        if awaits_mappings && split.result.is_ok() {
            let state = self.pool.read();
            let Request { op, offset, len, .. } = &split.request;
            let blocks = offset / self.pool.chunk_bytes..(offset + len).div_ceil(self.pool.chunk_bytes);

            // Zeroing also relies on the absence of mappings.
            let is_committed = state.is_clean(self.volume)
                || (matches!(op, Op::Write { .. }) && state.are_committed(self.volume, blocks));
            if !is_committed {
                split.pending_ops = 1;
                let job = MetadataJob::AwaitCommit {
                    split: key,
                    generation: state.generation_of_mappings(self.volume),
                };
                self.jobs.borrow_mut().push_back(job);
                return;
            }
        }

        let split = splits.remove(key);
        drop(splits);
        self.completions.push(split.request, split.result);
    }

    /// Runs all jobs that can make progress.
    pub fn advance(&self) {
        let mut deferred = VecDeque::new();
        loop {
            let Some(job) = self.jobs.borrow_mut().pop_front() else { break };
            let mut step = self.step(job);
            if step == Err(WaitReason::Wakeup) {
                // Register for a wakeup and then retry, so that an event in between is not missed.
                self.register_for_wakeup();
                step = self.step(job);
            }

            match step {
                Ok(()) => {}
                Err(WaitReason::Failed(kind)) => self.fail(job, kind.into()),
                Err(WaitReason::Missing(blocks)) => self.wait_for_blocks(job, blocks, &mut deferred),
                Err(WaitReason::Commit) => {
                    self.register_for_wakeup();

                    // Keep the request pending until the commit that it triggered has finished. Otherwise, the thread could go idle
                    // during the commit.
                    let split = self.split_of(job);
                    self.add_pending_op(split);
                    let started = self.committer.start(self, split);
                    if started != Ok(true) {
                        self.part_done(split, Ok(()));
                    }

                    match started {
                        Err(WaitReason::Failed(kind)) => self.fail(job, kind.into()),
                        Err(WaitReason::Missing(blocks)) => self.wait_for_blocks(job, blocks, &mut deferred),
                        Ok(false) => {
                            // Another thread has already committed.
                            self.notifier.notify();
                            deferred.push_back(job);
                        }
                        _ => deferred.push_back(job),
                    }
                }
                Err(WaitReason::Wakeup) => deferred.push_back(job),
            }
        }

        self.read_error.set(None);
        self.jobs.borrow_mut().append(&mut deferred);
        self.send_whole_blocks();
    }

    /// The request that a waiting job keeps from completing.
    fn split_of(&self, job: MetadataJob) -> usize {
        match job {
            MetadataJob::Part(part) | MetadataJob::Gather(part) => part.split,
            MetadataJob::Map(fill) => fill.part.split,
            MetadataJob::Append => {
                let oldest = self.log.as_ref().and_then(Appender::oldest_split);
                oldest.unwrap_or_else(|| unreachable!("an append waits only if it has records"))
            }
            MetadataJob::MapLogged { split, .. }
            | MetadataJob::MapPartial { split, .. }
            | MetadataJob::Unmap { split, .. }
            | MetadataJob::Share { split, .. }
            | MetadataJob::Extents { split, .. }
            | MetadataJob::AwaitCommit { split, .. }
            | MetadataJob::Commit { split, .. } => split,
        }
    }

    /// Makes a job wait for metadata blocks, or fails it if they could not be read.
    fn wait_for_blocks(
        &self,
        job: MetadataJob,
        blocks: Vec<(u64, BlockKind)>,
        deferred: &mut VecDeque<MetadataJob>,
    ) {
        if let Some(error) = self.read_error.get() {
            return self.fail(job, error);
        }

        for (at, kind) in blocks {
            self.fetch(at, kind);
        }
        deferred.push_back(job);
    }

    /// Registers for a wakeup when another thread changes the pool.
    pub fn register_for_wakeup(&self) {
        if !self.is_registered_for_wakeup.replace(true) {
            self.pool.add_waiter(&self.notifier);
        }
    }

    pub fn fail(&self, job: MetadataJob, error: IoError) {
        match job {
            MetadataJob::Append => return self.fail_records(error),
            MetadataJob::MapLogged { key, .. } => return self.finish_logged_write(key, Err(error)),
            MetadataJob::MapPartial { key, .. } => return self.fail_partial_write(key, error),
            MetadataJob::Map(fill) => {
                self.pool.write().release_reserved(&fill.mapping);
                self.pool.notify_all_waiters();
            }
            _ => {}
        }

        self.part_done(self.split_of(job), Err(error));
    }

    /// Starts reading a metadata block.
    fn fetch(&self, at: u64, kind: BlockKind) {
        let is_requested = |(_, purpose): (usize, &IoPurpose)| matches!(purpose, IoPurpose::Block { at: other, .. } if *other == at);
        if self.pending_io.borrow().iter().any(is_requested) {
            return;
        }

        self.metadata_reads_in_flight.set(self.metadata_reads_in_flight.get() + 1);
        let generation = self.pool.read().generation;
        let buf = Bufs::from_iter([self.buffers.get(BLOCK_BYTES)]);
        let read = Request::read(at * BLOCK_BYTES as u64, buf);

        self.send(&self.metadata, IoPurpose::Block { at, kind, generation }, read);
    }

    /// Makes a request complete on this channel. Returns `None` if the channel is being dropped.
    fn track(&self, purpose: IoPurpose, mut request: Request) -> Option<Request> {
        let token = self.pending_io.borrow_mut().insert(purpose);
        request.push_frame(self.me.upgrade()?, (token as u64) << LOW_BITS);

        Some(request)
    }

    pub fn send(&self, to: &Rc<dyn Channel>, purpose: IoPurpose, request: Request) {
        if let Some(request) = self.track(purpose, request) {
            to.submit(request);
        }
    }

    /// Handles `purpose` with the thread's next completions, without any I/O.
    pub fn complete_later(&self, purpose: IoPurpose) {
        if let Some(request) = self.track(purpose, Request::flush()) {
            self.completions.push(request, Ok(()));
        }
    }

    /// Submits a request that is part of a commit.
    pub fn send_commit(&self, to: &Rc<dyn Channel>, request: Request) {
        self.send(to, IoPurpose::Commit, request);
    }

    fn step(&self, job: MetadataJob) -> Result<(), WaitReason> {
        match job {
            MetadataJob::Part(part) => self.step_part(part),
            MetadataJob::Gather(part) => self.gather(part),
            MetadataJob::Map(fill) => {
                self.pool.write().map(&fill.mapping)?;
                self.pool.notify_all_waiters();
                self.part_done(fill.part.split, Ok(()));
                Ok(())
            }
            MetadataJob::MapLogged { key, .. } => self.map_logged_block(key),
            MetadataJob::MapPartial { key, .. } => self.finish_partial_write(key),
            MetadataJob::Append => self.append_records(),
            MetadataJob::Unmap { split, next, end } => {
                let rest = self.pool.write().unmap(self.volume, next..end)?;
                match rest {
                    Some(next) => self.continue_later(MetadataJob::Unmap { split, next, end }),
                    None => self.part_done(split, Ok(())),
                }
                Ok(())
            }
            MetadataJob::Share { split, rest } => {
                let rest = self.pool.write().share(rest)?;
                if rest.blocks > 0 {
                    self.continue_later(MetadataJob::Share { split, rest });
                    return Ok(());
                }

                if !Mutation::AcknowledgeVolatileSharing.is_active() {
                    self.await_commit(split);
                }
                self.part_done(split, Ok(()));
                Ok(())
            }
            MetadataJob::Extents { split, next } => self.step_extents(split, next),
            MetadataJob::AwaitCommit { split, generation } => {
                let is_committed = self.pool.read().generation >= generation;
                let has_started_commit = !is_committed && self.committer.start(self, split)?;
                if !has_started_commit {
                    self.part_done(split, Ok(()));
                }
                Ok(())
            }
            // Other threads may start one commit after the other, so this one must be able to rely on theirs.
            MetadataJob::Commit { split, generation } if self.pool.read().generation >= generation => {
                self.part_done(split, Ok(()));
                Ok(())
            }
            MetadataJob::Commit { split, .. } => {
                let state = self.pool.read();
                let needs_commit = !state.can_flush_without_commit(self.volume)
                    || (self.log.is_none() && state.needs_patches(self.volume));
                drop(state);

                let has_started_commit = needs_commit && self.committer.start(self, split)?;

                // A commit flushes the data device too.
                if !has_started_commit {
                    if self.log.is_some() {
                        self.log_retained_patches(split)?;
                    }

                    let log_end = self.pool.read().log_flush_end();
                    self.send(&self.data, IoPurpose::Flush { split, log_end }, Request::flush());
                }
                Ok(())
            }
        }
    }
}
