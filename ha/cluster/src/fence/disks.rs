//! Tracks the disks that each node has logged in to. If its `devices` parameter is not set, `fence_scsi` acts on the fencing node's
//! disks. That fences the victim only if those disks include all of the victim's disks.
//!
//! The disk reports are not part of the agreed state, whose format is fixed. A member therefore
//! rebroadcasts the reports before it sends the agreed state to a joining node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::NodeId;

use crate::fence::agreement::Agreement;
use crate::fence::context::Context;
use crate::fence::state::FenceBroadcast;

/// The maximum number of disks in a report, limited so that the report fits into a broadcast. A cluster with more disks must set
/// `devices`.
const DISKS_MAX: usize = 8192;

/// The disks of this node, and the latest report about each node.
#[derive(Debug, Default)]
pub(crate) struct DiskReports {
    local: Arc<BTreeSet<u64>>,
    by_node: BTreeMap<NodeId, BTreeSet<u64>>,
}

impl DiskReports {
    /// Returns whether `disks` is a different `Arc` than before.
    pub fn set_local(&mut self, disks: Arc<BTreeSet<u64>>) -> bool {
        let before = std::mem::replace(&mut self.local, disks);
        !Arc::ptr_eq(&before, &self.local)
    }

    pub fn forget(&mut self, node: NodeId) {
        self.by_node.remove(&node);
    }

    pub fn discard_state(&mut self) {
        self.by_node.clear();
    }

    /// The reported disks of the other members, and of the nodes that are not fenced yet.
    pub fn of_others(&self, agreement: &Agreement) -> BTreeMap<NodeId, BTreeSet<u64>> {
        let Some(shared) = agreement.shared() else { return BTreeMap::new() };
        let may_write = |node| shared.members.contains_key(node) || shared.victims.contains_key(node);
        let others = self.by_node.iter().filter(|(node, _)| **node != agreement.me() && may_write(*node));
        others.map(|(&node, disks)| (node, disks.clone())).collect()
    }

    /// Records a report about `node`. A report that was relayed by another member may be outdated, so it never replaces an existing
    /// report.
    pub fn record(&mut self, agreement: &Agreement, from: NodeId, node: NodeId, disks: &BTreeSet<u64>) {
        if agreement.conf().node(node).is_some() && (from == node || !self.by_node.contains_key(&node)) {
            self.by_node.insert(node, disks.clone());
        }
    }

    /// Broadcasts this node's disks, if they have changed. They are reported even if `devices` is set, because that parameter can
    /// be removed while a fence is pending.
    pub fn report(&self, cx: &mut Context<'_>) {
        if cx.agreement.is_in_race() || !cx.conf.fences_by_reservations() {
            return;
        }

        let mut disks: BTreeSet<u64> = self.local.iter().copied().take(DISKS_MAX).collect();
        if self.local.len() > DISKS_MAX {
            // Mark the report as incomplete with an ID that no disk has, so that a fence without `devices` fails.
            disks.insert(0);
        }

        if self.by_node.get(&cx.me) != Some(&disks) {
            cx.out.send_broadcast(FenceBroadcast::Disks { node: cx.me, disks });
        }
    }

    /// Repeats the reports about other nodes, for a node that is joining.
    pub fn relay(&self, cx: &mut Context<'_>) {
        for (node, disks) in self.of_others(cx.agreement) {
            cx.out.send_broadcast(FenceBroadcast::Disks { node, disks });
        }
    }
}
