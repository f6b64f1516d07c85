//! The control socket operations for remote disks.

use runtime::control::{self, Done, FailureKind};
use serde::{Deserialize, Serialize};

control::operations! {
    /// Lists the disks that are open or added.
    ListRemotes = "remote.list": () => Vec<RemoteSummary>;
    /// Adds the named disk to the node's devices.
    AddRemote = "remote.add": String => Done;
    /// Removes the added disk with the given name.
    RemoveRemote = "remote.remove": String => Done;
}

/// The list of added disks could not be read, so it cannot be changed.
pub const LIST_UNREADABLE: FailureKind = FailureKind::new("remote");

/// A remote disk that is open, or should be.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemoteSummary {
    /// The disk's name.
    pub name: String,
    /// Whether the disk was added, and so stays until it is removed.
    pub added: bool,
    /// `None` if the disk is not open.
    pub size_bytes: Option<u64>,
    /// The error, if the disk does not work.
    #[serde(rename = "trouble")]
    pub error: Option<String>,
    /// The devices and services that use the disk.
    pub users: Vec<String>,
}
