//! Builds the replies to the requests in [`crate::node::api`]. The reporter watches the node's outputs to track what the node itself does
//! not retain: when members joined, and the latest fencing log lines.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Incarnation, NodeId};

use crate::node::api::{
    self, ClusterStatus, FenceDomain, MembershipState, NodePathStatus, QuorumDeviceStatus,
};
use crate::node::{Cx, MemberStanding, Node, NodeEvent, NodeOutput, View};

/// The maximum number of retained log lines.
const LINES_MAX: usize = 1000;

/// When a member joined.
#[derive(Clone, Copy, Debug)]
struct JoinTime {
    incarnation: Incarnation,
    epoch: u64,
    unix: u64,
}

/// The information that status replies need in addition to the node's own state.
#[derive(Debug, Default)]
pub struct StatusReporter {
    join_times: BTreeMap<NodeId, JoinTime>,
    has_state: bool,
    fence_lines: VecDeque<String>,
    /// The current status of the quorum device.
    pub device: Option<QuorumDeviceStatus>,
    /// This host's current problems, one sentence each.
    pub problems: Vec<String>,
}

impl StatusReporter {
    /// Records an output of the node `me`. Call this with every output, in order.
    pub fn record_output(&mut self, me: NodeId, unix: u64, output: &NodeOutput) {
        match output {
            NodeOutput::FenceLog(line) => {
                self.fence_lines.push_back(format!("{unix} {line}"));
                let surplus = self.fence_lines.len().saturating_sub(LINES_MAX);
                self.fence_lines.drain(..surplus);
            }
            NodeOutput::Event(NodeEvent::View(view)) => self.record_view(me, unix, view),
            _ => {}
        }
    }

    fn record_view(&mut self, me: NodeId, unix: u64, view: &View) {
        self.join_times
            .retain(|id, joined| view.member(*id).is_some_and(|m| m.incarnation == joined.incarnation));

        for m in &view.members {
            let join_time = JoinTime { incarnation: m.incarnation, epoch: view.id.epoch.0, unix };
            // A member that is fresh or stale takes part only from now on.
            if m.standing == MemberStanding::Continuing {
                self.join_times.entry(m.id).or_insert(join_time);
            } else {
                self.join_times.insert(m.id, join_time);
            }
        }

        let standing = view.member(me).map(|m| m.standing);
        let has_retained_state = self.has_state && standing != Some(MemberStanding::Fresh);
        self.has_state = has_retained_state || view.quorate && standing != Some(MemberStanding::Stale);
    }

    /// Builds the reply to `cluster.status`.
    pub fn cluster(&self, node: &Node) -> ClusterStatus {
        let conf = node.conf();
        let configured = conf.nodes.iter().map(|n| n.id);
        let present = node.view().into_iter().flat_map(|v| v.members.iter().map(|m| m.id));
        let all: BTreeSet<NodeId> = configured.chain(present).collect();

        let state = match node.view() {
            _ if node.is_leaving() => MembershipState::Leaving,
            Some(view) if view.member(node.me()).is_some() => MembershipState::Member,
            _ => MembershipState::Joining,
        };

        let fence = (state == MembershipState::Member).then(|| "fence".to_owned());
        ClusterStatus {
            name: conf.name.clone(),
            id: conf.cluster_id(),
            config_version: conf.version,
            multicast: conf.multicast_address(),
            me: node.me(),
            state,
            generation: node.view().map_or(0, |v| v.id.epoch.0),
            quorum: node.quorum(),
            two_node: conf.cman.two_node,
            has_state: self.has_state,
            subsystems: fence.into_iter().chain(node.groups().map(str::to_owned)).collect(),
            disk: self.device.clone(),
            nodes: all.into_iter().map(|id| self.node_status(node, id)).collect(),
            budget: node.timing().budget().into(),
            problems: self.problems.clone(),
        }
    }

    fn node_status(&self, node: &Node, id: NodeId) -> api::NodeStatus {
        let entry = node.conf().node(id);
        let standing = match node.view().and_then(|v| v.member(id)).map(|m| m.standing) {
            None => api::NodeStanding::Absent,
            Some(MemberStanding::Stale) => api::NodeStanding::Stale,
            Some(MemberStanding::Continuing | MemberStanding::Fresh) => api::NodeStanding::Member,
        };

        let joined = self.join_times.get(&id);
        api::NodeStatus {
            id,
            name: entry.map_or_else(|| format!("Node{id}"), |n| n.name.clone()),
            votes: entry.map_or(0, |n| n.votes),
            configured: entry.is_some(),
            standing,
            joined_unix: joined.map(|s| s.unix),
            joined_at: joined.map_or(0, |s| s.epoch),
            usable: node.is_usable(id),
            methods: entry.into_iter().flat_map(|n| n.methods.iter().map(|m| m.name.clone())).collect(),
            unfence: entry.is_some_and(|n| !n.unfence.is_empty()),
            paths: paths(node, id),
        }
    }

    /// Returns a sentence about the quorum device for `cluster.explain`, if there is such a device.
    pub fn explain_device(&self) -> Option<String> {
        self.device.as_ref().map(|d| format!("Quorum device {}: {}.", d.device, d.state))
    }

    /// Builds the reply to `fence.status`.
    pub fn fencing(&self, cx: &Cx<'_>, node: &Node) -> FenceDomain {
        let view = node.view();
        FenceDomain {
            members: view.into_iter().flat_map(View::active).collect(),
            quorate: view.is_some_and(|v| v.quorate),
            victims: node.victims(cx),
            history: node.fencing().history(),
        }
    }

    /// Builds the reply to `fence.log`.
    pub fn fence_log(&self) -> Vec<String> {
        self.fence_lines.iter().cloned().collect()
    }
}

/// Returns a node's addresses, and whether this node reaches each.
fn paths(node: &Node, id: NodeId) -> Vec<NodePathStatus> {
    let links = node.network().links();
    let link = links.iter().find(|l| l.id == id);
    let addresses = node.network().addresses().get(&id).into_iter().flatten().enumerate();

    let path = |(n, address): (usize, &std::net::SocketAddr)| {
        let status = link.and_then(|l| l.paths.get(n));
        let round_trip = status.and_then(|s| s.round_trip);
        NodePathStatus {
            address: address.ip(),
            is_up: id == node.me() || status.is_some_and(|s| s.is_up),
            round_trip_us: round_trip.map(|t| u64::try_from(t.as_micros()).unwrap_or(u64::MAX)),
        }
    };

    addresses.map(path).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use base::Mono;
    use base::random::SeededRandom;
    use ha_conf::ClusterConf;

    use super::*;
    use crate::node::{ClusterKey, NodeConfig, PersistedMembership, StartupRecord, StoredConf};

    const NOW: u64 = 1_234_567_890;

    /// Runs the first node alone for a minute.
    fn run_alone(conf: ClusterConf) -> (Node, StatusReporter) {
        let mut entropy = SeededRandom::new(1);
        let mut now = Mono::default() + Duration::from_secs(1);
        let me = NodeId(1);
        let mut report = StatusReporter::default();
        let address = |id: u32| format!("192.168.12.{id}:5405").parse().unwrap();

        let config = NodeConfig {
            mark: StartupRecord::default(),
            me,
            incarnation: Incarnation(7),
            key: ClusterKey::new([1; 32]),
            addresses: conf.nodes.iter().map(|n| (n.id, vec![address(n.id.0)])).collect(),
            file: StoredConf::of(&conf),
            conf,
            stored: PersistedMembership::default(),
        };

        let mut node = Node::new(&mut Cx { now, unix: NOW, entropy: &mut entropy }, config);
        for _ in 0..600 {
            let mut cx = Cx { now, unix: NOW, entropy: &mut entropy };
            while node.poll_datagram(&mut cx).is_some() {}

            while let Some(output) = node.poll_output() {
                report.record_output(me, NOW, &output);
                if let NodeOutput::Persist { number, .. } = output {
                    node.persisted(&mut cx, number);
                }
            }

            now = now + Duration::from_millis(100);
            node.tick(&mut Cx { now, unix: NOW, entropy: &mut entropy });
        }

        (node, report)
    }

    fn conf(nodes: u32) -> ClusterConf {
        let nodes = (1..=nodes).map(|id| ha_conf::ClusterNode::new(id, &format!("web{id}"))).collect();
        ClusterConf { name: "mycluster".into(), version: 3, nodes, ..ClusterConf::default() }
    }

    #[test]
    fn report_shows_single_node_cluster_as_quorate() {
        let (node, report) = run_alone(conf(1));
        let c = report.cluster(&node);
        assert_eq!(
            (c.name.as_str(), c.id, c.config_version, c.state),
            ("mycluster", 56756, 3, MembershipState::Member)
        );
        assert!(c.quorum.quorate && c.has_state && c.generation > 0, "{c:?}");
        assert_eq!(c.subsystems, ["fence"]);

        let web1 = &c.nodes[0];
        assert_eq!(
            (web1.standing, web1.joined_unix, web1.usable),
            (api::NodeStanding::Member, Some(NOW), true)
        );
        assert!(web1.joined_at > 0 && web1.paths[0].is_up, "{web1:?}");

        let mut entropy = SeededRandom::new(1);
        let cx = Cx { now: Mono::default(), unix: NOW, entropy: &mut entropy };
        let domain = report.fencing(&cx, &node);
        assert_eq!((domain.members, domain.quorate, domain.victims), (vec![NodeId(1)], true, vec![]));

        let lines = crate::node::explain::explain(&cx, &node, Some(NodeId(1)));
        assert!(lines[0].starts_with("This node has quorum: 1 of 1 votes"), "{lines:?}");
        assert_eq!(lines.last().unwrap(), "If web1 failed now, no member would be left.");
    }

    #[test]
    fn report_shows_one_of_three_nodes_as_inquorate() {
        let (node, report) = run_alone(conf(3));
        let c = report.cluster(&node);
        assert!(!c.quorum.quorate && !c.has_state, "{c:?}");
        assert_eq!((c.quorum.total, c.quorum.quorum, c.nodes.len()), (1, 2, 3));

        let web2 = &c.nodes[1];
        assert_eq!(
            (web2.standing, web2.joined_unix, web2.paths[0].is_up),
            (api::NodeStanding::Absent, None, false)
        );

        let mut entropy = SeededRandom::new(1);
        let cx = Cx { now: Mono::default(), unix: NOW, entropy: &mut entropy };
        let lines = crate::node::explain::explain(&cx, &node, None);
        assert!(lines[0].starts_with("This node has no quorum: 1 of 3 votes present"), "{lines:?}");
    }
}
