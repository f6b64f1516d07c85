//! A [`Node`] with a machine around it: UDP sockets, a file for what has to outlive a crash, programs that fence.
//!
//! ```text
//!   others ◀─UDP─▶ ┌ "cluster" thread ┐ ◀─ask── control operations
//!                  │ Node, Report     │ ──write─▶ "cluster-store" thread ─▶ /var/lib/plinth/cluster/state
//!                  │                  │ ──write─▶ "cluster-conf" thread: names, cluster.conf and what is beside it
//!                  └──────────────────┘ ──run──▶ a thread for each fence agent
//! ```
//!
//! One thread owns the node and sleeps in poll(2) until a datagram, a question or a deadline comes; nothing on it waits for a
//! disk, a program or a name service, and it runs before ordinary threads, so that signs of life go out in time. What has to be
//! there before it begins is waited for by [`start`].
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod agents;
mod back;
mod detail;
mod device;
mod document;
mod driver;
mod fence_monitor;
mod files;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod group;
mod heuristics;
mod liveness;
mod names;
mod places;
mod qdisk;
mod qdisk_io;
mod quorum_disk;
mod setup;
mod sockets;
mod start;
mod store;
pub mod witness;

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::{Life, Root};
use block::Registry;

pub use agents::{check_agents, check_power_switch, describe_agent};
#[cfg(feature = "fuzzing")]
pub use fuzz::{fuzz_questions, fuzz_state};
pub use group::Group;
pub use liveness::NodeProblem;
pub use names::find as addresses_of;
pub use places::Problem;
pub use quorum_disk::{AttachedAs, HeaderError, QuorumDevice, block_devices};
pub use setup::{CONFIGURATION, KEY, NAME, SetupError, configured, is_configured, read_key, warn_of_readers};

use driver::Inbox;
use ha_node::api::DrillProgress;
use ha_node::{Change, Check, Cx, Event, Node, Objection, Report, Run};
use start::Start;

/// How often it is told how far a drill is.
const DRILL_LOOK: Duration = Duration::from_millis(200);
/// Who asks what is wrong does not wait longer than that.
const GLANCE: Duration = Duration::from_secs(1);

/// Hears of everything that happens in the cluster, on the node's thread: it must not wait for anything. After
/// [`Event::Evicted`] it sees to it that [`Node::gave_up`] is called, here or later by [`Engine::ask`].
pub type Watcher = Box<dyn FnMut(&mut Node, &mut Cx<'_>, &Event) + Send>;

/// A fence agent that is no program: part of the daemon. Runs on a thread of its own and may take as long as [`Run::limit`];
/// gets the victim's name. None: it knows no such agent, and a program is looked for.
pub type BuiltIn = Arc<dyn Fn(&Run, &str) -> Option<Result<(), NotFenced>> + Send + Sync>;

/// Why a fence agent did not do what it was to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotFenced {
    /// In words: what is wrong, and what would be right.
    #[error("{0}")]
    Failed(String),
    /// The device refuses this node itself: it was fenced, and gives up its state.
    #[error("{0}")]
    Refused(String),
    /// No connection to the storage server could be established.
    #[error("{0}")]
    Unreachable(String),
}

impl From<String> for NotFenced {
    fn from(why: String) -> Self {
        NotFenced::Failed(why)
    }
}

/// What a node finds around it in its daemon.
pub struct Surroundings {
    /// Hears of everything.
    pub watcher: Watcher,
    /// Fence agents of the daemon.
    pub agent: BuiltIn,
    /// Devices by name, for the quorum disk.
    pub registry: Arc<Registry>,
    /// Which of them a block device of the kernel is, so that the quorum disk does not depend on the attachment.
    pub attached_as: AttachedAs,
    /// While it reports a problem, this node does not renew the witness's vote or write to the quorum disk.
    pub node_problem: NodeProblem,
    /// Whether this node has iSCSI sessions, or is about to log in. May block.
    pub uses_iscsi: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl Default for Surroundings {
    /// Nobody listens, all agents are programs, and all devices are those of the machine.
    fn default() -> Self {
        Surroundings {
            watcher: Box::new(|_, _, _| {}),
            agent: Arc::new(|_, _| None),
            registry: Arc::new(Registry::default()),
            attached_as: Arc::new(|_| None),
            node_problem: Arc::new(|| None),
            uses_iscsi: Arc::new(|| true),
        }
    }
}

/// The node is not there yet, or not any more, or does not answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Gone {
    /// It waits for something before it can begin.
    #[error("this node is not in its cluster yet: {0}")]
    Waits(String),
    /// It left the cluster.
    #[error("this node has left the cluster")]
    Left,
    /// It did not answer in time.
    #[error("the cluster's thread does not answer")]
    Silent,
}

impl From<RecvTimeoutError> for Gone {
    fn from(e: RecvTimeoutError) -> Self {
        match e {
            RecvTimeoutError::Disconnected => Gone::Left,
            RecvTimeoutError::Timeout => Gone::Silent,
        }
    }
}

/// Puts the calling thread before ordinary ones, and keeps in memory what it needs. What is not permitted is said once.
pub(crate) fn hurry() {
    static MEMORY: Once = Once::new();
    static PRIORITY: Once = Once::new();
    MEMORY.call_once(|| {
        if let Err(e) = reactor::urgent::lock_memory() {
            tracing::warn!(
                "[TOTEM] memory is not locked: {e}; while this machine swaps, others may take it for dead"
            );
        }
    });
    if let Err(e) = reactor::urgent::hurry() {
        let why = "while this machine is busy, others may take it for dead";
        PRIORITY.call_once(|| tracing::warn!("[TOTEM] no real-time priority: {e}; {why}"));
    }
}

/// A node of a cluster that runs, or waits for what it needs to begin.
pub struct Engine {
    inbox: Arc<Inbox>,
    start: Arc<Start>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Engine {
    /// Starts the node that the files below `root` describe. Where only something is missing that may come by itself, a name or a
    /// network, the node begins once that is there ([`Engine::problems`]).
    pub fn start(root: &Root, around: Surroundings) -> Result<Engine, SetupError> {
        let inbox = Arc::new(Inbox::new().map_err(SetupError::Thread)?);
        let (start, thread) = start::begin(root, &inbox, around)?;
        Ok(Engine { inbox, start, thread: Mutex::new(Some(thread)) })
    }

    /// This node as it names itself to storage before it is in the cluster, as far as that is known.
    pub fn life(&self) -> Option<Life> {
        self.start.life()
    }

    /// What keeps this node or others out of the cluster and is not theirs to mend: a sentence each.
    pub fn problems(&self) -> Vec<String> {
        match self.ask(GLANCE, |_, report, _| report.problems.clone()) {
            Ok(problems) => problems,
            Err(Gone::Left) => Vec::new(),
            Err(why) => vec![why.to_string()],
        }
    }

    /// Runs `f` on the node's thread.
    pub fn ask<T: Send + 'static>(
        &self,
        limit: Duration,
        f: impl FnOnce(&mut Node, &Report, &mut Cx<'_>) -> T + Send + 'static,
    ) -> Result<T, Gone> {
        self.start.look()?;
        let (tell, told) = sync_channel(1);
        self.inbox.put(Box::new(move |driver, cx| {
            driver.look_around();
            // Who asked may have given up.
            let _ = tell.send(f(&mut driver.node, &driver.report, cx));
        }));
        Ok(told.recv_timeout(limit)?)
    }

    /// Asks all fence devices whether they work, and tells how far it is; the outer error is the node's, the inner one why there
    /// is no drill.
    pub fn drill(
        &self,
        limit: Duration,
        mut progress: impl FnMut(DrillProgress),
    ) -> Result<Result<Vec<Check>, String>, Gone> {
        self.start.look()?;
        let (tell, told) = sync_channel(1);
        self.inbox.put(Box::new(move |driver, cx| match driver.node.drill(cx) {
            Ok(()) => driver.drills.push(tell),
            Err(why) => {
                let _ = tell.send(Err(why.to_string()));
            }
        }));
        let until = Instant::now() + limit;
        loop {
            match told.recv_timeout(DRILL_LOOK) {
                Err(RecvTimeoutError::Timeout) if Instant::now() < until => {
                    if let Some(now) = self.ask(limit, |node, _, _| node.drilling())? {
                        progress(now);
                    }
                }
                end => return Ok(end?),
            }
        }
    }

    /// Makes all members go by another cluster.conf: the whole text, as `change` makes it from the present one. The outer error
    /// is the node's, the inner one why nothing changed.
    pub fn configure(
        &self,
        limit: Duration,
        change: impl FnOnce(&Node) -> Result<String, Objection> + Send + 'static,
    ) -> Result<Result<Change, Objection>, Gone> {
        self.start.look()?;
        let (tell, told) = sync_channel(1);
        self.inbox.put(Box::new(move |driver, cx| match change(&driver.node) {
            Ok(text) => {
                // The answer comes out of the node later, never within the call.
                let ticket = driver.node.propose(cx, text);
                driver.askers.insert(ticket, tell);
            }
            Err(why) => {
                let _ = tell.send(Err(why));
            }
        }));
        Ok(told.recv_timeout(limit)?)
    }

    /// Whether the node is there, or is about to.
    pub fn is_running(&self) -> bool {
        !self.inbox.is_closed()
    }

    /// Before it leaves, and while the quorum disk can still be reached: has another node be the master, so that those who stay are never
    /// without the disk's votes. False where that is not over within `limit`.
    pub fn give_way(&self, limit: Duration) -> bool {
        if self.start.look().is_err() {
            return true;
        }
        let (done, over) = sync_channel(1);
        self.inbox.put(Box::new(move |driver, _| driver.give_way(done)));
        over.recv_timeout(limit) != Err(RecvTimeoutError::Timeout)
    }

    /// Leaves the cluster, and waits for that. Everything that used it has ended.
    pub fn leave(&self, limit: Duration) -> Result<(), Gone> {
        self.go(limit, Node::leave)
    }

    /// The same, for good: the others do not expect its votes any more.
    pub fn resign(&self, limit: Duration) -> Result<(), Gone> {
        self.go(limit, Node::resign)
    }

    fn go(&self, limit: Duration, how: fn(&mut Node, &mut Cx<'_>)) -> Result<(), Gone> {
        if self.start.give_up() {
            return Ok(());
        }
        let (tell, told) = sync_channel::<()>(1);
        self.inbox.put(Box::new(move |driver, cx| {
            driver.leavers.push(tell);
            how(&mut driver.node, cx);
        }));
        match told.recv_timeout(limit) {
            Err(RecvTimeoutError::Timeout) => return Err(Gone::Silent),
            Ok(()) | Err(RecvTimeoutError::Disconnected) => {}
        }
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        // It is at its end; a panic of it was logged.
        let _ = thread.map(JoinHandle::join);
        Ok(())
    }
}
