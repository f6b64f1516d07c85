//! Tracks the initiators that may have devices for a target's LUNs, and with them cached data.
//!
//! An initiator that has lost its session keeps its devices, and recovers the session when it can. The devices are gone after a logout.
//! They are also gone if the initiator has closed its connection in good order and does not return, as when its process has exited: the
//! close shows that it can reach the target. After a reset, a timeout or a restart of the target, silence shows nothing.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base::text::folded;

/// The maximum number of sessions that are recorded for one initiator. With more, it counts as a holder until tracking restarts.
const SESSIONS_MAX: usize = 256;
/// How long an initiator that has closed its connection gets to return. This covers two of open-iscsi's login timeouts.
const RETURN_PERIOD: Duration = Duration::from_secs(35);

/// A session's ISID and portal group, which stay the same when it is recovered.
pub(super) type SessionPath = ([u8; 6], u16);

#[derive(Default)]
struct Holder {
    /// The sessions that are logged in, or have ended without a logout. Each has the time of its orderly close, if there was one.
    sessions: BTreeMap<SessionPath, Option<Instant>>,
    has_unrecorded_sessions: bool,
}

impl Holder {
    /// When its devices count as gone, unless it returns before.
    fn release_time(&self) -> Option<Instant> {
        let closes: Option<Vec<Instant>> = self.sessions.values().copied().collect();
        let last = closes.filter(|_| !self.has_unrecorded_sessions)?.into_iter().max()?;

        Some(last + RETURN_PERIOD)
    }
}

/// Why an initiator may have devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HolderState {
    /// It is logged in, or may have been cut off.
    Holding,
    /// It has closed all of its connections so recently that it may still return.
    Leaving,
}

/// The holders of each tracked target, by their folded names.
#[derive(Default)]
pub struct DeviceHolders(Mutex<BTreeMap<String, BTreeMap<String, Holder>>>);

fn key(name: &str) -> String {
    folded(name).collect()
}

impl DeviceHolders {
    /// Starts tracking a target, before it opens. The initiators in `earlier` may have had sessions, so each holds devices until it has
    /// logged in and left again.
    pub fn track<'a>(&self, target: &str, earlier: impl Iterator<Item = &'a String>) {
        let holders = earlier.map(|initiator| (key(initiator), Holder::default())).collect();
        base::lock(&self.0).insert(key(target), holders);
    }

    /// Stops tracking a target.
    pub fn forget(&self, target: &str) {
        base::lock(&self.0).remove(&key(target));
    }

    /// The initiators that may have devices, in lowercase. `None` if the target is not tracked.
    pub fn of(&self, target: &str, now: Instant) -> Option<BTreeMap<String, HolderState>> {
        let state = |(name, holder): (&String, &Holder)| match holder.release_time() {
            None => Some((name.clone(), HolderState::Holding)),
            Some(release) => (now < release).then(|| (name.clone(), HolderState::Leaving)),
        };

        Some(base::lock(&self.0).get(&key(target))?.iter().filter_map(state).collect())
    }

    pub(super) fn record_login(&self, target: &str, initiator: &str, path: SessionPath) {
        let mut targets = base::lock(&self.0);
        let Some(holders) = targets.get_mut(&key(target)) else { return };
        let holder = holders.entry(key(initiator)).or_default();

        // An initiator with a new ISID for each session would otherwise reach the limit.
        holder.sessions.retain(|_, closed| closed.is_none_or(|closed| closed.elapsed() < RETURN_PERIOD));
        if holder.sessions.len() < SESSIONS_MAX {
            holder.sessions.insert(path, None);
        } else {
            holder.has_unrecorded_sessions = true;
        }
    }

    pub(super) fn record_close(&self, target: &str, initiator: &str, path: SessionPath, now: Instant) {
        let mut targets = base::lock(&self.0);
        let holder = targets.get_mut(&key(target)).and_then(|holders| holders.get_mut(&key(initiator)));

        if let Some(closed) = holder.and_then(|holder| holder.sessions.get_mut(&path)) {
            *closed = Some(now);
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
        let names = || Vec::from_iter(holders.of("iqn.t", Instant::now()).unwrap().into_keys());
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

    #[test]
    fn orderly_close_releases_the_devices_unless_the_initiator_returns() {
        let holders = DeviceHolders::default();
        let path = ([1; 6], 1);
        let closed = Instant::now();
        let state = |now| holders.of("iqn.t", now).unwrap().remove("iqn.a");
        holders.track("iqn.t", [].iter());

        holders.record_login("iqn.t", "iqn.a", path);
        holders.record_close("iqn.t", "iqn.a", path, closed);
        assert_eq!([closed, closed + RETURN_PERIOD].map(state), [Some(HolderState::Leaving), None]);

        holders.record_login("iqn.t", "iqn.a", path);
        assert_eq!(state(closed + RETURN_PERIOD), Some(HolderState::Holding));
    }
}
