//! Stops a whole site. The services stop while the cluster still has quorum, so both copies of a pool end with the same data.
//! Each node then announces that it leaves, so that none is fenced, now or at the next start.

use anyhow::{Context as _, Result, ensure};
use ha_admin::daemon;
use ha_admin::node::NodeRequest;
use ha_engine::services::operations::GetStatus;
use pool_api::operations::PoolKind;
use pool_api::procedures::UpgradeState;

use super::checks::SiteState;
use super::hosts::{Site, SiteRequest, require_none};

/// What a shutdown does.
#[derive(Debug, PartialEq, Eq)]
pub struct ShutdownPlan {
    /// The nodes that answer, with this one last.
    pub nodes: Vec<String>,
    /// The hosts that are logged in to a pool.
    pub connected_hosts: Vec<String>,
    /// The unreplicated pools, which stop only with their node.
    local_pools: Vec<String>,
}

impl ShutdownPlan {
    fn of(state: &SiteState, local: &str) -> ShutdownPlan {
        let (last, first): (Vec<_>, Vec<_>) =
            state.nodes.iter().map(|node| node.name.clone()).partition(|name| name == local);
        let hosts =
            std::collections::BTreeSet::from_iter(state.pools().flat_map(|(_, pool)| pool.hosts.clone()));
        let local_pools = state.pools().filter(|(_, pool)| pool.kind == PoolKind::Local);

        ShutdownPlan {
            nodes: [first, last].concat(),
            connected_hosts: hosts.into_iter().collect(),
            local_pools: local_pools.map(|(node, pool)| format!("{} on {node}", pool.name)).collect(),
        }
    }
}

impl Site<'_> {
    /// Fails if a member cannot be reached or, unless `force` is set, if a pool has only one current copy.
    pub fn plan_shutdown(&mut self, force: bool) -> Result<ShutdownPlan> {
        let state = self.state()?;
        for node in self.nodes.iter().filter(|node| state.node(node).is_none()) {
            ensure!(!self.is_member(node)?, "cannot shut the site down: {}", state.unreachable.join("; "));
        }

        if force {
            self.warnings.extend(state.outdated_copies());
        } else {
            require_none(&state.outdated_copies()).map_err(|error| {
                anyhow::anyhow!("cannot shut the site down: {error}; wait for the resync, or use --force")
            })?;
        }

        if state.unreachable.is_empty() {
            let is_upgrading =
                self.upgrade_status()?.is_some_and(|upgrade| upgrade.state == UpgradeState::Running);
            ensure!(
                !is_upgrading,
                "cannot shut the site down during an upgrade; see `plinth cluster upgrade --status`"
            );
        }

        self.warnings.extend(state.unreachable.iter().cloned());
        Ok(ShutdownPlan::of(&state, &self.local))
    }

    /// Stops all services, and makes the nodes leave. With `power_off`, all hosts but this one then power off.
    pub fn shut_down(&mut self, plan: &ShutdownPlan, power_off: bool) -> Result<()> {
        const RECOVERY: &str =
            "repeat the command, or run `pcs cluster start --all` and `plinth service resume` to serve again";

        if daemon::cluster(self.root())?.is_some_and(|cluster| cluster.quorum.quorate) {
            (self.announce)(&self.local, "stop the pools and services on all nodes");
            daemon::halt(self.root()).context(RECOVERY)?;

            let running = tool::query::<GetStatus>(self.root())?.instances;
            let running = Vec::from_iter(
                running.iter().map(|left| format!("{} has not stopped on {}", left.resource, left.node)),
            );
            require_none(&running).map_err(|error| anyhow::anyhow!("{error}; {RECOVERY}"))?;
        }

        for node in &plan.nodes {
            (self.announce)(node, "leave the cluster");
            let left = self.hosts.call::<()>(node, &NodeRequest::Leave);
            left.map_err(|error| anyhow::anyhow!("{error}; {RECOVERY}"))?;
        }

        if !power_off {
            let still_served = plan.local_pools.iter().map(|pool| {
                format!("pool {pool} keeps its sessions until that node powers off, but refuses new logins")
            });
            self.warnings.extend(still_served);
            return Ok(());
        }

        let mut hosts = Vec::from_iter(plan.nodes.iter().filter(|node| **node != self.local).cloned());
        hosts.extend(self.own_witness());

        for host in hosts {
            (self.announce)(&host, "power off");
            if let Err(error) = self.call::<()>(&host, &SiteRequest::PowerOff) {
                self.warnings.push(format!("{host} may still be on, so power it off yourself ({error:#})"));
            }
        }
        Ok(())
    }

    /// The witness, if it can be powered off without harm to another cluster. Otherwise, this adds a warning.
    pub fn own_witness(&mut self) -> Option<String> {
        let witness = self.witness.clone()?;
        let warning = match self.report(&witness) {
            Ok(report)
                if report.witnessed_clusters <= 1
                    && report.membership.is_none()
                    && report.pools.is_empty() =>
            {
                return Some(witness);
            }
            Ok(_) => {
                format!("the witness {witness} stays on, because it also serves another cluster or a pool")
            }
            Err(error) => format!("power the witness {witness} off yourself ({error:#})"),
        };

        self.warnings.push(warning);
        None
    }

    /// Begins to power this node off.
    pub fn power_off_here(&self) -> Result<()> {
        (self.announce)(&self.local, "power off");
        self.call(&self.local, &SiteRequest::PowerOff)
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::{HostReport, PoolReport};
    use super::*;

    #[test]
    fn plan_names_each_host_once_and_stops_this_node_last() {
        let node = |name: &str, kind| HostReport {
            name: name.to_owned(),
            pools: vec![PoolReport {
                name: "tank".to_owned(),
                kind,
                is_served_here: true,
                hosts: ["web".to_owned()].into(),
                replica: None,
            }],
            ..HostReport::default()
        };
        let nodes = vec![node("a", PoolKind::Shared), node("b", PoolKind::Local)];

        let plan = ShutdownPlan::of(&SiteState { nodes, ..SiteState::default() }, "a");
        assert_eq!(plan.nodes, ["b", "a"]);
        assert_eq!(plan.connected_hosts, ["web"]);
        assert_eq!(plan.local_pools, ["tank on b"]);
    }
}
