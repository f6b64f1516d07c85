//! The table of fenced nodes, and how its entries merge. [`crate::cluster::fences`] replicates it.

use std::collections::BTreeMap;

use base::NodeIncarnation;
use base::limits::FENCED_NODES_MAX;
use base::stored::Stored;
use serde::{Deserialize, Serialize};

use crate::admission::FencedNode;
use crate::cluster::ledger::LedgerError;

/// Maximum size of an entry's version vector. Each node uses one slot, plus a new slot each time it loses its table file.
const REPLICAS_MAX: usize = 1024;

/// A change that this node's target has made.
#[derive(Clone, Debug)]
pub enum FenceChange {
    /// A node was fenced.
    Close(FencedNode),
    /// A node has rejoined its cluster in this incarnation.
    Open(NodeIncarnation),
}

impl FenceChange {
    /// The name of the cluster that the node belongs to.
    pub fn cluster(&self) -> &str {
        match self {
            FenceChange::Close(closed) => &closed.cluster,
            FenceChange::Open(rejoined_as) => &rejoined_as.cluster,
        }
    }
}

/// One fenced node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FenceEntry {
    /// The fence, which determines the logins that are refused.
    pub closed: FencedNode,
    /// The incarnation and epoch in which the node rejoined, if that was the last change.
    pub rejoined: Option<(u64, u64)>,
    /// The version vector: the number of changes made by each copy of the table.
    versions: BTreeMap<u64, u64>,
}

impl FenceEntry {
    fn is_valid(&self) -> bool {
        self.versions.len() <= REPLICAS_MAX && self.closed.is_valid()
    }

    fn is_for_node(&self, cluster: &str, node: u32) -> bool {
        self.closed.cluster == cluster && self.closed.node == node
    }

    fn includes_version_of(&self, other: &FenceEntry) -> bool {
        other.versions.iter().all(|(replica, count)| self.versions.get(replica) >= Some(count))
    }

    fn merged(&self, other: &FenceEntry) -> FenceEntry {
        if self.includes_version_of(other) {
            return self.clone();
        }
        if other.includes_version_of(self) {
            return other.clone();
        }

        let mut versions = self.versions.clone();
        for (&replica, &count) in &other.versions {
            versions.entry(replica).and_modify(|known| *known = count.max(*known)).or_insert(count);
        }

        let rejoined = self.rejoined.zip(other.rejoined).map(|(one, other)| one.max(other));
        FenceEntry { closed: self.closed.union(&other.closed), rejoined, versions }
    }
}

/// A node's copy of the table, as persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FenceTable {
    /// Identifies this copy in version vectors.
    replica: u64,
    /// One entry for each node that is or was fenced.
    pub entries: Vec<FenceEntry>,
}

impl Stored for FenceTable {
    const VERSION: u32 = 1;
}

impl FenceTable {
    /// An empty table. `replica` is a random number.
    pub fn new(replica: u64) -> FenceTable {
        FenceTable { replica, entries: Vec::new() }
    }

    /// Whether the table is within the limits and all of its entries are valid.
    pub fn is_valid(&self) -> bool {
        self.entries.len() <= FENCED_NODES_MAX && self.entries.iter().all(FenceEntry::is_valid)
    }

    pub(crate) fn entry(&self, cluster: &str, node: u32) -> Option<&FenceEntry> {
        self.entries.iter().find(|entry| entry.is_for_node(cluster, node))
    }

    /// Returns whether the table changed.
    pub(crate) fn merge(&mut self, entry: &FenceEntry) -> Result<bool, LedgerError> {
        let has_space = self.entries.len() < FENCED_NODES_MAX;
        match self
            .entries
            .iter_mut()
            .find(|known| known.is_for_node(&entry.closed.cluster, entry.closed.node))
        {
            Some(known) => {
                let merged = Some(known.merged(entry))
                    .filter(FenceEntry::is_valid)
                    .ok_or(LedgerError::FenceTableFull)?;
                Ok(std::mem::replace(known, merged) != *known)
            }
            None if has_space && entry.is_valid() => {
                self.entries.push(entry.clone());
                Ok(true)
            }
            None => Err(LedgerError::FenceTableFull),
        }
    }

    /// The next version of the entry that `change` affects. `None` if a node that was never fenced rejoins.
    pub(crate) fn next_version(&self, change: &FenceChange) -> Option<FenceEntry> {
        let mut entry = match change {
            FenceChange::Close(closed) => match self.entry(&closed.cluster, closed.node) {
                Some(known) => {
                    FenceEntry { closed: known.closed.union(closed), rejoined: None, ..known.clone() }
                }
                None => FenceEntry { closed: closed.clone(), rejoined: None, versions: BTreeMap::new() },
            },
            FenceChange::Open(rejoined_as) => {
                let known = self.entry(&rejoined_as.cluster, rejoined_as.node.0)?;
                let rejoined = Some((rejoined_as.incarnation.0, rejoined_as.epoch.0));
                FenceEntry { closed: known.closed.opened(rejoined_as), rejoined, ..known.clone() }
            }
        };

        let count = entry.versions.entry(self.replica).or_default();
        *count = count.saturating_add(1);
        Some(entry)
    }
}
