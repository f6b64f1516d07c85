//! Closing connections and sessions, and the timeouts that cause it.

use std::time::Duration;

use base::Mono;
use iscsi::params::TaskReporting;
use iscsi::pdu::AsyncEvent as AsyncCode;

use crate::session::api::*;
use crate::session::conn::{CloseReason, ConnectionPhase};
use crate::session::session_state::{
    OutOfOrderItem, RECOVERY_R2T_SECONDS, Session, SessionKind, TargetSessionState,
};
use crate::session::state_machine::SessionMachine;
use crate::session::task::TaskState;
use crate::session::text::TextState;
use crate::session::tmf::TmfKind;
use crate::session::tx::Payload;

/// Seconds that a closing connection has to send its queued data.
const DRAIN_TIMEOUT_SECONDS: u64 = 2;

impl SessionMachine {
    /// Ends a connection: stops reading from it and removes it from its session. Depending on `close_reason`, the connection is closed
    /// immediately or after its queued data has been sent.
    pub(super) fn end_conn(&mut self, cx: &mut MachineContext<'_>, id: ConnId, close_reason: CloseReason) {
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

        // A login that ends no longer waits for the session that it replaces.
        let key =
            conn.login.as_ref().and_then(|l| l.key()).filter(|_| previous_phase == ConnectionPhase::Login);
        if let Some(s) = key.and_then(|key| self.sessions.find(key)).and_then(|s| self.sessions.get_mut(s)) {
            s.successors.retain(|c| *c != id);
        }

        self.unauthenticated_conns.untrack(&mut conn.unauthenticated_key);
        if previous_phase != ConnectionPhase::Closing {
            self.detach(cx, id, close_reason);
        }

        let Some(conn) = self.conns.get_mut(id) else { return };
        let drains =
            matches!(close_reason, CloseReason::Clean | CloseReason::Protocol(_)) && !conn.tx.is_idle();
        if drains {
            conn.close_by = conn.close_by.min(cx.now + Duration::from_secs(DRAIN_TIMEOUT_SECONDS));
            conn.arm(&self.config, &mut self.timers);
            conn.request_transmit(&mut self.actions);
        } else {
            self.close_now(cx, id);
        }
    }

    /// Frees a connection.
    pub(super) fn close_now(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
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
        conn.text = TextState::default();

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
            s.orphans.adopt(&mut conn.retained, &mut conn.tx);
        } else {
            for task in self.sessions.tasks_of(session, &self.tasks, |t| t.conn == id) {
                self.abort_task(cx, task);
            }
        }

        let Some(s) = self.sessions.get_mut(session).filter(|s| s.state == TargetSessionState::LoggedIn)
        else {
            return;
        };

        let live = self.conns.live_of(s).next().is_some();
        if !live && s.pending_connection_logins > 0 {
            // A login is about to replace the connection.
        } else if !live && keeps_tasks && s.info.params.time2retain > 0 {
            let seconds = u64::from(s.info.params.time2wait) + u64::from(s.info.params.time2retain);
            s.state = TargetSessionState::Failed;
            s.retain_until = cx.now + Duration::from_secs(seconds);
            s.arm(&mut self.timers);
        } else if !live || (level < 2 && !clean) {
            // Below level 2, the only recovery is session recovery (RFC 7143 7.1.1).
            self.session_down(cx, session);
        }
    }

    /// Takes a session down: its tasks are aborted and its connections closed.
    pub(super) fn session_down(&mut self, cx: &mut MachineContext<'_>, id: SessionId) {
        let Some(s) = self.sessions.get_mut(id).filter(|s| s.state != TargetSessionState::Ending) else {
            return;
        };

        s.state = TargetSessionState::Ending;
        s.buffers.clear_waiters();
        s.barriers.clear();
        s.close_by = Mono::NEVER;
        s.retain_until = Mono::NEVER;
        s.recover_at = Mono::NEVER;

        let conns = s.conns.clone();
        for task in self.sessions.tasks_of(id, &self.tasks, |_| true) {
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
    pub(super) fn abort_session(&mut self, cx: &mut MachineContext<'_>, id: SessionId, reason: &'static str) {
        for conn in self.sessions.get(id).map(|s| s.conns.clone()).unwrap_or_default() {
            self.end_conn(cx, conn, CloseReason::Dropped(reason));
        }
        self.session_down(cx, id);
    }

    /// Frees a session that is down, once it has no tasks or connections left.
    pub(super) fn free_session_if_drained(&mut self, cx: &mut MachineContext<'_>, id: SessionId) {
        let is_drained =
            |s: &&Session| s.state == TargetSessionState::Ending && s.tasks.is_empty() && s.conns.is_empty();
        if self.sessions.get(id).filter(is_drained).is_none() {
            return;
        }

        let Some(s) = self.sessions.remove(id) else { return };
        let mut successors = s.successors;

        for job in s.jobs {
            if let Some(TmfKind::Login { conn, .. }) = self.jobs.cancel(job) {
                successors.push(conn);
            }
        }

        // The key of a replaced session belongs to its successor.
        let is_registered = self.sessions.find(&s.info.key) == Some(id);
        if is_registered {
            self.sessions.release_key(&s.info.key);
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
        let live: Vec<ConnId> = self.conns.live_of(s).map(|c| c.id).collect();

        for &conn in &live {
            if let Some(c) = self.conns.get_mut(conn).filter(|_| drop) {
                c.tx.clear_unsent();
            }
        }

        if let Some(first) = live.first().and_then(|c| self.conns.get_mut(*c)) {
            first.send_event(code, 0, (0, parameter2, parameter3), Payload::None, &mut self.actions);
        }

        if drop {
            self.session_down(cx, id);
        } else {
            s.arm(&mut self.timers);
        }
    }

    /// Sends an asynchronous message on a session.
    pub fn send_async(&mut self, _cx: &mut MachineContext<'_>, id: SessionId, event: AsyncEvent) {
        let Some(s) = self.sessions.get(id).filter(|s| s.state == TargetSessionState::LoggedIn) else {
            return;
        };

        let conns: Vec<ConnId> = self.conns.live_of(s).map(|c| c.id).collect();

        match event {
            AsyncEvent::Scsi { lun, sense } => {
                // SenseLength, then the sense data (RFC 7143 11.9.4).
                let mut data = (sense.len() as u16).to_be_bytes().to_vec();
                data.extend_from_slice(&sense);

                if let Some(first) = conns.first().and_then(|c| self.conns.get_mut(*c)) {
                    first.send_event(
                        AsyncCode::Scsi,
                        lun,
                        (0, 0, 0),
                        Payload::Bytes(data),
                        &mut self.actions,
                    );
                }
            }
            AsyncEvent::TasksTerminated { lun }
                if s.info.params.task_reporting == TaskReporting::FastAbort =>
            {
                for conn in conns {
                    if let Some(conn) = self.conns.get_mut(conn) {
                        conn.send_event(
                            AsyncCode::TasksTerminated,
                            lun,
                            (0, 0, 0),
                            Payload::None,
                            &mut self.actions,
                        );
                    }
                }
            }
            AsyncEvent::TasksTerminated { .. } => {}
        }
    }

    /// Sends a NOP-In ping on a connection. The caller decides what a missing answer means.
    pub fn send_ping(&mut self, id: ConnId) {
        if let Some(conn) = self.conns.live_mut(id) {
            conn.send_ping(&mut self.actions);
        }
    }

    /// Handles a connection's expired deadlines.
    pub(super) fn on_conn_timeout(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        if conn.send_deadline(&self.config) <= cx.now {
            return self.end_conn(
                cx,
                id,
                CloseReason::Dropped("send timed out: the initiator is not reading"),
            );
        }
        if conn.phase_deadline() > cx.now {
            return;
        }

        match conn.phase {
            ConnectionPhase::Login => self.end_conn(cx, id, CloseReason::Dropped("login timed out")),
            ConnectionPhase::Closing => self.close_now(cx, id),
            ConnectionPhase::Full if conn.keepalive.try_ping(cx.now) => conn.send_ping(&mut self.actions),
            ConnectionPhase::Full => self.end_conn(cx, id, CloseReason::Dropped("NOP-In timed out")),
        }
    }

    /// Handles a session's expired deadlines.
    pub(super) fn on_session_timeout(&mut self, cx: &mut MachineContext<'_>, id: SessionId) {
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
            for task in self.sessions.tasks_of(id, &self.tasks, |t| {
                t.state == TaskState::ReceivingData && t.write.has_outstanding_r2t()
            }) {
                let retry_delay = Duration::from_secs(RECOVERY_R2T_SECONDS);
                let Some(t) = self.tasks.get_mut(task) else { continue };
                if cx.now.since(t.last_data) >= retry_delay {
                    t.last_data = cx.now;
                    t.write.stop_waiting();
                    self.advance_task(cx, task);
                }
            }

            if let Some(s) = self.sessions.get_mut(id) {
                s.arm_data_retry(cx.now, &self.tasks, &mut self.timers);
            }
        }
    }
}
