//! Compares metadata operations with a model, and cuts the power at every write.

use std::collections::BTreeMap;

use base::Entropy;
use base::random::SeededRandom;
use world::each_seed;

use super::*;
use crate::thin::layout::BlockKind;
use crate::thin::state::metadata_reserve::Purpose;
use crate::thin::step::WaitReason;
use crate::thin::{PoolMessage, PoolMessageError};

pub(super) const BLOCKS: u64 = 40_000;

/// For each volume, the logical time at which each of its blocks was mapped.
pub(super) type Model = BTreeMap<u32, BTreeMap<u64, u64>>;

/// Allocates an unshared data block for a volume's block, as a write does. Returns false if the block already has one.
fn map(pool: &Pool, io: &mut PoolIoFn<'_>, volume: u32, block: u64) -> bool {
    let reservation = pool.until_done(io, |pool| pool.write().reserve(volume, block, false)).unwrap();
    let Some(reservation) = reservation else { return false };
    pool.until_done(io, |pool| pool.write().map(&reservation)).unwrap();
    true
}

pub(super) fn step(
    pool: &Pool,
    io: &mut PoolIoFn<'_>,
    random: &mut SeededRandom,
    model: &mut Model,
    time: &mut u64,
) {
    let volume = random.below(6) as u32;
    let exists = model.contains_key(&volume);

    match random.below(40) {
        0 => {
            let result = pool.execute_message(PoolMessage::CreateThin(volume), io);
            assert_eq!(result.is_ok(), !exists);
            model.entry(volume).or_default();
        }
        1 | 2 => {
            let origin = random.below(6) as u32;
            let result = pool.execute_message(PoolMessage::CreateSnap { volume, origin }, io);
            assert_eq!(result.is_ok(), !exists && model.contains_key(&origin));

            if result.is_ok() {
                model.insert(volume, model[&origin].clone());
            }
        }
        3 => {
            let result = pool.execute_message(PoolMessage::Delete(volume), io);
            assert_eq!(result.is_ok(), exists);
            model.remove(&volume);
        }
        4..8 if exists => {
            let start = random.below(3000);
            let end = start + random.below(700);
            let mut next = Some(start);
            while let Some(from) = next {
                next = pool
                    .until_done(io, |pool| {
                        pool.write()
                            .update_metadata(Purpose::Ordinary, |update| update.unmap(volume, from..end))
                    })
                    .unwrap();
            }

            model.get_mut(&volume).unwrap().retain(|block, _| !(start..end).contains(block));
        }
        8 => pool.commit(io).unwrap(),
        _ if exists => {
            let start = random.below(3000);
            for block in start..start + random.below(60) {
                *time += 1;
                // An unshared block keeps its mapping. Only its content changes, and the model tracks only mappings.
                if map(pool, io, volume, block) {
                    model.get_mut(&volume).unwrap().insert(block, *time);
                }
            }
        }
        _ => {}
    }
}

/// Compares the pool with the model. Two volumes may share a data block only if the model has the same mapping time for both.
fn compare(pool: &Pool, io: &mut PoolIoFn<'_>, model: &Model) {
    let mut mapping_times = BTreeMap::new();
    let volumes = pool.volumes(io).unwrap();
    assert!(volumes.iter().map(|(volume, _)| volume).eq(model.keys()));

    for (volume, details) in volumes {
        assert_eq!(details.mapped, model[&volume].len() as u64);
        for block in 0..3800 {
            let found = pool.until_done(io, |pool| pool.read().find(volume, block)).unwrap();
            let expected = model[&volume].get(&block);
            assert_eq!(found.is_some(), expected.is_some(), "block {block} of {volume}");

            if let (Some(found), Some(expected)) = (found, expected) {
                assert_eq!(*mapping_times.entry(found.data).or_insert(*expected), *expected);
            }
        }
    }
}

/// Takes a metadata snapshot, as the pool message `reserve_metadata_snap` does.
fn reserve_metadata_snap(pool: &Pool, io: &mut PoolIoFn<'_>) {
    pool.commit(io).unwrap();
    let result = pool.until_done(io, |pool| {
        pool.write().update_metadata(Purpose::Ordinary, |update| {
            let block = update.new_block(BlockKind::Superblock, Arc::from(update.superblock.encode()))?;
            update.superblock.held_root = block;

            let superblock = update.superblock.clone();
            update.add_reference(superblock.mappings)?;
            update.add_reference(superblock.details)
        })
    });

    result.unwrap();
}

#[test]
fn mappings_match_model_and_reference_counts_are_correct() {
    each_seed(5, |seed| {
        let mut random = SeededRandom::new(seed);
        let log = LoggingDevice::new(4096);
        let mut pool = open(&log, BLOCKS);
        let mut model = Model::new();
        let mut time = 0;

        for round in 0..400 {
            step(&pool, &mut io(&log), &mut random, &mut model, &mut time);
            if round % 100 == 99 {
                pool.commit(&mut io(&log)).unwrap();
                check::check(&log.borrow().bytes);
                compare(&pool, &mut io(&log), &model);
                pool = open(&log, BLOCKS);
                compare(&pool, &mut io(&log), &model);
            }

            if round == 150 && seed % 2 == 0 {
                reserve_metadata_snap(&pool, &mut io(&log));
            }
        }
    });
}

/// Simulates a power cut at each write, which keeps a random subset of the unflushed writes. Passes each resulting image that contains
/// a pool to `check`, and returns the number of those images.
pub(super) fn cut_power_at_each_write(
    log: &LoggingDevice,
    random: &mut SeededRandom,
    mut check: impl FnMut(&[u8]),
) -> usize {
    let mut stable_storage = vec![0; log.bytes.len()];
    let mut flushed = 0;
    let mut checked = 0;

    for cut in 0..log.writes.len() {
        if log.flushes.contains(&cut) {
            for (at, bytes) in &log.writes[flushed..cut] {
                stable_storage[*at..at + bytes.len()].copy_from_slice(bytes);
            }
            flushed = cut;
        }

        let mut crashed = stable_storage.clone();
        for (at, bytes) in &log.writes[flushed..=cut] {
            if random.below(2) == 0 {
                crashed[*at..at + bytes.len()].copy_from_slice(bytes);
            }
        }

        if crashed[..BLOCK_BYTES].iter().any(|byte| *byte != 0) {
            check(&crashed);
            checked += 1;
        }
    }

    checked
}

#[test]
fn metadata_is_consistent_after_power_cut_at_any_write() {
    each_seed(2, |seed| {
        let mut random = SeededRandom::new(seed);
        let log = LoggingDevice::new(1024);
        let pool = open(&log, BLOCKS);
        let mut model = Model::new();
        let mut time = 0;

        for _ in 0..150 {
            step(&pool, &mut io(&log), &mut random, &mut model, &mut time);
        }

        pool.commit(&mut io(&log)).unwrap();
        assert!(cut_power_at_each_write(&log.borrow(), &mut random, |image| _ = check::check(image)) > 50);
    });
}

#[test]
fn committed_blocks_are_not_reused_when_metadata_is_nearly_full() {
    each_seed(5, |seed| {
        let mut random = SeededRandom::new(seed);
        let log = LoggingDevice::new(72);
        let pool = open(&log, 2000);
        pool.execute_message(PoolMessage::CreateThin(1), &mut io(&log)).unwrap();

        for _ in 0..100 {
            for _ in 0..random.below(4) {
                map(&pool, &mut io(&log), 1, random.below(250));
            }

            let start = random.below(250);
            pool.until_done(&mut io(&log), |pool| pool.write().unmap(1, start..start + 5)).unwrap();

            if random.below(4) == 0
                && pool
                    .execute_message(PoolMessage::CreateSnap { volume: 2, origin: 1 }, &mut io(&log))
                    .is_err()
            {
                pool.execute_message(PoolMessage::Delete(2), &mut io(&log)).unwrap();
            }

            pool.commit(&mut io(&log)).unwrap();
        }

        assert!(cut_power_at_each_write(&log.borrow(), &mut random, |image| _ = check::check(image)) > 500);
    });
}

#[test]
fn pool_with_full_metadata_resumes_after_extension() {
    let log = LoggingDevice::new(64);
    let metadata = MemoryDevice::new(64 * BLOCK_BYTES as u64, 512);
    let devices = (Arc::new(metadata.clone()), Arc::new(MemoryDevice::new(BLOCKS << 16, 512)));
    let pool = Pool::open(devices.0, devices.1, PoolOptions::default(), &mut io(&log)).unwrap();

    pool.execute_message(PoolMessage::CreateThin(1), &mut io(&log)).unwrap();
    let map = |block: u64| {
        let reservation = pool
            .until_done(&mut io(&log), |pool| pool.allocate(|state| state.reserve(1, block, false)))?
            .unwrap();

        let result = pool.until_done(&mut io(&log), |pool| pool.write().map(&reservation));
        result.inspect_err(|_| pool.write().release_reserved(&reservation))
    };

    let mut block = 0;
    let refused = loop {
        if let Err(refused) = map(block) {
            break refused;
        }
        block += 1;
    };

    assert_eq!(refused, PoolMessageError::ReadOnly(crate::thin::ReadOnlyCause::Full));
    pool.commit(&mut io(&log)).unwrap();
    assert_eq!(check::check(&log.borrow().bytes).1 as u64, block);
    assert_eq!(map(block), Err(refused));

    log.borrow_mut().bytes.resize(256 * BLOCK_BYTES, 0);
    metadata.resize(256 * BLOCK_BYTES as u64);

    for block in block..block + 2000 {
        map(block).unwrap();
    }

    pool.commit(&mut io(&log)).unwrap();
    assert_eq!(check::check(&log.borrow().bytes).1 as u64, block + 2000);
    assert_eq!((pool.status().metadata.1, pool.status().read_only), (256, None));
}

#[test]
fn invalid_pool_message_changes_nothing() {
    let log = LoggingDevice::new(128);
    let pool = open(&log, 100);
    let execute =
        |message| pool.execute_message(message, &mut io(&log)).map_err(|failure| failure.to_string());

    assert_eq!(execute(PoolMessage::CreateThin(7)), Ok(()));
    assert!(execute(PoolMessage::CreateThin(7)).unwrap_err().contains("already"));
    assert!(
        execute(PoolMessage::CreateThin(1 << 24)).unwrap_err().contains("exceeds the maximum of 16777215")
    );
    assert!(
        execute(PoolMessage::CreateSnap { volume: 8, origin: 9 })
            .unwrap_err()
            .contains("thin device 9 does not exist")
    );
    assert!(
        execute(PoolMessage::SetTransactionId { expected: 1, new: 2 })
            .unwrap_err()
            .contains("is 0, expected 1")
    );
    assert_eq!(execute(PoolMessage::SetTransactionId { expected: 0, new: 2 }), Ok(()));
    assert_eq!(pool.status().transaction_id, 2);
    assert_eq!(check::check(&log.borrow().bytes).0.transaction_id, 2);
    assert_eq!(pool.write().reserve(9, 0, false), Err(WaitReason::Failed(block::IoErrorKind::Gone)));
}

#[test]
fn large_volume_is_deleted_in_parts_and_its_snapshot_keeps_its_blocks() {
    let log = LoggingDevice::new(2048);
    let pool = open(&log, 80_000);
    let io = &mut *io(&log);
    pool.execute_message(PoolMessage::CreateThin(1), io).unwrap();
    assert!((0..1000).all(|block| map(&pool, io, 1, block)));

    pool.execute_message(PoolMessage::CreateSnap { volume: 2, origin: 1 }, io).unwrap();
    assert!((1000..70_000).all(|block| map(&pool, io, 1, block)));

    let parts = pool.delete_incrementally(1, 2, io).unwrap();
    assert!(parts.len() > 1 && !parts.contains(&2), "{parts:?}");

    for part in parts {
        check::check(&log.borrow().bytes);
        assert!(pool.delete_incrementally(part, 2, io).unwrap().is_empty());
    }

    assert_eq!((check::check(&log.borrow().bytes).1, pool.status().data.0), (1000, 1000));
}
