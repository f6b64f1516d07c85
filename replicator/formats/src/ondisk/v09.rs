//! Converts the DRBD 9 metadata (version 09) of a two-node resource to version 08, in place.
//!
//! Both versions have the superblock and the activity log at the same offsets, and the log has the same format. The log therefore
//! stays as it is, and is applied at the next attach. Version 09 has one bitmap for each possible peer, interleaved in 32-bit words.
//!
//! ```text
//!   1. write a v08 superblock that counts all blocks as out of sync     one sector, so the switch is atomic
//!   2. extract the peer's bitmap, block by block
//!   3. write the final superblock
//! ```
//!
//! After a crash, the disk has either its unchanged v09 metadata, or v08 metadata with the same data generations. The worst
//! consequence is a full resync. With `max-peers 1` the bitmap is already in place, and only the superblock changes.

use thiserror::Error;

use crate::ondisk::activity_log::replay;
use crate::ondisk::change::MetadataStep;
use crate::ondisk::fields::{get, put, u32_at, u64_at};
use crate::ondisk::superblock::{MAGIC_09, MetadataBlock};
use crate::ondisk::{
    BLOCK_BYTES, LayoutError, LogStripes, MetadataLayout, MetadataLocation, SECTOR_BYTES, Superblock,
    SuperblockFlags,
};

/// The number of peer records, which are indexed by node ID.
const NODE_IDS: usize = 32;
const PEERS_OFFSET: usize = 0x70;
const PEER_BYTES: usize = 32;
const HISTORY_OFFSET: usize = PEERS_OFFSET + NODE_IDS * PEER_BYTES;
/// The unit in which the bitmaps are interleaved.
const WORD_BYTES: usize = 4;
/// The magic number of the activity log format that DRBD 9 uses on persistent memory.
const PMEM_LOG_MAGIC: u32 = 0x6aa6_67a6;

/// The node was primary and lost quorum, so its last writes may be missing on the peer.
const PRIMARY_LOST_QUORUM: SuperblockFlags = SuperblockFlags(1 << 9);
/// The flags that have the same position and meaning in both versions.
const COMMON_FLAGS: u32 = SuperblockFlags::CONSISTENT.0
    | SuperblockFlags::PRIMARY.0
    | SuperblockFlags::WAS_UP_TO_DATE.0
    | SuperblockFlags::CRASHED_PRIMARY.0
    | SuperblockFlags::LOG_CLEAN.0;

const PEER_CONNECTED: u32 = 1;
const PEER_OUTDATED: u32 = 1 << 1;
const PEER_FULL_SYNC: u32 = 1 << 3;
/// The peer has been seen with a disk.
const PEER_DEVICE_SEEN: u32 = 1 << 4;
/// The record belongs to a configured node. If it has no bitmap, that node is diskless.
const PEER_NODE_EXISTS: u32 = 1 << 16;

/// Why metadata cannot be converted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ConversionError {
    /// The magic number is not that of version 09.
    #[error("no DRBD 9 (v09) metadata found")]
    NotVersion09,
    /// The metadata tracks several peers with disks.
    #[error(
        "the metadata tracks {} peers with disks (node IDs {node_ids:?}), but Plinth replicates between only two nodes; with DRBD 9, \
         remove the other nodes from the configuration and run `drbdsetup forget-peer` for each",
        node_ids.len()
    )]
    SeveralPeers {
        /// Their node IDs.
        node_ids: Vec<usize>,
    },
    /// The bitmap has an unsupported granularity.
    #[error("unsupported bitmap granularity of {0} bytes per bit: v08 requires 4096")]
    BytesPerBit(u32),
    /// A field contradicts the other fields, the location or the size of the device.
    #[error(
        "invalid {field} {found}: the metadata is corrupt, or was created for a different device size or location"
    )]
    InvalidField {
        /// The field's name.
        field: &'static str,
        /// Its value.
        found: i64,
    },
    /// A crashed primary's activity log cannot be read.
    #[error("cannot read the activity log of a crashed primary; run DRBD 9's `drbdadm apply-al` first")]
    UnreadableLog,
    /// The size of the device or the log is invalid.
    #[error(transparent)]
    Layout(#[from] LayoutError),
}

/// What the superblock records about one node ID.
#[derive(Clone, Copy, Debug, Default)]
struct PeerRecord {
    bitmap_uuid: u64,
    flags: u32,
    bitmap_index: Option<u32>,
}

impl PeerRecord {
    fn decode(block: &[u8], node_id: usize) -> PeerRecord {
        let at = PEERS_OFFSET + node_id * PEER_BYTES;
        PeerRecord {
            bitmap_uuid: u64_at(block, at),
            flags: u32_at(block, at + 16),
            bitmap_index: Some(u32_at(block, at + 20)).filter(|index| *index != u32::MAX),
        }
    }

    /// Finds the record of the only peer with a disk.
    fn find(block: &[u8]) -> Result<PeerRecord, ConversionError> {
        let own_id = u32_at(block, 0x5c) as usize;
        let others =
            || (0..NODE_IDS).filter(|id| *id != own_id).map(|id| (id, PeerRecord::decode(block, id)));
        let in_use: Vec<(usize, PeerRecord)> = others()
            .filter(|(_, peer)| peer.bitmap_index.is_some() || peer.flags & PEER_DEVICE_SEEN != 0)
            .collect();

        match in_use[..] {
            [(_, peer)] => Ok(peer),
            // The node has never had a peer. The unused records and bitmaps track all changes since the device was created.
            [] => {
                let mut unused =
                    others().map(|(_, peer)| peer).filter(|peer| peer.flags & PEER_NODE_EXISTS == 0);
                Ok(unused.find(|peer| peer.bitmap_uuid != 0 || peer.flags != 0).unwrap_or_default())
            }
            _ => Err(ConversionError::SeveralPeers { node_ids: in_use.iter().map(|(id, _)| *id).collect() }),
        }
    }
}

/// One block of the new bitmap. Read the source, pass it to [`Conversion::extract`], and execute the resulting step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BitmapMove {
    /// The offset of the source.
    pub from: u64,
    /// The length of the source in bytes.
    pub len: u64,
    /// The index of the block in the new bitmap.
    index: u64,
}

/// A planned conversion. Execute [`Conversion::begin`], each of [`Conversion::moves`] in order, and [`Conversion::finish`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversion {
    /// The resulting superblock.
    pub superblock: Superblock,
    /// The resulting layout.
    pub layout: MetadataLayout,
    old_block: Box<MetadataBlock>,
    old_bitmap: std::ops::Range<u64>,
    max_peers: u32,
    bitmap_index: u32,
}

impl Conversion {
    /// Plans the conversion of the superblock `block`, which is at `location` on a device of `device_bytes`.
    pub fn plan(
        block: &[u8],
        location: MetadataLocation,
        device_bytes: u64,
    ) -> Result<Conversion, ConversionError> {
        if u32_at(block, 0x3c) != MAGIC_09 {
            return Err(ConversionError::NotVersion09);
        }

        let bytes_per_bit = u32_at(block, 0x50);
        if u64::from(bytes_per_bit) != BLOCK_BYTES {
            return Err(ConversionError::BytesPerBit(bytes_per_bit));
        }

        let max_peers = u32_at(block, 0x58);
        check("max-peers", max_peers.into(), (1..=NODE_IDS as u32).contains(&max_peers))?;

        let (layout, old_bitmap) = layouts(block, location, device_bytes, max_peers)?;
        let peer = PeerRecord::find(block)?;
        let bitmap_index = peer.bitmap_index.unwrap_or(0);
        check("bitmap-index", bitmap_index.into(), bitmap_index < max_peers)?;

        let superblock = superblock(block, peer);
        let sectors = superblock.size_sectors;
        let old_bytes =
            sectors.div_ceil(BLOCK_BYTES / SECTOR_BYTES * 32) * WORD_BYTES as u64 * u64::from(max_peers);
        let fits = sectors <= layout.data_sectors_max() && old_bytes <= old_bitmap.end - old_bitmap.start;

        check("la-size-sect", sectors.cast_signed(), fits)?;
        Ok(Conversion {
            superblock,
            layout,
            old_block: Box::new(get(block, 0)),
            old_bitmap,
            max_peers,
            bitmap_index,
        })
    }

    /// Checks that the activity log, whose contents are `log`, can still be applied after the conversion.
    pub fn check_log(&self, log: &[u8]) -> Result<(), ConversionError> {
        let is_needed =
            self.superblock.needs_recovery() && self.superblock.flags.has(SuperblockFlags::PRIMARY);
        let is_unreadable = || {
            u32_at(log, 0) == PMEM_LOG_MAGIC || replay(log.chunks(BLOCK_BYTES as usize)).has_no_valid_blocks()
        };

        if is_needed && is_unreadable() { Err(ConversionError::UnreadableLog) } else { Ok(()) }
    }

    fn moves_bitmap(&self) -> bool {
        self.max_peers > 1 || self.old_bitmap.start != self.layout.bitmap
    }

    /// The steps that switch to version 08.
    pub fn begin(&self) -> [MetadataStep; 2] {
        let mut interim = self.superblock;
        if self.moves_bitmap() {
            interim.flags = interim.flags.with(SuperblockFlags::FULL_SYNC, true);
        }

        // The v09 superblock spans three sectors. Changing only the first keeps it intact if the write is torn.
        let mut block = self.old_block.clone();
        put(&mut block[..], 0, &interim.encode(&self.layout)[..SECTOR_BYTES as usize]);
        [MetadataStep::Write { offset: self.layout.superblock, block }, MetadataStep::Flush]
    }

    /// The blocks to extract, in an order that overwrites no source before it has been read.
    pub fn moves(&self) -> impl Iterator<Item = BitmapMove> + '_ {
        let used_blocks = self.layout.bitmap_bytes_of(self.superblock.size_sectors) / BLOCK_BYTES;
        let count = if self.moves_bitmap() { used_blocks } else { 0 };
        let stride = BLOCK_BYTES * u64::from(self.max_peers);
        (0..count).map(move |step| {
            let index =
                if self.layout.location == MetadataLocation::Internal { count - 1 - step } else { step };
            let from = self.old_bitmap.start + index * stride;
            BitmapMove { from, len: stride.min(self.old_bitmap.end.saturating_sub(from)), index }
        })
    }

    /// Returns the step that writes the peer's words of `source` to the new bitmap.
    pub fn extract(&self, part: BitmapMove, source: &[u8]) -> MetadataStep {
        let mut block = Box::new([0; BLOCK_BYTES as usize]);
        let words = source.as_chunks::<WORD_BYTES>().0.iter();
        let own_words = words.skip(self.bitmap_index as usize).step_by(self.max_peers as usize);
        let bits = self.superblock.size_sectors.div_ceil(BLOCK_BYTES / SECTOR_BYTES);
        let first_bits = (part.index * BLOCK_BYTES * 8..bits).step_by(WORD_BYTES * 8);

        for ((new, old), first_bit) in block.as_chunks_mut().0.iter_mut().zip(own_words).zip(first_bits) {
            let within_device = u32::MAX >> 32_u64.saturating_sub(bits - first_bit);
            *new = (u32::from_le_bytes(*old) & within_device).to_le_bytes();
        }

        MetadataStep::Write { offset: self.layout.bitmap + part.index * BLOCK_BYTES, block }
    }

    /// The steps that make the new bitmap valid.
    pub fn finish(&self) -> Vec<MetadataStep> {
        let mut steps = Vec::new();
        if self.moves_bitmap() {
            // Clear the remains of the other bitmaps, which would count as set bits after the device has grown.
            let used = self.layout.bitmap_bytes_of(self.superblock.size_sectors);
            let end = self.layout.bitmap_bytes.min(match self.layout.location {
                MetadataLocation::Internal => u64::MAX,
                _ => used * u64::from(self.max_peers),
            });

            steps.push(MetadataStep::Zero { offset: self.layout.bitmap + used, len: end - used });
        }

        steps.extend(crate::ondisk::change::finish(&self.superblock, &self.layout));
        steps
    }
}

fn check(field: &'static str, found: i64, is_valid: bool) -> Result<(), ConversionError> {
    if is_valid { Ok(()) } else { Err(ConversionError::InvalidField { field, found }) }
}

/// Returns the new layout, and the byte range of the old bitmaps.
fn layouts(
    block: &[u8],
    location: MetadataLocation,
    device_bytes: u64,
    max_peers: u32,
) -> Result<(MetadataLayout, std::ops::Range<u64>), ConversionError> {
    let stripes = LogStripes::new(u32_at(block, 0x60), u32_at(block, 0x64))?;
    let layout = match location {
        MetadataLocation::Internal => MetadataLayout::new(location, device_bytes, stripes)?,
        _ => MetadataLayout::external(location, u32_at(block, 0x40).into(), device_bytes, stripes)?,
    };

    let [log_sectors, bitmap_sectors] = [0x44, 0x4c].map(|at| i64::from(u32_at(block, at).cast_signed()));
    let absolute = |sectors: i64| layout.superblock.checked_add_signed(sectors * SECTOR_BYTES.cast_signed());
    check("al_offset", log_sectors, absolute(log_sectors) == Some(layout.log))?;

    let start = absolute(bitmap_sectors).filter(|start| start.is_multiple_of(BLOCK_BYTES));
    let old_bitmap = match location {
        MetadataLocation::Internal => {
            // Each block of the new bitmap must lie behind the sources of all earlier blocks.
            let distance = (layout.bitmap_bytes - BLOCK_BYTES) * u64::from(max_peers - 1);
            let data_end = u64_at(block, 0).saturating_mul(SECTOR_BYTES);
            start
                .filter(|start| start + distance <= layout.bitmap && *start >= data_end)
                .map(|start| start..layout.log)
        }
        _ => start.filter(|start| *start == layout.bitmap).map(|start| start..start + layout.bitmap_bytes),
    };

    let invalid = ConversionError::InvalidField { field: "bm_offset", found: bitmap_sectors };
    Ok((layout, old_bitmap.ok_or(invalid)?))
}

/// Builds the v08 superblock, with the same generations that DRBD 9 would send to an 8.4 peer.
fn superblock(block: &[u8], peer: PeerRecord) -> Superblock {
    let old = SuperblockFlags(u32_at(block, 0x38));

    // Without a log, nothing records which blocks a crashed primary wrote.
    let has_untracked_writes = old.has(SuperblockFlags::PRIMARY) && old.has(SuperblockFlags::LOG_DISABLED);
    let has_crashed = old.has(SuperblockFlags::CRASHED_PRIMARY) || old.has(PRIMARY_LOST_QUORUM);
    let flags = SuperblockFlags(old.0 & COMMON_FLAGS)
        .with(SuperblockFlags::CRASHED_PRIMARY, has_crashed)
        .with(SuperblockFlags::CONNECTED, peer.flags & PEER_CONNECTED != 0)
        .with(SuperblockFlags::PEER_OUTDATED, peer.flags & PEER_OUTDATED != 0)
        .with(SuperblockFlags::FULL_SYNC, peer.flags & PEER_FULL_SYNC != 0 || has_untracked_writes);

    Superblock {
        size_sectors: u64_at(block, 0),
        current: u64_at(block, 0x08),
        bitmap: peer.bitmap_uuid,
        history: [u64_at(block, HISTORY_OFFSET), u64_at(block, HISTORY_OFFSET + 8)],
        device_uuid: u64_at(block, 0x30),
        flags,
        is_attached: !flags.has(SuperblockFlags::LOG_CLEAN),
        log_extents: u32_at(block, 0x48),
        peer_request_bytes: u32_at(block, 0x54),
        ..Superblock::default()
    }
}
