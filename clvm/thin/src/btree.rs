//! Copy-on-write B-trees with 64-bit keys. Snapshots share nodes, and a shared node is copied before it is modified.
//!
//! Nodes below the root are kept at least one third full, as other programs expect.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use crate::block_manager::{BlockSource, MetadataError, MetadataResult, MetadataUpdate, corruption_error};
use crate::btree_node::{BtreeNode, BtreeNodeMut};
use crate::layout::{BLOCK_BYTES, BlockBytes, BlockKind};
use crate::{data_space_map, mapping};

/// The maximum depth of a tree. Even with three entries per node, such a tree would have more keys than there are blocks.
const DEPTH_MAX: usize = 24;
/// The maximum number of missing blocks that are requested at once.
const MISSING_MAX: usize = 1024;

/// What a tree's values hold references to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueReferences {
    None,
    /// Data blocks.
    Data,
    /// Roots of [`MAPPING_TREE`].
    Trees,
}

/// A kind of tree.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BtreeKind {
    value_bytes: u8,
    references: ValueReferences,
}

/// One volume's mappings, from block to data block and timestamp.
pub(crate) const MAPPING_TREE: BtreeKind = BtreeKind { value_bytes: 8, references: ValueReferences::Data };
/// The mapping tree of each volume.
pub(crate) const VOLUMES_TREE: BtreeKind = BtreeKind { value_bytes: 8, references: ValueReferences::Trees };
/// The details of each volume.
pub(crate) const DETAILS_TREE: BtreeKind = BtreeKind { value_bytes: 24, references: ValueReferences::None };
/// The index entries of the data space map's bitmaps.
pub(crate) const BITMAPS_TREE: BtreeKind = BtreeKind { value_bytes: 16, references: ValueReferences::None };
/// The reference counts that are larger than two.
pub(crate) const REFCOUNT_TREE: BtreeKind = BtreeKind { value_bytes: 4, references: ValueReferences::None };

impl BtreeKind {
    fn kind(self) -> BlockKind {
        BlockKind::Node(self.value_bytes)
    }

    /// Reads a node. An internal node has eight-byte values, whatever size the leaves have.
    fn node(self, view: &impl BlockSource, at: u64) -> MetadataResult<BtreeNode<'_>> {
        view.block(at, self.kind()).map(BtreeNode)
    }

    /// Looks up a key.
    pub fn find(self, view: &impl BlockSource, root: u64, key: u64) -> MetadataResult<Option<&[u8]>> {
        let mut at = root;
        for _ in 0..DEPTH_MAX {
            let node = self.node(view, at)?;
            if node.is_leaf() {
                return Ok(node.search(key).ok().map(|entry| node.value(entry)));
            }
            at = node.value_u64(node.child(key));
        }
        corruption_error(root, "B-tree exceeds the maximum depth")
    }

    /// Returns the first key in the range, with its value.
    pub fn next(
        self,
        view: &impl BlockSource,
        root: u64,
        range: Range<u64>,
    ) -> MetadataResult<Option<(u64, &[u8])>> {
        self.next_at(view, root, range, DEPTH_MAX)
    }

    fn next_at(
        self,
        view: &impl BlockSource,
        at: u64,
        range: Range<u64>,
        depth: usize,
    ) -> MetadataResult<Option<(u64, &[u8])>> {
        let node = self.node(view, at)?;
        if node.is_leaf() {
            let entry = node.search(range.start).unwrap_or_else(|entry| entry);
            let in_range = entry < node.len() && node.key(entry) < range.end;
            return Ok(in_range.then(|| (node.key(entry), node.value(entry))));
        }
        if depth == 0 {
            return corruption_error(at, "B-tree exceeds the maximum depth");
        }
        let first = node.child(range.start);
        for entry in first..node.len() {
            if entry > first && node.key(entry) >= range.end {
                break;
            }
            self.check_child_key_range(view, node, entry)?;
            if let Some(found) = self.next_at(view, node.value_u64(entry), range.clone(), depth - 1)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Creates an empty tree.
    pub fn create(self, change: &mut MetadataUpdate<'_>) -> MetadataResult<u64> {
        self.new_node(change, true)
    }

    fn new_node(self, change: &mut MetadataUpdate<'_>, is_leaf: bool) -> MetadataResult<u64> {
        let mut bytes = Arc::new([0; BLOCK_BYTES]);
        BtreeNodeMut(Arc::make_mut(&mut bytes)).clear(is_leaf, self.value_bytes.into());
        change.new_block(self.kind(), bytes)
    }

    fn edit<'c>(self, change: &'c mut MetadataUpdate<'_>, at: u64) -> MetadataResult<BtreeNodeMut<'c>> {
        change.edit(at, self.kind()).map(BtreeNodeMut)
    }

    /// Returns a node that may be modified, copying it first if necessary.
    fn shadow(self, change: &mut MetadataUpdate<'_>, at: u64) -> MetadataResult<u64> {
        if change.is_shadowed(at)? {
            return Ok(at);
        }
        let bytes: BlockBytes = *self.node(change, at)?.0;
        let copy = change.new_block(self.kind(), Arc::new(bytes))?;
        if change.release(at)? > 0 {
            // The original and the copy now both reference the children.
            self.for_each_reference(&bytes, &mut |holds, word| match holds {
                ValueReferences::Data => data_space_map::add(change, word),
                _ => change.add(word),
            })?;
        }
        Ok(copy)
    }

    /// Calls `each` for everything that a node references: child nodes, tree roots or data blocks.
    fn for_each_reference(
        self,
        bytes: &BlockBytes,
        each: &mut dyn FnMut(ValueReferences, u64) -> MetadataResult<()>,
    ) -> MetadataResult<()> {
        let node = BtreeNode(bytes);
        for entry in 0..node.len() {
            match self.references {
                _ if !node.is_leaf() => each(ValueReferences::None, node.value_u64(entry))?,
                ValueReferences::None => return Ok(()),
                ValueReferences::Data => {
                    each(ValueReferences::Data, mapping::unpack(node.value_u64(entry)).0)?;
                }
                ValueReferences::Trees => each(ValueReferences::Trees, node.value_u64(entry))?,
            }
        }
        Ok(())
    }

    /// Inserts or replaces a value, and returns the tree's new root. The caller must release whatever the old value referenced.
    pub fn insert(
        self,
        change: &mut MetadataUpdate<'_>,
        root: u64,
        key: u64,
        value: &[u8],
    ) -> MetadataResult<u64> {
        let mut root = self.shadow(change, root)?;
        let node = self.node(change, root)?;
        if node.len() == node.max() {
            let (first, above) = (node.key(0), self.new_node(change, false)?);
            self.edit(change, above)?.insert(0, first, &root.to_le_bytes());
            self.split(change, above, 0)?;
            root = above;
        }
        let mut at = root;
        for _ in 0..DEPTH_MAX {
            let node = self.node(change, at)?;
            if node.is_leaf() {
                let position = node.search(key);
                let mut node = self.edit(change, at)?;
                match position {
                    Ok(entry) => node.set_value(entry, value),
                    Err(entry) => node.insert(entry, key, value),
                }
                return Ok(root);
            }
            let mut entry = node.child(key);
            if key < node.key(entry) {
                self.edit(change, at)?.set_key(entry, key);
            }
            let below = self.shadow_child(change, at, entry)?;
            let child = self.node(change, below)?;
            if child.len() == child.max() {
                self.split(change, at, entry)?;
                entry = self.node(change, at)?.child(key);
            }
            at = self.node(change, at)?.value_u64(entry);
        }
        corruption_error(root, "B-tree exceeds the maximum depth")
    }

    fn shadow_child(self, change: &mut MetadataUpdate<'_>, at: u64, entry: usize) -> MetadataResult<u64> {
        let old = self.node(change, at)?.value_u64(entry);
        let new = self.shadow(change, old)?;
        if new != old {
            self.edit(change, at)?.set_value(entry, &new.to_le_bytes());
        }
        Ok(new)
    }

    /// Splits a full, unshared node whose parent has a free slot.
    fn split(self, change: &mut MetadataUpdate<'_>, above: u64, entry: usize) -> MetadataResult<()> {
        let left = self.node(change, above)?.value_u64(entry);
        let node = self.node(change, left)?;
        let (half, is_leaf) = (node.len() / 2, node.is_leaf());
        let right = self.new_node(change, is_leaf)?;
        self.redistribute(change, left, right, half)?;
        let first = self.node(change, right)?.key(0);
        self.edit(change, above)?.insert(entry + 1, first, &right.to_le_bytes());
        Ok(())
    }

    /// Redistributes the entries of two unshared siblings, so that the left one has `count` and the right one the rest.
    fn redistribute(
        self,
        change: &mut MetadataUpdate<'_>,
        left: u64,
        right: u64,
        count: usize,
    ) -> MetadataResult<()> {
        let mut other: BlockBytes = *self.node(change, right)?.0;
        self.edit(change, left)?.redistribute(&mut BtreeNodeMut(&mut other), count);
        *self.edit(change, right)?.0 = other;
        Ok(())
    }

    /// Removes an existing key, and returns the tree's new root.
    pub fn remove(self, change: &mut MetadataUpdate<'_>, root: u64, key: u64) -> MetadataResult<u64> {
        let mut root = self.shadow(change, root)?;
        let mut at = root;
        for _ in 0..DEPTH_MAX {
            let node = self.node(change, at)?;
            if node.is_leaf() {
                if let Ok(entry) = node.search(key) {
                    self.edit(change, at)?.remove(entry);
                }
                return Ok(root);
            }
            let entry = node.child(key);
            let below = self.shadow_child(change, at, entry)?;
            let child = self.node(change, below)?;
            if child.len() <= child.max() / 3 && self.node(change, at)?.len() > 1 {
                self.rebalance(change, at, entry)?;
            }
            let node = self.node(change, at)?;
            let below = node.value_u64(node.child(key));
            if at == root && node.len() == 1 {
                // A root with a single child is redundant.
                change.release(root)?;
                root = below;
            }
            at = below;
        }
        corruption_error(root, "B-tree exceeds the maximum depth")
    }

    /// Refills a minimally filled child from a sibling, or merges the two.
    fn rebalance(self, change: &mut MetadataUpdate<'_>, above: u64, entry: usize) -> MetadataResult<()> {
        let first = entry.saturating_sub(1);
        let (left, right) =
            (self.shadow_child(change, above, first)?, self.shadow_child(change, above, first + 1)?);
        let (one, other) = (self.node(change, left)?, self.node(change, right)?);
        let total = one.len() + other.len();
        if one.is_leaf() != other.is_leaf() {
            return corruption_error(above, "child nodes have different depths");
        }
        if total <= one.max() {
            self.redistribute(change, left, right, total)?;
            self.edit(change, above)?.remove(first + 1);
            return change.release(right).map(drop);
        }
        self.redistribute(change, left, right, total / 2)?;
        let key = self.node(change, right)?.key(0);
        self.edit(change, above)?.set_key(first + 1, key);
        Ok(())
    }

    /// Drops one reference to the tree. The last one frees all of it.
    pub fn release(self, change: &mut MetadataUpdate<'_>, root: u64) -> MetadataResult<()> {
        let mut missing = HashSet::new();
        self.collect_unread_blocks(change, root, DEPTH_MAX, &mut missing)?;
        if !missing.is_empty() {
            return Err(MetadataError::Missing(missing.into_iter().collect()));
        }
        self.release_subtree(change, root, DEPTH_MAX)
    }

    /// Collects the blocks that must be read before the tree can be freed. They are requested together, because a step restarts
    /// after each read.
    fn collect_unread_blocks(
        self,
        change: &MetadataUpdate<'_>,
        at: u64,
        depth: usize,
        missing: &mut HashSet<(u64, BlockKind)>,
    ) -> MetadataResult<()> {
        if change.count(at)? != 1 || missing.len() >= MISSING_MAX {
            return Ok(());
        }
        let mut note = |step| match step {
            Err(MetadataError::Missing(blocks)) => {
                missing.extend(blocks);
                Ok(())
            }
            other => other,
        };
        let node = match self.node(change, at) {
            Ok(node) => node,
            Err(error) => return note(Err(error)),
        };
        if node.is_leaf() {
            let is_data = self.references == ValueReferences::Data;
            return (0..node.len()).filter(|_| is_data).try_for_each(|entry| {
                note(
                    data_space_map::count(
                        change,
                        &change.superblock.data,
                        mapping::unpack(node.value_u64(entry)).0,
                    )
                    .map(drop),
                )
            });
        }
        if depth == 0 {
            return corruption_error(at, "B-tree exceeds the maximum depth");
        }
        for entry in 0..node.len() {
            if change.count(node.value_u64(entry))? != 1 {
                continue;
            }
            match self.check_child_key_range(change, node, entry) {
                Err(MetadataError::Missing(blocks)) => missing.extend(blocks),
                checked => {
                    checked?;
                    self.collect_unread_blocks(change, node.value_u64(entry), depth - 1, missing)?;
                }
            }
        }
        Ok(())
    }

    /// Checks that a child's keys are within its parent entry's range. Without this check, a few corrupt blocks could form a huge
    /// number of paths.
    fn check_child_key_range(
        self,
        view: &impl BlockSource,
        node: BtreeNode<'_>,
        entry: usize,
    ) -> MetadataResult<()> {
        let below = self.node(view, node.value_u64(entry))?;
        let until = if entry + 1 < node.len() { node.key(entry + 1) } else { u64::MAX };
        let is_valid =
            below.len() > 0 && below.key(0) >= node.key(entry) && below.key(below.len() - 1) < until;
        if is_valid {
            Ok(())
        } else {
            corruption_error(node.value_u64(entry), "keys are outside the parent's key range")
        }
    }

    fn release_subtree(self, change: &mut MetadataUpdate<'_>, at: u64, depth: usize) -> MetadataResult<()> {
        if change.count(at)? > 1 {
            return change.release(at).map(drop);
        }
        if depth == 0 {
            return corruption_error(at, "B-tree exceeds the maximum depth");
        }
        let bytes: BlockBytes = *self.node(change, at)?.0;
        change.release(at)?;
        self.for_each_reference(&bytes, &mut |holds, word| match holds {
            ValueReferences::None => self.release_subtree(change, word, depth - 1),
            ValueReferences::Data => data_space_map::release(change, word),
            ValueReferences::Trees => MAPPING_TREE.release(change, word),
        })
    }
}
