//! Locks, which keep a snapshot from being deleted or replaced until a time.
//!
//! [`Planner::protect_locked_snapshots`] checks the changes of every transaction, so no kind of edit can forget a lock.

use std::collections::BTreeMap;

use time::UtcDateTime;

use crate::api::SnapshotName;
use crate::transaction::Planner;
use crate::{Catalog, Change, ErrorKind, PoolError, PoolResult, Snapshot};

/// The longest time for which one request can lock a snapshot. It bounds the harm of a mistyped year.
pub const LOCK_SECONDS_MAX: u64 = 3653 * 86_400;

fn utc_text(unix: u64) -> String {
    match i64::try_from(unix).ok().and_then(|unix| UtcDateTime::from_unix_timestamp(unix).ok()) {
        Some(time) => {
            format!("{} {:02}:{:02}:{:02} UTC", time.date(), time.hour(), time.minute(), time.second())
        }
        None => format!("Unix time {unix}"),
    }
}

fn locked((volume, name): &(String, String), snapshot: &Snapshot, consequence: &str) -> PoolError {
    let until = utc_text(snapshot.locked_until);

    ErrorKind::InUse.error(format!("snapshot {volume}@{name} is locked until {until}, so {consequence}"))
}

impl Snapshot {
    /// Whether it has a lock at the Unix time `now`.
    pub fn is_locked(&self, now: u64) -> bool {
        now < self.locked_until
    }
}

impl Catalog {
    /// Fails if the pool has a locked snapshot. `consequence` completes the message.
    pub fn check_unlocked(&self, now: u64, consequence: &str) -> PoolResult {
        let longest = self.snapshots.iter().max_by_key(|(_, snapshot)| snapshot.locked_until);

        match longest.filter(|(_, snapshot)| snapshot.is_locked(now)) {
            Some((key, snapshot)) => Err(locked(key, snapshot, consequence)),
            None => Ok(()),
        }
    }
}

impl Planner<'_> {
    pub fn lock_snapshot(&mut self, name: &SnapshotName, until: u64) -> PoolResult {
        let key = (name.volume.clone(), name.name.clone());
        let snapshot = self.catalog.snapshot(&name.volume, &name.name)?;
        let now = self.context.now;

        if until <= now || until - now > LOCK_SECONDS_MAX {
            return Err(ErrorKind::Refused.error(format!(
                "cannot lock a snapshot until {}: expected a time within the next 10 years",
                utc_text(until)
            )));
        }
        if until < snapshot.locked_until {
            return Err(locked(&key, snapshot, "its lock can only be extended"));
        }

        if until > snapshot.locked_until {
            self.change(Change::Snapshot(key, Some(Snapshot { locked_until: until, ..snapshot.clone() })));
        }
        Ok(())
    }

    /// Refuses a transaction after which the device of a locked snapshot would lack that lock. A rename only moves the record.
    pub fn protect_locked_snapshots(&self) -> PoolResult {
        let changed = self.transaction.changes.iter().filter_map(|change| match change {
            Change::Snapshot(key, new) => Some((key, new)),
            _ => None,
        });
        let results = BTreeMap::from_iter(changed);
        let locks = BTreeMap::from_iter(
            results.values().copied().flatten().map(|new| (new.device, new.locked_until)),
        );

        for key in results.keys() {
            if let Some(old) = self.catalog.snapshots.get(*key)
                && old.is_locked(self.context.now)
                && locks.get(&old.device).is_none_or(|until| *until < old.locked_until)
            {
                return Err(locked(key, old, "it cannot be deleted or replaced"));
            }
        }

        Ok(())
    }
}
