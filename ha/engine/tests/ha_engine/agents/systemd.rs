//! Tests of systemd units, using a mock systemctl that is controlled through files.

use ha_conf::rm::Operation::{Monitor, Start, Stop};
use ha_engine::agents::{AgentCall, OcfCode, describe, list};

use crate::agents::{Node, agent_call};

/// Each `show` consumes the first line of `states`, except that the last line is never removed.
const SYSTEMCTL: &str = r#"echo "$@" >>asked
[ -f deaf ] && { echo "Failed to connect to bus" >&2; exit 1; }
[ $1 = show ] || exit 0
read load active sub file <states
[ $(wc -l <states) = 1 ] || sed -i 1d states
printf 'Description=A server\nLoadState=%s\nActiveState=%s\nSubState=%s\nUnitFileState=%s\n' $load $active $sub $file"#;
const UNIT: &str = "systemd:web";

fn node() -> Node {
    let node = Node::new();
    node.write("/usr/bin/systemctl", SYSTEMCTL);
    node.write("/run/systemd/system/web.service", "");
    node
}

fn set_unit_states(node: &Node, states: &[&str]) {
    std::fs::write(node.root.join("states"), states.join("\n") + "\n").unwrap();
}

#[test]
fn result_follows_final_unit_state() {
    let up = "loaded active running disabled";
    let down = "loaded inactive dead disabled";
    let activating = "loaded activating start disabled";
    let deactivating = "loaded deactivating stop disabled";
    let failed = "loaded failed failed disabled";
    let none = "not-found inactive dead";

    let node = node();
    for (operation, states, code) in [
        (Start, &[activating, activating, up][..], OcfCode::Ok),
        (Start, &[activating, failed], OcfCode::Error),
        (Start, &[none], OcfCode::NotInstalled),
        (Monitor, &[activating, up], OcfCode::Ok),
        (Monitor, &[deactivating, down], OcfCode::NotRunning),
        (Monitor, &["loaded reloading reload disabled"], OcfCode::Ok),
        (Monitor, &["loaded activating auto-restart disabled"], OcfCode::Error),
        (Monitor, &[failed], OcfCode::NotRunning),
        (Monitor, &["masked inactive dead masked"], OcfCode::NotInstalled),
        (Stop, &[deactivating, down], OcfCode::Ok),
        (Stop, &[up], OcfCode::Error),
        (Stop, &[none], OcfCode::Ok),
    ] {
        set_unit_states(&node, states);
        assert_eq!(node.code(operation, UNIT, &[]), code, "{operation:?} {states:?}");
    }

    assert!(node.read("asked").starts_with("start -- web.service\nshow "));
    set_unit_states(&node, &[deactivating]);
    assert_eq!(
        node.agents.run(&AgentCall { timeout_ms: 300, ..agent_call(Stop, UNIT, &[]) }).code,
        OcfCode::TimedOut
    );
}

#[test]
fn probe_warns_about_enabled_unit() {
    let node = node();
    set_unit_states(&node, &["loaded active running enabled"]);

    let (code, reason) = node.run_agent(Monitor, "service:web", &[]);
    assert!(code == OcfCode::Ok && reason.ends_with("run `systemctl disable web.service`"), "{reason}");
    assert_eq!(describe(&node.root, UNIT).unwrap().long, "A server");
    assert_eq!(list(&node.root, "systemd", None), ["web"]);
}

#[test]
fn stop_fails_if_systemd_is_unreachable() {
    let node = node();
    node.write("deaf", "");
    assert_eq!(
        node.run_agent(Stop, UNIT, &[]),
        (OcfCode::Error, "systemctl show web.service failed: Failed to connect to bus".into())
    );
}
