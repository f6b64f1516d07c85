//! The state that outlives the daemon: administrative settings, which are permanent, and the ledger of running resources, which
//! lasts until the host reboots.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use base::stored::Stored;
use ha_conf::rm::{Role, Score};
use serde::{Deserialize, Serialize};

use crate::manager::attributes::AttributeTable;
use crate::manager::catalog::AgentSpec;
use crate::manager::instance_key::InstanceKey;

/// The administrative settings that every node persists. If nodes join with different versions, the latest wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminSettings {
    /// Increases with each change.
    pub(crate) serial: u64,
    pub(crate) enabled: BTreeMap<String, bool>,
    pub(crate) frozen: BTreeSet<String>,
    pub(crate) locked: bool,
    /// Nodes that may have left the cluster with their services running.
    pub(crate) detached: BTreeSet<NodeId>,
}

impl Stored for AdminSettings {
    const VERSION: u32 = 1;
}

/// The resources that may be running on this node, and how to stop them even if the configuration has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    pub(crate) entries: Vec<(InstanceKey, LedgerEntry)>,
    /// The promotion score that each service's agent has reported.
    pub(crate) scores: BTreeMap<String, Score>,
    /// The node's transient attributes.
    #[serde(default, skip_serializing_if = "AttributeTable::is_empty")]
    pub(crate) attributes: AttributeTable,
}

impl Ledger {
    /// Whether no resource is running.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

impl Stored for Ledger {
    const VERSION: u32 = 1;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LedgerEntry {
    #[serde(rename = "job")]
    pub spec: AgentSpec,
    /// The highest role that the instance may have.
    pub role: Role,
    /// Whether a manager started the instance.
    #[serde(rename = "is_ours")]
    pub is_started_by_manager: bool,
    /// Whether an agent has begun to change the instance and has not succeeded. The instance may then be partly running, whatever
    /// a monitor reports.
    #[serde(rename = "is_torn")]
    pub is_incomplete: bool,
    /// The instance's position in this node's start order.
    pub serial: u64,
}
