//! The cluster metrics from this node's point of view. There are none while it is not in a cluster.

use std::fmt;

use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_cluster::node::{Cx, Node, NodeCounters, StatusReporter};
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

/// Label names and values.
type Labels = Vec<(&'static str, String)>;

/// A snapshot of the values, taken on the cluster thread.
pub struct ClusterMetrics {
    cluster: ClusterStatus,
    counts: NodeCounters,
    victims: usize,
    undelivered_messages: usize,
    foreign_datagrams: u64,
    handshakes: u64,
    /// For each peer: its name, whether the link is up, the queued bytes, and the number of retransmitted datagrams.
    links: Vec<(String, bool, usize, u64)>,
}

impl ClusterMetrics {
    /// Takes the snapshot.
    pub(crate) fn of(node: &mut Node, report: &StatusReporter, cx: &mut Cx<'_>) -> ClusterMetrics {
        let name = |id| node.conf().node(id).map_or_else(|| format!("Node{id}"), |n| n.name.clone());
        let links = node.network().links();
        let links =
            links.iter().map(|l| (name(l.id), l.incarnation.is_some(), l.waiting_bytes, l.retransmit_count));

        ClusterMetrics {
            links: links.collect(),
            cluster: report.cluster(node),
            counts: node.counts(),
            victims: node.victims(cx).len(),
            undelivered_messages: node.waiting(),
            foreign_datagrams: node.network().foreign_datagrams(),
            handshakes: node.network().handshakes(),
        }
    }

    /// Encodes all cluster metrics.
    pub fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for Metric { name, help, unit, rows } in gauges(self) {
            let mut metric = encoder.encode_descriptor(name, help, unit.as_ref(), MetricType::Gauge)?;
            for (labels, value) in rows {
                match labels.as_slice() {
                    [] => metric.encode_gauge(&value)?,
                    _ => metric.encode_family(&labels)?.encode_gauge(&value)?,
                }
            }
        }

        for (name, help, rows) in counters(self) {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (labels, value) in rows {
                match labels.as_slice() {
                    [] => metric.encode_counter::<NoLabelSet, u64, f64>(&value, None)?,
                    _ => {
                        metric
                            .encode_family(&labels)?
                            .encode_counter::<NoLabelSet, u64, f64>(&value, None)?;
                    }
                }
            }
        }

        Ok(())
    }
}

/// A gauge, with an optional unit and a value for each label set.
struct Metric {
    name: &'static str,
    help: &'static str,
    unit: Option<Unit>,
    rows: Vec<(Labels, f64)>,
}

fn metric(name: &'static str, help: &'static str, rows: Vec<(Labels, f64)>) -> Metric {
    Metric { name, help, unit: None, rows }
}

fn scalar_metric(name: &'static str, help: &'static str, value: f64) -> Metric {
    metric(name, help, vec![(Vec::new(), value)])
}

fn flag(value: bool) -> f64 {
    f64::from(u8::from(value))
}

/// Builds the gauges. The casts to `f64` lose precision only above 2^53.
fn gauges(snapshot: &ClusterMetrics) -> Vec<Metric> {
    let cluster = &snapshot.cluster;
    let quorum = &snapshot.cluster.quorum;
    let votes = [("expected", quorum.expected), ("total", quorum.total), ("needed", quorum.quorum)];
    let votes = votes.into_iter().chain(quorum.device.map(|d| ("device", d)));
    let votes = votes.map(|(kind, n)| (vec![("kind", kind.to_owned())], f64::from(n))).collect();
    let members = cluster.nodes.iter().filter(|n| n.standing == NodeStanding::Member).count();

    let paths = || {
        cluster.nodes.iter().filter(|n| n.id != cluster.me).flat_map(|n| n.paths.iter().map(move |p| (n, p)))
    };
    let labels = |n: &ha_cluster::node::api::NodeStatus, p: &ha_cluster::node::api::NodePathStatus| {
        vec![("node", n.name.clone()), ("address", p.address.to_string())]
    };

    let round_trip = |p: &ha_cluster::node::api::NodePathStatus| p.round_trip_us.map(|us| us as f64 / 1e6);
    let node = |name: &str| vec![("node", name.to_owned())];
    let budget_ms = cluster.budget.detection_ms.saturating_add(cluster.budget.agreement_ms);
    let failover = snapshot.counts.failover.map(|time| (Vec::new(), time.as_secs_f64()));
    let seconds = |metric| Metric { unit: Some(Unit::Seconds), ..metric };

    vec![
        scalar_metric("cluster_quorate", "Whether this node's partition has quorum", flag(quorum.quorate)),
        metric(
            "cluster_votes",
            "Votes: expected, present, needed for quorum, and those of the quorum device",
            votes,
        ),
        scalar_metric("cluster_members", "Number of cluster members", members as f64),
        scalar_metric("cluster_epoch", "Epoch of the current view", cluster.generation as f64),
        scalar_metric(
            "cluster_config_version",
            "Active config_version on this node",
            cluster.config_version as f64,
        ),
        seconds(metric(
            "cluster_last_failover",
            "Time from the last heartbeat of the most recently failed node to the first view without it",
            failover.into_iter().collect(),
        )),
        seconds(scalar_metric(
            "cluster_failover_budget",
            "Upper bound on the time to detect a failed node and agree on a view without it",
            budget_ms as f64 / 1e3,
        )),
        metric(
            "cluster_link_up",
            "Whether this node is connected to the peer on any path",
            snapshot.links.iter().map(|(name, up, ..)| (node(name), flag(*up))).collect(),
        ),
        metric(
            "cluster_path_up",
            "Whether datagrams reach the peer's address and return",
            paths().map(|(n, p)| (labels(n, p), flag(p.is_up))).collect(),
        ),
        seconds(metric(
            "cluster_path_round_trip",
            "Round-trip time to the peer's address",
            paths().filter_map(|(n, p)| Some((labels(n, p), round_trip(p)?))).collect(),
        )),
        Metric {
            unit: Some(Unit::Bytes),
            ..metric(
                "cluster_link_queue",
                "Data that the peer has not acknowledged yet",
                snapshot.links.iter().map(|(name, _, bytes, _)| (node(name), *bytes as f64)).collect(),
            )
        },
        scalar_metric(
            "cluster_messages_waiting",
            "Messages from this node that have not been delivered yet",
            snapshot.undelivered_messages as f64,
        ),
        scalar_metric(
            "cluster_fence_victims",
            "Nodes that are waiting to be fenced",
            snapshot.victims as f64,
        ),
    ]
}

/// A counter's name, help text and values.
type Counter = (&'static str, &'static str, Vec<(Labels, u64)>);

fn counters(snapshot: &ClusterMetrics) -> Vec<Counter> {
    let unlabeled = |n| vec![(Vec::new(), n)];
    let retransmissions: Vec<(Labels, u64)> =
        snapshot.links.iter().map(|(name, .., n)| (vec![("node", name.clone())], *n)).collect();
    vec![
        ("cluster_view_changes", "Views installed on this node", unlabeled(snapshot.counts.views)),
        (
            "cluster_messages",
            "Messages delivered to this node in total order",
            unlabeled(snapshot.counts.messages),
        ),
        ("cluster_link_retransmissions", "Datagrams retransmitted on the current link", retransmissions),
        (
            "cluster_foreign_datagrams",
            "Datagrams received from senders that are not nodes of this cluster",
            unlabeled(snapshot.foreign_datagrams),
        ),
        (
            "cluster_handshakes",
            "Handshakes computed with nodes that have the cluster key",
            unlabeled(snapshot.handshakes),
        ),
        (
            "cluster_fence_attempts",
            "Fence device requests made by this node",
            unlabeled(snapshot.counts.fence_attempts),
        ),
        (
            "cluster_fence_failures",
            "Fence device requests made by this node that failed",
            unlabeled(snapshot.counts.fence_failures),
        ),
    ]
}
