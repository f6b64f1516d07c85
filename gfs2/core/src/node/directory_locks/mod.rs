//! Cluster-wide flock(2) locks on directories.
//!
//! FUSE has no lock request for directories, so the kernel grants these locks on its own. But a lock needs an open descriptor, and the
//! node sees every open and close. While a node has a directory open, it therefore has one of these:
//!
//! - The directory's [`Glock::Directory`], which only one node holds at a time and which stays cached for a while after the last close.
//! - A *guard*: an exclusive flock that the host holds in the local kernel, so that no local process gets a lock.
//!
//! A node that has the directory open places its guard before it releases the glock. The guard waits for local lock holders like any
//! other lock. An open waits for the glock, so that a non-blocking flock succeeds if no process holds a lock. If the holder reports that it
//! cannot release the glock, or does not reply, the open completes behind a guard instead. A guarded node requests the glock again
//! after a pause, so the glock rotates among the nodes that have the directory open.
//!
//! The glock has no shared mode, so shared locks on different nodes exclude each other. A shared mode would need a shared guard, and
//! that guard could never become exclusive again: a failed flock conversion drops the old lock, which would leave the node unguarded.

pub(crate) mod message;
mod restart;
mod state;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{Mono, NodeId};

use self::message::{NOTICES_MAX, Notice};
pub(crate) use self::restart::SavedDirectory;
use self::state::{Conditions, Directory, GlockState, Guard, Step};
use crate::fs::{Glock, GlockMode, IntMap};
use crate::node::cache::KernelCache;
use crate::node::context::MountContext;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::glocks::Glocks;
use crate::node::host::{GlockRequest, GuardEvent, LogLevel};
use crate::node::peer_restart::is_peer_restarting;

/// The pause before a guarded node requests the glock again.
const ROTATION_INTERVAL: Duration = Duration::from_millis(200);
/// With many guards, the pause is this long per guard, which limits the total rate of rotations.
const ROTATION_INTERVAL_PER_GUARD: Duration = Duration::from_millis(20);
/// Directories may take up one in this many of the cached glocks.
const CACHE_SHARE: usize = 8;
/// An unused glock stays cached for one to two times this period.
const IDLE_EXPIRY: Duration = Duration::from_secs(10);
/// The number of glocks that are dropped together, and the pause between such batches. Both keep the lock manager responsive.
const DROPS_MAX: usize = 1024;
const DROP_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct TrackedDirectory {
    state: Directory,
    /// When the state machine last ran.
    last_used: Mono,
    /// When the timer task must run the state machine.
    due: Option<Mono>,
    has_timer_task: bool,
}

#[derive(Debug, Default)]
struct DirectoryLockTable {
    directories: IntMap<FileId, TrackedDirectory>,
    /// The number of guards, including those that are being placed or removed.
    guards: u32,
    /// The table is not shrunk again until it has this many entries.
    shrink_at: usize,
    has_expiry_task: bool,
    unsent: BTreeSet<Notice>,
    /// A broadcast has not been delivered back to this node yet.
    is_sending: bool,
}

impl DirectoryLockTable {
    fn rotation_interval(&self) -> Duration {
        ROTATION_INTERVAL.max(ROTATION_INTERVAL_PER_GUARD * self.guards)
    }
}

/// The open directories of a node, and their glocks and guards.
pub struct DirectoryLocks {
    me: Weak<DirectoryLocks>,
    mount: Rc<MountContext>,
    glocks: Rc<Glocks>,
    cache: Rc<KernelCache>,
    table: RefCell<DirectoryLockTable>,
}

impl DirectoryLocks {
    pub(crate) fn new(mount: &Rc<MountContext>, glocks: &Rc<Glocks>, cache: &Rc<KernelCache>) -> Rc<Self> {
        Rc::new_cyclic(|me| DirectoryLocks {
            me: me.clone(),
            mount: Rc::clone(mount),
            glocks: Rc::clone(glocks),
            cache: Rc::clone(cache),
            table: RefCell::default(),
        })
    }

    fn with_directory<T>(&self, file: FileId, change: impl FnOnce(&mut TrackedDirectory) -> T) -> Option<T> {
        self.table.borrow_mut().directories.get_mut(&file).map(change)
    }

    /// Opens a directory, and returns its handle once no lock on that handle can conflict with a lock on another node.
    pub async fn open_directory(&self, file: FileId) -> Result<u64, NodeError> {
        let handle = self.mount.next_number();
        let topic = WaitTopic::Glock(Glock::Directory(file.0));
        self.mount.check_mounted()?;
        self.track_directory(file);
        self.with_directory(file, |d| d.state.waiting.insert(handle, self.mount.host.now()));
        self.advance_directory(file);

        let is_waiting =
            || self.with_directory(file, |d| d.state.waiting.contains_key(&handle)) == Some(true);
        let waited = self.mount.until(topic, || !is_waiting() || self.mount.is_killed()).await;
        if waited.is_ok() && self.with_directory(file, |d| d.state.open.contains(&handle)) == Some(true) {
            return Ok(handle);
        }

        self.close_directory(file, handle);
        waited?;
        Err(if self.mount.is_killed() { NodeError::Interrupted } else { NodeError::NoGuard })
    }

    /// Records that a handle is being used to list the directory, so its process is probably not about to lock it.
    pub fn note_directory_read(&self, file: FileId, handle: u64) {
        if self.with_directory(file, |d| d.state.note_read(handle, self.mount.host.now())) == Some(true) {
            self.advance_directory(file);
        }
    }

    /// Closes a handle. The kernel has already released its lock.
    pub fn close_directory(&self, file: FileId, handle: u64) {
        self.with_directory(file, |TrackedDirectory { state, .. }| {
            state.waiting.remove(&handle);
            state.fresh.remove(&handle);
            state.open.remove(&handle);
        });
        self.advance_directory(file);
    }

    /// Takes the glock of a directory that may be opened soon, unless another node has the glock or had it recently.
    pub fn prefetch_directory_glock(&self, file: FileId) {
        if self.mount.check_mounted().is_ok() && self.track_directory(file) {
            self.glocks.request_glock(Glock::Directory(file.0), GlockMode::Exclusive, GlockRequest::Try);
        }
    }

    fn directory_conditions(&self, file: FileId) -> Conditions {
        let glock = self.glocks.peek(Glock::Directory(file.0), |entry| match (entry.held, entry.requested) {
            _ if self.mount.check_mounted().is_err() => GlockState::Lost,
            _ if self.mount.is_suspended() => GlockState::Suspended,
            (Some(_), _) if entry.demote_request.is_some() => GlockState::Contended,
            (Some(_), _) => GlockState::Held,
            (None, Some((_, since))) => GlockState::Requested(since),
            (None, None) => GlockState::Released,
        });
        Conditions {
            now: self.mount.host.now(),
            glock,
            is_fence_pending: !self.mount.recovery.borrow().awaiting_fence.is_empty(),
            is_peer_restarting: is_peer_restarting(&self.mount),
            rotation_interval: self.table.borrow().rotation_interval(),
        }
    }

    /// Runs a directory's state machine after an event.
    pub(crate) fn advance_directory(&self, file: FileId) {
        let glock = Glock::Directory(file.0);
        // After an unmount, the requests that a new guard would send are not served.
        while !self.mount.is_closed() {
            let conditions = self.directory_conditions(file);
            let Some(step) = self.with_directory(file, |d| d.state.next_step(&conditions)) else { return };
            match step {
                Step::RequestGlock => self.glocks.request_uncached(glock, GlockMode::Exclusive),
                Step::ReleaseGlock => {
                    self.mount.counts.borrow_mut().releases += 1;
                    self.glocks.drop_glock(glock);
                }
                Step::PlaceGuard => {
                    self.table.borrow_mut().guards += 1;
                    let formal = self.cache.update_referenced(file, |inode| inode.formal).unwrap_or_default();
                    self.mount.host.place_guard(file, formal);
                }
                Step::RemoveGuard => self.mount.host.remove_guard(file),
                Step::Query => self.send_notices([Notice::Query(file.0)]),
                Step::Wait(due) => return self.schedule_directory(file, conditions.now, due),
            }
        }
    }

    fn schedule_directory(&self, file: FileId, now: Mono, due: Mono) {
        let topic = WaitTopic::Glock(Glock::Directory(file.0));
        self.mount.tasks.wake(topic);

        let needs_task = self.with_directory(file, |d| {
            d.last_used = now;
            d.due = (due != Mono::NEVER).then_some(due);
            d.due.is_some() && !std::mem::replace(&mut d.has_timer_task, true)
        });
        if needs_task != Some(true) {
            return;
        }

        self.mount.start(&self.me, async move |this| {
            let current = || this.with_directory(file, |d| d.due).flatten();
            while let Some(due) = current() {
                if !this
                    .mount
                    .tasks
                    .until(topic, (due, || this.mount.host.now()), || current() != Some(due))
                    .await
                {
                    this.with_directory(file, |d| d.due = None);
                    this.advance_directory(file);
                }
            }

            this.with_directory(file, |d| d.has_timer_task = false);
        });
    }

    /// Guards all open directories, because the mount has withdrawn and is about to lose its glocks.
    pub(crate) fn guard_open_directories(&self) {
        let files: Vec<FileId> = self.table.borrow().directories.keys().copied().collect();
        for file in files {
            self.advance_directory(file);
        }
    }

    pub(crate) fn handle_guard_event(&self, file: FileId, event: GuardEvent) {
        let now = self.mount.host.now();
        let interval = self.table.borrow().rotation_interval();
        let is_gone = self.with_directory(file, |TrackedDirectory { state, .. }| {
            match event {
                GuardEvent::Blocked => (state.guard, state.guard_retry_at) = (Guard::Blocked, None),
                GuardEvent::Placed => (state.guard, state.guard_retry_at) = (Guard::Placed, None),
                GuardEvent::Removed => state.guard_removed(now, interval),
                GuardEvent::Failed(reason) => {
                    if state.guard_retry_at.is_none() {
                        let inode = file.block();
                        let line = format!(
                            "cannot block local flock calls on directory inode {inode}: {reason}; \
                             opening the directory may fail while another node has it open"
                        );

                        self.mount.log(LogLevel::Warning, line);
                    }
                    state.guard_failed(now);
                }
            }
            state.guard == Guard::Absent
        });

        self.table.borrow_mut().guards -= u32::from(is_gone == Some(true));
        self.advance_directory(file);
    }

    /// Broadcasts notices, one message at a time. Drops those that do not fit, because a waiting node repeats its query.
    fn send_notices(&self, notices: impl IntoIterator<Item = Notice>) {
        let table = &mut *self.table.borrow_mut();
        let free = NOTICES_MAX - table.unsent.len();
        table.unsent.extend(notices.into_iter().take(free));

        if !table.unsent.is_empty() && !table.is_sending && self.mount.check_mounted().is_ok() {
            table.is_sending = true;
            self.mount.host.broadcast(message::encode(&Vec::from_iter(std::mem::take(&mut table.unsent))));
        }
    }

    pub(crate) fn handle_directory_notices(&self, from: NodeId, notices: Vec<Notice>) {
        if Some(from) == self.mount.settings.node {
            self.table.borrow_mut().is_sending = false;
            return self.send_notices([]);
        }

        let mut replies = Vec::new();
        for notice in notices {
            match notice {
                Notice::Query(file) => {
                    let is_held = self.glocks.peek(Glock::Directory(file), |entry| entry.held.is_some());
                    if is_held && self.with_directory(FileId(file), |d| d.state.is_pinned()) == Some(true) {
                        replies.push(Notice::Pinned(file));
                    }
                }
                Notice::Pinned(file) => {
                    self.with_directory(FileId(file), |d| d.state.is_locked_elsewhere = true);
                    self.advance_directory(FileId(file));
                }
            }
        }

        self.send_notices(replies);
    }

    /// Drops up to `count` idle directories and their glocks, least recently used first. Keeps those that were used after `used_by`.
    /// Returns how many it dropped.
    fn drop_idle_directories(&self, count: usize, used_by: Mono) -> usize {
        let directories = &mut self.table.borrow_mut().directories;
        let is_droppable = |(file, d): &(&FileId, &TrackedDirectory)| {
            let is_requested =
                || self.glocks.peek(Glock::Directory(file.0), |entry| entry.requested.is_some());
            d.last_used <= used_by && d.state.is_idle() && !d.has_timer_task && !is_requested()
        };

        let mut oldest: Vec<_> =
            directories.iter().filter(is_droppable).map(|(file, d)| (d.last_used, *file)).collect();
        oldest.sort_unstable();
        oldest.truncate(count);

        for (_, file) in &oldest {
            directories.remove(file);
            self.glocks.drop_glock(Glock::Directory(file.0));
        }
        oldest.len()
    }

    /// Starts tracking a directory, and keeps the table within its limit. Returns false if the directory is already tracked.
    fn track_directory(&self, file: FileId) -> bool {
        if self.with_directory(file, |_| ()).is_some() {
            return false;
        }

        let limit = self.mount.settings.glocks / CACHE_SHARE;
        let (len, shrink_at) = {
            let table = self.table.borrow();
            (table.directories.len(), table.shrink_at)
        };

        if len >= limit.max(shrink_at) {
            let batch = (limit / 8).clamp(1, DROPS_MAX);
            let dropped = self.drop_idle_directories(len - limit + batch, Mono::NEVER);
            self.table.borrow_mut().shrink_at = len - dropped + batch;
        }

        let table = &mut *self.table.borrow_mut();
        table.directories.insert(
            file,
            TrackedDirectory { last_used: self.mount.host.now(), ..TrackedDirectory::default() },
        );

        if !std::mem::replace(&mut table.has_expiry_task, true) {
            // This fails only if the mount has ended, which releases all glocks.
            self.mount.start(&self.me, async |this| _ = this.expire_directories().await);
        }
        true
    }

    /// Drops unused glocks until no directory is tracked. Another node can prefetch a free glock, but must wait for a cached one.
    async fn expire_directories(&self) -> Result<(), NodeError> {
        while !self.table.borrow().directories.is_empty() {
            let started_at = self.mount.host.now();
            self.mount.sleep(IDLE_EXPIRY).await?;

            while self.drop_idle_directories(DROPS_MAX, started_at) == DROPS_MAX {
                self.mount.sleep(DROP_PAUSE).await?;
            }
        }

        self.table.borrow_mut().has_expiry_task = false;
        Ok(())
    }

    /// Whether a closed directory still has a guard. That guard keeps the kernel from ending the mount until it has been removed.
    pub fn has_leftover_guard(&self) -> bool {
        let is_leftover = |d: &TrackedDirectory| {
            d.state.guard != Guard::Absent && d.state.open.is_empty() && d.state.waiting.is_empty()
        };
        self.mount.check_mounted().is_ok() && self.table.borrow().directories.values().any(is_leftover)
    }
}
