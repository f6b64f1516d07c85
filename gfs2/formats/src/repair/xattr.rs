//! Repairs the extended attributes of an inode, keeping those that are intact.

use crate::ondisk::pointers;
use crate::ondisk::xattr::{self, VALUE_BYTES_MAX, XattrEntry, XattrStorage};
use crate::ondisk::{Dinode, DinodeFlags, FORMAT_OLD, FORMAT_XATTR, FieldFault, HEADER_BYTES, MetaType};
use crate::repair::pointer_tree::{TreeWalk, WalkMode};
use crate::repair::run::{RepairResult, RepairRun, fault, resembles};

impl RepairRun<'_> {
    pub fn walk_attributes(&mut self, walk: &mut TreeWalk, at: u64, dinode: &mut Dinode) -> RepairResult {
        let first = dinode.attributes;
        let mut is_indirect = first != 0
            && self.is_in_data_area(first)
            && resembles(MetaType::Indirect, &self.disk.block(first)?);
        if is_indirect {
            // Make sure that the block points to attributes, and not to file data.
            let block = self.disk.block(first)?;
            let next = pointers(&block[HEADER_BYTES..]).next().unwrap_or(0);
            is_indirect = dinode.has(DinodeFlags::EA_INDIRECT)
                || self.is_in_data_area(next) && MetaType::Attributes.is(&self.disk.block(next)?);
        }

        if first != 0 {
            dinode.attributes = match is_indirect {
                true => self.walk_attribute_pointers(walk, at, first)?,
                false => self.walk_attribute_block(walk, (at, "di_eattr"), first)?,
            };
        }

        let flags = dinode.flags & !DinodeFlags::EA_INDIRECT
            | if is_indirect && dinode.attributes != 0 { DinodeFlags::EA_INDIRECT } else { 0 };
        if flags != dinode.flags && dinode.attributes == first && walk.mode == WalkMode::Repair {
            self.offer_required_repair(
                fault(
                    at,
                    "di_flags",
                    dinode.flags,
                    format!("must be {flags} to match the block that di_eattr points to"),
                ),
                "Correct the value",
            )?;
        }

        dinode.flags = flags;
        Ok(())
    }

    fn walk_attribute_pointers(&mut self, walk: &mut TreeWalk, from: u64, at: u64) -> RepairResult<u64> {
        let (mut block, mut is_changed) = match self.read_metadata(walk, at, MetaType::Indirect)? {
            Ok(found) => found,
            Err(expected) => {
                return self
                    .skip_faulty(
                        walk,
                        fault(from, "di_eattr", at, expected.to_string()),
                        "Discard the inode's extended attributes",
                    )
                    .map(|()| 0);
            }
        };

        let old: Vec<u64> = pointers(&block[HEADER_BYTES..]).collect();
        let mut new = Vec::new();

        for to in old.iter().filter(|to| **to != 0) {
            new.push(self.walk_attribute_block(walk, (at, "a pointer"), *to)?);
        }

        // Readers stop at the first 0.
        new.retain(|to| *to != 0);
        let gap = old.iter().position(|to| *to == 0).filter(|gap| old[*gap..].iter().any(|to| *to != 0));
        if gap.is_some() && walk.mode == WalkMode::Repair {
            self.offer_required_repair(
                fault(at, "a pointer", 0u64, "may be 0 only after the last pointer"),
                "Close the gap",
            )?;
        }

        if new.is_empty() && old.iter().any(|to| *to != 0) {
            return Ok(0);
        }

        new.resize(old.len(), 0);
        is_changed |= new != old;
        block[HEADER_BYTES..]
            .copy_from_slice(&new.iter().flat_map(|to| to.to_be_bytes()).collect::<Vec<_>>());

        self.claim_for_inode(walk, from, at, is_changed.then_some(&block))
    }

    fn walk_attribute_block(
        &mut self,
        walk: &mut TreeWalk,
        (from, field): (u64, &'static str),
        at: u64,
    ) -> RepairResult<u64> {
        let (block, mut is_changed) = match self.read_metadata(walk, at, MetaType::Attributes)? {
            Ok(found) => found,
            Err(expected) => {
                return self
                    .skip_faulty(
                        walk,
                        fault(from, field, at, expected.to_string()),
                        "Discard these extended attributes",
                    )
                    .map(|()| 0);
            }
        };

        let mut new = block.clone();
        xattr::clear(&mut new);

        for entry in xattr::entries(at, &block, FORMAT_XATTR) {
            let entry = match entry {
                Ok(entry) => entry,
                Err(problem) => {
                    self.skip_faulty(
                        walk,
                        problem,
                        "Discard the remaining extended attributes in the block",
                    )?;

                    is_changed = true;
                    break;
                }
            };

            let Some(space) = entry.space else {
                if entry.attribute.pointers == 0 {
                    continue;
                }

                let problem =
                    fault(at, "ea_num_ptrs", entry.attribute.pointers, "must be 0 in an unused record");
                self.skip_faulty(walk, problem, "Clear the record")?;
                is_changed = true;
                continue;
            };

            let blocks = match self.claim_value_blocks(walk, at, &entry)? {
                Ok(blocks) => blocks,
                Err(problem) => {
                    self.skip_faulty(walk, problem, "Discard the extended attribute")?;
                    is_changed = true;
                    continue;
                }
            };

            is_changed |= !entry.blocks().eq(blocks.iter().copied());
            let content = entry
                .value()
                .map_or(XattrStorage::Blocks(entry.attribute.value_len, &blocks), XattrStorage::Stuffed);

            if !blocks.contains(&0) {
                xattr::insert(&mut new, FORMAT_XATTR, space, entry.name, content);
            }
        }

        self.claim_for_inode(walk, from, at, is_changed.then_some(&new))
    }

    /// Claims the blocks of a value, if the value is complete.
    fn claim_value_blocks(
        &mut self,
        walk: &mut TreeWalk,
        at: u64,
        entry: &XattrEntry<'_>,
    ) -> RepairResult<Result<Vec<u64>, FieldFault>> {
        let length = u64::from(entry.attribute.value_len);
        let count = entry.blocks().count() as u64;
        let needed = length.div_ceil(self.geometry.bytes_after_header());

        if self.superblock.format == FORMAT_OLD && entry.space.is_some_and(|space| !space.is_in(FORMAT_OLD)) {
            return Ok(Err(fault(
                at,
                "ea_type",
                entry.attribute.kind,
                "must be 0 to 3 in format 1801; run tunegfs2 -r 1802 to keep the attribute",
            )));
        }

        if entry.name.is_empty() {
            return Ok(Err(fault(at, "ea_name_len", 0u64, "must be greater than 0")));
        }

        if length > VALUE_BYTES_MAX as u64 || count > 0 && count != needed {
            return Ok(Err(fault(
                at,
                "ea_data_len",
                length,
                format!("must match the value's {count} blocks, and be at most {VALUE_BYTES_MAX}"),
            )));
        }

        let mut found = Vec::new();
        for to in entry.blocks() {
            match self.read_metadata(walk, to, MetaType::AttributeData)? {
                Ok((block, is_changed)) => found.push((to, is_changed.then_some(block))),
                Err(expected) => return Ok(Err(fault(at, "a pointer", to, expected.to_string()))),
            }
        }

        found
            .into_iter()
            .map(|(to, block)| self.claim_for_inode(walk, at, to, block.as_deref()))
            .collect::<RepairResult<_>>()
            .map(Ok)
    }
}
