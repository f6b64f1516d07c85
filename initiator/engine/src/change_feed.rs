//! Delivers disk changes in order to a watcher that may block.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use base::NodeIncarnation;
use runtime::task;

use crate::api::Sid;

/// A change that the initiator reports to its watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskChange {
    /// A disk was added to the registry.
    Added {
        /// The disk's name in the registry.
        device: String,
        /// The session through which the disk was found.
        sid: Sid,
    },
    /// A disk was removed from the registry, because its last path was logged out.
    Removed {
        /// The disk's former name.
        device: String,
        /// Whether the node incarnation that the disk belonged to has ended. If so, the disk's remaining users get errors
        /// permanently.
        fenced: bool,
    },
    /// A path waits to be admitted. See [`Initiator::enable_path_checks`](crate::Initiator::enable_path_checks).
    PathHeld,
    /// A target rejects this node because its incarnation was fenced. All sessions of that incarnation have ended or are ending.
    Fenced {
        /// The latest incarnation that any of those sessions used.
        incarnation: NodeIncarnation,
    },
}

/// The queue between the engine and the watcher's thread. If a disk appears and disappears before the watcher sees it, neither change
/// is reported. The queue therefore holds at most two changes per disk.
#[derive(Debug, Default)]
pub(crate) struct ChangeFeed {
    queue: Mutex<ChangeQueue>,
    not_empty: Condvar,
    /// The IDs of the current disks.
    pub disk_ids: Mutex<Arc<BTreeSet<u64>>>,
}

#[derive(Debug, Default)]
struct ChangeQueue {
    changes: VecDeque<DiskChange>,
    closed: bool,
}

impl ChangeFeed {
    /// Starts the thread that calls `watch`.
    pub fn start(watch: impl Fn(DiskChange) + Send + Sync + 'static) -> io::Result<Arc<ChangeFeed>> {
        let feed = Arc::new(ChangeFeed::default());
        let worker_feed = Arc::clone(&feed);
        task::detach("disk-watcher", move || {
            while let Some(change) = worker_feed.next() {
                watch(change);
            }
        })?;
        Ok(feed)
    }

    pub fn push(&self, change: DiskChange) {
        let mut queue = self.lock();
        if let DiskChange::Removed { device: removed, .. } = &change {
            let added = |c: &DiskChange| matches!(c, DiskChange::Added { device, .. } if device == removed);
            if let Some(at) = queue.changes.iter().position(added) {
                queue.changes.remove(at);
                return;
            }
        }

        if change != DiskChange::PathHeld || !queue.changes.contains(&change) {
            queue.changes.push_back(change);
        }
        self.not_empty.notify_one();
    }

    /// Ends the thread after the last change.
    pub fn close(&self) {
        self.lock().closed = true;
        self.not_empty.notify_one();
    }

    fn next(&self) -> Option<DiskChange> {
        let mut queue = self.lock();
        loop {
            if let Some(change) = queue.changes.pop_front() {
                return Some(change);
            }
            if queue.closed {
                return None;
            }

            queue = self.not_empty.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn lock(&self) -> MutexGuard<'_, ChangeQueue> {
        base::lock(&self.queue)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_delivered_in_order_and_coalesced() {
        let feed = ChangeFeed::default();
        let added = |d: &str| DiskChange::Added { device: d.into(), sid: 1 };
        let removed = |d: &str| DiskChange::Removed { device: d.into(), fenced: false };
        for change in [removed("a"), added("a"), added("b"), removed("a"), added("a"), removed("b")] {
            feed.push(change);
        }

        feed.close();
        let delivered: Vec<DiskChange> = std::iter::from_fn(|| feed.next()).collect();
        assert_eq!(delivered, [removed("a"), added("a")]);
    }
}
