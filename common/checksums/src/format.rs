//! The store's format, version 1. Everything is little-endian, and in blocks that start with a CRC-32C of their contents and their offset.
//!
//! ```text
//!   | header | header | group | group ...        group: | map | map | 239 regions of 16 pages |
//! ```

use std::ops::{BitAnd, BitOr, Range, Sub};
use std::sync::LazyLock;

use block::Buf;
use smallvec::SmallVec;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// The amount of data that one checksum covers.
pub const BLOCK_BYTES: u64 = 4096;
pub(crate) const PAGE_BLOCKS: u64 = 960;
/// The amount of data whose checksums are stored together.
pub const PAGE_DATA_BYTES: u64 = PAGE_BLOCKS * BLOCK_BYTES;
pub(crate) const REGION_PAGES: u64 = 16;
/// The amount of data that is marked as dirty together.
pub const REGION_DATA_BYTES: u64 = REGION_PAGES * PAGE_DATA_BYTES;
pub(crate) const GROUP_REGIONS: u64 = 239;
const GROUP_PAGES: u64 = GROUP_REGIONS * REGION_PAGES;
/// The two copies of the [`Header`].
pub const HEADER_OFFSETS: [u64; 2] = [0, BLOCK_BYTES];
/// The headers and the first map. Zeroing this much deletes a store.
pub const SIGNATURE_BYTES: u64 = 4 * BLOCK_BYTES;
const CRC_BYTES: usize = size_of::<u32>();
const MAGIC: [u8; 12] = *b"PLINTHCS\x01\0\0\0";

/// In place of a checksum: none has been computed yet.
pub(crate) const UNKNOWN: u32 = 0;
/// In place of a checksum: the contents are undefined.
pub(crate) const DISCARDED: u32 = 1;
/// In place of a checksum: no contents match.
pub(crate) const LOST: u32 = 2;

pub(crate) fn map_offsets(group: u64) -> [u64; 2] {
    [2, 3].map(|first| (first + group * (GROUP_PAGES + 2)) * BLOCK_BYTES)
}

/// The blocks of a store that must be zeroed when its disk grows from `old_bytes`, which is 0 for a new store.
pub fn new_map_offsets(old_bytes: u64, new_bytes: u64) -> impl Iterator<Item = u64> {
    let groups = |bytes: u64| (bytes / BLOCK_BYTES).div_ceil(GROUP_PAGES * PAGE_BLOCKS);

    (groups(old_bytes)..groups(new_bytes)).flat_map(map_offsets)
}

pub(crate) fn page_offset(page: u64) -> u64 {
    map_offsets(page / GROUP_PAGES)[1] + (1 + page % GROUP_PAGES) * BLOCK_BYTES
}

pub(crate) fn region_count(blocks: u64) -> u64 {
    blocks.div_ceil(PAGE_BLOCKS * REGION_PAGES).max(1)
}

/// The size of the store for a disk of `data_bytes`.
pub fn store_bytes(data_bytes: u64) -> u64 {
    page_offset(region_count(data_bytes / BLOCK_BYTES) * REGION_PAGES - 1) + BLOCK_BYTES
}

/// Splits blocks by the page that has their checksums.
pub(crate) fn by_page(blocks: &Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> + use<> {
    let Range { start, end } = *blocks;
    (start / PAGE_BLOCKS..end.div_ceil(PAGE_BLOCKS))
        .map(move |page| (page, start.max(page * PAGE_BLOCKS)..end.min((page + 1) * PAGE_BLOCKS)))
}

fn bind(block: u64, crc: u32) -> u32 {
    (crc ^ block as u32 ^ (block >> 32) as u32).max(LOST + 1)
}

pub(crate) fn checksum(block: u64, data: &[u8]) -> u32 {
    bind(block, crc32c::crc32c(data))
}

pub(crate) fn zero_checksum(block: u64) -> u32 {
    static CRC: LazyLock<u32> = LazyLock::new(|| crc32c::crc32c(&[0; BLOCK_BYTES as usize]));
    bind(block, *CRC)
}

/// The contents of `bufs` from `offset` on.
pub(crate) fn slices(bufs: &[Buf], mut offset: u64) -> impl Iterator<Item = &[u8]> {
    bufs.iter().map(move |buf| {
        let skipped = offset.min(buf.len() as u64);
        offset -= skipped;
        &buf[skipped as usize..]
    })
}

/// The checksums of the whole blocks in `bufs`, which are at `offset` on the disk.
pub(crate) fn checksums(offset: u64, bufs: &[Buf]) -> SmallVec<[u32; 4]> {
    let first = offset.div_ceil(BLOCK_BYTES);
    let mut sums = SmallVec::new();
    let mut crc = 0;
    let mut missing = BLOCK_BYTES as usize;

    for mut rest in slices(bufs, first * BLOCK_BYTES - offset) {
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(missing.min(rest.len()));
            crc = crc32c::crc32c_append(crc, part);
            missing -= part.len();

            if missing == 0 {
                sums.push(bind(first + sums.len() as u64, crc));
                crc = 0;
                missing = BLOCK_BYTES as usize;
            }
        }
    }

    sums
}

pub(crate) fn seal(offset: u64, contents: &[u8]) -> Buf {
    let mut block = Buf::zeroed(BLOCK_BYTES as usize);
    block[CRC_BYTES..][..contents.len()].copy_from_slice(contents);

    write_crc(offset, &mut block);
    block
}

fn write_crc(offset: u64, block: &mut [u8]) {
    let (crc, contents) = block.split_at_mut(CRC_BYTES);

    crc.copy_from_slice(&checksum(offset / BLOCK_BYTES, contents).to_le_bytes());
}

pub(crate) fn unseal<T: FromBytes>(offset: u64, block: &[u8]) -> Option<T> {
    let (crc, contents) = block.split_first_chunk()?;
    let (value, _) = T::read_from_prefix(contents).ok()?;
    (u32::from_le_bytes(*crc) == checksum(offset / BLOCK_BYTES, contents)).then_some(value)
}

/// The identity of a store, and the state of its scrubs. Times are in Unix seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Header {
    /// The copy with the higher number is current.
    pub sequence: U64,
    /// A random number that the disk has too, until something writes to it without updating the checksums.
    pub stamp: U64,
    /// Identifies the file, so that a restored copy of it is noticed. On a disk, it is the ID of the placement.
    pub file_id: U64,
    /// The part of the disk that has checksums.
    pub data_bytes: U64,
    /// The number of the latest scrub.
    pub scrub_round: U64,
    /// The offset that the scrub reads next. It wraps around.
    pub scrub_offset: U64,
    /// How much the scrub has yet to read.
    pub scrub_remaining: U64,
    /// When a scrub last finished, or 0.
    pub scrub_finished: U64,
    /// See [`crate::Counters::detected`].
    pub detected: U64,
    /// See [`crate::Counters::repaired`].
    pub repaired: U64,
    /// The value of `detected` when the latest scrub started.
    pub detected_before_scrub: U64,
    /// The value of `detected` when a scrub last finished without finding new damage.
    pub detected_when_clean: U64,
    /// 1 if `stamp` increases as the disk changes, so that an older copy of the file has a lower one. Release 0.3 zeroes the fields from here on.
    pub has_counting_stamp: U64,
    /// The value that all pages of this store have. It identifies them in extents that were not zeroed.
    pub salt: U32,
    /// The amount of data that differs from the peer's, although both disks match their checksums.
    pub differing_bytes: U64,
    /// The serial number of the settings.
    pub settings_serial: U64,
    /// The seconds between scrubs.
    pub scrub_every: U64,
    /// 1 if this store replaces a lost one, until a scrub has compared it with the peer's.
    pub is_recomputed: U64,
}

impl Header {
    /// Encodes the copy at `offset`.
    pub fn encode(&self, offset: u64) -> Buf {
        seal(offset, &[&MAGIC, self.as_bytes()].concat())
    }

    /// Decodes the copy at `offset`. Returns `None` if it is corrupt or has another version.
    pub fn decode(offset: u64, block: &[u8]) -> Option<Header> {
        let bytes: [u8; MAGIC.len() + size_of::<Header>()] = unseal(offset, block)?;
        Header::read_from_bytes(bytes.strip_prefix(&MAGIC)?).ok()
    }
}

/// A page with this version has never been written.
pub(crate) const VERSION_UNWRITTEN: u8 = 0;
/// No page has this version. It records a failed write.
pub(crate) const VERSION_LOST: u8 = u8::MAX;
/// A region's flag: its data and its pages may disagree.
pub(crate) const DIRTY: u8 = 1;
/// A region's flag: it has blocks that are damaged or in doubt.
pub(crate) const UNRESOLVED: u8 = 2;
/// A dirty region's flag: its pages have every block in doubt that may have been written. Release 0.4 ignores and clears it.
pub(crate) const DECLARED: u8 = 4;

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Map {
    pub sequence: U64,
    pub flags: [u8; GROUP_REGIONS as usize],
    pub versions: [[u8; REGION_PAGES as usize]; GROUP_REGIONS as usize],
}

/// One bit for each block of a page.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct BlockSet([u8; PAGE_BLOCKS as usize / 8]);

impl BlockSet {
    pub const EMPTY: BlockSet = BlockSet([0; _]);

    fn combine(self, other: BlockSet, combine: impl Fn(u8, u8) -> u8) -> BlockSet {
        BlockSet(std::array::from_fn(|index| combine(self.0[index], other.0[index])))
    }

    pub fn contains(&self, block: u64) -> bool {
        self.0[(block % PAGE_BLOCKS / 8) as usize] & (1 << (block % 8)) != 0
    }

    /// Returns the previous value.
    pub fn set(&mut self, block: u64, value: bool) -> bool {
        let previous = self.contains(block);
        self.0[(block % PAGE_BLOCKS / 8) as usize] ^= u8::from(previous != value) << (block % 8);
        previous
    }

    pub fn is_empty(&self) -> bool {
        self.0 == [0; _]
    }
}

impl FromIterator<u64> for BlockSet {
    fn from_iter<I: IntoIterator<Item = u64>>(blocks: I) -> BlockSet {
        let mut set = BlockSet::EMPTY;
        for block in blocks {
            set.set(block, true);
        }
        set
    }
}

impl BitOr for BlockSet {
    type Output = BlockSet;

    fn bitor(self, other: BlockSet) -> BlockSet {
        self.combine(other, u8::bitor)
    }
}

impl BitAnd for BlockSet {
    type Output = BlockSet;

    fn bitand(self, other: BlockSet) -> BlockSet {
        self.combine(other, u8::bitand)
    }
}

impl Sub for BlockSet {
    type Output = BlockSet;

    fn sub(self, other: BlockSet) -> BlockSet {
        self.combine(other, |own, other| own & !other)
    }
}

#[derive(Clone, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct Page {
    sums: [U32; PAGE_BLOCKS as usize],
    pub in_doubt: BlockSet,
    pub damaged: BlockSet,
    pub version: u8,
    /// See [`Header::salt`].
    pub salt: U32,
    /// Confirms `damaged` and the page's position without the page's own CRC. Release 0.4 zeroes it.
    damage_check: U32,
}

const _: () = assert!(size_of::<Page>() <= 4092 && size_of::<Map>() <= 4092);

/// The result of comparing a block with its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Good,
    /// It has no checksum.
    Unknown,
    /// It differs from a checksum that may be out of date.
    InDoubt,
    Damaged,
}

impl Page {
    pub fn filled(sum: u32) -> Page {
        Page { sums: [sum.into(); _], ..Page::new_zeroed() }
    }

    fn expected_damage_check(&self, index: u64) -> u32 {
        checksum(index, &[self.damaged.as_bytes(), self.salt.as_bytes()].concat())
    }

    /// Encodes the page into `block`, with the `declared` blocks in doubt. Those without a checksum need no mark.
    pub fn encode(&self, index: u64, declared: BlockSet, block: &mut [u8]) {
        let Ok((stored, padding)) = Page::mut_from_prefix(&mut block[CRC_BYTES..]) else {
            unreachable!("a page fits in a block")
        };

        stored.as_mut_bytes().copy_from_slice(self.as_bytes());
        stored.in_doubt = self.in_doubt | (declared - self.unchecked());
        stored.damage_check = self.expected_damage_check(index).into();
        padding.fill(0);

        write_crc(page_offset(index), block);
    }

    /// Returns what is left of a stored page that is torn or corrupt: its known damage, if the sector that lists it is intact.
    pub fn salvage(index: u64, block: &[u8], salt: u32) -> Option<Page> {
        let (stored, _) = Page::read_from_prefix(block.get(CRC_BYTES..)?).ok()?;
        if stored.salt != salt || stored.damage_check != stored.expected_damage_check(index) {
            return None;
        }

        let mut page = Page { damaged: stored.damaged, ..Page::filled(LOST) };
        for block in (0..PAGE_BLOCKS).filter(|block| stored.damaged.contains(*block)) {
            page.sums[block as usize] = stored.sum(block).max(LOST).into();
        }
        Some(page)
    }

    pub fn sum(&self, block: u64) -> u32 {
        self.sums[(block % PAGE_BLOCKS) as usize].get()
    }

    pub fn verdict(&self, block: u64, sum: u32) -> Verdict {
        match self.sum(block) {
            stored if stored == sum => Verdict::Good,
            UNKNOWN | DISCARDED => Verdict::Unknown,
            _ if self.in_doubt.contains(block) && !self.damaged.contains(block) => Verdict::InDoubt,
            _ => Verdict::Damaged,
        }
    }

    /// The blocks without a checksum, which any contents match.
    pub fn unchecked(&self) -> BlockSet {
        // Each declaration computes this, so it is written without branches.
        let (eights, _) = self.sums.as_chunks::<8>();
        let is_unchecked = |sum: &U32| u8::from(matches!(sum.get(), UNKNOWN | DISCARDED));

        BlockSet(std::array::from_fn(|byte| {
            eights[byte].iter().enumerate().fold(0, |bits, (bit, sum)| bits | is_unchecked(sum) << bit)
        }))
    }

    pub fn is_marked(&self, block: u64) -> bool {
        self.in_doubt.contains(block) || self.damaged.contains(block)
    }

    /// Stores a block's checksum and clears its marks. Returns whether it was damaged.
    pub fn store(&mut self, block: u64, sum: u32) -> bool {
        self.sums[(block % PAGE_BLOCKS) as usize] = sum.into();
        self.in_doubt.set(block, false);
        self.damaged.set(block, false)
    }
}
