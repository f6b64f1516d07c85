//! The node, and how an operation gets what it lacks.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{Mono, NodeId};
use block::{Channel, IoError, Pool};
use gfs2_core::{
    Change, FileSystem, Glock, Mode, Options, Put, Quotas, Refused, Step, Stop, View, files, quota,
};
use gfs2_journal::System;
use gfs2_ondisk::Fault;

use crate::content::Spans;
use crate::disk::Returns;
use crate::glocks::{Glocks, Pins};
use crate::host::{Host, Level, Told};
use crate::journal::Journal;
use crate::known::Files;
use crate::orphans::Orphans;
use crate::ranges::Ranges;
use crate::recovery::Recovery;
use crate::rules::{Rule, holds};
use crate::status::Counts;
use crate::tasks::{Tasks, Topic};

/// Between two looks whether a node may act again.
const SUSPENDED: Duration = Duration::from_millis(20);
/// Times that an operation finds the journal or the disk without room, though all was written meanwhile.
const ROOM_TRIES_MAX: u32 = 16;
/// Times that it reads blocks with nothing else in between: on a damaged disk two inodes can take one from each other for ever.
const READS_MAX: u32 = 1 << 17;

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
    /// What quotas do.
    pub quotas: Quotas,
    /// See [`Atime`].
    pub atime: Atime,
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
            quotas: Quotas::Off,
            atime: Atime::Relative,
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

/// Who an operation is for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Doer {
    /// Limits of quotas do not count.
    pub is_privileged: bool,
    /// The node itself, which others may be waiting for.
    pub is_own: bool,
    /// The kernel writes pages of that glock's file, perhaps since the glock is about to go.
    pub launders: Option<Glock>,
    pub is_change: bool,
    /// It tidies up after another node: damage that took that one's mount does not take all others, too.
    pub is_heir: bool,
}

impl Doer {
    pub const OWN: Doer =
        Doer { is_privileged: true, is_own: true, launders: None, is_change: true, is_heir: false };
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
        Rc::new_cyclic(|me| Node {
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
            numbers: Cell::new(0),
        })
    }

    /// Has `task` run beside all others, from the next [`Node::run`] on. Operations are awaited in such tasks alone, and to their end.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.tasks.spawn(task);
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
        while self.is_shared() && !self.host.may_act() && holds(Rule::Lease) {
            self.sleep(SUSPENDED).await?;
        }
        self.alive()
    }

    /// Runs an operation as often as it lacks something. Nothing else runs between its last time and what the caller does next.
    pub(crate) async fn attempt<T>(
        &self,
        doer: Doer,
        mut once: impl FnMut(&mut FileSystem) -> Step<T>,
    ) -> Result<T, Error> {
        let mut pins = Pins::new(self);
        let (mut room_tries, mut reads, mut has_looked) = (0, 0, doer.is_own);
        loop {
            self.acting().await?;
            let done = self.laundering(doer.launders, &mut once);
            let stop = match done {
                Ok(value) => {
                    self.fs.borrow_mut().tidy();
                    return Ok(value);
                }
                Err(stop) => stop,
            };
            match stop {
                Stop::Missing(blocks) if reads >= READS_MAX => {
                    let (block, right) = (blocks.first().map_or(0, |b| b.1), "has to be one inode's alone");
                    return Err(self.damaged(
                        doer,
                        Fault { block, field: "a pointer", found: block, right: right.into() },
                    ));
                }
                Stop::Missing(blocks) => {
                    reads += 1;
                    blocks.first().into_iter().for_each(|(owner, _)| pins.add(*owner));
                    self.load(&blocks).await?;
                }
                Stop::Lock(glocks) => self.acquire(&mut pins, &glocks, doer.launders).await?,
                Stop::Commit if room_tries >= ROOM_TRIES_MAX => return Err(Refused::NoSpace.into()),
                Stop::Commit => {
                    room_tries += 1;
                    self.settle_all().await?;
                }
                Stop::Truncating(at) => Box::pin(self.go_on(doer, at)).await?,
                Stop::Quotas => Box::pin(self.fold_quotas()).await?,
                Stop::Refused(Refused::Frozen) => {
                    pins.clear();
                    self.until(Topic::State, || !self.is_frozen.get()).await?;
                }
                // What was removed may be about to be free, here or elsewhere.
                Stop::Refused(Refused::NoSpace | Refused::Quota) if !has_looked => {
                    has_looked = true;
                    pins.clear();
                    self.reaped().await?;
                    self.fs.borrow_mut().doubt_full_groups();
                }
                Stop::Refused(refused) => return Err(refused.into()),
                Stop::Damaged(fault) => return Err(self.damaged(doer, fault)),
            }
        }
    }

    /// Who only reads something that is damaged gets an error. Who would build on it takes the mount away.
    fn damaged(&self, doer: Doer, fault: Fault) -> Error {
        if doer.is_change && !doer.is_heir {
            let why = format!("{fault}; unmount it on all nodes and run fsck.gfs2");
            self.start(async move |node| {
                // What others did is right, and need not be lost.
                let _ = node.commit().await;
                node.withdraw(&why);
            });
        } else {
            self.log(Level::Error, format!("fatal: invalid metadata block: {fault}; run fsck.gfs2"));
        }
        fault.into()
    }

    /// An operation that changes nothing.
    pub(crate) async fn look<T>(&self, operation: impl Fn(&dyn View) -> Step<T>) -> Result<T, Error> {
        self.attempt(Doer::default(), |fs| fs.look(&operation)).await
    }

    /// An operation that changes something: also what goes to the disk now, and whether blocks changed their owners.
    pub(crate) async fn begin<T>(
        &self,
        doer: Doer,
        operation: impl Fn(&mut Change<'_>) -> Step<T>,
    ) -> Result<(T, Vec<Put>, bool), Error> {
        if self.settings.is_read_only && !doer.is_own {
            return Err(Refused::ReadOnly.into());
        }
        let once = |fs: &mut FileSystem| {
            fs.change(self.host.time(), |change| {
                change.is_privileged = doer.is_privileged;
                Ok((operation(change)?, change.moves_blocks()))
            })
        };
        let ((value, moves), puts) = self.attempt(Doer { is_change: true, ..doer }, once).await?;
        self.changed();
        Ok((value, puts, moves))
    }

    /// The same with all that follows from it, where the user gives no content.
    pub(crate) async fn change<T>(
        &self,
        doer: Doer,
        operation: impl Fn(&mut Change<'_>) -> Step<T>,
    ) -> Result<T, Error> {
        let (value, puts, _) = self.begin(doer, operation).await?;
        self.reshaped();
        self.put(puts, &mut block::Bufs::new(), true).await?;
        Ok(value)
    }

    /// Runs an operation until it says that it is done.
    pub(crate) async fn until_done(
        &self,
        doer: Doer,
        operation: impl Fn(&mut Change<'_>) -> Step<bool>,
    ) -> Result<(), Error> {
        while !self.change(doer, &operation).await? {
            // Others have their turn in between.
            self.sleep(Duration::from_micros(1)).await?;
        }
        Ok(())
    }

    /// Cuts a file to its size, unless it is freed meanwhile.
    pub(crate) async fn go_on(&self, doer: Doer, at: u64) -> Result<(), Error> {
        let era = self.fs.borrow().era(Glock::Inode(at));
        self.until_done(doer, |change| {
            change.own(Glock::Inode(at))?;
            let is_sure = change.file_system().era(Glock::Inode(at)) == era;
            if is_sure || gfs2_core::orphans::is_inode(change, at)? {
                files::go_on(change, at)
            } else {
                Ok(true)
            }
        })
        .await
    }

    pub(crate) async fn fold_quotas(&self) -> Result<(), Error> {
        self.until_done(Doer::OWN, quota::fold).await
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
