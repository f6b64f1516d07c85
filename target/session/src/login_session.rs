//! Connects a login to a session: identifies the initiator and target, creates, joins or replaces a session, and enters the full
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

use base::INCARNATION_KEY;
use base::limits::COMMANDS_PER_SESSION_MAX;
use iscsi::name::IscsiName;
use iscsi::params::{DigestKind, NegotiationSettings, SessionType};
use iscsi::pdu::{LoginRequest, LoginStage, LoginStatus};
use iscsi::text::{Text, TextWriter};

use crate::api::*;
use crate::conn::ConnectionPhase;
use crate::session::{Session, SessionKind, TargetSessionState};
use crate::state_machine::{CloseReason, SessionMachine};
use crate::tmf::TmfKind;
use crate::tx::PduFormat;

type LoginRejection = (LoginStatus, String);

impl SessionMachine {
    /// Checks the names that the first Login Request must contain (RFC 7143 6.3), before anything is negotiated.
    pub(crate) fn identify(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        pdu: &LoginRequest,
        text: &Text,
        out: &mut TextWriter,
    ) -> Result<(), LoginRejection> {
        let Some(conn) = self.conns.get(id) else { return Ok(()) };
        let Some(name) = text.get("InitiatorName") else {
            return Err((LoginStatus::MissingParameter, "InitiatorName is missing".into()));
        };

        let name = IscsiName::parse(name)
            .map_err(|e| (LoginStatus::InitiatorError, format!("invalid InitiatorName: {e}")))?;
        let identity = LoginInitiator {
            initiator: name,
            // An invalid value makes the negotiation fail later.
            incarnation: text.get(INCARNATION_KEY).and_then(|incarnation| incarnation.parse().ok()),
            peer: conn.peer.peer,
            local: conn.peer.local,
            portal_group: conn.peer.portal_group,
        };

        match text.get("SessionType") {
            None | Some("Normal") => {}
            Some("Discovery") => {
                if pdu.tsih != 0 {
                    return Err((
                        LoginStatus::SessionDoesNotExist,
                        "cannot add a connection to a discovery session".into(),
                    ));
                }

                let auth = cx.directory.discovery_auth();
                self.set_identity(id, identity, auth, restrict_settings(NegotiationSettings::default(), 0));
                return Ok(());
            }
            Some(other) => {
                return Err((LoginStatus::SessionTypeNotSupported, format!("SessionType={other}")));
            }
        }

        let Some(target) = text.get("TargetName") else {
            return Err((LoginStatus::MissingParameter, "TargetName is missing".into()));
        };

        let login = match cx.directory.login(&identity, target) {
            Ok(login) => login,
            Err(refusal) => return self.handle_login_refusal(cx, id, refusal),
        };

        let key = SessionKey {
            initiator: identity.initiator.clone(),
            isid: pdu.isid,
            target: login.name.clone(),
            portal_group: login.portal_group.unwrap_or(identity.portal_group),
        };

        self.find_session(cx, id, pdu, &key)?;
        out.pair("TargetPortalGroupTag", key.portal_group);

        if !login.alias.is_empty() {
            out.pair("TargetAlias", &login.alias);
        }

        let settings = restrict_settings(login.params.clone(), 2);
        self.set_identity(id, identity, login.auth.clone(), settings);

        let joined = self.conns.get(id).and_then(|c| c.login.as_ref()).and_then(|l| l.joining_session);
        let params = joined.and_then(|s| self.sessions.get(s)).map(|s| s.info.params.clone());

        if let Some(conn) = self.conns.get_mut(id) {
            let l = conn.login_mut();
            l.target = Some(Arc::new(login));
            l.key = Some(Arc::new(key));

            if let Some(params) = params {
                l.negotiator.set_joining(params);
            }
        }

        Ok(())
    }

    fn handle_login_refusal(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        refusal: LoginRefusal,
    ) -> Result<(), LoginRejection> {
        let status = match refusal {
            LoginRefusal::NotFound => LoginStatus::NotFound,
            LoginRefusal::Removed => LoginStatus::TargetRemoved,
            LoginRefusal::NotAuthorized => LoginStatus::AuthorizationFailure,
            LoginRefusal::Unavailable => LoginStatus::ServiceUnavailable,
            LoginRefusal::OutOfResources => LoginStatus::OutOfResources,
            LoginRefusal::Redirect { to, permanent } => {
                self.redirect(cx, id, &to, permanent);
                return Ok(());
            }
        };
        Err((status, "the target did not admit the initiator".into()))
    }

    /// Finds the session that the login is for. If it runs on another thread, the connection is handed over.
    fn find_session(
        &mut self,
        cx: &MachineContext<'_>,
        id: ConnId,
        pdu: &LoginRequest,
        key: &SessionKey,
    ) -> Result<(), LoginRejection> {
        let location = cx.directory.find_session(key);
        let Some(location) = location.filter(|p| pdu.tsih == 0 || p.tsih == pdu.tsih) else {
            if pdu.tsih != 0 {
                return Err((LoginStatus::SessionDoesNotExist, format!("no session with TSIH {}", pdu.tsih)));
            }
            return Ok(());
        };

        // A session that is migrating to this thread is still in the thread's message queue. Hand the login over in that case too, so
        // that it queues behind the session.
        let Some(&session) = self.by_key.get(key).filter(|_| location.thread == self.config.thread) else {
            self.hand_over_login(id, location.thread);
            return Ok(());
        };

        if pdu.tsih != 0 {
            self.check_can_join(session, pdu)?;
            if let Some(conn) = self.conns.get_mut(id) {
                conn.login_mut().joining_session = Some(session);
            }
        }
        Ok(())
    }

    /// Checks whether a session accepts another connection.
    fn check_can_join(&self, session: SessionId, pdu: &LoginRequest) -> Result<(), LoginRejection> {
        let Some(s) = self.sessions.get(session).filter(|s| s.state != TargetSessionState::Ending) else {
            return Err((LoginStatus::SessionDoesNotExist, "the session is closing".into()));
        };

        let others = s.info.connections.iter().filter(|c| c.cid != pdu.cid).count();
        if others >= usize::from(s.info.params.max_connections) {
            return Err((
                LoginStatus::TooManyConnections,
                format!("MaxConnections={}", s.info.params.max_connections),
            ));
        }

        Ok(())
    }

    /// Finishes a login that needs only its final response. `data` is the text of that response.
    pub(crate) fn login_finish(&mut self, cx: &mut MachineContext<'_>, id: ConnId, data: Vec<u8>) {
        if let Some(conn) = self.conns.get_mut(id) {
            conn.login_mut().last_text = data;
        }
        self.try_complete_login(cx, id);
    }

    /// Completes a login whose last request was processed, unless an old session or connection must end first.
    pub(crate) fn try_complete_login(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id).filter(|c| c.phase == ConnectionPhase::Login) else { return };
        let login = conn.login_mut();
        login.is_waiting = false;

        let kind = login.negotiator.session_type();
        let joins = login.joining_session;

        // The first request determined which accounts apply. A later request must therefore not turn a login to a target into a
        // discovery session.
        if kind == SessionType::Discovery && login.target.is_some() {
            let reason = "SessionType=Discovery must be in the first login request";
            return self.refuse_login(cx, id, LoginStatus::InitiatorError, reason);
        }

        if let Some(identity) = &mut login.initiator {
            identity.incarnation.clone_from(&login.negotiator.declared().incarnation);
            if let Err(fenced) = cx.directory.admit(identity) {
                return self.refuse_fenced(cx, id, fenced);
            }
        }

        if let Err((status, reason)) = self.recheck_admission(cx, id) {
            return self.refuse_login(cx, id, status, &reason);
        }
        if self.conns.get(id).is_none_or(|c| c.phase != ConnectionPhase::Login) {
            return;
        }

        let result = match (kind, joins) {
            (SessionType::Discovery, _) => self.new_session(cx, id, SessionKind::Discovery),
            (SessionType::Normal, None) => self.new_session(cx, id, SessionKind::Normal),
            (SessionType::Normal, Some(session)) => self.join(cx, id, session),
        };

        match result {
            // The login is waiting, or has already continued because the old session or connection ended immediately.
            Ok(None) => {}
            Ok(Some(session)) => self.enter_full_feature(cx, id, session),
            Err((status, reason)) => self.refuse_login(cx, id, status, &reason),
        }
    }

    /// Repeats the checks that admitted this login. This is needed because revoking access ends only existing sessions, not logins in
    /// progress.
    fn recheck_admission(&mut self, cx: &mut MachineContext<'_>, id: ConnId) -> Result<(), LoginRejection> {
        let Some(login) = self.conns.get(id).and_then(|c| c.login.as_deref()) else { return Ok(()) };
        let Some(identity) = &login.initiator else { return Ok(()) };
        let is_unchanged = match &login.target {
            None => cx.directory.discovery_auth() == login.policy,
            Some(original) => match cx.directory.login(identity, &original.name) {
                Ok(current) => (current.tid, &current.auth) == (original.tid, &login.policy),
                Err(refusal) => return self.handle_login_refusal(cx, id, refusal),
            },
        };

        let reason = "the accounts or the target changed during the login";
        if is_unchanged { Ok(()) } else { Err((LoginStatus::ServiceUnavailable, reason.into())) }
    }

    fn suspend_login(&mut self, id: ConnId) {
        if let Some(conn) = self.conns.get_mut(id) {
            conn.login_mut().is_waiting = true;
            conn.rx.is_input_suspended = true;
        }
    }

    /// Removes a login from its session's waiters, because the login or its connection has ended.
    pub(crate) fn login_ended(&mut self, id: ConnId) {
        let Some(key) = self.conns.get(id).and_then(|c| c.login.as_ref()).and_then(|l| l.key.clone()) else {
            return;
        };
        if let Some(s) = self.by_key.get(&key).copied().and_then(|s| self.sessions.get_mut(s)) {
            s.successors.retain(|c| *c != id);
        }
    }

    /// Creates a session, after any session with the same key has ended (RFC 7143 6.3.5).
    fn new_session(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        kind: SessionKind,
    ) -> Result<Option<SessionId>, LoginRejection> {
        let Some(login) = self.conns.get(id).and_then(|c| c.login.as_ref()) else { return Ok(None) };
        let key = login.key.clone();
        let target = login.target.clone();
        let mut tsih = [0; 2];

        if let (SessionKind::Normal, Some(key)) = (kind, &key)
            && let Some(&old) = self.by_key.get(key)
        {
            if let Some(s) = self.sessions.get_mut(old) {
                s.successors.push(id);

                let address = |conn: &ConnId| Some(self.conns.get(*conn)?.peer.peer.ip());
                if let Some((old, new)) =
                    s.conns.first().and_then(address).zip(address(&id)).filter(|(old, new)| old != new)
                {
                    cx.directory.record_takeover(key, [old, new]);
                }
            }

            self.suspend_login(id);
            self.replace_session(cx, old);
            return Ok(None);
        }

        if self.sessions.len() >= self.config.sessions_max {
            return Err((LoginStatus::OutOfResources, "too many sessions".into()));
        }

        if let (SessionKind::Normal, Some(key)) = (kind, &key) {
            match cx.directory.register_session(key, self.config.thread) {
                RegisterOutcome::Registered { tsih: t } => tsih = t.to_be_bytes(),
                RegisterOutcome::OnThread(_) => {
                    return Err((
                        LoginStatus::ServiceUnavailable,
                        "another login with the same initiator name and ISID is in progress".into(),
                    ));
                }
                RegisterOutcome::Full => {
                    return Err((LoginStatus::OutOfResources, "too many sessions".into()));
                }
            }
        } else {
            cx.entropy.fill(&mut tsih);
        }

        let tsih = u16::from_be_bytes(tsih).max(1);
        let Some(conn) = self.conns.get_mut(id) else { return Ok(None) };
        let peer = conn.peer;
        let login = conn.login_mut();
        let key = match (key, &login.initiator) {
            (Some(key), _) => key,
            (None, Some(identity)) => Arc::new(SessionKey {
                initiator: identity.initiator.clone(),
                isid: login.first.map_or([0; 6], |f| f.isid),
                target: String::new(),
                portal_group: peer.portal_group,
            }),
            (None, None) => return Ok(None),
        };

        let queue = target.as_ref().map_or(COMMANDS_PER_SESSION_MAX, |t| t.max_queue_cmd);
        let info = SessionInfo {
            id: SessionId(0),
            tid: target.as_ref().map_or(0, |t| t.tid),
            key: Arc::clone(&key),
            initiator_alias: login.negotiator.declared().initiator_alias.clone(),
            incarnation: login.negotiator.declared().incarnation.clone(),
            tsih,
            connections: Vec::new(),
            params: login.negotiator.session().clone(),
            stats: SessionStats::default(),
            tasks: 0,
        };

        let exp = login.first.map_or(iscsi::serial::Serial(0), |f| f.cmd_sn);
        let queue = queue.clamp(1, COMMANDS_PER_SESSION_MAX);
        let session = self.sessions.insert_with(|id| Session::new(id, kind, info, target, exp, queue));

        if kind == SessionKind::Normal {
            self.by_key.insert(key, session);
        }

        Ok(Some(session))
    }

    /// Takes an old session down immediately, because its initiator has reconnected and has discarded that session.
    fn replace_session(&mut self, cx: &mut MachineContext<'_>, old: SessionId) {
        self.abort_session(cx, old, "the session was replaced by a new login");

        if let Some((s, timeout)) = self.sessions.get_mut(old).zip(self.config.reinstatement_timeout) {
            s.replace_by = s.replace_by.min(cx.now + timeout);
            self.arm_session(old);
        }
    }

    /// Lets the logins that replace a session continue, although a disk has not completed one of its tasks. The session stays until
    /// its tasks have ended, so fences and resets still wait for them.
    pub(crate) fn admit_successors(&mut self, cx: &mut MachineContext<'_>, old: SessionId) {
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
        self.by_key.remove(&s.info.key);
        cx.directory.unregister_session(&s.info.key, s.info.tsih);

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
        let Some(first) = self.conns.get_mut(id).and_then(|c| c.login_mut().first) else { return Ok(None) };
        self.check_can_join(session, &first)?;

        let Some(s) = self.sessions.get(session) else { return Ok(None) };
        let identity = self.conns.get(id).and_then(|c| c.login.as_ref()).and_then(|l| l.initiator.as_ref());
        if identity.is_none_or(|identity| identity.incarnation != s.info.incarnation) {
            let reason = "the session belongs to another incarnation of the initiator's node".to_owned();
            return Err((LoginStatus::CannotIncludeInSession, reason));
        }

        let has_same_cid = |c: &&ConnId| {
            self.conns.get(**c).is_some_and(|c| c.cid == first.cid && c.phase == ConnectionPhase::Full)
        };
        if let Some(old) = s.conns.iter().find(has_same_cid).copied() {
            let victims = match s.recovery_level() {
                2 => Vec::new(),
                _ => self.tasks_of(session, |t| t.conn == old),
            };

            self.suspend_login(id);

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
        let Some(tsih) = self.sessions.get(session).map(|s| s.info.tsih) else { return };
        let Some(conn) = self.conns.get_mut(id) else { return };
        let text = std::mem::take(&mut conn.login_mut().last_text);
        self.login_response(id, LoginStatus::Success, Some(LoginStage::FullFeature), false, tsih, text);

        let Some(s) = self.sessions.get_mut(session) else { return };
        let Some(conn) = self.conns.get_mut(id) else { return };
        let Some(login) = conn.login.take() else { return };
        let params = login.negotiator.connection().clone();

        conn.phase = ConnectionPhase::Full;
        conn.session = Some(session);
        conn.cid = login.first.map_or(0, |f| f.cid);

        conn.format = PduFormat {
            header_digest: params.header_digest == DigestKind::Crc32c,
            data_digest: params.data_digest == DigestKind::Crc32c,
            max_segment: params.max_send_len,
            max_burst: s.info.params.max_burst_len,
        };

        conn.max_recv_segment = params.max_recv_len;
        conn.retains_responses = s.recovery_level() > 0;
        conn.login_by = base::Mono::NEVER;
        conn.last_rx = cx.now;
        s.conns.push(id);
        let account = login.auth.as_ref().and_then(|auth| auth.account().cloned());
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
            self.untrack_unauthenticated(id);
        }

        self.arm_conn(id);
        self.resume_reading(cx, id);
    }

    fn resume_reading(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        if std::mem::take(&mut conn.rx.is_input_suspended) {
            self.pump(cx, id);
            self.resume(id);
        }
    }
}

/// Restricts a target's settings for a negotiation: bounded unsolicited data, in-order data, and a supported recovery level.
fn restrict_settings(mut settings: NegotiationSettings, recovery_level_max: u8) -> NegotiationSettings {
    let s = &mut settings.session;
    s.first_burst_len = s.first_burst_len.min(FIRST_BURST_MAX);
    s.data_pdu_in_order = true;
    s.data_sequence_in_order = true;
    s.error_recovery_level = s.error_recovery_level.min(recovery_level_max);
    settings
}
