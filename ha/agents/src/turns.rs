//! Serializes the calls for each instance.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

#[derive(Default)]
pub struct Turns {
    taken: Mutex<BTreeSet<String>>,
    given_back: Condvar,
}

/// An instance's lock, which is released on drop.
pub struct Turn(Arc<Turns>, String);

impl Turns {
    pub fn take(self: &Arc<Self>, instance: String, limit: Duration) -> Option<Turn> {
        let taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.given_back.wait_timeout_while(taken, limit, |taken| taken.contains(&instance));
        let (mut taken, _) = waited.unwrap_or_else(PoisonError::into_inner);
        taken.insert(instance.clone()).then(|| Turn(self.clone(), instance))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.taken.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.1);
        self.0.given_back.notify_all();
    }
}
