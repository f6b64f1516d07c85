//! The percentage that a nearly full pool reports. It ignores small decreases, so that a pool whose usage hovers does not
//! repeat its warning.

use std::cell::Cell;

/// From this usage of data or metadata on, the pool reports a problem.
pub(crate) const WARNING_PERCENT: u64 = 80;
/// The smallest decrease that is reported.
const STEP_PERCENT: u64 = 3;

/// The last reported percentage, or 0 without a warning.
#[derive(Default)]
pub(crate) struct FillLevel(Cell<u64>);

impl FillLevel {
    /// The percentage to warn of, if any.
    pub fn warning(&self, used: u64, total: u64) -> Option<u64> {
        let percent = (used * 100).checked_div(total).unwrap_or(100);
        let reported = self.0.get();

        if percent > reported || percent + STEP_PERCENT <= reported {
            self.0.set(if percent >= WARNING_PERCENT { percent } else { 0 });
        }

        Some(self.0.get()).filter(|percent| *percent > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hovering_usage_keeps_one_warning() {
        let level = FillLevel::default();
        let reports = [79, 80, 79, 80, 78, 77, 79, 91, 90, 91, 85].map(|used| level.warning(used, 100));

        assert_eq!(reports.map(Option::unwrap_or_default), [0, 80, 80, 80, 80, 0, 0, 91, 91, 91, 85]);
    }
}
