//! Sequence numbers, which give a total order to a device's writes and acknowledgements across the two sockets.

use std::collections::BTreeSet;

use replicator_formats::wire::Seq;

/// Maximum number of sequence numbers that are tracked after a gap. A peer cannot have more than this in flight.
const OUT_OF_ORDER_MAX: usize = 65_536;

/// The peer's sequence numbers that this node has seen.
#[derive(Debug, Default)]
pub struct SeenSequences {
    /// All numbers up to this one have been seen.
    contiguous_end: Seq,
    /// Later numbers that have been seen, without wraparound.
    out_of_order: BTreeSet<u64>,
    /// `contiguous_end` without wraparound.
    unwrapped_end: u64,
}

/// More sequence numbers are missing than a peer can have in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("sequence number {0:?} is too far ahead: too many earlier ones are missing")]
pub struct SequenceGapError(pub Seq);

impl SeenSequences {
    /// Records a received sequence number.
    ///
    /// # Errors
    /// Too many earlier numbers are missing.
    pub fn record(&mut self, seq: Seq) -> Result<(), SequenceGapError> {
        let distance = seq.0.wrapping_sub(self.contiguous_end.0);

        // A duplicate or an old number.
        if distance == 0 || distance > u32::MAX / 2 {
            return Ok(());
        }
        if self.out_of_order.len() >= OUT_OF_ORDER_MAX {
            return Err(SequenceGapError(seq));
        }

        self.out_of_order.insert(self.unwrapped_end + u64::from(distance));
        while self.out_of_order.first() == Some(&(self.unwrapped_end + 1)) {
            self.out_of_order.pop_first();
            self.unwrapped_end += 1;
            self.contiguous_end = self.contiguous_end.next();
        }
        Ok(())
    }

    /// Whether all numbers before `seq` have been seen.
    pub fn has_all_before(&self, seq: Seq) -> bool {
        !seq.is_after(self.contiguous_end.next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_gap_blocks_until_filled() {
        let mut seen = SeenSequences::default();
        assert!(seen.has_all_before(Seq(1)) && !seen.has_all_before(Seq(2)));

        seen.record(Seq(3)).unwrap();
        seen.record(Seq(1)).unwrap();
        assert!(seen.has_all_before(Seq(2)) && !seen.has_all_before(Seq(4)));

        seen.record(Seq(2)).unwrap();
        seen.record(Seq(2)).unwrap();
        assert!(seen.has_all_before(Seq(4)) && !seen.has_all_before(Seq(5)));
    }

    #[test]
    fn sequence_numbers_wrap_around() {
        let mut seen = SeenSequences { contiguous_end: Seq(u32::MAX - 1), ..SeenSequences::default() };
        for seq in [Seq(0), Seq(u32::MAX), Seq(1)] {
            seen.record(seq).unwrap();
        }

        assert!(seen.has_all_before(Seq(2)) && !seen.has_all_before(Seq(3)));
    }

    #[test]
    fn out_of_order_sequence_numbers_are_bounded() {
        let mut seen = SeenSequences::default();
        let refused = (0..).map(|n| Seq(2 + 2 * n)).find_map(|seq| seen.record(seq).err());
        assert_eq!(refused, Some(SequenceGapError(Seq(2 + 2 * OUT_OF_ORDER_MAX as u32))));
    }
}
