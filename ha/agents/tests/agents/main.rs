//! Agents that the tests write. Addresses, mounts and volumes need a machine: tests/e2e has them.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod catalog;
mod processes;
mod scripts;
mod systemd;

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use base::Root;
use ha_conf::rm::Operation;
use plinth_ha_agents::{Agents, Call, Code};

/// For what has to happen.
const PATIENCE: Duration = Duration::from_secs(60);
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

fn call(operation: Operation, agent: &str, parameters: &[(&str, &str)]) -> Call {
    Call {
        operation,
        resource: "one".into(),
        agent: agent.into(),
        parameters: pairs(parameters),
        meta: pairs(&[("on_node", "n1")]),
        timeout_ms: PATIENCE.as_millis() as u64,
        interval_ms: 0,
    }
}

fn comes(what: &str, is: impl Fn() -> bool) {
    let began = Instant::now();
    while !is() {
        assert!(began.elapsed() < PATIENCE, "never: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

impl Node {
    fn new() -> Node {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        Node { agents: Agents::new(&root, Vec::new()), root, _dir: dir }
    }

    /// A script that works in the root. Another process writes it: a child of another test could inherit the open file, and it would be busy.
    fn write(&self, path: &str, text: &str) -> PathBuf {
        let path = self.root.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let mut sh = Command::new("sh");
        let mut writer =
            sh.args(["-c", "cat >$0; chmod +x $0"]).arg(&path).stdin(Stdio::piped()).spawn().unwrap();
        writeln!(writer.stdin.take().unwrap(), "#!/bin/sh\ncd $PLINTH_ROOT\n{text}").unwrap();
        assert!(writer.wait().unwrap().success());
        path
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.root.join(name)).unwrap_or_default()
    }

    fn ask(&self, operation: Operation, agent: &str, parameters: &[(&str, &str)]) -> (Code, String) {
        let outcome = self.agents.run(&call(operation, agent, parameters));
        (outcome.code, outcome.reason)
    }

    fn code(&self, operation: Operation, agent: &str, parameters: &[(&str, &str)]) -> Code {
        self.ask(operation, agent, parameters).0
    }

    /// Whether the process whose number is in the file runs.
    fn runs(&self, file: &str) -> bool {
        let pid: u32 = self.read(file).trim().parse().unwrap();
        std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
    }
}
