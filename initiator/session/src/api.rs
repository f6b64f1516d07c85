//! What passes between a session and the engine that drives it.

use std::time::Duration;

use base::{Entropy, Life, Mono};
use block::Pool;
pub use block::{RxBatch, Segment, TxBatch};
use initiator_scsi::Completed;
use iscsi::address::TargetAddress;
use iscsi::chap::{Account, Algorithm, AuthError};
use iscsi::discovery::Answer;
use iscsi::isid::Isid;
use iscsi::params::{ConnectionParams, SessionParams, Settings};
use iscsi::pdu::{LoginStatus, TmfResponse};

/// What every call gets from outside.
pub struct Cx<'a> {
    /// Now.
    pub now: Mono,
    /// Buffers of the thread.
    pub pool: &'a Pool,
    /// Unpredictable bytes.
    pub entropy: &'a mut dyn Entropy,
}

/// A connection of one session. Numbers are never used twice in a session's life, so that a stale one finds nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u32);

/// What a session is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// SCSI, with this target.
    Normal {
        /// Its iSCSI name.
        target: String,
    },
    /// SendTargets=All, then a logout: [`Action::Discovered`] and [`Action::Ended`] follow.
    Discovery,
}

/// Who the initiator is, and what proof it gives and wants.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// How it authenticates; none: not at all.
    pub initiator: Option<Account>,
    /// How the target has to prove itself; none: it need not.
    pub target: Option<Account>,
    /// CHAP algorithms, the preferred first; empty: all, the strongest first.
    pub algorithms: Vec<Algorithm>,
}

/// Times, as iscsid.conf knows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// `node.conn[0].timeo.login_timeout`: from the start of a connection attempt to the full feature phase.
    pub login: Duration,
    /// `node.conn[0].timeo.logout_timeout`.
    pub logout: Duration,
    /// `node.conn[0].timeo.noop_out_interval`: without input for so long, a ping; zero: never.
    pub ping_interval: Duration,
    /// `node.conn[0].timeo.noop_out_timeout`: a ping without an answer for so long, and the connection is given up.
    pub ping: Duration,
    /// `node.session.err_timeo.abort_timeout`.
    pub abort: Duration,
    /// `node.session.err_timeo.lu_reset_timeout`.
    pub unit_reset: Duration,
    /// `node.session.err_timeo.tgt_reset_timeout`.
    pub target_reset: Duration,
    /// `node.session.timeo.replacement_timeout`: a session that is lost for so long is told to be
    /// ([`Action::ReplacementTimedOut`]), and goes on trying; zero: at once.
    pub replacement: Duration,
    /// First and longest pause between two attempts to come back; it doubles, with some randomness. A session that was well is
    /// tried at half of the first one for two seconds.
    pub retry: (Duration, Duration),
}

impl Default for Timeouts {
    fn default() -> Self {
        let s = Duration::from_secs;
        Timeouts {
            login: s(15),
            logout: s(15),
            ping_interval: s(5),
            ping: s(5),
            abort: s(15),
            unit_reset: s(30),
            target_reset: s(30),
            replacement: s(120),
            retry: (Duration::from_millis(100), s(5)),
        }
    }
}

/// A session to be.
#[derive(Clone, Debug)]
pub struct SessionConfig {
    /// The initiator's iSCSI name.
    pub initiator: String,
    /// InitiatorAlias.
    pub alias: Option<String>,
    /// What it is for.
    pub purpose: Purpose,
    /// The life of the cluster node that it belongs to; none: of no cluster. Every login of the session names it, so that
    /// storage can end it with the node ([`LoginFailure::Fenced`]).
    pub life: Option<Life>,
    /// Stable over the life of a session and over restarts of the initiator, so that a login replaces the session that was
    /// lost, and reservations stay (RFC 7143 6.3.5, 4.4.3.1).
    pub isid: Isid,
    /// The portal. A temporary redirection leaves it; a permanent one replaces it.
    pub portal: TargetAddress,
    /// Authentication.
    pub credentials: Credentials,
    /// What is proposed.
    pub settings: Settings,
    /// Connections of the session, as far as the target agrees; at least 1.
    pub connections: u16,
    /// Commands in flight at most (`node.session.cmds_max`); the target's window may be smaller.
    pub commands_max: u32,
    /// Attempts of the first login before it fails (`node.session.initial_login_retry_max`); only failures of the
    /// connection are tried again, and those login statuses that RFC 7143 11.13.5 calls temporary (class 3).
    pub initial_attempts: u32,
    /// Times.
    pub timeouts: Timeouts,
}

/// What the engine does next. Drained by `poll_action` after each turn.
#[derive(Debug)]
pub enum Action {
    /// Open a connection to `to` and say `connected` or `connect_failed`.
    Connect {
        /// The connection.
        conn: ConnId,
        /// Where; a host name is looked up anew each time.
        to: TargetAddress,
    },
    /// `take_tx` has something, unless a send is out already.
    Transmit(ConnId),
    /// `take_rx` gives room again after it gave none.
    Resume(ConnId),
    /// The connection is over and its id dead: shut the socket, or give up connecting. Exactly once for each
    /// [`Action::Connect`]. A batch that is out is given back first where the kernel still reads it: the engine hands every
    /// batch back by `rx_done`/`tx_done` also after this, since it holds commands' buffers; they complete only then.
    Close(ConnId),
    /// A command is over; exactly once for each that was submitted.
    Completed {
        /// As given with the command.
        token: u64,
        /// How it ended, and its buffers.
        completed: Completed,
    },
    /// A task management function is over.
    Managed {
        /// As given with the function.
        token: u64,
        /// The target's answer; none where the session was lost, or none came in time.
        response: Option<TmfResponse>,
    },
    /// The session is in the full feature phase: for the first time, or again.
    Up,
    /// The session lost its last connection. Commands in flight complete as [`initiator_scsi::Outcome::Lost`]; the machine
    /// tries to come back.
    Down {
        /// Why, in words for a log.
        why: String,
    },
    /// It has been down for the replacement time. It still tries to come back, unless its configuration says otherwise.
    ReplacementTimedOut,
    /// What the target has, of a discovery.
    Discovered(Answer),
    /// An asynchronous message of the target that concerns its units (RFC 7143 11.9.1 event 0): sense data.
    UnitEvent {
        /// The 8-byte LUN field.
        lun: u64,
        /// Sense data.
        sense: Vec<u8>,
    },
    /// The session is over, and the machine with it; every command was completed before. Comes exactly once.
    Ended(End),
}

/// How a session ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It was logged out, by this side's wish.
    LoggedOut,
    /// It was logged out, but the target did not confirm in time.
    LogoutTimedOut,
    /// The first login failed, or the target refused one for good.
    Failed(LoginFailure),
    /// The target asked for a logout, or dropped the session, and forbade to come back.
    Dropped,
}

/// Why a login failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginFailure {
    /// No connection could be had.
    #[error("cannot connect to {portal}: {why}")]
    Connect {
        /// The portal.
        portal: String,
        /// The system's words.
        why: String,
    },
    /// The connection was lost during the login.
    #[error("the connection was lost during the login")]
    Lost,
    /// Not finished in time.
    #[error("the login was not finished in time")]
    TimedOut,
    /// The target said no.
    #[error("the target refused the login: {} ({:#06x})", .0.text(), .0.code())]
    Refused(LoginStatus),
    /// The target said no for good: the cluster node that this side named was fenced.
    #[error("the storage refuses this node: its life {0} was fenced")]
    Fenced(Life),
    /// The authentication failed on this side.
    #[error("authentication: {0}")]
    Auth(AuthError),
    /// The target broke the protocol.
    #[error("the target broke the protocol: {0}")]
    Protocol(String),
}

/// Where a session is in its life, in open-iscsi's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The first login is on its way.
    Free,
    /// Full feature phase.
    LoggedIn,
    /// Lost; coming back.
    Failed,
    /// A logout is on its way.
    LoggingOut,
    /// Over.
    Ended,
}

/// Counters, as `iscsiadm -m session --stats` shows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Stats {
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
    /// Times that the session was lost and came back.
    pub recoveries: u64,
}

/// A session as management shows it.
#[derive(Clone, Debug)]
pub struct Info {
    /// Where it is.
    pub state: State,
    /// The session's handle at the target.
    pub tsih: u16,
    /// TargetAlias.
    pub target_alias: Option<String>,
    /// Portal group that the target declared.
    pub portal_group: Option<u16>,
    /// Where its first connection goes at the moment (a redirection may differ from the configured portal).
    pub current: TargetAddress,
    /// What was negotiated for the session.
    pub params: SessionParams,
    /// What was negotiated for each connection.
    pub connections: Vec<(ConnId, ConnectionParams)>,
    /// Counters over all of its connections.
    pub stats: Stats,
    /// Commands in flight.
    pub commands: u32,
    /// Why it is not logged in, where it is not: the loss, or the last login that failed.
    pub why: Option<String>,
}
