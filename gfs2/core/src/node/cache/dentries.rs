//! Decides for how long the kernel may cache directory entries.
//!
//! Invalidating an entry needs the kernel's lock on the directory, which a process may hold while it waits for the directory's glock.
//! Entries are therefore cached only for a short time, and the node waits for them to expire before it releases the glock. It need not
//! wait before it shares the glock.
//!
//! The kernel starts an entry's timeout only when the calling thread runs again. The node allows for that delay until the thread sends
//! its next request.
//!
//! The wait delays the node that wants to change the directory. If other nodes do so repeatedly, caching pauses for longer and longer.

use std::time::Duration;

use base::Mono;
use gfs2_formats::ondisk::Dinode;

use crate::fs::{Glock, GlockMode, UserError};
use crate::node::cache::{KernelCache, LookupResult};
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// How long the kernel may cache a directory entry.
const DENTRY_LEASE: Duration = Duration::from_millis(25);
/// The maximum lifetime of a cached entry, counted from the return of the system call. It is longer than `DENTRY_LEASE` because
/// the kernel counts in ticks.
const DENTRY_EXPIRY: Duration = Duration::from_millis(50);
/// The kernel starts an entry's timeout only when the calling process runs again, which may be this much later.
const DENTRY_START_DELAY_MAX: Duration = Duration::from_secs(1);
/// The pause after the second release in a row. Each further release makes it four times as long, up to the maximum.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A release is the first of a new row if entries could be cached for this long before it.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// The maximum number of threads whose last entries are tracked. The timeouts of other threads count as not started.
const THREADS_MAX: usize = 1024;

impl KernelCache {
    /// How long the kernel may cache an entry that was just found in `directory`.
    ///
    /// While the entry is cached, the kernel checks chmod(2) and the sticky bit against the owner from the lookup, without sending a
    /// request. A directory's own glock protects its cached owner. A file's cached owner is protected by [`Glock::Owners`]. If the
    /// file's own glock were used instead, every writer would have to wait after another node's lookup. See
    /// [`KernelCache::await_owner_cache_expiry`].
    pub(crate) fn grant_dentry_lease(&self, directory: FileId, inode: &Dinode) -> Option<Duration> {
        let now = self.mount.is_shared().then(|| self.mount.host.now())?;
        let owner_glock = if inode.is_directory() { Glock::Inode(inode.inum.addr) } else { Glock::Owners };
        let glocks = [directory.glock(), owner_glock];
        if now < self.files.borrow().retries_until
            || glocks.into_iter().any(|glock| self.is_caching_paused(glock, now))
            || !self.glocks.request(owner_glock, GlockMode::Shared)
        {
            return Some(Duration::ZERO);
        }

        for glock in glocks {
            self.glocks.entry(glock, |entry| entry.dentry_leases.grant(now, now + DENTRY_START_DELAY_MAX));
        }

        Some(DENTRY_LEASE)
    }

    /// Records that `thread` receives an entry of `directory`. No other task may have run since the entry was found.
    pub fn record_entry_recipient(&self, thread: u32, directory: FileId, found: &LookupResult) {
        // Threads outside the daemon's PID namespace all have the ID 0.
        if thread == 0 || found.lease.is_none_or(|lease| lease.is_zero()) {
            return;
        }

        let sent_entries = &mut self.files.borrow_mut().sent_entries;
        if sent_entries.len() >= THREADS_MAX {
            sent_entries.clear();
        }

        let now = self.mount.host.now();
        let own_glock = found.inode.is_directory().then_some(Glock::Inode(found.inode.inum.addr));
        let glocks = std::iter::once(directory.glock()).chain(own_glock);
        sent_entries.entry(thread).or_default().extend(glocks.map(|glock| (glock, now)));
    }

    /// Records that `thread` has processed its last reply, and has thus started the timeouts of its entries.
    pub fn confirm_entries(&self, thread: u32) {
        let Some(entries) = self.files.borrow_mut().sent_entries.remove(&thread) else { return };
        let expiry = self.mount.host.now() + DENTRY_EXPIRY;

        for (glock, granted_at) in entries {
            // The glock may have been dropped since, and must not get a new table entry.
            if self.glocks.peek(glock, |entry| entry.dentry_leases.expiry() > granted_at) {
                self.glocks.entry(glock, |entry| entry.dentry_leases.mark_started(granted_at, expiry));
            }
        }
    }

    /// Carries the expiry time of cached entries over to the target directory of a rename, because the kernel moves the entry
    /// with its timeout.
    pub(crate) fn transfer_dentry_leases(&self, from: FileId, to: FileId) {
        if self.mount.is_shared() && from != to {
            let mut moved = self.glocks.peek(from.glock(), |entry| entry.dentry_leases);
            let now = self.mount.host.now();

            self.glocks.entry(to.glock(), |entry| {
                if entry.demote_request.is_some() {
                    moved.shorten(now + DENTRY_EXPIRY);
                }
                entry.dentry_leases.merge(moved, now);
            });
        }
    }

    /// Whether the kernel may have reached a file through an entry that another node has changed. This happens if the entry's timeout
    /// started late because the calling process was not scheduled. Returns true only once per entry. The caller then returns ESTALE,
    /// and the kernel repeats the lookup. That lookup is not cached, so the retry passes this check.
    pub(crate) fn may_have_stale_dentry(&self, file: FileId) -> bool {
        let Some(Some((directory, since))) = self.update_referenced(file, |state| state.dentry_lease) else {
            return false;
        };

        let has_moved = self.glocks.peek(directory, |entry| entry.released_at >= Some(since));
        let may_be_stale = has_moved && self.mount.host.now() < since + DENTRY_START_DELAY_MAX;
        self.update_referenced(file, |state| state.dentry_lease.take_if(|_| may_be_stale));
        may_be_stale
    }

    /// Waits until no other node's kernel can still use a file's previous owner. The wait ends when the entries that were cached
    /// before this node got the glock have expired, or when no other node caches entries. In a series of owner changes, only the first
    /// one waits, and only briefly. No change waits for a failed node.
    pub(crate) async fn await_owner_cache_expiry(&self, file: FileId) -> Result<(), NodeError> {
        let is_private = self.update_referenced(file, |state| state.is_private) == Some(true);
        let expires_at = self.glocks.peek(file.glock(), |entry| entry.since) + DENTRY_EXPIRY;
        if self.mount.is_shared()
            && !is_private
            && self.mount.host.now() < expires_at
            && is_enforced(SafetyRule::AwaitOwner)
        {
            self.mount
                .until_or_deadline(WaitTopic::Glock(Glock::Owners), expires_at, || {
                    self.glocks.request(Glock::Owners, GlockMode::Exclusive)
                })
                .await?;
        }

        Ok(())
    }

    /// Whether entries that depend on this glock must not be cached now.
    fn is_caching_paused(&self, glock: Glock, now: Mono) -> bool {
        if glock == Glock::Owners {
            return self.glocks.is_contended(glock, now);
        }

        self.glocks.peek(glock, |entry| {
            entry.demote_request.is_some()
                || entry.released_at.is_some_and(|at| now < at + entry.dentry_pause)
        })
    }

    /// Returns ESTALE, after which the kernel repeats its call once. That attempt gets no cached entries, so that
    /// [`KernelCache::may_have_stale_dentry`] cannot fail it.
    pub(crate) fn stale(&self) -> UserError {
        self.expect_retry();
        UserError::Stale
    }

    /// Like [`KernelCache::stale`], for an error that the host may turn into ESTALE.
    pub(crate) fn expect_retry(&self) {
        if is_enforced(SafetyRule::PauseAfterStale) {
            self.files.borrow_mut().retries_until = self.mount.host.now() + DENTRY_START_DELAY_MAX;
        }
    }

    /// Starts the expiry of the entries under a glock that another node wants. No further entries are cached.
    pub(crate) fn shorten_dentry_leases(&self, glock: Glock) {
        let expiry = self.mount.host.now() + DENTRY_EXPIRY;
        self.glocks.entry(glock, |entry| entry.dentry_leases.shorten(expiry));
    }

    /// The time after which no cached entry depends on a glock.
    pub(crate) fn dentry_expiry(&self, glock: Glock) -> Mono {
        let expiry = self.glocks.peek(glock, |entry| entry.dentry_leases.expiry());
        if is_enforced(SafetyRule::AwaitDentries) { expiry } else { Mono::ZERO }
    }

    /// Records that a glock is going to another node, which may change its directory.
    pub(crate) fn record_release(&self, glock: Glock) {
        let now = self.mount.host.now();
        self.glocks.entry(glock, |entry| {
            let is_repeated =
                entry.released_at.is_some_and(|at| now < at + entry.dentry_pause + QUIET_PERIOD);
            entry.dentry_pause = if is_repeated {
                (entry.dentry_pause * 4).clamp(PAUSE_MIN, PAUSE_MAX)
            } else {
                Duration::ZERO
            };
            entry.released_at = Some(now);
        });
    }
}
