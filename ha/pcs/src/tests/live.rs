//! Tests against a mock plinthd that accepts configurations as a cluster does.

use std::sync::{Arc, Mutex};

use ha_cluster::node::api::NodeStanding;
use ha_conf::UpdateError;
use ha_services::manager::api::{FailureStatus, InstanceStatus, ManagerStatus};
use runtime::control::{ControlHandler, ControlServer, Failure, PeerCredentials};
use serde_json::{Value, json};

use super::{EMPTY, TestNode};
use crate::attribute_commands::crm_attribute::run_crm_master;

#[derive(Default)]
struct MockDaemonState {
    text: String,
    /// The highest version that has been allocated.
    highest_version: u64,
    /// The node that runs all enabled resources. If `None`, nothing runs.
    host: Option<&'static str>,
    failures: Vec<FailureStatus>,
    unsettled: bool,
    /// Whether requests for the status of the services fail.
    status_fails: bool,
    /// Whether the cluster refuses all configurations.
    configure_fails: bool,
    /// The `nodes` of the cluster's status.
    nodes: Vec<Value>,
    /// The value of the only transient attribute.
    attribute: Option<String>,
    /// Each accepted configuration and each service request.
    history: Vec<String>,
}

struct MockDaemon(Mutex<MockDaemonState>);

impl MockDaemonState {
    fn version(&self) -> u64 {
        ha_conf::parse(&self.text).unwrap().version
    }

    fn status(&self) -> Value {
        let rm = ha_conf::rm::read(&self.text).unwrap().rm;
        let running = rm.resources.iter().filter(|resource| !resource.meta.stopped).filter_map(|resource| {
            let node = self.host?.into();
            let role = Some(ha_conf::rm::Role::Started);
            Some(InstanceStatus {
                resource: resource.name.clone(),
                number: 0,
                node,
                role,
                in_flight: None,
                failed: None,
                took_ms: 1,
            })
        });

        let config_version = self.version();
        let failures = self.failures.clone();
        json!(ManagerStatus {
            config_version,
            settled: !self.unsettled,
            instances: running.collect(),
            failures,
            ..ManagerStatus::default()
        })
    }

    fn configure(&mut self, text: &str) -> Result<Value, Failure> {
        let from = self.version();
        let to = ha_conf::parse(text).unwrap().version;
        if to <= from.max(self.highest_version) {
            let current = from.max(self.highest_version);
            let refusal = UpdateError::NotNewer { current, proposed: to };
            let failure = Failure::new(ha_engine::cluster::operations::NOT_NEWER, refusal);
            return Err(Failure { current_version: Some(current), ..failure });
        }

        self.text = text.into();
        self.history.push(text.into());
        Ok(json!({ "from": from, "to": to }))
    }
}

impl ControlHandler for MockDaemon {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        _: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        let mut state = self.0.lock().unwrap();
        match op {
            "cluster.status" => Ok(json!({
                "name": "shop", "id": 1, "config_version": state.version(), "multicast": "", "me": 1, "way": "member",
                "generation": 1, "two_node": false, "has_state": true, "subsystems": [], "nodes": state.nodes,
                "quorum": { "quorate": true, "expected": 2, "total": 2, "quorum": 2, "why": "" },
                "budget": { "detection_ms": 0, "agreement_ms": 0, "post_fail_delay_ms": 0 },
            })),
            "services.configuration" => Ok(json!(state.text)),
            "services.attribute" => {
                if !body["change"].is_null() {
                    state.attribute = body["change"]["set"]["value"].as_str().map(Into::into);
                }
                Ok(state.attribute.as_ref().map_or(json!({}), |value| json!({ "n1": value })))
            }
            "cluster.configure" if state.configure_fails => {
                Err(Failure::new(Failure::SYSTEM, "no free space"))
            }
            "cluster.configure" => state.configure(body["text"].as_str().unwrap()),
            "services.status" if state.status_fails => Err(Failure::new(Failure::BUSY, "status unavailable")),
            "services.status" | "services.wait" => Ok(state.status()),
            "services.preview" => Ok(json!([["stop a on n1"], ["start a on n2"]])),
            "services.wish" => {
                state.history.push(body.to_string());
                Ok(state.status())
            }
            _ => Err(Failure::new(Failure::UNKNOWN_OP, op)),
        }
    }
}

fn cluster(state: MockDaemonState) -> (TestNode, Arc<MockDaemon>, ControlServer) {
    let node = TestNode::with("this file must not be read");
    let daemon = Arc::new(MockDaemon(Mutex::new(MockDaemonState { text: EMPTY.into(), ..state })));
    let server = ControlServer::bind(
        &node.0.path("run/plinth/control"),
        Arc::clone(&daemon) as Arc<dyn ControlHandler>,
    )
    .unwrap();

    (node, daemon, server)
}

#[test]
fn concurrent_commands_lose_no_updates_after_a_skipped_version() {
    let (node, daemon, _server) =
        cluster(MockDaemonState { highest_version: 5, ..MockDaemonState::default() });
    std::thread::scope(|scope| {
        for thread in 0..6 {
            let node = &node;
            scope.spawn(move || {
                for n in 0..4 {
                    drop(node.ok(&format!("pcs resource create r{thread}-{n} lsb:x --group g")));
                }
            });
        }
    });

    let state = daemon.0.lock().unwrap();
    assert_eq!((ha_conf::rm::read(&state.text).unwrap().rm.resources.len(), state.version()), (24, 29));
}

#[test]
fn permanent_promotion_score_never_outlives_its_deletion() {
    let member = |id: u32, standing: NodeStanding| {
        json!({ "id": id, "name": format!("n{id}"), "votes": 1, "configured": true, "standing": standing, "joined_at": 1,
                "usable": true, "methods": [], "unfence": false, "paths": [] })
    };

    let nodes = vec![member(1, NodeStanding::Member), member(2, NodeStanding::Absent)];
    let (node, daemon, _server) = cluster(MockDaemonState { nodes, ..MockDaemonState::default() });

    // Returns the exit code, the output, whether cluster.conf has a score, and the transient score.
    let run = |line: &str| {
        let args: Vec<String> = format!("crm_master -r db {line}").split(' ').map(Into::into).collect();
        let (code, out, _) = tool::Terminal::capture(node.0.root(), "", |t| run_crm_master(&args, t));
        let state = daemon.0.lock().unwrap();
        format!("{code} {out:?} {} {:?}", state.text.contains("master-db"), state.attribute)
    };

    daemon.0.lock().unwrap().configure_fails = true;
    assert_eq!(run("-l forever -v 5"), r#"0 "" false Some("5")"#);
    daemon.0.lock().unwrap().configure_fails = false;
    assert_eq!(run("-l forever -v 7"), r#"0 "" true None"#);
    assert_eq!(run("-G -q"), r#"0 "7\n" true None"#);

    daemon.0.lock().unwrap().configure_fails = true;
    assert_eq!(run("-l forever -D"), r#"1 "" true Some("-INFINITY")"#);

    daemon.0.lock().unwrap().configure_fails = false;
    assert_eq!(run("-D"), r#"0 "" false None"#);
}

#[test]
fn running_resource_is_stopped_before_deletion() {
    let (node, daemon, _server) = cluster(MockDaemonState { host: Some("n1"), ..MockDaemonState::default() });
    assert!(
        node.ok("pcs resource create a lsb:x --wait").ends_with("resource 'a' is running on node 'n1'\n")
    );
    assert_eq!(node.ok("crm resource status a"), "resource a is running on: n1\n");

    node.refuses("crm configure delete a", "resource a is running, can't delete it");
    daemon.0.lock().unwrap().unsettled = true;
    node.refuses("pcs resource delete a --wait=100ms", "nothing was deleted");
    daemon.0.lock().unwrap().unsettled = false;
    node.ok("pcs resource delete a");

    let history = &daemon.0.lock().unwrap().history;
    assert!(
        history.len() == 3
            && history[1].contains("target-role=\"Stopped\"")
            && !history[2].contains("primitive"),
        "{history:?}"
    );
}

#[test]
fn failed_status_request_does_not_count_as_stopped() {
    let (node, daemon, _server) = cluster(MockDaemonState { host: Some("n1"), ..MockDaemonState::default() });
    node.ok("pcs resource create a lsb:x");
    daemon.0.lock().unwrap().status_fails = true;

    for line in ["crm configure delete a", "crm configure rename a b", "pcs resource ban a"] {
        node.refuses(line, "status unavailable");
    }

    assert_eq!(daemon.0.lock().unwrap().history.len(), 1);
}

#[test]
fn success_is_reported_only_for_completed_actions() {
    let (node, daemon, _server) = cluster(MockDaemonState { host: Some("n1"), ..MockDaemonState::default() });
    node.ok("pcs resource create a lsb:x");
    assert!(
        node.ok("pcs resource move a n2 --dry-run\npcs resource ban a --simulate")
            .contains("  2. start a on n2\n")
    );
    assert_eq!(daemon.0.lock().unwrap().history.len(), 1);

    node.refuses("pcs resource move a n2", "resource 'a' is running on node 'n1'");
    node.refuses("pcs resource move a", "the resource did not move");
    node.refuses("pcs resource ban a --wait", "resource 'a' is running on node 'n1'");
    node.refuses("pcs resource cleanup b", "does not exist");

    let failure = json!({
        "resource": "a", "node": "n1", "count": 3, "operation": "start", "interval_ms": 0, "code": "error", "reason": "no disk",
        "unix": 1, "took_ms": 1,
    });

    {
        let mut state = daemon.0.lock().unwrap();
        state.host = None;
        state.failures = vec![serde_json::from_value(failure).unwrap()];
    }

    let output = node.ok("pcs resource cleanup");
    assert!(
        output.contains("resource 'a' is not running on any node\n  start of a failed on n1: no disk\n"),
        "{output}"
    );
    assert_eq!(node.ok("pcs resource failcount show a"), "Failcounts for resource 'a'\n  n1: 3\n");
}

#[test]
fn crm_resource_reads_and_changes_resources() {
    let (node, daemon, _server) = cluster(MockDaemonState { host: Some("n1"), ..MockDaemonState::default() });
    node.ok("pcs resource create a Dummy fake=1\npcs resource create db Stateful promotable notify=true");

    for (options, out) in [
        ("-l", "a\ndb:0\ndb:1\n"),
        ("-r a -W", "resource a is running on: n1\n"),
        ("-r a -W -Q", "n1\n"),
        ("--resource db:1 --meta --get-parameter notify", "true\n"),
        ("-r a -p fake -v 2", ""),
        ("-r a -g fake", "2\n"),
        ("-r a -d fake", ""),
        ("-r a -g fake", ""),
        ("-r db -Q -m -p target-role -v Stopped", ""),
        ("-r db-clone -m -g target-role", "Stopped\n"),
        ("-r db -W", ""),
        ("-r a -M -N n2", ""),
        ("-r a -B", ""),
        ("-r a -U", "Removing constraint: cli-prefer-a\nRemoving constraint: cli-ban-a-on-n1\n"),
        ("--wait -T 60", ""),
        ("-r a --restart", ""),
        ("--list-ocf-alternatives Dummy", "heartbeat\npacemaker\n"),
    ] {
        let (code, actual, err) = node.run(&format!("crm_resource {options}"));
        assert_eq!((code, &*actual), (0, out), "{options}: {err}");
    }

    assert!(daemon.0.lock().unwrap().history.last().unwrap().contains("restart"));
    assert!(
        node.ok("crm_resource -r a -q")
            .contains(r#"<primitive id="a" class="ocf" provider="heartbeat" type="Dummy">"#)
    );

    for (options, code) in
        [("-r z -W", 105), ("-W", 64), ("-r a -W -M", 64), ("-r a -p x", 64), ("-r a -z -p cpu -v 1", 3)]
    {
        assert_eq!(node.run(&format!("crm_resource {options}")).0, code, "{options}");
    }
}

#[test]
fn cibadmin_shows_the_configuration_and_refuses_changes() {
    let (node, _daemon, _server) =
        cluster(MockDaemonState { host: Some("n1"), ..MockDaemonState::default() });
    node.ok("pcs resource create a Dummy 'fake=<&>'\npcs constraint location a prefers n2=5");

    for (options, out) in [
        ("-o nodes", "<nodes>\n  <node id=\"1\" uname=\"n1\"/>\n  <node id=\"2\" uname=\"n2\"/>\n</nodes>\n"),
        (
            "--xpath //primitive//nvpair",
            "<nvpair id=\"a-instance_attributes-fake\" name=\"fake\" value=\"&lt;&amp;&gt;\"/>\n",
        ),
        ("-A //rsc_location", "<rsc_location id=\"location-a-n2-5\" rsc=\"a\" node=\"n2\" score=\"5\"/>\n"),
        ("-n -A /cib/*", "<xpath-query>\n  <configuration/>\n  <status/>\n</xpath-query>\n"),
    ] {
        assert_eq!(node.ok(&format!("cibadmin -Ql {options}")), out);
    }

    assert_eq!([node.run("cibadmin -Q -A //none").0, node.run("cibadmin -Q -A //a[1]").0], [105, 64]);
    let (code, _, err) = node.run("cibadmin -C -o constraints -X '<rsc_location/>'");
    assert!(code == 3 && err.contains("pcs constraint"), "{err}");
}

#[test]
fn heartbeat_script_takes_numbered_parameters() {
    let node = TestNode::with(EMPTY);
    node.0.program("etc/ha.d/resource.d/disk", "exit 0");
    node.ok("pcs resource create a heartbeat:disk 1=r0\ncrm configure primitive b heartbeat:disk params 2=x");
    assert_eq!(node.rm().resources[0].parameters, [("_1".to_owned(), "r0".to_owned())]);
    assert!(node.ok("crm configure show b").contains("params 2=x"));

    node.refuses("pcs resource create c heartbeat:disk device=r0", "invalid resource option 'device'");
}

#[test]
fn short_agent_names_prefer_installed_agents_and_then_plinth() {
    let node = TestNode::with(EMPTY);
    node.0.program("usr/lib/ocf/resource.d/shop/Stateful", "echo '<resource-agent name=\"Stateful\"/>'");
    node.ok("pcs resource create a IPaddr2 ip=192.0.2.1
        pcs resource create b Stateful
        pcs resource create c ping host_list=gateway
        pcs resource create d lvmlockd
        crm configure primitive e IPaddr2 ip=192.0.2.2
        crm configure primitive f controld
        crm configure primitive g clvm");

    let agents: Vec<String> =
        node.rm().resources.into_iter().map(|resource| resource.agent[4..].to_owned()).collect();
    let expected = "plinth:IPaddr2 shop:Stateful pacemaker:ping heartbeat:lvmlockd plinth:IPaddr2 pacemaker:controld heartbeat:clvm";
    assert_eq!(agents.join(" "), expected);
}
