//! Tells which writes a clone of the peer's disk may lack. DRBD's generations do not change while both nodes are connected, so a
//! node that is reverted to a snapshot looks current.
//!
//! A pool numbers its labels, and flushes between their two copies. A disk with both copies of a generation therefore has all earlier
//! writes. A clone that lacks a generation which its disk has had is recognized by that. Any newer clone can lack only the writes that
//! are listed here, and they are marked as out of sync when the peer is lost.
use std::collections::VecDeque;
use std::ops::Range;

use block::{Op, Request};
use checksums::{BLOCK_BYTES, LABEL_OFFSETS, LabelGenerations};

/// Above this number of ranges, those that are close to each other are merged.
const RANGES_MAX: usize = 1 << 18;

/// What a disk had when it was paired with the peer's.
#[derive(Clone, Copy, Debug)]
struct Pairing {
    generation: Option<u64>,
    paired_generation: u64,
    /// The newest generation that has been written since, and how many ranges precede it.
    newest: Option<(u64, usize)>,
}

/// The labels and the recent writes of an attached disk.
#[derive(Debug, Default)]
pub(crate) struct WriteHistory {
    labels: [Option<LabelGenerations>; 2],
    /// A generation that this node has seen reach both disks.
    confirmed_generation: u64,
    /// Set while each write goes to both disks.
    pairing: Option<Pairing>,
    /// The blocks that were written after the confirmed generation.
    recent: VecDeque<Range<u64>>,
}

/// The block that a write puts at `offset`.
fn written_block(request: &Request, offset: u64) -> Option<Vec<u8>> {
    let start = offset.checked_sub(request.offset)? as usize;
    let bytes = request.bufs.iter().flat_map(|buf| buf.iter().copied());

    Some(bytes.skip(start).take(BLOCK_BYTES as usize).collect())
}

impl WriteHistory {
    pub fn new(labels: [Option<LabelGenerations>; 2]) -> WriteHistory {
        WriteHistory { labels, ..WriteHistory::default() }
    }

    /// For a disk that got its labels before anything was recorded.
    pub fn with_unknown_labels() -> WriteHistory {
        WriteHistory::new([Some(LabelGenerations { generation: 0, paired_generation: 0 }); 2])
    }

    fn unpaired_state(&self) -> Pairing {
        let labels = self.labels.iter().flatten();

        Pairing {
            generation: labels.clone().map(|label| label.generation).min(),
            paired_generation: labels
                .map(|label| label.paired_generation)
                .fold(self.confirmed_generation, u64::max),
            newest: None,
        }
    }

    /// The generation that the peer's disk must have.
    pub fn paired_generation(&self) -> u64 {
        self.pairing.unwrap_or_else(|| self.unpaired_state()).paired_generation
    }

    /// Whether this disk lacks a generation that it has had.
    pub fn is_older_than(&self, paired_generation: u64) -> bool {
        let own = self.pairing.unwrap_or_else(|| self.unpaired_state()).generation;

        own.is_some_and(|generation| generation < paired_generation)
    }

    pub fn has_recent_writes(&self) -> bool {
        !self.recent.is_empty()
    }

    /// Stops demanding a generation of the peer, because this disk's data is being replaced.
    pub fn drop_claim(&mut self) {
        self.confirmed_generation = 0;
        if let Some(pairing) = &mut self.pairing {
            pairing.paired_generation = 0;
        }
    }

    /// From now on, each write goes to both disks.
    pub fn pair(&mut self) {
        self.pairing = self.pairing.or(Some(self.unpaired_state()));
    }

    /// Ends the pairing. Returns the blocks in which a clone of the peer's disk could differ unnoticed, in ascending order.
    pub fn unpair(&mut self) -> Vec<Range<u64>> {
        self.pairing = None;

        merge(std::mem::take(&mut self.recent).into(), 0)
    }

    /// Notes a request to the disk. `is_source` is false while the disk's own data is incomplete.
    pub fn record(&mut self, request: &Request, is_source: bool) {
        if !matches!(request.op, Op::Write { .. } | Op::WriteZeroes { .. } | Op::Discard) {
            return;
        }

        let end = request.offset + request.len;
        let mut is_label = false;
        for (copy, offset) in LABEL_OFFSETS.into_iter().enumerate() {
            if request.offset < offset + BLOCK_BYTES && offset < end {
                self.labels[copy] =
                    written_block(request, offset).and_then(|block| checksums::decode_label(offset, &block));
                is_label = request.len == BLOCK_BYTES;
                self.follow_label(self.labels[copy]);
            }
        }

        if is_source && !is_label && self.pairing.is_some() {
            self.push(request.offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES));
        }
    }

    /// The pool writes a generation only after the previous one is durable on both disks.
    fn follow_label(&mut self, label: Option<LabelGenerations>) {
        let (Some(pairing), Some(LabelGenerations { generation, .. })) = (&mut self.pairing, label) else {
            return;
        };

        match pairing.newest {
            Some((newest, _)) if generation <= newest => return,
            Some((newest, preceding)) => {
                self.confirmed_generation = newest;
                self.recent.drain(..preceding);
            }
            None => {}
        }

        pairing.newest = Some((generation, self.recent.len()));
    }

    fn push(&mut self, blocks: Range<u64>) {
        let Some(pairing) = &mut self.pairing else { return };
        let is_open = pairing.newest.is_none_or(|(_, preceding)| preceding < self.recent.len());

        match self.recent.back_mut() {
            Some(last) if is_open && last.end == blocks.start => last.end = blocks.end,
            _ => self.recent.push_back(blocks),
        }

        if self.recent.len() > RANGES_MAX {
            let mut ranges = Vec::from(std::mem::take(&mut self.recent));
            let mut gap = 0;
            while ranges.len() > RANGES_MAX / 2 {
                ranges = merge(ranges, gap);
                gap = 4 * gap + 1;
            }

            self.recent = ranges.into();
            pairing.newest = pairing.newest.map(|(generation, _)| (generation, 0));
        }
    }
}

/// Sorts ranges, and joins those that are at most `gap` apart.
fn merge(mut ranges: Vec<Range<u64>>, gap: u64) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let is_close = next.start <= last.end + gap;
        if is_close {
            last.end = last.end.max(next.end);
        }
        is_close
    });

    ranges
}

#[cfg(test)]
mod tests {
    use block::Bufs;

    use super::*;

    fn write(history: &mut WriteHistory, block: u64) {
        history.record(&Request::new(Op::Discard, block * BLOCK_BYTES, BLOCK_BYTES), true);
    }

    fn write_label(history: &mut WriteHistory, copy: usize, generation: u64) {
        let label = serde_json::json!({ "generation": generation, "paired_generation": 0 });
        let block = checksums::encode_label(LABEL_OFFSETS[copy], &label).unwrap();

        history.record(&Request::write(LABEL_OFFSETS[copy], Bufs::from_iter([block]), false), true);
    }

    fn paired() -> WriteHistory {
        let mut history =
            WriteHistory::new([Some(LabelGenerations { generation: 1, paired_generation: 0 }); 2]);
        history.pair();
        history
    }

    /// Step 0 and 1 of every five write the two labels, and the others write the block with their number.
    fn run(steps: u64) -> WriteHistory {
        let mut history = paired();
        for step in 0..steps {
            match step % 5 {
                copy @ (0 | 1) => write_label(&mut history, copy as usize, 2 + step / 5),
                _ => write(&mut history, step),
            }
        }

        history
    }

    #[test]
    fn every_clone_is_recognized_or_lacks_only_listed_writes() {
        for loss in 0..30 {
            let mut survivor = run(loss);
            let listed = survivor.unpair();
            assert!(listed.len() <= 2);

            for cloned in 0..=loss {
                let mut clone = run(cloned);
                clone.unpair();
                let mut missed = (cloned..loss).filter(|step| step % 5 > 1);
                let is_recognized = clone.is_older_than(survivor.paired_generation());

                assert!(
                    is_recognized || missed.all(|block| listed.iter().any(|range| range.contains(&block)))
                );
                assert!(!is_recognized || cloned + 3 < loss, "a crash at {cloned} of {loss} is no clone");
            }
        }
    }

    #[test]
    fn labels_that_arrive_after_the_pairing_do_not_hide_a_clone() {
        let mut history = run(20);

        assert!(history.is_older_than(2));
        assert_eq!(history.paired_generation(), 0);
        history.unpair();
        assert!(!history.is_older_than(5));
        assert_eq!(history.paired_generation(), 4);
    }

    #[test]
    fn labels_without_a_peer_confirm_nothing() {
        let mut history = run(2);
        history.unpair();

        for generation in 3..9 {
            write_label(&mut history, 0, generation);
            write(&mut history, 7);
        }
        assert_eq!((history.paired_generation(), history.has_recent_writes()), (0, false));
    }

    #[test]
    fn many_writes_are_merged_and_none_is_forgotten() {
        let blocks = Vec::from_iter((0..RANGES_MAX as u64 + 9).map(|n| (1 << 20) + n * n % (1 << 31)));
        let mut history = paired();

        for block in &blocks {
            write(&mut history, *block);
        }

        assert!(history.recent.len() <= RANGES_MAX);
        let listed = history.unpair();
        for block in &blocks {
            assert!(listed[listed.partition_point(|range| range.end <= *block)].contains(block));
        }
    }
}
