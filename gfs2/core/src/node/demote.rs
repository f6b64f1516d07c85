//! Demotes a glock for another node.
//!
//! ```text
//!   wanted ─▶ minimum hold time ─▶ drain operations ─▶ block further use ─▶ kernel caches ─▶ journal ─▶ lock manager
//! ```

use std::rc::{Rc, Weak};
use std::time::Duration;

use crate::fs::{Glock, GlockMode};
use crate::node::accounting::Accounting;
use crate::node::cache::KernelCache;
use crate::node::context::MountContext;
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::file_locks::FileLocks;
use crate::node::glocks::{GlockEntry, Glocks};
use crate::node::growth::Growth;
use crate::node::journal::Journal;
use crate::node::orphans::Orphans;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// A glock that is unused for this long counts as idle.
const GLOCK_IDLE_TIME: Duration = Duration::from_micros(500);
/// A node extends its hold time to match how long it waited for the glock, up to this limit. Without the limit, two busy nodes would
/// hold the glock for longer and longer.
const WAIT_CREDIT_MAX: Duration = Duration::from_millis(20);
/// The upper limit of a glock's hold time. The hold time keeps a glock from bouncing between nodes.
const HOLD_TIME_MAX: Duration = Duration::from_millis(200);
/// A busy glock is held for twice as long as its demotion takes. That time doubles up to this many times while demotions keep
/// interrupting this node's work.
const HOLD_DOUBLINGS_MAX: u8 = 2;
/// How long a demotion waits for operations that have pinned the glock.
const PIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of glocks that are dropped concurrently when there are too many.
const CONCURRENT_DROPS_MAX: usize = 1024;

/// Releases glocks that other nodes want, or that exceed the limit.
pub(crate) struct Demotion {
    me: Weak<Demotion>,
    mount: Rc<MountContext>,
    disk: Rc<DiskIo>,
    journal: Rc<Journal>,
    glocks: Rc<Glocks>,
    cache: Rc<KernelCache>,
    growth: Rc<Growth>,
    orphans: Rc<Orphans>,
    file_locks: Rc<FileLocks>,
    accounting: Rc<Accounting>,
}

type LowerParts<'a> = (
    &'a Rc<MountContext>,
    &'a Rc<DiskIo>,
    &'a Rc<Journal>,
    &'a Rc<Glocks>,
    &'a Rc<KernelCache>,
    &'a Rc<Growth>,
);

impl Demotion {
    pub(crate) fn new(
        (mount, disk, journal, glocks, cache, growth): LowerParts<'_>,
        orphans: &Rc<Orphans>,
        file_locks: &Rc<FileLocks>,
        accounting: &Rc<Accounting>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| Demotion {
            me: me.clone(),
            mount: Rc::clone(mount),
            disk: Rc::clone(disk),
            journal: Rc::clone(journal),
            glocks: Rc::clone(glocks),
            cache: Rc::clone(cache),
            growth: Rc::clone(growth),
            orphans: Rc::clone(orphans),
            file_locks: Rc::clone(file_locks),
            accounting: Rc::clone(accounting),
        })
    }

    /// Starts a demotion, because another node is waiting for the glock.
    pub(crate) fn handle_demote_request(&self, glock: Glock, mode: GlockMode) {
        if !self.glocks.record_demote_request(glock, mode) {
            return;
        }

        self.cache.shorten_dentry_leases(glock);
        self.mount.start(&self.me, async move |this| {
            // This fails only if the mount has ended, which releases all glocks.
            let _ = this.run_demotion(glock).await;
            this.glocks.end_demotion_task(glock);
        });
    }

    /// Releases a glock as if another node wanted it.
    pub(crate) async fn force_demote(&self, glock: Glock) -> Result<(), NodeError> {
        self.handle_demote_request(glock, GlockMode::Exclusive);
        self.await_demotion(glock).await
    }

    pub(crate) async fn await_demotion(&self, glock: Glock) -> Result<(), NodeError> {
        self.mount.until(WaitTopic::Glock(glock), || !self.glocks.peek(glock, |entry| entry.has_task)).await
    }

    /// Lets operations keep using a glock that another node wants, until the glock is idle or its hold time expires. If the other node
    /// wants it exclusively, first waits for the glock's cached directory entries to expire.
    async fn await_idle_or_hold_expiry(&self, glock: Glock) -> Result<(), NodeError> {
        let topic = WaitTopic::Glock(glock);
        let is_hold_expired = || self.glocks.peek(glock, |entry| entry.is_hold_expired);
        let GlockEntry { since, demotion_time, interruptions, last_wait, demote_request, .. } =
            self.glocks.peek(glock, GlockEntry::clone);
        if demote_request == Some(GlockMode::Exclusive) {
            self.mount.until_or_deadline(topic, self.cache.dentry_expiry(glock), is_hold_expired).await?;
        }

        let hold_time = (demotion_time * (2 << interruptions)).min(HOLD_TIME_MAX);
        let end = since + hold_time.max(last_wait.min(WAIT_CREDIT_MAX)).max(GLOCK_IDLE_TIME);

        // If the last pause was mistaken for the end of the work, wait for as long as that mistake costs.
        let idle_time = if interruptions > 0 { demotion_time.max(GLOCK_IDLE_TIME) } else { GLOCK_IDLE_TIME };
        let mut last_uses = None;

        loop {
            let uses = Some(self.mount.fs.borrow().uses(glock));
            let is_idle = std::mem::replace(&mut last_uses, uses) == uses
                && self.glocks.peek(glock, |entry| entry.pins == 0);
            let now = self.mount.host.now();
            if is_idle
                || now >= end
                || self.mount.until_or_deadline(topic, end.min(now + idle_time), is_hold_expired).await?
            {
                return Ok(());
            }
        }
    }

    async fn run_demotion(&self, glock: Glock) -> Result<(), NodeError> {
        let topic = WaitTopic::Glock(glock);
        while self.glocks.peek(glock, |entry| entry.demote_request.is_some()) {
            self.mount.until(topic, || !self.glocks.peek(glock, |entry| entry.is_sticky)).await?;

            // If the glock is still waiting for a journal replay, give operations a chance to use it first.
            let is_usable = || self.glocks.peek(glock, |entry| entry.is_usable);
            self.mount.until_or_deadline(topic, self.mount.host.now() + HOLD_TIME_MAX, is_usable).await?;
            self.await_idle_or_hold_expiry(glock).await?;
            self.glocks.entry(glock, |entry| entry.is_hold_expired = true);

            self.mount
                .until_or_deadline(topic, self.mount.host.now() + PIN_TIMEOUT, || {
                    self.glocks.peek(glock, |e| e.pins == 0)
                })
                .await?;

            self.await_release(glock).await?;
            let started_at = self.mount.host.now();
            let to = self.glocks.peek(glock, |entry| {
                entry.demote_request.filter(|mode| *mode == GlockMode::Shared && entry.is_usable)
            });

            self.mount.fs.borrow_mut().restrict(glock, to);
            if self.glocks.entry(glock, |entry| std::mem::replace(&mut entry.is_usable, to.is_some())) {
                self.flush_for_demote(glock, to).await?;
            }

            let now = self.mount.host.now();
            if to.is_none() {
                self.mount
                    .until_or_deadline(WaitTopic::Time, self.cache.dentry_expiry(glock), || false)
                    .await?;
                self.cache.record_release(glock);
                if is_enforced(SafetyRule::DropBlocks) {
                    self.mount.fs.borrow_mut().release_glock(glock);
                }
            }

            let value = self.glocks.unique_glock_value();
            self.glocks.entry(glock, |entry| {
                if entry.held == Some(GlockMode::Exclusive) {
                    entry.value.get_or_insert(value);
                }

                (entry.is_hold_expired, entry.migrations) =
                    (false, (entry.migrations.0.saturating_add(1), now));
                entry.demotion_time = now.since(started_at);
                entry.interruptions =
                    if entry.waiters > 0 { HOLD_DOUBLINGS_MAX.min(entry.interruptions + 1) } else { 0 };
            });

            self.glocks.demote_glock(glock, to);
            if let (Glock::Inode(at), None) = (glock, to) {
                self.cache.schedule_size_update(at);
            }

            self.mount.counts.borrow_mut().releases += 1;
            self.mount.tasks.wake(topic);
        }

        Ok(())
    }

    /// Waits until nothing prevents the release of a glock. The glock's hold time has already expired.
    async fn await_release(&self, glock: Glock) -> Result<(), NodeError> {
        let may_release = || self.glocks.peek(glock, |entry| entry.requested.is_none() && !entry.is_sticky);
        loop {
            self.mount.until(WaitTopic::Glock(glock), may_release).await?;
            if !self.cache.await_glock_holds(glock).await? {
                return self.mount.until(WaitTopic::Glock(glock), may_release).await;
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
                self.accounting.merge_before_freeze().await?;
                return self.journal.clean_journal().await;
            }
            Glock::Ranges(file) => return self.file_locks.publish_before_demote(FileId(file)).await,
            Glock::Inode(at) => {
                self.disk.await_data_io().await?;
                self.cache.invalidate_kernel_cache(at, to).await?;

                if to.is_none() {
                    self.growth.watch_sizes(at);
                    self.growth.watch_growth(at).await?;
                    self.orphans.take_open_glock(at).await?;
                    self.growth.await_size_watches(at).await?;
                }
            }
            // A discard of the group's free blocks may be in flight.
            Glock::Group(_) => self.disk.await_data_io().await?,
            _ => {}
        }

        let dirtied = self.mount.fs.borrow().dirtied(glock);
        if is_enforced(SafetyRule::WriteBack) {
            self.journal.checkpoint_through(dirtied).await
        } else {
            self.journal.commit().await
        }
    }

    /// Drops the oldest glocks in the background if there are too many.
    pub(crate) fn shrink_glock_cache(&self) {
        if let Some(oldest) = self.glocks.begin_shrinking() {
            self.mount.start(&self.me, async move |this| {
                // This fails only if the mount has ended, which releases all glocks.
                let _ = this.drop_glocks(&oldest).await;
                this.glocks.end_shrinking();
            });
        }
    }

    async fn drop_glocks(&self, glocks: &[Glock]) -> Result<(), NodeError> {
        for batch in glocks.chunks(CONCURRENT_DROPS_MAX) {
            for glock in batch {
                self.handle_demote_request(*glock, GlockMode::Exclusive);
            }

            for glock in batch {
                self.mount
                    .until(WaitTopic::Glock(*glock), || !self.glocks.peek(*glock, |entry| entry.has_task))
                    .await?;
                if self.glocks.peek(*glock, |entry| entry.held.is_none() && entry.requested.is_none()) {
                    self.glocks.drop_glock(*glock);
                }
            }
        }

        Ok(())
    }
}
