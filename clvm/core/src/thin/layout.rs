//! The on-disk format of a pool's metadata blocks: their checksums, and the superblock.

use std::fmt;

use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes, u32_at, u64_at};
use crate::thin::btree_node;
use crate::thin::subblocks::PARTIAL_BLOCK_BYTES_MAX;

/// The largest device ID and timestamp. Both have 24 bits.
pub(crate) const TIME_MAX: u32 = (1 << 24) - 1;

/// The maximum number of metadata blocks, limited by the number of bitmaps that fit in one index block.
pub(crate) const BLOCKS_MAX: u64 = 255 * BITMAP_ENTRIES;
/// The number of reference counts in a bitmap.
pub(crate) const BITMAP_ENTRIES: u64 = (BLOCK_BYTES as u64 - 16) * 4;

/// The type of a metadata block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum BlockKind {
    Superblock,
    /// A node of a B-tree whose values have this size in bytes.
    Node(u8),
    /// A space map bitmap, with two bits for each block.
    Bitmap,
    /// The index of the metadata space map's bitmaps.
    Index,
}

/// Corruption in the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "metadata block {block}: {problem}; run thin_check for details, and thin_repair to rebuild the metadata"
)]
pub struct PoolCorruption {
    /// The block in which the corruption was found.
    pub block: u64,
    /// What is wrong.
    pub problem: &'static str,
}

impl BlockKind {
    fn salt(self) -> u32 {
        match self {
            BlockKind::Superblock => 160_774,
            BlockKind::Node(_) => 121_107,
            BlockKind::Bitmap => 240_779,
            BlockKind::Index => 160_478,
        }
    }

    fn checksum(self, bytes: &BlockBytes) -> u32 {
        !crc32c::crc32c(&bytes[4..]) ^ self.salt()
    }

    /// Sets a block's number and checksum before it is written.
    pub fn seal(self, block: u64, bytes: &mut BlockBytes) {
        bytes[8..16].copy_from_slice(&block.to_le_bytes());
        let sum = self.checksum(bytes);
        bytes[..4].copy_from_slice(&sum.to_le_bytes());
    }

    /// Verifies a block's checksum, number and structure for this kind.
    pub fn check(self, block: u64, bytes: &BlockBytes) -> Result<(), PoolCorruption> {
        if u32_at(bytes, 0) != self.checksum(bytes) {
            return Err(PoolCorruption { block, problem: "checksum mismatch" });
        }
        if u64_at(bytes, 8) != block {
            return Err(PoolCorruption { block, problem: "block number mismatch" });
        }

        match self {
            BlockKind::Node(value_bytes) => btree_node::check(bytes, value_bytes.into())
                .map_err(|problem| PoolCorruption { block, problem }),
            _ => Ok(()),
        }
    }
}

/// The root of a space map, which holds the reference counts of blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SpaceMap {
    pub blocks: u64,
    pub used: u64,
    /// The index block, or the root of a tree of index entries.
    pub bitmaps: u64,
    /// The root of the tree of counts that do not fit in two bits.
    pub counts: u64,
}

impl SpaceMap {
    fn decode(bytes: &[u8]) -> SpaceMap {
        let [blocks, used, bitmaps, counts] = [0, 8, 16, 24].map(|at| u64_at(bytes, at));
        SpaceMap { blocks, used, bitmaps, counts }
    }

    fn encode(&self, out: &mut [u8]) {
        for (word, out) in
            [self.blocks, self.used, self.bitmaps, self.counts].iter().zip(out.chunks_exact_mut(8))
        {
            out.copy_from_slice(&word.to_le_bytes());
        }
    }
}

const MAGIC: u64 = 27_022_010;
const VERSION: u32 = 2;
const NEEDS_CHECK: u32 = 1;
/// Plinth's flags among the incompatible features.
const LOST_WRITES: u32 = 1 << 31;
const PARTIAL_BLOCKS: u32 = 1 << 30;
/// The valid data block sizes, in sectors.
const CHUNK_SECTORS_RANGE: std::ops::RangeInclusive<u32> = 128..=2 << 20;

/// The superblock (block 0), from which everything else is reachable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Superblock {
    pub needs_check: bool,
    pub uuid: [u8; 16],
    /// The first epoch of the write log that this commit does not cover. It is stored instead of the UUID, which no program uses.
    pub log_epoch: Option<u64>,
    /// The pool's logical clock, which each snapshot increments.
    pub time: u32,
    pub transaction_id: u64,
    /// The root of a metadata snapshot that user space holds.
    pub held_root: u64,
    pub data: SpaceMap,
    pub metadata: SpaceMap,
    pub mappings: u64,
    pub details: u64,
    /// The data block size in sectors.
    pub chunk_sectors: u32,
    pub metadata_blocks: u64,
    /// Flags of features that an older program may ignore.
    pub compat_flags: u32,
    /// Flags of features that make the pool read-only for an older program.
    pub ro_compat_flags: u32,
    /// Hidden devices mark lost writes. A program that ignores them would return zeroes, so this is stored as an incompatible feature.
    pub has_lost_writes: bool,
    /// The root of the tree of partial data blocks, which is an incompatible feature too.
    pub partial_blocks: Option<u64>,
}

/// Why a pool's metadata cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolOpenError {
    /// The metadata has no space for the mappings in the write log.
    #[error("its metadata is too full to replay the write log")]
    ReplayNeedsSpace {
        /// The longest run of data blocks that neither the metadata nor the log uses.
        free: std::ops::Range<u64>,
    },
    /// The metadata is corrupt.
    #[error("{0}")]
    Corrupt(#[from] PoolCorruption),
    /// The device holds another format, or an unsupported version.
    #[error("{field} is {actual}, expected {supported}")]
    Unsupported {
        /// The name of the field.
        field: &'static str,
        /// The actual value.
        actual: u64,
        /// The supported values.
        supported: &'static str,
    },
    /// A device is too small.
    #[error("the {device} device has {actual} bytes, but needs {required}")]
    DeviceTooSmall {
        /// The device: metadata or data.
        device: &'static str,
        /// Its size.
        actual: u64,
        /// The size that is needed.
        required: u64,
    },
    /// The metadata could not be read or written.
    #[error("{0}")]
    Io(#[from] block::IoError),
}

impl Superblock {
    pub fn chunk_bytes(&self) -> u64 {
        u64::from(self.chunk_sectors) * 512
    }

    /// Decodes the superblock. Returns `None` if the metadata is new.
    pub fn decode(bytes: &BlockBytes) -> Result<Option<Superblock>, PoolOpenError> {
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }

        let unsupported =
            |field, actual, supported| Err(PoolOpenError::Unsupported { field, actual, supported });
        if u64_at(bytes, 32) != MAGIC {
            return unsupported(
                "the magic number",
                u64_at(bytes, 32),
                "27022010, or zeroes for new metadata",
            );
        }

        BlockKind::Superblock.check(0, bytes)?;
        if u32_at(bytes, 40) != VERSION {
            return unsupported("the version", u32_at(bytes, 40).into(), "2");
        }
        if u32_at(bytes, 360) & !(LOST_WRITES | PARTIAL_BLOCKS) != 0 {
            return unsupported("the set of incompatible features", u32_at(bytes, 360).into(), "0");
        }

        let chunk = u32_at(bytes, 336);
        if !CHUNK_SECTORS_RANGE.contains(&chunk) || !chunk.is_multiple_of(128) {
            return unsupported(
                "the data block size in sectors",
                chunk.into(),
                "a multiple of 128 up to 2097152",
            );
        }

        let partial_blocks = (u32_at(bytes, 360) & PARTIAL_BLOCKS != 0).then(|| u64_at(bytes, 368));
        if partial_blocks.is_some() && u64::from(chunk) * 512 > PARTIAL_BLOCK_BYTES_MAX {
            return unsupported(
                "the data block size in sectors",
                chunk.into(),
                "at most 2048 with partial blocks",
            );
        }

        if u32_at(bytes, 44) > TIME_MAX {
            return unsupported("the timestamp", u32_at(bytes, 44).into(), "a 24-bit number");
        }

        let mut uuid = [0; 16];
        uuid.copy_from_slice(&bytes[16..32]);
        let log_epoch = Some(u64_at(bytes, 16)).filter(|epoch| log_stamp(*epoch, bytes) == uuid);

        Ok(Some(Superblock {
            needs_check: u32_at(bytes, 4) & NEEDS_CHECK != 0,
            uuid: if log_epoch.is_some() { [0; 16] } else { uuid },
            log_epoch,
            time: u32_at(bytes, 44),
            transaction_id: u64_at(bytes, 48),
            held_root: u64_at(bytes, 56),
            data: SpaceMap::decode(&bytes[64..192]),
            metadata: SpaceMap::decode(&bytes[192..320]),
            mappings: u64_at(bytes, 320),
            details: u64_at(bytes, 328),
            chunk_sectors: chunk,
            metadata_blocks: u64_at(bytes, 344),
            compat_flags: u32_at(bytes, 352),
            ro_compat_flags: u32_at(bytes, 356),
            has_lost_writes: u32_at(bytes, 360) & LOST_WRITES != 0,
            partial_blocks,
        }))
    }

    fn incompatible_features(&self) -> u32 {
        let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };

        flag(self.has_lost_writes, LOST_WRITES) | flag(self.partial_blocks.is_some(), PARTIAL_BLOCKS)
    }

    pub fn encode(&self) -> Box<BlockBytes> {
        let mut bytes = Box::new([0; BLOCK_BYTES]);
        let mut put = |at: usize, word: &[u8]| bytes[at..at + word.len()].copy_from_slice(word);
        put(4, &if self.needs_check { NEEDS_CHECK } else { 0 }.to_le_bytes());
        put(16, &self.uuid);
        put(32, &MAGIC.to_le_bytes());
        put(40, &VERSION.to_le_bytes());
        put(44, &self.time.to_le_bytes());
        put(48, &self.transaction_id.to_le_bytes());
        put(56, &self.held_root.to_le_bytes());
        put(320, &self.mappings.to_le_bytes());
        put(328, &self.details.to_le_bytes());
        put(336, &self.chunk_sectors.to_le_bytes());
        put(340, &(BLOCK_BYTES as u32 / 512).to_le_bytes());
        put(344, &self.metadata_blocks.to_le_bytes());
        put(352, &self.compat_flags.to_le_bytes());
        put(356, &self.ro_compat_flags.to_le_bytes());
        put(360, &self.incompatible_features().to_le_bytes());
        put(368, &self.partial_blocks.unwrap_or(0).to_le_bytes());
        self.data.encode(&mut bytes[64..96]);
        self.metadata.encode(&mut bytes[192..224]);

        if let Some(epoch) = self.log_epoch {
            let stamp = log_stamp(epoch, &bytes);
            bytes[16..32].copy_from_slice(&stamp);
        }

        BlockKind::Superblock.seal(0, &mut bytes);
        bytes
    }
}

/// Ties a log epoch to the rest of a superblock. The kernel keeps the stamp, but its first commit invalidates it, and thus the records.
fn log_stamp(epoch: u64, superblock: &BlockBytes) -> [u8; 16] {
    let mut stamp = [0; 16];
    stamp[..8].copy_from_slice(&epoch.to_le_bytes());
    stamp[8..12].copy_from_slice(b"LOG1");
    stamp[12..].copy_from_slice(&crc32c::crc32c(&superblock[32..]).to_le_bytes());
    stamp
}

impl fmt::Display for SpaceMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.used, self.blocks)
    }
}

/// The index entry of a bitmap.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexEntry {
    pub block: u64,
    pub free: u32,
    /// Where the search for a free block starts. All earlier blocks of the bitmap are in use.
    pub first_free: u32,
}

impl IndexEntry {
    /// The entry of a bitmap that has no block yet. Block 0 is the superblock, so it never holds a bitmap.
    pub const UNWRITTEN: IndexEntry = IndexEntry { block: 0, free: 0, first_free: 0 };

    pub fn is_unwritten(self) -> bool {
        self.block == 0
    }

    /// Whether all of its blocks are free. Release 0.2 did not write such bitmaps, and the next commit adds them.
    pub fn is_unused(self) -> bool {
        self.is_unwritten() || u64::from(self.free) == BITMAP_ENTRIES
    }

    pub fn decode(bytes: &[u8]) -> IndexEntry {
        IndexEntry { block: u64_at(bytes, 0), free: u32_at(bytes, 8), first_free: u32_at(bytes, 12) }
    }

    pub fn encode(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.block.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.free.to_le_bytes());
        bytes[12..].copy_from_slice(&self.first_free.to_le_bytes());
        bytes
    }
}
