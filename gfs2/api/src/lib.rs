//! The GFS2 requests that the commands send to the node daemon, and its replies.

use std::collections::BTreeMap;
use std::path::PathBuf;

use runtime::control::{self, Done, FailureKind};
use serde::{Deserialize, Serialize};

control::operations! {
    /// Mounts a file system, and reports [`MountProgress`] meanwhile.
    Mount = "gfs2.mount": MountRequest => Done;
    /// Lists this node's mounts.
    ListMounts = "gfs2.list": () => Vec<MountStatus>;
    /// Runs an [`AdminCommand`], which determines the type of the reply. Long commands report their progress in bytes.
    Administer = "gfs2.order": AdminRequest => serde_json::Value;
    /// Claims a device for a tool, and reports [`MountProgress`] meanwhile. Returns false if the node is not in a cluster.
    ClaimDevice = "gfs2.claim": ClaimRequest => bool;
}

/// The failure kind of all GFS2 operations.
pub const GFS2_FAILED: FailureKind = FailureKind::new("gfs2");

/// A request to keep all other nodes off a device while a tool writes to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRequest {
    /// An absolute path, or a name in the registry.
    pub device: String,
}

/// The major and minor device numbers of a mount's files.
pub type DeviceNumber = (u32, u32);

/// The quota mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QuotaOption {
    /// Usage is not tracked.
    #[default]
    Off,
    /// Usage is tracked, but limits are not enforced.
    Account,
    /// Usage is tracked, and limits are enforced.
    On,
}

/// A mount request. The fields are the options of mount.gfs2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "the options are documented in docs/migration/gfs2.md")]
pub struct MountRequest {
    pub device: String,
    pub path: String,
    pub lockproto: Option<String>,
    pub locktable: Option<String>,
    pub jid: Option<usize>,
    pub ro: bool,
    pub spectator: bool,
    pub localflocks: bool,
    pub localdirflocks: bool,
    pub acl: bool,
    pub suiddir: bool,
    pub sync: bool,
    pub dirsync: bool,
    pub discard: bool,
    pub pagecache: bool,
    pub noatime: bool,
    pub strictatime: bool,
    pub nodiratime: bool,
    pub quota: QuotaOption,
    pub commit: Option<u32>,
    pub statfs_quantum: Option<u32>,
    pub quota_quantum: Option<u32>,
    pub cache_mb: Option<u32>,
    /// `context`, `fscontext`, `defcontext` and `rootcontext`, by name.
    pub selinux: BTreeMap<String, String>,
    /// The [`pid_namespace`] of mount.gfs2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid_namespace: Option<u64>,
}

/// Identifies the PID namespace of this process. FUSE requests carry process IDs from the namespace in which the mount was made.
pub fn pid_namespace() -> Option<u64> {
    std::fs::metadata("/proc/self/ns/pid").ok().map(|link| std::os::unix::fs::MetadataExt::ino(&link))
}

/// The options of a [`MountRequest`] that say when access times are updated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the options are documented in docs/migration/gfs2.md")]
pub struct AccessTimes {
    pub noatime: bool,
    pub strictatime: bool,
    pub nodiratime: bool,
}

/// A progress report for a mount or a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountProgress {
    /// The request is waiting, with the reason if one is known.
    #[serde(rename = "waits")]
    Waiting(Option<String>),
    /// The file system is ready for the FUSE connection.
    Ready {
        /// The socket to which the FUSE connection must be sent.
        socket: PathBuf,
        /// The name under which the device is known.
        device: String,
    },
    /// The device is mounted already, with this device number. The request fails, and the caller may bind that mount.
    AlreadyMounted(DeviceNumber),
    /// The device is claimed for as long as the caller stays connected to this socket.
    Claimed(PathBuf),
    /// This path cannot be opened. The request fails with a message that begins with the path.
    CannotOpen(String),
}

/// The status of a mount.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MountStatus {
    /// The mount options, with the effective lock protocol and lock table.
    pub options: MountRequest,
    /// The device number. `None` until the kernel has mounted the file system.
    pub number: Option<DeviceNumber>,
    /// The name of a [`MountState`], for display. Use [`MountStatus::mount_state`] to branch on it.
    pub state: String,
    /// The reason for a withdraw.
    #[serde(rename = "why")]
    pub withdraw_reason: Option<String>,
    /// What is blocking new glock grants, if anything.
    #[serde(rename = "waits_for")]
    pub blocked_by: Option<String>,
    /// The first corruption that was found without causing a withdraw.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub corruption: Option<String>,
    /// The values in the superblock.
    pub superblock: SuperblockInfo,
    /// The ID of this node's journal.
    pub jid: Option<usize>,
    /// The number of journals.
    pub journals: usize,
    /// The number of resource groups.
    pub groups: usize,
    /// The first block after the last resource group.
    pub end: u64,
    /// Free blocks, as last seen by this node.
    pub free_blocks: Option<u64>,
    /// The size of the device in blocks.
    pub device_blocks: u64,
    /// The used and total numbers of blocks in this node's journal.
    pub journal_blocks: (usize, usize),
    /// The number of glocks that the node tracks.
    pub glocks: usize,
    /// The number of cached metadata blocks.
    pub cached_blocks: usize,
    /// The number of inodes that the kernel references.
    pub inodes: usize,
    /// The number of open files.
    pub open_files: u64,
    /// Statistics since the file system was mounted.
    pub counts: MountStatistics,
}

impl MountStatus {
    /// Returns the mount's state, or `None` for a state that a later release has added.
    pub fn mount_state(&self) -> Option<MountState> {
        use MountState::{Frozen, Mounted, Mounting, Unmounting, Unresponsive, Withdrawn};
        [Mounting, Mounted, Frozen, Withdrawn, Unmounting, Unresponsive]
            .into_iter()
            .find(|state| state.name() == self.state)
    }
}

/// The state of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountState {
    /// The node is acquiring a journal and replaying unowned journals.
    Mounting,
    /// The mount serves requests.
    Mounted,
    /// This node has frozen the file system.
    Frozen,
    /// The mount has withdrawn after an error, and all requests fail.
    Withdrawn,
    /// The node is writing back its caches.
    Unmounting,
    /// The mount's reactor thread did not reply to the status request in time.
    Unresponsive,
}

impl MountState {
    /// Returns the value of [`MountStatus::state`]. These names are part of the control protocol and must not change.
    pub const fn name(self) -> &'static str {
        match self {
            MountState::Mounting => "mounting",
            MountState::Mounted => "mounted",
            MountState::Frozen => "frozen",
            MountState::Withdrawn => "withdrawn",
            MountState::Unmounting => "unmounting",
            MountState::Unresponsive => "",
        }
    }
}

/// The main fields of a superblock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields of `gfs2_tool sb`")]
pub struct SuperblockInfo {
    pub lockproto: String,
    pub locktable: String,
    pub format: u32,
    pub block_bytes: u32,
}

/// The statistics of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MountStatistics {
    /// The number of FUSE requests.
    pub requests: u64,
    /// The median and 99th percentile of request latency, in microseconds.
    pub request_us: (u64, u64),
    /// The number of metadata blocks read because of cache misses.
    pub blocks_read: u64,
    /// The number of committed transactions.
    pub commits: u64,
    /// The number of checkpoints.
    pub checkpoints: u64,
    /// The number of requests to the lock manager.
    pub lock_requests: u64,
    /// How often a request waited for a glock.
    pub lock_waits: u64,
    /// The median and 99th percentile of glock wait time, in microseconds.
    pub lock_wait_us: (u64, u64),
    /// How often a glock was released.
    #[serde(rename = "lock_moves")]
    pub lock_releases: u64,
    /// The number of journals replayed.
    pub replays: u64,
}

/// A user or a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the variant names are self-explanatory")]
pub enum QuotaOwner {
    User(u32),
    Group(u32),
}

/// An owner's limits and usage, in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the columns of gfs2_quota")]
pub struct QuotaInfo {
    pub owner: QuotaOwner,
    pub limit: u64,
    pub warn: u64,
    pub value: i64,
}

/// A glock, as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct GlockInfo {
    /// The type and number, such as `2/8117`.
    pub name: String,
    /// `UN`, `SH` or `EX`.
    pub state: String,
    /// How long the glock has been in this state.
    pub seconds: f64,
    /// The mode that this node is waiting for.
    pub target: Option<String>,
    /// The mode that another node is waiting for.
    pub demote: Option<String>,
    /// The number of requests that wait for the glock.
    pub waiters: u32,
    /// How often this node has released the glock.
    #[serde(rename = "moves")]
    pub releases: u32,
}

/// The holders and waiters of a path's glock.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PathLockInfo {
    /// The part of the path, from the mount's root, that could be resolved without waiting.
    pub path: String,
    /// The glock of that path.
    pub glock: GlockInfo,
    /// The lock manager's view. `None` if the mount does not use one.
    pub cluster: Option<ha_api::locks::ResourceContention>,
    /// What is blocking new glock grants, as in [`MountStatus::blocked_by`].
    #[serde(rename = "waits_for")]
    pub blocked_by: Option<String>,
}

/// An administrative request for a mount. Replies are empty unless the variant says what it returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminCommand {
    /// Freezes the file system, and replies when all nodes have stopped. The file system thaws automatically unless
    /// [`AdminCommand::ConfirmFreeze`] follows, because the caller may have exited.
    Freeze,
    /// Confirms a freeze, so that it lasts until a thaw.
    #[serde(rename = "stay_frozen")]
    ConfirmFreeze,
    /// Rereads the size of the device.
    Measure,
    /// Thaws the file system. Returns whether it was frozen.
    Thaw,
    /// Withdraws the mount.
    Withdraw,
    /// Replies when all changes are on stable storage, and other nodes can see this node's statfs and quota changes.
    Sync,
    /// Replies when the file system has been closed after its unmount.
    Await,
    /// Returns the numbers of total blocks, free blocks and inodes.
    Totals,
    /// Grows the file system. Returns its old and new end blocks.
    Grow,
    /// Adds a journal of this many MiB. Returns its ID.
    AddJournal(u64),
    /// Returns the size of each journal in bytes.
    Journals,
    /// Returns all non-empty [`QuotaInfo`]s.
    Quotas,
    /// Returns one owner's [`QuotaInfo`].
    Quota(QuotaOwner),
    /// Sets an owner's limit, warning level and usage. `None` leaves a value unchanged.
    SetQuota(QuotaOwner, [Option<u64>; 3]),
    /// Returns each owner with the number of blocks that its files use.
    Usage,
    /// Lets users change a file system that was mounted read-only. A spectator mount is refused.
    MakeWritable,
    /// Changes the quota mode.
    SetQuotas(QuotaOption),
    /// Changes when access times are updated.
    SetAccessTimes {
        /// The new options.
        times: AccessTimes,
        /// The mount is read-only, so no access time is updated until the next `SetAccessTimes`.
        is_read_only: bool,
    },
    /// Returns the [`GlockInfo`]s, starting with those that have waiters.
    Glocks,
    /// Returns the [`PathLockInfo`] of the path with these components, starting at the root.
    #[serde(rename = "why")]
    ExplainPath(Vec<String>),
}

/// An administrative request, addressed to one mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminRequest {
    /// The mount's device number.
    pub number: DeviceNumber,
    /// The request.
    pub order: AdminCommand,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_state_names_are_recognized() {
        let parse = |name: &str| MountStatus { state: name.into(), ..MountStatus::default() }.mount_state();
        assert_eq!(parse("mounting"), Some(MountState::Mounting));
        assert_eq!(parse("mounted"), Some(MountState::Mounted));
        assert_eq!(parse("frozen"), Some(MountState::Frozen));
        assert_eq!(parse("withdrawn"), Some(MountState::Withdrawn));
        assert_eq!(parse("unmounting"), Some(MountState::Unmounting));
        assert_eq!(MountStatus::default().mount_state(), Some(MountState::Unresponsive));
        assert_eq!(parse("added-later"), None);
    }
}
