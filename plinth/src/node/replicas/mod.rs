//! Replicated devices (replicator_engine). Like kernel DRBD devices, they exist until they are taken down, so the next daemon
//! recreates them.

use std::fmt;
use std::iter;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use base::root::ROOT_VARIABLE;
use base::{Root, lock};
use clvm_engine::ReplicatedDevice;
use control::Failure;
use prometheus_client::encoding::DescriptorEncoder;
use replicator_conf::request::{DeviceAction, OPERATION, ReplicatorReply, ReplicatorRequest};
use replicator_ctl::handler;
use replicator_engine::api::{self, EventBatch, EventsRequest, ResourceStatus};
use replicator_engine::{CallingProcess, ConfigJournal, PersistedConfig, Replicator};
use replicator_wire::{ConnectionState, DiskState, Role};
use serde_json::Value;
use service::program::Program;

use super::context::{NodeContext, names_of};
use super::control_request::{ControlRequest, answer};
use super::device_users;
use super::status::{DaemonStatus, Problems};
use super::subsystem::{EnablingConfig, Subsystem};
use super::{attachments, target};
use cluster::ClusterWorkerHandle;

mod backlog;
mod cluster;
mod metrics;
mod notify;
mod peers;
mod proc;
pub mod services;

/// The subsystem that runs the replicator.
pub struct Replicas;

/// The directory for divergence snapshots, which hold the data discarded after a split brain.
const DIVERGENCE_SNAPSHOT_DIR: &str = "/var/lib/plinth/kept";
/// The directory that records each disk's revision, which is used to detect a rollback.
const REVISIONS_DIRECTORY: &str = "/var/lib/plinth/replica-revisions";
/// DRBD's configuration files. Even without one, an earlier daemon may have left resources.
const CONFIGURATION: &[&str] = &["/etc/drbd-84.conf", "/etc/drbd-83.conf", "/etc/drbd.conf"];
/// How long a demotion waits for the device's users to close it.
const DEMOTE_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How many trailing bytes of a failed handler's output are logged.
const HANDLER_OUTPUT_BYTES_MAX: usize = 500;
/// The timeout for a handler.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Default)]
struct RunningReplicator {
    replicator: Option<Arc<Replicator>>,
    watch: Option<ClusterWorkerHandle>,
    problems: Vec<String>,
    journal: ConfigJournal,
}

type ReplicasState = Mutex<RunningReplicator>;

/// Runs a drbd.conf handler for a device through `drbdadm HANDLER minor-N`, as the kernel does.
fn run_handler(root: &Root, name: &str, minor: u32) -> Option<i32> {
    let device = format!("minor-{minor}");
    let arguments = ["drbdadm", name, &device];
    let program = Program {
        // This resolves to the running program, even if a package upgrade has replaced its file.
        path: Path::new("/proc/self/exe"),
        arguments: &arguments,
        variables: &[(ROOT_VARIABLE, root.dir().as_os_str()), (handler::NODE_CALLER_VARIABLE, name.as_ref())],
        input: "",
        limit: HANDLER_TIMEOUT,
        output_bytes_max: 1 << 20,
    };
    match program.run() {
        Ok(done) => {
            let said = done.last(HANDLER_OUTPUT_BYTES_MAX);
            if done.status.code() == Some(handler::EXIT_HANDLER_NOT_RUN) {
                tracing::warn!(
                    "block drbd{minor}: no {name} handler is run: {}",
                    ha_conf::fence_agent::plain(said.trim())
                );
                // A handler that could not run does not veto a resync, but has not fenced or unfenced anything either.
                return Some(i32::from(!name.starts_with("before-resync")));
            }
            if !done.status.success() && !said.trim().is_empty() {
                tracing::info!(
                    "block drbd{minor}: {name} helper said: {}",
                    ha_conf::fence_agent::plain(said.trim())
                );
            }
            done.status.code()
        }
        Err(e) => {
            tracing::error!("block drbd{minor}: helper command {name}: {e}");
            None
        }
    }
}

/// The minor to which a request attaches a disk, if it is an attach request.
fn attached_minor(request: &ReplicatorRequest) -> Option<u32> {
    if let ReplicatorRequest::Attach { minor, .. } = request { Some(*minor) } else { None }
}

fn minors_of(replicator: &Replicator, resource: &str) -> Vec<u32> {
    replicator
        .with_persisted_config(|kept| kept.volumes(resource).iter().map(|volume| volume.minor).collect())
}

/// Rejects a demotion if the device is still in use, after a short wait for transient users to close it.
fn reject_demotion_if_open(
    context: &NodeContext,
    replicator: &Replicator,
    request: &ReplicatorRequest,
) -> Option<ReplicatorReply> {
    let minors: Vec<u32> = match request {
        ReplicatorRequest::Device { minor, action: DeviceAction::Secondary } => vec![*minor],
        ReplicatorRequest::Down { resource } => minors_of(replicator, resource),
        _ => return None,
    };
    let all = replicator.view()?;
    let is_primary = |minor: u32| {
        let mut volumes = all.iter().flat_map(|resource| &resource.volumes);
        volumes.any(|volume| volume.minor == minor && volume.state.role == Role::Primary)
    };
    let holder = |minor: &u32| {
        let name = format!("/dev/drbd{minor}");
        let unit = device_users::of(context, &name).into_iter().next();
        let attached = attachments::attached(context).and_then(|attached| attached.in_use(&name));
        let by = attached.or_else(|| unit.map(|unit| format!("is used by {unit}")))?;
        Some((*minor, format!("{name} {by}")))
    };
    let end = Instant::now() + DEMOTE_CLOSE_TIMEOUT;
    loop {
        let (minor, by) = minors.iter().filter(|minor| is_primary(**minor)).find_map(holder)?;
        if Instant::now() >= end {
            let complaint =
                format!("{minor}: State change failed: (-12) Device is held open by someone\n{by}\n");
            return Some(ReplicatorReply {
                code: 11,
                said: String::new(),
                complaint,
                absent: false,
                cause: None,
            });
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The names of the replicated devices whose backing disk is `name`.
pub fn on(context: &NodeContext, name: &str) -> Vec<String> {
    let replicator = lock(&context.state::<ReplicasState>()).replicator.clone();
    let kept = replicator.map(|replicator| replicator.kept()).unwrap_or_default();
    let volumes = kept.resources().flat_map(|(resource, _)| kept.volumes(resource));
    let on_it = volumes.filter(|volume| volume.disk.is_some_and(|(disk, ..)| disk == name));
    on_it.map(|volume| format!("/dev/drbd{}", volume.minor)).collect()
}

/// All replicated devices, for the PV scan.
pub fn stacked(context: &NodeContext) -> Vec<ReplicatedDevice> {
    let replicator = lock(&context.state::<ReplicasState>()).replicator.clone();
    let kept = match replicator {
        Some(replicator) => replicator.kept(),
        // The previous daemon's devices are about to be restored.
        None => PersistedConfig::load(&context.root).ok().flatten().unwrap_or_default(),
    };
    let one = |minor: u32| {
        let passed_over = if kept.is_primary(minor) {
            kept.is_suspended(minor)
                .then(|| format!("its I/O is suspended; `drbdadm resume-io minor-{minor}` resumes it"))
        } else {
            Some("it is in the secondary role, and cannot be read here".to_owned())
        };
        ReplicatedDevice {
            name: format!("/dev/drbd{minor}"),
            below: kept.below(minor).into_iter().flat_map(super::device_users::device_name_aliases).collect(),
            passed_over,
        }
    };
    kept.minors().map(one).collect()
}

/// Detaches the block devices of a resource that is being taken down. They are not in use.
fn let_go(context: &NodeContext, replicator: &Replicator, request: &ReplicatorRequest) {
    let ReplicatorRequest::Down { resource } = request else { return };
    for minor in minors_of(replicator, resource) {
        let name = format!("/dev/drbd{minor}");
        let attached = attachments::attached(context).filter(|a| a.list().iter().any(|one| one.name == name));
        if let Some(Err(e)) = attached.map(|attached| attached.detach(&name, false)) {
            tracing::warn!("{name} stays attached: {e}");
        }
    }
}

/// Notifies the users that are waiting for a device that now has its disk, or for that disk's divergence snapshots.
fn came(context: &NodeContext, replicator: &Replicator, minor: u32) {
    let kept = replicator.list_divergence_snapshots().map(|kept| kept.versions).unwrap_or_default();
    let is_readable = |version: &api::DivergenceSnapshot| version.disk.is_some() || version.is_cut_off;
    let versions = kept.into_iter().filter(is_readable).map(|version| version.device);
    for name in iter::once(format!("/dev/drbd{minor}")).chain(versions) {
        context.state::<target::RunningTarget>().came(&names_of(&context.registry, &name));
        if let Some(attached) = attachments::attached(context) {
            attached.came(&name);
        }
    }
}

impl RunningReplicator {
    fn save(&mut self, root: &Root) {
        let Some(replicator) = &self.replicator else { return };
        let mut change = replicator.with_persisted_config(|kept| self.journal.changes_since_save(kept));
        if let Err(e) = self.journal.save(root, &mut change) {
            tracing::error!("{e}: a daemon that follows this one will not know of the replicated devices");
        }
        for (minor, disk, bytes) in self.journal.disks_of(&change) {
            if let Err(e) = replicator_ctl::save_last_known_size(root, minor, disk, bytes) {
                tracing::error!(
                    "{e}: after {disk} has grown and this machine has crashed, its metadata will not be found"
                );
            }
        }
    }
}

/// The replicator, if it is running.
pub fn replicator(context: &NodeContext) -> Option<Arc<Replicator>> {
    lock(&context.state::<ReplicasState>()).replicator.clone()
}

/// Performs a request from the process `pid`.
pub fn call(
    context: &Arc<NodeContext>,
    request: &ReplicatorRequest,
    pid: i32,
) -> Result<ReplicatorReply, Failure> {
    // Start the replicator on demand, even if there is no configuration file yet.
    Replicas.start(context).map_err(|e| Failure::new("replicator", format!("{e:#}")))?;
    let replicator =
        replicator(context).ok_or_else(|| Failure::new("replicator", "the replicator has ended"))?;
    // The state is not locked here, so other requests are served in the meantime.
    let answered = reject_demotion_if_open(context, &replicator, request).unwrap_or_else(|| {
        let_go(context, &replicator, request);
        let suspends = matches!(
            request,
            ReplicatorRequest::Device { action: DeviceAction::SuspendIo | DeviceAction::ResumeIo, .. }
        );
        replicator.call_on_behalf_of(
            request,
            &if suspends { CallingProcess::of(pid) } else { CallingProcess::default() },
        )
    });
    lock(&context.state::<ReplicasState>()).save(&context.root);
    if let Some(minor) = attached_minor(request).filter(|_| answered.code == 0) {
        came(context, &replicator, minor);
    }
    Ok(answered)
}

fn link(context: &NodeContext) -> Option<Arc<cluster::ReplicaClusterLink>> {
    lock(&context.state::<ReplicasState>()).watch.as_ref().map(|watch| Arc::clone(&watch.link))
}

/// Whether this node has joined the group that decides which replica continues.
pub fn is_in_group(context: &NodeContext) -> bool {
    link(context).is_some_and(|link| link.is_in_group())
}

/// Requests the cluster's verdict before promoting a disconnected secondary, just as a primary does after losing its peer.
pub fn claim(context: &NodeContext, resource: &str) {
    link(context).iter().for_each(|link| link.claim(resource));
}

/// Handles read-only requests. A node without a replicator has no resources.
fn look(context: &NodeContext, question: &mut ControlRequest<'_>) -> Result<Value, Failure> {
    let replicator = lock(&context.state::<ReplicasState>()).replicator.clone();
    let slow = || Failure::new("replicator", "the replicator does not answer in time");
    match question.op {
        api::VIEW => {
            let view = replicator.map_or(Some(Vec::new()), |r| r.view());
            answer(view.ok_or_else(slow)?)
        }
        api::CONFIGURATION => answer(replicator.map(|r| r.kept()).unwrap_or_default()),
        api::LIST_SNAPSHOTS => {
            let kept =
                replicator.map_or(Ok(api::DivergenceSnapshots::default()), |r| r.list_divergence_snapshots());
            answer(kept.map_err(|why| Failure::new("replicator", why))?)
        }
        api::DIFF => {
            let wanted: api::DiffRequest = question.body()?;
            let Some(replicator) = replicator else {
                return Err(Failure::new(
                    "replicator",
                    "this node has no resources; `drbdadm up all` makes them",
                ));
            };
            answer(replicator.written(&wanted).map_err(|why| Failure::new("replicator", why))?)
        }
        _ => {
            let EventsRequest { next, wait_ms } = question.body()?;
            let Some(next) = next else {
                return answer(
                    replicator
                        .map_or(Some(EventBatch::default()), |r| r.initial_state_events())
                        .ok_or_else(slow)?,
                );
            };
            // Keep only the event log, so that a waiting listener does not delay the replicator's shutdown.
            let log = replicator.map(|r| r.news());
            let limit = Duration::from_millis(wait_ms).min(api::EVENTS_POLL_TIMEOUT);
            match log {
                Some(log) => answer(log.read(next, limit)),
                None => {
                    std::thread::sleep(limit.min(Duration::from_secs(1)));
                    answer(EventBatch { next: 0, anew: next > 0, events: Vec::new() })
                }
            }
        }
    }
}

/// Deletes a divergence snapshot, unless it is in use.
fn delete_divergence_snapshot(context: &NodeContext, id: u32) -> Result<Value, Failure> {
    let wrong = |why| Failure::new("replicator", why);
    let replicator = lock(&context.state::<ReplicasState>()).replicator.clone();
    let replicator = replicator.ok_or_else(|| wrong("this node keeps no versions".to_owned()))?;
    let versions = replicator.list_divergence_snapshots().map_err(wrong)?.versions;
    if let Some(version) = versions.iter().find(|version| version.id == id) {
        let name = &version.device;
        let attached = attachments::attached(context).map(|attached| attached.list()).unwrap_or_default();
        if attached.iter().any(|one| one.name == *name) {
            return Err(Failure::new(
                Failure::BUSY,
                format!("{name} is attached; `plinth detach {name}` comes first"),
            ));
        }
        if let Some(unit) = device_users::of(context, name).into_iter().next() {
            return Err(Failure::new(Failure::BUSY, format!("{name} is used by {unit}")));
        }
    }
    answer(replicator.delete_divergence_snapshot(id).map_err(wrong)?)
}

/// A one-line summary of a resource.
fn line(resource: &ResourceStatus) -> String {
    let states = resource.volumes.iter().map(|v| format!("{} {}", v.device, v.state.disk));
    let states: Vec<String> = states.collect();
    let connection = resource.volumes.first().map_or(resource.connection_state(), |v| v.state.connection);
    format!("{}: {}, {connection}, {}", resource.name, resource.role(), states.join(", "))
}

/// What is wrong with a resource, and the command that repairs it.
fn problem(resource: &ResourceStatus) -> String {
    let name = &resource.name;
    let any = |is: fn(&api::VolumeStatus) -> bool| resource.volumes.iter().any(is);
    let advice = if any(|volume| volume.disk_stalled_seconds.is_some()) {
        format!("has a disk that does not answer: check the disk, or run `drbdadm detach --force {name}`")
    } else if any(|volume| volume.state.disk == DiskState::Diskless) {
        format!("has no disk on this node: once the disk works, run `drbdadm attach {name}`")
    } else if resource.connection_state() == ConnectionState::StandAlone {
        format!("is not connected: unless it has a split brain, run `drbdadm connect {name}`")
    } else {
        return format!(
            "{name} is not the same on both nodes, or not connected: `plinth replica explain {name}`"
        );
    };
    format!("{name} {advice}; `plinth replica explain {name}` has the details")
}

impl Subsystem for Replicas {
    fn name(&self) -> &'static str {
        "replicator"
    }

    fn configuration(&self) -> Option<EnablingConfig> {
        Some(EnablingConfig {
            about: "Replicated devices, as DRBD has them",
            is_there: |root| {
                CONFIGURATION.iter().any(|file| root.join(file).exists())
                    || root.join(PersistedConfig::FILE).exists()
            },
            advice: "write /etc/drbd.conf".to_owned(),
        })
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let state = context.state::<ReplicasState>();
        let mut running = lock(&state);
        if running.replicator.is_some() {
            return Ok(());
        }
        let mut watch = ClusterWorkerHandle::new(context);
        let link = Arc::clone(&watch.link);
        let mut minors = Vec::new();
        let root = context.root.clone();
        let helper = Arc::new(move |name: &str, minor: u32| run_handler(&root, name, minor));
        let replicator = Replicator::start(&context.home, &context.registry, helper, link);
        let replicator = Arc::new(replicator.context("the replicator cannot be started")?);
        watch.start(context, &replicator).context("nobody listens to the cluster")?;
        running.watch = Some(watch);
        replicator.set_snapshot_dir(context.root.join(DIVERGENCE_SNAPSHOT_DIR));
        replicator
            .set_revision_dir(context.root.join(REVISIONS_DIRECTORY))
            .context("cannot start the thread that records revisions")?;
        match PersistedConfig::load(&context.root) {
            Ok(None) => {}
            Ok(Some(found)) => {
                running.problems = replicator.restore(&found);
                minors = found.requests.iter().filter_map(attached_minor).collect();
            }
            Err(e) => running.problems = vec![format!("{e}: `drbdadm up all` makes the devices again")],
        }
        running.problems.iter().for_each(|problem| tracing::error!("replicator: {problem}"));
        let of = Arc::downgrade(context);
        let keep = move || {
            if let Some(context) = of.upgrade() {
                lock(&context.state::<ReplicasState>()).save(&context.root);
            }
        };
        if let Err(e) = replicator.follow_peer_resizes(keep) {
            tracing::error!("{e}: a device whose peer grows needs `drbdadm resize` on this node, too");
        }
        if let Err(e) = proc::keep(&context.root, &replicator) {
            tracing::error!("{}: {e}: programs that read /proc/drbd find nothing", proc::FILE);
        }
        running.replicator = Some(Arc::clone(&replicator));
        // The disks may have grown since the last save.
        running.save(&context.root);
        drop(running);
        minors.into_iter().for_each(|minor| came(context, &replicator, minor));
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        lock(&context.state::<ReplicasState>()).replicator.is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        &[
            OPERATION,
            api::VIEW,
            api::EVENTS,
            api::CONFIGURATION,
            api::DIFF,
            api::LIST_SNAPSHOTS,
            api::DROP_SNAPSHOT,
        ]
    }

    fn views(&self) -> &'static [&'static str] {
        &[api::VIEW, api::EVENTS, api::DIFF, api::LIST_SNAPSHOTS]
    }

    fn answer(
        &self,
        context: &Arc<NodeContext>,
        question: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        if question.op == api::DROP_SNAPSHOT {
            let api::DropSnapshotRequest { id } = question.body()?;
            return delete_divergence_snapshot(context, id);
        }
        if question.op != OPERATION {
            return look(context, question);
        }
        let request = question.body()?;
        services::guard_promotion(context, &request).map_err(|why| Failure::new("replicator", why))?;
        answer(call(context, &request, question.pid)?)
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let state = context.state::<ReplicasState>();
        let (replicator, lost) = {
            let running = lock(&state);
            (running.replicator.clone(), running.problems.clone())
        };
        problems.lost.extend(lost.iter().map(|p| format!("a replicated device is not there: {p}")));
        let Some(all) = replicator.map_or(Some(Vec::new()), |r| r.view()) else {
            let problem =
                "the replicator does not respond; if this persists, run `systemctl restart plinthd`";
            return problems.missing.push(problem.into());
        };
        let lines: Vec<String> = all.iter().map(line).collect();
        if !lines.is_empty() {
            status.more.insert("Replicas".to_owned(), lines);
        }
        let unwell = all.iter().filter(|resource| !resource.is_well());
        problems.missing.extend(unwell.map(problem));
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let state = context.state::<ReplicasState>();
        let replicator = lock(&state).replicator.clone();
        let all = replicator.and_then(|r| r.view()).unwrap_or_default();
        metrics::write(&all, &mut encoder)
    }

    fn stop(&self, context: &NodeContext, limit: Duration) {
        let state = context.state::<ReplicasState>();
        let (watch, replicator) = {
            let mut running = lock(&state);
            if let Err(e) = running.journal.close(&context.root) {
                tracing::error!("{e}: a daemon of an older release will not know of all replicated devices");
            }
            (running.watch.take(), running.replicator.take())
        };
        // Stop the watch first, because it needs the replicator to demote the clustered devices.
        watch.into_iter().for_each(ClusterWorkerHandle::stop);
        if let Some(replicator) = replicator {
            replicator.stand_down(limit / 2);
        }
    }
}
