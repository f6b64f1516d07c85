//! `plinth restart`: restarts the daemon, unless a restart would do more harm than pausing I/O. Package upgrades run this
//! command, so it uses only requests that the previous release's daemon supports.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use attach::usage::DeviceUsage;
use clap::Parser;
use gfs2_engine::api::ListMounts;
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_conf::rm::Operation;
use ha_engine::locks::api::{DumpLocks, DumpedLock, ListLockspaces, LockQuery, LockspaceStatus};
use ha_engine::services::operations::{Detach, GetOutline};
use ha_services::manager::api::{self as services, DetachRequest};
use pool_api::operations::{ListPools, PoolDefinition, PoolKind};
use replicator_formats::wire::{DiskState, Role};
use runtime::control::{self, CallError, Failure};
use runtime::service::program::Program;
use serde::{Deserialize, Serialize};
use tool::SHORT_REQUEST_TIMEOUT;

use super::common::{CommonArgs, command, print_json};
use crate::node::ha_target::TARGET_AGENT;
use crate::node::restart::{CancelRestart, CheckRestart, Preparation, PrepareRestart, RestartRequest};
use crate::node::status::{DaemonStatus, GetStatus};

const SYSTEMD_UNIT: &str = "plinthd.service";
/// The timeout for systemctl. It exceeds the unit's stop and start timeouts.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the daemon may take to prepare a restart, in addition to waiting for that of another node.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(90);
/// The same exit code as in `plinth status`.
const EXIT_DEGRADED: i32 = 3;
/// The oldest release whose daemon this command can check for blockers.
const OLDEST_RELEASE: [u32; 2] = [0, 4];
const TOO_OLD: &str =
    "the running daemon is older than 0.4: follow the upgrade notes in /usr/share/doc/plinth/CHANGELOG.md";

/// Restart plinthd through systemd, unless that would cause more than a pause. Sessions, mounts, replicas and services are
/// preserved. Exit code 28: the restart is blocked, and nothing was changed. Exit code 3: the daemon was restarted, but still has
/// problems.
#[derive(Debug, Parser)]
#[command(name = "plinth restart", version)]
struct Arguments {
    /// Only report what blocks a restart
    #[arg(long)]
    check: bool,
    /// With --check: also report what a stop without a restart would take offline
    #[arg(long, requires = "check")]
    stop: bool,
    /// Only prepare the restart, for a daemon that you then stop and start without systemd
    #[arg(long, conflicts_with = "check")]
    prepare: bool,
    /// Maximum time until the new daemon is as healthy as the old one. Mounts that it has not resumed by then get errors.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(6..=3600))]
    timeout: u32,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Default, Serialize)]
struct RestartReport {
    /// What a restart would disrupt, each with a remedy.
    #[serde(rename = "obstacles")]
    blockers: Vec<String>,
    restarted: bool,
    /// After `--prepare`: the seconds within which the daemon must be stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    stop_within_s: Option<u64>,
    /// The problems that remain after the restart.
    degraded: Vec<String>,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    let mut report = RestartReport::default();
    let code = command("restart", arguments, |a: Arguments| {
        let daemon = a.common.query::<control::GetStatus<DaemonVersion>>()?;
        if daemon.is_supported() {
            report = check_and_restart(&a)?;
        } else {
            report.blockers.push(TOO_OLD.to_owned());
        }

        if a.common.json {
            print_json(&report)?;
        } else if report.restarted {
            println!("Restarted plinthd.");
            if !report.degraded.is_empty() {
                println!("Problems\n  {}", report.degraded.join("\n  "));
            }
        } else if let Some(seconds) = report.stop_within_s {
            println!("Mounts are paused. Stop plinthd within {seconds} s, and start it again.");
        } else if report.blockers.is_empty() {
            println!("Nothing blocks a restart.");
        }

        if report.blockers.is_empty() {
            return Ok(());
        }

        let text = format!("plinthd was not restarted, because:\n  {}", report.blockers.join("\n  "));
        Err(CallError::Refused(Failure::new(Failure::BUSY, text)).into())
    });

    if code == 0 && !report.degraded.is_empty() { EXIT_DEGRADED } else { code }
}

/// The part of the status that every release sends.
#[derive(Serialize, Deserialize)]
struct DaemonVersion {
    version: String,
}

impl DaemonVersion {
    fn is_supported(&self) -> bool {
        let numbers = self.version.split('.').map_while(|number| number.parse::<u32>().ok());
        numbers.ge(OLDEST_RELEASE)
    }
}

fn check_and_restart(a: &Arguments) -> Result<RestartReport> {
    let node = NodeSnapshot::query(&a.common)?;
    let handover_blockers = match a.common.query::<CheckRestart>() {
        _ if a.stop => None,
        // Release 0.4 hands nothing over.
        Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => None,
        blockers => Some(blockers?),
    };

    let hands_over = handover_blockers.is_some();
    let mut blockers = handover_blockers.unwrap_or_default();
    blockers.extend(node.restart_blockers(&a.common, hands_over)?);
    blockers.extend(node.pool_blockers(a)?);
    if a.check || !blockers.is_empty() {
        return Ok(RestartReport { blockers, ..RestartReport::default() });
    }

    let prepare = || {
        if !hands_over {
            return Ok(Preparation::default());
        }

        let timeout = PREPARE_TIMEOUT + Duration::from_secs(a.timeout.into());
        a.common.request::<PrepareRestart>(&RestartRequest { timeout_s: a.timeout }, timeout)
    };

    if a.prepare {
        let Preparation { blockers, stop_within_s } =
            node.with_services_detached(&a.common, || Ok(prepare()?))?;
        return Ok(RestartReport { blockers, stop_within_s, ..RestartReport::default() });
    }

    let blockers = node.restart(&a.common, prepare)?;
    let restarted = blockers.is_empty();
    let degraded = if restarted { node.wait_for_node_recovery(a)? } else { Vec::new() };
    Ok(RestartReport { blockers, restarted, degraded, stop_within_s: None })
}

/// A snapshot of the node's state.
struct NodeSnapshot {
    status: DaemonStatus,
    /// `None` if the node is not in a cluster.
    cluster: Option<ClusterStatus>,
}

impl NodeSnapshot {
    fn query(common: &CommonArgs) -> Result<NodeSnapshot, CallError> {
        Ok(NodeSnapshot { status: common.query::<GetStatus>()?, cluster: common.cluster()? })
    }

    /// `hands_over` means that the daemon keeps its mounts and attached disks, and has reported what prevents that.
    fn restart_blockers(&self, common: &CommonArgs, hands_over: bool) -> Result<Vec<String>> {
        let mounts: Vec<gfs2_engine::api::MountStatus> = common.query::<ListMounts>()?;
        let mount_blocker = |m: &gfs2_engine::api::MountStatus| {
            format!("the GFS2 file system at {} would stop with the daemon: unmount it first", m.options.path)
        };
        let mut blockers: Vec<String> = mounts.iter().filter(|_| !hands_over).map(mount_blocker).collect();

        // If cluster.conf exists, the next daemon joins the cluster, even if the current daemon has not joined it.
        let is_member = crate::node::cluster::is_configured(&common.root());
        let fragile_devices = attach::fragile_devices(&common.root())?;
        blockers.extend(self.status.attachments.iter().filter_map(|a| {
            let reason = match fragile_devices.contains(&a.path) {
                _ if is_member && !hands_over => {
                    "a node detaches its previous disks when it joins its cluster"
                }
                true => "this kernel's FUSE returns errors while no daemon is running",
                false => return None,
            };

            let path = a.path.display();
            let usage = attach::usage::of(&a.path)?;
            Some(format!("{path} {usage}, and {reason}: unmount it or move its service first"))
        }));

        blockers.extend(self.kernel_disk_blockers(common));

        let Some(cluster) = &self.cluster else { return Ok(blockers) };
        blockers.extend(quorum_blocker(cluster));
        blockers.extend(services_blocking_restart(common, cluster)?);

        // GFS2 holds too many locks to scan.
        let tables = mounts.iter().filter_map(|mount| mount.options.locktable.as_ref()?.split_once(':'));
        let skipped: Vec<&str> = tables.map(|(_, lockspace)| lockspace).collect();
        blockers.extend(self.lock_holders(common, cluster, &skipped)?);
        Ok(blockers)
    }

    fn kernel_disk_blockers(&self, common: &CommonArgs) -> Vec<String> {
        let devices = initiator_engine::kernel::devices_of_incarnations(&common.root());
        let is_daemon = |usage: &DeviceUsage| matches!(usage, DeviceUsage::Open { pid, .. } if *pid == self.status.pid.to_string());

        let used = devices.iter().zip(attach::usage::of_all(&devices));
        used.filter_map(|(path, usage)| {
            let usage = usage.filter(|usage| !is_daemon(usage))?;
            Some(format!(
                "{} {usage}, and a node ends its previous iSCSI sessions when it joins its cluster: unmount it or move its service first",
                path.display()
            ))
        })
        .collect()
    }

    /// The pools that no other node could serve. After a restart, a replica waits for its peer, because that may have newer data.
    fn pool_blockers(&self, a: &Arguments) -> Result<Vec<String>> {
        let pools = match a.common.request::<ListPools>(&(), SHORT_REQUEST_TIMEOUT) {
            // The pool subsystem is not running.
            Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => return Ok(Vec::new()),
            pools => pools??,
        };
        let members = self
            .cluster
            .iter()
            .flat_map(|cluster| &cluster.nodes)
            .filter(|node| node.standing == NodeStanding::Member)
            .count();

        let mut blockers = Vec::new();
        for PoolDefinition { name, device, kind, .. } in pools {
            let remedy = match kind {
                PoolKind::Replicated if serves_only_copy(&a.common, &device)? => {
                    "bring its other node back, and wait for the resync"
                }
                PoolKind::Shared if a.stop && members == 1 => "start another node first",
                PoolKind::Local if a.stop => "run `plinth pool export` first",
                _ => continue,
            };
            blockers.push(format!("only this node can serve pool {name}: {remedy}"));
        }
        Ok(blockers)
    }

    fn lock_holders(
        &self,
        common: &CommonArgs,
        cluster: &ClusterStatus,
        skipped: &[&str],
    ) -> Result<BTreeSet<String>> {
        let lockspaces: Vec<LockspaceStatus> =
            common.request::<ListLockspaces>(&(), SHORT_REQUEST_TIMEOUT)?;
        let mut holders = BTreeSet::new();

        for lockspace in lockspaces
            .into_iter()
            .filter(|lockspace| lockspace.local_locks > 0 && !skipped.contains(&lockspace.name.as_str()))
        {
            let query = LockQuery { lockspace: lockspace.name, name: String::new() };
            let locks: Vec<DumpedLock> = common.request::<DumpLocks>(&query, SHORT_REQUEST_TIMEOUT)?;
            let client_locks = locks.into_iter().filter(|DumpedLock { party, .. }| {
                party.node == cluster.me.0 && ![0, self.status.pid].contains(&party.pid)
            });

            holders.extend(client_locks.map(|DumpedLock { name, party, .. }| {
                format!("process {} would lose the lock {name:?}: wait for it to exit", party.pid)
            }));
        }

        Ok(holders)
    }

    /// Restarts the daemon, unless `prepare` finds blockers, which are returned.
    fn restart(
        &self,
        common: &CommonArgs,
        prepare: impl FnOnce() -> Result<Preparation, CallError>,
    ) -> Result<Vec<String>> {
        let main_pid = systemctl(&["show", "--value", "--property=MainPID", SYSTEMD_UNIT]);
        ensure!(
            main_pid.is_ok_and(|main_pid| main_pid.trim() == self.status.pid.to_string()),
            "process {} is not managed by systemd as {SYSTEMD_UNIT}. Nothing blocks a restart, so restart it manually: run `plinth \
             restart --prepare`, stop it, and start it again",
            self.status.pid
        );

        let preparation = self.with_services_detached(common, || {
            let preparation = prepare()?;
            if preparation.blockers.is_empty() {
                // If the cancellation fails too, the preparation expires.
                let cancel = || {
                    preparation
                        .stop_within_s
                        .map(|_| common.request::<CancelRestart>(&(), SHORT_REQUEST_TIMEOUT))
                };
                systemctl(&["restart", SYSTEMD_UNIT]).inspect_err(|_| drop(cancel()))?;
            }
            Ok(preparation)
        });

        Ok(preparation?.blockers)
    }

    /// Makes the daemon's next stop leave this node's services running, unless `proceed` fails or finds blockers.
    fn with_services_detached(
        &self,
        common: &CommonArgs,
        proceed: impl FnOnce() -> Result<Preparation>,
    ) -> Result<Preparation> {
        let detach = |should_detach| {
            common.request::<Detach>(&DetachRequest { detach: should_detach }, SHORT_REQUEST_TIMEOUT)
        };
        let has_services = match &self.cluster {
            Some(cluster) => !local_service_instances(common, cluster)?.is_empty(),
            None => false,
        };
        if has_services {
            detach(true)?;
        }

        let result = proceed();

        // Cancel the detach. If the old daemon is still running, it must not leave its services behind when it exits later.
        let has_proceeded = result.as_ref().is_ok_and(|preparation| preparation.blockers.is_empty());
        if has_services && !has_proceeded && detach(false).is_err() {
            let cause = result
                .map_or_else(|error| error, |preparation| anyhow::anyhow!(preparation.blockers.join("; ")));
            return Err(cause.context("this node's services are still running, but are not monitored until plinthd is started again"));
        }

        result
    }

    /// Waits until the node is as healthy as before the restart, or until the timeout. Returns the remaining problems.
    fn wait_for_node_recovery(&self, a: &Arguments) -> Result<Vec<String>> {
        let is_quorate =
            |node: &NodeSnapshot| node.cluster.as_ref().is_some_and(|cluster| cluster.quorum.quorate);
        let sessions =
            |node: &NodeSnapshot| node.status.sessions.iter().filter(|s| s.down_reason.is_none()).count();
        let started = Instant::now();
        let mut reported = Vec::new();

        loop {
            let current = NodeSnapshot::query(&a.common).context("cannot query the restarted daemon")?;
            let mut problems = current.status.degraded.clone();
            problems.extend(current.status.resuming.clone());
            let is_recovering = (is_quorate(self) && !is_quorate(&current))
                || sessions(&current) < sessions(self)
                || current.status.resuming.is_some();
            if !is_recovering && problems.len() <= self.status.degraded.len() {
                return Ok(problems);
            }

            if problems.is_empty() {
                problems
                    .push("the node has not yet restored its sessions or rejoined a quorate cluster".into());
            }

            if started.elapsed().as_secs() >= a.timeout.into() {
                return Ok(problems);
            }

            if started.elapsed() > SHORT_REQUEST_TIMEOUT && problems != reported {
                eprintln!("plinth restart: waiting for recovery: {}", problems.join("; "));
                reported = problems;
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Whether a replica is in use, and only this node's disk is up to date.
fn serves_only_copy(common: &CommonArgs, device: &str) -> Result<bool> {
    let volumes =
        common.query::<replicator_engine::api::op::View>()?.into_iter().flat_map(|resource| resource.volumes);
    let mut states = volumes.filter(|volume| volume.device == device).map(|volume| volume.state);

    Ok(states.any(|state| {
        [state.role, state.peer].contains(&Role::Primary) && state.peer_disk != DiskState::UpToDate
    }))
}

fn quorum_blocker(cluster: &ClusterStatus) -> Option<String> {
    // The other node stays quorate if this one leaves cleanly.
    if cluster.two_node {
        return None;
    }

    let members = || cluster.nodes.iter().filter(|node| node.standing == NodeStanding::Member);
    let own_votes = members().find(|node| node.id == cluster.me)?.votes;
    let remaining = cluster.quorum.total.saturating_sub(own_votes);
    let needed = cluster.quorum.quorum;

    (cluster.quorum.quorate && members().count() > 1 && remaining < needed).then(|| {
        format!("the other nodes would have only {remaining} of the {needed} votes needed for quorum: restore the missing votes first")
    })
}

fn local_service_instances(
    common: &CommonArgs,
    cluster: &ClusterStatus,
) -> Result<Vec<services::InstanceStatus>> {
    let me = cluster.nodes.iter().find(|node| node.id == cluster.me).map(|node| &node.name);
    let status: services::ManagerStatus = common.query::<ha_engine::services::operations::GetStatus>()?;
    Ok(status.instances.into_iter().filter(|instance| Some(&instance.node) == me).collect())
}

fn services_blocking_restart(common: &CommonArgs, cluster: &ClusterStatus) -> Result<Vec<String>> {
    let instances = local_service_instances(common, cluster)?;
    if instances.is_empty() {
        return Ok(Vec::new());
    }

    let text: String = common.query::<GetOutline>()?;
    let Ok(parsed) = ha_conf::rm::read(&text) else {
        return Ok(vec![
            "the service configuration in cluster.conf is invalid: run `plinth cluster check`".into(),
        ]);
    };

    // The outline has no parameters, so only the marker shows whether a stock agent's target is served by the built-in agent.
    let is_built_in = |r: &ha_conf::rm::Resource| {
        r.agent == TARGET_AGENT
            || ha_engine::agents::plinth_equivalent(&r.agent) == TARGET_AGENT
                && ha_engine::agents::StartMarker::of_replacement(&common.root(), &r.name).is()
    };

    let is_target = |name: &str| parsed.rm.resources.iter().any(|r| r.name == name && is_built_in(r));
    let instance_blocker = |services::InstanceStatus { resource, in_flight, .. }| match in_flight {
        _ if is_target(&resource) => Some(format!(
            "target {resource} is a service that would stop with the daemon: move it to another node first"
        )),
        None | Some(Operation::Monitor) => None,
        Some(operation) => Some(format!(
            "the {} operation on {resource} is in progress: wait for it to finish",
            operation.as_str()
        )),
    };

    Ok(instances.into_iter().filter_map(instance_blocker).collect())
}

fn systemctl(arguments: &[&str]) -> Result<String> {
    let path = Path::new("systemctl");
    let output = Program {
        path,
        arguments,
        variables: &[],
        input: "",
        limit: SYSTEMCTL_TIMEOUT,
        output_bytes_max: 64 << 10,
    }
    .run()?;

    ensure!(output.status.success(), "systemctl {}: {}", arguments.join(" "), output.last(1000));
    Ok(output.last(1000))
}

/// Whether the executable of process `pid` has been replaced since it started. Only root can detect this.
pub(super) fn is_outdated(pid: u32) -> bool {
    let program = std::fs::read_link(format!("/proc/{pid}/exe"));
    program.is_ok_and(|path| path.to_string_lossy().ends_with("/plinth (deleted)"))
}
