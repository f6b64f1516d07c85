//! A cluster fixture with the test's resource agent and power switch, and the operations that cases perform on it.

use std::cell::Cell;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::Root;
use ha_services::manager::api::{ManagerStatus, NodeState, WaitRequest};
use interop::target::tail;
use runtime::control::ControlClient;
use serde::Serialize;
use serde::de::DeserializeOwned;
use testkit::command::Output;
use testkit::wait::until;

use super::journal::{JournalLines, assert_single_instance};
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::{ClusterSpec, TestCluster, WAIT_TIMEOUT};

const AGENT_SCRIPT: &str = include_str!("agent.sh");
const POWER_SWITCH_SCRIPT: &str = include_str!("power.sh");
/// The names that [`service`] accepts. Each has its own script file, because no two script resources may share one.
const SERVICES: [&str; 6] = ["web", "cold", "back", "a", "b", "c"];

/// A cluster whose agents and power switch record their actions in a journal.
pub struct ServiceFixture<'a> {
    pub cluster: TestCluster<'a>,
    pub spec: ClusterSpec,
    dir: PathBuf,
    version: Cell<u64>,
    /// The number of journal lines that the steps have consumed.
    read: Cell<usize>,
}

/// Returns the XML of a Pacemaker resource that uses the test's agent.
pub fn primitive(id: &str, attributes: &str, inner: &str) -> String {
    format!("<primitive id=\"{id}\" agent=\"ocf:test:Agent\" {attributes}>{inner}</primitive>")
}

/// Returns the XML of an rgmanager service with a script of the same name, for [`ServiceFixture::configure`].
pub fn service(name: &str, attributes: &str) -> String {
    format!(
        "<service name=\"{name}\" {attributes}><script name=\"{name}\" file=\"@SCRIPTS@/{name}\"/></service>"
    )
}

/// Returns location constraints that make `rsc` prefer these nodes, in this order.
pub fn prefers(rsc: &str, nodes: &[u8]) -> String {
    let one = |(n, id): (usize, &u8)| {
        format!("<location rsc=\"{rsc}\" node=\"web{id}\" score=\"{}\"/>", 50 - 10 * n)
    };
    nodes.iter().enumerate().map(one).collect()
}

/// Returns two ordered failover domains of these nodes: `back`, and `stay` with `nofailback`.
pub fn domains(nodes: &[u8]) -> String {
    let member =
        |(n, id): (usize, &u8)| format!("<failoverdomainnode name=\"web{id}\" priority=\"{}\"/>", n + 1);
    let members: String = nodes.iter().enumerate().map(member).collect();
    format!(
        "<failoverdomains><failoverdomain name=\"back\" ordered=\"1\" restricted=\"1\">{members}</failoverdomain>\
         <failoverdomain name=\"stay\" ordered=\"1\" nofailback=\"1\">{members}</failoverdomain></failoverdomains>"
    )
}

fn install(path: &Path, text: &str) -> Result<()> {
    std::fs::create_dir_all(path.parent().context("the program's path has no parent directory")?)?;
    std::fs::write(path, text)?;
    Ok(std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?)
}

impl<'a> ServiceFixture<'a> {
    /// Starts a cluster without services.
    pub fn start(env: &'a ClusterEnv, name: &str, spec: ClusterSpec) -> Result<ServiceFixture<'a>> {
        let dir = env.scratch.at().join(name);
        install(
            &dir.join("agents/fence_power"),
            &POWER_SWITCH_SCRIPT.replace("@ALL@", &dir.display().to_string()),
        )?;

        SERVICES.iter().try_for_each(|name| install(&dir.join("scripts").join(name), AGENT_SCRIPT))?;
        for id in 1..=spec.nodes {
            for path in ["usr/lib/ocf/resource.d/test/Agent", "usr/bin/systemctl"] {
                install(&dir.join(format!("{id}/root/{path}")), AGENT_SCRIPT)?;
            }
        }

        std::fs::create_dir(dir.join("faults"))?;
        std::fs::write(dir.join("journal"), "")?;

        let spec = ClusterSpec { device: "agent=\"fence_power\"".into(), ..spec };
        let cluster = env.cluster(name, &spec)?;
        cluster.wait_until_settled(&cluster.ids())?;

        Ok(ServiceFixture { cluster, spec, dir, version: Cell::new(1), read: Cell::new(0) })
    }

    /// Runs a step of the case, and asserts that no resource ever ran on two nodes at once.
    pub fn step(&mut self, what: &str, step: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.cluster.timeline.mark(format!("== {what}"));
        let result = step(self).and(assert_single_instance(&self.journal()?));
        let journal = self.journal()?;
        result.with_context(|| {
            format!("{what}; the journal ends with {:?}", &journal[journal.len().saturating_sub(20)..])
        })
    }

    /// Returns the next version of cluster.conf, with `inner` in its `rm` element.
    pub fn text(&self, inner: &str) -> String {
        let inner =
            inner.replace("@SCRIPTS@", &self.dir.join("scripts").display().to_string()).replace("><", ">\n<");
        let spec = ClusterSpec {
            extra_config: format!("{}\n<rm>\n{inner}\n</rm>", self.spec.extra_config),
            ..self.spec.clone()
        };

        let version = format!("config_version=\"{}\"", self.version.get() + 1);
        spec.configuration().replace("config_version=\"1\"", &version)
    }

    /// Writes [`ServiceFixture::text`] to a file and returns the path.
    pub fn draft(&self, inner: &str) -> Result<String> {
        let path = self.dir.join("next.conf");
        std::fs::write(&path, self.text(inner))?;
        Ok(path.display().to_string())
    }

    /// Submits the next version of cluster.conf on node `at`.
    pub fn update(&self, at: u8, inner: &str) -> Result<()> {
        self.cluster.member(at).ok(&format!("ccs_tool update {}", self.draft(inner)?))?;
        self.version.set(self.version.get() + 1);
        Ok(())
    }

    /// Submits the next version of cluster.conf and waits until the cluster has settled.
    pub fn configure(&self, at: u8, inner: &str) -> Result<ManagerStatus> {
        self.update(at, inner)?;
        self.wait_until_idle(at)
    }

    /// Clears all faults, stops all existing resources, applies `inner`, and skips the journal lines written so far.
    pub fn reset_with_config(&self, inner: &str) -> Result<()> {
        std::fs::read_dir(self.dir.join("faults"))?.try_for_each(|e| std::fs::remove_file(e?.path()))?;
        self.configure(1, "")?;

        let notices = self.configure(1, inner)?.notices;
        ensure!(notices.is_empty(), "{notices:?}");
        self.new_journal_lines().map(drop)
    }

    pub fn request<T: DeserializeOwned>(&self, at: u8, op: &str, body: &impl Serialize) -> Result<T> {
        let root = Root::new(self.cluster.member(at).node.root());
        ControlClient::connect(&root)?
            .call(op, body, 2 * WAIT_TIMEOUT)
            .with_context(|| format!("{op} on web{at}"))
    }

    fn describe(&self, at: u8, status: &ManagerStatus) -> String {
        format!("{status:?}\nlog:\n{}", tail(self.cluster.member(at).node.log(), 30))
    }

    /// Waits until the service manager has nothing left to do.
    pub fn wait_until_idle(&self, at: u8) -> Result<ManagerStatus> {
        let wait =
            WaitRequest { config_version: self.version.get(), limit_ms: WAIT_TIMEOUT.as_millis() as u64 };
        let status: ManagerStatus = self.request(at, "services.wait", &wait)?;
        ensure!(status.settled, "web{at} does not settle: {}", self.describe(at, &status));

        Ok(status)
    }

    /// Waits until a node's status satisfies `condition`.
    pub fn wait_for_status(
        &self,
        at: u8,
        what: &str,
        condition: impl Fn(&ManagerStatus) -> bool,
    ) -> Result<ManagerStatus> {
        let mut last = ManagerStatus::default();
        let found = until(WAIT_TIMEOUT, what, || {
            // A daemon that has just started has not joined the cluster yet.
            let Ok(status) = self.request(at, "services.status", &serde_json::json!({})) else {
                return Ok(None);
            };

            last = status;
            Ok(condition(&last).then_some(()))
        });

        found.with_context(|| self.describe(at, &last)).map(|()| last)
    }

    /// Returns the marker file that exists while a resource runs on a node.
    pub fn marker_file(&self, name: &str, id: u8) -> PathBuf {
        self.dir.join(format!("{id}/root/run/runs-{name}"))
    }

    /// Waits until the agent's marker files show the resource on exactly these nodes.
    pub fn wait_until_running_on(&self, name: &str, nodes: &[u8]) -> Result<()> {
        let now = || {
            self.cluster
                .ids()
                .into_iter()
                .filter(|&id| self.marker_file(name, id).exists())
                .collect::<Vec<_>>()
        };

        let found =
            until(WAIT_TIMEOUT, &format!("{name} runs on {nodes:?}"), || Ok((now() == nodes).then_some(())));
        let logs =
            || self.cluster.members.iter().map(|m| format!("\n{}:\n{}", m.name(), tail(m.node.log(), 15)));

        found.with_context(|| format!("the resource runs on {:?}{}", now(), logs().collect::<String>()))
    }

    fn journal(&self) -> Result<JournalLines> {
        let text = std::fs::read_to_string(self.dir.join("journal"))?;
        Ok(text.lines().map(|line| line.trim_end().to_owned()).collect())
    }

    /// Returns the journal lines added since the previous call.
    pub fn new_journal_lines(&self) -> Result<JournalLines> {
        let mut all = self.journal()?;
        let before = self.read.replace(all.len());
        Ok(all.split_off(before))
    }

    /// Waits until the cluster has settled, and asserts that the new journal lines are exactly `expected`.
    pub fn expect_actions(&self, at: u8, expected: &[&str]) -> Result<()> {
        self.wait_until_idle(at)?;
        let actions = self.new_journal_lines()?;
        ensure!(
            actions == expected,
            "the agents and the power switch did {actions:?}, expected {expected:?}"
        );

        Ok(())
    }

    /// Waits until `line` appears among the unconsumed journal lines.
    pub fn wait_for_journal_line(&self, line: &str) -> Result<()> {
        let is_logged = || Ok(self.journal()?[self.read.get()..].iter().any(|l| l == line).then_some(()));
        until(WAIT_TIMEOUT, &format!("the journal contains {line:?}"), is_logged)
    }

    /// Injects a fault. If `fault_name` is `NAME.NODE.ACTION`, the agent runs the shell `code` before that action. If it is `switch`,
    /// the power switch fails, whatever `code` is.
    pub fn inject_fault(&self, fault_name: &str, code: &str) -> Result<()> {
        std::fs::write(self.dir.join("fault.new"), code)?;
        Ok(std::fs::rename(self.dir.join("fault.new"), self.dir.join("faults").join(fault_name))?)
    }

    /// Whether a fault still exists. A fault may remove itself.
    pub fn has_fault(&self, fault_name: &str) -> bool {
        self.dir.join("faults").join(fault_name).exists()
    }

    pub fn clear_fault(&self, fault_name: &str) -> Result<()> {
        Ok(std::fs::remove_file(self.dir.join("faults").join(fault_name))?)
    }

    /// Runs a command that must exit with `code`.
    pub fn run_expecting(&self, at: u8, command: &str, code: i32) -> Result<Output> {
        let output = self.cluster.member(at).run(command)?;
        self.cluster.timeline.mark(format!(
            "web{at}# {command}\n      | {}",
            output.text().trim().replace('\n', "\n      | ")
        ));
        ensure!(
            output.code == Some(code),
            "`{command}` exited with {:?}, expected {code}: {}",
            output.code,
            output.text()
        );

        Ok(output)
    }

    /// Polls a status command until it exits with one of `codes` and prints all of `expected`. Use it if a membership change may
    /// be in progress, because a node then shows only its own services.
    pub fn wait_for_output(&self, at: u8, command: &str, codes: &[i32], expected: &[&str]) -> Result<()> {
        let what = format!("`{command}` on web{at} exits with one of {codes:?} and prints {expected:?}");
        let mut last = String::new();
        let result = until(WAIT_TIMEOUT, &what, || {
            let output = self.cluster.member(at).run(command)?;
            last = output.text();
            let has_code = output.code.is_some_and(|code| codes.contains(&code));
            Ok((has_code && expected.iter().all(|part| output.stdout.contains(part))).then_some(()))
        });

        self.cluster
            .timeline
            .mark(format!("web{at}# {command}\n      | {}", last.trim().replace('\n', "\n      | ")));

        result.context(last)
    }

    /// Sends SIGTERM to a daemon and waits for it to exit.
    pub fn stop(&mut self, id: u8) -> Result<Duration> {
        let since = self.cluster.timeline.mark(format!("web{id} is stopped"));
        self.cluster.member_mut(id).node.stop().map(|()| since)
    }

    /// Sends SIGTERM to a daemon without waiting.
    pub fn signal(&self, id: u8) -> Result<()> {
        self.cluster.timeline.mark(format!("web{id} is asked to stop"));
        let pid = rustix::process::Pid::from_raw(self.cluster.member(id).node.pid()?.try_into()?);
        Ok(rustix::process::kill_process(pid.context("invalid PID")?, rustix::process::Signal::TERM)?)
    }

    /// Starts the daemons of `ids`, and waits until all these nodes can run services.
    pub fn boot(&mut self, ids: &[u8]) -> Result<()> {
        for &id in ids {
            let node = &mut self.cluster.member_mut(id).node;
            until(WAIT_TIMEOUT, "the previous daemon has exited", || Ok((!node.is_running()).then_some(())))?;
            self.cluster.launch(id)?;
        }
        ids.iter().try_for_each(|&id| self.wait_until_online(id))
    }

    pub fn wait_until_online(&self, id: u8) -> Result<()> {
        let is_online = |node: &ha_services::manager::api::NodeStatus| {
            node.id.0 == u32::from(id) && node.state == NodeState::Online
        };
        self.wait_for_status(id, &format!("web{id} can run services"), |s| {
            s.quorate && s.nodes.iter().any(is_online)
        })
        .map(drop)
    }

    /// Simulates powering off a host whose daemon has exited, so that none of its resources run any more.
    pub fn power_off(&self, id: u8) -> Result<()> {
        std::fs::remove_dir_all(self.dir.join(format!("{id}/root/run")))?;
        let mut journal = std::fs::File::options().append(true).open(self.dir.join("journal"))?;
        Ok(journal.write_all(format!("off - {id}\n").as_bytes())?)
    }
}
