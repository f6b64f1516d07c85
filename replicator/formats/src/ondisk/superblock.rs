//! The superblock, which holds what a node knows about its data at startup.

use std::fmt;

use thiserror::Error;

use crate::ondisk::fields::{put, u32_at, u64_at};
use crate::ondisk::layout::{BLOCK_BYTES, LayoutError, LogStripes, MetadataLayout, MetadataLocation};

/// A block of metadata.
pub type MetadataBlock = [u8; BLOCK_BYTES as usize];

/// The magic number of version 08 while no node has the device attached.
const MAGIC_CLEAN: u32 = 0x8374_026b;
/// The magic number of version 08 while the device is attached, or after an unclean shutdown.
const MAGIC_ATTACHED: u32 = 0x8374_026c;
/// The magic number of version 09, which DRBD 9 uses.
pub(crate) const MAGIC_09: u32 = 0x8374_026d;
/// The data generation of a device that never had one.
const JUST_CREATED: u64 = 4;
/// The number of activity log extents that create-md records. The node that attaches the disk uses its own setting.
const CREATED_EXTENTS: u32 = 257;
/// The offset of the snapshot ID. DRBD does not use this field and writes zeroes to it, so a cleared ID reveals that DRBD has used
/// the disk.
const SNAPSHOT_UUID_OFFSET: usize = 0x60;
/// The offset of [`Superblock::revision`]. DRBD and older releases write zeroes there.
const REVISION_OFFSET: usize = 0x68;
/// The offset of [`Superblock::checksum_stamp`]. DRBD and older releases write zeroes there, which invalidates the checksums.
const CHECKSUM_STAMP_OFFSET: usize = 0x70;
/// The position of the three flag bits that encode the sector size. 0 means the disk's own sector size, and 1 to 4 mean 512 to 4096
/// bytes.
const SECTOR_SHIFT: u32 = 26;

/// The superblock's flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SuperblockFlags(pub u32);

impl SuperblockFlags {
    /// The data is a consistent point-in-time image.
    pub const CONSISTENT: SuperblockFlags = SuperblockFlags(1);
    /// The node was primary.
    pub const PRIMARY: SuperblockFlags = SuperblockFlags(1 << 1);
    /// The node was connected.
    pub const CONNECTED: SuperblockFlags = SuperblockFlags(1 << 2);
    /// The node was about to set all bitmap bits, so all of them count as set.
    pub const FULL_SYNC: SuperblockFlags = SuperblockFlags(1 << 3);
    /// No newer data was known to exist.
    pub const WAS_UP_TO_DATE: SuperblockFlags = SuperblockFlags(1 << 4);
    /// The peer's disk was outdated or inconsistent.
    pub const PEER_OUTDATED: SuperblockFlags = SuperblockFlags(1 << 5);
    /// The node crashed as primary and has not seen its peer since.
    pub const CRASHED_PRIMARY: SuperblockFlags = SuperblockFlags(1 << 6);
    /// The activity log has been applied to the bitmap.
    pub const LOG_CLEAN: SuperblockFlags = SuperblockFlags(1 << 7);
    /// The activity log was disabled.
    pub const LOG_DISABLED: SuperblockFlags = SuperblockFlags(1 << 8);

    /// An administrator declared both disks identical, and they have not been compared since. DRBD preserves unknown flags.
    pub const UNVERIFIED: SuperblockFlags = SuperblockFlags(1 << 30);

    /// A verify found differing blocks that have not been resynced since. DRBD preserves unknown flags.
    pub const VERIFY_MISMATCH: SuperblockFlags = SuperblockFlags(1 << 29);

    /// The device's sector size in bytes, if it is not that of the disk.
    pub fn sector_bytes(self) -> Option<u32> {
        let code = self.0 >> SECTOR_SHIFT & 7;
        (1..=4).contains(&code).then(|| 256 << code)
    }

    /// Returns these flags with [`SuperblockFlags::sector_bytes`] set to `bytes`.
    #[must_use]
    pub fn with_sector_bytes(self, bytes: Option<u32>) -> SuperblockFlags {
        let code = bytes.and_then(|bytes| (bytes / 256).checked_ilog2()).unwrap_or(0) & 7;
        SuperblockFlags(self.0 & !(7 << SECTOR_SHIFT) | code << SECTOR_SHIFT)
    }

    /// Whether all of `flags` are set.
    pub fn has(self, flags: SuperblockFlags) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns these flags with `flags` set or cleared.
    #[must_use]
    pub fn with(self, flags: SuperblockFlags, set: bool) -> SuperblockFlags {
        SuperblockFlags(if set { self.0 | flags.0 } else { self.0 & !flags.0 })
    }
}

/// A disk's state according to its metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskState {
    /// The data is not a point-in-time image.
    Inconsistent,
    /// The data is consistent, but newer data exists.
    Outdated,
    /// The data is consistent, but the peer may have newer data.
    Consistent,
    /// No newer data exists.
    UpToDate,
}

impl fmt::Display for DiskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The decoded superblock. The [`MetadataLayout`] has the offsets of the other metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// The size that both nodes last agreed on, or 0 if they never have.
    pub size_sectors: u64,
    /// The current data generation.
    pub current: u64,
    /// The generation to which the bitmap is relative, or 0 if it tracks no changes.
    pub bitmap: u64,
    /// Former generations, newest first.
    pub history: [u64; 2],
    /// The device's UUID.
    pub device_uuid: u64,
    /// The flags.
    pub flags: SuperblockFlags,
    /// The device is attached, or was not detached cleanly.
    pub is_attached: bool,
    /// The number of extents in the activity log.
    pub log_extents: u32,
    /// The largest request that the peer accepts, or 0 if unknown.
    pub peer_request_bytes: u32,
    /// The ID of the snapshots to which data is copied before it is overwritten, or 0 if there are none.
    pub snapshot_uuid: u64,
    /// Increases with each superblock write, so that the replicator can detect a rollback of the disk. 0 if unknown.
    pub revision: u64,
    /// Identifies the checksum file that has seen every write to the disk, or 0 if there is none.
    pub checksum_stamp: u64,
}

/// Why a block is not a valid superblock.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SuperblockError {
    /// The magic number is wrong.
    #[error("no v08 metadata found: bad magic number {0:#010x}")]
    Magic(u32),
    /// DRBD 9 wrote it.
    #[error("found DRBD 9 (v09) metadata; run `drbdadm convert-md` to convert it to v08 and keep the data")]
    Version09,
    /// The bitmap has an unsupported granularity.
    #[error("unsupported bitmap granularity of {0} bytes per bit: v08 requires 4096")]
    BytesPerBit(u32),
    /// A recorded size or offset does not match the layout.
    #[error(
        "{field} is {found}, expected {expected}: the metadata was created for a different device size or location"
    )]
    Misplaced {
        /// The field's name.
        field: &'static str,
        /// The recorded value.
        found: i64,
        /// The expected value.
        expected: i64,
    },
    /// The size of the device or the log is invalid.
    #[error(transparent)]
    Layout(#[from] LayoutError),
}

impl Default for Superblock {
    /// The superblock of a new device.
    fn default() -> Superblock {
        Superblock {
            size_sectors: 0,
            current: JUST_CREATED,
            bitmap: 0,
            history: [0; 2],
            device_uuid: 0,
            flags: SuperblockFlags::LOG_CLEAN,
            is_attached: false,
            log_extents: CREATED_EXTENTS,
            peer_request_bytes: 0,
            snapshot_uuid: 0,
            revision: 0,
            checksum_stamp: 0,
        }
    }
}

impl Superblock {
    /// Decodes the superblock at `location` on a device of `device_bytes`, and computes the layout.
    pub fn decode(
        block: &[u8],
        location: MetadataLocation,
        device_bytes: u64,
    ) -> Result<(Superblock, MetadataLayout), SuperblockError> {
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

        let layout = layout(block, location, device_bytes)?;
        let superblock = Superblock {
            size_sectors: u64_at(block, 0),
            current: u64_at(block, 0x08),
            bitmap: u64_at(block, 0x10),
            history: [u64_at(block, 0x18), u64_at(block, 0x20)],
            device_uuid: u64_at(block, 0x28),
            flags: SuperblockFlags(u32_at(block, 0x38)),
            is_attached,
            log_extents: u32_at(block, 0x48),
            peer_request_bytes: u32_at(block, 0x54),
            snapshot_uuid: u64_at(block, SNAPSHOT_UUID_OFFSET),
            revision: u64_at(block, REVISION_OFFSET),
            checksum_stamp: u64_at(block, CHECKSUM_STAMP_OFFSET),
        };

        Ok((superblock, layout))
    }

    /// Encodes this superblock together with its layout.
    pub fn encode(&self, layout: &MetadataLayout) -> MetadataBlock {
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

        put(&mut block, SNAPSHOT_UUID_OFFSET, &self.snapshot_uuid.to_be_bytes());
        put(&mut block, REVISION_OFFSET, &self.revision.to_be_bytes());
        put(&mut block, CHECKSUM_STAMP_OFFSET, &self.checksum_stamp.to_be_bytes());
        block
    }

    /// Whether the activity log must be applied to the bitmap before the device is used.
    pub fn needs_recovery(&self) -> bool {
        self.is_attached || !self.flags.has(SuperblockFlags::LOG_CLEAN)
    }

    /// Carries over the snapshot ID and the data's sector size from the disk's previous superblock, `before`.
    #[must_use]
    pub fn inherit_disk_identity(mut self, before: Option<Superblock>) -> Superblock {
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

    /// The disk's state without any information from the peer.
    pub fn disk_state(&self) -> DiskState {
        match (self.flags.has(SuperblockFlags::CONSISTENT), self.flags.has(SuperblockFlags::WAS_UP_TO_DATE)) {
            (false, _) => DiskState::Inconsistent,
            (true, false) => DiskState::Outdated,
            (true, true) if self.flags.has(SuperblockFlags::PEER_OUTDATED) => DiskState::UpToDate,
            (true, true) => DiskState::Consistent,
        }
    }
}

/// The offsets of the log and the bitmap relative to the superblock, in sectors.
fn offsets(layout: &MetadataLayout) -> (i32, i32) {
    let from = |at: u64| (at.cast_signed() - layout.superblock.cast_signed()) / 512;
    let short = |sectors: i64| i32::try_from(sectors).unwrap_or_default();
    (short(from(layout.log)), short(from(layout.bitmap)))
}

fn layout(
    block: &[u8],
    location: MetadataLocation,
    device_bytes: u64,
) -> Result<MetadataLayout, SuperblockError> {
    // DRBD 8.3 did not write the stripes.
    let stripes = match (u32_at(block, 0x58), u32_at(block, 0x5c)) {
        (0, 0) => LogStripes::default(),
        (count, blocks) => LogStripes::new(count, blocks)?,
    };

    let area = u32_at(block, 0x40);
    let layout = match location {
        MetadataLocation::Internal => MetadataLayout::new(location, device_bytes, stripes)?,
        // External metadata keeps its original size, although the device may have grown or been given an index since.
        _ => MetadataLayout::external(location, area.into(), device_bytes, stripes)?,
    };

    let (log, bitmap) = offsets(&layout);
    let signed = |at| i64::from(u32_at(block, at).cast_signed());
    for (field, found, expected) in [
        ("md_size_sect", area.into(), i64::from(layout.area_sectors)),
        ("al_offset", signed(0x44), log.into()),
        ("bm_offset", signed(0x4c), bitmap.into()),
    ] {
        if found != expected {
            return Err(SuperblockError::Misplaced { field, found, expected });
        }
    }

    Ok(layout)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The superblock that DRBD 8.4.11 left on the 16 MiB disk of a primary that was killed.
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
    fn drbd_superblock_round_trips() {
        let (superblock, layout) =
            Superblock::decode(&block(CRASHED), MetadataLocation::Internal, 16 << 20).unwrap();
        assert_eq!((superblock.size_sectors, superblock.log_extents), (32688, 1237));
        assert_eq!(superblock.history, [0x6e03_d148_ddd7_fe79, 0x6e02_d148_ddd7_fe79]);
        assert!(superblock.is_attached && superblock.needs_recovery());
        assert_eq!(superblock.disk_state(), DiskState::Consistent);
        assert_eq!((layout.superblock, layout.bitmap), (16773120, 16736256));
        assert_eq!(superblock.encode(&layout)[..], block(CRASHED)[..]);
    }

    #[test]
    fn recreated_metadata_keeps_data_sector_size() {
        let new = Superblock::default();
        let old = Superblock { flags: new.flags.with_sector_bytes(Some(512)), ..new };
        assert_eq!(new.inherit_disk_identity(Some(old)).flags.sector_bytes(), Some(512));
    }

    #[test]
    fn recreated_metadata_keeps_snapshot_uuid() {
        let (crashed, layout) =
            Superblock::decode(&block(CRASHED), MetadataLocation::Internal, 16 << 20).unwrap();
        let with_snapshot = Superblock { snapshot_uuid: 0xab, ..crashed };
        let (read, _) =
            Superblock::decode(&with_snapshot.encode(&layout), MetadataLocation::Internal, 16 << 20).unwrap();

        assert_eq!(read, with_snapshot);
        let new = Superblock::default();
        let inherited = Superblock { device_uuid: crashed.device_uuid, snapshot_uuid: 0xab, ..new };
        assert_eq!(
            [None, Some(crashed), Some(read)].map(|before| new.inherit_disk_identity(before)),
            [new, new, inherited]
        );
    }

    #[test]
    fn invalid_superblock_is_rejected() {
        let with = |at: usize, value| {
            let mut words = CRASHED;
            words[at] = value;
            Superblock::decode(&block(words), MetadataLocation::Internal, 16 << 20).unwrap_err()
        };

        assert_eq!(with(15, 7), SuperblockError::Magic(7));
        assert_eq!(with(15, MAGIC_09), SuperblockError::Version09);
        assert_eq!(with(20, 8192), SuperblockError::BytesPerBit(8192));
        assert_eq!(with(22, 0), LayoutError::LogTooSmall.into());
        assert_eq!(with(22, u32::MAX), LayoutError::LogTooLarge.into());
        assert!(matches!(with(22, 2), SuperblockError::Misplaced { field: "md_size_sect", .. }));
        assert!(matches!(with(19, 0), SuperblockError::Misplaced { field: "bm_offset", found: 0, .. }));
        assert!(Superblock::decode(&[], MetadataLocation::Internal, 16 << 20).is_err());
        assert!(Superblock::decode(&block(CRASHED), MetadataLocation::Internal, 200 << 20).is_err());
    }

    #[test]
    fn drbd_8_3_superblock_gets_default_log_stripes() {
        let mut words = CRASHED;
        (words[22], words[23]) = (0, 0);
        let (_, layout) = Superblock::decode(&block(words), MetadataLocation::Internal, 16 << 20).unwrap();
        assert_eq!(layout.stripes, LogStripes::default());
    }

    #[test]
    fn external_metadata_keeps_its_size_when_device_grows() {
        let layout = MetadataLayout::new(MetadataLocation::Flexible, 1 << 20, LogStripes::default()).unwrap();
        let block = Superblock::default().encode(&layout);
        assert_eq!(Superblock::decode(&block, MetadataLocation::Flexible, 2 << 20).unwrap().1, layout);

        let (_, indexed) = Superblock::decode(&block, MetadataLocation::Indexed(0), 1 << 20).unwrap();
        assert_eq!(indexed, MetadataLayout { location: MetadataLocation::Indexed(0), ..layout });
    }
}
