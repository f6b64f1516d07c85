//! The node's interface to the quorum device.

use base::{Mono, NodeId};

use super::{Node, fence_cx};
use crate::node::{Cx, device_lease};
use crate::quorum::disk::LocalPartition;

impl Node {
    /// Reports that this node holds the quorum device until `until` on its own clock. `None` means that it no longer holds the device.
    /// At most one node may hold the device at a time, and [`crate::node::Timing::handover`] must pass between holders. If the node has lost
    /// the device, nothing on this node relies on the device's votes once this call returns.
    pub fn set_device(&mut self, cx: &mut Cx<'_>, until: Option<Mono>) {
        self.check_leases(cx);
        match (self.device_lease.until, until.filter(|until| *until > cx.now)) {
            (None, Some(until)) => {
                self.device_lease.until = Some(until);
                self.arbiter.holds_device = true;
                self.with_membership(cx, |m, cx| m.reevaluate_quorum(cx));
            }
            (Some(_), None) => self.release_device(cx),
            (_, until) => self.device_lease.until = until,
        }

        self.process_outputs(cx);
    }

    /// Adopts the quorum device's record. Call this before [`Node::set_device`] reports that this node holds the device.
    pub fn adopt_device_record(&mut self, cx: &mut Cx<'_>, record: &[u8]) {
        self.check_leases(cx);
        if let Some(stored) = device_lease::decode_device_record(record) {
            self.membership.adopt_device_state(&stored);
            self.arbiter.adopt_device_state(&stored.quorum_state);
        }

        self.process_outputs(cx);
    }

    /// Reports that the quorum device has persisted a [`crate::node::NodeOutput::StoreRecord`] and all earlier ones.
    pub fn record_stored(&mut self, cx: &mut Cx<'_>, number: u64) {
        self.check_leases(cx);
        let number = self.device_lease.mark_persisted(number);
        self.complete_persist(cx, number);
        self.process_outputs(cx);
    }

    /// Expires the quorum device's lease and the groups' lease. This must run before anything else, because the node may have
    /// been paused.
    pub(crate) fn check_leases(&mut self, cx: &mut Cx<'_>) {
        let late = cx.now.since(self.next_deadline());
        if late >= crate::fence::STALL_THRESHOLD {
            self.out.log(format!("this node stalled for {} ms", late.as_millis()));
            self.fence.resumed_from_stall(fence_cx(cx));
        }

        if self.lease.lapse(cx.now, self.membership.view()) {
            self.out.log("[CPG] this node was paused; its groups are suspended until the next view".into());
            self.with_membership(cx, |m, cx| m.reevaluate_quorum(cx));
        }

        if self.device_lease.expiry() <= cx.now {
            self.out.log("[CMAN] lost contact with quorum device".into());
            self.release_device(cx);
            self.process_outputs(cx);
        }
    }

    pub(super) fn release_device(&mut self, cx: &mut Cx<'_>) {
        let number = self.device_lease.release();
        self.arbiter.holds_device = false;

        let relies_on_device =
            self.arbiter.holder() == Some(self.me) && !self.arbiter.quorum.would_stay_quorate(false);
        if relies_on_device || !self.membership.is_operational() {
            self.with_membership(cx, |m, cx| m.revoke_view_quorum(cx));
        } else {
            self.with_membership(cx, |m, cx| m.reevaluate_quorum(cx));
        }

        self.complete_persist(cx, number);
    }

    /// Returns the partition that would get the quorum device's votes if this node held it, and whether those votes would
    /// suffice.
    pub fn local_partition(&self) -> LocalPartition {
        let members = self.view().into_iter().flat_map(|v| v.members.iter().map(|m| (m.id, m.incarnation)));
        let enough = self.is_participating() && self.arbiter.quorum.would_stay_quorate(true);

        // If a peer was started with a longer deadtime, that deadtime applies, and the peer's heartbeats are less frequent too.
        let slowest = self.network.links().iter().filter_map(|l| l.deadtime).max().unwrap_or_default();
        let handover = self.timing.handover() + slowest.saturating_sub(self.timing.timers.deadtime) * 2;
        LocalPartition { members: members.collect(), enough, handover }
    }

    /// Returns the holder of the quorum device that the current view relies on.
    pub fn device_holder(&self) -> Option<NodeId> {
        self.arbiter.holder()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::time::Duration;

    use base::Incarnation;
    use base::random::SeededRandom;

    use super::*;
    use crate::node::{ClusterKey, NodeConfig, NodeOutput, PersistedMembership, StartupRecord, StoredConf};

    /// Starts one of two nodes alone, holding a quorum device whose writes take `latency`. Returns whether it still holds the
    /// device, and has quorum through it, ten seconds later.
    fn is_quorate_with_device_latency(latency: Duration) -> bool {
        let conf = ha_conf::parse(
            "<cluster name='c' config_version='1'><quorumd witness='10.0.0.3'/><clusternodes>\
             <clusternode name='n1' nodeid='1'/><clusternode name='n2' nodeid='2'/></clusternodes></cluster>",
        )
        .unwrap();

        let config = NodeConfig {
            me: NodeId(1),
            incarnation: Incarnation(1),
            key: ClusterKey::new([1; 32]),
            addresses: [1, 2].map(|id| (NodeId(id.into()), vec![([10, 0, 0, id], 5405).into()])).into(),
            stored: PersistedMembership::default(),
            mark: StartupRecord::default(),
            file: StoredConf::of(&conf),
            conf,
        };

        let cx = &mut Cx { now: Mono::ZERO, unix: 0, entropy: &mut SeededRandom::new(1) };
        let mut node = Node::new(cx, config);
        node.set_device(cx, Some(cx.now + Duration::from_secs(60)));

        let mut device_writes = VecDeque::new();
        for _ in 0..10_000 {
            cx.now = cx.now + Duration::from_millis(1);
            node.tick(cx);

            while let Some(output) = node.poll_output() {
                match output {
                    NodeOutput::Persist { number, .. } => node.persisted(cx, number),
                    NodeOutput::StoreRecord { number, .. } => {
                        device_writes.push_back((cx.now + latency, number));
                    }
                    _ => {}
                }
            }

            if let Some(&(_, number)) = device_writes.front().filter(|(done, _)| *done <= cx.now) {
                device_writes.pop_front();
                node.record_stored(cx, number);
            }
        }

        node.device_holder() == Some(NodeId(1)) && node.view().is_some_and(|view| view.quorate)
    }

    #[test]
    fn slow_quorum_device_keeps_its_vote() {
        assert!(is_quorate_with_device_latency(Duration::from_millis(1)));
        assert!(is_quorate_with_device_latency(Duration::from_millis(500)));
    }

    #[test]
    fn hung_quorum_device_loses_its_vote() {
        assert!(!is_quorate_with_device_latency(Duration::from_secs(5)));
    }
}
