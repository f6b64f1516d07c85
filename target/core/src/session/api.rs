//! The interface between the state machine and the engine that drives it: IDs, batches, actions, and the queries of a login.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use base::{Entropy, Mono};
use block::Pool;
pub use block::{RxBatch, Segment, TxBatch};
use iscsi::chap::{Account, Algorithm};
use iscsi::name::IscsiName;
use iscsi::params::{ConnectionParams, NegotiationSettings, SessionParams};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl $name {
            /// The slot number. It is small and reused, so the engine can use it as a table index.
            pub fn index(self) -> usize {
                (self.0 & 0xffff_ffff) as usize
            }
        }

        impl crate::session::slots::SlotId for $name {
            fn make(index: u32, generation: u32) -> Self {
                $name(u64::from(index) | u64::from(generation) << 32)
            }

            #[inline]
            fn parts(self) -> (usize, u32) {
                (self.index(), (self.0 >> 32) as u32)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}.{}", self.index(), self.0 >> 32)
            }
        }
    };
}

id! {
    /// A connection of this state machine: slot and generation. Every method ignores a stale ID.
    ConnId
}
id! {
    /// A session of this state machine: slot and generation.
    SessionId
}
id! {
    /// A SCSI command of this state machine: slot and generation.
    TaskId
}
id! {
    /// A task management function that the engine carries out: slot and generation.
    TmfId
}

/// Maximum FirstBurstLength. The unsolicited data of a full command window must leave buffer space for R2Ts.
pub const FIRST_BURST_MAX: u32 = base::limits::RECV_DATA_SEGMENT_MAX;

const _: () = {
    let unsolicited = FIRST_BURST_MAX as usize
        * (base::limits::COMMANDS_PER_SESSION_MAX + base::limits::IMMEDIATE_COMMANDS_PER_SESSION_MAX)
            as usize;
    assert!(
        unsolicited + base::limits::TRANSFER_BYTES_MAX as usize <= base::limits::SESSION_WRITE_BYTES_MAX,
        "unsolicited data could use up the session's write buffers and deadlock its commands"
    );
};

/// The context that the engine passes to every call.
pub struct MachineContext<'a> {
    /// The current time.
    pub now: Mono,
    /// The thread's buffer pool.
    pub pool: &'a Pool,
    /// A source of random bytes.
    pub entropy: &'a mut dyn Entropy,
    /// The targets, and who may use them.
    pub directory: &'a mut dyn LoginDirectory,
}

/// The addresses of a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The initiator's address.
    pub peer: SocketAddr,
    /// The local address that the initiator connected to.
    pub local: SocketAddr,
    /// The portal group of that address.
    pub portal_group: u16,
}

/// The state machine's configuration. [`MachineConfig::default`] takes every limit from `base::limits`.
#[derive(Clone, Debug)]
pub struct MachineConfig {
    /// The number of the state machine's thread, as used by [`LoginDirectory::register_session`] and [`LoginDirectory::find_session`].
    pub thread: u32,
    /// Maximum number of connections.
    pub connections_max: usize,
    /// Maximum number of unauthenticated connections: those that are still logging in, and those of discovery sessions.
    pub unauthenticated_max: usize,
    /// Maximum number of sessions, including discovery sessions.
    pub sessions_max: usize,
    /// Seconds that a login may take.
    pub login_seconds_max: u64,
    /// Seconds without progress of a pending send before the connection is dropped.
    pub tx_stall_seconds_max: u64,
    /// Maximum bytes of write data that one session buffers at a time. Must be at least `base::limits::TRANSFER_BYTES_MAX` plus
    /// the unsolicited data of a full command window.
    pub session_write_bytes_max: usize,
    /// Maximum bytes of write data that all sessions buffer and write at a time.
    pub write_bytes_max: usize,
    /// The target stops reading from a connection while more than this many bytes of replies are queued on it.
    pub connection_tx_bytes_max: usize,
    /// How long a login waits for the tasks of the session that it replaces. After that, the new session starts while the old one is
    /// still ending, and the engine must delay its commands to the LUNs of those tasks. `None` waits until they have ended.
    pub reinstatement_timeout: Option<std::time::Duration>,
}

impl Default for MachineConfig {
    fn default() -> Self {
        use base::limits as l;
        MachineConfig {
            thread: 0,
            connections_max: l::CONNECTIONS_MAX,
            unauthenticated_max: l::CONNECTIONS_UNAUTHENTICATED_MAX,
            sessions_max: l::SESSIONS_MAX,
            login_seconds_max: l::LOGIN_SECONDS_MAX,
            tx_stall_seconds_max: l::TX_STALL_SECONDS_MAX,
            session_write_bytes_max: l::SESSION_WRITE_BYTES_MAX,
            write_bytes_max: l::REACTOR_WRITE_BYTES_MAX,
            connection_tx_bytes_max: l::CONNECTION_TX_BYTES_MAX,
            reinstatement_timeout: None,
        }
    }
}

/// Why a connection was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionRefusal {
    /// The connection limit is reached.
    #[error("too many connections (limit {0})")]
    TooManyConnections(usize),
    /// Too many connections have not finished their login, and none can be evicted for this one.
    #[error("too many unauthenticated connections (limit {0})")]
    TooManyUnauthenticated(usize),
}

/// An action for the engine. The engine drains them with [`crate::session::SessionMachine::poll_action`] after each loop iteration.
#[derive(Debug)]
pub enum TargetAction {
    /// [`crate::session::SessionMachine::take_tx`] has data, unless a send is already in flight.
    Transmit(ConnId),
    /// [`crate::session::SessionMachine::take_rx`] can provide buffers again, after an earlier call returned `None`.
    Resume(ConnId),
    /// Run the command. The engine replies with `task_done`, or with `task_aborted` after [`TargetAction::AbortTask`].
    Execute {
        /// The task's ID.
        task: TaskId,
        /// The task's session.
        session: SessionId,
        /// The 8-byte LUN field.
        lun: u64,
        /// The command with all of its write data.
        command: crate::scsi::Command,
    },
    /// Abort the task. The engine replies exactly once: with `task_aborted` when the task has no operation in flight any more, or with
    /// `task_done` if the task had already ended. Any SCSI reply is discarded.
    AbortTask {
        /// The task to abort.
        task: TaskId,
    },
    /// Perform the engine's part of a task management function. The state machine aborts the requesting session's own tasks in
    /// parallel. The engine calls [`crate::session::SessionMachine::abort_tasks`] for every other affected session, resets the LUNs, and then
    /// calls `tmf_done`. For ABORT TASK SET, the engine only checks that the LUN exists.
    Manage {
        /// The function's ID.
        tmf: TmfId,
        /// The requesting session.
        session: SessionId,
        /// The 8-byte LUN field; 0 for target resets.
        lun: u64,
        /// The function to perform.
        function: TmfFunction,
    },
    /// The tasks of an [`crate::session::SessionMachine::abort_tasks`] call have ended.
    TasksAborted {
        /// The token that was passed to the call.
        token: u64,
    },
    /// A normal session reached the full feature phase.
    SessionUp {
        /// The new session.
        session: SessionId,
    },
    /// A session that was up has ended: all of its connections are closed and all of its tasks have ended. Its ID is now invalid.
    SessionDown {
        /// The session that ended.
        session: SessionId,
        /// Whether it ended with a logout, so that every reply has arrived.
        logged_out: bool,
    },
    /// Move the connection to another thread: [`crate::session::SessionMachine::extract`] here, [`crate::session::SessionMachine::adopt`] there.
    Handover {
        /// The connection to move.
        conn: ConnId,
        /// The thread that runs its session.
        thread: u32,
    },
    /// The connection has ended and its ID is invalid: shut down the socket. This action is emitted exactly once for every connection
    /// that was accepted and not extracted, even after `conn_failed`.
    ///
    /// After an orderly end, all queued data has been sent. A connection that is dropped (NOP-In timeout, reinstatement) may be
    /// closed with a send still in flight. The engine may drop an outstanding batch or return it. A returned batch is ignored.
    Close(ConnId),
}

/// Task management functions that reach the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TmfFunction {
    /// Abort all tasks of this nexus on the LUN. The state machine does that, and the engine only reports whether the LUN exists.
    AbortTaskSet,
    /// Abort all tasks of all nexuses on the LUN.
    ClearTaskSet,
    /// Reset the LUN.
    LogicalUnitReset,
    /// Reset all LUNs of the target.
    TargetWarmReset,
    /// Reset all LUNs of the target and close its other sessions. The state machine closes the requesting session.
    TargetColdReset,
}

/// How a task management function ended (RFC 7143 11.6.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TmfResponse {
    /// The function is complete.
    Complete,
    /// The LUN does not exist.
    LunDoesNotExist,
    /// The function is not supported.
    NotSupported,
    /// The function was refused.
    Rejected,
}

/// How a management request closes a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseMode {
    /// Ask the initiator to log out, and drop the session if it has not done so in time.
    AsyncLogout {
        /// The timeout.
        seconds: u16,
    },
    /// Notify the initiator that the session is dropped, and drop it.
    DropNow,
    /// Drop the session without sending anything, whether or not the peer is still reading.
    Drop,
}

/// An asynchronous message to the initiator (RFC 7143 11.9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AsyncEvent {
    /// A SCSI asynchronous event with sense data.
    Scsi {
        /// The LUN field.
        lun: u64,
        /// Sense data.
        sense: Vec<u8>,
    },
    /// The LUN's tasks are being terminated. This is sent only on FastAbort sessions.
    TasksTerminated {
        /// The LUN field.
        lun: u64,
    },
}

/// A connection in transit to another thread, with the bytes that it has received so far.
#[derive(Debug)]
pub struct ConnectionHandover {
    pub(crate) bytes: Vec<u8>,
    pub(crate) responses_sent: u32,
    pub(crate) deadline: Mono,
}

/// Counters of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionStats {
    /// SCSI commands received.
    pub commands: u64,
    /// SCSI responses sent, including status in Data-In PDUs.
    pub responses: u64,
    /// PDUs received.
    pub pdus_in: u64,
    /// PDUs sent.
    pub pdus_out: u64,
    /// Bytes of write data received.
    pub bytes_in: u64,
    /// Bytes of read data sent.
    pub bytes_out: u64,
    /// Header and data digest errors.
    pub digest_errors: u64,
    /// PDUs that broke the protocol.
    pub format_errors: u64,
}

/// A connection of a session.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// The connection's ID in the state machine.
    pub id: ConnId,
    /// The initiator's connection ID (CID).
    pub cid: u16,
    /// The connection's addresses.
    pub peer: PeerInfo,
    /// The negotiated parameters.
    pub params: ConnectionParams,
    /// The account with which it has logged in, if it used CHAP.
    pub account: Option<Account>,
}

/// A session, as management shows it.
#[derive(Clone, Debug)]
pub struct SessionInfo {
    /// The session's ID.
    pub id: SessionId,
    /// The target ID.
    pub tid: i32,
    /// Names, ISID and portal group.
    pub key: Arc<SessionKey>,
    /// InitiatorAlias, if one was declared.
    pub initiator_alias: Option<String>,
    /// The cluster node and incarnation that the session belongs to, if the initiator declared them.
    pub incarnation: Option<base::NodeIncarnation>,
    /// The session's handle at the target.
    pub tsih: u16,
    /// The session's connections.
    pub connections: Vec<ConnectionInfo>,
    /// The negotiated parameters.
    pub params: SessionParams,
    /// Counters.
    pub stats: SessionStats,
    /// SCSI commands in flight.
    pub tasks: u32,
}

/// The globally unique identity of a session (RFC 7143 4.4.3).
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionKey {
    /// Initiator's name.
    pub initiator: IscsiName,
    /// Initiator session id.
    pub isid: [u8; 6],
    /// The target's name, as spelled in the directory.
    pub target: String,
    /// Target portal group.
    pub portal_group: u16,
}

/// The initiator that is logging in or discovering targets.
#[derive(Clone, Debug)]
pub struct LoginInitiator {
    /// Initiator's name.
    pub initiator: IscsiName,
    /// The initiator's cluster node and incarnation, if it declares them.
    pub incarnation: Option<base::NodeIncarnation>,
    /// The initiator's address.
    pub peer: SocketAddr,
    /// The local address that the initiator connected to.
    pub local: SocketAddr,
    /// The portal group of that address.
    pub portal_group: u16,
}

/// What authentication a login needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthPolicy {
    /// The accounts that may log in. If empty, anyone may log in without authentication.
    pub incoming: Vec<Account>,
    /// The account that the target authenticates as, for initiators that request mutual CHAP.
    pub outgoing: Option<Account>,
    /// The allowed CHAP algorithms, in order of preference. If empty, all are allowed.
    pub algorithms: Vec<Algorithm>,
}

/// A portal's address in SendTargets responses and redirects: a socket address, or a host name with a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortalAddress {
    /// An address.
    Socket(SocketAddr),
    /// A host name, or an IPv6 address in brackets, with a port.
    Host(String, u16),
}

impl fmt::Display for PortalAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PortalAddress::Socket(a) => write!(f, "{a}"),
            PortalAddress::Host(h, p) => write!(f, "{h}:{p}"),
        }
    }
}

/// A target as SendTargets shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetListing {
    /// iSCSI name.
    pub name: String,
    /// The target's portals, with their portal group tags.
    pub portals: Vec<(PortalAddress, u16)>,
}

/// A target that an initiator may log in to.
#[derive(Clone, Debug)]
pub struct TargetLogin {
    /// The target ID.
    pub tid: i32,
    /// iSCSI name.
    pub name: String,
    /// The target's own tag for the portal. `None` uses the portal's tag.
    pub portal_group: Option<u16>,
    /// TargetAlias, or empty for none.
    pub alias: String,
    /// The authentication that the target requires.
    pub auth: AuthPolicy,
    /// The target's negotiation settings. Unsolicited data is capped at [`FIRST_BURST_MAX`], and data is always in order.
    pub params: NegotiationSettings,
    /// Seconds without input after which the initiator is sent a NOP-In. 0 disables this.
    pub nop_interval: u32,
    /// The number of unanswered NOP-Ins after which the connection is dropped.
    pub nop_count: u32,
    /// Maximum commands in flight per session, capped at `base::limits::COMMANDS_PER_SESSION_MAX`.
    pub max_queue_cmd: u32,
}

/// Why a login is refused (RFC 7143 11.13.5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoginRefusal {
    /// 0x0203: there is no such target.
    NotFound,
    /// 0x0204: the target has been removed.
    Removed,
    /// 0x0202: this initiator may not use the target.
    NotAuthorized,
    /// 0x0301: the target is offline or fenced.
    Unavailable,
    /// 0x0302: out of resources.
    OutOfResources,
    /// 0x0101 or 0x0102: the target has moved.
    Redirect {
        /// The new address.
        to: PortalAddress,
        /// Whether the move is permanent.
        permanent: bool,
    },
}

/// The scope of the fence that makes all targets refuse an initiator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceScope {
    /// 0x0202, with [`base::INCARNATION_KEY`] set to [`base::INCARNATION_FENCED`]: this incarnation of a cluster node is fenced permanently.
    Incarnation,
    /// 0x0301, which makes the initiator retry. The initiator is refused until its node rejoins the cluster.
    Initiator,
}

/// The location of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLocation {
    /// The thread that runs the session.
    pub thread: u32,
    /// The session's handle.
    pub tsih: u16,
}

/// The result of [`LoginDirectory::register_session`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterOutcome {
    /// The session now belongs to this thread.
    Registered {
        /// A non-zero handle that is unique within the daemon.
        tsih: u16,
    },
    /// A session with this key runs on the given thread, which may be the caller's.
    OnThread(u32),
    /// The session limit is reached.
    Full,
}

/// The queries that a login makes to the daemon. All are answered synchronously.
pub trait LoginDirectory {
    /// Authentication of discovery sessions.
    fn discovery_auth(&self) -> AuthPolicy;
    /// The targets that `initiator` may see.
    fn visible_targets(&self, initiator: &LoginInitiator) -> Vec<TargetListing>;
    /// Checks whether `initiator` may log in to `target`, whose name is case-insensitive. Called when a login begins, and again just
    /// before it becomes a session.
    fn login(&self, initiator: &LoginInitiator, target: &str) -> Result<TargetLogin, LoginRefusal>;
    /// Checks whether `initiator` is fenced. Called last, just before the login creates or joins a session, so that a concurrent fence
    /// either finds the session or makes the login fail.
    fn admit(&self, initiator: &LoginInitiator) -> Result<(), FenceScope>;
    /// Assigns the session of `key` to `thread`, atomically across all threads.
    fn register_session(&mut self, key: &SessionKey, thread: u32) -> RegisterOutcome;
    /// Reports that a login from the second address replaces a session from the first. It is only for diagnostics.
    fn record_takeover(&mut self, _key: &SessionKey, _addresses: [std::net::IpAddr; 2]) {}
    /// Looks up the location of the session of `key`.
    fn find_session(&self, key: &SessionKey) -> Option<SessionLocation>;
    /// Unregisters a session that has ended.
    fn unregister_session(&mut self, key: &SessionKey, tsih: u16);
}
