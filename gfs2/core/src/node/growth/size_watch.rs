//! Lets a truncate or an allocation that extends a file wait until the kernels of the other nodes have the new size.
//!
//! Nodes of release 0.4.0 know only this protocol. Among newer nodes, [`super`] has delivered the size already.
//!
//! ```text
//!   a node that has the file open:   loses the inode's glock ─▶ shares `Size` ─▶ demote request ─▶ raises its kernel's size ─▶ drops `Size`
//!   the node that extends the file:                                 requests `Size` exclusively ─────────────────────────────▶ granted
//! ```
//!
//! Every wait for `Size` has a timeout, so `Size` has no place in the lock order.

use std::time::Duration;

use crate::fs::{Glock, GlockMode};
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::growth::Growth;
use crate::node::host::GlockRequest;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// The longest wait for the other nodes. One of them may have failed, and it cannot use the file anyway until it has the inode's glock.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
/// A request that takes longer is queued behind an extension, which may in turn need the glock that this node is releasing.
const GRANT_TIMEOUT: Duration = Duration::from_millis(50);

/// The state of the one task that uses a file's [`Glock::Size`].
#[derive(Debug, Default)]
pub(crate) struct SizeWatch {
    /// The number of the latest extension on this node.
    extended: u64,
    /// The number of the latest extension that the other nodes have seen.
    announced: u64,
}

impl Growth {
    /// Starts to watch the open files in block `at`, whose glock is about to go to another node.
    pub(crate) fn watch_sizes(&self, at: u64) {
        let files = self.cache.files_at(at);

        for file in files {
            if self.must_watch_size(file) && self.start_size_watch(file) {
                self.glocks.request_uncached(Glock::Size(file.0), GlockMode::Shared);
            }
        }
    }

    /// Returns when the requests of [`Growth::watch_sizes`] have reached the lock manager, so that the next extension waits for them.
    pub(crate) async fn await_size_watches(&self, at: u64) -> Result<(), NodeError> {
        let files = self.cache.files_at(at);
        let deadline = self.mount.host.now() + GRANT_TIMEOUT;

        for file in files {
            let glock = Glock::Size(file.0);
            let is_granted = || self.glocks.peek(glock, |entry| entry.requested.is_none());
            self.mount.until_or_deadline(WaitTopic::Glock(glock), deadline, is_granted).await?;
        }

        Ok(())
    }

    /// Returns when the other nodes that have the file open can map the part that this node has just added.
    pub(crate) async fn announce_size(&self, file: FileId) -> Result<(), NodeError> {
        let is_private = self.cache.update_referenced(file, |state| state.is_private) == Some(true);
        if !self.mount.is_shared() || is_private || !is_enforced(SafetyRule::AnnounceSize) {
            return Ok(());
        }

        let number = self.mount.next_number();
        let topic = WaitTopic::Glock(Glock::Size(file.0));
        self.start_size_watch(file);
        self.update_size_watch(file, |watch| watch.extended = number);
        self.mount.tasks.wake(topic);

        let is_announced = || self.update_size_watch(file, |watch| watch.announced < number) != Some(true);
        self.mount
            .until_or_deadline(topic, self.mount.host.now() + ANNOUNCE_TIMEOUT, is_announced)
            .await
            .map(drop)
    }

    fn must_watch_size(&self, file: FileId) -> bool {
        let is_open =
            self.cache.update_referenced(file, |state| state.opens > 0 && !state.is_freed) == Some(true);

        is_open && self.mount.fs.borrow().granted_mode(file.glock()).is_none()
    }

    fn update_size_watch<T>(&self, file: FileId, change: impl FnOnce(&mut SizeWatch) -> T) -> Option<T> {
        self.size_watches.borrow_mut().get_mut(&file).map(change)
    }

    fn unannounced_extension(&self, file: FileId) -> Option<u64> {
        self.update_size_watch(file, |watch| (watch.announced < watch.extended).then_some(watch.extended))?
    }

    /// Returns false if the file has its task already.
    fn start_size_watch(&self, file: FileId) -> bool {
        if self.size_watches.borrow().contains_key(&file) {
            return false;
        }

        self.size_watches.borrow_mut().insert(file, SizeWatch::default());
        self.mount.start(&self.me, async move |this| {
            // This fails only if the mount has ended, which releases all glocks.
            let _ = this.run_size_watch(file).await;
            this.size_watches.borrow_mut().remove(&file);
        });
        true
    }

    async fn run_size_watch(&self, file: FileId) -> Result<(), NodeError> {
        let glock = Glock::Size(file.0);

        loop {
            let is_requested =
                self.glocks.peek(glock, |entry| entry.requested.is_some() || entry.held.is_some());

            match self.unannounced_extension(file) {
                Some(number) if !is_requested => {
                    self.glocks.acquire_glock(glock, GlockMode::Exclusive, GlockRequest::Acquire).await?;
                    self.update_size_watch(file, |watch| watch.announced = number);
                    self.mount.tasks.wake(WaitTopic::Glock(glock));
                }
                None if !is_requested && !self.must_watch_size(file) => return Ok(()),
                _ => self.share_size_glock(file).await?,
            }

            self.glocks.drop_glock(glock);
        }
    }

    /// Holds `Size` until a node extends the file, or this node closes it.
    async fn share_size_glock(&self, file: FileId) -> Result<(), NodeError> {
        let glock = Glock::Size(file.0);
        let is_wanted = || self.glocks.peek(glock, |entry| entry.demote_request.is_some());
        let is_open = || self.cache.update_referenced(file, |state| state.opens > 0) == Some(true);

        self.glocks.acquire_glock(glock, GlockMode::Shared, GlockRequest::Acquire).await?;
        let is_over = || is_wanted() || !is_open() || self.unannounced_extension(file).is_some();
        self.mount.until(WaitTopic::Glock(glock), is_over).await?;

        // If the inode cannot be read, the file's next request reports that.
        if is_wanted()
            && is_open()
            && let Ok(inode) = self.cache.stat(file).await
        {
            self.cache.grow_kernel_size(&inode).await?;
        }

        Ok(())
    }
}
