//! Interrupts metadata changes at each of their steps.

use base::Entropy;
use base::random::SeededRandom;

use super::disk::VolatileDisk;
use crate::ondisk::activity_log::{LogReplay, LogTransaction, replay};
use crate::ondisk::change::{MetadataStep, RelocateError, create, recover, relocate, wipe};
use crate::ondisk::{LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags};

const MIB: u64 = 1 << 20;

fn random_bitmap(disk: &mut VolatileDisk, layout: &MetadataLayout, random: &mut SeededRandom) -> Vec<u8> {
    for at in (0..layout.bitmap_bytes).step_by(4096) {
        let mut block = [0; 4096];
        random.fill(&mut block);
        disk.write(layout.bitmap + at, &block);
    }

    disk.flush();
    disk.read_all(layout.bitmap, layout.bitmap_bytes)
}

fn formatted_disk(device_bytes: u64, stripes: LogStripes) -> (VolatileDisk, Superblock, MetadataLayout) {
    let layout = MetadataLayout::new(MetadataLocation::Internal, device_bytes, stripes).unwrap();
    let superblock = Superblock {
        size_sectors: layout.data_sectors_max() - 64,
        current: 0xabcd,
        flags: SuperblockFlags::CONSISTENT.with(SuperblockFlags::LOG_CLEAN, true),
        ..Superblock::default()
    };

    let mut disk = VolatileDisk::default();
    for step in create(&superblock, &layout, device_bytes / 512).iter() {
        disk.apply(step);
    }

    (disk, superblock, layout)
}

fn find(disk: &VolatileDisk, device_bytes: u64) -> Option<(Superblock, MetadataLayout)> {
    let at = device_bytes / 4096 * 4096 - 4096;
    Superblock::decode(&disk.read(at), MetadataLocation::Internal, device_bytes).ok()
}

fn log_of(disk: &VolatileDisk, layout: &MetadataLayout) -> LogReplay {
    replay(disk.read_all(layout.log, layout.log_bytes()).chunks(4096))
}

#[test]
fn interrupted_create_never_mixes_old_and_new_metadata() {
    let mut random = SeededRandom::new(1);
    for stripes in [LogStripes::default(), LogStripes::new(3, 5).unwrap()] {
        let (mut disk, before, old) = formatted_disk(200 * MIB, LogStripes::default());
        let bits = random_bitmap(&mut disk, &old, &mut random);
        let layout = MetadataLayout::new(MetadataLocation::Internal, 200 * MIB, stripes).unwrap();
        let steps = create(&Superblock::default(), &layout, 200 * MIB / 512);
        for cut in 0..=steps.len() {
            let mut disk = disk.clone();
            let is_done = disk.change(&steps, cut, &mut random);

            match find(&disk, 200 * MIB) {
                Some((found, _)) if found == before => {
                    assert_eq!(disk.read_all(old.bitmap, old.bitmap_bytes), bits);
                }
                Some((found, at)) => {
                    assert_eq!((found, at), (Superblock::default(), layout));
                    assert!(disk.read_all(at.bitmap, at.bitmap_bytes).iter().all(|&b| b == 0));
                    assert_eq!(log_of(&disk, &at).blank, stripes.log_blocks() as usize);
                }
                None => assert!(!is_done),
            }
        }
    }
}

#[test]
fn interrupted_recovery_can_be_restarted() {
    let mut random = SeededRandom::new(2);
    let (mut disk, superblock, layout) = formatted_disk(200 * MIB, LogStripes::default());
    let crashed = Superblock { flags: SuperblockFlags::PRIMARY, is_attached: true, ..superblock };
    disk.write(layout.superblock, &crashed.encode(&layout));

    let updates = vec![(1236, 1), (1235, 3), (1234, 33), (1233, 5000)];
    let context = vec![u32::MAX; 919];
    let transaction = LogTransaction { number: 0, updates, slots: 1237, context_start: 0, context };
    disk.write(layout.log, &transaction.encode());
    disk.flush();

    let plan = |disk: &VolatileDisk| {
        let (found, layout) = find(disk, 200 * MIB).unwrap();
        recover(&found, &layout, &log_of(disk, &layout)).unwrap()
    };

    let first = plan(&disk);
    assert_eq!((&first.marked_extents[..], &first.extents_beyond_end[..]), (&[1, 3, 33][..], &[5000][..]));

    for cut in 0..=first.steps.len() {
        let mut disk = disk.clone();
        disk.change(&first.steps, cut, &mut random);

        for step in plan(&disk).steps.iter() {
            disk.apply(step);
        }

        let bitmap = disk.read_all(layout.bitmap, layout.bitmap_bytes);
        let marked: Vec<usize> =
            (0..bitmap.len() / 128).filter(|e| bitmap[e * 128..][..128] == [0xff; 128]).collect();
        assert_eq!(marked, [1, 3, 33], "cut at {cut}");
        assert_eq!(bitmap.iter().map(|b| b.count_ones()).sum::<u32>(), 3 * 1024);
        assert_eq!(plan(&disk).steps, []);
    }
}

#[test]
fn damaged_activity_log_fails_recovery_only_on_primary() {
    let (_, superblock, layout) = formatted_disk(64 * MIB, LogStripes::default());
    let nothing = LogReplay { corrupt_blocks: 8, ..LogReplay::default() };
    let with = |flags| recover(&Superblock { flags, ..superblock }, &layout, &nothing);
    assert!(with(SuperblockFlags::PRIMARY).is_err());
    assert!(with(SuperblockFlags::CONSISTENT).unwrap().marked_extents.is_empty());
}

#[test]
fn growing_device_preserves_bitmap() {
    let mut random = SeededRandom::new(3);
    let sizes = [
        (64 * MIB, 80 * MIB),
        (64 * MIB, 64 * MIB + 4096),
        (64 * MIB, 64 * MIB + 16384),
        (64 * MIB, 64 * MIB + 40960),
        (64 * MIB, 64 * MIB + 45056),
        (128 * MIB, 1024 * MIB),
        (1000 * MIB, 1000 * MIB + 8192),
        (1000 * MIB, 1024 * MIB + 4096),
        (1024 * MIB, 1024 * MIB + 512),
    ];

    for stripes in [LogStripes::default(), LogStripes::new(3, 20).unwrap()] {
        for (before, after) in sizes {
            let (mut disk, superblock, old) = formatted_disk(before, stripes);
            let bits = random_bitmap(&mut disk, &old, &mut random);
            let (new, steps) = relocate(&superblock, &old, after).unwrap();
            for cut in 0..=steps.len() {
                let mut disk = disk.clone();
                let is_done = disk.change(&steps, cut, &mut random);
                let (found, layout) = find(&disk, after)
                    .or_else(|| find(&disk, before))
                    .expect("either the old or the new superblock is valid");
                if found.flags.has(SuperblockFlags::FULL_SYNC) {
                    assert!(!is_done, "{before} to {after}");
                    continue;
                }

                assert_eq!(found, superblock);
                assert_eq!(
                    disk.read_all(layout.bitmap, bits.len() as u64),
                    bits,
                    "{before} to {after}, cut at {cut}"
                );
                assert!(!is_done || layout == new);

                let rest =
                    disk.read_all(layout.bitmap + bits.len() as u64, layout.bitmap_bytes - bits.len() as u64);
                assert!(rest.iter().all(|&b| b == 0));
                assert_eq!(log_of(&disk, &layout).blank, stripes.log_blocks() as usize);
            }
        }
    }
}

#[test]
fn relocation_that_would_truncate_data_is_rejected() {
    let (_, superblock, layout) = formatted_disk(64 * MIB, LogStripes::default());
    assert_eq!(relocate(&superblock, &layout, 64 * MIB + 512).unwrap(), (layout, vec![]));
    assert!(matches!(relocate(&superblock, &layout, 63 * MIB), Err(RelocateError::Data { .. })));

    // With one more sector, the bitmap needs another block.
    let (_, mut superblock, layout) = formatted_disk(128 * MIB, LogStripes::default());
    superblock.size_sectors = layout.data_sectors_max();
    assert!(matches!(relocate(&superblock, &layout, 128 * MIB + 512), Err(RelocateError::Data { .. })));
}

#[test]
fn wiped_device_has_no_metadata() {
    let (mut disk, _, layout) = formatted_disk(64 * MIB, LogStripes::default());
    for step in wipe(&layout).iter() {
        disk.apply(step);
    }

    assert!(find(&disk, 64 * MIB).is_none());
    assert_eq!(format!("{:?}", wipe(&layout)), "[Zero(67104768, 4096), Flush]");
    assert!(matches!(wipe(&layout)[..], [MetadataStep::Zero { .. }, MetadataStep::Flush]));
}
