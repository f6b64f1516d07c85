//! The login of a connection (RFC 7143 6.3, 11.12, 11.13).
//!
//! ```text
//!   names, AuthMethod ──▶ Security ──CHAP, as many texts as needed──▶ Operational ──all keys──▶ full feature phase
//!                            │                                             │
//!                            └───── status 0x01xx: redirect; 0x02xx, 0x03xx: refused ──▶ SessionAction::Close, then the next step
//! ```
//!
//! Either side may split a text across several PDUs (C bit). The other side replies with empty PDUs until the text is complete.

use base::limits::LOGIN_EXCHANGES_MAX;
use base::{Entropy, INCARNATION_FENCED, INCARNATION_KEY, NodeIncarnation};
use iscsi::address::TargetAddress;
use iscsi::chap::{AuthProgress, InitiatorAuth};
use iscsi::negotiate::{Negotiator, Role};
use iscsi::params::{ConnectionParams, Key, RECV_LEN_DEFAULT, SessionParams, SessionType};
use iscsi::pdu::{
    BHS_LEN, Bhs, LoginRequest, LoginResponse, LoginStage, LoginStatus, RequestPdu, ResponsePdu, Tag, VERSION,
};
use iscsi::serial::Serial;
use iscsi::text::{DuplicateKeyPolicy, OutgoingText, Text, TextAccumulator, TextLimits, TextWriter};

use crate::session::{LoginFailure, SessionConfig, SessionPurpose};

pub(crate) struct LoginState {
    negotiator: Negotiator,
    auth: InitiatorAuth,
    authenticated: bool,
    /// Whether the target chose CHAP algorithm 7 (SHA-256), and was sent a response that uses it.
    uses_sha256: bool,
    stage: LoginStage,
    /// The next stage that the last Login Request asked for, if it requested a transition.
    requested_stage: Option<LoginStage>,
    incoming: TextAccumulator,
    outgoing: OutgoingText,
    /// Whether the last Login Request of the current text will request a transition to the next stage.
    wants_transit: bool,
    has_offered_keys: bool,
    exchanges: u32,
    itt: Tag,
    tsih: u16,
    /// The incarnation that was declared to the target.
    incarnation: Option<NodeIncarnation>,
}

/// The next step after a Login Response.
#[derive(Debug)]
pub enum LoginStep {
    /// Send another request.
    Send,
    /// The connection is in the full feature phase.
    Done,
    /// The target redirects to this address, permanently if the flag is set.
    Redirect(TargetAddress, bool),
}

pub(crate) fn protocol_error(reason: impl std::fmt::Display) -> LoginFailure {
    LoginFailure::Protocol(reason.to_string())
}

impl LoginState {
    /// Starts the login of the leading connection, or of an additional one if `existing_session` has the session's parameters and
    /// TSIH.
    pub fn new(
        config: &SessionConfig,
        existing_session: Option<(&SessionParams, u16)>,
        itt: Tag,
    ) -> Result<LoginState, LoginFailure> {
        let credentials = &config.credentials;
        let mut auth = InitiatorAuth::new(
            credentials.initiator.clone(),
            credentials.target.clone(),
            &credentials.algorithms,
        )
        .map_err(LoginFailure::Auth)?;

        let settings = config.settings.clone();
        let mut negotiator = match existing_session {
            None => Negotiator::leading(Role::Initiator, settings),
            Some((params, _)) => Negotiator::joining(Role::Initiator, settings, params.clone()),
        };

        let mut out = TextWriter::new();
        out.pair(Key::InitiatorName.name(), &config.initiator);

        if let Some(alias) = &config.alias {
            out.pair(Key::InitiatorAlias.name(), alias);
        }

        let (session_type, name) = match &config.purpose {
            SessionPurpose::Normal { target } => {
                out.pair(Key::TargetName.name(), target);
                (SessionType::Normal, "Normal")
            }
            SessionPurpose::Discovery => (SessionType::Discovery, "Discovery"),
        };

        let incarnation = config.incarnation.clone().filter(|_| session_type == SessionType::Normal);
        if let Some(incarnation) = &incarnation {
            out.pair(INCARNATION_KEY, incarnation);
        }

        negotiator.set_session_type(session_type);

        // RFC 7143 13.21: only the leading connection sends this key. The kernel's target enforces that.
        if existing_session.is_none() {
            out.pair(Key::SessionType.name(), name);
        }

        auth.start(&mut out);
        Ok(LoginState {
            negotiator,
            auth,
            authenticated: false,
            uses_sha256: false,
            stage: LoginStage::Security,
            requested_stage: None,
            incoming: TextAccumulator::new(TextLimits::NEGOTIATION),
            outgoing: out.finish(),
            // Without credentials, the first request may already request the transition to the next stage.
            wants_transit: credentials.initiator.is_none(),
            has_offered_keys: false,
            exchanges: 0,
            itt,
            tsih: existing_session.map_or(0, |(_, tsih)| tsih),
            incarnation,
        })
    }

    pub fn result(&self) -> LoginResult {
        let declared = self.negotiator.declared();

        LoginResult {
            session: self.negotiator.session().clone(),
            connection: self.negotiator.connection().clone(),
            tsih: self.tsih,
            target_alias: declared.target_alias.clone(),
            portal_group: declared.target_portal_group_tag,
        }
    }

    /// Whether the failure may be tgt's mistake with CHAP algorithm 7. See [`crate::session::ChapCredentials::disable_sha256`].
    pub fn may_blame_sha256(&self, failure: &LoginFailure) -> bool {
        self.uses_sha256 && *failure == LoginFailure::Refused(LoginStatus::InitiatorError)
    }

    /// Builds the next request and its text.
    pub fn request(&mut self, config: &SessionConfig, cid: u16, cmd_sn: Serial) -> (LoginRequest, Vec<u8>) {
        let (data, continues) = self.outgoing.next_segment(RECV_LEN_DEFAULT);
        let data = data.to_vec();
        let next = match self.stage {
            LoginStage::Security => LoginStage::Operational,
            _ => LoginStage::FullFeature,
        };

        self.requested_stage = (self.wants_transit && !continues && self.incoming.is_empty()).then_some(next);
        let pdu = LoginRequest {
            continues,
            stage: self.stage,
            transit: self.requested_stage,
            version_max: VERSION,
            version_min: VERSION,
            isid: config.isid.0,
            tsih: self.tsih,
            itt: self.itt,
            cid,
            cmd_sn,
            exp_stat_sn: Serial(0),
            data_len: data.len() as u32,
        };

        (pdu, data)
    }

    pub fn response(
        &mut self,
        entropy: &mut dyn Entropy,
        p: &LoginResponse,
        data: &[u8],
    ) -> Result<LoginStep, LoginFailure> {
        if p.itt != self.itt {
            return Err(protocol_error(format!("a Login Response for unknown task {:#010x}", p.itt.0)));
        }

        match p.status.class() {
            0 => {}
            1 => return parse_redirect(p.status, data),
            _ => return Err(self.classify_refusal(p.status, data)),
        }

        self.exchanges += 1;
        if self.exchanges > LOGIN_EXCHANGES_MAX {
            return Err(protocol_error(format!("the login took more than {LOGIN_EXCHANGES_MAX} exchanges")));
        }

        if p.stage != self.stage || p.transit.is_some_and(|next| self.requested_stage != Some(next)) {
            return Err(protocol_error(format!(
                "a Login Response moves from stage {:?} to {:?}, but the request was from {:?} to {:?}",
                p.stage, p.transit, self.stage, self.requested_stage
            )));
        }

        if p.version_active != VERSION {
            return Err(protocol_error(format!(
                "unsupported version {} in a Login Response",
                p.version_active
            )));
        }

        let text =
            self.incoming.push(data, p.continues, DuplicateKeyPolicy::Refused).map_err(protocol_error)?;
        if !self.outgoing.is_done() {
            // The target is waiting for the rest of a long text.
            return match text {
                Some(text) if text.is_empty() && p.transit.is_none() => Ok(LoginStep::Send),
                _ => Err(protocol_error("a reply arrived before the request's text was complete")),
            };
        }

        let Some(text) = text else { return Ok(LoginStep::Send) };
        let mut out = TextWriter::new();
        self.receive_login_text(entropy, &text, &mut out)?;

        if let Some(next) = p.transit {
            // Any further keys from the target are unknown to the initiator. They need no answer, because the stage has ended.
            if !self.authenticated || !self.negotiator.is_complete() {
                return Err(protocol_error("a login stage ended before all proposed keys were answered"));
            }

            if next == LoginStage::FullFeature {
                self.tsih = p.tsih;
                return Ok(LoginStep::Done);
            }

            self.stage = next;
        }

        if self.stage == LoginStage::Operational && !self.has_offered_keys {
            self.has_offered_keys = true;
            self.wants_transit = true;
            self.negotiator.offer(&mut out);
        }

        self.outgoing = out.finish();
        Ok(LoginStep::Send)
    }

    /// Classifies a rejected login. The rejection counts as fencing only if the login declared an incarnation.
    fn classify_refusal(&self, status: LoginStatus, data: &[u8]) -> LoginFailure {
        let text = Text::parse(data.to_vec(), TextLimits::NEGOTIATION, DuplicateKeyPolicy::Refused);
        let fenced = text.is_ok_and(|text| text.get(INCARNATION_KEY) == Some(INCARNATION_FENCED));

        match &self.incarnation {
            Some(incarnation) if fenced && status == LoginStatus::AuthorizationFailure => {
                LoginFailure::Fenced(incarnation.clone())
            }
            _ => LoginFailure::Refused(status),
        }
    }

    fn receive_login_text(
        &mut self,
        entropy: &mut dyn Entropy,
        text: &Text,
        out: &mut TextWriter,
    ) -> Result<(), LoginFailure> {
        let received = self.negotiator.receive(text, self.stage, out).map_err(protocol_error)?;
        if self.stage != LoginStage::Security || self.authenticated {
            return if received.security.is_empty() {
                Ok(())
            } else {
                Err(protocol_error("authentication keys arrived after authentication had finished"))
            };
        }

        let progress = self.auth.step(&received.security, entropy, out).map_err(LoginFailure::Auth)?;
        self.authenticated = progress == AuthProgress::Done;

        // With mutual CHAP, the target authenticates in its response to the stage's last request.
        self.wants_transit = self.authenticated || text.get(Key::ChapC.name()).is_some();
        self.uses_sha256 |= text.get(Key::ChapA.name()) == Some("7");
        Ok(())
    }
}

/// Parses a redirection (RFC 7143 11.13.5 class 1, 13.8).
fn parse_redirect(status: LoginStatus, data: &[u8]) -> Result<LoginStep, LoginFailure> {
    let text = Text::parse(data.to_vec(), TextLimits::NEGOTIATION, DuplicateKeyPolicy::TargetRecords)
        .map_err(protocol_error)?;
    let Some(address) = text.get(Key::TargetAddress.name()) else {
        return Err(protocol_error("a redirection without a TargetAddress"));
    };

    let address = TargetAddress::parse(address)
        .map_err(|e| protocol_error(format!("invalid TargetAddress={address}: {e}")))?;

    match status {
        LoginStatus::MovedTemporarily => Ok(LoginStep::Redirect(address, false)),
        LoginStatus::MovedPermanently => Ok(LoginStep::Redirect(address, true)),
        other => Err(LoginFailure::Refused(other)),
    }
}

/// The result of a successful login's negotiation.
#[derive(Debug)]
pub struct LoginResult {
    /// The session's parameters.
    pub session: SessionParams,
    /// The connection's parameters.
    pub connection: ConnectionParams,
    /// The target session identifying handle.
    pub tsih: u16,
    /// TargetAlias.
    pub target_alias: Option<String>,
    /// The portal group that the target declared.
    pub portal_group: Option<u16>,
}

/// A leading login on a connection that something else owns, such as the kernel. The owner assigns the task tag and CmdSN.
pub struct Login {
    config: SessionConfig,
    state: LoginState,
    exp_stat_sn: Serial,
}

impl Login {
    /// Starts the login.
    pub fn new(config: SessionConfig) -> Result<Login, LoginFailure> {
        Ok(Login { state: LoginState::new(&config, None, Tag(0))?, config, exp_stat_sn: Serial(0) })
    }

    /// The next Login Request, and its text.
    pub fn request(&mut self) -> (Bhs, Vec<u8>) {
        let (request, text) = self.state.request(&self.config, 0, Serial(0));
        let mut header = [0; BHS_LEN];

        RequestPdu::Login(LoginRequest { exp_stat_sn: self.exp_stat_sn, ..request }).encode(&mut header);
        (header, text)
    }

    /// Handles the target's reply.
    pub fn response(
        &mut self,
        entropy: &mut dyn Entropy,
        header: &Bhs,
        text: &[u8],
    ) -> Result<LoginStep, LoginFailure> {
        let ResponsePdu::Login(response) = ResponsePdu::parse(header).map_err(protocol_error)? else {
            return Err(protocol_error("a PDU other than a Login Response arrived during the login"));
        };

        self.exp_stat_sn = response.sn.stat_sn.next();
        self.state.response(entropy, &LoginResponse { itt: Tag(0), ..response }, text)
    }

    /// The next StatSN that the target will send.
    pub fn exp_stat_sn(&self) -> Serial {
        self.exp_stat_sn
    }

    /// What has been negotiated.
    pub fn result(&self) -> LoginResult {
        self.state.result()
    }

    /// Whether another attempt could succeed after [`crate::session::ChapCredentials::disable_sha256`].
    pub fn may_blame_sha256(&self, failure: &LoginFailure) -> bool {
        self.state.may_blame_sha256(failure)
    }
}
