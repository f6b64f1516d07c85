//! The information about the cluster and the host that the manager needs in addition to its group's events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_cluster::fence::{FenceProof, FenceRecord, RestartStage};
use ha_cluster::node::api::NodeStanding;
use ha_conf::ClusterConf;
use ha_services::manager::NodeCondition;

use crate::cluster::Engine;

/// The timeout for a query to the cluster thread.
pub(crate) const CLUSTER_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pressure threshold: the percentage of the last minute in which some task waited for CPU, memory or I/O.
const PRESSURE_MAX: f64 = 40.0;

pub(crate) struct ClusterSnapshot {
    pub me: NodeId,
    /// `config_version`.
    pub version: u64,
    /// The text of cluster.conf, or `None` if the caller already has this version.
    pub text: Option<String>,
    pub is_quorate: bool,
    pub node_conditions: BTreeMap<NodeId, NodeCondition>,
    /// The predecessors that [`ha_cluster::node::Node::fencing`] reports.
    pub predecessors: BTreeSet<NodeId>,
    /// The node in a planned restart, unless that has failed.
    pub restarting_node: Option<NodeId>,
    /// Nodes that were fenced without having joined, each with its fence agents. A node is powered off if all of those agents are
    /// power switches.
    pub fenced_at_startup: Vec<(NodeId, Vec<String>)>,
    /// [`unproven_fences`].
    pub unproven_fences: BTreeMap<NodeId, FenceRecord>,
    pub lease_expiry: Option<Mono>,
}

impl ClusterSnapshot {
    /// Queries the cluster thread. Returns `None` if it does not respond.
    pub fn of(engine: &Engine, known_version: u64) -> Option<ClusterSnapshot> {
        let query = move |node: &mut ha_cluster::node::Node,
                          report: &ha_cluster::node::StatusReporter,
                          cx: &mut ha_cluster::node::Cx<'_>| {
            let condition = |one: &ha_cluster::node::api::NodeStatus| match one.standing {
                // Its standing changes only with the next view. A member is awaited without a limit, and its stop may hang.
                NodeStanding::Member if node.fencing().is_fenced_member(one.id) => {
                    Some((one.id, NodeCondition::Stale))
                }
                NodeStanding::Member => Some((one.id, NodeCondition::Member)),
                NodeStanding::Stale => Some((one.id, NodeCondition::Stale)),
                NodeStanding::Absent => None,
            };

            let cluster = report.cluster(node);
            let mut node_conditions: BTreeMap<NodeId, NodeCondition> =
                cluster.nodes.iter().filter_map(condition).collect();
            node_conditions.extend(
                report.fencing(cx, node).victims.iter().map(|victim| (victim.node, NodeCondition::Victim)),
            );

            let never_joined = node
                .fencing()
                .history()
                .into_iter()
                .filter(|record| !node.fencing().has_been_member(record.node));
            let fenced_at_startup = never_joined
                .filter_map(|record| Some((record.node, power_fence_agents(node.conf(), &record)?)))
                .collect();
            let version = node.conf().version;
            let restart = node.fencing().restart().filter(|restart| restart.stage != RestartStage::Failed);

            ClusterSnapshot {
                me: node.me(),
                version,
                text: (version != known_version).then(|| node.text().to_owned()),
                is_quorate: cluster.quorum.quorate,
                node_conditions,
                predecessors: node.fencing().predecessors(),
                restarting_node: restart.map(|restart| restart.node),
                fenced_at_startup,
                unproven_fences: unproven_fences(node),
                lease_expiry: node.lease_expiry(),
            }
        };
        engine.call(CLUSTER_QUERY_TIMEOUT, query).ok()
    }
}

/// Calls [`ha_cluster::node::Node::clear_predecessors`]. If that fails, the next manager only waits for more nodes than it has to.
pub(crate) fn clear_predecessors(engine: &Engine, config_version: u64) {
    if let Err(e) =
        engine.call(CLUSTER_QUERY_TIMEOUT, move |node, _, _| node.clear_predecessors(config_version))
    {
        tracing::debug!(error = %e, "cannot clear the list of earlier cluster members");
    }
}

/// Returns the victim's fence agents. The victim counts as powered off only if all of them are power switches. Returns `None` if the
/// victim may still be running regardless of the agents.
fn power_fence_agents(conf: &ClusterConf, record: &FenceRecord) -> Option<Vec<String>> {
    match record.proof {
        FenceProof::Acknowledged if record.success => Some(Vec::new()),
        FenceProof::Devices if record.success => conf.assumed_power_agents(conf.node(record.node)?),
        FenceProof::Acknowledged | FenceProof::Devices | FenceProof::Returned => None,
    }
}

/// Whether the host is so overloaded that anything may time out.
pub(crate) fn is_overloaded() -> bool {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let pressure = |of: &str| {
        let text = read(&format!("/proc/pressure/{of}"));
        text.split_whitespace().find_map(|word| word.strip_prefix("avg60=")?.parse::<f64>().ok())
    };

    // Not every kernel reports pressure.
    let load = read("/proc/loadavg").split_whitespace().next().and_then(|word| word.parse::<f64>().ok());
    let processors = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    ["cpu", "memory", "io"].into_iter().filter_map(pressure).any(|share| share > PRESSURE_MAX)
        || load.is_some_and(|load| load > 2.0 * processors)
}

/// Returns each node's latest fence, unless it has proved that the node is off.
fn unproven_fences(node: &ha_cluster::node::Node) -> BTreeMap<NodeId, FenceRecord> {
    let conf = node.conf();
    let successes = node.fencing().history().into_iter().filter(|record| record.success);
    let mut latest: BTreeMap<_, _> = successes.map(|record| (record.node, record)).collect();

    latest.retain(|id, record| match record.proof {
        FenceProof::Acknowledged => false,
        FenceProof::Returned => true,
        FenceProof::Devices => conf
            .node(*id)
            .is_some_and(|victim| ha_services::manager::storage_methods(conf, victim).next().is_some()),
    });
    latest
}
