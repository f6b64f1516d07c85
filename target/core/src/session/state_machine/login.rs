//! Connects a login to a session: creates, joins or replaces a session, and enters the full
//! feature phase (RFC 7143 6.3.1, 6.3.5, 6.3.6, 11.12.6).
//!
//! | TSIH | session with this name, ISID, target and group | result |
//! |---|---|---|
//! | 0 | none | a new session |
//! | 0 | exists | session reinstatement: the old session ends first, unless a task hangs |
//! | the session's | exists, without this CID | an additional connection |
//! | the session's | exists, with this CID | connection reinstatement: the old connection ends first |
//! | other | any | 0x020a |

use std::sync::Arc;

use iscsi::params::DigestKind;
use iscsi::pdu::LoginRequest;

use crate::session::api::*;
use crate::session::conn::{CloseReason, ConnectionPhase};
use crate::session::keepalive::Keepalive;
use crate::session::login::{LoginRejection, LoginReply, LoginSite, LoginStep};
use crate::session::session_state::{SessionKind, TargetSessionState};
use crate::session::state_machine::SessionMachine;
use crate::session::tmf::TmfKind;
use crate::session::tx::PduFormat;

impl SessionMachine {
    /// Handles a complete Login Request.
    pub(super) fn login_pdu(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        pdu: &LoginRequest,
        data: &[u8],
    ) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let bhs = *conn.rx.bhs();
        let site = LoginSite { peer: conn.peer, thread: self.config.thread, sessions: &self.sessions };

        match conn.login_mut().on_request(cx, &site, &bhs, pdu, data) {
            Ok(LoginStep::Respond(reply)) => conn.send_login_response(reply, &mut self.actions),
            Ok(LoginStep::HandOver(thread)) => {
                conn.rx.is_input_suspended = true;

                // If responses are still queued, `tx_done` starts the handover.
                if conn.tx.is_idle() {
                    self.actions.push_back(TargetAction::Handover { conn: id, thread });
                }
            }
            Ok(LoginStep::Finish) => self.try_complete_login(cx, id),
            Err(rejection) => self.refuse_login(cx, id, rejection),
        }
    }

    /// Ends a login with a status.
    pub(super) fn refuse_login(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        rejection: LoginRejection,
    ) {
        let Some(conn) = self.conns.get_mut(id).filter(|c| c.phase == ConnectionPhase::Login) else { return };
        let LoginRejection { status, reason, text } = rejection;
        let peer = conn.peer.peer;
        let initiator = conn.login_mut().initiator_name();
        tracing::info!(%peer, initiator, status = status.text(), reason, "login refused");

        let reply = LoginReply { status, transit: None, continues: false, tsih: 0, data: text };
        conn.send_login_response(reply, &mut self.actions);
        self.end_conn(cx, id, CloseReason::Protocol("login refused"));
    }

    /// Completes a login whose last request was processed, unless an old session or connection must end first.
    pub(super) fn try_complete_login(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id).filter(|c| c.phase == ConnectionPhase::Login) else { return };
        let result = conn.login_mut().admit(cx).and_then(|(kind, joins)| match joins {
            None => self.new_session(cx, id, kind),
            Some(session) => self.join(cx, id, session),
        });

        match result {
            // The login is waiting, or has already continued because the old session or connection ended immediately.
            Ok(None) => {}
            Ok(Some(session)) => self.enter_full_feature(cx, id, session),
            Err(rejection) => self.refuse_login(cx, id, rejection),
        }
    }

    /// Creates a session, after any session with the same key has ended (RFC 7143 6.3.5).
    fn new_session(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        kind: SessionKind,
    ) -> Result<Option<SessionId>, LoginRejection> {
        let Some(conn) = self.conns.get_mut(id) else { return Ok(None) };
        let peer = conn.peer;
        let login = conn.login_mut();
        let key = login.key().filter(|_| kind == SessionKind::Normal);
        let Some(s) = key.and_then(|key| self.sessions.find(key)).and_then(|old| self.sessions.get_mut(old))
        else {
            return login.create_session(cx, &self.config, &mut self.sessions, kind, peer);
        };

        conn.rx.is_input_suspended = true;
        s.successors.push(id);

        let old_address = s.conns.first().and_then(|c| self.conns.get(*c)).map(|c| c.peer.peer.ip());
        if let Some(old_address) = old_address.filter(|address| *address != peer.peer.ip()) {
            cx.directory.record_takeover(&s.info.key, [old_address, peer.peer.ip()]);
        }

        // The old session goes down immediately, because its initiator has reconnected and has discarded it.
        let old = s.id;
        self.abort_session(cx, old, "the session was replaced by a new login");

        if let Some((s, timeout)) = self.sessions.get_mut(old).zip(self.config.reinstatement_timeout) {
            s.replace_by = s.replace_by.min(cx.now + timeout);
            s.arm(&mut self.timers);
        }
        Ok(None)
    }

    /// Lets the logins that replace a session continue, although a disk has not completed one of its tasks. The session stays until
    /// its tasks have ended, so fences and resets still wait for them.
    pub(super) fn admit_successors(&mut self, cx: &mut MachineContext<'_>, old: SessionId) {
        let Some(s) = self.sessions.get_mut(old) else { return };
        s.replace_by = base::Mono::NEVER;

        let successors = std::mem::take(&mut s.successors);
        if successors.is_empty() {
            return;
        }

        tracing::warn!(
            initiator = %s.info.key.initiator, target = %s.info.key.target, commands = s.tasks.len(),
            "commands of the replaced session have not ended; their LUNs wait for them, and the other LUNs continue"
        );
        let (key, tsih) = (Arc::clone(&s.info.key), s.info.tsih);
        self.sessions.release_key(&key);
        cx.directory.unregister_session(&key, tsih);

        for conn in successors {
            self.try_complete_login(cx, conn);
        }
    }

    /// Adds a connection to a session, after any connection with the same CID has ended (RFC 7143 6.3.6).
    fn join(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        session: SessionId,
    ) -> Result<Option<SessionId>, LoginRejection> {
        let Some(login) = self.conns.get(id).and_then(|c| c.login.as_deref()) else { return Ok(None) };
        let s = login.check_joins(self.sessions.get(session))?;

        let same_cid = self.conns.live_of(s).find(|c| c.cid == login.cid()).map(|c| c.id);
        if let Some(old) = same_cid {
            let victims = match s.recovery_level() {
                2 => Vec::new(),
                _ => self.sessions.tasks_of(session, &self.tasks, |t| t.conn == old),
            };

            if let Some(conn) = self.conns.get_mut(id) {
                conn.rx.is_input_suspended = true;
            }

            // Keep the session alive while it has no connection.
            if let Some(s) = self.sessions.get_mut(session) {
                s.pending_connection_logins += 1;
            }

            self.end_conn(cx, old, CloseReason::Recovery);
            self.start_job(cx, session, TmfKind::Login { conn: id, session }, victims, false);
            return Ok(None);
        }

        Ok(Some(session))
    }

    /// Sends the final response, and applies the negotiated parameters.
    fn enter_full_feature(&mut self, cx: &mut MachineContext<'_>, id: ConnId, session: SessionId) {
        let Some(s) = self.sessions.get_mut(session) else { return };
        let Some(conn) = self.conns.get_mut(id) else { return };
        let reply = conn.login_mut().take_final_reply(s.info.tsih);
        conn.send_login_response(reply, &mut self.actions);

        let Some(login) = conn.login.take() else { return };
        let (params, account) = login.connection();

        conn.phase = ConnectionPhase::Full;
        conn.session = Some(session);
        conn.cid = login.cid();

        conn.format = PduFormat {
            header_digest: params.header_digest == DigestKind::Crc32c,
            data_digest: params.data_digest == DigestKind::Crc32c,
            max_segment: params.max_send_len,
            max_burst: s.info.params.max_burst_len,
        };

        conn.max_recv_segment = params.max_recv_len;
        conn.retains_responses = s.recovery_level() > 0;
        conn.login_by = base::Mono::NEVER;
        conn.keepalive = Keepalive::new(s.target.as_deref(), cx.now);
        s.conns.push(id);

        s.info.connections.push(ConnectionInfo { id, cid: conn.cid, peer: conn.peer, params, account });

        if s.state == TargetSessionState::Failed {
            s.state = TargetSessionState::LoggedIn;
            s.retain_until = base::Mono::NEVER;
        }

        let kind = s.kind;
        let up = kind == SessionKind::Normal && !s.announced;
        s.announced |= up;

        if let Some(target) = s.target.as_ref().filter(|_| up) {
            tracing::info!(%session, initiator = %s.info.key.initiator, target = %target.name, "session established");
            self.actions.push_back(TargetAction::SessionUp { session });
        }

        if kind == SessionKind::Normal {
            self.unauthenticated_conns.untrack(&mut conn.unauthenticated_key);
        }

        conn.arm(&self.config, &mut self.timers);
        if std::mem::take(&mut conn.rx.is_input_suspended) {
            self.pump(cx, id);
            if let Some(conn) = self.conns.get_mut(id) {
                conn.resume(&self.config, &mut self.actions);
            }
        }
    }
}
