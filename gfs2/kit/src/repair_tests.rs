//! Tests gfs2/formats/src/repair against corruption, power failures and random changes. `SEEDS=1000` runs more seeds, and `SEED=7` runs one.

use anyhow::{Context, Result, ensure};
use base::Entropy;
use base::random::SeededRandom;
use block::IoError;
use gfs2_core::fs::{BlockingMount, FsOptions, Timestamp};
use gfs2_formats::ondisk::resource_group::{Group, NO_ALLOCATION};
use gfs2_formats::ondisk::{Disk, MetaType, Overlay, SUPERBLOCK_OFFSET};
use gfs2_formats::repair::RepairError;

use crate::{CorruptedImage, FsFixture, run_fsck};

fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    number("SEED").map_or(0..number("SEEDS").unwrap_or(default_count), |seed| seed..seed + 1)
}

fn check_repair(mut corrupted: CorruptedImage, with_dry_run: bool) -> Result<()> {
    let buffered = corrupted.disk.buffered_bytes();
    let dry_run = with_dry_run
        .then(|| run_fsck(&mut RecordingDisk::new(&mut corrupted.disk, true), true))
        .transpose()?;

    ensure!(corrupted.disk.buffered_bytes() == buffered, "the dry run wrote to the disk");
    let (outcome, findings) = run_fsck(&mut corrupted.disk, false)?;
    ensure!(
        outcome.repaired > 0 && outcome.unrepaired == 0 && !outcome.has_fsck_marker,
        "{outcome:?} {findings:#?}"
    );
    ensure!(
        dry_run.is_none_or(|(dry, _)| dry.unrepaired == outcome.repaired),
        "the dry run's findings differ from the repairs"
    );

    let mut disk = std::mem::replace(&mut corrupted.disk, Overlay::new(corrupted.fixture));
    corrupted
        .fixture
        .verify_repair(&mut disk, &corrupted)
        .with_context(|| format!("after {:#?}", &findings[..findings.len().min(4)]))
}

#[test]
fn clean_file_system_is_not_modified() {
    for is_small in [false, true] {
        // A fixture rejects writes.
        assert_eq!(run_fsck(&mut FsFixture::get(is_small), false).unwrap().1, []);
    }
}

#[test]
fn every_corruption_is_detected_and_repaired_long_running() {
    let failure_of = |seed| {
        let corrupted = CorruptedImage::new(seed);
        let name = corrupted.name;
        check_repair(corrupted, seed % 10 == 0).err().map(|error| format!("seed {seed}, {name}: {error:#}"))
    };

    let failures: Vec<String> = seeds(200).filter_map(failure_of).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn repair_does_not_allocate_blocks_wrongly_marked_free() {
    for seed in 0..2 {
        let mut corrupted = CorruptedImage::by_name(
            "a broken table, and another directory's leaf marked free",
            seed == 0,
            seed,
        );

        // Clear the bitmaps, so that the leaves look like free blocks to the allocator.
        for index in &corrupted.fixture.system.groups {
            let bytes = corrupted.fixture.system.geometry.bytes();
            corrupted.disk.write(index.addr * bytes + 128, &vec![0; bytes as usize - 128]).unwrap();
        }

        let (outcome, _) = run_fsck(&mut corrupted.disk, false).unwrap();
        assert_eq!(outcome.unrepaired, 0);

        let mut before = corrupted.fixture;
        let mut changed = 0;

        for leaf in corrupted.fixture.owned_blocks.iter().filter(|block| block.kind == Some(MetaType::Leaf)) {
            let bytes = corrupted.fixture.system.geometry.bytes();
            let mut old = vec![0; bytes as usize];
            let mut new = vec![0; bytes as usize];
            before.read(leaf.at * bytes, &mut old).unwrap();
            corrupted.disk.read(leaf.at * bytes, &mut new).unwrap();
            changed += u32::from(old != new);
        }

        assert!(changed <= 1, "{changed} leaves were overwritten, but only one was unreferenced");
    }
}

#[test]
fn resource_groups_are_recovered_without_index_and_headers() {
    for is_small in [false, true] {
        let fixture = FsFixture::get(is_small);
        let groups = &fixture.system.groups;
        let bytes = fixture.system.geometry.bytes();

        for (first, step) in
            [(0, 3), (1, 3), (2, 3), (0, 1)].into_iter().filter(|(_, step)| is_small || *step > 1)
        {
            let mut corrupted = CorruptedImage::by_name("no index", is_small, 0);
            for index in groups.iter().skip(first).step_by(step) {
                corrupted.disk.write(index.addr * bytes, &vec![0; bytes as usize]).unwrap();
            }

            check_repair(corrupted, false)
                .unwrap_or_else(|error| panic!("{bytes}: first group {first}, step {step}: {error:#}"));
        }
    }
}

#[test]
fn truncated_device_is_refused() {
    struct TruncatedDisk(&'static FsFixture);

    impl Disk for TruncatedDisk {
        fn size_bytes(&self) -> u64 {
            self.0.size_bytes() - (1 << 20)
        }
        fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
            self.0.read(at, bytes)
        }
        fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
            self.0.write(at, bytes)
        }
        fn flush(&mut self) -> Result<(), IoError> {
            Ok(())
        }
    }

    let failure = run_fsck(&mut TruncatedDisk(FsFixture::get(false)), false).unwrap_err();
    assert!(
        matches!(&failure, RepairError::Unrepairable(fault) if fault.expected.contains("smaller")),
        "{failure}"
    );
}

#[test]
fn repair_without_free_space_reports_it_and_stays_mountable() {
    let mut corrupted = CorruptedImage::by_name("de_inum.no_addr", false, 1);
    for index in &corrupted.fixture.system.groups {
        let mut block = corrupted.fixture.block(index.addr);
        Group { flags: NO_ALLOCATION, ..Group::read(&block) }.write_with_checksum(&mut block);
        corrupted.disk.write(index.addr * 4096, &block).unwrap();
    }

    let (outcome, findings) = run_fsck(&mut corrupted.disk, false).unwrap();
    assert_eq!((outcome.unrepaired, outcome.has_fsck_marker), (1, false));
    assert!(findings.iter().any(|finding| finding.remedy.starts_with("Remove files")), "{findings:#?}");

    let faults = gfs2_formats::check::check(&mut corrupted.disk).unwrap().faults;
    assert!(
        faults.iter().all(|fault| ["the number of links to the inode", "di_nlink"].contains(&fault.field)),
        "{faults:#?}"
    );
}

#[test]
fn journal_is_replayed_before_repair() {
    let options = FsOptions { quotas: gfs2_core::fs::QuotaMode::Account, ..FsOptions::default() };
    let (mut mount, _) =
        BlockingMount::open(Overlay::new(FsFixture::get(false)), options, Timestamp(11, 0)).unwrap();
    crate::fill(&mut mount, b"later", 30).unwrap();
    mount.sync().unwrap();

    let before = crate::list_tree(&mut mount).unwrap();
    let mut disk = mount.abandon();

    for is_dry_run in [true, false] {
        let (_, findings) = run_fsck(&mut disk, is_dry_run).unwrap();
        assert_eq!(findings.iter().map(|finding| finding.remedy).collect::<Vec<_>>(), ["Replay the journal"]);
    }

    let (mut mount, _) = BlockingMount::open(disk, FsOptions::default(), Timestamp(12, 0)).unwrap();
    assert_eq!(crate::list_tree(&mut mount).unwrap(), before);
}

/// Records each write with the number of flushes before it.
struct RecordingDisk<D> {
    disk: Overlay<D>,
    writes: Vec<(u64, Vec<u8>, usize)>,
    flushes: usize,
    is_read_only: bool,
}

impl<D: Disk> RecordingDisk<D> {
    fn new(disk: D, is_read_only: bool) -> Self {
        RecordingDisk { disk: Overlay::new(disk), writes: Vec::new(), flushes: 0, is_read_only }
    }
}

impl<D: Disk> Disk for RecordingDisk<D> {
    fn size_bytes(&self) -> u64 {
        self.disk.size_bytes()
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        self.disk.read(at, bytes)
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
        assert!(!self.is_read_only, "write to a read-only disk at byte {at}");
        self.writes.push((at, bytes.to_vec(), self.flushes));
        self.disk.write(at, bytes)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.flushes += 1;
        Ok(())
    }
}

/// At each power cut, the last write is persisted, along with a random subset of the other unflushed writes.
#[test]
fn repair_survives_power_cut_at_every_write_long_running() {
    let kinds = [
        "a lost table",
        "a data block with two owners",
        "a directory cycle",
        "every third header, and no index",
        "a lost master directory",
    ];
    for seed in seeds(kinds.len() as u64) {
        let mut corrupted = kinds
            .get(seed as usize)
            .map_or_else(|| CorruptedImage::new(seed), |name| CorruptedImage::by_name(name, false, seed));
        let mut broken = std::mem::replace(&mut corrupted.disk, Overlay::new(corrupted.fixture));
        let mut recorder = RecordingDisk::new(&mut broken, false);

        run_fsck(&mut recorder, false).unwrap();
        let writes = recorder.writes;
        let mut random = SeededRandom::new(seed);

        for last in 0..writes.len() - 1 {
            let context = format!("seed {seed}, {}: write {last} of {}", corrupted.name, writes.len());
            let mut disk = Overlay::new(&mut broken);

            for (number, (at, bytes, flushes)) in writes[..=last].iter().enumerate() {
                if number == last || *flushes < writes[last].2 || random.below(2) == 0 {
                    disk.write(*at, bytes).unwrap();
                }
            }

            let mut protocol = [0; 5];
            disk.read(SUPERBLOCK_OFFSET + 96, &mut protocol).unwrap();
            assert_eq!(&protocol, b"fsck_", "{context}");

            let (outcome, findings) = run_fsck(&mut disk, false).unwrap();
            assert_eq!(outcome.unrepaired, 0, "{context}: {findings:#?}");

            corrupted
                .fixture
                .verify_repair(&mut disk, &corrupted)
                .unwrap_or_else(|error| panic!("{context}: {error:#}"));
        }
    }
}

/// Corrupts several random words of metadata. One repair run must make the file system consistent, even if data is lost.
#[test]
fn single_run_repairs_random_corruption_long_running() {
    let failure_of = |seed: u64| {
        let mut random = SeededRandom::new(seed);
        let fixture = FsFixture::get(seed.is_multiple_of(4));
        let system = &fixture.system;
        let mut disk = Overlay::new(fixture);
        let mut blocks: Vec<u64> =
            fixture.owned_blocks.iter().filter(|block| block.kind.is_some()).map(|block| block.at).collect();

        blocks.extend(
            fixture.lines.iter().filter(|line| line.inode.size > 100).map(|line| line.inode.inum.addr),
        );

        let mut system_blocks =
            vec![system.superblock.block(), system.journals[0].addr, system.nodes[0].quota_change.addr];
        system_blocks.extend(system.groups.iter().map(|index| index.addr));
        system_blocks.extend(
            (system.superblock.master.addr..).take(5).chain(system.inum.addr..=system.superblock.root.addr),
        );

        for _ in 0..=random.below(12) {
            let from = if random.below(3) == 0 { &system_blocks } else { &blocks };
            let block = from[random.below(from.len() as u64) as usize];
            let words = [40, 128][random.below(2) as usize];
            let word =
                [0, random.below(20), blocks[random.below(blocks.len() as u64) as usize], random.next_u64()]
                    [random.below(4) as usize];

            disk.write(
                block * system.geometry.bytes() + random.below(words) * 4,
                &(word as u32).to_be_bytes(),
            )
            .unwrap();
        }

        let result = run_fsck(&mut disk, false)
            .and_then(|(first, findings)| Ok((first, findings, run_fsck(&mut disk, true)?.1)));
        match result {
            Ok((first, _, remaining)) if first.unrepaired == 0 && remaining.is_empty() => None,
            Ok((first, findings, remaining)) => {
                Some(format!("seed {seed}: {first:?} {:?}, then {:?}", findings.last(), remaining.first()))
            }
            Err(failure) => Some(format!("seed {seed}: {failure}")),
        }
    };

    let failures: Vec<String> = seeds(30).filter_map(failure_of).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
