//! Moves a node's work away, and lets it return. A node in maintenance is in standby in cluster.conf.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::shell_command;
use ha_admin::daemon;
use ha_cluster::node::api::NodeStanding;
use ha_conf::draft::Draft;
use ha_engine::services::operations::{Explain, GetStatus};
use ha_services::manager::api::{ExplainRequest, ManagerStatus, ServiceState};
use pool_catalog::ErrorKind;

use super::checks::SiteState;
use super::hosts::{Site, require_none};
use crate::cluster::service::update_step;
use crate::cluster::steps::Step;

/// How long services may take to move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(1800);
/// A copy that has just become up to date can take over only after its next monitor operation.
const PROMOTION_SCORE_TIMEOUT: Duration = Duration::from_secs(15);

impl Site<'_> {
    /// The node with this name in cluster.conf. The default is this one.
    pub fn node_named(&self, name: Option<&str>) -> Result<String> {
        let Some(name) = name else { return Ok(self.local.clone()) };

        self.configuration()?.node(name).ok_or_else(|| {
            ErrorKind::Invalid
                .error(format!("invalid node {name:?}: expected {}", self.nodes.join(" or ")))
                .into()
        })
    }

    /// Whether the node is in maintenance.
    pub fn is_in_maintenance(&self, node: &str) -> Result<bool> {
        Ok(self.configuration()?.is_node_in_mode(node, "standby"))
    }

    pub(super) fn is_member(&self, node: &str) -> Result<bool> {
        let cluster = daemon::cluster(self.root())?.context("this node has not joined its cluster")?;
        Ok(cluster.nodes.iter().any(|other| other.name == node && other.standing == NodeStanding::Member))
    }

    /// Fails if a pool would stop, or the cluster would lose quorum, without the node.
    pub fn check_maintenance(&self, node: &str) -> Result<()> {
        self.check_maintenance_in(&self.state()?, node)
    }

    pub(super) fn check_maintenance_in(&self, state: &SiteState, node: &str) -> Result<()> {
        let mut blockers = match state.node(node) {
            Some(report) => state.maintenance_blockers(report),
            None if self.is_member(node)? => state.unreachable.clone(),
            None => Vec::new(),
        };

        // Constraints and earlier failures can also keep a pool off the other nodes.
        if blockers.is_empty() {
            for (_, pool) in state
                .pools()
                .filter(|(at, pool)| *at == node && pool.is_served_here && pool.kind.is_clustered())
            {
                let request = ExplainRequest { service: pool.name.clone(), without: vec![node.to_owned()] };
                let has_successor = || {
                    let reply = tool::request::<Explain>(self.root(), &request, tool::SHORT_REQUEST_TIMEOUT)?;
                    anyhow::Ok(!reply.explanation.planned.is_empty())
                };

                if !tool::wait_until(Some(PROMOTION_SCORE_TIMEOUT), has_successor)? {
                    let explain = shell_command!("plinth service explain {} --without {}", pool.name, node);
                    blockers.push(format!("no other node may serve pool {}; see `{explain}`", pool.name));
                }
            }
        }

        require_none(&blockers).with_context(|| format!("cannot take {node} out of service"))
    }

    /// Returns once the services have settled. The cluster refuses the change if `draft` is no longer its latest configuration.
    fn set_standby(&self, mut draft: Draft, node: &str, is_on: bool) -> Result<ManagerStatus> {
        if draft.is_node_in_mode(node, "standby") != is_on {
            draft.set_node_mode(node, "standby", is_on);
            let Step::UpdateCluster(text) = update_step(&mut draft)? else {
                bail!("expected a new cluster.conf")
            };
            daemon::activate(self.root(), text)?;
        }

        self.wait(node, MOVE_TIMEOUT, || {
            let status = tool::query::<GetStatus>(self.root())?;
            ensure!(
                status.settled && status.config_version >= draft.version(),
                "services are starting or stopping"
            );
            Ok(status)
        })
    }

    /// Moves the node's services away. Unless `force` is set, it undoes that if the node was not safe to take out after all.
    pub fn begin_maintenance(&mut self, node: &str, force: bool) -> Result<()> {
        // Read this before the checks, so that two nodes cannot pass them concurrently and both leave.
        let draft = self.configuration()?;
        let state = self.state()?;
        let is_new = !state.in_maintenance.contains(node);
        if !force {
            self.check_maintenance_in(&state, node)?;
        }

        (self.announce)(node, "move its pools and services away");
        let before = tool::query::<GetStatus>(self.root())?;
        let after = self.set_standby(draft, node, true)?;

        let is_started = |status: &ManagerStatus, name: &str| {
            status
                .services
                .iter()
                .any(|service| service.name == name && service.state == ServiceState::Started)
        };
        let stopped = before.services.iter().map(|service| &service.name);
        let stopped = stopped.filter(|name| is_started(&before, name) && !is_started(&after, name));

        for name in stopped {
            let problem = format!(
                "{name} has not started elsewhere; see `{}`",
                shell_command!("plinth service explain {}", name)
            );
            if !force && is_new && state.running_pools().contains(name) {
                self.set_standby(self.configuration()?, node, false)?;
                bail!("pool {problem}; the maintenance of {node} was ended again");
            }
            self.warnings.push(problem);
        }

        let staying =
            after.services.iter().filter(|service| service.owners.iter().any(|owner| owner == node));
        let staying = Vec::from_iter(staying.map(|service| service.name.as_str()));
        ensure!(
            staying.is_empty(),
            "{node} is in maintenance, but still runs {}; see `plinth service status`",
            staying.join(", ")
        );
        Ok(())
    }

    /// Lets the node run services again.
    pub fn end_maintenance(&self, node: &str) -> Result<()> {
        (self.announce)(node, "let it run pools and services again");
        self.set_standby(self.configuration()?, node, false).map(drop)
    }
}
