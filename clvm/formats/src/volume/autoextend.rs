//! The autoextend policy, which grows thin pools and snapshot stores before they fill up.

use crate::metadata::VolumeGroup;
use crate::volume::pv_selection::PvSelection;
use crate::volume::resize::{ExtendLv, extend};
use crate::volume::{ChangeContext, ChangeResult, SizeSpec};

/// `activation/thin_pool_autoextend_*`, or `snapshot_autoextend_*`, in percent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AutoextendPolicy {
    /// An LV that is fuller than this is extended. 100 disables the policy.
    pub threshold: u32,
    /// How much an LV grows, as a percentage of its size.
    pub percent: u32,
}

impl Default for AutoextendPolicy {
    fn default() -> AutoextendPolicy {
        AutoextendPolicy { threshold: 100, percent: 20 }
    }
}

impl AutoextendPolicy {
    /// Whether the policy is enabled.
    pub fn is_on(self) -> bool {
        self.threshold < 100 && self.percent > 0
    }

    /// Returns the new size of an LV that has `extents` extents, or `None` if it is large enough. `usage` is in hundredths of a
    /// percent.
    pub fn size(self, extents: u32, usage: u32) -> Option<u32> {
        let threshold = u64::from(self.threshold);
        let percent = u64::from(self.percent);
        if !self.is_on() || u64::from(usage) <= threshold * 100 || extents == 0 {
            return None;
        }

        // Apply the increment until the usage is below the threshold again.
        let mut new = u64::from(extents);
        let used = u64::from(extents) * u64::from(usage);
        while used > new * threshold.max(1) * 100 {
            new += (new * percent).div_ceil(100).max(1);
        }

        Some(u32::try_from(new).unwrap_or(u32::MAX))
    }
}

/// Extends an LV to this size.
///
/// # Errors
/// There is not enough free space.
pub fn grow(
    group: &VolumeGroup,
    name: &str,
    extents: u32,
    choice: PvSelection,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let size = SizeSpec::Extents(extents);
    extend(group, &ExtendLv { name, size, is_added: false, stripes: None, choice, allocation: None }, context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn autoextend_brings_usage_below_threshold() {
        let policy = AutoextendPolicy { threshold: 70, percent: 20 };
        assert_eq!(
            [policy.size(10, 7000), policy.size(10, 7001), policy.size(10, 10_000)],
            [None, Some(12), Some(15)]
        );
        assert_eq!(AutoextendPolicy { threshold: 100, ..policy }.size(10, 10_000), None);
        assert_eq!(AutoextendPolicy { percent: 0, ..policy }.size(10, 10_000), None);
    }
}
