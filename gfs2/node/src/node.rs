//! The node, how it is mounted, and how its tasks wait.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{Mono, NodeId};
use block::{Channel, IoError, Pool};
use gfs2_core::{FileSystem, Glock, Mode, Options, Quotas, Refused};
use gfs2_journal::System;
use gfs2_ondisk::{Fault, Owner};

use crate::content::Spans;
use crate::disk::Returns;
use crate::glocks::Glocks;
use crate::host::{Host, Level, Told};
use crate::journal::Journal;
use crate::known::Files;
use crate::names::Streak;
use crate::orphans::Orphans;
use crate::ranges::Ranges;
use crate::recovery::Recovery;
use crate::rules::{Rule, holds};
use crate::status::Counts;
use crate::tasks::{Fate, Tasks, Topic};

/// Between two looks whether a node may act again.
pub(crate) const SUSPENDED: Duration = Duration::from_millis(20);

/// When the time of a file's last access is noted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Atime {
    /// Where it is older than the last change, or than a day.
    #[default]
    Relative,
    /// At each access.
    Always,
    /// Never.
    Never,
}

/// How a file system is mounted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// This node, where others may have it mounted, too.
    pub node: Option<NodeId>,
    /// The journal that it is to take; none: any.
    pub jid: Option<usize>,
    /// Users change nothing.
    pub is_read_only: bool,
    /// Nothing at all is written, and no journal taken.
    pub is_spectator: bool,
    /// POSIX ACLs count.
    pub has_acls: bool,
    /// What is made in a directory with the set-user-ID bit is its owner's.
    pub is_suiddir: bool,
    /// Changes of names are on the medium before they are answered.
    pub is_dirsync: bool,
    /// The disk is told of blocks that are freed.
    pub discards: bool,
    /// What quotas do.
    pub quotas: Quotas,
    /// See [`Atime`].
    pub atime: Atime,
    /// Listing a directory never updates its access time (`nodiratime`).
    pub skips_directory_atime: bool,
    /// On a cluster mount, files that are opened read-only are read through the kernel's page cache (`pagecache`).
    pub uses_page_cache: bool,
    /// How long a change may be in memory alone.
    pub commit: Duration,
    /// How long other nodes may not know of this one's changes of the totals.
    pub statfs_quantum: Duration,
    /// The same for quotas that are far from their limits.
    pub quota_quantum: Duration,
    /// Bytes of metadata that are kept, beside those that the journal still needs.
    pub cached_bytes: usize,
    /// Glocks that are kept where nobody needs them.
    pub glocks: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            node: None,
            jid: None,
            is_read_only: false,
            is_spectator: false,
            has_acls: false,
            is_suiddir: false,
            is_dirsync: false,
            discards: false,
            quotas: Quotas::Off,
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

/// Why something was not done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// It is not possible.
    #[error("{0}")]
    Refused(#[from] Refused),
    /// The disk.
    #[error("{0}")]
    Io(#[from] IoError),
    /// What is on it.
    #[error("{0}; run fsck.gfs2")]
    Damaged(#[from] Fault),
    /// EAGAIN
    #[error("somebody else has that lock")]
    Busy,
    /// EINTR
    #[error("nobody waits for it any more")]
    Interrupted,
    /// ENOLCK
    #[error("the file has as many locks of this node as it can have")]
    TooManyLocks,
    /// In words.
    #[error("{0}")]
    Other(String),
}

/// What became of the mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Up,
    Withdrawn(String),
    Closed,
}

/// See the crate.
pub struct Node {
    pub(crate) me: Weak<Node>,
    pub(crate) host: Rc<dyn Host>,
    pub(crate) channel: Rc<dyn Channel>,
    pub(crate) pool: Pool,
    /// What the disk addresses, bytes.
    pub(crate) sector: u64,
    pub(crate) settings: Settings,
    pub(crate) tasks: Rc<Tasks>,
    pub(crate) fs: RefCell<FileSystem>,
    pub(crate) state: RefCell<State>,
    pub(crate) returns: Rc<Returns>,
    pub(crate) spans: RefCell<Spans>,
    pub(crate) journal: Journal,
    pub(crate) glocks: RefCell<Glocks>,
    pub(crate) files: RefCell<Files>,
    pub(crate) orphans: Orphans,
    pub(crate) ranges: RefCell<Ranges>,
    pub(crate) recovery: RefCell<Recovery>,
    pub(crate) counts: RefCell<Counts>,
    pub(crate) is_frozen: Cell<bool>,
    /// When access times are updated for files, and for directories. See [`Node::set_atime`].
    pub(crate) atime: Cell<(Atime, Atime)>,
    /// The disk has refused the last discard, and the log has that.
    pub(crate) keeps_blocks: Cell<bool>,
    pub(crate) streak: Cell<Streak>,
    /// When the log has last told of an owner's quota, and whether of its limit.
    pub(crate) warned: RefCell<BTreeMap<(Owner, bool), Mono>>,
    numbers: Cell<u64>,
}

impl Node {
    /// A node that is to mount what `system` describes, by [`Node::mount`].
    pub fn new(
        host: Rc<dyn Host>,
        (channel, pool, sector): (Rc<dyn Channel>, Pool, u32),
        system: System,
        settings: Settings,
    ) -> Rc<Node> {
        let tasks = Rc::<Tasks>::default();
        let (atime, skips_directories) = (settings.atime, settings.skips_directory_atime);
        let node = Rc::new_cyclic(|me| Node {
            me: me.clone(),
            host,
            channel,
            pool,
            sector: sector.into(),
            fs: RefCell::new(FileSystem::watch(system, settings.options(0))),
            settings,
            returns: Rc::new(Returns::new(Rc::clone(&tasks))),
            tasks,
            state: RefCell::new(State::Up),
            spans: RefCell::default(),
            journal: Journal::default(),
            glocks: RefCell::default(),
            files: RefCell::default(),
            orphans: Orphans::default(),
            ranges: RefCell::default(),
            recovery: RefCell::default(),
            counts: RefCell::default(),
            is_frozen: Cell::new(false),
            atime: Cell::default(),
            keeps_blocks: Cell::new(false),
            streak: Cell::default(),
            warned: RefCell::default(),
            numbers: Cell::new(0),
        });
        node.set_atime(atime, skips_directories);
        node
    }

    /// Changes when access times are updated. A remount to read-only passes [`Atime::Never`].
    pub fn set_atime(&self, atime: Atime, skips_directories: bool) {
        self.atime.set((atime, if skips_directories { Atime::Never } else { atime }));
    }

    /// Has `task` run beside all others, from the next [`Node::run`] on. Operations are awaited in such tasks alone, and to their end.
    /// Gives its number.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> u64 {
        self.tasks.spawn(task)
    }

    /// Whether a task has not ended yet.
    pub fn has_task(&self, task: u64) -> bool {
        self.tasks.is_there(task)
    }

    /// A task that has changed nothing so far waits no longer for a glock, a thaw or quorum: its operation ends with [`Error::Interrupted`].
    pub fn kill(&self, task: u64) {
        self.tasks.kill(task);
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.tasks.fate.get() == Fate::Killed
    }

    pub(crate) fn start(&self, task: impl AsyncFnOnce(&Node) + 'static) {
        if let Some(node) = self.me.upgrade() {
            self.tasks.spawn(async move { task(&node).await });
        }
    }

    /// Does all that can be done now; whether there was anything.
    pub fn run(&self) -> bool {
        self.tasks.run(self.host.now())
    }

    /// When [`Node::run`] is wanted at the latest.
    pub fn deadline(&self) -> Mono {
        self.tasks.deadline()
    }

    /// Drops all that is under way: the node is not run any more.
    pub fn abandon(&self) {
        self.tasks.clear();
    }

    /// How it is mounted.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Takes what the surroundings say.
    pub fn hear(&self, told: Told) {
        match told {
            Told::Granted(glock, mode, value) => self.granted(glock, mode, value),
            Told::Busy(glock) => self.refused(glock),
            Told::Gone(glock) => self.gone(glock),
            Told::Wanted(glock, mode) => self.wanted(glock, mode),
            Told::Feared(nodes) => self.feared(nodes),
            Told::Harmless(node) => {
                self.forget_ranges_of(node);
                self.doubt();
            }
            Told::Said(node, bytes) => self.heard(node, &bytes),
            Told::Lost => self.lost(),
            Told::Done(number) => self.returns.end(number, None),
            Told::Forgotten(number) => self.forgotten(number),
        }
    }

    pub(crate) fn number(&self) -> u64 {
        self.numbers.set(self.numbers.get() + 1);
        self.numbers.get()
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.settings.node.is_some()
    }

    pub(crate) fn log(&self, level: Level, line: impl AsRef<str>) {
        self.host.log(level, line.as_ref());
    }

    pub(crate) fn alive(&self) -> Result<(), Error> {
        if *self.state.borrow() == State::Up { Ok(()) } else { Err(Refused::Withdrawn.into()) }
    }

    /// Waits for a condition, whatever becomes of the mount.
    pub(crate) async fn wait(&self, topic: Topic, holds: impl FnMut() -> bool) {
        self.tasks.until(topic, (Mono::NEVER, || Mono::ZERO), holds).await;
    }

    /// Waits for a condition as long as the mount is there, and no longer than `limit`; whether it holds.
    pub(crate) async fn before(
        &self,
        topic: Topic,
        limit: Mono,
        mut holds: impl FnMut() -> bool,
    ) -> Result<bool, Error> {
        let ends = || self.alive().is_err() || holds();
        let holds = self.tasks.until(topic, (limit, || self.host.now()), ends).await;
        self.alive().map(|()| holds)
    }

    pub(crate) async fn until(&self, topic: Topic, holds: impl FnMut() -> bool) -> Result<(), Error> {
        self.before(topic, Mono::NEVER, holds).await.map(drop)
    }

    /// Returns after that time, or fails at the end of the mount.
    pub async fn sleep(&self, time: Duration) -> Result<(), Error> {
        self.before(Topic::Time, self.host.now() + time, || false).await.map(drop)
    }

    /// Returns at a moment at which nobody else can have this node's glocks.
    pub(crate) async fn acting(&self) -> Result<(), Error> {
        while self.is_suspended() {
            self.sleep(SUSPENDED).await?;
        }
        self.alive()
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_shared() && !self.host.may_act() && holds(Rule::Lease)
    }

    /// Whether operations may change what a glock covers at this moment.
    pub(crate) fn has_alone(&self, glock: Glock) -> bool {
        self.fs.borrow().right(glock) == Some(Mode::Exclusive)
    }
}

impl Settings {
    pub(crate) fn options(&self, jid: usize) -> Options {
        let Settings { quotas, cached_bytes, .. } = *self;
        Options {
            jid,
            is_first: false,
            is_shared: self.node.is_some(),
            is_read_only: false,
            quotas,
            cached_bytes,
        }
    }
}
