//! The node, its mount options, and the primitives with which its tasks wait.

pub(crate) mod access_recheck;
mod append;
pub(crate) mod data_io;
mod directory_locks;
mod disk;
pub(crate) mod file_locks;
pub(crate) mod glocks;
mod growth;
pub(crate) mod inode_table;
mod journal;
mod kernel_size;
mod orphans;
mod recovery;
pub(crate) mod retry;
mod size_watch;
pub(crate) mod status;
mod write_behind;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{Mono, NodeId};
use block::{Channel, IoError, Pool};
use gfs2_formats::journal::SystemFiles;
use gfs2_formats::ondisk::{FieldFault, Owner};

use self::data_io::InFlightRanges;
use self::directory_locks::DirectoryLockTable;
use self::disk::DiskCompletions;
use self::file_locks::FileLockTable;
use self::glocks::GlockTable;
use self::growth::GrowthTable;
use self::inode_table::InodeTable;
use self::journal::JournalState;
use self::orphans::Orphans;
use self::recovery::Recovery;
use self::status::NodeStatistics;
use self::write_behind::WriteBehind;
use crate::fs::{FileSystem, FsOptions, Glock, GlockMode, QuotaMode, UserError};
use crate::node::executor::{CancelState, Executor, WaitTopic};
use crate::node::file_id::FileId;
use crate::node::host::{LogLevel, NodeEvent, NodeHost};
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// How often a suspended node checks whether its lease is valid again.
pub(crate) const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// When a file's access time is updated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Atime {
    /// If it is older than the last change, or more than a day old (`relatime`).
    #[default]
    Relative,
    /// On every access (`strictatime`).
    Always,
    /// Never (`noatime`).
    Never,
}

/// Mount options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOptions {
    /// This node's ID on a cluster mount, and `None` otherwise.
    pub node: Option<NodeId>,
    /// The journal to take, or `None` for any free one.
    pub jid: Option<usize>,
    /// Users cannot change anything until [`Node::make_writable`].
    pub is_read_only: bool,
    /// The node writes nothing at all, and takes no journal.
    pub is_spectator: bool,
    /// POSIX ACLs are enabled.
    pub has_acls: bool,
    /// New inodes in a setuid directory belong to the directory's owner.
    pub is_suiddir: bool,
    /// Directory changes reach stable storage before the reply.
    pub is_dirsync: bool,
    /// Changes to files reach stable storage before the reply, except for the writeback of mapped pages.
    pub is_sync: bool,
    /// Freed blocks are discarded.
    pub discards: bool,
    /// The quota mode.
    pub quotas: QuotaMode,
    /// When access times are updated.
    pub atime: Atime,
    /// Listing a directory never updates its access time (`nodiratime`).
    pub skips_directory_atime: bool,
    /// On a cluster mount, files that are opened read-only are read through the kernel's page cache (`pagecache`).
    pub uses_page_cache: bool,
    /// How long a change may remain uncommitted.
    pub commit: Duration,
    /// How long this node's statfs changes may remain invisible to other nodes.
    pub statfs_quantum: Duration,
    /// How long this node's quota changes may remain invisible to other nodes, if those quotas are far from their limits.
    pub quota_quantum: Duration,
    /// The size of the metadata cache in bytes, excluding blocks that the journal still needs.
    pub cached_bytes: usize,
    /// The number of glocks that may stay cached.
    pub glocks: usize,
}

impl Default for NodeOptions {
    fn default() -> Self {
        NodeOptions {
            node: None,
            jid: None,
            is_read_only: false,
            is_spectator: false,
            has_acls: false,
            is_suiddir: false,
            is_dirsync: false,
            is_sync: false,
            discards: false,
            quotas: QuotaMode::Off,
            atime: Atime::Relative,
            skips_directory_atime: false,
            uses_page_cache: false,
            commit: Duration::from_secs(5),
            statfs_quantum: Duration::from_secs(30),
            quota_quantum: Duration::from_secs(60),
            cached_bytes: 256 << 20,
            glocks: 250_000,
        }
    }
}

/// The reason why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// The file system refused the operation.
    #[error("{0}")]
    Refused(#[from] UserError),
    /// An I/O error.
    #[error("{0}")]
    Io(#[from] IoError),
    /// The file system is corrupt.
    #[error("{0}; run fsck.gfs2")]
    Corrupt(#[from] FieldFault),
    /// EAGAIN
    #[error("the lock is held by another owner")]
    Busy,
    /// EINTR
    #[error("the operation was interrupted")]
    Interrupted,
    /// ENOLCK
    #[error("this node has reached its limit of locks on the file")]
    TooManyLocks,
    /// ENOLCK
    #[error("another node has the directory open, and this node cannot block local locks on it")]
    NoGuard,
    /// Any other error, as a message.
    #[error("{0}")]
    Other(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MountState {
    Up,
    Withdrawn(String),
    Closed,
}

/// One node's mount of a file system, with its caches, glocks and tasks.
pub struct Node {
    pub(crate) me: Weak<Node>,
    pub(crate) host: Rc<dyn NodeHost>,
    pub(crate) channel: Rc<dyn Channel>,
    pub(crate) pool: Pool,
    /// The disk's sector size in bytes.
    pub(crate) sector: u64,
    pub(crate) settings: NodeOptions,
    pub(crate) tasks: Rc<Executor>,
    pub(crate) fs: RefCell<FileSystem>,
    pub(crate) state: RefCell<MountState>,
    pub(crate) disk_completions: Rc<DiskCompletions>,
    pub(crate) in_flight_ranges: RefCell<InFlightRanges>,
    pub(crate) write_behind: RefCell<WriteBehind>,
    pub(crate) journal: JournalState,
    pub(crate) glocks: RefCell<GlockTable>,
    pub(crate) files: RefCell<InodeTable>,
    pub(crate) orphans: Orphans,
    pub(crate) ranges: RefCell<FileLockTable>,
    pub(crate) directory_locks: RefCell<DirectoryLockTable>,
    pub(crate) growth: RefCell<GrowthTable>,
    pub(crate) recovery: RefCell<Recovery>,
    pub(crate) counts: RefCell<NodeStatistics>,
    pub(crate) is_frozen: Cell<bool>,
    pub(crate) is_read_only: Cell<bool>,
    /// See [`Node::set_write_through`].
    is_write_through: Cell<bool>,
    /// When access times are updated for files, and for directories. See [`Node::set_atime`].
    pub(crate) atime: Cell<(Atime, Atime)>,
    /// The disk refused the last discard, and that has been logged.
    pub(crate) is_discard_failing: Cell<bool>,
    pub(crate) removal_streak: Cell<RemovalStreak>,
    /// When a quota message was last logged, by owner and by whether it concerned the limit or the warning level.
    pub(crate) warned: RefCell<BTreeMap<(Owner, bool), Mono>>,
    last_number: Cell<u64>,
}

impl Node {
    /// Creates a node for the file system that `system` describes. Call [`Node::mount`] next.
    pub fn new(
        host: Rc<dyn NodeHost>,
        (channel, pool, sector): (Rc<dyn Channel>, Pool, u32),
        system: SystemFiles,
        settings: NodeOptions,
    ) -> Rc<Node> {
        let tasks = Rc::<Executor>::default();
        let atime = settings.atime;
        let skips_directories = settings.skips_directory_atime;

        let node = Rc::new_cyclic(|me| Node {
            me: me.clone(),
            host,
            channel,
            pool,
            sector: sector.into(),
            fs: RefCell::new(FileSystem::spectator(system, settings.options(0))),
            is_read_only: Cell::new(settings.is_read_only),
            settings,
            disk_completions: Rc::new(DiskCompletions::new(Rc::clone(&tasks))),
            tasks,
            state: RefCell::new(MountState::Up),
            in_flight_ranges: RefCell::default(),
            write_behind: RefCell::default(),
            journal: JournalState::default(),
            glocks: RefCell::default(),
            files: RefCell::default(),
            orphans: Orphans::default(),
            ranges: RefCell::default(),
            directory_locks: RefCell::default(),
            growth: RefCell::default(),
            recovery: RefCell::default(),
            counts: RefCell::default(),
            is_frozen: Cell::new(false),
            is_write_through: Cell::new(false),
            atime: Cell::default(),
            is_discard_failing: Cell::new(false),
            removal_streak: Cell::default(),
            warned: RefCell::default(),
            last_number: Cell::new(0),
        });

        node.set_atime(atime, skips_directories);
        node
    }

    /// Whether every read must update the access time.
    pub fn has_strict_atime(&self) -> bool {
        self.atime.get().0 == Atime::Always && !self.is_read_only.get()
    }

    /// Changes when access times are updated. A remount to read-only passes [`Atime::Never`].
    pub fn set_atime(&self, atime: Atime, skips_directories: bool) {
        self.atime.set((atime, if skips_directories { Atime::Never } else { atime }));
    }

    /// Makes the node commit each change before it replies, as with `sync`. The host sets this while it would not notice syncfs(2).
    pub fn set_write_through(&self, is_write_through: bool) {
        self.is_write_through.set(is_write_through);
    }

    /// Whether a change to a file must be committed before the reply.
    pub(crate) fn is_sync(&self) -> bool {
        self.settings.is_sync || self.is_write_through.get()
    }

    /// Whether a change to a directory must be committed before the reply.
    pub(crate) fn is_dirsync(&self) -> bool {
        self.settings.is_dirsync || self.is_write_through.get()
    }

    /// Whether changes wait for a thaw.
    pub fn is_frozen(&self) -> bool {
        self.is_frozen.get()
    }

    /// Adds a task, which starts at the next [`Node::run`], and returns its number. Operations must be awaited only in such
    /// tasks, and always to completion.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> u64 {
        self.tasks.spawn(task)
    }

    /// Whether a task is still running.
    pub fn has_task(&self, task: u64) -> bool {
        self.tasks.has_task(task)
    }

    /// Stops a task from waiting for a glock, a thaw or quorum, unless it has already changed something. Its operation fails with
    /// [`NodeError::Interrupted`].
    pub fn kill(&self, task: u64) {
        self.tasks.kill(task);
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.tasks.cancel_state.get() == CancelState::Killed
    }

    pub(crate) fn start(&self, task: impl AsyncFnOnce(&Node) + 'static) {
        if let Some(node) = self.me.upgrade() {
            self.tasks.spawn(async move { task(&node).await });
        }
    }

    /// Runs all tasks that are ready. Returns whether there were any.
    pub fn run(&self) -> bool {
        self.tasks.run(self.host.now())
    }

    /// The latest time at which [`Node::run`] must be called again.
    pub fn deadline(&self) -> Mono {
        self.tasks.deadline()
    }

    /// Drops all tasks, because the node will not run again.
    pub fn abandon(&self) {
        self.tasks.clear();
    }

    /// The mount options.
    pub fn settings(&self) -> &NodeOptions {
        &self.settings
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
            NodeEvent::Granted(glock, mode, value) => self.handle_glock_granted(glock, mode, value),
            NodeEvent::Busy(glock) => self.handle_glock_refused(glock),
            NodeEvent::Dropped(glock) => self.handle_glock_dropped(glock),
            NodeEvent::DemoteRequested(glock, mode) => self.handle_demote_request(glock, mode),
            NodeEvent::AwaitingFence(nodes) => {
                self.handle_awaiting_fence(nodes);
                self.tasks.wake(WaitTopic::Growth);
            }
            NodeEvent::Fenced(node) => {
                self.drop_node_range_locks(node);
                self.drop_node_watches(node);
                self.schedule_recovery();
            }
            NodeEvent::Broadcast(node, bytes) => self.handle_broadcast(node, &bytes),
            NodeEvent::GlocksLost => self.handle_glocks_lost(),
            NodeEvent::Done(number) => self.disk_completions.record_completion(number, None),
            NodeEvent::PagesInvalidated(number) => self.handle_pages_invalidated(number),
            NodeEvent::Resized(number, is_done) => self.handle_resized(number, is_done),
            NodeEvent::Guard(file, event) => self.handle_guard_event(file, event),
        }

        if let Some(file) = directory {
            self.advance_directory(file);
        }
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.settings.node.is_some()
    }

    pub(crate) fn log(&self, level: LogLevel, line: impl AsRef<str>) {
        self.host.log(level, line.as_ref());
    }

    /// Fails if the mount has withdrawn or was closed.
    pub fn check_mounted(&self) -> Result<(), NodeError> {
        if *self.state.borrow() == MountState::Up { Ok(()) } else { Err(UserError::Withdrawn.into()) }
    }

    /// Waits for a condition, even after the mount has ended.
    pub(crate) async fn wait(&self, topic: WaitTopic, holds: impl FnMut() -> bool) {
        self.tasks.until(topic, (Mono::NEVER, || Mono::ZERO), holds).await;
    }

    /// Waits until `deadline` for a condition on the host's own state, and returns whether it holds. The condition is checked after
    /// each [`Node::wake_host_tasks`], and when the mount ends. A killed task stops waiting.
    pub async fn wait_for_host(&self, deadline: Mono, mut holds: impl FnMut() -> bool) -> bool {
        self.tasks
            .until(WaitTopic::Host, (deadline, || self.host.now()), || self.is_killed() || holds())
            .await;
        holds()
    }

    /// Wakes the tasks in [`Node::wait_for_host`].
    pub fn wake_host_tasks(&self) {
        self.tasks.wake(WaitTopic::Host);
    }

    /// Waits for a condition until `deadline`, and returns whether it holds. Fails if the mount ends.
    pub(crate) async fn until_or_deadline(
        &self,
        topic: WaitTopic,
        deadline: Mono,
        mut holds: impl FnMut() -> bool,
    ) -> Result<bool, NodeError> {
        let should_stop = || self.check_mounted().is_err() || holds();
        let holds = self.tasks.until(topic, (deadline, || self.host.now()), should_stop).await;
        self.check_mounted().map(|()| holds)
    }

    pub(crate) async fn until(&self, topic: WaitTopic, holds: impl FnMut() -> bool) -> Result<(), NodeError> {
        self.until_or_deadline(topic, Mono::NEVER, holds).await.map(drop)
    }

    /// Sleeps for `time`. Fails if the mount ends.
    pub async fn sleep(&self, time: Duration) -> Result<(), NodeError> {
        self.until_or_deadline(WaitTopic::Time, self.host.now() + time, || false).await.map(drop)
    }

    /// Returns at a moment when the node's lease is valid, so that no other node can have its glocks.
    pub(crate) async fn await_lease(&self) -> Result<(), NodeError> {
        while self.is_suspended() {
            self.sleep(LEASE_POLL_INTERVAL).await?;
        }
        self.check_mounted()
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_shared() && !self.host.has_lease() && is_enforced(SafetyRule::Lease)
    }

    /// Whether operations currently have the glock in exclusive mode.
    pub(crate) fn holds_glock_exclusively(&self, glock: Glock) -> bool {
        self.fs.borrow().granted_mode(glock) == Some(GlockMode::Exclusive)
    }
}

impl NodeOptions {
    pub(crate) fn options(&self, jid: usize) -> FsOptions {
        let NodeOptions { quotas, cached_bytes, .. } = *self;
        FsOptions {
            jid,
            is_first: false,
            is_shared: self.node.is_some(),
            is_read_only: false,
            quotas,
            cached_bytes,
        }
    }
}

/// The number of consecutive removals, and the time of the last one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RemovalStreak(pub usize, pub Mono);
