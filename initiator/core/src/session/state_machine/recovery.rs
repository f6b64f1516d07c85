//! Session establishment, loss, recovery and logout at error recovery level 0 (RFC 7143 6.3.5, 7.1.5, 7.13, 11.14, 11.15).
//!
//! The failure of one connection fails the session: all of its connections are closed, and its commands complete as lost. A new
//! login with the same ISID and TSIH 0 then makes the target discard the old session (reinstatement). Not every target also
//! terminates the old session's tasks, so the submitter must expect that the target may still execute them.

use std::time::Duration;

use base::{Mono, NodeIncarnation};
use iscsi::address::TargetAddress;
use iscsi::pdu::{
    LoginStatus, LogoutReason, LogoutRequest, LogoutResponse, LogoutResponsePdu, RequestPdu,
    TargetSequenceNumbers,
};
use iscsi::serial::Serial;

use super::full_feature::TIME2WAIT_MAX;
use crate::scsi::{CommandOutcome, CompletedCommand};
use crate::session::conn::ConnectionPhase;
use crate::session::login::LoginResult;
use crate::session::rx::DropReason;
use crate::session::state_machine::SessionPhase;
use crate::session::tasks::TagUse;
use crate::session::tx::PduFormat;
use crate::session::{ConnId, LoginFailure, Session, SessionAction, SessionContext, SessionEndReason};

/// The maximum number of consecutive redirections. A longer chain is treated as a loop.
pub const REDIRECTS_MAX: u32 = 8;

impl Session {
    /// Reports that a connection attempt failed, with the system's error message `reason`.
    pub fn connect_failed(&mut self, cx: &mut SessionContext<'_>, conn: ConnId, reason: &str) {
        let portal = self.current.to_string();
        self.login_failed(cx, conn, LoginFailure::Connect { portal, error: reason.to_owned() });
    }

    /// Reports that the socket failed. [`SessionAction::Close`] follows.
    pub fn conn_failed(&mut self, cx: &mut SessionContext<'_>, conn: ConnId, reason: &str) {
        self.on_connection_lost(cx, conn, reason, LoginFailure::ConnectionLost);
    }

    /// Declares `incarnation` from now on. Only a login can declare one, so the session reconnects.
    pub fn declare_incarnation(&mut self, cx: &mut SessionContext<'_>, incarnation: NodeIncarnation) {
        self.config.incarnation = Some(incarnation);

        match self.phase {
            SessionPhase::Up => self.on_session_lost(cx, "this node has joined a cluster".to_owned()),
            SessionPhase::Opening => {
                self.close_all();
                self.schedule_retry(cx);
            }
            SessionPhase::Pausing | SessionPhase::LoggingOut | SessionPhase::Ended => {}
        }
    }

    /// Uses `credentials` from the next login on.
    pub fn set_credentials(&mut self, credentials: crate::session::ChapCredentials) {
        self.config.credentials = credentials;
    }

    fn close(&mut self, conn: ConnId) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn && c.phase != ConnectionPhase::Dead) else {
            return;
        };

        c.phase = ConnectionPhase::Dead;
        c.login = None;
        self.actions.push_back(SessionAction::Close(conn));

        if let Some(batch) = c.tx.abandon() {
            self.return_tx_buffers(conn, batch);
        }
    }

    fn close_all(&mut self) {
        let ids: Vec<ConnId> = self.conns.iter().map(|c| c.id).collect();
        for id in ids {
            self.close(id);
        }

        self.free_dead_conns();
    }

    /// Handles a connection that has reached the full feature phase.
    pub(super) fn logged_in(
        &mut self,
        cx: &mut SessionContext<'_>,
        conn: ConnId,
        negotiated: LoginResult,
        sn: TargetSequenceNumbers,
    ) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) else { return };
        c.phase = ConnectionPhase::Full;
        c.login = None;
        c.format = PduFormat::of(&negotiated.connection, &negotiated.session);
        c.params = negotiated.connection;

        if !c.leading {
            self.add_connection(cx);
            return;
        }

        self.params = negotiated.session;
        self.tsih = negotiated.tsih;
        self.target_alias = negotiated.target_alias;
        self.portal_group = negotiated.portal_group;
        self.max_cmd_sn = sn.max_cmd_sn;
        self.phase = SessionPhase::Up;
        self.redirects = 0;
        self.replacement_at = Mono::NEVER;
        self.is_ended_by_target = false;
        self.down_reason = None;
        self.reconnect.on_session_up(cx.now);

        if self.is_discovery() {
            self.discover(cx, conn);
            return;
        }

        self.stats.recoveries += u64::from(self.was_up);
        self.was_up = true;
        self.connection_limit = self.config.connections.clamp(1, self.params.max_connections);
        self.actions.push_back(SessionAction::Up);
        self.add_connection(cx);
    }

    /// Opens the session's next connection, if another one is allowed.
    pub(super) fn add_connection(&mut self, cx: &mut SessionContext<'_>) {
        self.add_connection_at = Mono::NEVER;
        let open_count = self.conns.iter().filter(|c| c.phase != ConnectionPhase::Dead).count();
        if self.phase == SessionPhase::Up
            && open_count < usize::from(self.connection_limit)
            && self.requested_logout_deadline.is_none()
        {
            self.open_connection(cx, false);
        }
    }

    /// Repeats the login at another address (RFC 7143 11.13.5 class 1).
    pub(super) fn redirected(
        &mut self,
        cx: &mut SessionContext<'_>,
        conn: ConnId,
        to: TargetAddress,
        permanent: bool,
    ) {
        if !self.conns.iter().any(|c| c.id == conn && c.leading) {
            let reason = format!("an additional connection of the session was redirected to {to}");
            self.login_failed(cx, conn, LoginFailure::Protocol(reason));
            return;
        }

        self.redirects += 1;
        if self.redirects > REDIRECTS_MAX {
            let reason = format!("more than {REDIRECTS_MAX} consecutive redirections, the last one to {to}");
            self.login_failed(cx, conn, LoginFailure::Protocol(reason));
            return;
        }

        self.close(conn);
        self.free_dead_conns();

        if permanent {
            self.config.portal = to.clone();
        }

        self.current = to;
        self.open_connection(cx, true);
    }

    /// Handles a connection that failed before the full feature phase.
    pub(super) fn login_failed(&mut self, cx: &mut SessionContext<'_>, conn: ConnId, failure: LoginFailure) {
        let Some(c) = self.conns.iter().find(|c| c.id == conn && c.phase != ConnectionPhase::Dead) else {
            return;
        };

        let leading = c.leading;
        let may_blame_sha256 = c.login.as_ref().is_some_and(|login| login.may_blame_sha256(&failure));
        self.close(conn);
        self.free_dead_conns();

        if matches!(failure, LoginFailure::Fenced(_)) {
            // Even if only an additional connection was refused, the target will never admit this incarnation again.
            self.down_reason = Some(failure.to_string());
            self.end_session(SessionEndReason::Failed(failure));
            return;
        }

        if leading && may_blame_sha256 && self.config.credentials.disable_sha256() {
            self.open_connection(cx, true);
            return;
        }

        let is_retryable = failure.is_retryable();
        if !leading {
            // The session continues with its existing connections.
            if is_retryable {
                self.add_connection_at = cx.now + self.config.timeouts.retry.1;
            } else {
                self.connection_limit =
                    self.conns.iter().filter(|c| c.phase == ConnectionPhase::Full).count() as u16;
            }
            return;
        }

        self.attempts += 1;
        let is_target_removed = failure == LoginFailure::Refused(LoginStatus::TargetRemoved);
        self.down_reason = Some(failure.to_string());

        if self.was_up && is_target_removed {
            let end = if self.is_ended_by_target {
                SessionEndReason::Dropped
            } else {
                SessionEndReason::Failed(failure)
            };
            self.end_session(end);
        } else if !self.was_up && (!is_retryable || self.attempts >= self.config.initial_attempts) {
            self.end_session(SessionEndReason::Failed(failure));
        } else {
            self.schedule_retry(cx);
        }
    }

    /// Pauses until the next attempt, which goes to the configured portal.
    fn schedule_retry(&mut self, cx: &mut SessionContext<'_>) {
        self.reconnect.schedule(cx.now, cx.entropy, &self.config.timeouts);

        self.phase = SessionPhase::Pausing;

        self.current = self.config.portal.clone();
        self.redirects = 0;
    }

    /// Handles a failed connection, or a protocol violation on it. `login_failure` is reported if the connection has not reached the
    /// full feature phase.
    pub(super) fn on_connection_lost(
        &mut self,
        cx: &mut SessionContext<'_>,
        conn: ConnId,
        reason: &str,
        login_failure: LoginFailure,
    ) {
        let Some(c) = self.conns.iter().find(|c| c.id == conn && c.phase != ConnectionPhase::Dead) else {
            return;
        };

        if c.phase != ConnectionPhase::Full {
            self.login_failed(cx, conn, login_failure);
            return;
        }

        match self.phase {
            SessionPhase::LoggingOut if self.is_local_logout => {
                self.end_session(SessionEndReason::LogoutTimedOut);
            }
            _ => self.on_session_lost(cx, reason.to_owned()),
        }
    }

    /// Handles the loss of the session, and starts its recovery.
    pub(super) fn on_session_lost(&mut self, cx: &mut SessionContext<'_>, reason: String) {
        if self.is_discovery() {
            self.on_discovery_interrupted(cx, LoginFailure::ConnectionLost);
            return;
        }

        self.reconnect.on_session_lost(cx.now, &self.config.timeouts);

        self.close_all();
        self.actions.push_back(SessionAction::Down { reason: reason.clone() });
        self.down_reason = Some(reason);
        self.drop_commands();
        self.replacement_at = cx.now + self.config.timeouts.replacement;
        self.schedule_retry(cx);
    }

    /// Retries an interrupted discovery like an initial login.
    pub(super) fn on_discovery_interrupted(&mut self, cx: &mut SessionContext<'_>, failure: LoginFailure) {
        self.close_all();
        self.drop_commands();
        self.attempts += 1;

        if self.attempts >= self.config.initial_attempts {
            self.end_session(SessionEndReason::Failed(failure));
        } else {
            self.schedule_retry(cx);
        }
    }

    /// Completes every command and task management function as lost, and resets the old session's state.
    fn drop_commands(&mut self) {
        let tags: Vec<_> = self.tasks.iter().map(|(tag, task)| (tag, task.sent)).collect();
        for (tag, sent) in tags {
            self.record_outcome(tag, CommandOutcome::ConnectionLost { sent });
        }

        for queued in std::mem::take(&mut self.queued_commands) {
            let completed = CompletedCommand {
                outcome: CommandOutcome::ConnectionLost { sent: false },
                bufs: queued.command.data.into_bufs(),
            };
            self.actions.push_back(SessionAction::Completed { token: queued.token, completed });
        }

        self.tmfs.fail_all(&mut self.actions);
        self.exchange = None;
        self.requested_logout_deadline = None;
        self.next_timeout_check = Mono::NEVER;
        self.add_connection_at = Mono::NEVER;
        self.logout_deadline = Mono::NEVER;
        self.tsih = 0;
        self.cmd_sn = Serial(1);
        self.max_cmd_sn = Serial(0);
    }

    pub(super) fn end_session(&mut self, end: SessionEndReason) {
        if self.phase == SessionPhase::Ended {
            return;
        }

        self.phase = SessionPhase::Ended;
        self.reconnect.cancel();
        self.replacement_at = Mono::NEVER;
        self.close_all();
        self.drop_commands();
        self.end_reason = Some(end);
        self.run_idle_steps();
    }

    /// Once all commands have completed, reports the session's end or starts the logout that the target requested.
    pub(super) fn run_idle_steps(&mut self) {
        if !self.tasks.is_empty() {
            return;
        }

        if let Some(end) = self.end_reason.take() {
            self.actions.push_back(SessionAction::Ended(end));
        }

        if let Some(deadline) = &mut self.requested_logout_deadline {
            // Make the next tick log out immediately.
            *deadline = Mono::ZERO;
        }
    }

    /// Logs out. [`SessionAction::Ended`] follows within the logout timeout, whatever the target does.
    pub fn logout(&mut self, cx: &mut SessionContext<'_>) {
        if self.is_local_logout || self.phase == SessionPhase::Ended {
            return;
        }

        self.is_local_logout = true;
        match self.phase {
            SessionPhase::Up => self.send_logout(cx),
            SessionPhase::LoggingOut => {}
            _ => self.end_session(SessionEndReason::LoggedOut),
        }
    }

    /// Sends the Logout Request that closes the whole session.
    pub(super) fn send_logout(&mut self, cx: &mut SessionContext<'_>) {
        let Some(conn) = self.first_logged_in_conn() else { return };
        self.requested_logout_deadline = None;
        self.add_connection_at = Mono::NEVER;
        self.phase = SessionPhase::LoggingOut;
        self.logout_deadline = cx.now + self.config.timeouts.logout;
        self.stats.logout_cmd_pdus += 1;

        let itt = TagUse::Logout.tag(self.next_tag_number());
        let reason = LogoutReason::CloseSession;
        let cmd_sn = self.cmd_sn;
        let pdu = LogoutRequest { immediate: true, reason, itt, cid: 0, cmd_sn, exp_stat_sn: Serial(0) };

        self.send(conn, &RequestPdu::Logout(pdu), Vec::new());
    }

    pub(super) fn logged_out(
        &mut self,
        cx: &mut SessionContext<'_>,
        p: &LogoutResponsePdu,
    ) -> Result<(), DropReason> {
        self.stats.logout_rsp_pdus += 1;
        if self.phase != SessionPhase::LoggingOut || TagUse::of(p.itt) != Some(TagUse::Logout) {
            return Err("a Logout Response that matches no request".into());
        }
        if p.response != LogoutResponse::Success {
            return Err(format!("the target rejected the logout: {:?}", p.response).into());
        }

        if self.is_local_logout {
            self.end_session(SessionEndReason::LoggedOut);
        } else {
            self.reconnect.wait_until(cx.now + Duration::from_secs(p.time2wait.into()).min(TIME2WAIT_MAX));
            self.on_session_lost(cx, "logged out at the target's request".into());
        }
        Ok(())
    }
}
