//! Writes to a disk while a snapshot store preserves its old contents. Both devices lose power at any moment, and lose or tear
//! unflushed writes.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{Bufs, Channel, ChannelContext, CompletionHandler, IoError, IoErrorKind, Op, Request};
use world::disk::{Fault, FaultEffect, FaultScope, InFlightPolicy};
use world::{FaultConfig, FaultDevice, each_seed};

use super::{
    ChunkMap, CowChannel, HEADER_BYTES, MAP_PAGE_BYTES, Snapshot, SnapshotDevice, SnapshotEvent,
    SnapshotOrigin, SnapshotStatistics, StoreHeader,
};

const SIZE: u64 = 1 << 20;
const CHUNK: u64 = 8192;
/// The token of a request that the test waits for synchronously.
const SYNC_TOKEN: u64 = 7;

fn snapshot_origin(id: u32) -> SnapshotOrigin {
    SnapshotOrigin {
        id,
        resource: "r0".into(),
        volume: 0,
        minor: 0,
        disk: "/dev/vg0/r0".into(),
        device_uuid: 0,
        snapshot_uuid: 0,
        generation: 0x1234,
        taken_at: 1_800_000_000,
        diverged_bytes: 4096,
    }
}

fn header(id: u32) -> StoreHeader {
    StoreHeader { chunk_bytes: CHUNK, ..StoreHeader::new(snapshot_origin(id), SIZE - 512, 512) }
}

/// Collects completed requests.
#[derive(Default)]
struct CompletionCollector(RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for CompletionCollector {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// A simulated host with the disk and its stores.
struct SimHost {
    context: ChannelContext,
    disk: FaultDevice,
    stores: Vec<FaultDevice>,
    completed: Rc<CompletionCollector>,
    now: Mono,
    /// The free space for stores, in bytes.
    free_bytes: Arc<AtomicU64>,
}

impl SimHost {
    fn new(seed: u64, stores: usize) -> SimHost {
        let device = |n| FaultDevice::new(FaultConfig::harsh(header(1).layout().bytes, 512, seed * 16 + n));
        SimHost {
            context: ChannelContext::in_memory_only(),
            disk: FaultDevice::new(FaultConfig::harsh(SIZE, 512, seed * 16)),
            stores: (0..stores as u64).map(|n| device(n + 1)).collect(),
            completed: Rc::default(),
            now: Mono::ZERO,
            free_bytes: Arc::new(AtomicU64::new(u64::MAX)),
        }
    }

    /// Advances the simulation by one time step.
    fn step(&mut self) {
        self.now = self.now + Duration::from_micros(50);
        self.disk.advance(self.now);

        for store in self.stores.iter() {
            _ = store.advance(self.now);
        }

        self.context.completions.run();
    }

    fn submit(&self, channel: &dyn Channel, token: u64, mut request: Request) {
        request.push_frame(Rc::clone(&self.completed) as Rc<dyn CompletionHandler>, token);
        channel.submit(request);
    }

    /// Waits until `n` requests have completed, and returns them.
    fn wait(&mut self, n: usize) -> Vec<(u64, Request)> {
        for _ in 0..100_000 {
            if self.completed.0.borrow().len() >= n {
                return self.completed.0.take();
            }
            self.step();
        }
        panic!("requests hang: {:?}", self.completed.0.borrow());
    }

    /// Runs one request to completion. Other requests may complete meanwhile.
    fn run_request(&mut self, channel: &dyn Channel, request: Request) -> Request {
        self.submit(channel, SYNC_TOKEN, request);
        for _ in 0..100_000 {
            let found = self.completed.0.borrow().iter().position(|(token, _)| *token == SYNC_TOKEN);
            if let Some(at) = found {
                return self.completed.0.borrow_mut().remove(at).1;
            }

            self.step();
        }

        panic!("a request hangs");
    }

    fn write(&mut self, channel: &dyn Channel, offset: u64, bytes: &[u8]) -> Result<(), IoError> {
        let bufs = Bufs::from_iter([block::Buf::copy_of(bytes)]);
        self.run_request(channel, Request::write(offset, bufs, true)).result
    }

    fn read(&mut self, channel: &dyn Channel, offset: u64, len: u64) -> Result<Vec<u8>, IoError> {
        // Use two buffers, as real callers may.
        let half = (len / 1024 * 512) as usize;
        let bufs = Bufs::from_iter([half, len as usize - half].map(|n| self.context.pool.get(n)));
        let done = self.run_request(channel, Request::read(offset, bufs));
        done.result.map(|()| Vec::from_iter(done.bufs.iter().map(|buf| &buf[..])).concat())
    }

    fn create_snapshot(&mut self, store: usize) -> Arc<Snapshot> {
        let header = header(store as u32 + 1);
        let channel = block::BlockDevice::open(&self.stores[store], &self.context).unwrap();
        self.write(&*channel, 0, &header.encode().unwrap()).unwrap();

        let free_bytes = Arc::clone(&self.free_bytes);
        let free_bytes = move || free_bytes.load(Ordering::Relaxed);
        Snapshot::new(header, Default::default(), Arc::new(self.stores[store].clone()), free_bytes)
    }

    /// Loads a snapshot from stable storage, as a newly started daemon would.
    fn load(&self, store: usize) -> Arc<Snapshot> {
        let read = |at: u64, len: u64| {
            let mut bytes = vec![0; len as usize];
            self.stores[store].medium(at, &mut bytes);
            bytes
        };

        let header = StoreHeader::decode(&read(0, HEADER_BYTES)).unwrap();
        let layout = header.layout();
        let mut map = ChunkMap::default();

        for page in 0..layout.map_pages {
            map.load(page, &read(layout.map + u64::from(page) * MAP_PAGE_BYTES, MAP_PAGE_BYTES));
        }

        let is_invalidated = read(layout.invalidation_marker, 512).iter().any(|byte| *byte != 0);
        Snapshot::new(header, (map, is_invalidated), Arc::new(self.stores[store].clone()), || u64::MAX)
    }

    fn cow_channel(&self) -> CowChannel {
        CowChannel::new(block::BlockDevice::open(&self.disk, &self.context).unwrap(), &self.context)
    }

    /// Reads a whole snapshot.
    fn read_snapshot(&mut self, snapshot: &Arc<Snapshot>) -> Result<Vec<u8>, IoError> {
        let disk = self.disk.clone();
        let device = SnapshotDevice::new(Arc::clone(snapshot), move || Ok(Arc::new(disk.clone())));
        let channel = block::BlockDevice::open(&device, &self.context).unwrap();
        self.read(&*channel, 0, snapshot.header.size_bytes)
    }

    fn crash(&mut self) {
        self.disk.crash(InFlightPolicy::Drop);
        for store in self.stores.iter() {
            _ = store.crash(InFlightPolicy::Drop);
        }

        self.context.completions.abandon();
        for (_, request) in self.completed.0.take() {
            request.abandon();
        }
    }
}

fn random_bytes(random: &mut SeededRandom, len: u64) -> Vec<u8> {
    let byte = (random.next_u64() | 1) as u8;
    vec![byte; len as usize]
}

/// Returns a random write, discard or write-zeroes request, which is usually short and sometimes long.
fn random_write(random: &mut SeededRandom) -> Request {
    let blocks = if random.next_u64().is_multiple_of(8) { 300 } else { 24 };
    let len = (1 + random.next_u64() % blocks) * 512;
    let offset = random.next_u64() % ((SIZE - len) / 512 + 1) * 512;

    match random.next_u64() % 6 {
        0 => Request::new(Op::Discard, offset, len),
        1 => Request::new(Op::WriteZeroes { unmap: false }, offset, len),
        _ => {
            Request::write(offset, Bufs::from_iter([block::Buf::copy_of(&random_bytes(random, len))]), false)
        }
    }
}

/// Fills the disk with random data followed by zeroes, and returns its contents.
fn fill_disk(host: &mut SimHost, random: &mut SeededRandom) -> Vec<u8> {
    let mut all = Vec::new();
    for _ in 0..SIZE / 4096 * 3 / 4 {
        all.extend(random_bytes(random, 4096));
    }

    all.resize(SIZE as usize, 0);
    let channel = block::BlockDevice::open(&host.disk, &host.context).unwrap();
    host.write(&*channel, 0, &all).unwrap();
    all.truncate(SIZE as usize - 512);
    all
}

#[test]
fn snapshot_contents_survive_crashes() {
    each_seed(16, |seed| {
        let mut host = SimHost::new(seed, 1);
        let mut random = SeededRandom::new(seed);
        let before = fill_disk(&mut host, &mut random);
        let mut snapshot = host.create_snapshot(0);

        for boot in 0..4 {
            let cow_channel = host.cow_channel();
            cow_channel.start_snapshot(&snapshot, |event| panic!("{event:?}")).unwrap();

            for _ in 0..random.next_u64() % 60 {
                host.submit(&cow_channel, 0, random_write(&mut random));
                for _ in 0..random.next_u64() % 30 {
                    host.step();
                }
            }

            if boot == 2 {
                // The snapshot must also read correctly while writes are in flight.
                let now = host.now;
                assert!(
                    host.read_snapshot(&snapshot).is_ok_and(|found| found == before),
                    "seed {seed} at {now:?}"
                );
            }

            drop(cow_channel);
            host.crash();
            snapshot = host.load(0);
            assert!(snapshot.stats().is_intact());
            assert!(host.read_snapshot(&snapshot).unwrap() == before, "seed {seed}, boot {boot}");
        }

        assert!(snapshot.stats().stored_bytes <= before.len() as u64 + CHUNK);
    });
}

#[test]
fn chained_snapshots_each_preserve_their_point_in_time() {
    each_seed(16, |seed| {
        let mut host = SimHost::new(seed, 2);
        let mut random = SeededRandom::new(seed);
        let first = fill_disk(&mut host, &mut random);
        let cow_channel = host.cow_channel();
        let one = host.create_snapshot(0);

        cow_channel.start_snapshot(&one, |event| panic!("{event:?}")).unwrap();
        for _ in 0..20 {
            let offset = random.next_u64() % 200 * 4096;
            let bytes = random_bytes(&mut random, 4096);
            host.submit(
                &cow_channel,
                0,
                Request::write(offset, Bufs::from_iter([block::Buf::copy_of(&bytes)]), false),
            );

            host.step();
        }

        // Some of these writes are still in flight.
        cow_channel.suspend_writes();
        let two = host.create_snapshot(1);
        let mut later = Vec::new();

        for _ in 0..20 {
            later.push(random_write(&mut random));
        }

        let n = later.len();
        for request in later {
            host.submit(&cow_channel, 1, request);
        }

        for _ in 0..200 {
            host.step();
        }

        assert!(host.completed.0.borrow().iter().all(|(token, _)| *token == 0), "a write did not wait");
        host.wait(20);

        let disk = host.disk.clone();
        let channel = block::BlockDevice::open(&disk, &host.context).unwrap();
        let second = host.read(&*channel, 0, SIZE - 512).unwrap();
        cow_channel.start_snapshot(&two, |event| panic!("{event:?}")).unwrap();
        host.wait(n);
        assert!(host.read_snapshot(&one).unwrap() == first, "seed {seed}");
        assert!(host.read_snapshot(&two).unwrap() == second, "seed {seed}");

        cow_channel.remove_snapshot(&one);
        assert!(host.read_snapshot(&two).unwrap() == second && host.read_snapshot(&one).is_err());
    });
}

#[test]
fn full_store_allows_writes_and_fails_reads_of_lost_chunks() {
    let mut host = SimHost::new(1, 1);
    let mut random = SeededRandom::new(1);
    let before = fill_disk(&mut host, &mut random);
    let snapshot = host.create_snapshot(0);
    let cow_channel = host.cow_channel();
    let events: Rc<RefCell<Vec<SnapshotEvent>>> = Rc::default();
    let recorded_events = Rc::clone(&events);

    cow_channel.start_snapshot(&snapshot, move |event| recorded_events.borrow_mut().push(event)).unwrap();
    for chunk in 0..5 {
        host.free_bytes.store(if chunk < 3 { CHUNK } else { CHUNK - 1 }, Ordering::Relaxed);
        host.write(&cow_channel, chunk * CHUNK, &[0xee; 512]).unwrap();
    }

    assert_eq!(*events.borrow(), [SnapshotEvent::CopyFailed(IoErrorKind::NoSpace.into())]);
    let expected =
        SnapshotStatistics { stored_bytes: 3 * CHUNK, lost_bytes: 2 * CHUNK, is_invalidated: false };
    assert_eq!(snapshot.stats(), expected);

    host.crash();
    let snapshot = host.load(0);
    assert_eq!(snapshot.stats(), expected);

    let disk = host.disk.clone();
    let device = SnapshotDevice::new(snapshot, move || Ok(Arc::new(disk.clone())));
    let channel = block::BlockDevice::open(&device, &host.context).unwrap();

    for chunk in 0..7 {
        let found = host.read(&*channel, chunk * CHUNK, CHUNK);
        let at = (chunk * CHUNK) as usize;

        match found {
            Err(error) => assert!(error.kind == IoErrorKind::Medium && (3..5).contains(&chunk), "{chunk}"),
            Ok(found) => {
                assert!(found == before[at..at + CHUNK as usize] && !(3..5).contains(&chunk), "{chunk}");
            }
        }
    }

    assert_eq!(host.write(&*channel, 0, &[0; 512]).unwrap_err().kind, IoErrorKind::ReadOnly);
}

#[test]
fn store_failure_invalidates_snapshot_persistently() {
    let mut host = SimHost::new(2, 1);
    let mut random = SeededRandom::new(2);
    fill_disk(&mut host, &mut random);

    let snapshot = host.create_snapshot(0);
    let cow_channel = host.cow_channel();
    let events: Rc<RefCell<Vec<SnapshotEvent>>> = Rc::default();
    let recorded_events = Rc::clone(&events);

    cow_channel.start_snapshot(&snapshot, move |event| recorded_events.borrow_mut().push(event)).unwrap();
    host.write(&cow_channel, 0, &[0xee; 512]).unwrap();

    let fails = Fault::whole_device(FaultScope::Flushes, FaultEffect::Fail(IoErrorKind::Medium));
    host.stores[0].inject(fails.times(1));
    host.write(&cow_channel, CHUNK, &[0xee; 512]).unwrap();
    host.write(&cow_channel, 2 * CHUNK, &[0xee; 512]).unwrap();
    assert!(
        matches!(events.borrow()[..], [SnapshotEvent::Invalidated { is_recorded: true, .. }]),
        "{events:?}"
    );

    host.crash();
    let snapshot = host.load(0);
    assert!(!snapshot.stats().is_intact() && snapshot.stats().is_invalidated);
    assert_eq!(host.read_snapshot(&snapshot).unwrap_err().kind, IoErrorKind::Medium);
}

#[test]
fn invalidation_that_cannot_be_persisted_is_reported_to_caller() {
    let mut host = SimHost::new(3, 1);
    let snapshot = host.create_snapshot(0);
    let cow_channel = host.cow_channel();
    let events: Rc<RefCell<Vec<SnapshotEvent>>> = Rc::default();
    let recorded_events = Rc::clone(&events);

    cow_channel.start_snapshot(&snapshot, move |event| recorded_events.borrow_mut().push(event)).unwrap();
    host.stores[0].inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium)));
    host.write(&cow_channel, 0, &[0xee; 512]).unwrap();
    assert!(
        matches!(events.borrow()[..], [SnapshotEvent::Invalidated { is_recorded: false, .. }]),
        "{events:?}"
    );
}

#[test]
fn invalid_store_header_is_rejected_with_expected_values() {
    let good = header(7);
    assert_eq!(StoreHeader::decode(&good.encode().unwrap()).unwrap(), good);

    let refused =
        |header: StoreHeader| StoreHeader::decode(&header.encode().unwrap()).unwrap_err().to_string();
    assert!(
        refused(StoreHeader { chunk_bytes: 0, ..good.clone() }).contains("a power of two, at least 4096")
    );
    assert!(
        refused(StoreHeader { chunk_bytes: 1 << 40, ..good.clone() })
            .contains("chunk_bytes is 1099511627776")
    );
    assert!(refused(StoreHeader { size_bytes: u64::MAX - 511, ..good.clone() }).contains("at most 1 PiB"));
    assert!(refused(StoreHeader { block_bytes: 0, ..good.clone() }).contains("from 512 to 4096"));
    assert!(StoreHeader::decode(&[0; 4096]).is_err() && StoreHeader::decode(&[]).is_err());

    let mut corrupt = good.encode().unwrap();
    corrupt[20] ^= 1;
    assert!(StoreHeader::decode(&corrupt).unwrap_err().to_string().contains("checksum"));

    let long =
        StoreHeader { origin: SnapshotOrigin { disk: "x".repeat(20_000), ..snapshot_origin(1) }, ..good };
    assert!(long.encode().unwrap_err().to_string().contains("path is too long"));

    // The largest permitted disk has a map of 64 MiB.
    let huge = StoreHeader::new(snapshot_origin(1), 1 << 50, 512);
    assert!(u64::from(huge.layout().map_pages) * MAP_PAGE_BYTES <= 64 << 20);
}
