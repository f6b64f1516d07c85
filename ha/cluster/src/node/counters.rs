//! A node's counters for operators.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};

use crate::node::{DeviceAction, FenceRun, View};

/// Counters since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeCounters {
    /// The number of installed views.
    pub views: u64,
    /// For the most recently lost node, the time from its last heartbeat to the quorate view without it.
    pub failover: Option<Duration>,
    /// The number of group messages that this node has delivered, including fencing messages.
    pub messages: u64,
    /// The number of device requests that this node has made to fence a node.
    pub fence_attempts: u64,
    /// The number of those requests that failed.
    pub fence_failures: u64,
}

/// Maintains the counters from the node's events.
#[derive(Debug, Default)]
pub(crate) struct CounterTracker {
    pub counts: NodeCounters,
    /// When the last heartbeat from each silent or lost node arrived.
    last_received: BTreeMap<NodeId, Mono>,
    outstanding_requests: BTreeSet<u64>,
}

impl CounterTracker {
    /// Records that a node has been silent for the given time.
    pub fn record_late_heartbeat(&mut self, now: Mono, node: NodeId, silence: Duration) {
        let silence = u64::try_from(silence.as_nanos()).unwrap_or(u64::MAX);
        self.last_received.insert(node, Mono::from_nanos(now.as_nanos().saturating_sub(silence)));
    }

    /// Records that the link to a node has ended. If the node fell silent, this happens `deadtime` after its last heartbeat.
    pub fn record_link_down(&mut self, now: Mono, node: NodeId, deadtime: Duration) {
        let last_received = self.last_received.entry(node).or_insert(now);
        // An entry this old is left over from an earlier late heartbeat. The node has sent heartbeats since, so reset the entry.
        if now.since(*last_received) > deadtime * 2 {
            *last_received = now;
        }
    }

    /// Records that the link to a node is up again.
    pub fn record_link_up(&mut self, node: NodeId) {
        self.last_received.remove(&node);
    }

    pub fn record_view(&mut self, now: Mono, view: &View) {
        self.counts.views += 1;
        if !view.quorate {
            return;
        }

        let lost = view.left.iter().map(|l| l.0).filter(|id| !view.left_cleanly.contains(id));
        let last_received = lost.filter_map(|id| self.last_received.remove(&id)).min();
        self.counts.failover = last_received.map(|at| now.since(at)).or(self.counts.failover);
    }

    pub fn record_device_request(&mut self, run: &FenceRun) {
        if matches!(run.verb, DeviceAction::Off | DeviceAction::Reboot) {
            self.counts.fence_attempts += 1;
            self.outstanding_requests.insert(run.id);
        }
    }

    pub fn record_device_result(&mut self, id: u64, success: bool) {
        if self.outstanding_requests.remove(&id) && !success {
            self.counts.fence_failures += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, ViewId};

    use super::*;

    #[test]
    fn failover_time_is_measured_from_the_last_heartbeat() {
        let at = |ms: u64| Mono::from_nanos(ms * 1_000_000);
        let ms = Duration::from_millis;
        let view = |left: &[u32], clean: &[u32]| View {
            id: ViewId { epoch: Epoch(1), proposer: 1 },
            quorate: true,
            members: Vec::new(),
            left: left.iter().map(|&id| (NodeId(id), Incarnation(1))).collect(),
            left_cleanly: clean.iter().map(|&id| NodeId(id)).collect(),
        };

        let mut tracker = CounterTracker::default();
        tracker.record_late_heartbeat(at(100), NodeId(2), ms(50));
        tracker.record_late_heartbeat(at(1250), NodeId(2), ms(250));
        tracker.record_link_down(at(1500), NodeId(2), ms(500));
        tracker.record_view(at(1520), &view(&[2], &[]));
        assert_eq!((tracker.counts.views, tracker.counts.failover), (1, Some(ms(520))));

        tracker.record_link_down(at(2000), NodeId(3), ms(500));
        tracker.record_view(at(2010), &view(&[3], &[3]));
        assert_eq!(tracker.counts.failover, Some(ms(520)), "a clean leave is not a failover");

        tracker.record_late_heartbeat(at(3000), NodeId(4), ms(250));
        tracker.record_link_down(at(9000), NodeId(4), ms(500));
        tracker.record_view(at(9005), &view(&[4], &[]));
        assert_eq!(tracker.counts.failover, Some(ms(5)), "the node sent heartbeats in between");
    }
}
