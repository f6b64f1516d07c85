//! One walk over an inode's pointer tree, used for counting, for the reference scan and for the repair.

use std::collections::HashSet;

use crate::ondisk::resource_group::BlockState;
use crate::ondisk::{Dinode, FieldFault, HEADER_BYTES, MetaType};
use crate::repair::run::{RepairResult, RepairRun, fault, resembles};
use crate::repair::{DUPLICATE_CLAIMS_MAX, RepairError};

/// The reason why a pointer to a metadata block is invalid. The message says what was expected.
#[derive(Debug, thiserror::Error)]
pub enum BadPointer {
    #[error("must point to a block within a resource group")]
    OutsideGroups,
    #[error("must point to a block whose mh_type is {0}")]
    WrongType(u32),
    #[error("must not point to a block that the inode already references")]
    Duplicate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalkMode {
    /// Only counts the blocks.
    Count,
    /// Also records the addresses of the blocks.
    List,
    /// Claims the blocks.
    Scan,
    /// Prompts for each fault, writes the repairs, and marks the blocks as in use.
    Repair,
}

pub struct TreeWalk {
    pub mode: WalkMode,
    /// Data from this logical block on is discarded.
    pub truncate_at: Option<u64>,
    /// The metadata blocks visited so far. None may be reachable twice.
    visited: HashSet<u64>,
    pub blocks: u64,
    /// The logical block after the last mapped one.
    pub mapped_end: u64,
    /// The walk has skipped or corrected a faulty pointer, block or record.
    pub has_skipped_pointers: bool,
    /// For [`WalkMode::List`]: the logical position and address of each data block.
    pub mapped_blocks: Vec<(u64, u64)>,
    /// For [`WalkMode::List`]: the addresses of the indirect blocks.
    pub indirect: Vec<u64>,
}

impl TreeWalk {
    pub fn new(mode: WalkMode) -> TreeWalk {
        let mapped_blocks = Vec::new();
        let indirect = Vec::new();
        TreeWalk {
            mode,
            truncate_at: None,
            visited: HashSet::new(),
            blocks: 0,
            mapped_end: 0,
            has_skipped_pointers: false,
            mapped_blocks,
            indirect,
        }
    }

    /// The number of data blocks before the first hole.
    pub fn blocks_before_first_hole(&self) -> usize {
        (0..)
            .zip(&self.mapped_blocks)
            .take_while(|(wanted, (logical_block, _))| wanted == logical_block)
            .count()
    }
}

impl RepairRun<'_> {
    pub fn skip_faulty(
        &mut self,
        walk: &mut TreeWalk,
        problem: FieldFault,
        remedy: &'static str,
    ) -> RepairResult {
        walk.has_skipped_pointers = true;
        if walk.mode == WalkMode::Repair { self.offer_risky_repair(problem, remedy) } else { Ok(()) }
    }

    pub fn claim_block(&mut self, at: u64) -> RepairResult {
        if !self.map.claim(at) {
            self.duplicates.0.insert(at);
            self.duplicates.1 += 1;
        }

        if self.duplicates.1 > DUPLICATE_CLAIMS_MAX {
            let expected =
                format!("must be at most {DUPLICATE_CLAIMS_MAX}, or block ownership cannot be determined");
            return Err(RepairError::Unrepairable(fault(
                at,
                "the number of duplicate block references",
                self.duplicates.1 as u64,
                expected,
            )));
        }

        Ok(())
    }

    /// Reads the metadata block at `to`. Returns the block and whether its header had to be corrected, or the reason why it is not
    /// a valid block of this kind.
    pub fn read_metadata(
        &mut self,
        walk: &mut TreeWalk,
        to: u64,
        kind: MetaType,
    ) -> RepairResult<Result<(Vec<u8>, bool), BadPointer>> {
        if !self.is_in_data_area(to) {
            return Ok(Err(BadPointer::OutsideGroups));
        }

        let mut block = self.disk.block(to)?;
        if !resembles(kind, &block) {
            return Ok(Err(BadPointer::WrongType(kind as u32)));
        }
        if !walk.visited.insert(to) {
            return Ok(Err(BadPointer::Duplicate));
        }

        let faults = kind.check(to, &block).list();
        let is_changed = !faults.is_empty();
        if is_changed {
            kind.write_header(&mut block);
            walk.has_skipped_pointers = true;

            if walk.mode == WalkMode::Repair {
                self.offer_field_repairs(faults)?;
            }
        }

        Ok(Ok((block, is_changed)))
    }

    /// Claims block `at` for the inode. Block `from` holds the pointer to it. `changed` is the block's corrected content, if it needed
    /// a correction. Returns the address that the pointer must now hold, which is 0 if the block is discarded.
    pub fn claim_for_inode(
        &mut self,
        walk: &mut TreeWalk,
        from: u64,
        at: u64,
        changed: Option<&[u8]>,
    ) -> RepairResult<u64> {
        walk.blocks += 1;
        match walk.mode {
            WalkMode::Count | WalkMode::List => return Ok(at),
            WalkMode::Scan => return self.claim_block(at).map(|()| at),
            WalkMode::Repair => {}
        }

        let is_taken = self.map.is_in_use(at);
        if !is_taken && (changed.is_none() || !self.duplicates.0.contains(&at)) {
            self.map.mark_in_use(at, BlockState::Used);
            changed.map_or(Ok(()), |block| self.disk.write_block(at, block))?;
            return Ok(at);
        }

        let problem = fault(from, "a pointer", at, "must not point to a block that has another owner");
        let Ok(new) = self.map.allocate(1) else {
            walk.blocks -= 1;
            return self
                .skip_faulty(
                    walk,
                    problem,
                    "Clear the pointer, because there is no free space to copy the block",
                )
                .map(|()| 0);
        };

        self.offer_risky_repair(
            problem,
            "Clone the block (one of the two inodes will contain the other's data)",
        )?;

        let block = changed.map_or_else(|| self.disk.block(at), |block| Ok(block.to_vec()))?;
        self.disk.write_new_blocks(new[0], &block)?;
        Ok(new[0])
    }

    /// Walks the pointer tree of the inode in `block`, which is block `at`.
    pub fn walk_tree(&mut self, walk: &mut TreeWalk, at: u64, height: u16, block: &mut [u8]) -> RepairResult {
        if height > 0 {
            self.walk_pointers(walk, at, &mut block[Dinode::BYTES..], height - 1, 0)?;
        }
        Ok(())
    }

    /// Lists the blocks of an inode.
    pub fn list_blocks(&mut self, dinode: &Dinode, block: &[u8]) -> RepairResult<TreeWalk> {
        let mut walk = TreeWalk::new(WalkMode::List);
        self.walk_tree(&mut walk, dinode.inum.addr, dinode.height, &mut block.to_vec())?;
        Ok(walk)
    }

    /// Walks the pointers in block `from`. `levels_below` is the number of levels of indirect blocks between these pointers and the
    /// data, and `first` is the first logical block that they map. Returns whether any pointer changed.
    fn walk_pointers(
        &mut self,
        walk: &mut TreeWalk,
        from: u64,
        pointers: &mut [u8],
        levels_below: u16,
        first: u64,
    ) -> RepairResult<bool> {
        let span = (self.geometry.pointers() as u64).saturating_pow(levels_below.into());
        let mut is_changed = false;

        for (number, pointer) in (0u64..).zip(pointers.as_chunks_mut::<8>().0) {
            let to = u64::from_be_bytes(*pointer);
            if to == 0 {
                continue;
            }

            let logical_block = first.saturating_add(number.saturating_mul(span));
            let new = match levels_below {
                _ if walk.truncate_at.is_some_and(|end| logical_block >= end) => 0,
                0 => self.visit_data_block(walk, from, to, logical_block)?,
                _ => self.walk_indirect_block(walk, from, to, levels_below - 1, logical_block)?,
            };

            is_changed |= new != to;
            *pointer = new.to_be_bytes();
        }

        Ok(is_changed)
    }

    fn walk_indirect_block(
        &mut self,
        walk: &mut TreeWalk,
        from: u64,
        to: u64,
        levels_below: u16,
        logical_block: u64,
    ) -> RepairResult<u64> {
        let (mut block, mut is_changed) = match self.read_metadata(walk, to, MetaType::Indirect)? {
            Ok(found) => found,
            Err(expected) => {
                let remedy = "Clear the pointer (the data below it will read as zeroes)";
                return self
                    .skip_faulty(walk, fault(from, "a pointer", to, expected.to_string()), remedy)
                    .map(|()| 0);
            }
        };

        is_changed |=
            self.walk_pointers(walk, to, &mut block[HEADER_BYTES..], levels_below, logical_block)?;

        if walk.mode == WalkMode::List {
            walk.indirect.push(to);
        }

        self.claim_for_inode(walk, from, to, is_changed.then_some(&block))
    }

    fn visit_data_block(
        &mut self,
        walk: &mut TreeWalk,
        from: u64,
        to: u64,
        logical_block: u64,
    ) -> RepairResult<u64> {
        let is_foreign = walk.mode == WalkMode::Repair
            && self.duplicates.0.contains(&to)
            && (self.inodes.contains_key(&to) || self.directory_owners.contains_key(&to));
        if is_foreign || !self.is_in_data_area(to) {
            let expected = if is_foreign {
                "must not point to an inode or a directory block"
            } else {
                "must point to a block within a resource group"
            };
            return self
                .skip_faulty(
                    walk,
                    fault(from, "a pointer", to, expected),
                    "Clear the pointer (the block will read as zeroes)",
                )
                .map(|()| 0);
        }

        walk.mapped_end = logical_block.saturating_add(1);
        if walk.mode == WalkMode::List {
            walk.mapped_blocks.push((logical_block, to));
        }

        self.claim_for_inode(walk, from, to, None)
    }
}
