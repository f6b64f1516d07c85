//! What the commands ask the node daemon, and what it answers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use crate::mounts::ClusterState;
pub use crate::mounts::claim::tools::ToolClaim;
pub use crate::mounts::watch::{DeviceCheck, MOUNT_TYPE, UTAB, utab_escaped};

/// A [`Wish`]; [`Step`]s are told meanwhile.
pub const MOUNT: &str = "gfs2.mount";
/// Gives all [`Mount`]s.
pub const LIST: &str = "gfs2.list";
/// An [`Ordered`]; what takes long tells how many bytes are done.
pub const ORDER: &str = "gfs2.order";
/// A [`ClaimRequest`]; [`Step`]s are reported meanwhile. Returns false if the node is in no cluster that could be asked.
pub const CLAIM: &str = "gfs2.claim";

/// A tool is about to write to a device, which no other node may use meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRequest {
    /// An absolute path, or a name in the registry.
    pub device: String,
}

/// The major and minor number that the files of a mount have.
pub type Number = (u32, u32);

/// What quotas do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Quotas {
    /// Nothing.
    #[default]
    Off,
    /// They count.
    Account,
    /// They count, and limits hold.
    On,
}

/// A file system is to be mounted. The fields are options of mount.gfs2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "docs/how-to/use-gfs2.md has the options")]
pub struct Wish {
    pub device: String,
    pub path: String,
    pub lockproto: Option<String>,
    pub locktable: Option<String>,
    pub jid: Option<usize>,
    pub ro: bool,
    pub spectator: bool,
    pub localflocks: bool,
    pub acl: bool,
    pub suiddir: bool,
    pub sync: bool,
    pub dirsync: bool,
    pub discard: bool,
    pub pagecache: bool,
    pub noatime: bool,
    pub strictatime: bool,
    pub nodiratime: bool,
    pub quota: Quotas,
    pub commit: Option<u32>,
    pub statfs_quantum: Option<u32>,
    pub quota_quantum: Option<u32>,
    /// `context`, `fscontext`, `defcontext` and `rootcontext`, by name.
    pub selinux: BTreeMap<String, String>,
    /// The [`pid_namespace`] of mount.gfs2. Older versions do not send it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid_namespace: Option<u64>,
}

/// Identifies the PID namespace of this process. Requests carry the process IDs of the namespace in which the mount was made.
pub fn pid_namespace() -> Option<u64> {
    std::fs::metadata("/proc/self/ns/pid").ok().map(|link| std::os::unix::fs::MetadataExt::ino(&link))
}

/// The options of a [`Wish`] that say when access times are updated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "docs/how-to/use-gfs2.md has the options")]
pub struct AccessTimes {
    pub noatime: bool,
    pub strictatime: bool,
    pub nodiratime: bool,
}

/// How far a mount is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// It waits for this, if for anything that has a name.
    Waits(Option<String>),
    /// It is there.
    Ready {
        /// Where the kernel's connection is to be sent.
        socket: PathBuf,
        /// The name that the device is known by.
        device: String,
    },
    /// The device is mounted already, with this device number. The request fails, and the caller may bind that mount.
    AlreadyMounted(Number),
    /// The device is claimed for as long as the caller stays connected to this socket.
    Claimed(PathBuf),
}

/// A mount.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mount {
    /// With the lock protocol and table that count.
    pub options: Wish,
    /// None before the kernel has it.
    pub number: Option<Number>,
    /// `mounting`, `mounted`, `frozen`, `withdrawn` or `unmounting`.
    pub state: String,
    /// Why it is withdrawn.
    pub why: Option<String>,
    /// What new glocks wait for.
    pub waits_for: Option<String>,
    /// What the superblock says.
    pub superblock: Superblock,
    /// This node's journal.
    pub jid: Option<usize>,
    /// How many there are.
    pub journals: usize,
    /// Resource groups.
    pub groups: usize,
    /// The block behind the last of them.
    pub end: u64,
    /// Free blocks, as last seen by this node.
    pub free_blocks: Option<u64>,
    /// Blocks of the device.
    pub device_blocks: u64,
    /// Blocks of this node's journal that are in use, and all of them.
    pub journal_blocks: (usize, usize),
    /// Glocks that the node has an entry for.
    pub glocks: usize,
    /// Blocks of metadata in memory.
    pub cached_blocks: usize,
    /// Inodes that the kernel knows.
    pub inodes: usize,
    /// Files that are open.
    pub open_files: u64,
    /// Since the mount.
    pub counts: Counts,
}

/// What a superblock says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields of `gfs2_tool sb`")]
pub struct Superblock {
    pub lockproto: String,
    pub locktable: String,
    pub format: u32,
    pub block_bytes: u32,
}

/// What has happened on a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Requests of the kernel.
    pub requests: u64,
    /// Microseconds within which half of them were answered, and 99 of 100.
    pub request_us: (u64, u64),
    /// Blocks of metadata that were not in memory.
    pub blocks_read: u64,
    /// Transactions.
    pub commits: u64,
    /// Times that they were brought to their places.
    pub checkpoints: u64,
    /// Questions to the lock manager.
    pub lock_requests: u64,
    /// Times that a request waited for a glock.
    pub lock_waits: u64,
    /// Microseconds within which half of these ended, and 99 of 100.
    pub lock_wait_us: (u64, u64),
    /// Glocks that were given up.
    pub lock_moves: u64,
    /// Journals that were replayed.
    pub replays: u64,
}

/// A user or a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the names say it")]
pub enum Owner {
    User(u32),
    Group(u32),
}

/// What an owner may have and has, in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the columns of gfs2_quota")]
pub struct Quota {
    pub owner: Owner,
    pub limit: u64,
    pub warn: u64,
    pub value: i64,
}

/// A glock, as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Glock {
    /// Type and number: `2/8117`.
    pub name: String,
    /// `UN`, `SH` or `EX`.
    pub state: String,
    /// For how long.
    pub seconds: f64,
    /// What this node waits for.
    pub target: Option<String>,
    /// What another node waits for.
    pub demote: Option<String>,
    /// Requests that wait for it.
    pub waiters: u32,
    /// How often it was given up.
    pub moves: u32,
}

/// Who has the glock of a path, and who waits for it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Why {
    /// As far as the path could be followed without a wait, from the mount's root.
    pub path: String,
    /// Its glock.
    pub glock: Glock,
    /// What the lock manager says; none without one.
    pub cluster: Option<ha_locks::api::Why>,
    /// See [`Mount::waits_for`].
    pub waits_for: Option<String>,
}

/// What is to be done with a mount; the comments say what comes back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Nothing, when all nodes have stopped. They go on by themselves unless [`Order::StayFrozen`] follows: who asked may be gone.
    Freeze,
    /// Nothing.
    StayFrozen,
    /// Nothing, when the device was asked for its size.
    Measure,
    /// Whether it was frozen.
    Thaw,
    /// Nothing.
    Withdraw,
    /// Nothing, when all changes are on the medium and other nodes know this one's sums.
    Sync,
    /// Nothing, when it is closed after its unmount.
    Await,
    /// Total blocks, free ones, and inodes.
    Totals,
    /// The block at which it ended before, and the one at which it ends now.
    Grow,
    /// The number of a new journal of so many MiB.
    AddJournal(u64),
    /// Bytes of each.
    Journals,
    /// All [`Quota`]s that say anything.
    Quotas,
    /// That [`Quota`].
    Quota(Owner),
    /// Nothing: the limit, the level of a warning and the value, as far as they are given.
    SetQuota(Owner, [Option<u64>; 3]),
    /// Pairs of an owner and the blocks that its files have.
    Usage,
    /// Nothing.
    SetQuotas(Quotas),
    /// Nothing.
    SetAccessTimes {
        /// The new options.
        times: AccessTimes,
        /// No access time is updated until the next such order.
        is_read_only: bool,
    },
    /// [`Glock`]s: those that somebody waits for first.
    Glocks,
    /// A [`Why`] of these names, from the root on.
    Why(Vec<String>),
}

/// An order for one mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ordered {
    /// Which.
    pub number: Number,
    /// What.
    pub order: Order,
}
