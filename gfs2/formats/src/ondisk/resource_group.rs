//! Resource groups: a header, a bitmap with two bits per block, and the data blocks.

use base::crc32::crc32;

use crate::ondisk::fault::BlockFaults;
use crate::ondisk::geometry::Geometry;
use crate::ondisk::header::{HEADER_BYTES, MetaType};
use crate::ondisk::record::{FieldCodec, record};

record! {
    /// An entry of the resource index (`rindex`).
    Index, 96 {
        /// The group's first block.
        addr: u64 = 0 "ri_addr";
        /// The number of blocks that the header and the bitmap occupy.
        length: u32 = 8 "ri_length";
        /// The first data block.
        data0: u64 = 16 "ri_data0";
        /// The number of data blocks.
        data: u32 = 24 "ri_data";
        /// The size of the bitmap in bytes.
        bitmap_bytes: u32 = 28 "ri_bitbytes";
    }
}

record! {
    /// The header of a group.
    Group, 128 {
        /// Bits of `GFS2_RGF_*`.
        flags: u32 = 24 "rg_flags";
        /// The number of free blocks.
        free: u32 = 28 "rg_free";
        /// The number of inodes.
        dinodes: u32 = 32 "rg_dinodes";
        /// The distance to the next group in blocks, or 0 in the last group.
        skip: u32 = 36 "rg_skip";
        /// The next inode generation that the group will assign.
        generation: u64 = 40 "rg_igeneration";
        /// The first data block, copied from the group's [`Index`].
        data0: u64 = 48 "rg_data0";
        /// The number of data blocks, copied from the group's [`Index`].
        data: u32 = 56 "rg_data";
        /// The size of the bitmap in bytes, copied from the group's [`Index`].
        bitmap_bytes: u32 = 60 "rg_bitbytes";
        /// The CRC-32 of the header, computed with this field set to 0.
        crc: u32 = 64 "rg_crc";
    }
}

/// `GFS2_RGF_TRIMMED`: the group's free blocks have been discarded.
pub const TRIMMED: u32 = 0x10;
/// `GFS2_RGF_NOALLOC`: nothing more is allocated from the group.
pub const NO_ALLOCATION: u32 = 8;
const FLAGS_KNOWN: u32 = 0x1f;

/// The state of a block in its group's bitmap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockState {
    /// The block is free.
    Free = 0,
    /// Data, or metadata other than an inode.
    Used = 1,
    /// An unlinked inode that has yet to be freed.
    Unlinked = 2,
    /// An inode.
    Dinode = 3,
}

impl BlockState {
    fn of(bits: u8) -> BlockState {
        match bits & 3 {
            0 => BlockState::Free,
            1 => BlockState::Used,
            2 => BlockState::Unlinked,
            _ => BlockState::Dinode,
        }
    }
}

/// The state of entry `index` in `bitmap`.
pub fn state(bitmap: &[u8], index: u32) -> BlockState {
    BlockState::of(bitmap.get(index as usize / 4).copied().unwrap_or(0) >> (index % 4 * 2))
}

/// Changes the state of block `index`.
pub fn set_state(bitmap: &mut [u8], index: u32, state: BlockState) {
    if let Some(byte) = bitmap.get_mut(index as usize / 4) {
        let shift = index % 4 * 2;
        *byte = *byte & !(3 << shift) | (state as u8) << shift;
    }
}

/// The first free block in `from..end`.
pub fn find_free(bitmap: &[u8], from: u32, end: u32) -> Option<u32> {
    find(bitmap, from, end, |byte| (byte | byte >> 1) & 0x55 != 0x55, |state| state == BlockState::Free)
}

/// The first unlinked inode in `from..end`.
pub fn find_unlinked(bitmap: &[u8], from: u32, end: u32) -> Option<u32> {
    find(bitmap, from, end, |byte| byte >> 1 & !byte & 0x55 != 0, |state| state == BlockState::Unlinked)
}

fn find(
    bitmap: &[u8],
    from: u32,
    end: u32,
    may_have: impl Fn(u8) -> bool,
    is_match: impl Fn(BlockState) -> bool,
) -> Option<u32> {
    let mut at = from;
    while at < end {
        if at.is_multiple_of(4) {
            let rest = bitmap.get(at as usize / 4..)?;
            at += rest.iter().position(|byte| may_have(*byte))? as u32 * 4;
        }

        let until = (at / 4 * 4 + 4).min(end);
        if let Some(found) = (at..until).find(|at| is_match(state(bitmap, *at))) {
            return Some(found);
        }

        at = until.max(at);
    }

    None
}

/// Counts the first `blocks` entries by state.
pub fn count(bitmap: &[u8], blocks: u32) -> [u32; 4] {
    let mut counts = [0; 4];
    let whole = (blocks / 4) as usize;
    for byte in &bitmap[..whole.min(bitmap.len())] {
        for slot in 0..4 {
            counts[usize::from(byte >> (slot * 2) & 3)] += 1;
        }
    }

    for index in blocks / 4 * 4..blocks {
        counts[state(bitmap, index) as usize] += 1;
    }
    counts
}

/// The bitmap in one block of a group. The group's first block has a larger header.
pub fn bitmap(block: &[u8], is_first: bool) -> &[u8] {
    block.get(if is_first { Group::BYTES } else { HEADER_BYTES }..).unwrap_or_default()
}

/// Like `bitmap`, for modification.
pub fn bitmap_mut(block: &mut [u8], is_first: bool) -> &mut [u8] {
    block.get_mut(if is_first { Group::BYTES } else { HEADER_BYTES }..).unwrap_or_default()
}

impl Index {
    /// Lays out a group of at most `blocks` blocks at `addr`. Returns `None` if no data block would fit.
    pub fn plan(geometry: Geometry, addr: u64, blocks: u32) -> Option<Index> {
        let first = geometry.bitmap_blocks(true);
        let others = geometry.bitmap_blocks(false);

        // Each additional bitmap block reduces the number of data blocks by one.
        let more = blocks.checked_sub(1)?.saturating_sub(first).div_ceil(others + 1);
        let length = 1 + more;
        let data = (blocks - 1 - more) / 4 * 4;
        let data0 = addr + u64::from(length);

        (data > 0).then_some(Index { addr, length, data0, data, bitmap_bytes: data / 4 })
    }

    /// Locates the state of `block`: the address of the bitmap block, and the entry's index in it.
    pub fn bitmap_position(&self, geometry: Geometry, block: u64) -> Option<(u64, u32)> {
        let index = u32::try_from(block.checked_sub(self.data0)?).ok().filter(|index| *index < self.data)?;
        let first = geometry.bitmap_blocks(true);
        Some(match index.checked_sub(first) {
            None => (self.addr, index),
            Some(rest) => {
                let others = geometry.bitmap_blocks(false);
                (self.addr + 1 + u64::from(rest / others), rest % others)
            }
        })
    }

    /// Returns the address of the first data block that bitmap block number `part` describes, and the number of blocks that it
    /// describes.
    pub fn bitmap_range(&self, geometry: Geometry, part: u32) -> (u64, u32) {
        let first = geometry.bitmap_blocks(true);
        let others = geometry.bitmap_blocks(false);
        let (skip, capacity) = match part {
            0 => (0, first),
            _ => (first.saturating_add((part - 1).saturating_mul(others)), others),
        };

        (self.data0 + u64::from(skip), self.data.saturating_sub(skip).min(capacity))
    }

    /// The unlinked inodes in one bitmap block.
    pub fn unlinked(&self, geometry: Geometry, part: u32, block: &[u8]) -> Vec<u64> {
        let (first, count) = self.bitmap_range(geometry, part);
        let next = |from| find_unlinked(bitmap(block, part == 0), from, count);
        std::iter::successors(next(0), |last| next(last + 1)).map(|slot| first + u64::from(slot)).collect()
    }

    /// The first block after the group.
    pub fn end(&self) -> u64 {
        self.data0.saturating_add(self.data.into())
    }

    /// Checks this entry, and attributes faults to block `at` of the index. `blocks` is the size of the device in blocks.
    pub fn check(&self, at: u64, geometry: Geometry, blocks: u64) -> BlockFaults {
        let mut faults = BlockFaults::of(at);
        let capacity = u64::from(geometry.bitmap_blocks(true))
            + u64::from(geometry.bitmap_blocks(false)) * u64::from(self.length.saturating_sub(1));
        let after = crate::ondisk::SUPERBLOCK_OFFSET / geometry.bytes() + 1;

        faults.expect_in_range("ri_addr", self.addr, after..=blocks.saturating_sub(2).max(after));
        faults.expect_in_range("ri_length", self.length, 1..=blocks.min(u32::MAX.into()));
        faults.expect_equal("ri_data0", self.data0, self.addr.saturating_add(self.length.into()));
        faults.expect_in_range("ri_data", self.data, 1..=capacity.min(blocks));
        faults.expect_equal("ri_bitbytes", self.bitmap_bytes, self.data.div_ceil(4));
        faults.rule("ri_data", self.data, self.end() <= blocks, || {
            format!("must not extend past the end of the device at block {blocks}")
        });
        faults
    }
}

impl Group {
    /// The checksum of the header in `block`.
    pub fn checksum(block: &[u8]) -> u32 {
        let mut header: [u8; Group::BYTES] = FieldCodec::read(block, 0);
        0u32.write(&mut header, 64);
        crc32(&header)
    }

    /// Writes the header with its checksum.
    pub fn write_with_checksum(&self, block: &mut [u8]) {
        self.write(block);
        Group::checksum(block).write(block, 64);
    }

    /// Checks the header in `block` against its rindex entry `index`, and against the address of the next group.
    pub fn check(&self, block: &[u8], index: &Index, next: Option<u64>) -> BlockFaults {
        let mut faults = MetaType::Group.check(index.addr, block);
        if faults.clone().first().is_err() {
            return faults;
        }

        faults.expect_equal("rg_crc", self.crc, Group::checksum(block));
        faults.rule("rg_flags", self.flags, self.flags & !FLAGS_KNOWN == 0, || {
            format!("must not have bits set outside {FLAGS_KNOWN:#x}")
        });
        faults.expect_equal("rg_data0", self.data0, index.data0);
        faults.expect_equal("rg_data", self.data, index.data);
        faults.expect_equal("rg_bitbytes", self.bitmap_bytes, index.bitmap_bytes);
        faults.expect_equal("rg_skip", self.skip, next.map_or(0, |next| next.wrapping_sub(index.addr)));
        faults
    }
}

impl Geometry {
    /// The number of blocks whose state fits in one bitmap block. A group's first block holds fewer states, because its header is
    /// larger.
    pub fn bitmap_blocks(self, is_first: bool) -> u32 {
        let header = if is_first { Group::BYTES } else { HEADER_BYTES };
        ((self.block_bytes - header) * 4) as u32
    }
}
