//! The state machine's own state, and the methods that the engine calls. The protocol rules are in the sibling modules.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use iscsi::pdu::{Bhs, RejectReason, ResponsePdu};
use iscsi::serial::Serial;

use crate::api::*;
use crate::conn::{Conn, ConnectionPhase};
use crate::session::Session;
use crate::slots::SlotTable;
use crate::task::Task;
use crate::tmf::TmfJob;
use crate::tx::{Payload, TxItem};
use crate::unauthenticated::{PeerOrigin, UnauthenticatedConns};
use crate::write_buffers::WriteBufferBudget;

/// Maximum number of batches retained for reuse.
const SPARE_BATCHES: usize = 64;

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

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TimerKind {
    Conn(ConnId),
    Session(SessionId),
    Order(SessionId),
    BufferStallCheck,
}

/// All connections and sessions of one thread.
pub struct SessionMachine {
    pub(crate) config: MachineConfig,
    pub(crate) actions: VecDeque<TargetAction>,
    pub(crate) conns: SlotTable<ConnId, Conn>,
    pub(crate) sessions: SlotTable<SessionId, Session>,
    pub(crate) tasks: SlotTable<TaskId, Task>,
    pub(crate) jobs: SlotTable<TmfId, TmfJob>,
    pub(crate) by_key: HashMap<Arc<SessionKey>, SessionId>,
    pub(crate) unauthenticated_conns: UnauthenticatedConns,
    pub(crate) write_budget: WriteBufferBudget,
    timers: BinaryHeap<Reverse<(Mono, TimerKind)>>,
    spare_batches: Vec<TxBatch>,
}

impl SessionMachine {
    /// Creates a state machine without connections.
    pub fn new(config: MachineConfig) -> Self {
        SessionMachine {
            config,
            actions: VecDeque::new(),
            conns: SlotTable::new(),
            sessions: SlotTable::new(),
            tasks: SlotTable::new(),
            jobs: SlotTable::new(),
            by_key: HashMap::new(),
            unauthenticated_conns: UnauthenticatedConns::default(),
            write_budget: WriteBufferBudget::default(),
            timers: BinaryHeap::new(),
            spare_batches: Vec::new(),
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
            let Some(other) = self.unauthenticated_conns.eviction_candidate(origin, cx.now) else {
                return Err(refused);
            };
            self.end_conn(
                cx,
                other,
                CloseReason::Dropped("evicted at the connection limit to admit a new connection"),
            );
        }

        let id = self.conns.insert_with(|_| Conn::new(peer, cx.now, login_by));
        let key = self.unauthenticated_conns.add(origin, id, cx.now);

        if let Some(conn) = self.conns.get_mut(id) {
            conn.unauthenticated_key = Some(key);
        }

        self.arm_conn(id);
        Ok(id)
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
        if conn.phase != ConnectionPhase::Login || !conn.login.as_ref().is_some_and(|l| l.needs_handover()) {
            return None;
        }

        self.untrack_unauthenticated(id);
        let conn = self.conns.remove(id)?;
        let mut login = conn.login?;
        let (mut bytes, responses_sent) = login.take_raw();

        bytes.extend_from_slice(&conn.rx.unread());
        Some(ConnectionHandover { bytes, responses_sent, deadline: conn.login_by })
    }

    /// Stops counting a connection as unauthenticated, because it has logged in or ended.
    pub(crate) fn untrack_unauthenticated(&mut self, id: ConnId) {
        if let Some(key) = self.conns.get_mut(id).and_then(|c| c.unauthenticated_key.take()) {
            self.unauthenticated_conns.remove(key);
        }
    }

    /// Reports that the socket has failed. [`TargetAction::Close`] follows.
    pub fn conn_failed(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        self.end_conn(cx, id, CloseReason::ConnectionLost);
    }

    /// Drops a connection.
    pub fn drop_connection(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        self.announce_drop(id);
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
            self.arm_conn(id);
        }
        Some(batch)
    }

    /// Returns a batch from [`SessionMachine::take_tx`] after its first `n` bytes were sent. The next call to `take_tx` returns
    /// the unsent remainder first.
    pub fn tx_done(&mut self, cx: &mut MachineContext<'_>, id: ConnId, batch: TxBatch, n: usize) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let unacked = &mut conn.unacked;
        let bytes = &mut conn.unacked_bytes;

        let spare = conn.tx.done(batch, n, |item| {
            *bytes += item.payload.len();
            unacked.push_back(item);
        });

        self.spare_batches.extend(spare.filter(|_| self.spare_batches.len() < SPARE_BATCHES));
        if conn.tx.is_idle() {
            conn.tx.since = None;
        } else if n > 0 {
            conn.tx.since = Some(cx.now);
        }

        if conn.unacked.is_empty() {
            // The usual case: nothing is retained at recovery level 0.
        } else {
            self.trim_unacked(id);
        }

        self.after_send(cx, id);
    }

    fn after_send(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        let Some(conn) = self.conns.get(id) else { return };
        if !conn.tx.is_idle() {
            self.request_transmit(id);
        } else if conn.phase == ConnectionPhase::Closing {
            self.close_now(cx, id);
            return;
        } else if conn.phase == ConnectionPhase::Login {
            self.login_sent(id);
        }

        self.resume(id);
    }

    /// Queues a PDU that consumes a StatSN.
    pub(crate) fn reply(&mut self, id: ConnId, pdu: &ResponsePdu, payload: Payload) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let mut bhs: Bhs = [0; 48];
        pdu.encode(&mut bhs);

        let mut item = TxItem::single(bhs, payload, conn.next_stat_sn());
        item.retain = conn.retains_responses;
        conn.tx.push(item);
        self.request_transmit(id);
    }

    /// Queues a PDU that carries the next StatSN without consuming it.
    pub(crate) fn send_unnumbered(&mut self, id: ConnId, pdu: &ResponsePdu, payload: Payload) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let mut bhs: Bhs = [0; 48];
        pdu.encode(&mut bhs);

        let item = TxItem::single(bhs, payload, conn.stat_sn);
        conn.tx.push(item);
        self.request_transmit(id);
    }

    /// Queues a Reject of the PDU whose header is `bhs` (RFC 7143 11.17).
    pub(crate) fn reject(&mut self, id: ConnId, bhs: &Bhs, reason: RejectReason) {
        let pdu = iscsi::pdu::Reject {
            reason,
            sn: Conn::placeholder_numbers(),
            data_sn: Serial(0),
            data_len: bhs.len() as u32,
        };
        self.reply(id, &ResponsePdu::Reject(pdu), Payload::Bytes(bhs.to_vec()));
    }

    pub(crate) fn request_transmit(&mut self, id: ConnId) {
        if let Some(conn) = self.conns.get_mut(id)
            && !conn.transmit_requested
            && conn.tx.ready()
        {
            conn.transmit_requested = true;
            self.actions.push_back(TargetAction::Transmit(id));
        }
    }

    pub(crate) fn count_digest_error(&mut self, id: ConnId) {
        let session = self.conns.get(id).and_then(|c| c.session);
        if let Some(s) = session.and_then(|s| self.sessions.get_mut(s)) {
            s.info.stats.digest_errors += 1;
        }
    }

    pub(crate) fn count_format_error(&mut self, id: ConnId) {
        let session = self.conns.get(id).and_then(|c| c.session);
        if let Some(s) = session.and_then(|s| self.sessions.get_mut(s)) {
            s.info.stats.format_errors += 1;
        }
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
        self.timers.peek().map_or(Mono::NEVER, |Reverse((at, _))| *at)
    }

    /// Handles all expired timers.
    pub fn tick(&mut self, cx: &mut MachineContext<'_>) {
        while let Some(&Reverse((at, timer))) = self.timers.peek() {
            if at > cx.now {
                return;
            }

            self.timers.pop();
            match timer {
                TimerKind::Conn(id) => {
                    let Some(conn) = self.conns.get_mut(id).filter(|c| c.timer_at == at) else { continue };
                    conn.timer_at = Mono::NEVER;
                    self.handle_conn_deadline(cx, id);
                    self.arm_conn(id);
                }
                TimerKind::Session(id) => {
                    let Some(s) = self.sessions.get_mut(id).filter(|s| s.timer_at == at) else { continue };
                    s.timer_at = Mono::NEVER;
                    self.on_session_timeout(cx, id);
                    self.arm_session(id);
                }
                TimerKind::Order(id) => self.enable_dormant_tasks(cx, id),
                TimerKind::BufferStallCheck if self.write_budget.next_stall_check == at => {
                    self.on_stall_check_timer(cx);
                }
                TimerKind::BufferStallCheck => {}
            }
        }
    }

    pub(crate) fn add_timer(&mut self, at: Mono, timer: TimerKind) {
        self.timers.push(Reverse((at, timer)));
    }

    /// Ensures that a timer fires no later than the connection's next deadline.
    pub(crate) fn arm_conn(&mut self, id: ConnId) {
        let due = self.conn_deadline(id);
        if let Some(conn) = self.conns.get_mut(id)
            && due < conn.timer_at
        {
            conn.timer_at = due;
            self.timers.push(Reverse((due, TimerKind::Conn(id))));
        }
    }

    pub(crate) fn arm_session(&mut self, id: SessionId) {
        if let Some(s) = self.sessions.get_mut(id) {
            let due = s.close_by.min(s.retain_until).min(s.recover_at).min(s.replace_by);
            if due < s.timer_at {
                s.timer_at = due;
                self.timers.push(Reverse((due, TimerKind::Session(id))));
            }
        }
    }
}
