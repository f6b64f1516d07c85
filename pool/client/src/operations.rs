//! The pools' operations on the control socket.

use std::time::Duration;

use pool_catalog::PoolResult;
use pool_catalog::api::{Caller, Command, Outcome, PoolUsage};
use pool_catalog::stream::{TransferReply, TransferRequest, TransferSession};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// How long the daemon waits for a pool's reply. A command that has not started by then never starts.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

control::operations! {
    /// Lists the pools of this node and of its cluster.
    ListPools = "pool.list": () => PoolResult<Vec<PoolDefinition>>;
    /// Sends a command to the node that serves a pool.
    SendCommand = "pool.command": PoolRequest => PoolResult<Value>;
    /// Creates or removes a pool on one of this node's disks.
    ManageDisk = "pool.disk": DiskRequest => PoolResult<Outcome>;
    /// Performs a step of a backup or restore in a pool that this node serves. The caller keeps the session.
    Transfer = "pool.transfer": (String, TransferSession, TransferRequest) => PoolResult<(TransferSession, TransferReply)>;
    /// Formats a shared disk, and returns the UUID of the new pool.
    FormatShared = "pool.format_shared": SharedDisk => PoolResult<String>;
    /// Returns the usage of the pools that this node serves, without waiting for them.
    ListUsage = "pool.usage": () => Vec<(String, PoolUsage)>;
}

/// What a node's configuration says about a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolDefinition {
    /// Its name.
    pub name: String,
    /// Its disk or replicated device.
    pub device: String,
    /// Its iSCSI target.
    pub target: String,
    /// Where its data is.
    pub kind: PoolKind,
}

/// Where a pool's data is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PoolKind {
    /// On a disk of this node.
    Local,
    /// On a disk of this node, which is no longer served because it is becoming a replica.
    Released,
    /// On the disks of two nodes.
    Replicated,
    /// On a disk that several nodes can reach.
    Shared,
}

impl PoolKind {
    /// Whether the pool is a cluster service.
    pub fn is_clustered(self) -> bool {
        matches!(self, PoolKind::Replicated | PoolKind::Shared)
    }
}

/// A shared disk for a new pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SharedDisk {
    /// The pool.
    pub pool: String,
    /// A path, or the name of a Ceph image.
    pub path: String,
    /// Whether data on it may be destroyed.
    pub overwrite: bool,
    /// The UUID of a pool on it, which is kept instead.
    pub adopt: Option<String>,
}

/// A command for a pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PoolRequest {
    /// The pool.
    pub pool: String,
    /// Who sent it.
    pub caller: Caller,
    /// The command.
    pub command: Command,
}

/// An operation on a pool's disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskRequest {
    /// The pool.
    pub pool: String,
    /// The operation.
    pub action: DiskAction,
}

/// A disk for a pool on this node alone.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LocalDisk {
    /// The absolute path of a block device or file.
    pub path: String,
    /// The target's name, instead of a generated one.
    pub target: Option<String>,
}

/// See [`DiskRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskAction {
    /// Creates a local pool on an empty disk.
    Create(LocalDisk),
    /// Creates a local pool on a disk that may hold data.
    Overwrite(LocalDisk),
    /// Starts serving the local pool that a disk already holds.
    Import(LocalDisk),
    /// Stops serving a local pool, and leaves its disk intact.
    Forget,
    /// Deletes a local pool that has no volumes.
    Delete,
    /// Formats this replicated device, unless it already holds the pool.
    FormatReplica(String),
    /// Erases this disk of a replicated pool that was removed from the cluster.
    EraseReplica(String),
    /// The same for a shared disk.
    EraseShared(String),
    /// Makes a local pool [`PoolKind::Released`]. Its hosts keep trying to log in.
    Release,
    /// Turns a local pool's checksums on or off, and optionally sets the seconds between scrubs.
    SetChecksums(bool, Option<u64>),
}
