//! A connection: its framing, send queue, sequence numbers and phase.
//!
//! The states of RFC 7143 8.1 (target side), as far as they apply to a state machine without sockets:
//!
//! ```text
//!            accept/adopt                 final Login Response              Logout Request
//!   (free) ───────────────▶ Login (S3/S4) ────────────────────▶ Full (S5) ───────────────▶ Closing (S6/S7)
//!                             │ refused, timeout                   │ protocol error, tx stall,    │ all sent, or
//!                             │                                    │ peer timeout, management     │ `close_by` passed
//!                             ▼                                    ▼                              ▼
//!                          Closing ────────────────────────────▶ Closing ─────────────────────▶ (free, TargetAction::Close)
//!      any state: socket failed, end of stream, handover ───────────────────────────────────▶ (free)
//! ```

mod responses;

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use iscsi::pdu::{Tag, TargetSequenceNumbers};
use iscsi::serial::Serial;

use crate::session::api::{ConnId, MachineConfig, PeerInfo, SessionId, TargetAction};
use crate::session::keepalive::Keepalive;
use crate::session::login::LoginState;
use crate::session::retention::RetainedResponses;
use crate::session::rx::Rx;
use crate::session::session_state::{Session, Sessions};
use crate::session::slots::SlotTable;
use crate::session::text::TextState;
use crate::session::timers::{TimerKind, Timers};
use crate::session::tx::{PduFormat, Tx};
use crate::session::unauthenticated::UnauthenticatedKey;

/// The phase of a connection. The module documentation has the state diagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionPhase {
    /// Before the end of the login.
    Login,
    /// In the full feature phase.
    Full,
    /// Nothing more is read. Queued data is sent, until `close_by` at the latest.
    Closing,
}

/// MaxRecvDataSegmentLength during the login, and until it is negotiated (RFC 7143 13.12).
pub(crate) const DEFAULT_SEGMENT: u32 = 8192;

/// Why a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// Logged out.
    Clean,
    /// Logged out "for recovery", or replaced by a new connection of the same CID.
    Recovery,
    /// The socket failed or was closed by the peer.
    ConnectionLost,
    /// Dropped immediately.
    Dropped(&'static str),
    /// The peer violated the protocol, or was told that the connection ends. Queued data is still sent.
    Protocol(&'static str),
}

/// The actions that wait for the engine.
pub(crate) type Actions = VecDeque<TargetAction>;

/// The connections of a thread.
pub(crate) type Conns = SlotTable<ConnId, Conn>;

impl Conns {
    /// Looks up a connection that is in its full feature phase.
    #[inline]
    pub fn live(&self, id: ConnId) -> Option<&Conn> {
        self.get(id).filter(|c| c.phase == ConnectionPhase::Full)
    }

    #[inline]
    pub fn live_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        self.get_mut(id).filter(|c| c.phase == ConnectionPhase::Full)
    }

    /// The connections of `session` that are in their full feature phase.
    pub fn live_of(&self, session: &Session) -> impl Iterator<Item = &Conn> {
        session.conns.iter().filter_map(|id| self.live(*id))
    }
}

/// The state of one connection.
pub(crate) struct Conn {
    pub id: ConnId,
    pub peer: PeerInfo,
    pub phase: ConnectionPhase,
    pub session: Option<SessionId>,
    pub cid: u16,
    pub rx: Rx,
    pub tx: Tx,
    pub format: PduFormat,
    /// The MaxRecvDataSegmentLength that this side declared.
    pub max_recv_segment: u32,
    pub stat_sn: Serial,
    pub retained: RetainedResponses,
    /// Whether responses are retained until they are acknowledged.
    pub retains_responses: bool,
    pub login: Option<Box<LoginState>>,
    pub text: TextState,
    pub keepalive: Keepalive,
    pub ping_tag: u32,
    pub login_by: Mono,
    /// The connection's key in the table of unauthenticated connections, until it is removed from that table.
    pub unauthenticated_key: Option<UnauthenticatedKey>,
    pub close_by: Mono,
    /// The deadline of the timer that is currently armed for this connection.
    pub timer_at: Mono,
    /// Whether a `TargetAction::Transmit` is pending.
    pub transmit_requested: bool,
}

impl Conn {
    pub fn new(id: ConnId, peer: PeerInfo, now: Mono, login_by: Mono) -> Self {
        Conn {
            id,
            peer,
            phase: ConnectionPhase::Login,
            session: None,
            cid: 0,
            rx: Rx::default(),
            tx: Tx::default(),
            format: PduFormat {
                header_digest: false,
                data_digest: false,
                max_segment: DEFAULT_SEGMENT,
                max_burst: u32::MAX,
            },
            max_recv_segment: DEFAULT_SEGMENT,
            stat_sn: Serial(1),
            retained: RetainedResponses::new(Serial(1)),
            retains_responses: false,
            login: None,
            text: TextState::default(),
            keepalive: Keepalive::new(None, now),
            ping_tag: 0,
            login_by,
            unauthenticated_key: None,
            close_by: Mono::NEVER,
            timer_at: Mono::NEVER,
            transmit_requested: false,
        }
    }

    /// The bytes of memory held on behalf of the peer.
    pub fn held_bytes(&self) -> usize {
        let login = self.login.as_ref().map_or(0, |l| l.held_bytes());
        self.rx.held_bytes() + self.tx.queued_bytes() + self.retained.held_bytes() + login
    }

    /// The StatSN of a response that is queued now.
    pub fn next_stat_sn(&mut self) -> Serial {
        let sn = self.stat_sn;
        self.stat_sn = sn.next();
        sn
    }

    /// A target transfer tag for a NOP-In.
    pub fn next_ping_tag(&mut self) -> Tag {
        self.ping_tag = self.ping_tag.wrapping_add(1);
        if self.ping_tag == Tag::RESERVED.0 {
            self.ping_tag = 1;
        }

        Tag(self.ping_tag)
    }

    pub fn login_mut(&mut self) -> &mut LoginState {
        self.login.get_or_insert_with(|| Box::new(LoginState::new()))
    }

    /// The sequence numbers before a session exists: the login's own CmdSN, and no window (RFC 7143 11.13).
    pub fn login_numbers(&self) -> TargetSequenceNumbers {
        let sn = self.login.as_ref().map_or(Serial(0), |l| l.cmd_sn());
        TargetSequenceNumbers { stat_sn: Serial(0), exp_cmd_sn: sn, max_cmd_sn: sn }
    }

    /// Tells the engine that there is data to send, unless it already knows.
    #[inline]
    pub fn request_transmit(&mut self, actions: &mut Actions) {
        if !self.transmit_requested && self.tx.ready() {
            self.transmit_requested = true;
            actions.push_back(TargetAction::Transmit(self.id));
        }
    }

    /// Lets the engine read a paused connection again.
    #[inline]
    pub fn resume(&mut self, config: &MachineConfig, actions: &mut Actions) {
        if self.rx.awaits_resume
            && !self.rx.is_input_suspended
            && self.tx.queued_bytes() <= config.connection_tx_bytes_max / 2
        {
            self.rx.awaits_resume = false;
            actions.push_back(TargetAction::Resume(self.id));
        }
    }

    pub fn count_digest_error(&self, sessions: &mut Sessions) {
        if let Some(s) = self.session.and_then(|s| sessions.get_mut(s)) {
            s.info.stats.digest_errors += 1;
        }
    }

    pub fn count_format_error(&self, sessions: &mut Sessions) {
        if let Some(s) = self.session.and_then(|s| sessions.get_mut(s)) {
            s.info.stats.format_errors += 1;
        }
    }

    /// Ensures that a timer fires no later than the connection's next deadline.
    #[inline]
    pub fn arm(&mut self, config: &MachineConfig, timers: &mut Timers) {
        let due = self.send_deadline(config).min(self.phase_deadline());
        if due < self.timer_at {
            self.timer_at = due;
            timers.add(due, TimerKind::Conn(self.id));
        }
    }

    /// When the pending send times out.
    pub fn send_deadline(&self, config: &MachineConfig) -> Mono {
        self.tx.since.map_or(Mono::NEVER, |since| since + Duration::from_secs(config.tx_stall_seconds_max))
    }

    /// When the login or the closing times out, or the next ping is due.
    pub fn phase_deadline(&self) -> Mono {
        match self.phase {
            ConnectionPhase::Login => self.login_by,
            ConnectionPhase::Full => self.keepalive.deadline(),
            ConnectionPhase::Closing => self.close_by,
        }
    }
}
