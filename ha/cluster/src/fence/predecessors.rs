//! The nodes that were active in the cluster before this node was admitted.
//!
//! A node that joins a running cluster does no startup fencing. If the other members leave before they have passed on a group's
//! state, nothing else tells the node that they may have left resources running.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{Mono, NodeId};

use crate::fence::agreement::Agreement;

/// If unfencing takes this long, the other members may have stopped waiting for this node to join their groups.
const SLOW_ADMISSION: Duration = Duration::from_secs(10);

/// What has happened since this node received the shared state.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Whether other nodes were active before this one.
    is_late: bool,
    /// The nodes that have been fenced, and not admitted again.
    fenced: BTreeSet<NodeId>,
}

impl Admission {
    /// Begins when this node has received the shared state.
    pub fn begin(agreement: &Agreement) -> Admission {
        Admission { is_late: agreement.is_startup_fencing_done(), fenced: BTreeSet::new() }
    }

    pub fn predecessors(&self, agreement: &Agreement) -> BTreeSet<NodeId> {
        let all =
            agreement.shared().filter(|_| self.is_late).into_iter().flat_map(|shared| &shared.ever_joined);
        all.copied().filter(|id| *id != agreement.me() && !self.fenced.contains(id)).collect()
    }

    pub fn clear_predecessors(&mut self) {
        self.is_late = false;
    }

    pub fn record_fenced(&mut self, node: NodeId) {
        self.fenced.insert(node);
    }

    pub fn record_admitted(&mut self, now: Mono, agreement: &Agreement, node: NodeId) {
        self.fenced.remove(&node);
        self.is_late |= node == agreement.me()
            && now.since(agreement.synced_at()) >= SLOW_ADMISSION
            && agreement.is_startup_fencing_done();
    }
}
