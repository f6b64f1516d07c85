use std::time::Duration;

use base::Entropy;
use base::random::SeededRandom;
use block::{Buf, Bufs, CompletionHandler, ExtentState, WriteLossTracker, WritebackErrorCheck};
use proptest::prelude::*;

use super::*;

const BLOCK_BYTES: u64 = 512;

#[derive(Default)]
struct Sink(RefCell<Vec<(u64, Request)>>);
impl CompletionHandler for Sink {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// A simulated node with its context, its channel and its completed requests.
struct Node {
    device: FaultDevice,
    context: ChannelContext,
    channel: Rc<dyn Channel>,
    sink: Rc<Sink>,
}

impl Node {
    fn new(device: &FaultDevice) -> Self {
        let context = ChannelContext::in_memory_only();
        let channel = device.open(&context).unwrap();
        Node { device: device.clone(), context, channel, sink: Rc::default() }
    }

    fn submit(&self, token: u64, mut request: Request) {
        request.push_frame(Rc::clone(&self.sink) as Rc<dyn CompletionHandler>, token);
        self.channel.submit(request);
    }

    fn done(&self) -> Vec<(u64, Request)> {
        self.context.completions.run();
        self.sink.0.take()
    }

    /// Submits a request, runs the device until it is idle, and returns the completed request.
    fn run(&self, request: Request) -> Request {
        self.submit(0, request);
        while let Some(at) = self.device.next_due() {
            self.device.advance(at);
        }

        let mut done = self.done();
        assert_eq!(done.len(), 1);
        done.remove(0).1
    }

    fn write(&self, block: u64, fill: u8, fua: bool) -> Result<(), IoErrorKind> {
        self.run(Request::write(block * BLOCK_BYTES, bufs(&[fill; BLOCK_BYTES as usize]), fua))
            .result
            .map_err(|e| e.kind)
    }

    fn flush(&self) -> Result<(), IoErrorKind> {
        self.run(Request::flush()).result.map_err(|e| e.kind)
    }

    fn read(&self, block: u64) -> Result<u8, IoErrorKind> {
        let r = self.run(Request::read(block * BLOCK_BYTES, bufs(&[0xee; BLOCK_BYTES as usize])));
        r.result.map_err(|e| e.kind)?;
        assert!(r.bufs[0].iter().all(|&b| b == r.bufs[0][0]), "the block contains data from several writes");
        Ok(r.bufs[0][0])
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.context.completions.abandon();
    }
}

fn bufs(bytes: &[u8]) -> Bufs {
    std::iter::once(Buf::copy_of(bytes)).collect()
}

fn reliable_device() -> FaultDevice {
    FaultDevice::new(FaultConfig::reliable(1 << 20, BLOCK_BYTES as u32))
}

#[test]
fn crash_loses_unflushed_writes() {
    let d = reliable_device();
    let n = Node::new(&d);
    n.write(1, 1, false).unwrap();
    n.flush().unwrap();
    n.write(1, 2, false).unwrap();
    n.write(2, 3, true).unwrap();
    n.write(3, 4, false).unwrap();
    assert_eq!((n.read(1), n.read(2), n.read(3)), (Ok(2), Ok(3), Ok(4)));
    assert_eq!(d.unflushed_blocks(), 2);

    let report = d.crash(InFlightPolicy::Drop);
    assert_eq!((report.unflushed, report.persisted, report.older), (2, 0, 0));
    assert_eq!((n.read(1), n.read(2), n.read(3)), (Ok(1), Ok(3), Ok(0)));
}

#[test]
fn crash_may_persist_in_flight_writes() {
    let d = FaultDevice::new(FaultConfig {
        timing: Timing::Manual,
        ..FaultConfig::reliable(1 << 20, BLOCK_BYTES as u32)
    });

    let n = Node::new(&d);
    n.submit(0, Request::write(0, bufs(&[7; BLOCK_BYTES as usize]), false));
    assert_eq!(d.crash_with(CrashPolicy::KeepAll, InFlightPolicy::Fail).in_flight, 1);
    assert_eq!(n.done()[0].1.result, Err(IoError::new(IoErrorKind::Gone)));

    n.submit(0, Request::read(0, bufs(&[0; BLOCK_BYTES as usize])));
    assert_eq!(d.release_all(), 1);
    assert_eq!(n.done()[0].1.bufs[0][0], 7);
}

#[test]
fn held_requests_complete_in_release_order() {
    let d = FaultDevice::new(FaultConfig {
        timing: Timing::Manual,
        ..FaultConfig::reliable(1 << 20, BLOCK_BYTES as u32)
    });

    let a = Node::new(&d);
    let b = Node::new(&d);
    a.submit(10, Request::write(0, bufs(&[1; BLOCK_BYTES as usize]), false));
    b.submit(20, Request::write(0, bufs(&[2; BLOCK_BYTES as usize]), false));
    a.submit(30, Request::flush());

    let held = d.in_flight();
    assert_eq!(held.iter().map(|h| h.channel).collect::<Vec<_>>(), [0, 1, 0]);
    assert!(a.done().is_empty() && d.next_due().is_none());

    // The flush was submitted before either write completed, so it covers neither.
    assert!(d.release(held[2].id) && !d.release(held[2].id));
    assert!(d.release(held[1].id));
    assert!(d.fail_request_now(held[0].id, IoErrorKind::Medium.into()));
    assert_eq!(
        a.done().iter().map(|(t, r)| (*t, r.result.is_ok())).collect::<Vec<_>>(),
        [(30, true), (10, false)]
    );
    assert_eq!(b.done()[0].0, 20);
    assert_eq!(d.unflushed_blocks(), 1);
}

#[test]
fn requests_are_reordered_in_virtual_time() {
    let d = FaultDevice::new(FaultConfig::harsh(1 << 20, BLOCK_BYTES as u32, 3));
    let n = Node::new(&d);

    for i in 0..32 {
        n.submit(i, Request::read(i * BLOCK_BYTES, bufs(&[0; BLOCK_BYTES as usize])));
    }

    assert_eq!(d.advance(Mono::from_nanos(1000)), 0, "no request may complete before the minimum latency");
    assert_eq!(d.advance(Mono::from_nanos(1_000_000_000)), 32);

    let order: Vec<u64> = n.done().iter().map(|d| d.0).collect();
    assert!(!order.is_sorted(), "{order:?}");
    assert_eq!(order.len(), 32);
}

#[test]
fn injected_errors_honor_range_and_count() {
    let d = reliable_device();
    let n = Node::new(&d);
    let bad = d.inject(
        Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium))
            .within(BLOCK_BYTES..2 * BLOCK_BYTES),
    );

    assert_eq!((n.read(0), n.read(1), n.read(2)), (Ok(0), Err(IoErrorKind::Medium), Ok(0)));
    let r = n.run(Request::read(0, bufs(&[0; 4 * BLOCK_BYTES as usize])));
    assert_eq!(r.result, Err(IoError::at(IoErrorKind::Medium, BLOCK_BYTES)));

    d.clear(bad);
    assert_eq!(n.read(1), Ok(0));

    d.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::NoSpace)).times(2));
    assert_eq!(n.write(0, 1, false), Err(IoErrorKind::NoSpace));
    assert_eq!(n.write(0, 1, false), Err(IoErrorKind::NoSpace));
    assert_eq!(n.write(0, 1, false), Ok(()));
}

#[test]
fn failed_write_may_be_applied_up_to_faulty_block() {
    let d = reliable_device();
    let n = Node::new(&d);
    d.inject(
        Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium))
            .within(2 * BLOCK_BYTES..3 * BLOCK_BYTES),
    );
    assert!(n.run(Request::write(0, bufs(&[5; 4 * BLOCK_BYTES as usize]), false)).result.is_err());
    assert_eq!((n.read(1), n.read(2), n.read(3)), (Ok(5), Ok(0), Ok(0)));
}

#[test]
fn failed_flush_loses_writes_although_next_flush_succeeds() {
    let d = reliable_device();
    let n = Node::new(&d);

    for b in 0..64 {
        n.write(b, 9, false).unwrap();
    }

    d.inject(Fault::whole_device(FaultScope::Flushes, FaultEffect::Fail(IoErrorKind::Medium)).times(1));
    assert_eq!(n.flush(), Err(IoErrorKind::Medium));
    assert_eq!(n.flush(), Ok(()));
    assert!((0..64).all(|b| n.read(b) == Ok(9)), "the cache must still hold the blocks");

    d.crash_with(CrashPolicy::KeepAll, InFlightPolicy::Drop);
    let survived = (0..64).filter(|&b| n.read(b) == Ok(9)).count();
    assert!(survived > 0 && survived < 64, "{survived} of 64 blocks survived");
}

#[test]
fn stall_holds_request_until_cleared() {
    let d = reliable_device();
    let n = Node::new(&d);
    let stall = d.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall).times(1));
    n.submit(1, Request::write(0, bufs(&[1; BLOCK_BYTES as usize]), false));
    assert_eq!(n.write(1, 2, false), Ok(()), "only the first write is stalled");
    assert_eq!(d.in_flight().len(), 1);

    d.clear(stall);
    d.advance(Mono::ZERO);
    assert_eq!(n.done()[0].0, 1);
    assert_eq!(n.read(0), Ok(1));
}

#[test]
fn removed_disk_fails_all_requests_until_restored() {
    let d = FaultDevice::new(FaultConfig {
        timing: Timing::Manual,
        ..FaultConfig::reliable(1 << 20, BLOCK_BYTES as u32)
    });

    let n = Node::new(&d);
    n.submit(1, Request::flush());
    d.set_unplugged(true);
    n.submit(2, Request::flush());

    let kinds: Vec<_> = n.done().into_iter().map(|(t, r)| (t, r.result.map_err(|e| e.kind))).collect();
    assert_eq!(kinds, [(1, Err(IoErrorKind::Gone)), (2, Err(IoErrorKind::Gone))]);
    assert!(d.open(&ChannelContext::in_memory_only()).is_err());

    d.set_unplugged(false);
    n.submit(3, Request::flush());
    assert!(d.release_all() == 1 && n.done()[0].1.result.is_ok());
}

#[test]
fn silent_faults_corrupt_data_without_error() {
    let d = reliable_device();
    let n = Node::new(&d);
    n.write(0, 1, true).unwrap();
    d.inject_bit_rot(0, BLOCK_BYTES);

    let r = n.run(Request::read(0, bufs(&[0; BLOCK_BYTES as usize])));
    assert!(r.result.is_ok());
    assert_eq!(r.bufs[0].iter().map(|b| (b ^ 1).count_ones()).sum::<u32>(), 1, "exactly one bit is flipped");

    d.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::SilentDrop).times(1));
    assert_eq!((n.write(1, 7, true), n.read(1)), (Ok(()), Ok(0)));

    d.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Corrupt).times(1));
    let r = n.run(Request::write(2 * BLOCK_BYTES, bufs(&[0; 2 * BLOCK_BYTES as usize]), true));
    assert!(r.result.is_ok());

    let mut medium = [0; 2 * BLOCK_BYTES as usize];
    d.medium(2 * BLOCK_BYTES, &mut medium);
    assert_eq!(
        medium.iter().map(|b| b.count_ones()).sum::<u32>(),
        2,
        "exactly one bit is flipped in each block"
    );
}

#[test]
fn ignored_flush_loses_data_on_crash() {
    let d = reliable_device();
    let n = Node::new(&d);
    d.lie_on_flush(true);
    n.write(0, 1, true).unwrap();
    n.flush().unwrap();
    d.crash(InFlightPolicy::Drop);
    assert_eq!(n.read(0), Ok(0));
}

#[test]
fn discard_and_write_zeroes_are_mapped_as_holes() {
    let d = reliable_device();
    let n = Node::new(&d);
    assert!(n.run(Request::write(0, bufs(&[1; 16384]), true)).result.is_ok());
    assert!(n.run(Request::new(Op::Discard, 4096, 4096)).result.is_ok());
    assert!(n.run(Request::new(Op::WriteZeroes { unmap: true }, 8192, 4096)).result.is_ok());

    let map = n.run(Request::new(Op::Map, 0, 16384)).extents;
    use ExtentState::{Hole, Mapped};

    assert_eq!(
        map.iter().map(|e| (e.len, e.state)).collect::<Vec<_>>(),
        [(4096, Mapped), (8192, Hole), (4096, Mapped)]
    );

    d.crash(InFlightPolicy::Drop);
    assert_eq!(n.read(8), Ok(1), "a discard is volatile like any other write");
}

#[test]
fn requests_of_dropped_channel_execute_without_completion() {
    let d = FaultDevice::new(FaultConfig {
        timing: Timing::Manual,
        ..FaultConfig::reliable(1 << 20, BLOCK_BYTES as u32)
    });

    let a = Node::new(&d);
    let b = Node::new(&d);
    a.submit(1, Request::write(0, bufs(&[6; BLOCK_BYTES as usize]), false));

    let sink = Rc::clone(&a.sink);
    drop(a);
    assert_eq!(d.release_all(), 1);
    assert!(sink.0.borrow().is_empty());

    b.submit(2, Request::read(0, bufs(&[0; BLOCK_BYTES as usize])));
    d.release_all();
    assert_eq!(b.done()[0].1.bufs[0][0], 6);
}

#[test]
fn writes_tear_only_at_configured_granularity() {
    let config = FaultConfig {
        crash: CrashPolicy::AnyOrder(TearGranularity::Physical),
        ..FaultConfig::reliable(1 << 20, BLOCK_BYTES as u32)
    };

    let mut torn = 0;
    let mut logical = 0;

    for seed in 0..200 {
        for tear in [TearGranularity::Physical, TearGranularity::Logical, TearGranularity::Never] {
            let d = FaultDevice::new(FaultConfig { seed, crash: CrashPolicy::AnyOrder(tear), ..config });
            let n = Node::new(&d);
            assert!(n.run(Request::write(0, bufs(&[1; 16384]), false)).result.is_ok());

            d.crash(InFlightPolicy::Drop);
            let blocks: Vec<u8> = (0..32).map(|b| n.read(b).unwrap()).collect();
            let whole = |n: usize| blocks.chunks(n).all(|c| c.iter().all(|b| *b == c[0]));

            match tear {
                TearGranularity::Physical => {
                    assert!(whole(8), "{blocks:?}");
                    torn += u32::from(!whole(32));
                }
                TearGranularity::Logical => logical += u32::from(!whole(8)),
                TearGranularity::Never => assert!(whole(32)),
            }
        }
    }

    assert!(
        torn > 20 && logical > 20,
        "{torn} writes were torn at physical blocks, {logical} at logical blocks"
    );
}

/// A seeded random workload. Its methods return `Err` if the oracle finds a violation.
struct Workload {
    device: FaultDevice,
    /// If set, the nodes access the disk through a [`WriteLossTracker`]. The value says whether the disk reports writeback errors to
    /// the tracker.
    loss_tracking: Option<bool>,
    nodes: Vec<Node>,
    oracle: Oracle,
    random: SeededRandom,
    now: Mono,
    next: u64,
    waiting: BTreeMap<u64, PendingKind>,
    trace: u64,
}

enum PendingKind {
    Write(WriteToken),
    Discard(WriteToken),
    Read(ReadToken),
    Flush(FlushToken),
}

const BLOCKS: u64 = 64;

impl Workload {
    fn new(config: FaultConfig) -> Self {
        let device = FaultDevice::new(config);
        Workload {
            nodes: (0..2).map(|_| Node::new(&device)).collect(),
            device,
            loss_tracking: None,
            oracle: Oracle::new(BLOCK_BYTES as usize),
            random: SeededRandom::new(config.seed),
            now: Mono::ZERO,
            next: 0,
            waiting: BTreeMap::new(),
            trace: 0,
        }
    }

    /// Creates a workload that uses a loss tracker, so every successful flush must be durable, whatever the disk loses.
    fn guarded(config: FaultConfig, reports_errors: bool) -> Self {
        let mut w = Workload::new(config);
        w.oracle = w.oracle.strict();
        w.loss_tracking = Some(reports_errors);
        w.guard();
        w
    }

    /// Reopens the device through a new loss tracker.
    fn guard(&mut self) {
        let Some(reports_errors) = self.loss_tracking else { return };
        let loss_tracker = Arc::new(WriteLossTracker::default());

        for node in &mut self.nodes {
            let device = self.device.clone();
            let error_check: Option<WritebackErrorCheck> =
                if reports_errors { Some(Box::new(move || device.take_writeback_error())) } else { None };
            let lower = self.device.open(&node.context).unwrap();

            node.channel = loss_tracker.guard(lower, self.device.features().volatile_cache, error_check);
        }
    }

    fn range(&mut self) -> std::ops::Range<u64> {
        let from = self.random.below(BLOCKS);
        from..(from + 1 + self.random.below(12)).min(BLOCKS)
    }

    fn submit(&mut self) {
        let r = self.range();
        let offset = r.start * BLOCK_BYTES;
        let len = (r.end - r.start) * BLOCK_BYTES;

        let (waiting, request) = match self.random.below(16) {
            0..6 => {
                let fua = self.random.below(4) == 0;
                let (token, data) = self.oracle.write(r, fua);
                (PendingKind::Write(token), Request::write(offset, bufs(&data), fua))
            }
            6..12 => {
                (PendingKind::Read(self.oracle.read(r)), Request::read(offset, bufs(&vec![0; len as usize])))
            }
            12..14 => (PendingKind::Flush(self.oracle.flush()), Request::flush()),
            14 if self.loss_tracking.is_none() => {
                (PendingKind::Discard(self.oracle.zero(r)), Request::new(Op::Discard, offset, len))
            }
            _ => (
                PendingKind::Write(self.oracle.zero(r)),
                Request::new(Op::WriteZeroes { unmap: true }, offset, len),
            ),
        };

        let node = self.random.below(self.nodes.len() as u64) as usize;
        self.nodes[node].submit(self.next, request);
        self.waiting.insert(self.next, waiting);
        self.next += 1;
    }

    fn process_completions(&mut self) -> Result<(), Violation> {
        let mut done: Vec<_> = self.nodes.iter().flat_map(Node::done).collect();

        // A read that completes together with a failed flush can see the evictions that the failure caused, so process failures first.
        done.sort_by_key(|(_, r)| (r.result.is_ok(), r.op == Op::Read));
        for (token, request) in done {
            let ok = request.result.is_ok();
            self.trace = self.trace.rotate_left(5) ^ token ^ self.now.as_nanos() ^ u64::from(ok);

            match self.waiting.remove(&token).expect("completed twice") {
                PendingKind::Write(t) => self.oracle.write_done(t, ok),
                PendingKind::Discard(t) => self.oracle.discard_done(t),
                PendingKind::Flush(t) => self.oracle.flush_done(t, ok),
                PendingKind::Read(t) if ok => self.oracle.read_done(t, &request.bufs[0])?,
                PendingKind::Read(t) => self.oracle.read_failed(t),
            }
        }

        Ok(())
    }

    fn crash(&mut self) -> Result<(), Violation> {
        self.device.crash(InFlightPolicy::Drop);
        self.waiting.clear();

        let mut medium = vec![0; (BLOCKS * BLOCK_BYTES) as usize];
        self.device.medium(0, &mut medium);

        for (b, bytes) in medium.chunks(BLOCK_BYTES as usize).enumerate() {
            let stamp = self.oracle.check_after_crash(b as u64, bytes)?;
            self.trace = self.trace.rotate_left(7) ^ stamp.0;
        }

        self.oracle.crashed();
        self.guard();
        Ok(())
    }

    fn run(&mut self, steps: u32, faults: bool) -> Result<u64, Violation> {
        for _ in 0..steps {
            match self.random.below(100) {
                0..2 => {
                    self.process_completions()?;
                    self.crash()?;
                }
                2..4 if faults => {
                    let on = [
                        FaultScope::Reads,
                        FaultScope::Writes,
                        FaultScope::Flushes,
                        FaultScope::All,
                        FaultScope::WriteBack,
                    ];

                    let on = on[self.random.below(if self.loss_tracking.is_some() { 5 } else { 4 }) as usize];
                    let effect = [
                        FaultEffect::Fail(IoErrorKind::Medium),
                        FaultEffect::Fail(IoErrorKind::NoSpace),
                        FaultEffect::Stall,
                        FaultEffect::Delay(Duration::from_millis(5)),
                    ][self.random.below(4) as usize];

                    let r = self.range();
                    let times = 1 + self.random.below(4) as u32;
                    self.device.inject(
                        Fault::whole_device(on, effect)
                            .within(r.start * BLOCK_BYTES..r.end * BLOCK_BYTES)
                            .times(times),
                    );
                }
                4..6 => self.device.clear_all(),
                6..50 => self.submit(),
                _ => {
                    self.now = self.now + Duration::from_micros(self.random.below(200));
                    self.device.advance(self.now);
                    self.process_completions()?;
                }
            }
        }
        Ok(self.trace)
    }
}

fn config(seed: u64) -> FaultConfig {
    let harsh = FaultConfig::harsh(BLOCKS * BLOCK_BYTES, BLOCK_BYTES as u32, seed);
    match seed % 4 {
        0 => FaultConfig { volatile_cache: false, ..harsh },
        1 => FaultConfig { crash: CrashPolicy::Any(TearGranularity::Logical), ..harsh },
        2 => FaultConfig { evict_after_flush_error: true, ..harsh },
        _ => harsh,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(300) })]

    #[test]
    fn faulty_disk_contents_satisfy_oracle(seed: u64) {
        let trace = Workload::new(config(seed)).run(600, true);
        prop_assert!(trace.is_ok(), "seed {seed}: {}", trace.unwrap_err());
        prop_assert_eq!(trace, Workload::new(config(seed)).run(600, true), "seed {} does not replay", seed);
    }
}

/// A successful flush or FUA write is always durable, regardless of earlier failures and of which caller saw them.
#[test]
fn guard_keeps_flushes_durable_on_disk_that_forgets_errors() {
    let run = |seed, reports_errors| Workload::guarded(config(seed), reports_errors).run(600, true);
    for seed in 0..100 {
        assert_eq!(run(seed, true).map(drop), Ok(()), "seed {seed}");
    }

    let found = (0..100).filter(|&seed| run(seed, false).is_err()).count();
    assert!(found > 5, "only {found} of 100 seeds lose data without writeback error reports");
}

/// Returns the number of seeds, out of 100, for which the oracle finds a violation.
fn count_violating_seeds(prepare: impl Fn(&FaultDevice)) -> usize {
    let one = |seed| {
        let mut w = Workload::new(FaultConfig::harsh(BLOCKS * BLOCK_BYTES, BLOCK_BYTES as u32, seed));
        prepare(&w.device);
        w.run(600, false).is_err()
    };
    (0..100).filter(|&s| one(s)).count()
}

fn inject(device: &FaultDevice, fault: Fault) {
    let _ = device.inject(fault);
}

#[test]
fn oracle_detects_ignored_flushes_lost_writes_and_corruption() {
    assert_eq!(count_violating_seeds(|_| {}), 0);
    assert!(count_violating_seeds(|d| d.lie_on_flush(true)) > 80);
    assert!(
        count_violating_seeds(|d| inject(
            d,
            Fault::whole_device(FaultScope::Writes, FaultEffect::SilentDrop).times(3)
        )) > 50
    );
    assert!(
        count_violating_seeds(|d| inject(
            d,
            Fault::whole_device(FaultScope::Writes, FaultEffect::Corrupt).times(3)
        )) > 50
    );
    assert!(
        count_violating_seeds(|d| inject(
            d,
            Fault::whole_device(FaultScope::Reads, FaultEffect::Corrupt).times(1)
        )) > 80
    );
    assert!(
        count_violating_seeds(|d| inject(
            d,
            Fault::whole_device(FaultScope::Flushes, FaultEffect::SilentDrop)
        )) > 40
    );
}

#[test]
fn oracle_flags_read_of_refused_write() {
    let mut o = Oracle::new(512);
    let (w, data) = o.write(0..1, false);
    o.write_rejected(w);

    let r = o.read(0..1);
    assert_eq!(
        o.read_done(r, &data),
        Err(Violation { block: 0, actual: Some(Stamp(1)), legal: vec![Stamp(0)] })
    );

    let f = o.flush();
    o.flush_lost(f);
    o.flush_done(f, true);
    assert_eq!(o.after_crash(0), [Stamp(0)]);
}

#[test]
fn oracle_prunes_superseded_versions() {
    let mut o = Oracle::new(512);
    for _ in 0..1000 {
        let (w, _) = o.write(0..4, true);
        o.write_done(w, true);
    }

    assert_eq!(o.after_crash(0).len(), 1);
    assert_eq!(format!("{o:?}").matches("WriteRecord {").count(), 4, "one version for each block");
}

#[test]
fn device_is_shared_between_threads() {
    let d = reliable_device();
    let other = d.clone();
    std::thread::scope(|s| {
        s.spawn(move || {
            let n = Node::new(&other);
            n.write(0, 3, false).unwrap();
        });
    });
    assert_eq!(Node::new(&d).read(0), Ok(3));
}

#[test]
fn gate_keeps_the_device_contract() {
    contract::check(contract::Exceptions::default(), |disks| {
        let gate = Arc::new(block::Gate::new(block::FencedReads::Refused));
        assert!(gate.set(block::GateState::Open { epoch: 1 }));

        Arc::new(block::GatedDevice::new(disks.add(contract::DEVICE_BYTES), gate))
    });
}

#[test]
fn memory_device_keeps_the_device_contract() {
    let device = block::MemoryDevice::new(contract::DEVICE_BYTES, 512);

    contract::check_from_outside(&device, &contract::Client::open(&device));
}
