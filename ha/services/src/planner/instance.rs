//! The identity of a resource on a node, by which states and plans refer to it.

use base::NodeId;
use serde::{Deserialize, Serialize};

/// A resource on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Instance {
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// The instance number in a `globally-unique` clone, or else 0.
    pub number: usize,
    /// The node that the instance is on.
    pub node: NodeId,
}
