//! Writes a planned file system to the disk.

use block::IoError;

use crate::make::plan::{MkfsPlan, PlannedGroup, PlannedWrite};
use crate::ondisk::log::{self, LogHeader};
use crate::ondisk::resource_group::{self, BlockState, Group};
use crate::ondisk::{Disk, MetaType, SUPERBLOCK_OFFSET};

/// The maximum number of bytes per write.
const IO_BYTES_MAX: usize = 1 << 20;

/// The current phase, with the numbers of finished and total items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MkfsProgress {
    /// Journals and system files.
    Files(usize, usize),
    /// Resource groups.
    Groups(usize, usize),
}

/// Coalesces writes to contiguous blocks.
struct CoalescingWriter<'a> {
    disk: &'a mut dyn Disk,
    at: u64,
    bytes: Vec<u8>,
}

impl CoalescingWriter<'_> {
    fn write_block(&mut self, at: u64, block: &[u8]) -> Result<(), IoError> {
        if at != self.at + self.bytes.len() as u64 || self.bytes.len() >= IO_BYTES_MAX {
            self.finish()?;
            self.at = at;
        }

        self.bytes.extend_from_slice(block);
        Ok(())
    }

    fn finish(&mut self) -> Result<(), IoError> {
        if !self.bytes.is_empty() {
            self.disk.write(self.at, &self.bytes)?;
            self.bytes.clear();
        }
        Ok(())
    }
}

impl MkfsPlan {
    /// Writes the file system, and reports progress to `on_progress`. Everything is on stable storage when this returns.
    pub fn write(
        &self,
        disk: &mut dyn Disk,
        on_progress: &mut dyn FnMut(MkfsProgress),
    ) -> Result<(), IoError> {
        // Erase the old signatures and superblock first, so that they are gone even if the rest is interrupted.
        disk.write(0, &vec![0; SUPERBLOCK_OFFSET as usize])?;
        disk.write(SUPERBLOCK_OFFSET, &vec![0; self.geometry.block_bytes])?;
        disk.flush()?;

        let mut writer = CoalescingWriter { disk, at: 0, bytes: Vec::new() };
        for (number, planned) in self.writes.iter().enumerate() {
            on_progress(MkfsProgress::Files(number, self.writes.len()));
            self.write_planned(&mut writer, planned)?;
        }

        for number in 0..self.groups.len() {
            on_progress(MkfsProgress::Groups(number, self.groups.len()));
            self.write_group(&mut writer, number)?;
        }

        writer.finish()?;
        disk.flush()?;

        let mut block = vec![0; self.geometry.block_bytes];
        MetaType::Superblock.write_header(&mut block);
        self.superblock.write(&mut block);
        disk.write(SUPERBLOCK_OFFSET, &block)?;
        disk.flush()
    }

    fn write_planned(
        &self,
        writer: &mut CoalescingWriter<'_>,
        planned: &PlannedWrite,
    ) -> Result<(), IoError> {
        let bytes = self.geometry.bytes();
        match planned {
            PlannedWrite::Block(at, block) => writer.write_block(at * bytes, block)?,
            PlannedWrite::Headers(first, count, kind) => {
                let mut block = vec![0; self.geometry.block_bytes];
                kind.write_header(&mut block);
                (*first..first + count).try_for_each(|at| writer.write_block(at * bytes, &block))?;
            }
            PlannedWrite::Journal { first, blocks, inode, statfs, quota } => {
                let mut block = vec![0; self.geometry.block_bytes];
                for blkno in 0..*blocks {
                    let header = LogHeader {
                        sequence: self.options.sequence.wrapping_add(blkno),
                        flags: log::CLEAN | log::USERSPACE,
                        tail: blkno as u32,
                        blkno: blkno as u32,
                        seconds: self.options.now,
                        addr: first + blkno,
                        journal: *inode,
                        statfs: *statfs,
                        quota: *quota,
                        ..LogHeader::default()
                    };

                    header.write_with_checksums(&mut block);
                    writer.write_block((first + blkno) * bytes, &block)?;
                }
            }
        }

        Ok(())
    }

    fn write_group(&self, writer: &mut CoalescingWriter<'_>, number: usize) -> Result<(), IoError> {
        let PlannedGroup { index, extents } = &self.groups[number];
        let next = self.groups.get(number + 1).map_or(0, |next| next.index.addr - index.addr);
        let used: u64 = extents.iter().map(|(_, count, _)| count).sum();

        let header = Group {
            free: index.data - used as u32,
            dinodes: extents.iter().filter(|(.., state)| *state == BlockState::Dinode).count() as u32,
            skip: next as u32,
            data0: index.data0,
            data: index.data,
            bitmap_bytes: index.bitmap_bytes,
            ..Group::default()
        };

        for part in 0..index.length {
            let mut block = vec![0; self.geometry.block_bytes];
            if part == 0 { MetaType::Group } else { MetaType::Bitmap }.write_header(&mut block);

            let (first, count) = index.bitmap_range(self.geometry, part);
            let bitmap = resource_group::bitmap_mut(&mut block, part == 0);

            for (start, blocks, state) in extents {
                for at in (*start).max(first)..(start + blocks).min(first + u64::from(count)) {
                    let state = if at == *start { *state } else { BlockState::Used };
                    resource_group::set_state(bitmap, (at - first) as u32, state);
                }
            }

            if part == 0 {
                header.write_with_checksum(&mut block);
            }

            writer.write_block((index.addr + u64::from(part)) * self.geometry.bytes(), &block)?;
        }

        Ok(())
    }
}
