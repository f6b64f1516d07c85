//! A resource group's bitmap in memory, run-length encoded, so that its size follows the number of extents instead of blocks.

use std::ops::Range;

use crate::ondisk::resource_group::{self, BlockState};

/// Bounds the number of runs that one change has to move.
const SEGMENT_BLOCKS: u32 = 8192;

/// A run's first block within its segment, and its state in the two low bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run(u16);

impl Run {
    fn new(start: u32, state: BlockState) -> Run {
        Run((start as u16) << 2 | state as u16)
    }

    fn start(self) -> u32 {
        u32::from(self.0 >> 2)
    }

    fn state(self) -> BlockState {
        resource_group::state(&[self.0 as u8], 0)
    }
}

/// The blocks before a segment's first run are free.
fn last_state(runs: &[Run]) -> BlockState {
    runs.last().map_or(BlockState::Free, |run| run.state())
}

/// The states of a group's blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateMap {
    blocks: u32,
    /// Adjacent runs differ in their state, so equal contents have equal runs.
    segments: Vec<Vec<Run>>,
}

impl StateMap {
    /// Creates a map of free blocks.
    pub fn new(blocks: u32) -> StateMap {
        StateMap { blocks, segments: vec![Vec::new(); blocks.div_ceil(SEGMENT_BLOCKS) as usize] }
    }

    /// Converts from the format on disk.
    pub fn decode(bitmap: &[u8], blocks: u32) -> StateMap {
        let mut map = StateMap::new(blocks);
        for (runs, bytes) in map.segments.iter_mut().zip(bitmap.chunks(SEGMENT_BLOCKS as usize / 4)) {
            for (first, part) in (0..).step_by(128).zip(bytes.chunks(32)) {
                if part == [last_state(runs) as u8 * 0x55; 32] {
                    continue;
                }
                for index in 0..128 {
                    let state = resource_group::state(part, index);
                    if state != last_state(runs) {
                        runs.push(Run::new(first + index, state));
                    }
                }
            }
            runs.shrink_to_fit();
        }

        map
    }

    /// Converts to a bitmap of `bytes` in the format on disk.
    pub fn encode(&self, bytes: usize) -> Vec<u8> {
        let mut bitmap = vec![0; bytes];
        for (blocks, state) in self.runs(0).filter(|(_, state)| *state != BlockState::Free) {
            for index in blocks {
                resource_group::set_state(&mut bitmap, index, state);
            }
        }
        bitmap
    }

    /// The state of a block of the group.
    pub fn get(&self, index: u32) -> BlockState {
        let runs = &self.segments[(index / SEGMENT_BLOCKS) as usize];
        last_state(&runs[..runs.partition_point(|run| run.start() <= index % SEGMENT_BLOCKS)])
    }

    /// Changes the state of a block of the group.
    pub fn set(&mut self, index: u32, state: BlockState) {
        let runs = &mut self.segments[(index / SEGMENT_BLOCKS) as usize];
        let at = index % SEGMENT_BLOCKS;
        let first = runs.partition_point(|run| run.start() < at);
        let end = first + runs[first..].iter().take_while(|run| run.start() <= at + 1).count();
        let before = last_state(&runs[..first]);
        let after = last_state(&runs[..end]);

        let own = (state != before).then(|| Run::new(at, state));
        let next = (state != after && at + 1 < SEGMENT_BLOCKS).then(|| Run::new(at + 1, after));
        match (own, next, &mut runs[first..end]) {
            (None, Some(next), [run]) => *run = next,
            _ => drop(runs.splice(first..end, own.into_iter().chain(next))),
        }
    }

    /// The runs from block `from` on. A run may be reported in parts.
    pub fn runs(&self, from: u32) -> impl Iterator<Item = (Range<u32>, BlockState)> {
        let segments = self.segments.iter().enumerate().skip((from / SEGMENT_BLOCKS) as usize);
        let all = segments.flat_map(move |(number, runs)| {
            let clamp =
                move |at: u32| (number as u32 * SEGMENT_BLOCKS).saturating_add(at).max(from).min(self.blocks);
            let starts = std::iter::once(Run::new(0, BlockState::Free)).chain(runs.iter().copied());
            let ends = runs.iter().map(|run| run.start()).chain([SEGMENT_BLOCKS]);

            starts.zip(ends).map(move |(run, end)| (clamp(run.start())..clamp(end), run.state()))
        });

        all.filter(|(blocks, _)| !blocks.is_empty())
    }

    /// The blocks from `from` on that have one of `states`.
    pub fn find(&self, from: u32, states: &[BlockState]) -> impl Iterator<Item = u32> {
        self.runs(from).filter(|(_, state)| states.contains(state)).flat_map(|(blocks, _)| blocks)
    }

    /// The number of blocks in each state.
    pub fn count(&self) -> [u32; 4] {
        let mut counts = [0; 4];
        for (blocks, state) in self.runs(0) {
            counts[state as usize] += blocks.end - blocks.start;
        }
        counts
    }

    /// The blocks whose state differs in another map of the same group.
    pub fn differences(&self, other: &StateMap) -> impl Iterator<Item = u32> {
        let segments =
            (0..self.blocks).step_by(SEGMENT_BLOCKS as usize).zip(self.segments.iter().zip(&other.segments));
        segments
            .filter(|(_, (own, other))| own != other)
            .flat_map(|(first, _)| first..first.saturating_add(SEGMENT_BLOCKS).min(self.blocks))
            .filter(|index| self.get(*index) != other.get(*index))
    }

    /// The approximate size in memory.
    pub fn memory_bytes(&self) -> u64 {
        self.segments.iter().map(|runs| (size_of_val(runs) + size_of_val(&runs[..])) as u64).sum()
    }
}

#[cfg(test)]
mod tests {
    use base::Entropy;
    use base::random::SeededRandom;

    use super::*;

    #[test]
    fn map_agrees_with_a_plain_bitmap() {
        let blocks = SEGMENT_BLOCKS + 300;
        let mut random = SeededRandom::new(1);
        let mut map = StateMap::new(blocks);
        let mut bitmap = vec![0; blocks as usize / 4];

        for round in 0..300 {
            let old = map.clone();
            let state = resource_group::state(&[random.below(4) as u8], 0);
            let first = blocks - 1 - random.below(600) as u32;
            let range = first..blocks.min(first + 1 + random.below(1 << (round % 9)) as u32);
            for index in range.clone() {
                map.set(index, state);
                resource_group::set_state(&mut bitmap, index, state);
            }

            assert!(map.encode(bitmap.len()) == bitmap && map == StateMap::decode(&bitmap, blocks));
            assert_eq!(map.count(), resource_group::count(&bitmap, blocks));
            assert_eq!(
                map.find(first, &[BlockState::Free]).next(),
                resource_group::find_free(&bitmap, first, blocks)
            );
            assert!(map.differences(&old).eq(range.filter(|index| old.get(*index) != state)));
        }
    }

    #[test]
    fn full_group_of_large_files_takes_a_fiftieth_of_its_bitmap() {
        let mut bitmap = vec![0x55; 128 << 10];
        for byte in bitmap.iter_mut().step_by(1024) {
            *byte = 0x57;
        }

        assert!(StateMap::decode(&bitmap, 512 << 10).memory_bytes() < bitmap.len() as u64 / 50);
    }
}
