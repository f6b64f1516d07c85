//! Tests raid1 and extent moves on disks that lose cached writes, tear writes, fail and disappear. Every block must always hold
//! data that the oracle permits.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{BlockDevice, ChannelContext, IoError, IoErrorKind, Op, Request};
use world::disk::{
    Fault, FaultEffect, FaultScope, FlushToken, InFlightPolicy, Oracle, ReadToken, WriteToken,
};
use world::{FaultConfig, FaultDevice, RandomExt, each_seed};

use super::client::{SimDisk, TestClient, bufs, bytes};
use crate::map::mirror::{
    ImageState, MirrorImage, MirrorLog, MirrorParameters, REMOVAL_TIMEOUT, RaidError, RaidParameters,
    ScrubMode, ScrubRefusal,
};
use crate::map::{
    DeviceOffset, MappedVolume, MappingTable, MirrorDevice, ResyncWorker, SegmentTarget, TableSegment,
};

const BLOCK: u64 = 512;
const BLOCKS: u64 = 512;
const REGION: u64 = 4096;
const METADATA: u64 = 16384;
/// The stripe size of a raid10. With three stripes, a row of stripes can span two regions.
const STRIPE: u64 = 1024;
/// The size of each image of a raid10.
const RAID10_IMAGE: u64 = BLOCKS * BLOCK / 2;

/// A request in flight, with its oracle token.
enum PendingIo {
    Write(WriteToken),
    Zero(WriteToken),
    Flush(FlushToken),
    Read(ReadToken),
}

struct RaidSimulation {
    random: SeededRandom,
    now: Mono,
    disks: Vec<Arc<SimDisk>>,
    oracle: Oracle,
    /// The array as assembled since the last crash.
    mirror: MirrorDevice,
    users: Vec<TestClient>,
    requests_in_flight: Vec<(usize, u64, PendingIo)>,
    context: ChannelContext,
    resync_worker: Rc<ResyncWorker>,
    /// Assembles the array from the disks, leaving out the missing ones.
    factory: MirrorFactory,
}

type MirrorFactory = fn(&[Arc<SimDisk>], &[usize]) -> Result<MirrorDevice, RaidError>;

fn disk_slice(disk: &Arc<SimDisk>, offset: u64, bytes: u64) -> Arc<dyn BlockDevice> {
    let at = DeviceOffset { device: Arc::clone(disk) as Arc<dyn BlockDevice>, offset };
    MappedVolume::new(
        MappingTable::new(&[TableSegment { bytes, kind: SegmentTarget::Linear(at) }], false).unwrap(),
    )
}

fn image(disk: &Arc<SimDisk>) -> MirrorImage {
    MirrorImage {
        metadata: disk_slice(disk, 0, METADATA),
        data: disk_slice(disk, METADATA, BLOCKS * BLOCK),
        is_new: false,
    }
}

/// Builds a move of extents from the first disk to the second.
fn build_move(disks: &[Arc<SimDisk>], _: &[usize]) -> Result<MirrorDevice, RaidError> {
    MirrorDevice::for_move(image(&disks[0]).data, image(&disks[1]).data, REGION)
}

/// Assembles a raid1 from up to three `disks`, or a raid10 from more, without those listed in `missing`.
fn raid(disks: &[Arc<SimDisk>], missing: &[usize]) -> Result<MirrorDevice, RaidError> {
    let stripe_bytes = (disks.len() > 3).then_some(STRIPE);
    let size_bytes = stripe_bytes.map_or(BLOCKS * BLOCK, |_| RAID10_IMAGE * (disks.len() / 2) as u64);
    let parameters = RaidParameters { size_bytes, region_bytes: REGION, is_synced: false, stripe_bytes };
    let present = |n: usize| !missing.contains(&n);
    let images = disks.iter().enumerate().map(|(n, disk)| present(n).then(|| image(disk))).collect();

    let logs = disks.iter().enumerate().map(|(n, disk)| {
        let mut logs = vec![0; METADATA as usize];
        disk.fault_device.visible(0, &mut logs);
        present(n).then_some(logs)
    });

    MirrorDevice::raid(images, &logs.collect::<Vec<_>>(), parameters)
}

/// Returns the device that users see.
fn user_device(mirror: &MirrorDevice) -> Arc<dyn BlockDevice> {
    let stripes: Vec<DeviceOffset> =
        mirror.stripes().into_iter().map(|device| DeviceOffset { device, offset: 0 }).collect();
    if let [only] = &stripes[..] {
        return Arc::clone(&only.device);
    }

    let segment = TableSegment {
        bytes: RAID10_IMAGE * stripes.len() as u64,
        kind: SegmentTarget::Striped { chunk_bytes: STRIPE, stripes },
    };

    MappedVolume::new(MappingTable::new(&[segment], false).unwrap())
}

thread_local! {
    static NOW: Cell<Mono> = const { Cell::new(Mono::ZERO) };
}

/// Returns the simulated time.
fn clock() -> Mono {
    NOW.get()
}

impl RaidSimulation {
    fn new(seed: u64, factory: MirrorFactory) -> RaidSimulation {
        RaidSimulation::with_disks(seed, factory, None)
    }

    fn with_disks(seed: u64, factory: MirrorFactory, count: Option<u64>) -> RaidSimulation {
        let mut random = SeededRandom::new(seed);
        let disk = |n| SimDisk::new(FaultDevice::new(FaultConfig::harsh(1 << 20, 512, seed * 8 + n)));
        let disks: Vec<Arc<SimDisk>> = (0..count.unwrap_or_else(|| 2 + random.below(2))).map(disk).collect();
        let mirror = factory(&disks, &[]).unwrap();
        let context = ChannelContext::in_memory_only();
        let resync_worker = mirror.start_worker(&context, clock).unwrap();

        let device = user_device(&mirror);
        let users = (0..2).map(|_| TestClient::of(&device)).collect();
        let oracle = Oracle::new(BLOCK as usize);
        let requests_in_flight = Vec::new();

        RaidSimulation {
            random,
            now: Mono::ZERO,
            disks,
            oracle,
            mirror,
            users,
            requests_in_flight,
            context,
            resync_worker,
            factory,
        }
    }

    fn step(&mut self) {
        self.now = self.now + Duration::from_micros(self.random.below(3000));
        NOW.set(self.now);

        if self.resync_worker.next_deadline().is_some_and(|due| due <= self.now) {
            self.resync_worker.on_timer();
        }

        for disk in &self.disks {
            disk.fault_device.advance(self.now);
        }

        self.context.notifications.dispatch();
        self.context.completions.run();
        self.users.iter().for_each(TestClient::poll);

        let users = &self.users;
        let oracle = &mut self.oracle;
        self.requests_in_flight.retain(|(user, number, pending)| {
            let Some(done) = users[*user].take_completed(*number) else { return true };
            let succeeded = done.result.is_ok();

            match pending {
                PendingIo::Write(token) => oracle.write_done(*token, succeeded),
                PendingIo::Zero(token) => oracle.write_done(*token, succeeded),
                PendingIo::Flush(token) => oracle.flush_done(*token, succeeded),
                PendingIo::Read(token) if succeeded => oracle.read_done(*token, &bytes(&done)).unwrap(),
                PendingIo::Read(token) => oracle.read_failed(*token),
            }

            false
        });
    }

    fn request(&mut self) {
        let from = self.random.below(BLOCKS);
        let to = (from + 1 + self.random.below(24)).min(BLOCKS);
        let offset = from * BLOCK;
        let len = (to - from) * BLOCK;

        let (request, pending) = match self.random.below(10) {
            0 => (Request::flush(), PendingIo::Flush(self.oracle.flush())),
            1 => {
                let zeroes = Request::new(Op::WriteZeroes { unmap: true }, offset, len);
                (zeroes, PendingIo::Zero(self.oracle.zero(from..to)))
            }
            2..=5 => {
                let fua = self.random.one_in(4);
                let (token, data) = self.oracle.write(from..to, fua);
                (Request::write(offset, bufs(&data, &[]), fua), PendingIo::Write(token))
            }
            _ => (
                Request::read(offset, bufs(&vec![0xee; len as usize], &[])),
                PendingIo::Read(self.oracle.read(from..to)),
            ),
        };

        let user = self.random.below(2) as usize;
        let number = self.users[user].submit(request);
        self.requests_in_flight.push((user, number, pending));
    }

    fn drain(&mut self) {
        let mut steps = 0;
        while !self.requests_in_flight.is_empty() {
            self.step();
            steps += 1;
            assert!(
                steps < 100_000,
                "{} requests wait forever; {:?}",
                self.requests_in_flight.len(),
                self.mirror.progress()
            );
        }
    }

    /// Runs one request to completion, without the oracle.
    fn run(&mut self, request: Request) -> Result<(), IoError> {
        let token = self.users[0].submit(request);
        for _ in 0..100_000 {
            self.step();
            if let Some(done) = self.users[0].take_completed(token) {
                return done.result;
            }
        }

        panic!("the request waits forever; {:?}", self.mirror.progress());
    }

    /// Runs until all images are in sync.
    fn recover(&mut self) {
        let mut steps = 0;
        while !self.mirror.progress().is_done() {
            self.step();
            steps += 1;
            assert!(steps < 100_000, "{:?}", self.mirror.progress());
        }
    }

    /// Reads every block, and checks it against what is permitted after a crash.
    fn check(&mut self) {
        let token = self.users[0].submit(Request::read(0, bufs(&vec![0; (BLOCKS * BLOCK) as usize], &[])));
        let done = loop {
            self.step();
            if let Some(done) = self.users[0].take_completed(token) {
                break done;
            }
        };

        assert_eq!(done.result, Ok(()));
        for (block, data) in bytes(&done).chunks(BLOCK as usize).enumerate() {
            self.oracle.check_after_crash(block as u64, data).unwrap();
        }
    }

    /// Cuts the power, and reassembles the array without the disks listed in `missing`.
    fn crash(&mut self, missing: &[usize]) {
        for disk in &self.disks {
            disk.fault_device.crash(InFlightPolicy::Drop);
        }

        // The in-memory record of lost writes does not survive the crash.
        for disk in self.disks.iter_mut() {
            *disk = SimDisk::new(disk.fault_device.clone());
        }

        let contexts = self.users.iter().map(|user| user.context.clone()).chain([self.context.clone()]);
        let contexts: Vec<ChannelContext> = contexts.collect();
        self.users.clear();
        self.requests_in_flight.clear();
        self.mirror = (self.factory)(&self.disks, missing).unwrap();

        let device = user_device(&self.mirror);
        self.context = ChannelContext::in_memory_only();
        self.resync_worker = self.mirror.start_worker(&self.context, clock).unwrap();

        // Discard the pending completions of the old contexts.
        for context in contexts.iter() {
            context.completions.abandon();
        }

        self.users = (0..2).map(|_| TestClient::of(&device)).collect();
        self.check();
        self.oracle.crashed();
    }

    /// Makes a random disk fail its writes, its flushes or all requests, and returns its index.
    fn fail(&mut self) -> usize {
        let disk = self.random.below(self.disks.len() as u64) as usize;
        let kind = *[IoErrorKind::Medium, IoErrorKind::Gone].get(self.random.below(2) as usize).unwrap();
        let on = self.random.pick(&[FaultScope::Writes, FaultScope::Flushes, FaultScope::All]);
        self.disks[disk].fault_device.inject(Fault::whole_device(on, FaultEffect::Fail(kind)));
        disk
    }
}

#[test]
fn raid_preserves_durable_writes_across_failures_and_crashes_long_running() {
    each_seed(150, |seed| {
        // Every fourth seed runs a raid10 with two or three stripes.
        let mut world =
            RaidSimulation::with_disks(seed, raid, seed.is_multiple_of(4).then_some(4 + seed / 4 % 2 * 2));
        let mut failed: Option<usize> = None;

        for _ in 0..400 {
            match world.random.below(200) {
                0 if failed.is_none() => failed = Some(world.fail()),
                1 => {
                    // After the crash, the failed disk is either missing or works normally again.
                    let progress = world.mirror.progress();
                    let is_failure_logged =
                        progress.is_logged && progress.images.contains(&ImageState::Failed);
                    let missing = failed.filter(|_| is_failure_logged && world.random.one_in(2));

                    if let Some(disk) = failed {
                        world.disks[disk].fault_device.clear_all();
                    }

                    world.crash(missing.as_slice());
                    failed = None;

                    if missing.is_some() {
                        world.drain();
                        for _ in 0..20 {
                            world.request();
                        }

                        world.drain();
                        world.crash(&[]);
                    }
                }
                2..=5 => world.resync_worker.clear_dirty_marks(),
                6 => _ = world.mirror.start_scrub(ScrubMode::Repair),
                7..=100 => world.request(),
                _ => world.step(),
            }
        }

        world.drain();
        if let Some(disk) = failed {
            world.disks[disk].fault_device.clear_all();
        }

        world.crash(&[]);
        world.recover();
        assert_images_identical(&world);
    });
}

/// Assembles a `mirror` volume without the parts in `removed`. The images are on all disks but the last, which holds the log.
fn legacy_mirror(disks: &[Arc<SimDisk>], removed: &[usize]) -> Result<MirrorDevice, RaidError> {
    let last = disks.len() - 1;
    let images = (0..last).filter(|n| !removed.contains(n)).map(|n| Some(image(&disks[n]).data));
    let mut bytes = vec![0; METADATA as usize];
    disks[last].fault_device.visible(0, &mut bytes);

    let log = match removed.contains(&last) {
        true => MirrorLog::Core,
        false => MirrorLog::Disk(image(&disks[last]).metadata, bytes),
    };

    let parameters = MirrorParameters {
        size_bytes: BLOCKS * BLOCK,
        region_bytes: REGION,
        is_synced: false,
        has_new_image: false,
    };

    MirrorDevice::with_dirty_log(images.collect(), log, parameters)
}

#[test]
fn legacy_mirror_preserves_durable_writes_across_failures_and_crashes() {
    each_seed(60, |seed| {
        let mut world = RaidSimulation::with_disks(seed, legacy_mirror, Some(4));

        // The disks that the VG metadata no longer lists, and the disks of the running mirror's images.
        let mut removed = Vec::new();
        let mut running = vec![0, 1, 2];

        if seed.is_multiple_of(2) {
            world.recover();
        }

        for _ in 0..400 {
            match world.random.below(200) {
                0 | 1 => _ = world.fail(),
                2 | 3 => {
                    for disk in world.disks.iter() {
                        disk.fault_device.clear_all();
                    }

                    world.crash(&removed);
                    running.retain(|disk| !removed.contains(disk));
                }
                4..=9 => world.resync_worker.clear_dirty_marks(),
                10..=19 => {
                    let Some(lost) = world.mirror.awaited_removal() else { continue };
                    removed.extend(lost.images.iter().map(|at| running[*at]).chain(lost.log.then_some(3)));
                    world.mirror.record_removal(&lost);
                }
                20..=100 => world.request(),
                _ => world.step(),
            }
        }

        for disk in world.disks.iter() {
            disk.fault_device.clear_all();
        }

        world.crash(&removed);

        // A mirror with one image left is a linear volume.
        if world.mirror.progress().images.len() > 1 {
            world.recover();
        }

        world.disks = (0..3).filter(|n| !removed.contains(n)).map(|n| Arc::clone(&world.disks[n])).collect();
        assert_images_identical(&world);
    });
}

#[test]
fn legacy_mirror_fails_writes_until_the_failed_image_is_removed() {
    let mut world = RaidSimulation::with_disks(1, legacy_mirror, Some(3));
    world.recover();

    let fault = Fault::whole_device(FaultScope::All, FaultEffect::Fail(IoErrorKind::Medium));
    world.disks[0].fault_device.inject(fault);

    let write = || Request::write(0, bufs(&[7; 512], &[]), true);
    let start = world.now;
    assert!(world.run(write()).is_err() && world.now >= start + REMOVAL_TIMEOUT);

    let lost = world.mirror.awaited_removal().unwrap();
    assert_eq!((&lost.images[..], lost.log), (&[0][..], false));

    world.mirror.record_removal(&lost);
    assert_eq!(world.run(write()), Ok(()));
}

#[test]
fn legacy_mirror_never_reads_dirty_regions_from_a_secondary_image() {
    let device = || Arc::new(block::MemoryDevice::new(16 * REGION, 512)) as Arc<dyn BlockDevice>;

    // The log knows 8 regions, of which region 1 is dirty.
    let mut log = [&b"rRiM"[..], &2u32.to_le_bytes(), &8u64.to_le_bytes()].concat();
    log.resize(1024, 0);
    log.extend([0b1111_1101, 0xff]);

    let parameters = MirrorParameters {
        size_bytes: 16 * REGION,
        region_bytes: REGION,
        is_synced: true,
        has_new_image: false,
    };

    let mirror =
        MirrorDevice::with_dirty_log(vec![None, Some(device())], MirrorLog::Disk(device(), log), parameters);
    let user = TestClient::of(&user_device(&mirror.unwrap()));
    let readable: Vec<u64> = (0..16).filter(|region| user.read(region * REGION, 512).is_ok()).collect();

    assert_eq!(readable, [0, 2, 3, 4, 5, 6, 7]);
    assert!(user.write(0, &[1; 512]).is_err());
}

/// Asserts that all disks of each mirror set hold the same data.
fn assert_images_identical(world: &RaidSimulation) {
    let data = |disk: &Arc<SimDisk>| {
        let mut data = vec![0; (BLOCKS * BLOCK) as usize];
        disk.fault_device.visible(METADATA, &mut data);
        data
    };
    for (number, disk) in world.disks.iter().enumerate() {
        let first = data(&world.disks[if world.disks.len() > 3 { number & !1 } else { 0 }]);
        let data = data(disk);
        let block = BLOCK as usize;
        let differs = |n: &usize| first[n * block..][..block] != data[n * block..][..block];
        let differ: Vec<usize> = (0..BLOCKS as usize).filter(differs).collect();

        assert!(differ.is_empty(), "image {number} differs in blocks {differ:?}");
    }
}

#[test]
fn move_keeps_source_and_destination_consistent() {
    each_seed(150, |seed| {
        let mut world = RaidSimulation::new(seed, build_move);
        for _ in 0..world.random.below(600) {
            match world.random.below(200) {
                0 => world.crash(&[]),
                1..=100 => world.request(),
                _ => world.step(),
            }
        }

        world.recover();
        for _ in 0..20 {
            world.request();
        }

        world.drain();
        let flush = world.users[0].submit(Request::flush());
        let token = world.oracle.flush();
        world.requests_in_flight.push((0, flush, PendingIo::Flush(token)));
        world.drain();
        assert!(world.mirror.progress().is_done());

        // From now on, the destination alone must hold the data, whatever happens to the source.
        let copy = image(&world.disks[1]).data;
        for disk in world.disks.iter() {
            _ = disk.fault_device.crash(InFlightPolicy::Fail);
        }

        let reader = TestClient::of(&copy);
        let number = reader.submit(Request::read(0, bufs(&vec![0; (BLOCKS * BLOCK) as usize], &[])));
        world.now = world.now + Duration::from_secs(1);
        world.disks[1].fault_device.advance(world.now);
        reader.poll();

        let done = reader.take_completed(number).unwrap();
        for (block, data) in bytes(&done).chunks(BLOCK as usize).enumerate() {
            world.oracle.check_after_crash(block as u64, data).unwrap();
        }
    });
}

#[test]
fn move_to_failing_disk_does_not_disrupt_io() {
    each_seed(30, |seed| {
        let mut world = RaidSimulation::new(seed, build_move);
        let fault = Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium));

        for _ in 0..seed {
            world.step();
        }

        world.disks[1].fault_device.inject(fault);
        for _ in 0..100 {
            world.request();
            world.step();
        }

        world.drain();
        let progress = world.mirror.progress();
        assert!(progress.images == [ImageState::InSync, ImageState::Failed] && !progress.is_done());

        world.check();
    });
}

#[test]
fn uncommitted_move_fails_write_that_source_missed() {
    each_seed(10, |seed| {
        let mut world = RaidSimulation::new(seed, build_move);
        world.recover();

        let fault = Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium));
        world.disks[0].fault_device.inject(fault);
        assert!(world.run(Request::write(0, bufs(&[7; 512], &[]), false)).is_err());
        assert_eq!(world.mirror.progress().images[0], ImageState::InSync);

        world.disks[0].fault_device.clear_all();
        world.recover();
    });
}

#[test]
fn uncommitted_move_keeps_source_after_read_error() {
    each_seed(10, |seed| {
        let mut world = RaidSimulation::new(seed, build_move);
        world.recover();

        let fault = Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Gone));
        world.disks[0].fault_device.inject(fault);
        assert_eq!(world.run(Request::read(0, bufs(&[0; 512], &[]))), Ok(()));
        assert!(world.mirror.progress().is_done());
    });
}

#[test]
fn failed_flush_of_last_in_sync_image_is_retried_at_next_pass() {
    each_seed(10, |seed| {
        let mut world = RaidSimulation::new(seed, build_move);
        world.resync_worker.halt();
        assert_eq!(world.run(Request::write(0, bufs(&[7; 512], &[]), false)), Ok(()));

        let fault = Fault::whole_device(FaultScope::Flushes, FaultEffect::Fail(IoErrorKind::Medium));
        world.disks[0].fault_device.inject(fault);
        world.resync_worker.resume();

        let mut steps = 0;
        while !world.resync_worker.is_idle() || world.resync_worker.next_deadline().is_some() {
            world.step();
            steps += 1;
            assert!(steps < 100_000, "the flush is retried without a delay");
        }

        assert!(!world.mirror.progress().is_done());
        world.resync_worker.clear_dirty_marks();
        assert!(!world.resync_worker.is_idle(), "the flush is not retried");
    });
}

#[test]
fn worker_becomes_idle_if_all_disks_fail() {
    each_seed(10, |seed| {
        let mut world = RaidSimulation::new(seed, raid);
        world.recover();
        assert_eq!(world.run(Request::write(0, bufs(&[7; 512], &[]), false)), Ok(()));

        for disk in &world.disks {
            disk.fault_device
                .inject(Fault::whole_device(FaultScope::All, FaultEffect::Fail(IoErrorKind::Medium)));
        }

        for _ in 0..3 {
            world.resync_worker.clear_dirty_marks();
            let mut steps = 0;

            while !world.resync_worker.is_idle() {
                world.step();
                steps += 1;
                assert!(steps < 100_000, "the log write is retried without a delay");
            }
        }

        assert!(world.mirror.progress().has_log_error);
    });
}

#[test]
fn halted_resync_worker_issues_no_io() {
    each_seed(30, |seed| {
        let mut world = RaidSimulation::new(seed, build_move);
        for _ in 0..seed {
            world.step();
        }

        world.resync_worker.halt();
        while !world.resync_worker.is_idle() {
            world.step();
        }

        let disk_requests = |world: &RaidSimulation| {
            world.disks.iter().map(|disk| disk.fault_device.in_flight().len()).sum::<usize>()
        };
        let stale = world.mirror.progress().stale;

        for _ in 0..20 {
            assert_eq!(disk_requests(&world), 0);
            world.step();
        }

        // Writes do not wait for the halted resync.
        for _ in 0..20 {
            world.request();
        }

        world.drain();
        assert_eq!(world.mirror.progress().stale, stale);

        world.resync_worker.resume();
        world.recover();
    });
}

#[test]
fn raid10_survives_the_loss_of_one_image_in_each_pair() {
    each_seed(10, |seed| {
        let mut world = RaidSimulation::with_disks(seed, raid, Some(4));
        world.recover();

        for disk in [0, 3] {
            world.disks[disk]
                .fault_device
                .inject(Fault::whole_device(FaultScope::All, FaultEffect::Fail(IoErrorKind::Gone)));
        }

        let (token, data) = world.oracle.write(0..64, true);
        assert_eq!(world.run(Request::write(0, bufs(&data, &[]), true)), Ok(()));

        world.oracle.write_done(token, true);
        for disk in world.disks.iter() {
            disk.fault_device.clear_all();
        }

        assert_eq!(raid(&world.disks, &[1]).err(), Some(RaidError::Outdated));
        world.crash(&[0, 3]);
        world.crash(&[]);
        world.recover();
        assert_images_identical(&world);
    });
}

#[test]
fn scrub_counts_differences_and_repairs_them_only_on_request() {
    for disks in [2, 4] {
        let mut world = RaidSimulation::with_disks(1, raid, Some(disks));
        assert_eq!(world.mirror.start_scrub(ScrubMode::Check), Err(ScrubRefusal::NotInSync));

        world.recover();

        // Write to the last image behind the raid's back.
        let image = TestClient::of(&image(&world.disks[disks as usize - 1]).data);
        let mirror_user = std::mem::replace(&mut world.users[0], image);
        assert_eq!(world.run(Request::write(2 * REGION, bufs(&[9; 512], &[]), true)), Ok(()));

        world.users[0] = mirror_user;

        // A difference counts for the whole piece of its region that the image holds.
        let sectors = REGION / 512 / (disks / 2);
        for (mode, mismatches) in
            [(ScrubMode::Check, sectors), (ScrubMode::Repair, sectors), (ScrubMode::Check, 0)]
        {
            world.mirror.start_scrub(mode).unwrap();
            assert_eq!(world.mirror.start_scrub(mode), Err(ScrubRefusal::Running));

            let result = (0..100_000).find_map(|_| {
                world.step();
                world.mirror.progress().scrub.filter(|scrub| !scrub.is_running)
            });

            assert_eq!(result.map(|scrub| scrub.mismatches), Some(mismatches), "{disks} disks, {mode:?}");
        }

        world.check();
    }
}
