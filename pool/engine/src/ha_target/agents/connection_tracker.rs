//! The connection lists that this node has received, and which of its own it must send.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, RwLock};

use base::limits::TARGETS_MAX;
use base::lock;
use ha_engine::cluster::Group;
use runtime::task::Worker;
use serde::{Deserialize, Serialize};
use target_engine::ServiceCluster;

use super::tickle::{self, ConnectionAddresses};

/// The version of [`ConnectionUpdate`] messages.
pub const VERSION: u32 = 1;
/// The maximum number of connections reported per target, so that they fit in one message.
pub const CONNECTIONS_MAX: usize = 1000;

#[derive(Serialize, Deserialize)]
pub struct ConnectionUpdate {
    pub version: u32,
    pub target: String,
    pub connections: Vec<ConnectionAddresses>,
}

#[derive(Default)]
struct ConnectionLists {
    /// The last reported connections of each target.
    reported: BTreeMap<String, Vec<ConnectionAddresses>>,
    /// The targets that are open on this node. If a target had stale connections, its entry holds the worker that tickles them.
    open: BTreeMap<String, Option<Worker>>,
    /// The open targets whose connection list needs to be sent.
    changed: BTreeSet<String>,
}

#[derive(Default)]
pub struct ConnectionTracker {
    is_listening: AtomicBool,
    group: RwLock<Option<Arc<Group>>>,
    lists: Mutex<ConnectionLists>,
    has_changes: Condvar,
}

impl ServiceCluster for ConnectionTracker {
    fn has_lease(&self) -> bool {
        self.group
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .as_ref()
            .is_some_and(|group| group.has_lease())
    }

    fn sessions_changed(&self, target: &str) {
        let mut lists = lock(&self.lists);
        // Ignore changes while a target is closing, because the next node needs the list from before the close.
        if lists.open.contains_key(target) {
            lists.changed.insert(target.to_owned());
            self.has_changes.notify_one();
        }
    }
}

impl ConnectionTracker {
    /// Records whether the threads run, and returns whether they did before.
    pub fn swap_listening(&self, is_listening: bool) -> bool {
        self.is_listening.swap(is_listening, Ordering::AcqRel)
    }

    pub fn group(&self) -> Option<Arc<Group>> {
        self.group.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn set_group(&self, group: Option<Arc<Group>>) {
        *self.group.write().unwrap_or_else(PoisonError::into_inner) = group;
    }

    pub fn open(&self, target: &str) {
        let mut lists = lock(&self.lists);
        let old = lists.reported.get(target).cloned().unwrap_or_default();
        let tickler = tickle::start(old).unwrap_or_else(|e| {
        tracing::warn!(%target, error = %e, "cannot start resetting stale connections; initiators must detect the failover on their own");
        None
    });

        lists.open.insert(target.to_owned(), tickler);
    }

    pub fn close(&self, target: &str) {
        let mut lists = lock(&self.lists);
        lists.open.remove(target);
        lists.changed.remove(target);
    }

    pub fn is_open(&self, target: &str) -> bool {
        lock(&self.lists).open.contains_key(target)
    }

    pub fn resend_all(&self) {
        let mut lists = lock(&self.lists);
        lists.changed = lists.open.keys().cloned().collect();
        self.has_changes.notify_one();
    }

    /// Waits for targets whose lists must be sent.
    pub fn take_changed(&self) -> BTreeSet<String> {
        let lists = self.has_changes.wait_while(lock(&self.lists), |lists| lists.changed.is_empty());

        std::mem::take(&mut lists.unwrap_or_else(PoisonError::into_inner).changed)
    }

    pub fn record_update(&self, bytes: &[u8]) {
        let Some(mut message) = serde_json::from_slice::<ConnectionUpdate>(bytes)
            .ok()
            .filter(|message| message.version == VERSION)
        else {
            return;
        };

        message.connections.truncate(CONNECTIONS_MAX);
        let reported = &mut lock(&self.lists).reported;
        if reported.len() < TARGETS_MAX || reported.contains_key(&message.target) {
            reported.insert(message.target, message.connections);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn latest_valid_connection_list_wins_and_largest_fits_a_message() {
        let longest_address: SocketAddr =
            "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff%4294967295]:65535".parse().unwrap();
        let message = |version, count| {
            let message = ConnectionUpdate {
                version,
                target: "t".repeat(223),
                connections: vec![(longest_address, longest_address); count],
            };
            serde_json::to_vec(&message).unwrap()
        };

        assert!(message(VERSION, CONNECTIONS_MAX).len() <= ha_cluster::node::group::MESSAGE_BYTES_MAX);
        let tracker = ConnectionTracker::default();

        for bytes in
            [message(VERSION, 5), message(VERSION, 2), message(VERSION + 1, 3), b"{".to_vec(), Vec::new()]
        {
            tracker.record_update(&bytes);
        }

        assert_eq!(lock(&tracker.lists).reported.values().map(Vec::len).collect::<Vec<_>>(), [2]);
    }
}
