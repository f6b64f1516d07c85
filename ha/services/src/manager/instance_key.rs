//! The key by which a node refers to its own resource instances, in messages and in its ledger.

use base::NodeId;
use serde::{Deserialize, Serialize};

use crate::planner::Instance;

/// Identifies a resource instance on the sending node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InstanceKey {
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// [`Instance::number`].
    pub number: usize,
}

impl InstanceKey {
    pub(crate) fn of(instance: &Instance) -> InstanceKey {
        InstanceKey { resource: instance.resource.clone(), number: instance.number }
    }

    pub(crate) fn on(&self, node: NodeId) -> Instance {
        Instance { resource: self.resource.clone(), number: self.number, node }
    }
}
