//! Tests the cost of polling, and how the web UI shows subsystems and hosts that do not respond.

use std::net::{SocketAddr, TcpListener};

use plinth_web::ListTargets;
use runtime::control::Operation;
use serde_json::{Value, json};
use testkit::wait::wait_for;

use crate::browser::find;
use crate::mock_state::Mode;
use crate::rig::TestHost;

#[test]
fn only_graphs_and_timeline_are_polled_without_viewers() {
    let mut host = TestHost::new();
    let anonymous = host.serve();
    wait_for("a second poll", || host.node.request_count(ListTargets::NAME) >= 2);

    for op in ["status", "lock.explain", "volumes.list"] {
        assert_eq!(host.node.request_count(op), 0, "{op}");
    }

    let ann = anonymous.login("ann");
    let history = ann.until("history", |all| all["series"][0]["points"][0].is_array());
    let (series, point) = (&history["series"][0], &history["series"][0]["points"][0]);
    assert_eq!((&series["name"], &series["columns"][4]), (&json!("iqn.t"), &json!("read_us")));
    assert!(point[1].as_f64() > Some(0.0) && point[5] == 250.0 && point[6].is_null(), "{point}");

    ann.until("overview", |all| all["machines"][0]["uptime_s"] == 7);
}

#[test]
fn hung_subsystem_is_reported_and_not_polled_again() {
    let mut host = TestHost::new();
    host.node.hang(&["status", "lock.explain"]);

    let ann = host.serve().login("ann");
    let reports_stale_locks =
        |all: &Value| find(&all["problems"], "text", "locks may be stale: no reply for").is_object();
    let all = ann.until("overview", |all| reports_stale_locks(all) && all["targets"][0]["name"] == "iqn.t");

    assert_eq!(all["level"], "warn");
    let refused = ann.post("explain", &json!({ "kind": "locks", "machine": all["machine"] }));
    assert!(refused.status == 409 && refused.body.contains("no reply"), "{refused:?}");
    assert_eq!([host.node.request_count("status"), host.node.request_count("lock.explain")], [1, 1]);

    host.node.hang(&[]);
    ann.until("overview", |all| !reports_stale_locks(all) && all["machines"][0]["uptime_s"] == 7);
}

#[test]
fn overview_lists_hosts_with_pending_data() {
    let mut host = TestHost::new();
    host.node.hang(&["volumes.list"]);

    let ann = host.serve().login("ann");
    ann.until("overview", |_| host.node.request_count("volumes.list") > 0);

    let all = ann.get("overview").json();
    assert_eq!(all["pending"], json!([all["machine"]]));

    host.node.hang(&[]);
    ann.until("overview", |all| all["pending"] == json!([]));
}

#[test]
fn timeline_survives_restart_and_bad_file_does_not_block_login() {
    let mut host = TestHost::new();
    host.directory.write_file("/var/lib/plinth/web/timeline", "{\"version\":99}");

    let ann = host.serve().login("ann");
    assert!(host.directory.path("/var/lib/plinth/web/timeline.unread").exists());

    ann.until("events", |all| find(&all["events"], "text", "iqn.i logged in to iqn.t").is_object());
    let file = host.directory.path("/var/lib/plinth/web/timeline");
    wait_for("the file", || std::fs::read_to_string(&file).is_ok_and(|saved| saved.contains("iqn.i")));
    host.node.hang(&[ListTargets::NAME]);

    let events = host.serve().login("ann").get("events").json();
    assert!(find(&events["events"], "text", "iqn.i logged in").is_object(), "{events}");
}

fn conf(name: &str, node: &str, storages: &str) -> String {
    format!(
        "<cluster name='{name}' config_version='1'><clusternodes><clusternode name='{node}' nodeid='1'/></clusternodes>\
         <fencedevices><fencedevice name='san' agent='fence_plinth' ipaddr='{storages}'/></fencedevices></cluster>"
    )
}

#[test]
fn status_exchange_requires_the_key_and_tolerates_silent_hosts() {
    // This listener accepts connections but never responds.
    let unresponsive = TcpListener::bind("127.0.18.5:0").unwrap();
    let peer_address = |last_octet: u8| {
        Some(SocketAddr::from(([127, 0, 18, last_octet], unresponsive.local_addr().unwrap().port())))
    };
    let [mut node, mut storage, mut wrong_key, mut neighbour] = [(); 4].map(|()| TestHost::new());
    node.directory.write_file(
        "/etc/cluster/cluster.conf",
        conf("own", "127.0.18.1", "127.0.18.2,127.0.18.3,127.0.18.4,127.0.18.5"),
    );
    node.directory.write_file("/etc/cluster/key", [1; 32]);
    storage.directory.write_file("/etc/cluster/keys/own", [1; 32]);
    wrong_key.directory.write_file("/etc/cluster/keys/own", [2; 32]);
    neighbour.directory.write_file("/etc/cluster/keys/own", [1; 32]);
    neighbour.directory.write_file("/etc/cluster/cluster.conf", conf("other", "127.0.18.4", "127.0.18.4"));
    neighbour.directory.write_file("/etc/cluster/key", [3; 32]);
    for (host, last_octet) in [(&mut storage, 2), (&mut wrong_key, 3), (&mut neighbour, 4)] {
        host.try_serve("0", peer_address(last_octet)).unwrap();
    }
    let ann = node.try_serve("0", peer_address(1)).unwrap().login("ann");
    let is_unreachable = |all: &Value, name: &str, reason: &str| {
        find(&all["machines"], "name", name)["silent"].as_str().is_some_and(|silent| silent.contains(reason))
    };
    let has_target = |all: &Value, name: &str| find(&all["targets"], "machine", name).is_object();
    ann.until("overview", |all| {
        all["machine"] == "127.0.18.1"
            && has_target(all, "127.0.18.2")
            && has_target(all, "127.0.18.4")
            && is_unreachable(all, "127.0.18.3", "has a different key")
            && is_unreachable(all, "127.0.18.5", "no reply")
    });
    assert_eq!(wrong_key.node.request_count("status"), 0);
    let explain = |name: &str| ann.post("explain", &json!({ "kind": "machine", "machine": name }));
    assert!(explain("127.0.18.2").body.contains("not a node of your cluster"));
    assert_eq!(explain("127.0.18.3").status, 503);
    assert!(explain("127.0.18.4").body.contains("not a node of your cluster"));

    neighbour.node.state.set_mode(Mode::Isolated);
    ann.until("overview", |all| is_unreachable(all, "127.0.18.4", "may have missed a change of keys"));
    neighbour.node.state.set_mode(Mode::Current);
    ann.until("overview", |all| !is_unreachable(all, "127.0.18.4", ""));

    // After the key is removed, even a peer that is already connected receives no more status.
    std::fs::remove_file(neighbour.directory.path("/etc/cluster/keys/own")).unwrap();
    ann.until("overview", |all| {
        is_unreachable(all, "127.0.18.4", "no key for cluster own") && !has_target(all, "127.0.18.4")
    });

    let has_graph = |all: &Value| find(&all["series"], "machine", "127.0.18.2")["points"][0].is_array();
    ann.until("history", has_graph);
    storage.server = None;
    ann.until("overview", |all| {
        !has_target(all, "127.0.18.2")
            && find(&all["problems"], "text", "127.0.18.2 is not reporting its status").is_object()
    });
    assert!(has_graph(&ann.get("history").json()), "the history of an unreachable host must be retained");
    assert!(find(&ann.get("events").json()["events"], "machine", "127.0.18.2").is_object());
}
