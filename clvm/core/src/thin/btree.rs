//! Copy-on-write B-trees with 64-bit keys. Snapshots share nodes, and a shared node is copied before it is modified.
//!
//! Nodes below the root are kept at least one third full, because other programs that use this format expect that.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes};
use crate::thin::block_manager::{
    BlockSource, MetadataError, MetadataResult, MetadataUpdate, corruption_error,
};
use crate::thin::btree_node::{BtreeNode, BtreeNodeMut};
use crate::thin::layout::BlockKind;

/// The maximum depth of a tree. Even with only three entries per node, a tree of this depth would have more keys than there are
/// blocks.
const DEPTH_MAX: usize = 24;
/// The maximum number of missing blocks that are requested at once.
const MISSING_MAX: usize = 1024;

/// What a tree's values hold references to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ValueReferences {
    None,
    /// Data blocks.
    Data(&'static DataReferences),
    /// Roots of trees of this kind.
    Trees(&'static BtreeKind),
}

/// Accesses the reference count of the data block that a value names. The tree's owner supplies these
/// functions, because the counts are stored in other trees.
#[derive(Debug)]
pub(crate) struct DataReferences {
    pub add: fn(&mut MetadataUpdate<'_>, u64) -> MetadataResult<()>,
    pub release: fn(&mut MetadataUpdate<'_>, u64) -> MetadataResult<()>,
    /// Fails if a block that holds the count has not been read yet.
    pub check_loaded: fn(&MetadataUpdate<'_>, u64) -> MetadataResult<()>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct BtreeKind {
    pub value_bytes: u8,
    pub references: ValueReferences,
}

/// The details of each volume.
pub(crate) const DETAILS_TREE: BtreeKind = BtreeKind { value_bytes: 24, references: ValueReferences::None };
/// The index entries of the data space map's bitmaps.
pub(crate) const BITMAPS_TREE: BtreeKind = BtreeKind { value_bytes: 16, references: ValueReferences::None };
/// The reference counts that are larger than two.
pub(crate) const REFCOUNT_TREE: BtreeKind = BtreeKind { value_bytes: 4, references: ValueReferences::None };

/// The nodes that a lookup visits.
pub(crate) struct BtreePath<'a> {
    /// Each node's block and the end of its key range, starting with the root.
    pub nodes: Vec<(u64, u64)>,
    pub leaf: BtreeNode<'a>,
}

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

    /// Finds the leaf that covers a key.
    pub fn path(self, view: &impl BlockSource, root: u64, key: u64) -> MetadataResult<BtreePath<'_>> {
        let mut nodes = Vec::new();
        let mut at = root;
        let mut end = u64::MAX;

        for _ in 0..DEPTH_MAX {
            nodes.push((at, end));
            let node = self.node(view, at)?;
            if node.is_leaf() {
                return Ok(BtreePath { nodes, leaf: node });
            }

            let entry = node.child(key);
            if entry + 1 < node.len() {
                end = end.min(node.key(entry + 1));
            }

            at = node.value_u64(entry);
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
    pub fn create(self, update: &mut MetadataUpdate<'_>) -> MetadataResult<u64> {
        self.new_node(update, true)
    }

    fn new_node(self, update: &mut MetadataUpdate<'_>, is_leaf: bool) -> MetadataResult<u64> {
        let mut bytes = Arc::new([0; BLOCK_BYTES]);
        BtreeNodeMut(Arc::make_mut(&mut bytes)).clear(is_leaf, self.value_bytes.into());
        update.new_block(self.kind(), bytes)
    }

    fn edit<'c>(self, update: &'c mut MetadataUpdate<'_>, at: u64) -> MetadataResult<BtreeNodeMut<'c>> {
        update.edit(at, self.kind()).map(BtreeNodeMut)
    }

    /// Returns a node that may be modified, copying it first if necessary.
    fn shadow(self, update: &mut MetadataUpdate<'_>, at: u64) -> MetadataResult<u64> {
        if update.is_shadowed(at)? {
            return Ok(at);
        }

        let bytes: BlockBytes = *self.node(update, at)?.0;
        let copy = update.new_block(self.kind(), Arc::new(bytes))?;

        if update.release(at)? > 0 {
            // The original and the copy now both reference the children.
            self.for_each_reference(&bytes, &mut |references, value| match references {
                ValueReferences::Data(data) => (data.add)(update, value),
                _ => update.add_reference(value),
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
                references => each(references, node.value_u64(entry))?,
            }
        }

        Ok(())
    }

    /// Inserts or replaces a value, and returns the tree's new root. The caller must release whatever the old value referenced.
    pub fn insert(
        self,
        update: &mut MetadataUpdate<'_>,
        root: u64,
        key: u64,
        value: &[u8],
    ) -> MetadataResult<u64> {
        let mut root = self.shadow(update, root)?;
        let node = self.node(update, root)?;
        if node.len() == node.max() {
            let first = node.key(0);
            let parent = self.new_node(update, false)?;
            self.edit(update, parent)?.insert(0, first, &root.to_le_bytes());
            self.split(update, parent, 0)?;
            root = parent;
        }

        let mut at = root;
        for _ in 0..DEPTH_MAX {
            let node = self.node(update, at)?;
            if node.is_leaf() {
                let position = node.search(key);
                let mut node = self.edit(update, at)?;

                match position {
                    Ok(entry) => node.set_value(entry, value),
                    Err(entry) => node.insert(entry, key, value),
                }

                return Ok(root);
            }

            let mut entry = node.child(key);
            if key < node.key(entry) {
                self.edit(update, at)?.set_key(entry, key);
            }

            let child_block = self.shadow_child(update, at, entry)?;
            let child = self.node(update, child_block)?;
            if child.len() == child.max() {
                self.split(update, at, entry)?;
                entry = self.node(update, at)?.child(key);
            }

            at = self.node(update, at)?.value_u64(entry);
        }

        corruption_error(root, "B-tree exceeds the maximum depth")
    }

    fn shadow_child(self, update: &mut MetadataUpdate<'_>, at: u64, entry: usize) -> MetadataResult<u64> {
        let old = self.node(update, at)?.value_u64(entry);
        let new = self.shadow(update, old)?;
        if new != old {
            self.edit(update, at)?.set_value(entry, &new.to_le_bytes());
        }
        Ok(new)
    }

    /// Splits a full, unshared node whose parent has a free slot.
    fn split(self, update: &mut MetadataUpdate<'_>, parent: u64, entry: usize) -> MetadataResult<()> {
        let left = self.node(update, parent)?.value_u64(entry);
        let node = self.node(update, left)?;
        let half = node.len() / 2;
        let is_leaf = node.is_leaf();
        let right = self.new_node(update, is_leaf)?;

        self.redistribute(update, left, right, half)?;
        let first = self.node(update, right)?.key(0);
        self.edit(update, parent)?.insert(entry + 1, first, &right.to_le_bytes());
        Ok(())
    }

    /// Redistributes the entries of two unshared siblings, so that the left one has `count` and the right one the rest.
    fn redistribute(
        self,
        update: &mut MetadataUpdate<'_>,
        left: u64,
        right: u64,
        count: usize,
    ) -> MetadataResult<()> {
        let mut other: BlockBytes = *self.node(update, right)?.0;
        self.edit(update, left)?.redistribute(&mut BtreeNodeMut(&mut other), count);
        *self.edit(update, right)?.0 = other;
        Ok(())
    }

    /// Removes an existing key, and returns the tree's new root.
    pub fn remove(self, update: &mut MetadataUpdate<'_>, root: u64, key: u64) -> MetadataResult<u64> {
        let mut root = self.shadow(update, root)?;
        let mut at = root;

        for _ in 0..DEPTH_MAX {
            let node = self.node(update, at)?;
            if node.is_leaf() {
                if let Ok(entry) = node.search(key) {
                    self.edit(update, at)?.remove(entry);
                }
                return Ok(root);
            }

            let entry = node.child(key);
            let child_block = self.shadow_child(update, at, entry)?;
            let child = self.node(update, child_block)?;
            if child.len() <= child.max() / 3 && self.node(update, at)?.len() > 1 {
                self.rebalance(update, at, entry)?;
            }

            let node = self.node(update, at)?;
            let child_block = node.value_u64(node.child(key));

            if at == root && node.len() == 1 {
                // A root with a single child is redundant.
                update.release(root)?;
                root = child_block;
            }

            at = child_block;
        }

        corruption_error(root, "B-tree exceeds the maximum depth")
    }

    /// Refills a minimally filled child from a sibling, or merges the two.
    fn rebalance(self, update: &mut MetadataUpdate<'_>, parent: u64, entry: usize) -> MetadataResult<()> {
        let first = entry.saturating_sub(1);
        let left = self.shadow_child(update, parent, first)?;
        let right = self.shadow_child(update, parent, first + 1)?;
        let left_node = self.node(update, left)?;
        let right_node = self.node(update, right)?;
        let total = left_node.len() + right_node.len();

        if left_node.is_leaf() != right_node.is_leaf() {
            return corruption_error(parent, "child nodes have different depths");
        }

        if total <= left_node.max() {
            self.redistribute(update, left, right, total)?;
            self.edit(update, parent)?.remove(first + 1);
            return update.release(right).map(drop);
        }

        self.redistribute(update, left, right, total / 2)?;
        let key = self.node(update, right)?.key(0);
        self.edit(update, parent)?.set_key(first + 1, key);
        Ok(())
    }

    /// Drops one reference to the tree. Dropping the last reference frees the whole tree.
    pub fn release(self, update: &mut MetadataUpdate<'_>, root: u64) -> MetadataResult<()> {
        let mut missing = HashSet::new();
        self.collect_unread_blocks(update, root, DEPTH_MAX, &mut missing)?;

        if !missing.is_empty() {
            return Err(MetadataError::Missing(missing.into_iter().collect()));
        }

        self.release_subtree(update, root, DEPTH_MAX)
    }

    /// Returns the children of `root` that are internal nodes and would be freed with it.
    pub fn exclusive_subtrees(self, update: &MetadataUpdate<'_>, root: u64) -> MetadataResult<Vec<u64>> {
        let node = self.node(update, root)?;
        let mut subtrees = Vec::new();
        if node.is_leaf() || update.count(root)? != 1 {
            return Ok(subtrees);
        }

        for child in (0..node.len()).map(|entry| node.value_u64(entry)) {
            if update.count(child)? == 1 {
                if self.node(update, child)?.is_leaf() {
                    break;
                }
                subtrees.push(child);
            }
        }

        Ok(subtrees)
    }

    /// Collects the blocks that must be read before the tree can be freed. The caller requests them all together, because the step
    /// restarts from the beginning after each request.
    fn collect_unread_blocks(
        self,
        update: &MetadataUpdate<'_>,
        at: u64,
        depth: usize,
        missing: &mut HashSet<(u64, BlockKind)>,
    ) -> MetadataResult<()> {
        if update.count(at)? != 1 || missing.len() >= MISSING_MAX {
            return Ok(());
        }

        let mut record_missing = |step| match step {
            Err(MetadataError::Missing(blocks)) => {
                missing.extend(blocks);
                Ok(())
            }
            other => other,
        };

        let node = match self.node(update, at) {
            Ok(node) => node,
            Err(error) => return record_missing(Err(error)),
        };
        if node.is_leaf() {
            let ValueReferences::Data(data) = self.references else { return Ok(()) };
            return (0..node.len())
                .try_for_each(|entry| record_missing((data.check_loaded)(update, node.value_u64(entry))));
        }

        if depth == 0 {
            return corruption_error(at, "B-tree exceeds the maximum depth");
        }

        for entry in 0..node.len() {
            if update.count(node.value_u64(entry))? != 1 {
                continue;
            }
            match self.check_child_key_range(update, node, entry) {
                Err(MetadataError::Missing(blocks)) => missing.extend(blocks),
                checked => {
                    checked?;
                    self.collect_unread_blocks(update, node.value_u64(entry), depth - 1, missing)?;
                }
            }
        }

        Ok(())
    }

    /// Checks that a child's keys are within its parent entry's range. Without this check, a few corrupt blocks could form so
    /// many paths that a traversal would take extremely long.
    fn check_child_key_range(
        self,
        view: &impl BlockSource,
        node: BtreeNode<'_>,
        entry: usize,
    ) -> MetadataResult<()> {
        let child = self.node(view, node.value_u64(entry))?;
        let key_limit = if entry + 1 < node.len() { node.key(entry + 1) } else { u64::MAX };
        let is_valid =
            child.len() > 0 && child.key(0) >= node.key(entry) && child.key(child.len() - 1) < key_limit;
        if is_valid {
            Ok(())
        } else {
            corruption_error(node.value_u64(entry), "keys are outside the parent's key range")
        }
    }

    fn release_subtree(self, update: &mut MetadataUpdate<'_>, at: u64, depth: usize) -> MetadataResult<()> {
        if update.count(at)? > 1 {
            return update.release(at).map(drop);
        }
        if depth == 0 {
            return corruption_error(at, "B-tree exceeds the maximum depth");
        }

        let bytes: BlockBytes = *self.node(update, at)?.0;
        update.release(at)?;
        self.for_each_reference(&bytes, &mut |references, value| match references {
            ValueReferences::None => self.release_subtree(update, value, depth - 1),
            ValueReferences::Data(data) => (data.release)(update, value),
            ValueReferences::Trees(tree) => tree.release(update, value),
        })
    }
}
