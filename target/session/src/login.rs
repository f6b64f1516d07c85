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

use std::sync::Arc;

use base::limits::LOGIN_EXCHANGES_MAX;
use iscsi::chap::TargetAuth;
use iscsi::negotiate::{Negotiator, Role};
use iscsi::params::{NegotiationSettings, RECV_LEN_DEFAULT};
use iscsi::pdu::{
    BHS_LEN, Bhs, LoginRequest, LoginResponse, LoginStage, LoginStatus, Opcode, PduError, RequestPdu,
    ResponsePdu, Tag, TargetSequenceNumbers, VERSION, padding,
};
use iscsi::serial::Serial;
use iscsi::text::{DuplicateKeyPolicy, OutgoingText, Text, TextAccumulator, TextLimits, TextWriter};

use crate::api::*;
use crate::conn::{Conn, ConnectionPhase};
use crate::rx::SegmentSink;
use crate::state_machine::{CloseReason, SessionMachine};
use crate::tx::{Payload, TxItem};

/// A login in progress.
pub(crate) struct LoginState {
    text: TextAccumulator,
    pub negotiator: Negotiator,
    pub auth: Option<TargetAuth>,
    /// The policy that `auth` enforces.
    pub policy: AuthPolicy,
    /// The stage that the next request must be in. `None` allows any stage for the first request.
    stage: Option<LoginStage>,
    /// The first request, which later ones must agree with.
    pub first: Option<LoginRequest>,
    last: Option<LoginRequest>,
    exchanges: u32,
    /// The received bytes, retained until the session's thread is known.
    raw: Option<Vec<u8>>,
    responses: u32,
    /// The number of responses that another thread has already sent.
    skip: u32,
    response: Option<OutgoingText>,
    /// Set once the names have been received.
    pub initiator: Option<LoginInitiator>,
    pub target: Option<Arc<TargetLogin>>,
    pub key: Option<Arc<SessionKey>>,
    pub joining_session: Option<SessionId>,
    handover_thread: Option<u32>,
    /// Whether the final response waits for an old session or connection to end.
    pub is_waiting: bool,
    /// The text of the final response.
    pub last_text: Vec<u8>,
}

impl LoginState {
    fn new() -> Self {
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
            is_waiting: false,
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

    /// Whether the login continues on another thread.
    pub fn needs_handover(&self) -> bool {
        self.handover_thread.is_some()
    }

    /// Takes the received bytes, and the number of responses sent.
    pub fn take_raw(&mut self) -> (Vec<u8>, u32) {
        (self.raw.take().unwrap_or_default(), self.responses)
    }
}

impl Conn {
    pub fn login_mut(&mut self) -> &mut LoginState {
        self.login.get_or_insert_with(|| Box::new(LoginState::new()))
    }

    /// The sequence numbers before a session exists: the login's own CmdSN, and no window (RFC 7143 11.13).
    pub fn login_numbers(&self) -> TargetSequenceNumbers {
        let sn = self.login.as_ref().and_then(|l| l.first).map_or(Serial(0), |f| f.cmd_sn);
        TargetSequenceNumbers { stat_sn: Serial(0), exp_cmd_sn: sn, max_cmd_sn: sn }
    }
}

/// A refusal: the status, and the reason to log.
type LoginRejection = (LoginStatus, String);

fn refusal<T>(status: LoginStatus, reason: impl Into<String>) -> Result<T, LoginRejection> {
    Err((status, reason.into()))
}

impl SessionMachine {
    /// Handles a header during the login.
    pub(crate) fn login_header(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let bhs = *conn.rx.bhs();
        match RequestPdu::parse(&bhs) {
            Ok(request @ RequestPdu::Login(_)) => {
                conn.rx.request = Some(request);
                conn.rx.sink = SegmentSink::Gather;
            }
            Ok(_) | Err(PduError::UnknownOpcode(_) | PduError::WrongDirection(_)) => {
                self.refuse_login(cx, id, LoginStatus::InvalidDuringLogin, "expected a Login Request");
            }
            Err(error @ PduError::Field { opcode: Opcode::LoginRequest, .. }) => {
                self.refuse_login(cx, id, LoginStatus::InitiatorError, &error.to_string());
            }
            Err(error) => self.refuse_login(cx, id, LoginStatus::InvalidDuringLogin, &error.to_string()),
        }
    }

    /// Handles a complete Login Request.
    pub(crate) fn login_pdu(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        request: &RequestPdu,
        data: &[u8],
    ) {
        let RequestPdu::Login(pdu) = request else { return };
        if let Err((status, reason)) = self.login_request(cx, id, pdu, data) {
            self.refuse_login(cx, id, status, &reason);
        }
    }

    fn login_request(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        pdu: &LoginRequest,
        data: &[u8],
    ) -> Result<(), LoginRejection> {
        let Some(conn) = self.conns.get_mut(id) else { return Ok(()) };
        let bhs = *conn.rx.bhs();
        let login = conn.login_mut();
        login.check(pdu)?;
        login.last = Some(*pdu);
        login.exchanges += 1;

        if login.exchanges > LOGIN_EXCHANGES_MAX {
            return refusal(LoginStatus::InitiatorError, "too many login exchanges");
        }

        if let Some(raw) = &mut login.raw {
            if raw.len() + data.len() > 2 * base::limits::TEXT_BYTES_MAX {
                return refusal(
                    LoginStatus::InitiatorError,
                    "too much login text before the initiator and target names",
                );
            }

            raw.extend_from_slice(&bhs);
            raw.extend_from_slice(data);
            raw.resize(raw.len() + padding(data.len() as u32), 0);
        }

        if login.response.as_ref().is_some_and(|a| !a.is_done()) {
            if !data.is_empty() || pdu.continues {
                return refusal(
                    LoginStatus::InitiatorError,
                    "expected an empty Login Request while the response is incomplete",
                );
            }

            self.send_login_response(cx, id, TextWriter::new());
            return Ok(());
        }

        let text = match login.text.push(data, pdu.continues, DuplicateKeyPolicy::Refused) {
            Ok(text) => text,
            Err(error) => return refusal(LoginStatus::InitiatorError, error.to_string()),
        };
        match text {
            None => self.send_login_response(cx, id, TextWriter::new()),
            Some(text) => self.login_text(cx, id, pdu, &text)?,
        }

        Ok(())
    }

    /// Handles the complete text of a request.
    fn login_text(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        pdu: &LoginRequest,
        text: &Text,
    ) -> Result<(), LoginRejection> {
        let mut out = TextWriter::new();
        let known = self.conns.get(id).and_then(|c| c.login.as_ref()).is_some_and(|l| l.auth.is_some());
        if !known {
            self.identify(cx, id, pdu, text, &mut out)?;
        }

        let Some(conn) = self.conns.get_mut(id).filter(|c| c.phase == ConnectionPhase::Login) else {
            return Ok(());
        };

        let Some(login) = conn.login.as_deref_mut() else { return Ok(()) };
        if let Some(thread) = login.handover_thread {
            conn.rx.is_input_suspended = true;
            if conn.tx.is_idle() {
                self.actions.push_back(TargetAction::Handover { conn: id, thread });
            }

            return Ok(());
        }

        login.raw = None;
        let received = match login.negotiator.receive(text, pdu.stage, &mut out) {
            Ok(received) => received,
            Err(error) => return refusal(error.login_status(), error.to_string()),
        };

        let Some(auth) = &mut login.auth else { return Ok(()) };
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
            login.negotiator.offer(&mut out);
        }

        login.stage = Some(pdu.stage);
        self.send_login_response(cx, id, out);
        Ok(())
    }

    /// Sends the next response with the new answers in `out`, and moves to the next stage if everything is ready.
    fn send_login_response(&mut self, cx: &mut MachineContext<'_>, id: ConnId, out: TextWriter) {
        let Some(login) = self.conns.get_mut(id).and_then(|c| c.login.as_deref_mut()) else { return };
        let Some(pdu) = login.last else { return };
        let response = match &mut login.response {
            Some(response) if !response.is_done() => response,
            slot => slot.insert(out.finish()),
        };

        let (data, continues) = response.next_segment(RECV_LEN_DEFAULT);
        let data = data.to_vec();
        let satisfied = login.auth.as_ref().is_some_and(TargetAuth::is_satisfied);
        let transit = pdu
            .transit
            .filter(|_| !continues && satisfied && login.negotiator.is_complete() && !pdu.continues);

        match transit {
            Some(LoginStage::FullFeature) => {
                login.response = None;
                self.login_finish(cx, id, data);
            }
            _ => {
                if let Some(next) = transit {
                    login.stage = Some(next);
                }
                self.login_response(id, LoginStatus::Success, transit, continues, 0, data);
            }
        }
    }

    /// Queues a Login Response to the last request.
    pub(crate) fn login_response(
        &mut self,
        id: ConnId,
        status: LoginStatus,
        transit: Option<LoginStage>,
        continues: bool,
        tsih: u16,
        data: Vec<u8>,
    ) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let bhs = *conn.rx.bhs();
        let login = conn.login_mut();
        let (stage, isid, itt) = match &login.last {
            Some(pdu) => (pdu.stage, pdu.isid, pdu.itt),
            None => from_header(&bhs),
        };

        let first_tsih = login.first.map_or(0, |f| f.tsih);
        login.responses += 1;

        if login.responses <= login.skip {
            conn.next_stat_sn();
            return;
        }

        let pdu = LoginResponse {
            continues,
            stage,
            transit,
            version_max: VERSION,
            version_active: VERSION,
            isid,
            tsih: if tsih != 0 { tsih } else { first_tsih },
            itt,
            sn: Conn::placeholder_numbers(),
            status,
            data_len: data.len() as u32,
        };

        let mut bhs: Bhs = [0; BHS_LEN];
        ResponsePdu::Login(pdu).encode(&mut bhs);

        let payload = if data.is_empty() { Payload::None } else { Payload::Bytes(data) };
        let mut item = TxItem::single(bhs, payload, conn.next_stat_sn());
        item.skip_digests = true;
        conn.tx.push(item);
        self.request_transmit(id);
    }

    /// Ends a login with a status.
    pub(crate) fn refuse_login(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        status: LoginStatus,
        reason: &str,
    ) {
        self.refuse_login_with_text(cx, id, status, reason, &TextWriter::new());
    }

    fn refuse_login_with_text(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        status: LoginStatus,
        reason: &str,
        text: &TextWriter,
    ) {
        let Some(conn) = self.conns.get_mut(id).filter(|c| c.phase == ConnectionPhase::Login) else { return };
        let peer = conn.peer.peer;
        let initiator =
            conn.login_mut().initiator.as_ref().map_or("", |identity| identity.initiator.as_str());

        tracing::info!(%peer, initiator, status = status.text(), reason, "login refused");
        self.login_response(id, status, None, false, 0, text.as_bytes().to_vec());
        self.end_conn(cx, id, CloseReason::Protocol("login refused"));
    }

    /// Refuses the login of a fenced initiator. A Plinth cluster node is told that it is fenced.
    pub(crate) fn refuse_fenced(&mut self, cx: &mut MachineContext<'_>, id: ConnId, fenced: FenceScope) {
        let mut text = TextWriter::new();
        match fenced {
            FenceScope::Incarnation => {
                text.pair(base::INCARNATION_KEY, base::INCARNATION_FENCED);
                self.refuse_login_with_text(
                    cx,
                    id,
                    LoginStatus::AuthorizationFailure,
                    "this incarnation of the initiator's node is fenced",
                    &text,
                );
            }
            FenceScope::Initiator => {
                self.refuse_login_with_text(
                    cx,
                    id,
                    LoginStatus::ServiceUnavailable,
                    "the initiator's node is fenced",
                    &text,
                );
            }
        }
    }

    /// Redirects (RFC 7143 11.13.5, class 1).
    pub(crate) fn redirect(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        to: &PortalAddress,
        permanent: bool,
    ) {
        let mut text = TextWriter::new();
        text.pair("TargetAddress", to);
        let status = if permanent { LoginStatus::MovedPermanently } else { LoginStatus::MovedTemporarily };
        self.refuse_login_with_text(cx, id, status, "redirected", &text);
    }

    /// Called when a connection that is still logging in has sent everything in its queue.
    pub(crate) fn login_sent(&mut self, id: ConnId) {
        let thread = self.conns.get(id).and_then(|c| c.login.as_ref()).and_then(|l| l.handover_thread);
        if let Some(thread) = thread {
            self.actions.push_back(TargetAction::Handover { conn: id, thread });
        }
    }

    /// Marks the connection for handover to `thread`, which runs its session.
    pub(crate) fn hand_over_login(&mut self, id: ConnId, thread: u32) {
        if let Some(conn) = self.conns.get_mut(id) {
            conn.login_mut().handover_thread = Some(thread);
        }
    }

    /// Records the initiator, and the target's authentication policy and settings. Called once per login.
    pub(crate) fn set_identity(
        &mut self,
        id: ConnId,
        initiator: LoginInitiator,
        auth: AuthPolicy,
        settings: NegotiationSettings,
    ) {
        if let Some(conn) = self.conns.get_mut(id) {
            let login = conn.login_mut();
            login.initiator = Some(initiator);
            login.policy = auth.clone();
            login.auth = Some(TargetAuth::new(auth.incoming, auth.outgoing, &auth.algorithms));
            login.negotiator.set_settings(settings);
        }
    }
}

impl LoginState {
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

/// Extracts the fields needed to respond to a header that does not parse.
fn from_header(bhs: &Bhs) -> (LoginStage, [u8; 6], Tag) {
    let mut isid = [0; 6];
    isid.copy_from_slice(&bhs[8..14]);

    let stage = LoginStage::from_code((bhs[1] >> 2) & 3).filter(|s| *s != LoginStage::FullFeature);
    let itt = Tag(u32::from_be_bytes([bhs[16], bhs[17], bhs[18], bhs[19]]));
    (stage.unwrap_or(LoginStage::Security), isid, itt)
}
