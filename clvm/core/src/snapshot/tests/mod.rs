//! Tests an origin and its snapshot stores on disks that lose cached writes, tear writes, and lose power at any moment.

mod clustered;
mod contract;
mod copy_on_write;
mod merges;
mod threads;
mod torn_areas;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{BlockDevice, Buf, Bufs, Channel, ChannelContext, CompletionHandler, IoError, Op, Request};
use world::disk::InFlightPolicy;
use world::{FaultConfig, FaultDevice};

use crate::snapshot::{CowStore, CowStoreError, OriginDevice, SnapshotDevice, StoreRequest};

const SIZE: u64 = 1 << 20;

/// Collects completed requests.
#[derive(Default)]
struct CompletionSink(RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for CompletionSink {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// A simulated host. Its first disk holds the origin.
struct SimHost {
    context: ChannelContext,
    disks: Vec<FaultDevice>,
    completed: Rc<CompletionSink>,
    now: Mono,
    tokens: u64,
}

impl SimHost {
    fn new(seed: u64, stores: &[u64]) -> SimHost {
        let sizes = std::iter::once(&SIZE).chain(stores).enumerate();
        let disk =
            |(n, size): (usize, &u64)| FaultDevice::new(FaultConfig::harsh(*size, 512, seed * 16 + n as u64));
        SimHost {
            context: ChannelContext::in_memory_only(),
            disks: sizes.map(disk).collect(),
            completed: Rc::default(),
            now: Mono::ZERO,
            tokens: 0,
        }
    }

    fn disk(&self, n: usize) -> Arc<dyn BlockDevice> {
        Arc::new(self.disks[n].clone())
    }

    /// Advances the simulation by one time step.
    fn step(&mut self) {
        self.now = self.now + Duration::from_micros(50);
        for disk in self.disks.iter() {
            _ = disk.advance(self.now);
        }

        self.context.completions.run();
        self.context.notifications.dispatch();
    }

    fn submit(&mut self, channel: &dyn Channel, mut request: Request) -> u64 {
        self.tokens += 1;
        request.push_frame(Rc::clone(&self.completed) as Rc<dyn CompletionHandler>, self.tokens);
        channel.submit(request);
        self.tokens
    }

    fn take_completed(&self, token: u64) -> Option<Request> {
        let mut completed = self.completed.0.borrow_mut();
        let at = completed.iter().position(|(of, _)| *of == token)?;
        Some(completed.swap_remove(at).1)
    }

    /// Runs one request to completion. Other requests may complete meanwhile.
    fn run_request(&mut self, channel: &dyn Channel, request: Request) -> Request {
        let token = self.submit(channel, request);
        for _ in 0..100_000 {
            if let Some(done) = self.take_completed(token) {
                return done;
            }
            self.step();
        }

        panic!("a request hangs");
    }

    fn write(&mut self, channel: &dyn Channel, offset: u64, bytes: &[u8]) -> Result<(), IoError> {
        self.run_request(channel, write(offset, bytes)).result
    }

    fn read(&mut self, channel: &dyn Channel, offset: u64, len: u64) -> Result<Vec<u8>, IoError> {
        // Use two buffers, as real callers may.
        let half = (len / 1024 * 512) as usize;
        let bufs = Bufs::from_iter([half, len as usize - half].map(|n| self.context.pool.get(n)));
        let done = self.run_request(channel, Request::read(offset, bufs));
        assert_eq!(done.offset, offset, "the request's offset changed");

        done.result.map(|()| Vec::from_iter(done.bufs.iter().map(|buf| &buf[..])).concat())
    }

    /// Opens the store on a disk, as a newly started daemon would.
    fn store(&mut self, disk: usize, chunk_sectors: u32) -> Result<Arc<CowStore>, CowStoreError> {
        let device = self.disk(disk);
        let channel = device.open(&self.context).unwrap();
        let mut io = |request: StoreRequest<'_>| match request {
            StoreRequest::Read(at, len) => {
                self.read(&*channel, at, len as u64).map(|bytes| Buf::copy_of(&bytes))
            }
            StoreRequest::Write(at, bytes) => self.write(&*channel, at, bytes).map(|()| Buf::zeroed(0)),
        };

        CowStore::open(device, SIZE, chunk_sectors, &mut io)
    }

    fn origin(&self, stores: &[Arc<CowStore>]) -> Rc<dyn Channel> {
        OriginDevice::new(self.disk(0), stores.to_vec()).open(&self.context).unwrap()
    }

    fn snapshot(&self, store: &Arc<CowStore>) -> Rc<dyn Channel> {
        SnapshotDevice::new(self.disk(0), Arc::clone(store)).open(&self.context).unwrap()
    }

    fn read_all(&mut self, channel: &dyn Channel) -> Result<Vec<u8>, IoError> {
        self.read(channel, 0, SIZE)
    }

    fn crash(&mut self) {
        for disk in self.disks.iter() {
            _ = disk.crash(InFlightPolicy::Drop);
        }

        self.context.completions.abandon();
        for (_, request) in self.completed.0.take() {
            request.abandon();
        }

        self.context = ChannelContext::in_memory_only();
    }

    /// Fills the origin with random data, and returns that data.
    fn fill(&mut self, random: &mut SeededRandom) -> Vec<u8> {
        let all: Vec<u8> = (0..SIZE / 512).flat_map(|_| [random.next_u64() as u8; 512]).collect();
        let channel = self.disk(0).open(&self.context).unwrap();
        self.write(&*channel, 0, &all).unwrap();
        all
    }
}

fn write(offset: u64, bytes: &[u8]) -> Request {
    Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), true)
}

/// Picks a random range of blocks, which is usually short and sometimes long.
fn random_range(random: &mut SeededRandom) -> (u64, u64) {
    let max_blocks = if random.next_u64().is_multiple_of(8) { 300 } else { 24 };
    let len = (1 + random.next_u64() % max_blocks) * 512;
    (random.next_u64() % ((SIZE - len) / 512 + 1) * 512, len)
}

/// Returns a random write, and the byte value that its range holds afterwards.
fn random_write(random: &mut SeededRandom) -> (Request, u8) {
    let (offset, len) = random_range(random);
    let byte = random.next_u64() as u8;

    match random.next_u64() % 6 {
        0 => (Request::new(Op::WriteZeroes { unmap: false }, offset, len), 0),
        _ => (write(offset, &vec![byte; len as usize]), byte),
    }
}
