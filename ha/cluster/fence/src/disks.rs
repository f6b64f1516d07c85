//! Tracks the disks that each node has logged in to. If its `devices` parameter is not set, `fence_scsi` acts on the fencing node's
//! disks. That fences the victim only if those disks include all of the victim's disks.
//!
//! The disk reports are not part of the agreed state, whose format is fixed. A member therefore
//! rebroadcasts the reports before it sends the agreed state to a joining node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::NodeId;

use crate::Fence;
use crate::state::FenceBroadcast;

/// The maximum number of disks in a report, limited so that the report fits into a broadcast. A cluster with more disks must set
/// `devices`.
const DISKS_MAX: usize = 8192;

/// The disks of this node, and the latest report about each node.
#[derive(Debug, Default)]
pub(crate) struct DiskReports {
    local: Arc<BTreeSet<u64>>,
    pub by_node: BTreeMap<NodeId, BTreeSet<u64>>,
}

impl Fence {
    /// Sets the IDs of this node's disks. Returns whether `disks` is a different `Arc` than before, in which case [`Fence::tick`]
    /// reports the IDs.
    pub fn set_disks(&mut self, disks: Arc<BTreeSet<u64>>) -> bool {
        let before = std::mem::replace(&mut self.disks.local, disks);
        !Arc::ptr_eq(&before, &self.disks.local)
    }

    /// The reported disks of the other members, and of the nodes that are not fenced yet.
    pub fn other_disks(&self) -> BTreeMap<NodeId, BTreeSet<u64>> {
        let Some(shared) = &self.shared else { return BTreeMap::new() };
        let may_write = |node| shared.members.contains_key(node) || shared.victims.contains_key(node);
        let others = self.disks.by_node.iter().filter(|(node, _)| **node != self.me && may_write(*node));
        others.map(|(&node, disks)| (node, disks.clone())).collect()
    }

    /// Broadcasts this node's disks, if they have changed. They are reported even if `devices` is set, because that parameter can
    /// be removed while a fence is pending.
    pub(crate) fn report_disks(&mut self) {
        if self.is_in_race() || !self.conf.fences_by_reservations() {
            return;
        }

        let mut disks: BTreeSet<u64> = self.disks.local.iter().copied().take(DISKS_MAX).collect();
        if self.disks.local.len() > DISKS_MAX {
            // Mark the report as incomplete with an ID that no disk has, so that a fence without `devices` fails.
            disks.insert(0);
        }

        if self.disks.by_node.get(&self.me) != Some(&disks) {
            self.send_broadcast(FenceBroadcast::Disks { node: self.me, disks });
        }
    }

    /// Repeats the reports about other nodes, for a node that is joining.
    pub(crate) fn resend_disk_reports(&mut self) {
        for (node, disks) in self.other_disks() {
            self.send_broadcast(FenceBroadcast::Disks { node, disks });
        }
    }

    /// Records a report about `node`. A report that was relayed by another member may be outdated, so it never replaces an existing
    /// report.
    pub(crate) fn record_disks(&mut self, from: NodeId, node: NodeId, disks: &BTreeSet<u64>) {
        if self.conf.node(node).is_some() && (from == node || !self.disks.by_node.contains_key(&node)) {
            self.disks.by_node.insert(node, disks.clone());
        }
    }
}
