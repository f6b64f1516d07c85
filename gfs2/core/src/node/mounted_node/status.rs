//! The status and statistics of a node.

use std::collections::{BTreeMap, BTreeSet};

use gfs2_formats::ondisk::{InodeType, Owner};

use crate::fs::{BlockView, QuotaMode, UserError, directory};
use crate::node::error::NodeError;
use crate::node::file_id::FileId;
use crate::node::mounted_node::Node;
use crate::node::statistics::NodeStatistics;

/// The number of directory entries read at a time while counting usage.
const USAGE_SCAN_BATCH: usize = 256;

/// The status of a mount.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The ID of the node's journal.
    pub jid: Option<usize>,
    /// The used and total numbers of blocks in that journal.
    pub journal: (usize, usize),
    /// The reason for a withdraw.
    pub withdrawn: Option<String>,
    /// This node has frozen the file system.
    pub is_frozen: bool,
    /// What blocks new glock grants, if anything.
    pub blocked_by: Option<String>,
    /// The quota mode.
    pub quotas: QuotaMode,
    /// The number of glocks that the node tracks.
    pub glocks: usize,
    /// The number of cached metadata blocks.
    pub cached: usize,
    /// The number of files that the kernel references, and the number of opens.
    pub files: (usize, u64),
    /// Statistics since the file system was mounted.
    pub counts: NodeStatistics,
}

impl Node {
    /// The mount's current status.
    pub fn status(&self) -> NodeStatus {
        let fs = self.mount.fs.borrow();
        NodeStatus {
            jid: self.mount.recovery.borrow().jid,
            journal: fs.journal_usage(),
            withdrawn: self.mount.withdrawn(),
            is_frozen: self.mount.is_frozen.get(),
            blocked_by: self.glocks.blocked_by(),
            quotas: fs.options().quotas,
            glocks: self.glocks.count(),
            cached: fs.cached(),
            files: self.cache.reference_counts(),
            counts: self.mount.counts.borrow().clone(),
        }
    }

    /// Counts the blocks of all linked files by owner. The result is exact only if nothing changes in the meantime.
    pub async fn usage(&self) -> Result<BTreeMap<Owner, u64>, NodeError> {
        let mut usage = BTreeMap::new();
        let mut seen = BTreeSet::new();
        let mut count = |inode: &gfs2_formats::ondisk::Dinode| {
            let is_new = inode.links < 2 || seen.insert(inode.inum.addr);
            for owner in [Owner::User(inode.uid), Owner::Group(inode.gid)].into_iter().filter(|_| is_new) {
                *usage.entry(owner).or_default() += inode.blocks;
            }
            is_new
        };

        count(&self.cache.stat(self.cache.root()).await?);
        let mut directories = vec![(self.cache.root(), 0)];
        while let Some((parent, cookie)) = directories.pop() {
            let entries = match self.list(parent, cookie, USAGE_SCAN_BATCH, true).await {
                Err(NodeError::Refused(UserError::Stale)) => continue,
                entries => entries?,
            };

            directories.extend(entries.last().map(|(last, _)| (parent, last.cookie)));
            for (entry, inode) in
                entries.iter().filter(|(entry, _)| entry.name != b"." && entry.name != b"..")
            {
                let find = |view: &dyn BlockView| {
                    self.cache.inode(view, parent)?;
                    directory::lookup(view, parent.block(), &entry.name)?
                        .map(|(inum, _)| view.inode(inum.addr))
                        .transpose()
                };

                let inode = if inode.is_some() { *inode } else { self.operations.with_view(find).await? };
                if inode.as_ref().is_some_and(&mut count) && entry.kind == InodeType::Directory {
                    directories.push((FileId::of(entry.inum), 0));
                }
            }
        }

        Ok(usage)
    }
}
