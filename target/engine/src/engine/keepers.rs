//! Passes reservations and fences to the pools, which keep a copy on their disks for the case that their nodes are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use block::IoError;

/// What has changed.
pub enum KeptState {
    /// The node's fences.
    Fences,
    /// The reservations of the LUN with this WWN. The function returns their latest state file, if they must survive a power failure.
    Reservations(String, Box<dyn FnOnce() -> Option<String> + Send>),
}

/// Receives the result of storing a change.
pub type KeptCallback = Box<dyn FnOnce(Result<(), IoError>) + Send>;
/// Starts to store a change on a pool's disk, without blocking.
pub type Keeper = Arc<dyn Fn(KeptState, KeptCallback) + Send + Sync>;

/// A pool that keeps reservations and fences on its disk.
pub struct KeepingPool {
    /// The pool's name.
    pub name: String,
    /// Whether the pool is a service of this node's cluster.
    pub is_clustered: bool,
    /// The initiators that see one of its volumes.
    pub initiators: BTreeSet<String>,
    /// Stores a change.
    pub keeper: Keeper,
}

/// The pools that have been open on this node and have not stopped, by their targets.
#[derive(Default)]
pub struct Keepers(Mutex<BTreeMap<String, KeepingPool>>);

impl Keepers {
    /// Adds or updates a pool.
    pub fn set(&self, target: &str, pool: KeepingPool) {
        base::lock(&self.0).insert(target.to_lowercase(), pool);
    }

    /// Removes the pool `name`.
    pub fn remove(&self, name: &str) {
        base::lock(&self.0).retain(|_, pool| pool.name != name);
    }

    pub(super) fn of(&self, target: &str) -> Option<Keeper> {
        base::lock(&self.0).get(&target.to_lowercase()).map(|pool| Arc::clone(&pool.keeper))
    }

    /// Waits until the selected pools have stored this node's fences. The error names those that have not. Every open pool also stores
    /// them periodically.
    pub(super) fn store_fences(
        &self,
        is_selected: impl Fn(&KeepingPool) -> bool,
        until: Instant,
    ) -> Result<(), Vec<String>> {
        let mut pending: BTreeMap<String, Keeper> = base::lock(&self.0)
            .values()
            .filter(|pool| is_selected(pool))
            .map(|pool| (pool.name.clone(), Arc::clone(&pool.keeper)))
            .collect();

        let (sender, results) = std::sync::mpsc::sync_channel(pending.len());
        for (name, keeper) in &pending {
            let (name, sender) = (name.clone(), sender.clone());

            // The fence may have timed out.
            keeper(KeptState::Fences, Box::new(move |result| drop(sender.send((name, result)))));
        }
        drop(sender);

        while let Ok((name, result)) = results.recv_timeout(until.saturating_duration_since(Instant::now())) {
            if result.is_ok() {
                pending.remove(&name);
            }
        }

        if pending.is_empty() { Ok(()) } else { Err(pending.into_keys().collect()) }
    }
}
