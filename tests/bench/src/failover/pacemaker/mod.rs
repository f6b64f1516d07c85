//! The cluster that Plinth is compared with: Corosync, Pacemaker and tgt on two hosts, with the stock agents. It has two
//! advantages over Plinth: both tgtd instances share one file, so there is no replica to promote, and its power fencing takes no
//! time.

mod conf;
mod host;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conf::{GROUP, LAST_RESOURCE};
use host::PacemakerHost;
pub use host::unpack_packages;
use interop::ha_pair::{ADDRESSES, EVENT_TIMEOUT, INITIATOR, IQN};
use interop::log::{LogLine, now};
use interop::node::Node;
use interop::star_network::{Host, StarNetwork};
use interop::target::{Programs, sparse_file};
use testkit::wait::until;

use super::{ClusterUnderTest, DISK_BYTES, FailoverTrigger};

/// The interval between status queries, which cost the cluster CPU time.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The whole cluster. Its daemons are stopped on drop.
pub struct PacemakerCluster<'a> {
    /// Dropped first, while its target is still running.
    initiator: Node,
    hosts: [PacemakerHost; 2],
    star: &'a StarNetwork,
    shared: PathBuf,
}

impl<'a> PacemakerCluster<'a> {
    /// Starts both hosts. If `token` is `None`, Corosync uses its default.
    pub fn start(star: &'a StarNetwork, programs: &Programs, dir: &Path, token: Option<u32>) -> Result<Self> {
        let packages = unpack_packages()?;
        let shared = dir.join("shared");
        std::fs::create_dir_all(&shared)?;
        sparse_file(&shared.join("disk"), DISK_BYTES)?;

        let make = |id| PacemakerHost::create(star, id, &packages, dir, token);
        let mut hosts = [make(1)?, make(2)?];
        hosts.iter_mut().try_for_each(PacemakerHost::boot)?;

        let initiator = Node::start(programs, &dir.join("initiator"), Some(&star.namespace(INITIATOR)))?;
        Ok(PacemakerCluster { initiator, hosts, star, shared })
    }

    fn host(&self, id: u8) -> &PacemakerHost {
        &self.hosts[usize::from(id) - 1]
    }

    fn command_output(&self, id: u8, argv: &[&str]) -> Result<String> {
        Ok(self.host(id).command(argv)?.output()?.text())
    }

    /// Returns the state of a node's Pacemaker controller.
    fn state(&self, id: u8) -> Result<String> {
        self.command_output(id, &["crmadmin", "--timeout=1s", &format!("--status=node{id}")])
    }

    /// Returns the node that runs the group, if both nodes are online and the cluster is idle.
    fn owner(&self) -> Result<Option<u8>> {
        let status = self.command_output(1, &["crm_mon", "--one-shot"])?;
        ensure!(!status.contains("Failed Resource Actions"), "a resource agent failed:\n{status}");

        let runs_group = |id: &u8| {
            let started = format!("Started node{id}");
            status.lines().any(|line| line.contains(LAST_RESOURCE) && line.ends_with(&started))
        };
        let Some(owner) = (1..=2).find(runs_group).filter(|_| status.contains("Online: [ node1 node2 ]"))
        else {
            return Ok(None);
        };

        let states = self.state(1)? + &self.state(2)?;
        Ok((states.contains("S_IDLE") && states.contains("S_NOT_DC")).then_some(owner))
    }

    /// Returns whether the portblock agent has recorded every open connection to the service address. The agent needs these records to
    /// send tickle ACKs.
    fn can_tickle(&self, owner: u8) -> Result<bool> {
        let address = ADDRESSES[0].to_string();
        let open = self.command_output(owner, &["ss", "-Htn", "state", "established", "src", &address])?;
        let recorded = std::fs::read_to_string(self.shared.join(address)).unwrap_or_default();
        Ok(open.lines().filter_map(|line| line.split_whitespace().last()).all(|from| recorded.contains(from)))
    }
}

impl ClusterUnderTest for PacemakerCluster<'_> {
    fn versions(&self) -> Result<String> {
        let version = |program: &str, option: &str| {
            let output = self.command_output(1, &[program, option])?;
            let mut words = output.split(|c: char| c.is_whitespace() || c == '\'');
            let version = words.find(|word| word.starts_with(|c: char| c.is_ascii_digit()));
            version.map(str::to_owned).with_context(|| format!("no version in {output:?}"))
        };

        let corosync = version("corosync", "-v")?;
        let pacemaker = version("pacemakerd", "--version")?;
        Ok(format!("corosync {corosync}, pacemaker {pacemaker}, tgt {}", version("tgtd", "--version")?))
    }

    fn log_in(&self) -> Result<PathBuf> {
        let portal = ADDRESSES[0].to_string();
        self.initiator.iscsiadm_ok(&["-m", "discovery", "-t", "st", "-p", &portal])?;
        let disk = self.initiator.login(IQN, &portal)?.into_iter().next();
        Ok(disk.context("the target has no disk")?.device)
    }

    fn wait_until_healthy(&self) -> Result<u8> {
        until(EVENT_TIMEOUT, "both Pacemaker nodes are healthy", || {
            if let Some(owner) = self.owner()?
                && self.can_tickle(owner)?
            {
                return Ok(Some(owner));
            }

            std::thread::sleep(STATUS_POLL_INTERVAL);
            Ok(None)
        })
    }

    /// Never chooses the designated controller (DC), because losing it would also require an election.
    fn victim(&self) -> Result<u8> {
        let owner = self.wait_until_healthy()?;
        if self.state(owner)?.contains("S_NOT_DC") {
            return Ok(owner);
        }

        self.move_to(3 - owner)?;
        self.wait_until_healthy()
    }

    fn crash(&mut self, id: u8, fault: FailoverTrigger) -> Result<()> {
        if fault == FailoverTrigger::PowerOff {
            self.star.cable(Host(id), false)?;
        }
        self.hosts[usize::from(id) - 1].kill()
    }

    fn move_to(&self, id: u8) -> Result<()> {
        let host = self.host(id);
        let began = now();
        host.command(&["crm_resource", "-r", GROUP, "--move", &format!("--node=node{id}")])?.success()?;
        self.wait_for_takeover(id, began)?;

        // Otherwise the group would move back to this node after each of the node's crashes.
        host.command(&["crm_resource", "-r", GROUP, "--clear"])?.success().map(drop)
    }

    fn wait_for_takeover(&self, id: u8, since: Duration) -> Result<Vec<LogLine>> {
        until(EVENT_TIMEOUT, "the other node runs the resource group", || {
            std::thread::sleep(STATUS_POLL_INTERVAL);
            let lines = self.host(id).lines(since)?;
            Ok(lines.iter().any(|line| line.text.contains(conf::STARTED_LOG_TEXT)).then_some(lines))
        })
    }

    fn step_end_markers(&self) -> [&'static str; 4] {
        [
            "A processor failed, forming new configuration",
            "Completed service synchronization",
            "was terminated (reboot) by",
            conf::STARTED_LOG_TEXT,
        ]
    }

    fn restart(&mut self, id: u8, _: FailoverTrigger) -> Result<()> {
        self.star.cable(Host(id), true)?;
        self.hosts[usize::from(id) - 1].boot()
    }

    fn logs(&self) -> String {
        self.hosts.each_ref().map(PacemakerHost::output_tail).join("\n")
    }
}
