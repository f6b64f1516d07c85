//! The reasons why a mount, a call to its node, or a tool's claim on a device fails.

use std::io;
use std::path::PathBuf;

use base::shell_command;
use gfs2_core::fs::MountError;
use gfs2_core::node::NodeError;
use gfs2_formats::ondisk::SUPERBLOCK_OFFSET;
use ha_engine::locks::LockManagerError;
use reactor::ReactorCallError;
use runtime::control::Failure;

use crate::claim::ClaimError;
use crate::device::DeviceError;
use crate::syscall_inspect::InspectionDenied;

/// The maximum number of mounts per node. Each needs a thread and a cluster group.
pub(crate) const MOUNTS_MAX: usize = 48;

#[derive(Debug, thiserror::Error)]
pub enum MountSetupError {
    #[error(
        "mount.gfs2 runs in a different PID namespace from plinthd; mount the file system on the host and bind-mount it into the container"
    )]
    PidNamespace,
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Read(#[from] block::IoError),
    #[error(
        "the device is read-only on this node (for example, a replica in the secondary role); mount it with `-o ro`"
    )]
    ReadOnly,
    #[error(
        "not a GFS2 file system: no superblock at byte {SUPERBLOCK_OFFSET}; if the device had one, fsck.gfs2 can rebuild it"
    )]
    NoSuperblock,
    #[error(
        "the file system is unreadable, corrupt, or larger than its device (run `fsck.gfs2 -n` to find out which): {0}"
    )]
    Unreadable(MountError),
    #[error(transparent)]
    FileSystem(#[from] MountError),
    #[error(
        "the file system's block size ({block_bytes} bytes) is smaller than the device's sector size ({sector_bytes} bytes)"
    )]
    SectorSize { block_bytes: u32, sector_bytes: u32 },
    #[error("unknown lock protocol {0:?}: expected lock_dlm or lock_nolock")]
    UnknownProtocol(String),
    #[error("{0}; use `-o lockproto=lock_nolock` to mount it on this node only")]
    NotShareable(Box<dyn std::error::Error + Send + Sync>),
    #[error("{0}")]
    Unfenceable(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Inspection(#[from] InspectionDenied),
    #[error("invalid lock table {0:?}: expected CLUSTER:NAME; change it with `tunegfs2 -o locktable=`")]
    InvalidLockTable(String),
    #[error(
        "cannot mount a cluster file system: {0}; to mount it on a single node without a cluster, use `-o lockproto=lock_nolock`"
    )]
    NoLockManager(Failure),
    #[error(
        "the file system belongs to cluster {cluster:?}, but this node is in cluster {local_cluster:?}; change that with `{command}`", command = shell_command!("tunegfs2 -o locktable={}:{}", .local_cluster, .name))]
    ForeignCluster { cluster: String, local_cluster: String, name: String },
    #[error("lockspace {0}: {1}")]
    Lockspace(String, LockManagerError),
    #[error("already mounted at {0}, possibly in another mount namespace, or still in use after `umount -l`")]
    AlreadyMounted(String),
    #[error("{device} has the same lock table and is mounted at {path}")]
    LockTableInUse { device: String, path: String },
    #[error("another mount of this device or lock table is in progress")]
    MountInProgress,
    #[error("this node has reached the limit of {MOUNTS_MAX} mounted file systems")]
    TooManyMounts,
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("cannot hand over the claim at {}: {}", .0.display(), .1)]
    ClaimHandover(PathBuf, io::Error),
    #[error("cannot start the mount's thread: {0}")]
    Thread(io::Error),
    #[error(transparent)]
    Node(#[from] NodeCallError),
    #[error("cannot take over the FUSE connection: {0}")]
    FuseHandover(io::Error),
}

/// The reason why work on the mount's thread failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeCallError {
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Reactor(#[from] ReactorCallError),
    #[error("the file system is no longer mounted")]
    Unmounted,
}
