//! Keeps the kernel's copy of a file's size (`i_size`) current on a cluster mount.
//!
//! Invalidating attributes is not enough, for two reasons:
//! - `fuse_change_attributes` discards a GETATTR reply if an invalidation, a write or another reply reached the inode after the request
//!   was built. The caller, such as `lseek(SEEK_END)`, then continues with the old size.
//! - Page faults, writeback, splice, `copy_file_range`, AIO, append offsets and `SEEK_END` locks use `i_size` without asking.
//!
//! The node therefore tracks a lower and an upper bound of `i_size`, and pushes the size to the kernel itself. It does so before it
//! replies to a request for an open file, when another node resizes an open file (`growth/`), and shortly after another node
//! has taken the glock of an open file.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use gfs2_formats::ondisk::{Dinode, InodeType};
use serde::{Deserialize, Serialize};

use crate::fs::{BlockView, OpResult};
use crate::node::cache::KernelCache;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// The delay between losing the glock of an open file and fetching its size again. Each fetch costs the writer a journal flush.
const REFRESH_DELAY: Duration = Duration::from_millis(25);
/// The maximum time from when the kernel reads `i_size` for a write until the write arrives at the node.
const REQUEST_DELAY_MAX: Duration = Duration::from_secs(1);
/// The maximum number of earlier sizes that are remembered for one file.
const FORMER_SIZES_MAX: usize = 256;

/// What the node knows about the kernel's `i_size` of one file.
#[derive(Clone, Debug, Default)]
pub(crate) struct KernelSize {
    /// `i_size` is at least this.
    pub low: u64,
    /// `i_size` is at most this.
    high: u64,
    /// The file's size when the node last held its glock.
    actual: u64,
    /// Counts the times that `actual` decreased.
    shrink_count: u64,
    /// The lowest offset that the next write may have taken from an outdated `i_size`. `None` if the offset cannot be outdated.
    stale_floor: Option<u64>,
    /// Earlier sizes that the kernel may have had, each with an expiry time. Until that time, a write may arrive with the size as its
    /// offset.
    former_sizes: VecDeque<(u64, Mono)>,
    is_refresh_scheduled: bool,
    /// Until this time, a request may arrive that the kernel built before the node last changed `i_size`.
    unsettled_until: Mono,
    /// A thread that recently had a descriptor of the file.
    recent_thread: u32,
}

/// A [`KernelSize`] as the next daemon receives it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedSize {
    low: u64,
    high: u64,
    actual: u64,
    stale_floor: Option<u64>,
    former_sizes: Vec<u64>,
    recent_thread: u32,
}

impl KernelSize {
    pub fn save(&self) -> SavedSize {
        let KernelSize { low, high, actual, stale_floor, recent_thread, .. } = *self;
        let former_sizes = self.former_sizes.iter().map(|(size, _)| *size).collect();
        SavedSize { low, high, actual, stale_floor, former_sizes, recent_thread }
    }

    /// The requests that have waited for the restart may carry any of the former sizes.
    pub fn restore(saved: &SavedSize, now: Mono) -> KernelSize {
        let SavedSize { low, high, actual, stale_floor, recent_thread, .. } = *saved;
        let former_sizes = saved.former_sizes.iter().map(|size| (*size, Mono::NEVER)).collect();
        let unsettled_until = now + REQUEST_DELAY_MAX;
        KernelSize {
            low,
            high,
            actual,
            stale_floor,
            former_sizes,
            unsettled_until,
            recent_thread,
            ..KernelSize::default()
        }
    }

    pub fn new(size: u64) -> KernelSize {
        KernelSize { low: size, high: size, actual: size, ..KernelSize::default() }
    }

    /// Records a size that the node has read under the glock.
    pub fn observe(&mut self, size: u64) {
        if size != self.actual {
            self.stale_floor = Some(self.stale_floor.unwrap_or(size).min(self.low).min(size));
            self.shrink_count += u64::from(size < self.actual);
            self.record_size(self.actual);
            self.actual = size;
        }
    }

    fn record_size(&mut self, size: u64) {
        self.former_sizes.retain(|(other, _)| *other != size);
        self.former_sizes.truncate(FORMER_SIZES_MAX - 1);
        self.former_sizes.push_front((size, Mono::NEVER));
    }

    /// Records that the kernel has applied this size. Only writes that are already in flight can carry a smaller one.
    fn confirm(&mut self, size: u64, now: Mono) {
        self.record_size(self.low);
        self.unsettled_until = now + REQUEST_DELAY_MAX;
        self.low = self.low.max(size);

        self.former_sizes.retain_mut(|(former_size, until)| {
            if *former_size < size {
                *until = (*until).min(now + REQUEST_DELAY_MAX);
            }
            now < *until
        });
    }

    /// Records that a reply carries this size. The kernel may apply or discard it.
    pub fn report(&mut self, size: u64) {
        self.observe(size);
        (self.low, self.high) = (self.low.min(size), self.high.max(size));
    }

    /// Records that a truncate reply carries this size. The kernel applies it while it holds the inode lock.
    pub fn truncate(&mut self, size: u64) {
        self.observe(size);
        self.low = size;
        self.high = size;
        self.stale_floor = None;
        self.former_sizes.clear();
    }

    /// Records a write that the kernel believes to have ended at `end`. The file now has `size` bytes.
    pub fn extend(&mut self, end: u64, size: u64) {
        (self.low, self.high, self.actual) = (self.low.max(end), self.high.max(end), size);
        let is_exact = self.low == size && self.high == size;
        self.stale_floor = (!is_exact).then_some(self.low.min(size));

        if is_exact {
            self.former_sizes.clear();
        }
    }

    /// Records that an append was written elsewhere than the kernel assumed. Its remaining requests have offsets from `next` on.
    pub fn expect_stale_offset(&mut self, next: u64) {
        self.stale_floor = Some(self.stale_floor.map_or(next, |floor| floor.min(next)));
    }

    /// Whether `i_size` may have been exactly `offset` when the kernel built a write that arrives `now`.
    pub fn size_may_have_been(&self, offset: u64, now: Mono) -> bool {
        [self.low, self.high, self.actual].contains(&offset)
            || self.former_sizes.iter().any(|(former_size, until)| *former_size == offset && now < *until)
    }

    /// Whether the kernel may have taken this offset from an outdated `i_size`.
    pub fn may_be_stale_end(&self, offset: u64) -> bool {
        self.stale_floor.is_some_and(|floor| offset >= floor)
    }
}

impl KernelCache {
    pub(crate) fn kernel_size<T>(
        &self,
        file: FileId,
        change: impl FnOnce(&mut KernelSize) -> T,
    ) -> Option<T> {
        self.update_referenced(file, |state| change(&mut state.size))
    }

    /// Records a thread that has a descriptor of the file. The host needs one to reduce the kernel's size.
    pub fn record_opener_thread(&self, file: FileId, thread: u32) {
        self.kernel_size(file, |size| size.recent_thread = thread);
    }

    /// The attributes for a GETATTR reply to `thread`, and whether the kernel may cache them.
    ///
    /// If the file is open, the kernel has the file's size when this returns, even if the kernel then discards the reply.
    pub async fn getattr(&self, file: FileId, thread: u32) -> Result<(Dinode, bool), NodeError> {
        let inode = self.stat(file).await?;
        self.report(&inode);

        let is_open = self.update_referenced(file, |state| state.opens > 0) == Some(true);
        let has_waited =
            is_open && is_enforced(SafetyRule::PushSize) && self.push_size(&inode, thread).await?;
        Ok((inode, !has_waited))
    }

    /// Updates the kernel's size of the file. On return, that size is one that the file really had at some point during this call.
    /// `thread` must have a descriptor of the file.
    pub async fn sync_size(&self, file: FileId, thread: u32) -> Result<(), NodeError> {
        if self.mount.is_shared() {
            self.push_size(&self.stat(file).await?, thread).await?;
        }
        Ok(())
    }

    /// Whether the kernel may have computed an offset in a request that arrives now from an outdated size. Takes no glock from another
    /// node.
    pub async fn may_have_used_stale_size(&self, file: FileId) -> Result<bool, NodeError> {
        if !self.mount.is_shared() {
            return Ok(false);
        }
        if self.mount.fs.borrow().granted_mode(file.glock()).is_none() {
            return Ok(true);
        }

        let actual = self.stat(file).await?.size;
        let now = self.mount.host.now();
        let is_current =
            |size: &mut KernelSize| size.low == actual && size.high == actual && now >= size.unsettled_until;
        Ok(self.kernel_size(file, is_current) != Some(true))
    }

    /// Raises the kernel's size if a request has found the file to be larger. A program that has read new data can then map it.
    pub async fn catch_up_size(&self, file: FileId) -> Result<(), NodeError> {
        if self.mount.is_shared() && self.kernel_size(file, |size| size.low < size.actual) == Some(true) {
            self.grow_kernel_size(&self.stat(file).await?).await?;
        }
        Ok(())
    }

    /// Brings the kernel's size in line with `inode`, which the caller has just read. Returns whether it had to wait.
    async fn push_size(&self, inode: &Dinode, thread: u32) -> Result<bool, NodeError> {
        let file = FileId::of(inode.inum);
        let has_grown = self.grow_kernel_size(inode).await?;
        let is_file = self.mount.is_shared() && inode.kind() == Some(InodeType::File);
        let too_large = self
            .kernel_size(file, |size| (size.high > size.actual).then_some((size.shrink_count, size.high)));
        let Some(before) = too_large.flatten().filter(|_| is_file) else { return Ok(has_grown) };

        if self.notify_kernel(file, |number| self.mount.host.reload_size(number, file, thread)).await? {
            self.kernel_size(file, |size| {
                size.unsettled_until = self.mount.host.now() + REQUEST_DELAY_MAX;

                // A write or a truncate in the meantime makes the result inconclusive.
                if (size.shrink_count, size.high) == before {
                    size.high = size.actual.min(size.high).max(size.low);
                }
            });
        }

        Ok(true)
    }

    /// Raises the kernel's size to that of `inode`, which the caller has just read. The glock stays on this node meanwhile.
    /// Returns whether it had to wait.
    pub(crate) async fn grow_kernel_size(&self, inode: &Dinode) -> Result<bool, NodeError> {
        if !self.mount.is_shared() || inode.kind() != Some(InodeType::File) {
            return Ok(false);
        }

        self.raise_kernel_size(FileId::of(inode.inum), inode.size).await
    }

    /// Like [`KernelCache::grow_kernel_size`], for a size that this node or the glock's holder has just seen.
    pub(crate) async fn raise_kernel_size(&self, file: FileId, new_size: u64) -> Result<bool, NodeError> {
        let check_lag = |size: &mut KernelSize| {
            size.observe(new_size);
            size.high = size.high.max(new_size);
            (size.low < new_size).then_some(size.shrink_count)
        };

        let Some(shrink_count) = self.kernel_size(file, check_lag).flatten() else { return Ok(false) };

        // The invalidation keeps a reply that is still in flight from restoring an older size.
        if !self.mount.host.invalidate_attributes(file) {
            return Ok(false);
        }

        let _hold = self.hold_glock(file);
        let raise = |number| {
            self.files.borrow_mut().raises.insert(number, file);
            self.mount.host.grow_size(number, file, new_size);
        };

        let is_applied = self.notify_kernel(file, raise).await?;
        self.kernel_size(file, |size| {
            size.high = size.high.max(new_size);
            if is_applied && size.shrink_count == shrink_count {
                size.confirm(new_size, self.mount.host.now());
            }
        });

        Ok(is_applied)
    }

    /// Waits for the raises in flight. One that reached the kernel after a truncate's reply would restore the old size.
    pub(crate) async fn await_raises(&self, file: FileId) -> Result<(), NodeError> {
        self.mount
            .until(WaitTopic::Growth, || self.files.borrow().raises.values().all(|other| *other != file))
            .await
    }

    /// Runs `operation` at a moment when the kernel's size is not below the file's. Writeback stops at `i_size`, so the kernel must not
    /// get a page while its size is too small.
    pub(crate) async fn with_kernel_size<T>(
        &self,
        operation: impl Fn(&dyn BlockView) -> OpResult<(Dinode, T)>,
    ) -> Result<(Dinode, T), NodeError> {
        loop {
            let (inode, value) = self.operations.with_view(&operation).await?;
            if !is_enforced(SafetyRule::SizeBeforePages) || !self.grow_kernel_size(&inode).await? {
                return Ok((inode, value));
            }
        }
    }

    /// Sends a notification and waits for it; returns whether it took effect.
    async fn notify_kernel(&self, file: FileId, send: impl FnOnce(u64)) -> Result<bool, NodeError> {
        let number = self.mount.next_number();
        self.files.borrow_mut().resizes.insert(number, None);
        send(number);

        let outcome = || self.files.borrow().resizes.get(&number).copied().flatten();
        let waited = self.mount.until(WaitTopic::Number(number), || outcome().is_some()).await;
        let outcome = self.files.borrow_mut().resizes.remove(&number).flatten();
        waited.map(|()| outcome == Some(true) && self.is_referenced(file))
    }

    pub(crate) fn handle_resized(&self, number: u64, is_applied: bool) {
        if self.files.borrow_mut().raises.remove(&number).is_some() {
            self.mount.tasks.wake(WaitTopic::Growth);
        }

        if let Some(outcome) = self.files.borrow_mut().resizes.get_mut(&number) {
            *outcome = Some(is_applied);
            self.mount.tasks.wake(WaitTopic::Number(number));
        }
    }

    /// Schedules a size update for the open files in block `at`, whose glock has just gone to another node.
    pub(crate) fn schedule_size_update(&self, at: u64) {
        let files = self.files_at(at);
        for file in files.into_iter().filter(|_| is_enforced(SafetyRule::TrackSize)) {
            let is_needed = self.update_referenced(file, |state| {
                state.opens > 0 && !std::mem::replace(&mut state.size.is_refresh_scheduled, true)
            });
            if is_needed == Some(true) {
                // No request waits for the result. The next request for this file gets the same error and reports it.
                self.mount.start(&self.me, async move |this| _ = this.refresh_size(file).await);
            }
        }
    }

    async fn refresh_size(&self, file: FileId) -> Result<(), NodeError> {
        self.mount.sleep(REFRESH_DELAY).await?;
        self.kernel_size(file, |size| size.is_refresh_scheduled = false);
        self.reload_open_size(file).await
    }

    /// Updates the kernel's size of a file if the file is open.
    pub(crate) async fn reload_open_size(&self, file: FileId) -> Result<(), NodeError> {
        let opener_thread =
            self.update_referenced(file, |state| (state.opens > 0).then_some(state.size.recent_thread));

        match opener_thread.flatten() {
            Some(thread) => self.sync_size(file, thread).await,
            None => Ok(()),
        }
    }
}
