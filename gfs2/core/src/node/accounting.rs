//! Merges this node's statfs and quota changes into the shared files, and logs quota warnings.

use std::rc::Rc;
use std::time::Duration;

use crate::fs::{FileSystem, Glock, OpError, QuotaMode, quota};
use crate::node::context::MountContext;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::glocks::Glocks;
use crate::node::host::LogLevel;
use crate::node::journal::Journal;
use crate::node::operations::{OpContext, Operations};

/// How often to check for unmerged statfs and quota changes.
const MERGE_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether recovery blocks a glock that a freeze needs.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Merges this node's statfs and quota changes.
pub struct Accounting {
    mount: Rc<MountContext>,
    journal: Rc<Journal>,
    glocks: Rc<Glocks>,
    operations: Rc<Operations>,
}

impl Accounting {
    pub(crate) fn new(
        mount: &Rc<MountContext>,
        journal: &Rc<Journal>,
        glocks: &Rc<Glocks>,
        operations: &Rc<Operations>,
    ) -> Rc<Self> {
        Rc::new(Accounting {
            mount: Rc::clone(mount),
            journal: Rc::clone(journal),
            glocks: Rc::clone(glocks),
            operations: Rc::clone(operations),
        })
    }

    /// The background task that merges this node's statfs and quota changes.
    pub(crate) async fn run_accounting_task(&self) -> Result<(), NodeError> {
        let mut is_failing = [false; 2];
        let mut report = |index: usize, merged: Result<(), NodeError>| {
            if let (false, Err(e), Ok(())) = (
                std::mem::replace(&mut is_failing[index], merged.is_err()),
                merged,
                self.mount.check_mounted(),
            ) {
                let subject = ["quotas", "totals"][index];
                self.mount.log(
                    LogLevel::Warning,
                    format!("cannot merge this node's changes to the {subject}, so other nodes do not see them: {e}"),
                );
            }
        };

        let mut totals_at = self.mount.host.now();
        let mut quotas_at = self.mount.host.now();

        loop {
            self.mount.sleep(MERGE_INTERVAL).await?;

            // Wait until failed nodes are fenced. Until then, an upgrade of the shared files' glocks would block users from reading
            // those files.
            self.mount
                .until(WaitTopic::State, || self.mount.recovery.borrow().awaiting_fence.is_empty())
                .await?;
            let now = self.mount.host.now();
            let (totals, quotas) = self.mount.fs.borrow().has_unmerged_changes();
            let enforces_quotas =
                self.mount.is_shared() && self.mount.fs.borrow().options().quotas == QuotaMode::On;
            if quotas && (enforces_quotas || now.since(quotas_at) >= self.mount.settings.quota_quantum) {
                quotas_at = now;
                report(0, self.operations.merge_quota_changes().await);
            }

            if totals && now.since(totals_at) >= self.mount.settings.statfs_quantum {
                totals_at = now;
                report(1, self.operations.change(OpContext::INTERNAL, quota::merge_statfs_changes).await);
            }
        }
    }

    /// Merges the statfs changes as the last change before another node's freeze, after all other changes have stopped. fsck.gfs2
    /// ignores the per-node totals, so it would treat a copy with unmerged changes as corrupt.
    pub(crate) async fn merge_before_freeze(&self) -> Result<(), NodeError> {
        self.glocks.entry(Glock::Freeze, |entry| entry.is_writing_back = true);
        let merged = self.merge_unless_blocked().await;
        self.glocks.entry(Glock::Freeze, |entry| entry.is_writing_back = false);

        if let Err(e) = merged {
            self.mount.check_mounted()?;
            self.mount.log(
                LogLevel::Warning,
                format!("cannot merge this node's statfs changes; they remain in its per-node files: {e}"),
            );
        }

        Ok(())
    }

    /// Merges the statfs changes, unless new grants are blocked. Waiting for a grant could then deadlock: the node that blocks grants
    /// may be waiting for the freeze to end, while the freeze waits for this merge.
    async fn merge_unless_blocked(&self) -> Result<(), NodeError> {
        // Returns the glock that the merge lacks, if any.
        let try_merge = |fs: &mut FileSystem| {
            // If this node is itself freezing the file system or unmounting, it has already made its last change.
            if !fs.has_unmerged_changes().0 || self.mount.is_frozen.get() {
                return Ok(None);
            }
            match fs.change(self.mount.host.time(), quota::merge_statfs_changes) {
                Err(OpError::Lock(glock, mode)) => Ok(Some((glock, mode))),
                merged => merged.map(|_| None),
            }
        };

        while let Some((glock, mode)) = self
            .operations
            .attempt(OpContext { writeback_glock: Some(Glock::Freeze), ..OpContext::INTERNAL }, try_merge)
            .await?
        {
            while !self
                .mount
                .until_or_deadline(
                    WaitTopic::Glock(glock),
                    self.mount.host.now() + RECOVERY_POLL_INTERVAL,
                    || self.glocks.request(glock, mode),
                )
                .await?
            {
                if self.mount.recovery.borrow().blocks_grants() {
                    return Ok(());
                }
            }
        }

        self.journal.wake_journal_task();
        Ok(())
    }

    /// Merges the quota and statfs changes immediately.
    pub async fn merge_quota_and_statfs(&self) -> Result<(), NodeError> {
        if self.mount.fs.borrow().has_unmerged_changes().1 {
            self.operations.merge_quota_changes().await?;
        }

        if self.mount.fs.borrow().has_unmerged_changes().0 {
            self.operations.change(OpContext::INTERNAL, quota::merge_statfs_changes).await?;
        }
        Ok(())
    }
}
