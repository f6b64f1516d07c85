//! The superblock: what a node knows of its data when it starts.

use std::fmt;

use thiserror::Error;

use crate::bytes::{put, u32_at, u64_at};
use crate::layout::{BLOCK_BYTES, Layout, LayoutError, Place, Stripes};

/// A block of metadata.
pub type Block = [u8; BLOCK_BYTES as usize];

/// Of version 08, when no node has the device attached.
const MAGIC_CLEAN: u32 = 0x8374_026b;
/// Of version 08, while a node has it attached, or where one lost it without a word.
const MAGIC_ATTACHED: u32 = 0x8374_026c;
/// Of version 09, which DRBD 9 uses.
const MAGIC_09: u32 = 0x8374_026d;
/// The data generation of a device that never had one.
const JUST_CREATED: u64 = 4;
/// What create-md says of the extents of the activity log; the node that attaches it has its own number.
const CREATED_EXTENTS: u32 = 257;
/// Where the name of the snapshots is. DRBD has nothing there, and writes zeroes: that it had the disk is seen, too.
const SNAPSHOT_UUID: usize = 0x60;
/// The offset of [`Superblock::revision`]. DRBD and older releases write zeroes there.
const REVISION: usize = 0x68;
/// The position of the three flag bits that hold the sector size: 0 for the disk's own, 1 to 4 for 512 to 4096 bytes.
const SECTOR_SHIFT: u32 = 26;

/// What is known of the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags(pub u32);

impl Flags {
    /// The data are those of one moment.
    pub const CONSISTENT: Flags = Flags(1);
    /// The node was primary.
    pub const PRIMARY: Flags = Flags(1 << 1);
    /// It was connected.
    pub const CONNECTED: Flags = Flags(1 << 2);
    /// It was about to set all bits of the bitmap: all of them count as set.
    pub const FULL_SYNC: Flags = Flags(1 << 3);
    /// Nothing newer was known of.
    pub const WAS_UP_TO_DATE: Flags = Flags(1 << 4);
    /// The peer's disk was outdated or inconsistent.
    pub const PEER_OUTDATED: Flags = Flags(1 << 5);
    /// The node crashed as primary, and did not see its peer since.
    pub const CRASHED_PRIMARY: Flags = Flags(1 << 6);
    /// The activity log has been applied to the bitmap.
    pub const LOG_CLEAN: Flags = Flags(1 << 7);
    /// The activity log was not kept.
    pub const LOG_DISABLED: Flags = Flags(1 << 8);

    /// An admin said that both disks have the same data, and nobody has compared them since. DRBD keeps flags that it does not know.
    pub const UNCOMPARED: Flags = Flags(1 << 30);

    /// A verify found blocks that differ, and nobody has copied them since. DRBD keeps flags that it does not know.
    pub const FOUND_DIFFERING: Flags = Flags(1 << 29);

    /// The device's sector size in bytes, if it is not that of the disk.
    pub fn sector_bytes(self) -> Option<u32> {
        let code = self.0 >> SECTOR_SHIFT & 7;
        (1..=4).contains(&code).then(|| 256 << code)
    }

    /// The same flags with another [`Flags::sector_bytes`].
    #[must_use]
    pub fn with_sector_bytes(self, bytes: Option<u32>) -> Flags {
        let code = bytes.and_then(|bytes| (bytes / 256).checked_ilog2()).unwrap_or(0) & 7;
        Flags(self.0 & !(7 << SECTOR_SHIFT) | code << SECTOR_SHIFT)
    }

    /// Whether all of `flags` are set.
    pub fn has(self, flags: Flags) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// The same with `flags` set or not.
    #[must_use]
    pub fn with(self, flags: Flags, set: bool) -> Flags {
        Flags(if set { self.0 | flags.0 } else { self.0 & !flags.0 })
    }
}

/// What a disk is worth as far as its metadata know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskState {
    /// Parts of several moments.
    Inconsistent,
    /// Of one moment, and there are newer ones.
    Outdated,
    /// Of one moment; the peer may have newer ones.
    Consistent,
    /// Nobody has newer ones.
    UpToDate,
}

impl fmt::Display for DiskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// See the module. Where the other metadata are is said by the [`Layout`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// The size that both nodes agreed on last, in sectors; 0 before that.
    pub size_sectors: u64,
    /// The present data generation.
    pub current: u64,
    /// The generation that the bitmap counts from; 0 where it counts nothing.
    pub bitmap: u64,
    /// Former generations, the younger one first.
    pub history: [u64; 2],
    /// Names the device.
    pub device_uuid: u64,
    /// What is known of the data.
    pub flags: Flags,
    /// A node has it attached, or lost it without a word.
    pub is_attached: bool,
    /// Extents that the activity log can name.
    pub log_extents: u32,
    /// The largest request that the peer takes, bytes; 0 where that is unknown.
    pub peer_request_bytes: u32,
    /// Names the snapshots for which everything that is overwritten is copied first; 0: there are none.
    pub snapshot_uuid: u64,
    /// Grows with each write by the replicator, which detects a rollback of the disk by it; 0 if unknown.
    pub revision: u64,
}

/// Why a block is no superblock.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SuperblockError {
    /// It has another magic number.
    #[error("no metadata of version 08: the magic number is {0:#010x}")]
    Magic(u32),
    /// DRBD 9 wrote it.
    #[error(
        "the metadata are those of DRBD 9 (v09), and only v08 is supported. Convert them with DRBD's own `drbdmeta MINOR v08 DISK PLACE \
         create-md`, or replace them with `drbdadm create-md`"
    )]
    Version09,
    /// A bit stands for another number of bytes.
    #[error("a bit stands for {0} bytes; version 08 has 4096")]
    BytesPerBit(u32),
    /// What it says of places is not where they would be.
    #[error(
        "{what} is {found}, expected {expected}: these metadata were made for another device size or place"
    )]
    Misplaced {
        /// Which field.
        what: &'static str,
        /// What it says.
        found: i64,
        /// What would be right.
        expected: i64,
    },
    /// The device or the log has no possible size.
    #[error(transparent)]
    Layout(#[from] LayoutError),
}

impl Default for Superblock {
    /// That of a new device.
    fn default() -> Superblock {
        Superblock {
            size_sectors: 0,
            current: JUST_CREATED,
            bitmap: 0,
            history: [0; 2],
            device_uuid: 0,
            flags: Flags::LOG_CLEAN,
            is_attached: false,
            log_extents: CREATED_EXTENTS,
            peer_request_bytes: 0,
            snapshot_uuid: 0,
            revision: 0,
        }
    }
}

impl Superblock {
    /// Reads the one at `place` of a device of that size, and where the rest is.
    pub fn decode(
        block: &[u8],
        place: Place,
        device_bytes: u64,
    ) -> Result<(Superblock, Layout), SuperblockError> {
        let is_attached = match u32_at(block, 0x3c) {
            MAGIC_CLEAN => false,
            MAGIC_ATTACHED => true,
            MAGIC_09 => return Err(SuperblockError::Version09),
            other => return Err(SuperblockError::Magic(other)),
        };
        let bytes_per_bit = u32_at(block, 0x50);
        if u64::from(bytes_per_bit) != BLOCK_BYTES {
            return Err(SuperblockError::BytesPerBit(bytes_per_bit));
        }
        let layout = layout(block, place, device_bytes)?;
        let superblock = Superblock {
            size_sectors: u64_at(block, 0),
            current: u64_at(block, 0x08),
            bitmap: u64_at(block, 0x10),
            history: [u64_at(block, 0x18), u64_at(block, 0x20)],
            device_uuid: u64_at(block, 0x28),
            flags: Flags(u32_at(block, 0x38)),
            is_attached,
            log_extents: u32_at(block, 0x48),
            peer_request_bytes: u32_at(block, 0x54),
            snapshot_uuid: u64_at(block, SNAPSHOT_UUID),
            revision: u64_at(block, REVISION),
        };
        Ok((superblock, layout))
    }

    /// The block that says this, and where the rest is.
    pub fn encode(&self, layout: &Layout) -> Block {
        let mut block = [0; BLOCK_BYTES as usize];
        put(&mut block, 0x00, &self.size_sectors.to_be_bytes());
        put(&mut block, 0x08, &self.current.to_be_bytes());
        put(&mut block, 0x10, &self.bitmap.to_be_bytes());
        put(&mut block, 0x18, &self.history[0].to_be_bytes());
        put(&mut block, 0x20, &self.history[1].to_be_bytes());
        put(&mut block, 0x28, &self.device_uuid.to_be_bytes());
        let magic = if self.is_attached { MAGIC_ATTACHED } else { MAGIC_CLEAN };
        let (log, bitmap) = offsets(layout);
        let words = [
            self.flags.0,
            magic,
            layout.area_sectors,
            log.cast_unsigned(),
            self.log_extents,
            bitmap.cast_unsigned(),
            BLOCK_BYTES as u32,
            self.peer_request_bytes,
            layout.stripes.count(),
            layout.stripes.blocks(),
        ];
        for (i, word) in words.into_iter().enumerate() {
            put(&mut block, 0x38 + 4 * i, &word.to_be_bytes());
        }
        put(&mut block, SNAPSHOT_UUID, &self.snapshot_uuid.to_be_bytes());
        put(&mut block, REVISION, &self.revision.to_be_bytes());
        block
    }

    /// The activity log has to be applied to the bitmap before anybody uses the device.
    pub fn needs_recovery(&self) -> bool {
        self.is_attached || !self.flags.has(Flags::LOG_CLEAN)
    }

    /// The same for a disk that had `before`: its snapshots continue, and its data keep their sector size.
    #[must_use]
    pub fn of_same_disk(mut self, before: Option<Superblock>) -> Superblock {
        if let (None, Some(bytes)) =
            (self.flags.sector_bytes(), before.and_then(|old| old.flags.sector_bytes()))
        {
            self.flags = self.flags.with_sector_bytes(Some(bytes));
        }
        match before {
            Some(Superblock { device_uuid, snapshot_uuid, .. }) if snapshot_uuid != 0 => {
                Superblock { device_uuid, snapshot_uuid, ..self }
            }
            _ => self,
        }
    }

    /// What the disk is worth by itself.
    pub fn disk_state(&self) -> DiskState {
        match (self.flags.has(Flags::CONSISTENT), self.flags.has(Flags::WAS_UP_TO_DATE)) {
            (false, _) => DiskState::Inconsistent,
            (true, false) => DiskState::Outdated,
            (true, true) if self.flags.has(Flags::PEER_OUTDATED) => DiskState::UpToDate,
            (true, true) => DiskState::Consistent,
        }
    }
}

/// Where log and bitmap are from the superblock, in sectors.
fn offsets(layout: &Layout) -> (i32, i32) {
    let from = |at: u64| (at.cast_signed() - layout.superblock.cast_signed()) / 512;
    let short = |sectors: i64| i32::try_from(sectors).unwrap_or_default();
    (short(from(layout.log)), short(from(layout.bitmap)))
}

fn layout(block: &[u8], place: Place, device_bytes: u64) -> Result<Layout, SuperblockError> {
    // 8.3 did not write them.
    let stripes = match (u32_at(block, 0x58), u32_at(block, 0x5c)) {
        (0, 0) => Stripes::default(),
        (count, blocks) => Stripes::new(count, blocks)?,
    };
    let area = u32_at(block, 0x40);
    let layout = match place {
        Place::Internal => Layout::new(place, device_bytes, stripes)?,
        // They stay as they were made: the device may have grown since, or have got an index.
        _ => Layout::external(place, area.into(), device_bytes, stripes)?,
    };
    let (log, bitmap) = offsets(&layout);
    let signed = |at| i64::from(u32_at(block, at).cast_signed());
    for (what, found, expected) in [
        ("md_size_sect", area.into(), i64::from(layout.area_sectors)),
        ("al_offset", signed(0x44), log.into()),
        ("bm_offset", signed(0x4c), bitmap.into()),
    ] {
        if found != expected {
            return Err(SuperblockError::Misplaced { what, found, expected });
        }
    }
    Ok(layout)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A primary that was killed, as DRBD 8.4.11 left its disk of 16 MiB.
    const CRASHED: [u32; 24] = [
        0,
        0x7fb0,
        0x55a0_b823,
        0x59fe_3ae8,
        0,
        0,
        0x6e03_d148,
        0xddd7_fe79,
        0x6e02_d148,
        0xddd7_fe79,
        0xf546_e707,
        0x3a59_1365,
        0,
        0,
        0x17,
        0x8374_026c,
        0x50,
        0xffff_ffc0,
        0x4d5,
        0xffff_ffb8,
        0x1000,
        0x10_0000,
        1,
        8,
    ];

    fn block(words: [u32; 24]) -> Vec<u8> {
        let mut block: Vec<u8> = words.iter().flat_map(|w| w.to_be_bytes()).collect();
        block.resize(4096, 0);
        block
    }

    #[test]
    fn a_block_of_drbd_is_read_and_written_again() {
        let (superblock, layout) = Superblock::decode(&block(CRASHED), Place::Internal, 16 << 20).unwrap();
        assert_eq!((superblock.size_sectors, superblock.log_extents), (32688, 1237));
        assert_eq!(superblock.history, [0x6e03_d148_ddd7_fe79, 0x6e02_d148_ddd7_fe79]);
        assert!(superblock.is_attached && superblock.needs_recovery());
        assert_eq!(superblock.disk_state(), DiskState::Consistent);
        assert_eq!((layout.superblock, layout.bitmap), (16773120, 16736256));
        assert_eq!(superblock.encode(&layout)[..], block(CRASHED)[..]);
    }

    #[test]
    fn new_metadata_keep_the_sector_size_of_the_data() {
        let new = Superblock::default();
        let old = Superblock { flags: new.flags.with_sector_bytes(Some(512)), ..new };
        assert_eq!(new.of_same_disk(Some(old)).flags.sector_bytes(), Some(512));
    }

    #[test]
    fn new_metadata_know_the_snapshots_of_their_disk() {
        let (crashed, layout) = Superblock::decode(&block(CRASHED), Place::Internal, 16 << 20).unwrap();
        let named = Superblock { snapshot_uuid: 0xab, ..crashed };
        let (read, _) = Superblock::decode(&named.encode(&layout), Place::Internal, 16 << 20).unwrap();
        assert_eq!(read, named);
        let new = Superblock::default();
        let kept = Superblock { device_uuid: crashed.device_uuid, snapshot_uuid: 0xab, ..new };
        assert_eq!(
            [None, Some(crashed), Some(read)].map(|before| new.of_same_disk(before)),
            [new, new, kept]
        );
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        let with = |at: usize, value| {
            let mut words = CRASHED;
            words[at] = value;
            Superblock::decode(&block(words), Place::Internal, 16 << 20).unwrap_err()
        };
        assert_eq!(with(15, 7), SuperblockError::Magic(7));
        assert_eq!(with(15, MAGIC_09), SuperblockError::Version09);
        assert_eq!(with(20, 8192), SuperblockError::BytesPerBit(8192));
        assert_eq!(with(22, 0), LayoutError::LogTooSmall.into());
        assert_eq!(with(22, u32::MAX), LayoutError::LogTooLarge.into());
        assert!(matches!(with(22, 2), SuperblockError::Misplaced { what: "md_size_sect", .. }));
        assert!(matches!(with(19, 0), SuperblockError::Misplaced { what: "bm_offset", found: 0, .. }));
        assert!(Superblock::decode(&[], Place::Internal, 16 << 20).is_err());
        assert!(Superblock::decode(&block(CRASHED), Place::Internal, 200 << 20).is_err());
    }

    #[test]
    fn those_of_8_3_have_the_usual_log() {
        let mut words = CRASHED;
        (words[22], words[23]) = (0, 0);
        let (_, layout) = Superblock::decode(&block(words), Place::Internal, 16 << 20).unwrap();
        assert_eq!(layout.stripes, Stripes::default());
    }

    #[test]
    fn external_metadata_stay_as_large_as_they_were_made() {
        let layout = Layout::new(Place::Flexible, 1 << 20, Stripes::default()).unwrap();
        let block = Superblock::default().encode(&layout);
        assert_eq!(Superblock::decode(&block, Place::Flexible, 2 << 20).unwrap().1, layout);
        let (_, indexed) = Superblock::decode(&block, Place::Indexed(0), 1 << 20).unwrap();
        assert_eq!(indexed, Layout { place: Place::Indexed(0), ..layout });
    }
}
