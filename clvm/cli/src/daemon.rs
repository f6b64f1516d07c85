//! The client for the node daemon's volume operations.

use std::io;
use std::time::Duration;

use attach::api::{DeviceView, ListDevices};
use base::Root;
use clvm_api::store::Device;
use clvm_api::store::discovery::UnderlyingDevices;
use clvm_engine::api::{self, ActiveVolume, DEVICE_IO_BYTES_MAX, DeviceRange};
use clvm_engine::hex_encoding;
use replicator_engine::PersistedConfig;
use runtime::control::{CallError, ControlClient, Operation};
use runtime::state::StateError;
use tool::Terminal;

use crate::error::{CommandError, CommandResult};

/// The timeout for status queries, so that reports do not wait for a hung daemon.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a resource agent's status queries. The daemon searches all processes for the volumes' users, which is slow on a busy
/// host, and a failed query would stop the agent's service.
pub const AGENT_STATUS_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for reading or writing one piece of a device through the daemon.
const DEVICE_IO_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for a change, which is written to all devices.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for a command's status queries. OCF scripts get the agents' timeout too.
pub fn status_timeout(t: &Terminal<'_>) -> Duration {
    if t.variable("OCF_RESOURCE_INSTANCE").is_some() { AGENT_STATUS_TIMEOUT } else { STATUS_TIMEOUT }
}

/// If an operand is a /dev/disk or multipath alias of an imported disk, replaces the alias with the disk's primary name. The disk's PV is
/// known only by its primary name. Extent ranges are preserved.
pub fn canonicalize_disk_names(root: &Root, operands: &mut [String]) {
    let may_be_alias = |name: &str| name.starts_with("/dev/disk/") || name.starts_with("/dev/mapper/");
    let mut disks = operands.iter_mut().filter(|operand| may_be_alias(operand)).peekable();
    if disks.peek().is_none() {
        return;
    }

    // An unresponsive daemon is reported later, by the device scan.
    let mut devices = tool::query::<ListDevices>(root).unwrap_or_default();
    devices.retain(|device| device.name.starts_with("/dev/disk/"));

    for operand in disks {
        let primary_name = |device: &DeviceView| {
            let links = device.links.iter().filter_map(|link| link.to_str());
            let mut suffixes = device
                .aliases
                .iter()
                .map(String::as_str)
                .chain(links)
                .filter_map(|other| operand.strip_prefix(other));

            Some(device.name.clone() + suffixes.find(|suffix| suffix.is_empty() || suffix.starts_with(':'))?)
        };
        if let Some(name) = devices.iter().find_map(primary_name) {
            *operand = name;
        }
    }
}

/// The state of the node daemon.
#[derive(Clone, Debug)]
pub enum DaemonState {
    /// `--driverloaded n`: the daemon was not queried.
    NotQueried,
    /// No daemon is running. None of Plinth's volumes is active.
    Absent,
    /// The daemon responds.
    Running(Root),
    /// The daemon is running but does not respond. The activation state is unknown, so nothing may be changed.
    Unresponsive(String),
}

impl DaemonState {
    /// Queries the daemon. Returns its state, its active volumes and its devices.
    ///
    /// # Errors
    /// This user is not allowed to query the daemon.
    pub fn find(
        root: &Root,
        timeout: Duration,
    ) -> Result<(DaemonState, Vec<ActiveVolume>, Vec<api::CandidateDevice>), CallError> {
        let query = || -> Result<_, CallError> {
            let mut client = ControlClient::connect_read_only(root)?;
            let active = client.request::<api::ListVolumes>(&(), timeout)?;
            Ok((active, client.request::<api::ListDevices>(&(), timeout)?))
        };
        match query() {
            Ok((active, devices)) => Ok((DaemonState::Running(root.clone()), active, devices)),
            // The daemon's listen backlog is full.
            Err(CallError::NoDaemon { source, .. })
                if matches!(source.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) =>
            {
                let reason = format!("the node daemon is not accepting connections: {source}");
                Ok((DaemonState::Unresponsive(reason), Vec::new(), Vec::new()))
            }
            Err(CallError::NoDaemon { source, .. }) if source.kind() != io::ErrorKind::PermissionDenied => {
                Ok((DaemonState::Absent, Vec::new(), Vec::new()))
            }
            Err(error @ (CallError::TimedOut { .. } | CallError::Broken { .. })) => {
                Ok((DaemonState::Unresponsive(error.to_string()), Vec::new(), Vec::new()))
            }
            Err(other) => Err(other),
        }
    }

    /// Whether volumes can be activated.
    pub fn is_running(&self) -> bool {
        matches!(self, DaemonState::Running(_))
    }

    /// Sends the daemon a request that changes volumes.
    ///
    /// # Errors
    /// The daemon refuses or does not respond.
    pub fn request<O: Operation>(&self, request: &O::Request) -> Result<O::Reply, CallError> {
        let root = match self {
            DaemonState::Running(root) => root.clone(),
            _ => Root::default(),
        };
        tool::request::<O>(&root, request, CHANGE_TIMEOUT)
    }
}

/// Returns the volumes that are active in the daemon, or that a daemon has left attached. It reads no disk.
///
/// # Errors
/// The state is unknown.
pub fn active_volumes(root: &Root, timeout: Duration) -> CommandResult<Vec<ActiveVolume>> {
    match DaemonState::find(root, timeout).map_err(|error| unknown_state(&error))? {
        (DaemonState::Unresponsive(reason), ..) => Err(unknown_state(&reason)),
        (DaemonState::Running(_), active, _) => Ok(active),
        _ => {
            let attachments = attach::orphaned_attachments(root).map_err(|error| unknown_state(&error))?;
            Ok(attachments.iter().filter_map(orphaned_volume).collect())
        }
    }
}

/// Returns the volume of an attachment whose node daemon has exited. The volume still counts as active on this node, because its
/// users' I/O resumes when the daemon restarts.
fn orphaned_volume(attachment: &attach::Attachment) -> Option<ActiveVolume> {
    let (group, name) = attachment.name.strip_prefix("/dev/")?.split_once('/')?;
    Some(ActiveVolume { group: group.to_owned(), name: name.to_owned(), ..ActiveVolume::default() })
}

/// The error for a query that the daemon has not answered.
pub fn unknown_state(reason: &dyn std::fmt::Display) -> CommandError {
    CommandError::failed(format!("cannot determine which volumes are active: {reason}"))
}

/// The error for a deactivation while the daemon is unresponsive.
pub fn deactivation_error(reason: &str) -> CommandError {
    CommandError::failed(format!(
        "Cannot deactivate volumes: {reason}. They may still be active; check `plinth status`, and try again."
    ))
}

/// Returns the backing disks of stacked devices, which commands must not use directly. If no daemon is running, the list comes from
/// the daemon's saved state. The disks are off limits even then, because the next daemon restores the replicated devices, and a direct
/// write to a backing disk would make the replica differ from its peer.
///
/// # Errors
/// No daemon is running, and the saved state is corrupt or cannot be read.
pub fn underlying_devices(
    daemon: &DaemonState,
    registered: &[api::CandidateDevice],
    root: &Root,
) -> CommandResult<UnderlyingDevices> {
    if daemon.is_running() {
        return Ok(UnderlyingDevices::new(
            registered.iter().filter(|d| d.is_underlying).map(|d| d.name.clone()).collect(),
        ));
    }

    let saved = match PersistedConfig::load(root) {
        Ok(saved) => saved.unwrap_or_default(),
        // A user who may not read this state cannot read a disk either.
        Err(StateError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
            PersistedConfig::default()
        }
        Err(e) => {
            return Err(CommandError::failed(format!(
                "Cannot determine which disks back replicated devices: {e}. Start the node daemon and run `drbdadm up all`."
            )));
        }
    };

    Ok(UnderlyingDevices::new(saved.minors().flat_map(|minor| saved.backing_paths(minor)).collect()))
}

/// A device of the daemon's registry, read and written through its control socket.
#[derive(Debug)]
pub struct DaemonDevice {
    /// The daemon's description of the device.
    pub device: api::CandidateDevice,
    /// The root directory of the daemon.
    pub root: Root,
}

impl DaemonDevice {
    fn device_range(&self, offset: u64, bytes: u64, data: String) -> DeviceRange {
        DeviceRange { device: self.device.name.clone(), offset, bytes, data }
    }
}

fn io_error(error: CallError) -> io::Error {
    match error {
        CallError::NoDaemon { source, .. } | CallError::Broken { source, .. } => source,
        other => io::Error::other(other.to_string()),
    }
}

impl Device for DaemonDevice {
    fn name(&self) -> &str {
        &self.device.name
    }

    fn size_bytes(&self) -> u64 {
        self.device.size_bytes
    }

    fn layer(&self) -> u8 {
        1
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let mut client = ControlClient::connect_read_only(&self.root).map_err(io_error)?;
        let mut position = offset;

        for part in bytes.chunks_mut(DEVICE_IO_BYTES_MAX as usize) {
            let range = self.device_range(position, part.len() as u64, String::new());
            let piece = client.request::<api::ReadDevice>(&range, DEVICE_IO_TIMEOUT).map_err(io_error)?;
            if hex_encoding::decode(&piece.data, part).is_none() {
                let message = format!(
                    "short read from the node daemon: got {} of {} bytes",
                    piece.data.len() / 2,
                    part.len()
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }

            position += part.len() as u64;
        }

        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut client = ControlClient::connect(&self.root).map_err(io_error)?;
        let mut position = offset;

        for part in bytes.chunks(DEVICE_IO_BYTES_MAX as usize) {
            let piece = self.device_range(position, part.len() as u64, hex_encoding::encode(part));
            client.request::<api::WriteDevice>(&piece, DEVICE_IO_TIMEOUT).map_err(io_error)?;
            position += part.len() as u64;
        }
        Ok(())
    }

    /// Does nothing, because the daemon's writes are already durable.
    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}
