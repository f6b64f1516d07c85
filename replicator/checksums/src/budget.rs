//! Limits the writes to the store that requests wait for. A busy disk gives up precision instead of speed.

use std::time::Duration;

/// The cost of a write to the store that takes [`FULL_COST_TIME`] or longer. A faster one costs less, down to 1.
const FULL_COST: u32 = 16;
const FULL_COST_TIME: Duration = Duration::from_micros(250);
/// What a burst may spend, and what each checkpoint gives back.
const SPENT_MAX: u32 = 2048 * FULL_COST;
const REFILL: u32 = 512 * FULL_COST;
/// The part of a burst that is spent on single blocks.
const EXACT_SPENT_MAX: u32 = 256 * FULL_COST;
/// A disk is quiet if it gets at most this many writes between two checkpoints.
const QUIET_WRITES_MAX: u32 = 512;

/// What a write declares as possibly written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precision {
    /// Its own blocks.
    Block,
    /// The aligned 64 KiB around them, which in a pool belong to the same volume.
    Chunk,
    /// Its regions.
    Region,
}

#[derive(Default)]
pub(crate) struct Budget {
    spent: u32,
    /// The data writes since the last checkpoint.
    writes: u32,
}

impl Budget {
    pub fn precision(&self) -> Precision {
        match self.spent {
            ..EXACT_SPENT_MAX => Precision::Block,
            EXACT_SPENT_MAX..SPENT_MAX => Precision::Chunk,
            SPENT_MAX.. => Precision::Region,
        }
    }

    /// How many pages can be written before the precision drops below a block.
    pub fn spare_pages(&self) -> usize {
        (EXACT_SPENT_MAX.saturating_sub(self.spent) / FULL_COST) as usize
    }

    pub fn count_write(&mut self) {
        self.writes = self.writes.saturating_add(1);
    }

    /// Pays for a write to the store. Without a measured time, it counts as slow.
    pub fn spend(&mut self, elapsed: Option<Duration>) {
        let elapsed = elapsed.unwrap_or(FULL_COST_TIME).min(FULL_COST_TIME);
        let cost = (elapsed * FULL_COST).as_nanos() / FULL_COST_TIME.as_nanos();

        self.spent = SPENT_MAX.min(self.spent + cost.max(1) as u32);
    }

    /// Starts the interval until the next checkpoint, and returns whether the disk was quiet in the last one.
    pub fn refill(&mut self) -> bool {
        self.spent = self.spent.saturating_sub(REFILL);

        std::mem::take(&mut self.writes) <= QUIET_WRITES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faster_store_stays_precise_for_more_writes() {
        let writes_until_coarse = |micros| {
            let mut budget = Budget::default();

            (1..).find(|_| {
                budget.spend(Some(Duration::from_micros(micros)));
                budget.precision() == Precision::Region
            })
        };

        assert_eq!([10_000, 125, 1].map(writes_until_coarse), [Some(2048), Some(4096), Some(32_768)]);
    }
}
