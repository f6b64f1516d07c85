//! Tests of the input that agents receive and of how their results are interpreted.

use ha_conf::rm::Operation::{Monitor, Promote, Start, Stop};
use ha_engine::agents::{AgentCall, Agents, OcfCode, VolumeAgent};

use crate::agents::{AGENT, Node, OCF, agent_call, pairs};

const EXIT_CODE_SCRIPT: &str = "echo $1 >>asked; exit $OCF_RESKEY_code";

#[test]
fn ocf_agent_gets_pacemaker_environment() {
    let node = Node::new();
    node.write(
        OCF,
        "env >told; test -d $HA_RSCTMP -a -x $HA_SBIN_DIR/crm_attribute && command -v crm_node >found",
    );

    let meta = pairs(&[("clone", "2"), ("globally_unique", "true"), ("clone-max", "3")]);
    let monitor = agent_call(Monitor, AGENT, &[("text", "a 'b' $c"), ("OCF_CHECK_LEVEL", "10")]);
    assert_eq!(node.agents.run(&AgentCall { meta, interval_ms: 5000, ..monitor }).code, OcfCode::Ok);

    let environment = node.read("told");
    let ocf_root = format!("OCF_ROOT={}", node.root.join("/usr/lib/ocf").display());
    for line in [
        "OCF_RESKEY_text=a 'b' $c",
        "OCF_CHECK_LEVEL=10",
        "OCF_RESOURCE_INSTANCE=one:2",
        "OCF_RESOURCE_PROVIDER=test",
        "OCF_RESOURCE_TYPE=Agent",
        "OCF_RESKEY_CRM_meta_interval=5000",
        "OCF_RESKEY_CRM_meta_clone_max=3",
        "OCF_RESKEY_CRM_meta_globally_unique=true",
        "OCF_RESKEY_crm_feature_set=3.16.2",
        &ocf_root,
    ] {
        assert!(environment.lines().any(|found| found == line), "no {line} in\n{environment}");
    }

    assert!(environment.contains("\nOCF_RESKEY_CRM_meta_timeout="));
    assert!(node.read("found").ends_with("/run/plinth/agents/bin/crm_node\n"));
}

#[test]
fn exit_codes_and_reasons_are_propagated() {
    let node = Node::new();
    node.write(OCF, EXIT_CODE_SCRIPT);

    for exit in (0..=9).chain([190, 191]) {
        assert_eq!(node.code(Monitor, AGENT, &[("code", &exit.to_string())]).number(), exit);
    }

    assert_eq!(node.code(Start, AGENT, &[("code", "77")]), OcfCode::Error);
    assert_eq!(node.code(Stop, AGENT, &[("code", "7")]), OcfCode::Ok);

    node.write(
        OCF,
        "echo ocf-exit-reason:first >&2; echo ocf-exit-reason:no disk >/dev/stderr; echo bye >&2; exit 1",
    );
    assert_eq!(node.run_agent(Start, AGENT, &[]), (OcfCode::Error, "no disk".into()));

    node.write(OCF, "echo trying; echo 'port in use' >&2; exit 1");
    assert_eq!(node.run_agent(Start, AGENT, &[]), (OcfCode::Error, "port in use".into()));

    node.write(OCF, "kill -9 $$");
    assert_eq!(node.code(Stop, AGENT, &[]), OcfCode::Killed);
}

#[test]
fn stop_with_missing_agent_succeeds_only_if_never_started() {
    let node = Node::new();
    for agent in [
        AGENT,
        "lsb:none",
        "systemd:none",
        "service:none",
        "apache",
        "ocf:..:x",
        "ocf:a:../b",
        "what:ever",
        "",
    ] {
        let codes = [Monitor, Start, Stop].map(|operation| node.code(operation, agent, &[]));
        assert_eq!(codes, [OcfCode::NotInstalled, OcfCode::NotInstalled, OcfCode::Ok], "{agent}");
    }

    let agent = node.write(OCF, "");
    assert_eq!(node.code(Start, AGENT, &[]), OcfCode::Ok);

    std::fs::remove_file(agent).unwrap();
    assert_eq!(node.code(Stop, AGENT, &[]), OcfCode::NotInstalled);
}

#[test]
fn init_script_status_codes_map_to_ocf_codes() {
    let node = Node::new();
    let file = node.write("/etc/init.d/web", EXIT_CODE_SCRIPT).display().to_string();

    for agent in ["lsb:web", "service:web", "script"] {
        let code = |operation, exit| node.code(operation, agent, &[("code", exit), ("file", &file)]);
        let all = ["0", "1", "3", "4", "8", "150"].map(|exit| code(Monitor, exit));
        assert_eq!(
            all,
            [
                OcfCode::Ok,
                OcfCode::NotRunning,
                OcfCode::NotRunning,
                OcfCode::Error,
                OcfCode::Error,
                OcfCode::NotInstalled
            ]
        );
        assert_eq!(
            [code(Start, "6"), code(Start, "8"), code(Stop, "1")],
            [OcfCode::NotConfigured, OcfCode::Error, OcfCode::Error]
        );
        assert_eq!([code(Stop, "0"), code(Promote, "0")], [OcfCode::Ok, OcfCode::Unimplemented]);
    }

    assert!(node.read("asked").starts_with("status\n") && !node.read("asked").contains("promote"));
    assert_eq!(node.code(Monitor, "script", &[("file", "/nonexistent/not/mounted")]), OcfCode::NotRunning);
    assert_eq!(node.code(Start, "script", &[("file", "/nonexistent/not/mounted")]), OcfCode::NotInstalled);
    assert_eq!(node.code(Start, "script", &[("file", "true")]), OcfCode::NotInstalled);
}

#[test]
fn rgmanager_status_error_is_failure_only_after_start() {
    let node = Node::new();
    node.write("/usr/share/cluster/apache.sh", EXIT_CODE_SCRIPT);

    let code = |operation, exit| node.code(operation, "apache", &[("code", exit)]);
    let all = [code(Monitor, "1"), code(Start, "0"), code(Monitor, "1"), code(Stop, "0"), code(Monitor, "1")];
    assert_eq!(all, [OcfCode::NotRunning, OcfCode::Ok, OcfCode::Error, OcfCode::Ok, OcfCode::NotRunning]);
    assert_eq!(node.read("asked"), "status\nstart\nstatus\nstop\nstatus\n");
}

#[test]
fn rgmanager_agent_gets_its_type_and_name_as_instance() {
    let node = Node::new();
    node.write("/usr/share/cluster/mysql.sh", "echo $OCF_RESOURCE_INSTANCE >instance");

    let start = agent_call(Start, "mysql", &[("name", "db")]);
    assert_eq!(
        node.agents.run(&AgentCall { resource: "service:a/mysql:db".into(), ..start }).code,
        OcfCode::Ok
    );
    assert_eq!(node.read("instance"), "mysql:db\n");
}

#[test]
fn started_services_are_remembered_across_daemon_restart() {
    let node = Node::new();
    let names =
        ["service:a/b".to_owned(), "service:a%2fb".into(), "..".into(), "ä".repeat(400), "ä".repeat(401)];

    let code = |operation, name: &String| {
        let agents = Agents::new(&node.root, VolumeAgent::NONE, Vec::new());
        agents.run(&AgentCall { resource: name.clone(), ..agent_call(operation, "service", &[]) }).code
    };

    for name in &names {
        let all = [Monitor, Stop, Start, Start, Monitor].map(|operation| code(operation, name));
        assert_eq!(all, [OcfCode::NotRunning, OcfCode::Ok, OcfCode::Ok, OcfCode::Ok, OcfCode::Ok], "{name}");
    }

    for name in &names {
        assert_eq!(
            [Monitor, Stop, Monitor].map(|operation| code(operation, name)),
            [OcfCode::Ok, OcfCode::Ok, OcfCode::NotRunning]
        );
    }
}

#[test]
fn invalid_parameters_are_reported_and_do_not_fail_stop() {
    let node = Node::new();
    for (agent, parameters, expected) in [
        ("ip", &[][..], "missing required parameter address"),
        ("ip", &[("address", "192.0.2.300")], "invalid address '192.0.2.300'"),
        ("ocf:plinth:IPaddr2", &[("ip", "224.0.0.1")], "expected an IPv4 or IPv6 host address"),
    ] {
        let (code, reason) = node.run_agent(Start, agent, parameters);
        assert!(
            code == OcfCode::NotConfigured && reason.contains(expected),
            "{parameters:?}: {code:?} {reason}"
        );
        assert_eq!(node.code(Stop, agent, parameters), OcfCode::Ok);
    }
}
