//! A seeded simulation of one disk. Two threads do unaligned I/O during scans and checkpoints. The disk and the store rot, lose writes
//! and misdirect them, and crashes tear both.
//!
//! - `NoWrongData`: a successful read returns what was written, unless a crash tears the block's checksums, or follows a write
//!   to it. Damage that was already detected stays so, unless the crash tears its page of checksums.
//! - `NoFalseAlarm`: only corrupted blocks fail, or are listed as damaged.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use base::Entropy;
use base::random::SeededRandom;
use block::{BlockDevice, Buf, Bufs, Channel, ChannelContext, CompletionHandler, IoErrorKind, Op, Request};
use world::disk::{CrashPolicy, Fault, FaultEffect, FaultScope, InFlightPolicy, TearGranularity, Timing};
use world::{FaultConfig, FaultDevice, RandomExt};

use crate::format::{Map, PAGE_BLOCKS, Page, REGION_PAGES, map_offsets, page_offset, unseal};
use crate::intents::PAGES_MAX;
use crate::*;

const REGION_BLOCKS: u64 = PAGE_BLOCKS * REGION_PAGES;
/// Each area straddles two pages of its own region. The checksums of the first are corrupted, and the data of the others.
const AREAS: u64 = 3;
const AREA_BLOCKS: u64 = 4;
const DISK_BYTES: u64 = AREAS * REGION_BLOCKS * BLOCK_BYTES;

fn area(number: u64) -> Range<u64> {
    let first = number * REGION_BLOCKS + PAGE_BLOCKS - AREA_BLOCKS / 2;
    first..first + AREA_BLOCKS
}

#[derive(Default)]
struct Completed(RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for Completed {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

fn contents(disk: &FaultDevice, offset: u64) -> Buf {
    let mut block = Buf::zeroed(BLOCK_BYTES as usize);
    disk.visible(offset, &mut block);
    block
}

fn overwrite(disk: &FaultDevice, offset: u64, data: Buf) {
    let channel = disk.open(&ChannelContext::in_memory_only()).unwrap();
    channel.submit(Request::write(offset, Bufs::from_iter([data]), true));
    disk.release_all();
}

fn write(block: u64, value: u8) -> Request {
    Request::write(
        block * BLOCK_BYTES,
        Bufs::from_iter([Buf::copy_of(&[value; BLOCK_BYTES as usize])]),
        false,
    )
}

fn read(block: u64) -> Request {
    Request::read(block * BLOCK_BYTES, Bufs::from_iter([Buf::zeroed(BLOCK_BYTES as usize)]))
}

fn probe(blocks: &Range<u64>) -> Request {
    Request::new(Op::Map, blocks.start * BLOCK_BYTES, (blocks.end - blocks.start) * BLOCK_BYTES)
}

/// One incarnation of the device.
struct Node {
    disk: FaultDevice,
    store: FaultDevice,
    device: ChecksumDevice,
    threads: [ChannelContext; 2],
    channels: BTreeMap<(usize, Access), Rc<dyn Channel>>,
    completed: Rc<Completed>,
    random: SeededRandom,
    /// The requests that the store has completed.
    store_requests: usize,
}

impl Node {
    fn new(seed: u64) -> Node {
        let crash = CrashPolicy::Any(TearGranularity::Logical);
        let device = |bytes| {
            FaultDevice::new(FaultConfig {
                timing: Timing::Manual,
                crash,
                ..FaultConfig::harsh(bytes, 512, seed ^ bytes)
            })
        };

        Node::start(device(DISK_BYTES).with_fast_reads(), device(store_bytes(DISK_BYTES)), seed)
    }

    fn start(disk: FaultDevice, store: FaultDevice, seed: u64) -> Node {
        let devices =
            Devices { disk: Arc::new(disk.clone()), uncached: None, store: Arc::new(store.clone()) };
        let device = ChecksumDevice::load(devices, DISK_BYTES, 3, |offset| Ok(contents(&store, offset)));
        device.set_archive(Arc::new(crate::ArchiveRequest::confirm));

        let threads = [(); 2].map(|()| ChannelContext::in_memory_only());
        Node {
            disk,
            store,
            device,
            threads,
            channels: BTreeMap::new(),
            completed: Rc::default(),
            random: SeededRandom::new(seed),
            store_requests: 0,
        }
    }

    fn crash(&mut self) {
        for device in [&self.disk, &self.store].iter() {
            _ = device.crash(InFlightPolicy::Drop);
        }

        for thread in self.threads.iter() {
            thread.completions.abandon();
        }

        *self = Node::start(self.disk.clone(), self.store.clone(), self.random.next_u64());
    }

    fn submit(&mut self, access: Access, token: usize, mut request: Request) {
        let thread = self.random.below(2) as usize;
        request.push_frame(Rc::clone(&self.completed) as _, token as u64);
        let open = || self.device.with_access(access).open(&self.threads[thread]).unwrap();
        self.channels.entry((thread, access)).or_insert_with(open).submit(request);
    }

    /// Completes a random disk request, and runs the threads.
    fn step(&mut self) {
        let held = Vec::from_iter(
            [&self.disk, &self.store]
                .into_iter()
                .flat_map(|device| device.in_flight().into_iter().map(move |op| (device, op.id))),
        );

        if !held.is_empty() {
            let (device, id) = self.random.pick(&held);
            self.store_requests += usize::from(std::ptr::eq(device, &raw const self.store));
            device.release(id);
        }

        for thread in &self.threads {
            thread.notifications.dispatch();
            thread.completions.run();
        }
    }

    fn run(&mut self, access: Access, request: Request) -> Request {
        self.submit(access, 0, request);
        let done = (0..1000).find_map(|_| {
            self.step();
            self.completed.0.borrow_mut().pop()
        });

        done.expect("a request never completed").1
    }

    /// Runs requests concurrently, and returns how many requests to the store they cause.
    fn store_cost(&mut self, requests: impl IntoIterator<Item = Request>) -> usize {
        let before = self.store_requests;
        let count = requests.into_iter().map(|request| self.submit(Access::Normal, 0, request)).count();

        for _ in 0..1000 {
            self.step();
        }

        let succeeded = self.completed.0.take().iter().filter(|(_, request)| request.result.is_ok()).count();
        assert_eq!(succeeded, count);
        self.store_requests - before
    }

    fn succeeds(&mut self, access: Access, request: Request) -> bool {
        self.run(access, request).result.is_ok()
    }

    fn make_clean(&mut self) {
        assert!((0..2).all(|_| self.succeeds(Access::Scan, Request::flush())));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlockState {
    Intact,
    Corrupt,
    /// A scrub has found the corruption.
    Detected,
    /// Nothing is promised until it is rewritten.
    Unprotected,
}

struct Simulation {
    node: Node,
    random: SeededRandom,
    mutation: Option<Mutation>,
    blocks: BTreeMap<u64, (BlockState, Vec<u8>)>,
    /// The blocks that a crash may leave in doubt.
    exposed: BTreeSet<u64>,
    has_crashed: bool,
    /// The blocks that the current batch of concurrent requests writes.
    written: BTreeSet<u64>,
}

impl Simulation {
    fn run(seed: u64, mutation: Option<Mutation>) {
        let blocks = (0..AREAS)
            .flat_map(area)
            .map(|block| (block, (BlockState::Intact, vec![0; BLOCK_BYTES as usize])))
            .collect();

        let mut own = Simulation {
            node: Node::new(seed),
            random: SeededRandom::new(!seed),
            mutation,
            blocks,
            exposed: BTreeSet::new(),
            has_crashed: false,
            written: BTreeSet::new(),
        };

        own.node.device.mutate(mutation);
        for _ in 0..30 {
            match own.random.below(9) {
                4 if seed % 2 == 1 => own.node.device.simulate_load(own.random.pick(&[700, 2048])),
                0 => own.corrupt_data(),
                1 => own.corrupt_store(),
                2 => own.scrub(),
                3 => {
                    own.node.make_clean();
                    own.crash();
                }
                _ => own.workload(),
            }
            own.read_on_fast_path();
        }

        own.scrub();
    }

    fn read_on_fast_path(&self) {
        let channel = self.node.device.open(&self.node.threads[0]).unwrap();
        for (block, (state, expected)) in &self.blocks {
            if let Some(block::FastRead::Bytes(data)) =
                channel.read_now(block * BLOCK_BYTES, BLOCK_BYTES as u32, true)
            {
                assert!(
                    *state == BlockState::Unprotected || *data == **expected,
                    "NoWrongData: fast read of block {block}"
                );
            }
        }
    }

    fn scrub(&mut self) {
        // After a crash, a region stays dirty until each of its pages has been scanned.
        let pages = (0..AREAS * REGION_PAGES)
            .filter(|_| self.has_crashed)
            .map(|page| page * PAGE_BLOCKS..page * PAGE_BLOCKS + 1);
        for blocks in pages.chain((0..AREAS).map(area)) {
            let scan = self.node.run(Access::Scan, probe(&blocks));
            for block in scan
                .extents
                .iter()
                .flat_map(|extent| extent.offset / BLOCK_BYTES..(extent.offset + extent.len) / BLOCK_BYTES)
            {
                self.node.run(Access::Resolve, probe(&(block..block + 1)));
            }
        }

        self.node.make_clean();
        (self.exposed, self.has_crashed) = Default::default();

        let damaged = self.node.device.damaged();
        for (block, (state, _)) in &mut self.blocks {
            match (*state, damaged.iter().any(|range| range.contains(&(block * BLOCK_BYTES)))) {
                (BlockState::Intact, true) => panic!("NoFalseAlarm: block {block} is listed as damaged"),
                (BlockState::Corrupt | BlockState::Detected, false) => {
                    panic!("NoWrongData: the scrub missed block {block}")
                }
                (BlockState::Corrupt, true) => *state = BlockState::Detected,
                _ => {}
            }
        }
    }

    fn corrupt_data(&mut self) {
        let first = area(1 + self.random.below(AREAS - 1)).start;
        let [block, other] = [(); 2].map(|()| first + self.random.below(AREA_BLOCKS));
        let old = contents(&self.node.disk, block * BLOCK_BYTES);
        let value = self.random.next_u64() as u8;
        for (block, value) in [(other, !value), (block, value)] {
            assert!(self.node.succeeds(Access::Normal, write(block, value)));
            self.blocks.insert(block, (BlockState::Intact, vec![value; BLOCK_BYTES as usize]));
        }

        self.scrub();
        let disk = &self.node.disk;
        let kind = self.random.below(3);

        // A misdirected write is lost at its own address.
        if kind == 2 {
            overwrite(disk, other * BLOCK_BYTES, contents(disk, block * BLOCK_BYTES));
        }

        if kind == 0 {
            disk.inject_bit_rot(block * BLOCK_BYTES + 512 * self.random.below(8), 512);
        } else {
            overwrite(disk, block * BLOCK_BYTES, old);
        }

        for (block, (state, data)) in self.blocks.iter_mut().filter(|(own, _)| [block, other].contains(own)) {
            if *contents(disk, block * BLOCK_BYTES) != **data {
                *state = BlockState::Corrupt;
            }
        }
    }

    fn corrupt_store(&mut self) {
        let store = &self.node.store;
        let offset = self.random.pick(&[page_offset(0), page_offset(1), map_offsets(0)[0]]);

        // The other copy of the map may be torn by a crash, which puts all regions in doubt.
        if offset == map_offsets(0)[0] {
            self.exposed.extend((0..AREAS).flat_map(area));
        }

        match self.random.below(3) {
            0 => store.inject_bit_rot(offset, 512),
            1 => overwrite(store, offset, contents(store, page_offset(REGION_PAGES))),
            _ => self.lose_store_writes(offset),
        }
    }

    /// Only the map of a clean region exposes a stale page.
    fn lose_store_writes(&mut self, offset: u64) {
        let old = contents(&self.node.store, offset);
        let value = self.random.next_u64() as u8;

        for block in area(0) {
            assert!(self.node.succeeds(Access::Normal, write(block, value)));
            self.blocks.insert(block, (BlockState::Intact, vec![value; BLOCK_BYTES as usize]));
        }
        self.scrub();

        overwrite(&self.node.store, offset, old);
        self.crash();
        self.scrub();
    }

    fn crash(&mut self) {
        self.node.crash();
        self.has_crashed = true;
        self.node.device.mutate(self.mutation);

        let is_torn = |offset: &u64| unseal::<Map>(*offset, &contents(&self.node.store, *offset)).is_none();
        if map_offsets(0).iter().all(is_torn) {
            self.exposed.extend((0..AREAS).flat_map(area));
        }

        for (block, (state, data)) in &mut self.blocks {
            let offset = page_offset(block / PAGE_BLOCKS);
            let is_page_torn = unseal::<Page>(offset, &contents(&self.node.store, offset)).is_none();

            match state {
                BlockState::Detected if is_page_torn => *state = BlockState::Unprotected,
                BlockState::Intact => *data = contents(&self.node.disk, block * BLOCK_BYTES).to_vec(),
                BlockState::Corrupt if is_page_torn || self.exposed.contains(block) => {
                    *state = BlockState::Unprotected;
                }
                _ => {}
            }
        }
    }

    /// Submits a request. Overlapping writes take effect in order. Returns what a read must see of each block, unless it races with one.
    fn submit_random(&mut self, token: usize, rewritten: &mut Vec<u64>) -> Vec<(BlockState, Vec<u8>)> {
        let number = self.random.below(AREAS);
        let unit = self.random.pick(&[512, BLOCK_BYTES]);
        let first = self.random.below(AREA_BLOCKS * BLOCK_BYTES / unit);
        let offset = area(number).start * BLOCK_BYTES + first * unit;
        let len = (1 + self.random.below(AREA_BLOCKS * BLOCK_BYTES / unit - first)) * unit;

        let op = self.random.pick(&[
            Op::Read,
            Op::Read,
            Op::Read,
            Op::Map,
            Op::Write { fua: false },
            Op::Write { fua: true },
            Op::WriteZeroes { unmap: true },
        ]);

        let mut request = Request::new(op, offset, len);
        let mut data = vec![0; len as usize];
        let mut expected = Vec::new();

        if matches!(op, Op::Read | Op::Write { .. }) {
            for sector in data.chunks_mut(512) {
                sector.fill(self.random.next_u64() as u8);
            }
            request.bufs =
                data.chunks(512 * (1 + self.random.below(20) as usize)).map(Buf::copy_of).collect();
        }

        for (block, (state, old)) in
            self.blocks.range_mut(offset / BLOCK_BYTES..(offset + len).div_ceil(BLOCK_BYTES))
        {
            let from = offset.max(block * BLOCK_BYTES);
            let to = (offset + len).min((block + 1) * BLOCK_BYTES);
            let part = &mut old[(from % BLOCK_BYTES) as usize..][..(to - from) as usize];

            if op == Op::Read {
                expected.push((*state, part.to_vec()));
            } else if op != Op::Map {
                self.written.insert(*block);
                self.exposed.insert(*block);
                part.copy_from_slice(&data[(from - offset) as usize..(to - offset) as usize]);

                if to - from == BLOCK_BYTES
                    && std::mem::replace(state, BlockState::Intact) != BlockState::Intact
                {
                    rewritten.push(*block);
                }
            }
        }

        self.node.submit(if op == Op::Map { Access::Scan } else { Access::Normal }, token, request);
        expected
    }

    fn workload(&mut self) {
        let mut expected = Vec::new();
        let mut rewritten = Vec::new();
        let count = 1 + self.random.below(8) as usize;
        let checkpoint_at = self.random.below(10) as usize;
        let crash_at = if self.random.one_in(4) { self.random.below(40) } else { u64::MAX };
        let mut open = count;

        self.written.clear();
        for step in 0..5000 {
            if expected.len() == checkpoint_at && checkpoint_at < count {
                self.node.submit(Access::Scan, checkpoint_at, Request::flush());
                expected.push(Vec::new());
            } else if expected.len() < count && self.random.one_in(2) {
                expected.push(self.submit_random(expected.len(), &mut rewritten));
            } else {
                self.node.step();
            }

            for (token, request) in self.node.completed.0.take() {
                check(&request, &expected[token as usize], &self.written);
                open -= 1;
            }

            if open == 0 {
                return;
            }

            if step == crash_at {
                for block in rewritten.iter() {
                    self.blocks.get_mut(block).unwrap().0 = BlockState::Unprotected;
                }

                return self.crash();
            }
        }

        panic!("{open} requests never completed");
    }
}

fn check(request: &Request, expected: &[(BlockState, Vec<u8>)], written: &BTreeSet<u64>) {
    if request.result.is_err() {
        return assert!(
            expected.iter().any(|(state, _)| *state != BlockState::Intact),
            "NoFalseAlarm: {request:?}"
        );
    }

    let mut rest = &Vec::from_iter(request.bufs.iter().map(|buf| &**buf)).concat()[..];
    for (block, (state, data)) in (request.offset / BLOCK_BYTES..).zip(expected) {
        assert!(
            *state == BlockState::Unprotected || written.contains(&block) || rest.starts_with(data),
            "NoWrongData: {request:?} of a block that is {state:?}"
        );
        rest = &rest[data.len()..];
    }
}

#[test]
fn corruption_is_detected_without_false_alarms() {
    world::each_seed(100, |seed| Simulation::run(seed, None));
}

#[test]
fn each_disabled_mechanism_breaks_its_invariant() {
    for (mutation, invariant) in [
        (Mutation::SkipVerification, "NoWrongData"),
        (Mutation::TrustUnlockedReads, "NoWrongData: fast read"),
        (Mutation::SkipEdgeCheck, "NoWrongData"),
        (Mutation::DoubtWholeRegions, "NoWrongData"),
        (Mutation::SkipIntent, "NoFalseAlarm"),
        (Mutation::SkipDirtyMap, "NoFalseAlarm"),
        (Mutation::SkipDataFlush, "NoFalseAlarm"),
        (Mutation::SkipVersionCheck, "NoFalseAlarm"),
        (Mutation::SkipLocks, "NoFalseAlarm"),
    ] {
        let fails = |seed| {
            world::seeds::catch_panic(|| Simulation::run(seed, Some(mutation)))
                .is_err_and(|reason| reason.starts_with(invariant))
        };
        assert!((0..100).any(fails), "{mutation:?} does not break {invariant}");
    }
}

#[test]
fn copies_repair_only_what_the_local_checksum_confirms() {
    for copy in [PeerCopy::Verified, PeerCopy::Unverified, PeerCopy::Stale] {
        let mut node = Node::new(1);
        assert!(node.succeeds(Access::Normal, write(5, 1)));

        overwrite(&node.disk, 5 * BLOCK_BYTES, Buf::zeroed(BLOCK_BYTES as usize));
        assert!(!node.succeeds(Access::Repair(copy), write(5, 2)) && !node.succeeds(Access::Normal, read(5)));

        let sector = Request::write(5 * BLOCK_BYTES, Bufs::from_iter([Buf::zeroed(512)]), false);
        assert!(!node.succeeds(Access::SoleCopy, sector));
        assert!(node.succeeds(Access::Repair(copy), write(5, 1)));
        assert!(node.succeeds(Access::Repair(PeerCopy::Verified), write(5, 3)));
        assert_eq!((node.run(Access::Verified, read(5)).bufs[0][0], node.device.counters().repaired), (1, 1));
    }
}

#[test]
fn different_copy_is_taken_from_the_primary_or_after_an_accept() {
    for (first, copy) in [(Access::Check, PeerCopy::Authoritative), (Access::Forget, PeerCopy::Unverified)] {
        let mut node = Node::new(1);
        assert!(node.succeeds(Access::Normal, write(5, 1)));

        overwrite(&node.disk, 5 * BLOCK_BYTES, Buf::zeroed(BLOCK_BYTES as usize));
        assert!(!node.succeeds(first, probe(&(5..6))) && !node.succeeds(Access::Normal, read(5)));
        assert!(node.succeeds(Access::Repair(copy), write(5, 2)) && node.succeeds(Access::Verified, read(5)));
        assert_eq!(node.device.counters().repaired, 0);
    }
}

#[test]
fn known_damage_survives_a_torn_or_corrupt_page() {
    for sector in 0..7 {
        let mut node = Node::new(1);
        assert!([5, 6].into_iter().all(|block| node.succeeds(Access::Normal, write(block, 1))));

        overwrite(&node.disk, 5 * BLOCK_BYTES, Buf::zeroed(BLOCK_BYTES as usize));
        assert!(!node.succeeds(Access::Normal, read(5)));

        node.make_clean();
        overwrite(&node.store, page_offset(0) + sector * 512, Buf::copy_of(&[0xa5; 512]));
        node.crash();

        assert!(!node.succeeds(Access::Resolve, probe(&(5..6))), "sector {sector}");
        assert!(!node.succeeds(Access::SoleCopy, read(5)), "sector {sector}");
        assert!(node.succeeds(Access::SoleCopy, read(6)), "sector {sector}");
        assert!(node.succeeds(Access::Repair(PeerCopy::Verified), write(5, 1)), "sector {sector}");
        assert_eq!(node.run(Access::Verified, read(5)).bufs[0][0], 1);
    }
}

#[test]
fn stale_copy_cannot_undo_a_write_whose_checksum_was_lost_in_a_crash() {
    let mut node = Node::new(1);
    assert!(node.succeeds(Access::Normal, write(5, 1)));

    node.make_clean();
    node.device.simulate_load(300);
    assert!(node.succeeds(Access::Normal, write(5, 2)) && node.succeeds(Access::Normal, Request::flush()));

    node.crash();
    assert!(
        !node.succeeds(Access::Strict, read(5))
            && !node.succeeds(Access::Repair(PeerCopy::Stale), write(5, 1))
    );
    assert_eq!((node.run(Access::Normal, read(5)).bufs[0][0], node.device.counters().detected), (2, 0));
}

#[test]
fn write_fails_before_it_starts_if_the_dirty_map_cannot_be_stored() {
    let mut node = Node::new(1);
    node.store.inject(Fault::whole_device(FaultScope::All, FaultEffect::Fail(IoErrorKind::Medium)));
    assert!(!node.succeeds(Access::Normal, write(5, 1)) && node.device.counters().store_error.is_some());
    assert_eq!(contents(&node.disk, 5 * BLOCK_BYTES)[0], 0);

    node.store.clear_all();
    assert!(node.succeeds(Access::Normal, write(5, 1)));
}

#[test]
fn partial_write_to_an_unreadable_sole_copy_keeps_the_checksum() {
    let mut node = Node::new(1);
    assert!(node.succeeds(Access::Normal, write(0, 1)));

    node.disk.inject(Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium)).times(1));
    assert!(!node.succeeds(Access::SoleCopy, Request::write(0, Bufs::from_iter([Buf::zeroed(512)]), false)));
    assert!(node.succeeds(Access::Verified, read(0)));
}

#[test]
fn discard_keeps_the_checksums_of_partial_blocks() {
    let mut node = Node::new(1);
    assert!((0..3).all(|block| node.succeeds(Access::Normal, write(block, 1))));
    assert!(node.succeeds(Access::Normal, Request::new(Op::Discard, 512, 2 * BLOCK_BYTES)));
    assert_eq!([0, 1, 2].map(|block| node.succeeds(Access::Verified, read(block))), [true, false, true]);
    assert!(
        node.succeeds(Access::Strict, read(1)) && node.run(Access::Scan, probe(&(0..3))).extents.is_empty()
    );
}

#[test]
fn store_takes_a_thousandth_of_the_disk() {
    assert_eq!(store_bytes(100 << 40) >> 30, 106);
}

#[test]
fn block_in_doubt_is_saved_before_a_repair_replaces_it() {
    for copy in [PeerCopy::Authoritative, PeerCopy::Verified, PeerCopy::Unverified] {
        let mut node = Node::new(1);
        assert!(node.succeeds(Access::Normal, write(5, 1)));

        node.make_clean();
        node.device.simulate_load(300);
        assert!(
            node.succeeds(Access::Normal, write(5, 2)) && node.succeeds(Access::Normal, Request::flush())
        );

        node.crash();
        node.device.set_archive(Arc::new(drop));
        assert!(!node.succeeds(Access::Repair(copy), write(5, 1)));

        node.device.set_archive(Arc::new(|request| {
            assert_eq!(request.blocks, [(5, vec![2; BLOCK_BYTES as usize])]);
            request.confirm();
        }));
        assert!(node.succeeds(Access::Repair(copy), write(5, 1)));
    }
}

/// Corrupts blocks while the power is off, and returns those that can be read afterwards.
fn accepted_after_crash(node: &mut Node, blocks: &[u64]) -> Vec<u64> {
    node.crash();

    let is_accepted = |block: &u64| {
        overwrite(&node.disk, block * BLOCK_BYTES, Buf::zeroed(BLOCK_BYTES as usize));
        node.succeeds(Access::Normal, read(*block))
    };
    blocks.iter().copied().filter(is_accepted).collect()
}

#[test]
fn crash_puts_only_written_blocks_in_doubt_under_any_load() {
    const BLOCKS: [u64; 4] = [5, 6, 16, PAGE_BLOCKS];

    for (load, flushes, checkpoints, in_doubt) in
        [(0, false, 0, 1), (0, true, 0, 0), (300, true, 0, 1), (300, true, 1, 0), (1 << 20, true, 0, 1)]
    {
        let mut node = Node::new(1);
        assert!(BLOCKS.iter().all(|block| node.succeeds(Access::Normal, write(*block, 1))));

        node.make_clean();
        node.device.simulate_load(load);
        assert!(node.succeeds(Access::Normal, write(5, 2)));
        assert!(!flushes || node.succeeds(Access::Normal, Request::flush()));
        assert!((0..checkpoints).all(|_| node.succeeds(Access::Scan, Request::flush())));

        assert_eq!(accepted_after_crash(&mut node, &BLOCKS), BLOCKS[..in_doubt], "load {load}");
    }
}

#[test]
fn writes_to_more_pages_than_can_have_intents_stay_exact() {
    let written = Vec::from_iter((0..3 * PAGES_MAX as u64).map(|page| page * PAGE_BLOCKS));
    let neighbors = Vec::from_iter(written.iter().map(|block| block + 1));
    let mut node = Node::new(1);
    assert!(written.iter().chain(&neighbors).all(|block| node.succeeds(Access::Normal, write(*block, 1))));

    node.make_clean();
    node.device.simulate_load(2048);
    node.store_cost(written.iter().map(|block| write(*block, 2)));
    assert!(written.iter().all(|block| node.succeeds(Access::Normal, write(*block, 3))));

    assert_eq!(accepted_after_crash(&mut node, &neighbors), [0; 0]);
    assert!(written.iter().all(|block| node.succeeds(Access::Normal, read(*block))));
}

#[test]
fn busy_region_is_declared_again_after_a_request_has_covered_it() {
    let mut node = Node::new(1);
    assert!(node.succeeds(Access::Normal, Request::new(Op::Discard, 0, REGION_DATA_BYTES)));
    assert!([5, 16].iter().all(|block| node.succeeds(Access::Normal, write(*block, 1))));

    node.device.simulate_load(2048);
    assert!(node.succeeds(Access::Scan, Request::flush()) && node.succeeds(Access::Normal, write(5, 2)));
    assert_eq!(accepted_after_crash(&mut node, &[5, 16]), [5]);
}

#[test]
fn busy_disk_writes_at_most_one_record_for_each_overwrite() {
    let writes = |blocks: Range<u64>| blocks.map(|block| write(block, 1));
    let mut node = Node::new(1);
    node.store_cost(writes(0..64));
    node.make_clean();
    node.device.simulate_load(2048);

    // The first write also stores both copies of the map.
    assert_eq!(node.store_cost(writes(0..1)), 3);
    assert_eq!(node.store_cost(writes(1..2)), 1);
    assert_eq!(node.store_cost(writes(2..64)), 2, "concurrent writes share a record");
    assert_eq!(node.store_cost(writes(0..128).chain([Request::flush()])), 0);
}

#[test]
fn write_log_is_declared_ahead_but_not_beyond_its_end() {
    let mut node = Node::new(1);
    node.store_cost((0..64).map(|block| write(block, 1)));
    node.make_clean();
    node.device.set_write_log(std::slice::from_ref(&(8 * BLOCK_BYTES..32 * BLOCK_BYTES)));

    assert!(node.succeeds(Access::Normal, write(10, 2)));
    assert!((11..20).all(|block| node.store_cost([write(block, 2)]) == 0));

    assert!(node.succeeds(Access::Normal, Request::flush()));
    assert_eq!(accepted_after_crash(&mut node, &[9, 10, 19, 20, 31, 32]), [20, 31]);
}

#[test]
fn first_writes_and_rewrites_do_not_wait_for_the_store() {
    let mut node = Node::new(1);
    assert!(node.succeeds(Access::Normal, write(5, 1)));

    node.make_clean();
    assert!(node.succeeds(Access::Normal, write(5, 2)));

    node.store.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium)));
    assert!([5, 6, PAGE_BLOCKS].iter().all(|block| node.succeeds(Access::Normal, write(*block, 3))));
    assert_eq!(node.device.counters().store_error, None);
}
