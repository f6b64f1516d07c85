//! Converts DRBD 9 metadata, and cuts the power at each step. The interop suite checks the format against the stock drbdmeta.

use base::Entropy;
use base::random::SeededRandom;

use super::disk::VolatileDisk;
use crate::ondisk::activity_log::{LogTransaction, blank, replay};
use crate::ondisk::change::recover;
use crate::ondisk::fields::put;
use crate::ondisk::v09::{Conversion, ConversionError};
use crate::ondisk::{
    LogStripes, MetadataBlock, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags,
};

/// The size of the data. Its bitmap has three blocks, and ends within a word.
const DATA_SECTORS: u64 = (300 << 11) - 40;
/// The extent in the activity log.
const LOGGED_EXTENT: u32 = 70;
/// Consistent, up to date, and primary with an unapplied log.
const CRASHED_FLAGS: u32 = 0x13;

/// A disk with v09 metadata of node 0, whose peer is node 17.
struct V09Disk {
    disk: VolatileDisk,
    location: MetadataLocation,
    device_bytes: u64,
    layout: MetadataLayout,
    block: MetadataBlock,
    /// The peer's bitmap, without interleaving.
    peer_bitmap: Vec<u8>,
}

impl V09Disk {
    fn new(location: MetadataLocation, max_peers: u32, random: &mut SeededRandom) -> V09Disk {
        let device_bytes: u64 = 301 << 20;
        let layout = MetadataLayout::new(location, device_bytes, LogStripes::default()).unwrap();
        let old_bytes = (device_bytes / 4096 / 8 * u64::from(max_peers)).next_multiple_of(4096);
        let start =
            if location == MetadataLocation::Internal { layout.log - old_bytes } else { layout.bitmap };
        let mut disk = VolatileDisk::default();
        let mut all = vec![0; old_bytes as usize];
        random.fill(&mut all);
        let bits = DATA_SECTORS as usize / 8;
        let mut peer_bitmap = vec![0; 3 * 4096];
        let index = max_peers / 2;
        for bit in 0..3 * 4096 * 8 {
            let Some(byte) = all.get_mut((bit / 32 * max_peers as usize + index as usize) * 4 + bit % 32 / 8)
            else {
                break;
            };
            if bit < bits {
                peer_bitmap[bit / 8] |= *byte & 1 << (bit % 8);
            } else if max_peers == 1 {
                *byte &= !(1 << (bit % 8));
            }
        }
        for (at, block) in (start..).step_by(4096).zip(all.as_chunks().0) {
            disk.write(at, block);
        }
        for number in 0..8 {
            disk.write(layout.log_block(number), &blank());
        }
        let context = vec![u32::MAX; 7];
        let transaction = LogTransaction {
            number: 0,
            updates: vec![(1, LOGGED_EXTENT)],
            slots: 7,
            context_start: 0,
            context,
        };
        disk.write(layout.log_block(0), &transaction.encode());

        let mut block = [0; 4096];
        let relative = |at: u64| ((at.cast_signed() - layout.superblock.cast_signed()) / 512) as u32;
        let words =
            [CRASHED_FLAGS, 0x8374_026d, layout.area_sectors, relative(layout.log), 1237, relative(start)];
        for (at, word) in (0x38..).step_by(4).zip(words.into_iter().chain([4096, 0, max_peers, 0, 1, 8])) {
            put(&mut block, at, &word.to_be_bytes());
        }
        for (at, value) in [(0, DATA_SECTORS), (8, 0xc1), (0x30, 0xd0), (0x470, 0xa0), (0x478, 0xa2)] {
            put(&mut block, at, &value.to_be_bytes());
        }
        let mut fixture = V09Disk { disk, location, device_bytes, layout, block, peer_bitmap };
        for node_id in 0..32 {
            fixture.set_peer(node_id, 0xee, 0, u32::MAX);
        }
        fixture.set_peer(2, 0xdd, 0x1_0002, u32::MAX);
        fixture.set_peer(17, 0xb0, 0x11, index);
        fixture.disk.write(layout.superblock, &fixture.block);
        fixture.disk.flush();
        fixture
    }

    fn set_peer(&mut self, node_id: usize, uuid: u64, flags: u32, index: u32) {
        let at = 0x70 + 32 * node_id;
        put(&mut self.block, at, &uuid.to_be_bytes());
        put(&mut self.block, at + 16, &flags.to_be_bytes());
        put(&mut self.block, at + 20, &index.to_be_bytes());
    }

    fn plan(&self) -> Result<Conversion, ConversionError> {
        Conversion::plan(&self.block, self.location, self.device_bytes)
    }

    /// Converts a copy, and cuts the power after `cut` steps. Also returns whether the conversion finished.
    fn convert(&self, cut: usize, random: &mut SeededRandom) -> (VolatileDisk, bool) {
        let conversion = self.plan().unwrap();
        let mut disk = self.disk.clone();
        let mut left = cut;

        let mut apply = |disk: &mut VolatileDisk, steps: &[_]| {
            let is_done = disk.change(steps, left, random);
            left = left.saturating_sub(steps.len());
            is_done
        };

        let is_done = apply(&mut disk, &conversion.begin())
            && conversion.moves().all(|part| {
                let step = conversion.extract(part, &disk.read_all(part.from, part.len));
                apply(&mut disk, &[step])
            })
            && apply(&mut disk, &conversion.finish());

        (disk, is_done)
    }

    /// Checks the disk after a conversion that may have been interrupted.
    fn check(&self, disk: &VolatileDisk, is_done: bool, may_need_full_sync: bool) {
        let block = disk.read(self.layout.superblock);
        let Ok((found, layout)) = Superblock::decode(&block, self.location, self.device_bytes) else {
            let area = self.layout.superblock.saturating_sub(1 << 19);
            let contents = |disk: &VolatileDisk| disk.read_all(area, 1 << 20);
            return assert!(
                !is_done && contents(disk) == contents(&self.disk),
                "the v09 metadata was changed"
            );
        };

        let is_full_sync = found.flags.has(SuperblockFlags::FULL_SYNC);
        let generation = Superblock { flags: found.flags.with(SuperblockFlags::FULL_SYNC, false), ..found };
        assert_eq!(
            generation.generation().to_string(),
            "00000000000000C1:00000000000000B0:00000000000000A0:00000000000000A2:1:1:1:1:0:0:0"
        );
        assert_eq!((found.size_sectors, found.device_uuid), (DATA_SECTORS, 0xd0));
        assert!(!is_full_sync || may_need_full_sync && !is_done);
        assert!(is_full_sync || disk.read_all(layout.bitmap, 3 * 4096) == self.peer_bitmap);

        let log = replay(disk.read_all(layout.log, layout.log_bytes()).chunks(4096));
        assert_eq!(recover(&found, &layout, &log).unwrap().marked_extents, [LOGGED_EXTENT]);
    }
}

#[test]
fn interrupted_conversion_loses_no_generation_bit_or_logged_extent() {
    let mut random = SeededRandom::new(9);
    for location in [MetadataLocation::Internal, MetadataLocation::Flexible, MetadataLocation::Indexed(1)] {
        for max_peers in [1, 2, 3, 7, 31] {
            let fixture = V09Disk::new(location, max_peers, &mut random);
            // A conversion has at most nine steps. Each cut is repeated, because a crash keeps a random part of the writes.
            for cut in (0..=9).flat_map(|cut| [cut; 4]) {
                let (disk, is_done) = fixture.convert(cut, &mut random);
                assert!(is_done || cut < 9);
                fixture.check(&disk, is_done, max_peers > 1);
            }
        }
    }
}

#[test]
fn unconvertible_metadata_is_refused() {
    let new = || V09Disk::new(MetadataLocation::Internal, 3, &mut SeededRandom::new(1));
    let mut three_nodes = new();
    three_nodes.set_peer(1, 0, 0, 0);
    assert_eq!(three_nodes.plan(), Err(ConversionError::SeveralPeers { node_ids: vec![1, 17] }));

    for (at, value, field) in [
        (0x58, 0, "max-peers"),
        (0x58, 1, "bitmap-index"),
        (0x58, 31, "bm_offset"),
        (0x44, 8, "al_offset"),
        (0x4c, 8, "bm_offset"),
        (0x04, u32::MAX, "bm_offset"),
    ] {
        let mut fixture = new();
        put(&mut fixture.block, at, &value.to_be_bytes());

        let refused = fixture.plan();
        assert!(
            matches!(refused, Err(ConversionError::InvalidField { field: found, .. }) if found == field),
            "{refused:?}"
        );
    }

    let conversion = new().plan().unwrap();
    let mut on_pmem = blank().repeat(8);
    assert_eq!(conversion.check_log(&on_pmem), Ok(()));

    put(&mut on_pmem, 0, &0x6aa6_67a6_u32.to_be_bytes());
    assert_eq!(conversion.check_log(&on_pmem), Err(ConversionError::UnreadableLog));
}

#[test]
fn writes_that_only_drbd_9_flags_record_still_cause_a_resync() {
    for (flags, expected) in [
        (CRASHED_FLAGS | 1 << 8, SuperblockFlags::FULL_SYNC),
        (0x91 | 1 << 9, SuperblockFlags::CRASHED_PRIMARY),
    ] {
        let mut fixture = V09Disk::new(MetadataLocation::Internal, 1, &mut SeededRandom::new(1));
        put(&mut fixture.block, 0x38, &flags.to_be_bytes());
        assert_eq!(
            fixture.plan().unwrap().superblock.flags.0,
            flags & 0xff | SuperblockFlags::CONNECTED.0 | expected.0
        );
    }
}
