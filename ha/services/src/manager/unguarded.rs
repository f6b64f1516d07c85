//! The resources that may keep running on a failed node, however long the others wait ([`crate::manager::takeover`]).

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use serde::{Deserialize, Serialize};

/// What a failed node's guard does not stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Unguarded {
    /// The node was detached, so it has no guard.
    Everything,
    /// These resources were frozen or unmanaged when the node failed.
    Resources(BTreeSet<String>),
}

/// The failed nodes that may run resources until they rejoin or are released.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnguardedNodes {
    pub(crate) nodes: BTreeMap<NodeId, Unguarded>,
}

impl base::stored::Stored for UnguardedNodes {
    const VERSION: u32 = 1;
}

impl UnguardedNodes {
    /// Adds to what is known about `node`.
    pub(crate) fn add(&mut self, node: NodeId, unguarded: Unguarded) {
        match (self.nodes.get_mut(&node), unguarded) {
            (Some(Unguarded::Everything), _) => {}
            (Some(Unguarded::Resources(known)), Unguarded::Resources(more)) => known.extend(more),
            (_, Unguarded::Resources(names)) if names.is_empty() => {}
            (_, unguarded) => drop(self.nodes.insert(node, unguarded)),
        }
    }

    /// Whether no guard stops the resource on this failed node.
    pub(crate) fn contains(&self, node: NodeId, resource: &str) -> bool {
        match self.nodes.get(&node) {
            Some(Unguarded::Everything) => true,
            Some(Unguarded::Resources(names)) => names.contains(resource),
            None => false,
        }
    }
}
