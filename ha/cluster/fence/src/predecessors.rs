//! The nodes that were active in the cluster before this node was admitted.
//!
//! A node that joins a running cluster does no startup fencing. If the other members leave before they have passed on a group's
//! state, nothing else tells the node that they may have left resources running.

use std::collections::BTreeSet;
use std::time::Duration;

use base::NodeId;

use crate::{Cx, Fence};

/// If unfencing takes this long, the other members may have stopped waiting for this node to join their groups.
const SLOW_ADMISSION: Duration = Duration::from_secs(10);

/// What has happened since this node received the shared state.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Whether other nodes were active before this one.
    is_late: bool,
    /// The nodes that have been fenced, and not admitted again.
    pub fenced: BTreeSet<NodeId>,
}

impl Fence {
    /// Returns the nodes that may have used groups before this node could join them, and that have not been fenced since. The set is
    /// empty if the nodes started together.
    pub fn predecessors(&self) -> BTreeSet<NodeId> {
        let all =
            self.shared.iter().filter(|_| self.admission.is_late).flat_map(|shared| &shared.ever_joined);
        all.copied().filter(|id| *id != self.me && !self.admission.fenced.contains(id)).collect()
    }

    /// Empties [`Fence::predecessors`] until this node rejoins.
    pub fn clear_predecessors(&mut self) {
        self.admission.is_late = false;
    }

    pub(crate) fn begin_admission(&mut self) {
        self.admission = Admission { is_late: self.is_startup_fencing_done(), fenced: BTreeSet::new() };
    }

    pub(crate) fn record_admission(&mut self, cx: Cx, node: NodeId) {
        self.admission.fenced.remove(&node);
        self.admission.is_late |= node == self.me
            && cx.now.since(self.synced_at) >= SLOW_ADMISSION
            && self.is_startup_fencing_done();
    }
}
