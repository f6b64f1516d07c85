//! Tests a single-node cluster in the daemon: metrics, a fencing drill and `cluster explain`.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};

use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;

use crate::rig::{Rig, text};

/// Fetches the response of the metrics endpoint.
pub fn scrape(port: u16) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;

    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response)
}

#[test]
fn single_node_cluster_supports_metrics_drill_and_explain() {
    let mut rig = Rig::new();
    let cluster_port = reserve_port();
    let metrics_port = reserve_port();
    rig.write(
        "/etc/cluster/cluster.conf",
        &format!(
            "<cluster name=\"mycluster\" config_version=\"7\"><cman port=\"{cluster_port}\"/><totem token=\"500\"/><clusternodes>\
             <clusternode name=\"127.0.0.1\" nodeid=\"1\"><fence><method name=\"power\"><device name=\"apc\"/></method>\
             </fence></clusternode></clusternodes>\
             <fencedevices><fencedevice name=\"apc\" agent=\"fence_of_nobody\"/></fencedevices></cluster>"
        ),
    );
    rig.run(&["keygen"]);
    rig.start(&["--metrics", &format!("127.0.0.1:{metrics_port}")]);
    let quorate = "\nplinth_cluster_quorate 1.0\n";
    let output =
        wait_for_value("quorum in the metrics", || scrape(metrics_port).filter(|s| s.contains(quorate)));
    for line in [
        "plinth_cluster_votes{kind=\"expected\"} 1.0",
        "plinth_cluster_votes{kind=\"total\"} 1.0",
        "plinth_cluster_votes{kind=\"needed\"} 1.0",
        "plinth_cluster_members 1.0",
        "plinth_cluster_config_version 7.0",
        "plinth_cluster_failover_budget_seconds 0.76",
        "plinth_cluster_fence_victims 0.0",
        "plinth_cluster_fence_attempts_total 0",
        "plinth_cluster_foreign_datagrams_total 0",
    ] {
        assert!(output.lines().any(|l| l == line), "no {line} in\n{output}");
    }
    let metric = |name: &str| {
        let output = scrape(metrics_port).unwrap();
        let line = output.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(' ')).unwrap();
        line.parse::<f64>().unwrap()
    };
    assert!(metric("plinth_cluster_epoch") >= 1.0 && metric("plinth_cluster_view_changes_total") >= 1.0);
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"noise", ("127.0.0.1", cluster_port)).unwrap();
    wait_for_value("noise in the metrics", || {
        (metric("plinth_cluster_foreign_datagrams_total") == 1.0).then_some(())
    });

    rig.run(&["cman_tool", "debug"]);
    rig.run(&["cman_tool", "expected", "-e", "1"]);
    for expected in [" op=\"cluster.expected\"", "[TOTEM] state ", "[TOTEM] the view is being replaced"] {
        wait_for_value(expected, || rig.log().contains(expected).then_some(()));
    }
    rig.run(&["cman_tool", "debug", "-d", "0"]);
    rig.run(&["cman_tool", "status"]);
    assert!(!rig.log().contains(" op=\"cluster.status\""), "{}", rig.log());
    assert!(rig.run(&["fence_tool", "dump"]).contains(" unfence \"127.0.0.1\" success"));

    let drill = rig.try_run(&["fence", "--drill"]);
    assert_eq!(drill.status.code(), Some(3), "{}", text(&drill));
    assert!(
        text(&drill).contains("FAILED: fence agent fence_of_nobody is not installed"),
        "{}",
        text(&drill)
    );
    assert_eq!(metric("plinth_cluster_fence_attempts_total"), 0.0, "a drill must not fence any node");
    let output = rig.run(&["cluster", "explain", "127.0.0.1"]);
    assert!(
        output.contains("This node has quorum: 1 of 1 votes") && output.contains("no member would be left"),
        "{output}"
    );
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}
