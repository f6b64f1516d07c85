//! Invalidates the kernel's caches of a file before a glock is released.
//!
//! Attributes are invalidated immediately. Page invalidation waits for each locked page, and a page stays locked while its request
//! waits for the glock's next grant. Such a page holds no stale data, so the node starts a second invalidation that skips the locked
//! pages.

use std::ops::Range;
use std::time::Duration;

use crate::fs::{Glock, GlockMode};
use crate::node::cache::KernelCache;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// The delay before an invalidation is repeated around the locked pages.
const INVALIDATE_RETRY_DELAY: Duration = Duration::from_millis(2);
/// How many times to retry if the kernel does not yet know a file that was reported to it.
const UNKNOWN_FILE_RETRIES_MAX: u32 = 500;
/// The maximum number of files whose pages are written back concurrently.
const WRITE_BACKS_MAX: usize = 32;
const PAGE: u64 = 4096;
const WHOLE_FILE: Range<u64> = 0..u64::MAX;

/// The parts of `bytes` that lie outside the `excluded` ranges.
fn subtract_ranges(bytes: &Range<u64>, mut excluded: Vec<Range<u64>>) -> Vec<Range<u64>> {
    excluded.sort_by_key(|range| range.start);
    let mut remaining = Vec::new();
    let mut next = bytes.start;

    for range in excluded {
        remaining.push(next..range.start.min(bytes.end));
        next = next.max(range.end);
    }

    remaining.push(next..bytes.end);
    remaining.retain(|range| !range.is_empty());
    remaining
}

/// The whole pages that contain these bytes.
fn pages_of(bytes: Range<u64>) -> Range<u64> {
    bytes.start / PAGE * PAGE..bytes.end.checked_next_multiple_of(PAGE).unwrap_or(u64::MAX)
}

impl KernelCache {
    /// Runs a request for which the kernel may have locked the pages of `bytes`.
    pub async fn with_locked_pages<T>(
        &self,
        file: FileId,
        bytes: Range<u64>,
        work: impl Future<Output = T>,
    ) -> T {
        let number = self.mount.next_number();
        let pages = pages_of(bytes);
        self.update_referenced(file, |state| state.locked_pages.push((number, pages)));

        let value = work.await;
        self.update_referenced(file, |state| {
            state.locked_pages.retain(|(other, _)| *other != number);
            state.has_pages = true;
        });
        value
    }

    /// Starts a page invalidation, and returns the number with which its completion is reported.
    pub(crate) fn start_invalidation(&self, file: FileId, ranges: Vec<Range<u64>>) -> u64 {
        let number = self.mount.next_number();
        self.files.borrow_mut().invalidations.insert(number, file);
        self.mount.host.invalidate_pages(number, file, ranges);
        number
    }

    /// Starts an invalidation of all pages of a file, without waiting for it.
    pub(crate) fn start_page_invalidation(&self, file: FileId) -> u64 {
        self.start_invalidation(file, std::iter::once(WHOLE_FILE).collect())
    }

    pub(crate) fn handle_pages_invalidated(&self, number: u64) {
        if let Some(file) = self.files.borrow_mut().invalidations.remove(&number) {
            self.mount.tasks.wake(WaitTopic::Glock(file.glock()));
        }
    }

    /// Prepares the inode at `at` for a demotion of its glock to `to`, by invalidating whatever the kernel may no longer cache.
    pub(crate) async fn invalidate_kernel_cache(
        &self,
        at: u64,
        to: Option<GlockMode>,
    ) -> Result<(), NodeError> {
        let glock = Glock::Inode(at);
        let files = self.files_at(at);
        for file in files.into_iter().filter(|_| is_enforced(SafetyRule::InvalidatePages)) {
            self.update_referenced(file, |state| state.is_private = false);

            // A mapped page can become dirty without any request to the file system.
            let may_be_dirty =
                self.update_referenced(file, |state| state.writable_map_opens > 0) == Some(true);
            if to.is_none() || may_be_dirty {
                self.glocks
                    .entry(glock, |entry| entry.is_writing_back = entry.held == Some(GlockMode::Exclusive));
                self.mount.tasks.wake(WaitTopic::Glock(glock));

                let invalidated = self.invalidate_cached_pages(file).await;
                self.glocks.entry(glock, |entry| entry.is_writing_back = false);
                invalidated?;
                self.disk.await_data_io().await?;
            }

            // The reply that introduces the file to the kernel may not have reached the calling process yet.
            for _ in (0..UNKNOWN_FILE_RETRIES_MAX).filter(|_| to.is_none()) {
                if self.update_referenced(file, |_| ()).is_none()
                    || self.mount.host.invalidate_attributes(file)
                {
                    break;
                }
                self.mount.sleep(INVALIDATE_RETRY_DELAY).await?;
            }
        }

        Ok(())
    }

    async fn invalidate_cached_pages(&self, file: FileId) -> Result<(), NodeError> {
        if self.update_referenced(file, |state| std::mem::take(&mut state.has_pages)) != Some(true) {
            return Ok(());
        }

        self.files.borrow_mut().cached_hole_blocks.remove(&file);
        self.drop_pages(file).await
    }

    /// Makes the kernel drop its pages, because the node's lease has expired and another node may soon write without asking for
    /// glocks. A read or a page fault then waits like any other request. Attributes need no invalidation, because they are never
    /// valid beyond the lease.
    pub fn lease_expired(&self) {
        for file in self.files_where(|state| state.has_pages) {
            // This fails only if the mount ends, which drops the pages too.
            self.mount.start(&self.me, async move |this| _ = this.drop_pages(file).await);
        }
    }

    /// Makes the kernel write back and drop all pages of a file, except those that it has locked for requests.
    pub async fn drop_pages(&self, file: FileId) -> Result<(), NodeError> {
        self.drop_range(file, WHOLE_FILE).await
    }

    /// Like `drop_pages`, for the pages that contain `bytes`.
    pub(crate) async fn drop_range(&self, file: FileId, bytes: Range<u64>) -> Result<(), NodeError> {
        let bytes = pages_of(bytes);
        let mut invalidations = vec![self.start_invalidation(file, vec![bytes.clone()])];
        let mut skipped = Vec::new();

        loop {
            let is_finished =
                || invalidations.iter().any(|number| !self.files.borrow().invalidations.contains_key(number));
            if self
                .mount
                .until_or_deadline(
                    WaitTopic::Glock(file.glock()),
                    self.mount.host.now() + INVALIDATE_RETRY_DELAY,
                    is_finished,
                )
                .await?
            {
                return Ok(());
            }

            let locked = self.update_referenced(file, |state| state.locked_pages.clone()).unwrap_or_default();
            if locked.iter().any(|pages_entry| !skipped.contains(pages_entry))
                && is_enforced(SafetyRule::SkipLockedPages)
            {
                invalidations.push(self.start_invalidation(
                    file,
                    subtract_ranges(&bytes, locked.iter().map(|(_, pages)| pages.clone()).collect()),
                ));
                skipped = locked;
            }
        }
    }

    /// Makes the kernel write back the dirty pages of all open files. `sync` does not write these pages, and `Node::close` would
    /// lose them.
    pub async fn write_back_mappings(&self) -> Result<(), NodeError> {
        let open: Vec<_> = self
            .files
            .borrow()
            .referenced
            .iter()
            .filter(|(_, inode)| inode.opens > 0)
            .map(|(file, _)| *file)
            .collect();

        for files in open.chunks(WRITE_BACKS_MAX) {
            let invalidations: Vec<_> =
                files.iter().map(|file| (*file, self.start_page_invalidation(*file))).collect();
            for (file, invalidation) in invalidations {
                self.mount
                    .until(WaitTopic::Glock(file.glock()), || {
                        !self.files.borrow().invalidations.contains_key(&invalidation)
                    })
                    .await?;
            }
        }

        Ok(())
    }

    /// Invalidates everything, because the mount has withdrawn.
    pub(crate) fn invalidate_all(&self) {
        let files: Vec<_> =
            self.files.borrow().referenced.iter().map(|(file, inode)| (*file, inode.has_pages)).collect();
        for (file, has_pages) in files {
            if self.mount.host.invalidate_attributes(file) && has_pages {
                self.start_page_invalidation(file);
            }
        }
    }
}
