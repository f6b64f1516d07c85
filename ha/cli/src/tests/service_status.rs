//! Fixtures for a cluster with services of all kinds, and tests of `clustat` on it.

use base::NodeId;
use ha_conf::rm::{Operation, Role};
use ha_services::manager::agent::OcfCode;
use ha_services::manager::api::{
    FailureStatus, InstanceStatus, ManagerStatus, NodeState, NodeStatus, ServiceState, ServiceStatus,
};
use serde_json::{Value, json};
use tool::time::ctime;

use super::{JOINED_UNIX, TestHost, domain, four_nodes, ok};
use crate::clustat;

pub const TREES: &str = r#"<service name="web"><ip address="10.9.0.5"/><script name="log" file="/bin/true"/></service>
    <vm name="guest" autostart="0"/>"#;

pub fn configuration(rm: &str) -> String {
    let fence = r#"<fence><method name="1"><device name="apc"/></method></fence>"#;
    let devices = r#"<fencedevices><fencedevice name="apc" agent="fence_apc" ipaddr="x"/></fencedevices>"#;
    let nodes: String = (1..=4)
        .map(|n| format!("<clusternode name=\"web{n}\" nodeid=\"{n}\">{fence}</clusternode>"))
        .collect();
    format!(
        "<cluster name=\"mycluster\" config_version=\"36\"><clusternodes>{nodes}</clusternodes>{devices}\n<rm>{rm}</rm></cluster>"
    )
}

pub fn service(name: &str, state: ServiceState, owners: &[&str]) -> ServiceStatus {
    let owners = owners.iter().map(|name| (*name).to_owned()).collect();
    ServiceStatus {
        name: name.into(),
        state,
        owners,
        last_owner: None,
        frozen: false,
        restarts: 0,
        changed_unix: JOINED_UNIX,
    }
}

pub fn instance(resource: &str, node: &str) -> InstanceStatus {
    let resource = resource.into();
    let node = node.into();
    InstanceStatus {
        resource,
        number: 0,
        node,
        role: Some(Role::Started),
        in_flight: None,
        failed: None,
        took_ms: 3,
    }
}

pub fn failure(resource: &str, node: &str, reason: &str) -> FailureStatus {
    let resource = resource.into();
    let node = node.into();
    let reason = reason.into();
    let operation = Operation::Start;
    let code = OcfCode::Error;

    FailureStatus {
        resource,
        node,
        count: 1,
        operation,
        interval_ms: 0,
        code,
        reason,
        unix: JOINED_UNIX,
        took_ms: 12,
    }
}

/// A status with three of four nodes online and nothing running.
pub fn idle() -> ManagerStatus {
    let state = |n| if n < 4 { NodeState::Online } else { NodeState::Offline };
    ManagerStatus {
        config_version: 36,
        configured_unix: JOINED_UNIX,
        quorate: true,
        coordinator: Some("web1".into()),
        settled: true,
        nodes: (1..=4)
            .map(|n| NodeStatus { id: NodeId(n), name: format!("web{n}"), state: state(n) })
            .collect(),
        ..ManagerStatus::default()
    }
}

/// A status for the services in [`TREES`].
pub fn web(state: ServiceState, owners: &[&str]) -> ManagerStatus {
    let all = ["service:web", "service:web/ip:10.9.0.5", "service:web/script:log"];
    ManagerStatus {
        services: vec![
            service("service:web", state, owners),
            service("vm:guest", ServiceState::Disabled, &[]),
        ],
        instances: owners.iter().flat_map(|node| all.map(|name| instance(name, node))).collect(),
        ..idle()
    }
}

pub fn host_with_services(rm: &str, status: &ManagerStatus) -> TestHost {
    let host = TestHost::of(&four_nodes(), &domain());
    host.queue_reply("services.status", json!(status));
    host.queue_reply("services.configuration", json!(configuration(rm)));
    host
}

const HEADING: &str = " Service Name                   Owner (Last)                   State         \n \
                       ------- ----                   ----- ------                   -----         \n";
const WEB: &str = " service:web                    web2                           started       \n";
const GUEST: &str = " vm:guest                       (none)                         disabled      \n";

#[test]
fn clustat_lists_services_below_the_members() {
    let host = host_with_services(TREES, &web(ServiceState::Started, &["web2"]));
    let (code, text, err) = host.run(clustat::run, "clustat");
    let end = format!(
        " web1                                        1 Online, Local, rgmanager
 web2                                        2 Online, rgmanager
 web3                                        3 Online, rgmanager
 web4                                        4 Online
 /dev/sdb1                                   0 Online, Quorum Disk

{HEADING}{WEB}{GUEST}"
    );

    assert!(code == 0 && err.is_empty() && text.ends_with(&end), "{text}{err}");
    assert_eq!(host.run(clustat::run, "clustat -s web"), ok(&format!("{HEADING}{WEB}")));
    assert_eq!(
        host.run(clustat::run, "clustat -s vm:guest"),
        (119, format!("{HEADING}{GUEST}"), String::new())
    );
    assert_eq!(
        host.run(clustat::run, "clustat -s zork"),
        super::failure_output(255, "clustat: unknown service \"zork\"\n")
    );
    assert!(!host.run(clustat::run, "clustat -m web2").1.contains("service:web"));

    let all: Value = serde_json::from_str(&host.run(clustat::run, "clustat --json -s web").1).unwrap();
    assert_eq!((&all["name"], &all["services"][0]["owners"]), (&json!("mycluster"), &json!(["web2"])));
}

#[test]
fn clustat_shows_frozen_partial_and_recoverable_services() {
    let mut status = web(ServiceState::Started, &["web2"]);
    (status.services[0].frozen, status.services[0].last_owner) = (true, Some("web3".into()));
    status.instances.pop();
    status.notices.push("service:web is frozen\n\x1b[2J".into());

    let frozen = host_with_services(TREES, &status);
    let (_, text, err) = frozen.run(clustat::run, "clustat");
    assert!(text.contains(" web2                           started   [ZP]\n"), "{text}");
    assert_eq!(
        (text.matches("service:web").count(), &*err),
        (1, "Notice: service:web is frozen\\n\\u{1b}[2J\n")
    );

    let when = ctime(JOINED_UNIX);
    let long = format!(
        "Service Information\n------- -----------\n\nService Name      : service:web
  Current State   : started (112)
  Flags           : frozen, partial (3)
  Owner           : web2
  Last Owner      : web3
  Last Transition : {when}\n\n"
    );

    assert_eq!(frozen.run(clustat::run, "clustat -l -s web"), ok(&long));
    let xml = format!(
        "<?xml version=\"1.0\"?>\n<clustat version=\"4.1.1\">\n  <groups>\n    <group name=\"service:web\" state=\"112\" \
         state_str=\"started\" flags=\"3\" flags_str=\"frozen partial\" owner=\"web2\" last_owner=\"web3\" restarts=\"0\" \
         last_transition=\"{JOINED_UNIX}\" last_transition_str=\"{when}\"/>\n  </groups>\n</clustat>\n"
    );

    assert_eq!(frozen.run(clustat::run, "clustat -x -s web"), ok(&xml));
    let whole = frozen.run(clustat::run, "clustat -x").1;
    assert!(whole.contains("groupmember=\"1\"") && whole.matches("rgmanager=\"1\"").count() == 3, "{whole}");

    let (code, text, _) = host_with_services(TREES, &web(ServiceState::Recoverable, &["web2"]))
        .run(clustat::run, "clustat -s web");
    assert!(code == 117 && text.contains(" (web2) "), "{text}");
}

#[test]
fn inquorate_node_does_not_report_services_as_stopped() {
    let notices = vec!["this node has no quorum".into()];
    let alone = host_with_services(
        TREES,
        &ManagerStatus { coordinator: None, notices, ..web(ServiceState::Stopped, &[]) },
    );

    assert!(!alone.run(clustat::run, "clustat").1.contains("service:web"));
    assert_eq!(
        alone.run(clustat::run, "clustat -s web"),
        super::failure_output(255, "Service states unavailable: this node has no quorum\n")
    );
}

#[test]
fn clustat_without_services_matches_output_with_older_daemon() {
    let new = host_with_services("", &idle());
    let old = TestHost::of(&four_nodes(), &domain());

    for line in ["clustat -x", "clustat --json", "clustat -m web1", "clustat -l"] {
        let output = |host: &TestHost| {
            let (code, text, err) = host.run(clustat::run, line);
            (code, text.lines().filter(|l| !l.contains(" @ ")).collect::<Vec<_>>().join("\n"), err)
        };
        assert_eq!(output(&new), output(&old), "{line}");
    }

    let broken = TestHost::of(&four_nodes(), &domain());
    broken.queue_reply("services.status", json!("zork"));

    let (code, text, err) = broken.run(clustat::run, "clustat");
    assert!(
        code == 0 && text.contains("web4") && err.starts_with("Service information unavailable: "),
        "{err}"
    );
}
