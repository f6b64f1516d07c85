//! What outlives the daemon: admins' wishes for good, and what runs on the node until the machine starts anew.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use base::stored::Stored;
use ha_conf::rm::{Role, Score};
use serde::{Deserialize, Serialize};

use crate::catalog::Job;
use crate::wire::Key;

/// What all nodes keep alike. Where they come together with different ones, the latest counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// Grows with each change.
    pub(crate) serial: u64,
    pub(crate) enabled: BTreeMap<String, bool>,
    pub(crate) frozen: BTreeSet<String>,
    pub(crate) locked: bool,
    /// Nodes that may have left the cluster with their services running.
    pub(crate) detached: BTreeSet<NodeId>,
}

impl Stored for Kept {
    const VERSION: u32 = 1;
}

/// What may run on this node, and how it is stopped whatever the configuration says by then.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    pub(crate) entries: Vec<(Key, Entry)>,
    /// By service: what its agent has said of its promotion.
    pub(crate) scores: BTreeMap<String, Score>,
}

impl Ledger {
    /// Nothing runs.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

impl Stored for Ledger {
    const VERSION: u32 = 1;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub job: Job,
    /// The highest that it may have.
    pub role: Role,
    /// A manager has started it.
    pub is_ours: bool,
    /// An agent has begun to change it, and has not succeeded: no monitor proves that nothing is left of it.
    pub is_torn: bool,
    /// Its place among the starts of this node.
    pub serial: u64,
}
