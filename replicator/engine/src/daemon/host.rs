//! What the replicator needs from the daemon's other subsystems.

use std::sync::Arc;

use attach::{Attachment, AutomaticDevices};
use base::{NodeIncarnation, Root};
use block::Registry;
use ha_engine::cluster::{Group, PeerRestarts};
use reactor::ReactorThread;

/// Another subsystem's error, which is only reported.
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// This node was evicted from its cluster and has not rejoined.
#[derive(Debug, thiserror::Error)]
#[error("this node was evicted from its cluster; it reconnects after it has rejoined")]
pub struct Evicted;

/// Returns the incarnation that a new connection must present, or `None` if this node is not in a cluster.
pub type IncarnationSource = Box<dyn Fn() -> Result<Option<NodeIncarnation>, Evicted> + Send + Sync>;

/// The daemon in which the replicator runs. Threads hold only weak references to it.
pub trait DaemonServices: DeviceUsers + Send + Sync {
    /// The directory below which all of the daemon's paths are resolved.
    fn root(&self) -> &Root;
    /// The thread on which the replicator runs.
    fn reactor(&self) -> &ReactorThread;
    /// The node's block devices.
    fn registry(&self) -> &Arc<Registry>;
    /// The source of this node's incarnation. It must not keep the daemon alive.
    fn incarnation_source(&self) -> IncarnationSource;
    /// Joins a cluster group. Returns `None` if this node is not in its cluster yet.
    fn join_group(&self, name: &str) -> Option<Group>;
    /// Whether this node was told to leave its cluster, and has not been told to join again.
    fn has_left_cluster(&self) -> bool;
    /// The text of the cluster.conf that the running cluster engine uses.
    fn active_cluster_conf(&self) -> Option<String>;
    /// The planned restarts of other nodes.
    fn peer_restarts(&self) -> PeerRestarts;
    /// Whether this daemon is stopping for a planned restart, and leaves the devices' users to its successor.
    fn is_handing_over(&self) -> bool;
    /// Whether this daemon is resuming after a planned restart that was announced to the cluster.
    fn is_resuming(&self) -> bool;
}

/// The subsystems that use replicated devices, such as the target and the attachments.
pub trait DeviceUsers {
    /// Checks that a command does not take a device from the subsystem that owns it.
    fn check_command(
        &self,
        request: &replicator_formats::conf::request::ReplicatorRequest,
    ) -> Result<(), HostError>;
    /// Describes the first user of a device, such as a LUN.
    fn device_user(&self, device: &str) -> Option<String>;
    /// The automatic block devices, if the daemon manages attachments.
    fn automatic_devices(&self) -> Option<Arc<AutomaticDevices>>;
    /// Whether a device is attached to the kernel.
    fn is_attached(&self, device: &str) -> bool;
    /// Describes how a device's attachment is in use, if it is.
    fn attachment_in_use(&self, device: &str) -> Option<String>;
    /// Detaches a device from the kernel, unless it is in use.
    fn detach(&self, device: &str) -> Result<(), HostError>;
    /// Reports that a device has become available, because users may be waiting for it.
    fn device_appeared(&self, device: &str);
    /// Reports a change of a device, such as its size.
    fn device_changed(&self, device: &str);
    /// Reports that a device's I/O gate has opened.
    fn device_opened(&self, device: &str);
    /// Attaches a device again. Returns false if the attachment has to wait for the device's promotion.
    fn restore_attachment(&self, detached: &Attachment) -> bool;
    /// Detaches a device by force, and returns its former attachment unless that was automatic.
    fn revoke_attachment(&self, device: &str) -> Result<Option<Attachment>, HostError>;
    /// Prepares the logical volumes on a device for its demotion. Fails if one of them is in use.
    fn release_stacked(&self, device: &str) -> Result<(), HostError>;
    /// Discards what this node has cached of the devices that are stacked on `device`. Their users get I/O errors.
    fn revoke_stacked(&self, device: &str) -> Result<(), HostError>;
}
