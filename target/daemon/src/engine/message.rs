//! The messages that workers receive from each other and from the control plane.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use block::IoError;
use scsi::NexusId;
use target_session::{ConnectionHandover, PeerInfo};
use task::ReplySender;

use super::admission::{FenceParams, FenceProgress};
use super::session_migration::MigratingSession;
use crate::ledger_driver::{CompletionGuard, LunOperation};
use target_control::backend::{LunHandle, NexusStats, SessionView, Tid};

/// A request to abort the tasks of certain nexuses on certain LUNs.
#[derive(Clone, Debug)]
pub(crate) struct AbortRequest {
    /// The requesting worker.
    pub from: u32,
    /// The requesting worker's job number.
    pub job: u64,
    /// The LUNs whose tasks are aborted.
    pub units: Arc<[LunHandle]>,
    /// The nexuses whose tasks are aborted. `None` means all.
    pub nexuses: Option<Arc<[NexusId]>>,
    /// A nexus whose tasks are skipped, because its own session state machine handles them.
    pub exempt_nexus: Option<NexusId>,
    /// Afterwards, close this target's sessions that use the LUNs (cold reset).
    pub close: Option<Tid>,
}

/// A message to a worker.
pub(crate) enum WorkerMessage {
    /// A new connection.
    Connection { socket: OwnedFd, peer: PeerInfo },
    /// A connection whose session runs on this worker.
    Adopt { socket: Arc<OwnedFd>, peer: PeerInfo, transfer: ConnectionHandover },
    /// A session that moves here from another worker.
    Session(Box<MigratingSession>),
    /// A busy worker asks for this worker's load. The reply is `LoadReport`.
    LoadRequest { from: u32 },
    /// A worker's load, in thousandths of its time.
    LoadReport { load: u64, from: u32 },
    /// A waiting task may continue.
    Wake { key: usize, serial: u64 },
    /// The result of storing a task's reservations on its pool's disk.
    ReservationsKept { key: usize, serial: u64, result: Result<(), IoError> },
    /// The result of persisting a task's reservation state.
    Persisted { key: usize, serial: u64, result: Result<(), IoError> },
    /// Abort tasks. The reply is `AbortDone`.
    Abort(AbortRequest),
    /// Another worker has finished its part of a job.
    AbortDone { job: u64 },
    /// The cluster's other nodes have finished their part of a job, or have failed to.
    RemoteDone { job: u64, is_done: bool },
    /// Perform an operation on a LUN on behalf of the cluster.
    LunOperation { unit: LunHandle, operation: LunOperation, completion: Arc<CompletionGuard> },
    /// These targets were added, changed or removed in the snapshot: update their sessions.
    Refresh { targets: Arc<[Tid]>, reply: ReplySender<()> },
    /// The discovery accounts were changed in the snapshot: end the sessions that relied on the old ones.
    RefreshDiscovery { reply: ReplySender<()> },
    /// Start accepting connections on a socket.
    Listen { socket: OwnedFd, address: SocketAddr, tag: u16, reply: ReplySender<()> },
    /// Stop listening on an address.
    Unlisten { address: SocketAddr, reply: ReplySender<()> },
    /// Count the LUN's tasks in flight.
    CountTasks { unit: LunHandle, reply: ReplySender<usize> },
    /// Remove the LUN from every session, abort its tasks, and reply when this worker no longer uses it.
    CloseUnit { unit: LunHandle, reply: ReplySender<()> },
    /// The LUN's backing store has changed: reopen its channel.
    ReopenUnit { unit: LunHandle, reply: ReplySender<()> },
    /// Report the LUN's counters.
    UnitStats { unit: LunHandle, reply: ReplySender<Vec<NexusStats>> },
    /// Report the counters of all LUNs.
    AllStats { reply: ReplySender<Vec<(LunHandle, NexusStats)>> },
    /// List a target's sessions.
    Sessions { tid: Tid, reply: ReplySender<Vec<SessionView>> },
    /// Drop a connection. The reply is two flags: whether this worker had the session, and whether it had the connection.
    DropConnection { tid: Tid, sid: u64, cid: u32, reply: ReplySender<(bool, bool)> },
    /// Drop all sessions of a target, or only session `sid`. The reply comes when they have ended.
    DropSessions { tid: Tid, sid: Option<u64>, reply: ReplySender<()> },
    /// Ask the sessions with these (local, peer) connections to log out. The reply is the number of those sessions.
    RequestLogout { connections: Arc<BTreeSet<(SocketAddr, SocketAddr)>>, reply: ReplySender<usize> },
    /// Drop the sessions that a fence matches, and report the sessions and commands that have not ended yet. `index` is the
    /// receiving worker's number.
    Fence { fence: Arc<FenceParams>, index: usize, reply: ReplySender<(usize, FenceProgress)> },
}
