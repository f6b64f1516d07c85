//! Administrative operations on a mounted file system.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use gfs2_formats::ondisk::{Owner, Quota};

use crate::fs::{FsChange, Glock, GlockMode, QuotaMode, UserError, grow, quota};
use crate::node::accounting::Accounting;
use crate::node::context::MountContext;
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::executor::{CancelState, WaitTopic};
use crate::node::glocks::{Glocks, PinnedGlocks};
use crate::node::journal::Journal;
use crate::node::operations::{OpContext, Operations};
use crate::node::recovery::Recovery;

/// The administrative operations of a mount.
pub struct Admin {
    mount: Rc<MountContext>,
    disk: Rc<DiskIo>,
    journal: Rc<Journal>,
    glocks: Rc<Glocks>,
    operations: Rc<Operations>,
    accounting: Rc<Accounting>,
    recovery: Rc<Recovery>,
}

impl Admin {
    pub(crate) fn new(
        mount: &Rc<MountContext>,
        disk: &Rc<DiskIo>,
        journal: &Rc<Journal>,
        glocks: &Rc<Glocks>,
        operations: &Rc<Operations>,
        accounting: &Rc<Accounting>,
        recovery: &Rc<Recovery>,
    ) -> Rc<Self> {
        Rc::new(Admin {
            mount: Rc::clone(mount),
            disk: Rc::clone(disk),
            journal: Rc::clone(journal),
            glocks: Rc::clone(glocks),
            operations: Rc::clone(operations),
            accounting: Rc::clone(accounting),
            recovery: Rc::clone(recovery),
        })
    }

    /// Freezes the file system. Returns once the disk is in the same state as if all nodes had unmounted it. Changes block until
    /// [`Admin::thaw`].
    pub async fn freeze(&self) -> Result<(), NodeError> {
        self.check_writable()?;
        if !self.mount.is_frozen.get() {
            self.accounting.merge_quota_and_statfs().await?;
        }

        // Merge the statfs changes that users made during the merge above. No other task can run between this change and the freeze.
        if !self.mount.is_frozen.get() && self.mount.fs.borrow().has_unmerged_changes().0 {
            self.operations.start_change(OpContext::INTERNAL, quota::merge_statfs_changes).await?;
        }

        if self.mount.is_frozen.replace(true) {
            return Err(NodeError::Other(
                "the file system is already frozen; run `gfs2_tool unfreeze` to thaw it".into(),
            ));
        }

        self.mount.fs.borrow_mut().freeze(true);
        self.journal.clean_journal().await?;

        let is_blocked = || self.mount.recovery.borrow().blocks_grants();
        while self.mount.is_shared() {
            self.glocks
                .acquire(&mut PinnedGlocks::new(&self.glocks), Glock::Freeze, GlockMode::Exclusive, None)
                .await?;

            // A node that shared the glock may have failed, and its journal may still need replay.
            if !is_blocked() {
                self.glocks.entry(Glock::Freeze, |entry| entry.is_sticky = self.mount.is_frozen.get());
                break;
            }

            self.mount.until(WaitTopic::State, || !is_blocked()).await?;
        }

        Ok(())
    }

    /// Ends a freeze that this node started. Returns whether there was one.
    pub fn thaw(&self) -> bool {
        self.mount.fs.borrow_mut().freeze(false);
        if self.mount.is_shared() {
            self.glocks.entry(Glock::Freeze, |entry| entry.is_sticky = false);
        }

        self.mount.tasks.wake(WaitTopic::Glock(Glock::Freeze));
        self.mount.tasks.wake(WaitTopic::State);
        self.mount.is_frozen.replace(false)
    }

    fn check_writable(&self) -> Result<(), NodeError> {
        if self.mount.is_read_only.get() {
            Err(UserError::ReadOnly.into())
        } else {
            self.mount.check_mounted()
        }
    }

    /// Runs `work`, which adds resource groups or journals. Other nodes reread the file system's layout before they can use anything new.
    async fn with_layout_change<T>(
        &self,
        work: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        self.check_writable()?;
        let layout_change = async {
            self.recovery.run_recovery_barrier().await?;
            self.mount
                .until(WaitTopic::State, || {
                    !self.mount.recovery.borrow().blocks_grants()
                        && !self.mount.recovery.borrow().is_changing_layout
                })
                .await?;

            self.mount.recovery.borrow_mut().is_changing_layout = true;
            let result = work.await;
            let checkpointed = self.journal.checkpoint_all().await;
            self.mount.recovery.borrow_mut().is_changing_layout = false;
            self.mount.tasks.wake(WaitTopic::State);
            checkpointed?;

            let system = self.disk.run_job(gfs2_formats::journal::SystemFiles::find).await??;
            self.mount.fs.borrow_mut().adopt(&system);
            result
        };

        self.recovery.with_control_glock(layout_change).await
    }

    /// Grows the file system to the first `blocks` blocks of its device. Returns the old and new end blocks, and reports the
    /// current end to `report`.
    pub async fn grow(&self, blocks: u64, mut report: impl FnMut(u64)) -> Result<(u64, u64), NodeError> {
        let end = || self.mount.fs.borrow().system().groups.last().map_or(0, |last| last.end());
        let work = async {
            let before = end();
            while !self
                .operations
                .attempt(OpContext::INTERNAL, |fs| fs.grow(self.mount.host.time(), blocks))
                .await?
            {
                self.journal.wake_journal_task();
                report(end());
            }

            Ok((before, end()))
        };

        let grown = self.with_layout_change(work).await?;
        self.accounting.merge_quota_and_statfs().await.map(|()| grown)
    }

    /// Adds a journal of `bytes` bytes, and returns its ID.
    pub async fn add_journal(&self, bytes: u64) -> Result<usize, NodeError> {
        let work = async {
            self.operations.until_done(OpContext::INTERNAL, grow::free_partial_journal).await?;
            self.operations.change(OpContext::INTERNAL, grow::begin_journal).await?;
            self.operations
                .until_done(OpContext::INTERNAL, |change| grow::fill_journal(change, bytes))
                .await?;
            self.operations.change(OpContext::INTERNAL, grow::finish_journal).await
        };

        let added = async {
            let added = work.await;
            if added.is_err() {
                self.operations.until_done(OpContext::INTERNAL, grow::free_partial_journal).await?;
            }
            added
        };

        self.with_layout_change(added).await
    }

    /// Discards free runs of at least `min_bytes` bytes within the range `bytes`. Returns the number of bytes discarded.
    pub async fn trim(&self, bytes: Range<u64>, min_bytes: u64) -> Result<u64, NodeError> {
        let block_bytes = self.mount.system(|system| system.geometry.bytes());
        if bytes.start / block_bytes >= self.mount.system(|system| system.blocks)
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
            let ((count, resume_at), data_writes, _) =
                self.operations.start_change(OpContext::default(), trim).await?;

            self.disk.write_data(data_writes, &mut block::Bufs::new(), false).await?;
            self.mount.tasks.cancel_state.set(CancelState::Cancellable);
            next = resume_at;
            blocks += count;
        }

        Ok(blocks * block_bytes)
    }

    /// The size of each journal in bytes.
    pub async fn journals(&self) -> Result<Vec<u64>, NodeError> {
        self.operations
            .with_view(|view| {
                view.file_system().system().journals.iter().map(|j| Ok(view.inode(j.addr)?.size)).collect()
            })
            .await
    }

    /// An owner's usage and limits, in blocks.
    pub async fn quota(&self, owner: Owner) -> Result<Quota, NodeError> {
        self.operations.with_view(|view| quota::of(view, owner)).await
    }

    /// The usage and limits of all owners that have either.
    pub async fn quotas(&self) -> Result<BTreeMap<Owner, Quota>, NodeError> {
        self.accounting.merge_quota_and_statfs().await?;
        let mut quotas = BTreeMap::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let (found, resume_at) = self.operations.with_view(|view| quota::list(view, from)).await?;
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

        self.operations.change(OpContext::INTERNAL, set).await?;
        self.journal.commit().await
    }

    /// Changes the quota mode on this node.
    pub fn set_quotas(&self, quotas: QuotaMode) {
        self.mount.fs.borrow_mut().set_quotas(quotas);
    }
}
