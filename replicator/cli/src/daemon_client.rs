//! Requests to the node's replicator, with the exit codes of drbdsetup.

use std::time::Duration;

use replicator_engine::PersistedConfig;
use replicator_engine::api::{self, op};
use replicator_engine::local::disk_records;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use runtime::control::{CallError, ControlClient, Failure, Operation};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT, Terminal};

/// The exit code for errors that have no specific code.
pub const EXIT_OTHER_ERROR: i32 = 20;

/// Why a request failed.
#[derive(Debug)]
pub struct RequestFailure {
    /// The exit code and the message.
    pub exit_error: ExitError,
    /// The message comes from the node daemon. As in drbdsetup, it is printed without a prefix.
    pub from_daemon: bool,
    /// The node has not attached the disk, so tools may access it directly.
    pub disk_is_unattached: bool,
}

impl From<ExitError> for RequestFailure {
    fn from(exit_error: ExitError) -> RequestFailure {
        RequestFailure { exit_error, from_daemon: false, disk_is_unattached: false }
    }
}

impl From<CallError> for RequestFailure {
    fn from(e: CallError) -> RequestFailure {
        match &e {
            CallError::Refused(failure) if failure.kind == Failure::UNKNOWN_OP => {
                let message = "the node daemon has no replicator; only commands that work on the configuration file or on metadata are available";
                RequestFailure {
                    disk_is_unattached: true,
                    ..ExitError::new(EXIT_OTHER_ERROR, message).into()
                }
            }
            CallError::NoDaemon { .. } => RequestFailure {
                disk_is_unattached: true,
                ..ExitError::new(EXIT_OTHER_ERROR, e.to_string()).into()
            },
            _ => ExitError::new(EXIT_OTHER_ERROR, e.to_string()).into(),
        }
    }
}

/// Whether the request counts as successful if its device or resource does not exist.
fn ignores_missing_object(request: &ReplicatorRequest) -> bool {
    matches!(
        request,
        ReplicatorRequest::Down { .. }
            | ReplicatorRequest::Detach { .. }
            | ReplicatorRequest::DelMinor { .. }
            | ReplicatorRequest::DelResource { .. }
            | ReplicatorRequest::Device { action: DeviceAction::Secondary, .. }
    )
}

/// Sends `request` and prints the node's output.
pub fn send_and_print(request: &ReplicatorRequest, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
    let reply = tool::request::<op::Request>(&t.root, request, LONG_REQUEST_TIMEOUT)?;
    t.print(&reply.stdout);

    match reply.code {
        0 => Ok(()),
        _ if reply.is_device_absent && ignores_missing_object(request) => Ok(()),
        code => Err(RequestFailure {
            exit_error: ExitError::new(code.into(), reply.stderr.trim_end()),
            from_daemon: true,
            disk_is_unattached: reply.is_device_absent,
        }),
    }
}

/// Keeps other writers off the disks of an attach request that no configuration file describes, also once the replica is down.
pub fn guard_attached_disks(request: &ReplicatorRequest, t: &Terminal<'_>) -> Result<(), RequestFailure> {
    let ReplicatorRequest::Attach { minor, disk, meta_disk, .. } = request else { return Ok(()) };

    disk_records::record_disks(&t.root, *minor, disk, meta_disk).map_err(|error| {
        let message = format!("{disk} is attached, but cannot be recorded as a replica's disk: {error}");
        ExitError::new(EXIT_OTHER_ERROR, message).into()
    })
}

/// Sends a query, which requires only read-only access to the daemon.
pub fn query<O: Operation>(
    t: &Terminal<'_>,
    request: &O::Request,
    timeout: Duration,
) -> Result<O::Reply, CallError> {
    ControlClient::connect_read_only(&t.root)?.request::<O>(request, timeout)
}

/// All resources.
pub fn view(t: &Terminal<'_>) -> Result<Vec<api::ResourceStatus>, CallError> {
    tool::query::<op::View>(&t.root)
}

/// The full current state, as events.
pub fn current_events(t: &Terminal<'_>) -> Result<api::EventBatch, CallError> {
    query::<op::Events>(t, &api::EventsRequest::default(), SHORT_REQUEST_TIMEOUT)
}

/// Returns the events starting at position `next`. If there are none yet, waits for up to `limit`, capped at
/// [`api::EVENTS_POLL_TIMEOUT`].
pub fn poll_events_since(
    t: &Terminal<'_>,
    next: u64,
    limit: Option<Duration>,
) -> Result<api::EventBatch, CallError> {
    let wait = limit.map_or(api::EVENTS_POLL_TIMEOUT, |limit| limit.min(api::EVENTS_POLL_TIMEOUT));
    let wait_ms = u64::try_from(wait.as_millis()).unwrap_or_default();
    query::<op::Events>(t, &api::EventsRequest { next: Some(next), wait_ms }, wait + SHORT_REQUEST_TIMEOUT)
}

/// Finds the volume that has the minor number `minor`, and its resource.
pub fn find(
    all: &[api::ResourceStatus],
    minor: u32,
) -> Result<(&api::ResourceStatus, &api::VolumeStatus), RequestFailure> {
    let mut volumes = all.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v)));
    volumes.find(|(_, v)| v.minor == minor).ok_or_else(|| {
        let message = format!("{minor}: Failure: (127) Device minor not allocated");
        RequestFailure {
            from_daemon: true,
            disk_is_unattached: true,
            exit_error: ExitError::new(10, message),
        }
    })
}

/// Records the size of a device's disk, so that its metadata can be found after the disk grows.
pub fn record_device_size(minor: u32, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
    let all = view(t)?;
    match &find(&all, minor)?.1.disk {
        // The remote server may not accept a second client, and the daemon records the size anyway.
        Some(disk) if remote::is_name(disk) => Ok(()),
        Some(disk) => Ok(crate::drbdmeta::save_last_known_size(minor, disk, t)?),
        None => Ok(()),
    }
}

/// The node's persisted configuration.
pub fn persisted_config(t: &Terminal<'_>) -> Result<PersistedConfig, CallError> {
    tool::request::<op::Configuration>(&t.root, &(), SHORT_REQUEST_TIMEOUT)
}
