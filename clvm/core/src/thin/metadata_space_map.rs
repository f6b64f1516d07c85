//! Ends a transaction by writing the metadata space map, whose counts include the space map's own blocks.
//!
//! All reference counts are held in memory. They are written in an order in which no step invalidates an earlier one: first the
//! tree of large counts, then the locations of all changed bitmaps, and finally the contents of those bitmaps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes, u32_at};
use crate::thin::block_manager::{
    BlockManager, BlockSource, MetadataError, MetadataResult, MetadataUpdate, corruption_error,
};
use crate::thin::btree::{BITMAPS_TREE, DETAILS_TREE, REFCOUNT_TREE};
use crate::thin::data_space_map::{bits, set_bits};
use crate::thin::layout::{BITMAP_ENTRIES, BlockKind, IndexEntry, Superblock};
use crate::thin::mapping::VOLUMES_TREE;

/// The size of the header before the entries of an index.
const INDEX_HEADER_BYTES: usize = 16;

impl MetadataUpdate<'_> {
    /// Writes the reference counts of all metadata blocks into the metadata space map.
    pub fn write_refcounts(&mut self) -> MetadataResult<()> {
        self.reserved = 0;
        for (at, before) in self.changed_counts() {
            let now = self.count(at)?;
            let counts = self.superblock.metadata.counts;

            if now > 2 && now != before {
                self.superblock.metadata.counts =
                    REFCOUNT_TREE.insert(self, counts, at, &now.to_le_bytes())?;
            } else if now <= 2 && before > 2 {
                self.superblock.metadata.counts = REFCOUNT_TREE.remove(self, counts, at)?;
            }
        }

        let mut bitmaps = self.current_bitmap_locations();
        let mut index = Box::new([0; BLOCK_BYTES]);
        let old_index = self.superblock.metadata.bitmaps;
        if old_index != 0 {
            self.release(old_index)?;
        }

        self.superblock.metadata.bitmaps = self.new_block(BlockKind::Index, Arc::new(*index))?;
        bitmaps.resize(self.total().div_ceil(BITMAP_ENTRIES) as usize, IndexEntry::UNWRITTEN);

        // Relocating a bitmap changes counts, which may change another bitmap.
        let mut moved = BTreeSet::new();
        loop {
            let changed = self.changed_counts().into_keys().map(|at| at / BITMAP_ENTRIES);
            let unwritten =
                (0..).zip(&bitmaps).filter(|(_, entry)| entry.is_unwritten()).map(|(bitmap, _)| bitmap);
            let Some(next) = changed.chain(unwritten).find(|bitmap| !moved.contains(bitmap)) else { break };

            moved.insert(next);
            let location = &mut bitmaps[next as usize].block;
            if *location != 0 {
                self.release(*location)?;
            }

            *location = self.new_block(BlockKind::Bitmap, Arc::new([0; BLOCK_BYTES]))?;
        }

        for bitmap in moved {
            let entry = &mut bitmaps[bitmap as usize];
            let bytes = self.bitmap(bitmap * BITMAP_ENTRIES, entry)?;
            *self.edit(entry.block, BlockKind::Bitmap)? = *bytes;
        }

        let free: u64 = bitmaps.iter().map(|entry| u64::from(entry.free)).sum();
        for (entry, out) in bitmaps.iter().zip(index[INDEX_HEADER_BYTES..].chunks_exact_mut(16)) {
            out.copy_from_slice(&entry.encode());
        }

        let location = self.superblock.metadata.bitmaps;
        *self.edit(location, BlockKind::Index)? = *index;

        let counted = bitmaps.len() as u64 * BITMAP_ENTRIES;
        self.superblock.metadata.blocks = self.total();
        self.superblock.metadata.used = counted - free;
        self.bitmaps = Some(bitmaps);
        Ok(())
    }

    /// Builds the bitmap that starts at block `first`. Blocks beyond the end count as free, but are never allocated.
    fn bitmap(&self, first: u64, entry: &mut IndexEntry) -> MetadataResult<Box<BlockBytes>> {
        let mut bytes = Box::new([0; BLOCK_BYTES]);
        let mut first_free = None;
        entry.free = BITMAP_ENTRIES as u32;

        for at in first..self.total().min(first + BITMAP_ENTRIES) {
            let count = self.count(at)?;
            set_bits(&mut bytes, at - first, count);
            entry.free -= u32::from(count > 0);

            if count == 0 {
                first_free.get_or_insert((at - first) as u32);
            }
        }

        entry.first_free = first_free.unwrap_or((self.total() - first).min(BITMAP_ENTRIES) as u32);
        Ok(bytes)
    }
}

pub(crate) fn format_metadata(total: u64, chunk_sectors: u32) -> MetadataResult<BlockManager> {
    let superblock = Superblock { chunk_sectors, metadata_blocks: total, ..Superblock::default() };

    let mut blocks = BlockManager::new(superblock, total);
    let mut update = blocks.begin_update();
    update.reserve_superblock()?;
    update.superblock.data.bitmaps = BITMAPS_TREE.create(&mut update)?;
    update.superblock.data.counts = REFCOUNT_TREE.create(&mut update)?;
    update.superblock.metadata.counts = REFCOUNT_TREE.create(&mut update)?;
    update.superblock.mappings = VOLUMES_TREE.create(&mut update)?;
    update.superblock.details = DETAILS_TREE.create(&mut update)?;
    update.finish();
    Ok(blocks)
}

/// Loads the reference counts of all metadata blocks. Like any step, this fails with `MetadataError::Missing` if a block that it needs
/// is not in memory.
pub(crate) fn load_counts(
    view: &impl BlockSource,
    superblock: &Superblock,
) -> MetadataResult<(Vec<u32>, Vec<IndexEntry>)> {
    let total = superblock.metadata.blocks;
    let index = view.block(superblock.metadata.bitmaps, BlockKind::Index)?;
    let entries = index[INDEX_HEADER_BYTES..].chunks_exact(16).take(total.div_ceil(BITMAP_ENTRIES) as usize);
    let bitmaps = Vec::from_iter(entries.map(IndexEntry::decode));

    // The step restarts after each batch of reads, so it collects all missing blocks.
    let mut missing = BTreeMap::new();
    let mut note = |error| match error {
        MetadataError::Missing(blocks) => {
            missing.extend(blocks);
            Ok(())
        }
        other => Err(other),
    };
    let mut counts = vec![0; total as usize];
    for (first, entry) in
        (0..).step_by(BITMAP_ENTRIES as usize).zip(&bitmaps).filter(|(_, entry)| !entry.is_unused())
    {
        let bytes = match view.block(entry.block, BlockKind::Bitmap) {
            Ok(bytes) => bytes,
            Err(error) => {
                note(error)?;
                continue;
            }
        };

        for at in first..total.min(first + BITMAP_ENTRIES) {
            counts[at as usize] = match bits(bytes, at - first) {
                3 => match REFCOUNT_TREE.find(view, superblock.metadata.counts, at) {
                    Ok(Some(count)) => u32_at(count, 0),
                    Ok(None) => return corruption_error(at, "reference count is missing"),
                    Err(error) => note(error).map(|()| 0)?,
                },
                count => count,
            };
        }
    }

    if !missing.is_empty() {
        return Err(MetadataError::Missing(missing.into_iter().collect()));
    }
    if counts.first().is_none_or(|count| *count == 0) {
        return corruption_error(0, "the superblock is marked as free");
    }
    Ok((counts, bitmaps))
}
