//! Merges this node's statfs and quota changes into the shared files, and logs quota warnings.

use std::time::Duration;

use gfs2_formats::ondisk::Owner;

use crate::fs::{FileSystem, Glock, OpError, QuotaMode, UserError, quota};
use crate::node::executor::WaitTopic;
use crate::node::host::LogLevel;
use crate::node::mounted_node::retry::OpContext;
use crate::node::mounted_node::{Node, NodeError};

/// How often to check for unmerged statfs and quota changes.
const MERGE_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether recovery blocks a glock that a freeze needs.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between two log lines about the same quota.
const QUOTA_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of quota warnings that are logged per [`QUOTA_WARNING_INTERVAL`].
const QUOTA_WARNINGS_MAX: usize = 64;

impl Node {
    pub(crate) async fn merge_quota_changes(&self) -> Result<(), NodeError> {
        self.until_done(OpContext::INTERNAL, quota::merge_changes).await
    }

    /// Logs an exceeded warning level or limit. Called after each attempt of a change.
    pub(crate) fn warn_of_quota(&self, error: Option<&OpError>) {
        let is_final = matches!(error, None | Some(OpError::Refused(UserError::Quota)));
        let Some((owner, is_refused)) = self.fs.borrow_mut().take_quota_excess().filter(|_| is_final) else {
            return;
        };

        let now = self.host.now();
        let mut warned = self.warned.borrow_mut();
        warned.retain(|_, when| now.since(*when) < QUOTA_WARNING_INTERVAL);

        if warned.len() < QUOTA_WARNINGS_MAX && !warned.contains_key(&(owner, is_refused)) {
            warned.insert((owner, is_refused), now);
            let severity = if is_refused { "exceeded" } else { "warning" };
            let (kind, id) = match owner {
                Owner::User(id) => ("user", id),
                Owner::Group(id) => ("group", id),
            };

            self.log(LogLevel::Warning, format!("quota {severity} for {kind} {id}"));
        }
    }

    /// The background task that merges this node's statfs and quota changes.
    pub(crate) async fn run_accounting_task(&self) -> Result<(), NodeError> {
        let mut is_failing = [false; 2];
        let mut report = |index: usize, merged: Result<(), NodeError>| {
            if let (false, Err(e), Ok(())) =
                (std::mem::replace(&mut is_failing[index], merged.is_err()), merged, self.check_mounted())
            {
                let subject = ["quotas", "totals"][index];
                self.log(
                    LogLevel::Warning,
                    format!("cannot merge this node's changes to the {subject}, so other nodes do not see them: {e}"),
                );
            }
        };

        let mut totals_at = self.host.now();
        let mut quotas_at = self.host.now();

        loop {
            self.sleep(MERGE_INTERVAL).await?;

            // Wait until failed nodes are fenced. Until then, an upgrade of the shared files' glocks would block users from reading
            // those files.
            self.until(WaitTopic::State, || self.recovery.borrow().awaiting_fence.is_empty()).await?;
            let now = self.host.now();
            let (totals, quotas) = self.fs.borrow().has_unmerged_changes();
            let enforces_quotas = self.is_shared() && self.fs.borrow().options().quotas == QuotaMode::On;
            if quotas && (enforces_quotas || now.since(quotas_at) >= self.settings.quota_quantum) {
                quotas_at = now;
                report(0, self.merge_quota_changes().await);
            }

            if totals && now.since(totals_at) >= self.settings.statfs_quantum {
                totals_at = now;
                report(1, self.change(OpContext::INTERNAL, quota::merge_statfs_changes).await);
            }
        }
    }

    /// Merges the statfs changes as the last change before another node's freeze, after all other changes have stopped. fsck.gfs2
    /// ignores the per-node totals, so it would treat a copy with unmerged changes as corrupt.
    pub(crate) async fn merge_before_freeze(&self) -> Result<(), NodeError> {
        self.entry(Glock::Freeze, |entry| entry.is_writing_back = true);
        let merged = self.merge_unless_blocked().await;
        self.entry(Glock::Freeze, |entry| entry.is_writing_back = false);

        if let Err(e) = merged {
            self.check_mounted()?;
            self.log(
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
            if !fs.has_unmerged_changes().0 || self.is_frozen.get() {
                return Ok(None);
            }
            match fs.change(self.host.time(), quota::merge_statfs_changes) {
                Err(OpError::Lock(glock, mode)) => Ok(Some((glock, mode))),
                merged => merged.map(|_| None),
            }
        };

        while let Some((glock, mode)) = self
            .attempt(OpContext { writeback_glock: Some(Glock::Freeze), ..OpContext::INTERNAL }, try_merge)
            .await?
        {
            while !self
                .until_or_deadline(WaitTopic::Glock(glock), self.host.now() + RECOVERY_POLL_INTERVAL, || {
                    self.request(glock, mode)
                })
                .await?
            {
                if self.recovery.borrow().blocks_grants() {
                    return Ok(());
                }
            }
        }

        self.wake_journal_task();
        Ok(())
    }

    /// Merges the quota and statfs changes immediately.
    pub async fn merge_quota_and_statfs(&self) -> Result<(), NodeError> {
        if self.fs.borrow().has_unmerged_changes().1 {
            self.merge_quota_changes().await?;
        }

        if self.fs.borrow().has_unmerged_changes().0 {
            self.change(OpContext::INTERNAL, quota::merge_statfs_changes).await?;
        }
        Ok(())
    }
}
