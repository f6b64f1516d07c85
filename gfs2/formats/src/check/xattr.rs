//! Checks the extended attributes of an inode.

use crate::check::walk::Checker;
use crate::journal::FsReadError;
use crate::ondisk::pointers;
use crate::ondisk::resource_group::BlockState;
use crate::ondisk::{Dinode, DinodeFlags, HEADER_BYTES, MetaType, xattr};

impl Checker<'_> {
    /// Claims the blocks of an inode's extended attributes, and returns their number.
    pub fn claim_xattr_blocks(&mut self, at: u64, dinode: &Dinode) -> Result<u64, FsReadError> {
        let first = dinode.attributes;
        if first == 0 {
            if dinode.has(DinodeFlags::EA_INDIRECT) {
                self.report_fault(
                    at,
                    "di_eattr",
                    0,
                    "must point to a block, because di_flags indicates indirect attributes",
                );
            }
            return Ok(0);
        }

        if !self.claim(at, "di_eattr", first, BlockState::Used) {
            return Ok(0);
        }
        if !dinode.has(DinodeFlags::EA_INDIRECT) {
            return Ok(1 + self.check_xattr_block(first)?);
        }

        let block = self.files.block(first)?;
        self.report.add(MetaType::Indirect.check(first, &block).list());

        let mut count = 1;
        if MetaType::Indirect.is(&block) {
            for to in pointers(&block[HEADER_BYTES..]).filter(|to| *to != 0) {
                if self.claim(first, "a pointer", to, BlockState::Used) {
                    count += 1 + self.check_xattr_block(to)?;
                }
            }
        }

        Ok(count)
    }

    /// Checks a block of attributes, and returns the number of blocks that hold their values.
    fn check_xattr_block(&mut self, at: u64) -> Result<u64, FsReadError> {
        let block = self.files.block(at)?;
        self.report.add(MetaType::Attributes.check(at, &block).list());

        if !MetaType::Attributes.is(&block) {
            return Ok(0);
        }

        let mut count = 0;
        let bytes_per_block = self.files.geometry.bytes_after_header();

        for entry in xattr::entries(at, &block, self.superblock.format) {
            let entry = match entry {
                Ok(entry) => entry,
                Err(fault) => {
                    self.report.add([fault]);
                    break;
                }
            };

            let length = u64::from(entry.attribute.value_len);
            if length > xattr::VALUE_BYTES_MAX as u64 {
                self.report_fault(
                    at,
                    "ea_data_len",
                    length,
                    format!("must be at most {}", xattr::VALUE_BYTES_MAX),
                );
            }

            let blocks = entry.blocks().count() as u64;
            if blocks > 0 && blocks != length.div_ceil(bytes_per_block) {
                self.report_fault(
                    at,
                    "ea_num_ptrs",
                    blocks,
                    format!("must be {}", length.div_ceil(bytes_per_block)),
                );
            }

            for to in entry.blocks().filter(|to| *to != 0) {
                if self.claim(at, "a pointer", to, BlockState::Used) {
                    count += 1;
                    let block = self.files.block(to)?;
                    self.report.add(MetaType::AttributeData.check(to, &block).list());
                }
            }
        }

        Ok(count)
    }
}
