//! The node's part in changing cluster.conf at run time ([`crate::configuration`]).

use base::{NodeId, shell_command};
use ha_conf::ClusterConf;
use ha_quorum::QuorumInput;

use super::{Node, fence_cx, last_man_standing, link_cx, peers, rules};
use crate::configuration::{Addresses, ConfOutput};
use crate::{ConfRejection, Cx, NodeOutput, Timing};

impl Node {
    /// Sets the cluster key for later handshakes.
    pub fn set_key(&mut self, key: crate::ClusterKey) {
        self.links.set_key(key);
    }

    /// Proposes a new cluster.conf, which either all members adopt or none. A [`NodeOutput::ProposalResult`] with the returned ticket
    /// reports the outcome.
    pub fn propose(&mut self, cx: &mut Cx<'_>, text: String) -> u64 {
        self.check_leases(cx);
        let ticket = self.configuration.propose(cx.now, text);
        self.process_outputs(cx);
        ticket
    }

    /// Reports the result of a [`NodeOutput::Configure`]: the addresses for a [`crate::ConfJobKind::Prepare`], and an empty map for
    /// other jobs.
    pub fn configured(&mut self, cx: &mut Cx<'_>, number: u64, result: Result<Addresses, String>) {
        self.check_leases(cx);
        let own_addresses = self.addresses.get(&self.me).cloned().unwrap_or_default();
        let differs = |resolved: &Vec<_>| !resolved.is_empty() && resolved.first() != own_addresses.first();
        let has_moved = |a: &Addresses| !a.is_empty() && a.get(&self.me).is_none_or(differs);

        let result = match result {
            Ok(addresses) if has_moved(&addresses) => {
                Err("the new configuration changes this node's address or port, which requires a restart with that file".into())
            }
            Ok(mut addresses) => {
                // This node's own name may not resolve at the moment, so keep its current addresses.
                if let Some(resolved) = addresses.get_mut(&self.me).filter(|resolved| resolved.is_empty()) { resolved.clone_from(&own_addresses); }
                Ok(addresses)
            }
            result => result,
        };

        self.configuration.job_done(cx.now, number, result);
        self.process_outputs(cx);
    }

    /// Updates the other nodes' addresses after more of their names have resolved.
    pub fn update_addresses(&mut self, cx: &mut Cx<'_>, found: Addresses) {
        self.check_leases(cx);
        for (id, addresses) in found.into_iter().filter(|(id, _)| *id != self.me) {
            if let Some(current) = self.addresses.get_mut(&id).filter(|known| known.len() < addresses.len()) {
                *current = addresses;
            }
        }

        self.links.set_peers(&mut link_cx(cx), peers(self.me, &self.conf, &self.addresses));
        self.process_outputs(cx);
    }

    /// Returns the text of the cluster.conf that this node uses.
    pub fn text(&self) -> &str {
        self.configuration.text()
    }

    /// Returns a warning if absent nodes may have a later cluster.conf. The next version number must then exceed their version too.
    pub fn used_version_warning(&self) -> Option<String> {
        self.configuration.used_version_warning()
    }

    /// Returns the current text with one node's votes changed and with the next free version. The default node is the local one.
    pub fn with_votes(&self, name: Option<&str>, votes: u32) -> Result<String, ConfRejection> {
        let node = name.map_or_else(|| self.conf.node(self.me), |name| self.conf.node_by_name(name));
        let unknown = || format!("cluster.conf has no node {}", name.unwrap_or("entry for this host"));
        let node = node.ok_or_else(|| ConfRejection::Refused(unknown()))?;
        let highest_version = self.configuration.highest_version.number();

        ha_conf::set_votes(self.text(), &node.name, votes, highest_version)
            .map_err(|e| ConfRejection::Refused(e.to_string()))
    }

    /// Executes an output of the configuration state machine.
    pub(super) fn handle_conf_output(&mut self, cx: &mut Cx<'_>, output: ConfOutput) {
        match output {
            ConfOutput::Broadcast(bytes) => {
                self.queued_broadcasts.push_back((super::CONFIGURATION_GROUP, bytes));
            }
            ConfOutput::Send { to, bytes } => {
                // A lost message is requested again.
                let _ = self.links.send(&mut link_cx(cx), to, &bytes);
            }
            ConfOutput::CheckOffer(conf) => {
                let objection = self.objection(cx, &conf);

                // Persist the version first, because any partition that continues later must know that its number is taken.
                self.pending_persist =
                    objection.is_none().then(|| self.with_membership(cx, |m, cx| m.persist_quorum_state(cx)));

                if objection.is_some() {
                    self.configuration.conf_offer_checked(objection);
                }
            }
            ConfOutput::Job(job) => self.outputs.push_back(NodeOutput::Configure(job)),
            ConfOutput::Apply { conf, addresses } => self.apply(cx, *conf, addresses),
            ConfOutput::Reply { ticket, result } => {
                self.outputs.push_back(NodeOutput::ProposalResult { ticket, result });
            }
            ConfOutput::Log(text) => self.log(format!("[CMAN] {text}")),
        }
    }

    /// Applies a new configuration. Timers take effect only at the next start.
    fn apply(&mut self, cx: &mut Cx<'_>, conf: ClusterConf, addresses: Addresses) {
        if conf.node(self.me).is_none() {
            self.log("[CMAN] this node is no longer listed in cluster.conf".into());
            self.leave(cx);
            return;
        }

        let have_rules_changed = rules(&conf) != rules(&self.conf);
        let old_cman = self.conf.cman;
        self.conf = conf;
        self.addresses = addresses;
        self.timing.post_fail_delay = Timing::of(&self.conf).post_fail_delay;
        self.links.set_peers(&mut link_cx(cx), peers(self.me, &self.conf, &self.addresses));
        self.fence.configure(fence_cx(cx), &self.conf);

        if old_cman != self.conf.cman {
            self.last_man_standing = last_man_standing(&self.conf);
            let quorate = matches!(self.quorate, Some((true, _)));
            self.last_man_standing.record_view(cx.now, quorate, self.arbiter.quorum.absent_nodes());
        }

        if have_rules_changed {
            self.arbiter.quorum.set_rules(rules(&self.conf));
            self.with_membership(cx, |m, cx| m.reevaluate_quorum(cx));
        }
    }

    /// Returns this node's objection to an offered cluster.conf, if it has one.
    fn objection(&self, cx: &Cx<'_>, conf: &ClusterConf) -> Option<String> {
        let members: Vec<NodeId> = self.view().into_iter().flat_map(|v| v.active()).collect();
        if conf.name != self.conf.name {
            return Some(format!("the new configuration belongs to cluster {}", conf.name));
        }

        let is_removed = |id: &&NodeId| conf.node(**id).is_none();
        if let Some(&id) = members.iter().find(is_removed) {
            let name = self.name(id);
            return Some(format!(
                "the new configuration removes {name}, which is still a member; run `cman_tool leave` on {name} first"
            ));
        }

        if let Some(victim) = self.fence.victims(fence_cx(cx)).iter().find(|v| is_removed(&&v.node)) {
            let name = self.name(victim.node);
            return Some(format!(
                "the new configuration removes {name}, which is not fenced yet; confirm that it is powered off with `{}`",
                shell_command!("fence_ack_manual {}", name)
            ));
        }

        if let Some(name) = self.node_with_changed_key(cx, conf, &members).map(|id| self.name(id)) {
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

        self.quorum_loss_objection(conf, &members)
    }

    /// Returns a node whose `fence_scsi` key differs in `next`.
    fn node_with_changed_key(&self, cx: &Cx<'_>, next: &ClusterConf, members: &[NodeId]) -> Option<NodeId> {
        // If this node's file contradicts the cluster's, the keys in that file were never registered. This node then leaves the check
        // to the members that know the keys in use. If there is no such member, the key of any node that is not fenced yet may be
        // wrong.
        if self.configuration.has_conflicting_conf(self.me) {
            let is_unchecked = members.iter().all(|member| self.configuration.has_conflicting_conf(*member));
            let mut victims = self.fence.victims(fence_cx(cx)).into_iter().map(|victim| victim.node);
            return victims.find(|node| is_unchecked && next.reservation_keys(*node).is_some());
        }

        let incoming = self.configuration.incoming();
        let differs = |node: &NodeId| {
            incoming
                .and_then(|conf| conf.reservation_keys(*node))
                .is_some_and(|keys| keys.fence_key_differs(next, *node))
        };

        self.fence.node_with_changed_key(next).or_else(|| members.iter().copied().find(differs))
    }

    /// Returns an objection if the current members would lose quorum under `conf`.
    fn quorum_loss_objection(&self, conf: &ClusterConf, members: &[NodeId]) -> Option<String> {
        let next = rules(conf);
        if next == rules(&self.conf) {
            return None;
        }

        let mut quorum = self.arbiter.quorum.clone();
        quorum.set_rules(next);

        let device = self.device_holder().is_some();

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
