//! A device of Plinth as a block device of the machine, by what the kernel has: ublk, NBD, or FUSE with a loop device.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod attacher;
mod errno;
mod fuse;
pub mod helper;
mod links;
mod namespace;
mod nbd;
mod probe;
mod record;
mod resize;
mod sys;
pub mod usage;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::Root;
use block::BlockDevice;
use reactor::Home;
use serde::{Deserialize, Serialize};

pub use links::Links;
#[cfg(feature = "fuzzing")]
pub use nbd::fuzz_nbd;
pub use probe::shell_word;

/// How a device is given to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// `/dev/ublkbN`.
    Ublk,
    /// `/dev/nbdN`.
    Nbd,
    /// A file on a FUSE file system, and `/dev/loopN` on it with direct IO.
    Fuse,
}

/// How to attach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// By this; none: the first that the kernel has.
    pub backend: Option<Backend>,
    /// Refuse writes.
    pub read_only: bool,
}

/// An attached device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Its name in the registry.
    pub name: String,
    /// The block device.
    pub path: PathBuf,
    /// How.
    pub backend: Backend,
    /// Writes are refused.
    pub read_only: bool,
    /// The device behind it is not there (after a restart, until it comes back): its requests wait.
    pub waiting: bool,
}

/// What is attached, by the files that are kept for the next daemon: where none runs, its users wait.
pub fn left(root: &Root) -> Vec<Attachment> {
    let records = record::Record::load_all(&root.join(attacher::DIR)).unwrap_or_default();
    let one = |record: record::Record| {
        let (name, backend, read_only) = (record.name, record.backend, record.read_only);
        Some(Attachment { name, path: record.path?, backend, read_only, waiting: true })
    };
    records.into_iter().filter_map(one).collect()
}

/// Takes down the loop devices that a daemon has left, where that and its helpers are dead and no other one will come.
pub fn abandon(root: &Root) -> Result<(), AttachError> {
    let records = match record::Record::load_all(&root.join(attacher::DIR)) {
        // No daemon has run.
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        records => records.map_err(|e| AttachError::system("read the records of attachments", e))?,
    };
    let loops = records.iter().filter(|record| record.backend == Backend::Fuse);
    loops.map(fuse::abandon).fold(Ok(()), Result::and)
}

/// Block devices whose users get errors while no daemon runs: those on FUSE before Linux 6.9.
pub fn fragile(root: &Root) -> Vec<PathBuf> {
    let records = record::Record::load_all(&root.join(attacher::DIR)).unwrap_or_default();
    let is_fragile = |record: &record::Record| record.backend == Backend::Fuse && !record.resends;
    records.into_iter().filter(is_fragile).filter_map(|record| record.path).collect()
}

/// Why a device is not attached or detached.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// There is no such attachment.
    #[error("{0} is not attached")]
    NotAttached(String),
    /// It is mounted or open.
    #[error("{name} is in use: {path} {by}; --force detaches it all the same", path = path.display())]
    Busy {
        /// The name.
        name: String,
        /// The block device.
        path: PathBuf,
        /// By what: "is mounted at /mnt", "is open by process 7 (fio)".
        by: String,
    },
    /// The kernel has none of the ways.
    #[error("{0}")]
    Unsupported(String),
    /// The system refused.
    #[error("{what}: {source}")]
    System {
        /// What was tried.
        what: String,
        /// The system's reason.
        source: io::Error,
    },
}

impl AttachError {
    fn system(what: &str, source: io::Error) -> AttachError {
        AttachError::System { what: what.to_owned(), source }
    }

    /// With the name that only the caller knows.
    fn about(self, name: &str) -> AttachError {
        match self {
            AttachError::Busy { path, by, .. } => AttachError::Busy { name: name.to_owned(), path, by },
            other => other,
        }
    }
}

/// Attaches devices. A handle; the data path runs on its home.
///
/// None of its functions is for the home's own thread: the kernel asks about a device while it is attached, and the home
/// answers.
#[derive(Clone, Debug)]
pub struct Attacher(Arc<attacher::Shared>);

impl Attacher {
    /// Starts on `home`, with state below `root`, and takes over what an earlier daemon left attached: it is listed as
    /// waiting until its device is attached again under the same name.
    pub fn start(home: &Home, root: &Root) -> io::Result<Attacher> {
        attacher::Shared::start(home, root).map(|shared| Attacher(Arc::new(shared)))
    }

    /// Attaches `device` as `name`; one that is attached already is given back as it is, and one that waits goes on.
    ///
    /// To go on, the kernel sends again what the earlier daemon had not answered: nothing of that daemon may still be on
    /// its way to the medium (an iSCSI session that was reinstated has ended the old one's tasks).
    #[allow(
        clippy::needless_pass_by_value,
        reason = "the device is kept; that it is shared is nobody's business"
    )]
    pub fn attach(
        &self,
        name: &str,
        device: Arc<dyn BlockDevice>,
        options: Options,
    ) -> Result<Attachment, AttachError> {
        self.0.attach(name, &device, options)
    }

    /// Has `name` wait for another device in place of the one that it had. What that has in flight is answered, within `limit`.
    pub fn suspend(&self, name: &str, limit: Duration) -> Result<(), AttachError> {
        self.0.suspend(name, limit)
    }

    /// What was attached as `old` is `new` from now on: its users do not notice.
    pub fn rename(&self, old: &str, new: &str) -> Result<(), AttachError> {
        self.0.rename(old, new)
    }

    /// Detaches `name`. Refuses where it is in use, unless forced: then its users get errors, also those that wait for a
    /// device that does not answer.
    pub fn detach(&self, name: &str, force: bool) -> Result<(), AttachError> {
        self.0.detach(name, force)
    }

    /// By whom `name` is used, as the end of a sentence: "is mounted at /mnt". None where nobody does, or it is not
    /// attached.
    pub fn in_use(&self, name: &str) -> Option<String> {
        let path = self.0.list().into_iter().find(|a| a.name == name)?.path;
        usage::of(&path).map(|by| by.to_string())
    }

    /// Puts on the medium what the kernel holds of the block device at `path`, and of file systems on it, which stay in use.
    pub fn sync(path: &std::path::Path, limit: Duration) -> Result<(), AttachError> {
        let done = helper::job::run(&["sync", &path.to_string_lossy()], None, limit);
        done.map(drop).map_err(|e| AttachError::system(&format!("sync {}", path.display()), e))
    }

    /// All attachments.
    pub fn list(&self) -> Vec<Attachment> {
        self.0.list()
    }

    /// Detaches what nobody uses; leaves the rest to the next daemon. Within `limit`.
    pub fn stop(&self, limit: Duration) {
        self.0.stop(limit);
    }
}
