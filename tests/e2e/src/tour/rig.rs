//! `plinth demo --cluster` for tests, started in a network namespace that stands for the user's machine.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use interop::target::{our_binary, tail};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use testkit::command::{Guard, Run};
use testkit::netns::Namespace;
use testkit::wait::until;

/// How long anything may take that has to happen. Nothing is measured by it.
pub const PATIENCE: Duration = Duration::from_secs(240);

/// The user's machine: a namespace with nothing but its loopback, and a folder to work in.
pub struct Desk {
    pub namespace: Namespace,
    dir: tempfile::TempDir,
}

impl Desk {
    pub fn make(scratch: &Path) -> Result<Arc<Desk>> {
        interop::packages::require(&[("iproute2", "ip"), ("nftables", "nft"), ("curl", "curl")])?;
        let dir = tempfile::Builder::new().prefix("desk-").tempdir_in(scratch)?;
        std::fs::create_dir(dir.path().join("bin"))?;
        std::os::unix::fs::symlink(our_binary()?.canonicalize()?, dir.path().join("bin/plinth"))?;
        Ok(Arc::new(Desk { namespace: Namespace::new("desk")?, dir }))
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// A program there, which finds our `plinth` and knows no proxy.
    pub fn command(&self, program: &str) -> Run {
        let path = format!("PATH={}/bin:/usr/sbin:/usr/bin:/sbin:/bin", self.dir().display());
        let run = Run::new("nsenter").arg(format!("--net=/run/netns/{}", self.namespace.name()));
        run.args(["env", "-i", &path, program]).dir(self.dir()).limit(PATIENCE)
    }

    /// What a URL has, and how that went.
    pub fn get(&self, url: &str) -> Result<String> {
        Ok(self.command("curl").args(["-fsS", "-m", "60", url]).success()?.stdout)
    }

    /// What a demo in the folder `name` has left: its files and its machines.
    pub fn left_of(&self, name: &str) -> Result<Vec<String>> {
        let dir = self.dir().canonicalize()?.join(name);
        let mut left = Vec::from_iter(dir.exists().then(|| "its folder".to_owned()));
        // What a machine's namespaces hang on has its folder among its arguments, and ends last.
        let machines = format!("{}/cluster/", dir.display());
        for process in std::fs::read_dir("/proc")?.flatten() {
            let words = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
            if String::from_utf8_lossy(&words).contains(&machines) {
                left.push(format!("process {}", process.file_name().display()));
            }
        }
        Ok(left)
    }

    /// Those that demos have made.
    pub fn interfaces(&self) -> Result<Vec<String>> {
        let all = self.command("ip").args(["-brief", "link"]).success()?.stdout;
        let names = all.lines().filter_map(|line| line.split([' ', '@']).next());
        Ok(names.filter(|name| name.starts_with("plinth")).map(str::to_owned).collect())
    }

    /// Demands that nothing is left of the only demo.
    pub fn is_clean(&self, name: &str) -> Result<()> {
        let left = [self.left_of(name)?, self.interfaces()?].concat();
        ensure!(left.is_empty(), "the demo has left {left:?}");
        Ok(())
    }
}

/// Of `plinth demo status --json`.
#[derive(Debug, Deserialize)]
pub struct Status {
    /// The web site's.
    pub address: Ipv4Addr,
    /// Of the page.
    pub user: String,
    pub password: String,
    /// san1, web1, web2 ...
    pub machines: Vec<Machine>,
    /// Who has the web site's address.
    pub directors: Vec<String>,
    pub problems: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub struct Machine {
    pub name: String,
    pub address: Ipv4Addr,
    /// Its page's URL.
    pub page: String,
    pub metrics: SocketAddr,
}

/// A demo that runs. Dropped, it is stopped.
pub struct Demo {
    /// Where its addresses are reached.
    pub desk: Arc<Desk>,
    /// Its folder on the desk.
    pub name: String,
    process: Guard,
}

impl Demo {
    /// One of `nodes` on a desk of its own; returns when all is well.
    pub fn start(scratch: &Path, nodes: u8) -> Result<Demo> {
        Demo::launch(&Desk::make(scratch)?, "demo", &[&nodes.to_string()])?.ready()
    }

    /// Starts one with these words after `--cluster`, and does not wait.
    pub fn launch(desk: &Arc<Desk>, name: &str, words: &[&str]) -> Result<Demo> {
        let log = desk.dir().join(format!("{name}.log"));
        std::fs::write(&log, "")?;
        let run = desk.command("plinth").args(["demo", "--dir", name, "--cluster"]).args(words);
        Ok(Demo { desk: Arc::clone(desk), name: name.to_owned(), process: run.background(&log)? })
    }

    pub fn ready(mut self) -> Result<Demo> {
        self.says(" ready, after ")?;
        self.well()?;
        Ok(self)
    }

    fn log(&self) -> PathBuf {
        self.desk.dir().join(format!("{}.log", self.name))
    }

    /// Waits until it has printed these words.
    pub fn says(&mut self, words: &str) -> Result<()> {
        let said = until(PATIENCE, &format!("the demo says {words:?}"), || {
            let runs = self.process.runs();
            let is_said = std::fs::read_to_string(self.log())?.contains(words);
            ensure!(is_said || runs, "the demo has ended");
            Ok(is_said.then_some(()))
        });
        said.with_context(|| tail(&self.log(), 40))
    }

    /// `plinth demo` with these words.
    pub fn verb(&self, words: &str) -> Run {
        self.desk.command("plinth").args(["demo", "--dir", &self.name]).args(words.split(' '))
    }

    /// A command of the shell on a machine.
    pub fn on(&self, machine: &str, command: &str) -> Run {
        self.verb(&format!("on {machine} sh -ec")).arg(command)
    }

    pub fn status(&self) -> Result<Status> {
        let said = self.verb("status --json").output()?;
        serde_json::from_str(&said.stdout).with_context(|| said.text())
    }

    /// Waits until all is as it should be.
    pub fn well(&self) -> Result<()> {
        self.verb("status --wait 180").success().map(drop)
    }

    /// Sends it a signal, and waits for its end; gives its exit code.
    pub fn signal(&mut self, signal: Signal) -> Result<Option<i32>> {
        ensure!(self.process.runs(), "the demo has ended: {}", tail(&self.log(), 40));
        kill_process(Pid::from_raw(self.process.pid().cast_signed()).context("no process")?, signal)?;
        let (status, is_late) = self.process.wait(PATIENCE)?;
        ensure!(!is_late, "the demo does not end: {}", tail(&self.log(), 40));
        Ok(status.code())
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if self.process.runs()
            && let Err(error) = self.signal(Signal::TERM)
        {
            eprintln!("{error:#}");
        }
    }
}
