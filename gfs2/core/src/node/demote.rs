//! Demotes a glock for another node.
//!
//! ```text
//!   wanted ─▶ minimum hold time ─▶ drain operations ─▶ block further use ─▶ kernel caches ─▶ journal ─▶ lock manager
//! ```

use std::time::Duration;

use crate::fs::{Glock, GlockMode};
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::invalidate::DENTRY_EXPIRY;
use crate::node::mounted_node::glocks::{GlockEntry, is_cached};
use crate::node::mounted_node::{Node, NodeError};
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// A glock that is unused for this long counts as idle.
const GLOCK_IDLE_TIME: Duration = Duration::from_micros(500);
/// A node extends its hold time to match how long it waited for the glock, up to this limit. Without the limit, two busy nodes would
/// hold the glock for longer and longer.
const WAIT_CREDIT_MAX: Duration = Duration::from_millis(20);
/// The upper limit of a glock's hold time. The hold time keeps a glock from bouncing between nodes.
const HOLD_TIME_MAX: Duration = Duration::from_millis(200);
/// How long a demotion waits for operations that have pinned the glock.
const PIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of glocks that are dropped concurrently when there are too many.
const CONCURRENT_DROPS_MAX: usize = 1024;

impl Node {
    /// Starts a demotion, because another node is waiting for the glock.
    pub(crate) fn handle_demote_request(&self, glock: Glock, mode: GlockMode) {
        if !self.peek(glock, |entry| entry.held.is_some_and(|held| held.max(mode) == GlockMode::Exclusive)) {
            return;
        }

        let has_task = self.entry(glock, |entry| {
            // The kernel caches no further directory entries under this glock.
            entry.dentry_lease_until = entry.dentry_lease_until.min(self.host.now() + DENTRY_EXPIRY);
            entry.demote_request = entry.demote_request.max(Some(mode));

            let needs_task = is_cached(glock) || glock == Glock::Live;
            std::mem::replace(&mut entry.has_task, needs_task) || !needs_task
        });
        if has_task {
            return self.tasks.wake(WaitTopic::Glock(glock));
        }

        self.start(async move |node| {
            // This fails only if the mount has ended, which releases all glocks.
            let _ = if glock == Glock::Live {
                node.ack_recovery_barrier().await
            } else {
                node.run_demotion(glock).await
            };

            node.entry(glock, |entry| entry.has_task = false);
            node.tasks.wake(WaitTopic::Glock(glock));
        });
    }

    /// Releases a glock as if another node wanted it.
    pub(crate) async fn force_demote(&self, glock: Glock) -> Result<(), NodeError> {
        self.handle_demote_request(glock, GlockMode::Exclusive);
        self.until(WaitTopic::Glock(glock), || !self.peek(glock, |entry| entry.has_task)).await
    }

    /// Lets operations keep using a glock that another node wants, until the glock is idle or its hold time expires. If the other node
    /// wants it exclusively, first waits for the glock's cached directory entries to expire.
    async fn await_idle_or_hold_expiry(&self, glock: Glock) -> Result<(), NodeError> {
        let topic = WaitTopic::Glock(glock);
        let is_hold_expired = || self.peek(glock, |entry| entry.is_hold_expired);
        let GlockEntry { since, min_hold_time, last_wait, demote_request, dentry_lease_until, .. } =
            self.peek(glock, GlockEntry::clone);
        if demote_request == Some(GlockMode::Exclusive) {
            self.until_or_deadline(topic, dentry_lease_until, is_hold_expired).await?;
        }

        let end = since + min_hold_time.max(last_wait.min(WAIT_CREDIT_MAX)).max(GLOCK_IDLE_TIME);
        let mut last_uses = None;

        loop {
            let uses = Some(self.fs.borrow().uses(glock));
            let is_idle =
                std::mem::replace(&mut last_uses, uses) == uses && self.peek(glock, |entry| entry.pins == 0);
            if is_idle
                || self.host.now() >= end
                || self
                    .until_or_deadline(topic, end.min(self.host.now() + GLOCK_IDLE_TIME), is_hold_expired)
                    .await?
            {
                return Ok(());
            }
        }
    }

    async fn run_demotion(&self, glock: Glock) -> Result<(), NodeError> {
        let topic = WaitTopic::Glock(glock);
        while self.peek(glock, |entry| entry.demote_request.is_some()) {
            self.until(topic, || !self.peek(glock, |entry| entry.is_sticky)).await?;

            // If the glock is still waiting for a journal replay, give operations a chance to use it first.
            let is_usable = || self.peek(glock, |entry| entry.is_usable);
            self.until_or_deadline(topic, self.host.now() + HOLD_TIME_MAX, is_usable).await?;
            self.await_idle_or_hold_expiry(glock).await?;
            self.entry(glock, |entry| entry.is_hold_expired = true);

            self.until_or_deadline(topic, self.host.now() + PIN_TIMEOUT, || {
                self.peek(glock, |e| e.pins == 0)
            })
            .await?;

            self.await_release(glock).await?;
            let started_at = self.host.now();
            let to = self.peek(glock, |entry| {
                entry.demote_request.filter(|mode| *mode == GlockMode::Shared && entry.is_usable)
            });

            self.fs.borrow_mut().restrict(glock, to);
            if self.entry(glock, |entry| std::mem::replace(&mut entry.is_usable, to.is_some())) {
                self.flush_for_demote(glock, to).await?;
            }

            let now = self.host.now();
            let dentry_lease_until = self.peek(glock, |entry| entry.dentry_lease_until);

            if to.is_none() {
                self.until_or_deadline(WaitTopic::Time, dentry_lease_until, || false).await?;
                if is_enforced(SafetyRule::DropBlocks) {
                    self.fs.borrow_mut().release_glock(glock);
                }
            }

            let value = self.unique_glock_value();
            self.entry(glock, |entry| {
                if entry.held == Some(GlockMode::Exclusive) {
                    entry.value.get_or_insert(value);
                }

                (entry.is_hold_expired, entry.migrations) =
                    (false, (entry.migrations.0.saturating_add(1), now));
                entry.min_hold_time = (now.since(started_at) * 2).min(HOLD_TIME_MAX);
            });

            self.demote_glock(glock, to);
            if let (Glock::Inode(at), None) = (glock, to) {
                self.schedule_size_update(at);
            }

            self.counts.borrow_mut().releases += 1;
            self.tasks.wake(topic);
        }

        Ok(())
    }

    /// Waits until nothing prevents the release of a glock. The glock's hold time has already expired.
    async fn await_release(&self, glock: Glock) -> Result<(), NodeError> {
        let may_release = || self.peek(glock, |entry| entry.requested.is_none() && !entry.is_sticky);
        loop {
            self.until(WaitTopic::Glock(glock), may_release).await?;
            if !self.await_glock_holds(glock).await? {
                return self.until(WaitTopic::Glock(glock), may_release).await;
            }
            if may_release() {
                return Ok(());
            }
        }
    }

    /// Flushes all cached state that this node may not keep once the glock is demoted to `to`.
    async fn flush_for_demote(&self, glock: Glock, to: Option<GlockMode>) -> Result<(), NodeError> {
        match glock {
            // After a thaw, this node continues to make changes.
            Glock::Freeze if to.is_some() => return Ok(()),
            Glock::Freeze if is_enforced(SafetyRule::FreezeAll) => {
                self.merge_before_freeze().await?;
                return self.clean_journal().await;
            }
            Glock::Ranges(file) => return self.publish_before_demote(FileId(file)).await,
            Glock::Inode(at) => {
                self.await_data_io().await?;
                self.invalidate_kernel_cache(at, to).await?;

                if to.is_none() {
                    self.watch_sizes(at);
                    self.watch_growth(at).await?;
                    self.take_open_glock(at).await?;
                    self.await_size_watches(at).await?;
                }
            }
            // A discard of the group's free blocks may be in flight.
            Glock::Group(_) => self.await_data_io().await?,
            _ => {}
        }

        let dirtied = self.fs.borrow().dirtied(glock);
        if is_enforced(SafetyRule::WriteBack) {
            self.checkpoint_through(dirtied).await
        } else {
            self.commit().await
        }
    }

    /// Drops the oldest glocks if there are too many.
    pub(crate) fn shrink_glock_cache(&self) {
        let glocks = &mut *self.glocks.borrow_mut();
        if glocks.entries.len() <= self.settings.glocks || std::mem::replace(&mut glocks.is_shrinking, true) {
            return;
        }

        let droppable =
            glocks.entries.iter().filter(|(glock, _)| matches!(glock, Glock::Inode(_) | Glock::Ranges(_)));
        let mut oldest: Vec<_> = droppable.map(|(glock, entry)| (entry.since, *glock)).collect();
        oldest.sort_unstable();
        oldest.truncate(glocks.entries.len() - self.settings.glocks / 8 * 7);

        self.start(async move |node| {
            for batch in oldest.chunks(CONCURRENT_DROPS_MAX) {
                for (_, glock) in batch.iter() {
                    node.handle_demote_request(*glock, GlockMode::Exclusive);
                }
                for (_, glock) in batch {
                    if node
                        .until(WaitTopic::Glock(*glock), || !node.peek(*glock, |e| e.has_task))
                        .await
                        .is_err()
                    {
                        return;
                    }
                    if node.peek(*glock, |e: &GlockEntry| e.held.is_none() && e.requested.is_none()) {
                        node.drop_glock(*glock);
                    }
                }
            }
            node.glocks.borrow_mut().is_shrinking = false;
        });
    }
}
