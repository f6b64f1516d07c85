//! When the directory entries that depend on one glock have expired.

use base::Mono;

/// The cached entries under one glock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DentryLeases {
    /// No entry is valid after this time.
    until: Mono,
    /// The number of entries since `counted_since` whose timeouts the kernel may not have started.
    unstarted: u64,
    counted_since: Mono,
}

impl DentryLeases {
    pub fn expiry(self) -> Mono {
        self.until
    }

    /// Adds an entry that expires by `until`, even if its timeout starts late.
    pub fn grant(&mut self, now: Mono, until: Mono) {
        self.merge(DentryLeases { until, unstarted: 1, counted_since: now }, now);
    }

    /// Adds the entries of another glock. Their timeouts are never reported as started.
    pub fn merge(&mut self, other: DentryLeases, now: Mono) {
        if self.until <= now {
            *self = DentryLeases { until: self.until, unstarted: 0, counted_since: now };
        }

        self.until = self.until.max(other.until);
        self.unstarted = self.unstarted.saturating_add(other.unstarted);
    }

    /// Records that the timeout of an entry from `granted_at` is running. Running timeouts end by `until`.
    pub fn mark_started(&mut self, granted_at: Mono, until: Mono) {
        if granted_at < self.counted_since || self.unstarted == 0 {
            return;
        }

        self.unstarted -= 1;
        if self.unstarted == 0 {
            self.shorten(until);
        }
    }

    pub fn shorten(&mut self, until: Mono) {
        self.until = self.until.min(until);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(millis: u64) -> Mono {
        Mono::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn expiry_advances_only_when_all_timeouts_have_started() {
        let mut leases = DentryLeases::default();
        leases.grant(at(1), at(1001));
        leases.grant(at(2), at(1002));

        leases.mark_started(at(2), at(53));
        assert_eq!(leases.expiry(), at(1002));

        leases.mark_started(at(1), at(54));
        assert_eq!(leases.expiry(), at(54));
    }

    #[test]
    fn late_report_of_an_expired_entry_does_not_count_for_a_new_one() {
        let mut leases = DentryLeases::default();
        leases.grant(at(1), at(1001));
        leases.grant(at(2000), at(3000));

        leases.mark_started(at(1), at(2051));
        assert_eq!(leases.expiry(), at(3000));

        leases.mark_started(at(2000), at(2052));
        assert_eq!(leases.expiry(), at(2052));
    }

    #[test]
    fn moved_entry_keeps_its_expiry() {
        let [mut from, mut to] = [DentryLeases::default(); 2];
        from.grant(at(1), at(1001));
        to.grant(at(2), at(1002));
        to.merge(from, at(3));

        to.mark_started(at(2), at(54));
        assert!(to.expiry() >= at(1001));
    }
}
