//! The state machine, which connects the parts and is called by the engine. Each submodule handles one kind of event.

mod buffer_credit;
mod close;
mod command;
mod full_feature;
mod login;
mod migration;
mod receive;
mod task_management;

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use iscsi::pdu::AsyncEvent as AsyncCode;
pub use migration::{MigrationReadiness, SessionHandover};

use crate::session::api::*;
use crate::session::conn::{Actions, CloseReason, Conn, ConnectionPhase, Conns};
use crate::session::session_state::{Session, Sessions};
use crate::session::slots::SlotTable;
use crate::session::task::Tasks;
use crate::session::timers::{TimerKind, Timers};
use crate::session::tmf::TmfJobs;
use crate::session::tx::Payload;
use crate::session::unauthenticated::{PeerOrigin, UnauthenticatedConns};
use crate::session::write_buffers::WriteBufferBudget;

/// Maximum number of batches retained for reuse.
const SPARE_BATCHES: usize = 64;

/// All connections and sessions of one thread.
pub struct SessionMachine {
    config: MachineConfig,
    actions: Actions,
    conns: Conns,
    sessions: Sessions,
    tasks: Tasks,
    jobs: TmfJobs,
    unauthenticated_conns: UnauthenticatedConns,
    write_budget: WriteBufferBudget,
    timers: Timers,
    spare_batches: Vec<TxBatch>,
}

impl SessionMachine {
    /// Creates a state machine without connections.
    pub fn new(config: MachineConfig) -> Self {
        SessionMachine {
            actions: VecDeque::new(),
            conns: SlotTable::new(),
            sessions: Sessions::new(),
            tasks: SlotTable::new(),
            jobs: TmfJobs::new(),

            unauthenticated_conns: UnauthenticatedConns::default(),
            write_budget: WriteBufferBudget::new(&config),
            timers: Timers::default(),
            spare_batches: Vec::new(),
            config,
        }
    }

    /// Accepts a new connection.
    pub fn accept(
        &mut self,
        cx: &mut MachineContext<'_>,
        peer: PeerInfo,
    ) -> Result<ConnId, ConnectionRefusal> {
        let deadline = cx.now + Duration::from_secs(self.config.login_seconds_max);
        self.add_conn(cx, peer, deadline)
    }

    fn add_conn(
        &mut self,
        cx: &mut MachineContext<'_>,
        peer: PeerInfo,
        login_by: Mono,
    ) -> Result<ConnId, ConnectionRefusal> {
        let origin = PeerOrigin::of(peer.peer.ip());
        let full = if self.conns.len() >= self.config.connections_max {
            Some(ConnectionRefusal::TooManyConnections(self.config.connections_max))
        } else if self.unauthenticated_conns.len() >= self.config.unauthenticated_max {
            Some(ConnectionRefusal::TooManyUnauthenticated(self.config.unauthenticated_max))
        } else {
            None
        };

        if let Some(refused) = full {
            let other = self.unauthenticated_conns.eviction_candidate(origin, cx.now).ok_or(refused)?;
            self.end_conn(
                cx,
                other,
                CloseReason::Dropped("evicted at the connection limit to admit a new connection"),
            );
        }

        Ok(self.conns.insert_with(|id| {
            let mut conn = Conn::new(id, peer, cx.now, login_by);
            conn.unauthenticated_key = Some(self.unauthenticated_conns.add(origin, id, cx.now));
            conn.arm(&self.config, &mut self.timers);
            conn
        }))
    }

    /// Adopts a connection that another thread's state machine has handed over.
    #[allow(clippy::needless_pass_by_value, reason = "the handover is consumed")]
    pub fn adopt(
        &mut self,
        cx: &mut MachineContext<'_>,
        peer: PeerInfo,
        from: ConnectionHandover,
    ) -> Result<ConnId, ConnectionRefusal> {
        let id = self.add_conn(cx, peer, from.deadline)?;
        if let Some(conn) = self.conns.get_mut(id) {
            conn.login_mut().adopted(from.responses_sent);
        }

        for piece in from.bytes.chunks(2048) {
            // If the input does not fit, the initiator kept sending without waiting for a Login Response, which is not allowed.
            let Some(mut batch) = self.take_rx(cx, id).filter(|b| b.staging.len() >= piece.len()) else {
                self.end_conn(cx, id, CloseReason::Protocol("too much data received during the login"));
                break;
            };

            batch.staging[..piece.len()].copy_from_slice(piece);
            self.rx_done(cx, id, batch, piece.len());
        }

        Ok(id)
    }

    /// Removes a connection after [`TargetAction::Handover`]. Its ID becomes invalid.
    pub fn extract(&mut self, id: ConnId) -> Option<ConnectionHandover> {
        let conn = self.conns.get(id)?;
        if conn.phase != ConnectionPhase::Login
            || conn.login.as_ref().is_none_or(|l| l.handover_thread().is_none())
        {
            return None;
        }

        let mut conn = self.conns.remove(id)?;
        self.unauthenticated_conns.untrack(&mut conn.unauthenticated_key);
        let mut login = conn.login?;
        let (mut bytes, responses_sent) = login.take_raw();

        bytes.extend_from_slice(&conn.rx.unread());
        Some(ConnectionHandover { bytes, responses_sent, deadline: conn.login_by })
    }

    /// Reports that the socket has failed. [`TargetAction::Close`] follows.
    pub fn conn_failed(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        self.end_conn(cx, id, CloseReason::ConnectionLost);
    }

    /// Drops a connection.
    pub fn drop_connection(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        // RFC 7143 11.9.1, event 2.
        if let Some(conn) = self.conns.live_mut(id) {
            conn.tx.clear_unsent();
            if let Some(s) = conn.session.and_then(|s| self.sessions.get(s)) {
                let parameters = (conn.cid, s.info.params.time2wait, 0);
                conn.send_event(AsyncCode::ConnectionDrop, 0, parameters, Payload::None, &mut self.actions);
            }
        }

        self.end_conn(cx, id, CloseReason::Protocol("dropped by a management request"));
    }

    /// Takes the replies that are ready, up to about `max_segments` segments (pass 128 or more) and `max_bytes`. Returns `None`
    /// if a send is in flight or nothing is ready.
    pub fn take_tx(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        max_segments: usize,
        max_bytes: usize,
    ) -> Option<TxBatch> {
        let conn = self.conns.get_mut(id)?;
        conn.transmit_requested = false;

        let session = conn.session.and_then(|s| self.sessions.get_mut(s));
        let numbers = match &session {
            Some(session) => session.sequence_numbers(),
            None => conn.login_numbers(),
        };

        let spare = &mut self.spare_batches;
        let make = || spare.pop().unwrap_or_default();
        let batch = conn.tx.build_batch(make, numbers, conn.format, (max_segments, max_bytes))?;

        if let Some(session) = session {
            session.info.stats.pdus_out += std::mem::take(&mut conn.tx.pdus);
            session.info.stats.bytes_out += std::mem::take(&mut conn.tx.data_bytes);
        }

        if conn.tx.since.is_none() {
            conn.tx.since = Some(cx.now);
            conn.arm(&self.config, &mut self.timers);
        }
        Some(batch)
    }

    /// Returns a batch from [`SessionMachine::take_tx`] after its first `n` bytes were sent. The next call to `take_tx` returns
    /// the unsent remainder first.
    pub fn tx_done(&mut self, cx: &mut MachineContext<'_>, id: ConnId, batch: TxBatch, n: usize) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let spare = conn.tx.done(batch, n, |item| conn.retained.push(item));
        conn.retained.trim();

        self.spare_batches.extend(spare.filter(|_| self.spare_batches.len() < SPARE_BATCHES));
        if conn.tx.is_idle() {
            conn.tx.since = None;
        } else if n > 0 {
            conn.tx.since = Some(cx.now);
        }

        if !conn.tx.is_idle() {
            conn.request_transmit(&mut self.actions);
        } else if conn.phase == ConnectionPhase::Closing {
            return self.close_now(cx, id);
        } else if conn.phase == ConnectionPhase::Login
            && let Some(thread) = conn.login.as_ref().and_then(|l| l.handover_thread())
        {
            self.actions.push_back(TargetAction::Handover { conn: id, thread });
        }

        conn.resume(&self.config, &mut self.actions);
    }

    /// Returns the next action for the engine.
    pub fn poll_action(&mut self) -> Option<TargetAction> {
        self.actions.pop_front()
    }

    /// Looks up a normal session that is in its full feature phase or shutting down.
    pub fn session(&self, id: SessionId) -> Option<&SessionInfo> {
        self.sessions.get(id).filter(|s| s.announced).map(|s| &s.info)
    }

    /// All normal sessions.
    pub fn sessions(&self) -> impl Iterator<Item = &SessionInfo> {
        self.sessions.iter().filter(|s| s.announced).map(|s| &s.info)
    }

    /// The bytes held on behalf of peers: receive buffers, buffered write data, and queued and retained replies.
    pub fn held_bytes(&self) -> usize {
        let conns: usize = self.conns.iter().map(Conn::held_bytes).sum();
        let tasks: usize = self.tasks.iter().map(|t| t.write.held_bytes()).sum();
        let sessions: usize = self.sessions.iter().map(Session::held_bytes).sum();
        conns + tasks + sessions
    }

    /// The latest time at which [`SessionMachine::tick`] must be called.
    pub fn next_deadline(&self) -> Mono {
        self.timers.next_deadline()
    }

    /// Handles all expired timers.
    pub fn tick(&mut self, cx: &mut MachineContext<'_>) {
        while let Some((at, timer)) = self.timers.pop_expired(cx.now) {
            match timer {
                TimerKind::Conn(id) => {
                    let Some(conn) = self.conns.get_mut(id).filter(|c| c.timer_at == at) else { continue };
                    conn.timer_at = Mono::NEVER;
                    self.on_conn_timeout(cx, id);

                    if let Some(conn) = self.conns.get_mut(id) {
                        conn.arm(&self.config, &mut self.timers);
                    }
                }
                TimerKind::Session(id) => {
                    let Some(s) = self.sessions.get_mut(id).filter(|s| s.timer_at == at) else { continue };
                    s.timer_at = Mono::NEVER;
                    self.on_session_timeout(cx, id);

                    if let Some(s) = self.sessions.get_mut(id) {
                        s.arm(&mut self.timers);
                    }
                }
                TimerKind::Order(id) => {
                    let Some(s) = self.sessions.get_mut(id) else { continue };
                    for task in s.order.take_enabled(s.tasks.values().copied(), &self.tasks) {
                        self.enable_task(cx, task);
                    }
                }
                TimerKind::BufferStallCheck if self.write_budget.take_stall_check(at) => {
                    self.on_stall_check_timer(cx);
                }
                TimerKind::BufferStallCheck => {}
            }
        }
    }
}
