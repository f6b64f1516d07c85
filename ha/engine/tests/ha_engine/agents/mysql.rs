//! Tests of the built-in agent for rgmanager's `mysql`, with scripts in place of the database server.

use std::process::Command;

use ha_conf::rm::Operation::{Monitor, Start, Stop};
use ha_engine::agents::OcfCode;

use crate::agents::Node;

/// The first directory in the agents' PATH.
const BIN: &str = "/run/plinth/agents/bin";
const DB: &[(&str, &str)] = &[("name", "db"), ("config_file", "/dev/null")];

fn node_with_server() -> Node {
    let node = Node::new();
    node.write(&format!("{BIN}/chown"), "");
    node.write(
        &format!("{BIN}/mariadbd-safe"),
        "echo $$ >wrapper; echo \"$@\" >arguments; while mariadbd \"$@\"; do :; done",
    );

    node.write(
        &format!("{BIN}/mariadbd"),
        "trap 'echo clean >shutdown; exit' TERM; echo $$ >server; echo $$ >${2#*=}; while [ -e server ]; do sleep 0.1; done; exit 1",
    );
    node
}

#[test]
fn stop_ends_server_and_wrapper_even_if_script_was_installed_meanwhile() {
    let node = node_with_server();
    let code = |operation| node.code(operation, "mysql", DB);
    assert_eq!([Monitor, Stop, Start].map(code), [OcfCode::NotRunning, OcfCode::Ok, OcfCode::Ok]);
    assert_eq!(node.code(Monitor, "mysql", &[("name", "other")]), OcfCode::NotRunning);

    node.write("/usr/share/cluster/mysql.sh", "exit 4");
    assert_eq!([Start, Monitor, Stop].map(code), [OcfCode::Ok; 3]);
    assert!(!node.is_running("server") && !node.is_running("wrapper"));
    assert_eq!(node.read("shutdown"), "clean\n");
    assert_eq!(code(Start), OcfCode::NoPermission);
}

#[test]
fn listen_address_defaults_to_first_address_of_service() {
    let node = node_with_server();
    let conf = r#"<cluster name="c" config_version="1"><rm><service name="a"><ip address="192.0.2.1"/></service>
        <service name="b"><fs ref="data"><ip ref="192.0.2.2/24"/></fs></service></rm></cluster>"#;
    std::fs::write(node.write("/etc/cluster/cluster.conf", ""), conf).unwrap();

    for (given, expected) in [("", "192.0.2.2"), ("192.0.2.3", "192.0.2.3")] {
        let all = [DB, &[("service_name", "b"), ("listen_address", given), ("mysqld_options", "--port=7")]]
            .concat();
        assert_eq!([Start, Stop].map(|operation| node.code(operation, "mysql", &all)), [OcfCode::Ok; 2]);
        assert!(node.read("arguments").ends_with(&format!(" --bind-address={expected} --port=7\n")));
    }
}

#[test]
fn failed_start_names_its_cause_and_can_be_stopped() {
    let node = node_with_server();
    node.write(&format!("{BIN}/mariadbd"), "exit 1");

    for (parameter, code, cause) in [
        (("datadir", "/srv"), OcfCode::NotConfigured, "no attribute datadir"),
        (("config_file", "/nonexistent"), OcfCode::NotInstalled, "cannot read config_file"),
        (("shutdown_wait", "0"), OcfCode::Error, "exited during startup"),
    ] {
        let all = [DB, &[parameter]].concat();
        let outcome = node.run_agent(Start, "mysql", &all);
        assert!(outcome.0 == code && outcome.1.contains(cause), "{outcome:?}");
        assert_eq!(node.code(Stop, "mysql", &all), OcfCode::Ok);
    }
}

#[test]
fn stop_ends_a_launcher_that_has_not_started_its_server_yet() {
    let node = node_with_server();
    node.write(&format!("{BIN}/mariadbd-safe"), "launcher \"$@\"; :");
    node.write(
        &format!("{BIN}/launcher"),
        "echo $$ >launcher; echo 0 >${2#*=}; while [ -e launcher ]; do sleep 0.1; done",
    );

    let codes = [Start, Monitor, Stop].map(|operation| node.code(operation, "mysql", DB));
    assert_eq!(codes, [OcfCode::Ok, OcfCode::Error, OcfCode::Ok]);
    assert!(!node.is_running("launcher"));
}

#[test]
fn server_that_was_started_by_hand_is_found_by_its_pid_file() {
    let node = node_with_server();
    let pid_file = node.write("/run/cluster/mysql/mysql:db.pid", "");
    let wrapper = node.write(&format!("{BIN}/mysqld_safe"), "while ${0%/*}/mariadbd \"$@\"; do :; done");
    let mut wrapper = Command::new(wrapper)
        .env("PLINTH_ROOT", node.root.dir())
        .arg("--no-defaults")
        .arg(format!("--pid-file={}", pid_file.display()))
        .spawn()
        .unwrap();

    while node.code(Monitor, "mysql", DB) != OcfCode::Ok {
        assert_eq!(wrapper.try_wait().unwrap(), None);
    }

    // A server has no PID file while it recovers.
    while node.read("/run/cluster/mysql/mysql:db.pid") != node.read("server") {
        assert_eq!(wrapper.try_wait().unwrap(), None);
    }

    std::fs::remove_file(pid_file).unwrap();
    assert_eq!(node.code(Stop, "mysql", DB), OcfCode::Ok);
    assert!(!node.is_running("server") && !wrapper.wait().unwrap().success());
}
