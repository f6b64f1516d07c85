//! Closing connections and sessions, and the timeouts that cause it.

use std::time::Duration;

use base::Mono;
use iscsi::params::TaskReporting;
use iscsi::pdu::{AsyncEvent as AsyncCode, AsyncMessage, NopIn, ResponsePdu, Tag};

use crate::api::*;
use crate::conn::{Conn, ConnectionPhase};
use crate::session::{OutOfOrderItem, SessionKind, TargetSessionState};
use crate::state_machine::{CloseReason, SessionMachine};
use crate::task::TaskState;
use crate::tmf::TmfKind;
use crate::tx::Payload;

/// Seconds that a closing connection has to send its queued data.
const DRAIN_TIMEOUT_SECONDS: u64 = 2;
/// Seconds without progress after which the target repeats an R2T for missing data (recovery levels above 0).
const RECOVERY_R2T_SECONDS: u64 = 5;

impl SessionMachine {
    /// Ends a connection: stops reading from it and removes it from its session. Depending on `close_reason`, the connection is closed
    /// immediately or after its queued data has been sent.
    pub(crate) fn end_conn(&mut self, cx: &mut MachineContext<'_>, id: ConnId, close_reason: CloseReason) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let previous_phase = conn.phase;
        conn.phase = ConnectionPhase::Closing;

        match close_reason {
            CloseReason::Protocol(reason) | CloseReason::Dropped(reason)
                if previous_phase != ConnectionPhase::Closing =>
            {
                tracing::info!(conn = %id, peer = %conn.peer.peer, reason, "connection closed");
            }
            _ => {}
        }

        if previous_phase == ConnectionPhase::Login {
            self.login_ended(id);
        }

        self.untrack_unauthenticated(id);
        if previous_phase != ConnectionPhase::Closing {
            self.detach(cx, id, close_reason);
        }

        let Some(conn) = self.conns.get_mut(id) else { return };
        let drains =
            matches!(close_reason, CloseReason::Clean | CloseReason::Protocol(_)) && !conn.tx.is_idle();
        if drains {
            conn.close_by = conn.close_by.min(cx.now + Duration::from_secs(DRAIN_TIMEOUT_SECONDS));
            self.arm_conn(id);
            self.request_transmit(id);
        } else {
            self.close_now(cx, id);
        }
    }

    /// Frees a connection.
    pub(crate) fn close_now(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        let Some(conn) = self.conns.remove(id) else { return };
        self.actions.push_back(TargetAction::Close(id));

        if let Some(session) = conn.session {
            if let Some(s) = self.sessions.get_mut(session) {
                s.conns.retain(|c| *c != id);
            }
            self.free_session_if_drained(cx, session);
        }
    }

    /// Takes a connection out of its session (RFC 7143 7.1.4, 8.2).
    fn detach(&mut self, cx: &mut MachineContext<'_>, id: ConnId, close_reason: CloseReason) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        conn.text = None;

        let arriving = conn.rx.arriving.take();
        let Some(session) = conn.session else { return };

        if let Some(task) = arriving {
            self.tasks.remove(task);
        }

        let Some(s) = self.sessions.get_mut(session) else { return };
        s.info.connections.retain(|c| c.id != id);
        s.barriers.retain(|(c, _)| *c != id);

        let level = s.recovery_level();
        let clean = matches!(close_reason, CloseReason::Clean | CloseReason::Recovery);
        let keeps_tasks = level >= 2 && close_reason != CloseReason::Clean && s.kind == SessionKind::Normal;
        let mut freed = 0;

        for (_, held) in &mut s.held {
            if let OutOfOrderItem::Pdu(c, _, data) = held
                && *c == id
            {
                freed += data.len();
                *held = OutOfOrderItem::Aborted;
            }
        }

        s.held_bytes -= freed;
        if keeps_tasks {
            self.retain_orphans(id, session);
        } else {
            for task in self.tasks_of(session, |t| t.conn == id) {
                self.abort_task(cx, task);
            }
        }

        let Some(s) = self.sessions.get(session).filter(|s| s.state == TargetSessionState::LoggedIn) else {
            return;
        };

        let live =
            s.conns.iter().any(|c| self.conns.get(*c).is_some_and(|c| c.phase == ConnectionPhase::Full));
        if !live && s.pending_connection_logins > 0 {
            // A login is about to replace the connection.
        } else if !live && keeps_tasks {
            self.session_failed(cx, session);
        } else if !live || (level < 2 && !clean) {
            // Below level 2, the only recovery is session recovery (RFC 7143 7.1.1).
            self.session_down(cx, session);
        }
    }

    /// Takes a session down if the login that was to replace its last connection has failed.
    pub(crate) fn fail_session_if_no_conns(&mut self, cx: &mut MachineContext<'_>, id: SessionId) {
        let Some(s) = self
            .sessions
            .get(id)
            .filter(|s| s.state == TargetSessionState::LoggedIn && s.pending_connection_logins == 0)
        else {
            return;
        };
        if !s.conns.iter().any(|c| self.conns.get(*c).is_some_and(|c| c.phase == ConnectionPhase::Full)) {
            self.session_down(cx, id);
        }
    }

    fn session_failed(&mut self, cx: &mut MachineContext<'_>, id: SessionId) {
        let Some(s) = self.sessions.get_mut(id) else { return };
        let p = &s.info.params;
        if p.time2retain == 0 {
            self.session_down(cx, id);
            return;
        }

        let seconds = u64::from(p.time2wait) + u64::from(p.time2retain);
        s.state = TargetSessionState::Failed;
        s.retain_until = cx.now + Duration::from_secs(seconds);
        self.arm_session(id);
    }

    /// Takes a session down: its tasks are aborted and its connections closed.
    pub(crate) fn session_down(&mut self, cx: &mut MachineContext<'_>, id: SessionId) {
        let Some(s) = self.sessions.get_mut(id).filter(|s| s.state != TargetSessionState::Ending) else {
            return;
        };

        s.state = TargetSessionState::Ending;
        s.waiting.clear();
        s.barriers.clear();
        s.close_by = Mono::NEVER;
        s.retain_until = Mono::NEVER;
        s.recover_at = Mono::NEVER;

        let conns = s.conns.clone();
        for task in self.tasks_of(id, |_| true) {
            self.abort_task(cx, task);
        }

        for conn in conns {
            if self.conns.get(conn).is_some_and(|c| c.phase != ConnectionPhase::Closing) {
                self.end_conn(cx, conn, CloseReason::Protocol("the session has ended"));
            }
        }

        self.free_session_if_drained(cx, id);
    }

    /// Takes a session and its connections down immediately, discarding unsent data.
    pub(crate) fn abort_session(&mut self, cx: &mut MachineContext<'_>, id: SessionId, reason: &'static str) {
        for conn in self.sessions.get(id).map(|s| s.conns.clone()).unwrap_or_default() {
            self.end_conn(cx, conn, CloseReason::Dropped(reason));
        }
        self.session_down(cx, id);
    }

    /// Frees a session that is down, once it has no tasks or connections left.
    pub(crate) fn free_session_if_drained(&mut self, cx: &mut MachineContext<'_>, id: SessionId) {
        let is_drained = |s: &&crate::session::Session| {
            s.state == TargetSessionState::Ending && s.tasks.is_empty() && s.conns.is_empty()
        };
        if self.sessions.get(id).filter(is_drained).is_none() {
            return;
        }

        let Some(s) = self.sessions.remove(id) else { return };
        let mut successors = s.successors;

        for job in s.jobs {
            if let Some(TmfKind::Login { conn, .. }) = self.jobs.remove(job).map(|j| j.kind) {
                successors.push(conn);
            }
        }

        // The key of a replaced session belongs to its successor.
        let is_registered = self.by_key.get(&s.info.key) == Some(&id);
        if is_registered {
            self.by_key.remove(&s.info.key);
            cx.directory.unregister_session(&s.info.key, s.info.tsih);
        }

        if s.announced {
            let logged_out = s.logged_out && is_registered;
            self.actions.push_back(TargetAction::SessionDown { session: id, logged_out });
        }

        for conn in successors {
            self.try_complete_login(cx, conn);
        }
    }

    /// Drops the discovery sessions whose credentials no longer give a login.
    pub fn end_revoked_discovery_sessions(&mut self, cx: &mut MachineContext<'_>) {
        let accounts = cx.directory.discovery_auth().incoming;
        let is_revoked = |connection: &ConnectionInfo| match &connection.account {
            Some(used) => !accounts.contains(used),
            None => !accounts.is_empty(),
        };

        let discovery = self.sessions.iter().filter(|s| s.kind == SessionKind::Discovery);
        let revoked: Vec<SessionId> =
            discovery.filter(|s| s.info.connections.iter().any(is_revoked)).map(|s| s.id).collect();

        for id in revoked {
            self.abort_session(cx, id, "the discovery accounts have changed");
        }
    }

    /// Closes a session.
    pub fn close_session(&mut self, cx: &mut MachineContext<'_>, id: SessionId, mode: CloseMode) {
        if mode == CloseMode::Drop {
            return self.abort_session(cx, id, "the session was dropped without notice");
        }
        let Some(s) = self.sessions.get_mut(id).filter(|s| s.state != TargetSessionState::Ending) else {
            return;
        };

        let (code, parameter2, parameter3) = match mode {
            CloseMode::AsyncLogout { seconds } => {
                s.close_by = s.close_by.min(cx.now + Duration::from_secs(u64::from(seconds)));
                (AsyncCode::LogoutRequest, 0, seconds)
            }
            CloseMode::DropNow | CloseMode::Drop => (AsyncCode::SessionDrop, s.info.params.time2wait, 0),
        };

        let drop = mode == CloseMode::DropNow;
        let conns = s.conns.clone();
        let live: Vec<ConnId> = conns
            .into_iter()
            .filter(|c| self.conns.get(*c).is_some_and(|c| c.phase == ConnectionPhase::Full))
            .collect();

        for &conn in &live {
            if let Some(c) = self.conns.get_mut(conn).filter(|_| drop) {
                c.tx.clear_unsent();
            }
        }

        if let Some(&first) = live.first() {
            self.send_event(first, code, 0, (0, parameter2, parameter3), Payload::None);
        }

        if drop {
            self.session_down(cx, id);
        } else {
            self.arm_session(id);
        }
    }

    /// Tells a session that one of its connections is dropped (RFC 7143 11.9.1, event 2).
    pub(crate) fn announce_drop(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id).filter(|c| c.phase == ConnectionPhase::Full) else { return };
        conn.tx.clear_unsent();

        let cid = conn.cid;
        let session = conn.session.and_then(|s| self.sessions.get(s));
        let Some(time2wait) = session.map(|s| s.info.params.time2wait) else { return };
        self.send_event(id, AsyncCode::ConnectionDrop, 0, (cid, time2wait, 0), Payload::None);
    }

    /// Sends an asynchronous message on a session.
    pub fn send_async(&mut self, _cx: &mut MachineContext<'_>, id: SessionId, event: AsyncEvent) {
        let Some(s) = self.sessions.get(id).filter(|s| s.state == TargetSessionState::LoggedIn) else {
            return;
        };

        let live = |c: &&ConnId| self.conns.get(**c).is_some_and(|c| c.phase == ConnectionPhase::Full);
        let conns: Vec<ConnId> = s.conns.iter().filter(live).copied().collect();

        match event {
            AsyncEvent::Scsi { lun, sense } => {
                // SenseLength, then the sense data (RFC 7143 11.9.4).
                let mut data = (sense.len() as u16).to_be_bytes().to_vec();
                data.extend_from_slice(&sense);

                if let Some(&first) = conns.first() {
                    self.send_event(first, AsyncCode::Scsi, lun, (0, 0, 0), Payload::Bytes(data));
                }
            }
            AsyncEvent::TasksTerminated { lun }
                if s.info.params.task_reporting == TaskReporting::FastAbort =>
            {
                for conn in conns {
                    self.send_event(conn, AsyncCode::TasksTerminated, lun, (0, 0, 0), Payload::None);
                }
            }
            AsyncEvent::TasksTerminated { .. } => {}
        }
    }

    fn send_event(&mut self, id: ConnId, event: AsyncCode, lun: u64, p: (u16, u16, u16), data: Payload) {
        let message = AsyncMessage {
            event,
            vendor_code: 0,
            lun,
            sn: Conn::placeholder_numbers(),
            parameter1: p.0,
            parameter2: p.1,
            parameter3: p.2,
            data_len: data.len() as u32,
        };
        self.reply(id, &ResponsePdu::Async(message), data);
    }

    /// The connection's next deadline.
    pub(crate) fn conn_deadline(&self, id: ConnId) -> Mono {
        let Some(conn) = self.conns.get(id) else { return Mono::NEVER };
        let stall = Duration::from_secs(self.config.tx_stall_seconds_max);
        let stalled = conn.tx.since.map_or(Mono::NEVER, |since| since + stall);

        match conn.phase {
            ConnectionPhase::Login => conn.login_by.min(stalled),
            ConnectionPhase::Closing => conn.close_by.min(stalled),
            ConnectionPhase::Full => stalled.min(self.next_ping_deadline(conn)),
        }
    }

    fn next_ping_deadline(&self, conn: &Conn) -> Mono {
        let target = conn.session.and_then(|s| self.sessions.get(s)).and_then(|s| s.target.as_ref());
        match target.map(|t| t.nop_interval) {
            None | Some(0) => Mono::NEVER,
            Some(seconds) => conn.last_rx.max(conn.last_ping) + Duration::from_secs(u64::from(seconds)),
        }
    }

    /// Handles a connection's expired deadline.
    pub(crate) fn handle_conn_deadline(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        if self.conn_deadline(id) > cx.now {
            return;
        }

        let stall = Duration::from_secs(self.config.tx_stall_seconds_max);
        let Some(conn) = self.conns.get_mut(id) else { return };
        if conn.tx.since.is_some_and(|since| since + stall <= cx.now) {
            self.end_conn(cx, id, CloseReason::Dropped("send timed out: the initiator is not reading"));
            return;
        }

        match conn.phase {
            ConnectionPhase::Login => self.end_conn(cx, id, CloseReason::Dropped("login timed out")),
            ConnectionPhase::Closing => self.close_now(cx, id),
            ConnectionPhase::Full => self.ping(cx, id),
        }
    }

    /// Sends a NOP-In ping (RFC 7143 11.19), or drops the connection if too many are unanswered.
    fn ping(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let target = conn.session.and_then(|s| self.sessions.get(s)).and_then(|s| s.target.as_ref());
        let count = target.map_or(0, |t| t.nop_count);
        if conn.pings >= count.max(1) {
            self.end_conn(cx, id, CloseReason::Dropped("NOP-In timed out"));
            return;
        }

        conn.pings += 1;
        conn.last_ping = cx.now;
        self.send_ping(id);
    }

    /// Sends a NOP-In ping on a connection. The caller decides what a missing answer means.
    pub fn send_ping(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id).filter(|c| c.phase == ConnectionPhase::Full) else { return };
        let ttt = conn.next_ping_tag();
        let pdu = NopIn { lun: 0, itt: Tag::RESERVED, ttt, sn: Conn::placeholder_numbers(), data_len: 0 };
        self.send_unnumbered(id, &ResponsePdu::NopIn(pdu), Payload::None);
    }

    /// Handles a session's expired deadlines.
    pub(crate) fn on_session_timeout(&mut self, cx: &mut MachineContext<'_>, id: SessionId) {
        let Some(s) = self.sessions.get_mut(id) else { return };
        if s.replace_by <= cx.now {
            return self.admit_successors(cx, id);
        }
        if s.close_by.min(s.retain_until) <= cx.now {
            self.session_down(cx, id);
            return;
        }

        if s.recover_at <= cx.now {
            s.recover_at = Mono::NEVER;
            for task in
                self.tasks_of(id, |t| t.state == TaskState::ReceivingData && t.write.has_outstanding_r2t())
            {
                let retry_delay = Duration::from_secs(RECOVERY_R2T_SECONDS);
                let Some(t) = self.tasks.get_mut(task) else { continue };
                if cx.now.since(t.last_data) >= retry_delay {
                    t.last_data = cx.now;
                    t.write.stop_waiting();
                    self.advance_task(cx, task);
                }
            }

            self.arm_data_retry_timer(cx, id);
        }
    }

    /// Arms the timer that re-requests missing data (recovery levels above 0).
    pub(crate) fn arm_data_retry_timer(&mut self, cx: &MachineContext<'_>, id: SessionId) {
        let Some(s) = self.sessions.get(id) else { return };
        if s.recovery_level() == 0 || s.recover_at != Mono::NEVER || s.state != TargetSessionState::LoggedIn {
            return;
        }

        let waits =
            s.tasks.values().any(|t| self.tasks.get(*t).is_some_and(|t| t.write.has_outstanding_r2t()));
        if let Some(s) = self.sessions.get_mut(id).filter(|_| waits) {
            s.recover_at = cx.now + Duration::from_secs(RECOVERY_R2T_SECONDS);
            self.arm_session(id);
        }
    }
}
