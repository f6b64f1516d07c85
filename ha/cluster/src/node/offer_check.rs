//! Decides whether this node can vote for an offered cluster.conf.

use base::{NodeId, shell_command};
use ha_conf::ClusterConf;

use crate::fence::Fence;
use crate::node::arbiter::{Arbiter, quorum_rules};
use crate::node::configuration::Configuration;
use crate::quorum::QuorumInput;

/// The state that an offer is compared with.
pub(crate) struct OfferCheck<'a> {
    pub cx: crate::fence::Cx,
    pub me: NodeId,
    /// The active members.
    pub members: Vec<NodeId>,
    /// The configuration in use.
    pub conf: &'a ClusterConf,
    pub configuration: &'a Configuration,
    pub fence: &'a Fence,
    pub arbiter: &'a Arbiter,
}

impl OfferCheck<'_> {
    /// Returns this node's objection to an offered cluster.conf, if it has one.
    pub fn objection(&self, conf: &ClusterConf) -> Option<String> {
        if conf.name != self.conf.name {
            return Some(format!("the new configuration belongs to cluster {}", conf.name));
        }

        let is_removed = |id: &&NodeId| conf.node(**id).is_none();
        if let Some(&id) = self.members.iter().find(is_removed) {
            let name = self.conf.node_name(id);
            return Some(format!(
                "the new configuration removes {name}, which is still a member; run `cman_tool leave` on {name} first"
            ));
        }

        if let Some(victim) = self.fence.victims(self.cx).iter().find(|v| is_removed(&&v.node)) {
            let name = self.conf.node_name(victim.node);
            return Some(format!(
                "the new configuration removes {name}, which is not fenced yet; confirm that it is powered off with `{}`",
                shell_command!("fence_ack_manual {}", name)
            ));
        }

        if let Some(name) = self.node_with_changed_key(conf).map(|id| self.conf.node_name(id)) {
            if conf.cluster_id() != self.conf.cluster_id() {
                return Some(
                    "the new configuration changes cluster_id, and with it the default fence_scsi keys; stop all nodes first"
                        .into(),
                );
            }
            return Some(format!(
                "the new configuration changes the fence_scsi key of {name}, which may still be registered with the old key; run \
                 `cman_tool leave` on {name} first, or wait until it is fenced"
            ));
        }

        let own_name = conf.node(self.me).map(|n| &n.name);
        if own_name != self.conf.node(self.me).map(|n| &n.name) {
            return Some(
                "the new configuration renames this node, which requires a restart with that file".into(),
            );
        }

        self.quorum_loss_objection(conf)
    }

    /// Returns a node whose `fence_scsi` key differs in `next`.
    fn node_with_changed_key(&self, next: &ClusterConf) -> Option<NodeId> {
        // If this node's file contradicts the cluster's, the keys in that file were never registered. This node then leaves the check
        // to the members that know the keys in use. If there is no such member, the key of any node that is not fenced yet may be
        // wrong.
        if self.configuration.has_conflicting_conf(self.me) {
            let is_unchecked =
                self.members.iter().all(|member| self.configuration.has_conflicting_conf(*member));
            let mut victims = self.fence.victims(self.cx).into_iter().map(|victim| victim.node);
            return victims.find(|node| is_unchecked && next.reservation_keys(*node).is_some());
        }

        let incoming = self.configuration.incoming();
        let differs = |node: &NodeId| {
            incoming
                .and_then(|conf| conf.reservation_keys(*node))
                .is_some_and(|keys| keys.fence_key_differs(next, *node))
        };

        self.fence.node_with_changed_key(next).or_else(|| self.members.iter().copied().find(differs))
    }

    /// Returns an objection if the current members would lose quorum under `conf`.
    fn quorum_loss_objection(&self, conf: &ClusterConf) -> Option<String> {
        let next = quorum_rules(conf);
        if next == quorum_rules(self.conf) {
            return None;
        }

        let mut quorum = self.arbiter.quorum.clone();
        quorum.set_rules(next);

        let device = self.arbiter.holder().is_some();
        let members = &self.members;

        // Evaluate two views. The previous voters decide the first view, which establishes the new voters. The new voters then decide
        // the second view.
        for _ in 0..2 {
            let states = [(self.me, quorum.encoded_state())];
            let input = QuorumInput { members, left_cleanly: &[], reported_states: &states, continues: true };
            let decision = quorum.evaluate(&input, device);
            quorum.adopt_state(&decision.encoded_state);
            quorum.installed(members, decision.quorate, device);
        }

        let status = quorum.status();
        (!status.quorate).then(|| format!("the cluster would lose quorum: {}", status.reason))
    }
}
