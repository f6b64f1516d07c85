//! Compares volumes with all kinds of tables against an in-memory model, while their tables are swapped.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{
    BlockDevice, ExtentState, FastRead, Geometry, IoError, IoErrorKind, MemoryDevice, Op, Request,
    ResizeWatcher,
};
use world::disk::{DiscardEffect, Latency, Timing};
use world::{FaultConfig, FaultDevice, RandomExt, each_seed};

use super::client::{TestClient, bufs, bytes};
use crate::map::{
    DeviceOffset, MappedVolume, MappingTable, SegmentTarget, TableError, TableMismatch, TableSegment,
};

const BLOCK: u64 = 512;
const DISK_BYTES: u64 = 4 << 20;
const STALE_FAST_READ: &str = "a fast read returned stale data";

/// The disks, and the number of bytes allocated on each.
struct Disks {
    disks: Vec<Arc<FaultDevice>>,
    used: Vec<u64>,
}

impl Disks {
    fn new(seed: u64, count: usize, timing: Timing) -> Disks {
        let disk = |n| {
            let config = FaultConfig { timing, ..FaultConfig::harsh(DISK_BYTES, 512, seed * 100 + n as u64) };
            Arc::new(
                FaultDevice::new(FaultConfig { discard: DiscardEffect::Zeroes, ..config }).with_fast_reads(),
            )
        };
        Disks { disks: (0..count).map(disk).collect(), used: vec![0; count] }
    }

    fn advance(&self, now: Mono) {
        for disk in &self.disks {
            disk.advance(now);
        }
    }

    fn allocate(&mut self, random: &mut SeededRandom, bytes: u64) -> DeviceOffset {
        let disk = random.below(self.disks.len() as u64) as usize;
        let offset = self.used[disk] + random.below(4) * BLOCK;
        self.used[disk] = offset + bytes;
        DeviceOffset { device: Arc::clone(&self.disks[disk]) as Arc<dyn BlockDevice>, offset }
    }

    /// Builds a random table of `bytes` bytes on unallocated space.
    fn table(&mut self, random: &mut SeededRandom, mut bytes: u64) -> MappingTable {
        let mut parts = Vec::new();
        while bytes > 0 {
            let stripes = 1 + random.below(3);
            let chunk = BLOCK << random.below(5);
            let whole = (1 + random.below(40)) * chunk * stripes;
            let (bytes_here, kind) = if stripes == 1 || whole > bytes {
                let here = ((1 + random.below(100)) * BLOCK).min(bytes);
                (here, SegmentTarget::Linear(self.allocate(random, here)))
            } else {
                let stripes = (0..stripes).map(|_| self.allocate(random, whole / stripes)).collect();
                (whole, SegmentTarget::Striped { chunk_bytes: chunk, stripes })
            };

            parts.push(TableSegment { bytes: bytes_here, kind });
            bytes -= bytes_here;
        }

        MappingTable::new(&parts, false).unwrap()
    }
}

/// A user's request in flight.
struct PendingIo {
    user: usize,
    token: u64,
    from: u64,
    to: u64,
    /// The data that a read must return.
    expected: Option<Vec<u8>>,
}

struct TableSimulation {
    random: SeededRandom,
    now: Mono,
    disks: Disks,
    volume: Arc<MappedVolume>,
    users: Vec<TestClient>,
    memory: Vec<u8>,
    requests_in_flight: Vec<PendingIo>,
}

impl TableSimulation {
    fn new(seed: u64) -> TableSimulation {
        let mut random = SeededRandom::new(seed);
        let mut disks = Disks::new(seed, 3, Timing::Timed(Latency::default()));
        let size = (20 + random.below(600)) * BLOCK;
        let volume = MappedVolume::new(disks.table(&mut random, size));
        let device = Arc::clone(&volume) as Arc<dyn BlockDevice>;
        let users = (0..2).map(|_| TestClient::of(&device)).collect();

        let memory = vec![0; size as usize];
        TableSimulation {
            random,
            now: Mono::ZERO,
            disks,
            volume,
            users,
            memory,
            requests_in_flight: Vec::new(),
        }
    }

    /// Advances time, and checks the completed requests.
    fn step(&mut self) {
        self.now = self.now + Duration::from_micros(self.random.below(3000));
        self.disks.advance(self.now);
        self.users.iter().for_each(TestClient::poll);

        self.requests_in_flight.retain(|pending| {
            let Some(done) = self.users[pending.user].take_completed(pending.token) else { return true };
            assert_eq!(done.result, Ok(()));
            assert_eq!((done.offset, done.end()), (pending.from, Some(pending.to)), "{done:?}");

            if let Some(expected) = &pending.expected {
                assert!(bytes(&done) == *expected, "{done:?} returned the wrong data");
            }
            false
        });
    }

    fn request(&mut self) {
        let blocks = self.memory.len() as u64 / BLOCK;
        let from = self.random.below(blocks);
        let to = (from + 1 + self.random.below(80)).min(blocks);
        let from = from * BLOCK;
        let to = to * BLOCK;
        if self.requests_in_flight.iter().any(|pending| pending.from < to && from < pending.to) {
            return;
        }

        let range = from as usize..to as usize;
        for user in &self.users {
            if let Some(FastRead::Bytes(data)) = user.channel.read_now(from, (to - from) as u32, false) {
                assert!(*data == self.memory[range.clone()], "{STALE_FAST_READ}");
            }
        }

        let buffer_lengths = [self.random.below(to - from) as usize, self.random.below(to - from) as usize];
        let (request, expected) = match self.random.below(8) {
            0 => (Request::new(Op::Discard, from, to - from), None),
            1 => (Request::new(Op::WriteZeroes { unmap: true }, from, to - from), None),
            2..=4 => {
                let data: Vec<u8> = range.clone().map(|_| self.random.below(256) as u8).collect();
                self.memory[range.clone()].copy_from_slice(&data);
                (Request::write(from, bufs(&data, &buffer_lengths), self.random.one_in(4)), None)
            }
            _ => {
                let expected = self.memory[range.clone()].to_vec();
                (Request::read(from, bufs(&vec![0xee; expected.len()], &buffer_lengths)), Some(expected))
            }
        };

        if matches!(request.op, Op::Discard | Op::WriteZeroes { .. }) {
            self.memory[range].fill(0);
        }

        let user = self.random.below(2) as usize;
        let token = self.users[user].submit(request);
        self.requests_in_flight.push(PendingIo { user, token, from, to, expected });
    }

    fn flush(&mut self) {
        let user = self.random.below(2) as usize;
        let token = self.users[user].submit(Request::flush());
        self.requests_in_flight.push(PendingIo { user, token, from: 0, to: 0, expected: None });
    }

    fn drain(&mut self) {
        while !self.requests_in_flight.is_empty() {
            self.step();
        }
    }

    /// Runs a request to completion, however long the disks take.
    fn run(&mut self, user: &TestClient, request: Request) -> Request {
        let token = user.submit(request);
        loop {
            if let Some(done) = user.take_completed(token) {
                assert_eq!(done.result, Ok(()));
                return done;
            }

            self.now = self.now + Duration::from_millis(1);
            self.disks.advance(self.now);
            user.poll();
        }
    }

    /// Swaps in a table with different disks, offsets and size, while the users keep issuing requests.
    fn exchange(&mut self) {
        let is_drained: Arc<AtomicBool> = Arc::default();
        let notified = Arc::clone(&is_drained);
        self.volume.suspend(move || notified.store(true, Ordering::Relaxed));
        let before = self.requests_in_flight.len();
        for _ in 0..5 {
            self.request();
        }
        let late = self.requests_in_flight.len() - before;
        while !is_drained.load(Ordering::Relaxed) {
            self.step();
        }
        for _ in 0..20 {
            self.step();
        }
        assert_eq!(
            self.requests_in_flight.len(),
            late,
            "earlier requests must have completed, and later ones must wait"
        );

        let old = self.volume.table();
        let size = old.size_bytes();
        let last = self.requests_in_flight.iter().map(|pending| pending.to).max().unwrap_or(BLOCK);
        let next_size = if self.random.one_in(2) { size } else { last + self.random.below(300) * BLOCK };
        let retained_bytes = size.min(next_size);
        let reader = TestClient::of(&(MappedVolume::new((*old).clone()) as Arc<dyn BlockDevice>));
        let contents = self.run(&reader, Request::read(0, bufs(&vec![0; retained_bytes as usize], &[])));
        let mut next = Disks::new(self.random.below(1 << 40), 3, Timing::Timed(Latency::default()));
        let table = next.table(&mut self.random, next_size);
        for disk in self.volume.unflushed_removed_devices(&table) {
            self.run(&TestClient::of(&disk), Request::flush());
        }
        assert!(
            self.disks.disks.iter().all(|disk| disk.unflushed_blocks() == 0),
            "the old disks have unflushed writes"
        );
        self.disks = next;
        let writer = TestClient::of(&(MappedVolume::new(table.clone()) as Arc<dyn BlockDevice>));
        self.run(&writer, Request::write(0, contents.bufs, false));
        self.memory.resize(next_size as usize, 0);
        self.volume.check(&table).unwrap();
        self.volume.exchange(table);
        self.volume.resume();
        self.step();
        assert_eq!(self.volume.geometry().size_bytes, next_size);
    }
}

#[test]
fn simulation_detects_stale_fast_reads() {
    let simulate = |seed| {
        let mut world = TableSimulation::new(seed);
        for disk in world.disks.disks.iter() {
            disk.lie_on_fast_reads();
        }

        for _ in 0..100 {
            world.request();
            world.drain();
        }
    };

    let failure = (0..10).find_map(|seed| world::catch_panic(|| simulate(seed)).err());
    assert_eq!(failure.as_deref(), Some(STALE_FAST_READ));
}

#[test]
fn volume_behaves_like_disk_for_any_mapping_table() {
    each_seed(60, |seed| {
        let mut world = TableSimulation::new(seed);
        for _ in 0..150 {
            match world.random.below(40) {
                0 => world.exchange(),
                1..=3 => world.flush(),
                4..=25 => world.request(),
                _ => world.step(),
            }
        }

        world.drain();
        world.flush();
        world.drain();

        let unflushed: usize = world.disks.disks.iter().map(|disk| disk.unflushed_blocks()).sum();
        assert_eq!(unflushed, 0, "a flush must reach every disk that was written to");
    });
}

fn linear(device: &MemoryDevice, offset: u64) -> SegmentTarget {
    SegmentTarget::Linear(DeviceOffset { device: Arc::new(device.clone()), offset })
}

#[test]
fn invalid_mapping_table_is_rejected() {
    let disk = MemoryDevice::new(1 << 20, 512);
    let table =
        |bytes: u64, kind: SegmentTarget| MappingTable::new(&[TableSegment { bytes, kind }], false).map(drop);
    assert_eq!(
        table(1 << 20, linear(&disk, 512)),
        Err(TableError::Short { needed: (1 << 20) + 512, device_bytes: 1 << 20 })
    );

    let misaligned = |bytes| Err(TableError::Misaligned { start: 0, bytes });
    assert_eq!(table(0, SegmentTarget::Zero), misaligned(0));
    assert_eq!(table(1000, SegmentTarget::Error), misaligned(1000));
    assert_eq!(table(512, linear(&disk, 100)), misaligned(512));
    assert_eq!(
        table(512, SegmentTarget::Striped { chunk_bytes: 4096, stripes: Vec::new() }),
        misaligned(512)
    );
    assert_eq!(table(512, linear(&disk, u64::MAX)), Err(TableError::TooLarge));

    let large = MemoryDevice::new(1 << 20, 4096);
    let volume = MappedVolume::new(
        MappingTable::new(&[TableSegment { bytes: 4096, kind: linear(&disk, 0) }], false).unwrap(),
    );
    let table = MappingTable::new(&[TableSegment { bytes: 4096, kind: linear(&large, 0) }], false).unwrap();

    assert_eq!(volume.check(&table), Err(TableMismatch::Blocks { now: 512, next: 4096 }));
}

#[test]
fn error_and_zero_segments_need_no_device() {
    let disk = MemoryDevice::new(1 << 20, 512);
    let kinds = [linear(&disk, 4096), SegmentTarget::Zero, SegmentTarget::Error, linear(&disk, 16384)];
    let parts = kinds.map(|kind| TableSegment { bytes: 8192, kind });
    let user = TestClient::of(
        &(MappedVolume::new(MappingTable::new(&parts, false).unwrap()) as Arc<dyn BlockDevice>),
    );

    let medium = |offset| Err(IoError::at(IoErrorKind::Medium, offset));
    user.write(4096, &[7; 8192]).unwrap();
    assert_eq!(user.read(4096, 8192).unwrap(), [[7; 4096], [0; 4096]].concat());
    assert_eq!(
        (user.write(16384, &[1; 512]), user.read(20480, 512).map(drop)),
        (medium(16384), medium(20480))
    );
    assert_eq!(user.read(12288, 8192).map(drop), medium(16384), "the error must report the offset");
    assert_eq!(user.write(32768, &[1; 512]), Err(IoError::at(IoErrorKind::OutOfRange, 32768)));
    assert_eq!(user.apply(Op::Read, 32768, 0), Ok(()));

    let map = user.run(Request::new(Op::Map, 0, 32768)).extents;
    let map: Vec<_> = map.iter().map(|e| (e.offset, e.len, e.state)).collect();
    use ExtentState::{Hole, Mapped};

    assert_eq!(
        map,
        [
            (0, 4096, Hole),
            (4096, 4096, Mapped),
            (8192, 8192, Hole),
            (16384, 8192, Mapped),
            (24576, 8192, Hole)
        ]
    );

    // A map request within one segment also returns offsets relative to the volume.
    let map = user.run(Request::new(Op::Map, 24576, 4096)).extents;
    assert_eq!((map.len(), map[0].offset, map[0].len), (1, 24576, 4096));
}

#[test]
fn striped_volume_reports_holes() {
    let disks = [MemoryDevice::new(1 << 20, 512), MemoryDevice::new(1 << 20, 512)];
    let stripes =
        disks.iter().map(|disk| DeviceOffset { device: Arc::new(disk.clone()), offset: 8192 }).collect();
    let part = TableSegment { bytes: 1 << 20, kind: SegmentTarget::Striped { chunk_bytes: 4096, stripes } };
    let user = TestClient::of(
        &(MappedVolume::new(MappingTable::new(&[part], false).unwrap()) as Arc<dyn BlockDevice>),
    );

    user.write(8192, &[1; 4096]).unwrap();
    user.write(20480, &[1; 8192]).unwrap();

    let map = user.run(Request::new(Op::Map, 4096, 1 << 19)).extents;
    let data: Vec<_> =
        map.iter().filter(|e| e.state == ExtentState::Mapped).map(|e| (e.offset, e.len)).collect();
    assert_eq!(data, [(8192, 4096), (20480, 8192)]);
    assert_eq!(map.iter().map(|e| e.len).sum::<u64>(), 1 << 19);
}

#[test]
fn read_only_volume_rejects_writes() {
    let disk = MemoryDevice::new(1 << 20, 512);
    let table = MappingTable::new(&[TableSegment { bytes: 4096, kind: linear(&disk, 0) }], true).unwrap();
    let device = MappedVolume::new(table) as Arc<dyn BlockDevice>;
    assert!(device.features().read_only);

    let user = TestClient::of(&device);
    assert_eq!(user.write(0, &[1; 512]), Err(IoError::at(IoErrorKind::ReadOnly, 0)));
    assert_eq!(user.read(0, 512).unwrap(), [0; 512]);
}

#[test]
fn watchers_are_notified_only_when_size_changes() {
    #[derive(Default)]
    struct SizeRecorder(Mutex<Vec<u64>>);

    impl ResizeWatcher for SizeRecorder {
        fn resized(&self, geometry: Geometry) {
            self.0.lock().unwrap().push(geometry.size_bytes);
        }
    }

    let disk = MemoryDevice::new(1 << 20, 512);
    let table = |bytes| MappingTable::new(&[TableSegment { bytes, kind: linear(&disk, 0) }], false).unwrap();
    let volume = MappedVolume::new(table(4096));
    let sizes = Arc::new(SizeRecorder::default());
    let watcher: Weak<SizeRecorder> = Arc::downgrade(&sizes);

    volume.watch_size(watcher);
    for bytes in [4096, 8192, 8192, 512] {
        volume.exchange(table(bytes));
    }

    assert_eq!(*sizes.0.lock().unwrap(), [8192, 512]);
}

#[test]
fn idle_channel_releases_disk_removed_from_table() {
    let table = |device: Arc<dyn BlockDevice>| {
        MappingTable::new(
            &[TableSegment { bytes: 4096, kind: SegmentTarget::Linear(DeviceOffset { device, offset: 0 }) }],
            false,
        )
        .unwrap()
    };

    let old = Arc::new(MemoryDevice::new(4096, 512));
    let old_weak = Arc::downgrade(&old);
    let volume = MappedVolume::new(table(old));
    let user = TestClient::of(&(Arc::clone(&volume) as Arc<dyn BlockDevice>));

    volume.suspend(|| {});
    user.poll();
    volume.exchange(table(Arc::new(MemoryDevice::new(4096, 512))));
    volume.resume();
    user.poll();
    assert_eq!(old_weak.strong_count(), 0);
}

#[test]
fn flush_covers_writes_through_another_node() {
    let disk = Arc::new(FaultDevice::new(FaultConfig {
        timing: Timing::Immediate,
        ..FaultConfig::harsh(4096, 512, 0)
    }));

    let [writer, flusher] = [(); 2].map(|()| {
        let kind = SegmentTarget::Linear(DeviceOffset { device: disk.clone(), offset: 0 });
        let table = MappingTable::new(&[TableSegment { bytes: 4096, kind }], false).unwrap();
        TestClient::of(&(MappedVolume::new(table) as Arc<dyn BlockDevice>))
    });

    for _ in 0..2 {
        writer.write(0, &[1; 512]).unwrap();
        assert_eq!(disk.unflushed_blocks(), 1);

        flusher.submit(Request::flush());
        flusher.poll();
        assert_eq!(disk.unflushed_blocks(), 0);
    }
}
