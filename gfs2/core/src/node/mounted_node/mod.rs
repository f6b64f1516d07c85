//! The node: its parts, the events that it distributes to them, and the operations that users request.

mod files;
mod mount;
pub(crate) mod namespace;
pub(crate) mod restart;
pub(crate) mod status;
mod xattr;

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{Mono, NodeId};
use block::{Channel, Pool};
use gfs2_formats::journal::SystemFiles;

use crate::fs::{Glock, GlockMode};
use crate::node::accounting::Accounting;
use crate::node::admin::Admin;
use crate::node::cache::KernelCache;
use crate::node::context::MountContext;
use crate::node::demote::Demotion;
use crate::node::directory_locks::DirectoryLocks;
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::file_io::FileIo;
use crate::node::file_locks::FileLocks;
use crate::node::glocks::Glocks;
use crate::node::growth::{Growth, GrowthMessage};
use crate::node::host::{NodeEvent, NodeHost};
use crate::node::journal::Journal;
use crate::node::operations::Operations;
use crate::node::options::{Atime, NodeOptions};
use crate::node::orphans::Orphans;
use crate::node::permissions::Permissions;
use crate::node::read_ahead::ReadAhead;
use crate::node::recovery::Recovery;

/// One node's mount of a file system. Each part uses only the parts that are listed before it.
pub struct Node {
    me: Weak<Node>,
    pub(crate) mount: Rc<MountContext>,
    pub(crate) disk: Rc<DiskIo>,
    journal: Rc<Journal>,
    /// The glocks that the node holds or waits for.
    pub glocks: Rc<Glocks>,
    pub(crate) operations: Rc<Operations>,
    /// What the kernel caches.
    pub cache: Rc<KernelCache>,
    read_ahead: Rc<ReadAhead>,
    pub(crate) growth: Rc<Growth>,
    /// Reads and writes.
    pub io: Rc<FileIo>,
    orphans: Rc<Orphans>,
    /// fcntl(2) and flock(2) locks on files.
    pub file_locks: Rc<FileLocks>,
    /// flock(2) locks on directories.
    pub directory_locks: Rc<DirectoryLocks>,
    /// This node's statfs and quota changes.
    pub accounting: Rc<Accounting>,
    demotion: Rc<Demotion>,
    recovery: Rc<Recovery>,
    /// Freezing, growing, trimming and quotas.
    pub admin: Rc<Admin>,
    permissions: Permissions,
    /// When access times are updated for files, and for directories. See [`Node::set_atime`].
    atime: Cell<(Atime, Atime)>,
}

impl Node {
    /// Creates a node for the file system that `system` describes. Call [`Node::mount`] next.
    pub fn new(
        host: Rc<dyn NodeHost>,
        (channel, pool, sector): (Rc<dyn Channel>, Pool, u32),
        system: SystemFiles,
        settings: NodeOptions,
    ) -> Rc<Node> {
        let atime = settings.atime;
        let skips_directories = settings.skips_directory_atime;

        let node = Rc::new_cyclic(|me: &Weak<Node>| {
            let ending = me.clone();
            let mount = MountContext::new(host, system, settings, move || {
                if let Some(ended) = ending.upgrade() {
                    ended.leave();
                }
            });

            let disk = DiskIo::new(&mount, channel, pool, sector.into());
            let journal = Journal::new(&mount, &disk);
            let glocks = Glocks::new(&mount);
            let operations = Operations::new(&mount, &disk, &journal, &glocks);
            let cache = KernelCache::new(&mount, &disk, &glocks, &operations);

            let read_ahead = ReadAhead::new(&mount, &disk, &glocks, &cache);
            let growth = Growth::new(&mount, &glocks, &cache);
            let io = FileIo::new(&mount, &disk, &journal, &glocks, &operations, &cache, &growth);
            let orphans = Orphans::new(&mount, &disk, &glocks, &operations, &cache);
            let file_locks = FileLocks::new(&mount, &glocks, &operations);
            let directory_locks = DirectoryLocks::new(&mount, &glocks, &cache);

            let accounting = Accounting::new(&mount, &journal, &glocks, &operations);
            let demotion = Demotion::new(
                (&mount, &disk, &journal, &glocks, &cache, &growth),
                &orphans,
                &file_locks,
                &accounting,
            );
            let recovery = Recovery::new(
                (&mount, &disk, &journal, &glocks, &operations, &growth),
                &orphans,
                &file_locks,
                &demotion,
            );
            let admin = Admin::new(&mount, &disk, &journal, &glocks, &operations, &accounting, &recovery);

            Node {
                me: me.clone(),
                permissions: Permissions { is_shared: mount.is_shared() },
                mount,
                disk,
                journal,
                glocks,
                operations,
                cache,
                read_ahead,
                growth,
                io,
                orphans,
                file_locks,
                directory_locks,
                accounting,
                demotion,
                recovery,
                admin,
                atime: Cell::default(),
            }
        });

        node.set_atime(atime, skips_directories);
        node
    }

    /// Whether every read must update the access time.
    pub fn has_strict_atime(&self) -> bool {
        self.atime.get().0 == Atime::Always && !self.mount.is_read_only.get()
    }

    /// Whether no read updates an access time.
    pub fn never_updates_atime(&self) -> bool {
        self.atime.get().0 == Atime::Never
    }

    /// Changes when access times are updated. A remount to read-only passes [`Atime::Never`].
    pub fn set_atime(&self, atime: Atime, skips_directories: bool) {
        self.atime.set((atime, if skips_directories { Atime::Never } else { atime }));
    }

    /// Makes the node commit each change before it replies, as with `sync`. The host sets this while it would not notice syncfs(2).
    pub fn set_write_through(&self, is_write_through: bool) {
        self.mount.is_write_through.set(is_write_through);
    }

    /// Whether changes wait for a thaw.
    pub fn is_frozen(&self) -> bool {
        self.mount.is_frozen.get()
    }

    /// Adds a task, which starts at the next [`Node::run`], and returns its number. Operations must be awaited only in such
    /// tasks, and always to completion.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> u64 {
        self.mount.tasks.spawn(task)
    }

    /// Whether a task is still running.
    pub fn has_task(&self, task: u64) -> bool {
        self.mount.tasks.has_task(task)
    }

    /// Stops a task from waiting for a glock, a thaw or quorum, unless it has already changed something. Its operation fails with
    /// [`NodeError::Interrupted`].
    pub fn kill(&self, task: u64) {
        self.mount.tasks.kill(task);
    }

    /// Runs all tasks that are ready. Returns whether there were any.
    pub fn run(&self) -> bool {
        self.demotion.shrink_glock_cache();
        self.mount.tasks.run(self.mount.host.now())
    }

    /// The latest time at which [`Node::run`] must be called again.
    pub fn deadline(&self) -> Mono {
        self.mount.tasks.deadline()
    }

    /// Drops all tasks, because the node will not run again.
    pub fn abandon(&self) {
        self.mount.tasks.clear();
    }

    /// The mount options.
    pub fn settings(&self) -> &NodeOptions {
        &self.mount.settings
    }

    /// Handles an event from the host.
    pub fn handle_event(&self, event: NodeEvent) {
        let directory = match event {
            NodeEvent::Granted(Glock::Directory(file), ..)
            | NodeEvent::Busy(Glock::Directory(file))
            | NodeEvent::DemoteRequested(Glock::Directory(file), _) => Some(FileId(file)),
            _ => None,
        };

        match event {
            NodeEvent::Granted(glock, mode, value) => self.glocks.handle_glock_granted(glock, mode, value),
            NodeEvent::Busy(glock) => {
                if self.glocks.handle_glock_refused(glock) {
                    self.demotion.handle_demote_request(glock, GlockMode::Exclusive);
                }
            }
            NodeEvent::Dropped(glock) => self.glocks.handle_glock_dropped(glock),
            NodeEvent::DemoteRequested(Glock::Live, mode) => self.recovery.handle_barrier_request(mode),
            NodeEvent::DemoteRequested(glock, mode) => self.demotion.handle_demote_request(glock, mode),
            NodeEvent::AwaitingFence(nodes) => {
                self.recovery.handle_awaiting_fence(nodes);
                self.mount.tasks.wake(WaitTopic::Growth);
            }
            NodeEvent::Fenced(node) => {
                self.file_locks.drop_node_range_locks(node);
                self.growth.drop_node_watches(node);
                self.recovery.schedule_recovery();
            }
            NodeEvent::Broadcast(node, bytes) => self.handle_broadcast(node, &bytes),
            NodeEvent::GlocksLost => self.handle_glocks_lost(),
            NodeEvent::Done(number) => self.disk.handle_job_done(number),
            NodeEvent::PagesInvalidated(number) => self.cache.handle_pages_invalidated(number),
            NodeEvent::Resized(number, is_done) => self.cache.handle_resized(number, is_done),
            NodeEvent::Guard(file, event) => self.directory_locks.handle_guard_event(file, event),
        }

        if let Some(file) = directory {
            self.directory_locks.advance_directory(file);
        }
    }

    /// Waits until `deadline` for a condition on the host's own state, and returns whether it holds. The condition is checked after
    /// each [`Node::wake_host_tasks`], and when the mount ends. A killed task stops waiting.
    pub async fn wait_for_host(&self, deadline: Mono, mut holds: impl FnMut() -> bool) -> bool {
        self.mount
            .tasks
            .until(WaitTopic::Host, (deadline, || self.mount.host.now()), || {
                self.mount.is_killed() || holds()
            })
            .await;
        holds()
    }

    /// Wakes the tasks in [`Node::wait_for_host`].
    pub fn wake_host_tasks(&self) {
        self.mount.tasks.wake(WaitTopic::Host);
    }

    fn handle_broadcast(&self, from: NodeId, bytes: &[u8]) {
        if let Some(notices) = crate::node::directory_locks::message::decode(bytes) {
            self.directory_locks.handle_directory_notices(from, notices);
        } else if let Some(message) = GrowthMessage::decode(bytes) {
            self.growth.handle_growth_message(from, message);
        } else if self.file_locks.handle_lock_message(from, bytes) {
            self.recovery.schedule_node_cleanup();
        }
    }

    /// Fails if the mount has withdrawn or was closed.
    pub fn check_mounted(&self) -> Result<(), NodeError> {
        self.mount.check_mounted()
    }

    /// Withdraws the mount, so that all user requests fail. Other nodes replay its journal.
    pub fn withdraw(&self, reason: &str) {
        self.mount.withdraw(reason);
    }

    /// Why the mount was withdrawn, if it was.
    pub fn withdrawn(&self) -> Option<String> {
        self.mount.withdrawn()
    }

    /// Calls `read` with the superblock, geometry, resource groups and system files.
    pub fn system<T>(&self, read: impl FnOnce(&SystemFiles) -> T) -> T {
        self.mount.system(read)
    }

    /// Sleeps for `time`. Fails if the mount ends.
    pub async fn sleep(&self, time: Duration) -> Result<(), NodeError> {
        self.mount.sleep(time).await
    }
}

/// A fuzz target that decodes another node's message.
#[cfg(feature = "fuzzing")]
pub fn fuzz(bytes: &[u8]) {
    crate::node::directory_locks::message::fuzz(bytes);
    crate::node::growth::fuzz(bytes);
    crate::node::file_locks::fuzz(bytes);
}
