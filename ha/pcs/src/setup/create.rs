//! Creates and destroys whole clusters.

use super::{Activation, ClusterSpec, node_names, share_known_hosts, stop_hosts};
use crate::error::{Result, quoted, refuse, refuse_all};
use crate::host::files::{Installation, new_key};
use crate::host::{NodeFacts, NodeRequest, cluster_name, resolve};
use crate::session::Session;

/// Checks that the hosts are distinct, and that each can resolve all node names.
pub(super) fn check_hosts(names: &[String], facts: &[NodeFacts]) -> Result {
    let mut problems = Vec::new();
    for (at, (name, host)) in names.iter().zip(facts).enumerate() {
        if let Some(first) = facts[..at].iter().position(|other| other.identity == host.identity) {
            problems.push(format!("'{}' and '{name}' are the same host", names[first]));
        }
        if !host.unresolved.is_empty() {
            let unresolved = quoted(host.unresolved.iter().map(String::as_str));
            problems.push(format!("{name}: cannot resolve {unresolved}; add each name to /etc/hosts or DNS"));
        }
    }

    refuse_all(problems)
}

/// The message for a host that must not be overwritten.
pub(super) fn already_in_cluster(name: &str, facts: &NodeFacts) -> String {
    format!(
        "{name}: The host seems to be in a cluster already ('{}'); run `pcs cluster destroy` on it to remove that configuration",
        facts.cluster_name().unwrap_or_default()
    )
}

/// Returns the key that an interrupted run has installed together with `text`, if there is one.
fn key_of_earlier_run(names: &[String], facts: &[NodeFacts], text: &str) -> Result<Option<Vec<u8>>> {
    let key = facts.iter().filter(|host| host.conf.is_some()).find_map(|host| host.key.clone());
    let is_foreign = |host: &NodeFacts| match &host.conf {
        Some(conf) => conf != text || host.key.is_some() && host.key != key,
        None => host.cluster.is_some(),
    };

    let foreign = names.iter().zip(facts).filter(|(_, host)| is_foreign(host));
    refuse_all(
        foreign
            .map(|(name, host)| format!("{}, or use --force to override", already_in_cluster(name, host)))
            .collect(),
    )?;
    Ok(key)
}

impl Session<'_, '_> {
    /// Installs a new cluster's key and cluster.conf on all of its nodes.
    pub fn create_cluster(&mut self, spec: &ClusterSpec, activation: Activation) -> Result {
        self.require_live_cluster()?;
        let text = spec.text(&resolve, &mut |warning| self.report.warn(warning))?;
        let hosts = self.hosts();
        let names = node_names(&text)?;
        let addresses = spec.nodes.iter().flat_map(|node| &node.addresses);
        let names_to_resolve = names.iter().chain(addresses).cloned().collect();
        let facts: Vec<NodeFacts> = hosts.require_all(&names, &NodeRequest::Inspect { names_to_resolve })?;

        check_hosts(&names, &facts)?;
        let key = if self.options.force {
            self.report.add_message(format!(
                "Destroying cluster on hosts: {}...",
                quoted(names.iter().map(String::as_str))
            ));

            self.flush();
            stop_hosts(&hosts, &names, &facts)?;
            hosts.run_all(&names, &NodeRequest::Destroy { cluster: None })?;
            None
        } else {
            key_of_earlier_run(&names, &facts, &text)?
        };

        let key = key.map_or_else(new_key, Ok)?;

        // One host at a time, so that the first node decides between two concurrent commands.
        for name in &names {
            let files = Installation {
                conf: text.clone(),
                replaces: None,
                key: Some(key.clone()),
                node: Some(name.clone()),
            };

            hosts
                .call::<()>(name, &NodeRequest::Install(files))
                .map_err(|error| error.and("fix the problem, and run the same command again"))?;
            self.report.add_message(format!("{name}: successful distribution of the key and cluster.conf"));
        }

        share_known_hosts(&hosts, &names)?;
        self.report.add_message("Cluster has been successfully set up.");
        let Some(first) = names.first() else { return refuse("No nodes have been specified") };
        self.activate_nodes(&names, first, activation)
    }

    /// Removes the cluster from this node, or from all nodes.
    pub fn destroy_cluster(&mut self, all: bool) -> Result {
        let hosts = self.hosts();
        if all {
            let text = self.text()?;
            let mut names = node_names(&text)?;
            let cluster = cluster_name(&text);
            let facts = hosts.inspect_all(&names)?;
            let foreign = names
                .iter()
                .zip(&facts)
                .filter(|(_, host)| host.cluster_name().is_some_and(|name| name != cluster));

            refuse_all(
                foreign.map(|(name, _)| format!("{name}: the host belongs to another cluster")).collect(),
            )?;
            self.report_nodes(&names, "Stopping Cluster...");
            stop_hosts(&hosts, &names, &facts)?;

            // This node goes last, because a second run needs its cluster.conf.
            names.retain(|name| !hosts.is_local(name));
            hosts.run_all(&names, &NodeRequest::Destroy { cluster: Some(cluster) })?;
            self.report_nodes(&names, "Successfully destroyed cluster");
        }

        let local = [hosts.local_name()];
        hosts.run_all(&local, &NodeRequest::Destroy { cluster: None })?;
        self.report_nodes(&local, "Successfully destroyed cluster");
        Ok(())
    }
}
