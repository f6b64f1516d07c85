//! Adds nodes to a running cluster, and removes them.

use ha_cluster::node::api::NodeStanding;
use ha_conf::ClusterConf;

use super::create::{already_in_cluster, check_hosts};
use super::{Activation, NodeSpec, node_names, share_known_hosts};
use crate::error::diagnostics_to_error;
use crate::error::{Error, NOT_RUNNING, Result, refuse};
use crate::host::files::Installation;
use crate::host::membership_change::MembershipChange;
use crate::host::{NodeFacts, NodeRequest, resolve};
use crate::session::Session;

impl Session<'_, '_> {
    /// Adds `node` to the cluster of the host `member`.
    pub fn add_node(
        &mut self,
        member: &str,
        node: &NodeSpec,
        activation: Activation,
        skip_offline: bool,
    ) -> Result {
        self.require_live_cluster()?;
        node.check()?;

        let hosts = self.hosts();
        let name = &node.name;
        let old = hosts.inspect(member)?;
        let (Some(cluster), Some(key)) = (&old.cluster, &old.key) else {
            return refuse(format!("{member}: {NOT_RUNNING}; start the cluster before you add a node"));
        };

        let names_to_resolve =
            cluster.nodes.iter().map(|node| &node.name).chain([name]).chain(&node.addresses);
        let new: NodeFacts = hosts
            .call(name, &NodeRequest::Inspect { names_to_resolve: names_to_resolve.cloned().collect() })?;

        check_hosts(&[member.into(), name.clone()], &[old.clone(), new.clone()])?;
        let listed = cluster.nodes.iter().find(|node| base::text::same_name(&node.name, name));
        let is_resumed = listed.is_some() && new.key.as_ref() == Some(key);
        if new.cluster_name().is_some() && !is_resumed {
            return refuse(already_in_cluster(name, &new));
        }

        if listed.is_some_and(|node| {
            node.name != *name || node.standing == NodeStanding::Member && new.cluster.is_none()
        }) {
            return refuse(format!("Node name '{name}' is already used by an existing node"));
        }

        let needs_vote =
            listed.map_or(cluster.nodes.len() == 1, |node| node.votes == 0 && cluster.nodes.len() == 2);
        if needs_vote && !activation.start {
            return refuse(
                "the second node of a cluster must be added with --start, because the first would lose quorum without it",
            );
        }

        let alternatives = node.alternatives(&resolve);
        let links =
            cluster.nodes.iter().find(|node| node.id == cluster.me).map_or(1, |node| node.paths.len());
        if alternatives.len() + 1 != links {
            return refuse(format!(
                "each node has {links} address(es), but '{name}' would have {}; the address that its name resolves to always counts as one",
                alternatives.len() + 1
            ));
        }

        let text = self.change_membership(
            member,
            MembershipChange::AddNode { name: name.clone(), alternatives, skip_offline },
        )?;

        let resume = |error: Error| error.and("fix the problem, and run the same command again");
        if new.cluster.is_none() {
            let files = Installation {
                conf: text.clone(),
                replaces: new.conf,
                key: Some(key.clone()),
                node: Some(name.clone()),
            };

            hosts.call::<()>(name, &NodeRequest::Install(files)).map_err(resume)?;
            self.report.add_message(format!("{name}: successful distribution of the key and cluster.conf"));
        }

        if let Err(error) = share_known_hosts(&hosts, &node_names(&text)?) {
            self.report.warn(format!("{error}; run `pcs host auth` on that node when it is back"));
        }

        self.activate_nodes(std::slice::from_ref(name), member, activation)?;
        if needs_vote {
            self.change_membership(member, MembershipChange::GrantVote(name.clone())).map_err(resume)?;
        }

        let conf = ha_conf::parse(&text).map_err(diagnostics_to_error)?;
        if !conf.devices.is_empty() && conf.node_by_name(name).is_some_and(|node| node.methods.is_empty()) {
            self.report.warn(format!(
                "no device fences '{name}' yet; add it to a device's pcmk_host_list or pcmk_host_map"
            ));
        }
        Ok(())
    }

    /// Removes a node from this node's cluster. The node loses its files before the cluster forgets it, so it cannot start with the
    /// old configuration.
    pub fn remove_node(&mut self, name: &str, skip_offline: bool) -> Result {
        self.require_live_cluster()?;
        let hosts = self.hosts();
        let cluster = self.running_cluster()?;
        let Some(node) = cluster.nodes.iter().find(|node| base::text::same_name(&node.name, name)) else {
            return refuse(format!("Node '{name}' does not appear to exist in configuration"));
        };

        let name = &node.name;
        if node.id == cluster.me {
            return refuse(format!(
                "cannot remove '{name}' from itself; run this command on a node that stays, or use `pcs cluster destroy`"
            ));
        }

        let change = MembershipChange::RemoveNode { name: name.clone(), skip_offline };
        self.check_change(&change)?;

        let conf = ha_conf::parse(&self.text()?).map_err(diagnostics_to_error)?;
        match hosts.inspect(name) {
            // The host has joined another cluster since, and must keep that configuration.
            Ok(host) if node.standing == NodeStanding::Absent && host.cluster_name().is_some_and(|other| other != cluster.name) => {}
            Ok(host) => {
                let local = hosts.local_name();
                check_hosts(&[local.clone(), name.clone()], &[hosts.inspect(&local)?, host])?;

                // --force must not skip the check that the remaining nodes keep quorum.
                self.options.force = false;
                self.leave(std::slice::from_ref(name), false)?;
                hosts.call::<()>(name, &NodeRequest::Destroy { cluster: Some(cluster.name.clone()) })?;
                self.report.add_message(format!("{name}: Successfully destroyed cluster"));
            }
            Err(error) if node.standing != NodeStanding::Absent => return Err(error),
            Err(error) if cluster.two_node => {
                return Err(error.and(&format!(
                    "'{name}' still has the two-node configuration, so it could fence this node and run alone. If it will never \
                     start again, remove it from cluster.conf together with two_node, and run `ccs_tool update`"
                )));
            }
            Err(error) if !skip_offline => return Err(error.and("use --skip-offline to remove the node anyway")),
            Err(_) => self.report.warn(format!(
                "'{name}' is unreachable and still has the cluster key; run `pcs cluster destroy` on it before you reconnect it"
            )),
        }

        self.revoke_reservation_key(&conf, name)?;
        self.change_membership(&hosts.local_name(), change).map(drop)
    }

    /// Removes a departed node's `fence_scsi` key from the disks, unless that would also power the node off.
    fn revoke_reservation_key(&mut self, conf: &ClusterConf, name: &str) -> Result {
        let Some(node) = conf.node_by_name(name).filter(|node| conf.reservation_keys(node.id).is_some())
        else {
            return Ok(());
        };

        let mut devices = node
            .methods
            .iter()
            .flat_map(|method| &method.devices)
            .filter_map(|entry| conf.devices.get(&entry.name));
        if devices.all(|device| ha_conf::is_storage_fence_agent(ha_conf::agent_name(device))) {
            return self.fence(name);
        }

        self.report.warn(format!(
            "the fence_scsi key of '{name}' stays on the disks until the cluster fences another node"
        ));
        Ok(())
    }
}
