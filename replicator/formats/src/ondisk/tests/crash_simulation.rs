//! Simulates a device across crashes: it takes writes, some of which the peer misses, then crashes and recovers.
//!
//! At all times, a block that may differ from the peer's copy must have a bit set on stable storage, or lie in an extent of the
//! on-disk activity log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use base::Entropy;
use base::random::SeededRandom;
use world::{RandomExt, each_seed};

use super::disk::VolatileDisk;
use crate::ondisk::activity_log::{BeginResult, EXTENT_BLOCKS, replay};
use crate::ondisk::bitmap::{BitmapCursor, CursorResult, PAGE_BITS};
use crate::ondisk::change::{create, recover};
use crate::ondisk::{
    AttachedMetadata, LogStripes, MetadataIo, MetadataIoKind, MetadataLayout, MetadataLocation, Superblock,
    SuperblockFlags,
};

/// Large enough that the bitmap has more pages than are cached in memory.
const DEVICE_BYTES: u64 = 40 << 30;
/// The smallest permitted activity log.
const SLOTS: u16 = 7;
const DEPTH: usize = 64;

struct CrashSimulation {
    random: SeededRandom,
    disk: VolatileDisk,
    layout: MetadataLayout,
    blocks: u64,
    metadata: AttachedMetadata,
    ios: Vec<MetadataIo>,
    /// Writes that wait for the activity log.
    waiting: BTreeMap<u64, Range<u64>>,
    /// Writes in flight.
    writing: Vec<Range<u64>>,
    /// Blocks that differ on the peer, excluding those being written. Long writes are represented by a sample of their blocks.
    stale: BTreeSet<u64>,
    next_id: u64,
    granted: u64,
    has_intent: bool,
    /// Metadata writes in this range are acknowledged but dropped.
    dropped_write_range: Range<u64>,
}

impl CrashSimulation {
    fn new(seed: u64) -> CrashSimulation {
        let layout =
            MetadataLayout::new(MetadataLocation::Internal, DEVICE_BYTES, LogStripes::default()).unwrap();
        let sectors = layout.data_sectors_max();
        let flags = SuperblockFlags::PRIMARY.with(SuperblockFlags::CONSISTENT, true);
        let superblock =
            Superblock { size_sectors: sectors, flags, is_attached: true, ..Superblock::default() };

        let mut disk = VolatileDisk::default();
        for step in create(&superblock, &layout, sectors).iter() {
            disk.apply(step);
        }

        let blocks = sectors / 8;
        CrashSimulation {
            random: SeededRandom::new(seed),
            disk,
            layout,
            blocks,
            metadata: AttachedMetadata::new(layout, blocks, SLOTS, 0).unwrap(),
            ios: Vec::new(),
            waiting: BTreeMap::new(),
            writing: Vec::new(),
            stale: BTreeSet::new(),
            next_id: 0,
            granted: 0,
            has_intent: seed % 3 == 2,
            dropped_write_range: 0..0,
        }
    }

    fn step(&mut self) {
        self.ios.extend(std::iter::from_fn(|| self.metadata.next_io()));
        match self.random.below(8) {
            0..=2 if self.waiting.len() + self.writing.len() < DEPTH => self.begin_random_write(),
            3..=4 if !self.writing.is_empty() => self.end_random_write(),
            5 if self.has_intent && self.random.one_in(60) => self.metadata.end_period(),
            5 => self.resync(),
            _ => self.complete_random_io(),
        }

        while let Some(granted) = self.metadata.next_granted() {
            granted.result.unwrap();
            let blocks =
                self.waiting.remove(&granted.id).expect("only a waiting write is granted, and only once");
            self.writing.push(blocks);
            self.granted += 1;
        }
    }

    fn begin_random_write(&mut self) {
        let len = self.random.pick(&[1, 1, 2, 300, 2000]);

        // Some extents are written repeatedly.
        let wide_end = if self.has_intent { 12 * PAGE_BITS } else { self.blocks };
        let range_end = if self.random.one_in(3) { 5 * EXTENT_BLOCKS } else { wide_end };
        let first = self.random.below(range_end - len);
        let id = self.next_id;
        let blocks = first..first + len;

        self.next_id += 1;
        let begin = if self.has_intent {
            AttachedMetadata::begin_write_with_intent
        } else {
            AttachedMetadata::begin_write
        };
        match begin(&mut self.metadata, id, &blocks).unwrap() {
            BeginResult::Proceed => self.writing.push(blocks),
            BeginResult::Wait => drop(self.waiting.insert(id, blocks)),
        }
    }

    fn end_random_write(&mut self) {
        let at = self.random.below(self.writing.len() as u64) as usize;
        let blocks = self.writing.swap_remove(at);

        // Only an empty page gets intent.
        if self.random.one_in(if self.has_intent { 30 } else { 2 }) {
            self.stale.extend(sample_blocks(&blocks));
            self.metadata.set(blocks.clone()).unwrap();
        }

        self.metadata.end_write(&blocks);
    }

    /// Resyncs the next out-of-sync blocks that are not being written.
    fn resync(&mut self) {
        let mut cursor = BitmapCursor::at(self.random.below(self.blocks));
        if let CursorResult::Blocks(found) = self.metadata.bitmap().next_blocks(&mut cursor).unwrap() {
            let is_free = |block: &u64| !self.writing.iter().any(|w| w.contains(block));
            let free: Vec<u64> = found.filter(is_free).take(50).collect();
            for block in free {
                self.stale.remove(&block);
                assert_eq!(self.metadata.clear(block..block + 1), Ok(1));
            }
        }

        self.metadata.bitmap().close(&mut cursor);
    }

    fn write_blocks(&mut self, offset: u64, bytes: &[u8]) {
        for (offset, block) in (offset..).step_by(4096).zip(bytes.as_chunks::<4096>().0) {
            self.disk.write(offset, block);
        }
    }

    fn complete_random_io(&mut self) {
        if self.ios.is_empty() {
            return;
        }

        let io = self.ios.swap_remove(self.random.below(self.ios.len() as u64) as usize);
        match io.kind {
            MetadataIoKind::Read(len) => self.metadata.done(io.id, Some(&self.disk.read_all(io.offset, len))),
            MetadataIoKind::Write(bytes) => {
                if !self.dropped_write_range.contains(&io.offset) {
                    self.write_blocks(io.offset, &bytes);
                    self.disk.flush();
                }
                self.metadata.done(io.id, Some(&[]));
            }
        }
    }

    /// Cuts the power, then recovers from stable storage. The recovery may be interrupted too.
    fn crash(&mut self) {
        for io in std::mem::take(&mut self.ios) {
            if let MetadataIoKind::Write(bytes) = io.kind {
                self.write_blocks(io.offset, &bytes);
            }
        }

        self.disk.crash(&mut self.random);
        self.stale.extend(self.writing.drain(..).flat_map(|w| sample_blocks(&w)));
        self.waiting.clear();
        self.check();

        loop {
            let block = self.disk.read(self.layout.superblock);
            let (superblock, layout) =
                Superblock::decode(&block, MetadataLocation::Internal, DEVICE_BYTES).unwrap();
            let log = self.disk.read_all(layout.log, layout.log_bytes());
            let found = replay(log.chunks(4096));

            assert!(
                found.corrupt_blocks <= 1 || !superblock.needs_recovery(),
                "one transaction is written at a time"
            );

            let steps = recover(&superblock, &layout, &found).unwrap().steps;
            let cut = self.random.below(2 * steps.len() as u64 + 1) as usize;
            let is_done = self.disk.change(&steps, cut, &mut self.random);
            self.check();

            if is_done {
                break;
            }
        }

        let attached = Superblock {
            size_sectors: self.blocks * 8,
            flags: SuperblockFlags::PRIMARY,
            is_attached: true,
            ..Superblock::default()
        };

        self.disk.write(self.layout.superblock, &attached.encode(&self.layout));
        self.disk.flush();
        self.metadata = AttachedMetadata::new(self.layout, self.blocks, SLOTS, 0).unwrap();
    }

    fn check(&self) {
        let log = self.disk.read_all(self.layout.log, self.layout.log_bytes());
        let active = replay(log.chunks(4096)).extents;
        let mut page = (u64::MAX, [0; 4096]);

        for &block in &self.stale {
            if active.contains(&((block / EXTENT_BLOCKS) as u32)) {
                continue;
            }

            if page.0 != block / PAGE_BITS {
                page = (block / PAGE_BITS, self.disk.read(self.layout.bitmap + block / PAGE_BITS * 4096));
            }

            let bit = block % PAGE_BITS;
            let is_set = page.1[bit as usize / 8] & (1 << (bit % 8)) != 0;
            assert!(is_set, "block {block} may differ, but is not marked on stable storage");
        }
    }
}

fn sample_blocks(blocks: &Range<u64>) -> [u64; 3] {
    [blocks.start, (blocks.start + blocks.end) / 2, blocks.end - 1]
}

#[test]
fn no_dirty_block_is_lost_in_a_crash() {
    let mut granted = 0;
    each_seed(60, |seed| {
        let mut world = CrashSimulation::new(seed);
        for _ in 0..4 {
            for _ in 0..world.random.below(1500) {
                world.step();
            }
            world.crash();
        }

        granted += world.granted;
    });
    assert!(granted > 20, "only {granted} writes waited for the log");
}

#[test]
fn simulation_detects_lost_log_or_bitmap_writes() {
    for is_log in [true, false] {
        let message = (0..60).find_map(|seed| {
            let mut world = CrashSimulation::new(seed);
            let layout = world.layout;
            let log = layout.log..layout.log + layout.log_bytes();
            let bitmap = layout.bitmap..layout.log;

            world.dropped_write_range = if is_log { log } else { bitmap };
            let run_until_crash = || {
                for _ in 0..1500 {
                    world.step();
                }
                world.crash();
            };

            world::seeds::catch_panic(run_until_crash).err()
        });
        assert!(
            message.is_some_and(|message| message.ends_with("is not marked on stable storage")),
            "lost writes went undetected (log: {is_log})"
        );
    }
}

#[test]
fn waiting_writes_do_not_starve() {
    each_seed(20, |seed| {
        let mut world = CrashSimulation::new(seed);
        for _ in 0..3000 {
            world.step();
        }

        // The extents that are in the log keep receiving writes, which must not starve the waiting ones.
        let mut oldest: Vec<u64> = world.waiting.keys().copied().collect();
        let mut steps = 0;

        while !oldest.is_empty() {
            world.step();
            oldest.retain(|id| world.waiting.contains_key(id));
            steps += 1;
            assert!(steps < 20_000, "writes {oldest:?} wait forever");
        }

        while !world.metadata.is_flushed() {
            world.ios.extend(std::iter::from_fn(|| world.metadata.next_io()));
            if !world.writing.is_empty() {
                world.end_random_write();
            }

            world.complete_random_io();
            while let Some(granted) = world.metadata.next_granted() {
                world.writing.extend(world.waiting.remove(&granted.id));
            }

            world.metadata.start_flush();
        }

        assert!(world.waiting.is_empty() && world.writing.is_empty());
    });
}

#[test]
fn metadata_write_error_fails_all_waiting_writes() {
    each_seed(40, |seed| {
        let mut world = CrashSimulation::new(seed);
        let io = loop {
            world.step();
            let is_write = |io: &MetadataIo| matches!(io.kind, MetadataIoKind::Write(_));
            if world.granted > seed
                && !world.waiting.is_empty()
                && let Some(at) = world.ios.iter().position(is_write)
            {
                break world.ios.swap_remove(at);
            }
        };

        world.metadata.done(io.id, None);
        while let Some(granted) = world.metadata.next_granted() {
            assert!(granted.result.is_err());
            world.waiting.remove(&granted.id).unwrap();
        }

        assert!(world.waiting.is_empty() && world.metadata.has_failed());
        assert!(world.metadata.next_io().is_none() && world.metadata.begin_write(0, &(0..1)).is_err());

        for io in world.ios.drain(..) {
            world.metadata.done(io.id, Some(&[0; 4096]));
        }

        assert!(world.metadata.next_granted().is_none() && !world.metadata.is_flushed());
    });
}

impl CrashSimulation {
    /// Runs one write to its end. Returns the number of metadata writes that it has caused.
    fn write_alone(&mut self, block: u64) -> usize {
        let blocks = block..block + 1;
        let _ = self.metadata.begin_write_with_intent(0, &blocks).unwrap();

        let writes = self.complete_all_io();
        self.metadata.next_granted();
        self.metadata.end_write(&blocks);
        writes
    }

    fn complete_all_io(&mut self) -> usize {
        let mut writes = 0;
        while let Some(io) = self.metadata.next_io() {
            writes += usize::from(matches!(io.kind, MetadataIoKind::Write(_)));
            self.ios.push(io);
            self.complete_random_io();
        }

        writes
    }

    fn has_stored_bits(&self) -> bool {
        !base::bytes::is_zero(&self.disk.read_all(self.layout.bitmap, self.layout.bitmap_bytes))
    }
}

#[test]
fn random_writes_need_no_metadata_once_their_pages_have_intent() {
    let mut world = CrashSimulation::new(1);
    let write_randomly = |world: &mut CrashSimulation| {
        let blocks = Vec::from_iter((0..5000).map(|_| world.random.below(world.blocks)));
        blocks.into_iter().map(|block| world.write_alone(block)).sum::<usize>()
    };

    assert!(write_randomly(&mut world) < 1100);
    world.metadata.end_period();
    assert_eq!(write_randomly(&mut world), 0);
    assert!(world.has_stored_bits() && world.metadata.bitmap().total().0 == 0);

    for _ in 0..2 {
        world.metadata.end_period();
        world.complete_all_io();
    }
    assert!(!world.has_stored_bits() && !world.metadata.has_period() && world.metadata.is_flushed());
}

#[test]
fn simulation_detects_lost_intent() {
    let mut world = CrashSimulation::new(1);
    world.dropped_write_range = world.layout.bitmap..world.layout.log;

    for extent in 0..31 {
        world.write_alone(extent * EXTENT_BLOCKS);
    }
    world.stale.insert(30 * EXTENT_BLOCKS);

    assert!(
        world::seeds::catch_panic(|| world.crash()).is_err_and(|message| message.contains("is not marked"))
    );
}
