//! Tracks the initiators that may have devices for a target's LUNs, and with them cached data.
//!
//! An initiator whose session has ended without a logout keeps its devices, and recovers the session when it can. So only a logout
//! shows that the devices are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use base::text::folded;

/// The maximum number of sessions that are recorded for one initiator. With more, it counts as a holder until tracking restarts.
const SESSIONS_MAX: usize = 256;

/// A session's ISID and portal group, which stay the same when it is recovered.
pub(super) type SessionPath = ([u8; 6], u16);

#[derive(Default)]
struct Holder {
    /// The sessions that are logged in, or have ended without a logout.
    sessions: BTreeSet<SessionPath>,
    has_unrecorded_sessions: bool,
}

/// The holders of each tracked target, by their folded names.
#[derive(Default)]
pub struct DeviceHolders(Mutex<BTreeMap<String, BTreeMap<String, Holder>>>);

fn key(name: &str) -> String {
    folded(name).collect()
}

impl DeviceHolders {
    /// Starts tracking a target, before it opens. The initiators in `earlier` may have had sessions, so each holds devices until its next
    /// logout.
    pub fn track<'a>(&self, target: &str, earlier: impl Iterator<Item = &'a String>) {
        let holders = earlier.map(|initiator| (key(initiator), Holder::default())).collect();
        base::lock(&self.0).insert(key(target), holders);
    }

    /// Stops tracking a target.
    pub fn forget(&self, target: &str) {
        base::lock(&self.0).remove(&key(target));
    }

    /// The initiators that may have devices, in lowercase. `None` if the target is not tracked.
    pub fn of(&self, target: &str) -> Option<BTreeSet<String>> {
        Some(base::lock(&self.0).get(&key(target))?.keys().cloned().collect())
    }

    pub(super) fn record_login(&self, target: &str, initiator: &str, path: SessionPath) {
        let mut targets = base::lock(&self.0);
        let Some(holders) = targets.get_mut(&key(target)) else { return };
        let holder = holders.entry(key(initiator)).or_default();

        if holder.sessions.len() < SESSIONS_MAX {
            holder.sessions.insert(path);
        } else {
            holder.has_unrecorded_sessions = true;
        }
    }

    pub(super) fn record_logout(&self, target: &str, initiator: &str, path: SessionPath) {
        let mut targets = base::lock(&self.0);
        let Some(holders) = targets.get_mut(&key(target)) else { return };
        let Some(holder) = holders.get_mut(&key(initiator)) else { return };

        holder.sessions.remove(&path);
        if holder.sessions.is_empty() && !holder.has_unrecorded_sessions {
            holders.remove(&key(initiator));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initiator_holds_devices_until_each_of_its_sessions_has_logged_out() {
        let holders = DeviceHolders::default();
        let names = || Vec::from_iter(holders.of("iqn.t").unwrap());
        let [lost, other] = [([1; 6], 1), ([2; 6], 1)];
        holders.track("iqn.t", ["iqn.earlier".to_owned()].iter());

        holders.record_login("iqn.t", "IQN.a", lost);
        holders.record_login("iqn.t", "iqn.a", other);
        holders.record_logout("iqn.t", "iqn.a", other);
        assert_eq!(names(), ["iqn.a", "iqn.earlier"]);

        for initiator in ["iqn.a", "iqn.earlier"] {
            holders.record_login("iqn.t", initiator, lost);
            holders.record_logout("iqn.t", initiator, lost);
        }
        assert!(names().is_empty());
    }
}
