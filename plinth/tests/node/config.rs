//! Tests the replicated state with real daemons: `plinth config`, and the files that all nodes share.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use ha_cluster::link::ClusterKey;
use ha_cluster::witness::{VoteRequest, WitnessReply, WitnessRequest};
use ha_engine::cluster::witness::WitnessClient;
use serde_json::{Value, json};
use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;

use crate::rig::{Rig, node_address, text};

const KEY_FILE: &str = "/etc/cluster/keys/web";
const KEY: &str = "a key of thirty-two bytes for it";
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn export_is_applied_whole_or_not_at_all_and_without_printing_secrets() {
    let mut rig = Rig::new();
    let path = rig.path("/export.json");
    let file = path.to_str().unwrap();
    let port = reserve_port();

    rig.write("/etc/plinth/alerts", "# pager\nhttp://127.0.0.1:9/hunter2\n");
    rig.run(&["config", "set", "web", &port.to_string()]);
    rig.start(&[]);
    assert!(TcpStream::connect(("127.0.0.1", port)).is_ok());
    assert!(text(&rig.try_run(&["config", "set", "web", "192.0.2.1:80"])).contains("belongs to one node"));

    rig.run(&["config", "export", file]);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    rig.run(&["config", "unset", "web"]);
    rig.write("/etc/plinth/alerts", "# pager\n");
    wait_for_value("the web UI to stop", || TcpStream::connect(("127.0.0.1", port)).err());

    let mut invalid: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    invalid["sections"]["client-keys"]["web"] = json!({ "version": 1, "key": "hunter2" });
    rig.write("/invalid.json", &invalid.to_string());
    let refused = text(&rig.try_run(&["config", "apply", rig.path("/invalid.json").to_str().unwrap()]));
    let planned = rig.run(&["config", "apply", "--dry-run", file]);
    assert!(
        refused.contains("client-keys/web: expected") && planned.contains("add     settings/web"),
        "{refused}{planned}"
    );
    assert_eq!(rig.json(&["config", "show"])["settings"]["web"], Value::Null);

    let exported = fs::read_to_string(&path).unwrap();
    rig.write("/export.json", &exported.replace("\"settings\": {", "\"settings\": {}, \"settings\": {"));
    assert!(text(&rig.try_run(&["config", "apply", file])).contains("\"settings\" appears twice at line"));

    rig.write("/export.json", &format!("\u{feff}{}", exported.replace('\n', "\r\n")));
    let applied = rig.run(&["config", "apply", file]);
    assert!(applied.contains("add     alerts/") && ![refused, planned, applied].concat().contains("hunter2"));
    wait_for_value("the web UI", || TcpStream::connect(("127.0.0.1", port)).ok());
    wait_for_value("the alerts", || {
        fs::read_to_string(rig.path("/etc/plinth/alerts"))
            .ok()
            .filter(|text| text.starts_with("# pager\nhttp"))
    });
}

#[test]
fn client_key_reaches_a_node_that_was_down_and_its_deletion_is_not_undone() {
    let port = reserve_port();
    let node = |id| format!("<clusternode name='{}' nodeid='{id}'/>", node_address(port, id));
    let conf = format!(
        "<cluster name='san' config_version='1'><cman port='{port}'/><fence_daemon clean_start='1'/>\
         <clusternodes>{}</clusternodes></cluster>",
        [1, 2, 3].map(node).concat()
    );

    let witness = |id| format!("{}:{port}", node_address(port, id));
    let start = |rig: &mut Rig, id| rig.start(&["--witness", &witness(id)]);
    let is_served = |id| {
        let key = ClusterKey::new(KEY.as_bytes().try_into().unwrap());
        let by = NodeIncarnation {
            cluster: "web".into(),
            node: NodeId(1),
            incarnation: Incarnation(1),
            epoch: Epoch(1),
        };
        let vote =
            VoteRequest { by: (&by).into(), number: 1, lease_ms: 1000, handover_ms: 0, holds_vote: false };

        let reply = WitnessClient::open(&witness(id), "web", &key, TIMEOUT)
            .and_then(|mut client| client.request(&WitnessRequest::Vote(vote), TIMEOUT));
        reply.is_ok_and(|reply| !matches!(reply, WitnessReply::Failed(_)))
    };

    let mut rigs = [1, 2, 3].map(|id| {
        let mut rig = Rig::new();
        rig.write("/etc/cluster/cluster.conf", &conf);
        rig.write("/etc/cluster/nodename", &node_address(port, id).to_string());
        rig.write("/etc/cluster/key", &KEY.to_uppercase());
        start(&mut rig, id);
        rig
    });
    let wait_for_key = |rig: &Rig, key: Option<&str>| {
        wait_for_value("the key", || {
            (fs::read_to_string(rig.path(KEY_FILE)).ok().as_deref() == key).then_some(())
        });
    };

    rigs[0].write(KEY_FILE, KEY);
    rigs.iter().for_each(|rig| wait_for_key(rig, Some(KEY)));
    for id in [1, 2, 3] {
        wait_for_value("the witness", || is_served(id).then_some(()));
    }

    rigs[2].stop_with_signal("TERM");
    fs::remove_file(rigs[1].path(KEY_FILE)).unwrap();
    wait_for_key(&rigs[0], None);
    wait_for_value("the revocation, without a reload", || (!is_served(1) && !is_served(2)).then_some(()));
    rigs[1].stop_with_signal("TERM");
    rigs[0].stop_with_signal("TERM");

    start(&mut rigs[2], 3);
    assert!(
        rigs[2].path(KEY_FILE).exists() && !is_served(3),
        "a node without quorum must not trust its files"
    );

    start(&mut rigs[0], 1);
    start(&mut rigs[1], 2);
    wait_for_key(&rigs[2], None);
    assert!(!is_served(3));
    assert_eq!(rigs[2].json(&["config", "export", "-"])["sections"]["client-keys"], json!({}));
}
