//! The cluster metrics from this node's point of view. There are none while it is not in a cluster.

use std::fmt;

use ha_node::api::{ClusterStatus, NodeStanding};
use ha_node::{Cx, Node, NodeCounters, StatusReporter};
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
    waiting: usize,
    foreign: u64,
    handshakes: u64,
    /// For each peer: its name, whether the link is up, the queued bytes, and the number of retransmitted datagrams.
    links: Vec<(String, bool, usize, u64)>,
}

impl ClusterMetrics {
    /// Takes the snapshot.
    pub(crate) fn of(node: &mut Node, report: &StatusReporter, cx: &mut Cx<'_>) -> ClusterMetrics {
        let name = |id| node.conf().node(id).map_or_else(|| format!("Node{id}"), |n| n.name.clone());
        let links = node.links();
        let links =
            links.iter().map(|l| (name(l.id), l.incarnation.is_some(), l.waiting_bytes, l.retransmit_count));
        ClusterMetrics {
            links: links.collect(),
            cluster: report.cluster(node),
            counts: node.counts(),
            victims: node.victims(cx).len(),
            waiting: node.waiting(),
            foreign: node.foreign(),
            handshakes: node.handshakes(),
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

fn one(name: &'static str, help: &'static str, value: f64) -> Metric {
    metric(name, help, vec![(Vec::new(), value)])
}

fn flag(is: bool) -> f64 {
    f64::from(u8::from(is))
}

/// Builds the gauges. The casts to `f64` lose precision only above 2^53.
fn gauges(f: &ClusterMetrics) -> Vec<Metric> {
    let (c, q) = (&f.cluster, &f.cluster.quorum);
    let votes = [("expected", q.expected), ("total", q.total), ("needed", q.quorum)];
    let votes = votes.into_iter().chain(q.device.map(|d| ("device", d)));
    let votes = votes.map(|(kind, n)| (vec![("kind", kind.to_owned())], f64::from(n))).collect();
    let members = c.nodes.iter().filter(|n| n.standing == NodeStanding::Member).count();
    let paths = || c.nodes.iter().filter(|n| n.id != c.me).flat_map(|n| n.paths.iter().map(move |p| (n, p)));
    let labels = |n: &ha_node::api::NodeStatus, p: &ha_node::api::NodePathStatus| {
        vec![("node", n.name.clone()), ("address", p.address.to_string())]
    };
    let round_trip = |p: &ha_node::api::NodePathStatus| p.round_trip_us.map(|us| us as f64 / 1e6);
    let node = |name: &str| vec![("node", name.to_owned())];
    let budget_ms = c.budget.detection_ms.saturating_add(c.budget.agreement_ms);
    let failover = f.counts.failover.map(|time| (Vec::new(), time.as_secs_f64()));
    let seconds = |metric| Metric { unit: Some(Unit::Seconds), ..metric };
    vec![
        one("cluster_quorate", "Whether this side of the cluster may go on", flag(q.quorate)),
        metric("cluster_votes", "Votes: expected, present, needed, and those of the quorum device", votes),
        one("cluster_members", "Nodes that take part", members as f64),
        one("cluster_epoch", "The epoch of the present view", c.generation as f64),
        one("cluster_config_version", "config_version that this node goes by", c.config_version as f64),
        seconds(metric(
            "cluster_last_failover",
            "From the last sign of life of the node that was lost last to the view without it",
            failover.into_iter().collect(),
        )),
        seconds(one("cluster_failover_budget", "What that takes at most", budget_ms as f64 / 1e3)),
        metric(
            "cluster_link_up",
            "Whether this node is connected with another one, on any path",
            f.links.iter().map(|(name, up, ..)| (node(name), flag(*up))).collect(),
        ),
        metric(
            "cluster_path_up",
            "Whether datagrams pass to an address of another node and back",
            paths().map(|(n, p)| (labels(n, p), flag(p.works))).collect(),
        ),
        seconds(metric(
            "cluster_path_round_trip",
            "How long they take there and back",
            paths().filter_map(|(n, p)| Some((labels(n, p), round_trip(p)?))).collect(),
        )),
        Metric {
            unit: Some(Unit::Bytes),
            ..metric(
                "cluster_link_queue",
                "What another node has not acknowledged yet",
                f.links.iter().map(|(name, _, bytes, _)| (node(name), *bytes as f64)).collect(),
            )
        },
        one("cluster_messages_waiting", "Messages of this node that are not delivered yet", f.waiting as f64),
        one("cluster_fence_victims", "Nodes that somebody still has to make harmless", f.victims as f64),
    ]
}

/// A counter's name, help text and values.
type Counter = (&'static str, &'static str, Vec<(Labels, u64)>);

fn counters(f: &ClusterMetrics) -> Vec<Counter> {
    let one = |n| vec![(Vec::new(), n)];
    let retransmit_count = f.links.iter().map(|(name, .., n)| (vec![("node", name.clone())], *n)).collect();
    vec![
        ("cluster_view_changes", "Views that this node had", one(f.counts.views)),
        ("cluster_messages", "Messages that were delivered here in the total order", one(f.counts.messages)),
        (
            "cluster_link_repetitions",
            "Datagrams that were sent again over the present link",
            retransmit_count,
        ),
        ("cluster_foreign_datagrams", "Datagrams that came from no node of this cluster", one(f.foreign)),
        (
            "cluster_handshakes",
            "Handshakes that were computed, with nodes that have the key",
            one(f.handshakes),
        ),
        ("cluster_fence_attempts", "Fence devices that this node asked", one(f.counts.fence_attempts)),
        ("cluster_fence_failures", "Of these, how many did not do it", one(f.counts.fence_failures)),
    ]
}
