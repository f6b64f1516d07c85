//! Tells the users of the cluster that another node is restarting, without a request to the cluster thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ha_cluster::node::Node;

/// Counts the beginnings and the ends of other nodes' restarts, so the count is odd during one. Clones share the count.
///
/// A restarting node releases its locks, but its programs still rely on them. Whoever has been granted a lock that may have been
/// among them must check afterwards that no node is restarting. The count is odd before the node releases its first lock.
#[derive(Clone, Debug, Default)]
pub struct PeerRestarts(Arc<AtomicU64>);

impl PeerRestarts {
    /// The current count.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    /// Whether another node is restarting.
    pub fn is_in_progress(&self) -> bool {
        !self.count().is_multiple_of(2)
    }

    /// Adopts what `node` knows. This must precede the datagrams that acknowledge the node's input.
    pub(super) fn update(&self, node: &Node) {
        let fencing = node.fencing();
        let is_in_progress = fencing.restart().is_some_and(|restart| restart.node != node.me());

        if fencing.has_shared_state() && is_in_progress != self.is_in_progress() {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
}
