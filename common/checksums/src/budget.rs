//! Limits the checksums that flushes wait for. On a busy disk, written blocks stay declared until a checkpoint.

use std::time::Duration;

/// The cost of a write to the store that takes [`FULL_COST_TIME`] or longer. A faster one costs less, down to 1.
const FULL_COST: u32 = 16;
const FULL_COST_TIME: Duration = Duration::from_micros(250);
/// The most that a burst is charged, and what each checkpoint gives back.
const SPENT_MAX: u32 = 2048 * FULL_COST;
const REFILL: u32 = 512 * FULL_COST;
/// Flushes wait for checksums only during this part of a burst.
const SETTLING_SPENT_MAX: u32 = 256 * FULL_COST;
/// A disk is quiet if it gets at most this many writes between two checkpoints.
const QUIET_WRITES_MAX: u32 = 512;

#[derive(Default)]
pub(crate) struct Budget {
    spent: u32,
    /// The data writes since the last checkpoint.
    writes: u32,
}

impl Budget {
    /// How many pages can be written for flushes.
    pub fn spare_pages(&self) -> usize {
        (SETTLING_SPENT_MAX.saturating_sub(self.spent) / FULL_COST) as usize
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
    fn faster_store_settles_more_flushes() {
        let writes_until_busy = |micros| {
            let mut budget = Budget::default();

            (1..).find(|_| {
                budget.spend(Some(Duration::from_micros(micros)));
                budget.spare_pages() == 0
            })
        };

        assert_eq!([10_000, 125, 1].map(writes_until_busy), [Some(256), Some(511), Some(4081)]);
    }
}
