//! Runs commits and checkpoints. At most one commit and one checkpoint are in flight, and each serves all tasks that are waiting for
//! one.

use std::cell::Cell;

use super::{Node, NodeError};
use crate::fs::{CommitReason, JournalCommit};
use crate::node::executor::WaitTopic;
use crate::node::safety_rules::{SafetyRule, is_enforced};

#[derive(Debug, Default)]
pub(crate) struct JournalState {
    is_committing: Cell<bool>,
    is_checkpointing: Cell<bool>,
    /// The last commit that fdatasync needs. fdatasync does not need a commit that contains only the timestamps of overwritten data.
    last_structural_commit: Cell<u64>,
    /// The journal's background task has been woken by a change, and commits periodically until the file system is idle.
    is_timer_armed: Cell<bool>,
}

impl Node {
    /// Wakes the journal's background task if necessary. Call it after each change.
    pub(crate) fn wake_journal_task(&self) {
        let fs = self.fs.borrow();
        if !self.journal.is_timer_armed.replace(true) || fs.is_commit_due() || fs.is_checkpoint_due() {
            self.tasks.wake(WaitTopic::JournalWork);
        }
    }

    /// Records that the latest change is needed to read file data back, so fdatasync must commit it.
    pub(crate) fn mark_datasync_needed(&self) {
        self.journal.last_structural_commit.set(self.fs.borrow().newest());
    }

    /// Runs `work` with `flag` set, which excludes other work of the same kind. Withdraws on failure, because the state of the
    /// disk is then unknown.
    async fn run_exclusively(
        &self,
        flag: &Cell<bool>,
        work: impl Future<Output = Result<(), NodeError>>,
    ) -> Result<(), NodeError> {
        flag.set(true);
        let result = work.await;
        flag.set(false);
        self.tasks.wake(WaitTopic::Journal);

        result.inspect_err(|e| self.withdraw(&format!("fatal: I/O error: {e}")))
    }

    /// Performs one commit, unless another commit satisfies `is_done` first.
    async fn commit_unless_done(
        &self,
        reason: CommitReason,
        is_done: impl Fn() -> bool,
    ) -> Result<(), NodeError> {
        self.until(WaitTopic::Journal, || is_done() || !self.journal.is_committing.get()).await?;
        if is_done() {
            return Ok(());
        }

        let work = async {
            self.start_all_delayed_writes();
            let begun = self.fs.borrow_mut().commit(self.host.time(), reason);
            let Some(JournalCommit { blocks, header, freed }) = begun else { return Ok(()) };
            if !blocks.is_empty() {
                self.write_blocks(&blocks, false).await?;
                if is_enforced(SafetyRule::DataFirst) {
                    self.await_data_io().await?;
                }

                if is_enforced(SafetyRule::FlushFirst) {
                    self.flush().await?;
                }
            }

            self.write_blocks(std::slice::from_ref(&header), true).await?;
            if self.settings.discards {
                self.discard(&freed).await?;
            }

            self.fs.borrow_mut().committed();
            self.counts.borrow_mut().commits += 1;
            Ok(())
        };

        self.run_exclusively(&self.journal.is_committing, work).await
    }

    async fn commit_to(&self, number: u64) -> Result<(), NodeError> {
        self.commit_unless_done(CommitReason::Changes, || self.fs.borrow().done() >= number).await
    }

    /// Returns when all changes so far are on stable storage.
    pub async fn commit(&self) -> Result<(), NodeError> {
        let newest = self.fs.borrow().newest();
        self.commit_to(newest).await
    }

    /// Commits if [`Node::is_sync`].
    pub(crate) async fn commit_if_sync(&self) -> Result<(), NodeError> {
        if self.is_sync() { self.commit().await } else { Ok(()) }
    }

    /// Like `commit`, but may omit the timestamps of overwritten data, as fdatasync does.
    pub async fn commit_datasync(&self) -> Result<(), NodeError> {
        let datasync_commit = self.journal.last_structural_commit.get();
        let done = self.fs.borrow().done();
        if done < datasync_commit {
            return self.commit().await;
        }

        self.flush().await
    }

    /// Returns when commit `number` has been written in place and no replay would include it.
    pub(crate) async fn checkpoint_through(&self, number: u64) -> Result<(), NodeError> {
        let is_done = || self.fs.borrow().last_checkpointed() >= number;
        while !is_done() {
            self.commit_to(number).await?;
            self.until(WaitTopic::Journal, || is_done() || !self.journal.is_checkpointing.get()).await?;

            if is_done() {
                break;
            }

            let work = async {
                let writes = self.fs.borrow_mut().checkpoint();
                if !writes.is_empty() {
                    self.write_blocks(&writes, false).await?;
                    self.flush().await?;
                    self.fs.borrow_mut().checkpointed();
                    self.counts.borrow_mut().checkpoints += 1;
                }

                Ok(())
            };

            self.run_exclusively(&self.journal.is_checkpointing, work).await?;
            if !is_enforced(SafetyRule::MoveTail) && !self.fs.borrow().is_checkpoint_due() {
                break;
            }

            self.commit_unless_done(CommitReason::FreeSpace, is_done).await?;
        }

        self.check_mounted()
    }

    pub(crate) async fn checkpoint_all(&self) -> Result<(), NodeError> {
        let newest = self.fs.borrow().newest();
        self.checkpoint_through(newest).await
    }

    /// Marks the journal as clean. Nothing may change in the meantime.
    pub(crate) async fn clean_journal(&self) -> Result<(), NodeError> {
        let is_clean = || self.fs.borrow().is_clean();
        while !is_clean() {
            self.checkpoint_all().await?;
            self.commit_unless_done(CommitReason::Unmount, is_clean).await?;
        }

        self.check_mounted()
    }

    /// The journal's background task. It commits periodically, and checkpoints when the file system is idle so that glocks can be
    /// released without delay.
    pub(crate) async fn run_journal_task(&self) -> Result<(), NodeError> {
        let is_due = || self.fs.borrow().is_commit_due() || self.fs.borrow().is_checkpoint_due();
        loop {
            self.until(WaitTopic::JournalWork, || self.journal.is_timer_armed.get()).await?;
            let last_commit = self.fs.borrow().done();
            self.until_or_deadline(WaitTopic::JournalWork, self.host.now() + self.settings.commit, is_due)
                .await?;

            let is_idle = self.fs.borrow().newest() == last_commit;
            if is_idle {
                self.journal.is_timer_armed.set(false);
            }

            if is_idle || self.fs.borrow().is_checkpoint_due() {
                self.checkpoint_all().await?;
            } else {
                self.commit().await?;
            }
        }
    }
}
