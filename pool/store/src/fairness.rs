//! Keeps a busy volume from delaying the others.
//!
//! A volume is *busy* if it keeps many requests in flight, or writes much without a flush. The latency of the other volumes is the signal:
//! if it rises well above its usual value, the busy volumes' limits are halved, and they recover with each quiet tick. Nothing is limited
//! while a volume is alone, or while the disks serve everyone promptly.
//!
//! There are two limits. The depth bounds the queue that a request must wait behind. The unflushed amount bounds what another volume's
//! flush must write back, because a flush covers the whole disk.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak as RcWeak};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::{Mono, lock};
use block::{
    BlockDevice, Channel, ChannelContext, CompletionHandler, FastRead, Features, Geometry, IoError, Op,
    Request, ResizeWatcher, ShareId,
};

/// A request costs one unit, and one more for each of this many bytes.
const COST_BYTES: u64 = 128 << 10;
/// A volume is busy if it exceeds this depth, or this cost of writes between its flushes or ticks.
const BUSY_DEPTH: u32 = 4;
const BUSY_UNFLUSHED: u32 = 128;
/// The ranges of the two limits. The upper ends mean no limit.
const DEPTH_RANGE: (u32, u32) = (8, 1024);
const UNFLUSHED_RANGE: (u32, u32) = (64, 64 << 10);
/// A latency is high if it exceeds the usual one by this factor and this margin.
const HIGH_LATENCY_FACTOR: u32 = 3;
const HIGH_LATENCY_MARGIN: Duration = Duration::from_micros(300);

/// The completion token of a channel's own flush.
const OWN_FLUSH: u64 = u64::MAX;

/// Requests whose latencies are comparable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Read,
    Write,
    Sync,
}

impl Class {
    fn of(request: &Request) -> Option<Class> {
        match request.op {
            Op::Flush => Some(Class::Sync),
            _ if request.len > COST_BYTES => None,
            Op::Read => Some(Class::Read),
            Op::Write { fua: true } => Some(Class::Sync),
            Op::Write { fua: false } => Some(Class::Write),
            _ => None,
        }
    }
}

fn cost(request: &Request) -> u32 {
    let bytes: usize = request.bufs.iter().map(|buf| buf.len()).sum();

    1 + (bytes as u64 / COST_BYTES) as u32
}

/// A limit that halves under pressure, and grows slowly without.
#[derive(Debug)]
struct Limit {
    value: AtomicU32,
    range: (u32, u32),
}

impl Limit {
    fn new(range: (u32, u32)) -> Limit {
        Limit { value: range.1.into(), range }
    }

    fn is_reached(&self, usage: u32) -> bool {
        let value = self.value.load(Relaxed);

        value < self.range.1 && usage >= value
    }

    /// Limits the usage to half of what it is. Returns false if the limit cannot get lower.
    fn tighten(&self, usage: u32) -> bool {
        let before = self.value.load(Relaxed);
        self.value.store((usage.min(before) / 2).max(self.range.0), Relaxed);

        before > self.range.0
    }

    fn relax(&self) {
        let value = self.value.load(Relaxed);

        self.value.store((value + value / 4).min(self.range.1), Relaxed);
    }
}

#[derive(Debug, Default)]
struct Latencies {
    /// By class: the moving average of the latencies that no limit could have lowered.
    usual: [Duration; 3],
    /// One was high since the last tick.
    has_pressure: bool,
}

/// The limits of one pool's busy volumes.
#[derive(Debug)]
pub(crate) struct Scheduler {
    clock: fn() -> Mono,
    /// The number of ticks. It starts high enough that 0 is long ago.
    tick: AtomicU64,
    /// The last ticks in which any volume had a request, and in which one was busy.
    last_request: AtomicU64,
    last_busy: AtomicU64,
    /// The depth of the busy volume that submitted last.
    busy_depth: AtomicU32,
    /// The cost of the busy volumes' writes since any flush began.
    unflushed: AtomicU32,
    depth_limit: Limit,
    unflushed_limit: Limit,
    latencies: Mutex<Latencies>,
}

impl Scheduler {
    pub fn new(clock: fn() -> Mono) -> Arc<Scheduler> {
        Arc::new(Scheduler {
            clock,
            tick: 2.into(),
            last_request: 0.into(),
            last_busy: 0.into(),
            busy_depth: 0.into(),
            unflushed: 0.into(),
            depth_limit: Limit::new(DEPTH_RANGE),
            unflushed_limit: Limit::new(UNFLUSHED_RANGE),
            latencies: Mutex::default(),
        })
    }

    /// Call this a few times per second.
    pub fn tick(&self) {
        self.tick.fetch_add(1, Relaxed);

        if !std::mem::take(&mut lock(&self.latencies).has_pressure) {
            self.depth_limit.relax();
            self.unflushed_limit.relax();
        }
    }

    /// Whether a volume has had a request in this tick or the previous one.
    pub fn has_clients(&self) -> bool {
        self.is_recent(&self.last_request)
    }

    fn is_recent(&self, tick: &AtomicU64) -> bool {
        tick.load(Relaxed) + 1 >= self.tick.load(Relaxed)
    }

    fn mark(&self, tick: &AtomicU64) {
        let now = self.tick.load(Relaxed);

        // Threads that only read the value do not contend for it.
        if tick.load(Relaxed) != now {
            tick.store(now, Relaxed);
        }
    }

    /// Records the latency of a volume that is not busy. `unflushed` is what its flush had to write back.
    fn record_latency(&self, class: Class, latency: Duration, unflushed: u32) {
        let mut latencies = lock(&self.latencies);
        let usual = latencies.usual[class as usize];
        let is_high = latency > usual * HIGH_LATENCY_FACTOR + HIGH_LATENCY_MARGIN;

        if self.is_recent(&self.last_busy) {
            if !is_high && latency > usual {
                return;
            }

            if is_high {
                let has_cut_depth = self.depth_limit.tighten(self.busy_depth.load(Relaxed));
                let has_cut_unflushed = class == Class::Sync && self.unflushed_limit.tighten(unflushed);
                latencies.has_pressure = true;

                if has_cut_depth || has_cut_unflushed {
                    return;
                }
            }
        }

        latencies.usual[class as usize] = if usual.is_zero() { latency } else { (usual * 31 + latency) / 32 };
    }
}

/// One volume's load, on all threads.
#[derive(Debug, Default)]
struct Load {
    /// The number and the cost of the requests in flight.
    requests: AtomicU32,
    depth: AtomicU32,
    /// The cost of its writes since its last flush, or since the start of `unflushed_tick`.
    unflushed: AtomicU32,
    unflushed_tick: AtomicU64,
    last_busy: AtomicU64,
    /// The error of a flush that no host asked for. The volume's next flush reports it.
    flush_error: Mutex<Option<IoError>>,
}

/// A volume whose requests follow a [`Scheduler`].
#[derive(Debug)]
pub(crate) struct FairVolume {
    lower: Arc<dyn BlockDevice>,
    scheduler: Arc<Scheduler>,
    load: Arc<Load>,
}

impl FairVolume {
    pub fn new(lower: Arc<dyn BlockDevice>, scheduler: &Arc<Scheduler>) -> FairVolume {
        FairVolume { lower, scheduler: Arc::clone(scheduler), load: Arc::default() }
    }
}

impl BlockDevice for FairVolume {
    fn geometry(&self) -> Geometry {
        self.lower.geometry()
    }

    fn features(&self) -> Features {
        self.lower.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let lower = self.lower.open(context)?;

        Ok(Rc::new_cyclic(|me| FairChannel {
            me: RcWeak::clone(me),
            lower,
            scheduler: Arc::clone(&self.scheduler),
            load: Arc::clone(&self.load),
            waiting: RefCell::default(),
            in_flight: RefCell::default(),
            is_flushing: Cell::new(false),
        }))
    }

    fn share_id(&self) -> Option<ShareId> {
        self.lower.share_id()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.lower.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.lower)]
    }
}

/// A request in flight.
struct Ticket {
    cost: u32,
    /// For a volume that is not busy: its class, when it began, and the unflushed cost then.
    sample: Option<(Class, Mono, u32)>,
}

struct FairChannel {
    me: RcWeak<FairChannel>,
    lower: Rc<dyn Channel>,
    scheduler: Arc<Scheduler>,
    load: Arc<Load>,
    /// The requests beyond the limits. The target bounds their number. One of this channel's own requests is in flight while there are
    /// any, so no other thread has to wake it.
    waiting: RefCell<VecDeque<Request>>,
    in_flight: RefCell<slab::Slab<Ticket>>,
    is_flushing: Cell<bool>,
}

impl FairChannel {
    /// Accounts for a new request, and returns whether the volume is busy.
    fn classify(&self, request: &Request) -> bool {
        let Self { scheduler, load, .. } = self;
        let tick = scheduler.tick.load(Relaxed);

        let is_new_tick = load.unflushed_tick.load(Relaxed) != tick;
        if is_new_tick || request.op == Op::Flush {
            load.unflushed_tick.store(tick, Relaxed);
            load.unflushed.store(0, Relaxed);
        }

        let is_buffered = request.op == Op::Write { fua: false };
        let has_written_much =
            is_buffered && load.unflushed.fetch_add(cost(request), Relaxed) >= BUSY_UNFLUSHED;
        if has_written_much || load.requests.load(Relaxed) >= BUSY_DEPTH || !self.waiting.borrow().is_empty()
        {
            scheduler.mark(&load.last_busy);
            scheduler.mark(&scheduler.last_busy);
        }

        scheduler.mark(&scheduler.last_request);
        scheduler.is_recent(&load.last_busy)
    }

    /// Submits the waiting requests that the limits admit.
    fn submit_waiting(&self) {
        while !self.is_flushing.get() {
            let Some(op) = self.waiting.borrow().front().map(|request| request.op) else { return };

            let is_deep = self.scheduler.depth_limit.is_reached(self.load.depth.load(Relaxed));
            if is_deep && !self.in_flight.borrow().is_empty() {
                return;
            }

            let unflushed = self.scheduler.unflushed.load(Relaxed);
            if op == (Op::Write { fua: false }) && self.scheduler.unflushed_limit.is_reached(unflushed) {
                self.is_flushing.set(true);
                return self.send(Request::flush(), OWN_FLUSH);
            }

            self.begin_oldest();
        }
    }

    fn begin_oldest(&self) {
        let oldest = self.waiting.borrow_mut().pop_front();

        if let Some(request) = oldest {
            self.begin(request, true);
        }
    }

    fn begin(&self, request: Request, is_busy: bool) {
        let Self { scheduler, load, .. } = self;
        let cost = cost(&request);
        let depth = load.depth.fetch_add(cost, Relaxed) + cost;
        load.requests.fetch_add(1, Relaxed);

        if is_busy {
            scheduler.busy_depth.store(depth, Relaxed);
        }
        if is_busy && request.op == (Op::Write { fua: false }) {
            scheduler.unflushed.fetch_add(cost, Relaxed);
        }

        let class = Class::of(&request).filter(|_| !is_busy);
        let sample = class.map(|class| (class, (scheduler.clock)(), scheduler.unflushed.load(Relaxed)));
        let token = self.in_flight.borrow_mut().insert(Ticket { cost, sample });
        self.send(request, token as u64);
    }

    fn send(&self, mut request: Request, token: u64) {
        let Some(me) = self.me.upgrade() else { unreachable!("a channel that is in use exists") };
        if request.op == Op::Flush {
            self.scheduler.unflushed.store(0, Relaxed);
        }

        request.push_frame(me, token);
        self.lower.submit(request);
    }
}

impl Channel for FairChannel {
    fn submit(&self, request: Request) {
        if self.classify(&request) {
            self.waiting.borrow_mut().push_back(request);
            self.submit_waiting();
        } else {
            self.begin(request, false);
        }
    }

    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        self.lower.read_now(offset, len, lend)
    }
}

impl CompletionHandler for FairChannel {
    fn complete(&self, token: u64, request: Request) {
        if token == OWN_FLUSH {
            if let Err(error) = request.result {
                *lock(&self.load.flush_error) = Some(error);
            }
            self.is_flushing.set(false);

            // Other volumes may use up the limit again and again, so this write does not check it.
            self.begin_oldest();
            return self.submit_waiting();
        }

        let Ticket { cost, sample } = self.in_flight.borrow_mut().remove(token as usize);
        self.load.depth.fetch_sub(cost, Relaxed);
        self.load.requests.fetch_sub(1, Relaxed);

        // A volume that has become busy meanwhile may have delayed itself.
        let is_busy = self.scheduler.is_recent(&self.load.last_busy);
        if let Some((class, began, unflushed)) = sample.filter(|_| !is_busy) {
            self.scheduler.record_latency(class, (self.scheduler.clock)().since(began), unflushed);
        }

        self.submit_waiting();
        let earlier_error = (request.op == Op::Flush).then(|| lock(&self.load.flush_error).take()).flatten();
        let result = earlier_error.map_or(request.result, Err);
        request.complete(result);
    }
}

impl Drop for FairChannel {
    /// Only a thread that exits drops a channel with requests.
    fn drop(&mut self) {
        for ticket in self.in_flight.take().drain() {
            self.load.depth.fetch_sub(ticket.cost, Relaxed);
            self.load.requests.fetch_sub(1, Relaxed);
        }

        for request in self.waiting.take() {
            request.abandon();
        }
    }
}

#[cfg(test)]
mod tests {
    use block::{Buf, Bufs};
    use world::disk::Timing;
    use world::disk::contract::{self, DEVICE_BYTES, Exceptions};
    use world::{FaultConfig, FaultDevice};

    use super::*;

    thread_local! {
        static NOW: Cell<Mono> = const { Cell::new(Mono::ZERO) };
    }

    /// Two volumes on a disk that completes one request at a time, in order.
    struct Neighbors {
        disk: FaultDevice,
        context: ChannelContext,
        scheduler: Arc<Scheduler>,
        quiet: Rc<dyn Channel>,
        busy: Rc<dyn Channel>,
        /// The number of writes that the busy volume keeps outstanding.
        busy_depth: usize,
        /// The number of outstanding requests, by volume.
        outstanding: Rc<Outstanding>,
        /// What one unflushed block adds to the time of a flush.
        writeback_time: Duration,
    }

    #[derive(Default)]
    struct Outstanding([Cell<usize>; 2]);

    impl CompletionHandler for Outstanding {
        fn complete(&self, volume: u64, request: Request) {
            assert_eq!(request.result, Ok(()));
            self.0[volume as usize].update(|count| count - 1);
        }
    }

    const SERVICE_TIME: Duration = Duration::from_micros(100);

    impl Neighbors {
        fn new() -> Neighbors {
            let disk = FaultDevice::new(FaultConfig {
                timing: Timing::Manual,
                ..FaultConfig::reliable(64 << 20, 512)
            });
            let context = ChannelContext::in_memory_only();
            let scheduler = Scheduler::new(|| NOW.get());
            let [quiet, busy] =
                [0, 1].map(|_| FairVolume::new(Arc::new(disk.clone()), &scheduler).open(&context).unwrap());

            let outstanding = Rc::default();
            Neighbors {
                disk,
                context,
                scheduler,
                quiet,
                busy,
                busy_depth: 0,
                outstanding,
                writeback_time: Duration::ZERO,
            }
        }

        fn submit(&self, volume: usize, mut request: Request) {
            self.outstanding.0[volume].update(|count| count + 1);
            request.push_frame(Rc::clone(&self.outstanding) as _, volume as u64);
            [&self.quiet, &self.busy][volume].submit(request);
        }

        fn step(&self) {
            while self.outstanding.0[1].get() < self.busy_depth {
                let offset =
                    (NOW.get().as_nanos() / 100_000 % 100_000 + self.outstanding.0[1].get() as u64) * 512;
                self.submit(1, Request::write(offset, Bufs::from_iter([Buf::zeroed(512)]), false));
            }

            let next = self.disk.in_flight()[0];
            let blocks = if next.op == Op::Flush { self.disk.unflushed_blocks() as u32 } else { 0 };
            NOW.set(NOW.get() + SERVICE_TIME + self.writeback_time * blocks);
            self.disk.release(next.id);
            self.context.completions.run();
        }

        fn run_busy_volume(&self, requests: usize) {
            for _ in 0..requests {
                self.step();
            }
        }

        /// The latency of one request of the quiet volume.
        fn probe(&self, request: Request) -> Duration {
            let began = NOW.get();
            self.submit(0, request);

            while self.outstanding.0[0].get() > 0 {
                self.step();
            }
            NOW.get().since(began)
        }

        fn finish(mut self) {
            self.busy_depth = 0;
            while !self.disk.in_flight().is_empty() {
                self.step();
            }

            assert_eq!(self.outstanding.0[1].get(), 0);
        }
    }

    fn read() -> Request {
        Request::read(0, Bufs::from_iter([Buf::zeroed(512)]))
    }

    #[test]
    fn deep_queue_is_limited_only_while_it_delays_another_volume() {
        let mut neighbors = Neighbors::new();
        neighbors.probe(read());
        neighbors.busy_depth = 64;
        neighbors.run_busy_volume(200);
        assert_eq!(neighbors.disk.in_flight().len(), 63);

        let latencies = Vec::from_iter((0..6).map(|_| neighbors.probe(read())));
        assert!(latencies[0] > 60 * SERVICE_TIME && latencies[5] <= 9 * SERVICE_TIME, "{latencies:?}");

        for _ in 0..30 {
            neighbors.scheduler.tick();
            neighbors.run_busy_volume(2);
        }
        assert_eq!(neighbors.disk.in_flight().len(), 63);
        neighbors.finish();
    }

    #[test]
    fn unflushed_writes_are_limited_while_they_delay_another_volumes_flushes() {
        let mut neighbors = Neighbors { writeback_time: Duration::from_micros(20), ..Neighbors::new() };
        neighbors.probe(Request::flush());
        neighbors.busy_depth = 1;

        let probe = |_| {
            neighbors.run_busy_volume(1000);
            neighbors.probe(Request::flush())
        };
        let latencies = Vec::from_iter((0..8).map(probe));

        assert!(
            latencies[0] > Duration::from_millis(19) && latencies[7] < Duration::from_millis(2),
            "{latencies:?}"
        );
        neighbors.finish();
    }

    #[test]
    fn error_of_an_added_flush_reaches_the_volumes_next_flush() {
        #[derive(Default)]
        struct Results(RefCell<Vec<bool>>);

        impl CompletionHandler for Results {
            fn complete(&self, _: u64, request: Request) {
                self.0.borrow_mut().push(request.result.is_ok());
            }
        }

        let mut neighbors = Neighbors { busy_depth: 1, ..Neighbors::new() };
        neighbors.scheduler.unflushed_limit.tighten(0);
        neighbors.step();
        while neighbors.disk.in_flight().first().is_none_or(|request| request.op != Op::Flush) {
            neighbors.busy_depth = 2;
            neighbors.step();
        }

        neighbors.disk.fail_request_now(neighbors.disk.in_flight()[0].id, block::IoErrorKind::Gone.into());
        neighbors.context.completions.run();
        neighbors.busy_depth = 0;

        let results = Rc::new(Results::default());
        for _ in 0..2 {
            let mut flush = Request::flush();
            flush.push_frame(Rc::clone(&results) as _, 0);
            neighbors.busy.submit(flush);

            while !neighbors.disk.in_flight().is_empty() {
                neighbors.step();
            }
        }
        assert_eq!(*results.0.borrow(), [false, true]);
    }

    #[test]
    fn fair_volume_keeps_the_device_contract() {
        let scheduler = Scheduler::new(|| Mono::ZERO);

        contract::check(Exceptions::default(), |disks| {
            Arc::new(FairVolume::new(disks.add(DEVICE_BYTES), &scheduler))
        });
    }
}
