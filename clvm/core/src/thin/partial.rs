//! Partial data blocks, which hold only the subblocks that were written. A small write therefore copies and zeroes nothing.
//!
//! ```text
//!   volume ─▶ data block 9   ░░██░░░░   partial
//!                  └─ base 7 ░░░░░██░   partial   ◀─ snapshot
//!                  └─ base 2 ████████             ◀─ older snapshot
//! ```
//!
//! A read takes each subblock from the first block of this chain that has it, or zeroes if the chain ends. The state belongs to the
//! data block, so snapshots share it, and the volumes' trees keep the kernel's format. One more tree lists the partial blocks.
//!
//! Invariants:
//! 1. A subblock becomes valid only after it has been written, and then stays valid. Nothing reads an invalid one.
//! 2. A partial block holds one reference to its base, so the base is neither freed nor written.
//! 3. A write that would make a chain longer than [`CHAIN_BLOCKS_MAX`] copies the block.
//! 4. A base that only partial blocks refer to is merged into them (merge.rs), so deleting a snapshot frees its space.

use std::ops::Range;

use smallvec::SmallVec;

use crate::thin::block_bytes::u64_at;
use crate::thin::block_manager::{BaseChange, BlockSource, MetadataResult, MetadataUpdate, corruption_error};
use crate::thin::btree::{BtreeKind, ValueReferences};
use crate::thin::data_space_map;
use crate::thin::layout::Superblock;
use crate::thin::subblocks::{SUBBLOCK_BYTES, Subblocks};

/// Bounds the lookups of one read.
pub(crate) const CHAIN_BLOCKS_MAX: usize = 32;
/// An evacuation may put a forward before each block of a chain, so a read follows longer ones.
const CHAIN_LOOKUPS_MAX: usize = 8 * CHAIN_BLOCKS_MAX;
const NO_BASE: u64 = u64::MAX;

/// What a partial data block holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartialBlock {
    /// The data block that has the other subblocks. Without one, they are zeroes.
    pub base: Option<u64>,
    /// The subblocks that have been written.
    pub valid: Subblocks,
}

impl PartialBlock {
    pub(crate) fn decode(value: &[u8]) -> PartialBlock {
        PartialBlock {
            base: Some(u64_at(value, 0)).filter(|base| *base != NO_BASE),
            valid: Subblocks::decode(&value[8..]),
        }
    }

    fn encode(&self, out: &mut [u8]) {
        out[..8].copy_from_slice(&self.base.unwrap_or(NO_BASE).to_le_bytes());
        self.valid.encode(&mut out[8..]);
    }
}

/// Where some bytes of a volume block are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Their offsets in the block.
    pub bytes: Range<u64>,
    /// The data block that has them at the same offsets, or `None` for zeroes.
    pub data: Option<u64>,
}

/// The pieces of a range, in order.
pub type Pieces = SmallVec<[Piece; 3]>;

/// The tree from a partial data block to its base and its valid subblocks.
pub(crate) fn tree(superblock: &Superblock) -> BtreeKind {
    let mask_bytes = superblock.chunk_bytes().div_ceil(64 * SUBBLOCK_BYTES) * 8;

    // The cast is safe, because the superblock of a pool with larger blocks has no such tree.
    BtreeKind { value_bytes: 8 + mask_bytes as u8, references: ValueReferences::None }
}

/// Returns `None` unless the data block is partial.
pub(crate) fn find(
    view: &impl BlockSource,
    superblock: &Superblock,
    data: u64,
) -> MetadataResult<Option<PartialBlock>> {
    let Some(root) = superblock.partial_blocks else { return Ok(None) };
    let found = tree(superblock).find(view, root, data)?.map(PartialBlock::decode);

    if found.is_some_and(|partial| partial.base >= Some(superblock.data.blocks)) {
        return corruption_error(root, "the base of a partial data block is out of range");
    }
    Ok(found)
}

/// The partial blocks from `from` to the end of its leaf, and that end.
pub(crate) fn list(
    view: &impl BlockSource,
    superblock: &Superblock,
    from: u64,
) -> MetadataResult<(Vec<(u64, PartialBlock)>, u64)> {
    let Some(root) = superblock.partial_blocks else { return Ok((Vec::new(), u64::MAX)) };
    let path = tree(superblock).path(view, root, from)?;
    let entries = (0..path.leaf.len()).filter(|entry| path.leaf.key(*entry) >= from);

    Ok((
        entries.map(|entry| (path.leaf.key(entry), PartialBlock::decode(path.leaf.value(entry)))).collect(),
        path.nodes.last().map_or(u64::MAX, |(_, end)| *end),
    ))
}

/// Follows the chain of a data block until it has found these bytes. `find` looks up one block.
pub(crate) fn resolve(
    data: u64,
    bytes: &Range<u64>,
    find: impl Fn(u64) -> MetadataResult<Option<PartialBlock>>,
) -> MetadataResult<Pieces> {
    let Some(top) = find(data)? else {
        return Ok(Pieces::from_iter([Piece { bytes: bytes.clone(), data: Some(data) }]));
    };

    let mut pieces = Pieces::new();
    let mut missing = Subblocks::touching(bytes.clone());
    let (mut data, mut partial) = (Some(data), Some(top));

    for _ in 0..=CHAIN_LOOKUPS_MAX {
        let found = partial.map_or(missing, |partial| partial.valid & missing);
        let clipped = found.runs().map(|run| run.start.max(bytes.start)..run.end.min(bytes.end));
        pieces.extend(clipped.map(|bytes| Piece { bytes, data }));

        missing = missing - found;
        if missing.is_empty() {
            pieces.sort_unstable_by_key(|piece| piece.bytes.start);
            return Ok(pieces);
        }

        data = partial.and_then(|partial| partial.base);
        partial = data.map(&find).transpose()?.flatten();
    }

    corruption_error(0, "a chain of partial data blocks is too long")
}

/// Whether a data block may become the base of one more.
pub(crate) fn can_be_base(
    view: &impl BlockSource,
    superblock: &Superblock,
    mut data: u64,
) -> MetadataResult<bool> {
    for _ in 1..CHAIN_BLOCKS_MAX {
        let Some(PartialBlock { base: Some(base), .. }) = find(view, superblock, data)? else {
            return Ok(true);
        };
        data = base;
    }

    Ok(false)
}

/// Fails if a block that [`MetadataUpdate::release_data`] needs has not been read yet.
pub(crate) fn check_loaded(update: &MetadataUpdate<'_>, mut data: u64) -> MetadataResult<()> {
    for _ in 0..CHAIN_LOOKUPS_MAX {
        if data_space_map::count(update, &update.superblock.data, data)? > 1 {
            break;
        }

        let Some(PartialBlock { base: Some(base), .. }) = find(update, &update.superblock, data)? else {
            break;
        };
        data = base;
    }

    Ok(())
}

impl MetadataUpdate<'_> {
    /// Replaces a data block's entry `old`, or removes it if `new` is complete. The caller counts the references to the bases.
    pub fn store_partial(
        &mut self,
        data: u64,
        old: Option<PartialBlock>,
        new: Option<PartialBlock>,
    ) -> MetadataResult<()> {
        let Some(root) = self.superblock.partial_blocks else {
            return corruption_error(0, "the pool has no tree of partial data blocks");
        };
        let tree = tree(&self.superblock);
        let mut value = [0; 40];
        let value = &mut value[..tree.value_bytes.into()];

        self.superblock.partial_blocks = Some(match (old, new) {
            (None, None) => root,
            (Some(_), None) => tree.remove(self, root, data)?,
            (_, Some(new)) => {
                new.encode(value);
                tree.insert(self, root, data, value)?
            }
        });

        let [old, new] = [old, new].map(|partial| partial?.base);
        if old != new {
            self.data_changes.bases.push(BaseChange { data, old, new });
        }
        Ok(())
    }

    /// Returns `None` if a block with this state is complete.
    pub fn unless_complete(&self, partial: PartialBlock) -> Option<PartialBlock> {
        let all = Subblocks::touching(0..self.superblock.chunk_bytes());

        Some(partial).filter(|partial| !(all - partial.valid).is_empty())
    }

    /// Gives a partial block more valid subblocks, and perhaps another base.
    pub fn change_partial(&mut self, data: u64, old: PartialBlock, new: PartialBlock) -> MetadataResult<()> {
        let new = self.unless_complete(new);

        self.store_partial(data, Some(old), new)?;
        self.move_reference(old.base, new.and_then(|new| new.base))
    }

    /// Records that subblocks of a data block have been written.
    pub fn add_subblocks(&mut self, data: u64, written: Subblocks) -> MetadataResult<()> {
        let Some(old) = find(self, &self.superblock, data)? else { return Ok(()) };

        self.change_partial(data, old, PartialBlock { valid: old.valid | written, ..old })
    }

    /// Adds a reference to `new`, and drops one to `old`.
    pub fn move_reference(&mut self, old: Option<u64>, new: Option<u64>) -> MetadataResult<()> {
        if old != new {
            new.map_or(Ok(()), |new| data_space_map::add_reference(self, new))?;
            old.map_or(Ok(()), |old| self.release_data(old))?;
        }

        Ok(())
    }

    /// Drops a reference to a data block. The last one also drops the block's reference to its base.
    pub fn release_data(&mut self, mut data: u64) -> MetadataResult<()> {
        // Each round removes an entry, so even a corrupt chain ends.
        while data_space_map::release(self, data)? == 0
            && let Some(partial) = find(self, &self.superblock, data)?
        {
            self.store_partial(data, Some(partial), None)?;

            let Some(base) = partial.base else { break };
            data = base;
        }

        Ok(())
    }
}
