//! End-to-end tests of the commands, each in its own root directory and against a mock plinthd.

mod configuration;
mod crm_mon_output;
mod fencing;
mod locks;
mod members;
mod quorum_disks;
mod service_admin;
mod service_status;
mod services;
mod simulate;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use base::NodeId;
use ha_cluster::node::api::{
    ClusterStatus, FailoverBudget, FenceDomain, FenceProof, FenceRecord, MembershipState, NodePathStatus,
    NodeStanding, NodeStatus, Quorum, QuorumDeviceStatus, VictimStatus,
};
use runtime::control::{self, ControlHandler, ControlServer, Failure, PeerCredentials};
use serde_json::{Value, json};
use tool::Terminal;

type CommandFn = fn(&[String], &mut Terminal<'_>) -> i32;
/// Exit code, standard output, standard error.
type CommandOutput = (i32, String, String);

/// A mock plinthd. It returns the queued replies for each operation in order, and repeats the last one.
#[derive(Default)]
struct MockDaemon {
    replies: Mutex<BTreeMap<String, Vec<Result<Value, Failure>>>>,
    requests: Mutex<Vec<(String, Value)>>,
}

impl ControlHandler for MockDaemon {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        _: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        self.requests.lock().unwrap().push((op.to_owned(), body));
        let mut all = self.replies.lock().unwrap();
        if op == "services.status" && !all.contains_key(op) {
            // Behave like a daemon version without service support.
            return Err(Failure::new(Failure::UNKNOWN_OP, op));
        }

        let replies = all.get_mut(op).unwrap_or_else(|| panic!("unexpected request {op}"));
        if replies.len() > 1 { replies.remove(0) } else { replies[0].clone() }
    }
}

/// A host's files and, optionally, its mock plinthd.
struct TestHost {
    dir: world::TestDir,
    daemon: Arc<MockDaemon>,
    _server: Option<ControlServer>,
}

impl TestHost {
    /// Creates a host without a plinthd.
    fn without_daemon() -> TestHost {
        TestHost { dir: world::TestDir::new(), daemon: Arc::default(), _server: None }
    }

    /// Creates a host whose plinthd returns these values for `cluster.status` and `fence.status`.
    fn of(cluster: &ClusterStatus, domain: &FenceDomain) -> TestHost {
        let mut host = TestHost::without_daemon();
        host.queue_reply("cluster.status", json!(cluster));
        host.queue_reply("fence.status", json!(domain));
        host.listen();
        host
    }

    /// Creates a host whose plinthd rejects all of `ops` with the given error.
    fn refusing(ops: &[&str], kind: &'static str, message: &str) -> TestHost {
        let mut host = TestHost::without_daemon();
        for op in ops.iter() {
            host.queue_failure(op, kind, message);
        }

        host.listen();
        host
    }

    fn listen(&mut self) {
        let daemon = Arc::clone(&self.daemon) as Arc<dyn ControlHandler>;
        self._server = Some(ControlServer::bind(&self.dir.path("run/plinth/control"), daemon).unwrap());
    }

    fn queue_reply(&self, op: &str, value: Value) {
        self.daemon.replies.lock().unwrap().entry(op.into()).or_default().push(Ok(value));
    }

    fn queue_failure(&self, op: &str, kind: &'static str, message: &str) {
        let failure = Failure::new(control::FailureKind::new(kind), message);
        self.daemon.replies.lock().unwrap().entry(op.into()).or_default().push(Err(failure));
    }

    /// Takes the requests received so far, excluding state queries.
    fn take_requests(&self) -> Vec<(String, Value)> {
        let mut all = std::mem::take(&mut *self.daemon.requests.lock().unwrap());
        all.retain(|(op, _)| !op.ends_with(".status") && op != "services.configuration");
        all
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.path(path)
    }

    fn write_file(&self, path: &str, text: &str) {
        self.dir.write_file(path, text);
    }

    fn text(&self, path: &str) -> String {
        self.dir.text(path)
    }

    fn run(&self, command: CommandFn, line: &str) -> CommandOutput {
        self.run_with(command, line, "")
    }

    fn run_with(&self, command: CommandFn, line: &str, input: &str) -> CommandOutput {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        Terminal::capture(self.dir.root(), input, |t| command(&args, t))
    }
}

fn ok(out: &str) -> CommandOutput {
    (0, out.into(), String::new())
}

fn failure_output(code: i32, err: &str) -> CommandOutput {
    (code, String::new(), err.into())
}

/// The time at which the members joined.
const JOINED_UNIX: u64 = 1_234_567_890;

fn node(id: u32) -> NodeStatus {
    let address = format!("192.168.12.24{}", id - 1).parse().unwrap();
    NodeStatus {
        id: NodeId(id),
        name: format!("web{id}"),
        votes: 1,
        configured: true,
        standing: NodeStanding::Member,
        joined_unix: Some(JOINED_UNIX),
        joined_at: 8 + u64::from(id),
        usable: true,
        methods: vec!["storage".into()],
        unfence: false,
        paths: vec![NodePathStatus { address, is_up: true, round_trip_us: Some(90) }],
    }
}

/// A cluster of four nodes and a quorum disk with two votes, as seen from the first node.
fn four_nodes() -> ClusterStatus {
    ClusterStatus {
        name: "mycluster".into(),
        id: 56756,
        config_version: 36,
        multicast: "239.192.221.146".into(),
        me: NodeId(1),
        state: MembershipState::Member,
        generation: 12,
        quorum: Quorum {
            quorate: true,
            expected: 6,
            device: Some(2),
            total: 6,
            quorum: 4,
            reason: "6 of 6 votes present, 4 needed".into(),
        },
        two_node: false,
        has_state: true,
        subsystems: vec!["fence".into()],
        disk: Some(QuorumDeviceStatus {
            master: Some(NodeId(1)),
            device: "/dev/sdb1".into(),
            online: true,
            state: "node 1 is the master".into(),
        }),
        nodes: (1..=4).map(node).collect(),
        budget: FailoverBudget { detection_ms: 550, agreement_ms: 210, post_fail_delay_ms: 0 },
        problems: Vec::new(),
    }
}

fn domain() -> FenceDomain {
    FenceDomain {
        members: (1..=4).map(NodeId).collect(),
        quorate: true,
        victims: Vec::new(),
        history: Vec::new(),
    }
}

fn record(node: u32, success: bool) -> FenceRecord {
    FenceRecord {
        node: NodeId(node),
        unix: JOINED_UNIX + 60,
        proof: FenceProof::Devices,
        master: NodeId(1),
        by: "web1, storage (san)".into(),
        success,
        error: (!success).then(|| "san: timed out after 60 s".into()),
        took_ms: 40,
    }
}

fn victim(node: u32) -> VictimStatus {
    VictimStatus { node: NodeId(node), state: "being fenced by web1".into(), attempts: 0 }
}

/// A cluster in which the fourth node has failed and the third has returned with stale state.
fn degraded() -> (ClusterStatus, FenceDomain) {
    let mut cluster = four_nodes();
    let mut domain = domain();
    let third = 2;
    let fourth = 3;

    cluster.nodes[third].standing = NodeStanding::Stale;
    cluster.nodes[third].usable = false;
    cluster.nodes[fourth].standing = NodeStanding::Absent;
    cluster.nodes[fourth].joined_unix = None;
    cluster.nodes[fourth].joined_at = 0;
    cluster.nodes[fourth].paths[0].is_up = false;
    cluster.quorum = Quorum { quorate: false, total: 2, device: Some(0), ..cluster.quorum };
    cluster.disk.as_mut().unwrap().online = false;
    domain.members.truncate(2);
    domain.victims.push(victim(4));
    domain.history.push(record(3, true));

    (cluster, domain)
}
