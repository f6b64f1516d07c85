//! Weighted round robin. Each pass over the list picks the servers whose weight is at least the pass's level.

pub(crate) fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// The state of wrr. Levels go from `first_level` down to 1 in steps of `step`, and then start again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wrr {
    /// Number of servers that the current pass has gone past.
    pub position: usize,
    /// The level of the current pass.
    pub level: u32,
    /// The greatest common divisor of the weights.
    pub step: u32,
    /// The first level, or 0 if no server has a weight.
    pub first_level: u32,
}

impl Wrr {
    /// Restarts the pass at about its previous level. Call this when a server is added, removed or set (even to the same values),
    /// or when the scheduler is new.
    pub fn changed(&mut self, weights: &[u32]) {
        self.position = 0;
        self.step = weights.iter().copied().fold(0, gcd).max(1);
        self.first_level = weights.iter().max().map_or(0, |max_weight| max_weight - (self.step - 1));

        if self.level == 0 || self.level > self.first_level {
            self.level = self.first_level;
        } else if self.step > 1 {
            self.level = self.level / self.step * self.step + 1;
        }
    }

    /// Picks the next server from a list of length `servers`, and returns its index. `weight` must return 0 for an overloaded server.
    pub fn pick(&mut self, servers: usize, weight: impl Fn(usize) -> u32) -> Option<usize> {
        if self.first_level == 0 {
            return None;
        }

        let first = |from, level| (from..servers).find(|index| weight(*index) >= level);
        let mut found = first(self.position, self.level);
        if found.is_none() {
            let max_weight = (0..servers).map(&weight).max().unwrap_or(0);
            if max_weight == 0 {
                if self.position == 0 || self.level > self.step {
                    self.position = 0;
                    self.level = self.first_level;
                }
                return None;
            }

            // Jump directly past the levels that only overloaded servers reach, because there may be billions of them.
            let next = if self.level > self.step { self.level - self.step } else { self.first_level };
            self.level = next.min((max_weight - 1) / self.step * self.step + 1);
            found = first(0, self.level);
        }

        self.position = found? + 1;
        found
    }

    /// Returns one full cycle as pairs of level and server index, assuming that no server is overloaded. Its length is the sum of
    /// the weights divided by their greatest common divisor.
    pub fn order(weights: &[u32]) -> impl Iterator<Item = (u32, usize)> {
        let mut wrr = Wrr::default();
        wrr.changed(weights);

        let length: u64 = weights.iter().map(|weight| u64::from(weight / wrr.step)).sum();
        (0..length).map_while(move |_| {
            let index = wrr.pick(weights.len(), |index| weights[index])?;
            Some((wrr.level, index))
        })
    }
}
