//! The control socket operations for devices and attachments.

use std::path::PathBuf;

use runtime::control::{self, FailureKind};
use serde::{Deserialize, Serialize};

use crate::{Attachment, Backend};

control::operations! {
    /// Lists the node's devices.
    ListDevices = "devices": () => Vec<DeviceView>;
    /// Lists the attachments.
    ListAttachments = "attachments": () => Vec<Attachment>;
    /// Presents a device as a block device of the host.
    Attach = "attach": AttachRequest => Attachment;
    /// Removes a block device, and returns its former attachment.
    Detach = "detach": DetachRequest => Attachment;
}

/// There was nothing to detach.
pub const NOT_ATTACHED: FailureKind = FailureKind::new("not_attached");
/// The kernel or the backend cannot do what was requested.
pub const UNSUPPORTED: FailureKind = FailureKind::new("unsupported");

/// The arguments of [`Attach`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AttachRequest {
    /// A registry name, the absolute path of a file, or the name of a remote disk.
    pub name: String,
    /// The backend to use. `None` selects the best one for this kernel.
    #[serde(default)]
    pub backend: Option<Backend>,
    /// Whether to reject writes.
    #[serde(default)]
    pub read_only: bool,
}

/// The arguments of [`Detach`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DetachRequest {
    /// The device's name, or the path of the block device.
    pub name: String,
    /// Whether to detach the device even if it is in use.
    #[serde(default)]
    pub force: bool,
}

/// A device in the registry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeviceView {
    /// The device's canonical name.
    pub name: String,
    /// Its other names.
    pub aliases: Vec<String>,
    /// The size in bytes.
    pub size_bytes: u64,
    /// The logical block size in bytes.
    pub block_bytes: u32,
    /// Whether it rejects writes.
    pub read_only: bool,
    /// Whether it rejects all I/O until it is promoted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fenced: bool,
    /// Whether it supports discard.
    pub discard: bool,
    /// The path of its block device, if it is attached.
    pub attached: Option<PathBuf>,
    /// The links under /dev/disk that point to that block device.
    #[serde(default)]
    pub links: Vec<PathBuf>,
    /// The LUNs and other users of the device.
    pub users: Vec<String>,
}
