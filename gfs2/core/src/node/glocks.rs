//! The glocks that this node holds or waits for, and how it acquires them.
//!
//! A granted glock stays cached until another node wants it, or until the node has too many.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use base::Mono;

use crate::fs::{FileSystem, Glock, GlockMode, IntMap, OpResult};
use crate::node::context::MountContext;
use crate::node::dentry_leases::DentryLeases;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::host::{GlockRequest, GlockValue, LogLevel};
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// A wait longer than this is logged.
const SLOW_WAIT_THRESHOLD: Duration = Duration::from_secs(10);
/// For this long after a glock has moved to another node, it is not used for optimizations such as prefetching.
const CONTENTION_WINDOW: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub(crate) struct GlockEntry {
    /// The mode granted by the lock manager.
    pub held: Option<GlockMode>,
    /// Operations may use the glock, because none of the blocks that it protects are waiting for a journal replay.
    pub is_usable: bool,
    /// The pending request's mode, and when it was sent.
    pub requested: Option<(GlockMode, Mono)>,
    /// The mode that another node is waiting for.
    pub demote_request: Option<GlockMode>,
    /// A task is handling the demotion.
    pub has_task: bool,
    /// The hold time has expired. Operations that have not started must wait for the next grant.
    pub is_hold_expired: bool,
    /// The kernel is writing back the file's pages before the glock is released.
    pub is_writing_back: bool,
    /// The glock is kept even if another node wants it.
    pub is_sticky: bool,
    /// The number of operations that have the glock and are waiting for something else.
    pub pins: u32,
    /// The number of operations that are waiting for the glock.
    pub waiters: u32,
    /// The number of drop requests in flight.
    pub drops: u32,
    /// When the glock was granted.
    pub since: Mono,
    /// How long the glock's last demotion took.
    pub demotion_time: Duration,
    /// How many demotions in a row have made this node's operations wait.
    pub interruptions: u8,
    /// How long the node waited for the last grant. A longer wait extends the minimum hold time.
    pub last_wait: Duration,
    /// How often the glock has moved to another node, and when it last did.
    pub migrations: (u32, Mono),
    /// The kernel's cached directory entries that depend on this glock.
    pub dentry_leases: DentryLeases,
    /// When the node last released the glock completely.
    pub released_at: Option<Mono>,
    /// For this long after `released_at`, the kernel caches no entries under the glock.
    pub dentry_pause: Duration,
    pub value: Option<GlockValue>,
    /// Changes whenever the glock's inode may have been freed.
    pub era: u64,
}

#[derive(Debug, Default)]
struct GlockTable {
    entries: IntMap<Glock, GlockEntry>,
    /// A task is dropping glocks because there are too many.
    is_shrinking: bool,
    /// An operation has requested a glock since the table was last shrunk. Otherwise, another attempt would achieve nothing.
    has_grown: bool,
}

/// Whether the glock stays cached after use, until another node wants it. Other glocks are acquired and released explicitly.
pub(crate) fn is_cached(glock: Glock) -> bool {
    matches!(glock, Glock::Inode(_) | Glock::Group(_) | Glock::Freeze | Glock::Owners | Glock::Ranges(_))
}

/// The glocks that one operation has pinned while it waits for more. A demotion waits only a limited time for a pinned glock.
pub(crate) struct PinnedGlocks<'a> {
    glocks: &'a Glocks,
    pinned: Vec<Glock>,
}

impl<'a> PinnedGlocks<'a> {
    pub fn new(glocks: &'a Glocks) -> Self {
        PinnedGlocks { glocks, pinned: Vec::new() }
    }

    pub fn add(&mut self, glock: Glock) {
        let mut glocks = self.glocks.table.borrow_mut();
        if let Some(entry) =
            glocks.entries.get_mut(&glock).filter(|e| !e.is_hold_expired && !self.pinned.contains(&glock))
        {
            entry.pins += 1;
            self.pinned.push(glock);
        }
    }

    /// Unpins `first` and all glocks that sort after it.
    fn unpin_from(&mut self, first: Glock) {
        for glock in self.pinned.extract_if(.., |glock| *glock >= first) {
            self.glocks.entry(glock, |entry| entry.pins -= 1);
            if self.glocks.peek(glock, |entry| entry.has_task) {
                self.glocks.mount.tasks.wake(WaitTopic::Glock(glock));
            }
        }
    }

    pub fn clear(&mut self) {
        self.unpin_from(Glock::Control);
    }
}

impl Drop for PinnedGlocks<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The status of a glock on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GlockView {
    /// The glock.
    pub glock: Glock,
    /// The mode that the node holds, and for how long it has held it.
    pub held: Option<(GlockMode, Duration)>,
    /// The mode that the node is waiting for, and for how long it has waited.
    pub requested: Option<(GlockMode, Duration)>,
    /// The mode that another node is waiting for.
    pub demote_request: Option<GlockMode>,
    /// The number of operations that are waiting for the glock.
    pub waiters: u32,
    /// How often the node has released the glock.
    pub releases: u32,
}

/// The glocks of a node.
pub struct Glocks {
    mount: Rc<MountContext>,
    table: RefCell<GlockTable>,
}

impl Glocks {
    pub(crate) fn new(mount: &Rc<MountContext>) -> Rc<Self> {
        Rc::new(Glocks { mount: Rc::clone(mount), table: RefCell::default() })
    }

    /// Modifies a glock's entry, creating it if necessary.
    pub(crate) fn entry<T>(&self, glock: Glock, change: impl FnOnce(&mut GlockEntry) -> T) -> T {
        change(self.table.borrow_mut().entries.entry(glock).or_default())
    }

    /// Reads a glock's entry, or a default entry if there is none.
    pub(crate) fn peek<T>(&self, glock: Glock, read: impl FnOnce(&GlockEntry) -> T) -> T {
        match self.table.borrow().entries.get(&glock) {
            Some(entry) => read(entry),
            None => read(&GlockEntry::default()),
        }
    }

    pub(crate) fn request_glock(
        &self,
        glock: Glock,
        mode: GlockMode,
        make_request: fn(Glock, GlockMode) -> GlockRequest,
    ) {
        self.entry(glock, |entry| entry.requested = Some((mode, self.mount.host.now())));
        self.mount.counts.borrow_mut().requests += 1;
        self.mount.host.request_glock(make_request(glock, mode));
    }

    /// Requests a glock, unless a request is in flight or the glock is being demoted. Returns whether operations can use it now.
    pub(crate) fn request(&self, glock: Glock, mode: GlockMode) -> bool {
        let GlockEntry { held, requested, is_usable, is_hold_expired, .. } =
            self.peek(glock, GlockEntry::clone);
        if held < Some(mode) && requested.is_none() && !is_hold_expired {
            self.table.borrow_mut().has_grown = true;

            // Upgrade with a try request. If two nodes held the glock shared and both waited for an upgrade, they would deadlock.
            self.request_glock(
                glock,
                mode,
                if held.is_some() { GlockRequest::Try } else { GlockRequest::Acquire },
            );
        }

        held >= Some(mode) && is_usable && !is_hold_expired
    }

    /// Prefetches the glocks that the next new inodes will need.
    pub(crate) fn prefetch_spare_glocks(&self) {
        let spares = self.mount.fs.borrow_mut().take_prefetch_glocks();
        for glock in spares.iter().filter(|glock| self.peek(**glock, |entry| entry.held.is_none())) {
            self.request(*glock, GlockMode::Exclusive);
        }
    }

    /// Whether another node wants the glock, or wanted it recently.
    pub(crate) fn is_contended(&self, glock: Glock, now: Mono) -> bool {
        self.peek(glock, |entry| {
            entry.demote_request.is_some()
                || entry.migrations.0 > 0 && now.since(entry.migrations.1) < CONTENTION_WINDOW
        })
    }

    /// Waits for a glock, unless the task is killed.
    pub(crate) async fn acquire(
        &self,
        pins: &mut PinnedGlocks<'_>,
        glock: Glock,
        mode: GlockMode,
        writeback_glock: Option<Glock>,
    ) -> Result<(), NodeError> {
        pins.unpin_from(glock);
        let started_at = self.mount.host.now();
        self.entry(glock, |entry| entry.waiters += 1);

        let is_ready = || {
            self.request(glock, mode)
                || self.mount.is_killed()
                || writeback_glock == Some(glock) && self.peek(glock, |e| e.is_writing_back)
        };

        let mut waited = self
            .mount
            .until_or_deadline(WaitTopic::Glock(glock), started_at + SLOW_WAIT_THRESHOLD, is_ready)
            .await;
        if waited == Ok(false) {
            let cause =
                self.blocked_by().unwrap_or_else(|| "run `gfs2_tool glock holders` to see its holder".into());
            self.mount.log(
                LogLevel::Warning,
                format!("still waiting for glock {glock} after {} s: {cause}", SLOW_WAIT_THRESHOLD.as_secs()),
            );

            waited = self.mount.until_or_deadline(WaitTopic::Glock(glock), Mono::NEVER, is_ready).await;
        }

        self.entry(glock, |entry| entry.waiters -= 1);
        self.mount.counts.borrow_mut().wait_times.record(self.mount.host.now().since(started_at));
        pins.add(glock);

        waited.map(drop)
    }

    /// Runs an operation. If `glock` is being released and the kernel is writing back its pages, the operation may still use that
    /// glock.
    pub(crate) fn with_writeback_glock<T>(
        &self,
        glock: Option<Glock>,
        operation: impl FnOnce(&mut FileSystem) -> OpResult<T>,
    ) -> OpResult<T> {
        let fs = &mut *self.mount.fs.borrow_mut();
        let Some(glock) = glock.filter(|glock| self.peek(*glock, |entry| entry.is_writing_back)) else {
            return operation(fs);
        };

        let previous_mode = fs.granted_mode(glock);
        fs.grant(glock, GlockMode::Exclusive, fs.era(glock));

        let result = operation(fs);
        fs.restrict(glock, previous_mode);
        result
    }

    pub(crate) fn handle_glock_granted(&self, glock: Glock, mode: GlockMode, value: Option<GlockValue>) {
        let now = self.mount.host.now();
        let era = self.mount.next_number();
        let was_usable = self.entry(glock, |entry| {
            if entry.held.is_none() {
                if value.is_none() || value != entry.value {
                    entry.era = era;
                }
                entry.value = value;
            }

            entry.last_wait = entry.requested.map_or(Duration::ZERO, |(_, since)| now.since(since));
            entry.held = Some(mode);
            entry.requested = None;
            entry.since = now;

            entry.is_usable
        });

        if was_usable
            || !self.mount.recovery.borrow().blocks_grants()
            || matches!(glock, Glock::Ranges(_))
            || !is_enforced(SafetyRule::Barrier)
        {
            self.mark_usable(glock);
        }

        self.mount.tasks.wake(WaitTopic::Glock(glock));
    }

    /// Lets operations use a glock that has been granted.
    pub(crate) fn mark_usable(&self, glock: Glock) {
        let GlockEntry { held: Some(mode), era, .. } = self.peek(glock, GlockEntry::clone) else { return };
        if is_cached(glock) {
            self.entry(glock, |entry| (entry.is_usable, entry.since) = (true, self.mount.host.now()));
            self.mount.fs.borrow_mut().grant(glock, mode, era);
        }

        self.mount.tasks.wake(WaitTopic::Glock(glock));
    }

    pub(crate) fn handle_glock_dropped(&self, glock: Glock) {
        let mut glocks = self.table.borrow_mut();
        let Some(entry) = glocks.entries.get_mut(&glock) else { return };
        entry.drops = entry.drops.saturating_sub(1);

        let is_idle = entry.drops + entry.pins + entry.waiters == 0 && !entry.has_task;
        if is_idle && entry.held.is_none() && entry.requested.is_none() {
            glocks.entries.remove(&glock);
        }

        self.mount.tasks.wake(WaitTopic::Glock(glock));
    }

    /// Acquires an uncached glock. `make_request` selects a waiting request or a try request. Returns whether it is held.
    pub(crate) async fn acquire_glock(
        &self,
        glock: Glock,
        mode: GlockMode,
        make_request: fn(Glock, GlockMode) -> GlockRequest,
    ) -> Result<bool, NodeError> {
        self.mount
            .until(WaitTopic::Glock(glock), || self.peek(glock, |entry| entry.requested.is_none()))
            .await?;
        if self.peek(glock, |entry| entry.held < Some(mode)) {
            self.request_glock(glock, mode, make_request);
            self.mount
                .until(WaitTopic::Glock(glock), || self.peek(glock, |entry| entry.requested.is_none()))
                .await?;
        }

        let is_held = self.peek(glock, |entry| entry.held >= Some(mode));
        if !is_held {
            self.handle_glock_dropped(glock);
        }
        Ok(is_held)
    }

    /// Requests an uncached glock, even if the mount is withdrawn.
    pub(crate) fn request_uncached(&self, glock: Glock, mode: GlockMode) {
        self.request_glock(glock, mode, GlockRequest::Acquire);
    }

    /// Demotes a glock at the lock manager.
    pub(crate) fn demote_glock(&self, glock: Glock, to: Option<GlockMode>) {
        let value = self.entry(glock, |entry| {
            let was_exclusive = entry.held == Some(GlockMode::Exclusive);
            entry.held = to;
            entry.demote_request.take_if(|wanted| {
                to.is_none() || *wanted == GlockMode::Shared || !is_enforced(SafetyRule::KeepDemoteRequest)
            });
            entry.is_usable &= to.is_some();

            entry.value.filter(|_| was_exclusive)
        });
        self.mount.host.request_glock(GlockRequest::Lower(glock, to, value));
    }

    /// Unlocks a glock completely, without keeping an NL lock for its value.
    pub(crate) fn drop_glock(&self, glock: Glock) {
        self.entry(glock, |entry| {
            entry.held = None;
            entry.demote_request = None;
            entry.value = None;
            entry.is_usable = false;
            entry.drops += 1;
        });
        self.mount.host.request_glock(GlockRequest::Drop(glock));
    }

    /// Like `drop_glock`, but returns only when other nodes can acquire the glock.
    pub(crate) async fn release_glock(&self, glock: Glock) -> Result<(), NodeError> {
        self.drop_glock(glock);
        self.mount.until(WaitTopic::Glock(glock), || self.peek(glock, |entry| entry.drops == 0)).await
    }

    /// Changes the value block of an exclusively held glock after its inode was freed. Nodes that still reference the inode then check
    /// the bitmap.
    pub(crate) fn mark_freed_in_lvb(&self, glock: Glock) {
        if self.mount.is_shared() && is_enforced(SafetyRule::SignalFreed) {
            let value = self.unique_glock_value();
            let era = self.mount.next_number();
            self.entry(glock, |entry| (entry.value, entry.era) = (Some(value), era));
            self.mark_usable(glock);
        }
    }

    /// A unique glock value, made of a version, the time, a counter and the node ID.
    pub(crate) fn unique_glock_value(&self) -> GlockValue {
        let mut value = [0; 32];
        let time = self.mount.host.time();
        value[0] = 1;
        value[24..28].copy_from_slice(&self.mount.settings.node.map_or(0, |node| node.0).to_be_bytes());
        value[4..8].copy_from_slice(&time.1.to_be_bytes());
        value[8..16].copy_from_slice(&time.0.to_be_bytes());
        value[16..24].copy_from_slice(&self.mount.next_number().to_be_bytes());
        value
    }

    /// Returns whether the glock must now be released, because its upgrade was refused.
    pub(crate) fn handle_glock_refused(&self, glock: Glock) -> bool {
        self.mount.tasks.wake(WaitTopic::Glock(glock));
        self.entry(glock, |entry| {
            let was_upgrade = entry.held.is_some() && is_cached(glock);
            entry.requested = None;
            entry.is_hold_expired |= was_upgrade;
            was_upgrade
        })
    }

    /// Records that another node is waiting for a glock. Returns whether the caller must start a task that gives way, and that ends
    /// with [`Glocks::end_demotion_task`].
    pub(crate) fn record_demote_request(&self, glock: Glock, mode: GlockMode) -> bool {
        if !self.peek(glock, |entry| entry.held.is_some_and(|held| held.max(mode) == GlockMode::Exclusive)) {
            return false;
        }

        self.mount.tasks.wake(WaitTopic::Glock(glock));
        self.entry(glock, |entry| {
            entry.demote_request = entry.demote_request.max(Some(mode));
            (is_cached(glock) || glock == Glock::Live) && !std::mem::replace(&mut entry.has_task, true)
        })
    }

    pub(crate) fn end_demotion_task(&self, glock: Glock) {
        self.entry(glock, |entry| entry.has_task = false);
        self.mount.tasks.wake(WaitTopic::Glock(glock));
    }

    /// If there are too many glocks, returns the oldest ones, which the caller drops before [`Glocks::end_shrinking`].
    pub(crate) fn begin_shrinking(&self) -> Option<Vec<Glock>> {
        let table = &mut *self.table.borrow_mut();
        let is_too_large = table.has_grown && table.entries.len() > self.mount.settings.glocks;
        if !is_too_large || std::mem::replace(&mut table.is_shrinking, true) {
            return None;
        }

        let droppable =
            table.entries.iter().filter(|(glock, _)| matches!(glock, Glock::Inode(_) | Glock::Ranges(_)));
        let mut oldest: Vec<_> = droppable.map(|(glock, entry)| (entry.since, *glock)).collect();
        oldest.sort_unstable();
        oldest.truncate(table.entries.len() - self.mount.settings.glocks / 8 * 7);

        Some(oldest.into_iter().map(|(_, glock)| glock).collect())
    }

    pub(crate) fn end_shrinking(&self) {
        let table = &mut *self.table.borrow_mut();
        table.is_shrinking = false;
        table.has_grown = false;
    }

    /// The glocks that `is_wanted` accepts, in no particular order.
    pub(crate) fn matching(&self, is_wanted: impl Fn(Glock, &GlockEntry) -> bool) -> Vec<Glock> {
        let table = self.table.borrow();
        table
            .entries
            .iter()
            .filter(|(glock, entry)| is_wanted(**glock, entry))
            .map(|(glock, _)| *glock)
            .collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.table.borrow().entries.len()
    }

    /// Describes what prevents requested glocks from being granted, other than their current holders.
    pub fn blocked_by(&self) -> Option<String> {
        let recovery = self.mount.recovery.borrow();
        let now = self.mount.host.now();
        let describe = |(node, since): &(_, _)| {
            format!("node {node}, which failed {} s ago", now.since(*since).as_secs())
        };
        let unfenced: Vec<String> = recovery.awaiting_fence.iter().map(describe).collect();

        Some(match recovery.recovering_journal {
            _ if self.mount.is_shared()
                && self.mount.check_mounted().is_ok()
                && !self.mount.host.has_lease() =>
            {
                "quorum: this node has no valid lease (`cman_tool status`)".into()
            }
            _ if !unfenced.is_empty() => {
                format!("the fencing of {} (`fence_tool ls`)", unfenced.join(", and of "))
            }
            Some(jid) => format!("the replay of journal {jid}"),
            None if recovery.blocks_grants() => {
                let seconds = now.since(recovery.since).as_secs();
                format!(
                    "another node that has been checking journals or adding resource groups for {seconds} s"
                )
            }
            None if self.peek(Glock::Freeze, |entry| entry.waiters > 0) => {
                "a thaw (`gfs2_tool unfreeze`)".into()
            }
            None => return None,
        })
    }

    /// The age of the oldest glock request that an operation waits for. Waiting for a thaw does not count.
    pub fn longest_glock_wait(&self) -> Option<Duration> {
        let glocks = self.table.borrow();
        let awaited =
            glocks.entries.iter().filter(|(glock, entry)| entry.waiters > 0 && **glock != Glock::Freeze);
        awaited
            .filter_map(|(_, entry)| entry.requested)
            .map(|(_, since)| self.mount.host.now().since(since))
            .max()
    }

    /// The glocks that `predicate` accepts, sorted.
    pub fn views(&self, predicate: impl Fn(&GlockView) -> bool) -> Vec<GlockView> {
        let now = self.mount.host.now();
        let view = |(glock, entry): (&Glock, &GlockEntry)| GlockView {
            glock: *glock,
            held: entry.held.map(|mode| (mode, now.since(entry.since))),
            requested: entry.requested.map(|(mode, since)| (mode, now.since(since))),
            demote_request: entry.demote_request,
            waiters: entry.waiters,
            releases: entry.migrations.0,
        };

        let mut all: Vec<GlockView> =
            self.table.borrow().entries.iter().map(view).filter(predicate).collect();
        all.sort_by_key(|view| view.glock);
        all
    }
}
