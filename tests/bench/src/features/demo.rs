//! The replicated pool `tank` on the hosts of `plinth demo --pool`.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize;
use testkit::command::{ChildGuard, TestCommand};

use super::cost::Shell;

pub const SERVING_NODE: &str = "san1";
pub const STANDBY_NODE: &str = "san2";
pub const WITNESS: &str = "san3";
/// The initiator of the demo's host, which is called `demo`.
pub const INITIATOR: &str = "iqn.2026-01.com.example:demo";
pub const TARGET: &str = "iqn.2026-01.com.example:tank";
const WEB_PORT: u16 = 8443;
/// Longer than the demo's own timeouts for starting and stopping.
const DEMO_TIMEOUT: Duration = Duration::from_secs(180);

/// The part of `plinth demo status --json` that clients need.
#[derive(Deserialize)]
pub struct DemoStatus {
    /// The pool's address.
    pub address: Ipv4Addr,
    pub user: String,
    pub password: String,
}

/// The demo's foreground process. Dropping it removes the hosts, their network and their disks.
struct DemoProcess {
    plinth: PathBuf,
    dir: PathBuf,
    child: ChildGuard,
}

fn demo_command(plinth: &Path, dir: &Path) -> TestCommand {
    TestCommand::new(plinth).args(["demo", "--dir"]).arg(dir.join("demo")).limit(DEMO_TIMEOUT)
}

impl Drop for DemoProcess {
    fn drop(&mut self) {
        if !self.child.is_running() {
            return;
        }

        let stopped = demo_command(&self.plinth, &self.dir).arg("stop").success();
        if let Err(error) = stopped.and_then(|_| self.child.wait(DEMO_TIMEOUT)) {
            eprintln!("cannot stop the demo: {error:#}");
        }
    }
}

pub struct Demo {
    process: DemoProcess,
    pub status: DemoStatus,
}

impl Demo {
    /// Starts the hosts, and waits until the pool is redundant.
    pub fn start(plinth: &Path, dir: &Path) -> Result<Demo> {
        eprintln!("starting the demo's hosts");

        // The token timeout is long, so that load does not get a node fenced.
        let log = dir.join("demo.log");
        let child =
            demo_command(plinth, dir).args(["--pool", "--quiet", "--token", "20000"]).background(&log)?;
        let process = DemoProcess { plinth: plinth.to_owned(), dir: dir.to_owned(), child };

        let status = demo_command(plinth, dir).args(["status", "--wait", "--json"]).success();
        let status = status
            .with_context(|| format!("the demo did not start:\n{}", interop::target::tail(&log, 20)))?;
        let demo = Demo { process, status: serde_json::from_str(&status.stdout)? };

        // The first scrub computes the checksums, and would compete with the first rows.
        demo.shell(SERVING_NODE).run("plinth pool scrub tank --wait")?;
        Ok(demo)
    }

    pub fn shell(&self, host: &'static str) -> Shell<'_> {
        Shell::new(move || demo_command(&self.process.plinth, &self.process.dir).args(["on", host, "bash"]))
    }

    /// Prepares to run Plinth outside the demo's hosts.
    pub fn plinth(&self) -> TestCommand {
        TestCommand::new(&self.process.plinth)
    }

    /// The path of a temporary file outside the demo's hosts.
    pub fn path(&self, name: &str) -> PathBuf {
        self.process.dir.join(name)
    }

    /// The URL of the web UI and the REST API on the node that serves the pool.
    pub fn url(&self) -> String {
        format!("https://{}:{WEB_PORT}", self.status.address)
    }
}
