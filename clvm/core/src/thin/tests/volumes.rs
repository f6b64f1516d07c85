//! Uses a pool's volumes on simulated disks.

use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{BlockDevice, Bufs, Channel, ExtentState, IoErrorKind, Op, Request};
use world::disk::{Fault, FaultEffect, FaultScope};
use world::each_seed;

use super::host::*;
use super::*;
use crate::thin::{PoolMessage, PoolMessageError, ReadOnlyCause, ThinVolume};

#[test]
fn reads_return_written_data_across_snapshots_discards_and_crashes() {
    each_seed(12, |seed| simulate(seed, without_log(seed)));
}

#[test]
fn skipped_flushes_skipped_zeroing_and_stale_fast_reads_are_detected() {
    let mutations: [fn(&SimHost); 4] = [
        |host| host.data.lie_on_flush(true),
        |host| host.metadata.lie_on_flush(true),
        |host| host.data.lie_on_zeroing(),
        |host| host.data.lie_on_fast_reads(),
    ];
    let run = |seed, mutate: fn(&SimHost)| {
        let host = without_log(seed);
        mutate(&host);
        simulate(seed, host);
    };

    for mutation in mutations {
        assert!((0..12).any(|seed| world::seeds::catch_panic(|| run(seed, mutation)).is_err()));
    }
}

fn without_log(seed: u64) -> SimHost {
    SimHost { has_durable_mappings: seed % 2 == 1, ..SimHost::new(seed, 6 * SIZE) }
}

#[test]
fn only_requests_that_depend_on_new_mappings_wait_for_a_commit() {
    let host = SimHost { has_durable_mappings: true, ..SimHost::new(1, SIZE) };
    let pool = host.pool(PoolOptions::default());
    pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();

    let [channel, other] = host.open(&pool, 1);
    host.run_request(&*channel, write(0, 1, 2 << 16)).result.unwrap();
    host.run_request(&*channel, Request::new(Op::Discard, 1 << 16, 1 << 16)).result.unwrap();
    host.metadata.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall));

    let zeroes = Request::new(Op::WriteZeroes { unmap: false }, 1 << 16, 512);
    for (channel, request) in
        [(&channel, write(2 << 16, 2, 512)), (&other, write(2 << 16, 3, 512)), (&other, zeroes)]
    {
        host.submit(&**channel, request);
        host.run_for_a_while();
    }

    host.run_request(&*other, write(0, 4, 512)).result.unwrap();
    assert!(host.completed.0.borrow().is_empty() && channel.read_now(0, 512, false).is_some());

    host.metadata.clear_all();
    host.run_for_a_while();

    assert_eq!(host.completed.0.take().iter().filter(|(_, done)| done.result.is_ok()).count(), 3);
    assert!(pool.read().is_clean(1));
}

#[test]
fn mappings_change_during_a_commit_and_belong_to_the_next_one() {
    let host = SimHost::new(1, SIZE);
    let pool = host.pool(PoolOptions::default());
    pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();

    let [channel, other] = host.open(&pool, 1);
    host.run_request(&*channel, write(0, 1, 512)).result.unwrap();
    host.metadata.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall));
    host.submit(&*channel, Request::flush());
    host.run_for_a_while();

    assert_eq!(host.run_request(&*other, write(1 << 16, 2, 512)).result, Ok(()));
    assert!(host.completed.0.borrow().is_empty(), "the commit has not stalled");

    host.metadata.clear_all();
    host.run_for_a_while();
    host.check();
    assert_eq!(host.completed.0.take().pop().unwrap().1.result, Ok(()));
    assert!(pool.read().are_committed(1, 0..1) && !pool.read().are_committed(1, 1..2));
}

#[test]
fn freed_block_is_either_reused_or_discarded_but_never_both_at_once() {
    let host = SimHost::new(1, 2 << 16);
    let pool = host.pool(PoolOptions::default());
    pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();

    let [channel, _] = host.open(&pool, 1);
    let discard = Request::new(Op::Discard, 0, 2 << 16);
    for request in [write(0, 1, 2 << 16), discard, Request::flush(), write(4 << 16, 2, 1 << 16)] {
        host.run_request(&*channel, request).result.unwrap();
    }

    let mut discarded = Vec::new();
    pool.discard_freed(usize::MAX, &mut |request| {
        let PoolIoRequest::Discard(ranges) = request else { panic!("{request:?}") };
        discarded.extend_from_slice(ranges);

        host.submit(&*channel, write(5 << 16, 3, 512));
        host.run_for_a_while();
        assert!(host.completed.0.borrow().is_empty(), "a block was allocated during its discard");

        let closed = pool.finish_discards(&mut |_| Err(IoErrorKind::TimedOut.into()));
        assert!(closed.is_err(), "the pool was closed during a discard");
        Ok(Buf::zeroed(0))
    });

    let reused = pool.read().find(1, 4).unwrap().unwrap().data;
    assert_eq!(discarded, [((1 - reused) << 16, 1 << 16)]);

    host.run_for_a_while();
    assert_eq!(host.completed.0.take().pop().unwrap().1.result, Ok(()));
}

#[test]
fn full_pool_serves_mapped_blocks_and_resumes_after_extension() {
    let host = SimHost::new(1, 4 << 16);
    let pool =
        host.pool(PoolOptions { out_of_space_timeout: Duration::from_secs(5), ..PoolOptions::default() });
    pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();

    let [channel, other] = host.open(&pool, 1);
    assert_eq!(host.run_request(&*channel, write(0, 1, 4 << 16)).result, Ok(()));

    let waiting_token = host.submit(&*channel, write(4 << 16, 2, 512));
    host.run_for_a_while();

    assert!(pool.status().is_full && host.completed.0.borrow().is_empty());
    assert_eq!(host.run_request(&*other, write(512, 3, 512)).result, Ok(()));

    host.data.resize(5 << 16);
    host.run_for_a_while();

    let (token, done) = host.completed.0.borrow_mut().pop().unwrap();
    assert_eq!((token, done.result, pool.status().data), (waiting_token, Ok(()), (5, 5)));

    // This time the pool does not grow. The first tick starts the timeout, and a later tick finds it expired.
    host.submit(&*other, write(5 << 16, 2, 512));
    for _ in 0..200 {
        host.step();
    }

    for second in [10, 14, 15] {
        assert!(host.completed.0.borrow().is_empty());
        pool.tick(Mono::ZERO + Duration::from_secs(second));

        for _ in 0..200 {
            host.step();
        }
    }

    let (_, done) = host.completed.0.borrow_mut().pop().unwrap();
    assert_eq!(done.result.unwrap_err().kind, IoErrorKind::NoSpace);

    // Discarded blocks can be reused after an automatic commit.
    assert_eq!(host.run_request(&*channel, Request::new(Op::Discard, 0, 2 << 16)).result, Ok(()));
    assert_eq!(host.run_request(&*channel, write(6 << 16, 4, 512)).result, Ok(()));
    assert_eq!(pool.status().data, (4, 5));

    let map = host.run_request(&*channel, Request::new(Op::Map, 0, SIZE)).extents;
    let map: Vec<_> =
        map.iter().map(|extent| (extent.offset >> 16, extent.len >> 16, extent.state)).collect();
    use ExtentState::{Hole, Mapped};

    assert_eq!(map, [(0, 2, Hole), (2, 3, Mapped), (5, 1, Hole), (6, 1, Mapped), (7, 25, Hole)]);
    host.run_request(&*channel, Request::flush()).result.unwrap();
    host.check();
}

#[test]
fn full_pool_without_timeout_fails_writes_immediately() {
    let host = SimHost::new(4, 1 << 16);
    let pool = host.pool(PoolOptions { out_of_space_timeout: Duration::ZERO, ..PoolOptions::default() });
    pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();

    let [channel, _] = host.open(&pool, 1);
    assert_eq!(host.run_request(&*channel, write(0, 1, 512)).result, Ok(()));
    assert_eq!(
        host.run_request(&*channel, write(1 << 16, 1, 512)).result.unwrap_err().kind,
        IoErrorKind::NoSpace
    );
    assert!(pool.status().is_full);

    host.data.resize(2 << 16);
    assert_eq!(host.run_request(&*channel, write(1 << 16, 1, 512)).result, Ok(()));
    assert!(!pool.status().is_full);
}

#[test]
fn metadata_write_error_makes_pool_read_only_and_needs_check() {
    let mut host = SimHost::new(2, 16 << 16);
    let pool = host.pool(PoolOptions::default());
    pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();

    let [channel, _] = host.open(&pool, 1);
    host.run_request(&*channel, write(0, 1, 1 << 16)).result.unwrap();
    host.run_request(&*channel, Request::flush()).result.unwrap();
    host.run_request(&*channel, write(1 << 16, 2, 512)).result.unwrap();
    host.metadata
        .inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium)).times(1));
    assert!(host.run_request(&*channel, Request::flush()).result.is_err());
    assert!(matches!(pool.status().read_only, Some(ReadOnlyCause::Io(_))));
    assert!(host.run_request(&*channel, write(2 << 16, 2, 512)).result.is_err());
    assert_eq!(host.run_request(&*channel, write(0, 3, 512)).result, Ok(()));

    drop((channel, pool));
    host.crash();
    host.check();

    let pool = host.pool(PoolOptions::default());
    assert_eq!(pool.status().read_only, Some(ReadOnlyCause::NeedsCheck));
    assert_eq!(
        pool.execute_message(PoolMessage::Delete(1), &mut host.io()),
        Err(PoolMessageError::ReadOnly(ReadOnlyCause::NeedsCheck))
    );

    let [channel, _] = host.open(&pool, 1);
    let read = host.run_request(&*channel, Request::read(4096, Bufs::from_iter([Buf::zeroed(512)])));
    assert!(read.result.is_ok() && read.bufs[0][..] == [1; 512]);
}

#[test]
fn metadata_read_error_fails_request_and_corruption_stops_writes() {
    let mut host = SimHost::new(5, 16 << 16);
    let pool = host.pool(PoolOptions::default());
    pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();

    let [channel, _] = host.open(&pool, 1);
    host.run_request(&*channel, write(0, 1, 1 << 16)).result.unwrap();
    host.run_request(&*channel, Request::flush()).result.unwrap();

    let mappings = pool.read().blocks.superblock.mappings;
    drop((channel, pool));
    host.crash();

    let pool = host.pool(PoolOptions::default());
    let [channel, _] = host.open(&pool, 1);
    let read = || Request::read(0, Bufs::from_iter([Buf::zeroed(512)]));
    host.metadata
        .inject(Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium)).times(1));
    assert_eq!(host.run_request(&*channel, read()).result.unwrap_err().kind, IoErrorKind::Medium);

    host.metadata.inject_bit_rot(mappings * BLOCK, 512);
    assert_eq!(host.run_request(&*channel, read()).result.unwrap_err().kind, IoErrorKind::Medium);
    assert!(
        matches!(pool.status().read_only, Some(ReadOnlyCause::Corrupt(corruption)) if corruption.block == mappings)
    );
    assert!(host.run_request(&*channel, write(0, 1, 512)).result.is_err());
}

#[test]
fn snapshot_is_refused_while_origin_has_writes_in_flight() {
    let host = SimHost::new(3, 16 << 16);
    let pool = host.pool(PoolOptions::default());
    pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();

    let [channel, _] = host.open(&pool, 1);
    host.run_request(&*channel, write(0, 1, 1 << 16)).result.unwrap();
    pool.commit(&mut host.io()).unwrap();
    host.data.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall));
    host.submit(&*channel, write(0, 2, 512));

    let done = pool.execute_message(PoolMessage::CreateSnap { volume: 2, origin: 1 }, &mut host.io());
    assert_eq!(done, Err(PoolMessageError::Busy(1)));

    host.data.clear_all();
    host.run_for_a_while();

    assert_eq!(
        pool.execute_message(PoolMessage::CreateSnap { volume: 2, origin: 1 }, &mut host.io()),
        Ok(())
    );
}

#[test]
fn unmapped_blocks_show_the_external_origin() {
    // A block of 3 MiB is filled in several pieces. The origin ends within a block and within a piece.
    for (seed, chunk, zero_new_blocks) in [(1, 64 << 10, true), (2, 3 << 20, true), (3, 64 << 10, false)] {
        let size: u64 = 6 << 20;
        let origin_bytes: u64 = (4 << 20) + 3 * BLOCK;
        let host = SimHost::new(seed, size);
        let mut random = SeededRandom::new(seed);
        let pool =
            host.pool(PoolOptions { chunk_sectors: chunk / 512, zero_new_blocks, ..PoolOptions::default() });

        pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();
        let device = Arc::new(MemoryDevice::new(origin_bytes, 512));
        let origin_channel = device.open(&host.threads[0]).unwrap();
        let original: Vec<u8> =
            (0..origin_bytes / 512).flat_map(|sector| [1 + (sector % 255) as u8; 512]).collect();
        let fill = Request::write(0, Bufs::from_iter([Buf::copy_of(&original)]), false);

        host.run_request(&*origin_channel, fill).result.unwrap();
        let origin = crate::thin::ExternalOrigin { device, size_bytes: origin_bytes };
        let channel =
            ThinVolume::new(pool, 1, size).with_origin(Some(origin)).open(&host.threads[0]).unwrap();
        let read = |channel: &dyn Channel, len: u64| {
            let done =
                host.run_request(channel, Request::read(0, Bufs::from_iter([Buf::zeroed(len as usize)])));
            done.result.map(|()| done.bufs[0].to_vec()).unwrap()
        };

        let mut expected = original.clone();
        expected.resize(size as usize, 0);
        assert!(read(&*channel, size) == expected);

        let map = host.run_request(&*channel, Request::new(Op::Map, 0, size)).extents;
        assert_eq!(
            (map[0].state, map[0].len),
            (ExtentState::Mapped, origin_bytes.next_multiple_of(chunk.into()))
        );

        // Without zeroing, the rest of a new block beyond the origin is undefined.
        let limit = if zero_new_blocks { size } else { origin_bytes };
        let scattered: Vec<_> =
            (0..8).map(|_| (random.below(limit / BLOCK - 8) * BLOCK, 8 * BLOCK, 0xee)).collect();
        let across_end = (origin_bytes - BLOCK, 2 * BLOCK, 0);
        for (at, len, byte) in [across_end, (BLOCK, 2 << 20, 0)].into_iter().chain(scattered) {
            let request = if byte == 0 {
                Request::new(Op::WriteZeroes { unmap: true }, at, len)
            } else {
                write(at, byte, len)
            };

            host.run_request(&*channel, request).result.unwrap();
            expected[at as usize..(at + len) as usize].fill(byte);
        }

        assert!(read(&*channel, size) == expected, "seed {seed}");
        assert!(read(&*origin_channel, origin_bytes) == original);
    }
}
