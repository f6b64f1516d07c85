//! Uses a pool's volumes from several threads, and checks every read with an oracle. The disks lose cached writes, tear writes
//! and lose power.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{
    BlockDevice, Bufs, Channel, ChannelContext, CompletionHandler, Features, Geometry, Op, Request,
    ResizeWatcher,
};
use world::disk::{CrashPolicy, FlushToken, InFlightPolicy, Oracle, ReadToken, WriteToken};
use world::{FaultConfig, FaultDevice};

use super::*;
use crate::thin::state::sharing::ShareSource;
use crate::thin::{DataIo, PoolMessage, Replay, ReplayIo, ThinVolume, WriteLog};

pub(super) const BLOCK: u64 = 4096;
/// The size of a volume: 32 pool blocks.
pub(super) const SIZE: u64 = 2 << 20;

#[derive(Default)]
pub(super) struct CompletionSink(pub RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for CompletionSink {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

pub(super) struct SimHost {
    /// The channel contexts of two simulated threads.
    pub threads: [ChannelContext; 2],
    pub metadata: FaultDevice,
    pub data: FaultDevice,
    /// The part of `data` that holds the write log, at its end.
    pub log: Range<u64>,
    pub has_durable_mappings: bool,
    /// The unit of a simulation's requests.
    pub sector_bytes: u64,
    /// A simulation enables partial blocks when it opens the pool for this time.
    pub partial_blocks_from: Option<usize>,
    pub completed: Rc<CompletionSink>,
    pub now: Cell<Mono>,
    pub tokens: Cell<u64>,
}

impl SimHost {
    pub fn new(seed: u64, data_bytes: u64) -> SimHost {
        SimHost {
            threads: [ChannelContext::in_memory_only(), ChannelContext::in_memory_only()],
            metadata: FaultDevice::new(FaultConfig::harsh(1 << 20, 512, seed * 2)),
            data: FaultDevice::new(FaultConfig::harsh(data_bytes, 512, seed * 2 + 1)).with_fast_reads(),
            log: 0..0,
            has_durable_mappings: false,
            sector_bytes: BLOCK,
            partial_blocks_from: None,
            completed: Rc::default(),
            now: Cell::new(Mono::ZERO),
            tokens: Cell::new(0),
        }
    }

    pub fn with_log(seed: u64, data_bytes: u64, log_bytes: u64) -> SimHost {
        let host = SimHost::new(seed, data_bytes + log_bytes);

        SimHost { log: data_bytes..data_bytes + log_bytes, has_durable_mappings: true, ..host }
    }

    pub fn step(&self) {
        self.now.set(self.now.get() + Duration::from_micros(50));
        self.metadata.advance(self.now.get());
        self.data.advance(self.now.get());

        for thread in &self.threads {
            thread.completions.run();
            thread.notifications.dispatch();
        }
    }

    pub fn run_for_a_while(&self) {
        for _ in 0..2000 {
            self.step();
        }
    }

    pub fn submit(&self, channel: &dyn Channel, mut request: Request) -> u64 {
        self.tokens.set(self.tokens.get() + 1);
        request.push_frame(Rc::clone(&self.completed) as Rc<dyn CompletionHandler>, self.tokens.get());
        channel.submit(request);
        self.tokens.get()
    }

    pub fn run_request(&self, channel: &dyn Channel, request: Request) -> Request {
        let token = self.submit(channel, request);
        for _ in 0..200_000 {
            let at =
                self.completed.0.borrow().iter().position(|(completed_token, _)| *completed_token == token);
            if let Some(at) = at {
                return self.completed.0.borrow_mut().swap_remove(at).1;
            }

            self.step();
        }

        panic!("a request hangs");
    }

    pub fn pool(&self, options: PoolOptions) -> Arc<Pool> {
        if !self.log.is_empty() {
            let (pool, replay) = self.replay(options, self).unwrap();
            assert!(replay.lost.is_empty() && !replay.has_lost_batch, "a crash is not damage: {replay:?}");
            return pool;
        }

        let metadata = Arc::new(self.metadata.clone());
        let data = Arc::new(self.data.clone());
        Pool::open(metadata, data, options, &mut self.io()).unwrap()
    }

    pub fn replay(
        &self,
        options: PoolOptions,
        io: &dyn ReplayIo,
    ) -> Result<(Arc<Pool>, Replay), crate::thin::PoolOpenError> {
        let window = |bytes| Arc::new(Window(self.data.clone(), bytes));
        let first_epoch = SeededRandom::new(self.tokens.get()).next_u64();
        let log = WriteLog { device: window(self.log.clone()), io, first_epoch };

        Pool::open_with_log(
            Arc::new(self.metadata.clone()),
            window(0..self.log.start),
            log,
            options,
            &mut self.io(),
        )
    }

    fn run_on_data(&self, request: Request) -> Result<Request, IoError> {
        let done = self.run_request(&*self.data.open(&self.threads[0])?, request);

        done.result.map(|()| done)
    }

    /// Returns blocking I/O that keeps the other simulated threads running while it waits.
    pub fn io(&self) -> Box<PoolIoFn<'_>> {
        let context = ChannelContext {
            completions: self.threads[0].completions.clone(),
            ..ChannelContext::in_memory_only()
        };

        let metadata = self.metadata.open(&context).unwrap();
        let data = self.data.open(&context).unwrap();
        Box::new(move |pool_request| {
            if matches!(pool_request, PoolIoRequest::Pause) {
                self.step();
                return Ok(Buf::zeroed(0));
            }

            perform(pool_request, |device, request| {
                let to = if device == PoolDevice::Data { &data } else { &metadata };
                self.run_request(&**to, request)
            })
        })
    }

    pub fn open(&self, pool: &Arc<Pool>, volume: u32) -> [Rc<dyn Channel>; 2] {
        let thin = ThinVolume::new(Arc::clone(pool), volume, SIZE);
        let thin = if self.has_durable_mappings { thin.with_durable_mappings() } else { thin };
        [0, 1].map(|thread| thin.open(&self.threads[thread]).unwrap())
    }

    pub fn crash(&mut self) {
        self.metadata.crash(InFlightPolicy::Drop);
        self.data.crash(InFlightPolicy::Drop);
        self.restart_threads();
    }

    pub fn crash_with(&mut self, policy: CrashPolicy) {
        self.metadata.crash_with(policy, InFlightPolicy::Drop);
        self.data.crash_with(policy, InFlightPolicy::Drop);
        self.restart_threads();
    }

    /// Makes the completed writes durable, as they are for a node that takes over.
    pub fn fail_over(&mut self) {
        self.flush_completed_writes();
        self.crash();
    }

    pub fn flush_completed_writes(&self) {
        for disk in [&self.metadata, &self.data] {
            let flush = Request::flush();
            let context = ChannelContext::in_memory_only();
            let before = Vec::from_iter(disk.in_flight().iter().map(|held| held.id));
            let channel = disk.open(&context).unwrap();

            channel.submit(flush);
            for held in disk.in_flight().iter().filter(|held| !before.contains(&held.id)) {
                disk.release(held.id);
            }
        }
    }

    fn restart_threads(&mut self) {
        for thread in self.threads.iter() {
            thread.completions.abandon();
        }

        for (_, request) in self.completed.0.take() {
            request.abandon();
        }

        self.threads = [ChannelContext::in_memory_only(), ChannelContext::in_memory_only()];
    }

    /// Asserts that the metadata on stable storage is consistent.
    pub fn check(&self) {
        let mut bytes = vec![0; 1 << 20];
        self.metadata.medium(0, &mut bytes);
        check::check(&bytes);
    }
}

impl ReplayIo for SimHost {
    fn read_log(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        let read = Request::read(self.log.start + offset, Bufs::from_iter([Buf::zeroed(len)]));

        Ok(self.run_on_data(read)?.bufs.remove(0))
    }
}

impl DataIo for SimHost {
    fn read_data(&self, ranges: &[Range<u64>]) -> Vec<Result<Buf, IoError>> {
        let read = |range: &Range<u64>| {
            let bufs = Bufs::from_iter([Buf::zeroed((range.end - range.start) as usize)]);

            Ok(self.run_on_data(Request::read(range.start, bufs))?.bufs.remove(0))
        };

        ranges.iter().map(read).collect()
    }

    fn write_data(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
        for (offset, bytes) in writes {
            self.run_on_data(Request::write(*offset, Bufs::from_iter([Buf::copy_of(bytes)]), false))?;
        }

        Ok(())
    }
}

/// A part of a disk.
#[derive(Debug)]
struct Window(FaultDevice, Range<u64>);

struct WindowChannel(Rc<dyn Channel>, u64);

impl Channel for WindowChannel {
    fn submit(&self, mut request: Request) {
        request.offset += if request.op == Op::Flush { 0 } else { self.1 };
        self.0.submit(request);
    }

    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<block::FastRead> {
        self.0.read_now(self.1 + offset, len, lend)
    }
}

impl BlockDevice for Window {
    fn geometry(&self) -> Geometry {
        Geometry { size_bytes: self.1.end - self.1.start, ..self.0.geometry() }
    }

    fn features(&self) -> Features {
        self.0.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(WindowChannel(self.0.open(context)?, self.1.start)))
    }

    fn watch_size(&self, _: std::sync::Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::new(self.0.clone())]
    }
}

/// Stops a replay or a merge after its first writes.
struct InterruptedReplay<'a>(&'a SimHost);

impl ReplayIo for InterruptedReplay<'_> {
    fn read_log(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        self.0.read_log(offset, len)
    }
}

impl DataIo for InterruptedReplay<'_> {
    fn read_data(&self, ranges: &[Range<u64>]) -> Vec<Result<Buf, IoError>> {
        self.0.read_data(ranges)
    }

    fn write_data(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
        self.0.write_data(writes).and(Err(block::IoErrorKind::Fenced.into()))
    }
}

/// A request in flight, with its volume and oracle token.
enum PendingIo {
    Write(u32, WriteToken),
    Discard(u32, WriteToken),
    Read(u32, ReadToken),
    Flush(u32, FlushToken),
}

/// The users of the volumes, with an oracle for each volume.
#[derive(Default)]
pub(super) struct Workload {
    volumes: BTreeMap<u32, (Oracle, [Rc<dyn Channel>; 2])>,
    pending: BTreeMap<u64, PendingIo>,
}

pub(super) fn blocks(random: &mut SeededRandom) -> Range<u64> {
    let max_len = if random.below(6) == 0 { 120 } else { 12 };
    let len = 1 + random.below(max_len);
    let start = random.below(SIZE / BLOCK - len + 1);
    start..start + len
}

/// Small sectors make most requests unaligned, and concentrate them, so that they meet in the same subblocks.
fn sectors(random: &mut SeededRandom, sector_bytes: u64) -> Range<u64> {
    let Range { start, end } = blocks(random);
    let scale = if random.below(4) == 0 { BLOCK / sector_bytes } else { 1 };

    start * scale..end * scale
}

impl Workload {
    fn submit_io(&mut self, host: &SimHost, random: &mut SeededRandom) {
        let Some(at) = (random.next_u64() as usize).checked_rem(self.volumes.len()) else { return };
        let Some((&volume, (oracle, channels))) = self.volumes.iter_mut().nth(at) else { return };
        let range = sectors(random, host.sector_bytes);
        let offset = range.start * host.sector_bytes;
        let len = (range.end - range.start) * host.sector_bytes;

        if let Some(block::FastRead::Bytes(data)) = channels[0].read_now(offset, len as u32, true) {
            let token = oracle.read(range.clone());
            oracle.read_done(token, &data).unwrap_or_else(|mismatch| panic!("volume {volume}: {mismatch}"));
        }

        let (pending, request) = match random.below(16) {
            0 => (PendingIo::Flush(volume, oracle.flush()), Request::flush()),
            1 => (PendingIo::Discard(volume, oracle.zero(range)), Request::new(Op::Discard, offset, len)),
            2 => {
                let op = Op::WriteZeroes { unmap: random.below(2) == 0 };
                (PendingIo::Write(volume, oracle.zero(range)), Request::new(op, offset, len))
            }
            3..8 => {
                let bufs = Bufs::from_iter([Buf::zeroed(len as usize / 2), Buf::zeroed(len as usize / 2)]);
                (PendingIo::Read(volume, oracle.read(range)), Request::read(offset, bufs))
            }
            _ => {
                let fua = random.below(6) == 0;
                let (token, bytes) = oracle.write(range, fua);
                (
                    PendingIo::Write(volume, token),
                    Request::write(offset, Bufs::from_iter([Buf::copy_of(&bytes)]), fua),
                )
            }
        };

        let token = host.submit(&*channels[random.next_u64() as usize % 2], request);
        self.pending.insert(token, pending);
    }

    fn collect_completions(&mut self, host: &SimHost) {
        for (token, request) in host.completed.0.take() {
            assert_eq!(request.result, Ok(()), "{request:?}");
            let pending = self.pending.remove(&token).unwrap();
            let (PendingIo::Write(volume, _)
            | PendingIo::Discard(volume, _)
            | PendingIo::Read(volume, _)
            | PendingIo::Flush(volume, _)) = pending;

            let oracle = &mut self.volumes.get_mut(&volume).unwrap().0;
            match pending {
                PendingIo::Write(_, token) => oracle.write_done(token, true),
                PendingIo::Discard(_, token) => oracle.discard_done(token),
                PendingIo::Flush(_, token) => oracle.flush_done(token, true),
                PendingIo::Read(_, token) => {
                    let bytes = Vec::from_iter(request.bufs.iter().map(|buf| &**buf)).concat();
                    oracle
                        .read_done(token, &bytes)
                        .unwrap_or_else(|mismatch| panic!("volume {volume}: {mismatch}"));
                }
            }
        }
    }

    /// Runs until all requests have completed.
    fn settle(&mut self, host: &SimHost) {
        for _ in 0..200_000 {
            if self.pending.is_empty() {
                return;
            }

            host.step();
            self.collect_completions(host);
        }
        panic!("{} requests hang", self.pending.len());
    }

    fn read_all(&mut self, host: &SimHost) {
        for (volume, (oracle, channels)) in &mut self.volumes {
            let token = oracle.read(0..SIZE / host.sector_bytes);
            let read = host
                .run_request(&*channels[0], Request::read(0, Bufs::from_iter([Buf::zeroed(SIZE as usize)])));
            read.result.unwrap();
            oracle
                .read_done(token, &read.bufs[0])
                .unwrap_or_else(|mismatch| panic!("volume {volume}: {mismatch}"));
        }
    }

    /// Replaces a volume's contents with another's.
    fn share(&mut self, host: &SimHost, random: &mut SeededRandom) {
        let mut pick = || self.volumes.keys().nth(random.next_u64() as usize % 4).copied();
        let (Some(source), Some(destination)) = (pick(), pick()) else { return };
        self.settle(host);

        let request = Request::new(
            Op::Share { volume: ShareSource { volume: source, epoch: 0 }.pack(), offset: 0 },
            0,
            SIZE,
        );
        match host.run_request(&*self.volumes[&destination].1[0], request).result {
            Ok(()) => self.volumes.get_mut(&destination).unwrap().0 = self.volumes[&source].0.clone(),
            Err(error) => assert_eq!(error.kind, block::IoErrorKind::Unsupported),
        }
    }

    fn change_volumes(&mut self, host: &SimHost, pool: &Arc<Pool>, random: &mut SeededRandom) {
        let free = (0..4).find(|volume| !self.volumes.contains_key(volume));
        let existing = self.volumes.keys().nth(random.next_u64() as usize % 4).copied();
        match (free, existing) {
            (Some(volume), Some(origin)) => {
                // The origin must have no writes in flight.
                self.settle(host);
                pool.execute_message(PoolMessage::CreateSnap { volume, origin }, &mut host.io()).unwrap();

                let oracle = self.volumes[&origin].0.clone();
                self.volumes.insert(volume, (oracle, host.open(pool, volume)));
            }
            (Some(volume), None) => {
                pool.execute_message(PoolMessage::CreateThin(volume), &mut host.io()).unwrap();
                self.volumes
                    .insert(volume, (Oracle::new(host.sector_bytes as usize), host.open(pool, volume)));
            }
            (None, Some(volume)) => {
                self.settle(host);
                self.volumes.remove(&volume);
                pool.execute_message(PoolMessage::Delete(volume), &mut host.io()).unwrap();
            }
            (None, None) => {}
        }
    }
}

pub(super) fn simulate(seed: u64, mut host: SimHost) {
    let mut random = SeededRandom::new(seed);
    let mut workload = Workload::default();

    for round in 0..4 {
        if !host.log.is_empty() && random.below(3) == 0 {
            drop(host.replay(PoolOptions::default(), &InterruptedReplay(&host)));
            host.crash();
        }

        let pool = host.pool(PoolOptions::default());
        for (volume, (_, channels)) in &mut workload.volumes {
            *channels = host.open(&pool, *volume);
        }

        workload.read_all(&host);
        let steps = random.below(800);

        for step in 0..steps {
            if host.partial_blocks_from.is_some_and(|first| (round, step) >= (first, steps / 8))
                && !pool.has_partial_blocks()
            {
                pool.enable_partial_blocks(&mut host.io()).unwrap();
            }

            match random.below(60) {
                0 => workload.change_volumes(&host, &pool, &mut random),
                1 => pool.discard_freed(16, &mut host.io()),
                2..20 => workload.submit_io(&host, &mut random),
                20 if random.below(4) == 0 => {
                    drop(pool.merge_step(&InterruptedReplay(&host), &mut host.io()));
                }
                20 => drop(pool.merge_step(&host, &mut host.io()).unwrap()),
                22 if random.below(2) == 0 => workload.share(&host, &mut random),
                21 if random.below(3) == 0 => pool.commit(&mut host.io()).unwrap(),
                _ => host.step(),
            }
            workload.collect_completions(&host);
        }

        if random.below(2) == 0 {
            workload.settle(&host);
            workload.read_all(&host);
        }

        let placeholder: Rc<dyn Channel> = Rc::new(NullChannel);
        for (_, channels) in workload.volumes.values_mut() {
            *channels = [Rc::clone(&placeholder), Rc::clone(&placeholder)];
        }

        let is_failover = host.has_durable_mappings && random.below(2) == 0;
        if is_failover {
            host.fail_over();
        } else {
            host.crash();
        }
        workload.pending.clear();

        for (oracle, _) in workload.volumes.values_mut() {
            if is_failover {
                let flush = oracle.flush();
                oracle.flush_done(flush, true);
            }
            oracle.crashed();
        }

        host.check();
    }
}

/// A placeholder channel that abandons every request.
pub(super) struct NullChannel;

impl Channel for NullChannel {
    fn submit(&self, request: Request) {
        request.abandon();
    }
}

pub(super) fn write(at: u64, byte: u8, len: u64) -> Request {
    Request::write(at, Bufs::from_iter([Buf::copy_of(&vec![byte; len as usize])]), false)
}
