//! Decides which node frees an unlinked inode, and when.
//!
//! Before a node releases the inode glock of a file that it has open, it takes [`Glock::Open`] shared. A node that wants to free the
//! file requests `Open` exclusively. The request is granted when every other node has closed the file or is fenced. Inodes that a
//! departed node had not freed are found in the bitmaps.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::time::Duration;

use gfs2_formats::ondisk::resource_group::Index;
use gfs2_formats::ondisk::{Disk, Geometry};

use crate::fs::{BlockView, FsChange, Glock, GlockMode, UserError, orphans};
use crate::node::cache::KernelCache;
use crate::node::context::MountContext;
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::file_id::FileId;
use crate::node::glocks::Glocks;
use crate::node::host::{GlockRequest, LogLevel};
use crate::node::operations::{OpContext, Operations};
use crate::node::peer_restart::{RESTART_POLL_INTERVAL, is_peer_restarting};
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// The lock requests for all files that are unlinked within this interval are sent as one batch.
const UNLINK_BATCH_WINDOW: Duration = Duration::from_millis(4);
/// The number of resource groups whose bitmaps one job reads.
const GROUPS_PER_SWEEP: usize = 256;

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

/// Frees unlinked inodes.
pub(crate) struct Orphans {
    me: Weak<Orphans>,
    mount: Rc<MountContext>,
    disk: Rc<DiskIo>,
    glocks: Rc<Glocks>,
    operations: Rc<Operations>,
    cache: Rc<KernelCache>,
    /// The orphans that a task is handling.
    in_progress: RefCell<BTreeSet<FileId>>,
}

impl Orphans {
    pub(crate) fn new(
        mount: &Rc<MountContext>,
        disk: &Rc<DiskIo>,
        glocks: &Rc<Glocks>,
        operations: &Rc<Operations>,
        cache: &Rc<KernelCache>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| Orphans {
            me: me.clone(),
            mount: Rc::clone(mount),
            disk: Rc::clone(disk),
            glocks: Rc::clone(glocks),
            operations: Rc::clone(operations),
            cache: Rc::clone(cache),
            in_progress: RefCell::default(),
        })
    }

    /// Handles a file that this node's kernel no longer references. If the file is unlinked, frees it once no node has it open.
    pub(crate) fn queue_orphan(&self, file: FileId, is_private: bool) {
        self.start_freeing_orphan(OpContext::INTERNAL, file, is_private);
    }

    fn start_freeing_orphan(&self, context: OpContext, file: FileId, is_private: bool) {
        if self.mount.is_read_only.get() || !self.in_progress.borrow_mut().insert(file) {
            return;
        }

        self.operations.adjust_freeing_count(1);
        self.mount.start(&self.me, async move |this| {
            match this.free_orphan(context, file, is_private).await {
                Ok(()) | Err(NodeError::Refused(UserError::Stale | UserError::Withdrawn)) => {}
                Err(e) => this.mount.log(LogLevel::Error, format!("cannot free inode {}: {e}", file.block())),
            }

            this.in_progress.borrow_mut().remove(&file);
            this.operations.adjust_freeing_count(-1);
        });
    }

    async fn free_orphan(&self, context: OpContext, file: FileId, is_private: bool) -> Result<(), NodeError> {
        let open = Glock::Open(file.0);
        if self.mount.is_shared() && !is_private {
            let window = UNLINK_BATCH_WINDOW.as_nanos() as u64;
            self.mount
                .sleep(Duration::from_nanos(window - self.mount.host.now().as_nanos() % window))
                .await?;

            // Take the inode's glock first. A node that has the file open takes `Open` before it releases the inode's glock, and no
            // node can open the file afterwards.
            let is_linked = |change: &mut FsChange<'_>| {
                change.require_exclusive(file.glock())?;
                Ok(self.cache.inode(change, file)?.links > 0)
            };
            if self.operations.change(context, is_linked).await? {
                return Ok(());
            }

            let is_held = self.glocks.acquire_glock(open, GlockMode::Exclusive, GlockRequest::Try).await?;
            if !is_held || is_peer_restarting(&self.mount) {
                self.operations.adjust_freeing_count(-1);
                let acquired = self.await_last_close(open).await;
                self.operations.adjust_freeing_count(1);
                acquired?;
            }

            self.glocks.drop_glock(open);
        }

        loop {
            let step = |change: &mut FsChange<'_>| {
                let is_referenced =
                    self.cache.update_referenced(file, |state| state.is_orphan = true).is_some();
                let is_in_use = is_referenced || self.cache.inode(change, file)?.links > 0;
                if is_in_use { Ok(None) } else { orphans::reap(change, file.block()).map(Some) }
            };
            match self.operations.change(context, step).await? {
                Some(false) => {}
                Some(true) => break self.glocks.mark_freed_in_lvb(file.glock()),
                None => break,
            }
        }

        Ok(())
    }

    /// Takes `open` exclusively. A grant proves nothing while another node is restarting, because that node holds no glocks.
    async fn await_last_close(&self, open: Glock) -> Result<(), NodeError> {
        loop {
            self.glocks.acquire_glock(open, GlockMode::Exclusive, GlockRequest::Acquire).await?;
            if !is_peer_restarting(&self.mount) {
                return Ok(());
            }

            self.glocks.drop_glock(open);
            while is_peer_restarting(&self.mount) {
                self.mount.sleep(RESTART_POLL_INTERVAL).await?;
            }
        }
    }

    /// Takes `Open` for the open files at block `at`, before the inode's glock is released.
    pub(crate) async fn take_open_glock(&self, at: u64) -> Result<(), NodeError> {
        let files = self.cache.files_at(at);
        for file in files.iter() {
            _ = self.cache.update_referenced(*file, |state| state.may_reopen = false);
        }

        let is_open = |file| {
            self.cache.update_referenced(file, |state| state.opens > 0 && !state.is_freed) == Some(true)
        };
        for file in files.into_iter().filter(|file| is_open(*file) && is_enforced(SafetyRule::TakeOpenGlock))
        {
            self.glocks.acquire_glock(Glock::Open(file.0), GlockMode::Shared, GlockRequest::Acquire).await?;
            if !is_open(file) {
                self.release_open_glock(file);
            }
        }

        Ok(())
    }

    /// Releases `Open`, because this node no longer has the file open.
    pub(crate) fn release_open_glock(&self, file: FileId) {
        let open = Glock::Open(file.0);
        let (held, demote_request) = self.glocks.peek(open, |entry| (entry.held, entry.demote_request));
        if held != Some(GlockMode::Shared) {
            return;
        }

        self.glocks.drop_glock(open);

        // The waiting node could fail before it has freed the file, so treat the file as an orphan here too.
        if demote_request.is_some()
            && self.cache.update_referenced(file, |state| state.is_orphan = true).is_none()
        {
            self.queue_orphan(file, false);
        }
    }

    /// Frees the unlinked inodes that departed nodes have left behind.
    pub(crate) async fn sweep_unlinked_inodes(&self) -> Result<(), NodeError> {
        let (geometry, groups) = {
            let fs = self.mount.fs.borrow();
            (fs.system().geometry, fs.system().groups.clone())
        };
        for batch in groups.chunks(GROUPS_PER_SWEEP).map(<[Index]>::to_vec) {
            for at in self.disk.run_job(move |disk| find_unlinked(disk, geometry, &batch)).await?? {
                self.operations.await_orphan_capacity().await?;
                let read_inode = |view: &dyn BlockView| match view
                    .block(at, at)
                    .and_then(|_| orphans::is_inode(view, at))?
                {
                    true => view.inode(at).map(Some),
                    false => Ok(None),
                };

                let inode = match self.operations.with_view(read_inode).await {
                    Err(NodeError::Corrupt(_)) => None,
                    inode => inode?,
                };

                let Some(inode) = inode.filter(|inode| inode.links == 0) else { continue };
                if self
                    .cache
                    .update_referenced(FileId::of(inode.inum), |state| state.is_orphan = true)
                    .is_none()
                {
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

    pub(crate) fn are_all_freed(&self) -> bool {
        self.in_progress.borrow().is_empty()
    }
}
