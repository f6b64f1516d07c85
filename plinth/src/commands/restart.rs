//! `plinth restart`: restarts the daemon, unless that would cause more than a pause. Package upgrades call it, so it uses only
//! requests that the previous release's daemon supports.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use control::{CallError, Failure};
use gfs2_fs::api::ListMounts;
use ha_conf::rm::Operation;
use ha_locks::api::{DumpLocks, DumpedLock, ListLockspaces, LockQuery, LockspaceStatus};
use ha_manager::api::{self as services, DetachRequest};
use ha_node::api::{ClusterStatus, NodeStanding};
use ha_runner::operations::{Detach, GetOutline};
use serde::Serialize;
use service::program::Program;
use tool::SHORT_REQUEST_TIMEOUT;

use super::common::{CommonArgs, command, print_json};
use crate::node::ha_target::TARGET_AGENT;
use crate::node::status::{DaemonStatus, GetStatus};

const SYSTEMD_UNIT: &str = "plinthd.service";
/// The timeout for systemctl. It exceeds the unit's stop and start timeouts.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The same exit code as in `plinth status`.
const EXIT_DEGRADED: i32 = 3;

/// Restarts plinthd by systemd, unless somebody would notice more than a pause: sessions, mounted disks, replicas and services stay.
/// Exit code 28: something is in the way, and nothing was done; 3: it runs again, and is not well yet.
#[derive(Debug, Parser)]
#[command(name = "plinth restart", version)]
struct Arguments {
    /// only say what is in the way
    #[arg(long)]
    check: bool,
    /// how long the new daemon may take until all is as well as before
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u32,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Default, Serialize)]
struct RestartReport {
    /// What a restart would disrupt, each with a remedy.
    obstacles: Vec<String>,
    restarted: bool,
    /// The problems that remain after the restart.
    degraded: Vec<String>,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    let mut report = RestartReport::default();
    let code = command("restart", arguments, |a: Arguments| {
        let node = NodeSnapshot::ask(&a.common)?;
        report.obstacles = node.obstacles(&a.common)?;
        if report.obstacles.is_empty() && !a.check {
            node.restart(&a.common)?;
            report.degraded = node.wait_for_node_recovery(&a)?;
            report.restarted = true;
        }
        if a.common.json {
            print_json(&report)?;
        } else if report.restarted {
            println!("plinthd is restarted.");
            report.degraded.iter().for_each(|line| println!("Not as it should be: {line}"));
        } else if report.obstacles.is_empty() {
            println!("Nothing is in the way of a restart.");
        }
        if report.obstacles.is_empty() {
            return Ok(());
        }
        let text = format!("plinthd goes on as it is, since\n  {}", report.obstacles.join("\n  "));
        Err(CallError::Refused(Failure::new(Failure::BUSY, text)).into())
    });
    if code == 0 && !report.degraded.is_empty() { EXIT_DEGRADED } else { code }
}

/// A snapshot of the node's state.
struct NodeSnapshot {
    status: DaemonStatus,
    /// `None` if the node is not in a cluster.
    cluster: Option<ClusterStatus>,
}

impl NodeSnapshot {
    fn ask(common: &CommonArgs) -> Result<NodeSnapshot, CallError> {
        Ok(NodeSnapshot { status: common.query::<GetStatus>()?, cluster: common.cluster()? })
    }

    fn obstacles(&self, common: &CommonArgs) -> Result<Vec<String>> {
        let mounts: Vec<gfs2_fs::api::MountStatus> = common.query::<ListMounts>()?;
        let ends = |m: &gfs2_fs::api::MountStatus| {
            format!("the GFS2 at {} would end with it: unmount it first", m.options.path)
        };
        let mut all: Vec<String> = mounts.iter().map(ends).collect();
        // The next daemon follows cluster.conf, whether or not the current one has joined the cluster.
        let is_member = crate::node::cluster::is_configured(&common.root());
        let fragile = attach::fragile(&common.root());
        all.extend(self.status.attachments.iter().filter_map(|a| {
            let why = match fragile.contains(&a.path) {
                _ if is_member => "a node that joins its cluster gives up the disks that it had",
                true => "the FUSE of this kernel answers with errors while no daemon runs",
                false => return None,
            };
            let (path, usage) = (a.path.display(), attach::usage::of(&a.path)?);
            Some(format!("{path} {usage}, and {why}: unmount it, or move its service, first"))
        }));
        let Some(cluster) = &self.cluster else { return Ok(all) };
        all.extend(quorum_lost(cluster));
        all.extend(services_blocking_restart(common, cluster)?);
        // Skip this check if a GFS2 is mounted, because it has too many locks to scan.
        if mounts.is_empty() {
            all.extend(self.lock_holders(common, cluster)?);
        }
        Ok(all)
    }

    fn lock_holders(&self, common: &CommonArgs, cluster: &ClusterStatus) -> Result<BTreeSet<String>> {
        let spaces: Vec<LockspaceStatus> = common.request::<ListLockspaces>(&(), SHORT_REQUEST_TIMEOUT)?;
        let mut all = BTreeSet::new();
        for space in spaces.into_iter().filter(|space| space.own_locks > 0) {
            let about = LockQuery { lockspace: space.name, name: String::new() };
            let locks: Vec<DumpedLock> = common.request::<DumpLocks>(&about, SHORT_REQUEST_TIMEOUT)?;
            let of_programs = locks.into_iter().filter(|DumpedLock { party, .. }| {
                party.node == cluster.me.0 && ![0, self.status.pid].contains(&party.pid)
            });
            all.extend(of_programs.map(|DumpedLock { name, party, .. }| {
                format!("process {} would lose the lock {name:?}: wait for its end", party.pid)
            }));
        }
        Ok(all)
    }

    fn restart(&self, common: &CommonArgs) -> Result<()> {
        let main = systemctl(&["show", "--value", "--property=MainPID", SYSTEMD_UNIT]);
        ensure!(
            main.is_ok_and(|main| main.trim() == self.status.pid.to_string()),
            "process {} is not systemd's {SYSTEMD_UNIT}. Nothing is in the way: say `plinth service detach` where it runs services, end \
             it, and start it again",
            self.status.pid
        );
        let detach = |wanted| common.request::<Detach>(&DetachRequest { wanted }, SHORT_REQUEST_TIMEOUT);
        let has_services = match &self.cluster {
            Some(cluster) => !local_service_instances(common, cluster)?.is_empty(),
            None => false,
        };
        if has_services {
            detach(true)?;
        }
        systemctl(&["restart", SYSTEMD_UNIT]).map(drop).map_err(|e| {
            // Cancel the detach. If the old daemon is still running, it must not leave its services behind when it exits later.
            if has_services && detach(false).is_err() {
                return e
                    .context("this node's services go on, and nobody watches them until plinthd runs again");
            }
            e
        })
    }

    /// Waits until the node is as healthy as before the restart, or until the timeout. Returns the remaining problems.
    fn wait_for_node_recovery(&self, a: &Arguments) -> Result<Vec<String>> {
        let is_quorate =
            |node: &NodeSnapshot| node.cluster.as_ref().is_some_and(|cluster| cluster.quorum.quorate);
        let sessions = |node: &NodeSnapshot| node.status.sessions.iter().filter(|s| s.why.is_none()).count();
        let (began, mut told) = (Instant::now(), Vec::new());
        loop {
            let now = NodeSnapshot::ask(&a.common).context("the new daemon")?;
            let mut lacks = now.status.degraded.clone();
            let is_behind = (is_quorate(self) && !is_quorate(&now)) || sessions(&now) < sessions(self);
            if !is_behind && lacks.len() <= self.status.degraded.len() {
                return Ok(lacks);
            }
            if lacks.is_empty() {
                lacks.push("its sessions, or its place in the cluster, are not back yet".into());
            }
            if began.elapsed().as_secs() >= a.timeout.into() {
                return Ok(lacks);
            }
            if began.elapsed() > SHORT_REQUEST_TIMEOUT && lacks != told {
                eprintln!("plinth restart: waiting, since {}", lacks.join("; "));
                told = lacks;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn quorum_lost(cluster: &ClusterStatus) -> Option<String> {
    let members = || cluster.nodes.iter().filter(|node| node.standing == NodeStanding::Member);
    let own = members().find(|node| node.id == cluster.me)?.votes;
    let (left, needed) = (cluster.quorum.total.saturating_sub(own), cluster.quorum.quorum);
    (cluster.quorum.quorate && members().count() > 1 && left < needed).then(|| {
        format!("the other nodes would have {left} of the {needed} votes that they need: bring back what is away first")
    })
}

fn local_service_instances(
    common: &CommonArgs,
    cluster: &ClusterStatus,
) -> Result<Vec<services::InstanceStatus>> {
    let me = cluster.nodes.iter().find(|node| node.id == cluster.me).map(|node| &node.name);
    let status: services::ManagerStatus = common.query::<ha_runner::operations::GetStatus>()?;
    Ok(status.instances.into_iter().filter(|instance| Some(&instance.node) == me).collect())
}

fn services_blocking_restart(common: &CommonArgs, cluster: &ClusterStatus) -> Result<Vec<String>> {
    let here = local_service_instances(common, cluster)?;
    if here.is_empty() {
        return Ok(Vec::new());
    }
    let text: String = common.query::<GetOutline>()?;
    let Ok(reading) = ha_conf::rm::read(&text) else {
        return Ok(vec!["the services of cluster.conf have a mistake: see `plinth cluster check`".into()]);
    };
    let is_target =
        |name: &str| reading.rm.resources.iter().any(|r| r.name == name && r.agent == TARGET_AGENT);
    let blocking_entries = |services::InstanceStatus { resource, under_way, .. }| match under_way {
        _ if is_target(&resource) => Some(format!(
            "the target {resource} is a service that would end with it: move it to another node first"
        )),
        None | Some(Operation::Monitor) => None,
        Some(operation) => Some(format!("a {} of {resource} is under way: wait for it", operation.word())),
    };
    Ok(here.into_iter().filter_map(blocking_entries).collect())
}

fn systemctl(arguments: &[&str]) -> Result<String> {
    let path = Path::new("systemctl");
    let ended = Program {
        path,
        arguments,
        variables: &[],
        input: "",
        limit: SYSTEMCTL_TIMEOUT,
        output_bytes_max: 64 << 10,
    }
    .run()?;
    ensure!(ended.status.success(), "systemctl {}: {}", arguments.join(" "), ended.last(1000));
    Ok(ended.last(1000))
}

/// Whether the executable of process `pid` has been replaced since it started. Only root can detect this.
pub(super) fn is_outdated(pid: u32) -> bool {
    let program = std::fs::read_link(format!("/proc/{pid}/exe"));
    program.is_ok_and(|path| path.to_string_lossy().ends_with("/plinth (deleted)"))
}
