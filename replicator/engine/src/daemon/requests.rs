//! Handles the replicator's control socket operations.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::shell_command;
use replicator_formats::conf::request::{DeviceAction, ReplicatorReply, ReplicatorRequest};
use replicator_formats::wire::Role;
use runtime::control::{ControlRequest, Failure, Operation};
use serde_json::Value;

use crate::api::{
    self, DiffRequest, DivergedWrites, DivergenceSnapshots, EventBatch, EventsRequest, REPLICATOR_FAILURE, op,
};
use crate::daemon::devices::device_name;
use crate::daemon::host::{DaemonServices, HostError};
use crate::daemon::manager::{ReplicaHost, attached_minor, start};
use crate::daemon::services;
use crate::{CallingProcess, DivergenceError, Replicator};

/// The operations that [`serve`] handles.
pub const OPERATIONS: &[&str] = &[
    op::Request::NAME,
    op::View::NAME,
    op::Events::NAME,
    op::Configuration::NAME,
    op::Diff::NAME,
    op::ListSnapshots::NAME,
    op::DropSnapshot::NAME,
    op::Integrity::NAME,
];
/// The operations that change nothing and reveal no secrets.
pub const READ_ONLY_OPERATIONS: &[&str] =
    &[op::View::NAME, op::Events::NAME, op::Diff::NAME, op::ListSnapshots::NAME];
/// How long a demotion waits for the device's users to close it.
const DEMOTE_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a command waits for its block devices.
const BLOCK_DEVICE_TIMEOUT: Duration = Duration::from_secs(15);

fn failure(message: impl std::fmt::Display) -> Failure {
    Failure::new(REPLICATOR_FAILURE, message)
}

fn timeout() -> Failure {
    failure("timed out waiting for the replicator")
}

/// Handles one of [`OPERATIONS`]. A node without a replicator has no resources.
pub fn serve(host: &Arc<dyn ReplicaHost>, request: &mut ControlRequest<'_>) -> Result<Value, Failure> {
    let replicas = host.replicas();
    match request.op {
        op::Request::NAME => request.serve::<op::Request>(|body, request| {
            host.check_command(&body).map_err(failure)?;
            services::guard_promotion(&**host, &body).map_err(failure)?;
            handle_command(host, &body, request.pid)
        }),
        op::View::NAME => request.serve::<op::View>(|(), _| replicas.view().ok_or_else(timeout)),
        op::Events::NAME => request.serve::<op::Events>(|body, _| events(replicas.replicator(), body)),
        op::Configuration::NAME => request.serve::<op::Configuration>(|(), _| Ok(replicas.config())),
        op::Diff::NAME => request.serve::<op::Diff>(|body, _| diff(replicas.replicator(), &body)),
        op::ListSnapshots::NAME => request.serve::<op::ListSnapshots>(|(), _| {
            let replicator = replicas.replicator();
            replicator
                .map_or(Ok(DivergenceSnapshots::default()), |r| r.list_divergence_snapshots())
                .map_err(failure)
        }),
        op::Integrity::NAME => request.serve::<op::Integrity>(|(minor, action), _| {
            let replicator = replicas.replicator().ok_or_else(|| failure("the replicator is not running"))?;
            replicator.integrity(minor, action).map_err(failure)
        }),
        op::DropSnapshot::NAME => {
            request.serve::<op::DropSnapshot>(|body, _| delete_divergence_snapshot(&**host, body.id))
        }
        _ => Err(request.unknown()),
    }
}

/// Performs a request from a command with the process ID `pid`, and waits until the block devices match the result.
fn handle_command(
    host: &Arc<dyn ReplicaHost>,
    request: &ReplicatorRequest,
    pid: i32,
) -> Result<ReplicatorReply, Failure> {
    let promoted = promoted_minor(request);
    if let Some(minor) = promoted {
        host.replicas().devices.set_promoted_by_agent(minor, false);
    }

    let (reply, minors) = perform(host, request, pid)?;
    let Some(automatic) = host.automatic_devices().filter(|_| !minors.is_empty()) else { return Ok(reply) };

    if let Some(minor) = promoted.filter(|_| reply.code == 0) {
        automatic.renew(&device_name(minor));
    }

    let names: Vec<String> = minors.into_iter().map(device_name).collect();
    automatic.settle(|name| names.iter().any(|other| other == name), BLOCK_DEVICE_TIMEOUT);
    Ok(reply)
}

/// Performs a request from the built-in resource agent. A promotion creates no block device, so that it adds nothing to a failover.
pub fn handle_request(
    host: &Arc<dyn ReplicaHost>,
    request: &ReplicatorRequest,
    pid: i32,
) -> Result<ReplicatorReply, Failure> {
    if let Some(minor) = promoted_minor(request) {
        host.replicas().devices.set_promoted_by_agent(minor, true);
    }
    perform(host, request, pid).map(|(reply, _)| reply)
}

fn promoted_minor(request: &ReplicatorRequest) -> Option<u32> {
    match request {
        ReplicatorRequest::Device { minor, action: DeviceAction::Primary { .. } } => Some(*minor),
        _ => None,
    }
}

/// The devices whose names, role, size or disk a request can change.
fn affected_minors(replicator: &Replicator, request: &ReplicatorRequest) -> Vec<u32> {
    use DeviceAction::{NewCurrentUuid, Primary, Resize, Secondary};
    match request {
        ReplicatorRequest::NewMinor { minor, .. }
        | ReplicatorRequest::DelMinor { minor, .. }
        | ReplicatorRequest::Attach { minor, .. }
        | ReplicatorRequest::Detach { minor, .. }
        | ReplicatorRequest::Device {
            minor,
            action: Primary { .. } | Secondary | Resize { .. } | NewCurrentUuid { .. },
        } => {
            vec![*minor]
        }
        ReplicatorRequest::Down { resource } | ReplicatorRequest::AutoPromote { resource, .. } => {
            minors_of(replicator, resource)
        }
        _ => Vec::new(),
    }
}

/// Performs a request, and returns the reply with the affected minors.
fn perform(
    host: &Arc<dyn ReplicaHost>,
    request: &ReplicatorRequest,
    pid: i32,
) -> Result<(ReplicatorReply, Vec<u32>), Failure> {
    // Start the replicator on demand, even if there is no configuration file yet.
    start(host).map_err(|e| failure(format!("{e:#}")))?;
    let replicas = host.replicas();
    let replicator = replicas.replicator().ok_or_else(|| failure("the replicator has stopped"))?;
    let minors = affected_minors(&replicator, request);
    revoke_users_of_former_device(&**host, &replicator, request).map_err(failure)?;

    let is_primary = |minor: &u32| replicator.with_persisted_config(|config| config.is_primary(*minor));
    let primaries: Vec<u32> = minors.iter().copied().filter(is_primary).collect();

    // The manager's lock is not held here, so other requests are served in the meantime.
    let call = || {
        reject_demotion_if_open(&**host, &replicator, request).unwrap_or_else(|| {
            detach_before_down(&**host, &replicator, request);
            let suspends = matches!(
                request,
                ReplicatorRequest::Device { action: DeviceAction::SuspendIo | DeviceAction::ResumeIo, .. }
            );

            replicator.call_on_behalf_of(
                request,
                &if suspends { CallingProcess::of(pid) } else { CallingProcess::default() },
            )
        })
    };

    let services: Arc<dyn DaemonServices> = Arc::<dyn ReplicaHost>::clone(host);
    let reply = replicas.role_workers.around_request(&services, &replicator, request, call);
    replicas.slot.save(host.root());

    for device in primaries.into_iter().filter(|minor| !is_primary(minor)).map(device_name) {
        if let Err(e) = host.revoke_stacked(&device) {
            tracing::error!(%device, error = %e, "cannot detach the volumes on the demoted device");
        }
    }

    for &minor in &minors {
        if !matches!(request, ReplicatorRequest::Device { .. }) {
            replicas.devices.update_aliases(&**host, &replicator, minor);
        }
        replicas.devices.update_offer(&**host, &replicator, minor);
    }

    for automatic in host.automatic_devices().iter() {
        automatic.end_holds();
    }

    let reply = reply
        .map_err(|e| failure(format!("cannot start the thread that changes the resource's role: {e}")))?;
    if let Some(minor) = attached_minor(request).filter(|_| reply.code == 0) {
        replicas.notifier.disk_appeared(&**host, &replicator, minor);
    }

    Ok((reply, minors))
}

/// Before a device is created, removes the block devices that remain from an earlier one that could not be restored. Nothing shows
/// whether their cached data is still valid.
fn revoke_users_of_former_device(
    host: &dyn ReplicaHost,
    replicator: &Replicator,
    request: &ReplicatorRequest,
) -> Result<(), HostError> {
    if let ReplicatorRequest::NewMinor { minor, .. } = *request
        && replicator.with_persisted_config(|config| config.resource_of(minor).is_none())
    {
        host.revoke_attachment(&device_name(minor))?;
        host.revoke_stacked(&device_name(minor))?;
    }
    Ok(())
}

fn minors_of(replicator: &Replicator, resource: &str) -> Vec<u32> {
    replicator
        .with_persisted_config(|config| config.volumes(resource).iter().map(|volume| volume.minor).collect())
}

/// Rejects a demotion if the device is still in use, after a short wait for transient users to close it. Otherwise
/// removes the automatic block devices, and holds them.
fn reject_demotion_if_open(
    host: &dyn ReplicaHost,
    replicator: &Replicator,
    request: &ReplicatorRequest,
) -> Option<ReplicatorReply> {
    let minors: Vec<u32> = match request {
        ReplicatorRequest::Device { minor, action: DeviceAction::Secondary } => vec![*minor],
        ReplicatorRequest::Down { resource } => minors_of(replicator, resource),
        _ => return None,
    };

    let resources = replicator.view()?;

    // The demotion of a volume that is waiting to become primary again applies to all such volumes of its resource.
    let mut resuming = resources.iter().map(|resource| {
        resource.volumes.iter().filter(|v| v.is_resuming_primary).map(|v| v.minor).collect::<Vec<_>>()
    });
    let minors = resuming
        .find(|all| !minors.is_empty() && minors.iter().all(|minor| all.contains(minor)))
        .unwrap_or(minors);

    let is_primary = |minor: u32| {
        let mut volumes = resources.iter().flat_map(|resource| &resource.volumes);
        volumes.any(|volume| {
            volume.minor == minor && (volume.state.role == Role::Primary || volume.is_resuming_primary)
        })
    };

    let holder = |minor: &u32| {
        let name = device_name(*minor);
        let user = host.device_user(&name);
        let attached = host.attachment_in_use(&name);
        let usage = attached.or_else(|| user.map(|user| format!("is in use by {user}")))?;

        Some((*minor, format!("{name} {usage}")))
    };

    let release = |minor: &u32| {
        let name = device_name(*minor);
        if let Err(e) = host.release_stacked(&name) {
            return Some((*minor, e.to_string()));
        }

        let error = host.automatic_devices()?.release(&name).err()?;
        Some((*minor, error.usage().map_or_else(|| error.to_string(), |usage| format!("{name} {usage}"))))
    };

    // With auto-promote, a secondary's block device can be in use too.
    let is_removed = |minor: u32| {
        matches!(request, ReplicatorRequest::Down { .. })
            && host
                .automatic_devices()
                .is_some_and(|automatic| automatic.uses_substitute(&device_name(minor)))
    };

    let affected = || minors.iter().filter(|minor| is_primary(**minor) || is_removed(**minor));
    let deadline = Instant::now() + DEMOTE_CLOSE_TIMEOUT;

    loop {
        let (minor, usage) = affected().find_map(holder).or_else(|| affected().find_map(release))?;
        if Instant::now() >= deadline {
            let message =
                format!("{minor}: State change failed: (-12) Device is held open by someone\n{usage}\n");
            return Some(ReplicatorReply {
                code: 11,
                stdout: String::new(),
                stderr: message,
                is_device_absent: false,
                cause: None,
            });
        }

        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Detaches the block devices of a resource that is being taken down. A device that is in use stays attached.
fn detach_before_down(host: &dyn ReplicaHost, replicator: &Replicator, request: &ReplicatorRequest) {
    let ReplicatorRequest::Down { resource } = request else { return };
    for minor in minors_of(replicator, resource) {
        let name = device_name(minor);
        if host.is_attached(&name)
            && let Err(e) = host.detach(&name)
        {
            tracing::warn!(device = %name, error = %e, "cannot detach the device from the kernel");
        }
    }
}

fn diff(replicator: Option<Arc<Replicator>>, request: &DiffRequest) -> Result<Vec<DivergedWrites>, Failure> {
    let replicator = replicator
        .ok_or_else(|| failure("this node has no resources; run `drbdadm up all` to create them"))?;
    replicator.local_diverged_writes(request).map_err(failure)
}

fn events(replicator: Option<Arc<Replicator>>, request: EventsRequest) -> Result<EventBatch, Failure> {
    let Some(next) = request.next else {
        let state = replicator.map_or(Some(EventBatch::default()), |r| r.initial_state_events());
        return state.ok_or_else(timeout);
    };

    // Keep only the event log, so that a waiting listener does not delay the replicator's shutdown.
    let log = replicator.map(|r| r.event_log());
    let poll_timeout = Duration::from_millis(request.wait_ms).min(api::EVENTS_POLL_TIMEOUT);

    match log {
        Some(log) => Ok(log.read(next, poll_timeout)),
        None => {
            std::thread::sleep(poll_timeout.min(Duration::from_secs(1)));
            Ok(EventBatch { next: 0, is_reset: next > 0, events: Vec::new() })
        }
    }
}

/// Deletes a divergence snapshot, unless it is in use.
fn delete_divergence_snapshot(host: &dyn ReplicaHost, id: u32) -> Result<(), Failure> {
    let replicator = host.replicas().replicator().ok_or_else(|| failure(DivergenceError::NoCatalog))?;
    let snapshots = replicator.list_divergence_snapshots().map_err(failure)?.snapshots;
    if let Some(snapshot) = snapshots.iter().find(|snapshot| snapshot.id == id) {
        let name = &snapshot.device;
        if host.is_attached(name) {
            return Err(Failure::new(
                Failure::BUSY,
                format!("{name} is attached; run `{}` first", shell_command!("plinth detach {}", name)),
            ));
        }

        if let Some(user) = host.device_user(name) {
            return Err(Failure::new(Failure::BUSY, format!("{name} is in use by {user}")));
        }
    }

    replicator.delete_divergence_snapshot(id).map_err(failure)
}
