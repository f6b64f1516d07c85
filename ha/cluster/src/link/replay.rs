//! Replay detection for datagrams.

const WORDS: usize = 32;
/// The size of the reordering window. Older datagrams count as already seen.
const WINDOW_SIZE: u64 = 64 * WORDS as u64;

/// A sliding window over datagram numbers, as in RFC 4303 3.4.3.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplayWindow {
    /// One more than the highest number seen.
    end: u64,
    seen: [u64; WORDS],
}

impl ReplayWindow {
    fn bit_position(number: u64) -> (usize, u64) {
        ((number / 64) as usize % WORDS, 1 << (number % 64))
    }

    /// Whether `number` is known not to have been received yet.
    pub fn is_new(&self, number: u64) -> bool {
        let (word, bit) = Self::bit_position(number);
        number >= self.end || (self.end - number <= WINDOW_SIZE - 64 && self.seen[word] & bit == 0)
    }

    /// Records the number of an authentic datagram.
    pub fn mark(&mut self, number: u64) {
        if number >= self.end {
            // Clear the words between the old end and the new one for reuse.
            let old = self.end.div_ceil(64);
            let new = number / 64;
            let first = old.max((new + 1).saturating_sub(WORDS as u64));
            for word in first..=new {
                self.seen[word as usize % WORDS] = 0;
            }

            self.end = number.saturating_add(1);
        }

        let (word, bit) = Self::bit_position(number);
        self.seen[word] |= bit;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use base::Entropy;
    use base::random::SeededRandom;

    use super::*;

    #[test]
    fn replay_window_rejects_duplicate_and_old_numbers() {
        let mut random = SeededRandom::new(1);
        let mut replay = ReplayWindow::default();
        let mut seen = BTreeSet::new();
        let mut top = 0_u64;
        let mut accepted = 0;

        for _ in 0..200_000 {
            let number = match random.below(1000) {
                0 => top + random.below(5000),
                1..500 => top + random.below(4),
                _ => top.saturating_sub(random.below(2500)),
            };

            let new = replay.is_new(number);
            assert!(!new || !seen.contains(&number), "{number} was accepted twice; the highest is {top}");
            assert!(
                new || seen.contains(&number) || top - number >= WINDOW_SIZE - 64,
                "{number} was rejected; the highest is {top}"
            );

            if new {
                replay.mark(number);
                seen.insert(number);
                top = top.max(number);
                accepted += 1;
            }
        }

        assert!(accepted > 50_000);
    }

    #[test]
    fn maximum_sequence_number_does_not_overflow() {
        let mut replay = ReplayWindow::default();
        replay.mark(u64::MAX - 1);
        assert!(!replay.is_new(u64::MAX - 1) && !replay.is_new(3) && replay.is_new(u64::MAX));
    }
}
