//! Stops all nodes of a cluster with a quorum device, and starts them again. The disk stands for a witness too, because both lease
//! their votes and store the holder's record.

use base::{Entropy, NodeId};

use super::fence_devices::WRITE_DRAIN_TIME;
use super::schedule::FaultKind;
use super::scripted_faults::is_active;
use super::{ClusterEvent, ClusterSim, S};
use crate::{Failure, fail};

/// The longest pause between two nodes' stops or starts. It is long enough for the others to continue without a node.
const PAUSE_MAX: u64 = 15 * S;
/// The time for the running nodes to become active, which includes startup fencing.
const START_TIMEOUT: u64 = 100 * S;
/// The time for a node that starts alone to install its first view.
const FIRST_VIEW_TIME: u64 = 10 * S;

impl ClusterSim {
    /// After a `Blackout`, the device returns with the nodes. After a `DiskCut`, it stays away. After a `Leave`, it stays away, and
    /// an operator forces quorum on `first` before the others return.
    pub(super) fn shut_down_site(&mut self, first: NodeId, kind: FaultKind) -> Result<(), Failure> {
        let ids = self.ids();
        for node in self.shuffled_ids() {
            self.stop_for_good(node)?;
        }

        if let Some(disk) = self.disk.as_mut().filter(|_| kind != FaultKind::Blackout) {
            disk.disconnected.extend(&ids);
        }

        let forced = if kind == FaultKind::Leave { self.force_quorum(first)? } else { None };

        for node in self.shuffled_ids() {
            self.power_on(node);
            let pause = self.random.below(PAUSE_MAX);
            self.exchange_messages_for(pause)?;
        }

        // Startup fencing may have powered off a node that was late, and the switch then starts it again.
        self.wait(START_TIMEOUT, "all nodes are up, but not active", |c| c.hosts.values().all(is_active))?;

        if forced.is_some_and(|epoch| self.hosts[&first].uses != Some(epoch)) {
            fail!("node {first} had forced quorum, and lost its state when the others returned");
        }

        self.end_all_faults();
        self.exchange_messages_for(PAUSE_MAX)?;
        self.wait_for_convergence()
    }

    fn shuffled_ids(&mut self) -> Vec<NodeId> {
        let mut ids = self.ids();
        for last in 1..ids.len() {
            ids.swap(last, self.random.below(last as u64 + 1) as usize);
        }
        ids
    }

    /// Shuts a node down or cuts its power, and pauses.
    fn stop_for_good(&mut self, node: NodeId) -> Result<(), Failure> {
        self.host_mut(node).stays_down = true;
        if self.random.below(2) == 0 {
            self.leave(node, 0);
            self.exchange_messages_for(S)?;
        }

        self.crash(node);
        let pause = self.random.below(PAUSE_MAX) >> self.random.below(4);
        self.exchange_messages_for(WRITE_DRAIN_TIME + pause)
    }

    fn power_on(&mut self, node: NodeId) {
        let host = self.host_mut(node);
        host.stays_down = false;
        host.powered = true;
        self.push(0, ClusterEvent::Boot(node));
    }

    /// Starts `node` alone, as "Recover quorum" in the manual says. Returns the epoch from which it uses the storage.
    fn force_quorum(&mut self, node: NodeId) -> Result<Option<base::Epoch>, Failure> {
        self.power_on(node);
        self.exchange_messages_for(FIRST_VIEW_TIME)?;

        if self.with(node, |n, cx| n.set_expected(cx, 1)) != Some(Ok(())) {
            fail!("node {node} refused to lower the expected votes");
        }

        self.wait(START_TIMEOUT, "lowering the expected votes has not helped", |c| {
            is_active(&c.hosts[&node]) && c.hosts[&node].uses.is_some()
        })?;
        Ok(self.hosts[&node].uses)
    }
}
