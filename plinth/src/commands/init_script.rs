//! `plinth init-script`: the actions of the services that plinthd replaces, such as cman and tgtd. The package's units with those
//! names run this command. `stop` stops only the service's own part, and leaves plinthd running.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use base::Root;
use clvm_api::helper::{Activate, ActivationMode, SetClusteredActive, Volumes};
use clvm_cli::admin as volumes;
use ha_admin::daemon::DEFAULT_WAIT_TIMEOUT;
use ha_admin::error::{Error, NOT_RUNNING, Result, refuse};
use ha_admin::protocol::Hosts;
use ha_admin::{daemon, files, pcsd, units};
use ha_engine::services::operations::Suspend;
use initiator_cli::adm::admin as sessions;
use initiator_engine::local::db::Database;
use replicator_cli::admin as replicas;
use runtime::service;
use target_cli::admin as target;
use tool::Terminal;

use crate::node::status::GetStatus;

const USAGE: &str = "Usage: plinth init-script SERVICE start|stop|restart|reload|status

Start or stop the part of plinthd that replaces a stock service. `service` and `systemctl` run this command through the package's
units. The exit code of status is 3 if the service is stopped. Only tgtd and drbd can be reloaded.

Services: cman, corosync, rgmanager, pacemaker, pcsd, qdiskd, dlm, clvmd, gfs2, iscsi, open-iscsi, iscsid, tgtd, tgt, drbd
Services for the targets of targetcli: target, rtslib-fb-targetctl
";
/// The exit code of `status` for a stopped service (LSB).
const EXIT_STOPPED: i32 = 3;
/// cman's default for CMAN_QUORUM_TIMEOUT.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(45);
const TARGET_STOP_TIMEOUT: Duration = Duration::from_secs(30);
const TARGETS_CONF_TIMEOUT: Duration = Duration::from_secs(3);
const TARGETS_CONF_PATH: &str = "/etc/tgt/targets.conf";
const STANDALONE_TARGET_UNIT: &str = "plinth-tgtd";
const GFS2_TYPES: [&str; 2] = ["gfs2", "fuse.gfs2"];

/// A part of plinthd that a stock service stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Membership,
    Services,
    QuorumDisk,
    Locks,
    ClusteredVolumes,
    FileSystems,
    Initiator,
    Sessions,
    Target,
    LioTargets,
    Replicas,
    Pcsd,
}

impl Part {
    fn of(service: &str) -> Option<Part> {
        Some(match service {
            "cman" | "corosync" => Part::Membership,
            "rgmanager" | "pacemaker" => Part::Services,
            "qdiskd" => Part::QuorumDisk,
            "dlm" => Part::Locks,
            "clvmd" => Part::ClusteredVolumes,
            "gfs2" => Part::FileSystems,
            "iscsid" => Part::Initiator,
            "iscsi" | "open-iscsi" => Part::Sessions,
            "tgtd" | "tgt" => Part::Target,
            "target" | "rtslib-fb-targetctl" => Part::LioTargets,
            "drbd" => Part::Replicas,
            "pcsd" => Part::Pcsd,
            _ => return None,
        })
    }

    fn start(self, root: &Root, hosts: &Hosts, warnings: &mut Vec<String>) -> Result {
        match self {
            Part::Membership | Part::Locks | Part::Services => {
                ha_pcs::start_with_stock_files(hosts, root, warnings, || {
                    if self == Part::Services { daemon::join(root) } else { daemon::join_membership(root) }
                        .map(drop)
                })
            }
            Part::QuorumDisk => {
                match ha_engine::cluster::configured(root).map_err(|e| e.to_string())?.quorumd {
                    Some(_) => Part::Membership.start(root, hosts, warnings),
                    None => refuse("cluster.conf has no quorumd element"),
                }
            }
            Part::ClusteredVolumes => {
                wait_for_quorum(root)?;
                volumes::perform(root, SetClusteredActive { is_active: true }).map_err(refusal)
            }
            Part::FileSystems => {
                daemon::start(root)?;
                if daemon::cluster(root)?.is_some() {
                    wait_for_quorum(root)?;
                }

                run_for_gfs2(root, "mount")
            }
            Part::Initiator => {
                // Guides read the name before the first login.
                Database::new(root).initiator_or_generated().map_err(refusal)?;
                daemon::start_engine(root, "initiator")
            }
            Part::Sessions => {
                Part::Initiator.start(root, hosts, warnings)?;
                sessions::log_in_automatic(root).map_err(refusal)
            }
            Part::Target => start_target(root, warnings),
            Part::LioTargets => {
                warnings.extend(targetcli::service::start(root, TARGET_DAEMON).map_err(refusal)?);
                activate_lun_volumes(root, warnings)
            }
            Part::Pcsd => pcsd::start(root),
            Part::Replicas => {
                daemon::start(root)?;
                warnings.extend(replicas::start_all(root).map_err(refusal)?);
                Ok(())
            }
        }
    }

    fn stop(self, root: &Root) -> Result {
        if !self.is_running(root)? || service::notify::is_host_shutting_down(root) {
            return Ok(());
        }
        match self {
            Part::Membership => daemon::leave(root),
            Part::Services => {
                Ok(tool::request::<Suspend>(root, &Some(true), DEFAULT_WAIT_TIMEOUT).map(drop)?)
            }
            Part::QuorumDisk => refuse(
                "a member cannot stop using the quorum disk, because the others would fence it; stop cman instead",
            ),
            // As with dlm_controld and iscsid, existing locks and sessions are not affected.
            Part::Locks | Part::Initiator => Ok(()),
            Part::ClusteredVolumes => {
                volumes::perform(root, SetClusteredActive { is_active: false }).map_err(refusal)
            }
            Part::FileSystems => run_for_gfs2(root, "umount"),
            Part::Sessions => sessions::log_out_all(root).map_err(refusal),
            Part::Target => stop_target(root),
            Part::LioTargets => targetcli::service::stop(root).map_err(refusal),
            Part::Pcsd => pcsd::stop(root),
            Part::Replicas => replicas::stop_all(root).map_err(refusal),
        }
    }

    fn is_running(self, root: &Root) -> Result<bool> {
        let runs =
            |engine| -> Result<bool> { Ok(daemon::status(root)?.is_some_and(|status| status.runs(engine))) };
        match self {
            Part::Membership | Part::Locks | Part::ClusteredVolumes => Ok(daemon::cluster(root)?.is_some()),
            Part::Services => Ok(daemon::cluster(root)?.is_some() && !daemon::is_suspended(root)?),
            Part::QuorumDisk => Ok(daemon::cluster(root)?.is_some_and(|cluster| cluster.disk.is_some())),
            Part::FileSystems => {
                let mounts = service::mounts::all().map_err(|e| format!("/proc/self/mountinfo: {e}"))?;
                Ok(mounts.iter().any(|mount| GFS2_TYPES.contains(&&*mount.kind)))
            }
            Part::Pcsd => Ok(pcsd::is_running(root)),
            Part::Initiator | Part::Sessions => runs("initiator"),
            Part::Target => Ok(units::is_active(root, STANDALONE_TARGET_UNIT) || runs("target")?),
            Part::LioTargets => targetcli::service::is_running(root).map_err(refusal),
            Part::Replicas => Ok(daemon::status(root)?.is_some() && replicas::is_any_up(root)?),
        }
    }
}

/// Runs `mount -a` or `umount -a` for GFS2.
fn run_for_gfs2(root: &Root, program: &str) -> Result {
    if !root.is_system() {
        return refuse(format!("the host's mounts do not belong to the node in {}", root.dir().display()));
    }
    daemon::run(root, Path::new(program), &["-a", "-t", &GFS2_TYPES.join(",")])
}

fn wait_for_quorum(root: &Root) -> Result {
    daemon::cluster(root)?.ok_or_else(|| format!("{NOT_RUNNING}; start cman first"))?;
    tool::retry(Some(QUORUM_TIMEOUT), || match daemon::cluster(root)? {
        Some(cluster)
            if cluster.nodes.iter().any(|node| node.id == cluster.me && node.usable)
                && cluster.quorum.quorate =>
        {
            Ok(())
        }
        Some(cluster) => refuse(format!("timed out waiting for quorum: {}", cluster.quorum.reason)),
        None => refuse(NOT_RUNNING),
    })
}

fn refusal(error: impl std::fmt::Display) -> Error {
    error.to_string().into()
}

/// Whether the administrator has chosen the standalone daemon. plinthd could not start its own target beside that.
fn has_standalone_target(root: &Root) -> bool {
    units::is_active(root, STANDALONE_TARGET_UNIT) || units::is_enabled(root, STANDALONE_TARGET_UNIT)
}

/// How `targetcli` starts the target.
pub(super) const TARGET_DAEMON: targetcli::DaemonControl = targetcli::DaemonControl {
    start: start_target_daemon,
    enable: |root| if has_standalone_target(root) { Ok(()) } else { units::enable_at_boot(root) },
};

fn start_target_daemon(root: &Root) -> Result {
    let path = root.join(TARGETS_CONF_PATH);
    if has_standalone_target(root) {
        units::systemctl(root, &["start", STANDALONE_TARGET_UNIT])
    } else {
        // This file makes plinthd run its target.
        if !path.exists() {
            files::write(&path, b"include /etc/tgt/conf.d/*.conf\n", 0o600)?;
        }
        daemon::start_engine(root, "target")
    }
}

/// Autoactivates the logical volumes that LUNs are waiting for. With lvm2, udev has done that before the target starts.
fn activate_lun_volumes(root: &Root, warnings: &mut Vec<String>) -> Result {
    // On a cluster node, a volume may belong to a service that runs elsewhere. The standalone daemon has no volumes.
    if crate::node::cluster::is_configured(root) || daemon::status(root)?.is_none() {
        return Ok(());
    }

    let status = tool::query::<GetStatus>(root).map_err(refusal)?;
    let units = status.target.iter().flat_map(|target| &target.targets).flat_map(|target| &target.units);

    for volume in units.filter(|unit| unit.missing).filter_map(|unit| Volumes::at(unit.path.as_deref()?)) {
        let request =
            Activate { volumes: volume.clone(), mode: ActivationMode::Automatic, allows_partial: false };
        match volumes::perform(root, request) {
            Ok(notices) if notices.is_empty() => {}
            Ok(notices) => warnings.push(notices),
            Err(error) => warnings.push(format!("cannot activate {volume} for its LUN: {error}")),
        }
    }
    Ok(())
}

fn start_target(root: &Root, warnings: &mut Vec<String>) -> Result {
    start_target_daemon(root)?;
    activate_lun_volumes(root, warnings)?;

    // The target may have kept running with older access rules, because systemd continues a restart after a refused stop.
    // The daemon may also still be applying targets.conf, in which case an attempt conflicts with its change.
    let update = || target::apply_targets_conf(root).map_err(refusal);
    let updated = tool::retry(Some(TARGETS_CONF_TIMEOUT), update);

    // An error in one target fails the start, but does not keep the other targets offline.
    target::set_ready(root).map_err(refusal)?;
    updated
}

/// Stops the target unless an initiator is logged in. Its configuration is restored at the next start.
fn stop_target(root: &Root) -> Result {
    target::stop_if_idle(root).map_err(refusal)?;

    tool::retry(Some(TARGET_STOP_TIMEOUT), || match Part::Target.is_running(root)? {
        true => refuse("the target has not stopped; see `plinth status`"),
        false => Ok(()),
    })
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth init-script", args, run)
}

fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let root = t.root.clone();
    let hosts = Hosts::new(t);
    let words = Vec::from_iter(args[1..].iter().map(String::as_str));
    let mut warnings = Vec::new();
    let result = match (words.first().and_then(|service| Part::of(service)), &words[..]) {
        (_, ["-h" | "--help"]) => {
            t.print(USAGE);
            return 0;
        }
        (Some(part), [_, "start"]) => part.start(&root, &hosts, &mut warnings).map(|()| 0),
        (Some(part), [_, "stop"]) => part.stop(&root).map(|()| 0),
        (Some(part), [_, "restart"]) => {
            part.stop(&root).and_then(|()| part.start(&root, &hosts, &mut warnings)).map(|()| 0)
        }
        (Some(Part::Target), [_, "reload"]) => target::apply_targets_conf(&root).map(|()| 0).map_err(refusal),
        (Some(Part::Replicas), [_, "reload"]) => replicas::adjust_all(&root).map(|()| 0).map_err(refusal),
        (Some(part), [service, "status"]) => part.is_running(&root).map(|is_running| {
            t.print(&format!("{service} is {}\n", if is_running { "running" } else { "stopped" }));
            if is_running { 0 } else { EXIT_STOPPED }
        }),
        _ => {
            t.print_stderr(USAGE);
            return 2;
        }
    };

    for warning in warnings {
        t.print_stderr(&format!("{}: warning: {warning}\n", words[0]));
    }
    t.finish(words[0], result.map_err(|error| error.messages().join("\n").into()))
}
