//! The messages that workers receive from each other and from the control plane.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use runtime::task::ReplySender;
use target_config::admission::FenceParams;
use target_config::backend::{SessionView, Tid};
use target_core::session::{ConnectionHandover, PeerInfo, SessionHandover};

use super::executor::{ExecutorMessage, MovableSession};

/// All of a worker's state for a session, in transit.
pub(crate) struct MigratingSession {
    pub handover: SessionHandover,
    pub socket: Arc<OwnedFd>,
    pub peer: PeerInfo,
    pub state: MovableSession,
    /// The session's total work at the last load check.
    pub work_total: u64,
}

/// One worker's progress in enforcing a fence.
#[derive(Debug, Default)]
pub(crate) struct FenceProgress {
    /// The number of the fenced node's sessions that were found.
    pub sessions: usize,
    /// The number of those sessions' commands.
    pub commands: usize,
    /// Whether all of those sessions and commands have ended.
    pub is_drained: bool,
    /// The LUNs that still have commands running.
    pub busy_luns: Vec<String>,
}

/// What a listener's connections speak.
#[derive(Clone, Copy)]
pub(crate) enum Protocol {
    /// iSCSI, with this portal group tag.
    Iscsi(u16),
    Nvme,
}

pub(crate) enum WorkerMessage {
    /// A message for the worker's executor.
    Executor(ExecutorMessage),
    /// A new connection.
    Connection { socket: OwnedFd, peer: PeerInfo },
    /// A new NVMe connection.
    Queue { socket: OwnedFd, addresses: target_nvme::Addresses },
    /// An NVMe controller was reset: end its I/O queues.
    EndStaleQueues,
    /// The NVMe subsystems have changed.
    RefreshNvme { reply: ReplySender<()> },
    /// A connection whose session runs on this worker.
    Adopt { socket: Arc<OwnedFd>, peer: PeerInfo, transfer: ConnectionHandover },
    /// A session that moves here from another worker.
    Session(Box<MigratingSession>),
    /// A busy worker asks for this worker's load. The reply is `LoadReport`.
    LoadRequest { from: u32 },
    /// A worker's load, in thousandths of its time.
    LoadReport { load: u64, from: u32 },
    /// These targets were added, changed or removed in the snapshot: update their sessions.
    Refresh { targets: Arc<[Tid]>, reply: ReplySender<()> },
    /// The discovery accounts were changed in the snapshot: end the sessions that relied on the old ones.
    RefreshDiscovery { reply: ReplySender<()> },
    /// Start accepting connections on a socket.
    Listen { socket: OwnedFd, address: SocketAddr, protocol: Protocol, reply: ReplySender<()> },
    /// Stop listening on an address.
    Unlisten { address: SocketAddr, reply: ReplySender<()> },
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

impl From<ExecutorMessage> for WorkerMessage {
    fn from(message: ExecutorMessage) -> Self {
        WorkerMessage::Executor(message)
    }
}
