//! The agent that manages a replicated resource's role. It runs either as a promotable clone or as rgmanager's `drbd` resource, which
//! is primary whenever it is started.
//!
//! If the nodes lose their connection, the cluster decides which node continues, regardless of `fencing` in drbd.conf. A secondary
//! therefore knows when it has missed writes, and is then never promoted. Only the service manager changes the role: the replicator
//! does not become primary again automatically.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::shell_command;
use clvm_api::helper::{Activate, ActivationMode, Volumes};
use ha_conf::rm::{Operation, Score};
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
use replicator_engine::api::{ResourceStatus, VolumeStatus};
use replicator_engine::cluster::ServiceFencing;
use replicator_engine::daemon::services::{self, DEFAULT_DRBD_CONF, RGMANAGER_AGENT};
use replicator_engine::daemon::{HostError, PeerError, ReplicaHost, ReplicaManager};
use replicator_engine::local::agent::score::PromotionScore;
use replicator_engine::local::agent::{ServiceReplica, link_to};
use replicator_formats::conf::VolumeSection;
use replicator_formats::conf::options::Fencing;
use replicator_formats::conf::request::{DeviceAction, OptionChanges, ReplicatorRequest};
use replicator_formats::wire::{ConnectionState, DiskState, Role};
use runtime::control::{self, Failure};
use tool::ocf::OcfError;

use super::hung_disks::{StopSupervisor, open_until, reattach_later};
use super::{TargetHost, error, parameters};

/// How long to wait for the disks of a backing volume.
const BACKING_VOLUME_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a monitor waits for a disk that was missing.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(5);
/// The poll interval for an imminent state change.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The retry delay after a rejected request.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for the resync after reconnecting to enable fencing.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a step of a role change failed.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Replicator(#[from] Failure),
    /// The error output of the replicator's reply.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Detach(HostError),
    #[error("{}: {cause}", .link.display())]
    Unlink { link: PathBuf, cause: std::io::Error },
}

struct ReplicaAgent<'a> {
    host: &'a Arc<dyn TargetHost>,
    replica: ServiceReplica,
    /// The path of drbd.conf.
    file: &'a str,
    /// Whether the call is a probe: the first monitor, which finds resources that were set up by hand.
    is_probe: bool,
    started: Instant,
    /// The deadline. It is early enough to report a failure before the service manager times out.
    until: Instant,
}

/// Runs an agent call.
pub fn run(host: &Arc<dyn TargetHost>, call: &AgentCall) -> Result<AgentOutcome, AgentOutcome> {
    let mut variables: std::collections::BTreeMap<String, String> = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect();
    variables
        .extend(call.parameters.iter().map(|(name, value)| (format!("OCF_RESKEY_{name}"), value.clone())));
    variables
        .extend(call.meta.iter().map(|(name, value)| (format!("OCF_RESKEY_CRM_meta_{name}"), value.clone())));

    if let Some(name) =
        parameters::parameter_value(call, "resource").filter(|_| call.agent == RGMANAGER_AGENT)
    {
        variables.insert("OCF_RESKEY_drbd_resource".into(), name.into());
    }

    let replica =
        match (ServiceReplica::read(host.root(), call.operation.as_str(), variables), call.operation) {
            (Ok(replica), _) => replica,
            // With invalid parameters, the resource can never have been started.
            (Err(_), Operation::Stop) => return Ok(AgentOutcome::of(OcfCode::Ok)),
            (Err(OcfError(code, reason)), _) => {
                return Err(AgentOutcome::because(OcfCode::of(code as i32), &reason));
            }
        };

    let started = Instant::now();
    let file = parameters::parameter_value(call, "drbdconf").unwrap_or(DEFAULT_DRBD_CONF);
    let agent = ReplicaAgent {
        host,
        replica,
        file,
        is_probe: call.operation == Operation::Monitor && call.interval_ms == 0,
        started,
        until: started + Duration::from_millis(call.timeout_ms / 10 * 9),
    };

    let result = match (call.agent == RGMANAGER_AGENT, call.operation) {
        (true, Operation::Start) => agent.up().and_then(|()| agent.promote()),
        (true, Operation::Stop) | (false, Operation::Demote) => agent.demote(),
        (true, Operation::Monitor) => agent
            .monitor()
            .map(|code| if code == OcfCode::Promoted { OcfCode::Ok } else { OcfCode::NotRunning }),
        (true, _) => Err(AgentOutcome::of(OcfCode::Unimplemented)),
        (false, Operation::Start) => agent.demote().and_then(|code| agent.up().map(|()| code)),
        (false, Operation::Stop) => agent.stop(),
        (false, Operation::Promote) => agent.promote(),
        (false, Operation::Monitor) => agent.monitor(),
        (false, _) => Err(AgentOutcome::of(OcfCode::Unimplemented)),
    };

    let running = if call.agent == RGMANAGER_AGENT { OcfCode::Ok } else { OcfCode::Promoted };

    // If a probe finds the replica already primary, no promotion follows, so attach its block devices here.
    if agent.is_probe
        && result == Ok(running)
        && agent.replica.attaches()
        && let Err(failed) = agent.attach()
    {
        tracing::warn!(resource = %agent.replica.name(), error = %failed.reason, "cannot attach the block devices of a primary drbd resource");
    }

    let outcome = result.map_or_else(|failed| failed, AgentOutcome::of);
    Ok(if call.agent == RGMANAGER_AGENT {
        outcome
    } else {
        AgentOutcome { promotion: agent.score(), ..outcome }
    })
}

/// Parses a name from DRBD's udev rules into a resource and a volume number.
fn parse_by_res_path(path: &str) -> Option<(&str, u16)> {
    let name = path.strip_prefix("/dev/drbd/by-res/")?;
    name.split_once('/').map_or(Some((name, 0)), |(name, number)| Some((name, number.parse().ok()?)))
}

/// Returns `call` with any `/dev/drbd/by-res` name in `path` replaced by the device's name.
pub fn with_device(replicas: &ReplicaManager, call: &AgentCall) -> Result<AgentCall, AgentOutcome> {
    let mut call = call.clone();
    for (_, path) in call.parameters.iter_mut().filter(|(name, _)| name == "path") {
        let Some((name, number)) = parse_by_res_path(path.trim()) else { continue };
        let resources = replicas.replicator().and_then(|replicator| replicator.view());
        let volumes = resources.into_iter().flatten().filter(|r| r.name == name).flat_map(|r| r.volumes);
        let device = volumes.filter(|volume| volume.number == number).map(|volume| volume.device).next();

        *path = device.ok_or_else(|| {
            error(format!("{path}: volume {number} of resource {name} is not up on this node"))
        })?;
    }

    Ok(call)
}

fn all_volumes(resource: &ResourceStatus, predicate: impl Fn(&VolumeStatus) -> bool) -> bool {
    resource.volumes.iter().all(predicate)
}

fn is_connected(resource: &ResourceStatus) -> bool {
    all_volumes(resource, |v| v.state.connection >= ConnectionState::Connected)
}

fn no_reply() -> AgentOutcome {
    AgentOutcome::because(OcfCode::TimedOut, "the replicator is not responding")
}

impl ReplicaAgent<'_> {
    /// The resource's current state, or `None` if it is not up.
    fn status(&self) -> Result<Option<ResourceStatus>, AgentOutcome> {
        let Some(replicator) = self.host.replicas().replicator() else { return Ok(None) };
        let all = replicator.view().ok_or_else(no_reply)?;
        Ok(all.into_iter().find(|r| r.name == self.replica.name() && !r.volumes.is_empty()))
    }

    fn score(&self) -> Option<Score> {
        match self.status().ok()?.map_or(PromotionScore::None, |resource| self.replica.score(&resource)) {
            PromotionScore::Is(points) => Some(Score::new(points.into())),
            PromotionScore::None => Some(Score::NEVER),
            PromotionScore::Unchanged => None,
        }
    }

    /// Runs a step that waits for the disks or the peer.
    fn supervised<T>(&self, step: impl FnOnce() -> T) -> T {
        let _supervisor = StopSupervisor::start(self.host, self.replica.name(), self.started..self.until);
        step()
    }

    fn request(&self, request: &ReplicatorRequest) -> Result<(), StepError> {
        let replica_host: Arc<dyn ReplicaHost> = Arc::<dyn TargetHost>::clone(self.host);
        let reply =
            self.supervised(|| replicator_engine::daemon::handle_request(&replica_host, request, 0))?;
        if reply.code == 0 { Ok(()) } else { Err(StepError::Refused(reply.stderr)) }
    }

    fn apply_to_volumes(&self, resource: &ResourceStatus, action: &DeviceAction) -> Result<(), StepError> {
        let apply = |v: &VolumeStatus| {
            self.request(&ReplicatorRequest::Device { minor: v.minor, action: action.clone() })
        };
        resource.volumes.iter().try_for_each(apply)
    }

    /// Sleeps for `time`, or fails with `reason` if that would pass the deadline.
    fn pause(&self, time: Duration, reason: impl Display) -> Result<(), AgentOutcome> {
        if Instant::now() + time >= self.until {
            return Err(error(format!("{}: {reason}", self.replica.name())));
        }

        std::thread::sleep(time);
        Ok(())
    }

    /// Whether the peer is a node of this cluster.
    fn has_cluster_peer(&self) -> Result<bool, PeerError> {
        services::has_cluster_peer(&**self.host, self.replica.name(), self.file)
    }

    /// Marks the resource as a service. Returns whether fencing is on, which means that the cluster decides which replica continues.
    /// Fencing is on if `has_peer` is set, or if a connection attempt has identified the peer as a cluster node.
    fn enable_fencing(&self, has_peer: bool) -> Result<bool, AgentOutcome> {
        let name = self.replica.name();
        let Some(replicator) = self.host.replicas().replicator() else { return Ok(false) };
        match replicator.mark_as_service(name, has_peer).ok_or_else(no_reply)? {
            ServiceFencing::Off if has_peer => {
                return Err(error(format!(
                    "{name} has two primaries without fencing, because they connected before cluster.conf named them; \
                     run `{}` on both nodes",
                    shell_command!("drbdadm down {}", name)
                )));
            }
            ServiceFencing::Off => return Ok(false),
            ServiceFencing::On => {}
            ServiceFencing::Reconnecting => {
                let until = self.until.min(Instant::now() + RECONNECT_TIMEOUT);
                let is_synced =
                    |r: &ResourceStatus| all_volumes(r, |v| v.state.connection == ConnectionState::Connected);
                while Instant::now() < until && self.status()?.is_some_and(|r| !is_synced(&r)) {
                    std::thread::sleep(POLL_INTERVAL * 5);
                }
            }
        }

        // Marking the resource already enables fencing. Set the option too, so that `drbdsetup show` reports it.
        let lacks_fencing = |disk: &(_, _, &replicator_formats::conf::options::DiskOptions)| {
            disk.2.fencing != Fencing::ResourceAndStonith
        };
        let config = replicator.persisted_config();
        for volume in
            config.volumes(name).into_iter().filter(|volume| volume.disk.as_ref().is_some_and(lacks_fencing))
        {
            let settings = vec![("fencing".to_owned(), "resource-and-stonith".to_owned())];
            let changes = OptionChanges { set_defaults: false, settings };
            self.request(&ReplicatorRequest::DiskOptions { minor: volume.minor, changes }).map_err(error)?;
        }

        Ok(true)
    }

    /// Activates and attaches the backing disks that are logical volumes, because neither state survives a daemon restart. If
    /// that fails, `drbdadm adjust` reports the missing disk.
    fn activate_backing_volumes(&self, volumes: &[VolumeSection]) {
        for disk in volumes.iter().map(|volume| volume.disk.as_str()) {
            let Some(volume) = Volumes::at(disk).filter(|_| !Path::new(disk).exists()) else { continue };

            if let Err(reason) = tool::retry(Some(BACKING_VOLUME_TIMEOUT), || self.provide(disk, &volume)) {
                tracing::warn!(resource = %self.replica.name(), %disk, error = %reason, "cannot provide the backing disk of a drbd resource");
            }
        }
    }

    /// Attaches a volume, after activating it if necessary.
    fn provide(&self, disk: &str, volume: &Volumes) -> Result<(), String> {
        if self.host.attach(disk).is_ok() {
            return Ok(());
        }

        let request =
            Activate { volumes: volume.clone(), mode: ActivationMode::Exclusive, allows_partial: false };
        let limit = self.until.saturating_duration_since(Instant::now()) / 2;
        let notices = clvm_api::helper::call(Path::new("/proc/self/exe"), self.host.root(), request, limit)
            .map_err(|error| error.to_string())?;

        self.host.attach(disk).map(drop).map_err(|error| format!("{error}. {notices}"))
    }

    /// Tries to attach the disks of these volumes, and remembers those that are still missing.
    fn attach_missing_disks(&self, resource: &ResourceStatus, mut numbers: Vec<u16>) {
        let name = self.replica.name();

        numbers.retain(|number| {
            let is_diskless =
                resource.volumes.iter().any(|volume| volume.number == *number && volume.disk.is_none());
            let attach = || {
                let (host, resource, file) = (Arc::clone(self.host), name.to_owned(), self.replica.file());
                let volume = *number;
                let open = move || host.attach_replica_disk(&resource, volume, file);

                open_until(self.until.min(Instant::now() + ATTACH_TIMEOUT), open).inspect_err(
                    |error| tracing::debug!(resource = %name, volume = number, %error, "the disk is still missing"),
                )
            };

            is_diskless && attach().is_err()
        });
        reattach_later(&**self.host, name, numbers);
    }

    fn take_missing_disks(&self) -> Vec<u16> {
        base::lock(&self.host.agent_state().missing_disks).remove(self.replica.name()).unwrap_or_default()
    }

    /// Continues a start that has failed at one of several disks. The others may have the only current copies of their volumes.
    fn up_degraded(&self, failure: &anyhow::Error) -> Result<(), AgentOutcome> {
        let name = self.replica.name();
        let lacks_disk = |r: &ResourceStatus| r.volumes.len() > 1 && !all_volumes(r, |v| v.disk.is_some());
        let resource = self.status()?.filter(lacks_disk).ok_or_else(|| error(failure))?;

        self.attach_missing_disks(&resource, resource.volumes.iter().map(|volume| volume.number).collect());
        let resource =
            self.status()?.filter(|r| !all_volumes(r, |v| v.disk.is_none())).ok_or_else(|| error(failure))?;
        tracing::error!(resource = %name, error = %failure, "starting without some of the disks");

        if resource.connection.is_none() {
            self.host.connect_replica(name, self.replica.file()).map_err(error)?;
        }

        Ok(())
    }

    /// Brings the resource up with its disks and connection. Then waits briefly for the peer, because the peer's state determines
    /// whether the local data is current.
    fn up(&self) -> Result<(), AgentOutcome> {
        let is_up = |r: &ResourceStatus| r.connection.is_some() && all_volumes(r, |v| v.disk.is_some());
        if !self.status()?.is_some_and(|r| is_up(&r)) {
            let volumes = self
                .replica
                .volumes()
                .map_err(|reason| AgentOutcome::because(OcfCode::NotInstalled, &reason.to_string()))?;

            // drbdadm needs the daemon's control socket, and the daemon may still be starting.
            while control::ControlClient::connect(self.host.root()).is_err() {
                self.pause(RETRY_DELAY, "the daemon's control socket is not responding")?;
            }

            self.activate_backing_volumes(&volumes);
            let (host, name, file) =
                (Arc::clone(self.host), self.replica.name().to_owned(), self.replica.file());
            open_until(self.until, move || host.adjust_replica(&name, file))
                .or_else(|failure| self.up_degraded(&failure))?;
        }

        let config = self.host.replicas().config();
        let allows_two_primaries =
            config.connection(self.replica.name()).is_some_and(|c| c.options.allow_two_primaries);
        if self.replica.primaries_max() > 1 && !allows_two_primaries {
            let reason = format!(
                "promoted-max is 2, but {} does not set allow-two-primaries in drbd.conf",
                self.replica.name()
            );
            return Err(AgentOutcome::because(OcfCode::NotConfigured, &reason));
        }

        self.enable_fencing(false)?;
        let until = self.until.min(self.started + self.replica.peer_wait_timeout());

        // After a forced split brain, each disk says that the other is outdated. Only a connection shows that, so a peer that is
        // running is always worth the wait.
        let is_identified = matches!(self.has_cluster_peer(), Ok(true));
        let can_run_alone = |r: &ResourceStatus| {
            !(is_identified && self.host.replicas().is_peer_member(self.replica.name()))
                && all_volumes(r, |v| {
                    v.state.disk == DiskState::UpToDate && v.state.peer_disk <= DiskState::Outdated
                })
        };

        while Instant::now() < until
            && self.status()?.is_some_and(|r| !is_connected(&r) && !can_run_alone(&r))
        {
            std::thread::sleep(POLL_INTERVAL * 5);
        }
        Ok(())
    }

    fn promote(&self) -> Result<OcfCode, AgentOutcome> {
        let name = self.replica.name();
        let status = || self.status()?.ok_or_else(|| error(format!("{name} was not started")));

        // An unreachable peer that cannot be identified may have newer data.
        let was_connected = is_connected(&status()?);
        let has_peer =
            self.has_cluster_peer().or_else(|reason| if was_connected { Ok(false) } else { Err(reason) });
        let has_fencing = self.enable_fencing(has_peer.map_err(error)?)?;
        let mut claimed: Option<Instant> = None;

        loop {
            let r = status()?;
            if all_volumes(&r, |v| v.state.role == Role::Primary) {
                break;
            }

            let is_negotiating = !all_volumes(&r, |v| {
                v.state.connection != ConnectionState::WFReportParams
                    && v.state.disk != DiskState::Negotiating
            });

            let is_unknown =
                !is_connected(&r) && !all_volumes(&r, |v| v.state.peer_disk <= DiskState::Outdated);

            if is_negotiating {
                self.pause(POLL_INTERVAL, "the nodes are still negotiating whose data is current")?;
            } else if let Some(old) =
                r.volumes.iter().find(|v| ![v.state.disk, v.state.peer_disk].contains(&DiskState::UpToDate))
            {
                let state = old.state.disk;
                return Err(error(format!(
                    "{name} is {state} on this node, and the peer may have newer data; see `{}`",
                    shell_command!("plinth replica explain {}", name)
                )));
            } else if r.peer_role() == Role::Primary && self.replica.primaries_max() == 1 {
                // A dead peer appears as primary until the cluster reports its failure to the replicator. That report arrives together
                // with the service manager's order to promote.
                self.pause(POLL_INTERVAL, "the peer is primary")?;
            } else if has_fencing && is_unknown {
                if claimed.is_none_or(|at| at.elapsed() > RETRY_DELAY) {
                    self.host.replicas().claim(name);
                    claimed = Some(Instant::now());
                }
                self.pause(POLL_INTERVAL, "the cluster has not confirmed that the peer is fenced")?;
            } else if let Err(reason) = self.apply_to_volumes(&r, &DeviceAction::Primary { force: false }) {
                self.pause(RETRY_DELAY, reason)?;
            }
        }

        if self.replica.attaches() {
            self.attach()?;
        }

        Ok(OcfCode::Ok)
    }

    /// Attaches the volumes as block devices of the host, under the names in drbd.conf.
    fn attach(&self) -> Result<(), AgentOutcome> {
        if !self.host.can_attach() {
            return Err(error("block devices cannot be attached on this node"));
        }

        for volume in self.replica.volumes().map_err(error)? {
            let device = volume.device.path();
            let path = self.supervised(|| self.host.attach(&device)).map_err(|e| {
                error(format!("cannot attach {device}: {e}; set attach_devices=false to skip this step"))
            })?;
            let link = self.host.root().join(&device);

            link_to(&link, &path).map_err(|e| error(format!("{}: {e}", link.display())))?;
        }

        Ok(())
    }

    fn detach(&self, resource: &ResourceStatus) -> Result<(), StepError> {
        if !self.host.can_attach() {
            return Ok(());
        }

        for VolumeStatus { device, .. } in &resource.volumes {
            if self.host.is_attached(device) {
                self.supervised(|| self.host.detach(device)).map_err(StepError::Detach)?;
            }

            let link = self.host.root().join(device);
            if link.is_symlink() {
                std::fs::remove_file(&link).map_err(|cause| StepError::Unlink { link, cause })?;
            }
        }

        Ok(())
    }

    /// Demotes the resource. A secondary is demoted too, because it may be waiting to become primary again.
    fn demote(&self) -> Result<OcfCode, AgentOutcome> {
        while let Some(r) = self.status()? {
            match self.detach(&r).and_then(|()| self.apply_to_volumes(&r, &DeviceAction::Secondary)) {
                Ok(()) => break,
                Err(reason) => self.pause(RETRY_DELAY, reason)?,
            }
        }
        Ok(OcfCode::Ok)
    }

    fn stop(&self) -> Result<OcfCode, AgentOutcome> {
        self.demote()?;
        self.take_missing_disks();

        let resource = self.replica.name().to_owned();
        let config = || self.host.replicas().config();
        while config().resources().any(|(name, _)| name == resource) {
            if let Err(reason) = self.request(&ReplicatorRequest::Down { resource: resource.clone() }) {
                self.pause(RETRY_DELAY, reason)?;
            }
        }
        Ok(OcfCode::Ok)
    }

    fn monitor(&self) -> Result<OcfCode, AgentOutcome> {
        // Connection attempts and promotions identify the peer too, so a recurring monitor need not resolve names.
        let identify_peer = || {
            self.is_probe
                && self.has_cluster_peer().unwrap_or_else(|reason| {
                    tracing::warn!(resource = %self.replica.name(), error = %reason, "cannot identify the peer of a drbd resource");
                    false
                })
        };
        let Some(r) = self.status()? else {
            // Identify the peer although the resource is down. A disconnected primary needs this node's consent to continue, and a
            // group member consents only for resources whose peer it has identified.
            if self.host.replicas().is_in_group() {
                identify_peer();
            }
            return Ok(OcfCode::NotRunning);
        };
        self.enable_fencing(identify_peer())?;
        self.attach_missing_disks(&r, self.take_missing_disks());

        if r.role() == Role::Primary {
            return Ok(OcfCode::Promoted);
        }
        let config = self.host.replicas().config();
        if !all_volumes(&r, |v| !config.is_primary(v.minor)) {
            // The replica was primary until the daemon exited or the replica demoted itself. Demote it explicitly. Otherwise, it would
            // become primary again as soon as the peer allowed it.
            self.apply_to_volumes(&r, &DeviceAction::Secondary).map_err(error)?;
        }
        Ok(OcfCode::Ok)
    }
}
