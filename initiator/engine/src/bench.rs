//! The load generator for `plinth iscsi bench`.
//!
//! The load runs on the reactor's own thread, so a request reaches the socket without a thread switch. The benchmark thus
//! measures the I/O path of an attached disk, or of a LUN that is backed by the disk. The thread sleeps while nothing is in
//! flight.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Histogram, Mono};
use block::{BlockDevice, Bufs, Channel, CompletionHandler, IoError, IoErrorKind, Op, Request};
use reactor::{ReactorContext, ReactorThread, clock};
use rustix::time::{ClockId, clock_gettime};

/// The maximum queue depth.
pub const DEPTH_MAX: u32 = 4096;
/// How long the last requests may take after the load's duration has elapsed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The parameters of a benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BenchParams {
    /// The share of requests that are writes. They overwrite existing data.
    pub write_percent: u8,
    /// Each write is followed by a flush, and both count as one request.
    pub flushes: bool,
    /// Use random offsets instead of sequential ones.
    pub random: bool,
    /// The size of each request in bytes.
    pub block_bytes: u32,
    /// The number of requests in flight.
    pub depth: u32,
    /// The duration.
    pub time: Duration,
}

/// The results of a benchmark.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BenchResult {
    /// The number of successful requests.
    pub ios: u64,
    /// The first error, which ends the benchmark.
    pub error: Option<IoError>,
    /// The time from the first submission to the last completion.
    pub elapsed: Duration,
    /// This process's user and kernel CPU time during the benchmark.
    pub cpu: Duration,
    /// The request latencies.
    pub latency: Histogram,
}

impl BenchResult {
    /// Returns the number of requests per second.
    pub fn iops(&self) -> f64 {
        self.ios as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// Returns the CPU time per request in microseconds.
    pub fn cpu_us_per_io(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.ios.max(1) as f64
    }
}

/// Runs a benchmark on `device`, which should be served by `reactor_thread` to avoid thread switches. `on_progress` periodically
/// receives the number of completed requests.
pub fn run(
    reactor_thread: &ReactorThread,
    device: Arc<dyn BlockDevice>,
    params: BenchParams,
    mut on_progress: impl FnMut(u64),
) -> Result<BenchResult, IoError> {
    let geometry = device.geometry();
    let block = u64::from(params.block_bytes);
    let is_aligned = block != 0 && block.is_multiple_of(geometry.logical_block_bytes.into());
    if !is_aligned || params.depth == 0 || params.depth > DEPTH_MAX {
        return Err(IoErrorKind::Misaligned.into());
    }

    let block_count = geometry.size_bytes / block;
    if block_count == 0 {
        return Err(IoErrorKind::OutOfRange.into());
    }

    let done = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&done);
    let (reply_tx, result_rx) = sync_channel(1);

    let started = reactor_thread.run(move |context| {
        if let Err(e) = BenchRunner::start(context, &device, params, block_count, count, reply_tx.clone()) {
            let _ = reply_tx.send(Err(e));
        }
    });
    if !started {
        return Err(IoErrorKind::Gone.into());
    }

    let end = clock::now() + params.time + DRAIN_TIMEOUT;
    loop {
        match result_rx.recv_timeout(PROGRESS_INTERVAL) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Disconnected) => return Err(IoErrorKind::Gone.into()),
            Err(RecvTimeoutError::Timeout) if clock::now() > end => return Err(IoErrorKind::TimedOut.into()),
            Err(RecvTimeoutError::Timeout) => on_progress(done.load(Ordering::Relaxed)),
        }
    }
}

/// A running benchmark, on the reactor's thread.
struct BenchRunner {
    me: std::rc::Weak<BenchRunner>,
    channel: Rc<dyn Channel>,
    params: BenchParams,
    block_count: u64,
    deadline: Mono,
    started_at: Mono,
    cpu_at_start: Duration,
    next_block: Cell<u64>,
    random: RefCell<SeededRandom>,
    /// The submission time of each request, indexed by its token.
    submitted_at: RefCell<Vec<Mono>>,
    /// The writes whose flushes are in flight, by token.
    flushing: RefCell<BTreeMap<u64, Request>>,
    in_flight: Cell<u32>,
    results: RefCell<BenchResult>,
    count: Arc<AtomicU64>,
    reply_tx: SyncSender<Result<BenchResult, IoError>>,
}

fn process_cpu() -> Duration {
    let t = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(t.tv_sec as u64, t.tv_nsec as u32)
}

impl BenchRunner {
    fn start(
        context: &Rc<ReactorContext>,
        device: &Arc<dyn BlockDevice>,
        params: BenchParams,
        block_count: u64,
        count: Arc<AtomicU64>,
        reply_tx: SyncSender<Result<BenchResult, IoError>>,
    ) -> Result<(), IoError> {
        let ring = context.ring();
        let channel = device.open(&ring.channel_context())?;
        let started_at = clock::now();

        let runner = Rc::new_cyclic(|me| BenchRunner {
            me: me.clone(),
            channel,
            params,
            block_count,
            deadline: started_at + params.time,
            started_at,
            cpu_at_start: process_cpu(),
            next_block: Cell::new(0),
            random: RefCell::new(SeededRandom::new(started_at.as_nanos())),
            submitted_at: RefCell::new(vec![started_at; params.depth as usize]),
            flushing: RefCell::default(),
            in_flight: Cell::new(params.depth),
            results: RefCell::default(),
            count,
            reply_tx,
        });

        for token in 0..u64::from(params.depth) {
            let buf = ring.pool().get(params.block_bytes as usize);
            let bufs: Bufs = std::iter::once(buf).collect();
            runner.submit(&runner, token, Request::read(0, bufs), started_at);
        }
        Ok(())
    }

    fn submit(&self, me: &Rc<BenchRunner>, token: u64, mut request: Request, now: Mono) {
        let block_index = if self.params.random {
            self.random.borrow_mut().below(self.block_count)
        } else {
            let at = self.next_block.get();
            self.next_block.set((at + 1) % self.block_count);
            at
        };

        let writes = self.random.borrow_mut().below(100) < self.params.write_percent.into();
        if writes && request.op == Op::Read {
            // The buffer is new or holds what was read, which a target might compress or deduplicate.
            for buf in request.bufs.iter_mut() {
                self.random.borrow_mut().fill(buf);
            }
        }

        request.op = if writes { Op::Write { fua: false } } else { Op::Read };
        request.offset = block_index * u64::from(self.params.block_bytes);
        self.submitted_at.borrow_mut()[token as usize] = now;
        request.push_frame(Rc::clone(me) as Rc<dyn CompletionHandler>, token);
        self.channel.submit(request);
    }
}

impl CompletionHandler for BenchRunner {
    fn complete(&self, token: u64, request: Request) {
        if self.params.flushes
            && matches!((request.op, request.result), (Op::Write { .. }, Ok(())))
            && let Some(me) = self.me.upgrade()
        {
            self.flushing.borrow_mut().insert(token, request);
            let mut flush = Request::flush();
            flush.push_frame(me, token);
            return self.channel.submit(flush);
        }

        let result = request.result;
        let request = self.flushing.borrow_mut().remove(&token).unwrap_or(request);
        let now = clock::now();
        let mut results = self.results.borrow_mut();

        match result {
            Ok(()) => {
                results.latency.record(now.since(self.submitted_at.borrow()[token as usize]));
                results.ios += 1;
                self.count.store(results.ios, Ordering::Relaxed);
            }
            Err(e) => results.error = results.error.or(Some(e)),
        }

        if now < self.deadline
            && results.error.is_none()
            && let Some(me) = self.me.upgrade()
        {
            drop(results);
            self.submit(&me, token, request, now);
            return;
        }

        self.in_flight.set(self.in_flight.get() - 1);
        if self.in_flight.get() == 0 {
            results.elapsed = now.since(self.started_at);
            results.cpu = process_cpu().saturating_sub(self.cpu_at_start);
            let _ = self.reply_tx.send(Ok(std::mem::take(&mut *results)));
        }
    }
}

#[cfg(test)]
mod tests {
    use block::MemoryDevice;

    use super::*;

    #[test]
    fn bench_counts_every_request_and_rejects_invalid_parameters() {
        let reactor_thread = ReactorThread::start("bench").unwrap();
        let device = Arc::new(MemoryDevice::new(1 << 20, 512));
        let time = Duration::from_millis(50);

        for (write_percent, flushes, random) in [(0, false, true), (100, false, false), (30, true, true)] {
            let params = BenchParams { write_percent, flushes, random, block_bytes: 4096, depth: 8, time };
            let results = run(&reactor_thread, device.clone(), params, |_| {}).unwrap();
            assert!(results.ios >= 8 && results.error.is_none(), "{results:?}");
            assert_eq!(results.latency.count(), results.ios);
            assert!(results.elapsed >= time && results.iops() > 0.0);
        }

        let params =
            BenchParams { write_percent: 0, flushes: false, random: true, block_bytes: 1000, depth: 1, time };
        assert_eq!(
            run(&reactor_thread, device.clone(), params, |_| {}).unwrap_err().kind,
            IoErrorKind::Misaligned
        );

        let params = BenchParams { block_bytes: 2 << 20, ..params };
        assert_eq!(run(&reactor_thread, device, params, |_| {}).unwrap_err().kind, IoErrorKind::OutOfRange);

        reactor_thread.stop();
    }
}
