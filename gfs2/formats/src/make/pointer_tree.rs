//! Builds the pointer tree of a file that has no holes and occupies one run of blocks.

use crate::ondisk::{Dinode, Geometry, HEADER_BYTES, MetaType};

/// The layout of a file in one run of blocks: first the dinode, then the indirect blocks from the top level down, then the data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PointerTree {
    pub first: u64,
    /// The number of blocks at each level. The last level is the data.
    levels: Vec<u64>,
}

impl PointerTree {
    /// Lays out a file of `data_blocks` data blocks, starting at block `first`.
    pub fn new(geometry: Geometry, first: u64, data_blocks: u64) -> PointerTree {
        let mut levels = vec![data_blocks];
        while levels[0] > geometry.dinode_pointers() as u64 {
            levels.insert(0, levels[0].div_ceil(geometry.pointers() as u64));
        }

        PointerTree { first, levels }
    }

    pub fn height(&self) -> u16 {
        self.levels.len() as u16
    }

    /// The total number of blocks, including the dinode.
    pub fn blocks(&self) -> u64 {
        1 + self.levels.iter().sum::<u64>()
    }

    /// The first data block.
    pub fn first_data_block(&self) -> u64 {
        self.first + self.blocks() - self.levels.last().copied().unwrap_or(0)
    }

    /// The last indirect block, or the dinode if there is none.
    pub fn last_pointer_block(&self) -> u64 {
        self.first_data_block() - 1
    }

    /// Writes the pointers of the dinode into its block.
    pub fn write_dinode_pointers(&self, dinode: &mut [u8]) {
        let count = self.levels.first().copied().unwrap_or(0);
        write_pointers(&mut dinode[Dinode::BYTES..], self.first + 1, count);
    }

    /// The indirect blocks, in order.
    pub fn indirect_blocks(&self, geometry: Geometry) -> impl Iterator<Item = Vec<u8>> {
        let mut at = self.first + 1;
        let per_block = geometry.pointers() as u64;
        let mut parts = Vec::new();

        for pair in self.levels.windows(2) {
            at += pair[0];
            parts.extend(
                (0..pair[0])
                    .map(|index| (at + index * per_block, (pair[1] - index * per_block).min(per_block))),
            );
        }

        parts.into_iter().map(move |(first, count)| {
            let mut block = vec![0; geometry.block_bytes];
            MetaType::Indirect.write_header(&mut block);
            write_pointers(&mut block[HEADER_BYTES..], first, count);
            block
        })
    }
}

fn write_pointers(area: &mut [u8], first: u64, count: u64) {
    for (slot, at) in area.chunks_exact_mut(8).zip(first..first + count) {
        slot.copy_from_slice(&at.to_be_bytes());
    }
}
