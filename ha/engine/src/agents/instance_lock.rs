//! Serializes the calls for each instance.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

#[derive(Default)]
pub struct InstanceLocks {
    locked: Mutex<BTreeSet<String>>,
    released: Condvar,
}

/// An instance's lock, which is released on drop.
pub struct InstanceGuard(Arc<InstanceLocks>, String);

impl InstanceLocks {
    pub fn acquire(self: &Arc<Self>, instance: String, limit: Duration) -> Option<InstanceGuard> {
        let locked = base::lock(&self.locked);
        let waited = self.released.wait_timeout_while(locked, limit, |locked| locked.contains(&instance));
        let (mut locked, _) = waited.unwrap_or_else(PoisonError::into_inner);
        locked.insert(instance.clone()).then(|| InstanceGuard(self.clone(), instance))
    }
}

impl Drop for InstanceGuard {
    fn drop(&mut self) {
        base::lock(&self.0.locked).remove(&self.1);
        self.0.released.notify_all();
    }
}
