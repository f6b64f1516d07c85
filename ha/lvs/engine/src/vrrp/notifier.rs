//! Runs notify scripts: in order within one instance or group, and concurrently across them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use base::lock;
use lvs_core::model::desired::Script;
use runtime::task;

/// Maximum number of queued scripts per instance or group.
const QUEUED_SCRIPTS_MAX: usize = 64;

/// The queued scripts by instance or group name, and a condition variable that is notified when a queue has finished. The map has an
/// entry for a name while that name's thread is running.
type Queues = (Mutex<BTreeMap<String, VecDeque<Script>>>, Condvar);

#[derive(Default)]
pub struct Notifier(Arc<Queues>);

impl Notifier {
    pub fn run(&self, name: &str, script: Script) {
        match lock(&self.0.0).entry(name.to_owned()) {
            Entry::Occupied(mut queue) => {
                // Drop the oldest script, because the newest reports the current state.
                if queue.get().len() >= QUEUED_SCRIPTS_MAX {
                    queue.get_mut().pop_front();
                    tracing::warn!(%name, limit = QUEUED_SCRIPTS_MAX, "vrrp: notify script queue is full; dropping the oldest script");
                }
                queue.get_mut().push_back(script);
            }
            Entry::Vacant(entry) => {
                let queues = self.0.clone();
                let owner = name.to_owned();
                match task::detach("vrrp-notify", move || run_script_queue(&queues, &owner)) {
                    Ok(()) => drop(entry.insert([script].into())),
                    Err(e) => tracing::warn!(%name, error = %e, "vrrp: cannot run notify script"),
                }
            }
        }
    }

    /// Waits until all scripts have finished, or `limit` has passed.
    pub fn wait(&self, limit: Duration) {
        drop(self.0.1.wait_timeout_while(lock(&self.0.0), limit, |queues| !queues.is_empty()));
    }
}

fn run_script_queue((queues, ended): &Queues, name: &str) {
    loop {
        let mut all = lock(queues);
        let Some(script) = all.get_mut(name).and_then(VecDeque::pop_front) else {
            all.remove(name);
            return ended.notify_all();
        };

        drop(all);
        crate::checks::notify(&format!("vrrp: {name}"), script);
    }
}
