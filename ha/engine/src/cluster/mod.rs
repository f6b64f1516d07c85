//! Runs a [`Node`] on a real host, with UDP sockets, a state file that survives crashes, and fence agents.
//!
//! ```text
//!   peers ◀─UDP─▶ ┌ "cluster" thread ┐ ◀─request─ control operations
//!                 │ Node             │ ──write──▶ "cluster-store" thread ─▶ /var/lib/plinth/cluster/state
//!                 │ StatusReporter   │ ──write──▶ "cluster-conf" thread: names, cluster.conf and the files alongside it
//!                 └──────────────────┘ ──run────▶ a thread for each fence agent
//! ```
//!
//! One thread owns the node and sleeps in poll(2) until a datagram, a request or a deadline arrives. To send heartbeats on time,
//! that thread has a higher priority than normal threads and never waits for a disk, a program or the resolver. Before it creates
//! the node, it waits for the node's prerequisites (see [`start`]).

mod agent_program;
mod conf_files;
pub mod corosync_conf;
mod debug_log;
mod driver;
mod fence_agents;
mod fence_monitor;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod group;
mod group_queues;
mod heuristics;
mod liveness;
pub mod operations;
mod peer_restarts;
mod qdisk;
mod qdisk_device;
mod qdisk_io;
mod quorum_device;
mod rejoin;
mod scsi_keys;
mod scsi_program;
mod setup;
mod shared_disks;
mod sockets;
mod start;
mod store;
mod versioned_file;
pub mod witness;

use std::collections::BTreeSet;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex, Once};
use std::time::{Duration, Instant};

pub use agent_program::AgentProgramError;
use base::{NodeIncarnation, Root};
use block::Registry;
use driver::Inbox;
pub use fence_agents::{AgentFindings, check_agents, check_power_switch, describe_agent};
#[cfg(feature = "fuzzing")]
pub use fuzz::{fuzz_api_requests, fuzz_state};
pub use group::Group;
pub use ha_api::local::node_addresses::{AddressProblem, DEFAULT_PORT, redundant_addresses};
pub use ha_api::local::{
    CONF_PATH, KEY_PATH, NODE_NAME_PATH, ResolveError, SetupError, addresses_of, configured, is_configured,
    key_file, read_key, warn_if_key_exposed,
};
use ha_cluster::node::api::DrillProgress;
use ha_cluster::node::{
    ConfChange, ConfRejection, Cx, DrillCheck, FenceRun, Node, NodeEvent, StatusReporter,
};
pub use liveness::NodeProblem;
pub use peer_restarts::PeerRestarts;
pub use qdisk_device::{AttachedAs, HeaderError, QuorumDevice, QuorumDeviceError, block_devices};
use runtime::task;
pub use scsi_keys::{REGISTRATION_WINDOW, ScsiInitiator, ScsiKeyError, VictimKeys};
pub use scsi_program::is_aptpl_off;
use start::StartProgress;

/// The interval between progress reports during a fence drill.
const DRILL_PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for querying the node's problems.
const PROBLEM_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Receives every cluster event. It runs on the cluster thread and must not block. After [`NodeEvent::Evicted`], it must ensure that
/// [`Node::confirm_state_discarded`] is called, either directly or later through [`Engine::call`].
pub type EventWatcher = Box<dyn FnMut(&mut Node, &mut Cx<'_>, &NodeEvent) + Send>;

/// Runs a fence agent that is built into the daemon, given the request and the victim's name. The call runs on its own thread and may
/// take up to [`FenceRun::limit`]. `None` means that the agent is not built in, so an external program is used.
pub type BuiltInFencer = Arc<dyn Fn(&FenceRun, &str) -> Option<Result<(), FenceAgentError>> + Send + Sync>;

/// Returns the IDs of the disks that this node has logged in to. It must return the same `Arc` until the IDs change. It runs on the
/// cluster thread and must not block.
pub type DiskIds = Box<dyn Fn() -> Option<Arc<BTreeSet<u64>>> + Send>;

/// Why a fence agent failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FenceAgentError {
    /// A message that states the problem and the remedy.
    #[error("{0}")]
    Failed(String),
    /// The device rejects requests from this node, which means that this node has been fenced and must discard its state.
    #[error("{0}")]
    Refused(String),
    /// No connection to the storage server could be established.
    #[error("{0}")]
    Unreachable(String),
}

impl FenceAgentError {
    /// Wraps an agent's own error, which the cluster records and sends to the other nodes as text.
    pub fn failed(error: impl std::fmt::Display) -> FenceAgentError {
        FenceAgentError::Failed(error.to_string())
    }
}

/// Decides whether this node can agree to a new cluster.conf. It may block.
pub type ProposalCheck = Box<
    dyn Fn(&ha_conf::ClusterConf, base::NodeId) -> Result<(), Box<dyn std::error::Error + Send + Sync>>
        + Send,
>;

/// The services that the daemon provides to the cluster node.
pub struct DaemonServices {
    /// Receives every cluster event.
    pub watcher: EventWatcher,
    /// The daemon's built-in fence agents.
    pub agent: BuiltInFencer,
    /// The device registry, in which the quorum disk is looked up.
    pub registry: Arc<Registry>,
    /// Maps a kernel block device to its registry device, so that quorum disk I/O can bypass the kernel attachment.
    pub attached_as: AttachedAs,
    /// Reports the daemon's health. While there is a problem, this node does not renew the witness's vote or write to the quorum
    /// disk.
    pub node_problem: NodeProblem,
    /// Whether this node has iSCSI sessions, or is about to log in. May block.
    pub uses_iscsi: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The disks that `fence_scsi` must cover if its `devices` parameter is not set.
    pub disk_ids: DiskIds,
    /// Runs before this node votes for a new cluster.conf, and gets this node's ID.
    pub check_proposal: ProposalCheck,
    /// Receives the restarts of other nodes.
    pub peer_restarts: PeerRestarts,
    /// The incarnation that announced a restart, if the daemon has the state that it left.
    pub predecessor: Option<base::Incarnation>,
}

impl Default for DaemonServices {
    /// Provides no watcher, no built-in fence agents and an empty device registry.
    fn default() -> Self {
        DaemonServices {
            watcher: Box::new(|_, _, _| {}),
            agent: Arc::new(|_, _| None),
            registry: Arc::new(Registry::default()),
            attached_as: Arc::new(|_| None),
            node_problem: Arc::new(|| None),
            uses_iscsi: Arc::new(|| true),
            disk_ids: Box::new(|| None),
            check_proposal: Box::new(|_, _| Ok(())),
            peer_restarts: PeerRestarts::default(),
            predecessor: None,
        }
    }
}

/// The node has not started yet, has stopped, or does not respond.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeUnavailable {
    /// The node is waiting for a prerequisite before it can start.
    #[error("this node has not joined its cluster yet: {0}")]
    Waiting(String),
    /// The node has left the cluster.
    #[error("this node has left the cluster")]
    Left,
    /// The node did not respond in time.
    #[error("the cluster thread is not responding")]
    TimedOut,
}

impl From<RecvTimeoutError> for NodeUnavailable {
    fn from(e: RecvTimeoutError) -> Self {
        match e {
            RecvTimeoutError::Disconnected => NodeUnavailable::Left,
            RecvTimeoutError::Timeout => NodeUnavailable::TimedOut,
        }
    }
}

/// Gives the calling thread real-time priority and locks memory. Each failure is logged only once.
pub(crate) fn enable_realtime() {
    static MEMORY: Once = Once::new();
    static PRIORITY: Once = Once::new();

    MEMORY.call_once(|| {
        if let Err(e) = reactor::realtime::lock_memory() {
            tracing::warn!(error = %e, "[TOTEM] cannot lock memory; other nodes may declare this node dead while the host is swapping");
        }
    });

    if let Err(e) = reactor::realtime::set_realtime_priority() {
        PRIORITY.call_once(|| tracing::warn!(error = %e, "[TOTEM] cannot set real-time priority; other nodes may declare this node dead while the host is busy"));
    }
}

/// A cluster node that is running or waiting for its prerequisites.
pub struct Engine {
    inbox: Arc<Inbox>,
    start: Arc<StartProgress>,
    thread: Mutex<Option<task::Task>>,
}

impl Engine {
    /// Starts the node that the files below `root` describe. If a prerequisite such as a host name or the network is only
    /// temporarily missing, the node starts once it is available (see [`Engine::problems`]).
    pub fn start(root: &Root, services: DaemonServices) -> Result<Engine, SetupError> {
        let inbox = Arc::new(Inbox::new().map_err(SetupError::Thread)?);
        let (start, thread) = start::start_cluster_thread(root, &inbox, services)?;
        Ok(Engine { inbox, start, thread: Mutex::new(Some(thread)) })
    }

    /// Returns the incarnation that this node presents to storage before it has joined the cluster, if that is known yet.
    pub fn incarnation(&self) -> Option<NodeIncarnation> {
        self.start.incarnation()
    }

    /// Returns one message for each problem that keeps a node out of the cluster and needs an administrator.
    pub fn problems(&self) -> Vec<String> {
        match self.call(PROBLEM_QUERY_TIMEOUT, |_, report, _| report.problems.clone()) {
            Ok(problems) => problems,
            Err(NodeUnavailable::Left) => Vec::new(),
            Err(error) => vec![error.to_string()],
        }
    }

    /// Runs `f` on the cluster thread.
    pub fn call<T: Send + 'static>(
        &self,
        timeout: Duration,
        f: impl FnOnce(&mut Node, &StatusReporter, &mut Cx<'_>) -> T + Send + 'static,
    ) -> Result<T, NodeUnavailable> {
        self.start.check_running()?;
        let (reply_tx, reply_rx) = task::reply_channel(1);
        self.inbox.push(Box::new(move |driver, cx| {
            driver.refresh_report();
            reply_tx.send(f(&mut driver.node, &driver.report, cx));
        }));

        Ok(reply_rx.recv_timeout(timeout)?)
    }

    /// Sets the cluster key for later handshakes with other nodes and with the witness.
    pub fn set_key(
        &self,
        timeout: Duration,
        key: ha_cluster::link::ClusterKey,
    ) -> Result<(), NodeUnavailable> {
        self.start.check_running()?;
        let (reply_tx, reply_rx) = sync_channel(1);
        self.inbox.push(Box::new(move |driver, _| {
            base::lock(&driver.device_context.key).clone_from(&key);
            driver.node.set_key(key);
            // The caller may have timed out.
            let _ = reply_tx.send(());
        }));

        Ok(reply_rx.recv_timeout(timeout)?)
    }

    /// Checks that all fence devices work, and reports progress. The outer error means that the node is unavailable, and the
    /// inner one that the drill could not start.
    pub fn drill(
        &self,
        timeout: Duration,
        mut progress: impl FnMut(DrillProgress),
    ) -> Result<Result<Vec<DrillCheck>, ha_cluster::fence::FenceRefusal>, NodeUnavailable> {
        self.start.check_running()?;
        let (reply_tx, reply_rx) = sync_channel(1);
        self.inbox.push(Box::new(move |driver, cx| match driver.node.drill(cx) {
            Ok(()) => driver.drills.push(reply_tx),
            Err(error) => {
                let _ = reply_tx.send(Err(error));
            }
        }));

        let deadline = Instant::now() + timeout;
        loop {
            match reply_rx.recv_timeout(DRILL_PROGRESS_INTERVAL) {
                Err(RecvTimeoutError::Timeout) if Instant::now() < deadline => {
                    if let Some((done, total)) =
                        self.call(timeout, |node, _, _| node.fencing().drill_progress())?
                    {
                        progress(DrillProgress { done, total });
                    }
                }
                result => return Ok(result?),
            }
        }
    }

    /// Switches all members to a new cluster.conf. `change` returns the complete new text, which it may derive from the current
    /// one. The outer error means that the node is unavailable, and the inner one that the change was rejected.
    pub fn configure(
        &self,
        timeout: Duration,
        change: impl FnOnce(&Node) -> Result<String, ConfRejection> + Send + 'static,
    ) -> Result<Result<ConfChange, ConfRejection>, NodeUnavailable> {
        self.start.check_running()?;
        let (reply_tx, reply_rx) = sync_channel(1);
        self.inbox.push(Box::new(move |driver, cx| match change(&driver.node) {
            Ok(text) => {
                // The node always emits the result later, never during this call.
                let ticket = driver.node.propose(cx, text);
                driver.conf_waiters.insert(ticket, reply_tx);
            }
            Err(error) => {
                let _ = reply_tx.send(Err(error));
            }
        }));

        Ok(reply_rx.recv_timeout(timeout)?)
    }

    /// Whether the node is running or starting.
    pub fn is_running(&self) -> bool {
        !self.inbox.is_closed()
    }

    /// Hands the quorum disk's master role to another node, so that the remaining nodes keep the disk's votes without a gap. Call
    /// this before leaving, while the disk is still reachable. Returns false if the handover does not finish within `timeout`.
    pub fn hand_over_master(&self, timeout: Duration) -> bool {
        if self.start.check_running().is_err() {
            return true;
        }

        let (done, finished) = sync_channel(1);
        self.inbox.push(Box::new(move |driver, _| driver.hand_over_master(done)));
        finished.recv_timeout(timeout) != Err(RecvTimeoutError::Timeout)
    }

    /// Leaves the cluster and waits until the cluster thread has exited. All users of the cluster must have stopped.
    pub fn leave(&self, timeout: Duration) -> Result<(), NodeUnavailable> {
        self.leave_with(timeout, Node::leave)
    }

    /// Leaves the cluster permanently, so that the other nodes no longer expect this node's votes.
    pub fn resign(&self, timeout: Duration) -> Result<(), NodeUnavailable> {
        self.leave_with(timeout, Node::resign)
    }

    fn leave_with(
        &self,
        timeout: Duration,
        start_leaving: fn(&mut Node, &mut Cx<'_>),
    ) -> Result<(), NodeUnavailable> {
        if self.start.cancel_start() {
            return Ok(());
        }

        let (reply_tx, reply_rx) = sync_channel::<()>(1);
        self.inbox.push(Box::new(move |driver, cx| {
            driver.pending_leaves.push(reply_tx);
            start_leaving(&mut driver.node, cx);
        }));

        match reply_rx.recv_timeout(timeout) {
            Err(RecvTimeoutError::Timeout) => return Err(NodeUnavailable::TimedOut),
            Ok(()) | Err(RecvTimeoutError::Disconnected) => {}
        }

        let thread = base::lock(&self.thread).take();

        // The thread is exiting, and any panic has been logged.
        thread.and_then(task::Task::join);
        Ok(())
    }
}
