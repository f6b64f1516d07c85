//! The retry loop that fetches whatever an operation of gfs2/core/src/fs lacks, and then runs the operation again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::Mono;
use gfs2_formats::ondisk::{FieldFault, Owner};

use crate::fs::{
    BlockView, DataWrite, FileSystem, FsChange, Glock, GlockMode, OpError, OpResult, UserError, file_data,
    quota,
};
use crate::node::context::{LEASE_POLL_INTERVAL, MountContext};
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::executor::{CancelState, WaitTopic};
use crate::node::glocks::{Glocks, PinnedGlocks};
use crate::node::host::LogLevel;
use crate::node::journal::Journal;

/// The maximum number of retries, each after a checkpoint, for an operation that finds no journal or disk space. After that, the
/// operation fails with ENOSPC.
const NO_SPACE_RETRIES_MAX: u32 = 16;
/// The maximum number of times that one operation is retried to load missing blocks. On a corrupt disk, two inodes that share a block
/// could otherwise take turns evicting that block from the cache forever.
const READS_MAX: u32 = 1 << 17;
/// How long a user or group without a quota limit waits for the quota file. The file's glock may be held by a failed node that is not
/// fenced yet.
const QUOTA_FILE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between two log lines about the same quota.
const QUOTA_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of quota warnings that are logged per [`QUOTA_WARNING_INTERVAL`].
const QUOTA_WARNINGS_MAX: usize = 64;
/// The maximum number of inodes that are being freed. Further removals wait.
const FREEING_MAX: usize = 1024;

/// On whose behalf an operation runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OpContext {
    /// The caller is exempt from quota limits.
    pub is_privileged: bool,
    /// The node runs the operation for itself, and other tasks may be waiting for it.
    pub is_internal: bool,
    /// The kernel is writing back pages of this glock's file, possibly because the glock is about to be released.
    pub writeback_glock: Option<Glock>,
    pub is_change: bool,
    /// The operation cleans up after another node. If it finds corruption, this node does not withdraw. Otherwise, the corruption that
    /// made one node withdraw would make all the others withdraw too.
    pub is_peer_cleanup: bool,
}

impl OpContext {
    pub const INTERNAL: OpContext = OpContext {
        is_privileged: true,
        is_internal: true,
        writeback_glock: None,
        is_change: true,
        is_peer_cleanup: false,
    };
}

/// The state of one operation across its retries.
struct RetryState<'a> {
    op_context: OpContext,
    pins: PinnedGlocks<'a>,
    no_space_retries: u32,
    reads: u32,
    /// The operation has already waited for space that is about to be freed.
    has_waited_for_space: bool,
}

/// Runs operations of gfs2/core/src/fs until they have what they need.
pub(crate) struct Operations {
    me: Weak<Operations>,
    mount: Rc<MountContext>,
    disk: Rc<DiskIo>,
    journal: Rc<Journal>,
    glocks: Rc<Glocks>,
    /// The number of inodes whose blocks are being freed, excluding those that wait for another node to close the file.
    freeing: Cell<usize>,
    /// When a quota message was last logged, by owner and by whether it concerned the limit or the warning level.
    warned: RefCell<BTreeMap<(Owner, bool), Mono>>,
}

impl Operations {
    pub(crate) fn new(
        mount: &Rc<MountContext>,
        disk: &Rc<DiskIo>,
        journal: &Rc<Journal>,
        glocks: &Rc<Glocks>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| Operations {
            me: me.clone(),
            mount: Rc::clone(mount),
            disk: Rc::clone(disk),
            journal: Rc::clone(journal),
            glocks: Rc::clone(glocks),
            freeing: Cell::default(),
            warned: RefCell::default(),
        })
    }

    /// Retries an operation until it has everything that it needs, such as blocks and glocks. No other task runs between the last
    /// attempt and the caller's next step.
    pub(crate) async fn attempt<T>(
        &self,
        context: OpContext,
        mut try_once: impl FnMut(&mut FileSystem) -> OpResult<T>,
    ) -> Result<T, NodeError> {
        let mut retry_state = RetryState {
            op_context: context,
            pins: PinnedGlocks::new(&self.glocks),
            no_space_retries: 0,
            reads: 0,
            has_waited_for_space: context.is_internal,
        };
        loop {
            self.mount.check_mounted()?;
            if self.mount.is_killed() {
                return Err(NodeError::Interrupted);
            }

            let mut failure = None;
            if !self.mount.is_suspended() {
                let result = self.glocks.with_writeback_glock(context.writeback_glock, &mut try_once);
                if context.is_change {
                    self.glocks.prefetch_spare_glocks();
                    self.warn_of_quota(result.as_ref().err());
                }

                match result {
                    Ok(value) => {
                        self.mount.fs.borrow_mut().shrink_cache();
                        return Ok(value);
                    }
                    Err(OpError::Refused(refused))
                        if !matches!(refused, UserError::Frozen | UserError::NoSpace | UserError::Quota) =>
                    {
                        return Err(refused.into());
                    }
                    Err(error) => failure = Some(error),
                }
            }

            // Box the slow path. Most operations lack nothing, so their futures stay small.
            Box::pin(self.prepare_retry(&mut retry_state, failure)).await?;
        }
    }

    /// Fetches what an operation lacks. A `failure` of `None` means that the node has no valid lease.
    async fn prepare_retry(
        &self,
        retry_state: &mut RetryState<'_>,
        failure: Option<OpError>,
    ) -> Result<(), NodeError> {
        let context = retry_state.op_context;
        let pins = &mut retry_state.pins;
        let Some(failure) = failure else { return self.mount.sleep(LEASE_POLL_INTERVAL).await };
        match failure {
            OpError::Missing(blocks) if retry_state.reads >= READS_MAX => {
                let block = blocks.first().map_or(0, |b| b.1);
                let expected = "must belong to only one inode";
                Err(self.handle_corruption(
                    context,
                    FieldFault { block, field: "a pointer", found: block, expected: expected.into() },
                ))
            }
            OpError::Missing(blocks) => {
                retry_state.reads += 1;
                if let Some((owner, _)) = blocks.first() {
                    pins.add(*owner);
                }

                self.disk.load(&blocks).await
            }
            OpError::Lock(glock, _)
                if context.is_change && !context.is_internal && self.should_await_quota_glock(glock) =>
            {
                self.await_quota_file(pins, glock).await
            }
            OpError::Lock(glock, mode) => {
                self.glocks.acquire(pins, glock, mode, context.writeback_glock).await
            }
            OpError::Commit if retry_state.no_space_retries >= NO_SPACE_RETRIES_MAX => {
                Err(UserError::NoSpace.into())
            }
            OpError::Commit => {
                retry_state.no_space_retries += 1;
                self.journal.checkpoint_all().await
            }
            OpError::Truncating(at) => self.finish_resize(context, at, None).await,
            OpError::ZeroGap(at, until) => self.finish_resize(context, at, Some(until)).await,
            OpError::Quotas => self.merge_quota_changes().await,
            OpError::Refused(UserError::Frozen) => {
                pins.clear();
                self.mount
                    .until(WaitTopic::State, || !self.mount.is_frozen.get() || self.mount.is_killed())
                    .await
            }
            // Removed files may be about to free space, on this node or on another.
            OpError::Refused(UserError::NoSpace | UserError::Quota) if !retry_state.has_waited_for_space => {
                retry_state.has_waited_for_space = true;
                pins.clear();
                self.await_orphans_freed().await?;
                self.mount.fs.borrow_mut().recheck_full_groups();
                Ok(())
            }
            OpError::Refused(refused) => Err(refused.into()),
            OpError::Corrupt(fault) => Err(self.handle_corruption(context, fault)),
        }
    }

    fn should_await_quota_glock(&self, glock: Glock) -> bool {
        let fs = self.mount.fs.borrow();
        glock == fs.quota_glock() && !fs.is_quota_file_overdue()
    }

    /// Waits for the quota file's glock. After [`QUOTA_FILE_TIMEOUT`], users and groups that had no limit continue without the quota
    /// file until the glock is granted.
    async fn await_quota_file(&self, pins: &mut PinnedGlocks<'_>, glock: Glock) -> Result<(), NodeError> {
        let deadline = self.mount.host.now() + QUOTA_FILE_TIMEOUT;
        if self
            .mount
            .until_or_deadline(WaitTopic::Glock(glock), deadline, || {
                self.glocks.request(glock, GlockMode::Shared)
            })
            .await?
        {
            pins.add(glock);
        } else if self.should_await_quota_glock(glock) {
            self.mount.fs.borrow_mut().set_quota_file_overdue(true);
            self.mount.start(&self.me, async move |this| {
                if this
                    .glocks
                    .acquire(&mut PinnedGlocks::new(&this.glocks), glock, GlockMode::Shared, None)
                    .await
                    .is_ok()
                {
                    this.mount.fs.borrow_mut().set_quota_file_overdue(false);
                }
            });
        }

        Ok(())
    }

    /// Handles corruption. A read merely fails, but a change that would build on the corrupt structure withdraws the mount.
    fn handle_corruption(&self, context: OpContext, fault: FieldFault) -> NodeError {
        if context.is_change && !context.is_peer_cleanup {
            let reason = format!("{fault}; unmount it on all nodes and run fsck.gfs2");
            self.mount.start(&self.me, async move |this| {
                // Commit first, because the changes of other operations are valid and need not be lost.
                let _ = this.journal.commit().await;
                this.mount.withdraw(&reason);
            });
        } else {
            self.mount.counts.borrow_mut().corruption.get_or_insert_with(|| fault.to_string());
            self.mount.log(LogLevel::Error, format!("fatal: invalid metadata block: {fault}; run fsck.gfs2"));
        }
        fault.into()
    }

    /// Runs a read-only operation.
    pub(crate) async fn with_view<T>(
        &self,
        operation: impl Fn(&dyn BlockView) -> OpResult<T>,
    ) -> Result<T, NodeError> {
        self.attempt(OpContext::default(), |fs| fs.with_view(&operation)).await
    }

    /// Runs a modifying operation. Also returns the data writes to perform, and whether blocks were allocated or freed.
    pub(crate) async fn start_change<T>(
        &self,
        context: OpContext,
        operation: impl Fn(&mut FsChange<'_>) -> OpResult<T>,
    ) -> Result<(T, Vec<DataWrite>, bool), NodeError> {
        if self.mount.is_read_only.get() && !context.is_internal {
            return Err(UserError::ReadOnly.into());
        }

        let try_once = |fs: &mut FileSystem| {
            fs.change(self.mount.host.time(), |change| {
                change.is_privileged = context.is_privileged;
                Ok((operation(change)?, change.changes_allocation()))
            })
        };

        let ((value, changes_allocation), data_writes) =
            self.attempt(OpContext { is_change: true, ..context }, try_once).await?;
        self.mount.tasks.cancel_state.set(CancelState::Uninterruptible);
        self.journal.wake_journal_task();

        Ok((value, data_writes, changes_allocation))
    }

    /// Runs a modifying operation that takes no user data, and performs its writes.
    pub(crate) async fn change<T>(
        &self,
        context: OpContext,
        operation: impl Fn(&mut FsChange<'_>) -> OpResult<T>,
    ) -> Result<T, NodeError> {
        let (value, data_writes, _) = self.start_change(context, operation).await?;
        self.journal.mark_datasync_needed();
        self.disk.write_data(data_writes, &mut block::Bufs::new(), true).await?;
        Ok(value)
    }

    /// Repeats an operation until it returns true.
    pub(crate) async fn until_done(
        &self,
        context: OpContext,
        operation: impl Fn(&mut FsChange<'_>) -> OpResult<bool>,
    ) -> Result<(), NodeError> {
        while !self.change(context, &operation).await? {
            // Yield to other tasks.
            self.mount.sleep(Duration::from_micros(1)).await?;
        }
        Ok(())
    }

    /// Finishes a file's truncation. If `gap` is given, zeroes the file's gap up to that offset instead. Stops if the file is freed in
    /// the meantime.
    pub(crate) async fn finish_resize(
        &self,
        context: OpContext,
        at: u64,
        gap: Option<u64>,
    ) -> Result<(), NodeError> {
        let era = self.mount.fs.borrow().era(Glock::Inode(at));
        self.until_done(context, |change| {
            change.require_exclusive(Glock::Inode(at))?;
            let is_same_era = change.file_system().era(Glock::Inode(at)) == era;

            match gap {
                _ if !is_same_era && !crate::fs::orphans::is_inode(change, at)? => Ok(true),
                Some(until) => file_data::zero_gap(change, at, until),
                None => file_data::continue_truncate(change, at),
            }
        })
        .await
    }

    pub(crate) async fn merge_quota_changes(&self) -> Result<(), NodeError> {
        self.until_done(OpContext::INTERNAL, quota::merge_changes).await
    }

    /// Logs an exceeded warning level or limit. Called after each attempt of a change.
    fn warn_of_quota(&self, error: Option<&OpError>) {
        let is_final = matches!(error, None | Some(OpError::Refused(UserError::Quota)));
        let Some((owner, is_refused)) = self.mount.fs.borrow_mut().take_quota_excess().filter(|_| is_final)
        else {
            return;
        };

        let now = self.mount.host.now();
        let mut warned = self.warned.borrow_mut();
        warned.retain(|_, when| now.since(*when) < QUOTA_WARNING_INTERVAL);

        if warned.len() < QUOTA_WARNINGS_MAX && !warned.contains_key(&(owner, is_refused)) {
            warned.insert((owner, is_refused), now);
            let severity = if is_refused { "exceeded" } else { "warning" };
            let (kind, id) = match owner {
                Owner::User(id) => ("user", id),
                Owner::Group(id) => ("group", id),
            };

            self.mount.log(LogLevel::Warning, format!("quota {severity} for {kind} {id}"));
        }
    }

    pub(crate) fn adjust_freeing_count(&self, delta: isize) {
        self.freeing.set(self.freeing.get().saturating_add_signed(delta));
        self.mount.tasks.wake(WaitTopic::Orphans);
    }

    pub(crate) fn is_freeing(&self) -> bool {
        self.freeing.get() > 0
    }

    pub(crate) async fn await_orphan_capacity(&self) -> Result<(), NodeError> {
        self.mount.until(WaitTopic::Orphans, || self.freeing.get() < FREEING_MAX).await
    }

    /// Returns when no inode is being freed. The number of wakeups is limited, so that new orphans cannot prolong the wait
    /// forever.
    async fn await_orphans_freed(&self) -> Result<(), NodeError> {
        let mut wakeups_left = 2 * FREEING_MAX;
        let is_done = || {
            wakeups_left = wakeups_left.saturating_sub(1);
            wakeups_left == 0 || self.freeing.get() == 0
        };

        self.mount.until(WaitTopic::Orphans, is_done).await
    }
}
