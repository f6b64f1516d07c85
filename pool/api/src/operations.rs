//! The pools' operations on the control socket.

use std::path::PathBuf;
use std::time::Duration;

use pool_catalog::api::{Caller, Command, KeySource, Outcome, PoolUsage, RecoveryKey};
use pool_catalog::directory::AccessChange;
use pool_catalog::stream::{TransferReply, TransferRequest, TransferScope, TransferSession};
use pool_catalog::{PoolResult, Secret};
use runtime::control;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// How long the daemon waits for a pool's reply. A command that has not started by then never starts.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

control::operations! {
    /// Lists the pools of this node and of its cluster.
    ListPools = "pool.list": () => PoolResult<Vec<PoolDefinition>>;
    /// Asks the other nodes of the cluster for their unreplicated pools.
    ListRemotePools = "pool.list_remote": () => PoolResult<RemotePools>;
    /// Lists the unreplicated pools that other nodes have announced, if no other pool has their name. A [`PoolRequest`] can use it.
    ListForeignPools = "pool.list_foreign": () => PoolResult<Vec<ForeignPool>>;
    /// Returns whether the replicated state is the authority for hosts and tokens.
    HasDirectory = "pool.has_directory": () => PoolResult<bool>;
    /// Changes a host or token in the replicated state.
    ChangeAccess = "pool.change_access": AccessChange => PoolResult<Outcome>;
    /// Answers a query for hosts or tokens from the replicated state, if that has the pool. The empty name stands for a new pool.
    QueryDirectory = "pool.query_directory": PoolRequest => PoolResult<Option<Value>>;
    /// Creates or removes a pool on one of this node's disks.
    ManageDisk = "pool.disk": DiskRequest => PoolResult<Outcome>;
    /// Erases a further part of a disk that a pool has given up. Any other disk counts as completely erased, and is not changed.
    ContinueErasure = "pool.continue_erasure": String => PoolResult<EraseProgress>;
    /// Starts a backup or restore in a pool that this node serves, and returns the path of its [data socket](crate::transfer_socket).
    OpenTransfer = "pool.open_transfer": NewTransfer => PoolResult<PathBuf>;
    /// Performs one step of it instead, if the command or the daemon is of release 0.4. The caller keeps the session.
    Transfer = "pool.transfer": (String, TransferSession, TransferRequest) => PoolResult<(TransferSession, TransferReply)>;
    /// Formats a shared disk, and returns the UUID of the new pool.
    FormatShared = "pool.format_shared": SharedDisk => PoolResult<String>;
    /// Fails if [`FormatShared`] would, and changes nothing.
    CheckShared = "pool.check_shared": SharedDisk => PoolResult<()>;
    /// Returns the target name in the label of the pool on a shared disk, if it has one.
    StoredTarget = "pool.stored_target": String => PoolResult<Option<String>>;
    /// Examines these disks, or all of this host's, and describes the pools on them.
    FindPools = "pool.find": Vec<String> => PoolResult<Vec<FoundPool>>;
    /// Gives the nodes a pool whose key they lack. This node must have tried to open it.
    RecoverPool = "pool.recover": (String, RecoveryKey) => PoolResult<()>;
    /// Returns the key and the slot with which this node would open the pool that has this name and these slots.
    FindKey = "pool.find_key": (String, pool_crypto::KeySlots) => PoolResult<(Secret, pool_crypto::KeySlot)>;
    /// Returns the usage of the pools that this node serves, without waiting for them.
    ListUsage = "pool.usage": () => Vec<(String, PoolUsage)>;
}

/// Sends a command to the node that serves a pool.
#[derive(Debug)]
pub enum SendCommand {}

impl control::Operation for SendCommand {
    const NAME: &'static str = "pool.command";
    type Request = PoolRequest;
    type Reply = PoolResult<Value>;

    /// Moves a successful reply. Deserializing it would copy every field of a long list.
    fn decode_reply(mut reply: Value) -> serde_json::Result<PoolResult<Value>> {
        match reply.get_mut("Ok") {
            Some(content) => Ok(Ok(content.take())),
            None => serde_json::from_value(reply),
        }
    }
}

/// A backup or restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewTransfer {
    /// The version of the messages on the data socket.
    pub version: u32,
    /// The pool.
    pub pool: String,
    /// What it may access.
    pub scope: TransferScope,
}

/// How much of a disk has been erased.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct EraseProgress {
    /// The offset at which the erasure continues.
    pub position: u64,
    /// The disk's size.
    pub end: u64,
}

impl EraseProgress {
    /// Whether nothing remains.
    pub fn is_complete(self) -> bool {
        self.position >= self.end
    }
}

/// The unreplicated pools of other nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RemotePools {
    /// The pools, as `POOL@NODE`. A [`PoolRequest`] can use that name, and fails if the node is down.
    pub pools: Vec<String>,
    /// Describes each node that has not replied, and is not known to have such a pool.
    pub unreached: Vec<String>,
}

/// Another node's unreplicated pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignPool {
    /// The node that has its disks.
    pub node: String,
    /// What that node's configuration says.
    pub definition: PoolDefinition,
}

impl ForeignPool {
    /// `POOL@NODE`.
    pub fn address(&self) -> String {
        format!("{}@{}", self.definition.name, self.node)
    }
}

/// Splits `POOL@NODE`.
pub fn split_remote(name: &str) -> Option<(&str, &str)> {
    name.split_once('@')
}

/// What a node's configuration says about a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolDefinition {
    /// Its name.
    pub name: String,
    /// Its disk or replicated device.
    pub device: String,
    /// The further disks of a pool on one host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_devices: Vec<String>,
    /// Its iSCSI target.
    pub target: String,
    /// Where its data is.
    pub kind: PoolKind,
}

impl PoolDefinition {
    /// `device` and `more_devices`.
    pub fn devices(&self) -> impl Iterator<Item = &String> {
        [&self.device].into_iter().chain(&self.more_devices)
    }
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
    /// Whether the disk is taken from a cluster that has not released it.
    #[serde(default)]
    pub force: bool,
    /// The target's name, if the operator has chosen it.
    #[serde(default)]
    pub chosen_target: Option<String>,
    /// Formats the disk now, in this format. Otherwise, the node that first serves the pool does, in the latest one.
    #[serde(default)]
    pub format: Option<u32>,
    /// Encrypts the pool.
    #[serde(default)]
    pub encryption: Option<KeySource>,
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
    /// The format of a new pool, instead of [`INITIAL_FORMAT`]. Without it, release 0.4 gives a replica format 1.
    #[serde(default)]
    pub format: Option<u32>,
    /// How many disks a new pool will get after its first one.
    #[serde(default)]
    pub further_disks: u32,
    /// The number of the disk to erase.
    #[serde(default)]
    pub index: u16,
    /// Encrypts a new pool.
    #[serde(default)]
    pub encryption: Option<KeySource>,
}

impl DiskRequest {
    /// A request with the default options.
    pub fn new(pool: &str, action: DiskAction) -> DiskRequest {
        DiskRequest {
            pool: pool.to_owned(),
            action,
            format: None,
            further_disks: 0,
            index: 0,
            encryption: None,
        }
    }
}

/// A further or a replacement disk for a pool on this node alone.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewDisk {
    /// The absolute path of a block device or file.
    pub path: String,
    /// Whether data on it may be destroyed.
    pub overwrite: bool,
}

/// A disk for a pool on this node alone.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LocalDisk {
    /// The absolute path of a block device or file.
    pub path: String,
    /// The target's name, instead of a generated one.
    pub target: Option<String>,
    /// For an import: the pool's other disks, in any order.
    #[serde(default)]
    pub more_paths: Vec<String>,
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
    /// The same, even if the disk is one copy of a replicated pool. It ceases to be a replica.
    ImportCopy(LocalDisk),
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
    /// The same for a disk that another one has replaced, while the pool continues.
    EraseRetired(String),
    /// Makes a local pool [`PoolKind::Released`]. Its hosts keep trying to log in.
    Release,
    /// Turns a local pool's checksums on or off, and optionally sets the seconds between scrubs.
    SetChecksums(bool, Option<u64>),
    /// Adds a disk to a local pool, unless it has that disk.
    Add(NewDisk),
    /// Copies the disk of a local pool with this number to a new one. The caller repeats the request until the outcome is a change.
    Replace(usize, NewDisk),
    /// Lets go of the disk that a local pool has stopped using, and starts to erase it.
    ReleaseRemoved,
}

/// The format of new pools.
pub const LATEST_FORMAT: u32 = 3;
/// The format in which setup creates the disks, because release 0.4 knows no later one. The pool upgrades itself when it first opens.
pub const INITIAL_FORMAT: u32 = 2;
/// The maximum number of disks that a pool has on each node.
pub const DISKS_MAX: usize = 32;

/// A pool on a disk that nothing on this host uses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FoundPool {
    /// Its name.
    pub name: String,
    /// Its UUID.
    pub uuid: String,
    /// The disk.
    pub disk: String,
    /// Its format.
    pub format: u32,
    /// The disk's number in the pool.
    pub index: usize,
    /// The number of disks that the pool has.
    pub disk_count: usize,
    /// Whether it needs a key.
    #[serde(default)]
    pub encrypted: bool,
    /// How current the disk is.
    pub copy: CopyState,
    /// The node that has served it last, as far as this disk knows.
    pub node: Option<String>,
    /// Of two copies, the one with the higher number was served later.
    pub generation: Option<u64>,
    /// The portals on which it was served last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub portals: Vec<String>,
}

/// What a disk's metadata says about its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// The pool was on one host.
    Only,
    /// The pool was on a shared disk.
    Shared,
    /// The peer's copy was known to be older.
    Newest,
    /// The peer may have continued alone.
    MaybeStale,
    /// The peer has continued alone, or this disk was replaced.
    Stale,
    /// A resync to this disk has not finished.
    Incomplete,
}

impl std::fmt::Display for CopyState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            CopyState::Only => "the only copy",
            CopyState::Shared => "a cluster's shared disk",
            CopyState::Newest => "the newer of two copies",
            CopyState::MaybeStale => "one of two copies, which is stale if the other node continued alone",
            CopyState::Stale => "a stale copy, which lacks later writes",
            CopyState::Incomplete => "an incomplete copy",
        })
    }
}

#[cfg(test)]
mod tests {
    use pool_catalog::ErrorKind;
    use runtime::control::Operation;
    use serde_json::json;

    use super::*;

    #[test]
    fn command_reply_survives_the_control_socket() {
        for reply in [Ok(json!({ "items": [1, 2] })), Ok(Value::Null), Err(ErrorKind::NotFound.error("gone"))]
        {
            assert_eq!(SendCommand::decode_reply(json!(reply)).unwrap(), reply);
        }

        assert!(SendCommand::decode_reply(json!([])).is_err());
    }
}
