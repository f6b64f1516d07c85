//! Tests of `crm_mon`. The expected layouts are those that Pacemaker 2.1.5 prints for the same states.

use ha_conf::rm::{Operation, Role};
use ha_services::manager::agent::OcfCode;
use ha_services::manager::api::{FailureStatus, InstanceStatus, ManagerStatus, NodeState, ServiceState};
use serde_json::{Value, json};
use tool::time::ctime;

use super::service_status::{TREES, configuration, failure, host_with_services, idle, instance, web};
use super::{JOINED_UNIX, TestHost, domain, four_nodes};
use crate::crm_mon;

const RM: &str = r#"<node name="web3" standby="1"/>
    <primitive id="off" agent="ocf:a:b" target-role="Stopped"/>
    <group id="san" migration-threshold="3">
      <primitive id="tgt" agent="systemd:tgt"><op name="stop" on-fail="block"/></primitive><primitive id="ip" agent="ocf:a:b"/>
    </group>
    <clone id="disk" promotable="1" clone-max="2"><primitive id="r0" agent="ocf:a:b"/></clone>
    <clone id="locks"><group id="locking"><primitive id="dlm" agent="ocf:a:b"/><primitive id="lvm" agent="ocf:a:b"/></group></clone>
    <clone id="many" globally-unique="1" clone-max="2"><primitive id="u" agent="ocf:a:b"/></clone>"#;

fn healthy() -> ManagerStatus {
    let mut instances = vec![InstanceStatus { role: Some(Role::Promoted), ..instance("r0", "web1") }];
    instances.extend(["tgt", "ip", "dlm", "lvm", "u"].map(|name| instance(name, "web1")));
    instances.extend(["r0", "dlm", "lvm"].map(|name| instance(name, "web2")));
    ManagerStatus { instances, ..idle() }
}

fn degraded() -> ManagerStatus {
    let mut status = ManagerStatus { quorate: false, ..healthy() };
    status.nodes[1].state = NodeState::Unclean;
    status.instances[0].in_flight = Some(Operation::Demote);
    status.instances[1].failed = Some(Operation::Stop);
    status
        .instances
        .retain(|instance| instance.node == "web2" || !["ip", "lvm"].contains(&&*instance.resource));
    status.instances.push(instance("gone", "web3"));

    let operation = Operation::Monitor;
    let code = OcfCode::TimedOut;
    let timed_out =
        FailureStatus { operation, code, interval_ms: 90_500, count: 2, ..failure("r0", "web1", "") };

    status.failures = vec![failure("ip", "web1", "no\t<link>\n\"\u{ffff}"), timed_out];
    status
}

fn text(rm: &str, status: &ManagerStatus, line: &str) -> String {
    let (code, text, err) = host_with_services(rm, status).run(crm_mon::run, line);
    assert_eq!((code, &*err), (0, ""));
    text.lines().filter(|line| !line.contains("Last updated: ")).map(|line| format!("{line}\n")).collect()
}

#[test]
fn healthy_cluster_is_rendered() {
    let all = format!(
        "Cluster Summary:
  * Stack: plinth
  * Current DC: web1 (version {}) - partition with quorum
  * Last change:  {}
  * 4 nodes configured
  * 15 resource instances configured (1 DISABLED)

Node List:
  * Node web3: standby
  * Online: [ web1 web2 ]
  * OFFLINE: [ web4 ]

Full List of Resources:
  * off\t(ocf:a:b):\t Stopped (disabled)
  * Resource Group: san:
    * tgt\t(systemd:tgt):\t Started web1
    * ip\t(ocf:a:b):\t Started web1
  * Clone Set: disk [r0] (promotable):
    * Promoted: [ web1 ]
    * Unpromoted: [ web2 ]
  * Clone Set: locks [locking]:
    * Started: [ web1 web2 ]
    * Stopped: [ web3 web4 ]
  * Clone Set: many [u] (unique):
    * u:0\t(ocf:a:b):\t Started web1
    * u:1\t(ocf:a:b):\t Stopped
",
        env!("CARGO_PKG_VERSION"),
        ctime(JOINED_UNIX)
    );

    assert_eq!(text(RM, &healthy(), "crm_mon -1r"), all);
    assert_eq!(text(RM, &healthy(), "crm_mon --inactive --output-as=text"), all);

    let by_node = text(RM, &healthy(), "crm_mon -1nr");
    let second = "  * Node web2: online:\n    * Resources:\n      * r0\t(ocf:a:b):\t Unpromoted\n";
    assert!(by_node.contains(second) && by_node.contains("\nInactive Resources:\n  * off\t"), "{by_node}");
    assert!(text("", &idle(), "crm_mon -1").ends_with("\nActive Resources:\n  * No active resources\n"));
}

#[test]
fn degraded_cluster_shows_failures() {
    let all = text(RM, &degraded(), "crm_mon -1f");
    let when = ctime(JOINED_UNIX);
    let expected_end = format!(
        "  * 16 resource instances configured (1 DISABLED, 1 BLOCKED from further action due to failure)

Node List:
  * Node web2: UNCLEAN (offline)
  * Node web3: standby (with active resources)
  * Online: [ web1 ]
  * OFFLINE: [ web4 ]

Active Resources:
  * Resource Group: san (1 member inactive):
    * tgt\t(systemd:tgt):\t FAILED web1 (blocked)
  * Clone Set: disk [r0] (promotable):
    * r0\t(ocf:a:b):\t Demoting web1
    * r0\t(ocf:a:b):\t Unpromoted web2 (UNCLEAN)
  * Clone Set: locks [locking]:
    * Resource Group: locking:0 (1 member inactive):
      * dlm\t(ocf:a:b):\t Started web1
    * Resource Group: locking:1:
      * dlm\t(ocf:a:b):\t Started web2 (UNCLEAN)
      * lvm\t(ocf:a:b):\t Started web2 (UNCLEAN)
  * Clone Set: many [u] (unique):
    * u:0\t(ocf:a:b):\t Started web1
    * u:1\t(ocf:a:b):\t Stopped
  * gone\t(unknown):\t ORPHANED Started web3

Migration Summary:
  * Node: web1:
    * ip: migration-threshold=3 fail-count=1 last-failure='{when}'
    * r0: migration-threshold=1000000 fail-count=2 last-failure='{when}'

Failed Resource Actions:
  * ip start on web1 returned 'error' (no\\t<link>\\n\"\u{ffff}) at {when} after 12ms
  * r0 1m30.500s-interval monitor on web1 could not be executed (Timed Out) at {when} after 12ms
"
    );

    assert!(all.ends_with(&expected_end) && all.contains("partition WITHOUT quorum"), "{all}");
}

#[test]
fn rgmanager_services_are_shown_as_groups() {
    let mut status = web(ServiceState::Started, &["web2"]);
    status.services[0].frozen = true;

    let end = "  * Resource Group: service:web (unmanaged):
    * service:web/ip:10.9.0.5\t(ip):\t Started web2 (unmanaged)
    * service:web/script:log\t(script):\t Started web2 (unmanaged)
  * vm:guest\t(vm):\t Stopped (disabled)\n";

    let all = text(TREES, &status, "crm_mon -1r");
    assert!(all.ends_with(end), "{all}");
}

#[test]
fn notices_and_leftover_move_constraints_are_shown_first() {
    let rm = format!(
        r#"{RM}<location id="usual" rsc="san" node="web1" score="50"/>
        <location id="cli-prefer-san" rsc="san" node="web2" score="INFINITY"/>
        <location id="over" rsc="san" node="web3" score="-INFINITY" expires="5"/>
        <location id="cli-ban-disk-on-web1" rsc="disk" role="Promoted" node="web1" score="-INFINITY" expires="99999999999"/>"#
    );

    let status = ManagerStatus { notices: vec!["web4\nis late".into()], ..healthy() };
    let begin = format!(
        "Notices:\n  * web4\\nis late
  * san is kept on web2 by cli-prefer-san, which a move created; run `pcs resource clear san` to remove it
  * The promoted role of disk is kept away from web1 by cli-ban-disk-on-web1 until {}\n\nCluster Summary:\n",
        ctime(99_999_999_999)
    );

    let all = text(&rm, &status, "crm_mon -1");
    assert!(all.starts_with(&begin), "{all}");

    let json: Value = serde_json::from_str(&text(&rm, &status, "crm_mon --json")).unwrap();
    assert_eq!(json["notices"].as_array().unwrap().len(), 3);

    let xml = text(&rm, &status, "crm_mon -X");
    let ban = r#"<ban id="cli-ban-disk-on-web1" resource="disk" node="web1" weight="-1000000" promoted-only="true""#;
    assert!(xml.contains(ban) && xml.matches("<ban ").count() == 1, "{xml}");
    assert!(
        text("<zork/>", &idle(), "crm_mon -1")
            .starts_with("Notices:\n  * Cannot list the services in cluster.conf")
    );
}

#[test]
fn xml_contains_fields_used_by_exporters() {
    for (line, root) in
        [("crm_mon -X --inactive", "crm_mon"), ("crm_mon --output-as=xml", "pacemaker-result")]
    {
        let xml = text(RM, &degraded(), line);
        let document = roxmltree::Document::parse(&xml).unwrap();
        assert!(document.root_element().has_tag_name(root));

        let values = |parent: &str, name: &str| {
            let below =
                document.descendants().filter(|n| n.parent_element().is_some_and(|p| p.has_tag_name(parent)));
            below.filter_map(|node| node.attribute(name)).collect::<Vec<_>>().join(" ")
        };

        assert_eq!(values("nodes", "online"), "true false true false");
        assert_eq!(values("nodes", "unclean"), "false true false false");
        assert_eq!(values("nodes", "resources_running"), "4 3 1 0");
        assert_eq!(values("resources", "id"), "off san disk locks many gone");
        assert_eq!(values("clone", "role"), "Demoting Unpromoted Started Stopped");
        assert_eq!(values("node", "fail-count"), "1 2");
        assert!(values("resource_history", "task").contains("monitor"), "{xml}");
        assert_eq!(values("resource_history", "interval"), "90500ms");
        assert_eq!(values("failures", "op_key"), "ip_start_0 r0_monitor_90500");
        assert_eq!(values("failures", "exitreason"), "no\\t<link>\\n\"\u{fffd} ");
    }
}

#[test]
fn xml_reports_start_duration_and_stop_all_resources() {
    let mut status = healthy();
    for one in status.instances.iter_mut() {
        one.took_ms = if one.resource == "ip" { 12 } else { 0 };
    }

    let all = super::service_status::configuration(RM).replacen("<rm", "<rm stop-all-resources='yes'", 1);
    let xml =
        crate::mon::xml(&crate::mon::ServiceSnapshot::of(&all, status), crate::mon::MonitorLayout::default());
    let start = r#"<operation_history call="0" task="start" rc="0" rc_text="ok" exec-time="12ms""#;

    assert!(xml.contains(start) && xml.matches("<operation_history").count() == 1, "{xml}");
    assert!(xml.contains(r#"stop-all-resources="true""#), "{xml}");
}

#[test]
fn status_and_configuration_use_same_version() {
    let host = TestHost::of(&four_nodes(), &domain());
    [ManagerStatus { config_version: 35, ..idle() }, healthy()]
        .iter()
        .for_each(|s| host.queue_reply("services.status", json!(s)));
    host.queue_reply("services.configuration", json!(configuration(RM)));
    assert!(host.run(crm_mon::run, "crm_mon -1").1.contains("Promoted: [ web1 ]"));
}

#[test]
fn crm_mon_waits_for_daemon_until_output_closes() {
    let host = TestHost::without_daemon();
    let mut screen = [0; 2000];
    let input = &mut std::io::empty();
    let err = &mut Vec::new();
    let root = host.dir.root().clone();
    let variables = Default::default();
    let mut terminal =
        tool::Terminal { input, out: &mut &mut screen[..], is_stdout: false, err, root, variables };

    assert_eq!(crm_mon::run(&["crm_mon".into(), "-i1ms".into()], &mut terminal), 0);
    assert!(String::from_utf8_lossy(&screen).matches("Waiting until the cluster is available").count() > 1);
}

#[test]
fn exit_codes_match_pacemaker() {
    for host in [TestHost::without_daemon(), TestHost::of(&four_nodes(), &domain())] {
        let (code, text, err) = host.run(crm_mon::run, "crm_mon -1");
        assert!(
            code == 102 && text.is_empty() && err.starts_with("crm_mon: Connection to cluster failed: "),
            "{err}"
        );

        let (code, text, _) = host.run(crm_mon::run, "crm_mon --output-as xml");
        assert!(code == 102 && text.contains("<status code=\"102\" message=\"Not connected\">"), "{text}");
    }
    for line in
        ["--zork", "-1 web1", "--output-as=html", "-i 0", "-i 5x", "-i 99999999999999999h", "--daemonize"]
    {
        let (code, _, err) = TestHost::without_daemon().run(crm_mon::run, &format!("crm_mon {line}"));
        assert!(code == 64 && err.starts_with("crm_mon: "), "{line}: {err}");
    }
}
