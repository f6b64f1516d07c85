//! Fuzz targets for tests/fuzz: a node that starts from arbitrary persisted state and handles arbitrary requests.

use std::fmt::Debug;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Incarnation, Mono, NodeId};
use ha_cluster::node::api::{
    ClusterQuery, ConfigureRequest, ExpectedVotesRequest, LeaveRequest, NodeRequest, NodeVotesRequest,
};
use ha_cluster::node::{
    ClusterKey, Cx, Node, NodeConfig, NodeOutput, PersistedMembership, StartupRecord, StatusReporter,
    StoredConf, explain,
};
use ha_conf::ClusterConf;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cluster::store::read as read_state;

/// The maximum number of outputs in a simulated minute. More indicates an endless loop.
const OUTPUTS_MAX: usize = 20_000;
/// The simulated wall-clock time, in seconds since 1970.
const NOW: u64 = 1_700_000_000;

struct World {
    now: Mono,
    random: SeededRandom,
    node: Node,
    report: StatusReporter,
}

impl World {
    fn cx(&mut self) -> (&mut Node, &StatusReporter, Cx<'_>) {
        let cx = Cx { now: self.now, unix: NOW, entropy: &mut self.random };
        (&mut self.node, &self.report, cx)
    }

    fn run_until_idle(&mut self) {
        for _ in 0..OUTPUTS_MAX {
            let (node, _, mut cx) = self.cx();
            while node.poll_datagram(&mut cx).is_some() {}

            let Some(output) = node.poll_output() else { return };
            match &output {
                NodeOutput::Persist { number, .. } => node.persisted(&mut cx, *number),
                NodeOutput::Run(run) => node.device_done(&mut cx, run.id, Err("no fence device".into())),
                _ => {}
            }

            self.report.record_output(NodeId(1), NOW, &output);
        }
        panic!("the node produces output in an endless loop");
    }

    fn advance(&mut self, time: Duration) {
        let until = self.now + time;
        for _ in 0..OUTPUTS_MAX {
            self.run_until_idle();
            let next = self.node.next_deadline();
            if next > until {
                self.now = until;
                return;
            }

            self.now = self.now.max(next);
            let (node, _, mut cx) = self.cx();
            node.tick(&mut cx);
        }

        panic!("the node's deadlines do not advance");
    }
}

impl World {
    /// Starts node 1 of a cluster of `node_count` nodes. The others are absent.
    fn first_node_of(
        node_count: u32,
        incarnation: u64,
        stored: PersistedMembership,
        startup_record: StartupRecord,
    ) -> World {
        let mut random = SeededRandom::new(1);
        let now = Mono::from_nanos(1_000_000_000);
        let conf = ClusterConf {
            name: "fuzz".into(),
            version: 1,
            nodes: (1..=node_count).map(|id| ha_conf::ClusterNode::new(id, &format!("web{id}"))).collect(),
            timers: ha_conf::Timers { token: Some(500), ..ha_conf::Timers::default() },
            ..ClusterConf::default()
        };

        let address = |id: u32| vec![([127, 0, 0, id as u8], 5405).into()];
        let config = NodeConfig {
            mark: startup_record,
            me: NodeId(1),
            incarnation: Incarnation(incarnation),
            key: ClusterKey::new([1; 32]),
            addresses: (1..=node_count).map(|id| (NodeId(id), address(id))).collect(),
            file: StoredConf::of(&conf),
            conf,
            stored,
        };

        let node = Node::new(&mut Cx { now, unix: NOW, entropy: &mut random }, config);
        let mut world = World { now, random, node, report: StatusReporter::default() };
        world.advance(Duration::from_secs(60));
        world
    }
}

/// Starts a single-node cluster with `state` as its state file. A malformed file is rejected. With any other file, the node must
/// form its own view and report its status.
pub fn fuzz_state(state: &[u8]) {
    let Ok((incarnation, stored, startup_record)) = read_state(state) else { return };
    let epoch = stored.epoch;
    let mut world = World::first_node_of(1, incarnation, stored, startup_record);
    let (node, report, cx) = world.cx();

    assert!(node.view().is_some_and(|v| v.id.epoch > epoch), "no view after epoch {epoch}");
    let lines = explain(&cx, node, Some(NodeId(1)));
    assert!(!lines.is_empty() && report.cluster(node).generation > epoch.0);
}

/// Deserializes a request body, if it is a valid `T`, and checks that it survives a round trip.
fn decode_request<T: Serialize + DeserializeOwned + PartialEq + Debug>(body: &Value) -> Option<T> {
    let request: T = serde_json::from_value(body.clone()).ok()?;
    let decoded = serde_json::to_value(&request).and_then(serde_json::from_value);
    assert_eq!(decoded.ok().as_ref(), Some(&request), "the request must survive a round trip");
    Some(request)
}

/// Sends each JSON line of `input`, as every request type that it matches, to the first node of a one- or two-node cluster.
/// Nothing may panic, and the node must stay in its view.
pub fn fuzz_api_requests(input: &[u8]) {
    let requests: Vec<Value> =
        input.split(|&b| b == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect();
    if requests.is_empty() {
        return;
    }

    let mut world = World::first_node_of(
        1 + u32::from(input.len() % 2 == 1),
        1,
        PersistedMembership::default(),
        StartupRecord::default(),
    );

    for body in requests.iter().take(16) {
        let (node, _, mut cx) = world.cx();
        let find = |node: &Node, name: &str| node.conf().node_by_name(name).map(|n| n.id);

        if let Some(ExpectedVotesRequest { votes }) = decode_request(body) {
            let all_votes = node.conf().all_votes();
            assert_eq!(node.set_expected(&mut cx, votes).is_ok(), (1..=all_votes).contains(&votes));
        }

        if let Some(ClusterQuery { node: Some(name) }) = decode_request(body) {
            explain(&cx, node, find(node, &name));
        }

        if let Some(id) = decode_request::<NodeRequest>(body).and_then(|request| find(node, &request.node)) {
            // With no other member present, the request can succeed only for a node that is already due to be fenced.
            let is_victim = node.victims(&cx).iter().any(|victim| victim.node == id);
            assert_eq!(node.fence(&mut cx, id).is_ok(), is_victim);
            let _ = node.acknowledge(&mut cx, id);
        }

        let _ = (decode_request::<LeaveRequest>(body), decode_request::<NodeVotesRequest>(body));
        if let Some(ConfigureRequest { text }) = decode_request(body) {
            let _ = ha_conf::update(node.conf(), &text);
        }

        world.advance(Duration::from_secs(1));
    }

    assert!(world.node.view().is_some_and(|v| v.member(NodeId(1)).is_some()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_targets_accept_sample_state_and_requests() {
        let state = |epoch: u64| format!(r#"{{"life":3,"epoch":{epoch},"knowledge":[],"views":[]}}"#);
        fuzz_state(state(7).as_bytes());
        fuzz_state(state(u64::MAX).as_bytes());

        for body in [r#"{"votes":1}"#, r#"{"votes":0}"#, r#"{"node":"web1"}"#, r#"{"node":"web2"} "#, "9"] {
            fuzz_api_requests(body.as_bytes());
        }
    }
}
