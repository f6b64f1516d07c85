//! What the session manager needs from the rest of the node daemon.

use std::sync::Arc;
use std::time::Duration;

use attach::Attachment;
use base::{NodeIncarnation, Root};
use block::Registry;
use reactor::ReactorThread;

use crate::HeldPath;
use crate::api::InitiatorError;

/// The parts of the daemon that the sessions use.
pub struct NodeResources {
    /// The root of the records and state files.
    pub root: Root,
    /// The reactor that runs the sessions.
    pub reactor: ReactorThread,
    /// The registry that receives the disks.
    pub registry: Arc<Registry>,
    /// Cluster membership, and the other users of the disks.
    pub services: Arc<dyn NodeServices>,
    /// The block devices of the disks.
    pub attachments: Box<dyn DiskAttachments>,
}

/// Cluster membership, and the subsystems that use disks directly from the registry.
pub trait NodeServices: Send + Sync {
    /// The incarnation with which a session logs in, or `None` outside a cluster. Fails while the node is not allowed to log in.
    fn incarnation(&self) -> Result<Option<NodeIncarnation>, InitiatorError>;
    /// Fails if the path leads to a shared disk, and fencing does not reach it.
    fn check_path(&self, path: &HeldPath) -> Result<(), InitiatorError>;
    /// Reports that a target has refused `incarnation` because it is fenced. Must not block.
    fn report_fenced(&self, incarnation: &NodeIncarnation);
    /// Offers a new disk to this node's own iSCSI target, whose LUNs may be waiting for the disk as their backing store.
    fn disk_added(&self, device: &str);
    /// Describes a LUN or mount that uses the disk, if there is one.
    fn user_of(&self, device: &str) -> Option<String>;
}

/// An error from an implementation of [`DiskAttachments`].
pub type AttachmentFailure = Box<dyn std::error::Error + Send + Sync>;

/// Why a disk was not detached.
#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    /// The block device is in use.
    #[error("{0}")]
    InUse(AttachmentFailure),
    /// There was nothing to detach.
    #[error("{0}")]
    NotAttached(AttachmentFailure),
    /// The detach was attempted and failed.
    #[error("{0}")]
    Failed(AttachmentFailure),
}

/// Presents disks to the kernel as block devices.
pub trait DiskAttachments: Send + Sync {
    /// All attachments.
    fn list(&self) -> Vec<Attachment>;
    /// Attaches a disk. An existing attachment is left unchanged.
    fn attach(&self, device: &str) -> Result<Attachment, AttachmentFailure>;
    /// Reconnects the attachment that is waiting for the disk, if there is one.
    fn resume(&self, device: &str) -> Option<Attachment>;
    /// Describes what is using the disk's block device, as a phrase that follows the device name in a message.
    fn in_use(&self, device: &str) -> Option<String>;
    /// Flushes the disks, and returns the names of the disks whose flush succeeded within `timeout`.
    fn flush(&self, attachments: &[Attachment], timeout: Duration) -> Vec<String>;
    /// Detaches a disk.
    fn detach(&self, device: &str, force: bool) -> Result<(), DetachError>;
    /// Reattaches a disk that was just detached.
    fn restore(&self, detached: &Attachment);
    /// Reports that a disk was removed permanently.
    fn disk_removed(&self, device: &str);
    /// Force-detaches all disks that were removed permanently. Fails if any remain.
    fn detach_removed(&self) -> Result<(), AttachmentFailure>;
    /// Updates the links under /dev/disk after paths have changed.
    fn update_links(&self);
}
