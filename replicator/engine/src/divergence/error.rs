//! The errors of divergence snapshots and of queries about diverged data.

use std::io;
use std::path::PathBuf;

use block::IoError;
use reactor::{FileError, ReactorCallError};
use replicator_snapshot::StoreHeaderError;

/// Why a query about diverged data, or the deletion of a snapshot, failed.
#[derive(Debug, thiserror::Error)]
pub enum DivergenceError {
    /// The engine did not reply.
    #[error("the replicator does not answer in time")]
    Timeout,
    /// There is no snapshot directory.
    #[error("this node keeps no versions")]
    NoCatalog,
    /// The resource does not exist.
    #[error("this node has no resource {0}; `drbdadm up {0}` makes it")]
    NoResource(String),
    /// The volume does not exist.
    #[error("{resource} has no such volume; it has {}", .volumes.iter().map(u16::to_string).collect::<Vec<_>>().join(", "))]
    NoVolume {
        /// The resource.
        resource: String,
        /// The volumes that it has.
        volumes: Vec<u16>,
    },
    /// The volume is diskless.
    #[error("{resource}/{volume} has no disk here whose bitmap could be read: `drbdadm attach {resource}`")]
    NoBitmap {
        /// The resource.
        resource: String,
        /// Its volume.
        volume: u16,
    },
    /// Reading the bitmap of this device timed out.
    #[error("{0}: its bitmap cannot be read in time")]
    BitmapTimeout(String),
    /// No snapshot has this number.
    #[error("there is no kept version {0}; `plinth replica kept` lists them")]
    NoSnapshot(u32),
    /// An older snapshot depends on the one to delete.
    #[error(
        "version {older} is older, and needs what version {id} has: `plinth replica kept drop {older}` comes first"
    )]
    NeededByOlder {
        /// The snapshot to delete.
        id: u32,
        /// The snapshot that depends on it.
        older: u32,
    },
    /// The snapshot's file cannot be removed.
    #[error("{}: {cause}", .path.display())]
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
    #[error("it is not what its header says: number {id}, {bytes} bytes")]
    HeaderMismatch { id: u32, bytes: u64 },
}

/// Why a snapshot cannot be taken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CreateError {
    #[error("there are {0} already: `plinth replica kept drop` makes room")]
    TooMany(usize),
    #[error("{}: {cause}", .path.display())]
    Write { path: PathBuf, cause: io::Error },
    #[error("{}: {cause}", .path.display())]
    Open { path: PathBuf, cause: FileError },
    #[error(transparent)]
    Spawn(io::Error),
    #[error(transparent)]
    Engine(#[from] ReactorCallError),
    #[error("the disk's metadata are not written in time")]
    MetadataTimeout,
    #[error("the device has another disk now")]
    DiskReplaced,
    #[error(transparent)]
    CopyOnWrite(IoError),
}
