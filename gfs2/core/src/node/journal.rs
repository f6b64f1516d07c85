//! Runs commits and checkpoints. At most one commit and one checkpoint are in flight, and each serves all tasks that are waiting for
//! one.

use std::cell::Cell;
use std::rc::Rc;

use crate::fs::{CommitReason, JournalCommit};
use crate::node::context::MountContext;
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::safety_rules::{SafetyRule, is_enforced};

#[derive(Debug, Default)]
struct JournalState {
    is_committing: Cell<bool>,
    is_checkpointing: Cell<bool>,
    /// The last commit that fdatasync needs. fdatasync does not need a commit that contains only the timestamps of overwritten data.
    last_structural_commit: Cell<u64>,
    /// The journal's background task has been woken by a change, and commits periodically until the file system is idle.
    is_timer_armed: Cell<bool>,
}

/// The commits and checkpoints of this node's journal.
pub(crate) struct Journal {
    mount: Rc<MountContext>,
    disk: Rc<DiskIo>,
    progress: JournalState,
}

impl Journal {
    pub(crate) fn new(mount: &Rc<MountContext>, disk: &Rc<DiskIo>) -> Rc<Self> {
        Rc::new(Journal { mount: Rc::clone(mount), disk: Rc::clone(disk), progress: JournalState::default() })
    }

    /// Wakes the journal's background task if necessary. Call it after each change.
    pub(crate) fn wake_journal_task(&self) {
        let fs = self.mount.fs.borrow();
        if !self.progress.is_timer_armed.replace(true) || fs.is_commit_due() || fs.is_checkpoint_due() {
            self.mount.tasks.wake(WaitTopic::JournalWork);
        }
    }

    /// Records that the latest change is needed to read file data back, so fdatasync must commit it.
    pub(crate) fn mark_datasync_needed(&self) {
        self.progress.last_structural_commit.set(self.mount.fs.borrow().newest());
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
        self.mount.tasks.wake(WaitTopic::Journal);

        result.inspect_err(|e| self.mount.withdraw(&format!("fatal: I/O error: {e}")))
    }

    /// Performs one commit, unless another commit satisfies `is_done` first.
    async fn commit_unless_done(
        &self,
        reason: CommitReason,
        is_done: impl Fn() -> bool,
    ) -> Result<(), NodeError> {
        self.mount.until(WaitTopic::Journal, || is_done() || !self.progress.is_committing.get()).await?;
        if is_done() {
            return Ok(());
        }

        let work = async {
            self.disk.start_all_delayed_writes();
            let begun = self.mount.fs.borrow_mut().commit(self.mount.host.time(), reason);
            let Some(JournalCommit { blocks, header, freed }) = begun else { return Ok(()) };
            if !blocks.is_empty() {
                self.disk.write_blocks(&blocks, false).await?;
                if is_enforced(SafetyRule::DataFirst) {
                    self.disk.await_data_io().await?;
                }

                if is_enforced(SafetyRule::FlushFirst) {
                    self.disk.flush().await?;
                }
            }

            self.disk.write_blocks(std::slice::from_ref(&header), true).await?;
            if self.mount.settings.discards {
                self.disk.discard(&freed).await?;
            }

            self.mount.fs.borrow_mut().committed();
            self.mount.counts.borrow_mut().commits += 1;
            Ok(())
        };

        self.run_exclusively(&self.progress.is_committing, work).await
    }

    async fn commit_to(&self, number: u64) -> Result<(), NodeError> {
        self.commit_unless_done(CommitReason::Changes, || self.mount.fs.borrow().done() >= number).await
    }

    /// Returns when all changes so far are on stable storage.
    pub async fn commit(&self) -> Result<(), NodeError> {
        let newest = self.mount.fs.borrow().newest();
        self.commit_to(newest).await
    }

    /// Commits if `MountContext::is_sync`.
    pub(crate) async fn commit_if_sync(&self) -> Result<(), NodeError> {
        if self.mount.is_sync() { self.commit().await } else { Ok(()) }
    }

    /// Like `commit`, but may omit the timestamps of overwritten data, as fdatasync does.
    pub async fn commit_datasync(&self) -> Result<(), NodeError> {
        let datasync_commit = self.progress.last_structural_commit.get();
        let done = self.mount.fs.borrow().done();
        if done < datasync_commit {
            return self.commit().await;
        }

        if is_enforced(SafetyRule::SyncDelayedWrites) {
            self.disk.await_delayed_writes().await?;
        }

        self.disk.flush().await
    }

    /// Returns when commit `number` has been written in place and no replay would include it.
    pub(crate) async fn checkpoint_through(&self, number: u64) -> Result<(), NodeError> {
        let is_done = || self.mount.fs.borrow().last_checkpointed() >= number;
        while !is_done() {
            self.commit_to(number).await?;
            self.mount
                .until(WaitTopic::Journal, || is_done() || !self.progress.is_checkpointing.get())
                .await?;

            if is_done() {
                break;
            }

            let work = async {
                let writes = self.mount.fs.borrow_mut().checkpoint();
                if !writes.is_empty() {
                    self.disk.write_blocks(&writes, false).await?;
                    self.disk.flush().await?;
                    self.mount.fs.borrow_mut().checkpointed();
                    self.mount.counts.borrow_mut().checkpoints += 1;
                }

                Ok(())
            };

            self.run_exclusively(&self.progress.is_checkpointing, work).await?;
            if !is_enforced(SafetyRule::MoveTail) && !self.mount.fs.borrow().is_checkpoint_due() {
                break;
            }

            self.commit_unless_done(CommitReason::FreeSpace, is_done).await?;
        }

        self.mount.check_mounted()
    }

    pub(crate) async fn checkpoint_all(&self) -> Result<(), NodeError> {
        let newest = self.mount.fs.borrow().newest();
        self.checkpoint_through(newest).await
    }

    /// Marks the journal as clean. Nothing may change in the meantime.
    pub(crate) async fn clean_journal(&self) -> Result<(), NodeError> {
        let is_clean = || self.mount.fs.borrow().is_clean();
        while !is_clean() {
            self.checkpoint_all().await?;
            self.commit_unless_done(CommitReason::Unmount, is_clean).await?;
        }

        self.mount.check_mounted()
    }

    /// The journal's background task. It commits periodically, and checkpoints when the file system is idle so that glocks can be
    /// released without delay.
    pub(crate) async fn run_journal_task(&self) -> Result<(), NodeError> {
        let is_due = || self.mount.fs.borrow().is_commit_due() || self.mount.fs.borrow().is_checkpoint_due();
        loop {
            self.mount.until(WaitTopic::JournalWork, || self.progress.is_timer_armed.get()).await?;
            let last_commit = self.mount.fs.borrow().done();
            self.mount
                .until_or_deadline(
                    WaitTopic::JournalWork,
                    self.mount.host.now() + self.mount.settings.commit,
                    is_due,
                )
                .await?;

            let is_idle = self.mount.fs.borrow().newest() == last_commit;
            if is_idle {
                self.progress.is_timer_armed.set(false);
            }

            if is_idle || self.mount.fs.borrow().is_checkpoint_due() {
                self.checkpoint_all().await?;
            } else {
                self.commit().await?;
            }
        }
    }
}
