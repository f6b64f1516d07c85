//! The errors of divergence snapshots and of queries about diverged data.

use std::io;
use std::path::PathBuf;

use base::shell_command;
use block::IoError;
use reactor::{FileError, ReactorCallError};
use replicator_core::snapshot::StoreHeaderError;

/// Why a query about diverged data, or the deletion of a snapshot, failed.
#[derive(Debug, thiserror::Error)]
pub enum DivergenceError {
    /// The engine did not reply.
    #[error("timed out waiting for the replicator")]
    Timeout,
    /// There is no snapshot directory.
    #[error("this node stores no divergence snapshots")]
    NoCatalog,
    /// The resource does not exist.
    #[error("resource {0} does not exist on this node; run `{command}` to create it", command = shell_command!("drbdadm up {}", .0))]
    NoResource(String),
    /// The volume does not exist.
    #[error("{resource} has no such volume; its volumes are: {}", .volumes.iter().map(u16::to_string).collect::<Vec<_>>().join(", "))]
    NoVolume {
        /// The resource.
        resource: String,
        /// The volumes that it has.
        volumes: Vec<u16>,
    },
    /// The volume is diskless.
    #[error(
        "cannot read the bitmap of {resource}/{volume}: it is diskless on this node; run `{command}`", command = shell_command!("drbdadm attach {}", .resource))]
    NoBitmap {
        /// The resource.
        resource: String,
        /// Its volume.
        volume: u16,
    },
    /// Reading the bitmap of this device timed out.
    #[error("timed out reading the bitmap of {0}")]
    BitmapTimeout(String),
    /// No snapshot has this number.
    #[error("divergence snapshot {0} does not exist; run `plinth replica snapshots` to list the snapshots")]
    NoSnapshot(u32),
    /// An older snapshot depends on the one to delete.
    #[error(
        "cannot delete divergence snapshot {id}: the older snapshot {older} depends on it; run `{command}` first", command = shell_command!("plinth replica snapshots drop {}", .older))]
    NeededByOlder {
        /// The snapshot to delete.
        id: u32,
        /// The snapshot that depends on it.
        older: u32,
    },
    /// The snapshot's file cannot be removed.
    #[error("cannot remove {}: {cause}", .path.display())]
    Remove {
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
}

/// Why a snapshot store cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Open(#[from] FileError),
    #[error(transparent)]
    Ring(#[from] io::Error),
    #[error(transparent)]
    Read(#[from] IoError),
    #[error(transparent)]
    Header(#[from] StoreHeaderError),
    #[error("the file does not match its header, which specifies snapshot {id} and {bytes} bytes")]
    HeaderMismatch { id: u32, bytes: u64 },
}

/// Why a snapshot cannot be taken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CreateError {
    #[error(
        "the limit of {0} divergence snapshots is reached; delete one with `plinth replica snapshots drop`"
    )]
    TooMany(usize),
    #[error("cannot write {}: {cause}", .path.display())]
    Write { path: PathBuf, cause: io::Error },
    #[error("cannot open {}: {cause}", .path.display())]
    Open { path: PathBuf, cause: FileError },
    #[error(transparent)]
    Spawn(io::Error),
    #[error(transparent)]
    Engine(#[from] ReactorCallError),
    #[error("timed out writing the disk's metadata")]
    MetadataTimeout,
    #[error("the device's disk was replaced")]
    DiskReplaced,
    #[error(transparent)]
    CopyOnWrite(IoError),
}
