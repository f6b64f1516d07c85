//! The reasons why a mount, or a tool's claim on a device, fails.

use std::io;
use std::path::PathBuf;

use control::Failure;
use gfs2_core::MountError;
use gfs2_ondisk::SUPERBLOCK_AT;
use ha_locks::LockManagerError;

use super::MOUNTS_MAX;
use super::claim::ClaimError;
use crate::device::DeviceError;
use crate::lifecycle::NodeCallError;
use crate::syscall_inspect::InspectionDenied;

#[derive(Debug, thiserror::Error)]
pub enum MountSetupError {
    #[error(
        "mount.gfs2 runs in another PID namespace than plinthd; mount it on the host, and bind-mount it into the container"
    )]
    PidNamespace,
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Read(#[from] block::IoError),
    #[error(
        "the device is read-only on this node, as a replica in the secondary role is; mount it with `-o ro`"
    )]
    ReadOnly,
    #[error(
        "there is no GFS2 on it: no superblock at byte {SUPERBLOCK_AT}; if there was one, fsck.gfs2 can rebuild it"
    )]
    NoSuperblock,
    #[error("it cannot be read, is damaged, or is larger than its device, which `fsck.gfs2 -n` tells: {0}")]
    Unreadable(MountError),
    #[error(transparent)]
    FileSystem(#[from] MountError),
    #[error("its blocks have {block_bytes} bytes, and the device cannot write less than {sector_bytes}")]
    SectorSize { block_bytes: u32, sector_bytes: u32 },
    #[error("there is no lock protocol {0:?}; there are lock_dlm and lock_nolock")]
    UnknownProtocol(String),
    #[error("{0}; `-o lockproto=lock_nolock` mounts it on this node alone")]
    NotShareable(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Inspection(#[from] InspectionDenied),
    #[error("its lock table is {0:?}, and has to be CLUSTER:NAME; `tunegfs2 -o locktable=` changes it")]
    InvalidLockTable(String),
    #[error(
        "it is a cluster's, and {0}; on one node alone, `-o lockproto=lock_nolock` mounts it without a cluster"
    )]
    NoLockManager(Failure),
    #[error(
        "it is of the cluster {cluster:?}, and this node is in {own:?}; `tunegfs2 -o locktable={own}:{name}` changes that"
    )]
    ForeignCluster { cluster: String, own: String, name: String },
    #[error("lockspace {0}: {1}")]
    Lockspace(String, LockManagerError),
    #[error(
        "it is mounted at {0} already, possibly in another mount namespace, or is still in use after `umount -l`"
    )]
    AlreadyMounted(String),
    #[error("{device} has the same lock table, and is mounted at {path}")]
    LockTableInUse { device: String, path: String },
    #[error("it is being mounted already")]
    MountInProgress,
    #[error("this node has {MOUNTS_MAX} file systems mounted already")]
    TooManyMounts,
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("cannot hand over the claim at {}: {}", .0.display(), .1)]
    ClaimHandover(PathBuf, io::Error),
    #[error("its thread cannot be started: {0}")]
    Thread(io::Error),
    #[error(transparent)]
    Node(#[from] NodeCallError),
    #[error("the kernel's connection did not come: {0}")]
    FuseHandover(io::Error),
}
