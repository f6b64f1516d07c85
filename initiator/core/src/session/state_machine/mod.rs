//! The session's state and its main entry points for the engine. The protocol logic is in the submodules.

mod command;
mod full_feature;
mod login;
mod receive;
mod recovery;
mod task_management;
mod text;
mod timers;

use std::collections::VecDeque;

use base::Mono;
use iscsi::address::TargetAddress;
use iscsi::params::SessionParams;
use iscsi::serial::Serial;
pub use recovery::REDIRECTS_MAX;
use text::TextExchange;

use crate::scsi::Command;
use crate::session::conn::{Conn, ConnectionPhase};
use crate::session::reconnect::Reconnect;
use crate::session::tasks::{COMMANDS_MAX, TaskTable};
use crate::session::tmf::TmfQueue;
use crate::session::{
    ConnId, InitiatorSessionState, SessionAction, SessionConfig, SessionContext, SessionEndReason,
    SessionPurpose, SessionStats, SessionStatus, TxBatch,
};

/// The maximum number of send batches that are kept for reuse.
const SPARE_BATCHES: usize = 8;

/// A session's state (RFC 7143 8.3, with the recovery transitions of error recovery level 0).
///
/// ```text
///   Opening ──login──▶ Up ──connection lost, target's request──▶ Pausing ──delay─▶ Opening
///      └───────────────┴──────────────── logout, permanently refused ────────────▶ Ended
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionPhase {
    /// The leading connection is connecting or logging in.
    Opening,
    /// Waiting between two attempts.
    Pausing,
    /// Full feature phase.
    Up,
    /// A logout was sent.
    LoggingOut,
    /// The session has ended, and only waits for the engine to return its buffers.
    Ended,
}

/// A command that is waiting for space in the command window.
struct QueuedCommand {
    pub token: u64,
    pub command: Command,
    pub deadline: Mono,
}

/// The sans-IO state machine of one iSCSI initiator session and its connections.
pub struct Session {
    config: SessionConfig,
    actions: VecDeque<SessionAction>,
    phase: SessionPhase,
    conns: Vec<Conn>,
    tasks: TaskTable,
    commands_max: usize,
    queued_commands: VecDeque<QueuedCommand>,
    cmd_sn: Serial,
    max_cmd_sn: Serial,
    stats: SessionStats,

    params: SessionParams,
    tsih: u16,
    target_alias: Option<String>,
    portal_group: Option<u16>,
    /// The address to which connections are currently made.
    current: TargetAddress,

    /// When to check for timed-out commands. No command's deadline is earlier.
    next_timeout_check: Mono,
    tmfs: TmfQueue,
    exchange: Option<TextExchange>,

    /// Whether the session has ever been up.
    was_up: bool,
    reconnect: Reconnect,
    attempts: u32,
    redirects: u32,

    replacement_at: Mono,
    /// The time at which an additional connection is retried.
    add_connection_at: Mono,
    /// The maximum number of connections to attempt.
    connection_limit: u16,
    /// If the target requested a logout, the deadline for sending it. Meanwhile, no new commands are sent.
    requested_logout_deadline: Option<Mono>,
    /// Whether the target requested a logout or dropped the session.
    is_ended_by_target: bool,
    /// Whether this side requested the logout, which then ends the session.
    is_local_logout: bool,
    logout_deadline: Mono,
    end_reason: Option<SessionEndReason>,
    /// The reason why the session is not logged in.
    down_reason: Option<String>,

    /// Whether the last connection attempt uses the short fast-reconnect timeout instead of the login timeout.
    has_short_connect_timeout: bool,
    next_conn: u32,
    next_cid: u16,
    next_tag_number: u16,
    spare_batches: Vec<TxBatch>,
}

impl Session {
    /// Creates a session and starts its login. The first [`SessionAction::Connect`] is already queued.
    pub fn new(cx: &mut SessionContext<'_>, mut config: SessionConfig) -> Self {
        // Session recovery handles lost connections and PDUs, so offer only error recovery level 0.
        config.settings.session.error_recovery_level = 0;
        let mut session = Session {
            commands_max: config.commands_max.clamp(1, COMMANDS_MAX) as usize,
            current: config.portal.clone(),
            reconnect: Reconnect::new(&config.timeouts),
            connection_limit: config.connections.max(1),
            config,
            actions: VecDeque::new(),
            phase: SessionPhase::Opening,
            conns: Vec::new(),
            tasks: TaskTable::default(),
            queued_commands: VecDeque::new(),
            cmd_sn: Serial(1),
            max_cmd_sn: Serial(0),
            stats: SessionStats::default(),
            params: SessionParams::default(),
            tsih: 0,
            target_alias: None,
            portal_group: None,
            next_timeout_check: Mono::NEVER,
            tmfs: TmfQueue::default(),
            exchange: None,
            was_up: false,

            attempts: 0,
            redirects: 0,

            has_short_connect_timeout: false,

            replacement_at: Mono::NEVER,
            add_connection_at: Mono::NEVER,
            requested_logout_deadline: None,
            is_ended_by_target: false,
            is_local_logout: false,
            logout_deadline: Mono::NEVER,
            end_reason: None,
            down_reason: None,
            next_conn: 0,
            next_cid: 0,
            next_tag_number: 0,
            spare_batches: Vec::new(),
        };

        session.open_connection(cx, true);
        session
    }

    /// Asks the engine for a new connection.
    fn open_connection(&mut self, cx: &SessionContext<'_>, leading: bool) {
        let id = ConnId(self.next_conn);
        self.next_conn = self.next_conn.wrapping_add(1);
        self.next_cid = if leading { 0 } else { self.next_cid.wrapping_add(1) };

        let login = self.config.timeouts.login;

        // During a failover, the SYN may go to the host that previously had the address, and TCP retransmits it only after a
        // second. A short timeout starts a new attempt sooner.
        let short_timeout = self
            .reconnect
            .fast_reconnect_elapsed(cx.now)
            .filter(|_| leading)
            .map(|since| (since / 8).max(self.config.timeouts.retry.0 / 2));

        let deadline = cx.now + short_timeout.map_or(login, |short_timeout| short_timeout.min(login));
        self.has_short_connect_timeout = short_timeout.is_some();
        self.conns.push(Conn::new(id, self.next_cid, leading, deadline));
        self.actions.push_back(SessionAction::Connect { conn: id, to: self.current.clone() });
    }

    /// Takes the next action for the engine.
    #[inline]
    pub fn poll_action(&mut self) -> Option<SessionAction> {
        self.actions.pop_front()
    }

    /// Reports that the connection requested by [`SessionAction::Connect`] is established.
    pub fn connected(&mut self, cx: &mut SessionContext<'_>, conn: ConnId) {
        if let Some(c) = self.conns.iter_mut().find(|c| c.id == conn && self.has_short_connect_timeout) {
            c.login_deadline = cx.now + self.config.timeouts.login;
        }
        self.begin_login(cx, conn);
    }

    /// Returns a batch of ready PDUs, limited to about `max_segments` segments and `max_bytes`. Returns `None` if a send is in
    /// flight or nothing is ready.
    pub fn take_tx(
        &mut self,
        _cx: &mut SessionContext<'_>,
        conn: ConnId,
        max_segments: usize,
        max_bytes: usize,
    ) -> Option<TxBatch> {
        let c = self.conns.iter_mut().find(|c| c.id == conn)?;
        c.is_transmit_pending = false;

        if !matches!(c.phase, ConnectionPhase::Login | ConnectionPhase::Full) {
            return None;
        }

        let spare = &mut self.spare_batches;
        let new_batch = || spare.pop().unwrap_or_default();
        let limits = (max_segments, max_bytes);
        let batch = c.tx.next_batch(&mut self.tasks, new_batch, c.exp_stat_sn, c.format, limits);

        self.stats.scsi_cmd_pdus += std::mem::take(&mut c.tx.commands);
        self.stats.dataout_pdus += std::mem::take(&mut c.tx.data_outs);
        batch
    }

    /// Takes back a batch from [`Session::take_tx`], of which the first `n` bytes were sent.
    pub fn tx_done(&mut self, cx: &mut SessionContext<'_>, conn: ConnId, batch: TxBatch, n: usize) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn && c.tx.is_batch_lent) else { return };
        self.stats.tx_bytes += n as u64;

        if n > 0 {
            c.last_tx = cx.now;
        }

        let dead = c.phase == ConnectionPhase::Dead;

        // A dead connection sends nothing more, so return the batch's buffers even if only a part was sent.
        let n = if dead { usize::MAX } else { n };
        if let Some(batch) = c.tx.on_batch_sent(batch, n) {
            if std::mem::take(&mut c.tx.has_ping)
                && let Some(ping) = &mut c.ping
            {
                ping.sent = Some(cx.now);
            }
            self.return_tx_buffers(conn, batch);
        }

        if dead {
            self.free_dead_conns();
        } else {
            self.request_transmit(conn);
        }
    }

    /// Returns a batch's buffers to their commands, and keeps the batch for reuse.
    fn return_tx_buffers(&mut self, conn: ConnId, mut batch: TxBatch) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) else { return };
        if !batch.bufs.is_empty() {
            let mut finished = smallvec::SmallVec::<[_; 8]>::new();
            c.tx.return_tx_buffers(&mut self.tasks, &mut batch, |itt| finished.push(itt));

            for itt in finished {
                self.finish(itt);
            }
        }

        batch.reset();
        if self.spare_batches.len() < SPARE_BATCHES {
            self.spare_batches.push(batch);
        }
    }

    #[inline]
    fn request_transmit(&mut self, conn: ConnId) {
        if let Some(c) = self.conns.iter_mut().find(|c| c.id == conn)
            && !c.is_transmit_pending
            && c.tx.ready()
        {
            c.is_transmit_pending = true;
            self.actions.push_back(SessionAction::Transmit(conn));
        }
    }

    /// Removes the dead connections whose batches have all been returned.
    fn free_dead_conns(&mut self) {
        self.conns.retain(|c| !c.can_be_freed());
    }

    /// Returns a number for the tag of a task that is not a SCSI command.
    fn next_tag_number(&mut self) -> u16 {
        self.next_tag_number = self.next_tag_number.wrapping_add(1);
        self.next_tag_number
    }

    /// Returns the oldest connection in the full feature phase.
    fn first_logged_in_conn(&self) -> Option<ConnId> {
        self.conns.iter().find(|c| c.phase == ConnectionPhase::Full).map(|c| c.id)
    }

    fn is_discovery(&self) -> bool {
        self.config.purpose == SessionPurpose::Discovery
    }

    /// Returns the session's status.
    pub fn info(&self) -> SessionStatus {
        let state = match self.phase {
            SessionPhase::Up => InitiatorSessionState::LoggedIn,
            SessionPhase::LoggingOut if self.is_local_logout => InitiatorSessionState::LoggingOut,
            SessionPhase::Ended => InitiatorSessionState::Ended,
            _ if self.was_up => InitiatorSessionState::Failed,
            _ => InitiatorSessionState::Free,
        };

        let full = self.conns.iter().filter(|c| c.phase == ConnectionPhase::Full);
        SessionStatus {
            state,
            tsih: self.tsih,
            target_alias: self.target_alias.clone(),
            portal_group: self.portal_group,
            current: self.current.clone(),
            params: self.params.clone(),
            connections: full.map(|c| (c.id, c.params.clone())).collect(),
            stats: self.stats,
            commands: (self.tasks.len() + self.queued_commands.len()) as u32,
            down_reason: self.down_reason.clone(),
        }
    }
}
