//! Decides which node frees an unlinked inode, and when.
//!
//! Before a node releases the inode glock of a file that it has open, it takes [`Glock::Open`] shared. A node that wants to free the
//! file requests `Open` exclusively. The request is granted when every other node has closed the file or is fenced. Inodes that a
//! departed node had not freed are found in the bitmaps.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use gfs2_formats::ondisk::resource_group::Index;
use gfs2_formats::ondisk::{Disk, Geometry};

use super::retry::OpContext;
use super::{Node, NodeError};
use crate::fs::{BlockView, FsChange, Glock, GlockMode, UserError, orphans};
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::host::{GlockRequest, LogLevel};
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// The maximum number of inodes that are being freed. Further removals wait.
const FREEING_MAX: usize = 1024;
/// The lock requests for all files that are unlinked within this interval are sent as one batch.
const UNLINK_BATCH_WINDOW: Duration = Duration::from_millis(4);
/// The number of resource groups whose bitmaps one job reads.
const GROUPS_PER_SWEEP: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Orphans {
    /// The orphans that a task is handling.
    in_progress: RefCell<BTreeSet<FileId>>,
    /// The number of orphans in progress, excluding those that wait for another node to close the file.
    pub freeing: Cell<usize>,
}

impl Orphans {
    pub fn are_all_freed(&self) -> bool {
        self.in_progress.borrow().is_empty()
    }
}

/// The unlinked inodes in these groups according to the in-place bitmaps. This is only a hint, so it needs no glock.
fn find_unlinked(
    disk: &mut dyn Disk,
    geometry: Geometry,
    groups: &[Index],
) -> Result<Vec<u64>, block::IoError> {
    let mut found = Vec::new();
    for index in groups {
        let mut bytes = vec![0; index.length as usize * geometry.block_bytes];
        disk.read(index.addr * geometry.bytes(), &mut bytes)?;

        for (part, block) in (0..).zip(bytes.chunks_exact(geometry.block_bytes)) {
            found.extend(index.unlinked(geometry, part, block));
        }
    }

    Ok(found)
}

impl Node {
    fn adjust_freeing_count(&self, delta: isize) {
        self.orphans.freeing.set(self.orphans.freeing.get().saturating_add_signed(delta));
        self.tasks.wake(WaitTopic::Orphans);
    }

    pub(crate) async fn await_orphan_capacity(&self) -> Result<(), NodeError> {
        self.until(WaitTopic::Orphans, || self.orphans.freeing.get() < FREEING_MAX).await
    }

    /// Returns when no inode is being freed. The number of wakeups is limited, so that new orphans cannot prolong the wait
    /// forever.
    pub(crate) async fn await_orphans_freed(&self) -> Result<(), NodeError> {
        let mut wakeups_left = 2 * FREEING_MAX;
        let is_done = || {
            wakeups_left = wakeups_left.saturating_sub(1);
            wakeups_left == 0 || self.orphans.freeing.get() == 0
        };

        self.until(WaitTopic::Orphans, is_done).await
    }

    /// Handles a file that this node's kernel no longer references. If the file is unlinked, frees it once no node has it open.
    pub(crate) fn queue_orphan(&self, file: FileId, is_private: bool) {
        self.start_freeing_orphan(OpContext::INTERNAL, file, is_private);
    }

    fn start_freeing_orphan(&self, context: OpContext, file: FileId, is_private: bool) {
        if self.is_read_only.get() || !self.orphans.in_progress.borrow_mut().insert(file) {
            return;
        }

        self.adjust_freeing_count(1);
        self.start(async move |node| {
            match node.free_orphan(context, file, is_private).await {
                Ok(()) | Err(NodeError::Refused(UserError::Stale | UserError::Withdrawn)) => {}
                Err(e) => node.log(LogLevel::Error, format!("cannot free inode {}: {e}", file.block())),
            }

            node.orphans.in_progress.borrow_mut().remove(&file);
            node.adjust_freeing_count(-1);
        });
    }

    async fn free_orphan(&self, context: OpContext, file: FileId, is_private: bool) -> Result<(), NodeError> {
        let open = Glock::Open(file.0);
        if self.is_shared() && !is_private {
            let window = UNLINK_BATCH_WINDOW.as_nanos() as u64;
            self.sleep(Duration::from_nanos(window - self.host.now().as_nanos() % window)).await?;

            // Take the inode's glock first. A node that has the file open takes `Open` before it releases the inode's glock, and no
            // node can open the file afterwards.
            let is_linked = |change: &mut FsChange<'_>| {
                change.require_exclusive(file.glock())?;
                Ok(self.inode(change, file)?.links > 0)
            };
            if self.change(context, is_linked).await? {
                return Ok(());
            }

            if !self.acquire_glock(open, GlockMode::Exclusive, GlockRequest::Try).await? {
                self.adjust_freeing_count(-1);
                let acquired = self.acquire_glock(open, GlockMode::Exclusive, GlockRequest::Acquire).await;
                self.adjust_freeing_count(1);
                acquired?;
            }

            self.drop_glock(open);
        }

        loop {
            let step = |change: &mut FsChange<'_>| {
                let is_referenced = self.update_referenced(file, |state| state.is_orphan = true).is_some();
                let is_in_use = is_referenced || self.inode(change, file)?.links > 0;
                if is_in_use { Ok(None) } else { orphans::reap(change, file.block()).map(Some) }
            };
            match self.change(context, step).await? {
                Some(false) => {}
                Some(true) => break self.mark_freed_in_lvb(file.glock()),
                None => break,
            }
        }

        Ok(())
    }

    /// Takes `Open` for the open files at block `at`, before the inode's glock is released.
    pub(crate) async fn take_open_glock(&self, at: u64) -> Result<(), NodeError> {
        let files = self.files.borrow().at(at);
        for file in files.iter() {
            _ = self.update_referenced(*file, |state| state.may_reopen = false);
        }

        let is_open =
            |file| self.update_referenced(file, |state| state.opens > 0 && !state.is_freed) == Some(true);
        for file in files.into_iter().filter(|file| is_open(*file) && is_enforced(SafetyRule::TakeOpenGlock))
        {
            self.acquire_glock(Glock::Open(file.0), GlockMode::Shared, GlockRequest::Acquire).await?;
            if !is_open(file) {
                self.release_open_glock(file);
            }
        }

        Ok(())
    }

    /// Releases `Open`, because this node no longer has the file open.
    pub(crate) fn release_open_glock(&self, file: FileId) {
        let open = Glock::Open(file.0);
        let (held, demote_request) = self.peek(open, |entry| (entry.held, entry.demote_request));
        if held != Some(GlockMode::Shared) {
            return;
        }

        self.drop_glock(open);

        // The waiting node could fail before it has freed the file, so treat the file as an orphan here too.
        if demote_request.is_some() && self.update_referenced(file, |state| state.is_orphan = true).is_none()
        {
            self.queue_orphan(file, false);
        }
    }

    /// Frees the unlinked inodes that departed nodes have left behind.
    pub(crate) async fn sweep_unlinked_inodes(&self) -> Result<(), NodeError> {
        let (geometry, groups) = {
            let fs = self.fs.borrow();
            (fs.system().geometry, fs.system().groups.clone())
        };
        for batch in groups.chunks(GROUPS_PER_SWEEP).map(<[Index]>::to_vec) {
            for at in self.run_job(move |disk| find_unlinked(disk, geometry, &batch)).await?? {
                self.await_orphan_capacity().await?;
                let read_inode = |view: &dyn BlockView| match view
                    .block(at, at)
                    .and_then(|_| orphans::is_inode(view, at))?
                {
                    true => view.inode(at).map(Some),
                    false => Ok(None),
                };

                let inode = match self.with_view(read_inode).await {
                    Err(NodeError::Corrupt(_)) => None,
                    inode => inode?,
                };

                let Some(inode) = inode.filter(|inode| inode.links == 0) else { continue };
                if self.update_referenced(FileId::of(inode.inum), |state| state.is_orphan = true).is_none() {
                    self.start_freeing_orphan(
                        OpContext { is_peer_cleanup: true, ..OpContext::INTERNAL },
                        FileId::of(inode.inum),
                        false,
                    );
                }
            }
        }

        Ok(())
    }
}
