//! Cuts power at a random write, and checks that synced data survives and that the file system is consistent.

use std::cell::RefCell;
use std::collections::BTreeSet;

use base::Entropy;
use base::random::SeededRandom;
use block::IoError;
use gfs2_formats::ondisk::MetaType;
use gfs2_formats::ondisk::log::{Descriptor, REVOKES};
use world::{catch_panic, each_seed};

use super::model::{Model, compare, step};
use super::*;

const SECTOR: usize = 512;

/// A deliberate bug that the test must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutation {
    None,
    /// Flushes return without persisting anything.
    IgnoreFlushes,
    /// Revokes do not reach the journal.
    DropRevokes,
    /// Freed blocks are reused before the journal records that they are free.
    ReuseFreedBlocksEarly,
}

/// A disk that tracks the writes since the last flush.
struct VolatileDisk<'a> {
    size: u64,
    cache: SparseBytes,
    /// The persisted data, and the unflushed sectors, which may or may not survive a power cut.
    storage: &'a RefCell<VolatileDiskState>,
}

#[derive(Default)]
struct VolatileDiskState {
    bytes: SparseBytes,
    unflushed: Vec<(u64, [u8; SECTOR])>,
    /// The number of writes and flushes left before the power cut.
    ops_until_power_cut: u64,
    mutation: Option<Mutation>,
}

impl VolatileDiskState {
    fn tick(&mut self) -> Result<(), IoError> {
        self.ops_until_power_cut = self.ops_until_power_cut.checked_sub(1).ok_or(block::IoErrorKind::Gone)?;
        Ok(())
    }

    /// Simulates the power cut: a random subset of the unflushed sectors is persisted.
    fn cut_power(&mut self, random: &mut SeededRandom) {
        let chance = random.below(5);
        for (at, sector) in std::mem::take(&mut self.unflushed) {
            if random.below(4) < chance {
                self.bytes.write(at, &sector);
            }
        }
    }
}

impl Disk for VolatileDisk<'_> {
    fn size_bytes(&self) -> u64 {
        self.size
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        self.cache.read(at, bytes);
        Ok(())
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
        let mut storage = self.storage.borrow_mut();
        storage.tick()?;
        self.cache.write(at, bytes);

        let descriptor = Descriptor::read(bytes);
        if storage.mutation == Some(Mutation::DropRevokes)
            && MetaType::of(bytes) == Some(MetaType::LogDescriptor)
            && descriptor.kind == REVOKES
        {
            let mut empty = bytes.to_vec();
            Descriptor { count: 0, ..descriptor }.write(&mut empty);
            self.cache.write(at, &empty);
        }

        let first = at / SECTOR as u64 * SECTOR as u64;
        for at in (first..at + bytes.len() as u64).step_by(SECTOR) {
            let mut sector = [0; SECTOR];
            self.cache.read(at, &mut sector);
            storage.unflushed.push((at, sector));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), IoError> {
        let mut storage = self.storage.borrow_mut();
        storage.tick()?;

        if storage.mutation == Some(Mutation::IgnoreFlushes) {
            return Ok(());
        }

        for (at, sector) in std::mem::take(&mut storage.unflushed) {
            storage.bytes.write(at, &sector);
        }
        Ok(())
    }
}

fn clone_contents(from: &mut MemoryDisk) -> SparseBytes {
    let mut all = vec![0; from.0 as usize];
    from.1.read(0, &mut all);

    let mut copy = SparseBytes::default();
    for (at, piece) in (0..).step_by(65536).zip(all.chunks(65536)) {
        if piece.iter().any(|byte| *byte != 0) {
            copy.write(at, piece);
        }
    }
    copy
}

/// Runs random operations until the power cut, then checks the disk.
fn run_until_power_cut(seed: u64, mutation: Mutation) {
    let mut random = SeededRandom::new(seed);
    let mut image = make_fs(13, [512, 4096][random.below(2) as usize], 1);
    let bytes = clone_contents(&mut image);

    let storage = RefCell::new(VolatileDiskState {
        bytes,
        unflushed: Vec::new(),
        ops_until_power_cut: u64::MAX,
        mutation: Some(mutation),
    });

    let disk = VolatileDisk { size: image.0, cache: image.1, storage: &storage };
    let mut mount = mount_fs(disk);
    let mut model = Model::new(root(&mount));
    storage.borrow_mut().ops_until_power_cut = random.below(3000);

    // The state at the last sync and after each later operation. The recovered file system must match one of them.
    let mut states = vec![model.clone()];
    loop {
        let result = step(&mut mount, &mut model, &mut random);
        states.push(model.clone());

        if result.is_err() {
            break;
        }

        if mutation == Mutation::ReuseFreedBlocksEarly {
            mount.fs.cache.pending_free.clear();
        }

        if random.below(10) == 0 {
            if mount.sync().is_err() {
                break;
            }

            model.written.clear();
            states = vec![model.clone()];
        }
    }

    drop(mount);
    check_after_power_cut(image.0, storage.into_inner(), &mut random, &states, &model);
}

/// Cuts power and checks that, after journal replay, the file system is consistent and matches one of `states`.
fn check_after_power_cut(
    size: u64,
    mut storage: VolatileDiskState,
    random: &mut SeededRandom,
    states: &[Model],
    last: &Model,
) {
    storage.cut_power(random);
    let mut disk = (size, storage.bytes);
    let report = replay_and_check(&mut disk);
    assert_eq!(report.faults, []);

    let mut mount = mount_fs(disk);
    mount.reap().unwrap();

    let differences: Vec<_> = states.iter().map(|state| compare(&mut mount, state, &last.written)).collect();
    assert!(differences.iter().any(Result::is_ok), "{differences:?}");
    assert_eq!(check(&mut mount.close().unwrap()).unwrap().faults, []);
}

/// Runs an operation while a commit is in flight. It may fail with `NoSpace`, because no space can be reclaimed meanwhile.
fn step_during_commit(
    mount: &mut BlockingMount<VolatileDisk<'_>>,
    states: &mut Vec<Model>,
    model: &mut Model,
    random: &mut SeededRandom,
) -> Result<(), BlockingOpError> {
    let result = step(mount, model, random);
    states.push(model.clone());

    match result {
        Err(BlockingOpError::Refused(UserError::NoSpace)) => Ok(()),
        result => result,
    }
}

/// Continues to run operations while commits and checkpoints are in flight.
fn run_with_overlapping_commits(seed: u64) {
    let mut random = SeededRandom::new(seed);
    let mut image = make_fs(13, [512, 4096][random.below(2) as usize], 1);
    let bytes = clone_contents(&mut image);

    let storage = RefCell::new(VolatileDiskState {
        bytes,
        unflushed: Vec::new(),
        ops_until_power_cut: u64::MAX,
        mutation: None,
    });

    let mut mount = mount_fs(VolatileDisk { size: image.0, cache: image.1, storage: &storage });
    let mut model = Model::new(root(&mount));
    storage.borrow_mut().ops_until_power_cut = random.below(2000);

    let mut rounds = random.below(60);
    let mut states = vec![model.clone()];

    // Files with data writes in flight.
    let mut unflushed_files = BTreeSet::new();
    let mut round = || -> Result<(), BlockingOpError> {
        for _ in 0..random.below(12) {
            step_during_commit(&mut mount, &mut states, &mut model, &mut random)?;
        }

        let block_bytes = mount.file_system().system().geometry.bytes();
        let commit_start = states.len() - 1;
        let commit = mount.fs.commit(Timestamp(2000, 0), CommitReason::FreeSpace);
        let checkpoint = if random.below(2) == 0 { mount.fs.checkpoint() } else { Vec::new() };

        unflushed_files.extend(std::mem::take(&mut model.written));
        let blocks = commit.iter().flat_map(|commit| commit.blocks.clone());
        for (number, write) in blocks.chain(checkpoint.clone()).enumerate() {
            if number % 40 == 7 {
                step_during_commit(&mut mount, &mut states, &mut model, &mut random)?;
            }
            mount.disk.write(write.block * block_bytes, &write.bytes)?;
        }

        mount.disk.flush()?;
        if let Some(JournalCommit { header, .. }) = &commit {
            mount.disk.write(header.block * block_bytes, &header.bytes)?;
        }

        mount.disk.flush()?;
        unflushed_files.clear();

        // The commit and the checkpoint are independent, so they may complete in either order.
        if !checkpoint.is_empty() && random.below(2) == 0 {
            mount.fs.checkpointed();
        }

        if commit.is_some() {
            mount.fs.committed();
            states.drain(..commit_start);
        }

        if !checkpoint.is_empty() {
            mount.fs.checkpointed();
        }
        Ok(())
    };

    while rounds > 0 && round().is_ok() {
        rounds -= 1;
    }

    model.written.extend(unflushed_files);
    drop(mount);
    check_after_power_cut(image.0, storage.into_inner(), &mut random, &states, &model);
}

#[test]
fn operations_continue_during_commits() {
    each_seed(25, run_with_overlapping_commits);
}

#[test]
fn synced_data_survives_power_cut_long_running() {
    each_seed(25, |seed| run_until_power_cut(seed, Mutation::None));
}

#[test]
fn simulator_detects_every_mutation() {
    for mutation in [Mutation::IgnoreFlushes, Mutation::DropRevokes, Mutation::ReuseFreedBlocksEarly] {
        let failing_seed =
            (0..200).find(|seed| catch_panic(|| run_until_power_cut(*seed, mutation)).is_err());
        assert!(failing_seed.is_some(), "{mutation:?}");
    }
}
