//! Makes nodes join and leave the cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use ha_cluster::node::api::{ClusterStatus, LeaveRequest, MembershipState, NodeStanding, NodeStatus};
use ha_engine::cluster::operations::LeaveCluster;
use ha_engine::services::operations::{Administer, GetStatus};
use ha_services::manager::api::{AdminRequest, ManagerStatus};
use tool::SHORT_REQUEST_TIMEOUT;

use crate::arguments::strs;
use crate::error::{Error, NOT_RUNNING, Result, quoted, refuse, refuse_all};
use crate::host::{Hosts, NodeFacts, NodeRequest, daemon, units};
use crate::live_cluster::DEFAULT_WAIT_TIMEOUT;
use crate::session::Session;
use crate::setup::{node_names as configured_nodes, stop_hosts};
use crate::ssh::Ssh;

const HOSTNAME_PATH: &str = "/proc/sys/kernel/hostname";

/// Returns the selected remote nodes. The result has only cluster members if `are_members` is true, and only non-members otherwise.
fn selected_remote_nodes<'a>(
    cluster: &'a ClusterStatus,
    node_names: &[String],
    all: bool,
    are_members: bool,
) -> Result<Vec<&'a str>> {
    let has_name = |name: &String, node: &NodeStatus| base::text::same_name(name, &node.name);
    if let Some(name) = node_names.iter().find(|name| !cluster.nodes.iter().any(|node| has_name(name, node)))
    {
        return refuse(format!("node '{name}' does not exist"));
    }

    let selected = cluster
        .nodes
        .iter()
        .filter(|node| node.id != cluster.me && (all || node_names.iter().any(|name| has_name(name, node))));

    Ok(selected
        .filter(|node| (node.standing == NodeStanding::Member) == are_members)
        .map(|node| node.name.as_str())
        .collect())
}

impl Session<'_, '_> {
    /// Joins the cluster. With `--wait`, waits for quorum, for the other selected nodes, and for the services.
    pub fn join(&mut self, node_names: &[String], all: bool) -> Result {
        self.require_live_cluster()?;
        if !all
            && !node_names.is_empty()
            && self.cluster()?.is_none()
            && self.excludes_local_node(node_names)?
        {
            return self.start_from_outside(&strs(node_names));
        }
        if daemon::join(&self.t.root)? {
            self.report.add_message("Starting Cluster...");
        }
        let begin = Instant::now();
        let limit = self.options.wait.unwrap_or_default();
        let cluster = self.cluster()?.ok_or_else(|| NOT_RUNNING.to_owned())?;
        // Only warn, because these nodes may be starting, or may be members that this node has not contacted yet.
        let others = selected_remote_nodes(&cluster, node_names, all, false)?;
        for failed in self.run_on_nodes(&others, &NodeRequest::Start, DEFAULT_WAIT_TIMEOUT) {
            self.report.warn(format!(
                "{failed}; wait for that node to start automatically, or run `pcs cluster start` on it"
            ));
        }
        units::start_cluster_units(&self.t.root)?;
        if self.options.wait.is_none() {
            return Ok(());
        }

        self.flush();
        let mut obstacle = String::new();
        let joined = tool::wait_for(Some(limit.saturating_sub(begin.elapsed())), || -> Result<_> {
            let cluster = self.running_cluster()?;
            let missing = selected_remote_nodes(&cluster, node_names, all, false)?;
            // The service manager starts after the node has joined.
            let is_ready = missing.is_empty()
                && cluster.state == MembershipState::Member
                && tool::request::<GetStatus>(&self.t.root, &(), SHORT_REQUEST_TIMEOUT).is_ok();

            obstacle = match missing.is_empty() {
                true => cluster.quorum.reason.clone(),
                false => format!("{} not in the cluster", quoted(missing)),
            };
            Ok(is_ready.then_some(cluster))
        })?;
        let Some(cluster) = joined else { return refuse(format!("waiting timeout: {obstacle}")) };

        if cluster.quorum.quorate {
            self.wait_until_settled(cluster.config_version, limit.saturating_sub(begin.elapsed()))?;
        }
        self.report.add_message("Started");
        Ok(())
    }

    /// Starts other nodes while this node is not a member.
    fn start_from_outside(&self, names: &[&str]) -> Result {
        refuse_all(self.run_on_nodes(names, &NodeRequest::Start, DEFAULT_WAIT_TIMEOUT))?;
        let Some(limit) = self.options.wait else { return Ok(()) };

        let check_started = |name: &&str| {
            let facts = self.inspect_node(name)?;
            match facts.cluster {
                None => refuse(format!("{name}: {NOT_RUNNING}")),
                Some(cluster) if cluster.state != MembershipState::Member => {
                    refuse(format!("{name}: waiting timeout: {}", cluster.quorum.reason))
                }
                Some(_) if facts.has_pending_services => refuse(format!(
                    "{name}: waiting timeout: its services have not settled; run `plinth cluster explain` and `pcs status` there"
                )),
                Some(_) => Ok(()),
            }
        };
        tool::retry(Some(limit), || names.iter().try_for_each(check_started))
    }

    /// Whether this node is known to be absent from `node_names`. Returns false if the node's name cannot be determined without a
    /// running cluster.
    fn excludes_local_node(&self, node_names: &[String]) -> Result<bool> {
        let read = |path: &Path| std::fs::read_to_string(path).ok();
        let local_node = read(&self.t.root.join(ha_engine::cluster::NODE_NAME_PATH))
            .or_else(|| read(Path::new(HOSTNAME_PATH)));
        let Ok(conf) = ha_conf::parse(&self.text()?) else { return Ok(false) };
        if let Some(name) = node_names.iter().find(|name| conf.node_by_name(name).is_none()) {
            return refuse(format!("node '{name}' does not exist"));
        }

        let local_node = conf.node_of_host(local_node.unwrap_or_default().trim());
        Ok(local_node.is_some_and(|local_node| {
            node_names.iter().all(|name| !base::text::same_name(name, &local_node.name))
        }))
    }

    pub fn leave(&mut self, node_names: &[String], all: bool) -> Result {
        self.require_live_cluster()?;
        let Some(cluster) = self.cluster()? else {
            if all || !node_names.is_empty() {
                return self.stop_from_outside(node_names, all);
            }

            self.report.add_message(NOT_RUNNING);
            return Ok(());
        };

        let others = selected_remote_nodes(&cluster, node_names, all, true)?;
        let Some(local_node) = cluster.nodes.iter().find(|node| node.id == cluster.me) else {
            return refuse(NOT_RUNNING);
        };

        let is_leaving = all
            || node_names.is_empty()
            || node_names.iter().any(|name| base::text::same_name(name, &local_node.name));
        let are_members_left = self.check_quorum_remains(&cluster, |node| {
            if node.id == local_node.id { is_leaving } else { others.contains(&node.name.as_str()) }
        })?;

        refuse_all(self.run_on_nodes(&others, &NodeRequest::Ping, DEFAULT_WAIT_TIMEOUT)).map_err(|error| {
            error.and("nothing was stopped: this host cannot command the other nodes; as an alternative, run `plinth service halt`, and \
                     then `pcs cluster stop --force` on each node")
        })?;

        if !is_leaving && others.is_empty() {
            return Ok(());
        }

        self.report.add_message("Stopping Cluster...");
        self.flush();

        let limit = self.options.wait.unwrap_or(DEFAULT_WAIT_TIMEOUT);

        // Halt the services first. Otherwise each would move to the last node, only to be stopped there.
        let should_halt = !are_members_left
            && !others.is_empty()
            && cluster.quorum.quorate
            && !daemon::is_suspended(&self.t.root)?;
        if should_halt {
            self.halt(limit)?;
        }

        let failed = self.run_on_nodes(&others, &NodeRequest::Leave, limit);
        if !failed.is_empty() {
            let advice = if should_halt {
                "; no service will start until you run `plinth service resume`"
            } else {
                ""
            };
            return refuse_all(failed)
                .map_err(|error| error.and(&format!("this node remains a member{advice}")));
        }

        if is_leaving {
            tool::request::<LeaveCluster>(&self.t.root, &LeaveRequest::default(), limit)?;
            units::stop_cluster_units(&self.t.root)?;
        }
        Ok(())
    }

    /// Refuses to stop members whose votes the others need, unless forced. Returns whether any member stays.
    fn check_quorum_remains(
        &self,
        cluster: &ClusterStatus,
        is_leaving: impl Fn(&NodeStatus) -> bool,
    ) -> Result<bool> {
        let members = cluster.nodes.iter().filter(|node| node.standing == NodeStanding::Member);
        let (leaving, staying): (Vec<_>, Vec<_>) = members.partition(|node| is_leaving(node));

        let quorum = &cluster.quorum;
        let votes = quorum.total.saturating_sub(leaving.iter().map(|node| node.votes).sum());
        let loses_quorum = !cluster.two_node && quorum.quorate && votes < quorum.quorum;

        if loses_quorum && !staying.is_empty() && !self.options.force {
            return refuse("Stopping the node will cause a loss of the quorum, use --force to override");
        }
        Ok(!staying.is_empty())
    }

    /// Stops other nodes while this node is not a member.
    fn stop_from_outside(&mut self, node_names: &[String], all: bool) -> Result {
        let hosts = self.hosts();
        let configured = configured_nodes(&self.text()?)?;
        let find = |name: &String| {
            let found = configured.iter().find(|node| base::text::same_name(node, name));
            found.cloned().ok_or_else(|| format!("node '{name}' does not exist"))
        };
        let names: Vec<String> = node_names.iter().map(find).collect::<Result<_, _>>()?;
        if all {
            return stop_hosts(&hosts, &configured, &hosts.inspect_all(&configured)?);
        }

        // One node at a time, so that each check sees the votes that are left.
        for name in names.iter().filter(|name| !hosts.is_local(name)) {
            let Some(cluster) = self.inspect_node(name)?.cluster else { continue };

            self.check_quorum_remains(&cluster, |node| node.id == cluster.me)?;
            let limit = self.options.wait.unwrap_or(DEFAULT_WAIT_TIMEOUT);
            refuse_all(self.run_on_nodes(&[name], &NodeRequest::Leave, limit))?;
        }
        Ok(())
    }

    fn configured_hosts(&self) -> Hosts {
        Hosts { root: self.t.root.clone(), ssh: Ssh::plain(self.t) }
    }

    fn inspect_node(&self, name: &str) -> Result<NodeFacts> {
        let request = NodeRequest::Inspect { names_to_resolve: Vec::new() };

        self.configured_hosts().call_remote(&[name], &request, DEFAULT_WAIT_TIMEOUT).remove(0)
    }

    /// Returns the problems of all nodes.
    fn run_on_nodes(&self, nodes: &[&str], request: &NodeRequest, limit: Duration) -> Vec<String> {
        let results = self.configured_hosts().call_remote::<()>(nodes, request, limit);

        results.into_iter().filter_map(Result::err).flat_map(|error| error.messages()).collect()
    }

    fn halt(&mut self, limit: Duration) -> Result {
        let status: ManagerStatus = tool::request::<Administer>(&self.t.root, &AdminRequest::Halt, limit)
            .map_err(|e| {
                Error::from(e).and("no node has left the cluster; run `plinth service resume` to restart the services that were stopped")
            })?;

        let running = status.services.iter().filter(|service| !service.owners.is_empty());
        for service in running {
            self.report.warn(format!("{} did not stop on {}", service.name, service.owners.join(", ")));
        }
        Ok(())
    }
}
