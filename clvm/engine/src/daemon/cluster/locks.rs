//! Takes, converts and releases the DLM locks of VGs and LVs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::lock;
use ha_engine::locks::api::{HeldLockRef, LockParty, TakeLockRequest};
use ha_engine::locks::{LockManager, LockManagerError};
use ha_locks::{LockRefusal, Mode};

use super::link::{PEER_REPLY_TIMEOUT, POLL_INTERVAL, SUSPENSION_TIMEOUT, VolumeClusterLink};
use crate::VolumeError;

impl VolumeClusterLink {
    pub fn manager(&self) -> Result<Arc<LockManager>, VolumeError> {
        self.host.lock_manager()
    }

    /// Requests a lock, and retries after two kinds of temporary failure: the brief suspension that every membership change
    /// causes, and a lock that a failed node holds until it is fenced.
    fn acquire_lock_with_retry<T>(
        &self,
        (lockspace, name): &LockName,
        (own_lock, timeout): (Option<u64>, Duration),
        attempt: impl Fn(&LockManager, Duration) -> Result<T, LockManagerError>,
    ) -> Result<T, VolumeError> {
        let manager = self.manager()?;
        let other_holders = || {
            let me = manager.me().0;
            let mut holders = manager
                .explain_contention(lockspace, name)
                .map(|contention| contention.holders)
                .unwrap_or_default();

            holders.retain(|party| (party.node, Some(party.lock)) != (me, own_lock));
            holders
        };

        let started = Instant::now();
        let first_result = loop {
            match attempt(&manager, timeout) {
                Err(LockManagerError::Refused(LockRefusal::NoQuorum))
                    if started.elapsed() < SUSPENSION_TIMEOUT =>
                {
                    std::thread::sleep(POLL_INTERVAL);
                }
                result => break result,
            }
        };

        let result = match first_result {
            Err(LockManagerError::Busy(_)) if other_holders().iter().any(|party| party.is_awaiting_fence) => {
                attempt(&manager, PEER_REPLY_TIMEOUT)
            }
            result => result,
        };

        result.map_err(|error| match error {
            LockManagerError::Busy(_) => {
                VolumeError::busy(format!("in use on {}", LockParty::describe_first_holder(&other_holders())))
            }
            error => VolumeError::new(error.to_string()),
        })
    }

    /// Checks that this node holds a valid lease. A node that was paused may receive the grant of a lock that has since passed to
    /// another node.
    fn check_lease(&self) -> Result<(), VolumeError> {
        let message = "this node's cluster partition has no quorum";
        if self.wait_for_valid_lease() { Ok(()) } else { Err(VolumeError::new(message)) }
    }

    pub fn lock(&self, name: &LockName, mode: Mode, timeout: Duration) -> Result<(String, u64), VolumeError> {
        let handover_guard = self.manager()?.handover_guard().map_err(|e| VolumeError::new(e.to_string()))?;
        lock(&self.handover_guard).get_or_insert(handover_guard);

        let held = self.acquire_lock_with_retry(name, (None, timeout), |manager, timeout| {
            let (lockspace, name) = name.clone();
            let timeout_ms = timeout.as_millis() as u64;
            let pid = std::process::id();
            manager.lock(&TakeLockRequest { lockspace, name, mode, timeout_ms, pid })
        })?;

        let lock = (name.0.clone(), held.lock);
        self.check_lease().inspect_err(|_| self.unlock(lock.clone())).map(|()| lock)
    }

    /// Converts a lock to another mode. If other holders prevent that, the lock keeps its mode. Returns false if the lock was
    /// lost.
    pub fn convert(&self, name: &LockName, lock: u64, (old, new): (Mode, Mode)) -> Result<bool, VolumeError> {
        let convert = |manager: &LockManager, mode: Mode, timeout: Duration| {
            is_held_after(manager.convert((&name.0, lock), &name.1, mode, timeout), mode)
        };

        let is_held =
            self.acquire_lock_with_retry(name, (Some(lock), Duration::ZERO), |manager, timeout| {
                convert(manager, new, timeout)
            })?;

        if new == Mode::Cr {
            // A down-conversion needs no lease, and cannot be undone once another node has the lock.
            return Ok(is_held);
        }

        self.check_lease().inspect_err(|_| {
            let reverted = self.manager().map(|manager| convert(&manager, old, Duration::ZERO));
            if !matches!(reverted, Ok(Ok(_))) {
                tracing::warn!("cannot restore the mode of a volume lock; it blocks other nodes unnecessarily until it is released");
            }
        })?;
        Ok(is_held)
    }

    pub fn unlock(&self, (lockspace, lock): (String, u64)) {
        let held = HeldLockRef { lockspace, lock, value: None };
        let unlock = |manager: &LockManager| match manager.unlock(&held) {
            Err(LockManagerError::Refused(LockRefusal::Busy)) => manager.abandon(&held),
            result => result,
        };

        if let Err(e) = self.manager().and_then(|m| unlock(&m).map_err(|e| VolumeError::new(e.to_string()))) {
            tracing::warn!(error = %e, "cannot release a volume lock");
        }
    }
}

/// Interprets the result of a conversion to `mode`. Returns false if the lock was lost.
fn is_held_after(result: Result<(), LockManagerError>, mode: Mode) -> Result<bool, LockManagerError> {
    match result {
        Err(LockManagerError::Refused(LockRefusal::Unknown) | LockManagerError::Lost(_)) => Ok(false),
        // A down-conversion takes effect even if its reply times out, so the lock must no longer count as exclusive.
        Err(LockManagerError::Failed(_)) if mode == Mode::Cr => Ok(true),
        result => result.map(|()| true),
    }
}

/// A lockspace, and a resource name in it.
pub type LockName = (String, String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unanswered_conversion_never_leaves_a_lock_recorded_as_exclusive() {
        let timeout = || Err(LockManagerError::Failed(ha_engine::locks::LockFailure::NoReply));
        assert_eq!(is_held_after(timeout(), Mode::Cr), Ok(true));
        assert!(is_held_after(timeout(), Mode::Ex).is_err());
    }
}
