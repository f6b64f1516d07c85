//! Tests of agents that time out, produce a lot of output, or leave daemons running.

use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};

use base::Root;
use ha_conf::rm::Operation::{Monitor, Start, Stop};
use ha_engine::agents::{AgentCall, AgentOutcome, Agents, BuiltInAgent, OcfCode, VolumeAgent};
use testkit::wait::wait_for;

use crate::agents::{AGENT, Node, OCF, agent_call};

#[test]
fn timed_out_agent_gets_sigterm_then_is_killed_with_children() {
    let node = Node::new();
    node.write(OCF, "trap 'echo asked >term' TERM\n(trap '' TERM; exec sleep 600) &\necho $! >child\nwhile :; do wait; done");

    // Increase the timeout until the script has enough time to set its traps.
    let mut timeout_ms = 100;
    while node.read("term").is_empty() || node.read("child").is_empty() {
        timeout_ms *= 2;
        assert!(timeout_ms < 60_000, "the agent never received SIGTERM");
        assert_eq!(
            node.agents.run(&AgentCall { timeout_ms, ..agent_call(Stop, AGENT, &[]) }).code,
            OcfCode::TimedOut
        );
    }

    wait_for("the agent's child exits", || !node.is_running("child"));
}

#[test]
fn exit_reason_is_captured_after_large_output() {
    let node = Node::new();
    node.write(OCF, "head -c 20000000 /dev/zero >&2; printf '\\nocf-exit-reason:enough\\n' >&2; exit 6");
    assert_eq!(node.run_agent(Start, AGENT, &[]), (OcfCode::NotConfigured, "enough".into()));
}

#[test]
fn service_inherits_no_descriptors() {
    let inherited = rustix::io::dup(std::fs::File::open("/dev/full").unwrap()).unwrap();
    let node = Node::new();
    node.write(OCF, "ls -l /proc/$$/fd >open");
    assert_eq!(node.code(Start, AGENT, &[]), OcfCode::Ok);
    assert!(
        node.read("open").contains("/dev/null") && !node.read("open").contains("/dev/full"),
        "{inherited:?}"
    );
}

/// The first start leaves a daemon that writes output continuously. The second start never returns.
const TWO_STARTS: &str = "env >told
if [ -f daemon ]; then sleep 600 & echo $! >work; echo $$ >agent; wait; fi
(while [ ! -f enough ]; do head -c 100000 /dev/zero && echo >&2 && echo >>beats && sleep 0.01 || exit; done) &
echo $! >daemon";

#[test]
fn started_service_outlives_daemon_but_pending_start_does_not() {
    const NAME: &str = "agents::processes::started_service_outlives_daemon_but_pending_start_does_not";

    if let Some(root) = std::env::var_os("AS_DAEMON_OF") {
        let agents = Agents::new(&Root::new(root), VolumeAgent::NONE, Vec::new());
        return (0..2).for_each(|_| assert_eq!(agents.run(&agent_call(Start, AGENT, &[])).code, OcfCode::Ok));
    }

    let node = Node::new();
    node.write(OCF, TWO_STARTS);

    let mut daemon = Command::new(std::env::current_exe().unwrap());
    daemon.args(["--exact", NAME]).env("AS_DAEMON_OF", node.root.dir()).env("NOTIFY_SOCKET", "/nonexistent");

    let mut daemon = daemon.stdout(std::process::Stdio::null()).spawn().unwrap();
    let beats = || node.read("beats").len();
    wait_for("the second start", || !node.read("agent").is_empty());

    let before = beats();
    wait_for("the service writes output", || beats() > before + 20);
    daemon.kill().and_then(|()| daemon.wait()).unwrap();
    wait_for("the pending start exits", || !node.is_running("agent") && !node.is_running("work"));

    let before = beats();
    wait_for("the service keeps running", || beats() > before + 20);
    assert!(!node.read("told").contains("NOTIFY_SOCKET"));

    node.write("enough", "");
    wait_for("the service exits", || !node.is_running("daemon"));
}

/// An agent whose start operations block until they receive a message.
struct BlockingAgent(Mutex<Receiver<()>>);

impl BuiltInAgent for BlockingAgent {
    fn serves(&self, agent: &str) -> bool {
        agent == "service"
    }

    fn run(&self, call: &AgentCall) -> AgentOutcome {
        assert!(call.operation != Monitor, "deliberate panic in the agent");
        if call.operation == Start {
            self.0.lock().unwrap().recv().unwrap();
        }

        AgentOutcome::because(OcfCode::Ok, "built in")
    }
}

#[test]
fn stop_does_not_overtake_timed_out_start() {
    let node = Node::new();
    let (sender, waiting) = channel();
    let agents =
        Agents::new(&node.root, VolumeAgent::NONE, vec![Arc::new(BlockingAgent(Mutex::new(waiting)))]);
    let run_with_short_timeout =
        |operation| agents.run(&AgentCall { timeout_ms: 20, ..agent_call(operation, "service", &[]) }).code;

    assert_eq!(
        [run_with_short_timeout(Start), run_with_short_timeout(Stop)],
        [OcfCode::TimedOut, OcfCode::TimedOut]
    );
    assert_eq!(
        agents.run(&AgentCall { resource: "other".into(), ..agent_call(Stop, "service", &[]) }).reason,
        "built in"
    );

    sender.send(()).unwrap();
    let codes =
        [Stop, Monitor, Stop].map(|operation| agents.run(&agent_call(operation, "service", &[])).code);
    assert_eq!(codes, [OcfCode::Ok, OcfCode::Error, OcfCode::Ok]);
}

#[test]
fn only_start_waits_for_pending_dependency() {
    let node = Node::new();
    let polls = Arc::new(Mutex::new(0));
    let counted = polls.clone();

    let agents = Agents::new(&node.root, VolumeAgent::NONE, Vec::new()).with_start_delay(move |_| {
        let mut polls = counted.lock().unwrap();
        *polls += 1;
        *polls < 3
    });

    for (operation, expected_polls) in [(Monitor, 0), (Stop, 0), (Start, 3)] {
        let code = agents.run(&agent_call(operation, "service", &[])).code;
        assert_eq!((code == OcfCode::Ok, *polls.lock().unwrap()), (operation != Monitor, expected_polls));
    }
}
