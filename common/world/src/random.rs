//! Random choices, based on any source of random numbers.

use std::time::Duration;

use base::Entropy;

/// Helpers for random choices, implemented for every entropy source.
pub trait RandomExt: Entropy {
    /// Returns true with a probability of 1 in `n`.
    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns true with a probability of `n` in 1000.
    fn permille(&mut self, n: u64) -> bool {
        self.below(1000) < n
    }

    /// Picks a random element. The slice must not be empty.
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Returns a random duration from `min` to `max`, inclusive.
    fn time(&mut self, min: Duration, max: Duration) -> Duration {
        let spread = max.saturating_sub(min).as_nanos() as u64;
        min + Duration::from_nanos(self.below(spread + 1))
    }
}

impl<E: Entropy + ?Sized> RandomExt for E {}
