//! Walks all metadata and verifies the reference counts, as thin_check does.

use std::collections::BTreeMap;

use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes, u64_at};
use crate::thin::block_manager::{BlockManager, BlockSource, MetadataError};
use crate::thin::btree_node::BtreeNode;
use crate::thin::data_space_map;
use crate::thin::layout::{BlockKind, Superblock};
use crate::thin::mapping::unpack;
use crate::thin::metadata_space_map::load_counts;
use crate::thin::partial::{self, PartialBlock};

struct MetadataImage<'a> {
    bytes: &'a [u8],
    metadata: BTreeMap<u64, u32>,
    data: BTreeMap<u64, u32>,
}

impl MetadataImage<'_> {
    fn block(&self, at: u64, kind: BlockKind) -> BlockBytes {
        let start = at as usize * BLOCK_BYTES;
        let bytes: BlockBytes = self.bytes[start..start + BLOCK_BYTES].try_into().unwrap();
        kind.check(at, &bytes).unwrap();
        bytes
    }

    /// Counts references to a tree's nodes. Passes a leaf's values to `each` on the first visit to that leaf.
    fn walk_tree(
        &mut self,
        at: u64,
        value_bytes: u8,
        is_root: bool,
        each: &mut dyn FnMut(&mut Self, u64, &[u8]),
    ) {
        let count = self.metadata.entry(at).or_default();
        *count += 1;

        if *count > 1 {
            return;
        }

        let bytes = self.block(at, BlockKind::Node(value_bytes));
        let node = BtreeNode(&bytes);
        assert!(is_root || node.len() >= node.max() / 3, "node {at} has {} of {}", node.len(), node.max());

        for entry in 0..node.len() {
            if node.is_leaf() {
                each(self, node.key(entry), node.value(entry));
                continue;
            }

            let child = self.block(node.value_u64(entry), BlockKind::Node(value_bytes));
            assert!(node.key(entry) <= BtreeNode(&child).key(0), "node {at} has a key that is too large");

            self.walk_tree(node.value_u64(entry), value_bytes, false, each);
        }
    }
}

/// Checks a whole metadata device, and returns its superblock and the number of mappings.
pub(super) fn check(bytes: &[u8]) -> (Superblock, usize) {
    let superblock = Superblock::decode(bytes[..BLOCK_BYTES].try_into().unwrap()).unwrap().unwrap();
    let mut image = MetadataImage { bytes, metadata: BTreeMap::from([(0, 1)]), data: BTreeMap::new() };
    let mut mapped = 0;
    let mut roots = vec![(superblock.mappings, superblock.details)];

    if superblock.held_root != 0 {
        let held = image.block(superblock.held_root, BlockKind::Superblock);
        *image.metadata.entry(superblock.held_root).or_default() += 1;
        roots.push((u64_at(&held, 320), u64_at(&held, 328)));
    }

    for (mappings, details) in roots {
        image.walk_tree(mappings, 8, true, &mut |image, _, root| {
            image.walk_tree(u64_at(root, 0), 8, true, &mut |image, _, value| {
                mapped += 1;
                *image.data.entry(unpack(u64_at(value, 0)).0).or_default() += 1;
            });
        });
        image.walk_tree(details, 24, true, &mut |_, _, _| {});
    }

    let mut partial_blocks = Vec::new();
    if let Some(root) = superblock.partial_blocks {
        image.walk_tree(root, partial::tree(&superblock).value_bytes, true, &mut |image, data, value| {
            partial_blocks.push(data);
            if let Some(base) = PartialBlock::decode(value).base {
                *image.data.entry(base).or_default() += 1;
            }
        });
    }
    assert!(partial_blocks.iter().all(|data| image.data.contains_key(data)), "a free block is not partial");

    image.walk_tree(superblock.data.counts, 4, true, &mut |_, _, _| {});
    image.walk_tree(superblock.metadata.counts, 4, true, &mut |_, _, _| {});
    image.walk_tree(superblock.data.bitmaps, 16, true, &mut |image, _, entry| {
        *image.metadata.entry(u64_at(entry, 0)).or_default() += 1;
    });
    *image.metadata.entry(superblock.metadata.bitmaps).or_default() += 1;

    let mut blocks = BlockManager::new(superblock.clone(), superblock.metadata.blocks);
    let load = |blocks: &mut BlockManager, error: MetadataError| {
        let MetadataError::Missing(missing) = error else { panic!("{error:?}") };
        for (at, kind) in missing {
            blocks.load(at, kind, std::sync::Arc::new(image.block(at, kind))).unwrap();
        }
    };

    let (counts, bitmaps) = loop {
        match load_counts(&blocks, &superblock) {
            Ok(found) => break found,
            Err(error) => load(&mut blocks, error),
        }
    };

    for (at, count) in (0..).zip(&counts) {
        let expected = image.metadata.get(&at).copied().unwrap_or(0);
        let bitmap_references = u32::from(bitmaps.iter().any(|entry| entry.block == at));
        assert_eq!(*count, expected + bitmap_references, "metadata block {at}");
    }

    let used = counts.iter().filter(|count| **count > 0).count() as u64;
    assert_eq!(used, superblock.metadata.used, "metadata blocks in use");

    let mut used = 0;
    for at in 0..superblock.data.blocks {
        let count = loop {
            match data_space_map::count(&blocks, &superblock.data, at) {
                Ok(count) => break count,
                Err(error) => load(&mut blocks, error),
            }
        };

        used += u64::from(count > 0);
        assert_eq!(count, image.data.get(&at).copied().unwrap_or(0), "data block {at}");
    }

    assert_eq!(used, superblock.data.used, "data blocks in use");
    assert!(blocks.block(0, BlockKind::Superblock).is_err());
    (superblock, mapped)
}
