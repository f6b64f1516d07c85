//! The login phase (RFC 7143 6, 8.1 S3/S4, 11.12, 11.13).
//!
//! ```text
//!             first request                      T to operational            T to full feature
//!   (Conn) ───────────────▶ Security stage ──────────────────────▶ Operational ─────────▶ finish ──▶ full feature
//!             │ names: target, ACL, session       ▲                  stage                  │
//!             │ ───────▶ handover, redirect       └ authentication                          │ an old session or
//!             │          or refusal                 satisfied                               ▼ connection must end first
//!             └─CSG=operational, no authentication needed──▶ Operational                  waits
//! ```
//!
//! A request's text is complete when its C bit is 0. Until then, each piece gets an empty response. A response that is longer than one
//! segment is sent in pieces, and the initiator fetches each further piece with an empty request. A refused login gets a status class
//! and detail (RFC 7143 11.13.5), and its connection is closed.
//!
//! Until the session's thread is known, the received bytes are retained, so that the connection can be handed over and the login
//! replayed. The replay does not repeat the responses that were already sent, which are the empty responses to requests with the C
//! bit.

mod admission;

use std::sync::Arc;

use base::limits::LOGIN_EXCHANGES_MAX;
use iscsi::chap::{Account, TargetAuth};
use iscsi::negotiate::{Negotiator, Role};
use iscsi::params::{ConnectionParams, NegotiationSettings, RECV_LEN_DEFAULT};
use iscsi::pdu::{
    Bhs, LoginRequest, LoginResponse, LoginStage, LoginStatus, Opcode, PduError, RequestPdu, Tag,
    TargetSequenceNumbers, VERSION, padding,
};
use iscsi::serial::Serial;
use iscsi::text::{DuplicateKeyPolicy, OutgoingText, Text, TextAccumulator, TextLimits, TextWriter};

use crate::session::api::*;
use crate::session::session_state::Sessions;

/// Why a login is refused.
pub(crate) struct LoginRejection {
    pub status: LoginStatus,
    /// The reason to log.
    pub reason: String,
    /// The text of the response.
    pub text: Vec<u8>,
}

impl LoginRejection {
    pub fn new(status: LoginStatus, reason: impl Into<String>) -> Self {
        LoginRejection { status, reason: reason.into(), text: Vec::new() }
    }
}

fn refusal<T>(status: LoginStatus, reason: impl Into<String>) -> Result<T, LoginRejection> {
    Err(LoginRejection::new(status, reason))
}

/// The contents of a Login Response that do not follow from its request.
pub(crate) struct LoginReply {
    pub status: LoginStatus,
    pub transit: Option<LoginStage>,
    pub continues: bool,
    /// The TSIH of the session, in the final response. Otherwise 0.
    pub tsih: u16,
    pub data: Vec<u8>,
}

/// What follows a Login Request.
pub(crate) enum LoginStep {
    Respond(LoginReply),
    /// The session runs on the given thread, where the login is replayed.
    HandOver(u32),
    /// Only the final response is left.
    Finish,
}

/// Where a login takes place.
pub(crate) struct LoginSite<'a> {
    pub peer: PeerInfo,
    pub thread: u32,
    /// The sessions of that thread.
    pub sessions: &'a Sessions,
}

pub(crate) struct LoginState {
    text: TextAccumulator,
    negotiator: Negotiator,
    auth: Option<TargetAuth>,
    /// The policy that `auth` enforces.
    policy: AuthPolicy,
    /// The stage that the next request must be in. `None` allows any stage for the first request.
    stage: Option<LoginStage>,
    /// The first request, which later ones must agree with.
    first: Option<LoginRequest>,
    last: Option<LoginRequest>,
    exchanges: u32,
    /// The received bytes, retained until the session's thread is known.
    raw: Option<Vec<u8>>,
    responses: u32,
    /// The number of responses that another thread has already sent.
    skip: u32,
    response: Option<OutgoingText>,
    /// Set once the names have been received.
    initiator: Option<LoginInitiator>,
    target: Option<Arc<TargetLogin>>,
    key: Option<Arc<SessionKey>>,
    joining_session: Option<SessionId>,
    handover_thread: Option<u32>,

    /// The text of the final response.
    last_text: Vec<u8>,
}

impl LoginState {
    pub fn new() -> Self {
        LoginState {
            text: TextAccumulator::new(TextLimits::NEGOTIATION),
            negotiator: Negotiator::leading(Role::Target, NegotiationSettings::default()),
            auth: None,
            policy: AuthPolicy::default(),
            stage: None,
            first: None,
            last: None,
            exchanges: 0,
            raw: Some(Vec::new()),
            responses: 0,
            skip: 0,
            response: None,
            initiator: None,
            target: None,
            key: None,
            joining_session: None,
            handover_thread: None,

            last_text: Vec::new(),
        }
    }

    /// Records that this login began on another thread, which sent `responses` responses.
    pub fn adopted(&mut self, responses: u32) {
        self.skip = responses;
    }

    /// The bytes of text held.
    pub fn held_bytes(&self) -> usize {
        self.raw.as_ref().map_or(0, Vec::capacity) + self.last_text.capacity()
    }

    /// The thread on which the login continues, if it is another one.
    pub fn handover_thread(&self) -> Option<u32> {
        self.handover_thread
    }

    /// The initiator's name, or an empty string before it is admitted.
    pub fn initiator_name(&self) -> &str {
        self.initiator.as_ref().map_or("", |identity| identity.initiator.as_str())
    }

    /// The key of the session, unless it is a discovery session.
    pub fn key(&self) -> Option<&Arc<SessionKey>> {
        self.key.as_ref()
    }

    pub fn cmd_sn(&self) -> Serial {
        self.first.map_or(Serial(0), |f| f.cmd_sn)
    }

    pub fn cid(&self) -> u16 {
        self.first.map_or(0, |f| f.cid)
    }

    /// The negotiated parameters of the connection, and the account with which it has logged in.
    pub fn connection(&self) -> (ConnectionParams, Option<Account>) {
        (self.negotiator.connection().clone(), self.auth.as_ref().and_then(|auth| auth.account().cloned()))
    }

    /// The final response.
    pub fn take_final_reply(&mut self, tsih: u16) -> LoginReply {
        let data = std::mem::take(&mut self.last_text);
        LoginReply {
            status: LoginStatus::Success,
            transit: Some(LoginStage::FullFeature),
            continues: false,
            tsih,
            data,
        }
    }

    /// Takes the received bytes, and the number of responses sent.
    pub fn take_raw(&mut self) -> (Vec<u8>, u32) {
        (self.raw.take().unwrap_or_default(), self.responses)
    }

    /// Handles a complete Login Request, whose header is `bhs`.
    pub fn on_request(
        &mut self,
        cx: &mut MachineContext<'_>,
        site: &LoginSite<'_>,
        bhs: &Bhs,
        pdu: &LoginRequest,
        data: &[u8],
    ) -> Result<LoginStep, LoginRejection> {
        self.check(pdu)?;
        self.last = Some(*pdu);
        self.exchanges += 1;

        if self.exchanges > LOGIN_EXCHANGES_MAX {
            return refusal(LoginStatus::InitiatorError, "too many login exchanges");
        }

        if let Some(raw) = &mut self.raw {
            if raw.len() + data.len() > 2 * base::limits::TEXT_BYTES_MAX {
                return refusal(
                    LoginStatus::InitiatorError,
                    "too much login text before the initiator and target names",
                );
            }

            raw.extend_from_slice(bhs);
            raw.extend_from_slice(data);
            raw.resize(raw.len() + padding(data.len() as u32), 0);
        }

        if self.response.as_ref().is_some_and(|a| !a.is_done()) {
            if !data.is_empty() || pdu.continues {
                return refusal(
                    LoginStatus::InitiatorError,
                    "expected an empty Login Request while the response is incomplete",
                );
            }

            return Ok(self.respond(pdu, TextWriter::new()));
        }

        let text = match self.text.push(data, pdu.continues, DuplicateKeyPolicy::Refused) {
            Ok(text) => text,
            Err(error) => return refusal(LoginStatus::InitiatorError, error.to_string()),
        };
        match text {
            None => Ok(self.respond(pdu, TextWriter::new())),
            Some(text) => self.on_text(cx, site, pdu, &text),
        }
    }

    /// Handles the complete text of a request.
    fn on_text(
        &mut self,
        cx: &mut MachineContext<'_>,
        site: &LoginSite<'_>,
        pdu: &LoginRequest,
        text: &Text,
    ) -> Result<LoginStep, LoginRejection> {
        let mut out = TextWriter::new();
        if self.auth.is_none() {
            self.identify(cx, site, pdu, text, &mut out)?;
        }
        if let Some(thread) = self.handover_thread {
            return Ok(LoginStep::HandOver(thread));
        }

        self.raw = None;
        let received = match self.negotiator.receive(text, pdu.stage, &mut out) {
            Ok(received) => received,
            Err(error) => return refusal(error.login_status(), error.to_string()),
        };

        let Some(auth) = &mut self.auth else {
            return refusal(LoginStatus::AuthenticationFailure, "authentication is required");
        };
        if pdu.stage == LoginStage::Security {
            if let Err(error) = auth.step(&received.security, cx.entropy, &mut out) {
                return refusal(error.login_status(), error.to_string());
            }

            let skips_auth = received.security.is_empty() && pdu.transit.is_some();
            if skips_auth && !auth.is_satisfied() {
                return refusal(LoginStatus::AuthenticationFailure, "authentication is required");
            }
        } else {
            if !auth.is_satisfied() {
                return refusal(LoginStatus::AuthenticationFailure, "authentication is required");
            }
            self.negotiator.offer(&mut out);
        }

        self.stage = Some(pdu.stage);
        Ok(self.respond(pdu, out))
    }

    /// Prepares the next response with the new answers in `out`, and moves to the next stage if everything is ready.
    fn respond(&mut self, pdu: &LoginRequest, out: TextWriter) -> LoginStep {
        let response = match &mut self.response {
            Some(response) if !response.is_done() => response,
            slot => slot.insert(out.finish()),
        };

        let (data, continues) = response.next_segment(RECV_LEN_DEFAULT);
        let data = data.to_vec();
        let satisfied = self.auth.as_ref().is_some_and(TargetAuth::is_satisfied);
        let transit = pdu
            .transit
            .filter(|_| !continues && satisfied && self.negotiator.is_complete() && !pdu.continues);

        match transit {
            Some(LoginStage::FullFeature) => {
                self.response = None;
                self.last_text = data;
                LoginStep::Finish
            }
            _ => {
                if let Some(next) = transit {
                    self.stage = Some(next);
                }
                LoginStep::Respond(LoginReply {
                    status: LoginStatus::Success,
                    transit,
                    continues,
                    tsih: 0,
                    data,
                })
            }
        }
    }

    /// The response to the last request, whose header is `bhs`. Returns `None` if another thread has already sent it.
    pub fn next_response(&mut self, bhs: &Bhs, reply: &LoginReply) -> Option<LoginResponse> {
        self.responses += 1;
        if self.responses <= self.skip {
            return None;
        }

        let (stage, isid, itt) =
            self.last.map_or_else(|| from_header(bhs), |pdu| (pdu.stage, pdu.isid, pdu.itt));
        Some(LoginResponse {
            continues: reply.continues,
            stage,
            transit: reply.transit,
            version_max: VERSION,
            version_active: VERSION,
            isid,
            tsih: if reply.tsih != 0 { reply.tsih } else { self.first.map_or(0, |f| f.tsih) },
            itt,
            sn: TargetSequenceNumbers::default(),
            status: reply.status,
            data_len: reply.data.len() as u32,
        })
    }

    /// Checks the fields that must be the same in every request of a login (RFC 7143 6.3.1, 11.12).
    fn check(&mut self, pdu: &LoginRequest) -> Result<(), LoginRejection> {
        if pdu.version_min > VERSION {
            return refusal(LoginStatus::UnsupportedVersion, "only iSCSI version 0 is supported");
        }

        let first = *self.first.get_or_insert(*pdu);
        if (first.isid, first.tsih, first.cid, first.itt) != (pdu.isid, pdu.tsih, pdu.cid, pdu.itt) {
            return refusal(
                LoginStatus::InitiatorError,
                "ISID, TSIH, CID and Initiator Task Tag must not change during a login",
            );
        }

        match (self.stage, self.last) {
            (Some(stage), _) if stage != pdu.stage => {
                refusal(LoginStatus::InitiatorError, "CSG is not the current stage")
            }
            (None, Some(last)) if last.stage != pdu.stage => {
                refusal(LoginStatus::InitiatorError, "CSG changed within a continued text")
            }
            _ => Ok(()),
        }
    }
}

/// Parses a header that arrives during a login.
pub(crate) fn parse_login_header(bhs: &Bhs) -> Result<RequestPdu, LoginRejection> {
    match RequestPdu::parse(bhs) {
        Ok(request @ RequestPdu::Login(_)) => Ok(request),
        Ok(_) | Err(PduError::UnknownOpcode(_) | PduError::WrongDirection(_)) => {
            refusal(LoginStatus::InvalidDuringLogin, "expected a Login Request")
        }
        Err(error @ PduError::Field { opcode: Opcode::LoginRequest, .. }) => {
            refusal(LoginStatus::InitiatorError, error.to_string())
        }
        Err(error) => refusal(LoginStatus::InvalidDuringLogin, error.to_string()),
    }
}

/// Extracts the fields needed to respond to a header that does not parse.
fn from_header(bhs: &Bhs) -> (LoginStage, [u8; 6], Tag) {
    let mut isid = [0; 6];
    isid.copy_from_slice(&bhs[8..14]);

    let stage = LoginStage::from_code((bhs[1] >> 2) & 3).filter(|s| *s != LoginStage::FullFeature);
    let itt = Tag(u32::from_be_bytes([bhs[16], bhs[17], bhs[18], bhs[19]]));
    (stage.unwrap_or(LoginStage::Security), isid, itt)
}
