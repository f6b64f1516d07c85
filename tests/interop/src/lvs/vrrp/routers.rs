//! Plinth's daemon and Debian's keepalived, each with its own keepalived.conf.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lvs_core::model::vrrp::VrrpInstanceView;
use rustix::process::{Pid, Signal, kill_process};
use testkit::command::{ChildGuard, TestCommand};
use testkit::netns::run_inside;
use testkit::wait::until;

use super::lan::{Lan, RouterKind, WAIT_TIMEOUT};
use crate::apt::{libraries, unpacked};
use crate::node::Node;
use crate::target::{Implementation, Programs, tail};

/// Returns the directory in which Debian's keepalived is unpacked.
pub fn keepalived() -> Result<PathBuf> {
    unpacked(&["keepalived"], |root| {
        Ok(keepalived_command(root)?.arg("--version").output().is_ok_and(|result| result.ok()))
    })
}

fn keepalived_command(root: &Path) -> Result<TestCommand> {
    Ok(TestCommand::new(root.join("usr/sbin/keepalived")).env("LD_LIBRARY_PATH", libraries(root)?))
}

pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    Ok(kill_process(Pid::from_raw(pid.try_into()?).context("invalid process ID")?, signal)?)
}

/// A running keepalived. It is stopped with SIGTERM, so that it also stops its child process.
struct Keepalived(ChildGuard);

impl Drop for Keepalived {
    fn drop(&mut self) {
        if let Err(error) = signal(self.0.pid(), Signal::TERM).and_then(|()| self.0.wait(WAIT_TIMEOUT)) {
            eprintln!("cannot stop keepalived: {error:#}");
        }
    }
}

pub struct RouterPair {
    keepalived: Option<Keepalived>,
    pub node: Node,
    pub lan: Lan,
    unpacked: PathBuf,
    directory: tempfile::TempDir,
}

impl RouterPair {
    /// Creates the network and starts Plinth's daemon. Neither router is configured yet.
    pub fn create(unpacked: &Path) -> Result<RouterPair> {
        let directory = tempfile::Builder::new().prefix("plinth-vrrp-").tempdir()?;
        let lan = Lan::create()?;
        let programs = Programs::locate(Implementation::Ours, directory.path())?;
        let node = Node::start(&programs, directory.path(), Some(lan.namespace(RouterKind::Plinth)))?;

        Ok(RouterPair { keepalived: None, node, lan, unpacked: unpacked.to_owned(), directory })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces Plinth's configuration with `text`.
    pub fn configure_plinth(&self, text: &str) -> Result<()> {
        let path = self.path("keepalived.conf");
        let is_new = !path.exists();
        std::fs::write(&path, text)?;

        let command = self.node.plinth(&["balancer"])?;
        if is_new { command.arg("use").arg(&path) } else { command.arg("reload") }.success().map(drop)
    }

    /// Starts or restarts keepalived with the configuration `text`.
    pub fn start_keepalived(&mut self, text: &str) -> Result<()> {
        self.stop_keepalived();
        std::fs::write(self.path("stock.conf"), text)?;

        let files = [("-f", "stock.conf"), ("-p", "stock.pid"), ("-r", "stock-vrrp.pid")];
        let run = keepalived_command(&self.unpacked)?.args([
            "--dont-fork",
            "--log-console",
            "--no-syslog",
            "--vrrp",
        ]);

        let run = files.iter().fold(run, |run, (option, name)| run.arg(option).arg(self.path(name)));
        let run = run.env("TMPDIR", self.directory.path());
        let log = self.path("stock.log");
        self.keepalived =
            Some(Keepalived(run_inside(self.lan.namespace(RouterKind::Stock), || run.background(&log))?));
        Ok(())
    }

    pub fn stop_keepalived(&mut self) {
        self.keepalived = None;
    }

    pub fn views(&self) -> Result<Vec<VrrpInstanceView>> {
        let result = self.node.plinth(&["balancer", "status", "--json"])?.success()?.stdout;
        Ok(serde_json::from_value(serde_json::from_str::<serde_json::Value>(&result)?["routers"].take())?)
    }

    /// Waits until Plinth's first VRRP instance satisfies `condition`, and returns its state.
    pub fn until(
        &self,
        what: &str,
        condition: impl Fn(&VrrpInstanceView) -> bool,
    ) -> Result<VrrpInstanceView> {
        until(WAIT_TIMEOUT, what, || {
            std::thread::sleep(Duration::from_millis(200));
            Ok(self.views()?.into_iter().next().filter(&condition))
        })
    }

    /// Counts the lines in Plinth's log that contain `text`.
    pub fn logged(&self, text: &str) -> Result<usize> {
        Ok(std::fs::read_to_string(self.node.log())?.lines().filter(|line| line.contains(text)).count())
    }

    pub fn logs(&self) -> String {
        format!(
            "our log:\n{}\nkeepalived's:\n{}\n",
            tail(self.node.log(), 25),
            tail(&self.path("stock.log"), 25)
        )
    }
}
