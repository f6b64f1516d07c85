//! Adds timers to the [`ArbitrationRules`]: repeats messages that had no effect, and demotes a node that lacks a valid lease for too long.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{Mono, NodeId};
use ha_cluster::node::group::GroupEvent;

use crate::cluster::rules::{ArbiterAction, ArbitrationRules};

/// Delay before a message that had no effect is repeated.
const RESEND_DELAY: Duration = Duration::from_secs(1);
/// How long requests wait while there is no quorum. They then fail, so that initiators switch to another path.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// Turns group events and timeouts into verdicts for this node's resources.
#[derive(Debug, Default)]
pub struct ReplicaArbiter {
    rules: ArbitrationRules,
    /// Resources that are waiting for a verdict.
    awaiting_verdict: BTreeSet<String>,
    /// When this node lost its lease.
    lease_lost_at: Option<Mono>,
    /// Whether this node has demoted since it lost its lease.
    has_demoted: bool,
    /// The cluster has two nodes and no third vote. See [`ReplicaArbiter::set_two_node`].
    two_node: bool,
    last_check: Mono,
}

impl ReplicaArbiter {
    /// Whether any resource is registered.
    pub fn has_resources(&self) -> bool {
        self.rules.has_resources()
    }

    /// Disables demotion for lack of quorum, for a two-node cluster without a third vote. In such a cluster, even the survivor lacks
    /// quorum until it has fenced its peer, however long that takes. Neither node demotes, for two reasons: mounts and volumes have no
    /// other path to switch to, and the losing node is about to be fenced anyway.
    pub fn set_two_node(&mut self, two_node: bool) {
        self.two_node = two_node;
    }

    /// Returns the time at which this node lost its lease, if the resulting demotion is still pending.
    fn demotion_pending_since(&self) -> Option<Mono> {
        self.lease_lost_at.filter(|_| !self.has_demoted && !self.two_node)
    }

    /// Registers a resource whose peer is the node `peer`.
    pub fn register_resource(&mut self, now: Mono, resource: &str, peer: NodeId) -> Vec<ArbiterAction> {
        let actions = self.rules.register_resource(resource, peer);
        self.track_lease(now);
        actions
    }

    /// Handles a group event and returns the resulting actions.
    pub fn on_group_event(&mut self, now: Mono, event: &GroupEvent) -> Vec<ArbiterAction> {
        let actions = self.rules.on_group_event(event);
        self.track_lease(now);
        actions
    }

    /// Reports that a resource is waiting for a verdict.
    pub fn report_peer_lost(&mut self, now: Mono, resource: &str) -> Vec<ArbiterAction> {
        if self.awaiting_verdict.is_empty() {
            self.last_check = now;
        }

        self.awaiting_verdict.insert(resource.to_owned());
        self.rules.report_peer_lost(resource)
    }

    /// Demotes all resources because this node is stopping. Other nodes may continue without it.
    pub fn demote_all(&self, reason: &str) -> Vec<ArbiterAction> {
        self.rules.demote_all(reason)
    }

    fn track_lease(&mut self, now: Mono) {
        if self.rules.has_lease() {
            self.lease_lost_at = None;
            self.has_demoted = false;
        } else if self.lease_lost_at.is_none() && self.has_resources() {
            self.lease_lost_at = Some(now);
            self.last_check = now;
        }
    }

    /// When to call [`ReplicaArbiter::tick`].
    pub fn next_deadline(&self) -> Mono {
        let is_waiting = !self.awaiting_verdict.is_empty() || self.demotion_pending_since().is_some();
        if is_waiting { self.last_check + RESEND_DELAY } else { Mono::NEVER }
    }

    /// Repeats the messages for resources that are still waiting. Demotes if quorum has been missing for too long.
    pub fn tick(&mut self, now: Mono, is_waiting: impl Fn(&str) -> bool) -> Vec<ArbiterAction> {
        self.last_check = now;
        self.awaiting_verdict.retain(|resource| is_waiting(resource));

        if self.demotion_pending_since().is_some_and(|since| now.since(since) > NO_QUORUM_TIMEOUT) {
            self.has_demoted = true;
            return self.rules.withdraw("this node holds no valid lease: its partition has no quorum");
        }

        self.awaiting_verdict.iter().flat_map(|resource| self.rules.report_peer_lost(resource)).collect()
    }
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, NodeIncarnation};

    use super::*;
    use crate::cluster::ClusterVerdict;

    fn at(seconds: u64) -> Mono {
        Mono::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn prolonged_suspension_withdraws_the_node_once() {
        let mut arbiter = ReplicaArbiter::default();
        assert_eq!(
            (arbiter.next_deadline(), arbiter.register_resource(at(0), "r0", NodeId(2))),
            (Mono::NEVER, Vec::new())
        );
        assert_eq!((arbiter.next_deadline(), arbiter.tick(at(3), |_| true)), (at(1), Vec::new()));

        let actions = arbiter.tick(at(4), |_| true);
        assert!(
            matches!(&actions[..], [ArbiterAction::DeliverVerdict(_, ClusterVerdict::Withdraw(_))]),
            "{actions:?}"
        );
        assert_eq!(arbiter.next_deadline(), Mono::NEVER);

        let incarnation = NodeIncarnation {
            cluster: "c".into(),
            node: NodeId(1),
            incarnation: Incarnation(1),
            epoch: Epoch(1),
        };

        arbiter.on_group_event(at(5), &GroupEvent::Active { incarnation, epoch: Epoch(1) });
        arbiter.on_group_event(at(6), &GroupEvent::Suspended);
        assert_eq!(arbiter.next_deadline(), at(7));
    }

    #[test]
    fn two_node_member_keeps_its_devices_while_fencing_its_peer() {
        let mut arbiter = ReplicaArbiter::default();
        arbiter.register_resource(at(0), "r0", NodeId(2));
        arbiter.set_two_node(true);
        arbiter.on_group_event(at(1), &GroupEvent::Suspended);
        assert_eq!((arbiter.next_deadline(), arbiter.tick(at(100), |_| true)), (Mono::NEVER, Vec::new()));

        let actions = arbiter.on_group_event(at(101), &GroupEvent::Evicted { reason: "fenced".into() });
        assert!(
            matches!(
                &actions[..],
                [ArbiterAction::DeliverVerdict(_, ClusterVerdict::Demote(_)), ArbiterAction::Release]
            ),
            "{actions:?}"
        );
    }

    #[test]
    fn waiting_resource_is_polled_until_it_stops_waiting() {
        let mut arbiter = ReplicaArbiter::default();
        arbiter.register_resource(at(0), "r0", NodeId(2));

        let incarnation = NodeIncarnation {
            cluster: "c".into(),
            node: NodeId(1),
            incarnation: Incarnation(1),
            epoch: Epoch(1),
        };

        arbiter.on_group_event(at(0), &GroupEvent::Active { incarnation, epoch: Epoch(1) });
        assert_eq!(
            arbiter.report_peer_lost(at(1), "r0"),
            [ArbiterAction::DeliverVerdict("r0".into(), ClusterVerdict::Fenced)]
        );
        assert_eq!((arbiter.next_deadline(), arbiter.tick(at(2), |_| true).len()), (at(2), 1));
        assert_eq!((arbiter.tick(at(3), |_| false), arbiter.next_deadline()), (Vec::new(), Mono::NEVER));
    }
}
