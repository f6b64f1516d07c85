//! The interface between a session's state machine and the engine that drives it.

use std::time::Duration;

use base::{Entropy, Mono, NodeIncarnation};
use block::Pool;
pub use block::{RxBatch, Segment, TxBatch};
use iscsi::address::TargetAddress;
use iscsi::chap::{Account, Algorithm, AuthError};
use iscsi::discovery::SendTargetsResponse;
use iscsi::isid::Isid;
use iscsi::params::{ConnectionParams, NegotiationSettings, SessionParams};
use iscsi::pdu::{LoginStatus, TmfResponse};

use crate::scsi::CompletedCommand;

/// The context that the engine passes to every call.
pub struct SessionContext<'a> {
    /// The current time.
    pub now: Mono,
    /// The thread's buffer pool.
    pub pool: &'a Pool,
    /// A source of unpredictable bytes.
    pub entropy: &'a mut dyn Entropy,
}

/// Identifies a connection of one session. A session never reuses an ID, so a stale ID matches nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u32);

/// The session type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionPurpose {
    /// A normal session, which carries SCSI commands to one target.
    Normal {
        /// The target's iSCSI name.
        target: String,
    },
    /// A discovery session, which sends SendTargets=All and logs out. [`SessionAction::Discovered`] and [`SessionAction::Ended`] follow.
    Discovery,
}

/// The CHAP credentials for both directions.
#[derive(Clone, Debug, Default)]
pub struct ChapCredentials {
    /// The account with which the initiator authenticates, or `None` for no authentication.
    pub initiator: Option<Account>,
    /// The account with which the target must authenticate, or `None` if it need not.
    pub target: Option<Account>,
    /// The CHAP algorithms in order of preference. Empty means all, strongest first.
    pub algorithms: Vec<Algorithm>,
}

impl ChapCredentials {
    /// Works around tgt, which treats CHAP algorithm 7 (SHA-256) as SHA1, and rejects the correct response as an initiator error. If
    /// other algorithms are allowed, this stops offering SHA-256. The fallback allows no new downgrade attack, because a peer that can
    /// provoke it could have chosen the other algorithms anyway.
    pub fn disable_sha256(&mut self) -> bool {
        let offered = if self.algorithms.is_empty() { &Algorithm::ALL[..] } else { &self.algorithms };
        let others: Vec<_> = offered.iter().copied().filter(|&a| a != Algorithm::Sha256).collect();
        if others.is_empty() || others.len() == offered.len() {
            return false;
        }

        self.algorithms = others;
        true
    }
}

/// A session's timeouts, which correspond to settings in iscsid.conf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionTimeouts {
    /// `node.conn[0].timeo.login_timeout`: from the start of a connection attempt to the full feature phase.
    pub login: Duration,
    /// `node.conn[0].timeo.logout_timeout`.
    pub logout: Duration,
    /// `node.conn[0].timeo.noop_out_interval`: the time without input after which a ping is sent. Zero disables pings.
    pub ping_interval: Duration,
    /// `node.conn[0].timeo.noop_out_timeout`: the connection is dropped if a ping stays unanswered this long.
    pub ping: Duration,
    /// `node.session.err_timeo.abort_timeout`.
    pub abort: Duration,
    /// `node.session.err_timeo.lu_reset_timeout`.
    pub lun_reset: Duration,
    /// `node.session.err_timeo.tgt_reset_timeout`.
    pub target_reset: Duration,
    /// `node.session.timeo.replacement_timeout`: a session that is down this long reports [`SessionAction::ReplacementTimedOut`], but
    /// keeps reconnecting. Zero reports it immediately.
    pub replacement: Duration,
    /// The initial and maximum delay between reconnect attempts. The delay doubles, with jitter. For the first two seconds after
    /// a healthy session is lost, the delay is half the initial one.
    pub retry: (Duration, Duration),
}

impl Default for SessionTimeouts {
    fn default() -> Self {
        let s = Duration::from_secs;
        SessionTimeouts {
            login: s(15),
            logout: s(15),
            ping_interval: s(5),
            ping: s(5),
            abort: s(15),
            lun_reset: s(30),
            target_reset: s(30),
            replacement: s(120),
            retry: (Duration::from_millis(100), s(5)),
        }
    }
}

/// The configuration of a session.
#[derive(Clone, Debug)]
pub struct SessionConfig {
    /// The initiator's iSCSI name.
    pub initiator: String,
    /// InitiatorAlias.
    pub alias: Option<String>,
    /// The session type.
    pub purpose: SessionPurpose,
    /// The incarnation of the cluster node that the session belongs to, or `None` outside a cluster. Every login declares it, so
    /// that the target can reject the session once the node is fenced ([`LoginFailure::Fenced`]).
    pub incarnation: Option<NodeIncarnation>,
    /// The ISID. It stays the same across reconnects and initiator restarts, so that a login reinstates the lost session and
    /// reservations are kept (RFC 7143 6.3.5, 4.4.3.1).
    pub isid: Isid,
    /// The portal. A permanent redirection replaces it, and a temporary one does not.
    pub portal: TargetAddress,
    /// Authentication.
    pub credentials: ChapCredentials,
    /// The operational keys to propose.
    pub settings: NegotiationSettings,
    /// The number of connections, at least 1. The target may allow fewer.
    pub connections: u16,
    /// The maximum number of commands in flight (`node.session.cmds_max`). The target's window may be smaller.
    pub commands_max: u32,
    /// The number of attempts for the initial login (`node.session.initial_login_retry_max`). Only connection failures and
    /// temporary login statuses (class 3 in RFC 7143 11.13.5) are retried.
    pub initial_attempts: u32,
    /// The session's timeouts.
    pub timeouts: SessionTimeouts,
}

/// An action for the engine to perform. The engine drains them with `poll_action` in each loop iteration.
#[derive(Debug)]
pub enum SessionAction {
    /// Open a connection to `to`, and then call `connected` or `connect_failed`.
    Connect {
        /// The connection.
        conn: ConnId,
        /// The address. A host name is resolved again for each connection.
        to: TargetAddress,
    },
    /// `take_tx` has data to send, unless a send is already in flight.
    Transmit(ConnId),
    /// `take_rx`, which had returned `None`, has buffers again.
    Resume(ConnId),
    /// The connection has ended and its ID is invalid: shut down the socket, or stop connecting. This comes exactly once for each
    /// [`SessionAction::Connect`]. The engine must still return every outstanding batch through `rx_done` or `tx_done` once the kernel
    /// has finished with it. Batches hold commands' buffers, and those commands complete only then.
    Close(ConnId),
    /// A command has completed. This comes exactly once for each submitted command.
    Completed {
        /// The token that was submitted with the command.
        token: u64,
        /// The command's outcome and buffers.
        completed: CompletedCommand,
    },
    /// A task management function has completed.
    Managed {
        /// The token that was submitted with the function.
        token: u64,
        /// The target's response, or `None` if the session was lost or the function timed out.
        response: Option<TmfResponse>,
    },
    /// The session has entered the full feature phase, initially or after a recovery.
    Up,
    /// The session has lost its last connection. Commands in flight complete as
    /// [`crate::scsi::CommandOutcome::ConnectionLost`], and the state machine tries to reconnect.
    Down {
        /// The reason, for the log.
        reason: String,
    },
    /// The session has been down for the replacement timeout. It keeps reconnecting.
    ReplacementTimedOut,
    /// The targets that a discovery found.
    Discovered(SendTargetsResponse),
    /// An asynchronous message with sense data about one of the target's LUNs (RFC 7143 11.9.1 event 0).
    LunEvent {
        /// The 8-byte LUN field.
        lun: u64,
        /// Sense data.
        sense: Vec<u8>,
    },
    /// The session and its state machine have ended, after every command has completed. This comes exactly once.
    Ended(SessionEndReason),
}

/// How a session ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionEndReason {
    /// The session was logged out at this side's request.
    LoggedOut,
    /// The session was logged out, but the target did not confirm in time.
    LogoutTimedOut,
    /// The initial login failed, or the target permanently rejected a later one.
    Failed(LoginFailure),
    /// The target requested a logout or dropped the session, and does not allow a new login.
    Dropped,
}

/// Why a login failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginFailure {
    /// No connection could be established.
    #[error("cannot connect to {portal}: {error}")]
    Connect {
        /// The portal.
        portal: String,
        /// The system's error message.
        error: String,
    },
    /// The connection was lost during the login.
    #[error("the connection was lost during the login")]
    ConnectionLost,
    /// The login timed out.
    #[error("the login timed out")]
    TimedOut,
    /// The target rejected the login.
    #[error("the target refused the login: {} ({:#06x})", .0.text(), .0.code())]
    Refused(LoginStatus),
    /// The target permanently rejected the login, because the declared incarnation of the cluster node was fenced.
    #[error("the storage refuses this node: its incarnation {0} was fenced")]
    Fenced(NodeIncarnation),
    /// The authentication failed on this side.
    #[error("authentication failed: {0}")]
    Auth(AuthError),
    /// The target violated the protocol.
    #[error("the target violated the protocol: {0}")]
    Protocol(String),
}

impl LoginFailure {
    /// Whether the cause is likely to be temporary.
    pub fn is_retryable(&self) -> bool {
        match self {
            LoginFailure::Connect { .. } | LoginFailure::ConnectionLost | LoginFailure::TimedOut => true,
            LoginFailure::Refused(status) => status.class() == 3,
            LoginFailure::Auth(_) | LoginFailure::Protocol(_) | LoginFailure::Fenced(_) => false,
        }
    }
}

/// A session's state, in open-iscsi's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitiatorSessionState {
    /// The initial login is in progress.
    Free,
    /// Full feature phase.
    LoggedIn,
    /// The connection was lost, and the session is recovering.
    Failed,
    /// A logout is in progress.
    LoggingOut,
    /// The session has ended.
    Ended,
}

/// Counters, as `iscsiadm -m session --stats` shows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct SessionStats {
    pub tx_bytes: u64,
    pub rx_bytes: u64,
    pub noop_tx_pdus: u64,
    pub scsi_cmd_pdus: u64,
    pub tmf_cmd_pdus: u64,
    pub login_cmd_pdus: u64,
    pub text_cmd_pdus: u64,
    pub dataout_pdus: u64,
    pub logout_cmd_pdus: u64,
    pub snack_pdus: u64,
    pub noop_rx_pdus: u64,
    pub scsi_rsp_pdus: u64,
    pub tmf_rsp_pdus: u64,
    pub text_rsp_pdus: u64,
    pub datain_pdus: u64,
    pub logout_rsp_pdus: u64,
    pub r2t_pdus: u64,
    pub async_pdus: u64,
    pub rjt_pdus: u64,
    pub digest_errors: u64,
    /// The number of times that the session recovered from a loss.
    pub recoveries: u64,
}

/// A session's status, for management commands.
#[derive(Clone, Debug)]
pub struct SessionStatus {
    /// The session's state.
    pub state: InitiatorSessionState,
    /// The target session identifying handle (TSIH).
    pub tsih: u16,
    /// TargetAlias.
    pub target_alias: Option<String>,
    /// Portal group that the target declared.
    pub portal_group: Option<u16>,
    /// The current address of the leading connection. After a redirection, it differs from the configured portal.
    pub current: TargetAddress,
    /// The negotiated session parameters.
    pub params: SessionParams,
    /// The negotiated parameters of each connection.
    pub connections: Vec<(ConnId, ConnectionParams)>,
    /// The counters, summed over all connections.
    pub stats: SessionStats,
    /// Commands in flight.
    pub commands: u32,
    /// The reason why the session is not logged in, if it is not: the connection loss, or the last failed login.
    pub down_reason: Option<String>,
}
