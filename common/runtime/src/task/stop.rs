//! A stop request that interrupts sleeps.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use base::lock;

/// A stop request. All clones share it, and it cannot be withdrawn.
#[derive(Clone, Debug, Default)]
pub struct StopSignal(Arc<(Mutex<bool>, Condvar)>);

impl StopSignal {
    /// Requests the stop, and wakes all sleepers.
    pub fn stop(&self) {
        let (stopped, changed) = &*self.0;
        *lock(stopped) = true;
        changed.notify_all();
    }

    /// Whether a stop was requested.
    pub fn is_stopped(&self) -> bool {
        *lock(&self.0.0)
    }

    /// Waits at most `timeout` for a stop request. Returns whether there is one.
    #[must_use]
    pub fn wait(&self, timeout: Duration) -> bool {
        let (stopped, changed) = &*self.0;
        let woken = changed.wait_timeout_while(lock(stopped), timeout, |stopped| !*stopped);
        *woken.unwrap_or_else(PoisonError::into_inner).0
    }
}
