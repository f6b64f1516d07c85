//! A B-tree node: a header, sorted keys, and their values.

use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes, u32_at, u64_at};

const HEADER_BYTES: usize = 32;
const INTERNAL: u32 = 1;
const LEAF: u32 = 2;

/// Read access to a node that has passed [`check`].
#[derive(Clone, Copy)]
pub(crate) struct BtreeNode<'a>(pub &'a BlockBytes);

/// Returns the maximum number of entries in a node. The minimum is a third of that.
fn node_capacity(value_bytes: usize) -> usize {
    (BLOCK_BYTES - HEADER_BYTES) / (8 + value_bytes) / 3 * 3
}

/// Validates a node of a tree whose leaf values have `value_bytes` bytes.
pub(crate) fn check(bytes: &BlockBytes, value_bytes: usize) -> Result<(), &'static str> {
    let node = BtreeNode(bytes);
    let flags = u32_at(bytes, 4);
    if flags != INTERNAL && flags != LEAF {
        return Err("neither a leaf nor an internal node");
    }
    if node.value_bytes() != if flags == LEAF { value_bytes } else { 8 } {
        return Err("wrong value size for this B-tree");
    }
    if node.max() != node_capacity(node.value_bytes()) {
        return Err("wrong maximum number of entries");
    }
    if node.len() > node.max() || (flags == INTERNAL && node.len() == 0) {
        return Err("invalid number of entries");
    }
    if (1..node.len()).any(|at| node.key(at - 1) >= node.key(at)) {
        return Err("keys are out of order");
    }

    Ok(())
}

impl<'a> BtreeNode<'a> {
    pub fn is_leaf(self) -> bool {
        u32_at(self.0, 4) == LEAF
    }

    pub fn len(self) -> usize {
        u32_at(self.0, 16) as usize
    }

    pub fn max(self) -> usize {
        u32_at(self.0, 20) as usize
    }

    fn value_bytes(self) -> usize {
        u32_at(self.0, 24) as usize
    }

    pub fn key(self, at: usize) -> u64 {
        u64_at(self.0, HEADER_BYTES + at * 8)
    }

    pub fn value(self, at: usize) -> &'a [u8] {
        let start = HEADER_BYTES + self.max() * 8 + at * self.value_bytes();
        self.0.get(start..start + self.value_bytes()).unwrap_or_default()
    }

    /// Returns a child's block number, or an eight-byte value.
    pub fn value_u64(self, at: usize) -> u64 {
        u64_at(self.value(at), 0)
    }

    /// Returns the index of a key, or the index at which it would be inserted.
    pub fn search(self, key: u64) -> Result<usize, usize> {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = (low + high) / 2;
            match self.key(middle).cmp(&key) {
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
            }
        }

        Err(low)
    }

    /// Returns the entry of an internal node whose subtree covers a key.
    pub fn child(self, key: u64) -> usize {
        self.search(key).unwrap_or_else(|at| at.saturating_sub(1))
    }
}

/// Write access to a node.
pub(crate) struct BtreeNodeMut<'a>(pub &'a mut BlockBytes);

impl BtreeNodeMut<'_> {
    /// Initializes the block as an empty node.
    pub fn clear(&mut self, is_leaf: bool, value_bytes: usize) {
        let value_bytes = if is_leaf { value_bytes } else { 8 };
        self.0.fill(0);
        self.put_u32(4, if is_leaf { LEAF } else { INTERNAL });
        self.put_u32(20, node_capacity(value_bytes) as u32);
        self.put_u32(24, value_bytes as u32);
    }

    fn put_u32(&mut self, at: usize, word: u32) {
        self.0[at..at + 4].copy_from_slice(&word.to_le_bytes());
    }

    pub fn set_key(&mut self, at: usize, key: u64) {
        let at = HEADER_BYTES + at * 8;
        self.0[at..at + 8].copy_from_slice(&key.to_le_bytes());
    }

    pub fn set_value(&mut self, at: usize, value: &[u8]) {
        let node = BtreeNode(self.0);
        let start = HEADER_BYTES + node.max() * 8 + at * node.value_bytes();
        self.0[start..start + value.len()].copy_from_slice(value);
    }

    /// Inserts an entry. The node must not be full.
    pub fn insert(&mut self, at: usize, key: u64, value: &[u8]) {
        let node = BtreeNode(self.0);
        let len = node.len();
        let max = node.max();
        let size = node.value_bytes();
        let keys = HEADER_BYTES;
        let values = HEADER_BYTES + max * 8;

        self.0.copy_within(keys + at * 8..keys + len * 8, keys + (at + 1) * 8);
        self.0.copy_within(values + at * size..values + len * size, values + (at + 1) * size);
        self.put_u32(16, len as u32 + 1);
        self.set_key(at, key);
        self.set_value(at, value);
    }

    pub fn remove(&mut self, at: usize) {
        let node = BtreeNode(self.0);
        let len = node.len();
        let max = node.max();
        let size = node.value_bytes();
        let keys = HEADER_BYTES;
        let values = HEADER_BYTES + max * 8;

        self.0.copy_within(keys + (at + 1) * 8..keys + len * 8, keys + at * 8);
        self.0.copy_within(values + (at + 1) * size..values + len * size, values + at * size);
        self.put_u32(16, len as u32 - 1);
    }

    /// Redistributes entries between this node and its right sibling, so that this node has `left` of them.
    pub fn redistribute(&mut self, other: &mut BtreeNodeMut<'_>, left: usize) {
        while BtreeNode(self.0).len() > left {
            let last = BtreeNode(self.0).len() - 1;
            let key = BtreeNode(self.0).key(last);
            let value = BtreeNode(self.0).value(last).to_vec();
            other.insert(0, key, &value);
            self.remove(last);
        }
        while BtreeNode(self.0).len() < left && BtreeNode(other.0).len() > 0 {
            let key = BtreeNode(other.0).key(0);
            let value = BtreeNode(other.0).value(0).to_vec();
            self.insert(BtreeNode(self.0).len(), key, &value);
            other.remove(0);
        }
    }
}
