//! Tests of cluster.conf changes on three running nodes, in one process with real sockets and files.

use std::path::Path;
use std::time::Duration;

use base::Root;
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_cluster::node::{ConfChange, ConfRejection};
use ha_engine::cluster::{CONF_PATH, DaemonServices, Engine, KEY_PATH, NODE_NAME_PATH};
use testkit::ports::reserve_port;
use testkit::wait::wait_for_state;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn conf_text(port: u16, version: u64, nodes: u32, extra_xml: &str) -> String {
    let node = |n| format!("<clusternode name=\"127.0.0.{n}\" nodeid=\"{n}\" votes=\"1\"/>");
    let nodes: String = (1..=nodes).map(node).collect();
    format!(
        "<?xml version=\"1.0\"?><cluster name=\"mycluster\" config_version=\"{version}\"><cman port=\"{port}\"/><totem token=\"10000\"/>{extra_xml}\
         <clusternodes>{nodes}</clusternodes></cluster>"
    )
}

fn prepare(dir: &Path, port: u16, id: u32) -> Root {
    let root = Root::new(dir.join(format!("n{id}")));
    std::fs::create_dir_all(root.join("/etc/cluster")).unwrap();
    std::fs::write(root.join(CONF_PATH), conf_text(port, 1, 3, "")).unwrap();
    std::fs::write(root.join(KEY_PATH), [9; 32]).unwrap();
    std::fs::write(root.join(NODE_NAME_PATH), format!("127.0.0.{id}\n")).unwrap();
    root
}

fn start(root: &Root) -> Engine {
    Engine::start(root, DaemonServices::default()).unwrap()
}

/// Waits until all engines see `count` members and have quorum.
fn wait_for_members(engines: &[&Engine], count: usize) {
    let usable = |c: &ClusterStatus| -> Vec<bool> {
        c.nodes.iter().filter(|n| n.standing == NodeStanding::Member).map(|n| n.usable).collect()
    };
    let status = |e: &&Engine| e.call(TEST_TIMEOUT, |node, report, _| report.cluster(node)).unwrap();

    wait_for_state(
        &format!("{count} members"),
        || engines.iter().map(status).collect::<Vec<ClusterStatus>>(),
        |all| all.iter().all(|c| c.quorum.quorate && usable(c) == vec![true; count]),
    );
}

fn configure(engine: &Engine, text: String) -> Result<ConfChange, ConfRejection> {
    engine.configure(TEST_TIMEOUT, |_| Ok(text)).unwrap()
}

/// Waits until the node uses the configuration `text`, and checks that its file matches.
fn wait_for_config(engine: &Engine, root: &Root, text: &str) {
    let current = || engine.call(TEST_TIMEOUT, |node, _, _| node.text().to_owned()).unwrap();
    wait_for_state("the new configuration", current, |current| current == text);
    assert_eq!(std::fs::read_to_string(root.join(CONF_PATH)).unwrap(), text);
}

#[test]
fn configuration_update_applies_to_all_nodes_or_none() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let roots = [1, 2, 3].map(|id| prepare(dir.path(), port, id));
    let [one, two, three] = [0, 1, 2].map(|n| start(&roots[n]));
    wait_for_members(&[&one, &two, &three], 3);

    let second = conf_text(port, 2, 3, "<totem consensus=\"400\"/>");
    let change = configure(&one, second.clone()).unwrap();
    assert_eq!((change.from, change.to, change.deferred.len()), (1, 2, 1), "{change:?}");
    for (engine, root) in [&one, &two, &three].into_iter().zip(&roots) {
        wait_for_config(engine, root, &second);
        let old = std::fs::read_to_string(root.join("/etc/cluster/cluster.conf.old")).unwrap();
        assert_eq!(old, conf_text(port, 1, 3, ""));
    }
    for (text, kind, expected) in [
        (second.clone(), "not_newer", "Current config_version :: 2"),
        (conf_text(port, 3, 2, ""), "refused", "127.0.0.3, which is still a member"),
        (conf_text(port + 1, 3, 3, ""), "refused", "changes this node's address or port"),
        (second.replace("mycluster", "other"), "other_cluster", "<other>"),
        ("<cluster/>".into(), "invalid", "line 1"),
    ] {
        let rejection = configure(&two, text).unwrap_err();
        assert!(
            ha_engine::cluster::operations::rejection_failure(&rejection).kind.name() == kind
                && rejection.to_string().contains(expected),
            "{rejection:?}"
        );
    }

    // Add a fourth node while node 3 is down.
    three.leave(TEST_TIMEOUT).unwrap();
    wait_for_members(&[&one, &two], 2);
    let third = conf_text(port, 3, 4, "");
    assert_eq!(configure(&two, third.clone()).unwrap().to, 3);
    wait_for_config(&one, &roots[0], &third);
    let fourth = prepare(dir.path(), port, 4);
    std::fs::write(fourth.join(CONF_PATH), &third).unwrap();
    let four = start(&fourth);
    wait_for_members(&[&one, &two, &four], 3);
    let three = start(&roots[2]);
    wait_for_members(&[&one, &two, &three, &four], 4);
    wait_for_config(&three, &roots[2], &third);

    // A node that has left can be deleted.
    four.leave(TEST_TIMEOUT).unwrap();
    wait_for_members(&[&one, &two, &three], 3);
    let last = conf_text(port, 4, 3, "");
    assert_eq!(configure(&three, last.clone()).unwrap().from, 3);
    wait_for_config(&two, &roots[1], &last);
    for engine in [one, two, three] {
        engine.leave(TEST_TIMEOUT).unwrap();
    }
}
