//! Administrative operations on a mounted file system.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use gfs2_formats::ondisk::{InodeType, Owner, Quota};

use crate::fs::{BlockView, FsChange, Glock, GlockMode, QuotaMode, UserError, directory, grow, quota};
use crate::node::executor::{CancelState, WaitTopic};
use crate::node::file_id::FileId;
use crate::node::mounted_node::glocks::PinnedGlocks;
use crate::node::mounted_node::retry::OpContext;
use crate::node::mounted_node::{Node, NodeError};

/// The number of directory entries read at a time while counting usage.
const USAGE_SCAN_BATCH: usize = 256;

impl Node {
    /// Freezes the file system. Returns once the disk is in the same state as if all nodes had unmounted it. Changes block until
    /// [`Node::thaw`].
    pub async fn freeze(&self) -> Result<(), NodeError> {
        self.check_writable()?;
        if !self.is_frozen.get() {
            self.merge_quota_and_statfs().await?;
        }

        // Merge the statfs changes that users made during the merge above. No other task can run between this change and the freeze.
        if !self.is_frozen.get() && self.fs.borrow().has_unmerged_changes().0 {
            self.start_change(OpContext::INTERNAL, quota::merge_statfs_changes).await?;
        }

        if self.is_frozen.replace(true) {
            return Err(NodeError::Other(
                "the file system is already frozen; run `gfs2_tool unfreeze` to thaw it".into(),
            ));
        }

        self.fs.borrow_mut().freeze(true);
        self.clean_journal().await?;

        let is_blocked = || self.recovery.borrow().blocks_grants();
        while self.is_shared() {
            self.acquire(&mut PinnedGlocks::new(self), Glock::Freeze, GlockMode::Exclusive, None).await?;

            // A node that shared the glock may have failed, and its journal may still need replay.
            if !is_blocked() {
                self.entry(Glock::Freeze, |entry| entry.is_sticky = self.is_frozen.get());
                break;
            }

            self.until(WaitTopic::State, || !is_blocked()).await?;
        }

        Ok(())
    }

    /// Ends a freeze that this node started. Returns whether there was one.
    pub fn thaw(&self) -> bool {
        self.fs.borrow_mut().freeze(false);
        if self.is_shared() {
            self.entry(Glock::Freeze, |entry| entry.is_sticky = false);
        }

        self.tasks.wake(WaitTopic::Glock(Glock::Freeze));
        self.tasks.wake(WaitTopic::State);
        self.is_frozen.replace(false)
    }

    fn check_writable(&self) -> Result<(), NodeError> {
        if self.is_read_only.get() { Err(UserError::ReadOnly.into()) } else { self.check_mounted() }
    }

    /// Runs `work`, which adds resource groups or journals. Other nodes reread the file system's layout before they can use anything new.
    async fn with_layout_change<T>(
        &self,
        work: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        self.check_writable()?;
        let layout_change = async {
            self.run_recovery_barrier().await?;
            self.until(WaitTopic::State, || {
                !self.recovery.borrow().blocks_grants() && !self.recovery.borrow().is_changing_layout
            })
            .await?;

            self.recovery.borrow_mut().is_changing_layout = true;
            let result = work.await;
            let checkpointed = self.checkpoint_all().await;
            self.recovery.borrow_mut().is_changing_layout = false;
            self.tasks.wake(WaitTopic::State);
            checkpointed?;

            let system = self.run_job(gfs2_formats::journal::SystemFiles::find).await??;
            self.fs.borrow_mut().adopt(&system);
            result
        };

        self.with_control_glock(layout_change).await
    }

    /// Grows the file system to the first `blocks` blocks of its device. Returns the old and new end blocks, and reports the
    /// current end to `report`.
    pub async fn grow(&self, blocks: u64, mut report: impl FnMut(u64)) -> Result<(u64, u64), NodeError> {
        let end = || self.fs.borrow().system().groups.last().map_or(0, |last| last.end());
        let work = async {
            let before = end();
            while !self.attempt(OpContext::INTERNAL, |fs| fs.grow(self.host.time(), blocks)).await? {
                self.wake_journal_task();
                report(end());
            }

            Ok((before, end()))
        };

        let grown = self.with_layout_change(work).await?;
        self.merge_quota_and_statfs().await.map(|()| grown)
    }

    /// Adds a journal of `bytes` bytes, and returns its ID.
    pub async fn add_journal(&self, bytes: u64) -> Result<usize, NodeError> {
        let work = async {
            self.until_done(OpContext::INTERNAL, grow::free_partial_journal).await?;
            self.change(OpContext::INTERNAL, grow::begin_journal).await?;
            self.until_done(OpContext::INTERNAL, |change| grow::fill_journal(change, bytes)).await?;
            self.change(OpContext::INTERNAL, grow::finish_journal).await
        };

        let added = async {
            let added = work.await;
            if added.is_err() {
                self.until_done(OpContext::INTERNAL, grow::free_partial_journal).await?;
            }
            added
        };

        self.with_layout_change(added).await
    }

    /// Discards free runs of at least `min_bytes` bytes within the range `bytes`. Returns the number of bytes discarded.
    pub async fn trim(&self, bytes: Range<u64>, min_bytes: u64) -> Result<u64, NodeError> {
        let block_bytes = self.system(|system| system.geometry.bytes());
        if bytes.start / block_bytes >= self.system(|system| system.blocks)
            || bytes.end - bytes.start < block_bytes
        {
            return Err(UserError::Invalid.into());
        }

        let mut next = Some(bytes.start.div_ceil(block_bytes));
        let mut blocks = 0;

        while let Some(from) = next {
            let trim = |change: &mut FsChange<'_>| {
                change.trim(from, bytes.end / block_bytes, min_bytes.div_ceil(block_bytes))
            };
            let ((count, resume_at), data_writes, _) = self.start_change(OpContext::default(), trim).await?;

            self.write_data(data_writes, &mut block::Bufs::new(), false).await?;
            self.tasks.cancel_state.set(CancelState::Cancellable);
            next = resume_at;
            blocks += count;
        }

        Ok(blocks * block_bytes)
    }

    /// The size of each journal in bytes.
    pub async fn journals(&self) -> Result<Vec<u64>, NodeError> {
        self.with_view(|view| {
            view.file_system().system().journals.iter().map(|j| Ok(view.inode(j.addr)?.size)).collect()
        })
        .await
    }

    /// An owner's usage and limits, in blocks.
    pub async fn quota(&self, owner: Owner) -> Result<Quota, NodeError> {
        self.with_view(|view| quota::of(view, owner)).await
    }

    /// The usage and limits of all owners that have either.
    pub async fn quotas(&self) -> Result<BTreeMap<Owner, Quota>, NodeError> {
        self.merge_quota_and_statfs().await?;
        let mut quotas = BTreeMap::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let (found, resume_at) = self.with_view(|view| quota::list(view, from)).await?;
            quotas.extend(found);
            next = resume_at;
        }

        Ok(quotas)
    }

    /// Changes an owner's limit, warning level or recorded usage.
    pub async fn set_quota(
        &self,
        owner: Owner,
        [limit, warn, value]: [Option<u64>; 3],
    ) -> Result<(), NodeError> {
        self.check_writable()?;
        let set = |change: &mut FsChange<'_>| {
            let old = quota::of(change, owner)?;
            quota::set(change, owner, limit.unwrap_or(old.limit), warn.unwrap_or(old.warn))?;
            value.map_or(Ok(()), |value| quota::set_value(change, owner, value as i64))
        };

        self.change(OpContext::INTERNAL, set).await?;
        self.commit().await
    }

    /// Changes the quota mode on this node.
    pub fn set_quotas(&self, quotas: QuotaMode) {
        self.fs.borrow_mut().set_quotas(quotas);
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

        count(&self.stat(self.root()).await?);
        let mut directories = vec![(self.root(), 0)];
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
                    self.inode(view, parent)?;
                    directory::lookup(view, parent.block(), &entry.name)?
                        .map(|(inum, _)| view.inode(inum.addr))
                        .transpose()
                };

                let inode = if inode.is_some() { *inode } else { self.with_view(find).await? };
                if inode.as_ref().is_some_and(&mut count) && entry.kind == InodeType::Directory {
                    directories.push((FileId::of(entry.inum), 0));
                }
            }
        }

        Ok(usage)
    }
}
