//! Creates, changes and destroys clusters for `pcs`, `crm` and `ccs`.
//!
//! Each operation first inspects every host that it involves, and changes nothing if a check fails. Its steps are ordered so that
//! running the same command again completes an interrupted run.

mod backup;
mod create;
mod nodes;
pub mod sync;
mod witness;

use std::time::Duration;

pub use ha_admin::new_cluster::{ClusterSpec, NodeSpec};
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_conf::draft::Draft;

use crate::error::{NOT_RUNNING, Result, quoted, refuse};
use crate::host::ToolRequest;
use crate::host::membership_change::{ChangeReply, MembershipChange};
use crate::host::{Hosts, NodeFacts, NodeRequest};
use crate::session::Session;

/// How long to wait for started nodes if `--wait` does not set a timeout.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

/// What to do with a node after its files are installed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Activation {
    pub start: bool,
    pub enable: bool,
}

/// The names of the nodes in the cluster.conf `text`, which may be incomplete.
pub fn node_names(text: &str) -> Result<Vec<String>> {
    let draft = Draft::open(text).map_err(|problem| format!("cluster.conf: {problem}"))?;
    Ok(draft.nodes().map(|node| node.text("name").to_owned()).collect())
}

/// Takes the hosts `names` out of their clusters. If a whole cluster stops, its services are halted first, so that they do not move
/// from node to node.
pub fn stop_hosts(hosts: &Hosts, names: &[String], facts: &[NodeFacts]) -> Result {
    let running: Vec<(&String, &ClusterStatus)> =
        names.iter().zip(facts).filter_map(|(name, facts)| Some((name, facts.cluster.as_ref()?))).collect();
    let stops_entirely = |cluster: &ClusterStatus| {
        let mut members = cluster.nodes.iter().filter(|node| node.standing == NodeStanding::Member);
        members.all(|node| running.iter().any(|(_, other)| other.name == cluster.name && other.me == node.id))
    };

    if let Some((name, _)) =
        running.iter().find(|(_, cluster)| cluster.quorum.quorate && stops_entirely(cluster))
    {
        hosts.call::<()>(name, &NodeRequest::Halt)?;
    }

    running.iter().rev().try_for_each(|(name, _)| hosts.call(name, &NodeRequest::Leave)).map_err(|error| {
        error.and("run the command again, or run `plinth service resume` on a remaining member to restart the services")
    })
}

/// Gives each of `names` the keys that `pcs host auth` has obtained for them, so that any node can command the others.
fn share_known_hosts(hosts: &Hosts, names: &[String]) -> Result {
    let mut known = ha_admin::known_hosts::read(&hosts.root)?;
    known.retain(|name, _| names.contains(name));
    if known.is_empty() {
        return Ok(());
    }

    let recipients = Vec::from_iter(known.keys().cloned());
    hosts.run_all(&recipients, &NodeRequest::AddKnownHosts(known))
}

impl Session<'_, '_> {
    pub fn hosts(&self) -> Hosts {
        Hosts::new(self.t)
    }

    /// The cluster that this node is in. Fails if there is none.
    pub fn running_cluster(&self) -> Result<ClusterStatus> {
        self.cluster()?.ok_or_else(|| NOT_RUNNING.to_owned().into())
    }

    /// Prints `NAME: text` for each node.
    pub fn report_nodes(&mut self, names: &[String], text: &str) {
        for name in names.iter() {
            self.report.add_message(format!("{name}: {text}"));
        }
        self.flush();
    }

    /// The nodes that a command with `[NODE... | --all]` applies to.
    pub fn selected_nodes(&self, names: &[String], all: bool) -> Result<Vec<String>> {
        match (names, all) {
            ([], false) => Ok(vec![self.hosts().local_name()]),
            ([], true) => node_names(&self.text()?),
            (_, true) => refuse("Cannot specify both --all and a list of nodes."),
            (_, false) => Ok(names.to_vec()),
        }
    }

    /// Sets whether the nodes join their cluster at boot.
    pub fn enable_nodes(&mut self, names: &[String], is_on: bool) -> Result {
        self.require_live_cluster()?;
        self.hosts().run_all(names, &NodeRequest::Enable(is_on))?;
        self.report_nodes(names, if is_on { "Cluster Enabled" } else { "Cluster Disabled" });

        if !is_on {
            self.report.warn(
                "plinthd no longer starts at boot, and neither do its targets and sessions. If another unit starts plinthd, the node \
                 joins its cluster",
            );
        }
        Ok(())
    }

    /// Enables and starts the nodes `names`, and waits until the host `member` sees them in a quorate cluster.
    fn activate_nodes(&mut self, names: &[String], member: &str, activation: Activation) -> Result {
        if activation.enable {
            self.enable_nodes(names, true)?;
        }

        if !activation.start {
            return Ok(());
        }

        self.report_nodes(names, "Starting Cluster...");
        let hosts = self.hosts();
        hosts.run_all(names, &NodeRequest::Start)?;

        let has_joined = || {
            let cluster = hosts.inspect(member)?.cluster.ok_or_else(|| format!("{member}: {NOT_RUNNING}"))?;
            let missing = cluster.nodes.iter().filter(|node| names.contains(&node.name) && !node.usable);
            match quoted(missing.map(|node| node.name.as_str())) {
                missing if !missing.is_empty() => refuse(format!("{missing} not in the cluster")),
                _ if !cluster.quorum.quorate => refuse(cluster.quorum.reason),
                _ => Ok(()),
            }
        };

        tool::retry(Some(self.options.wait.unwrap_or(JOIN_TIMEOUT)), has_joined).map_err(|error| {
            error.and("waiting timeout; open UDP port 5405 between the nodes, check `plinth status` on each, and run the command again")
        })
    }

    /// Commits `change` through the host `member`, and returns the new cluster.conf.
    fn change_membership(&mut self, member: &str, change: MembershipChange) -> Result<String> {
        let reply: ChangeReply = self.hosts().call(member, &ToolRequest::Change(change))?;
        for warning in reply.warnings {
            self.report.warn(warning);
        }

        Ok(reply.text)
    }

    /// Checks that this node's cluster would accept `change`.
    fn check_change(&self, change: &MembershipChange) -> Result {
        let cluster = self.running_cluster()?;
        self.run_without_commit(&|attempt| change.apply(attempt, &cluster)).map(drop)
    }
}
