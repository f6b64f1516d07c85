//! Requests to the node's replicator: the drbdadm and drbdsetup commands as types, shared by both ends of the control socket.

use serde::{Deserialize, Serialize};

use crate::conf::model::{HostAddress, MetaDisk};
pub use crate::conf::options::OptionChanges;
use crate::conf::options::{DiskOptions, NetOptions, ResourceOptions};

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicatorReply {
    /// The exit code of drbdsetup; 0 is success.
    pub code: u8,
    /// The normal output.
    #[serde(rename = "said")]
    pub stdout: String,
    /// The error output.
    #[serde(rename = "complaint")]
    pub stderr: String,
    /// The node does not have the requested device, so tools may access its disk directly.
    #[serde(rename = "absent")]
    pub is_device_absent: bool,
    /// The cause of a failure that the daemon handles specially. It is not sent to clients.
    #[serde(skip)]
    pub cause: Option<FailureCause>,
}

/// A cause of a failed request that the daemon handles specially.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// The engine or a disk did not reply in time.
    Timeout,
    /// An address cannot be used on this node (DRBD's error 102).
    AddressUnavailable,
    /// A disk cannot be opened (DRBD's error 104).
    DiskUnavailable,
    /// The device already has a disk (DRBD's error 124).
    AlreadyAttached,
}

/// A request to the replicator. Devices are identified by minor number.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", rename_all_fields = "kebab-case")]
pub enum ReplicatorRequest {
    /// Creates a resource.
    NewResource {
        /// Its name.
        resource: String,
        /// Its options.
        options: ResourceOptions,
    },
    /// Changes a resource's options.
    ResourceOptions {
        /// Its name.
        resource: String,
        /// The option changes.
        changes: OptionChanges,
    },
    /// Turns DRBD 9's `auto-promote` on or off. It is a separate request, so that earlier releases accept all other requests.
    AutoPromote {
        /// The resource.
        resource: String,
        /// `auto-promote-timeout`, or `None` to turn the option off.
        timeout_tenths: Option<u32>,
    },
    /// Creates a device.
    NewMinor {
        /// The resource that it belongs to.
        resource: String,
        /// Its minor number.
        minor: u32,
        /// Its volume number.
        volume: u16,
    },
    /// Attaches a backing disk to a device.
    Attach {
        /// The device.
        minor: u32,
        /// The disk.
        disk: String,
        /// Where its metadata is.
        meta_disk: MetaDisk,
        /// Its options.
        options: DiskOptions,
    },
    /// Changes the options of a disk.
    DiskOptions {
        /// The device.
        minor: u32,
        /// The option changes.
        changes: OptionChanges,
    },
    /// Detaches a device's backing disk.
    Detach {
        /// The device.
        minor: u32,
        /// Do not wait for requests in flight.
        force: bool,
    },
    /// Connects a resource to its peer.
    Connect {
        /// Its name.
        resource: String,
        /// The local address.
        local: HostAddress,
        /// The peer's address.
        peer: HostAddress,
        /// Its options.
        options: NetOptions,
        /// After a split brain, discard this node's changes.
        discard_my_data: bool,
        /// Only report what would happen to the data.
        tentative: bool,
    },
    /// Changes the options of a connection.
    NetOptions {
        /// The local address.
        local: HostAddress,
        /// The peer's address.
        peer: HostAddress,
        /// The option changes.
        changes: OptionChanges,
    },
    /// Closes a connection.
    Disconnect {
        /// The local address.
        local: HostAddress,
        /// The peer's address.
        peer: HostAddress,
        /// Do not ask the peer for consent.
        force: bool,
    },
    /// Shuts down a resource with its devices and connection.
    Down {
        /// Its name.
        resource: String,
    },
    /// Deletes a diskless device.
    DelMinor {
        /// Its minor number.
        minor: u32,
        /// Its data is gone for good, so a later device with its number must not wait for that.
        #[serde(default)]
        is_final: bool,
    },
    /// Deletes a resource that has no devices.
    DelResource {
        /// Its name.
        resource: String,
    },
    /// Reports the status of resources.
    Status {
        /// One resource, or `None` for all.
        resource: Option<String>,
    },
    /// Acts on one device.
    Device {
        /// Its minor number.
        minor: u32,
        /// The action.
        action: DeviceAction,
    },
}

/// An action on a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", rename_all_fields = "kebab-case")]
pub enum DeviceAction {
    /// Promotes the device.
    Primary {
        /// Promote even if its data is not up to date.
        force: bool,
    },
    /// Demotes the device.
    Secondary,
    /// Copies all data from the peer.
    Invalidate,
    /// Copies all data to the peer.
    InvalidateRemote,
    /// Marks the local data as Outdated.
    Outdate,
    /// Resizes the device after its disks have grown.
    Resize {
        /// The size to use; 0 means the largest size that both disks allow.
        size_sectors: u64,
        /// Assume that the unreachable peer's disk has also grown.
        assume_peer_has_space: bool,
        /// Assume that the added space is identical on both nodes.
        assume_clean: bool,
    },
    /// Checks whether the disk grew while it was detached.
    CheckResize,
    /// Compares both disks.
    Verify {
        /// The sector at which to start.
        start_sector: u64,
        /// The sector at which to stop; 0 means the end.
        stop_sector: u64,
    },
    /// Pauses a resync.
    PauseSync,
    /// Resumes a paused resync.
    ResumeSync,
    /// Suspends all I/O.
    SuspendIo,
    /// Resumes suspended I/O.
    ResumeIo,
    /// Starts a new data generation.
    NewCurrentUuid {
        /// Clear the bitmap, because both disks are known to be identical.
        clear_bitmap: bool,
    },
    /// Waits for the peer.
    WaitConnect {
        /// The timeout; 0 means no limit.
        timeout_seconds: u32,
        /// The timeout if the peer was already absent before the restart.
        degraded_timeout_seconds: u32,
        /// The timeout if the peer's data is outdated.
        outdated_timeout_seconds: u32,
    },
    /// Reports both roles.
    Role,
    /// Reports the connection state.
    ConnectionState,
    /// Reports both disk states.
    DiskState,
    /// Reports the generation identifiers, with explanations.
    ShowGi,
    /// Reports the generation identifiers on one line.
    GetGi,
    /// Reports the full state for a shell to evaluate.
    ShStatus,
}
