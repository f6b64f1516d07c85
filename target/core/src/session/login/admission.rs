//! Decides whether a login is admitted, and to which session (RFC 7143 6.3.1, 11.12.6).

use std::sync::Arc;

use base::INCARNATION_KEY;
use base::limits::COMMANDS_PER_SESSION_MAX;
use iscsi::chap::TargetAuth;
use iscsi::name::IscsiName;
use iscsi::params::{NegotiationSettings, SessionType};
use iscsi::pdu::{LoginRequest, LoginStatus};
use iscsi::text::{Text, TextWriter};

use super::{LoginRejection, LoginSite, LoginState, refusal};
use crate::session::api::{
    AuthPolicy, FIRST_BURST_MAX, FenceScope, LoginInitiator, LoginRefusal, MachineConfig, MachineContext,
    PeerInfo, RegisterOutcome, SessionId, SessionInfo, SessionKey, SessionStats,
};
use crate::session::session_state::{Session, SessionKind, Sessions, TargetSessionState};

impl LoginState {
    /// Checks the names that the first Login Request must contain (RFC 7143 6.3), before anything is negotiated.
    pub(super) fn identify(
        &mut self,
        cx: &mut MachineContext<'_>,
        site: &LoginSite<'_>,
        pdu: &LoginRequest,
        text: &Text,
        out: &mut TextWriter,
    ) -> Result<(), LoginRejection> {
        let Some(name) = text.get("InitiatorName") else {
            return refusal(LoginStatus::MissingParameter, "InitiatorName is missing");
        };

        let name = IscsiName::parse(name).map_err(|e| {
            LoginRejection::new(LoginStatus::InitiatorError, format!("invalid InitiatorName: {e}"))
        })?;
        let identity = LoginInitiator {
            initiator: name,
            // An invalid value makes the negotiation fail later.
            incarnation: text.get(INCARNATION_KEY).and_then(|incarnation| incarnation.parse().ok()),
            peer: site.peer.peer,
            local: site.peer.local,
            portal_group: site.peer.portal_group,
        };

        match text.get("SessionType") {
            None | Some("Normal") => {}
            Some("Discovery") => {
                if pdu.tsih != 0 {
                    return refusal(
                        LoginStatus::SessionDoesNotExist,
                        "cannot add a connection to a discovery session",
                    );
                }

                let auth = cx.directory.discovery_auth();
                self.set_identity(identity, auth, restrict_settings(NegotiationSettings::default(), 0));
                return Ok(());
            }
            Some(other) => {
                return refusal(LoginStatus::SessionTypeNotSupported, format!("SessionType={other}"));
            }
        }

        let Some(target) = text.get("TargetName") else {
            return refusal(LoginStatus::MissingParameter, "TargetName is missing");
        };

        let login = cx.directory.login(&identity, target).map_err(directory_refusal)?;

        let key = SessionKey {
            initiator: identity.initiator.clone(),
            isid: pdu.isid,
            target: login.name.clone(),
            portal_group: login.portal_group.unwrap_or(identity.portal_group),
        };

        self.find_session(cx, site, pdu, &key)?;
        out.pair("TargetPortalGroupTag", key.portal_group);

        if !login.alias.is_empty() {
            out.pair("TargetAlias", &login.alias);
        }

        let settings = restrict_settings(login.params.clone(), 2);
        self.set_identity(identity, login.auth.clone(), settings);

        self.target = Some(Arc::new(login));
        self.key = Some(Arc::new(key));

        if let Some(joined) = self.joining_session.and_then(|s| site.sessions.get(s)) {
            self.negotiator.set_joining(joined.info.params.clone());
        }
        Ok(())
    }

    /// Records the initiator, and the target's authentication policy and settings. Called once per login.
    fn set_identity(&mut self, initiator: LoginInitiator, auth: AuthPolicy, settings: NegotiationSettings) {
        self.initiator = Some(initiator);
        self.policy = auth.clone();
        self.auth = Some(TargetAuth::new(auth.incoming, auth.outgoing, &auth.algorithms));
        self.negotiator.set_settings(settings);
    }

    /// Finds the session that the login is for. If it runs on another thread, the connection is handed over.
    fn find_session(
        &mut self,
        cx: &MachineContext<'_>,
        site: &LoginSite<'_>,
        pdu: &LoginRequest,
        key: &SessionKey,
    ) -> Result<(), LoginRejection> {
        let location = cx.directory.find_session(key);
        let Some(location) = location.filter(|p| pdu.tsih == 0 || p.tsih == pdu.tsih) else {
            if pdu.tsih != 0 {
                return refusal(
                    LoginStatus::SessionDoesNotExist,
                    format!("no session with TSIH {}", pdu.tsih),
                );
            }
            return Ok(());
        };

        // A session that is migrating to this thread is still in the thread's message queue. Hand the login over in that case too, so
        // that it queues behind the session.
        let Some(session) = site.sessions.find(key).filter(|_| location.thread == site.thread) else {
            self.handover_thread = Some(location.thread);
            return Ok(());
        };

        if pdu.tsih != 0 {
            check_can_join(site.sessions.get(session), pdu.cid)?;
            self.joining_session = Some(session);
        }
        Ok(())
    }

    /// Makes the last checks before the login enters a session. Returns the kind of session, and the session to join, if any.
    pub fn admit(
        &mut self,
        cx: &MachineContext<'_>,
    ) -> Result<(SessionKind, Option<SessionId>), LoginRejection> {
        let kind = self.negotiator.session_type();

        // The first request determined which accounts apply. A later request must therefore not turn a login to a target into a
        // discovery session.
        if kind == SessionType::Discovery && self.target.is_some() {
            let reason = "SessionType=Discovery must be in the first login request";
            return refusal(LoginStatus::InitiatorError, reason);
        }

        if let Some(identity) = &mut self.initiator {
            identity.incarnation.clone_from(&self.negotiator.declared().incarnation);
            cx.directory.admit(identity).map_err(fence_refusal)?;
        }
        self.recheck_admission(cx)?;

        Ok(match kind {
            SessionType::Discovery => (SessionKind::Discovery, None),
            SessionType::Normal => (SessionKind::Normal, self.joining_session),
        })
    }

    /// Repeats the checks that admitted this login, because revoking access ends only existing sessions, not logins in progress.
    fn recheck_admission(&self, cx: &MachineContext<'_>) -> Result<(), LoginRejection> {
        let Some(identity) = &self.initiator else { return Ok(()) };
        let is_unchanged = match &self.target {
            None => cx.directory.discovery_auth() == self.policy,
            Some(original) => {
                let current = cx.directory.login(identity, &original.name).map_err(directory_refusal)?;
                (current.tid, &current.auth) == (original.tid, &self.policy)
            }
        };

        let reason = "the accounts or the target changed during the login";
        if is_unchanged { Ok(()) } else { refusal(LoginStatus::ServiceUnavailable, reason) }
    }

    /// Checks whether `session` accepts this login as a connection.
    pub fn check_joins<'a>(&self, session: Option<&'a Session>) -> Result<&'a Session, LoginRejection> {
        let s = check_can_join(session, self.cid())?;
        if self.initiator.as_ref().is_none_or(|identity| identity.incarnation != s.info.incarnation) {
            let reason = "the session belongs to another incarnation of the initiator's node";
            return refusal(LoginStatus::CannotIncludeInSession, reason);
        }

        Ok(s)
    }

    /// Registers and creates the login's session. No session of this thread may have its key.
    pub fn create_session(
        &self,
        cx: &mut MachineContext<'_>,
        config: &MachineConfig,
        sessions: &mut Sessions,
        kind: SessionKind,
        peer: PeerInfo,
    ) -> Result<Option<SessionId>, LoginRejection> {
        if sessions.len() >= config.sessions_max {
            return refusal(LoginStatus::OutOfResources, "too many sessions");
        }

        let mut tsih = [0; 2];
        if let (SessionKind::Normal, Some(key)) = (kind, &self.key) {
            match cx.directory.register_session(key, config.thread) {
                RegisterOutcome::Registered { tsih: t } => tsih = t.to_be_bytes(),
                RegisterOutcome::OnThread(_) => {
                    return refusal(
                        LoginStatus::ServiceUnavailable,
                        "another login with the same initiator name and ISID is in progress",
                    );
                }
                RegisterOutcome::Full => {
                    return refusal(LoginStatus::OutOfResources, "too many sessions");
                }
            }
        } else {
            cx.entropy.fill(&mut tsih);
        }

        let tsih = u16::from_be_bytes(tsih).max(1);
        let key = match (self.key.clone(), &self.initiator) {
            (Some(key), _) => key,
            (None, Some(identity)) => Arc::new(SessionKey {
                initiator: identity.initiator.clone(),
                isid: self.first.map_or([0; 6], |f| f.isid),
                target: String::new(),
                portal_group: peer.portal_group,
            }),
            (None, None) => return Ok(None),
        };

        let target = self.target.clone();
        let queue = target.as_ref().map_or(COMMANDS_PER_SESSION_MAX, |t| t.max_queue_cmd);
        let info = SessionInfo {
            id: SessionId(0),
            tid: target.as_ref().map_or(0, |t| t.tid),
            key,
            initiator_alias: self.negotiator.declared().initiator_alias.clone(),
            incarnation: self.negotiator.declared().incarnation.clone(),
            tsih,
            connections: Vec::new(),
            params: self.negotiator.session().clone(),
            stats: SessionStats::default(),
            tasks: 0,
        };

        let exp = self.cmd_sn();
        let queue = queue.clamp(1, COMMANDS_PER_SESSION_MAX);
        Ok(Some(sessions.insert_with(|id| Session::new(id, kind, info, target, exp, queue))))
    }
}

/// Checks whether a session accepts another connection.
fn check_can_join(session: Option<&Session>, cid: u16) -> Result<&Session, LoginRejection> {
    let Some(s) = session.filter(|s| s.state != TargetSessionState::Ending) else {
        return refusal(LoginStatus::SessionDoesNotExist, "the session is closing");
    };

    let others = s.info.connections.iter().filter(|c| c.cid != cid).count();
    if others >= usize::from(s.info.params.max_connections) {
        return refusal(
            LoginStatus::TooManyConnections,
            format!("MaxConnections={}", s.info.params.max_connections),
        );
    }

    Ok(s)
}

fn directory_refusal(refusal: LoginRefusal) -> LoginRejection {
    let status = match refusal {
        LoginRefusal::NotFound => LoginStatus::NotFound,
        LoginRefusal::Removed => LoginStatus::TargetRemoved,
        LoginRefusal::NotAuthorized => LoginStatus::AuthorizationFailure,
        LoginRefusal::Unavailable => LoginStatus::ServiceUnavailable,
        LoginRefusal::OutOfResources => LoginStatus::OutOfResources,
        LoginRefusal::Redirect { to, permanent } => {
            // RFC 7143 11.13.5, class 1.
            let status =
                if permanent { LoginStatus::MovedPermanently } else { LoginStatus::MovedTemporarily };
            return rejection_with_key(status, "redirected", "TargetAddress", to);
        }
    };

    LoginRejection::new(status, "the target did not admit the initiator")
}

/// Refuses the login of a fenced initiator. A Plinth cluster node is told that it is fenced.
fn fence_refusal(fenced: FenceScope) -> LoginRejection {
    match fenced {
        FenceScope::Incarnation => {
            let reason = "this incarnation of the initiator's node is fenced";
            rejection_with_key(
                LoginStatus::AuthorizationFailure,
                reason,
                INCARNATION_KEY,
                base::INCARNATION_FENCED,
            )
        }
        FenceScope::Initiator => {
            LoginRejection::new(LoginStatus::ServiceUnavailable, "the initiator's node is fenced")
        }
    }
}

fn rejection_with_key(
    status: LoginStatus,
    reason: &str,
    key: &str,
    value: impl std::fmt::Display,
) -> LoginRejection {
    let mut text = TextWriter::new();
    text.pair(key, value);
    LoginRejection { text: text.as_bytes().to_vec(), ..LoginRejection::new(status, reason) }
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
