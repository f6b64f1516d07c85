//! A disk with a volatile cache.

use std::collections::BTreeMap;

use base::Entropy;
use base::random::SeededRandom;

use crate::ondisk::change::MetadataStep;
use crate::ondisk::superblock::MetadataBlock;

const BLOCK: u64 = 4096;

/// A simulated disk with a volatile cache. Blocks that were never written read as zeroes.
#[derive(Clone, Default)]
pub struct VolatileDisk {
    medium: BTreeMap<u64, MetadataBlock>,
    /// The writes since the last flush, in order.
    cache: Vec<(u64, MetadataBlock)>,
}

impl VolatileDisk {
    pub fn read(&self, offset: u64) -> MetadataBlock {
        assert!(offset.is_multiple_of(BLOCK));
        let cached = self.cache.iter().rev().find(|w| w.0 == offset).map(|w| &w.1);
        *cached.or_else(|| self.medium.get(&offset)).unwrap_or(&[0; BLOCK as usize])
    }

    pub fn read_all(&self, offset: u64, len: u64) -> Vec<u8> {
        (offset..offset + len).step_by(BLOCK as usize).flat_map(|at| self.read(at)).collect()
    }

    pub fn write(&mut self, offset: u64, block: &MetadataBlock) {
        assert!(offset.is_multiple_of(BLOCK));
        self.cache.push((offset, *block));
    }

    pub fn flush(&mut self) {
        self.medium.extend(self.cache.drain(..));
    }

    /// Cuts the power. Each unflushed write is kept, lost, or kept only in some sectors.
    pub fn crash(&mut self, random: &mut SeededRandom) {
        for (offset, block) in std::mem::take(&mut self.cache) {
            let sectors = match random.below(3) {
                0 => 0,
                1 => 0xff,
                _ => random.below(0x100),
            };

            let old = self.medium.entry(offset).or_insert([0; BLOCK as usize]);
            for i in (0..8).filter(|i| sectors & (1 << i) != 0) {
                let sector = i * 512..(i + 1) * 512;
                old[sector.clone()].copy_from_slice(&block[sector]);
            }
        }
    }

    pub fn apply(&mut self, step: &MetadataStep) {
        match step {
            MetadataStep::Write { offset, block } => self.write(*offset, block),
            MetadataStep::Zero { offset, len } => {
                for at in (*offset..offset + len).step_by(BLOCK as usize) {
                    self.write(at, &[0; BLOCK as usize]);
                }
            }
            MetadataStep::Copy { from, to, len } => {
                let all: Vec<MetadataBlock> =
                    (*from..from + len).step_by(BLOCK as usize).map(|at| self.read(at)).collect();
                for (at, block) in (*to..).step_by(BLOCK as usize).zip(&all) {
                    self.write(at, block);
                }
            }
            MetadataStep::Fill { offset, len } => {
                let block = offset / BLOCK * BLOCK;
                let within = (offset % BLOCK) as usize;
                let mut bytes = self.read(block);
                bytes[within..within + *len as usize].fill(0xff);
                self.write(block, &bytes);
            }
            MetadataStep::Flush => self.flush(),
        }
    }

    /// Applies the steps, and cuts the power before step `cut` if there is such a step. Returns whether all steps were applied.
    pub fn change(&mut self, steps: &[MetadataStep], cut: usize, random: &mut SeededRandom) -> bool {
        for step in steps.iter().take(cut) {
            self.apply(step);
        }

        if cut < steps.len() {
            self.crash(random);
        }

        cut >= steps.len()
    }
}
