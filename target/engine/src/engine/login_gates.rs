//! Lets a pool defer the logins for which its access list may be outdated.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// Decides whether a target's access list and accounts can judge a login.
pub trait LoginGate: Send + Sync {
    /// If this is false, the initiator is told to retry. It must not wait.
    fn admits(&self, initiator: &str) -> bool;

    /// Whether the target is known to lack a change of the initiator's access. An NVMe host connects before the target exists, so its
    /// path waits for this instead.
    fn is_outdated(&self, _initiator: &str) -> bool {
        false
    }
}

/// The gates, by their targets' names in lower case.
#[derive(Default)]
pub struct LoginGates(Mutex<BTreeMap<String, Arc<dyn LoginGate>>>);

impl LoginGates {
    /// Adds or replaces a target's gate.
    pub fn set(&self, target: &str, gate: Arc<dyn LoginGate>) {
        base::lock(&self.0).insert(target.to_lowercase(), gate);
    }

    /// Removes a target's gate.
    pub fn remove(&self, target: &str) {
        base::lock(&self.0).remove(&target.to_lowercase());
    }

    fn get(&self, target: &str) -> Option<Arc<dyn LoginGate>> {
        base::lock(&self.0).get(&target.to_lowercase()).cloned()
    }

    pub(super) fn admit(&self, target: &str, initiator: &str) -> bool {
        self.get(target).is_none_or(|gate| gate.admits(initiator))
    }

    pub(super) fn is_outdated(&self, target: &str, initiator: &str) -> bool {
        self.get(target).is_some_and(|gate| gate.is_outdated(initiator))
    }
}
