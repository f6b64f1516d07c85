//! What all parts of a node share: the host, the tasks, the file system and the state of the mount.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{Mono, NodeId};
use gfs2_formats::journal::SystemFiles;

use crate::fs::{FileSystem, Glock, GlockMode, UserError};
use crate::node::error::NodeError;
use crate::node::executor::{CancelState, Executor, WaitTopic};
use crate::node::host::{LogLevel, NodeHost};
use crate::node::options::NodeOptions;
use crate::node::safety_rules::{SafetyRule, is_enforced};
use crate::node::statistics::NodeStatistics;

/// How often a suspended node checks whether its lease is valid again.
pub(crate) const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MountState {
    Up,
    Withdrawn(String),
    Closed,
}

/// How far the node is with its own journal and with the journals of departed nodes.
#[derive(Debug, Default)]
pub(crate) struct RecoveryState {
    /// The number of events that have signaled a node's possible departure.
    pub requested_rounds: u64,
    /// How many of those events a completed round has covered.
    pub completed_rounds: u64,
    /// Since when new grants have been blocked.
    pub since: Mono,
    /// The failed nodes that are not fenced yet, each with the time of its failure.
    pub awaiting_fence: Vec<(NodeId, Mono)>,
    /// A task is adding resource groups or a journal.
    pub is_changing_layout: bool,
    /// The journal that is being recovered.
    pub recovering_journal: Option<usize>,
    /// This node is unmounting, and leaves cleanup work to the others.
    pub skips_peer_cleanup: bool,
    /// The ID of this node's journal.
    pub jid: Option<usize>,
    /// The node has lost all of its glocks.
    pub has_lost_glocks: bool,
    /// The node has released all glocks, and has nothing in flight.
    pub has_left: bool,
}

impl RecoveryState {
    /// Whether new grants must wait for a round.
    pub fn blocks_grants(&self) -> bool {
        self.requested_rounds != self.completed_rounds
    }
}

pub(crate) struct MountContext {
    pub host: Rc<dyn NodeHost>,
    pub settings: NodeOptions,
    pub tasks: Rc<Executor>,
    pub fs: RefCell<FileSystem>,
    pub recovery: RefCell<RecoveryState>,
    pub counts: RefCell<NodeStatistics>,
    pub is_frozen: Cell<bool>,
    pub is_read_only: Cell<bool>,
    /// Each change is committed before its reply.
    pub is_write_through: Cell<bool>,
    state: RefCell<MountState>,
    /// Runs once, when the mount ends. Any part may withdraw the mount, but only the whole node can leave the cluster.
    on_end: Box<dyn Fn()>,
    last_number: Cell<u64>,
}

impl MountContext {
    pub fn new(
        host: Rc<dyn NodeHost>,
        system: SystemFiles,
        settings: NodeOptions,
        on_end: impl Fn() + 'static,
    ) -> Rc<Self> {
        Rc::new(MountContext {
            host,
            fs: RefCell::new(FileSystem::spectator(system, settings.options(0))),
            is_read_only: Cell::new(settings.is_read_only),
            settings,
            tasks: Rc::default(),
            recovery: RefCell::default(),
            counts: RefCell::default(),
            is_frozen: Cell::new(false),
            is_write_through: Cell::new(false),
            state: RefCell::new(MountState::Up),
            on_end: Box::new(on_end),
            last_number: Cell::new(0),
        })
    }

    /// Starts a background task of a part.
    pub fn start<P: 'static>(&self, part: &Weak<P>, task: impl AsyncFnOnce(&P) + 'static) {
        if let Some(part) = part.upgrade() {
            self.tasks.spawn(async move { task(&part).await });
        }
    }

    /// Whether a change to a file must be committed before the reply.
    pub(crate) fn is_sync(&self) -> bool {
        self.settings.is_sync || self.is_write_through.get()
    }

    /// Whether a change to a directory must be committed before the reply.
    pub(crate) fn is_dirsync(&self) -> bool {
        self.settings.is_dirsync || self.is_write_through.get()
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.tasks.cancel_state.get() == CancelState::Killed
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    /// Makes [`MountContext::next_number`] continue after `last`.
    pub(crate) fn skip_numbers(&self, last: u64) {
        self.last_number.set(self.last_number.get().max(last));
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

    /// Withdraws the mount if one of the node's background tasks has failed.
    pub(crate) fn withdraw_on_error(&self, result: Result<(), NodeError>) {
        if let Err(e) = result {
            self.withdraw(&e.to_string());
        }
    }

    /// Withdraws the mount, so that all user requests fail. Other nodes replay its journal, and the file system can be mounted
    /// again.
    pub fn withdraw(&self, reason: &str) {
        if self.check_mounted().is_ok() {
            self.log(LogLevel::Error, reason);
            self.log(
                LogLevel::Error,
                "about to withdraw this file system; unmount it on this node and mount it again",
            );

            self.terminate(MountState::Withdrawn(reason.to_owned()));
        }
    }

    /// Why the mount was withdrawn, if it was.
    pub fn withdrawn(&self) -> Option<String> {
        match &*self.state.borrow() {
            MountState::Withdrawn(reason) => Some(reason.clone()),
            _ => None,
        }
    }

    /// Calls `read` with the superblock, geometry, resource groups and system files.
    pub fn system<T>(&self, read: impl FnOnce(&SystemFiles) -> T) -> T {
        read(self.fs.borrow().system())
    }

    /// Whether the mount has ended with a clean unmount.
    pub fn is_closed(&self) -> bool {
        *self.state.borrow() == MountState::Closed
    }

    /// Ends the mount, unless it has already ended.
    pub fn terminate(&self, state: MountState) {
        if self.check_mounted().is_ok() {
            *self.state.borrow_mut() = state;
            self.fs.borrow_mut().withdraw();
            (self.on_end)();
        }
    }
}
