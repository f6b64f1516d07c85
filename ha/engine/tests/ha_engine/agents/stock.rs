//! Tests of the built-in replacements of stock agents, of the choice between them and the scripts, and of Heartbeat's scripts.

use ha_conf::rm::Operation::{Demote, Monitor, Promote, Start, Stop};
use ha_conf::rm::Score;
use ha_engine::agents::OcfCode::{Error, NotConfigured, NotRunning, Ok, Promoted};
use ha_engine::agents::{StartMarker, describe, list};

use crate::agents::{Node, agent_call};

const LVMLOCKD: &str = "ocf:heartbeat:lvmlockd";
const DUMMY: &str = "ocf:heartbeat:Dummy";

impl Node {
    /// Installs a script that records its actions in the file `asked`.
    fn install(&self, agent: &str) {
        self.write(&format!("/usr/lib/ocf/resource.d/{}", agent[4..].replace(':', "/")), "echo $1 >>asked");
    }

    /// Replaces a command that agents run.
    fn mock(&self, command: &str, text: &str) {
        // The first script that runs creates the links in this directory, so let it do that first.
        self.install("ocf:test:First");
        assert_eq!(self.code(Stop, "ocf:test:First", &[]), Ok);

        let path = format!("/run/plinth/agents/bin/{command}");
        if self.root.join(&path).is_symlink() {
            std::fs::remove_file(self.root.join(&path)).unwrap();
        }

        self.write(&path, text);
    }
}

#[test]
fn stock_agents_are_listed_and_described_without_their_scripts() {
    let node = Node::new();
    assert_eq!(
        list(&node.root, "ocf", Some("pacemaker")),
        ["Dummy", "Stateful", "controld", "ping", "pingd"]
    );
    assert_eq!(list(&node.root, "ocf", Some("linbit")), ["drbd"]);

    for provider in ["heartbeat", "pacemaker"] {
        // The metadata of Filesystem comes from the plinth executable.
        for name in list(&node.root, "ocf", Some(provider)).into_iter().filter(|name| name != "Filesystem") {
            assert_eq!(describe(&node.root, &format!("ocf:{provider}:{name}")).unwrap().name, name);
        }
    }

    node.write("/usr/lib/ocf/resource.d/heartbeat/clvm", "echo '<resource-agent name=\"script\"/>'");
    let installed = describe(&node.root, "ocf:heartbeat:clvm").unwrap();
    assert!(installed.name == "script" && installed.long.contains("built-in agent instead"), "{installed:?}");
}

#[test]
fn script_keeps_a_running_instance_until_it_stops() {
    let node = Node::new();
    node.install(LVMLOCKD);

    // The previous release left this marker when it started the script.
    StartMarker::of(&node.root, &agent_call(Start, LVMLOCKD, &[])).set(true).unwrap();
    let codes =
        [Monitor, Stop, Monitor, Start, Monitor, Stop].map(|operation| node.code(operation, LVMLOCKD, &[]));
    assert_eq!(codes, [Ok, Ok, NotRunning, Ok, Ok, Ok]);
    assert_eq!(node.read("asked"), "monitor\nstop\n");
}

#[test]
fn replacement_keeps_a_running_instance_when_the_script_is_installed() {
    let node = Node::new();
    assert_eq!(node.code(Start, DUMMY, &[]), Ok);

    node.install(DUMMY);
    assert_eq!([Monitor, Stop, Start].map(|operation| node.code(operation, DUMMY, &[])), [Ok; 3]);
    assert_eq!(node.read("asked"), "start\n");
}

#[test]
fn installed_script_runs_if_it_can_do_the_job() {
    let node = Node::new();
    let tickle = [("protocol", "tcp"), ("portno", "1"), ("action", "unblock"), ("tickle_dir", "/srv")];
    let (code, reason) = node.run_agent(Start, "ocf:heartbeat:portblock", &tickle);
    assert!(code == NotConfigured && reason.contains("tickle_dir"), "{reason}");
    assert_eq!(node.code(Stop, "ocf:heartbeat:portblock", &tickle), Ok);

    let pid_file = node.root.join("/run/dlm_controld/dlm_controld.pid");
    std::fs::create_dir_all(pid_file.parent().unwrap()).unwrap();
    std::fs::write(pid_file, std::process::id().to_string()).unwrap();

    for (agent, parameters) in [
        ("ocf:heartbeat:portblock", &tickle[..]),
        ("ocf:heartbeat:IPaddr2", &[]),
        ("ocf:heartbeat:Filesystem", &[("fstype", "nfs")]),
        ("ocf:heartbeat:Filesystem", &[("fstype", "gfs2")]),
        (LVMLOCKD, &[]),
    ] {
        node.install(agent);
        assert_eq!(node.code(Stop, agent, parameters), Ok);
    }

    assert_eq!(node.read("asked"), "stop\n".repeat(5));
}

#[test]
fn dummy_fails_when_its_state_file_is_removed() {
    let node = Node::new();
    let agent = "ocf:pacemaker:Dummy";
    assert_eq!(
        [Monitor, Start, Monitor].map(|operation| node.code(operation, agent, &[])),
        [NotRunning, Ok, Ok]
    );

    std::fs::remove_file(node.root.join("/run/Dummy-one.state")).unwrap();
    assert_eq!([Monitor, Stop].map(|operation| node.code(operation, agent, &[])), [NotRunning, Ok]);
}

#[test]
fn stateful_reports_its_role_and_score() {
    let node = Node::new();
    for (operation, code, score) in [
        (Promote, NotRunning, None),
        (Start, Ok, Some(Score::new(5))),
        (Promote, Ok, Some(Score::new(10))),
        (Monitor, Promoted, Some(Score::new(10))),
        (Demote, Ok, Some(Score::new(5))),
        (Monitor, Ok, Some(Score::new(5))),
        (Stop, Ok, Some(Score::NEVER)),
        (Monitor, NotRunning, None),
    ] {
        let outcome = node.agents.run(&agent_call(operation, "ocf:pacemaker:Stateful", &[]));
        assert_eq!((outcome.code, outcome.promotion), (code, score), "{operation:?}");
    }
}

#[test]
fn ping_sets_its_attribute_to_the_weighted_number_of_reachable_hosts() {
    let node = Node::new();
    node.mock("attrd_updater", "echo \"$*\" >>updates");
    node.mock("ping", "for host; do :; done; test $host != gone -a ! -e down-$host");

    let parameters =
        [("host_list", "a gone b"), ("multiplier", "1000"), ("dampen", "3s"), ("failure_score", "1500")];
    let code = |operation| node.code(operation, "ocf:pacemaker:ping", &parameters);
    assert_eq!([Monitor, Start].map(code), [NotRunning, Ok]);

    node.write("down-b", "");
    assert_eq!([Monitor, Stop, Monitor].map(code), [Error, Ok, NotRunning]);
    assert_eq!(node.read("updates"), "-n pingd -U 2000 -d 3s\n-n pingd -U 1000 -d 3s\n-n pingd -D -d 3s\n");
}

#[test]
fn portblock_pair_blocks_only_while_the_service_starts_or_stops() {
    let node = Node::new();
    let iptables =
        "action=$2; shift 2; case $action in -C) test -e rule;; -I) echo \"$*\" >rule;; -D) rm rule;; esac";
    node.mock("iptables", iptables);
    node.mock("nft", "");

    let rule = "INPUT -p tcp -d 192.0.2.5 -m multiport --dports 3260 -j DROP\n";
    for (action, operation, code, expected_rule) in [
        ("block", Monitor, NotRunning, ""),
        ("unblock", Monitor, NotRunning, ""),
        ("block", Start, Ok, rule),
        ("unblock", Start, Ok, ""),
        ("block", Monitor, Ok, ""),
        ("unblock", Monitor, Ok, ""),
        ("unblock", Stop, Ok, rule),
        ("unblock", Monitor, NotRunning, rule),
        ("block", Stop, Ok, ""),
        ("open", Start, NotConfigured, ""),
    ] {
        let parameters = [("protocol", "tcp"), ("portno", "3260"), ("ip", "192.0.2.5"), ("action", action)];
        let mut call = agent_call(operation, "ocf:heartbeat:portblock", &parameters);
        call.resource = action.into();
        assert_eq!(
            (node.agents.run(&call).code, &*node.read("rule")),
            (code, expected_rule),
            "{action} {operation:?}"
        );
    }
}

#[test]
fn heartbeat_script_gets_numbered_arguments_and_reports_its_status_as_text() {
    let node = Node::new();
    node.write("/etc/ha.d/resource.d/disk", "printf '%s|' \"$@\" >asked; cat status; exit 0");
    assert_eq!(list(&node.root, "heartbeat", None), ["disk"]);
    assert_eq!(node.code(Start, "heartbeat:disk", &[("_3", "c d"), ("_1", "a")]), Ok);
    assert_eq!(node.read("asked"), "a||c d|start|");

    for (text, code) in [
        ("running (Primary)", Ok),
        ("INFO: Running OK", Ok),
        ("cannot determine status, may be running", Ok),
        ("stopped (Secondary)", NotRunning),
        ("disk is not currently running", NotRunning),
        ("", NotRunning),
    ] {
        std::fs::write(node.root.join("status"), text).unwrap();
        assert_eq!(node.code(Monitor, "heartbeat:disk", &[]), code, "{text}");
    }

    assert_eq!(node.code(Start, "heartbeat:disk", &[("device", "a")]), NotConfigured);
}
