//! Tells the users of the cluster that another node is restarting, without a request to the cluster thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use base::NodeId;
use ha_cluster::node::Node;

/// Counts the beginnings and the ends of other nodes' restarts, so the count is odd during one. Clones share the count.
///
/// A restarting node releases its locks, but its programs still rely on them. Whoever has been granted a lock that may have been
/// among them must check afterwards that no node is restarting. The count is odd before the node releases its first lock.
#[derive(Clone, Debug, Default)]
pub struct PeerRestarts(Arc<Record>);

#[derive(Debug, Default)]
struct Record {
    count: AtomicU64,
    /// The ID of the node that has restarted last.
    node: AtomicU32,
}

impl PeerRestarts {
    /// The current count.
    pub fn count(&self) -> u64 {
        self.0.count.load(Ordering::SeqCst)
    }

    /// Whether another node is restarting.
    pub fn is_in_progress(&self) -> bool {
        !self.count().is_multiple_of(2)
    }

    /// The other node that is restarting.
    pub fn node(&self) -> Option<NodeId> {
        self.is_in_progress().then(|| NodeId(self.0.node.load(Ordering::SeqCst)))
    }

    /// Adopts what `node` knows. This must precede the datagrams that acknowledge the node's input.
    pub(super) fn update(&self, node: &Node) {
        let fencing = node.fencing();
        let restart = fencing.restart().filter(|restart| restart.node != node.me());
        if let Some(restart) = restart {
            self.0.node.store(restart.node.0, Ordering::SeqCst);
        }

        if fencing.has_shared_state() && restart.is_some() != self.is_in_progress() {
            self.0.count.fetch_add(1, Ordering::SeqCst);
        }
    }
}
