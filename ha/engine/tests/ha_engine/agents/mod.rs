//! Tests with agent scripts that the tests create. Addresses, mounts and volumes need a real host, so tests/e2e covers them.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod catalog;
mod mysql;
mod parameters;
mod processes;
mod scripts;
mod stock;
mod systemd;

use std::path::PathBuf;
use std::time::Duration;

use base::Root;
use ha_conf::rm::Operation;
use ha_engine::agents::{AgentCall, Agents, OcfCode, VolumeAgent};
use testkit::command::write_script;

/// The timeout for events that must happen.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const OCF: &str = "/usr/lib/ocf/resource.d/test/Agent";
const AGENT: &str = "ocf:test:Agent";

struct Node {
    root: Root,
    agents: Agents,
    _dir: tempfile::TempDir,
}

fn pairs(all: &[(&str, &str)]) -> Vec<(String, String)> {
    all.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
}

fn agent_call(operation: Operation, agent: &str, parameters: &[(&str, &str)]) -> AgentCall {
    AgentCall {
        operation,
        resource: "one".into(),
        agent: agent.into(),
        parameters: pairs(parameters),
        meta: pairs(&[("on_node", "n1")]),
        timeout_ms: TEST_TIMEOUT.as_millis() as u64,
        interval_ms: 0,
    }
}

impl Node {
    fn new() -> Node {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        Node { agents: Agents::new(&root, VolumeAgent::NONE, Vec::new()), root, _dir: dir }
    }

    /// Writes a script that runs in the root directory.
    fn write(&self, path: &str, text: &str) -> PathBuf {
        let path = self.root.join(path);
        write_script(&path, &format!("#!/bin/sh\ncd $PLINTH_ROOT\n{text}\n")).unwrap();
        path
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.root.join(name)).unwrap_or_default()
    }

    fn run_agent(&self, operation: Operation, agent: &str, parameters: &[(&str, &str)]) -> (OcfCode, String) {
        let outcome = self.agents.run(&agent_call(operation, agent, parameters));
        (outcome.code, outcome.reason)
    }

    fn code(&self, operation: Operation, agent: &str, parameters: &[(&str, &str)]) -> OcfCode {
        self.run_agent(operation, agent, parameters).0
    }

    /// Returns whether the process whose PID is in `file` is running.
    fn is_running(&self, file: &str) -> bool {
        let pid: u32 = self.read(file).trim().parse().unwrap();
        std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
    }
}
