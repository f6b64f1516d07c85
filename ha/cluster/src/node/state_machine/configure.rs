//! The node's part in changing cluster.conf at run time ([`crate::node::configuration`]).

use ha_conf::ClusterConf;

use super::{Node, fence_cx, last_man_standing};
use crate::node::arbiter::quorum_rules;
use crate::node::configuration::{Addresses, ConfOutput};
use crate::node::offer_check::OfferCheck;
use crate::node::{ConfRejection, Cx, NodeOutput, Timing};

impl Node {
    /// Sets the cluster key for later handshakes.
    pub fn set_key(&mut self, key: crate::node::ClusterKey) {
        self.network.set_key(key);
    }

    /// Proposes a new cluster.conf, which either all members adopt or none. A [`NodeOutput::ProposalResult`] with the returned ticket
    /// reports the outcome.
    pub fn propose(&mut self, cx: &mut Cx<'_>, text: String) -> u64 {
        self.check_leases(cx);
        let ticket = self.configuration.propose(cx.now, text);
        self.process_outputs(cx);
        ticket
    }

    /// Reports the result of a [`NodeOutput::Configure`]: the addresses for a [`crate::node::ConfJobKind::Prepare`], and an empty map for
    /// other jobs.
    pub fn configured(&mut self, cx: &mut Cx<'_>, number: u64, result: Result<Addresses, String>) {
        self.check_leases(cx);
        let own_addresses = self.network.addresses().get(&self.me).cloned().unwrap_or_default();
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
        self.network.update_addresses(cx, found);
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
            ConfOutput::Send { to, bytes } => self.network.send_unreliably(cx, to, &bytes),
            ConfOutput::CheckOffer(conf) => {
                let check = OfferCheck {
                    cx: fence_cx(cx),
                    me: self.me,
                    members: self.view().into_iter().flat_map(|v| v.active()).collect(),
                    conf: &self.conf,
                    configuration: &self.configuration,
                    fence: &self.fence,
                    arbiter: &self.arbiter,
                };
                let objection = check.objection(&conf);

                // Persist the version first, because any partition that continues later must know that its number is taken.
                self.pending_persist =
                    objection.is_none().then(|| self.with_membership(cx, |m, cx| m.persist_quorum_state(cx)));

                if objection.is_some() {
                    self.configuration.conf_offer_checked(objection);
                }
            }
            ConfOutput::Job(job) => self.out.push(NodeOutput::Configure(job)),
            ConfOutput::Apply { conf, addresses } => self.apply(cx, *conf, addresses),
            ConfOutput::Reply { ticket, result } => {
                self.out.push(NodeOutput::ProposalResult { ticket, result });
            }
            ConfOutput::Log(text) => self.out.log(format!("[CMAN] {text}")),
        }
    }

    /// Applies a new configuration. Timers take effect only at the next start.
    fn apply(&mut self, cx: &mut Cx<'_>, conf: ClusterConf, addresses: Addresses) {
        if conf.node(self.me).is_none() {
            self.out.log("[CMAN] this node is no longer listed in cluster.conf".into());
            self.leave(cx);
            return;
        }

        let have_rules_changed = quorum_rules(&conf) != quorum_rules(&self.conf);
        let old_cman = self.conf.cman;
        self.conf = conf;
        self.timing.post_fail_delay = Timing::of(&self.conf).post_fail_delay;
        self.network.configure(cx, &self.conf, addresses);
        self.fence.configure(fence_cx(cx), &self.conf);

        if old_cman != self.conf.cman {
            self.last_man_standing = last_man_standing(&self.conf);
            let quorate = matches!(self.out.reported_quorum(), Some((true, _)));
            self.last_man_standing.record_view(cx.now, quorate, self.arbiter.quorum.absent_nodes());
        }

        if have_rules_changed {
            self.arbiter.quorum.set_rules(quorum_rules(&self.conf));
            self.with_membership(cx, |m, cx| m.reevaluate_quorum(cx));
        }
    }
}
