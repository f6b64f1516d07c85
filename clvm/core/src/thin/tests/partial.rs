//! Partial blocks: random workloads with crashes, the cost of a small write, merges, and a scenario for each ordering rule.

use std::time::Duration;

use block::IoErrorKind;
use world::disk::{CrashPolicy, Fault, FaultEffect, FaultScope};
use world::each_seed;

use super::host::*;
use super::scenario::*;
use super::*;
use crate::thin::log::Mutation;
use crate::thin::partial::CHAIN_BLOCKS_MAX;
use crate::thin::state::metadata_reserve::Purpose;
use crate::thin::{DataIo, ExclusiveBlocks, PartialBlock, PoolMessage, Subblocks};

#[test]
fn acknowledged_writes_survive_failovers_and_flushed_ones_survive_power_failures() {
    each_seed(24, |seed| {
        let host = match seed % 4 {
            3 => SimHost::new(seed, 12 * SIZE),
            size => {
                SimHost::with_log(seed, 12 * SIZE, [SMALLEST_LOG_BYTES, 512 << 10, 2 << 20][size as usize])
            }
        };
        let sector_bytes = [BLOCK, 512][(seed / 4 % 2) as usize];

        simulate(
            seed,
            SimHost { sector_bytes, partial_blocks_from: Some(usize::from(seed % 5 == 0)), ..host },
        );
    });
}

fn new_scenario() -> Scenario {
    let scenario = Scenario::with_log(1 << 20);

    scenario.pool.enable_partial_blocks(&mut scenario.host.io()).unwrap();
    scenario
}

fn check_rule(mutation: Mutation, scenario: fn(&mut Scenario)) {
    check_rule_in(new_scenario, mutation, scenario);
}

impl Scenario {
    /// Fails over, and none of the writes in flight reaches the disk.
    fn interrupt(&mut self) {
        self.restart(|host| {
            host.flush_completed_writes();
            host.crash_with(CrashPolicy::LoseAll);
        });
    }

    fn merge(&self) {
        while self.pool.merge_step(&self.host, &mut self.host.io()).unwrap() {}
    }

    /// Where the open epoch's first batch is on the disk.
    fn open_half(&self) -> u64 {
        let std::ops::Range { start, end } = self.host.log;

        start + self.pool.read().blocks.superblock.log_epoch.unwrap() % 2 * (end - start) / 2
    }

    /// The operations and sizes of the requests that one request causes. They must all be concurrent.
    fn requests_of(&self, request: Request) -> Vec<(Op, u64)> {
        let stalls = [&self.host.data, &self.host.metadata]
            .map(|disk| (disk, disk.inject(Fault::whole_device(FaultScope::All, FaultEffect::Stall))));
        self.start(0, request);

        let held = self.host.data.in_flight();
        for request in &held {
            self.host.data.release(request.id);
        }
        self.host.run_for_a_while();
        assert_eq!((self.completed(), self.host.data.in_flight().len()), (1, 0));

        for (disk, stall) in stalls {
            disk.clear(stall);
        }
        held.iter().map(|request| (request.op, request.len)).collect()
    }
}

#[test]
fn small_write_takes_its_block_and_one_block_of_the_log() {
    let scenario = new_scenario();
    scenario.run(write(0, 1, 4 * CHUNK));
    scenario.snapshot();

    // After a snapshot, to the same block again, and to a new block.
    for offset in [8192, 0, 8 * CHUNK] {
        assert_eq!(scenario.requests_of(write(offset, 2, 4096)), [(Op::Write { fua: false }, 4096); 2]);
    }

    let (batch, data) = ((Op::Write { fua: true }, 8192), (Op::Write { fua: true }, 4096));
    assert_eq!(scenario.requests_of(fua(write(CHUNK, 2, 4096))), [batch, data]);

    let flush = scenario.requests_of(Request::flush());
    assert!(flush.len() == 2 && flush.contains(&(Op::Write { fua: true }, 6 * 4096)), "{flush:?}");

    let offsets = [0, 4096, 8192, 12288, 8 * CHUNK, 8 * CHUNK + 4096];
    assert_eq!(offsets.map(|offset| scenario.read(offset)), [2, 1, 2, 1, 2, 0]);
    assert_eq!(offsets.map(|offset| scenario.read_volume(2, offset)), [1, 1, 1, 1, 0, 0]);
}

#[test]
fn periodic_commits_are_skipped_only_during_a_stream_of_first_writes() {
    let scenario = new_scenario();
    let skips_after = |request| {
        scenario.run(request);
        scenario.pool.skip_periodic_commit()
    };

    let skips = Vec::from_iter((0..9).map(|block| skips_after(write(block * CHUNK, 1, 4096))));
    assert_eq!(skips, [&[true; 7][..], &[false; 2]].concat());

    scenario.commit();
    assert!(skips_after(write(4096, 1, 4096)));
    assert!(!scenario.pool.skip_periodic_commit(), "the pool is idle");
    assert!(!skips_after(write(4096, 2, 4096)));

    scenario.commit();
    scenario.run(Request::new(Op::Discard, 0, CHUNK));
    assert!(!skips_after(write(CHUNK + 4096, 1, 4096)));
}

#[test]
fn large_read_takes_one_request_for_the_bases_and_one_for_each_partial_block() {
    let scenario = new_scenario();
    scenario.run(write(0, 1, 4 * CHUNK));
    scenario.snapshot();
    for offset in [CHUNK + 4096, CHUNK + 12288, 0] {
        scenario.run(write(offset, 2, 4096));
    }

    let mut reads =
        scenario.requests_of(Request::read(0, Bufs::from_iter([Buf::zeroed(4 * CHUNK as usize)])));
    reads.sort_by_key(|(_, len)| *len);
    assert_eq!(reads, [4096, 12288, 4 * CHUNK].map(|len| (Op::Read, len)));
}

#[test]
fn damage_between_the_pieces_of_a_read_is_harmless() {
    let scenario = new_scenario();
    scenario.run(write(0, 1, CHUNK));
    let base = scenario.pool.read().find(1, 0).unwrap().unwrap().data * CHUNK;
    scenario.snapshot();
    scenario.run(write(4096, 2, 4096));

    let failure = Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium));
    scenario.host.data.inject(failure.within(base + 4096..base + 8192));
    let read = scenario
        .host
        .run_request(&*scenario.channels[0], Request::read(0, Bufs::from_iter([Buf::zeroed(12288)])));

    assert_eq!((read.result, [0, 4096, 8192].map(|offset| read.bufs[0][offset])), (Ok(()), [1, 2, 1]));
}

#[test]
fn volume_that_flushes_each_write_needs_no_second_batch() {
    let scenario = new_scenario();
    scenario.run(write(0, 1, 4096));
    scenario.run(Request::flush());
    scenario.run(write(4096, 1, 4096));

    assert_eq!(scenario.requests_of(Request::flush()), [(Op::Flush, 0)]);
}

#[test]
fn deleting_a_snapshot_frees_the_bases() {
    let scenario = new_scenario();
    scenario.run(write(0, 1, 4 * CHUNK));
    scenario.snapshot();
    scenario.run(write(4096, 2, 4096));
    scenario.send(PoolMessage::CreateSnap { volume: 3, origin: 1 });
    scenario.run(write(8192, 3, 4096));
    scenario.merge();

    let (exclusive, _) = scenario.pool.exclusive_blocks(2, 0, &mut scenario.host.io()).unwrap();
    assert_eq!((scenario.used_blocks(), exclusive), (6, ExclusiveBlocks { owned: 0, freeable: 1 }));

    for (snapshot, used_blocks) in [(3, 5), (2, 4)] {
        scenario.send(PoolMessage::Delete(snapshot));
        assert!(scenario.pool.has_pending_merges());

        scenario.merge();
        assert_eq!(scenario.used_blocks(), used_blocks);
        assert_eq!([0, 4096, 8192, 12288].map(|offset| scenario.read(offset)), [1, 2, 3, 1]);
    }
    scenario.host.check();
}

#[test]
fn base_of_several_clones_is_freed_after_a_restart() {
    let mut scenario = new_scenario();
    scenario.run(write(0, 1, CHUNK));
    scenario.snapshot();
    scenario.run(write(0, 2, 4096));

    let [clone, _] = scenario.host.open(&scenario.pool, 2);
    scenario.host.run_request(&*clone, write(4096, 3, 4096)).result.unwrap();
    drop(clone);

    scenario.fail_over();
    scenario.merge();
    assert_eq!(scenario.used_blocks(), 2);
    assert_eq!(
        [1, 2].map(|volume| [0, 4096].map(|offset| scenario.read_volume(volume, offset))),
        [[2, 1], [1, 3]]
    );
}

#[test]
fn block_whose_snapshot_is_gone_is_overwritten_in_place() {
    let scenario = new_scenario();
    scenario.run(write(0, 1, CHUNK));
    scenario.snapshot();
    scenario.send(PoolMessage::Delete(2));

    assert_eq!(scenario.requests_of(write(0, 2, 4096)), [(Op::Write { fua: false }, 4096)]);
    assert_eq!(scenario.used_blocks(), 1);
}

#[test]
fn longest_chain_is_copied() {
    let scenario = new_scenario();

    for round in 0..2 * CHAIN_BLOCKS_MAX as u8 {
        scenario.run(write(u64::from(round % 3) * 4096, round + 1, 4096));
        scenario.send(PoolMessage::CreateSnap { volume: 2 + u32::from(round), origin: 1 });
    }

    let chain_end = scenario.pool.read().find(2 + CHAIN_BLOCKS_MAX as u32, 0).unwrap().unwrap().data;
    assert_eq!(scenario.pool.read().partial(chain_end), Ok(None));
    assert_eq!([0, 4096, 8192, 12288].map(|offset| scenario.read(offset)), [64, 62, 63, 0]);
}

#[test]
fn interrupted_copy_does_not_extend_the_longest_chain() {
    check_rule(Mutation::LogCopy, |scenario| {
        for snapshot in 0..CHAIN_BLOCKS_MAX as u32 {
            scenario.run(write(0, 1, 4096));
            scenario.send(PoolMessage::CreateSnap { volume: 2 + snapshot, origin: 1 });
        }

        // The write is not flushed, so the disk may keep only a part of it.
        scenario.run(write(0, 2, 4096));
        let data = scenario.pool.read().find(1, 0).unwrap().unwrap().data;
        if scenario.pool.read().needs_patches(1) {
            scenario.host.write_data(&[(data * CHUNK + 4096, &[0xee; 4096])]).unwrap();
        }

        scenario.fail_over();
        assert!(scenario.is_readable(4096), "wrong data");

        let state = scenario.pool.read();
        let top = state.find(1, 0).unwrap().map(|mapping| mapping.data);
        let chain = std::iter::successors(top, |data| state.partial(*data).unwrap()?.base);
        assert!(chain.count() <= CHAIN_BLOCKS_MAX, "wrong data");
    });
}

#[test]
fn write_after_a_failed_merge_is_not_acknowledged_in_vain() {
    let mut scenario = new_scenario();
    scenario.run(write(0, 1, CHUNK));
    scenario.snapshot();
    scenario.run(write(0, 2, 4096));
    scenario.send(PoolMessage::Delete(2));

    scenario
        .host
        .metadata
        .inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium)));
    assert!(scenario.pool.merge_step(&scenario.host, &mut scenario.host.io()).is_err());
    assert!(!scenario.succeeds(fua(write(4096, 3, 4096))));

    scenario.fail_over();
    assert_eq!((scenario.read(0), scenario.read(4096)), (2, 1));
}

#[test]
fn reference_that_is_dropped_during_the_upgrade_is_noticed() {
    let mut scenario = Scenario::new();
    scenario.run(write(0, 1, CHUNK));
    scenario.snapshot();

    let [clone, _] = scenario.host.open(&scenario.pool, 2);
    let mut perform = scenario.host.io();
    let mut clone_write = Some(write(0, 2, 4096));
    let mut overlapped = |request: PoolIoRequest<'_>| {
        if let Some(write) = clone_write.take_if(|_| matches!(request, PoolIoRequest::Flush(_))) {
            scenario.host.run_request(&*clone, write).result.unwrap();
        }
        perform(request)
    };
    scenario.pool.enable_partial_blocks(&mut overlapped).unwrap();
    drop((clone, perform));

    scenario.run(write(4096, 3, 4096));
    scenario.fail_over();
    assert_eq!([0, 4096].map(|offset| scenario.read_volume(2, offset)), [2, 1]);
}

#[test]
fn volume_with_scattered_partial_blocks_is_deleted_in_full_metadata() {
    let log = LoggingDevice::new(512);
    let devices = [512 * BLOCK, 1 << 32].map(|bytes| Arc::new(MemoryDevice::new(bytes, 512)));
    let io = &mut |request: PoolIoRequest<'_>| log.borrow_mut().execute(request);
    let [metadata, data] = devices;
    let pool = Pool::open(metadata, data, PoolOptions::default(), io).unwrap();
    pool.enable_partial_blocks(io).unwrap();
    pool.execute_messages(&[1, 2].map(PoolMessage::CreateThin), io).unwrap();

    // Volume 1 has a few blocks in each leaf of partial blocks.
    let partial = PartialBlock { base: None, valid: Subblocks::at(0) };
    let mapped = (0..).find(|&data| {
        let volume = if data % 32 == 0 { 1 } else { 2 };
        let map = |pool: &Pool| {
            pool.write()
                .update_metadata(Purpose::Ordinary, |update| update.map_partial(volume, data, data, partial))
        };
        pool.until_done(io, map).is_err()
    });
    pool.commit(io).unwrap();

    while !pool.delete_incrementally(1, 100, io).unwrap().is_empty() {}
    assert_eq!(pool.status().data.0, mapped.unwrap() - mapped.unwrap().div_ceil(32));
    check::check(&log.borrow().bytes);
}

#[test]
fn damaged_base_is_not_merged() {
    let scenario = new_scenario();
    scenario.run(write(0, 1, CHUNK));
    let base = scenario.pool.read().find(1, 0).unwrap().unwrap().data * CHUNK;
    scenario.snapshot();
    scenario.run(write(0, 2, 4096));
    scenario.send(PoolMessage::Delete(2));

    let failure = Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium));
    scenario.host.data.inject(failure.within(base + 4096..base + 8192));
    scenario.merge();
    assert_eq!((scenario.is_readable(4096), scenario.read(8192), scenario.used_blocks()), (false, 1, 2));

    scenario.run(write(4096, 3, 4096));
    assert_eq!(scenario.read(4096), 3);
}

#[test]
fn invalid_subblocks_are_not_in_use() {
    let scenario = new_scenario();
    scenario.run(write(8192, 1, 8192));
    let start = scenario.pool.read().find(1, 0).unwrap().unwrap().data * CHUNK + 8192;

    let (used, _) = scenario.pool.used_data_bytes(0..128, &mut scenario.host.io()).unwrap();
    assert_eq!(used, Vec::from_iter(Some(start..start + 8192)));
}

#[test]
fn record_is_appended_again_after_a_commit() {
    check_rule(Mutation::KeepRetiredRecord, |scenario| {
        let stall = scenario.stall_data();
        scenario.start(0, write(0, 1, 4096));
        scenario.commit();
        scenario.finish(stall);
        assert_eq!(scenario.completed(), 1);

        scenario.fail_over();
        assert_eq!(scenario.read(0), 1, "wrong data");
    });
}

#[test]
fn overwrite_of_a_logged_subblock_is_logged() {
    check_rule(Mutation::SkipSubblockOverwriteRecord, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.run(write(512, 2, 512));

        scenario.fail_over();
        assert_eq!((scenario.read(0), scenario.read(512)), (1, 2), "wrong data");
    });
}

#[test]
fn replay_leaves_committed_subblocks_alone() {
    check_rule(Mutation::ReplayCommittedBlock, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.run(write(CHUNK, 1, 4096));

        // A patch is appended during the commit, so it belongs to the next epoch.
        let stall =
            scenario.host.metadata.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall));
        scenario.run(Request::new(Op::Discard, CHUNK, CHUNK));
        scenario.start(1, Request::flush());
        scenario.run(write(0, 2, 4096));
        scenario.host.metadata.clear(stall);
        scenario.host.run_for_a_while();
        scenario.run(write(0, 3, 4096));

        scenario.fail_over();
        assert_eq!(scenario.read(0), 3, "wrong data");
    });
}

#[test]
fn subblock_that_was_not_written_stays_invalid() {
    check_rule(Mutation::SkipVerification, |scenario| {
        scenario.stall_data();
        scenario.start(0, write(0, 1, 4096));

        scenario.interrupt();
        assert_eq!(scenario.read(0), 0, "wrong data");
    });
}

#[test]
fn fua_writes_survive_a_power_failure() {
    let scenario: fn(&mut Scenario) = |scenario| {
        scenario.run(write(0, 1, CHUNK));
        scenario.snapshot();
        scenario.run(write(0, 2, 4096));
        scenario.commit();
        scenario.run(fua(write(0, 3, 8192)));

        scenario.lose_power();
        assert_eq!([0, 4096, 8192].map(|offset| scenario.read(offset)), [3, 3, 1], "wrong data");
    };

    check_rule(Mutation::SkipRecordFua, scenario);
    check_rule(Mutation::SkipDataFua, scenario);
}

#[test]
fn writes_to_one_subblock_keep_each_other() {
    check_rule(Mutation::ShareSubblocks, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.delay_data(Duration::from_millis(150));
        scenario.start(0, write(4096, 2, 512));
        scenario.start(1, write(4608, 3, 512));
        assert_eq!(scenario.completed(), 2);

        assert_eq!((scenario.read(4096), scenario.read(4608)), (2, 3), "wrong data");
    });
}

#[test]
fn block_is_not_freed_under_a_write() {
    check_rule(Mutation::UnmapClaimedBlock, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.delay_data(Duration::from_secs(1));
        scenario.start(0, write(4096, 2, 4096));
        scenario.start(1, Request::new(Op::Discard, 0, CHUNK));
        scenario.commit();

        // The allocator starts again with the first free block.
        scenario.pool.set_zones(vec![Vec::from_iter(Some(0..128))], 1);
        scenario.start(1, write(CHUNK, 3, CHUNK));
        for _ in 0..12 {
            scenario.host.run_for_a_while();
        }

        assert_eq!(scenario.read(CHUNK + 4096), 3, "wrong data");
    });
}

#[test]
fn interrupted_overwrite_keeps_an_in_place_record_valid() {
    check_rule(Mutation::OverwriteBeforePatch, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.stall_log();
        scenario.start(0, write(0, 2, 4096));

        scenario.interrupt();
        assert_ne!(scenario.read(0), 0, "wrong data");
    });
}

#[test]
fn flushed_write_survives_any_corrupt_block() {
    check_rule(Mutation::FlushWithoutPatches, |scenario| {
        // The data block, and the five blocks of the log.
        for corrupt in 0..6 {
            scenario.run(write(0, 1, 4096));
            scenario.run(Request::flush());
            scenario.run(fua(write(CHUNK, 2, 4096)));

            let half = scenario.open_half();
            let replay = scenario
                .corrupt(|copies| vec![if corrupt == 0 { copies[0] } else { half + (corrupt - 1) * 4096 }]);

            assert!(!replay.has_lost_batch && scenario.read(0) == 1, "wrong data");
            *scenario = new_scenario();
        }
    });
}

/// Submits two FUA writes in one batch. The first has ones.
fn start_group(scenario: &Scenario) {
    scenario.host.submit(&*scenario.channels[0], fua(write(0, 1, 4096)));
    scenario.start(0, fua(write(CHUNK, 2, 4096)));
}

/// The data block that the next new block gets, plus `skip`.
fn next_data_block(scenario: &Scenario, skip: u64) -> std::ops::Range<u64> {
    let start = (scenario.used_blocks() + skip) * CHUNK;

    start..start + CHUNK
}

#[test]
fn fua_write_survives_any_corrupt_block() {
    check_rule(Mutation::IgnoreParity, |scenario| {
        for corrupt in 0..3 {
            start_group(scenario);
            assert_eq!(scenario.completed(), 2);

            let half = scenario.open_half();
            scenario.corrupt(|copies| vec![[copies[0], half, half + 4096][corrupt]]);
            assert_eq!((scenario.read(0), scenario.read(CHUNK)), (1, 2), "wrong data");
            *scenario = new_scenario();
        }
    });
}

#[test]
fn parity_survives_an_overwrite_in_its_group() {
    check_rule(Mutation::ForgetPreviousContents, |scenario| {
        start_group(scenario);
        scenario.run(fua(write(CHUNK, 3, 4096)));

        scenario.corrupt(|copies| copies[..1].to_vec());
        assert_eq!((scenario.read(0), scenario.read(CHUNK)), (1, 3), "wrong data");
    });
}

#[test]
fn write_completes_only_with_its_parity_group() {
    check_rule(Mutation::CompleteBeforeGroup, |scenario| {
        let stall = Fault::whole_device(FaultScope::Writes, FaultEffect::Stall);
        scenario.host.data.inject(stall.within(next_data_block(scenario, 1)));
        start_group(scenario);

        let is_acknowledged = scenario.completed() > 0;
        scenario.corrupt(|copies| copies[..1].to_vec());
        assert!(!is_acknowledged || scenario.read(0) == 1, "wrong data");
    });
}

#[test]
fn failed_member_leaves_the_others_protected() {
    let mut scenario = new_scenario();
    let failure = Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium));
    scenario.host.data.inject(failure.within(next_data_block(&scenario, 1)));
    start_group(&scenario);
    assert_eq!(scenario.completed(), 1);

    scenario.corrupt(|copies| copies[..1].to_vec());
    assert_eq!(scenario.read(0), 1);
}

#[test]
fn lost_batch_after_a_corrupt_one_is_not_taken_for_a_durable_one() {
    let mut scenario = new_scenario();
    scenario.send(PoolMessage::CreateThin(2));
    let [other, _] = scenario.host.open(&scenario.pool, 2);

    scenario.run(write(0, 1, 4096));
    scenario.host.run_request(&*other, Request::flush()).result.unwrap();
    drop(other);
    scenario.run(write(CHUNK, 2, 4096));
    scenario.run(fua(write(2 * CHUNK, 3, 4096)));

    let half = scenario.open_half();
    assert!(!scenario.corrupt(|_| vec![half]).has_lost_batch);
    assert_eq!(scenario.read(2 * CHUNK), 3);
}

#[test]
fn flush_of_many_subblocks_commits() {
    check_rule(Mutation::FlushWholeBlockOnly, |scenario| {
        for block in 0..10 {
            scenario.run(write(block * CHUNK, u8::from(block == 9), 32 << 10));
        }
        scenario.run(Request::flush());

        scenario.corrupt(|copies| copies[..1].to_vec());
        assert_eq!(scenario.read(9 * CHUNK + 512), 1, "wrong data");
    });
}

#[test]
fn flushed_write_without_an_intact_copy_is_unreadable() {
    let mut scenario = new_scenario();
    scenario.run(write(4096, 2, 4096));
    scenario.commit();
    scenario.run(fua(write(8192, 1, 8192)));
    scenario.run(fua(write(CHUNK, 2, 4096)));

    assert_eq!(scenario.corrupt(<[u64]>::to_vec).lost, [(1, 0)]);
    assert_eq!((scenario.is_readable(0), scenario.read(CHUNK)), (false, 2));
    scenario.host.check();
}

#[test]
fn damaged_subblock_that_was_never_written_does_not_expose_old_data() {
    let mut scenario = new_scenario();
    scenario.stall_data();
    scenario.start(0, write(0, 1, 4096));

    scenario.channels = [0, 1].map(|_| std::rc::Rc::new(NullChannel) as _);
    scenario.host.flush_completed_writes();
    scenario.host.crash_with(CrashPolicy::LoseAll);
    scenario.host.data.clear_all();

    let failure = Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium));
    scenario.host.data.inject(failure.within(0..scenario.host.log.start));
    let (pool, replay) = scenario.host.replay(PoolOptions::default(), &scenario.host).unwrap();
    assert_eq!(replay.lost, [(1, 0)]);

    scenario.host.data.clear_all();
    pool.accept_lost_writes(&mut scenario.host.io()).unwrap();
    scenario.channels = scenario.host.open(&pool, 1);
    assert_eq!(scenario.read(0), 0);
}

/// Lets a volume write while a merge has read its base.
struct OverlappedMerge<'a>(&'a Scenario);

impl DataIo for OverlappedMerge<'_> {
    fn read_data(&self, ranges: &[std::ops::Range<u64>]) -> Vec<Result<Buf, IoError>> {
        self.0.host.read_data(ranges)
    }

    fn write_data(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
        self.0.start(0, write(4096, 3, 4096));
        self.0.host.write_data(writes)
    }
}

#[test]
fn merge_does_not_overwrite_a_write() {
    check_rule(Mutation::WriteDuringMerge, |scenario| {
        scenario.run(write(0, 1, CHUNK));
        scenario.snapshot();
        scenario.run(write(0, 2, 4096));
        scenario.send(PoolMessage::Delete(2));

        scenario.pool.merge_step(&OverlappedMerge(scenario), &mut scenario.host.io()).unwrap();
        scenario.host.run_for_a_while();
        assert_eq!(scenario.completed(), 1);

        scenario.fail_over();
        assert_eq!([0, 4096, 8192].map(|offset| scenario.read(offset)), [2, 3, 1], "wrong data");
    });
}

#[test]
fn block_is_taken_over_only_after_a_commit() {
    check_rule(Mutation::TakeOverBeforeCommit, |scenario| {
        scenario.run(write(0, 1, CHUNK));
        scenario.snapshot();

        let [clone, _] = scenario.host.open(&scenario.pool, 2);
        scenario.host.run_request(&*clone, Request::new(Op::Discard, 0, CHUNK)).result.unwrap();
        drop(clone);
        scenario.run(write(0, 2, 4096));

        scenario.fail_over();
        assert_ne!(scenario.read_volume(2, 0), 2, "wrong data");
    });
}

#[test]
fn failed_write_does_not_return_after_a_later_one() {
    let mut scenario = new_scenario();
    let failure = Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium));
    let fault = scenario.host.data.inject(failure.within(0..scenario.host.log.start));
    assert!(!scenario.succeeds(fua(write(0, 1, 4096))));

    scenario.finish(fault);
    scenario.run(Request::new(Op::WriteZeroes { unmap: false }, 0, 4096));

    scenario.fail_over();
    assert_eq!(scenario.read(0), 0);
}
