//! One connection's framing, send queue, sequence numbers and state (RFC 7143 8.1, initiator side, as far as a sans-IO state
//! machine sees it).
//!
//! ```text
//!   SessionAction::Connect   connected            final Login Response
//!   ───────────────▶ Opening ─────────▶ Login ─────────────────────▶ Full
//!                       │                 │                            │
//!                       └─────────────────┴──── SessionAction::Close ──┴──▶ Dead ──(both batches returned)──▶ freed
//! ```

use base::Mono;
use iscsi::params::ConnectionParams;
use iscsi::pdu::Tag;
use iscsi::serial::Serial;

use crate::session::ConnId;
use crate::session::login::LoginState;
use crate::session::rx::Rx;
use crate::session::tx::{PduFormat, Tx};

/// A connection's state, as in the module's diagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionPhase {
    Opening,
    Login,
    Full,
    Dead,
}

/// A NOP-Out that is waiting for its reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingPing {
    pub itt: Tag,
    pub queued: Mono,
    /// The time at which the socket accepted the ping.
    pub sent: Option<Mono>,
}

/// One connection of a session.
pub(crate) struct Conn {
    pub id: ConnId,
    /// The connection ID (CID) that the target sees.
    pub cid: u16,
    pub phase: ConnectionPhase,
    /// Whether this is the leading connection, whose login creates the session.
    pub leading: bool,
    pub rx: Rx,
    pub tx: Tx,
    pub login: Option<Box<LoginState>>,
    pub params: ConnectionParams,
    pub format: PduFormat,
    /// The next expected StatSN.
    pub exp_stat_sn: Serial,
    pub login_deadline: Mono,
    pub last_rx: Mono,
    /// When a send last made progress.
    pub last_tx: Mono,
    pub ping: Option<PendingPing>,
    /// Whether a `SessionAction::Transmit` was queued, and the engine has not called `take_tx` since.
    pub is_transmit_pending: bool,
    /// The number of commands in flight on this connection.
    pub tasks: u32,
}

impl Conn {
    pub fn new(id: ConnId, cid: u16, leading: bool, login_deadline: Mono) -> Conn {
        let params = ConnectionParams::default();
        Conn {
            id,
            cid,
            phase: ConnectionPhase::Opening,
            leading,
            rx: Rx::default(),
            tx: Tx::default(),
            login: None,
            format: PduFormat::of(&params, &Default::default()),
            params,
            exp_stat_sn: Serial(0),
            login_deadline,
            last_rx: Mono::ZERO,
            last_tx: Mono::ZERO,
            ping: None,
            is_transmit_pending: false,
            tasks: 0,
        }
    }

    /// Whether the connection is dead and the engine has returned all of its batches.
    pub fn can_be_freed(&self) -> bool {
        self.phase == ConnectionPhase::Dead && !self.rx.is_batch_lent && !self.tx.is_batch_lent
    }
}
