//! Mount options.

use std::time::Duration;

use base::NodeId;

use crate::fs::{FsOptions, QuotaMode};

/// When a file's access time is updated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Atime {
    /// If it is older than the last change, or more than a day old (`relatime`).
    #[default]
    Relative,
    /// On every access (`strictatime`).
    Always,
    /// Never (`noatime`).
    Never,
}

/// Mount options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOptions {
    /// This node's ID on a cluster mount, and `None` otherwise.
    pub node: Option<NodeId>,
    /// The journal to take, or `None` for any free one.
    pub jid: Option<usize>,
    /// Users cannot change anything until `Node::make_writable`.
    pub is_read_only: bool,
    /// The node writes nothing at all, and takes no journal.
    pub is_spectator: bool,
    /// POSIX ACLs are enabled.
    pub has_acls: bool,
    /// New inodes in a setuid directory belong to the directory's owner.
    pub is_suiddir: bool,
    /// Directory changes reach stable storage before the reply.
    pub is_dirsync: bool,
    /// Changes to files reach stable storage before the reply, except for the writeback of mapped pages.
    pub is_sync: bool,
    /// Freed blocks are discarded.
    pub discards: bool,
    /// The quota mode.
    pub quotas: QuotaMode,
    /// When access times are updated.
    pub atime: Atime,
    /// Listing a directory never updates its access time (`nodiratime`).
    pub skips_directory_atime: bool,
    /// On a cluster mount, files that are opened read-only are read through the kernel's page cache (`pagecache`).
    pub uses_page_cache: bool,
    /// How long a change may remain uncommitted.
    pub commit: Duration,
    /// How long this node's statfs changes may remain invisible to other nodes.
    pub statfs_quantum: Duration,
    /// How long this node's quota changes may remain invisible to other nodes, if those quotas are far from their limits.
    pub quota_quantum: Duration,
    /// The size of the metadata cache in bytes, excluding blocks that the journal still needs.
    pub cached_bytes: usize,
    /// The number of glocks that may stay cached.
    pub glocks: usize,
}

impl Default for NodeOptions {
    fn default() -> Self {
        NodeOptions {
            node: None,
            jid: None,
            is_read_only: false,
            is_spectator: false,
            has_acls: false,
            is_suiddir: false,
            is_dirsync: false,
            is_sync: false,
            discards: false,
            quotas: QuotaMode::Off,
            atime: Atime::Relative,
            skips_directory_atime: false,
            uses_page_cache: false,
            commit: Duration::from_secs(5),
            statfs_quantum: Duration::from_secs(30),
            quota_quantum: Duration::from_secs(60),
            cached_bytes: 256 << 20,
            glocks: 250_000,
        }
    }
}

impl NodeOptions {
    pub(crate) fn options(&self, jid: usize) -> FsOptions {
        let NodeOptions { quotas, cached_bytes, .. } = *self;
        FsOptions {
            jid,
            is_first: false,
            is_shared: self.node.is_some(),
            is_read_only: false,
            quotas,
            cached_bytes,
        }
    }
}
