//! Presents a Plinth device as a block device of the host, using what the kernel supports: ublk, NBD, or FUSE with a loop device.
//!
//! # ublk and automatic block devices
//!
//! A ublk device needs no holder, because the kernel reissues its requests to the next daemon. Each queue has a small ring that the
//! reactor polls. A helper creates the device and serves its partition scan, because Linux 6.12 cannot recover a device during that
//! scan. Automatic block devices never use ublk, because its driver cannot tell whether a device is idle.
//!
//! Active volumes and primary replicas get an automatic block device (automatic). A provider only offers its device, and other
//! threads create the block device, because doing so reads the device and may need the provider's locks. The request handler waits
//! for them before it replies.
//!
//! - Before a demotion or deactivation, the provider holds the name and detaches the block device. The loop driver decides whether
//!   it is idle: the helper sets autoclear and closes the device, so the last close writes back the cache and detaches in one step.
//!   No flush is sent, so a hung disk cannot block this.
//! - The number of block devices for LUNs is limited, and HA LUNs get none. Both follow from the target's and the cluster's
//!   configuration, so nothing is stored.
//! - Stock names are aliases in the registry, so the daemon never opens one of its own block devices.
//! - `attach-helper hold` removes the idle block devices of a dead daemon, because every program that probes disks would block on
//!   them.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod api;
mod attacher;
mod automatic;
mod backend;
mod device_names;
mod errno;
mod fd_holder;
mod fuse;
pub mod helper;
mod helper_main;
mod idle_devices;
mod links;
mod loop_identity;
mod manager;
mod namespace;
mod nbd;
mod probe;
mod record;
mod resize;
mod self_use;
mod sys;
mod ublk;
mod udev;
pub mod usage;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use automatic::{AutomaticDevices, AutomaticHost, LunUse};
use base::Root;
use block::BlockDevice;
pub use device_names::{
    is_replica_name, is_volume_or_replica, leads_to_volume, mapper_name, names_of, registered_name,
    update_alias,
};
pub use helper_main::run_helper;
pub use links::DiskLinks;
pub use manager::{AttachmentError, AttachmentManager, ExistingAttachment, ForceDetachError};
#[cfg(feature = "fuzzing")]
pub use nbd::fuzz_nbd;
use reactor::ReactorThread;
use runtime::own_devices;
use serde::{Deserialize, Serialize};
pub use udev::is_volume_device;

/// The mechanism that presents a device to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// `/dev/ublkbN`.
    Ublk,
    /// `/dev/nbdN`.
    Nbd,
    /// A file on a FUSE file system, with `/dev/loopN` on top in direct I/O mode.
    Fuse,
}

/// Options for attaching a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachOptions {
    /// The backend to use. `None` selects the best one for this kernel.
    pub backend: Option<Backend>,
    /// Whether to reject writes.
    pub read_only: bool,
}

/// An attached device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The device's name in the registry.
    pub name: String,
    /// The path of the kernel's block device.
    pub path: PathBuf,
    /// The backend that presents the device.
    pub backend: Backend,
    /// Whether writes are rejected.
    pub read_only: bool,
    /// Whether requests are waiting for the underlying device, as they do after a restart until the device returns.
    pub waiting: bool,
}

/// Lists the attachments from the records kept for the next daemon. While no daemon is running, their I/O waits.
pub fn orphaned_attachments(root: &Root) -> Result<Vec<Attachment>, AttachError> {
    let records = load_valid_records(root)?;
    let to_attachment = |record: record::AttachmentRecord| {
        let name = record.name;
        let backend = record.backend;
        let read_only = record.read_only;
        Some(Attachment { name, path: record.path?, backend, read_only, waiting: true })
    };

    Ok(records.into_iter().filter_map(to_attachment).collect())
}

/// Keeps this process from opening the block devices that an earlier daemon left. Call it before anything opens a disk.
pub fn mark_inherited_as_waiting(root: &Root) -> Result<(), AttachError> {
    for attachment in orphaned_attachments(root)? {
        own_devices::mark_waiting(&attachment.path, &attachment.name);
    }

    Ok(())
}

/// The devices whose recorded attachment is automatic.
#[derive(Debug)]
pub struct AutomaticAttachments {
    /// `None` if the records cannot all be read.
    names: Option<BTreeSet<String>>,
}

impl AutomaticAttachments {
    /// Reads the attachment records.
    pub fn load(root: &Root) -> AutomaticAttachments {
        let records = record::AttachmentRecord::load_all(&root.join(record::DIR))
            .inspect_err(|e| tracing::error!(error = %e, "cannot read the attachment records"));
        let automatic = records.ok().map(|all| all.into_iter().filter(|record| record.origin.is_automatic()));
        AutomaticAttachments { names: automatic.map(|all| all.map(|record| record.name).collect()) }
    }

    /// Whether the attachment of the device `name` may be automatic. That is true for every device if a record is unreadable.
    pub fn may_contain(&self, name: &str) -> bool {
        self.names.as_ref().is_none_or(|names| names.contains(name))
    }
}

/// Removes the loop devices that a daemon left behind. Use this only if the daemon and its helpers are dead, and no daemon will
/// follow.
pub fn abandon(root: &Root) -> Result<(), AttachError> {
    let records = load_valid_records(root)?;
    let loops = records.iter().filter(|record| record.backend == Backend::Fuse);
    loops.map(fuse::abandon).fold(Ok(()), Result::and)
}

/// Lists the block devices whose I/O fails while no daemon is running: those on FUSE before Linux 6.9.
pub fn fragile_devices(root: &Root) -> Result<Vec<PathBuf>, AttachError> {
    let records = load_valid_records(root)?;
    let is_fragile = |record: &record::AttachmentRecord| record.backend == Backend::Fuse && !record.resends;
    Ok(records.into_iter().filter(is_fragile).filter_map(|record| record.path).collect())
}

fn load_valid_records(root: &Root) -> Result<Vec<record::AttachmentRecord>, AttachError> {
    record::AttachmentRecord::load_valid(&root.join(record::DIR))
        .map_err(|e| AttachError::system("read the attachment records", e))
}

/// An error while attaching or detaching a device.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// There is no such attachment.
    #[error("{0} is not attached")]
    NotAttached(String),
    /// The device is mounted or open.
    #[error("{name} is in use: {path} {by}; use --force to detach it anyway", path = path.display())]
    Busy {
        /// The attachment's name.
        name: String,
        /// The path of the kernel's block device.
        path: PathBuf,
        /// How the device is used, such as "is mounted at /mnt" or "is open by process 7 (fio)".
        by: String,
    },
    /// The operation is not possible, for example because the kernel supports none of the backends.
    #[error("{0}")]
    Unsupported(String),
    /// A system call failed.
    #[error("cannot {operation}: {source}")]
    System {
        /// The operation that failed.
        operation: String,
        /// The underlying error.
        source: io::Error,
    },
}

impl AttachError {
    fn system(operation: &str, source: io::Error) -> AttachError {
        AttachError::System { operation: operation.to_owned(), source }
    }

    /// Fills in the attachment's name, which only the caller knows.
    fn with_name(self, name: &str) -> AttachError {
        match self {
            AttachError::Busy { path, by, .. } => AttachError::Busy { name: name.to_owned(), path, by },
            other => other,
        }
    }
}

/// A handle for attaching devices. The data path runs on a reactor.
///
/// Do not call its methods on that reactor's thread: the kernel sends requests to a device while it is being attached, and the
/// reactor must serve them.
#[derive(Clone, Debug)]
pub struct Attacher(Arc<attacher::AttacherShared>);

impl Attacher {
    /// Starts on `reactor`, with its state under `root`, and takes over an earlier daemon's attachments. Each of them is listed
    /// as waiting until its device is attached again under the same name.
    pub fn start(reactor: &ReactorThread, root: &Root) -> io::Result<Attacher> {
        attacher::AttacherShared::start(reactor, root).map(|shared| Attacher(Arc::new(shared)))
    }

    /// Attaches `device` as `name`. If `name` is already attached, returns that attachment, and resumes it if it was waiting.
    ///
    /// When an attachment resumes, the kernel resends the requests that the earlier daemon did not answer. The caller must ensure that
    /// none of the earlier daemon's I/O is still in flight to the disk. (For iSCSI, session reinstatement ends the old session's
    /// tasks.)
    #[allow(
        clippy::needless_pass_by_value,
        reason = "the attachment retains the device; cloning it is an implementation detail"
    )]
    pub fn attach(
        &self,
        name: &str,
        device: Arc<dyn BlockDevice>,
        options: AttachOptions,
    ) -> Result<Attachment, AttachError> {
        self.0.attach(name, &device, options, record::Origin::Explicit)
    }

    /// Disconnects `name` from its device and makes it wait for another device. Waits up to `timeout` for requests in flight.
    pub fn suspend(&self, name: &str, timeout: Duration) -> Result<(), AttachError> {
        self.0.suspend(name, timeout)
    }

    /// Renames the attachment `old` to `new`, without affecting its users.
    pub fn rename(&self, old: &str, new: &str) -> Result<(), AttachError> {
        self.0.rename(old, new)
    }

    /// Detaches `name`. Fails if it is in use, unless `force` is set. A forced detach fails its users' I/O, including requests
    /// that are waiting for a hung device.
    pub fn detach(&self, name: &str, force: bool) -> Result<(), AttachError> {
        self.0.detach(name, force)
    }

    /// Describes how `name` is used, as the end of a sentence: "is mounted at /mnt". Returns `None` if it is unused or not
    /// attached.
    pub fn describe_usage(&self, name: &str) -> Option<String> {
        let path = self.0.get(name).filter(|_| !self.0.is_removed(name))?.0.path;
        usage::of(&path).map(|by| by.to_string())
    }

    /// Flushes the kernel's caches of the block device at `path` and of its file systems, which remain in use.
    pub fn sync(path: &std::path::Path, timeout: Duration) -> Result<(), AttachError> {
        let result = helper::job_runner::run(&["sync", &path.to_string_lossy()], None, timeout);
        result.map(drop).map_err(|e| AttachError::system(&format!("sync {}", path.display()), e))
    }

    /// All attachments.
    pub fn list(&self) -> Vec<Attachment> {
        self.0.list()
    }

    /// Detaches unused devices and leaves the rest to the next daemon. Takes at most `timeout`.
    pub fn stop(&self, timeout: Duration) {
        self.0.stop_except(&[], timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_attachment_may_be_automatic_if_a_record_is_unreadable() {
        let temporary = tempfile::tempdir().unwrap();
        let root = Root::new(temporary.path());
        let dir = root.join(record::DIR);
        let may_be_automatic = || ["a", "b"].map(|name| AutomaticAttachments::load(&root).may_contain(name));

        assert_eq!(may_be_automatic(), [false, false]);
        for (name, origin) in [("a", record::Origin::Automatic), ("b", record::Origin::Explicit)] {
            record::AttachmentRecord { origin, ..record::AttachmentRecord::example(name) }
                .save(&dir)
                .unwrap();
        }

        assert_eq!(may_be_automatic(), [true, false]);
        std::fs::write(dir.join("b.json"), "{").unwrap();
        assert_eq!(may_be_automatic(), [true, true]);

        std::fs::remove_dir_all(&dir).unwrap();
        std::fs::write(&dir, "not a directory").unwrap();
        assert_eq!(may_be_automatic(), [true, true]);
    }
}
