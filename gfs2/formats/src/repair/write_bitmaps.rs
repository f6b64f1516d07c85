//! Rewrites the groups' headers and bitmaps from the blocks that remain in use.

use crate::ondisk::resource_group::{self, BlockState, Group, Index, TRIMMED};
use crate::ondisk::{Disk, FieldFault, MetaType, StatfsChange};
use crate::repair::RepairPass;
use crate::repair::allocation_map::GroupBitmaps;
use crate::repair::inode::NUMBER_MAX;
use crate::repair::run::{RepairResult, RepairRun, differences, fault, resembles};

const FLAGS_KNOWN: u32 = 0x1f;

/// A fault for the first block whose bitmap state is wrong. Its message also gives the number of other such blocks.
fn bitmap_state_fault(GroupBitmaps { index, on_disk, in_use, .. }: &GroupBitmaps) -> Option<FieldFault> {
    let mut slots = on_disk.differences(in_use);
    let first = slots.next()?;
    let expected = match in_use.get(first) {
        BlockState::Free => "0 because the block is unreferenced",
        BlockState::Used => "1 because the block is in use",
        BlockState::Unlinked | BlockState::Dinode => "3 because the block is an inode",
    };

    let expected = format!(
        "must be {expected} ({} more blocks differ in the resource group at block {})",
        slots.count(),
        index.addr
    );

    Some(fault(
        index.data0 + u64::from(first),
        "the state in the bitmap",
        on_disk.get(first) as u64,
        expected,
    ))
}

impl RepairRun<'_> {
    pub fn repair_bitmaps(&mut self) -> RepairResult {
        // Flush first, so that the disk holds no pointer to a block by the time that block is marked free.
        self.disk.flush()?;
        for number in 0..self.map.groups.len() {
            self.progress(RepairPass::Bitmaps, number, self.map.groups.len());
            self.repair_resource_group(number)?;
        }

        self.disk.flush()?;
        self.disk.has_unrecorded_blocks &= self.disk.is_dry_run;
        Ok(())
    }

    /// The correct header of a group whose current header is `old`.
    fn correct_header(&self, number: usize, old: &Group) -> Group {
        let GroupBitmaps { index, generation, in_use, .. } = &self.map.groups[number];
        let [free, _, _, dinodes] = in_use.count();
        let used = self
            .inodes
            .range(index.data0..index.end())
            .map(|(_, summary)| summary.generation)
            .max()
            .unwrap_or(0);

        let recorded = if old.generation < NUMBER_MAX { old.generation } else { 0 };
        let is_trusted = generation.is_some() && old.flags & !FLAGS_KNOWN == 0;
        Group {
            flags: if is_trusted { old.flags } else { 0 },
            free,
            dinodes,
            skip: self.map.groups.get(number + 1).map_or(0, |next| (next.index.addr - index.addr) as u32),
            generation: if used == 0 { recorded } else { recorded.max(used + 1) },
            data0: index.data0,
            data: index.data,
            bitmap_bytes: index.bitmap_bytes,
            crc: old.crc,
        }
    }

    fn repair_resource_group(&mut self, number: usize) -> RepairResult {
        let index: Index = self.map.groups[number].index;
        let states = bitmap_state_fault(&self.map.groups[number]);
        let is_changed = states.is_some();

        if let Some(problem) = states {
            self.offer_required_repair(
                problem,
                "Rebuild the resource group's bitmap from the block references",
            )?;
        }

        let mut bitmap_offset = 0;
        let mut bitmap = None;

        for part in 0..index.length {
            let at = index.addr + u64::from(part);
            let kind = if part == 0 { MetaType::Group } else { MetaType::Bitmap };
            let found = self.disk.block(at)?;
            let is_present = resembles(kind, &found);
            let mut faults = kind.check(at, &found).list();
            let mut block = if is_present { found.clone() } else { self.disk.zeroed_block() };

            if !faults.is_empty() {
                kind.write_header(&mut block);
            }

            let length = index.bitmap_range(self.geometry, part).1.div_ceil(4) as usize;
            if is_changed || !is_present {
                let bitmap = bitmap.get_or_insert_with(|| {
                    self.map.groups[number].in_use.encode(index.bitmap_bytes as usize)
                });
                resource_group::bitmap_mut(&mut block, part == 0)[..length]
                    .copy_from_slice(&bitmap[bitmap_offset..bitmap_offset + length]);
            }

            bitmap_offset += length;
            if part == 0 {
                let old = Group::read(&block);
                let mut header = self.correct_header(number, &old);
                let total = index.data.into();
                let free = header.free.into();
                let dinodes = header.dinodes.into();

                self.outcome.totals = self.outcome.totals.plus(StatfsChange { total, free, dinodes });
                header.write(&mut block);

                let is_implied = |problem: &FieldFault| {
                    is_changed && ["rg_free", "rg_dinodes", "rg_igeneration"].contains(&problem.field)
                };
                faults.extend(
                    differences(at, Group::FIELDS, &found, &block)
                        .into_iter()
                        .filter(|problem| !is_implied(problem)),
                );

                if faults.is_empty() && old.crc != Group::checksum(&found) {
                    faults.push(fault(at, "rg_crc", old.crc, format!("must be {}", Group::checksum(&found))));
                }

                header.flags &= if is_changed { !TRIMMED } else { u32::MAX };
                header.write_with_checksum(&mut block);
            }

            match faults.first().filter(|_| !is_present) {
                Some(first) => {
                    self.offer_required_repair(first.clone(), "Rewrite this resource group block")?;
                }
                None => self.offer_field_repairs(faults)?,
            }

            if block != found && !self.disk.is_dry_run {
                self.disk.write_block(at, &block)?;
            }
        }

        Ok(())
    }
}
