//! The data space map, which holds the reference count of each data block. It consists of a tree of bitmaps, and a tree of the
//! counts that do not fit in two bits.

use std::sync::Arc;

use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes, u32_at};
use crate::thin::block_manager::{BlockSource, MetadataResult, MetadataUpdate, corruption_error};
use crate::thin::btree::{BITMAPS_TREE, REFCOUNT_TREE};
use crate::thin::layout::{BITMAP_ENTRIES, BlockKind, IndexEntry, SpaceMap};

/// The size of a bitmap's header.
const HEADER_BYTES: usize = 16;

/// Reads a two-bit count, whose higher bit is stored first.
pub(crate) fn bits(bitmap: &BlockBytes, at: u64) -> u32 {
    let pair = bitmap[HEADER_BYTES + (at / 4) as usize] >> (at % 4 * 2) & 3;
    u32::from((pair & 1) << 1 | pair >> 1)
}

pub(crate) fn set_bits(bitmap: &mut BlockBytes, at: u64, count: u32) {
    let pair = match count {
        0 => 0,
        1 => 2,
        2 => 1,
        _ => 3,
    };

    let byte = HEADER_BYTES + (at / 4) as usize;
    let shift = at % 4 * 2;
    bitmap[byte] = bitmap[byte] & !(3 << shift) | pair << shift;
}

pub(crate) fn entry(view: &impl BlockSource, map: &SpaceMap, bitmap: u64) -> MetadataResult<IndexEntry> {
    match BITMAPS_TREE.find(view, map.bitmaps, bitmap)? {
        Some(bytes) => Ok(IndexEntry::decode(bytes)),
        None => corruption_error(map.bitmaps, "a bitmap of the data space map is missing"),
    }
}

/// Returns the reference count of a data block.
pub(crate) fn count(view: &impl BlockSource, map: &SpaceMap, at: u64) -> MetadataResult<u32> {
    if at >= map.blocks {
        return corruption_error(map.bitmaps, "a referenced data block is out of range");
    }

    let entry = entry(view, map, at / BITMAP_ENTRIES)?;
    let count = bits(view.block(entry.block, BlockKind::Bitmap)?, at % BITMAP_ENTRIES);
    if count < 3 {
        return Ok(count);
    }

    match REFCOUNT_TREE.find(view, map.counts, at)? {
        Some(count) => Ok(u32_at(count, 0)),
        None => corruption_error(map.counts, "the reference count of a data block is missing"),
    }
}

/// Returns a bitmap that may be modified, copying it first if necessary.
fn shadow_bitmap(update: &mut MetadataUpdate<'_>, at: u64) -> MetadataResult<u64> {
    if update.is_shadowed(at)? {
        return Ok(at);
    }

    let bytes: BlockBytes = *update.block(at, BlockKind::Bitmap)?;
    update.release(at)?;
    update.new_block(BlockKind::Bitmap, Arc::new(bytes))
}

fn set(update: &mut MetadataUpdate<'_>, at: u64, old: u32, new: u32) -> MetadataResult<()> {
    let bitmap = at / BITMAP_ENTRIES;
    let index = at % BITMAP_ENTRIES;
    let mut entry = entry(update, &update.superblock.data, bitmap)?;
    let block = shadow_bitmap(update, entry.block)?;

    set_bits(update.edit(block, BlockKind::Bitmap)?, index, new);
    if new > 2 {
        update.superblock.data.counts =
            REFCOUNT_TREE.insert(update, update.superblock.data.counts, at, &new.to_le_bytes())?;
    } else if old > 2 {
        update.superblock.data.counts = REFCOUNT_TREE.remove(update, update.superblock.data.counts, at)?;
    }

    if old == 0 {
        entry.free = entry.free.saturating_sub(1);
        entry.first_free += u32::from(u64::from(entry.first_free) == index);
        update.superblock.data.used = update.superblock.data.used.saturating_add(1);
    } else if new == 0 {
        entry.free = entry.free.saturating_add(1);
        entry.first_free = entry.first_free.min(index as u32);
        update.superblock.data.used = update.superblock.data.used.saturating_sub(1);
    } else if block == entry.block {
        return Ok(());
    }

    entry.block = block;
    update.superblock.data.bitmaps =
        BITMAPS_TREE.insert(update, update.superblock.data.bitmaps, bitmap, &entry.encode())?;
    Ok(())
}

/// Allocates a free data block.
pub(crate) fn allocate_block(update: &mut MetadataUpdate<'_>, at: u64) -> MetadataResult<()> {
    match count(update, &update.superblock.data, at)? {
        0 => set(update, at, 0, 1),
        _ => corruption_error(update.superblock.data.bitmaps, "a data block that should be free is in use"),
    }
}

/// Increments a data block's reference count.
pub(crate) fn add_reference(update: &mut MetadataUpdate<'_>, at: u64) -> MetadataResult<()> {
    match count(update, &update.superblock.data, at)? {
        0 => corruption_error(
            update.superblock.data.bitmaps,
            "a data block is in use, but its reference count is zero",
        ),
        old => set(update, at, old, old.saturating_add(1)),
    }
}

/// Decrements a data block's reference count, and returns the new count.
pub(crate) fn release(update: &mut MetadataUpdate<'_>, at: u64) -> MetadataResult<u32> {
    match count(update, &update.superblock.data, at)? {
        0 => corruption_error(
            update.superblock.data.bitmaps,
            "a data block is in use, but its reference count is zero",
        ),
        old => {
            let changes = &mut update.data_changes;
            if old == 1 { &mut changes.freed } else { &mut changes.unshared }.push(at);

            set(update, at, old, old - 1).map(|()| old - 1)
        }
    }
}

/// Finds the first free block in a range, skipping those for which `is_taken` is true.
pub(crate) fn find_free(
    view: &impl BlockSource,
    map: &SpaceMap,
    range: std::ops::Range<u64>,
    is_taken: impl Fn(u64) -> bool,
) -> MetadataResult<Option<u64>> {
    let end = range.end.min(map.blocks);
    let mut at = range.start;

    while at < end {
        let bitmap = at / BITMAP_ENTRIES;
        let index = at % BITMAP_ENTRIES;
        let entry = entry(view, map, bitmap)?;
        let next = (bitmap + 1) * BITMAP_ENTRIES;

        if entry.free == 0 {
            at = next;
            continue;
        }

        let bytes = view.block(entry.block, BlockKind::Bitmap)?;
        let start = bitmap * BITMAP_ENTRIES + index.max(entry.first_free.into());
        if let Some(found) =
            (start..next.min(end)).find(|at| bits(bytes, at % BITMAP_ENTRIES) == 0 && !is_taken(*at))
        {
            return Ok(Some(found));
        }

        at = next;
    }
    Ok(None)
}

/// Extends the space map to `blocks` blocks.
pub(crate) fn grow(update: &mut MetadataUpdate<'_>, blocks: u64) -> MetadataResult<()> {
    let existing = update.superblock.data.blocks.div_ceil(BITMAP_ENTRIES);
    for bitmap in existing..blocks.div_ceil(BITMAP_ENTRIES) {
        let block = update.new_block(BlockKind::Bitmap, Arc::new([0; BLOCK_BYTES]))?;
        let entry = IndexEntry { block, free: BITMAP_ENTRIES as u32, first_free: 0 };
        update.superblock.data.bitmaps =
            BITMAPS_TREE.insert(update, update.superblock.data.bitmaps, bitmap, &entry.encode())?;
    }

    update.superblock.data.blocks = update.superblock.data.blocks.max(blocks);
    Ok(())
}
