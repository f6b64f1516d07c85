//! The write log: random workloads with crashes, and a scenario for each ordering rule that fails with that rule's mutation.

use std::rc::Rc;

use block::IoErrorKind;
use world::disk::{Fault, FaultEffect, FaultScope};
use world::each_seed;

use super::host::*;
use super::scenario::*;
use super::*;
use crate::thin::log::Mutation;
use crate::thin::{PoolMessage, Replay};

#[test]
fn acknowledged_writes_survive_failovers_and_flushed_ones_survive_power_failures() {
    each_seed(18, |seed| {
        let log_bytes = [SMALLEST_LOG_BYTES, 512 << 10, 2 << 20][seed as usize % 3];

        simulate(seed, SimHost::with_log(seed, 6 * SIZE, log_bytes));
    });
}

fn check_rule(mutation: Mutation, scenario: fn(&mut Scenario)) {
    check_rule_in(Scenario::new, mutation, scenario);
}

#[test]
fn writes_to_new_blocks_wait_for_one_round_of_requests_and_no_metadata() {
    let scenario = Scenario::new();
    scenario.run(write(0, 1, 4 * CHUNK));
    scenario.snapshot();
    let metadata_stall =
        scenario.host.metadata.inject(Fault::whole_device(FaultScope::All, FaultEffect::Stall));

    for request in [
        write(0, 2, 4096),
        write(4096, 2, 4096),
        fua(write(CHUNK, 2, 4096)),
        write(2 * CHUNK, 2, 2 * CHUNK),
        write(8 * CHUNK, 2, 4096),
        fua(write(9 * CHUNK + 512, 2, 3 * CHUNK)),
    ] {
        let stall = scenario.host.data.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall));
        scenario.start(0, request);

        for held in scenario.host.data.in_flight() {
            scenario.host.data.release(held.id);
        }
        scenario.host.run_for_a_while();

        assert_eq!((scenario.completed(), scenario.host.data.in_flight().len()), (1, 0));
        scenario.finish(stall);
    }

    scenario.host.metadata.clear(metadata_stall);
    scenario.commit();

    scenario.host.metadata.inject(Fault::whole_device(FaultScope::All, FaultEffect::Stall));
    scenario.run(write(20 * CHUNK, 2, 4096));
    scenario.run(Request::flush());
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
fn overwrite_of_a_logged_block_is_logged() {
    check_rule(Mutation::SkipOverwriteRecord, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.run(write(0, 2, 4096));

        scenario.fail_over();
        assert_eq!(scenario.read(0), 2, "wrong data");
    });
}

#[test]
fn overlapping_overwrites_replay_as_they_were_applied() {
    check_rule(Mutation::ReorderOverwrites, |scenario| {
        scenario.run(write(0, 1, 4096));

        let delay = FaultEffect::Delay(std::time::Duration::from_millis(150));
        let fault = Fault::whole_device(FaultScope::Writes, delay).within(0..scenario.host.log.start);
        scenario.host.data.inject(fault.times(1));
        scenario.start(0, write(0, 2, 4096));
        scenario.start(1, write(0, 3, 4096));
        assert_eq!(scenario.completed(), 2);

        let before = scenario.read(0);
        scenario.fail_over();
        assert_eq!(scenario.read(0), before, "wrong data");
    });
}

#[test]
fn whole_block_is_committed_before_it_changes() {
    check_rule(Mutation::OverwriteWholeBlock, |scenario| {
        scenario.run(fua(write(0, 1, CHUNK)));
        scenario.run(write(0, 2, 4096));

        scenario.fail_over();
        assert_eq!((scenario.read(0), scenario.read(4096)), (2, 1), "wrong data");
    });
}

#[test]
fn patch_of_an_unmapped_block_is_not_appended() {
    check_rule(Mutation::AppendUnmappedPatch, |scenario| {
        scenario.run(write(0, 1, 4096));

        // The second thread runs again only after the discard and the start of its commit.
        let idle = block::ChannelContext::in_memory_only();
        let thin = crate::thin::ThinVolume::new(Arc::clone(&scenario.pool), 1, SIZE).with_durable_mappings();
        let late = block::BlockDevice::open(&thin, &idle).unwrap();
        scenario.host.submit(&*late, write(4096, 2, 4096));

        scenario.run(Request::new(Op::Discard, 0, CHUNK));
        scenario.start(0, Request::flush());
        for _ in 0..3 {
            idle.completions.run();
            idle.notifications.dispatch();
            scenario.host.run_for_a_while();
        }
        assert_eq!(scenario.completed(), 2);

        scenario.fail_over();
        assert_eq!(scenario.read(4096), 0, "wrong data");
    });
}

#[test]
fn overwrite_that_races_with_a_discard_is_not_reverted() {
    check_rule(Mutation::TrustVolatileDiscard, |scenario| {
        scenario.run(fua(write(0, 1, 4096)));

        // The discard runs before the thread appends the overwrite's patch.
        scenario.host.submit(&*scenario.channels[0], fua(write(0, 2, 4096)));
        scenario.start(0, Request::new(Op::Discard, 0, CHUNK));
        assert_eq!(scenario.completed(), 2);

        scenario.lose_power();
        assert_ne!(scenario.read(0), 1, "wrong data");
    });
}

#[test]
fn zeroing_covers_partial_blocks_and_survives_a_failover() {
    check_rule(Mutation::AcknowledgeVolatileZeroes, |scenario| {
        scenario.run(write(0, 1, 3 * CHUNK));
        scenario.snapshot();
        scenario.unmap_to_zeroes(CHUNK - 512, CHUNK + 1024);
        scenario.fail_over();

        let offsets = [CHUNK - 1024, CHUNK - 512, CHUNK, 2 * CHUNK, 2 * CHUNK + 512];
        assert_eq!(offsets.map(|offset| scenario.read(offset)), [1, 0, 0, 0, 1], "wrong data");
    });
}

#[test]
fn zeroing_of_a_hole_needs_no_commit_and_no_space() {
    let scenario = Scenario::new();
    let generation = scenario.pool.read().generation;

    scenario.unmap_to_zeroes(512, SIZE - 1024);
    assert_eq!((scenario.pool.read().generation, scenario.pool.status().data.0), (generation, 0));
}

#[test]
fn half_is_reused_only_after_its_writes_have_finished() {
    check_rule(Mutation::ReuseBusyHalf, |scenario| {
        let late = scenario.start_with_late_record(1, write(0, 1, 4096));
        scenario.commit();
        scenario.run(write(CHUNK, 2, 4096));
        scenario.commit();

        scenario.start(0, write(2 * CHUNK, 3, 4096));
        scenario.host.data.release(late);
        scenario.host.run_for_a_while();
        assert_eq!(scenario.completed(), 2);

        scenario.fail_over();
        assert_eq!(scenario.read(2 * CHUNK), 3, "wrong data");
    });
}

#[test]
fn replay_leaves_committed_blocks_alone() {
    check_rule(Mutation::ReplayCommittedBlock, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.run(write(CHUNK, 1, 4096));

        // A patch is appended during the commit, so it belongs to the next epoch.
        let stall =
            scenario.host.metadata.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall));
        scenario.run(Request::new(Op::Discard, CHUNK, CHUNK));
        scenario.start(1, Request::flush());
        scenario.run(write(4096, 2, 4096));
        scenario.host.metadata.clear(stall);
        scenario.host.run_for_a_while();
        scenario.run(write(4096, 3, 4096));

        scenario.fail_over();
        assert_eq!((scenario.read(0), scenario.read(4096)), (1, 3), "wrong data");
    });
}

#[test]
fn whole_block_that_was_not_written_is_not_mapped() {
    check_rule(Mutation::SkipVerification, |scenario| {
        scenario.stall_data();
        scenario.start(0, fua(write(0, 1, CHUNK)));

        scenario.lose_power();
        assert_eq!(scenario.read(0), 0, "wrong data");
    });
}

#[test]
fn fua_writes_survive_a_power_failure() {
    let scenario: fn(&mut Scenario) = |scenario| {
        scenario.run(write(0, 1, CHUNK));
        scenario.snapshot();
        scenario.run(write(0, 2, 4096));
        scenario.run(fua(write(4096, 3, 4096)));
        scenario.run(fua(write(CHUNK, 4, CHUNK)));

        scenario.lose_power();
        assert_eq!([4096, 8192, CHUNK].map(|offset| scenario.read(offset)), [3, 1, 4], "wrong data");
    };

    check_rule(Mutation::SkipRecordFua, scenario);
    check_rule(Mutation::SkipDataFua, scenario);
}

#[test]
fn failed_write_does_not_return_after_zeroing() {
    let mut scenario = Scenario::new();
    let failure = Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium));
    let fault = scenario.host.data.inject(failure.within(0..scenario.host.log.start));
    assert!(scenario.host.run_request(&*scenario.channels[0], write(0, 1, 4096)).result.is_err());

    scenario.finish(fault);
    scenario.run(Request::new(Op::WriteZeroes { unmap: false }, 0, 4096));

    scenario.fail_over();
    assert_eq!(scenario.read(0), 0);
}

#[test]
fn write_fails_if_its_record_fails() {
    let scenario = Scenario::new();
    let stall = scenario.stall_log();
    scenario.start(0, write(0, 1, 4096));

    scenario.host.data.fail_request_now(scenario.host.data.in_flight()[0].id, IoErrorKind::Medium.into());
    scenario.finish(stall);

    assert_eq!(scenario.host.completed.0.take()[0].1.result.unwrap_err().kind, IoErrorKind::Medium);
    assert_eq!((scenario.read(0), scenario.pool.status().data.0), (0, 0));
}

#[test]
fn unreadable_blocks_are_reported_and_do_not_keep_the_pool_closed() {
    let mut scenario = Scenario::new();
    scenario.run(write(0, 1, CHUNK));
    let base = scenario.pool.read().find(1, 0).unwrap().unwrap().data * CHUNK;
    scenario.snapshot();
    scenario.run(write(0, 2, 4096));
    scenario.run(write(CHUNK, 3, 4096));

    scenario.channels = [0, 1].map(|_| Rc::new(NullChannel) as _);
    scenario.host.fail_over();
    let log_end = scenario.host.log.end;
    for bytes in [base..base + 4096, log_end - 4096..log_end] {
        let failure = Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium));
        scenario.host.data.inject(failure.within(bytes));
    }

    let (_, replay) = scenario.host.replay(PoolOptions::default(), &scenario.host).unwrap();
    assert_eq!(
        replay,
        Replay { mapped_blocks: 1, lost: vec![(1, 0)], unreadable_log_blocks: 1, has_lost_batch: false }
    );
}

#[test]
fn last_flushed_write_survives_a_corrupt_header() {
    check_rule(Mutation::IgnoreHeaderCopy, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.run(Request::flush());

        scenario.corrupt(|copies| vec![copies[1] - 4096]);
        assert_eq!(scenario.read(0), 1, "wrong data");
    });
}

#[test]
fn last_flushed_write_survives_a_corrupt_patch() {
    check_rule(Mutation::IgnorePatchCopy, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.run(Request::flush());

        scenario.corrupt(|copies| copies[1..].to_vec());
        assert_eq!(scenario.read(0), 1, "wrong data");
    });
}

#[test]
fn last_fua_write_survives_any_corrupt_block() {
    check_rule(Mutation::IgnoreParity, |scenario| {
        for (len, corrupt) in [(4096, 0), (4096, 1), (4096, 2), (8192, 1), (CHUNK, 0), (CHUNK, 15)] {
            scenario.run(fua(write(0, 1, len)));

            scenario.corrupt(|copies| copies.iter().rev().skip(corrupt).take(1).copied().collect());
            assert_eq!([0, len - 4096].map(|offset| scenario.read(offset)), [1, 1], "wrong data");
            *scenario = Scenario::new();
        }
    });
}

#[test]
fn corrupt_patch_survives_an_interrupted_overwrite_of_its_copy() {
    check_rule(Mutation::IgnoreParity, |scenario| {
        scenario.run(write(0, 1, 8192));
        scenario.run(Request::flush());
        scenario.stall_log();
        scenario.start(0, fua(write(0, 2, 4096)));

        scenario.corrupt(|copies| copies.last().copied().into_iter().collect());
        assert_eq!(scenario.read(4096), 1, "wrong data");
    });
}

#[test]
fn corrupt_whole_block_is_not_taken_for_an_unflushed_one() {
    check_rule(Mutation::FlushWholeBlockOnly, |scenario| {
        scenario.run(write(0, 1, CHUNK));
        scenario.run(Request::flush());

        scenario.corrupt(|copies| vec![copies[1]]);
        assert_eq!(scenario.read(0), 1, "wrong data");
    });
}

#[test]
fn write_without_an_intact_copy_is_unreadable_until_it_is_replaced() {
    check_rule(Mutation::KeepOlderData, |scenario| {
        scenario.run(write(0, 1, 4096));
        scenario.run(Request::flush());
        scenario.run(fua(write(CHUNK, 2, 4096)));

        let replay = scenario.corrupt(<[u64]>::to_vec);
        assert!(!scenario.is_readable(0), "wrong data");
        assert_eq!((replay.lost, scenario.read(CHUNK)), (vec![(1, 0)], 2));

        scenario.snapshot();
        scenario.lose_power();
        scenario.host.check();
        assert!(!scenario.is_readable(0) && !scenario.succeeds(write(0, 3, 4096)));

        scenario.run(write(0, 3, CHUNK));
        assert_eq!(scenario.read(0), 3);

        scenario.channels = scenario.host.open(&scenario.pool, 2);
        assert!(!scenario.is_readable(0), "the snapshot has the loss");

        scenario.commit();
        scenario.pool.execute_message(PoolMessage::Delete(2), &mut scenario.host.io()).unwrap();
        assert_eq!(
            scenario.pool.lost_writes(&mut scenario.host.io()),
            Ok(crate::thin::LostWrites::default())
        );
    });
}

#[test]
fn lost_writes_are_readable_once_they_are_accepted() {
    let both_headers: fn(&[u64]) -> Vec<u64> = |copies| vec![copies[1] - 4096, copies[2] + 4096];

    for (len, choose, has_lost_batch) in
        [(4096, both_headers, true), (CHUNK, |copies| copies[..2].to_vec(), false)]
    {
        let mut scenario = Scenario::new();
        scenario.run(write(4 * CHUNK, 2, 4096));
        scenario.run(Request::flush());
        scenario.run(fua(write(0, 1, len)));
        scenario.run(fua(write(CHUNK, 2, 4096)));
        if has_lost_batch {
            scenario.run(Request::flush());
        }

        assert_eq!(scenario.corrupt(choose).has_lost_batch, has_lost_batch);
        scenario.lose_power();
        assert_eq!((scenario.is_readable(0), scenario.is_readable(CHUNK)), (false, !has_lost_batch));
        assert_ne!(scenario.incompatible_features(), [0; 4], "release 0.4 would drop the marks");

        scenario.pool.accept_lost_writes(&mut scenario.host.io()).unwrap();
        scenario.lose_power();
        assert_eq!(scenario.incompatible_features(), [0; 4]);
        scenario.host.check();
        assert_eq!([0, 8192, CHUNK].map(|offset| scenario.read(offset)), [0, 0, 2]);
    }
}

#[test]
fn write_that_overlaps_a_flush_is_not_reported_as_damaged() {
    check_rule(Mutation::VouchForUnsettled, |scenario| {
        let delay = FaultEffect::Delay(std::time::Duration::from_secs(3600));
        let fault = Fault::whole_device(FaultScope::Writes, delay).within(0..scenario.host.log.start);
        scenario.host.data.inject(fault.times(1));
        scenario.start(1, write(0, 1, CHUNK));
        scenario.start(0, Request::flush());
        scenario.start(0, fua(write(CHUNK, 2, CHUNK)));
        assert_eq!(scenario.completed(), 2);

        assert_eq!(scenario.lose_power().lost, [], "wrong data");
    });
}

#[test]
fn unflushed_write_is_not_reported_as_damaged() {
    check_rule(Mutation::VouchForVolatile, |scenario| {
        scenario.run(write(0, 1, CHUNK));
        scenario.run(fua(write(CHUNK, 2, CHUNK)));

        assert!(!scenario.lose_power().has_lost_batch, "wrong data");
    });
}

#[test]
fn commit_of_another_program_invalidates_the_records() {
    let mut scenario = Scenario::new();
    scenario.run(write(0, 1, 4096));

    let replay = scenario.restart(|host| {
        host.fail_over();

        // Like the kernel, this changes the superblock and keeps its UUID.
        let mut superblock = [0; BLOCK_BYTES];
        host.metadata.medium(0, &mut superblock);
        superblock[44] += 1;
        crate::thin::layout::BlockKind::Superblock.seal(0, &mut superblock);
        host.io()(PoolIoRequest::Write(&[(0, &superblock)])).unwrap();
    });

    assert_eq!((replay, scenario.read(0)), (Replay::default(), 0));
}

#[test]
fn write_is_not_logged_unless_replay_has_metadata_space_for_it() {
    check_rule(Mutation::LogWithoutSpace, |scenario| {
        let create = |id| scenario.pool.execute_message(PoolMessage::CreateThin(id), &mut scenario.host.io());
        let refused = (100..).find_map(|id| create(id).err());
        assert_eq!(refused, Some(crate::thin::PoolMessageError::ReadOnly(crate::thin::ReadOnlyCause::Full)));

        // The volume's leaf has space, so this write is not refused.
        scenario.run(fua(write(0, 1, 4096)));

        assert_eq!((scenario.lose_power().mapped_blocks, scenario.read(0)), (0, 1), "wrong data");
    });
}

#[test]
fn zeroed_blocks_do_not_reduce_the_capacity() {
    let host = SimHost::with_log(1, SIZE, SMALLEST_LOG_BYTES);
    let pool =
        host.pool(PoolOptions { out_of_space_timeout: std::time::Duration::ZERO, ..PoolOptions::default() });
    pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();

    let [channel, _] = host.open(&pool, 1);
    host.submit(&*channel, write(0, 1, 4096));
    host.run_request(&*channel, write(CHUNK, 2, SIZE - CHUNK)).result.unwrap();
    host.run_for_a_while();

    assert_eq!(pool.status().data, (32, 32));
}
